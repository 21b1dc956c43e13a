//! The properties of a message that the broker reads, adds and removes.

use std::collections::HashSet;
use std::num::NonZeroU32;
use std::ops::Range;

use protocol::lite::{QUEUE_OFFSETS_PROPERTY, QUEUES_PROPERTY};
use protocol::message::{
    NAME_VALUE_SEPARATOR, PROPERTY_SEPARATOR, find_property, java_string_hash, next_separator,
    properties, property, push_property,
};
use protocol::response_code;
use store::{TIMER_DEL_UNIQKEY, TIMER_ROLL_TIMES, TIMER_ROLLED_FROM};

use crate::request_error::RequestError;

/// The properties that list a message's light queues and its offsets in them.
pub(crate) const LIGHT_QUEUE_PROPERTIES: &[&str] = &[QUEUES_PROPERTY, QUEUE_OFFSETS_PROPERTY];

/// The properties of a message that the broker acts on. Text values are given as byte ranges within
/// the encoded properties.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScannedProperties {
    pub(crate) tags: Range<usize>,
    pub(crate) keys: Range<usize>,
    pub(crate) unique_key: Range<usize>,
    pub(crate) skips_store_wait: bool,
    pub(crate) delay_level: i32,
    /// Whether the value of `DELAY` is invalid, because it is not a number.
    pub(crate) has_invalid_delay: bool,
    pub(crate) is_transactional: bool,
    pub(crate) has_delivery_time: bool,
    /// The priority, if this is a priority message (RocketMQ 5.4).
    pub(crate) priority: Option<i32>,
    /// Whether the message has a list of light queues to which it is also dispatched.
    pub(crate) is_multi_dispatch: bool,
    /// Whether the message has a property that only the broker may set, or that must not be stored.
    pub(crate) has_reserved_property: bool,
}

/// Caches the results of scanning the properties of a connection's latest messages. The key is the
/// layout of the properties. Caching works because a producer repeats the same properties in each
/// message, and changes only a few values.
#[derive(Debug, Default)]
pub(crate) struct PropertyScanCache([(Option<NonZeroU32>, ScannedProperties); 4]);

impl PropertyScanCache {
    /// Like [`scan`], but returns the cached result if `layout` has been scanned before. Messages
    /// with the same layout have the same properties at the same positions; see
    /// `SendHeader::append_properties`.
    pub(crate) fn scan(&mut self, layout: Option<NonZeroU32>, bytes: &[u8]) -> ScannedProperties {
        let Some(layout_id) = layout else {
            return scan(bytes);
        };

        let slot_count = self.0.len();
        let (cached_layout, scanned) = &mut self.0[layout_id.get() as usize % slot_count];
        if *cached_layout != layout {
            (*cached_layout, *scanned) = (layout, scan(bytes));
        }

        debug_assert_eq!(
            *scanned,
            scan(bytes),
            "a value that varies within a layout may affect only the byte ranges"
        );
        scanned.clone()
    }
}

/// Finds the properties that the broker acts on, in one pass over `bytes`, which is a sequence of
/// `name \x01 value \x02` entries.
///
/// For UNIQ_KEY, KEYS and TAGS, the result must depend only on where the values are, and not on
/// their content. [`PropertyScanCache`] reuses the result for messages that differ only in these
/// values.
pub(crate) fn scan(bytes: &[u8]) -> ScannedProperties {
    let mut scanned = ScannedProperties::default();
    let mut name_start = 0;

    while name_start < bytes.len() {
        // `next_separator` stops at both `\x01` and `\x02`. The first separator ends the name. The
        // value may itself contain `\x01`, so skip every `\x01` to find the end of the entry.
        let name_end = next_separator(bytes, name_start);
        let mut entry_end = name_end;
        while bytes.get(entry_end) == Some(&NAME_VALUE_SEPARATOR) {
            entry_end = next_separator(bytes, entry_end + 1);
        }

        // Ignore an entry that has no name-value separator.
        if name_end < entry_end {
            let value_range = name_end + 1..entry_end;
            let value = &bytes[value_range.clone()];
            match &bytes[name_start..name_end] {
                b"TAGS" if !value.is_empty() => scanned.tags = value_range,
                b"KEYS" if !value.is_empty() => scanned.keys = value_range,
                b"UNIQ_KEY" if !value.is_empty() => scanned.unique_key = value_range,
                b"WAIT" => scanned.skips_store_wait = value == b"false",
                b"DELAY" => {
                    let level = std::str::from_utf8(value)
                        .unwrap_or_default()
                        .trim()
                        .parse();
                    // An empty value is accepted, because upstream drops a property without a
                    // value.
                    scanned.has_invalid_delay = level.is_err() && !value.is_empty();
                    scanned.delay_level = level.unwrap_or(0);
                }
                b"_SYS_MSG_PRIORITY_" => {
                    // As in upstream's `Message.getPriority`, a non-numeric value means no
                    // priority.
                    let priority = std::str::from_utf8(value).unwrap_or_default();
                    scanned.priority = priority.parse().ok();
                }
                b"INNER_MULTI_DISPATCH" => scanned.is_multi_dispatch = true,
                b"TRAN_MSG" => scanned.is_transactional = value.eq_ignore_ascii_case(b"true"),
                b"TIMER_DELIVER_MS" | b"TIMER_DELAY_SEC" | b"TIMER_DELAY_MS" => {
                    scanned.has_delivery_time = true
                }
                name => {
                    scanned.has_reserved_property |= OWNED_BY_BROKER
                        .iter()
                        .any(|reserved| reserved.as_bytes() == name)
                }
            }
        }

        name_start = entry_end + 1;
    }
    scanned
}

