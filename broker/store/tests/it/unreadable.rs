//! Makes pages of the log unreadable. A bad page is repaired or given up, but a temporary error or a
//! failing disk must lose nothing.

use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Mutex};

use store::{Disk, MessageStore, RealDisk, RepairOutcome, StoppedLog, StoreConfig, StoreError};

use crate::common::*;
use crate::corruption::{Member, all_bodies, consume, copy_for, message_body, next_plan};

const PAGE_BYTES: u64 = 4096;
const TIME_MS: i64 = 1_000;

/// Opens a store as a broker does. An unreadable block that recovery needs is repaired from `other`.
/// Without another member, it is given up, as an administrator would do.
pub(crate) fn open_with_repairs(
    config: &StoreConfig,
    time_ms: i64,
    disk: &Arc<dyn Disk>,
    other: Option<&MessageStore>,
) -> Result<Arc<MessageStore>, StoreError> {
    let open = || try_open(config.clone(), TestClock::at(time_ms), Arc::clone(disk));
    let failed_read = match open() {
        Err(StoreError::UnreadableLog { failed_read, .. }) => failed_read,
        result => return result,
    };

    if let Some(log) = StoppedLog::open_unreadable(config, disk, failed_read.clone())?
        && let Some(plan) = log.plan_for_failed_read(failed_read)
    {
        match other {
            Some(other) => drop(log.repair(&plan, &copy_for(&plan, other))?),
            None => log.give_up_unreadable(&plan)?,
        }
    }
    open()
}

/// A disk that cannot read some pages of the log, until they are written as a whole.
#[derive(Default)]
struct BadPagesDisk {
    /// The inode of each page's file, and the page's position in that file.
    pages: Mutex<Vec<(u64, u64)>>,
}

impl BadPagesDisk {
    /// Makes the pages unreadable that overlap this range of the member's log.
    fn with(member: &Member, range: Range<u64>) -> Arc<Self> {
        let disk = Arc::new(Self::default());
        disk.spoil(member, range);
        disk
    }

    fn spoil(&self, member: &Member, range: Range<u64>) {
        for position in (page_of(range.start).start..range.end).step_by(PAGE_BYTES as usize) {
            let file_offset = position % member.config.segment_size;
            let name = format!("{:020}", position - file_offset);
            let metadata = fs::metadata(member.first_log_file().with_file_name(name)).unwrap();
            self.pages
                .lock()
                .unwrap()
                .push((metadata.ino(), file_offset));
        }
    }

    fn heal(&self) {
        self.pages.lock().unwrap().clear();
    }
}

impl Disk for BadPagesDisk {
    fn read_at(&self, file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let inode = file.metadata()?.ino();
        let page_starts = page_of(position).start..position + buffer.len() as u64;
        let is_hit = |(other, start): &(u64, u64)| *other == inode && page_starts.contains(start);
        if self.pages.lock().unwrap().iter().any(is_hit) {
            return Err(rustix::io::Errno::IO.into());
        }
        RealDisk.read_at(file, buffer, position)
    }

    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], at: u64) -> io::Result<usize> {
        let inode = file.metadata()?.ino();
        let written_len = RealDisk.write_at(file, buffers, at)?;
        self.pages.lock().unwrap().retain(|(other, start)| {
            *other != inode || *start < at || start + PAGE_BYTES > at + written_len as u64
        });
        Ok(written_len)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        RealDisk.sync_data(file)
    }
}

fn page_of(position: u64) -> Range<u64> {
    let start = position - position % PAGE_BYTES;
    start..start + PAGE_BYTES
}

fn last_page(member: &Member) -> Range<u64> {
    page_of(member.records.last().unwrap().end - 1)
}

fn bodies_outside(member: &Member, page: &Range<u64>) -> Vec<Vec<u8>> {
    let records = (0..).zip(&member.records);
    let kept = records.filter(|(_, record)| record.end <= page.start || page.end <= record.start);
    kept.map(|(index, _)| message_body(index)).collect()
}

fn open_on(member: &Member, disk: &Arc<BadPagesDisk>) -> Result<Arc<MessageStore>, StoreError> {
    try_open(member.config.clone(), TestClock::at(TIME_MS), disk.clone())
}

/// Starts the member, makes the last page of its log unreadable, and lists that page for repair.
fn start_with_bad_last_page(member: &Member) -> (Arc<MessageStore>, Arc<BadPagesDisk>) {
    let disk = Arc::default();
    let store = open_on(member, &disk).unwrap();
    store.on_corruption(Box::new(|| {}));
    disk.spoil(member, last_page(member));

    assert!(
        store
            .record_at(member.records.last().unwrap().start)
            .is_err()
    );
    assert!(store.has_awaited_repair_since(0));
    (store, disk)
}

