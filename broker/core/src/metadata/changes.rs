//! Changes of topics, consumer groups and users that are waiting to be appended to the [state
//! log](crate::state_log).

use std::collections::BTreeMap;

use protocol::body::{DataVersion, SubscriptionGroupConfig, TopicConfig};
use protocol::json;
use runtime::sync::Mutex;
use serde::{Deserialize, Serialize};
use store::PutError;

use crate::access::users::AclUser;

/// The maximum size of one topic, group or user, in bytes of JSON. The limit exists because every
/// snapshot of the state log has to hold each of these rows.
const MAX_ROW_BYTES: u64 = 1 << 20;

/// The state log row of a consumer group. It holds the group's settings and, for each topic, the
/// operations that a 5.x tool has forbidden (request 353).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SubscriptionGroupRow {
    /// The settings.
    pub config: SubscriptionGroupConfig,
    /// For each topic, a bit set of the operations that are forbidden to the group.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub forbidden: BTreeMap<String, i32>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct AclUserTableChanges {
    /// The version that the user table has after these changes.
    pub(crate) version: DataVersion,
    /// Created or changed users.
    pub(crate) users: Vec<AclUser>,
    pub(crate) deleted: Vec<String>,
}

/// A change of the metadata. A change holds complete rows instead of deltas, so applying it twice
/// is harmless.
#[derive(Clone, Debug)]
pub(crate) enum MetadataChange {
    Topics(Vec<TopicConfig>),
    Groups(Vec<SubscriptionGroupRow>),
    GroupDeleted { group: String, offsets: bool },
    Users(AclUserTableChanges),
}

/// Size of a row in JSON.
pub fn json_size(row: &impl Serialize) -> u64 {
    json::to_string(row).len() as u64
}

/// The changes that are already visible on a master, but not yet appended to its state log.
#[derive(Default)]
pub struct UnloggedMetadataChanges(Mutex<MetadataChangeQueue>);

#[derive(Default)]
struct MetadataChangeQueue {
    changes: Vec<MetadataChange>,
    /// The topics whose deletion is in progress. A topic is listed once for each request that is
    /// deleting it.
    topics_being_deleted: Vec<String>,
    is_replica: bool,
}

impl UnloggedMetadataChanges {
    /// Sets whether this broker is the master. On any other broker, the metadata tables are copies
    /// of the master's, so changes to them are rejected.
    pub(crate) fn set_role(&self, is_master: bool) {
        self.0.lock().is_replica = !is_master;
    }

    /// Queues a change for the state log. The caller must hold the lock of the affected table, and
    /// apply the change to that table before releasing the lock.
    ///
    /// Fails if this broker is not master, if a row is too large, or if the change affects a topic
    /// that is being deleted.
    pub(crate) fn push(&self, change: MetadataChange) -> Result<(), PutError> {
        let largest_row_size = match &change {
            MetadataChange::Topics(topics) => topics.iter().map(json_size).max(),
            MetadataChange::Groups(groups) => groups.iter().map(json_size).max(),
            MetadataChange::Users(changes) => changes.users.iter().map(json_size).max(),
            MetadataChange::GroupDeleted { group, .. } => Some(json_size(group)),
        };

        let mut queue = self.0.lock();
        if queue.is_replica {
            return Err(PutError::NotLeader);
        }
        if let Some(size) = largest_row_size.filter(|size| *size > MAX_ROW_BYTES) {
            let size = size as usize;
            let limit = MAX_ROW_BYTES as usize;
            return Err(PutError::MessageTooLarge { size, limit });
        }

        let is_being_deleted = |t: &TopicConfig| queue.topics_being_deleted.contains(&t.topic_name);
        if matches!(&change, MetadataChange::Topics(topics) if topics.iter().any(is_being_deleted))
        {
            return Err(PutError::Busy("the topic is being deleted"));
        }

        queue.changes.push(change);
        Ok(())
    }

    /// Marks a topic as being deleted. Until [`Self::end_topic_deletion`] is called, no topic with
    /// this name can be created, because the new topic would inherit the queues of the old one.
    pub(crate) fn begin_topic_deletion(&self, topic: &str) -> Result<(), PutError> {
        let mut queue = self.0.lock();
        if queue.is_replica {
            return Err(PutError::NotLeader);
        }
        queue.topics_being_deleted.push(topic.to_owned());
        Ok(())
    }

    pub(crate) fn end_topic_deletion(&self, topic: &str) {
        let topics = &mut self.0.lock().topics_being_deleted;
        if let Some(index) = topics.iter().position(|name| name == topic) {
            topics.swap_remove(index);
        }
    }

    /// A copy of the queued changes, oldest first.
    pub(crate) fn to_vec(&self) -> Vec<MetadataChange> {
        self.0.lock().changes.clone()
    }

    pub(crate) fn remove_first(&self, count: usize) {
        self.0.lock().changes.drain(..count);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().changes.len()
    }
}
