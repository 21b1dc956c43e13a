//! The supervisor of a local cluster: it has one task for each pod, applies manifests, and stops
//! everything in order.
//!
//! It compares a manifest with what each pod should currently run. So a manifest may be applied
//! twice, and a new one may arrive while the last is being applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, Result};
use operator_core::build::{build, names};
use operator_core::plan::ObservedCluster;
use operator_core::security;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::plan::{self, LocalPlan, LocalPod, ServerKind};
use super::pod::{DesiredPodState, supervise};
use super::{members, roles};
use crate::manifest::{self, ClusterManifest};
use crate::state::network::{self, PodAddresses};
use crate::state::secrets::{self, ClusterAccess, SecretMap};
use crate::state::{
    ClusterDir, ClusterPhase, ConfiguredRole, DataRoot, LocalClusterState, PodPhase, PodState,
    SupervisorLock,
};

/// The state of all pods. Tasks can wait for a change, and every change is also written to
/// `state.json`.
pub(crate) struct StatusStore {
    directory: ClusterDir,
    state: Mutex<LocalClusterState>,
    version: watch::Sender<u64>,
}

impl StatusStore {
    fn change(&self, change: impl FnOnce(&mut LocalClusterState)) {
        let mut state = self.state.lock();
        let before = state.clone();
        change(&mut state);
        if *state == before {
            return;
        }
        if let Err(e) = self.directory.write_state(&state) {
            tracing::warn!("{e:#}");
        }
        drop(state);
        self.version.send_modify(|v| *v += 1);
    }

    pub(crate) fn update(&self, pod: &str, change: impl FnOnce(&mut PodState)) {
        self.change(|state| {
            if let Some(found) = state.pods.iter_mut().find(|p| p.name == pod) {
                change(found);
            }
        });
    }

    pub(crate) fn state(&self) -> LocalClusterState {
        self.state.lock().clone()
    }

    async fn wait_until(&self, mut done: impl FnMut(&LocalClusterState) -> bool) {
        let mut version = self.version.subscribe();
        while !done(&self.state.lock()) {
            // The sender belongs to `self`, so this cannot fail.
            let _ = version.changed().await;
        }
    }

    async fn wait_for_pod(&self, name: &str, mut done: impl FnMut(&PodState) -> bool) {
        self.wait_until(|s| s.pods.iter().find(|p| p.name == name).is_none_or(&mut done))
            .await;
    }
}

struct PodHandle {
    desired: watch::Sender<DesiredPodState>,
    pod: Arc<LocalPod>,
    task: JoinHandle<()>,
}

pub(crate) struct Supervisor {
    directory: ClusterDir,
    status_store: Arc<StatusStore>,
    pods: BTreeMap<String, PodHandle>,
    /// The last applied resource, for the rules about changes.
    applied: Option<Value>,
    _lock: SupervisorLock,
}

/// What the servers should run next. With users and certificates there are steps between one
/// setting and the other, so that the servers reach each other at any time.
pub(crate) struct RolloutStep {
    plan: LocalPlan,
    secrets: SecretMap,
    access: ClusterAccess,
    is_last: bool,
}

/// Refuses a manifest whose last step could not be carried out, and changes nothing. The steps
/// before it restart servers, so they must not begin.
pub(super) fn check(
    directory: &ClusterDir,
    manifest: &ClusterManifest,
    addresses: &PodAddresses,
) -> Result<()> {
    let (path, cluster) = (&directory.path, &manifest.cluster);
    let now = jiff::Timestamp::now().as_second();
    let users = manifest.topics.users();
    let secrets = secrets::prepare(path, cluster, &manifest.secrets, &users, now, false)?;
    plan::plan(&build(cluster), &secrets, &mut addresses.clone(), path).map(drop)
}

/// The next step of a running cluster with these pods.
fn step(
    directory: &ClusterDir,
    manifest: &ClusterManifest,
    pods: &[Arc<LocalPod>],
    addresses: &mut PodAddresses,
) -> Result<RolloutStep> {
    check(directory, manifest, addresses)?;
    let observed = ObservedCluster {
        pods: pods.iter().map(|pod| pod.observed()).collect(),
        ..ObservedCluster::default()
    };
    let mut cluster = manifest.cluster.clone();
    cluster.security = security::effective_settings(&cluster, &observed);
    let (path, users) = (&directory.path, manifest.topics.users());
    let now = jiff::Timestamp::now().as_second();
    let secrets = secrets::prepare(path, &cluster, &manifest.secrets, &users, now, true)?;
    let plan = plan::plan(&build(&cluster), &secrets, addresses, path)?;
    directory.write_addresses(addresses)?;
    Ok(RolloutStep {
        plan,
        secrets,
        access: ClusterAccess::new(path, &cluster.name, &cluster.security),
        is_last: cluster.security == manifest.cluster.security,
    })
}

