//! The session of a gRPC client. The session registers the client in its producer and consumer
//! groups, as a remoting connection does. That lets `mqadmin` list the client, and lets the broker
//! send it transaction checks. The session also renews the leases of a push consumer.
//!
//! A gRPC heartbeat is tiny, but it registers all topics that the session has accumulated. A
//! session with many topics or long filters is therefore registered on another thread.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Waker};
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
use memory::{MemoryBudget, MemoryPool, MemoryReservation};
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
    AccessControlledRequest, AclResources, Authorized, Principal, group_resource, publish_resource,
};
use crate::blocking::run_on;
use crate::forward::{ClientForwarder, GroupLinkPool, GroupLinks};
use crate::pop::consume_request::ConsumeAuthorizationRequest;
use crate::pop::{PopResult, ValidatedPopRequest, leases};
use crate::processor::client_manage;
use crate::request_error::RequestError;

/// The duration of a push consumer's lease and of each renewal, in ms.
pub(super) const LEASE_MS: i64 = 60_000;
/// A lease that expires within this time is renewed.
const RENEW_BEFORE_MS: i64 = 30_000;
/// The maximum total time for which a message's lease is renewed. Afterwards the message is
/// redelivered, even if the client is still processing it.
const RENEWED_FOR_MS: i64 = 3 * 3_600_000;
/// The leases of a client that has disconnected expire after this time.
const DISCONNECTED_LEASE_MS: i64 = 1_000;
/// After a push consumer pops a batch, the broker waits this long before it logs that consumer as
/// the holder of the batch's leases. The actual wait is between one and two times this delay.
///
/// The delay gives the broker time to respond to the pop before it logs the holder. Otherwise the
/// broker could log the holder and then fail without responding. The next master would then renew
/// the leases for hours, although the client never got the messages. The delay also saves writes:
/// most messages are acknowledged within the delay, so their holder is never logged.
const HOLDER_RECORD_DELAY: Duration = Duration::from_millis(50);
/// Interval of [`GrpcSession::tick`].
pub(super) const TICK: Duration = Duration::from_secs(5);
/// A session is closed if its client makes no call for this many ticks. An idle remoting connection
/// is closed in the same way.
const MAX_IDLE_TICKS: u32 = 24;
/// A session is closed after this many ticks with neither a telemetry stream nor a connection. A
/// live client reconnects within this time.
const MAX_DISCONNECTED_TICKS: u32 = 2;
/// The maximum number of topics for which one client can be registered.
pub(super) const MAX_TOPICS: usize = 10_000;
/// The maximum number of tags that are recorded for a subscription. An expression with more tags
/// exceeds the length limit for filters, so it cannot be used to receive messages anyway.
const MAX_TAGS: usize = broker_core::filter::MAX_TAG_EXPRESSION_BYTES / "a||".len() + 1;
/// A transaction check up to this size is queued for a client without a memory reservation.
const SMALL_CHECK_BYTES: usize = 1024;
/// A session is registered on the event loop only if its topics and filters have at most this size.
const INLINE_REGISTRATION_BYTES: usize = 16 << 10;
/// The number of bytes that each topic counts toward [`INLINE_REGISTRATION_BYTES`], in addition to
/// the length of its filter.
const TOPIC_REGISTRATION_BYTES: usize = 128;

/// Sends commands to a client's telemetry stream.
pub(super) type TelemetrySender = Sender<Result<TelemetryCommand, GrpcError>>;

/// A topic that a client is authorized to consume, together with the type and the expression of the
/// client's filter for that topic.
pub(super) type AuthorizedSubscription<'a> = (
    &'a Authorized<ConsumeAuthorizationRequest<'a>>,
    (&'a str, &'a str),
);

/// A consumer group that a client is authorized to join, and subscriptions to add to those that the
/// client already has.
pub(super) struct GroupMembership {
    group: String,
    is_push_consumer: bool,
    is_lite_consumer: bool,
    /// Each topic, with the type and the text of its filter.
    filters: Vec<(String, (String, String))>,
}

