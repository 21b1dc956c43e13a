//! The format of a record in the CommitLog, with its parser and the checks for valid records.
//!
//! | field | size | | field | size |
//! |---|---|---|---|---|
//! | totalSize | 4 | | bornTimestamp | 8 |
//! | magicCode | 4 | | bornHost | 8 or 20 (sysFlag 0x10) |
//! | bodyCRC | 4 | | storeTimestamp | 8 |
//! | queueId | 4 | | storeHost | 8 or 20 (sysFlag 0x20) |
//! | flag | 4 | | reconsumeTimes | 4 |
//! | queueOffset | 8 | | preparedTransactionOffset | 8 |
//! | physicalOffset | 8 | | body | 4 + n |
//! | sysFlag | 4 | | topic, properties | 1 (V2: 2) + n, 2 + n |
//!
//! All integers are big-endian. The crate `remoting` also has a parser for this format, but the
//! store must not depend on that crate.
//!
//! `bodyCRC` covers only the body. Records that this broker writes also have a *header checksum*,
//! which covers all other bytes. It is stored in `preparedTransactionOffset`, a field on which
//! neither broker bases a decision (`docs/adr/0029-corruption.md`).

use std::borrow::Cow;
use std::ops::Range;

use crate::commit_log::lmq;

pub(crate) const MAGIC_V1: i32 = -626_843_481;
/// The magic code of the record format with a two-byte topic length. This format is used only if
/// the topic is longer than 127 bytes.
pub(crate) const MAGIC_V2: i32 = -626_843_477;
/// Magic of the blank record, which fills the rest of a file if the next record does not fit.
pub(crate) const BLANK_MAGIC: i32 = -875_286_124;
/// This much space must remain in the file after each record, so that a blank record fits.
pub(crate) const END_FILE_MIN_BLANK: u64 = 8;

pub(crate) const BORN_HOST_V6: i32 = 0x10;
pub(crate) const STORE_HOST_V6: i32 = 0x20;
const TRANSACTION_MASK: i32 = 0xC;
const TRANSACTION_PREPARED: i32 = 0x4;
pub(crate) const TRANSACTION_ROLLBACK: i32 = 0xC;

pub(crate) const MAX_TOPIC_V1: usize = 127;
pub(crate) const MAX_TOPIC: usize = 255;
pub(crate) const MAX_PROPERTIES: usize = 32_767;
/// Smallest size of a record before its body, with two IPv4 hosts.
pub(crate) const MIN_HEAD: usize = 88;
/// Largest size of a record before its body, with two IPv6 hosts.
pub(crate) const MAX_HEAD: usize = 88 + 24;
/// Size of the shortest possible record, with empty body, topic and properties.
pub(crate) const MIN_RECORD: usize = 88 + 1 + 2;
/// A whole record may be this many bytes larger than the maximum body size (upstream 5.x
/// `MessageExtEncoder`).
pub(crate) const RECORD_OVERHEAD: usize = 64 << 10;

/// The longest body that a record can have, even if `maxMessageSize` has been lowered since it was
/// stored. A longer body would not fit into a frame of the remoting protocol.
pub(crate) const MAX_STORED_BODY_BYTES: usize = 16 << 20;

/// Marks a record as having a header checksum. The tag fills the first half of
/// `preparedTransactionOffset`, and the checksum fills the second half.
///
/// Upstream stores a log position in that field, so the field's first byte is 0. One flipped bit
/// cannot turn such a position into the tag, or the tag into a position.
pub(crate) const CHECKSUM_TAG: [u8; 4] = [0xC5, b'C', b'R', b'C'];
/// The distance from the start of `preparedTransactionOffset` to the start of the body.
const CHECKSUM_FIELD_TO_BODY: usize = 8 + 4;

