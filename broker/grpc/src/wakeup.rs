//! A connection and its calls run in one task, and wake each other: a response wakes the connection
//! that sends it. If a task is woken while it runs, tokio queues it again and wakes another thread
//! to take it. [`poll_until_idle`] polls again at once instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

/// Most polls in a row. Then the other tasks of the thread get their turn.
const MAX_ROUNDS: usize = 3;

const POLLING: u8 = 1;
const WOKEN: u8 = 2;

#[derive(Default)]
struct SelfWakeCoalescingWaker {
    poll_state: AtomicU8,
    task_waker: AtomicWaker,
}

impl Wake for SelfWakeCoalescingWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.poll_state.fetch_or(WOKEN, Ordering::AcqRel) & POLLING == 0 {
            self.task_waker.wake();
        }
    }
}

/// Like [`std::future::poll_fn`], but a wake-up during `poll` calls it again.
pub(crate) async fn poll_until_idle<T>(mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    let wakeup = Arc::new(SelfWakeCoalescingWaker::default());
    let waker = Waker::from(Arc::clone(&wakeup));
    std::future::poll_fn(|cx| {
        wakeup.task_waker.register(cx.waker());
        for _ in 0..MAX_ROUNDS {
            wakeup.poll_state.swap(POLLING, Ordering::AcqRel);
            let polled = poll(&mut Context::from_waker(&waker));
            if wakeup.poll_state.swap(0, Ordering::AcqRel) & WOKEN == 0 || polled.is_ready() {
                return polled;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::pin::pin;

    use super::*;

    #[derive(Default)]
    struct WakeCounter(AtomicU8);

    impl Wake for WakeCounter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn no_wakeup_is_lost_and_few_reach_the_task() {
        let (self_wakes, polls, kept) = (Cell::new(0), Cell::new(0), RefCell::new(None));
        let mut future = pin!(poll_until_idle::<()>(|cx| {
            if polls.replace(polls.get() + 1) < self_wakes.get() {
                cx.waker().wake_by_ref();
            }
            kept.replace(Some(cx.waker().clone()));
            Poll::Pending
        }));
        let task = Arc::new(WakeCounter::default());
        let waker = Waker::from(Arc::clone(&task));
        let task_wakes = || task.0.swap(0, Ordering::Relaxed);
        for (wakes, expected) in [(0, (1, 0)), (2, (3, 0)), (100, (MAX_ROUNDS, 1))] {
            self_wakes.set(wakes);
            assert!(
                future
                    .as_mut()
                    .poll(&mut Context::from_waker(&waker))
                    .is_pending()
            );
            assert_eq!((polls.take(), task_wakes()), expected);
            kept.take().unwrap().wake();
            assert_eq!(task_wakes(), 1);
        }
    }
}
