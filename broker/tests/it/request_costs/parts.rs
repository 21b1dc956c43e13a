//! Finds the parts of each request that a client can enlarge, and enlarges them.

use ::grpc::message::{Message, Resource, SendMessageRequest, SystemProperties};
use broker::processor::SERVED_DIRECTLY;
use protocol::message::{BatchMessage, push_batch_message};
use protocol::{RemotingCommand, request_code as code};
use serde_json::Value;

use crate::every_request::{batch_body, remoting_request, try_call_grpc};
use crate::grpc::GrpcTestClient;

/// The element from which long texts are built. It has the separators of the lists in headers.
const TEXT_ELEMENT: &str = "part_;,";
/// So many short keys fit into the properties of one message.
const KEYS_PER_MESSAGE: usize = 4_096;

/// A part of a remoting request.
#[derive(Debug)]
pub(super) enum RemotingPart {
    HeaderField(String),
    HeaderFieldCount,
    /// The list or the string at this JSON pointer.
    Json(String),
    /// A body that is not JSON.
    Body,
    BatchMessages,
    BatchKeys,
}

impl RemotingPart {
    pub(super) fn all_of(request_code: i32) -> Vec<Self> {
        let request = remoting_request(request_code, "T");
        let fields = request.ext_fields.keys().cloned();
        let mut parts = Vec::from_iter(fields.map(Self::HeaderField));

        // The header of a request that is not served directly is decoded in the same way for all
        // codes, so one of them is enough.
        if SERVED_DIRECTLY.contains(&request_code) || request_code == code::GET_MAX_OFFSET {
            parts.push(Self::HeaderFieldCount);
        }

        match serde_json::from_slice(&request.body) {
            Ok(body) => parts.extend(pointers(&body, "").into_iter().map(Self::Json)),
            Err(_) => parts.push(Self::Body),
        }

        if request_code == code::SEND_BATCH_MESSAGE {
            parts.extend([Self::BatchMessages, Self::BatchKeys]);
        }
        parts
    }

    /// Returns a request in which this part has `size` elements.
    pub(super) fn enlarge(&self, request_code: i32, size: usize) -> RemotingCommand {
        let request = remoting_request(request_code, "T");
        match self {
            Self::HeaderField(name) => request.with_ext(name, TEXT_ELEMENT.repeat(size)),
            Self::HeaderFieldCount => (0..size).fold(request, |enlarged, number| {
                enlarged.with_ext(format!("f{number}"), "v")
            }),
            Self::Json(pointer) => {
                let mut body: Value = serde_json::from_slice(&request.body).unwrap();
                let part = body.pointer_mut(pointer).unwrap();
                *part = if part.is_array() {
                    (0..size).map(|number| numbered(&part[0], number)).collect()
                } else {
                    TEXT_ELEMENT.repeat(size).into()
                };
                request.json_body(&body)
            }
            // The bodies of the requests that change settings have one `key=value` in each line.
            Self::Body => {
                let lines = (0..size).map(|number| format!("k{number}=1\n"));
                request.with_body(String::from_iter(lines))
            }
            Self::BatchMessages => request.with_body(batch_body(size)),
            Self::BatchKeys => request.with_body(batch_body_with_keys(size)),
        }
    }
}

/// Returns the JSON pointers of all lists and strings in `value`, whose own pointer is `pointer`.
fn pointers(value: &Value, pointer: &str) -> Vec<String> {
    match value {
        Value::String(_) => vec![pointer.to_owned()],
        Value::Array(items) => {
            let mut item_pointers = pointers(&items[0], &format!("{pointer}/0"));
            item_pointers.push(pointer.to_owned());
            item_pointers
        }
        Value::Object(members) => members
            .iter()
            .flat_map(|(name, member)| pointers(member, &format!("{pointer}/{name}")))
            .collect(),
        _ => Vec::new(),
    }
}

/// Returns a copy of a list's entry in which the names end with `number`.
fn numbered(entry: &Value, number: usize) -> Value {
    if let Value::String(name) = entry {
        return format!("{name}{number}").into();
    }

    let mut copy = entry.clone();
    for key in ["topic", "topicName", "groupName", "resource"] {
        if let Some(name) = copy.get_mut(key) {
            *name = numbered(name, number);
        }
    }
    copy
}

/// Distributes keys over as few messages as possible, and returns the number of keys of each.
fn key_counts(total: usize) -> impl Iterator<Item = usize> {
    let first_keys = (0..total).step_by(KEYS_PER_MESSAGE);
    first_keys.map(move |first_key| KEYS_PER_MESSAGE.min(total - first_key))
}

fn batch_body_with_keys(total: usize) -> Vec<u8> {
    let mut body = Vec::new();
    for key_count in key_counts(total) {
        let properties = format!("KEYS\u{1}{}\u{2}", "k ".repeat(key_count));
        let message = BatchMessage {
            flag: 0,
            body: b"body",
            properties: properties.as_bytes(),
        };
        push_batch_message(&mut body, &message).unwrap();
    }
    body
}

/// A part of a gRPC request.
#[derive(Clone, Copy, Debug)]
pub(super) enum GrpcPart {
    TopicName,
    List,
    MessageKeys,
    /// The keys in the user property `KEYS`, which a resent message can have.
    PropertyKeys,
}

impl GrpcPart {
    pub(super) fn all_of(method: &str) -> Vec<Self> {
        let mut parts = vec![Self::TopicName, Self::List];
        if method == "SendMessage" {
            parts.extend([Self::MessageKeys, Self::PropertyKeys]);
        }
        parts
    }

    /// Each element of this part takes at least this many bytes of the request.
    pub(super) fn element_bytes(self) -> usize {
        match self {
            Self::TopicName => TEXT_ELEMENT.len(),
            Self::List => 8,
            Self::MessageKeys => 3,
            Self::PropertyKeys => 2,
        }
    }

    /// Calls `method` with a request in which this part has `size` elements. Returns false if the
    /// server has refused the call itself, as it does with a request that is too large.
    pub(super) async fn call(self, client: &GrpcTestClient, method: &str, size: usize) -> bool {
        match self {
            Self::TopicName => {
                let topic = TEXT_ELEMENT.repeat(size);
                try_call_grpc(client, method, &topic, 1).await.is_ok()
            }
            Self::List => try_call_grpc(client, method, "T", size).await.is_ok(),
            Self::MessageKeys => send(client, key_counts(size).map(message_with_keys)).await,
            Self::PropertyKeys => send(client, key_counts(size).map(message_with_property)).await,
        }
    }
}

async fn send(client: &GrpcTestClient, messages: impl Iterator<Item = Message>) -> bool {
    let request = SendMessageRequest {
        messages: messages.collect(),
    };
    client
        .try_call::<_, ()>("SendMessage", request)
        .await
        .is_ok()
}

fn message_with_property(key_count: usize) -> Message {
    // The property `CLUSTER` marks the message as resent.
    let properties = [
        ("CLUSTER".to_owned(), "test".to_owned()),
        ("KEYS".to_owned(), "k ".repeat(key_count)),
    ];
    Message {
        user_properties: properties.into(),
        ..message_with_keys(0)
    }
}

fn message_with_keys(key_count: usize) -> Message {
    Message {
        topic: Some(Resource::named("T")),
        system_properties: Some(SystemProperties {
            message_id: "id".to_owned(),
            keys: vec!["k".to_owned(); key_count],
            ..SystemProperties::default()
        }),
        body: "body".into(),
        ..Message::default()
    }
}
