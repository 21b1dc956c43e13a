//! Everything that waits: sends for the log and its copies, pulls for messages, and delayed messages for their time.

pub mod ack;
pub mod acting_state;
pub mod cold_reads;
pub mod delivery;
pub mod filter;
pub mod ha_client;
pub mod half_messages;
pub mod leases;
pub mod longpolling;
pub mod metadata_sync;
pub mod replicas;
pub mod schedule;
pub mod sql92;
pub mod timers;
