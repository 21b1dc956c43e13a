//! Counts the *control frames* in the input of a connection, which are `SETTINGS` and `GOAWAY`.
//!
//! These frames apply to all open calls of their connection, so even a short frame can be
//! expensive. The HTTP/2 library handles all frames of one read without a pause, and does not limit
//! their number.
//!
//! This module also counts *filler*, which is padding and frames of unknown types. Unread `DATA`
//! frames keep their read buffers alive, including any filler in those buffers. Flow control does
//! not limit that filler.

/// The maximum number of control frames in one read. Clients send a few during the handshake and
/// the shutdown, and otherwise at most one per round trip.
pub(crate) const MAX_CONTROL_FRAMES_PER_READ: usize = 16;

/// The most filler that one connection may send. gRPC clients send none, and a proxy may send a few
/// short frames of an extension.
const MAX_FILLER_BYTES: usize = 64 << 10;
/// A padded frame counts as this much filler, which is the longest possible padding.
const PADDING_BYTES: usize = 256;

/// The length of the preface with which a client begins a connection.
const PREFACE_BYTES: usize = 24;
/// The length of a frame header.
const HEADER_BYTES: usize = 9;
/// The length of a frame header's *prefix*: three bytes for the payload length, one for the type,
/// and one for the flags.
const PREFIX_BYTES: usize = 5;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
/// The lowest frame type that RFC 9113 does not define.
const FIRST_UNKNOWN_TYPE: u8 = 10;
/// The flag of a `DATA` or `HEADERS` frame that has padding.
const PADDED: u8 = 8;

/// Follows the frame boundaries in the input of one connection, without looking at payloads.
pub(crate) struct ControlFrameCounter {
    /// The number of input bytes to skip before the prefix of the next frame header begins.
    skip_bytes: usize,
    /// The next prefix, of which the first `prefix_len` bytes have arrived.
    prefix: [u8; PREFIX_BYTES],
    prefix_len: usize,
    filler_bytes: usize,
}

impl ControlFrameCounter {
    pub(crate) fn new() -> Self {
        Self {
            skip_bytes: PREFACE_BYTES,
            prefix: [0; PREFIX_BYTES],
            prefix_len: 0,
            filler_bytes: 0,
        }
    }

    /// Returns the number of control frames whose prefix ends in `input`. Pass all input of the
    /// connection to this method, in order.
    #[inline]
    pub(crate) fn count(&mut self, input: &[u8]) -> usize {
        let mut frame_count = 0;
        let mut position = self.skip_bytes;

        while let Some(&byte) = input.get(position) {
            position += 1;
            self.prefix[self.prefix_len] = byte;
            self.prefix_len += 1;
            if self.prefix_len < PREFIX_BYTES {
                continue;
            }

            let [high, middle, low, frame_type, flags] = self.prefix;
            let payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
            match frame_type {
                DATA | HEADERS if flags & PADDED != 0 => self.filler_bytes += PADDING_BYTES,
                SETTINGS | GOAWAY => frame_count += 1,
                FIRST_UNKNOWN_TYPE..=u8::MAX => self.filler_bytes += HEADER_BYTES + payload_bytes,
                _ => {}
            }
            position += HEADER_BYTES - PREFIX_BYTES + payload_bytes;
            self.prefix_len = 0;
        }

        self.skip_bytes = position - input.len();
        frame_count
    }

    /// Whether the connection has sent more than [`MAX_FILLER_BYTES`] of filler.
    #[inline]
    pub(crate) fn has_too_much_filler(&self) -> bool {
        self.filler_bytes > MAX_FILLER_BYTES
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    pub(crate) const EMPTY_SETTINGS: &[u8] = &[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0];

    #[test]
    fn control_frames_are_counted_across_reads_but_not_within_payloads() {
        let data_header: &[u8] = &[0, 1, 14, 0, 0, 0, 0, 0, 1];
        let payload = EMPTY_SETTINGS.repeat(30);
        let go_away: &[u8] = &[0, 0, 8, GOAWAY, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let input = [PREFACE, EMPTY_SETTINGS, data_header, &payload, go_away].concat();

        for read_bytes in 1..=input.len() {
            let mut counter = ControlFrameCounter::new();
            let counts = input.chunks(read_bytes).map(|read| counter.count(read));
            assert_eq!(counts.sum::<usize>(), 2, "{read_bytes}");
        }
    }

    #[test]
    fn padding_and_unknown_frames_are_limited() {
        let padded_frame: &[u8] = &[0, 0, 1, DATA, PADDED, 0, 0, 0, 1, 0];
        let unknown_frame: &[u8] = &[0, 0, 0, FIRST_UNKNOWN_TYPE, 0, 0, 0, 0, 0];

        for (frame, filler_bytes) in [(padded_frame, PADDING_BYTES), (unknown_frame, HEADER_BYTES)]
        {
            let mut counter = ControlFrameCounter::new();
            counter.count(PREFACE);
            counter.count(&frame.repeat(MAX_FILLER_BYTES / filler_bytes));
            assert!(!counter.has_too_much_filler());

            counter.count(frame);
            assert!(counter.has_too_much_filler());
        }
    }
}
