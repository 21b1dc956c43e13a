//! Makes one operation of a [`SimulatedDisk`](crate::SimulatedDisk) slow, hang or fail.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use runtime::sync::{Condvar, Mutex};
use rustix::io::Errno;

/// The time that a slow operation takes.
const SLOW_OPERATION: Duration = Duration::from_millis(400);
/// The interval at which a hanging operation checks whether its fault has ended.
const HANG_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A method of [`store::Disk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskOperation {
    Open,
    ReadAt,
    WriteAt,
    SyncData,
    SyncAll,
    SetLen,
    Fallocate,
    FileLen,
    Metadata,
    ReadDir,
    UpdateDirectory,
    DropPageCache,
    SyncFileSystem,
    Usage,
}

impl DiskOperation {
    pub const ALL: [Self; 14] = [
        Self::Open,
        Self::ReadAt,
        Self::WriteAt,
        Self::SyncData,
        Self::SyncAll,
        Self::SetLen,
        Self::Fallocate,
        Self::FileLen,
        Self::Metadata,
        Self::ReadDir,
        Self::UpdateDirectory,
        Self::DropPageCache,
        Self::SyncFileSystem,
        Self::Usage,
    ];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    Slow,
    /// The operation blocks its thread until the fault ends, and then succeeds.
    Hang,
    Error(Errno),
}

impl DiskFault {
    pub const ALL: [Self; 5] = [
        Self::Slow,
        Self::Hang,
        Self::Error(Errno::MFILE),
        Self::Error(Errno::NOSPC),
        Self::Error(Errno::IO),
    ];
}

/// The current fault of a disk.
#[derive(Default)]
pub struct DiskFaultInjector {
    fault: parking_lot::Mutex<Option<(DiskOperation, DiskFault)>>,
    hit_count: AtomicU64,
}

impl DiskFaultInjector {
    /// Applies `fault` to all calls of `operation` from now on.
    pub fn begin(&self, operation: DiskOperation, fault: DiskFault) {
        self.hit_count.store(0, Ordering::Relaxed);
        *self.fault.lock() = Some((operation, fault));
    }

    pub fn end(&self) {
        *self.fault.lock() = None;
    }

    /// The number of calls that the last fault has affected.
    pub fn hit_count(&self) -> u64 {
        self.hit_count.load(Ordering::Relaxed)
    }

    /// Delays or fails a call of `operation`, if that operation has a fault.
    pub(crate) fn inject(&self, operation: DiskOperation) -> io::Result<()> {
        let Some(fault) = self.fault_of(operation) else {
            return Ok(());
        };
        self.hit_count.fetch_add(1, Ordering::Relaxed);

        match fault {
            DiskFault::Slow => block(SLOW_OPERATION),
            DiskFault::Hang => {
                while self.fault_of(operation) == Some(DiskFault::Hang) {
                    block(HANG_CHECK_INTERVAL);
                }
            }
            DiskFault::Error(errno) => return Err(errno.into()),
        }
        Ok(())
    }

    fn fault_of(&self, operation: DiskOperation) -> Option<DiskFault> {
        let (faulty_operation, fault) = (*self.fault.lock())?;
        (faulty_operation == operation).then_some(fault)
    }
}

/// Blocks the thread as a system call does. Unlike [`runtime::thread::sleep`], this also works on
/// the task of a connection.
fn block(time: Duration) {
    Condvar::new().wait_for(&mut Mutex::new(()).lock(), time);
}
