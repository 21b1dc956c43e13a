//! The reference model: what clients may and must see.
//!
//! Each event is stored together with the range of the log that was appended during the event's
//! simulation step. If a fault loses the end of the log, the model is recomputed from the events of
//! the remaining log. A step is *torn* if only some of its records remain. The effects of a torn
//! step may be missing or repeated, but the effects of all other steps must be exact.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use broker_core::metadata::topic::TRANS_CHECK_MAX_TIME_TOPIC;

pub(super) type Name = &'static str;
/// The number that identifies a message. The message's body begins with this number.
pub(super) type MessageNumber = u32;
pub(super) type QueueKey = (Name, i32);

/// The topics that all groups consume. The simulation also deletes and changes them.
pub(super) const TOPICS: [Name; 2] = ["A", "B"];
pub(super) const MAX_QUEUES: i32 = 2;
pub(super) const COMPACTED_TOPIC: Name = "C";
pub(super) const LIGHT_QUEUE: Name = "%LMQ%light";

pub(super) const PULL_GROUP: Name = "puller";
pub(super) const POP_GROUP: Name = "popper";
pub(super) const ORDERED_GROUP: Name = "ordered";
pub(super) const GROUPS: [Name; 3] = [PULL_GROUP, POP_GROUP, ORDERED_GROUP];

pub(super) const LITE_PARENT: Name = "L";
pub(super) const LITE_QUEUES: [Name; 2] = ["%LMQ%$L$a", "%LMQ%$L$b"];
pub(super) const SHARED_GROUP: Name = "shared";
pub(super) const EXCLUSIVE_GROUP: Name = "exclusive";
pub(super) const WILDCARD_GROUP: Name = "wildcard";
pub(super) const LITE_GROUPS: [Name; 3] = [SHARED_GROUP, EXCLUSIVE_GROUP, WILDCARD_GROUP];
/// The clients of each group that consumes lite topics.
pub(super) const LITE_CLIENTS: [Name; 2] = ["one", "two"];

pub(super) const USER: Name = "alice";
/// After this many retries a message is a dead letter.
pub(super) const MAX_RETRIES: i32 = 2;

pub(super) const PULL_RETRIES: Name = "%RETRY%puller";
pub(super) const PULL_DEAD_LETTERS: Name = "%DLQ%puller";
/// The retry topics of [`POP_GROUP`], in the order of [`TOPICS`].
pub(super) const POP_RETRIES: [Name; 2] = ["%RETRY%popper_A", "%RETRY%popper_B"];
const POP_DEAD_LETTERS: [(Name, Name); 5] = [
    ("%DLQ%popper", POP_GROUP),
    ("%DLQ%ordered", ORDERED_GROUP),
    ("%DLQ%shared", SHARED_GROUP),
    ("%DLQ%exclusive", EXCLUSIVE_GROUP),
    ("%DLQ%wildcard", WILDCARD_GROUP),
];

/// The queues that [`PULL_GROUP`] reads.
pub(super) const PULLED_QUEUES: [QueueKey; 6] = [
    (TOPICS[0], 0),
    (TOPICS[0], 1),
    (TOPICS[1], 0),
    (TOPICS[1], 1),
    (COMPACTED_TOPIC, 0),
    (PULL_RETRIES, 0),
];

/// All queues that clients can read.
pub(super) fn all_queues() -> impl Iterator<Item = QueueKey> {
    let dead_letters = POP_DEAD_LETTERS.map(|(topic, _)| topic);
    let others = [[LIGHT_QUEUE, PULL_DEAD_LETTERS], POP_RETRIES, LITE_QUEUES];
    let others = others
        .into_iter()
        .flatten()
        .chain(dead_letters)
        .chain([LITE_PARENT, TRANS_CHECK_MAX_TIME_TOPIC])
        .map(|topic| (topic, 0));
    PULLED_QUEUES.into_iter().chain(others)
}

pub(super) fn pop_retries_of(topic: Name) -> Name {
    POP_RETRIES[usize::from(topic == TOPICS[1])]
}

