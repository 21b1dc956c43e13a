use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use protocol::body::{ConsumeFromWhere, ConsumeType, ConsumerData, MessageModel, SubscriptionData};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use runtime::sync::{Mutex, RwLock};
use store::Clock;

use super::{ClientChannelInfo, ledger};
use crate::shared_limit::{SharePermit, SharedLimit};

/// A timestamp in the year 2001, in milliseconds. A `subVersion` below this value is treated as a
/// counter rather than as a timestamp.
const MIN_TIMESTAMP_MS: i64 = 1_000_000_000_000;
const NANOS_PER_MILLI: i64 = 1_000_000;
/// For one heartbeat, at most this many changes to a group's subscriptions are logged individually.
const MAX_LOGGED_CHANGES: usize = 16;

/// Interprets a `subVersion` as a timestamp in milliseconds, or returns `None` if it is a counter.
/// The Go client uses nanoseconds, the other clients milliseconds.
fn timestamp_ms(sub_version: i64) -> Option<i64> {
    let candidates = [sub_version / NANOS_PER_MILLI, sub_version];
    candidates.into_iter().find(|ms| *ms >= MIN_TIMESTAMP_MS)
}

/// Consumer groups with their members, subscriptions and message models (upstream `ConsumerManager`
/// and `ConsumerGroupInfo`). An unknown message model is treated as clustering.
#[derive(Debug)]
pub struct ConsumerManager {
    /// The groups that each connection has joined, so that no request has to search all groups. A
    /// membership that has expired stays in this map until its connection is closed.
    group_names_by_connection: Mutex<HashMap<u64, BTreeSet<Box<str>>>>,
    groups: RwLock<HashMap<Box<str>, Arc<ConsumerGroup>>>,
    /// The memory budget for the subscriptions of all groups. It is separate from the
    /// per-connection accounting, because a subscription may outlive the connection that sent it.
    subscription_memory: SharedLimit,
}

impl Default for ConsumerManager {
    fn default() -> Self {
        Self {
            group_names_by_connection: Mutex::default(),
            groups: RwLock::default(),
            subscription_memory: SharedLimit::new(ledger::MAX_BYTES),
        }
    }
}

#[derive(Debug, Default)]
pub struct ConsumerGroup {
    state: RwLock<ConsumerGroupState>,
}

#[derive(Debug, Default)]
struct ConsumerGroupState {
    consume_type: ConsumeType,
    message_model: MessageModel,
    consume_from_where: ConsumeFromWhere,
    subscriptions: BTreeMap<String, ConsumerGroupSubscription>,
    members_by_connection_id: HashMap<u64, ConsumerGroupMember>,
    /// The number of members after the last heartbeat.
    member_count_at_last_heartbeat: usize,
    /// Whether this group has been removed from the consumer table. The flag is set under the write
    /// lock when the last member has left. A caller that still holds a reference to a removed group
    /// must look up the group again by name.
    is_removed: bool,
}

#[derive(Debug)]
struct ConsumerGroupSubscription {
    data: Arc<SubscriptionData>,
    /// The connection that sent the subscription.
    sender_connection_id: u64,
    /// When the group first subscribed to the topic, on the monotonic clock.
    created_at: Duration,
    memory: SharePermit,
}

#[derive(Debug)]
struct ConsumerGroupMember {
    info: ClientChannelInfo,
    /// The member's subscription version for each topic, from its last heartbeat.
    sub_version_by_topic: BTreeMap<String, i64>,
    message_model: MessageModel,
}

impl ConsumerGroupMember {
    /// Whether the member subscribes only to retry topics, as a consumer that uses `assign()` does.
    /// Such a member may read any topic.
    fn has_no_subscription(&self) -> bool {
        let mut topics = self.sub_version_by_topic.keys();
        topics.all(|topic| topic.starts_with(RETRY_GROUP_TOPIC_PREFIX))
    }

    /// Whether the member may have stopped reading a topic since its previous heartbeat. `previous`
    /// is the member's state from that heartbeat.
    fn may_have_unsubscribed_since(&self, previous: &Self) -> bool {
        let mut previous_topics = previous.sub_version_by_topic.keys();
        previous.has_no_subscription()
            || previous_topics.any(|topic| !self.sub_version_by_topic.contains_key(topic))
    }
}

