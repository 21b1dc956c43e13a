//! The rules for transactional messages. They define the format of half messages and op messages,
//! when an END_TRANSACTION request is valid, and when a producer must be asked for its decision.
//! This file uses neither the clock nor the store.
//!
//! Upstream: `TransactionalMessageBridge`, `TransactionalMessageServiceImpl`,
//! `EndTransactionProcessor`.

use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use broker_core::transaction::{HalfMessageOffsets, HalfMessageState};
use protocol::message::{
    MessageRecordView, find_property, property, push_property, remove_property, set_property,
    sys_flag,
};

/// Tag of an op message (upstream `TransactionalMessageUtil.REMOVETAG`).
pub(crate) const REMOVE_TAG: &str = "d";

/// The decision of a producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionDecision {
    Commit,
    Rollback,
    /// The producer does not know yet and will be asked again.
    Unknown,
}

impl TransactionDecision {
    /// Parses `commitOrRollback`. Its values are those of the transaction bits in `sysFlag`.
    pub(crate) fn of(code: i32) -> Option<Self> {
        match code {
            sys_flag::TRANSACTION_COMMIT => Some(Self::Commit),
            sys_flag::TRANSACTION_ROLLBACK => Some(Self::Rollback),
            0 => Some(Self::Unknown),
            _ => None,
        }
    }
}

/// Converts the properties of a producer's message into those of a half message.
pub(crate) fn prepare(properties: &mut Vec<u8>, topic: &str, queue_id: i32) {
    let unique_key = find_property(properties, property::UNIQ_KEY).map(<[u8]>::to_vec);
    for (name, value) in [
        (property::REAL_TOPIC, topic.as_bytes()),
        (property::REAL_QID, queue_id.to_string().as_bytes()),
        (
            property::TRANSACTION_ID,
            unique_key.as_deref().unwrap_or_default(),
        ),
    ] {
        set_property(properties, name, value);
    }
}

/// The field in which an END_TRANSACTION request differs from its half message. The error texts are
/// the same as upstream's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HalfMessageMismatch {
    #[error("The producer group wrong")]
    ProducerGroup,
    #[error("The transaction state table offset wrong")]
    QueueOffset,
    #[error("The commit log offset wrong")]
    CommitLogOffset,
}

/// A half message in the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HalfMessage<'a> {
    pub(crate) record: MessageRecordView<'a>,
    /// The topic that receives the message when the transaction is committed.
    pub(crate) real_topic: &'a str,
    pub(crate) queue_id: i32,
    pub(crate) producer_group: &'a str,
    pub(crate) offset: HalfMessageOffsets,
    /// How many times the producer was asked for its decision; `None` if it was never asked.
    check_times: Option<i32>,
}

impl<'a> HalfMessage<'a> {
    /// Returns `None` if the record is not a half message, or lacks its real topic or queue.
    pub(crate) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let record = MessageRecordView::parse(bytes).ok()?;
        if record.topic != TRANS_HALF_TOPIC.as_bytes() {
            return None;
        }