/// The key of a message in the compacted topic.
pub(super) fn key_of(number: MessageNumber) -> u32 {
    number % 3
}

/// A message in a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct QueueEntry {
    pub(super) number: MessageNumber,
    /// The position of the message in the log. A lite topic can skip offsets after it has expired.
    /// An entry for such a skipped offset has an empty range.
    pub(super) record: Range<u64>,
}

#[derive(Clone, Debug)]
pub(super) enum Event {
    /// The log has a message that must enter this topic, but not before this time.
    Sent(Name, MessageNumber, i64),
    /// The log has a half message, which its producer will commit or roll back.
    Prepared(Name, MessageNumber, Decision),
    /// The master has copied an open half message to the end of the half queue.
    Requeued(QueueEntry),
    Decided(Name, MessageNumber, Decision),
    Recalled(Name, MessageNumber),
    Arrived(QueueKey, QueueEntry),
    /// A slave that acts for its master has sent a delayed message to another master.
    Escaped(Name, MessageNumber),
    /// The offset of [`PULL_GROUP`] has changed to this value, which may not be in the log yet.
    OffsetChanged(QueueKey, Option<i64>),
    OffsetsLogged,
    /// The group has the message on lease until this time.
    Popped(Name, MessageNumber, i64),
    Acknowledged(Name, MessageNumber),
    /// The group has popped from this queue. If the queue had a pending offset reset, the pop has
    /// used up that reset.
    Visited(Name, QueueKey),
    /// The master has restarted, and has lost the state that was only in its memory.
    Restarted,
    /// The group's offset in this queue was reset to this value.
    Reset(Name, QueueKey, i64),
    /// The setting now has this value. `None` means that it is unset.
    Configured(Setting, Option<String>),
    TopicDeleted(Name),
    GroupDeleted(Name),
    /// The queue of a lite topic has expired and lost its messages.
    Expired(Name),
    /// An expired queue has received its first new message, at this offset.
    Continued(Name, i64),
}

/// A setting that a request can change, and whose value the model tracks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Setting {
    QueuesOfTopic(Name),
    RetriesOfGroup(Name),
    /// The request mode of a group on a topic.
    RequestMode(Name, Name),
    PasswordOfUser(Name),
    /// A client's subscription to the queue of a lite topic, within a consumer group. The value of
    /// this setting is an empty string.
    Subscription(Name, Name, Name),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Commit,
    Rollback,
}

/// The minimum and maximum number of times that a message enters a topic.
#[derive(Clone, Debug, Default)]
pub(super) struct Delivery {
    pub(super) least: u32,
    pub(super) most: u32,
    pub(super) arrived: u32,
    /// The first arrival must not be before this time.
    pub(super) not_before: i64,
    /// The time at which the last arrival is due.
    pub(super) due: i64,
    is_transaction: bool,
    /// Whether the broker has abandoned the transaction. As in upstream, a late commit still
    /// delivers the message.
    is_abandoned: bool,
    /// How many times the half message was copied in a torn step. Such a step may have lost the op
    /// message that closes the previous half message. In that case, both the previous half message
    /// and its copy are open.
    torn_copy_count: u32,
    pub(super) is_decided: bool,
}

/// The state of one message in one pop consumer group.
#[derive(Clone, Debug, Default)]
pub(super) struct PopStatus {
    leased_until: i64,
    /// Whether the message is acknowledged or has become a dead letter.
    is_done: bool,
    /// Whether an offset reset has skipped the message.
    is_skipped: bool,
    /// Whether the group may receive duplicates of the message.
    may_repeat: bool,
    /// The log position of the message's newest copy in a retry topic.
    retry_position: u64,
}