const QUEUE_ID_AT: usize = 12;
pub(crate) const QUEUE_OFFSET_AT: usize = 20;
pub(crate) const PHY_OFFSET_AT: usize = 28;
pub(crate) const SYS_FLAG_AT: usize = 36;
const BORN_HOST_AT: usize = 48;

pub(crate) const SCHEDULE_TOPIC: &str = "SCHEDULE_TOPIC_XXXX";
/// Delay that upstream uses for a level that is not configured.
const UNKNOWN_LEVEL_DELAY_MS: i64 = 1_000;

pub(crate) fn enters_queue(sys_flag: i32) -> bool {
    !matches!(
        sys_flag & TRANSACTION_MASK,
        TRANSACTION_PREPARED | TRANSACTION_ROLLBACK
    )
}

pub(crate) fn is_indexed(sys_flag: i32) -> bool {
    sys_flag & TRANSACTION_MASK != TRANSACTION_ROLLBACK
}

pub(crate) fn i32_at(bytes: &[u8], at: usize) -> Option<i32> {
    Some(i32::from_be_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

pub(crate) fn i64_at(bytes: &[u8], at: usize) -> Option<i64> {
    Some(i64::from_be_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

pub(crate) fn store_timestamp_position(sys_flag: i32) -> usize {
    BORN_HOST_AT + if sys_flag & BORN_HOST_V6 != 0 { 20 } else { 8 }
}

/// The kind of data that starts at a position of the log.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PeekResult {
    Record {
        size: usize,
    },
    Blank {
        size: usize,
    },
    /// Neither a record nor a blank record, for example zeros.
    Invalid,
}

/// Returns the header of a blank record that is `rest` bytes long.
pub(crate) fn blank(rest: u64) -> [u8; END_FILE_MIN_BLANK as usize] {
    let mut head = [0; END_FILE_MIN_BLANK as usize];
    head[..4].copy_from_slice(&(rest as i32).to_be_bytes());
    head[4..].copy_from_slice(&BLANK_MAGIC.to_be_bytes());
    head
}

/// Identifies what `bytes` starts with, by looking at the first 8 bytes.
pub(crate) fn peek(bytes: &[u8]) -> PeekResult {
    let (Some(size), Some(magic)) = (i32_at(bytes, 0), i32_at(bytes, 4)) else {
        return PeekResult::Invalid;
    };
    let Ok(size) = usize::try_from(size) else {
        return PeekResult::Invalid;
    };
    match magic {
        MAGIC_V1 | MAGIC_V2 if size >= MIN_RECORD => PeekResult::Record { size },
        BLANK_MAGIC if size >= END_FILE_MIN_BLANK as usize => PeekResult::Blank { size },
        _ => PeekResult::Invalid,
    }
}

/// The position of a record's body. `head` must contain at least the bytes before the body.
#[inline]
pub(crate) fn body_range(head: &[u8]) -> Option<Range<usize>> {
    let sys_flag = i32_at(head, SYS_FLAG_AT)?;

    // A host is an IPv6 address (16 bytes) or an IPv4 address (4), followed by a port (4).
    let store_host_len = if sys_flag & STORE_HOST_V6 != 0 { 20 } else { 8 };

    // The store timestamp (8 bytes) is followed by the store host, `reconsumeTimes` (4) and
    // `preparedTransactionOffset` (8). Then come body, topic and properties, each preceded by its
    // length.
    let body_len_at = store_timestamp_position(sys_flag) + 8 + store_host_len + 4 + 8;
    let body_len = usize::try_from(i32_at(head, body_len_at)?).ok()?;
    let body_at = body_len_at + 4;
    Some(body_at..body_at.checked_add(body_len)?)
}

/// The positions of those parts of a record that do not lie at a fixed offset.
struct CommitLogRecordLayout {
    store_timestamp_at: usize,
    body: Range<usize>,
    topic: Range<usize>,
    properties_at: usize,
}

impl CommitLogRecordLayout {
    /// Computes the layout of the record in `bytes`, which must begin with a record header. Returns
    /// `None` if the lengths in the record do not add up to the length of `bytes`.
    #[inline]
    fn of(bytes: &[u8]) -> Option<Self> {
        const MAGIC_AT: usize = 4;

        let store_timestamp_at = store_timestamp_position(i32_at(bytes, SYS_FLAG_AT)?);
        let body = body_range(bytes)?;
        let topic_len_at = body.end;

        // The topic's length takes two bytes in format V2, and one byte in format V1.
        let (topic_at, topic_len) = if i32_at(bytes, MAGIC_AT)? == MAGIC_V2 {
            let len = bytes.get(topic_len_at..topic_len_at + 2)?;
            (
                topic_len_at + 2,
                usize::from(u16::from_be_bytes([len[0], len[1]])),
            )
        } else {
            (topic_len_at + 1, usize::from(*bytes.get(topic_len_at)?))
        };

        // The length of the properties always takes two bytes.
        let properties_at = topic_at + topic_len + 2;
        let len = bytes.get(properties_at - 2..properties_at)?;
        let properties_len = usize::from(u16::from_be_bytes([len[0], len[1]]));
        (properties_at + properties_len == bytes.len()).then_some(Self {
            store_timestamp_at,
            body,
            topic: topic_at..topic_at + topic_len,
            properties_at,
        })
    }

    #[inline]
    fn check_header(&self, bytes: &[u8]) -> HeaderCheck {
        HeaderCheck::of_parts(&bytes[..self.body.start], &bytes[self.body.end..])
    }

    /// Whether the record matches both of its checksums.
    #[inline(always)]
    fn is_intact(&self, bytes: &[u8]) -> bool {
        const BODY_CRC_AT: usize = 8;

        let body_crc = crc32fast::hash(&bytes[self.body.clone()]) & 0x7fff_ffff;
        i32_at(bytes, BODY_CRC_AT) == Some(body_crc as i32)
            && self.check_header(bytes) != HeaderCheck::Corrupted
    }
}

/// Computes the header checksum of a record. `header` holds all bytes before the body, and `tail`
/// holds those after the body, in one or more pieces.
///
/// The body's length is not included. It follows from the record's size and the length of `tail`.
#[inline(always)]
pub(crate) fn header_checksum(header: &[u8], tail: &[&[u8]]) -> [u8; 4] {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&header[..checksum_range(header.len()).start]);
    for piece in tail {
        hasher.update(piece);
    }
    hasher.finalize().to_be_bytes()
}

/// The position of the header checksum in a header of `header_len` bytes.
#[inline]
pub(crate) fn checksum_range(header_len: usize) -> Range<usize> {
    let start = header_len - CHECKSUM_FIELD_TO_BODY + CHECKSUM_TAG.len();
    start..start + size_of::<u32>()
}

/// The result of checking a record's header, topic and properties against its header checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HeaderCheck {
    Intact,
    /// The record has no header checksum, because Apache's broker wrote it.
    Unchecked,
    Corrupted,
}

impl HeaderCheck {
    /// Checks the bytes before and after the body of a record.
    #[inline]
    pub(crate) fn of_parts(header: &[u8], tail: &[u8]) -> Self {
        let field = &header[header.len() - CHECKSUM_FIELD_TO_BODY..];
        if field[0] == 0 {
            return Self::Unchecked;
        }

        let stored_checksum = &header[checksum_range(header.len())];
        if field.starts_with(&CHECKSUM_TAG) && stored_checksum == header_checksum(header, &[tail]) {
            Self::Intact
        } else {
            Self::Corrupted
        }
    }

    /// Checks the record that `bytes` consist of. The body may be corrupted.
    pub(crate) fn of(bytes: &[u8]) -> Self {
        CommitLogRecordLayout::of(bytes)
            .map_or(Self::Corrupted, |layout| layout.check_header(bytes))
    }
}

/// Sets the header checksum of a record to zero before the record leaves the store, so that clients
/// see the value that upstream stores in that field.
#[inline]
pub(crate) fn clear_header_checksum(record: &mut [u8]) {
    const FIELD_AT_WITH_IPV4: usize = 76;
    const IPV6_EXTRA_BYTES: usize = 12;

    let Some(head) = record.first_chunk::<MIN_RECORD>() else {
        return;
    };
    let ipv6_flags = i32::from(head[SYS_FLAG_AT + 3]) & (BORN_HOST_V6 | STORE_HOST_V6);
    let mut field_at = FIELD_AT_WITH_IPV4;
    if ipv6_flags != 0 {
        std::hint::cold_path();
        field_at += IPV6_EXTRA_BYTES * ipv6_flags.count_ones() as usize;
    }

    if let Some(field) = record.get_mut(field_at..field_at + 8)
        && field[0] != 0
    {
        field.fill(0);
    }
}

/// Whether `bytes` are exactly one valid record for this position. Performs the same checks as
/// [`StoredRecord::parse`] with its CRC check, but is faster.
pub(crate) fn is_valid(bytes: &[u8], position: u64) -> bool {
    let is_text = |bytes: &[u8]| bytes.is_ascii() || std::str::from_utf8(bytes).is_ok();
    is_intact_with_topic(bytes, position, is_text)
}

/// Whether `bytes` are exactly one valid record for this position, and name this queue in their
/// header.
#[inline]
pub(crate) fn is_valid_in_queue(bytes: &[u8], position: u64, topic: &str, queue_id: i32) -> bool {
    i32_at(bytes, QUEUE_ID_AT) == Some(queue_id)
        && is_intact_with_topic(bytes, position, |stored| stored == topic.as_bytes())
}

/// Whether `bytes` are exactly one record for this position, with an accepted topic, and match
/// their checksums. The checksums are computed last.
#[inline]
fn is_intact_with_topic(bytes: &[u8], position: u64, accepts: impl FnOnce(&[u8]) -> bool) -> bool {
    i64_at(bytes, PHY_OFFSET_AT) == Some(position.cast_signed())
        && peek(bytes) == PeekResult::Record { size: bytes.len() }
        && CommitLogRecordLayout::of(bytes)
            .is_some_and(|layout| accepts(&bytes[layout.topic.clone()]) && layout.is_intact(bytes))
}

/// Splits `bytes` into records by their size fields, without verifying them. Stops at the first
/// bytes that do not look like a whole record.
pub(crate) fn split(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || match peek(bytes) {
        PeekResult::Record { size } => bytes.split_off(..size),
        PeekResult::Blank { .. } | PeekResult::Invalid => None,
    })
}

