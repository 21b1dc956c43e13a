//! Tests of broker groups in controller mode. Each member is a separate process. In most tests,
//! these processes are simulated.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a panic is how a test fails

#[path = "../common/mod.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod common;
mod faults;
mod features;
#[path = "../common/filling_disk.rs"]
mod filling_disk;
mod forwarding;
mod group;
#[path = "../common/member.rs"]
#[allow(dead_code, reason = "other tests use the rest")]
mod member;
#[path = "../common/oneway.rs"]
mod oneway;
#[path = "../common/ordered_producer.rs"]
mod ordered_producer;
mod planned;
mod state;
