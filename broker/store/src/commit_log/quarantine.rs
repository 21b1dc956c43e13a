//! Keeps a copy of log bytes before the store overwrites or removes them, so that an administrator
//! can still examine them. The copies are the files `quarantine/SEQUENCE-POSITION` in the store.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::commit_log::segment::CommitLogSegments;
use crate::fs::disk::{Disk, create_empty, write_all_at};
use crate::fs::private_dir::ensure_private_dir;

const DIRECTORY: &str = "quarantine";
/// The number of copies that are kept. The oldest one is deleted first.
const MAX_COPIES: usize = 16;
/// A copy has at most this many of the first bytes of its range.
const MAX_COPY_BYTES: u64 = 8 << 20;
/// The range is read in pieces of this size.
const PIECE_BYTES: u64 = 256 << 10;

/// Copies `range` of the log into the quarantine of the store in `root`. The copy ends at the first
/// piece that consists of zeros, and no copy is made if that is the first piece.
///
/// A failure is only logged, because a full disk must not prevent a start or a repair.
pub(crate) fn keep(log: &CommitLogSegments, root: &Path, range: Range<u64>) {
    let position = range.start;
    let result = read(log, range).and_then(|bytes| {
        if bytes.is_empty() {
            return Ok(());
        }

        let disk = &*log.disk;
        let (file, path) = create_log_copy(disk, &root.join(DIRECTORY), MAX_COPIES, position)?;
        write_all_at(disk, &file, &bytes, 0)?;
        disk.sync_data(&file)?;
        tracing::warn!(path = %path.display(), position, "saved bytes that are removed from the commit log");
        Ok(())
    });

    if let Err(error) = result {
        tracing::warn!(position, %error, "cannot save bytes that are removed from the commit log");
    }
}

/// Reads the part of `range` that is worth keeping, without the zeros at its end.
fn read(log: &CommitLogSegments, range: Range<u64>) -> io::Result<Vec<u8>> {
    let end = range.end.min(range.start + MAX_COPY_BYTES);
    let mut bytes = Vec::new();
    let mut position = range.start;

    while position < end {
        let mut piece = vec![0; PIECE_BYTES.min(end - position) as usize];
        let read_len = log.read(position, &mut piece)?;
        if piece.iter().all(|byte| *byte == 0) {
            break;
        }
        bytes.extend_from_slice(&piece[..read_len]);
        position += read_len as u64;
    }

    let last_nonzero = bytes.iter().rposition(|byte| *byte != 0);
    bytes.truncate(last_nonzero.map_or(0, |index| index + 1));
    Ok(bytes)
}

/// Creates an empty file in `directory` for a copy of the log bytes at `position`, and returns it
/// with its path. Deletes the oldest copies, so that at most `max_copies` remain with the new one.
///
/// # Errors
///
/// If the directory cannot be created, listed or changed.
pub fn create_log_copy(
    disk: &dyn Disk,
    directory: &Path,
    max_copies: usize,
    position: u64,
) -> io::Result<(File, PathBuf)> {
    ensure_private_dir(directory)?;

    let mut older_copies = Vec::new();
    for entry in disk.read_dir(directory)? {
        let name = entry.file_name();
        let sequence = name.to_str().and_then(|name| name.split_once('-'));
        if let Some(Ok(sequence)) = sequence.map(|(digits, _)| digits.parse::<u32>()) {
            older_copies.push((sequence, entry.path()));
        }
    }
    older_copies.sort();
    for (_, path) in older_copies.iter().rev().skip(max_copies - 1) {
        disk.remove_file(path)?;
    }

    let sequence = older_copies
        .last()
        .map_or(0, |(newest, _)| newest.saturating_add(1));
    let path = directory.join(format!("{sequence:06}-{position:020}"));
    Ok((create_empty(disk, &path)?, path))
}
