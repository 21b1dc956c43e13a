//! Masters and slaves in this process, connected over real sockets.

mod catch_up;
mod histories;
mod metadata;
mod returning;
mod secured;
mod stream;
pub(crate) mod support;
mod sync;
mod timers;
