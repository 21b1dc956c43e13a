//! What a member of a group does for its clients when an election changes its role.

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::client::ConsumerGroup;
use broker_core::node::role::ReplicaRole;
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::processor::client_manage::notify_members;
use crate::{forward, pull};

/// The interval at which the broker records that its process is running. A longer gap between two
/// such records shows that the process was frozen.
const TICK: Duration = Duration::from_millis(500);
/// If a consumer has not pulled from a new master within this time, it is assumed to be still
/// waiting for the response to a pull that it sent to the former master.
const FIRST_PULL_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which the consumers of a group are notified to rebalance, if the group has not
/// pulled from the new master.
const REBALANCE_INTERVAL: Duration = Duration::from_millis(300);
/// How long a forced rebalance hides the members of a consumer group from the group's member list.
/// The time starts when the first member asks for the list, and all other members must ask before
/// it ends. The value is generous for two reasons: the first request may have been sent before the
/// rebalance notification, and the members reach the former master's address at different times.
const REVOCATION_TIME: Duration = Duration::from_secs(1);
/// The time limit of a forced rebalance. A rebalance can be slow, because consumers query the
/// former master's address, which may be unreachable at first. After this time, the consumers'
/// pending pulls time out anyway.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(20);

/// Reacts to this broker's role changes until `stop` is cancelled. Does nothing if the broker has a
/// fixed role.
pub(crate) async fn follow(broker: Arc<BrokerState>, stop: CancellationToken) {
    if broker.node.elects_master() {
        tokio::select! {
            () = stop.cancelled() => {}
            () = follow_roles(&broker) => {}
            () = rebalance_after_elections(&broker) => {}
        }
    }
}

/// Invalidates cached routes on each role change, and releases long polls when this broker stops
/// being master. Once per [`TICK`], it also records that the process is running, so that a freeze
/// can be detected.
async fn follow_roles(broker: &Arc<BrokerState>) {
    let mut roles = broker.node.role.subscribe();
    let mut previous_role = roles.borrow_and_update().role;
    loop {
        broker
            .clients
            .forwarding
            .tick(Instant::now(), forward::freeze_timeout(broker));
        if tokio::time::timeout(TICK, roles.changed()).await.is_err() {
            continue;
        }

        let current_role = roles.borrow_and_update().role;
        broker.routes.invalidate();
        if previous_role == ReplicaRole::Master && current_role != ReplicaRole::Master {
            // Release the long polls. Their consumers then poll again, and the new requests are
            // forwarded to the new master.
            pull::resume_on_blocking_pool(broker, broker.suspended_polls.take_all());
            broker.suspended_polls.wake_all_pops();
        }
        previous_role = current_role;
    }
}

/// Calls [`force_rebalance`] once for each term in which this broker becomes master.
async fn rebalance_after_elections(broker: &BrokerState) {
    let mut roles = broker.node.role.subscribe();
    let mut term = 0;
    loop {
        let elected = roles.wait_for(|role| role.role == ReplicaRole::Master && role.term != term);
        let Ok(new_term) = elected.await.map(|role| role.term) else {
            return;
        };
        term = new_term;
        force_rebalance(broker).await;
    }
}

/// Forces a rebalance of each consumer group that has not yet pulled from this broker, which has
/// just become master.
///
/// When the connection to the former master closes, Go consumers, and sometimes Java consumers,
/// keep waiting 30 s for their pending pulls. They pull again sooner if they lose their queues and
/// get them back. So this function first hides a group's members from its member list, which
/// revokes their queues, and later restores the list. After each of the two changes, it notifies
/// the members to rebalance.
async fn force_rebalance(broker: &BrokerState) {
    // Give the consumers some time, and note which groups pull on their own.
    let rebalances = &broker.clients.forced_rebalances;
    rebalances.watch_pulls();
    tokio::time::sleep(FIRST_PULL_TIMEOUT).await;
    let pulling_groups = rebalances.take_pulling();

    let mut revoked_groups = Vec::new();
    for (name, group) in broker.clients.consumers.all() {
        if !pulling_groups.contains(&*name) && may_rebalance(broker, &name, &group).await {
            tracing::info!(group = name, "consumers that do not pull have to rebalance");
            rebalances.revoke(&name);
            revoked_groups.push(name);
        }
    }

    // Keep notifying each group until its members have had `REVOCATION_TIME` to see the empty
    // member list. Then restore the list and notify the members once more, so that they take their
    // queues back.
    let deadline = Instant::now() + REBALANCE_TIMEOUT;
    while !revoked_groups.is_empty() {
        let must_give_up = Instant::now() >= deadline || !broker.node.is_master();
        revoked_groups.retain(|group| {
            let hidden_since = rebalances.hidden_since(group);
            let is_done = must_give_up
                || hidden_since.is_some_and(|since| since.elapsed() >= REVOCATION_TIME);
            if is_done {
                rebalances.restore(group);
            }
            notify_members(broker, group);
            !is_done
        });
        tokio::time::sleep(REBALANCE_INTERVAL).await;
    }
}

/// Whether a consumer group can safely be forced to give up its queues and rebalance. The
/// redelivery of uncommitted messages counts as safe.
async fn may_rebalance(broker: &BrokerState, group_name: &str, group: &ConsumerGroup) -> bool {
    let clients = &broker.clients;
    let metadata = &broker.metadata;

    // The group must react to a rebalance notification. That requires notifications to be enabled,
    // and the members to be push consumers in clustering mode.
    let are_notifications_enabled = broker.node.config().notify_consumer_ids_changed_enable
        && metadata
            .groups
            .find(group_name)
            .is_some_and(|config| config.notify_consumer_ids_changed_enable);
    let members = group.members();
    if !are_notifications_enabled || group.is_pull() || group.is_broadcasting() {
        return false;
    }

    // A member without a remoting connection to this broker cannot be notified.
    let has_unreachable_member = members
        .iter()
        .any(|member| clients.connections.get(member.connection_id).is_none());
    if has_unreachable_member {
        return false;
    }

    // A group that holds queue locks consumes in order. While such a consumer is handling a
    // message, it would keep its locked queue until a later rebalance.
    if clients
        .locks
        .is_locked(group_name, broker.node.clock.monotonic())
    {
        return false;
    }

    for topic in group.subscriptions().keys() {
        if topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) {
            continue;
        }
        // Every queue must have a committed offset or be empty. Otherwise the consumer that takes
        // the queue next may begin at its end, and skip messages.
        let can_resume_queue = |queue_id| {
            metadata
                .offsets
                .query(group_name, topic, queue_id)
                .is_some()
                || broker.store.cached_end_offset(topic, queue_id) == Some(0)
        };
        let topic_entry = metadata.topics.get(topic);
        let can_resume_all_queues = topic_entry
            .is_some_and(|entry| (0..entry.config.read_queue_nums).all(can_resume_queue));

        // The topic must exist only on this broker group. Otherwise the consumers would also give
        // up their queues on other broker groups, whose offsets cannot be checked here.
        let route = broker.routes.topic_route(topic).await;
        if !can_resume_all_queues || route.is_none_or(|route| route.queue_datas.len() != 1) {
            return false;
        }
    }
    true
}
