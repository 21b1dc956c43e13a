//! The table of *send-backs* that wait for their user's quota. A send-back is the request with
//! which a consumer returns a message that it has failed to consume.
//!
//! A consumer may time out during that wait, and send the same message back again. The new request
//! then replaces the waiting one. So the message is copied only once, and the response goes to the
//! request that the consumer is still waiting for.

use std::collections::HashMap;
use std::sync::Arc;

use protocol::RemotingCommand;
use runtime::sync::Mutex;

/// Identifies a send-back. A repeated request has the same key as the original request.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct SendBackKey {
    connection_id: u64,
    user: Option<Arc<str>>,
    fields: [Option<String>; 3],
}

impl SendBackKey {
    pub(crate) fn new(
        connection_id: u64,
        user: Option<&Arc<str>>,
        request: &RemotingCommand,
    ) -> Self {
        let field = |name| request.ext(name).map(str::to_owned);
        Self {
            connection_id,
            user: user.cloned(),
            fields: ["group", "offset", "delayLevel"].map(field),
        }
    }
}

/// The two ways in which a waiting send-back can end.
pub(crate) struct WaitingSendBack {
    /// Stores the copy and responds. Blocks.
    pub(crate) serve: Box<dyn FnOnce() + Send>,
    /// Refuses the request, so that the consumer keeps the message.
    pub(crate) refuse: Box<dyn FnOnce() + Send>,
}

/// The waiting send-backs. If a request was repeated, the table holds only the latest one. Clones
/// refer to the same table.
#[derive(Clone, Default)]
pub(crate) struct WaitingSendBacks(Arc<Mutex<HashMap<SendBackKey, WaitingSendBack>>>);

impl WaitingSendBacks {
    /// Adds a send-back, and returns the earlier request with the same key, if any. If the result
    /// is `None`, the caller must wait for the quota, and then call [`Self::take`].
    pub(crate) fn insert(
        &self,
        key: SendBackKey,
        send_back: WaitingSendBack,
    ) -> Option<WaitingSendBack> {
        self.0.lock().insert(key, send_back)
    }

    /// Removes and returns the latest send-back with this key.
    pub(crate) fn take(&self, key: &SendBackKey) -> Option<WaitingSendBack> {
        self.0.lock().remove(key)
    }
}
