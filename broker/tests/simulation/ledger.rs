//! Records the requests of clients and the responses that they received.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::cluster::TICK_MS;
use crate::topology::ServerId;

/// A partitioned master notices within this time that it has been replaced.
const NOTICE_MS: u64 = 3_000;
/// A record is on disk within this time: `flushCommitLogThoroughInterval` plus the slowest sync.
const UNSYNCED_MS: u64 = 13_000;
/// The main topic. Asynchronous producers send to queue 1, and all others to queue 0.
pub(crate) const TOPIC: &str = "orders";
/// A topic with a quota. Its queues are used like those of [`TOPIC`].
pub(crate) const THROTTLED_TOPIC: &str = "throttled";
/// A FIFO topic, whose message groups are placed over the queues of all broker groups.
pub(crate) const ORDERED_TOPIC: &str = "ordered";
pub(crate) const COMPACTED_TOPIC: &str = "compacted";
pub(crate) const QUEUES: [Queue; 5] = [
    (TOPIC, 0),
    (TOPIC, 1),
    (THROTTLED_TOPIC, 1),
    (ORDERED_TOPIC, 0),
    (ORDERED_TOPIC, 1),
];

pub(crate) type Queue = (&'static str, i32);
/// The index of a send in the ledger, which is also its body.
pub(crate) type MessageId = usize;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SendOutcome {
    /// The message was acknowledged, with its queue offset if it already has one.
    Acknowledged(Option<usize>),
    /// The response says that the message will not be delivered.
    Refused(String),
    Unknown(String),
    /// The message was acknowledged, and then lost in a way that the mode allows.
    Lost,
}

/// One attempt of a producer. A retry is another message.
#[derive(Clone, Debug)]
pub(crate) struct SendRecord {
    /// The broker group that must store the message. `None` if brokers choose the group, or if the
    /// address came from a stale route.
    pub(crate) group: Option<u8>,
    pub(crate) queue: Queue,
    /// The id of the connection whose message order must be preserved.
    pub(crate) connection: Option<u64>,
    /// The broker's address. Empty until the send is answered or abandoned.
    pub(crate) address: String,
    pub(crate) sent_at_ms: u64,
    pub(crate) answered_at_ms: u64,
    pub(crate) outcome: SendOutcome,
    pub(crate) is_timer: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ResourceKind {
    Topic,
    ConsumerGroup,
    ConsumerOffset,
    RequestMode,
    User,
}

#[derive(Debug, Default)]
pub(crate) struct GroupLedger {
    /// The message that consumers have received at each queue offset.
    pub(crate) delivered: BTreeMap<(Queue, usize), MessageId>,
    /// The queues as all members had them at the last audit.
    pub(crate) audited: BTreeMap<Queue, Vec<MessageId>>,
    /// The consumer group's offset as all members had it at the last audit. It only grows.
    pub(crate) audited_offset: Option<i64>,
    /// The lowest consumer offset that the next audit may find.
    pub(crate) committed_offset: Option<i64>,
    /// The number of keys in the compacted topic.
    pub(crate) keys: usize,
    /// For each resource, whether its last change created it (`true`) or deleted it. The entry is
    /// missing if the outcome is unknown.
    pub(crate) resources: BTreeMap<(ResourceKind, String), bool>,
    /// For each consumer group, the time until which the owner holds the queue lock.
    pub(crate) locks: BTreeMap<String, u64>,
    /// Consumer groups that have unlocked their queue.
    pub(crate) unlocked: Vec<String>,
    /// Popped messages whose acknowledgement has succeeded, and when.
    pub(crate) consumed: BTreeMap<MessageId, u64>,
}

/// The guarantees that still hold during the faults of the current episode.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expectations {
    /// An asynchronous master may be replaced, which loses messages that no consumer has seen.
    pub(crate) may_lose_unconfirmed: bool,
    /// With failover, even an asynchronous master waits until its slaves have a timer message.
    pub(crate) keeps_timer_messages: bool,
    /// A `Required` group serves consumers and administrators with one copy, which may be lost.
    pub(crate) may_lose_state: bool,
    /// Messages may be lost that consumers have seen, but that were not yet acknowledged to
    /// producers.
    pub(crate) may_lose_unacknowledged: bool,
    /// A master may suspect data loss, and rewind consumers to where its log ended.
    pub(crate) may_fork: bool,
    /// Messages may be lost that all members had at the last audit, but had perhaps not flushed.
    pub(crate) may_lose_audited: bool,
    /// A slave with a fixed role may serve the older offsets that a power cut has left, because its
    /// master may be gone.
    pub(crate) may_show_older_offsets: bool,
    /// The group whose slave may act for a master that is partitioned but still running. Both then
    /// deliver the messages that become due.
    pub(crate) isolated_fixed_group: Option<u8>,
    /// By how much the wall clock of a broker may be ahead.
    pub(crate) clock_lead_ms: i64,
    /// Offsets are kept from the moment of their commit, not only from the next record of the state
    /// log.
    pub(crate) keeps_commits: bool,
    /// The slaves that must keep committed offsets while their fixed-role master is down.
    pub(crate) keeps_commits_at: Vec<String>,
    /// Sends that begin in this time must succeed.
    pub(crate) sends_succeed_ms: std::ops::Range<u64>,
    /// The addresses at which all connection attempts and sends must succeed, including sends by a
    /// stale route.
    pub(crate) sends_succeed_at: Vec<String>,
    /// Name servers whose routes must have a master at all times.
    pub(crate) complete_routes: BTreeSet<ServerId>,
}

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) sends: Vec<SendRecord>,
    /// Deferred messages that may be stored once in each group.
    pub(crate) at_least_once: BTreeSet<MessageId>,
    pub(crate) groups: BTreeMap<u8, GroupLedger>,
    pub(crate) expectations: Expectations,
    /// When each machine last had the master with the highest term of its group.
    led_until_ms: BTreeMap<IpAddr, u64>,
    /// The sends that were acknowledged in the current step, with their hosts and log positions.
    pub(crate) acknowledgements: Vec<(MessageId, protocol::message::MessageId)>,
}

