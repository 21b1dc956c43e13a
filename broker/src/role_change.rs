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

/// Interval in which the member notes that its process runs.
const TICK: Duration = Duration::from_millis(500);
/// A consumer that has not pulled from a new master within this time waits for a pull that is lost.
const FIRST_PULL_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval in which it is told to rebalance.
const REBALANCE_INTERVAL: Duration = Duration::from_millis(300);
/// Time from the first member's question in which all must have asked. The first one may be old,
/// and members get through to the former master's address one after the other.
const REVOCATION_TIME: Duration = Duration::from_secs(1);
/// Consumers ask the former master's address, which may lead nowhere yet. After this time their
/// pulls time out anyway.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs until `stop` is cancelled. Does nothing with fixed roles.
pub(crate) async fn follow(broker: Arc<BrokerState>, stop: CancellationToken) {
    if broker.node.elects_master() {
        tokio::select! {
            () = stop.cancelled() => {}
            () = follow_roles(&broker) => {}
            () = rebalance_after_elections(&broker) => {}
        }
    }
}

async fn follow_roles(broker: &Arc<BrokerState>) {
    let mut roles = broker.node.role.subscribe();
    let mut before = roles.borrow_and_update().role;
    loop {
        broker
            .clients
            .forwarding
            .tick(Instant::now(), forward::freeze_timeout(broker));
        if tokio::time::timeout(TICK, roles.changed()).await.is_err() {
            continue;
        }
        let now = roles.borrow_and_update().role;
        broker.routes.invalidate();
        if before == ReplicaRole::Master && now != ReplicaRole::Master {
            // Their consumers ask again, and are forwarded.
            pull::resume_on_blocking_pool(broker, broker.suspended_polls.take_all());
            broker.suspended_polls.wake_all_pops();
        }
        before = now;
    }
}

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

/// Go's consumers, and at times Java's, wait 30 s for a pull whose connection has closed. They
/// pull again if they lose their queues and get them back. So they are told to rebalance, and for a
/// moment they do not find themselves among the members.
async fn force_rebalance(broker: &BrokerState) {
    let table = &broker.clients.forced_rebalances;
    table.watch_pulls();
    tokio::time::sleep(FIRST_PULL_TIMEOUT).await;
    let pulling = table.take_pulling();
    let mut groups = Vec::new();
    for (name, group) in broker.clients.consumers.all() {
        if !pulling.contains(&*name) && may_rebalance(broker, &name, &group).await {
            tracing::info!(group = name, "consumers that do not pull have to rebalance");
            table.revoke(&name);
            groups.push(name);
        }
    }
    let until = Instant::now() + REBALANCE_TIMEOUT;
    while !groups.is_empty() {
        let is_over = Instant::now() >= until || !broker.node.is_master();
        groups.retain(|group| {
            let hidden = table.hidden_since(group);
            let is_done = is_over || hidden.is_some_and(|at| at.elapsed() >= REVOCATION_TIME);
            if is_done {
                table.restore(group);
            }
            notify_members(broker, group);
            !is_done
        });
        tokio::time::sleep(REBALANCE_INTERVAL).await;
    }
}

/// Whether a group can give up its queues without harm, other than getting again the messages that
/// it has not committed.
async fn may_rebalance(broker: &BrokerState, name: &str, group: &ConsumerGroup) -> bool {
    let clients = &broker.clients;
    let metadata = &broker.metadata;
    let is_notified = broker.node.config().notify_consumer_ids_changed_enable
        && metadata
            .groups
            .find(name)
            .is_some_and(|g| g.notify_consumer_ids_changed_enable);
    let members = group.members();
    if !is_notified
        || group.is_pull()
        || group.is_broadcasting()
        || members.iter().any(|m| clients.connections.get(m.connection_id).is_none())
        // An ordered consumer that is handling a message keeps its queue until a later rebalance.
        || clients.locks.is_locked(name, broker.node.clock.monotonic())
    {
        return false;
    }
    for topic in group.subscriptions().keys() {
        if topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) {
            continue;
        }
        // Without a stored offset, a consumer may begin at the end of the queue.
        let has_offset = |id| {
            metadata.offsets.query(name, topic, id).is_some()
                || broker.store.cached_end_offset(topic, id) == Some(0)
        };
        let known = metadata.topics.get(topic);
        let has_offsets = known.is_some_and(|t| (0..t.config.read_queue_nums).all(has_offset));
        // It would also give up the queues of other broker groups, about which nothing is known.
        let route = broker.routes.topic_route(topic).await;
        if !has_offsets || route.is_none_or(|route| route.queue_datas.len() != 1) {
            return false;
        }
    }
    true
}
