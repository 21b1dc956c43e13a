//! Runs one pod, as the kubelet does: starts its process, probes it, restarts it after a crash with
//! growing pauses, and stops it.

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

use super::plan::{LocalHelperContainerSpec, LocalPodSpec};
use super::status_store::LocalClusterStateStore;
use crate::state::{LocalPodPhase, SUPERVISED};

const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// A process that has run for this long is restarted without a long pause.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);
/// Interval of the first probes. It is short because a start takes only some tens of milliseconds.
const PROBE_EAGER: Duration = Duration::from_millis(5);
const EAGER_FOR: Duration = Duration::from_secs(2);
const PROBE_STARTING: Duration = Duration::from_millis(250);
const PROBE_READY: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// A pod counts as not ready after this many failed probes in a row.
const FAILURE_THRESHOLD: u32 = 3;
/// A larger log is renamed at the next start.
const MAX_LOG: u64 = 16 * 1024 * 1024;
/// Size of the log's end in which the reason of a crash is searched.
const LOG_TAIL: u64 = 4 * 1024;

#[derive(Clone, Debug)]
pub(crate) enum DesiredLocalPodState {
    Run {
        pod: Arc<LocalPodSpec>,
        revision: u64,
    },
    Stop,
    /// Kill the process without waiting any longer.
    Kill,
}