impl GroupMembership {
    /// The membership that a client has reported in its settings or in a heartbeat. `kind` is the
    /// client's [`client_type`].
    pub(super) fn reported(
        group: &Authorized<ConsumerGroupAclRequest>,
        kind: i32,
        subscriptions: &[AuthorizedSubscription<'_>],
    ) -> Self {
        Self {
            group: group.0.clone(),
            is_push_consumer: is_push_consumer(kind),
            is_lite_consumer: matches!(
                kind,
                client_type::LITE_PUSH_CONSUMER | client_type::LITE_SIMPLE_CONSUMER
            ),
            filters: subscriptions.iter().map(owned_filter).collect(),
        }
    }
}

fn owned_filter(
    (request, (kind, expression)): &AuthorizedSubscription<'_>,
) -> (String, (String, String)) {
    let filter = ((*kind).to_owned(), (*expression).to_owned());
    (request.topic.to_string(), filter)
}

/// The topics that a client publishes to and consumes, as learned from its settings and its calls.
/// The memory for this data is charged to the broker's registration memory.
#[derive(Clone, Default)]
struct PubSubSettings {
    consumer_group: String,
    is_push_consumer: bool,
    /// Whether the client has declared itself a consumer of lite topics.
    is_lite_consumer: bool,
    /// Type and text of the filter for each topic.
    filters_by_topic: BTreeMap<String, (String, String)>,
    publishing_topics: BTreeSet<String>,
}

impl PubSubSettings {
    /// Frees the topics of a closed session. They no longer count as registrations, but a job that
    /// waits for a thread may keep the session for a long time.
    fn forget_topics(&mut self) {
        self.filters_by_topic.clear();
        self.publishing_topics.clear();
    }

    fn filters(&self) -> impl Iterator<Item = (&str, (&str, &str))> {
        let entries = self.filters_by_topic.iter();
        entries.map(|(topic, (kind, text))| (topic.as_str(), (kind.as_str(), text.as_str())))
    }

    /// Whether these settings can be registered on the event loop after `membership` has been added
    /// to them. Examines only as many topics as it needs to decide.
    fn is_small(&self, membership: Option<&GroupMembership>) -> bool {
        let new_filters = membership.iter().flat_map(|membership| &membership.filters);
        let filter_sizes = new_filters
            .map(|(_, filter)| filter)
            .chain(self.filters_by_topic.values())
            .map(|(_, text)| TOPIC_REGISTRATION_BYTES + text.len());

        let mut total_bytes = self.publishing_topics.len() * TOPIC_REGISTRATION_BYTES;
        for bytes in filter_sizes {
            if total_bytes > INLINE_REGISTRATION_BYTES {
                break;
            }
            total_bytes += bytes;
        }
        total_bytes <= INLINE_REGISTRATION_BYTES
    }

    /// Adds `membership`. Once there are [`MAX_TOPICS`] topics, further topics are ignored.
    fn add_membership(&mut self, membership: GroupMembership) {
        self.consumer_group = membership.group;
        self.is_push_consumer = membership.is_push_consumer;
        self.is_lite_consumer |= membership.is_lite_consumer;

        let filters = &mut self.filters_by_topic;
        for (topic, filter) in membership.filters {
            if filters.len() < MAX_TOPICS || filters.contains_key(&topic) {
                filters.insert(topic, filter);
            }
        }
    }

    /// The heartbeat that a remoting client with these settings would send.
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

        // gRPC producers have no producer group, so the topic's name serves as the group. Any
        // producer of the topic can then answer a transaction check.
        let producer = |topic: &String| ProducerData {
            group_name: topic.clone(),
        };

        let is_consumer = !self.consumer_group.is_empty();
        HeartbeatData {
            client_id: client_id.to_owned(),
            consumer_data_set: is_consumer.then(consumer).into_iter().collect(),
            producer_data_set: self.publishing_topics.iter().map(producer).collect(),
            ..HeartbeatData::default()
        }
    }
}

/// Whether the [`client_type`] `kind` is a push consumer, of ordinary topics or of lite topics.
pub(super) fn is_push_consumer(kind: i32) -> bool {
    matches!(
        kind,
        client_type::PUSH_CONSUMER | client_type::LITE_PUSH_CONSUMER
    )
}

