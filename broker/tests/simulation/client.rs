//! The requests of applications and administrators, with the timeouts of stock clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin::{AdminClient, MessageExt};
use harness::{pull_request, request, send_request};
use protocol::{RemotingCommand, json, request_code as code, response_code};
use remoting::signature::Credentials;
use remoting::{ClientConfig, InvokeError, RemotingClient};
use runtime::sync::Mutex;
use tokio::time::timeout;

use crate::ledger::{Ledger, MessageId, Queue, ResourceKind, SendOutcome, TOPIC, now_ms};
use crate::topology::{NAME_SERVER_PORT, PASSWORD, ServerId, Topology, USER, group_name};

pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const SEND_ATTEMPTS: usize = 3;
const ROUTE_LIFETIME_MS: u64 = 30_000;
/// The maximum padding of a message body, in bytes. With the padding, one simulated history fills
/// several log files. The brokers then have to write snapshots of the state log.
pub(crate) const MAX_PADDING: usize = 2_000;
pub(crate) const POLL_MS: u64 = 1_000;
pub(crate) const HALF_MESSAGE_PROPERTIES: &str = "TRAN_MSG\u{1}true\u{2}PGROUP\u{1}producers\u{2}";
pub(crate) const INVISIBLE_MS: u64 = 10_000;

/// Returns the name of the consumer group for this broker group. Each broker group has its own
/// consumer group, so that a commit to the wrong broker group is detected.
pub(crate) fn consumer_group(group: u8) -> String {
    format!("consumers-of-{group}")
}

/// Returns the id with which a body begins, and checks that the padding after the id is unchanged.
pub(crate) fn message_id(body: &[u8]) -> MessageId {
    let body = String::from_utf8_lossy(body);
    let (id, padding) = body.split_once(' ').unwrap_or((&*body, ""));
    assert!(
        padding == "x".repeat(padding.len()),
        "a body has changed: {id}"
    );
    id.parse()
        .unwrap_or_else(|_| panic!("a body has changed: {id}"))
}

pub(crate) fn messages(response: &RemotingCommand) -> Vec<MessageExt> {
    let records = protocol::message::records(&response.body);
    records.map(|record| (&record.unwrap()).into()).collect()
}

pub(crate) fn remoting_client(topology: Topology) -> RemotingClient {
    client_of(USER, topology)
}

fn client_of(user: &str, topology: Topology) -> RemotingClient {
    let credentials = Credentials {
        access_key: user.to_owned(),
        secret_key: PASSWORD.to_owned(),
        security_token: None,
    };
    RemotingClient::new(ClientConfig {
        credentials: topology.authenticates.then(|| Arc::new(credentials)),
        ..ClientConfig::default()
    })
}

/// The address of a broker. A client may still use it after the broker has stopped being master.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) group: u8,
    pub(crate) address: String,
}

pub(crate) struct Clients {
    pub(crate) topology: Topology,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
    pub(crate) admin: AdminClient,
    producer: RemotingClient,
    consumer: RemotingClient,
    /// The masters in the cached route, and the time at which the route expires.
    route: Mutex<(Vec<String>, u64)>,
}

impl Clients {
    pub(crate) fn new(topology: Topology, ledger: Arc<Mutex<Ledger>>) -> Self {
        let client = || remoting_client(topology);
        let admin = AdminClient::new(client(), topology.name_server_list(NAME_SERVER_PORT));
        Self {
            topology,
            ledger,
            admin: admin.with_timeout(REQUEST_TIMEOUT),
            producer: client(),
            consumer: client(),
            route: Mutex::default(),
        }
    }

    /// Sends a request as a consumer, and returns the response if it is a success.
    pub(crate) async fn call(
        &self,
        target: &Target,
        request: RemotingCommand,
    ) -> Option<RemotingCommand> {
        let response = self
            .consumer
            .invoke(&target.address, request, REQUEST_TIMEOUT);
        response.await.ok().filter(RemotingCommand::is_success)
    }

