//! Settings that can change while the store is open: retention, the size limits of a single read,
//! and read-ahead.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, AtomicUsize};

use crate::config::StoreConfig;
use crate::store::MessageStore;

/// The store settings that can change at runtime. The values are independent of each other, so each
/// is a separate atomic, and reading one needs no lock.
#[derive(Debug, Default)]
pub(crate) struct DynamicStoreConfig {
    file_reserved_hours: AtomicU64,
    /// The hours in `deleteWhen`, as a mask with one bit for each hour of the day.
    delete_when_hour_mask: AtomicU32,
    disk_max_used_space_ratio: AtomicU8,
    disk_space_clean_forcibly_ratio: AtomicU8,
    disk_space_warning_level_ratio: AtomicU8,
    clean_file_forcibly_enable: AtomicBool,
    max_transfer_bytes_in_memory: AtomicUsize,
    max_transfer_count_in_memory: AtomicU32,
    max_transfer_bytes_on_disk: AtomicUsize,
    max_transfer_count_on_disk: AtomicU32,
    access_message_in_memory_max_ratio: AtomicU8,
}

impl DynamicStoreConfig {
    pub(crate) fn new(config: &StoreConfig) -> Self {
        let dynamic_config = Self::default();
        dynamic_config.update(config);
        dynamic_config
    }

    /// Stores the settings of `config` that may change while the store is running.
    fn update(&self, config: &StoreConfig) {
        // Bit `n` of the mask is set if expired files may be deleted during hour `n` of the day.
        let hour_mask = config
            .delete_when
            .iter()
            .filter(|hour| **hour < 24)
            .fold(0, |bits, hour| bits | (1 << hour));

        self.file_reserved_hours
            .store(config.file_reserved_hours, Relaxed);
        self.delete_when_hour_mask.store(hour_mask, Relaxed);

        // Limits of the disk usage.
        self.disk_max_used_space_ratio
            .store(config.disk_max_used_space_ratio, Relaxed);
        self.disk_space_clean_forcibly_ratio
            .store(config.disk_space_clean_forcibly_ratio, Relaxed);
        self.disk_space_warning_level_ratio
            .store(config.disk_space_warning_level_ratio, Relaxed);
        self.clean_file_forcibly_enable
            .store(config.clean_file_forcibly_enable, Relaxed);

        // Limits of one read.
        self.max_transfer_bytes_in_memory
            .store(config.max_transfer_bytes_in_memory, Relaxed);
        self.max_transfer_count_in_memory
            .store(config.max_transfer_count_in_memory, Relaxed);
        self.max_transfer_bytes_on_disk
            .store(config.max_transfer_bytes_on_disk, Relaxed);
        self.max_transfer_count_on_disk
            .store(config.max_transfer_count_on_disk, Relaxed);
        self.access_message_in_memory_max_ratio
            .store(config.access_message_in_memory_max_ratio, Relaxed);
    }

    /// `fileReservedTime` in milliseconds.
    pub(crate) fn reserved_ms(&self) -> i64 {
        let hours = self.file_reserved_hours.load(Relaxed);
        i64::try_from(hours.saturating_mul(3_600_000)).unwrap_or(i64::MAX)
    }

    /// Whether `deleteWhen` includes this hour of the day.
    pub(crate) fn deletes_at(&self, hour: u8) -> bool {
        hour < 24 && self.delete_when_hour_mask.load(Relaxed) & (1 << hour) != 0
    }

    /// Disk usage in per cent above which expired files are deleted at any hour.
    pub(crate) fn max_used_percent(&self) -> f64 {
        self.disk_max_used_space_ratio
            .load(Relaxed)
            .clamp(10, 95)
            .into()
    }

    /// Disk usage in per cent above which files are deleted even if they have not expired. `None`
    /// if forced deletion is disabled.
    pub(crate) fn clean_forcibly_percent(&self) -> Option<f64> {
        let percent = self
            .disk_space_clean_forcibly_ratio
            .load(Relaxed)
            .clamp(30, 95);
        self.clean_file_forcibly_enable
            .load(Relaxed)
            .then_some(percent.into())
    }

    /// Disk usage in per cent above which writes are refused.
    pub(crate) fn warning_level_percent(&self) -> f64 {
        self.disk_space_warning_level_ratio
            .load(Relaxed)
            .clamp(35, 100)
            .into()
    }

    /// The maximum number of bytes and of records that a single read from memory returns.
    pub(crate) fn transfer_in_memory(&self) -> (usize, u32) {
        (
            self.max_transfer_bytes_in_memory.load(Relaxed),
            self.max_transfer_count_in_memory.load(Relaxed),
        )
    }

    /// The maximum number of bytes and of records that a single read from disk returns.
    pub(crate) fn transfer_on_disk(&self) -> (usize, u32) {
        (
            self.max_transfer_bytes_on_disk.load(Relaxed),
            self.max_transfer_count_on_disk.load(Relaxed),
        )
    }

    /// How much of the log's tail is assumed to be in memory, as a percentage of the usable memory.
    /// The usable memory is the machine's memory or the process's memory limit, whichever is
    /// smaller.
    pub(crate) fn in_memory_ratio(&self) -> f64 {
        self.access_message_in_memory_max_ratio.load(Relaxed).into()
    }
}

impl MessageStore {
    /// Applies the settings that can change while the store is open. The rest of `config` is
    /// ignored.
    pub fn reconfigure(&self, config: &StoreConfig) {
        self.dynamic_config.update(config);
        self.log.set_read_ahead(config.read_ahead);
    }
}
