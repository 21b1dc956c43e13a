//! A master that starts asks its slaves what they have before it serves. It copies back the end of
//! the log that it lost in a power cut, and the progress of consumers and of waiting messages on a
//! slave meanwhile. Until then it is not master and not registered. A master that was frozen for so
//! long that a slave may have acted for it does the same.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use admin::AdminClient;
use broker_core::BrokerState;
use broker_core::leadership::{Leadership, RoleAfterStepDown};
use broker_core::node::role::{ReplicaRole, ReplicaRoleAndMasterInfo};
use config::broker::{BrokerConfig, BrokerRole};
use futures::future::join_all;
use remoting::RemotingClient;
use runtime::task::spawn_blocking;
use store::{LastShutdown, MessageStore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::divergence::{
    self, CommitLogComparison, PeerCommitLogChecksumClient, SlaveLogComparisonResult, is_empty,
};
use super::error::ReplicationError;
use super::peer::{self, PeerBrokerReplicationInfo};
use super::protocol::HaStreamStartPosition;
use super::{HaContext, InSyncReplicaPolicy, TICK, metadata_sync, missing_log, slave};

/// Content of the file `unsettled` if the volume was empty.
const VOLUME_LOST: &[u8] = b"volume lost";
/// A busy machine may stop a process for shorter times than this.
const MIN_LEASE: Duration = Duration::from_secs(3);
/// Pause between two rounds of requests.
const PAUSE: Duration = Duration::from_millis(300);
/// Limit of the wait for slaves if the master has lost nothing, or is not a synchronous one.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two checks whether a slave has connected.
const FOLLOW_PAUSE: Duration = Duration::from_millis(10);
/// Limit for the request to a name server for the members of the group.
const NAMESRV_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether a master asks its slaves at all. It does so even after an orderly stop: it has all
/// messages that it acknowledged, but not the offsets that consumers committed to its slaves since
/// then. And somebody may have restored an older copy of the volume.
pub(super) fn is_needed(config: &BrokerConfig, role: &ReplicaRoleAndMasterInfo) -> bool {
    role.role == ReplicaRole::Master
        && !config.enable_dleger_commit_log
        && !config.namesrv_addr.is_empty()
}

/// Whether acknowledged messages may be missing here. An empty store may be a lost volume.
pub(super) fn may_have_lost(config: &BrokerConfig, store: &MessageStore) -> bool {
    store.last_shutdown() == LastShutdown::PowerLost
        || is_empty(store)
        || marker_path(config).try_exists().unwrap_or(true)
}

/// A file in the store's directory that exists from the first suspicion of lost messages until the
/// master serves. If the broker is stopped in between, its log looks complete at the next start.
fn marker_path(config: &BrokerConfig) -> PathBuf {
    Path::new(&config.store_path_root_dir).join("unsettled")
}

/// Whether the volume was empty when the file was written. Then the metadata was lost, too, even if
/// a part of the log was copied back since.
fn is_volume_lost(config: &BrokerConfig, was_empty: bool) -> io::Result<bool> {
    if was_empty {
        return Ok(true);
    }
    match fs::read(marker_path(config)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        text => Ok(text? == VOLUME_LOST),
    }
}

/// Writes the file if messages may be missing. This comes before anything that could hide the loss.
pub(super) fn write_marker(config: &BrokerConfig, store: &MessageStore) {
    if !may_have_lost(config, store) {
        return;
    }
    let path = marker_path(config);
    let noted = || -> io::Result<()> {
        // What an earlier start has noted stays.
        let mut file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)?;
        if is_empty(store) {
            file.write_all(VOLUME_LOST)?;
        }
        file.sync_all()?;
        path.parent()
            .map_or(Ok(()), |directory| File::open(directory)?.sync_all())
    };
    if let Err(error) = noted() {
        tracing::warn!(path = %path.display(), %error, "a restart will not know that the end of the log may be missing");
    }
}

/// Result of one round of requests.
#[derive(Debug, Default)]
struct MasterCatchUpSlavePollResults {
    name_server_answered: bool,
    registered_slaves: usize,
    responding_slaves: usize,
    /// Main addresses of the slaves that are our own brokers.
    rocketcluster_slaves: Vec<String>,
    /// Main addresses of the stock slaves.
    apache_slaves: Vec<String>,
    /// Those of our own slaves whose logs may have records that this one has replaced by others.
    /// Their progress would skip these.
    diverged_slaves: Vec<String>,
    /// Our own slave with the longest log: its main address and its response.
    longest_log_slave: Option<(String, PeerBrokerReplicationInfo)>,
    has_log_comparison_error: bool,
    last_error: Option<ReplicationError>,
}