        let mut half = Self::of(record)?;
        // Limit the original's queue offset to this record's own offset. A copy of a half message
        // is always stored after the original, so a higher value cannot be right.
        half.offset.original_queue_offset = half
            .offset
            .original_queue_offset
            .min(half.offset.queue_offset);
        Some(half)
    }

    /// Like [`Self::parse`], but the record does not have to be in the half-message topic.
    pub(crate) fn of(record: MessageRecordView<'a>) -> Option<Self> {
        let text = |name| std::str::from_utf8(record.property(name)?).ok();
        let number = |name| text(name)?.trim().parse().ok();
        let original_offset = number(property::TRAN_PREPARED_QUEUE_OFFSET)
            .filter(|original_offset| *original_offset >= 0);
        Some(Self {
            record,
            real_topic: text(property::REAL_TOPIC)?,
            queue_id: i32::try_from(number(property::REAL_QID)?).ok()?,
            producer_group: text(property::PGROUP).unwrap_or_default(),
            offset: HalfMessageOffsets {
                queue_offset: record.queue_offset,
                original_queue_offset: original_offset.unwrap_or(record.queue_offset),
            },
            check_times: text(property::TRANSACTION_CHECK_TIMES)
                .map(|times| times.trim().parse().unwrap_or(0)),
        })
    }

    /// How many times the producer was asked for its decision.
    pub(crate) fn check_times(&self) -> i32 {
        self.check_times.unwrap_or(0)
    }

    /// The property UNIQ_KEY, which is also the id of the transaction.
    pub(crate) fn unique_key(&self) -> Option<&'a str> {
        std::str::from_utf8(self.record.property(property::UNIQ_KEY)?).ok()
    }

    /// Checks that an END_TRANSACTION belongs to this message.
    pub(crate) fn matches(
        &self,
        group: &str,
        tran_state_table_offset: i64,
        commit_log_offset: i64,
    ) -> Result<(), HalfMessageMismatch> {
        if self.producer_group != group {
            Err(HalfMessageMismatch::ProducerGroup)
        } else if self.record.queue_offset != tran_state_table_offset {
            Err(HalfMessageMismatch::QueueOffset)
        } else if self.record.physical_offset != commit_log_offset {
            Err(HalfMessageMismatch::CommitLogOffset)
        } else {
            Ok(())
        }
    }

    /// Returns the properties for the next copy of this message in the half queue. The properties
    /// contain the offset of the original half message. With that offset, the producer can finish
    /// the transaction by deciding about any of the copies. If `check_times` is given, it replaces
    /// the number of checks in the properties.
    pub(crate) fn copied_properties(&self, check_times: Option<i32>) -> Vec<u8> {
        let mut properties = self.record.properties.to_vec();
        set_property(
            &mut properties,
            property::TRAN_PREPARED_QUEUE_OFFSET,
            self.offset.original_queue_offset.to_string().as_bytes(),
        );
        if let Some(times) = check_times {
            set_property(
                &mut properties,
                property::TRANSACTION_CHECK_TIMES,
                times.to_string().as_bytes(),
            );
        }
        properties
    }

    /// The properties of a half message whose checks start again (RESUME_CHECK_HALF_MESSAGE).
    pub(crate) fn resumed_properties(&self) -> Vec<u8> {
        let mut properties = self.record.properties.to_vec();
        remove_property(&mut properties, property::TRAN_PREPARED_QUEUE_OFFSET);
        set_property(&mut properties, property::TRANSACTION_CHECK_TIMES, b"0");
        properties
    }

    /// Decides what to do with this half message in a round of transaction checks. A check asks the
    /// producer whether to commit the message.
    ///
    /// No check is made during a waiting period:
    /// - If the producer has given the message an *immunity time*, all checks wait for that time.
    /// - Otherwise only the first check waits, for the transaction timeout.
    pub(crate) fn examine(&self, round: &TransactionCheckParams) -> TransactionCheckAction {
        let record = &self.record;
        let check_count = self.check_times();

        // Give up on a message that was checked too often or is too old. Its age is measured from
        // the store timestamp, because the producer's clock may be wrong.
        let is_too_old =
            record.store_timestamp < round.now_ms.saturating_sub(round.file_reserved_ms);
        if check_count >= round.max_check_times || is_too_old {
            return TransactionCheckAction::GiveUp;
        }

        let start_ms = self.waiting_period_start_ms(round);

        // Whether a waiting period of `period_ms` is still running. If `start_ms` is more than
        // `period_ms` in the future, the clock was set back, and the period counts as over.
        let is_period_running =
            |period_ms: i64| round.now_ms.saturating_sub(start_ms).saturating_abs() < period_ms;

        let immunity_ms = record
            .property(property::CHECK_IMMUNITY_TIME_IN_SECONDS)
            .and_then(|seconds| std::str::from_utf8(seconds).ok()?.trim().parse().ok())
            .filter(|seconds: &i64| *seconds >= 0)
            // Cap the immunity time. Otherwise the message could be copied to the end of the half
            // queue again and again, and be kept forever.
            .map(|seconds| seconds.saturating_mul(1_000).min(round.file_reserved_ms));

        match immunity_ms {
            Some(immunity) if is_period_running(immunity) => {
                TransactionCheckAction::Wait(start_ms.saturating_add(immunity))
            }
            None if check_count == 0 && is_period_running(round.transaction_timeout_ms) => {
                // The later messages of the half queue are newer, so they must wait too.
                TransactionCheckAction::EndRound
            }
            _ => TransactionCheckAction::Check(check_count.saturating_add(1)),
        }
    }

    /// Returns the time at which the waiting period before this message's checks has started.
    fn waiting_period_start_ms(&self, round: &TransactionCheckParams) -> i64 {
        // The period starts when the broker stored the original message.
        let record = &self.record;
        let is_original = self.check_times.is_none()
            && self.offset.queue_offset == self.offset.original_queue_offset;
        if is_original {
            return record.store_timestamp;
        }

        // This record is a copy. Each check copies the message to the end of the half queue, with a
        // new store timestamp, so the original store timestamp is lost. Use the producer's born
        // timestamp instead. If the producer's clock is a little ahead, clamp that time to the
        // copy's store timestamp. Do not clamp a time in the far future, because every new copy
        // would then restart the waiting period.
        let is_in_far_future =
            record.born_timestamp > round.now_ms.saturating_add(round.file_reserved_ms);
        if is_in_far_future {
            record.born_timestamp
        } else {
            record.born_timestamp.min(record.store_timestamp)
        }
    }
}

