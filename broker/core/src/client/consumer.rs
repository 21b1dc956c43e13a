use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use memory::{MemoryPool, MemoryReservation};
use protocol::body::{ConsumeFromWhere, ConsumeType, ConsumerData, MessageModel, SubscriptionData};
use protocol::constants::RETRY_GROUP_TOPIC_PREFIX;
use runtime::sync::RwLock;
use store::Clock;

use super::{ClientChannelInfo, ledger};

/// A time in 2001. A lower `subVersion` is a counter.
const MIN_TIMESTAMP_MS: i64 = 1_000_000_000_000;
const NANOS_PER_MILLI: i64 = 1_000_000;

/// The time in a `subVersion`. Go's client counts nanoseconds, the others milliseconds.
fn timestamp_ms(sub_version: i64) -> Option<i64> {
    let candidates = [sub_version / NANOS_PER_MILLI, sub_version];
    candidates.into_iter().find(|ms| *ms >= MIN_TIMESTAMP_MS)
}

/// Consumer groups with their members, subscriptions and models (upstream `ConsumerManager` and
/// `ConsumerGroupInfo`). An unknown model counts as clustering.
#[derive(Debug)]
pub struct ConsumerManager {
    groups: RwLock<HashMap<Box<str>, Arc<ConsumerGroup>>>,
    /// For the subscriptions of all groups. They may outlive the connections that have sent them.
    subscription_memory: MemoryPool,
}

impl Default for ConsumerManager {
    fn default() -> Self {
        Self {
            groups: RwLock::default(),
            subscription_memory: MemoryPool::new(ledger::MAX_BYTES),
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
    /// Set under the write lock when the last member has left. Whoever still has this group must
    /// look it up again.
    is_removed: bool,
}

#[derive(Debug)]
struct ConsumerGroupSubscription {
    data: Arc<SubscriptionData>,
    /// The connection that sent it.
    sender_connection_id: u64,
    /// When the group first named the topic, on the monotonic clock.
    created_at: Duration,
    memory: MemoryReservation,
}

#[derive(Debug)]
struct ConsumerGroupMember {
    info: ClientChannelInfo,
    /// The version of its subscription for each topic, from its last heartbeat.
    sub_version_by_topic: BTreeMap<String, i64>,
    message_model: MessageModel,
}

impl ConsumerGroupMember {
    fn has_no_subscription(&self) -> bool {
        let mut topics = self.sub_version_by_topic.keys();
        topics.all(|topic| topic.starts_with(RETRY_GROUP_TOPIC_PREFIX))
    }
}

/// What a heartbeat has changed in one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsumerRegistrationOutcome {
    /// There is a new member, or another set of topics. The members must be notified, so that they
    /// rebalance (40).
    pub needs_rebalance: bool,
    pub is_new_member: bool,
    /// The group may have stopped reading a topic: it was offline, has lost a member, or this
    /// member has given up a subscription or its assigned queues. Never true while a member names
    /// no subscription, because that one may read any topic.
    pub may_have_unsubscribed_topic: bool,
    /// False if the table had no room for one of the subscriptions.
    pub has_stored_all_subscriptions: bool,
}

impl ConsumerManager {
    pub fn group(&self, group: &str) -> Option<Arc<ConsumerGroup>> {
        self.groups.read().get(group).cloned()
    }

