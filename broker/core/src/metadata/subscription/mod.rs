//! Settings of consumer groups, stored in `config/subscriptionGroup.json`.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;

use protocol::body::{DataVersion, SubscriptionGroupConfig, SubscriptionGroupWrapper};
use protocol::json;
use protocol::quota::Quota;
use runtime::sync::{Mutex, RwLock};
use store::{Clock, PutError};

use crate::config_file;
use crate::config_file::ConfigFileWriter;
use crate::metadata::changes::{MetadataChange, SubscriptionGroupRow, UnloggedMetadataChanges};
use crate::quota::{QuotaLimiter, QuotaScope};

/// Groups that exist on every broker (upstream `SubscriptionGroupManager.init`).
const SYSTEM_GROUPS: [&str; 8] = [
    "TOOLS_CONSUMER",
    "FILTERSRV_CONSUMER",
    "SELF_TEST_C_GROUP",
    "CID_ONS-HTTP-PROXY",
    "CID_ONSAPI_PULL",
    "CID_ONSAPI_PERMISSION",
    "CID_ONSAPI_OWNER",
    "CID_RMQ_SYS_TRANS",
];

/// Prefix of groups that belong to brokers (upstream's names like `MixAll.CID_SYS_RMQ_TRANS`).
const SYSTEM_GROUP_PREFIX: &str = "CID_RMQ_SYS_";

/// Maximum length of a group name, as upstream's `Validators.CHARACTER_MAX_LENGTH` for groups in
/// 5.x. Clients allow 120.
const GROUP_MAX_LENGTH: usize = 255;
/// Once there are this many groups, new groups are no longer created automatically, only by
/// administrators.
pub(crate) const MAX_AUTO_CREATED_GROUPS: usize = 100_000;

pub struct SubscriptionGroupManager {
    path: PathBuf,
    config_writer: Arc<ConfigFileWriter>,
    clock: Arc<dyn Clock>,
    inner: Arc<RwLock<SubscriptionGroupTables>>,
    changes_pending_state_log: Arc<UnloggedMetadataChanges>,
    /// Whether groups whose names begin with `%LMQ%` exist implicitly, without an entry in the
    /// table (`enableLmq`).
    serves_light_queues: bool,
    /// The quota limiter of each group, created on first use. Lock order: take this lock after
    /// [`Self::inner`].
    quota_limiters: Mutex<HashMap<String, Arc<QuotaLimiter>>>,
}

#[derive(Clone, Debug, Default)]
struct SubscriptionGroupTables {
    data_version: DataVersion,
    /// The operations that a group may not perform on a topic, as bit flags (5.x, request 353). The
    /// outer key is the group, and the inner key is the topic.
    forbidden_bits_by_group_topic: BTreeMap<String, BTreeMap<String, i32>>,
    groups: HashMap<String, Arc<SubscriptionGroupConfig>>,
}

impl SubscriptionGroupManager {
    pub fn load(
        path: PathBuf,
        config_writer: Arc<ConfigFileWriter>,
        clock: Arc<dyn Clock>,
        unlogged: Arc<UnloggedMetadataChanges>,
    ) -> Result<Self, config_file::ConfigFileError> {
        let stored: Option<SubscriptionGroupWrapper> = config_file::read(&path)?;
        let mut tables = SubscriptionGroupTables::from(stored.unwrap_or_default());
        tables.add_system_groups();
        Ok(Self {
            path,
            config_writer,
            clock,
            inner: Arc::new(RwLock::new(tables)),
            changes_pending_state_log: unlogged,
            serves_light_queues: false,
            quota_limiters: Mutex::default(),
        })
    }

    /// Sets whether light queues are served. If so, every light queue group exists implicitly, with
    /// the default settings.
    pub fn with_light_queues(self, is_enabled: bool) -> Self {
        Self {
            serves_light_queues: is_enabled,
            ..self
        }
    }