/// The time and the settings for one round of checks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TransactionCheckParams {
    pub(crate) now_ms: i64,
    /// `transactionTimeOut`.
    pub(crate) transaction_timeout_ms: i64,
    /// `transactionCheckMax`.
    pub(crate) max_check_times: i32,
    /// `fileReservedTime`. Older half messages may be deleted with their log files.
    pub(crate) file_reserved_ms: i64,
}

/// The action to take for an open half message in a round of checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionCheckAction {
    /// Move the message to TRANS_CHECK_MAX_TIME_TOPIC, because it was checked too often or is too
    /// old.
    GiveUp,
    /// End the round of checks, because this message and all later ones are too new to be checked.
    EndRound,
    /// Do not check the transaction before this timestamp, in milliseconds. The producer has asked
    /// for the wait with the property CHECK_IMMUNITY_TIME_IN_SECONDS.
    Wait(i64),
    /// Ask the producer. The value is the number of checks, including this one.
    Check(i32),
}

/// Returns the properties of an op message. An op message marks either a finished transaction, or a
/// half message that was only replaced by a copy. In the second case, the properties include the
/// number of checks. [`op_states`] uses that property to tell the two cases apart. Upstream ignores
/// the property.
pub(crate) fn op_properties(half_state: HalfMessageState, check_times: i32) -> Vec<u8> {
    let mut properties = Vec::new();
    push_property(&mut properties, property::TAGS, REMOVE_TAG.as_bytes());
    if half_state == HalfMessageState::Moved {
        let times = check_times.to_string();
        push_property(
            &mut properties,
            property::TRANSACTION_CHECK_TIMES,
            times.as_bytes(),
        );
    }
    properties
}

/// Returns the queue offsets of the half messages that an op message refers to, each with its
/// state. The offsets are in the body: RocketMQ 4.9 writes one, and 5.x writes several, each
/// followed by a comma.
pub(crate) fn op_states<'a>(
    record: &MessageRecordView<'a>,
) -> impl Iterator<Item = (i64, HalfMessageState)> + use<'a> {
    let tag = record.property(property::TAGS);
    let half_state = match record.property(property::TRANSACTION_CHECK_TIMES) {
        Some(_) => HalfMessageState::Moved,
        None => HalfMessageState::Finished,
    };
    let body = match tag {
        Some(tag) if tag == REMOVE_TAG.as_bytes() => record.body,
        _ => b"",
    };

    body.split(|byte| *byte == b',')
        .filter_map(|offset| std::str::from_utf8(offset).ok()?.trim().parse().ok())
        .filter(|offset| *offset >= 0)
        .map(move |offset| (offset, half_state))
}

#[cfg(test)]
mod tests {
    use protocol::message::MessageRecord;

    use super::*;

    const MINUTE: i64 = 60_000;

