//! The decisions of controller mode, in which name servers elect the master of each broker group
//! (`docs/adr/0010-failover.md`). This crate uses no clocks, sockets, threads or files.
//!
//! * [`table`]: the state that the name servers replicate with Raft.
//! * [`election`]: the decisions that the leader of the name servers makes, based on the brokers'
//!   heartbeats.
//! * [`member`]: the decisions that a broker makes, based on the controller's responses.
//!   [`in_sync`] is a master's view of its slaves, and [`epochs`] finds where two logs diverge.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![warn(missing_docs, clippy::missing_errors_doc)]

use std::time::Duration;

pub mod election;
pub mod epochs;
pub mod in_sync;
pub mod member;
pub mod table;

/// The interval at which a member sends heartbeats to the controller, and at which a master sends
/// heartbeats to its slaves.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of members in one group.
pub const MAX_MEMBERS: usize = 16;
/// Maximum number of groups that one controller manages.
pub const MAX_GROUPS: usize = 1_024;
