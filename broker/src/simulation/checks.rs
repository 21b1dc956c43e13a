//! Compares the brokers with the model, and runs the final checks of a history (one simulation
//! run).

use broker_core::BrokerState;
use broker_core::metadata::topic::{TRANS_CHECK_MAX_TIME_TOPIC, TRANS_HALF_TOPIC};
use protocol::message::{MessageRecordView, property};
use store::{MessageStore, StoreBackgroundTaskKind};

use super::history::History;
use super::lite::{is_subscribed, subscriptions};
use super::model::{
    COMPACTED_TOPIC, Event, GROUPS, LITE_QUEUES, MAX_QUEUES, Name, ORDERED_GROUP, POP_GROUP,
    PULL_GROUP, PULLED_QUEUES, QueueEntry, QueueKey, Setting, TOPICS, USER, all_queues, key_of,
};
use super::process::{BackgroundStep, SEGMENT_BYTES};
use super::producers::{LONG_DELAY_MS, number_of};
use crate::transaction::transaction_check;

/// The maximum number of rounds in which background work must finish. Each round runs all
/// background steps. Work that takes more rounds is considered stuck.
const MAX_ROUNDS: u32 = 30;
/// One in this many histories (simulation runs) ends by popping a backlog of messages, to check
/// that no queue starves.
const HISTORIES_PER_BACKLOG: u32 = 16;

impl History {
    /// Checks the messages that were added to queues at or after the log position `begin`.
    pub(super) fn observe_arrivals(&mut self, begin: u64) {
        let now = self.environment.time.latest_ms();
        self.observe_requeued_half_messages(begin);
        for queue @ (topic, queue_id) in all_queues() {
            if self.model.state.is_expired(topic) && !self.observe_continuation(begin, topic) {
                continue;
            }
            let known = self.model.state.queue(queue).len() as i64;
            let end = self.store().max_offset(topic, queue_id);
            assert!(end >= known, "{queue:?} ends at {end} instead of {known}");

            for offset in known..end {
                let units = self
                    .store()
                    .query_consume_queue(topic, queue_id, offset, 1)
                    .unwrap();
                let position = units[0].0.unsigned_abs();
                assert!(position >= begin, "{queue:?} has an old record at {offset}");
                let bytes = self.store().record_at(position).unwrap().unwrap();
                let message = MessageRecordView::parse(&bytes).unwrap();
                let number = number_of(&message);
                if topic == TRANS_CHECK_MAX_TIME_TOPIC {
                    self.check_abandonment(&message);
                }
                self.model.state.check_arrival(topic, number, now);
                let exists = self.topics.get(topic).is_none_or(|count| queue_id < *count);
                assert!(exists, "{number} enters {queue:?}, which is removed");
                let record = position..position + bytes.len() as u64;
                self.record(begin, Event::Arrived(queue, QueueEntry { number, record }));
            }
        }
    }

    fn observe_requeued_half_messages(&mut self, begin: u64) {
        let store = self.store();
        let offsets = store.min_offset(TRANS_HALF_TOPIC, 0)..store.max_offset(TRANS_HALF_TOPIC, 0);
        let mut copies = Vec::new();
        for offset in offsets.rev() {
            let units = store.query_consume_queue(TRANS_HALF_TOPIC, 0, offset, 1);
            let position = units.unwrap()[0].0.unsigned_abs();
            if position < begin {
                break;
            }
            let bytes = store.record_at(position).unwrap().unwrap();
            let half = MessageRecordView::parse(&bytes).unwrap();
            if half
                .property(property::TRAN_PREPARED_QUEUE_OFFSET)
                .is_some()
            {
                let number = number_of(&half);
                let record = position..position + bytes.len() as u64;
                copies.push(QueueEntry { number, record });
            }
        }

        for copy in copies {
            self.record(begin, Event::Requeued(copy));
        }
    }

    /// Checks that the broker did not abandon the transaction of `half` too early. The broker may
    /// abandon a transaction only after the last check-back with the producer, or after
    /// `fileReservedTime`.
    fn check_abandonment(&self, half: &MessageRecordView<'_>) {
        let config = self.master().state.node.config();
        let checks = half.property("TRANSACTION_CHECK_TIMES").unwrap_or(b"0");
        let checks: i32 = str::from_utf8(checks).unwrap().parse().unwrap();
        let age_hours = (self.now_ms() - half.born_timestamp) / 3_600_000;
        assert!(
            checks >= config.transaction_check_max || age_hours >= config.file_reserved_time.into(),
            "a transaction is given up after {checks} checks"
        );
    }

