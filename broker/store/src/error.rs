use std::io;
use std::path::PathBuf;

/// Why a store could not be opened, or why an operation on its files failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{action} {path}")]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("the store {0} is in use by another process")]
    Locked(PathBuf),
    /// This broker does not support this kind of store. The text says which kind it is and what to
    /// do.
    #[error("{0}")]
    Unsupported(String),
    /// The files contradict each other, and recovery cannot know which of them is right.
    #[error("{0}")]
    Damaged(String),
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    NotWritable(#[from] NotWritableReason),
}

impl StoreError {
    pub(crate) fn io(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io {
            action,
            path: path.into(),
            source,
        }
    }

    /// Whether a write found no space on the disk and can be repeated. A failed sync cannot be
    /// repeated, because its data may be lost.
    pub(crate) fn is_disk_full(&self) -> bool {
        let Self::Io { action, source, .. } = self else {
            return false;
        };
        let full = matches!(
            source.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        );
        full && *action != "sync"
    }
}

/// Why the store accepts no writes at the moment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotWritableReason {
    /// The disk is fuller than `diskSpaceWarningLevelRatio`, or a write found no space. The store
    /// recovers from this by itself.
    #[error("the disk is full: {0}")]
    DiskFull(String),
    /// A write or fdatasync failed. The broker must be restarted, so that the store recovers from
    /// disk.
    #[error("the store failed, restart the broker: {0}")]
    Poisoned(String),
    #[error("the store is shut down")]
    Shutdown,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PutError {
    #[error(transparent)]
    NotWritable(#[from] NotWritableReason),
    /// Flow control: the buffer for the end of the log is full, or too many bytes wait to be
    /// written to disk.
    #[error("the store is busy: {0}")]
    Busy(&'static str),
    /// Only the leader of a group writes to its log, and this member is not the leader at the
    /// moment.
    #[error("this member does not lead its group")]
    NotLeader,
    #[error("record of {size} bytes exceeds {limit}")]
    MessageTooLarge { size: usize, limit: usize },
    #[error("topic of {0} bytes exceeds 255")]
    TopicTooLong(usize),
    #[error("properties of {0} bytes exceed 32767")]
    PropertiesTooLong(usize),
    #[error("the message names a new light queue, and there are {0} already")]
    TooManyLightQueues(usize),
    /// `append_raw` was called with a position that is not the end of the log.
    #[error("append at {position}, but the log ends at {end}")]
    WrongPosition { position: u64, end: u64 },
}
