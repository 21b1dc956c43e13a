//! Makes the index of the light queues match the log.

use super::ignore_disk_full;
use crate::commit_log::lmq;
use crate::commit_log::record::{self, StoredRecord};
use crate::commit_log::scan::scan;
use crate::commit_log::segment::CommitLogSegments;
use crate::config::StoreConfig;
use crate::consume_queue::{ConsumeQueueStore, CqUnit};
use crate::error::StoreError;

/// Makes the index end at `position`, from where recovery reads the log for all queues.
/// `is_foreign`: another broker may have written the log.
pub(super) fn catch_up(
    log: &CommitLogSegments,
    queues: &ConsumeQueueStore,
    config: &StoreConfig,
    position: u64,
    is_foreign: bool,
) -> Result<(), StoreError> {
    let light = &queues.light_queue_index;
    let min = log.min_offset();
    let has_own_files = !queues.light_queues_with_files().is_empty();
    // Apache's broker can also have them in RocksDB.
    let may_exist = light.has_files() || has_own_files || is_foreign && config.enable_lmq;
    if !may_exist {
        light.cover(position);
        return Ok(());
    }
    if has_own_files || light.covered() < min {
        light.clear()?;
        light.cover(min);
    }
    let from = light.covered().min(position).max(min);
    light.truncate_to(from, min)?;
    if from < position {
        tracing::info!(from, to = position, "reading the log for the light queues");
    }
    scan(log, from, position, |_, record, _| {
        dispatch(queues, record, config)
    })?;
    Ok(())
}

/// Adds a record to its light queues, or removes those that it names.
pub(super) fn dispatch(
    queues: &ConsumeQueueStore,
    record: &StoredRecord<'_>,
    config: &StoreConfig,
) -> Result<(), StoreError> {
    let light = &queues.light_queue_index;
    let mut places = lmq::lmq_offsets(record);
    if light.owns(record.topic) && record.queue_id == 0 && record::enters_queue(record.sys_flag) {
        places.insert(0, (record.topic.to_owned(), record.queue_offset));
    }
    if places.is_empty() {
        return Ok(());
    }
    let unit = CqUnit {
        phy_offset: record.phy_offset as i64,
        size: record.size as i32,
        tags_code: record.tags_code(&config.delay_levels_ms),
    };
    for (queue, offset) in places.iter().filter(|(queue, _)| light.owns(queue)) {
        light.push(queue, *offset, unit, record.store_timestamp);
    }
    ignore_disk_full(light.write_if_large())
}
