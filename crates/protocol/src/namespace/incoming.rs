//! Qualifies the names in a request of a remoting client.

use serde_json::Value;

use super::{
    MAX_NAMES_PER_REQUEST, NAMESPACE_FIELD, NameKind, Namespace, NamespaceError,
    REPLY_TOPIC_SUFFIX, SEPARATOR, rename_in_properties,
};
use crate::ext::{ExtFields, parse_bool};
use crate::message::{BatchMessage, batch_messages, push_batch_message};
use crate::{json, lite, request_code as code};

/// Clients set it together with [`NAMESPACE_FIELD`].
const NAMESPACED_FIELD: &str = "nsd";
/// The keys that name the consumer group to which the topics beside and below them belong.
const CONSUMER_GROUP_KEYS: [&str; 3] = ["consumerGroup", "group", "groupName"];

/// Requests whose JSON body names topics or groups.
const JSON_REQUESTS: [i32; 14] = [
    code::HEART_BEAT,
    code::CHECK_CLIENT_CONFIG,
    code::LOCK_BATCH_MQ,
    code::UNLOCK_BATCH_MQ,
    code::QUERY_ASSIGNMENT,
    code::SET_MESSAGE_REQUEST_MODE,
    code::BATCH_ACK_MESSAGE,
    code::LITE_SUBSCRIPTION_CTL,
    code::UPDATE_AND_CREATE_TOPIC_LIST,
    code::UPDATE_AND_CREATE_STATIC_TOPIC,
    code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP,
    code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST,
    code::DELETE_TOPIC_IN_BROKER_LIST,
    code::DELETE_SUBSCRIPTION_GROUP_LIST,
];

/// The full name of an ext field or of a key in a body.
fn full_key(request: i32, key: &str) -> &str {
    let is_short_send = matches!(
        request,
        code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE | code::SEND_REPLY_MESSAGE_V2
    );
    match key {
        "a" if is_short_send => "producerGroup",
        "b" if is_short_send => "topic",
        "c" if is_short_send => "defaultTopic",
        "i" if is_short_send => "properties",
        "m" if is_short_send => "batch",
        "c" if request == code::BATCH_ACK_MESSAGE => "consumerGroup",
        "t" if request == code::BATCH_ACK_MESSAGE => "topic",
        _ => key,
    }
}

fn kind_of(key: &str) -> Option<NameKind> {
    match key.strip_prefix('+').unwrap_or(key) {
        "topic"
        | "topicName"
        | "topicList"
        | "defaultTopic"
        | "originTopic"
        | "parentTopic"
        | lite::BIND_TOPIC => Some(NameKind::Topic),
        "consumerGroup" | "producerGroup" | "group" | "groupName" | "groupNameList"
        | "srcGroup" | "destGroup" | "compareGroup" | "filterGroups" => Some(NameKind::Group),
        _ => None,
    }
}

impl Namespace {
    /// Qualifies the names in the ext fields of the request with this code, and removes the fields
    /// of the namespace, so that the request can be forwarded. Returns the new body, if the body of
    /// such a request has names.
    ///
    /// # Errors
    ///
    /// If such a body is malformed, or the request has too many names.
    pub fn qualify_request(
        &self,
        request: i32,
        fields: &mut ExtFields,
        body: &[u8],
    ) -> Result<Option<Vec<u8>>, NamespaceError> {
        fields.remove(NAMESPACE_FIELD);
        fields.remove(NAMESPACED_FIELD);
        let mut qualifier = RequestQualifier {
            namespace: self,
            request,
            name_count: 0,
        };
        qualifier.fields(fields)?;
        let is_batch_flag = |(key, value): (&String, &String)| {
            full_key(request, key) == "batch" && parse_bool(value.as_bytes())
        };
        if body.is_empty() {
            Ok(None)
        } else if JSON_REQUESTS.contains(&request) {
            let mut value = json::parse(body).map_err(unreadable)?;
            qualifier.json(&mut value, None, None)?;
            Ok(Some(json::to_string(&value).into_bytes()))
        } else if request == code::SEND_BATCH_MESSAGE || fields.iter().any(is_batch_flag) {
            qualifier.batch(body).map(Some)
        } else {
            Ok(None)
        }
    }
}