/// Whether the lengths inside the record that `bytes` consist of add up to the length of `bytes`.
pub(crate) fn has_consistent_lengths(bytes: &[u8]) -> bool {
    CommitLogRecordLayout::of(bytes).is_some()
}

/// Whether a valid record is a *filler*, which replaces records that are lost. No other record has
/// an empty topic.
pub(crate) fn is_filler(bytes: &[u8]) -> bool {
    CommitLogRecordLayout::of(bytes).is_some_and(|layout| layout.topic.is_empty())
}

/// Whether a record names this queue in its header.
#[inline]
pub(crate) fn is_in_queue(bytes: &[u8], topic: &str, queue_id: i32) -> bool {
    i32_at(bytes, QUEUE_ID_AT) == Some(queue_id)
        && CommitLogRecordLayout::of(bytes)
            .is_some_and(|layout| bytes.get(layout.topic) == Some(topic.as_bytes()))
}

/// The properties of a record. `bytes` must be exactly that record.
pub(crate) fn properties(bytes: &[u8]) -> Option<&[u8]> {
    bytes.get(CommitLogRecordLayout::of(bytes)?.properties_at..)
}

/// A record that was read from the log and parsed. It borrows from the record's bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredRecord<'a> {
    pub(crate) size: usize,
    pub(crate) queue_id: i32,
    pub(crate) queue_offset: i64,
    pub(crate) phy_offset: u64,
    pub(crate) sys_flag: i32,
    pub(crate) store_timestamp: i64,
    pub(crate) body_len: usize,
    pub(crate) topic: &'a str,
    pub(crate) properties: &'a [u8],
}

