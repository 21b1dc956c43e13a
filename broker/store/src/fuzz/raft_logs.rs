//! Fuzz targets for the Raft log of a dledger group member. They cover both our log format and that
//! of Apache's broker.
//!
//! The fuzz input describes a valid log, and changes that damage the log. Checksums are computed
//! after the changes have been applied.

use std::path::Path;
use std::sync::Arc;

use super::{SEGMENT, encoded_record, temp_dir, verify, write};
use crate::commit_log::frame::{
    self, FRAME_HEADER, RaftEntryId, RaftFrameHeader, RaftFramePositionIndex,
};
use crate::commit_log::record::{self, END_FILE_MIN_BLANK};
use crate::commit_log::scan::scan;
use crate::commit_log::segment::{CommitLogSegments, file_name};
use crate::error::StoreError;
use crate::fs::disk::RealDisk;
use crate::java_dledger::{JavaDLedgerPaths, JavaDLedgerStore};
use crate::log_files::{init_dledger_group, normalize_dledger_log};
use crate::recovery::format_check::JAVA_ENTRY_MAGIC;

/// The size of a *step* in bytes. A step is the part of the fuzz input that describes one log
/// entry. It consists of the length of the message (1 byte), a selector for the field to change (1
/// byte), and the new value of that field (8 bytes).
const STEP: usize = 10;
const MAX_ENTRIES: usize = 32;

/// Splits the input into its steps and the remaining bytes. The first byte is the number of steps.
fn split_steps(bytes: &[u8]) -> Option<(&[[u8; STEP]], &[u8])> {
    let (&count, rest) = bytes.split_first()?;
    let (steps, rest) = rest.split_at_checked(usize::from(count) % MAX_ENTRIES * STEP)?;
    Some((steps.as_chunks().0, rest))
}

/// Writes a Raft log into `dir`, with one entry for each item of `steps`, and returns the log's
/// bytes. `encode_header` encodes the header of an entry.
///
/// A step has three parts: the length of the entry's message in units of four bytes, the kind of
/// damage to apply to the entry, and a 64-bit value for that damage.
fn write_log(
    dir: &Path,
    steps: &[[u8; STEP]],
    encode_header: fn(&RaftFrameHeader) -> [u8; FRAME_HEADER],
) -> Vec<u8> {
    let mut log = Vec::new();
    let mut index = 0u64;
    let mut term = 1;

    for &[length, damage_kind, ref damage_value @ ..] in steps {
        let message = vec![1; 4 * usize::from(length)];
        let damage_value = u64::from_be_bytes(*damage_value);

        // A record's length does not depend on its queue offset or log position.
        let queue_offset = 0;
        let any_position = 0;
        let frame_len = FRAME_HEADER + encoded_record(queue_offset, any_position, &message).len();

        // If the entry does not fit into the current segment, pad that segment and start the next
        // one.
        let remaining = SEGMENT - log.len() as u64 % SEGMENT;
        if frame_len as u64 + END_FILE_MIN_BLANK > remaining {
            log.extend(record::blank(remaining));
            log.resize(log.len().next_multiple_of(SEGMENT as usize), 0);
        }

        let record_position = (log.len() + FRAME_HEADER) as u64;
        let mut body = encoded_record(queue_offset, record_position, &message);
        let mut frame = RaftFrameHeader {
            index: index.wrapping_add(1),
            term,
            phy_offset: log.len() as u64,
            frame_len: frame_len as u32,
            kind: RaftFrameHeader::RECORDS,
            crc: 0,
        };

        // Damage the entry according to `damage_kind`:
        // - 1 to 5 set a field of the header to `damage_value`, and the checksums stay valid;
        // - 6 overwrites a byte of the body, and the checksums stay valid;
        // - 7 overwrites a byte of the encoded header, which breaks the header's checksum;
        // - any other kind leaves the entry intact.
        //
        // For the kinds 6 and 7, the lowest byte of `damage_value` is the byte to write, and the
        // other bytes select the position to overwrite.
        let byte_index = (damage_value >> 8) as usize;
        let byte = damage_value as u8;
        let body_index = byte_index % body.len();
        match damage_kind {
            1 => frame.index = damage_value,
            2 => frame.term = damage_value,
            3 => frame.phy_offset = damage_value,
            4 => frame.frame_len = (damage_value as u32).max(FRAME_HEADER as u32),
            5 => frame.kind = damage_value as u32,
            6 => body[body_index] = byte,
            _ => {}
        }

        frame.crc = crc32fast::hash(&body);
        let mut header_bytes = encode_header(&frame);
        if damage_kind == 7 {
            header_bytes[byte_index % FRAME_HEADER] = byte;
        }

        log.extend(header_bytes.into_iter().chain(body));

        // The next entry continues from this entry's index and term, even if they are damaged.
        (index, term) = (frame.index, frame.term);
    }

    // Split the log into segment files, each named after its base offset.
    for (base, file) in (0..)
        .step_by(SEGMENT as usize)
        .zip(log.chunks(SEGMENT as usize))
    {
        let mut file = file.to_vec();
        file.resize(SEGMENT as usize, 0);
        write(&dir.join(file_name(base)), &file);
    }
    log
}

