//! Notices corruption when the index is used, and remembers it until the index is rebuilt.
//!
//! Apache's format has no checksums. But missing, zeroed and unreadable blocks contradict the rest
//! of their file: the header counts the used hash slots, and all entries of a chain belong to one
//! slot. The operations of an [`IndexFile`] report such a contradiction as `InvalidData`.
//!
//! A corrupted index fails all queries, and ignores new keys and truncations. An empty file next
//! to its directory keeps it in that state after a restart.

use std::error::Error;

use super::*;
use crate::error::{error_chain, is_device_error};
use crate::fs::bad_block::probe;
use crate::fs::disk::create_empty;
use crate::fs::slot_file::sync_parent_dir;

/// The number of pages, or of entries, that are read at once to check a whole part of a file.
const PAGES_PER_READ: usize = 64;
const ENTRIES_PER_READ: i32 = 4096;

pub(super) fn corruption(cause: impl Into<Box<dyn Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause)
}

pub(super) fn is_corruption(error: &StoreError) -> bool {
    matches!(error, StoreError::Io { source, .. } if source.kind() == io::ErrorKind::InvalidData)
}

/// Whether the disk has reported `error`, even if [`IndexFile::read_exact`] took it for corruption.
fn is_reported_by_disk(error: &StoreError) -> bool {
    let StoreError::Io { source, .. } = error else {
        return false;
    };
    let cause = source.get_ref().and_then(|cause| cause.downcast_ref());
    is_device_error(cause.unwrap_or(source))
}

/// Returns the path of the file that marks the index in `dir` as corrupted. It is not within `dir`,
/// because Apache's broker takes every file there for an index file.
pub(super) fn marker_path(dir: &Path) -> PathBuf {
    dir.with_extension("corrupted")
}

/// Counts the hash slots in `bytes` that have an entry.
pub(super) fn count_used_slots(bytes: &[u8]) -> usize {
    let count_in_page = |page: &[u8]| {
        if *page == [0; PAGE] {
            return 0;
        }
        let (slots, _) = page.as_chunks::<4>();
        slots.iter().filter(|slot| **slot != [0; 4]).count()
    };
    bytes.chunks(PAGE).map(count_in_page).sum()
}

impl IndexEntry {
    pub(super) fn is_zeroed(&self) -> bool {
        self.key_hash == 0 && self.phy_offset == 0
    }
}

impl IndexFile {
    /// Fills `buffer` from the file. A file that is too short, or fails twice, is corrupted.
    pub(super) fn read_exact(&self, buffer: &mut [u8], position: u64) -> io::Result<()> {
        let result = match self.disk.read_at(&self.file, buffer, position) {
            Err(error) if is_device_error(&error) => {
                self.disk.read_at(&self.file, buffer, position)
            }
            result => result,
        };
        match result {
            Ok(len) if len == buffer.len() => Ok(()),
            Ok(_) => Err(corruption("the file has lost its end")),
            Err(error) if is_device_error(&error) => Err(corruption(error)),
            Err(error) => Err(error),
        }
    }

    /// Reads a page of hash slots from the file.
    pub(super) fn read_slot_page(&self, page_index: usize) -> io::Result<Box<[u8; PAGE]>> {
        let start = page_index * PAGE;
        let len = PAGE.min(self.layout.hash_slots as usize * 4 - start);
        let mut bytes = Box::new([0; PAGE]);
        self.read_exact(&mut bytes[..len], HEADER + start as u64)?;
        Ok(bytes)
    }

    /// Checks that a page from [`Self::read_slot_page`] has not lost any slot. The first call for a
    /// file that an earlier process has written reads all its slots.
    pub(super) fn check_slot_page(&self, page_index: usize, bytes: &[u8]) -> io::Result<()> {
        let counts = match self.used_slots_by_page.get() {
            Some(counts) => counts,
            None => {
                let stored_counts = self.read_used_slots_by_page()?;
                let total: i64 = stored_counts.iter().copied().map(i64::from).sum();
                if total < i64::from(self.header.hash_slot_count) {
                    return Err(corruption(
                        "the header counts more hash slots than are used",
                    ));
                }
                self.used_slots_by_page.get_or_init(|| stored_counts)
            }
        };

        let expected_count = usize::from(counts[page_index]);
        if expected_count > 0 && count_used_slots(bytes) < expected_count {
            return Err(corruption("hash slots read as zeros"));
        }
        Ok(())
    }

    fn read_used_slots_by_page(&self) -> io::Result<Vec<u16>> {
        let table_len = self.layout.hash_slots as usize * 4;
        let mut buffer = vec![0; table_len.min(PAGES_PER_READ * PAGE)];
        let mut counts = Vec::with_capacity(self.layout.slot_page_count());

        for start in (0..table_len).step_by(PAGES_PER_READ * PAGE) {
            let pages = &mut buffer[..(table_len - start).min(PAGES_PER_READ * PAGE)];
            self.read_exact(pages, HEADER + start as u64)?;
            counts.extend(pages.chunks(PAGE).map(|page| count_used_slots(page) as u16));
        }
        Ok(counts)
    }