/// Properties that only the broker may set, or that must not be stored.
///
/// `TIMER_OUT_MS` is not in this list. Apache's consumers send that property back with a retried
/// message, where it only means that the message has already been delayed.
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

/// Removes the properties in `OWNED_BY_BROKER` from a client's message. It is not an error if a
/// message has these properties, because clients resend consumed messages with all their
/// properties.
///
/// # Errors
///
/// Fails if the message is a marker that recalls a timer message. Without its properties, the
/// marker would be delivered as an ordinary message.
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

/// Whether a message with a delay level has already been delayed. Such a message has the property
/// `REAL_TOPIC`. The delay level does not show this, because consumers receive the message with its
/// level still set.
pub(crate) fn has_waited(properties: &[u8]) -> bool {
    find_property(properties, property::REAL_TOPIC).is_some()
}

/// Whether a message has already been stored as the half message of a transaction. The property
/// `TRAN_MSG` does not show this, because consumers receive the message with that property still
/// set.
pub(crate) fn was_half_message(properties: &[u8]) -> bool {
    has_waited(properties) || find_property(properties, property::TRANSACTION_ID).is_some()
}

/// Returns the properties of a batch that its messages inherit, such as a trace context. Properties
/// that the broker acts on are left out, because the id, keys and tags of a batch are not those of
/// each message.
pub(crate) fn inheritable(batch: &[u8]) -> Vec<u8> {
    let mut kept = Vec::new();
    for entry in batch.split_inclusive(|byte| *byte == PROPERTY_SEPARATOR) {
        if !entry.starts_with(b"WAIT\x01") && scan(entry) == ScannedProperties::default() {
            kept.extend_from_slice(entry);
        }
    }
    kept
}

/// Appends to `out` the `inherited` properties that a message does not have in `own_properties`.
pub(crate) fn inherit(out: &mut Vec<u8>, own_properties: &[u8], inherited: &[u8]) {
    let own_names: HashSet<&[u8]> = properties(own_properties).map(|(name, _)| name).collect();
    for (name, value) in properties(inherited).filter(|(name, _)| !own_names.contains(name)) {
        push_property(out, &String::from_utf8_lossy(name), value);
    }
}

/// Returns all light queues that are listed in `properties`.
pub(crate) fn light_queues(properties: &str) -> impl Iterator<Item = &str> {
    properties
        .split(char::from(PROPERTY_SEPARATOR))
        .filter_map(|entry| entry.strip_prefix(QUEUES_PROPERTY)?.strip_prefix('\u{1}'))
        .flat_map(store::light_queues)
        .map(|(_, name)| name)
}

/// Removes all entries that have one of these names. The remaining entries are copied at most once,
/// however many names there are.
pub(crate) fn remove_properties(properties: &mut Vec<u8>, names: &[&str]) {
    if !names
        .iter()
        .any(|name| find_property(properties, name).is_some())
    {
        return;
    }

    let mut kept_entries = Vec::with_capacity(properties.len() + 1);
    for entry in properties.split(|byte| *byte == PROPERTY_SEPARATOR) {
        let entry_name = entry.split(|byte| *byte == NAME_VALUE_SEPARATOR).next();
        let is_removed = names.iter().any(|name| entry_name == Some(name.as_bytes()));
        if !entry.is_empty() && !is_removed {
            kept_entries.extend_from_slice(entry);
            kept_entries.push(PROPERTY_SEPARATOR);
        }
    }
    *properties = kept_entries;
}

/// Terminates the last property with a separator if it has none, so that more can be appended.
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