    /// Checks that each queue has the expected offsets, and contains all its unexpired messages.
    pub(super) fn check_queues(&self, store: &MessageStore) {
        let state = &self.model.state;
        let min = store.min_phy_offset();
        for queue @ (topic, queue_id) in all_queues() {
            let entries = state.queue(queue);
            let first = entries.partition_point(|entry| entry.record.end <= min);
            let range = store.min_offset(topic, queue_id)..store.max_offset(topic, queue_id);
            if state.is_expired(topic) {
                assert!(range.is_empty(), "{topic} has {range:?} after its expiry");
                continue;
            }
            let expected = first as i64..entries.len() as i64;
            assert_eq!(range, expected, "the offsets of {queue:?}");
            let units = store
                .query_consume_queue(topic, queue_id, range.start, entries.len())
                .unwrap();
            let positions = units.iter().map(|(position, ..)| position.unsigned_abs());
            let is_equal = positions.eq(entries[first..].iter().map(|entry| entry.record.start));
            assert!(is_equal, "{queue:?} has {units:?} instead of {entries:?}");
        }

        for entry in state.queue((COMPACTED_TOPIC, 0)) {
            let newest = state.newest_of_key(key_of(entry.number)).unwrap();
            assert!(newest.record.start >= min, "the key of {newest:?} is lost");
        }
    }

    /// Checks a broker that has applied the whole log.
    pub(super) fn check_state(&self, broker: &BrokerState) {
        self.check_queues(&broker.store);
        for queue @ (topic, queue_id) in PULLED_QUEUES {
            let offset = broker.metadata.offsets.query(PULL_GROUP, topic, queue_id);
            let allowed = self.model.state.offsets(queue);
            assert!(
                allowed.contains(&offset),
                "the offset of {queue:?} is {offset:?}, not one of {allowed:?}"
            );
        }

        let modes = GROUPS.map(|group| TOPICS.map(|topic| Setting::RequestMode(group, topic)));
        let settings = self
            .topics
            .keys()
            .copied()
            .map(Setting::QueuesOfTopic)
            .chain(GROUPS.map(Setting::RetriesOfGroup))
            .chain(modes.into_iter().flatten())
            .chain(subscriptions())
            // Check the user's password only on a master, because a slave does not load the users
            // from the log until it becomes master.
            .chain(
                broker
                    .node
                    .is_master()
                    .then_some(Setting::PasswordOfUser(USER)),
            );

        for setting in settings {
            let value = value_of(broker, setting);
            let allowed = self.model.state.values(setting);
            assert!(
                allowed.contains(&value),
                "{setting:?} is {value:?}, not one of {allowed:?}"
            );
        }
    }

    /// Checks a master that has just started, and copies the master's consumer offsets into the
    /// model.
    pub(super) fn check_recovered_state(&mut self) {
        self.check_state(&self.master().state);
        self.record(self.log_end(), Event::Restarted);
        for queue @ (topic, queue_id) in PULLED_QUEUES {
            let offsets = &self.master().state.metadata.offsets;
            let offset = offsets.query(PULL_GROUP, topic, queue_id);
            if self.model.state.offsets(queue).last() != Some(&offset) {
                self.record(self.log_end(), Event::OffsetChanged(queue, offset));
            }
        }
    }

    /// Checks a slave that has caught up.
    pub(super) fn check_slave(&mut self) {
        self.note(format_args!("the slave is checked"));
        self.check_state(&self.slave.as_ref().unwrap().state);
    }

    /// Ends the history: removes all faults and runs the final checks. All messages must be
    /// delivered, expired files must be deleted, and the brokers must become idle with equal logs.
    pub(super) fn finish(&mut self) {
        self.announce("end the faults");
        self.master_volume.set_used_percent(0);
        self.slave_volume.set_used_percent(0);
        self.step_master(BackgroundStep::Store(StoreBackgroundTaskKind::Clean));
        self.topics.extend(TOPICS.map(|topic| (topic, MAX_QUEUES)));
        self.create_missing();
        self.finish_expiry();

        // In half of the histories, run retention while some transactions are undecided and some
        // pop leases are still held.
        if self.rng.bool() {
            self.drain(self.now_ms());
            self.check_old_decisions();
        }
        self.check_retention();
        self.environment.time.advance(LONG_DELAY_MS);
        self.drain(i64::MAX);
        self.check_rest();
        if self.one_in(HISTORIES_PER_BACKLOG) {
            self.announce("pop a backlog");
            self.check_fairness();
        }
    }

