//! The topics of this broker: those in `config/topics.json`, system topics, and topics that are
//! created automatically when a message is sent.
//!
//! Readers take a snapshot without a lock, and writers replace the snapshot. A snapshot contains
//! both the table and its version, so a registration always sends a matching pair.

mod mapping_file;
pub(super) mod name;
pub mod placement;
mod table;

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use config::broker::{BrokerConfig, MAX_QUEUES_PER_TOPIC};
use protocol::body::{DataVersion, TopicConfig};
use protocol::constants::{AUTO_CREATE_TOPIC_KEY_TOPIC, RETRY_GROUP_TOPIC_PREFIX};
use protocol::placement::{OrderTopicQueueCounts, is_placed};
use protocol::quota::Quota;
use protocol::static_topic::QueueMappingError;
use protocol::trace::TRACE_TOPIC;
use protocol::{json, lite};
use runtime::sync::{Mutex, RwLock};
use store::{Clock, ConsumeQueue, MessageStore, PutError};

pub use self::name::{InvalidTopicName, MAX_RETRY_TOPIC_BYTES, MAX_TOPIC_BYTES, validate_name};
use self::placement::{LayoutSyncTracker, OrderTopicQueueLayout};
pub use self::table::TopicTable;
pub(crate) use self::table::is_group_topic;
use self::table::{TopicsByName, TopicsJsonFile};
use crate::config_file;
use crate::config_file::ConfigFileWriter;
use crate::metadata::changes::{MetadataChange, UnloggedMetadataChanges};
use crate::node::registrar::NamesrvRegistrar;
use crate::node::stats::{BrokerStatsManager, ConsumerGroupGetStats, TopicStats};
use crate::quota::{QuotaLimiter, QuotaScope, RequestQuotaLimiters};

/// The topic that holds pending delayed messages, with one queue for each delay level.
pub const SCHEDULE_TOPIC: &str = "SCHEDULE_TOPIC_XXXX";
const BENCHMARK_TOPIC: &str = "BenchmarkTest";
const BENCHMARK_QUEUES: i32 = 1024;
/// Queues are charged to users in blocks of this many.
const QUEUES_PER_BLOCK: usize = 16;
const CLUSTER_TOPIC_QUEUES: i32 = 16;
const SELF_TEST_TOPIC: &str = "SELF_TEST_TOPIC";
const OFFSET_MOVED_EVENT: &str = "OFFSET_MOVED_EVENT";
/// The topic of half messages. A half message belongs to a transaction that its producer has not
/// committed or rolled back yet.
pub const TRANS_HALF_TOPIC: &str = "RMQ_SYS_TRANS_HALF_TOPIC";
/// The topic of op messages. An op message marks half messages as finished.
pub const TRANS_OP_HALF_TOPIC: &str = "RMQ_SYS_TRANS_OP_HALF_TOPIC";
/// The half messages of an Apache broker with `transRocksDBEnable`.
pub const ROCKSDB_TRANS_HALF_TOPIC: &str = "RMQ_SYS_ROCKSDB_TRANS_HALF_TOPIC";
/// The op messages of an Apache broker with `transRocksDBEnable`.
pub const ROCKSDB_TRANS_OP_HALF_TOPIC: &str = "RMQ_SYS_ROCKSDB_TRANS_OP_HALF_TOPIC";
/// The topic of abandoned half messages. A half message is abandoned if it is too old, or if its
/// producer has been asked for a decision too often.
pub const TRANS_CHECK_MAX_TIME_TOPIC: &str = "TRANS_CHECK_MAX_TIME_TOPIC";
/// The leases of popped messages, see [`crate::pop`].
pub const LEASE_TOPIC: &str = "rmq_sys_pop_leases";
/// The records of [`crate::state_log`]. This topic is not in the topic table, so clients cannot
/// read it.
pub const STATE_TOPIC: &str = store::STATE_TOPIC;
/// The prefix of upstream's topic for POP checkpoints. The name of the cluster follows the prefix.
pub const REVIVE_TOPIC_PREFIX: &str = "rmq_sys_REVIVE_LOG_";
const SYSTEM_TOPIC_PREFIX: &str = "rmq_sys_";

/// Names of topics that are system topics on every broker.
const SYSTEM_TOPICS: &[&str] = &[
    AUTO_CREATE_TOPIC_KEY_TOPIC,
    SCHEDULE_TOPIC,
    BENCHMARK_TOPIC,
    TRANS_HALF_TOPIC,
    TRACE_TOPIC,
    TRANS_OP_HALF_TOPIC,
    ROCKSDB_TRANS_HALF_TOPIC,
    ROCKSDB_TRANS_OP_HALF_TOPIC,
    TRANS_CHECK_MAX_TIME_TOPIC,
    SELF_TEST_TOPIC,
    OFFSET_MOVED_EVENT,
];

/// Topics to which no client may send (upstream `NOT_ALLOWED_SEND_TOPIC_SET`).
const NOT_ALLOWED_TO_SEND: &[&str] = &[
    store::TIMER_TOPIC,
    LEASE_TOPIC,
    STATE_TOPIC,
    SCHEDULE_TOPIC,
    TRANS_HALF_TOPIC,
    TRANS_OP_HALF_TOPIC,
    ROCKSDB_TRANS_HALF_TOPIC,
    ROCKSDB_TRANS_OP_HALF_TOPIC,
    TRANS_CHECK_MAX_TIME_TOPIC,
    SELF_TEST_TOPIC,
    OFFSET_MOVED_EVENT,
];

/// Bits of the permission of a topic or broker.
pub mod perm {
    /// Clients may consume.
    pub const READ: i32 = 4;
    /// Clients may send.
    pub const WRITE: i32 = 2;
    /// The topic may be used as a template for automatically created topics.
    pub const INHERIT: i32 = 1;
    /// No longer used.
    pub const PRIORITY: i32 = 8;

    /// Whether the read bit is set.
    pub fn is_readable(perm: i32) -> bool {
        perm & READ != 0
    }
    /// Whether the write bit is set.
    pub fn is_writable(perm: i32) -> bool {
        perm & WRITE != 0
    }
}

/// Bits of `topicSysFlag`.
const UNIT: i32 = 1;
const UNIT_SUB: i32 = 2;

