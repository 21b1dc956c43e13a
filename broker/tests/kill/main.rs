//! Kills brokers with `kill -9` while messages are sent. Afterwards every acknowledged message must
//! be at its offset.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a panic is how a test fails

#[path = "../common/mod.rs"]
mod common;
mod replicated;
mod single;
