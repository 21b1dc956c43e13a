//! Lets a master catch up with its slaves before it serves.
//!
//! A master may have lost the end of its log in a power cut. When it starts, it copies that part
//! back from a slave. It also copies the consumer offsets and the progress of delayed messages that
//! a slave has recorded meanwhile. Until the copying is done, the broker neither takes the master
//! role nor registers with the name servers. A master catches up in the same way after it was
//! frozen for so long that a slave may have acted as master in its place.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use admin::AdminClient;
use broker_core::BrokerState;
use broker_core::leadership::{Leadership, RoleAfterStepDown};
use broker_core::node::role::{ReplicaRole, RoleState};
use config::broker::{BrokerConfig, BrokerRole};
use futures::future::join_all;
use remoting::RemotingClient;
use runtime::task::spawn_blocking;
use store::{LastShutdown, MessageStore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::divergence::{self, CommitLogComparison, PeerLogClient, SlaveLogComparison, is_empty};
use super::error::ReplicationError;
use super::metadata_sync::MetadataSyncError;
use super::peer::{self, PeerReplicationInfo};
use super::protocol::HaStreamStartPosition;
use super::{
    AWAITS_REPAIR, HaContext, InSyncReplicaPolicy, TICK, metadata_sync, missing_log, slave,
};

/// The text that is written to the [marker file](marker_path) if the broker has started with an
/// empty volume.
const VOLUME_LOST: &[u8] = b"volume lost";
/// The minimum duration of the *lease* that a running master keeps renewing. If the lease expires,
/// the master assumes that its process was frozen, and steps down. A busy machine may pause a
/// process briefly, and the minimum keeps such a pause from ending the lease.
const MIN_LEASE: Duration = Duration::from_secs(3);
/// The pause between two polls of the slaves.
const PAUSE: Duration = Duration::from_millis(300);
/// How long a master waits for its slaves if it has lost no messages, or if it is not a synchronous
/// master.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two checks whether a slave has connected.
const FOLLOW_PAUSE: Duration = Duration::from_millis(10);
/// The timeout of the request that asks a name server for the members of the broker group.
const NAMESRV_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a master must poll its slaves before it serves. Polling is needed even after a clean
/// shutdown, although the master then has all messages that it acknowledged. The master still lacks
/// the offsets that consumers committed to the slaves while it was down. Somebody may also have
/// restored an older copy of the master's volume.
pub(super) fn is_needed(config: &BrokerConfig, role: &RoleState) -> bool {
    role.role == ReplicaRole::Master
        && !config.enable_dleger_commit_log
        && !config.namesrv_addr.is_empty()
}

/// Whether acknowledged messages may be missing from this broker's store. This is also true for an
/// empty store, because the broker may have lost its volume.
pub(super) fn may_have_lost(config: &BrokerConfig, store: &MessageStore) -> bool {
    store.last_shutdown() == LastShutdown::PowerLost
        || is_empty(store)
        || marker_path(config).try_exists().unwrap_or(true)
}

/// The path of the marker file that records a possible loss of messages. The file exists from the
/// moment a loss is suspected until the master serves. The broker may be stopped during that time.
/// Without the marker file, its log would then look complete at the next start.
fn marker_path(config: &BrokerConfig) -> PathBuf {
    Path::new(&config.store_path_root_dir).join("unsettled")
}

/// Whether the broker has lost its volume, and with it its metadata. That is the case if the log
/// was empty at this start (`was_empty`), or at the earlier start that wrote the marker file.
/// Copying back a part of the log does not change the result.
fn is_volume_lost(config: &BrokerConfig, was_empty: bool) -> io::Result<bool> {
    if was_empty {
        return Ok(true);
    }
    match fs::read(marker_path(config)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        // The marker has no other content, so a corrupted text means the same as an intact one.
        text => Ok(!text?.is_empty()),
    }
}

/// If messages may be missing, records that in the [marker file](marker_path). Call this before any
/// step after which the log could look complete.
pub(super) fn write_marker(config: &BrokerConfig, store: &MessageStore) {
    if !may_have_lost(config, store) {
        return;
    }

    let disk = &**store.disk();
    let path = marker_path(config);
    let write_file = || -> io::Result<()> {
        // If an earlier start of the broker has already written the file, keep its content.
        let file = store::open_or_create(disk, &path)?;
        if is_empty(store) {
            store::write_all_at(disk, &file, VOLUME_LOST, 0)?;
        }
        disk.sync_all(&file)?;
        store::sync_parent_dir(disk, &path)
    };

    if let Err(error) = write_file() {
        tracing::warn!(path = %path.display(), %error, "a restart will not know that the end of the log may be missing");
    }
}

/// The result of one poll of the name servers and the slaves.
#[derive(Debug, Default)]
struct SlavePoll {
    name_server_answered: bool,
    registered_slaves: usize,
    responding_slaves: usize,
    /// The main addresses of the slaves that are RocketCluster brokers.
    rocketcluster_slaves: Vec<String>,
    /// The main addresses of the slaves that are Apache RocketMQ brokers.
    apache_slaves: Vec<String>,
    /// The RocketCluster slaves whose logs differ from this broker's log, or could not be compared
    /// with it. This broker does not copy the progress that these slaves have recorded. Their
    /// progress may refer to different records, so a broker that adopted it could skip records of
    /// its own log.
    diverged_slaves: Vec<String>,
    /// The main address and the response of the RocketCluster slave with the longest matching log.
    longest_log_slave: Option<(String, PeerReplicationInfo)>,
    has_log_comparison_error: bool,
    last_error: Option<ReplicationError>,
}

impl SlavePoll {
    /// Describes which responses this poll lacks. The text is used in log output and in the
    /// readiness message.
    fn summary(&self) -> String {
        let mut summary = match (self.name_server_answered, self.registered_slaves) {
            (false, _) => "no name server answered which slaves there are".to_owned(),
            (true, 0) => "no slave is registered".to_owned(),
            (true, count) => format!("{} of {count} slaves answer", self.responding_slaves),
        };
        if let Some(error) = &self.last_error {
            summary += &format!(" ({error})");
        }
        summary
    }

    /// Records how the log of the slave at `address` compares with this broker's log. The slave
    /// counts as responding unless the comparison has failed.
    fn record_comparison(&mut self, address: String, comparison: SlaveLogComparison) {
        match comparison {
            // An Apache slave cannot send its log back to the master, so the length of its log does
            // not matter.
            SlaveLogComparison::Apache => {
                self.responding_slaves += 1;
                self.apache_slaves.push(address);
            }
            SlaveLogComparison::Diverged => {
                self.responding_slaves += 1;
                self.rocketcluster_slaves.push(address.clone());
                self.diverged_slaves.push(address);
            }
            SlaveLogComparison::Matching(info) => {
                self.responding_slaves += 1;
                self.rocketcluster_slaves.push(address.clone());
                let is_longest = match &self.longest_log_slave {
                    Some((_, longest_so_far)) => {
                        info.confirm_offset > longest_so_far.confirm_offset
                    }
                    None => true,
                };
                if is_longest {
                    self.longest_log_slave = Some((address, *info));
                }
            }
            SlaveLogComparison::Unknown(error) => {
                tracing::warn!(address, %error, "cannot compare the log with that of a slave");

                // To be safe, treat the slave as diverged, so that its consumer offsets are not
                // copied to this broker.
                self.rocketcluster_slaves.push(address.clone());
                self.diverged_slaves.push(address);
                self.has_log_comparison_error = true;
                self.last_error = Some(error);
            }
        }
    }
}

/// Whether the responses of this poll allow the master to serve.
///
/// `may_lack_messages` says whether acknowledged messages may be missing. `may_be_new` says whether
/// the store is empty and no slave is expected. `is_sync` says whether this is a synchronous
/// master.
fn may_serve(poll: &SlavePoll, may_lack_messages: bool, may_be_new: bool, is_sync: bool) -> bool {
    if poll.responding_slaves > 0 {
        return true;
    }
    match (poll.name_server_answered, poll.registered_slaves) {
        // No slave is registered: either the group is new, or its slaves have lost power too and
        // are not up yet. Wait for slaves only if the group is not new, and this is a synchronous
        // master that may lack messages.
        (true, 0) => may_be_new || !(is_sync && may_lack_messages),
        // A slave that does not answer may have messages that are missing here.
        (true, _) => !may_lack_messages,

        // No name server answered, so it is unknown whether there are slaves.
        (false, _) => false,
    }
}

/// Makes this broker the master when it starts, and again each time it resumes after being frozen.
pub(super) async fn run(context: &HaContext) {
    let broker = &context.broker;
    let config = &broker.node.settings.raw_config;
    let role = RoleState::configured(config);
    if broker.node.role.current().role != ReplicaRole::Undecided || !is_needed(config, &role) {
        return;
    }

    let is_sync = config.broker_role == BrokerRole::SyncMaster;
    become_master(context, is_sync, may_have_lost(config, &broker.store)).await;

    // Keep renewing this master's *lease*, a deadline that passes only if this process is frozen.
    // After such a freeze, a slave may have acted as master in the meantime. So step down and catch
    // up again.
    loop {
        while broker
            .state_log
            .renew_lease(lease_duration(&broker.node.config()))
        {
            sleep(TICK).await;
        }
        tracing::warn!("this master was frozen: asking its slaves what they have done meanwhile");
        broker.node.allow_slaves(false);
        Leadership::of(broker).step_down(RoleAfterStepDown::Undecided, 0);
        become_master(context, is_sync, false).await;
    }
}

/// How long a master may be frozen before a slave may act as master in its place. Returns `None` if
/// the configuration never lets a slave do that.
fn lease_duration(config: &BrokerConfig) -> Option<Duration> {
    let timeout = u64::try_from(config.broker_not_active_timeout_millis).unwrap_or(0);
    (config.enable_slave_acting_master && config.enable_remote_escape)
        .then(|| Duration::from_millis(timeout).max(MIN_LEASE))
}

/// Catches up with the slaves, and then makes this broker master.
///
/// `is_sync` says whether this broker is a synchronous master. `may_lack_messages` says whether
/// acknowledged messages may be missing from its log.
pub(super) async fn become_master(context: &HaContext, is_sync: bool, may_lack_messages: bool) {
    let broker = &context.broker;
    let SlavePoll {
        rocketcluster_slaves,
        apache_slaves,
        diverged_slaves,
        ..
    } = CatchUp::new(context, is_sync, may_lack_messages)
        .run()
        .await;
    wait_for_repair(broker).await;

    // A slave may be acting as master in this broker's place. It must stop doing so before this
    // broker copies its progress.
    join_all(
        rocketcluster_slaves
            .iter()
            .map(|slave| peer::end_acting(&context.client, broker, slave)),
    )
    .await;
    let mut progress_sources = [rocketcluster_slaves.as_slice(), &apache_slaves].concat();
    progress_sources.retain(|slave| !diverged_slaves.contains(slave));
    metadata_sync::recover_offsets(broker, &context.client, &progress_sources).await;

    if is_sync && !rocketcluster_slaves.is_empty() {
        wait_for_replica(context, &rocketcluster_slaves).await;
    }
    start_serving(broker, may_lack_messages);
}

/// Why a master cannot copy its metadata back from a slave.
#[derive(Debug, thiserror::Error)]
enum MetadataRecoveryError {
    #[error("the file `unsettled` cannot be read: {0}")]
    Marker(io::Error),
    #[error("the tables of {address} cannot be copied: {error}")]
    Copy {
        address: String,
        error: MetadataSyncError,
    },
}

/// The first phase of [`become_master`], which polls the slaves and copies back the log and the
/// metadata that this broker lacks.
struct CatchUp<'a> {
    context: &'a HaContext,
    /// Whether this broker is a synchronous master.
    is_sync: bool,
    /// Whether acknowledged messages may be missing from this broker's log.
    may_lack_messages: bool,
    /// Whether the log was empty when the catch-up began.
    was_empty: bool,
    /// How long to wait for the slaves, counted from `waiting_since`.
    timeout: Duration,
    waiting_since: Instant,
    has_recovered_metadata: bool,
    has_logged_timeout: bool,
}

