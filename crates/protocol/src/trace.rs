//! Message traces: the records in the message bodies of the trace topic (upstream
//! `TraceDataEncoder`). The keys of a trace message are the ids and keys of the traced messages,
//! and tools find traces by those keys.
//!
//! ```
//! use protocol::trace::{TraceRecord, TraceType, decode};
//!
//! let record = TraceRecord {
//!     trace_type: TraceType::SubAfter,
//!     msg_id: "01A".to_owned(),
//!     time_ms: Some(9),
//!     success: true,
//!     ..TraceRecord::default()
//! };
//! assert_eq!(decode(&record.encode()), [record]);
//! ```

use serde::Serialize;

/// The default of `msgTraceTopicName`.
pub const TRACE_TOPIC: &str = "RMQ_SYS_TRACE_TOPIC";
/// The maximum length of a field. [`TraceRecord::encode`] truncates longer ones.
pub const MAX_FIELD_BYTES: usize = 1_024;

const FIELD_SEPARATOR: char = '\u{1}';
const RECORD_END: char = '\u{2}';
/// The ordinal of `SUCCESS` in upstream's `ConsumeReturnType`.
const CONSUME_SUCCESS: &str = "0";
const CONSUME_FAILED: &str = "4";

/// The kind of event that a trace record describes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum TraceType {
    /// A producer has sent the message.
    #[default]
    Pub,
    /// A consumer has received the message.
    SubBefore,
    /// A consumer has finished processing the message.
    SubAfter,
}

/// The ordinals of upstream's `MessageType`. Only the variants that exist in all versions are
/// listed.
pub mod message_type {
    /// A message that is neither transactional nor delayed.
    pub const NORMAL: i32 = 0;
    /// The half message of a transaction.
    pub const HALF: i32 = 1;
    /// A message with a delivery time.
    pub const DELAYED: i32 = 3;
}

/// One event in the trace of a message. Fields that the event's type does not use are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TraceRecord {
    /// The type of the event.
    pub trace_type: TraceType,
    /// The time of the event, in milliseconds since the epoch. Older clients omit it for
    /// `SubAfter`.
    pub time_ms: Option<i64>,
    /// The producer group or the consumer group. Older clients write none for `SubAfter`.
    pub group: String,
    /// The id that the producer gave the message.
    pub msg_id: String,
    /// The keys of the message, separated by blanks.
    pub keys: String,
    /// The `regionId` of the broker. Used by `Pub` and `SubBefore`.
    pub region: String,
    /// The client's address. Used by `Pub` and `SubBefore`. Tools ignore this field, and show the
    /// born host of the trace message instead.
    pub client_host: String,
    /// How long sending or consuming took. Used by `Pub` and `SubAfter`.
    pub cost_ms: i32,
    /// Whether sending or consuming succeeded. Used by `Pub` and `SubAfter`.
    pub success: bool,
    /// The topic of the message. Used by `Pub`.
    pub topic: String,
    /// The tag of the message. Used by `Pub`.
    pub tag: String,
    /// The broker's address. Used by `Pub`.
    pub store_host: String,
    /// The length of the body. Used by `Pub`.
    pub body_bytes: i32,
    /// One of the [`message_type`] constants. Used by `Pub`.
    pub message_type: i32,
    /// The id that links the `SubBefore` and `SubAfter` records of one delivery.
    pub request_id: String,
    /// How often the message was delivered before. Used by `SubBefore`.
    pub retry_times: i32,
}

/// Sanitizes `text` for use as a field: truncates it to [`MAX_FIELD_BYTES`] and replaces control
/// characters with `?`.
pub fn field_text(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_FIELD_BYTES)].replace(char::is_control, "?")
}

impl TraceRecord {
    /// Encodes the record as its fields joined by `0x01`, followed by `0x02`. The first field is
    /// the type, which determines the other fields and their order.
    ///
    /// The `client_host` of a `SubBefore` record must not be empty, because it is the last field.
    /// Java's decoders drop trailing empty fields, and then fail because a field is missing.
    pub fn encode(&self) -> String {
        let time = &self.time_ms.unwrap_or(0).to_string();
        let cost = &self.cost_ms.to_string();
        let success = &self.success.to_string();

        let fields: &[&str] = match self.trace_type {
            TraceType::Pub => &[
                "Pub",
                time,
                &self.region,
                &self.group,
                &self.topic,
                &self.msg_id,
                &self.tag,
                &self.keys,
                &self.store_host,
                &self.body_bytes.to_string(),
                cost,
                &self.message_type.to_string(),
                "", // the offset id
                success,
                &self.client_host,
            ],
            TraceType::SubBefore => &[
                "SubBefore",
                time,
                &self.region,
                &self.group,
                &self.request_id,
                &self.msg_id,
                &self.retry_times.to_string(),
                &self.keys,
                &self.client_host,
            ],
            TraceType::SubAfter => &[
                "SubAfter",
                &self.request_id,
                &self.msg_id,
                cost,
                success,
                &self.keys,
                if self.success {
                    CONSUME_SUCCESS
                } else {
                    CONSUME_FAILED
                },
                time,
                &self.group,
            ],
        };

        let mut line = String::new();
        for field in fields {
            line += &field_text(field);
            line.push(FIELD_SEPARATOR);
        }

        // The last field is followed by the terminator instead of a separator.
        line.pop();
        line.push(RECORD_END);
        line
    }

