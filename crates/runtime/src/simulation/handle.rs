//! The parts of `tokio::runtime` that the servers use, with the same semantics.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::EnterGuard;
use tokio::task::JoinHandle;

use super::meter::measure_turns;
use super::scheduler::Executor;

/// See [`tokio::runtime::Handle`].
#[derive(Clone, Debug)]
pub struct Handle(Scheduler);

#[derive(Clone, Debug)]
enum Scheduler {
    Native(tokio::runtime::Handle),
    Simulated(Arc<Executor>),
}

impl Handle {
    pub fn current() -> Self {
        let native = || Scheduler::Native(tokio::runtime::Handle::current());
        Self(Executor::current().map_or_else(native, Scheduler::Simulated))
    }

    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let task = Box::pin(task) as _;
        match &self.0 {
            Scheduler::Simulated(executor) => executor.spawn(task),
            Scheduler::Native(handle) => handle.spawn(measure_turns(task)),
        }
    }

    pub fn spawn_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
        match &self.0 {
            Scheduler::Simulated(executor) => executor.spawn_blocking(work),
            Scheduler::Native(handle) => handle.spawn_blocking(work),
        }
    }

    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        match &self.0 {
            Scheduler::Simulated(executor) => executor.block_on(future),
            Scheduler::Native(handle) => handle.block_on(future),
        }
    }
}

/// See [`tokio::runtime::Runtime`].
#[derive(Debug)]
pub struct Runtime {
    handle: Handle,
    native: Option<tokio::runtime::Runtime>,
}

impl Runtime {
    pub(crate) fn native(runtime: tokio::runtime::Runtime) -> Self {
        Self {
            handle: Handle(Scheduler::Native(runtime.handle().clone())),
            native: Some(runtime),
        }
    }

    pub(crate) fn simulated(parent: &Executor) -> Self {
        let executor = Executor::new(Arc::clone(&parent.process));
        Self {
            handle: Handle(Scheduler::Simulated(executor)),
            native: None,
        }
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Enters the runtime. Use this only to create sockets and timers. In a simulation, sockets and
    /// timers belong to the simulated host rather than to a runtime.
    pub fn enter(&self) -> Option<EnterGuard<'_>> {
        self.native.as_ref().map(tokio::runtime::Runtime::enter)
    }

    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        match &self.native {
            Some(runtime) => runtime.block_on(future),
            None => self.handle.block_on(future),
        }
    }

    pub fn shutdown_timeout(mut self, timeout: Duration) {
        if let Some(runtime) = self.native.take() {
            runtime.shutdown_timeout(timeout);
        }
    }

    pub fn shutdown_background(self) {
        self.shutdown_timeout(Duration::ZERO);
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        if let Scheduler::Simulated(executor) = &self.handle.0 {
            executor.shutdown();
        }
    }
}
