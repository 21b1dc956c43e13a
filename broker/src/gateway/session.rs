//! The session of a gRPC client. It registers the client in its groups as a remoting connection
//! does, so that `mqadmin` lists it and it is asked what became of its transactions, and it renews
//! the leases of a push consumer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::client::{ClientChannelInfo, ConnectionRegistrationItem, GrpcClientSession};
use broker_core::pop::AutoRenewedPopBatch;
use broker_core::pop::queue::PopAutoRenewConsumerId;
use broker_core::pop::record::PopLeaseRecordEncoder;
use broker_core::quota::ConnectionQuotaPermits;
use broker_core::state::MetadataAckLevel;
use bytes::Bytes;
use futures::channel::mpsc::Sender;
use grpc::message::{NotifyUnsubscribeLiteCommand, Status, TelemetryCommand, client_type};
use grpc::{GrpcCallContext, GrpcError, WeakGrpcConnection};
use md5::{Digest as _, Md5};
use protocol::body::{
    ConsumeFromWhere, ConsumeType, ConsumerData, HeartbeatData, MessageModel, ProducerData,
    SubscriptionData,
};
use protocol::message::{MessageRecordView, java_string_hash};
use protocol::namespace::Namespace;
use protocol::{LanguageCode, VERSION, request_code, version_number};
use remoting::Connection;
use runtime::sync::Mutex;

use super::delivery;
use crate::authorization::{
    AccessControlledRequest, AclResources, Authorized, Principal, joined, published,
};
use crate::forward::{GroupLinkPool, MasterConnectionsByBrokerName, PerClientMasterForwarder};
use crate::pop::consume_request::ConsumeAuthorizationRequest;
use crate::pop::{PopResult, ValidatedPopRequest, leases};
use crate::processor::client_manage;
use crate::request_error::RequestError;

/// How long a push consumer has a message before its lease is renewed, in ms.
pub(super) const LEASE_MS: i64 = 60_000;
/// A lease that ends within this time is renewed.
const RENEW_BEFORE_MS: i64 = 30_000;
/// After this time the message goes to another consumer, even if the client still handles it.
const RENEWED_FOR_MS: i64 = 3 * 3_600_000;
/// The messages of a client that has gone are free after this time.
const DISCONNECTED_LEASE_MS: i64 = 1_000;
/// Least time from a pop of a push consumer until the log names it as the holder, and half of the
/// longest. The response must have left by then: if the broker fails before, the next master would
/// renew the leases for hours, for a client that never got the messages. Most messages are
/// acknowledged sooner anyway.
const HOLDER_RECORD_DELAY: Duration = Duration::from_millis(50);
/// Interval of [`GrpcSession::tick`].
pub(super) const TICK: Duration = Duration::from_secs(5);
/// A session without a call for so many ticks ends, as an idle remoting connection does.
const MAX_IDLE_TICKS: u32 = 24;
/// The same if the client has neither its stream for commands nor its connection. A client that is
/// alive connects again within this time.
const MAX_DISCONNECTED_TICKS: u32 = 2;
/// Most topics for which one client is registered.
const MAX_TOPICS: usize = 10_000;
/// A shorter half message is queued for a client without a reservation.
const SMALL_CHECK_BYTES: usize = 1024;

/// Where commands for a client go.
pub(super) type TelemetrySender = Sender<Result<TelemetryCommand, GrpcError>>;

/// A topic that a client may consume, with the type and the text of its filter.
pub(super) type AuthorizedSubscription<'a> = (
    &'a Authorized<ConsumeAuthorizationRequest<'a>>,
    (&'a str, &'a str),
);

/// What a client does, as it has told or shown. The ledger has admitted all of it.
#[derive(Default)]
struct GrpcClientPubSubSettings {
    consumer_group: String,
    is_push_consumer: bool,
    /// It has said that it consumes lite topics.
    is_lite_consumer: bool,
    /// Type and text of the filter for each topic.
    filters_by_topic: BTreeMap<String, (String, String)>,
    publishing_topics: BTreeSet<String>,
}

impl GrpcClientPubSubSettings {
    fn filters(&self) -> impl Iterator<Item = (&str, (&str, &str))> {
        let all = self.filters_by_topic.iter();
        all.map(|(topic, (kind, text))| (topic.as_str(), (kind.as_str(), text.as_str())))
    }

