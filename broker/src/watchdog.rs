//! Detects a disk that hangs and an event loop that is stuck.
//!
//! The watchdog has its own thread, because a hanging disk may block any other thread. It never
//! uses the disk, and it never logs, because the log's file or pipe may hang too. It measures time
//! by counting its own checks. So a process that was paused, or a machine that was suspended, does
//! not mistake the lost time for a stall.
//!
//! While the log is stalled, the store refuses appends. As with a full disk, the broker is then not
//! ready, and an elected master hands over its role. A master with a fixed role registers its
//! topics as read-only instead.

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::service::{NextStep, Service, ServiceWakeupSignal};
use broker_raft::member::stall_timeout;
use store::{FlushDiskType, LogProgress, LogStall};

/// The interval of the watchdog's checks. Each check also wakes another worker of the event loop.
/// So if one worker hangs in a disk write, the other connections are blocked for at most this long.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum time without progress after which a log counts as stalled, even if the election
/// timeout is short. Producers wait this long by default, so a disk that responds within this time
/// still serves them.
const MIN_STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for writing queue and index entries. A healthy disk may need seconds for one batch,
/// because producers choose how many keys their messages have.
const DISPATCH_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A log counts as deadlocked if it has been stalled for this long while the disk was idle.
const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// A broker whose event loop has been stuck for this long is not ready, and must not be master.
const EVENT_LOOP_STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A broker whose event loop has been stuck for this long is not expected to recover by itself.
const EVENT_LOOP_DEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// A stall of the threads that serve connections. Holds how long they have been stuck.
#[derive(Debug, thiserror::Error)]
#[error("no request has been handled for {} s: all worker threads are stuck", .0.as_secs())]
pub(crate) struct EventLoopStall(Duration);

impl EventLoopStall {
    /// Returns the stall of the broker's event loop, or `None` if the loop is running.
    pub(crate) fn of(broker: &BrokerState) -> Option<Self> {
        let duration = CHECK_INTERVAL * broker.event_loop.unanswered_reliefs();
        (duration >= EVENT_LOOP_STALL_TIMEOUT).then_some(Self(duration))
    }

    /// Whether the stall has lasted so long that the broker should be restarted.
    pub(crate) fn needs_restart(&self) -> bool {
        self.0 >= EVENT_LOOP_DEAD_TIMEOUT
    }
}

/// Decides whether the log and the event loop are stalled.
pub(crate) struct Watchdog {
    broker: Arc<BrokerState>,
    signal: Arc<ServiceWakeupSignal>,
    detector: LogStallDetector,
}

impl Watchdog {
    pub(crate) fn new(broker: &Arc<BrokerState>) -> Self {
        Self {
            broker: Arc::clone(broker),
            signal: Arc::default(),
            detector: LogStallDetector::default(),
        }
    }
}

impl Service for Watchdog {
    fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        &self.signal
    }

    fn step(&mut self) -> NextStep {
        let broker = &self.broker;
        broker.event_loop.relieve();

        let timeouts = StallTimeouts::of(broker);
        let stall = self.detector.check(broker.store.log_progress(), timeouts);
        broker.store.set_stall(stall);
        NextStep::After(CHECK_INTERVAL)
    }
}

/// Logs the stalls that the [`Watchdog`] finds, and triggers an update of the routes. Both can
/// block, so this service has its own thread.
pub(crate) struct StallReporter {
    broker: Arc<BrokerState>,
    signal: Arc<ServiceWakeupSignal>,
    log_stall: Option<LogStall>,
    is_event_loop_stalled: bool,
}

impl StallReporter {
    pub(crate) fn new(broker: &Arc<BrokerState>) -> Self {
        Self {
            broker: Arc::clone(broker),
            signal: Arc::default(),
            log_stall: None,
            is_event_loop_stalled: false,
        }
    }

    fn report_log_stall(&mut self) {
        let stall = self.broker.store.stall();
        let previous_stall = std::mem::replace(&mut self.log_stall, stall);
        if stall == previous_stall {
            return;
        }

        if stall.is_some() != previous_stall.is_some() && has_fixed_master_role(&self.broker) {
            // Name servers update their routes only for a new version of the topics.
            self.broker.metadata.topics.advance_version();
        }
        match stall {
            Some(reason) => tracing::error!(%reason, "writes are refused"),
            None => tracing::info!("the disk responds again"),
        }
    }