/// A topic with its queues.
pub struct Topic {
    /// The settings.
    pub config: TopicConfig,
    /// Whether clients may send to the topic at all, regardless of its permission.
    pub accepts_client_sends: bool,
    /// Whether compaction keeps the newest message of each key (`cleanup.policy=COMPACTION`).
    pub is_compacted: bool,
    /// Whether the topic is the parent of lite topics (`message.type=LITE`).
    pub is_lite_parent: bool,
    /// Enforces the quota that the topic's attributes set; `None` if they set no quota.
    pub quota: Option<Arc<QuotaLimiter>>,
    /// How the topic's queues are distributed over the broker groups. It is set only if the topic
    /// spreads its message groups or lite topics over all broker groups.
    pub order_queue_layout: Option<Box<OrderTopicQueueLayout>>,
    /// Whether the topic is registered with the name servers. Until the topic is registered, the
    /// broker briefly delays its responses to sends. This gives the name servers time to learn of
    /// the topic before a client asks for its route.
    is_registered_with_namesrv: AtomicBool,
    /// The topic's queues and statistics. They are created on first use, because a broker may have
    /// 100,000 topics, most of which are never used.
    runtime_state: OnceLock<Box<TopicRuntimeState>>,
}

/// The queues and statistics of a topic. A topic needs them only once it has a message or a reader.
#[derive(Default)]
struct TopicRuntimeState {
    queues: Box<[OnceLock<Arc<ConsumeQueue>>]>,
    /// Set once [`Topic::cold_queue_ids`] has found that no queue still has to be loaded from disk.
    has_no_cold_queue: AtomicBool,
    stats: OnceLock<TopicStats>,
    group_stats: RwLock<HashMap<Box<str>, ConsumerGroupGetStats>>,
}

impl Topic {
    /// Creates a topic with these settings. If the new topic replaces `previous`, it inherits the
    /// open queues, the quota usage and the registration state of `previous`.
    pub fn new(config: TopicConfig, previous: Option<&Self>) -> Self {
        let runtime_state = match previous.and_then(|topic| topic.runtime_state.get()) {
            Some(old_state) => {
                let inherit_queue =
                    |index| old_state.queues.get(index).cloned().unwrap_or_default();
                OnceLock::from(Box::new(TopicRuntimeState {
                    queues: (0..queue_count(&config)).map(inherit_queue).collect(),
                    ..TopicRuntimeState::default()
                }))
            }
            None => OnceLock::new(),
        };

        let quota = Quota::of_attributes(&config.attributes);
        let old_limiter = previous.and_then(|topic| topic.quota.as_ref());
        Self {
            quota: QuotaLimiter::new(QuotaScope::Topic, quota, old_limiter),
            accepts_client_sends: may_be_sent_to(&config.topic_name),
            is_compacted: is_compacted(&config),
            is_lite_parent: lite::is_parent(&config.attributes),
            order_queue_layout: OrderTopicQueueLayout::new(&config, previous),
            is_registered_with_namesrv: AtomicBool::new(previous.is_some_and(Self::is_registered)),
            config,
            runtime_state,
        }
    }

    fn runtime_state(&self) -> &TopicRuntimeState {
        self.runtime_state.get_or_init(|| {
            Box::new(TopicRuntimeState {
                queues: (0..queue_count(&self.config))
                    .map(|_| OnceLock::new())
                    .collect(),
                ..TopicRuntimeState::default()
            })
        })
    }

    /// Whether the topic is registered with the name servers.
    pub fn is_registered(&self) -> bool {
        self.is_registered_with_namesrv.load(Ordering::Relaxed)
    }

    /// Marks the topic as registered with the name servers, so that responses to sends are no
    /// longer delayed. This is also called when the responses should stop waiting for a pending
    /// registration.
    pub fn set_registered(&self) {
        self.is_registered_with_namesrv
            .store(true, Ordering::Relaxed);
    }

    /// The quotas that apply to a request for this topic. `user` is the quota of the requesting
    /// user.
    #[inline]
    pub fn quotas<'a>(&'a self, user: Option<&'a Arc<QuotaLimiter>>) -> RequestQuotaLimiters<'a> {
        RequestQuotaLimiters {
            user: user.map(Arc::as_ref),
            topic: self.quota.as_deref(),
            group: None,
        }
    }

    /// The topic's name.
    pub fn name(&self) -> &str {
        &self.config.topic_name
    }

    /// The topic's number of write queues in each broker group. Returns `None` if the topic is not
    /// spread over the broker groups, or if the numbers are not known.
    pub fn order_queues(&self) -> Option<&OrderTopicQueueCounts> {
        self.order_queue_layout.as_ref()?.queue_counts.as_ref()
    }

    /// Maps the queue id of an earlier message to a queue that still exists. The topic may have
    /// lost queues since the message was sent, and nobody would read a message in a removed queue.
    pub fn existing_queue_id(&self, queue_id: i32) -> i32 {
        let queues = self
            .config
            .read_queue_nums
            .max(self.config.write_queue_nums);
        queue_id.checked_rem(queues).unwrap_or(0)
    }

    /// The number of this topic's blocks of queues after the first; see [`extra_queue_blocks`].
    pub(crate) fn extra_queue_blocks(&self) -> usize {
        extra_queue_blocks(
            self.config
                .read_queue_nums
                .max(self.config.write_queue_nums),
        )
    }

    /// Returns a queue of this topic only if it is cached from an earlier call of [`Self::queue`].
    #[inline]
    pub fn cached_queue(&self, queue_id: i32) -> Option<&Arc<ConsumeQueue>> {
        let queues = &self.runtime_state.get()?.queues;
        queues.get(usize::try_from(queue_id).ok()?)?.get()
    }

    /// Whether the queue is [cold](MessageStore::is_queue_cold), that is, its files have not been
    /// read since the broker started.
    #[inline]
    pub fn is_queue_cold(&self, store: &MessageStore, queue_id: i32) -> bool {
        self.cached_queue(queue_id).is_none() && store.is_queue_cold(self.name(), queue_id)
    }

    /// The ids of this topic's [cold](MessageStore::is_queue_cold) queues.
    pub fn cold_queue_ids(&self, store: &MessageStore) -> Vec<i32> {
        let state = self.runtime_state();
        if state.has_no_cold_queue.load(Ordering::Acquire) {
            return Vec::new();
        }

        let queue_ids = (0..).take(state.queues.len());
        let cold_ids: Vec<i32> = queue_ids
            .filter(|queue_id| self.is_queue_cold(store, *queue_id))
            .collect();
        state
            .has_no_cold_queue
            .fetch_or(cold_ids.is_empty(), Ordering::Release);
        cold_ids
    }

    /// A queue of this topic; `None` if the id is out of range. The call blocks if the queue is
    /// [cold](Self::is_queue_cold).
    pub fn queue(
        &self,
        store: &MessageStore,
        queue_id: i32,
    ) -> Option<Result<&Arc<ConsumeQueue>, store::StoreError>> {
        let cell = self
            .runtime_state()
            .queues
            .get(usize::try_from(queue_id).ok()?)?;
        if let Some(queue) = cell.get() {
            return Some(Ok(queue));
        }
        match store.queue(&self.config.topic_name, queue_id) {
            Ok(queue) => Some(Ok(cell.get_or_init(|| queue))),
            Err(error) => Some(Err(error)),
        }
    }

