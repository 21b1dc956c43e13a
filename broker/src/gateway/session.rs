//! The session of a gRPC client: a remoting connection inside this process. So the broker treats
//! the client like any other: its requests pass the same checks, `mqadmin` lists it, and it is
//! asked what became of its transactions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::pop::queue::{PopBatchId, PopLeaseHolder};
use broker_core::pop::record::PopLeaseRecordWriter;
use broker_core::pop::{HeldPopBatch, PopQueueId};
use futures::channel::mpsc::Sender;
use grpc::message::{Status, TelemetryCommand, client_type};
use grpc::{GrpcCallContext, GrpcError, code};
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use protocol::body::{
    ConsumeFromWhere, ConsumeType, ConsumerData, HeartbeatData, MessageModel, ProducerData,
    SubscriptionData,
};
use protocol::message::java_string_hash;
use protocol::{
    LanguageCode, RemotingCommand, VERSION, request_code, response_code, version_number,
};
use remoting::InvokeError;
use remoting::in_process::InProcessClient;
use remoting::signature::ACCESS_KEY;

use super::messages;
use crate::messaging::{group_commit, leases};
use crate::processor::RequestDispatcher;

/// How long a push consumer has a message before its lease is renewed, in ms.
pub(super) const LEASE_MS: i64 = 60_000;
/// A lease that ends within this time is renewed.
const RENEW_BEFORE_MS: i64 = 30_000;
/// After this time the message goes to another consumer, even if the client still handles it.
const RENEWED_FOR_MS: i64 = 3 * 3_600_000;
/// The messages of a client that has gone are free after this time.
pub(super) const DISCONNECTED_LEASE_MS: i64 = 1_000;
/// Limit for a heartbeat.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);

/// Where commands for a client go.
pub(super) type TelemetrySender = Sender<Result<TelemetryCommand, GrpcError>>;

/// Receives what the broker asks the client.
#[derive(Default)]
struct TelemetryRequestForwarder(Mutex<Option<TelemetrySender>>);

impl TelemetryRequestForwarder {
    fn asked(&self, request: &RemotingCommand) -> Option<RemotingCommand> {
        if request.code != request_code::CHECK_TRANSACTION_STATE {
            let remark = "clients that speak gRPC do not report this";
            let response =
                RemotingCommand::error(response_code::REQUEST_CODE_NOT_SUPPORTED, remark);
            return Some(response.reply_to(request));
        }
        if let Some(question) = messages::transaction_check_command(request)
            && let Some(commands) = &mut *self.0.lock()
        {
            // If the client has gone or is busy, the broker asks again in the next round.
            let _ = commands.try_send(Ok(question));
        }
        None
    }
}

/// What a client does, as it has told or shown.
#[derive(Default)]
struct GrpcClientProfile {
    group: String,
    is_push: bool,
    /// Type and text of the filter for each topic.
    subscriptions: BTreeMap<String, (String, String)>,
    publishes: BTreeSet<String>,
}

/// The holder of a client's leases. The user is part of it, so that no other user can claim them
/// with the same client id. It is stored in the log, so this function must not change.
fn holder_of(user: &str, client_id: &str) -> PopLeaseHolder {
    let digest = Md5::new()
        .chain_update(user)
        .chain_update([0])
        .chain_update(client_id);
    let number = u128::from_be_bytes(digest.finalize().into()) as u64;
    PopLeaseHolder(NonZeroU64::new(number).unwrap_or(NonZeroU64::MIN))
}

pub(super) struct GrpcSession {
    client_id: String,
    /// Its account, or empty.
    user: String,
    language: LanguageCode,
    version: i32,
    connection: InProcessClient<RequestDispatcher>,
    inbox: Arc<TelemetryRequestForwarder>,
    profile: Mutex<GrpcClientProfile>,
    holder: PopLeaseHolder,
    /// Batches that a push consumer has just got, oldest first. The log does not name their holder.
    unrecorded: Mutex<VecDeque<HeldPopBatch>>,
    /// The other batches that it handles.
    held: Mutex<Vec<HeldPopBatch>>,
}