fn unreadable(error: impl std::fmt::Display) -> NamespaceError {
    NamespaceError::Body(error.to_string())
}

struct RequestQualifier<'a> {
    namespace: &'a Namespace,
    request: i32,
    name_count: usize,
}

impl RequestQualifier<'_> {
    fn name(
        &mut self,
        kind: NameKind,
        name: &str,
        group: Option<&str>,
    ) -> Result<String, NamespaceError> {
        self.name_count += 1;
        if self.name_count > MAX_NAMES_PER_REQUEST {
            return Err(NamespaceError::TooManyNames);
        }
        let is_reply = matches!(
            self.request,
            code::SEND_REPLY_MESSAGE | code::SEND_REPLY_MESSAGE_V2
        );
        let is_reply_topic = name.ends_with(REPLY_TOPIC_SUFFIX) && !name.contains(SEPARATOR);
        Ok(match kind {
            NameKind::Group => self.namespace.qualify_group(name),
            NameKind::Topic if is_reply && is_reply_topic => name.to_owned(),
            NameKind::Topic => self.namespace.qualify_topic(name, group),
        })
    }

    fn fields(&mut self, fields: &mut ExtFields) -> Result<(), NamespaceError> {
        let group = CONSUMER_GROUP_KEYS
            .iter()
            .find_map(|key| fields.get(*key).cloned());
        for (key, value) in fields {
            let key = full_key(self.request, key);
            if key == "properties" {
                *value = String::from_utf8_lossy(&self.properties(value.as_bytes())?).into_owned();
            } else if let Some(kind) = kind_of(key) {
                let mut qualify = |name: &str| self.name(kind, name, group.as_deref());
                let mut qualify_list = |separator: &str| {
                    let names = value.split(separator).map(&mut qualify);
                    Ok(names.collect::<Result<Vec<_>, _>>()?.join(separator))
                };
                *value = match key {
                    "topicList" => qualify_list(";"),
                    "filterGroups" => qualify_list(","),
                    _ => qualify(value),
                }?;
            }
        }
        Ok(())
    }

    fn properties(&mut self, properties: &[u8]) -> Result<Vec<u8>, NamespaceError> {
        let mut out = Vec::with_capacity(properties.len());
        rename_in_properties(properties, &mut out, |kind, name| {
            self.name(kind, name, None)
        })?;
        Ok(out)
    }

    fn batch(&mut self, body: &[u8]) -> Result<Vec<u8>, NamespaceError> {
        let mut out = Vec::with_capacity(body.len());
        for message in batch_messages(body) {
            let message = message.map_err(unreadable)?;
            let qualified = BatchMessage {
                properties: &self.properties(message.properties)?,
                ..message
            };
            push_batch_message(&mut out, &qualified).map_err(unreadable)?;
        }
        Ok(out)
    }

    /// `kind` is what the key of this value says that it names. The parser has limited the depth.
    fn json(
        &mut self,
        value: &mut Value,
        kind: Option<NameKind>,
        group: Option<&str>,
    ) -> Result<(), NamespaceError> {
        let request = self.request;
        match (value, kind) {
            (Value::String(name), Some(kind)) => *name = self.name(kind, name, group)?,
            (Value::Array(items), _) => {
                for item in items {
                    self.json(item, kind, group)?;
                }
            }
            (Value::Object(members), _) => {
                let own_group = members
                    .iter()
                    .find(|(key, _)| CONSUMER_GROUP_KEYS.contains(&full_key(request, key)))
                    .and_then(|(_, name)| name.as_str().map(str::to_owned));
                for (key, member) in members {
                    let kind = kind_of(full_key(request, key));
                    self.json(member, kind, own_group.as_deref().or(group))?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
