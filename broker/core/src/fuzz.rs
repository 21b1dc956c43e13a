//! Fuzz targets that parse arbitrary bytes as pop leases, state log records and filters. The fuzzer
//! in `tests/fuzz/` calls them indefinitely. The tests in this file call them a fixed number of
//! times.

use crate::filter::FilterCache;
use crate::filter::sql92::SqlExpression;
use crate::pop::handle::ReceiptHandle;
use crate::pop::queue::QueuePopLeases;
use crate::pop::record;
use crate::pop::record::{PopLeaseRecordEncoder, PopLeaseRecordEntry};

/// Checks that a valid receipt handle survives a round trip through its text form.
pub fn receipt_handle(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    if let Ok(handle) = text.parse::<ReceiptHandle>() {
        assert_eq!(handle.to_string().parse(), Ok(handle));
    }
}

/// Decodes `bytes` as a log record that holds changes of pop leases. Checks that the record's
/// entries can be applied to a queue without a panic, and that encoding and decoding them again
/// yields the same entries.
pub fn leases(bytes: &[u8]) {
    let mut queue = QueuePopLeases::default();
    let mut encoder = PopLeaseRecordEncoder::default();
    let mut entries = Vec::new();

    // Apply each decoded entry, and encode it again.
    let decode_result = record::read(bytes, |entry| {
        match &entry {
            PopLeaseRecordEntry::Change {
                group,
                topic,
                queue: id,
                change,
            } => {
                queue.apply(change);
                encoder.push(group, topic, *id, change);
            }
            PopLeaseRecordEntry::GroupCleared(group) => encoder.push_group_cleared(group),
        }
        entries.push(entry);
    });

    // The queries must not panic, whatever state the entries have produced.
    let now = i64::MAX;
    let max_messages = 99;
    let _ = queue.committable_offset();
    let _ = queue.message_count();
    let _ = queue.collect_expired(now, max_messages);

    // Decoding the encoder's output must yield the same entries. This can be checked only for a
    // valid record that has entries.
    if decode_result.is_err() || entries.is_empty() {
        return;
    }
    let mut expected_entries = entries.into_iter();
    let round_trip = record::read(encoder.body(), |entry| {
        assert_eq!(expected_entries.next(), Some(entry));
    });
    assert!(round_trip.is_ok() && expected_entries.next().is_none());
}

/// Checks that the rows of a state log record can be merged, and survive a round trip.
pub fn state_log_record(bytes: &[u8]) {
    crate::state_log::record::fuzz(bytes);
}

/// Parses the first line as an SQL92 expression. If it is valid, evaluates it with the remaining
/// bytes as message properties. Also parses the first line as a list of tags.
pub fn sql92(bytes: &[u8]) {
    let mut parts = bytes.splitn(2, |byte| *byte == b'\n');
    let text = String::from_utf8_lossy(parts.next().unwrap_or_default());
    if let Ok(expression) = SqlExpression::parse(&text) {
        std::hint::black_box(expression.matches(parts.next().unwrap_or_default()));
    }

    if let Ok(filter) = FilterCache::default().tags(&text) {
        std::hint::black_box(filter.exact(&text));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    /// The header of a lease list: the format version, and a marker which says that names come
    /// next.
    const BEGIN: [u8; 2] = [2, 1];

    const NUMBER: &str = "(null|-?[0-9]|-?9223372036854775807|2147483647)";

    fn row() -> impl Strategy<Value = String> {
        ("(T|%LMQ%\\$T\\$|%LMQ%)?", NUMBER, NUMBER, 0..3).prop_map(|(name, a, b, kind)| match kind {
            0 => format!(r#"{{"offsets":{{"group":"G","topic":"{name}","queues":[[{a},{b}]],"resets":[{a}]}}}}"#),
            1 => format!(r#"{{"topicDeleted":{{"topic":"{name}","position":{a}}}}}"#),
            _ => format!(r#"{{"lightQueueEnds":{{"prefix":"{name}","queues":[["a",{a}],["",{b}]]}}}}"#),
        })
    }

    proptest! {
        #[test]
        fn any_state_log_record(rows in prop::collection::vec(row(), 0..3)) {
            super::state_log_record(format!("\u{3}{}", rows.join("\n")).as_bytes());
        }

        #[test]
        fn any_sql92(text in "(NOT )?a (=|<|LIKE|IS|IN) (NULL|-?[0-9]{1,20}|'.{0,3}'|\\('a'\\))\na\x01.{0,4}") {
            super::sql92(text.as_bytes());
        }

        #[test]
        fn any_receipt_handle(text in "([0-9]{1,20} ){4}[0-4] [a-z]{0,3} -?[0-9]{1,11} [0-9]{1,20}( [0-9]{0,3})?|.{0,40}") {
            super::receipt_handle(text.as_bytes());
        }

        #[test]
        fn any_leases(rest in prop::collection::vec(prop_oneof![Just(0u8), 0..4u8, any::<u8>()], 0..120)) {
            super::leases(&rest);
            super::leases(&[&BEGIN, &rest[..]].concat());
        }
    }
}
