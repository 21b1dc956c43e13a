use anyhow::Result;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::state::secrets::LocalCredentialPaths;
use crate::state::{LocalClusterDir, LocalClusterPhase, LocalClusterState, LocalPodState};

/// The state of all pods. Tasks can wait for a change, and every change is also written to
/// `state.json`.
pub(crate) struct LocalClusterStateStore {
    directory: LocalClusterDir,
    state: Mutex<LocalClusterState>,
    change_counter: watch::Sender<u64>,
}

impl LocalClusterStateStore {
    pub(crate) fn new(directory: LocalClusterDir) -> Result<Self> {
        let state = LocalClusterState {
            namespace: directory.namespace.clone(),
            name: directory.name.clone(),
            supervisor_pid: std::process::id(),
            phase: LocalClusterPhase::Starting,
            revision: 0,
            problem: String::new(),
            waiting_for: None,
            scale_in: None,
            name_servers: Vec::new(),
            access: LocalCredentialPaths::default(),
            data_dir: directory.path.clone(),
            pods: Vec::new(),
        };
        directory.write_state(&state)?;
        Ok(Self {
            directory,
            state: Mutex::new(state),
            change_counter: watch::Sender::new(0),
        })
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.change_counter.subscribe()
    }

    /// Applies `change` to the state. If the state differs afterwards, writes `state.json` and
    /// notifies the subscribers.
    pub(crate) fn change(&self, change: impl FnOnce(&mut LocalClusterState)) {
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
        self.change_counter.send_modify(|v| *v += 1);
    }

    /// Modifies the state of one pod, if the pod exists.
    pub(crate) fn update(&self, pod: &str, change: impl FnOnce(&mut LocalPodState)) {
        self.change(|state| {
            if let Some(pod_state) = state.pods.iter_mut().find(|p| p.name == pod) {
                change(pod_state);
            }
        });
    }

    pub(crate) fn state(&self) -> LocalClusterState {
        self.state.lock().clone()
    }

    async fn wait_until(&self, mut is_done: impl FnMut(&LocalClusterState) -> bool) {
        let mut version = self.change_counter.subscribe();
        while !is_done(&self.state.lock()) {
            // This cannot fail, because `self` owns the channel's sender.
            let _ = version.changed().await;
        }
    }

    /// Waits until the pod satisfies `is_done` or no longer exists.
    pub(crate) async fn wait_for_pod(
        &self,
        name: &str,
        mut is_done: impl FnMut(&LocalPodState) -> bool,
    ) {
        self.wait_until(|s| {
            s.pods
                .iter()
                .find(|p| p.name == name)
                .is_none_or(&mut is_done)
        })
        .await;
    }
}
