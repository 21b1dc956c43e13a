use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use super::queue::*;
use super::record::{MalformedPopLeaseRecord, PopLeaseRecordEncoder, PopLeaseRecordEntry, read};
use super::*;

const TOPIC: PopQueueId = PopQueueId {
    topic_kind: PopSourceTopicKind::Topic,
    id: 0,
};
const RETRY: PopQueueId = PopQueueId {
    topic_kind: PopSourceTopicKind::Retry,
    id: 0,
};
const INVISIBLE: i64 = 1_000;

fn leased(queue: &mut QueuePopLeases, offsets: &[i64], next: i64, now: i64) -> PopBatchId {
    let change = queue.prepare_lease(offsets, next, (now, now + INVISIBLE), None);
    let change = change.unwrap();
    queue.apply(&change);
    match change {
        PopLeaseChange::Leased { id, .. } => id,
        other => panic!("{other:?}"),
    }
}

fn release(queue: &mut QueuePopLeases, id: PopBatchId, offset: i64) -> bool {
    let change = queue.prepare_release(id, offset);
    change.iter().for_each(|change| queue.apply(change));
    change.is_some()
}

#[test]
fn committable_offset_is_the_first_unacknowledged_message() {
    let mut queue = QueuePopLeases::new(10);
    let first = leased(&mut queue, &[10, 12, 15], 16, 0);
    let second = leased(&mut queue, &[16, 17], 20, 0);
    assert_eq!(
        (
            queue.next_pop_offset(),
            queue.committable_offset(),
            queue.message_count()
        ),
        (20, 10, 5)
    );
    assert!(!release(&mut queue, first, 11), "it was filtered out");
    assert!(release(&mut queue, first, 10));
    assert!(!release(&mut queue, first, 10), "twice");
    assert_eq!(queue.committable_offset(), 12);
    assert!(release(&mut queue, second, 16));

    // Extending the lease of the message at offset 12 moves the message to a new batch. The old
    // batch id can then no longer release it.
    let (longer, changes) = queue.extend(first, 12, (500, 5_000)).unwrap();
    changes.iter().for_each(|change| queue.apply(change));
    assert!(!release(&mut queue, first, 12));
    assert!(release(&mut queue, first, 15));
    assert_eq!(
        (queue.committable_offset(), queue.next_expiry()),
        (12, Some(INVISIBLE))
    );
    assert!(release(&mut queue, longer, 12));
    assert_eq!(queue.committable_offset(), 17);
    assert!(release(&mut queue, second, 17));
    assert!(queue.is_idle());
    assert_eq!(
        (queue.committable_offset(), queue.next_expiry()),
        (20, None)
    );
}

#[test]
fn a_retried_message_holds_back_the_offset_until_its_copy_is_durable() {
    let mut queue = QueuePopLeases::new(0);
    let id = leased(&mut queue, &[0, 1], 2, 0);
    assert_eq!(
        queue.collect_expired(INVISIBLE - 1, 9),
        ExpiredPopLeases::default()
    );
    let expired = queue.collect_expired(INVISIBLE, 9);
    assert_eq!(expired.batches, [(id, vec![0, 1])]);
    queue.apply(&PopLeaseChange::Released { id, messages: 3 });
    queue.record_revive(0, 700);
    queue.mark_durable(699);
    assert_eq!((queue.committable_offset(), queue.is_idle()), (0, false));
    queue.mark_durable(700);
    assert_eq!((queue.committable_offset(), queue.is_idle()), (2, true));
    for end in 0..100 {
        queue.record_revive(end, end as u64);
    }
    assert!(queue.committable_offset() == 0 && queue != QueuePopLeases::new(2));
    queue.mark_durable(99);
    assert_eq!(queue, QueuePopLeases::new(2));
}

#[test]
fn leases_end_for_messages_consumed_by_others_or_lost_from_the_log() {
    let mut queue = QueuePopLeases::new(0);
    let first = leased(&mut queue, &[0, 1, 2, 3], 4, 0);
    leased(&mut queue, &[4, 5], 6, 0);
    queue.skip_to(2);
    assert_eq!((queue.committable_offset(), queue.message_count()), (2, 4));
    assert!(release(&mut queue, first, 3));
    queue.skip_to(9);
    assert_eq!(queue, QueuePopLeases::new(9));
    leased(&mut queue, &[9, 10], 11, 0);
    queue.truncate(10);
    assert_eq!((queue.next_pop_offset(), queue.message_count()), (10, 1));
}

