//! Helpers for reading a stored message and copying it, so that the broker can append the message
//! again.

use std::sync::Arc;

use protocol::message::{MessageRecordView, property, tags_code};
use store::{ConsumeQueue, PutMessage, TagsCode};

/// The value of a property; empty if it is missing or not UTF-8.
pub(crate) fn text_property<'a>(record: &MessageRecordView<'a>, name: &str) -> &'a str {
    let text = record.property(name).map(std::str::from_utf8);
    text.and_then(Result::ok).unwrap_or_default()
}

/// Builds a copy of `record` for `queue`, with the encoded `properties`. `properties` must contain
/// the same tags and keys as `record`, because the copy is indexed by the tags and keys of
/// `record`.
pub fn copy_of<'a>(
    queue: &'a Arc<ConsumeQueue>,
    record: &MessageRecordView<'a>,
    properties: &'a [u8],
) -> PutMessage<'a> {
    PutMessage {
        queue,
        flag: record.flag,
        sys_flag: record.sys_flag,
        born_timestamp: record.born_timestamp,
        born_host: record.born_host,
        store_host: record.store_host,
        reconsume_times: record.reconsume_times,
        body: record.body,
        properties,
        tags_code: TagsCode::Hash(tags_code(record.property(property::TAGS))),
        unique_key: text_property(record, property::UNIQ_KEY),
        keys: text_property(record, property::KEYS),
    }
}