/// A request for permission to join the named consumer group.
pub(super) struct ConsumerGroupAclRequest(pub(super) String);

impl AccessControlledRequest for ConsumerGroupAclRequest {
    fn code(&self) -> i32 {
        request_code::HEART_BEAT
    }

    fn resources(&self) -> AclResources<'_> {
        smallvec::SmallVec::inline([group_resource(&self.0)])
    }
}

/// Returns the id under which a client holds leases. The id is derived from the user as well as the
/// client id, so that another user cannot claim the leases by using the same client id. The id is
/// stored in the log, so this function must not change.
fn holder_of(user: &str, client_id: &str) -> PopAutoRenewConsumerId {
    let digest = Md5::new()
        .chain_update(user)
        .chain_update([0])
        .chain_update(client_id);
    let number = u128::from_be_bytes(digest.finalize().into()) as u64;
    PopAutoRenewConsumerId(NonZeroU64::new(number).unwrap_or(NonZeroU64::MIN))
}

/// Tracks whether a client is still alive.
#[derive(Default)]
struct GrpcClientLiveness {
    /// The connection of the client's last call.
    connection: WeakGrpcConnection,
    /// Ticks since the client's last call.
    idle_ticks: u32,
    /// Consecutive ticks at which the client had neither an open connection nor a telemetry stream.
    disconnected_ticks: u32,
    telemetry_sender: Option<TelemetrySender>,
}

impl GrpcClientLiveness {
    /// Counts one tick. Returns whether the client is now considered gone.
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
    /// The id of this session. The client tables and the table of waiting pops use it in place of a
    /// connection id.
    id: u64,
    /// The quota permits of this client. For quotas, a gRPC client counts as one connection.
    pub(super) quota_permits: ConnectionQuotaPermits,
    client_id: Arc<str>,
    /// The principal of the call that opened the session.
    principal: Principal,
    language: LanguageCode,
    client_version: i32,
    namespace: OnceLock<Namespace>,
    /// Whether the session is still open. This flag is cleared only while
    /// [`Self::pub_sub_settings`] is locked. A registration ends by checking the flag under the
    /// same lock, and undoes itself if the session has closed.
    is_open: AtomicBool,
    /// Bytes of the client's send requests that await their response.
    pub(super) in_flight_bytes: AtomicUsize,
    /// Bytes of the client's send requests that wait for a quota.
    pub(super) throttled_bytes: AtomicUsize,
    /// For each topic, the lock that [`Self::throttle_queue`] returns. A lock exists only as long
    /// as a send request uses it.
    throttle_queues: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
    /// A fair lock that keeps the client's send requests in order while they wait for [cold
    /// queues](crate::cold_queues) to be loaded, or for replication.
    pub(super) send_order_lock: tokio::sync::Mutex<()>,
    pub(super) forwarder: Mutex<ClientForwarder>,
    /// Whether [`Self::forwarder`] may have a link to the master. While this is false, a broker
    /// that is itself the master does not need to lock the forwarder.
    pub(super) has_forwarded_to_master: AtomicBool,
    /// A lock that keeps the client's changes of lite subscriptions in order. It is needed because
    /// the Node.js client sends a change without waiting for the response to the previous one.
    pub(super) lite_subscription_lock: tokio::sync::Mutex<()>,
    /// Connections to the masters of other broker groups, for the messages that belong to those
    /// groups.
    pub(super) other_master_connections: GroupLinks,
    /// Counts the receive calls that poll all broker groups, so that the groups take turns at being
    /// polled first.
    pub(super) receive_round_robin_counter: AtomicUsize,
    liveness: Mutex<GrpcClientLiveness>,
    /// Counts the bytes of the transaction checks that the client has not read yet.
    unsent_checks: MemoryPool,
    /// The topics that the client publishes to and consumes. The event loop takes this lock, so a
    /// registration works on a copy of the settings instead of holding the lock.
    pub_sub_settings: Mutex<PubSubSettings>,
    /// Held during [`Self::register_all`], so that concurrent calls do not overwrite each other's
    /// subscriptions.
    registration_lock: Arc<tokio::sync::Mutex<()>>,
    auto_renew_consumer_id: PopAutoRenewConsumerId,
    /// Batches that a push consumer has just received, oldest first. The consumer has not been
    /// logged as the holder of their leases yet.
    batches_awaiting_first_renewal: Mutex<VecDeque<AutoRenewedPopBatch>>,
    /// The unacknowledged batches whose leases this session renews. The client has already been
    /// logged as the holder of these leases.
    auto_renewed_batches: Mutex<Vec<AutoRenewedPopBatch>>,
}

