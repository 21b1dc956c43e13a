//! Applies every kind of fault to every file of a small store, and repairs that store from an intact
//! copy, as a member of a replicated broker group does.
//!
//! The files are taken from the store's directory, so a new kind of file is tested automatically.
//! The faults are those of Ganesan et al., "Redundancy Does Not Imply Fault Tolerance" (FAST 2017).
//! `file_faults.txt` lists the promises that the store does not keep yet.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use store::{
    Disk, FRAME_HEADER, GetMessageRequest, MessageFilter, MessageStore, RealDisk,
    StoreBackgroundTaskKind, StoreConfig,
};

use crate::common::*;
use crate::corruption::{copy_for, repair_stopped};
use crate::frames::{commit_all, framed, lead};
use crate::power::another_boot;
use crate::unreadable::open_with_repairs;

const MESSAGE_COUNT: usize = 45;
/// The queues and the index are synced after this many messages. The older version of a file is
/// from that moment, and a recovery after a crash replays the later messages.
const SYNCED_COUNT: usize = 30;
const SEGMENT_BYTES: u64 = 4096;
const SECTOR_BYTES: usize = 512;
const PAGE_BYTES: u64 = 4096;
/// Nearly all fields have at least this size, so a bit is flipped in every fourth byte.
const FIELD_BYTES: usize = 4;
const LIGHT_QUEUE: &str = "%LMQ%light";
const TAG: &str = "A";
const TAG_HASH: i64 = b'A' as i64;
const TIME_MS: i64 = 1_700_000_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Log {
    Plain,
    Raft,
}

impl Log {
    fn directory(self) -> &'static str {
        match self {
            Self::Plain => "commitlog",
            Self::Raft => "dledger-n0",
        }
    }
}

/// When a fault occurs. The whole log is synced by then.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Moment {
    Running,
    AfterShutdown,
    AfterKill,
    AfterPowerCut,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    FlipBit { position: usize },
    ZeroSector { position: usize },
    Truncate { len: usize },
    Delete,
    OlderVersion,
    UnreadableFirstPage,
}

impl Fault {
    /// Says whether the fault changes bytes of a file, removes them, or makes them unreadable.
    fn class(self) -> &'static str {
        match self {
            Self::FlipBit { .. } | Self::ZeroSector { .. } => "corrupted",
            Self::Truncate { .. } | Self::Delete | Self::OlderVersion => "incomplete",
            Self::UnreadableFirstPage => "unreadable",
        }
    }
}

/// A disk that cannot read the first page of one file, until that whole page is written again. As in
/// Linux, a write to a part of the page fails too.
#[derive(Default)]
struct BadPageDisk {
    bad_inode: Mutex<Option<u64>>,
}

impl BadPageDisk {
    fn check(&self, file: &fs::File, position: u64, written_len: usize) -> io::Result<()> {
        let mut bad_inode = self.bad_inode.lock().unwrap();
        if bad_inode.is_none() || position >= PAGE_BYTES {
            return Ok(());
        }

        let metadata = file.metadata()?;
        if *bad_inode != Some(metadata.ino()) {
            return Ok(());
        }
        if position == 0 && written_len as u64 >= PAGE_BYTES.min(metadata.len()) {
            *bad_inode = None;
            return Ok(());
        }
        Err(rustix::io::Errno::IO.into())
    }
}

impl Disk for BadPageDisk {
    fn read_at(&self, file: &fs::File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.check(file, position, 0)?;
        RealDisk.read_at(file, buffer, position)
    }

    fn write_at(&self, file: &fs::File, buffers: &[IoSlice<'_>], at: u64) -> io::Result<usize> {
        self.check(file, at, buffers.iter().map(|buffer| buffer.len()).sum())?;
        RealDisk.write_at(file, buffers, at)
    }

    fn sync_data(&self, file: &fs::File) -> io::Result<()> {
        RealDisk.sync_data(file)
    }
}

/// A broken promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Violation {
    RefusesToStart,
    /// Recovery has removed a synced record that the fault had not touched.
    RemovesIntactRecord,
    /// The log lacks synced records and the store does not report it, so the member could be
    /// elected without them.
    LosesRecordsSilently,
    /// A consumer gets a changed, a repeated or an unknown message.
    DeliversWrongMessage,
    SkipsMessage,
    SkipsMessageByTag,
    BlocksConsumer,
    MissesKey,
    /// After the repair, the log differs from the intact copy.
    KeepsCorruptedLog,
}

/// The content of each file of a store, by its relative path.
type Files = BTreeMap<PathBuf, Vec<u8>>;

