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
    BrokerProducedMessage, append_inner, copy_of, of_broker, on_demand_topic,
};
use crate::transaction::half_queue::is_of_deleted_topic;
use crate::transaction::op_queue::positions;

/// Property of an op message: the position of its half message in the log.
const TRANS_OFFSET: &str = "TRANS_OFFSET";
/// A property of a half message. Upstream looks up a half message in RocksDB by this property, the
/// message's topic and the message's log position.
const TRANSACTION_ID: &str = "__transactionId__";

/// Returns the log position of the half message whose transaction the op message `op` finishes.
fn finished_position(op: &[u8]) -> Option<u64> {
    let record = MessageRecordView::parse(op).ok()?;
    let position = std::str::from_utf8(record.property(TRANS_OFFSET)?).ok()?;
    position.parse().ok()
}

impl TransactionCheckService {
    /// Moves the transactions that an Apache broker has left open in its RocksDB half topic to the
    /// ordinary half queue. Returns true if none is left, and false if the call has to be repeated.
    pub(super) fn take_over_from_rocksdb(&self) -> bool {
        let store = &self.state.store;
        let offsets = &self.state.metadata.offsets;

        // The committed offset in the topic's only queue (0) tells how far earlier takeovers got.
        let end_offset = store.max_offset(ROCKSDB_TRANS_HALF_TOPIC, 0);
        let start_offset = offsets
            .query(GROUP, ROCKSDB_TRANS_HALF_TOPIC, 0)
            .unwrap_or(0);
        if start_offset >= end_offset {
            return true;
        }

        // Find the log positions of the open half messages. Give up for now if a read fails or the
        // service is stopping.
        let Ok(Some(open_positions)) = self.open_in_rocksdb(start_offset) else {
            return false;
        };

        // Move the half messages. Even if one move fails, wait until the earlier moves are written.
        let epoch = self.state.pending_send_acks.epoch();
        let moved = open_positions
            .iter()
            .try_for_each(|position| self.move_to_half_queue(*position));
        let is_written = self.state.wait_written(store.appended_offset(), epoch);
        if let Err(error) = moved {
            tracing::debug!(%error, "open transactions of RocksDB are taken over later");
            return false;
        }
        if !is_written {
            return false;
        }

        let open = open_positions.len();
        tracing::info!(open, "took over the transactions that were kept in RocksDB");
        offsets.commit(GROUP, ROCKSDB_TRANS_HALF_TOPIC, 0, end_offset);
        true
    }

    /// Returns the log positions of the open half messages, starting at the queue offset `from`.
    /// Returns `None` if the service is stopped during the scan.
    fn open_in_rocksdb(&self, from: i64) -> Result<Option<BTreeSet<u64>>, ReadError> {
        let store = &self.state.store;
        // The half queue and the op queue are read together in log order, so only the open half
        // messages have to be kept in memory.
        let mut halves = positions(store, ROCKSDB_TRANS_HALF_TOPIC, from).peekable();
        let mut open_positions = BTreeSet::new();
        for op in positions(store, ROCKSDB_TRANS_OP_HALF_TOPIC, 0) {
            if self.is_stopped() {
                return Ok(None);
            }

            // Add the half messages that precede this op message in the log. Then remove the half
            // message that the op message finishes.
            let op_position = op?;
            while let Some(half) =
                halves.next_if(|half| !matches!(half, Ok(position) if *position >= op_position))
            {
                open_positions.insert(half?);
            }
            let record = store.record_at_known(op_position)?;
            if let Some(half) = record.as_deref().and_then(finished_position) {
                open_positions.remove(&half);
            }
        }

        for half in halves {
            open_positions.insert(half?);
        }
        Ok(Some(open_positions))
    }

    /// Copies the open half message at the log position `position` to the ordinary half queue.
    ///
    /// The copy is appended together with an op message that marks the original as finished. So the
    /// original is never copied twice, and Apache's broker does not check it if that broker uses
    /// this store again.
    fn move_to_half_queue(&self, position: u64) -> Result<(), PutError> {
        let broker = &*self.state;
        let bytes = broker.store.record_at_known(position)?;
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
                ..of_broker(broker, &op_topic, &op_body)
            },
        ];
        append_inner(broker, &messages)?;

        // Write the appended messages to the log.
        broker.store.drive();
        Ok(())
    }
}
