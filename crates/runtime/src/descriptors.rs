//! Divides the file descriptors of a process among their uses. This keeps clients from taking the
//! descriptors that are needed for the store, for probes, and for connections to other servers.
//!
//! The limit on open files (`ulimit -n`) has three parts:
//!
//! - A reserve for everything that is small or bounded: listeners, short-lived files, connections
//!   between servers, and probes ([`reserved_connections`]).
//! - A cache for the files of queues ([`cached_files`]).
//! - The rest, for files that stay open ([`LongLivedFile`]) and for clients ([`ClientPermit`]).
//!   When this part is used up, new clients are refused, but files can still be opened.
//!
//! Descriptors can still run out, for example system-wide. That is not a disk failure, so callers
//! recognize it with [`is_shortage`], and reject or retry the operation.

use std::error::Error;
use std::fs::File;
use std::io;
use std::ops::Deref;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::descriptor_usage::DescriptorUsage;
#[cfg(feature = "simulation")]
use crate::simulation::scheduler::{current_process, is_simulated};

/// The highest value to which the soft limit is raised. This is Linux's default maximum.
const MAX_RAISED_LIMIT: u64 = 1 << 20;
/// The soft limit on open files to try if raising it further fails. macOS may refuse a higher soft
/// limit, even if there is no hard limit.
const FALLBACK_RAISED_LIMIT: u64 = 10_240;

/// The fixed part of the reserve of file descriptors. The whole reserve is this number plus a
/// quarter of the limit on open files, but at most [`MAX_RESERVE`].
const BASE_RESERVE: usize = 64;
const MAX_RESERVE: usize = 2_048;
const MAX_CACHED_FILES: usize = 16_384;
/// Each port may take up to `limit / LIMIT_PER_RESERVED_CONNECTION` connections from the reserve,
/// where `limit` is the limit on open files.
const LIMIT_PER_RESERVED_CONNECTION: usize = 64;
/// Each port may take at least this many connections from the reserve, however low the limit on
/// open files is.
const MIN_RESERVED_CONNECTIONS: usize = 8;
/// [`ClientPermit::acquire_from_reserve`] may take up to `limit / LIMIT_PER_OVERDRAFT` descriptors
/// from the reserve, but never more than [`MAX_OVERDRAFT`].
const LIMIT_PER_OVERDRAFT: usize = 16;
const MAX_OVERDRAFT: usize = 256;
/// Clients may always use `limit / LIMIT_PER_GUARANTEED_CLIENT` descriptors, however many files the
/// store has open.
const LIMIT_PER_GUARANTEED_CLIENT: usize = 32;

/// The pause before retrying an operation that found no free descriptor.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The usage of the calling process, which may be a simulated one.
fn current_usage() -> &'static DescriptorUsage {
    static REAL_PROCESS: DescriptorUsage = DescriptorUsage::new();

    #[cfg(feature = "simulation")]
    if is_simulated() {
        return current_process().descriptor_usage;
    }
    &REAL_PROCESS
}

/// The soft limit on open files of the calling process, which may be a simulated one. `None` means
/// that there is no limit.
fn soft_limit() -> Option<u64> {
    #[cfg(feature = "simulation")]
    if is_simulated() {
        return *current_process().open_file_limit.lock();
    }
    getrlimit(Resource::Nofile).current
}

/// How a limit on open files is divided. All values are numbers of descriptors.
#[derive(Clone, Copy, Debug)]
struct DescriptorBudget {
    limit: usize,
}

impl DescriptorBudget {
    /// Computes the budget from the current limit on open files. The limit is read on every call,
    /// because an administrator can change it while the process runs.
    fn current() -> Self {
        let limit = soft_limit().unwrap_or(MAX_RAISED_LIMIT);
        Self {
            limit: usize::try_from(limit).unwrap_or(usize::MAX),
        }
    }

    fn unreserved(self) -> usize {
        let reserve = (BASE_RESERVE + self.limit / 4).min(MAX_RESERVE);
        self.limit.saturating_sub(reserve)
    }

    fn cached_files(self) -> usize {
        (self.unreserved() / 4).min(MAX_CACHED_FILES)
    }

    fn clients(self, long_lived_files: usize) -> usize {
        let shared = self.unreserved() - self.cached_files();
        let guaranteed = self.limit / LIMIT_PER_GUARANTEED_CLIENT;
        shared.saturating_sub(long_lived_files).max(guaranteed)
    }

    fn overdraft(self) -> usize {
        (self.limit / LIMIT_PER_OVERDRAFT).min(MAX_OVERDRAFT)
    }
}

/// Raises the soft limit on open files to the hard limit. If the system refuses that, the process
/// works within the limit that it has.
pub fn raise_limit() {
    let limits = getrlimit(Resource::Nofile);
    let hard_limit = limits.maximum.unwrap_or(u64::MAX);

    for ceiling in [MAX_RAISED_LIMIT, FALLBACK_RAISED_LIMIT] {
        let target = hard_limit.min(ceiling);
        let raised = Rlimit {
            current: Some(target),
            ..limits
        };
        let is_high_enough = limits.current.is_none_or(|current| current >= target);
        if is_high_enough || setrlimit(Resource::Nofile, raised).is_ok() {
            return;
        }
    }
}

