//! Tests of the store's public functions, with real files and threads.

#![allow(clippy::unwrap_used, reason = "tests")]

mod basic;
mod common;
mod corruption;
mod damage;
mod faults;
mod file_faults;
mod filter_budget;
mod fixtures;
mod frames;
mod group_model;
mod java_dledger;
mod light;
mod logs;
mod many;
mod missing;
mod model;
mod power;
mod rebuild;
mod truncation_faults;
mod unreadable;
mod unreadable_files;
