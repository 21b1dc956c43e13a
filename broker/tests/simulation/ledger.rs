//! Records the requests of clients and the responses that they received.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use admin::MessageExt;

use crate::cluster::TICK_MS;
use crate::topology::ServerId;

/// A partitioned master notices within this time that it has been replaced.
const NOTICE_MS: u64 = 3_000;
/// The maximum time until a record is on disk: `flushCommitLogThoroughInterval` plus the duration
/// of the slowest sync.
const UNSYNCED_MS: u64 = 13_000;
/// The main topic. Asynchronous producers send to queue 1, and all others to queue 0.
pub(crate) const TOPIC: &str = "orders";
/// A topic with a quota. Its queues are used like those of [`TOPIC`].
pub(crate) const THROTTLED_TOPIC: &str = "throttled";
/// A FIFO topic. Its message groups are distributed over the queues of all broker groups.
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
/// The index of a send in the ledger. The index is also the body of the message that was sent.
pub(crate) type MessageId = usize;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SendOutcome {
    /// The message was acknowledged. Contains the message's queue offset, if it already has one.
    Acknowledged(Option<usize>),
    /// The response says that the message will not be delivered.
    Refused(String),
    Unknown(String),
    /// The message was acknowledged, and then lost in a way that the replication mode allows.
    Lost,
}

/// One attempt of a producer to send a message. A retry counts as a separate message.
#[derive(Clone, Debug)]
pub(crate) struct SendRecord {
    /// The broker group that must store the message. `None` if brokers choose the group, or if the
    /// address came from a stale route.
    pub(crate) group: Option<u8>,
    pub(crate) queue: Queue,
    /// The id of the connection on which the message was sent. It is set only if the messages of
    /// that connection must stay in order.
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
    /// The messages that all members had in each queue at the last audit.
    pub(crate) audited: BTreeMap<Queue, Vec<MessageId>>,
    /// Each message as an audit first read it, by its id, its position and its store time.
    first_reads: BTreeMap<(MessageId, i64, i64), MessageExt>,
    /// The consumer offset that all members of the broker group had at the last audit. This offset
    /// never decreases.
    pub(crate) audited_offset: Option<i64>,
    /// The lowest consumer offset that the next audit may find.
    pub(crate) committed_offset: Option<i64>,
    /// The number of keys in the compacted topic.
    pub(crate) keys: usize,
    /// For each resource: `true` if the last change created the resource, and `false` if the last
    /// change deleted it. A resource has no entry if the outcome of its last change is unknown.
    pub(crate) resources: BTreeMap<(ResourceKind, String), bool>,
    /// For each consumer group, the time until which the owner of the queue lock must keep the
    /// lock.
    pub(crate) locks: BTreeMap<String, u64>,
    /// Consumer groups that have unlocked their queue.
    pub(crate) unlocked: Vec<String>,
    /// The popped messages that were successfully acknowledged, each with the time of the
    /// acknowledgement.
    pub(crate) consumed: BTreeMap<MessageId, u64>,
}

/// The guarantees that still hold during the faults of the current episode.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expectations {
    /// Whether messages that no consumer has seen may be lost. That happens when an asynchronous
    /// master is replaced.
    pub(crate) may_lose_unconfirmed: bool,
    /// Whether acknowledged timer messages must survive. This is true with failover, because even
    /// an asynchronous master then acknowledges a timer message only after its slaves have it.
    pub(crate) keeps_timer_messages: bool,
    /// Whether state other than messages may be lost, such as pop acknowledgements, queue locks and
    /// administrative changes. For example, a `Required` group accepts such changes while it has
    /// only one copy, and that copy may be destroyed.
    pub(crate) may_lose_state: bool,
    /// Whether a message may be lost after consumers have seen it, provided that its producer has
    /// not received an acknowledgement yet.
    pub(crate) may_lose_unacknowledged: bool,
    /// Whether a master may record a fork. It does so if it suspects that its log has lost data,
    /// and then rewinds consumers to the position at which the log ended.
    pub(crate) may_fork: bool,
    /// Whether a message may be lost although all members had it at the last audit. That is
    /// possible if the members had not flushed the message yet.
    pub(crate) may_lose_audited: bool,
    /// Whether a slave with a fixed role may serve older consumer offsets after a power cut. The
    /// slave may have lost the newer offsets in the power cut, and its master may be gone.
    pub(crate) may_show_older_offsets: bool,
    /// The broker group whose master is cut off by a partition but still running. The group's slave
    /// may act for that master meanwhile. Both brokers then deliver the messages that become due.
    pub(crate) isolated_fixed_group: Option<u8>,
    /// By how much the wall clock of a broker may be ahead.
    pub(crate) clock_lead_ms: i64,
    /// Whether a consumer offset must survive from the moment it is committed. Otherwise it is safe
    /// only once the next record of the state log is written.
    pub(crate) keeps_commits: bool,
    /// The slaves that must keep committed offsets while their fixed-role master is down.
    pub(crate) keeps_commits_at: Vec<String>,
    /// The time range in which every send that begins must succeed.
    pub(crate) sends_succeed_ms: std::ops::Range<u64>,
    /// The addresses at which all connection attempts and sends must succeed, including sends that
    /// use a stale route.
    pub(crate) sends_succeed_at: Vec<String>,
    /// Name servers whose routes must have a master at all times.
    pub(crate) complete_routes: BTreeSet<ServerId>,
}

#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) sends: Vec<SendRecord>,
    /// The deferred messages that may be duplicated across broker groups. Each group may store such
    /// a message once.
    pub(crate) at_least_once: BTreeSet<MessageId>,
    /// Whether a broker group has been read-only. If so, the message groups of ordered messages may
    /// have moved to other queues.
    pub(crate) has_moved_message_groups: bool,
    pub(crate) groups: BTreeMap<u8, GroupLedger>,
    pub(crate) expectations: Expectations,
    /// For each machine, the last time at which it ran the master with the highest term in its
    /// group.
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

    /// Checks that replaced masters are fenced. Call this after each step. `masters` lists, for
    /// each group, the machine that runs the master with the highest term.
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

    /// Marks the sends that timed out while the member at `address` was paused as refused. The
    /// member must not forward those sends when it resumes.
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

    /// Checks that every read of a message returns the same header, body and properties.
    pub(crate) fn check_unchanged(&mut self, group: u8, id: MessageId, message: &MessageExt) {
        let key = (id, message.physical_offset, message.store_timestamp);
        let first_read = self.group(group).first_reads.entry(key);
        let original = first_read.or_insert_with(|| message.clone());
        assert!(original == message, "a message has changed: {id}");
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

    /// Records a power cut in a broker group. If the test allows state to be lost, the ledger
    /// forgets the most recent pop acknowledgements, even if they are from an earlier episode.
    pub(crate) fn cut_power(&mut self, group: u8, at_ms: u64) {
        if self.expectations.may_lose_state {
            let synced_until_ms = at_ms.saturating_sub(UNSYNCED_MS);
            self.group(group)
                .consumed
                .retain(|_, consumed_ms| *consumed_ms < synced_until_ms);
        }
    }

    /// Returns the earliest time at which the broker group acknowledged a send. Only sends that
    /// began at or after `since_ms` are considered.
    pub(crate) fn first_acknowledgement(&self, group: u8, since_ms: u64) -> Option<u64> {
        let recent = self.sends.iter().rev();
        recent
            .take_while(|send| send.sent_at_ms >= since_ms)
            .filter(|s| s.group == Some(group) && matches!(s.outcome, SendOutcome::Acknowledged(_)))
            .map(|send| send.answered_at_ms)
            .min()
    }
}
