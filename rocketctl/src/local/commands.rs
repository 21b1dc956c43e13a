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
use super::supervisor::{self, LocalClusterSupervisor, prepare};
use crate::admin::cluster;
use crate::admin::failover::summary;
use crate::admin::names::is_called;
use crate::client::block_on;
use crate::confirm::{ConfirmArgs, MessageLossToConfirm};
use crate::console::ConsoleServer;
use crate::manifest::{self, ClusterManifest, ManifestFiles};
use crate::output::{Colour, OutputFormat, TextTable, coloured, format_duration};
use crate::state::{
    ConfiguredBrokerRole, LocalClusterDir, LocalClusterPhase, LocalClusterState,
    LocalClustersRootDir, LocalPodPhase, LocalPodState, select,
};

/// Interval in which the state file of another process is read.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After this time, the output says why a pod is still waiting. A first election is over sooner.
const EXPLAIN_WAIT_AFTER: Duration = Duration::from_secs(4);
/// `down` gives up after this time plus the pods' own grace periods.
const DOWN_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Args, Debug)]
pub(crate) struct LocalClusterUpArgs {
    /// YAML file, or - for standard input; may be repeated. Topics, consumer groups and users
    /// without a RocketCluster are added to the running cluster that they name
    #[arg(short = 'f', long = "file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Return when the cluster is ready; `rocketctl down` stops it
    #[arg(short = 'd', long)]
    detach: bool,
    /// With --detach, or if the cluster runs already: wait at most this many seconds for the
    /// cluster to be ready (default: 60), and for consumers to read everything on broker groups
    /// that are removed (default: no limit)
    #[arg(long, value_name = "SECONDS")]
    timeout: Option<u64>,
    /// Use one loopback address with different ports, as on systems that have only one
    #[arg(long)]
    single_address: bool,
    /// Also show the cluster in a browser, on this address (default: 127.0.0.1:8090), as
    /// `console: {}` in the file does
    #[arg(long, value_name = "ADDRESS:PORT", num_args = 0..=1, require_equals = true,
        default_missing_value = "127.0.0.1:8090")]
    console: Option<SocketAddr>,
    /// With --console: let its pages change the cluster
    #[arg(long, requires = "console")]
    allow_changes: bool,
    /// Internal: run as the supervisor of a detached cluster
    #[arg(long, hide = true)]
    supervise: bool,
}

/// Limit for the cluster to be ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub(crate) struct LocalClusterDownArgs {
    /// Cluster, as NAME or NAMESPACE/NAME (default: the only one)
    pub(crate) cluster: Option<String>,
    /// Also delete its data, logs and addresses
    #[arg(long)]
    delete_data: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Args, Debug)]
pub(crate) struct LocalClusterStatusArgs {
    /// Cluster, as NAME or NAMESPACE/NAME (default: all)
    pub(crate) cluster: Option<String>,
    /// Output format
    #[arg(short = 'o', long, value_enum, default_value_t)]
    pub(crate) output: OutputFormat,
}

#[derive(Args, Debug)]
pub(crate) struct LocalPodLogsArgs {
    /// Pod, or the end of its name such as `broker-0-0` (default: all pods)
    pod: Option<String>,
    /// Continue to print new lines
    #[arg(short = 'f', long)]
    follow: bool,
    /// Show only the last lines
    #[arg(long, default_value_t = 200, value_name = "LINES")]
    tail: usize,
    /// Cluster, as NAME or NAMESPACE/NAME (default: the only one)
    #[arg(long)]
    pub(crate) cluster: Option<String>,
}