#[test]
fn an_ordered_queue_is_blocked_until_its_leases_are_acknowledged_or_expire() {
    let mut queue = QueuePopLeases::new(0);
    assert_eq!(queue.next_ordered("a", 0), OrderedPopDecision::Next(0));
    let order = |attempt: &str, repeats: &[u16]| {
        Some(OrderedPopBatchInfo {
            attempt_id: attempt.into(),
            reconsume_times: repeats.into(),
        })
    };
    let change = queue.prepare_lease(&[0, 1, 2], 3, (0, INVISIBLE), order("a", &[]));
    queue.apply(&change.unwrap());

    assert_eq!(queue.next_ordered("b", 1), OrderedPopDecision::Blocked);
    assert_eq!(queue.next_ordered("", 1), OrderedPopDecision::Blocked);

    // The consumer did not get the response and retries with the same attempt id, so it gets the
    // same messages again.
    let again = vec![(0, 0), (1, 0), (2, 0)];
    assert_eq!(
        queue.next_ordered("a", 1),
        OrderedPopDecision::Redeliver(again)
    );
    let change = queue.prepare_lease(&[0, 1, 2], 3, (1, INVISIBLE), order("a", &[0, 0, 0]));
    queue.apply(&change.unwrap());
    let old = PopBatchId {
        start_offset: 0,
        pop_time: 0,
    };
    let new = PopBatchId {
        start_offset: 0,
        pop_time: 1,
    };
    assert!(!release(&mut queue, old, 0), "only the new answer counts");
    assert!(release(&mut queue, new, 1));

    // The lease of the first message is extended, so the queue stays blocked.
    let (_, changes) = queue.extend(new, 0, (2, 3 * INVISIBLE)).unwrap();
    changes.iter().for_each(|change| queue.apply(change));
    let expired = queue.collect_expired(INVISIBLE, 9);
    assert!(expired.unblocks_ordered_queue && expired.batches.is_empty());
    assert_eq!(
        queue.next_ordered("b", INVISIBLE),
        OrderedPopDecision::Blocked
    );
    assert_eq!(
        queue.next_ordered("b", 3 * INVISIBLE),
        OrderedPopDecision::Redeliver(vec![(0, 1), (2, 1)])
    );

    // Once the group is no longer ordered, its expired batches are collected like any others.
    queue.forget_order();
    assert_eq!(queue.collect_expired(3 * INVISIBLE, 9).batches.len(), 2);
}

#[test]
fn an_ordered_pop_looks_only_at_the_first_batches_of_a_long_queue() {
    let mut queue = QueuePopLeases::new(0);
    let batch_count = 10 * SEARCHED_BATCHES as i64;
    for offset in 0..batch_count {
        leased(&mut queue, &[offset], offset + 1, 0);
    }
    leased(&mut queue, &[batch_count], batch_count + 1, INVISIBLE);

    assert_eq!(queue.next_ordered("a", 0), OrderedPopDecision::Blocked);
    let oldest_messages = (0..MAX_BATCH as i64).map(|offset| (offset, 1)).collect();
    assert_eq!(
        queue.next_ordered("a", INVISIBLE),
        OrderedPopDecision::Redeliver(oldest_messages)
    );
    assert_eq!(
        queue.exhausted_messages(INVISIBLE, 0).count(),
        SEARCHED_BATCHES
    );
}

