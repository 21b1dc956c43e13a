//! Translates topic and group names for clients that use a namespace
//! (`docs/adr/0027-namespaces.md`). Such a client uses plain names, whereas servers store qualified
//! names, which include the namespace. Qualified names have the same format as in upstream's
//! `NamespaceUtil`.
//!
//! ```
//! use protocol::namespace::Namespace;
//!
//! let prod = Namespace::new("prod")?;
//! assert_eq!(prod.qualify_topic("orders", None), "prod%orders");
//! assert_eq!(prod.qualify_topic("%DLQ%billing", None), "%DLQ%prod%billing");
//! assert_eq!(prod.strip("%DLQ%prod%billing"), "%DLQ%billing");
//! # Ok::<(), protocol::namespace::NamespaceError>(())
//! ```

mod incoming;
mod outgoing;

use std::borrow::Cow;
use std::sync::Arc;

use crate::constants::{
    AUTO_CREATE_TOPIC_KEY_TOPIC, DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX,
};
use crate::lite;
use crate::message::{NAME_VALUE_SEPARATOR, PROPERTY_SEPARATOR, property};

/// The ext field with a client's `namespaceV2` (upstream `NamespaceRpcHook`).
pub const NAMESPACE_FIELD: &str = "ns";
/// The maximum length of a namespace. The namespace also counts towards the length of each
/// qualified name.
pub const MAX_NAMESPACE_BYTES: usize = 64;
/// The maximum number of topic and group names in one request. The number is limited because adding
/// the namespace makes each name longer.
pub const MAX_NAMES_PER_REQUEST: usize = 65_536;
/// The suffix that turns a cluster name into the name of its reply topic.
pub const REPLY_TOPIC_SUFFIX: &str = "_REPLY_TOPIC";

const SEPARATOR: &str = "%";
/// The prefixes that mark a kind of topic, such as `%DLQ%`. In a qualified name, they stay in front
/// of the namespace.
const KIND_PREFIXES: [&str; 4] = [
    RETRY_GROUP_TOPIC_PREFIX,
    DLQ_GROUP_TOPIC_PREFIX,
    lite::QUEUE_PREFIX,
    "%LMQ%",
];
/// The separators between the group and the topic in the name of a POP retry topic.
const POP_RETRY_SEPARATORS: [&str; 2] = ["_", "+"];
const SYSTEM_PREFIXES: [&str; 3] = ["rmq_sys_", "RMQ_SYS_", "CID_RMQ_SYS_"];
const SYSTEM_TOPICS: [&str; 6] = [
    AUTO_CREATE_TOPIC_KEY_TOPIC,
    "BenchmarkTest",
    "OFFSET_MOVED_EVENT",
    "SCHEDULE_TOPIC_XXXX",
    "SELF_TEST_TOPIC",
    "TRANS_CHECK_MAX_TIME_TOPIC",
];

/// Why a request cannot be served in its namespace. The error's text is sent to the client as the
/// remark of the response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NamespaceError {
    /// The namespace is empty, too long or contains an invalid character.
    #[error("a namespace must have 1 to {MAX_NAMESPACE_BYTES} letters, digits, - and _")]
    InvalidName,
    /// The namespace begins with this reserved prefix. Its qualified names would therefore look
    /// like the names of system topics or system groups.
    #[error("a namespace may not begin with {0}")]
    Reserved(&'static str),
    /// The request exceeds [`MAX_NAMES_PER_REQUEST`].
    #[error("a request with a namespace may name {MAX_NAMES_PER_REQUEST} topics and groups")]
    TooManyNames,
    /// The request body cannot be parsed, so its names cannot be qualified.
    #[error("the body of the request cannot be read: {0}")]
    Body(String),
}

/// A valid namespace. It is cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace(Arc<str>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum NameKind {
    Topic,
    Group,
}

/// Whether all namespaces share this topic.
pub fn is_shared_topic(topic: &str) -> bool {
    SYSTEM_TOPICS.contains(&topic) || system_prefix(topic).is_some()
}

fn system_prefix(name: &str) -> Option<&'static str> {
    SYSTEM_PREFIXES
        .into_iter()
        .find(|prefix| name.starts_with(prefix))
}

/// Splits a name into its leading [`KIND_PREFIXES`] and the rest. In a qualified name, the
/// namespace stands between these two parts.
fn split_prefixes(name: &str) -> (&str, &str) {
    let mut rest = name;
    while let Some(after) = KIND_PREFIXES
        .iter()
        .find_map(|prefix| rest.strip_prefix(prefix))
    {
        rest = after;
    }
    name.split_at(name.len() - rest.len())
}