/// The changes that a heartbeat has made to one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsumerRegistrationOutcome {
    /// Whether the group has a new member or a different set of topics. If so, the members must be
    /// told to rebalance (request code 40).
    pub needs_rebalance: bool,
    pub is_new_member: bool,
    /// Whether the group may have stopped reading a topic. That is possible if the group was
    /// offline or has lost a member. It is also possible if the heartbeat's sender has dropped a
    /// subscription or its assigned queues.
    ///
    /// The value is always false while some member has no subscription, because such a member may
    /// read any topic.
    pub may_have_unsubscribed_topic: bool,
    /// Whether all subscriptions of the heartbeat were stored. It is false if the consumer table
    /// had no room for one of them.
    pub has_stored_all_subscriptions: bool,
}

impl ConsumerManager {
    /// The memory that the subscriptions of each user take, in bytes.
    pub fn subscription_memory(&self) -> &SharedLimit {
        &self.subscription_memory
    }

    pub fn group(&self, group: &str) -> Option<Arc<ConsumerGroup>> {
        self.groups.read().get(group).cloned()
    }

    /// Adds or updates a group member from one `ConsumerData` of a heartbeat.
    pub fn register(
        &self,
        data: &ConsumerData,
        info: ClientChannelInfo,
    ) -> ConsumerRegistrationOutcome {
        self.group_names_by_connection
            .lock()
            .entry(info.connection_id)
            .or_default()
            .insert(data.group_name.as_str().into());

        // Retry if the group is removed between the lookup and the registration.
        loop {
            let group = match self.group(&data.group_name) {
                Some(group) => group,
                None => Arc::clone(
                    self.groups
                        .write()
                        .entry(data.group_name.as_str().into())
                        .or_default(),
                ),
            };
            if let Some(registration) = group.register(data, &info, &self.subscription_memory) {
                return registration;
            }
        }
    }

    /// Removes a connection from a group. Returns whether the connection was a member of the group.
    pub fn unregister(&self, group: &str, connection: u64) -> bool {
        if let Some(names) = self.group_names_by_connection.lock().get_mut(&connection) {
            names.remove(group);
        }
        self.remove_member(group, connection)
    }

    /// Removes a connection from all groups. Returns the groups whose other members must be
    /// notified.
    pub fn connection_closed(&self, connection: u64) -> Vec<String> {
        let group_names = self.group_names_by_connection.lock().remove(&connection);

        let mut affected_groups = Vec::new();
        for name in group_names.into_iter().flatten() {
            if self.remove_member(&name, connection) {
                tracing::info!(group = %name, connection, "a consumer left");
                affected_groups.push(name.into());
            }
        }
        affected_groups
    }

    /// Removes a connection from the members of a group, and drops the group if it is then empty.
    /// Returns whether the connection was a member of the group.
    fn remove_member(&self, group: &str, connection: u64) -> bool {
        let Some(entry) = self.group(group) else {
            return false;
        };
        let was_member = entry
            .state
            .write()
            .members_by_connection_id
            .remove(&connection)
            .is_some();
        self.drop_if_empty(group);
        was_member
    }

    /// Removes members whose last heartbeat was before `oldest`. Returns the groups to notify and
    /// the connections to close.
    pub fn expire(&self, oldest: Duration) -> (Vec<String>, Vec<u64>) {
        let mut groups = Vec::new();
        let mut connections = BTreeSet::new();

        for (name, group) in self.all() {
            let mut state = group.state.write();
            let old_member_count = state.members_by_connection_id.len();
            state.members_by_connection_id.retain(|connection, member| {
                let info = &member.info;
                let keep = !info.is_expired(oldest);
                if !keep {
                    tracing::warn!(group = name, client = %info.client_id, peer = %info.peer, "removed a consumer that sends no heartbeats");
                    connections.insert(*connection);
                }
                keep
            });
            let has_lost_member = state.members_by_connection_id.len() != old_member_count;
            drop(state);

            if has_lost_member {
                self.drop_if_empty(&name);
                groups.push(name);
            }
        }

        (groups, connections.into_iter().collect())
    }

    /// All groups by name.
    pub fn all(&self) -> BTreeMap<String, Arc<ConsumerGroup>> {
        // Sort the groups only after the lock has been released.
        let groups: Vec<_> = self
            .groups
            .read()
            .iter()
            .map(|(name, group)| (name.to_string(), Arc::clone(group)))
            .collect();
        groups.into_iter().collect()
    }

    /// Finds the groups in which the client on `connection` is a member twice: once through this
    /// connection, and once through another connection. For each such group, returns the client and
    /// the `ConsumerData` that its heartbeat would carry.
    ///
    /// A client opens two connections if it takes this broker for two different brokers. That
    /// happens, for example, when this broker's address was also given out as the address of its
    /// master.
    pub fn duplicate_memberships(&self, connection: u64) -> Vec<(ClientChannelInfo, ConsumerData)> {
        let group_names = self
            .group_names_by_connection
            .lock()
            .get(&connection)
            .cloned();
        group_names
            .iter()
            .flatten()
            .filter_map(|name| self.group(name)?.duplicate_membership(name, connection))
            .collect()
    }

