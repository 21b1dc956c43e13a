//! What the programs do in their images: answer the [`health`] check, tell whether their
//! [`storage`] outlives the container, and find files where Apache's [`installation`] has them.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod health;
pub mod installation;
pub mod storage;

/// The Dockerfile sets this variable.
const IMAGE_VARIABLE: &str = "ROCKETCLUSTER_IN_IMAGE";

/// Whether this process runs in one of our images.
pub fn is_in_image() -> bool {
    std::env::var_os(IMAGE_VARIABLE).is_some()
}
