//! Debug assertions that the task of a connection does not block.

use crate::context::MAY_BLOCK;

/// While this guard exists, [`debug_assert_may_block`] fails on this thread. Do not hold it across
/// an `await`. It does nothing without debug assertions.
#[derive(Debug)]
#[must_use]
pub struct ForbidBlockingGuard(bool);

impl ForbidBlockingGuard {
    #[inline]
    pub fn enter() -> Self {
        Self(cfg!(debug_assertions) && MAY_BLOCK.replace(false))
    }
}

impl Drop for ForbidBlockingGuard {
    #[inline]
    fn drop(&mut self) {
        if cfg!(debug_assertions) {
            MAY_BLOCK.set(self.0);
        }
    }
}

/// Wraps a future that serves requests, so that [`debug_assert_may_block`] fails while the future
/// is polled. Without debug assertions, this returns the future unchanged.
#[inline]
pub fn forbid_blocking<F: Future>(future: F) -> impl Future<Output = F::Output> {
    #[cfg(debug_assertions)]
    let future = {
        let mut pinned = Box::pin(future);
        std::future::poll_fn(move |cx| {
            let _non_blocking = ForbidBlockingGuard::enter();
            pinned.as_mut().poll(cx)
        })
    };
    future
}

/// Asserts that this thread may block. Call it before sleeping, syncing a file, waiting for a sync,
/// or loading a queue.
#[inline]
#[track_caller]
pub fn debug_assert_may_block() {
    debug_assert!(MAY_BLOCK.get(), "the task of a connection blocks");
}
