//! The routing tables: which broker has queues of which topic, and at which addresses the members
//! of each broker group are. This is plain data without sockets, locks or clocks (the time is an
//! argument), so every rule of upstream's `RouteInfoManager` can be tested alone.
//!
//! Invariants, checked in tests by `check_invariants`: every address in `brokers` belongs to a
//! broker name of some cluster; every broker name has an address; every topic has a queue.

mod queues;

use std::collections::{BTreeMap, BTreeSet, HashMap};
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
/// `TopicValidator.SYNC_BROKER_MEMBER_GROUP_PREFIX`: routes of these topics never contain an acting
/// master.
const SYNC_BROKER_MEMBER_GROUP_PREFIX: &str = "rmq_sys_SYNC_BROKER_MEMBER_";
/// Every broker creates this topic at start, so a table without it is incomplete.
const SELF_TEST_TOPIC: &str = "SELF_TEST_TOPIC";
/// Bits of `TopicSysFlag`: 0 = unit, 1 = has unit subscriptions.
const FLAG_UNIT: i32 = 1;
const FLAG_UNIT_SUB: i32 = 2;

/// Identifies a connection. A broker's entry belongs to the newest one that has registered it:
/// a request from a connection that the broker has given up may be read last.
pub type ConnectionId = u64;

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct BrokerAddrInfo {
    pub cluster: String,
    pub addr: String,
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

#[derive(Clone, Debug)]
struct BrokerGroupRouteEntry {
    /// All topics of a broker share this string.
    broker_name: Arc<str>,
    cluster: String,
    addr_by_broker_id: BTreeMap<i64, String>,
    enable_acting_master: bool,
    zone: Option<String>,
}

/// A decoded registration (103).
#[derive(Clone, Debug, Default)]
pub struct BrokerRegistration {
    pub cluster: String,
    pub broker_name: String,
    pub broker_addr: String,
    pub broker_id: i64,
    pub ha_server_addr: String,
    /// Only our brokers send this field.
    pub grpc_port: Option<u16>,
    pub zone: Option<String>,
    /// Old brokers do not send this field.
    pub enable_acting_master: Option<bool>,
    pub heartbeat_timeout_ms: Option<i64>,
    pub data_version: DataVersion,
    pub topics: BTreeMap<String, TopicConfig>,
    /// Set when the broker's table comes in several registrations, as our brokers send a large
    /// table.
    pub covered_topic_name_range: Option<RegistrationTopicNameRange>,
    /// Static topics (5.x): topic → mapping of this broker, stored without a change.
    pub static_topic_mappings: BTreeMap<String, TopicQueueMappingInfo>,
    pub filter_servers: Vec<String>,
    pub connection: ConnectionId,
}

/// The range of names in which a registration contains every topic of its broker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistrationTopicNameRange {
    /// The range begins after this name; without a value it begins at the first topic.
    pub after: Option<String>,
    /// The range ends with this name; without a value it ends at the last topic.
    pub up_to: Option<String>,
}

/// The response to a registration. It is filled in for a slave whose master is known.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegisterBrokerResult {
    pub master_addr: Option<String>,
    pub ha_server_addr: Option<String>,
    pub min_broker_id_change: Option<MinBrokerIdChangeNotification>,
    /// The address of another living broker that had the same name and id until now. Clients do not
    /// reach it any more.
    pub replaced_broker_addr: Option<String>,
    /// Set if new topics found no room. The broker is registered all the same, with the routes that
    /// it had.
    pub omitted_routes: Option<TooManyRoutes>,
}

/// Why a registration is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistrationError {
    /// It contains a single topic, and its broker is unknown. It is a change to a table that this
    /// name server does not have.
    #[error("register broker failed")]
    FullRegistrationRequired,
    #[error("this name server takes {0} brokers (maxBrokers)")]
    TooManyBrokers(usize),
}

