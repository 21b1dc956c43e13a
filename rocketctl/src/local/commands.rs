//! The commands `up`, `down`, `status` and `logs`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use admin::ReplicaRoleInfo;
use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use futures::future::join_all;
use rustix::process::{Pid, Signal, kill_process};

use super::roles::broker_roles;
use super::supervisor::{self, Supervisor, prepare};
use crate::admin::cluster;
use crate::admin::failover::summary;
use crate::admin::names::is_called;
use crate::client::block_on;
use crate::confirm::{ConfirmArgs, MessageLoss};
use crate::console::ConsoleServer;
use crate::manifest::{self, ClusterManifest, ManifestFiles};
use crate::output::{Colour, OutputFormat, TextTable, coloured, format_duration};
use crate::state::{
    ConfiguredBrokerRole, LocalClusterDir, LocalClusterPhase, LocalClusterState,
    LocalClustersRootDir, LocalPodPhase, LocalPodState, SupervisorLock, select,
};

/// How often the supervisor's state file is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a command waits before it prints why a pod is not ready yet. The delay is longer than a
/// group's first election, so that a normal start prints no such explanation.
const EXPLAIN_WAIT_AFTER: Duration = Duration::from_secs(4);
/// How long `down` waits for the cluster to stop.
const DOWN_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Args, Debug)]
pub(crate) struct UpArgs {
    /// YAML file, or - for standard input; may be repeated. If the files contain no RocketCluster,
    /// their topics, consumer groups and users are added to the running cluster that they refer to
    #[arg(short = 'f', long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Run the cluster in the background and return once it is ready; stop it with `rocketctl down`
    #[arg(short = 'd', long)]
    detach: bool,
    /// Seconds to wait for the cluster to become ready (default: 60), and for consumers to drain
    /// broker groups that are being removed (default: no limit). Applies with --detach, or if the
    /// cluster is already running
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
    /// Run all pods on one loopback address with different ports, instead of giving each its own
    /// address (automatic on systems that have only one)
    #[arg(long)]
    single_address: bool,
    /// Also serve the web console, like `console: {}` in the file, optionally on this address
    /// (default: 127.0.0.1:8090)
    #[arg(long, value_name = "ADDRESS:PORT", num_args = 0..=1, require_equals = true,
        default_missing_value = "127.0.0.1:8090")]
    console: Option<SocketAddr>,
    /// Allow the web console to change the cluster (needs --console)
    #[arg(long, requires = "console")]
    allow_changes: bool,
    /// Internal: run as the supervisor of a detached cluster
    #[arg(long, hide = true)]
    supervise: bool,
}

/// The default time limit for the cluster to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub(crate) struct DownArgs {
    /// Cluster, as NAME or NAMESPACE/NAME (default: the only one)
    pub(crate) cluster: Option<String>,
    /// Also delete the cluster's messages and other data, its logs and its assigned addresses
    #[arg(long)]
    delete_data: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Args, Debug)]
pub(crate) struct StatusArgs {
    /// Cluster, as NAME or NAMESPACE/NAME (default: all)
    pub(crate) cluster: Option<String>,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    pub(crate) output: OutputFormat,
}

#[derive(Args, Debug)]
pub(crate) struct LogsArgs {
    /// Name of a pod, or a suffix such as `broker-0-0` (default: all pods)
    pod: Option<String>,
    /// Keep printing new lines as they are written
    #[arg(short = 'f', long)]
    follow: bool,
    /// Number of recent lines to show for each pod
    #[arg(long, default_value_t = 200, value_name = "LINES")]
    tail: usize,
    /// Cluster, as NAME or NAMESPACE/NAME (default: the only one)
    #[arg(long)]
    pub(crate) cluster: Option<String>,
}

