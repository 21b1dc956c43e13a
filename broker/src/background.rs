//! The list of a broker's background services, for production and for the simulation.

use std::io;
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::service::{ServiceExecutionMode, ServiceRunner};

use crate::master_services::{MasterServiceSupervisor, MasterServices};
use crate::replication::acting_master::ActingMaster;
use crate::retention::compaction::CompactionService;
use crate::state_log::StateLogService;

pub(crate) struct BackgroundServices {
    state: Arc<BrokerState>,
    pub(crate) master: Arc<MasterServices>,
    pub(crate) supervisor: ServiceRunner,
    acting_master: ServiceRunner,
    pub(crate) compaction: ServiceRunner,
    pub(crate) timers: ServiceRunner,
    state_log: ServiceRunner,
}

impl BackgroundServices {
    /// A broker whose store has no threads is simulated, and its services have none either.
    pub(crate) fn new(state: &Arc<BrokerState>) -> Self {
        let executor = if state.store.config().background_threads {
            ServiceExecutionMode::Threads(Arc::clone(&state.node.clock))
        } else {
            ServiceExecutionMode::Manual
        };
        let runner = |name| ServiceRunner::new(name, executor.clone());
        Self {
            state: Arc::clone(state),
            master: Arc::new(MasterServices::new(state, &executor)),
            supervisor: runner("supervisor"),
            acting_master: runner("acting-master"),
            compaction: runner("compaction"),
            timers: runner("timers"),
            state_log: runner("state-log"),
        }
    }

    pub(crate) fn start(&self, compaction: &Arc<CompactionService>) -> io::Result<()> {
        let state = &self.state;
        self.compaction.start(compaction.service())?;
        if state.timers.settings().enabled {
            self.timers.start(state.timers.service())?;
        }
        self.supervisor
            .start(MasterServiceSupervisor::new(&self.master))?;
        if let Some(acting_master) = ActingMaster::of_slave(state, &self.master) {
            self.acting_master.start(acting_master)?;
        }
        self.state_log.start(StateLogService::new(state))
    }

    /// Stops all services. `stop_replication` is called before the last step of the state log,
    /// which then applies everything that has arrived. Blocks.
    pub(crate) fn stop(&self, stop_replication: impl FnOnce()) {
        self.acting_master.stop();
        self.supervisor.stop();
        // The last batch of a former master was confirmed after its services had stopped.
        self.state.schedule.persist();
        self.compaction.stop();
        self.timers.stop();
        stop_replication();
        self.state_log.stop();
    }
}
