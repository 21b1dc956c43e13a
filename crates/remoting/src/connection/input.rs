//! The read buffer of a connection. Its memory counts against the server's memory budget.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use memory::{LARGE_BYTES, MemoryPool, MemoryReservation, SMALL_BYTES};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::MAX_RETAINED_BUFFER;

/// Initial size of a read buffer. It is enough for a pull or a heartbeat.
const READ_BUFFER: usize = 8 * 1024;

/// The size up to which the read buffer grows for a busy sender. The buffer grows if a single read
/// fills it and there is spare memory, so that fewer reads are needed.
const READ_BUFFER_BUSY: usize = 128 * 1024;

/// The read buffer of a connection. If a frame does not fit into the buffer, memory for the whole
/// frame is reserved at once. So a partly read frame can always be completed.
pub(super) struct ConnectionReadBuffer {
    /// The input that has not been handled yet. It starts at a frame boundary. `advance` is never
    /// called on this buffer, so its capacity equals the size of its allocation.
    pub(super) bytes: BytesMut,
    /// The memory reserved for the buffer. `None` while the buffer is too small to need a
    /// reservation.
    memory: Option<MemoryReservation>,
    pending_reservation: Option<MemoryReservationFuture>,
    forwarded_response_budget: Option<ForwardingBudget>,
    large_response_forward_permit: ForwardPermit,
}

/// See [`super::ServerConfig::forwarded_response_pool`].
#[derive(Clone)]
struct ForwardingBudget {
    pool: MemoryPool,
    /// Ensures that a large frame is read only after the previous large frame has been forwarded.
    /// This way, the frames for a slow receiver occupy only a small part of the pool.
    large_frame_lock: Arc<Mutex<()>>,
}

type MemoryReservationFuture =
    Pin<Box<dyn Future<Output = (MemoryReservation, ForwardPermit)> + Send>>;

/// The guard of `large_frame_lock`, which a large frame holds until it has been forwarded.
type ForwardPermit = Option<OwnedMutexGuard<()>>;

struct ForwardedResponseFrame {
    bytes: BytesMut,
    _permit: ForwardPermit,
}

