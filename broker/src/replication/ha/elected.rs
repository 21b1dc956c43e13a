//! Makes this broker master or slave, as the controller assigns it ([`super::failover`]).
//!
//! Steps that change the log or this member's files are never cancelled. A cancelled step could
//! still be running when the next assignment begins.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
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

/// The interval at which a master checks on its slaves, both during a handover and at the beginning
/// of its epoch.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The timeout for flushing the log before a new epoch begins.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before the first retry to reach the master. It doubles with each further failure, up
/// to [`MAX_RETRY_DELAY`].
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(5);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(200);
/// A slave logs that it has no master only after this long. Shorter outages are normal during an
/// election.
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

/// Carries out one role that the controller has assigned to this member. Where a method returns an
/// `Option`, `None` means that the assignment has changed.
struct AssignmentRunner<'a> {
    ha_context: &'a HaContext,
    failover: &'a FailoverService,
    role_changes: &'a mut watch::Receiver<AssignedReplicaRole>,
}

impl AssignmentRunner<'_> {
    fn broker_id(&self) -> i64 {
        i64::try_from(self.failover.member().id()).unwrap_or(i64::MAX)
    }

    fn is_fit_to_serve(&self) -> bool {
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

    /// Makes this member of the broker group serve as the master of `epoch`. Once another member is
    /// chosen as its *successor*, hands the master role over and resigns.
    ///
    /// Returns `Some(())` once this member has resigned. Returns `None` if the controller first
    /// gives this member another *assignment*, that is, another role or epoch. Each `?` below is
    /// such an early return.
    async fn lead(&mut self, epoch: u64) -> Option<()> {
        match self.begin_epoch(epoch).await {
            Ok(BeginMasterEpochOutcome::Saved) => {}
            Ok(BeginMasterEpochOutcome::Unsaved(reason)) => {
                tracing::warn!(epoch, %reason, "cannot begin to serve as master");

                // The epoch could not be saved to disk, so this member must not accept messages.
                // But this member may have the only complete log. Let the slaves copy that log, so
                // that one of them can take over.
                self.let_slaves_copy().await?;
                return self.hand_over(epoch).await;
            }
            Ok(BeginMasterEpochOutcome::Reassigned) => return None,
            Err(reason) => {
                tracing::warn!(epoch, %reason, "cannot begin to serve as master");
                // Do nothing until the assignment changes. That will happen, because a member that
                // has not begun its epoch resigns after a timeout.
                return self.unless_reassigned(std::future::pending()).await;
            }
        }

        // Wait until the slaves have confirmed the existing log, or until a successor is chosen.
        self.wait_log_confirmed(epoch).await?;

        // If the log was confirmed, the wait has opened the store's *gate*, so the store accepts
        // appends. If a successor was chosen first, the gate is still closed, and this member hands
        // over without ever serving.
        if self.ha_context.broker.store.gate_is_open() {
            self.serve(epoch).await;
        }

        self.wait_for_handover(epoch).await?;
        self.hand_over(epoch).await
    }

    /// Gives slaves time to copy the log after this member has failed to save its epoch. Waits
    /// until another member is to take over as master, or until this member may lead again.
    ///
    /// If no slave connects, the wait ends after the election timeout. This member then resigns,
    /// which tells the controller that the group is stuck.
    async fn let_slaves_copy(&mut self) -> Option<()> {
        let node = self.ha_context;
        let broker = &node.broker;
        let deadline = Instant::now() + broker.node.settings.election_timeout.duration();
        let expects_slave = || Instant::now() < deadline || !broker.replicas.slaves().is_empty();

        while !self.has_successor() && !self.is_fit_to_serve() && expects_slave() {
            self.unless_reassigned(sleep(HEARTBEAT_INTERVAL)).await?;
        }
        Some(())
    }

    /// Waits until the existing log is confirmed and the store accepts messages. The wait also ends
    /// if another member is to take over as master.
    ///
    /// The existing messages must be confirmed before they become visible. They must also be in
    /// their queues before a new message gets a queue offset. A new Raft leader waits in the same
    /// way until its first entry is committed.
    async fn wait_log_confirmed(&mut self, epoch: u64) -> Option<()> {
        let node = self.ha_context;
        let failover = self.failover;
        let store = &node.broker.store;
        let epoch_start = store.written_offset();
        let is_confirmed = || {
            let marks = failover.update_slave_tracker(epoch, |_| ());
            marks.is_some_and(|((), marks)| marks.confirm_offset >= epoch_start)
        };

        let mut pause = POLL_INTERVAL;
        while !self.has_successor() {
            // Opening the gate makes the store accept messages. It fails until the existing
            // messages are in their queues.
            if is_confirmed() && store.open_gate(epoch).is_ok() {
                break;
            }

            self.unless_reassigned(sleep(pause)).await?;
            pause = (pause + POLL_INTERVAL).min(HEARTBEAT_INTERVAL);
        }
        Some(())
    }

    /// Waits until this master can hand its role over: a successor has been chosen, and the slaves
    /// have nearly the whole log.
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

            // The successor may have been withdrawn during the copy. In that case, start over.
            if self.has_successor() {
                return Some(());
            }
        }
    }

    /// Begins an epoch in which this member is the elected master: removes a partial record from
    /// the end of the log, syncs the log, saves the epoch, and lets slaves connect.
    ///
    /// Saving the epoch can fail because the disk is full. But a member with a full disk is elected
    /// only if no other member has the whole log. So this function then still lets slaves connect
    /// and copy the log, and returns [`BeginMasterEpochOutcome::Unsaved`].
    async fn begin_epoch(&self, epoch: u64) -> Result<BeginMasterEpochOutcome, ReplicationError> {
        // First write what this member has received from the previous master.
        slave::wait_persisted(self.ha_context).await?;

        // Make the log end with a whole record, and sync the log. The closure returns the range of
        // positions in the log, or `None` if the sync times out.
        let trim_and_sync = self.with_store(|store| {
            store.cap_confirm_at_log_end();
            store.start_dispatching_from_log()?;
            let end = store.last_record_end()?;
            if end < store.written_offset() {
                store.truncate_to(end)?;
            }
            let is_synced = store.wait_flushed(end, FLUSH_TIMEOUT);
            Ok(is_synced.then(|| store.min_phy_offset()..end))
        });
        let log_range = trim_and_sync.await?.ok_or(ReplicationError::FlushTimeout)?;

        // Add the epoch to the member's epoch history. This fails if the controller has meanwhile
        // assigned this member another role or epoch.
        let failover = self.failover;
        if !failover.member().begin_epoch(epoch, log_range) {
            failover.publish_member_state();
            return Ok(BeginMasterEpochOutcome::Reassigned);
        }

        // Save the epoch, and call `lead`, which lets slaves connect. If the save fails, slaves may
        // connect only if both of these hold:
        //
        // - This member reports itself as unfit to serve, as it does when its disk is full.
        // - The id that identifies this log was saved earlier, so a restart would not change that
        //   id.
        let save_result = failover.save().await;
        let may_accept_slaves =
            save_result.is_ok() || (!self.is_fit_to_serve() && failover.is_log_id_saved().await);
        if may_accept_slaves {
            failover.member().lead(epoch, failover.now());
        }
        failover.publish_member_state();

        // Return `Unsaved` only if `lead` has let slaves connect despite the failed save. Any other
        // failed save is an error.
        let is_leading = failover.member().leading_epoch() == Some(epoch);
        match save_result {
            Ok(()) => Ok(BeginMasterEpochOutcome::Saved),
            Err(error) if is_leading => Ok(BeginMasterEpochOutcome::Unsaved(error)),
            Err(error) => Err(error.into()),
        }
    }

    /// Makes the broker start serving as the master of `epoch`. First prepares the broker for that
    /// role, and then gives it the role, unless the epoch has ended during the preparation.
    async fn serve(&self, epoch: u64) {
        let broker = &self.ha_context.broker;
        let broker_for_thread = Arc::clone(broker);
        let election_reason = self
            .failover
            .member()
            .state()
            .map(|state| state.election.reason);

        let prepare = move || {
            // An election is *clean* if it guarantees that the new master has every acknowledged
            // message. After any other election, consumers may already have read messages that this
            // log lacks. So record that the tail of the log may be lost, unless the log is empty.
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

    /// Hands this member's master role over: stops accepting requests, lets the slaves copy the
    /// rest of the log, and resigns. Returns `Some(())` after the resignation, or `None` if the
    /// controller first assigns this member another role or epoch.
    ///
    /// The controller elects the next master from the *in-sync set*. So the resignation waits until
    /// each slave has either copied the whole log or left that set. If all slaves have left the
    /// set, the controller may elect this member again.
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

        // `drain_appends` closes the store's *gate*, so that new appends are refused. It then waits
        // until the earlier appends are confirmed. Limit that wait, because a full or hanging disk
        // may never write the rest of the log. After a timeout, the unwritten messages are not
        // acknowledged.
        let drain_timeout = broker.node.settings.election_timeout.duration() / 2;
        let drain_result = self
            .unless_reassigned(timeout(drain_timeout, drain_appends(broker)))
            .await?;
        if drain_result.is_err() {
            tracing::warn!("the end of the log is not confirmed yet: the handover takes longer");

            // The drain may have timed out before it closed the gate.
            broker.store.close_gate();
        }

        // `resign` returns false while a member that could be elected lacks part of the log.
        while !failover.resign(epoch) {
            self.unless_reassigned(sleep(POLL_INTERVAL)).await?;
        }
        Some(())
    }

    async fn step_down(&self) {
        let broker = &self.ha_context.broker;
        broker.store.close_gate();
        broker.store.cap_confirm_at_log_end();
        // A former master can serve as a slave at once. It need not wait for the new master to
        // confirm its log, because all messages that its consumers can see are confirmed already.
        Leadership::of(broker).step_down(RoleAfterStepDown::Slave(self.broker_id()), 0);
        self.failover.publish_member_state();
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

            // An *outage* is the time without a working connection. If this connection was working,
            // a new outage starts now. Otherwise the outage continues, and the failed attempt is
            // logged only if the outage has lasted longer than `QUIET_OUTAGE`.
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
            let is_refused = matches!(error, ReplicationError::MasterRefused(_));
            failover.member().master_disconnected(epoch, is_refused);

            // Report the first few failures of an outage to the controller at once. The controller
            // may know a newer master, or may need this report before it elects a new master.
            let is_early_in_outage = retry_delay < MAX_RETRY_DELAY;
            if is_early_in_outage {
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
        let master_address = &master.for_brokers;

        let request = peer::fetch_elected_master_info(&context.client, master_address, epoch);
        let master_info = match self.unless_reassigned(request).await {
            Some(Ok(master_info)) => master_info,
            Some(Err(error)) => return FollowAttemptEnd::Failed(error),
            None => return FollowAttemptEnd::Reassigned,
        };

        // Aligning the log with the master's log may truncate it, and must not be cancelled
        // halfway. So this step runs outside of `unless_reassigned`.
        let align_result = self
            .align_log_with_master(master_address, &master_info)
            .await;

        let copy = async {
            align_result?;
            copy_master_log(context, failover, epoch, master, &master_info).await
        };
        match self.unless_reassigned(copy).await {
            Some(Ok(())) => FollowAttemptEnd::Failed(ReplicationError::ClosedByMaster),
            Some(Err(error)) => FollowAttemptEnd::Failed(error),
            None => FollowAttemptEnd::Reassigned,
        }
    }

    /// Prepares this broker to follow a master. After an election, this broker's log may end with
    /// records that the master does not have. So this function truncates the log to a prefix of the
    /// master's log, and adopts the master's epoch history (where in the log each epoch begins).
    ///
    /// `master_info` is what the master at `master_address` has reported about its log.
    async fn align_log_with_master(
        &self,
        master_address: &str,
        master_info: &PeerReplicationInfo,
    ) -> Result<(), ReplicationError> {
        let context = self.ha_context;
        let failover = self.failover;
        let broker = &context.broker;
        slave::check_identity(context, master_address, master_info)?;

        // The master has responded, so this member must not consider it lost.
        failover
            .member()
            .master_answered(master_info.epochs.highest(), failover.now());

        // Fail if the store cannot be written. The priority `Essential` may use the disk's reserved
        // space, so a full disk is no error until that space is used up too.
        let priority = store::AppendPriority::Essential;
        let bytes_to_append = || 0;
        broker.store.check_writable(priority, bytes_to_append)?;

        // Make sure that the log no longer changes: write what was received from the previous
        // master, and switch the store to follower mode.
        slave::wait_persisted(context).await?;
        broker.store.cap_confirm_at_log_end();
        self.with_store(MessageStore::start_dispatching_from_log)
            .await?;

        // Compare the two epoch histories to find `common_end`, the position at which the logs
        // diverge. If the histories cannot be compared, assume that the whole log is common. The
        // checksum comparison further below verifies the result.
        let log_start = broker.store.min_phy_offset();
        let log_end = broker.store.written_offset();
        let common_end = failover
            .member()
            .common_end(log_end, &master_info.epochs, master_info.written_offset)
            .unwrap_or(log_end)
            .max(log_start);

        self.discard_diverged_tail(master_address, master_info, log_start..log_end, common_end)
            .await?;

        // Verify by checksums that the remaining log is a prefix of the master's log, and truncate
        // further if it is not.
        slave::align_by_checksums(context, master_address, master_info).await?;

        // The two logs now agree, so adopt the master's history. Also reset
        // `is_master_log_unrelated`, which an earlier attempt may have set.
        if !failover.member().adopt(master_info.epochs.clone()) {
            return Err(ReplicationError::EpochEnded);
        }
        broker
            .ha_client
            .update(|ha_client| ha_client.is_master_log_unrelated = Some(false));
        Ok(failover.save().await?)
    }

    /// Truncates this broker's log, which covers `log_range`, so that nothing is left after
    /// `common_end`. That is the position at which the log diverges from the master's.
    async fn discard_diverged_tail(
        &self,
        master_address: &str,
        master_info: &PeerReplicationInfo,
        log_range: std::ops::Range<u64>,
        common_end: u64,
    ) -> Result<(), ReplicationError> {
        let context = self.ha_context;
        let failover = self.failover;
        let broker = &context.broker;

        // Keep the log up to `common_end`, unless the rest records the deletion of a topic. The
        // master still has that topic, and this broker can rebuild the topic's queues only by
        // copying the master's whole log. In that case, `kept_end` is the start of the log.
        let kept_end =
            slave::safe_truncation_point(context, master_address, master_info, common_end).await?;

        // The part after `common_end` will be truncated. Save that part in a separate file first,
        // so that an administrator can recover its messages.
        if common_end < log_range.end {
            failover
                .save_copy_before_truncation(common_end..log_range.end)
                .await;
        }

        // Discarding the whole log also discards confirmed messages. The mark *untrusted* keeps
        // this broker from being elected until it has copied those messages again.
        if kept_end < common_end {
            failover.mark_log_untrusted().await?;
        }

        if kept_end < log_range.end {
            broker
                .ha_client
                .update(|ha_client| ha_client.truncated_bytes += log_range.end - kept_end);
            self.with_store(move |store| store.truncate_to(kept_end))
                .await?;
        }

        // `state_log` remembers that topic deletions have removed queues. If the log is empty now,
        // that note is obsolete, because copying the master's log from the start rebuilds all
        // queues.
        if kept_end == log_range.start {
            broker.state_log.forget_deleted_queues();
        }
        Ok(())
    }
}

/// Drains the broker: appends the latest consumer offsets to the log, and closes the store's gate,
/// so that nothing more is appended. Then waits until the whole log is confirmed and all send
/// requests are answered.
async fn drain_appends(broker: &BrokerState) {
    let state_log = Arc::clone(&broker.state_log);
    let _ = spawn_blocking(move || state_log.tick()).await;
    broker.store.close_gate();
    broker.store.drive();
    while broker.store.confirm_offset() < broker.store.appended_offset()
        || broker.pending_send_acks.waiting() > 0
    {
        sleep(POLL_INTERVAL).await;
    }
}

/// Connects to the master of `epoch` and copies its log. Ends without an error only if the master
/// has closed the connection. May be cancelled at any time.
async fn copy_master_log(
    context: &HaContext,
    failover: &FailoverService,
    epoch: u64,
    master: &ReplicaAddresses,
    master_info: &PeerReplicationInfo,
) -> Result<(), ReplicationError> {
    let broker = &context.broker;
    let master_address = &master.for_brokers;

    // In controller mode, the master is always a RocketCluster broker, never an Apache broker.
    let is_rocketcluster = true;
    let mut stream = slave::connect(context, &master.replication, is_rocketcluster).await?;
    let start = HaStreamStartPosition::Member(ReplicaHandshake {
        master_epoch: epoch,
        replica_id: failover.member().id(),
        max_phy_offset: broker.store.appended_offset(),
    });
    slave::record_connection(context, &master.replication, is_rocketcluster);
    broker
        .ha_client
        .update(|ha_client| ha_client.master_max_offset = Some(master_info.written_offset));

    // The copy has no end position. While the copy runs, `poll_master_end` measures the lag by
    // repeatedly asking where the master's log ends. `poll_master_end` never returns, so only the
    // copy can end the `select!`.
    let copy_until = None;
    tokio::select! {
        copy_result = slave::copy(context, &mut stream, start, copy_until) => copy_result,
        () = slave::poll_master_end(context, Some(master_address), is_rocketcluster) => Ok(()),
    }
}
