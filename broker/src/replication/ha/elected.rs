//! Makes this broker master or slave, as the controller assigns it ([`super::failover`]).
//!
//! A step that changes the log or the member's files is never cancelled, so that it cannot run
//! concurrently with the next assignment.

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
use super::failover::FailoverService;
use super::peer::{self, PeerReplicationInfo};
use super::protocol::{HaStreamStartPosition, ReplicaHandshake};
use super::{HaContext, slave};

/// Interval of the checks during a handover, and during the wait for the first slaves of an epoch.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long the flush of the log may take before an epoch begins.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before the first retry to reach the master. It doubles with each further failure, up
/// to [`MAX_RETRY_DELAY`].
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(5);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a slave may be without a master before that is logged. Shorter outages are normal
/// during an election.
const QUIET_OUTAGE: Duration = Duration::from_secs(10);

/// Carries out the roles that the controller assigns, one after the other.
pub(super) async fn run(node: &HaContext, failover: &FailoverService) {
    let mut changes = failover.assignment.subscribe();
    loop {
        let assignment = changes.borrow_and_update().clone();
        let mut runner = AssignmentRunner {
            ha_context: node,
            failover,
            role_changes: &mut changes,
        };
        match &assignment {
            AssignedReplicaRole::Wait => {
                runner.unless_reassigned(std::future::pending::<()>()).await;
            }
            AssignedReplicaRole::Lead(epoch) => {
                runner.lead(*epoch).await;
                runner.step_down().await;
            }
            AssignedReplicaRole::Follow(epoch, master) => drop(runner.follow(*epoch, master).await),
        }
    }
}

/// The result of an elected member's attempt to begin its epoch.
enum BeginMasterEpochOutcome {
    /// The epoch is on disk, so the member may append to it.
    Saved,
    /// Slaves may copy the log, but the epoch is not on disk and must stay without records.
    Unsaved(io::Error),
    /// The member has got another assignment meanwhile.
    Reassigned,
}

/// Carries out one assignment of the controller. Its methods that return an `Option` return `None`
/// when the assignment has changed.
struct AssignmentRunner<'a> {
    ha_context: &'a HaContext,
    failover: &'a FailoverService,
    role_changes: &'a mut watch::Receiver<AssignedReplicaRole>,
}

