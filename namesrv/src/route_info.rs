//! The routing tables: which brokers have queues of which topic, and the addresses of each broker
//! group's members. This is plain data without sockets, locks or clocks (callers pass in the time),
//! so every rule of upstream's `RouteInfoManager` can be tested in isolation.
//!
//! Invariants, which tests check with `check_invariants`: every broker group has an address and
//! belongs to a cluster; every cluster has a group; every topic has a queue, and only on known
//! groups. The last invariant holds once [`RouteInfoManager::clean_up_slice`] has no work left.
//!
//! The table may have millions of routes. A change that visits all of them is made in steps, called
//! *slices*, so that the caller can release its lock in between.

mod queues;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use protocol::body::{
    BrokerData, ClusterInfo, DataVersion, PERM_READ, PERM_WRITE, QueueData, TopicConfig,
    TopicRouteData,
};
use protocol::constants::MASTER_ID;
use protocol::static_topic::TopicQueueMappingInfo;

use self::queues::{BrokerQueueData, TopicQueueDataByBroker};

/// The permission that ADD_WRITE_PERM_OF_BROKER (327) sets.
const PERM_READ_WRITE: i32 = PERM_READ | PERM_WRITE;
/// `RouteInfoManager.DEFAULT_BROKER_CHANNEL_EXPIRED_TIME`: a broker that sends nothing for this
/// long is removed, unless it registered with a timeout of its own.
pub const DEFAULT_BROKER_EXPIRED_MS: i64 = 120_000;
/// The routes of topics with this name prefix never contain an acting master (upstream
/// `TopicValidator.SYNC_BROKER_MEMBER_GROUP_PREFIX`).
const SYNC_BROKER_MEMBER_GROUP_PREFIX: &str = "rmq_sys_SYNC_BROKER_MEMBER_";
/// Every broker creates this topic at startup, so a registration without this topic does not carry
/// the complete topic table.
const SELF_TEST_TOPIC: &str = "SELF_TEST_TOPIC";
/// Bit 0 of `TopicSysFlag`: the topic is a unit topic.
const FLAG_UNIT: i32 = 1;
/// Bit 1 of `TopicSysFlag`: the topic has unit subscriptions.
const FLAG_UNIT_SUB: i32 = 2;
/// The number of routes that a large change visits in one *slice*, that is, before the caller can
/// release its lock. A slice always finishes its last topic, so it may visit more routes.
pub const ROUTES_PER_SLICE: usize = 4_096;

/// Identifies a connection; newer connections have higher ids.
///
/// A broker's entry belongs to the newest connection through which the broker has registered. This
/// is not always the connection of the last registration, because the name server may read a late
/// request from a connection that the broker has already abandoned.
pub type ConnectionId = u64;

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct BrokerAddrInfo {
    pub cluster: String,
    pub addr: String,
}

impl BrokerAddrInfo {
    fn new(cluster: &str, addr: &str) -> Self {
        Self {
            cluster: cluster.to_owned(),
            addr: addr.to_owned(),
        }
    }
}

#[derive(Clone, Debug)]
struct BrokerLiveInfo {
    broker_name: String,
    broker_id: i64,
    last_update_ms: i64,
    heartbeat_timeout_ms: i64,
    data_version: DataVersion,
    connection: ConnectionId,
    ha_server_addr: String,
    grpc_port: Option<u16>,
}

impl BrokerLiveInfo {
    /// Whether the broker has been silent for longer than its timeout.
    fn is_expired(&self, now_ms: i64) -> bool {
        self.last_update_ms
            .saturating_add(self.heartbeat_timeout_ms)
            < now_ms
    }
}

#[derive(Clone, Debug)]
struct BrokerGroupRouteEntry {
    /// The name of the broker group. The routes of all its topics share this string.
    broker_name: Arc<str>,
    cluster: String,
    addr_by_broker_id: BTreeMap<i64, String>,
    enable_acting_master: bool,
    zone: Option<String>,
}

/// The effect of a registration on its broker group.
struct GroupJoin {
    /// The group's name, as the shared string that new routes refer to.
    broker_name: Arc<str>,
    /// The address that was registered under this broker id before; `None` if the id is new in the
    /// group.
    previous_addr: Option<String>,
    /// Whether the broker's id is lower than the lowest id that the group had before.
    lowers_min_id: bool,
    /// Whether the broker's group has no master, and the broker is the slave with the lowest id.
    /// The topics of such a slave define the group's routes. This is always false for old brokers,
    /// which do not send `enableActingMaster`.
    is_prime_slave: bool,
}

/// A decoded registration (103).
#[derive(Clone, Debug, Default)]
pub struct BrokerRegistration {
    pub cluster: String,
    pub broker_name: String,
    pub broker_addr: String,
    pub broker_id: i64,
    pub ha_server_addr: String,
    /// The broker's gRPC port. Only our brokers send this field.
    pub grpc_port: Option<u16>,
    pub zone: Option<String>,
    /// The broker's `enableActingMaster` setting. Old brokers do not send this field.
    pub enable_acting_master: Option<bool>,
    pub heartbeat_timeout_ms: Option<i64>,
    pub data_version: DataVersion,
    pub topics: BTreeMap<String, TopicConfig>,
    /// Set if this registration carries only a part of the broker's topic table. Our brokers split
    /// a large table over several registrations.
    pub covered_topic_name_range: Option<TopicNameRange>,
    /// This broker's mapping for each static topic (5.x), which is stored unchanged.
    pub static_topic_mappings: BTreeMap<String, TopicQueueMappingInfo>,
    pub filter_servers: Vec<String>,
    pub connection: ConnectionId,
}

/// The part of a broker's topic table that one registration covers. The registration lists all of
/// the broker's topics whose names are in this range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicNameRange {
    /// The range begins after this name; without a value it begins at the first topic.
    pub after: Option<String>,
    /// The range ends with this name; without a value it ends at the last topic.
    pub up_to: Option<String>,
}