impl<'a> CatchUp<'a> {
    fn new(context: &'a HaContext, is_sync: bool, may_lack_messages: bool) -> Self {
        let config = &context.broker.node.settings.raw_config;
        let timeout = if is_sync && may_lack_messages {
            Duration::from_millis(u64::try_from(config.master_catch_up_timeout_ms).unwrap_or(0))
        } else {
            SHORT_TIMEOUT
        };

        Self {
            context,
            is_sync,
            may_lack_messages,
            was_empty: is_empty(&context.broker.store),
            timeout,
            waiting_since: Instant::now(),
            has_recovered_metadata: false,
            has_logged_timeout: false,
        }
    }

    /// Lets a starting master catch up with its slaves. The master may lack data that the slaves
    /// have, for example after a power cut.
    ///
    /// Polls the slaves and copies back their log and metadata, until this broker has caught up or
    /// may stop waiting. Returns the result of the last poll.
    async fn run(mut self) -> SlavePoll {
        let context = self.context;
        let config = &context.broker.node.settings.raw_config;
        loop {
            let poll = poll_slaves(context).await;
            let poll_summary = poll.summary();
            let has_enough_responses = self.has_enough_responses(&poll);
            let mut recovery_error = None;

            // The slave with the longest log may have data that this broker lacks. Copy that data
            // back: first the log, and then the metadata.
            if let Some((address, slave_info)) = &poll.longest_log_slave {
                match self.recover_log(address, slave_info).await {
                    // Poll again, because another slave may have even more.
                    Ok(copied_bytes) if copied_bytes > 0 => continue,
                    Ok(_) if has_enough_responses => {
                        let result = self.recover_metadata(address, slave_info).await;
                        recovery_error = result.err().map(|error| error.to_string());
                    }
                    // Too few slaves have responded so far, so do not copy the metadata yet.
                    Ok(_) => {}
                    Err(error) => {
                        recovery_error = Some(format!("{address} is ahead, but: {error}"))
                    }
                }
            }

            // If this broker started without its log, it has caught up only once it has the whole
            // log of a slave.
            let is_log_missing = self.is_log_missing(&poll);
            if has_enough_responses && recovery_error.is_none() && !is_log_missing {
                return poll;
            }

            // This broker has not caught up yet, and `problem` says why.
            let problem = recovery_error.unwrap_or(poll_summary);

            // After the timeout, serve anyway, unless that could lose messages. With the setting
            // `masterCatchUpGoOn`, serve even then.
            let has_timed_out = self.has_timed_out();
            let risks_data_loss = is_log_missing || self.may_lack_sync_messages();
            if has_timed_out && (!risks_data_loss || config.master_catch_up_go_on) {
                tracing::warn!(problem, "serving as master without an answer from a slave");
                return poll;
            }

            self.report_waiting(&problem, has_timed_out, is_log_missing);
            sleep(PAUSE).await;
        }
    }