    /// Sends a request. Returns `None` if there is no connection, in which case nothing was sent.
    pub(crate) async fn try_invoke(
        &self,
        address: &str,
        request: RemotingCommand,
    ) -> Result<Option<RemotingCommand>, InvokeError> {
        match timeout(REQUEST_TIMEOUT, self.consumer.connection(address)).await {
            Ok(Ok(connection)) => connection.invoke(request, REQUEST_TIMEOUT).await.map(Some),
            _ => Ok(None),
        }
    }

    pub(crate) fn outcome(
        &self,
        id: MessageId,
        response: &Result<RemotingCommand, InvokeError>,
    ) -> SendOutcome {
        let response = match response {
            Ok(response) => response,
            Err(error) => return SendOutcome::Unknown(error.to_string()),
        };

        // Producers treat these response codes as "stored". But with fixed roles, these codes
        // guarantee only one copy of the message. So the simulation counts the message as stored
        // only if the group elects its master.
        let is_stored = [
            response_code::FLUSH_DISK_TIMEOUT,
            response_code::SLAVE_NOT_AVAILABLE,
            response_code::FLUSH_SLAVE_TIMEOUT,
        ]
        .contains(&response.code)
            && self.topology.mode.elects_master()
            && !self.ledger.lock().expectations.may_lose_unacknowledged;

        let reason = || format!("{} {:?}", response.code, response.remark);
        if response.is_success() || is_stored {
            let stored = protocol::message::MessageId::parse(response.ext("msgId").unwrap());
            self.ledger
                .lock()
                .acknowledgements
                .push((id, stored.unwrap()));
            SendOutcome::Acknowledged(response.ext("queueOffset").map(|n| n.parse().unwrap()))
        } else if response.code == response_code::SERVICE_NOT_AVAILABLE {
            SendOutcome::Refused(reason())
        } else {
            SendOutcome::Unknown(reason())
        }
    }

    pub(crate) fn message(
        id: MessageId,
        (topic, queue_id): Queue,
        properties: &str,
        padding: Option<usize>,
    ) -> RemotingCommand {
        let padding = padding.unwrap_or_else(|| fastrand::usize(..MAX_PADDING));
        let properties = format!("UNIQ_KEY\u{1}{id:032X}\u{2}{properties}");
        let body = format!("{id} {}", "x".repeat(padding));
        send_request(topic, queue_id, 2, &properties, body.as_bytes())
            .with_ext("g", runtime::time::unix_ms().to_string())
    }

    /// Sends a message like an asynchronous producer, without waiting for earlier responses.
    /// Returns `None` if it cannot connect.
    pub(crate) async fn send_pipelined(
        &self,
        target: &Target,
        queue: Queue,
    ) -> Option<SendOutcome> {
        self.send_padded(target, queue, None).await
    }

    /// Sends a pipelined message with `padding` bytes of padding in its body. If `padding` is
    /// `None`, the amount is random.
    pub(crate) async fn send_padded(
        &self,
        target: &Target,
        queue: Queue,
        padding: Option<usize>,
    ) -> Option<SendOutcome> {
        let connection = timeout(REQUEST_TIMEOUT, self.producer.connection(&target.address));
        let Ok(Ok(connection)) = connection.await else {
            let expectations = &self.ledger.lock().expectations;
            assert!(
                !expectations.sends_succeed_at.contains(&target.address),
                "a planned change has failed a connection: {target:?}"
            );
            return None;
        };

        let id = self
            .ledger
            .lock()
            .begin_send(Some(target.group), queue, Some(connection.id()));
        let response = connection.invoke(Self::message(id, queue, "", padding), REQUEST_TIMEOUT);
        let outcome = self.outcome(id, &response.await);
        self.ledger
            .lock()
            .end_send(id, &target.address, outcome.clone());
        Some(outcome)
    }

    /// Checks that a user without permissions cannot send, even through a broker that forwards the
    /// request.
    pub(crate) async fn send_unauthorized(&self, target: &Target) {
        let known = self.ledger.lock().group(target.group).resources.clone();
        let users = known.keys().filter(|(kind, _)| *kind == ResourceKind::User);
        if let Some((_, user)) = fastrand::choice(Vec::from_iter(users))
            && self.topology.authenticates
        {
            let client = client_of(user, self.topology);
            let send = send_request(TOPIC, 0, 2, "", b"x");
            let response = client.invoke(&target.address, send, REQUEST_TIMEOUT).await;
            assert!(
                !response.is_ok_and(|r| r.is_success()),
                "{user} may send at {target:?}"
            );
        }
    }

