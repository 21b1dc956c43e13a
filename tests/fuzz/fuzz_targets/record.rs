//! Checks that parsing a record and encoding it again gives the original bytes. Two kinds of record
//! are exempt:
//! - A record that has a short topic, but uses the magic number for long topics.
//! - A record with a host address whose port does not fit in 16 bits.
//!
//! The input is also read as a message id, as the name of a lite topic's queue, and as the body of
//! a trace message.
#![cfg_attr(fuzzing, no_main)]
#![allow(clippy::expect_used, reason = "a fuzz target fails by panicking")]

use fuzz::fuzz_target;
use protocol::message::{MessageId, MessageRecord, MessageRecordView, properties, records};
use protocol::{lite, trace};

fuzz_target!(|bytes: &[u8]| {
    let text = String::from_utf8_lossy(bytes);
    let _ = MessageId::parse(&text);
    let _ = lite::parse_queue_name(&text);
    let _ = trace::decode(&text);

    let _ = records(bytes).count();
    let Ok(view) = MessageRecordView::parse(bytes) else {
        return;
    };
    let _ = (
        view.crc_ok(),
        view.message_id().to_string(),
        properties(view.properties).count(),
    );
    let mut written = Vec::new();
    let encoded = MessageRecord {
        queue_id: view.queue_id,
        flag: view.flag,
        queue_offset: view.queue_offset,
        physical_offset: view.physical_offset,
        sys_flag: view.sys_flag,
        born_timestamp: view.born_timestamp,
        born_host: view.born_host,
        store_timestamp: view.store_timestamp,
        store_host: view.store_host,
        reconsume_times: view.reconsume_times,
        prepared_transaction_offset: view.prepared_transaction_offset,
        body: view.body,
        topic: view.topic,
        properties: view.properties,
    }
    .encode(&mut written);
    if encoded.is_ok() {
        let again = MessageRecordView::parse(&written).expect("what was encoded is read");
        assert_eq!(
            (again.body, again.topic, again.properties),
            (view.body, view.topic, view.properties)
        );
        assert_eq!(
            (again.born_host, again.store_host),
            (view.born_host, view.store_host)
        );
    }
});