/// The result of a registration. The master's addresses are set only for a slave whose master is
/// known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegisterBrokerResult {
    pub master_addr: Option<String>,
    pub ha_server_addr: Option<String>,
    pub min_broker_id_change: Option<MinBrokerIdChange>,
    /// Set if this registration has replaced another live broker with the same name and id. The
    /// value is the address of the replaced broker, which clients no longer reach.
    pub replaced_broker_addr: Option<String>,
    /// Set if `maxRoutes` left no room for new topics. The broker is still registered, and keeps
    /// its existing routes.
    pub omitted_routes: Option<TooManyRoutes>,
}

/// Why a registration is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistrationError {
    /// The registration contains a single topic, which means that it is incremental. But the broker
    /// is unknown, so this name server has no topic table to apply the change to.
    #[error("register broker failed")]
    FullRegistrationRequired,
    #[error("this name server takes {0} brokers (maxBrokers)")]
    TooManyBrokers(usize),
}

/// Some topics got no route, because `maxRoutes` was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this name server takes {0} pairs of a topic and a broker group (maxRoutes)")]
pub struct TooManyRoutes(usize);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerUnregistration {
    pub cluster: String,
    pub broker_name: String,
    pub broker_addr: String,
    pub broker_id: i64,
    /// The connection whose closing or silence has caused this unregistration, if any. If the
    /// broker has since registered through another connection, the broker stays registered. Without
    /// this check, a broker that reconnects immediately would be missing from the routes until its
    /// next registration.
    pub observed_connection: Option<ConnectionId>,
}

/// A change of the smallest broker id in a group. The group's members are notified (request 905) if
/// `notifyMinBrokerIdChanged` is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MinBrokerIdChange {
    pub broker_name: String,
    pub min_broker_id: i64,
    pub min_broker_addr: String,
    pub offline_broker_addr: Option<String>,
    pub ha_broker_addr: Option<String>,
    /// Connections of the members to notify.
    pub recipients: Vec<ConnectionId>,
}

#[derive(Clone, Copy, Debug)]
pub struct RouteInfoManagerOptions {
    pub support_acting_master: bool,
    pub delete_topic_with_registration: bool,
    pub max_brokers: usize,
    pub max_routes: usize,
}

impl Default for RouteInfoManagerOptions {
    fn default() -> Self {
        Self {
            support_acting_master: false,
            delete_topic_with_registration: false,
            max_brokers: usize::MAX,
            max_routes: usize::MAX,
        }
    }
}

/// The topics that a request lists.
#[derive(Clone, Debug)]
pub enum TopicSelection {
    All,
    OfCluster(String),
    /// Unit topics.
    Unit,
    /// Topics with unit subscriptions.
    UnitSub,
    /// Topics with unit subscriptions that are not unit topics.
    UnitSubWithoutUnit,
}

/// Sizes of the tables, for `/metrics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteTableSizes {
    pub brokers: usize,
    pub broker_names: usize,
    pub broker_groups_without_master: usize,
    pub topics: usize,
    pub routes: usize,
}

/// A change of the write permission of all routes of a broker group.
#[derive(Clone, Copy, Debug)]
pub enum WritePermChange {
    /// WIPE_WRITE_PERM_OF_BROKER (205): makes the routes read-only.
    Wipe,
    /// ADD_WRITE_PERM_OF_BROKER (327): makes the routes readable and writable.
    Add,
}

/// The changes that the routes still need after brokers have been unregistered.
struct RouteCleanup {
    /// The groups whose routes must be deleted. Route queries already omit these routes.
    removed_groups: BTreeSet<String>,
    /// The groups whose routes must be made read-only.
    masterless_groups: BTreeSet<String>,
    /// The topic at which the next slice begins.
    next_topic: String,
}

#[derive(Default)]
pub struct RouteInfoManager {
    topics: BTreeMap<Box<str>, TopicQueueDataByBroker>,
    broker_groups: BTreeMap<String, BrokerGroupRouteEntry>,
    broker_names_by_cluster: BTreeMap<String, BTreeSet<String>>,
    live_brokers: HashMap<BrokerAddrInfo, BrokerLiveInfo>,
    filter_servers: HashMap<BrokerAddrInfo, Vec<String>>,
    static_topic_mappings: BTreeMap<String, BTreeMap<String, TopicQueueMappingInfo>>,
    /// The broker groups that are expected to have a registered broker. A group is in this set if
    /// its master's last full registration had a writable topic. A group that is removed on purpose
    /// is made read-only first, and so leaves this set.
    expected_broker_groups: BTreeSet<String>,
    /// The unfinished cleanups, oldest first.
    cleanups: VecDeque<RouteCleanup>,
}

/// The maximum number of missing broker groups that the name server remembers. A group is missing
/// if it is expected to have a registered broker, but has none.
const MAX_MISSING_BROKER_GROUPS: usize = 256;

