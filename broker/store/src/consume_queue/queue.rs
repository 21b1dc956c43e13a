//! One queue: its offsets, and the units that are in memory.

use super::*;

/// One queue of a topic.
pub struct ConsumeQueue {
    pub(super) topic: Box<str>,
    pub(super) queue_id: i32,
    /// Java hash of `topic#`, the common prefix of the topic's index keys.
    pub(super) index_key_prefix_hash: i32,
    pub(super) instance_id: u64,
    /// Whether this is a light queue. If so, this object is only a handle, and the units are in the
    /// [index of the light queues](super::light).
    pub(crate) is_light_queue: bool,
    pub(crate) dir: PathBuf,
    /// Next offset to assign. Changed only under the append lock, or by recovery.
    pub(super) next_append_offset: AtomicI64,
    pub(super) min_offset: AtomicI64,
    /// The offset that the next record to become visible will have. It is at least
    /// [`min_offset`](field@Self::min_offset) and at most [`Self::next_append_offset`].
    pub(super) max_offset: AtomicI64,
    /// Whether the queue is in [`ConsumeQueueStore::dirty_queues`].
    pub(super) has_unwritten_units: AtomicBool,
    pub(super) deleted: AtomicBool,
    /// A bit set of [`QUEUE_BEING_DELETED`] and [`QUEUE_BEING_COMPACTED`].
    pub(super) append_control_flags: AtomicU8,
    pub(super) inner: Mutex<ConsumeQueueInner>,
}

#[derive(Default)]
pub(super) struct ConsumeQueueInner {
    /// The units from [`Self::cached_tail_start_offset`] up to [`ConsumeQueue::max_offset`].
    pub(super) cached_tail_units: VecDeque<CqUnit>,
    pub(super) cached_tail_start_offset: i64,
    /// The units below this queue offset have been written to files. The offset is at least
    /// [`Self::cached_tail_start_offset`], unless the queue is empty.
    pub(super) written_until_queue_offset: i64,
    /// The byte position within the queue at which each of its files starts, in ascending order.
    pub(super) file_start_positions: Vec<u64>,
    /// The [checksum](super::checksums) of the written units in the last block. It matches nothing
    /// if this process has neither written nor verified the start of that block.
    pub(super) last_block_checksum: u64,
}

impl ConsumeQueue {
    pub(super) fn new(topic: &str, queue_id: i32, offsets: std::ops::Range<i64>) -> Self {
        Self {
            topic: topic.into(),
            queue_id,
            index_key_prefix_hash: record::java_hash(record::java_hash(0, topic), "#"),
            instance_id: u64::MAX,
            is_light_queue: false,
            dir: PathBuf::new(),
            next_append_offset: AtomicI64::new(offsets.end),
            min_offset: AtomicI64::new(offsets.start),
            max_offset: AtomicI64::new(offsets.end),
            has_unwritten_units: AtomicBool::new(false),
            deleted: AtomicBool::new(false),
            append_control_flags: AtomicU8::new(0),
            inner: Mutex::new(ConsumeQueueInner::default()),
        }
    }

    /// Name of the topic or light queue that this queue belongs to.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Index of the queue within its topic on one broker, from 0.
    pub fn queue_id(&self) -> i32 {
        self.queue_id
    }

    /// First offset that can be read.
    pub fn min_offset(&self) -> i64 {
        self.min_offset
            .load(Ordering::Acquire)
            .min(self.max_offset())
    }

    /// The offset that the next visible record will have.
    pub fn max_offset(&self) -> i64 {
        self.max_offset.load(Ordering::Acquire)
    }

    /// The offset that the next appended record will get; at least [`Self::max_offset`].
    pub fn end_offset(&self) -> i64 {
        self.next_append_offset
            .load(Ordering::Relaxed)
            .max(self.max_offset())
    }

    pub(crate) fn index_key_prefix_hash(&self) -> i32 {
        self.index_key_prefix_hash
    }

    /// Returns the flags that an append must respect: [`QUEUE_BEING_DELETED`] and
    /// [`QUEUE_BEING_COMPACTED`]. Nearly all queues have neither flag set.
    pub(crate) fn flags(&self) -> u8 {
        self.append_control_flags.load(Ordering::Relaxed)
    }

    pub(super) fn mark(&self, mark: u8, is_set: bool) {
        if is_set {
            self.append_control_flags.fetch_or(mark, Ordering::Relaxed)
        } else {
            self.append_control_flags
                .fetch_and(!mark, Ordering::Relaxed)
        };
    }

    /// Sets or clears the flag `QUEUE_BEING_COMPACTED`. While the flag is set, each record that is
    /// appended to this queue is compared with the newest record that has the same key. Set the
    /// flag only under the append lock.
    pub(crate) fn watch(&self, is_watched: bool) {
        self.mark(QUEUE_BEING_COMPACTED, is_watched);
    }

    pub(crate) fn has_files(&self) -> bool {
        !self.inner.lock().file_start_positions.is_empty()
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.deleted.load(Ordering::Acquire)
    }

    /// Assigns the next offset. Call it only under the append lock.
    pub(crate) fn take_offset(&self) -> i64 {
        let offset = self.next_append_offset.load(Ordering::Relaxed);
        self.next_append_offset.store(offset + 1, Ordering::Relaxed);
        offset
    }

    /// Copies up to `count` units from memory. Returns false if the unit at `offset` is not in
    /// memory.
    pub(crate) fn units_in_memory(&self, offset: i64, count: usize, out: &mut Vec<CqUnit>) -> bool {
        let inner = self.inner.lock();
        let Some(from) = offset
            .checked_sub(inner.cached_tail_start_offset)
            .and_then(|n| usize::try_from(n).ok())
        else {
            return false;
        };
        if from >= inner.cached_tail_units.len() {
            return false;
        }
        let to = inner.cached_tail_units.len().min(from + count);
        out.extend(inner.cached_tail_units.range(from..to));
        true
    }
}
