//! Consumer offsets: `group → topic → queue → offset`. The state log makes them durable and
//! replicates them ([`crate::state_log`]); `config/consumerOffset.json` is written for Apache's
//! broker.
//!
//! The target of a reset on the broker (222) waits for the next pull of its queue, which gets it
//! exactly once. Until then, commits for this queue are ignored. Up to which offset each group has
//! *pulled* is known only in memory.

mod light;
mod limit;
mod logged;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};

use protocol::body::{ConsumerOffsetSerializeWrapper, DataVersion};
use protocol::json;
use runtime::sync::{Mutex, RwLock};
use store::{Clock, LIGHT_QUEUE_PREFIX};

use self::light::{
    FullOrCompactConsumerOffsets, LightQueueOffsetCompactionQueue, LightQueueOffsetsByGroup,
    is_lite_queue_of, set_idle,
};
use self::limit::ConsumerOffsetCounts;
pub use self::limit::TooManyConsumerOffsets;
pub(crate) use self::logged::{ConsumerOffsetStateLogRow, StateLogOffsetTable};
use crate::config_file;
use crate::config_file::ConfigFileWriter;
use crate::metadata::merge;
use crate::metadata::merge::{ConsumerOffsetsByTopicAtGroup, NO_OFFSET};

/// As upstream's `consumerOffsetUpdateVersionStep`: the data version changes after this many
/// commits.
const COMMITS_PER_VERSION: u64 = 500;

/// Separates topic and group in the keys of the file (upstream `TOPIC_GROUP_SEPARATOR`).
const TOPIC_GROUP_SEPARATOR: char = '@';

/// Offsets of one topic and group by queue id.
pub type ConsumerOffsetsByQueue = BTreeMap<i32, i64>;

static NO_OFFSETS: ConsumerOffsetsByQueue = ConsumerOffsetsByQueue::new();

type ConsumerOffsetsByTopic = HashMap<Box<str>, Arc<ConsumerGroupTopicOffsetsMutex>>;

/// The offsets of one group on one topic. They are found with two look-ups, and then changed under
/// their own lock.
#[derive(Debug, Default)]
struct ConsumerGroupTopicOffsetsMutex {
    offsets: Mutex<ConsumerGroupTopicOffsets>,
}

#[derive(Debug, Default, Clone)]
struct ConsumerGroupTopicOffsets {
    committed: ConsumerOffsetsByQueue,
    pulled: ConsumerOffsetsByQueue,
    pending_resets: ConsumerOffsetsByQueue,
    /// On a slave: queues whose offset was committed here and that the master does not have yet,
    /// with the master's offset at that time.
    master_offsets_at_slave_commit: ConsumerOffsetsByQueue,
    /// On a master: queues whose offset or reset is not in the state log yet.
    queue_ids_pending_state_log: BTreeSet<i32>,
    /// See [`ConsumerOffsetManager::active_topics`].
    has_consumed_here: bool,
}

/// An offset that was committed to a slave and that its master does not have yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlaveOffsetCommit {
    pub group: String,
    pub topic: String,
    pub queue_id: i32,
    pub offset: i64,
    /// The master's offset that it has replaced, or [`NO_OFFSET`].
    pub replaced_master_offset: i64,
}

pub struct ConsumerOffsetManager {
    path: PathBuf,
    /// Whether the file has the form of `lmqConsumerOffset.json`, with a table of its own for light
    /// queues.
    has_lmq_file_format: bool,
    clock: Arc<dyn Clock>,
    offsets_by_group: RwLock<HashMap<Box<str>, ConsumerOffsetsByTopic>>,
    /// The offsets of light queues that have no cell ([`light`]). Locked after `groups`.
    compact_light_queue_offsets: RwLock<LightQueueOffsetsByGroup>,
    light_queue_compaction_queue: Mutex<LightQueueOffsetCompactionQueue>,
    /// See [`Self::set_logged`] and [`Self::export_light_offsets`].
    uses_state_log: AtomicBool,
    exports_light_queue_offsets: AtomicBool,
    data_version: Mutex<DataVersion>,
    commit_count: AtomicU64,
    dirty: AtomicBool,
    /// Held while the table is encoded and queued, so that an older text never replaces a newer
    /// one.
    persist_lock: Mutex<()>,
    /// Whether this table is a copy of a master's. Then offsets that are committed here are noted.
    is_replica: AtomicBool,
    /// False if no cell has [`ConsumerGroupTopicOffsets::master_offsets_at_slave_commit`] queues.
    may_have_slave_commits: AtomicBool,
    /// See [`Self::slave_commits_state_log_offset`].
    slave_commits_state_log_offset: AtomicI64,
    /// By topic: queues whose end is not known yet, and offsets that may be beyond it.
    offsets_to_clamp_by_topic: Mutex<HashMap<Box<str>, ConsumerOffsetsToClamp>>,
    /// Groups and topics with [`ConsumerGroupTopicOffsets::queue_ids_pending_state_log`] queues.
    /// Locked after a cell.
    group_topics_pending_state_log: Mutex<Vec<(Box<str>, Box<str>)>>,
    /// See [`Self::state_log_offset`].
    state_log_resume_queue_offset: Mutex<Option<i64>>,
    /// Size of the file when it was last written.
    file_bytes: AtomicUsize,
    counts: ConsumerOffsetCounts,
}

#[derive(Debug, Default)]
struct ConsumerOffsetsToClamp {
    /// By queue: the highest offset of any group when the end was requested. Later commits come
    /// from consumers that have read here.
    max_offset_by_queue: BTreeMap<i32, i64>,
    groups: Vec<(Box<str>, Arc<ConsumerGroupTopicOffsetsMutex>)>,
}