    fn has_timed_out(&self) -> bool {
        self.waiting_since.elapsed() >= self.timeout
    }

    /// Whether this broker is a synchronous master that may have lost acknowledged messages. Such
    /// messages would now exist only on its slaves.
    fn may_lack_sync_messages(&self) -> bool {
        self.is_sync && self.may_lack_messages
    }

    /// Whether enough slaves have responded to this poll for the master to serve.
    fn has_enough_responses(&self, poll: &SlavePoll) -> bool {
        let total_replicas = self
            .context
            .broker
            .node
            .config()
            .total_replicas
            .unsigned_abs() as usize;

        // Until the timeout, wait for every slave that has not responded, or whose log could not be
        // compared with this broker's. Such a slave may have more messages than the others.
        let expected_slaves = poll.registered_slaves.max(total_replicas - 1);
        let lacks_responses =
            self.may_lack_sync_messages() && poll.responding_slaves < expected_slaves;
        if (lacks_responses || poll.has_log_comparison_error) && !self.has_timed_out() {
            return false;
        }

        let may_be_new = self.was_empty && total_replicas == 1;
        may_serve(poll, self.may_lack_messages, may_be_new, self.is_sync)
    }

    /// Copies the end of the log back from a slave, if that slave is ahead. Returns the number of
    /// copied bytes.
    async fn recover_log(
        &mut self,
        address: &str,
        info: &PeerReplicationInfo,
    ) -> Result<u64, ReplicationError> {
        let context = self.context;
        let previous_end = context.broker.store.written_offset();
        if info.confirm_offset <= previous_end {
            return Ok(0);
        }

        let result = recover_log_tail(context, address, info).await;

        // If the copy failed after making progress, restart the timeout. The master must not begin
        // to serve now, because the slave would then truncate the part of its log that has not been
        // copied yet.
        if result.is_err() && context.broker.store.written_offset() > previous_end {
            self.waiting_since = Instant::now();
        }
        result
    }