/// The state that follows from a list of events.
#[derive(Default)]
pub(super) struct ReferenceState {
    /// The expected deliveries, by topic and message. Messages of deleted topics are removed.
    pub(super) deliveries: BTreeMap<(Name, MessageNumber), Delivery>,
    queues: BTreeMap<QueueKey, Vec<QueueEntry>>,
    /// Queues that have received no message since they expired. Replicas may disagree on their end
    /// offsets.
    expired: BTreeSet<Name>,
    /// The consumer offsets of [`PULL_GROUP`] for each queue. Each list starts with the last offset
    /// that was written to the log, and continues with all offsets that were committed later.
    offsets: BTreeMap<QueueKey, Vec<Option<i64>>>,
    /// The offset resets of pop consumer groups, by group and queue. Each value is the new offset,
    /// and whether a pop has already used the reset. As long as that pop is not in the log, a
    /// restart applies the reset again.
    resets: BTreeMap<(Name, QueueKey), (i64, bool)>,
    /// The state of popped messages, by group and message.
    pops: BTreeMap<(Name, MessageNumber), PopStatus>,
    /// The values that each setting may have. There are several only after a torn step.
    settings: BTreeMap<Setting, Vec<Option<String>>>,
}

impl ReferenceState {
    /// The messages of a queue, from offset 0 on.
    pub(super) fn queue(&self, queue: QueueKey) -> &[QueueEntry] {
        self.queues.get(&queue).map_or(&[], Vec::as_slice)
    }

    pub(super) fn is_expired(&self, topic: Name) -> bool {
        self.expired.contains(topic)
    }

    /// Returns the consumer offsets that a replica may have for this queue. The last offset in the
    /// list is the master's.
    pub(super) fn offsets(&self, queue: QueueKey) -> &[Option<i64>] {
        self.offsets.get(&queue).map_or(&[None], Vec::as_slice)
    }

    pub(super) fn values(&self, setting: Setting) -> &[Option<String>] {
        self.settings.get(&setting).map_or(&[None], Vec::as_slice)
    }

    /// The newest message with this key in the compacted topic.
    pub(super) fn newest_of_key(&self, key: u32) -> Option<&QueueEntry> {
        let mut entries = self.queue((COMPACTED_TOPIC, 0)).iter();
        entries.rfind(|entry| key_of(entry.number) == key)
    }

    /// Whether the group must still receive this message. A message that has expired does not have
    /// to be received.
    pub(super) fn must_pop(&self, group: Name, entry: &QueueEntry, expired_below: u64) -> bool {
        let status = self.pops.get(&(group, entry.number));
        let status = status.cloned().unwrap_or_default();
        let position = status.retry_position.max(entry.record.start);
        let is_stored = !entry.record.is_empty() && position >= expired_below;
        is_stored && !status.is_done && !status.is_skipped
    }

    /// Whether this message may be redelivered before its lease expires.
    pub(super) fn may_repeat(&self, group: Name, number: MessageNumber) -> bool {
        let status = self.pops.get(&(group, number));
        status.is_some_and(|status| status.may_repeat)
    }

    /// Panics unless the group may receive this message, or a copy of it, again at the time `now`.
    pub(super) fn check_redelivery(&self, group: Name, number: MessageNumber, now: i64) {
        let delivery = |topic| self.deliveries.get(&(topic, number));
        let Some(delivery) = TOPICS.into_iter().chain([LITE_PARENT]).find_map(delivery) else {
            panic!("{group} gets {number}, whose topic is deleted");
        };
        if let Some(status) = self.pops.get(&(group, number))
            && !status.may_repeat
            && delivery.arrived == 1
        {
            assert!(!status.is_done, "{group} gets {number} after it was done");
            assert!(
                now >= status.leased_until,
                "{group} gets {number} while it is on lease"
            );
        }
    }

