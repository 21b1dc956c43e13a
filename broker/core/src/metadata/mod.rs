//! Topics, consumer groups, offsets and users, their files in `config`, and the decision about
//! their changes.

pub mod committer;
pub mod merge;
pub mod offset;
pub mod request_mode;
pub mod subscription;
pub mod topic;
pub mod users;