impl GrpcClientSession for GrpcSession {
    fn check_transaction(&self, record: &[u8]) -> bool {
        let may_see = |half: MessageRecordView<'_>| {
            let code = request_code::END_TRANSACTION;
            self.principal
                .may(code, publish_resource(&half.topic_str()))
        };
        if !MessageRecordView::parse(record).is_ok_and(may_see) {
            return false;
        }

        let stored = Bytes::copy_from_slice(record);
        let command = delivery::transaction_check_command(&stored, self.namespace.get())
            .and_then(|command| self.reserve_for_check(command, record.len()));
        match (command, &mut self.liveness.lock().telemetry_sender) {
            // If the client has gone or is busy, the broker repeats the transaction check in its
            // next round.
            (Some(command), Some(commands)) => commands.try_send(Ok(command)).is_ok(),
            _ => false,
        }
    }

    fn has_room_for_check(&self, message_bytes: usize, max_unsent_bytes: usize) -> bool {
        let is_full = |commands: &mut TelemetrySender| {
            let mut context = Context::from_waker(Waker::noop());
            commands.poll_ready(&mut context).is_pending()
        };
        let has_full_queue = self
            .liveness
            .lock()
            .telemetry_sender
            .as_mut()
            .is_some_and(is_full);
        if has_full_queue || self.unsent_checks.used() >= max_unsent_bytes {
            return false;
        }
        message_bytes <= SMALL_CHECK_BYTES || self.reserve_spare(message_bytes).is_some()
    }

    fn notify_unsubscribe_lite(&self, lite_topic: String) {
        let command = TelemetryCommand {
            status: Some(Status::ok()),
            notify_unsubscribe_lite_command: Some(NotifyUnsubscribeLiteCommand { lite_topic }),
            ..TelemetryCommand::default()
        };
        if let Some(commands) = &mut self.liveness.lock().telemetry_sender {
            // The notification is dropped if the client is gone or busy. In that case, the client
            // is notified again after its next full sync of lite subscriptions.
            let _ = commands.try_send(Ok(command));
        }
    }

    fn close(&self) {
        let mut settings = self.pub_sub_settings.lock();
        let was_open = self.is_open.swap(false, Ordering::AcqRel);
        settings.forget_topics();
        drop(settings);
        if was_open {
            client_manage::connection_closed(&self.broker, self.id);
            self.quota_permits.release();
            self.forwarder.lock().close();
            self.liveness.lock().telemetry_sender = None;
        }
    }
}

