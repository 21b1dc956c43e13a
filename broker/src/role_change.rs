//! Moves clients to the new master when an election changes this broker's role.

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
/// The interval at which a new master tells the members of a consumer group to rebalance, if the
/// group has not pulled from it since the election.
const REBALANCE_INTERVAL: Duration = Duration::from_millis(300);
/// How long a forced rebalance hides the members of a consumer group from the group's member list.
/// A consumer that is missing from the list gives up its queues.
///
/// The time starts when the first member asks for the list, and all other members must ask before
/// the time ends. The value is generous for two reasons. The first member may have asked before the
/// rebalance notification was sent. Also, the members reach the former master's address at
/// different times.
const REVOCATION_TIME: Duration = Duration::from_secs(1);
/// The time limit of a forced rebalance. A rebalance can be slow, because consumers query the
/// former master's address, which may be unreachable at first. A longer limit would not help,
/// because the consumers' pending pulls time out by then anyway.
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

/// Each time this broker becomes master in a new term, forces a rebalance of the consumer groups
/// that do not pull from it.
async fn rebalance_after_elections(broker: &Arc<BrokerState>) {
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

/// Runs after this broker has become master. Forces a rebalance of each consumer group that does
/// not begin to pull from this broker by itself.
///
/// When the connection to the former master closes, Go consumers, and sometimes Java consumers,
/// keep waiting 30 s for their pending pulls. They pull again sooner if they lose their queues and
/// get them back. So the broker first answers the group's members with an empty member list, which
/// revokes their queues. Later it answers with the real list again. After each of the two changes,
/// it notifies the members to rebalance.
async fn force_rebalance(broker: &Arc<BrokerState>) {
    // Give the consumers some time, and note which groups pull on their own.
    let rebalances = &broker.clients.forced_rebalances;
    rebalances.start_recording_pulls();
    tokio::time::sleep(FIRST_PULL_TIMEOUT).await;
    let pulling_groups = rebalances.take_pulling_groups();

    // The remaining groups have not pulled. Where it is safe, make their consumers give up their
    // queues, by hiding the group's members from the member list.
    let mut revoked_groups = Vec::new();
    for (name, group) in broker.clients.consumers.all() {
        if !pulling_groups.contains(&*name) && may_rebalance(broker, &name, &group).await {
            tracing::info!(group = name, "consumers that do not pull have to rebalance");
            rebalances.start_hiding_members(&name);
            revoked_groups.push(name);
        }
    }

    // Notify each group repeatedly, so that its members fetch the empty member list. Once the first
    // member has done so, the others get `REVOCATION_TIME` to follow. Then restore the list and
    // notify the members once more, so that they take their queues back.
    let deadline = Instant::now() + REBALANCE_TIMEOUT;
    while !revoked_groups.is_empty() {
        let must_give_up = Instant::now() >= deadline || !broker.node.is_master();
        let mut still_revoked_groups = Vec::new();
        for group in revoked_groups {
            let first_empty_list_at = rebalances.first_empty_list_at(&group);
            let is_done = must_give_up
                || first_empty_list_at.is_some_and(|since| since.elapsed() >= REVOCATION_TIME);
            if is_done {
                rebalances.stop_hiding_members(&group);
            }
            notify_members(broker, &group);
            if !is_done {
                still_revoked_groups.push(group);
            }
        }
        revoked_groups = still_revoked_groups;
        tokio::time::sleep(REBALANCE_INTERVAL).await;
    }
}

/// Whether a consumer group can be forced to give up its queues and rebalance, without the risk of
/// skipping messages. A rebalance may redeliver uncommitted messages, but that is acceptable.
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

    // Do not force a rebalance of a group that consumes in order, which is a group that holds queue
    // locks. While an ordered consumer is handling a message, it does not give up the queue at
    // once, but only at some later rebalance.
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

        // Each queue must be empty or have a committed offset. Otherwise the next consumer of the
        // queue might begin at the queue's end, and skip messages.
        let can_resume = can_resume_all_queues(broker, group_name, topic);

        // The topic must exist only on this broker group. Otherwise the consumers would also give
        // up their queues on other broker groups, whose offsets cannot be checked here.
        let route = broker.routes.topic_route(topic).await;
        let is_on_one_broker_group = route.is_some_and(|route| route.queue_datas.len() == 1);
        if !can_resume || !is_on_one_broker_group {
            return false;
        }
    }
    true
}

/// Whether the consumer group can resume every queue of `topic` without skipping messages. That is
/// the case if each queue is empty or has a committed offset of the group. Without a committed
/// offset, the next consumer of a queue may begin at the queue's end.
fn can_resume_all_queues(broker: &BrokerState, group_name: &str, topic: &str) -> bool {
    let metadata = &broker.metadata;
    let is_empty = |queue_id| {
        !broker.store.is_queue_cold(topic, queue_id)
            && broker.store.cached_end_offset(topic, queue_id) == Some(0)
    };
    let can_resume_queue = |queue_id| {
        metadata
            .offsets
            .query(group_name, topic, queue_id)
            .is_some()
            || is_empty(queue_id)
    };
    metadata
        .topics
        .get(topic)
        .is_some_and(|entry| (0..entry.config.read_queue_nums).all(can_resume_queue))
}