    fn report_event_loop_stall(&mut self) {
        let stall = EventLoopStall::of(&self.broker);
        match (&stall, self.is_event_loop_stalled) {
            (Some(stall), false) => tracing::error!("{stall}"),
            (None, true) => tracing::info!("requests are handled again"),
            _ => {}
        }
        self.is_event_loop_stalled = stall.is_some();
    }
}

impl Service for StallReporter {
    fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        &self.signal
    }

    fn step(&mut self) -> NextStep {
        self.report_log_stall();
        self.report_event_loop_stall();
        NextStep::After(CHECK_INTERVAL)
    }
}

/// Whether the routes must show this broker's topics as read-only, so that producers choose other
/// broker groups. An elected master is replaced instead, and its group stays writable.
pub(crate) fn must_turn_producers_away(broker: &BrokerState) -> bool {
    has_fixed_master_role(broker) && broker.store.stall().is_some()
}

fn has_fixed_master_role(broker: &BrokerState) -> bool {
    broker.node.is_master() && !broker.node.elects_master()
}

/// How long the log may make no progress before it counts as stalled.
#[derive(Clone, Copy)]
struct StallTimeouts {
    /// The timeout for a write, and for a backlog that makes the log reject all appends.
    write: Duration,
    /// The timeout for one sync. It is `None` if producers do not wait for syncs.
    sync: Option<Duration>,
}

impl StallTimeouts {
    fn of(broker: &BrokerState) -> Self {
        let election_timeout = broker.node.settings.election_timeout.duration();
        let write = stall_timeout(election_timeout).max(MIN_STALL_TIMEOUT);

        let flush_timeout_ms = broker.node.config().sync_flush_timeout.unsigned_abs();
        let flush_timeout = Duration::from_millis(flush_timeout_ms.into());
        let waits_for_syncs = broker.store.config().flush == FlushDiskType::SyncFlush;
        Self {
            write,
            sync: waits_for_syncs.then(|| flush_timeout.max(write)),
        }
    }
}

/// Decides from samples of the log's progress whether the log is stalled.
#[derive(Default)]
struct LogStallDetector {
    previous: LogProgress,
    write_wait: Duration,
    sync_wait: Duration,
    dispatch_wait: Duration,
    time_at_limit: Duration,
    /// How long a write or sync has been stalled while no disk operation was hanging.
    unexplained_wait: Duration,
}

impl LogStallDetector {
    /// Adds a sample of the log's progress, and returns the current stall, if any. The sample must
    /// be taken [`CHECK_INTERVAL`] after the previous one.
    fn check(&mut self, current: LogProgress, timeouts: StallTimeouts) -> Option<LogStall> {
        let previous = std::mem::replace(&mut self.previous, current);
        let is_stuck = |before: Option<u64>, now: Option<u64>| now.is_some() && now == before;

        // Find out what has made no progress since the previous sample.
        let is_write_stuck = is_stuck(previous.pending_write, current.pending_write);
        let is_sync_stuck = is_stuck(previous.pending_sync, current.pending_sync);
        let is_dispatch_stuck = current.pending_dispatch.is_some()
            && current.pending_dispatch >= previous.pending_dispatch;
        let is_still_at_limit = previous.is_at_limit && current.is_at_limit;

        extend_or_reset(&mut self.write_wait, is_write_stuck);
        extend_or_reset(&mut self.sync_wait, is_sync_stuck);
        extend_or_reset(&mut self.dispatch_wait, is_dispatch_stuck);
        extend_or_reset(&mut self.time_at_limit, is_still_at_limit);

        let is_write_stalled = self.write_wait >= timeouts.write;
        let is_sync_stalled = timeouts
            .sync
            .is_some_and(|timeout| self.sync_wait >= timeout);

        // A stall that the disk does not explain points to a deadlock. The disk counts as a
        // possible cause only if it is busy in both samples. If it is busy in only one sample, that
        // was background work, not a hanging operation.
        let may_disk_hang = previous.is_disk_busy && current.is_disk_busy;
        extend_or_reset(
            &mut self.unexplained_wait,
            (is_write_stalled || is_sync_stalled) && !may_disk_hang,
        );

        if self.unexplained_wait >= DEADLOCK_TIMEOUT {
            Some(LogStall::Deadlock)
        } else if is_write_stalled {
            Some(LogStall::Write)
        } else if is_sync_stalled {
            Some(LogStall::Sync)
        } else if self.time_at_limit >= timeouts.write
            || self.dispatch_wait >= DISPATCH_STALL_TIMEOUT
        {
            Some(LogStall::Backlog)
        } else {
            None
        }
    }
}

