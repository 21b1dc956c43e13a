//! HEART_BEAT, UNREGISTER_CLIENT, CHECK_CLIENT_CONFIG, and what happens when a connection is lost.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::access::{AclActionSet, AclResourceType};
use broker_core::client::{ClientChannelInfo, ConnectionRegistrationItem, ConsumerGroup};
use broker_core::metadata::subscription::is_system_group;
use broker_core::metadata::topic::perm;
use protocol::body::{CheckClientRequestBody, ConsumerData, HeartbeatData};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use protocol::{RemotingCommand, request_code, response_code};
use remoting::connection::Connection;

use super::handler::{ExtFieldGetters, RequestError, RequestHandlerResult, body, ok};
use crate::authorization::{
    AccessControlledRequest, AclResources, Authorized, Principal, group_resource, resource,
};
use crate::pull::subscription;

/// The maximum length, in bytes, of each name that a remoting or gRPC client registers: its client
/// id, its producer groups and its access key.
pub(crate) const MAX_NAME_BYTES: usize = 1_024;
/// The maximum number of consumer groups for which one heartbeat creates the settings or the retry
/// topic. The client joins any further new groups with its next heartbeats.
const MAX_NEW_GROUPS_PER_HEARTBEAT: usize = 500;
/// The limit for notifying consumers on the current thread. Another thread sends the notifications
/// if a group has more members than this, or if one event changes more groups than this.
const MAX_INLINE_NOTIFICATIONS: usize = 16;
/// If the registrations of a closed connection take more memory than this, another thread removes
/// them. About 200 group memberships take this much memory.
const INLINE_REMOVAL_BYTES: usize = 64 << 10;

/// HEART_BEAT (34).
///
/// This handler and [`connection_closed`] both run on the connection's own task. A client is
/// therefore never registered after its connection has closed.
///
/// The response omits the ext fields of 5.x's heartbeat V2, so that clients keep sending V1
/// heartbeats.
pub(crate) fn heartbeat(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let heartbeat = principal.authorize(body::<HeartbeatData>(request)?)?;
    check_name_length("client id", &heartbeat.client_id)?;
    for producer in &heartbeat.producer_data_set {
        check_name_length("producer group", &producer.group_name)?;
    }

    let info = ClientChannelInfo {
        connection_id: connection.id(),
        user: principal.user().map(Arc::from),
        peer: principal.address(),
        client_id: heartbeat.client_id.as_str().into(),
        language: request.language,
        version: request.version,
        last_heartbeat_at: broker.node.clock.monotonic(),
    };

    broker.clients.connections.insert(connection);
    register(broker, &heartbeat, &info)?;
    ok()
}

pub(super) fn check_name_length(kind: &str, name: &str) -> Result<(), RequestError> {
    let len = name.len();
    if len > MAX_NAME_BYTES {
        return Err(RequestError::system_error(format!(
            "a {kind} may have at most {MAX_NAME_BYTES} bytes, but this one has {len}"
        )));
    }
    Ok(())
}

impl AccessControlledRequest for HeartbeatData {
    fn code(&self) -> i32 {
        request_code::HEART_BEAT
    }

    fn resources(&self) -> AclResources<'_> {
        let mut resources = AclResources::new();
        for consumer in &self.consumer_data_set {
            resources.extend(consumer.subscription_data_set.iter().map(|subscription| {
                let topic = subscription.topic.as_str().into();
                resource(AclResourceType::Topic, topic, AclActionSet::SUB)
            }));
            resources.push(group_resource(&consumer.group_name));
        }
        resources
    }
}