/// Some topics have got no route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this name server takes {0} pairs of a topic and a broker group (maxRoutes)")]
pub struct TooManyRoutes(usize);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerUnregistration {
    pub cluster: String,
    pub broker_name: String,
    pub broker_addr: String,
    pub broker_id: i64,
    /// Set when a connection closed. The entry is kept if the broker has registered through another
    /// connection meanwhile; else a broker that reconnects at once would be missing in the routes
    /// until its next registration.
    pub closed_connection: Option<ConnectionId>,
}

/// The smallest broker id of a group has changed. Its members are notified (905) if
/// `notifyMinBrokerIdChanged` is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MinBrokerIdChangeNotification {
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

/// Sizes of the tables, for `/metrics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteTableSizes {
    pub brokers: usize,
    pub broker_names: usize,
    pub broker_groups_without_master: usize,
    pub topics: usize,
    pub routes: usize,
}

#[derive(Default)]
pub struct RouteInfoManager {
    topics: BTreeMap<Box<str>, TopicQueueDataByBroker>,
    broker_groups: BTreeMap<String, BrokerGroupRouteEntry>,
    broker_names_by_cluster: BTreeMap<String, BTreeSet<String>>,
    live_brokers: HashMap<BrokerAddrInfo, BrokerLiveInfo>,
    filter_servers: HashMap<BrokerAddrInfo, Vec<String>>,
    static_topic_mappings: BTreeMap<String, BTreeMap<String, TopicQueueMappingInfo>>,
    /// The groups whose masters have last registered a writable topic. A group that is removed on
    /// purpose is made read-only first.
    expected_broker_groups: BTreeSet<String>,
}

/// Limit of groups that are remembered without a registered broker.
const MAX_MISSING_BROKER_GROUPS: usize = 256;

