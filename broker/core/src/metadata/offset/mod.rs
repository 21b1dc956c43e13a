//! Consumer offsets: `group → topic → queue → offset`. The state log makes them durable and
//! replicates them ([`crate::state_log`]); `config/consumerOffset.json` is written for Apache's
//! broker.
//!
//! When an offset is reset on the broker (request 222), the reset stays *pending* until the next
//! pull of that queue. That pull receives the reset's target offset, and no later pull does. While
//! the reset is pending, commits for the queue are ignored. The offset up to which each group has
//! *pulled* is kept only in memory.
//!
//! # Locks
//!
//! The offsets of one group on one topic form a *cell*, which has its own lock. Locks of
//! [`ConsumerOffsetManager`] that are held together are taken in this order:
//!
//! 1. `persist_lock`
//! 2. `data_version`
//! 3. `offsets_by_group`, the table of cells
//! 4. `idle_light_queue_offsets`, `light_queue_compaction_queue` or `offsets_to_clamp_by_topic`
//! 5. a cell
//! 6. `group_topics_pending_state_log`

mod light;
mod limit;
mod logged;
mod queue_blocks;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};

use protocol::body::{ConsumerOffsetSerializeWrapper, DataVersion};
use protocol::json;
use runtime::sync::{Mutex, RwLock};
use store::{Clock, LIGHT_QUEUE_PREFIX};

use self::light::{
    CompactionQueue, LightQueueOffsetsByGroup, OffsetLocation, is_lite_queue_of, set_idle,
};
use self::limit::ConsumerOffsetCounts;
pub use self::limit::TooManyConsumerOffsets;
pub(crate) use self::logged::{ConsumerOffsetRow, StateLogOffsetTable};
use self::queue_blocks::PairQueueBlocks;
use crate::config_file;
use crate::config_file::ConfigFileWriter;
use crate::metadata::merge;
use crate::metadata::merge::{ConsumerOffsetTable, NO_OFFSET};

/// The data version of the offset table advances after this many commits (upstream
/// `consumerOffsetUpdateVersionStep`).
const COMMITS_PER_VERSION: u64 = 500;

/// Separates topic and group in the keys of the file (upstream `TOPIC_GROUP_SEPARATOR`).
const TOPIC_GROUP_SEPARATOR: char = '@';

/// Offsets of one topic and group by queue id.
pub type ConsumerOffsetsByQueue = BTreeMap<i32, i64>;

static NO_OFFSETS: ConsumerOffsetsByQueue = ConsumerOffsetsByQueue::new();

type ConsumerOffsetsByTopic = HashMap<Box<str>, Arc<OffsetCell>>;

/// A *cell*, which holds the offsets of one group on one topic. A request finds the cell by looking
/// up the group and then the topic. It then changes the offsets under the cell's own lock.
#[derive(Debug, Default)]
struct OffsetCell {
    offsets: Mutex<GroupTopicOffsets>,
}

#[derive(Debug, Default, Clone)]
struct GroupTopicOffsets {
    committed: ConsumerOffsetsByQueue,
    pulled: ConsumerOffsetsByQueue,
    pending_resets: ConsumerOffsetsByQueue,
    /// Used on a slave. Has an entry for each queue whose offset was committed to this slave and
    /// has not reached the master yet. The entry's value is the offset that the master had at the
    /// time of the commit.
    master_offsets_at_slave_commit: ConsumerOffsetsByQueue,
    /// On a master: the queues whose committed offset or pending reset has not been written to the
    /// state log yet.
    queue_ids_pending_state_log: BTreeSet<i32>,
    /// Whether the group has received messages from the topic, or committed an offset for it, on
    /// this broker. See [`ConsumerOffsetManager::active_topics`].
    has_consumed_here: bool,
}

impl GroupTopicOffsets {
    /// Merges the master's offsets into those of a slave; see [`merge::from_master`]. Returns
    /// `true` if a committed offset has changed, or if a commit to this slave no longer has to be
    /// sent to the master.
    fn merge_from_master(
        &mut self,
        previous_master: Option<&ConsumerOffsetsByQueue>,
        master: &ConsumerOffsetsByQueue,
    ) -> bool {
        let commit_bases = &mut self.master_offsets_at_slave_commit;
        let pending_count_before = commit_bases.len();
        let merged = merge::from_master(&self.committed, commit_bases, previous_master, master);

        let has_changed = merged != self.committed || commit_bases.len() != pending_count_before;
        if has_changed {
            self.committed = merged;
        }
        has_changed
    }
}

/// An offset that was committed to a slave and that its master does not have yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlaveOffsetCommit {
    pub group: String,
    pub topic: String,
    pub queue_id: i32,
    pub offset: i64,
    /// The offset that the master had when this commit was made, or [`NO_OFFSET`].
    pub replaced_master_offset: i64,
}

/// The consumer offsets of all groups. See the [module documentation](self).
pub struct ConsumerOffsetManager {
    path: PathBuf,
    /// Whether the offset file has the format of `lmqConsumerOffset.json`, with a separate table
    /// for light queues.
    has_lmq_file_format: bool,
    clock: Arc<dyn Clock>,
    offsets_by_group: RwLock<HashMap<Box<str>, ConsumerOffsetsByTopic>>,
    /// The offsets of light queues that have no cell (see [`light`]). Locked after
    /// [`Self::offsets_by_group`].
    idle_light_queue_offsets: RwLock<LightQueueOffsetsByGroup>,
    light_queue_compaction_queue: Mutex<CompactionQueue>,
    /// Whether the state log has all offsets; see [`Self::set_logged`].
    uses_state_log: AtomicBool,
    /// Whether the offset file must contain the offsets of all light queues. See
    /// [`Self::export_light_offsets`].
    exports_light_queue_offsets: AtomicBool,
    data_version: Mutex<DataVersion>,
    commit_count: AtomicU64,
    dirty: AtomicBool,
    /// Held while the table is encoded and queued for writing, so that an older version of the file
    /// never replaces a newer one.
    persist_lock: Mutex<()>,
    /// Whether this table is a copy of a master's table. If so, this broker tracks each offset that
    /// consumers commit to it, until the master has that offset too.
    is_replica: AtomicBool,
    /// Whether any cell may have entries in [`GroupTopicOffsets::master_offsets_at_slave_commit`].
    may_have_slave_commits: AtomicBool,
    /// How far the state log has been checked against the offsets that consumers committed to this
    /// slave. The value is a queue offset in the state log. See
    /// [`Self::slave_commits_checked_offset`].
    slave_commits_checked_until: AtomicI64,
    /// The consumer offsets that [`Self::clamp_to_queue_ends`] could not check yet, by topic. These
    /// offsets may lie past the end of their queues, but the queue ends are not known yet.
    offsets_to_clamp_by_topic: Mutex<HashMap<Box<str>, ConsumerOffsetsToClamp>>,
    /// The `(group, topic)` pairs whose [`GroupTopicOffsets::queue_ids_pending_state_log`]
    /// is not empty. Locked after a cell.
    group_topics_pending_state_log: Mutex<Vec<(Box<str>, Box<str>)>>,
    /// A queue offset in the state log. A snapshot at or after this offset is newer than this
    /// table. See [`Self::state_log_offset`].
    state_log_resume_queue_offset: Mutex<Option<i64>>,
    /// Size of the file when it was last written.
    file_bytes: AtomicUsize,
    counts: ConsumerOffsetCounts,
    queue_blocks: PairQueueBlocks,
}

