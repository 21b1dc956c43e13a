//! Qualifies the topic and group names in a remoting client's request with the client's namespace.

use serde_json::Value;

use super::{
    MAX_NAMES_PER_REQUEST, NAMESPACE_FIELD, NameKind, Namespace, NamespaceError,
    REPLY_TOPIC_SUFFIX, SEPARATOR, rename_in_properties,
};
use crate::ext::{ExtFields, parse_bool};
use crate::message::{BatchMessage, batch_messages, push_batch_message};
use crate::{json, lite, request_code as code};

/// The ext field that clients set together with [`NAMESPACE_FIELD`].
const NAMESPACED_FIELD: &str = "nsd";
/// The keys whose value is the name of a consumer group. If a JSON object has such a key, all
/// topics in that object and in its nested objects belong to that group.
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

/// Expands an abbreviated ext field or body key to its full name.
fn full_key(request_code: i32, key: &str) -> &str {
    let is_short_send = matches!(
        request_code,
        code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE | code::SEND_REPLY_MESSAGE_V2
    );
    match key {
        "a" if is_short_send => "producerGroup",
        "b" if is_short_send => "topic",
        "c" if is_short_send => "defaultTopic",
        "i" if is_short_send => "properties",
        "m" if is_short_send => "batch",
        "c" if request_code == code::BATCH_ACK_MESSAGE => "consumerGroup",
        "t" if request_code == code::BATCH_ACK_MESSAGE => "topic",
        _ => key,
    }
}

/// Returns the kind of name that is stored under `key`, which is an ext field or a JSON key.
/// Returns `None` if the key's value is not a name. A leading `+` in the key is ignored; it marks
/// an attribute that is being set.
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
    /// *Qualifies* a request: prefixes its topic and group names with this namespace. Also removes
    /// the ext fields that name the namespace, so that the request can be forwarded.
    ///
    /// Names in `fields` are changed in place. Names also occur in JSON bodies, and in the message
    /// properties of a batch. For such a body, the result is a qualified copy of the body. `None`
    /// means that the body stays as it is.
    ///
    /// # Errors
    ///
    /// If a body that contains names is malformed, or the request has too many names.
    pub fn qualify_request(
        &self,
        request_code: i32,
        fields: &mut ExtFields,
        body: &[u8],
    ) -> Result<Option<Vec<u8>>, NamespaceError> {
        fields.remove(NAMESPACE_FIELD);
        fields.remove(NAMESPACED_FIELD);

        let mut qualifier = RequestQualifier {
            namespace: self,
            request: request_code,
            name_count: 0,
        };
        qualifier.qualify_fields(fields)?;

        // An ordinary send request also carries a batch if its `batch` field is true.
        let is_batch_flag = |(key, value): (&String, &String)| {
            full_key(request_code, key) == "batch" && parse_bool(value.as_bytes())
        };
        if body.is_empty() {
            Ok(None)
        } else if JSON_REQUESTS.contains(&request_code) {
            let mut root = json::parse_request(body).map_err(body_error)?;
            // Inside the JSON, a value's key says what kind of name the value is. The root value
            // has no key, and no enclosing group.
            let name_kind = None;
            let enclosing_group = None;
            qualifier.qualify_json(&mut root, name_kind, enclosing_group)?;
            Ok(Some(json::to_string(&root).into_bytes()))
        } else if request_code == code::SEND_BATCH_MESSAGE || fields.iter().any(is_batch_flag) {
            qualifier.qualify_batch(body).map(Some)
        } else {
            Ok(None)
        }
    }
}

fn body_error(error: impl std::fmt::Display) -> NamespaceError {
    NamespaceError::Body(error.to_string())
}

struct RequestQualifier<'a> {
    namespace: &'a Namespace,
    request: i32,
    name_count: usize,
}

impl RequestQualifier<'_> {
    fn qualify_name(
        &mut self,
        kind: NameKind,
        name: &str,
        group: Option<&str>,
    ) -> Result<String, NamespaceError> {
        self.name_count += 1;
        if self.name_count > MAX_NAMES_PER_REQUEST {
            return Err(NamespaceError::TooManyNames);
        }

        // All namespaces share the reply topic of a cluster, so the topic name in a reply message
        // is not qualified.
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

    fn qualify_fields(&mut self, fields: &mut ExtFields) -> Result<(), NamespaceError> {
        let group = CONSUMER_GROUP_KEYS
            .iter()
            .find_map(|key| fields.get(*key).cloned());

        for (key, value) in fields {
            let key = full_key(self.request, key);
            if key == "properties" {
                *value = String::from_utf8_lossy(&self.qualify_properties(value.as_bytes())?)
                    .into_owned();
            } else if let Some(kind) = kind_of(key) {
                let mut qualify = |name: &str| self.qualify_name(kind, name, group.as_deref());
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

    fn qualify_properties(&mut self, properties: &[u8]) -> Result<Vec<u8>, NamespaceError> {
        let mut out = Vec::with_capacity(properties.len());
        rename_in_properties(properties, &mut out, |kind, name| {
            self.qualify_name(kind, name, None)
        })?;
        Ok(out)
    }

    fn qualify_batch(&mut self, body: &[u8]) -> Result<Vec<u8>, NamespaceError> {
        let mut out = Vec::with_capacity(body.len());
        for message in batch_messages(body) {
            let message = message.map_err(body_error)?;
            let qualified = BatchMessage {
                properties: &self.qualify_properties(message.properties)?,
                ..message
            };
            push_batch_message(&mut out, &qualified).map_err(body_error)?;
        }
        Ok(out)
    }

    /// Qualifies the names in a JSON value recursively. The recursion is bounded, because the
    /// parser limits the depth of `value`.
    ///
    /// `kind` is the kind of name that the value's key implies, or `None` if the key implies no
    /// name. `group` is the consumer group named by the nearest enclosing object.
    /// [`Namespace::qualify_topic`] needs that group for POP retry topics.
    fn qualify_json(
        &mut self,
        value: &mut Value,
        kind: Option<NameKind>,
        group: Option<&str>,
    ) -> Result<(), NamespaceError> {
        let request = self.request;
        match (value, kind) {
            (Value::String(name), Some(kind)) => *name = self.qualify_name(kind, name, group)?,
            (Value::Array(items), _) => {
                for item in items {
                    self.qualify_json(item, kind, group)?;
                }
            }
            (Value::Object(members), _) => {
                let object_group = members
                    .iter()
                    .find(|(key, _)| CONSUMER_GROUP_KEYS.contains(&full_key(request, key)))
                    .and_then(|(_, name)| name.as_str().map(str::to_owned));
                for (key, member) in members {
                    let member_kind = kind_of(full_key(request, key));
                    self.qualify_json(member, member_kind, object_group.as_deref().or(group))?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