    /// Panics unless this message may enter this topic at this time.
    pub(super) fn check_arrival(&self, topic: Name, number: MessageNumber, now: i64) {
        if let Some(group) = popping_group_of(topic) {
            return self.check_redelivery(group, number, now);
        }
        if topic == TRANS_CHECK_MAX_TIME_TOPIC {
            let delivery = TOPICS
                .iter()
                .find_map(|topic| self.deliveries.get(&(*topic, number)));
            let is_open = delivery.is_some_and(|d| !d.is_decided && !d.is_abandoned);
            return assert!(is_open, "{number} is given up, but it is not open");
        }

        let Some(delivery) = self.deliveries.get(&(topic, number)) else {
            panic!("{number} enters {topic}, but it was deleted or lost");
        };
        if topic == COMPACTED_TOPIC && delivery.arrived > 0 {
            let newest = self.newest_of_key(key_of(number)).unwrap();
            assert_eq!(newest.number, number, "an old value of a key is copied");
            return;
        }
        assert!(
            delivery.arrived < delivery.most,
            "{number} enters {topic} too often: {delivery:?}"
        );
        assert!(now >= delivery.not_before, "{number} enters {topic} early");
    }

    fn apply(&mut self, event: &Event, is_torn: bool) {
        match *event {
            Event::Sent(topic, number, due) => {
                let delivery = self.deliveries.entry((topic, number)).or_default();
                delivery.not_before = match delivery.most {
                    0 => due,
                    _ => due.min(delivery.not_before),
                };
                delivery.due = delivery.due.max(due);
                delivery.least += u32::from(!is_torn);
                delivery.most += 1;
            }
            Event::Arrived(queue, ref entry) => self.apply_arrival(queue, entry, is_torn),
            Event::Requeued(QueueEntry { number, .. }) => {
                for topic in TOPICS {
                    self.update(topic, number, |d| d.torn_copy_count += u32::from(is_torn));
                }
            }
            Event::Decided(topic, number, decision) => self.update(topic, number, |delivery| {
                delivery.most = delivery.most.max((decision == Decision::Commit).into());
                delivery.least |= u32::from(decision == Decision::Commit && !is_torn);
                delivery.is_decided = !is_torn;
            }),
            Event::Escaped(topic, number) => self.update(topic, number, |delivery| {
                // If the step is torn, the master has lost the record that says that the message
                // was sent to another master. The master may then deliver the message a second
                // time.
                if is_torn {
                    delivery.least = 0;
                } else {
                    delivery.arrived += 1;
                    delivery.is_decided = true;
                }
            }),
            Event::OffsetChanged(queue, offset) => self.offsets_mut(queue).push(offset),
            Event::Reset(group, queue, offset) => self.apply_reset(group, queue, offset, is_torn),
            Event::Configured(setting, ref value) => {
                let values = self.settings.entry(setting).or_insert_with(|| vec![None]);
                values.retain(|_| is_torn);
                values.push(value.clone());
            }
            Event::Restarted => {
                for ((group, queue), (offset, _)) in self.resets.clone() {
                    self.resets.insert((group, queue), (offset, false));
                    for entry in self.queue(queue).to_vec().iter().skip(offset as usize) {
                        self.status(group, entry.number).may_repeat = true;
                    }
                }
            }
            Event::TopicDeleted(topic) => self.delete_topic(topic),
            Event::GroupDeleted(group) => self.delete_group(group),
            // Each of the following events takes effect through the last record of its step. A torn
            // step has lost that record, so the event has no effect.
            _ if is_torn => {}
            Event::Prepared(topic, number, decision) => {
                let delivery = self.deliveries.entry((topic, number)).or_default();
                delivery.least = (decision == Decision::Commit).into();
                delivery.is_transaction = true;
            }
            Event::Recalled(topic, number) => self.update(topic, number, |delivery| {
                (delivery.least, delivery.most) = (delivery.arrived, delivery.arrived);
            }),
            Event::Expired(topic) => self.expire(topic),
            Event::Continued(topic, offset) => {
                let number = 0;
                let record = 0..0;
                let left_out = vec![QueueEntry { number, record }; offset as usize];
                self.queues.insert((topic, 0), left_out);
                self.expired.remove(topic);
            }
            Event::OffsetsLogged => {
                for offsets in self.offsets.values_mut() {
                    offsets.drain(..offsets.len() - 1);
                }
                self.resets.retain(|_, (_, is_taken)| !*is_taken);
            }
            Event::Visited(group, queue) => {
                let reset = self.resets.entry((group, queue));
                reset.and_modify(|(_, is_taken)| *is_taken = true);
            }
            Event::Popped(group, number, until) => self.status(group, number).leased_until = until,
            Event::Acknowledged(group, number) => self.status(group, number).is_done = true,
        }
    }

