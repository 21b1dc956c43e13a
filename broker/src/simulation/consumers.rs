//! The operations of consumers: one group pulls, one pops, and one pops in order.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_core::pop::PopSourceTopicKind;
use broker_core::pop::handle::ReceiptHandle;
use protocol::body::{BatchAck, BatchAckMessageRequestBody};
use protocol::header::{
    AckMessageRequestHeader, PopMessageRequestHeader, PopMessageResponseHeader,
    PullMessageRequestHeader,
};
use protocol::message::{MessageRecordView, property, pull_sys_flag, records};
use protocol::{RemotingCommand, request_code, response_code};

use super::client_state::PoppedMessage;
use super::history::History;
use super::model::{
    Event, MAX_QUEUES, MAX_RETRIES, Name, ORDERED_GROUP, POP_GROUP, PULL_DEAD_LETTERS, PULL_GROUP,
    PULL_RETRIES, PULLED_QUEUES, QueueKey, TOPICS,
};
use super::process::{BROKER_NAME, BackgroundStep, DELAY_LEVELS_MS};
use super::producers::{ignore_response, number_of};

/// The fairness bound for pops. Within this many pops of a topic, a consumer must get a message
/// from every queue that has a backlog.
const FAIR_POPS: usize = 24;

fn offset_request(code: i32, (topic, queue_id): QueueKey) -> RemotingCommand {
    RemotingCommand::request(code)
        .with_ext("consumerGroup", PULL_GROUP)
        .with_ext("topic", topic)
        .with_ext("queueId", queue_id.to_string())
}

/// Returns the receipt handle of a popped message. A message from a retry topic carries its handle.
/// For any other message, the handle is built from the response header, as a client would do.
fn receipt_handle(header: &PopMessageResponseHeader, record: &MessageRecordView) -> ReceiptHandle {
    if let Some(handle) = record.property(property::POP_CK) {
        return std::str::from_utf8(handle).unwrap().parse().unwrap();
    }
    let queue_id = record.queue_id;
    let offset = record.queue_offset;
    let prefix = format!("0 {queue_id} ");
    let mut starts = header.start_offset_info.as_ref().unwrap().split(';');
    let start = starts
        .find_map(|entry| entry.strip_prefix(&prefix))
        .unwrap();
    let PopMessageResponseHeader {
        pop_time,
        invisible_time,
        revive_qid,
        ..
    } = header;

    format!("{start} {pop_time} {invisible_time} {revive_qid} 0 {BROKER_NAME} {queue_id} {offset}")
        .parse()
        .unwrap()
}

/// The acknowledgement of messages of one batch.
fn batch_ack(messages: &[PoppedMessage]) -> BatchAck {
    let PoppedMessage {
        group,
        topic,
        handle,
        ..
    } = &messages[0];
    let mut bits = Vec::new();

    for message in messages {
        let at = (message.handle.queue_offset - handle.batch.start_offset) as usize;
        bits.resize(bits.len().max(at / 8 + 1), 0u8);
        bits[at / 8] |= 1 << (at % 8);
    }

    BatchAck {
        consumer_group: (*group).to_owned(),
        topic: (*topic).to_owned(),
        retry: (handle.queue.topic_kind as u8).to_string(),
        start_offset: handle.batch.start_offset,
        queue_id: handle.queue.id,
        revive_queue_id: handle.revive_queue_id,
        pop_time: handle.batch.pop_time,
        invisible_time: handle.invisible_ms,
        bit_set: STANDARD.encode(bits),
    }
}

impl History {
    pub(super) fn pull(&mut self) {
        let queue @ (topic, queue_id) = self.choose(&PULLED_QUEUES);
        if queue_id < self.topics[topic] {
            let count = self.rng.i32(1..4);
            self.pull_from(queue, count, true);
        }
    }

    /// Acts as a consumer that starts at the committed offset, handles some messages and commits.
    /// If `may_fail` is set, it sends some of the messages back for a retry.
    pub(super) fn pull_from(&mut self, queue: QueueKey, count: i32, may_fail: bool) {
        let query = offset_request(request_code::QUERY_CONSUMER_OFFSET, queue);
        let response = self.call(query.with_ext("setZeroIfNotFound", "false"));
        let committed = response.ext("offset").map(|text| text.parse().unwrap());
        let expected = self.model.state.offsets(queue).last().unwrap();
        assert_eq!(committed, *expected, "the offset of {queue:?}");

        let mut next = committed.unwrap_or(0);
        let header = PullMessageRequestHeader {
            consumer_group: PULL_GROUP.to_owned(),
            topic: queue.0.to_owned(),
            queue_id: queue.1,
            queue_offset: next,
            max_msg_nums: count,
            sys_flag: pull_sys_flag::SUBSCRIPTION,
            subscription: Some("*".to_owned()),
            ..PullMessageRequestHeader::default()
        };
        let request = RemotingCommand::request(request_code::PULL_MESSAGE).with_header(&header);
        let response = self.call(request);
        let entries = self.model.state.queue(queue).to_vec();
        let min = self.store().min_phy_offset();
        let first = entries.partition_point(|entry| entry.record.start < min) as i64;
        let expected_code = match next {
            _ if next < first => response_code::PULL_OFFSET_MOVED,
            _ if next == entries.len() as i64 => response_code::PULL_NOT_FOUND,
            _ => response_code::SUCCESS,
        };
        let remark = &response.remark;
        assert_eq!(response.code, expected_code, "{queue:?} {next}: {remark:?}");

        next = next.max(first);
        for record in records(&response.body).map(Result::unwrap) {
            let expected = (next, entries[next as usize].number);
            assert_eq!((record.queue_offset, number_of(&record)), expected);
            if may_fail && self.one_in(4) {
                self.send_back(&record);
            }
            next += 1;
        }

        let commit = offset_request(request_code::UPDATE_CONSUMER_OFFSET, queue);
        let response = self.call(commit.with_ext("commitOffset", next.to_string()));
        assert!(response.is_success(), "a commit fails: {response:?}");
        self.record(self.log_end(), Event::OffsetChanged(queue, Some(next)));
    }

