//! A simulated volume that may lose writes that were not synced.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::fs::{self, DirEntry, File, Metadata, OpenOptions};
use std::io::{self, IoSlice};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use fastrand::Rng;
use parking_lot::Mutex;
use rustix::io::Errno;
use store::{DirectoryUpdate, Disk, DiskUsage, FallocateMode, RealDisk};

use crate::disk_faults::{DiskFaultInjector, DiskOperation};

/// The size of a sector. A disk writes a sector either completely or not at all.
const SECTOR_BYTES: u64 = 512;
const DISK_BYTES: u64 = 100 << 20;

/// A disk that can undo unsynced writes. For each write, the disk saves the overwritten content
/// until the file is synced.
#[derive(Default)]
pub struct SimulatedDisk {
    pub faults: DiskFaultInjector,
    /// The files with unsynced writes, by inode number.
    unsynced: Mutex<HashMap<u64, UnsyncedFile>>,
    writes: AtomicU64,
    /// The inode numbers of the log's files.
    log_inodes: Mutex<HashSet<u64>>,
    /// Whether reads of the log's files fail.
    reads_fail: AtomicBool,
    failed_reads: AtomicU64,
    unreadable_sector: Mutex<Option<UnreadableSector>>,
    used_percent: AtomicU64,
    sync_latency_ms: AtomicU64,
    /// If set, each log file in this directory counts as 1 % of the disk's capacity.
    counted_log: OnceLock<PathBuf>,
}

struct UnsyncedFile {
    file: File,
    /// For each sector that was written: its position, its previous content, and the sequence
    /// number of the write.
    replaced: Vec<(u64, Vec<u8>, u64)>,
}

struct UnreadableSector {
    /// Keeps the inode number from being reused.
    file: File,
    bytes: Range<u64>,
}

impl UnreadableSector {
    fn belongs_to(&self, file: &File) -> bool {
        self.file.metadata().unwrap().ino() == file.metadata().unwrap().ino()
    }
}

impl Disk for SimulatedDisk {
    fn open(&self, path: &Path, options: &OpenOptions) -> io::Result<File> {
        self.faults.inject(DiskOperation::Open)?;
        #[cfg(feature = "simulation")]
        runtime::simulation::require_free_descriptor()?;
        let file = RealDisk.open(path, options)?;

        // A new file may have the inode number of a deleted one.
        let inode = file.metadata()?.ino();
        if is_log_file(path) {
            self.log_inodes.lock().insert(inode);
        } else {
            self.log_inodes.lock().remove(&inode);
        }
        Ok(file)
    }

    fn read_at(&self, file: &File, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        self.faults.inject(DiskOperation::ReadAt)?;
        if self.reads_fail.load(Ordering::Relaxed)
            && self.log_inodes.lock().contains(&file.metadata()?.ino())
        {
            self.failed_reads.fetch_add(1, Ordering::Relaxed);
            return Err(io::Error::other("simulated read error"));
        }
        if let Some(sector) = &*self.unreadable_sector.lock()
            && sector.belongs_to(file)
            && position < sector.bytes.end
            && sector.bytes.start < position + buffer.len() as u64
        {
            return Err(Errno::IO.into());
        }
        RealDisk.read_at(file, buffer, position)
    }

    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        self.faults.inject(DiskOperation::WriteAt)?;
        let mut before = vec![0; buffers.iter().map(|buffer| buffer.len()).sum()];
        // Bytes past the end of the file count as zeros.
        let _ = file.read_at(&mut before, position)?;
        let mut unsynced = self.unsynced.lock();
        let known = unsynced
            .entry(file.metadata()?.ino())
            .or_insert_with(|| UnsyncedFile {
                file: file.try_clone().unwrap(),
                replaced: Vec::new(),
            });
        let mut at = position;
        let write = self.writes.fetch_add(1, Ordering::Relaxed);

        let mut rest = before.as_slice();
        while !rest.is_empty() {
            let len = rest.len().min((SECTOR_BYTES - at % SECTOR_BYTES) as usize);
            known.replaced.push((at, rest[..len].to_vec(), write));
            rest = &rest[len..];
            at += len as u64;
        }

