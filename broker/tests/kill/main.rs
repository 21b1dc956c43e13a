//! Kills brokers with `kill -9` while messages are being sent. Afterwards, every acknowledged
//! message must still be at its offset. This suite also has the other tests that need a real
//! process.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a panic is how a test fails

#[path = "../common/mod.rs"]
mod common;
mod open_files;
mod replicated;
mod single;