/// Adds a remoting or gRPC client to the consumer and producer groups that its heartbeat names.
///
/// Fails if the memory limit for clients leaves no room for one of these memberships. The client is
/// still added to the other groups, so that its existing memberships do not expire.
pub(crate) fn register(
    broker: &Arc<BrokerState>,
    heartbeat: &Authorized<HeartbeatData>,
    info: &ClientChannelInfo,
) -> Result<(), RequestError> {
    let memory_ledger = &broker.clients.registration_memory;
    let connection_id = info.connection_id;
    let user = info.user.as_ref();
    let ordinary_user = heartbeat.principal().ordinary_user();

    // `memory_ledger` enforces the memory limit, and must admit each membership before the
    // membership is added. All memberships of a client must share one copy of the client id, which
    // the ledger keeps. So put that copy into `info`.
    let info = ClientChannelInfo {
        client_id: memory_ledger
            .admit_client_id(connection_id, user, &info.client_id)
            .ok_or_else(no_room)?,
        ..info.clone()
    };

    // A failed membership does not stop the others. `outcome` keeps the last error.
    let mut outcome = Ok(());
    let mut changed_groups = Vec::new();
    for consumer in consumers_to_register(broker, heartbeat, &mut outcome) {
        if !memory_ledger.admit_consumer(connection_id, user, consumer) {
            outcome = Err(no_room());
        } else if let Err(error) = register_consumer(
            broker,
            ordinary_user,
            consumer,
            info.clone(),
            &mut changed_groups,
        ) {
            outcome = Err(error);
        }
    }
    notify_groups(broker, changed_groups);

    for producer in &heartbeat.producer_data_set {
        let group = &producer.group_name;
        if memory_ledger.admit(
            connection_id,
            user,
            ConnectionRegistrationItem::Producer(group.clone()),
        ) {
            broker.clients.producers.register(group, info.clone());
        } else {
            outcome = Err(no_room());
        }
    }
    outcome
}

/// Selects the consumers of a heartbeat that the broker will register, so that the work for one
/// heartbeat is bounded. If a group is listed twice, only its last entry takes effect.
///
/// New groups beyond [`MAX_NEW_GROUPS_PER_HEARTBEAT`] are left out. In that case, `outcome` is set
/// to an error.
fn consumers_to_register<'a>(
    broker: &BrokerState,
    heartbeat: &'a HeartbeatData,
    outcome: &mut Result<(), RequestError>,
) -> Vec<&'a ConsumerData> {
    // Remove duplicates. Walk the list backwards, so that the last entry of each group is kept.
    let mut group_names = HashSet::new();
    let mut consumers: Vec<_> = heartbeat.consumer_data_set.iter().rev().collect();
    consumers.retain(|consumer| group_names.insert(&consumer.group_name));
    consumers.reverse();

    let mut new_group_count = 0;
    consumers.retain(|consumer| {
        let is_new_group = needs_creation(broker, &consumer.group_name);
        new_group_count += usize::from(is_new_group);
        !is_new_group || new_group_count <= MAX_NEW_GROUPS_PER_HEARTBEAT
    });
    if new_group_count > MAX_NEW_GROUPS_PER_HEARTBEAT {
        let remark = format!(
            "[OVERLOAD]one heartbeat creates at most {MAX_NEW_GROUPS_PER_HEARTBEAT} consumer groups"
        );
        *outcome = Err(RequestError::new(response_code::SYSTEM_BUSY, remark));
    }
    consumers
}

/// Whether [`register_consumer`] would create the settings or the retry topic of a consumer group.
fn needs_creation(broker: &BrokerState, group: &str) -> bool {
    if !broker.node.is_master() {
        return false;
    }
    let Some(settings) = broker.metadata.groups.find(group) else {
        return broker.node.config().auto_create_subscription_group || is_system_group(group);
    };

    let retry_topic = format!("{RETRY_GROUP_TOPIC_PREFIX}{group}");
    settings.retry_queue_nums > 0 && broker.metadata.topics.get(&retry_topic).is_none()
}

/// Returns the error for a client that cannot be registered for lack of room. Either the client
/// tables are full, or the client has used up its share of them.
pub(crate) fn no_room() -> RequestError {
    let remark = "[OVERLOAD]no room for the groups and subscriptions of this client";
    RequestError::new(response_code::SYSTEM_BUSY, remark)
}

