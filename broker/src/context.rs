//! The context for requests that control a running part of the broker. Such requests need more than
//! [`BrokerState`].

use std::sync::{Arc, OnceLock};

use broker_core::BrokerState;
use broker_core::node::BrokerLifecyclePhase;
use remoting::http::HealthProbeFailure;
use remoting::{IgnoredNamespaceLog, SignInThrottle};

use crate::append::group_commit::GroupCommit;
use crate::connection_shares::ConnectionShares;
use crate::forward::GroupLinkPool;
use crate::pop::waiting_send_backs::WaitingSendBacks;
use crate::replication::dledger::service::DLedgerHandle;
use crate::replication::ha;
use crate::watchdog::EventLoopStall;

/// The running parts of the broker that requests may control or query.
pub(crate) struct BrokerContext {
    /// The state that all parts share.
    pub(crate) state: Arc<BrokerState>,
    /// The dledger group, if the broker is a member of one.
    pub(crate) dledger: OnceLock<DLedgerHandle>,
    pub(crate) group_commit: Arc<GroupCommit>,
    /// Slows down failed sign-ins. It is shared by all ports and both protocols.
    pub(crate) sign_in_throttle: Arc<SignInThrottle>,
    pub(crate) ignored_namespaces: Arc<IgnoredNamespaceLog>,
    pub(crate) waiting_send_backs: WaitingSendBacks,
    pub(crate) group_links: Arc<GroupLinkPool>,
    pub(crate) connection_shares: Arc<ConnectionShares>,
}

impl BrokerContext {
    pub(crate) fn new(state: &Arc<BrokerState>) -> Arc<Self> {
        let connection_shares = Arc::new(ConnectionShares::new(state));
        Arc::new(Self {
            state: Arc::clone(state),
            dledger: OnceLock::new(),
            group_commit: GroupCommit::new(state),
            sign_in_throttle: Arc::default(),
            ignored_namespaces: Arc::default(),
            waiting_send_backs: WaitingSendBacks::default(),
            group_links: GroupLinkPool::new(state, Arc::clone(&connection_shares)),
            connection_shares,
        })
    }

    pub(crate) fn separates_namespaces(&self) -> bool {
        self.state.node.settings.raw_config.enable_namespace_v2
    }

    /// The check for `/livez`. Returns an error with the reason if the broker needs a restart.
    pub(crate) fn live(&self) -> Result<(), HealthProbeFailure> {
        // Only a restart repairs a failed store, because the store is recovered from disk at
        // startup.
        let store = &self.state.store;
        if let Some(reason) = store.poisoned() {
            return Err(HealthProbeFailure::new(format!(
                "the store failed: {reason}"
            )));
        }

        if store.stall() == Some(store::LogStall::Deadlock) {
            return Err(HealthProbeFailure::new(store::LogStall::Deadlock));
        }

        // A stuck event loop calls for a restart, unless the disk hangs. A restart does not repair
        // a hanging disk, and the new process could not open its store. In addition, all brokers
        // that share a storage system would be restarted at once.
        match EventLoopStall::of(&self.state) {
            Some(stall) if stall.needs_restart() && store.stall().is_none() => {
                Err(HealthProbeFailure::new(stall))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the broker is ready to serve clients. The error says why it is not.
    pub(crate) fn ready(&self) -> Result<(), HealthProbeFailure> {
        let broker = &self.state;
        match broker.node.phase() {
            BrokerLifecyclePhase::Running => {}
            BrokerLifecyclePhase::Starting => {
                return Err(HealthProbeFailure::new("the store is being opened"));
            }
            _ => return Err(HealthProbeFailure::new("shutting down")),
        }

        broker.store.writable().map_err(HealthProbeFailure::new)?;
        if let Some(stall) = EventLoopStall::of(broker) {
            return Err(HealthProbeFailure::new(stall));
        }
        match self.dledger.get() {
            Some(group) => group.ready().map_err(HealthProbeFailure::new)?,
            None => ha::ready(broker).map_err(HealthProbeFailure::new)?,
        }

        // Clients can find the broker only if it is registered with at least one name server.
        let registration = broker.node.registrar.state();
        if registration.registered_servers() > 0 {
            return Ok(());
        }
        if broker.node.config().namesrv_addr.is_empty() {
            return Err(HealthProbeFailure::new(
                "namesrvAddr is empty, so no client can find this broker",
            ));
        }
        match registration.last_error() {
            Some(error) => Err(HealthProbeFailure::new(format!(
                "not registered with any name server: {error}"
            ))),
            None => Err(HealthProbeFailure::new(
                "not registered with any name server yet",
            )),
        }
    }
}