impl AssignmentRunner<'_> {
    fn broker_id(&self) -> i64 {
        i64::try_from(self.failover.member().id()).unwrap_or(i64::MAX)
    }

    fn may_lead(&self) -> bool {
        self.failover.member().last_report().may_lead
    }

    /// Runs `work`, but cancels it and returns `None` if the assignment changes.
    async fn unless_reassigned<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            _ = self.role_changes.changed() => None,
            output = work => Some(output),
        }
    }

    /// Runs `work` with the store on a thread that may block.
    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&MessageStore) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, ReplicationError> {
        let store = Arc::clone(&self.ha_context.broker.store);
        Ok(spawn_blocking(move || work(&store)).await??)
    }

    /// Whether this member should hand the master role over to another one.
    fn has_successor(&self) -> bool {
        self.failover.member().successor().is_some()
    }

    /// Serves as the master of the epoch, and then hands the role over. Returns `Some` when this
    /// member has resigned, and `None` if the controller has given it another assignment.
    async fn lead(&mut self, epoch: u64) -> Option<()> {
        match self.begin_epoch(epoch).await {
            Ok(BeginMasterEpochOutcome::Saved) => {}
            Ok(BeginMasterEpochOutcome::Unsaved(reason)) => {
                tracing::warn!(epoch, %reason, "cannot begin to serve as master");

                // This member cannot accept messages, but may have the only complete log. Let the
                // slaves copy that log, so that one of them can take over.
                self.let_slaves_copy().await?;
                return self.hand_over(epoch).await;
            }
            Ok(BeginMasterEpochOutcome::Reassigned) => return None,
            Err(reason) => {
                tracing::warn!(epoch, %reason, "cannot begin to serve as master");
                // Wait for the next assignment, which follows when the member resigns after its
                // timeout.
                return self.unless_reassigned(std::future::pending()).await;
            }
        }

        self.wait_log_confirmed(epoch).await?;

        // The gate is still closed if a successor appeared before the log was confirmed. In that
        // case this member hands over without ever serving.
        if self.ha_context.broker.store.gate_is_open() {
            self.serve(epoch).await;
        }

        self.wait_for_handover(epoch).await?;
        self.hand_over(epoch).await
    }

    /// Waits while slaves copy the log of a member that could not save its epoch, until there is a
    /// successor or this member may lead again.
    ///
    /// If no slave connects, the wait ends after the election timeout. The resignation that follows
    /// tells the controller that the group is stuck.
    async fn let_slaves_copy(&mut self) -> Option<()> {
        let node = self.ha_context;
        let broker = &node.broker;
        let deadline = Instant::now() + broker.node.settings.election_timeout.duration();
        let expects_slave = || Instant::now() < deadline || !broker.replicas.slaves().is_empty();

        while !self.has_successor() && !self.may_lead() && expects_slave() {
            self.unless_reassigned(sleep(HEARTBEAT_INTERVAL)).await?;
        }
        Some(())
    }

    /// Waits until the existing log is confirmed and the store accepts messages, or until there is
    /// a successor.
    ///
    /// This is like the first entry of a Raft leader: the existing messages must be confirmed
    /// before they become visible, and be in their queues before the next message gets an offset.
    async fn wait_log_confirmed(&mut self, epoch: u64) -> Option<()> {
        let node = self.ha_context;
        let failover = self.failover;
        let store = &node.broker.store;
        let epoch_start = store.written_offset();
        let is_confirmed = || {
            let marks = failover.with_slaves(epoch, |_| ());
            marks.is_some_and(|((), marks)| marks.confirm_offset >= epoch_start)
                && store.open_gate(epoch).is_ok()
        };

        let mut pause = POLL_INTERVAL;
        while !self.has_successor() && !is_confirmed() {
            self.unless_reassigned(sleep(pause)).await?;
            pause = (pause + POLL_INTERVAL).min(HEARTBEAT_INTERVAL);
        }
        Some(())
    }

    /// Waits until there is a successor, and the slaves have nearly the whole log.
    async fn wait_for_handover(&mut self, epoch: u64) -> Option<()> {
        let failover = self.failover;
        loop {
            while !self.has_successor() {
                self.unless_reassigned(failover.state_refreshed.notified())
                    .await?;
            }

            // Let the slaves copy the log up to its current end. Messages are still accepted
            // meanwhile, so that a stuck slave does not block producers.
            let end = self.ha_context.broker.store.written_offset();
            while self.has_successor() && !failover.member().is_replicated(epoch, end) {
                self.unless_reassigned(sleep(POLL_INTERVAL)).await?;
            }
            if self.has_successor() {
                return Some(());
            }
        }
    }

    /// Begins an epoch on the member that was elected for it: drops a partial last record, syncs
    /// the log, saves the epoch, and lets slaves connect.
    ///
    /// A member with a full disk is elected only if no other member has the whole log. So it lets
    /// slaves connect even if it fails to save the epoch, and the outcome is then
    /// [`BeginMasterEpochOutcome::Unsaved`].
    async fn begin_epoch(&self, epoch: u64) -> Result<BeginMasterEpochOutcome, ReplicationError> {
        slave::wait_persisted(self.ha_context).await?;

        // Make the log end with a whole record, and sync it. The result is the range of the log, or
        // `None` if the sync times out.
        let flush = self.with_store(|store| {
            store.hold_confirm();
            store.follow_log()?;
            let end = store.last_record_end()?;
            if end < store.written_offset() {
                store.truncate_to(end)?;
            }
            let is_synced = store.wait_flushed(end, FLUSH_TIMEOUT);
            Ok(is_synced.then(|| store.min_phy_offset()..end))
        });
        let log_range = flush.await?.ok_or(ReplicationError::FlushTimeout)?;

        // Add the epoch to the member's history. This fails if the assignment has changed.
        let failover = self.failover;
        if !failover.member().begin_epoch(epoch, log_range) {
            failover.refresh();
            return Ok(BeginMasterEpochOutcome::Reassigned);
        }

        // Lead if the epoch is saved. If it is not, lead only to let slaves copy the log: the
        // member must be unfit to serve (its disk is full), and its log id must survive a restart.
        let save_result = failover.save().await;
        if save_result.is_ok() || (!self.may_lead() && failover.is_log_id_saved().await) {
            failover.member().lead(epoch, failover.now());
        }
        failover.refresh();

        let accepts_slaves = failover.member().leading_epoch() == Some(epoch);
        match save_result {
            Ok(()) => Ok(BeginMasterEpochOutcome::Saved),
            Err(error) if accepts_slaves => Ok(BeginMasterEpochOutcome::Unsaved(error)),
            Err(error) => Err(error.into()),
        }
    }

    /// Gives the broker the master role for this epoch, unless the epoch ends meanwhile.
    async fn serve(&self, epoch: u64) {
        let broker = &self.ha_context.broker;
        let blocking_broker = Arc::clone(broker);
        let election_reason = self
            .failover
            .member()
            .state()
            .map(|state| state.election.reason);

        let prepare = move || {
            // Only a clean election guarantees that this log has every acknowledged message. After
            // any other, consumers may have read past its end, so mark its tail as lost.
            let is_clean_election = election_reason.is_some_and(|reason| reason.is_clean());
            if !is_clean_election && !super::divergence::is_empty(&blocking_broker.store) {
                blocking_broker.store.mark_lost_tail();
            }
            Leadership::of(&blocking_broker).prepare()
        };

        // Preparing may block. If it panics, pass the panic on: that ends the heartbeats too, so
        // that another member is elected.
        let prepared = spawn_blocking(prepare)
            .await
            .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));

        // The epoch may have ended during the preparation.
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

    /// Hands the master role over: stops accepting requests, lets the slaves copy the rest of the
    /// log, including the last consumer offsets, and resigns. Returns `None` if the assignment
    /// changes first.
    ///
    /// The resignation waits until each slave has either copied the log or left the in-sync set. If
    /// all have left it, this member may be elected again.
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

        // Write the last offsets to the log, close the gate so that nothing more is appended, and
        // wait until the whole log is confirmed and all send requests are answered.
        let drain = async {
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
        // Limit the wait, because a disk that is full or hangs may never write the rest of the log.
        // The messages in that part are then not acknowledged.
        let limit = broker.node.settings.election_timeout.duration() / 2;
        let drain_result = self.unless_reassigned(timeout(limit, drain)).await?;
        if drain_result.is_err() {
            tracing::warn!("the end of the log is not confirmed yet: the handover takes longer");

            // The drain may have timed out before it closed the gate.
            broker.store.close_gate();
        }

        // Resigning fails while a member that could be elected lacks part of the log.
        while !failover.resign(epoch) {
            self.unless_reassigned(sleep(POLL_INTERVAL)).await?;
        }
        Some(())
    }

    async fn step_down(&self) {
        let broker = &self.ha_context.broker;
        broker.store.close_gate();
        broker.store.hold_confirm();
        // A former master becomes a slave at once, because all of its visible messages are
        // confirmed.
        Leadership::of(broker).step_down(RoleAfterStepDown::Slave(self.broker_id()), 0);
        self.failover.refresh();
    }

    /// Copies the master's log, and reconnects with exponential backoff whenever the connection
    /// ends. Returns only when the assignment changes, and then returns `None`.
    async fn follow(&mut self, epoch: u64, master: &ReplicaAddresses) -> Option<()> {
        let node = self.ha_context;
        let failover = self.failover;
        let ha_client = &node.broker.ha_client;
        ha_client.set_disconnected("a new master was elected".to_owned());

        let mut retry_delay = FIRST_RETRY_DELAY;
        let mut outage_started_at = Instant::now();
        let mut log_throttle = LogThrottle::default();
        loop {
            let previous_end = node.broker.store.appended_offset();
            let attempt_started_at = Instant::now();

            // Follow the master until the connection ends. It counts as having worked if it was
            // established, and either delivered data or stayed open for a while.
            let outcome = self.follow_once(epoch, master).await;
            let was_working = ha_client.status().connected
                && (node.broker.store.appended_offset() > previous_end
                    || attempt_started_at.elapsed() > MAX_RETRY_DELAY);
            let Some(error) = outcome else {
                ha_client.set_disconnected(ReplicationError::EpochEnded.to_string());
                return None;
            };

            // The end of a working connection starts a new outage. Failed attempts are logged only
            // once that outage has lasted for a while.
            let is_refused = matches!(error, ReplicationError::MasterRefused(_));
            let reason = error.to_string();
            if was_working {
                tracing::info!(epoch, reason, "the connection to the master has ended");
                retry_delay = FIRST_RETRY_DELAY;
                outage_started_at = Instant::now();
                log_throttle = LogThrottle::default();
            } else if outage_started_at.elapsed() > QUIET_OUTAGE
                && log_throttle.record_failure(Instant::now(), &reason)
            {
                let master = &master.for_brokers;
                tracing::warn!(epoch, master, reason, "not following the master");
            }

            ha_client.set_disconnected(reason);
            failover.member().master_disconnected(epoch, is_refused);
            if retry_delay < MAX_RETRY_DELAY {
                // Report the first few failures at once. The controller may know a newer master, or
                // may be waiting for this report to elect one.
                failover.report_now();
            }

            self.unless_reassigned(sleep(retry_delay)).await?;
            retry_delay = (retry_delay * 2).min(MAX_RETRY_DELAY);
        }
    }

    /// Connects to the master once, aligns this broker's log with the master's, and copies the
    /// rest. Returns the error that ended the attempt, or `None` if the assignment has changed.
    async fn follow_once(
        &mut self,
        epoch: u64,
        master: &ReplicaAddresses,
    ) -> Option<ReplicationError> {
        let node = self.ha_context;
        let failover = self.failover;
        let broker = &node.broker;
        let address = &master.for_brokers;

        let request = peer::fetch_elected_master_info(&node.client, address, epoch);
        let info = match self.unless_reassigned(request).await? {
            Ok(info) => info,
            Err(error) => return Some(error),
        };

        // Aligning changes the log, so a new assignment must not cancel it.
        let align_result = self.align(address, &info).await;

        // Copying may be cancelled at any time. Meanwhile `poll_master_end` keeps asking for the
        // end of the master's log, and never returns.
        let copy = async {
            align_result?;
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
                copy_result = slave::copy(node, &mut stream, start, None) => copy_result,
                () = slave::poll_master_end(node, Some(address), true) => Ok(()),
            }
        };

        // Copying ends without an error only if the master has closed the connection.
        let copy_result: Result<(), ReplicationError> = self.unless_reassigned(copy).await?;
        match copy_result {
            Ok(()) => Some(ReplicationError::ClosedByMaster),
            Err(error) => Some(error),
        }
    }

    /// Truncates this broker's log to a prefix of the master's log, and adopts the master's epochs.
    async fn align(
        &self,
        address: &str,
        info: &PeerReplicationInfo,
    ) -> Result<(), ReplicationError> {
        let node = self.ha_context;
        let failover = self.failover;
        let broker = &node.broker;
        slave::check_identity(node, address, info)?;
        failover
            .member()
            .master_answered(info.epochs.highest(), failover.now());

        // Bring the log to rest: persist what was received, and switch the store to following.
        let priority = store::AppendPriority::Essential;
        broker.store.check_writable(priority, || 0)?;
        slave::wait_persisted(node).await?;
        broker.store.hold_confirm();
        self.with_store(MessageStore::follow_log).await?;

        // Find the end of the common prefix from the epochs, and save a copy of the bytes after it.
        // If the epochs cannot tell, keep the whole log until the checksums are compared below.
        let log_start = broker.store.min_phy_offset();
        let log_end = broker.store.written_offset();
        let common_end = failover
            .member()
            .common_end(log_end, &info.epochs, info.written_offset)
            .unwrap_or(log_end)
            .max(log_start);
        if common_end < log_end {
            failover.keep_truncated(common_end..log_end).await;
        }

        // The whole log is discarded if the truncation would remove the deletion of a topic. That
        // removes confirmed messages too, so this member must not be elected until it has copied
        // them again.
        let kept_end = slave::kept_end(node, common_end);
        if kept_end < common_end {
            failover.distrust().await?;
        }
        if kept_end < log_end {
            broker
                .ha_client
                .update(|ha_client| ha_client.truncated_bytes += log_end - kept_end);
            self.with_store(move |store| store.truncate_to(kept_end))
                .await?;
        }

        // An empty log is copied from the start, which also rebuilds the queues of deleted topics.
        if kept_end == log_start {
            broker.state_log.forget_deleted_queues();
        }

        // Verify the result by checksums. If the logs have common epochs, one checksum is enough.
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
