//! These tests are in their own file, because `tests/interleavings` compiles the ring with other
//! synchronization types.

use crate::commit_log::ring::{CHUNK, CommitLogTailCache};

/// A value for `written_offset` that lets the ring evict any chunk.
const ALL_WRITTEN: u64 = u64::MAX;

fn read(ring: &CommitLogTailCache, from: u64, to: u64) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    ring.cursor()
        .read(from, to, |piece| out.extend_from_slice(piece))
        .then_some(out)
}

#[test]
fn tail_cache_reads_across_chunks_until_they_are_evicted() {
    let start = 3 * CHUNK as u64 - 10;
    let (ring, mut tail) = CommitLogTailCache::new(2 * CHUNK, start);
    ring.push(&mut tail, b"0123456789abcdef", ALL_WRITTEN);
    assert_eq!(read(&ring, start, start + 16).unwrap(), b"0123456789abcdef");
    assert_eq!(read(&ring, start + 8, start + 12).unwrap(), b"89ab");
    assert_eq!(read(&ring, start, start + 17), None);
    assert_eq!(read(&ring, start - 1, start + 1), None);
    let kept = ring.chunk_at(start).unwrap();
    ring.push(&mut tail, &vec![7; CHUNK], ALL_WRITTEN);
    assert_eq!(ring.min_offset(), 3 * CHUNK as u64);
    assert_eq!(read(&ring, start, start + 4), None);
    assert_eq!(kept.slice(start, start + 4), b"0123");
    assert_eq!(read(&ring, start + 10, start + 16).unwrap(), b"abcdef");
    assert_eq!(tail.next_phy_offset, start + 16 + CHUNK as u64);
}

#[test]
fn truncating_the_tail_cache_keeps_earlier_bytes_readable() {
    let start = CHUNK as u64 - 8;
    let (ring, mut tail) = CommitLogTailCache::new(4 * CHUNK, start);
    ring.push(&mut tail, b"0123456789", ALL_WRITTEN);
    let held = ring.chunk_at(start).unwrap();
    let mut tail = ring.truncate(start + 4);
    assert_eq!(held.slice(start, start + 8), b"01234567", "as it was");
    ring.push(&mut tail, b"abcdef", ALL_WRITTEN);
    assert_eq!(read(&ring, start, start + 10).unwrap(), b"0123abcdef");
    // Truncate at a chunk boundary, and then to the very start.
    let mut tail = ring.truncate(CHUNK as u64);
    assert_eq!(read(&ring, start, start + 9), None);
    ring.push(&mut tail, b"xy", ALL_WRITTEN);
    assert_eq!(read(&ring, start, start + 10).unwrap(), b"0123abcdxy");
    let tail = ring.truncate(start);
    assert_eq!((tail.next_phy_offset, ring.min_offset()), (start, start));
    assert_eq!(read(&ring, start, start + 1), None);
}