impl Namespace {
    /// Validates the name of a namespace.
    ///
    /// # Errors
    ///
    /// If the name is empty, too long or reserved, or has other characters than letters, digits,
    /// `-` and `_`.
    pub fn new(name: &str) -> Result<Self, NamespaceError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        if !(1..=MAX_NAMESPACE_BYTES).contains(&name.len()) || !name.bytes().all(is_allowed) {
            return Err(NamespaceError::InvalidName);
        }
        match system_prefix(name) {
            Some(prefix) => Err(NamespaceError::Reserved(prefix)),
            None => Ok(Self(name.into())),
        }
    }

    /// Returns the name of the namespace, as the client has set it.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the qualified name of a consumer group or a producer group. A name that already
    /// looks qualified is qualified again, so that a client cannot escape its namespace. A blank
    /// name stays blank.
    pub fn qualify_group(&self, name: &str) -> String {
        if name.trim().is_empty() {
            return name.to_owned();
        }
        let (prefixes, rest) = split_prefixes(name);
        [prefixes, &self.0, SEPARATOR, rest].concat()
    }

    /// Returns the qualified name of a topic.
    ///
    /// The name of a POP retry topic (`%RETRY%group+topic` or `%RETRY%group_topic`) contains a
    /// group and a topic, and both are qualified. Group and topic names may themselves contain `_`,
    /// so the separator `_` is ambiguous. That form is therefore recognized only if the caller
    /// passes `group`, which is the request's unqualified consumer group.
    pub fn qualify_topic(&self, topic: &str, group: Option<&str>) -> String {
        let group_len = topic
            .strip_prefix(RETRY_GROUP_TOPIC_PREFIX)
            .and_then(|name| {
                let is_name_prefix = |candidate: &&str| {
                    name.strip_prefix(candidate)
                        .is_some_and(|rest| rest.starts_with('_'))
                };
                name.find('+')
                    .or(group.filter(is_name_prefix).map(str::len))
            });
        match group_len {
            Some(len) => self.qualify_pop_retry_topic(topic, RETRY_GROUP_TOPIC_PREFIX.len() + len),
            None => self.qualify_plain_topic(topic),
        }
    }

    /// Returns the qualified names that `topic` may stand for, with the most likely name first.
    /// This is for requests that do not name a consumer group.
    ///
    /// Without the group, any `_` in a retry topic may be the separator of `%RETRY%group_topic`, so
    /// each `_` adds a candidate.
    pub fn topic_candidates<'a>(&'a self, topic: &'a str) -> impl Iterator<Item = String> + 'a {
        let is_retry = topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) && topic.len() <= u8::MAX.into();
        let separators = topic.match_indices('_').take_while(move |_| is_retry);
        std::iter::once(self.qualify_topic(topic, None))
            .chain(separators.map(move |(index, _)| self.qualify_pop_retry_topic(topic, index)))
    }

    fn qualify_plain_topic(&self, topic: &str) -> String {
        if is_shared_topic(topic) {
            topic.to_owned()
        } else {
            self.qualify_group(topic)
        }
    }

    fn qualify_pop_retry_topic(&self, topic: &str, separator_index: usize) -> String {
        let (group_part, popped_topic) = topic.split_at(separator_index + 1);
        self.qualify_group(group_part) + &self.qualify_plain_topic(popped_topic)
    }

    /// Removes this namespace from a qualified topic or group name, which gives the name that the
    /// client uses. A name outside this namespace is returned unchanged.
    pub fn strip<'a>(&self, name: &'a str) -> Cow<'a, str> {
        let Some((prefixes, rest)) = self.split_at_namespace(name) else {
            return name.into();
        };
        if prefixes.is_empty() {
            return rest.into();
        }

        // The name of a POP retry topic contains the namespace twice: before the group and before
        // the topic.
        if prefixes.starts_with(RETRY_GROUP_TOPIC_PREFIX) {
            for separator in POP_RETRY_SEPARATORS {
                let marker = [separator, &self.0, SEPARATOR].concat();
                if let Some((group, popped_topic)) = rest.split_once(&marker) {
                    return [prefixes, group, separator, popped_topic].concat().into();
                }
            }
        }

        [prefixes, rest].concat().into()
    }

    /// Returns the parts of `name` before and after this namespace, or `None` if the name is not in
    /// this namespace.
    fn split_at_namespace<'a>(&self, name: &'a str) -> Option<(&'a str, &'a str)> {
        let (prefixes, rest) = split_prefixes(name);
        let rest = rest.strip_prefix(&*self.0)?.strip_prefix(SEPARATOR)?;
        Some((prefixes, rest))
    }
}

/// Appends message properties to `out`. Each topic or group name in a property value is passed
/// through `rename`.
fn rename_in_properties<E>(
    properties: &[u8],
    out: &mut Vec<u8>,
    mut rename: impl FnMut(NameKind, &str) -> Result<String, E>,
) -> Result<(), E> {
    for entry in properties.split_inclusive(|byte| *byte == PROPERTY_SEPARATOR) {
        let text = entry.strip_suffix(&[PROPERTY_SEPARATOR]).unwrap_or(entry);
        let Some((kind, names)) = names_in_property(text) else {
            out.extend_from_slice(entry);
            continue;
        };

        // Copy the key, then the renamed comma-separated names, then the trailing separator.
        out.extend_from_slice(&text[..text.len() - names.len()]);
        for (index, name) in names.split(',').enumerate() {
            if index > 0 {
                out.push(b',');
            }
            out.extend_from_slice(rename(kind, name)?.as_bytes());
        }
        out.extend_from_slice(&entry[text.len()..]);
    }
    Ok(())
}

/// If a property holds topic names or group names, returns which kind of names it holds, and the
/// property's value.
#[inline]
fn names_in_property(entry: &[u8]) -> Option<(NameKind, &str)> {
    let text = std::str::from_utf8(entry).ok()?;
    let (key, names) = text.split_once(char::from(NAME_VALUE_SEPARATOR))?;
    let kind = match key {
        property::PGROUP => NameKind::Group,
        property::RETRY_TOPIC
        | property::REAL_TOPIC
        | property::DLQ_ORIGIN_TOPIC
        | lite::QUEUES_PROPERTY => NameKind::Topic,
        _ => return None,
    };
    Some((kind, names))
}

#[cfg(test)]
mod tests;