impl AsRef<[u8]> for ForwardedResponseFrame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl ConnectionReadBuffer {
    pub(super) fn new(relay_pool: Option<MemoryPool>) -> Self {
        Self {
            bytes: BytesMut::with_capacity(READ_BUFFER),
            memory: None,
            pending_reservation: None,
            forwarded_response_budget: relay_pool.map(|pool| ForwardingBudget {
                pool,
                large_frame_lock: Arc::default(),
            }),
            large_response_forward_permit: None,
        }
    }

    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.bytes.len() == self.bytes.capacity()
    }

    #[inline]
    pub(super) fn holds_memory(&self) -> bool {
        self.memory.is_some()
    }

    /// Returns the pool in which this buffer holds memory while it waits for the peer to send the
    /// rest of a frame. Returns `None` if the buffer is empty, is not charged to a pool, or is
    /// itself waiting for memory.
    pub(super) fn blocked_pool(&self) -> Option<&MemoryPool> {
        let is_blocked = !self.bytes.is_empty() && self.pending_reservation.is_none();
        if is_blocked {
            self.memory.as_ref().map(MemoryReservation::pool)
        } else {
            None
        }
    }

    /// Grows the full read buffer, so that the partly read frame at its start fits. For a frame of
    /// more than [`SMALL_BYTES`], this method first waits until it can reserve the memory from
    /// `pool`. The caller must have checked that the frame does not exceed the maximum frame
    /// length.
    pub(super) fn poll_grow(&mut self, cx: &mut Context<'_>, pool: &MemoryPool) -> Poll<()> {
        let length_field = self.bytes.first_chunk().copied().unwrap_or_default();
        let frame_len = size_of::<u32>() + u32::from_be_bytes(length_field) as usize;
        if frame_len <= SMALL_BYTES {
            self.reallocate(SMALL_BYTES, None);
            return Poll::Ready(());
        }

        debug_assert!(
            self.bytes.capacity() <= MAX_RETAINED_BUFFER,
            "a task that waits for memory holds only a spare buffer"
        );

        // Start to reserve the memory, or continue the reservation from an earlier poll.
        let reservation = self.pending_reservation.get_or_insert_with(|| {
            // Choose the pool. A connection that reads responses in order to forward them to
            // clients has a pool of its own, in `forwarded_response_budget`. It also reads only one
            // frame of more than `LARGE_BYTES` at a time: such a frame holds a lock until it has
            // been forwarded. That way, the large frames for a slow client cannot fill the pool.
            let (pool, large_frame_lock) = match self.forwarded_response_budget.clone() {
                Some(budget) => (
                    budget.pool,
                    (frame_len > LARGE_BYTES).then_some(budget.large_frame_lock),
                ),
                None => (pool.clone(), None),
            };
            Box::pin(async move {
                let large_frame_guard = match large_frame_lock {
                    Some(large_frame_lock) => Some(large_frame_lock.lock_owned().await),
                    None => None,
                };
                (pool.reserve(frame_len).await, large_frame_guard)
            })
        });

        let (memory, large_frame_guard) = ready!(reservation.as_mut().poll(cx));
        self.reallocate(frame_len, Some(memory));
        self.large_response_forward_permit = large_frame_guard;
        Poll::Ready(())
    }

    /// Whether the buffer was allocated for a single frame that is forwarded.
    pub(super) fn is_relayed(&self) -> bool {
        self.forwarded_response_budget.is_some() && self.holds_memory()
    }

    /// Takes the content of the buffer. The returned bytes keep the buffer's memory reservation.
    pub(super) fn take(&mut self) -> Bytes {
        let frame = ForwardedResponseFrame {
            bytes: std::mem::replace(&mut self.bytes, BytesMut::with_capacity(SMALL_BYTES)),
            _permit: self.large_response_forward_permit.take(),
        };
        match self.memory.take() {
            Some(memory) => memory.attach(frame),
            None => frame.bytes.freeze(),
        }
    }

    /// Cancels the wait for memory, because [`ConnectionReadBuffer::poll_grow`] will not be called
    /// for a while.
    pub(super) fn stop_waiting(&mut self) {
        self.pending_reservation = None;
    }

    /// Removes the frames that were handled.
    #[inline]
    pub(super) fn consume(&mut self, count: usize, pool: &MemoryPool) {
        let was_full = self.is_full();
        if count == self.bytes.len() {
            self.bytes.clear();
        } else {
            self.bytes.copy_within(count.., 0);
            self.bytes.truncate(self.bytes.len() - count);
        }
        if was_full || self.holds_memory() {
            self.adjust_capacity(was_full, pool);
        }
    }

    /// Shrinks or grows the buffer. An empty buffer is shrunk if its memory should be released.
    /// Otherwise, a buffer that the last read has filled (`was_full`) is doubled, up to a limit.
    fn adjust_capacity(&mut self, was_full: bool, pool: &MemoryPool) {
        let capacity = self.bytes.capacity();
        let is_needed_elsewhere = |memory: &MemoryReservation| !memory.pool().has_spare();
        let should_shrink = self.forwarded_response_budget.is_some()
            || capacity > MAX_RETAINED_BUFFER
            || self.memory.as_ref().is_some_and(is_needed_elsewhere);
        if should_shrink {
            self.release_spare();
        } else if was_full && capacity < READ_BUFFER_BUSY {
            let doubled = (2 * capacity).min(READ_BUFFER_BUSY);
            if doubled <= SMALL_BYTES {
                self.reallocate(SMALL_BYTES, None);
            } else if let Some(memory) = pool.try_reserve_spare(doubled) {
                self.reallocate(doubled, Some(memory));
            }
        }
    }

    /// If the buffer is empty, replaces it with a small one and releases its reserved memory.
    pub(super) fn release_spare(&mut self) {
        if self.holds_memory() && self.bytes.is_empty() {
            self.reallocate(SMALL_BYTES, None);
        }
    }

    fn reallocate(&mut self, capacity: usize, memory: Option<MemoryReservation>) {
        let mut bytes = BytesMut::with_capacity(capacity);
        bytes.extend_from_slice(&self.bytes);
        self.bytes = bytes;
        self.memory = memory;
        self.pending_reservation = None;
        self.large_response_forward_permit = None;
    }
}
