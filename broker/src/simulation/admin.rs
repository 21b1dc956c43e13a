//! The operations of an administrator.

use protocol::body::SetMessageRequestModeRequestBody;
use protocol::{RemotingCommand, request_code, response_code};

use super::checks::log_from;
use super::history::History;
use super::lite::attributes_of;
use super::model::{
    COMPACTED_TOPIC, Event, GROUPS, LITE_PARENT, MAX_QUEUES, MAX_RETRIES, Name, QueueKey, Setting,
    TOPICS, USER,
};
use super::process::BackgroundStep;
use super::producers::ignore_response;

fn delete_topic_request(topic: Name) -> RemotingCommand {
    RemotingCommand::request(request_code::DELETE_TOPIC_IN_BROKER).with_ext("topic", topic)
}

fn delete_group_request(group: Name) -> RemotingCommand {
    RemotingCommand::request(request_code::DELETE_SUBSCRIPTIONGROUP)
        .with_ext("groupName", group)
        .with_ext("cleanOffset", "true")
}

impl History {
    /// Creates or updates the topics and groups that are missing, or whose settings may differ from
    /// the intended ones.
    pub(super) fn create_missing(&mut self) {
        for (topic, queues) in self.topics.clone() {
            let attributes = match topic {
                COMPACTED_TOPIC => "+cleanup.policy=COMPACTION",
                LITE_PARENT => "+message.type=LITE,+lite.topic.expiration=1",
                _ => "",
            };
            let request = || {
                RemotingCommand::request(request_code::UPDATE_AND_CREATE_TOPIC)
                    .with_ext("topic", topic)
                    .with_ext("readQueueNums", queues.to_string())
                    .with_ext("writeQueueNums", queues.to_string())
                    .with_ext("attributes", attributes)
            };
            self.configure(
                Setting::QueuesOfTopic(topic),
                Some(queues.to_string()),
                request,
            );
        }

        for group in GROUPS.into_iter().chain(self.lite_groups()) {
            let request = || {
                let attributes = attributes_of(group);
                let body = format!(
                    r#"{{"groupName":"{group}","retryMaxTimes":{MAX_RETRIES},"attributes":{attributes}}}"#
                );
                RemotingCommand::request(request_code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP)
                    .with_body(body)
            };
            let retries = Some(MAX_RETRIES.to_string());
            self.configure(Setting::RetriesOfGroup(group), retries, request);
        }
    }

    /// Sends `request`, unless the model shows that `setting` certainly has `value` already.
    fn configure(
        &mut self,
        setting: Setting,
        value: Option<String>,
        request: impl FnOnce() -> RemotingCommand,
    ) {
        if self.model.state.values(setting) != std::slice::from_ref(&value) {
            self.administer(request(), Event::Configured(setting, value));
        }
    }

    /// Sends an admin request that must take effect, whatever the state of the disk and of the
    /// slave. A request that repeats an earlier one appends nothing to the log, but `event` is
    /// recorded even then.
    fn administer(&mut self, request: RemotingCommand, event: Event) {
        let begin = self.log_end();
        if !self.submit(request, [event.clone()], ignore_response()) {
            self.record(begin, event);
        }
    }

    /// Like [`Self::administer`], for a request that ends leases. Also checks that a master rejects
    /// the request until it has loaded the leases.
    fn administer_leases(&mut self, request: RemotingCommand, event: Event) {
        if !self.master().state.pop_leases.is_loaded() {
            let response = self.call(request.clone());
            assert_eq!(response.code, response_code::SYSTEM_BUSY, "{event:?}");
            self.step_master(BackgroundStep::Leases);
        }
        self.administer(request, event);
    }

    pub(super) fn recreate_topic(&mut self) {
        let topic = self.choose(&TOPICS);
        self.delete_topic(topic);
        self.create_missing();
    }