    /// Requests a planned change that makes this member the master.
    pub(crate) async fn promote(&self, target: &Target) -> anyhow::Result<()> {
        let admin = &self.admin;
        let name = group_name(target.group);
        if self.topology.mode.has_controller() {
            let id = admin.failover_status(&target.address).await?.report.id;
            admin.promote(&name, Some(id), false).await?;
        } else if let Some(leader) = admin.masters(None).await?.get(&name) {
            let id = admin.dledger_status(&target.address).await?.self_id;
            admin.dledger_transfer_leadership(leader, Some(&id)).await?;
        }
        Ok(())
    }

    /// Returns the masters in a name server's route, or `None` if the name server does not respond.
    pub(crate) async fn masters(&self, name_server: ServerId) -> Option<BTreeMap<String, String>> {
        let address = format!("{}:{NAME_SERVER_PORT}", name_server.first_ip());
        let query = request(code::GET_ROUTEINFO_BY_TOPIC, &[("topic", TOPIC)]);
        let response = self.admin.invoke(&address, query).await.ok()?;
        let mut masters = BTreeMap::new();
        if response.is_success() {
            let route = json::parse(&response.body).unwrap();
            for group in route["brokerDatas"].as_array().unwrap() {
                let name = group["brokerName"].as_str().unwrap();
                let master = group["brokerAddrs"]["0"].as_str();
                masters.extend(master.map(|master| (name.to_owned(), master.to_owned())));
            }
        }

        let ledger = self.ledger.lock();
        assert!(
            masters.len() == usize::from(self.topology.groups)
                || !ledger.expectations.complete_routes.contains(&name_server),
            "a planned change has left a route without a master: {name_server:?}"
        );
        Some(masters)
    }

    /// Sends a message like a synchronous producer, with a cached route and with retries.
    pub(crate) async fn send_routed(&self, name_server: ServerId) {
        if self.route.lock().1 <= now_ms()
            && let Some(masters) = self.masters(name_server).await
        {
            let expires_at = now_ms() + ROUTE_LIFETIME_MS;
            *self.route.lock() = (masters.into_values().collect(), expires_at);
        }

        let mut masters = self.route.lock().0.clone();
        let started = tokio::time::Instant::now();
        fastrand::shuffle(&mut masters);
        for address in masters.iter().cycle().take(SEND_ATTEMPTS) {
            let id = self.ledger.lock().begin_send(None, (TOPIC, 0), None);
            let left = REQUEST_TIMEOUT.saturating_sub(started.elapsed());
            let response =
                self.producer
                    .invoke(address, Self::message(id, (TOPIC, 0), "", None), left);
            let outcome = self.outcome(id, &response.await);
            let is_done = matches!(outcome, SendOutcome::Acknowledged(_));
            self.ledger.lock().end_send(id, address, outcome);
            if is_done || started.elapsed() >= REQUEST_TIMEOUT {
                return;
            }
        }
    }

    /// Sends a message that the broker does not put into its queue right away. Returns the response
    /// if it is a success.
    pub(crate) async fn send_deferred(
        &self,
        target: &Target,
        properties: &str,
    ) -> Option<(MessageId, RemotingCommand)> {
        let group = (!self.topology.escapes()).then_some(target.group);
        let id = self.ledger.lock().begin_send(group, (TOPIC, 0), None);
        let is_half = properties.starts_with("TRAN_MSG");
        let message = Self::message(id, (TOPIC, 0), properties, None)
            .with_ext("f", if is_half { "4" } else { "0" });
        let response = self
            .producer
            .invoke(&target.address, message, REQUEST_TIMEOUT);
        let response = response.await;
        let outcome = match self.outcome(id, &response) {
            SendOutcome::Acknowledged(_) => SendOutcome::Acknowledged(None),
            other => other,
        };
        let mut ledger = self.ledger.lock();
        ledger.end_send(id, &target.address, outcome);
        ledger.sends[id].is_timer = properties.starts_with("TIMER_");
        if ledger.expectations.isolated_fixed_group == Some(target.group) {
            ledger.at_least_once.insert(id);
        }
        if is_half {
            ledger.sends[id].outcome = SendOutcome::Refused("not committed".to_owned());
        }
        Some((id, response.ok().filter(RemotingCommand::is_success)?))
    }

