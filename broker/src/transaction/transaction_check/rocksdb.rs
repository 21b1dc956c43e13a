//! Takes over the open transactions of an Apache broker that ran with `transRocksDBEnable` (5.4 and
//! newer, `TransMessageRocksDBStore`). Such a broker keeps its half messages and op messages in two
//! separate topics, and RocksDB holds only an index of these messages. This module moves the open
//! half messages to the ordinary half queue, where they are checked as usual.

use std::collections::BTreeSet;

use broker_core::metadata::topic::{
    ROCKSDB_TRANS_HALF_TOPIC, ROCKSDB_TRANS_OP_HALF_TOPIC, TRANS_HALF_TOPIC,
};
use broker_core::transaction::HalfMessageState;
use protocol::message::{MessageRecordView, property, push_property};
use store::{PutError, ReadError};

use super::{GROUP, TransactionCheckService};
use crate::append::half_message::{HalfMessage, op_properties};
use crate::append::inner::{
    BrokerProducedMessage, append_inner, copy_of, internal_message, on_demand_topic,
};
use crate::transaction::half_queue::is_of_deleted_topic;
use crate::transaction::op_queue::positions;

/// Property of an op message: the position of its half message in the log.
const TRANS_OFFSET: &str = "TRANS_OFFSET";
/// The property of a half message that holds its transaction id. To look up a half message in
/// RocksDB, upstream uses this id together with the message's topic and log position.
const TRANSACTION_ID: &str = "__transactionId__";

/// Returns the log position of the half message that the op message `op` marks as finished.
fn finished_half_position(op: &[u8]) -> Option<u64> {
    let record = MessageRecordView::parse(op).ok()?;
    let position = std::str::from_utf8(record.property(TRANS_OFFSET)?).ok()?;
    position.parse().ok()
}

impl TransactionCheckService {
    /// Takes over the open transactions of an Apache broker that ran on this store with
    /// `transRocksDBEnable`. That broker kept its half messages in a separate topic. This function
    /// moves the half messages of open transactions from there to the ordinary half queue.
    ///
    /// Returns true if no open transaction is left in the separate topic. Returns false if the call
    /// has to be repeated.
    pub(super) fn take_over_from_rocksdb(&self) -> bool {
        let store = &self.state.store;
        let offsets = &self.state.metadata.offsets;

        // The separate topic has a single queue. Each completed takeover commits a consumer offset
        // for that queue, so only the messages from that offset on are left to examine.
        let queue_id = 0;
        let end_offset = store.max_offset(ROCKSDB_TRANS_HALF_TOPIC, queue_id);
        let start_offset = offsets
            .query(GROUP, ROCKSDB_TRANS_HALF_TOPIC, queue_id)
            .unwrap_or(0);
        if start_offset >= end_offset {
            return true;
        }

        // Find the log positions of the open half messages. Give up for now if a read fails or the
        // service is stopping.
        let Ok(Some(open_positions)) = self.find_open_half_positions(start_offset) else {
            return false;
        };

        // Move the half messages, and wait until the appended copies are written. Wait even if one
        // move fails, because the earlier moves have appended copies.
        //
        // The *ack epoch* rises whenever the outcome of pending appends becomes unknown.
        // `wait_written` returns false if that has happened since `ack_epoch` was read.
        let ack_epoch = self.state.pending_send_acks.epoch();
        let move_result = open_positions
            .iter()
            .try_for_each(|position| self.move_to_half_queue(*position));
        let is_written = self.state.wait_written(store.appended_offset(), ack_epoch);
        if let Err(error) = move_result {
            tracing::debug!(%error, "open transactions of RocksDB are taken over later");
            return false;
        }
        if !is_written {
            return false;
        }

        let open = open_positions.len();
        tracing::info!(open, "took over the transactions that were kept in RocksDB");
        offsets.commit(GROUP, ROCKSDB_TRANS_HALF_TOPIC, queue_id, end_offset);
        true
    }

    /// Returns the log positions of the open half messages in the RocksDB half topic, starting at
    /// the queue offset `from`. When a transaction ends, an *op message* in a separate op topic
    /// marks its half message as finished. A half message without such an op message is *open*.
    ///
    /// Returns `None` if the service is stopped during the scan.
    fn find_open_half_positions(&self, from: i64) -> Result<Option<BTreeSet<u64>>, ReadError> {
        let store = &self.state.store;
        // Read the two topics together in log order. A finished half message is then soon removed
        // from `open_positions` again, so the set stays small.
        let mut halves = positions(store, ROCKSDB_TRANS_HALF_TOPIC, from).peekable();
        let mut open_positions = BTreeSet::new();
        for op in positions(store, ROCKSDB_TRANS_OP_HALF_TOPIC, 0) {
            if self.is_stopped() {
                return Ok(None);
            }

            // Add the half messages that precede this op message in the log. A read error counts as
            // preceding, so that `half?` returns it.
            let op_position = op?;
            let precedes_op = |half: &Result<u64, ReadError>| match half {
                Ok(position) => *position < op_position,
                Err(_) => true,
            };
            while let Some(half) = halves.next_if(precedes_op) {
                open_positions.insert(half?);
            }

            // Remove the half message that the op message finishes.
            let record = store.record_at_known_position(op_position)?;
            if let Some(half) = record.as_deref().and_then(finished_half_position) {
                open_positions.remove(&half);
            }
        }

        // The half messages after the last op message are all open.
        for half in halves {
            open_positions.insert(half?);
        }
        Ok(Some(open_positions))
    }

    /// Copies a half message from the RocksDB half topic of an Apache broker to the ordinary half
    /// queue. The half message is at the log position `position`, and its transaction is still
    /// open.
    ///
    /// The copy is appended together with an *op message*, which marks the original as finished.
    /// This has two effects. The original is never copied a second time. And an Apache broker that
    /// uses this store again sends no transaction check for the original.
    fn move_to_half_queue(&self, position: u64) -> Result<(), PutError> {
        let broker = &*self.state;
        let bytes = broker.store.record_at_known_position(position)?;
        let record = bytes
            .as_deref()
            .and_then(|bytes| MessageRecordView::parse(bytes).ok());
        let Some(half) = record.and_then(HalfMessage::of) else {
            tracing::warn!(position, "an open half message cannot be read; skipped");
            return Ok(());
        };
        if is_of_deleted_topic(broker, &half) {
            return Ok(());
        }

        let half_topic = on_demand_topic(broker, TRANS_HALF_TOPIC)?;
        let op_topic = on_demand_topic(broker, ROCKSDB_TRANS_OP_HALF_TOPIC)?;

        // The op message identifies the original by its transaction id, log position and real
        // topic.
        let check_times = 0;
        let mut op_message_properties = op_properties(HalfMessageState::Finished, check_times);
        for (name, value) in [
            (TRANSACTION_ID, half.unique_key().unwrap_or_default()),
            (TRANS_OFFSET, &position.to_string()),
            (property::REAL_TOPIC, half.real_topic),
        ] {
            push_property(&mut op_message_properties, name, value.as_bytes());
        }

        let op_body = [0];
        let half_properties = String::from_utf8_lossy(half.record.properties);
        let messages = [
            copy_of(&half.record, &half_topic, &half_properties),
            BrokerProducedMessage {
                properties: &String::from_utf8_lossy(&op_message_properties),
                ..internal_message(broker, &op_topic, &op_body)
            },
        ];
        append_inner(broker, &messages)?;

        // Write the appended messages to the log.
        broker.store.drive();
        Ok(())
    }
}