/// Adds a consumer to its group, and creates the group's retry topic. Adds the group to
/// `changed_groups` if its members must rebalance.
///
/// Fails only if a limit is reached: one of the consumer's subscriptions exceeds the broker's
/// memory limit for clients, or the ordinary user `user` has no room for a new group. If the group
/// does not exist and cannot be created for another reason, the consumer is ignored.
fn register_consumer(
    broker: &Arc<BrokerState>,
    user: Option<&str>,
    consumer: &ConsumerData,
    client_info: ClientChannelInfo,
    changed_groups: &mut Vec<String>,
) -> Result<(), RequestError> {
    let config = broker.node.config();
    let Some(group) = broker.find_or_create_group(&config, user, &consumer.group_name)? else {
        tracing::debug!(
            group = consumer.group_name,
            "a heartbeat names a group that does not exist"
        );
        return Ok(());
    };

    // Only the master creates the retry topic. Consumers send their heartbeats to the master as
    // well as to the slaves, and the slaves copy the topic from the master.
    if group.retry_queue_nums > 0 && broker.node.is_master() {
        let topic = format!("{RETRY_GROUP_TOPIC_PREFIX}{}", consumer.group_name);
        if let Err(error) = broker.admit_topic_with_queues(user, &topic, group.retry_queue_nums) {
            tracing::debug!(topic, %error, "cannot create the retry topic");
        } else if let Err(error) = broker.metadata.topics.create_for_group(
            &topic,
            group.retry_queue_nums,
            perm::READ | perm::WRITE,
            consumer.unit_mode,
        ) {
            tracing::warn!(topic, %error, "cannot create the retry topic; the next heartbeat tries again");
        }
    }

    let registration = broker.clients.consumers.register(consumer, client_info);

    // The broker remembers which topics the group actively consumes. Clear that list if the group
    // may have unsubscribed from one of them.
    if registration.may_have_unsubscribed_topic {
        broker
            .metadata
            .offsets
            .clear_active_topics(&consumer.group_name);
    }
    if registration.needs_rebalance {
        changed_groups.push(consumer.group_name.clone());
    }
    if !registration.has_stored_all_subscriptions {
        return Err(no_room());
    }
    Ok(())
}

/// UNREGISTER_CLIENT (35): removes the client of this connection from a producer group, a consumer
/// group, or both. An empty group name means that the request names no such group.
pub(crate) fn unregister_client(
    broker: &Arc<BrokerState>,
    connection: &Arc<Connection>,
    _: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let producer_group = request.text_or_blank("producerGroup");
    if !producer_group.is_empty() {
        broker
            .clients
            .producers
            .unregister(producer_group, connection.id());
    }

    let consumer_group = request.text_or_blank("consumerGroup");

    // Each group membership counts against a memory limit for clients. Release the share of both
    // memberships.
    for registration in [
        ConnectionRegistrationItem::Producer(producer_group.to_owned()),
        ConnectionRegistrationItem::Consumer(consumer_group.to_owned()),
    ] {
        broker
            .clients
            .registration_memory
            .release(connection.id(), &registration);
    }

    let consumers = &broker.clients.consumers;
    let has_left_group =
        !consumer_group.is_empty() && consumers.unregister(consumer_group, connection.id());
    if has_left_group {
        tracing::info!(
            group = consumer_group,
            client = request.text_or_blank("clientID"),
            "a consumer unregistered"
        );
        if should_notify_members(broker, consumer_group) {
            notify_members(broker, consumer_group);
        }
    }
    ok()
}

/// CHECK_CLIENT_CONFIG (46): a consumer asks whether its filter will work.
pub(crate) fn check_client_config(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    if request.body.is_empty() {
        return ok();
    }
    let check: CheckClientRequestBody = body(request)?;
    if let Some(data) = check.subscription_data {
        subscription::check_expression(broker, &data.expression_type, &data.sub_string)?;
    }
    ok()
}

