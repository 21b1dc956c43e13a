//! Removes the namespace from what a remoting client gets. Java's client compares these names with
//! its own: the retry topic of a pulled message, the producer group of a transaction, the queues of
//! a lock or an assignment, the topic of a message that was found by key.

use std::convert::Infallible;

use super::{Namespace, is_shared_topic, rename_in_properties};
use crate::message::{MAGIC_V1, MessageRecordView, property};
use crate::{RemotingCommand, request_code as code, response_code};

/// Requests whose response has records.
const RECORD_RESPONSES: [i32; 7] = [
    code::PULL_MESSAGE,
    code::LITE_PULL_MESSAGE,
    code::POP_MESSAGE,
    code::POP_LITE_MESSAGE,
    code::PEEK_MESSAGE,
    code::QUERY_MESSAGE,
    code::VIEW_MESSAGE_BY_ID,
];

/// Requests about single topics or groups whose response names them in JSON.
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
    /// The response to a request with this code, for a client in this namespace. A message of
    /// another namespace is not found by its id.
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

    /// Delayed messages and half messages wait in system topics.
    fn may_see(&self, record: &MessageRecordView<'_>) -> bool {
        let stored_in = record.topic_str();
        let real_topic = record.property(property::REAL_TOPIC);
        let topic = match real_topic.filter(|_| is_shared_topic(&stored_in)) {
            Some(topic) => String::from_utf8_lossy(topic),
            None => stored_in,
        };
        is_shared_topic(&topic) || self.split_own(&topic).is_some()
    }

    /// Prepares a request of the broker for a client in this namespace.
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

    /// These records with the client's names in their topics and properties. No record grows, and
    /// each keeps the stored checksum of its body. Bytes that are no record do not change.
    pub fn strip_records(&self, records: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(records.len());
        let mut rest = records;
        while let Ok(record) = MessageRecordView::parse(rest) {
            let start = out.len();
            let topic_len_bytes = if record.magic == MAGIC_V1 { 1 } else { 2 };
            let tail = topic_len_bytes + record.topic.len() + 2 + record.properties.len();
            out.extend_from_slice(&rest[..record.size - tail]);
            let stripped = std::str::from_utf8(record.topic).map(|topic| self.strip(topic));
            let topic = stripped.as_deref().map_or(record.topic, str::as_bytes);
            out.extend_from_slice(&(topic.len() as u16).to_be_bytes()[2 - topic_len_bytes..]);
            out.extend_from_slice(topic);
            out.extend_from_slice(&[0; 2]);
            let properties_at = out.len();
            let Ok(()) = rename_in_properties(record.properties, &mut out, |_, name| {
                Ok::<_, Infallible>(self.strip(name).into_owned())
            });
            let size = out.len() - start;
            let properties_len = out.len() - properties_at;
            out[properties_at - 2..properties_at]
                .copy_from_slice(&(properties_len as u16).to_be_bytes());
            out[start..start + 4].copy_from_slice(&(size as u32).to_be_bytes());
            rest = &rest[record.size..];
        }
        out.extend_from_slice(rest);
        out
    }

    /// Works on the text, so that queues as keys keep the form in which the client reads them.
    fn strip_json(&self, text: &[u8]) -> Vec<u8> {
        let text = String::from_utf8_lossy(text);
        let parts: Vec<_> = text.split('"').map(|part| self.strip(part)).collect();
        parts.join("\"").into_bytes()
    }
}