pub(crate) async fn supervise(
    name: String,
    mut desired: watch::Receiver<DesiredLocalPodState>,
    status_store: Arc<LocalClusterStateStore>,
) {
    let mut pause = INITIAL_BACKOFF;
    loop {
        let wanted = desired.borrow_and_update().clone();
        let DesiredLocalPodState::Run { pod, revision } = wanted else {
            break;
        };
        let started = Instant::now();
        let launched = tokio::select! {
            biased;
            launched = start(&pod) => launched,
            () = wait_for_desired_change(revision, &mut desired) => {
                if desired.has_changed().is_err() {
                    break;
                }
                continue;
            }
        };
        let reason = match launched {
            Ok((mut child, mut sidecar)) => {
                status_store.update(&name, |p| {
                    p.phase = LocalPodPhase::Starting;
                    p.live = false;
                    p.message.clear();
                    p.pid = child.id();
                    p.started_ms = now_ms();
                    p.ready_after_ms = None;
                    p.revision = revision;
                    p.configured_role = pod.configured_role;
                    p.address = pod.address.to_string();
                });
                let crash = tokio::select! {
                    ended = monitor(&mut child, &pod, revision, &mut desired, &status_store) => {
                        ended.map(|status| describe(status, &pod.log))
                    }
                    Some(ended) = OptionFuture::from(sidecar.as_mut().map(Child::wait)) => {
                        let how = describe(ended, &sidecar_log(&pod));
                        Some(format!("its sidecar for backups: {how}"))
                    }
                };
                if crash.is_none() {
                    status_store.update(&name, |p| p.phase = LocalPodPhase::Stopping);
                }
                stop(&mut child, pod.termination_grace, &mut desired).await;
                // A sidecar that is stopped makes a last backup, but only after an orderly end.
                if let Some(sidecar) = sidecar.as_mut() {
                    let grace = if crash.is_none() {
                        pod.termination_grace
                    } else {
                        Duration::ZERO
                    };
                    stop(sidecar, grace, &mut desired).await;
                }
                let Some(reason) = crash else {
                    pause = INITIAL_BACKOFF;
                    continue;
                };
                reason
            }
            Err(e) => format!("{e:#}"),
        };
        if started.elapsed() > BACKOFF_RESET_AFTER {
            pause = INITIAL_BACKOFF;
        }
        status_store.update(&name, |p| {
            p.phase = LocalPodPhase::BackOff;
            p.live = false;
            p.pid = None;
            p.restarts += 1;
            p.revision = revision;
            p.message = format!(
                "{reason}; starts again in {}",
                crate::output::format_duration(pause)
            );
        });
        tokio::select! {
            () = sleep(pause) => pause = (pause * 2).min(MAX_BACKOFF),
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

fn now_ms() -> i64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .ok()
        .and_then(|d| i64::try_from(d.as_millis()).ok())
        .unwrap_or(0)
}

/// Restores the store if the pod asks for that, and starts the server and its sidecar.
async fn start(pod: &LocalPodSpec) -> Result<(Child, Option<Child>)> {
    let run = |container: &LocalHelperContainerSpec, log: &Path| {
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

/// Starts this program with other arguments.
fn spawn(args: &[String], env: &BTreeMap<String, String>, log: &Path) -> Result<Child> {
    if fs::metadata(log).is_ok_and(|m| m.len() > MAX_LOG) {
        fs::rename(log, log.with_extension("log.1"))
            .with_context(|| format!("cannot put {} aside", log.display()))?;
    }
    let log = File::options()
        .create(true)
        .append(true)
        .open(log)
        .with_context(|| format!("cannot open {}", log.display()))?;
    let mut command =
        Command::new(std::env::current_exe().context("cannot find this program's own file")?);
    // Settings in the user's shell must not reach the pods.
    let inherited = std::env::vars_os().filter(|(key, _)| {
        let key = key.to_string_lossy();
        !key.starts_with("ROCKETMQ_")
            && key != "NAMESRV_ADDR"
            && !config::system_properties::VARIABLES.contains(&&*key)
    });
    command
        .args(args)
        .env_clear()
        .envs(inherited)
        .envs(env)
        .env(SUPERVISED, std::process::id().to_string())
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        // Ctrl-C must reach only the supervisor, which stops the pods in order.
        .process_group(0)
        .kill_on_drop(true);
    command.spawn().context("cannot start a process")
}

/// Probes until the process ends (returns its status) or must be changed (`None`).
async fn monitor(
    child: &mut Child,
    pod: &LocalPodSpec,
    revision: u64,
    desired: &mut watch::Receiver<DesiredLocalPodState>,
    status_store: &LocalClusterStateStore,
) -> Option<io::Result<ExitStatus>> {
    let started = Instant::now();
    let probing = async {
        let mut live = false;
        let mut ready = false;
        let mut failures = 0;
        loop {
            if !live {
                live = probe(pod.health_probe_address, "/livez").await.is_ok();
                if live {
                    status_store.update(&pod.name, |p| p.live = true);
                }
            }
            if live {
                match probe(pod.health_probe_address, "/readyz").await {
                    Ok(()) => {
                        failures = 0;
                        if !ready {
                            ready = true;
                            let took = started.elapsed();
                            status_store.update(&pod.name, |p| {
                                p.phase = LocalPodPhase::Ready;
                                p.message.clear();
                                p.ready_after_ms.get_or_insert(
                                    u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
                                );
                            });
                        }
                    }
                    Err(error) => {
                        failures += 1;
                        if !ready || failures >= FAILURE_THRESHOLD {
                            ready = false;
                            status_store.update(&pod.name, |p| {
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
                    }
                }
            }
            sleep(
                match (ready && failures == 0, started.elapsed() < EAGER_FOR) {
                    (true, _) => PROBE_READY,
                    (false, true) => PROBE_EAGER,
                    (false, false) => PROBE_STARTING,
                },
            )
            .await;
        }
    };
    tokio::select! {
        status = child.wait() => Some(status),
        () = wait_for_desired_change(revision, desired) => None,
        () = probing => None,
    }
}

/// Waits until this process is no longer wanted as it is.
async fn wait_for_desired_change(
    running: u64,
    desired: &mut watch::Receiver<DesiredLocalPodState>,
) {
    while desired.changed().await.is_ok() {
        match &*desired.borrow_and_update() {
            DesiredLocalPodState::Run { revision, .. } if *revision == running => {}
            _ => return,
        }
    }
}

async fn stop(
    child: &mut Child,
    grace: Duration,
    desired: &mut watch::Receiver<DesiredLocalPodState>,
) {
    let pid = child
        .id()
        .and_then(|id| i32::try_from(id).ok())
        .and_then(Pid::from_raw);
    let is_signalled = pid.is_some_and(|pid| kill_process(pid, Signal::TERM).is_ok());
    if is_signalled {
        let impatient = async {
            while !matches!(*desired.borrow_and_update(), DesiredLocalPodState::Kill) {
                if desired.changed().await.is_err() {
                    return;
                }
            }
        };
        tokio::select! {
            ended = timeout(grace, child.wait()) => if ended.is_ok() { return },
            () = impatient => {}
        }
    }
    // The process has ended already, or it ignores the signal.
    let _ = child.kill().await;
}

async fn probe(address: SocketAddr, path: &str) -> Result<(), HttpError> {
    http::get(&format!("http://{address}{path}"), PROBE_TIMEOUT).await?;
    Ok(())
}

/// How the process ended, with its last output.
fn describe(status: io::Result<ExitStatus>, log: &Path) -> String {
    use std::os::unix::process::ExitStatusExt as _;
    let status = match status {
        Ok(status) => status,
        Err(error) => return format!("unknown exit status: {error}"),
    };
    let how = match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => "ended".to_owned(),
    };
    match last_line(log) {
        Some(line) if !status.success() => format!("{how}: {line}"),
        _ => how,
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
