//! Handles the half messages of a broker group whose master is down.
//!
//! A slave sends every open half message to the master of another group. That master stores it as a
//! new half message, and asks the producer for the transaction's outcome. The slave's log stays
//! unchanged.
//!
//! When the slave's own master returns, the master copies two things from the slave: the list of
//! sent messages, and the consumer offset of the half queue. If the slave restarts before that, the
//! list is lost, and only the consumer offset survives.

use std::collections::HashSet;
use std::time::Duration;

use broker_core::delay::delivery::{EscapeBridge, EscapeError, EscapeMessage};
use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use broker_core::service::NextStep;
use broker_core::transaction::HalfMessageOffsets;
use bytes::Bytes;
use protocol::message::{property, remove_property};

use super::{BATCH_MESSAGES, GROUP, RETRY_AFTER, TransactionCheckService};
use crate::append::half_message::HalfMessage;
use crate::transaction::half_queue::is_of_deleted_topic;

/// The interval at which a half message is sent again, as long as no other master has accepted it.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Properties that refer to queues and offsets in the log of this group.
const POSITION_PROPERTIES: &[&str] = &[
    property::REAL_TOPIC,
    property::REAL_QID,
    property::TRAN_PREPARED_QUEUE_OFFSET,
];

/// Returns the half message as its producer sent it, plus the number of transaction checks so far.
/// An upstream master that receives the message continues this count. A RocketCluster master
/// restarts the count.
fn outgoing<'a>(half: &HalfMessage<'a>) -> EscapeMessage<'a> {
    let mut properties = half.record.properties.to_vec();
    for name in POSITION_PROPERTIES {
        remove_property(&mut properties, name);
    }
    EscapeMessage {
        topic: half.real_topic,
        queue_id: half.queue_id,
        is_half_message: true,
        record: half.record,
        properties,
    }
}

impl TransactionCheckService {
    /// Runs one step of sending the open half messages to other masters, on a slave that acts as
    /// master. `is_failing` says whether the previous step has failed, so that a failure is logged
    /// only once.
    pub(super) fn escape_step(&self, others: &dyn EscapeBridge, is_failing: &mut bool) -> NextStep {
        if !self.state.half_messages.is_loaded() && !self.load_table() {
            return NextStep::Retry(RETRY_AFTER);
        }

        let Err(reason) = self.send_open(others) else {
            *is_failing = false;
            return NextStep::After(RETRY_INTERVAL);
        };

        if !*is_failing {
            *is_failing = true;
            tracing::warn!(
                %reason,
                "no other master takes an open half message; it stays here until one does, or until the master is back"
            );
        }
        NextStep::Retry(RETRY_INTERVAL)
    }

