//! Runs one pod as the kubelet does: starts its process, probes it, restarts it after a crash with
//! exponential backoff, and stops it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use futures::future::OptionFuture;
use operator_executor::http::{self, HttpError};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::plan::{HelperContainerSpec, LocalPodSpec};
use super::status_store::LocalClusterStateStore;
use crate::state::{LocalPodPhase, SUPERVISED};

const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The backoff is reset once a process has run for this long.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);
/// The probe interval during the first [`EAGER_PROBE_PERIOD`] after a start. It is short because a
/// start takes only tens of milliseconds.
const EAGER_PROBE_INTERVAL: Duration = Duration::from_millis(5);
const EAGER_PROBE_PERIOD: Duration = Duration::from_secs(2);
const NOT_READY_PROBE_INTERVAL: Duration = Duration::from_millis(250);
const READY_PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A ready pod becomes not ready after this many consecutive failed probes.
const FAILURE_THRESHOLD: u32 = 3;
/// A log that is larger than this many bytes is rotated at the next start.
const MAX_LOG: u64 = 16 * 1024 * 1024;
/// How many bytes at the end of the log are searched for the reason of a crash.
const LOG_TAIL: u64 = 4 * 1024;

#[derive(Clone, Debug)]
pub(crate) enum DesiredPodState {
    /// Run the pod with the spec `pod`. If `revision` has changed, the process is restarted. If
    /// only `pod` has changed, the new spec takes effect at the next start.
    Run {
        pod: Arc<LocalPodSpec>,
        revision: u64,
    },
    Stop,
    /// Kill the process without waiting any longer.
    Kill,
}

/// Keeps a pod in the state that the channel `desired` asks for. Returns when the desired state is
/// no longer `Run`, or when the channel's sender is dropped.
///
/// Each iteration of the loop starts the pod's processes once. If the desired state has a new
/// `revision`, the processes are restarted immediately. After a crash, they are restarted after a
/// backoff.
pub(crate) async fn supervise(
    name: String,
    mut desired: watch::Receiver<DesiredPodState>,
    status_store: Arc<LocalClusterStateStore>,
) {
    let mut backoff = INITIAL_BACKOFF;
    loop {
        let desired_state = desired.borrow_and_update().clone();
        let DesiredPodState::Run { pod, revision } = desired_state else {
            break;
        };

        // The start can take long if it restores a backup, so cancel the start if the desired state
        // changes.
        let started_at = Instant::now();
        let start_result = tokio::select! {
            biased;
            start_result = start(&pod) => start_result,
            () = wait_for_desired_change(revision, &mut desired) => {
                // The wait also ends if the sender was dropped, in which case `has_changed` fails.
                if desired.has_changed().is_err() {
                    break;
                }
                continue;
            }
        };

        let outcome = match start_result {
            Ok((server, sidecar)) => {
                run_processes(server, sidecar, &pod, revision, &mut desired, &status_store).await
            }
            Err(e) => RunOutcome::Failed(format!("{e:#}")),
        };
        let failure_reason = match outcome {
            RunOutcome::Failed(reason) => reason,
            RunOutcome::DesiredStateChanged => {
                backoff = INITIAL_BACKOFF;
                continue;
            }
        };

        // A process has crashed or failed to start: back off, then try again. If the pod has run
        // for a long time, begin with the initial backoff again.
        if started_at.elapsed() > BACKOFF_RESET_AFTER {
            backoff = INITIAL_BACKOFF;
        }
        status_store.update(&name, |p| {
            p.phase = LocalPodPhase::BackOff;
            p.live = false;
            p.pid = None;
            p.restarts += 1;
            p.revision = revision;
            p.message = format!(
                "{failure_reason}; restarting in {}",
                crate::output::format_duration(backoff)
            );
        });

        // Any update of the desired state ends the backoff early.
        tokio::select! {
            () = sleep(backoff) => backoff = (backoff * 2).min(MAX_BACKOFF),
            changed = desired.changed() => if changed.is_err() { break },
        }
    }

    status_store.update(&name, |p| {
        p.phase = LocalPodPhase::Stopped;
        p.live = false;
        p.pid = None;
        p.message.clear();
    });
}

/// How one run of a pod's processes has ended.
enum RunOutcome {
    /// The processes were stopped on request.
    DesiredStateChanged,
    /// A process has exited or could not be started, for this reason.
    Failed(String),
}

