//! The journal of the light queues: a single sequence of entries that is split into files. Each
//! file is named after the journal position at which it starts. The newest entries are also kept in
//! memory.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use runtime::descriptors::{LongLivedFile, retry_on_shortage};
use runtime::sync::{Mutex, RwLock};

use super::entry::{JournalEntry, MAX_ENTRY};
use crate::commit_log::segment::{file_name, numbered_files};
use crate::consume_queue::remove_directory;
use crate::error::StoreError;
use crate::fs::disk::{Disk, create_empty, open_existing, open_read_only, write_all_at};

/// The number of journal bytes that stay in memory after they have been written to a file.
/// Consumers that are not far behind then need not read from disk. This size is enough for about
/// 45,000 messages.
const RETAINED_BYTES: usize = 4 << 20;
/// The number of bytes that a scan of the journal reads at a time.
const SCAN_BYTES: usize = 256 << 10;

pub(super) struct LightQueueJournal {
    pub(super) dir: PathBuf,
    pub(super) disk: Arc<dyn Disk>,
    /// A file that has reached this size gets no more entries.
    pub(super) file_size: u64,
    /// The mutex is held while files are written, synced, truncated or deleted. Lock it before
    /// [`Self::files_by_start_position`] and [`Self::tail`].
    watermarks: Mutex<JournalWatermarks>,
    files_by_start_position: RwLock<BTreeMap<u64, Arc<LongLivedFile>>>,
    tail: Mutex<JournalTail>,
}

#[derive(Default)]
struct JournalWatermarks {
    written_position: u64,
    synced_position: u64,
}

#[derive(Default)]
struct JournalTail {
    /// The journal position of the first byte in [`Self::bytes`]. It is never greater than
    /// [`JournalWatermarks::written_position`].
    start_position: u64,
    bytes: Vec<u8>,
}

impl JournalTail {
    fn end(&self) -> u64 {
        self.start_position + self.bytes.len() as u64
    }
}

impl LightQueueJournal {
    /// Opens the journal's files up to the first gap between two files, and deletes the files after
    /// that gap. The caller must then [cut](Self::cut) the journal after its last valid entry.
    ///
    /// `dir` need not exist: it is created when the first file is written.
    pub(super) fn open(dir: PathBuf, file_size: u64, disk: Arc<dyn Disk>) -> io::Result<Self> {
        // Each file is named after the journal position at which it starts. So there is a gap if a
        // file does not start where the previous file ends.
        let mut files = BTreeMap::new();
        let mut previous_end = None;
        for file_start in numbered_files(&*disk, &dir)? {
            let path = dir.join(file_name(file_start));
            if previous_end.is_some_and(|previous_end| previous_end != file_start) {
                disk.remove_file(&path)?;
                continue;
            }
            let file = open_existing(&*disk, &path)?;
            previous_end = Some(file_start.saturating_add(disk.file_len(&file)?));
            files.insert(file_start, Arc::new(LongLivedFile::from(file)));
        }

        let end = previous_end.unwrap_or(0);
        Ok(Self {
            dir,
            disk,
            file_size,
            watermarks: Mutex::new(JournalWatermarks {
                written_position: end,
                synced_position: 0,
            }),
            files_by_start_position: RwLock::new(files),
            tail: Mutex::new(JournalTail {
                start_position: end,
                bytes: Vec::new(),
            }),
        })
    }

    pub(super) fn error(&self, action: &'static str) -> impl Fn(io::Error) -> StoreError {
        move |error| StoreError::io(action, &self.dir, error)
    }

    pub(super) fn sync_error(&self) -> impl Fn(io::Error) -> StoreError {
        move |error| StoreError::sync(&self.dir, error)
    }

    pub(super) fn has_files(&self) -> bool {
        !self.files_by_start_position.read().is_empty()
    }

    /// Returns the path of the marker, an empty file next to the journal's directory. The marker
    /// shows that a journal has existed.
    fn marker(&self) -> PathBuf {
        self.dir.with_extension("used")
    }

    /// Returns true if a journal once existed, but something other than the broker has deleted all
    /// its files.
    pub(super) fn is_lost(&self) -> Result<bool, StoreError> {
        if self.has_files() {
            return Ok(false);
        }
        self.disk
            .exists(&self.marker())
            .map_err(self.error("look at"))
    }

    pub(super) fn start(&self) -> u64 {
        self.files_by_start_position
            .read()
            .keys()
            .next()
            .map_or(0, |base| *base)
    }

    pub(super) fn end(&self) -> u64 {
        self.tail.lock().end()
    }

