//! The supervisor of a local cluster: it has one task for each pod, applies manifests, and stops
//! everything in order.
//!
//! When the supervisor applies a manifest, it compares the manifest with what each pod is currently
//! supposed to run. It is therefore safe to apply a manifest twice, or to apply a new manifest
//! while the previous one is still being applied.

mod reconcile;

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, Result};
use operator_core::build::{DesiredKubeObjects, build};
use serde_json::Value;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::plan::{self, LocalPodProgramKind, LocalPodSpec};
use super::pod::{DesiredPodState, supervise};
use super::status_store::LocalClusterStateStore;
use crate::manifest::{self, ClusterManifest};
use crate::state::network::{self, PodAddressAllocator};
use crate::state::{
    ConfiguredBrokerRole, LocalClusterDir, LocalClusterPhase, LocalClusterState,
    LocalClustersRootDir, LocalPodPhase, LocalPodState, SupervisorLock, secrets,
};

struct LocalPodHandle {
    desired: watch::Sender<DesiredPodState>,
    pod: Arc<LocalPodSpec>,
    /// The spec with which the pod was last started. It does not include later changes to dynamic
    /// config keys.
    spec_at_start: Arc<LocalPodSpec>,
    /// The revision that the pod should run. It is ahead of [`LocalPodState::revision`] while a
    /// restart is pending.
    revision: u64,
    task: JoinHandle<()>,
}

impl LocalPodHandle {
    fn restart(&mut self, pod: &Arc<LocalPodSpec>) {
        self.revision += 1;
        self.spec_at_start = pod.clone();
        self.update(pod);
    }

    /// Sets the spec that the pod will use at its next start. The pod is restarted only if
    /// `self.revision` has changed as well.
    fn update(&mut self, pod: &Arc<LocalPodSpec>) {
        self.pod = pod.clone();
        self.desired.send_replace(DesiredPodState::Run {
            pod: pod.clone(),
            revision: self.revision,
        });
    }
}

pub(crate) struct Supervisor {
    directory: LocalClusterDir,
    status_store: Arc<LocalClusterStateStore>,
    pods: BTreeMap<String, LocalPodHandle>,
    /// The Kubernetes objects that were applied last. In Kubernetes, the API server would store
    /// them.
    applied_objects: DesiredKubeObjects,
    /// The pods that should run according to `applied_objects`. The name servers come first.
    desired_pods: Vec<Arc<LocalPodSpec>>,
    /// The RocketCluster that was applied last. The CRD's transition rules compare a new manifest
    /// with this one.
    applied_resource: Option<Value>,
    _lock: SupervisorLock,
}

/// Checks, without changing anything, that a manifest can be applied completely. Applying a
/// manifest takes several steps that restart servers, so the first step must not begin if the last
/// step would fail.
pub(super) fn check(
    directory: &LocalClusterDir,
    manifest: &ClusterManifest,
    addresses: &PodAddressAllocator,
) -> Result<()> {
    let path = &directory.path;
    let cluster = &manifest.cluster;
    let now = jiff::Timestamp::now().as_second();
    let users = manifest.metadata_objects.user_names_by_secret();
    let secrets = secrets::prepare(path, cluster, &manifest.secrets, &users, now, false)?;
    plan::plan(&build(cluster), &secrets, &mut addresses.clone(), path).map(drop)
}

/// Prepares a local cluster before any of its processes starts: chooses the loopback network if the
/// cluster is new, creates the log directory, and checks the manifest. These are all the steps that
/// can fail because of a user's mistake.
///
/// With `single_address`, all pods of a new cluster share one IP address.
pub(crate) fn prepare(
    root: &LocalClustersRootDir,
    directory: &LocalClusterDir,
    manifest: &ClusterManifest,
    single_address: bool,
) -> Result<()> {
    let addresses = match directory.addresses()? {
        Some(addresses) => addresses,
        None => {
            let uses_many_addresses = !single_address && network::has_loopback_range();

            // The seed gives a cluster the same network each time, as long as that network is free.
            let seed = format!(
                "{}/{}/{}",
                root.path().display(),
                directory.namespace,
                directory.name
            );
            PodAddressAllocator::new(network::choose(
                &seed,
                &root.networks()?,
                uses_many_addresses,
                network::is_free,
            )?)
        }
    };

    std::fs::create_dir_all(directory.logs())
        .with_context(|| format!("cannot create the directory {}", directory.logs().display()))?;
    check(directory, manifest, &addresses)?;
    directory.write_addresses(&addresses)
}