impl RouteInfoManager {
    pub fn register(
        &mut self,
        r: BrokerRegistration,
        options: RouteInfoManagerOptions,
        now_ms: i64,
    ) -> Result<RegisterBrokerResult, RegistrationError> {
        let BrokerRegistration {
            cluster,
            broker_name,
            broker_addr,
            broker_id,
            ..
        } = &r;
        let key = BrokerAddrInfo {
            cluster: cluster.clone(),
            addr: broker_addr.clone(),
        };
        if let Some(group) = self.broker_groups.get(broker_name)
            && let Some(holder) = group
                .addr_by_broker_id
                .get(broker_id)
                .filter(|a| *a != broker_addr)
        {
            let held = self.live_brokers.get(&BrokerAddrInfo {
                cluster: cluster.clone(),
                addr: holder.clone(),
            });
            if held.is_some_and(|h| h.data_version.state_version > r.data_version.state_version) {
                self.live_brokers.remove(&key);
                return Ok(RegisterBrokerResult::default());
            }
        }
        let known_id = self
            .broker_groups
            .get(broker_name)
            .is_some_and(|g| g.addr_by_broker_id.contains_key(broker_id));
        if !known_id && r.topics.len() == 1 {
            return Err(RegistrationError::FullRegistrationRequired);
        }
        let is_full = |count| count >= options.max_brokers;
        if is_full(self.live_brokers.len()) && !self.live_brokers.contains_key(&key)
            || is_full(self.broker_groups.len()) && !self.broker_groups.contains_key(broker_name)
        {
            return Err(RegistrationError::TooManyBrokers(options.max_brokers));
        }
        let mut room = options.max_routes.saturating_sub(self.route_count());
        let mut omitted_routes = None;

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
        let smallest_before = group.addr_by_broker_id.keys().next().copied();
        group.enable_acting_master = r.enable_acting_master.unwrap_or(false);
        group.zone = r.zone.clone();
        group
            .addr_by_broker_id
            .retain(|id, addr| addr != broker_addr || id == broker_id);
        let former = group
            .addr_by_broker_id
            .insert(*broker_id, broker_addr.clone());
        let first = former.is_none();
        let smallest = group.addr_by_broker_id.keys().next().copied();
        let acting_master = group.enable_acting_master;
        let name = Arc::clone(&group.broker_name);
        let prime_slave = r.enable_acting_master.is_some()
            && *broker_id != MASTER_ID
            && smallest == Some(*broker_id);

        if *broker_id == MASTER_ID || prime_slave {
            let changed = self
                .live_brokers
                .get(&key)
                .is_none_or(|l| l.data_version != r.data_version);
            if options.delete_topic_with_registration {
                self.delete_missing(&r);
            }
            for (topic, config) in &r.topics {
                let queues = self.topics.get_mut(topic.as_str());
                let unknown = !queues.as_ref().is_some_and(|q| q.contains(broker_name));
                if unknown && room == 0 {
                    omitted_routes = Some(TooManyRoutes(options.max_routes));
                    continue;
                }
                room -= usize::from(unknown);
                if first || changed || unknown {
                    let mut perm = config.perm;
                    if prime_slave && acting_master {
                        perm &= !PERM_WRITE;
                    }
                    let queue = BrokerQueueData {
                        broker_name: Arc::clone(&name),
                        read_queue_nums: config.read_queue_nums,
                        write_queue_nums: config.write_queue_nums,
                        perm,
                        topic_sys_flag: config.topic_sys_flag,
                    };
                    match queues {
                        Some(queues) => queues.insert(queue),
                        None => {
                            let queues = self.topics.entry(topic.as_str().into()).or_default();
                            queues.insert(queue);
                        }
                    }
                }
            }
            self.update_mappings(&r);
        }

        if *broker_id == MASTER_ID && is_full_registration(&r.topics) {
            let limit = self.broker_groups.len() + MAX_MISSING_BROKER_GROUPS;
            if r.topics.values().all(|topic| topic.perm & PERM_WRITE == 0) {
                self.expected_broker_groups.remove(broker_name);
            } else if self.expected_broker_groups.len() < limit {
                self.expected_broker_groups.insert(broker_name.clone());
            }
        }

        let live = BrokerLiveInfo {
            broker_name: broker_name.clone(),
            broker_id: *broker_id,
            last_update_ms: now_ms,
            heartbeat_timeout_ms: r
                .heartbeat_timeout_ms
                .filter(|t| *t > 0)
                .unwrap_or(DEFAULT_BROKER_EXPIRED_MS),
            data_version: r.data_version,
            connection: self
                .live_brokers
                .get(&key)
                .map_or(r.connection, |l| l.connection.max(r.connection)),
            ha_server_addr: r.ha_server_addr.clone(),
            grpc_port: r.grpc_port,
        };
        self.live_brokers.insert(key.clone(), live);
        if r.filter_servers.is_empty() {
            self.filter_servers.remove(&key);
        } else {
            self.filter_servers.insert(key, r.filter_servers.clone());
        }

        let mut registered = RegisterBrokerResult {
            replaced_broker_addr: former
                .filter(|addr| addr != broker_addr && self.has_live_conflict(&r, addr, now_ms)),
            omitted_routes,
            ..RegisterBrokerResult::default()
        };
        if *broker_id != MASTER_ID
            && let Some(master) = self
                .broker_groups
                .get(broker_name)
                .and_then(|g| g.addr_by_broker_id.get(&MASTER_ID))
            && let Some(live) = self.live_brokers.get(&BrokerAddrInfo {
                cluster: cluster.clone(),
                addr: master.clone(),
            })
        {
            registered.master_addr = Some(master.clone());
            registered.ha_server_addr = Some(live.ha_server_addr.clone());
        }
        if smallest_before.is_some_and(|before| *broker_id < before) {
            registered.min_broker_id_change =
                self.min_broker_id_notice(broker_name, None, Some(r.ha_server_addr.clone()));
        }
        Ok(registered)
    }

    /// The number of pairs of a topic and a broker group. Each has a reference to the group's name.
    fn route_count(&self) -> usize {
        let routes = |group: &BrokerGroupRouteEntry| Arc::strong_count(&group.broker_name) - 1;
        self.broker_groups.values().map(routes).sum()
    }

