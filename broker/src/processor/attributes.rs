//! Attributes of topics and consumer groups, and changes to these attributes. A change has the form
//! that 5.x tools send: `+key=value` sets an attribute, and `-key` removes it.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use broker_core::metadata::topic::placement::ORDER_WRITER;
use broker_core::metadata::topic::{InvalidTopicName, validate_name};
use protocol::constants::{ORDER_PLACEMENT, PLACEMENT_BROKER, PLACEMENT_CLUSTER};
use protocol::lite;
use protocol::placement::{ORDER_QUEUES, OrderTopicQueueCounts, ParseQueueCountsError};
use protocol::quota::{ATTRIBUTE_PREFIX, QuotaKind};

use crate::request_error::RequestError;

type Attributes = BTreeMap<String, String>;

/// Why a change of attributes is refused.
#[derive(Debug, thiserror::Error)]
pub(super) enum AttributeChangeError {
    #[error("unsupported key: {0}")]
    UnsupportedKey(String),
    #[error("attempt to update an unchangeable attribute. key: {0}")]
    Unchangeable(String),
    #[error("kv string format wrong: {0}")]
    MissingValue(String),
    #[error("add/alter attribute format is wrong: {0}")]
    MissingSign(String),
    #[error("only add attribute is supported while creating topic. key: {0}")]
    RemovalAtCreation(String),
    #[error("attempt to delete a nonexistent key: {0}")]
    NonexistentKey(String),
    #[error("For input string: \"{0}\"")]
    NotANumber(String),
    #[error("a quota is a positive number, not \"{0}\"")]
    InvalidQuota(String),
    #[error("{value} is not in range({min}, {max})")]
    OutOfRange { value: i64, min: i64, max: i64 },
    #[error("value is not in set: [{}]", .0.join(", "))]
    NotInSet(&'static [&'static str]),
    #[error(transparent)]
    TopicName(#[from] InvalidTopicName),
    #[error(transparent)]
    OrderQueues(#[from] ParseQueueCountsError),
}

impl From<AttributeChangeError> for RequestError {
    fn from(error: AttributeChangeError) -> Self {
        Self::system_error(error.to_string())
    }
}

/// An attribute that topics or consumer groups may have, and the rules for its value.
pub(super) struct AttributeSpec {
    name: &'static str,
    is_changeable: bool,
    validate_value: fn(&str) -> Result<(), AttributeChangeError>,
}

impl AttributeSpec {
    const fn changeable(
        name: &'static str,
        check: fn(&str) -> Result<(), AttributeChangeError>,
    ) -> Self {
        Self {
            name,
            is_changeable: true,
            validate_value: check,
        }
    }
}

/// The attributes of upstream `TopicAttributes`. Error texts list the allowed values in upstream's
/// order.
const TOPIC_ATTRIBUTES: &[AttributeSpec] = &[
    AttributeSpec {
        name: "queue.type",
        is_changeable: false,
        validate_value: |value| one_of(value, &["BatchCQ", "SimpleCQ"]),
    },
    AttributeSpec {
        name: "cleanup.policy",
        is_changeable: false,
        validate_value: |value| one_of(value, &["COMPACTION", "DELETE"]),
    },
    AttributeSpec::changeable("message.type", |value| match value {
        // These two message types exist since RocketMQ 5.4. The error text below is still the text
        // of 5.3, so it does not list them.
        "PRIORITY" | lite::MESSAGE_TYPE => Ok(()),
        _ => one_of(
            value,
            &[
                "UNSPECIFIED",
                "TRANSACTION",
                "FIFO",
                "MIXED",
                "DELAY",
                "NORMAL",
            ],
        ),
    }),
    AttributeSpec::changeable("reserve.time", |value| in_range(value, -1, i64::MAX)),
    AttributeSpec::changeable(lite::EXPIRATION, |value| {
        in_range(value, -1, lite::MAX_EXPIRATION_MINUTES)
    }),
    // Upstream does not have the following attributes. `ORDER_QUEUES` and `ORDER_WRITER` are set
    // only by brokers. They are nevertheless accepted in requests, because a tool that copies a
    // topic sends all of the topic's attributes.
    AttributeSpec::changeable(ORDER_PLACEMENT, |value| {
        one_of(value, &[PLACEMENT_CLUSTER, PLACEMENT_BROKER])
    }),
    AttributeSpec::changeable(ORDER_QUEUES, |value| {
        match value.parse::<OrderTopicQueueCounts>() {
            Ok(_) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }),
    AttributeSpec::changeable(ORDER_WRITER, |_| Ok(())),
];

/// Describes the quota attributes, of which there is one for each [`QuotaKind`]. Upstream does not
/// have these attributes.
const QUOTA_ATTRIBUTE: AttributeSpec = AttributeSpec::changeable(ATTRIBUTE_PREFIX, |value| {
    match value.parse::<NonZeroU64>() {
        Ok(_) => Ok(()),
        Err(_) => Err(AttributeChangeError::InvalidQuota(value.to_owned())),
    }
});

/// The attributes of upstream `SubscriptionGroupAttributes`.
const GROUP_ATTRIBUTES: &[AttributeSpec] = &[
    AttributeSpec::changeable("priority.factor", |value| in_range(value, 0, 100)),
    AttributeSpec::changeable(lite::BIND_TOPIC, |value| Ok(validate_name(value)?)),
    AttributeSpec::changeable(lite::SUB_MODEL, |value| {
        one_of(value, &[lite::SHARED, lite::EXCLUSIVE])
    }),
    AttributeSpec::changeable(lite::CLIENT_QUOTA, |value| in_range(value, -1, i64::MAX)),
    AttributeSpec::changeable(lite::CLIENT_MAX_EVENT_COUNT, |value| {
        in_range(value, 10, i64::MAX)
    }),
    AttributeSpec::changeable(lite::RESET_OFFSET_EXCLUSIVE, boolean),
    AttributeSpec::changeable(lite::RESET_OFFSET_UNSUBSCRIBE, boolean),
    AttributeSpec::changeable(lite::WILDCARD, |_| Ok(())),
];

/// Finds the topic attribute with this key.
pub(super) fn of_topics(key: &str) -> Option<&'static AttributeSpec> {
    let spec_of_key = TOPIC_ATTRIBUTES.iter().find(|spec| spec.name == key);
    spec_of_key.or_else(|| QuotaKind::of_attribute(key).map(|_| &QUOTA_ATTRIBUTE))
}

/// Finds the consumer group attribute with this key.
pub(super) fn of_groups(key: &str) -> Option<&'static AttributeSpec> {
    let spec_of_key = GROUP_ATTRIBUTES.iter().find(|spec| spec.name == key);
    let quota = QuotaKind::of_attribute(key).filter(|kind| !kind.is_for_sends());
    spec_of_key.or(quota.map(|_| &QUOTA_ATTRIBUTE))
}