        // A disk replaces an unreadable sector when all of it is written.
        self.unreadable_sector.lock().take_if(|sector| {
            sector.belongs_to(file) && position <= sector.bytes.start && sector.bytes.end <= at
        });
        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        self.faults.inject(DiskOperation::SyncData)?;
        let inode = file.metadata()?.ino();
        // A sync does not cover writes that happen while it runs.
        let writes = self.writes.load(Ordering::Relaxed);
        if let latency @ 1.. = self.sync_latency_ms.load(Ordering::Relaxed) {
            runtime::thread::sleep(Duration::from_millis(latency));
        }
        if let Entry::Occupied(mut file) = self.unsynced.lock().entry(inode) {
            file.get_mut()
                .replaced
                .retain(|(.., write)| *write >= writes);
            if file.get().replaced.is_empty() {
                file.remove();
            }
        }
        Ok(())
    }

    fn sync_all(&self, file: &File) -> io::Result<()> {
        self.faults.inject(DiskOperation::SyncAll)?;
        self.unsynced.lock().remove(&file.metadata()?.ino());
        Ok(())
    }

    fn set_len(&self, file: &File, len: u64) -> io::Result<()> {
        self.faults.inject(DiskOperation::SetLen)?;
        self.unreadable_sector
            .lock()
            .take_if(|sector| sector.belongs_to(file) && len <= sector.bytes.start);
        RealDisk.set_len(file, len)
    }

    fn fallocate(&self, file: &File, mode: FallocateMode, at: u64, len: u64) -> io::Result<()> {
        self.faults.inject(DiskOperation::Fallocate)?;
        RealDisk.fallocate(file, mode, at, len)
    }

    fn file_len(&self, file: &File) -> io::Result<u64> {
        self.faults.inject(DiskOperation::FileLen)?;
        RealDisk.file_len(file)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.faults.inject(DiskOperation::Metadata)?;
        RealDisk.metadata(path)
    }

    fn read_dir(&self, path: &Path) -> io::Result<Vec<DirEntry>> {
        self.faults.inject(DiskOperation::ReadDir)?;
        #[cfg(feature = "simulation")]
        runtime::simulation::require_free_descriptor()?;
        RealDisk.read_dir(path)
    }

    fn update_directory(&self, update: DirectoryUpdate<'_>) -> io::Result<()> {
        self.faults.inject(DiskOperation::UpdateDirectory)?;
        RealDisk.update_directory(update)
    }

    fn drop_page_cache(&self, _: &File, _: u64, _: u64) {
        // The store does not learn whether this operation has failed.
        let _ = self.faults.inject(DiskOperation::DropPageCache);
    }

    fn sync_file_system(&self, _: &File) -> Option<io::Result<()>> {
        let result = self.faults.inject(DiskOperation::SyncFileSystem);
        Some(result.map(|()| self.unsynced.lock().clear()))
    }

    fn usage(&self, _: &Path) -> io::Result<DiskUsage> {
        self.faults.inject(DiskOperation::Usage)?;
        let log = self
            .counted_log
            .get()
            .and_then(|log| fs::read_dir(log).ok());
        let used =
            self.used_percent.load(Ordering::Relaxed) + log.map_or(0, Iterator::count) as u64;
        Ok(DiskUsage {
            total_bytes: DISK_BYTES,
            free_bytes: DISK_BYTES / 100 * 100u64.saturating_sub(used),
        })
    }
}

/// The directory of a broker, and its disk.
pub struct Volume {
    pub root: PathBuf,
    pub disk: Arc<SimulatedDisk>,
}

impl Volume {
    pub fn new(root: PathBuf) -> Self {
        Self {
            root,
            disk: Arc::default(),
        }
    }

    /// Simulates other files that fill the disk to this percentage.
    pub fn set_used_percent(&self, percent: u64) {
        self.disk.used_percent.store(percent, Ordering::Relaxed);
    }

    /// From now on, each file in the subdirectory `directory` counts as 1 % of the disk's capacity.
    pub fn count_log_files(&self, directory: &str) {
        self.disk
            .counted_log
            .get_or_init(|| self.root.join(directory));
    }

    /// Copies the volume as it is now.
    pub fn take_snapshot(&self) {
        copy_directory(&self.root, &self.root.with_added_extension("snapshot"));
    }

    /// Replaces the volume by its snapshot.
    pub fn restore_snapshot(&mut self) {
        self.clear();
        fs::rename(self.root.with_added_extension("snapshot"), &self.root).unwrap();
    }

    /// Makes each file sync block its thread for this many milliseconds.
    pub fn set_sync_latency_ms(&self, latency: u64) {
        self.disk.sync_latency_ms.store(latency, Ordering::Relaxed);
    }

    /// Makes all reads of log files fail if `fail` is true, and succeed again if it is false.
    pub fn set_reads_fail(&self, fail: bool) {
        self.disk.reads_fail.store(fail, Ordering::Relaxed);
    }

    /// Makes reads of the sector at this position of a file fail, until the sector is overwritten.
    pub fn make_sector_unreadable(&self, path: &Path, position: u64) {
        let file = File::open(path).unwrap();
        let start = position - position % SECTOR_BYTES;
        let end = file.metadata().unwrap().len().min(start + SECTOR_BYTES);
        let bytes = start..end;
        *self.disk.unreadable_sector.lock() = Some(UnreadableSector { file, bytes });
    }

    pub fn failed_reads(&self) -> u64 {
        self.disk.failed_reads.load(Ordering::Relaxed)
    }

    pub fn used_percent(&self) -> u64 {
        self.disk.used_percent.load(Ordering::Relaxed)
    }

