//! Support for running in our container images: answering the [`health`] check, detecting whether
//! [`storage`] outlives the container, and finding files at the paths of Apache's [`installation`].

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod health;
pub mod installation;
pub mod storage;

/// An environment variable that the Dockerfile sets, so that a process can tell that it runs in one
/// of our images.
const IMAGE_VARIABLE: &str = "ROCKETCLUSTER_IN_IMAGE";

/// Whether this process runs in one of our images.
pub fn is_in_image() -> bool {
    std::env::var_os(IMAGE_VARIABLE).is_some()
}
