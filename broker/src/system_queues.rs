//! Loads the broker's system queues at startup; other queues are loaded on first use.
//!
//! Services clamp their progress to the range of these queues. A queue that looked empty because of
//! a failed read would make them duplicate or drop messages, so such a failure aborts the startup.

use broker_core::metadata::topic::{
    LEASE_TOPIC, ROCKSDB_TRANS_HALF_TOPIC, ROCKSDB_TRANS_OP_HALF_TOPIC, SCHEDULE_TOPIC,
    STATE_TOPIC, TRANS_HALF_TOPIC, TRANS_OP_HALF_TOPIC,
};
use store::{MessageStore, StoreError, TIMER_TOPIC};

pub(crate) fn load_state_queue(store: &MessageStore) -> Result<(), StoreError> {
    Ok(store.load_queues([STATE_TOPIC])?)
}

/// Loads the queues of the background services. Call this after the state log has restored the
/// offsets at which empty queues continue.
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
