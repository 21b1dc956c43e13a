//! Bytes that were read and not handled yet, counted in the memory budget.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use memory::{LARGE_BYTES, MemoryPool, MemoryReservation, SMALL_BYTES};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::MAX_RETAINED_BUFFER;

/// Initial size of a read buffer. It is enough for a pull or a heartbeat.
const READ_BUFFER: usize = 8 * 1024;

/// A buffer that was filled by one read grows up to this size, so that a busy sender needs fewer
/// reads.
const READ_BUFFER_BUSY: usize = 128 * 1024;

/// The read buffer of a connection. A frame that does not fit gets memory for all of its length at
/// once, so that a frame that was begun can always be finished.
pub(super) struct ConnectionReadBuffer {
    /// It begins with a frame, and is never advanced: its capacity is the size of its allocation.
    pub(super) bytes: BytesMut,
    /// `None` while the buffer is small.
    memory: Option<MemoryReservation>,
    pending_reservation: Option<MemoryReservationFuture>,
    forwarded_response_budget: Option<ForwardedResponseMemoryBudget>,
    large_response_forward_permit: LargeResponseForwardPermit,
}

/// See [`super::ServerConfig::forwarded_response_pool`].
#[derive(Clone)]
struct ForwardedResponseMemoryBudget {
    pool: MemoryPool,
    /// A large frame is read when the one before it has been passed on, so that a slow receiver
    /// takes only a little of the pool.
    large_frame_lock: Arc<Mutex<()>>,
}

type MemoryReservationFuture =
    Pin<Box<dyn Future<Output = (MemoryReservation, LargeResponseForwardPermit)> + Send>>;

/// Set for a large frame that is passed on.
type LargeResponseForwardPermit = Option<OwnedMutexGuard<()>>;

struct ForwardedResponseFrame {
    bytes: BytesMut,
    _permit: LargeResponseForwardPermit,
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
            forwarded_response_budget: relay_pool.map(|pool| ForwardedResponseMemoryBudget {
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

    /// The pool whose memory is held until the peer sends the rest of a frame.
    pub(super) fn blocked_pool(&self) -> Option<&MemoryPool> {
        let is_blocked = !self.bytes.is_empty() && self.pending_reservation.is_none();
        let memory = self.memory.as_ref().filter(|_| is_blocked);
        memory.map(MemoryReservation::pool)
    }

    /// Makes room for the frame that has filled the buffer. Its length must have been checked.
    pub(super) fn poll_grow(&mut self, cx: &mut Context<'_>, pool: &MemoryPool) -> Poll<()> {
        let announced = self.bytes.first_chunk().copied().unwrap_or_default();
        let length = 4 + u32::from_be_bytes(announced) as usize;
        if length <= SMALL_BYTES {
            self.reallocate(SMALL_BYTES, None);
            return Poll::Ready(());
        }
        debug_assert!(
            self.bytes.capacity() <= MAX_RETAINED_BUFFER,
            "a task that waits for memory holds only a spare buffer"
        );
        let wait = self.pending_reservation.get_or_insert_with(|| {
            let (pool, turns) = match self.forwarded_response_budget.clone() {
                Some(relay) => (
                    relay.pool,
                    (length > LARGE_BYTES).then_some(relay.large_frame_lock),
                ),
                None => (pool.clone(), None),
            };
            Box::pin(async move {
                let turn = match turns {
                    Some(turns) => Some(turns.lock_owned().await),
                    None => None,
                };
                (pool.reserve(length).await, turn)
            })
        });
        let (memory, turn) = ready!(wait.as_mut().poll(cx));
        self.reallocate(length, Some(memory));
        self.large_response_forward_permit = turn;
        Poll::Ready(())
    }

    /// Whether the buffer was made for its one frame, which is passed on.
    pub(super) fn is_relayed(&self) -> bool {
        self.forwarded_response_budget.is_some() && self.holds_memory()
    }

    /// Empties the buffer. Its bytes keep their memory.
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

    /// Leaves the queue for memory, because [`ConnectionReadBuffer::poll_grow`] is not called for a
    /// while.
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
            self.adapt(was_full, pool);
        }
    }

    fn adapt(&mut self, was_full: bool, pool: &MemoryPool) {
        let capacity = self.bytes.capacity();
        let is_needed_elsewhere = |memory: &MemoryReservation| !memory.pool().has_spare();
        if self.forwarded_response_budget.is_some()
            || capacity > MAX_RETAINED_BUFFER
            || self.memory.as_ref().is_some_and(is_needed_elsewhere)
        {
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

    /// Goes back to a small buffer if this one is empty.
    pub(super) fn release_spare(&mut self) {
        if self.holds_memory() && self.bytes.is_empty() {
            self.reallocate(SMALL_BYTES, None);
        }
    }

    fn reallocate(&mut self, capacity: usize, memory: Option<MemoryReservation>) {
        let mut bytes = BytesMut::with_capacity(capacity);
        bytes.extend_from_slice(&self.bytes);
        (self.bytes, self.memory, self.pending_reservation) = (bytes, memory, None);
        self.large_response_forward_permit = None;
    }
}