    /// Makes one attempt to send each *open* half message to the master of another broker group. A
    /// half message is open while its transaction is undecided. A slave hands these messages over
    /// while its own master is down, because a slave cannot finish transactions.
    ///
    /// A rejected message stays open, and the remaining messages are still sent. Returns the error
    /// of the first rejection.
    fn send_open(&self, other_masters: &dyn EscapeBridge) -> Result<(), EscapeError> {
        let table = &self.state.half_messages;
        let end_offset = self.state.store.max_offset(TRANS_HALF_TOPIC, 0);
        let mut next_offset = 0;
        let mut first_error = None;
        while !self.is_stopped() {
            let offsets = table.open_offsets(next_offset, end_offset, BATCH_MESSAGES);
            let Some(last_offset) = offsets.last() else {
                break;
            };
            next_offset = last_offset + 1;
            let records = self.read_open_records(offsets, end_offset);

            // A message need not be sent if its transaction has ended, or if its topic was deleted.
            let is_obsolete = |half: &HalfMessage<'_>| {
                table.is_finished(half.offset) || is_of_deleted_topic(&self.state, half)
            };

            // Choose the messages to send, at most one for each transaction. A master may append a
            // copy of a half message, and then close the original. If the log was truncated between
            // these two steps, both messages are open.
            let mut seen_originals = HashSet::new();
            let mut to_send = Vec::new();
            let mut skipped = Vec::new();
            for half in records
                .iter()
                .filter_map(|record| HalfMessage::parse(record))
            {
                if !is_obsolete(&half) && seen_originals.insert(half.offset.original_queue_offset) {
                    to_send.push(half);
                } else {
                    skipped.push(half);
                }
            }

            // Send the messages, and close each one that another master has accepted.
            let messages: Vec<_> = to_send.iter().map(outgoing).collect();
            for (half, outcome) in to_send.iter().zip(other_masters.send(&messages)) {
                match outcome {
                    // The other master decides the transaction from now on. Record the offset
                    // (`record_escaped`), so that this group's master learns of it when it returns.
                    Ok(()) => {
                        table.finish(half.offset, end_offset);
                        let sent_offset = half.offset.queue_offset;
                        table.record_escaped(sent_offset..sent_offset + 1);
                    }
                    Err(reason) => first_error = first_error.or(Some(reason)),
                }
            }

            // An obsolete message may still count as open, so close it. Otherwise `commit_sent`
            // could not move the consumer offset of the half queue past it.
            for half in skipped.iter().filter(|half| is_obsolete(half)) {
                table.finish(half.offset, end_offset);
                table.mark_moved(half.offset, end_offset);
            }
            self.commit_sent(end_offset);
        }
        first_error.map_or(Ok(()), Err)
    }

    /// Reads the open half messages at `offsets`. A message that is no longer in the log is marked
    /// as finished.
    fn read_open_records(&self, offsets: Vec<i64>, end: i64) -> Vec<Bytes> {
        let mut records = Vec::with_capacity(offsets.len());
        for offset in offsets {
            match self.half_message_at(offset) {
                Ok(Some(record)) => records.push(record),
                // If the read fails, the half message stays open, and the next step tries again.
                Err(_) => {}
                Ok(None) => {
                    tracing::warn!(offset, "an open half message is gone from the log");
                    let missing = HalfMessageOffsets {
                        queue_offset: offset,
                        original_queue_offset: offset,
                    };
                    self.state.half_messages.finish(missing, end);
                }
            }
        }
        records
    }

    /// Advances the consumer offset of the half queue to the first half message that is still open
    /// on this broker, or to `end` if none is open.
    fn commit_sent(&self, end: i64) {
        let metadata = &self.state.metadata;
        let open = self.state.half_messages.open_offsets(0, end, 1);
        let next = open.first().copied().unwrap_or(end);
        let committed = metadata.offsets.query(GROUP, TRANS_HALF_TOPIC, 0);
        if committed.is_none_or(|committed| committed < next) {
            metadata.offsets.commit(GROUP, TRANS_HALF_TOPIC, 0, next);
            metadata.offsets.persist(&metadata.config_writer);
        }
    }
}

#[cfg(test)]
mod tests {
    use protocol::message::{MessageRecord, find_property};

    use super::*;
    use crate::append::half_message::prepare;

    #[test]
    fn another_master_gets_the_message_as_the_producer_sent_it() {
        let mut properties =
            b"PGROUP\x01P\x02UNIQ_KEY\x01U\x02TRAN_MSG\x01true\x02DELAY\x013\x02".to_vec();
        prepare(&mut properties, "T", 3);
        let moved = b"TRAN_PREPARED_QUEUE_OFFSET\x015\x02TRANSACTION_CHECK_TIMES\x012\x02";
        properties.extend_from_slice(moved);
        let host = "10.0.0.1:10911".parse().unwrap();
        let mut bytes = Vec::new();

        MessageRecord {
            queue_id: 0,
            flag: 7,
            queue_offset: 9,
            physical_offset: 4_711,
            sys_flag: 0,
            born_timestamp: 1,
            born_host: host,
            store_timestamp: 2,
            store_host: host,
            reconsume_times: 0,
            prepared_transaction_offset: 0,
            body: b"x",
            topic: TRANS_HALF_TOPIC.as_bytes(),
            properties: &properties,
        }
        .encode(&mut bytes)
        .unwrap();

        let half = HalfMessage::parse(&bytes).unwrap();
        let sent = outgoing(&half);
        assert_eq!(
            (sent.topic, sent.queue_id, sent.is_half_message),
            ("T", 3, true)
        );

        let property = |name| find_property(&sent.properties, name);
        for gone in ["REAL_TOPIC", "REAL_QID", "TRAN_PREPARED_QUEUE_OFFSET"] {
            assert_eq!(property(gone), None, "{gone}");
        }
        // The message keeps its `DELAY` property, because the delay begins only when the
        // transaction is committed.
        assert_eq!(property("DELAY"), Some(b"3".as_slice()));
        assert_eq!(property("TRANSACTION_CHECK_TIMES"), Some(b"2".as_slice()));
        assert_eq!(property("TRAN_MSG"), Some(b"true".as_slice()));
    }
}
