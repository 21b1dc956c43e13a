//! A snapshot of all topics.

use std::borrow::Borrow;
use std::collections::HashSet;
use std::fmt;
use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::{Arc, OnceLock};

use foldhash::fast::{FixedState, RandomState};
use protocol::body::{DataVersion, TopicConfig};
use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Topic;

/// The number of shards in the topic table. Changing a topic copies only the topics of its shard,
/// plus one pointer for each shard.
const SHARDS: usize = 128;

/// A topic that is hashed and compared by its name, so that a set can be searched by name. Unlike a
/// map, such a set stores each name only once, which matters with 100,000 topics.
#[derive(Clone)]
struct NameKeyedTopic(Arc<Topic>);

impl Borrow<str> for NameKeyedTopic {
    fn borrow(&self) -> &str {
        self.0.name()
    }
}

impl Hash for NameKeyedTopic {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.name().hash(state);
    }
}

impl PartialEq for NameKeyedTopic {
    fn eq(&self, other: &Self) -> bool {
        self.0.name() == other.0.name()
    }
}

impl Eq for NameKeyedTopic {}

/// Topics by name. The table uses a faster hash function than the standard one. Every send and
/// every pull looks up a topic, and the standard function would take most of the time of that
/// lookup.
#[derive(Clone)]
pub(super) struct TopicsByName {
    /// The topics, split into shards. Snapshots of the table share each shard that has not changed
    /// between them.
    shards: [Arc<HashSet<NameKeyedTopic, RandomState>>; SHARDS],
    static_topic_count: usize,
    group_topic_count: usize,
    extra_queue_blocks: usize,
    pub(super) order_topic_count: usize,
}

impl Default for TopicsByName {
    fn default() -> Self {
        let empty = Arc::default();
        Self {
            shards: std::array::from_fn(|_| Arc::clone(&empty)),
            static_topic_count: 0,
            group_topic_count: 0,
            extra_queue_blocks: 0,
            order_topic_count: 0,
        }
    }
}

/// Whether this is the name of a consumer group's retry or dead-letter topic.
pub(crate) fn is_group_topic(topic: &str) -> bool {
    topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) || topic.starts_with(DLQ_GROUP_TOPIC_PREFIX)
}

fn shard_of(topic: &str) -> usize {
    FixedState::default().hash_one(topic) as usize % SHARDS
}

impl TopicsByName {
    pub(super) fn get(&self, topic: &str) -> Option<&Arc<Topic>> {
        self.shards[shard_of(topic)]
            .get(topic)
            .map(|entry| &entry.0)
    }

    /// Adds a topic, replacing any topic with the same name.
    pub(super) fn put(&mut self, topic: Arc<Topic>) {
        self.remove(topic.name());
        self.static_topic_count += usize::from(topic.config.mapping_detail.is_some());
        self.group_topic_count += usize::from(is_group_topic(topic.name()));
        self.extra_queue_blocks += topic.extra_queue_blocks();
        self.order_topic_count += usize::from(topic.config.order);
        Arc::make_mut(&mut self.shards[shard_of(topic.name())]).insert(NameKeyedTopic(topic));
    }

    /// Adds a topic if there is none with the same name.
    pub(super) fn put_if_absent(&mut self, topic: &Arc<Topic>) {
        if self.get(topic.name()).is_none() {
            self.put(Arc::clone(topic));
        }
    }

