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
            AssignedReplicaRole::Follow(epoch, master) => runner.follow(*epoch, master).await,
        }
    }
}

/// The result of an elected member's attempt to begin its epoch.
enum BeginMasterEpochOutcome {
    /// The epoch is on disk, so the member may append to it.
    Saved,
    /// The epoch could not be written to disk. Slaves may copy the log, but the member must not
    /// append records in this epoch.
    Unsaved(io::Error),
    /// The member has got another assignment meanwhile.
    Reassigned,
}

/// Why one attempt to follow the master has ended.
enum FollowAttemptEnd {
    /// The connection could not be established, or has ended.
    Failed(ReplicationError),
    /// The controller has given the member another assignment.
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

    /// Serves as the master of `epoch`, and then hands the master role over to a successor.
    ///
    /// Returns `Some(())` once this member has resigned. Returns `None` if the controller gives the
    /// member another assignment first; each `?` below is such an early return.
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
                // Do nothing until the assignment changes. A member that fails to begin its epoch
                // resigns after a timeout, which leads to a new assignment.
                return self.unless_reassigned(std::future::pending()).await;
            }
        }

        self.wait_log_confirmed(epoch).await?;

        // The store's gate, which admits appends, opens when the log is confirmed. If a successor
        // appeared before that, the gate is still closed, and this member hands over without ever
        // serving.
        if self.ha_context.broker.store.gate_is_open() {
            self.serve(epoch).await;
        }

        self.wait_for_handover(epoch).await?;
        self.hand_over(epoch).await
    }

    /// Gives slaves time to copy the log after this member has failed to save its epoch. Waits
    /// until there is a successor, or until this member may lead again.
    ///
    /// If no slave connects, the wait ends after the election timeout. This member then resigns,
    /// which tells the controller that the group is stuck.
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
    /// A new Raft leader waits for its first entry in the same way. The existing messages must be
    /// confirmed before they become visible. They must also be in their queues before a new message
    /// gets a queue offset.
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

    /// Begins an epoch in which this member is the elected master: removes a partial record from
    /// the end of the log, syncs the log, saves the epoch, and lets slaves connect.
    ///
    /// Saving the epoch can fail because the disk is full. A member with a full disk is elected
    /// only if no other member has the whole log. So the member still lets slaves connect and copy
    /// the log, and returns [`BeginMasterEpochOutcome::Unsaved`].
    async fn begin_epoch(&self, epoch: u64) -> Result<BeginMasterEpochOutcome, ReplicationError> {
        slave::wait_persisted(self.ha_context).await?;

        // Make the log end with a whole record, and sync the log. The closure returns the range of
        // positions in the log, or `None` if the sync times out.
        let trim_and_sync = self.with_store(|store| {
            store.hold_confirm();
            store.follow_log()?;
            let end = store.last_record_end()?;
            if end < store.written_offset() {
                store.truncate_to(end)?;
            }
            let is_synced = store.wait_flushed(end, FLUSH_TIMEOUT);
            Ok(is_synced.then(|| store.min_phy_offset()..end))
        });
        let log_range = trim_and_sync.await?.ok_or(ReplicationError::FlushTimeout)?;

        // Add the epoch to the member's history. This fails if the assignment has changed.
        let failover = self.failover;
        if !failover.member().begin_epoch(epoch, log_range) {
            failover.refresh();
            return Ok(BeginMasterEpochOutcome::Reassigned);
        }

        // Start leading, which lets slaves connect. If the epoch could not be saved, lead only so
        // that slaves can copy the log. That requires a member that is unfit to serve clients (its
        // disk is full), and whose log id is already saved.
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
        let broker_for_thread = Arc::clone(broker);
        let election_reason = self
            .failover
            .member()
            .state()
            .map(|state| state.election.reason);

        let prepare = move || {
            // Only a clean election guarantees that this log has every acknowledged message. After
            // an unclean election, consumers may already have read messages that this log lacks. So
            // record that the tail of the log may be lost.
            let is_clean_election = election_reason.is_some_and(|reason| reason.is_clean());
            if !is_clean_election && !super::divergence::is_empty(&broker_for_thread.store) {
                broker_for_thread.store.mark_lost_tail();
            }
            Leadership::of(&broker_for_thread).prepare()
        };

        // `prepare` may block, so it runs on another thread. If it panics, resume the panic here.
        // The panic also ends this member's heartbeats, so the controller elects another member.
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
    /// log, and resigns. Returns `Some(())` after the resignation, or `None` if the controller
    /// gives this member another assignment first.
    ///
    /// The resignation waits until each slave has either copied the log or left the in-sync set. If
    /// all slaves have left the set, this member may be elected again.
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

        // Drain the broker. First append the latest consumer offsets to the log (`tick`). Then
        // close the store's gate, so that nothing more is appended. Finally wait until the whole
        // log is confirmed and all send requests are answered.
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
        // Limit the time of the drain, because a full or hanging disk may never write the rest of
        // the log. The unwritten messages are then not acknowledged.
        let drain_timeout = broker.node.settings.election_timeout.duration() / 2;
        let drain_result = self
            .unless_reassigned(timeout(drain_timeout, drain))
            .await?;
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
    /// ends. Returns only when the controller gives this member another assignment.
    async fn follow(&mut self, epoch: u64, master: &ReplicaAddresses) {
        let context = self.ha_context;
        let failover = self.failover;
        let ha_client = &context.broker.ha_client;
        ha_client.set_disconnected("a new master was elected".to_owned());

        let mut retry_delay = FIRST_RETRY_DELAY;
        let mut outage_started_at = Instant::now();
        let mut log_throttle = LogThrottle::default();
        loop {
            let log_end_before_attempt = context.broker.store.appended_offset();
            let attempt_started_at = Instant::now();

            // Follow the master until the connection ends. The connection counts as working if it
            // was established, and then either delivered data or stayed open for a while.
            let outcome = self.follow_once(epoch, master).await;
            let was_working = ha_client.status().connected
                && (context.broker.store.appended_offset() > log_end_before_attempt
                    || attempt_started_at.elapsed() > MAX_RETRY_DELAY);
            let FollowAttemptEnd::Failed(error) = outcome else {
                // The assignment has changed.
                ha_client.set_disconnected(ReplicationError::EpochEnded.to_string());
                return;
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
                // Report the first few failures to the controller at once. The controller may know
                // a newer master, or may need this report before it elects a new master.
                failover.report_now();
            }

            let is_reassigned = self.unless_reassigned(sleep(retry_delay)).await.is_none();
            if is_reassigned {
                return;
            }
            retry_delay = (retry_delay * 2).min(MAX_RETRY_DELAY);
        }
    }

    /// Connects to the master once, truncates this broker's log to a prefix of the master's log,
    /// and copies the rest of the master's log. Returns why the attempt has ended.
    async fn follow_once(&mut self, epoch: u64, master: &ReplicaAddresses) -> FollowAttemptEnd {
        let context = self.ha_context;
        let failover = self.failover;
        let broker = &context.broker;
        let master_address = &master.for_brokers;

        let request = peer::fetch_elected_master_info(&context.client, master_address, epoch);
        let master_info = match self.unless_reassigned(request).await {
            Some(Ok(master_info)) => master_info,
            Some(Err(error)) => return FollowAttemptEnd::Failed(error),
            None => return FollowAttemptEnd::Reassigned,
        };

        // `align` may truncate the log, so it runs outside of `unless_reassigned`, which could
        // cancel it halfway.
        let align_result = self.align(master_address, &master_info).await;

        // Copying may be cancelled at any time.
        let copy = async {
            align_result?;
            // An elected master is never an Apache broker.
            let is_rocketcluster = true;
            let mut stream = slave::connect(context, &master.replication, is_rocketcluster).await?;
            let start = HaStreamStartPosition::Member(ReplicaHandshake {
                master_epoch: epoch,
                replica_id: failover.member().id(),
                max_phy_offset: broker.store.appended_offset(),
            });
            // Copy without an end position.
            let copy_until = None;
            slave::record_connection(context, &master.replication, is_rocketcluster);
            broker
                .ha_client
                .update(|ha_client| ha_client.master_max_offset = Some(master_info.written_offset));

            // During the copy, `poll_master_end` keeps asking for the end of the master's log, to
            // measure the lag. It never returns.
            tokio::select! {
                copy_result = slave::copy(context, &mut stream, start, copy_until) => copy_result,
                () = slave::poll_master_end(context, Some(master_address), is_rocketcluster) => Ok(()),
            }
        };

        // Copying ends without an error only if the master has closed the connection.
        let copy_result: Option<Result<(), ReplicationError>> = self.unless_reassigned(copy).await;
        match copy_result {
            Some(Ok(())) => FollowAttemptEnd::Failed(ReplicationError::ClosedByMaster),
            Some(Err(error)) => FollowAttemptEnd::Failed(error),
            None => FollowAttemptEnd::Reassigned,
        }
    }

    /// Truncates this broker's log to a prefix of the master's log, and adopts the master's epoch
    /// history. `master_info` is what the master at `master_address` has reported about its log.
    async fn align(
        &self,
        master_address: &str,
        master_info: &PeerReplicationInfo,
    ) -> Result<(), ReplicationError> {
        let context = self.ha_context;
        let failover = self.failover;
        let broker = &context.broker;
        slave::check_identity(context, master_address, master_info)?;
        failover
            .member()
            .master_answered(master_info.epochs.highest(), failover.now());

        // Fail if the store cannot be written. A full disk is tolerated while its reserve has room.
        let priority = store::AppendPriority::Essential;
        let bytes_to_append = || 0;
        broker.store.check_writable(priority, bytes_to_append)?;

        // Make sure that the log no longer changes: write what was received from the previous
        // master, and switch the store to follower mode.
        slave::wait_persisted(context).await?;
        broker.store.hold_confirm();
        self.with_store(MessageStore::follow_log).await?;

        // Compare the two epoch histories to find where the logs diverge. If the histories do not
        // show that, keep the whole log for now; `slave::align` compares checksums below.
        let log_start = broker.store.min_phy_offset();
        let log_end = broker.store.written_offset();
        let common_end = failover
            .member()
            .common_end(log_end, &master_info.epochs, master_info.written_offset)
            .unwrap_or(log_end)
            .max(log_start);

        // Save the bytes that will be truncated to a file, for manual recovery.
        if common_end < log_end {
            failover.keep_truncated(common_end..log_end).await;
        }

        // Normally the log is kept up to `common_end`. But if the truncated part contains the
        // deletion of a topic, the whole log is discarded, because only a full copy rebuilds that
        // topic's queues. This member then lacks confirmed messages, and must not be elected until
        // it has copied them again.
        let kept_end = slave::kept_end(context, common_end);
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

        // If the log is empty now, it will be copied from the start. That also rebuilds the queues
        // of deleted topics, so forget that these queues were deleted.
        if kept_end == log_start {
            broker.state_log.forget_deleted_queues();
        }

        // Verify by checksums that the remaining log is a prefix of the master's log, and truncate
        // further if it is not.
        slave::align(context, master_address, master_info).await?;

        if !failover.member().adopt(master_info.epochs.clone()) {
            return Err(ReplicationError::EpochEnded);
        }
        broker
            .ha_client
            .update(|ha_client| ha_client.is_master_log_unrelated = Some(false));
        Ok(failover.save().await?)
    }
}