impl Supervisor {
    pub(crate) fn new(directory: LocalClusterDir, lock: SupervisorLock) -> Result<Self> {
        Ok(Self {
            status_store: Arc::new(LocalClusterStateStore::new(directory.clone())?),
            directory,
            applied_objects: DesiredKubeObjects::default(),
            desired_pods: Vec::new(),
            pods: BTreeMap::new(),
            applied_resource: None,
            _lock: lock,
        })
    }

    /// Applies `manifest` and supervises the cluster until a stop signal arrives, then stops all
    /// pods. On SIGUSR1, the supervisor rereads the stored manifest and applies it. `show` is
    /// called after each change of the cluster's state.
    pub(crate) async fn run(
        mut self,
        manifest: ClusterManifest,
        mut show: impl FnMut(&LocalClusterState),
    ) -> Result<()> {
        let mut signals = SignalListener::new()?;
        let mut state_changes = self.status_store.subscribe();
        let status_store = self.status_store.clone();
        let mut pending_manifest = Some(manifest);

        loop {
            // Apply the pending manifest, if any, and show state changes until the next signal. If
            // a signal arrives while the manifest is still being applied, leaving this block drops
            // the future `applying`, which cancels that work.
            let signal = {
                let applying = self.apply_pending(pending_manifest.take());
                tokio::pin!(applying);
                let mut is_applied = false;
                loop {
                    tokio::select! {
                        () = &mut applying, if !is_applied => is_applied = true,
                        signal = signals.next() => break signal,
                        _ = state_changes.changed() => show(&status_store.state()),
                    }
                }
            };

            match signal {
                SupervisorSignal::Stop => break,
                SupervisorSignal::Apply => pending_manifest = self.reload_manifest(),
            }
        }

        self.stop(&mut signals, &mut show).await;
        Ok(())
    }

    /// Applies the pending manifest, if there is one, and reports a failure.
    async fn apply_pending(&mut self, pending_manifest: Option<ClusterManifest>) {
        if let Some(manifest) = pending_manifest
            && let Err(error) = self.apply(&manifest).await
        {
            self.report_failure(&error);
        }
    }

    /// Rereads the stored manifest. If the manifest is invalid, the cluster stays as it is, and the
    /// error is published for the `rocketctl up` command that wrote the manifest.
    fn reload_manifest(&self) -> Option<ClusterManifest> {
        let read = || -> Result<ClusterManifest> {
            let path = self.directory.manifest();
            let manifest = manifest::check(
                &path,
                &manifest::read(&path)?,
                self.applied_resource.as_ref(),
            )?;
            check(&self.directory, &manifest, &self.addresses()?)?;
            Ok(manifest)
        };
        read().map_err(|error| self.report_failure(&error)).ok()
    }

    fn addresses(&self) -> Result<PodAddressAllocator> {
        self.directory
            .addresses()?
            .context("addresses.json is missing")
    }

    /// Publishes why a manifest could not be applied. The error is published under a new revision,
    /// so that the waiting `rocketctl up` notices it. The cluster keeps running as it is.
    fn report_failure(&self, error: &anyhow::Error) {
        self.status_store.change(|s| {
            s.revision += 1;
            s.problem = format!("{error:#}");
            s.phase = LocalClusterPhase::Running;
        });
    }

    /// Adds a pod to the cluster's status, and spawns the task that runs the pod.
    fn start(&mut self, pod: &Arc<LocalPodSpec>) {
        let revision = 1;
        self.status_store.change(|status| {
            status.pods.push(LocalPodState {
                name: pod.name.clone(),
                program: pod.program.command().to_owned(),
                configured_role: pod.configured_role,
                address: pod.address.to_string(),
                grpc: pod.grpc.map(|address| address.to_string()),
                phase: LocalPodPhase::Pending,
                live: false,
                message: String::new(),
                pid: None,
                restarts: 0,
                revision,
                started_ms: 0,
                ready_after_ms: None,
                log: pod.log.clone(),
            });

            // Name servers come first, then brokers, each sorted by name.
            status.pods.sort_by_key(|p| {
                let is_broker = p.program != LocalPodProgramKind::NameServer.command();
                (is_broker, p.name.clone())
            });
        });

        let (desired, desired_receiver) = watch::channel(DesiredPodState::Run {
            pod: pod.clone(),
            revision,
        });
        let task = tokio::spawn(supervise(
            pod.name.clone(),
            desired_receiver,
            self.status_store.clone(),
        ));

        self.pods.insert(
            pod.name.clone(),
            LocalPodHandle {
                desired,
                pod: pod.clone(),
                spec_at_start: pod.clone(),
                revision,
                task,
            },
        );
    }

