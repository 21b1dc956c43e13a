//! The operations of producers.

use protocol::header::{
    CheckTransactionStateRequestHeader, EndTransactionRequestHeader, SendMessageRequestHeaderV2,
};
use protocol::message::{BatchMessage, MessageId, MessageRecordView, push_batch_message, sys_flag};
use protocol::{RemotingCommand, lite, request_code};

use super::client_state::PreparedMessage;
use super::history::{History, ResponseHandler};
use super::model::{
    COMPACTED_TOPIC, Decision, Event, LIGHT_QUEUE, LITE_PARENT, LITE_QUEUES, MessageNumber, Name,
    QueueKey, TOPICS, key_of,
};
use super::process::{BackgroundStep, DELAY_LEVELS_MS};

pub(super) const PRODUCER_GROUP: Name = "producers";
/// A very long delay for timer messages. The log files that hold such messages are deleted before
/// the messages are due.
pub(super) const LONG_DELAY_MS: i64 = 2 * 3_600_000;

/// Returns the message number that is stored at the beginning of the record's body.
pub(super) fn number_of(record: &MessageRecordView<'_>) -> MessageNumber {
    MessageNumber::from_be_bytes(*record.body.first_chunk().unwrap())
}

/// Returns a handler that ignores the response.
pub(super) fn ignore_response() -> ResponseHandler {
    Box::new(|_, _| {})
}

fn send_header((topic, queue_id): QueueKey, properties: String) -> SendMessageRequestHeaderV2 {
    SendMessageRequestHeaderV2 {
        producer_group: PRODUCER_GROUP.to_owned(),
        topic: topic.to_owned(),
        queue_id,
        properties: Some(properties),
        ..SendMessageRequestHeaderV2::default()
    }
}

fn queue_offset_of(response: &RemotingCommand) -> i64 {
    response.ext("queueOffset").unwrap().parse().unwrap()
}

/// Returns a handler that checks that the response reports `offset` as the position of the sent
/// messages in `queue`.
fn expect_in_queue(queue: QueueKey, offset: usize) -> ResponseHandler {
    Box::new(move |_, response| {
        assert_eq!(queue_offset_of(response), offset as i64, "in {queue:?}");
    })
}

/// A message that is not sent yet.
struct Draft {
    number: MessageNumber,
    body: Vec<u8>,
    properties: String,
}

impl Draft {
    fn with(mut self, name: &str, value: impl std::fmt::Display) -> Self {
        self.properties += &format!("{name}\u{1}{value}\u{2}");
        self
    }

    fn request(self, queue: QueueKey, sys_flag: i32, now: i64) -> RemotingCommand {
        let header = SendMessageRequestHeaderV2 {
            sys_flag,
            born_timestamp: now,
            ..send_header(queue, self.properties)
        };
        RemotingCommand::request(request_code::SEND_MESSAGE_V2)
            .with_header(&header)
            .with_body(self.body)
    }
}

impl History {
    fn draft(&mut self, max_body_bytes: usize) -> Draft {
        self.producers.sent += 1;
        let number = self.producers.sent;
        let mut body = vec![b'.'; self.rng.usize(4..=max_body_bytes)];
        body[..4].copy_from_slice(&number.to_be_bytes());
        let draft = Draft {
            number,
            body,
            properties: String::new(),
        };
        draft.with("UNIQ_KEY", format_args!("M{number}"))
    }

    /// Chooses an existing queue of one of the ordinary topics.
    pub(super) fn choose_queue(&mut self) -> QueueKey {
        let topic = self.choose(&TOPICS);
        (topic, self.rng.i32(0..self.topics[topic]))
    }

