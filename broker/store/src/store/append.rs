//! Appending: assigns offsets, encodes records and copies them into the ring, under one short lock.

use super::*;
use crate::commit_log::lmq::LITE_PROPERTIES_PREFIX;

/// In a Raft log, this part of the ring is reserved for entries without messages, so that the group
/// can work even if the disk is full.
const RAFT_ENTRY_RESERVE: u64 = 128 << 10;
/// The buffer for building frames is shrunk to this size after use.
const MAX_RETAINED_FRAME_BYTES: usize = 1 << 20;

impl MessageStore {
    /// Appends records to the ring and assigns their positions, queue offsets and store timestamp.
    /// Either all records are appended or none. Nothing is written to disk; call
    /// [`MessageStore::drive`] afterwards.
    ///
    /// In a Raft log, all records together form one entry, and only the leader may append.
    ///
    /// # Errors
    ///
    /// If the store is unwritable, busy or not the leader, or a message exceeds a limit.
    pub fn append(&self, messages: &[PutMessage<'_>]) -> Result<AppendResult, PutError> {
        self.append_with(AppendPriorityOnFullDisk::Producer, messages)
    }

    /// Like [`MessageStore::append`], but `priority` decides whether a full disk refuses the
    /// records.
    ///
    /// # Errors
    ///
    /// If the store is unwritable, busy or not the leader, or a message exceeds a limit.
    pub fn append_with(
        &self,
        priority: AppendPriorityOnFullDisk,
        messages: &[PutMessage<'_>],
    ) -> Result<AppendResult, PutError> {
        let mut encoded = SmallVec::<[_; 1]>::new();
        let result = self
            .check_writable(priority, || payload_bytes(messages))
            .map_err(PutError::from)
            .and_then(|()| self.encode(messages, self.config.max_message_size, &mut encoded))
            .and_then(|()| self.append_encoded(messages, &mut encoded, || Ok(())));
        let bytes = result
            .as_ref()
            .map(|done| done.end_phy_offset - done.phy_offset);
        self.count_puts(messages.len(), bytes.ok());
        result
    }

    /// Like [`MessageStore::append_with`], with records of the broker's state before and behind the
    /// messages. `maxMessageSize` does not apply to these, and neither the statistics nor
    /// [`AppendResult::records`] count them.
    ///
    /// # Errors
    ///
    /// If the store is unwritable, busy or not the leader, or a message exceeds a limit.
    pub fn append_with_state(
        &self,
        priority: AppendPriorityOnFullDisk,
        before: Option<PutMessage<'_>>,
        messages: &[PutMessage<'_>],
        behind: PutMessage<'_>,
    ) -> Result<AppendResult, PutError> {
        let before = before.as_slice();
        let all = [before, messages, &[behind]].concat();
        let mut encoded = SmallVec::<[_; 1]>::new();
        let mut result = self
            .check_writable(priority, || payload_bytes(&all))
            .map_err(PutError::from)
            .and_then(|()| self.encode(before, usize::MAX, &mut encoded))
            .and_then(|()| self.encode(messages, self.config.max_message_size, &mut encoded))
            .and_then(|()| self.encode(&[behind], usize::MAX, &mut encoded))
            .and_then(|()| self.append_encoded(&all, &mut encoded, || Ok(())));
        let bytes = result.as_mut().ok().map(|done| {
            done.records.pop();
            done.records.drain(..before.len());
            done.records.iter().map(|r| u64::from(r.size)).sum()
        });
        self.count_puts(messages.len(), bytes);
        result
    }

    /// Whether this is the log of a dledger member, in which each append is one entry.
    pub fn is_raft_log(&self) -> bool {
        self.raft_frame_index.is_some()
    }

    /// `bytes` is `None` if the messages were refused.
    #[inline]
    fn count_puts(&self, messages: usize, bytes: Option<u64>) {
        let counters = &self.counters;
        if let Some(bytes) = bytes {
            counters
                .put_times
                .fetch_add(messages as u64, Ordering::Relaxed);
            counters.put_bytes.fetch_add(bytes, Ordering::Relaxed);
        } else {
            counters
                .put_failed
                .fetch_add(messages as u64, Ordering::Relaxed);
        }
    }

    /// Encodes the messages into `encoded`. The result is not returned by value, because records
    /// are large and would be copied.
    pub(crate) fn encode<'a>(
        &self,
        messages: &[PutMessage<'a>],
        body_limit: usize,
        encoded: &mut SmallVec<[EncodedRecord<'a>; 1]>,
    ) -> Result<(), PutError> {
        let limit = body_limit.saturating_add(record::RECORD_OVERHEAD);
        let mut named = crate::consume_queue::lmq_dispatch::BatchRecordCountsByLmqName::new();
        encoded.reserve(messages.len());
        for message in messages {
            let topic = message.queue.topic();
            if topic.len() > record::MAX_TOPIC {
                return Err(PutError::TopicTooLong(topic.len()));
            }
            if message.properties.len() > record::MAX_PROPERTIES {
                return Err(PutError::PropertiesTooLong(message.properties.len()));
            }
            if message.body.len() > body_limit {
                return Err(PutError::MessageTooLarge {
                    size: message.body.len(),
                    limit: body_limit,
                });
            }
            let fields = CommitLogRecordFields {
                topic,
                queue_id: message.queue.queue_id(),
                flag: message.flag,
                sys_flag: message.sys_flag,
                born_timestamp: message.born_timestamp,
                born_host: message.born_host,
                store_host: message.store_host,
                reconsume_times: message.reconsume_times,
                prepared_transaction_offset: message.prepared_transaction_offset,
                body: message.body,
                properties: message.properties,
            };
            let mut record = EncodedRecord::new(&fields);
            let limit = limit.min((self.log.segment_size() - END_FILE_MIN_BLANK) as usize);
            if record.size > limit {
                return Err(PutError::MessageTooLarge {
                    size: record.size,
                    limit,
                });
            }
            let is_lite = || message.properties.starts_with(LITE_PROPERTIES_PREFIX);
            if (self.config.enable_lmq || is_lite()) && record.in_consume_queue {
                record.lmq_dispatch = RecordLmqDispatchPlan::from_properties(
                    &self.queues,
                    self.config.max_light_queues,
                    topic,
                    message.properties,
                    (messages.len() > 1).then_some(&mut named),
                )?;
            }
            encoded.push(record);
        }
        Ok(())
    }

    /// Flow control: checks whether `total` more bytes can be appended.
    pub(super) fn check_capacity(&self, appended: u64, total: u64) -> Result<(), PutError> {
        self.check_log_capacity(appended, total)?;
        let undispatched =
            self.queues.unwritten_units() + self.index.as_ref().map_or(0, IndexService::pending);
        if undispatched > MAX_UNDISPATCHED {
            return Err(PutError::Busy(
                "too many messages wait for their queues and the index",
            ));
        }
        Ok(())
    }

    /// Checks only the limits of the log itself. For data that can be sent again later.
    pub(super) fn check_log_capacity(&self, appended: u64, total: u64) -> Result<(), PutError> {
        let kept = if self.raft_frame_index.is_some() {
            RAFT_ENTRY_RESERVE
        } else {
            0
        };
        self.check_ring_capacity(appended, total + kept)?;
        let written = self.written_offset.load(Ordering::Acquire);
        let unflushed = written.saturating_sub(self.flushed_offset.load(Ordering::Relaxed));
        if unflushed > self.config.max_unflushed_bytes {
            return Err(PutError::Busy("too many bytes wait to be synced to disk"));
        }
        Ok(())
    }

    pub(super) fn check_ring_capacity(&self, appended: u64, total: u64) -> Result<(), PutError> {
        if appended + total - self.written_offset.load(Ordering::Acquire)
            > self.tail_cache.capacity()
        {
            return Err(PutError::Busy("too many bytes wait to be written"));
        }
        Ok(())
    }

    /// `admit` is asked under the append lock.
    pub(crate) fn append_encoded(
        &self,
        messages: &[PutMessage<'_>],
        encoded: &mut [EncodedRecord<'_>],
        admit: impl FnOnce() -> Result<(), PutError>,
    ) -> Result<AppendResult, PutError> {
        let prefix_len = match self.raft_frame_index {
            Some(_) => FRAME_HEADER,
            None => 0,
        };
        let index = self.index.is_some();
        let mut records = SmallVec::with_capacity(messages.len());

        let mut guard = self.append_state.lock();
        let state = &mut *guard;
        for record in encoded
            .iter_mut()
            .filter(|record| record.lmq_dispatch.is_some())
        {
            record.place_in_light_queues()?;
        }
        let total: u64 = prefix_len as u64 + encoded.iter().map(|e| e.size as u64).sum::<u64>();
        if prefix_len > 0 && total + END_FILE_MIN_BLANK > self.log.segment_size() {
            let limit = (self.log.segment_size() - END_FILE_MIN_BLANK) as usize;
            return Err(PutError::MessageTooLarge {
                size: total as usize,
                limit,
            });
        }
        let largest = encoded
            .iter()
            .map(|e| e.size as u64)
            .max()
            .unwrap_or(0)
            .max(if prefix_len > 0 { total } else { 0 });
        if state.accepts_appends_only_as_leader && state.leader_term.is_none() {
            return Err(PutError::NotLeader);
        }
        let marks = messages.iter().fold(0, |all, m| all | m.queue.flags());
        if marks & REFUSED != 0 {
            return Err(PutError::Busy("the topic is being deleted"));
        }
        admit()?;
        if self.reput_from_offset.load(Ordering::Acquire) != u64::MAX {
            // This broker was a slave or a follower and now accepts messages itself. All received
            // records must first be in their queues, because the next queue offsets follow them.
            if self.confirm_offset() < state.tail_cache_writer.next_phy_offset {
                return Err(PutError::Busy(
                    "replicated messages are not in their queues yet",
                ));
            }
            self.reput_from_offset.store(u64::MAX, Ordering::Release);
        }
        // A blank record may be added before the records. It is at most as long as the largest of
        // them.
        self.check_capacity(
            state.tail_cache_writer.next_phy_offset,
            total + largest + END_FILE_MIN_BLANK,
        )?;
        if let (Some(frames), Some(term)) = (&self.raft_frame_index, state.leader_term) {
            self.run_frame_append_hook(frames, state, term, total)?;
        }
        // Timestamps should not decrease, because searches by time rely on it. But if the clock was
        // far ahead and is corrected, use the new time, or delayed messages would be delivered much
        // too late.
        let now = self.clock.now_ms();
        let step_back = state.last_store_timestamp.saturating_sub(now);
        let store_timestamp = if (0..=MAX_CLOCK_STEP_BACK_MS).contains(&step_back) {
            state.last_store_timestamp
        } else {
            now
        };
        state.last_store_timestamp = store_timestamp;
        let mut body = std::mem::take(&mut state.raft_frame_buffer);
        if prefix_len > 0 {
            self.roll(state, total);
            body.clear();
        }
        let mut first = None;
        for (message, record) in messages.iter().zip(encoded) {
            if prefix_len == 0 {
                self.roll(state, record.size as u64);
            }
            let phy_offset =
                state.tail_cache_writer.next_phy_offset + (prefix_len + body.len()) as u64;
            let queue_offset = if record.in_consume_queue {
                message.queue.take_offset()
            } else {
                0
            };
            if prefix_len == 0 {
                record.write(queue_offset, phy_offset, store_timestamp, |piece| {
                    self.tail_cache.push(&mut state.tail_cache_writer, piece)
                });
            } else {
                record.write(queue_offset, phy_offset, store_timestamp, |piece| {
                    body.extend_from_slice(piece)
                });
            }
            let size = record.size as u32;
            let mut key_hashes = SmallVec::new();
            if index && record.needs_key_index {
                let prefix = message.queue.index_key_prefix_hash();
                if !message.unique_key.is_empty() {
                    key_hashes.push(record::index_hash(prefix, message.unique_key));
                }
                if !message.keys.is_empty() {
                    let words = message.keys.split(' ').filter(|k| !k.is_empty());
                    key_hashes.extend(words.map(|k| record::index_hash(prefix, k)));
                }
            }
            state.messages_to_dispatch.push(DispatchedMessage {
                queue: message.queue.clone(),
                queue_offset,
                phy_offset,
                size,
                tags_code: match message.tags_code {
                    TagsCode::Hash(hash) => hash,
                    TagsCode::DelayMs(delay) => store_timestamp + delay,
                },
                store_timestamp,
                in_consume_queue: record.in_consume_queue,
                index_key_hashes: key_hashes,
            });
            if let Some(light) = &record.lmq_dispatch {
                assign_lmq_offsets(state, light);
            }
            records.push(AppendedRecord {
                phy_offset,
                queue_offset,
                size,
            });
            first.get_or_insert((phy_offset, queue_offset));
        }
        if let (Some(frames), Some(term)) = (&self.raft_frame_index, state.leader_term) {
            self.push_frame(frames, state, term, RaftFrameHeader::RECORDS, &body);
        }
        if marks & WATCHED != 0 {
            self.mark_replaced(messages);
        }
        body.clear();
        body.shrink_to(MAX_RETAINED_FRAME_BYTES);
        state.raft_frame_buffer = body;
        let end_phy_offset = state.tail_cache_writer.next_phy_offset;
        self.appended_offset
            .store(end_phy_offset, Ordering::Release);
        self.debug_check();
        drop(guard);
        let (phy_offset, queue_offset) = first.unwrap_or((end_phy_offset, 0));
        Ok(AppendResult {
            phy_offset,
            queue_offset,
            store_timestamp,
            end_phy_offset,
            records,
        })
    }

    /// If `size` bytes and a blank record do not fit into the segment, fills the segment and
    /// continues in the next one.
    pub(super) fn roll(&self, state: &mut CommitLogAppendState, size: u64) {
        let rest = state.segment_end_phy_offset - state.tail_cache_writer.next_phy_offset;
        if size + END_FILE_MIN_BLANK <= rest {
            return;
        }
        self.tail_cache
            .push(&mut state.tail_cache_writer, &record::blank(rest));
        const ZEROS: [u8; 4096] = [0; 4096];
        while state.tail_cache_writer.next_phy_offset < state.segment_end_phy_offset {
            let n = (state.segment_end_phy_offset - state.tail_cache_writer.next_phy_offset)
                .min(ZEROS.len() as u64) as usize;
            self.tail_cache
                .push(&mut state.tail_cache_writer, &ZEROS[..n]);
        }
        state.segment_end_phy_offset += self.log.segment_size();
    }

    /// Appends raw bytes from a master's log. They can start and end anywhere, even inside a
    /// record. In an empty store, the first position may be the start of any segment. Returns the
    /// new end of the log. From now on, queues and index are filled by reading the log.
    ///
    /// # Errors
    ///
    /// If the store is unwritable or busy, or `position` is not the end of the log.
    pub fn append_raw(&self, position: u64, bytes: &[u8]) -> Result<u64, PutError> {
        self.check_writable(AppendPriorityOnFullDisk::Essential, || bytes.len())?;
        let mut state = self.append_state.lock();
        let end = state.tail_cache_writer.next_phy_offset;
        if position != end {
            return Err(PutError::WrongPosition { position, end });
        }
        self.check_capacity(end, bytes.len() as u64)?;
        if self.reput_from_offset.load(Ordering::Acquire) == u64::MAX {
            if self.confirm_offset() < end {
                return Err(PutError::Busy(
                    "the broker's own messages are not in their queues yet",
                ));
            }
            self.reput_from_offset.store(end, Ordering::Release);
        }
        self.tail_cache.push(&mut state.tail_cache_writer, bytes);
        let end = state.tail_cache_writer.next_phy_offset;
        state.segment_end_phy_offset =
            end - end % self.log.segment_size() + self.log.segment_size();
        self.appended_offset.store(end, Ordering::Release);
        self.debug_check();
        Ok(end)
    }
}

fn payload_bytes(messages: &[PutMessage<'_>]) -> usize {
    messages
        .iter()
        .map(|message| message.body.len() + message.properties.len())
        .sum()
}

/// Gives the last record its offsets in its light queues.
#[cold]
fn assign_lmq_offsets(state: &mut CommitLogAppendState, light: &RecordLmqDispatchPlan) {
    let Some(own) = state.messages_to_dispatch.last().cloned() else {
        return;
    };
    for target in &light.queues {
        state.messages_to_dispatch.push(DispatchedMessage {
            queue: Arc::clone(&target.queue),
            queue_offset: light.take_offset(&target.queue),
            in_consume_queue: !light.is_queue_removal,
            index_key_hashes: SmallVec::new(),
            ..own.clone()
        });
    }
}