/// Monitors a started server and its sidecar. Stops both processes when one of them exits or when
/// the desired state changes. `revision` is the version of the pod's spec with which they were
/// started.
async fn run_processes(
    mut server: Child,
    mut sidecar: Option<Child>,
    pod: &LocalPodSpec,
    revision: u64,
    desired: &mut watch::Receiver<DesiredPodState>,
    status_store: &LocalClusterStateStore,
) -> RunOutcome {
    status_store.update(&pod.name, |p| {
        p.phase = LocalPodPhase::Starting;
        p.live = false;
        p.message.clear();
        p.pid = server.id();
        p.started_ms = now_ms();
        p.ready_after_ms = None;
        p.revision = revision;
        p.configured_role = pod.configured_role;
        p.address = pod.address.to_string();
    });

    // Wait until the server or the sidecar exits, or until the desired state changes. In the last
    // case, `crash_reason` is `None`. The second branch is disabled if the pod has no sidecar.
    let crash_reason = tokio::select! {
        exit = monitor(&mut server, pod, revision, desired, status_store) => {
            exit.map(|status| describe(status, &pod.log))
        }
        Some(status) = OptionFuture::from(sidecar.as_mut().map(Child::wait)) => {
            let description = describe(status, &sidecar_log(pod));
            Some(format!("its backup sidecar: {description}"))
        }
    };

    let is_stop_requested = crash_reason.is_none();
    if is_stop_requested {
        status_store.update(&pod.name, |p| p.phase = LocalPodPhase::Stopping);
    }
    stop(&mut server, pod.termination_grace, desired).await;

    // The sidecar makes a final backup when it is stopped. Give it time for that backup only if the
    // stop was requested; after a crash, kill it immediately.
    if let Some(sidecar) = sidecar.as_mut() {
        let grace = if is_stop_requested {
            pod.termination_grace
        } else {
            Duration::ZERO
        };
        stop(sidecar, grace, desired).await;
    }
    crash_reason.map_or(RunOutcome::DesiredStateChanged, RunOutcome::Failed)
}

fn now_ms() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .ok()
        .and_then(|d| i64::try_from(d.as_millis()).ok())
        .unwrap_or(0)
}

/// Runs the restore init container if the pod has one, then starts the server and its sidecar.
async fn start(pod: &LocalPodSpec) -> Result<(Child, Option<Child>)> {
    let run = |container: &HelperContainerSpec, log: &Path| {
        create(&container.directories, &container.files)?;
        spawn(&container.args, &container.env, log)
    };

    create(&pod.directories, &pod.files)?;
    if let Some(restore) = &pod.restore_init_container {
        let status = run(restore, &pod.log)?.wait().await?;
        ensure!(status.success(), "{}", describe(Ok(status), &pod.log));
    }

    let args = [&[pod.program.command().to_owned()], &pod.args[..]].concat();
    let server = spawn(&args, &pod.env, &pod.log)?;
    let sidecar = pod
        .backup_sidecar
        .as_ref()
        .map(|backup| run(backup, &sidecar_log(pod)));
    Ok((server, sidecar.transpose()?))
}

fn sidecar_log(pod: &LocalPodSpec) -> PathBuf {
    pod.log.with_extension("backup.log")
}