    /// The statistics of messages stored in this topic. The lookup in `manager` is cached.
    pub fn stats(&self, manager: &BrokerStatsManager) -> &TopicStats {
        self.runtime_state()
            .stats
            .get_or_init(|| manager.topic(stats_name(&self.config.topic_name)))
    }

    /// Counters of messages that a group has read from this topic.
    pub fn group_stats(&self, manager: &BrokerStatsManager, group: &str) -> ConsumerGroupGetStats {
        let stats_by_group = &self.runtime_state().group_stats;
        let group_key = stats_name(group);
        if let Some(stats) = stats_by_group.read().get(group_key) {
            return stats.clone();
        }
        let Some(stats) = manager.group(stats_name(&self.config.topic_name), group_key) else {
            return ConsumerGroupGetStats::default();
        };

        // Forget the deleted groups before the table grows.
        let mut table = stats_by_group.write();
        if table.len() == table.capacity() {
            table.retain(|_, handle| !handle.is_orphaned());
        }
        table.insert(group_key.into(), stats.clone());
        stats
    }
}

/// The name under which a topic or group appears in the statistics. All light queues are counted
/// together, because there may be very many (upstream `LmqBrokerStatsManager`).
fn stats_name(name: &str) -> &str {
    if store::is_light_queue(name) {
        store::LIGHT_QUEUE_PREFIX
    } else {
        name
    }
}

fn is_compacted(config: &TopicConfig) -> bool {
    let policy = config.attributes.get("cleanup.policy");
    policy.is_some_and(|policy| policy.eq_ignore_ascii_case("COMPACTION"))
}

fn queue_count(config: &TopicConfig) -> usize {
    let count = config.read_queue_nums.max(config.write_queue_nums);
    usize::try_from(count).unwrap_or(0)
}

/// Lowers `queue_count` to the maximum number of queues of a topic.
fn limit_queue_count(queue_count: i32) -> i32 {
    i32::try_from(MAX_QUEUES_PER_TOPIC).map_or(queue_count, |limit| queue_count.min(limit))
}

/// Returns the number of *extra blocks* of a topic with `queue_count` queues. A topic's queues are
/// counted in blocks of [`QUEUES_PER_BLOCK`]. The first block counts as a part of the topic itself,
/// and all further blocks are extra.
pub(crate) fn extra_queue_blocks(queue_count: i32) -> usize {
    let queues = usize::try_from(limit_queue_count(queue_count)).unwrap_or(0);
    queues.saturating_sub(1) / QUEUES_PER_BLOCK
}

/// The fields of a send request that are used to create its topic automatically.
#[derive(Clone, Copy, Debug)]
pub struct AutoCreateTopicParams<'a> {
    /// The topic to create.
    pub topic: &'a str,
    /// The template, normally `TBW102`.
    pub default_topic: &'a str,
    /// The number of queues that the producer expects.
    pub default_queue_nums: i32,
    /// Whether the producer is in unit mode.
    pub unit_mode: bool,
}

/// There is no room for a new topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this broker takes {0} topics (maxTopics): delete topics that are not used, or raise the limit"
)]
pub struct TooManyTopics(i32);

/// The table of topics.
pub struct TopicConfigManager {
    table: ArcSwap<TopicTable>,
    /// Held by writers; readers need no lock.
    write_lock: Mutex<()>,
    system_topics: Box<[String]>,
    /// Whether light queues are served (`enableLmq`).
    serves_light_queues: bool,
    path: PathBuf,
    /// Whether the broker has or had static topics. If so, the file with their queue mappings must
    /// be kept up to date.
    saves_queue_mappings: AtomicBool,
    config_writer: Arc<ConfigFileWriter>,
    clock: Arc<dyn Clock>,
    registrar: NamesrvRegistrar,
    changes_pending_state_log: Arc<UnloggedMetadataChanges>,
    /// Tracks the sync rounds that keep each [`OrderTopicQueueLayout`] up to date.
    pub order_layout_sync_tracker: LayoutSyncTracker,
}

impl TopicConfigManager {
    /// Reads `topics.json` from `path`, and adds the system topics that the file lacks. Fails if
    /// the file cannot be read, or if it contains a topic that this broker cannot serve.
    pub fn load(
        path: PathBuf,
        config: &BrokerConfig,
        config_writer: Arc<ConfigFileWriter>,
        clock: Arc<dyn Clock>,
        registrar: NamesrvRegistrar,
        changes_pending_state_log: Arc<UnloggedMetadataChanges>,
    ) -> Result<Self, config_file::ConfigFileError> {
        let mut stored = config_file::read::<TopicsJsonFile>(&path)?.unwrap_or_default();

        // Apache's broker keeps the queue mappings of static topics in a separate file. If that
        // broker used the store last, read the mappings from there.
        mapping_file::take_over(&path, &mut stored.topic_config_table)?;

        let mut topics = TopicsByName::default();
        for topic in stored.topic_config_table {
            check_attributes(&topic).map_err(|reason| {
                config_file::ConfigFileError::Unsupported {
                    path: path.clone(),
                    reason: reason.to_string(),
                }
            })?;
            topics.put(Arc::new(Topic::new(topic, None)));
        }

        let system_configs = system_topics(config);
        for system_topic in &system_configs {
            // Add the system topic if it is missing. Replace it if its stored permission or queue
            // count differs from what the configuration requires (upstream
            // `TopicConfigManager.init`).
            let is_up_to_date =
                topics
                    .get(system_topic.topic_name.as_str())
                    .is_some_and(|existing| {
                        existing.config.perm == system_topic.perm
                            && existing.config.read_queue_nums == system_topic.read_queue_nums
                    });
            if !is_up_to_date {
                topics.put(Arc::new(Topic::new(system_topic.clone(), None)));
            }
        }

        // A send to a new topic normally waits until the topic is registered with the name servers.
        // The loaded topics need no such wait: they are all part of the broker's first
        // registration, and clients cannot find the broker before that registration.
        topics.iter().for_each(|t| t.set_registered());

        let mut version = stored.data_version;
        version.next_version(clock.now_ms());
        let table = TopicTable::new(topics, version);
        Ok(Self {
            saves_queue_mappings: AtomicBool::new(table.has_static_topics()),
            table: ArcSwap::from_pointee(table),
            write_lock: Mutex::new(()),
            system_topics: system_configs.into_iter().map(|t| t.topic_name).collect(),
            serves_light_queues: config.enable_lmq,
            path,
            config_writer,
            clock,
            registrar,
            changes_pending_state_log,
            order_layout_sync_tracker: LayoutSyncTracker::default(),
        })
    }