    /// Copies the metadata back from a slave. Does nothing if no metadata was lost, or if the
    /// metadata has been copied already.
    ///
    /// The master must not serve without its metadata, because the slaves would then replace their
    /// metadata with the master's empty state.
    async fn recover_metadata(
        &mut self,
        address: &str,
        info: &PeerReplicationInfo,
    ) -> Result<(), MetadataRecoveryError> {
        if !self.may_lack_messages || self.has_recovered_metadata {
            return Ok(());
        }

        let context = self.context;
        let broker = &context.broker;
        let was_volume_lost = is_volume_lost(&broker.node.settings.raw_config, self.was_empty)
            .map_err(MetadataRecoveryError::Marker)?;
        metadata_sync::recover_metadata(broker, &context.client, (address, info), was_volume_lost)
            .await
            .map_err(|error| MetadataRecoveryError::Copy {
                address: address.to_owned(),
                error,
            })?;

        self.has_recovered_metadata = true;
        Ok(())
    }

    /// Whether this broker started without its log and has not yet copied all of it back. Such a
    /// broker was allowed to start only because it can copy the log from a slave. So it must have
    /// that slave's whole log before it serves.
    fn is_log_missing(&self, poll: &SlavePoll) -> bool {
        let broker = &self.context.broker;
        let has_whole_copy = poll.longest_log_slave.as_ref().is_some_and(|(_, slave)| {
            !is_empty(&broker.store) && broker.store.written_offset() >= slave.confirm_offset
        });
        missing_log::is_copy_required(&broker.node.settings.raw_config) && !has_whole_copy
    }