    /// Adds or updates a member from one group of a heartbeat.
    pub fn register(
        &self,
        data: &ConsumerData,
        info: ClientChannelInfo,
    ) -> ConsumerRegistrationOutcome {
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

    /// Removes a member. Returns whether it was one.
    pub fn unregister(&self, group: &str, connection: u64) -> bool {
        let Some(entry) = self.group(group) else {
            return false;
        };
        let removed = entry
            .state
            .write()
            .members_by_connection_id
            .remove(&connection)
            .is_some();
        self.drop_if_empty(group);
        removed
    }

    /// Removes a connection from all groups. Returns the groups whose other members must be
    /// notified.
    pub fn connection_closed(&self, connection: u64) -> Vec<String> {
        let all: Vec<(Box<str>, Arc<ConsumerGroup>)> = self
            .groups
            .read()
            .iter()
            .map(|(name, group)| (name.clone(), Arc::clone(group)))
            .collect();
        let mut left = Vec::new();
        for (name, group) in all {
            if group.contains_connection(connection)
                && group
                    .state
                    .write()
                    .members_by_connection_id
                    .remove(&connection)
                    .is_some()
            {
                tracing::info!(group = %name, connection, "a consumer left");
                self.drop_if_empty(&name);
                left.push(name.into());
            }
        }
        left
    }

    /// Removes members whose last heartbeat was before `oldest`. Returns the groups to notify and
    /// the connections to close.
    pub fn expire(&self, oldest: Duration) -> (Vec<String>, Vec<u64>) {
        let mut groups = Vec::new();
        let mut connections = BTreeSet::new();
        for (name, group) in self.all() {
            let mut state = group.state.write();
            let before = state.members_by_connection_id.len();
            state.members_by_connection_id.retain(|connection, info| {
                let info = &info.info;
                let keep = !info.is_expired(oldest);
                if !keep {
                    tracing::warn!(group = name, client = %info.client_id, peer = %info.peer, "removed a consumer that sends no heartbeats");
                    connections.insert(*connection);
                }
                keep
            });
            let changed = state.members_by_connection_id.len() != before;
            drop(state);
            if changed {
                self.drop_if_empty(&name);
                groups.push(name);
            }
        }
        (groups, connections.into_iter().collect())
    }

    /// All groups by name.
    pub fn all(&self) -> BTreeMap<String, Arc<ConsumerGroup>> {
        self.groups
            .read()
            .iter()
            .map(|(name, group)| (name.to_string(), Arc::clone(group)))
            .collect()
    }

    /// The groups that this connection has joined for a client that is also a member on another
    /// one. Such a client takes this broker for two, as when the address of another was lent to it.
    pub fn of_second_connection(&self, connection: u64) -> Vec<(ClientChannelInfo, ConsumerData)> {
        let joined = |name: &str, group: &ConsumerGroup| {
            let state = group.state.read();
            let own = &state.members_by_connection_id.get(&connection)?.info;
            let mut all = state
                .members_by_connection_id
                .values()
                .map(|member| &member.info);
            all.find(|other| {
                other.client_id == own.client_id && other.connection_id != connection
            })?;
            let subscriptions = state.subscriptions.values();
            let data = ConsumerData {
                consume_from_where: state.consume_from_where,
                consume_type: state.consume_type,
                group_name: name.to_owned(),
                message_model: state.message_model,
                subscription_data_set: subscriptions.map(|s| (*s.data).clone()).collect(),
                unit_mode: false,
            };
            Some((own.clone(), data))
        };
        let groups = self.groups.read();
        groups
            .iter()
            .filter_map(|(name, group)| joined(name, group))
            .collect()
    }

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
    fn register(
        &self,
        data: &ConsumerData,
        info: &ClientChannelInfo,
        memory: &MemoryPool,
    ) -> Option<ConsumerRegistrationOutcome> {
        let mut state = self.state.write();
        if state.is_removed {
            return None;
        }
        state.consume_type = data.consume_type;
        state.message_model = data.message_model;
        state.consume_from_where = data.consume_from_where;
        let (subscriptions_changed, has_all_subscriptions) =
            state.update_subscriptions(&data.group_name, info, &data.subscription_data_set, memory);
        let versions = data.subscription_data_set.iter();
        let member = ConsumerGroupMember {
            info: info.clone(),
            sub_version_by_topic: versions
                .map(|data| (data.topic.clone(), data.sub_version))
                .collect(),
            message_model: data.message_model,
        };
        let has_unsubscribed = state
            .members_by_connection_id
            .get(&info.connection_id)
            .is_some_and(|before| {
                let mut topics = before.sub_version_by_topic.keys();
                before.has_no_subscription()
                    || topics.any(|topic| !member.sub_version_by_topic.contains_key(topic))
            });
        let may_read_less = has_unsubscribed
            || state.members_by_connection_id.is_empty()
            || state.members_by_connection_id.len() < state.member_count_at_last_heartbeat;
        let is_new_member = state
            .members_by_connection_id
            .insert(info.connection_id, member)
            .is_none();
        state.member_count_at_last_heartbeat = state.members_by_connection_id.len();
        if is_new_member {
            tracing::info!(group = data.group_name, client = %info.client_id, peer = %info.peer, "a consumer joined");
        }
        Some(ConsumerRegistrationOutcome {
            needs_rebalance: is_new_member || subscriptions_changed,
            is_new_member,
            may_have_unsubscribed_topic: may_read_less && !state.has_member_without_subscription(),
            has_stored_all_subscriptions: has_all_subscriptions,
        })
    }

    /// The topics that any member has subscribed to. [`Self::subscriptions`] has only those of the
    /// last heartbeat.
    pub fn topics_of_members(&self) -> BTreeSet<String> {
        let state = self.state.read();
        let members = state.members_by_connection_id.values();
        let topics: BTreeSet<&String> = members
            .flat_map(|one| one.sub_version_by_topic.keys())
            .collect();
        topics.into_iter().cloned().collect()
    }

    /// Whether a member subscribes to nothing but retry topics, as one that is given its queues
    /// with `assign()`.
    pub fn has_member_without_subscription(&self) -> bool {
        self.state.read().has_member_without_subscription()
    }

    /// Whether all members broadcast, so that none uses the group's offsets.
    /// [`Self::is_broadcasting`] follows the last heartbeat.
    pub fn has_only_broadcasting_members(&self) -> bool {
        let state = self.state.read();
        let broadcasts =
            |one: &ConsumerGroupMember| one.message_model == MessageModel::Broadcasting;
        !state.members_by_connection_id.is_empty()
            && state.members_by_connection_id.values().all(broadcasts)
    }

    /// The group's subscription to the topic.
    pub fn subscription(&self, topic: &str) -> Option<Arc<SubscriptionData>> {
        let state = self.state.read();
        state.subscriptions.get(topic).map(|s| Arc::clone(&s.data))
    }

    /// The earliest time at which a member is known to have wanted the topic, in milliseconds since
    /// 1970.
    ///
    /// A client sends no heartbeat until it finds a broker, but its `subVersion` is the time at which
    /// it subscribed. Java's 5.x client renews that while the topic is missing, except for the retry
    /// topic (upstream `RebalanceImpl.rebalanceByTopic`).
    pub fn subscribed_at_ms(&self, topic: &str, clock: &dyn Clock) -> Option<i64> {
        let state = self.state.read();
        let known_for = clock
            .monotonic()
            .saturating_sub(state.subscriptions.get(topic)?.created_at);
        let known_since = clock.now_ms() - i64::try_from(known_for.as_millis()).ok()?;
        let versions = state
            .members_by_connection_id
            .values()
            .filter(|member| member.sub_version_by_topic.contains_key(topic))
            .flat_map(|member| &member.sub_version_by_topic)
            .filter(|(name, _)| *name == topic || name.starts_with(RETRY_GROUP_TOPIC_PREFIX));
        let times = versions.filter_map(|(_, version)| timestamp_ms(*version));
        Some(times.fold(known_since, i64::min))
    }

    /// Whether this member's last heartbeat had this version of the subscription. The group's
    /// version may be lower, if it comes from a member whose clock is late.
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

    /// Whether a member is known to begin at the end of a queue in which the group has no offset.
    ///
    /// This is never known for pull consumers: Java's always report `CONSUME_FROM_LAST_OFFSET`,
    /// regardless of their configuration (`DefaultLitePullConsumerImpl.consumeFromWhere`).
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

    /// The members in the order of their connections.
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

    /// The newest connection of a client, for requests that the broker passes on to it (307, 309,
    /// 221).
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

    /// The version of this client's last subscription to the topic, on this connection or an
    /// earlier one.
    fn last_reported_version(&self, info: &ClientChannelInfo, topic: &str) -> Option<i64> {
        let same_client = self.members_by_connection_id.values().filter(|member| {
            member.info.client_id == info.client_id
                && member.info.connection_id <= info.connection_id
        });
        let last = same_client.max_by_key(|member| member.info.connection_id)?;
        last.sub_version_by_topic.get(topic).copied()
    }

    /// Whether a subscription replaces the group's current one. The version is the time on the
    /// client's clock. Between two clients the higher version wins. For one client the later
    /// subscription wins, whatever its clock says. If the client that sent the current subscription
    /// has left, the other one replaces it.
    fn replaces(
        &self,
        info: &ClientChannelInfo,
        data: &SubscriptionData,
        known: &ConsumerGroupSubscription,
    ) -> bool {
        let version = data.sub_version;
        if version == known.data.sub_version {
            return known.sender_connection_id == info.connection_id && *data != *known.data;
        }
        match self.last_reported_version(info, &data.topic) {
            Some(before) if before != version => true,
            None if version > known.data.sub_version => true,
            _ => !self
                .members_by_connection_id
                .contains_key(&known.sender_connection_id),
        }
    }

    /// Upstream `ConsumerGroupInfo.updateSubscription`: newer subscriptions replace older ones
    /// ([`Self::replaces`]), and topics that are missing in the heartbeat are removed. Returns
    /// whether the topics have changed, and whether `memory` had room for all subscriptions.
    fn update_subscriptions(
        &mut self,
        group: &str,
        info: &ClientChannelInfo,
        latest: &[SubscriptionData],
        memory: &MemoryPool,
    ) -> (bool, bool) {
        let mut changed = false;
        let mut is_complete = true;
        let from = info.connection_id;
        for data in latest {
            let replaces = self
                .subscriptions
                .get(&data.topic)
                .is_some_and(|known| self.replaces(info, data, known));
            if !replaces && let Some(known) = self.subscriptions.get_mut(&data.topic) {
                // The client has reconnected.
                if known.data.sub_version == data.sub_version
                    && !self
                        .members_by_connection_id
                        .contains_key(&known.sender_connection_id)
                {
                    known.sender_connection_id = from;
                }
                continue;
            }
            let known = self.subscriptions.get(&data.topic);
            let created_at = known.map_or(info.last_heartbeat_at, |known| known.created_at);
            let bytes = ledger::subscription_bytes(data);
            let admitted = match self.subscriptions.get_mut(&data.topic) {
                None => memory.try_reserve(bytes).map(|reserved| (None, reserved)),
                Some(known) => known
                    .memory
                    .try_grow_to(bytes)
                    .then(|| self.subscriptions.remove(&data.topic))
                    .flatten()
                    .map(|known| (Some(known.data), known.memory)),
            };
            let Some((before, mut reserved)) = admitted else {
                is_complete = false;
                continue;
            };
            reserved.resize(bytes);
            match before {
                None => {
                    tracing::info!(
                        group,
                        topic = data.topic,
                        expression = data.sub_string,
                        "a new subscription"
                    );
                    changed = true;
                }
                Some(before) if before.sub_string != data.sub_string => {
                    tracing::info!(
                        group,
                        topic = data.topic,
                        from = before.sub_string,
                        to = data.sub_string,
                        "a subscription changed"
                    );
                }
                Some(_) => {}
            }
            let new = ConsumerGroupSubscription {
                data: Arc::new(data.clone()),
                sender_connection_id: from,
                created_at,
                memory: reserved,
            };
            self.subscriptions.insert(data.topic.clone(), new);
        }
        self.subscriptions.retain(|topic, _| {
            let keep = latest.iter().any(|data| data.topic == *topic);
            if !keep {
                tracing::warn!(
                    group,
                    topic,
                    "a subscription is gone from the latest heartbeat"
                );
                changed = true;
            }
            keep
        });
        (changed, is_complete)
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
    fn members_are_told_about_joins_and_changed_topics_only() {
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
    fn a_subscription_counts_for_as_long_as_its_group_has_it() {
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
        let others = pool.charge(pool.limit() - pool.used());
        assert!(!register(1, &long, 2), "no room");
        let kept = consumers.group("G").unwrap().subscription("T").unwrap();
        assert_eq!(kept.sub_string, "*");
        drop(others);
        assert!(register(2, &long, 2));
        consumers.connection_closed(2);
        assert!(pool.used() > long.len());
        consumers.connection_closed(1);
        assert_eq!(pool.used(), 0);

        let others = pool.charge(pool.limit());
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
    fn what_a_client_says_later_counts_whatever_its_clock_says() {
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

        // The other client only repeats its subscription.
        consumers.register(&data(&[("T", "a", 501)]), client(2, "c2", 0));
        assert_eq!(expression(), "b");

        // The same client on a newer connection, and then once more on the old one.
        consumers.register(&data(&[("T", "c", 50)]), client(7, "c1", 0));
        assert_eq!(expression(), "c");
        consumers.register(&data(&[("T", "b", 100)]), client(1, "c1", 0));
        assert_eq!(expression(), "c");

        // The client with this subscription has left.
        consumers.connection_closed(7);
        consumers.connection_closed(1);
        consumers.register(&data(&[("T", "a", 501)]), client(2, "c2", 0));
        assert_eq!(expression(), "a");
    }

    #[test]
    fn a_closed_connection_or_silence_removes_the_member_and_the_last_one_the_group() {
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
}
