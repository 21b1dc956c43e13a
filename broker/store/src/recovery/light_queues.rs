//! Makes the index of the light queues match the log.

use super::ignore_disk_full;
use crate::commit_log::lmq;
use crate::commit_log::record::{self, StoredRecord};
use crate::commit_log::scan::scan;
use crate::commit_log::segment::CommitLogSegments;
use crate::config::StoreConfig;
use crate::consume_queue::{ConsumeQueueStore, CqUnit};
use crate::error::StoreError;

/// Makes the index of the light queues end at `position`, where the replay for all queues begins:
/// removes later entries, and reads missing earlier ones from the log. `may_be_foreign_log` says
/// whether another broker may have written the log.
pub(super) fn catch_up(
    log: &CommitLogSegments,
    queues: &ConsumeQueueStore,
    config: &StoreConfig,
    position: u64,
    may_be_foreign_log: bool,
) -> Result<(), StoreError> {
    let light_index = &queues.light_queue_index;
    let log_start = log.min_offset();

    // If the log cannot contain records of light queues, the index is complete without a scan.
    let has_apache_files = !queues.light_queues_with_files().is_empty();
    // Apache's broker can also keep light queues in RocksDB, which leaves no queue files, so any
    // foreign log may have light queues.
    let may_have_light_queues =
        light_index.has_files() || has_apache_files || (may_be_foreign_log && config.enable_lmq);
    if !may_have_light_queues {
        light_index.cover(position);
        return Ok(());
    }

    // Rebuild the index from the start of the log if Apache's broker has used the store, or if the
    // index ends before the log begins.
    if has_apache_files || light_index.covered() < log_start {
        light_index.clear()?;
        light_index.cover(log_start);
    }

    // Cut off an index that reaches past `position`, or extend one that ends before it.
    let scan_start = light_index.covered().min(position).max(log_start);
    light_index.truncate_to(scan_start, log_start)?;
    if scan_start < position {
        tracing::info!(
            from = scan_start,
            to = position,
            "reading the log for the light queues"
        );
    }
    scan(log, scan_start, position, |_, record, _| {
        dispatch(queues, record, config)
    })?;
    Ok(())
}

/// Adds a record to its light queues. If the record is a removal, removes the queues that it names.
pub(super) fn dispatch(
    queues: &ConsumeQueueStore,
    record: &StoredRecord<'_>,
    config: &StoreConfig,
) -> Result<(), StoreError> {
    let light_index = &queues.light_queue_index;

    // The record's properties name its light queues. A record that was sent directly to a light
    // queue also belongs to the queue that its topic names.
    let mut queue_offsets = lmq::lmq_offsets(record);
    if light_index.owns(record.topic)
        && record.queue_id == 0
        && record::enters_queue(record.sys_flag)
    {
        queue_offsets.insert(0, (record.topic.to_owned(), record.queue_offset));
    }
    if queue_offsets.is_empty() {
        return Ok(());
    }

    let unit = CqUnit {
        phy_offset: record.phy_offset as i64,
        size: record.size as i32,
        tags_code: record.tags_code(&config.delay_levels_ms),
    };
    for (queue, offset) in queue_offsets
        .iter()
        .filter(|(queue, _)| light_index.owns(queue))
    {
        light_index.push(queue, *offset, unit, record.store_timestamp);
    }
    ignore_disk_full(light_index.write_if_large())
}