impl<'a> StoredRecord<'a> {
    /// Parses the record at the start of `bytes`, which may be longer than the record. Returns
    /// `None` if the magic code is wrong, if a length field is wrong, or if the topic is not UTF-8.
    /// If `check_crc` is set, also returns `None` if the record does not match its checksums.
    pub(crate) fn parse(bytes: &'a [u8], check_crc: bool) -> Option<Self> {
        let PeekResult::Record { size } = peek(bytes) else {
            return None;
        };
        let bytes = bytes.get(..size)?;
        let layout = CommitLogRecordLayout::of(bytes)?;
        let topic = std::str::from_utf8(bytes.get(layout.topic.clone())?).ok()?;
        if check_crc && !layout.is_intact(bytes) {
            return None;
        }

        Some(Self {
            size,
            queue_id: i32_at(bytes, QUEUE_ID_AT)?,
            queue_offset: i64_at(bytes, QUEUE_OFFSET_AT)?,
            phy_offset: u64::try_from(i64_at(bytes, PHY_OFFSET_AT)?).ok()?,
            sys_flag: i32_at(bytes, SYS_FLAG_AT)?,
            store_timestamp: i64_at(bytes, layout.store_timestamp_at)?,
            body_len: layout.body.len(),
            topic,
            properties: &bytes[layout.properties_at..],
        })
    }

