use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::io::Errno;

/// Why a store could not be opened, or why an operation on its files failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A file operation other than a sync failed.
    #[error("{action} {path}")]
    Io {
        /// The operation as a verb, such as `read` or `write`.
        action: &'static str,
        /// The file or directory on which the operation failed.
        path: PathBuf,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
    /// A query by key has reached its limit on reads without a result.
    #[error("too many index entries have the hash slot of this key: give a shorter time range")]
    QueryTooExpensive,
    /// A sync failed, so data that was written before it may be lost.
    #[error("sync {path}")]
    Sync {
        /// The file or directory that was synced.
        path: PathBuf,
        /// The operating system's error.
        #[source]
        source: io::Error,
    },
    /// Records could not be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Recovery needs a part of the log that the disk cannot read. Nothing was removed from the log.
    /// See [`crate::StoppedLog::open_unreadable`].
    #[error("the commit log is unreadable between the positions {} and {}", failed_read.start, failed_read.end)]
    UnreadableLog {
        /// The log positions of the read that has failed.
        failed_read: Range<u64>,
        /// The error of that read.
        #[source]
        source: Box<Self>,
    },
    /// Another process has locked this directory, which is the directory of a store or of a commit
    /// log.
    #[error("the store {0} is in use by another process")]
    Locked(PathBuf),
    /// This broker does not support this kind of store. The text says which kind it is and what to
    /// do.
    #[error("{0}")]
    Unsupported(String),
    /// The files contradict each other, and recovery cannot know which of them is right.
    #[error("{0}")]
    Damaged(String),
    /// The store has consume queues, but no commit log. The text says what to do.
    #[error("{0}")]
    LogMissing(String),
    /// An argument or setting is invalid, or does not fit the state of the store.
    #[error("{0}")]
    Invalid(String),
    /// The store accepts no writes at the moment.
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

    pub(crate) fn sync(path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Sync {
            path: path.into(),
            source,
        }
    }

    /// Returns true if a write failed because the disk is full. Such a write can be repeated.
    /// Returns false for a failed sync, which cannot be repeated because its data may be lost.
    pub(crate) fn is_disk_full(&self) -> bool {
        let Self::Io { source, .. } = self else {
            return false;
        };
        matches!(
            source.kind(),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
        )
    }

    /// Returns true if a file could not be opened for lack of file descriptors. The operation can
    /// then be repeated. No data is lost, even if the file was being opened for a sync.
    pub(crate) fn is_descriptor_shortage(&self) -> bool {
        runtime::descriptors::is_shortage(self)
    }

    /// Returns true for any [`StoreError::Read`], and for `EIO` from a file operation other than a
    /// sync. The operation can be repeated, because its data is still in memory. If the device has
    /// also lost data that was written earlier, the next sync reports that.
    pub(crate) fn is_device_error(&self) -> bool {
        match self {
            Self::Io { source, .. } => is_device_error(source),
            Self::Read(_) | Self::UnreadableLog { .. } => true,
            _ => false,
        }
    }

    /// Whether the failed operation can be repeated, and will succeed once the cause of the error
    /// is gone.
    pub fn is_retryable(&self) -> bool {
        self.is_disk_full() || self.is_descriptor_shortage() || self.is_device_error()
    }
}

/// Whether an error is `EIO`.
pub(crate) fn is_device_error(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::IO)
}

/// Returns an error and its causes as one line.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

/// A failed read of the log, a queue or the index. Either the operating system has reported an
/// error, or the record is corrupted and awaits repair. The cause has already been logged.
///
/// The data may become readable later, so the caller must not skip the data. In contrast, a record
/// that has expired or is lost may be skipped.
#[derive(Debug, thiserror::Error)]
#[error("the store cannot be read: {0}")]
pub struct ReadError(io::Error);

impl ReadError {
    #[cold]
    pub(crate) fn awaiting_repair(position: u64) -> Self {
        let reason = format!("the damaged record at position {position} awaits repair");
        Self(io::Error::other(reason))
    }
}

/// If reads keep failing, a log line is written at least once in this many failures.
const READ_ERRORS_PER_LOG_LINE: u64 = 1_024;

/// Logs the failed reads of one store. Callers retry failed reads, so not every failure is logged.
/// At first, the 1st, 2nd, 4th and 8th failures are logged, and so on. Later, one in every
/// [`READ_ERRORS_PER_LOG_LINE`] failures is logged.
#[derive(Default)]
pub(crate) struct ReadErrorLogger {
    failures: AtomicU64,
}

impl ReadErrorLogger {
    #[cold]
    pub(crate) fn of_log(&self, position: u64, error: io::Error) -> ReadError {
        if let Some(failures) = self.sample() {
            tracing::error!(position, failures, %error, "the commit log cannot be read");
        }
        ReadError(error)
    }

    #[cold]
    pub(crate) fn of_queue(&self, topic: &str, queue_id: i32, error: io::Error) -> ReadError {
        if let Some(failures) = self.sample() {
            tracing::error!(topic, queue_id, failures, %error, "a consume queue cannot be read");
        }
        ReadError(error)
    }