impl RouteInfoManager {
    /// REGISTER_BROKER (103): adds or refreshes a broker and the routes of its topics.
    ///
    /// A registration is *superseded* if another broker with a higher state version has the same
    /// name and id. A superseded registration is ignored, and its sender is no longer considered
    /// live.
    pub fn register(
        &mut self,
        registration: BrokerRegistration,
        options: RouteInfoManagerOptions,
        now_ms: i64,
    ) -> Result<RegisterBrokerResult, RegistrationError> {
        let key = BrokerAddrInfo::new(&registration.cluster, &registration.broker_addr);
        if self.is_superseded(&registration) {
            self.live_brokers.remove(&key);
            return Ok(RegisterBrokerResult::default());
        }
        self.check_admission(&registration, &key, options)?;

        // If the group has just lost a broker, finish the cleanup of its routes first. Otherwise
        // that cleanup would later change the routes that this registration sets.
        while self.awaits_cleanup(&registration.broker_name) {
            self.clean_up_slice();
        }

        // A route holds the queues of one topic in one broker group, and the number of routes is
        // limited. Count the routes before `join_group`, because `route_count` counts the `Arc`
        // references to each group's name, and `join` will hold one more such reference.
        let free_routes = options.max_routes.saturating_sub(self.route_count());
        let join = self.join_group(&registration);

        let mut result = RegisterBrokerResult::default();
        let is_master = registration.broker_id == MASTER_ID;

        // Only one member defines a group's routes: the master or, if there is none, the prime
        // slave (the one with the lowest id).
        if is_master || join.is_prime_slave {
            if options.delete_topic_with_registration
                && self.has_unlisted_routes(&registration, &join)
            {
                self.delete_unlisted_topics(&registration);
            }
            let has_omitted_topics =
                self.update_routes_within_limit(&registration, &key, &join, free_routes);
            result.omitted_routes = has_omitted_topics.then_some(TooManyRoutes(options.max_routes));
            self.update_mappings(&registration);
        }

        // A master's complete topic table shows whether its group is expected to stay registered,
        // or may be about to be removed.
        if is_master && is_full_registration(&registration.topics) {
            self.update_expected_groups(&registration);
        }

        // This must come after `update_routes_within_limit`, which needs the broker's previous data
        // version.
        self.update_live_info(&registration, key, now_ms);

        // Report the address of a live broker that held the same name and id until now.
        result.replaced_broker_addr = join.previous_addr.filter(|addr| {
            *addr != registration.broker_addr && self.has_live_conflict(&registration, addr, now_ms)
        });

        // Tell a slave where its master is.
        if !is_master && let Some((master_addr, master)) = self.live_master(&registration) {
            result.master_addr = Some(master_addr.to_owned());
            result.ha_server_addr = Some(master.ha_server_addr.clone());
        }

        // If the registering broker has lowered the group's lowest id, notify the other members.
        if join.lowers_min_id {
            let ha_addr = Some(registration.ha_server_addr);
            let offline_addr = None;
            result.min_broker_id_change =
                self.min_broker_id_notice(&registration.broker_name, offline_addr, ha_addr);
        }
        Ok(result)
    }

    /// Whether another live broker has the same name and id as `registration`, but a higher state
    /// version.
    fn is_superseded(&self, registration: &BrokerRegistration) -> bool {
        self.member_addr(&registration.broker_name, registration.broker_id)
            .filter(|holder_addr| *holder_addr != registration.broker_addr)
            .and_then(|holder_addr| self.live_info(&registration.cluster, holder_addr))
            .is_some_and(|holder| {
                holder.data_version.state_version > registration.data_version.state_version
            })
    }

    /// Checks whether a registration may be accepted. An incremental registration is rejected if
    /// the broker is unknown. A new broker or group is rejected if it would exceed `maxBrokers`.
    fn check_admission(
        &self,
        registration: &BrokerRegistration,
        key: &BrokerAddrInfo,
        options: RouteInfoManagerOptions,
    ) -> Result<(), RegistrationError> {
        let is_known_id = self
            .member_addr(&registration.broker_name, registration.broker_id)
            .is_some();

        // A registration with a single topic is incremental. It cannot be applied to an unknown
        // broker, which must first register its complete topic table.
        if !is_known_id && registration.topics.len() == 1 {
            return Err(RegistrationError::FullRegistrationRequired);
        }

        let limit = options.max_brokers;
        let exceeds_brokers =
            self.live_brokers.len() >= limit && !self.live_brokers.contains_key(key);
        let exceeds_groups = self.broker_groups.len() >= limit
            && !self.broker_groups.contains_key(&registration.broker_name);
        if exceeds_brokers || exceeds_groups {
            return Err(RegistrationError::TooManyBrokers(limit));
        }
        Ok(())
    }

    /// Adds the broker to its group, and the group to its cluster. The group and the cluster are
    /// created if necessary. Returns how the group has changed.
    fn join_group(&mut self, registration: &BrokerRegistration) -> GroupJoin {
        let BrokerRegistration {
            cluster,
            broker_name,
            broker_addr,
            broker_id,
            ..
        } = registration;

        self.broker_names_by_cluster
            .entry(cluster.clone())
            .or_default()
            .insert(broker_name.clone());

        let group = self
            .broker_groups
            .entry(broker_name.clone())
            .or_insert_with(|| BrokerGroupRouteEntry {
                broker_name: broker_name.as_str().into(),
                cluster: cluster.clone(),
                addr_by_broker_id: BTreeMap::new(),
                enable_acting_master: false,
                zone: None,
            });
        group.enable_acting_master = registration.enable_acting_master.unwrap_or(false);
        group.zone = registration.zone.clone();

        // An address has only one id. If the broker's id has changed, as for a promoted slave,
        // remove the entry for its old id.
        let members = &mut group.addr_by_broker_id;
        let previous_min_id = members.keys().next().copied();
        members.retain(|id, addr| addr != broker_addr || id == broker_id);
        let previous_addr = members.insert(*broker_id, broker_addr.clone());
        let has_min_id = members.keys().next() == Some(broker_id);

        // The *prime slave* is the slave that may stand in for a missing master. This broker is the
        // prime slave under two conditions. First, it is a slave and has the lowest id in its
        // group, so the group has no master. Second, its registration has the field
        // `enableActingMaster`, even if the value is false.
        let knows_acting_master = registration.enable_acting_master.is_some();
        let is_prime_slave = knows_acting_master && *broker_id != MASTER_ID && has_min_id;

        GroupJoin {
            broker_name: Arc::clone(&group.broker_name),
            previous_addr,
            lowers_min_id: previous_min_id.is_some_and(|min_id| *broker_id < min_id),
            is_prime_slave,
        }
    }