    /// Publishes why the master is not ready. After the timeout, the reason includes the remedy,
    /// and is logged once.
    fn report_waiting(&mut self, problem: &str, has_timed_out: bool, is_log_missing: bool) {
        let mut reason = format!("waiting for a slave before serving as master: {problem}");
        if has_timed_out {
            reason += if is_log_missing {
                "; the commit log of this master was missing: it does not register until it has the whole log of a slave, \
                or until you set masterCatchUpGoOn=true to serve the log that it has now"
            } else {
                "; the last messages that this synchronous master acknowledged may be on its slaves only: \
                it does not register until a slave answers, or until you set masterCatchUpGoOn=true"
            };
            if !self.has_logged_timeout {
                self.has_logged_timeout = true;
                tracing::error!("{reason}");
            }
        }

        self.context.broker.node.set_catch_up_reason(Some(reason));
    }
}

/// Asks `slaves` to follow this master, and waits until one of them does. The slaves are known to
/// be up, so the wait is short. Without the wait, the first sends would be answered with
/// SLAVE_NOT_AVAILABLE.
async fn wait_for_replica(context: &HaContext, slaves: &[String]) {
    let broker = &context.broker;
    broker.node.allow_slaves(true);
    let reason = "waiting for a slave to connect";
    broker.node.set_catch_up_reason(Some(reason.to_owned()));
    for slave in slaves {
        peer::request_follow(&context.client, broker, slave).await;
    }

    let max_gap = InSyncReplicaPolicy::new(&broker.node.config()).max_gap_bytes;
    let started_at = Instant::now();
    while started_at.elapsed() < SHORT_TIMEOUT
        && !broker
            .replicas
            .available(broker.store.written_offset(), max_gap)
    {
        sleep(FOLLOW_PAUSE).await;
    }
}

/// Waits until the corrupted parts of the log that a master needs are repaired or given up, and
/// then loads the state from the log.
async fn wait_for_repair(broker: &Arc<BrokerState>) {
    if !broker.state_log.awaits_repair() {
        return;
    }

    tracing::warn!("not serving as master yet: {AWAITS_REPAIR}");
    broker
        .node
        .set_catch_up_reason(Some(AWAITS_REPAIR.to_owned()));
    while broker.state_log.awaits_repair() {
        sleep(PAUSE).await;
    }

    // The promotion reads the log again, and handles any error.
    let state_log = Arc::clone(&broker.state_log);
    let _ = spawn_blocking(move || state_log.catch_up()).await;
}

