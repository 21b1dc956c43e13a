//! Caches the latest headers of a connection. A client repeats most of its header in each request,
//! and comparing a header with a cached one takes a tenth of the time of parsing it.
//!
//! The cache relies on one fact. Suppose that a JSON header has the same length as a cached header,
//! and differs from it only in ext values and in the digits of `opaque`. Then all fields are at the
//! same positions in both headers.

use std::num::NonZeroU32;

use super::send_cache::CachedSendHeader;
use super::{JsonHeaderFieldIndex, RemotingHeaderView, is_quoted};
use crate::{DecodeError, SerializeType};

/// Number of cached headers. A client's headers alternate between a few lengths, so the cache has
/// several slots, which are selected by the header's length.
const CACHE_CAPACITY: usize = 4;
/// Longer headers are not cached, to save memory on idle connections.
const MAX_CACHED_HEADER_LEN: usize = 1024;
/// A number with this many digits always fits into an `i32`.
const MAX_DIGITS: usize = 9;
/// The upper bound of `max_misses`, which is the number of consecutive cache misses that are
/// tolerated before the cached send header is replaced.
const MAX_TOLERATED_MISSES: u32 = 1024;

/// The last headers of one connection.
#[derive(Debug, Default)]
pub struct RemotingHeaderCache {
    entries: [CachedRemotingHeader; CACHE_CAPACITY],
    /// Positions of the fields in the last parsed header.
    last_header_field_index: JsonHeaderFieldIndex,
    /// How many send headers have been cached so far. Layout ids are derived from it.
    cached_send_count: u32,
}

/// A parsed header in the cache. It has a mask that tells which bytes of a later header must be
/// equal for a cache hit.
#[derive(Debug, Default)]
struct CachedRemotingHeader {
    /// The bytes of the cached header. The field stays empty until two headers in a row have had
    /// the same length, which suggests that the client repeats its header. Many connections send
    /// only one request, so caching the first header would often be wasted work.
    header: Vec<u8>,
    /// A mask for comparing a new header with `header`: 0xFF for each byte that must be equal, and
    /// 0 for each byte that may differ.
    fixed_byte_mask: Vec<u8>,
    index: JsonHeaderFieldIndex,
    /// The parsed fields that are the same in every header that matches this cache entry.
    view: Option<RemotingHeaderView<'static>>,
    /// Length of the last header that missed this entry and had to be parsed.
    last_missed_header_len: usize,
    /// The parsed form of `header`, if it is the header of a send request.
    send_header: Option<Box<CachedSendHeader>>,
    /// The number of consecutive headers that had the same structure as `header`, but did not match
    /// `send_header`.
    consecutive_misses: u32,
    /// How many consecutive headers may fail to match `send_header` before `send_header` is
    /// replaced.
    max_misses: u32,
}

