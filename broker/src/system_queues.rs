//! Loads the broker's system queues at startup; other queues are loaded on first use.
//!
//! Background services clamp their progress to the offset range of these queues. If a queue looked
//! empty because of a failed read, a service would duplicate or drop messages. So a failed read
//! aborts the startup.

use broker_core::metadata::topic::{
    LEASE_TOPIC, ROCKSDB_TRANS_HALF_TOPIC, ROCKSDB_TRANS_OP_HALF_TOPIC, SCHEDULE_TOPIC,
    STATE_TOPIC, TRANS_HALF_TOPIC, TRANS_OP_HALF_TOPIC,
};
use store::{MessageStore, StoreError, TIMER_TOPIC};

pub(crate) fn load_state_queue(store: &MessageStore) -> Result<(), StoreError> {
    Ok(store.load_queues([STATE_TOPIC])?)
}

/// Loads the queues of the background services. Call this only after the next offsets of empty
/// queues have been restored from the state log.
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