    fn heartbeat(&self, client_id: &str) -> HeartbeatData {
        let consumer = || ConsumerData {
            consume_from_where: ConsumeFromWhere::ConsumeFromLastOffset,
            consume_type: if self.is_push_consumer {
                ConsumeType::ConsumePassively
            } else {
                ConsumeType::ConsumeActively
            },
            group_name: self.consumer_group.clone(),
            message_model: MessageModel::Clustering,
            subscription_data_set: self.filters().map(subscription).collect(),
            unit_mode: false,
        };
        // Each topic is a producer group. So any producer of the topic can be asked for a
        // transaction.
        let producer = |topic: &String| ProducerData {
            group_name: topic.clone(),
        };
        HeartbeatData {
            client_id: client_id.to_owned(),
            consumer_data_set: (!self.consumer_group.is_empty())
                .then(consumer)
                .into_iter()
                .collect(),
            producer_data_set: self.publishing_topics.iter().map(producer).collect(),
            ..HeartbeatData::default()
        }
    }
}

/// Whether the broker renews the leases of a client of this [`client_type`].
pub(super) fn is_push_consumer(kind: i32) -> bool {
    matches!(
        kind,
        client_type::PUSH_CONSUMER | client_type::LITE_PUSH_CONSUMER
    )
}

/// A client says that it belongs to this consumer group.
pub(super) struct ConsumerGroupAclRequest(pub(super) String);

impl AccessControlledRequest for ConsumerGroupAclRequest {
    fn code(&self) -> i32 {
        request_code::HEART_BEAT
    }

    fn resources(&self) -> AclResources<'_> {
        smallvec::smallvec![joined(&self.0)]
    }
}

/// The holder of a client's leases. The user is part of it, so that no other user can claim them
/// with the same client id. It is stored in the log, so this function must not change.
fn holder_of(user: &str, client_id: &str) -> PopAutoRenewConsumerId {
    let digest = Md5::new()
        .chain_update(user)
        .chain_update([0])
        .chain_update(client_id);
    let number = u128::from_be_bytes(digest.finalize().into()) as u64;
    PopAutoRenewConsumerId(NonZeroU64::new(number).unwrap_or(NonZeroU64::MIN))
}

/// Whether a client is still there.
#[derive(Default)]
struct GrpcClientLiveness {
    /// The connection of its last call.
    connection: WeakGrpcConnection,
    /// Ticks since then.
    idle_ticks: u32,
    /// Ticks in a row at which it had neither that connection nor a stream.
    disconnected_ticks: u32,
    telemetry_sender: Option<TelemetrySender>,
}

impl GrpcClientLiveness {
    /// Returns whether the client has gone.
    fn tick(&mut self) -> bool {
        let has_stream = self
            .telemetry_sender
            .as_ref()
            .is_some_and(|commands| !commands.is_closed());
        self.idle_ticks += 1;
        self.disconnected_ticks += 1;
        if has_stream || self.connection.is_open() {
            self.disconnected_ticks = 0;
        }
        self.idle_ticks > MAX_IDLE_TICKS || self.disconnected_ticks >= MAX_DISCONNECTED_TICKS
    }
}

