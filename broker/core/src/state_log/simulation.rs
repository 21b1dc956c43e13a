//! Seeded histories of the state log on real stores: a master and a slave, with kills, failovers
//! that cut the log at any record, empty volumes and restarts.
//!
//! Each broker's state is compared with what the master had when the log was that long. A seed
//! replays exactly, because the test itself calls everything that writes or applies records.
//! `STATE_LOG_SEEDS=from..to` selects other seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};

use fastrand::Rng;
use store::{Disk, DiskUsage, RealDisk, StoreConfig, SystemClock};

use super::*;
use crate::config_file::ConfigFileWriter;

const SEEDS: Range<u64> = 0..128;
const STEPS: usize = 80;
const SEGMENT: u64 = 4096;
const TOPICS: [&str; 2] = ["A", "B"];
const GROUPS: [&str; 2] = ["G", "H"];
const QUEUES: i32 = 2;
/// Delayed messages are delivered to this topic, so its end is the number of deliveries.
const DELIVERED: &str = "delivered";
const LEVEL: i32 = 1;

/// No history has a power cut, so syncs would only take time.
struct UnsyncedDisk;

impl Disk for UnsyncedDisk {
    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, _: &File) -> io::Result<()> {
        Ok(())
    }

    fn sync_file_system(&self, _: &File) -> Option<io::Result<()>> {
        Some(Ok(()))
    }

    fn usage(&self, _: &Path) -> DiskUsage {
        DiskUsage {
            total: 1 << 40,
            free: 1 << 40,
        }
    }
}

