//! Loads the broker's system queues at startup; other queues are loaded on first use.
//!
//! Each background service clamps its saved progress to the offset range of its system queue. If a
//! failed read made that queue look empty, the service would duplicate or drop messages. So a
//! failed read aborts the startup.

use broker_core::metadata::topic::{
    LEASE_TOPIC, ROCKSDB_TRANS_HALF_TOPIC, ROCKSDB_TRANS_OP_HALF_TOPIC, SCHEDULE_TOPIC,
    STATE_TOPIC, TRANS_HALF_TOPIC, TRANS_OP_HALF_TOPIC,
};
use store::{MessageStore, StoreError, TIMER_TOPIC};

pub(crate) fn load_state_queue(store: &MessageStore) -> Result<(), StoreError> {
    Ok(store.load_queues([STATE_TOPIC])?)
}

/// Loads the queues of the background services. The state log records the offset at which each
/// empty queue continues. Call this function only after those offsets have been restored.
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