    pub(crate) async fn transact(&self, target: &Target, commits: bool) {
        let half = self.send_deferred(target, HALF_MESSAGE_PROPERTIES);
        if let Some((id, sent)) = half.await {
            self.decide(target, id, &sent, commits).await;
        }
    }

    /// Ends the transaction of the message `id`, and records the outcome in the ledger.
    pub(crate) async fn decide(
        &self,
        target: &Target,
        id: MessageId,
        sent: &RemotingCommand,
        commits: bool,
    ) {
        let outcome = match self.end_transaction(target, sent, commits).await {
            _ if !commits => return,
            true => SendOutcome::Acknowledged(None),
            false => SendOutcome::Unknown("the commit has failed".to_owned()),
        };
        tracing::info!("commit of message {id}: {outcome:?}");
        self.ledger.lock().sends[id].outcome = outcome;
    }

    /// Ends a transaction, and returns whether the broker confirmed the decision. `sent` is the
    /// response to the half message.
    pub(crate) async fn end_transaction(
        &self,
        target: &Target,
        sent: &RemotingCommand,
        commits: bool,
    ) -> bool {
        let position = i64::from_str_radix(&sent.ext("msgId").unwrap()[16..], 16).unwrap();
        let fields = [
            ("topic", TOPIC),
            ("producerGroup", "producers"),
            ("tranStateTableOffset", sent.ext("queueOffset").unwrap()),
            ("commitLogOffset", &position.to_string()),
            ("commitOrRollback", if commits { "8" } else { "12" }),
        ];
        let ended = self.call(target, request(code::END_TRANSACTION, &fields));
        ended.await.is_some()
    }

    /// Long-polls for the messages after the last one that any consumer has seen.
    pub(crate) async fn pull(&self, target: &Target, queue: Queue) {
        let offset = {
            let mut ledger = self.ledger.lock();
            let delivered = &ledger.group(target.group).delivered;
            let last = delivered.range((queue, 0)..(queue, usize::MAX)).next_back();
            last.map_or(0, |((_, offset), _)| offset + 1)
        };
        let pull = pull_request("readers", queue.0, queue.1, offset as i64, "*", POLL_MS);
        let Ok(Some(response)) = self.try_invoke(&target.address, pull).await else {
            return;
        };
        let pulled = messages(&response);

        if let Some(next) = response.ext("nextBeginOffset") {
            let next: usize = next.parse().unwrap();
            let expected = offset + pulled.len();
            let ledger = self.ledger.lock();
            let may_go_back = ledger.expectations.may_lose_unacknowledged
                || ledger.expectations.may_fork
                    && response.code == protocol::response_code::PULL_OFFSET_MOVED
                || ledger.has_unaware_master();
            assert!(
                next == expected || next < expected && may_go_back,
                "a consumer is moved from {expected} to {next}: code {} at {target:?}",
                response.code
            );
        }

        for message in pulled {
            let offset = message.queue_offset as usize;
            let id = message_id(&message.body);
            self.ledger.lock().deliver(target.group, queue, offset, id);
        }
    }

    /// Long-polls for up to `count` messages of queue 0 with POP. Returns the response if it has
    /// any.
    pub(crate) async fn pop_messages(
        &self,
        target: &Target,
        group: &str,
        count: i32,
    ) -> Option<RemotingCommand> {
        let queue = [("consumerGroup", group), ("topic", TOPIC), ("queueId", "0")];
        let pop = request(code::POP_MESSAGE, &queue)
            .with_ext("maxMsgNums", count.to_string())
            .with_ext("invisibleTime", INVISIBLE_MS.to_string())
            .with_ext("pollTime", POLL_MS.to_string())
            .with_ext("bornTime", runtime::time::unix_ms().to_string())
            .with_ext("initMode", "0");
        self.call(target, pop).await
    }