    fn update(&mut self, topic: Name, number: MessageNumber, change: impl FnOnce(&mut Delivery)) {
        self.deliveries.entry((topic, number)).and_modify(change);
    }

    fn status(&mut self, group: Name, number: MessageNumber) -> &mut PopStatus {
        self.pops.entry((group, number)).or_default()
    }

    fn offsets_mut(&mut self, queue: QueueKey) -> &mut Vec<Option<i64>> {
        self.offsets.entry(queue).or_insert_with(|| vec![None])
    }

    /// Applies the arrival of a message in a queue. If the step is torn, the message is stored, but
    /// the record that marks it as delivered is lost. A transaction commit or a pop retry is then
    /// repeated.
    fn apply_arrival(&mut self, queue @ (topic, _): QueueKey, entry: &QueueEntry, is_torn: bool) {
        self.queues.entry(queue).or_default().push(entry.clone());
        if topic == TRANS_CHECK_MAX_TIME_TOPIC {
            for topic in TOPICS {
                self.update(topic, entry.number, |delivery| {
                    delivery.least = 0;
                    match delivery.torn_copy_count {
                        _ if is_torn => {}
                        0 => delivery.is_abandoned = true,
                        _ => delivery.torn_copy_count -= 1,
                    }
                });
            }
        }

        let Some(group) = popping_group_of(topic) else {
            return self.update(topic, entry.number, |delivery| {
                delivery.arrived += 1;
                delivery.most += u32::from(is_torn && delivery.is_transaction);
            });
        };
        let status = self.status(group, entry.number);
        status.may_repeat |= is_torn;

        if POP_RETRIES.contains(&topic) {
            status.retry_position = entry.record.start;
        } else {
            status.is_done = true;
        }
    }

    fn apply_reset(&mut self, group: Name, queue: QueueKey, offset: i64, is_torn: bool) {
        if group == PULL_GROUP {
            let offsets = self.offsets_mut(queue);
            offsets.retain(|_| is_torn);
            return offsets.push(Some(offset));
        }

        self.resets.insert((group, queue), (offset, false));
        for (at, entry) in (0..).zip(self.queue(queue).to_vec()) {
            let status = self.status(group, entry.number);
            if at >= offset {
                // A reset does not affect the retry topic. So a message that has a copy there may
                // be received twice.
                let may_repeat = status.may_repeat || status.retry_position > 0;
                *status = PopStatus {
                    may_repeat,
                    ..PopStatus::default()
                };
            }
            status.is_skipped = at < offset || is_torn;
            status.may_repeat |= is_torn;
        }
    }

    fn expire(&mut self, topic: Name) {
        self.expired.insert(topic);
        let entries = self.queues.remove(&(topic, 0)).unwrap_or_default();
        for group in LITE_GROUPS {
            for entry in &entries {
                self.status(group, entry.number).may_repeat = true;
            }
            // The removal of the queue may be left unfinished, and a pending offset reset may then
            // survive. So keep the reset in the model, with offset 0.
            let reset = self.resets.entry((group, (topic, 0)));
            reset.and_modify(|(offset, _)| *offset = 0);
        }
    }

    fn delete_topic(&mut self, topic: Name) {
        let is_kept = |of: Name| match topic {
            LITE_PARENT => of != topic && !LITE_QUEUES.contains(&of),
            _ => of != topic && of != pop_retries_of(topic),
        };
        self.deliveries.retain(|(of, _), _| is_kept(of));
        self.queues.retain(|(of, _), _| is_kept(of));
        self.expired.retain(|of| is_kept(of));
        self.offsets.retain(|(of, _), _| is_kept(of));
        self.resets.retain(|(_, (of, _)), _| is_kept(of));
        self.settings.retain(|setting, _| {
            !matches!(*setting, Setting::QueuesOfTopic(of) | Setting::RequestMode(_, of) | Setting::Subscription(.., of) if !is_kept(of))
        });
    }