    /// Adds an entry in memory and returns its position.
    pub(super) fn append(&self, entry: &JournalEntry<'_>) -> u64 {
        let mut tail = self.tail.lock();
        let position = tail.end();
        entry.encode(&mut tail.bytes);
        position
    }

    /// Copies the journal's bytes at `position` from memory into `buffer`. Returns the number of
    /// bytes copied, or `None` if `position` is no longer in memory.
    pub(super) fn read_from_memory(&self, position: u64, buffer: &mut [u8]) -> Option<usize> {
        let tail = self.tail.lock();
        let from = usize::try_from(position.checked_sub(tail.start_position)?).ok()?;
        let bytes = tail.bytes.get(from..).unwrap_or_default();
        let n = bytes.len().min(buffer.len());
        buffer[..n].copy_from_slice(&bytes[..n]);
        Some(n)
    }

    /// Reads the journal's bytes at `position` into `buffer`, from memory or from a single file.
    /// Returns the number of bytes read, which is 0 if the file has been deleted.
    pub(super) fn read(&self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(n) = self.read_from_memory(position, buffer) {
            return Ok(n);
        }
        let files = self.files_by_start_position.read();
        let Some((&base, file)) = files.range(..=position).next_back() else {
            return Ok(0);
        };
        let file = Arc::clone(file);
        drop(files);
        self.disk.read_at(&file, buffer, position - base)
    }

    /// Writes the new entries to the files, but only if the in-memory tail has grown too large.
    pub(super) fn write_if_large(&self) -> Result<(), StoreError> {
        if self.tail.lock().bytes.len() < 2 * RETAINED_BYTES {
            return Ok(());
        }
        self.write()
    }

    /// Writes the new entries from memory to the files.
    pub(super) fn write(&self) -> Result<(), StoreError> {
        let mut watermarks = self.watermarks.lock();
        let from = watermarks.written_position;
        let mut bytes = vec![0; (self.end() - from) as usize];
        if bytes.is_empty() {
            return Ok(());
        }

        let (base, file) = self.file_for(from)?;
        self.read_from_memory(from, &mut bytes);
        if let Err(error) = write_all_at(&*self.disk, &file, &bytes, from - base) {
            return Err(self.error("write")(error));
        }
        watermarks.written_position += bytes.len() as u64;

        // Remove written bytes from the in-memory tail only in large steps, because each removal
        // moves all the remaining bytes.
        let mut tail = self.tail.lock();
        let excess_len = ((watermarks.written_position - tail.start_position) as usize)
            .saturating_sub(RETAINED_BYTES);
        if excess_len > RETAINED_BYTES / 4 {
            tail.bytes.drain(..excess_len);
            tail.bytes.shrink_to(4 * RETAINED_BYTES);
            tail.start_position += excess_len as u64;
        }
        Ok(())
    }

    /// Returns the file to which the entries from `position` on are written, together with the
    /// journal position at which that file starts. Creates a new file if the last file is full.
    fn file_for(&self, position: u64) -> Result<(u64, Arc<LongLivedFile>), StoreError> {
        if let Some((base, file)) = self.files_by_start_position.read().last_key_value()
            && position - base < self.file_size
        {
            return Ok((*base, Arc::clone(file)));
        }

        let file = create_empty(&*self.disk, &self.marker())
            .and_then(|_marker| self.disk.create_dir_all(&self.dir))
            .and_then(|()| create_empty(&*self.disk, &self.dir.join(file_name(position))))
            .map_err(self.error("create"))?;
        self.sync_directory()?;

        let file = Arc::new(LongLivedFile::from(file));
        self.files_by_start_position
            .write()
            .insert(position, Arc::clone(&file));
        Ok((position, file))
    }

    pub(super) fn sync_directory(&self) -> Result<(), StoreError> {
        let directory = open_read_only(&*self.disk, &self.dir).map_err(self.error("open"))?;
        self.disk.sync_data(&directory).map_err(self.sync_error())
    }

    /// Makes everything written so far durable.
    pub(super) fn sync(&self) -> Result<(), StoreError> {
        let mut watermarks = self.watermarks.lock();
        let files = self.files_by_start_position.read().clone();

        // Sync the files from the newest to the oldest. Stop at the first file that is already
        // synced.
        let mut end = watermarks.written_position;
        for (base, file) in files.iter().rev() {
            if end <= watermarks.synced_position {
                break;
            }
            self.disk.sync_data(file).map_err(self.sync_error())?;
            end = *base;
        }
        watermarks.synced_position = watermarks.written_position;
        Ok(())
    }