    /// Whether the former holder of this name and id is still there. A new leader of a group is no
    /// rival: its state version is higher.
    fn has_live_conflict(&self, r: &BrokerRegistration, former: &str, now_ms: i64) -> bool {
        let key = BrokerAddrInfo {
            cluster: r.cluster.clone(),
            addr: former.to_owned(),
        };
        self.live_brokers.get(&key).is_some_and(|live| {
            live.connection != r.connection
                && (&live.broker_name, live.broker_id) == (&r.broker_name, r.broker_id)
                && live.data_version.state_version == r.data_version.state_version
                && live
                    .last_update_ms
                    .saturating_add(live.heartbeat_timeout_ms)
                    >= now_ms
        })
    }

    /// Takes the mappings of static topics. A complete table also ends those that it lacks, or a new
    /// topic of the same name would look static.
    fn update_mappings(&mut self, r: &BrokerRegistration) {
        let is_covered = |topic: &str| match &r.covered_topic_name_range {
            Some(part) => {
                part.after.as_deref().is_none_or(|after| topic > after)
                    && part.up_to.as_deref().is_none_or(|up_to| topic <= up_to)
            }
            None => is_full_registration(&r.topics),
        };
        self.remove_mappings(|topic, broker| broker == r.broker_name && is_covered(topic));
        for (topic, mapping) in &r.static_topic_mappings {
            let queues = self.topics.get(topic.as_str());
            if !queues.is_some_and(|queues| queues.contains(&r.broker_name)) {
                continue;
            }
            let brokers = self.static_topic_mappings.entry(topic.clone()).or_default();
            brokers.insert(r.broker_name.clone(), mapping.clone());
        }
    }

    /// `is_gone` gets the names of the topic and the broker.
    fn remove_mappings(&mut self, is_gone: impl Fn(&str, &str) -> bool) {
        self.static_topic_mappings.retain(|topic, brokers| {
            brokers.retain(|broker, _| !is_gone(topic, broker));
            !brokers.is_empty()
        });
    }

    /// Removes the topics that a broker's complete table no longer contains.
    fn delete_missing(&mut self, r: &BrokerRegistration) {
        let keep = |topic: &str, queues: &mut TopicQueueDataByBroker| {
            r.topics.contains_key(topic) || queues.retain(|name| name != r.broker_name)
        };
        let Some(part) = &r.covered_topic_name_range else {
            if is_full_registration(&r.topics) {
                self.topics.retain(|topic, queues| keep(topic, queues));
            }
            return;
        };
        let after = part.after.as_deref();
        let up_to = part.up_to.as_deref();
        if after
            .zip(up_to)
            .is_some_and(|(after, up_to)| after >= up_to)
        {
            return;
        }
        let range = (
            after.map_or(Bound::Unbounded, Bound::Excluded),
            up_to.map_or(Bound::Unbounded, Bound::Included),
        );
        let emptied: Vec<Box<str>> = self
            .topics
            .range_mut::<str, _>(range)
            .filter_map(|(topic, queues)| (!keep(topic, queues)).then(|| topic.clone()))
            .collect();
        for topic in emptied {
            self.topics.remove(&topic);
        }
    }

