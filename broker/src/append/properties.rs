//! The properties of a message that the broker reads, adds and removes.

use std::collections::HashSet;
use std::num::NonZeroU32;
use std::ops::Range;

use protocol::lite::{QUEUE_OFFSETS_PROPERTY, QUEUES_PROPERTY};
use protocol::message::{
    NAME_VALUE_SEPARATOR, PROPERTY_SEPARATOR, find_property, java_string_hash, next_separator,
    properties, property, push_property, remove_property,
};
use protocol::response_code;
use store::{TIMER_DEL_UNIQKEY, TIMER_ROLL_TIMES, TIMER_ROLLED_FROM};

use crate::request_error::RequestError;

/// The light queues of a message, and its offsets in them.
pub(crate) const LIGHT_QUEUE_PROPERTIES: &[&str] = &[QUEUES_PROPERTY, QUEUE_OFFSETS_PROPERTY];

/// What the broker looks at among a message's properties; texts as places within them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScannedMessageProperties {
    pub(crate) tags: Range<usize>,
    pub(crate) keys: Range<usize>,
    pub(crate) unique_key: Range<usize>,
    pub(crate) skips_store_wait: bool,
    pub(crate) delay_level: i32,
    /// `DELAY` is not a number.
    pub(crate) has_invalid_delay: bool,
    pub(crate) is_transactional: bool,
    pub(crate) has_delivery_time: bool,
    /// Of 5.4's priority messages.
    pub(crate) priority: Option<i32>,
    /// Names light queues.
    pub(crate) is_multi_dispatch: bool,
    /// Holds a property that the broker sets itself or must not store.
    pub(crate) has_reserved_property: bool,
}

/// What was seen in the last messages of a connection. A producer repeats its properties, but for a
/// few values.
#[derive(Debug, Default)]
pub(crate) struct MessagePropertyScanCache([(Option<NonZeroU32>, ScannedMessageProperties); 4]);

impl MessagePropertyScanCache {
    /// [`scan`], unless the properties have a known layout, see `SendHeader::append_properties`.
    pub(crate) fn scan(
        &mut self,
        layout: Option<NonZeroU32>,
        bytes: &[u8],
    ) -> ScannedMessageProperties {
        let Some(number) = layout else {
            return scan(bytes);
        };
        let slots = self.0.len();
        let (known, seen) = &mut self.0[number.get() as usize % slots];
        if *known != layout {
            (*known, *seen) = (layout, scan(bytes));
        }
        debug_assert_eq!(
            *seen,
            scan(bytes),
            "only places may follow from values that change"
        );
        seen.clone()
    }
}

/// Looks at the properties. What it says of UNIQ_KEY, KEYS and TAGS must follow from their places
/// alone, see [`MessagePropertyScanCache`].
pub(crate) fn scan(bytes: &[u8]) -> ScannedMessageProperties {
    let mut seen = ScannedMessageProperties::default();
    let mut at = 0;
    while at < bytes.len() {
        let name_end = next_separator(bytes, at);
        let mut end = name_end;
        while bytes.get(end) == Some(&NAME_VALUE_SEPARATOR) {
            end = next_separator(bytes, end + 1);
        }
        if name_end < end {
            let place = name_end + 1..end;
            let value = &bytes[place.clone()];
            match &bytes[at..name_end] {
                b"TAGS" => seen.tags = place,
                b"KEYS" => seen.keys = place,
                b"UNIQ_KEY" => seen.unique_key = place,
                b"WAIT" => seen.skips_store_wait = value == b"false",
                b"DELAY" => {
                    let level = std::str::from_utf8(value).unwrap_or_default();
                    let level = level.trim().parse();
                    // Upstream drops a property without a value.
                    seen.has_invalid_delay = level.is_err() && !value.is_empty();
                    seen.delay_level = level.unwrap_or(0);
                }
                b"_SYS_MSG_PRIORITY_" => {
                    // As upstream (`Message.getPriority`), what is not a number is no priority.
                    let priority = std::str::from_utf8(value).unwrap_or_default();
                    seen.priority = priority.parse().ok();
                }
                b"INNER_MULTI_DISPATCH" => seen.is_multi_dispatch = true,
                b"TRAN_MSG" => seen.is_transactional = value.eq_ignore_ascii_case(b"true"),
                b"TIMER_DELIVER_MS" | b"TIMER_DELAY_SEC" | b"TIMER_DELAY_MS" => {
                    seen.has_delivery_time = true
                }
                name => {
                    seen.has_reserved_property |=
                        OWNED_BY_BROKER.iter().any(|own| own.as_bytes() == name)
                }
            }
        }
        at = end + 1;
    }
    seen
}

