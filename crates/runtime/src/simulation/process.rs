//! The state that a kernel keeps for a process.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::Waker;

use parking_lot::Mutex;
use rustix::io::Errno;

use crate::descriptor_usage::DescriptorUsage;

/// A socket that is closed when its process is killed.
pub(crate) trait ProcessSocket: Send + Sync {
    fn close(&self);

    /// Closes the socket if it is connected to `peer`.
    fn disconnect(&self, _peer: IpAddr) {}
}

#[derive(Debug)]
enum RunState {
    Running,
    /// The process is paused. Holds the tasks that were woken in the meantime.
    Paused(Vec<Waker>),
    Killed,
}

#[derive(Debug)]
pub(crate) struct ProcessState {
    pub(super) host: tokio::runtime::Handle,
    /// The wakers of the tasks that wait for a lock. These tasks retry the lock whenever another
    /// task has run.
    pub(super) lock_waiters: Mutex<Vec<Waker>>,
    pub(super) rejected_peers: Mutex<Vec<IpAddr>>,
    /// The bandwidth limit for each peer, in bytes per millisecond.
    pub(super) bandwidths: Mutex<BTreeMap<IpAddr, usize>>,
    pub(super) redirects: Mutex<BTreeMap<SocketAddr, SocketAddr>>,
    pub(crate) open_file_limit: Mutex<Option<u64>>,
    /// This value is leaked, like the memory of a killed process.
    pub(crate) descriptor_usage: &'static DescriptorUsage,
    /// The number of connections that the host has established, but the process has not accepted.
    /// They have no descriptor yet.
    pub(super) backlog_len: AtomicUsize,
    state: Mutex<RunState>,
    descriptors: Mutex<Vec<Weak<dyn ProcessSocket>>>,
}

impl ProcessState {
    pub(super) fn new(host: tokio::runtime::Handle) -> Self {
        Self {
            host,
            lock_waiters: Mutex::default(),
            rejected_peers: Mutex::default(),
            bandwidths: Mutex::default(),
            redirects: Mutex::default(),
            open_file_limit: Mutex::default(),
            descriptor_usage: Box::leak(Box::new(DescriptorUsage::new())),
            backlog_len: AtomicUsize::new(0),
            state: Mutex::new(RunState::Running),
            descriptors: Mutex::default(),
        }
    }

    /// Returns whether a task of this process may run now. If not, the waker `task` is stored, and
    /// is woken as soon as the task may run.
    pub(super) fn admit(&self, task: &Waker) -> bool {
        match &mut *self.state.lock() {
            RunState::Running => return true,
            RunState::Paused(woken) => woken.push(task.clone()),
            RunState::Killed => {}
        }
        false
    }

    pub(super) fn open<D: ProcessSocket + 'static>(&self, descriptor: D) -> Arc<D> {
        let descriptor = Arc::new(descriptor);
        let mut descriptors = self.descriptors.lock();
        descriptors.retain(|open| open.strong_count() > 0);
        descriptors.push(Arc::downgrade(&descriptor) as _);
        descriptor
    }

    /// Fails with `EMFILE` if the process has reached its limit on open files. Its sockets and its
    /// long-lived files count toward that limit.
    pub(super) fn require_free_descriptor(&self) -> io::Result<()> {
        let Some(limit) = *self.open_file_limit.lock() else {
            return Ok(());
        };

        let descriptors = self.descriptors.lock();
        let sockets = descriptors.iter().filter(|open| open.strong_count() > 0);
        let backlog_len = self.backlog_len.load(Ordering::Relaxed);
        let file_count = self
            .descriptor_usage
            .long_lived_files
            .load(Ordering::Relaxed);
        let open_count = sockets.count().saturating_sub(backlog_len) + file_count;

        if open_count as u64 >= limit {
            return Err(Errno::MFILE.into());
        }
        Ok(())
    }

    pub(super) fn pause(&self) {
        let mut state = self.state.lock();
        if matches!(*state, RunState::Running) {
            *state = RunState::Paused(Vec::new());
        }
    }

    pub(super) fn resume(&self) {
        let mut state = self.state.lock();
        if let RunState::Paused(woken) = &mut *state {
            fastrand::shuffle(woken);
            woken.drain(..).for_each(Waker::wake);
            *state = RunState::Running;
        }
    }

    pub(super) fn kill(self: &Arc<Self>) {
        *self.state.lock() = RunState::Killed;
        self.for_each_descriptor(|descriptor| descriptor.close());
    }

    pub(super) fn reject(self: &Arc<Self>, peers: Vec<IpAddr>) {
        for &peer in &peers {
            self.for_each_descriptor(move |descriptor| descriptor.disconnect(peer));
        }
        *self.rejected_peers.lock() = peers;
    }

    /// Calls `apply` on each socket of the process. The calls are deferred to the next simulation
    /// step of the process's host, because a socket can be used only during such a step.
    fn for_each_descriptor(self: &Arc<Self>, apply: impl Fn(&dyn ProcessSocket) + Send + 'static) {
        let process = Arc::clone(self);
        self.host.spawn(async move {
            let descriptors = process.descriptors.lock().clone();
            for descriptor in descriptors.iter().filter_map(Weak::upgrade) {
                apply(&*descriptor);
            }
        });
    }
}