/// Pops, redeliveries and extensions make batches overlap. The model knows the batch of each message
/// on lease.
#[test]
fn a_search_among_adjacent_batches_finds_every_lease() {
    let mut random = fastrand::Rng::with_seed(1);
    let mut queue = QueuePopLeases::new(0);
    let mut model: BTreeMap<i64, PopBatchId> = BTreeMap::new();

    for now in 0..700 {
        let next = queue.next_pop_offset();
        let count = random.usize(1..=MAX_BATCH);
        let mut changes = Vec::new();
        match (random.u8(..20), queue.next_ordered("a", i64::MAX)) {
            (0, _) | (_, OrderedPopDecision::Next(_)) => {
                let offsets: Vec<i64> = (next..).step_by(random.usize(1..3)).take(count).collect();
                let end = offsets[count - 1] + 1;
                changes.extend(queue.prepare_lease(&offsets, end, (now, now), None));
            }
            (1..=3, OrderedPopDecision::Redeliver(messages)) => {
                let offsets: Vec<i64> = messages.iter().map(|(offset, _)| *offset).collect();
                assert!(model.keys().take(MAX_BATCH).eq(&offsets));
                let offsets = &offsets[..count.min(offsets.len())];
                let order = Some(OrderedPopBatchInfo::default());
                changes.extend(queue.prepare_lease(offsets, next, (now, now), order));
            }
            (action, _) => {
                let index = random.usize(..model.len().min(3 * MAX_BATCH));
                let (&offset, &id) = model.iter().nth(index).unwrap();
                if action < 8 {
                    assert!(release(&mut queue, id, offset));
                    model.remove(&offset);
                    assert!(queue.has_lease_ended(offset));
                } else {
                    changes.extend(queue.extend(id, offset, (now, now)).unwrap().1);
                }
            }
        }

        for change in &changes {
            queue.apply(change);
            if let PopLeaseChange::Leased { id, batch, .. } = change {
                let messages = batch.unacked_messages(id.start_offset);
                model.extend(messages.map(|(_, offset)| (offset, *id)));
            }
        }
        assert_eq!(queue.message_count(), model.len() as u64);
        for (offset, id) in model.iter().take(4 * MAX_BATCH) {
            assert_eq!(queue.batch_of(id.pop_time, *offset), Some(*id));
            assert!(!queue.has_lease_ended(*offset));
        }
    }
    assert!(queue.batch_count() > SEARCHED_BATCHES);
}

#[test]
fn records_are_read_back_and_damaged_ones_are_refused() {
    let id = PopBatchId {
        start_offset: 7,
        pop_time: 1_797_550_880_095,
    };
    let batch = |offsets: &[i64], order| LeasedPopBatch::new(offsets, 99, order).unwrap();
    let order = OrderedPopBatchInfo {
        attempt_id: "attempt".into(),
        reconsume_times: Box::new([0, 3]),
    };

    let changes = [
        ("G", "T", TOPIC, PopLeaseChange::Restarted { next: 7 }),
        (
            "G",
            "T",
            RETRY,
            PopLeaseChange::Leased {
                id,
                batch: batch(&[7, 9, 700], None),
                next: 701,
            },
        ),
        (
            "G",
            "U",
            TOPIC,
            PopLeaseChange::Leased {
                id,
                batch: LeasedPopBatch {
                    auto_renew_consumer: NonZeroU64::new(u64::MAX).map(PopAutoRenewConsumerId),
                    ..batch(&[7, 8], Some(order))
                },
                next: 9,
            },
        ),
        (
            "G",
            "U",
            TOPIC,
            PopLeaseChange::Leased {
                id,
                batch: LeasedPopBatch {
                    skips_reconsume_increment: true,
                    ..batch(&[7], None)
                },
                next: 9,
            },
        ),
        (
            "H",
            "U",
            TOPIC,
            PopLeaseChange::Released { id, messages: 5 },
        ),
    ];

    let mut writer = PopLeaseRecordEncoder::default();
    for (group, topic, queue, change) in &changes {
        writer.push(group, topic, *queue, change);
    }
    writer.push_group_cleared("G");
    let body = writer.take();
    let mut found = Vec::new();
    assert_eq!(read(&body, |entry| found.push(entry)), Ok(()));
    assert_eq!(found.pop(), Some(PopLeaseRecordEntry::GroupCleared("G")));

    let expected = changes.map(
        |(group, topic, queue, change)| PopLeaseRecordEntry::Change {
            group,
            topic,
            queue,
            change,
        },
    );
    assert_eq!(found, expected);
    assert!(writer.is_empty());

    for cut in 1..body.len() {
        // Cutting the record between two changes leaves a valid record, so reading may either
        // succeed or fail.
        let _ = read(&body[..cut], drop);
    }
    assert_eq!(read(b"", drop), Err(MalformedPopLeaseRecord));

    for at in 0..body.len() {
        let mut damaged = body.clone();
        damaged[at] ^= 0x95;
        let mut queue = QueuePopLeases::default();
        let _ = read(&damaged, |entry| {
            if let PopLeaseRecordEntry::Change { change, .. } = entry {
                queue.apply(&change);
            }
        });
        let _ = (
            queue.committable_offset(),
            queue.collect_expired(i64::MAX, 99),
        );
    }
}