fn read_files(root: &Path) -> Files {
    let mut files = Files::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else {
                let relative_path = path.strip_prefix(root).unwrap().to_owned();
                files.insert(relative_path, fs::read(path).unwrap());
            }
        }
    }
    files
}

fn write_files(root: &Path, files: &Files) {
    for (relative_path, content) in files {
        let path = root.join(relative_path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

fn config(log: Log, root: &Path) -> StoreConfig {
    let mut config = match log {
        Log::Plain => small(root),
        Log::Raft => framed(root),
    };
    config.segment_size = SEGMENT_BYTES;
    config.max_message_size = 1 << 10;
    config.consume_queue_file_size = 20 * 16;
    config.max_hash_slot_num = 8;
    config.max_index_num = 32;
    config.enable_lmq = true;
    config.spawns_background_threads = false;
    config
}

/// The topic of the message with this number. Each of the two short topics has a single message.
fn topic_of(number: usize) -> &'static str {
    match number {
        10 => "early",
        35 => "late",
        _ if number % 3 == 1 => "second",
        _ => "first",
    }
}

fn is_in_light_queue(number: usize) -> bool {
    number % 10 == 3
}

fn message_body(number: usize) -> Vec<u8> {
    format!("message {number}").into_bytes()
}

/// The bodies of the messages in each queue, by topic.
fn expected_queues() -> BTreeMap<&'static str, Vec<Vec<u8>>> {
    let mut queues = BTreeMap::<_, Vec<_>>::new();
    for number in 0..MESSAGE_COUNT {
        let light_queue = is_in_light_queue(number).then_some(LIGHT_QUEUE);
        for topic in light_queue.into_iter().chain([topic_of(number)]) {
            queues.entry(topic).or_default().push(message_body(number));
        }
    }
    queues
}

/// An intact store, and its files at several moments.
struct Original {
    log: Log,
    store: Arc<MessageStore>,
    records: Vec<Range<u64>>,
    older_files: Files,
    files_after_kill: Files,
    files_after_shutdown: Files,
    _directory: tempfile::TempDir,
}

impl Original {
    fn new(log: Log) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let store = open_at(config(log, root), TestClock::at(TIME_MS));
        if log == Log::Raft {
            lead(&store, 1);
        }

        let append_synced = |number: usize| {
            let message = TestMessage {
                body: &message_body(number),
                key: &format!("key{number}"),
                tag: TAG,
                tags: TAG_HASH,
                lite_queue: is_in_light_queue(number).then_some(LIGHT_QUEUE),
                ..Default::default()
            };
            let appended = append(&store, topic_of(number), 0, &[message]).unwrap();
            store.drive_blocking();
            commit_all(&store);
            store.step(StoreBackgroundTaskKind::Flush);
            appended.phy_offset..appended.end_phy_offset
        };

        let mut records = Vec::from_iter((0..SYNCED_COUNT).map(append_synced));
        store.step(StoreBackgroundTaskKind::Dispatch);
        store.step(StoreBackgroundTaskKind::SyncQueues);
        let older_files = read_files(root);

        records.extend((SYNCED_COUNT..MESSAGE_COUNT).map(append_synced));
        let files_after_kill = read_files(root);
        store.step(StoreBackgroundTaskKind::Dispatch);
        store.shutdown();
        let files_after_shutdown = read_files(root);

        Self {
            log,
            store: open(config(log, root)),
            records,
            older_files,
            files_after_kill,
            files_after_shutdown,
            _directory: directory,
        }
    }

    fn files_at(&self, moment: Moment) -> &Files {
        match moment {
            Moment::Running | Moment::AfterShutdown => &self.files_after_shutdown,
            Moment::AfterKill | Moment::AfterPowerCut => &self.files_after_kill,
        }
    }

    /// Returns the log position at which the file begins, if it is a file of the log.
    fn log_position_of(&self, path: &Path) -> Option<u64> {
        let name = path.strip_prefix(self.log.directory()).ok()?;
        name.to_str()?.parse().ok()
    }

    /// Returns the class of a fault. Two faults at the ends of the log have classes of their own.
    fn class_of(&self, path: &Path, fault: Fault) -> &'static str {
        let log_end = self.store.written_offset();
        match (fault, self.log_position_of(path)) {
            (Fault::Delete, Some(0)) => "oldest-deleted",
            (Fault::UnreadableFirstPage, Some(start)) if start + PAGE_BYTES >= log_end => {
                "unreadable-end"
            }
            _ => fault.class(),
        }
    }

    /// Whether bits are flipped at this position of the log. That is done in the records that are
    /// special for recovery, in their frame headers, and in the padding that follows them.
    fn is_sampled(&self, position: u64) -> bool {
        let starts_file = |record: &Range<u64>| record.start % SEGMENT_BYTES <= FRAME_HEADER as u64;
        let margin = FRAME_HEADER as u64;
        self.records.iter().enumerate().any(|(number, record)| {
            let is_special = [0, 10, 13, SYNCED_COUNT - 1, SYNCED_COUNT, 33, 35].contains(&number)
                || number + 2 >= MESSAGE_COUNT
                || starts_file(record)
                || starts_file(&self.records[number + 1]);
            is_special
                && (record.start.saturating_sub(2 * margin)..record.end + 8).contains(&position)
        })
    }

    fn faults_of(&self, path: &Path, content: &[u8]) -> Vec<Fault> {
        let used_len = content
            .iter()
            .rposition(|byte| *byte != 0)
            .map_or(0, |last| last + 1);
        let log_position = self.log_position_of(path);
        let mut faults = vec![Fault::Delete];

        for position in (FIELD_BYTES - 1..content.len().min(used_len + 20)).step_by(FIELD_BYTES) {
            if log_position.is_none_or(|start| self.is_sampled(start + position as u64)) {
                faults.push(Fault::FlipBit { position });
            }
        }
        let sectors = (0..used_len).step_by(SECTOR_BYTES);
        faults.extend(sectors.map(|position| Fault::ZeroSector { position }));
        if used_len > 0 {
            faults.extend([0, used_len / 2].map(|len| Fault::Truncate { len }));
            faults.push(Fault::UnreadableFirstPage);
        }
        if self
            .older_files
            .get(path)
            .is_some_and(|older| older != content)
        {
            faults.push(Fault::OlderVersion);
        }
        faults
    }

    /// Returns the end of the last record that is unchanged in the store at `root`.
    fn intact_end(&self, root: &Path) -> u64 {
        let is_intact = |record: &&Range<u64>| {
            let file_offset = record.start % SEGMENT_BYTES;
            let name = format!("{:020}", record.start - file_offset);
            let path = Path::new(self.log.directory()).join(name);
            let bytes = file_offset as usize..(file_offset + record.end - record.start) as usize;
            let content = fs::read(root.join(&path)).unwrap_or_default();
            content.get(bytes.clone()) == self.files_after_shutdown[&path].get(bytes)
        };
        self.records
            .iter()
            .rfind(is_intact)
            .map_or(0, |record| record.end)
    }

    /// Applies a fault. The file is changed in place, so that a running store sees the change.
    fn inject(&self, disk: &BadPageDisk, root: &Path, path: &Path, fault: Fault) {
        let Ok(mut content) = fs::read(root.join(path)) else {
            return;
        };
        match fault {
            Fault::FlipBit { position } => {
                if let Some(byte) = content.get_mut(position) {
                    *byte ^= 1 << (position / FIELD_BYTES % 8);
                }
            }
            Fault::ZeroSector { position } => {
                content
                    .iter_mut()
                    .skip(position)
                    .take(SECTOR_BYTES)
                    .for_each(|byte| *byte = 0);
            }
            Fault::Truncate { len } => content.truncate(len),
            Fault::Delete => return fs::remove_file(root.join(path)).unwrap(),
            Fault::OlderVersion => content.clone_from(&self.older_files[path]),
            Fault::UnreadableFirstPage => {
                let inode = fs::metadata(root.join(path)).unwrap().ino();
                *disk.bad_inode.lock().unwrap() = Some(inode);
            }
        }

        let file = fs::OpenOptions::new()
            .write(true)
            .open(root.join(path))
            .unwrap();
        file.write_all_at(&content, 0).unwrap();
        file.set_len(content.len() as u64).unwrap();
    }
}