/// Removes the markers of the catch-up, and gives the broker the master role.
fn start_serving(broker: &BrokerState, may_lack_messages: bool) {
    let config = &broker.node.settings.raw_config;
    broker.node.set_catch_up_reason(None);
    if may_lack_messages && !is_empty(&broker.store) {
        // Record that the end of the log may still be missing, even after the catch-up. Messages
        // that no slave had received cannot be copied back, but consumers may already have read
        // them.
        broker.store.mark_lost_tail();
    }
    for path in [marker_path(config), missing_log::marker_path(config)] {
        if let Err(error) = broker.store.disk().remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove the marker, so the next start will wait for the slaves again");
        }
    }

    tracing::info!(end = broker.store.written_offset(), "serving as master");
    let leadership = Leadership::of(broker);
    let prepared = leadership.prepare();
    // Write the recovered progress to the log before taking the role: slaves discard their own
    // progress as soon as they see a master.
    broker.state_log.tick();
    leadership.lead(prepared, 0);
}

/// Asks the name servers for the slaves of this broker group. Returns a map from each slave's
/// client-facing address to its broker id. A slave is included if any name server lists it. Returns
/// `None` if no name server responds.
pub(super) async fn registered_slaves(
    broker: &BrokerState,
    client: RemotingClient,
) -> Option<BTreeMap<String, i64>> {
    let mut members = registered_members(&broker.node.config(), client).await?;
    let own_address = broker.node.address();
    members.retain(|address, id| *id > 0 && *address != own_address);
    Some(members)
}

/// Asks the name servers for the members of this broker group. Returns a map from each member's
/// client-facing address to its broker id. A member is included if any name server lists it. If the
/// name servers disagree about a member's id, that member is treated as a slave. Returns `None` if
/// no name server responds.
pub(crate) async fn registered_members(
    config: &BrokerConfig,
    client: RemotingClient,
) -> Option<BTreeMap<String, i64>> {
    let admin = AdminClient::new(client, config.namesrv_addr.clone()).with_timeout(NAMESRV_TIMEOUT);
    let addresses = admin.name_server_addresses().await.ok()?;
    let name_servers = Vec::from_iter(addresses.iter().map(ToString::to_string));
    let mut calls = Vec::new();
    for name_server in &name_servers {
        calls.push(admin.cluster_info_of(name_server));
    }

    // Merge the responses. Keeping the highest id of each address makes a member a slave if any
    // name server says so, because the master's id is 0.
    let mut members: Option<BTreeMap<String, i64>> = None;
    for cluster in join_all(calls).await.into_iter().flatten() {
        let group = cluster.broker_addr_table.get(&config.broker_name);
        let ids_by_address = members.get_or_insert_default();
        for (id, address) in group.into_iter().flat_map(|group| &group.broker_addrs) {
            let highest_id = ids_by_address.entry(address.clone()).or_insert(*id);
            *highest_id = *id.max(highest_id);
        }
    }
    members
}

/// Asks the name servers for the slaves, and compares the log of each slave with this broker's log.
async fn poll_slaves(context: &HaContext) -> SlavePoll {
    let mut poll = SlavePoll::default();
    let Some(slaves) = registered_slaves(&context.broker, context.namesrv_client.clone()).await
    else {
        return poll;
    };
    poll.name_server_answered = true;
    poll.registered_slaves = slaves.len();

    // All slaves are asked at the same time, so that an unreachable one costs only one timeout.
    let mut comparisons = JoinSet::new();
    for client_address in slaves.into_keys() {
        // The name servers return the address that clients use, which this broker may be unable to
        // reach. So prefer the address that the slave has for other brokers, if it is known.
        let broker_address = context.broker.replicas.address_for_brokers(&client_address);
        let address = broker_address.unwrap_or(client_address);
        let broker = Arc::clone(&context.broker);
        let client = context.client.clone();
        runtime::task::spawn_in(&mut comparisons, async move {
            let result = divergence::compare_with_slave(&broker, &client, &address).await;

            // The slave's log may await a repair from this broker, which no name server lists yet.
            if let Ok(SlaveLogComparison::Unknown(ReplicationError::LogChanged)) = result {
                peer::request_follow(&client, &broker, &address).await;
            }
            (address, result)
        });
    }

    while let Some(joined) = comparisons.join_next().await {
        let Ok((address, result)) = joined else {
            continue;
        };
        match result {
            Ok(comparison) => poll.record_comparison(address, comparison),
            Err(error) => {
                tracing::warn!(address, %error, "a slave does not answer");
                poll.last_error = Some(error);
            }
        }
    }
    poll
}