    /// Whether the record's last text field ends with a zero byte. That field is the properties, or
    /// the topic if there are no properties. Valid text never ends with a zero byte, so a zero byte
    /// suggests a torn write.
    pub(crate) fn ends_with_zero(&self) -> bool {
        self.properties.last().or(self.topic.as_bytes().last()) == Some(&0)
    }

    pub(crate) fn property(&self, name: &str) -> Option<Cow<'a, str>> {
        property(self.properties, name)
    }

    /// The record's offset in the given queue, or `None` if the queue does not contain the record.
    pub(crate) fn offset_in(&self, topic: &str, queue_id: i32) -> Option<i64> {
        if self.topic == topic && self.queue_id == queue_id {
            return enters_queue(self.sys_flag).then_some(self.queue_offset);
        }
        if queue_id != 0 || !lmq::is_light_queue(topic) {
            return None;
        }
        lmq::lmq_offsets(self)
            .into_iter()
            .filter(|(name, offset)| name == topic && *offset != lmq::REMOVED)
            .map(|(_, offset)| offset)
            .next()
    }

    /// The hash of the tags, or the due time of a delayed message (upstream
    /// `CommitLog.checkMessageAndReturnSize`).
    pub(crate) fn tags_code(&self, delay_levels_ms: &[i64]) -> i64 {
        let tags_hash = self
            .property("TAGS")
            .map_or(0, |tags| i64::from(java_hash(0, &tags)));

        if self.topic != SCHEDULE_TOPIC {
            return tags_hash;
        }
        let level_text = self.property("DELAY");
        let Some(level) = level_text.and_then(|text| text.trim().parse::<i64>().ok()) else {
            return tags_hash;
        };
        if level <= 0 {
            return tags_hash;
        }

        // Delay levels start at 1. If `level` is above the highest configured level, use the delay
        // of the highest level.
        let index = usize::try_from(level - 1)
            .unwrap_or(usize::MAX)
            .min(delay_levels_ms.len().saturating_sub(1));
        self.store_timestamp
            + delay_levels_ms
                .get(index)
                .copied()
                .unwrap_or(UNKNOWN_LEVEL_DELAY_MS)
    }
}

