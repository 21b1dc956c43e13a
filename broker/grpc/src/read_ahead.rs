//! Reads the input of a call while the call waits for something else.
//!
//! Input that is left in HTTP/2 is not charged to any pool, and each of its frames keeps the whole
//! read buffer alive in which it arrived. So a waiting call copies its input into a charged buffer.

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body;
use memory::SMALL_BYTES;

use crate::budget::{CALL_WINDOW, ConnectionBudget};
use crate::open_calls::CallCharge;

/// The most input that a waiting call keeps. Flow control would let a client send as much to a call
/// that does not read.
const MAX_READ_AHEAD_BYTES: usize = CALL_WINDOW as usize;

/// The input that has arrived while a call was waiting.
pub(crate) struct ReadAhead {
    bytes: Vec<u8>,
    charge: CallCharge,
    /// Whether some input was dropped, so that the request cannot be read any further.
    has_lost_input: bool,
}

impl ReadAhead {
    pub(crate) fn new(budget: &ConnectionBudget) -> Self {
        Self {
            bytes: Vec::new(),
            charge: budget.open_calls.charge(0),
            has_lost_input: false,
        }
    }

    /// Whether [`Self::take`] has neither input nor a loss to report.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty() && !self.has_lost_input
    }

    /// Reads `body` to its end. Once there is no room for the input, all of it is discarded. This
    /// function is cancel safe.
    pub(crate) async fn fill<B>(&mut self, body: &mut B, budget: &ConnectionBudget)
    where
        B: Body<Data = Bytes> + Unpin,
    {
        while let Some(result) = body.frame().await {
            let Ok(frame) = result else {
                self.discard();
                return;
            };
            if let Some(data) = frame.data_ref()
                && !self.try_append(data, budget)
            {
                self.discard();
            }
        }
    }

    fn try_append(&mut self, data: &[u8], budget: &ConnectionBudget) -> bool {
        if self.has_lost_input || self.bytes.len() + data.len() > MAX_READ_AHEAD_BYTES {
            return false;
        }

        self.bytes.extend_from_slice(data);
        self.charge.resize(self.bytes.capacity());

        // A short input, such as a client's response to a command, is kept even under pressure.
        self.bytes.len() <= SMALL_BYTES || budget.admits_call()
    }

    fn discard(&mut self) {
        self.bytes = Vec::new();
        self.charge.resize(0);
        self.has_lost_input = true;
    }

    /// Removes the oldest input, at most as much as one HTTP/2 frame holds. Returns `None` if input
    /// was lost.
    pub(crate) fn take(&mut self) -> Option<Vec<u8>> {
        if self.has_lost_input {
            return None;
        }
        let length = self.bytes.len().min(SMALL_BYTES);
        Some(self.bytes.drain(..length).collect())
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use http_body_util::Full;
    use memory::MemoryBudget;

    use super::*;

    #[test]
    fn the_input_of_a_waiting_call_is_charged_and_limited() {
        let memory = MemoryBudget::new(64 << 20);
        let budget = ConnectionBudget::new(memory.clone(), 0);
        budget.set_authenticated();
        let receive = |read_ahead: &mut ReadAhead, length: usize| {
            let mut body = Full::new(Bytes::from(vec![7; length]));
            read_ahead.fill(&mut body, &budget).now_or_never().unwrap();
        };

        let mut read_ahead = ReadAhead::new(&budget);
        receive(&mut read_ahead, MAX_READ_AHEAD_BYTES);
        assert_eq!(memory.long_polls.used(), MAX_READ_AHEAD_BYTES);
        assert_eq!(read_ahead.take(), Some(vec![7; SMALL_BYTES]));

        receive(&mut read_ahead, SMALL_BYTES + 1);
        assert_eq!(read_ahead.take(), None);
        assert!(budget.open_calls.is_free());
    }
}
