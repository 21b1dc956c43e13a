//! The entries of the two files that store light queues: the journal and the table. This module has
//! only plain data, and does no I/O.
//!
//! | length 2 | kind 1 | log point 8 | fields of the kind | name of the queue | length 2 | CRC 4 |
//!
//! | Kind | Payload | Fields |
//! |---|---|---|
//! | 1 | a unit | offset 8, size 4, tags code 8, store timestamp 8, links 8 each |
//! | 2 | the first unit of a queue | as for kind 1 |
//! | 3 | a head | min 8, max 8, store timestamp 8, min log position 8, 1 or 8 links of 8 each |
//! | 4 | a new head and the former one | those of kind 3, twice |
//! | 5 | progress | none |
//! | 6 | the end of the table | three positions in the journal, 8 each |

use smallvec::SmallVec;

use crate::commit_log::record::MAX_TOPIC;

const KIND_UNIT: u8 = 1;
const KIND_FIRST_UNIT: u8 = 2;
const KIND_HEAD: u8 = 3;
const KIND_HEAD_AND_FORMER_HEAD: u8 = 4;
const KIND_PROGRESS: u8 = 5;
const KIND_TABLE_END: u8 = 6;

/// Number of levels of the skip list. A link of the highest level skips 16^7 units.
const LEVELS: usize = 8;
/// Each level of the skip list skips 2^4 times as many units as the level below.
const LEVEL_BITS: u32 = 4;
/// Size of the length and the CRC at the end of an entry.
pub(super) const TRAILER: usize = 6;
/// Maximum size of an encoded entry.
pub(super) const MAX_ENTRY: usize = 11 + 2 * (32 + 8 * LEVELS) + MAX_TOPIC + TRAILER;

/// The skip list links of a unit. Each link is a position in the journal. The link of level `l`
/// points to the newest earlier unit for which `offset + 1` is a multiple of `16^l`.
pub(super) type LightQueueSkipListLinks = SmallVec<u64, LEVELS>;

/// Number of links of the unit with this offset.
pub(super) fn levels(offset: i64) -> usize {
    LEVELS.min(1 + (offset.wrapping_add(1).trailing_zeros() / LEVEL_BITS) as usize)
}

/// Chooses the skip list link to follow when searching backwards from the unit at offset `from` for
/// the offset `target`. The best link leads closest to `target` without passing it. Returns the
/// journal position and the offset of the linked unit.
pub(super) fn best_link(from: i64, links: &[u64], target: i64) -> Option<(u64, i64)> {
    links.iter().enumerate().rev().find_map(|(level, link)| {
        let bits = level as u32 * LEVEL_BITS;
        let offset = (from >> bits << bits) - 1;
        (offset >= target).then_some((*link, offset))
    })
}

/// The head of a light queue, which is the part of the queue that is kept in memory. The default
/// value stands for a queue that does not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LightQueueState {
    pub(super) min_offset: i64,
    pub(super) max_offset: i64,
    pub(super) last_store_timestamp: i64,
    /// The lowest commit log position at which this queue can still have a message. The journal may
    /// have units with this queue's name at earlier positions, but those units have expired or were
    /// removed.
    pub(super) min_phy_offset: u64,
    /// The journal position of the queue's last unit. This position becomes the next unit's link on
    /// the lowest level of the skip list. A short queue needs no links on higher levels.
    last_unit_journal_position: u64,
    /// The links that the next unit would have on the upper levels of the skip list. The link of
    /// the lowest level is [`Self::last_unit_journal_position`].
    upper_skip_links: Option<Box<[u64; LEVELS - 1]>>,
}