#[derive(Debug, Default)]
struct ConsumerOffsetsToClamp {
    /// For each queue, the highest offset that any group had committed when the clamping began.
    /// Offsets that are committed later need no clamping, because they come from consumers that
    /// have read from this broker's log.
    max_offset_by_queue: BTreeMap<i32, i64>,
    groups: Vec<(Box<str>, Arc<OffsetCell>)>,
}

/// Selects the JSON form of the offsets: that of the offset file, or that of a response.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OffsetJsonForm<'a> {
    /// `consumerOffset.json`, which has some fields that a response lacks.
    File,
    FullResponse,
    /// One page of a response. The page holds the `topic@group` keys that sort after `after_key`,
    /// and has a size of up to about `max_bytes`.
    ResponsePage {
        after_key: &'a str,
        max_bytes: usize,
    },
}

/// A copy of the offsets, arranged as the tables of the JSON format.
#[derive(Default)]
struct ExportedTables {
    /// The contents of `offsetTable`.
    offsets: ConsumerOffsetTable,
    /// The contents of `slaveCommitTable`.
    slave_commits: ConsumerOffsetTable,
    /// The contents of `lmqOffsetTable`.
    lmq_offsets: BTreeMap<String, i64>,
    /// The contents of `groupTopicMap`.
    topics_by_group: BTreeMap<String, BTreeSet<String>>,
}

impl ExportedTables {
    /// Adds the offset of queue 0, because `lmqOffsetTable` has only one offset for each key.
    fn add_to_lmq_table(&mut self, key: String, offsets: &GroupTopicOffsets) {
        if let Some(offset) = offsets.committed.get(&0) {
            self.lmq_offsets.insert(key, *offset);
        }
    }

    /// Adds the committed offsets of a group on a topic, if any, and its pending slave commits.
    fn add_to_offset_table(
        &mut self,
        key: String,
        (group, topic): (&str, &str),
        offsets: &GroupTopicOffsets,
    ) {
        if offsets.committed.is_empty() {
            return;
        }

        let slave_commits = &offsets.master_offsets_at_slave_commit;
        if !slave_commits.is_empty() {
            self.slave_commits
                .insert(key.clone(), slave_commits.clone());
        }
        self.offsets.insert(key, offsets.committed.clone());
        let group_topics = self.topics_by_group.entry(group.to_owned()).or_default();
        group_topics.insert(topic.to_owned());
    }
}

/// The result of an offset commit, whether sent as UPDATE_CONSUMER_OFFSET (15) or with a pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OffsetCommitOutcome {
    Stored,
    /// The commit was ignored, because an offset reset is pending. The queue's next pull will
    /// receive the target offset of that reset.
    ResetPending,
}