    /// The current topics.
    pub fn table(&self) -> arc_swap::Guard<Arc<TopicTable>> {
        self.table.load()
    }

    /// The current topics. Unlike [`Self::table`], the result may be held for a long time.
    pub fn snapshot(&self) -> Arc<TopicTable> {
        self.table.load_full()
    }

    /// A topic by name.
    pub fn get(&self, topic: &str) -> Option<Arc<Topic>> {
        let configured_topic = self.table.load().get(topic).cloned();
        configured_topic.or_else(|| self.light_queue(topic))
    }

    /// The implicit topic of a light queue; `None` if the name is not that of a light queue, or
    /// light queues are disabled.
    ///
    /// A light queue need not be created: it always exists as a topic with a single queue, and is
    /// never in the topic table. A lite topic has the permission and the quota of its parent topic.
    pub fn light_queue(&self, topic: &str) -> Option<Arc<Topic>> {
        if !self.serves_light_queues || !store::is_light_queue(topic) {
            return None;
        }

        let config = TopicConfig::new(topic, 1, perm::READ | perm::WRITE);
        let mut light_topic = Topic::new(config, None);
        let table = self.table.load();
        if let Some(parent) =
            lite::parse_queue_name(topic).and_then(|(parent, _)| table.get(parent))
        {
            light_topic.config.perm &= parent.config.perm;
            light_topic.quota.clone_from(&parent.quota);
        }
        light_topic.set_registered();
        Some(Arc::new(light_topic))
    }

    /// Whether this is the name of a system topic, which requests can neither create nor delete.
    pub fn is_system_topic(&self, topic: &str) -> bool {
        SYSTEM_TOPICS.contains(&topic)
            || topic.starts_with(SYSTEM_TOPIC_PREFIX)
            || self.system_topics.iter().any(|s| s == topic)
    }

    /// Names of the system topics of this broker.
    pub fn system_topics(&self) -> &[String] {
        &self.system_topics
    }

