//! The status that a broker in controller mode reports about itself and its group.

use broker_core::BrokerState;
use broker_core::node::role::ReplicaRole;
use protocol::controller::{ReplicaActivityInEpoch, ReplicaFailoverStatus};
use remoting::metrics::MetricsPage;
use serde_json::{Value, json};

use super::{AWAITS_REPAIR, ReplicaNotReadyReason};

/// The response to FAILOVER_STATUS; `None` if the broker is not in controller mode.
pub(crate) fn member_status(broker: &BrokerState) -> Option<ReplicaFailoverStatus> {
    let controller_mode = broker.controller_mode_state.get()?;
    let controller_error = controller_mode.controller_error(broker.node.clock.monotonic());
    let role = broker.node.role.role();
    let ha_client_status = broker.ha_client.status();
    let member = controller_mode.replica();
    let report = member.last_report().clone();
    let has_controller = controller_error.is_none();

    // A member that neither leads nor follows reports the reason. If several reasons apply, it
    // reports the first of these: the controller is unreachable, the controller names a problem,
    // the link to the master is down, the log awaits a repair. Any corrupted range counts, because a
    // member that is becoming master may only now have found a corrupted state record.
    let has_corruption = || !broker.store.corruption_report().awaiting_repair.is_empty();
    let leads_or_follows = match role {
        ReplicaRole::Master => true,
        ReplicaRole::Slave => report.activity == ReplicaActivityInEpoch::Following,
        ReplicaRole::Undecided => false,
    };
    let problem = (!leads_or_follows).then(|| {
        // A member that is becoming the master needs no link to a master.
        let link_problem = if report.activity == ReplicaActivityInEpoch::Leading {
            None
        } else {
            ha_client_status
                .disconnect_reason
                .map(|reason| format!("not following the master: {reason}"))
        };
        controller_error
            .or_else(|| member.problem().map(str::to_owned))
            .or(link_problem)
            .or_else(|| has_corruption().then(|| AWAITS_REPAIR.to_owned()))
            .unwrap_or_else(|| "the group is changing its master".to_owned())
    });

    Some(ReplicaFailoverStatus {
        report,
        state: member.state().cloned(),
        is_master: role == ReplicaRole::Master,
        has_controller,
        refuses_sends: role == ReplicaRole::Master && !broker.replicas.has_enough_in_sync(),
        problem,
    })
}

/// Checks whether a group member in controller mode is ready. The member is ready if it serves as
/// master, or if it could be elected as master.
pub(super) fn ready(status: ReplicaFailoverStatus) -> Result<(), ReplicaNotReadyReason> {
    let id = status.report.id;
    let is_in_sync = status.state.is_some_and(|s| s.in_sync.contains(&id));
    match status.problem {
        Some(problem) => Err(ReplicaNotReadyReason::NoRole(problem)),
        None if status.is_master || is_in_sync && status.report.is_trusted => Ok(()),
        None => Err(ReplicaNotReadyReason::NotInSync),
    }
}

/// The body of the response to GET_BROKER_EPOCH_CACHE (upstream `EpochEntryCache`); `None` if the
/// broker is not in controller mode.
pub(crate) fn epoch_cache(broker: &BrokerState) -> Option<Value> {
    let config = &broker.node.settings.raw_config;
    let end = broker.store.written_offset();
    let member = broker.controller_mode_state.get()?.replica();

    let last_epoch = member.epochs().epoch_at(end);
    let entries = member.epochs().ranges(end).map(|(entry, range_end)| {
        // The last epoch is still open, which upstream marks with `Long.MAX_VALUE`.
        let end_offset = if entry.epoch == last_epoch {
            i64::MAX as u64
        } else {
            range_end
        };
        json!({"epoch": entry.epoch, "startOffset": entry.start_offset, "endOffset": end_offset})
    });

    Some(json!({
        "clusterName": config.broker_cluster_name,
        "brokerName": config.broker_name,
        "brokerId": broker.node.role.current().broker_id,
        "epochList": entries.collect::<Vec<_>>(),
        "maxOffset": end,
    }))
}

/// Writes this broker's failover metrics. The metrics about its broker group are omitted until the
/// broker knows the group's state.
pub(super) fn write_metrics(page: &mut MetricsPage, status: &ReplicaFailoverStatus) {
    page.flag(
        "rocketmq_failover_has_controller",
        "1 while the controller answers; without it no master can be elected",
        status.has_controller,
    );
    page.flag(
        "rocketmq_failover_refuses_sends",
        "1 on a master with fewer in-sync members than required",
        status.refuses_sends,
    );

    let Some(state) = &status.state else {
        return;
    };
    page.gauge(
        "rocketmq_failover_epoch",
        "the newest epoch that this member knows",
        state.epoch,
    );

    let in_sync_by_member = state.members.keys().map(|id| {
        let is_in_sync = state.in_sync.contains(id);
        (vec![("member", id.to_string())], u64::from(is_in_sync))
    });
    page.gauges(
        "rocketmq_failover_member_in_sync",
        "1 when a member is in the in-sync set",
        in_sync_by_member.collect(),
    );

    let reason_labels = vec![("reason", state.election.reason.to_string())];
    page.gauges(
        "rocketmq_failover_last_election_timestamp_seconds",
        "time of the group's last election, with its reason",
        vec![(reason_labels, state.election.time_ms / 1_000)],
    );
}