    fn send_back(&mut self, record: &MessageRecordView<'_>) {
        let level = self.choose(&[1, 1, 2, -1]);
        let number = number_of(record);
        let sent = if level < 0 || record.reconsume_times >= MAX_RETRIES {
            Event::Sent(PULL_DEAD_LETTERS, number, 0)
        } else {
            let due = self.now_ms() + DELAY_LEVELS_MS[level as usize - 1];
            Event::Sent(PULL_RETRIES, number, due)
        };
        let request = RemotingCommand::request(request_code::CONSUMER_SEND_MSG_BACK)
            .with_ext("group", PULL_GROUP)
            .with_ext("offset", record.physical_offset.to_string())
            .with_ext("delayLevel", level.to_string());
        let is_taken = self.submit(harness::always_answered(request), [sent], ignore_response());
        assert!(is_taken, "a retry is refused");
    }

    pub(super) fn pop(&mut self) {
        let group = self.choose(&[POP_GROUP, POP_GROUP, ORDERED_GROUP]);
        let topic = self.choose(&TOPICS);
        let count = self.rng.i32(1..5);
        let popped = self.pop_from(group, topic, count);
        self.popped.extend(popped);
    }

    pub(super) fn pop_from(&mut self, group: Name, topic: Name, count: i32) -> Vec<PoppedMessage> {
        self.load_leases();
        let header = PopMessageRequestHeader {
            consumer_group: group.to_owned(),
            topic: topic.to_owned(),
            queue_id: -1,
            max_msg_nums: count,
            invisible_time: self.choose(&[1_000, 3_000, 10_000]),
            order: Some(group == ORDERED_GROUP),
            attempt_id: Some(self.trace.len().to_string()),
            ..PopMessageRequestHeader::default()
        };

        let begin = self.log_end();
        let request = RemotingCommand::request(request_code::POP_MESSAGE).with_header(&header);
        let response = self.call(request);
        self.note(format_args!("{group} pops {topic}: {}", response.code));
        self.end_step(begin);
        if response.code == response_code::POLLING_TIMEOUT {
            return Vec::new();
        }
        assert!(response.is_success(), "a pop fails: {response:?}");

        let header: PopMessageResponseHeader = response.header().unwrap();
        let mut popped: Vec<PoppedMessage> = Vec::new();
        for record in records(&response.body).map(Result::unwrap) {
            let number = number_of(&record);
            let now = self.environment.time.latest_ms();
            self.model.state.check_redelivery(group, number, now);
            let handle = receipt_handle(&header, &record);
            if group == ORDERED_GROUP {
                self.check_order(
                    group,
                    (topic, handle.queue.id),
                    handle.queue_offset,
                    &popped,
                );
            }

            if handle.queue.topic_kind == PopSourceTopicKind::Topic {
                let visited = Event::Visited(group, (topic, handle.queue.id));
                self.model.record(visited, begin..self.log_end());
            }
            let until = header.pop_time + header.invisible_time;
            self.record(begin, Event::Popped(group, number, until));
            popped.push(PoppedMessage {
                group,
                topic,
                number,
                handle,
            });
        }

        popped
    }

    /// Checks the order of a message from an ordered queue. Every earlier message of the queue must
    /// be consumed already, or be in the same response.
    pub(super) fn check_order(
        &self,
        group: Name,
        queue: QueueKey,
        offset: i64,
        same_response: &[PoppedMessage],
    ) {
        let state = &self.model.state;
        let expired_below = self.model.expired_below;
        for entry in &state.queue(queue)[..offset as usize] {
            assert!(
                !state.must_pop(group, entry, expired_below)
                    || same_response.iter().any(|one| one.number == entry.number),
                "offset {offset} of {queue:?} overtakes {entry:?}"
            );
        }
    }

    /// Makes the master load its pop leases, if it has not done so yet. Pops and acknowledgements
    /// would otherwise wait for the leases to be loaded.
    pub(super) fn load_leases(&mut self) {
        if !self.master().state.pop_leases.is_loaded() {
            self.step_master(BackgroundStep::Leases);
        }
    }