/// Adds one [`CHECK_INTERVAL`] to `wait` if the wait continues, and otherwise resets it to zero.
fn extend_or_reset(wait: &mut Duration, is_waiting: bool) {
    *wait = if is_waiting {
        *wait + CHECK_INTERVAL
    } else {
        Duration::ZERO
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC_FLUSH: StallTimeouts = StallTimeouts {
        write: Duration::from_secs(3),
        sync: Some(Duration::from_secs(5)),
    };
    const ASYNC_FLUSH: StallTimeouts = StallTimeouts {
        sync: None,
        ..SYNC_FLUSH
    };

    fn writing(offset: u64) -> LogProgress {
        LogProgress {
            pending_write: Some(offset),
            ..LogProgress::default()
        }
    }

    fn syncing(count: u64) -> LogProgress {
        LogProgress {
            pending_sync: Some(count),
            ..LogProgress::default()
        }
    }

    fn at_limit(_: u64) -> LogProgress {
        LogProgress {
            is_at_limit: true,
            ..LogProgress::default()
        }
    }

    /// Returns the first stall within 200 checks, and the number of checks before it.
    fn first_stall(
        timeouts: StallTimeouts,
        sample: impl Fn(u64) -> LogProgress,
    ) -> Option<(u64, LogStall)> {
        let mut detector = LogStallDetector::default();
        let stall = (0..200).find_map(|n| Some((n, detector.check(sample(n), timeouts)?)));
        assert_eq!(detector.check(LogProgress::default(), timeouts), None);
        stall
    }

    #[test]
    fn a_log_without_progress_is_stalled_after_its_timeout() {
        assert_eq!(
            first_stall(ASYNC_FLUSH, |_| writing(7)),
            Some((12, LogStall::Write))
        );
        assert_eq!(
            first_stall(SYNC_FLUSH, |_| syncing(7)),
            Some((20, LogStall::Sync))
        );
        assert_eq!(
            first_stall(ASYNC_FLUSH, at_limit),
            Some((12, LogStall::Backlog))
        );
    }

    #[test]
    fn a_slow_or_idle_log_is_not_stalled() {
        assert_eq!(first_stall(SYNC_FLUSH, |n| writing(n / 12)), None);
        assert_eq!(first_stall(SYNC_FLUSH, |n| syncing(n / 20)), None);
        assert_eq!(first_stall(SYNC_FLUSH, |_| LogProgress::default()), None);

        let often_at_limit = |n| LogProgress {
            is_at_limit: n % 12 > 0,
            ..LogProgress::default()
        };
        assert_eq!(first_stall(SYNC_FLUSH, often_at_limit), None);
    }

    #[test]
    fn waiting_queue_entries_are_a_stall_only_if_none_is_written_for_long() {
        let dispatching = |entry_count: u64| LogProgress {
            pending_dispatch: Some(entry_count as usize),
            ..LogProgress::default()
        };
        assert_eq!(first_stall(ASYNC_FLUSH, |n| dispatching(n % 100)), None);
        assert_eq!(
            first_stall(ASYNC_FLUSH, |_| dispatching(7)),
            Some((119, LogStall::Backlog))
        );
    }

    #[test]
    fn a_hanging_sync_is_no_stall_while_no_producer_waits_for_it() {
        assert_eq!(first_stall(ASYNC_FLUSH, |_| syncing(7)), None);
    }
}