/// Opens, reads, truncates, verifies and restores a Raft log. The fuzz input has three parts: the
/// steps that describe the entries, the 24 bytes of the file `compacted`, and the frame table of
/// the first log file.
pub fn raft_log(bytes: &[u8]) {
    let Some((steps, rest)) = split_steps(bytes) else {
        return;
    };

    let root = temp_dir();
    let dir = root.path().join("log");
    let restored = root.path().join("restored");
    let mut log = write_log(&dir, steps, RaftFrameHeader::header);
    if let Some((compacted, table)) = rest.split_first_chunk::<24>() {
        let [index, term, position] = [0, 1, 2].map(|n| compacted.as_chunks::<8>().0[n]);
        let index = u64::from_be_bytes(index);
        let term = u64::from_be_bytes(term);
        write(&dir.join(format!("{}.frames", file_name(0))), table);
        let entry = RaftEntryId { index, term };
        let written = frame::write_compacted_mark(&dir, entry, u64::from_be_bytes(position));
        written.unwrap_or_else(|e| panic!("{e}"));
    }
    let _ = use_log(&dir);
    verify(&log);

    // Restore a second copy of the log, as from a backup.
    let end = write_log(&restored, steps, RaftFrameHeader::header).len() as u64;
    if let Ok(new_end) = init_dledger_group(&restored, SEGMENT, end, Some(1_000), end / 2) {
        assert!(new_end <= end);
    }
    normalize_dledger_log(&mut log);
}

fn use_log(dir: &Path) -> Result<(), StoreError> {
    let log = CommitLogSegments::open(dir.to_owned(), SEGMENT, Arc::new(RealDisk))?;
    let log = Arc::new(log);
    let compacted = frame::prepare_recovery(&log)?;
    let end = scan(&log, log.min_offset(), u64::MAX, |_, _, _| Ok(()))?;
    let end = frame::unpadded_end(&log, end)?;
    let table = RaftFramePositionIndex::open(Arc::clone(&log), compacted, end)?;

    let read = |position| frame::frame_at(&log, position);
    let mut positions = Vec::new();
    for index in (table.start().0.index..=table.last().index).take(MAX_ENTRIES + 1) {
        table.term(index, read)?;
        if let Some(frame) = table.frame(index, read)? {
            assert!(frame.index == index && frame.phy_offset < end);
            positions.push(frame.phy_offset);
        }
    }

    table.save()?;
    if let Some(middle) = positions.get(positions.len() / 2) {
        table.truncate_to(*middle, read)?;
    }
    table.compact_oldest_segment(read).map(drop)
}

/// The header that the DLedger library writes.
fn java_header(frame: &RaftFrameHeader) -> [u8; FRAME_HEADER] {
    let counted_from_zero = RaftFrameHeader {
        index: frame.index.wrapping_sub(1),
        term: frame.term.wrapping_sub(1),
        ..*frame
    };
    let mut header = counted_from_zero.header();
    header[..4].copy_from_slice(&JAVA_ENTRY_MAGIC.to_be_bytes());
    header[32..44].fill(0);
    header
}

/// Converts the log of a Java DLedger group to our format. The fuzz input has the steps that
/// describe the entries, followed by the content of the file `checkpoint`.
pub fn java_dledger(bytes: &[u8]) {
    let Some((steps, checkpoint)) = split_steps(bytes) else {
        return;
    };

    let root = temp_dir();
    let from = root.path().join("java");
    let to = root.path().join("converted");
    write_log(&from.join("dledger-n0/data"), steps, java_header);
    write(&from.join("dledger-n0/checkpoint"), checkpoint);

    let store = JavaDLedgerStore::open(JavaDLedgerPaths::new(&from, "n0"));
    let store = store.unwrap_or_else(|e| panic!("{e}"));
    let _ = store.losses();
    if store.convert(&to, &RealDisk, &mut |_, _| {}).is_ok() {
        let _ = use_log(&to.join("dledger-n0"));
    }

    // If no step damages its entry, all entries must be found.
    if steps.iter().all(|step| step[1] == 0) {
        assert_eq!(store.last_entry().index, steps.len() as u64);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::fuzz::tests::{config, field};

    fn input() -> impl Strategy<Value = Vec<u8>> {
        let change = prop_oneof![4 => Just(0), 1 => 0..8u8];
        let step = (any::<u8>(), change, field())
            .prop_map(|(length, change, value)| [&[length, change], &value[..]].concat());
        let rest = prop::collection::vec(field(), 0..5);
        (prop::collection::vec(step, 0..14), rest).prop_map(|(steps, rest)| {
            [vec![steps.len() as u8], steps.concat(), rest.concat()].concat()
        })
    }

    proptest! {
        #![proptest_config(config())]

        #[test]
        fn any_raft_log(bytes in input()) {
            super::raft_log(&bytes);
        }

        #[test]
        fn any_java_dledger(bytes in input()) {
            super::java_dledger(&bytes);
        }
    }
}