#[test]
fn the_retry_topic_of_a_pop_names_group_and_topic() {
    assert_eq!(PopSourceTopicKind::Retry.topic("G", "T"), "%RETRY%G_T");
    assert_eq!(PopSourceTopicKind::RetryV2.topic("G", "T"), "%RETRY%G+T");
    for source in [
        PopSourceTopicKind::Topic,
        PopSourceTopicKind::Retry,
        PopSourceTopicKind::RetryV2,
    ] {
        let stored = source.topic("a_b", "c_d").into_owned();
        assert_eq!(source.original_topic("a_b", &stored), Some("c_d"));
    }
    assert_eq!(PopSourceTopicKind::Retry.original_topic("G", "T"), None);
}

#[test]
fn invalidating_the_lease_table_discards_its_leases_and_stale_loads() {
    let leases = PopLeaseTable::default();
    let late = leases.invalidate();
    let generation = leases.invalidate();
    assert!(!leases.install_if_current(PopLeaseTableLoader::default(), late, 0));
    assert!(
        leases.install_if_current(PopLeaseTableLoader::default(), generation, 0)
            && leases.is_loaded()
    );
    let topic_leases = leases.open("G", "T");
    assert!(topic_leases.lock().is_some());
    assert!(Arc::ptr_eq(&topic_leases, &leases.open("G", "T")));
    leases.remove_if(&topic_leases, |_| false);
    assert!(leases.find("G", "T").is_some());
    leases.remove_if(&topic_leases, |_| true);
    assert!(topic_leases.lock().is_none() && leases.find("G", "T").is_none());
    let topic_leases = leases.open("G", "T");
    leases.invalidate();
    assert!(topic_leases.lock().is_none() && !leases.is_loaded());
}

#[test]
fn auto_renew_consumers_are_restored_from_a_summary_and_claim_their_batches_once() {
    let holder = |number| PopAutoRenewConsumerId(NonZeroU64::new(number).unwrap());
    let mut queue = QueuePopLeases::new(0);
    let ids = [0, 1, 2].map(|offset| leased(&mut queue, &[offset], offset + 1, 0));
    for (id, number) in [(ids[0], u64::MAX), (ids[2], 2)] {
        queue.apply(&queue.renew(id, 2_000, Some(holder(number))).unwrap());
    }
    let mut writer = PopLeaseRecordEncoder::default();
    for change in queue.snapshot_changes() {
        writer.push("G", "T", TOPIC, &change);
    }
    let mut reading = PopLeaseTableLoader::default();
    reading.apply_record(writer.body(), |_, _, _| true).unwrap();
    assert_eq!(*reading.queues().next().unwrap().3, queue);

    let table = PopLeaseTable::default();
    assert!(table.install_if_current(reading, table.invalidate(), 9_000));
    let topic_leases = table.find("G", "T").unwrap();
    let mut queue = topic_leases.lock().unwrap().queues[&TOPIC].clone();
    assert_eq!(queue.collect_expired(8_999, 9).batches, [(ids[1], vec![1])]);
    table.forget_overdue_holders(8_999);
    let claim = |number| table.claim(holder(number)).pop().map(|held| held.batch);
    assert_eq!((claim(u64::MAX), claim(u64::MAX)), (Some(ids[0]), None));
    table.forget_overdue_holders(9_000);
    assert_eq!(claim(2), None);
}