fn one_of(value: &str, allowed: &'static [&'static str]) -> Result<(), AttributeChangeError> {
    if allowed.contains(&value) {
        Ok(())
    } else {
        Err(AttributeChangeError::NotInSet(allowed))
    }
}

fn boolean(value: &str) -> Result<(), AttributeChangeError> {
    one_of(&value.to_ascii_lowercase(), &["true", "false"])
}

fn in_range(value: &str, min: i64, max: i64) -> Result<(), AttributeChangeError> {
    match value.parse::<i64>() {
        Ok(value) if (min..=max).contains(&value) => Ok(()),
        Ok(value) => Err(AttributeChangeError::OutOfRange { value, min, max }),
        Err(_) => Err(AttributeChangeError::NotANumber(value.to_owned())),
    }
}

/// Converts the attribute changes in a request body from a map to the comma-separated form that
/// [`alter`] takes.
pub(super) fn changes(map: &Attributes) -> String {
    let change = |(key, value): (&String, &String)| {
        if key.starts_with('-') {
            key.clone()
        } else {
            format!("{key}={value}")
        }
    };
    map.iter().map(change).collect::<Vec<_>>().join(",")
}

/// Returns the values that the comma-separated `change` assigns to the attribute `key`.
pub(super) fn assigned_values<'a>(change: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    parts(change)
        .filter_map(move |part| part.strip_prefix('+')?.strip_prefix(key)?.strip_prefix('='))
}

fn parts(change: &str) -> impl Iterator<Item = &str> {
    let parts = change.split(',').map(str::trim);
    parts.filter(|part| !part.is_empty())
}

