//! Tasks, threads, locks, sockets and clocks of the servers.
//!
//! Normally these come from tokio, parking_lot and the standard library. With the `simulation`
//! feature, the same calls also work in a process on a `turmoil` host, where a whole cluster runs
//! on one thread and on simulated time (`docs/adr/0016-simulated-threads.md`).

pub mod blocking;
mod context;
mod descriptor_usage;
pub mod descriptors;
#[cfg(feature = "tokio")]
pub mod event_loop;
#[cfg(feature = "tokio")]
pub mod net;
#[cfg(feature = "simulation")]
pub mod simulation;
#[cfg(feature = "tokio")]
pub mod task;
pub mod thread;
pub mod time;

/// Locks and channels that block their thread.
pub mod sync {
    #[cfg(not(feature = "simulation"))]
    pub use std::sync::mpsc;

    #[cfg(not(feature = "simulation"))]
    pub use parking_lot::{Condvar, Mutex, MutexGuard, ReentrantMutex, RwLock};

    #[cfg(feature = "simulation")]
    pub use crate::simulation::mpsc;
    #[cfg(feature = "simulation")]
    pub use crate::simulation::sync::{Condvar, Mutex, MutexGuard, ReentrantMutex, RwLock};
}