    #[cold]
    pub(crate) fn of_index(&self, error: &StoreError) -> ReadError {
        let is_fault = !matches!(error, StoreError::QueryTooExpensive);
        let error = error_chain(error);
        if is_fault && let Some(failures) = self.sample() {
            tracing::error!(failures, error, "the index cannot be read");
        }
        ReadError(io::Error::other(error))
    }

    #[cold]
    pub(crate) fn of_dispatch(&self, error: &StoreError) {
        if let Some(failures) = self.sample() {
            let error = error_chain(error);
            tracing::error!(
                failures,
                error,
                "replicated records cannot be added to their queues yet"
            );
        }
    }

    #[cold]
    pub(crate) fn of_disk_usage(&self, path: &Path, error: &io::Error) {
        if let Some(failures) = self.sample() {
            tracing::error!(path = %path.display(), failures, %error, "the disk usage cannot be read, so its limits do not apply");
        }
    }

    #[cold]
    pub(crate) fn of_descriptor_shortage(&self, error: &StoreError) {
        if let Some(failures) = self.sample() {
            let error = error_chain(error);
            tracing::error!(
                failures,
                error,
                "the store waits for a free file descriptor; raise the limit on open files (ulimit -n)"
            );
        }
    }

    /// Counts a failure. Returns the total number of failures if this failure should be logged.
    fn sample(&self) -> Option<u64> {
        let total = self.failures.fetch_add(1, Ordering::Relaxed) + 1;
        (total.is_power_of_two() || total.is_multiple_of(READ_ERRORS_PER_LOG_LINE)).then_some(total)
    }
}

impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> Self {
        error.0
    }
}

/// Converts a read error into [`PutError::Busy`]. The conversion is used when a message is read in
/// order to append a copy of that message. The caller then retries the append later, just as if
/// flow control had rejected it.
impl From<ReadError> for PutError {
    fn from(_: ReadError) -> Self {
        Self::Busy("a read from disk has failed")
    }
}

/// Why the store accepts no writes at the moment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotWritableReason {
    /// The disk is fuller than `diskSpaceWarningLevelRatio`, or a write found no space. The store
    /// recovers from this by itself.
    #[error("the disk is full: {0}")]
    DiskFull(String),
    /// The next file of the log cannot be created for lack of file descriptors. The store recovers
    /// from this by itself.
    #[error("the broker has too many open files; raise its limit (ulimit -n)")]
    OutOfDescriptors,
    /// The disk reports an I/O error for an operation other than a sync. The store repeats the
    /// operation, and recovers by itself once it succeeds.
    #[error("the disk reports errors: {0}")]
    DeviceError(String),
    /// The log makes no progress. The store recovers from this by itself.
    #[error(transparent)]
    Stalled(LogStall),
    /// A sync failed, a write failed in a way that cannot be repeated, or the store's files are
    /// inconsistent. The broker must be restarted, so that the store recovers from disk.
    #[error("the store failed, restart the broker: {0}")]
    Poisoned(String),
    /// [`crate::MessageStore::shutdown`] has been called.
    #[error("the store is shut down")]
    Shutdown,
}

/// The step at which the log has stopped making progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LogStall {
    /// Appended records are not being written.
    #[error("the disk hangs: a write to the log does not complete")]
    Write,
    /// Written records are not being synced, and producers wait for that.
    #[error("the disk hangs: a sync of the log does not complete")]
    Sync,
    /// So much data waits for the disk that every append is rejected.
    #[error("the disk hangs or is too slow: too much data is waiting for it")]
    Backlog,
    /// The log has made no progress for a long time, although no thread is waiting for the disk.
    /// Only a restart ends this stall.
    #[error("the log is stuck outside any file operation, probably in a deadlock")]
    Deadlock,
}

/// Why an append was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PutError {
    /// The store accepts no writes at the moment.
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
    /// The record exceeds the maximum message size or does not fit into a segment.
    #[error("record of {size} bytes exceeds {limit}")]
    MessageTooLarge {
        /// Length of the whole record in bytes.
        size: usize,
        /// Largest allowed length in bytes.
        limit: usize,
    },
    /// The topic is longer than 255 bytes. The value is its length.
    #[error("topic of {0} bytes exceeds 255")]
    TopicTooLong(usize),
    /// The properties are longer than 32,767 bytes. The value is their length.
    #[error("properties of {0} bytes exceed 32767")]
    PropertiesTooLong(usize),
    /// The number of light queues has reached its limit.
    #[error("the message names a new light queue, and there are {0} already")]
    TooManyLightQueues(usize),
    /// [`crate::MessageStore::append_raw`] was called with a position that is not the end of the
    /// log.
    #[error("append at {position}, but the log ends at {end}")]
    WrongPosition {
        /// The log position that the caller gave.
        position: u64,
        /// The actual end of the log.
        end: u64,
    },
}
