//! Runs commands and containers. Arguments are passed as one string, which is split at white space.

use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use harness::eventually_blocking;

/// Returns the value of an environment variable that `run.sh` sets.
pub(crate) fn setting(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set: use tests/containers/run.sh"))
}

/// Returns the image repository that holds the images of this test run.
pub(crate) fn repository() -> String {
    format!("{}/rocketcluster", setting("TEST_PREFIX"))
}

pub(crate) fn image(program: &str) -> String {
    format!("{}/{program}:dev", repository())
}

/// Returns a unique name for a container, a volume, a network or a project. The name has a prefix
/// by which `run.sh` finds and removes these resources.
pub(crate) fn unique_name() -> String {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("{}-{number}", setting("TEST_PREFIX"))
}

/// Runs a command. If the command succeeds, returns its standard output. If it fails, returns all
/// of its output as the error.
pub(crate) fn attempt(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    if output.status.success() {
        return Ok(stdout.trim().to_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(format!("{}\n{stdout}{stderr}", output.status))
}

#[track_caller]
pub(crate) fn run(command: &mut Command) -> String {
    match attempt(command) {
        Ok(output) => output,
        Err(output) => panic!("{command:?}: {output}"),
    }
}

pub(crate) fn docker(line: &str) -> Command {
    let mut command = Command::new("docker");
    command.args(line.split_whitespace());
    command
}

/// Returns the command that runs `rocketctl` on the host.
pub(crate) fn rocketctl(line: &str) -> Command {
    let mut command = Command::new(PathBuf::from(setting("ROCKETCLUSTER_BIN")).join("rocketctl"));
    command.args(line.split_whitespace());
    command
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in:\n{text}");
}

/// A container that is removed when it is dropped. Its log is printed if the test has failed.
pub(crate) struct Container {
    pub(crate) name: String,
}

impl Container {
    /// `docker run --detach OPTIONS IMAGE ARGUMENTS`
    #[track_caller]
    pub(crate) fn start(options: &str, program: &str, arguments: &str) -> Self {
        Self::start_image(options, &image(program), arguments)
    }

    #[track_caller]
    pub(crate) fn start_image(options: &str, image: &str, arguments: &str) -> Self {
        let name = unique_name();
        let line = format!("run --detach --name {name} {options} {image} {arguments}");
        run(&mut docker(&line));
        Self { name }
    }

    pub(crate) fn inspect(&self, field: &str) -> String {
        run(docker(&format!("inspect {} --format", self.name)).arg(format!("{{{{{field}}}}}")))
    }

    pub(crate) fn log(&self) -> String {
        let output = docker(&format!("logs {}", self.name)).output().unwrap();
        String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned()
    }

    /// Waits until the log contains `part`, and returns the whole log.
    pub(crate) fn await_log(&self, part: &str) -> String {
        eventually_blocking(part, || {
            let is_running = self.is_running();
            let log = self.log();
            assert!(is_running || log.contains(part), "it has ended");
            log.contains(part).then_some(log)
        })
    }

    fn is_running(&self) -> bool {
        self.inspect(".State.Running") == "true"
    }

    /// Waits until the container engine reports the container as healthy.
    pub(crate) fn await_healthy(&self) {
        eventually_blocking("a healthy container", || {
            assert!(self.is_running(), "it has ended");
            let health = self.inspect("json .State.Health");
            let is_healthy = health.contains(r#""Status":"healthy""#);
            is_healthy.then_some(()).ok_or(health)
        });
    }

    /// Waits for the container to exit, and returns the exit code.
    pub(crate) fn await_exit(&self) -> i32 {
        eventually_blocking("the container's end", || !self.is_running());
        self.inspect(".State.ExitCode").parse().unwrap()
    }

    /// Sends the stop signal as `docker stop` does, but does not kill the container after a time
    /// limit. Returns the container's exit code.
    pub(crate) fn stop(&self) -> i32 {
        self.signal("TERM");
        self.await_exit()
    }

    pub(crate) fn signal(&self, signal: &str) {
        run(&mut docker(&format!("kill -s {signal} {}", self.name)));
    }

    pub(crate) fn exec(&self, line: &str) -> Command {
        docker(&format!("exec {} {line}", self.name))
    }

    /// Returns the address on the host at which the container's `port` is published.
    pub(crate) fn published(&self, port: u16) -> String {
        let mappings = run(&mut docker(&format!("port {} {port}", self.name)));
        let (_, port) = mappings.lines().next().unwrap().rsplit_once(':').unwrap();
        format!("127.0.0.1:{port}")
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("log of {}:\n{}", self.name, self.log());
        }
        let _ = attempt(&mut docker(&format!("rm --force --volumes {}", self.name)));
    }
}

/// Lists the paths that a container has added or changed in its own writable layer.
pub(crate) fn own_layer(container: &str) -> String {
    run(&mut docker(&format!("diff {container}")))
}