    /// Applies a batch of unregistrations with one pass over the topics.
    pub fn unregister(
        &mut self,
        batch: &[BrokerUnregistration],
    ) -> Vec<MinBrokerIdChangeNotification> {
        let mut removed: BTreeSet<&str> = BTreeSet::new();
        let mut reduced: BTreeSet<&str> = BTreeSet::new();
        let mut smallest_left: BTreeMap<&str, &str> = BTreeMap::new();
        for u in batch {
            let key = BrokerAddrInfo {
                cluster: u.cluster.clone(),
                addr: u.broker_addr.clone(),
            };
            let moved = |owner| {
                self.live_brokers
                    .get(&key)
                    .is_none_or(|l| l.connection != owner)
            };
            if u.closed_connection.is_some_and(moved) {
                continue;
            }
            self.live_brokers.remove(&key);
            self.filter_servers.remove(&key);
            let mut emptied = false;
            if let Some(group) = self.broker_groups.get_mut(&u.broker_name) {
                if group
                    .addr_by_broker_id
                    .first_key_value()
                    .is_some_and(|(_, addr)| *addr == u.broker_addr)
                {
                    smallest_left.insert(&u.broker_name, &u.broker_addr);
                }
                group
                    .addr_by_broker_id
                    .retain(|_, addr| *addr != u.broker_addr);
                emptied = group.addr_by_broker_id.is_empty();
            }
            if emptied {
                self.broker_groups.remove(&u.broker_name);
                if let Some(names) = self.broker_names_by_cluster.get_mut(&u.cluster) {
                    names.remove(&u.broker_name);
                    if names.is_empty() {
                        self.broker_names_by_cluster.remove(&u.cluster);
                    }
                }
                removed.insert(&u.broker_name);
                reduced.remove(u.broker_name.as_str());
            } else if self.broker_groups.contains_key(&u.broker_name) {
                reduced.insert(&u.broker_name);
            }
        }
        let masterless: BTreeSet<&str> = reduced
            .into_iter()
            .filter(|name| {
                self.broker_groups.get(*name).is_some_and(|g| {
                    g.enable_acting_master && !g.addr_by_broker_id.contains_key(&MASTER_ID)
                })
            })
            .collect();
        if !removed.is_empty() || !masterless.is_empty() {
            self.topics.retain(|_, queues| {
                for name in &masterless {
                    if let Some(queue) = queues.get_mut(name) {
                        queue.perm &= !PERM_WRITE;
                    }
                }
                queues.retain(|name| !removed.contains(name))
            });
            self.remove_mappings(|_, broker| removed.contains(broker));
        }
        smallest_left
            .into_iter()
            .filter_map(|(name, offline)| {
                self.min_broker_id_notice(name, Some(offline.to_owned()), None)
            })
            .collect()
    }

    fn min_broker_id_notice(
        &self,
        broker_name: &str,
        offline: Option<String>,
        ha: Option<String>,
    ) -> Option<MinBrokerIdChangeNotification> {
        let group = self.broker_groups.get(broker_name)?;
        let (id, addr) = group.addr_by_broker_id.first_key_value()?;
        let live = |addr: &String| {
            self.live_brokers.get(&BrokerAddrInfo {
                cluster: group.cluster.clone(),
                addr: addr.clone(),
            })
        };
        let ha = ha.or_else(|| live(addr).map(|l| l.ha_server_addr.clone()));
        // As upstream's `chooseBrokerAddrsToNotify`: if a broker left, all others are notified; if
        // one came, all except that one.
        let tell = group
            .addr_by_broker_id
            .iter()
            .filter(|(member, _)| offline.is_some() || *member != id)
            .filter_map(|(_, a)| live(a))
            .map(|l| l.connection);
        Some(MinBrokerIdChangeNotification {
            broker_name: broker_name.to_owned(),
            min_broker_id: *id,
            min_broker_addr: addr.clone(),
            recipients: tell.collect(),
            offline_broker_addr: offline,
            ha_broker_addr: ha,
        })
    }

    /// The brokers whose entries belong to this connection.
    pub fn registered_by(&self, connection: ConnectionId) -> Vec<BrokerUnregistration> {
        self.live_brokers
            .iter()
            .filter(|(_, l)| l.connection == connection)
            .map(|(k, l)| unregistration(k, l))
            .collect()
    }

    /// The brokers that have been silent for longer than their timeout, with the connection that
    /// each used (`owner`).
    pub fn expired(&self, now_ms: i64) -> Vec<BrokerUnregistration> {
        let late =
            |l: &BrokerLiveInfo| l.last_update_ms.saturating_add(l.heartbeat_timeout_ms) < now_ms;
        self.live_brokers
            .iter()
            .filter(|(_, l)| late(l))
            .map(|(k, l)| unregistration(k, l))
            .collect()
    }

