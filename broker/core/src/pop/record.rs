//! The body of a record in the lease topic: a version byte, then a list of entries.
//!
//! | Field of an entry | Bytes |
//! |---|---|
//! | type: 0 change with the same group and topic as the previous change, 1 change with names, 2 group cleared | 1 |
//! | type 1, 2: length of the group's name, the name. Type 2 ends here | 2, n |
//! | type 1: length of the topic's name, the name | 2, n |
//! | source: 0 topic, 1 or 2 retry topic | 1 |
//! | queue id | 4 |
//! | kind: 0 restarted, 1 leased, 2 released | 1 |
//! | restarted: next | 8 |
//! | released: start, pop time, messages | 8, 8, 4 |
//! | leased: flags (1 ordered, 2 suspended, 4 has a holder) | 1 |
//! | leased: start, pop time, invisible until, unacknowledged bits, next | 8, 8, 8, 4, 8 |
//! | leased: number of distances, each distance | 1, 4 |
//! | ordered: number of redelivery counts, each count; length of the attempt id, its text | 1, 2, 1, n |
//! | has a holder: the holder | 8 |
//!
//! Numbers are big-endian.

use std::num::NonZeroU64;

use super::queue::{
    LeasedPopBatch, MAX_BATCH, OrderedPopBatchInfo, PopAutoRenewConsumerId, PopBatchId,
    PopLeaseChange,
};
use super::{PopQueueId, PopSourceTopicKind};

const VERSION: u8 = 2;

mod entry_type {
    pub(super) const SAME_NAMES: u8 = 0;
    pub(super) const NEW_NAMES: u8 = 1;
    pub(super) const GROUP_CLEARED: u8 = 2;
}

mod kind {
    pub(super) const RESTARTED: u8 = 0;
    pub(super) const LEASED: u8 = 1;
    pub(super) const RELEASED: u8 = 2;
}

mod flag {
    pub(super) const ORDERED: u8 = 1;
    pub(super) const SUSPENDED: u8 = 2;
    pub(super) const HAS_HOLDER: u8 = 4;
    pub(super) const ALL: u8 = ORDERED | SUSPENDED | HAS_HOLDER;
}

/// An entry of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PopLeaseRecordEntry<'a> {
    /// A change of one queue's leases.
    Change {
        group: &'a str,
        topic: &'a str,
        queue: PopQueueId,
        change: PopLeaseChange,
    },
    /// Invalidates all earlier entries of this consumer group.
    GroupCleared(&'a str),
}

/// The error for a record body that is not a valid list of lease entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a list of leases")]
pub struct MalformedPopLeaseRecord;

/// Writes the body of a record.
#[derive(Debug, Default)]
pub struct PopLeaseRecordEncoder {
    body: Vec<u8>,
    last_group_topic: Option<(Box<str>, Box<str>)>,
}

impl PopLeaseRecordEncoder {
    /// Whether the body has no entries yet.
    pub fn is_empty(&self) -> bool {
        self.body.is_empty()
    }

    /// The body that has been encoded so far.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Takes the encoded body and begins a new one.
    pub fn take(&mut self) -> Vec<u8> {
        self.last_group_topic = None;
        std::mem::take(&mut self.body)
    }

    /// Appends [`PopLeaseRecordEntry::GroupCleared`].
    pub fn push_group_cleared(&mut self, group: &str) {
        self.begin_entry(entry_type::GROUP_CLEARED);
        self.put_name(group);
    }

    /// Appends [`PopLeaseRecordEntry::Change`].
    pub fn push(&mut self, group: &str, topic: &str, queue: PopQueueId, change: &PopLeaseChange) {
        let is_same = |(g, t): &(Box<str>, Box<str>)| **g == *group && **t == *topic;
        if self.last_group_topic.as_ref().is_some_and(is_same) {
            self.begin_entry(entry_type::SAME_NAMES);
        } else {
            self.begin_entry(entry_type::NEW_NAMES);
            self.put_name(group);
            self.put_name(topic);
            self.last_group_topic = Some((group.into(), topic.into()));
        }

        self.body.push(queue.topic_kind as u8);
        self.put(&queue.id.to_be_bytes());

        match change {
            PopLeaseChange::Restarted { next } => {
                self.body.push(kind::RESTARTED);
                self.put(&next.to_be_bytes());
            }
            PopLeaseChange::Leased { id, batch, next } => self.put_leased(*id, batch, *next),
            PopLeaseChange::Released { id, messages } => {
                self.body.push(kind::RELEASED);
                self.put_batch_id(*id);
                self.put(&messages.to_be_bytes());
            }
        }
    }