/// A copy of the original store that has suffered a fault.
struct Victim<'a> {
    original: &'a Original,
    store: Arc<MessageStore>,
    violations: BTreeSet<Violation>,
}

impl<'a> Victim<'a> {
    fn start(original: &'a Original, root: &Path, disk: Arc<dyn Disk>) -> Option<Self> {
        let config = config(original.log, root);

        // A broker whose recovery needs an unreadable block waits until the other member responds.
        let store = open_with_repairs(&config, TIME_MS, &disk, Some(&original.store)).ok()?;

        // The test repairs between two reads, so a read must fail at once instead of waiting.
        store.on_corruption(Box::new(|| {}));
        store.stop_waiting_for_disk();
        Some(Self {
            original,
            store,
            violations: BTreeSet::new(),
        })
    }

    /// Repairs every listed range that the original has a copy of.
    fn repair(&self) {
        self.store.examine_failed_read();
        for _ in 0..MESSAGE_COUNT {
            let listed = self.store.corruption_report().awaiting_repair;
            let Some(first) = listed.first() else {
                break;
            };
            if let Ok(Some(plan)) = self.store.plan_repair(first.range.start) {
                let copy = copy_for(&plan, &self.original.store);
                let _ = self.store.repair(&plan, &copy);
            }
        }
        self.store.step(StoreBackgroundTaskKind::Rebuild);
    }