type QueueKey = (&'static str, i32);
/// The group, and the topic and queue.
type OffsetKey = (&'static str, QueueKey);

/// What clients can see of a broker.
#[derive(Clone, Debug, Default, PartialEq)]
struct ReferenceState {
    /// Each with whether a reset is pending.
    offsets: BTreeMap<OffsetKey, (i64, bool)>,
    /// Groups and topics that are popped.
    modes: BTreeSet<(String, String)>,
    /// Only queues that do not end at 0.
    ends: BTreeMap<QueueKey, i64>,
    level_offset: i64,
}

fn queues() -> impl Iterator<Item = QueueKey> {
    let of_topic = |topic| (0..QUEUES).map(move |id| (topic, id));
    TOPICS.into_iter().flat_map(of_topic)
}

fn offset_keys() -> impl Iterator<Item = OffsetKey> {
    GROUPS
        .into_iter()
        .flat_map(|group| queues().map(move |queue| (group, queue)))
}

struct SimulatedBroker {
    log: StateLog,
    level_offset: Arc<Mutex<i64>>,
    saver: Arc<ConfigFileWriter>,
    directory: PathBuf,
}

impl SimulatedBroker {
    fn open(directory: PathBuf) -> Self {
        let config = StoreConfig {
            segment_size: SEGMENT,
            consume_queue_file_size: 200,
            tail_ring_bytes: 64 << 10,
            max_message_size: 1024,
            message_index_enable: false,
            delete_when: Vec::new(),
            ..StoreConfig::new(&directory)
        };
        let clock = Arc::new(SystemClock);
        let store = MessageStore::open_with_disk(config, clock.clone(), Arc::new(UnsyncedDisk));
        let saver = Arc::new(ConfigFileWriter::start().unwrap());
        let offsets = ConsumerOffsetManager::load(directory.join("offsets.json"), clock.clone());
        let modes = MessageRequestModeManager::load(directory.join("modes.json"), saver.clone());
        let log = StateLog::new(
            store.unwrap(),
            Arc::new(offsets.unwrap()),
            Arc::new(modes.unwrap()),
            clock,
            ([127, 0, 0, 1], 1).into(),
        );
        let level_offset = Arc::new(Mutex::new(0));
        let applied = Arc::clone(&level_offset);
        log.on_progress(Box::new(move |progress| {
            *applied.lock() = progress.levels.get(&LEVEL).copied().unwrap_or(0);
        }));
        log.catch_up().unwrap();
        Self {
            log,
            level_offset,
            saver,
            directory,
        }
    }

    /// Drops everything without a last record, as `kill -9` does. Returns the directory.
    fn kill(self) -> PathBuf {
        self.saver.stop();
        let mut store = Arc::clone(&self.log.store);
        drop(self.log);
        // A thread of the store may hold it for a moment, and would then unlock it too late.
        while let Err(shared) = Arc::try_unwrap(store) {
            store = shared;
            std::thread::yield_now();
        }
        self.directory
    }

    fn lead(&self) {
        let progress = || DeliveryProgress::of_levels([(LEVEL, *self.level_offset.lock())]);
        self.log.begin_writing(progress);
    }

    fn with_message<T>(
        &self,
        (topic, id): QueueKey,
        put: impl FnOnce(&[PutMessage<'_>]) -> T,
    ) -> T {
        let result = put(&[PutMessage {
            queue: &self.log.store.queue(topic, id).unwrap(),
            flag: 0,
            sys_flag: 0,
            born_timestamp: 0,
            born_host: self.log.store_host,
            store_host: self.log.store_host,
            reconsume_times: 0,
            prepared_transaction_offset: 0,
            body: &[b'x'; 700],
            properties: b"",
            tags_code: TagsCode::Hash(0),
            unique_key: "",
            keys: "",
        }]);
        self.drain();
        result
    }

    /// Waits until the log is visible. A thread of the store may be the one that writes it.
    fn drain(&self) {
        let store = &self.log.store;
        while store.confirm_offset() < store.appended() {
            store.drive();
            std::thread::yield_now();
        }
    }

    fn state(&self) -> ReferenceState {
        let StateLog { store, offsets, .. } = &self.log;
        let rows = offsets.rows(usize::MAX);
        let offset = |key @ (group, (topic, id)): OffsetKey| {
            let row = rows.iter().find(|r| r.group == group && r.topic == topic)?;
            let offset = offsets.query(group, topic, id)?;
            Some((key, (offset, row.resets.contains(&id))))
        };
        let modes = self.log.request_modes.rows().into_iter();
        ReferenceState {
            offsets: offset_keys().filter_map(offset).collect(),
            modes: modes
                .map(|mode| (mode.consumer_group, mode.topic))
                .collect(),
            ends: queues()
                .chain([(DELIVERED, 0)])
                .map(|queue @ (topic, id)| (queue, store.max_offset(topic, id)))
                .filter(|(_, end)| *end > 0)
                .collect(),
            level_offset: *self.level_offset.lock(),
        }
    }
}

/// The master's state after a step.
struct HistoryEntry {
    log_end: u64,
    state: ReferenceState,
    /// The log has all offsets of this state.
    is_flushed: bool,
}

struct History {
    rng: Rng,
    master: SimulatedBroker,
    slave: SimulatedBroker,
    model: ReferenceState,
    entries: Vec<HistoryEntry>,
}

impl History {
    fn run(seed: u64) {
        // Files that are replaced are synced, which a file system in memory does at no cost.
        let root = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let root = root.unwrap();
        let mut history = Self {
            rng: Rng::with_seed(seed),
            master: SimulatedBroker::open(root.path().join("0")),
            slave: SimulatedBroker::open(root.path().join("1")),
            model: ReferenceState::default(),
            entries: Vec::new(),
        };
        history.master.lead();
        history.flush();
        for _ in 0..STEPS {
            if history.rng.u8(0..6) == 0 {
                history = history.fault();
            } else {
                history.work();
            }
            assert_eq!(history.master.state(), history.model);
        }
        history.flush();
        history.replicate(u64::MAX);
        assert!(history.slave.log.attach(), "a copy has a snapshot");
        assert_eq!(history.slave.state(), history.model, "copies are equal");
        let end = history.master.log.store.appended();
        history.master.log.tick();
        let settled = history.master.log.store.appended();
        history.master.log.tick();
        assert_eq!(
            history.master.log.store.appended(),
            settled,
            "idle at {end}"
        );
    }

    fn record(&mut self, is_flushed: bool) {
        self.master.drain();
        self.entries.push(HistoryEntry {
            log_end: self.master.log.store.appended(),
            state: self.model.clone(),
            is_flushed,
        });
    }

    fn flush(&mut self) {
        self.master.log.tick();
        self.record(true);
    }

    fn work(&mut self) {
        let key @ (group, queue @ (topic, id)) =
            self.rng.choice(Vec::from_iter(offset_keys())).unwrap();
        let (master, model) = (&self.master, &mut self.model);
        let (log, offsets) = (&master.log, &master.log.offsets);
        let end = model.ends.get(&queue).copied().unwrap_or(0);
        let target = self.rng.i64(0..=end);
        match self.rng.u8(0..20) {
            0..6 => {
                let sent = master.with_message(queue, |message| log.store.append(message));
                assert_eq!(sent.unwrap().queue_offset, end, "numbering of {queue:?}");
                model.ends.insert(queue, end + 1);
            }
            6..9 => {
                offsets.commit(group, topic, id, target);
                if !model.offsets.get(&key).is_some_and(|(_, reset)| *reset) {
                    model.offsets.insert(key, (target, false));
                }
            }
            9 => {
                offsets.assign_reset(group, topic, id, target);
                model.offsets.insert(key, (target, true));
            }
            10 => {
                let pending = model.offsets.get_mut(&key).filter(|(_, reset)| *reset);
                let expected = pending.map(|entry| std::mem::replace(entry, (entry.0, false)).0);
                assert_eq!(offsets.take_reset(group, topic, id), expected);
            }
            11 => {
                log.set_request_mode(SetMessageRequestModeRequestBody {
                    consumer_group: group.to_owned(),
                    topic: topic.to_owned(),
                    ..SetMessageRequestModeRequestBody::default()
                });
                model.modes.insert((group.to_owned(), topic.to_owned()));
            }
            12 => {
                log.delete_topic(topic, None).unwrap();
                model.offsets.retain(|(_, (of, _)), _| *of != topic);
                model.modes.retain(|(_, of)| of != topic);
                model.ends.retain(|(of, _), _| *of != topic);
            }
            13 => {
                log.delete_group(group, true, None);
                model.offsets.retain(|(of, _), _| *of != group);
                model.modes.retain(|(of, _)| of != group);
            }
            14 => {
                model.level_offset += 1;
                *model.ends.entry((DELIVERED, 0)).or_default() += 1;
                *master.level_offset.lock() = model.level_offset;
                let progress = DeliveryProgress::of_levels([(LEVEL, model.level_offset)]);
                let priority = DiskReservePriority::FollowUp;
                let deliver = |due: &[PutMessage<'_>]| {
                    log.append_delivery(priority, due, Vec::new(), &progress)
                };
                master.with_message((DELIVERED, 0), deliver).unwrap();
            }
            15 => offsets.persist(&master.saver),
            16..18 => return self.flush(),
            _ => {
                let bytes = self.rng.u64(1..2 * SEGMENT);
                return self.replicate(bytes);
            }
        }
        self.record(false);
    }

    /// Copies whole records of about this size to the slave.
    fn replicate(&mut self, bytes: u64) {
        let (from, to) = (&self.master.log.store, &self.slave.log.store);
        if to.appended() < from.min_phy_offset() {
            to.start_at(from.min_phy_offset()).unwrap();
        }
        let start = to.appended();
        let records = from.record_ranges(start, from.appended()).unwrap();
        let mut starts = records.iter().map(|(start, _)| *start);
        let end = starts.find(|at| at - start >= bytes);
        let end = end.unwrap_or(from.appended());
        while to.appended() < end {
            let (at, mut chunk) = (to.appended(), Vec::new());
            from.read_range(at, (end - at) as usize, &mut chunk)
                .unwrap();
            to.append_raw(at, &chunk).unwrap();
            to.drive();
        }
        self.slave.drain();
        if self.rng.bool() {
            self.slave.log.catch_up().unwrap();
            self.slave.log.offsets.persist(&self.slave.saver);
            self.check(&self.slave);
        }
    }

    /// Checks that a state that follows from a prefix of the log is one that the master had then.
    fn check(&self, broker: &SimulatedBroker) {
        if !broker.log.is_attached() {
            return;
        }
        let (state, end) = (broker.state(), broker.log.store.confirm_offset());
        let count = self.entries.partition_point(|entry| entry.log_end <= end);
        let last = &self.entries[count - 1];
        // The log may end within the next step.
        let next = self.entries.get(count).filter(|_| last.log_end < end);
        let is_either = |is_same: &dyn Fn(&ReferenceState) -> bool| {
            is_same(&last.state) || next.is_some_and(|next| is_same(&next.state))
        };
        let context = format!("at {end}: {state:?}, but {:?}", last.state);
        assert!(is_either(&|was| was.ends == state.ends), "ends {context}");
        assert!(
            is_either(&|was| was.modes == state.modes),
            "modes {context}"
        );
        // Only a cut between a message and its record repeats the message.
        assert_eq!(state.level_offset, last.state.level_offset, "{context}");

        let flushed = self.entries[..count].iter().rposition(|e| e.is_flushed);
        let since_flush = &self.entries[flushed.unwrap()..count + usize::from(next.is_some())];
        for key @ (_, queue) in offset_keys() {
            let offset = state.offsets.get(&key);
            let was = |entry: &HistoryEntry| entry.state.offsets.get(&key) == offset;
            assert!(since_flush.iter().any(was), "{key:?} {context}");
            let queue_end = state.ends.get(&queue).copied().unwrap_or(0);
            let skips = offset.is_some_and(|(offset, _)| *offset > queue_end);
            assert!(!skips, "{key:?} skips messages {context}");
        }
    }

    /// Lets the master lead with what it has recovered, which is the truth from now on.
    fn resume(&mut self) {
        let master = &self.master;
        master.log.catch_up().unwrap();
        assert!(master.log.is_attached());
        self.check(master);
        master.lead();
        self.model = master.state();
        let end = master.log.store.appended();
        self.entries.retain(|entry| entry.log_end <= end);
        // Earlier entries with this end may have had offsets that are lost now.
        self.record(true);
    }

    fn fault(mut self) -> Self {
        match self.rng.u8(0..6) {
            0 => {
                self.flush();
                self.master = SimulatedBroker::open(self.master.kill());
                assert_eq!(self.master.state(), self.model, "nothing is lost");
                self.resume();
            }
            1 => {
                self.master = SimulatedBroker::open(self.master.kill());
                self.resume();
            }
            2 => {
                self.slave = SimulatedBroker::open(self.slave.kill());
                self.check(&self.slave);
            }
            3 => return self.replace_slave_volume(),
            _ => return self.fail_over(),
        }
        self
    }

    /// The new slave gets only what the master's retention would keep.
    fn replace_slave_volume(mut self) -> Self {
        let log = &self.master.log;
        let first = log.store.min_phy_offset() / SEGMENT;
        let wanted = self.rng.u64(first..=log.store.appended() / SEGMENT) * SEGMENT;
        let start = if log.can_release(&(0..wanted)) {
            wanted
        } else {
            first * SEGMENT
        };
        self.record(false);
        let directory = self.slave.kill();
        std::fs::remove_dir_all(&directory).unwrap();
        self.slave = SimulatedBroker::open(directory);
        self.slave.log.store.start_at(start).unwrap();
        self
    }

    /// The slave becomes master, and the old master loses what the slave does not have.
    fn fail_over(mut self) -> Self {
        self.slave.log.catch_up().unwrap();
        if !self.slave.log.is_attached() {
            return self;
        }
        std::mem::swap(&mut self.master, &mut self.slave);
        self.slave.log.end_writing();
        let (old, new) = (&self.slave.log.store, &self.master.log.store);
        let end = new.appended();
        // Cutting the log does not bring back the queues of a deleted topic.
        let deletions = self.slave.log.deleted_topics.read().clone();
        let can_follow = old.min_phy_offset() <= end && deletions.values().all(|at| *at < end);
        if can_follow && end < old.appended() {
            old.truncate_to(end).unwrap();
        }
        self.resume();
        if can_follow {
            self.slave.log.catch_up().unwrap();
            self.check(&self.slave);
            self
        } else {
            self.replace_slave_volume()
        }
    }
}

#[test]
fn every_copy_has_the_state_that_its_log_says() {
    let parse = |text: String| {
        let (from, to) = text.split_once("..")?;
        Some(from.parse().ok()?..to.parse().ok()?)
    };
    let seeds = std::env::var("STATE_LOG_SEEDS").ok().and_then(parse);
    for seed in seeds.unwrap_or(SEEDS) {
        let result = std::panic::catch_unwind(|| History::run(seed));
        assert!(result.is_ok(), "STATE_LOG_SEEDS={seed}..{}", seed + 1);
    }
}
