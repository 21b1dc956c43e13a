//! Appends records to the log. Under one short lock, an append assigns offsets, encodes the
//! records, and copies them into the ring (the in-memory tail of the log).

use super::*;
use crate::commit_log::lmq::LITE_PROPERTIES_PREFIX;

/// The buffer for building frames is shrunk to this size after use.
const MAX_RETAINED_FRAME_BYTES: usize = 1 << 20;
/// While more index entries than this are pending, messages with many keys are refused. Such
/// messages can be appended faster than they are indexed. Without this limit, the backlog would
/// grow to [`MAX_UNDISPATCHED`], at which all messages are refused.
const INDEX_BACKLOG_THRESHOLD: usize = MAX_UNDISPATCHED / 8;
/// A message with more keys than this is refused while the index has a backlog.
const FEW_KEYS: usize = 16;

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
        self.append_with(AppendPriority::Producer, messages)
    }

    /// Like [`MessageStore::append`], but `priority` decides whether the records are refused when
    /// the disk is full.
    ///
    /// # Errors
    ///
    /// If the store is unwritable, busy or not the leader, or a message exceeds a limit.
    pub fn append_with(
        &self,
        priority: AppendPriority,
        messages: &[PutMessage<'_>],
    ) -> Result<AppendResult, PutError> {
        let mut encoded = SmallVec::<_, 1>::new();
        let result = self
            .check_writable(priority, || payload_bytes(messages))
            .map_err(PutError::from)
            .and_then(|()| self.encode(messages, self.config.max_message_size, &mut encoded))
            .and_then(|()| self.append_encoded(messages, &mut encoded, || Ok(())));

        let bytes = result
            .as_ref()
            .map(|appended| appended.end_phy_offset - appended.phy_offset);
        self.count_puts(messages.len(), bytes.ok());
        result
    }

    /// Like [`MessageStore::append_with`], but also appends records of the broker's own state. The
    /// optional record `before` precedes the messages, and the record `after` follows them.
    /// `maxMessageSize` does not apply to these state records. State records also do not appear in
    /// the statistics or in [`AppendResult::records`].
    ///
    /// # Errors
    ///
    /// If the store is unwritable, busy or not the leader, or a message exceeds a limit.
    pub fn append_with_state(
        &self,
        priority: AppendPriority,
        before: Option<PutMessage<'_>>,
        messages: &[PutMessage<'_>],
        after: PutMessage<'_>,
    ) -> Result<AppendResult, PutError> {
        let before = before.as_slice();
        let all_messages = [before, messages, &[after]].concat();
        let mut encoded = SmallVec::<_, 1>::new();

        let mut result = self
            .check_writable(priority, || payload_bytes(&all_messages))
            .map_err(PutError::from)
            .and_then(|()| self.encode(before, usize::MAX, &mut encoded))
            .and_then(|()| self.encode(messages, self.config.max_message_size, &mut encoded))
            .and_then(|()| self.encode(&[after], usize::MAX, &mut encoded))
            .and_then(|()| self.append_encoded(&all_messages, &mut encoded, || Ok(())));

        // Remove `after` and `before` from the result, so that only `messages` are reported and
        // counted.
        let bytes = result.as_mut().ok().map(|appended| {
            appended.records.pop();
            appended.records.drain(..before.len());
            appended.record_bytes()
        });
        self.count_puts(messages.len(), bytes);
        result
    }

    /// Whether this is the log of a dledger member, in which each append is one entry.
    pub fn is_raft_log(&self) -> bool {
        self.raft_frame_index.is_some()
    }

    /// Updates the statistics after an append. `bytes` is `None` if the messages were rejected.
    #[inline]
    fn count_puts(&self, message_count: usize, bytes: Option<u64>) {
        let counters = &self.counters;
        if let Some(bytes) = bytes {
            counters
                .put_times
                .fetch_add(message_count as u64, Ordering::Relaxed);
            counters.put_bytes.fetch_add(bytes, Ordering::Relaxed);
        } else {
            counters
                .put_failed
                .fetch_add(message_count as u64, Ordering::Relaxed);
        }
    }

    /// Checks the messages against the size limits, and pushes a record for each message onto
    /// `encoded`. `body_limit` is the maximum size of a message body, in bytes.
    ///
    /// `encoded` is an output parameter because the records are large, and returning them would
    /// copy them.
    pub(crate) fn encode<'a>(
        &self,
        messages: &[PutMessage<'a>],
        body_limit: usize,
        encoded: &mut SmallVec<EncodedRecord<'a>, 1>,
    ) -> Result<(), PutError> {
        let record_limit = body_limit.saturating_add(record::RECORD_OVERHEAD);
        let mut light_queue_counts = crate::consume_queue::lmq_dispatch::BatchRecordCounts::new();
        encoded.reserve(messages.len());

        for message in messages {
            let topic = message.queue.topic();
            check_lengths(topic, message, body_limit)?;

            let fields = CommitLogRecordFields {
                topic,
                queue_id: message.queue.queue_id(),
                flag: message.flag,
                sys_flag: message.sys_flag,
                born_timestamp: message.born_timestamp,
                born_host: message.born_host,
                store_host: message.store_host,
                reconsume_times: message.reconsume_times,
                body: message.body,
                properties: message.properties,
            };
            let mut record = EncodedRecord::new(&fields);

            // The record must respect the size limit, and must fit into one segment together with
            // the blank record that ends the segment.
            let limit = record_limit.min((self.log.segment_size() - END_FILE_MIN_BLANK) as usize);
            if record.size > limit {
                return Err(PutError::MessageTooLarge {
                    size: record.size,
                    limit,
                });
            }

            // Find the light queues to which the record is dispatched in addition to its own queue.
            // A message for a lite topic has a light queue even without `enableLmq`.
            let is_lite = || message.properties.starts_with(LITE_PROPERTIES_PREFIX);
            if (self.config.enable_lmq || is_lite()) && record.in_consume_queue {
                // In a batch, a record's offset in a light queue depends on how many earlier
                // records of the batch go to the same light queue, so those records are counted.
                let batch_counts = (messages.len() > 1).then_some(&mut light_queue_counts);
                record.lmq_dispatch = RecordLmqDispatchPlan::from_properties(
                    &self.queues,
                    self.config.max_light_queues,
                    topic,
                    message.properties,
                    batch_counts,
                )?;
            }
            encoded.push(record);
        }
        Ok(())
    }

    /// Flow control: checks whether `total` more bytes can be appended.
    pub(super) fn check_capacity(&self, appended: u64, total: u64) -> Result<(), PutError> {
        self.check_log_capacity(appended, total)?;
        if self.excessive_undispatched().is_some() {
            return Err(PutError::Busy(
                "too many messages wait for their queues and the index",
            ));
        }
        Ok(())
    }

    /// Refuses messages with many keys while the index has a backlog.
    #[inline]
    fn check_index_backlog(&self, messages: &[PutMessage<'_>]) -> Result<(), PutError> {
        let pending_keys = self.index.as_ref().map_or(0, IndexService::pending);
        if pending_keys > INDEX_BACKLOG_THRESHOLD && messages.iter().any(PutMessage::has_many_keys)
        {
            return Err(PutError::Busy("too many keys wait to be indexed"));
        }
        Ok(())
    }

    /// Returns the number of queue and index entries that wait in memory to be written, or `None`
    /// if that number is within its limit.
    #[inline]
    pub(super) fn excessive_undispatched(&self) -> Option<usize> {
        let entry_count = self.undispatched_entries();
        (entry_count > MAX_UNDISPATCHED).then_some(entry_count)
    }

    /// The number of queue and index entries that wait in memory to be written. Appends are
    /// rejected while it exceeds [`MAX_UNDISPATCHED`].
    #[inline]
    pub fn undispatched_entries(&self) -> usize {
        let pending_keys = self.index.as_ref().map_or(0, IndexService::pending);
        self.queues.unwritten_units() + pending_keys
    }

    /// The sum of [`AppendedRecord::entry_count`] over all appends since the store was opened.
    pub fn appended_entries(&self) -> u64 {
        self.counters.appended_entries.load(Ordering::Relaxed)
    }

    /// Like [`Self::check_capacity`], but ignores how far the queues and the index lag behind the
    /// log. Use this check for replicated data, which the sender can send again later.
    ///
    /// Once the disk has caught up, the check accepts even an append that is larger than the ring,
    /// by up to `max_unflushed_bytes`. That is necessary because another broker may have chosen the
    /// size. That broker has its own settings, and will not retry with less data.
    pub(super) fn check_log_capacity(&self, appended: u64, total: u64) -> Result<(), PutError> {
        let capacity = self.tail_cache.capacity();
        let written = self.written_offset();
        let unwritten = appended.saturating_sub(written);

        // A large append needs only half of the ring to be free. The ring grows to hold the rest.
        if unwritten + total.min(capacity / 2) > capacity {
            return Err(PutError::Busy("too many bytes wait to be written"));
        }

        // Recovery assumes that the unsynced data never exceeds `max_unflushed_bytes` plus the
        // ring's normal capacity. If this append makes the ring grow beyond that capacity, the
        // excess must therefore count toward `max_unflushed_bytes`.
        let excess = (unwritten + total).saturating_sub(capacity);
        let unflushed = written.saturating_sub(self.flushed_offset.load(Ordering::Relaxed));
        if unflushed + excess > self.config.max_unflushed_bytes {
            return Err(PutError::Busy("too many bytes wait to be synced to disk"));
        }
        Ok(())
    }

    /// Copies `bytes` to the end of the log in the ring.
    #[inline]
    pub(super) fn push_to_ring(&self, state: &mut CommitLogAppendState, bytes: &[u8]) {
        self.tail_cache
            .push(&mut state.tail_cache_writer, bytes, self.written_offset());
    }

    /// Appends messages to the ring, the in-memory buffer for the end of the log (`tail_cache`).
    /// Either all messages are appended, or none.
    ///
    /// `encoded` holds the record that [`Self::encode`] made for each of `messages`, in the same
    /// order. `admit` is called under the append lock, and can still reject the batch by returning
    /// an error.
    pub(crate) fn append_encoded(
        &self,
        messages: &[PutMessage<'_>],
        encoded: &mut [EncodedRecord<'_>],
        admit: impl FnOnce() -> Result<(), PutError>,
    ) -> Result<AppendResult, PutError> {
        let is_raft_log = self.is_raft_log();
        let mut records = SmallVec::<AppendedRecord, 4>::with_capacity(messages.len());

        let mut guard = self.append_state.lock();
        let state = &mut *guard;

        // A record's offsets in its light queues are stored in its properties, and so change its
        // size. Assign these offsets before summing the sizes.
        for record in encoded
            .iter_mut()
            .filter(|record| record.lmq_dispatch.is_some())
        {
            record.place_in_light_queues()?;
        }
        let (total_bytes, max_padding) = self.required_space(encoded)?;

        // Run every check that can reject the batch before the ring is changed.
        if state.accepts_appends_only_as_leader && state.leader_term.is_none() {
            return Err(PutError::NotLeader);
        }

        // `queue_flags` has each flag that is set for any queue of the batch.
        let queue_flags = messages
            .iter()
            .fold(0, |flags, message| flags | message.queue.flags());
        if queue_flags & QUEUE_BEING_DELETED != 0 {
            return Err(PutError::Busy("the topic is being deleted"));
        }

        admit()?;

        // If this broker was a slave or follower, reject the batch until all replicated records are
        // in their queues, because the queue offsets of new records must follow theirs.
        self.stop_dispatching_from_log(state)?;

        self.check_capacity(
            state.tail_cache_writer.next_phy_offset,
            total_bytes + max_padding,
        )?;
        self.check_index_backlog(messages)?;

        // In a Raft log, the batch becomes one log entry, called a *frame*. A hook can still reject
        // the frame. The hook is the last check, because the append must not fail once the hook has
        // accepted the frame.
        if let (Some(frame_index), Some(term)) = (&self.raft_frame_index, state.leader_term) {
            self.run_frame_append_hook(frame_index, state, term, total_bytes)?;
        }

        // The batch is accepted, so copy its records into the ring. In a Raft log, the records are
        // first collected in `frame_body`, and then enter the ring as one frame. A frame must not
        // span two segments.
        let store_timestamp = self.next_store_timestamp(state);
        let mut frame_body = std::mem::take(&mut state.raft_frame_buffer);
        if is_raft_log {
            self.start_new_segment_if_needed(state, total_bytes);
            frame_body.clear();
        }
        for (message, record) in messages.iter().zip(encoded) {
            records.push(self.push_record(
                state,
                message,
                record,
                store_timestamp,
                &mut frame_body,
            ));
        }
        if let (Some(frame_index), Some(term)) = (&self.raft_frame_index, state.leader_term) {
            self.push_frame(
                frame_index,
                state,
                term,
                RaftFrameHeader::RECORDS,
                &frame_body,
            );
        }

        // Tell a running compaction which keys now have a newer record.
        if queue_flags & QUEUE_BEING_COMPACTED != 0 {
            self.mark_superseded_keys(messages);
        }

        keep_frame_buffer_for_reuse(state, frame_body);

        // Publish the new end of the log, so that the thread that writes the log sees the records.
        let end_phy_offset = state.tail_cache_writer.next_phy_offset;
        self.appended_offset
            .store(end_phy_offset, Ordering::Release);
        self.debug_check_watermarks();
        drop(guard);

        let (phy_offset, queue_offset) = match records.first() {
            Some(first) => (first.phy_offset, first.queue_offset),
            None => (end_phy_offset, 0),
        };
        Ok(AppendResult {
            phy_offset,
            queue_offset,
            store_timestamp,
            end_phy_offset,
            records,
        })
    }

    /// Returns two sizes in bytes: the space that a batch takes in the log, and the most padding
    /// that is needed if the batch has to start a new segment. In a Raft log, the batch is a single
    /// frame, and this function fails if that frame is larger than a segment.
    #[inline]
    fn required_space(&self, encoded: &[EncodedRecord<'_>]) -> Result<(u64, u64), PutError> {
        let sizes = || encoded.iter().map(|record| record.size as u64);
        let record_bytes: u64 = sizes().sum();

        // A segment is padded when a frame or record does not fit into it. So the padding is at
        // most the length of that frame or record, plus the length of a blank record.
        if self.is_raft_log() {
            let frame_len = self.checked_frame_len(FRAME_HEADER + record_bytes as usize)?;
            Ok((frame_len, frame_len + END_FILE_MIN_BLANK))
        } else {
            let largest_size = sizes().max().unwrap_or(0);
            Ok((record_bytes, largest_size + END_FILE_MIN_BLANK))
        }
    }

    /// Switches the store of a former slave or follower to dispatching its own appends. Until this
    /// switch, the store dispatches replicated records by reading them from the log.
    ///
    /// Fails as long as some replicated records are not in their queues, because the queue offsets
    /// of new records must follow those of the replicated records.
    #[inline]
    fn stop_dispatching_from_log(&self, state: &CommitLogAppendState) -> Result<(), PutError> {
        if self.reput_from_offset.load(Ordering::Acquire) != u64::MAX {
            if self.confirm_offset() < state.tail_cache_writer.next_phy_offset {
                return Err(PutError::Busy(
                    "replicated messages are not in their queues yet",
                ));
            }
            self.reput_from_offset.store(u64::MAX, Ordering::Release);
        }
        Ok(())
    }

    /// Chooses the store timestamp of the next batch.
    ///
    /// Timestamps should not decrease, because searches by time rely on their order. So if the
    /// clock moves back a little, the last timestamp is reused. But if the clock was far ahead and
    /// has been corrected, the corrected time is used. Reusing a timestamp from the far future
    /// would make delayed messages arrive much too late.
    #[inline]
    fn next_store_timestamp(&self, state: &mut CommitLogAppendState) -> i64 {
        let now = self.clock.now_ms();
        let step_back = state.last_store_timestamp.saturating_sub(now);
        if !(0..=MAX_CLOCK_STEP_BACK_MS).contains(&step_back) {
            state.last_store_timestamp = now;
        }
        state.last_store_timestamp
    }

    /// Assigns a record its offsets, writes its bytes, and queues the record for dispatch.
    ///
    /// In a plain log, the bytes go directly to the *ring* (`tail_cache`), the in-memory buffer for
    /// the end of the log.
    ///
    /// In a Raft log, a batch of records is stored as one *frame*. So the bytes go to `frame_body`,
    /// and the caller copies the complete frame to the ring later.
    #[inline]
    fn push_record(
        &self,
        state: &mut CommitLogAppendState,
        message: &PutMessage<'_>,
        record: &mut EncodedRecord<'_>,
        store_timestamp: i64,
        frame_body: &mut Vec<u8>,
    ) -> AppendedRecord {
        // Find the record's log position.
        //
        // - In a Raft log, the frame's header and the earlier records of the batch precede this
        //   record. They are not in the ring yet, so their size is added.
        // - In a plain log, first start a new segment if the record does not fit into the current
        //   one.
        let is_raft_log = self.is_raft_log();
        let phy_offset = if is_raft_log {
            state.tail_cache_writer.next_phy_offset + (FRAME_HEADER + frame_body.len()) as u64
        } else {
            self.start_new_segment_if_needed(state, record.size as u64);
            state.tail_cache_writer.next_phy_offset
        };
        let queue_offset = if record.in_consume_queue {
            message.queue.take_offset()
        } else {
            0
        };

        if is_raft_log {
            record.write(queue_offset, phy_offset, store_timestamp, |piece| {
                frame_body.extend_from_slice(piece)
            });
        } else {
            record.write(queue_offset, phy_offset, store_timestamp, |piece| {
                self.push_to_ring(state, piece)
            });
        }

        // Queue the record for dispatch to its own consume queue and to the key index.
        let size = record.size as u32;
        let mut index_key_hashes = SmallVec::new();
        if self.index.is_some() && record.needs_key_index {
            add_index_key_hashes(message, &mut index_key_hashes);
        }
        let mut entry_count = u32::from(record.in_consume_queue) + index_key_hashes.len() as u32;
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
            index_key_hashes,
        });

        // Queue the record once more for each of its light queues.
        if let Some(plan) = &record.lmq_dispatch {
            assign_lmq_offsets(state, plan);
            entry_count += plan.queues.len() as u32;
        }

        let appended_entries = self.appended_entries() + u64::from(entry_count);
        self.counters
            .appended_entries
            .store(appended_entries, Ordering::Relaxed);

        AppendedRecord {
            phy_offset,
            queue_offset,
            size,
            entry_count,
        }
    }

    /// Makes room for `size` bytes. These bytes and a final blank record must fit into the current
    /// segment. If they do not fit, pads the segment with a blank record and zeros, so that the log
    /// continues in the next segment.
    pub(super) fn start_new_segment_if_needed(&self, state: &mut CommitLogAppendState, size: u64) {
        let free_bytes = state.segment_end_phy_offset - state.tail_cache_writer.next_phy_offset;
        if size + END_FILE_MIN_BLANK <= free_bytes {
            return;
        }

        self.push_to_ring(state, &record::blank(free_bytes));
        const ZEROS: [u8; 4096] = [0; 4096];
        while state.tail_cache_writer.next_phy_offset < state.segment_end_phy_offset {
            let zero_len = (state.segment_end_phy_offset - state.tail_cache_writer.next_phy_offset)
                .min(ZEROS.len() as u64) as usize;
            self.push_to_ring(state, &ZEROS[..zero_len]);
        }
        state.segment_end_phy_offset += self.log.segment_size();
    }

    /// Appends raw bytes from a master's log, and returns the new end of the log. The bytes can
    /// start and end anywhere, even inside a record. In an empty store, `position` may be the start
    /// of any segment. After this call, the store fills its queues and its index by reading the
    /// log.
    ///
    /// # Errors
    ///
    /// If the store is unwritable or busy, or `position` is not the end of the log.
    pub fn append_raw(&self, position: u64, bytes: &[u8]) -> Result<u64, PutError> {
        // Accept the bytes even if the log is stalled, so that a replica keeps its connection to
        // the master. The replica waits once its ring is full.
        match self.check_writable(AppendPriority::Essential, || bytes.len()) {
            Ok(()) | Err(NotWritableReason::Stalled(_)) => {}
            Err(reason) => return Err(reason.into()),
        }

        let mut state = self.append_state.lock();
        let end = state.tail_cache_writer.next_phy_offset;
        if position != end {
            return Err(PutError::WrongPosition { position, end });
        }
        self.check_capacity(end, bytes.len() as u64)?;

        // Replicated records are dispatched by reading them from the log. Switch to that mode if
        // necessary, but only after the broker's own appends have been dispatched.
        let is_reading_from_log = self.reput_from_offset.load(Ordering::Acquire) != u64::MAX;
        if !is_reading_from_log {
            if self.confirm_offset() < end {
                return Err(PutError::Busy(
                    "the broker's own messages are not in their queues yet",
                ));
            }
            self.reput_from_offset.store(end, Ordering::Release);
        }

        self.push_to_ring(&mut state, bytes);
        let new_end = state.tail_cache_writer.next_phy_offset;
        state.segment_end_phy_offset =
            new_end - new_end % self.log.segment_size() + self.log.segment_size();
        self.appended_offset.store(new_end, Ordering::Release);
        self.debug_check_watermarks();
        Ok(new_end)
    }
}

impl PutMessage<'_> {
    /// Whether the message has so many keys that it is refused while the index has a backlog.
    pub fn has_many_keys(&self) -> bool {
        keys_of(self).nth(FEW_KEYS).is_some()
    }
}

/// Checks the lengths of a message's topic, properties and body against their limits.
#[inline]
fn check_lengths(topic: &str, message: &PutMessage<'_>, body_limit: usize) -> Result<(), PutError> {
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
    Ok(())
}

/// Appends the index hashes of a message's unique key and keys to `hashes`.
#[inline]
fn add_index_key_hashes(message: &PutMessage<'_>, hashes: &mut SmallVec<i32, 2>) {
    let prefix = message.queue.index_key_prefix_hash();
    if !message.unique_key.is_empty() {
        hashes.push(record::index_hash(prefix, message.unique_key));
    }
    if !message.keys.is_empty() {
        hashes.extend(keys_of(message).map(|key| record::index_hash(prefix, key)));
    }
}

#[inline]
fn keys_of<'a>(message: &PutMessage<'a>) -> impl Iterator<Item = &'a str> {
    message.keys.split(' ').filter(|key| !key.is_empty())
}

fn payload_bytes(messages: &[PutMessage<'_>]) -> usize {
    messages
        .iter()
        .map(|message| message.body.len() + message.properties.len())
        .sum()
}

/// Gives the most recently appended record an offset in each of its light queues, and schedules the
/// record for dispatch to those queues.
#[cold]
fn assign_lmq_offsets(state: &mut CommitLogAppendState, plan: &RecordLmqDispatchPlan) {
    let Some(message) = state.messages_to_dispatch.last().cloned() else {
        return;
    };
    for target in &plan.queues {
        state.messages_to_dispatch.push(DispatchedMessage {
            queue: Arc::clone(&target.queue),
            queue_offset: plan.take_offset(&target.queue),
            in_consume_queue: !plan.is_queue_removal,
            index_key_hashes: SmallVec::new(),
            ..message.clone()
        });
    }
}

/// Keeps the allocation of `frame_body` for the next append.
#[inline]
fn keep_frame_buffer_for_reuse(state: &mut CommitLogAppendState, mut frame_body: Vec<u8>) {
    frame_body.clear();
    frame_body.shrink_to(MAX_RETAINED_FRAME_BYTES);
    state.raft_frame_buffer = frame_body;
}
