//! Leads and follows as the controller assigns it ([`super::failover`]).
//!
//! A step that changes the log or the member's files is never cancelled, so that it cannot run
//! beside the next assignment.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use broker_core::leadership::{Leadership, RoleAfterStepDown};
use controller::HEARTBEAT_INTERVAL;
use controller::member::AssignedReplicaRole;
use protocol::controller::ReplicaAddresses;
use remoting::LogThrottle;
use runtime::task::spawn_blocking;
use store::{MessageStore, StoreError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::error::ReplicationError;
use super::failover::ControllerModeFailoverService;
use super::peer::{self, PeerBrokerReplicationInfo};
use super::protocol::{HaStreamStartPosition, ReplicaHandshake};
use super::{HaContext, slave};

/// Interval of the checks during a handover, and during the wait for the first slaves of an epoch.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Limit of the wait for the sync of the log.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// First pause before the next attempt to reach the master; it doubles up to the last.
const FIRST_RETRY: Duration = Duration::from_millis(5);
const LAST_RETRY: Duration = Duration::from_millis(200);
/// Shorter times without a master are normal in an election, and are not logged.
const QUIET_OUTAGE: Duration = Duration::from_secs(10);

/// Carries out one assignment after the other.
pub(super) async fn run(node: &HaContext, failover: &ControllerModeFailoverService) {
    let mut changes = failover.assignment.subscribe();
    loop {
        let assignment = changes.borrow_and_update().clone();
        let mut task = ControllerAssignedRoleRunner {
            ha_context: node,
            failover,
            role_changes: &mut changes,
        };
        match &assignment {
            AssignedReplicaRole::Wait => {
                task.unless_reassigned(std::future::pending::<()>()).await;
            }
            AssignedReplicaRole::Lead(epoch) => {
                task.lead(*epoch).await;
                task.step_down().await;
            }
            AssignedReplicaRole::Follow(epoch, master) => drop(task.follow(*epoch, master).await),
        }
    }
}

/// How far an elected member has begun its epoch.
enum BeginMasterEpochOutcome {
    /// The epoch is on disk, so the member may append to it.
    Saved,
    /// Slaves may copy the log, but the epoch is not on disk and must stay without records.
    Unsaved(io::Error),
    /// The member has got another assignment meanwhile.
    Reassigned,
}

/// Its functions return `None` when the assignment has changed.
struct ControllerAssignedRoleRunner<'a> {
    ha_context: &'a HaContext,
    failover: &'a ControllerModeFailoverService,
    role_changes: &'a mut watch::Receiver<AssignedReplicaRole>,
}

