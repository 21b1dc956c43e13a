//! Limits the size of the settings that an ordinary user stores for a topic or consumer group.
//!
//! Only the parts whose size the user chooses freely are counted. They are measured by their
//! estimated memory, because decoded JSON can be a hundred times as large as its text.

use broker_core::metadata::topic::placement::ORDER_WRITER;
use protocol::body::{SubscriptionGroupConfig, TopicConfig};
use protocol::placement::ORDER_QUEUES;
use serde_json::Value;

use super::handler::{RequestError, invalid};
use crate::authorization::Principal;

/// The memory that the settings of one topic or group may take if an ordinary user stores them. A
/// user's share limits only the number of entries, so each entry must be small. This limit is
/// enough for all attributes and a retry policy with 64 delays.
const MAX_USER_SETTINGS_BYTES: usize = 8 * 1024;
/// The estimated memory of a string or JSON value, without its content.
const VALUE_BYTES: usize = 32;
/// The estimated additional memory of a JSON object: the first node of its map.
const OBJECT_BYTES: usize = 640;

/// The settings of a topic or consumer group.
pub(super) trait Settings {
    /// Returns the estimated memory of these settings. Parts that have a limit of their own are not
    /// counted.
    fn estimated_bytes(&self) -> usize;
}

impl Settings for TopicConfig {
    fn estimated_bytes(&self) -> usize {
        // Skip `ORDER_QUEUES` and `ORDER_WRITER`. Brokers maintain these attributes, which grow
        // with the cluster, and users cannot change them.
        let attribute_bytes: usize = self
            .attributes
            .iter()
            .filter(|(key, _)| ![ORDER_QUEUES, ORDER_WRITER].contains(&key.as_str()))
            .map(|(key, value)| text_bytes(key) + text_bytes(value))
            .sum();

        // Count only the scope of a static topic's mapping. The rest of a valid mapping is at most
        // one small item for each queue, and a user's queues are limited separately.
        let mapping = self.mapping_detail.as_ref();
        attribute_bytes + mapping.map_or(0, |mapping| text_bytes(&mapping.scope))
    }
}

impl Settings for SubscriptionGroupConfig {
    fn estimated_bytes(&self) -> usize {
        let attribute_bytes: usize = self
            .attributes
            .iter()
            .map(|(key, value)| text_bytes(key) + text_bytes(value))
            .sum();
        let subscription_bytes = self.subscription_data_set.as_ref().map_or(0, json_bytes);
        attribute_bytes + subscription_bytes + json_bytes(&self.group_retry_policy)
    }
}

fn text_bytes(text: &str) -> usize {
    VALUE_BYTES + text.len()
}

fn json_bytes(value: &Value) -> usize {
    match value {
        Value::String(text) => text_bytes(text),
        Value::Array(items) => VALUE_BYTES + items.iter().map(json_bytes).sum::<usize>(),
        Value::Object(members) => {
            let member_sizes = members
                .iter()
                .map(|(key, member)| text_bytes(key) + json_bytes(member));
            VALUE_BYTES + OBJECT_BYTES + member_sizes.sum::<usize>()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => VALUE_BYTES,
    }
}

/// Checks that `principal` may replace `stored_settings` with `new_settings`, which must already
/// include the stored attributes that the request keeps.
///
/// Stored settings may exceed the limit if they come from an administrator or from an existing
/// store. An ordinary user can still change such settings, but cannot enlarge them.
pub(super) fn check_settings_size<S: Settings>(
    principal: &Principal,
    stored_settings: Option<&S>,
    new_settings: &S,
) -> Result<(), RequestError> {
    if principal.ordinary_user().is_none() {
        return Ok(());
    }

    let stored_bytes = stored_settings.map_or(0, S::estimated_bytes);
    let new_bytes = new_settings.estimated_bytes();
    if new_bytes > stored_bytes.max(MAX_USER_SETTINGS_BYTES) {
        return Err(invalid(format!(
            "the settings are too large: they need {new_bytes} bytes of memory, and only an administrator may store more than {MAX_USER_SETTINGS_BYTES} bytes for a topic or group"
        )));
    }
    Ok(())
}
