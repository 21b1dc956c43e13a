//! The laptop runner: it computes the same objects as the operator, and starts local processes for
//! them.
//!
//! [`manifest`] reads and checks the YAML. [`plan`] turns StatefulSets, ConfigMaps and Services
//! into pods and a hosts file, without I/O. [`supervisor`] does the work of the kubelet, with one
//! task for each pod ([`pod`]), which starts it, probes it and restarts it after a crash.
//! [`secrets`] keeps passwords and certificates. [`state`] has the files through which the
//! supervisor informs the other commands. [`roles`] asks the brokers for their roles. [`scale_in`]
//! empties broker groups before they are removed.

pub(crate) mod commands;
pub(crate) mod manifest;
mod members;
mod network;
mod plan;
mod pod;
mod roles;
mod scale_in;
pub(crate) mod secrets;
pub(crate) mod state;
mod supervisor;
mod topics;
mod yaml;
