//! Administrative requests, sent over real sockets to a broker in this process. The structure of
//! responses is compared with recorded responses of Apache's broker (`fixtures/`, one for each
//! request code).

mod clients;
mod config;
mod delays;
mod limits;
mod offsets;
mod rocksdb;
mod search;
pub(crate) mod support;
mod takeover;
mod timers;
mod topics;
mod transactions;
mod unread;