    /// Simulates a power cut: reverts a random number of the latest unsynced writes of each file,
    /// and makes the next start see a different boot id. Files that the store does not write
    /// through its [`Disk`] keep their content.
    pub fn cut_power(&self, seed: u64) {
        for (_, UnsyncedFile { file, replaced }) in self.disk.unsynced.lock().drain() {
            // Give each file its own random number generator. The order of the files differs from
            // run to run, so a shared generator would not be reproducible.
            let first = replaced.first().map_or(0, |(at, ..)| *at);
            let mut rng = Rng::with_seed(seed ^ first ^ (replaced.len() as u64) << 32);
            for (at, before, _) in replaced[rng.usize(..=replaced.len())..].iter().rev() {
                file.write_all_at(before, *at).unwrap();
            }
        }

        fs::create_dir_all(&self.root).unwrap();
        fs::write(self.root.join("abort"), b"1").unwrap();

        // A store that lost power during its first start lacks these files.
        let boot = store::boot_id();
        for name in ["offsets", "flushed"] {
            let path = self.root.join(name);
            let mut bytes = fs::read(&path).unwrap_or_default();
            if let Some(at) = bytes.windows(boot.len()).position(|window| window == boot) {
                bytes[at] ^= 1;
                let (content, crc) = bytes.split_last_chunk_mut().unwrap();
                *crc = crc32fast::hash(content).to_be_bytes();
                fs::write(path, bytes).unwrap();
            }
        }
    }

    /// Replaces the volume by an empty one.
    pub fn clear(&mut self) {
        if self.root.exists() {
            fs::remove_dir_all(&self.root).unwrap();
        }
        self.disk = Arc::default();
    }

    /// Changes bytes of the log without the knowledge of its broker. Does nothing if the log has no
    /// file for them.
    pub fn corrupt_log(&self, corruption: Corruption) {
        let (Corruption::FlipBit(position) | Corruption::ZeroSector(position)) = corruption;
        for (base, entry) in self.log_files() {
            let Some(offset) = position.checked_sub(base) else {
                continue;
            };
            let content = fs::read(entry.path()).unwrap();
            let Some(byte) = content.get(offset as usize) else {
                continue;
            };

            let modified = entry.metadata().unwrap().modified().unwrap();
            let file = OpenOptions::new().write(true).open(entry.path()).unwrap();
            let result = match corruption {
                Corruption::FlipBit(_) => file.write_all_at(&[byte ^ (1 << (offset % 8))], offset),
                Corruption::ZeroSector(_) => {
                    let sector_start = offset - offset % Corruption::SECTOR_BYTES;
                    file.write_all_at(&[0; Corruption::SECTOR_BYTES as usize], sector_start)
                }
            };
            result.unwrap();
            file.set_modified(modified).unwrap();
        }
    }

    /// Lists the files of the log, each with the position at which it begins.
    fn log_files(&self) -> impl Iterator<Item = (u64, DirEntry)> {
        let list = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten();
        let logs = list(self.root.clone()).filter(|entry| is_log_directory(&entry.path()));
        let entries = logs.flat_map(move |log| list(log.path()));
        entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry)))
    }

    /// Backdates the log files that begin before `position`, so that they are older than
    /// `fileReservedTime`.
    pub fn age_log_before(&self, position: u64) {
        for (base, entry) in self.log_files() {
            if base < position {
                let file = File::options().write(true).open(entry.path()).unwrap();
                file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
            }
        }
    }

    /// Copies from `source` the files that a backup would contain: the log and the small files, but
    /// not the queues.
    pub fn copy_backup_from(&mut self, source: &Self) {
        self.clear();
        for directory in ["commitlog", "config", "timers"] {
            let from = source.root.join(directory);
            let to = self.root.join(directory);
            fs::create_dir_all(&to).unwrap();
            for entry in fs::read_dir(&from).into_iter().flatten() {
                let name = entry.unwrap().file_name().into_string().unwrap();
                if !name.ends_with(".bak") && name != "synced" {
                    fs::copy(from.join(&name), to.join(&name)).unwrap();
                }
            }
            if let Some(progress) = store::synced_timer_progress(&from.join("synced")).unwrap() {
                fs::write(to.join("newest"), progress).unwrap();
            }
        }
    }
}

/// A change that a disk makes to the bytes at a position of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    FlipBit(u64),
    /// The whole sector that contains the position reads as zeros.
    ZeroSector(u64),
}

impl Corruption {
    pub const SECTOR_BYTES: u64 = 512;
}

fn is_log_directory(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name == "commitlog" || name.starts_with("dledger-")
}

fn is_log_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.parse::<u64>().is_ok() && path.parent().is_some_and(is_log_directory)
}

fn copy_directory(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy_directory(&from, &to);
        } else {
            fs::copy(from, to).unwrap();
        }
    }
}