    /// Encodes a [`PopLeaseChange::Leased`]: its kind byte, followed by its fields. The [module
    /// documentation](self) gives the layout.
    ///
    /// This change says that the messages of `batch` were popped, and are *leased* to their
    /// consumer: they are invisible to other consumers for a while. `next_offset` is the queue
    /// offset of the next message to hand out.
    #[inline]
    fn put_leased(&mut self, id: PopBatchId, batch: &LeasedPopBatch, next_offset: i64) {
        // A batch is *suspended* if its next delivery does not count as a new attempt. The *holder*
        // of a batch is the consumer for which the broker renews the lease automatically.
        let flags = (u8::from(batch.ordered_pop_info.is_some()) * flag::ORDERED)
            | (u8::from(batch.skips_reconsume_increment) * flag::SUSPENDED)
            | (u8::from(batch.auto_renew_consumer.is_some()) * flag::HAS_HOLDER);
        self.put(&[kind::LEASED, flags]);
        self.put_batch_id(id);
        self.put(&batch.invisible_until_ms.to_be_bytes());
        self.put(&batch.unacked_bits.to_be_bytes());
        self.put(&next_offset.to_be_bytes());

        self.body.push(length_byte(batch.offset_diffs.len()));
        for offset_diff in &batch.offset_diffs {
            self.put(&offset_diff.to_be_bytes());
        }

        if let Some(ordered_info) = &batch.ordered_pop_info {
            self.body
                .push(length_byte(ordered_info.reconsume_times.len()));
            for reconsume_count in &ordered_info.reconsume_times {
                self.put(&reconsume_count.to_be_bytes());
            }

            // An ordered consumer can repeat a pop by sending the same attempt id. An attempt id of
            // more than 255 bytes is stored as empty. Once the leases have been reloaded from the
            // log, a consumer with such a long id therefore cannot repeat its pop, and has to wait
            // until the lease expires.
            let attempt_id_length = u8::try_from(ordered_info.attempt_id.len()).unwrap_or(0);
            self.body.push(attempt_id_length);
            self.put(&ordered_info.attempt_id.as_bytes()[..attempt_id_length.into()]);
        }

        if let Some(holder) = batch.auto_renew_consumer {
            self.put(&holder.0.get().to_be_bytes());
        }
    }

    fn begin_entry(&mut self, entry_type: u8) {
        if self.body.is_empty() {
            self.body.push(VERSION);
        }
        self.body.push(entry_type);
    }

    fn put(&mut self, bytes: &[u8]) {
        self.body.extend_from_slice(bytes);
    }

    fn put_batch_id(&mut self, id: PopBatchId) {
        self.put(&id.start_offset.to_be_bytes());
        self.put(&id.pop_time.to_be_bytes());
    }

    fn put_name(&mut self, text: &str) {
        // The fallback is never used, because names of topics and groups are far shorter than 64
        // KiB.
        let length = u16::try_from(text.len()).unwrap_or(0);
        self.put(&length.to_be_bytes());
        self.put(&text.as_bytes()[..length.into()]);
    }
}

fn length_byte(entries: usize) -> u8 {
    debug_assert!(entries <= MAX_BATCH);
    entries as u8
}

/// Decodes the body of a lease record, and calls `visit` with each of its entries in order. The
/// [module documentation](self) gives the layout.
///
/// # Errors
///
/// Fails at the first entry that cannot be decoded.
pub fn read<'a>(
    body: &'a [u8],
    mut visit: impl FnMut(PopLeaseRecordEntry<'a>),
) -> Result<(), MalformedPopLeaseRecord> {
    let mut fields = PopLeaseRecordReader(body);
    if fields.byte()? != VERSION {
        return Err(MalformedPopLeaseRecord);
    }

    // An entry of the type `SAME_NAMES` has no names of its own. It reuses the group and the topic
    // of the previous change.
    let mut group = "";
    let mut topic = "";
    while !fields.0.is_empty() {
        match fields.byte()? {
            entry_type::SAME_NAMES => {}
            entry_type::NEW_NAMES => (group, topic) = (fields.name()?, fields.name()?),
            entry_type::GROUP_CLEARED => {
                visit(PopLeaseRecordEntry::GroupCleared(fields.name()?));
                continue;
            }
            _ => return Err(MalformedPopLeaseRecord),
        }

        let queue = fields.queue()?;
        let change = fields.change()?;
        visit(PopLeaseRecordEntry::Change {
            group,
            topic,
            queue,
            change,
        });
    }
    Ok(())
}

struct PopLeaseRecordReader<'a>(&'a [u8]);