    /// Adds or updates the routes of the registration's topics. A route holds the queues of one
    /// topic in one broker group. At most `free_routes` new routes are created. Returns whether any
    /// topic was omitted because of that limit.
    fn update_routes_within_limit(
        &mut self,
        registration: &BrokerRegistration,
        key: &BrokerAddrInfo,
        join: &GroupJoin,
        mut free_routes: usize,
    ) -> bool {
        // Existing routes need an update only if the broker's id is new in the group, or if the
        // broker's topic table has changed, which gives it a new data version.
        let has_new_version = self
            .live_brokers
            .get(key)
            .is_none_or(|live| live.data_version != registration.data_version);
        let is_new_id = join.previous_addr.is_none();
        let updates_existing_routes = is_new_id || has_new_version;

        // The *prime slave* is the slave with the lowest id in a group without a master. With
        // `enableActingMaster`, it stands in for the master, and is called the *acting master*.
        let is_acting_master =
            join.is_prime_slave && registration.enable_acting_master == Some(true);

        let mut has_omitted_topics = false;
        for (topic, config) in &registration.topics {
            let topic_queues = self.topics.get_mut(topic.as_str());
            let has_route = topic_queues
                .as_ref()
                .is_some_and(|queues| queues.contains(&registration.broker_name));

            if has_route && !updates_existing_routes {
                continue;
            }
            let is_new_route = !has_route;
            if is_new_route {
                if free_routes == 0 {
                    has_omitted_topics = true;
                    continue;
                }
                free_routes -= 1;
            }

            // An acting master serves only reads.
            let perm = if is_acting_master {
                config.perm & !PERM_WRITE
            } else {
                config.perm
            };
            let queue_data = BrokerQueueData {
                broker_name: Arc::clone(&join.broker_name),
                read_queue_nums: config.read_queue_nums,
                write_queue_nums: config.write_queue_nums,
                perm,
                topic_sys_flag: config.topic_sys_flag,
            };

            match topic_queues {
                Some(queues) => queues.insert(queue_data),
                None => {
                    let queues = self.topics.entry(topic.as_str().into()).or_default();
                    queues.insert(queue_data);
                }
            }
        }
        has_omitted_topics
    }

    /// Records whether a broker group is expected to stay registered, judging by its master's full
    /// registration. A group with a writable topic is expected to stay. A read-only group is not,
    /// because a group is made read-only before it is removed on purpose.
    fn update_expected_groups(&mut self, registration: &BrokerRegistration) {
        let limit = self.broker_groups.len() + MAX_MISSING_BROKER_GROUPS;
        let is_read_only = registration
            .topics
            .values()
            .all(|topic| topic.perm & PERM_WRITE == 0);
        if is_read_only {
            self.expected_broker_groups
                .remove(&registration.broker_name);
        } else if self.expected_broker_groups.len() < limit {
            self.expected_broker_groups
                .insert(registration.broker_name.clone());
        }
    }

    /// Stores the broker's liveness, data version, connection and filter servers.
    fn update_live_info(
        &mut self,
        registration: &BrokerRegistration,
        key: BrokerAddrInfo,
        now_ms: i64,
    ) {
        let heartbeat_timeout_ms = registration
            .heartbeat_timeout_ms
            .filter(|timeout| *timeout > 0)
            .unwrap_or(DEFAULT_BROKER_EXPIRED_MS);

        // Keep the broker's newest connection, which has the highest id. This registration may be a
        // late request on an older connection that the broker has already abandoned.
        let newest_connection = match self.live_brokers.get(&key) {
            Some(previous) => previous.connection.max(registration.connection),
            None => registration.connection,
        };

        let live = BrokerLiveInfo {
            broker_name: registration.broker_name.clone(),
            broker_id: registration.broker_id,
            last_update_ms: now_ms,
            heartbeat_timeout_ms,
            data_version: registration.data_version,
            connection: newest_connection,
            ha_server_addr: registration.ha_server_addr.clone(),
            grpc_port: registration.grpc_port,
        };
        self.live_brokers.insert(key.clone(), live);

        if registration.filter_servers.is_empty() {
            self.filter_servers.remove(&key);
        } else {
            self.filter_servers
                .insert(key, registration.filter_servers.clone());
        }
    }

    /// Returns the address and the entry of the live master in the registering broker's group, if
    /// there is one.
    fn live_master(&self, registration: &BrokerRegistration) -> Option<(&str, &BrokerLiveInfo)> {
        let addr = self.member_addr(&registration.broker_name, MASTER_ID)?;
        Some((addr, self.live_info(&registration.cluster, addr)?))
    }

    /// The address of the member `broker_id` of a group.
    fn member_addr(&self, broker_name: &str, broker_id: i64) -> Option<&str> {
        let group = self.broker_groups.get(broker_name)?;
        group.addr_by_broker_id.get(&broker_id).map(String::as_str)
    }

    fn live_info(&self, cluster: &str, addr: &str) -> Option<&BrokerLiveInfo> {
        self.live_brokers.get(&BrokerAddrInfo::new(cluster, addr))
    }

    /// The number of routes, that is, pairs of a topic and a broker group. Each route holds one
    /// reference to its group's name, and the group itself holds one more. So the routes can be
    /// counted from the reference counts, without visiting the topics.
    fn route_count(&self) -> usize {
        let routes = |group: &BrokerGroupRouteEntry| Arc::strong_count(&group.broker_name) - 1;
        self.broker_groups.values().map(routes).sum()
    }

    /// Whether another live broker, at `previous_addr`, already has the name and id of this
    /// registration. A group's new leader does not count as conflicting with the old leader,
    /// because the new leader has a higher state version.
    fn has_live_conflict(
        &self,
        registration: &BrokerRegistration,
        previous_addr: &str,
        now_ms: i64,
    ) -> bool {
        let Some(holder) = self.live_info(&registration.cluster, previous_addr) else {
            return false;
        };

        let has_same_identity = holder.broker_name == registration.broker_name
            && holder.broker_id == registration.broker_id;
        has_same_identity
            && holder.connection != registration.connection
            && holder.data_version.state_version == registration.data_version.state_version
            && !holder.is_expired(now_ms)
    }