    /// Copies the part of the log that recovery has removed, as a slave or a follower does.
    /// `intact_end` is the end of the last record that the fault has not touched.
    fn catch_up(&mut self, intact_end: u64) {
        let store = &self.store;
        let source = &self.original.store;
        let end = store.written_offset();
        let knows_of_loss = store.has_lost_synced_records() || store.was_log_replaced();
        if end < source.written_offset() && !knows_of_loss {
            self.violations.insert(Violation::LosesRecordsSilently);
        }
        if end < intact_end {
            self.violations.insert(Violation::RemovesIntactRecord);
        }

        self.repair();
        if store.is_raft_log() {
            crate::frames::copy(source, store);
            commit_all(store);
            self.repair();
            commit_all(store);
            return;
        }
        while store.written_offset() < source.written_offset() {
            let position = store.written_offset();
            let mut bytes = Vec::new();
            source.read_range(position, usize::MAX, &mut bytes).unwrap();
            store.append_raw(position, &bytes).unwrap();
            store.drive_blocking();
        }
    }

    /// Reads a queue like a consumer that never stops, while repairs go on.
    fn consume(&mut self, topic: &str, filter: MessageFilter<'_>, expected: &[Vec<u8>]) {
        let mut received = Vec::new();
        let mut offset = 0;
        for _ in 0..MESSAGE_COUNT {
            let request = GetMessageRequest {
                filter,
                ..request(topic, 0, offset, 32)
            };
            let (result, bytes, _) = get(&self.store, &request);
            received.extend(records(&bytes).into_iter().map(|r| body(r).to_vec()));
            offset = result.next_begin_offset;
            if offset >= expected.len() as i64 {
                break;
            }
            self.repair();
        }

        let mut remaining = expected.iter();
        let is_subsequence = received
            .iter()
            .all(|body| remaining.any(|other| other == body));
        let violation = if !is_subsequence || offset > expected.len() as i64 {
            Violation::DeliversWrongMessage
        } else if offset < expected.len() as i64 {
            Violation::BlocksConsumer
        } else if received.len() == expected.len() {
            return;
        } else if matches!(filter, MessageFilter::All) {
            Violation::SkipsMessage
        } else {
            Violation::SkipsMessageByTag
        };
        self.violations.insert(violation);
    }

    /// Checks all promises. Consumers read before the scrubber has run, and the rest is checked
    /// afterwards.
    fn check(mut self) -> BTreeSet<Violation> {
        for (topic, expected) in expected_queues() {
            self.consume(topic, MessageFilter::All, &expected);
        }

        let mut remaining = self.store.begin_scrub();
        while !remaining.is_empty() {
            let _ = self.store.scrub(&mut remaining, SEGMENT_BYTES);
            self.repair();
        }
        if !self.violations.contains(&Violation::SkipsMessage) {
            for (topic, expected) in expected_queues() {
                self.consume(topic, MessageFilter::Tags(&[TAG_HASH]), &expected);
            }
        }
        if !(0..MESSAGE_COUNT).all(|number| self.finds_by_key(number)) {
            self.violations.insert(Violation::MissesKey);
        }
        if log_bytes(&self.store) != log_bytes(&self.original.store) {
            self.violations.insert(Violation::KeepsCorruptedLog);
        }
        self.violations
    }

    fn finds_by_key(&self, number: usize) -> bool {
        let key = format!("key{number}");
        let result = self.store.query(topic_of(number), &key, 32, 0, i64::MAX);
        let is_wanted = |record: &bytes::Bytes| body(record) == message_body(number);
        result.is_ok_and(|result| result.records.iter().any(is_wanted))
    }
}

/// Returns the records of the log, without the unused bytes of its padding.
fn log_bytes(store: &MessageStore) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for (start, end) in store.record_ranges(0, store.written_offset()).ok()? {
        store
            .read_range(start, (end - start) as usize, &mut bytes)
            .ok()?;
    }
    Some(bytes)
}

/// One fault in one file.
#[derive(Clone, Copy, Debug)]
struct Case<'a> {
    moment: Moment,
    path: &'a Path,
    fault: Fault,
    /// Whether the member with the intact copy responds only after the store has started.
    starts_alone: bool,
}

