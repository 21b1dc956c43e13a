//! The directory and the processes of a test, and helpers that wait for them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use harness::PollOutcome;
use rustix::process::{Pid, Signal, kill_process};

use crate::settings::run_directory;

/// A wait fails if no log file and no store of the test run has changed in size for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The maximum duration of a wait. It applies even if some log file keeps growing.
const MAX_WAIT: Duration = Duration::from_secs(1800);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of lines that are shown from each log after a failure.
const LOG_TAIL_LINES: usize = 20;

/// A process whose output goes to files. It is killed when dropped.
pub(crate) struct Process {
    child: Child,
    stdout_path: PathBuf,
    stderr_path: PathBuf,
}

impl Process {
    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    pub(crate) fn stdout(&self) -> String {
        read_lossy(&self.stdout_path)
    }

    pub(crate) fn stderr(&self) -> String {
        read_lossy(&self.stderr_path)
    }

    pub(crate) fn log_tail(&self) -> String {
        tail(&self.stdout_path) + &tail(&self.stderr_path)
    }

    /// Sends SIGKILL, and returns when the ports and locks of the process are free.
    fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

struct Server {
    command: Command,
    process: Process,
}

impl Server {
    fn restart(&mut self) {
        self.process.kill();
        self.process.child = self.command.spawn().unwrap();
    }
}

/// A directory and a process group. No process of the group outlives the sandbox.
pub(crate) struct Sandbox {
    pub(crate) directory: PathBuf,
    /// The leader of the process group. When its standard input closes, the leader kills the whole
    /// group, including the children of our children. This also works when the test program is
    /// interrupted or killed.
    group_leader: Child,
    servers: Mutex<BTreeMap<String, Server>>,
}

impl Sandbox {
    pub(crate) fn new(name: &str) -> Arc<Self> {
        let directory = run_directory().join(name);
        fs::create_dir_all(&directory).unwrap();
        let group_leader = Command::new("sh")
            .args(["-c", "read line; kill -s KILL 0"])
            .stdin(Stdio::piped())
            .process_group(0)
            .spawn()
            .unwrap();
        Arc::new(Self {
            directory,
            group_leader,
            servers: Mutex::default(),
        })
    }

    /// Returns the absolute path of a file in the sandbox, as text for arguments and
    /// configurations.
    pub(crate) fn path(&self, file: &str) -> String {
        self.directory.join(file).display().to_string()
    }

    /// Writes a file into the sandbox, and returns its absolute path.
    pub(crate) fn write(&self, file: &str, content: &str) -> String {
        let path = self.directory.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
        self.path(file)
    }

    /// Starts a process that writes to `NAME.out` and `NAME.err`.
    pub(crate) fn spawn(&self, name: &str, command: &mut Command) -> Process {
        let stdout_path = self.directory.join(format!("{name}.out"));
        let stderr_path = self.directory.join(format!("{name}.err"));
        if command.get_current_dir().is_none() {
            command.current_dir(&self.directory);
        }
        let child = command
            .env("HOME", &self.directory)
            .env_remove("NAMESRV_ADDR")
            .process_group(self.group_leader.id().cast_signed())
            .stdin(Stdio::null())
            .stdout(File::create(&stdout_path).unwrap())
            .stderr(File::create(&stderr_path).unwrap())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"));
        Process {
            child,
            stdout_path,
            stderr_path,
        }
    }

    /// Starts a server process. The test fails if the server exits on its own.
    pub(crate) fn start_server(&self, name: &str, mut command: Command) {
        let process = self.spawn(name, &mut command);
        self.servers()
            .insert(name.to_owned(), Server { command, process });
    }

    pub(crate) fn server_pid(&self, name: &str) -> u32 {
        self.servers()[name].process.child.id()
    }

    pub(crate) fn kill_server(&self, name: &str) {
        self.servers().remove(name).unwrap();
    }

    pub(crate) fn kill_and_restart_server(&self, name: &str) {
        self.servers().get_mut(name).unwrap().restart();
    }

