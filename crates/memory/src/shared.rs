//! Lets all peers that receive the same large response share one copy of it.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use runtime::sync::Mutex;

/// A table of shared send buffers. A lookup finds a buffer by its key, and then also compares the
/// buffer's content. So it does no harm if a key is stale and refers to a buffer with different
/// bytes.
#[derive(Debug, Default)]
pub struct SendBufferInterner<K>(Mutex<HashMap<K, Weak<Bytes>>>);

struct InternedSendBuffer(Arc<Bytes>);

impl AsRef<[u8]> for InternedSendBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl<K: Eq + Hash> SendBufferInterner<K> {
    /// Returns the buffer stored under `key`, if that buffer is still in use and its bytes equal
    /// `content`.
    pub fn find(&self, key: &K, content: &[u8]) -> Option<Bytes> {
        let buffer = self.0.lock().get(key)?.upgrade()?;
        (**buffer == *content).then(|| Bytes::from_owner(InternedSendBuffer(buffer)))
    }

    /// Makes a buffer available to [`Self::find`] for as long as any reference to the buffer is
    /// alive.
    pub fn insert(&self, key: K, buffer: Bytes) -> Bytes {
        let buffer = Arc::new(buffer);
        let mut buffers = self.0.lock();
        if buffers.len() == buffers.capacity() {
            buffers.retain(|_, buffer| buffer.strong_count() > 0);
        }
        buffers.insert(key, Arc::downgrade(&buffer));
        Bytes::from_owner(InternedSendBuffer(buffer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryPool;

    #[test]
    fn equal_bytes_are_counted_once_until_their_last_use() {
        let pool = MemoryPool::new(100);
        let shared = SendBufferInterner::default();
        let first = shared.insert(7, pool.charge(4).attach(*b"text"));
        assert_eq!(shared.find(&7, b"next"), None);
        let second = shared.find(&7, b"text").unwrap();
        assert_eq!(second.as_ptr(), first.as_ptr());
        drop(first);
        assert_eq!(pool.used(), 4);
        drop(second);
        assert_eq!((pool.used(), shared.find(&7, b"text")), (0, None));
    }
}