/// Returns the violations, and whether the log was repaired before its recovery.
fn run_case(original: &Original, case: Case<'_>) -> (BTreeSet<Violation>, bool) {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    write_files(root, original.files_at(case.moment));
    if case.moment == Moment::AfterPowerCut {
        another_boot(root);
    }

    let bad_disk = Arc::new(BadPageDisk::default());
    let disk: Arc<dyn Disk> = bad_disk.clone();
    if case.moment != Moment::Running {
        original.inject(&bad_disk, root, case.path, case.fault);
    }
    let intact_end = original.intact_end(root);

    let is_repaired_early = !case.starts_alone
        && repair_stopped(&config(original.log, root), &disk, &original.store) > 0;
    let Some(mut victim) = Victim::start(original, root, disk) else {
        let violations = BTreeSet::from([Violation::RefusesToStart]);
        return (violations, is_repaired_early);
    };
    if case.moment == Moment::Running {
        original.inject(&bad_disk, root, case.path, case.fault);
    }

    victim.catch_up(intact_end);
    (victim.check(), is_repaired_early)
}

/// Returns the path of a file without the parts that differ among the files of one kind.
fn kind_of(path: &Path) -> String {
    let name = path.file_name().unwrap().to_str().unwrap();
    let top = path.iter().next().unwrap().to_str().unwrap();
    if name == top {
        return name.to_owned();
    }

    match name.trim_start_matches(|c: char| c.is_ascii_digit()) {
        "" => top.to_owned(),
        rest => format!("{top}/{rest}"),
    }
}

/// Returns the rows of `file_faults.txt` for this log and moment, with one violation in each.
fn known_violations(log: Log, moment: Moment) -> BTreeSet<String> {
    let lists = |column: &str, name: String| column == "*" || column.split(',').any(|s| s == name);
    let mut violations = BTreeSet::new();

    for line in include_str!("file_faults.txt").lines() {
        let columns = Vec::from_iter(line.split_whitespace());
        if let [logs, moments, file, class, ref names @ ..] = columns[..]
            && lists(logs, format!("{log:?}"))
            && lists(moments, format!("{moment:?}"))
        {
            violations.extend(names.iter().map(|name| format!("{file} {class} {name}")));
        }
    }
    violations
}

fn check_all_faults(log: Log, moment: Moment) {
    let original = Original::new(log);
    let mut examples = BTreeMap::new();
    for (path, content) in original.files_at(moment) {
        for fault in original.faults_of(path, content) {
            for (starts_alone, suffix) in [(false, ""), (true, "-alone")] {
                let case = Case {
                    moment,
                    path,
                    fault,
                    starts_alone,
                };
                // The test's output is shown only after a failure.
                println!("{case:?}");

                let (violations, is_repaired_early) = run_case(&original, case);
                for violation in violations {
                    let class = original.class_of(path, fault);
                    let row = format!("{} {class}{suffix} {violation:?}", kind_of(path));
                    let example = || format!("{fault:?} in {}", path.display());
                    examples.entry(row).or_insert_with(example);
                }

                // Starting alone makes a difference only if a copy was used. A dledger member waits
                // for that copy.
                if !is_repaired_early || log == Log::Raft {
                    break;
                }
            }
        }
    }

    let known_rows = known_violations(log, moment);
    let new = Vec::from_iter(
        examples
            .iter()
            .filter(|(row, _)| !known_rows.contains(*row)),
    );
    let fixed = Vec::from_iter(known_rows.iter().filter(|row| !examples.contains_key(*row)));
    assert!(
        new.is_empty() && fixed.is_empty(),
        "new violations: {new:?}\nremove from file_faults.txt: {fixed:?}"
    );
}

macro_rules! fault_tests {
    ($($name:ident: $log:ident, $moment:ident;)*) => {
        $(#[test]
        fn $name() {
            check_all_faults(Log::$log, Moment::$moment);
        })*
    };
}

fault_tests! {
    a_running_store_survives_every_fault_of_a_file: Plain, Running;
    a_stopped_store_survives_every_fault_of_a_file: Plain, AfterShutdown;
    a_killed_store_survives_every_fault_of_a_file: Plain, AfterKill;
    a_store_survives_every_fault_of_a_file_after_a_power_cut: Plain, AfterPowerCut;
    a_running_raft_store_survives_every_fault_of_a_file: Raft, Running;
    a_stopped_raft_store_survives_every_fault_of_a_file: Raft, AfterShutdown;
    a_killed_raft_store_survives_every_fault_of_a_file: Raft, AfterKill;
    a_raft_store_survives_every_fault_of_a_file_after_a_power_cut: Raft, AfterPowerCut;
}