    pub(super) fn delete_topic(&mut self, topic: Name) {
        self.popped.retain(|message| message.topic != topic);
        self.administer_leases(delete_topic_request(topic), Event::TopicDeleted(topic));
    }

    pub(super) fn recreate_group(&mut self) {
        let group = self.choose(&GROUPS);
        self.delete_group(group);
        self.create_missing();
    }

    pub(super) fn delete_group(&mut self, group: Name) {
        self.popped.retain(|message| message.group != group);
        self.administer_leases(delete_group_request(group), Event::GroupDeleted(group));
    }

    /// Repeats the delete request that `event` describes. A deletion appends several records to the
    /// log, and a fault may have caused some of these records to be lost.
    pub(super) fn repeat_deletion(&mut self, event: &Event) {
        match *event {
            Event::TopicDeleted(topic) => self.delete_topic(topic),
            Event::GroupDeleted(group) => self.delete_group(group),
            _ => {}
        }
    }

    pub(super) fn change_queues(&mut self) {
        let topic = self.choose(&TOPICS);
        let queues = self.topics[topic] % MAX_QUEUES + 1;
        self.note(format_args!("{topic} gets {queues}"));
        self.topics.insert(topic, queues);
        self.create_missing();
    }

    pub(super) fn reset(&mut self) {
        let group = self.choose(&GROUPS);
        let queue = self.choose_queue();
        self.reset_queue(group, queue);
    }

    pub(super) fn reset_queue(&mut self, group: Name, queue @ (topic, queue_id): QueueKey) {
        let store = self.store();
        let offsets = store.min_offset(topic, queue_id)..=store.max_offset(topic, queue_id);
        let offset = self.rng.i64(offsets);
        self.popped
            .retain(|message| (message.group, message.topic) != (group, topic));
        let request = RemotingCommand::request(request_code::INVOKE_BROKER_TO_RESET_OFFSET)
            .with_ext("group", group)
            .with_ext("topic", topic)
            .with_ext("queueId", queue_id.to_string())
            .with_ext("offset", offset.to_string());
        self.administer_leases(request, Event::Reset(group, queue, offset));
    }

    pub(super) fn set_request_mode(&mut self) {
        let group = self.choose(&GROUPS);
        let topic = self.choose(&TOPICS);
        let mode = self.choose(&["POP", "PULL"]);
        let body = SetMessageRequestModeRequestBody {
            consumer_group: group.to_owned(),
            topic: topic.to_owned(),
            mode: mode.to_owned(),
            ..SetMessageRequestModeRequestBody::default()
        };
        let request = RemotingCommand::request(request_code::SET_MESSAGE_REQUEST_MODE);
        let set = Event::Configured(Setting::RequestMode(group, topic), Some(mode.to_owned()));
        self.administer(request.json_body(&body), set);
    }

    /// Creates the test user if it is missing. Otherwise changes its password or deletes it, at
    /// random.
    pub(super) fn change_user(&mut self) {
        let exists = self.master().state.metadata.users.find(USER).is_some();
        let password = format!("password-{}", self.trace.len());
        let (code, value) = match (exists, self.rng.bool()) {
            (false, _) => (request_code::AUTH_CREATE_USER, Some(password.clone())),
            (true, false) => (request_code::AUTH_UPDATE_USER, Some(password.clone())),
            (true, true) => (request_code::AUTH_DELETE_USER, None),
        };
        let request = RemotingCommand::request(code)
            .with_ext("username", USER)
            .with_body(format!(
                r#"{{"username":"{USER}","password":"{password}"}}"#
            ));
        let begin = self.log_end();

        self.administer(
            request,
            Event::Configured(Setting::PasswordOfUser(USER), value),
        );
        let appended = log_from(self.store(), begin);
        assert!(!String::from_utf8_lossy(&appended).contains(&password));
    }

    pub(super) fn back_up(&mut self) {
        self.backup.copy_backup_from(&self.master_volume);
        self.backup_end = Some(self.log_end());
    }
}
