//! Administrative commands, which send requests through [`admin`] and print the results.

pub(crate) mod broker;
pub(crate) mod cluster;
pub(crate) mod consumer;
pub(crate) mod dead_letter;
pub(crate) mod failover;
pub(crate) mod health;
pub(crate) mod message;
pub(crate) mod names;
pub(crate) mod quota;
pub(crate) mod topic;
pub(crate) mod user;
