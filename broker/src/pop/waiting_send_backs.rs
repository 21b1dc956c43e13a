//! The send-backs that wait for their user's quota.
//!
//! A consumer may time out during that wait, and send the same message back again. The repetition
//! takes the place of the waiting request, so that the message is copied only once, and the response
//! goes to the request for which the consumer still waits.

use std::collections::HashMap;
use std::sync::Arc;

use protocol::RemotingCommand;
use runtime::sync::Mutex;

/// Two send-backs have the same key if one repeats the other.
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

/// The latest repetition of each waiting send-back. Clones refer to the same table.
#[derive(Clone, Default)]
pub(crate) struct WaitingSendBacks(Arc<Mutex<HashMap<SendBackKey, WaitingSendBack>>>);

impl WaitingSendBacks {
    /// Adds a send-back, and returns the one that it replaces. If it replaces none, the caller must
    /// wait for the quota, and then call [`Self::take`].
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
