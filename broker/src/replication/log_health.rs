//! Detects a commit log that no longer accepts appends, so that its broker does not remain master.

use std::time::Duration;

use broker_core::node::settings::BrokerSettings;
use store::MessageStore;
use tokio::time::Instant;

/// How long a background flush may take after it is due. A slow disk may need a long time to flush
/// its backlog.
const FLUSH_STALL: Duration = Duration::from_secs(30);

/// State of the log at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitLogHealthSample {
    /// False while the disk is full, reports errors, or hangs (see [`crate::watchdog`]).
    pub(crate) writable: bool,
    pub(crate) written_offset: u64,
    pub(crate) flushed_offset: u64,
}

impl CommitLogHealthSample {
    pub(crate) fn of(store: &MessageStore) -> Self {
        Self {
            writable: store.writable().is_ok(),
            written_offset: store.written_offset(),
            flushed_offset: store.flushed_offset(),
        }
    }
}

/// Tracks whether the log accepts appends, and for how long its flush has been stuck.
pub(crate) struct CommitLogHealthMonitor {
    /// The longest time until written data is flushed.
    max_flush_delay: Duration,
    flushed_offset: u64,
    /// The last time at which the flushed offset advanced, or at which there was nothing to flush.
    flushed_at: Instant,
}

impl CommitLogHealthMonitor {
    pub(crate) fn new(settings: &BrokerSettings, now: Instant) -> Self {
        let thorough = settings.raw_config.flush_commit_log_thorough_interval;
        Self {
            max_flush_delay: Duration::from_millis(u64::try_from(thorough).unwrap_or(0)),
            flushed_offset: 0,
            flushed_at: now,
        }
    }

    /// Whether the log accepts appends. Returns false if the store is not writable. Also returns
    /// false if a background flush hangs, because the log will then soon reject all appends.
    pub(crate) fn accepts_appends(&mut self, log: CommitLogHealthSample, now: Instant) -> bool {
        if log.flushed_offset >= log.written_offset || log.flushed_offset != self.flushed_offset {
            self.flushed_offset = log.flushed_offset;
            self.flushed_at = now;
        }

        let is_flush_stuck = now - self.flushed_at >= self.max_flush_delay + FLUSH_STALL;
        log.writable && !is_flush_stuck
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUE: Duration = Duration::from_secs(10);
    const SECOND: Duration = Duration::from_secs(1);

    fn monitor(now: Instant) -> CommitLogHealthMonitor {
        let config = config::broker::BrokerConfig {
            broker_ip1: "127.0.0.1".to_owned(),
            ..Default::default()
        };
        CommitLogHealthMonitor::new(&BrokerSettings::new(config).unwrap(), now)
    }

    fn log(written_offset: u64, flushed_offset: u64) -> CommitLogHealthSample {
        CommitLogHealthSample {
            writable: true,
            written_offset,
            flushed_offset,
        }
    }

    #[test]
    fn an_unwritable_log_is_unhealthy_at_once() {
        let now = Instant::now();
        let mut room = monitor(now);
        let full = CommitLogHealthSample {
            writable: false,
            ..log(9, 9)
        };
        assert!(!room.accepts_appends(full, now));
        assert!(room.accepts_appends(log(9, 9), now));
    }

    #[test]
    fn a_hanging_background_flush_eventually_makes_the_log_unhealthy() {
        let now = Instant::now();
        let mut room = monitor(now);
        let late = DUE + FLUSH_STALL;
        assert!(
            room.accepts_appends(log(9, 9), now + 5 * late),
            "nothing to flush"
        );
        let now = now + 5 * late;
        assert!(room.accepts_appends(log(20, 9), now + late - SECOND));
        assert!(!room.accepts_appends(log(20, 9), now + late));
        assert!(
            room.accepts_appends(log(30, 15), now + late),
            "slow, but it goes on"
        );
        assert!(room.accepts_appends(log(30, 15), now + 2 * late - SECOND));
    }
}
