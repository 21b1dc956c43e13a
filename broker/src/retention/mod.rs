//! Retention rules other than the age of a log file.

pub(crate) mod compaction;
pub(crate) mod lite_expiry;