    /// Checks that a transaction stays decided after the master restarts. An op message records the
    /// decision. Before the restart, the committed offset of the op queue is advanced past that
    /// message.
    fn check_old_decisions(&mut self) {
        if self.producers.decided.is_empty() {
            return;
        }
        for _ in 0..=transaction_check::ADVANCES_TO_PASS {
            self.round(0);
        }
        self.announce("restart, and repeat all decisions");
        self.stop_master();
        self.repeat_decisions();
    }

    /// Advances the time, and runs the steps of all background threads. A round with a higher
    /// `number` advances the time further.
    fn round(&mut self, number: u32) {
        self.environment.time.advance(6_000 << number.min(7));
        self.announce("a round");
        for step in [
            BackgroundStep::DelayLevels,
            BackgroundStep::Timers,
            BackgroundStep::Transactions,
            BackgroundStep::Leases,
            BackgroundStep::Store(StoreBackgroundTaskKind::Flush),
            BackgroundStep::StateLog,
        ] {
            while self.step_master(step) {}
        }
    }

    /// Lets the slave copy and apply the master's whole log.
    pub(super) fn catch_up(&mut self) {
        while self.environment.mode.has_slave && !self.is_slave_caught_up() {
            self.reconnect();
            self.transfer(u64::MAX);
        }
        self.step_slave(BackgroundStep::StateLog);
        while self.step_slave(BackgroundStep::Timers) {}
    }

    /// Runs simulation rounds until the consumers have received every message that is due by
    /// `due_until`. The consumers never fail during these rounds.
    pub(super) fn drain(&mut self, due_until: i64) {
        for round in 0..MAX_ROUNDS {
            self.round(round);
            self.answer_checks();
            for queue in PULLED_QUEUES {
                while self.has_unpulled(queue) {
                    self.pull_from(queue, 32, false);
                }
            }
            for (group, topic) in popping_groups() {
                while self.first_unpopped(group, topic).is_some() && self.consume(group, topic) {}
            }
            self.consume_lite_topics();
            if self.first_unfinished(due_until).is_none() {
                return;
            }
        }
        panic!("{}", self.first_unfinished(due_until).unwrap());
    }

    /// Pops messages from `topic` and acknowledges them. Returns whether there were any.
    fn consume(&mut self, group: Name, topic: Name) -> bool {
        let popped = self.pop_from(group, topic, 32);
        self.acknowledge_all(&popped);
        !popped.is_empty()
    }

    fn has_unpulled(&self, queue: QueueKey) -> bool {
        let state = &self.model.state;
        state.offsets(queue).last().unwrap().unwrap_or(0) < state.queue(queue).len() as i64
    }

    fn first_unpopped(&self, group: Name, topic: Name) -> Option<&QueueEntry> {
        let state = &self.model.state;
        let expired_below = self.model.expired_below;
        let mut entries = (0..MAX_QUEUES).flat_map(|id| state.queue((topic, id)));
        entries.find(|entry| state.must_pop(group, entry, expired_below))
    }

    fn first_unfinished(&self, due_until: i64) -> Option<String> {
        for ((topic, number), delivery) in &self.model.state.deliveries {
            if delivery.arrived < delivery.least && delivery.due <= due_until {
                return Some(format!("{number} never enters {topic}: {delivery:?}"));
            }
        }
        let lite = self
            .lite_groups()
            .into_iter()
            .flat_map(|group| LITE_QUEUES.map(|queue| (group, queue)));
        popping_groups().chain(lite).find_map(|(group, topic)| {
            let entry = self.first_unpopped(group, topic)?;
            Some(format!("{group} never gets {entry:?} of {topic}"))
        })
    }

    /// Checks that none of the broker's services keeps an expired log file from being deleted for
    /// long, whether or not the disk is full.
    fn check_retention(&mut self) {
        let end = self.log_end() - self.log_end() % SEGMENT_BYTES;
        let percent = self.choose(&[0, 93]);
        self.announce(&format!("expire all files before {end} at {percent} %"));
        self.master_volume.set_used_percent(percent);
        let mut round = 0;
        while self.store().min_phy_offset() < end {
            assert!(
                round < MAX_ROUNDS,
                "the master has {}",
                keepers(&self.master().state)
            );
            self.expire_before(end, true);
            self.round(round);
            round += 1;
        }

        self.master_volume.set_used_percent(0);
        self.step_master(BackgroundStep::Store(StoreBackgroundTaskKind::Clean));
        self.catch_up();
        let keeps_file = |history: &Self| {
            let slave = history.slave.as_ref();
            slave.is_some_and(|slave| slave.state.store.min_phy_offset() < end)
        };

        while keeps_file(self) {
            assert!(
                round < 2 * MAX_ROUNDS,
                "the slave has {}",
                keepers(&self.slave.as_ref().unwrap().state)
            );
            self.expire_before(end, false);
            if round > 0 && keeps_file(self) {
                self.round(round);
                self.catch_up();
            }
            round += 1;
        }
    }

