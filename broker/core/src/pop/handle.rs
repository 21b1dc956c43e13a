//! The receipt handle of a popped message.

use std::fmt;
use std::str::FromStr;

use super::queue::PopBatchId;
use super::{PopQueueId, PopSourceTopicKind};

/// The revive queue id that upstream puts into the receipt handles of ordered consumption.
pub const ORDERED: i32 = 999;

/// The handle that a consumer gets with each popped message, and sends back to refer to that
/// message (upstream `ExtraInfoUtil`). In its text form, the fields are separated by spaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceiptHandle {
    /// The batch in which the message was popped.
    pub batch: PopBatchId,
    /// How long the messages of the batch are invisible to other consumers, from the time of the
    /// pop.
    pub invisible_ms: i64,
    /// The id of upstream's revive queue. Our broker gives a meaning only to the value [`ORDERED`].
    pub revive_queue_id: i32,
    /// The queue that holds the message.
    pub queue: PopQueueId,
    /// The broker group that has the message. The name contains no blank.
    pub broker_name: Box<str>,
    /// The message's offset in the queue.
    pub queue_offset: i64,
    /// The lite topic to which the queue belongs. Only the handles for gRPC clients contain the
    /// lite topic. It is the last field of such a handle, and has the prefix `$`.
    pub lite_topic: Option<Box<str>>,
}

impl ReceiptHandle {
    /// The prefix that all handles of a batch share. A message's handle is this prefix followed by
    /// its queue offset.
    pub fn batch_prefix(&self) -> String {
        let mut text = self.to_string();
        text.truncate(text.rfind(' ').map_or(0, |blank| blank + 1));
        text
    }
}

impl fmt::Display for ReceiptHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            batch:
                PopBatchId {
                    start_offset,
                    pop_time,
                },
            invisible_ms,
            revive_queue_id,
            queue: PopQueueId { topic_kind, id },
            broker_name,
            queue_offset: offset,
            lite_topic,
        } = self;

        let source = *topic_kind as u8;
        write!(
            f,
            "{start_offset} {pop_time} {invisible_ms} {revive_queue_id} {source} {broker_name} {id} {offset}"
        )?;

        if let Some(name) = lite_topic {
            write!(f, " ${name}")?;
        }
        Ok(())
    }
}

/// The error for a text that is not a valid receipt handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidReceiptHandle;

impl FromStr for ReceiptHandle {
    type Err = InvalidReceiptHandle;

    /// Parses `startOffset popTime invisibleTime reviveQueueId topicKind brokerName queueId
    /// queueOffset`, optionally followed by `$liteTopic`. Other trailing fields are ignored.
    fn from_str(text: &str) -> Result<Self, InvalidReceiptHandle> {
        fn parse_next<'a, T: FromStr>(
            parts: &mut impl Iterator<Item = &'a str>,
        ) -> Result<T, InvalidReceiptHandle> {
            let part = parts.next().ok_or(InvalidReceiptHandle)?;
            part.parse().map_err(|_| InvalidReceiptHandle)
        }

        let parts = &mut text.split(' ');
        let batch = PopBatchId {
            start_offset: parse_next(parts)?,
            pop_time: parse_next(parts)?,
        };
        let invisible_ms = parse_next(parts)?;
        let revive_queue_id = parse_next(parts)?;
        let topic_kind = match parse_next::<u8>(parts)? {
            0 => PopSourceTopicKind::Topic,
            1 => PopSourceTopicKind::Retry,
            2 => PopSourceTopicKind::RetryV2,
            _ => return Err(InvalidReceiptHandle),
        };
        let broker_name = parts.next().ok_or(InvalidReceiptHandle)?.into();
        let queue_id = parse_next(parts)?;
        let queue_offset = parse_next(parts)?;
        let lite_topic = parts.next().and_then(|part| part.strip_prefix('$'));

        Ok(Self {
            batch,
            invisible_ms,
            revive_queue_id,
            queue: PopQueueId {
                topic_kind,
                id: queue_id,
            },
            broker_name,
            queue_offset,
            lite_topic: lite_topic.map(Into::into),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handle_has_upstream_form() {
        let text = "0 1795223598248 60000 0 1 broker-a 1 2";
        let handle: ReceiptHandle = text.parse().unwrap();
        assert_eq!(handle.to_string(), text);
        assert_eq!(handle.batch_prefix() + "2", text);
        assert_eq!(handle.queue.topic_kind, PopSourceTopicKind::Retry);
        assert_eq!((handle.batch.start_offset, handle.queue_offset), (0, 2));

        // A proxy appends the message's log position to the handle. That field is ignored.
        assert_eq!(format!("{text} 4711").parse(), Ok(handle));
        for wrong in [
            "",
            "0",
            "garbage",
            "0 1 2 3 4 b 0 0",
            "0 1 2 3 0 b 0",
            "x 1 2 3 0 b 0 0",
        ] {
            assert_eq!(
                wrong.parse::<ReceiptHandle>(),
                Err(InvalidReceiptHandle),
                "{wrong}"
            );
        }
    }
}