/// Returns whether the log of the slave at `address` continues this master's log. Only then can the
/// master copy a lost end of its log back from that slave.
///
/// If this master's log is empty, moves its start to the start of the slave's log, and returns
/// true.
pub(super) async fn prepare_recovery(
    context: &HaContext,
    address: &str,
    slave_info: &PeerReplicationInfo,
) -> Result<bool, ReplicationError> {
    let store = &context.broker.store;
    slave::check_segment_size(store, address, slave_info.segment_size)?;
    if is_empty(store) {
        slave::start_empty_log_at(store, slave_info.min_phy_offset).await?;
        return Ok(true);
    }

    let slave_log = PeerLogClient {
        client: &context.client,
        address,
    };
    let equal_until = match divergence::compare(store, &slave_log, slave_info).await? {
        CommitLogComparison::Same => return Ok(true),
        CommitLogComparison::SameUntil(position) => Some(position),
        CommitLogComparison::NothingInCommon => None,
    };

    // The two logs differ. This broker is the master, so its log is the valid one. The slave will
    // truncate its own log at the first difference.
    tracing::warn!(
        address,
        equal_until,
        "the log of a slave differs from its master's log"
    );
    Ok(false)
}

/// On a starting master: copies back the part of a slave's log that lies past the end of this
/// broker's log. The copy goes up to the slave's `confirm_offset`. Returns the number of copied
/// bytes, which is 0 if the slave's log does not continue this broker's log.
///
/// Fails if the copy ends early. The complete messages that were copied until then are kept.
async fn recover_log_tail(
    context: &HaContext,
    address: &str,
    slave_info: &PeerReplicationInfo,
) -> Result<u64, ReplicationError> {
    let store = &context.broker.store;
    if !prepare_recovery(context, address, slave_info).await? {
        return Ok(0);
    }

    let from = store.written_offset();
    tracing::warn!(
        address,
        from,
        to = slave_info.confirm_offset,
        "copying missing messages back from a slave"
    );
    // Only a RocketCluster slave can send its log back, so the caller never passes an Apache slave.
    let is_rocketcluster = true;
    let mut stream = slave::connect(context, &slave_info.ha_address, is_rocketcluster).await?;
    let stop_at = Some(slave_info.confirm_offset);
    let copy_result = slave::copy(
        context,
        &mut stream,
        HaStreamStartPosition::Exactly(from),
        stop_at,
    )
    .await;

    // The copy may have ended in the middle of a message. The store confirms only complete
    // messages, so remove everything past its confirm offset. Do that even if the copy has failed.
    let last_message_end = store.confirm_offset();
    if last_message_end < store.written_offset() {
        let blocking_store = Arc::clone(store);
        spawn_blocking(move || blocking_store.truncate_to(last_message_end)).await??;
    }

    let copied_bytes = store.written_offset().saturating_sub(from);
    match copy_result {
        Ok(()) if store.written_offset() >= slave_info.confirm_offset => Ok(copied_bytes),
        Ok(()) => Err(ReplicationError::ClosedBySlave),
        Err(reason) => Err(reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corrupted_marker_still_records_a_lost_volume() {
        let directory = tempfile::tempdir().unwrap();
        let config = BrokerConfig {
            store_path_root_dir: directory.path().display().to_string(),
            ..BrokerConfig::default()
        };
        for (text, is_lost) in [("", false), ("volume lost", true), ("volume l\0", true)] {
            fs::write(marker_path(&config), text).unwrap();
            assert_eq!(is_volume_lost(&config, false).unwrap(), is_lost);
        }
    }

    #[test]
    fn whether_a_master_may_serve_depends_on_the_responses_of_its_slaves() {
        let round = |name_server_answered, registered_slaves, responding_slaves| SlavePoll {
            name_server_answered,
            registered_slaves,
            responding_slaves,
            ..SlavePoll::default()
        };

        for (round, lost, empty, sync, settled) in [
            (round(true, 0, 0), false, false, true, true),
            (round(true, 0, 0), true, false, true, false),
            (round(true, 0, 0), true, true, true, true),
            (round(true, 0, 0), true, false, false, true),
            (round(true, 1, 0), false, false, true, true),
            (round(true, 1, 0), true, false, true, false),
            (round(true, 1, 0), true, true, true, false),
            (round(true, 1, 0), true, false, false, false),
            (round(true, 2, 1), true, false, true, true),
            (round(false, 0, 0), false, false, true, false),
        ] {
            let found = may_serve(&round, lost, empty, sync);
            assert_eq!(found, settled, "{round:?} {lost} {empty} {sync}");
        }
    }
}