    /// Replaces the broker's static topic mappings by those in the registration. If the
    /// registration carries the complete topic table, or a complete range of it, the mappings that
    /// the registration does not list are removed. Otherwise a new topic would appear to be static
    /// if it reused the name of a deleted static topic.
    fn update_mappings(&mut self, registration: &BrokerRegistration) {
        let is_covered = |topic: &str| match &registration.covered_topic_name_range {
            Some(range) => {
                range.after.as_deref().is_none_or(|after| topic > after)
                    && range.up_to.as_deref().is_none_or(|up_to| topic <= up_to)
            }
            None => is_full_registration(&registration.topics),
        };
        self.remove_mappings(|topic, broker| {
            broker == registration.broker_name && is_covered(topic)
        });

        for (topic, mapping) in &registration.static_topic_mappings {
            let queues = self.topics.get(topic.as_str());
            if !queues.is_some_and(|queues| queues.contains(&registration.broker_name)) {
                continue;
            }
            let brokers = self.static_topic_mappings.entry(topic.clone()).or_default();
            brokers.insert(registration.broker_name.clone(), mapping.clone());
        }
    }

    /// Removes the static topic mappings for which `is_gone(topic, broker_name)` is true.
    fn remove_mappings(&mut self, is_gone: impl Fn(&str, &str) -> bool) {
        self.static_topic_mappings.retain(|topic, brokers| {
            brokers.retain(|broker, _| !is_gone(topic, broker));
            !brokers.is_empty()
        });
    }

    /// Whether the registering broker's group has a route whose topic the registration does not
    /// list. This check does not visit the topics of other groups.
    fn has_unlisted_routes(&self, registration: &BrokerRegistration, join: &GroupJoin) -> bool {
        let has_route = |topic: &&String| {
            let queues = self.topics.get(topic.as_str());
            queues.is_some_and(|queues| queues.contains(&registration.broker_name))
        };
        let listed_count = registration.topics.keys().filter(has_route).count();

        // Besides the routes, the group itself and `join` refer to the group's name.
        let route_count = Arc::strong_count(&join.broker_name) - 2;
        route_count > listed_count
    }

    /// Removes the broker's queues from the topics that its registration no longer lists, and
    /// deletes the topics that are left without queues.
    ///
    /// Which topics are checked depends on the registration:
    ///
    /// - If it has the broker's complete topic table, all topics are checked.
    /// - If it has a part of that table, the topics in `covered_topic_name_range` are checked.
    /// - If it is incremental, no topic is checked.
    fn delete_unlisted_topics(&mut self, registration: &BrokerRegistration) {
        // Removes the broker's queues from a topic that the registration does not list. Returns
        // whether the topic is kept, because it is listed or still has queues on other brokers.
        let prune_topic = |topic: &str, queues: &mut TopicQueueDataByBroker| {
            if registration.topics.contains_key(topic) {
                return true;
            }
            queues.retain(|name| name != registration.broker_name);
            !queues.is_empty()
        };

        // Without a range, the registration has the complete table or is incremental.
        let Some(covered) = &registration.covered_topic_name_range else {
            if is_full_registration(&registration.topics) {
                self.topics
                    .retain(|topic, queues| prune_topic(topic, queues));
            }
            return;
        };

        let after = covered.after.as_deref();
        let up_to = covered.up_to.as_deref();

        // Skip an empty or inverted range, because `range_mut` panics if the start is after the
        // end.
        if let (Some(after), Some(up_to)) = (after, up_to)
            && after >= up_to
        {
            return;
        }

        let range = (
            after.map_or(Bound::Unbounded, Bound::Excluded),
            up_to.map_or(Bound::Unbounded, Bound::Included),
        );
        let mut emptied_topics = Vec::new();
        for (topic, queues) in self.topics.range_mut::<str, _>(range) {
            let is_kept = prune_topic(topic, queues);
            if !is_kept {
                emptied_topics.push(topic.clone());
            }
        }
        for topic in emptied_topics {
            self.topics.remove(&topic);
        }
    }

    /// Removes a batch of brokers, and begins to update their routes in a single pass over the
    /// topics. The caller must then call [`Self::clean_up_slice`] until it returns false.
    ///
    /// Returns a notification for each remaining group that has lost its member with the lowest id.
    pub fn unregister(&mut self, batch: &[BrokerUnregistration]) -> Vec<MinBrokerIdChange> {
        let mut removed_groups: BTreeSet<&str> = BTreeSet::new();
        let mut shrunk_groups: BTreeSet<&str> = BTreeSet::new();
        // Maps each group that loses its lowest-id member to the address of that member.
        let mut departed_min_addr_by_group: BTreeMap<&str, &str> = BTreeMap::new();

        for broker in batch {
            // If a closed or silent connection has caused the unregistration, `observed_connection`
            // names that connection. Such an unregistration is stale if the broker has a different
            // connection by now.
            let key = BrokerAddrInfo::new(&broker.cluster, &broker.broker_addr);
            let current_connection = self.live_brokers.get(&key).map(|live| live.connection);
            let is_stale = broker.observed_connection.is_some()
                && broker.observed_connection != current_connection;
            if is_stale {
                continue;
            }

            self.live_brokers.remove(&key);
            self.filter_servers.remove(&key);

            // Remove the broker from its group, and the group itself if the broker was its last
            // member.
            let Some(group) = self.broker_groups.get_mut(&broker.broker_name) else {
                continue;
            };
            let members = &mut group.addr_by_broker_id;
            // `members` is sorted by broker id.
            let has_min_id = members.values().next() == Some(&broker.broker_addr);
            if has_min_id {
                departed_min_addr_by_group.insert(&broker.broker_name, &broker.broker_addr);
            }
            members.retain(|_, addr| *addr != broker.broker_addr);

            if members.is_empty() {
                self.remove_group(&broker.cluster, &broker.broker_name);
                removed_groups.insert(&broker.broker_name);
                shrunk_groups.remove(broker.broker_name.as_str());
            } else {
                shrunk_groups.insert(&broker.broker_name);
            }
        }

        self.update_routes_after_departures(&removed_groups, shrunk_groups);

        departed_min_addr_by_group
            .into_iter()
            .filter_map(|(name, offline_addr)| {
                self.min_broker_id_notice(name, Some(offline_addr.to_owned()), None)
            })
            .collect()
    }