pub(super) struct GrpcSession {
    broker: Arc<BrokerState>,
    /// Stands for a connection in the tables of clients and waiting pops.
    id: u64,
    /// In quotas, a client counts as one connection.
    pub(super) quota_permits: ConnectionQuotaPermits,
    client_id: Arc<str>,
    /// Of the call that has opened the session.
    principal: Principal,
    language: LanguageCode,
    client_version: i32,
    namespace: OnceLock<Namespace>,
    /// Cleared while `profile` is locked, so that nothing is registered afterwards.
    is_open: AtomicBool,
    /// Bytes of its sends that are not answered yet.
    pub(super) in_flight_bytes: AtomicUsize,
    /// Bytes of its sends that wait for a quota.
    pub(super) throttled_bytes: AtomicUsize,
    /// By topic. An entry is alive while a send uses it.
    throttle_queues: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
    pub(super) forwarder: Mutex<PerClientMasterForwarder>,
    /// `forwarder` may have a link. Otherwise a master need not lock it.
    pub(super) has_forwarded_to_master: AtomicBool,
    /// Keeps its changes of subscriptions in their order. Node's client does not wait for the
    /// first.
    pub(super) lite_subscription_lock: tokio::sync::Mutex<()>,
    /// For messages that belong to other broker groups.
    pub(super) other_master_connections: MasterConnectionsByBrokerName,
    /// Counts the receives that ask all groups, so that each is the first in turn.
    pub(super) receive_round_robin_counter: AtomicUsize,
    liveness: Mutex<GrpcClientLiveness>,
    pub_sub_settings: Mutex<GrpcClientPubSubSettings>,
    auto_renew_consumer_id: PopAutoRenewConsumerId,
    /// Batches that a push consumer has just got, oldest first. The log does not name their holder.
    batches_awaiting_first_renewal: Mutex<VecDeque<AutoRenewedPopBatch>>,
    /// The other batches that it handles.
    auto_renewed_batches: Mutex<Vec<AutoRenewedPopBatch>>,
}

impl GrpcClientSession for GrpcSession {
    fn check_transaction(&self, record: &[u8]) -> bool {
        let may_see = |half: MessageRecordView<'_>| {
            let code = request_code::END_TRANSACTION;
            self.principal.may(code, published(&half.topic_str()))
        };
        if !MessageRecordView::parse(record).is_ok_and(may_see) {
            return false;
        }
        let stored = Bytes::copy_from_slice(record);
        let command = delivery::transaction_check_command(&stored, self.namespace.get());
        let command = command.and_then(|command| self.count_check(command, record.len()));
        match (command, &mut self.liveness.lock().telemetry_sender) {
            // If the client has gone or is busy, the broker asks again in the next round.
            (Some(command), Some(commands)) => commands.try_send(Ok(command)).is_ok(),
            _ => false,
        }
    }

    fn notify_unsubscribe_lite(&self, lite_topic: String) {
        let command = TelemetryCommand {
            status: Some(Status::ok()),
            notify_unsubscribe_lite_command: Some(NotifyUnsubscribeLiteCommand { lite_topic }),
            ..TelemetryCommand::default()
        };
        if let Some(commands) = &mut self.liveness.lock().telemetry_sender {
            // If the client has gone or is busy, it is told after its next complete set.
            let _ = commands.try_send(Ok(command));
        }
    }

    fn close(&self) {
        let profile = self.pub_sub_settings.lock();
        let was_open = self.is_open.swap(false, Ordering::AcqRel);
        drop(profile);
        if was_open {
            client_manage::connection_closed(&self.broker, self.id);
            self.quota_permits.release();
            self.forwarder.lock().close();
            self.liveness.lock().telemetry_sender = None;
        }
    }
}

