//! The body of a record in the topic of the leases: a list of changes.
//!
//! | Field | Bytes |
//! |---|---|
//! | version, 1 | 1 |
//! | then for each change: 1 if names follow, 0 if they are those of the change before | 1 |
//! | length of the group's name, the name, length of the topic's name, the name | 2, n, 2, n |
//! | source: 0 topic, 1 or 2 retry topic | 1 |
//! | queue id | 4 |
//! | kind: 0 restarted, 1 leased, 2 leased in order, 3 released | 1 |
//! | 0: next | 8 |
//! | 1, 2: start, pop time, until, open, next | 8, 8, 8, 4, 8 |
//! | 1, 2: number of distances, each distance | 1, 4 |
//! | 2: number of repeats, each one; length of the attempt, its text | 1, 2, 1, n |
//! | 3: start, pop time, messages | 8, 8, 4 |
//!
//! Numbers are big-endian.
//!
//! The holder of a batch is written before it, as a change of kind 3 without messages whose start
//! is the holder. Its pop time is 1 if the batch is suspended. Earlier versions refuse a record
//! with an unknown kind, but this changes nothing for them.

use std::num::NonZeroU64;

use super::queue::{
    LeasedPopBatch, MAX_BATCH, OrderedPopBatchInfo, PopBatchId, PopLeaseChange, PopLeaseHolder,
};
use super::{PopQueueId, PopTopicKind};

const VERSION: u8 = 1;

/// The bytes are not such a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a list of leases")]
pub struct MalformedPopLeaseRecord;

/// Writes a list of changes.
#[derive(Debug, Default)]
pub struct PopLeaseRecordWriter {
    body: Vec<u8>,
    /// Group and topic of the last change.
    last: Option<(Box<str>, Box<str>)>,
}

impl PopLeaseRecordWriter {
    /// Whether nothing was written.
    pub fn is_empty(&self) -> bool {
        self.body.is_empty()
    }

    /// The list so far.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Takes the list and begins a new one.
    pub fn take(&mut self) -> Vec<u8> {
        self.last = None;
        std::mem::take(&mut self.body)
    }

    /// Appends a change.
    pub fn push(&mut self, group: &str, topic: &str, queue: PopQueueId, change: &PopLeaseChange) {
        if let PopLeaseChange::Leased { batch, .. } = change
            && (batch.holder.is_some() || batch.is_suspended)
        {
            let id = PopBatchId {
                start: batch
                    .holder
                    .map_or(0, |holder| holder.0.get().cast_signed()),
                pop_time: batch.is_suspended.into(),
            };
            self.push(
                group,
                topic,
                queue,
                &PopLeaseChange::Released { id, messages: 0 },
            );
        }
        if self.body.is_empty() {
            self.body.push(VERSION);
        }
        let is_same = |(g, t): &(Box<str>, Box<str>)| **g == *group && **t == *topic;
        if self.last.as_ref().is_some_and(is_same) {
            self.body.push(0);
        } else {
            self.body.push(1);
            self.text(group);
            self.text(topic);
            self.last = Some((group.into(), topic.into()));
        }
        self.body.push(queue.source as u8);
        self.put(&queue.id.to_be_bytes());
        match change {
            PopLeaseChange::Restarted { next } => {
                self.body.push(0);
                self.put(&next.to_be_bytes());
            }
            PopLeaseChange::Leased { id, batch, next } => {
                self.body.push(if batch.order.is_some() { 2 } else { 1 });
                self.id(*id);
                self.put(&batch.until.to_be_bytes());
                self.put(&batch.open.to_be_bytes());
                self.put(&next.to_be_bytes());
                self.body.push(count(batch.distances.len()));
                for distance in &batch.distances {
                    self.put(&distance.to_be_bytes());
                }
                if let Some(order) = &batch.order {
                    self.body.push(count(order.repeats.len()));
                    for repeats in &order.repeats {
                        self.put(&repeats.to_be_bytes());
                    }
                    // A longer id is not stored. Its consumer then has to wait until the lease
                    // ends.
                    let attempt = u8::try_from(order.attempt.len()).unwrap_or(0);
                    self.body.push(attempt);
                    self.put(&order.attempt.as_bytes()[..attempt.into()]);
                }
            }
            PopLeaseChange::Released { id, messages } => {
                self.body.push(3);
                self.id(*id);
                self.put(&messages.to_be_bytes());
            }
        }
    }