/// Removes the clients and the waiting requests of a closed connection or gRPC session.
pub(crate) fn connection_closed(broker: &Arc<BrokerState>, connection: u64) {
    broker.suspended_polls.remove_connection(connection);
    broker.suspended_polls.wake_pops_of_connection(connection);
    broker.node.connection_closed();

    let clients = &broker.clients;
    if clients.registration_memory.bytes_of(connection) > INLINE_REMOVAL_BYTES {
        // Send nothing more to the client while its removal waits for a thread.
        clients.connections.remove(connection);
        let state = Arc::clone(broker);
        let removal = move || remove_client(&state, connection);
        if broker.pools.table_scans.run(removal) {
            return;
        }
    }
    remove_client(broker, connection);
}

/// Removes a connection or gRPC session from the tables of clients, and notifies the consumer
/// groups that it leaves.
pub(crate) fn remove_client(broker: &Arc<BrokerState>, connection: u64) {
    let clients = &broker.clients;
    clients.connections.remove(connection);
    clients.registration_memory.connection_closed(connection);
    clients.producers.connection_closed(connection);
    notify_groups(broker, clients.consumers.connection_closed(connection));
}

/// Removes clients that sent no heartbeat for `channelExpiredTimeout` and closes their connections.
/// Also removes expired queue locks. Called every 10 s, on a thread that may block.
pub(crate) fn expire_clients(broker: &Arc<BrokerState>) {
    let now = broker.node.clock.monotonic();
    let timeout = u64::try_from(broker.node.config().channel_expired_timeout).unwrap_or(0);
    let heartbeat_cutoff = now.saturating_sub(Duration::from_millis(timeout));
    let (changed_groups, expired_consumers) = broker.clients.consumers.expire(heartbeat_cutoff);

    notify_groups(broker, changed_groups);
    for connection_id in expired_consumers
        .into_iter()
        .chain(broker.clients.producers.expire(heartbeat_cutoff))
    {
        broker.clients.connections.close(connection_id);
    }

    // In a broker group that elects its master, only the master sees lock renewals. The other
    // members must not expire locks, because they cannot tell which locks are still in use.
    if broker.node.is_master() || !broker.node.elects_master() {
        broker.clients.locks.remove_expired(now);
    }
}

/// Notifies the members of consumer groups whose membership has changed, unless a group's settings
/// turn that off.
fn notify_groups(broker: &Arc<BrokerState>, mut groups: Vec<String>) {
    groups.retain(|group| should_notify_members(broker, group));
    if groups.len() > MAX_INLINE_NOTIFICATIONS {
        return notify_on_other_thread(broker, groups);
    }
    for group in groups {
        notify_members(broker, &group);
    }
}

/// Whether a group's members are notified when its membership changes.
fn should_notify_members(broker: &BrokerState, group: &str) -> bool {
    broker
        .metadata
        .groups
        .find(group)
        .is_none_or(|config| config.notify_consumer_ids_changed_enable)
}

/// Sends NOTIFY_CONSUMER_IDS_CHANGED (40) to every member of a consumer group, including a member
/// that has just joined. As in 5.x, the members of a broadcasting group are not notified, because
/// they do not divide the queues among themselves.
///
/// A large group is notified from another thread.
pub(crate) fn notify_members(broker: &Arc<BrokerState>, group: &str) {
    let Some(members) = members_to_notify(broker, group) else {
        return;
    };
    if members.member_count() <= MAX_INLINE_NOTIFICATIONS {
        send_notifications(broker, group, &members);
    } else {
        notify_on_other_thread(broker, vec![group.to_owned()]);
    }
}

fn members_to_notify(broker: &BrokerState, group: &str) -> Option<Arc<ConsumerGroup>> {
    if !broker.node.config().notify_consumer_ids_changed_enable {
        return None;
    }
    let members = broker.clients.consumers.group(group)?;
    (!members.is_broadcasting()).then_some(members)
}

/// Notifies the members of `groups` from another thread. All groups that wait for this share one
/// job, so the waiting work does not grow with the number of changes.
fn notify_on_other_thread(broker: &Arc<BrokerState>, groups: Vec<String>) {
    let is_first = broker.clients.groups_to_notify.add(groups);
    if !is_first {
        return;
    }

    let state = Arc::clone(broker);
    let is_accepted = broker.pools.table_scans.run(move || {
        for group in state.clients.groups_to_notify.take() {
            if let Some(members) = members_to_notify(&state, &group) {
                send_notifications(&state, &group, &members);
            }
        }
    });

    // If the pool is busy, no notification is sent. The members then notice the change at their
    // next periodic rebalance.
    if !is_accepted {
        broker.clients.groups_to_notify.take();
    }
}