/// Starts the cluster that the manifest files describe. A *supervisor* process runs the cluster's
/// servers. If the cluster is already running, hands the files to its supervisor.
///
/// With `--detach`, the supervisor is a background process. That process runs `up --supervise` on
/// the stored manifest, so it executes this function too, with `args.supervise` set. Without
/// `--detach`, this process becomes the supervisor.
pub(crate) fn up(root: &LocalClustersRootDir, args: &UpArgs) -> Result<()> {
    let files = ManifestFiles::read(&args.files)?;
    let files_have_cluster = files.has_cluster();

    // Merge the files with the manifest that was applied before. The background process
    // (`--supervise`) reads the stored manifest, which is already merged.
    let manifest_text = if args.supervise {
        files.text
    } else {
        files.merged_manifest(root)?
    };
    let files_label = files.label.as_path();

    // Check the manifest on its own first, to find out which cluster it describes.
    let no_previous_resource = None;
    let preliminary = manifest::check(files_label, &manifest_text, no_previous_resource)?;
    preliminary.check_object_problems(files_label)?;
    let directory = root.cluster(&preliminary.cluster.namespace, &preliminary.cluster.name);

    // Check the manifest again, this time also as a change of the last applied manifest. The rules
    // for changes also apply to a stopped cluster, because its data still exists.
    let old_manifest = manifest::last_applied(&directory.manifest())?;
    let old_resource = old_manifest.as_ref().map(|manifest| &manifest.resource);
    let manifest = manifest::check(files_label, &manifest_text, old_resource)
        .map_err(|error| explain_refused_change(&error, &directory))?;

    // The background process prints no warnings, because its parent has printed them.
    if !args.supervise {
        // Files without a RocketCluster only add topics, groups or users to an existing cluster. In
        // that case, do not repeat the warnings that the cluster already had.
        let known_warnings: &[String] = match &old_manifest {
            Some(old_manifest) if !files_have_cluster => &old_manifest.warnings,
            _ => &[],
        };
        print_new_warnings(files_label, &manifest.warnings, known_warnings);
    }

    std::fs::create_dir_all(&directory.path)
        .with_context(|| format!("cannot create the directory {}", directory.path.display()))?;

    // If another process holds the lock, that process is the supervisor of this cluster. Hand the
    // manifest to that supervisor.
    let Some(lock) = directory.lock()? else {
        warn_about_console_changes(args, &manifest, old_manifest.as_ref());
        return update_running_cluster(
            &directory,
            args,
            files_label,
            &manifest_text,
            &manifest,
            old_manifest.as_ref(),
        );
    };

    // The cluster is new or stopped, so start it.
    if let Some(old_manifest) = &old_manifest {
        reject_group_removal(old_manifest, &manifest)?;
    }

    // Bind the console's port now, so that no server starts if the port is in use.
    let console = open_console(args, &manifest)?;

    if args.detach {
        // Keep only the console's address and release the port, which the background process binds
        // again.
        let console_address = console.map(|console| console.address());

        // `prepare` finds the user's mistakes. Call it before detaching, so that its errors appear
        // in the terminal.
        prepare(root, &directory, &manifest, args.single_address)?;
        directory.replace("cluster.yaml", manifest_text.as_bytes())?;

        // The background process takes the lock itself.
        drop(lock);
        return spawn_background_supervisor(root, &directory, args, console_address);
    }

    // Without `--detach`, this process supervises the cluster, and keeps the lock and the port.
    prepare(root, &directory, &manifest, args.single_address)?;
    directory.replace("cluster.yaml", manifest_text.as_bytes())?;
    run_supervisor(&directory, args, lock, manifest, console)
}

/// Extends `error`, which refuses a change of an existing cluster, with what the user can do.
fn explain_refused_change(error: &anyhow::Error, directory: &LocalClusterDir) -> anyhow::Error {
    anyhow!(
        "{error:#}\n{0} exists already. Delete it and its messages with `rocketctl down --delete-data {0}`, or give the new cluster another metadata.name",
        directory.title()
    )
}

fn print_new_warnings(files_label: &Path, warnings: &[String], known_warnings: &[String]) {
    for warning in warnings {
        if !known_warnings.contains(warning) {
            eprintln!("warning: {}: {warning}", files_label.display());
        }
    }
}

/// Warns about console settings that cannot take effect while the cluster is running.
fn warn_about_console_changes(args: &UpArgs, new: &ClusterManifest, old: Option<&ClusterManifest>) {
    let had_console = old.is_some_and(|old| old.console.is_some());
    let adds_console = new.console.is_some() && !had_console;
    if args.console.is_some() || adds_console {
        eprintln!(
            "warning: a console cannot be added to a running cluster: use `rocketctl console`"
        );
    }

    let changes_security = old.is_some_and(|old| old.cluster.security != new.cluster.security);
    if had_console && changes_security {
        eprintln!(
            "warning: the console still uses the old security settings: use `rocketctl console`, or restart with `rocketctl down` and `up`"
        );
    }
}

/// Fails if `new` removes a broker group from a stopped cluster. Consumers cannot drain the group
/// while the cluster is stopped.
fn reject_group_removal(old: &ClusterManifest, new: &ClusterManifest) -> Result<()> {
    let old_brokers = &old.cluster.broker;
    let new_groups = &new.cluster.broker.desired_groups;
    if let Some(group) = old_brokers.desired_groups.difference(new_groups).last() {
        bail!(
            "spec.broker.groups: this file removes the group {}, but the cluster is stopped. A group is removed only after consumers have read its messages: start the cluster with its previous groups, then apply this file again",
            old_brokers.name(*group)
        );
    }
    Ok(())
}

/// Binds the console's port, if `--console` or the manifest asks for a console.
fn open_console(args: &UpArgs, manifest: &ClusterManifest) -> Result<Option<ConsoleServer>> {
    let settings = console::ConsoleSettings {
        allow_changes: args.allow_changes
            || manifest.console.as_ref().is_some_and(|c| c.allow_changes),
        requires_sign_in: manifest.requires_sign_in(),
        ..console::ConsoleSettings::default()
    };
    match (args.console, &manifest.console) {
        (Some(address), _) => ConsoleServer::open(address, settings).map(Some),
        (None, Some(_)) => ConsoleServer::open_any(settings).map(Some),
        (None, None) => Ok(None),
    }
}

