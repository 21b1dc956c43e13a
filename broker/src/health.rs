//! Collects the facts about a broker's health. They are used by the broker's metrics, by
//! `rocketctl health` and by the console.

use std::sync::atomic::Ordering;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::replication::election::required_replicas;
use broker_core::replication::replicas::{InSyncReplicaPolicy, SlaveReplica};
use config::broker::BrokerRole;
use protocol::body::DLedgerMember;
use protocol::controller::ReplicaFailoverStatus;
use protocol::health::{BrokerHealthReport, ExhaustedQuota, ReplicaCounts};
use store::CorruptedRange;

use crate::context::BrokerContext;
use crate::replication::ha;

/// How long a failed send or a throttled request stays in the health report.
const RECENT: Duration = Duration::from_secs(30);
/// The maximum number of exhausted quotas that a health report lists. The number is limited because
/// the report has to fit into a header.
const MAX_EXHAUSTED_QUOTAS: usize = 16;
/// A slave that has missed more heartbeats than this counts as unresponsive, even if its connection
/// is still open.
const MAX_MISSED_HEARTBEATS: i64 = 2;
/// How long a corrupted range may await repair before the health report names its file. A repair
/// normally takes milliseconds.
const REPAIR_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Collects the current facts about this broker's health.
pub(crate) fn report(context: &BrokerContext) -> BrokerHealthReport {
    let broker = &context.state;
    let failover_status = ha::member_status(broker);
    let corruption = broker.store.corruption_report();
    let (known_name_servers, registered_name_servers) = {
        let registration = broker.node.registrar.state();
        (
            registration.known_servers(),
            registration.registered_servers(),
        )
    };

    BrokerHealthReport {
        is_master: broker.node.is_master(),
        elects_master: broker.node.elects_master(),
        replicas: replica_counts(context),
        lacks_controller: failover_status
            .as_ref()
            .is_some_and(|status| !status.has_controller),
        election_problem: failover_status.and_then(|status| status.problem),
        not_writable_reason: broker
            .store
            .writable()
            .err()
            .map(|reason| reason.to_string()),
        file_awaiting_repair: file_awaiting_repair(&corruption.awaiting_repair),
        latest_loss: corruption.latest_loss,
        latest_repaired_file: corruption
            .latest_repaired_file
            .map(|path| path.display().to_string()),
        recent_send_failures: broker.node.metrics.failed_sends.recent(RECENT),
        exhausted_quotas: exhausted_quotas(broker),
        known_name_servers,
        registered_name_servers,
        backup_sidecar_port: Some(broker.node.config().backup_sidecar_port)
            .filter(|port| *port != 0),
    }
}

/// Counts the replicas of this broker's group; see [`BrokerHealthReport::replicas`]. The source of
/// the counts depends on how the group gets its master: by Raft, from a controller, or from fixed
/// roles. Only a master reports replicas as in sync.
pub(crate) fn replica_counts(context: &BrokerContext) -> ReplicaCounts {
    let broker = &context.state;
    let mut counts = if let Some(group) = context.dledger.get() {
        dledger_replica_counts(&group.report().members)
    } else if let Some(status) = ha::member_status(broker) {
        failover_replica_counts(broker, &status)
    } else {
        fixed_role_replica_counts(broker)
    };

    if !broker.node.is_master() {
        counts.in_sync = 0;
    }
    counts
}

/// The replica counts of a group that elects its master by Raft.
fn dledger_replica_counts(members: &[DLedgerMember]) -> ReplicaCounts {
    let voters = || members.iter().filter(|member| member.voter);

    // `sure` is false while a member might lack entries that it acknowledged earlier. Such a member
    // does not count as in sync.
    let is_in_sync = |member: &&DLedgerMember| member.recently_active && member.sure;
    ReplicaCounts::of_raft(voters().count(), voters().filter(is_in_sync).count())
}

