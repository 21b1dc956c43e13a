//! Tests with brokers and name servers in this process, over real sockets.

#![allow(clippy::unwrap_used, clippy::expect_used)] // a panic is how a test fails

mod accounts;
mod acting_master;
mod addresses;
mod admin;
mod bookkeeping;
mod cold_queues;
mod compacted;
mod counting_allocator;
mod every_request;
mod fields;
#[path = "../common/filling_disk.rs"]
mod filling_disk;
mod filters;
mod full_disk;
mod grpc;
mod ha;
mod jvm_options;
mod large_batches;
mod large_metadata;
mod limits;
mod lite;
mod lite_expiry;
mod lmq;
mod lost_tail;
mod memory;
mod messages;
mod metrics;
mod missing_log;
mod pops;
mod quotas;
mod released_stores;
mod replies;
mod request_costs;
mod send_back;
mod shares;
mod state_log;
mod static_topics;
mod support;
mod taken_over;
mod tenants;
mod unauthenticated_costs;
mod users;
mod waiting_polls;

#[global_allocator]
static ALLOCATOR: counting_allocator::CountingAllocator = counting_allocator::CountingAllocator;