/// Whether the master may serve after this round. `lost`: acknowledged messages may be missing;
/// `may_be_new`: the store is empty, and no slave is expected.
fn may_serve(
    round: &MasterCatchUpSlavePollResults,
    lost: bool,
    may_be_new: bool,
    sync: bool,
) -> bool {
    if round.responding_slaves > 0 {
        return true;
    }
    match (round.name_server_answered, round.registered_slaves) {
        // No slave is registered: either the group is new, or its slaves lost power, too, and are
        // not up yet.
        (true, 0) => may_be_new || !(sync && lost),
        // A slave that does not answer may have messages that are missing here.
        (true, _) => !lost,
        (false, _) => false,
    }
}

/// Makes this broker master at its start, and again after it was frozen.
pub(super) async fn run(node: &HaContext) {
    let broker = &node.broker;
    let config = &broker.node.settings.raw_config;
    let role = ReplicaRoleAndMasterInfo::configured(config);
    if broker.node.role.current().role != ReplicaRole::Undecided || !is_needed(config, &role) {
        return;
    }
    let is_sync = config.broker_role == BrokerRole::SyncMaster;
    become_master(node, is_sync, may_have_lost(config, &broker.store)).await;
    loop {
        while broker.state_log.renew_lease(lease(&broker.node.config())) {
            sleep(TICK).await;
        }
        tracing::warn!("this master was frozen: asking its slaves what they have done meanwhile");
        broker.node.allow_slaves(false);
        Leadership::of(broker).step_down(RoleAfterStepDown::Undecided, 0);
        become_master(node, is_sync, false).await;
    }
}

/// How long a master may be frozen before a slave may act for it; `None` if none does.
fn lease(config: &BrokerConfig) -> Option<Duration> {
    let timeout = u64::try_from(config.broker_not_active_timeout_millis).unwrap_or(0);
    (config.enable_slave_acting_master && config.enable_remote_escape)
        .then(|| Duration::from_millis(timeout).max(MIN_LEASE))
}

