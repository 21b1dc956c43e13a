//! Refuses stores of kinds that this broker does not support, with an error that says what to do.

use std::fs::File;
use std::path::Path;
use std::{fs, io};

use crate::commit_log::segment::{file_name, numbered_files};
use crate::config::StoreConfig;
use crate::error::StoreError;
use crate::fs::disk::{RealDisk, read_full_at};

/// The name of a marker file in the store directory. The file exists while a conversion has not
/// finished writing the store.
pub(crate) const CONVERTING: &str = "converting";
/// The first four bytes of an entry that the Java DLedger library wrote
/// (`DLedgerMmapFileStore.MAGIC_1`).
pub(crate) const JAVA_ENTRY_MAGIC: i32 = 1;

/// Rejects a store that this broker cannot read. That is the case if a conversion of the store has
/// not finished, if its queues or metadata have an unsupported format, or if it holds the log of a
/// Java DLedger group.
pub(crate) fn check_supported_format(config: &StoreConfig) -> Result<(), StoreError> {
    let root = &config.root;
    if root.join(CONVERTING).exists() {
        return Err(StoreError::Unsupported(format!(
            "the conversion into {} has not finished: run `rocketctl store convert-dledger` again",
            root.display()
        )));
    }
    check_supported_tables(root)?;

    let java_log_error = |dir: &Path| {
        StoreError::Unsupported(format!(
            "{} is the log of a DLedger group of the Java broker: convert one member with `rocketctl store convert-dledger`, \
             and start the others on empty directories (docs/migration.md)",
            dir.display()
        ))
    };

    // The Java broker keeps the log of a DLedger member in `dledger-<id>/data`.
    for entry in fs::read_dir(root).map_err(|e| StoreError::io("list", root, e))? {
        let entry = entry.map_err(|e| StoreError::io("list", root, e))?;
        let is_member_dir = entry.file_name().to_string_lossy().starts_with("dledger-");
        if is_member_dir && has_entries(&entry.path().join("data"))? {
            return Err(java_log_error(&entry.path()));
        }
    }

    // With `storePathDLedgerCommitLog`, the Java broker's log can also be in this broker's own log
    // directory. In that directory, only the content of the first file shows which broker wrote the
    // log. `raft_log` is set if this broker is a DLedger member.
    let log_dir = config.commit_log_dir();
    let base_offsets =
        numbered_files(&RealDisk, &log_dir).map_err(|e| StoreError::io("list", &log_dir, e))?;
    if config.raft_log.is_some()
        && let Some(first_base_offset) = base_offsets.first()
    {
        match begins_java_entry(&log_dir.join(file_name(*first_base_offset))) {
            Ok(true) => return Err(java_log_error(&log_dir)),
            Ok(false) => {}
            // An unreadable block must not keep the store from being opened for its repair. The file
            // `flushed` shows that the log is this broker's.
            Err(error)
                if error.is_device_error() && root.join(super::flush_mark::FILE).exists() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Rejects a store that has data in a format that this broker does not read: queues, metadata or
/// pop state in RocksDB, batch consume queues, or the compaction log of a Java broker.
pub(crate) fn check_supported_tables(root: &Path) -> Result<(), StoreError> {
    // These paths exist only in a RocksDB store. `CURRENT` is a file that every RocksDB database
    // has.
    let rocksdb_paths = [
        "consumequeue_r",
        "consumequeue/CURRENT",
        "consumequeue_rocksdb/CURRENT",
        "config/rdb/CURRENT",
        "config/topics/CURRENT",
        "config/subscriptionGroups/CURRENT",
        "config/consumerOffsets/CURRENT",
        "config/metadata/CURRENT",
    ];
    if let Some(rocksdb_path) = rocksdb_paths.iter().find(|name| root.join(name).exists()) {
        return Err(StoreError::Unsupported(format!(
            "{} belongs to a RocksDB store (storeType=defaultRocksDB, rocksdbCQDoubleWriteEnable or configManagerVersion=v2), which this broker does not read: \
             let its own broker serve it until consumers have drained it, and send new messages elsewhere",
            root.join(rocksdb_path).display()
        )));
    }

    // The Java broker can also keep the state of pop consumers in a RocksDB database.
    let pop_state_dir = root.join("kvStore");
    if pop_state_dir.join("CURRENT").exists() {
        return Err(StoreError::Unsupported(format!(
            "{} records which messages consumers have popped (popConsumerKVServiceInit=true), and this broker does not read it: \
             stop the consumers that pop, let the store's own broker run until the invisible time of these messages has expired, and remove the directory",
            pop_state_dir.display()
        )));
    }

    if has_entries(&root.join("batchconsumequeue"))? {
        return Err(StoreError::Unsupported(format!(
            "{} holds batch consume queues (queue.type=BatchCQ), which this broker does not read",
            root.display()
        )));
    }

    let compaction_dir = root.join("compaction/compactionLog");
    if has_entries(&compaction_dir)? {
        return Err(StoreError::Unsupported(format!(
            "{} has topics with cleanup.policy=COMPACTION of a Java broker, which this broker does not read: \
             keep them on that broker, or delete the topics there first; this broker does support newly created compacted topics",
            compaction_dir.display()
        )));
    }
    Ok(())
}

/// Whether this log file begins with an entry that the Java DLedger library wrote.
pub(crate) fn begins_java_entry(path: &Path) -> Result<bool, StoreError> {
    let mut magic = [0; 4];
    File::open(path)
        .and_then(|file| read_full_at(&file, &mut magic, 0))
        .map_err(|e| StoreError::io("read", path, e))?;
    Ok(i32::from_be_bytes(magic) == JAVA_ENTRY_MAGIC)
}

/// Rejects a store that contains a log which this broker would overlook, so that its messages would
/// silently be missing.
///
/// A plain broker keeps its log in `commitlog`, and a member of a dledger group in `dledger-<id>`.
/// A log is therefore overlooked if `enableDLegerCommitLog` has been switched, or if a member's log
/// directory has changed.
pub(crate) fn check_dledger_mode(config: &StoreConfig) -> Result<(), StoreError> {
    let list_error = |path: &Path, e| StoreError::io("list", path, e);
    let has_log_files = |dir: &Path| -> Result<bool, StoreError> {
        let files = numbered_files(&RealDisk, dir).map_err(|e| list_error(dir, e))?;
        Ok(!files.is_empty())
    };

    let is_dledger_member = config.raft_log.is_some();
    if is_dledger_member {
        let plain_log_dir = config.root.join("commitlog");
        if has_log_files(&plain_log_dir)? {
            return Err(StoreError::Unsupported(format!(
                "{} contains the log of a broker without enableDLegerCommitLog, which a dledger group cannot use: \
                 use a new directory for the group and let the consumers drain the old broker",
                plain_log_dir.display()
            )));
        }

        // If the member's configured log directory has a log, the configuration is right.
        if has_log_files(&config.commit_log_dir())? {
            return Ok(());
        }
    }

    // This broker is either a plain broker, or a dledger member whose own log is empty. In both
    // cases, a log in any `dledger-<id>` directory would be overlooked.
    for entry in fs::read_dir(&config.root).map_err(|e| list_error(&config.root, e))? {
        let entry = entry.map_err(|e| list_error(&config.root, e))?;
        let path = entry.path();
        let has_member_name = entry
            .file_name()
            .to_str()
            .is_some_and(|name| name.starts_with("dledger-"));
        if has_member_name && path.is_dir() && has_log_files(&path)? {
            if is_dledger_member {
                return Err(StoreError::Unsupported(format!(
                    "{} contains a log, but this member would begin an empty one in {}: \
                     correct dLegerSelfId, or remove storePathDLedgerCommitLog",
                    path.display(),
                    config.commit_log_dir().display()
                )));
            }
            return Err(StoreError::Unsupported(format!(
                "{} contains the log of a member of a dledger group (enableDLegerCommitLog), which a broker without this setting \
                 cannot use: let the consumers drain the group first",
                path.display()
            )));
        }
    }
    Ok(())
}

fn has_entries(dir: &Path) -> Result<bool, StoreError> {
    match fs::read_dir(dir) {
        Ok(mut entries) => Ok(entries.next().is_some()),
        Err(e)
            if matches!(
                e.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            Ok(false)
        }
        Err(e) => Err(StoreError::io("list", dir, e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the error for each file that reveals an unsupported kind of store, one file at a
    /// time. The files include those that a 5.3.3 broker with `storeType=defaultRocksDB` leaves
    /// behind.
    #[test]
    fn unsupported_store_formats_are_named_in_the_error() {
        for (file, sentence) in [
            ("consumequeue/CURRENT", "belongs to a RocksDB store"),
            ("consumequeue_r/CURRENT", "belongs to a RocksDB store"),
            ("consumequeue_rocksdb/CURRENT", "belongs to a RocksDB store"),
            ("config/rdb/CURRENT", "belongs to a RocksDB store"),
            ("config/metadata/CURRENT", "belongs to a RocksDB store"),
            ("config/topics/CURRENT", "belongs to a RocksDB store"),
            (
                "config/subscriptionGroups/CURRENT",
                "belongs to a RocksDB store",
            ),
            (
                "config/consumerOffsets/CURRENT",
                "belongs to a RocksDB store",
            ),
            ("kvStore/CURRENT", "consumers have popped"),
            (
                "batchconsumequeue/T/0/00000000000000000000",
                "holds batch consume queues",
            ),
            (
                "compaction/compactionLog/T/0/00000000000000000000",
                "has topics with cleanup.policy=COMPACTION",
            ),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, b"MANIFEST-000005").unwrap();
            let Err(StoreError::Unsupported(text)) = check_supported_tables(dir.path()) else {
                panic!("{file} is not refused");
            };
            assert!(text.contains(sentence), "{text}");
        }
    }
}
