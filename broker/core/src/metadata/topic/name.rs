//! Validation of topic names.

use protocol::constants::{DLQ_GROUP_TOPIC_PREFIX, RETRY_GROUP_TOPIC_PREFIX};

/// Maximum length of a user's topic name (upstream `TopicValidator.TOPIC_MAX_LENGTH`).
pub const MAX_TOPIC_BYTES: usize = 127;
/// Maximum length of a retry or dead-letter topic name. This is the limit of upstream's record
/// format.
pub const MAX_RETRY_TOPIC_BYTES: usize = 255;

/// Why a string is not a valid topic name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidTopicName {
    #[error("The specified topic is blank.")]
    Blank,
    #[error("The specified topic contains illegal characters, allowing only ^[%|a-zA-Z0-9_-]+$")]
    IllegalCharacters,
    #[error("The specified topic is longer than topic max length {limit}.")]
    TooLong { limit: usize },
}

/// Checks the characters and the length of a topic's name.
pub fn validate_name(topic: &str) -> Result<(), InvalidTopicName> {
    if topic.trim().is_empty() {
        return Err(InvalidTopicName::Blank);
    }

    let is_internal =
        topic.starts_with(RETRY_GROUP_TOPIC_PREFIX) || topic.starts_with(DLQ_GROUP_TOPIC_PREFIX);
    // With `enableRetryTopicV2`, the names of pop retry topics contain a plus sign.
    let is_allowed = |byte: u8| {
        byte.is_ascii_alphanumeric()
            || matches!(byte, b'%' | b'|' | b'_' | b'-')
            || (is_internal && byte == b'+')
    };
    if !topic.bytes().all(is_allowed) {
        return Err(InvalidTopicName::IllegalCharacters);
    }

    let limit = if is_internal {
        MAX_RETRY_TOPIC_BYTES
    } else {
        MAX_TOPIC_BYTES
    };
    if topic.len() > limit {
        return Err(InvalidTopicName::TooLong { limit });
    }
    Ok(())
}