impl RemotingHeaderCache {
    /// Parses a header with the same result as [`RemotingHeaderView::parse_dialect`], but faster if
    /// the header resembles an earlier JSON header. Updates the cache for later calls.
    ///
    /// Clients repeat almost the same header, so the header's length selects a cache entry. An
    /// entry caches an earlier header at two levels:
    /// - its *structure*, which is the positions of its fields;
    /// - for a send request, also its parsed values, as `send_header`.
    ///
    /// `strict_json` is a buffer, in which a header in fastjson's dialect is converted to plain
    /// JSON.
    ///
    /// # Errors
    ///
    /// If the header is truncated or malformed.
    pub fn parse<'a>(
        &'a mut self,
        serialize_type: SerializeType,
        header: &'a [u8],
        strict_json: &'a mut Vec<u8>,
    ) -> Result<RemotingHeaderView<'a>, DecodeError> {
        if serialize_type != SerializeType::Json {
            return RemotingHeaderView::parse_dialect(serialize_type, header, strict_json);
        }

        let slot = header.len() % CACHE_CAPACITY;
        let entry = &mut self.entries[slot];

        // Fastest case: the entry holds a send header, and `header` differs from it only in values
        // that change with each send. Of those values, only the opaque, the queue id and the born
        // timestamp need to be parsed.
        if let Some(send) = &entry.send_header
            && let Some(queue_id_and_time) = send.match_header(&entry.header, header)
            && let Some(view) = entry.view_with_opaque(header)
        {
            entry.last_missed_header_len = 0;
            entry.consecutive_misses = 0;
            let mut view = view.indexed(header, &entry.index);
            view.send_cache_hit = entry
                .send_header
                .as_ref()
                .map(|send| send.hit(header, queue_id_and_time));
            return Ok(view);
        }

        // Second case: `header` has the same fields at the same positions as the cached header, so
        // the cached index of fields applies.
        if let Some(view) = entry.view_if_same_structure(header) {
            entry.last_missed_header_len = 0;

            // The fastest case did not apply, which counts as a miss for the entry's `send_header`.
            // After enough misses in a row, cache `header` as the new send header, with a new id
            // for the layout of its message properties.
            let should_replace_send_header = entry.count_send_miss();
            if should_replace_send_header {
                let layout_id = next_layout_id(&mut self.cached_send_count, slot);
                entry.cache_send_header(
                    header,
                    &view.indexed(header, &entry.index.clone()),
                    layout_id,
                );
            }
            return Ok(view.indexed(header, &entry.index));
        }

        // Slowest case: parse the whole header. A header that is not plain JSON goes to the parser
        // for fastjson's dialect, and is not cached.
        let Ok(view) = RemotingHeaderView::parse_json(header, &mut self.last_header_field_index)
        else {
            return RemotingHeaderView::parse_dialect(serialize_type, header, strict_json);
        };

        // Cache a header only if the client seems to repeat it, that is, if this entry has missed
        // twice in a row for headers of the same length.
        if header.len() <= MAX_CACHED_HEADER_LEN {
            if entry.last_missed_header_len == header.len() {
                entry.cache_structure(header, &view, &self.last_header_field_index);
                let layout_id = next_layout_id(&mut self.cached_send_count, slot);
                entry.cache_send_header(header, &view, layout_id);
            }
            entry.last_missed_header_len = header.len();
        }
        Ok(view.indexed(header, &self.last_header_field_index))
    }
}

/// Returns a new id for the property layout of the send header that is cached in `slot`. Returns
/// `None` in the rare case that the counter wraps around and the id would be 0.
///
/// The id modulo [`CACHE_CAPACITY`] equals `slot`. Two headers that are cached at the same time
/// therefore have ids with different remainders.
fn next_layout_id(cached_send_count: &mut u32, slot: usize) -> Option<NonZeroU32> {
    *cached_send_count = cached_send_count.wrapping_add(1);
    NonZeroU32::new(cached_send_count.wrapping_mul(CACHE_CAPACITY as u32) + slot as u32)
}

impl CachedRemotingHeader {
    /// Records that a header did not match the cached send header. Returns whether that header
    /// should replace the cached one. The number of tolerated misses doubles with each replacement,
    /// so that little time is wasted on a client whose headers always differ.
    fn count_send_miss(&mut self) -> bool {
        if self.send_header.is_none() {
            return false;
        }
        self.consecutive_misses += 1;
        if self.consecutive_misses <= self.max_misses {
            return false;
        }
        self.consecutive_misses = 0;
        self.max_misses = (2 * self.max_misses).min(MAX_TOLERATED_MISSES);
        true
    }

    /// Replaces the cached send header with `header`. `header` must have the same structure as the
    /// header in this cache entry.
    fn cache_send_header(
        &mut self,
        header: &[u8],
        view: &RemotingHeaderView<'_>,
        layout: Option<NonZeroU32>,
    ) {
        self.send_header = None;
        let (Some(layout), Some(fields)) = (layout, self.index.fields()) else {
            return;
        };
        if self.header.len() == header.len() {
            let send = CachedSendHeader::learn(header, view, self.index.opaque, fields, layout);
            self.send_header = send.map(Box::new);
            self.header.copy_from_slice(header);
        }
    }