    /// Pops a message of queue 0 and acknowledges it.
    pub(crate) async fn pop(&self, target: &Target) {
        let queue = [
            ("consumerGroup", "poppers"),
            ("topic", TOPIC),
            ("queueId", "0"),
        ];
        let asked_at_ms = now_ms();
        let Some(popped) = self.pop_messages(target, "poppers", 1).await else {
            return;
        };

        for message in messages(&popped) {
            let id = message_id(&message.body);
            let offset = message.queue_offset;
            self.ledger
                .lock()
                .check_redelivery(target.group, id, asked_at_ms);
            if message.reconsume_times > 0 {
                continue;
            }
            let time = popped.ext("popTime").unwrap();
            let name = group_name(target.group);
            let handle = format!("{offset} {time} {INVISIBLE_MS} 0 0 {name} 0 {offset}");
            let ack = request(code::ACK_MESSAGE, &queue).with_ext("offset", offset.to_string());
            let response = self.call(target, ack.with_ext("extraInfo", handle)).await;

            // A successful ACK_MESSAGE does not prove that the message is consumed. As in upstream,
            // the request succeeds even after the invisible time has expired on the master's wall
            // clock. So record the message as consumed only if that time cannot have expired yet.
            let mut ledger = self.ledger.lock();
            let latest_ms = runtime::time::unix_ms() + ledger.expectations.clock_lead_ms;
            let ends_ms = time.parse::<i64>().unwrap() + INVISIBLE_MS.cast_signed();
            if response.is_some() && latest_ms < ends_ms {
                ledger.consume(target.group, id);
            }
        }
    }

    /// Commits a consumer offset for queue 0. The offset is the end of that queue as of the
    /// simulation's last audit.
    pub(crate) async fn commit_offset(&self, target: &Target) {
        let offset = self.audited_end(target.group);
        let address = &target.address;
        let group = consumer_group(target.group);
        let commit = self
            .admin
            .update_consumer_offset(address, &group, TOPIC, 0, offset);
        if commit.await.is_ok() {
            let mut ledger = self.ledger.lock();
            if ledger.expectations.keeps_commits_at.contains(address) {
                ledger.group(target.group).committed_offset = Some(offset);
            }
        }
    }

    /// Commits the first offset of a new consumer group, and reads it back.
    pub(crate) async fn commit_first_offset(&self, target: &Target, group: String) {
        let address = &target.address;
        let offset = self.audited_end(target.group);
        let commit = self
            .admin
            .update_consumer_offset(address, &group, TOPIC, 0, offset);
        if !self.ledger.lock().expectations.keeps_commits
            || !self.create_group(address, &group).await
            || commit.await.is_err()
        {
            return;
        }

        tracing::info!("{group} has committed at {address}");
        if let Ok(stored) = self.admin.consumer_offset(address, &group, TOPIC, 0).await {
            assert_eq!(stored, Some(offset), "{group} does not read its own commit");
        }
        let resource = (ResourceKind::ConsumerOffset, group);
        self.ledger
            .lock()
            .group(target.group)
            .resources
            .insert(resource, true);
    }

    fn audited_end(&self, group: u8) -> i64 {
        let mut ledger = self.ledger.lock();
        let audited = ledger.group(group).audited.get(&(TOPIC, 0));
        audited.map_or(0, Vec::len) as i64
    }

