//! Reads the input of a call while the call waits for something else.
//!
//! Input that is left in HTTP/2 is not charged to any pool, and each frame keeps alive the whole
//! read buffer in which it arrived. So a waiting call copies its input into a charged buffer. That
//! input still occupies the call's flow-control window, which limits it to [`CALL_WINDOW`].

use h2::RecvStream;
use memory::SMALL_BYTES;

use crate::budget::{CALL_WINDOW, ConnectionBudget};
use crate::http2;
use crate::open_calls::CallCharge;

/// How the memory for the input of a waiting call is accounted for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WindowMemory {
    /// The waiting call has already reserved memory for a whole flow-control window of input.
    Reserved,
    /// The input is charged to the connection as it arrives.
    Unreserved,
}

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

    /// Returns true if no input is buffered and none was dropped.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty() && !self.has_lost_input
    }

    /// Reads `body` to its end. If the input does not fit into the memory budget, discards both the
    /// buffered input and all that follows. This function is cancel safe.
    pub(crate) async fn fill(
        &mut self,
        body: &mut RecvStream,
        budget: &ConnectionBudget,
        window_memory: WindowMemory,
    ) {
        while let Some(result) = http2::next_data(body).await {
            let Ok(data) = result else {
                self.discard(body);
                return;
            };
            if self.has_lost_input {
                http2::release(body, data.len());
                continue;
            }

            self.append(&data);
            if window_memory == WindowMemory::Unreserved && !self.try_charge(budget) {
                self.discard(body);
            }
        }
    }

    fn append(&mut self, data: &[u8]) {
        // The input never exceeds `CALL_WINDOW`, which is a power of two. So the capacity stays
        // within that window even after it is rounded up.
        let capacity = (self.bytes.len() + data.len()).next_power_of_two();
        debug_assert!(capacity <= CALL_WINDOW as usize);

        self.bytes.reserve_exact(capacity - self.bytes.len());
        self.bytes.extend_from_slice(data);
    }

    fn try_charge(&mut self, budget: &ConnectionBudget) -> bool {
        self.charge.resize(self.bytes.capacity());

        // Keep a short input, such as a client's response to a command, even if the memory pool is
        // under pressure.
        self.bytes.len() <= SMALL_BYTES || budget.admits_call()
    }

    /// Drops the input, and opens the window again.
    pub(crate) fn discard(&mut self, body: &mut RecvStream) {
        http2::release(body, self.bytes.len());
        self.bytes = Vec::new();
        self.charge.resize(0);
        self.has_lost_input = true;
    }

    /// Removes and returns the oldest input, up to the size of one HTTP/2 frame. Opens the
    /// flow-control window by the same number of bytes. Returns `None` if any input was dropped.
    pub(crate) fn take(&mut self, body: &mut RecvStream) -> Option<Vec<u8>> {
        if self.has_lost_input {
            return None;
        }

        // The wait has ended, and with it any reservation for the window. So charge the remaining
        // input to the connection.
        self.charge.resize(self.bytes.capacity());

        let length = self.bytes.len().min(SMALL_BYTES);
        http2::release(body, length);
        Some(self.bytes.drain(..length).collect())
    }
}

#[cfg(test)]
mod tests {
    use memory::MemoryBudget;

    use super::*;
    use crate::http2::tests::{TestCall, TestConnection, run_until_idle};

    const WINDOW_BYTES: usize = CALL_WINDOW as usize;

    async fn receive(read_ahead: &mut ReadAhead, call: &mut TestCall, budget: &ConnectionBudget) {
        run_until_idle(read_ahead.fill(&mut call.body, budget, WindowMemory::Unreserved)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_input_of_a_waiting_call_is_charged_and_limited_by_its_window() {
        let memory = MemoryBudget::new(64 << 20);
        let budget = ConnectionBudget::new(memory.clone(), 0);
        budget.set_authenticated();
        let mut connection = TestConnection::open().await;
        let mut call = connection.start_call().await;
        let input = vec![7; 8 * WINDOW_BYTES];
        call.sender.send_data(input.into(), true).unwrap();

        let mut read_ahead = ReadAhead::new(&budget);
        receive(&mut read_ahead, &mut call, &budget).await;
        assert_eq!(read_ahead.bytes.len(), WINDOW_BYTES);
        assert_eq!(memory.long_polls.used(), WINDOW_BYTES);

        // Taking input lets the client send as much again.
        assert_eq!(read_ahead.take(&mut call.body), Some(vec![7; SMALL_BYTES]));
        receive(&mut read_ahead, &mut call, &budget).await;
        assert_eq!(read_ahead.bytes.len(), WINDOW_BYTES);

        // Under pressure, the input is dropped, and the client can finish its request.
        let _others = memory.long_polls.charge(16 << 20);
        read_ahead.take(&mut call.body);
        receive(&mut read_ahead, &mut call, &budget).await;
        assert_eq!(read_ahead.take(&mut call.body), None);
        assert!(call.body.is_end_stream());
        assert!(budget.open_calls.is_free());
    }
}
