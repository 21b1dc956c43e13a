//! The local cluster runner: it builds the same Kubernetes objects as the operator, and runs their
//! pods as local processes.
//!
//! [`plan`] turns StatefulSets, ConfigMaps and Services into pods and a hosts file, without I/O.
//! [`supervisor`] runs the operator's reconcile, and spawns one task for each pod. That task
//! ([`pod`]) starts the pod, probes it, and restarts it after a crash. [`roles`] asks the brokers
//! for their roles.

pub(crate) mod commands;
mod plan;
mod pod;
mod roles;
mod status_store;
mod supervisor;
mod topics;
