//! Caches the header of a producer's send request.
//!
//! A producer's next request usually differs in only a few values: `opaque`, the queue id, the born
//! timestamp and the unique key. With the cache, the other fields are not parsed again, and the
//! properties are not unescaped again.

use std::borrow::Cow;
use std::num::NonZeroU32;

use super::send::{SendHeader, short_field_name, uses_short_field_names};
use super::{HeaderTextSpan, RemotingHeaderView, is_quoted};
use crate::ext::parse_unsigned;
use crate::message::{NAME_VALUE_SEPARATOR, PROPERTY_SEPARATOR};
use crate::request_code;
use crate::text::EscapedHeaderText;

/// Properties whose values differ from message to message. The broker needs only the positions of
/// these values.
const VARIABLE_PROPERTIES: [&str; 3] = ["UNIQ_KEY", "KEYS", "TAGS"];

/// A parsed send header, with a record of which bytes may differ in a later header. A later header
/// is a cache hit only if all the remaining bytes are the same as in this header.
#[derive(Debug)]
pub(super) struct CachedSendHeader {
    /// One mask byte for each header byte: 0xFF if a later header must have the same byte to match,
    /// and 0 if the byte may differ.
    fixed_byte_mask: Vec<u8>,
    /// The spans of the values that may differ in a later header. That header matches only if its
    /// text in these spans needs no JSON escaping.
    variable_fields: Vec<HeaderTextSpan>,
    queue_id: HeaderTextSpan,
    born_timestamp: HeaderTextSpan,
    producer_group: HeaderTextSpan,
    default_topic: HeaderTextSpan,
    raw_properties: HeaderTextSpan,
    /// The parsed fields that are the same in every matching request. The string fields that are
    /// read anew from each request's header are left empty here.
    fixed_fields: SendHeader<'static>,
    /// The properties with their escapes resolved.
    unescaped_properties: Vec<u8>,
    /// The property values that may differ in a later header. Each entry has the value's span in
    /// the header, and the value's offset in `unescaped_properties`.
    variable_properties: Vec<(HeaderTextSpan, usize)>,
    layout_id: NonZeroU32,
}

/// The header of a request that matches a [`CachedSendHeader`].
#[derive(Clone, Copy, Debug)]
pub(super) struct SendHeaderCacheHit<'a> {
    cached: &'a CachedSendHeader,
    header: &'a [u8],
    queue_id: i32,
    born_timestamp: i64,
}

/// The positions of the uncached values in a send header. These values are either read anew from
/// each request, or ignored.
#[derive(Default)]
struct SendFieldSpans {
    queue_id: Option<HeaderTextSpan>,
    born_timestamp: Option<HeaderTextSpan>,
    producer_group: Option<HeaderTextSpan>,
    default_topic: Option<HeaderTextSpan>,
    raw_properties: Option<HeaderTextSpan>,
    /// The spans of the values of unknown fields. A field is unknown if [`SendHeader`] does not
    /// have it, like a signature. Only quoted values that need no escaping are included.
    unknown_fields: Vec<HeaderTextSpan>,
}

impl SendFieldSpans {
    /// Finds the spans of the uncached values among the `fields` of a request with this `code`.
    /// Returns `None` if the header repeats a field for which this struct has a dedicated span,
    /// such as the queue id.
    #[inline]
    fn locate(header: &[u8], code: i32, fields: &[[HeaderTextSpan; 2]]) -> Option<Self> {
        let has_short_names = uses_short_field_names(code);
        let mut spans = Self::default();

        for &[key, value] in fields {
            let slot = match short_field_name(has_short_names, key.text(header)?.bytes) {
                Some(b'e') => &mut spans.queue_id,
                Some(b'g') => &mut spans.born_timestamp,
                Some(b'a') => &mut spans.producer_group,
                Some(b'c') => &mut spans.default_topic,
                Some(b'i') => &mut spans.raw_properties,
                Some(_) => continue,
                None => {
                    if is_quoted(header, value) && is_plain(&header[value.range()]) {
                        spans.unknown_fields.push(value);
                    }
                    continue;
                }
            };
            if slot.is_some() {
                return None;
            }
            *slot = Some(value);
        }
        Some(spans)
    }
}