    fn put(&mut self, bytes: &[u8]) {
        self.body.extend_from_slice(bytes);
    }

    fn id(&mut self, id: PopBatchId) {
        self.put(&id.start.to_be_bytes());
        self.put(&id.pop_time.to_be_bytes());
    }

    fn text(&mut self, text: &str) {
        // Names of topics and groups are far shorter.
        let length = u16::try_from(text.len()).unwrap_or(0);
        self.put(&length.to_be_bytes());
        self.put(&text.as_bytes()[..length.into()]);
    }
}

fn count(entries: usize) -> u8 {
    debug_assert!(entries <= MAX_BATCH);
    entries as u8
}

/// Reads a list of changes. `take` gets the group, the topic, the queue and the change.
pub fn read(
    body: &[u8],
    mut take: impl FnMut(&str, &str, PopQueueId, PopLeaseChange),
) -> Result<(), MalformedPopLeaseRecord> {
    let mut fields = PopLeaseRecordReader(body);
    if fields.byte()? != VERSION {
        return Err(MalformedPopLeaseRecord);
    }
    let (mut group, mut topic) = ("", "");
    let mut prefix = None;
    while !fields.0.is_empty() {
        if fields.byte()? == 1 {
            group = fields.name()?;
            topic = fields.name()?;
        }
        let source = match fields.byte()? {
            0 => PopTopicKind::Topic,
            1 => PopTopicKind::Retry,
            2 => PopTopicKind::RetryV2,
            _ => return Err(MalformedPopLeaseRecord),
        };
        let id = i32::from_be_bytes(fields.array()?);
        let change = match fields.byte()? {
            0 => PopLeaseChange::Restarted {
                next: fields.long()?,
            },
            kind @ (1 | 2) => fields.leased(kind == 2, prefix.take())?,
            3 => PopLeaseChange::Released {
                id: fields.id()?,
                messages: u32::from_be_bytes(fields.array()?),
            },
            _ => return Err(MalformedPopLeaseRecord),
        };
        match change {
            PopLeaseChange::Released { id, messages: 0 } => prefix = Some(id),
            change => take(group, topic, PopQueueId { source, id }, change),
        }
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

    fn id(&mut self) -> Result<PopBatchId, MalformedPopLeaseRecord> {
        Ok(PopBatchId {
            start: self.long()?,
            pop_time: self.long()?,
        })
    }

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

    /// `prefix` is the id in the change without messages before this one.
    fn leased(
        &mut self,
        is_ordered: bool,
        prefix: Option<PopBatchId>,
    ) -> Result<PopLeaseChange, MalformedPopLeaseRecord> {
        let id = self.id()?;
        let until = self.long()?;
        let open = u32::from_be_bytes(self.array()?);
        let next = self.long()?;
        let distances = self.list(|fields| fields.array().map(u32::from_be_bytes))?;
        let order = if is_ordered {
            let repeats = self.list(|fields| fields.array().map(u16::from_be_bytes))?;
            let length = self.byte()?;
            let attempt = self.text(length.into())?.into();
            Some(Box::new(OrderedPopBatchInfo { attempt, repeats }))
        } else {
            None
        };
        // Offsets near the highest number could not be added up.
        let fits = (0..=i64::MAX / 2).contains(&id.start) && open != 0;
        if !fits {
            return Err(MalformedPopLeaseRecord);
        }
        let batch = LeasedPopBatch {
            until,
            open,
            distances,
            order,
            holder: prefix
                .and_then(|id| NonZeroU64::new(id.start.cast_unsigned()))
                .map(PopLeaseHolder),
            is_suspended: prefix.is_some_and(|id| id.pop_time == 1),
        };
        Ok(PopLeaseChange::Leased { id, batch, next })
    }
}