/// Returns the value of a property. Each entry of `properties` is a name, the byte 1, a value and
/// the byte 2. As in upstream's parser, entries without a separator or with an empty value are
/// ignored, and the last of several values wins. Apache's broker stores a message of a batch with
/// two values of `UNIQ_KEY`.
pub(crate) fn property<'a>(properties: &'a [u8], name: &str) -> Option<Cow<'a, str>> {
    let mut entry_end = properties.len();
    let separators = memchr::memrchr_iter(2, properties);
    for entry_start in separators.map(|position| position + 1).chain([0]) {
        let entry = &properties[entry_start..entry_end];
        if let Some([1, value @ ..]) = entry.strip_prefix(name.as_bytes())
            && !value.is_empty()
        {
            return Some(String::from_utf8_lossy(value));
        }
        entry_end = entry_start.saturating_sub(1);
    }
    None
}

/// Whether `entry`, one name-value pair of a record's properties, has the name `name`.
pub(crate) fn is_property(entry: &[u8], name: &str) -> bool {
    let value = entry.strip_prefix(name.as_bytes());
    value.is_some_and(|value| value.first() == Some(&1))
}

/// Reads the store timestamp from the start of a record.
pub(crate) fn store_timestamp(head: &[u8]) -> Option<i64> {
    let PeekResult::Record { .. } = peek(head) else {
        return None;
    };
    i64_at(head, store_timestamp_position(i32_at(head, SYS_FLAG_AT)?))
}

/// Number of bytes that [`store_timestamp`] needs.
pub(crate) const STORE_TIMESTAMP_HEAD: usize = 76;

/// Java's `String.hashCode`, continued from `seed`.
pub(crate) fn java_hash(seed: i32, text: &str) -> i32 {
    let step = |hash: i32, unit: u16| hash.wrapping_mul(31).wrapping_add(i32::from(unit));
    if !text.is_ascii() {
        return text.encode_utf16().fold(seed, step);
    }

    // Take four bytes at a time, which needs fewer multiplications.
    let (chunks, rest) = text.as_bytes().as_chunks::<4>();
    let hash = chunks.iter().fold(seed, |hash, chunk| {
        let [a, b, c, d] = chunk.map(i32::from);
        let chunk_hash = a * 31_i32.pow(3) + b * 31_i32.pow(2) + c * 31 + d;
        hash.wrapping_mul(31_i32.pow(4)).wrapping_add(chunk_hash)
    });
    rest.iter().map(|byte| u16::from(*byte)).fold(hash, step)
}