/// Does everything that can fail because of a user's mistake, before any process starts.
pub(crate) fn prepare(
    root: &DataRoot,
    directory: &ClusterDir,
    manifest: &ClusterManifest,
    single_address: bool,
) -> Result<RolloutStep> {
    let mut addresses = match directory.addresses()? {
        Some(addresses) => addresses,
        None => {
            let many = !single_address && network::has_loopback_range();
            let seed = format!(
                "{}/{}/{}",
                root.path().display(),
                directory.namespace,
                directory.name
            );
            PodAddresses::new(network::choose(
                &seed,
                &root.networks(),
                many,
                network::is_free,
            )?)
        }
    };
    std::fs::create_dir_all(directory.logs())
        .with_context(|| format!("cannot create the directory {}", directory.logs().display()))?;
    step(directory, manifest, &[], &mut addresses)
}

impl Supervisor {
    pub(crate) fn new(directory: ClusterDir, lock: SupervisorLock) -> Result<Self> {
        let state = LocalClusterState {
            namespace: directory.namespace.clone(),
            name: directory.name.clone(),
            supervisor: std::process::id(),
            phase: ClusterPhase::Starting,
            revision: 0,
            problem: String::new(),
            name_servers: Vec::new(),
            access: ClusterAccess::default(),
            data: directory.path.clone(),
            pods: Vec::new(),
        };
        directory.write_state(&state)?;
        let board = Arc::new(StatusStore {
            directory: directory.clone(),
            state: Mutex::new(state),
            version: watch::Sender::new(0),
        });
        Ok(Self {
            directory,
            status_store: board,
            pods: BTreeMap::new(),
            applied: None,
            _lock: lock,
        })
    }

    /// Runs until it is told to stop. `show` is called after each change.
    pub(crate) async fn run(
        mut self,
        manifest: ClusterManifest,
        first: RolloutStep,
        mut show: impl FnMut(&LocalClusterState),
    ) -> Result<()> {
        let mut signals = SignalListener::new()?;
        let mut version = self.status_store.version.subscribe();
        let board = self.status_store.clone();
        let mut next = Some((manifest, first));
        loop {
            let told = {
                let applying = async {
                    if let Some((manifest, step)) = next.take() {
                        self.apply(manifest, step).await;
                    }
                };
                tokio::pin!(applying);
                let mut applied = false;
                loop {
                    tokio::select! {
                        () = &mut applying, if !applied => applied = true,
                        told = signals.next() => break told,
                        _ = version.changed() => show(&board.state()),
                    }
                }
            };
            match told {
                SupervisorSignal::Stop => break,
                SupervisorSignal::Apply => next = self.reload_manifest(),
            }
        }
        self.stop(&mut signals, &mut show).await;
        Ok(())
    }

    /// Reads the manifest again. If it is invalid, the command that wrote it gets the error, and
    /// nothing changes.
    fn reload_manifest(&self) -> Option<(ClusterManifest, RolloutStep)> {
        let read = || -> Result<(ClusterManifest, RolloutStep)> {
            let path = self.directory.manifest();
            let manifest = manifest::check(&path, &manifest::read(&path)?, self.applied.as_ref())?;
            let step = self.next_step(&manifest)?;
            Ok((manifest, step))
        };
        read().map_err(|error| self.report_failure(&error)).ok()
    }

    fn next_step(&self, manifest: &ClusterManifest) -> Result<RolloutStep> {
        let addresses = self.directory.addresses()?;
        let mut addresses = addresses.context("addresses.json is missing")?;
        let pods: Vec<_> = self.pods.values().map(|kept| kept.pod.clone()).collect();
        step(&self.directory, manifest, &pods, &mut addresses)
    }

    fn report_failure(&self, error: &anyhow::Error) {
        self.status_store.change(|s| {
            s.revision += 1;
            s.problem = format!("{error:#}");
            s.phase = ClusterPhase::Running;
        });
    }

    async fn apply(&mut self, manifest: ClusterManifest, mut step: RolloutStep) {
        self.applied = Some(manifest.value.clone());
        loop {
            self.execute(&step).await;
            if step.is_last {
                break;
            }
            step = match self.next_step(&manifest) {
                Ok(next) => next,
                Err(error) => return self.report_failure(&error),
            };
        }
        let declared = self.apply_metadata(&manifest, &step).await;
        self.status_store.change(|s| {
            s.phase = ClusterPhase::Running;
            if let Err(error) = declared {
                s.problem = format!("{error:#}");
            }
        });
    }