/// Properties that only the broker may set, or that must not be stored.
///
/// `TIMER_OUT_MS` is not among them. Stock consumers send it back with a retry, where it only says
/// that this message has waited already.
const OWNED_BY_BROKER: [&str; 14] = [
    property::MSG_REGION,
    property::TRACE_ON,
    property::CLUSTER,
    property::POP_CK,
    property::REAL_TOPIC,
    property::REAL_QID,
    property::TRAN_PREPARED_QUEUE_OFFSET,
    property::TRANSACTION_CHECK_TIMES,
    property::INNER_NUM,
    property::INNER_BASE,
    QUEUE_OFFSETS_PROPERTY,
    TIMER_DEL_UNIQKEY,
    TIMER_ROLL_TIMES,
    TIMER_ROLLED_FROM,
];

pub(crate) fn has_broker_properties(properties: &[u8]) -> bool {
    OWNED_BY_BROKER
        .iter()
        .any(|name| find_property(properties, name).is_some())
}

/// Removes the broker's bookkeeping from a client's message. Having it is no error, because clients
/// send consumed messages again with all their properties.
///
/// # Errors
///
/// The message is a recall marker, which would otherwise be delivered as an ordinary message.
pub(crate) fn strip_broker_properties(properties: &mut Vec<u8>) -> Result<(), RequestError> {
    if find_property(properties, TIMER_DEL_UNIQKEY).is_some() {
        return Err(RequestError::new(
            response_code::MESSAGE_ILLEGAL,
            format!("the property {TIMER_DEL_UNIQKEY} is reserved: use recallMessage"),
        ));
    }
    remove_properties(properties, &OWNED_BY_BROKER);
    Ok(())
}

/// Whether a message with a delay level has waited already. Consumers get it with its level.
pub(crate) fn has_waited(properties: &[u8]) -> bool {
    find_property(properties, property::REAL_TOPIC).is_some()
}

/// Whether a message has been a half message before. Consumers get it with `TRAN_MSG`.
pub(crate) fn was_half_message(properties: &[u8]) -> bool {
    has_waited(properties) || find_property(properties, property::TRANSACTION_ID).is_some()
}

/// The properties of a batch that its messages inherit, such as a trace context. Those that the
/// broker acts on are left out: the id, keys and tags of a batch are not those of each message.
pub(crate) fn inheritable(batch: &[u8]) -> Vec<u8> {
    let mut kept = Vec::new();
    for entry in batch.split_inclusive(|byte| *byte == PROPERTY_SEPARATOR) {
        if !entry.starts_with(b"WAIT\x01") && scan(entry) == ScannedMessageProperties::default() {
            kept.extend_from_slice(entry);
        }
    }
    kept
}

/// Appends to `out` those of the `inherited` properties that are not among a message's `own`.
pub(crate) fn inherit(out: &mut Vec<u8>, own: &[u8], inherited: &[u8]) {
    let own: HashSet<&[u8]> = properties(own).map(|(name, _)| name).collect();
    for (name, value) in properties(inherited).filter(|(name, _)| !own.contains(name)) {
        push_property(out, &String::from_utf8_lossy(name), value);
    }
}

/// All light queues that the properties name.
pub(crate) fn light_queues(properties: &str) -> impl Iterator<Item = &str> {
    properties
        .split(char::from(PROPERTY_SEPARATOR))
        .filter_map(|entry| entry.strip_prefix(QUEUES_PROPERTY)?.strip_prefix('\u{1}'))
        .flat_map(store::light_queues)
        .map(|(_, name)| name)
}

pub(crate) fn remove_properties(properties: &mut Vec<u8>, names: &[&str]) {
    for name in names {
        remove_property(properties, name);
    }
}

pub(crate) fn close_properties(properties: &mut Vec<u8>) {
    if properties
        .last()
        .is_some_and(|last| *last != PROPERTY_SEPARATOR)
    {
        properties.push(PROPERTY_SEPARATOR);
    }
}

pub(crate) fn tags_code(tags: &str) -> i64 {
    if tags.is_empty() {
        0
    } else {
        java_string_hash(tags).into()
    }
}
