//! The environment variables of a run, and its directories.

use std::env;
use std::path::{self, Path, PathBuf};
use std::sync::LazyLock;

pub(crate) static SETTINGS: LazyLock<Settings> = LazyLock::new(Settings::from_env);

/// Whether a test starts our server or Apache's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Implementation {
    Ours,
    Apache { version: &'static str },
}

pub(crate) struct Settings {
    /// The servers to test. `SERVERS=java` runs Apache's servers, in order to check the tests
    /// themselves. `SERVERS_VERSION` selects their version: 4.9.7 (the default) or 5.3.3.
    pub(crate) servers: Implementation,
    /// `NAMESRV=ours` combines Apache's brokers with our name server.
    pub(crate) name_server: Implementation,
    /// `SCENARIOS=sync,pull` selects scenarios of the remoting clients for Java and Go.
    pub(crate) scenarios: Option<String>,
    /// `COMMANDS=topic` selects the commands of mqadmin with this prefix.
    pub(crate) command_prefix: Option<String>,
    /// Whether to record the output of mqadmin as the expected output. Use it as
    /// `RECORD=1 SERVERS=java SERVERS_VERSION=5.3.3`.
    pub(crate) record: bool,
    /// `UPDATE_DOCS=1` writes the results into `docs/compatibility.md`.
    pub(crate) update_docs: bool,
    /// `KEEP=1` keeps logs and stores even if the tests pass.
    pub(crate) keep_files: bool,
    /// The directory with our prebuilt binaries, from `ROCKETCLUSTER_BIN`. If the variable is not
    /// set, the binaries are built.
    pub(crate) prebuilt_programs: Option<PathBuf>,
    /// The prebuilt test binary of `broker/tests/upstream`, from `UPSTREAM_SUITE`. If the variable
    /// is not set, the binary is built.
    pub(crate) prebuilt_upstream_suite: Option<PathBuf>,
    /// The cache directory, from `ROCKETCLUSTER_CACHE`. The default is the same as in
    /// `tests/tools.sh`.
    pub(crate) cache: PathBuf,
}

impl Settings {
    fn from_env() -> Self {
        let servers = match variable("SERVERS").as_deref() {
            None | Some("ours") => Implementation::Ours,
            Some("java") => Implementation::Apache {
                version: variable("SERVERS_VERSION").map_or("4.9.7", |version| version.leak()),
            },
            Some(other) => panic!("SERVERS={other} is neither ours nor java"),
        };
        let name_server = match variable("NAMESRV").as_deref() {
            Some("ours") => Implementation::Ours,
            _ => servers,
        };
        let path = |name| variable(name).map(repository_path);
        let cache = path("ROCKETCLUSTER_CACHE")
            .or_else(|| Some(path("XDG_CACHE_HOME")?.join("rocketcluster")))
            .or_else(|| Some(path("HOME")?.join(".cache/rocketcluster")));

        Self {
            servers,
            name_server,
            scenarios: variable("SCENARIOS"),
            command_prefix: variable("COMMANDS"),
            record: variable("RECORD").is_some(),
            update_docs: variable("UPDATE_DOCS").is_some(),
            keep_files: variable("KEEP").is_some(),
            prebuilt_programs: path("ROCKETCLUSTER_BIN"),
            prebuilt_upstream_suite: path("UPSTREAM_SUITE"),
            cache: cache.expect("HOME is not set"),
        }
    }
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// Resolves a path from the root of the repository. Cargo runs this program in `tests`.
pub(crate) fn repository_path(path: impl AsRef<Path>) -> PathBuf {
    path::absolute(".").unwrap().parent().unwrap().join(path)
}

pub(crate) fn source_path(path: &str) -> PathBuf {
    repository_path("tests/clients").join(path)
}

/// Where `install.sh` puts the packages.
pub(crate) fn install_directory() -> PathBuf {
    SETTINGS.cache.join("clients")
}

/// Returns the directory with the logs and stores of all tests of this run.
pub(crate) fn run_directory() -> PathBuf {
    install_directory().join(format!("run-{}", std::process::id()))
}
