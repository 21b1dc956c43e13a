//! Topics, consumer groups, offsets and users, and their files in `config`.

pub mod changes;
pub mod merge;
pub mod offset;
pub mod request_mode;
pub mod shares;
pub mod subscription;
pub mod topic;
pub mod users;