    /// Checks the idle state: no message is redelivered, no state is left in memory, and the broker
    /// appends nothing.
    fn check_rest(&mut self) {
        let mut quiet_rounds = 0;
        for round in 0.. {
            assert!(round < MAX_ROUNDS, "an idle master keeps appending");
            let begin = self.log_end();
            self.round(round);
            self.answer_checks();
            if round == 0 || self.has_leases() {
                for (group, topic) in popping_groups() {
                    while self.consume(group, topic) {}
                }
                self.consume_lite_topics();
            }
            let is_quiet = self.log_end() == begin;
            quiet_rounds = if is_quiet { quiet_rounds + 1 } else { 0 };
            if quiet_rounds == 2 {
                break;
            }
        }

        let master = &self.master().state;
        let half_messages = master.store.max_offset(TRANS_HALF_TOPIC, 0);
        assert_eq!(master.half_messages.count(half_messages), 0, "open");
        assert_eq!(master.timers.undelivered(), Some(0), "timer messages");
        assert!(!self.has_leases(), "leases are left");

        let in_memory = master.pop_leases.all();
        let is_idle = in_memory
            .iter()
            .all(|leases| !LITE_QUEUES.contains(&&*leases.topic));
        assert!(
            is_idle,
            "an idle lite topic keeps its entry among the leases"
        );

        self.check_state(master);
        self.catch_up();
        assert!(self.pending.is_empty(), "a request is never answered");
        if let Some(slave) = &self.slave {
            let master = &self.master().state;
            let slave = &slave.state;
            assert!(slave.state_log.is_attached());
            let from = master
                .store
                .min_phy_offset()
                .max(slave.store.min_phy_offset());
            let is_equal = log_from(&master.store, from) == log_from(&slave.store, from);
            assert!(is_equal, "the logs differ");
            for (group, topic) in popping_groups() {
                let offsets = |of: &BrokerState| of.metadata.offsets.offsets(group, topic);
                assert_eq!(offsets(slave), offsets(master), "{group} on {topic}");
            }
        }
    }

    fn has_leases(&self) -> bool {
        self.master().state.pop_leases.all().iter().any(|leases| {
            let queues = &leases.lock().unwrap().queues;
            queues.values().any(|queue| queue.batch_count() > 0)
        })
    }
}

fn value_of(broker: &BrokerState, setting: Setting) -> Option<String> {
    let metadata = &broker.metadata;
    Some(match setting {
        Setting::QueuesOfTopic(topic) => metadata
            .topics
            .get(topic)?
            .config
            .read_queue_nums
            .to_string(),
        Setting::RetriesOfGroup(group) => metadata.groups.find(group)?.retry_max_times.to_string(),
        Setting::RequestMode(group, topic) => metadata.request_modes.get(topic, group)?.mode,
        Setting::Subscription(group, client, queue) => {
            is_subscribed(broker, group, client, queue).then(String::new)?
        }
        Setting::PasswordOfUser(user) => metadata.users.find(user)?.user.password.clone(),
    })
}

/// Describes which of the broker's services keep the oldest log file from being deleted.
fn keepers(broker: &BrokerState) -> String {
    let min = broker.store.min_phy_offset();
    let file = min..min + SEGMENT_BYTES;
    let keepers = [
        ("delay levels", broker.schedule.can_release(file.end)),
        ("timers", broker.timers.can_release(file.clone())),
        (
            "transactions",
            transaction_check::can_release(broker, &file),
        ),
        ("state log", broker.state_log.can_release(&file)),
    ];
    let names = keepers.iter().filter(|(_, agrees)| !agrees);
    format!(
        "{file:?}, kept by {:?}",
        Vec::from_iter(names.map(|(name, _)| name))
    )
}

/// Returns every pair of a pop consumer group and a topic.
pub(super) fn popping_groups() -> impl Iterator<Item = (Name, Name)> {
    let groups = [POP_GROUP, ORDERED_GROUP].into_iter();
    groups.flat_map(|group| TOPICS.map(|topic| (group, topic)))
}

pub(super) fn log_from(store: &MessageStore, position: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while position + (bytes.len() as u64) < store.written_offset() {
        let at = position + bytes.len() as u64;
        store.read_range(at, usize::MAX, &mut bytes).unwrap();
    }
    bytes
}
