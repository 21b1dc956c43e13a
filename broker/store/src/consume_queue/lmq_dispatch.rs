//! Assigns a new record its offsets in light queues (upstream `LmqDispatch`).

use std::collections::HashMap;
use std::sync::Arc;

use crate::commit_log::lmq::{
    NAMED, NAMES, OFFSETS, SEPARATOR, light_queues, may_be_in_light_queues,
};
use crate::commit_log::record;
use crate::commit_log::record::MAX_PROPERTIES;
use crate::consume_queue::{ConsumeQueue, ConsumeQueueStore};
use crate::error::PutError;

/// How many records of one append name a light queue, by the queue's name.
pub(crate) type LmqRecordCounts = HashMap<Box<str>, i64>;

/// The light queues of a record that is being appended.
pub(crate) struct LmqDispatch {
    /// The record's properties. [`LmqDispatch::assign_offsets`] adds the offsets.
    pub(crate) properties: Vec<u8>,
    /// Length without the offsets.
    base: usize,
    /// Number of names, including those that name no light queue.
    names: usize,
    pub(crate) queues: Vec<LmqTarget>,
}

pub(crate) struct LmqTarget {
    /// Its place among the names.
    at: usize,
    pub(crate) queue: Arc<ConsumeQueue>,
    /// Number of earlier records of the same append that are in this queue, too.
    before: i64,
}

impl LmqDispatch {
    /// Finds the light queues that the properties name. Creates missing ones, up to `limit` in all.
    pub(crate) fn from_properties(
        queues: &ConsumeQueueStore,
        limit: usize,
        topic: &str,
        properties: &[u8],
        named: &mut LmqRecordCounts,
    ) -> Result<Option<Box<Self>>, PutError> {
        if NAMED.find(properties).is_none() || !may_be_in_light_queues(topic) {
            return Ok(None);
        }
        let Some(names) = record::property(properties, NAMES) else {
            return Ok(None);
        };
        // Offsets of an earlier place of this message are replaced.
        let kept = properties
            .split(|b| *b == 2)
            .filter(|entry| !entry.is_empty() && !record::is_property(entry, OFFSETS));
        let mut own = Vec::with_capacity(properties.len() + 64);
        for entry in kept {
            own.extend_from_slice(entry);
            own.push(2);
        }
        let mut found = Vec::new();
        for (at, name) in light_queues(&names) {
            let queue = match queues.find(name, 0) {
                Ok(Some(queue)) => queue,
                Ok(None) if queues.light_queues() >= limit => {
                    return Err(PutError::TooManyLightQueues(limit));
                }
                _ => queues.get(name, 0).map_err(|error| {
                    tracing::error!(name, %error, "cannot open a light queue");
                    PutError::Busy("a light queue cannot be opened")
                })?,
            };
            let count = named.entry(name.into()).or_default();
            found.push(LmqTarget {
                at,
                queue,
                before: *count,
            });
            *count += 1;
        }
        if found.is_empty() {
            return Ok(None);
        }
        Ok(Some(Box::new(Self {
            base: own.len(),
            properties: own,
            names: names.split(SEPARATOR).count(),
            queues: found,
        })))
    }

    /// Adds the offsets that the record will get. Call it under the append lock.
    pub(crate) fn assign_offsets(&mut self) -> Result<(), PutError> {
        let out = &mut self.properties;
        out.truncate(self.base);
        out.extend_from_slice(OFFSETS.as_bytes());
        out.push(1);
        let mut queues = self.queues.iter().peekable();
        for at in 0..self.names {
            if at > 0 {
                out.push(SEPARATOR as u8);
            }
            // Upstream needs a number for each name.
            let offset = queues.next_if(|queue| queue.at == at);
            let offset = offset.map_or(0, |light| light.queue.end_offset() + light.before);
            out.extend_from_slice(offset.to_string().as_bytes());
        }
        out.push(2);
        if out.len() <= MAX_PROPERTIES {
            Ok(())
        } else {
            Err(PutError::PropertiesTooLong(out.len()))
        }
    }
}
