//! The next send of a producer differs from its last one in few values: request number, queue,
//! time, and the unique key. The rest is not parsed again, and the escapes in the properties are
//! not resolved again.

use std::borrow::Cow;
use std::num::NonZeroU32;

use super::send::{SendHeader, short_field_name, uses_short_field_names};
use super::{HeaderTextSpan, RemotingHeaderView, is_quoted};
use crate::ext::parse_int;
use crate::message::{NAME_VALUE_SEPARATOR, PROPERTY_SEPARATOR};
use crate::request_code;
use crate::text::EscapedHeaderText;

/// Properties whose values differ from message to message. The broker needs only the places of
/// these values.
const CHANGING_PROPERTIES: [&str; 3] = ["UNIQ_KEY", "KEYS", "TAGS"];
/// A send that was parsed, and what a repetition of it may change.
#[derive(Debug)]
pub(super) struct CachedSendHeader {
    /// 0xFF for each byte that must be equal, 0 for the others.
    fixed_byte_mask: Vec<u8>,
    /// Values that may change to other plain text.
    variable_fields: Vec<HeaderTextSpan>,
    queue_id: HeaderTextSpan,
    born_timestamp: HeaderTextSpan,
    producer_group: HeaderTextSpan,
    default_topic: HeaderTextSpan,
    raw_properties: HeaderTextSpan,
    /// What does not change. The texts that are not copied are empty.
    fixed_fields: SendHeader<'static>,
    /// The properties with their escapes resolved.
    unescaped_properties: Vec<u8>,
    /// Values within the properties that may change: where they are in the header, and where in
    /// `properties`.
    variable_properties: Vec<(HeaderTextSpan, usize)>,
    layout_id: NonZeroU32,
}

/// A header that repeats a known send.
#[derive(Clone, Copy, Debug)]
pub(super) struct SendHeaderCacheHit<'a> {
    cached: &'a CachedSendHeader,
    header: &'a [u8],
    queue_id: i32,
    born_timestamp: i64,
}

impl CachedSendHeader {
    /// Learns from a header with these fields. `None` if it is not a send, or an unusual one.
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
        let send = SendHeader::parse(view).ok()?;
        let mut fixed_byte_mask = vec![0xFF; header.len()];
        fixed_byte_mask[opaque.range()].fill(0);
        let mut variable_fields = Vec::new();
        let mut found = [None; 5];
        for &[key, value] in fields {
            let letter =
                short_field_name(uses_short_field_names(view.code), key.text(header)?.bytes);
            let at = match letter {
                Some(b'e') => 0,
                Some(b'g') => 1,
                Some(b'a') => 2,
                Some(b'c') => 3,
                Some(b'i') => 4,
                Some(_) => continue,
                None => {
                    // Nobody here reads it. It may be a signature.
                    if is_quoted(header, value) && is_plain(&header[value.range()]) {
                        fixed_byte_mask[value.range()].fill(0);
                        variable_fields.push(value);
                    }
                    continue;
                }
            };
            if found[at].replace(value).is_some() {
                return None;
            }
        }
        let [
            queue_id,
            born_timestamp,
            producer_group,
            default_topic,
            raw_properties,
        ] = found;
        let queue_id = queue_id?;
        let born_timestamp = born_timestamp?;
        for number in [queue_id, born_timestamp] {
            digits(header, number)?;
            fixed_byte_mask[number.range()].fill(0);
        }
        let mut properties = Vec::new();
        send.properties.append_to(&mut properties);
        let raw_properties = raw_properties.unwrap_or_default();
        let variable_properties = changing_values(header, raw_properties, &properties);
        for (value, _) in &variable_properties {
            fixed_byte_mask[value.range()].fill(0);
            variable_fields.push(*value);
        }
        Some(Self {
            fixed_byte_mask,
            variable_fields,
            queue_id,
            born_timestamp,
            producer_group: producer_group.unwrap_or_default(),
            default_topic: default_topic.unwrap_or_default(),
            raw_properties,
            fixed_fields: SendHeader {
                producer_group: EscapedHeaderText::default(),
                topic: Cow::Owned(send.topic.into_owned()),
                default_topic: EscapedHeaderText::default(),
                properties: EscapedHeaderText::default(),
                broker_name: send.broker_name.map(|name| Cow::Owned(name.into_owned())),
                cache_hit: None,
                ..send
            },
            unescaped_properties: properties,
            variable_properties,
            layout_id,
        })
    }

    /// Queue and time of a header that repeats this send. `known` is a header that did.
    pub(super) fn numbers(&self, known: &[u8], header: &[u8]) -> Option<(i32, i64)> {
        if header.len() != self.fixed_byte_mask.len() || known.len() != self.fixed_byte_mask.len() {
            return None;
        }
        let bytes = header.iter().zip(known).zip(&self.fixed_byte_mask);
        let changed = bytes.fold(0, |changed, ((&new, &old), &steady)| {
            changed | (new ^ old) & steady
        });
        if changed != 0
            || !self
                .variable_fields
                .iter()
                .all(|value| is_plain(&header[value.range()]))
        {
            return None;
        }
        let queue_id = i32::try_from(digits(header, self.queue_id)?).ok()?;
        Some((queue_id, digits(header, self.born_timestamp)?))
    }

    pub(super) fn repeated<'a>(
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
    /// What [`SendHeader::parse`] reads in this header.
    pub(super) fn send(self) -> Option<SendHeader<'a>> {
        let CachedSendHeader {
            fixed_fields: same, ..
        } = self.cached;
        Some(SendHeader {
            producer_group: self.cached.producer_group.text(self.header)?,
            topic: Cow::Borrowed(&same.topic),
            default_topic: self.cached.default_topic.text(self.header)?,
            default_topic_queue_nums: same.default_topic_queue_nums,
            queue_id: self.queue_id,
            sys_flag: same.sys_flag,
            born_timestamp: self.born_timestamp,
            flag: same.flag,
            properties: self.cached.raw_properties.text(self.header)?,
            reconsume_times: same.reconsume_times,
            unit_mode: same.unit_mode,
            max_reconsume_times: same.max_reconsume_times,
            batch: same.batch,
            broker_name: same.broker_name.as_deref().map(Cow::Borrowed),
            cache_hit: Some(self),
        })
    }

    /// Appends the properties with their escapes resolved; returns the number of their layout.
    pub(super) fn append_properties(self, out: &mut Vec<u8>) -> NonZeroU32 {
        let start = out.len();
        out.extend_from_slice(&self.cached.unescaped_properties);
        for (value, at) in &self.cached.variable_properties {
            let value = &self.header[value.range()];
            out[start + at..start + at + value.len()].copy_from_slice(value);
        }
        self.cached.layout_id
    }
}

