//! The thread of the state log: on a master it appends what has changed, on all others it applies
//! what has arrived ([`broker_core::state_log`]). It also writes Apache's JSON files, and lets
//! lite topics expire.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_core::BrokerState;

use crate::retention::lite_expiry::LiteTopicExpiry;
use crate::worker::ServiceThread;

/// Offsets that were committed within this time before a crash or an election may be lost.
const TICK: Duration = Duration::from_millis(200);
/// While the log has the offsets, only Apache's broker needs their file. A large one is then
/// written less often than `flushConsumerOffsetInterval` says, so that it costs at most this.
const EXPORT_BYTES_PER_SECOND: u64 = 8 * 1024;

/// See the description of this file.
pub(crate) struct StateLogService {
    state: Arc<BrokerState>,
    worker: ServiceThread,
}

impl StateLogService {
    pub(crate) fn new(state: &Arc<BrokerState>) -> Self {
        Self {
            state: Arc::clone(state),
            worker: ServiceThread::new("state-log"),
        }
    }

    pub(crate) fn start(self: &Arc<Self>) -> io::Result<()> {
        let service = Arc::clone(self);
        self.worker.start(move || service.run())
    }

    /// Ends the thread, and appends or applies the last changes.
    pub(crate) fn stop(&self) {
        self.worker.stop(|| {});
        self.state.state_log.tick();
        self.export();
    }

    fn run(&self) {
        let mut exported = Instant::now();
        let mut expiry = LiteTopicExpiry::default();
        while !self.worker.is_stopped() {
            self.state.state_log.tick();
            expiry.step(&self.state);
            if exported.elapsed() >= self.export_interval() {
                exported = Instant::now();
                self.export();
            }
            std::thread::park_timeout(TICK);
        }
    }

    fn export_interval(&self) -> Duration {
        let configured = self.state.node.config().flush_consumer_offset_interval;
        let configured = Duration::from_millis(u64::try_from(configured).unwrap_or(0));
        if !self.state.state_log.is_attached() {
            return configured;
        }
        let bytes = self.state.metadata.offsets.file_bytes() as u64;
        configured.max(Duration::from_secs(bytes / EXPORT_BYTES_PER_SECOND))
    }

    /// Writes Apache's JSON files.
    pub(crate) fn export(&self) {
        let metadata = &self.state.metadata;
        metadata.offsets.persist(&metadata.config_writer);
        self.state.schedule.persist_logged();
    }
}