fn create(directories: &[PathBuf], files: &BTreeMap<PathBuf, String>) -> Result<()> {
    for directory in directories {
        fs::create_dir_all(directory)
            .with_context(|| format!("cannot create the directory {}", directory.display()))?;
    }
    for (path, text) in files {
        crate::state::replace(path, text.as_bytes())
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Starts this executable as a child process with `args` and `env`, appending its output to `log`.
/// A log that has grown too large is rotated first.
fn spawn(args: &[String], env: &BTreeMap<String, String>, log: &Path) -> Result<Child> {
    if fs::metadata(log).is_ok_and(|m| m.len() > MAX_LOG) {
        fs::rename(log, log.with_extension("log.1"))
            .with_context(|| format!("cannot rotate {}", log.display()))?;
    }
    let log_file = File::options()
        .create(true)
        .append(true)
        .open(log)
        .with_context(|| format!("cannot open {}", log.display()))?;

    let mut command = Command::new(
        std::env::current_exe().context("cannot find the path of the rocketctl executable")?,
    );

    // The child inherits the environment of this process, except for RocketMQ settings from the
    // user's shell. Those settings would override the pod's configuration.
    let is_rocketmq_setting = |key: &str| {
        key.starts_with("ROCKETMQ_")
            || key == "NAMESRV_ADDR"
            || config::system_properties::VARIABLES.contains(&key)
    };
    let inherited =
        std::env::vars_os().filter(|(key, _)| !is_rocketmq_setting(&key.to_string_lossy()));

    command
        .args(args)
        .env_clear()
        .envs(inherited)
        .envs(env)
        .env(SUPERVISED, std::process::id().to_string())
        .stdin(Stdio::null())
        .stdout(log_file.try_clone()?)
        .stderr(log_file)
        // Put the child into a new process group, so that Ctrl-C reaches only this process, which
        // then stops the pods in order.
        .process_group(0)
        .kill_on_drop(true);
    command.spawn().context("cannot start a process")
}

/// Probes the process until it exits or the desired state changes. Returns the exit status in the
/// first case, and `None` in the second.
async fn monitor(
    child: &mut Child,
    pod: &LocalPodSpec,
    revision: u64,
    desired: &mut watch::Receiver<DesiredPodState>,
    status_store: &LocalClusterStateStore,
) -> Option<io::Result<ExitStatus>> {
    let started = Instant::now();
    tokio::select! {
        status = child.wait() => Some(status),
        () = wait_for_desired_change(revision, desired) => None,
        () = probe_forever(pod, started, status_store) => None,
    }
}

/// Probes `/livez` until it succeeds once and `/readyz` from then on, and publishes the results.
/// Never returns.
async fn probe_forever(
    pod: &LocalPodSpec,
    started_at: Instant,
    status_store: &LocalClusterStateStore,
) {
    let mut is_live = false;
    let mut is_ready = false;
    let mut consecutive_failures = 0;

    loop {
        if !is_live {
            is_live = probe(pod.health_probe_address, "/livez").await.is_ok();
            if is_live {
                status_store.update(&pod.name, |p| p.live = true);
            }
        }

        if is_live {
            match probe(pod.health_probe_address, "/readyz").await {
                Ok(()) => {
                    consecutive_failures = 0;
                    if !is_ready {
                        is_ready = true;
                        mark_ready(&pod.name, started_at.elapsed(), status_store);
                    }
                }
                Err(error) => {
                    consecutive_failures += 1;

                    // A ready pod stays ready until `FAILURE_THRESHOLD` probes in a row have
                    // failed. For a pod that is not ready, publish every failure, so that the
                    // status shows the latest reason.
                    if !is_ready || consecutive_failures >= FAILURE_THRESHOLD {
                        is_ready = false;
                        mark_not_ready(&pod.name, error, status_store);
                    }
                }
            }
        }

        // Probe a healthy pod rarely. Probe most often shortly after the start, so that readiness
        // is noticed early.
        let interval = if is_ready && consecutive_failures == 0 {
            READY_PROBE_INTERVAL
        } else if started_at.elapsed() < EAGER_PROBE_PERIOD {
            EAGER_PROBE_INTERVAL
        } else {
            NOT_READY_PROBE_INTERVAL
        };
        sleep(interval).await;
    }
}

fn mark_ready(name: &str, since_start: Duration, status_store: &LocalClusterStateStore) {
    status_store.update(name, |p| {
        p.phase = LocalPodPhase::Ready;
        p.message.clear();
        p.ready_after_ms
            .get_or_insert(u64::try_from(since_start.as_millis()).unwrap_or(u64::MAX));
    });
}

/// Records a failed readiness probe. A pod that has never been ready stays in the phase `Starting`.
fn mark_not_ready(name: &str, error: HttpError, status_store: &LocalClusterStateStore) {
    status_store.update(name, |p| {
        p.phase = match p.ready_after_ms {
            Some(_) => LocalPodPhase::NotReady,
            None => LocalPodPhase::Starting,
        };
        p.message = match error {
            HttpError::Status { body, .. } => body,
            error => format!("it {error}"),
        };
    });
}

/// Waits until the pod should no longer run with `running_revision`, or until the sender of the
/// desired state is dropped.
async fn wait_for_desired_change(
    running_revision: u64,
    desired: &mut watch::Receiver<DesiredPodState>,
) {
    while desired.changed().await.is_ok() {
        match &*desired.borrow_and_update() {
            DesiredPodState::Run { revision, .. } if *revision == running_revision => {}
            _ => return,
        }
    }
}

/// Sends SIGTERM to the process, and kills it once `grace` has expired or the desired state becomes
/// [`DesiredPodState::Kill`].
async fn stop(child: &mut Child, grace: Duration, desired: &mut watch::Receiver<DesiredPodState>) {
    let pid = child
        .id()
        .and_then(|id| i32::try_from(id).ok())
        .and_then(Pid::from_raw);
    let is_signalled = pid.is_some_and(|pid| kill_process(pid, Signal::TERM).is_ok());

    if is_signalled {
        let kill_requested = async {
            while !matches!(*desired.borrow_and_update(), DesiredPodState::Kill) {
                if desired.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            ended = timeout(grace, child.wait()) => if ended.is_ok() { return },
            () = kill_requested => {}
        }
    }

    // The process has already exited, its grace period has expired, or a kill was requested.
    let _ = child.kill().await;
}

async fn probe(address: SocketAddr, path: &str) -> Result<(), HttpError> {
    http::get(&format!("http://{address}{path}"), PROBE_TIMEOUT).await?;
    Ok(())
}

/// Describes how a process exited. After a failure, this includes the last line of its log.
fn describe(status: io::Result<ExitStatus>, log: &Path) -> String {
    use std::os::unix::process::ExitStatusExt as _;
    let status = match status {
        Ok(status) => status,
        Err(error) => return format!("unknown exit status: {error}"),
    };
    let cause = match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "ended".to_owned(),
    };
    match last_line(log) {
        Some(line) if !status.success() => format!("{cause}: {line}"),
        _ => cause,
    }
}

fn last_line(log: &Path) -> Option<String> {
    let mut file = File::open(log).ok()?;
    let length = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL)))
        .ok()?;
    let mut tail = Vec::new();
    file.take(LOG_TAIL).read_to_end(&mut tail).ok()?;
    let text = String::from_utf8_lossy(&tail);
    text.lines()
        .rev()
        .find(|l| !l.trim().is_empty())
        .map(|l| l.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_wait_is_not_exit_code_zero() {
        let text = describe(Err(io::Error::other("no child")), Path::new(""));
        assert_eq!(text, "unknown exit status: no child");
    }
}