    pub fn find(&self, group: &str) -> Option<Arc<SubscriptionGroupConfig>> {
        let config = self.inner.read().groups.get(group).cloned();
        config.or_else(|| {
            (self.serves_light_queues && store::is_light_queue(group))
                .then(|| Arc::new(SubscriptionGroupConfig::new(group)))
        })
    }

    /// Whether the table has an entry for the group. A group that exists implicitly has none.
    pub(crate) fn contains(&self, group: &str) -> bool {
        self.inner.read().groups.contains_key(group)
    }

    /// The number of groups in the table.
    pub(crate) fn count(&self) -> usize {
        self.inner.read().groups.len()
    }

    /// Returns the settings of a consumer group (upstream `findSubscriptionGroupConfig`).
    ///
    /// An unknown group is created if `auto_create` is set or if it is a system group. Returns
    /// `None` for any other unknown group, for an invalid name, and if there are too many groups.
    ///
    /// A new group must be recorded in the state log, which replicates the metadata. The state log
    /// may reject the record, for example if this broker is a dledger follower. In that case, this
    /// function returns default settings without creating the group. The leader creates the group
    /// when the client contacts the leader.
    pub fn find_or_create(
        &self,
        group: &str,
        auto_create: bool,
    ) -> Option<Arc<SubscriptionGroupConfig>> {
        if let Some(config) = self.find(group) {
            return Some(config);
        }
        if !may_auto_create(group, auto_create) {
            return None;
        }

        // Another thread may have created the group before the write lock was acquired.
        let mut inner = self.inner.write();
        if let Some(config) = inner.groups.get(group) {
            return Some(Arc::clone(config));
        }
        if inner.groups.len() >= MAX_AUTO_CREATED_GROUPS {
            return None;
        }

        let config = Arc::new(SubscriptionGroupConfig::new(group));
        let change = MetadataChange::Groups(vec![inner.row(&config)]);
        if let Err(error) = self.changes_pending_state_log.push(change) {
            tracing::debug!(group, %error, "the consumer group is not created here");
            return Some(config);
        }

        tracing::info!(group, "auto-created the consumer group");
        inner.groups.insert(group.to_owned(), Arc::clone(&config));

        // Do not call `changed`, because it visits all quota limiters, and a new group affects none
        // of them.
        inner.data_version.next_version(self.clock.now_ms());
        self.save();
        Some(config)
    }

    /// The limiter that enforces the quota in a group's attributes; `None` if the group has no
    /// quota.
    #[inline]
    pub fn quota(&self, group: &SubscriptionGroupConfig) -> Option<Arc<QuotaLimiter>> {
        if group.attributes.is_empty() {
            return None;
        }
        let quota = Quota::of_attributes(&group.attributes);
        if quota.is_empty() {
            return None;
        }

        // `QuotaLimiter::new` returns the old limiter if the quota is unchanged. If it returns a
        // new limiter, store that one.
        let mut limiters = self.quota_limiters.lock();
        let old_limiter = limiters.get(&group.group_name);
        let limiter = QuotaLimiter::new(QuotaScope::Group, quota, old_limiter)?;
        if old_limiter.is_none_or(|old_limiter| !Arc::ptr_eq(old_limiter, &limiter)) {
            limiters.insert(group.group_name.clone(), Arc::clone(&limiter));
        }
        Some(limiter)
    }

    /// The groups that have a quota.
    pub fn quotas(&self) -> Vec<(String, Arc<QuotaLimiter>)> {
        let inner = self.inner.read();
        let named_limiter = |(name, group): (&String, &Arc<_>)| {
            self.quota(group).map(|limiter| (name.clone(), limiter))
        };
        inner.groups.iter().filter_map(named_limiter).collect()
    }