    /// Decodes one record without its terminator, with the field order of [`Self::encode`]. Fields
    /// that are missing get their defaults.
    ///
    /// Returns `None` if the type is unknown or the record has no message id.
    fn decode(line: &str) -> Option<Self> {
        // The longest record has 15 fields. Any further fields end up in a 16th part, which is
        // ignored.
        let fields: Vec<&str> = line.splitn(16, FIELD_SEPARATOR).collect();
        let field = |index: usize| fields.get(index).copied().unwrap_or_default();
        let text = |index| field(index).to_owned();
        let number = |index| field(index).parse().unwrap_or(0);

        // Older clients omit the offset id from a `Pub` record, so `success` comes one field earlier.
        let lacks_offset_id = fields.len() == 13;
        let pub_success_index = if lacks_offset_id { 12 } else { 13 };

        let record = match field(0) {
            "Pub" => Self {
                trace_type: TraceType::Pub,
                time_ms: field(1).parse().ok(),
                region: text(2),
                group: text(3),
                topic: text(4),
                msg_id: text(5),
                tag: text(6),
                keys: text(7),
                store_host: text(8),
                body_bytes: number(9),
                cost_ms: number(10),
                message_type: number(11),
                success: field(pub_success_index) == "true",
                client_host: text(14),
                ..Self::default()
            },
            "SubBefore" => Self {
                trace_type: TraceType::SubBefore,
                time_ms: field(1).parse().ok(),
                region: text(2),
                group: text(3),
                request_id: text(4),
                msg_id: text(5),
                retry_times: number(6),
                keys: text(7),
                client_host: text(8),
                ..Self::default()
            },
            "SubAfter" => Self {
                trace_type: TraceType::SubAfter,
                request_id: text(1),
                msg_id: text(2),
                cost_ms: number(3),
                success: field(4) == "true",
                keys: text(5),
                time_ms: field(7).parse().ok(),
                group: text(8),
                ..Self::default()
            },
            _ => return None,
        };

        (!record.msg_id.is_empty()).then_some(record)
    }
}

/// Decodes the records in the body of a trace message. Records of an unknown type or without a
/// message id are skipped.
pub fn decode(body: &str) -> Vec<TraceRecord> {
    body.split(RECORD_END)
        .filter_map(TraceRecord::decode)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Vec<TraceRecord> {
        decode(&text.replace('|', "\u{1}").replace(';', "\u{2}"))
    }

    #[test]
    fn records_keep_the_order_of_their_fields() {
        let text = "Pub|7|Region|Shop|T|ID|tag|a b|h:1|5|3|1||true|c;\
                    SubBefore|8|Region|Billing|R|ID|2||c;\
                    SubAfter|R|ID|4|false|key|4|9|Billing;";
        let records = read(text);
        let written: String = records.iter().map(TraceRecord::encode).collect();
        assert_eq!(written.replace('\u{1}', "|").replace('\u{2}', ";"), text);
        let [sent, received, failed] = &records[..] else {
            panic!("{records:?}");
        };
        assert_eq!((sent.body_bytes, sent.cost_ms, sent.success), (5, 3, true));
        assert_eq!((&*received.group, received.retry_times), ("Billing", 2));
        assert_eq!((&*failed.group, failed.time_ms), ("Billing", Some(9)));
    }

    #[test]
    fn records_of_older_clients_are_read() {
        let old = read("Pub|7|Region|Shop|T|ID|||h:1|5|3|0|true;");
        assert_eq!(old, read("Pub|7|Region|Shop|T|ID|||h:1|5|3|0|OFFSET|true;"));
        assert!(old[0].success);
        assert_eq!(read("SubAfter|R|ID|4|false|key|0;")[0].time_ms, None);
        assert_eq!(read("SubBefore|1;nonsense"), []);
    }

    #[test]
    fn a_field_is_truncated_and_contains_no_separators() {
        let record = TraceRecord {
            msg_id: "a\u{1}b\u{2}".to_owned(),
            keys: "é".repeat(MAX_FIELD_BYTES),
            ..TraceRecord::default()
        };
        let [read] = &decode(&record.encode())[..] else {
            panic!("not one record");
        };
        assert_eq!((&*read.msg_id, read.keys.len()), ("a?b?", MAX_FIELD_BYTES));
    }
}
