//! Removes the namespace from the responses and requests that are sent to a remoting client. The
//! Java client knows its topics and groups by names without a namespace, and compares the following
//! received names with them:
//!
//! - the retry topic of a pulled message
//! - the producer group of a transaction
//! - the queues of a lock or an assignment
//! - the topic of a message that was found by key

use std::convert::Infallible;

use super::{Namespace, is_shared_topic, rename_in_properties};
use crate::message::{MAGIC_V1, MessageRecordView, property};
use crate::{RemotingCommand, request_code as code, response_code};

/// The requests whose response body contains message records.
const RECORD_RESPONSES: [i32; 7] = [
    code::PULL_MESSAGE,
    code::LITE_PULL_MESSAGE,
    code::POP_MESSAGE,
    code::POP_LITE_MESSAGE,
    code::PEEK_MESSAGE,
    code::QUERY_MESSAGE,
    code::VIEW_MESSAGE_BY_ID,
];

/// The codes of the requests that ask about particular topics or groups. The JSON responses to
/// these requests contain the names of those topics or groups.
const JSON_RESPONSES: [i32; 19] = [
    code::LOCK_BATCH_MQ,
    code::QUERY_ASSIGNMENT,
    code::GET_TOPIC_CONFIG,
    code::GET_TOPIC_STATS_INFO,
    code::GET_SUBSCRIPTIONGROUP_CONFIG,
    code::GET_CONSUME_STATS,
    code::GET_CONSUMER_CONNECTION_LIST,
    code::QUERY_TOPIC_CONSUME_BY_WHO,
    code::QUERY_TOPICS_BY_CONSUMER,
    code::QUERY_SUBSCRIPTION_BY_CONSUMER,
    code::QUERY_CONSUME_TIME_SPAN,
    code::QUERY_CONSUME_QUEUE,
    code::INVOKE_BROKER_TO_RESET_OFFSET,
    code::INVOKE_BROKER_TO_GET_CONSUMER_STATUS,
    code::UPDATE_AND_GET_GROUP_FORBIDDEN,
    code::GET_PARENT_TOPIC_INFO,
    code::GET_LITE_TOPIC_INFO,
    code::GET_LITE_CLIENT_INFO,
    code::GET_LITE_GROUP_INFO,
];

impl Namespace {
    /// Removes the namespace from `response`. `request` is the code of the request that it answers.
    /// The response to a lookup by message id becomes an error if the message belongs to another
    /// namespace.
    #[must_use]
    pub fn strip_response(&self, request: i32, response: RemotingCommand) -> RemotingCommand {
        if request == code::VIEW_MESSAGE_BY_ID
            && let Ok(record) = MessageRecordView::parse(&response.body)
            && !self.may_see(&record)
        {
            let remark = format!("the message is not in the namespace {}", self.as_str());
            return RemotingCommand::error(response_code::SYSTEM_ERROR, remark);
        }

        let body = if RECORD_RESPONSES.contains(&request) {
            self.strip_records(&response.body)
        } else if JSON_RESPONSES.contains(&request) {
            self.strip_json(&response.body)
        } else {
            return response;
        };
        response.with_body(body)
    }

    /// Whether a client in this namespace may see the record. Delayed messages and half messages
    /// are stored in system topics that all namespaces share, so for these messages the real topic
    /// is checked.
    fn may_see(&self, record: &MessageRecordView<'_>) -> bool {
        let stored_topic = record.topic_str();
        let topic = match record.property(property::REAL_TOPIC) {
            Some(real_topic) if is_shared_topic(&stored_topic) => {
                String::from_utf8_lossy(real_topic)
            }
            _ => stored_topic,
        };
        is_shared_topic(&topic) || self.split_at_namespace(&topic).is_some()
    }

    /// Removes the namespace from a request that the broker sends to a client.
    pub fn strip_request(&self, request: &mut RemotingCommand) {
        for key in ["topic", "group", "consumerGroup", "producerGroup"] {
            if let Some(name) = request.ext_fields.get_mut(key) {
                *name = self.strip(name).into_owned();
            }
        }

        match request.code {
            code::CHECK_TRANSACTION_STATE | code::CONSUME_MESSAGE_DIRECTLY => {
                request.body = self.strip_records(&request.body).into();
            }
            code::RESET_CONSUMER_CLIENT_OFFSET => {
                request.body = self.strip_json(&request.body).into();
            }
            _ => {}
        }
    }

    /// Returns a copy of the encoded `records`, with the namespace removed from their topics and
    /// properties. No record grows, and the checksum of each body stays unchanged. Trailing bytes
    /// that are not a valid record are copied unchanged.
    pub fn strip_records(&self, records: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(records.len());
        let mut rest = records;
        while let Ok(record) = MessageRecordView::parse(rest) {
            // A record starts with its size (4 bytes), and ends with the topic's length (1 or 2
            // bytes), the topic, the length of the properties (2 bytes) and the properties. Copy
            // everything before the topic's length unchanged.
            let record_start = out.len();
            let topic_len_width = if record.magic == MAGIC_V1 { 1 } else { 2 };
            let tail_len = topic_len_width + record.topic.len() + 2 + record.properties.len();
            out.extend_from_slice(&rest[..record.size - tail_len]);

            // Write the topic without its namespace. The topic's length field keeps its width of 1
            // or 2 bytes.
            let stripped = std::str::from_utf8(record.topic).map(|topic| self.strip(topic));
            let topic = stripped.as_deref().map_or(record.topic, str::as_bytes);
            let topic_len_field = (topic.len() as u16).to_be_bytes();
            out.extend_from_slice(&topic_len_field[2 - topic_len_width..]);
            out.extend_from_slice(topic);

            // Write the properties after a placeholder for their length.
            out.extend_from_slice(&[0; 2]);
            let properties_start = out.len();
            let Ok(()) = rename_in_properties(record.properties, &mut out, |_, name| {
                Ok::<_, Infallible>(self.strip(name).into_owned())
            });

            // Fill in the length of the properties and the size of the record, which are known only
            // now.
            let record_size = out.len() - record_start;
            let properties_len = out.len() - properties_start;
            out[properties_start - 2..properties_start]
                .copy_from_slice(&(properties_len as u16).to_be_bytes());
            out[record_start..record_start + 4]
                .copy_from_slice(&(record_size as u32).to_be_bytes());

            rest = &rest[record.size..];
        }

        out.extend_from_slice(rest);
        out
    }

    /// Removes the namespace from the strings in a JSON body. The text is edited without being
    /// parsed, so that map keys keep their form: fastjson writes a queue as an object even if the
    /// queue is a map key, and the client expects that.
    fn strip_json(&self, text: &[u8]) -> Vec<u8> {
        let text = String::from_utf8_lossy(text);
        let parts: Vec<_> = text.split('"').map(|part| self.strip(part)).collect();
        parts.join("\"").into_bytes()
    }
}