/// The result of a commit, through request 15 or with a pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetCommitOutcome {
    Stored,
    /// The queue's next pull will get the target of a reset, so the commit was ignored.
    ResetPending,
}

/// The topics of a group whose offsets meet a condition, without lite queues.
fn topics_where(
    topics: Option<&ConsumerOffsetsByTopic>,
    is_wanted: impl Fn(&ConsumerGroupTopicOffsets) -> bool,
) -> BTreeSet<String> {
    let all = topics.into_iter().flatten();
    all.filter(|(topic, _)| protocol::lite::parse_queue_name(topic).is_none())
        .filter(|(_, cell)| is_wanted(&cell.offsets.lock()))
        .map(|(topic, _)| topic.to_string())
        .collect()
}

impl ConsumerOffsetManager {
    pub fn load(
        path: PathBuf,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, config_file::ConfigFileError> {
        Self::read(&path, path.clone(), clock)
    }

    /// With light queues (`enableLmq`), all offsets are in another file (upstream
    /// `LmqConsumerOffsetManager`). Reads the file that was written last, so that no offset goes
    /// back when the key is changed.
    pub fn load_of_two(
        directory: &Path,
        has_light_queues: bool,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, config_file::ConfigFileError> {
        let [plain, split] =
            ["consumerOffset.json", "lmqConsumerOffset.json"].map(|name| directory.join(name));
        let (path, other) = if has_light_queues {
            (split, plain)
        } else {
            (plain, split)
        };
        let written = |path: &Path| {
            let time = std::fs::metadata(path).and_then(|data| data.modified());
            config_file::if_exists(path, time)
        };
        let source = if written(&other)? > written(&path)? {
            &other
        } else {
            &path
        };
        Ok(Self {
            has_lmq_file_format: has_light_queues,
            ..Self::read(source, path.clone(), clock)?
        })
    }

    /// Reads the table from `source`. It is saved in `path`.
    fn read(
        source: &Path,
        path: PathBuf,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, config_file::ConfigFileError> {
        let wrapper: Option<ConsumerOffsetSerializeWrapper> = config_file::read(source)?;
        let is_foreign = config_file::is_foreign(source)?;
        let state_log_offset = wrapper
            .as_ref()
            .map_or(Some(0), |file| file.state_log)
            .filter(|_| !is_foreign);
        let manager = Self {
            group_topics_pending_state_log: Mutex::default(),
            state_log_resume_queue_offset: Mutex::new(state_log_offset),
            file_bytes: AtomicUsize::new(0),
            counts: ConsumerOffsetCounts::default(),
            path,
            has_lmq_file_format: false,
            clock,
            offsets_by_group: RwLock::default(),
            compact_light_queue_offsets: RwLock::default(),
            light_queue_compaction_queue: Mutex::default(),
            uses_state_log: AtomicBool::new(false),
            exports_light_queue_offsets: AtomicBool::new(false),
            data_version: Mutex::new(DataVersion::default()),
            commit_count: AtomicU64::new(0),
            dirty: AtomicBool::new(false),
            persist_lock: Mutex::new(()),
            is_replica: AtomicBool::new(false),
            may_have_slave_commits: AtomicBool::new(false),
            slave_commits_state_log_offset: AtomicI64::new(0),
            offsets_to_clamp_by_topic: Mutex::default(),
        };
        if let Some(wrapper) = wrapper {
            manager.replace(wrapper);
        }
        manager.dirty.store(false, Ordering::Relaxed);
        Ok(manager)
    }

    /// Fills the empty table from that of a file.
    fn replace(&self, wrapper: ConsumerOffsetSerializeWrapper) {
        let mut own = wrapper.slave_commit_table.unwrap_or_default();
        self.may_have_slave_commits
            .store(!own.is_empty(), Ordering::Release);
        let checked = wrapper.slave_commits_checked.unwrap_or(0);
        self.slave_commits_state_log_offset
            .store(checked, Ordering::Release);
        let light = wrapper
            .lmq_offset_table
            .unwrap_or_default()
            .into_iter()
            .map(|(key, offset)| (key, ConsumerOffsetsByQueue::from([(0, offset)])));
        for (key, offsets) in wrapper.offset_table.into_iter().chain(light) {
            let Some((topic, group)) = split_key(&key) else {
                tracing::warn!(
                    key,
                    "a key of consumerOffset.json is not topic@group; left out"
                );
                continue;
            };
            let offsets = ConsumerGroupTopicOffsets {
                committed: offsets,
                master_offsets_at_slave_commit: own.remove(&key).unwrap_or_default(),
                ..ConsumerGroupTopicOffsets::default()
            };
            match offsets.as_idle().filter(|_| store::is_light_queue(topic)) {
                Some(offset) if self.cell(group, topic).is_none() => {
                    set_idle(
                        &mut self.compact_light_queue_offsets.write(),
                        group,
                        topic,
                        offset,
                    );
                }
                _ => *self.cell_or_insert(group, topic).offsets.lock() = offsets,
            }
        }
        if let Some(version) = wrapper.data_version {
            *self.data_version.lock() = version;
        }
        self.dirty.store(true, Ordering::Relaxed);
    }

    fn is_replica(&self) -> bool {
        self.is_replica.load(Ordering::Relaxed)
    }

    /// Sets whether the broker is master, so that this table is the original, or whether it copies
    /// another one. A new master logs what was committed to it before.
    pub(crate) fn set_role(&self, master: bool) {
        self.is_replica.store(!master, Ordering::Relaxed);
        if !master {
            return self.cancel_correction();
        }
        for (group, topics) in self.offsets_by_group.read().iter() {
            for (topic, cell) in topics {
                let mut offsets = cell.offsets.lock();
                for queue_id in
                    std::mem::take(&mut offsets.master_offsets_at_slave_commit).into_keys()
                {
                    self.mark_unlogged((group, topic), &mut offsets, queue_id);
                }
            }
        }
    }

    /// Sets an offset of this group and topic, so that it reaches the state log or the master.
    /// Returns the previous one.
    fn set(
        &self,
        key: (&str, &str),
        offsets: &mut ConsumerGroupTopicOffsets,
        queue_id: i32,
        offset: i64,
    ) -> Option<i64> {
        let previous = offsets.committed.insert(queue_id, offset);
        if self.is_replica() {
            let base = previous.unwrap_or(NO_OFFSET);
            offsets
                .master_offsets_at_slave_commit
                .entry(queue_id)
                .or_insert(base);
            self.may_have_slave_commits.store(true, Ordering::Release);
        } else if previous != Some(offset) {
            self.mark_unlogged(key, offsets, queue_id);
        }
        previous
    }

    /// Takes the waiting target of a reset of this group and topic.
    fn end_reset(
        &self,
        key: (&str, &str),
        offsets: &mut ConsumerGroupTopicOffsets,
        queue_id: i32,
    ) -> Option<i64> {
        let target = offsets.pending_resets.remove(&queue_id)?;
        self.mark_unlogged(key, offsets, queue_id);
        Some(target)
    }

    /// Updates a slave's table from its master's (43). `seen` is the master's previous response,
    /// see [`merge::offsets`]. The offsets that groups have pulled here are kept.
    pub fn sync_from_master(
        &self,
        seen: Option<&ConsumerOffsetsByTopicAtGroup>,
        master: &ConsumerOffsetSerializeWrapper,
    ) {
        let _cells = self.activate(|_, _| true);
        for key in master.offset_table.keys() {
            if let Some((topic, group)) = split_key(key) {
                self.cell_or_insert(group, topic);
            }
        }
        let mut changed = false;
        let mut emptied = Vec::new();
        for (group, topics) in self.offsets_by_group.read().iter() {
            for (topic, cell) in topics {
                let key = key_of(topic, group);
                let remote = master.offset_table.get(&key).unwrap_or(&NO_OFFSETS);
                let before = seen.map(|seen| seen.get(&key).unwrap_or(&NO_OFFSETS));
                let mut offsets = cell.offsets.lock();
                // Only the log says when a reset ends.
                offsets.pending_resets.clear();
                let ConsumerGroupTopicOffsets {
                    committed,
                    master_offsets_at_slave_commit: slave_commit_bases,
                    ..
                } = &mut *offsets;
                let open = slave_commit_bases.len();
                let merged = merge::offsets(committed, slave_commit_bases, before, remote);
                if merged != *committed || slave_commit_bases.len() != open {
                    *committed = merged;
                    changed = true;
                    if committed.is_empty() {
                        emptied.push((group.clone(), topic.clone()));
                    }
                }
            }
        }
        self.remove_if_empty(emptied);
        if let Some(version) = master.data_version {
            *self.data_version.lock() = version;
        }
        if changed {
            self.dirty.store(true, Ordering::Relaxed);
        }
    }

    /// Removes those of these groups and topics that have no offsets.
    fn remove_if_empty(&self, keys: Vec<(Box<str>, Box<str>)>) {
        for (group, topic) in keys {
            let mut groups = self.offsets_by_group.write();
            let Some(topics) = groups.get_mut(&group) else {
                continue;
            };
            let is_empty = |cell: &Arc<ConsumerGroupTopicOffsetsMutex>| {
                cell.offsets.lock().committed.is_empty()
            };
            if topics.get(&topic).is_some_and(is_empty) {
                topics.remove(&topic);
            }
            if topics.is_empty() {
                groups.remove(&group);
            }
        }
    }

    /// Offsets that were committed here and that the master does not have yet; at most `most` of
    /// them.
    pub fn unsynced_commits(&self, most: usize) -> Vec<SlaveOffsetCommit> {
        let mut commits = Vec::new();
        for (group, topics) in self.offsets_by_group.read().iter() {
            for (topic, cell) in topics {
                let offsets = cell.offsets.lock();
                for (queue_id, base_offset) in &offsets.master_offsets_at_slave_commit {
                    if let Some(offset) = offsets.committed.get(queue_id)
                        && commits.len() < most
                    {
                        commits.push(SlaveOffsetCommit {
                            group: group.to_string(),
                            topic: topic.to_string(),
                            queue_id: *queue_id,
                            offset: *offset,
                            replaced_master_offset: *base_offset,
                        });
                    }
                }
            }
        }
        commits
    }

    /// Updates the table of a returning master from the tables of its slaves (43), see
    /// [`merge::returning_master_offsets`]. `is_logged`: this table follows from the log.
    pub fn recover_from_slaves(&self, slaves: &[ConsumerOffsetSerializeWrapper], is_logged: bool) {
        let keys = slaves.iter().flat_map(|slave| slave.offset_table.keys());
        let _cells: Vec<_> = keys
            .filter_map(|key| split_key(key).filter(|(topic, _)| store::is_light_queue(topic)))
            .map(|(topic, group)| self.cell_or_insert(group, topic))
            .collect();
        let mut version = self.data_version.lock();
        let mut table = ConsumerOffsetsByTopicAtGroup::new();
        for (group, topics) in self.offsets_by_group.read().iter() {
            for (topic, cell) in topics {
                let committed = cell.offsets.lock().committed.clone();
                table.insert(key_of(topic, group), committed);
            }
        }
        let counter = (!is_logged).then_some(version.counter);
        merge::returning_master_offsets(&mut table, counter, slaves);
        for (key, committed) in table {
            let Some((topic, group)) = split_key(&key).filter(|_| !committed.is_empty()) else {
                continue;
            };
            let cell = self.cell_or_insert(group, topic);
            let mut offsets = cell.offsets.lock();
            for (queue_id, offset) in committed {
                let is_reset = offsets.pending_resets.contains_key(&queue_id);
                if offsets.committed.get(&queue_id) != Some(&offset) && !is_reset {
                    self.set((group, topic), &mut offsets, queue_id, offset);
                }
            }
        }
        // The version becomes higher than all of theirs, so that the slaves copy this table.
        let theirs = slaves.iter().filter_map(|slave| slave.data_version);
        let counter = theirs.map(|theirs| theirs.counter).max().unwrap_or(0);
        version.counter = version.counter.max(counter);
        version.next_version(self.clock.now_ms());
        self.dirty.store(true, Ordering::Relaxed);
    }

    /// Sets offsets that are beyond the end of their queue back to that end. This happens if the
    /// log was removed, cut or replaced, or if the table came from another broker. Otherwise
    /// consumers would skip the next messages. Call this before a master accepts its first message.
    /// `cached_end_offset` returns `None` for a queue whose files were not read yet; then
    /// [`Self::report_queue_end`] must be called when they are. Before a queue is checked, `extend`
    /// gets its topic and its highest offset, and may move its end there instead.
    pub fn correct(
        &self,
        known_end: impl Fn(&str, i32) -> Option<i64>,
        extend: impl Fn(&str, i64),
    ) {
        let _cells = self.activate(|queue, at| known_end(queue, 0).is_none_or(|end| at > end));
        let mut unchecked: HashMap<Box<str>, ConsumerOffsetsToClamp> = HashMap::new();
        for (group, topics) in self.offsets_by_group.read().iter() {
            for (topic, cell) in topics {
                let of_topic = match unchecked.get_mut(topic) {
                    Some(of_topic) => of_topic,
                    None => unchecked.entry(topic.clone()).or_default(),
                };
                let offsets = cell.offsets.lock();
                for (queue, offset) in &offsets.committed {
                    let highest = of_topic
                        .max_offset_by_queue
                        .entry(*queue)
                        .or_insert(*offset);
                    *highest = *offset.max(highest);
                }
                of_topic.groups.push((group.clone(), Arc::clone(cell)));
            }
        }
        let queues: Vec<(Box<str>, i32, i64)> = unchecked
            .iter()
            .flat_map(|(topic, of)| {
                of.max_offset_by_queue
                    .iter()
                    .map(|(id, at)| (topic.clone(), *id, *at))
            })
            .collect();
        // This is stored first, because the files of a queue may be read meanwhile, which calls
        // `report_queue_end`.
        *self.offsets_to_clamp_by_topic.lock() = unchecked;
        for (topic, queue_id, highest) in queues {
            extend(&topic, highest);
            if let Some(end) = known_end(&topic, queue_id) {
                self.report_queue_end(&topic, queue_id, end);
            }
        }
    }

    /// Stops the correction, because another broker's log now decides where queues end.
    fn cancel_correction(&self) {
        self.offsets_to_clamp_by_topic.lock().clear();
    }

    /// Whether [`Self::correct`] is still waiting for the end of this queue.
    pub fn is_unchecked(&self, topic: &str, queue_id: i32) -> bool {
        let unchecked = self.offsets_to_clamp_by_topic.lock();
        unchecked
            .get(topic)
            .is_some_and(|of_topic| of_topic.max_offset_by_queue.contains_key(&queue_id))
    }

    /// Reports that the next message of this queue will get the offset `end`.
    pub fn report_queue_end(&self, topic: &str, queue_id: i32, end: i64) {
        let mut unchecked = self.offsets_to_clamp_by_topic.lock();
        let Some(of_topic) = unchecked.get_mut(topic) else {
            return;
        };
        let Some(highest) = of_topic.max_offset_by_queue.remove(&queue_id) else {
            return;
        };
        let beyond = if highest > end {
            &of_topic.groups[..]
        } else {
            &[]
        };
        for (group, cell) in beyond {
            let mut offsets = cell.offsets.lock();
            let Some(offset) = offsets.committed.get_mut(&queue_id).filter(|o| **o > end) else {
                continue;
            };
            tracing::warn!(
                %group,
                topic,
                queue_id,
                offset,
                end,
                "a consumer offset lay beyond the end of its queue"
            );
            *offset = end;
            offsets
                .pending_resets
                .entry(queue_id)
                .and_modify(|to| *to = end);
            self.mark_unlogged((group, topic), &mut offsets, queue_id);
            self.dirty.store(true, Ordering::Relaxed);
        }
        if of_topic.max_offset_by_queue.is_empty() {
            unchecked.remove(topic);
        }
    }

    pub fn commit(
        &self,
        group: &str,
        topic: &str,
        queue_id: i32,
        offset: i64,
    ) -> OffsetCommitOutcome {
        let cell = self.cell_or_insert(group, topic);
        let mut offsets = cell.offsets.lock();
        offsets.has_consumed_here = true;
        if offsets.pending_resets.contains_key(&queue_id) {
            return OffsetCommitOutcome::ResetPending;
        }
        let previous = self.set((group, topic), &mut offsets, queue_id, offset);
        drop(offsets);
        if let Some(previous) = previous
            && previous > offset
        {
            tracing::debug!(
                group,
                topic,
                queue_id,
                previous,
                offset,
                "a consumer committed less than before"
            );
            self.changed_backwards();
        } else if previous != Some(offset) {
            self.changed();
        }
        OffsetCommitOutcome::Stored
    }

    /// Commits an offset unless a higher one is committed, or a reset is waiting.
    pub fn advance(&self, group: &str, topic: &str, queue_id: i32, offset: i64) {
        let cell = self.cell_or_insert(group, topic);
        let mut offsets = cell.offsets.lock();
        let committed = offsets.committed.get(&queue_id);
        if committed.is_none_or(|committed| *committed < offset)
            && !offsets.pending_resets.contains_key(&queue_id)
        {
            self.set((group, topic), &mut offsets, queue_id, offset);
            drop(offsets);
            self.changed();
        }
    }

    /// The committed offset; `None` if the group has never committed one for this queue.
    pub fn query(&self, group: &str, topic: &str, queue_id: i32) -> Option<i64> {
        let offset = match self.place(group, topic) {
            FullOrCompactConsumerOffsets::Cell(cell) => {
                *cell.offsets.lock().committed.get(&queue_id)?
            }
            FullOrCompactConsumerOffsets::Idle(offset) => offset.filter(|_| queue_id == 0)?,
        };
        (offset >= 0).then_some(offset)
    }

    /// Where a group that pops is in a queue: the waiting target of a reset, which is taken, and
    /// the committed offset.
    pub fn position(&self, group: &str, topic: &str, queue_id: i32) -> (Option<i64>, Option<i64>) {
        let cell = match self.place(group, topic) {
            FullOrCompactConsumerOffsets::Cell(cell) => cell,
            FullOrCompactConsumerOffsets::Idle(offset) => {
                return (None, offset.filter(|_| queue_id == 0));
            }
        };
        let mut offsets = cell.offsets.lock();
        let reset = self.end_reset((group, topic), &mut offsets, queue_id);
        let committed = offsets.committed.get(&queue_id).copied();
        (reset, committed.filter(|offset| *offset >= 0))
    }

    pub fn commit_pull_offset(&self, group: &str, topic: &str, queue_id: i32, offset: i64) {
        let cell = self.cell_or_insert(group, topic);
        let mut offsets = cell.offsets.lock();
        offsets.has_consumed_here = true;
        offsets.pulled.insert(queue_id, offset);
    }

    /// Topics from which the group has got messages, or for which it has committed an offset, on
    /// this broker and since [`Self::clear_active_topics`]. Without lite queues.
    pub fn active_topics(&self, group: &str) -> BTreeSet<String> {
        topics_where(self.offsets_by_group.read().get(group), |offsets| {
            offsets.has_consumed_here
        })
    }

    /// Empties [`Self::active_topics`].
    pub fn clear_active_topics(&self, group: &str) {
        for (_, cell) in self
            .offsets_by_group
            .read()
            .get(group)
            .into_iter()
            .flatten()
        {
            cell.offsets.lock().has_consumed_here = false;
        }
    }

    pub fn query_pull_offset(&self, group: &str, topic: &str, queue_id: i32) -> Option<i64> {
        self.cell(group, topic)?
            .offsets
            .lock()
            .pulled
            .get(&queue_id)
            .copied()
    }

    /// Sets the target of a reset. The next pull gets it, and it becomes the committed offset now.
    pub fn assign_reset(&self, group: &str, topic: &str, queue_id: i32, offset: i64) {
        let cell = self.cell_or_insert(group, topic);
        let mut offsets = cell.offsets.lock();
        offsets.pending_resets.insert(queue_id, offset);
        self.set((group, topic), &mut offsets, queue_id, offset);
        self.mark_unlogged((group, topic), &mut offsets, queue_id);
        drop(offsets);
        self.changed_backwards();
    }

    /// Takes the waiting target of a reset.
    pub fn take_reset(&self, group: &str, topic: &str, queue_id: i32) -> Option<i64> {
        let cell = self.cell(group, topic)?;
        self.end_reset((group, topic), &mut cell.offsets.lock(), queue_id)
    }

    /// All committed offsets of a group on a topic.
    pub fn offsets(&self, group: &str, topic: &str) -> Option<ConsumerOffsetsByQueue> {
        let offsets = match self.place(group, topic) {
            FullOrCompactConsumerOffsets::Cell(cell) => cell.offsets.lock().committed.clone(),
            FullOrCompactConsumerOffsets::Idle(offset) => [(0, offset?)].into(),
        };
        (!offsets.is_empty()).then_some(offsets)
    }

    /// Topics for which the group has committed offsets, without lite queues.
    pub fn topics_of_group(&self, group: &str) -> BTreeSet<String> {
        // The lock keeps a light queue from moving between the two tables.
        let groups = self.offsets_by_group.read();
        let mut topics = topics_where(groups.get(group), |offsets| !offsets.committed.is_empty());
        if let Some(idle) = self.compact_light_queue_offsets.read().get(group) {
            idle.visit_page("", 0, usize::MAX, |queue, _| {
                topics.insert(queue.to_owned());
            });
        }
        topics
    }

    /// The groups that may have committed offsets.
    pub fn groups(&self) -> BTreeSet<String> {
        let groups = self.offsets_by_group.read();
        let idle_groups = self.compact_light_queue_offsets.read();
        let names = groups.keys().chain(idle_groups.keys());
        names.map(|group| group.to_string()).collect()
    }

    /// Groups that have committed offsets for the topic.
    pub fn groups_of_topic(&self, topic: &str) -> BTreeSet<String> {
        let groups = self.offsets_by_group.read();
        let hit = groups.iter().filter(|(_, topics)| {
            topics
                .get(topic)
                .is_some_and(|cell| !cell.offsets.lock().committed.is_empty())
        });
        let idle = self.compact_light_queue_offsets.read();
        let is_light = store::is_light_queue(topic);
        let idle = idle
            .iter()
            .filter(|(_, queues)| is_light && queues.get(topic).is_some());
        hit.map(|(group, _)| group)
            .chain(idle.map(|(group, _)| group))
            .map(|group| group.to_string())
            .collect()
    }

    /// For each queue of the topic, the smallest offset that any group but these has committed.
    pub fn min_offsets(&self, topic: &str, except: &[&str]) -> ConsumerOffsetsByQueue {
        let mut smallest = ConsumerOffsetsByQueue::new();
        for group in self.groups_of_topic(topic) {
            if except.contains(&group.as_str()) {
                continue;
            }
            for (queue, offset) in self.offsets(&group, topic).unwrap_or_default() {
                let least = smallest.entry(queue).or_insert(offset);
                *least = offset.min(*least);
            }
        }
        smallest
    }

    /// Copies the committed offsets of a group on a topic to another group (314).
    pub fn clone_offset(&self, source: &str, destination: &str, topic: &str) {
        if let Some(offsets) = self.offsets(source, topic) {
            let cell = self.cell_or_insert(destination, topic);
            let mut of_destination = cell.offsets.lock();
            let key = (destination, topic);
            let before = of_destination.committed.clone();
            for queue in before.keys().filter(|queue| !offsets.contains_key(queue)) {
                of_destination.committed.remove(queue);
                self.mark_unlogged(key, &mut of_destination, *queue);
            }
            for (queue, offset) in offsets {
                self.end_reset(key, &mut of_destination, queue);
                self.set(key, &mut of_destination, queue, offset);
            }
            drop(of_destination);
            self.changed_backwards();
        }
    }

    pub(crate) fn remove_group(&self, group: &str) {
        let mut groups = self.offsets_by_group.write();
        let removed = groups.remove(group).is_some()
            | self
                .compact_light_queue_offsets
                .write()
                .remove(group)
                .is_some();
        drop(groups);
        if removed {
            self.changed_backwards();
        }
    }

    /// Removes the offsets on a topic and on its lite topics.
    pub(crate) fn remove_topic(&self, topic: &str) {
        let mut removed = false;
        let mut groups = self.offsets_by_group.write();
        let has_light_queues = self.light_offset_count() > 0;
        groups.retain(|_, topics| {
            let before = topics.len();
            topics.remove(topic);
            if has_light_queues {
                topics.retain(|queue, _| !is_lite_queue_of(queue, topic));
            }
            removed |= topics.len() < before;
            !topics.is_empty()
        });
        self.compact_light_queue_offsets
            .write()
            .retain(|_, queues| {
                removed |= queues.remove_topic(topic);
                !queues.is_empty()
            });
        drop(groups);
        if removed {
            self.changed_backwards();
        }
    }

    /// The JSON of the file and of the response to 43. Queue ids are integers without quotes, as
    /// fastjson writes them.
    pub fn encode(&self) -> String {
        self.encode_after("", usize::MAX).0
    }

    /// The same for the keys behind `after`, up to about this many bytes. If there are more keys,
    /// the last one is returned, too.
    pub fn encode_after(&self, after: &str, bytes: usize) -> (String, Option<String>) {
        self.encode_part(after, bytes, false)
    }

    fn encode_part(&self, after: &str, bytes: usize, is_file: bool) -> (String, Option<String>) {
        let is_split = is_file && self.has_lmq_file_format;
        let state_log_offset = self.state_log_offset().filter(|_| is_file);
        // The version is read before the offsets. So the table may be newer than its version, but
        // never older.
        let version = *self.data_version.lock();
        let checked = self.slave_commits_state_log_offset.load(Ordering::Acquire);
        let mut table: BTreeMap<String, ConsumerOffsetsByQueue> = BTreeMap::new();
        let mut own: ConsumerOffsetsByTopicAtGroup = BTreeMap::new();
        let mut light: BTreeMap<String, i64> = BTreeMap::new();
        let mut topics_of_group: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        let omits_light = self.omits_light_offsets();
        let mut add = |group: &str, topic: &str, cell: &ConsumerGroupTopicOffsets| {
            let key = key_of(topic, group);
            if *key <= *after
                || omits_light
                    && cell.master_offsets_at_slave_commit.is_empty()
                    && store::is_light_queue(topic)
            {
                return;
            }
            if is_split && store::is_light_queue(group) {
                light.extend(cell.committed.get(&0).map(|offset| (key, *offset)));
            } else if !cell.committed.is_empty() {
                if !cell.master_offsets_at_slave_commit.is_empty() {
                    own.insert(key.clone(), cell.master_offsets_at_slave_commit.clone());
                }
                table.insert(key, cell.committed.clone());
                topics_of_group
                    .entry(group.to_string())
                    .or_default()
                    .insert(topic.to_string());
            }
        };
        let groups = self.offsets_by_group.read();
        for (group, topics) in groups.iter() {
            for (topic, cell) in topics {
                add(group, topic, &cell.offsets.lock());
            }
        }
        for (group, queues) in self
            .compact_light_queue_offsets
            .read()
            .iter()
            .filter(|_| !omits_light)
        {
            queues.visit(|queue, offset| {
                let cell = ConsumerGroupTopicOffsets {
                    committed: [(0, *offset)].into(),
                    ..ConsumerGroupTopicOffsets::default()
                };
                add(group, queue, &cell);
            });
        }
        drop(groups);
        let mut last = None;
        let mut out = String::with_capacity(64 + table.len() * 64);
        out.push_str("{\"dataVersion\":");
        out.push_str(&json::to_string(&version));
        if bytes == usize::MAX {
            out.push_str(",\"groupTopicMap\":");
            out.push_str(&json::to_string(&topics_of_group));
        }
        if is_split {
            out.push_str(",\"lmqOffsetTable\":");
            out.push_str(&json::to_string(&light));
        }
        out.push_str(",\"offsetTable\":{");
        for (position, (key, offsets)) in table.iter().enumerate() {
            if position > 0 {
                out.push(',');
            }
            out.push_str(&json::to_string(key));
            out.push(':');
            push_integer_map(&mut out, offsets);
            if out.len() >= bytes && position + 1 < table.len() {
                last = Some(key.clone());
                break;
            }
        }
        out.push('}');
        if self.is_replica() {
            if let Some(last) = &last {
                own.retain(|key, _| key <= last);
            }
            out.push_str(",\"slaveCommitTable\":");
            out.push_str(&json::to_string(&own));
            if is_file && !own.is_empty() {
                out.push_str(",\"slaveCommitsChecked\":");
                out.push_str(&json::to_string(&checked));
            }
        }
        if let Some(offset) = state_log_offset {
            out.push_str(",\"stateLog\":");
            out.push_str(&json::to_string(&offset));
        }
        out.push('}');
        (out, last)
    }

    /// Gives the table to the saver if it has changed since the last time.
    pub fn persist(&self, config_writer: &ConfigFileWriter) {
        let _persisting = self.persist_lock.lock();
        if self.dirty.swap(false, Ordering::Relaxed) {
            let (text, _) = self.encode_part("", usize::MAX, true);
            self.file_bytes.store(text.len(), Ordering::Relaxed);
            config_writer.save(self.path.clone(), config_file::with_checksum(&text));
        }
    }

    /// Size of the file when [`Self::persist`] last wrote it.
    pub fn file_bytes(&self) -> usize {
        self.file_bytes.load(Ordering::Relaxed)
    }

    fn cell(&self, group: &str, topic: &str) -> Option<Arc<ConsumerGroupTopicOffsetsMutex>> {
        self.offsets_by_group.read().get(group)?.get(topic).cloned()
    }

    fn cell_or_insert(&self, group: &str, topic: &str) -> Arc<ConsumerGroupTopicOffsetsMutex> {
        if let Some(cell) = self.cell(group, topic) {
            return cell;
        }
        let mut groups = self.offsets_by_group.write();
        Arc::clone(
            groups
                .entry(group.into())
                .or_default()
                .entry(topic.into())
                .or_insert_with(|| self.new_cell(group, topic)),
        )
    }

    /// A commit to a slave does not change the version, because the slave's table is a copy.
    fn changed(&self) {
        self.dirty.store(true, Ordering::Relaxed);
        if self.is_replica() {
            return;
        }
        if self.commit_count.fetch_add(1, Ordering::Relaxed) % COMMITS_PER_VERSION
            == COMMITS_PER_VERSION - 1
        {
            self.data_version.lock().next_version(self.clock.now_ms());
        }
    }

    /// Changes the version when an offset becomes lower or is deleted, because only the version can
    /// distinguish this from the older table with the higher offset.
    fn changed_backwards(&self) {
        self.dirty.store(true, Ordering::Relaxed);
        if !self.is_replica() {
            self.data_version.lock().next_version(self.clock.now_ms());
        }
    }
}

/// Topic and group of a key of the file. Only light queues and their groups can have the separator
/// in their names: clients of MQTT have names such as `GID@@@device`.
pub fn split_key(key: &str) -> Option<(&str, &str)> {
    let begin_of_group = format!("{TOPIC_GROUP_SEPARATOR}{LIGHT_QUEUE_PREFIX}");
    match key.find(&begin_of_group) {
        Some(at) => Some((&key[..at], &key[at + TOPIC_GROUP_SEPARATOR.len_utf8()..])),
        None => key.rsplit_once(TOPIC_GROUP_SEPARATOR),
    }
}

fn key_of(topic: &str, group: &str) -> String {
    format!("{topic}{TOPIC_GROUP_SEPARATOR}{group}")
}

/// Writes a map such as `{0:5,1:7}`. All config files of RocketMQ have integer keys without quotes.
pub(crate) fn push_integer_map(out: &mut String, map: &BTreeMap<i32, i64>) {
    use std::fmt::Write as _;
    out.push('{');
    for (position, (key, value)) in map.iter().enumerate() {
        let comma = if position > 0 { "," } else { "" };
        let _ = write!(out, "{comma}{key}:{value}");
    }
    out.push('}');
}

#[cfg(test)]
mod tests {
    use store::SystemClock;

    use super::*;

    fn manager() -> (tempfile::TempDir, ConsumerOffsetManager) {
        let directory = tempfile::tempdir().unwrap();
        let manager = ConsumerOffsetManager::load(
            directory.path().join("config/consumerOffset.json"),
            Arc::new(SystemClock),
        )
        .unwrap();
        (directory, manager)
    }

    #[test]
    fn what_was_committed_is_answered_and_survives_a_restart() {
        let (directory, manager) = manager();
        assert_eq!(manager.query("G", "T", 0), None);
        assert_eq!(manager.commit("G", "T", 0, 5), OffsetCommitOutcome::Stored);
        manager.commit("G", "T", 1, 7);
        manager.commit("G", "%RETRY%G", 0, 1);
        manager.commit("H", "T", 0, 9);
        assert_eq!(manager.query("G", "T", 1), Some(7));
        assert_eq!(
            manager.groups_of_topic("T"),
            BTreeSet::from(["G".to_owned(), "H".to_owned()])
        );

        let config_writer = ConfigFileWriter::start().unwrap();
        manager.persist(&config_writer);
        assert!(config_writer.flush());
        let again = ConsumerOffsetManager::load(
            directory.path().join("config/consumerOffset.json"),
            Arc::new(SystemClock),
        )
        .unwrap();
        assert_eq!(
            again.offsets("G", "T"),
            Some(ConsumerOffsetsByQueue::from([(0, 5), (1, 7)]))
        );
        assert_eq!(
            again.topics_of_group("G"),
            BTreeSet::from(["%RETRY%G".to_owned(), "T".to_owned()])
        );
    }

    #[test]
    fn what_a_slave_kept_comes_back_and_what_is_newer_here_stays() {
        let (_directory, manager) = manager();
        manager.commit("G", "T", 0, 5);
        manager.commit("G", "T", 1, 7);
        manager.commit("H", "T", 0, 2);
        let kept = [(0, 9), (1, 3), (2, 4)].into();
        let slave = ConsumerOffsetSerializeWrapper {
            offset_table: [("T@G".to_owned(), kept)].into(),
            ..ConsumerOffsetSerializeWrapper::default()
        };
        manager.recover_from_slaves(&[slave], false);
        assert_eq!(
            manager.offsets("G", "T"),
            Some(ConsumerOffsetsByQueue::from([(0, 9), (1, 7), (2, 4)]))
        );
        assert_eq!(manager.query("H", "T", 0), Some(2));
    }

    #[test]
    fn offsets_beyond_the_end_of_their_queues_are_taken_back_once() {
        let (_directory, manager) = manager();
        for (group, topic, queue, offset) in [
            ("G", "T", 0, 100),
            ("H", "T", 0, 5),
            ("G", "T", 1, 100),
            ("G", "%RETRY%G", 0, 7),
        ] {
            manager.commit(group, topic, queue, offset);
        }

        let known = |topic: &str, queue| match (topic, queue) {
            ("T", 0) => Some(10),
            ("T", 1) => None,
            _ => Some(0),
        };
        manager.correct(known, |_, _| {});
        assert_eq!(manager.query("G", "T", 0), Some(10));
        assert_eq!(manager.query("H", "T", 0), Some(5));
        assert_eq!(manager.query("G", "%RETRY%G", 0), Some(0));
        assert!(manager.is_unchecked("T", 1) && !manager.is_unchecked("T", 0));

        manager.report_queue_end("T", 1, 40);
        assert_eq!(manager.query("G", "T", 1), Some(40));
        manager.commit("G", "T", 1, 60);
        manager.report_queue_end("T", 1, 40);
        assert_eq!(manager.query("G", "T", 1), Some(60));

        // Messages that arrived and were consumed since the end was requested.
        let known = |topic: &str, queue| {
            if (topic, queue) == ("T", 1) {
                manager.commit("G", "T", 1, 61);
                return Some(60);
            }
            None
        };
        manager.correct(known, |_, _| {});
        assert_eq!(manager.query("G", "T", 1), Some(61));

        manager.commit("G", "T", 1, 60);
        manager.correct(|_, _| None, |_, _| {});
        manager.cancel_correction();
        manager.report_queue_end("T", 1, 0);
        assert_eq!(manager.query("G", "T", 1), Some(60));
    }

    #[test]
    fn the_shape_is_that_of_5_3_3_with_bare_integer_keys() {
        let (_directory, manager) = manager();
        manager.commit("G", "T", 0, 5);
        manager.commit("G", "T", 1, 7);
        let text = manager.encode();
        let tail = r#","groupTopicMap":{"G":["T"]},"offsetTable":{"T@G":{0:5,1:7}}}"#;
        assert!(
            text.starts_with(r#"{"dataVersion":{"counter":"#) && text.ends_with(tail),
            "{text}"
        );
    }

    #[test]
    fn a_slave_tells_with_each_part_what_was_committed_to_it() {
        let (_directory, manager) = manager();
        manager.commit("G", "A", 0, 5);
        manager.set_role(false);
        manager.commit("G", "A", 0, 6);
        manager.commit("G", "B", 0, 7);
        let (first, last) = manager.encode_after("", 1);
        assert!(
            first.ends_with(r#""offsetTable":{"A@G":{0:6}},"slaveCommitTable":{"A@G":{"0":5}}}"#),
            "{first}"
        );
        let (second, last) = manager.encode_after(&last.unwrap(), 1);
        assert!(
            second.ends_with(r#""offsetTable":{"B@G":{0:7}},"slaveCommitTable":{"B@G":{"0":-1}}}"#),
            "{second}"
        );
        assert_eq!(last, None);
    }

    #[test]
    fn a_file_of_4_9_is_read() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("consumerOffset.json");
        std::fs::write(
            &path,
            "{\n\t\"offsetTable\":{\n\t\t\"T@G\":{0:5,1:7\n\t\t},\"odd\":{0:1}\n\t}\n}",
        )
        .unwrap();
        let manager = ConsumerOffsetManager::load(path, Arc::new(SystemClock)).unwrap();
        assert_eq!(
            manager.offsets("G", "T"),
            Some(ConsumerOffsetsByQueue::from([(0, 5), (1, 7)]))
        );
    }

    #[test]
    fn a_reset_is_given_once_and_holds_off_commits_until_then() {
        let (_directory, manager) = manager();
        manager.commit("G", "T", 0, 50);
        manager.assign_reset("G", "T", 0, 3);
        assert_eq!(
            manager.commit("G", "T", 0, 51),
            OffsetCommitOutcome::ResetPending
        );
        assert_eq!(manager.query("G", "T", 0), Some(3));
        assert_eq!(manager.take_reset("G", "T", 0), Some(3));
        assert_eq!(manager.take_reset("G", "T", 0), None);
        assert_eq!(manager.commit("G", "T", 0, 4), OffsetCommitOutcome::Stored);
    }

    #[test]
    fn removing_and_cloning() {
        let (_directory, manager) = manager();
        manager.commit("G", "T", 0, 5);
        manager.clone_offset("G", "H", "T");
        assert_eq!(manager.query("H", "T", 0), Some(5));
        manager.remove_group("G");
        assert_eq!(manager.query("G", "T", 0), None);
        manager.remove_topic("T");
        assert!(manager.topics_of_group("H").is_empty());
    }
}
