//! Makes the index of the light queues match the log.

use super::ignore_disk_full;
use crate::commit_log::record::StoredRecord;
use crate::commit_log::scan::scan;
use crate::commit_log::segment::CommitLogSegments;
use crate::config::StoreConfig;
use crate::consume_queue::ConsumeQueueStore;
use crate::error::StoreError;

/// Prepares the light queues for recovery's replay of the log, which begins at the log position
/// `replay_start`. *Light queues* have no files of their own, but share one index. That index must
/// end exactly at `replay_start`. So later entries are removed, and missing earlier entries are
/// rebuilt from the log.
///
/// `may_be_foreign_log` says whether the log may be *foreign*, that is, written by Apache's broker.
pub(super) fn catch_up(
    log: &CommitLogSegments,
    queues: &ConsumeQueueStore,
    config: &StoreConfig,
    replay_start: u64,
    may_be_foreign_log: bool,
) -> Result<(), StoreError> {
    let light_index = &queues.light_queue_index;
    let log_start = log.min_offset();

    // Apache's broker has no such index, and keeps light queues in ordinary queue files. So if a
    // light queue has files, Apache's broker may have used this store.
    let has_apache_files = !queues.light_queues_with_files().is_empty();
    // Apache's broker can also keep light queues in RocksDB, which leaves no queue files. So with
    // `enableLmq`, any foreign log may have light queues.
    let may_have_light_queues =
        light_index.has_files() || has_apache_files || (may_be_foreign_log && config.enable_lmq);
    if !may_have_light_queues {
        // There is nothing to index, so mark the index as complete without scanning the log.
        light_index.mark_indexed_until(replay_start);
        return Ok(());
    }

    // Rebuild the index from the start of the log if Apache's broker has used the store, or if the
    // index ends before the log begins.
    if has_apache_files || light_index.indexed_until() < log_start {
        light_index.clear()?;
        light_index.mark_indexed_until(log_start);
    }

    // Cut off any index entries past the start of the replay. If the index ends earlier, scan the
    // log from the end of the index.
    let scan_start = light_index.indexed_until().min(replay_start).max(log_start);
    light_index.truncate_to(scan_start, log_start)?;
    if scan_start < replay_start {
        tracing::info!(
            from = scan_start,
            to = replay_start,
            "reading the log for the light queues"
        );
    }
    let scan_end = scan(log, scan_start, replay_start, |_, record, _| {
        dispatch(queues, record, config)
    })?;

    // A scan cannot get past a corrupted Raft frame.
    log.corrupted_ranges.mark_skipped(scan_end..replay_start);
    Ok(())
}

/// Adds a record to its *light queues*. These are queues without files of their own, which share
/// one index. If the record is a *removal* record, the light queues that it names are removed
/// instead.
pub(super) fn dispatch(
    queues: &ConsumeQueueStore,
    record: &StoredRecord<'_>,
    config: &StoreConfig,
) -> Result<(), StoreError> {
    let light_index = &queues.light_queue_index;
    light_index.push_record(record, &config.delay_levels_ms);

    // Write the index if many entries are in memory. On a full disk, they simply stay in memory.
    ignore_disk_full(light_index.write_if_large())
}