/// Hash of an index key. `topic_prefix` is the hash of `topic#`.
pub(crate) fn index_hash(topic_prefix: i32, key: &str) -> i32 {
    java_hash(topic_prefix, key).checked_abs().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::encoder::{CommitLogRecordFields, EncodedRecord};

    fn fields<'a>(
        topic: &'a str,
        body: &'a [u8],
        properties: &'a [u8],
        host: &str,
    ) -> CommitLogRecordFields<'a> {
        CommitLogRecordFields {
            topic,
            queue_id: 3,
            flag: 7,
            // Set both IPv6 bits regardless of the hosts. The store must correct these bits to
            // match the actual addresses.
            sys_flag: 1 | BORN_HOST_V6 | STORE_HOST_V6,
            born_timestamp: 11,
            born_host: host.parse().unwrap(),
            store_host: host.parse().unwrap(),
            reconsume_times: 2,
            body,
            properties,
        }
    }

    fn encode(fields: &CommitLogRecordFields<'_>) -> Vec<u8> {
        let mut out = Vec::new();
        let mut encoded = EncodedRecord::new(fields);
        encoded.write(42, 4096, 1234, |piece| out.extend_from_slice(piece));
        assert_eq!(out.len(), encoded.size);
        out
    }

    #[test]
    fn a_record_reads_back_as_written() {
        let long = "t".repeat(200);
        for topic in ["topic", long.as_str()] {
            for host in ["10.0.0.1:10911", "[2001:db8::1]:10911"] {
                let bytes = encode(&fields(
                    topic,
                    b"hello",
                    b"TAGS\x01TagA\x02KEYS\x01a b\x02",
                    host,
                ));
                let record = StoredRecord::parse(&bytes, true).unwrap();
                assert_eq!(
                    (record.topic, record.queue_id, record.queue_offset),
                    (topic, 3, 42)
                );
                assert_eq!(
                    (record.phy_offset, record.store_timestamp, record.size),
                    (4096, 1234, bytes.len())
                );
                assert_eq!(record.property("KEYS").as_deref(), Some("a b"));
                assert_eq!(record.tags_code(&[]), 2_598_919);
                assert_eq!(store_timestamp(&bytes[..STORE_TIMESTAMP_HEAD]), Some(1234));
            }
        }
    }

    #[test]
    fn a_truncated_record_or_any_flipped_bit_is_rejected() {
        let long = "t".repeat(200);
        for (topic, host) in [("topic", "10.0.0.1:1"), (&long, "[2001:db8::1]:1")] {
            let bytes = encode(&fields(topic, b"some body", b"TAGS\x01a\x02", host));
            assert!(is_valid(&bytes, 4096) && !is_valid(&bytes, 4097));

            for at in 0..bytes.len() {
                assert!(StoredRecord::parse(&bytes[..at], true).is_none());
                for bit in 0..8 {
                    let mut flipped = bytes.clone();
                    flipped[at] ^= 1 << bit;
                    assert!(!is_valid(&flipped, 4096), "bit {bit} of byte {at}");
                    assert!(StoredRecord::parse(&flipped, true).is_none());
                }
            }
        }
    }

    #[test]
    fn a_record_without_a_header_checksum_is_checked_by_its_body() {
        for host in ["10.0.0.1:1", "[2001:db8::1]:1"] {
            let mut bytes = encode(&fields("topic", b"body", b"", host));
            let body = body_range(&bytes).unwrap();
            assert_eq!(HeaderCheck::of(&bytes), HeaderCheck::Intact);

            clear_header_checksum(&mut bytes);
            let field_at = body.start - CHECKSUM_FIELD_TO_BODY;
            assert_eq!(i64_at(&bytes, field_at), Some(0));

            // Upstream stores the position of a half message in the field, and clients see it.
            bytes[field_at + 7] = 99;
            clear_header_checksum(&mut bytes);
            assert_eq!(i64_at(&bytes, field_at), Some(99));
            assert!(is_valid(&bytes, 4096));

            bytes[body.start] ^= 1;
            assert!(!is_valid(&bytes, 4096));
        }
    }

    #[test]
    fn hashes_match_java_hash_code() {
        assert_eq!(java_hash(0, "TagA"), 2_598_919);
        assert_eq!(java_hash(0, "polygenelubricants"), i32::MIN);
        assert_eq!(java_hash(0, "Aa"), java_hash(0, "BB"));
        assert_eq!(java_hash(0, "中文"), 646_394);
        assert_eq!(
            java_hash(java_hash(0, "topic#"), "key"),
            java_hash(0, "topic#key")
        );
    }

    proptest::proptest! {
        #[test]
        fn no_bytes_make_the_reader_panic(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..300), v2: bool, size in 0i32..400) {
            let mut bytes = bytes;
            if bytes.len() >= 8 {
                bytes[..4].copy_from_slice(&size.to_be_bytes());
                bytes[4..8].copy_from_slice(&if v2 { MAGIC_V2 } else { MAGIC_V1 }.to_be_bytes());
            }
            let _ = StoredRecord::parse(&bytes, true);
            let _ = store_timestamp(&bytes);
        }
    }
}
