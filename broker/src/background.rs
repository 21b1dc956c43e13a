//! Starts and stops a broker's background services. Production and the simulation share this code.

use std::io;
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::service::{ServiceMode, ServiceRunner};

use crate::master_services::{MasterOnlyServices, MasterServiceSupervisor};
use crate::replication::acting_master::SlaveActingMasterService;
use crate::retention::compaction::CompactionService;
use crate::state_log::StateLogService;
use crate::watchdog::{StallReporter, Watchdog};

pub(crate) struct BackgroundServices {
    state: Arc<BrokerState>,
    pub(crate) master_only: Arc<MasterOnlyServices>,
    pub(crate) master_service_supervisor: ServiceRunner,
    acting_master: ServiceRunner,
    pub(crate) compaction: ServiceRunner,
    pub(crate) timer_message_delivery: ServiceRunner,
    state_log: ServiceRunner,
    watchdog: ServiceRunner,
    stall_reporter: ServiceRunner,
}

impl BackgroundServices {
    /// Creates the background services without starting them. In a simulation, the store has no
    /// threads, and the services then run without threads too.
    pub(crate) fn new(state: &Arc<BrokerState>) -> Self {
        let executor = if state.store.config().spawns_background_threads {
            ServiceMode::Threads(Arc::clone(&state.node.clock))
        } else {
            ServiceMode::Manual
        };
        let runner = |name| ServiceRunner::new(name, executor.clone());
        Self {
            state: Arc::clone(state),
            master_only: Arc::new(MasterOnlyServices::new(state, &executor)),
            master_service_supervisor: runner("supervisor"),
            acting_master: runner("acting-master"),
            compaction: runner("compaction"),
            timer_message_delivery: runner("timers"),
            state_log: runner("state-log"),
            watchdog: runner("watchdog"),
            stall_reporter: runner("stall-reporter"),
        }
    }

    pub(crate) fn start(&self, compaction: &Arc<CompactionService>) -> io::Result<()> {
        let state = &self.state;
        self.watchdog.start(Watchdog::new(state))?;
        self.stall_reporter.start(StallReporter::new(state))?;
        self.compaction.start(compaction.service())?;
        if state.timers.settings().enabled {
            self.timer_message_delivery.start(state.timers.service())?;
        }
        self.master_service_supervisor
            .start(MasterServiceSupervisor::new(&self.master_only))?;
        if let Some(acting_master) = SlaveActingMasterService::of_slave(state, &self.master_only) {
            self.acting_master.start(acting_master)?;
        }
        self.state_log.start(StateLogService::new(state))
    }

    /// Stops the services that append messages to the log. Blocks.
    pub(crate) fn stop_appending(&self) {
        self.acting_master.stop();
        self.master_service_supervisor.stop();
        self.compaction.stop();
        self.timer_message_delivery.stop();
    }

    /// Stops all services. Blocks.
    ///
    /// `stop_replication` is called before the state log service stops. This order lets the state
    /// log service apply every replicated record in its last step.
    pub(crate) fn stop(&self, stop_replication: impl FnOnce()) {
        self.stop_appending();
        // Save the delivery offsets of delayed messages again. If this broker was a master, its
        // last batch of delivered messages may have been confirmed only after the delivery services
        // had stopped.
        self.state.schedule.persist();
        stop_replication();
        self.state_log.stop();
        self.stall_reporter.stop();
        self.watchdog.stop();
    }
}
