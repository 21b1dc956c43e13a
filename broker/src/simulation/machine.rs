//! What outlives a broker's process: the time, and a volume that may lose what was not synced.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, IoSlice};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use fastrand::Rng;
use parking_lot::Mutex;
use store::{Disk, DiskUsage, RealDisk};

/// Wall clock at the start of a history. Real files are younger, so none expires by itself.
const EPOCH_MS: i64 = 1_000_000_000_000;
/// A disk writes this many bytes completely or not at all.
const SECTOR_BYTES: u64 = 512;
const DISK_BYTES: u64 = 100 << 20;

/// The clocks of all machines.
#[derive(Default)]
pub(super) struct SimulatedTime {
    elapsed_ms: AtomicI64,
    set_forward_ms: AtomicI64,
    set_back_ms: AtomicI64,
}

impl SimulatedTime {
    pub(super) fn advance(&self, ms: i64) {
        self.elapsed_ms.fetch_add(ms, Ordering::Relaxed);
    }

    /// Sets the wall clock forward or back.
    pub(super) fn jump(&self, ms: i64) {
        self.set_forward_ms.fetch_add(ms.max(0), Ordering::Relaxed);
        self.set_back_ms.fetch_sub(ms.min(0), Ordering::Relaxed);
    }

    pub(super) fn was_set_back(&self) -> bool {
        self.set_back_ms.load(Ordering::Relaxed) > 0
    }

    pub(super) fn now_ms(&self) -> i64 {
        self.latest_ms() - self.set_back_ms.load(Ordering::Relaxed)
    }

    /// What the wall clock would show if it had never been set back. Whatever happens before its
    /// time by this clock is early.
    pub(super) fn latest_ms(&self) -> i64 {
        EPOCH_MS
            + self.elapsed_ms.load(Ordering::Relaxed)
            + self.set_forward_ms.load(Ordering::Relaxed)
    }

    pub(super) fn monotonic(&self) -> Duration {
        let elapsed = self.elapsed_ms.load(Ordering::Relaxed).unsigned_abs();
        Duration::from_hours(24) + Duration::from_millis(elapsed)
    }
}

/// Keeps what each write has replaced until the file is synced.
#[derive(Default)]
pub(super) struct SimulatedDisk {
    /// By inode number.
    unsynced: Mutex<HashMap<u64, UnsyncedFile>>,
    used_percent: AtomicU64,
}

struct UnsyncedFile {
    file: File,
    /// Position and former content of the sectors that were written, in this order.
    replaced: Vec<(u64, Vec<u8>)>,
}

impl Disk for SimulatedDisk {
    fn write_at(&self, file: &File, buffers: &[IoSlice<'_>], position: u64) -> io::Result<usize> {
        let mut before = vec![0; buffers.iter().map(|buffer| buffer.len()).sum()];
        // Bytes behind the end of the file count as zeros.
        let _ = file.read_at(&mut before, position)?;
        let mut unsynced = self.unsynced.lock();
        let known = unsynced
            .entry(file.metadata()?.ino())
            .or_insert_with(|| UnsyncedFile {
                file: file.try_clone().unwrap(),
                replaced: Vec::new(),
            });
        let mut at = position;
        while !before.is_empty() {
            let len = before
                .len()
                .min((SECTOR_BYTES - at % SECTOR_BYTES) as usize);
            let rest = before.split_off(len);
            known.replaced.push((at, before));
            (at, before) = (at + len as u64, rest);
        }
        RealDisk.write_at(file, buffers, position)
    }

    fn sync_data(&self, file: &File) -> io::Result<()> {
        self.unsynced.lock().remove(&file.metadata()?.ino());
        Ok(())
    }

    fn drop_page_cache(&self, _: &File, _: u64, _: u64) {}

    fn sync_file_system(&self, _: &File) -> Option<io::Result<()>> {
        self.unsynced.lock().clear();
        Some(Ok(()))
    }

    fn usage(&self, _: &Path) -> DiskUsage {
        DiskUsage {
            total: DISK_BYTES,
            free: DISK_BYTES / 100 * (100 - self.used_percent.load(Ordering::Relaxed)),
        }
    }
}

/// The directory of a broker, and its disk.
pub(super) struct Volume {
    pub(super) root: PathBuf,
    pub(super) disk: Arc<SimulatedDisk>,
}

impl Volume {
    pub(super) fn new(root: PathBuf) -> Self {
        Self {
            root,
            disk: Arc::default(),
        }
    }

    /// Lets other files fill the disk up to here.
    pub(super) fn set_used_percent(&self, percent: u64) {
        self.disk.used_percent.store(percent, Ordering::Relaxed);
    }

    pub(super) fn used_percent(&self) -> u64 {
        self.disk.used_percent.load(Ordering::Relaxed)
    }

    /// Takes back the last unsynced writes of each file, and lets the next start see another boot.
    /// Files that the store does not write through its [`Disk`] keep their content.
    pub(super) fn cut_power(&self, seed: u64) {
        for (_, UnsyncedFile { file, replaced }) in self.disk.unsynced.lock().drain() {
            // The order of the files differs from run to run, so each has its own generator.
            let first = replaced.first().map_or(0, |(at, _)| *at);
            let mut rng = Rng::with_seed(seed ^ first ^ (replaced.len() as u64) << 32);
            for (at, before) in replaced[rng.usize(..=replaced.len())..].iter().rev() {
                file.write_all_at(before, *at).unwrap();
            }
        }
        fs::remove_file(self.root.join("flushed")).unwrap();
        fs::write(self.root.join("abort"), b"1").unwrap();
        let path = self.root.join("offsets");
        let (mut bytes, boot) = (fs::read(&path).unwrap(), store::boot_id());
        if let Some(at) = bytes.windows(boot.len()).position(|window| window == boot) {
            bytes[at] ^= 1;
            let (content, crc) = bytes.split_last_chunk_mut().unwrap();
            *crc = crc32fast::hash(content).to_be_bytes();
            fs::write(path, bytes).unwrap();
        }
    }

    /// Replaces the volume by an empty one.
    pub(super) fn clear(&mut self) {
        if self.root.exists() {
            fs::remove_dir_all(&self.root).unwrap();
        }
        self.disk = Arc::default();
    }

    /// Makes the log files that begin before this position older than `fileReservedTime`.
    pub(super) fn age_log_before(&self, position: u64) {
        let Ok(entries) = fs::read_dir(self.root.join("commitlog")) else {
            return;
        };
        for entry in entries.map(Result::unwrap) {
            let base = entry.file_name().to_string_lossy().parse::<u64>();
            if base.is_ok_and(|base| base < position) {
                let file = File::options().write(true).open(entry.path()).unwrap();
                file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
            }
        }
    }

    /// Copies what a backup contains: the log and the small files, but no queues.
    pub(super) fn copy_backup_from(&mut self, source: &Self) {
        self.clear();
        for directory in ["commitlog", "config", "timers"] {
            let (from, to) = (source.root.join(directory), self.root.join(directory));
            fs::create_dir_all(&to).unwrap();
            for entry in fs::read_dir(&from).into_iter().flatten() {
                let name = entry.unwrap().file_name().into_string().unwrap();
                if !name.ends_with(".bak") && name != "synced" {
                    fs::copy(from.join(&name), to.join(&name)).unwrap();
                }
            }
            if let Some(progress) = store::synced_timer_progress(&from.join("synced")) {
                fs::write(to.join("newest"), progress).unwrap();
            }
        }
    }
}
