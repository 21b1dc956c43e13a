//! Fuzz target for the journal and the table of light queues.

use std::sync::Arc;

use super::{SEGMENT, temp_dir, with_crc, write};
use crate::commit_log::segment::file_name;
use crate::consume_queue::CqUnit;
use crate::consume_queue::light::LightQueueIndex;
use crate::fs::disk::RealDisk;

/// Fuzz target: builds the files of a light queue index from arbitrary entries, opens and uses the
/// index, and checks that the index can be opened again.
///
/// The index is stored in two parts, a table and a journal. The first byte of the input selects how
/// many entries go into the table; the other entries go into the journal.
pub fn light_queues(bytes: &[u8]) {
    let Some((&table_entry_count, rest)) = bytes.split_first() else {
        return;
    };

    let entries = encode_entries(rest);

    let (table, journal) = entries.split_at(usize::from(table_entry_count) % entries.len());
    let root = temp_dir();
    let dir = root.path().join("light");
    write(&dir.join(file_name(0)), &journal.concat());
    if !table.is_empty() {
        write(&dir.join("table"), &table.concat());
    }

    let includes_all_lmq = true;
    let open = || LightQueueIndex::open(dir.clone(), SEGMENT, Arc::new(RealDisk), includes_all_lmq);
    let index = open().unwrap_or_else(|e| panic!("a damaged index is rebuilt: {e}"));

    let indexed_log_end = index.indexed_until();
    read_and_extend_queues(&index, indexed_log_end);

    // Expire the first quarter of the log, and truncate its second half. These steps may fail, but
    // must not panic.
    let log_start = indexed_log_end / 4;
    let _ = index.write();
    let _ = index.expire(log_start);
    let _ = index.truncate_to(indexed_log_end / 2, log_start);

    drop(index);
    open().unwrap_or_else(|e| panic!("{e}"));
}

/// Converts fuzz input to the entries of a light queue index.
///
/// In the input, each entry is a length byte followed by the content. In the files, an entry is its
/// length, its content, its length again, and a CRC.
fn encode_entries(mut input: &[u8]) -> Vec<Vec<u8>> {
    let mut entries = Vec::new();
    while let Some((&content_len, rest)) = input.split_first()
        && let Some((content, rest)) = rest.split_at_checked(content_len.into())
    {
        // The stored length includes the two 2-byte lengths and the 4-byte CRC.
        let length = (content.len() as u16 + 8).to_be_bytes();
        entries.push(with_crc(&[&length, content, &length].concat()));
        input = rest;
    }

    // The bytes that are left over become a damaged last entry.
    entries.push(input.to_vec());
    entries
}

/// Exercises some queues of each parent topic. For each queue, reads the units at both ends, and
/// then appends a unit for a message at the log position `log_end`.
fn read_and_extend_queues(index: &LightQueueIndex, log_end: u64) {
    const MAX_QUEUES: usize = 16;
    const MAX_UNITS: usize = 7;
    let store_timestamp = 1;
    let unit = CqUnit {
        phy_offset: log_end as i64,
        size: 100,
        tags_code: 0,
    };

    for parent_topic in index.parents() {
        let (first_page, _next_cursor) = index.page(&parent_topic, 0, MAX_QUEUES);
        for (queue, offsets) in first_page {
            for offset in [offsets.min_offset, offsets.max_offset - 1] {
                let mut units = Vec::new();
                let _ = index.units(&queue, offset, MAX_UNITS, &mut units);
                assert!(units.len() <= MAX_UNITS);
            }
            let next_offset = index.get(&queue).max_offset();
            index.push(&queue, next_offset, unit, store_timestamp);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::fuzz::tests::{config, field};

    /// Each kind of entry, with the size of its fields in bytes. The sizes assume that an entry has
    /// one link.
    const KINDS: [(u8, usize); 6] = [(1, 44), (2, 44), (3, 48), (4, 88), (5, 8), (6, 32)];

    fn entry() -> impl Strategy<Value = Vec<u8>> {
        let kind = prop::sample::select(&KINDS[..]);
        let fields = prop::collection::vec(field(), 11);
        (kind, fields, "(%LMQ%(\\$T\\$)?[ab])?").prop_map(|((kind, length), fields, name)| {
            let mut fields = fields.concat();
            if kind <= 2 {
                // The generated fields have 8 bytes each, but the field for a record's size has
                // only 4.
                fields.drain(16..20);
            }
            let head = [(1 + length + name.len()) as u8, kind];
            [&head, &fields[..length], name.as_bytes()].concat()
        })
    }

    proptest! {
        #![proptest_config(config())]

        #[test]
        fn any_light_queues(in_table in prop_oneof![Just(0), 0..4u8], entries in prop::collection::vec(entry(), 0..8)) {
            super::light_queues(&[vec![in_table], entries.concat()].concat());
        }
    }
}
