//! Tests of DLedger groups in which each member is a separate process. In most tests, the processes
//! are simulated. Whichever member fails, all acknowledged messages must survive.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a panic is how a test fails

mod backups;
#[path = "../common/mod.rs"]
mod common;
mod compacted;
mod consumers;
mod converted;
mod disks;
mod files;
#[path = "../common/filling_disk.rs"]
mod filling_disk;
mod forwarding;
mod full_disk;
mod group;
mod history;
mod leaders;
mod lost;
#[path = "../common/member.rs"]
mod member;
mod members;
mod metadata;
mod old_namesrv;
#[path = "../common/oneway.rs"]
mod oneway;
#[path = "../common/ordered_producer.rs"]
mod ordered_producer;
mod partitions;
mod pops;
mod settings;
mod stopped;
mod timers;
mod transactions;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
