//! The CommitLog: its files, the formats of records and Raft frames, and its tail in memory.

pub(crate) mod corruption;
pub(crate) mod frame;
pub(crate) mod lmq;
pub(crate) mod quarantine;
pub(crate) mod record;
pub(crate) mod repair;
pub(crate) mod ring;
#[cfg(test)]
mod ring_tests;
pub(crate) mod scan;
pub(crate) mod segment;
pub(crate) mod verify;
