//! Fuzz target for the journal and the table of light queues.

use std::sync::Arc;

use super::{SEGMENT, temp_dir, with_crc, write};
use crate::commit_log::segment::file_name;
use crate::consume_queue::CqUnit;
use crate::consume_queue::light::LightQueueIndex;
use crate::fs::disk::RealDisk;

/// Opens an index of light queues from arbitrary entries, uses it, and checks that it opens again.
///
/// The first byte of the input selects how many of the entries go into the table; the others go
/// into the journal. Each entry is given as a length byte and its content. This function adds the
/// two lengths and the CRC that the real format requires.
pub fn light_queues(bytes: &[u8]) {
    let Some((&table_entry_count, mut rest)) = bytes.split_first() else {
        return;
    };

    let mut entries = Vec::new();
    while let Some((content, after)) = rest
        .split_first()
        .and_then(|(&length, rest)| rest.split_at_checked(length.into()))
    {
        let length = (content.len() as u16 + 8).to_be_bytes();
        entries.push(with_crc(&[&length, content, &length].concat()));
        rest = after;
    }

    // The bytes that are left over become a damaged last entry.
    entries.push(rest.to_vec());

    let (table, journal) = entries.split_at(usize::from(table_entry_count) % entries.len());
    let root = temp_dir();
    let dir = root.path().join("light");
    write(&dir.join(file_name(0)), &journal.concat());
    if !table.is_empty() {
        write(&dir.join("table"), &table.concat());
    }

    let open = || LightQueueIndex::open(dir.clone(), SEGMENT, Arc::new(RealDisk), true);
    let index = open().unwrap_or_else(|e| panic!("a damaged index is rebuilt: {e}"));

    // Read both ends of each queue, and add a unit to it.
    let covered = index.covered();
    let unit = CqUnit {
        phy_offset: covered as i64,
        size: 100,
        tags_code: 0,
    };
    for parent in index.parents() {
        for (queue, offsets) in index.page(&parent, 0, 16).0 {
            for offset in [offsets.min_offset, offsets.max_offset - 1] {
                let mut units = Vec::new();
                let _ = index.units(&queue, offset, 7, &mut units);
                assert!(units.len() <= 7);
            }
            index.push(&queue, index.get(&queue).max_offset(), unit, 1);
        }
    }

    let _ = (index.write(), index.expire(covered / 4));
    let _ = index.truncate_to(covered / 2, covered / 4);
    drop(index);
    open().unwrap_or_else(|e| panic!("{e}"));
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::fuzz::tests::{config, field};

    /// Each kind of entry with the size of its fields in bytes, assuming one link.
    const KINDS: [(u8, usize); 6] = [(1, 44), (2, 44), (3, 48), (4, 88), (5, 8), (6, 32)];

    fn entry() -> impl Strategy<Value = Vec<u8>> {
        let kind = prop::sample::select(&KINDS[..]);
        let fields = prop::collection::vec(field(), 11);
        (kind, fields, "(%LMQ%(\\$T\\$)?[ab])?").prop_map(|((kind, length), fields, name)| {
            let mut fields = fields.concat();
            if kind <= 2 {
                // The size of a record has 4 bytes.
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