    /// Checks that there is room for the topics in `names` that do not exist yet.
    ///
    /// With access control, existing retry and dead-letter topics do not count. Such topics are
    /// created even when the limit is reached. If they counted, one user could use them to leave no
    /// room for other users.
    ///
    /// # Errors
    ///
    /// Fails if the table would grow beyond `maxTopics`.
    pub fn check_room<'a>(
        &self,
        config: &BrokerConfig,
        names: impl IntoIterator<Item = &'a str>,
    ) -> Result<(), TooManyTopics> {
        let table = self.table.load();
        let is_new = |name: &&str| table.get(name).is_none();
        let new_count = names.into_iter().filter(is_new).count();
        let mut topic_count = table.len();
        if config.has_access_control() {
            topic_count -= table.group_topic_count();
        }

        if new_count > 0
            && topic_count + new_count > usize::try_from(config.max_topics).unwrap_or(0)
        {
            return Err(TooManyTopics(config.max_topics));
        }
        Ok(())
    }

    /// Creates or replaces the topics in `configs`. The change is saved, and is then registered
    /// with the name servers.
    pub fn update(&self, configs: impl IntoIterator<Item = TopicConfig>) -> Result<(), PutError> {
        let configs: Vec<TopicConfig> = configs.into_iter().collect();
        if configs.is_empty() {
            return Ok(());
        }
        let names: Vec<String> = configs.iter().map(|c| c.topic_name.clone()).collect();

        let _writing = self.write_lock.lock();
        self.changes_pending_state_log
            .push(MetadataChange::Topics(configs.clone()))?;

        let old_table = self.table.load_full();
        let mut topics = old_table.topics.clone();

        // A *placed* topic maps each message group or lite topic to a fixed queue among the queues
        // of all broker groups. So each master must know such a topic's queues in the other groups.
        let mut affects_placement = false;
        for config in configs {
            let existing = old_table.get(&config.topic_name).map(|t| &**t);
            affects_placement |=
                is_placed(&config) || existing.is_some_and(|t| is_placed(&t.config));
            topics.put(Arc::new(Topic::new(config, existing)));
        }
        self.publish(&old_table, topics);

        self.registrar.topics_changed(names);

        // If a changed topic is or was placed, tell the other masters to sync its queues.
        if affects_placement {
            self.order_layout_sync_tracker.announce();
        }
        Ok(())
    }

    /// Creates the topic of a send request from the template topic that the producer names.
    /// `remote` is the producer's address.
    ///
    /// Returns the new topic, or the existing topic if another request has just created it. Returns
    /// `None` if the template is missing or lacks the inherit permission.
    pub fn create_from_template(
        &self,
        request: AutoCreateTopicParams<'_>,
        remote: SocketAddr,
    ) -> Result<Option<Arc<Topic>>, PutError> {
        let _writing = self.write_lock.lock();
        let old_table = self.table.load_full();
        if let Some(topic) = old_table.get(request.topic) {
            return Ok(Some(Arc::clone(topic)));
        }

        let Some(template) = old_table.get(request.default_topic).map(|t| &t.config) else {
            return Ok(None);
        };
        if template.perm & perm::INHERIT == 0 {
            tracing::warn!(topic = request.topic, template = request.default_topic, %remote, "the template topic has no inherit permission");
            return Ok(None);
        }

        // The producer chooses the number of queues, but gets at most as many as the template has.
        let queue_count = request
            .default_queue_nums
            .min(template.write_queue_nums)
            .max(0);

        // In upstream's *unit mode*, a topic gets a flag, which is a different one for retry topics.
        let topic_sys_flag = if !request.unit_mode {
            0
        } else if request.topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) {
            UNIT_SUB
        } else {
            UNIT
        };
        let config = TopicConfig {
            topic_name: request.topic.to_owned(),
            read_queue_nums: queue_count,
            write_queue_nums: queue_count,
            // Without the inherit permission, the new topic cannot be a template itself.
            perm: template.perm & !perm::INHERIT,
            topic_filter_type: template.topic_filter_type,
            topic_sys_flag,
            ..TopicConfig::default()
        };

        // Add the topic on this broker. The registrar then has it created on the other masters of
        // the cluster.
        tracing::info!(topic = request.topic, queues = queue_count, %remote, "created by a send");
        let topic = self.insert(&old_table, config)?;
        self.registrar.created_by_send(topic.config.clone());
        Ok(Some(topic))
    }

    /// The retry or dead-letter topic of a group, which is created if it is missing (upstream
    /// `createTopicInSendMessageBackMethod`).
    pub fn create_for_group(
        &self,
        topic: &str,
        queues: i32,
        perm: i32,
        is_unit_mode: bool,
    ) -> Result<Arc<Topic>, PutError> {
        if let Some(topic) = self.get(topic) {
            return Ok(topic);
        }

        let _writing = self.write_lock.lock();
        let old_table = self.table.load_full();
        if let Some(topic) = old_table.get(topic) {
            return Ok(Arc::clone(topic));
        }

        // `queues` comes from the group's settings, which accept any value, so limit it.
        let queue_count = limit_queue_count(queues);
        let config = TopicConfig {
            topic_name: topic.to_owned(),
            read_queue_nums: queue_count,
            write_queue_nums: queue_count,
            perm,
            topic_sys_flag: if is_unit_mode { UNIT_SUB } else { 0 },
            ..TopicConfig::default()
        };
        self.insert(&old_table, config)
    }

    /// Replaces the table with the master's response to GET_ALL_TOPIC_CONFIG (21). System topics
    /// that exist only on this broker are kept. Returns false, and changes nothing, if the table
    /// already has the master's version.
    ///
    /// If the master has deleted a topic, this method removes only the topic's settings. The
    /// topic's queues are kept until their messages are deleted from the log. The reason is that
    /// the master may have created the topic again. The slave can tell that only from the topic's
    /// next message.
    pub fn sync_from_master(
        &self,
        version: DataVersion,
        configs: BTreeMap<String, TopicConfig>,
    ) -> bool {
        let _writing = self.write_lock.lock();
        let old_table = self.table.load_full();
        if old_table.version == version {
            return false;
        }

        let mut topics = TopicsByName::default();
        for (name, mut config) in configs {
            // The name becomes a directory name, so it must be validated.
            if let Err(reason) = validate_name(&name) {
                tracing::warn!(topic = name, %reason, "ignored a topic of the master");
                continue;
            }
            config.topic_name.clone_from(&name);
            topics.put(replicated_topic(old_table.get(&name), &config));
        }

        for topic in self.system_topic_configs(&old_table) {
            topics.put_if_absent(topic);
        }
        self.store(TopicTable::new(topics, version));
        true
    }

    /// Restores the table from a slave's response to GET_ALL_TOPIC_CONFIG (21). Call this only if
    /// the state log does not have the table.
    ///
    /// If `has_lost_table` is set, this broker has lost its own table, so the slave's table is
    /// always used. Otherwise the slave's table is used only if its version counter is higher.
    /// Topics that exist only on this broker are kept.
    pub fn recover_from_slave(
        &self,
        mut version: DataVersion,
        configs: BTreeMap<String, TopicConfig>,
        has_lost_table: bool,
    ) {
        let _writing = self.write_lock.lock();
        let old_table = self.table.load_full();
        if !has_lost_table && old_table.version.counter >= version.counter {
            return;
        }

        let mut topics = old_table.topics.clone();
        for (name, mut config) in configs {
            if let Err(reason) = validate_name(&name) {
                tracing::warn!(topic = name, %reason, "ignored a topic of the slave");
                continue;
            }
            config.topic_name.clone_from(&name);
            let topic = Topic::new(config, old_table.get(&name).map(|t| &**t));
            topics.put(Arc::new(topic));
        }

        // Give the table a version that differs from the slave's version. The slave will then copy
        // the table, and so get the topics that only this broker has.
        version.counter = version.counter.max(old_table.version.counter);
        version.next_version(self.clock.now_ms());
        self.store(TopicTable::new(topics, version));
    }

    /// Applies changes from the state log, by topic name. `None` deletes the topic.
    pub(crate) fn apply_logged(&self, changes: BTreeMap<String, Option<TopicConfig>>) {
        if changes.is_empty() {
            return;
        }

        let _writing = self.write_lock.lock();
        let old_table = self.table.load_full();
        let mut topics = old_table.topics.clone();
        for (name, config) in changes {
            match config {
                Some(config) => topics.put(replicated_topic(old_table.get(&name), &config)),
                None => topics.remove(&name),
            }
        }
        self.publish(&old_table, topics);
    }

    /// Replaces the table with the topics in `configs`. System topics are kept even if `configs`
    /// lacks them.
    pub(crate) fn replace(&self, configs: Vec<TopicConfig>) {
        let _writing = self.write_lock.lock();
        let old_table = self.table.load_full();
        let mut topics = TopicsByName::default();
        for config in configs {
            topics.put(replicated_topic(old_table.get(&config.topic_name), &config));
        }
        for topic in self.system_topic_configs(&old_table) {
            topics.put_if_absent(topic);
        }
        self.publish(&old_table, topics);
        self.registrar.register_all();
    }

    /// The system topics of this broker with their current settings.
    fn system_topic_configs<'a>(
        &'a self,
        table: &'a TopicTable,
    ) -> impl Iterator<Item = &'a Arc<Topic>> {
        self.system_topics.iter().filter_map(|name| table.get(name))
    }

    /// The settings of all topics, sorted by name. They include the changes that are not in the
    /// state log yet. System topics are omitted, because each broker creates them itself.
    pub fn rows(&self) -> Vec<TopicConfig> {
        // Take the write lock briefly. This waits for any writer that has queued a change for the
        // state log, but has not yet published the new table.
        drop(self.write_lock.lock());
        let table = self.table.load_full();
        table
            .sorted()
            .iter()
            .filter(|t| !self.system_topics.iter().any(|s| s == t.name()))
            .map(|t| t.config.clone())
            .collect()
    }

    /// Removes a topic from the table. Returns false if the topic does not exist. If the topic was
    /// removed, the state log later appends a record of the deletion, and then calls
    /// [`UnloggedMetadataChanges::end_topic_deletion`].
    pub(crate) fn delete(&self, topic: &str) -> Result<bool, PutError> {
        let _writing = self.write_lock.lock();
        self.changes_pending_state_log.begin_topic_deletion(topic)?;
        let old_table = self.table.load_full();
        let Some(deleted_topic) = old_table.get(topic) else {
            return Ok(false);
        };

        let mut topics = old_table.topics.clone();
        topics.remove(topic);
        self.publish(&old_table, topics);

        if deleted_topic.order_queue_layout.is_some() {
            self.order_layout_sync_tracker.announce();
        }
        self.registrar.register_all();
        Ok(true)
    }

    /// Makes the `order` flag of each topic match the name servers' list of ordered topics.
    /// `ordered` is that list: a KV configuration whose keys are topic names. The flag is set for
    /// the listed topics, and cleared for all others.
    pub fn update_order_topics(&self, ordered: &BTreeMap<String, String>) {
        let _writing = self.write_lock.lock();
        let old_table = self.table.load_full();

        // This function runs after each registration with the name servers, and rarely finds a
        // change. So first check without scanning all topics. The flags are right if every listed
        // topic has the flag, and no other topic has it. `order_topic_count` counts all flagged
        // topics, so equal counts prove the second condition.
        let listed_topics = || ordered.keys().filter_map(|name| old_table.get(name));
        let is_up_to_date = listed_topics().all(|topic| topic.config.order)
            && listed_topics().count() == old_table.topics.order_topic_count;
        if is_up_to_date {
            return;
        }

        let mut topics = old_table.topics.clone();
        let mut changed_configs = Vec::new();
        for topic in old_table.iter() {
            let order = ordered.contains_key(topic.name());
            if topic.config.order != order {
                let config = TopicConfig {
                    order,
                    ..topic.config.clone()
                };
                changed_configs.push(config.clone());
                topics.put(Arc::new(Topic::new(config, Some(topic))));
            }
        }

        let changed_names: Vec<&str> = changed_configs
            .iter()
            .map(|c| c.topic_name.as_str())
            .collect();
        // Publish the new table only if the state log accepts the change. Otherwise this function
        // tries again after the next registration.
        let push_result = self
            .changes_pending_state_log
            .push(MetadataChange::Topics(changed_configs.clone()));
        if push_result.is_ok() {
            tracing::info!(
                topics = changed_names.join(","),
                "took over from the name servers which topics are ordered"
            );
            self.publish(&old_table, topics);
        }
    }

    /// Updates the template for automatically created topics (TBW102) from `autoCreateTopicEnable`
    /// and `defaultTopicQueueNums`.
    pub fn update_auto_create_template(&self, config: &BrokerConfig) {
        let new_template = template(config);
        let _writing = self.write_lock.lock();
        let old_table = self.table.load_full();

        let existing = old_table.get(AUTO_CREATE_TOPIC_KEY_TOPIC);
        let is_up_to_date = |topic: &Arc<Topic>| {
            topic.config.perm == new_template.perm
                && topic.config.write_queue_nums == new_template.write_queue_nums
        };
        if existing.is_some_and(is_up_to_date) {
            return;
        }

        let topic = Arc::new(Topic::new(new_template, existing.map(|t| &**t)));
        topic.set_registered();
        let mut topics = old_table.topics.clone();
        topics.put(topic);
        self.publish(&old_table, topics);
        self.registrar
            .topics_changed(vec![AUTO_CREATE_TOPIC_KEY_TOPIC.to_owned()]);
    }

    /// Advances the table's version and registers all topics with the name servers again. Call this
    /// when the broker's permission has changed.
    pub fn advance_version(&self) {
        let _writing = self.write_lock.lock();
        let old_table = self.table.load_full();
        self.publish(&old_table, old_table.topics.clone());
        self.registrar.register_all();
    }

    /// Saves the table, even if it has not changed.
    pub fn persist(&self) {
        let _writing = self.write_lock.lock();
        self.save(self.table.load_full());
    }

    /// Adds a new topic to the table, queues the change for the state log, and registers the topic
    /// with the name servers. The caller must hold `write_lock`.
    fn insert(
        &self,
        old_table: &Arc<TopicTable>,
        config: TopicConfig,
    ) -> Result<Arc<Topic>, PutError> {
        self.changes_pending_state_log
            .push(MetadataChange::Topics(vec![config.clone()]))?;
        let name = config.topic_name.clone();
        let topic = Arc::new(Topic::new(config, None));
        let mut topics = old_table.topics.clone();
        topics.put(Arc::clone(&topic));
        self.publish(old_table, topics);
        self.registrar.topics_changed(vec![name]);
        Ok(topic)
    }

    /// Replaces the table with `topics`. The new table gets the next version after that of
    /// `old_table`.
    fn publish(&self, old_table: &TopicTable, topics: TopicsByName) {
        let mut version = old_table.version;
        version.next_version(self.clock.now_ms());
        self.store(TopicTable::new(topics, version));
    }

    fn store(&self, table: TopicTable) {
        let table = Arc::new(table);
        self.save(Arc::clone(&table));
        self.table.store(table);
    }

    fn save(&self, table: Arc<TopicTable>) {
        // Once the file of static topic mappings has been written, it must be kept up to date, even
        // after the last static topic is gone.
        let has_static_topics = table.has_static_topics();
        let had_static_topics = self
            .saves_queue_mappings
            .fetch_or(has_static_topics, Ordering::Relaxed);
        if has_static_topics || had_static_topics {
            let path = mapping_file::path(&self.path);
            let table = Arc::clone(&table);
            self.config_writer
                .save_later(path, move || mapping_file::encode(&table));
        }

        // Defer the encoding of the table. Encoding a large table is slow, and more changes may
        // follow immediately.
        self.config_writer.save_later(self.path.clone(), move || {
            json::to_string_pretty(&table.wrapper(table.sorted()))
        });
    }
}