impl LightQueueState {
    /// Creates the state of an empty queue. The next unit gets the offset `end`.
    pub(super) fn empty(end: i64, last_timestamp: i64) -> Self {
        Self {
            min_offset: end,
            max_offset: end,
            last_store_timestamp: last_timestamp,
            ..Self::default()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.min_offset >= self.max_offset
    }

    pub(super) fn links(&self, levels: usize) -> LightQueueSkipListLinks {
        let upper = self.upper_skip_links.as_deref().unwrap_or(&[0; LEVELS - 1]);
        let mut links = LightQueueSkipListLinks::inline([self.last_unit_journal_position]);
        links.extend(&upper[..levels - 1]);
        links
    }

    /// Returns the links of all levels of the skip list. A search for a unit starts from these
    /// links.
    pub(super) fn all_links(&self) -> LightQueueSkipListLinks {
        self.links(self.stored_levels())
    }

    fn stored_levels(&self) -> usize {
        if self.max_offset >> LEVEL_BITS > 0 {
            LEVELS
        } else {
            1
        }
    }

    pub(super) fn set_links(&mut self, links: impl IntoIterator<Item = u64>) {
        for (level, link) in links.into_iter().enumerate() {
            match level {
                0 => self.last_unit_journal_position = link,
                _ => self.upper_skip_links.get_or_insert_default()[level - 1] = link,
            }
        }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        for field in [
            self.min_offset,
            self.max_offset,
            self.last_store_timestamp,
            self.min_phy_offset as i64,
        ] {
            out.extend_from_slice(&field.to_be_bytes());
        }
        encode_positions(&self.all_links(), out);
    }

    fn decode(fields: &mut JournalEntryFieldReader<'_>) -> Option<Self> {
        let mut head = Self {
            min_offset: fields.i64()?,
            max_offset: fields.i64()?,
            last_store_timestamp: fields.i64()?,
            min_phy_offset: fields.u64()?,
            ..Self::default()
        };
        head.set_links(fields.links(head.stored_levels())?);
        (0..=head.max_offset)
            .contains(&head.min_offset)
            .then_some(head)
    }
}

/// The index entry for one message of a light queue. The message's record is in the commit log, at
/// the [`CommitLogPoint::position`] of the journal entry that holds this unit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LightQueueUnit {
    pub(super) queue_offset: i64,
    pub(super) record_size: i32,
    pub(super) tags_code: i64,
    pub(super) store_timestamp: i64,
    /// Whether the queue was empty before this unit.
    pub(super) is_first_in_queue: bool,
    pub(super) links: LightQueueSkipListLinks,
}

/// Describes which part of the journal is included in the saved table. This value is stored as the
/// last entry of the table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SnapshotCoverage {
    /// The table includes all journal entries below this position of the journal.
    pub(super) fully_included_until: u64,
    /// The table includes no journal entry at or after this position. It may include the entries
    /// between [`Self::fully_included_until`] and this position.
    pub(super) partly_included_until: u64,
    /// The journal position up to which expiry has been applied. The queues' minimum offsets in the
    /// saved table already exclude all units below this position.
    pub(super) expiry_applied_until: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum JournalPayload {
    Unit(LightQueueUnit),
    /// Replaces a queue's state (its *head*). The first value is the new head. In the journal, the
    /// second value is the former head, which is needed to undo the entry. In the table, the second
    /// value is `None`.
    Head(LightQueueState, Option<LightQueueState>),
    /// Records only how far the log has been dispatched.
    Progress,
    TableEnd(SnapshotCoverage),
}

/// A point in the commit log: either at a record, or just before a record. Each journal entry has
/// such a point, and the points never decrease from one entry to the next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CommitLogPoint(u64);

impl CommitLogPoint {
    pub(super) fn before(position: u64) -> Self {
        Self(position.saturating_mul(2))
    }

    pub(super) fn at(position: u64) -> Self {
        Self(position.saturating_mul(2) | 1)
    }

    pub(super) fn position(self) -> u64 {
        self.0 / 2
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct JournalEntry<'a> {
    pub(super) commit_log_point: CommitLogPoint,
    pub(super) queue_name: &'a str,
    pub(super) payload: JournalPayload,
}

struct JournalEntryFieldReader<'a>(&'a [u8]);