/// Whether these bytes mean themselves in a JSON text and separate nothing.
fn is_plain(bytes: &[u8]) -> bool {
    let odd = |byte: u8| !(b' '..0x80).contains(&byte) || byte == b'"' || byte == b'\\';
    !bytes.iter().fold(false, |found, &byte| found | odd(byte))
}

/// A number that is written in digits alone.
fn digits(header: &[u8], place: HeaderTextSpan) -> Option<i64> {
    let text = &header[place.range()];
    text.first()
        .is_some_and(u8::is_ascii_digit)
        .then(|| parse_int(text))?
        .filter(|_| text.iter().all(u8::is_ascii_digit))
}

/// The whole values of [`CHANGING_PROPERTIES`] that hold no escapes: where they are in the header,
/// and where in the text.
fn changing_values(
    header: &[u8],
    raw: HeaderTextSpan,
    text: &[u8],
) -> Vec<(HeaderTextSpan, usize)> {
    let place = raw.range();
    let mut values = Vec::new();
    let mut begin = place.start;
    while begin < place.end {
        let escape = header[begin..place.end].iter().position(|b| *b == b'\\');
        let end = escape.map_or(place.end, |at| begin + at);
        // As many bytes of the text as the raw text in front stands for.
        let mut before = Vec::new();
        EscapedHeaderText::new(&header[place.start..begin], true).append_to(&mut before);
        let value = &header[begin..end];
        let after = text.get(before.len() + value.len());
        if text.starts_with(&before)
            && text[before.len()..].starts_with(value)
            && after.is_none_or(|byte| *byte == PROPERTY_SEPARATOR)
            && is_plain(value)
            && ends_with_changing_name(&before)
        {
            values.push((HeaderTextSpan::plain(begin, end), before.len()));
        }
        // A backslash, the kind of the escape, and the digits of `\u`.
        begin = end
            + if header.get(end + 1) == Some(&b'u') {
                6
            } else {
                2
            };
    }
    values
}

fn ends_with_changing_name(text: &[u8]) -> bool {
    let name = text
        .strip_suffix(&[NAME_VALUE_SEPARATOR])
        .unwrap_or_default();
    CHANGING_PROPERTIES.iter().any(|changing| {
        let before = name.strip_suffix(changing.as_bytes());
        before.is_some_and(|before| before.last().is_none_or(|byte| *byte == PROPERTY_SEPARATOR))
    })
}
