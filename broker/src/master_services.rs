//! The work that only one member of a group does: the master, or the slave that acts for it. Each
//! kind has a thread of its own.

use std::io;
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::delay::delivery::DueMessageDestination;
use broker_core::delay::schedule::ScheduleMessageService;
use broker_core::delay::timers::TimerMessageService;

use crate::pop::revive::PopReviveService;
use crate::transaction::transaction_check::TransactionCheckService;

/// One kind of this work. Its methods must not have names that the services have, too.
trait MasterOnlyService: Send + Sync {
    /// Starts the work, if it is not running yet. Messages that are due go to the target.
    fn activate(&self, target: DueMessageDestination) -> io::Result<()>;
    /// Stops the work and waits for its end.
    fn deactivate(&self);
}

impl MasterOnlyService for Arc<ScheduleMessageService> {
    fn activate(&self, target: DueMessageDestination) -> io::Result<()> {
        ScheduleMessageService::start(self, target)
    }

    fn deactivate(&self) {
        ScheduleMessageService::stop(self);
    }
}

impl MasterOnlyService for Arc<TimerMessageService> {
    fn activate(&self, target: DueMessageDestination) -> io::Result<()> {
        self.deliver_to(target);
        Ok(())
    }

    fn deactivate(&self) {
        self.end_delivery();
    }
}

impl MasterOnlyService for Arc<TransactionCheckService> {
    fn activate(&self, target: DueMessageDestination) -> io::Result<()> {
        TransactionCheckService::start(self, target)
    }

    fn deactivate(&self) {
        TransactionCheckService::stop(self);
    }
}

impl MasterOnlyService for Arc<PopReviveService> {
    fn activate(&self, target: DueMessageDestination) -> io::Result<()> {
        PopReviveService::start(self, &target)
    }

    fn deactivate(&self) {
        PopReviveService::stop(self);
    }
}

/// All of this work.
#[derive(Clone)]
pub(crate) struct MasterOnlyServices(Arc<[Box<dyn MasterOnlyService>]>);

impl MasterOnlyServices {
    pub(crate) fn new(state: &Arc<BrokerState>) -> Self {
        Self(Arc::new([
            Box::new(Arc::clone(&state.schedule)),
            Box::new(Arc::clone(&state.timers)),
            Box::new(Arc::new(TransactionCheckService::new(state))),
            Box::new(Arc::new(PopReviveService::new(state))),
        ]))
    }

    /// Starts what is not running yet.
    pub(crate) fn start(&self, target: &DueMessageDestination) -> io::Result<()> {
        self.0
            .iter()
            .try_for_each(|service| service.activate(target.clone()))
    }

    /// Stops everything and waits for the end.
    pub(crate) fn stop(&self) {
        self.0.iter().for_each(|service| service.deactivate());
    }
}
