//! The health model: [`assess`] compares what a cluster should have with what was observed, and
//! says what each difference means for clients and what to do (`docs/health.md`).
//!
//! The console's first page and `rocketctl health` show its result. The brokers' metrics have the
//! same facts ([`protocol::health`]), and each [`Reason`] names the alert that fires on them.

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
