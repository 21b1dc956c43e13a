//! The background service of the state log ([`broker_core::state_log`]). On a master it appends
//! state changes to the log; on other brokers it applies the changes that have been replicated. It
//! also writes Apache's JSON files, and expires lite topics.

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::service::{NextStep, Service, ServiceWakeupSignal};

use crate::retention::lite_expiry::LiteTopicExpiryScanner;

/// The interval between two steps of the state log service. A consumer offset may be lost if it was
/// committed less than this time before a crash or an election.
const TICK: Duration = Duration::from_millis(200);
/// The interval at which the stored consumer offsets are counted again. The number of offsets is
/// limited, and deleted offsets free up room only when they are recounted. The users' shares of all
/// tables are updated at the same time.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum average rate at which the consumer offset file is written. To stay below this rate,
/// a large file is written less often than `flushConsumerOffsetInterval` says. This is acceptable
/// because the log holds the offsets, and the file is needed only to switch back to Apache's
/// broker.
const EXPORT_BYTES_PER_SECOND: u64 = 8 * 1024;

/// Periodically appends or applies state changes, exports the JSON files and expires lite topics.
pub(crate) struct StateLogService {
    state: Arc<BrokerState>,
    expiry: LiteTopicExpiryScanner,
    /// When the JSON files were last exported, on the monotonic clock.
    config_json_exported_at: Duration,
    next_recount_at: Duration,
}

impl Service for StateLogService {
    fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        self.state.state_log.signal()
    }

    fn step(&mut self) -> NextStep {
        tick(&self.state);

        // Apply changes of users only after catching up with the log. An old record could otherwise
        // activate a password that a later record revokes.
        if !self.state.metadata_sync.is_initial_copy() {
            self.state.state_log.apply_users();
        }
        self.expiry.step(&self.state);

        let now = self.state.node.clock.monotonic();
        if now >= self.next_recount_at {
            self.next_recount_at = now + RECOUNT_INTERVAL;
            self.state.metadata.offsets.recount();
            self.state.release_metadata_shares();
        }
        if now >= self.config_json_exported_at + self.export_interval() {
            self.config_json_exported_at = now;
            export(&self.state);
        }

        NextStep::After(TICK)
    }

    fn finish(&mut self) {
        tick(&self.state);
        export(&self.state);
    }
}

impl StateLogService {
    pub(crate) fn new(state: &Arc<BrokerState>) -> Self {
        Self {
            state: Arc::clone(state),
            expiry: LiteTopicExpiryScanner::default(),
            config_json_exported_at: state.node.clock.monotonic(),
            next_recount_at: Duration::ZERO,
        }
    }

    fn export_interval(&self) -> Duration {
        let configured_ms = self.state.node.config().flush_consumer_offset_interval;
        let configured = Duration::from_millis(u64::try_from(configured_ms).unwrap_or(0));
        if !self.state.state_log.is_attached() {
            return configured;
        }
        let bytes = self.state.metadata.offsets.file_bytes() as u64;
        configured.max(Duration::from_secs(bytes / EXPORT_BYTES_PER_SECOND))
    }
}

/// Runs one step of the state log. A master appends its state changes to the log, and other brokers
/// apply the replicated changes.
pub(crate) fn tick(state: &BrokerState) {
    let state_log = &state.state_log;
    state_log.tick();

    // The store has a *lost-tail mark* if the end of its log may have been lost. Clear that mark
    // once it is no longer needed. A slave with a fixed role always keeps the mark, because at any
    // time it may lack the last messages of its master.
    if state_log.is_writer() || state.node.elects_master() {
        state_log.settle_lost_tail();
    }
}

/// Writes Apache's JSON files.
pub(crate) fn export(state: &BrokerState) {
    state
        .metadata
        .offsets
        .persist(&state.metadata.config_writer);
    state.schedule.persist_logged();
}