impl JournalEntryFieldReader<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (field, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*field)
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_be_bytes)
    }

    fn i64(&mut self) -> Option<i64> {
        self.take().map(i64::from_be_bytes)
    }

    fn links(&mut self, levels: usize) -> Option<LightQueueSkipListLinks> {
        let mut links = LightQueueSkipListLinks::new();
        for _ in 0..levels {
            links.push(self.u64()?);
        }
        Some(links)
    }
}

fn encode_positions(positions: &[u64], out: &mut Vec<u8>) {
    for position in positions {
        out.extend_from_slice(&position.to_be_bytes());
    }
}

impl<'a> JournalEntry<'a> {
    /// Appends the encoded journal entry to `out`. An entry consists of its length, its kind, the
    /// place in the commit log that it refers to, the fields of its payload, the queue's name, and
    /// a trailer.
    ///
    /// The trailer repeats the length, so that the journal can be read backwards. It ends with the
    /// CRC of all preceding bytes of the entry.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let start = out.len();

        let kind = match &self.payload {
            JournalPayload::Unit(unit) if unit.is_first_in_queue => KIND_FIRST_UNIT,
            JournalPayload::Unit(_) => KIND_UNIT,
            JournalPayload::Head(_, None) => KIND_HEAD,
            JournalPayload::Head(_, Some(_)) => KIND_HEAD_AND_FORMER_HEAD,
            JournalPayload::Progress => KIND_PROGRESS,
            JournalPayload::TableEnd(_) => KIND_TABLE_END,
        };
        out.extend_from_slice(&[0, 0, kind]); // The two zeros are replaced by the length below.
        out.extend_from_slice(&self.commit_log_point.0.to_be_bytes());

        match &self.payload {
            JournalPayload::Unit(unit) => {
                out.extend_from_slice(&unit.queue_offset.to_be_bytes());
                out.extend_from_slice(&unit.record_size.to_be_bytes());
                out.extend_from_slice(&unit.tags_code.to_be_bytes());
                out.extend_from_slice(&unit.store_timestamp.to_be_bytes());
                encode_positions(&unit.links, out);
            }
            JournalPayload::Head(head, former_head) => {
                head.encode(out);
                if let Some(former_head) = former_head {
                    former_head.encode(out);
                }
            }
            JournalPayload::Progress => {}
            JournalPayload::TableEnd(coverage) => encode_positions(
                &[
                    coverage.fully_included_until,
                    coverage.partly_included_until,
                    coverage.expiry_applied_until,
                ],
                out,
            ),
        }

        out.extend_from_slice(self.queue_name.as_bytes());