impl ControllerAssignedRoleRunner<'_> {
    fn broker_id(&self) -> i64 {
        i64::try_from(self.failover.member().id()).unwrap_or(i64::MAX)
    }

    fn may_lead(&self) -> bool {
        self.failover.member().last_report().may_lead
    }

    async fn unless_reassigned<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = self.role_changes.changed() => None,
            done = work => Some(done),
        }
    }

    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&MessageStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, ReplicationError> {
        let store = Arc::clone(&self.ha_context.broker.store);
        Ok(spawn_blocking(move || work(&store)).await??)
    }

    /// Returns when this member is not the master of the epoch any more.
    async fn lead(&mut self, epoch: u64) -> Option<()> {
        let node = self.ha_context;
        let failover = self.failover;
        let broker = &node.broker;
        let wants_successor = || failover.member().successor().is_some();
        match self.begin_epoch(epoch).await {
            Ok(BeginMasterEpochOutcome::Saved) => {}
            Ok(BeginMasterEpochOutcome::Unsaved(reason)) => {
                tracing::warn!(epoch, %reason, "cannot begin to serve as master");
                // If no slave connects, the resignation tells the controller that the group is
                // stuck.
                let deadline = Instant::now() + broker.node.settings.election_timeout.duration();
                let expects_slave =
                    || Instant::now() < deadline || !broker.replicas.slaves().is_empty();
                while !wants_successor() && !self.may_lead() && expects_slave() {
                    self.unless_reassigned(sleep(HEARTBEAT_INTERVAL)).await?;
                }
                return self.hand_over(epoch).await;
            }
            Ok(BeginMasterEpochOutcome::Reassigned) => return None,
            Err(reason) => {
                tracing::warn!(epoch, %reason, "cannot begin to serve as master");
                // The member resigns after its timeout.
                return self.unless_reassigned(std::future::pending()).await;
            }
        }
        // Like the first entry of a Raft leader: what this log has must be confirmed before it is
        // shown, and be in its queues before the next message gets an offset.
        let start = broker.store.written_offset();
        let is_confirmed = || {
            let marks = failover.with_slaves(epoch, |_| ());
            marks.is_some_and(|((), marks)| marks.confirm_offset >= start)
                && broker.store.open_gate(epoch).is_ok()
        };
        let mut pause = POLL_INTERVAL;
        while !wants_successor() && !is_confirmed() {
            self.unless_reassigned(sleep(pause)).await?;
            pause = (pause + POLL_INTERVAL).min(HEARTBEAT_INTERVAL);
        }
        if broker.store.gate_is_open() {
            self.serve(epoch).await;
        }
        loop {
            while !wants_successor() {
                self.unless_reassigned(failover.heartbeat_or_report_handled.notified())
                    .await?;
            }
            // Sends go on until the slaves are close, so a slave that is stuck holds up nobody.
            let end = broker.store.written_offset();
            while wants_successor() && !failover.member().is_replicated(epoch, end) {
                self.unless_reassigned(sleep(POLL_INTERVAL)).await?;
            }
            if wants_successor() {
                return self.hand_over(epoch).await;
            }
        }
    }

    /// Drops a partial last record, syncs the log and then the epoch, and lets slaves connect.
    ///
    /// A member with a full disk is elected only if no other one has the whole log. So it lets
    /// slaves connect even if it fails to save the epoch.
    async fn begin_epoch(&self, epoch: u64) -> Result<BeginMasterEpochOutcome, ReplicationError> {
        slave::wait_persisted(self.ha_context).await?;
        let log = self.with_store(|store| {
            store.hold_confirm();
            store.follow_log()?;
            let end = store.last_record_end()?;
            if end < store.written_offset() {
                store.truncate_to(end)?;
            }
            let is_synced = store.wait_flushed(end, FLUSH_TIMEOUT);
            Ok(is_synced.then(|| store.min_phy_offset()..end))
        });
        let log = log.await?.ok_or(ReplicationError::FlushTimeout)?;
        let failover = self.failover;
        if !failover.member().begin_epoch(epoch, log) {
            failover.refresh();
            return Ok(BeginMasterEpochOutcome::Reassigned);
        }
        let saved = failover.save().await;
        if saved.is_ok() || !self.may_lead() && failover.is_log_id_saved().await {
            failover.member().lead(epoch, failover.now());
        }
        failover.refresh();
        let accepts_slaves = failover.member().leading_epoch() == Some(epoch);
        match saved {
            Ok(()) => Ok(BeginMasterEpochOutcome::Saved),
            Err(error) if accepts_slaves => Ok(BeginMasterEpochOutcome::Unsaved(error)),
            Err(error) => Err(error.into()),
        }
    }

    async fn serve(&self, epoch: u64) {
        let broker = &self.ha_context.broker;
        let preparing = Arc::clone(broker);
        let reason = self
            .failover
            .member()
            .state()
            .map(|state| state.election.reason);
        let prepare = move || {
            let is_clean = reason.is_some_and(|reason| reason.is_clean());
            if !is_clean && !super::divergence::is_empty(&preparing.store) {
                preparing.store.mark_lost_tail();
            }
            Leadership::of(&preparing).prepare()
        };

        // A panic ends the heartbeats, too, so that another member is elected.
        let prepared = spawn_blocking(prepare)
            .await
            .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        let member = self.failover.member();
        let Some(state) = member.state().filter(|state| state.epoch == epoch) else {
            return;
        };
        tracing::info!(
            epoch,
            reason = %state.election.reason,
            in_sync = state.in_sync_names(),
            end = broker.store.written_offset(),
            "serving as master"
        );
        drop(member);
        Leadership::of(broker).lead(prepared, epoch);
    }

    /// Takes no more requests, lets the slaves get the log with the last offsets, and resigns. A
    /// slave that does not get it leaves the in-sync set first, so this member may be elected
    /// again.
    async fn hand_over(&mut self, epoch: u64) -> Option<()> {
        let broker = &self.ha_context.broker;
        let failover = self.failover;
        let successor = {
            let member = failover.member();
            member
                .state()
                .zip(member.successor())
                .map(|(state, id)| state.member_name(id))
        };
        tracing::info!(epoch, successor, "handing the role of master over");
        Leadership::of(broker).begin_handover(self.broker_id());
        let drained = async {
            let state_log = Arc::clone(&broker.state_log);
            let _ = spawn_blocking(move || state_log.tick()).await;
            broker.store.close_gate();
            broker.store.drive();
            while broker.store.confirm_offset() < broker.store.appended_offset()
                || broker.pending_send_acks.waiting() > 0
            {
                sleep(POLL_INTERVAL).await;
            }
        };
        // A disk that is full or hangs may never take the rest, which is not acknowledged then.
        let limit = broker.node.settings.election_timeout.duration() / 2;
        let drained = self.unless_reassigned(timeout(limit, drained));
        if drained.await?.is_err() {
            tracing::warn!("the end of the log is not confirmed yet: the handover takes longer");
            broker.store.close_gate();
        }
        while !failover.resign(epoch) {
            self.unless_reassigned(sleep(POLL_INTERVAL)).await?;
        }
        Some(())
    }

    async fn step_down(&self) {
        let broker = &self.ha_context.broker;
        broker.store.close_gate();
        broker.store.hold_confirm();
        // A former master is a slave at once, because all that it shows is confirmed.
        Leadership::of(broker).step_down(RoleAfterStepDown::Slave(self.broker_id()), 0);
        self.failover.refresh();
    }

    /// Copies the master's log, and connects again whenever that ends.
    async fn follow(&mut self, epoch: u64, master: &ReplicaAddresses) -> Option<()> {
        let node = self.ha_context;
        let failover = self.failover;
        let ha_client = &node.broker.ha_client;
        ha_client.set_disconnected("a new master was elected".to_owned());
        let mut retry = FIRST_RETRY;
        let mut since = Instant::now();
        let mut log_throttle = LogThrottle::default();
        loop {
            let had = node.broker.store.appended_offset();
            let begun = Instant::now();
            let ended = self.follow_once(epoch, master).await;
            let has_worked = ha_client.status().connected
                && (node.broker.store.appended_offset() > had || begun.elapsed() > LAST_RETRY);
            let Some(error) = ended else {
                ha_client.set_disconnected(ReplicationError::EpochEnded.to_string());
                return None;
            };
            let is_refused = matches!(error, ReplicationError::MasterRefused(_));
            let reason = error.to_string();
            if has_worked {
                tracing::info!(epoch, reason, "the connection to the master has ended");
                (retry, since, log_throttle) =
                    (FIRST_RETRY, Instant::now(), LogThrottle::default());
            } else if since.elapsed() > QUIET_OUTAGE
                && log_throttle.record_failure(Instant::now(), &reason)
            {
                let master = &master.for_brokers;
                tracing::warn!(epoch, master, reason, "not following the master");
            }
            ha_client.set_disconnected(reason);
            failover.member().master_disconnected(epoch, is_refused);
            if retry < LAST_RETRY {
                // The controller may know more, or wait for this report.
                failover.report_now();
            }
            self.unless_reassigned(sleep(retry)).await?;
            retry = (retry * 2).min(LAST_RETRY);
        }
    }

    /// One connection, which always ends with an error.
    async fn follow_once(
        &mut self,
        epoch: u64,
        master: &ReplicaAddresses,
    ) -> Option<ReplicationError> {
        let node = self.ha_context;
        let failover = self.failover;
        let broker = &node.broker;
        let address = &master.for_brokers;
        let info = peer::fetch_elected_master_info(&node.client, address, epoch);
        let info = match self.unless_reassigned(info).await? {
            Ok(info) => info,
            Err(error) => return Some(error),
        };
        let aligned = self.align(address, &info).await;
        let copy = async {
            aligned?;
            let mut stream = slave::connect(node, &master.replication, true).await?;
            let start = HaStreamStartPosition::Member(ReplicaHandshake {
                master_epoch: epoch,
                replica_id: failover.member().id(),
                max_phy_offset: broker.store.appended_offset(),
            });
            slave::record_connection(node, &master.replication, true);
            broker
                .ha_client
                .update(|ha_client| ha_client.master_max_offset = Some(info.written_offset));
            tokio::select! {
                ended = slave::copy(node, &mut stream, start, None) => ended,
                () = slave::watch_end(node, Some(address), true) => Ok(()),
            }
        };
        let ended: Result<(), ReplicationError> = self.unless_reassigned(copy).await?;
        Some(ended.err().unwrap_or(ReplicationError::ClosedByMaster))
    }

    /// Makes this log a beginning of the master's, and takes its epochs.
    async fn align(
        &self,
        address: &str,
        info: &PeerBrokerReplicationInfo,
    ) -> Result<(), ReplicationError> {
        let node = self.ha_context;
        let failover = self.failover;
        let broker = &node.broker;
        slave::check_identity(node, address, info)?;
        failover
            .member()
            .master_answered(info.epochs.highest(), failover.now());
        let priority = store::AppendPriorityOnFullDisk::Essential;
        broker.store.check_writable(priority, || 0)?;
        slave::wait_persisted(node).await?;
        broker.store.hold_confirm();
        self.with_store(MessageStore::follow_log).await?;
        let min = broker.store.min_phy_offset();
        let end = broker.store.written_offset();
        let common = failover
            .member()
            .common_end(end, &info.epochs, info.written_offset);
        let common = common.unwrap_or(end).max(min);
        if common < end {
            failover.keep_truncated(common..end).await;
        }
        let kept = slave::kept_end(node, common);
        if kept < common {
            failover.distrust().await?;
        }
        if kept < end {
            broker
                .ha_client
                .update(|ha_client| ha_client.truncated_bytes += end - kept);
            self.with_store(move |store| store.truncate_to(kept))
                .await?;
        }
        if kept == min {
            broker.state_log.forget_deleted_queues();
        }
        // With common epochs, this is one checksum.
        slave::align(node, address, info).await?;
        if !failover.member().adopt(info.epochs.clone()) {
            return Err(ReplicationError::EpochEnded);
        }
        broker
            .ha_client
            .update(|ha_client| ha_client.is_master_log_unrelated = Some(false));
        Ok(failover.save().await?)
    }
}