    /// Removes a broker group. Also removes its cluster if this was the cluster's last group.
    fn remove_group(&mut self, cluster: &str, broker_name: &str) {
        self.broker_groups.remove(broker_name);
        if let Some(names) = self.broker_names_by_cluster.get_mut(cluster) {
            names.remove(broker_name);
            if names.is_empty() {
                self.broker_names_by_cluster.remove(cluster);
            }
        }
    }

    /// Begins to update the routes after brokers have been unregistered. Deletes the routes of
    /// `removed_groups`. `shrunk_groups` are the groups that have lost a member but still exist.
    /// Such a group is made read-only if it has no master and has `enableActingMaster` set.
    fn update_routes_after_departures(
        &mut self,
        removed_groups: &BTreeSet<&str>,
        shrunk_groups: BTreeSet<&str>,
    ) {
        let masterless_groups: BTreeSet<String> = shrunk_groups
            .into_iter()
            .filter(|name| {
                self.broker_groups.get(*name).is_some_and(|group| {
                    group.enable_acting_master && !group.addr_by_broker_id.contains_key(&MASTER_ID)
                })
            })
            .map(str::to_owned)
            .collect();
        if removed_groups.is_empty() && masterless_groups.is_empty() {
            return;
        }

        self.remove_mappings(|_, broker| removed_groups.contains(broker));
        self.cleanups.push_back(RouteCleanup {
            removed_groups: removed_groups.iter().map(ToString::to_string).collect(),
            masterless_groups,
            next_topic: String::new(),
        });
        self.clean_up_slice();
    }

    /// Continues to update the routes of unregistered brokers, by one slice of about
    /// [`ROUTES_PER_SLICE`] routes. Returns true if work is left.
    pub fn clean_up_slice(&mut self) -> bool {
        let Some(mut cleanup) = self.cleanups.pop_front() else {
            return false;
        };

        let next_topic = self.change_slice(&cleanup.next_topic, |queues| {
            queues.retain(|name| !cleanup.removed_groups.contains(name));
            for queue in queues.iter_mut() {
                if cleanup.masterless_groups.contains(&*queue.broker_name) {
                    queue.perm &= !PERM_WRITE;
                }
            }
        });
        if let Some(next_topic) = next_topic {
            cleanup.next_topic = next_topic;
            self.cleanups.push_front(cleanup);
        }
        !self.cleanups.is_empty()
    }

    /// Whether an unfinished cleanup changes the routes of this broker group.
    fn awaits_cleanup(&self, broker_name: &str) -> bool {
        self.cleanups.iter().any(|cleanup| {
            cleanup.removed_groups.contains(broker_name)
                || cleanup.masterless_groups.contains(broker_name)
        })
    }

    /// Applies `change` to one slice of the topics, beginning at `first_topic`, and deletes the
    /// topics that are left without queues. Returns the topic at which the next slice begins, or
    /// `None` if no topic is left.
    fn change_slice(
        &mut self,
        first_topic: &str,
        mut change: impl FnMut(&mut TopicQueueDataByBroker),
    ) -> Option<String> {
        let mut route_count = 0;
        let mut emptied_topics = Vec::new();
        let mut next_topic = None;

        let range = (Bound::Included(first_topic), Bound::Unbounded);
        for (topic, queues) in self.topics.range_mut::<str, _>(range) {
            if route_count >= ROUTES_PER_SLICE {
                next_topic = Some(topic.to_string());
                break;
            }
            route_count += queues.iter().count();
            change(queues);
            if queues.is_empty() {
                emptied_topics.push(topic.clone());
            }
        }

        for topic in emptied_topics {
            self.topics.remove(&topic);
        }
        next_topic
    }

    /// Builds the notification that a group's lowest broker id has changed, or returns `None` if
    /// the group no longer exists.
    ///
    /// `offline_addr` is the address of the broker that has left, or `None` if a broker has joined
    /// instead. `ha_addr` is the replication address of the member with the lowest id. If `ha_addr`
    /// is `None`, that address is looked up.
    fn min_broker_id_notice(
        &self,
        broker_name: &str,
        offline_addr: Option<String>,
        ha_addr: Option<String>,
    ) -> Option<MinBrokerIdChange> {
        let group = self.broker_groups.get(broker_name)?;
        let (min_id, min_addr) = group.addr_by_broker_id.first_key_value()?;
        let ha_broker_addr = ha_addr.or_else(|| {
            let live = self.live_info(&group.cluster, min_addr)?;
            Some(live.ha_server_addr.clone())
        });

        // If a broker has left, notify all remaining members. Otherwise the member with the lowest
        // id is the broker that has just joined, so notify only the other members. This follows
        // upstream's `chooseBrokerAddrsToNotify`.
        let has_broker_left = offline_addr.is_some();
        let recipients = group
            .addr_by_broker_id
            .iter()
            .filter(|(id, _)| has_broker_left || *id != min_id)
            .filter_map(|(_, addr)| self.live_info(&group.cluster, addr))
            .map(|live| live.connection)
            .collect();

        Some(MinBrokerIdChange {
            broker_name: broker_name.to_owned(),
            min_broker_id: *min_id,
            min_broker_addr: min_addr.clone(),
            recipients,
            offline_broker_addr: offline_addr,
            ha_broker_addr,
        })
    }

    /// The brokers whose entries belong to this connection.
    pub fn registered_by(&self, connection: ConnectionId) -> Vec<BrokerUnregistration> {
        self.live_brokers
            .iter()
            .filter(|(_, live)| live.connection == connection)
            .map(|(key, live)| unregistration(key, live))
            .collect()
    }

    /// Returns an unregistration for each broker that has been silent for longer than its timeout.
    /// `observed_connection` is set to the broker's connection.
    pub fn expired(&self, now_ms: i64) -> Vec<BrokerUnregistration> {
        self.live_brokers
            .iter()
            .filter(|(_, live)| live.is_expired(now_ms))
            .map(|(key, live)| unregistration(key, live))
            .collect()
    }

    /// Records that a broker is alive (322, 904). An unknown broker is ignored.
    pub fn touch(&mut self, cluster: &str, addr: &str, now_ms: i64) {
        if let Some(live) = self
            .live_brokers
            .get_mut(&BrokerAddrInfo::new(cluster, addr))
        {
            live.last_update_ms = now_ms;
        }
    }

