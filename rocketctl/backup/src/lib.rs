//! Backs up a broker's store to an object store, for example S3, and restores the store to a point
//! in time.
//!
//! A backup reads the store's directory while the broker runs, and never writes to that directory.
//! A backup consists of objects that are written once and never changed:
//!
//! - `objects/<time>/…`: parts of the CommitLog, and the files with topics, consumer groups,
//!   offsets and timers
//! - `backups/<time>-<checksum>`: the [`BackupManifest`], which lists all objects that belong to
//!   the backup made at this time
//! - `named/<name>`: a [`NamedBackup`], which keeps one backup longer than others
//! - `conflicts/<time>`: an empty marker. It records that an attempt to back up a store with a
//!   different log was rejected. `<time>` is the time of the last backup before that attempt
//! - `notes/<name>`: data that other programs keep about the directory, such as the result of the
//!   last restore drill
//!
//! The manifest is written last, so a backup is either complete or does not exist. A later backup
//! reuses the objects of earlier ones and adds what is new. Times are milliseconds since 1970,
//! padded to 15 digits.
//!
//! [`plan`] makes the decisions, in pure functions. `create`, `upload`, `restore` and `prune` do
//! the I/O.

mod create;
mod error;
#[cfg(any(test, feature = "fuzz"))]
#[doc(hidden)]
pub mod fuzz;
mod manifest;
mod objects;
pub mod plan;
mod prune;
mod records;
mod restore;
mod s3;
mod upload;

pub use create::{BackupCreateOutcome, BackupSourceStore};
pub use error::{BackupError, BackupObjectDamage};
pub use manifest::{BackupManifest, BackupObjectDescriptor, NamedBackup};
pub use objects::{BackupRepository, ReloadingBackupRepository};
pub use prune::{BackupPruneSummary, prune};
pub use restore::{
    BackupVerifySummary, RestorePoint, RestoreSummary, has_store, list, log_manifest,
    most_complete, restore, sizes, verify,
};