    /// Lets the brokers have the topics, consumer groups and users of the file.
    async fn apply_metadata(&self, manifest: &ClusterManifest, step: &RolloutStep) -> Result<()> {
        // Without access control brokers have no users, whatever Secrets are in the file.
        let no_secrets = SecretMap::new();
        let (secrets, gone) = match manifest.cluster.security.authentication {
            Some(_) => {
                let in_use =
                    secrets::user_secret_names(&manifest.cluster, &manifest.topics.users());
                let gone = secrets::removed_users(&self.directory.path, &in_use);
                (&step.secrets, gone)
            }
            None => (&no_secrets, BTreeMap::new()),
        };
        let name_servers = step
            .plan
            .name_servers
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(";");
        let admin = names::admin_secret(&manifest.cluster.name);
        let users = gone.values().cloned().collect();
        let topics = &manifest.topics;
        topics.apply(&name_servers, secrets, &admin, &users).await?;
        // A user that is created again gets another password.
        for secret in gone.keys() {
            let path = secrets::secret_dir(&self.directory.path, secret);
            std::fs::remove_dir_all(&path)
                .with_context(|| format!("cannot delete {}", path.display()))?;
        }
        Ok(())
    }

    /// Lets all pods run as a step says.
    async fn execute(&mut self, step: &RolloutStep) {
        let plan = &step.plan;
        let mut revision = 0;
        self.status_store.change(|s| {
            s.revision += 1;
            s.phase = if s.revision == 1 {
                ClusterPhase::Starting
            } else {
                ClusterPhase::Updating
            };
            s.problem.clear();
            s.name_servers = plan.name_servers.iter().map(ToString::to_string).collect();
            s.access = step.access.clone();
            revision = s.revision;
        });
        if let Err(e) = self.directory.replace("hosts", plan.hosts.as_bytes()) {
            self.status_store.change(|s| s.problem = format!("{e:#}"));
        }
        // A newer manifest interrupted the last one before this pod was stopped.
        let stopping = |kept: &PodHandle| matches!(*kept.desired.borrow(), DesiredPodState::Stop);
        let leaving: Vec<String> = self
            .pods
            .iter()
            .filter(|(_, kept)| stopping(kept))
            .map(|(name, _)| name.clone())
            .collect();
        for name in leaving {
            self.remove(&name).await;
        }
        for program in [ServerKind::NameServer, ServerKind::Broker] {
            let pods: Vec<Arc<LocalPod>> = plan
                .pods
                .iter()
                .filter(|p| p.program == program)
                .cloned()
                .map(Arc::new)
                .collect();
            let (old, new): (Vec<_>, Vec<_>) = pods
                .into_iter()
                .partition(|p| self.pods.contains_key(&p.name));
            for pod in &new {
                self.start(pod, revision);
            }
            let stays = |name: &String| plan.pods.iter().any(|p| p.name == *name);
            let resized = !new.is_empty() || !self.pods.keys().all(stays);
            if program == ServerKind::Broker && resized {
                self.converge_members(plan).await;
            }
            for pod in &new {
                // Brokers only need name servers that listen. These are ready only after brokers
                // have registered.
                self.status_store
                    .wait_for_pod(&pod.name, |p| {
                        if program == ServerKind::NameServer {
                            p.live
                        } else {
                            p.phase == PodPhase::Ready
                        }
                    })
                    .await;
            }
            self.roll(old, plan, revision).await;
        }
        self.converge_members(plan).await;
        let gone: Vec<String> = self
            .pods
            .keys()
            .filter(|name| !plan.pods.iter().any(|p| p.name == **name))
            .cloned()
            .collect();
        for name in gone {
            self.remove(&name).await;
        }
        self.status_store
            .wait_until(|s| s.pods.iter().all(|p| p.phase == PodPhase::Ready))
            .await;
    }

    fn start(&mut self, pod: &Arc<LocalPod>, revision: u64) {
        self.status_store.change(|s| {
            s.pods.push(PodState {
                name: pod.name.clone(),
                program: pod.program.command().to_owned(),
                duty: pod.duty,
                address: pod.address.to_string(),
                grpc: pod.grpc.map(|address| address.to_string()),
                phase: PodPhase::Pending,
                live: false,
                message: String::new(),
                pid: None,
                restarts: 0,
                revision,
                since: 0,
                ready_after_ms: None,
                log: pod.log.clone(),
            });
            s.pods.sort_by_key(|p| {
                (
                    p.program != ServerKind::NameServer.command(),
                    p.name.clone(),
                )
            });
        });
        let (desired, receiver) = watch::channel(DesiredPodState::Run {
            pod: pod.clone(),
            revision,
        });
        let task = tokio::spawn(supervise(
            pod.name.clone(),
            receiver,
            self.status_store.clone(),
        ));
        self.pods.insert(
            pod.name.clone(),
            PodHandle {
                desired,
                pod: pod.clone(),
                task,
            },
        );
    }

