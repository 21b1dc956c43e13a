//! Limits the light queues of one batch.
//!
//! A batch is appended without yielding to other tasks. Each of its light queues may have to be
//! created, and gets an entry for each message. Without a limit, a short request could therefore
//! occupy the event loop for a long time.

use std::collections::BTreeSet;

use protocol::response_code;

use crate::request_error::RequestError;

/// The maximum number of different light queues in one batch. A single message cannot list more
/// queues than this.
const MAX_QUEUES: usize = 4_096;
/// The maximum number of entries that one batch adds to all its light queues together.
const MAX_ENTRIES: usize = 16_384;

/// Counts the light queues, including those of lite topics, that the messages of a batch enter.
#[derive(Default)]
pub(crate) struct LightQueueCounter {
    queues: BTreeSet<String>,
    entry_count: usize,
}

impl LightQueueCounter {
    /// Whether no message enters a light queue.
    pub(crate) fn is_empty(&self) -> bool {
        self.entry_count == 0
    }

    /// Counts one message for `queue`. Fails if the batch then exceeds a limit.
    pub(crate) fn add(&mut self, queue: &str) -> Result<(), RequestError> {
        self.entry_count += 1;
        if !self.queues.contains(queue) {
            self.queues.insert(queue.to_owned());
        }

        if self.queues.len() <= MAX_QUEUES && self.entry_count <= MAX_ENTRIES {
            return Ok(());
        }
        Err(RequestError::new(
            response_code::MESSAGE_ILLEGAL,
            format!(
                "a batch can add at most {MAX_ENTRIES} messages to at most {MAX_QUEUES} light queues or lite topics: send smaller batches"
            ),
        ))
    }
}