/// Applies the comma-separated `changes` (`+key=value` or `-key`) to the `current` attributes, and
/// returns the result (upstream `AttributeUtil.alterCurrentAttributes`). An empty string alters
/// nothing.
///
/// `find_spec` returns the rules for a key. `current` is `None` while a topic or group is being
/// created. Even unchangeable attributes may be set then, but no attribute may be removed.
pub(super) fn alter(
    find_spec: fn(&str) -> Option<&'static AttributeSpec>,
    current: Option<Attributes>,
    changes: &str,
) -> Result<Attributes, AttributeChangeError> {
    let spec_of = |key: &str| {
        find_spec(key).ok_or_else(|| AttributeChangeError::UnsupportedKey(key.to_owned()))
    };
    let unchangeable = |key: &str| AttributeChangeError::Unchangeable(key.to_owned());

    let is_new = current.is_none();
    let mut attributes = current.unwrap_or_default();
    for part in parts(changes) {
        if let Some(pair) = part.strip_prefix('+') {
            let (key, value) = pair
                .split_once('=')
                .ok_or_else(|| AttributeChangeError::MissingValue(part.to_owned()))?;
            let spec = spec_of(key)?;
            if !is_new && !spec.is_changeable {
                return Err(unchangeable(key));
            }
            (spec.validate_value)(value)?;
            attributes.insert(key.to_owned(), value.to_owned());
        } else if let Some(key) = part.strip_prefix('-') {
            let spec = spec_of(key)?;
            if is_new {
                return Err(AttributeChangeError::RemovalAtCreation(key.to_owned()));
            }
            if !spec.is_changeable {
                return Err(unchangeable(key));
            }
            if attributes.remove(key).is_none() {
                return Err(AttributeChangeError::NonexistentKey(key.to_owned()));
            }
        } else {
            return Err(AttributeChangeError::MissingSign(part.to_owned()));
        }
    }

    Ok(attributes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_added_altered_and_removed_within_their_rules() {
        let alter = |current, change: &str| alter(of_topics, current, change);
        let fifo = alter(None, "+message.type=FIFO, +queue.type=SimpleCQ").unwrap();
        assert_eq!(fifo.len(), 2);
        assert_eq!(
            alter(Some(fifo.clone()), "+message.type=DELAY").unwrap()["message.type"],
            "DELAY"
        );
        assert_eq!(alter(Some(fifo.clone()), "-message.type").unwrap().len(), 1);
        assert_eq!(alter(Some(fifo.clone()), "").unwrap(), fifo);
        assert!(alter(None, "+message.type=PRIORITY").is_ok());
        assert!(alter(None, "+message.type=LITE,+lite.topic.expiration=30").is_ok());
        assert_eq!(
            alter(None, "+message.type=WRONG").unwrap_err().to_string(),
            "value is not in set: [UNSPECIFIED, TRANSACTION, FIFO, MIXED, DELAY, NORMAL]"
        );

        for wrong in [
            "-message.type",
            "+nonsense=1",
            "+quota.nonsense=1",
            "+quota.connections=0",
            "+lite.topic.expiration=43201",
            "+lite.bind.topic=T",
            "message.type=FIFO",
            "+message.type",
        ] {
            assert!(alter(None, wrong).is_err(), "{wrong}");
        }

        for wrong in ["+queue.type=BatchCQ", "-queue.type", "-reserve.time"] {
            assert!(alter(Some(fifo.clone()), wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn groups_have_attributes_of_their_own() {
        let change = "+lite.bind.topic=T,+lite.sub.model=Exclusive,+lite.sub.client.quota=-1";
        let attributes = alter(of_groups, None, change).unwrap();
        let read = lite::LiteGroupAttributes::of(&attributes).unwrap();
        assert_eq!(
            (
                read.parent_topic,
                read.is_exclusive,
                read.max_lite_topics_per_client
            ),
            ("T", true, usize::MAX)
        );

        for wrong in [
            "+message.type=LITE",
            "+lite.bind.topic=a$b",
            "+lite.sub.model=exclusive",
            "+lite.sub.reset.offset.exclusive=yes",
            "+priority.factor=101",
        ] {
            assert!(alter(of_groups, None, wrong).is_err(), "{wrong}");
        }
    }
}