    pub fn data_version(&self, cluster: &str, addr: &str) -> Option<DataVersion> {
        self.live_info(cluster, addr).map(|live| live.data_version)
    }

    /// Returns the route of a topic, without `orderTopicConf`. Returns `None` if no broker has
    /// queues for the topic.
    pub fn pickup_topic_route_data(
        &self,
        topic: &str,
        options: RouteInfoManagerOptions,
    ) -> Option<TopicRouteData> {
        let queues = self.topics.get(topic)?;
        let mut route = TopicRouteData::default();

        // The topic has one entry in `queues` for each broker group. Add each group's queues, filter
        // servers and addresses. Omit a removed group whose routes have not been deleted yet.
        for queue in queues.iter() {
            let name = &*queue.broker_name;
            let Some(group) = self.broker_groups.get(name) else {
                continue;
            };
            route.queue_datas.push(QueueData::from(queue));

            for addr in group.addr_by_broker_id.values() {
                let key = BrokerAddrInfo::new(&group.cluster, addr);
                if let Some(servers) = self.filter_servers.get(&key) {
                    route
                        .filter_server_table
                        .insert(addr.clone(), servers.clone());
                }
            }

            // If the topic is read-only in a group without a master, present the slave with the
            // lowest id as the master (the acting master). Requests that need a master then still
            // find a broker.
            let mut group_data = broker_data(name, group);
            let allows_acting_master = options.support_acting_master
                && group.enable_acting_master
                && !topic.starts_with(SYNC_BROKER_MEMBER_GROUP_PREFIX);
            let is_read_only = queue.perm & PERM_WRITE == 0;
            if allows_acting_master
                && is_read_only
                && !group_data.broker_addrs.contains_key(&MASTER_ID)
                && let Some((_, addr)) = group_data.broker_addrs.pop_first()
            {
                group_data.broker_addrs.insert(MASTER_ID, addr);
            }
            route.broker_datas.push(group_data);
        }

        route.topic_queue_mapping_by_broker = self.static_topic_mappings.get(topic).cloned();
        (!route.broker_datas.is_empty()).then_some(route)
    }

    /// The gRPC port of the broker with this address, if it has registered one.
    pub fn grpc_port(&self, cluster: &str, addr: &str) -> Option<u16> {
        self.live_info(cluster, addr)?.grpc_port
    }

    /// The zone of a broker, for the route filter.
    pub fn zone(&self, broker_name: &str) -> Option<&str> {
        self.broker_groups.get(broker_name)?.zone.as_deref()
    }

    pub fn cluster_info(&self) -> ClusterInfo {
        ClusterInfo {
            broker_addr_table: self
                .broker_groups
                .iter()
                .map(|(name, group)| (name.clone(), broker_data(name, group)))
                .collect(),
            cluster_addr_table: self
                .broker_names_by_cluster
                .iter()
                .map(|(c, names)| (c.clone(), names.clone()))
                .collect(),
        }
    }

    /// GET_BROKER_MEMBER_GROUP (901): the members of a group; empty for an unknown group.
    pub fn broker_member_group(&self, broker_name: &str) -> BTreeMap<i64, String> {
        self.broker_groups
            .get(broker_name)
            .map(|g| g.addr_by_broker_id.clone())
            .unwrap_or_default()
    }

    pub fn has_topic(&self, topic: &str) -> bool {
        self.topics.contains_key(topic)
    }

    pub fn has_cluster(&self, cluster: &str) -> bool {
        self.broker_names_by_cluster.contains_key(cluster)
    }

    /// Examines up to `max_count` topics whose names sort after `after`, and adds those that match
    /// `selection` to `names`. Returns the last examined name, or `None` if no topic was left.
    pub fn select_topics(
        &self,
        selection: &TopicSelection,
        after: Option<&str>,
        max_count: usize,
        names: &mut BTreeSet<String>,
    ) -> Option<String> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let topics = self.topics.range::<str, _>((start, Bound::Unbounded));