impl CachedSendHeader {
    /// Builds the cached form of a send header. A producer's headers are nearly identical, so a
    /// later header needs no parsing if it differs from this one only in values that change with
    /// each send.
    ///
    /// `header` is the raw JSON, and `view` is its parsed form. `opaque` is the position of the
    /// request id (the `opaque` field) in `header`. `fields` has the positions of the key and the
    /// value of each ext field. `layout_id` is a new id for the layout of this header's message
    /// properties.
    ///
    /// Returns `None` if the header cannot be cached, because:
    /// - it is not a valid header of a send request,
    /// - one of the fields in [`SendFieldSpans`] occurs twice, or
    /// - its queue id or born timestamp is missing, or has characters other than digits.
    pub(super) fn learn(
        header: &[u8],
        view: &RemotingHeaderView<'_>,
        opaque: HeaderTextSpan,
        fields: &[[HeaderTextSpan; 2]],
        layout_id: NonZeroU32,
    ) -> Option<Self> {
        if !matches!(
            view.code,
            request_code::SEND_MESSAGE
                | request_code::SEND_MESSAGE_V2
                | request_code::SEND_BATCH_MESSAGE
        ) {
            return None;
        }
        let send_header = SendHeader::parse(view).ok()?;
        let spans = SendFieldSpans::locate(header, view.code, fields)?;

        // When a later header matches the cache, its queue id and born timestamp are read as plain
        // digits. So check that both consist only of digits here.
        let queue_id = spans.queue_id?;
        let born_timestamp = spans.born_timestamp?;
        parse_unsigned(&header[queue_id.range()])?;
        parse_unsigned(&header[born_timestamp.range()])?;

        // Unescape the properties once, and find the values in them that differ between messages.
        let mut properties = Vec::new();
        send_header.properties.append_to(&mut properties);
        let raw_properties = spans.raw_properties.unwrap_or_default();
        let variable_properties = locate_variable_properties(header, raw_properties, &properties);

        // Later headers are compared with this header through a mask. Clear the mask for all bytes
        // that may change between requests. These include the values of unknown fields, such as a
        // signature, which `SendHeader` does not hold.
        let mut variable_fields = spans.unknown_fields;
        variable_fields.extend(variable_properties.iter().map(|(span, _)| *span));
        let mut fixed_byte_mask = vec![0xFF; header.len()];
        for span in [opaque, queue_id, born_timestamp]
            .iter()
            .chain(&variable_fields)
        {
            fixed_byte_mask[span.range()].fill(0);
        }

        Some(Self {
            fixed_byte_mask,
            variable_fields,
            queue_id,
            born_timestamp,
            producer_group: spans.producer_group.unwrap_or_default(),
            default_topic: spans.default_topic.unwrap_or_default(),
            raw_properties,
            // The cache outlives `header`, so it cannot borrow from it. The topic and the broker
            // name are copied. The other texts are left empty here, because they are read from each
            // request through the spans above.
            fixed_fields: SendHeader {
                producer_group: EscapedHeaderText::default(),
                topic: Cow::Owned(send_header.topic.into_owned()),
                default_topic: EscapedHeaderText::default(),
                properties: EscapedHeaderText::default(),
                broker_name: send_header
                    .broker_name
                    .map(|name| Cow::Owned(name.into_owned())),
                cache_hit: None,
                ..send_header
            },
            unescaped_properties: properties,
            variable_properties,
            layout_id,
        })
    }

    /// Compares a new send `header` with the cached header, whose raw bytes are `cached_header`. If
    /// the two match, returns the queue id and the born timestamp of `header`.
    ///
    /// Some values in a header are *variable*, which means that they may change from send to send.
    /// All other bytes are *fixed*. The two headers match if they differ only in variable values.
    /// `fixed_byte_mask` has 0xFF for each fixed byte, and 0 for the rest.
    pub(super) fn match_header(&self, cached_header: &[u8], header: &[u8]) -> Option<(i32, i64)> {
        if header.len() != self.fixed_byte_mask.len()
            || cached_header.len() != self.fixed_byte_mask.len()
        {
            return None;
        }

        // All fixed bytes must be equal. The comparison has no branches, so that the compiler can
        // vectorize it.
        let bytes = header.iter().zip(cached_header).zip(&self.fixed_byte_mask);
        let differing_bits = bytes.fold(0, |differing_bits, ((&new, &old), &mask)| {
            differing_bits | ((new ^ old) & mask)
        });
        if differing_bits != 0 {
            return None;
        }

        // The variable values are used without unescaping, so they must contain no escapes. They
        // must contain no quote either, because a quote would end the JSON string early.
        let has_plain_values = self
            .variable_fields
            .iter()
            .all(|value| is_plain(&header[value.range()]));
        if !has_plain_values {
            return None;
        }

        let queue_id = i32::try_from(parse_unsigned(&header[self.queue_id.range()])?).ok()?;
        let born_timestamp = parse_unsigned(&header[self.born_timestamp.range()])?;
        Some((queue_id, born_timestamp))
    }

    /// The cache hit for `header`, with the values that [`Self::match_header`] has read from it.
    pub(super) fn hit<'a>(
        &'a self,
        header: &'a [u8],
        (queue_id, born_timestamp): (i32, i64),
    ) -> SendHeaderCacheHit<'a> {
        SendHeaderCacheHit {
            cached: self,
            header,
            queue_id,
            born_timestamp,
        }
    }
}