    /// Waits until every dledger group has the members of the plan. The group removes a member
    /// before its pod is stopped.
    async fn converge_members(&self, plan: &LocalPlan) {
        let wanted: BTreeMap<&String, &LocalPod> = plan
            .pods
            .iter()
            .filter(|pod| pod.duty == Some(ConfiguredRole::Elected))
            .map(|pod| (&pod.group, pod))
            .collect();
        for (group, one) in wanted {
            let runs = self.pods.values().map(|kept| kept.pod.clone());
            let pods: Vec<Arc<LocalPod>> = runs.filter(|pod| pod.group == *group).collect();
            members::converge(&pods, &one.members, |why| {
                for pod in &pods {
                    self.status_store.update(&pod.name, |p| {
                        if p.phase != PodPhase::Ready {
                            p.message = why.to_owned();
                        }
                    });
                }
            })
            .await;
        }
    }

    /// Restarts pods with changed settings one at a time and waits for each. Slaves restart before
    /// their master and followers before their leader, so that a master finds its slaves again, and
    /// a dledger group has only one change of its leader.
    async fn roll(&mut self, pods: Vec<Arc<LocalPod>>, plan: &LocalPlan, revision: u64) {
        let mut left = Vec::new();
        for pod in pods {
            let Some(kept) = self.pods.get_mut(&pod.name) else {
                continue;
            };
            if !kept.pod.needs_no_restart(&pod) {
                left.push(pod);
            } else if kept.pod != pod {
                // Used at its next start.
                kept.pod = pod.clone();
                kept.desired
                    .send_replace(DesiredPodState::Run { pod, revision });
            }
        }
        loop {
            // The roles are read again each time, because a restart can change the leader.
            let masters = if left
                .iter()
                .any(|pod| pod.duty == Some(ConfiguredRole::Elected))
            {
                roles::masters(&plan.name_servers, &plan.pods).await
            } else {
                BTreeSet::new()
            };
            let Some(pod) = next_to_roll(&left, &masters) else {
                return;
            };
            left.retain(|other| other.name != pod.name);
            let Some(kept) = self.pods.get_mut(&pod.name) else {
                continue;
            };
            kept.pod = pod.clone();
            let name = pod.name.clone();
            kept.desired
                .send_replace(DesiredPodState::Run { pod, revision });
            self.status_store
                .wait_for_pod(&name, |p| {
                    p.revision == revision && p.phase == PodPhase::Ready
                })
                .await;
        }
    }

    async fn remove(&mut self, name: &str) {
        if let Some(kept) = self.pods.get(name) {
            kept.desired.send_replace(DesiredPodState::Stop);
            self.status_store
                .wait_for_pod(name, |p| p.phase == PodPhase::Stopped)
                .await;
        }
        self.pods.remove(name);
        self.status_store
            .change(|s| s.pods.retain(|p| p.name != name));
    }

    /// Stops masters first, while their slaves can still copy the last messages, and name servers
    /// last, so that brokers can unregister. A second signal kills everything at once.
    async fn stop(
        mut self,
        signals: &mut SignalListener,
        show: &mut impl FnMut(&LocalClusterState),
    ) {
        self.status_store
            .change(|s| s.phase = ClusterPhase::Stopping);
        for stage in 0..=LAST_TO_STOP {
            let mut going: BTreeMap<String, PodHandle> = BTreeMap::new();
            let names: Vec<String> = self
                .pods
                .iter()
                .filter(|(_, k)| shutdown_stage(&k.pod) == stage)
                .map(|(n, _)| n.clone())
                .collect();
            for name in names {
                if let Some(kept) = self.pods.remove(&name) {
                    kept.desired.send_replace(DesiredPodState::Stop);
                    going.insert(name, kept);
                }
            }
            let mut version = self.status_store.version.subscribe();
            for (name, kept) in &mut going {
                loop {
                    tokio::select! {
                        ended = &mut kept.task => {
                            if let Err(e) = ended {
                                tracing::error!("{name}: {e}");
                            }
                            break;
                        }
                        _ = signals.next() => {
                            kept.desired.send_replace(DesiredPodState::Kill);
                        }
                        _ = version.changed() => show(&self.status_store.state()),
                    }
                }
            }
            show(&self.status_store.state());
        }
    }
}