impl GrpcSession {
    /// Creates the session of the gRPC client that made `call`. The session counts as one open
    /// connection of the broker.
    pub(super) fn open(
        broker: &Arc<BrokerState>,
        call: &GrpcCallContext,
        principal: &Principal,
        group_links: &Arc<GroupLinkPool>,
    ) -> Self {
        broker.node.connection_opened();
        let user_memory = principal.user_memory(broker).cloned();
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
            send_order_lock: tokio::sync::Mutex::default(),
            lite_subscription_lock: tokio::sync::Mutex::default(),
            other_master_connections: GroupLinks::for_client(group_links, user_memory),
            receive_round_robin_counter: AtomicUsize::new(0),
            liveness: Mutex::default(),
            unsent_checks: MemoryPool::new(broker.node.memory.responses.limit()),
            pub_sub_settings: Mutex::default(),
            registration_lock: Arc::default(),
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

    /// The budget to which the client's memory is charged.
    pub(super) fn memory(&self) -> &MemoryBudget {
        self.principal.memory(&self.broker)
    }

    /// Sets the namespace that is stripped from the topic names in commands to the client. Only the
    /// first call takes effect.
    pub(super) fn set_namespace(&self, namespace: &Namespace) {
        self.namespace.get_or_init(|| namespace.clone());
    }

    pub(super) fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Acquire)
    }

    /// Records that the client has made a call, which keeps the session alive.
    pub(super) fn touch(&self, call: &GrpcCallContext) {
        let mut liveness = self.liveness.lock();
        liveness.idle_ticks = 0;
        liveness.disconnected_ticks = 0;
        call.note_connection(&mut liveness.connection);
    }

    /// Runs the session's periodic work. Closes the session if the client has gone. Then renews the
    /// client's leases, or makes them expire soon.
    pub(super) fn tick(&self) {
        let has_gone = self.liveness.lock().tick();
        if has_gone {
            self.close();
        }
        self.renew_or_shorten_leases();
    }

    /// Sends all further commands to this telemetry stream.
    pub(super) fn attach(&self, commands: TelemetrySender) {
        self.liveness.lock().telemetry_sender = Some(commands);
    }

    /// Forgets a telemetry stream that has ended, unless a newer one has replaced it.
    pub(super) fn detach(&self, commands: &TelemetrySender) {
        let current = &mut self.liveness.lock().telemetry_sender;
        current.take_if(|current| current.same_receiver(commands));
    }

    /// Reserves memory for a transaction check. The memory stays reserved until the client reads
    /// the check. That may take long, so only spare memory is used. Returns `None` if there is not
    /// enough spare memory.
    fn reserve_for_check(
        &self,
        mut command: TelemetryCommand,
        record_bytes: usize,
    ) -> Option<TelemetryCommand> {
        let check = command.recover_orphaned_transaction_command.as_mut()?;
        let body = &mut check.message.as_mut()?.body;
        let bytes = record_bytes.max(body.len());
        if bytes > SMALL_CHECK_BYTES {
            let mut memory = self.reserve_spare(bytes)?;
            memory.resize(bytes);
            let reserved_body = memory.attach(std::mem::take(body));
            *body = self.unsent_checks.charge(bytes).attach(reserved_body);
        }
        Some(command)
    }

    /// Reserves spare memory for a transaction check of `bytes`, but at most a quarter of the pool.
    /// The caller then grows the reservation to the full size. Without this cap, a very large
    /// message might never fit into the spare memory, and its transaction would never be checked.
    fn reserve_spare(&self, bytes: usize) -> Option<MemoryReservation> {
        let pool = &self.memory().responses;
        pool.try_reserve_spare(bytes.min(pool.limit() / 4))
    }

    /// Returns the fair lock that keeps the client's sends to this topic in order while they wait
    /// for a quota. Returns `None` if no quota applies and no send is waiting.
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
                .is_some_and(|topic| !topic.quotas(None).is_empty())
        };
        if principal.quota().is_none() && !has_topic_quota() {
            return None;
        }

        // A quota applies, so create the lock. Also drop the entries that no send uses any more.
        let queue = Arc::default();
        queues.retain(|_, queue| queue.strong_count() > 0);
        queues.insert(topic.to_owned(), Arc::downgrade(&queue));
        Some(queue)
    }

    /// Adds `topic` to the topics that the client sends to, and returns whether the topic was
    /// added. The topic is not added if the client lacks the permission, or if the limit on topics
    /// or on registration memory is reached.
    pub(super) fn add_publication(&self, principal: &Principal, topic: &str) -> bool {
        let topics = &mut self.pub_sub_settings.lock().publishing_topics;
        if topics.contains(topic) || topics.len() >= MAX_TOPICS {
            return false;
        }
        if !principal.may(request_code::SEND_MESSAGE_V2, publish_resource(topic)) || !self.is_open()
        {
            return false;
        }

        let item = ConnectionRegistrationItem::Producer(topic.to_owned());
        let has_room = self.broker.clients.registration_memory.admit(
            self.id,
            self.principal.user_name(),
            item,
        );
        has_room && topics.insert(topic.to_owned())
    }

    /// Returns the group membership and the subscription that a receive call implies. Returns
    /// `None` if the session already has both, or if the topic is new and the session already has
    /// [`MAX_TOPICS`] subscriptions.
    pub(super) fn missing_membership(
        &self,
        subscription: AuthorizedSubscription<'_>,
        is_push_consumer: bool,
    ) -> Option<GroupMembership> {
        let (request, (kind, expression)) = subscription;
        let settings = self.pub_sub_settings.lock();

        let old_filter = settings.filters_by_topic.get(&*request.topic);
        let has_same_filter = old_filter.is_some_and(|(k, e)| k == kind && e == expression);
        let is_unchanged = has_same_filter && settings.consumer_group == *request.group;
        let is_full = old_filter.is_none() && settings.filters_by_topic.len() >= MAX_TOPICS;
        if is_full || is_unchanged {
            return None;
        }

        Some(GroupMembership {
            group: request.group.to_string(),
            is_push_consumer,
            is_lite_consumer: false,
            filters: vec![owned_filter(&subscription)],
        })
    }

    /// Adds `membership` to the session's settings. Fails without a change if the broker's memory
    /// budget for client registrations has no room.
    fn admit(&self, membership: GroupMembership) -> Result<(), RequestError> {
        let mut new_settings = self.pub_sub_settings.lock().clone();
        new_settings.add_membership(membership);

        let registration_memory = &self.broker.clients.registration_memory;
        if !registration_memory.admit_session(
            self.id,
            self.principal.user_name(),
            &new_settings.consumer_group,
            new_settings.filters().map(subscription),
        ) {
            return Err(client_manage::no_room());
        }

        // Keep the current set of publishing topics, because a send request may have added a topic
        // since `new_settings` was copied.
        let mut settings = self.pub_sub_settings.lock();
        new_settings.publishing_topics = std::mem::take(&mut settings.publishing_topics);
        *settings = new_settings;
        Ok(())
    }

    pub(super) fn is_lite_consumer(&self) -> bool {
        self.pub_sub_settings.lock().is_lite_consumer
    }

    /// Removes the lite subscriptions of a client that has announced its shutdown. Only a master
    /// can remove them. On any other broker this does nothing, and the subscriptions expire later.
    /// Blocks.
    pub(super) fn end_lite_subscriptions(&self) {
        if self.is_lite_consumer() && self.broker.node.is_master() {
            let group = self.pub_sub_settings.lock().consumer_group.clone();
            self.broker
                .lite_subscriptions
                .remove_clients(|key, _| key.group == group && key.client_id == &*self.client_id);
        }
    }

    pub(super) fn is_simple_consumer(&self) -> bool {
        let settings = self.pub_sub_settings.lock();
        !settings.is_push_consumer && !settings.consumer_group.is_empty()
    }

    /// Adds `membership` to the client's settings, registers the client, and waits until the name
    /// servers know the retry topic of its group.
    pub(super) async fn heartbeat(
        self: &Arc<Self>,
        principal: &Principal,
        membership: Option<GroupMembership>,
    ) -> Result<(), RequestError> {
        let registration_guard = Arc::clone(&self.registration_lock).lock_owned().await;
        let is_small = self.pub_sub_settings.lock().is_small(membership.as_ref());

        // Register small settings right here. Large ones would hold up the event loop, so register
        // them on a thread pool. `register` owns the lock guard, so that the lock is held until the
        // registration ends, even if this call is cancelled.
        let session = Arc::clone(self);
        let owned_principal = principal.clone();
        let register = move |_: &Arc<BrokerState>| {
            let _registration_guard = registration_guard;
            session.register_all(&owned_principal, membership)
        };
        if is_small {
            register(&self.broker)?;
        } else {
            let pool = &self.broker.pools.table_scans;
            run_on(pool, &self.broker, principal.user_name(), register).await?;
        }

        if !self.broker.is_metadata_published() {
            // Ignore a failure to publish the metadata, because the next heartbeat then creates the
            // retry topic again.
            let _ = self
                .broker
                .publish_metadata(MetadataAckLevel::Appended)
                .await;
        }
        Ok(())
    }

    /// Adds `membership` to the client's settings, and registers the client in all its producer and
    /// consumer groups. A remoting client does the same with the heartbeat that it sends every 30
    /// s.
    fn register_all(
        self: &Arc<Self>,
        principal: &Principal,
        membership: Option<GroupMembership>,
    ) -> Result<(), RequestError> {
        self.register_unless_closed(|| {
            if let Some(membership) = membership {
                self.admit(membership)?;
            }
            let settings = self.pub_sub_settings.lock().clone();
            self.register(principal, &settings)
        })
    }

    /// Registers the client as a producer of `topic`, after [`Self::add_publication`] has added
    /// that topic.
    pub(super) fn register_publication(
        self: &Arc<Self>,
        principal: &Principal,
        topic: &str,
    ) -> Result<(), RequestError> {
        let settings = PubSubSettings {
            publishing_topics: BTreeSet::from([topic.to_owned()]),
            ..PubSubSettings::default()
        };
        self.register_unless_closed(|| self.register(principal, &settings))
    }

    /// Calls `register` if the session is open. If the session closes during that call, removes the
    /// client from the broker's tables again.
    fn register_unless_closed(
        &self,
        register: impl FnOnce() -> Result<(), RequestError>,
    ) -> Result<(), RequestError> {
        if !self.is_open() {
            return Ok(());
        }
        let result = register();

        let mut settings = self.pub_sub_settings.lock();
        let has_closed = !self.is_open();
        if has_closed {
            settings.forget_topics();
        }
        drop(settings);
        if has_closed {
            client_manage::remove_client(&self.broker, self.id);
        }
        result
    }

    /// Registers the client in the producer and consumer groups of `settings`.
    fn register(
        self: &Arc<Self>,
        principal: &Principal,
        settings: &PubSubSettings,
    ) -> Result<(), RequestError> {
        let heartbeat = principal.authorize(settings.heartbeat(&self.client_id))?;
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
        Ok(())
    }

    /// Records that a push consumer has received messages, and calls [`Self::record_holder`] for
    /// these messages after [`HOLDER_RECORD_DELAY`]. One background task makes these calls, and
    /// keeps running for as long as new batches arrive.
    pub(super) fn track_leases(self: &Arc<Self>, job: &ValidatedPopRequest, popped: &PopResult) {
        let mut unrecorded = self.batches_awaiting_first_renewal.lock();

        // The task that records the holders runs for as long as this queue has batches.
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

        // Each round records only the batches that were queued before its sleep, so that every
        // batch waits for the full delay.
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

    /// Records in the log that this client is the *holder* of the batches that it has just popped.
    /// A popped batch has a *lease*, which hides the batch from other consumers for some time. The
    /// broker renews the leases of a holder automatically. Because the holder is in the log, a new
    /// master can go on renewing them after a failover.
    ///
    /// Handles the oldest `count` batches that are not recorded yet, and skips those that are
    /// already acknowledged. Returns how many batches remain to be recorded, or 0 if the session is
    /// closed.
    pub(super) fn record_holder(&self, count: usize) -> usize {
        let broker = &*self.broker;
        if !self.is_open() {
            return 0;
        }

        // A batch's holder is recorded when its lease is first renewed. So
        // `batches_awaiting_first_renewal` has exactly the batches whose holder is not recorded
        // yet.
        let mut encoder = PopLeaseRecordEncoder::default();
        let mut unrecorded = self.batches_awaiting_first_renewal.lock();
        let count = count.min(unrecorded.len());
        for received in unrecorded.drain(..count) {
            let location = (received.queue, received.batch);
            let holder = Some(self.auto_renew_consumer_id);
            let is_still_leased = leases::renew(
                broker,
                &received.group,
                &received.topic,
                location,
                LEASE_MS,
                holder,
                &mut encoder,
            );
            if is_still_leased {
                self.auto_renewed_batches.lock().push(received);
            }
        }
        let remaining = unrecorded.len();
        drop(unrecorded);

        // Write the encoded lease changes to the log.
        self.store(&mut encoder);
        remaining
    }

    /// Renews the leases of the popped messages that the session's client is still processing. If
    /// the session is closed, shortens the leases instead, so that the messages are soon
    /// redelivered.
    pub(super) fn renew_or_shorten_leases(&self) {
        let broker = &*self.broker;
        let now = broker.node.clock.now_ms();
        let is_open = self.is_open();
        let mut encoder = PopLeaseRecordEncoder::default();

        // The log records the *holder* of each popped batch, which is the client for which the
        // batch's lease is renewed. The log may name this client as the holder of batches that this
        // session does not track, for example if another master delivered them before a failover.
        // Adopt these batches.
        let mut adopted = broker.pop_leases.claim(self.auto_renew_consumer_id);

        // If the session is closed, also include its batches that still await their first renewal,
        // so that their leases are shortened too.
        if !is_open {
            adopted.extend(self.batches_awaiting_first_renewal.lock().drain(..));
        }

        // Add the adopted batches to the session's own batches.
        let mut batches = self.auto_renewed_batches.lock();
        if !adopted.is_empty() {
            // This broker may have lost and regained the master's role during the session. The
            // session then already has some of the adopted batches, so remove the duplicates.
            batches.append(&mut adopted);
            batches.sort_unstable();
            batches.dedup_by(|a, b| {
                (&a.group, &a.topic, a.queue, a.batch) == (&b.group, &b.topic, b.queue, b.batch)
            });
        }

        if is_open {
            batches.retain_mut(|held| self.renew_if_due(held, now, &mut encoder));
        } else {
            for held in batches.drain(..) {
                self.shorten_lease(&held, &mut encoder);
            }
        }
        drop(batches);

        // Write the encoded lease changes to the log.
        self.store(&mut encoder);
    }

    /// Renews the lease of a batch if it is about to expire. Returns whether the batch will need
    /// another renewal.
    fn renew_if_due(
        &self,
        held: &mut AutoRenewedPopBatch,
        now: i64,
        encoder: &mut PopLeaseRecordEncoder,
    ) -> bool {
        let is_due = held.invisible_until_ms <= now + RENEW_BEFORE_MS;
        if !is_due {
            return true;
        }

        // If the client has had the batch for too long, let its lease expire.
        if now - held.batch.pop_time > RENEWED_FOR_MS {
            return false;
        }

        held.invisible_until_ms = now + LEASE_MS;
        let holder = Some(self.auto_renew_consumer_id);
        leases::renew(
            &self.broker,
            &held.group,
            &held.topic,
            (held.queue, held.batch),
            LEASE_MS,
            holder,
            encoder,
        )
    }

    /// Makes the lease of a batch expire soon, and ends its automatic renewal.
    fn shorten_lease(&self, held: &AutoRenewedPopBatch, encoder: &mut PopLeaseRecordEncoder) {
        let no_holder = None;
        leases::renew(
            &self.broker,
            &held.group,
            &held.topic,
            (held.queue, held.batch),
            DISCONNECTED_LEASE_MS,
            no_holder,
            encoder,
        );
    }

    /// Writes the encoded lease changes to the log.
    fn store(&self, encoder: &mut PopLeaseRecordEncoder) {
        let broker = &*self.broker;
        match leases::append_changes(broker, encoder) {
            Ok(Some(_)) => broker.store.drive(),
            Ok(None) => {}
            Err(error) => {
                tracing::debug!(client = &*self.client_id, %error, "the leases of a consumer were not renewed");
            }
        }
    }
}

/// The remoting form of a subscription. Only a tag filter such as `a || b` has a set of tags.
fn subscription((topic, (kind, expression)): (&str, (&str, &str))) -> SubscriptionData {
    let is_tags = kind == "TAG" && expression != "*";
    let tags: BTreeSet<String> = expression
        .split("||")
        .map(str::trim)
        .filter(|tag| is_tags && !tag.is_empty())
        .take(MAX_TAGS)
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
