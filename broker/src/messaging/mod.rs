//! The rules for sends and pulls, and the batching of their writes and answers ([`group_commit`]).
//! Functions here return data, not frames, with two exceptions for speed: responses to sends are
//! written from a prepared template, and pulls copy messages directly into their response.

mod checkpoints;
pub(crate) mod compaction;
pub(crate) mod end_transaction;
pub(crate) mod forward;
pub mod group_commit;
pub(crate) mod group_topics;
pub(crate) mod half_queue;
pub(crate) mod inner;
pub(crate) mod leases;
pub(crate) mod lite;
pub(crate) mod lite_expiry;
pub(crate) mod lite_lag;
mod op_queue;
pub(crate) mod pop;
pub(crate) mod pop_request;
pub(crate) mod properties;
pub(crate) mod pull;
pub(crate) mod put;
pub(crate) mod quotas;
pub(crate) mod recall;
pub(crate) mod retries;
pub(crate) mod revive;
pub(crate) mod send_back;
pub(crate) mod static_topics;
pub(crate) mod subscription;
pub(crate) mod tag_search;
pub(crate) mod timers;
pub(crate) mod transaction_check;
pub(crate) mod transactions;
pub(crate) mod worker;
