//! The services that run on only one member of a broker group. That member is the master, or a
//! slave that acts as the master.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::delay::delivery::DueMessageDestination;
use broker_core::service::{NextStep, Service, ServiceMode, ServiceRunner, ServiceWakeupSignal};

use crate::pop::revive::PopReviveService;
use crate::transaction::transaction_check::TransactionCheckService;

/// The pause before the next attempt when a service's thread could not be started.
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

    /// Starts the services that are not running yet. When a message becomes due, the services
    /// deliver it to `destination`.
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
            // Do not start the pop revive service on a slave, because a slave cannot store leases.
            // Popped messages are redelivered only when the master is back.
            DueMessageDestination::OtherMasters(_) => Ok(()),
        }
    }

    /// Stops all services. Blocks until the message deliveries in progress have ended.
    pub fn stop(&self) {
        self.delay_level_delivery.stop();
        self.state.timers.end_delivery();
        self.transaction_check.stop();
        self.pop_revive.stop();
    }
}

/// Runs the master-only services while the broker is master. Stopping these services blocks, and a
/// role change must not block. So the role change leaves the stopping to this supervisor, which
/// runs as a separate service.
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