    /// Queries the consumer offset and the end offset of the queue. A broker may reject these
    /// queries. If it answers, its offsets must not be lower than the offsets that all members had
    /// at an earlier audit.
    pub(crate) async fn query_offsets(&self, target: &Target) {
        let address = &target.address;
        let group = consumer_group(target.group);
        let audited = self.ledger.lock().group(target.group).audited_offset;
        if let Ok(offset) = self.admin.consumer_offset(address, &group, TOPIC, 0).await {
            assert!(
                offset >= audited || self.ledger.lock().expectations.may_show_older_offsets,
                "a stored offset has gone back: {offset:?} instead of {audited:?} at {address}"
            );
        }

        let audited = self.audited_end(target.group);
        // Query the end of the queue only in groups that elect their master. Real clients send this
        // query only to a broker that is or was the master.
        if self.topology.mode.elects_master()
            && let Ok(end) = self.admin.max_offset(address, TOPIC, 0).await
        {
            assert!(
                end >= audited || self.ledger.lock().expectations.may_lose_unacknowledged,
                "the end of a queue has gone back: {end} instead of {audited} at {address}"
            );
        }
    }

    pub(crate) async fn create_topic(&self, address: &str, topic: &str, attributes: &str) -> bool {
        let fields = [
            ("topic", topic),
            ("readQueueNums", "2"),
            ("writeQueueNums", "2"),
            ("perm", "6"),
            ("defaultTopic", "TBW102"),
            ("attributes", attributes),
        ];
        let create = request(code::UPDATE_AND_CREATE_TOPIC, &fields);
        self.admin.call(address, create).await.is_ok()
    }

    pub(crate) async fn create_group(&self, address: &str, name: &str) -> bool {
        let create = RemotingCommand::request(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP);
        let create = create.with_body(format!(r#"{{"groupName":"{name}"}}"#));
        self.admin.call(address, create).await.is_ok()
    }

    pub(crate) async fn create_user(&self, address: &str, name: &str) -> bool {
        let user = protocol::body::UserInfo {
            username: name.to_owned(),
            password: Some(PASSWORD.to_owned()),
            ..Default::default()
        };
        self.admin.create_user(address, &user).await.is_ok()
    }

    /// Randomly either deletes an existing resource of this kind, or creates a new one called
    /// `name`.
    pub(crate) async fn administer(&self, target: &Target, kind: ResourceKind, name: String) {
        let existing = {
            let mut ledger = self.ledger.lock();
            let resources = &mut ledger.group(target.group).resources;
            resources
                .extract_if(.., |key, exists| {
                    key.0 == kind && *exists && fastrand::bool()
                })
                .next()
        };
        let (name, creates) = existing.map_or((name, true), |((_, name), _)| (name, false));
        let admin = &self.admin;
        let address = &target.address;

        let has_succeeded = match (kind, creates) {
            (ResourceKind::Topic, true) => {
                self.create_topic(address, &name, "").await && {
                    let send = send_request(&name, 0, 2, "", b"first");
                    admin.call(address, send).await.is_ok()
                }
            }
            (ResourceKind::RequestMode, _) => {
                let mode = if creates { "POP" } else { "PULL" };
                let body = serde_json::json!({"topic": TOPIC, "consumerGroup": name, "mode": mode});
                let set = RemotingCommand::request(code::SET_MESSAGE_REQUEST_MODE);
                self.create_group(address, &name).await
                    && admin.call(address, set.json_body(&body)).await.is_ok()
            }
            (ResourceKind::Topic, false) => {
                admin.delete_topic_in_broker(address, &name).await.is_ok()
            }
            (ResourceKind::ConsumerGroup, true) => self.create_group(address, &name).await,
            (ResourceKind::ConsumerGroup | ResourceKind::ConsumerOffset, false) => {
                let deleted = admin.delete_subscription_group(address, &name, true);
                deleted.await.is_ok()
            }
            (ResourceKind::ConsumerOffset, true) => {
                let source = consumer_group(target.group);
                let clone = admin.clone_group_offset(address, &source, &name, Some(TOPIC), true);
                clone.await.is_ok()
            }
            (ResourceKind::User, true) => self.create_user(address, &name).await,
            (ResourceKind::User, false) => admin.delete_user(address, &name).await.is_ok(),
        };
        tracing::info!(creates, has_succeeded, "{kind:?} {name} at {address}");

        let mut ledger = self.ledger.lock();
        if has_succeeded && !ledger.expectations.may_lose_state {
            ledger
                .group(target.group)
                .resources
                .insert((kind, name), creates);
        }
    }
}