impl<'a> SendHeaderCacheHit<'a> {
    /// Returns the same as [`SendHeader::parse`], without parsing.
    pub(super) fn send_header(self) -> Option<SendHeader<'a>> {
        let fixed = &self.cached.fixed_fields;
        Some(SendHeader {
            producer_group: self.cached.producer_group.text(self.header)?,
            topic: Cow::Borrowed(&fixed.topic),
            default_topic: self.cached.default_topic.text(self.header)?,
            default_topic_queue_nums: fixed.default_topic_queue_nums,
            queue_id: self.queue_id,
            sys_flag: fixed.sys_flag,
            born_timestamp: self.born_timestamp,
            flag: fixed.flag,
            properties: self.cached.raw_properties.text(self.header)?,
            reconsume_times: fixed.reconsume_times,
            unit_mode: fixed.unit_mode,
            max_reconsume_times: fixed.max_reconsume_times,
            batch: fixed.batch,
            broker_name: fixed.broker_name.as_deref().map(Cow::Borrowed),
            cache_hit: Some(self),
        })
    }

    /// Appends the message's unescaped properties to `out`, and returns an id for the layout of the
    /// properties. On one connection, messages with the same layout id have the same properties at
    /// the same positions.
    pub(super) fn append_properties(self, out: &mut Vec<u8>) -> NonZeroU32 {
        let start = out.len();
        out.extend_from_slice(&self.cached.unescaped_properties);
        for (span, offset) in &self.cached.variable_properties {
            let value = &self.header[span.range()];
            out[start + offset..start + offset + value.len()].copy_from_slice(value);
        }
        self.cached.layout_id
    }
}

/// Whether these bytes are ASCII characters that need no escaping in JSON. The property separators
/// need escaping, so they are not plain.
fn is_plain(bytes: &[u8]) -> bool {
    // The check has no branches, so that the compiler can vectorize it.
    let special_bits = bytes.iter().fold(0, |special_bits, &byte| {
        let is_unprintable = !(b' '..0x80).contains(&byte);
        special_bits | u8::from(is_unprintable) | u8::from(byte == b'"') | u8::from(byte == b'\\')
    });
    special_bits == 0
}

/// Finds the values of [`VARIABLE_PROPERTIES`] in a JSON header. These are the properties that
/// differ from message to message, such as `KEYS`. Values that contain escapes are left out.
///
/// The properties are given twice. `escaped_span` is their position in `header`, where they are
/// JSON-escaped. `unescaped` holds them without escapes, as `name 0x01 value 0x02` for each
/// property.
///
/// Returns each value's span in `header` and its offset in `unescaped`.
fn locate_variable_properties(
    header: &[u8],
    escaped_span: HeaderTextSpan,
    unescaped: &[u8],
) -> Vec<(HeaderTextSpan, usize)> {
    let escaped_range = escaped_span.range();
    let mut values = Vec::new();

    // JSON escapes the separators 0x01 and 0x02. So a value without escapes of its own is exactly
    // one run of bytes between two escapes. Examine each such run.
    let mut run_start = escaped_range.start;
    while run_start < escaped_range.end {
        let next_escape = header[run_start..escaped_range.end]
            .iter()
            .position(|byte| *byte == b'\\');
        let run_end = next_escape.map_or(escaped_range.end, |distance| run_start + distance);
        let run = &header[run_start..run_end];

        // Unescape everything before the run, to find the run's offset in `unescaped`.
        let mut unescaped_before_run = Vec::new();
        let has_escapes = true;
        EscapedHeaderText::new(&header[escaped_range.start..run_start], has_escapes)
            .append_to(&mut unescaped_before_run);
        let unescaped_offset = unescaped_before_run.len();

        // Keep the run if it appears unchanged in `unescaped`, and is the whole value of a variable
        // property. A whole value comes directly after the property's name, and ends at a separator
        // or at the end of the properties.
        let appears_unchanged = unescaped.starts_with(&unescaped_before_run)
            && unescaped[unescaped_offset..].starts_with(run);
        let reaches_end_of_value = unescaped
            .get(unescaped_offset + run.len())
            .is_none_or(|byte| *byte == PROPERTY_SEPARATOR);
        if appears_unchanged
            && reaches_end_of_value
            && is_plain(run)
            && ends_with_variable_property_name(&unescaped_before_run)
        {
            values.push((HeaderTextSpan::plain(run_start, run_end), unescaped_offset));
        }

        // Skip the escape after the run: `\uXXXX` has 6 bytes, and every other escape has 2.
        let is_unicode_escape = header.get(run_end + 1) == Some(&b'u');
        run_start = run_end + if is_unicode_escape { 6 } else { 2 };
    }
    values
}

/// Whether `text` ends with the complete name of one of the [`VARIABLE_PROPERTIES`], followed by
/// the separator between name and value.
fn ends_with_variable_property_name(text: &[u8]) -> bool {
    let name = text
        .strip_suffix(&[NAME_VALUE_SEPARATOR])
        .unwrap_or_default();
    VARIABLE_PROPERTIES.iter().any(|changing| {
        let before = name.strip_suffix(changing.as_bytes());
        before.is_some_and(|before| before.last().is_none_or(|byte| *byte == PROPERTY_SEPARATOR))
    })
}