    fn delete_group(&mut self, group: Name) {
        self.pops.retain(|(of, _), _| *of != group);
        self.resets.retain(|(of, _), _| *of != group);
        self.settings.retain(|setting, _| {
            !matches!(*setting, Setting::RetriesOfGroup(of) | Setting::RequestMode(of, _) | Setting::Subscription(of, ..) if of == group)
        });
        match group {
            PULL_GROUP => self.offsets.clear(),
            POP_GROUP => self.queues.retain(|(of, _), _| !POP_RETRIES.contains(of)),
            _ => {}
        }
    }
}

/// Returns the pop consumer group for which `topic` is a retry or dead-letter topic.
fn popping_group_of(topic: Name) -> Option<Name> {
    let dead_letters = POP_DEAD_LETTERS.iter().find(|(of, _)| *of == topic);
    let group = dead_letters.map(|(_, group)| *group);
    group.or(POP_RETRIES.contains(&topic).then_some(POP_GROUP))
}

#[derive(Clone)]
struct LoggedEvent {
    event: Event,
    /// The range of the log that was appended during the event's simulation step.
    step: Range<u64>,
    is_torn: bool,
}

/// The events of an abandoned branch of the log, which the master no longer continues.
pub(super) struct Fork(Vec<LoggedEvent>);

#[derive(Default)]
pub(super) struct Model {
    events: Vec<LoggedEvent>,
    pub(super) state: ReferenceState,
    /// The log position at which the last acknowledged record ends. The durability guarantee of the
    /// replication mode applies up to this position.
    pub(super) acknowledged_end: u64,
    /// Retention may have deleted messages below this position before they were consumed.
    pub(super) expired_below: u64,
}

impl Model {
    pub(super) fn record(&mut self, event: Event, step: Range<u64>) {
        self.state.apply(&event, false);
        self.events.push(LoggedEvent {
            event,
            step,
            is_torn: false,
        });
    }

    pub(super) fn fork(&self) -> Fork {
        Fork(self.events.clone())
    }

    /// Switches to the events of `fork`. Use this when the log was cut at the position `common`,
    /// and has then received the fork's records after that position. [`Self::truncate`] must be
    /// called next.
    pub(super) fn switch_to(&mut self, fork: Fork, common: u64) {
        self.truncate(common);
        let mut own = std::mem::replace(&mut self.events, fork.0);
        own.retain(|logged| {
            logged.is_torn
                && matches!(
                    logged.event,
                    Event::Configured(Setting::PasswordOfUser(_), _)
                )
        });
        self.events.extend(own);
    }

    /// Rewinds the model to the state of a log that ends at `end`. Returns the events that lose
    /// some or all of their records. Each event comes with a flag that is true if a part of its
    /// step remains in the log.
    pub(super) fn truncate(&mut self, end: u64) -> Vec<(Event, bool)> {
        let mut lost = Vec::new();
        self.events.retain_mut(|logged| {
            if logged.step.end <= end {
                return true;
            }
            lost.push((logged.event.clone(), logged.step.start < end));
            let is_kept = match &logged.event {
                Event::Arrived(_, entry) | Event::Requeued(entry) => entry.record.end <= end,
                // These events survive the loss of the log, because their effects are stored on
                // other brokers or in `users.json`.
                Event::Escaped(..) | Event::Configured(Setting::PasswordOfUser(_), _) => true,
                _ => logged.step.start < end,
            };
            logged.step = logged.step.start.min(end)..end;
            logged.is_torn = true;
            is_kept
        });

        self.state = ReferenceState::default();
        for logged in &self.events {
            self.state.apply(&logged.event, logged.is_torn);
        }
        self.acknowledged_end = self.acknowledged_end.min(end);
        self.expired_below = self.expired_below.min(end);
        lost
    }
}