    /// Notes that a broker is alive (322, 904). An unknown broker is ignored.
    pub fn touch(&mut self, cluster: &str, addr: &str, now_ms: i64) {
        if let Some(live) = self.live_brokers.get_mut(&BrokerAddrInfo {
            cluster: cluster.to_owned(),
            addr: addr.to_owned(),
        }) {
            live.last_update_ms = now_ms;
        }
    }

    pub fn data_version(&self, cluster: &str, addr: &str) -> Option<DataVersion> {
        self.live_brokers
            .get(&BrokerAddrInfo {
                cluster: cluster.to_owned(),
                addr: addr.to_owned(),
            })
            .map(|l| l.data_version)
    }

    /// The route of a topic, without `orderTopicConf`; `None` if no broker has a queue of it.
    pub fn pickup_topic_route_data(
        &self,
        topic: &str,
        options: RouteInfoManagerOptions,
    ) -> Option<TopicRouteData> {
        let queues = self.topics.get(topic)?;
        let mut route = TopicRouteData {
            queue_datas: queues.iter().map(QueueData::from).collect(),
            ..TopicRouteData::default()
        };
        for queue in queues.iter() {
            let name = &*queue.broker_name;
            let Some(group) = self.broker_groups.get(name) else {
                continue;
            };
            let mut data = broker_data(name, group);
            for addr in group.addr_by_broker_id.values() {
                let key = BrokerAddrInfo {
                    cluster: group.cluster.clone(),
                    addr: addr.clone(),
                };
                if let Some(servers) = self.filter_servers.get(&key) {
                    route
                        .filter_server_table
                        .insert(addr.clone(), servers.clone());
                }
            }
            let acting = options.support_acting_master
                && group.enable_acting_master
                && !topic.starts_with(SYNC_BROKER_MEMBER_GROUP_PREFIX);
            if acting
                && queue.perm & PERM_WRITE == 0
                && !data.broker_addrs.contains_key(&MASTER_ID)
                && let Some((_, addr)) = data.broker_addrs.pop_first()
            {
                data.broker_addrs.insert(MASTER_ID, addr);
            }
            route.broker_datas.push(data);
        }
        route.topic_queue_mapping_by_broker = self.static_topic_mappings.get(topic).cloned();
        (!route.broker_datas.is_empty()).then_some(route)
    }