    /// Creates or replaces groups in one step (requests 200 and 225).
    pub fn update(
        &self,
        configs: impl IntoIterator<Item = SubscriptionGroupConfig>,
    ) -> Result<(), PutError> {
        let configs: Vec<SubscriptionGroupConfig> = configs.into_iter().collect();
        let mut inner = self.inner.write();
        let rows = configs.iter().map(|config| inner.row(config));
        self.changes_pending_state_log
            .push(MetadataChange::Groups(rows.collect()))?;

        for config in configs {
            tracing::info!(
                group = config.group_name,
                consume_enable = config.consume_enable,
                fifo = config.consume_message_orderly,
                max_retries = config.retry_max_times,
                "saving the settings of a consumer group"
            );
            inner
                .groups
                .insert(config.group_name.clone(), Arc::new(config));
        }
        self.changed(&mut inner);
        Ok(())
    }

    /// Applies changes from the state log, by group name. `None` deletes the group.
    pub(crate) fn apply_logged(&self, changes: BTreeMap<String, Option<SubscriptionGroupRow>>) {
        if changes.is_empty() {
            return;
        }

        let mut inner = self.inner.write();
        for (name, row) in changes {
            match row {
                Some(row) => inner.put(&row),
                None => {
                    inner.remove(&name);
                }
            }
        }
        self.changed(&mut inner);
    }

    /// Replaces the settings of all consumer groups with `rows`. System groups that are missing
    /// from `rows` are added.
    pub(crate) fn replace(&self, rows: Vec<SubscriptionGroupRow>) {
        let mut inner = self.inner.write();
        let mut tables = SubscriptionGroupTables {
            data_version: inner.data_version,
            ..SubscriptionGroupTables::default()
        };
        rows.iter().for_each(|group| tables.put(group));
        tables.add_system_groups();
        *inner = tables;
        self.changed(&mut inner);
    }

    /// The state log rows of all groups, sorted by name. System groups with default settings are
    /// omitted, because each broker creates them itself.
    pub fn rows(&self) -> Vec<SubscriptionGroupRow> {
        let inner = self.inner.read();
        let mut rows: Vec<_> = inner
            .groups
            .values()
            .map(|config| inner.row(config))
            .filter(|row| !is_default_system_group(row))
            .collect();
        rows.sort_unstable_by(|a, b| a.config.group_name.cmp(&b.config.group_name));
        rows
    }

    /// Replaces the tables with the master's response to GET_ALL_SUBSCRIPTIONGROUP_CONFIG (201),
    /// keeping system groups that exist only on this broker. Returns false, and changes nothing, if
    /// the versions are equal.
    pub fn sync_from_master(&self, wrapper: SubscriptionGroupWrapper) -> bool {
        let mut inner = self.inner.write();
        if inner.data_version == wrapper.data_version {
            return false;
        }

        let mut tables = SubscriptionGroupTables::from(wrapper);
        for name in SYSTEM_GROUPS {
            if let Some(config) = inner.groups.get(name) {
                let config = Arc::clone(config);
                tables.groups.entry(name.to_owned()).or_insert(config);
            }
        }

        *inner = tables;
        self.save();
        true
    }

    /// Restores the tables from a slave's response to GET_ALL_SUBSCRIPTIONGROUP_CONFIG (201), by
    /// the same rule as [`crate::metadata::topic::TopicConfigManager::recover_from_slave`].
    pub fn recover_from_slave(&self, wrapper: SubscriptionGroupWrapper, has_lost_table: bool) {
        let mut inner = self.inner.write();
        if !has_lost_table && inner.data_version.counter >= wrapper.data_version.counter {
            return;
        }

        let slave_tables = SubscriptionGroupTables::from(wrapper);
        inner
            .forbidden_bits_by_group_topic
            .extend(slave_tables.forbidden_bits_by_group_topic);
        inner.groups.extend(slave_tables.groups);

        // The new data version must be higher than both this broker's version and the slave's
        // version. So take the maximum here; `changed` then increments it.
        let local_counter = inner.data_version.counter;
        inner.data_version = slave_tables.data_version;
        inner.data_version.counter = inner.data_version.counter.max(local_counter);
        self.changed(&mut inner);
    }