impl GrpcSession {
    pub(super) fn open(
        door: &Arc<RequestDispatcher>,
        from: &GrpcCallContext,
        local: SocketAddr,
    ) -> Self {
        let inbox = Arc::new(TelemetryRequestForwarder::default());
        let asked = Arc::clone(&inbox);
        let connection =
            InProcessClient::connect(Arc::clone(door), from.peer, local, move |request| {
                asked.asked(request)
            });
        Self {
            client_id: from.client_id.clone(),
            user: from.signed.access_key.clone(),
            language: LanguageCode::from_name(&from.language),
            version: version_number(&from.version).unwrap_or(VERSION),
            connection,
            inbox,
            profile: Mutex::default(),
            holder: holder_of(&from.signed.access_key, &from.client_id),
            unrecorded: Mutex::default(),
            held: Mutex::default(),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.connection.is_open()
    }

    /// Whether this is the session of the client that sends this request.
    pub(super) fn belongs_to(&self, from: &GrpcCallContext) -> bool {
        self.is_open() && self.user == from.signed.access_key
    }

    /// Closes the session if the client has not been heard for long. Returns whether it is still
    /// open.
    pub(super) fn check_idle(&self) -> bool {
        self.connection.check_liveness()
    }

    pub(super) fn close(&self) {
        self.connection.close();
        self.inbox.0.lock().take();
    }

    /// From now on, commands go to this stream.
    pub(super) fn attach(&self, commands: TelemetrySender) {
        *self.inbox.0.lock() = Some(commands);
    }

    /// The stream has ended.
    pub(super) fn detach(&self, commands: &TelemetrySender) {
        let mut current = self.inbox.0.lock();
        if current
            .as_ref()
            .is_some_and(|current| current.same_receiver(commands))
        {
            *current = None;
        }
    }

    /// Sends a request to the broker. A response with an error code is an error.
    pub(super) async fn invoke(
        &self,
        command: RemotingCommand,
        patience: Duration,
    ) -> Result<RemotingCommand, Status> {
        let mut command = RemotingCommand {
            language: self.language,
            ..command
        };
        if !self.user.is_empty() {
            command = command.with_ext(ACCESS_KEY, &*self.user);
        }
        let response = async {
            let asked = self.connection.send_request(command)?;
            group_commit::finish().await;
            asked.response(patience).await
        };
        match response.await {
            Ok(response) if response.is_success() => Ok(response),
            Ok(response) => Err(messages::status(response.code, response.remark.as_deref())),
            Err(InvokeError::Timeout(..)) => Err(Status::new(
                code::INTERNAL_SERVER_ERROR,
                "the broker did not answer in time",
            )),
            Err(error) => Err(Status::new(code::INTERNAL_SERVER_ERROR, error.to_string())),
        }
    }

    /// Notes that the client sends to a topic. Returns whether that is new.
    pub(super) fn add_publication(&self, topic: &str) -> bool {
        let mut profile = self.profile.lock();
        !profile.publishes.contains(topic) && profile.publishes.insert(topic.to_owned())
    }

    /// Notes that the client consumes a topic. Returns whether that is new.
    pub(super) fn add_subscription(
        &self,
        group: &str,
        topic: &str,
        (kind, expression): (&str, &str),
        is_push: bool,
    ) -> bool {
        let mut profile = self.profile.lock();
        let known = profile.subscriptions.get(topic);
        let is_known = known.is_some_and(|(k, e)| k == kind && e == expression);
        if is_known && profile.group == group {
            return false;
        }
        if profile.group != group {
            group.clone_into(&mut profile.group);
        }
        profile.is_push = is_push;
        let filter = (kind.to_owned(), expression.to_owned());
        profile.subscriptions.insert(topic.to_owned(), filter);
        true
    }

    /// Notes that the client belongs to a group, before it consumes anything.
    pub(super) fn join_group(&self, group: &str, kind: i32) {
        let mut profile = self.profile.lock();
        group.clone_into(&mut profile.group);
        profile.is_push = kind == client_type::PUSH_CONSUMER;
    }

    pub(super) fn is_simple_consumer(&self) -> bool {
        let profile = self.profile.lock();
        !profile.is_push && !profile.group.is_empty()
    }

    /// Registers the client, as remoting clients do every 30 s.
    pub(super) async fn heartbeat(&self) -> Result<(), Status> {
        let data = self.registration();
        let heartbeat = RemotingCommand {
            version: self.version,
            ..RemotingCommand::request(request_code::HEART_BEAT).json_body(&data)
        };
        self.invoke(heartbeat, HEARTBEAT_TIMEOUT).await.map(|_| ())
    }

    fn registration(&self) -> HeartbeatData {
        let profile = self.profile.lock();
        let consumer = || ConsumerData {
            consume_from_where: ConsumeFromWhere::ConsumeFromLastOffset,
            consume_type: if profile.is_push {
                ConsumeType::ConsumePassively
            } else {
                ConsumeType::ConsumeActively
            },
            group_name: profile.group.clone(),
            message_model: MessageModel::Clustering,
            subscription_data_set: profile.subscriptions.iter().map(subscription).collect(),
            unit_mode: false,
        };
        // Each topic is a producer group. So any producer of the topic can be asked for a
        // transaction.
        let producer = |topic: &String| ProducerData {
            group_name: topic.clone(),
        };
        HeartbeatData {
            client_id: self.client_id.clone(),
            consumer_data_set: if profile.group.is_empty() {
                Vec::new()
            } else {
                vec![consumer()]
            },
            producer_data_set: profile.publishes.iter().map(producer).collect(),
            ..HeartbeatData::default()
        }
    }

    /// Notes that a push consumer got messages. [`Self::record_holder`] must follow.
    pub(super) fn track_leases(
        &self,
        group: &str,
        topic: &str,
        queue: PopQueueId,
        batch: PopBatchId,
    ) {
        self.unrecorded.lock().push_back(HeldPopBatch {
            group: group.into(),
            topic: topic.into(),
            queue,
            batch,
            until: batch.pop_time.saturating_add(LEASE_MS),
        });
    }

    /// Stores that the client holds the oldest `count` of its new batches, unless they are
    /// acknowledged. From now on their leases are renewed, also by another master.
    pub(super) fn record_holder(&self, broker: &BrokerState, count: usize) {
        if !self.is_open() {
            return;
        }
        let mut writer = PopLeaseRecordWriter::default();
        let mut unrecorded = self.unrecorded.lock();
        let count = count.min(unrecorded.len());
        for held in unrecorded.drain(..count) {
            let (place, holder) = ((held.queue, held.batch), Some(self.holder));
            if leases::renew(
                broker,
                &held.group,
                &held.topic,
                place,
                LEASE_MS,
                holder,
                &mut writer,
            ) {
                self.held.lock().push(held);
            }
        }
        drop(unrecorded);
        self.store(broker, &mut writer);
    }

    /// Renews the leases of messages that the client still handles. If it has gone, they end soon.
    pub(super) fn renew(&self, broker: &BrokerState) {
        let now = broker.node.clock.now_ms();
        let is_open = self.is_open();
        let mut writer = PopLeaseRecordWriter::default();
        let mut added = broker.leases.claim(self.holder);
        if !is_open {
            added.extend(self.unrecorded.lock().drain(..));
        }
        let mut batches = self.held.lock();
        if !added.is_empty() {
            // The session has some of them already if this broker was the master before.
            batches.append(&mut added);
            batches.sort_unstable();
            batches.dedup_by(|a, b| {
                (&a.group, &a.topic, a.queue, a.batch) == (&b.group, &b.topic, b.queue, b.batch)
            });
        }
        batches.retain_mut(|held| {
            if is_open && held.until > now + RENEW_BEFORE_MS {
                return true;
            }
            if is_open && now - held.batch.pop_time > RENEWED_FOR_MS {
                return false;
            }
            let time = if is_open {
                LEASE_MS
            } else {
                DISCONNECTED_LEASE_MS
            };
            held.until = now + time;
            let (place, holder) = ((held.queue, held.batch), is_open.then_some(self.holder));
            leases::renew(
                broker,
                &held.group,
                &held.topic,
                place,
                time,
                holder,
                &mut writer,
            ) && is_open
        });
        drop(batches);
        self.store(broker, &mut writer);
    }

    fn store(&self, broker: &BrokerState, writer: &mut PopLeaseRecordWriter) {
        match leases::store(broker, writer) {
            Ok(Some(_)) => broker.store.drive(),
            Ok(None) => {}
            Err(error) => {
                tracing::debug!(client = self.client_id, %error, "the leases of a consumer were not renewed");
            }
        }
    }
}

fn subscription((topic, (kind, expression)): (&String, &(String, String))) -> SubscriptionData {
    let is_tags = kind == "TAG" && expression != "*";
    let tags: BTreeSet<String> = expression
        .split("||")
        .map(str::trim)
        .filter(|tag| is_tags && !tag.is_empty())
        .map(str::to_owned)
        .collect();
    SubscriptionData {
        code_set: tags.iter().map(|tag| java_string_hash(tag)).collect(),
        expression_type: kind.clone(),
        sub_string: expression.clone(),
        tags_set: tags,
        topic: topic.clone(),
        ..SubscriptionData::default()
    }
}
