//! What a request gets that commands a running part of the broker, in addition to [`BrokerState`].

use std::sync::{Arc, OnceLock};

use crate::BrokerState;
use crate::dledger::service::DLedgerHandle;
use crate::http::ProbeState;

/// The running parts that requests may command or ask.
pub(crate) struct AdminContext {
    /// The state that all parts share.
    pub(crate) state: Arc<BrokerState>,
    /// The dledger group, if the broker is a member of one.
    pub(crate) group: OnceLock<DLedgerHandle>,
    /// The responses of the probes.
    pub(crate) status: Arc<ProbeState>,
}