fn send_notifications(broker: &BrokerState, group: &str, members: &ConsumerGroup) {
    let notice = RemotingCommand::request(request_code::NOTIFY_CONSUMER_IDS_CHANGED)
        .with_ext("consumerGroup", group);
    for member in members.members() {
        if let Some(connection) = broker.clients.connections.get(member.connection_id) {
            connection.notify(notice.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI64, Ordering};

    use config::broker::BrokerConfig;
    use remoting::RemotingClient;
    use store::Clock;

    use super::*;

    const FIVE_MINUTES: i64 = 300_000;

    struct FakeClock {
        wall: AtomicI64,
        monotonic: AtomicI64,
    }

    impl Clock for FakeClock {
        fn now_ms(&self) -> i64 {
            self.wall.load(Ordering::SeqCst)
        }
        fn monotonic(&self) -> Duration {
            Duration::from_millis(self.monotonic.load(Ordering::SeqCst).unsigned_abs())
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn clients_and_locks_expire_with_time_and_not_with_the_clock() {
        let directory = tempfile::tempdir().unwrap();
        let clock = Arc::new(FakeClock {
            wall: AtomicI64::new(1_700_000_000_000),
            monotonic: AtomicI64::new(FIVE_MINUTES),
        });
        let config = BrokerConfig {
            bind_address: "127.0.0.1".to_owned(),
            listen_port: 0,
            http_port: 0,
            store_path_root_dir: directory.path().to_string_lossy().into_owned(),
            mapped_file_size_commit_log: 1 << 20,
            shutdown_drain_ms: 0,
            ..BrokerConfig::default()
        };
        let settings = crate::BrokerSettings::new(config).unwrap();
        let broker =
            crate::Broker::start_with_clock(settings, Arc::clone(&clock) as Arc<dyn Clock>);
        let running = broker.await.unwrap();
        let broker = &running.state;
        let address = broker.node.listen_address().to_string();
        // Use a second client for the lock requests, because the broker closes the first client's
        // connection when that client expires.
        let client = RemotingClient::default();
        let other = RemotingClient::default();
        let ask = async |client: &RemotingClient, code: i32, body: String| {
            let request = RemotingCommand::request(code).with_body(body);
            let limit = Duration::from_secs(20);
            client.invoke(&address, request, limit).await.unwrap()
        };
        let lock = async |client: &str| {
            let queue = r#"{"brokerName":"b","queueId":0,"topic":"T"}"#;
            let body =
                format!(r#"{{"clientId":"{client}","consumerGroup":"G","mqSet":[{queue}]}}"#);
            let response = ask(&other, request_code::LOCK_BATCH_MQ, body).await;
            String::from_utf8_lossy(&response.body).contains("queueId")
        };
        let heartbeat = r#"{"clientID":"a","consumerDataSet":[{"groupName":"G"}],"producerDataSet":[{"groupName":"P"}]}"#;
        let response = ask(&client, request_code::HEART_BEAT, heartbeat.to_owned()).await;
        assert_eq!(response.code, response_code::SUCCESS);
        assert!(lock("a").await);

        for step in [FIVE_MINUTES, -2 * FIVE_MINUTES] {
            clock.wall.fetch_add(step, Ordering::SeqCst);
            expire_clients(broker);
            assert!(broker.clients.consumers.group("G").is_some(), "{step}");
            assert_eq!(broker.clients.producers.members("P").len(), 1, "{step}");
            assert!(!lock("b").await, "{step}");
        }
        clock.monotonic.fetch_add(FIVE_MINUTES, Ordering::SeqCst);
        expire_clients(broker);
        assert!(broker.clients.consumers.group("G").is_none());
        assert!(broker.clients.producers.members("P").is_empty());
        assert!(lock("b").await);
        running.shutdown().await;
    }
}
