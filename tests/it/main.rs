//! Tests of several parts of the product together, in one process over loopback.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod admin;
mod backup;
mod bad_input;
mod compose;
mod console;
mod docs;
mod dynamic_keys;
mod examples;
mod frames;
mod layers;
mod lite;
mod monitoring;
mod operator;
mod replication;
mod routes;