    pub(super) fn remove(&mut self, topic: &str) {
        if let Some(NameKeyedTopic(removed_topic)) =
            Arc::make_mut(&mut self.shards[shard_of(topic)]).take(topic)
        {
            self.group_topic_count -= usize::from(is_group_topic(topic));
            self.extra_queue_blocks -= removed_topic.extra_queue_blocks();
            self.order_topic_count -= usize::from(removed_topic.config.order);
            self.static_topic_count -= usize::from(removed_topic.config.mapping_detail.is_some());
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.shards
            .iter()
            .flat_map(|shard| shard.iter())
            .map(|topic| &topic.0)
    }
}

/// Snapshot of all topics.
#[derive(Default)]
pub struct TopicTable {
    pub(super) topics: TopicsByName,
    pub(super) version: DataVersion,
    /// The topics sorted by name. The list is built when the table is first read in pages. Paging
    /// needs a fixed order, because each page begins where the previous one ended.
    sorted_topics: OnceLock<Box<[Arc<Topic>]>>,
}

impl TopicTable {
    pub(super) fn new(topics: TopicsByName, version: DataVersion) -> Self {
        Self {
            topics,
            version,
            sorted_topics: OnceLock::new(),
        }
    }

    /// A topic by name.
    pub fn get(&self, topic: &str) -> Option<&Arc<Topic>> {
        self.topics.get(topic)
    }

    /// All topics, in any order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.topics.iter()
    }

    /// All topics, sorted by name.
    pub fn sorted(&self) -> &[Arc<Topic>] {
        self.sorted_topics.get_or_init(|| {
            let mut topics: Box<[_]> = self.topics.iter().cloned().collect();
            topics.sort_unstable_by(|a, b| a.name().cmp(b.name()));
            topics
        })
    }

    /// The number of retry and dead-letter topics.
    pub(crate) fn group_topic_count(&self) -> usize {
        self.topics.group_topic_count
    }

    /// The sum of [`Topic::extra_queue_blocks`] over all topics.
    pub(crate) fn extra_queue_blocks(&self) -> usize {
        self.topics.extra_queue_blocks
    }

    /// The number of topics.
    pub fn len(&self) -> usize {
        self.topics.shards.iter().map(|shard| shard.len()).sum()
    }

    /// Whether there are no topics. In practice this is never true, because system topics always
    /// exist.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether any topic is static.
    #[inline]
    pub fn has_static_topics(&self) -> bool {
        self.topics.static_topic_count > 0
    }

    /// The version of the table, which grows with each change.
    pub fn version(&self) -> &DataVersion {
        &self.version
    }

    /// Returns a serializable view of `topics`, in the format of `topics.json` and of the response
    /// to GET_ALL_TOPIC_CONFIG (21). The view is encoded like a `TopicConfigSerializeWrapper`, but
    /// copies nothing.
    pub fn wrapper<'a>(&'a self, topics: &'a [Arc<Topic>]) -> impl Serialize + 'a {
        TopicConfigTableJsonView {
            data_version: &self.version,
            topic_config_table: TopicConfigTableSerializer(topics),
        }
    }
}

/// The content of `topics.json`, as it is read at startup. The topics are read into a list, because
/// a list's memory is freed in one piece. Freeing a map would leave many small gaps between the
/// topics on the heap.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct TopicsJsonFile {
    pub(super) data_version: DataVersion,
    #[serde(deserialize_with = "rows")]
    pub(super) topic_config_table: Vec<TopicConfig>,
}

/// Deserializes a map of topics by name into a list.
fn rows<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<TopicConfig>, D::Error> {
    struct TopicConfigTableVisitor;

    impl<'de> Visitor<'de> for TopicConfigTableVisitor {
        type Value = Vec<TopicConfig>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("topics by name")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut rows = Vec::new();
            while let Some((name, mut config)) = map.next_entry::<String, TopicConfig>()? {
                config.topic_name = name;
                rows.push(config);
            }
            Ok(rows)
        }
    }

    deserializer.deserialize_map(TopicConfigTableVisitor)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct TopicConfigTableJsonView<'a> {
    data_version: &'a DataVersion,
    topic_config_table: TopicConfigTableSerializer<'a>,
}

struct TopicConfigTableSerializer<'a>(&'a [Arc<Topic>]);

impl Serialize for TopicConfigTableSerializer<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|topic| (topic.name(), &topic.config)))
    }
}
