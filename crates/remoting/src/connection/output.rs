//! The write queue of a connection. The queue's memory is charged to the memory budget.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};
use memory::{MemoryPool, MemoryReservation, SMALL_BYTES};

use super::MAX_RETAINED_BUFFER;

/// A queue of finished chunks, followed by a tail buffer to which frames are appended. As long as
/// the socket accepts each write in full, no chunks are created and the same tail buffer is reused.
pub(super) struct ConnectionWriteQueue {
    /// The chunks that precede `tail`. Each is charged to the budget until it is dropped.
    finished_chunks: VecDeque<Bytes>,
    finished_chunk_bytes: usize,
    /// The buffer to which frames are appended. `advance` is never called on this buffer, so its
    /// capacity equals the size of its allocation.
    pub(super) tail: BytesMut,
    /// The capacity that `tail` had when its charge to the memory budget was last updated.
    accounted_tail_capacity: usize,
    memory: MemoryReservation,
}

impl ConnectionWriteQueue {
    pub(super) fn new(pool: &MemoryPool) -> Self {
        Self {
            finished_chunks: VecDeque::new(),
            finished_chunk_bytes: 0,
            tail: BytesMut::new(),
            accounted_tail_capacity: 0,
            memory: pool.charge(0),
        }
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.finished_chunk_bytes + self.tail.len()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub(super) fn holds_memory(&self) -> bool {
        self.finished_chunk_bytes + self.memory.bytes() > 0
    }

    #[inline]
    pub(super) fn is_charged_to(&self, pool: &MemoryPool) -> bool {
        self.memory.pool().id() == pool.id()
    }

    /// Moves the charge for `tail`, and for all later output, to `pool`.
    #[cold]
    pub(super) fn charge_to(&mut self, pool: &MemoryPool) {
        self.memory = pool.charge(self.memory.bytes());
    }

    /// The bytes to send next.
    #[inline]
    pub(super) fn front(&self) -> &[u8] {
        self.finished_chunks.front().map_or(&self.tail, |part| part)
    }

    /// Removes the first `count` bytes of [`ConnectionWriteQueue::front`], which have been sent.
    #[inline]
    pub(super) fn advance(&mut self, count: usize) {
        if self.finished_chunk_bytes == 0 && count == self.tail.len() {
            self.tail.clear();
            if self.accounted_tail_capacity > SMALL_BYTES {
                self.trim_and_charge_tail();
            }
        } else {
            self.advance_chunk(count);
        }
    }

    fn advance_chunk(&mut self, count: usize) {
        if self.finished_chunks.is_empty() {
            self.seal();
        }
        self.finished_chunk_bytes -= count;
        if let Some(chunk) = self.finished_chunks.front_mut() {
            chunk.advance(count);
            if chunk.is_empty() {
                self.finished_chunks.pop_front();
            }
        }
    }

    /// Updates how much of the memory budget is charged for `tail`. Call this after writing to
    /// `tail`.
    #[inline]
    pub(super) fn update_charge(&mut self) {
        if self.tail.capacity() != self.accounted_tail_capacity {
            self.trim_and_charge_tail();
        }
    }

    /// Frees `tail` if it is empty, and if it is very large or memory is scarce. Then charges the
    /// capacity of `tail` to the memory budget. A `tail` with a capacity of up to `SMALL_BYTES` is
    /// neither freed nor charged.
    fn trim_and_charge_tail(&mut self) {
        let is_spare = self.tail.is_empty() && self.tail.capacity() > SMALL_BYTES;
        if is_spare
            && (self.tail.capacity() > MAX_RETAINED_BUFFER || !self.memory.pool().has_spare())
        {
            self.tail = BytesMut::new();
        }

        self.accounted_tail_capacity = self.tail.capacity();
        let is_small = self.accounted_tail_capacity <= SMALL_BYTES;
        self.memory.resize(if is_small {
            0
        } else {
            self.accounted_tail_capacity
        });
    }

    /// Frees `tail` if it is empty and charged to the budget.
    pub(super) fn release_spare(&mut self) {
        if self.tail.is_empty() && self.memory.bytes() > 0 {
            self.tail = BytesMut::new();
            self.trim_and_charge_tail();
        }
    }

    /// Appends `chunk` without copying it. The chunk must already carry its own reservation in the
    /// memory budget.
    pub(super) fn push(&mut self, chunk: Bytes) {
        self.seal();
        if !chunk.is_empty() {
            self.finished_chunk_bytes += chunk.len();
            self.finished_chunks.push_back(chunk);
        }
    }

    /// Turns the content of `tail` into a finished chunk.
    fn seal(&mut self) {
        if !self.tail.is_empty() {
            let tail = std::mem::take(&mut self.tail);
            self.trim_and_charge_tail();
            self.finished_chunk_bytes += tail.len();
            let memory = self.memory.pool().charge(tail.capacity());
            self.finished_chunks.push_back(memory.attach(tail));
        }
    }

    /// Moves the whole content of `other` to the end of this queue.
    pub(super) fn append(&mut self, other: &mut Self) {
        if self.is_empty() {
            return std::mem::swap(self, other);
        }

        // If the tail of `other` is large, turn it into a chunk, so that it is moved instead of
        // copied.
        if other.accounted_tail_capacity > SMALL_BYTES {
            other.seal();
        }

        other.finished_chunk_bytes = 0;
        other
            .finished_chunks
            .drain(..)
            .for_each(|chunk| self.push(chunk));
        self.tail.extend_from_slice(&other.tail);
        other.tail.clear();
        self.update_charge();
    }

    /// Removes everything.
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.memory.pool());
    }

    /// Removes everything, and returns it in one piece.
    pub(super) fn take(&mut self) -> BytesMut {
        let mut bytes = BytesMut::with_capacity(self.len());
        bytes.extend(self.finished_chunks.drain(..));
        bytes.extend_from_slice(&self.tail);
        self.clear();
        bytes
    }
}
