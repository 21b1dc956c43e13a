//! Loads the broker's own queues at its start; other queues are loaded at their first use.
//!
//! Services move their progress into the range of these queues. One that looked empty because of a
//! failed read would make them repeat or drop messages, so such a failure ends the start.

use broker_core::metadata::topic::{
    LEASE_TOPIC, ROCKSDB_TRANS_HALF_TOPIC, ROCKSDB_TRANS_OP_HALF_TOPIC, SCHEDULE_TOPIC,
    STATE_TOPIC, TRANS_HALF_TOPIC, TRANS_OP_HALF_TOPIC,
};
use store::{MessageStore, StoreError, TIMER_TOPIC};

pub(crate) fn load_state_queue(store: &MessageStore) -> Result<(), StoreError> {
    Ok(store.load_queues([STATE_TOPIC])?)
}

/// Call this after the state log has said where empty queues continue.
pub(crate) fn load_service_queues(store: &MessageStore) -> Result<(), StoreError> {
    Ok(store.load_queues([
        SCHEDULE_TOPIC,
        TIMER_TOPIC,
        LEASE_TOPIC,
        TRANS_HALF_TOPIC,
        TRANS_OP_HALF_TOPIC,
        ROCKSDB_TRANS_HALF_TOPIC,
        ROCKSDB_TRANS_OP_HALF_TOPIC,
    ])?)
}