    /// Durably removes the entries from `position` on, so that they cannot reappear after a power
    /// cut.
    pub(super) fn cut(&self, position: u64) -> Result<(), StoreError> {
        let mut watermarks = self.watermarks.lock();

        // Delete the files that start past `position`, newest first, so that a crash leaves no gap.
        let removed_files = self
            .files_by_start_position
            .write()
            .split_off(&(position + 1));
        for file_start in removed_files.keys().rev() {
            self.disk
                .remove_file(&self.dir.join(file_name(*file_start)))
                .map_err(self.error("remove"))?;
            retry_on_shortage(|| self.sync_directory())?;
        }

        watermarks.written_position = watermarks.written_position.min(position);
        watermarks.synced_position = watermarks.synced_position.min(position);

        // Shorten the last remaining file. Check its real length, because a failed write may have
        // left bytes past `written_position`.
        let last_file = self.files_by_start_position.read().clone().pop_last();
        if let Some((file_start, file)) = last_file {
            let kept_file_len = watermarks.written_position - file_start;
            if self.disk.file_len(&file).map_err(self.error("look at"))? > kept_file_len {
                self.disk
                    .set_len(&file, kept_file_len)
                    .map_err(self.error("cut"))?;
                self.disk.sync_data(&file).map_err(self.sync_error())?;
            }
        }

        // Finally, drop the removed entries from memory.
        let mut tail = self.tail.lock();
        tail.start_position = tail.start_position.min(position);
        let kept_tail_len = (position - tail.start_position) as usize;
        tail.bytes.truncate(kept_tail_len);
        Ok(())
    }

    /// Whether [`Self::remove_below`] would delete a file.
    pub(super) fn has_file_below(&self, position: u64) -> bool {
        self.files_by_start_position
            .read()
            .range(..=position)
            .nth(1)
            .is_some()
    }

    /// Deletes the files that end at or below `position`. The journal's newest file is never
    /// deleted.
    pub(super) fn remove_below(&self, position: u64) -> Result<(), StoreError> {
        let _watermarks = self.watermarks.lock();
        while self.has_file_below(position) {
            let first = self.start();
            self.disk
                .remove_file(&self.dir.join(file_name(first)))
                .map_err(self.error("remove"))?;
            self.files_by_start_position.write().remove(&first);
        }
        Ok(())
    }

    /// Takes over the directory and the content of `rebuilt`. The deleted files stay open in
    /// `rebuilt`, because freeing their space can take long.
    pub(super) fn replace_with(&self, rebuilt: &Self) -> Result<(), StoreError> {
        let mut watermarks = self.watermarks.lock();
        remove_directory(&*self.disk, &self.dir)?;
        self.disk
            .rename(&rebuilt.dir, &self.dir)
            .map_err(self.error("rename"))?;

        std::mem::swap(&mut *watermarks, &mut *rebuilt.watermarks.lock());
        std::mem::swap(
            &mut *self.files_by_start_position.write(),
            &mut *rebuilt.files_by_start_position.write(),
        );
        std::mem::swap(&mut *self.tail.lock(), &mut *rebuilt.tail.lock());
        Ok(())
    }

    /// Deletes the journal's directory. The next entry that is appended gets position 0.
    pub(super) fn clear(&self) -> Result<(), StoreError> {
        let mut watermarks = self.watermarks.lock();
        remove_directory(&*self.disk, &self.dir)?;
        self.disk
            .remove_file_if_exists(&self.marker())
            .map_err(self.error("remove"))?;
        self.files_by_start_position.write().clear();
        *self.tail.lock() = JournalTail::default();
        *watermarks = JournalWatermarks::default();
        Ok(())
    }
}

/// Calls `visit` with the position and content of each entry, starting at `position`. The scan
/// stops when `visit` returns false, or when an entry is missing or damaged. Returns the position
/// of the entry at which the scan stopped.
pub(super) fn scan(
    read: impl Fn(u64, &mut [u8]) -> io::Result<usize>,
    mut position: u64,
    mut visit: impl FnMut(u64, JournalEntry<'_>) -> bool,
) -> io::Result<u64> {
    const { assert!(SCAN_BYTES >= MAX_ENTRY) };
    let mut buffer = vec![0; SCAN_BYTES];

    loop {
        let start = position;
        let n = read(position, &mut buffer)?;
        while let Some((entry, length)) =
            JournalEntry::decode(&buffer[(position - start) as usize..n])
        {
            if !visit(position, entry) {
                return Ok(position);
            }
            position += length as u64;
        }

        if position == start {
            return Ok(position);
        }
    }
}