pub(crate) fn message_group(id: MessageId) -> String {
    format!("key-{}", id % 4)
}

pub(crate) fn now_ms() -> u64 {
    turmoil::sim_elapsed().unwrap().as_millis() as u64
}

impl Ledger {
    pub(crate) fn group(&mut self, group: u8) -> &mut GroupLedger {
        self.groups.entry(group).or_default()
    }

    pub(crate) fn begin_send(
        &mut self,
        group: Option<u8>,
        queue: Queue,
        connection: Option<u64>,
    ) -> MessageId {
        self.sends.push(SendRecord {
            group,
            queue,
            connection,
            address: String::new(),
            sent_at_ms: now_ms(),
            answered_at_ms: u64::MAX,
            outcome: SendOutcome::Unknown("no response yet".to_owned()),
            is_timer: false,
        });
        self.sends.len() - 1
    }

    pub(crate) fn end_send(&mut self, id: MessageId, address: &str, outcome: SendOutcome) {
        let send = &mut self.sends[id];
        (send.answered_at_ms, send.outcome) = (now_ms(), outcome);
        address.clone_into(&mut send.address);
        let queue = send.queue;
        let sent_at_ms = send.sent_at_ms;
        let outcome = &send.outcome;
        tracing::info!(
            sent_at_ms,
            "message {id} to {address} {queue:?}: {outcome:?}"
        );
        let is_routed = queue.0 == TOPIC && send.group.is_none();
        let must_succeed = self.expectations.sends_succeed_ms.contains(&sent_at_ms) && !is_routed
            || self.expectations.sends_succeed_at.contains(&send.address);
        assert!(
            matches!(outcome, SendOutcome::Acknowledged(_))
                || !must_succeed
                || queue.0 == THROTTLED_TOPIC,
            "a planned change has failed a send: {id} {outcome:?}"
        );
    }

    /// Checks that replaced masters are fenced. It is called after each step, with the machines
    /// whose masters have the highest terms of their groups.
    pub(crate) fn check_fencing(&mut self, masters: impl Iterator<Item = IpAddr>, now_ms: u64) {
        self.led_until_ms
            .extend(masters.map(|ip| (ip, now_ms + TICK_MS)));
        for &(id, stored) in &self.acknowledgements {
            let store_host = stored.host.ip();
            assert!(
                self.led_until_ms.get(&store_host) >= Some(&self.sends[id].sent_at_ms),
                "a replaced master has acknowledged a send: {id} at {store_host}"
            );
        }
    }

    /// Whether a master was replaced so recently that it may not have noticed yet.
    pub(crate) fn has_unaware_master(&self) -> bool {
        let recent = now_ms().saturating_sub(NOTICE_MS)..now_ms();
        self.led_until_ms
            .values()
            .any(|until| recent.contains(until))
    }

    /// Marks the sends that timed out while this member was paused as refused, because the member
    /// must not forward them.
    pub(crate) fn expire_sends(&mut self, address: &str, paused_at_ms: u64) {
        for send in &mut self.sends {
            if send.address == address
                && send.sent_at_ms > paused_at_ms
                && send.connection.is_some()
                && send.queue.0 == TOPIC
            {
                send.outcome = SendOutcome::Refused("given up during a pause".to_owned());
            }
        }
    }

    pub(crate) fn deliver(&mut self, group: u8, queue: Queue, offset: usize, id: MessageId) {
        let before = self.group(group).delivered.insert((queue, offset), id);
        assert!(
            before.is_none_or(|before| before == id) || self.expectations.may_lose_unacknowledged,
            "consumers have seen two messages at one offset: {before:?}, {id} at {queue:?} {offset}"
        );
    }

    pub(crate) fn check_redelivery(&mut self, group: u8, id: MessageId, asked_at_ms: u64) {
        assert!(
            self.group(group)
                .consumed
                .get(&id)
                .is_none_or(|at| *at >= asked_at_ms),
            "a message has come again after its acknowledgement: {id}"
        );
    }

    pub(crate) fn consume(&mut self, group: u8, id: MessageId) {
        if !self.expectations.may_lose_state {
            tracing::info!("message {id} is consumed");
            self.group(group).consumed.insert(id, now_ms());
        }
    }

    /// Forgets the most recent pop acknowledgements, even from an earlier episode, if this power
    /// cut may lose state.
    pub(crate) fn cut_power(&mut self, group: u8, at_ms: u64) {
        if self.expectations.may_lose_state {
            let synced_until_ms = at_ms.saturating_sub(UNSYNCED_MS);
            self.group(group)
                .consumed
                .retain(|_, consumed_ms| *consumed_ms < synced_until_ms);
        }
    }

    /// When the group first acknowledged a send that began at this time or later.
    pub(crate) fn first_acknowledgement(&self, group: u8, since_ms: u64) -> Option<u64> {
        let recent = self.sends.iter().rev();
        recent
            .take_while(|send| send.sent_at_ms >= since_ms)
            .filter(|s| s.group == Some(group) && matches!(s.outcome, SendOutcome::Acknowledged(_)))
            .map(|send| send.answered_at_ms)
            .min()
    }
}
