//! Runs servers on the test's simulated host, each in its own simulated process.

use std::net::SocketAddr;
use std::sync::Arc;

use runtime::simulation::{Host, Process};
use runtime::task::Handle;
use rustix::process::Signal;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;

/// A server in a simulated process. Dropping it kills the process.
pub struct SimulatedServer {
    process: Process,
    sigterm: Arc<Notify>,
    main: JoinHandle<()>,
}

impl SimulatedServer {
    /// Starts a server by running `start`, and blocks until `start` has returned. `start` returns
    /// the function that runs when the server gets `SIGTERM`. For each pair of addresses in
    /// `proxies`, the server's connections to the first address are redirected to the second.
    pub fn start<F: Future<Output = ()> + Send>(
        proxies: &[(SocketAddr, SocketAddr)],
        start: impl Future<Output = impl FnOnce() -> F + Send> + Send + 'static,
    ) -> Self {
        let process = Host::current().start_process();
        let sigterm = Arc::new(Notify::new());
        for &(target, proxy) in proxies {
            process.redirect(target, proxy);
        }
        let own = process.clone();
        let signal = Arc::clone(&sigterm);
        let (started, has_started) = oneshot::channel();
        let main = process.spawn(async move {
            let shutdown = start.await;
            started.send(()).unwrap();
            signal.notified().await;
            shutdown().await;
            own.kill();
        });

        Handle::current().block_on(has_started).unwrap();
        Self {
            process,
            sigterm,
            main,
        }
    }

    pub fn signal(&self, signal: Signal) {
        match signal {
            Signal::TERM => self.sigterm.notify_one(),
            Signal::STOP => self.process.pause(),
            Signal::CONT => self.process.resume(),
            _ => self.process.kill(),
        }
    }

    /// Returns whether the server has shut down.
    pub fn has_ended(&self) -> bool {
        self.main.is_finished()
    }
}

impl Drop for SimulatedServer {
    fn drop(&mut self) {
        self.process.kill();
        // Yield, so that the simulated host closes the process's sockets.
        runtime::thread::yield_now();
    }
}