/// Returns the table entry for a topic that was replicated from a master. The topic counts as
/// registered, because the master has already registered it with the name servers. Reuses
/// `previous` if its settings are unchanged.
fn replicated_topic(previous: Option<&Arc<Topic>>, config: &TopicConfig) -> Arc<Topic> {
    let topic = match previous {
        Some(topic) if topic.config == *config => Arc::clone(topic),
        existing => Arc::new(Topic::new(config.clone(), existing.map(|t| &**t))),
    };
    topic.set_registered();
    topic
}

fn topic_config(name: &str, queues: i32, perm: i32) -> TopicConfig {
    TopicConfig {
        topic_name: name.to_owned(),
        read_queue_nums: queues,
        write_queue_nums: queues,
        perm,
        ..TopicConfig::default()
    }
}

/// Returns the template for automatically created topics. The template has the inherit permission
/// only if `autoCreateTopicEnable` is set. Without that permission, no topic can be created from
/// the template.
fn template(config: &BrokerConfig) -> TopicConfig {
    let inherit_bit = if config.auto_create_topic_enable {
        perm::INHERIT
    } else {
        0
    };
    topic_config(
        AUTO_CREATE_TOPIC_KEY_TOPIC,
        config.default_topic_queue_nums,
        perm::READ | perm::WRITE | inherit_bit,
    )
}