/// Supervises the cluster in this process until the cluster is stopped. The console starts serving
/// once the cluster is running.
///
/// Prints the progress, unless this is the background process (`--supervise`).
fn run_supervisor(
    directory: &LocalClusterDir,
    args: &UpArgs,
    lock: SupervisorLock,
    manifest: ClusterManifest,
    mut console: Option<ConsoleServer>,
) -> Result<()> {
    let supervisor = Supervisor::new(directory.clone(), lock)?;
    let is_silent = args.supervise;
    let mut progress = ProgressPrinter::new(Instant::now(), is_silent);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start threads")?;

    runtime.block_on(supervisor.run(manifest, |state| {
        progress.show(state);

        // Start the console the first time that the cluster is running.
        if state.phase == LocalClusterPhase::Running
            && let Some(console) = console.take()
            && let Err(e) = show_console(console, &state.name_servers)
        {
            eprintln!("warning: {e:#}");
        }
    }))?;

    if !args.supervise {
        // The message must also be true if `down --delete-data` has stopped the cluster and is
        // about to delete the data. That is why it says "until".
        say!(
            "{} is stopped; its data stays in {} until `rocketctl down --delete-data`",
            directory.title(),
            directory.path.display()
        );
    }
    Ok(())
}

fn show_console(console: ConsoleServer, name_servers: &[String]) -> Result<()> {
    say!("console: {}", console.url());
    console.spawn(name_servers.join(";"))
}

/// Applies a manifest to a running cluster: stores it, signals the supervisor and waits until the
/// cluster is ready. If the manifest is unchanged and the cluster is ready, the supervisor is not
/// signalled.
///
/// `new` is the parsed form of `manifest_text`, and `old` is the last applied manifest.
/// `files_label` names the user's files in messages.
fn update_running_cluster(
    directory: &LocalClusterDir,
    args: &UpArgs,
    files_label: &Path,
    manifest_text: &str,
    new: &ClusterManifest,
    old: Option<&ClusterManifest>,
) -> Result<()> {
    let title = directory.title();
    let state = directory
        .state()
        .with_context(|| format!("{title} is still starting; try again"))?;
    if state.phase == LocalClusterPhase::Stopping {
        bail!("{title} is still stopping; try again");
    }

    let addresses = directory
        .addresses()?
        .context("addresses.json is missing")?;

    // Check the manifest before storing it, so that a refused manifest changes nothing.
    supervisor::check(directory, new, &addresses).with_context(|| {
        format!(
            "{} is refused, and nothing has changed",
            files_label.display()
        )
    })?;

    let equals_new = |old: &ClusterManifest| {
        old.resource == new.resource
            && old.metadata_objects == new.metadata_objects
            && old.secrets == new.secrets
    };
    if old.is_some_and(equals_new) && state.phase == LocalClusterPhase::Running {
        // Nothing has to be applied, but store the text anyway. The text also records whether a
        // topic, group or user was applied together with the RocketCluster or separately, and that
        // may have changed.
        directory.replace("cluster.yaml", manifest_text.as_bytes())?;
        say!(
            "{title} is running already, and there are no changes in {} (`rocketctl status`)",
            files_label.display()
        );
        return Ok(());
    }

    // Store the manifest, and then send SIGUSR1, which makes the supervisor reread it.
    say!("{title} is running already; the changes are applied to it");
    directory.replace("cluster.yaml", manifest_text.as_bytes())?;
    signal(state.supervisor_pid, Signal::USR1).with_context(|| {
        format!(
            "the supervisor of {title} (process {}) is gone",
            state.supervisor_pid
        )
    })?;

    wait_until_ready(
        directory,
        AwaitedChange::Update {
            previous_state: &state,
        },
        args.timeout,
    )?;
    print_applied_objects(new, old);
    Ok(())
}

/// Prints one line for each topic, consumer group and user that is new or has changed since the
/// manifest `old`. Users are left out if the cluster has no authentication, because such a cluster
/// does not create them.
fn print_applied_objects(new: &ClusterManifest, old: Option<&ClusterManifest>) {
    let has_authentication = new.cluster.security.authentication.is_some();
    let new_objects = &new.metadata_objects;
    let old_objects = old.map(|old| &old.metadata_objects);
    let users = if has_authentication {
        &new_objects.users[..]
    } else {
        &[]
    };

    let kinds = [
        (
            "topic",
            &new_objects.topics[..],
            old_objects.map(|old| &old.topics),
        ),
        (
            "consumer group",
            &new_objects.groups[..],
            old_objects.map(|old| &old.groups),
        ),
        ("user", users, old_objects.map(|old| &old.users)),
    ];
    for (noun, new_of_kind, old_of_kind) in kinds {
        for object in new_of_kind {
            let is_unchanged = old_of_kind.is_some_and(|old| old.contains(object));
            if !is_unchanged {
                say!("saved the {noun} {}", object.name);
            }
        }
    }
}