#[test]
fn recovery_removes_nothing_if_a_read_fails_for_a_while() {
    for is_raft in [false, true] {
        let member = Member::new(is_raft, TIME_MS);
        let disk = BadPagesDisk::with(&member, last_page(&member));
        let Err(StoreError::UnreadableLog { failed_read, .. }) = open_on(&member, &disk) else {
            panic!("the store starts, or fails with another error");
        };

        // Not even an administrator gives up a page that has become readable.
        let any_disk: Arc<dyn Disk> = disk.clone();
        let log = StoppedLog::open_unreadable(&member.config, &any_disk, failed_read.clone());
        let log = log.unwrap().unwrap();
        let plan = log.plan_for_failed_read(failed_read).unwrap();
        disk.heal();
        assert!(log.give_up_unreadable(&plan).is_err());
        drop(log);

        assert_eq!(consume(&member.start()), all_bodies());
    }
}

#[test]
fn nothing_is_given_up_on_a_disk_that_fails_as_a_whole() {
    let member = Member::new(false, TIME_MS);
    let whole_log = 0..last_page(&member).end;

    let disk: Arc<dyn Disk> = BadPagesDisk::with(&member, whole_log.clone());
    assert!(open_with_repairs(&member.config, TIME_MS, &disk, None).is_err());

    let disk = Arc::default();
    let store = open_on(&member, &disk).unwrap();
    store.on_corruption(Box::new(|| {}));
    disk.spoil(&member, whole_log);
    for record in &member.records {
        assert!(store.record_at(record.start).is_err());
        assert!(!store.has_awaited_repair_since(0));
    }

    disk.heal();
    assert_eq!(consume(&store), all_bodies());
}

#[test]
fn an_administrator_who_gives_up_the_last_page_at_startup_loses_only_its_records() {
    let member = Member::new(false, TIME_MS);
    let page = last_page(&member);
    let disk: Arc<dyn Disk> = BadPagesDisk::with(&member, page.clone());

    let store = open_with_repairs(&member.config, TIME_MS, &disk, None).unwrap();
    assert!(store.has_lost_synced_records());
    assert_eq!(bodies(&store, "t", 0, 0), bodies_outside(&member, &page));
}

#[test]
fn a_member_whose_last_page_is_repaired_at_startup_may_have_lost_later_records() {
    let [member, other_member] = [(); 2].map(|()| Member::new(false, TIME_MS));
    let disk: Arc<dyn Disk> = BadPagesDisk::with(&member, last_page(&member));

    let other = other_member.start();
    let store = open_with_repairs(&member.config, TIME_MS, &disk, Some(&other)).unwrap();
    assert!(store.has_lost_synced_records());
    assert_eq!(consume(&store), all_bodies());
}

#[test]
fn an_unreadable_page_after_the_end_of_the_log_needs_no_copy() {
    let member = Member::new(false, TIME_MS);
    let disk: Arc<dyn Disk> = BadPagesDisk::with(&member, page_of(last_page(&member).end));

    let store = open_with_repairs(&member.config, TIME_MS, &disk, None).unwrap();
    assert!(!store.has_lost_synced_records());
    assert_eq!(consume(&store), all_bodies());
}

#[test]
fn an_unreadable_last_page_takes_no_record_from_another_history() {
    let member = Member::new(false, TIME_MS);
    let (store, _) = start_with_bad_last_page(&member);
    let plan = next_plan(&store).unwrap();

    let other_member = Member::new(false, 2 * TIME_MS);
    let mut copy = copy_for(&plan, &other_member.start());
    assert_eq!(
        store.repair(&plan, &copy).unwrap(),
        RepairOutcome::NoIntactCopy
    );
    copy.preceding.clear();
    assert_eq!(
        store.repair(&plan, &copy).unwrap(),
        RepairOutcome::Undecided
    );

    store.give_up(&plan).unwrap();
    assert_eq!(
        consume(&store),
        bodies_outside(&member, &last_page(&member))
    );
}

#[test]
fn the_repair_of_the_last_page_erases_no_record_that_was_written_meanwhile() {
    let [member, other_member] = [(); 2].map(|()| Member::new(false, TIME_MS));
    let other = other_member.start();
    let (store, disk) = start_with_bad_last_page(&member);
    let plan = next_plan(&store).unwrap();

    let new_record = put(&store, "new", 0, b"new");
    assert!(last_page(&member).contains(&new_record.phy_offset));
    assert!(store.repair(&plan, &copy_for(&plan, &other)).is_err());

    disk.heal();
    store.shutdown();
    drop(store);
    assert_eq!(bodies(&member.start(), "new", 0, 0), [b"new"]);
}

#[test]
fn a_queue_whose_last_record_is_unreadable_is_loaded() {
    let member = Member::new(false, TIME_MS);
    let disk = Arc::default();
    let store = open_on(&member, &disk).unwrap();
    disk.spoil(&member, last_page(&member));

    let end_offset = member.records.len() as i64;
    assert_eq!(store.offset_range("t", 0).unwrap(), (0, end_offset));
}
