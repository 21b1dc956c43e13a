//! What producers and consumers remember between their operations.

use std::collections::BTreeMap;

use broker_core::pop::handle::ReceiptHandle;

use super::model::{Decision, MessageNumber, Name};

/// The state that the producers keep between their operations.
#[derive(Default)]
pub(super) struct Producers {
    pub(super) sent: MessageNumber,
    /// The topic and the outcome of each local transaction.
    pub(super) transactions: BTreeMap<MessageNumber, (Name, Decision)>,
    /// Half messages that their producers have not committed or rolled back yet.
    pub(super) prepared: Vec<PreparedMessage>,
    /// The half messages for which a producer has sent a commit or a rollback. The broker's
    /// transaction checks refer to copies of half messages, and these copies are included.
    pub(super) decided: Vec<PreparedMessage>,
    /// Timer messages with their topics and recall handles.
    pub(super) recallable: Vec<(Name, MessageNumber, String)>,
}

#[derive(Clone, Copy)]
pub(super) struct PreparedMessage {
    pub(super) number: MessageNumber,
    pub(super) queue_offset: i64,
    pub(super) position: i64,
}

/// A message that a consumer has popped, and on which it holds a lease.
pub(super) struct PoppedMessage {
    pub(super) group: Name,
    pub(super) topic: Name,
    pub(super) number: MessageNumber,
    pub(super) handle: ReceiptHandle,
}
