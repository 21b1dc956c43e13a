//! Lets concurrent callers share a single flush.
//!
//! A caller makes its changes, and then [joins](SharedFlush::join) the next flush. A flush collects
//! its waiters before it begins, so it covers the changes of every waiter. A caller therefore waits
//! for at most two flushes, the running one and its own, however many other callers there are.

use runtime::sync::Mutex;
use tokio::sync::oneshot;

/// The callers that wait for a flush whose result is a `T`.
pub(crate) struct SharedFlush<T> {
    /// The waiters of the flush that has not begun yet.
    waiters: Mutex<Vec<oneshot::Sender<T>>>,
    /// Held during a flush, so that flushes run one at a time. At most one other thread waits for
    /// this lock: the one that will run the next flush. Lock order: take this lock before
    /// [`Self::waiters`].
    turn: Mutex<()>,
}

impl<T: Clone> SharedFlush<T> {
    pub(crate) fn new() -> Self {
        Self {
            waiters: Mutex::new(Vec::new()),
            turn: Mutex::new(()),
        }
    }

    /// Adds a waiter to the next flush. Returns true if this is the first waiter of that flush. The
    /// caller must then arrange for a thread to call [`Self::run`].
    #[must_use]
    pub(crate) fn join(&self, waiter: oneshot::Sender<T>) -> bool {
        let mut waiters = self.waiters.lock();
        waiters.push(waiter);
        waiters.len() == 1
    }

    /// Calls `flush` once the previous flush has ended, and sends the result to the waiters that
    /// have joined until then. Blocks.
    pub(crate) fn run(&self, flush: impl FnOnce() -> T) {
        let _turn = self.turn.lock();
        let waiters = std::mem::take(&mut *self.waiters.lock());

        let result = flush();
        for waiter in waiters {
            let _ = waiter.send(result.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiters_share_the_first_flush_that_begins_after_they_join() {
        let flushes = SharedFlush::<u64>::new();
        let (first_sender, mut first) = oneshot::channel();
        let (second_sender, mut second) = oneshot::channel();
        let (late_sender, mut late) = oneshot::channel();
        assert!(flushes.join(first_sender));
        assert!(!flushes.join(second_sender));

        flushes.run(|| {
            assert!(flushes.join(late_sender));
            1
        });
        assert_eq!(first.try_recv(), Ok(1));
        assert_eq!(second.try_recv(), Ok(1));
        assert!(late.try_recv().is_err());

        flushes.run(|| 2);
        assert_eq!(late.try_recv(), Ok(2));
    }
}