    pub(super) fn acknowledge(&mut self) {
        for _ in 0..self.rng.usize(1..4).min(self.popped.len()) {
            let at = self.rng.usize(..self.popped.len());
            let message = self.popped.swap_remove(at);
            // The broker refuses an acknowledgement for a queue that is removed.
            if message.handle.queue.id < self.topics[message.topic] {
                self.acknowledge_message(&message);
            }
        }
    }

    /// Acknowledges messages that were just popped, with one request.
    pub(super) fn acknowledge_all(&mut self, messages: &[PoppedMessage]) {
        if messages.is_empty() {
            return;
        }
        let batches = messages.chunk_by(|a, b| a.handle.queue == b.handle.queue);
        let body = BatchAckMessageRequestBody {
            acks: batches.map(batch_ack).collect(),
            broker_name: BROKER_NAME.to_owned(),
        };
        let request = RemotingCommand::request(request_code::BATCH_ACK_MESSAGE).json_body(&body);
        let acknowledged = |one: &PoppedMessage| Event::Acknowledged(one.group, one.number);
        let is_logged = self.submit(
            request,
            messages.iter().map(acknowledged),
            ignore_response(),
        );
        assert!(is_logged, "acknowledgements are ignored");
    }

    /// Acknowledges one message. If its lease has expired, the acknowledgement may have no effect.
    pub(super) fn acknowledge_message(&mut self, message: &PoppedMessage) {
        self.load_leases();
        let PoppedMessage { group, handle, .. } = message;
        let header = AckMessageRequestHeader {
            consumer_group: (*group).to_owned(),
            topic: handle
                .queue
                .topic_kind
                .topic(group, message.topic)
                .into_owned(),
            queue_id: handle.queue.id,
            extra_info: handle.to_string(),
            offset: handle.queue_offset,
            lite_topic: handle.lite_topic.as_deref().map(str::to_owned),
        };
        let request = RemotingCommand::request(request_code::ACK_MESSAGE).with_header(&header);
        let acknowledged = Event::Acknowledged(group, message.number);
        let is_logged = self.submit(request, [acknowledged], ignore_response());
        let until = handle.batch.pop_time + handle.invisible_ms;
        let is_late = self.environment.time.latest_ms() >= until;
        let may_be_gone =
            self.model.expired_below > 0 || self.model.state.may_repeat(group, message.number);
        assert!(
            is_logged || is_late || may_be_gone,
            "the acknowledgement of {} by {group} is ignored",
            message.number
        );
    }

    /// Checks that no queue starves while one consumer pops alternately from two topics that both
    /// have a backlog.
    pub(super) fn check_fairness(&mut self) {
        for topic in TOPICS {
            (0..MAX_QUEUES).for_each(|id| self.send_batch_to((topic, id), FAIR_POPS, 4));
        }
        let mut served = BTreeSet::new();
        for topic in TOPICS.into_iter().cycle().take(TOPICS.len() * FAIR_POPS) {
            for message in self.pop_from(POP_GROUP, topic, 1) {
                if message.handle.queue.topic_kind == PopSourceTopicKind::Topic {
                    served.insert((topic, message.handle.queue.id));
                }
            }
            if served.len() == TOPICS.len() * MAX_QUEUES as usize {
                return;
            }
        }
        panic!("only these queues are served: {served:?}");
    }
}

#[test]
fn a_disconnected_pop_passes_its_wakeup_to_the_next_waiter() {
    use broker_core::filter::SubscriptionFilter;
    use broker_core::longpolling::SuspendedPopCriteria;
    use futures::FutureExt as _;

    let mut history = History::new(0);
    history.install();
    // Warm up with a first pop, so that later pops need no work on other threads.
    assert!(history.pop_from(POP_GROUP, TOPICS[0], 1).is_empty());
    let header = PopMessageRequestHeader {
        consumer_group: POP_GROUP.to_owned(),
        topic: TOPICS[0].to_owned(),
        queue_id: -1,
        max_msg_nums: 1,
        invisible_time: 1_000,
        poll_time: 600_000,
        ..PopMessageRequestHeader::default()
    };
    let request = RemotingCommand::request(request_code::POP_MESSAGE).with_header(&header);
    let environment = &history.environment;
    let master = history.master();
    let mut response = master.connection.request(request);
    assert!(environment.poll(&mut response).is_none());
    let suspended_polls = &master.state.suspended_polls;
    while suspended_polls.waiting_pop_count(POP_GROUP, TOPICS[0], -1) == 0 {
        environment.runtime.block_on(tokio::task::yield_now());
    }
    let criteria = SuspendedPopCriteria {
        group: POP_GROUP.into(),
        topic: TOPICS[0].into(),
        queue_id: None,
        filter: SubscriptionFilter::All,
        connection_id: 0,
        user: None,
    };
    let next = suspended_polls.register_pop(criteria, usize::MAX);
    master.connection.close();
    suspended_polls.wake_pop(TOPICS[0], POP_GROUP);
    environment.finish_tasks();
    assert_eq!(next.unwrap().woken().now_or_never(), Some(()));
}
