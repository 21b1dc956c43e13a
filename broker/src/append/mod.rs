//! Shared code for storing messages. It handles message properties, the messages that the broker
//! creates itself, and the batching of writes ([`group_commit`]).

pub(crate) mod delivery_time;
pub mod group_commit;
pub(crate) mod half_message;
pub(crate) mod inner;
pub(crate) mod properties;
pub(crate) mod remote;
pub(crate) mod static_topics;