    /// The total number of members in all groups.
    pub fn count(&self) -> usize {
        self.groups
            .read()
            .values()
            .map(|group| group.state.read().members_by_connection_id.len())
            .sum()
    }

    fn drop_if_empty(&self, group: &str) {
        let mut groups = self.groups.write();
        if let Some(entry) = groups.get(group) {
            let mut state = entry.state.write();
            if state.members_by_connection_id.is_empty() {
                state.is_removed = true;
                drop(state);
                groups.remove(group);
            }
        }
    }
}

impl ConsumerGroup {
    /// Adds `client` to the group, or updates its membership, from the `data` of its heartbeat.
    /// Returns what has changed. New subscriptions are charged to `memory`.
    ///
    /// Returns `None` if this group has been removed. The caller must then look up the group again.
    fn register(
        &self,
        data: &ConsumerData,
        client: &ClientChannelInfo,
        memory: &SharedLimit,
    ) -> Option<ConsumerRegistrationOutcome> {
        let mut state = self.state.write();
        if state.is_removed {
            return None;
        }

        // The latest heartbeat determines the settings of the whole group.
        state.consume_type = data.consume_type;
        state.message_model = data.message_model;
        state.consume_from_where = data.consume_from_where;
        let subscription_update = state.update_subscriptions(
            &data.group_name,
            client,
            &data.subscription_data_set,
            memory,
        );

        let subscriptions = data.subscription_data_set.iter();
        let member = ConsumerGroupMember {
            info: client.clone(),
            sub_version_by_topic: subscriptions
                .map(|subscription| (subscription.topic.clone(), subscription.sub_version))
                .collect(),
            message_model: data.message_model,
        };

        // Find out whether the group may now read fewer topics. That is possible if this member has
        // dropped a subscription. It is also possible if members have left (all of them, if the
        // group was offline) and taken their subscriptions with them.
        //
        // Check this before `member` is inserted, because the check needs the members as they were
        // before this heartbeat.
        let members = &state.members_by_connection_id;
        let has_unsubscribed = members
            .get(&client.connection_id)
            .is_some_and(|previous| member.may_have_unsubscribed_since(previous));
        let was_offline = members.is_empty();
        let has_lost_member = members.len() < state.member_count_at_last_heartbeat;
        let may_read_fewer_topics = has_unsubscribed || was_offline || has_lost_member;

        let is_new_member = state
            .members_by_connection_id
            .insert(client.connection_id, member)
            .is_none();
        state.member_count_at_last_heartbeat = state.members_by_connection_id.len();
        if is_new_member {
            tracing::info!(group = data.group_name, client = %client.client_id, peer = %client.peer, "a consumer joined");
        }

        // A member that has sent no subscription may read any topic. While the group has such a
        // member, no topic counts as unsubscribed.
        let may_have_unsubscribed_topic =
            may_read_fewer_topics && !state.has_member_without_subscription();
        Some(ConsumerRegistrationOutcome {
            needs_rebalance: is_new_member || subscription_update.have_topics_changed,
            is_new_member,
            may_have_unsubscribed_topic,
            has_stored_all_subscriptions: subscription_update.has_stored_all,
        })
    }

    /// If the client on `connection` is also a member through another connection, returns that
    /// client and the `ConsumerData` that its heartbeat would carry. `name` is this group's name.
    fn duplicate_membership(
        &self,
        name: &str,
        connection: u64,
    ) -> Option<(ClientChannelInfo, ConsumerData)> {
        let state = self.state.read();
        let members = &state.members_by_connection_id;
        let client = &members.get(&connection)?.info;
        let has_other_connection = members.values().any(|other| {
            other.info.client_id == client.client_id && other.info.connection_id != connection
        });
        if !has_other_connection {
            return None;
        }

        let subscriptions = state.subscriptions.values();
        let data = ConsumerData {
            consume_from_where: state.consume_from_where,
            consume_type: state.consume_type,
            group_name: name.to_owned(),
            message_model: state.message_model,
            subscription_data_set: subscriptions.map(|s| (*s.data).clone()).collect(),
            unit_mode: false,
        };
        Some((client.clone(), data))
    }

