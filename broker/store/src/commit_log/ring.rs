//! The ring, an in-memory cache of the newest part of the log. It holds all data that is not
//! written to disk yet, and serves the newest messages to consumers.
//!
//! The ring consists of chunks of fixed size. The thread that holds the append lock copies new
//! bytes to the space after a chunk's published length, and then raises that length. Readers use
//! only bytes below the published length, so no byte is read and written at the same time. A chunk
//! leaves the ring only after it is written to disk. Readers keep their chunks alive through an
//! `Arc`.
//!
//! If more bytes wait to be written than the ring can hold, the ring grows beyond its configured
//! size, and shrinks again afterwards. A single append can therefore be larger than the ring.

use std::collections::VecDeque;

pub(crate) use crate::sync::CHUNK;
use crate::sync::{Arc, AtomicU64, AtomicUsize, Ordering, RwLock, UnsafeSharedBuffer};

pub(crate) struct TailCacheChunk {
    base_offset: u64,
    /// The first log position that this chunk holds. It differs from [`Self::base_offset`] if the
    /// log started inside this chunk, or was truncated to a position inside this chunk.
    first_valid_offset: u64,
    /// The content of the chunk. Bytes below [`Self::readable_len`] never change. The remaining
    /// bytes are written only by the thread that holds the append lock. After copying, that thread
    /// raises [`Self::readable_len`] with Release ordering. Readers load the length with Acquire
    /// ordering.
    bytes: UnsafeSharedBuffer,
    /// The chunk's *published length*: the number of bytes from [`Self::base_offset`] on that may
    /// be read.
    readable_len: AtomicUsize,
}

impl TailCacheChunk {
    fn new(base_offset: u64, first_valid_offset: u64, bytes: Option<UnsafeSharedBuffer>) -> Self {
        let bytes = bytes.unwrap_or_else(|| UnsafeSharedBuffer::zeroed(CHUNK));
        Self {
            base_offset,
            first_valid_offset,
            bytes,
            readable_len: AtomicUsize::new((first_valid_offset - base_offset) as usize),
        }
    }

    pub(crate) fn end(&self) -> u64 {
        self.base_offset + CHUNK as u64
    }

    /// Returns the part of the log range `from..to` that is readable in this chunk. The result may
    /// be shorter than the range.
    pub(crate) fn slice(&self, from: u64, to: u64) -> &[u8] {
        let published = self.readable_len.load(Ordering::Acquire);
        let to = to.min(self.base_offset + published as u64);
        if from < self.first_valid_offset || from >= to {
            return &[];
        }
        let at = (from - self.base_offset) as usize;
        let len = (to - from) as usize;
        self.bytes.reads(at..at + len);
        // SAFETY: at + len <= published <= CHUNK; published bytes do not change any more.
        unsafe { std::slice::from_raw_parts(self.bytes.as_ptr().add(at), len) }
    }

    /// Copies as many bytes as fit, and returns their number. Call it only under the append lock.
    fn push(&self, bytes: &[u8]) -> usize {
        let at = self.readable_len.load(Ordering::Relaxed);
        let len = bytes.len().min(CHUNK - at);
        self.bytes.writes(at..at + len);
        // SAFETY: the range is within the chunk and above `readable_len`. We hold the append lock,
        // so nobody else accesses it.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), self.bytes.as_ptr().add(at), len) };
        self.readable_len.store(at + len, Ordering::Release);
        len
    }
}

pub(crate) struct CommitLogTailCache {
    chunks: RwLock<VecDeque<Arc<TailCacheChunk>>>,
    max_chunks: usize,
    min_offset: AtomicU64,
}

/// The end of the ring, where the next bytes go. Protected by the append lock.
pub(crate) struct TailCacheWriter {
    chunk: Arc<TailCacheChunk>,
    pub(crate) next_phy_offset: u64,
}

impl CommitLogTailCache {
    pub(crate) fn new(bytes: usize, position: u64) -> (Self, TailCacheWriter) {
        let max_chunks = bytes.div_ceil(CHUNK).max(2);
        let ring = Self {
            chunks: RwLock::new(VecDeque::with_capacity(max_chunks)),
            max_chunks,
            min_offset: AtomicU64::new(position),
        };
        let tail = ring.reset(position);
        (ring, tail)
    }

    /// Empties the ring. The log continues at `position`.
    pub(crate) fn reset(&self, position: u64) -> TailCacheWriter {
        let base = position - position % CHUNK as u64;
        let chunk = Arc::new(TailCacheChunk::new(base, position, None));
        let mut chunks = self.chunks.write();
        chunks.clear();
        chunks.push_back(chunk.clone());
        self.min_offset.store(position, Ordering::Release);
        TailCacheWriter {
            chunk,
            next_phy_offset: position,
        }
    }