    fn record(topic: &str, body: &[u8], properties: &[u8], stored: i64) -> Vec<u8> {
        let host = "10.0.0.1:10911".parse().unwrap();
        let mut bytes = Vec::new();
        MessageRecord {
            queue_id: 0,
            flag: 7,
            queue_offset: 5,
            physical_offset: 4_711,
            sys_flag: 0,
            born_timestamp: stored - 10,
            born_host: host,
            store_timestamp: stored,
            store_host: host,
            reconsume_times: 0,
            prepared_transaction_offset: 0,
            body,
            topic: topic.as_bytes(),
            properties,
        }
        .encode(&mut bytes)
        .unwrap();

        bytes
    }

    fn half(more: &str, stored: i64) -> Vec<u8> {
        let text = format!("PGROUP\u{1}P\u{2}UNIQ_KEY\u{1}U\u{2}TRAN_MSG\u{1}true\u{2}{more}");
        let mut properties = text.into_bytes();
        prepare(&mut properties, "T", 3);
        record(TRANS_HALF_TOPIC, b"x", &properties, stored)
    }

    fn round(now_ms: i64) -> TransactionCheckParams {
        TransactionCheckParams {
            now_ms,
            transaction_timeout_ms: 6_000,
            max_check_times: 15,
            file_reserved_ms: 72 * 60 * MINUTE,
        }
    }

    fn examine(more: &str, age_ms: i64) -> TransactionCheckAction {
        let now = 1_800_000_000_000;
        let bytes = half(more, now - age_ms);
        HalfMessage::parse(&bytes).unwrap().examine(&round(now))
    }

    #[test]
    fn a_half_message_keeps_its_real_topic_and_queue() {
        let bytes = half("REAL_TOPIC\u{1}from before\u{2}", 0);
        let half = HalfMessage::parse(&bytes).unwrap();
        assert_eq!(
            (half.real_topic, half.queue_id, half.producer_group),
            ("T", 3, "P")
        );
        assert_eq!(
            half.record.property("__transactionId__"),
            Some(b"U".as_slice())
        );
        assert_eq!(half.matches("P", 5, 4_711), Ok(()));
        assert_eq!(
            half.matches("Q", 6, 4_712).unwrap_err().to_string(),
            "The producer group wrong"
        );
        assert_eq!(
            half.matches("P", 6, 4_712).unwrap_err().to_string(),
            "The transaction state table offset wrong"
        );
        assert_eq!(
            half.matches("P", 5, 4_712).unwrap_err().to_string(),
            "The commit log offset wrong"
        );

        let other = record("T", b"x", half.record.properties, 0);
        assert!(HalfMessage::parse(&other).is_none());
    }

    #[test]
    fn a_half_message_without_a_queue_id_is_not_delivered_to_queue_0() {
        for queue_id in ["", "REAL_QID\u{1}x\u{2}", "REAL_QID\u{1}4294967296\u{2}"] {
            let properties = format!("REAL_TOPIC\u{1}T\u{2}{queue_id}");
            let bytes = record(TRANS_HALF_TOPIC, b"x", properties.as_bytes(), 0);
            assert!(HalfMessage::parse(&bytes).is_none(), "{queue_id}");
        }
    }

    #[test]
    fn a_half_message_is_checked_when_its_time_has_come() {
        for (what, more, age, verdict) in [
            ("young", "", 5_999, TransactionCheckAction::EndRound),
            ("due", "", 6_000, TransactionCheckAction::Check(1)),
            (
                "a clock that runs back a little",
                "",
                -100,
                TransactionCheckAction::EndRound,
            ),
            (
                "a clock that was set back",
                "",
                -MINUTE,
                TransactionCheckAction::Check(1),
            ),
            (
                "checked before",
                "TRANSACTION_CHECK_TIMES\u{1}3\u{2}",
                10,
                TransactionCheckAction::Check(4),
            ),
            (
                "checked too often",
                "TRANSACTION_CHECK_TIMES\u{1}15\u{2}",
                10,
                TransactionCheckAction::GiveUp,
            ),
            (
                "too old",
                "",
                73 * 60 * MINUTE,
                TransactionCheckAction::GiveUp,
            ),
            (
                "immune",
                "CHECK_IMMUNITY_TIME_IN_SECONDS\u{1}60\u{2}",
                MINUTE - 1,
                TransactionCheckAction::Wait(1_800_000_000_001),
            ),
            (
                "no longer immune",
                "CHECK_IMMUNITY_TIME_IN_SECONDS\u{1}60\u{2}",
                MINUTE,
                TransactionCheckAction::Check(1),
            ),
            (
                "immune for less than the others wait",
                "CHECK_IMMUNITY_TIME_IN_SECONDS\u{1}1\u{2}",
                1_000,
                TransactionCheckAction::Check(1),
            ),
            (
                "upstream reads -1 as no immunity of its own",
                "CHECK_IMMUNITY_TIME_IN_SECONDS\u{1}-1\u{2}",
                1_000,
                TransactionCheckAction::EndRound,
            ),
        ] {
            assert_eq!(examine(more, age), verdict, "{what}");
        }
    }