    /// Deletes a group's settings. If `deletes_offsets` is set, the state log record also deletes
    /// the group's consumer offsets. Returns false if the group does not exist.
    pub(crate) fn delete(&self, group: &str, deletes_offsets: bool) -> Result<bool, PutError> {
        let mut inner = self.inner.write();
        self.changes_pending_state_log
            .push(MetadataChange::GroupDeleted {
                group: group.to_owned(),
                offsets: deletes_offsets,
            })?;
        let was_present = inner.remove(group);
        if was_present {
            tracing::info!(group, "deleted the consumer group");
            self.changed(&mut inner);
        }
        Ok(was_present)
    }

    pub fn names(&self) -> Vec<String> {
        let mut names: Vec<String> = self.inner.read().groups.keys().cloned().collect();
        names.sort();
        names
    }

    /// Whether a 5.x tool has forbidden the group to perform an operation on the topic (request
    /// 353). `bit` selects the operation. Reading is bit 2, as in permissions.
    pub fn is_forbidden(&self, group: &str, topic: &str, bit: u32) -> bool {
        let inner = self.inner.read();
        let bits = inner
            .forbidden_bits_by_group_topic
            .get(group)
            .and_then(|topics| topics.get(topic));
        bits.is_some_and(|bits| bits & (1 << bit) != 0)
    }

    /// Whether any operation on the topic is forbidden to the group.
    pub(crate) fn has_forbidden_pair(&self, group: &str, topic: &str) -> bool {
        let inner = self.inner.read();
        inner
            .forbidden_bits_by_group_topic
            .get(group)
            .is_some_and(|topics| topics.contains_key(topic))
    }

    /// The number of pairs of a group and a topic on which an operation is forbidden to that group.
    pub(crate) fn forbidden_pair_count(&self) -> usize {
        let inner = self.inner.read();
        inner
            .forbidden_bits_by_group_topic
            .values()
            .map(BTreeMap::len)
            .sum()
    }

    /// Forbids or permits one operation of a consumer group on `topic` (request 353).
    ///
    /// For each topic, a group has a bit mask of forbidden operations. `bit` is the position of the
    /// operation in that mask.
    ///
    /// The group's restrictions on other topics are kept, unlike in upstream's
    /// `SubscriptionGroupManager.clearForbidden`.
    pub fn forbid(
        &self,
        group_config: &SubscriptionGroupConfig,
        topic: &str,
        bit: u32,
        forbidden: bool,
    ) -> Result<(), PutError> {
        let mut tables = self.inner.write();
        let mut group_row = tables.row(group_config);
        let old_mask = group_row.forbidden.get(topic).copied().unwrap_or(0);
        let new_mask = if forbidden {
            old_mask | (1 << bit)
        } else {
            old_mask & !(1 << bit)
        };
        if new_mask == old_mask {
            return Ok(());
        }

        if new_mask == 0 {
            group_row.forbidden.remove(topic);
        } else {
            group_row.forbidden.insert(topic.to_owned(), new_mask);
        }

        // Queue the change for the state log first. If queueing fails, the tables stay unchanged.
        self.changes_pending_state_log
            .push(MetadataChange::Groups(vec![group_row.clone()]))?;
        tracing::info!(
            group = group_config.group_name,
            topic,
            bit,
            forbidden,
            "an operation is forbidden or permitted"
        );

        tables.put(&group_row);
        self.changed(&mut tables);
        Ok(())
    }

    /// The version of the tables, which grows with each change.
    pub fn data_version(&self) -> DataVersion {
        self.inner.read().data_version
    }

    /// The response to GET_ALL_SUBSCRIPTIONGROUP_CONFIG (201).
    pub fn wrapper(&self) -> SubscriptionGroupWrapper {
        SubscriptionGroupTables::wrapper(&self.inner)
    }

    pub fn persist(&self) {
        self.save();
    }

