//! What a member of a group knows about the requests that it forwards to its master.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use runtime::sync::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// Time in which a process that was frozen has read the requests that waited in its sockets.
const BACKLOG_TIME: Duration = Duration::from_secs(1);

/// Forwarded requests of all clients.
#[derive(Debug, Default)]
pub struct RequestForwardingState {
    /// Each request without a response has a clone.
    in_flight_counter: Arc<()>,
    activity: Mutex<ForwardingActivityAndDeadlines>,
    is_closed: watch::Sender<bool>,
    has_no_successor_master: AtomicBool,
}

#[derive(Debug, Default)]
struct ForwardingActivityAndDeadlines {
    last_request_at: Option<Instant>,
    /// Without a tick before this time, the process was frozen.
    process_pause_deadline: Option<Instant>,
    process_resumed_at: Option<Instant>,
    /// The term in which a leadership transfer has begun, and when that is given up.
    leader_transfer_deadline: Option<(u64, Instant)>,
}

/// Counts a forwarded request as unanswered until it is dropped.
#[derive(Debug)]
pub struct ForwardedRequestGuard {
    _in_flight: Arc<()>,
}

impl RequestForwardingState {
    /// Notes that a request is forwarded.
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

    /// Whether all requests are answered, and none was forwarded for this long.
    pub fn is_idle(&self, time: Duration, now: Instant) -> bool {
        let last = self.activity.lock().last_request_at;
        self.unanswered() == 0 && last.is_none_or(|last| now >= last + time)
    }

    /// Notes that the process runs. It counts as frozen if the next call comes after
    /// `freeze_timeout`.
    pub fn tick(&self, now: Instant, freeze_timeout: Duration) {
        let mut times = self.activity.lock();
        let deadline = times.process_pause_deadline.replace(now + freeze_timeout);
        if deadline.is_some_and(|deadline| now > deadline) {
            times.process_resumed_at = Some(now);
        }
    }

    /// Whether a request that is read now may have waited through a freeze of this process.
    pub fn was_frozen(&self, now: Instant) -> bool {
        let times = self.activity.lock();
        times
            .process_pause_deadline
            .is_some_and(|deadline| now > deadline)
            || times
                .process_resumed_at
                .is_some_and(|at| now < at + BACKLOG_TIME)
    }

    /// Notes that the leader of this term logs its last offsets, and then transfers its leadership.
    pub fn begin_transfer(&self, term: u64, deadline: Instant) {
        self.activity.lock().leader_transfer_deadline = Some((term, deadline));
    }

    /// Notes that the transfer is over before its deadline.
    pub fn end_transfer(&self) {
        self.activity.lock().leader_transfer_deadline = None;
    }

    /// Whether an offset that is committed now would not reach the next leader.
    pub fn is_transferring(&self, term: u64, now: Instant) -> bool {
        let transfer = self.activity.lock().leader_transfer_deadline;
        transfer.is_some_and(|(of, deadline)| of == term && now < deadline)
    }

    /// Notes whether this broker, which stops, is still master because nobody could take over.
    pub fn set_last_master(&self, is_last: bool) {
        self.has_no_successor_master
            .store(is_last, Ordering::Release);
    }

    /// Whether it is so. No request then needs to wait for a successor.
    pub fn is_last_master(&self) -> bool {
        self.has_no_successor_master.load(Ordering::Acquire)
    }

    /// Ends the forwarding, because the broker stops.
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
    fn a_request_counts_until_it_is_answered_and_some_time_has_passed() {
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
