//! One member of a broker group that elects its own master with Raft. The CommitLog is also the
//! Raft log.
//!
//! A Raft entry is one frame of the CommitLog: a 48-byte header, followed by the entry's content.
//! The `raft` library sees only a short descriptor of each frame ([`entry::RaftEntryDescriptor`]:
//! index, term, size). The frames themselves stay in the log. When a member sends a Raft message
//! with descriptors, it sends the corresponding frames right after that message.
//!
//! [`member::RaftMember`] makes all decisions. It has no clock, socket, thread or file of its own,
//! and accesses storage through the traits [`entry::RaftEntryLog`] and [`entry::HardStateStore`].
//! The broker implements these traits with its store, and the tests implement them with a simulated
//! disk. The functions that append messages use only [`gate::RaftProposalGate`].
//!
//! Bytes from the network or the disk are never decoded by the library's decoders. [`message`] and
//! [`entry`] have their own decoders, which enforce limits.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod entry;
pub mod gate;
pub mod member;
pub mod message;
mod storage;