/// The pod that restarts next: group by group, slaves and followers first, then masters.
fn next_to_roll(left: &[Arc<LocalPod>], masters: &BTreeSet<String>) -> Option<Arc<LocalPod>> {
    let rank = |pod: &LocalPod| match pod.duty {
        None | Some(ConfiguredRole::Slave) => 0,
        Some(ConfiguredRole::Elected) => 1 + i32::from(masters.contains(&pod.name)),
        Some(ConfiguredRole::Master) => 2,
    };
    left.iter()
        .min_by_key(|pod| (pod.group.clone(), rank(pod), pod.name.clone()))
        .cloned()
}

const LAST_TO_STOP: u8 = 2;

/// Pods of one stage stop at the same time. The members of a dledger group are in one stage,
/// because their leader may change at any moment.
fn shutdown_stage(pod: &LocalPod) -> u8 {
    match pod.duty {
        Some(ConfiguredRole::Master | ConfiguredRole::Elected) => 0,
        Some(ConfiguredRole::Slave) => 1,
        None => LAST_TO_STOP,
    }
}

enum SupervisorSignal {
    Stop,
    Apply,
}

struct SignalListener {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    apply: Signal,
}

impl SignalListener {
    fn new() -> Result<Self> {
        let of = |kind| signal(kind).context("cannot listen to signals");
        Ok(Self {
            terminate: of(SignalKind::terminate())?,
            interrupt: of(SignalKind::interrupt())?,
            hangup: of(SignalKind::hangup())?,
            apply: of(SignalKind::user_defined1())?,
        })
    }

    async fn next(&mut self) -> SupervisorSignal {
        tokio::select! {
            _ = self.terminate.recv() => SupervisorSignal::Stop,
            _ = self.interrupt.recv() => SupervisorSignal::Stop,
            _ = self.hangup.recv() => SupervisorSignal::Stop,
            _ = self.apply.recv() => SupervisorSignal::Apply,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};
    use std::time::Duration;

    use super::*;

    fn pod(name: &str, group: &str, duty: Option<ConfiguredRole>) -> Arc<LocalPod> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        Arc::new(LocalPod {
            name: name.to_owned(),
            program: duty.map_or(ServerKind::NameServer, |_| ServerKind::Broker),
            duty,
            group: group.to_owned(),
            args: Vec::new(),
            env: BTreeMap::new(),
            files: BTreeMap::new(),
            directories: Vec::new(),
            log: "log".into(),
            address,
            http: address,
            grpc: None,
            grace: Duration::ZERO,
            members: BTreeMap::new(),
            tls: None,
            enforces_users: false,
            signs: None,
        })
    }

    fn order(mut left: Vec<Arc<LocalPod>>, masters: &[&str]) -> Vec<String> {
        let masters = masters.iter().map(|m| (*m).to_owned()).collect();
        let mut order = Vec::new();
        while let Some(next) = next_to_roll(&left, &masters) {
            left.retain(|pod| pod.name != next.name);
            order.push(next.name.clone());
        }
        order
    }

    #[test]
    fn who_copies_is_restarted_before_who_is_copied_from() {
        let (master, slave) = (Some(ConfiguredRole::Master), Some(ConfiguredRole::Slave));
        let pods = vec![
            pod("b-0-0", "b-0", master),
            pod("b-0-1", "b-0", slave),
            pod("b-0-2", "b-0", slave),
            pod("b-1-0", "b-1", master),
            pod("b-1-1", "b-1", slave),
        ];
        assert_eq!(
            order(pods, &[]),
            ["b-0-1", "b-0-2", "b-0-0", "b-1-1", "b-1-0"]
        );
        let elected = Some(ConfiguredRole::Elected);
        let pods = ["b-0-0", "b-0-1", "b-0-2"]
            .map(|name| pod(name, "b-0", elected))
            .to_vec();
        assert_eq!(order(pods, &["b-0-1"]), ["b-0-0", "b-0-2", "b-0-1"]);
    }

    #[test]
    fn masters_stop_before_slaves_and_these_before_name_servers() {
        let stage = |duty| shutdown_stage(&pod("p", "g", duty));
        assert!(stage(Some(ConfiguredRole::Master)) < stage(Some(ConfiguredRole::Slave)));
        assert!(stage(Some(ConfiguredRole::Slave)) < stage(None));
        assert_eq!(stage(None), LAST_TO_STOP);
    }
}