        let mut last_name = None;
        for (name, queues) in topics.take(max_count) {
            if self.is_selected(selection, queues) {
                names.insert(name.to_string());
            }
            last_name = Some(name);
        }
        last_name.map(ToString::to_string)
    }

    fn is_selected(&self, selection: &TopicSelection, queues: &TopicQueueDataByBroker) -> bool {
        // Like upstream, look only at a topic's first queue, because the flag is the same in all of
        // them.
        let sys_flag = queues.iter().next().map_or(0, |queue| queue.topic_sys_flag);
        match selection {
            TopicSelection::All => true,
            TopicSelection::OfCluster(cluster) => self
                .broker_names_by_cluster
                .get(cluster)
                .is_some_and(|names| queues.iter().any(|q| names.contains(&*q.broker_name))),
            TopicSelection::Unit => sys_flag & FLAG_UNIT != 0,
            TopicSelection::UnitSub => sys_flag & FLAG_UNIT_SUB != 0,
            TopicSelection::UnitSubWithoutUnit => {
                sys_flag & (FLAG_UNIT | FLAG_UNIT_SUB) == FLAG_UNIT_SUB
            }
        }
    }

    /// GET_SYSTEM_TOPIC_LIST_FROM_NS (304): returns the names of all clusters and broker groups,
    /// because each of these names is also a system topic. Also returns the address of one broker.
    /// The admin tool asks that broker for the remaining system topics.
    pub fn system_topics(&self) -> (BTreeSet<String>, Option<String>) {
        let mut list = BTreeSet::new();
        for (cluster, names) in &self.broker_names_by_cluster {
            list.insert(cluster.clone());
            list.extend(names.iter().cloned());
        }

        let any_broker_addr = self
            .broker_groups
            .values()
            .find_map(|group| group.addr_by_broker_id.values().next().cloned());
        (list, any_broker_addr)
    }

    /// DELETE_TOPIC_IN_NAMESRV (216). If a cluster is given, only its brokers lose the topic.
    pub fn delete_topic(&mut self, topic: &str, cluster: Option<&str>) {
        match cluster {
            None => {
                self.topics.remove(topic);
            }
            Some(cluster) => {
                let (Some(queues), Some(names)) = (
                    self.topics.get_mut(topic),
                    self.broker_names_by_cluster.get(cluster),
                ) else {
                    return;
                };
                queues.retain(|name| !names.contains(name));
                if queues.is_empty() {
                    self.topics.remove(topic);
                }
            }
        }

        // If the topic has no queues left, remove its static topic mappings too.
        if !self.topics.contains_key(topic) {
            self.static_topic_mappings.remove(topic);
        }
    }

    /// REGISTER_TOPIC_IN_NAMESRV (217). Queues on unknown brokers are ignored. Once `maxRoutes` is
    /// reached, only existing routes can be changed.
    pub fn register_topic(
        &mut self,
        topic: &str,
        queues: Vec<QueueData>,
        options: RouteInfoManagerOptions,
    ) -> Result<(), TooManyRoutes> {
        let existing = self.topics.get(topic);
        let is_new = |queue: &&QueueData| !existing.is_some_and(|q| q.contains(&queue.broker_name));
        let new_route_count = queues.iter().filter(is_new).count();
        if new_route_count > options.max_routes.saturating_sub(self.route_count()) {
            return Err(TooManyRoutes(options.max_routes));
        }

        let queues_of_known_groups = queues.iter().filter_map(|queue| {
            Some(BrokerQueueData {
                broker_name: Arc::clone(&self.broker_groups.get(&queue.broker_name)?.broker_name),
                read_queue_nums: queue.read_queue_nums,
                write_queue_nums: queue.write_queue_nums,
                perm: queue.perm,
                topic_sys_flag: queue.topic_sys_flag,
            })
        });
        for queue in queues_of_known_groups {
            self.topics.entry(topic.into()).or_default().insert(queue);
        }
        Ok(())
    }

    /// Changes the write permission of a broker group's routes in one slice of the topics, beginning
    /// at `first_topic`. Returns the topic at which the next slice begins, or `None` if no topic is
    /// left.
    ///
    /// Adds the number of the group's topics in the slice to `topic_count`. As in upstream, this
    /// number includes topics that already had the requested permission.
    pub fn change_write_perm_slice(
        &mut self,
        broker_name: &str,
        change: WritePermChange,
        first_topic: &str,
        topic_count: &mut usize,
    ) -> Option<String> {
        if matches!(change, WritePermChange::Wipe) {
            self.expected_broker_groups.remove(broker_name);
        }

        self.change_slice(first_topic, |queues| {
            if let Some(queue) = queues.get_mut(broker_name) {
                queue.perm = match change {
                    WritePermChange::Wipe => queue.perm & !PERM_WRITE,
                    WritePermChange::Add => PERM_READ_WRITE,
                };
                *topic_count += 1;
            }
        })
    }

    /// The groups that had writable topics, but no longer have a registered broker.
    /// [`WritePermChange::Wipe`] removes a group from this list.
    pub fn missing_broker_groups(&self) -> Vec<String> {
        self.expected_broker_groups
            .iter()
            .filter(|name| !self.broker_groups.contains_key(*name))
            .take(MAX_MISSING_BROKER_GROUPS)
            .cloned()
            .collect()
    }

    pub fn sizes(&self) -> RouteTableSizes {
        RouteTableSizes {
            brokers: self.live_brokers.len(),
            broker_names: self.broker_groups.len(),
            broker_groups_without_master: self
                .broker_groups
                .values()
                .filter(|group| !group.addr_by_broker_id.contains_key(&MASTER_ID))
                .count(),
            topics: self.topics.len(),
            routes: self.route_count(),
        }
    }

    /// Panics unless the tables of topics, broker groups and clusters are consistent with each other.
    #[cfg(test)]
    fn check_invariants(&self) {
        let routes = self.topics.values().flat_map(TopicQueueDataByBroker::iter);
        assert_eq!(self.route_count(), routes.count());

        for (name, group) in &self.broker_groups {
            assert!(!group.addr_by_broker_id.is_empty(), "{name} has no address");
            assert!(
                self.broker_names_by_cluster
                    .get(&group.cluster)
                    .is_some_and(|names| names.contains(name)),
                "{name} is in no cluster"
            );
        }

        for (topic, queues) in &self.topics {
            assert!(queues.iter().next().is_some(), "{topic} has no queue");
            for name in queues.iter().map(|q| &*q.broker_name) {
                assert!(
                    self.broker_groups.contains_key(name),
                    "{topic} has queues on {name}, which nobody knows"
                );
            }
        }

        assert!(
            self.broker_names_by_cluster
                .values()
                .all(|names| !names.is_empty())
        );
    }
}

/// Whether `topics` is a broker's complete table, as opposed to an increment with only the changed
/// topics. A complete table contains the topics that every broker creates at start.
///
/// The distinction matters because only a complete table may delete the topics that it does not
/// list. (Upstream also deletes them after an increment, and its documentation warns about that.)
fn is_full_registration(topics: &BTreeMap<String, TopicConfig>) -> bool {
    topics.len() > 1 && topics.contains_key(SELF_TEST_TOPIC)
}

fn unregistration(key: &BrokerAddrInfo, live: &BrokerLiveInfo) -> BrokerUnregistration {
    BrokerUnregistration {
        cluster: key.cluster.clone(),
        broker_name: live.broker_name.clone(),
        broker_addr: key.addr.clone(),
        broker_id: live.broker_id,
        observed_connection: Some(live.connection),
    }
}

fn broker_data(name: &str, group: &BrokerGroupRouteEntry) -> BrokerData {
    BrokerData {
        cluster: group.cluster.clone(),
        broker_name: name.to_owned(),
        broker_addrs: group.addr_by_broker_id.clone(),
        enable_acting_master: group.enable_acting_master,
        zone_name: group.zone.clone(),
    }
}

#[cfg(test)]
mod tests;
