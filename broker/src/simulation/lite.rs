//! The simulated operations of the consumers of lite topics. The simulation's model treats each
//! lite topic as a queue that every lite consumer group consumes in order. It treats a subscription
//! as a `Setting`.

use broker_core::BrokerState;
use broker_core::pop::PopQueueId;
use protocol::header::{
    ChangeInvisibleTimeRequestHeader, ChangeInvisibleTimeResponseHeader,
    PopLiteMessageRequestHeader, PopMessageResponseHeader,
};
use protocol::lite::{
    self, LiteOffsetKind, LiteOffsetOption, LiteSubscriptionAction, LiteSubscriptionChange,
    LiteSubscriptionCtlRequestBody,
};
use protocol::message::records;
use protocol::{RemotingCommand, request_code, response_code};

use super::client_state::PoppedMessage;
use super::history::{History, ResponseHandler};
use super::model::{
    EXCLUSIVE_GROUP, Event, LITE_CLIENTS, LITE_GROUPS, LITE_PARENT, LITE_QUEUES, Name,
    SHARED_GROUP, Setting, WILDCARD_GROUP,
};
use super::process::{BROKER_NAME, BackgroundStep, SUBSCRIPTION_TIMEOUT_MS};
use super::producers::{ignore_response, number_of};

/// The test fails if a message is ready, but this many consecutive pops return nothing. One empty
/// pop proves nothing, because a pop also returns nothing when it times out after a second of real
/// time.
const EMPTY_POPS: usize = 3;

pub(super) fn lite_topic_of(queue: Name) -> Name {
    lite::parse_queue_name(queue).unwrap().1
}