/// The number of consume queue files that a store may keep open.
pub fn cached_files() -> usize {
    DescriptorBudget::current().cached_files()
}

/// Returns how many connections a port may take from the reserve of descriptors. The result is
/// `requested`, or less if the limit on open files is low.
pub fn reserved_connections(requested: usize) -> usize {
    let share = DescriptorBudget::current().limit / LIMIT_PER_RESERVED_CONNECTION;
    requested.min(share.max(MIN_RESERVED_CONNECTIONS))
}

/// The number of descriptors that clients may use at present, on all ports together.
pub fn client_limit() -> usize {
    let long_lived_files = &current_usage().long_lived_files;
    DescriptorBudget::current().clients(long_lived_files.load(Ordering::Relaxed))
}

/// A permit to keep one socket open for a client. Dropping the value returns the permit.
#[derive(Debug)]
pub struct ClientPermit(&'static DescriptorUsage);

impl ClientPermit {
    /// Returns `None` if clients have used up their share of the descriptors.
    pub fn acquire() -> Option<Self> {
        Self::acquire_within(DescriptorBudget::current(), 0)
    }

    /// Like [`Self::acquire`], but if the clients' share of descriptors is used up, a limited part
    /// of the reserve may be used as well.
    pub fn acquire_from_reserve() -> Option<Self> {
        let budget = DescriptorBudget::current();
        Self::acquire_within(budget, budget.overdraft())
    }

    fn acquire_within(budget: DescriptorBudget, overdraft: usize) -> Option<Self> {
        let usage = current_usage();
        let limit = budget.clients(usage.long_lived_files.load(Ordering::Relaxed)) + overdraft;

        let add_one = |count| (count < limit).then_some(count + 1);
        let update = usage
            .client_permits
            .try_update(Ordering::Relaxed, Ordering::Relaxed, add_one);
        update.ok().map(|_| Self(usage))
    }
}

impl Drop for ClientPermit {
    fn drop(&mut self) {
        self.0.client_permits.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A file that the process keeps open for the file's whole lifetime. Each such file reduces the
/// clients' share of descriptors by one.
#[derive(Debug)]
pub struct LongLivedFile {
    file: File,
    usage: &'static DescriptorUsage,
}

impl From<File> for LongLivedFile {
    fn from(file: File) -> Self {
        let usage = current_usage();
        usage.long_lived_files.fetch_add(1, Ordering::Relaxed);
        Self { file, usage }
    }
}

impl Deref for LongLivedFile {
    type Target = File;

    #[inline]
    fn deref(&self) -> &File {
        &self.file
    }
}

impl Drop for LongLivedFile {
    fn drop(&mut self) {
        self.usage.long_lived_files.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Takes an exclusive lock on an open directory. The lock is held until the directory is closed.
///
/// In a simulation, no lock is taken. The files of a killed simulated process stay open, so the
/// lock would prevent that process from restarting.
///
/// # Errors
///
/// [`io::ErrorKind::WouldBlock`] if the directory is already locked, or another error of
/// `flock(2)`.
pub fn try_lock_directory(directory: &File) -> io::Result<()> {
    #[cfg(feature = "simulation")]
    if is_simulated() {
        return Ok(());
    }
    Ok(flock(directory, FlockOperation::NonBlockingLockExclusive)?)
}

/// Whether this error or one of its sources says that the process (`EMFILE`) or the system
/// (`ENFILE`) has no free descriptor.
pub fn is_shortage(error: &(dyn Error + 'static)) -> bool {
    std::iter::successors(Some(error), |&error| error.source())
        .filter_map(|error| error.downcast_ref::<io::Error>())
        .filter_map(Errno::from_io_error)
        .any(|errno| errno == Errno::MFILE || errno == Errno::NFILE)
}

/// Runs an operation, and retries it for as long as it fails for lack of file descriptors. The
/// thread blocks between attempts. This is for steps that must not fail, such as saving a vote or
/// completing a change that has begun.
///
/// # Errors
///
/// Returns any error of the operation that is not a descriptor shortage.
pub fn retry_on_shortage<T, E: Error + 'static>(
    mut operation: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let is_out_of_descriptors =
        |result: &Result<T, E>| result.as_ref().is_err_and(|error| is_shortage(error));

    let mut result = operation();
    if is_out_of_descriptors(&result) {
        tracing::warn!(
            "waiting for a free file descriptor; raise the limit on open files (ulimit -n)"
        );
    }
    while is_out_of_descriptors(&result) {
        crate::thread::sleep(RETRY_INTERVAL);
        result = operation();
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_stay_open_reduce_the_share_of_clients() {
        let budget = DescriptorBudget { limit: 1_024 };
        assert_eq!(budget.cached_files(), 176);
        assert_eq!(budget.clients(0), 528);
        assert_eq!(budget.clients(300), 228);
        assert_eq!(budget.clients(900), 32);
    }

    #[test]
    fn only_a_shortage_is_retried() {
        let mut errors = vec![Errno::IO, Errno::NFILE, Errno::MFILE];
        let result = retry_on_shortage(|| Err::<(), _>(io::Error::from(errors.pop().unwrap())));
        assert_eq!(Errno::from_io_error(&result.unwrap_err()), Some(Errno::IO));
    }
}