pub(crate) fn up(root: &LocalClustersRootDir, args: &LocalClusterUpArgs) -> Result<()> {
    let files = ManifestFiles::read(&args.files)?;
    // The supervisor gets the complete manifest.
    let has_cluster = files.has_cluster();
    let text = if args.supervise {
        files.text
    } else {
        files.complete(root)?
    };
    let label = files.label.as_path();
    let first = manifest::check(label, &text, None)?;
    first.check_owners(label)?;
    let directory = root.cluster(&first.cluster.namespace, &first.cluster.name);
    let old = manifest::last_applied(&directory.manifest())?;
    // The rules about changes also apply to a stopped cluster, because its data still exists.
    let before = old.as_ref().map(|manifest| &manifest.resource);
    let manifest = manifest::check(label, &text, before).map_err(|refusal| {
        anyhow!(
            "{refusal:#}\n{0} exists already. Delete it and its messages with `rocketctl down --delete-data {0}`, or give the new cluster another metadata.name",
            directory.title()
        )
    })?;
    if !args.supervise {
        // Those of the running cluster are not about these files.
        let known = old.as_ref().filter(|_| !has_cluster);
        let is_new = |warning: &&String| known.is_none_or(|old| !old.warnings.contains(warning));
        for warning in manifest.warnings.iter().filter(is_new) {
            eprintln!("warning: {}: {warning}", label.display());
        }
    }
    std::fs::create_dir_all(&directory.path)
        .with_context(|| format!("cannot create the directory {}", directory.path.display()))?;

    let Some(lock) = directory.lock()? else {
        let had_console = old.as_ref().is_some_and(|old| old.console.is_some());
        if args.console.is_some() || manifest.console.is_some() && !had_console {
            eprintln!("warning: a running cluster gets no console: use `rocketctl console`");
        }
        let security = |manifest: &ClusterManifest| manifest.cluster.security.clone();
        if had_console && old.as_ref().map(security) != Some(security(&manifest)) {
            eprintln!(
                "warning: the console still signs in as before: use `rocketctl console`, or `rocketctl down` and `up`"
            );
        }
        return update(&directory, args, label, &text, &manifest, old.as_ref());
    };
    let groups = &manifest.cluster.broker.desired_groups;
    if let Some(had) = old.map(|old| old.cluster.broker)
        && let Some(group) = had.desired_groups.difference(groups).last()
    {
        bail!(
            "spec.broker.groups: {} is there, and this file does not have it. A group goes when consumers have read its messages, so the cluster must run: start it with the groups that it had, and then apply this file again",
            had.name(*group)
        );
    }
    // The port is free, or nothing starts.
    let settings = console::ConsoleSettings {
        allow_changes: args.allow_changes
            || manifest.console.as_ref().is_some_and(|c| c.allow_changes),
        requires_sign_in: manifest.requires_sign_in(),
        ..console::ConsoleSettings::default()
    };
    let mut console = match (args.console, &manifest.console) {
        (Some(address), _) => Some(ConsoleServer::open(address, settings)?),
        (None, Some(_)) => Some(ConsoleServer::open_any(settings)?),
        (None, None) => None,
    };
    if args.detach {
        // The background process opens the port itself.
        let console = console.take().map(|console| console.address());
        // All mistakes are reported here, before the program continues in the background.
        prepare(root, &directory, &manifest, args.single_address)?;
        directory.replace("cluster.yaml", text.as_bytes())?;
        drop(lock);
        return detach(root, &directory, args, console);
    }
    prepare(root, &directory, &manifest, args.single_address)?;
    directory.replace("cluster.yaml", text.as_bytes())?;
    let supervisor = LocalClusterSupervisor::new(directory.clone(), lock)?;
    let started = Instant::now();
    let mut progress = LocalPodProgressPrinter::new(started, args.supervise);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start threads")?;
    runtime.block_on(supervisor.run(manifest, |state| {
        progress.show(state);
        if state.phase == LocalClusterPhase::Running
            && let Some(console) = console.take()
            && let Err(e) = show_console(console, &state.name_servers)
        {
            eprintln!("warning: {e:#}");
        }
    }))?;
    if !args.supervise {
        // That command may be what has stopped it.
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

/// The cluster is running already: gives the supervisor the changed file, or says that nothing has
/// changed.
fn update(
    directory: &LocalClusterDir,
    args: &LocalClusterUpArgs,
    label: &Path,
    text: &str,
    new: &ClusterManifest,
    old: Option<&ClusterManifest>,
) -> Result<()> {
    let title = directory.title();
    let state = directory
        .state()
        .with_context(|| format!("{title} is just starting; try again"))?;
    if state.phase == LocalClusterPhase::Stopping {
        bail!("{title} is just stopping; try again");
    }
    let addresses = directory
        .addresses()?
        .context("addresses.json is missing")?;
    supervisor::check(directory, new, &addresses)
        .with_context(|| format!("{} is refused, and nothing has changed", label.display()))?;
    let is_same = |old: &ClusterManifest| {
        old.resource == new.resource
            && old.topics_groups_and_users == new.topics_groups_and_users
            && old.secrets == new.secrets
    };
    if old.is_some_and(is_same) && state.phase == LocalClusterPhase::Running {
        // The objects may be grouped differently now.
        directory.replace("cluster.yaml", text.as_bytes())?;
        say!(
            "{title} is running already, and there are no changes in {} (`rocketctl status`)",
            label.display()
        );
        return Ok(());
    }
    say!("{title} is running already; the changes are applied to it");
    directory.replace("cluster.yaml", text.as_bytes())?;
    signal(state.supervisor_pid, Signal::USR1).with_context(|| {
        format!(
            "the supervisor of {title} (process {}) is gone",
            state.supervisor_pid
        )
    })?;
    wait_until_ready(directory, None, Some(&state), args.timeout)?;
    print_applied_objects(new, old);
    Ok(())
}

/// One line for each topic, consumer group and user that is new or has changed.
fn print_applied_objects(new: &ClusterManifest, old: Option<&ClusterManifest>) {
    let has_users = new.cluster.security.authentication.is_some();
    let new = &new.topics_groups_and_users;
    let old = old.map(|old| &old.topics_groups_and_users);
    let users = if has_users { &new.users[..] } else { &[] };
    for (noun, objects, before) in [
        ("topic", &new.topics[..], old.map(|old| &old.topics)),
        (
            "consumer group",
            &new.groups[..],
            old.map(|old| &old.groups),
        ),
        ("user", users, old.map(|old| &old.users)),
    ] {
        for object in objects {
            if before.is_none_or(|before| !before.contains(object)) {
                say!("saved the {noun} {}", object.name);
            }
        }
    }
}

fn detach(
    root: &LocalClustersRootDir,
    directory: &LocalClusterDir,
    args: &LocalClusterUpArgs,
    console: Option<SocketAddr>,
) -> Result<()> {
    let log = directory.logs().join("supervisor.log");
    let file = File::options()
        .create(true)
        .append(true)
        .open(&log)
        .with_context(|| format!("cannot open {}", log.display()))?;
    let mut command =
        Command::new(std::env::current_exe().context("cannot find this program's own file")?);
    command
        .arg("--data-dir")
        .arg(root.path())
        .arg("up")
        .arg("--supervise")
        .arg("-f")
        .arg(directory.manifest());
    if let Some(address) = console {
        command.arg(format!("--console={address}"));
    }
    if args.allow_changes {
        command.arg("--allow-changes");
    }
    // The state file of an earlier supervisor must not be taken for that of the new one.
    let _ = std::fs::remove_file(directory.path.join("state.json"));
    let child = command
        .stdin(Stdio::null())
        .stdout(file.try_clone()?)
        .stderr(file)
        // Ctrl-C in this terminal must not stop it.
        .process_group(0)
        .spawn()
        .context("cannot start the supervisor")?;
    wait_until_ready(directory, Some(child), None, args.timeout)?;
    if let Some(address) = console {
        say!("console: http://{address}/");
    }
    Ok(())
}

/// Shows progress from the state file until every pod of `revision` is ready.
fn wait_until_ready(
    directory: &LocalClusterDir,
    mut supervisor: Option<Child>,
    before: Option<&LocalClusterState>,
    timeout: Option<u64>,
) -> Result<()> {
    let limit = timeout.map_or(READY_TIMEOUT, Duration::from_secs);
    let mut waiting = None;
    let mut started = Instant::now();
    let (mut progress, revision) = match before {
        Some(state) => (LocalPodProgressPrinter::after(state), state.revision + 1),
        None => (LocalPodProgressPrinter::new(started, false), 1),
    };
    progress.detached = true;
    let mut last = revision;
    loop {
        let state = directory.state();
        if let Some(state) = state.filter(|s| s.revision >= revision) {
            // Users and TLS need several steps, which restart all servers. Each may take this long.
            if state.revision > last {
                (last, started) = (state.revision, Instant::now());
            }
            if !state.problem.is_empty() {
                bail!("{}", state.problem);
            }
            progress.show(&state);
            if state.phase == LocalClusterPhase::Running {
                return Ok(());
            }
            match &state.scale_in {
                Some(_) if timeout.is_none() => started = Instant::now(),
                Some(why) if started.elapsed() > limit => {
                    bail!("{why}. The removal goes on; apply the old file to keep the group")
                }
                _ => {}
            }
            waiting = state.waiting_for;
        }
        if let Some(status) = supervisor
            .as_mut()
            .and_then(|c| c.try_wait().ok().flatten())
        {
            bail!(
                "the supervisor ended ({status}); see {}",
                directory.logs().join("supervisor.log").display()
            );
        }
        if supervisor.is_none() && !directory.is_running() {
            bail!("{} was stopped meanwhile", directory.title());
        }
        if started.elapsed() > limit {
            bail!(
                "{} is not ready after {}{}; it keeps trying: see `rocketctl status` and `rocketctl logs`",
                directory.title(),
                format_duration(limit),
                waiting.map(|why| format!(" ({why})")).unwrap_or_default()
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn signal(pid: u32, signal: Signal) -> Result<()> {
    let pid = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .context("not a process id")?;
    Ok(kill_process(pid, signal)?)
}

pub(crate) fn down(root: &LocalClustersRootDir, args: &LocalClusterDownArgs) -> Result<()> {
    let alive: Vec<_> = root
        .clusters()?
        .into_iter()
        .filter(LocalClusterDir::is_running)
        .collect();
    let directory = match select(alive, args.cluster.as_deref(), "running") {
        Ok(directory) => directory,
        // A stopped cluster can still be deleted.
        Err(_) if args.delete_data => select(root.clusters()?, args.cluster.as_deref(), "known")?,
        Err(e) => return Err(e),
    };
    let title = directory.title();
    if args.delete_data {
        let effect = format!("this deletes {title} with all its messages");
        args.confirm
            .confirm(MessageLossToConfirm::Deleted, &effect)?;
    }
    if directory.is_running() {
        let state = directory
            .state()
            .with_context(|| format!("{title} is just starting; try again"))?;
        signal(state.supervisor_pid, Signal::TERM).with_context(|| {
            format!(
                "cannot stop the supervisor of {title} (process {})",
                state.supervisor_pid
            )
        })?;
        let started = Instant::now();
        let mut progress = LocalPodProgressPrinter::after(&state);
        while directory.is_running() {
            if let Some(state) = directory.state() {
                progress.show(&state);
            }
            if started.elapsed() > DOWN_TIMEOUT {
                bail!(
                    "{title} does not stop (process {}); see `rocketctl status`",
                    state.supervisor_pid
                );
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        if let Some(state) = directory.state() {
            progress.show(&state);
        }
    }
    if args.delete_data {
        // Nobody may start the cluster while it is being deleted.
        let Some(_lock) = directory.lock()? else {
            bail!("{title} was started again meanwhile; nothing was deleted")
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

pub(crate) fn status(root: &LocalClustersRootDir, args: &LocalClusterStatusArgs) -> Result<()> {
    let mut directories = root.clusters()?;
    if args.cluster.is_some() {
        directories = vec![select(directories, args.cluster.as_deref(), "known")?];
    }
    let found = block_on(async { Ok(join_all(directories.into_iter().map(load_status)).await) })?;
    let json: Vec<serde_json::Value> = found
        .iter()
        .map(LocalClusterStatusReport::to_json)
        .collect();
    args.output.show(&json, || {
        if found.is_empty() {
            say!("no local cluster; start one with `rocketctl up -f FILE`");
        }
        for cluster in &found {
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
struct LocalClusterStatusReport {
    directory: LocalClusterDir,
    is_running: bool,
    /// `None` if the cluster is not running.
    state: Option<LocalClusterState>,
    /// The roles of the brokers, by address.
    role_by_broker_address: BTreeMap<String, ReplicaRoleInfo>,
}

async fn load_status(directory: LocalClusterDir) -> LocalClusterStatusReport {
    let alive = directory.is_running();
    let state = directory.state().filter(|_| alive);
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
    LocalClusterStatusReport {
        directory,
        is_running: alive,
        state,
        role_by_broker_address: roles,
    }
}

impl LocalClusterStatusReport {
    /// The state as JSON: what the supervisor knows of the pods, with the reports of the brokers.
    fn to_json(&self) -> serde_json::Value {
        let mut state = serde_json::json!(self.state);
        for pod in state["pods"].as_array_mut().into_iter().flatten() {
            let standing = pod["address"]
                .as_str()
                .and_then(|address| self.role_by_broker_address.get(address));
            if let (Some(standing), Some(pod)) = (standing, pod.as_object_mut())
                && let serde_json::Value::Object(more) = serde_json::json!(standing)
            {
                pod.extend(more);
            }
        }
        serde_json::json!({"namespace": self.directory.namespace, "name": self.directory.name, "running": self.is_running, "data": self.directory.path, "state": state})
    }
}

fn show_status(cluster: &LocalClusterStatusReport, state: &LocalClusterState) {
    say!(
        "{}: {} ({}/{} ready), name server {}, data in {}",
        cluster.directory.title(),
        format!("{:?}", state.phase).to_lowercase(),
        state.ready(),
        state.pods.len(),
        state.name_servers.join(";"),
        cluster.directory.path.display()
    );
    let mut table = TextTable::new([
        "POD", "ADDRESS", "ROLE", "LAG", "STATUS", "RESTARTS", "PID", "AGE", "REASON",
    ]);
    for pod in &state.pods {
        let age = jiff::Timestamp::now()
            .as_millisecond()
            .saturating_sub(pod.started_ms);
        let age = if pod.started_ms == 0 {
            String::new()
        } else {
            format_duration(Duration::from_millis(u64::try_from(age).unwrap_or(0)))
        };
        let standing = cluster.role_by_broker_address.get(&pod.address);
        table.row([
            pod.name.clone(),
            pod.address.clone(),
            standing
                .map(|s| match s.term {
                    Some(term) => format!("{} (term {term})", s.role),
                    None => s.role.to_owned(),
                })
                .unwrap_or_default(),
            standing
                .and_then(|s| s.lag_bytes)
                .map(|bytes| format!("{bytes} B"))
                .unwrap_or_default(),
            format!("{:?}", pod.phase),
            pod.restarts.to_string(),
            pod.pid.map(|p| p.to_string()).unwrap_or_default(),
            age,
            pod.message.clone(),
        ]);
    }
    table.print();
    let name_servers = state.name_servers.join(";");
    let failover = block_on(async { Ok(summary(&crate::client::admin(&name_servers)).await) });
    match failover {
        Ok(summary) => crate::output::print(&summary),
        Err(error) => eprintln!("warning: {error:#}"),
    }
    for why in state.scale_in.iter().chain(&state.waiting_for) {
        say!("{why}");
    }
}

/// Prints what has happened to the pods since the last call, one line each.
struct LocalPodProgressPrinter {
    started: Instant,
    silent: bool,
    /// The cluster runs in the background.
    detached: bool,
    last_printed: BTreeMap<String, LocalPodStatusSummary>,
    last_summarized_revision: u64,
    last_printed_scale_in_reason: Option<String>,
    /// Those that the user has seen.
    client_settings: Option<String>,
}

#[derive(Default)]
struct LocalPodStatusSummary {
    phase: Option<LocalPodPhase>,
    revision: u64,
    restarts: u32,
    message: String,
}

impl LocalPodStatusSummary {
    fn of(pod: &LocalPodState) -> Self {
        Self {
            phase: Some(pod.phase),
            revision: pod.revision,
            restarts: pod.restarts,
            message: pod.message.clone(),
        }
    }
}

impl LocalPodProgressPrinter {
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

    /// Begins with this state, so that only later changes are printed.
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
                .insert(pod.name.clone(), LocalPodStatusSummary::of(pod));
        }
        progress
    }

    fn show(&mut self, state: &LocalClusterState) {
        if self.silent {
            return;
        }
        let width = state.pods.iter().map(|p| p.name.len()).max().unwrap_or(0);
        for pod in &state.pods {
            let seen = self.last_printed.entry(pod.name.clone()).or_default();
            let line = |mark: &str, text: &str| {
                tell!("  {mark} {:<width$}  {:<21}  {text}", pod.name, pod.address)
            };
            let again = seen.revision != pod.revision || seen.restarts != pod.restarts;
            if pod.phase == LocalPodPhase::Ready
                && (seen.phase != Some(LocalPodPhase::Ready) || again)
            {
                let took = pod
                    .ready_after_ms
                    .map(|ms| format!(" in {}", format_duration(Duration::from_millis(ms))))
                    .unwrap_or_default();
                let what = match pod.configured_role {
                    None => "ready",
                    Some(ConfiguredBrokerRole::Slave) => "registered as slave",
                    Some(ConfiguredBrokerRole::Master | ConfiguredBrokerRole::Elected) => {
                        "registered"
                    }
                };
                line(&coloured("✓", Colour::Green), &format!("{what}{took}"));
            }
            if pod.phase == LocalPodPhase::BackOff
                && (seen.phase != Some(LocalPodPhase::BackOff) || again)
            {
                line(
                    &coloured("✗", Colour::Red),
                    &format!("died: {}", pod.message),
                );
            }
            if pod.phase == LocalPodPhase::Stopped
                && seen.phase.is_some_and(|p| p != LocalPodPhase::Stopped)
            {
                line(&coloured("✓", Colour::Green), "stopped");
            }
            let waits = matches!(
                pod.phase,
                LocalPodPhase::Starting | LocalPodPhase::NotReady | LocalPodPhase::Pending
            ) && !pod.message.is_empty();
            if waits && self.started.elapsed() > EXPLAIN_WAIT_AFTER && seen.message != pod.message {
                line(&coloured("…", Colour::Yellow), &pod.message);
                seen.message.clone_from(&pod.message);
            }
            (seen.phase, seen.revision, seen.restarts) =
                (Some(pod.phase), pod.revision, pod.restarts);
        }
        if let Some(why) = &state.scale_in
            && self.last_printed_scale_in_reason != state.scale_in
        {
            tell!("{why}");
        }
        self.last_printed_scale_in_reason
            .clone_from(&state.scale_in);
        if !state.problem.is_empty() {
            eprintln!("{}", state.problem);
        }
        if state.phase == LocalClusterPhase::Running
            && self.last_summarized_revision != state.revision
            && state.problem.is_empty()
        {
            self.last_summarized_revision = state.revision;
            self.print_summary(state);
        }
        // Without this, progress would appear late when the output goes to a pipe.
        let _ = std::io::stdout().flush();
    }

    /// After a change, the brokers and the settings of clients are shown only if these differ.
    fn print_summary(&mut self, state: &LocalClusterState) {
        let settings = client_settings(state);
        let before = self.client_settings.replace(settings.clone());
        match &before {
            Some(_) => tell!("{} is ready", state.name),
            None => {
                let took = format_duration(self.started.elapsed());
                tell!("{} is ready after {took}", state.name);
            }
        }
        if before.as_ref() == Some(&settings) {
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

/// How each kind of client connects, as indented lines.
fn client_settings(state: &LocalClusterState) -> String {
    let list = state.name_servers.join(";");
    let quoted = Vec::from_iter(state.name_servers.iter().map(|a| format!("\"{a}\""))).join(", ");
    let mut lines = vec![
        format!("  Java     producer.setNamesrvAddr(\"{list}\");"),
        format!(
            "  Go       producer.WithNsResolver(primitive.NewPassthroughResolver([]string{{{quoted}}}))"
        ),
    ];
    let grpc = Vec::from_iter(state.pods.iter().filter_map(|pod| pod.grpc.as_deref()));
    if let Some(first) = grpc.first() {
        let all = grpc.join(";");
        lines.extend([
            format!("  gRPC     Java: ClientConfiguration.newBuilder().setEndpoints(\"{all}\")"),
            format!("           Go: &rmq.Config{{Endpoint: \"{first}\"}}"),
            format!("           Python: ClientConfiguration(\"{first}\", Credentials())"),
            format!("           Node: {{endpoints: \"{first}\"}}"),
        ]);
    }
    lines.push(format!("  mqadmin  mqadmin clusterList -n '{list}'"));
    if let Some((user, password)) = state.access.initial_user() {
        lines.push(format!(
            "  sign in  as {user}, with the password in {}",
            password.display()
        ));
    }
    if let Some(authority) = state.access.ca_path() {
        lines.push(format!(
            "  TLS      the servers' authority is {}",
            authority.display()
        ));
    }
    lines.push("  here     rocketctl send --topic hello --body world && rocketctl consume --topic hello --from-first --count 1".to_owned());
    lines.join("\n")
}

pub(crate) fn logs(root: &LocalClustersRootDir, args: &LocalPodLogsArgs) -> Result<()> {
    let directory = select(root.clusters()?, args.cluster.as_deref(), "known")?;
    let mut files: Vec<PathBuf> = std::fs::read_dir(directory.logs())
        .with_context(|| format!("cannot read {}", directory.logs().display()))?
        .flatten()
        .map(|e| e.path())
        .filter(|p| p.extension().is_some_and(|e| e == "log"))
        .collect();
    files.sort();
    let name = |path: &Path| {
        path.file_stem()
            .map(|s| s.to_string_lossy().into_owned())
            .unwrap_or_default()
    };
    if let Some(pod) = &args.pod {
        let all: Vec<String> = files.iter().map(|f| name(f)).collect();
        files.retain(|f| is_called(&name(f), pod));
        if files.is_empty() {
            bail!(
                "{} has no pod {pod}; there are {}",
                directory.title(),
                all.join(", ")
            );
        }
    }
    let several = files.len() > 1;
    let mut followed = Vec::new();
    for path in &files {
        let mut file =
            File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
        let prefix = if several {
            format!("{}: ", name(path))
        } else {
            String::new()
        };
        let text = tail(&mut file, args.tail)?;
        print_lines(&prefix, &text);
        followed.push((path.clone(), file, prefix));
    }
    if !args.follow {
        return Ok(());
    }
    loop {
        for (path, file, prefix) in &mut followed {
            let position = file.stream_position()?;
            // The log was renamed and continues in a new file.
            if std::fs::metadata(&*path).is_ok_and(|m| m.len() < position) {
                *file = File::open(&*path)?;
            }
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            // The end of an incomplete line will be printed with its rest.
            let whole = bytes
                .iter()
                .rposition(|b| *b == b'\n')
                .map_or(0, |at| at + 1);
            file.seek_relative(-i64::try_from(bytes.len() - whole)?)?;
            print_lines(prefix, &String::from_utf8_lossy(&bytes[..whole]));
        }
        std::io::stdout().flush()?;
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// The last lines of a file. Afterwards the file is at its end.
fn tail(file: &mut File, lines: usize) -> Result<String> {
    const LINE: u64 = 512;
    let length = file.metadata()?.len();
    let from = length.saturating_sub(LINE.saturating_mul(lines as u64));
    file.seek(SeekFrom::Start(from))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let all: Vec<&str> = text.lines().collect();
    Ok(all[all.len().saturating_sub(lines)..].join("\n"))
}

fn print_lines(prefix: &str, text: &str) {
    for line in text.lines() {
        say!("{prefix}{line}");
    }
}