/// Starts the supervisor as a background process, and waits until the cluster is ready. The process
/// runs `up --supervise` on the stored manifest. It also serves the console if `console_address` is
/// given.
fn spawn_background_supervisor(
    root: &LocalClustersRootDir,
    directory: &LocalClusterDir,
    args: &UpArgs,
    console_address: Option<SocketAddr>,
) -> Result<()> {
    let log_path = directory.logs().join("supervisor.log");
    let log_file = File::options()
        .create(true)
        .append(true)
        .open(&log_path)
        .with_context(|| format!("cannot open {}", log_path.display()))?;

    let mut command = Command::new(
        std::env::current_exe().context("cannot find the path of the rocketctl executable")?,
    );
    command
        .arg("--data-dir")
        .arg(root.path())
        .arg("up")
        .arg("--supervise")
        .arg("-f")
        .arg(directory.manifest());
    if let Some(address) = console_address {
        command.arg(format!("--console={address}"));
    }
    if args.allow_changes {
        command.arg("--allow-changes");
    }

    // Remove the state file of the previous supervisor. Otherwise the wait below would take it for
    // a report of the new supervisor.
    let _ = std::fs::remove_file(directory.path.join("state.json"));
    let supervisor = command
        .stdin(Stdio::null())
        .stdout(log_file.try_clone()?)
        .stderr(log_file)
        // A separate process group keeps Ctrl-C in this terminal from stopping the supervisor.
        .process_group(0)
        .spawn()
        .context("cannot start the supervisor")?;

    wait_until_ready(directory, AwaitedChange::Start { supervisor }, args.timeout)?;
    if let Some(address) = console_address {
        say!("console: http://{address}/");
    }
    Ok(())
}

/// The operation that a command is waiting for: the start or an update of a cluster.
enum AwaitedChange<'a> {
    /// This command has started the cluster, so the supervisor is its child process.
    Start { supervisor: Child },
    /// This command has updated a running cluster. Only a state with a higher revision than
    /// `previous_state` can reflect the update.
    Update {
        previous_state: &'a LocalClusterState,
    },
}