    /// Checks the entry with this `number`, to which the chain of `key_hash` has led `search`.
    pub(super) fn check_chain_entry(
        &self,
        number: i32,
        entry: &IndexEntry,
        key_hash: i32,
        search: &mut IndexSearch,
    ) -> io::Result<()> {
        let slot_of = |hash: i32| hash as u32 % self.layout.hash_slots;
        let positions = self.header.begin_phy_offset..=self.header.end_phy_offset;
        let is_plausible = slot_of(entry.key_hash) == slot_of(key_hash)
            && positions.contains(&entry.phy_offset)
            && (0..number).contains(&entry.previous_entry_in_slot)
            && !entry.is_zeroed();

        // A zeroed block can begin within an entry, which then seems to end its chain.
        let may_have_lost_link = entry.previous_entry_in_slot == 0
            && number + 1 < self.first_unwritten_entry_number
            && self.entry(number + 1, search)?.is_zeroed();
        if !is_plausible || may_have_lost_link {
            return Err(corruption(format!("entry {number} is invalid")));
        }
        Ok(())
    }

    /// Checks that the parts of the file that the next write changes can be read. The kernel reads a
    /// page before it changes a part of that page.
    fn check_writable_parts(&self) -> io::Result<()> {
        let last_written_entry = self.layout.entry_at(self.first_unwritten_entry_number - 1);
        self.read_exact(&mut [0; HEADER as usize], 0)?;
        self.read_exact(&mut [0; ENTRY], last_written_entry)?;
        self.read_used_slots_by_page().map(drop)
    }

    /// Checks that all written entries can be read, and are in the order of the log.
    fn check_entry_order(&self) -> io::Result<()> {
        let end_number = self.first_unwritten_entry_number;
        let mut last_phy_offset = self.header.begin_phy_offset;
        let mut bytes = Vec::new();

        for first_number in (FIRST_ENTRY_NUMBER..end_number).step_by(ENTRIES_PER_READ as usize) {
            let count = ENTRIES_PER_READ.min(end_number - first_number);
            bytes.resize(count as usize * ENTRY, 0);
            self.read_exact(&mut bytes, self.layout.entry_at(first_number))?;

            for entry in bytes.chunks(ENTRY).filter_map(IndexEntry::decode) {
                if entry.phy_offset < last_phy_offset || entry.is_zeroed() {
                    return Err(corruption("the entries are out of order"));
                }
                last_phy_offset = entry.phy_offset;
            }
        }
        Ok(())
    }
}

impl IndexService {
    /// Whether the index awaits its rebuild.
    pub(crate) fn is_corrupted(&self) -> bool {
        self.is_corrupted.load(Ordering::Acquire)
    }

    /// Counts how often entries were removed or replaced. A reader that holds no lock can mistake
    /// such a change for corruption.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Marks the index as corrupted, unless it has changed since `generation`. Fails if the disk
    /// does not work.
    pub(crate) fn report_corruption(
        &self,
        generation: u64,
        cause: &StoreError,
    ) -> Result<(), StoreError> {
        let _files = self.files.lock();
        if self.generation() != generation {
            return Ok(());
        }
        self.mark_corrupted(cause)
    }

    /// Marks the index as corrupted. The caller must hold the lock of the files.
    pub(super) fn mark_corrupted(&self, cause: &StoreError) -> Result<(), StoreError> {
        if self.is_corrupted() {
            return Ok(());
        }

        // An outage of the whole disk must not cause a rebuild.
        if is_reported_by_disk(cause) {
            probe(&*self.disk, &self.dir).map_err(|e| StoreError::io("write", &self.dir, e))?;
        }

        let path = marker_path(&self.dir);
        create_empty(&*self.disk, &path)
            .and_then(|_marker| sync_parent_dir(&*self.disk, &path))
            .map_err(|error| StoreError::io("create", &path, error))?;

        tracing::error!(error = error_chain(cause), "the key index is corrupted");
        self.is_corrupted.store(true, Ordering::Release);
        Ok(())
    }

    /// Records that all files were removed or replaced. The caller must hold the lock of the files.
    pub(super) fn forget_former_files(&self) {
        self.generation.fetch_add(1, Ordering::AcqRel);
        if self.is_corrupted.swap(false, Ordering::AcqRel) {
            // If the file stays, the next start only rebuilds the index again.
            let _ = self.disk.remove_file(&marker_path(&self.dir));
        }
    }

    /// Handles the failure of a change to `files`. If corruption is the cause, marks the index and
    /// succeeds, because a retry would keep the store from accepting messages forever.
    #[cold]
    pub(super) fn absorb_corruption(
        &self,
        files: &IndexFileSet,
        error: StoreError,
    ) -> Result<(), StoreError> {
        let has_unreadable_block = || {
            let mut active = files.active.iter();
            active.any(|file| file.check_writable_parts().is_err())
        };
        if is_corruption(&error) || (error.is_device_error() && has_unreadable_block()) {
            return self.mark_corrupted(&error);
        }
        Err(error)
    }

    /// Checks the file that [`Self::truncate_to`] has to shorten. That function would take a zeroed
    /// entry for the end of the file, and could not get past an unreadable one.
    pub(crate) fn prepare_truncation(&self, position: u64) -> Result<(), StoreError> {
        let generation = self.generation();
        let is_affected = |file: &IndexFile| file.header.end_phy_offset >= position as i64;
        let Some((file, _)) = self.view_of_oldest_file(is_affected) else {
            return Ok(());
        };

        let result = file
            .check_writable_parts()
            .and_then(|()| file.check_entry_order())
            .map_err(|error| StoreError::io("read", &file.path, error));
        match result {
            Err(error) if is_corruption(&error) => self.report_corruption(generation, &error),
            result => result,
        }
    }
}