impl GrpcSession {
    pub(super) fn open(
        broker: &Arc<BrokerState>,
        call: &GrpcCallContext,
        principal: &Principal,
        group_links: &Arc<GroupLinkPool>,
    ) -> Self {
        broker.node.connection_opened();
        Self {
            broker: Arc::clone(broker),
            id: Connection::next_id(),
            quota_permits: ConnectionQuotaPermits::default(),
            client_id: call.client_id().into(),
            principal: principal.clone(),
            language: LanguageCode::from_name(call.language()),
            client_version: version_number(call.version()).unwrap_or(VERSION),
            namespace: OnceLock::new(),
            is_open: AtomicBool::new(true),
            in_flight_bytes: AtomicUsize::new(0),
            forwarder: Mutex::default(),
            has_forwarded_to_master: AtomicBool::new(false),
            throttled_bytes: AtomicUsize::new(0),
            throttle_queues: Mutex::default(),
            lite_subscription_lock: tokio::sync::Mutex::default(),
            other_master_connections: MasterConnectionsByBrokerName::for_client(group_links),
            receive_round_robin_counter: AtomicUsize::new(0),
            liveness: Mutex::default(),
            pub_sub_settings: Mutex::default(),
            auto_renew_consumer_id: holder_of(call.access_key(), call.client_id()),
            batches_awaiting_first_renewal: Mutex::default(),
            auto_renewed_batches: Mutex::default(),
        }
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    pub(super) fn principal(&self) -> &Principal {
        &self.principal
    }

    /// From now on, commands name topics without this namespace. The first call counts.
    pub(super) fn set_namespace(&self, namespace: &Namespace) {
        self.namespace.get_or_init(|| namespace.clone());
    }

    pub(super) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    /// Notes that the client has made this call.
    pub(super) fn touch(&self, call: &GrpcCallContext) {
        let mut presence = self.liveness.lock();
        (presence.idle_ticks, presence.disconnected_ticks) = (0, 0);
        call.note_connection(&mut presence.connection);
    }

    /// Closes the session if the client has gone, and renews or ends its leases.
    pub(super) fn tick(&self) {
        let has_gone = self.liveness.lock().tick();
        if has_gone {
            self.close();
        }
        self.renew();
    }

    /// From now on, commands go to this stream.
    pub(super) fn attach(&self, commands: TelemetrySender) {
        self.liveness.lock().telemetry_sender = Some(commands);
    }

    /// The stream has ended.
    pub(super) fn detach(&self, commands: &TelemetrySender) {
        let current = &mut self.liveness.lock().telemetry_sender;
        current.take_if(|current| current.same_receiver(commands));
    }

    /// Counts a check with a record of so many bytes until the client takes it. That may take long,
    /// so it gets only spare memory; `None` if there is none.
    fn count_check(
        &self,
        mut command: TelemetryCommand,
        stored: usize,
    ) -> Option<TelemetryCommand> {
        let check = command.recover_orphaned_transaction_command.as_mut()?;
        let body = &mut check.message.as_mut()?.body;
        let pool = &self.broker.node.memory.responses;
        let bytes = stored.max(body.len());
        if bytes > SMALL_CHECK_BYTES {
            // One that is larger than the spare memory must get its turn, too.
            let mut memory = pool.try_reserve_spare(bytes.min(pool.limit() / 4))?;
            memory.resize(bytes);
            *body = memory.attach(std::mem::take(body));
        }
        Some(command)
    }

    /// The fair lock that keeps sends to this topic in order. `None` if they have no quota, and
    /// none waits.
    pub(super) fn throttle_queue(
        &self,
        principal: &Principal,
        topic: &str,
    ) -> Option<Arc<tokio::sync::Mutex<()>>> {
        let mut queues = self.throttle_queues.lock();
        if let Some(queue) = queues.get(topic).and_then(Weak::upgrade) {
            return Some(queue);
        }
        let topics = self.broker.metadata.topics.table();
        let has_topic_quota = || {
            topics
                .get(topic)
                .is_some_and(|t| !t.quotas(None).is_empty())
        };
        (principal.quota().is_some() || has_topic_quota()).then(|| {
            let queue = Arc::default();
            queues.retain(|_, queue| queue.strong_count() > 0);
            queues.insert(topic.to_owned(), Arc::downgrade(&queue));
            queue
        })
    }

    /// Notes that the client sends to a topic, if it may and there is room. Returns whether that is
    /// new.
    pub(super) fn add_publication(&self, principal: &Principal, topic: &str) -> bool {
        let publishes = &mut self.pub_sub_settings.lock().publishing_topics;
        !publishes.contains(topic)
            && publishes.len() < MAX_TOPICS
            && principal.may(request_code::SEND_MESSAGE_V2, published(topic))
            && self.is_open()
            && self.broker.clients.registration_memory.admit(
                self.id,
                ConnectionRegistrationItem::Producer(topic.to_owned()),
            )
            && publishes.insert(topic.to_owned())
    }

    /// Notes that the client consumes a topic. Returns whether that is new.
    pub(super) fn add_subscription(
        &self,
        subscription: AuthorizedSubscription<'_>,
        is_push: bool,
    ) -> Result<bool, RequestError> {
        let (subject, (kind, expression)) = subscription;
        let mut profile = self.pub_sub_settings.lock();
        let known = profile.filters_by_topic.get(&*subject.topic);
        let is_known = known.is_some_and(|(k, e)| k == kind && e == expression);
        let is_full = known.is_none() && profile.filters_by_topic.len() >= MAX_TOPICS;
        if is_full || is_known && profile.consumer_group == *subject.group {
            return Ok(false);
        }
        self.admit(&mut profile, &subject.group, is_push, &[subscription])?;
        Ok(true)
    }

    /// Notes that the client belongs to a group, and that it consumes these topics.
    pub(super) fn join_group(
        &self,
        group: &Authorized<ConsumerGroupAclRequest>,
        kind: i32,
        subscriptions: &[AuthorizedSubscription<'_>],
    ) -> Result<(), RequestError> {
        let mut profile = self.pub_sub_settings.lock();
        self.admit(
            &mut profile,
            &group.0,
            is_push_consumer(kind),
            subscriptions,
        )?;
        profile.is_lite_consumer |= matches!(
            kind,
            client_type::LITE_PUSH_CONSUMER | client_type::LITE_SIMPLE_CONSUMER
        );
        Ok(())
    }

    /// Sets the group and adds subscriptions. Fails and changes nothing if the ledger has no room.
    fn admit(
        &self,
        profile: &mut GrpcClientPubSubSettings,
        group: &str,
        is_push: bool,
        added: &[AuthorizedSubscription<'_>],
    ) -> Result<(), RequestError> {
        if !self.is_open() {
            return Ok(());
        }
        let mut all: BTreeMap<_, _> = profile.filters().collect();
        let mut changed = Vec::new();
        for (subject, filter) in added {
            let topic = &*subject.topic;
            let has_room = all.len() < MAX_TOPICS || all.contains_key(topic);
            if has_room && all.insert(topic, *filter) != Some(*filter) {
                changed.push((topic, *filter));
            }
        }
        let ledger = &self.broker.clients.registration_memory;
        if !ledger.admit_session(self.id, group, all.into_iter().map(subscription)) {
            return Err(client_manage::no_room());
        }
        for (topic, (kind, expression)) in changed {
            let filter = (kind.to_owned(), expression.to_owned());
            profile.filters_by_topic.insert(topic.to_owned(), filter);
        }
        (profile.consumer_group, profile.is_push_consumer) = (group.to_owned(), is_push);
        Ok(())
    }

    pub(super) fn is_lite_consumer(&self) -> bool {
        self.pub_sub_settings.lock().is_lite_consumer
    }

    /// The client has said that it stops. Elsewhere than on a master, its subscriptions expire.
    pub(super) fn end_lite_subscriptions(&self) {
        let profile = self.pub_sub_settings.lock();
        if profile.is_lite_consumer && self.broker.node.is_master() {
            let own = (&*profile.consumer_group, &*self.client_id);
            self.broker
                .lite_subscriptions
                .remove_clients(|key, _| (key.group, key.client_id) == own);
        }
    }

    pub(super) fn is_simple_consumer(&self) -> bool {
        let profile = self.pub_sub_settings.lock();
        !profile.is_push_consumer && !profile.consumer_group.is_empty()
    }

    /// Registers the client, and waits until the name servers know the retry topic of its group.
    pub(super) async fn heartbeat(
        self: &Arc<Self>,
        principal: &Principal,
    ) -> Result<(), RequestError> {
        self.register(principal)?;
        if !self.broker.is_metadata_published() {
            // The next heartbeat creates again what was lost.
            let _ = self
                .broker
                .publish_metadata(MetadataAckLevel::Appended)
                .await;
        }
        Ok(())
    }

    /// Registers the client, as remoting clients do every 30 s.
    pub(super) fn register(self: &Arc<Self>, principal: &Principal) -> Result<(), RequestError> {
        let profile = self.pub_sub_settings.lock();
        let heartbeat = principal.authorize(profile.heartbeat(&self.client_id))?;
        if self.is_open() {
            let info = ClientChannelInfo {
                connection_id: self.id,
                user: principal.user().map(Arc::from),
                peer: principal.address(),
                client_id: Arc::clone(&self.client_id),
                language: self.language,
                version: self.client_version,
                last_heartbeat_at: self.broker.node.clock.monotonic(),
            };
            let session: Weak<Self> = Arc::downgrade(self);
            self.broker
                .clients
                .connections
                .insert_session(self.id, session);
            client_manage::register(&self.broker, &heartbeat, &info)?;
            self.forwarder.lock().renew(&self.broker, self);
        }
        Ok(())
    }

    /// Notes that a push consumer got messages, and calls [`Self::record_holder`] for them after
    /// [`HOLDER_RECORD_DELAY`]. One task does that for as long as there are new batches.
    pub(super) fn track_leases(self: &Arc<Self>, job: &ValidatedPopRequest, popped: &PopResult) {
        let mut unrecorded = self.batches_awaiting_first_renewal.lock();
        let has_task = !unrecorded.is_empty();
        unrecorded.extend(popped.batches.iter().map(|part| AutoRenewedPopBatch {
            group: job.group.clone(),
            topic: part.leased_topic(job).into(),
            queue: part.queue,
            batch: part.batch,
            invisible_until_ms: part.batch.pop_time.saturating_add(LEASE_MS),
        }));
        if has_task {
            return;
        }
        let session = Arc::clone(self);
        let mut count = unrecorded.len();
        drop(unrecorded);
        runtime::task::spawn(async move {
            while count > 0 {
                tokio::time::sleep(HOLDER_RECORD_DELAY).await;
                count = session.record_holder(count);
            }
        });
    }

    /// Stores that the client holds the oldest `count` of its new batches, unless they are
    /// acknowledged. From now on their leases are renewed, also by another master. Returns how many
    /// batches are left to record.
    pub(super) fn record_holder(&self, count: usize) -> usize {
        let broker = &*self.broker;
        if !self.is_open() {
            return 0;
        }
        let mut writer = PopLeaseRecordEncoder::default();
        let mut unrecorded = self.batches_awaiting_first_renewal.lock();
        let count = count.min(unrecorded.len());
        for held in unrecorded.drain(..count) {
            let place = (held.queue, held.batch);
            let holder = Some(self.auto_renew_consumer_id);
            if leases::renew(
                broker,
                &held.group,
                &held.topic,
                place,
                LEASE_MS,
                holder,
                &mut writer,
            ) {
                self.auto_renewed_batches.lock().push(held);
            }
        }
        let left = unrecorded.len();
        drop(unrecorded);
        self.store(&mut writer);
        left
    }

    /// Renews the leases of messages that the client still handles. If it has gone, they end soon.
    pub(super) fn renew(&self) {
        let broker = &*self.broker;
        let now = broker.node.clock.now_ms();
        let is_open = self.is_open();
        let mut writer = PopLeaseRecordEncoder::default();
        let mut added = broker.pop_leases.claim(self.auto_renew_consumer_id);
        if !is_open {
            added.extend(self.batches_awaiting_first_renewal.lock().drain(..));
        }
        let mut batches = self.auto_renewed_batches.lock();
        if !added.is_empty() {
            // The session has some of them already if this broker was the master before.
            batches.append(&mut added);
            batches.sort_unstable();
            batches.dedup_by(|a, b| {
                (&a.group, &a.topic, a.queue, a.batch) == (&b.group, &b.topic, b.queue, b.batch)
            });
        }
        batches.retain_mut(|held| {
            if is_open && held.invisible_until_ms > now + RENEW_BEFORE_MS {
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
            held.invisible_until_ms = now + time;
            let place = (held.queue, held.batch);
            let holder = is_open.then_some(self.auto_renew_consumer_id);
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
        self.store(&mut writer);
    }

    fn store(&self, writer: &mut PopLeaseRecordEncoder) {
        let broker = &*self.broker;
        match leases::store(broker, writer) {
            Ok(Some(_)) => broker.store.drive(),
            Ok(None) => {}
            Err(error) => {
                tracing::debug!(client = &*self.client_id, %error, "the leases of a consumer were not renewed");
            }
        }
    }
}

fn subscription((topic, (kind, expression)): (&str, (&str, &str))) -> SubscriptionData {
    let is_tags = kind == "TAG" && expression != "*";
    let tags: BTreeSet<String> = expression
        .split("||")
        .map(str::trim)
        .filter(|tag| is_tags && !tag.is_empty())
        .map(str::to_owned)
        .collect();
    SubscriptionData {
        code_set: tags.iter().map(|tag| java_string_hash(tag)).collect(),
        expression_type: kind.to_owned(),
        sub_string: expression.to_owned(),
        tags_set: tags,
        topic: topic.to_owned(),
        ..SubscriptionData::default()
    }
}
