//! Limits how long a connection handles frames before other connections get their turn,
//! and finds the frames that are too expensive for a time slice.

use std::time::Duration;

use protocol::message::batch_messages;
use protocol::request_code::{
    SEND_BATCH_MESSAGE, SEND_MESSAGE, SEND_MESSAGE_V2, SEND_REPLY_MESSAGE, SEND_REPLY_MESSAGE_V2,
};
use tokio::time::Instant;

/// How long a connection may handle frames without a pause.
pub(super) const TIME_SLICE: Duration = Duration::from_millis(2);
/// A request that sends a single message is so cheap that the clock is read only once for this many
/// of them.
const SENDS_PER_CLOCK_READ: u32 = 16;
/// A frame needs a long turn on the event loop if more than this many bytes of its header or of its
/// body have to be decoded.
pub(super) const LONG_TURN_BYTES: usize = 128 << 10;
/// The bytes that a message takes in a batch, apart from its body and its properties.
const BATCH_MESSAGE_BYTES: usize = 22;
/// The size of a send request's header without the properties of its messages.
const PLAIN_HEADER_BYTES: usize = 400;

/// Whether more than [`LONG_TURN_BYTES`] of a request's body have to be decoded. The bodies of
/// messages do not count, because they are only copied. Each message of a batch inherits the
/// properties in the header, so these count once for each message.
#[inline]
pub(super) fn is_expensive_body(code: i32, header_len: usize, body: &[u8]) -> bool {
    let inherited_bytes = header_len.saturating_sub(PLAIN_HEADER_BYTES);
    let max_message_count = body.len() / BATCH_MESSAGE_BYTES;
    let max_decoded_bytes = inherited_bytes
        .saturating_mul(max_message_count)
        .saturating_add(body.len());
    max_decoded_bytes > LONG_TURN_BYTES && exceeds_long_turn_bytes(code, inherited_bytes, body)
}

#[cold]
fn exceeds_long_turn_bytes(code: i32, inherited_bytes: usize, body: &[u8]) -> bool {
    match code {
        // A header field can turn any send request into a batch. The body of a single message
        // hardly ever looks like a batch, and it does no harm if it does.
        SEND_MESSAGE | SEND_MESSAGE_V2 | SEND_BATCH_MESSAGE => {
            let mut decoded_bytes = 0;
            batch_messages(body).flatten().any(|message| {
                decoded_bytes += BATCH_MESSAGE_BYTES + message.properties.len() + inherited_bytes;
                decoded_bytes > LONG_TURN_BYTES
            })
        }
        SEND_REPLY_MESSAGE | SEND_REPLY_MESSAGE_V2 => false,
        _ => body.len() > LONG_TURN_BYTES,
    }
}

/// The time for which a connection's task has been running since it last waited. The default value
/// is a slice that has not begun.
#[derive(Default)]
pub(super) struct TimeSlice {
    started_at: Option<Instant>,
    /// The work since the last [`Self::update`]. The unit is one request that sends a single
    /// message.
    unmeasured_work: u32,
    is_over: bool,
}

impl TimeSlice {
    /// Whether the connection must let other connections run before it handles another frame.
    #[inline]
    pub(super) fn is_over(&self) -> bool {
        self.is_over
    }

    /// Ends the slice before its time.
    pub(super) fn end(&mut self) {
        self.is_over = true;
    }

    /// Reports the current time. The first call begins the slice.
    #[inline]
    pub(super) fn update(&mut self, now: Instant) {
        match self.started_at {
            Some(started_at) => self.is_over = now >= started_at + TIME_SLICE,
            None => self.started_at = Some(now),
        }
        self.unmeasured_work = 0;
    }

    /// Records that a request with this code has been handled.
    #[inline]
    pub(super) fn count_request(&mut self, code: i32) {
        self.unmeasured_work += match code {
            SEND_MESSAGE | SEND_MESSAGE_V2 => 1,
            _ => SENDS_PER_CLOCK_READ,
        };
    }

    /// Reads the clock, unless only a few cheap send requests have been handled since it was last
    /// read.
    #[inline]
    pub(super) fn measure(&mut self) {
        if self.unmeasured_work >= SENDS_PER_CLOCK_READ {
            self.update(Instant::now());
        }
    }
}
