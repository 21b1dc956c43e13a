//! Installs and builds what the selected tests need, before any of them runs.

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use crate::settings::{SETTINGS, repository_path, source_path};

/// The path of the test binary that is built from `broker/tests/upstream`.
pub(crate) static UPSTREAM_SUITE: LazyLock<PathBuf> = LazyLock::new(|| {
    let build = || {
        run(repository_path("tests/suite.sh"), ["upstream"])
            .trim()
            .into()
    };
    SETTINGS
        .prebuilt_upstream_suite
        .clone()
        .unwrap_or_else(build)
});

/// Installs packages, and returns those that are unavailable on this machine. With `CI=true`, an
/// unavailable package causes a panic instead.
pub(crate) fn install(packages: &BTreeSet<String>) -> BTreeSet<String> {
    if packages.is_empty() {
        return BTreeSet::new();
    }
    run(source_path("install.sh"), packages)
        .lines()
        .filter_map(|line| line.strip_prefix("unavailable "))
        .map(str::to_owned)
        .collect()
}

/// Builds the servers into [`program_directory`].
pub(crate) fn build_programs(with_rocketctl: bool) {
    if SETTINGS.prebuilt_programs.is_none() {
        let build = "build --profile system --locked -p namesrv -p broker".split(' ');
        run(
            "cargo",
            build.chain(with_rocketctl.then_some("--package=rocketctl")),
        );
    }
}

pub(crate) fn program_directory() -> PathBuf {
    SETTINGS.prebuilt_programs.clone().unwrap_or_else(|| {
        // The path of this test binary is `TARGET/PROFILE/deps/NAME`, so `TARGET` is three levels
        // up.
        let this = env::current_exe().unwrap();
        this.ancestors().nth(3).unwrap().join("system")
    })
}

/// Runs a program, and returns its standard output.
fn run(program: impl AsRef<OsStr>, args: impl IntoIterator<Item: AsRef<OsStr>>) -> String {
    let mut command = Command::new(&program);
    // Remove the environment variables that Cargo sets for a test. Build scripts watch these
    // variables, so a nested `cargo` that inherited them would rebuild crates needlessly.
    for (name, _) in env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }

    let output = command
        .args(args)
        .current_dir(repository_path(""))
        .env("ROCKETCLUSTER_CACHE", &SETTINGS.cache)
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{} failed",
        program.as_ref().display()
    );
    String::from_utf8(output.stdout).unwrap()
}
