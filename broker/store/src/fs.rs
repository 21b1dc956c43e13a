//! File system access: replaceable disk operations, system calls, and atomic small files.

pub(crate) mod bad_block;
pub(crate) mod disk;
pub(crate) mod monitored_disk;
pub(crate) mod platform;
pub(crate) mod private_dir;
pub(crate) mod slot_file;
