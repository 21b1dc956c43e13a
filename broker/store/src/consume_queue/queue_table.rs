//! The queue table: a file that records the range of offsets that each queue had at the last sync,
//! and the names of the index files. After a restart, the store compares the queues and the index
//! with this table to find out whether they have lost data.
//!
//! | magic 8 | index files 4, each: number of its name 8 | per queue: topic length 2, topic, queue id 4, first offset on file 8, max offset 8 | CRC 4 |
//!
//! A queue may extend beyond the [`max_offset`](CheckpointedRange::max_offset) that the table
//! records for it. The table is valid only if the store's `offsets` file is valid too. The store
//! deletes the table before it truncates a queue or deletes the newest index files. Before it deletes
//! a queue, it saves a table without that queue's topic.

use std::collections::HashMap;
use std::io;
use std::path::Path;

use crate::fs::bad_block::is_unreadable;
use crate::fs::disk::Disk;

const MAGIC: &[u8; 8] = b"RCqtab02";

/// The range of offsets that a queue had at the last checkpoint. After a restart, the queue must
/// contain at least this range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CheckpointedRange {
    /// The first offset that is stored in the queue's files, whether or not its message is still
    /// readable.
    pub(crate) first_offset: i64,
    /// The queue offset that follows the queue's last synced entry.
    pub(crate) max_offset: i64,
}

pub(crate) type CheckpointedRanges = HashMap<(String, i32), CheckpointedRange>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct QueueTable {
    pub(crate) queues: CheckpointedRanges,
    /// Names of the index files as numbers, oldest first.
    pub(crate) index_file_names: Vec<u64>,
}

/// Reads the queue table from `path`. If the file is missing, damaged or in an unreadable block,
/// returns an empty table. The store then does not expect any queue or index file to exist.
pub(crate) fn read(disk: &dyn Disk, path: &Path) -> io::Result<QueueTable> {
    let directory = path.parent().unwrap_or(path);
    let bytes = match disk.read(path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(QueueTable::default()),
        Err(_) if is_unreadable(disk, directory, || disk.read(path))? => Vec::new(),
        Err(_) => disk.read(path)?,
    };
    Ok(decode(&bytes).unwrap_or_else(|| {
        tracing::warn!(file = %path.display(), "the table of queues is damaged, and is ignored");
        QueueTable::default()
    }))
}

/// Decodes a queue table, or returns `None` if it is damaged.
///
/// A table consists of [`MAGIC`], the number of index files, the names of these files, one entry
/// for each queue, and a CRC of all preceding bytes.
pub(crate) fn decode(bytes: &[u8]) -> Option<QueueTable> {
    let (content, crc) = bytes.split_at_checked(bytes.len().checked_sub(size_of::<u32>())?)?;
    if crc32fast::hash(content).to_be_bytes() != crc {
        return None;
    }

    let mut rest = content.strip_prefix(MAGIC)?;
    let mut take = |n: usize| {
        let (taken, left) = rest.split_at_checked(n)?;
        rest = left;
        Some(taken)
    };

    let mut table = QueueTable::default();
    let file_count = u32::from_be_bytes(take(4)?.try_into().ok()?);
    for _ in 0..file_count {
        // The name of an index file is a number.
        let name = u64::from_be_bytes(take(8)?.try_into().ok()?);
        table.index_file_names.push(name);
    }

    // The rest consists of the queue entries. Each entry starts with the length of the topic name.
    while let Some(topic_len) = take(2) {
        let topic = take(usize::from(u16::from_be_bytes(topic_len.try_into().ok()?)))?;
        let topic = std::str::from_utf8(topic).ok()?.to_owned();
        let queue_id = i32::from_be_bytes(take(4)?.try_into().ok()?);
        let first_offset = i64::from_be_bytes(take(8)?.try_into().ok()?);
        let max_offset = i64::from_be_bytes(take(8)?.try_into().ok()?);
        let range = CheckpointedRange {
            first_offset,
            max_offset,
        };
        table.queues.insert((topic, queue_id), range);
    }
    Some(table)
}

pub(crate) fn write(disk: &dyn Disk, path: &Path, table: &QueueTable) -> io::Result<()> {
    let mut bytes = MAGIC.to_vec();
    bytes.extend_from_slice(&(table.index_file_names.len() as u32).to_be_bytes());
    for name in &table.index_file_names {
        bytes.extend_from_slice(&name.to_be_bytes());
    }

    for ((topic, queue_id), range) in &table.queues {
        bytes.extend_from_slice(&(topic.len() as u16).to_be_bytes());
        bytes.extend_from_slice(topic.as_bytes());
        bytes.extend_from_slice(&queue_id.to_be_bytes());
        bytes.extend_from_slice(&range.first_offset.to_be_bytes());
        bytes.extend_from_slice(&range.max_offset.to_be_bytes());
    }

    bytes.extend_from_slice(&crc32fast::hash(&bytes).to_be_bytes());
    crate::fs::slot_file::replace_file(disk, path, &bytes)
}

pub(crate) fn remove(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::RealDisk;

    #[test]
    fn a_table_round_trips_and_a_damaged_one_reads_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("queues");
        let extent = |first_offset, max_offset| CheckpointedRange {
            first_offset,
            max_offset,
        };
        let queues = CheckpointedRanges::from([
            (("t".to_owned(), 0), extent(0, 5)),
            (("中".to_owned(), 7), extent(300, 1 << 40)),
        ]);
        let index_files = vec![20_261_121_000_000_000];
        let expected = QueueTable {
            queues,
            index_file_names: index_files,
        };
        write(&RealDisk, &path, &expected).unwrap();

        assert_eq!(read(&RealDisk, &path).unwrap(), expected);
        let mut bytes = fs::read(&path).unwrap();
        bytes[12] ^= 1;
        fs::write(&path, bytes).unwrap();
        assert_eq!(read(&RealDisk, &path).unwrap(), QueueTable::default());
    }

    #[test]
    fn an_error_other_than_an_unreadable_block_is_returned() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("queues");
        assert_eq!(read(&RealDisk, &path).unwrap(), QueueTable::default());
        fs::write(&path, []).unwrap();
        assert!(read(&RealDisk, &path.join("below a file")).is_err());
    }
}
