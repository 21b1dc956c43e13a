//! The state of the requests that a broker forwards to the master of its group.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use runtime::sync::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::shared_limit::SharedLimit;

/// The time that the process needs after a freeze to read the requests that have queued up in its
/// sockets.
const BACKLOG_TIME: Duration = Duration::from_secs(1);

/// Tracks the forwarded requests of all clients.
#[derive(Debug, Default)]
pub struct RequestForwardingState {
    /// Counts the requests in flight: each [`ForwardedRequestGuard`] holds a clone.
    in_flight_counter: Arc<()>,
    activity: Mutex<ForwardingActivity>,
    is_closed: watch::Sender<bool>,
    has_no_successor_master: AtomicBool,
    /// Counts the connections to the master that this broker has opened to forward the requests of
    /// ordinary users.
    pub master_links: SharedLimit,
}

#[derive(Debug, Default)]
struct ForwardingActivity {
    last_request_at: Option<Instant>,
    /// If no tick happens before this deadline, the process is considered to have been frozen.
    process_pause_deadline: Option<Instant>,
    process_resumed_at: Option<Instant>,
    /// The term in which a leadership transfer began, and the deadline at which the transfer is
    /// abandoned.
    leader_transfer_deadline: Option<(u64, Instant)>,
}

/// Counts a forwarded request as in flight until the guard is dropped.
#[derive(Debug)]
pub struct ForwardedRequestGuard {
    _in_flight: Arc<()>,
}

impl RequestForwardingState {
    /// Records that a request is being forwarded.
    pub fn begin(&self, now: Instant) -> ForwardedRequestGuard {
        self.activity.lock().last_request_at = Some(now);
        ForwardedRequestGuard {
            _in_flight: Arc::clone(&self.in_flight_counter),
        }
    }

    /// Number of forwarded requests without a response.
    pub fn unanswered(&self) -> usize {
        Arc::strong_count(&self.in_flight_counter) - 1
    }

    /// Whether no request is in flight and none has been forwarded for `idle_time`.
    pub fn is_idle(&self, idle_time: Duration, now: Instant) -> bool {
        let last = self.activity.lock().last_request_at;
        self.unanswered() == 0 && last.is_none_or(|last| now >= last + idle_time)
    }

    /// Records that the process is running. If the next call comes more than `freeze_timeout`
    /// later, the process is considered to have been frozen in between.
    pub fn tick(&self, now: Instant, freeze_timeout: Duration) {
        let mut activity = self.activity.lock();
        let deadline = activity
            .process_pause_deadline
            .replace(now + freeze_timeout);
        if deadline.is_some_and(|deadline| now > deadline) {
            activity.process_resumed_at = Some(now);
        }
    }

    /// Whether a request that is read now may have been waiting in its socket while this process
    /// was frozen.
    pub fn was_frozen(&self, now: Instant) -> bool {
        let activity = self.activity.lock();
        let is_tick_overdue = activity
            .process_pause_deadline
            .is_some_and(|deadline| now > deadline);
        let has_just_resumed = activity
            .process_resumed_at
            .is_some_and(|resumed_at| now < resumed_at + BACKLOG_TIME);
        is_tick_overdue || has_just_resumed
    }

    /// Records that the leader of `term` has begun a leadership transfer. The leader first logs the
    /// latest consumer offsets, and then hands over.
    pub fn begin_transfer(&self, term: u64, deadline: Instant) {
        self.activity.lock().leader_transfer_deadline = Some((term, deadline));
    }

    /// Records that the leadership transfer ended before its deadline.
    pub fn end_transfer(&self) {
        self.activity.lock().leader_transfer_deadline = None;
    }

    /// Whether a leadership transfer is in progress in `term`. During a transfer, a newly committed
    /// consumer offset would not reach the next leader.
    pub fn is_transferring(&self, term: u64, now: Instant) -> bool {
        let transfer = self.activity.lock().leader_transfer_deadline;
        transfer.is_some_and(|(transfer_term, deadline)| transfer_term == term && now < deadline)
    }

    /// Records whether this broker, while shutting down, is still master because no other broker
    /// could take over.
    pub fn set_has_no_successor(&self, is_last: bool) {
        self.has_no_successor_master
            .store(is_last, Ordering::Release);
    }

    /// Whether this broker is shutting down and no other broker can take over as master. If so,
    /// requests need not wait for a new master.
    pub fn has_no_successor(&self) -> bool {
        self.has_no_successor_master.load(Ordering::Acquire)
    }

    /// Stops forwarding, because the broker is shutting down.
    pub fn close(&self) {
        self.is_closed.send_replace(true);
    }

    /// Whether [`Self::close`] was called.
    pub fn is_closed(&self) -> bool {
        *self.is_closed.borrow()
    }

    /// Waits for [`Self::close`].
    pub async fn closed(&self) {
        let _ = self.is_closed.subscribe().wait_for(|closed| *closed).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_freeze_is_noticed_before_and_after_the_next_tick() {
        let state = RequestForwardingState::default();
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        assert!(!state.was_frozen(at(60_000)), "nothing ticks");
        state.tick(at(0), Duration::from_secs(3));
        state.tick(at(2_000), Duration::from_secs(3));
        assert!(!state.was_frozen(at(2_500)));
        assert!(state.was_frozen(at(60_000)));
        state.tick(at(60_000), Duration::from_secs(3));
        assert!(state.was_frozen(at(60_900)));
        assert!(!state.was_frozen(at(61_000)));
    }

    #[test]
    fn forwarding_is_idle_only_some_time_after_all_requests_are_answered() {
        let state = RequestForwardingState::default();
        let start = Instant::now();
        let is_idle = |after| state.is_idle(Duration::from_secs(2), start + after);
        assert!(is_idle(Duration::ZERO));
        let request = state.begin(start);
        assert!(!is_idle(Duration::from_secs(10)));
        drop(request);
        assert!(!is_idle(Duration::from_secs(1)));
        assert!(is_idle(Duration::from_secs(2)));
    }
}