    /// Finishes a change of the tables. Advances the data version, and saves the tables. Also drops
    /// the quota limiters of groups that were deleted or have no attributes left.
    fn changed(&self, inner: &mut SubscriptionGroupTables) {
        inner.data_version.next_version(self.clock.now_ms());
        let has_attributes = |group: &Arc<SubscriptionGroupConfig>| !group.attributes.is_empty();
        self.quota_limiters
            .lock()
            .retain(|name, _| inner.groups.get(name).is_some_and(has_attributes));
        self.save();
    }

    fn save(&self) {
        // Encoding a large table is slow, and many groups may be created at once. So the table is
        // encoded later, outside the lock.
        let inner = Arc::clone(&self.inner);
        self.config_writer.save_later(self.path.clone(), move || {
            json::to_string_pretty(&SubscriptionGroupTables::wrapper(&inner))
        });
    }
}

impl SubscriptionGroupTables {
    /// Adds missing system groups.
    fn add_system_groups(&mut self) {
        for name in SYSTEM_GROUPS {
            self.groups
                .entry(name.to_owned())
                .or_insert_with(|| Arc::new(SubscriptionGroupConfig::new(name)));
        }
    }

    fn row(&self, config: &SubscriptionGroupConfig) -> SubscriptionGroupRow {
        let forbidden = self.forbidden_bits_by_group_topic.get(&config.group_name);
        SubscriptionGroupRow {
            config: config.clone(),
            forbidden: forbidden.cloned().unwrap_or_default(),
        }
    }

    fn put(&mut self, group: &SubscriptionGroupRow) {
        let name = &group.config.group_name;
        let config = Arc::new(group.config.clone());
        self.groups.insert(name.clone(), config);
        self.forbidden_bits_by_group_topic.remove(name);
        if !group.forbidden.is_empty() {
            self.forbidden_bits_by_group_topic
                .insert(name.clone(), group.forbidden.clone());
        }
    }

    fn remove(&mut self, name: &str) -> bool {
        self.forbidden_bits_by_group_topic.remove(name);
        self.groups.remove(name).is_some()
    }

    /// Copies the tables. Every pull request needs the lock of these tables, so the groups'
    /// settings are copied only after the lock has been released.
    fn wrapper(lock: &RwLock<Self>) -> SubscriptionGroupWrapper {
        let tables = lock.read();
        let data_version = tables.data_version;
        let forbidden_table = tables.forbidden_bits_by_group_topic.clone();
        let groups: Vec<_> = tables.groups.values().cloned().collect();
        drop(tables);

        SubscriptionGroupWrapper {
            data_version,
            forbidden_table,
            subscription_group_table: groups
                .iter()
                .map(|config| (config.group_name.clone(), (**config).clone()))
                .collect(),
        }
    }
}

impl From<SubscriptionGroupWrapper> for SubscriptionGroupTables {
    fn from(wrapper: SubscriptionGroupWrapper) -> Self {
        let named_group = |(name, mut config): (String, SubscriptionGroupConfig)| {
            config.group_name.clone_from(&name);
            (name, Arc::new(config))
        };
        Self {
            data_version: wrapper.data_version,
            forbidden_bits_by_group_topic: wrapper.forbidden_table,
            groups: wrapper
                .subscription_group_table
                .into_iter()
                .map(named_group)
                .collect(),
        }
    }
}

/// Whether this is a system group with its default settings.
fn is_default_system_group(row: &SubscriptionGroupRow) -> bool {
    let name = row.config.group_name.as_str();
    SYSTEM_GROUPS.contains(&name)
        && row.forbidden.is_empty()
        && row.config == SubscriptionGroupConfig::new(name)
}

pub fn is_system_group(group: &str) -> bool {
    group.starts_with(SYSTEM_GROUP_PREFIX) || SYSTEM_GROUPS.contains(&group)
}

/// Whether a missing group of this name is created when a client uses it.
pub(crate) fn may_auto_create(group: &str, auto_create: bool) -> bool {
    (auto_create || is_system_group(group)) && validate_group(group).is_ok()
}