    /// The number of connections in the group.
    pub fn member_count(&self) -> usize {
        self.state.read().members_by_connection_id.len()
    }

    /// The topics that any member subscribes to. In contrast, [`Self::subscriptions`] has only the
    /// topics of the group's last heartbeat.
    pub fn topics_of_members(&self) -> BTreeSet<String> {
        let state = self.state.read();
        let members = state.members_by_connection_id.values();
        let topics: BTreeSet<&String> = members
            .flat_map(|member| member.sub_version_by_topic.keys())
            .collect();
        topics.into_iter().cloned().collect()
    }

    /// Whether some member subscribes only to retry topics, as a consumer that uses `assign()`
    /// does.
    pub fn has_member_without_subscription(&self) -> bool {
        self.state.read().has_member_without_subscription()
    }

    /// Whether all members are in broadcasting mode, so that none uses the group's offsets. In
    /// contrast, [`Self::is_broadcasting`] reflects only the last heartbeat.
    pub fn has_only_broadcasting_members(&self) -> bool {
        let state = self.state.read();
        let broadcasts =
            |member: &ConsumerGroupMember| member.message_model == MessageModel::Broadcasting;
        !state.members_by_connection_id.is_empty()
            && state.members_by_connection_id.values().all(broadcasts)
    }

    /// The group's subscription to the topic.
    pub fn subscription(&self, topic: &str) -> Option<Arc<SubscriptionData>> {
        let state = self.state.read();
        state.subscriptions.get(topic).map(|s| Arc::clone(&s.data))
    }

    /// The earliest time at which a member is known to have subscribed to the topic, in
    /// milliseconds since 1970.
    ///
    /// The broker may learn of a subscription late, because a client sends no heartbeat until it
    /// finds a broker. This method therefore also considers each member's `subVersion`, which is
    /// the time at which that client subscribed.
    ///
    /// While a topic does not exist, the Java 5.x client keeps setting the topic's `subVersion` to
    /// the current time (upstream `RebalanceImpl.rebalanceByTopic`). The client never does that for
    /// the group's retry topic. So this method also considers the `subVersion` of the retry topic.
    pub fn subscribed_at_ms(&self, topic: &str, clock: &dyn Clock) -> Option<i64> {
        let state = self.state.read();
        let age = clock
            .monotonic()
            .saturating_sub(state.subscriptions.get(topic)?.created_at);
        let created_at_ms = clock.now_ms() - i64::try_from(age.as_millis()).ok()?;

        let versions = state
            .members_by_connection_id
            .values()
            .filter(|member| member.sub_version_by_topic.contains_key(topic))
            .flat_map(|member| &member.sub_version_by_topic)
            .filter(|(name, _)| *name == topic || name.starts_with(RETRY_GROUP_TOPIC_PREFIX));
        let times = versions.filter_map(|(_, version)| timestamp_ms(*version));
        Some(times.fold(created_at_ms, i64::min))
    }

    /// Whether the last heartbeat on `connection` reported `sub_version` for the topic.
    ///
    /// This can be true even if the group's stored subscription has a lower version. The stored
    /// subscription may come from another member whose clock is behind.
    pub fn has_reported_version(&self, connection: u64, topic: &str, sub_version: i64) -> bool {
        let state = self.state.read();
        state
            .members_by_connection_id
            .get(&connection)
            .is_some_and(|member| member.sub_version_by_topic.get(topic) == Some(&sub_version))
    }

    pub fn subscriptions(&self) -> BTreeMap<String, Arc<SubscriptionData>> {
        let state = self.state.read();
        state
            .subscriptions
            .iter()
            .map(|(topic, s)| (topic.clone(), Arc::clone(&s.data)))
            .collect()
    }

    pub fn is_broadcasting(&self) -> bool {
        self.state.read().message_model == MessageModel::Broadcasting
    }

    pub fn is_pull(&self) -> bool {
        self.state.read().consume_type == ConsumeType::ConsumeActively
    }

    pub fn consume_type(&self) -> ConsumeType {
        self.state.read().consume_type
    }

    pub fn message_model(&self) -> MessageModel {
        self.state.read().message_model
    }

    /// Whether the members are known to start consuming at the end of a queue when the group has no
    /// offset for that queue.
    ///
    /// Returns `false` for pull consumers, whose start position is never known. Java pull consumers
    /// always report `CONSUME_FROM_LAST_OFFSET`, regardless of their configuration
    /// (`DefaultLitePullConsumerImpl.consumeFromWhere`).
    pub fn starts_at_end(&self) -> bool {
        !self.is_pull() && self.consume_from_where() == ConsumeFromWhere::ConsumeFromLastOffset
    }

