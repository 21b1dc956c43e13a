//! Handles messages from producers. The functions here return data rather than encoded frames. The
//! exception is the response to a send, which is written from a prepared template.

pub(crate) mod backlog_shares;
pub(crate) mod light_queue_limit;
pub(crate) mod put;
pub(crate) mod quotas;
pub(crate) mod recall;
mod waiting_shares;
