//! Helpers that the integration tests share: in-process servers, requests, waiting for conditions,
//! and network faults.
//!
//! Tests use [`eventually`] to wait for a condition. A test may assert an upper bound on a duration
//! only if the test runs on simulated time. Helpers panic instead of returning errors.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod client;
mod clock;
mod cluster;
mod corrupted_versions;
mod disk_faults;
mod environment;
mod groups;
mod in_flight;
pub mod jvm;
mod ports;
pub mod proxy;
#[cfg(feature = "simulation")]
pub mod simulation;
mod test_broker;
mod volume;
mod wait;

pub use client::{
    RecordingClient, admin_client, admin_client_on, always_answered, json_body, pull_request,
    request, send_request,
};
pub use clock::AdjustableClock;
pub use cluster::{TestCluster, broker_config, name_server, name_server_config};
pub use corrupted_versions::corrupted_versions;
pub use disk_faults::{DiskFault, DiskFaultInjector, DiskOperation};
pub use environment::{env_number, is_simulated, run_in_child_process, seeded_rng};
pub use groups::{
    GroupPermit, GroupTimeouts, LONG_ELECTION_TIMEOUT_MS, group_permit, group_permit_blocking,
};
pub use in_flight::InFlightLoad;
#[cfg(feature = "simulation")]
pub use macro_rules_attribute::apply;
pub use ports::{free_port, free_ports};
pub use test_broker::{
    TestBroker, TestBrokerBuilder, settled_log_end, small_config, spawn_broker, start_broker,
};
pub use volume::{Corruption, SimulatedDisk, Volume};
pub use wait::{PollOutcome, TIMEOUT, eventually, eventually_blocking};