    /// Sends messages that are not delayed. They are expected to appear in `queue`, and also in
    /// each topic of `others`.
    fn send_now(
        &mut self,
        request: RemotingCommand,
        queue: QueueKey,
        numbers: &[MessageNumber],
        others: &[Name],
    ) {
        let offset = self.model.state.queue(queue).len();
        let topics = || others.iter().copied().chain([queue.0]);
        let events = numbers
            .iter()
            .flat_map(|number| topics().map(|topic| Event::Sent(topic, *number, 0)));
        if self.submit(request, events, expect_in_queue(queue, offset)) {
            let stored = self.model.state.queue(queue)[offset..].iter();
            assert_eq!(Vec::from_iter(stored.map(|entry| entry.number)), numbers);
        } else {
            let is_refused = self.store().writable().is_err();
            assert!(is_refused, "a writable master refuses a message");
        }
    }

    fn send_draft(&mut self, draft: Draft, queue: QueueKey, others: &[Name]) {
        let number = draft.number;
        self.send_now(
            draft.request(queue, 0, self.now_ms()),
            queue,
            &[number],
            others,
        );
    }

    pub(super) fn send_plain(&mut self) {
        let queue = self.choose_queue();
        let draft = self.draft(2_000);
        self.send_draft(draft, queue, &[]);
    }

    pub(super) fn send_light(&mut self) {
        let draft = self.draft(500).with("INNER_MULTI_DISPATCH", LIGHT_QUEUE);
        let queue = self.choose_queue();
        self.send_draft(draft, queue, &[LIGHT_QUEUE]);
    }

    pub(super) fn send_lite(&mut self) {
        let queue = self.choose(&LITE_QUEUES);
        let (_, name) = lite::parse_queue_name(queue).unwrap();
        let draft = self.draft(300).with(lite::LITE_TOPIC_PROPERTY, name);
        self.send_draft(draft, (LITE_PARENT, 0), &[queue]);
    }

    pub(super) fn send_compacted(&mut self) {
        let draft = self.draft(500);
        let key = key_of(draft.number);
        self.send_draft(draft.with("KEYS", key), (COMPACTED_TOPIC, 0), &[]);
    }

    pub(super) fn send_batch(&mut self) {
        let queue = self.choose_queue();
        let count = self.rng.usize(2..5);
        self.send_batch_to(queue, count, 500);
    }

    pub(super) fn send_batch_to(&mut self, queue: QueueKey, count: usize, max_body_bytes: usize) {
        let mut body = Vec::new();
        let mut numbers = Vec::new();
        for _ in 0..count {
            let draft = self.draft(max_body_bytes);
            let message = BatchMessage {
                flag: 0,
                body: &draft.body,
                properties: draft.properties.as_bytes(),
            };
            push_batch_message(&mut body, &message).unwrap();
            numbers.push(draft.number);
        }
        let request = RemotingCommand::request(request_code::SEND_BATCH_MESSAGE)
            .with_header(&send_header(queue, String::new()))
            .with_body(body);
        self.send_now(request, queue, &numbers, &[]);
    }

    pub(super) fn send_with_level(&mut self) {
        let queue = self.choose_queue();
        let level = self.rng.usize(..DELAY_LEVELS_MS.len());
        let draft = self.draft(800).with("DELAY", level + 1);
        let due = self.now_ms() + DELAY_LEVELS_MS[level];
        let sent = Event::Sent(queue.0, draft.number, due);
        let request = draft.request(queue, 0, self.now_ms());
        self.submit(request, [sent], ignore_response());
    }

    pub(super) fn send_with_time(&mut self) {
        let queue @ (topic, _) = self.choose_queue();
        let delay = self.choose(&[1, 1, 2_000, 10_000, LONG_DELAY_MS]) + self.rng.i64(0..3_000);
        let due = self.now_ms() + delay;
        let draft = self.draft(800).with("TIMER_DELIVER_MS", due);
        let number = draft.number;
        let keep_handle: ResponseHandler = Box::new(move |history, response| {
            let handle = response.ext("recallHandle").unwrap().to_owned();
            history.producers.recallable.push((topic, number, handle));
        });
        let request = draft.request(queue, 0, self.now_ms());
        self.submit(request, [Event::Sent(topic, number, due)], keep_handle);
    }