    pub(crate) fn restart_server_if_exited(&self, name: &str) {
        let mut servers = self.servers();
        let server = servers.get_mut(name).unwrap();
        if let Some(status) = server.process.exit_status() {
            let was_killed = status.signal() == Some(Signal::KILL.as_raw());
            assert!(was_killed, "{name} has crashed: {status}");
            server.restart();
        }
    }

    /// Stops all servers with SIGTERM. Fails the test if a server had already exited, or does not
    /// exit on the signal.
    pub(crate) fn stop_servers(&self) {
        self.assert_servers_run();
        let servers = std::mem::take(&mut *self.servers());
        for server in servers.values() {
            kill_process(Pid::from_child(&server.process.child), Signal::TERM).unwrap();
        }
        for (name, mut server) in servers {
            self.wait_for(&format!("{name} stops"), || server.process.exit_status());
        }
    }

    pub(crate) fn assert_servers_run(&self) {
        for (name, Server { process, .. }) in self.servers().iter_mut() {
            if let Some(status) = process.exit_status() {
                panic!("{name} ended early; {status}\n{}", process.log_tail());
            }
        }
    }

    fn servers(&self) -> MutexGuard<'_, BTreeMap<String, Server>> {
        self.servers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Like [`harness::eventually`], but keeps waiting as long as the test run makes progress. A
    /// fixed timeout would not work, because many JVMs on a slow core can take longer than
    /// expected.
    pub(crate) fn wait_for<O: PollOutcome>(
        &self,
        what: &str,
        mut condition: impl FnMut() -> O,
    ) -> O::Value {
        let start = Instant::now();
        let mut measured_at = start;
        let mut changed_at = start;
        let mut last_size = 0;
        loop {
            self.assert_servers_run();
            match condition().into_result() {
                Ok(value) => return value,
                Err(last) => assert!(
                    changed_at.elapsed() < STALL_TIMEOUT && start.elapsed() < MAX_WAIT,
                    "timed out: {what}; last result: {last}\n{}",
                    self.log_tails()
                ),
            }
            if measured_at.elapsed() >= PROGRESS_INTERVAL {
                measured_at = Instant::now();
                let size = total_size(&run_directory());
                if size != last_size {
                    (changed_at, last_size) = (measured_at, size);
                }
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn wait_for_line(&self, process: &mut Process, line: &str) {
        self.wait_for(&format!("the line {line:?}"), || {
            let is_running = process.exit_status().is_none();
            let found = process.stdout().lines().any(|printed| printed == line);
            assert!(
                found || is_running,
                "no line {line:?}\n{}",
                process.log_tail()
            );
            found
        });
    }

    /// Waits for a client to exit. There is no timeout, because each client gives up by itself when
    /// it makes no progress.
    pub(crate) fn wait_for_exit(&self, client: &mut Process) -> ExitStatus {
        loop {
            self.assert_servers_run();
            if let Some(status) = client.exit_status() {
                return status;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits for a client that must exit with 0, and returns its standard output.
    pub(crate) fn output_of(&self, mut client: Process) -> String {
        let status = self.wait_for_exit(&mut client);
        assert!(status.success(), "{status}\n{}", client.log_tail());
        client.stdout()
    }

    fn log_tails(&self) -> String {
        let files = fs::read_dir(&self.directory).unwrap();
        files
            .map(|file| file.unwrap().path())
            .filter(|path| {
                path.extension()
                    .is_some_and(|e| e == "out" || e == "err" || e == "log")
            })
            .map(|path| tail(&path))
            .collect()
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // `wait` first closes the group leader's standard input. The leader then kills the whole
        // process group.
        let _ = self.group_leader.wait();
    }
}

fn read_lossy(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned()
}

fn tail(path: &Path) -> String {
    let text = read_lossy(path);
    let lines: Vec<_> = text.lines().collect();
    let last = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
    format!("---- {} ----\n{}\n", path.display(), last.join("\n"))
}

/// Returns the total size of the files under `path`, in bytes. Files that are deleted meanwhile are
/// ignored.
fn total_size(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .map(|entry| total_size(&entry.path()))
            .sum(),
        Err(_) => fs::metadata(path).map_or(0, |metadata| metadata.len()),
    }
}