    pub fn consume_from_where(&self) -> ConsumeFromWhere {
        self.state.read().consume_from_where
    }

    pub fn contains_connection(&self, connection: u64) -> bool {
        self.state
            .read()
            .members_by_connection_id
            .contains_key(&connection)
    }

    /// The client id of the member with this connection.
    pub fn client_id(&self, connection: u64) -> Option<Arc<str>> {
        let state = self.state.read();
        let member = state.members_by_connection_id.get(&connection)?;
        Some(Arc::clone(&member.info.client_id))
    }

    /// The client ids without duplicates. After a reconnect, a client may have two entries until
    /// its old connection is removed.
    pub fn client_ids(&self) -> Vec<Arc<str>> {
        let ids: BTreeSet<Arc<str>> = self
            .state
            .read()
            .members_by_connection_id
            .values()
            .map(|member| Arc::clone(&member.info.client_id))
            .collect();
        ids.into_iter().collect()
    }

    /// The members, sorted by connection id.
    pub fn members(&self) -> Vec<ClientChannelInfo> {
        let state = self.state.read();
        let mut members: Vec<_> = state
            .members_by_connection_id
            .values()
            .map(|m| m.info.clone())
            .collect();
        members.sort_by_key(|info| info.connection_id);
        members
    }

    /// Finds the newest connection of a client, for requests that the broker forwards to it
    /// (request codes 307, 309 and 221).
    pub fn find(&self, client_id: &str) -> Option<ClientChannelInfo> {
        let state = self.state.read();
        state
            .members_by_connection_id
            .values()
            .map(|member| &member.info)
            .filter(|info| &*info.client_id == client_id)
            .max_by_key(|info| info.connection_id)
            .cloned()
    }
}

impl ConsumerGroupState {
    fn has_member_without_subscription(&self) -> bool {
        let mut members = self.members_by_connection_id.values();
        members.any(ConsumerGroupMember::has_no_subscription)
    }

    /// Returns the connection on which this client last reported its subscriptions. That may be the
    /// client's current connection or an earlier one.
    fn last_reporting_connection(&self, info: &ClientChannelInfo) -> Option<u64> {
        let same_client = self.members_by_connection_id.values().filter(|member| {
            member.info.client_id == info.client_id
                && member.info.connection_id <= info.connection_id
        });
        same_client.map(|member| member.info.connection_id).max()
    }

    /// Whether the subscription `data` replaces `current`, the group's current subscription. `info`
    /// is the client that sent `data`, and `last_connection` its
    /// [last reporting connection](Self::last_reporting_connection).
    ///
    /// A subscription's version is a timestamp from the clock of the client that sent it. So a
    /// higher version does not always mean a newer subscription. Comparing the two versions decides
    /// only if this client has not reported a version for the topic before.
    fn should_replace(
        &self,
        info: &ClientChannelInfo,
        last_connection: Option<u64>,
        data: &SubscriptionData,
        current: &ConsumerGroupSubscription,
    ) -> bool {
        let version = data.sub_version;

        // With equal versions, neither subscription is newer. So accept a change only from the
        // connection that sent `current`.
        if version == current.data.sub_version {
            return current.sender_connection_id == info.connection_id && *data != *current.data;
        }

        let last_report = last_connection.and_then(|id| self.members_by_connection_id.get(&id));
        match last_report.and_then(|member| member.sub_version_by_topic.get(&data.topic)) {
            // The client has changed its subscription. The change wins even with a lower version,
            // because the client's clock may have been set back.
            Some(last_version) if *last_version != version => true,
            // This is the client's first subscription to the topic. It wins if its version is
            // higher than the version of `current`.
            None if version > current.data.sub_version => true,
            // The client repeats its subscription, or the subscription is older than `current`.
            // Such a subscription wins only if the sender of `current` has left the group.
            _ => !self
                .members_by_connection_id
                .contains_key(&current.sender_connection_id),
        }
    }