/// Why a string is not a valid consumer group name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidConsumerGroupName {
    #[error("The specified group is blank.")]
    Blank,
    #[error(
        "The specified group contains illegal characters, allowing only ^[%|a-zA-Z0-9_-]+$: {0}"
    )]
    IllegalCharacters(String),
    #[error("The specified group is longer than group max length: {GROUP_MAX_LENGTH}.")]
    TooLong,
}

/// Checks the name of a consumer group (upstream `TopicValidator.validateGroup`).
pub fn validate_group(group: &str) -> Result<(), InvalidConsumerGroupName> {
    if group.trim().is_empty() {
        return Err(InvalidConsumerGroupName::Blank);
    }
    if !group
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'%' | b'|' | b'_' | b'-'))
    {
        return Err(InvalidConsumerGroupName::IllegalCharacters(
            group.to_owned(),
        ));
    }
    if group.len() > GROUP_MAX_LENGTH {
        return Err(InvalidConsumerGroupName::TooLong);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manager(directory: &std::path::Path) -> SubscriptionGroupManager {
        let config_writer = Arc::new(ConfigFileWriter::start().unwrap());
        SubscriptionGroupManager::load(
            directory.join("subscriptionGroup.json"),
            Arc::clone(&config_writer),
            Arc::new(store::SystemClock),
            Arc::default(),
        )
        .unwrap()
    }

    #[test]
    fn clients_create_only_a_limited_number_of_groups() {
        let directory = tempfile::tempdir().unwrap();
        let groups = manager(directory.path());
        let config = groups.find_or_create("G", true).unwrap();
        let many = (0..MAX_AUTO_CREATED_GROUPS).map(|n| (n.to_string(), Arc::clone(&config)));
        groups.inner.write().groups.extend(many);
        assert!(groups.find_or_create("G", true).is_some());
        assert!(groups.find_or_create("H", true).is_none());
    }

    #[test]
    fn groups_are_created_on_demand_only_when_allowed_and_survive_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let first = manager(directory.path());
        assert!(first.find_or_create("G", false).is_none());
        assert!(first.find_or_create("CID_RMQ_SYS_x", false).is_some());
        assert!(first.find_or_create("bad group", true).is_none());
        assert_eq!(first.find_or_create("G", true).unwrap().retry_max_times, 16);
        assert_eq!(first.delete("CID_RMQ_SYS_x", false), Ok(true));
        assert!(first.config_writer.flush());
        let second = manager(directory.path());
        assert!(second.find("G").is_some());
        assert!(second.find("CID_RMQ_SYS_x").is_none());
        assert!(second.find("TOOLS_CONSUMER").is_some());
        assert_eq!(second.wrapper().data_version, first.wrapper().data_version);
    }

    #[test]
    fn a_4_9_file_is_read_with_defaults_for_missing_fields() {
        let directory = tempfile::tempdir().unwrap();
        let text = "{\n\t\"dataVersion\":{\n\t\t\"counter\":3,\n\t\t\"timestamp\":1700000000000\n\t},\n\t\"subscriptionGroupTable\":{\n\t\t\"G\":{\n\t\t\t\"brokerId\":0,\n\t\t\t\"consumeBroadcastEnable\":false,\n\t\t\t\"consumeEnable\":true,\n\t\t\t\"consumeFromMinEnable\":false,\n\t\t\t\"groupName\":\"G\",\n\t\t\t\"notifyConsumerIdsChangedEnable\":true,\n\t\t\t\"retryMaxTimes\":5,\n\t\t\t\"retryQueueNums\":2,\n\t\t\t\"whichBrokerWhenConsumeSlowly\":1\n\t\t}\n\t}\n}";
        std::fs::write(directory.path().join("subscriptionGroup.json"), text).unwrap();
        let manager = manager(directory.path());
        let group = manager.find("G").unwrap();
        assert_eq!(
            (
                group.retry_max_times,
                group.retry_queue_nums,
                group.consume_broadcast_enable
            ),
            (5, 2, false)
        );
        assert_eq!(group.consume_timeout_minute, 15);
        assert_eq!(manager.wrapper().data_version.counter, 3);
    }
}