    /// Recalls a random timer message. Its recall handle stays in the list, so the same message may
    /// be recalled twice.
    pub(super) fn recall(&mut self) {
        let Some((topic, number, handle)) = self.rng.choice(&self.producers.recallable) else {
            return;
        };
        let request = RemotingCommand::request(request_code::RECALL_MESSAGE)
            .with_ext("topic", *topic)
            .with_ext("recallHandle", handle);
        let recalled = Event::Recalled(topic, *number);
        self.submit(request, [recalled], ignore_response());
    }

    pub(super) fn prepare_transaction(&mut self) {
        let queue @ (topic, _) = self.choose_queue();
        let decision = self.choose(&[Decision::Commit, Decision::Commit, Decision::Rollback]);
        let draft = self.draft(800).with("TRAN_MSG", true);
        let number = draft.number;
        self.producers
            .transactions
            .insert(number, (topic, decision));

        let keep_place: ResponseHandler = Box::new(move |history, response| {
            let id = MessageId::parse(response.ext("msgId").unwrap()).unwrap();
            history.producers.prepared.push(PreparedMessage {
                number,
                queue_offset: queue_offset_of(response),
                position: id.phy_offset,
            });
        });

        let draft = draft.with("PGROUP", PRODUCER_GROUP);
        let request = draft.request(queue, sys_flag::TRANSACTION_PREPARED, self.now_ms());
        let prepared = Event::Prepared(topic, number, decision);
        self.submit(request, [prepared], keep_place);
    }

    pub(super) fn end_transaction(&mut self) {
        if !self.producers.prepared.is_empty() {
            let at = self.rng.usize(..self.producers.prepared.len());
            let prepared = self.producers.prepared.swap_remove(at);
            self.send_decision(&prepared);
            self.producers.decided.push(prepared);
        }
    }

    /// Answers the master's transaction checks, which may be stale by now.
    pub(super) fn answer_checks(&mut self) {
        let mut requests = self.master().connection.take_requests();
        requests.retain(|request| request.code != request_code::NOTIFY_UNSUBSCRIBE_LITE);
        for request in requests {
            let header: CheckTransactionStateRequestHeader = request.header().unwrap();
            let copy = PreparedMessage {
                number: number_of(&MessageRecordView::parse(&request.body).unwrap()),
                queue_offset: header.tran_state_table_offset,
                position: header.commit_log_offset,
            };
            self.send_decision(&copy);
            self.producers.decided.push(copy);
        }
    }

    /// Sends all earlier commit and rollback decisions again, however old they are.
    pub(super) fn repeat_decisions(&mut self) {
        for prepared in self.producers.decided.clone() {
            self.send_decision(&prepared);
        }
    }

    fn send_decision(&mut self, prepared: &PreparedMessage) {
        // Make the master load its half messages first. Otherwise the request would wait until they
        // are loaded.
        if !self.master().state.half_messages.is_loaded() {
            self.step_master(BackgroundStep::Transactions);
        }
        let (topic, decision) = self.producers.transactions[&prepared.number];
        let header = EndTransactionRequestHeader {
            producer_group: PRODUCER_GROUP.to_owned(),
            tran_state_table_offset: prepared.queue_offset,
            commit_log_offset: prepared.position,
            commit_or_rollback: match decision {
                Decision::Commit => sys_flag::TRANSACTION_COMMIT,
                Decision::Rollback => sys_flag::TRANSACTION_ROLLBACK,
            },
            ..EndTransactionRequestHeader::default()
        };
        let request = RemotingCommand::request(request_code::END_TRANSACTION).with_header(&header);
        let decided = Event::Decided(topic, prepared.number, decision);
        self.submit(request, [decided], ignore_response());
    }
}