impl<'a> PopLeaseRecordReader<'a> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], MalformedPopLeaseRecord> {
        let (value, rest) = self.0.split_first_chunk().ok_or(MalformedPopLeaseRecord)?;
        self.0 = rest;
        Ok(*value)
    }

    fn byte(&mut self) -> Result<u8, MalformedPopLeaseRecord> {
        self.array().map(|[byte]| byte)
    }

    fn long(&mut self) -> Result<i64, MalformedPopLeaseRecord> {
        self.array().map(i64::from_be_bytes)
    }

    fn text(&mut self, length: usize) -> Result<&'a str, MalformedPopLeaseRecord> {
        let (text, rest) = self
            .0
            .split_at_checked(length)
            .ok_or(MalformedPopLeaseRecord)?;
        self.0 = rest;
        std::str::from_utf8(text).map_err(|_| MalformedPopLeaseRecord)
    }

    fn name(&mut self) -> Result<&'a str, MalformedPopLeaseRecord> {
        let length = u16::from_be_bytes(self.array()?);
        self.text(length.into())
    }

    fn batch_id(&mut self) -> Result<PopBatchId, MalformedPopLeaseRecord> {
        Ok(PopBatchId {
            start_offset: self.long()?,
            pop_time: self.long()?,
        })
    }

    /// Reads a count byte, followed by that many entries.
    fn list<T>(
        &mut self,
        mut entry: impl FnMut(&mut Self) -> Result<T, MalformedPopLeaseRecord>,
    ) -> Result<Box<[T]>, MalformedPopLeaseRecord> {
        let count = self.byte()?;
        if usize::from(count) > MAX_BATCH {
            return Err(MalformedPopLeaseRecord);
        }
        (0..count).map(|_| entry(self)).collect()
    }

    /// Reads the fields of a [`PopLeaseChange::Leased`], whose kind byte has already been read.
    /// This change says that a batch of messages was popped, and is invisible to other consumers
    /// for a while. The first field holds flags, which say which of the optional fields are
    /// present.
    fn leased_change(&mut self) -> Result<PopLeaseChange, MalformedPopLeaseRecord> {
        let flags = self.byte()?;
        let id = self.batch_id()?;
        let invisible_until_ms = self.long()?;
        let unacked_bits = u32::from_be_bytes(self.array()?);
        let next = self.long()?;
        let offset_diffs = self.list(|fields| fields.array().map(u32::from_be_bytes))?;

        let ordered_info = if flags & flag::ORDERED != 0 {
            let reconsume_times = self.list(|fields| fields.array().map(u16::from_be_bytes))?;
            let attempt_id_length = self.byte()?;
            let attempt_id = self.text(attempt_id_length.into())?.into();
            Some(Box::new(OrderedPopBatchInfo {
                attempt_id,
                reconsume_times,
            }))
        } else {
            None
        };

        // The *holder* of a batch is the consumer for which the broker renews the lease
        // automatically.
        let holder = if flags & flag::HAS_HOLDER != 0 {
            let holder = NonZeroU64::new(u64::from_be_bytes(self.array()?));
            Some(PopAutoRenewConsumerId(
                holder.ok_or(MalformedPopLeaseRecord)?,
            ))
        } else {
            None
        };

        // Reject values that the encoder never writes. The start offset has an upper limit, so that
        // adding one of the `offset_diffs` to it cannot overflow.
        let is_offset_valid = (0..=i64::MAX / 2).contains(&id.start_offset);
        let has_unknown_flags = flags & !flag::ALL != 0;
        let is_empty_batch = unacked_bits == 0;
        if !is_offset_valid || is_empty_batch || has_unknown_flags {
            return Err(MalformedPopLeaseRecord);
        }

        let batch = LeasedPopBatch {
            invisible_until_ms,
            unacked_bits,
            offset_diffs,
            ordered_pop_info: ordered_info,
            auto_renew_consumer: holder,
            skips_reconsume_increment: flags & flag::SUSPENDED != 0,
        };
        Ok(PopLeaseChange::Leased { id, batch, next })
    }

    /// Reads the queue that a change applies to.
    fn queue(&mut self) -> Result<PopQueueId, MalformedPopLeaseRecord> {
        let topic_kind = match self.byte()? {
            0 => PopSourceTopicKind::Topic,
            1 => PopSourceTopicKind::Retry,
            2 => PopSourceTopicKind::RetryV2,
            _ => return Err(MalformedPopLeaseRecord),
        };
        let id = i32::from_be_bytes(self.array()?);
        Ok(PopQueueId { topic_kind, id })
    }

    /// Reads a change: its kind byte, followed by its fields.
    fn change(&mut self) -> Result<PopLeaseChange, MalformedPopLeaseRecord> {
        match self.byte()? {
            kind::RESTARTED => Ok(PopLeaseChange::Restarted { next: self.long()? }),
            kind::LEASED => self.leased_change(),
            kind::RELEASED => Ok(PopLeaseChange::Released {
                id: self.batch_id()?,
                messages: u32::from_be_bytes(self.array()?),
            }),
            _ => Err(MalformedPopLeaseRecord),
        }
    }
}
