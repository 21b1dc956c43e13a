//! Tests the container images in a Docker engine. `run.sh` builds the images and starts this
//! program.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test fails by panicking"
)]

mod compose;
mod docker;
mod images;
mod servers;
mod standalone;
mod testcontainers;
