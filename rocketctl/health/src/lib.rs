//! The health model: [`assess()`] compares the expected state of a cluster with the observed state.
//! For each difference, it describes the impact on clients and a remedy (`docs/health.md`).
//!
//! The console's overview page and `rocketctl health` show the result. The brokers export the same
//! facts as metrics ([`protocol::health`]). Each [`Reason`] names the alert that is based on the
//! corresponding metrics.

#![warn(missing_docs)]

mod assess;
mod finding;
mod observation;

pub use self::assess::{ClusterHealth, ServerCounts, assess};
pub use self::finding::{Finding, Reason, ReasonDescription, Severity};
pub use self::observation::{
    BrokerGroupObservation, BrokerObservation, BrokerState, ClusterObservation,
    ConsumerGroupObservation, NameServerObservation, ProbeResult,
};
