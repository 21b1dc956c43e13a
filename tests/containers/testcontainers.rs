//! Tests the code snippets in `docs/application-tests.md`. For each snippet, `install.sh` has built
//! a program that runs the snippet and sends a message with a stock client.

use std::path::PathBuf;
use std::process::Command;

use crate::docker::{assert_contains, run, setting};

/// The directory in which `install.sh` has built the test program for `language`.
fn installed(language: &str) -> PathBuf {
    PathBuf::from(setting("ROCKETCLUSTER_CACHE")).join(format!("containers/{language}"))
}

fn assert_sends(command: &mut Command) {
    // Give the clients a temporary home directory, because they write their logs there.
    let home = tempfile::tempdir().unwrap();
    let prefix = format!("{}/", setting("TEST_PREFIX"));
    command.current_dir(&home).env("HOME", home.path());
    command.env("JDK_JAVA_OPTIONS", "-Duser.home=.");
    command.env("TESTCONTAINERS_HUB_IMAGE_NAME_PREFIX", prefix);
    // Disable Ryuk and the startup checks, because both would pull images.
    command.env("TESTCONTAINERS_RYUK_DISABLED", "true");
    command.env("TESTCONTAINERS_CHECKS_DISABLE", "true");
    // Without this override, the Testcontainers libraries would look for the container engine on
    // the host if this test itself runs in a container.
    command.env("TESTCONTAINERS_HOST_OVERRIDE", "localhost");
    assert_contains(&run(command), "SEND_OK");
}

#[test]
fn the_snippet_for_java_runs() {
    let directory = installed("java");
    let mut java = Command::new("java");
    java.args(["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp"]);
    assert_sends(java.args(["lib/*", "Snippet.java"].map(|file| directory.join(file))));
}

#[test]
fn the_snippet_for_go_runs() {
    assert_sends(&mut Command::new(installed("go").join("snippet")));
}

#[test]
fn the_snippet_for_python_runs() {
    let directory = installed("python");
    let mut python = Command::new("python3");
    python.env("PYTHONPATH", directory.join("lib"));
    assert_sends(python.arg(directory.join("snippet.py")));
}
