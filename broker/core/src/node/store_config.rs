//! Computes the settings of the store from the broker's configuration keys.

use std::time::Duration;

use config::broker::{BrokerConfig, FlushDiskType};
use store::StoreConfig;

use crate::node::settings::BrokerSettings;

/// Derives the store's configuration from `settings` and from `raw`, which has the current values
/// of the broker's configuration keys. A number that does not fit the type of the store's field is
/// replaced by the store's default. A negative duration is replaced by zero.
pub fn store_config(settings: &BrokerSettings, raw: &BrokerConfig) -> StoreConfig {
    fn ms(value: i32) -> Duration {
        Duration::from_millis(u64::try_from(value).unwrap_or(0))
    }
    fn convert_or<T: TryFrom<i64>>(value: impl Into<i64>, fallback: T) -> T {
        T::try_from(value.into()).unwrap_or(fallback)
    }

    let defaults = StoreConfig::new(&settings.store_root);
    StoreConfig {
        commit_log_path: settings.commit_log_path.clone(),
        segment_size: convert_or(raw.mapped_file_size_commit_log, defaults.segment_size),
        consume_queue_file_size: convert_or(
            raw.mapped_file_size_consume_queue,
            defaults.consume_queue_file_size,
        ),
        flush: match raw.flush_disk_type {
            FlushDiskType::AsyncFlush => store::FlushDiskType::AsyncFlush,
            FlushDiskType::SyncFlush => store::FlushDiskType::SyncFlush,
        },
        flush_interval: ms(raw.flush_interval_commit_log),
        flush_least_pages: convert_or(raw.flush_commit_log_least_pages, defaults.flush_least_pages),
        flush_thorough_interval: ms(raw.flush_commit_log_thorough_interval),
        tail_cache_bytes: convert_or(raw.tail_ring_bytes, defaults.tail_cache_bytes),
        process_memory_limit_bytes: settings.memory_limit_bytes,
        max_message_size: convert_or(raw.max_message_size, defaults.max_message_size),
        max_hash_slot_num: convert_or(raw.max_hash_slot_num, defaults.max_hash_slot_num),
        max_index_num: convert_or(raw.max_index_num, defaults.max_index_num),
        message_index_enable: raw.message_index_enable,
        file_reserved_hours: convert_or(raw.file_reserved_time, defaults.file_reserved_hours),
        delete_when: config::broker::parse_delete_when(&raw.delete_when)
            .unwrap_or_else(|| settings.delete_when_hours.clone()),
        disk_max_used_space_ratio: convert_or(
            raw.disk_max_used_space_ratio,
            defaults.disk_max_used_space_ratio,
        ),
        disk_space_clean_forcibly_ratio: convert_or(
            raw.disk_space_clean_forcibly_ratio,
            defaults.disk_space_clean_forcibly_ratio,
        ),
        disk_space_warning_level_ratio: convert_or(
            raw.disk_space_warning_level_ratio,
            defaults.disk_space_warning_level_ratio,
        ),
        clean_file_forcibly_enable: raw.clean_file_forcibly_enable,
        delete_file_batch_max: convert_or(
            raw.delete_file_batch_max,
            defaults.delete_file_batch_max,
        ),
        clean_resource_interval: ms(raw.clean_resource_interval),
        max_transfer_bytes_in_memory: convert_or(
            raw.max_transfer_bytes_on_message_in_memory,
            defaults.max_transfer_bytes_in_memory,
        ),
        max_transfer_count_in_memory: convert_or(
            raw.max_transfer_count_on_message_in_memory,
            defaults.max_transfer_count_in_memory,
        ),
        max_transfer_bytes_on_disk: convert_or(
            raw.max_transfer_bytes_on_message_in_disk,
            defaults.max_transfer_bytes_on_disk,
        ),
        max_transfer_count_on_disk: convert_or(
            raw.max_transfer_count_on_message_in_disk,
            defaults.max_transfer_count_on_disk,
        ),
        access_message_in_memory_max_ratio: convert_or(
            raw.access_message_in_memory_max_ratio,
            defaults.access_message_in_memory_max_ratio,
        ),
        enable_lmq: raw.enable_lmq && raw.enable_multi_dispatch,
        max_light_queues: if raw.enable_lmq_quota {
            convert_or(raw.max_lmq_consume_queue_num, defaults.max_light_queues)
        } else {
            defaults.max_light_queues
        },
        read_ahead: raw.data_read_ahead_enable,
        delay_levels_ms: settings
            .delay_levels
            .iter()
            .map(|d| i64::try_from(d.as_millis()).unwrap_or(i64::MAX))
            .collect(),
        // Retention must delete nothing until the broker has called `set_deletion_guard`.
        requires_deletion_guard: true,
        ..defaults
    }
}