/// The settings of the system topics that a broker with this configuration has.
fn system_topics(config: &BrokerConfig) -> Vec<TopicConfig> {
    let read_write = perm::READ | perm::WRITE;
    // One topic is named after the cluster, and one after the broker. Both always exist, but
    // clients can read and write such a topic only if the configuration enables it.
    let perm_if_enabled = |enabled: bool| {
        if enabled {
            read_write | perm::INHERIT
        } else {
            perm::INHERIT
        }
    };
    let delay_level_count = config::broker::parse_delay_levels(&config.message_delay_level)
        .map_or(0, |levels| i32::try_from(levels.len()).unwrap_or(0));

    // The second argument of `topic_config` is the number of queues.
    let mut topics = vec![
        topic_config(SELF_TEST_TOPIC, 1, read_write),
        template(config),
        topic_config(BENCHMARK_TOPIC, BENCHMARK_QUEUES, read_write),
        topic_config(
            &config.broker_cluster_name,
            CLUSTER_TOPIC_QUEUES,
            perm_if_enabled(config.cluster_topic_enable),
        ),
        topic_config(
            &config.broker_name,
            1,
            perm_if_enabled(config.broker_topic_enable),
        ),
        topic_config(OFFSET_MOVED_EVENT, 1, read_write),
        topic_config(SCHEDULE_TOPIC, delay_level_count.max(1), read_write),
        topic_config(TRANS_HALF_TOPIC, 1, read_write),
        topic_config(TRANS_OP_HALF_TOPIC, 1, read_write),
        topic_config(
            &format!("{}_REPLY_TOPIC", config.broker_cluster_name),
            1,
            read_write,
        ),
    ];

    if config.timer_wheel_enable {
        topics.push(topic_config(store::TIMER_TOPIC, 1, read_write));
    }
    if config.trace_topic_enable {
        topics.push(topic_config(&config.msg_trace_topic_name, 1, read_write));
    }

    // If the broker and the cluster have the same name, their two topics collide. Keep the
    // cluster's topic, which comes first in the list and has more queues.
    let mut unique_names = std::collections::HashSet::new();
    topics.retain(|t| unique_names.insert(t.topic_name.clone()));
    topics
}

/// Whether the topic table is expected to have settings for this topic whenever the topic has
/// messages. This is false for the state log's topic and for light queues.
pub fn needs_settings(topic: &str) -> bool {
    topic != STATE_TOPIC && !store::is_light_queue(topic)
}

/// Whether clients may send to the topic.
pub fn may_be_sent_to(topic: &str) -> bool {
    !NOT_ALLOWED_TO_SEND.contains(&topic)
        && !topic.starts_with(REVIVE_TOPIC_PREFIX)
        && !topic.starts_with(lite::QUEUE_PREFIX)
}

/// Why this broker cannot serve a topic with these settings.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTopicConfig {
    #[error("{field} must lie between 0 and {MAX_QUEUES_PER_TOPIC}, not {queues}")]
    QueueCount { field: &'static str, queues: i32 },
    #[error("perm {0} has unknown bits")]
    Permission(i32),
    #[error(
        "queue {queue} of the static topic {topic} is remapped from one broker to another, and this broker serves only queues that stay where they were created"
    )]
    RemappedQueue { topic: String, queue: i32 },
    #[error(
        "topic {topic} has queue.type={queue_type}, and this broker does not keep batch consume queues; a broker of Apache RocketMQ 5 has to serve that topic"
    )]
    BatchConsumeQueue { topic: String, queue_type: String },
    #[error(transparent)]
    Mapping(#[from] QueueMappingError),
}

/// Validates the topic settings of a request: the queue counts, the permission, the attributes and
/// the mapping.
pub fn validate_config(config: &TopicConfig) -> Result<(), InvalidTopicConfig> {
    for (field, queues) in [
        ("readQueueNums", config.read_queue_nums),
        ("writeQueueNums", config.write_queue_nums),
    ] {
        if !(0..=MAX_QUEUES_PER_TOPIC).contains(&i64::from(queues)) {
            return Err(InvalidTopicConfig::QueueCount { field, queues });
        }
    }
    let all_perm_bits = perm::PRIORITY | perm::READ | perm::WRITE | perm::INHERIT;
    if !(0..=all_perm_bits).contains(&config.perm) {
        return Err(InvalidTopicConfig::Permission(config.perm));
    }
    check_attributes(config)?;

    let queues = config.read_queue_nums.min(config.write_queue_nums);
    if let Some(mapping) = &config.mapping_detail {
        mapping.check_queues(queues)?;
    }
    Ok(())
}

