//! Simulated processes on `turmoil` hosts.
//!
//! `turmoil` simulates time and the network, but not threads. In this module, each thread and each
//! task of a [`Process`] is therefore a coroutine with its own stack. Where a thread would block,
//! its coroutine is suspended, and the other coroutines continue. Random choices come from the
//! thread's `fastrand` generator.

pub(crate) mod handle;
pub mod meter;
pub mod mpsc;
pub(crate) mod net;
mod process;
pub(crate) mod scheduler;
pub(crate) mod sync;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use tokio::task::JoinHandle;

use self::process::ProcessState;
use self::scheduler::Executor;

/// A simulated machine that runs processes. The simulation kills processes, but never crashes the
/// underlying `turmoil` host. So after a kill, the machine's clock keeps running, and the machine
/// refuses connections to ports on which no process listens.
#[derive(Clone, Debug)]
pub struct Host(tokio::runtime::Handle);

impl Host {
    /// Adds a host with this address to the simulation.
    pub fn new(sim: &mut turmoil::Sim<'_>, address: IpAddr) -> Self {
        let runtime = Arc::new(OnceLock::new());
        let shared = Arc::clone(&runtime);
        sim.host(address, move || {
            shared.get_or_init(tokio::runtime::Handle::current);
            std::future::pending()
        });
        Self(runtime.wait().clone())
    }

    /// The host of the calling process.
    pub fn current() -> Self {
        Self(scheduler::current_process().host.clone())
    }

    /// Starts a process that has no tasks yet.
    pub fn start_process(&self) -> Process {
        Process(Executor::new(Arc::new(ProcessState::new(self.0.clone()))))
    }
}

/// The tasks, threads and sockets of one program.
#[derive(Clone, Debug)]
pub struct Process(Arc<Executor>);

impl Process {
    /// Starts a task in this process. It runs in the next steps of the simulation.
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.0.spawn(Box::pin(task))
    }

    /// Simulates `SIGSTOP`: the process stops running, while its host still accepts connections and
    /// data.
    pub fn pause(&self) {
        self.0.process.pause();
    }

    /// Simulates `SIGCONT`.
    pub fn resume(&self) {
        self.0.process.resume();
    }

    /// Simulates a firewall that closes this process's connections to `peers`, and refuses new
    /// connections to these peers. `peers` replaces the list from any earlier call.
    pub fn reject(&self, peers: Vec<IpAddr>) {
        self.0.process.reject(peers);
    }

    /// Limits the bandwidth of each connection to a host in `peers` to the given number of bytes
    /// per millisecond. The limits replace those of an earlier call.
    pub fn limit_bandwidth(&self, peers: BTreeMap<IpAddr, usize>) {
        *self.0.process.bandwidths.lock() = peers;
    }

    /// Sets the process's hard limit on open files, like `ulimit -n`. At the limit, the process can
    /// neither accept nor open connections, and [`require_free_descriptor`] fails.
    pub fn limit_open_files(&self, limit: u64) {
        *self.0.process.open_file_limit.lock() = Some(limit);
    }

    /// Destination NAT: new connections of this process to `target` go to `replacement`.
    pub fn redirect(&self, target: SocketAddr, replacement: SocketAddr) {
        self.0.process.redirects.lock().insert(target, replacement);
    }

    /// Simulates `SIGKILL`: the host closes the sockets, and no destructor runs. Memory and open
    /// files are leaked, including locked files.
    pub fn kill(&self) {
        self.0.process.kill();
    }
}

/// Checks that the caller may open a file. A simulated disk calls this function, because all
/// simulated processes open their files in one real process.
///
/// # Errors
///
/// `EMFILE` if the caller is a simulated process that has reached its limit on open files.
pub fn require_free_descriptor() -> io::Result<()> {
    if scheduler::is_simulated() {
        scheduler::current_process().require_free_descriptor()?;
    }
    Ok(())
}