#[test]
fn a_million_messages_on_lease_need_little_memory() {
    let mut queue = QueuePopLeases::new(0);
    for batch in 0..31_250 {
        let offsets: Vec<i64> = (batch * 32..(batch + 1) * 32).collect();
        leased(&mut queue, &offsets, (batch + 1) * 32, batch);
    }
    assert_eq!(
        (queue.message_count(), queue.batch_count()),
        (1_000_000, 31_250)
    );
    // Each batch has an entry in two ordered maps. The maps' nodes are at least half full, so the
    // size of the two entries bounds the memory used per batch.
    let entry = size_of::<(PopBatchId, LeasedPopBatch)>() + size_of::<(i64, PopBatchId)>();
    assert!(entry <= 88, "{entry} bytes");
}

// A simulation of one group that pops from one queue, with acknowledgements, lease extensions,
// expiry, crashes that lose the end of the log, and master changes. A simple reference model tracks
// the state of each message.

/// A record in the simulated commit log.
enum SimLogRecord {
    /// A message and its queue.
    Message(PopQueueId, u32),
    Leases(Vec<u8>),
}

/// A stored message: its queue and its offset there.
type MessagePosition = (PopQueueId, i64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ModelLeaseState {
    Free,
    /// The message is leased until this time.
    Leased(i64),
    Done,
}

/// A lease that a simulated consumer holds.
struct HeldLease {
    place: MessagePosition,
    batch: PopBatchId,
    message: u32,
}

struct LeaseSimulation {
    random: fastrand::Rng,
    now: i64,
    log: Vec<SimLogRecord>,
    /// The durable end of the log: all records before this position survive a crash.
    safe: usize,
    queues: BTreeMap<PopQueueId, QueuePopLeases>,
    /// The committed offsets as last saved to the offset file.
    saved: BTreeMap<PopQueueId, i64>,
    /// The log position from which a restart replays the leases.
    begin: usize,
    simple: BTreeMap<MessagePosition, ModelLeaseState>,
    /// Messages that a consumer has acknowledged at least once, or that a filter has skipped.
    done: BTreeSet<u32>,
    held: Vec<HeldLease>,
}

impl LeaseSimulation {
    fn new(seed: u64) -> Self {
        Self {
            random: fastrand::Rng::with_seed(seed),
            now: 1,
            log: Vec::new(),
            safe: 0,
            queues: BTreeMap::from([
                (TOPIC, QueuePopLeases::new(0)),
                (RETRY, QueuePopLeases::new(0)),
            ]),
            saved: BTreeMap::from([(TOPIC, 0), (RETRY, 0)]),
            begin: 0,
            simple: BTreeMap::new(),
            done: BTreeSet::new(),
            held: Vec::new(),
        }
    }

    fn below(&mut self, limit: usize) -> usize {
        self.random.usize(..limit)
    }

    fn content(&self, queue: PopQueueId) -> Vec<u32> {
        let of_queue = |item: &SimLogRecord| match item {
            SimLogRecord::Message(id, message) if *id == queue => Some(*message),
            _ => None,
        };
        self.log.iter().filter_map(of_queue).collect()
    }

    fn put(&mut self, queue: PopQueueId, message: u32) {
        let offset = self.content(queue).len() as i64;
        self.log.push(SimLogRecord::Message(queue, message));
        self.simple.insert((queue, offset), ModelLeaseState::Free);
    }

    /// Appends the lease changes to the log and applies them.
    fn change(&mut self, queue: PopQueueId, changes: &[PopLeaseChange]) {
        let mut writer = PopLeaseRecordEncoder::default();
        for change in changes {
            writer.push("G", "T", queue, change);
            self.queues.get_mut(&queue).unwrap().apply(change);
        }
        self.log.push(SimLogRecord::Leases(writer.take()));
    }

    fn pop(&mut self) {
        let id = if self.below(2) == 0 { TOPIC } else { RETRY };
        let content = self.content(id);
        let most = 1 + self.below(MAX_BATCH);
        let filter = self.below(3);
        let from = self.queues[&id].next_pop_offset();
        let mut offsets = Vec::new();
        let mut next = from;

        for (offset, message) in (0..).zip(&content).skip(from as usize) {
            if offsets.len() == most {
                break;
            }
            next = offset + 1;
            // A third of the pops have a filter that skips every fifth message.
            if filter > 0 || !message.is_multiple_of(5) {
                offsets.push(offset);
            } else {
                self.simple.insert((id, offset), ModelLeaseState::Done);
                self.done.insert(*message);
            }
        }

        let until = self.now + INVISIBLE;
        let change = self.queues[&id].prepare_lease(&offsets, next, (self.now, until), None);
        let Some(change) = change else {
            self.queues.get_mut(&id).unwrap().advance(next);
            return;
        };
        self.change(id, std::slice::from_ref(&change));
        let PopLeaseChange::Leased { id: batch, .. } = change else {
            panic!("{change:?}");
        };

        for offset in offsets {
            let place = (id, offset);
            let before = self.simple.insert(place, ModelLeaseState::Leased(until));
            assert_eq!(before, Some(ModelLeaseState::Free), "{place:?}");
            self.held.push(HeldLease {
                place,
                batch,
                message: content[offset as usize],
            });
        }
    }

    fn acknowledge(&mut self) {
        if self.held.is_empty() {
            return;
        }
        let at = self.below(self.held.len());
        let HeldLease {
            place,
            batch,
            message,
        } = self.held.swap_remove(at);
        let change = self.queues[&place.0].prepare_release(batch, place.1);
        let is_leased = matches!(self.simple[&place], ModelLeaseState::Leased(_));
        assert_eq!(change.is_some(), is_leased, "{place:?}");
        if let Some(change) = change {
            self.change(place.0, &[change]);
            self.simple.insert(place, ModelLeaseState::Done);
            self.done.insert(message);
        }
    }

    fn extend(&mut self) {
        if self.held.is_empty() {
            return;
        }
        let at = self.below(self.held.len());
        let HeldLease { place, batch, .. } = self.held[at];
        let until = self.now + self.below(3) as i64 * INVISIBLE;
        let times = (self.now, until);
        if let Some((batch, changes)) = self.queues[&place.0].extend(batch, place.1, times) {
            self.change(place.0, &changes);
            self.held[at].batch = batch;
            self.simple.insert(place, ModelLeaseState::Leased(until));
        }
    }

    fn expire(&mut self) {
        for id in [TOPIC, RETRY] {
            let content = self.content(id);
            let most = 1 + self.below(50);
            let expired = self
                .queues
                .get_mut(&id)
                .unwrap()
                .collect_expired(self.now, most);
            for (batch, offsets) in expired.batches {
                // Append the retry copies before releasing the leases. If a crash loses the release
                // record, the messages are then still leased.
                for offset in &offsets {
                    self.put(RETRY, content[*offset as usize]);
                    let before = self.simple.insert((id, *offset), ModelLeaseState::Done);
                    assert!(
                        matches!(before, Some(ModelLeaseState::Leased(until)) if until <= self.now)
                    );
                }
                let queue = &self.queues[&id];
                let released: Vec<PopLeaseChange> = offsets
                    .iter()
                    .map(|at| queue.prepare_release(batch, *at).unwrap())
                    .collect();
                self.change(id, &released);
                let end = self.log.len() as u64;
                self.queues
                    .get_mut(&id)
                    .unwrap()
                    .record_revive(offsets[0], end);
            }
        }
    }

    /// Appends a snapshot of all leases to the log, so that a restart does not need to replay the
    /// older part of the log.
    fn summarize(&mut self) {
        let begin = self.log.len();
        for id in [TOPIC, RETRY] {
            let summary: Vec<PopLeaseChange> = self.queues[&id].snapshot_changes().collect();
            self.change(id, &summary);
        }
        self.safe = self.log.len();
        self.save();
        self.begin = begin;
    }

    fn save(&mut self) {
        for (id, queue) in &mut self.queues {
            queue.mark_durable(self.safe as u64);
            self.saved.insert(*id, queue.committable_offset());
        }
    }

    /// Restores the leases from the log, as a new or restarted master does. If `loses` is set,
    /// first truncates the log, so that the latest messages, leases and acknowledgements are lost.
    fn restart(&mut self, loses: bool) {
        if loses {
            let rest = self.log.len() - self.safe;
            let keep = self.safe + self.below(rest + 1);
            self.log.truncate(keep);
            self.safe = keep;
        }

        // A new master first waits until its whole log is durable.
        self.safe = self.log.len();
        let before = std::mem::take(&mut self.queues);
        let mut reading = PopLeaseTableLoader::default();
        for item in &self.log[self.begin..] {
            if let SimLogRecord::Leases(body) = item {
                reading.apply_record(body, |_, _, _| true).unwrap();
            }
        }

        for (_, _, id, queue) in reading.queues() {
            self.queues.insert(id, queue.clone());
        }
        for id in [TOPIC, RETRY] {
            let content = self.content(id);
            let end = content.len() as i64;

            // The broker clamps committed offsets to the end of their queue before it restores
            // leases.
            let committed = self.saved[&id].min(end);
            let queue = self
                .queues
                .entry(id)
                .or_insert(QueuePopLeases::new(committed));
            queue.skip_to(committed);
            queue.truncate(end);
            if !loses {
                assert_eq!(queue.message_count(), before[&id].message_count(), "{id:?}");
                assert_eq!(queue.next_expiry(), before[&id].next_expiry(), "{id:?}");
            }

            // Messages that a filter skipped may be scanned again.
            self.simple
                .retain(|place, _| place.0 != id || place.1 < queue.next_pop_offset());
            for offset in queue.next_pop_offset()..end {
                self.simple.insert((id, offset), ModelLeaseState::Free);
            }
            if !loses {
                continue;
            }
            self.held.retain(|held| held.place.0 != id);
            for offset in 0..queue.next_pop_offset() {
                self.simple.insert((id, offset), ModelLeaseState::Done);
            }

            for change in queue.snapshot_changes() {
                let PopLeaseChange::Leased {
                    id: batch,
                    batch: messages,
                    ..
                } = change
                else {
                    continue;
                };
                for (_, offset) in messages.unacked_messages(batch.start_offset) {
                    let place = (id, offset);
                    self.simple
                        .insert(place, ModelLeaseState::Leased(messages.invisible_until_ms));
                    self.held.push(HeldLease {
                        place,
                        batch,
                        message: content[offset as usize],
                    });
                }
            }
        }

        self.save();
    }

    fn run(&mut self, steps: usize) {
        let mut produced = 0;
        for _ in 0..steps {
            match self.below(40) {
                0..8 => {
                    for _ in 0..self.below(20) {
                        self.put(TOPIC, produced);
                        produced += 1;
                    }
                }
                8..16 => self.pop(),
                16..28 => self.acknowledge(),
                28..31 => self.extend(),
                31..34 => {
                    self.now += self.below(INVISIBLE as usize) as i64;
                    self.expire();
                }
                34 | 35 => {
                    self.safe = self.log.len() - self.below(self.log.len() - self.safe + 1);
                    self.save();
                }
                36 => self.summarize(),
                37 | 38 => self.restart(false),
                _ => self.restart(true),
            }
        }

        // Consume all remaining messages.
        while self
            .simple
            .values()
            .any(|state| *state != ModelLeaseState::Done)
        {
            self.now += INVISIBLE;
            self.expire();
            self.pop();
            while !self.held.is_empty() {
                self.acknowledge();
            }
        }

        let missing: Vec<u32> = self.content(TOPIC);
        let missing: Vec<_> = missing.iter().filter(|m| !self.done.contains(m)).collect();
        assert!(missing.is_empty(), "never consumed: {missing:?}");
        self.safe = self.log.len();
        self.save();
        for (id, offset) in &self.saved {
            assert_eq!(*offset, self.content(*id).len() as i64, "{id:?}");
        }
    }
}

#[test]
fn every_popped_message_is_consumed_despite_crashes_and_master_changes() {
    for seed in 0..100 {
        let run = std::panic::catch_unwind(|| LeaseSimulation::new(seed).run(300));
        assert!(run.is_ok(), "seed {seed}");
    }
}