/// Prints the progress from the supervisor's state file until the cluster is ready. Fails if the
/// supervisor reports a problem or exits, or if the time limit expires.
fn wait_until_ready(
    directory: &LocalClusterDir,
    mut change: AwaitedChange<'_>,
    timeout_seconds: Option<u64>,
) -> Result<()> {
    let step_time_limit = timeout_seconds.map_or(READY_TIMEOUT, Duration::from_secs);
    let mut waiting_for = None;
    let mut clock_started_at = Instant::now();

    // The state's revision grows with each change that the supervisor applies. States before
    // `first_revision` do not include the awaited change, and are ignored.
    let (mut progress, first_revision) = match &change {
        AwaitedChange::Start { .. } => {
            let is_silent = false;
            (ProgressPrinter::new(clock_started_at, is_silent), 1)
        }
        AwaitedChange::Update { previous_state } => (
            ProgressPrinter::after(previous_state),
            previous_state.revision + 1,
        ),
    };
    progress.detached = true;

    let mut latest_revision = first_revision;
    loop {
        let state = directory.state();
        if let Some(state) = state.filter(|s| s.revision >= first_revision) {
            // Changes to users and TLS take several steps, each of which restarts all servers and
            // has a new revision. The time limit applies to each step, so restart the clock.
            if state.revision > latest_revision {
                latest_revision = state.revision;
                clock_started_at = Instant::now();
            }

            // The wait ends when the supervisor reports a problem or a running cluster.
            if !state.problem.is_empty() {
                bail!("{}", state.problem);
            }
            progress.show(&state);
            if state.phase == LocalClusterPhase::Running {
                return Ok(());
            }

            // A broker group that is being removed waits until consumers have read its messages.
            // Only an explicit `--timeout` limits that wait. Without the option, keep restarting
            // the clock.
            if let Some(reason) = &state.scale_in {
                if timeout_seconds.is_none() {
                    clock_started_at = Instant::now();
                } else if clock_started_at.elapsed() > step_time_limit {
                    bail!(
                        "{reason}. The removal continues in the background; apply the old file to keep the group"
                    );
                }
            }
            waiting_for = state.waiting_for;
        }

        // The cluster is not ready yet. Give up if the supervisor has exited or the time is up.
        ensure_supervisor_is_running(directory, &mut change)?;
        if clock_started_at.elapsed() > step_time_limit {
            bail!(
                "{} is not ready after {}{}; it keeps trying: see `rocketctl status` and `rocketctl logs`",
                directory.title(),
                format_duration(step_time_limit),
                waiting_for
                    .map(|reason| format!(" ({reason})"))
                    .unwrap_or_default()
            );
        }

        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Fails if the supervisor is no longer running. If the supervisor is a child of this process, this
/// checks its exit status. Otherwise, this checks whether the cluster's lock is still held.
fn ensure_supervisor_is_running(
    directory: &LocalClusterDir,
    change: &mut AwaitedChange<'_>,
) -> Result<()> {
    match change {
        AwaitedChange::Start { supervisor } => {
            if let Ok(Some(exit_status)) = supervisor.try_wait() {
                bail!(
                    "the supervisor ended ({exit_status}); see {}",
                    directory.logs().join("supervisor.log").display()
                );
            }
        }
        AwaitedChange::Update { .. } => {
            if !directory.is_running() {
                bail!("{} was stopped before it became ready", directory.title());
            }
        }
    }
    Ok(())
}

fn signal(pid: u32, signal: Signal) -> Result<()> {
    let pid = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .context("not a process id")?;
    Ok(kill_process(pid, signal)?)
}

/// Stops a local cluster and, with `--delete-data`, deletes its directory.
pub(crate) fn down(root: &LocalClustersRootDir, args: &DownArgs) -> Result<()> {
    let running_clusters: Vec<_> = root
        .clusters()?
        .into_iter()
        .filter(LocalClusterDir::is_running)
        .collect();
    // The last argument of `select` describes the candidates in its error messages.
    let directory = match select(running_clusters, args.cluster.as_deref(), "running") {
        Ok(directory) => directory,
        // No running cluster was selected. `--delete-data` also applies to a stopped cluster, so
        // search all clusters.
        Err(_) if args.delete_data => select(root.clusters()?, args.cluster.as_deref(), "known")?,
        Err(e) => return Err(e),
    };
    let title = directory.title();

    if args.delete_data {
        let effect = format!("this deletes {title} with all its messages");
        args.confirm.confirm(MessageLoss::Deleted, &effect)?;
    }

    if directory.is_running() {
        stop_cluster(&directory)?;
    }

    if args.delete_data {
        // Hold the lock, so that the cluster cannot be started while it is being deleted.
        let Some(_lock) = directory.lock()? else {
            bail!("{title} was restarted in the meantime; nothing was deleted")
        };
        std::fs::remove_dir_all(&directory.path)
            .with_context(|| format!("cannot delete {}", directory.path.display()))?;
        say!("{title} is stopped and its data is deleted");
    } else {
        say!(
            "{title} is stopped; its data stays in {}",
            directory.path.display()
        );
    }
    Ok(())
}

/// Tells the supervisor to stop, and prints the progress until it has exited.
fn stop_cluster(directory: &LocalClusterDir) -> Result<()> {
    let title = directory.title();
    let initial_state = directory
        .state()
        .with_context(|| format!("{title} is still starting; try again"))?;
    let pid = initial_state.supervisor_pid;
    signal(pid, Signal::TERM)
        .with_context(|| format!("cannot stop the supervisor of {title} (process {pid})"))?;

    let started = Instant::now();
    let mut progress = ProgressPrinter::after(&initial_state);
    while directory.is_running() {
        if let Some(state) = directory.state() {
            progress.show(&state);
        }
        if started.elapsed() > DOWN_TIMEOUT {
            bail!("{title} did not stop in time (process {pid}); see `rocketctl status`");
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    // Show the changes since the last poll.
    if let Some(state) = directory.state() {
        progress.show(&state);
    }
    Ok(())
}

pub(crate) fn status(root: &LocalClustersRootDir, args: &StatusArgs) -> Result<()> {
    let mut directories = root.clusters()?;
    if args.cluster.is_some() {
        directories = vec![select(directories, args.cluster.as_deref(), "known")?];
    }

    let reports = block_on(async { Ok(join_all(directories.into_iter().map(load_status)).await) })?;
    let json: Vec<serde_json::Value> = reports.iter().map(StatusReport::to_json).collect();

    args.output.show(&json, || {
        if reports.is_empty() {
            say!("no local cluster; start one with `rocketctl up -f FILE`");
        }
        for cluster in &reports {
            match &cluster.state {
                Some(state) => show_status(cluster, state),
                None => say!(
                    "{}: stopped, data in {}",
                    cluster.directory.title(),
                    cluster.directory.path.display()
                ),
            }
        }
    })
}

/// A cluster and its current state.
struct StatusReport {
    directory: LocalClusterDir,
    is_running: bool,
    /// `None` if the cluster is not running.
    state: Option<LocalClusterState>,
    /// The roles of the brokers, by address.
    role_by_broker_address: BTreeMap<String, ReplicaRoleInfo>,
}

async fn load_status(directory: LocalClusterDir) -> StatusReport {
    let is_running = directory.is_running();
    let state = if is_running { directory.state() } else { None };
    let roles = match &state {
        Some(state) => {
            let elected = state
                .pods
                .iter()
                .filter(|pod| pod.configured_role == Some(ConfiguredBrokerRole::Elected));
            let members: Vec<&str> = elected.map(|pod| pod.address.as_str()).collect();
            broker_roles(&state.name_servers.join(";"), &members).await
        }
        None => BTreeMap::new(),
    };

    StatusReport {
        directory,
        is_running,
        state,
        role_by_broker_address: roles,
    }
}

impl StatusReport {
    /// The supervisor's state as JSON. The entry of each broker pod also includes the role that the
    /// broker reports.
    fn to_json(&self) -> serde_json::Value {
        let mut state = serde_json::json!(self.state);
        for pod in state["pods"].as_array_mut().into_iter().flatten() {
            let role = pod["address"]
                .as_str()
                .and_then(|address| self.role_by_broker_address.get(address));
            if let (Some(role), Some(pod)) = (role, pod.as_object_mut())
                && let serde_json::Value::Object(role_fields) = serde_json::json!(role)
            {
                pod.extend(role_fields);
            }
        }
        serde_json::json!({"namespace": self.directory.namespace, "name": self.directory.name, "running": self.is_running, "data": self.directory.path, "state": state})
    }
}

/// Prints the status of a running cluster: a headline, a table of its pods, the state of failover,
/// and what the supervisor is waiting for.
fn show_status(report: &StatusReport, state: &LocalClusterState) {
    say!(
        "{}: {} ({}/{} ready), name server {}, data in {}",
        report.directory.title(),
        format!("{:?}", state.phase).to_lowercase(),
        state.ready(),
        state.pods.len(),
        state.name_servers.join(";"),
        report.directory.path.display()
    );

    let mut table = TextTable::new([
        "POD", "ADDRESS", "ROLE", "LAG", "STATUS", "RESTARTS", "PID", "AGE", "REASON",
    ]);
    for pod in &state.pods {
        table.row(pod_row(
            pod,
            report.role_by_broker_address.get(&pod.address),
        ));
    }
    table.print();

    // The failover summary is empty if the name servers host no controller.
    let name_servers = state.name_servers.join(";");
    let failover_summary =
        block_on(async { Ok(summary(&crate::client::admin(&name_servers)).await) });
    match failover_summary {
        Ok(summary) => crate::output::print(&summary),
        Err(error) => eprintln!("warning: {error:#}"),
    }
    for reason in state.scale_in.iter().chain(&state.waiting_for) {
        say!("{reason}");
    }
}

/// Returns a pod's row in the table of `rocketctl status`. `role` is the replication role of the
/// pod's broker, if that is known.
fn pod_row(pod: &LocalPodState, role: Option<&ReplicaRoleInfo>) -> [String; 9] {
    let role_text = role.map(|info| match info.term {
        Some(term) => format!("{} (term {term})", info.role),
        None => info.role.to_owned(),
    });
    let lag = role
        .and_then(|info| info.lag_bytes)
        .map(|bytes| format!("{bytes} B"));

    // `started_ms` is 0 until the pod's first start.
    let age_ms = jiff::Timestamp::now()
        .as_millisecond()
        .saturating_sub(pod.started_ms);
    let age = if pod.started_ms == 0 {
        String::new()
    } else {
        format_duration(Duration::from_millis(u64::try_from(age_ms).unwrap_or(0)))
    };

    [
        pod.name.clone(),
        pod.address.clone(),
        role_text.unwrap_or_default(),
        lag.unwrap_or_default(),
        format!("{:?}", pod.phase),
        pod.restarts.to_string(),
        pod.pid.map(|pid| pid.to_string()).unwrap_or_default(),
        age,
        pod.message.clone(),
    ]
}

/// Prints one line for each change of a pod's state, and a summary when the cluster becomes ready.
struct ProgressPrinter {
    started: Instant,
    silent: bool,
    /// Whether the cluster runs in the background. This selects the hint that tells the user how to
    /// stop the cluster.
    detached: bool,
    last_printed: BTreeMap<String, PrintedPodState>,
    last_summarized_revision: u64,
    last_printed_scale_in_reason: Option<String>,
    /// The client settings that were last shown to the user.
    client_settings: Option<String>,
}

#[derive(Default)]
struct PrintedPodState {
    phase: Option<LocalPodPhase>,
    revision: u64,
    restarts: u32,
    message: String,
}

impl PrintedPodState {
    fn of(pod: &LocalPodState) -> Self {
        Self {
            phase: Some(pod.phase),
            revision: pod.revision,
            restarts: pod.restarts,
            message: pod.message.clone(),
        }
    }
}

impl ProgressPrinter {
    fn new(started: Instant, silent: bool) -> Self {
        Self {
            started,
            silent,
            detached: false,
            last_printed: BTreeMap::new(),
            last_summarized_revision: 0,
            last_printed_scale_in_reason: None,
            client_settings: None,
        }
    }

    /// Creates a printer that reports only the changes after `state`.
    fn after(state: &LocalClusterState) -> Self {
        let mut progress = Self::new(Instant::now(), false);
        progress.detached = true;
        progress.last_summarized_revision = state.revision;
        if state.phase == LocalClusterPhase::Running {
            progress.client_settings = Some(client_settings(state));
        }
        for pod in &state.pods {
            progress
                .last_printed
                .insert(pod.name.clone(), PrintedPodState::of(pod));
        }
        progress
    }

    /// Prints what has changed in the cluster's state since the last call, and any current problem.
    fn show(&mut self, state: &LocalClusterState) {
        if self.silent {
            return;
        }

        let name_width = state.pods.iter().map(|p| p.name.len()).max().unwrap_or(0);
        for pod in &state.pods {
            self.show_pod(pod, name_width);
        }

        // While a broker group is being removed, `scale_in` describes the removal. Print each new
        // description once.
        if let Some(reason) = &state.scale_in
            && self.last_printed_scale_in_reason != state.scale_in
        {
            tell!("{reason}");
        }
        self.last_printed_scale_in_reason
            .clone_from(&state.scale_in);

        if !state.problem.is_empty() {
            eprintln!("{}", state.problem);
        }

        // Print the summary once for each revision that was applied successfully.
        if state.phase == LocalClusterPhase::Running
            && self.last_summarized_revision != state.revision
            && state.problem.is_empty()
        {
            self.last_summarized_revision = state.revision;
            self.print_summary(state);
        }

        // Flush, because the progress would otherwise appear late when the output goes to a pipe.
        let _ = std::io::stdout().flush();
    }

    /// Prints a line if the pod has become ready, has crashed or stopped, or is waiting for a new
    /// reason. Remembers the pod's state, so that each event is printed only once.
    fn show_pod(&mut self, pod: &LocalPodState, name_width: usize) {
        let last_printed = self.last_printed.entry(pod.name.clone()).or_default();
        let print_line = |mark: &str, text: &str| {
            tell!(
                "  {mark} {:<name_width$}  {:<21}  {text}",
                pod.name,
                pod.address
            )
        };
        let has_restarted =
            last_printed.revision != pod.revision || last_printed.restarts != pod.restarts;
        let is_new_phase = last_printed.phase != Some(pod.phase);
        let is_first_seen = last_printed.phase.is_none();

        if pod.phase == LocalPodPhase::Ready && (is_new_phase || has_restarted) {
            print_line(&coloured("✓", Colour::Green), &ready_text(pod));
        }

        if pod.phase == LocalPodPhase::BackOff && (is_new_phase || has_restarted) {
            print_line(
                &coloured("✗", Colour::Red),
                &format!("died: {}", pod.message),
            );
        }

        // A pod that is already stopped when it is first seen needs no line.
        if pod.phase == LocalPodPhase::Stopped && is_new_phase && !is_first_seen {
            print_line(&coloured("✓", Colour::Green), "stopped");
        }

        let is_waiting = matches!(
            pod.phase,
            LocalPodPhase::Starting | LocalPodPhase::NotReady | LocalPodPhase::Pending
        );
        let has_new_reason = !pod.message.is_empty() && last_printed.message != pod.message;
        // A short wait is normal, so print its reason only after a while.
        if is_waiting && has_new_reason && self.started.elapsed() > EXPLAIN_WAIT_AFTER {
            print_line(&coloured("…", Colour::Yellow), &pod.message);
            last_printed.message.clone_from(&pod.message);
        }

        last_printed.phase = Some(pod.phase);
        last_printed.revision = pod.revision;
        last_printed.restarts = pod.restarts;
    }

    /// Reports that the cluster is ready. The first report also prints the list of brokers and the
    /// client settings. Later reports print them only if the client settings have changed.
    fn print_summary(&mut self, state: &LocalClusterState) {
        let settings = client_settings(state);
        let previous_settings = self.client_settings.replace(settings.clone());
        match &previous_settings {
            Some(_) => tell!("{} is ready", state.name),
            None => {
                let took = format_duration(self.started.elapsed());
                tell!("{} is ready after {took}", state.name);
            }
        }

        if previous_settings.as_ref() == Some(&settings) {
            return;
        }

        tell!();
        if let Err(e) = cluster::print_list(&state.name_servers.join(";")) {
            eprintln!("the cluster cannot be listed: {e:#}");
        }
        tell!("\nClients\n{settings}");
        tell!("\nData and logs in {}", state.data_dir.display());
        if self.detached {
            tell!("`rocketctl down` stops it; the data stays");
        } else {
            tell!("Ctrl-C stops it; the data stays");
        }
    }
}

/// Returns indented lines that show how each kind of client connects to the cluster.
fn client_settings(state: &LocalClusterState) -> String {
    let name_servers = state.name_servers.join(";");
    let quoted_name_servers = Vec::from_iter(
        state
            .name_servers
            .iter()
            .map(|address| format!("\"{address}\"")),
    )
    .join(", ");
    let mut lines = vec![
        format!("  Java     producer.setNamesrvAddr(\"{name_servers}\");"),
        format!(
            "  Go       producer.WithNsResolver(primitive.NewPassthroughResolver([]string{{{quoted_name_servers}}}))"
        ),
    ];

    let grpc_endpoints = Vec::from_iter(state.pods.iter().filter_map(|pod| pod.grpc.as_deref()));
    if let Some(first_endpoint) = grpc_endpoints.first() {
        let endpoints = grpc_endpoints.join(";");
        lines.extend([
            format!(
                "  gRPC     Java: ClientConfiguration.newBuilder().setEndpoints(\"{endpoints}\")"
            ),
            format!("           Go: &rmq.Config{{Endpoint: \"{first_endpoint}\"}}"),
            format!("           Python: ClientConfiguration(\"{first_endpoint}\", Credentials())"),
            format!("           Node: {{endpoints: \"{first_endpoint}\"}}"),
        ]);
    }
    lines.push(format!(
        "  mqadmin  mqadmin clusterList -n '{name_servers}'"
    ));

    if let Some((user, password_file)) = state.access.initial_user() {
        lines.push(format!(
            "  sign in  as {user}, with the password in {}",
            password_file.display()
        ));
    }
    if let Some(ca_file) = state.access.ca_path() {
        lines.push(format!(
            "  TLS      the servers' CA certificate is {}",
            ca_file.display()
        ));
    }

    lines.push("  here     rocketctl send --topic hello --body world && rocketctl consume --topic hello --from-first --count 1".to_owned());
    lines.join("\n")
}

/// Prints the last lines of the selected logs and, with `--follow`, polls them for new lines
/// forever. If there are several logs, each line begins with the name of its pod.
pub(crate) fn logs(root: &LocalClustersRootDir, args: &LogsArgs) -> Result<()> {
    let directory = select(root.clusters()?, args.cluster.as_deref(), "known")?;
    let paths = log_paths(&directory, args.pod.as_deref())?;

    let mut open_logs = Vec::new();
    for path in &paths {
        let mut file =
            File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
        let prefix = if paths.len() > 1 {
            format!("{}: ", log_name(path))
        } else {
            String::new()
        };
        let text = tail(&mut file, args.tail)?;
        print_lines(&prefix, &text);
        open_logs.push((path, file, prefix));
    }
    if !args.follow {
        return Ok(());
    }

    loop {
        for (path, file, prefix) in &mut open_logs {
            print_new_lines(path, file, prefix)?;
        }
        std::io::stdout().flush()?;
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// The cluster's log files in alphabetical order: those of `pod`, or all of them.
fn log_paths(directory: &LocalClusterDir, pod: Option<&str>) -> Result<Vec<PathBuf>> {
    let mut paths: Vec<PathBuf> = std::fs::read_dir(directory.logs())
        .with_context(|| format!("cannot read {}", directory.logs().display()))?
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    paths.sort();

    if let Some(pod) = pod {
        let names: Vec<String> = paths.iter().map(|path| log_name(path)).collect();
        paths.retain(|path| is_called(&log_name(path), pod));
        if paths.is_empty() {
            bail!(
                "{} has no pod {pod}; there are {}",
                directory.title(),
                names.join(", ")
            );
        }
    }
    Ok(paths)
}

/// The name of a log file without its extension, which identifies the pod.
fn log_name(path: &Path) -> String {
    path.file_stem()
        .map(|stem| stem.to_string_lossy().into_owned())
        .unwrap_or_default()
}

/// Prints the complete lines that were appended to a log since it was last read.
fn print_new_lines(path: &Path, file: &mut File, prefix: &str) -> Result<()> {
    // If the file at `path` is shorter than the read position, the log was rotated. Continue at the
    // start of the new file.
    let position = file.stream_position()?;
    if std::fs::metadata(path).is_ok_and(|metadata| metadata.len() < position) {
        *file = File::open(path)?;
    }

    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;

    // Leave an incomplete last line for the next call.
    let complete_len = bytes
        .iter()
        .rposition(|byte| *byte == b'\n')
        .map_or(0, |index| index + 1);
    file.seek_relative(-i64::try_from(bytes.len() - complete_len)?)?;
    print_lines(prefix, &String::from_utf8_lossy(&bytes[..complete_len]));
    Ok(())
}

/// Returns the last `lines` lines of a file, and leaves the file positioned at its end. Only 512
/// bytes are read for each requested line, so fewer lines are returned if the average line is
/// longer than that.
fn tail(file: &mut File, lines: usize) -> Result<String> {
    const BYTES_PER_LINE: u64 = 512;
    let length = file.metadata()?.len();
    let start = length.saturating_sub(BYTES_PER_LINE.saturating_mul(lines as u64));
    file.seek(SeekFrom::Start(start))?;

    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let read_lines: Vec<&str> = text.lines().collect();
    Ok(read_lines[read_lines.len().saturating_sub(lines)..].join("\n"))
}

fn print_lines(prefix: &str, text: &str) {
    for line in text.lines() {
        say!("{prefix}{line}");
    }
}

/// Describes how `pod` has become ready, for example `registered as slave in 2s`.
fn ready_text(pod: &LocalPodState) -> String {
    let startup_time = pod
        .ready_after_ms
        .map(|ms| format!(" in {}", format_duration(Duration::from_millis(ms))))
        .unwrap_or_default();
    let event = match pod.configured_role {
        None => "ready",
        Some(ConfiguredBrokerRole::Slave) => "registered as slave",
        Some(ConfiguredBrokerRole::Master | ConfiguredBrokerRole::Elected) => "registered",
    };
    format!("{event}{startup_time}")
}