/// Returns the names of a group's topics for which the group's offsets satisfy `predicate`. Lite
/// queues are excluded.
fn topics_where(
    topics: Option<&ConsumerOffsetsByTopic>,
    predicate: impl Fn(&GroupTopicOffsets) -> bool,
) -> BTreeSet<String> {
    topics
        .into_iter()
        .flatten()
        .filter(|(topic, _)| protocol::lite::parse_queue_name(topic).is_none())
        .filter(|(_, cell)| predicate(&cell.offsets.lock()))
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

    /// Loads the offsets from whichever of the two offset files in `directory` was written last.
    /// `has_light_queues` selects the file to which the offsets are saved afterwards.
    ///
    /// With light queues (`enableLmq`), all offsets are saved in `lmqConsumerOffset.json` instead
    /// of `consumerOffset.json` (upstream `LmqConsumerOffsetManager`). Reading the newer file
    /// ensures that no offset is rewound when `enableLmq` is turned on or off.
    pub fn load_newer_file(
        directory: &Path,
        has_light_queues: bool,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, config_file::ConfigFileError> {
        let [plain_path, lmq_path] =
            ["consumerOffset.json", "lmqConsumerOffset.json"].map(|name| directory.join(name));
        let (path, other_path) = if has_light_queues {
            (lmq_path, plain_path)
        } else {
            (plain_path, lmq_path)
        };

        // The modification time of a missing file is `None`, which compares as older than any real
        // time.
        let source = if config_file::modified_at(&other_path)? > config_file::modified_at(&path)? {
            &other_path
        } else {
            &path
        };

        Ok(Self {
            has_lmq_file_format: has_light_queues,
            ..Self::read(source, path.clone(), clock)?
        })
    }

    /// Reads the table of consumer offsets from the file `source`, or starts with an empty table if
    /// the file is missing. Later changes are saved to `path`.
    fn read(
        source: &Path,
        path: PathBuf,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, config_file::ConfigFileError> {
        let contents: Option<ConsumerOffsetSerializeWrapper> = config_file::read(source)?;

        // The master also writes snapshots of this table to the state log. Later, a snapshot that
        // is newer than the file will replace what is read here. So find the state log offset at
        // which the newer snapshots begin. `None` means that the file is newer than all snapshots.
        let is_from_other_program = config_file::is_foreign(source)?;
        let first_newer_snapshot_offset = match &contents {
            // A file that another program has written counts as newer than all snapshots.
            _ if is_from_other_program => None,

            // This broker records the offset in the file when it saves the file.
            Some(file) => file.state_log,
            // Without a file, every snapshot is newer.
            None => Some(0),
        };

        let manager = Self {
            group_topics_pending_state_log: Mutex::default(),
            state_log_resume_queue_offset: Mutex::new(first_newer_snapshot_offset),
            file_bytes: AtomicUsize::new(0),
            counts: ConsumerOffsetCounts::default(),
            queue_blocks: PairQueueBlocks::default(),
            path,
            has_lmq_file_format: false,
            clock,
            offsets_by_group: RwLock::default(),
            idle_light_queue_offsets: RwLock::default(),
            light_queue_compaction_queue: Mutex::default(),
            uses_state_log: AtomicBool::new(false),
            exports_light_queue_offsets: AtomicBool::new(false),
            data_version: Mutex::new(DataVersion::default()),
            commit_count: AtomicU64::new(0),
            dirty: AtomicBool::new(false),
            persist_lock: Mutex::new(()),
            is_replica: AtomicBool::new(false),
            may_have_slave_commits: AtomicBool::new(false),
            slave_commits_checked_until: AtomicI64::new(0),
            offsets_to_clamp_by_topic: Mutex::default(),
        };

        if let Some(contents) = contents {
            manager.fill_from_file(contents);
        }

        // The table equals the file, so it need not be saved yet.
        manager.dirty.store(false, Ordering::Relaxed);
        Ok(manager)
    }

    /// Fills this table, which must be empty, with the parsed contents of `consumerOffset.json`.
    fn fill_from_file(&self, file: ConsumerOffsetSerializeWrapper) {
        // A slave's file also lists its *slave commits*: the offsets that consumers have committed
        // to the slave, and that have not reached the master yet. The file also says how far the
        // state log has been checked against these commits.
        let mut slave_commits = file.slave_commit_table.unwrap_or_default();
        self.may_have_slave_commits
            .store(!slave_commits.is_empty(), Ordering::Release);
        let slave_commits_checked_offset = file.slave_commits_checked.unwrap_or(0);
        self.slave_commits_checked_until
            .store(slave_commits_checked_offset, Ordering::Release);

        // The file has two offset tables, both with `topic@group` keys. The ordinary table has an
        // offset for each queue id. The table for light queues has a single offset, so treat it as
        // that of queue 0.
        let light_offsets = file
            .lmq_offset_table
            .unwrap_or_default()
            .into_iter()
            .map(|(key, offset)| (key, ConsumerOffsetsByQueue::from([(0, offset)])));
        for (key, committed) in file.offset_table.into_iter().chain(light_offsets) {
            let Some((topic, group)) = split_key(&key) else {
                tracing::warn!(
                    key,
                    "a key of consumerOffset.json is not topic@group; left out"
                );
                continue;
            };

            // For a queue with a slave commit, the file holds the master's offset as the slave last
            // knew it.
            let offsets = GroupTopicOffsets {
                committed,
                master_offsets_at_slave_commit: slave_commits.remove(&key).unwrap_or_default(),
                ..GroupTopicOffsets::default()
            };

            self.insert_loaded_offsets(group, topic, offsets);
        }

        if let Some(version) = file.data_version {
            *self.data_version.lock() = version;
        }
        self.dirty.store(true, Ordering::Relaxed);
    }

    /// Stores the offsets of one entry that was loaded from the offset file.
    ///
    /// If the entry is for a light queue and contains only a committed offset, that offset is
    /// stored as a plain number (an *idle* offset). All other entries are stored in a cell. If an
    /// earlier entry of the file has already created a cell for the light queue, that cell is used.
    fn insert_loaded_offsets(&self, group: &str, topic: &str, offsets: GroupTopicOffsets) {
        if let Some(offset) = offsets.as_idle()
            && store::is_light_queue(topic)
            && self.cell(group, topic).is_none()
        {
            let mut idle_offsets = self.idle_light_queue_offsets.write();
            set_idle(&mut idle_offsets, group, topic, offset);
        } else {
            *self.cell_or_insert(group, topic).offsets.lock() = offsets;
        }
    }

    fn is_replica(&self) -> bool {
        self.is_replica.load(Ordering::Relaxed)
    }

    /// Sets whether the broker is the master. If it is not, this table is a replica of the master's
    /// table. When a slave becomes master, the offsets that consumers committed to it while it was
    /// a slave are queued for the state log.
    pub(crate) fn set_role(&self, is_master: bool) {
        self.is_replica.store(!is_master, Ordering::Relaxed);
        if !is_master {
            self.cancel_clamping();
            return;
        }

        for (group, topics) in self.offsets_by_group.read().iter() {
            for (topic, cell) in topics {
                let mut offsets = cell.offsets.lock();
                let slave_commits = std::mem::take(&mut offsets.master_offsets_at_slave_commit);
                for queue_id in slave_commits.into_keys() {
                    self.mark_unlogged((group, topic), &mut offsets, queue_id);
                }
            }
        }
    }

    /// Sets a committed offset, and returns the previous one. A master queues the new offset for
    /// the state log, and a slave queues it to be sent to the master. `key` is `(group, topic)`.
    fn set_committed(
        &self,
        key: (&str, &str),
        offsets: &mut GroupTopicOffsets,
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

    /// Ends a queue's pending offset reset, and returns the reset's target offset. `key` is
    /// `(group, topic)`.
    fn end_reset(
        &self,
        key: (&str, &str),
        offsets: &mut GroupTopicOffsets,
        queue_id: i32,
    ) -> Option<i64> {
        let target = offsets.pending_resets.remove(&queue_id)?;
        self.mark_unlogged(key, offsets, queue_id);
        Some(target)
    }

    /// Updates a slave's table of consumer offsets from `master`, which is its master's response to
    /// GET_ALL_CONSUMER_OFFSET (43). `previous_master` is the table in the response before that.
    /// See [`merge::from_master`] for the rules.
    ///
    /// Only committed offsets are merged. The offsets up to which groups have pulled from this
    /// slave are left unchanged.
    pub fn sync_from_master(
        &self,
        previous_master: Option<&ConsumerOffsetTable>,
        master: &ConsumerOffsetSerializeWrapper,
    ) {
        // The merge works only on *cells*, each of which holds one group's offsets in one topic.
        // Two kinds of offsets have no cell yet, so create their cells first:
        // - *Idle* offsets of light queues, which are stored as plain numbers. Holding
        //   `_pinned_cells` keeps them from becoming idle again.
        // - Offsets that only the master has.
        let _pinned_cells = self.create_cells_for_idle(|_queue, _offset| true);
        for key in master.offset_table.keys() {
            if let Some((topic, group)) = split_key(key) {
                self.cell_or_insert(group, topic);
            }
        }

        let mut has_table_changed = false;
        let mut emptied_cells = Vec::new();
        for (group, topics) in self.offsets_by_group.read().iter() {
            for (topic, cell) in topics {
                let key = key_of(topic, group);
                let master_offsets = master.offset_table.get(&key).unwrap_or(&NO_OFFSETS);
                let previous_offsets =
                    previous_master.map(|table| table.get(&key).unwrap_or(&NO_OFFSETS));
                let mut offsets = cell.offsets.lock();

                // An offset reset stays pending until a consumer has received it. The master
                // reports the receipt only in the state log, which a slave that runs this function
                // does not follow. The slave's resets would therefore stay pending forever, so drop
                // them.
                offsets.pending_resets.clear();

                let has_cell_changed = offsets.merge_from_master(previous_offsets, master_offsets);
                if has_cell_changed {
                    has_table_changed = true;
                    if offsets.committed.is_empty() {
                        emptied_cells.push((group.clone(), topic.clone()));
                    }
                }
            }
        }

        self.remove_if_empty(emptied_cells);
        if let Some(version) = master.data_version {
            *self.data_version.lock() = version;
        }
        if has_table_changed {
            self.dirty.store(true, Ordering::Relaxed);
        }
    }

    /// Removes the cells of these `(group, topic)` pairs if they have no committed offsets.
    fn remove_if_empty(&self, keys: Vec<(Box<str>, Box<str>)>) {
        for (group, topic) in keys {
            let mut groups = self.offsets_by_group.write();
            let Some(topics) = groups.get_mut(&group) else {
                continue;
            };
            let is_empty = |cell: &Arc<OffsetCell>| cell.offsets.lock().committed.is_empty();
            if topics.get(&topic).is_some_and(is_empty) {
                topics.remove(&topic);
            }
            if topics.is_empty() {
                groups.remove(&group);
            }
        }
    }

    /// Returns the offsets that were committed to this slave and that the master does not have yet.
    pub fn unsynced_commits(&self) -> Vec<SlaveOffsetCommit> {
        let mut commits = Vec::new();
        for (group, topics) in self.offsets_by_group.read().iter() {
            for (topic, cell) in topics {
                let offsets = cell.offsets.lock();
                for (queue_id, base_offset) in &offsets.master_offsets_at_slave_commit {
                    if let Some(offset) = offsets.committed.get(queue_id) {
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

    /// Merges the slaves' offsets into the table of a master that returns after an outage. That is
    /// needed because consumers commit their offsets to the slaves while the master is down. See
    /// [`merge::returning_master_offsets`] for the rules.
    ///
    /// `slaves` are the slaves' responses to GET_ALL_CONSUMER_OFFSET (43). `is_from_state_log` says
    /// whether this table was rebuilt from the state log.
    pub fn recover_from_slaves(
        &self,
        slaves: &[ConsumerOffsetSerializeWrapper],
        is_from_state_log: bool,
    ) {
        // The merge works on *cells*, each of which holds one group's offsets in one topic. An
        // *idle* offset of a light queue is a plain number instead. So create a cell for each light
        // queue that a slave lists. Holding `_pinned_cells` keeps these offsets from becoming idle
        // during the merge.
        let keys = slaves.iter().flat_map(|slave| slave.offset_table.keys());
        let _pinned_cells: Vec<_> = keys
            .filter_map(|key| split_key(key).filter(|(topic, _)| store::is_light_queue(topic)))
            .map(|(topic, group)| self.cell_or_insert(group, topic))
            .collect();

        // Merge into a copy of the table.
        let mut version = self.data_version.lock();
        let mut merged_table = ConsumerOffsetTable::new();
        for (group, topics) in self.offsets_by_group.read().iter() {
            for (topic, cell) in topics {
                let committed = cell.offsets.lock().committed.clone();
                merged_table.insert(key_of(topic, group), committed);
            }
        }

        // The merge prefers the table with the newer version. If this table was rebuilt from the
        // state log, no slave can have a newer table. Pass `None` as the version to indicate that.
        let master_version = (!is_from_state_log).then_some(version.counter);
        merge::returning_master_offsets(&mut merged_table, master_version, slaves);

        self.store_merged_offsets(merged_table);

        // This table's version must exceed the versions of all slaves, so that the slaves copy this
        // table.
        let max_slave_counter = slaves
            .iter()
            .filter_map(|slave| Some(slave.data_version?.counter))
            .max()
            .unwrap_or(0);
        version.counter = version.counter.max(max_slave_counter);
        version.next_version(self.clock.now_ms());
        self.dirty.store(true, Ordering::Relaxed);
    }

    /// Commits each offset in `merged_table` that differs from the offset in this table. Queues
    /// with a pending reset are skipped.
    fn store_merged_offsets(&self, merged_table: ConsumerOffsetTable) {
        for (key, merged_offsets) in merged_table {
            if merged_offsets.is_empty() {
                continue;
            }
            let Some((topic, group)) = split_key(&key) else {
                continue;
            };

            let cell = self.cell_or_insert(group, topic);
            let mut offsets = cell.offsets.lock();
            for (queue_id, offset) in merged_offsets {
                let has_changed = offsets.committed.get(&queue_id) != Some(&offset);
                let is_reset_pending = offsets.pending_resets.contains_key(&queue_id);
                if has_changed && !is_reset_pending {
                    self.set_committed((group, topic), &mut offsets, queue_id, offset);
                }
            }
        }
    }

    /// *Clamps* the consumer offsets: lowers each offset that is past the end of its queue to that
    /// end. Consumers would otherwise skip the next messages. An offset can be past the end if the
    /// log was removed, truncated or replaced, or if the offset table came from another broker.
    /// Call this before a master accepts its first message.
    ///
    /// `cached_end_offset` returns the end of a queue, or `None` if the queue's files have not been
    /// read yet. Such a queue is clamped later, when the caller reports its end with
    /// [`Self::clamp_deferred_offsets`].
    ///
    /// Before a queue is checked, `extend_queue` is called with the queue's topic and highest
    /// committed offset. The callback may move the end of the queue to that offset, so that nothing
    /// has to be clamped.
    pub fn clamp_to_queue_ends(
        &self,
        cached_end_offset: impl Fn(&str, i32) -> Option<i64>,
        extend_queue: impl Fn(&str, i64),
    ) {
        // Clamping works only on *cells*, each of which holds one group's offsets in one topic. An
        // *idle* offset of a light queue is stored as a plain number instead. So create a cell for
        // each idle offset that may be past the end of its queue. Holding `_pinned_cells` keeps
        // these offsets from becoming idle again.
        let _pinned_cells = self.create_cells_for_idle(|queue, offset| {
            cached_end_offset(queue, 0).is_none_or(|end| offset > end)
        });
        let offsets_to_clamp = self.collect_offsets_to_clamp();

        // List the queues to check now, because `offsets_to_clamp` is moved below.
        let mut queues = Vec::new();
        for (topic, topic_offsets) in &offsets_to_clamp {
            for (&queue_id, &highest_group_offset) in &topic_offsets.max_offset_by_queue {
                queues.push((topic.clone(), queue_id, highest_group_offset));
            }
        }

        // `clamp_deferred_offsets` does the actual clamping, and finds its work in
        // `offsets_to_clamp_by_topic`. Fill that field before asking for the queue ends. Otherwise
        // the store could load a queue in between, and the resulting call of
        // `clamp_deferred_offsets` would find nothing to do.
        *self.offsets_to_clamp_by_topic.lock() = offsets_to_clamp;
        for (topic, queue_id, highest_group_offset) in queues {
            extend_queue(&topic, highest_group_offset);
            if let Some(end) = cached_end_offset(&topic, queue_id) {
                self.clamp_deferred_offsets(&topic, queue_id, end);
            }
        }
    }

    /// Collects the cells of each topic, and the highest committed offset of each of its queues.
    fn collect_offsets_to_clamp(&self) -> HashMap<Box<str>, ConsumerOffsetsToClamp> {
        let mut by_topic: HashMap<Box<str>, ConsumerOffsetsToClamp> = HashMap::new();
        for (group, topics) in self.offsets_by_group.read().iter() {
            for (topic, cell) in topics {
                let topic_offsets = match by_topic.get_mut(topic) {
                    Some(topic_offsets) => topic_offsets,
                    None => by_topic.entry(topic.clone()).or_default(),
                };

                let offsets = cell.offsets.lock();
                for (&queue_id, &offset) in &offsets.committed {
                    let max_offset = topic_offsets
                        .max_offset_by_queue
                        .entry(queue_id)
                        .or_insert(offset);
                    *max_offset = offset.max(*max_offset);
                }
                topic_offsets.groups.push((group.clone(), Arc::clone(cell)));
            }
        }
        by_topic
    }

    /// Cancels the clamping that [`Self::clamp_to_queue_ends`] has left pending. Call this when
    /// another broker is the master, because that broker's log then determines where the queues
    /// end.
    fn cancel_clamping(&self) {
        self.offsets_to_clamp_by_topic.lock().clear();
    }

    /// Whether [`Self::clamp_to_queue_ends`] is still waiting for the end of this queue.
    pub fn awaits_clamping(&self, topic: &str, queue_id: i32) -> bool {
        let unchecked = self.offsets_to_clamp_by_topic.lock();
        unchecked
            .get(topic)
            .is_some_and(|topic_offsets| topic_offsets.max_offset_by_queue.contains_key(&queue_id))
    }

    /// Reports that the next message of this queue will get the offset `end`. If
    /// [`Self::clamp_to_queue_ends`] has deferred this queue because its end was unknown, the
    /// consumer offsets past `end` are clamped now.
    pub fn clamp_deferred_offsets(&self, topic: &str, queue_id: i32, end: i64) {
        let mut deferred_by_topic = self.offsets_to_clamp_by_topic.lock();
        let Some(deferred) = deferred_by_topic.get_mut(topic) else {
            return;
        };
        let Some(highest_group_offset) = deferred.max_offset_by_queue.remove(&queue_id) else {
            return;
        };

        if highest_group_offset > end {
            for (group, cell) in &deferred.groups {
                self.clamp_group_offset((group, topic), cell, queue_id, end);
            }
        }

        if deferred.max_offset_by_queue.is_empty() {
            deferred_by_topic.remove(topic);
        }
    }

    /// If a group's committed offset is past `end`, lowers it to `end`. In that case, the target
    /// offset of a pending reset is also set to `end`.
    fn clamp_group_offset(
        &self,
        (group, topic): (&str, &str),
        cell: &OffsetCell,
        queue_id: i32,
        end: i64,
    ) {
        let mut offsets = cell.offsets.lock();
        let Some(offset) = offsets.committed.get_mut(&queue_id).filter(|o| **o > end) else {
            return;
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
            .and_modify(|target| *target = end);
        self.mark_unlogged((group, topic), &mut offsets, queue_id);
        self.dirty.store(true, Ordering::Relaxed);
    }

    /// Commits a group's offset for a queue. Refuses the commit while an offset reset for that
    /// queue is pending.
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

        let previous = self.set_committed((group, topic), &mut offsets, queue_id, offset);
        drop(offsets);

        // If the offset moves backwards, advance the table's version at once. The newer version
        // lets the lower offset win against the higher copies that slaves still have.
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
            self.mark_changed_backwards();
        } else if previous != Some(offset) {
            self.mark_changed();
        }
        OffsetCommitOutcome::Stored
    }

    /// Commits an offset, unless a higher offset is already committed or a reset is pending.
    pub fn advance(&self, group: &str, topic: &str, queue_id: i32, offset: i64) {
        let cell = self.cell_or_insert(group, topic);
        let mut offsets = cell.offsets.lock();
        let committed = offsets.committed.get(&queue_id);
        if committed.is_none_or(|committed| *committed < offset)
            && !offsets.pending_resets.contains_key(&queue_id)
        {
            self.set_committed((group, topic), &mut offsets, queue_id, offset);
            drop(offsets);
            self.mark_changed();
        }
    }

    /// The committed offset; `None` if the group has never committed one for this queue.
    pub fn query(&self, group: &str, topic: &str, queue_id: i32) -> Option<i64> {
        let offset = match self.locate(group, topic) {
            OffsetLocation::Cell(cell) => *cell.offsets.lock().committed.get(&queue_id)?,
            OffsetLocation::Idle(offset) if queue_id == 0 => offset?,
            OffsetLocation::Idle(_) => return None,
        };
        (offset >= 0).then_some(offset)
    }

    /// Returns `(reset target, committed offset)` of a queue, for a group that consumes in pop
    /// mode. This call also ends any pending reset.
    pub fn take_reset_and_query(
        &self,
        group: &str,
        topic: &str,
        queue_id: i32,
    ) -> (Option<i64>, Option<i64>) {
        let cell = match self.locate(group, topic) {
            OffsetLocation::Cell(cell) => cell,
            OffsetLocation::Idle(offset) if queue_id == 0 => return (None, offset),
            OffsetLocation::Idle(_) => return (None, None),
        };
        let mut offsets = cell.offsets.lock();
        let reset = self.end_reset((group, topic), &mut offsets, queue_id);
        let committed = offsets.committed.get(&queue_id).copied();
        (reset, committed.filter(|offset| *offset >= 0))
    }

    /// Records the offset up to which a group has pulled from a queue.
    pub fn commit_pull_offset(&self, group: &str, topic: &str, queue_id: i32, offset: i64) {
        let cell = self.cell_or_insert(group, topic);
        let mut offsets = cell.offsets.lock();
        offsets.has_consumed_here = true;
        offsets.pulled.insert(queue_id, offset);
    }

    /// Returns the topics that the group has used on this broker since the last
    /// [`Self::clear_active_topics`]. A topic counts if the group has received messages from it or
    /// committed an offset for it. Lite queues are excluded.
    pub fn active_topics(&self, group: &str) -> BTreeSet<String> {
        topics_where(self.offsets_by_group.read().get(group), |offsets| {
            offsets.has_consumed_here
        })
    }

    /// Forgets which topics the group has used on this broker; see [`Self::active_topics`].
    pub fn clear_active_topics(&self, group: &str) {
        let groups = self.offsets_by_group.read();
        let Some(topics) = groups.get(group) else {
            return;
        };
        for cell in topics.values() {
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

    /// Resets a group's offset in a queue. `offset` becomes the committed offset now, and the next
    /// pull receives it as the target of the reset.
    pub fn assign_reset(&self, group: &str, topic: &str, queue_id: i32, offset: i64) {
        let cell = self.cell_or_insert(group, topic);
        let mut offsets = cell.offsets.lock();
        offsets.pending_resets.insert(queue_id, offset);
        self.set_committed((group, topic), &mut offsets, queue_id, offset);
        self.mark_unlogged((group, topic), &mut offsets, queue_id);
        drop(offsets);
        self.mark_changed_backwards();
    }

    /// Ends a queue's pending offset reset, and returns the reset's target offset.
    pub fn take_reset(&self, group: &str, topic: &str, queue_id: i32) -> Option<i64> {
        let cell = self.cell(group, topic)?;
        self.end_reset((group, topic), &mut cell.offsets.lock(), queue_id)
    }

    /// All committed offsets of a group on a topic.
    pub fn offsets(&self, group: &str, topic: &str) -> Option<ConsumerOffsetsByQueue> {
        let offsets = match self.locate(group, topic) {
            OffsetLocation::Cell(cell) => cell.offsets.lock().committed.clone(),
            OffsetLocation::Idle(offset) => [(0, offset?)].into(),
        };
        (!offsets.is_empty()).then_some(offsets)
    }

    /// The topics for which the group has committed offsets, excluding lite queues.
    pub fn topics_of_group(&self, group: &str) -> BTreeSet<String> {
        // Holding this lock keeps a light queue's offset from moving between `offsets_by_group` and
        // `idle_light_queue_offsets`.
        let groups = self.offsets_by_group.read();
        let mut topics = topics_where(groups.get(group), |offsets| !offsets.committed.is_empty());

        // Add the light queues whose offsets are idle and have no cell. Passing an empty parent
        // topic selects the light queues that are not lite queues.
        if let Some(idle) = self.idle_light_queue_offsets.read().get(group) {
            idle.visit_page("", 0, usize::MAX, |queue, _| {
                topics.insert(queue.to_owned());
            });
        }
        topics
    }

    /// The groups in the offset table. The result may include groups that have no committed offset.
    pub fn groups(&self) -> BTreeSet<String> {
        let groups = self.offsets_by_group.read();
        let idle_groups = self.idle_light_queue_offsets.read();
        let names = groups.keys().chain(idle_groups.keys());
        names.map(|group| group.to_string()).collect()
    }

    /// Returns the `candidates` whose group has any kind of offset on the topic, which must not be a
    /// light queue. The table is locked only once for all of them.
    pub(crate) fn filter_paired_with<T>(
        &self,
        topic: &str,
        candidates: impl Iterator<Item = T>,
        group_of: impl Fn(&T) -> &str,
    ) -> Vec<T> {
        let groups = self.offsets_by_group.read();
        let is_paired = |candidate: &T| {
            let topics = groups.get(group_of(candidate));
            topics.is_some_and(|topics| topics.contains_key(topic))
        };
        candidates.filter(is_paired).collect()
    }

    /// Groups that have committed offsets for the topic.
    pub fn groups_of_topic(&self, topic: &str) -> BTreeSet<String> {
        let groups = self.offsets_by_group.read();
        let idle_offsets = self.idle_light_queue_offsets.read();
        let is_light_queue = store::is_light_queue(topic);

        let groups_with_cell = groups
            .iter()
            .filter(|(_, topics)| {
                topics
                    .get(topic)
                    .is_some_and(|cell| !cell.offsets.lock().committed.is_empty())
            })
            .map(|(group, _)| group);
        let groups_with_idle_offset = idle_offsets
            .iter()
            .filter(|(_, queues)| is_light_queue && queues.get(topic).is_some())
            .map(|(group, _)| group);
        groups_with_cell
            .chain(groups_with_idle_offset)
            .map(|group| group.to_string())
            .collect()
    }

    /// The lowest committed offset in each queue of the topic, among all groups that are not in
    /// `excluded_groups`.
    pub fn min_offsets(&self, topic: &str, excluded_groups: &[&str]) -> ConsumerOffsetsByQueue {
        let mut groups = self.groups_of_topic(topic);
        for group in excluded_groups {
            groups.remove(*group);
        }

        let mut min_offsets = ConsumerOffsetsByQueue::new();
        for group in groups {
            for (queue, offset) in self.offsets(&group, topic).unwrap_or_default() {
                let min_offset = min_offsets.entry(queue).or_insert(offset);
                *min_offset = offset.min(*min_offset);
            }
        }
        min_offsets
    }

    /// Copies the committed offsets of a group on a topic to another group (CLONE_GROUP_OFFSET,
    /// 314).
    pub fn clone_offset(&self, source: &str, destination: &str, topic: &str) {
        let Some(source_offsets) = self.offsets(source, topic) else {
            return;
        };
        let cell = self.cell_or_insert(destination, topic);
        let mut offsets = cell.offsets.lock();
        let key = (destination, topic);

        // Remove the destination group's offsets in the queues for which the source group has no
        // offset.
        let old_offsets = offsets.committed.clone();
        for queue in old_offsets
            .keys()
            .filter(|queue| !source_offsets.contains_key(queue))
        {
            offsets.committed.remove(queue);
            self.mark_unlogged(key, &mut offsets, *queue);
        }

        for (queue, offset) in source_offsets {
            self.end_reset(key, &mut offsets, queue);
            self.set_committed(key, &mut offsets, queue, offset);
        }
        drop(offsets);
        self.mark_changed_backwards();
    }

    pub(crate) fn remove_group(&self, group: &str) {
        let mut groups = self.offsets_by_group.write();
        let had_cells = groups.remove(group).is_some();
        let had_idle_offsets = self
            .idle_light_queue_offsets
            .write()
            .remove(group)
            .is_some();
        drop(groups);

        if had_cells || had_idle_offsets {
            self.mark_changed_backwards();
        }
    }

    /// Removes the offsets on a topic and on its lite topics.
    pub(crate) fn remove_topic(&self, topic: &str) {
        let mut is_changed = false;
        let mut groups = self.offsets_by_group.write();
        let has_light_queues = self.light_offset_count() > 0;

        groups.retain(|_, topics| {
            let count_before = topics.len();
            topics.remove(topic);
            if has_light_queues {
                topics.retain(|queue, _| !is_lite_queue_of(queue, topic));
            }
            is_changed |= topics.len() < count_before;
            !topics.is_empty()
        });

        self.idle_light_queue_offsets.write().retain(|_, queues| {
            is_changed |= queues.remove_topic(topic);
            !queues.is_empty()
        });
        drop(groups);

        if is_changed {
            self.mark_changed_backwards();
        }
    }

    /// Encodes all offsets as JSON, for the response to GET_ALL_CONSUMER_OFFSET (43). Queue ids are
    /// integers without quotes, as fastjson writes them.
    pub fn encode(&self) -> String {
        self.encode_json(OffsetJsonForm::FullResponse).0
    }

    /// Encodes one page of [`Self::encode`]: the keys that sort after `after`, up to about
    /// `max_bytes`. If more keys remain, also returns the last key of the page.
    pub fn encode_after(&self, after: &str, max_bytes: usize) -> (String, Option<String>) {
        self.encode_json(OffsetJsonForm::ResponsePage {
            after_key: after,
            max_bytes,
        })
    }

    /// Encodes the consumer offsets as JSON in the given `form`: for the offset file, as a full
    /// response, or as one page of a response. A page holds the `topic@group` keys that follow the
    /// form's `after_key`, up to about `max_bytes`.
    ///
    /// Returns the JSON and, if more pages remain, the last key of this page.
    fn encode_json(&self, form: OffsetJsonForm<'_>) -> (String, Option<String>) {
        let (after_key, max_bytes) = match form {
            OffsetJsonForm::File | OffsetJsonForm::FullResponse => ("", usize::MAX),
            OffsetJsonForm::ResponsePage {
                after_key,
                max_bytes,
            } => (after_key, max_bytes),
        };
        let is_file = form == OffsetJsonForm::File;
        let has_lmq_table = is_file && self.has_lmq_file_format;
        let state_log_offset = self.state_log_offset();

        // Read the version before the offsets, so that the exported offsets are at least as new as
        // the exported version.
        let version = *self.data_version.lock();
        let slave_commits_checked_offset = self.slave_commits_checked_until.load(Ordering::Acquire);
        let mut tables = self.export_tables(after_key, has_lmq_table);

        // The JSON is assembled by hand, because RocketMQ writes queue ids as keys without quotes.
        let mut out = String::with_capacity(64 + tables.offsets.len() * 64);
        out.push_str("{\"dataVersion\":");
        out.push_str(&json::to_string(&version));
        if matches!(form, OffsetJsonForm::File | OffsetJsonForm::FullResponse) {
            out.push_str(",\"groupTopicMap\":");
            out.push_str(&json::to_string(&tables.topics_by_group));
        }
        if has_lmq_table {
            out.push_str(",\"lmqOffsetTable\":");
            out.push_str(&json::to_string(&tables.lmq_offsets));
        }

        out.push_str(",\"offsetTable\":");
        let last_key = push_offset_table(&mut out, &tables.offsets, max_bytes);

        // A slave also reports its *slave commits*: the offsets that were committed to the slave
        // and have not reached the master. The file additionally records how far the state log has
        // been checked against these commits.
        if self.is_replica() {
            // A page reports only the slave commits of its own keys.
            if let Some(last_key) = &last_key {
                tables.slave_commits.retain(|key, _| key <= last_key);
            }
            out.push_str(",\"slaveCommitTable\":");
            out.push_str(&json::to_string(&tables.slave_commits));
            if is_file && !tables.slave_commits.is_empty() {
                out.push_str(",\"slaveCommitsChecked\":");
                out.push_str(&json::to_string(&slave_commits_checked_offset));
            }
        }

        // The state log has snapshots of this table. Record the state log offset at which the
        // snapshots that are newer than this file begin. After a restart, that keeps an older
        // snapshot from replacing the file's contents.
        if is_file && let Some(offset) = state_log_offset {
            out.push_str(",\"stateLog\":");
            out.push_str(&json::to_string(&offset));
        }
        out.push('}');
        (out, last_key)
    }

    /// Copies the offsets into the tables of the JSON format. For paging, copies only the offsets
    /// whose `topic@group` keys are greater than `after_key`.
    ///
    /// Light queues (LMQ) can be very numerous, and get special treatment in two ways:
    /// - If there are too many of them, their offsets are [omitted](Self::omits_light_offsets),
    ///   because the state log has these offsets too. But an offset that was committed to this
    ///   slave and has not reached the master is always exported.
    /// - If `has_lmq_table` is set, the offsets of groups that are named like a light queue go into
    ///   a separate table.
    fn export_tables(&self, after_key: &str, has_lmq_table: bool) -> ExportedTables {
        let omits_light_offsets = self.omits_light_offsets();
        let mut tables = ExportedTables::default();

        let mut export_offsets = |group: &str, topic: &str, offsets: &GroupTopicOffsets| {
            let key = key_of(topic, group);
            let has_slave_commits = !offsets.master_offsets_at_slave_commit.is_empty();
            let is_omitted =
                omits_light_offsets && !has_slave_commits && store::is_light_queue(topic);
            if *key <= *after_key || is_omitted {
                return;
            }

            if has_lmq_table && store::is_light_queue(group) {
                tables.add_to_lmq_table(key, offsets);
            } else {
                tables.add_to_offset_table(key, (group, topic), offsets);
            }
        };

        // An offset is stored in one of two forms. Normally it is in a *cell*, which holds one
        // group's offsets in one topic. An *idle* offset of a light queue is a plain number, which
        // belongs to queue 0. `groups` stays locked during both loops, so that no offset switches
        // between the forms.
        let groups = self.offsets_by_group.read();
        for (group, topics) in groups.iter() {
            for (topic, cell) in topics {
                export_offsets(group, topic, &cell.offsets.lock());
            }
        }
        if !omits_light_offsets {
            for (group, offsets_by_light_queue) in self.idle_light_queue_offsets.read().iter() {
                offsets_by_light_queue.visit(|light_queue, offset| {
                    let offsets = GroupTopicOffsets {
                        committed: [(0, *offset)].into(),
                        ..GroupTopicOffsets::default()
                    };
                    export_offsets(group, light_queue, &offsets);
                });
            }
        }
        drop(groups);

        tables
    }

    /// Queues the table for writing to its file, if it has changed since the last call.
    pub fn persist(&self, config_writer: &ConfigFileWriter) {
        let _persisting = self.persist_lock.lock();
        if self.dirty.swap(false, Ordering::Relaxed) {
            let (text, _) = self.encode_json(OffsetJsonForm::File);
            self.file_bytes.store(text.len(), Ordering::Relaxed);
            config_writer.save(self.path.clone(), text);
        }
    }

    /// Size of the file when [`Self::persist`] last wrote it.
    pub fn file_bytes(&self) -> usize {
        self.file_bytes.load(Ordering::Relaxed)
    }

    fn cell(&self, group: &str, topic: &str) -> Option<Arc<OffsetCell>> {
        self.offsets_by_group.read().get(group)?.get(topic).cloned()
    }

    fn cell_or_insert(&self, group: &str, topic: &str) -> Arc<OffsetCell> {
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

    /// Marks the table as changed, and advances its version every [`COMMITS_PER_VERSION`] commits.
    /// A slave never advances the version, because its table is a copy.
    fn mark_changed(&self) {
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

    /// Marks the table as changed after an offset was lowered or deleted. On a master, the data
    /// version advances at once. Otherwise this table would have the same version as an older copy
    /// that still has the higher offset.
    fn mark_changed_backwards(&self) {
        self.dirty.store(true, Ordering::Relaxed);
        if !self.is_replica() {
            self.data_version.lock().next_version(self.clock.now_ms());
        }
    }
}

/// Splits a `topic@group` key into `(topic, group)`.
///
/// The name of a light queue may itself contain `@`, and so may the name of a group that reads
/// light queues. An example is the MQTT name `GID@@@device`. The name of such a group is recognized
/// by its prefix. For any other group, the key is split at the last `@`.
pub fn split_key(key: &str) -> Option<(&str, &str)> {
    let light_group_marker = format!("{TOPIC_GROUP_SEPARATOR}{LIGHT_QUEUE_PREFIX}");
    match key.find(&light_group_marker) {
        Some(index) => Some((
            &key[..index],
            &key[index + TOPIC_GROUP_SEPARATOR.len_utf8()..],
        )),
        None => key.rsplit_once(TOPIC_GROUP_SEPARATOR),
    }
}

fn key_of(topic: &str, group: &str) -> String {
    format!("{topic}{TOPIC_GROUP_SEPARATOR}{group}")
}

/// Appends `table` as a JSON object, stopping early once `out` has reached `max_bytes`. If entries
/// remain, returns the last key that was written.
fn push_offset_table(
    out: &mut String,
    table: &ConsumerOffsetTable,
    max_bytes: usize,
) -> Option<String> {
    let mut last_key = None;
    out.push('{');
    for (position, (key, offsets)) in table.iter().enumerate() {
        if position > 0 {
            out.push(',');
        }
        out.push_str(&json::to_string(key));
        out.push(':');
        push_integer_map(out, offsets);

        if out.len() >= max_bytes && position + 1 < table.len() {
            last_key = Some(key.clone());
            break;
        }
    }
    out.push('}');
    last_key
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
    fn committed_offsets_are_returned_and_survive_a_restart() {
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
    fn recovery_from_a_slave_restores_its_offsets_and_keeps_newer_ones() {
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
    fn offsets_past_the_end_of_their_queues_are_clamped_once() {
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
        manager.clamp_to_queue_ends(known, |_, _| {});
        assert_eq!(manager.query("G", "T", 0), Some(10));
        assert_eq!(manager.query("H", "T", 0), Some(5));
        assert_eq!(manager.query("G", "%RETRY%G", 0), Some(0));
        assert!(manager.awaits_clamping("T", 1) && !manager.awaits_clamping("T", 0));

        manager.clamp_deferred_offsets("T", 1, 40);
        assert_eq!(manager.query("G", "T", 1), Some(40));
        manager.commit("G", "T", 1, 60);
        manager.clamp_deferred_offsets("T", 1, 40);
        assert_eq!(manager.query("G", "T", 1), Some(60));

        // Simulate a race: after the end of the queue was read as 60, a new message arrives and a
        // consumer commits 61. That offset must not be clamped.
        let known = |topic: &str, queue| {
            if (topic, queue) == ("T", 1) {
                manager.commit("G", "T", 1, 61);
                return Some(60);
            }
            None
        };
        manager.clamp_to_queue_ends(known, |_, _| {});
        assert_eq!(manager.query("G", "T", 1), Some(61));

        manager.commit("G", "T", 1, 60);
        manager.clamp_to_queue_ends(|_, _| None, |_, _| {});
        manager.cancel_clamping();
        manager.clamp_deferred_offsets("T", 1, 0);
        assert_eq!(manager.query("G", "T", 1), Some(60));
    }

    #[test]
    fn the_json_format_matches_5_3_3_with_unquoted_integer_keys() {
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
    fn a_slave_reports_its_commits_in_each_page() {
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
    fn a_reset_is_delivered_once_and_commits_are_ignored_until_then() {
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
    fn offsets_can_be_removed_and_cloned() {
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
