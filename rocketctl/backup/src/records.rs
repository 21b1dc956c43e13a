//! Checks the records of a backed-up log while its parts are uploaded or downloaded.
//!
//! The checksum of a part only shows that the part has not changed since its upload. A record may
//! have been corrupted on the broker's disk before that.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use store::{CorruptedRecords, FRAME_HEADER, ReadAt};
use tokio::sync::mpsc;

use crate::manifest::BackupManifest;

/// Consecutive bytes of a log, such as a part, and the log position at which they start.
pub(crate) struct LogPiece {
    pub(crate) start: u64,
    pub(crate) bytes: Bytes,
}

impl LogPiece {
    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }
}

/// Reads a log from parts that arrive in order. Keeps only the parts that the last read needed.
struct PartReader {
    receiver: mpsc::Receiver<LogPiece>,
    parts: VecDeque<LogPiece>,
}

impl PartReader {
    /// Fills `buffer` with the bytes at `position`, which must not be before the previous read.
    /// Blocks until their parts have arrived, and fails if they never do.
    fn read_at(&mut self, position: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let end = position + buffer.len() as u64;
        while self.parts.back().is_none_or(|part| part.end() < end) {
            self.parts.retain(|part| part.end() > position);
            let part = self.receiver.blocking_recv();
            self.parts
                .push_back(part.ok_or(io::ErrorKind::UnexpectedEof)?);
        }

        for part in &self.parts {
            let from = part.start.max(position);
            let to = part.end().min(end);
            if from < to {
                let source = (from - part.start) as usize..(to - part.start) as usize;
                let target = (from - position) as usize..(to - position) as usize;
                buffer[target].copy_from_slice(&part.bytes[source]);
            }
        }
        Ok(buffer.len())
    }
}

/// Returns the corrupted records in the log of `manifest`. `receiver` must yield the parts of that
/// log in order. This function blocks while it waits for a part.
///
/// If the channel closes before the last part, the result is an empty list rather than an error.
/// The sender of the parts reports why it has stopped.
pub(crate) fn find_corrupted(
    manifest: &BackupManifest,
    receiver: mpsc::Receiver<LogPiece>,
) -> Vec<CorruptedRecords> {
    let range = manifest.start()..manifest.end_phy_offset;
    let (mut corrupted, _) = verify_pieces(manifest.segment_size, range, receiver);
    corrupted.retain(|records| !is_split_frame_header(manifest, records));
    corrupted
}

/// Like [`find_corrupted`], but for a `range` of a log that begins at a record or a Raft frame.
/// Returns the result of [`store::verify_log`], which includes
/// [split frame headers](is_split_frame_header).
pub(crate) fn verify_pieces(
    segment_size: u64,
    range: Range<u64>,
    receiver: mpsc::Receiver<LogPiece>,
) -> (Vec<CorruptedRecords>, u64) {
    let parts = VecDeque::new();
    let reader = RefCell::new(PartReader { receiver, parts });
    let read_at: ReadAt<'_> = &|position, buffer| reader.borrow_mut().read_at(position, buffer);
    store::verify_log(read_at, segment_size, range).unwrap_or_default()
}

/// Whether the corruption reported in `records` is harmless, because it covers only a Raft frame
/// header that is split between two parts of the backup.
///
/// A restore rewrites frame headers. If one of the two parts was saved before a restore and the
/// other part after it, the two halves of the header do not fit together, and the header fails its
/// checksum. The next restore rewrites the header again, which repairs it.
pub(crate) fn is_split_frame_header(manifest: &BackupManifest, records: &CorruptedRecords) -> bool {
    let start = records.range.start;
    let inside_header = start + 1..start + FRAME_HEADER as u64;
    let mut part_starts = manifest.log.iter().map(|part| part.start_phy_offset);

    manifest.dledger
        && records.range.end == inside_header.end
        && part_starts.any(|part_start| inside_header.contains(&part_start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_can_span_several_parts_and_releases_the_earlier_ones() {
        let (sender, receiver) = mpsc::channel(4);
        for (start, text) in [(10, "abc"), (13, "de"), (15, "fgh"), (18, "ij")] {
            let bytes = Bytes::from(text);
            assert!(sender.try_send(LogPiece { start, bytes }).is_ok());
        }
        drop(sender);

        let parts = VecDeque::new();
        let mut reader = PartReader { receiver, parts };
        let mut read = |position, len| {
            let mut buffer = vec![0; len];
            reader.read_at(position, &mut buffer).map(|_| buffer)
        };
        assert_eq!(read(11, 5).unwrap(), b"bcdef");
        assert_eq!(read(12, 1).unwrap(), b"c");
        assert_eq!(read(17, 3).unwrap(), b"hij");
        assert!(read(19, 2).is_err());
        assert_eq!(reader.parts.len(), 1);
    }
}