    /// Applies the subscriptions of a heartbeat (upstream `ConsumerGroupInfo.updateSubscription`).
    ///
    /// `latest` holds the subscriptions that `client` has sent. Each replaces the group's current
    /// subscription to the same topic if [`Self::should_replace`] allows that. Subscriptions to
    /// topics that are missing from `latest` are removed.
    fn update_subscriptions(
        &mut self,
        group: &str,
        client: &ClientChannelInfo,
        latest: &[SubscriptionData],
        memory: &SharedLimit,
    ) -> SubscriptionUpdateOutcome {
        let mut have_topics_changed = false;
        let mut has_stored_all = true;
        let last_connection = self.last_reporting_connection(client);
        let mut log = SubscriptionChangeLog {
            group,
            change_count: 0,
        };

        for subscription in latest {
            let current = self.subscriptions.get(&subscription.topic);
            let is_new_topic = current.is_none();
            let keeps_current = match current {
                Some(current) => {
                    !self.should_replace(client, last_connection, subscription, current)
                }
                None => false,
            };
            if keeps_current {
                // A subscription remembers the connection that sent it, and is *orphaned* once that
                // connection has left the group. If the client has reconnected and resent such a
                // subscription, remember the new connection instead.
                self.adopt_orphaned_subscription(client, subscription);
                continue;
            }

            let is_stored = self.store_subscription(client, subscription, memory, &mut log);
            has_stored_all &= is_stored;
            have_topics_changed |= is_stored && is_new_topic;
        }

        // Remove the subscriptions to topics that the heartbeat no longer lists.
        let latest_topics: HashSet<&String> = latest.iter().map(|data| &data.topic).collect();
        self.subscriptions.retain(|topic, _| {
            let keep = latest_topics.contains(topic);
            if !keep {
                log.removed(topic);
                have_topics_changed = true;
            }
            keep
        });

        log.finish();
        SubscriptionUpdateOutcome {
            have_topics_changed,
            has_stored_all,
        }
    }

    /// Records the client `info` as the sender of the group's subscription to `data.topic`, if that
    /// subscription is orphaned and has the same version as `data`. A subscription is orphaned if
    /// the connection that sent it has left the group. Both conditions hold when a client
    /// reconnects.
    fn adopt_orphaned_subscription(&mut self, info: &ClientChannelInfo, data: &SubscriptionData) {
        let members = &self.members_by_connection_id;
        if let Some(current) = self.subscriptions.get_mut(&data.topic)
            && current.data.sub_version == data.sub_version
            && !members.contains_key(&current.sender_connection_id)
        {
            current.sender_connection_id = info.connection_id;
        }
    }

    /// Stores `data`, which `client` has sent, as the group's subscription to `data.topic`. Returns
    /// false, and changes nothing, if `memory` has no room for the subscription.
    fn store_subscription(
        &mut self,
        client: &ClientChannelInfo,
        data: &SubscriptionData,
        memory: &SharedLimit,
        log: &mut SubscriptionChangeLog<'_>,
    ) -> bool {
        // If the topic already has a subscription, the new subscription takes over the memory
        // reservation of the old one. Resize that reservation first, so that the old subscription
        // stays if there is no room.
        let bytes = ledger::subscription_bytes(data);
        if let Some(current) = self.subscriptions.get_mut(&data.topic)
            && !current.memory.try_resize(bytes)
        {
            return false;
        }

        // Take the reservation and the creation time from the old subscription. The first
        // subscription to a topic needs a new reservation.
        let (previous_data, created_at, reservation) =
            if let Some(previous) = self.subscriptions.remove(&data.topic) {
                (Some(previous.data), previous.created_at, previous.memory)
            } else {
                let Some(reservation) = memory.try_take(client.user.as_ref(), bytes) else {
                    return false;
                };
                (None, client.last_heartbeat_at, reservation)
            };

        log.stored(previous_data.as_deref(), data);

        let subscription = ConsumerGroupSubscription {
            data: Arc::new(data.clone()),
            sender_connection_id: client.connection_id,
            created_at,
            memory: reservation,
        };
        self.subscriptions.insert(data.topic.clone(), subscription);
        true
    }
}

/// The result of applying the subscriptions of one heartbeat to a group.
struct SubscriptionUpdateOutcome {
    /// Whether the set of subscribed topics has changed.
    have_topics_changed: bool,
    /// Whether the memory budget had room for all subscriptions.
    has_stored_all: bool,
}

/// Logs the changes that one heartbeat makes to the subscriptions of a group. Changes beyond
/// [`MAX_LOGGED_CHANGES`] are only counted.
struct SubscriptionChangeLog<'a> {
    group: &'a str,
    change_count: usize,
}

