//! The services that only one member of a group runs: the master, or the slave that acts for it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::delay::delivery::DueMessageDestination;
use broker_core::service::{NextStep, Service, ServiceMode, ServiceRunner, ServiceWakeupSignal};

use crate::pop::revive::PopReviveService;
use crate::transaction::transaction_check::TransactionCheckService;

/// Pause after a thread could not be started.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Starts and stops the master-only services together.
pub struct MasterOnlyServices {
    state: Arc<BrokerState>,
    pub(crate) delay_level_delivery: ServiceRunner,
    pub(crate) transaction_check: ServiceRunner,
    pub(crate) pop_revive: ServiceRunner,
}

impl MasterOnlyServices {
    pub(crate) fn new(state: &Arc<BrokerState>, mode: &ServiceMode) -> Self {
        let runner = |name| ServiceRunner::new(name, mode.clone());
        Self {
            state: Arc::clone(state),
            delay_level_delivery: runner("delay-levels"),
            transaction_check: runner("transactions"),
            pop_revive: runner("leases"),
        }
    }

    /// Starts the services that are not running yet. Messages that are due go to `destination`.
    ///
    /// # Errors
    ///
    /// If a thread cannot be started.
    pub fn start(&self, destination: &DueMessageDestination) -> io::Result<()> {
        let state = &self.state;
        self.delay_level_delivery
            .start(state.schedule.service(destination.clone()))?;
        state.timers.deliver_to(destination.clone());
        self.transaction_check
            .start(TransactionCheckService::new(state).service(destination.clone()))?;
        match destination {
            DueMessageDestination::OwnLog => self
                .pop_revive
                .start(PopReviveService::new(state).service()),
            // A slave cannot store leases, so popped messages wait for the master.
            DueMessageDestination::OtherMasters(_) => Ok(()),
        }
    }

    /// Stops all services. Blocks until their deliveries have ended.
    pub fn stop(&self) {
        self.delay_level_delivery.stop();
        self.state.timers.end_delivery();
        self.transaction_check.stop();
        self.pop_revive.stop();
    }
}

/// Runs the master-only services while the broker is master. It is a service of its own, because
/// stopping them blocks and a role change must not block.
pub(crate) struct MasterServiceSupervisor {
    services: Arc<MasterOnlyServices>,
    has_started_services: bool,
}

impl MasterServiceSupervisor {
    pub(crate) fn new(services: &Arc<MasterOnlyServices>) -> Self {
        Self {
            services: Arc::clone(services),
            has_started_services: false,
        }
    }
}

impl Service for MasterServiceSupervisor {
    fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        self.services.state.node.role.signal()
    }

    fn step(&mut self) -> NextStep {
        if !self.services.state.node.is_master() {
            self.finish();
            return NextStep::Idle;
        }

        self.has_started_services = true;
        match self.services.start(&DueMessageDestination::OwnLog) {
            Ok(()) => NextStep::Idle,
            Err(error) => {
                tracing::error!(%error, "cannot start a service of the master, such as the delivery of delayed messages; will try again");
                NextStep::Retry(RETRY_AFTER)
            }
        }
    }

    fn finish(&mut self) {
        if self.has_started_services {
            self.has_started_services = false;
            self.services.stop();
        }
    }
}