    /// Removes the cached bytes from the log position `position` on, and returns a writer that
    /// appends at that position. Readers may still hold chunks of the cache, and those chunks do
    /// not change.
    pub(crate) fn truncate(&self, position: u64) -> TailCacheWriter {
        let mut chunks = self.chunks.write();

        // Drop the chunks that lie entirely at or after `position`.
        while chunks
            .back()
            .is_some_and(|chunk| chunk.base_offset >= position)
        {
            chunks.pop_back();
        }

        // If the cache has no byte before `position`, start again with an empty cache.
        let last_chunk = chunks
            .pop_back()
            .filter(|chunk| chunk.first_valid_offset < position);
        let Some(last) = last_chunk else {
            drop(chunks);
            return self.reset(position);
        };

        // Readers may be using the last chunk, so it must not be shortened in place. Replace it
        // with a shorter copy.
        let chunk = if position < last.end() {
            let reused_buffer = None;
            let shorter =
                TailCacheChunk::new(last.base_offset, last.first_valid_offset, reused_buffer);
            shorter.push(last.slice(last.first_valid_offset, position));
            Arc::new(shorter)
        } else {
            last
        };
        chunks.push_back(chunk.clone());
        TailCacheWriter {
            chunk,
            next_phy_offset: position,
        }
    }

    /// The number of bytes that can wait to be written to disk without enlarging the ring. This is
    /// one chunk less than the size of the ring, because the first and the last chunk may be only
    /// partly used.
    pub(crate) fn capacity(&self) -> u64 {
        ((self.max_chunks - 1) * CHUNK) as u64
    }

    pub(crate) fn bytes(&self) -> usize {
        self.chunks.read().len() * CHUNK
    }

    /// First position in the ring.
    pub(crate) fn min_offset(&self) -> u64 {
        self.min_offset.load(Ordering::Acquire)
    }

    /// Appends `bytes` to the ring. The caller must hold the append lock. `written_offset` is the
    /// position up to which the log is written to disk; the ring keeps all later bytes.
    pub(crate) fn push(&self, tail: &mut TailCacheWriter, mut bytes: &[u8], written_offset: u64) {
        while !bytes.is_empty() {
            if tail.next_phy_offset == tail.chunk.end() {
                tail.chunk = self.grow(tail.next_phy_offset, written_offset);
            }
            let n = tail.chunk.push(bytes);
            tail.next_phy_offset += n as u64;
            bytes = &bytes[n..];
        }
    }

    /// Adds a chunk that starts at `base`. A full ring evicts its oldest chunks if they have been
    /// written to disk, and reuses the buffer of an evicted chunk if no reader holds it.
    fn grow(&self, base: u64, written_offset: u64) -> Arc<TailCacheChunk> {
        let mut chunks = self.chunks.write();
        let mut recycled = None;
        while chunks.len() >= self.max_chunks && chunks[0].end() <= written_offset {
            recycled = chunks
                .pop_front()
                .and_then(|chunk| Arc::try_unwrap(chunk).ok())
                .map(|chunk| chunk.bytes);
        }

        let chunk = Arc::new(TailCacheChunk::new(base, base, recycled));
        chunks.push_back(chunk.clone());
        if let Some(first) = chunks.front() {
            self.min_offset
                .store(first.first_valid_offset, Ordering::Release);
        }
        chunk
    }

    pub(crate) fn chunk_at(&self, position: u64) -> Option<Arc<TailCacheChunk>> {
        let chunks = self.chunks.read();
        let first = chunks.front()?;
        if position < first.first_valid_offset {
            return None;
        }
        chunks
            .get(((position - first.base_offset) / CHUNK as u64) as usize)
            .cloned()
    }

    pub(crate) fn cursor(&self) -> TailCacheReader<'_> {
        TailCacheReader {
            ring: self,
            chunk: None,
        }
    }
}

/// A reader of the ring. It keeps the chunk that it read last, so that the next read can reuse that
/// chunk.
pub(crate) struct TailCacheReader<'a> {
    ring: &'a CommitLogTailCache,
    chunk: Option<Arc<TailCacheChunk>>,
}

impl TailCacheReader<'_> {
    /// Passes the bytes of `from..to` to `take` in pieces. Returns false if part of the range is
    /// not in memory. In that case, `take` may already have received some pieces.
    pub(crate) fn read(&mut self, mut from: u64, to: u64, mut take: impl FnMut(&[u8])) -> bool {
        while from < to {
            let has_chunk = self
                .chunk
                .as_ref()
                .is_some_and(|c| c.base_offset <= from && from < c.end());
            if !has_chunk {
                self.chunk = self.ring.chunk_at(from);
            }
            let Some(chunk) = &self.chunk else {
                return false;
            };

            let piece = chunk.slice(from, to);
            if piece.is_empty() {
                return false;
            }
            take(piece);
            from += piece.len() as u64;
        }
        true
    }

    /// The chunks that contain `from..to`, for one vectored write.
    pub(crate) fn chunks(&self, from: u64, to: u64) -> Vec<Arc<TailCacheChunk>> {
        let chunks = self.ring.chunks.read();
        chunks
            .iter()
            .filter(|c| c.base_offset < to && from < c.end())
            .cloned()
            .collect()
    }
}