/// Returns the attributes of a group in the format of a request.
pub(super) fn attributes_of(group: Name) -> String {
    let own = match group {
        SHARED_GROUP => r#""+lite.sub.model":"Shared""#,
        EXCLUSIVE_GROUP => r#""+lite.sub.model":"Exclusive""#,
        WILDCARD_GROUP => r#""+lite.sub.wildcard":"true""#,
        _ => return "{}".to_owned(),
    };
    format!(r#"{{"+lite.bind.topic":"{LITE_PARENT}",{own}}}"#)
}

/// Returns all possible subscriptions.
pub(super) fn subscriptions() -> impl Iterator<Item = Setting> {
    let groups = [SHARED_GROUP, EXCLUSIVE_GROUP].into_iter();
    let clients = groups.flat_map(|group| LITE_CLIENTS.map(|client| (group, client)));
    clients.flat_map(|(group, client)| {
        LITE_QUEUES.map(|queue| Setting::Subscription(group, client, queue))
    })
}

pub(super) fn is_subscribed(broker: &BrokerState, group: Name, client: Name, queue: Name) -> bool {
    let info = broker.lite_subscriptions.client(LITE_PARENT, group, client);
    info.is_some_and(|info| info.lite_topics.contains(&lite_topic_of(queue).into()))
}

fn subscription(group: Name, client: Name, queue: Name, is_on: bool) -> Event {
    let setting = Setting::Subscription(group, client, queue);
    Event::Configured(setting, is_on.then(String::new))
}

impl History {
    fn choose_subscriber(&mut self) -> (Name, Name) {
        let group = self.choose(&[SHARED_GROUP, EXCLUSIVE_GROUP]);
        (group, self.choose(&LITE_CLIENTS))
    }

    fn must_be_subscribed(&self, group: Name, client: Name, queue: Name) -> bool {
        let setting = Setting::Subscription(group, client, queue);
        !self.model.state.values(setting).contains(&None)
    }

    fn change_subscriptions(
        &mut self,
        (group, client): (Name, Name),
        action: LiteSubscriptionAction,
        queues: &[Name],
        offset_option: Option<LiteOffsetOption>,
        events: Vec<Event>,
    ) {
        self.load_leases();
        let names = queues.iter().map(|queue| lite_topic_of(queue).to_owned());
        let body = LiteSubscriptionCtlRequestBody {
            subscription_set: vec![LiteSubscriptionChange {
                action,
                client_id: client.to_owned(),
                group: group.to_owned(),
                topic: LITE_PARENT.to_owned(),
                lite_topic_set: names.collect(),
                offset_option,
            }],
        };

        let request = RemotingCommand::request(request_code::LITE_SUBSCRIPTION_CTL);
        let begin = self.log_end();
        if !self.submit(request.json_body(&body), events.clone(), ignore_response()) {
            for event in events {
                self.record(begin, event);
            }
        }
    }

    pub(super) fn subscribe(&mut self) {
        let subscriber = self.choose_subscriber();
        let queue = self.choose(&LITE_QUEUES);
        let min = self.store().min_offset(queue, 0);
        let max = self.store().max_offset(queue, 0);
        let value = self.rng.i64(0..4);
        let start = self.one_in(3).then(|| {
            self.choose(&[
                (LiteOffsetKind::Policy, LiteOffsetOption::POLICY_MIN, min),
                (LiteOffsetKind::Policy, LiteOffsetOption::POLICY_MAX, max),
                (LiteOffsetKind::Offset, value, value.clamp(min, max)),
                (LiteOffsetKind::TailN, value, min.max(max - value)),
            ])
        });
        let start = start.map(|(kind, value, at)| (LiteOffsetOption { kind, value }, at));
        self.subscribe_to(subscriber, queue, start);
    }

    /// Subscribes a client to a lite topic. `start` holds the request's offset option, and the
    /// offset to which the broker is expected to resolve that option.
    fn subscribe_to(
        &mut self,
        subscriber @ (group, client): (Name, Name),
        queue: Name,
        start: Option<(LiteOffsetOption, i64)>,
    ) {
        let affected = LITE_CLIENTS
            .into_iter()
            .filter(|other| *other == client || group == EXCLUSIVE_GROUP);
        let mut events: Vec<Event> = affected
            .map(|other| subscription(group, other, queue, other == client))
            .collect();
        if let Some((_, offset)) = start {
            self.popped.retain(|message| message.group != group);
            events.push(Event::Reset(group, (queue, 0), offset));
        }
        let action = LiteSubscriptionAction::PartialAdd;
        let option = start.map(|s| s.0);
        self.change_subscriptions(subscriber, action, &[queue], option, events);
    }

    /// Advances the time without sending requests, until the subscriptions of all clients have
    /// expired.
    pub(super) fn expire_subscriptions(&mut self) {
        self.load_leases();
        self.environment.time.advance(SUBSCRIPTION_TIMEOUT_MS + 1);
        let begin = self.log_end();
        while self.step_master(BackgroundStep::Leases) {}
        self.step_master(BackgroundStep::StateLog);
        for setting in subscriptions() {
            self.record(begin, Event::Configured(setting, None));
        }
        self.check_state(&self.master().state);
    }

    /// Ends one subscription of a client. The request either removes that subscription, or replaces
    /// the client's whole set of subscriptions with a set that omits it.
    pub(super) fn unsubscribe(&mut self) {
        let subscriber @ (group, client) = self.choose_subscriber();
        let ended = self.choose(&LITE_QUEUES);
        if self.rng.bool() {
            let action = LiteSubscriptionAction::PartialRemove;
            let events = vec![subscription(group, client, ended, false)];
            return self.change_subscriptions(subscriber, action, &[ended], None, events);
        }
        let mut kept = LITE_QUEUES.to_vec();
        kept.retain(|queue| *queue != ended && self.must_be_subscribed(group, client, queue));
        let events =
            LITE_QUEUES.map(|queue| subscription(group, client, queue, kept.contains(&queue)));
        let action = LiteSubscriptionAction::CompleteAdd;
        self.change_subscriptions(subscriber, action, &kept, None, events.to_vec());
    }

    pub(super) fn pop_lite(&mut self) {
        let group = self.choose(&LITE_GROUPS);
        let client = self.choose(&LITE_CLIENTS);
        let count = self.rng.i32(1..5);
        // Waiting consumers learn of an expired lease only from the background step `Leases`. So a
        // pop is required to find a ready message only if that step has just run.
        let must_find = self.rng.bool();
        if must_find {
            self.step_master(BackgroundStep::Leases);
        }
        for _ in 0..EMPTY_POPS {
            let popped = self.pop_lite_as(group, client, count);
            if !popped.is_empty() || !must_find || self.first_ready(group, client).is_none() {
                return self.popped.extend(popped);
            }
        }
        let queue = self.first_ready(group, client);
        panic!("{client} of {group} is not given {queue:?}, which is ready");
    }

    /// Returns a lite topic that has a message ready for this client, according to the master's
    /// offsets and leases.
    fn first_ready(&self, group: Name, client: Name) -> Option<Name> {
        let broker = &self.master().state;
        LITE_QUEUES.into_iter().find(|queue| {
            let mut next = broker.metadata.offsets.query(group, queue, 0).unwrap_or(0);
            if let Some(topic_leases) = broker.pop_leases.find(group, queue)
                && let Some(leases) = topic_leases.lock().unwrap().queues.get(&PopQueueId::LITE)
            {
                next = match leases.batch_count() {
                    0 => next.max(leases.next_pop_offset()),
                    _ if leases.has_unexpired_lease(self.now_ms()) => i64::MAX,
                    _ => leases.committable_offset(),
                };
            }
            let has_message =
                next.max(broker.store.min_offset(queue, 0)) < broker.store.max_offset(queue, 0);
            has_message && (group == WILDCARD_GROUP || is_subscribed(broker, group, client, queue))
        })
    }

    fn pop_lite_as(&mut self, group: Name, client: Name, count: i32) -> Vec<PoppedMessage> {
        self.load_leases();
        let header = PopLiteMessageRequestHeader {
            client_id: client.to_owned(),
            consumer_group: group.to_owned(),
            topic: LITE_PARENT.to_owned(),
            max_msg_num: count,
            invisible_time: self.choose(&[1_000, 3_000, 10_000]),
            attempt_id: Some(self.trace.len().to_string()),
            ..PopLiteMessageRequestHeader::default()
        };

        let begin = self.log_end();
        let request = RemotingCommand::request(request_code::POP_LITE_MESSAGE);
        let response = self.call(request.with_header(&header));
        self.note(format_args!("{client} of {group} pops: {}", response.code));
        self.end_step(begin);
        if response.code == response_code::POLLING_TIMEOUT {
            return Vec::new();
        }
        assert!(response.is_success(), "a pop fails: {response:?}");

        let PopMessageResponseHeader {
            pop_time,
            invisible_time,
            ..
        } = response.header().unwrap();
        let mut popped: Vec<PoppedMessage> = Vec::new();

        for record in records(&response.body).map(Result::unwrap) {
            let number = number_of(&record);
            let now = self.environment.time.latest_ms();
            let (name, offset) = lite::position(record.properties).unwrap();
            let mut queues = LITE_QUEUES.into_iter();
            let queue = queues.find(|queue| lite_topic_of(queue) == name).unwrap();
            let state = &self.model.state;
            let allowed = state.values(Setting::Subscription(group, client, queue));
            assert!(
                group == WILDCARD_GROUP || allowed.iter().any(Option::is_some),
                "{client} of {group} gets {queue} without a subscription"
            );
            assert_eq!(state.queue((queue, 0))[offset as usize].number, number);

            state.check_redelivery(group, number, now);
            self.check_order(group, (queue, 0), offset, &popped);
            let visited = Event::Visited(group, (queue, 0));
            self.model.record(visited, begin..self.log_end());
            self.record(
                begin,
                Event::Popped(group, number, pop_time + invisible_time),
            );

            // Build the receipt handle as upstream's proxy does. The proxy does not know the
            // batch's start offset, so the first field is 0.
            let handle =
                format!("0 {pop_time} {invisible_time} 999 0 {BROKER_NAME} 0 {offset} ${name}");
            popped.push(PoppedMessage {
                group,
                topic: LITE_PARENT,
                number,
                handle: handle.parse().unwrap(),
            });
        }

        popped
    }

    /// Changes the invisible time of a message of a lite topic, with or without `suspend`.
    pub(super) fn put_off(&mut self) {
        let of_lite_topic = |message: &PoppedMessage| message.topic == LITE_PARENT;
        let Some(at) = self.popped.iter().rposition(of_lite_topic) else {
            return;
        };
        self.load_leases();
        let mut message = self.popped.swap_remove(at);

        let header = ChangeInvisibleTimeRequestHeader {
            consumer_group: message.group.to_owned(),
            topic: LITE_PARENT.to_owned(),
            queue_id: 0,
            extra_info: message.handle.to_string(),
            offset: message.handle.queue_offset,
            invisible_time: self.choose(&[0, 2_000]),
            lite_topic: message.handle.lite_topic.as_deref().map(str::to_owned),
            suspend: Some(self.rng.bool()),
        };
        let until = self.now_ms() + header.invisible_time;
        let leased = Event::Popped(message.group, message.number, until);
        let begin = self.log_end();

        let keep_handle: ResponseHandler = Box::new(move |history, response| {
            let new: ChangeInvisibleTimeResponseHeader = response.header().unwrap();
            message.handle.batch.pop_time = new.pop_time;
            message.handle.invisible_ms = new.invisible_time;
            // Keep the new handle only if the broker responded at once and appended a record. If
            // the response was delayed, an offset reset may have happened in the meantime. If no
            // record was appended, the broker has granted no new lease.
            if history.log_end() > begin && history.now_ms() + new.invisible_time == until {
                history.popped.push(message);
            }
        });

        let request = RemotingCommand::request(request_code::CHANGE_MESSAGE_INVISIBLETIME);
        self.submit(request.with_header(&header), [leased], keep_handle);
    }

    /// Gives each lite topic a subscriber in each group, and acknowledges all messages that arrive.
    pub(super) fn consume_lite_topics(&mut self) {
        for group in self.lite_groups() {
            for queue in LITE_QUEUES.into_iter().filter(|_| group != WILDCARD_GROUP) {
                let has = |client: &Name| self.must_be_subscribed(group, client, queue);
                if !LITE_CLIENTS.iter().any(has) {
                    self.subscribe_to((group, LITE_CLIENTS[0]), queue, None);
                }
            }
            for client in LITE_CLIENTS {
                loop {
                    let popped = self.pop_lite_as(group, client, 32);
                    if popped.is_empty() {
                        break;
                    }
                    for message in &popped {
                        self.acknowledge_message(message);
                    }
                }
            }
        }
    }

    /// Returns the groups that consume lite topics. The list is empty in a history without lite
    /// topics.
    pub(super) fn lite_groups(&self) -> Vec<Name> {
        let has_lite_topics = self.topics.contains_key(LITE_PARENT);
        LITE_GROUPS
            .into_iter()
            .filter(|_| has_lite_topics)
            .collect()
    }

    pub(super) fn recreate_lite_group(&mut self) {
        let group = self.choose(&LITE_GROUPS);
        self.delete_group(group);
        self.create_missing();
    }

    pub(super) fn recreate_lite_parent(&mut self) {
        self.delete_topic(LITE_PARENT);
        self.create_missing();
    }
}