    /// The gRPC port of the broker with this address, if it has registered one.
    pub fn grpc_port(&self, cluster: &str, addr: &str) -> Option<u16> {
        let key = BrokerAddrInfo {
            cluster: cluster.to_owned(),
            addr: addr.to_owned(),
        };
        self.live_brokers.get(&key)?.grpc_port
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

    pub fn all_topics(&self) -> BTreeSet<String> {
        self.topics.keys().map(ToString::to_string).collect()
    }

    pub fn topics_of_cluster(&self, cluster: &str) -> BTreeSet<String> {
        let Some(names) = self.broker_names_by_cluster.get(cluster) else {
            return BTreeSet::new();
        };
        self.topics
            .iter()
            .filter(|(_, queues)| queues.iter().any(|q| names.contains(&*q.broker_name)))
            .map(|(t, _)| t.to_string())
            .collect()
    }

    /// GET_SYSTEM_TOPIC_LIST_FROM_NS (304): names of clusters and brokers, and the address of one
    /// broker that the tool can ask for more.
    pub fn system_topics(&self) -> (BTreeSet<String>, Option<String>) {
        let mut list = BTreeSet::new();
        for (cluster, names) in &self.broker_names_by_cluster {
            list.insert(cluster.clone());
            list.extend(names.iter().cloned());
        }
        (
            list,
            self.broker_groups
                .values()
                .find_map(|g| g.addr_by_broker_id.values().next().cloned()),
        )
    }

    pub fn unit_topics(&self) -> BTreeSet<String> {
        self.topics_by_flag(|flag| flag & FLAG_UNIT != 0)
    }

    pub fn unit_sub_topics(&self) -> BTreeSet<String> {
        self.topics_by_flag(|flag| flag & FLAG_UNIT_SUB != 0)
    }

    pub fn unit_sub_un_unit_topics(&self) -> BTreeSet<String> {
        self.topics_by_flag(|flag| flag & FLAG_UNIT == 0 && flag & FLAG_UNIT_SUB != 0)
    }

    /// Looks only at the first queue of a topic, as upstream does: the flag is the same in all of
    /// them.
    fn topics_by_flag(&self, wanted: impl Fn(i32) -> bool) -> BTreeSet<String> {
        let matches = |queues: &TopicQueueDataByBroker| {
            let mut queues = queues.iter();
            queues.next().is_some_and(|q| wanted(q.topic_sys_flag))
        };
        self.topics
            .iter()
            .filter(|(_, queues)| matches(queues))
            .map(|(t, _)| t.to_string())
            .collect()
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
                if !queues.retain(|name| !names.contains(name)) {
                    self.topics.remove(topic);
                }
            }
        }
        if !self.topics.contains_key(topic) {
            self.static_topic_mappings.remove(topic);
        }
    }

    /// REGISTER_TOPIC_IN_NAMESRV (217): queues on unknown brokers are ignored. At the limit, it can
    /// only change routes.
    pub fn register_topic(
        &mut self,
        topic: &str,
        queues: Vec<QueueData>,
        options: RouteInfoManagerOptions,
    ) -> Result<(), TooManyRoutes> {
        let before = self.topics.get(topic);
        let is_new = |queue: &&QueueData| !before.is_some_and(|q| q.contains(&queue.broker_name));
        let new = queues.iter().filter(is_new).count();
        if new > options.max_routes.saturating_sub(self.route_count()) {
            return Err(TooManyRoutes(options.max_routes));
        }
        let known = queues.iter().filter_map(|queue| {
            Some(BrokerQueueData {
                broker_name: Arc::clone(&self.broker_groups.get(&queue.broker_name)?.broker_name),
                read_queue_nums: queue.read_queue_nums,
                write_queue_nums: queue.write_queue_nums,
                perm: queue.perm,
                topic_sys_flag: queue.topic_sys_flag,
            })
        });
        for queue in known {
            self.topics.entry(topic.into()).or_default().insert(queue);
        }
        Ok(())
    }

    /// WIPE_WRITE_PERM_OF_BROKER (205): returns the number of the broker's topics. Upstream counts
    /// them all, changed or not.
    pub fn wipe_write_perm(&mut self, broker_name: &str) -> usize {
        self.expected_broker_groups.remove(broker_name);
        self.operate_write_perm(broker_name, |perm| perm & !PERM_WRITE)
    }

    /// ADD_WRITE_PERM_OF_BROKER (327).
    pub fn add_write_perm(&mut self, broker_name: &str) -> usize {
        self.operate_write_perm(broker_name, |_| PERM_READ_WRITE)
    }

    fn operate_write_perm(&mut self, broker_name: &str, change: impl Fn(i32) -> i32) -> usize {
        let mut count = 0;
        for queue in self
            .topics
            .values_mut()
            .filter_map(|queues| queues.get_mut(broker_name))
        {
            queue.perm = change(queue.perm);
            count += 1;
        }
        count
    }

    /// The groups that took messages, and of which no broker is registered any more.
    /// [`Self::wipe_write_perm`] forgets one.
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

/// Tells a complete table from an increment, which has only the changed topics: a complete table
/// contains the topics that every broker creates at start. Only a complete table may delete topics.
/// Upstream deletes after an increment, too, and its documentation warns of that.
fn is_full_registration(topics: &BTreeMap<String, TopicConfig>) -> bool {
    topics.len() > 1 && topics.contains_key(SELF_TEST_TOPIC)
}

fn unregistration(key: &BrokerAddrInfo, live: &BrokerLiveInfo) -> BrokerUnregistration {
    BrokerUnregistration {
        cluster: key.cluster.clone(),
        broker_name: live.broker_name.clone(),
        broker_addr: key.addr.clone(),
        broker_id: live.broker_id,
        closed_connection: Some(live.connection),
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