    async fn remove(&mut self, name: &str) {
        if let Some(handle) = self.pods.get(name) {
            handle.desired.send_replace(DesiredPodState::Stop);
            self.status_store
                .wait_for_pod(name, |p| p.phase == LocalPodPhase::Stopped)
                .await;
        }
        self.pods.remove(name);
        self.status_store
            .change(|s| s.pods.retain(|p| p.name != name));
    }

    /// Stops all pods, in three stages:
    ///
    /// 1. The masters, while their slaves can still replicate the last messages.
    /// 2. The slaves.
    /// 3. The name servers, which stop last so that the brokers can unregister.
    ///
    /// If a signal arrives meanwhile, the pod that this function is currently waiting for is
    /// killed.
    async fn stop(
        mut self,
        signals: &mut SignalListener,
        show: &mut impl FnMut(&LocalClusterState),
    ) {
        self.status_store
            .change(|s| s.phase = LocalClusterPhase::Stopping);

        for stage in 0..=LAST_TO_STOP {
            let mut stopping = self.begin_shutdown_stage(stage);

            // Wait for the tasks of these pods to end before the next stage begins.
            let mut state_changes = self.status_store.subscribe();
            for (name, handle) in &mut stopping {
                loop {
                    tokio::select! {
                        result = &mut handle.task => {
                            if let Err(e) = result {
                                tracing::error!("{name}: {e}");
                            }
                            break;
                        }
                        _ = signals.next() => {
                            handle.desired.send_replace(DesiredPodState::Kill);
                        }
                        _ = state_changes.changed() => show(&self.status_store.state()),
                    }
                }
            }
            show(&self.status_store.state());
        }
    }

    /// Tells all pods of a shutdown stage to stop. Removes them from `pods`, and returns them with
    /// their names.
    fn begin_shutdown_stage(&mut self, stage: u8) -> Vec<(String, LocalPodHandle)> {
        let names: Vec<String> = self
            .pods
            .iter()
            .filter(|(_, handle)| shutdown_stage(&handle.pod) == stage)
            .map(|(name, _)| name.clone())
            .collect();

        let mut stopping = Vec::new();
        for name in names {
            if let Some(handle) = self.pods.remove(&name) {
                handle.desired.send_replace(DesiredPodState::Stop);
                stopping.push((name, handle));
            }
        }
        stopping
    }
}

const LAST_TO_STOP: u8 = 2;

/// Returns the stage of the shutdown in which a pod stops: masters first, then slaves, then name
/// servers. Pods of the same stage stop concurrently. In a broker group with elections, all members
/// stop with the masters, because any of them may become the master at any moment.
fn shutdown_stage(pod: &LocalPodSpec) -> u8 {
    match pod.configured_role {
        Some(ConfiguredBrokerRole::Master | ConfiguredBrokerRole::Elected) => 0,
        Some(ConfiguredBrokerRole::Slave) => 1,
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
    apply_manifest_sigusr1: Signal,
}

impl SignalListener {
    fn new() -> Result<Self> {
        let listen = |kind| signal(kind).context("cannot install the signal handlers");
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: listen(SignalKind::hangup())?,
            apply_manifest_sigusr1: listen(SignalKind::user_defined1())?,
        })
    }

    async fn next(&mut self) -> SupervisorSignal {
        tokio::select! {
            _ = self.terminate.recv() => SupervisorSignal::Stop,
            _ = self.interrupt.recv() => SupervisorSignal::Stop,
            _ = self.hangup.recv() => SupervisorSignal::Stop,
            _ = self.apply_manifest_sigusr1.recv() => SupervisorSignal::Apply,
        }
    }
}
