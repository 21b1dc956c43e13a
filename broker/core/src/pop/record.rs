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

use super::queue::{LeaseChange, LeasedBatch, MAX_BATCH, OrderedBatchInfo, PopBatchId};
use super::{PopQueueId, PopSource};

const VERSION: u8 = 1;

/// The bytes are not such a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a list of leases")]
pub struct MalformedLeaseRecord;

/// Writes a list of changes.
#[derive(Debug, Default)]
pub struct LeaseRecordWriter {
    body: Vec<u8>,
    /// Group and topic of the last change.
    last: Option<(Box<str>, Box<str>)>,
}

impl LeaseRecordWriter {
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
    pub fn push(&mut self, group: &str, topic: &str, queue: PopQueueId, change: &LeaseChange) {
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
            LeaseChange::Restarted { next } => {
                self.body.push(0);
                self.put(&next.to_be_bytes());
            }
            LeaseChange::Leased { id, batch, next } => {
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
            LeaseChange::Released { id, messages } => {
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
    mut take: impl FnMut(&str, &str, PopQueueId, LeaseChange),
) -> Result<(), MalformedLeaseRecord> {
    let mut fields = LeaseRecordReader(body);
    if fields.byte()? != VERSION {
        return Err(MalformedLeaseRecord);
    }
    let (mut group, mut topic) = ("", "");
    while !fields.0.is_empty() {
        if fields.byte()? == 1 {
            group = fields.name()?;
            topic = fields.name()?;
        }
        let source = match fields.byte()? {
            0 => PopSource::Topic,
            1 => PopSource::Retry,
            2 => PopSource::RetryV2,
            _ => return Err(MalformedLeaseRecord),
        };
        let id = i32::from_be_bytes(fields.array()?);
        let change = match fields.byte()? {
            0 => LeaseChange::Restarted {
                next: fields.long()?,
            },
            kind @ (1 | 2) => fields.leased(kind == 2)?,
            3 => LeaseChange::Released {
                id: fields.id()?,
                messages: u32::from_be_bytes(fields.array()?),
            },
            _ => return Err(MalformedLeaseRecord),
        };
        take(group, topic, PopQueueId { source, id }, change);
    }
    Ok(())
}

struct LeaseRecordReader<'a>(&'a [u8]);

impl<'a> LeaseRecordReader<'a> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], MalformedLeaseRecord> {
        let (value, rest) = self.0.split_first_chunk().ok_or(MalformedLeaseRecord)?;
        self.0 = rest;
        Ok(*value)
    }

    fn byte(&mut self) -> Result<u8, MalformedLeaseRecord> {
        self.array().map(|[byte]| byte)
    }

    fn long(&mut self) -> Result<i64, MalformedLeaseRecord> {
        self.array().map(i64::from_be_bytes)
    }

    fn text(&mut self, length: usize) -> Result<&'a str, MalformedLeaseRecord> {
        let (text, rest) = self
            .0
            .split_at_checked(length)
            .ok_or(MalformedLeaseRecord)?;
        self.0 = rest;
        std::str::from_utf8(text).map_err(|_| MalformedLeaseRecord)
    }

    fn name(&mut self) -> Result<&'a str, MalformedLeaseRecord> {
        let length = u16::from_be_bytes(self.array()?);
        self.text(length.into())
    }

    fn id(&mut self) -> Result<PopBatchId, MalformedLeaseRecord> {
        Ok(PopBatchId {
            start: self.long()?,
            pop_time: self.long()?,
        })
    }

    fn list<T>(
        &mut self,
        mut entry: impl FnMut(&mut Self) -> Result<T, MalformedLeaseRecord>,
    ) -> Result<Box<[T]>, MalformedLeaseRecord> {
        let count = self.byte()?;
        if usize::from(count) > MAX_BATCH {
            return Err(MalformedLeaseRecord);
        }
        (0..count).map(|_| entry(self)).collect()
    }

    fn leased(&mut self, is_ordered: bool) -> Result<LeaseChange, MalformedLeaseRecord> {
        let id = self.id()?;
        let until = self.long()?;
        let open = u32::from_be_bytes(self.array()?);
        let next = self.long()?;
        let distances = self.list(|fields| fields.array().map(u32::from_be_bytes))?;
        let order = if is_ordered {
            let repeats = self.list(|fields| fields.array().map(u16::from_be_bytes))?;
            let length = self.byte()?;
            let attempt = self.text(length.into())?.into();
            Some(Box::new(OrderedBatchInfo { attempt, repeats }))
        } else {
            None
        };
        // Offsets near the highest number could not be added up.
        let fits = (0..=i64::MAX / 2).contains(&id.start) && open != 0;
        if !fits {
            return Err(MalformedLeaseRecord);
        }
        let batch = LeasedBatch {
            until,
            open,
            distances,
            order,
        };
        Ok(LeaseChange::Leased { id, batch, next })
    }
}
