//! Charges the memory budget for calls that are waiting for their client to send or read data.
//!
//! A connection can have thousands of calls, and each takes memory however small its messages are.
//! So a call holds a [`CallCharge`] while its request is incomplete or is being refused, and until
//! its response is written. While the broker is serving a call, the broker's own limits for that
//! kind of request apply instead.
//!
//! The charges of a connection are summed up in [`OpenCalls`]. A small sum is free, and a larger
//! one is reserved in a memory pool. If the pool is under pressure, the connection's new calls are
//! refused. If the pool stays full, the connection is closed.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use http::HeaderValue;
use http_body::{Body, Frame};
use memory::{MemoryPool, MemoryReservation, SMALL_BYTES};
use runtime::sync::Mutex;

/// The memory of a call with the headers of a stock client, without its messages.
pub(crate) const CALL_BYTES: usize = 4 * 1024;
/// The memory that HTTP/2 needs for a frame that waits to be written, without the frame's content.
const FRAME_BYTES: usize = 1024;
/// The memory for a connection's charges is reserved in multiples of this size. Charges that add up
/// to less than this size need no reservation.
const STEP_BYTES: usize = 32 * 1024;

/// The sum of one connection's charges, and the memory that is reserved for them.
#[derive(Default)]
pub(crate) struct OpenCalls {
    charged_bytes: AtomicUsize,
    /// The size of `reservation`, which can be read without the lock.
    reserved_bytes: AtomicUsize,
    reservation: Mutex<Option<MemoryReservation>>,
}

impl OpenCalls {
    /// Adds `bytes` to the connection's total, until the returned charge is dropped.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> CallCharge {
        self.charged_bytes.fetch_add(bytes, Relaxed);
        let calls = Arc::clone(self);
        CallCharge { calls, bytes }
    }

    /// Whether the connection's charges add up to so little that they need no memory from a pool.
    pub(crate) fn is_free(&self) -> bool {
        self.charged_bytes.load(Relaxed) < STEP_BYTES
    }

    /// Adjusts the reservation in `pool` to the total of the connection's charges. Returns false if
    /// the pool has no room for that total.
    #[inline]
    pub(crate) fn try_reserve(&self, pool: &MemoryPool) -> bool {
        let bytes = self.charged_bytes.load(Relaxed) / STEP_BYTES * STEP_BYTES;
        bytes == self.reserved_bytes.load(Relaxed) || self.try_resize(pool, bytes)
    }

    #[cold]
    fn try_resize(&self, pool: &MemoryPool, bytes: usize) -> bool {
        // Drop a reservation that belongs to another pool. A connection moves to another pool when
        // its client authenticates.
        let mut slot = self.reservation.lock();
        slot.take_if(|reservation| reservation.pool().id() != pool.id());
        let reservation = slot.get_or_insert_with(|| pool.charge(0));

        let has_room = reservation.try_grow_to(bytes);
        if has_room {
            reservation.resize(bytes);
        }
        self.reserved_bytes.store(reservation.bytes(), Relaxed);
        has_room
    }

    /// Charges a response until it is written. If `may_be_long` is set, the response's content is
    /// charged to the pool for responses instead, and only its overhead is charged here.
    pub(crate) fn charge_response<B>(
        self: &Arc<Self>,
        mut response: http::Response<B>,
        may_be_long: bool,
    ) -> http::Response<ChargedBody<B>>
    where
        B: Body,
    {
        // The response to a failed call has no body that could hold the charge, and HTTP/2 keeps
        // only its headers. So attach the charge to the value of the header `grpc-message`. Mark
        // that value as sensitive, because HTTP/2 would otherwise keep it, and thus the charge, in
        // its header compression table.
        if response.body().is_end_stream()
            && let Some(header) = response.headers_mut().get_mut("grpc-message")
        {
            let text = self.charge_data(Bytes::copy_from_slice(header.as_bytes()), true);
            if let Ok(charged_header) = HeaderValue::from_maybe_shared(Bytes::from_owner(text)) {
                *header = charged_header;
                header.set_sensitive(true);
            }
        }

        response.map(|body| ChargedBody {
            body,
            charge: self.charge(CALL_BYTES),
            charges_content: !may_be_long,
        })
    }

    fn charge_data(self: &Arc<Self>, bytes: Bytes, charges_content: bool) -> ChargedData {
        // Data longer than `SMALL_BYTES` is always charged to the pool for responses.
        let is_small = bytes.len() <= SMALL_BYTES;
        let content_bytes = if charges_content && is_small {
            bytes.len()
        } else {
            0
        };
        ChargedData {
            bytes,
            _charge: self.charge(FRAME_BYTES + content_bytes),
        }
    }
}

/// The memory that one call or one data frame adds to its connection's total in [`OpenCalls`].
pub(crate) struct CallCharge {
    calls: Arc<OpenCalls>,
    bytes: usize,
}

impl CallCharge {
    pub(crate) fn resize(&mut self, bytes: usize) {
        if bytes != self.bytes {
            // The addition wraps around if the charge shrinks.
            let difference = bytes.wrapping_sub(self.bytes);
            self.calls.charged_bytes.fetch_add(difference, Relaxed);
            self.bytes = bytes;
        }
    }
}

impl Drop for CallCharge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// A response body that is charged to its connection. HTTP/2 can keep the data after it has dropped
/// the body, so each data frame has a charge of its own.
pub(crate) struct ChargedBody<B> {
    body: B,
    charge: CallCharge,
    /// Whether the content of the data frames is charged, in addition to their overhead.
    charges_content: bool,
}

impl<B: Body<Data = Bytes, Error = Infallible> + Unpin> Body for ChargedBody<B> {
    type Data = ChargedData;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<ChargedData>, Infallible>>> {
        let Self {
            body,
            charge,
            charges_content,
        } = &mut *self;
        Pin::new(body).poll_frame(cx).map_ok(|frame| {
            frame.map_data(|bytes| charge.calls.charge_data(bytes, *charges_content))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// Bytes of a response that are charged to their connection until HTTP/2 has written them.
pub(crate) struct ChargedData {
    bytes: Bytes,
    _charge: CallCharge,
}

impl AsRef<[u8]> for ChargedData {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Buf for ChargedData {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{GrpcError, GrpcResponseBody};

    #[test]
    fn a_failed_call_is_charged_until_its_headers_are_dropped() {
        let calls = Arc::<OpenCalls>::default();
        let response = GrpcResponseBody::failed(&GrpcError::invalid_argument("text"));
        let (head, body) = calls.charge_response(response, false).into_parts();
        drop(body);
        assert_eq!(head.headers["grpc-message"], "text");
        assert_eq!(calls.charged_bytes.load(Relaxed), FRAME_BYTES + 4);

        drop(head);
        assert_eq!(calls.charged_bytes.load(Relaxed), 0);
    }
}