    #[test]
    fn a_producer_whose_clock_is_years_behind_is_asked() {
        let now = 1_800_000_000_000;
        let bytes = half("", now - 6_000);
        let mut half = HalfMessage::parse(&bytes).unwrap();
        half.record.born_timestamp = 0;
        assert_eq!(half.examine(&round(now)), TransactionCheckAction::Check(1));
    }

    #[test]
    fn copying_an_immune_message_does_not_keep_it_forever() {
        let now = 1_800_000_000_000;
        let params = round(now);
        let bytes = half("CHECK_IMMUNITY_TIME_IN_SECONDS\u{1}999999999\u{2}", now);
        let mut copy = HalfMessage::parse(&bytes).unwrap();
        copy.offset.queue_offset += 1;

        let retention_ms = params.file_reserved_ms;
        for (age_ms, action) in [
            (retention_ms - 1, TransactionCheckAction::Wait(now + 1)),
            (retention_ms, TransactionCheckAction::Check(1)),
            (-MINUTE, TransactionCheckAction::Wait(now + retention_ms)),
            (-retention_ms - 1, TransactionCheckAction::Check(1)),
        ] {
            copy.record.born_timestamp = now - age_ms;
            assert_eq!(copy.examine(&params), action, "{age_ms}");
        }
    }

    #[test]
    fn a_copy_keeps_the_offset_of_the_original_half_message() {
        let bytes = half("", 0);
        let first = HalfMessage::parse(&bytes).unwrap();
        let properties = first.copied_properties(Some(1));
        let bytes = record(TRANS_HALF_TOPIC, b"x", &properties, 0);
        let mut copy = HalfMessage::parse(&bytes).unwrap();
        assert_eq!(
            (copy.offset.original_queue_offset, copy.check_times),
            (5, Some(1))
        );

        copy.offset.queue_offset = 9;
        let again = copy.copied_properties(Some(2));
        let origin = find_property(&again, "TRAN_PREPARED_QUEUE_OFFSET");
        assert_eq!(origin, Some(b"5".as_slice()));
        let resumed = record(TRANS_HALF_TOPIC, b"x", &copy.resumed_properties(), 0);
        let resumed = HalfMessage::parse(&resumed).unwrap();
        assert_eq!(
            resumed.offset.original_queue_offset,
            resumed.offset.queue_offset
        );
        assert_eq!(resumed.check_times, Some(0));
    }

    #[test]
    fn op_messages_of_all_brokers_are_read() {
        let read = |body: &[u8], properties: &[u8]| {
            let bytes = record("RMQ_SYS_TRANS_OP_HALF_TOPIC", body, properties, 0);
            op_states(&MessageRecordView::parse(&bytes).unwrap()).collect::<Vec<_>>()
        };
        let ours = op_properties(HalfMessageState::Finished, 0);
        assert_eq!(read(b"123", &ours), [(123, HalfMessageState::Finished)]);
        let renewed = op_properties(HalfMessageState::Moved, 1);
        assert_eq!(read(b"123", &renewed), [(123, HalfMessageState::Moved)]);
        assert_eq!(
            read(b"123,124,", b"WAIT\x01true\x02TAGS\x01d\x02"),
            [
                (123, HalfMessageState::Finished),
                (124, HalfMessageState::Finished)
            ]
        );
        assert_eq!(read(b"123", b"WAIT\x01true\x02TAGS\x01d").len(), 1);
        assert!(read(b"123", b"TAGS\x01x\x02").is_empty());
        assert!(read(b"-1,x,,99999999999999999999", &ours).is_empty());
    }
}