/// Asks the slaves until this broker may serve, then makes it master. `lost`: acknowledged messages
/// may be missing.
pub(super) async fn become_master(node: &HaContext, is_sync: bool, lost: bool) {
    let broker = &node.broker;
    let config = &broker.node.settings.raw_config;
    let empty = is_empty(&broker.store);
    // Whether the metadata of a slave was copied back.
    let mut tables = false;
    let patience = if is_sync && lost {
        Duration::from_millis(u64::try_from(config.master_catch_up_timeout_ms).unwrap_or(0))
    } else {
        SHORT_TIMEOUT
    };
    let mut begun = Instant::now();
    let mut has_logged = false;
    let MasterCatchUpSlavePollResults {
        rocketcluster_slaves,
        apache_slaves,
        diverged_slaves,
        ..
    } = loop {
        let round = poll_slaves(node).await;
        let mut problem = match (round.name_server_answered, round.registered_slaves) {
            (false, _) => "no name server answered which slaves there are".to_owned(),
            (true, 0) => "no slave is registered".to_owned(),
            (true, n) => format!("{} of {n} slaves answer", round.responding_slaves),
        };
        if let Some(error) = &round.last_error {
            problem += &format!(" ({error})");
        }
        let total_replicas = broker.node.config().total_replicas.unsigned_abs() as usize;
        let may_be_new = empty && total_replicas == 1;
        let mut settled = may_serve(&round, lost, may_be_new, is_sync);
        // A slave that does not answer yet may have more messages than the others.
        let expected = round.registered_slaves.max(total_replicas - 1);
        let lacks_answers = is_sync && lost && round.responding_slaves < expected;
        if (lacks_answers || round.has_log_comparison_error) && begun.elapsed() < patience {
            settled = false;
        }
        if let Some((address, info)) = &round.longest_log_slave
            && info.confirm_offset > broker.store.written_offset()
        {
            let had = broker.store.written_offset();
            match recover_log_tail(node, address, info).await {
                // Another slave may have even more.
                Ok(bytes) if bytes > 0 => continue,
                Ok(_) => {}
                Err(reason) => {
                    settled = false;
                    // A part was copied. If the master served now, the slave would cut off the rest
                    // of its log.
                    if broker.store.written_offset() > had {
                        begun = Instant::now();
                    }
                    problem = format!("{address} is ahead, but: {reason}");
                }
            }
        }
        // Without the metadata the master must not serve, because its slaves would copy its empty
        // state.
        if settled
            && lost
            && !tables
            && let Some((address, info)) = &round.longest_log_slave
        {
            match is_volume_lost(config, empty) {
                Ok(volume_lost) => {
                    let client = &node.client;
                    let slave = (address.as_str(), info);
                    match metadata_sync::recover_metadata(broker, client, slave, volume_lost).await
                    {
                        Ok(()) => tables = true,
                        Err(reason) => {
                            problem = format!("the tables of {address} cannot be copied: {reason}")
                        }
                    }
                }
                Err(error) => problem = format!("the file `unsettled` cannot be read: {error}"),
            }
            settled = tables;
        }

        // This broker was allowed to start without its log only because it could copy one.
        let has_whole_copy = round.longest_log_slave.as_ref().is_some_and(|(_, slave)| {
            !is_empty(&broker.store) && broker.store.written_offset() >= slave.confirm_offset
        });
        let is_log_missing = missing_log::is_copy_required(config) && !has_whole_copy;
        settled &= !is_log_missing;
        let must_wait = is_log_missing || is_sync && lost;
        let patient = begun.elapsed() < patience;
        if settled || (!patient && (!must_wait || config.master_catch_up_go_on)) {
            if !settled {
                tracing::warn!(problem, "serving as master without an answer from a slave");
            }
            break round;
        }
        let mut reason = format!("waiting for a slave before serving as master: {problem}");
        if !patient {
            reason += if is_log_missing {
                "; the commit log of this master was missing: it does not register until it has the whole log of a slave, \
                or until you set masterCatchUpGoOn=true to serve the log that it has now"
            } else {
                "; the last messages that this synchronous master acknowledged may be on its slaves only: \
                it does not register until a slave answers, or until you set masterCatchUpGoOn=true"
            };
            if !std::mem::replace(&mut has_logged, true) {
                tracing::error!("{reason}");
            }
        }
        broker.node.set_catch_up_reason(Some(reason));
        sleep(PAUSE).await;
    };
    join_all(
        rocketcluster_slaves
            .iter()
            .map(|slave| peer::end_acting(&node.client, broker, slave)),
    )
    .await;
    let mut slaves = [rocketcluster_slaves.as_slice(), &apache_slaves].concat();
    slaves.retain(|slave| !diverged_slaves.contains(slave));
    metadata_sync::recover_offsets(broker, &node.client, &slaves).await;
    if is_sync && !rocketcluster_slaves.is_empty() {
        // These slaves are up and know this address. When one of them follows, no send is answered
        // SLAVE_NOT_AVAILABLE.
        broker.node.allow_slaves(true);
        let following = "waiting for a slave to connect";
        broker.node.set_catch_up_reason(Some(following.to_owned()));
        for slave in &rocketcluster_slaves {
            peer::request_follow(&node.client, broker, slave).await;
        }
        let max_gap = InSyncReplicaPolicy::new(&broker.node.config()).max_gap_bytes;
        let begun = Instant::now();
        while begun.elapsed() < SHORT_TIMEOUT
            && !broker
                .replicas
                .available(broker.store.written_offset(), max_gap)
        {
            sleep(FOLLOW_PAUSE).await;
        }
    }
    broker.node.set_catch_up_reason(None);
    if lost && !is_empty(&broker.store) {
        // Consumers may have read more from the lost log than any slave had received.
        broker.store.mark_lost_tail();
    }
    let _ = fs::remove_file(marker_path(config));
    missing_log::clear_marker(config);
    tracing::info!(end = broker.store.written_offset(), "serving as master");
    let leadership = Leadership::of(broker);
    let prepared = leadership.prepare();
    // Slaves give up their own progress as soon as they see this role.
    broker.state_log.tick();
    leadership.lead(prepared, 0);
}

/// The slaves that any name server lists: broker ids by address for clients. `None` if none
/// answers.
pub(super) async fn registered_slaves(
    broker: &BrokerState,
    client: RemotingClient,
) -> Option<BTreeMap<String, i64>> {
    let mut members = registered_members(&broker.node.config(), client).await?;
    let own_address = broker.node.address();
    members.retain(|address, id| *id > 0 && *address != own_address);
    Some(members)
}