impl SubscriptionChangeLog<'_> {
    /// Counts a change, and returns whether it should be logged individually.
    fn count_change(&mut self) -> bool {
        self.change_count += 1;
        self.change_count <= MAX_LOGGED_CHANGES
    }

    /// Logs `data` if it is a new subscription, or if its expression differs from `previous`.
    fn stored(&mut self, previous: Option<&SubscriptionData>, data: &SubscriptionData) {
        let is_change = previous.is_none_or(|previous| previous.sub_string != data.sub_string);
        if !is_change || !self.count_change() {
            return;
        }

        if let Some(previous) = previous {
            tracing::info!(
                group = self.group,
                topic = data.topic,
                from = previous.sub_string,
                to = data.sub_string,
                "a subscription changed"
            );
        } else {
            tracing::info!(
                group = self.group,
                topic = data.topic,
                expression = data.sub_string,
                "a new subscription"
            );
        }
    }

    fn removed(&mut self, topic: &str) {
        if self.count_change() {
            tracing::warn!(
                group = self.group,
                topic,
                "a subscription is gone from the latest heartbeat"
            );
        }
    }

    fn finish(self) {
        if self.change_count > MAX_LOGGED_CHANGES {
            tracing::info!(
                group = self.group,
                count = self.change_count - MAX_LOGGED_CHANGES,
                "further subscriptions were added, changed or removed"
            );
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use protocol::LanguageCode;

    use super::*;

    pub(in crate::client) fn client(
        connection_id: u64,
        id: &str,
        last_update_ms: u64,
    ) -> ClientChannelInfo {
        ClientChannelInfo {
            connection_id,
            user: None,
            peer: ([127, 0, 0, 1], 4000).into(),
            client_id: id.into(),
            language: LanguageCode::Java,
            version: 409,
            last_heartbeat_at: Duration::from_millis(last_update_ms),
        }
    }

    fn data(topics: &[(&str, &str, i64)]) -> ConsumerData {
        ConsumerData {
            group_name: "G".into(),
            consume_type: ConsumeType::ConsumePassively,
            message_model: MessageModel::Unknown,
            subscription_data_set: topics
                .iter()
                .map(|(topic, expression, version)| SubscriptionData {
                    topic: (*topic).into(),
                    sub_string: (*expression).into(),
                    sub_version: *version,
                    ..SubscriptionData::default()
                })
                .collect(),
            ..ConsumerData::default()
        }
    }

    #[test]
    fn members_are_notified_only_of_joins_and_changed_topics() {
        let consumers = ConsumerManager::default();
        assert!(
            consumers
                .register(&data(&[("T", "*", 1)]), client(1, "c1", 0))
                .needs_rebalance
        );
        assert!(
            !consumers
                .register(&data(&[("T", "*", 1)]), client(1, "c1", 10))
                .needs_rebalance
        );
        assert!(
            !consumers
                .register(&data(&[("T", "A", 2)]), client(1, "c1", 10))
                .needs_rebalance
        );
        assert!(
            consumers
                .register(&data(&[("T", "A", 2)]), client(2, "c2", 10))
                .needs_rebalance
        );
        assert!(
            consumers
                .register(&data(&[("T", "A", 2), ("U", "*", 2)]), client(2, "c2", 10))
                .needs_rebalance
        );
        assert!(
            consumers
                .register(&data(&[("U", "*", 2)]), client(2, "c2", 10))
                .needs_rebalance
        );

        let group = consumers.group("G").unwrap();
        assert_eq!(group.client_ids(), ["c1".into(), "c2".into()]);
        assert!(group.subscription("T").is_none());
        assert!(!group.is_broadcasting());
    }

    #[test]
    fn a_subscription_reserves_memory_as_long_as_its_group_has_it() {
        let consumers = ConsumerManager::default();
        let pool = &consumers.subscription_memory;
        let long = "t".repeat(10_000);
        let register = |connection, expression: &str, version| {
            let info = client(connection, &connection.to_string(), 0);
            consumers
                .register(&data(&[("T", expression, version)]), info)
                .has_stored_all_subscriptions
        };
        assert!(register(1, &long, 1) && pool.used() > long.len());
        assert!(register(1, "*", 1) && pool.used() < long.len());
        let others = pool.charge(None, ledger::MAX_BYTES - pool.used());
        assert!(!register(1, &long, 2), "no room");
        let kept = consumers.group("G").unwrap().subscription("T").unwrap();
        assert_eq!(kept.sub_string, "*");
        drop(others);
        assert!(register(2, &long, 2));
        consumers.connection_closed(2);
        assert!(pool.used() > long.len());
        consumers.connection_closed(1);
        assert_eq!(pool.used(), 0);

        let others = pool.charge(None, ledger::MAX_BYTES);
        assert!(!register(3, "*", 1));
        drop(others);
        assert!(register(3, "*", 1));
        assert!(consumers.group("G").unwrap().subscription("T").is_some());
    }

    #[test]
    fn an_older_subscription_does_not_replace_a_newer_one() {
        let consumers = ConsumerManager::default();
        consumers.register(&data(&[("T", "new", 5)]), client(1, "c1", 0));
        consumers.register(&data(&[("T", "old", 4)]), client(2, "c2", 0));
        assert_eq!(
            consumers
                .group("G")
                .unwrap()
                .subscription("T")
                .unwrap()
                .sub_string,
            "new"
        );
        assert_eq!(
            consumers.group("G").unwrap().topics_of_members(),
            BTreeSet::from(["T".to_owned()])
        );
    }

    #[test]
    fn a_clients_later_subscription_wins_regardless_of_its_clock() {
        let consumers = ConsumerManager::default();
        let expression = || {
            let group = consumers.group("G").unwrap();
            group.subscription("T").unwrap().sub_string.clone()
        };
        consumers.register(&data(&[("T", "a", 500)]), client(1, "c1", 0));
        consumers.register(&data(&[("T", "a", 501)]), client(2, "c2", 0));

        // The client's clock was set back, and then the client changed its subscription.
        consumers.register(&data(&[("T", "b", 100)]), client(1, "c1", 0));
        assert_eq!(expression(), "b");
        let group = consumers.group("G").unwrap();
        assert!(
            group.has_reported_version(2, "T", 501) && !group.has_reported_version(1, "T", 501)
        );

        // Client `c2` only repeats its earlier subscription, so the group's subscription must not
        // change.
        consumers.register(&data(&[("T", "a", 501)]), client(2, "c2", 0));
        assert_eq!(expression(), "b");

        // Client `c1` sends a subscription on a newer connection. Its later heartbeat on the old
        // connection must not undo that subscription.
        consumers.register(&data(&[("T", "c", 50)]), client(7, "c1", 0));
        assert_eq!(expression(), "c");
        consumers.register(&data(&[("T", "b", 100)]), client(1, "c1", 0));
        assert_eq!(expression(), "c");

        // The client that sent the current subscription leaves, so the other client's subscription
        // takes effect.
        consumers.connection_closed(7);
        consumers.connection_closed(1);
        consumers.register(&data(&[("T", "a", 501)]), client(2, "c2", 0));
        assert_eq!(expression(), "a");
    }

    #[test]
    fn closed_and_expired_members_and_empty_groups_are_removed() {
        let consumers = ConsumerManager::default();
        consumers.register(&data(&[("T", "*", 1)]), client(1, "c1", 0));
        consumers.register(&data(&[("T", "*", 1)]), client(2, "c2", 60_000));
        consumers.register(&data(&[("T", "*", 1)]), client(3, "c3", 60_000));
        assert_eq!(consumers.connection_closed(2), ["G"]);
        assert!(consumers.connection_closed(2).is_empty());
        assert_eq!(
            consumers.expire(Duration::from_millis(1)),
            (vec!["G".to_owned()], vec![1])
        );
        assert!(consumers.unregister("G", 3));
        assert!(consumers.group("G").is_none());
        assert!(!consumers.unregister("G", 3));
    }

    #[test]
    fn a_client_that_reconnected_is_listed_once_and_found_at_its_new_connection() {
        let consumers = ConsumerManager::default();
        consumers.register(&data(&[("T", "*", 1)]), client(1, "c1", 0));
        consumers.register(&data(&[("T", "*", 1)]), client(7, "c1", 0));
        let group = consumers.group("G").unwrap();
        assert_eq!(group.client_ids().len(), 1);
        assert_eq!(group.find("c1").unwrap().connection_id, 7);
        assert!(group.find("c2").is_none());
    }

    #[test]
    fn one_user_cannot_use_up_the_memory_for_subscriptions() {
        let subscription = data(&[("T", "*", 1)]);
        let bytes = ledger::subscription_bytes(&subscription.subscription_data_set[0]);
        let consumers = ConsumerManager {
            subscription_memory: SharedLimit::new(8 * bytes),
            ..ConsumerManager::default()
        };
        let subscribe = |(group, user): (&str, &str)| {
            let data = ConsumerData {
                group_name: group.to_owned(),
                ..subscription.clone()
            };
            let info = ClientChannelInfo {
                user: Some(user.into()),
                ..client(1, "c", 0)
            };
            consumers.register(&data, info).has_stored_all_subscriptions
        };

        let stored = ["A", "B", "C", "D", "E", "F", "G"].map(|group| subscribe((group, "noisy")));
        assert_eq!(stored, [true, true, true, true, true, true, false]);
        assert!(subscribe(("H", "quiet")));
    }
}
