//! The responses of `/livez`, `/readyz`, `/startupz` and `/metrics`. The server is
//! [`remoting::http`], which runs on its own thread.

mod lag;
mod metrics;
mod quotas;
mod upstream_metrics;

use std::sync::{Arc, OnceLock, Weak};

use broker_core::node::BrokerLifecyclePhase;
use remoting::http::HealthProbeFailure;
use runtime::sync::Mutex;

use crate::context::BrokerContext;

/// The state that the health probes report. It is created before the store is opened, and still
/// exists after the store is closed.
#[derive(Default)]
pub struct HealthProbeState {
    broker_context: OnceLock<Weak<BrokerContext>>,
    server: Mutex<Option<remoting::http::HealthServer>>,
}

impl HealthProbeState {
    pub(crate) fn keep(&self, server: Option<remoting::http::HealthServer>) {
        *self.server.lock() = server;
    }

    pub(crate) fn attach(&self, context: &Arc<BrokerContext>) {
        let _ = self.broker_context.set(Arc::downgrade(context));
    }

    pub(crate) fn stop(&self) {
        drop(self.server.lock().take());
    }

    fn context(&self) -> Option<Arc<BrokerContext>> {
        self.broker_context.get()?.upgrade()
    }
}

impl remoting::http::HealthCheck for HealthProbeState {
    fn live(&self) -> Result<(), HealthProbeFailure> {
        self.context().map_or(Ok(()), |context| context.live())
    }

    fn started(&self) -> Result<(), HealthProbeFailure> {
        match self.context() {
            Some(context) if context.state.node.phase() != BrokerLifecyclePhase::Starting => Ok(()),
            _ => Err(HealthProbeFailure::new("the store is being opened")),
        }
    }

    fn ready(&self) -> Result<(), HealthProbeFailure> {
        self.started()?;
        let Some(context) = self.context() else {
            return Err(HealthProbeFailure::new("stopped"));
        };
        context.ready()
    }

    fn metrics(&self) -> String {
        self.context()
            .map_or_else(|| "# EOF\n".to_owned(), |context| metrics::text(&context))
    }
}
