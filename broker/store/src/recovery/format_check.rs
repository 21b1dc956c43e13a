//! Refuses stores of kinds that this broker does not support, with an error that says what to do.

use std::path::Path;
use std::{fs, io};

use crate::commit_log::segment::numbered_files;
use crate::config::StoreConfig;
use crate::error::StoreError;

pub(crate) fn check_supported_format(root: &Path) -> Result<(), StoreError> {
    let rocksdb = [
        "consumequeue_r",
        "consumequeue/CURRENT",
        "config/topics/CURRENT",
        "config/subscriptionGroups/CURRENT",
        "config/consumerOffsets/CURRENT",
        "config/metadata/CURRENT",
    ];
    if let Some(found) = rocksdb.iter().find(|name| root.join(name).exists()) {
        return Err(StoreError::Unsupported(format!(
            "{} belongs to a RocksDB store (storeType=defaultRocksDB), which this broker does not read: \
             let its own broker serve it until consumers have drained it, and send new messages elsewhere",
            root.join(found).display()
        )));
    }
    let popped = root.join("kvStore");
    if popped.join("CURRENT").exists() {
        return Err(StoreError::Unsupported(format!(
            "{} says which messages consumers have popped (popConsumerKVServiceInit=true), and this broker does not read it: \
             stop the consumers that pop, let the store's own broker run until their time for these messages is over, and remove the directory",
            popped.display()
        )));
    }
    if has_entries(&root.join("batchconsumequeue"))? {
        return Err(StoreError::Unsupported(format!(
            "{} holds batch consume queues (queue.type=BatchCQ), which this broker does not read",
            root.display()
        )));
    }
    let compacted = root.join("compaction/compactionLog");
    if has_entries(&compacted)? {
        return Err(StoreError::Unsupported(format!(
            "{} has topics with cleanup.policy=COMPACTION of a Java broker, which this broker does not read: \
             keep them on that broker, or delete the topics there first; new topics of this kind are served here, too",
            compacted.display()
        )));
    }
    for entry in fs::read_dir(root).map_err(|e| StoreError::io("list", root, e))? {
        let entry = entry.map_err(|e| StoreError::io("list", root, e))?;
        if entry
            .file_name()
            .to_str()
            .is_some_and(|n| n.starts_with("dledger-"))
            && has_entries(&entry.path().join("data"))?
        {
            return Err(StoreError::Unsupported(format!(
                "{} is the log of a DLedger group of the Java broker, which this broker does not read: \
                 set up a second cluster and let the consumers drain this one",
                entry.path().display()
            )));
        }
    }
    Ok(())
}

/// Refuses a directory that was used with the other value of `enableDLegerCommitLog`. The two modes
/// keep their logs in different directories, so the old messages would silently be missing.
pub(crate) fn check_dledger_mode(config: &StoreConfig) -> Result<(), StoreError> {
    let io = |path: &Path, e| StoreError::io("list", path, e);
    if config.frames.is_some() {
        let plain = config.root.join("commitlog");
        if !numbered_files(&plain)
            .map_err(|e| io(&plain, e))?
            .is_empty()
        {
            return Err(StoreError::Unsupported(format!(
                "{} contains the log of a broker without enableDLegerCommitLog, which a dledger group cannot use: \
                 use a new directory for the group and let the consumers drain the old broker",
                plain.display()
            )));
        }
        return Ok(());
    }
    for entry in fs::read_dir(&config.root).map_err(|e| io(&config.root, e))? {
        let entry = entry.map_err(|e| io(&config.root, e))?;
        let path = entry.path();
        let named = entry
            .file_name()
            .to_str()
            .is_some_and(|n| n.starts_with("dledger-"));
        if named && path.is_dir() && !numbered_files(&path).map_err(|e| io(&path, e))?.is_empty() {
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

    /// The files that a 5.3.3 broker leaves with `storeType=defaultRocksDB`, each alone, and other
    /// kinds.
    #[test]
    fn what_cannot_be_read_is_named() {
        for (file, sentence) in [
            ("consumequeue/CURRENT", "belongs to a RocksDB store"),
            ("consumequeue_r/CURRENT", "belongs to a RocksDB store"),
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
            let Err(StoreError::Unsupported(text)) = check_supported_format(dir.path()) else {
                panic!("{file} is not refused");
            };
            assert!(text.contains(sentence), "{text}");
        }
    }
}
