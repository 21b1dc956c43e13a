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

/// Asserts that this thread may block. Call it before sleeping, syncing a file, or waiting for a
/// sync.
#[inline]
#[track_caller]
pub fn debug_assert_may_block() {
    debug_assert!(MAY_BLOCK.get(), "the task of a connection blocks");
}
