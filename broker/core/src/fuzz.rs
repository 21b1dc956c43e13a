//! Reads random bytes as data about popped messages. The fuzzer in `tests/fuzz/` calls these
//! functions without limit, the tests below a limited number of times.

use crate::pop::handle::ReceiptHandle;
use crate::pop::queue::QueuePopLeases;
use crate::pop::record;
use crate::pop::record::{PopLeaseRecordEncoder, PopLeaseRecordEntry};

/// A text that is a receipt handle is written in the same form again.
pub fn receipt_handle(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    if let Ok(handle) = text.parse::<ReceiptHandle>() {
        assert_eq!(handle.to_string().parse(), Ok(handle));
    }
}

/// What a record of leases contains can be carried out, and is written in the same form again.
pub fn leases(bytes: &[u8]) {
    let (mut queue, mut writer, mut entries) = (
        QueuePopLeases::default(),
        PopLeaseRecordEncoder::default(),
        Vec::new(),
    );
    let whole = record::read(bytes, |entry| {
        match &entry {
            PopLeaseRecordEntry::Change {
                group,
                topic,
                queue: id,
                change,
            } => {
                queue.apply(change);
                writer.push(group, topic, *id, change);
            }
            PopLeaseRecordEntry::GroupCleared(group) => writer.push_group_cleared(group),
        }
        entries.push(entry);
    });
    let _ = (
        queue.committable_offset(),
        queue.messages(),
        queue.expired(i64::MAX, 99),
    );
    if whole.is_err() || entries.is_empty() {
        return;
    }
    let mut again = entries.into_iter();
    let read = record::read(writer.body(), |entry| assert_eq!(again.next(), Some(entry)));
    assert!(read.is_ok() && again.next().is_none());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    /// The beginning of a list: its version, and that names follow.
    const BEGIN: [u8; 2] = [2, 1];

    proptest! {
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