        let length = ((out.len() - start + TRAILER) as u16).to_be_bytes();
        out[start..start + 2].copy_from_slice(&length);
        out.extend_from_slice(&length);
        let crc = crc32fast::hash(&out[start..]);
        out.extend_from_slice(&crc.to_be_bytes());
    }

    /// Decodes the entry at the start of `bytes`, and returns it with its length. Returns `None` if
    /// it is incomplete or damaged.
    ///
    /// An entry consists of these parts, in order: length, kind, point in the commit log, fields of
    /// the payload, queue name, length again, and CRC. The kind determines the fields of the
    /// payload.
    pub(super) fn decode(bytes: &'a [u8]) -> Option<(Self, usize)> {
        let length = usize::from(u16::from_be_bytes(*bytes.first_chunk()?));
        let (content, crc) = bytes.get(..length)?.split_last_chunk()?;
        if crc32fast::hash(content).to_be_bytes() != *crc {
            return None;
        }

        // Skip the two-byte length at each end.
        let mut fields = JournalEntryFieldReader(content.get(2..content.len().checked_sub(2)?)?);
        let [kind] = fields.take()?;
        let log_point = CommitLogPoint(fields.u64()?);

        let payload = match kind {
            // A unit indexes one message.
            KIND_UNIT | KIND_FIRST_UNIT => {
                let queue_offset = fields.i64().filter(|n| (0..i64::MAX).contains(n))?;
                JournalPayload::Unit(LightQueueUnit {
                    queue_offset,
                    record_size: i32::from_be_bytes(fields.take()?),
                    tags_code: fields.i64()?,
                    store_timestamp: fields.i64()?,
                    is_first_in_queue: kind == KIND_FIRST_UNIT,
                    links: fields.links(levels(queue_offset))?,
                })
            }
            // A *head* is the state of a queue. The second kind of head entry also has the former
            // head, which is needed to undo the entry.
            KIND_HEAD => JournalPayload::Head(LightQueueState::decode(&mut fields)?, None),
            KIND_HEAD_AND_FORMER_HEAD => JournalPayload::Head(
                LightQueueState::decode(&mut fields)?,
                Some(LightQueueState::decode(&mut fields)?),
            ),
            KIND_PROGRESS => JournalPayload::Progress,
            KIND_TABLE_END => JournalPayload::TableEnd(SnapshotCoverage {
                fully_included_until: fields.u64()?,
                partly_included_until: fields.u64()?,
                expiry_applied_until: fields.u64()?,
            }),
            _ => return None,
        };

        // The remaining bytes are the queue name. Units and heads belong to a queue, so they need a
        // name.
        let name_bytes = fields.0;
        let needs_name = matches!(payload, JournalPayload::Unit(_) | JournalPayload::Head(..));
        if needs_name && name_bytes.is_empty() {
            return None;
        }
        let entry = Self {
            commit_log_point: log_point,
            queue_name: std::str::from_utf8(name_bytes).ok()?,
            payload,
        };
        Some((entry, length))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip_and_damaged_ones_are_rejected() {
        let mut long = LightQueueState::empty(4096, 9);
        long.set_links(1..=LEVELS as u64);
        let unit = LightQueueUnit {
            queue_offset: 255,
            record_size: 100,
            tags_code: -1,
            store_timestamp: 7,
            is_first_in_queue: true,
            links: LightQueueSkipListLinks::inline([1, 2, 3]),
        };

        let queue = "q".repeat(MAX_TOPIC);
        for change in [
            JournalPayload::Unit(unit),
            JournalPayload::Head(LightQueueState::empty(3, 4), None),
            JournalPayload::Head(long.clone(), Some(long)),
            JournalPayload::Progress,
            JournalPayload::TableEnd(SnapshotCoverage::default()),
        ] {
            let entry = JournalEntry {
                commit_log_point: CommitLogPoint::at(77),
                queue_name: &queue,
                payload: change,
            };
            let mut bytes = Vec::new();
            entry.encode(&mut bytes);
            assert!(bytes.len() <= MAX_ENTRY);
            assert_eq!(JournalEntry::decode(&bytes), Some((entry, bytes.len())));
            for at in 0..bytes.len() {
                let mut damaged = bytes.clone();
                damaged[at] ^= 0x10;
                assert_eq!(JournalEntry::decode(&damaged), None);
                assert_eq!(JournalEntry::decode(&bytes[..at]), None);
            }
        }
    }

    #[test]
    fn a_queue_without_a_name_is_damage() {
        let mut bytes = Vec::new();
        let entry = JournalEntry {
            commit_log_point: CommitLogPoint::at(77),
            queue_name: "",
            payload: JournalPayload::Head(LightQueueState::empty(3, 4), None),
        };
        entry.encode(&mut bytes);
        assert_eq!(JournalEntry::decode(&bytes), None);
    }

    #[test]
    fn a_search_takes_at_most_fifteen_steps_on_each_level() {
        let end = 16_i64.pow(5) - 1;
        for target in (0..end).step_by(997) {
            let mut at = end;
            let mut links = LEVELS;
            let mut steps = 0;
            while at != target {
                at = best_link(at, &vec![0; links], target).unwrap().1;
                (links, steps) = (levels(at), steps + 1);
            }
            assert!(steps <= 15 * 5, "{steps} steps to {target}");
        }
    }
}