    /// If `header` has the same structure as the cached header, returns a view of `header` without
    /// its ext fields.
    fn view_if_same_structure(&self, header: &[u8]) -> Option<RemotingHeaderView<'static>> {
        if header.len() != self.header.len() {
            return None;
        }
        // The comparison has no branches, so that the compiler can vectorize it. A new quote or
        // backslash would change where a JSON string ends, so such a byte counts as a difference.
        let bytes = header.iter().zip(&self.header).zip(&self.fixed_byte_mask);
        let changed = bytes.fold(0, |changed, ((&new, &old), &fixed)| {
            let difference = new ^ old;
            let ends_text = new == b'"' || new == b'\\';
            let new_delimiter = if ends_text { difference } else { 0 };
            changed | (difference & fixed) | new_delimiter
        });
        if changed != 0 {
            return None;
        }
        self.view_with_opaque(header)
    }

    /// Returns a copy of the cached view, with its `opaque` field taken from `header`. Returns
    /// `None` if that field contains anything but digits.
    fn view_with_opaque(&self, header: &[u8]) -> Option<RemotingHeaderView<'static>> {
        let mut opaque = 0;
        for byte in &header[self.index.opaque.range()] {
            let digit = byte.wrapping_sub(b'0');
            if digit > 9 {
                return None;
            }
            opaque = opaque * 10 + i32::from(digit);
        }
        let mut view = self.view?;
        view.opaque = opaque;
        Some(view)
    }

    /// Replaces the contents of this cache entry with `header`, whose parsed form is `view` and
    /// whose field positions are `index`. Also records which bytes may differ in a later header
    /// that has the same structure, that is, the same fields at the same positions.
    ///
    /// The entry is left empty if `header` cannot be cached: it has a remark, it has more ext
    /// fields than `index` can hold, or its opaque does not consist of 1 to [`MAX_DIGITS`] digits.
    fn cache_structure(
        &mut self,
        header: &[u8],
        view: &RemotingHeaderView<'_>,
        index: &JsonHeaderFieldIndex,
    ) {
        *self = Self {
            max_misses: 1,
            ..Self::default()
        };

        let opaque = &header[index.opaque.range()];
        let (Some(view_without_ext), Some(fields)) = (view.without_ext(), index.fields()) else {
            return;
        };
        if !(1..=MAX_DIGITS).contains(&opaque.len()) || !opaque.iter().all(u8::is_ascii_digit) {
            return;
        }

        // In the mask, 0xFF marks a byte that is fixed, and 0 a byte that may differ. Only the
        // opaque and the quoted values of ext fields may differ.
        self.fixed_byte_mask = vec![0xFF; header.len()];
        self.fixed_byte_mask[index.opaque.range()].fill(0);
        for &[_name, value] in fields {
            // An unquoted number or boolean is fixed. In a later header, other bytes at its place
            // could end the value earlier, and so change the structure.
            if !is_quoted(header, value) {
                continue;
            }

            // Quotes and backslashes are fixed, because they determine where the value ends.
            for position in value.range() {
                let is_fixed = matches!(header[position], b'"' | b'\\');
                self.fixed_byte_mask[position] = if is_fixed { 0xFF } else { 0 };
            }
        }

        self.header = header.to_vec();
        self.index = *index;
        self.view = Some(view_without_ext);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::RemotingCommand;
    use crate::send::SendHeader;

    const JSON: SerializeType = SerializeType::Json;

    fn command(view: &RemotingHeaderView<'_>) -> RemotingCommand {
        RemotingCommand::from_view(view, JSON, Bytes::new())
    }

    fn send(opaque: &str, queue: &str, properties: &str) -> String {
        format!(
            r#"{{"code":310,"extFields":{{"b":"topic","e":"{queue}","i":"{properties}","m":false}},"flag":0,"language":"JAVA","opaque":{opaque},"version":409}}"#
        )
    }

    fn read_alone(header: &str) -> Result<RemotingCommand, DecodeError> {
        let mut strict = Vec::new();
        let read = RemotingHeaderView::parse_dialect(JSON, header.as_bytes(), &mut strict);
        read.map(|view| command(&view))
    }

    /// Parses two headers on one connection. Returns the result for the second, and whether it hit
    /// the cache.
    fn read_after(first: &str, second: &str) -> (Result<RemotingCommand, DecodeError>, bool) {
        let mut memory = RemotingHeaderCache::default();
        let mut strict = Vec::new();
        for _ in 0..2 {
            let known = memory.parse(JSON, first.as_bytes(), &mut strict);
            known.unwrap();
        }
        let repeated =
            memory.entries[second.len() % CACHE_CAPACITY].view_if_same_structure(second.as_bytes());
        let read = memory.parse(JSON, second.as_bytes(), &mut strict);
        (read.map(|view| command(&view)), repeated.is_some())
    }

    #[test]
    fn a_header_hits_the_cache_only_if_just_its_values_differ() {
        let first = send("1000001", "3", r"KEY\u0001abc\u0002");
        for (second, repeated) in [
            (first.clone(), true),
            (send("1000002", "0", r"KEY\u0001xyz\u0002"), true),
            (send("1000002", "0", r"KEY\u0002xyz\u0001"), true),
            // In these headers, some numbers have a different digit count. That changes the
            // header's total length, or at least the lengths of individual fields.
            (send("10000020", "0", r"KEY\u0001xyz\u0002"), false),
            (send("100000", "10", r"KEY\u0001xyz\u0002"), false),
            (send("-100001", "0", r"KEY\u0001xyz\u0002"), false),
            // The header has the same length, but a JSON string ends at another position or has
            // other escapes.
            (send("1000002", "0", r"KEY\u0001x\tz\u002"), false),
            (send("1000002", "0", r#"KEY\u0001","q":"1"#), false),
            (first.replace("310", "320"), false),
            (first.replace("false", "true "), false),
            (first.replace(r#""b""#, r#""c""#), false),
        ] {
            assert_eq!(
                read_after(&first, &second),
                (read_alone(&second), repeated),
                "{second}"
            );
        }
    }

    #[test]
    fn a_single_request_is_not_cached() {
        let mut memory = RemotingHeaderCache::default();
        let mut strict = Vec::new();
        for digits in 1..9 {
            let header = send(&"7".repeat(digits), "0", "");
            let read = memory.parse(JSON, header.as_bytes(), &mut strict);
            read.unwrap();
        }
        assert!(memory.entries.iter().all(|known| known.header.is_empty()));
    }

    /// Everything that the broker reads from a send header, as text.
    fn sent(view: &RemotingHeaderView<'_>) -> String {
        let send = match SendHeader::parse(view) {
            Ok(send) => send,
            Err(error) => return error.to_string(),
        };
        let mut properties = Vec::new();
        send.append_properties(&mut properties);
        let header = SendHeader {
            cache_hit: None,
            ..send
        };
        format!("{header:?} {:?}", String::from_utf8(properties).unwrap())
    }

    /// Parses the header `second` on a connection that has already received the headers in `first`.
    /// Returns the values that are read from `second`, and the layout id of its properties.
    fn repeat(first: &[String], second: &str) -> (String, Option<NonZeroU32>) {
        let mut memory = RemotingHeaderCache::default();
        let mut strict = Vec::new();
        for header in first {
            let known = memory.parse(JSON, header.as_bytes(), &mut strict);
            known.unwrap();
        }
        let view = memory.parse(JSON, second.as_bytes(), &mut strict);
        let Ok(view) = view else {
            return ("no header".to_owned(), None);
        };
        let layout = view
            .send_cache_hit
            .map(|r| r.append_properties(&mut Vec::new()));
        (sent(&view), layout)
    }

    fn sent_alone(header: &str) -> String {
        let mut strict = Vec::new();
        let view = RemotingHeaderView::parse_dialect(JSON, header.as_bytes(), &mut strict);
        view.map_or("no header".to_owned(), |view| sent(&view))
    }

    /// Builds the header of a signed send request, as Java producers write it.
    fn whole(opaque: u32, queue: u32, time: u64, wait: bool, key: &str, signature: &str) -> String {
        format!(
            r#"{{"code":310,"extFields":{{"a":"group","b":"topic","c":"TBW102","d":"4","e":"{queue}","f":"0","g":"{time}","h":"0","i":"KEYS\u0001o-{key}\u0002UNIQ_KEY\u0001{key}\u0002WAIT\u0001{wait}\u0002own\u0001caf\u00e9 \t\u0002TAGS\u0001A","j":"0","k":"false","m":"false","Signature":"{signature}"}},"flag":0,"language":"JAVA","opaque":{opaque},"serializeTypeCurrentRPC":"JSON","version":409}}"#
        )
    }

    #[test]
    fn a_repeated_send_is_not_parsed_again() {
        let first = whole(1001, 3, 1_700_000_000_001, true, "7F01", "c2ln");
        let again = whole(1002, 0, 1_700_000_000_999, true, "7F02", "/+=x");
        for (learned, second, repeats) in [
            (vec![&first, &first], &again, true),
            // A header with different values misses the cache and is parsed. It is cached only once
            // it is repeated.
            (
                vec![&first, &first],
                &again.replace("topic", "other"),
                false,
            ),
            (vec![&first, &first], &again.replace("WAIT", "wait"), false),
            (
                vec![&first, &first],
                &again.replace("7F02", "7\u{2}02"),
                false,
            ),
            (vec![&first, &first], &again.replace("7F02", "7é2"), false),
            (
                vec![
                    &first,
                    &first,
                    &again.replace("topic", "other"),
                    &again.replace("topic", "other"),
                ],
                &again.replace("topic", "other"),
                true,
            ),
        ] {
            let learned: Vec<String> = learned.into_iter().cloned().collect();
            let (read, layout) = repeat(&learned, second);
            assert_eq!(read, sent_alone(second));
            assert_eq!(layout.is_some(), repeats, "{second}");
        }
    }

    proptest::proptest! {
        #[test]
        fn a_changed_header_reads_as_if_it_were_the_first(
            changes in proptest::collection::vec((proptest::num::usize::ANY, proptest::sample::select(&b"\"\\u01,:{} ax9"[..])), 0..4),
        ) {
            let first = send("1000001", "3", r"KEY\u0001abc\u0002");
            let mut second = first.clone().into_bytes();
            for (at, byte) in changes {
                let at = at % second.len();
                second[at] = byte;
            }
            let second = String::from_utf8(second).unwrap();
            proptest::prop_assert_eq!(read_after(&first, &second).0, read_alone(&second));
        }

        #[test]
        fn a_changed_send_reads_as_if_it_were_the_first(
            changes in proptest::collection::vec((proptest::num::usize::ANY, proptest::sample::select(&b"\"\\u01,:{} -ax9\x01\x02\x1f"[..])), 0..4),
            queue in 0u32..9, time in 1_700_000_000_000u64..1_800_000_000_000, key in "[0-9A-F]{4}",
        ) {
            let first = whole(1001, 3, 1_700_000_000_001, true, "7F01", "c2ln");
            let mut second = whole(1002, queue, time, true, &key, "abcd").into_bytes();
            for (at, byte) in changes {
                let at = at % second.len();
                second[at] = byte;
            }
            let second = String::from_utf8(second).unwrap();
            // Check the changed header twice: while only the first header is cached, and after the
            // changed header has been cached too.
            for learned in [vec![first.clone(); 2], vec![first.clone(), first, second.clone(), second.clone()]] {
                if learned.iter().all(|header| sent_alone(header) != "no header") {
                    proptest::prop_assert_eq!(repeat(&learned, &second).0, sent_alone(&second));
                }
            }
        }
    }
}