/// The same for all members of the group. If name servers disagree, a member counts as a slave.
pub(super) async fn registered_members(
    config: &BrokerConfig,
    client: RemotingClient,
) -> Option<BTreeMap<String, i64>> {
    let admin = AdminClient::new(client, config.namesrv_addr.clone()).with_timeout(NAMESRV_TIMEOUT);
    let name_servers = admin.name_server_addresses().await.ok()?;
    let name_servers = Vec::from_iter(name_servers.iter().map(ToString::to_string));
    let mut calls = Vec::new();
    for name_server in &name_servers {
        calls.push(admin.cluster_info_of(name_server));
    }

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

/// One round: asks the name servers for the slaves, and the slaves for the ends of their logs.
async fn poll_slaves(node: &HaContext) -> MasterCatchUpSlavePollResults {
    let mut round = MasterCatchUpSlavePollResults::default();
    let Some(slaves) = registered_slaves(&node.broker, node.namesrv_client.clone()).await else {
        return round;
    };
    (round.name_server_answered, round.registered_slaves) = (true, slaves.len());
    // All slaves are asked at the same time, so that an unreachable one costs only one timeout.
    let mut asked = JoinSet::new();
    for address in slaves.into_keys() {
        // Name servers return addresses for clients, which may be unreachable from here.
        let for_brokers = node.broker.replicas.address_for_brokers(&address);
        let address = for_brokers.unwrap_or(address);
        let broker = Arc::clone(&node.broker);
        let client = node.client.clone();
        runtime::task::spawn_in(&mut asked, async move {
            let response = divergence::compare_with_slave(&broker, &client, &address).await;
            (address, response)
        });
    }
    while let Some(answered) = asked.join_next().await {
        let Ok((address, response)) = answered else {
            continue;
        };
        match response {
            // A stock slave cannot return messages. It is enough that it answers.
            Ok(SlaveLogComparisonResult::Stock) => {
                round.responding_slaves += 1;
                round.apache_slaves.push(address);
            }
            Ok(SlaveLogComparisonResult::Diverged) => {
                round.responding_slaves += 1;
                round.rocketcluster_slaves.push(address.clone());
                round.diverged_slaves.push(address);
            }
            Ok(SlaveLogComparisonResult::Matching(info)) => {
                round.responding_slaves += 1;
                round.rocketcluster_slaves.push(address.clone());
                let ahead = round
                    .longest_log_slave
                    .as_ref()
                    .is_none_or(|(_, other)| info.confirm_offset > other.confirm_offset);
                if ahead {
                    round.longest_log_slave = Some((address, *info));
                }
            }
            Ok(SlaveLogComparisonResult::Unknown(error)) => {
                tracing::warn!(address, %error, "cannot compare the log with that of a slave");
                round.rocketcluster_slaves.push(address.clone());
                round.diverged_slaves.push(address);
                round.has_log_comparison_error = true;
                round.last_error = Some(error);
            }
            Err(error) => {
                tracing::warn!(address, %error, "a slave does not answer");
                round.last_error = Some(error);
            }
        }
    }
    round
}

/// Whether the log of a slave continues this one. An empty log is moved to where the slave's
/// begins.
pub(super) async fn prepare_recovery(
    node: &HaContext,
    address: &str,
    info: &PeerBrokerReplicationInfo,
) -> Result<bool, ReplicationError> {
    let store = &node.broker.store;
    slave::check_segment_size(store, address, info.segment_size)?;
    if is_empty(store) {
        slave::begin_at(store, info.min_phy_offset).await?;
    } else {
        let other = PeerCommitLogChecksumClient {
            client: &node.client,
            address,
        };
        let compared = divergence::compare(store, &other, info).await?;
        if compared != CommitLogComparison::Same {
            // The master's log is the valid one. The slave will cut off its own from where they
            // differ.
            let equal_until = match compared {
                CommitLogComparison::Until(position) => Some(position),
                _ => None,
            };
            tracing::warn!(
                address,
                equal_until,
                "the log of a slave differs from its master's log"
            );
            return Ok(false);
        }
    }
    Ok(true)
}

/// Copies what a slave has beyond the end of this log. Returns the number of bytes.
async fn recover_log_tail(
    node: &HaContext,
    address: &str,
    info: &PeerBrokerReplicationInfo,
) -> Result<u64, ReplicationError> {
    let store = &node.broker.store;
    if !prepare_recovery(node, address, info).await? {
        return Ok(0);
    }
    let from = store.written_offset();
    tracing::warn!(
        address,
        from,
        to = info.confirm_offset,
        "copying missing messages back from a slave"
    );
    let mut stream = slave::connect(node, &info.ha_address, true).await?;
    let copied = slave::copy(
        node,
        &mut stream,
        HaStreamStartPosition::Exactly(from),
        Some(info.confirm_offset),
    )
    .await;
    // Only complete messages are kept.
    let whole = store.confirm_offset();
    if whole < store.written_offset() {
        let cutting = Arc::clone(store);
        spawn_blocking(move || cutting.truncate_to(whole)).await??;
    }
    let bytes = store.written_offset().saturating_sub(from);
    match copied {
        Ok(()) if store.written_offset() >= info.confirm_offset => Ok(bytes),
        Ok(()) => Err(ReplicationError::ClosedBySlave),
        Err(reason) => Err(reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_may_serve_after_a_round() {
        let round = |name_server_answered, registered_slaves, responding_slaves| {
            MasterCatchUpSlavePollResults {
                name_server_answered,
                registered_slaves,
                responding_slaves,
                ..MasterCatchUpSlavePollResults::default()
            }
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