/// The replica counts of a group whose master is chosen by a controller.
fn failover_replica_counts(broker: &BrokerState, status: &ReplicaFailoverStatus) -> ReplicaCounts {
    let required = required_replicas(&broker.node.config());
    let group_state = status.state.as_ref();
    let is_in_sync_set = |id: &u64| group_state.is_some_and(|state| state.in_sync.contains(id));

    // Count the slaves that are in the controller's in-sync set and are also responsive. The set
    // alone is not enough, because it can contain unresponsive slaves. The controller removes such
    // a slave only after a delay, and does not remove it at all if the group needs that slave.
    let mut in_sync_slave_ids: Vec<_> = broker
        .replicas
        .slaves()
        .iter()
        .filter(|slave| is_responsive(broker, slave))
        .filter_map(|slave| slave.replica_id.filter(is_in_sync_set))
        .collect();

    // A slave that has just reconnected may be listed twice.
    in_sync_slave_ids.sort_unstable();
    in_sync_slave_ids.dedup();

    let member_count = group_state.map_or(0, |state| state.members.len());
    ReplicaCounts {
        expected: member_count.max(required),
        required,
        in_sync: 1 + in_sync_slave_ids.len(), // The master counts too.
    }
}

/// The replica counts of a group whose roles are set in the configuration.
fn fixed_role_replica_counts(broker: &BrokerState) -> ReplicaCounts {
    let config = broker.node.config();
    let policy = InSyncReplicaPolicy::new(&config);

    // `required` is the number of replicas, including the master, that a send needs.
    let required = if config.broker_role != BrokerRole::SyncMaster {
        // Only a synchronous master waits for slaves.
        1
    } else if policy.auto_in_sync_replicas || policy.needs_all_acks {
        // With either setting, the master waits only for the slaves that are in sync at the moment.
        // So a send can succeed with as few replicas as the configured minimum.
        policy.min_in_sync_replicas
    } else {
        policy.in_sync_replicas
    };

    let slaves = broker.replicas.slaves();
    let in_sync = 1 + slaves
        .iter()
        .filter(|slave| ha::is_in_sync(broker, slave) && is_responsive(broker, slave))
        .count();

    // A `totalReplicas` of 1 is the default, and says nothing about the size of the group. In that
    // case, expect the master plus the slaves that have been connected recently.
    let expected = match config.total_replicas {
        ..=1 => 1 + broker.replicas.recent_slave_count(),
        total => total.unsigned_abs() as usize,
    };

    ReplicaCounts {
        expected: expected.max(required).max(in_sync),
        required,
        in_sync,
    }
}

fn is_responsive(broker: &BrokerState, slave: &SlaveReplica) -> bool {
    let silent_ms = broker.node.clock.now_ms() - slave.acked_at_ms.load(Ordering::Relaxed);
    let interval_ms = i64::from(broker.node.config().ha_send_heartbeat_interval);
    silent_ms <= MAX_MISSED_HEARTBEATS * interval_ms
}

fn exhausted_quotas(broker: &BrokerState) -> Vec<ExhaustedQuota> {
    let since = broker.node.clock.monotonic().saturating_sub(RECENT);
    let mut exhausted = Vec::new();
    for (name, limiter) in broker.metadata.quotas() {
        let limits = limiter
            .quota()
            .limits()
            .filter(|(kind, _)| limiter.is_exhausted(*kind, since));
        exhausted.extend(limits.map(|(kind, limit)| ExhaustedQuota {
            scope: limiter.scope().name().to_owned(),
            name: name.clone(),
            quota: kind.name().to_owned(),
            limit: limit.get(),
        }));
    }
    exhausted.truncate(MAX_EXHAUSTED_QUOTAS);
    exhausted
}

/// Returns the file of the first range that has awaited repair for longer than
/// [`REPAIR_GRACE_PERIOD`].
fn file_awaiting_repair(ranges: &[CorruptedRange]) -> Option<String> {
    ranges
        .iter()
        .find(|range| range.age > REPAIR_GRACE_PERIOD)
        .map(|range| range.path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn corrupted_range(path: &str, age: Duration) -> CorruptedRange {
        CorruptedRange {
            range: 0..100,
            path: path.into(),
            age,
        }
    }

    #[test]
    fn a_corrupted_file_is_reported_only_after_the_grace_period() {
        let ranges = [
            corrupted_range("recent", Duration::from_millis(20)),
            corrupted_range("overdue", Duration::from_secs(6)),
        ];
        assert_eq!(file_awaiting_repair(&ranges[..1]), None);
        assert_eq!(file_awaiting_repair(&ranges).as_deref(), Some("overdue"));
    }
}