/// Rejects a topic whose attributes or queue mapping need a kind of storage that this broker does
/// not have. If such a topic were accepted, its messages would later be lost or misread.
pub fn check_attributes(config: &TopicConfig) -> Result<(), InvalidTopicConfig> {
    let mapping = config.mapping_detail.as_ref();
    if let Some(queue) = mapping.and_then(|mapping| mapping.remapped_queue()) {
        return Err(InvalidTopicConfig::RemappedQueue {
            topic: config.topic_name.clone(),
            queue,
        });
    }

    match config.attributes.get("queue.type") {
        Some(queue_type) if queue_type.eq_ignore_ascii_case("BatchCQ") => {
            Err(InvalidTopicConfig::BatchConsumeQueue {
                topic: config.topic_name.clone(),
                queue_type: queue_type.clone(),
            })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use store::SystemClock;

    use super::*;

    struct TopicManagerFixture {
        directory: tempfile::TempDir,
        config_writer: Arc<ConfigFileWriter>,
        // Keeps the registrar's channel open.
        _pending: crate::node::registrar::RegistrarInputs,
        registrar: NamesrvRegistrar,
        config: BrokerConfig,
    }

    impl TopicManagerFixture {
        fn new() -> Self {
            let (registrar, pending) = NamesrvRegistrar::new();
            Self {
                directory: tempfile::tempdir().unwrap(),
                config_writer: Arc::new(ConfigFileWriter::start().unwrap()),
                _pending: pending,
                registrar,
                config: BrokerConfig {
                    broker_name: "b".to_owned(),
                    broker_cluster_name: "c".to_owned(),
                    ..BrokerConfig::default()
                },
            }
        }

        fn load(&self) -> TopicConfigManager {
            let path = self.directory.path().join("topics.json");
            let clock = Arc::new(SystemClock);
            TopicConfigManager::load(
                path,
                &self.config,
                Arc::clone(&self.config_writer),
                clock,
                self.registrar.clone(),
                Arc::default(),
            )
            .unwrap()
        }
    }

    fn request<'a>(
        topic: &'a str,
        default_topic: &'a str,
        default_queue_nums: i32,
    ) -> AutoCreateTopicParams<'a> {
        AutoCreateTopicParams {
            topic,
            default_topic,
            default_queue_nums,
            unit_mode: false,
        }
    }

    const REMOTE: SocketAddr =
        SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

    #[test]
    fn topics_that_need_another_kind_of_storage_are_refused_wherever_they_come_from() {
        let topic = |attribute: (&str, &str)| TopicConfig {
            topic_name: "state".to_owned(),
            attributes: [(attribute.0.to_owned(), attribute.1.to_owned())].into(),
            ..TopicConfig::default()
        };
        for served in [
            ("cleanup.policy", "DELETE"),
            ("cleanup.policy", "COMPACTION"),
            ("queue.type", "SimpleCQ"),
            ("message.type", "TRANSACTION"),
            ("message.type", "DELAY"),
            ("message.type", "LITE"),
        ] {
            assert_eq!(validate_config(&topic(served)), Ok(()), "{served:?}");
        }

        let sentence = validate_config(&topic(("queue.type", "BatchCQ")))
            .unwrap_err()
            .to_string();
        let begin = "topic state has queue.type=BatchCQ";
        assert!(sentence.starts_with(begin), "{sentence}");
    }

    #[test]
    fn every_broker_has_its_system_topics() {
        let topics = TopicManagerFixture::new().load();
        let shape = |name: &str| {
            topics
                .get(name)
                .map(|t| (t.config.write_queue_nums, t.config.perm))
        };
        assert_eq!(shape("TBW102"), Some((8, 7)));
        assert_eq!(shape("c"), Some((16, 7)));
        assert_eq!(shape("b"), Some((1, 7)));
        assert_eq!(shape("SCHEDULE_TOPIC_XXXX"), Some((18, 6)));
        assert_eq!(shape("BenchmarkTest"), Some((1024, 6)));
        assert_eq!(shape("c_REPLY_TOPIC"), Some((1, 6)));
        assert_eq!(shape("rmq_sys_wheel_timer"), Some((1, 6)));
        assert_eq!(
            shape("RMQ_SYS_TRACE_TOPIC"),
            None,
            "traceTopicEnable is false"
        );
        assert!(
            topics.is_system_topic("c")
                && topics.is_system_topic("rmq_sys_x")
                && !topics.is_system_topic("T")
        );
    }

    #[test]
    fn a_send_creates_its_topic_from_the_template() {
        let fixture = TopicManagerFixture::new();
        let topics = fixture.load();
        let before = *topics.table().version();
        let made = topics
            .create_from_template(request("T", "TBW102", 4), REMOTE)
            .unwrap()
            .unwrap();
        assert_eq!(
            (
                made.config.write_queue_nums,
                made.config.read_queue_nums,
                made.config.perm
            ),
            (4, 4, 6)
        );
        assert_eq!(topics.table().version().counter, before.counter + 1);
        let many = topics
            .create_from_template(request("Many", "TBW102", 100), REMOTE)
            .unwrap()
            .unwrap();
        assert_eq!(
            many.config.write_queue_nums, 8,
            "not more than the template has"
        );
        assert!(
            topics
                .create_from_template(request("U", "T", 4), REMOTE)
                .unwrap()
                .is_none(),
            "T may not be inherited from"
        );
        assert!(
            topics
                .create_from_template(request("U", "nowhere", 4), REMOTE)
                .unwrap()
                .is_none()
        );

        let closed = TopicManagerFixture {
            config: BrokerConfig {
                auto_create_topic_enable: false,
                ..fixture.config.clone()
            },
            ..TopicManagerFixture::new()
        };
        assert!(
            closed
                .load()
                .create_from_template(request("T", "TBW102", 4), REMOTE)
                .unwrap()
                .is_none()
        );
    }

    #[test]
    fn a_retry_topic_has_at_most_the_maximum_number_of_queues() {
        let fixture = TopicManagerFixture::new();
        let topics = fixture.load();
        let topic = topics
            .create_for_group("%RETRY%g", i32::MAX, 6, false)
            .unwrap();
        assert_eq!(
            i64::from(topic.config.read_queue_nums),
            MAX_QUEUES_PER_TOPIC
        );
    }

    #[test]
    fn topics_and_their_version_survive_a_restart() {
        let fixture = TopicManagerFixture::new();
        let topics = fixture.load();
        let ordered = TopicConfig {
            order: true,
            ..TopicConfig::new("T", 3, 6)
        };
        topics.update([ordered]).unwrap();
        topics.create_for_group("%RETRY%g", 1, 6, false).unwrap();
        assert_eq!(topics.delete("%RETRY%g"), Ok(true));
        assert_eq!(topics.delete("%RETRY%g"), Ok(false));
        assert!(fixture.config_writer.flush());

        let counter = topics.table().version().counter;
        let again = fixture.load();
        assert_eq!(
            again.get("T").unwrap().config,
            topics.get("T").unwrap().config
        );
        assert!(again.get("%RETRY%g").is_none());
        assert!(again.table().version().counter > counter);
    }

    #[test]
    fn order_flags_follow_the_name_servers() {
        let topics = TopicManagerFixture::new().load();
        let ordered = TopicConfig {
            order: true,
            ..TopicConfig::new("U", 3, 6)
        };
        topics
            .update([TopicConfig::new("T", 3, 6), ordered])
            .unwrap();
        topics.update_order_topics(&BTreeMap::from([("T".to_owned(), "b:3".to_owned())]));
        assert!(topics.get("T").unwrap().config.order);
        assert!(!topics.get("U").unwrap().config.order);
        topics.update_order_topics(&BTreeMap::new());
        assert!(!topics.get("T").unwrap().config.order);
    }

    #[test]
    fn a_change_copies_few_of_the_other_topics() {
        let mut fixture = TopicManagerFixture::new();
        fixture.config_writer = Arc::new(ConfigFileWriter::without_thread());
        let topics = fixture.load();
        let config = |n| TopicConfig::new(format!("T{n}"), 4, 6);
        topics.update((0..10_000).map(config)).unwrap();
        let before = topics.snapshot();
        topics.update([config(0)]).unwrap();
        let copied = before.iter().filter(|t| Arc::strong_count(t) > 1).count();
        assert!(copied < 200, "{copied}");
    }

    #[test]
    fn topic_names_are_validated() {
        assert!(validate_name("a%|_-9").is_ok());
        assert!(validate_name(&"x".repeat(127)).is_ok());
        assert!(validate_name(&format!("%RETRY%{}", "x".repeat(200))).is_ok());
        assert!(validate_name("%RETRY%G+T").is_ok() && validate_name("G+T").is_err());
        for bad in ["", " ", "a.b", "\u{e9}", &"x".repeat(128)] {
            assert!(validate_name(bad).is_err(), "{bad}");
        }
        assert!(!may_be_sent_to("SCHEDULE_TOPIC_XXXX") && may_be_sent_to("TBW102"));
    }
}
