//! The laptop runner: it computes the same objects as the operator, and starts local processes for
//! them.
//!
//! [`plan`] turns StatefulSets, ConfigMaps and Services
//! into pods and a hosts file, without I/O. [`supervisor`] does the work of the kubelet, with one
//! task for each pod ([`pod`]), which starts it, probes it and restarts it after a crash.
//! [`roles`] asks the brokers for their roles. [`scale_in`] empties broker groups before they are
//! removed.

pub(crate) mod commands;
mod members;
mod plan;
mod pod;
mod roles;
mod scale_in;
mod supervisor;
mod topics;
