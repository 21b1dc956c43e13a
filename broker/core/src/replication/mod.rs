//! The state of master-slave replication, on both sides.

pub mod acting_state;
pub mod election;
pub mod ha_client;
pub mod metadata_sync;
pub mod replicas;
