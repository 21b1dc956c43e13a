//! Delivers messages to consumers that pop (upstream `PopMessageProcessor`). [`broker_core::pop`]
//! explains what a lease is and where leases are stored.
//!
//! An [`attempt`] reads only from memory. If it needs the disk, [`pop`] continues with
//! [`attempt_with_disk`] on a thread that may block.

pub(crate) mod checkpoints;
pub(crate) mod consume_request;
pub(crate) mod leases;
mod lite;
pub(crate) mod lite_lag;
pub(crate) mod lite_subscription;
pub(crate) mod pop_request;
mod quotas;
pub(crate) mod retries;
pub(crate) mod revive;
pub(crate) mod send_back;
mod single_queue;
pub(crate) mod waiting_send_backs;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::ack::SendAckLevel;
use broker_core::filter::SubscriptionFilter;
use broker_core::longpolling::{SuspendedPopCriteria, SuspendedPopGuard};
use broker_core::metadata::topic::{LEASE_TOPIC, Topic};
use broker_core::pop::queue::{
    MAX_BATCH, OrderedPopBatchInfo, OrderedPopDecision, PopBatchId, PopLeaseChange, QueuePopLeases,
};
use broker_core::pop::record::PopLeaseRecordEncoder;
use broker_core::pop::{
    GroupTopicPopLeases, GroupTopicPopLeasesInner, PopQueueId, PopSourceTopicKind,
};
use broker_core::quota::{QuotaLimiter, RequestQuotaLimiters};
use bytes::BytesMut;
use memory::{LongPollReservation, MemoryBudget, MemoryReservation, SMALL_BYTES};
use protocol::message::records;
use smallvec::SmallVec;
use store::{
    AppendPriority, AppendResult, ConsumeQueue, GetMessageRequest, GetMessageResult,
    GetMessageStatus, NonBlockingGetOutcome, PutError, PutMessage, TagsCode,
};
use tokio::sync::oneshot;
use tokio::time::Instant;

use self::leases::InvisibleTimeChange;
pub(crate) use self::lite::LitePopClient;
use self::lite::LitePopWakeGuard;
use self::single_queue::SingleQueuePopContext;
use crate::append::group_commit::DurabilityRequirement;
use crate::append::inner::{append, on_demand_topic, queue_of};
use crate::cold_queues;
use crate::send::put::busy;

use crate::request_error::RequestError;

/// The maximum number of message bytes in one response. A response with a single message may exceed
/// it.
const MAX_BYTES: usize = 1 << 20;
/// The minimum time that a pop is given to search the queues for stored messages, even if its
/// consumer does not wait for new messages.
const MIN_SEARCH_TIME: Duration = Duration::from_secs(1);
/// On average, one in this many pops reads the retry topics first. All other pops read the retry
/// topics last (upstream `popFromRetryProbability` 20).
const RETRIES_FIRST_ONE_IN: u16 = 5;
/// The number of queues that a request examines before it lets other tasks run. A topic and each of
/// its retry topics can have 65,536 queues.
const QUEUES_PER_SLICE: usize = 128;
/// The delay after which a popped message can be redelivered if it could not be sent to its
/// consumer.
const UNDELIVERED_RELEASE_DELAY: Duration = Duration::from_secs(1);

/// A pop request that has passed all checks.
pub(crate) struct ValidatedPopRequest {
    pub(crate) group: Box<str>,
    pub(crate) topic: Arc<Topic>,
    /// The queue to pop from, or `None` for any queue.
    pub(crate) queue_id: Option<i32>,
    pub(crate) max_count: usize,
    /// How long the messages stay invisible to other consumers.
    pub(crate) invisible_ms: i64,
    pub(crate) filter: SubscriptionFilter,
    /// The memory that is reserved for `filter` in the memory budget.
    pub(crate) filter_memory: LongPollReservation,
    /// Whether a new group begins at the last message rather than at the first.
    pub(crate) new_group_starts_from_last: bool,
    /// The attempt id, which is set if the group consumes in order. A consumer that has missed a
    /// response repeats its request with the same id, and gets the same messages again. The id may
    /// be empty.
    pub(crate) order_attempt_id: Option<Box<str>>,
    /// The id of the consumer's connection; 0 if it has none.
    pub(crate) connection_id: u64,
    /// The consumer's user, if access control is on.
    pub(crate) user: Option<Arc<str>>,
    /// The share of the memory budget that the consumer's user has, if any.
    pub(crate) user_memory: Option<Arc<MemoryBudget>>,
    /// The quota of the consumer's user.
    pub(crate) user_quota: Option<Arc<QuotaLimiter>>,
    /// The quota of the consumer's group.
    pub(crate) group_quota: Option<Arc<QuotaLimiter>>,
    /// Set if the messages come from the lite topics of `topic`.
    pub(crate) lite_client: Option<LitePopClient>,
}

impl ValidatedPopRequest {
    /// The budget to which the pop's filter and response are charged.
    #[inline]
    pub(crate) fn memory<'a>(&'a self, broker: &'a BrokerState) -> &'a MemoryBudget {
        broker.node.memory_or_whole(self.user_memory.as_ref())
    }

    fn quotas(&self) -> RequestQuotaLimiters<'_> {
        self.topic
            .quotas(self.user_quota.as_ref())
            .with_group(self.group_quota.as_ref())
    }
}

/// Messages for one consumer.
#[derive(Debug)]
pub(crate) struct PopResult {
    pub(crate) pop_time: i64,
    /// The number of messages that remain in the queues that this pop has read (upstream
    /// `restNum`).
    pub(crate) remaining_count: i64,
    pub(crate) batches: SmallVec<PoppedQueueBatch, 4>,
    /// The records as they are stored.
    pub(crate) records: BytesMut,
    /// The memory that is reserved for `records`, or `None` if the records are small. The
    /// reservation must be held until the response is sent.
    pub(crate) memory: Option<MemoryReservation>,
    /// The durability that the new leases must reach before the response is sent. This ensures that
    /// the leases are in the log when the consumer gets the messages.
    pub(crate) durability: DurabilityRequirement,
}

/// The messages from one queue.
#[derive(Debug)]
pub(crate) struct PoppedQueueBatch {
    /// The queue's name if the queue belongs to a lite topic, and otherwise `None`.
    pub(crate) lite_topic_queue_name: Option<Box<str>>,
    pub(crate) queue: PopQueueId,
    pub(crate) batch: PopBatchId,
    pub(crate) offsets: Vec<i64>,
    /// In an ordered queue, how many times each message has been delivered before.
    pub(crate) reconsume_times: Box<[u16]>,
    /// The range of this batch's records in [`PopResult::records`].
    pub(crate) record_byte_range: Range<usize>,
}

impl PoppedQueueBatch {
    /// The topic under which the lease table keeps this batch.
    pub(crate) fn leased_topic<'a>(&'a self, request: &'a ValidatedPopRequest) -> &'a str {
        self.lite_topic_queue_name
            .as_deref()
            .unwrap_or(request.topic.name())
    }
}

/// The result of one pass over the queues.
#[derive(Debug)]
pub(crate) enum PopAttemptOutcome {
    Popped(Box<PopResult>),
    /// No message is available, so the pop has to wait for one.
    NoMessages,
    /// No message was popped, but another attempt may find one: some messages were not examined
    /// yet, or the state has changed during this attempt.
    TryAgain,
    /// The attempt has examined [`QUEUES_PER_SLICE`] queues without finding a message. The next
    /// attempt must continue with the remaining queues.
    MoreQueues(QueuePass),
    /// This queue must be read from disk.
    NeedsDisk(PopQueueId),
    /// The attempt has reached a [cold queue](crate::cold_queues), which must be loaded first.
    NeedsQueues,
    /// The memory budget currently has no room for the next messages. The variant holds their size
    /// in bytes.
    NeedsMemory(usize),
    Refused(RequestError),
}

/// The progress of a pass over the queues, which is made in slices of [`QUEUES_PER_SLICE`] queues.
#[derive(Debug)]
pub(crate) struct QueuePass {
    order: PopReadOrder,
    /// The number of queues that the earlier slices have visited, in all topics together.
    visited_count: usize,
    /// Whether a queue of an earlier slice has messages that were not examined.
    has_unscanned_messages: bool,
}

/// Why a pop ends without messages.
#[derive(Debug)]
pub(crate) enum EmptyPopReason {
    /// No message was found before the deadline, or the pop has ended early because its consumer is
    /// gone or this broker is not the master.
    NoMessages,
    /// Too many pops are waiting.
    TooManyWaiting,
    Refused(RequestError),
}

/// Pops messages. If there are none, waits for messages until `wait_deadline`. Gives up early if
/// `is_consumer_present` returns false, or if this broker is not the master.
pub(crate) async fn pop(
    broker: &Arc<BrokerState>,
    request: &Arc<ValidatedPopRequest>,
    wait_deadline: Instant,
    is_consumer_present: impl Fn() -> bool,
) -> Result<PopResult, EmptyPopReason> {
    // A client of lite topics may have several waiting pops. When this pop ends, the guard wakes
    // the client's next waiting pop.
    let _wake_guard = request
        .lite_client
        .as_ref()
        .map(|lite| LitePopWakeGuard(broker, lite.key(request)));

    // There are two deadlines. `wait_deadline` limits the wait for new messages, and may already
    // have passed. Even then, the pop needs time to search for stored messages. So
    // `search_deadline` limits that search, including the waits for quotas and memory.
    let search_deadline = wait_deadline.max(Instant::now() + MIN_SEARCH_TIME);

    quotas::wait_for_pop(broker, request, search_deadline).await?;

    // Register as a waiter before the first attempt, so that a message that arrives during the
    // attempt wakes this pop.
    let mut waiter = register_waiter(broker, request).ok_or(EmptyPopReason::TooManyWaiting)?;

    // An attempt can ask for memory, for the queues to be loaded, or for its pass over the queues
    // to be continued. These variables carry the results to the next attempt.
    let mut granted_memory = None;
    let mut has_loaded_queues = false;
    let mut unfinished_pass = None;

    // These variables are set by the wait for new messages, at the end of the loop.
    let mut quota_slots = None;
    let mut has_wait_expired = false;

    loop {
        if !broker.node.is_master() {
            return Err(EmptyPopReason::NoMessages);
        }

        // The lease table says which messages are already popped, so wait until it is loaded.
        let lease_table_wait =
            tokio::time::timeout_at(search_deadline, broker.pop_leases.wait_loaded()).await;
        if lease_table_wait.is_err() || !is_consumer_present() {
            return Err(EmptyPopReason::NoMessages);
        }

        // Try the messages in memory first, and read from disk only if a queue requires that.
        let outcome = {
            let mut memory = granted_memory.take();
            let pass = unfinished_pass.take();
            match attempt_in_memory(broker, request, pass, &mut memory, has_loaded_queues) {
                // The pass continues with further queues, so keep the memory reservation for them.
                outcome @ PopAttemptOutcome::MoreQueues(_) => {
                    granted_memory = memory;
                    outcome
                }
                PopAttemptOutcome::NeedsDisk(queue) => {
                    attempt_on_blocking_thread(broker, request, queue, memory).await
                }
                outcome => outcome,
            }
        };

        match outcome {
            PopAttemptOutcome::Popped(popped) => return Ok(*popped),
            PopAttemptOutcome::Refused(refused) => return Err(EmptyPopReason::Refused(refused)),
            PopAttemptOutcome::NoMessages if has_wait_expired => {
                return Err(EmptyPopReason::NoMessages);
            }
            // This is the only outcome that leads to the wait below.
            PopAttemptOutcome::NoMessages => {}
            // Finish the pass even after the deadline, or the last queues might never be read.
            PopAttemptOutcome::MoreQueues(pass) => {
                unfinished_pass = Some(pass);
                tokio::task::yield_now().await;
                continue;
            }
            PopAttemptOutcome::NeedsQueues => {
                let loading = Box::pin(load_source_queues(broker, request));
                tokio::time::timeout_at(search_deadline, loading)
                    .await
                    .map_err(|_| EmptyPopReason::NoMessages)?;
                has_loaded_queues = true;
                continue;
            }
            PopAttemptOutcome::NeedsMemory(bytes) => {
                // Wait until the memory budget has room for the response, and repeat the attempt
                // with that reservation.
                let reserving = request.memory(broker).responses.reserve(bytes);
                let reservation = tokio::time::timeout_at(search_deadline, reserving).await;
                granted_memory = Some(reservation.map_err(|_| EmptyPopReason::NoMessages)?);
                continue;
            }
            // Repeat the attempt at once. A `NeedsDisk` from the attempt in memory was handled
            // above, so a `NeedsDisk` here comes from the attempt on the blocking thread. It only
            // means that another attempt is needed.
            PopAttemptOutcome::TryAgain | PopAttemptOutcome::NeedsDisk(_) => {
                if Instant::now() >= search_deadline {
                    return Err(EmptyPopReason::NoMessages);
                }
                tokio::task::yield_now().await;
                continue;
            }
        }

        // No message is available, so the pop waits. From its first wait on, it counts towards the
        // quotas for waiting polls.
        if quota_slots.is_none() {
            quota_slots = Some(quotas::admit_waiting_pop(request.quotas())?);
        }

        // Wait for a wake-up or for the deadline. After the deadline, make one last attempt,
        // because a message may have arrived at the same moment.
        let is_woken = waiter.woken_before(wait_deadline).await;
        if !is_consumer_present() {
            // Dropping `waiter` passes the unused wake-up on to the next pop.
            return Err(EmptyPopReason::NoMessages);
        }
        has_wait_expired = !is_woken;

        // The next attempt acts on this wake-up. Mark the wake-up as consumed, so that dropping
        // `waiter` does not pass it on to another pop. Then register a new waiter before that
        // attempt.
        waiter.consume_wakeup();
        waiter = register_waiter(broker, request).ok_or(EmptyPopReason::TooManyWaiting)?;
    }
}

/// Loads the cold queues of the topics from which a pop request reads.
async fn load_source_queues(broker: &Arc<BrokerState>, request: &ValidatedPopRequest) {
    for (_, topic) in source_topics(broker, request, false) {
        cold_queues::load_topic(broker, request.user.as_ref(), &topic).await;
    }
}

/// Registers a pop to be woken when messages arrive. Returns `None` if too many pops are waiting.
fn register_waiter<'a>(
    broker: &'a BrokerState,
    request: &ValidatedPopRequest,
) -> Option<SuspendedPopGuard<'a>> {
    let criteria = SuspendedPopCriteria {
        group: request.group.clone(),
        topic: match &request.lite_client {
            Some(lite) => lite
                .key(request)
                .waiting_name(lite.subscribes_all_lite_topics)
                .into(),
            None => request.topic.name().into(),
        },
        queue_id: request.queue_id,
        filter: request.filter.clone(),
        connection_id: request.connection_id,
        user: request.user.clone(),
    };
    let user_cap = quotas::waiting_pop_cap(broker, request);
    broker.suspended_polls.register_pop(criteria, user_cap)
}

/// Runs [`attempt_with_disk`] on a thread that may block.
async fn attempt_on_blocking_thread(
    broker: &Arc<BrokerState>,
    request: &Arc<ValidatedPopRequest>,
    queue: PopQueueId,
    mut memory: Option<MemoryReservation>,
) -> PopAttemptOutcome {
    let (sender, receiver) = oneshot::channel();
    let state = Arc::clone(broker);
    let request = Arc::clone(request);
    let user = request.user.clone();
    let is_accepted = broker.pools.cold_reads.run_for(user.as_ref(), move || {
        let outcome = attempt_with_disk(&state, &request, queue, &mut memory);

        // If the pop was cancelled meanwhile, nobody will send these messages to the consumer, so
        // release their leases.
        if let Err(PopAttemptOutcome::Popped(popped)) = sender.send(outcome) {
            release_undelivered(&state, &request, &popped);
        }
    });

    if is_accepted {
        receiver.await.unwrap_or(PopAttemptOutcome::NoMessages)
    } else {
        PopAttemptOutcome::Refused(busy())
    }
}

/// Shortens the leases of the `popped` messages, so that the messages are redelivered soon. Call
/// this if the consumer has disconnected before it could receive them. A *lease* is the time for
/// which a popped message is hidden from other consumers.
pub(crate) fn release_undelivered(
    broker: &BrokerState,
    request: &ValidatedPopRequest,
    popped: &PopResult,
) {
    let mut encoder = PopLeaseRecordEncoder::default();
    let delay_ms = i64::try_from(UNDELIVERED_RELEASE_DELAY.as_millis()).unwrap_or(0);

    for popped_batch in &popped.batches {
        for offset in &popped_batch.offsets {
            let leased = leases::PoppedMessageRef {
                group: &request.group,
                topic: popped_batch.leased_topic(request),
                queue: popped_batch.queue,
                batch: popped_batch.batch,
                offset: *offset,
            };

            // The failed delivery counts as one of the message's attempts (`counted`).
            leases::set_expiry(
                broker,
                &leased,
                InvisibleTimeChange::counted(delay_ms),
                &mut encoder,
            );
        }
    }

    if let Err(error) = leases::append_changes(broker, &mut encoder) {
        tracing::debug!(%error, "cannot shorten the leases of a disconnected consumer");
    }

    // Make the store write the appended lease records now.
    broker.store.drive();
}

/// Pops messages that are in memory, without waiting. If a quota requires a wait, the outcome is
/// [`PopAttemptOutcome::TryAgain`].
pub(crate) fn attempt(
    broker: &Arc<BrokerState>,
    request: &ValidatedPopRequest,
) -> PopAttemptOutcome {
    if !quotas::may_pop(broker, request.quotas()) {
        return PopAttemptOutcome::TryAgain;
    }
    let has_loaded_queues = false;
    attempt_in_memory(broker, request, None, &mut None, has_loaded_queues)
}

/// Pops the messages that are in memory.
///
/// A *pass* visits the queues of the topic and of its retry topics. One call makes only a *slice*
/// of a pass, at most [`QUEUES_PER_SLICE`] queues, so that other tasks can run in between. The call
/// continues `unfinished_pass` if it is set, and otherwise begins a new pass.
///
/// `memory` holds the memory that has been reserved for the response so far. If messages are
/// popped, the reservation moves from `memory` into the result.
///
/// `has_loaded_queues` is true if [`load_source_queues`] has already run for this request. A queue
/// that is still cold has then failed to load, and is skipped.
fn attempt_in_memory(
    broker: &Arc<BrokerState>,
    request: &ValidatedPopRequest,
    unfinished_pass: Option<QueuePass>,
    memory: &mut Option<MemoryReservation>,
    has_loaded_queues: bool,
) -> PopAttemptOutcome {
    // The *lease table* tracks the messages that are popped but not acknowledged. Deliver nothing
    // while that table is being loaded, or while it has no room for further leases of the
    // consumer's user.
    let lease_table = &broker.pop_leases;
    if !lease_table.is_loaded() || !lease_table.batch_limit.has_room(request.user.as_deref()) {
        return PopAttemptOutcome::NoMessages;
    }

    // Leases are stored as records in the lease topic. Before a lease can be stored, that topic
    // must exist, and pending metadata changes (such as a new group) must be in the log. Creating
    // the topic and logging the changes would block this thread. So return `NeedsDisk`, which makes
    // the caller run `attempt_with_disk` to do both. The queue in `NeedsDisk` does not matter for
    // that.
    let lease_topic = match broker.metadata.topics.get(LEASE_TOPIC) {
        Some(topic) if !broker.state_log.has_unlogged_metadata() => topic,
        _ => {
            let id = request.queue_id.unwrap_or(0);
            let topic_kind = PopSourceTopicKind::Topic;
            return PopAttemptOutcome::NeedsDisk(PopQueueId { topic_kind, id });
        }
    };

    // A pop from lite topics has its own way to find the queues.
    if let Some(lite_client) = &request.lite_client {
        let may_block = false;
        return lite::attempt(
            broker,
            (request, lite_client),
            &lease_topic,
            memory,
            may_block,
        );
    }

    // Lock the group's leases for the rest of the attempt, and record this pop and its user in
    // them.
    let topic_leases = broker.pop_leases.open(&request.group, request.topic.name());
    let Some(mut lease_queues) = topic_leases.lock() else {
        return PopAttemptOutcome::NoMessages;
    };
    lease_queues.last_pop_at = Some(broker.node.clock.monotonic());
    lease_queues.charge_to(request.user.as_ref(), request.user_quota.as_ref());
    let mut builder = PopResultBuilder::new(broker, request, memory);

    // Continue the unfinished pass after the queues that it has visited, or begin a new pass.
    let pass = unfinished_pass.unwrap_or_else(|| QueuePass {
        order: PopReadOrder::choose_randomly(broker, request),
        visited_count: 0,
        has_unscanned_messages: false,
    });
    builder.has_unscanned_messages = pass.has_unscanned_messages;
    let order = pass.order;
    let mut queues_to_skip = pass.visited_count;
    let mut queues_left_in_slice = QUEUES_PER_SLICE;

    'sources: for (topic_kind, topic) in source_topics(broker, request, order.retries_first) {
        // If the request names a queue, visit only that queue of the requested topic. The retry
        // topics are always visited in full.
        let queue_count = topic.config.read_queue_nums.max(0);
        let (first_id, queues_to_visit) = match request.queue_id {
            Some(id) if topic_kind == PopSourceTopicKind::Topic => (id, queue_count.min(1)),
            _ => (order.random_first_id, queue_count),
        };

        // Skip the queues that earlier slices of this pass have visited.
        let indexes = 0..queues_to_visit;
        let skipped_count = queues_to_skip.min(indexes.len());
        queues_to_skip -= skipped_count;

        for index in indexes.skip(skipped_count) {
            if builder.is_full() {
                break 'sources;
            }

            // This slice has used up its queues. Deliver the messages found so far. If there are
            // none, let the caller continue the pass with the next slice.
            if queues_left_in_slice == 0 {
                if builder.batches.is_empty() {
                    return PopAttemptOutcome::MoreQueues(QueuePass {
                        order,
                        visited_count: pass.visited_count + QUEUES_PER_SLICE,
                        has_unscanned_messages: builder.has_unscanned_messages,
                    });
                }
                builder.has_unscanned_messages = true;
                break 'sources;
            }
            queues_left_in_slice -= 1;

            let id = if order.is_by_priority {
                queue_id_with_priority_rank(broker, index, queue_count)
            } else {
                (first_id + index) % queue_count
            };
            let queue_id = PopQueueId { topic_kind, id };

            // Skip a queue that another pop is reading from disk. This consumer may then begin to
            // wait although the queue has messages. So ask the other pop to wake a waiting consumer
            // when its read is done.
            if lease_queues.queues_being_read.contains(&queue_id) {
                lease_queues.needs_consumer_wakeup = true;
                continue;
            }

            // A cold queue may have the messages with the highest priority, so skip it only if
            // loading it has already failed. Otherwise stop here: deliver the messages found so
            // far, or ask the caller to load the queues if there are none.
            if topic.is_queue_cold(&broker.store, id) {
                if has_loaded_queues {
                    continue;
                }
                if builder.batches.is_empty() {
                    return PopAttemptOutcome::NeedsQueues;
                }
                builder.has_unscanned_messages = true;
                break 'sources;
            }
            let Some(Ok(queue)) = topic.queue(&broker.store, id) else {
                continue;
            };

            // If this queue needs the disk, deliver what the other queues have provided. Go to the
            // disk only if there is nothing to deliver yet.
            let outcome = builder.read_from_memory(&mut lease_queues, queue_id, &topic, queue);
            if outcome == MemoryReadOutcome::NeedsDisk {
                if builder.batches.is_empty() {
                    return PopAttemptOutcome::NeedsDisk(queue_id);
                }
                break 'sources;
            }
        }
    }

    builder.finish(&topic_leases, &mut lease_queues, &lease_topic)
}

/// Whether this pop reads the queues in priority order, highest first. The group's
/// `priority.factor` is the percentage of pops that use this order.
fn reads_by_priority(broker: &BrokerState, request: &ValidatedPopRequest, random: u16) -> bool {
    const ALWAYS: u32 = 100;
    let attributes = &request.topic.config.attributes;
    if attributes.get("message.type").map(String::as_str) != Some("PRIORITY") {
        return false;
    }
    let group = broker.metadata.groups.find(&request.group);
    let factor = group.and_then(|group| group.attributes.get("priority.factor")?.parse().ok());
    u32::from(random) % ALWAYS < factor.unwrap_or(ALWAYS)
}

/// The order in which one pop attempt visits the topics and their queues.
#[derive(Clone, Copy, Debug)]
struct PopReadOrder {
    /// A random number that selects the first queue to visit, modulo the number of queues. The
    /// other queues follow in round-robin order. Not used if the queues are visited by priority.
    random_first_id: i32,
    is_by_priority: bool,
    retries_first: bool,
}

impl PopReadOrder {
    /// Chooses the read order at random. There are three choices: the first queue, whether retries
    /// come first, and whether priorities apply. Each choice uses a different 16 bits of one random
    /// number, so that the choices are independent.
    #[inline]
    fn choose_randomly(broker: &BrokerState, request: &ValidatedPopRequest) -> Self {
        let random = broker.pop_leases.next_random();
        let [queue_random, retry_random, priority_random] =
            [0, 16, 32].map(|shift| (random >> shift) as u16);
        let is_by_priority =
            request.queue_id.is_none() && reads_by_priority(broker, request, priority_random);
        Self {
            random_first_id: i32::from(queue_random),
            is_by_priority,
            retries_first: !is_by_priority && retry_random.is_multiple_of(RETRIES_FIRST_ONE_IN),
        }
    }
}

/// The id of the queue whose priority has the given `rank`. Rank 0 is the highest priority.
#[inline]
fn queue_id_with_priority_rank(broker: &BrokerState, rank: i32, queue_count: i32) -> i32 {
    if broker.node.config().priority_order_asc {
        queue_count - 1 - rank
    } else {
        rank
    }
}

/// The result of trying to read one queue without blocking.
#[derive(PartialEq, Eq)]
enum MemoryReadOutcome {
    /// The queue was read from memory. It may have had no messages for this pop.
    Done,
    /// The queue must be read by [`attempt_with_disk`] instead.
    NeedsDisk,
}

/// Returns the topics from which the group pops, in reading order: the requested topic, and the
/// group's existing retry topics for it. With `retries_first`, the retry topics come first.
fn source_topics(
    broker: &BrokerState,
    request: &ValidatedPopRequest,
    retries_first: bool,
) -> SmallVec<(PopSourceTopicKind, Arc<Topic>), 3> {
    let topics = broker.metadata.topics.table();
    let mut sources = SmallVec::new();

    // Look up the requested topic again, because it may have been deleted or recreated while the
    // pop was waiting.
    let light_queue = || broker.metadata.topics.light_queue(request.topic.name());
    let Some(topic) = topics
        .get(request.topic.name())
        .cloned()
        .or_else(light_queue)
    else {
        return sources;
    };
    sources.push((PopSourceTopicKind::Topic, topic));

    // A retry topic's name joins a group name and a topic name, so different pairs can yield the
    // same name. Check that the retry topic belongs to this group.
    for retry_kind in [PopSourceTopicKind::Retry, PopSourceTopicKind::RetryV2] {
        if let Some(topic) = topics.get(&retry_kind.topic(&request.group, request.topic.name()))
            && broker
                .metadata
                .owns_pop_retry_topic(topic.name(), &request.group)
        {
            sources.push((retry_kind, Arc::clone(topic)));
        }
    }

    if retries_first {
        // Move the requested topic from the front to the end.
        sources.rotate_left(1);
    }
    sources
}

/// Marks a queue as being read from disk. Dropping the guard removes the mark, also after a panic.
struct PopQueueReadGuard<'a> {
    broker: &'a BrokerState,
    topic_leases: &'a GroupTopicPopLeases,
    queue: PopQueueId,
}

impl Drop for PopQueueReadGuard<'_> {
    fn drop(&mut self) {
        let Some(mut lease_queues) = self.topic_leases.lock() else {
            return;
        };
        lease_queues.queues_being_read.remove(&self.queue);
        if lease_queues.needs_consumer_wakeup {
            lease_queues.needs_consumer_wakeup = false;
            drop(lease_queues);
            let GroupTopicPopLeases { topic, group, .. } = self.topic_leases;
            self.broker.suspended_polls.wake_pop(topic, group);
        }
    }
}

/// Pops messages from one queue, reading from disk if necessary. This function blocks.
///
/// A *lease* hides popped messages from other consumers for some time. Leases are stored as records
/// in the *lease topic*.
///
/// If the queue has no messages, the result is [`PopAttemptOutcome::TryAgain`] and not
/// [`PopAttemptOutcome::NoMessages`], because other queues may have messages.
fn attempt_with_disk(
    broker: &Arc<BrokerState>,
    request: &ValidatedPopRequest,
    queue_id: PopQueueId,
    memory: &mut Option<MemoryReservation>,
) -> PopAttemptOutcome {
    let lease_topic = match prepare_lease_topic(broker) {
        Ok(Some(topic)) => topic,
        // The lease topic was missing, or metadata changes were not in the log yet. The call has
        // remedied that, but the attempt must start over.
        Ok(None) => return PopAttemptOutcome::TryAgain,
        Err(error) => return PopAttemptOutcome::Refused(leases::refusal(&error)),
    };

    // A pop from lite topics finds its queues itself, and ignores `queue_id`.
    if let Some(lite_client) = &request.lite_client {
        if !broker.pop_leases.is_loaded() {
            return PopAttemptOutcome::TryAgain;
        }
        let may_block = true;
        return lite::attempt(
            broker,
            (request, lite_client),
            &lease_topic,
            memory,
            may_block,
        );
    }

    // The queue belongs either to the requested topic or to one of the group's retry topics.
    let stored_topic = queue_id
        .topic_kind
        .topic(&request.group, request.topic.name());
    let Some(topic) = broker.metadata.topics.get(&stored_topic) else {
        return PopAttemptOutcome::NoMessages;
    };
    let Some(Ok(queue)) = topic.queue(&broker.store, queue_id.id) else {
        return PopAttemptOutcome::NoMessages;
    };

    // If the group has never read this queue, find its initial offset. That may read from disk, so
    // do it before locking the leases.
    let offsets = &broker.metadata.offsets;
    let has_no_offset = || {
        offsets
            .query(&request.group, &stored_topic, queue_id.id)
            .is_none()
    };
    let initial_offset =
        has_no_offset().then(|| find_initial_offset(broker, request, queue_id, queue));

    let topic_leases = broker.pop_leases.open(&request.group, request.topic.name());
    let mut builder = PopResultBuilder::new(broker, request, memory);
    let mut durability = DurabilityRequirement::nothing(broker);

    // `lock` fails if these leases have been removed from the lease table, for example to reload
    // them.
    let Some(mut lease_queues) = topic_leases.lock() else {
        return PopAttemptOutcome::NoMessages;
    };

    // The initial offset is committed below. But the topic may be deleted concurrently, and its
    // offsets must not outlive it. A deletion has three steps: it removes the topic from the topic
    // table, locks the leases, and removes the offsets. This pop holds the lock on the leases. So
    // if the table still has the topic now, the deletion can remove the offsets only after the
    // commit.
    if !topic_still_exists(broker, &stored_topic, &topic) {
        return PopAttemptOutcome::TryAgain;
    }

    // Commit the initial offset, unless another pop has committed an offset in the meantime.
    if let Some(initial_offset) = initial_offset
        && has_no_offset()
    {
        offsets.commit(&request.group, &stored_topic, queue_id.id, initial_offset);
    }

    // Adapt the leases to the group's consumer offset, which may have changed since the last pop.
    if builder
        .sync_leases(&mut lease_queues, queue_id, &topic, queue)
        .is_none()
    {
        // The group has no committed offset in the queue. The next attempt will find the group's
        // initial offset.
        return PopAttemptOutcome::TryAgain;
    }

    // Claim the queue, so that other pops skip it during the read.
    let is_claimed_by_other_pop = !lease_queues.queues_being_read.insert(queue_id);
    if is_claimed_by_other_pop {
        return PopAttemptOutcome::TryAgain;
    }

    // When this guard is dropped, it locks the leases and gives up the claim. `lease_queues` holds
    // that lock now. But there is no deadlock, because `pop.run` below consumes `lease_queues` and
    // releases the lock before the guard is dropped.
    let _claim_guard = PopQueueReadGuard {
        broker,
        topic_leases: &topic_leases,
        queue: queue_id,
    };

    // Read and lease the messages. The response must wait until the lease record is durable.
    let pop = SingleQueuePopContext {
        result_builder: &mut builder,
        topic_leases: &topic_leases,
        stored_topic: &stored_topic,
        queue: queue_id,
        lease_record_topic: &lease_topic,
        allows_blocking_reads: true,
    };
    durability.end_phy_offset = match pop.run(lease_queues) {
        Ok(Some(lease_record_end)) => lease_record_end,
        // The queue has no message available.
        Ok(None) => return PopAttemptOutcome::TryAgain,
        Err(outcome) => return outcome,
    };
    builder.deliver(durability)
}

/// Whether `topic` is still the current topic for `name`. Returns false if the topic was deleted or
/// recreated after it was looked up.
fn topic_still_exists(broker: &BrokerState, name: &str, topic: &Arc<Topic>) -> bool {
    // Light queues are not kept in the topic table, so they cannot be compared by pointer.
    let current = broker.metadata.topics.get(name);
    current.is_some_and(|current| Arc::ptr_eq(&current, topic) || store::is_light_queue(name))
}

/// Returns true if finding a new group's initial offset may require a disk read. That is the case
/// only if the group starts from the last message and the queue is not empty. A retry topic is
/// always read from its start.
#[inline]
fn initial_offset_needs_disk(
    request: &ValidatedPopRequest,
    queue_id: PopQueueId,
    queue: &ConsumeQueue,
) -> bool {
    request.new_group_starts_from_last
        && queue_id.topic_kind == PopSourceTopicKind::Topic
        && queue.max_offset() > 0
}

/// Returns the lease topic if leases can be stored right away.
///
/// Otherwise, appends the pending metadata changes to the log, creates the lease topic if it is
/// missing, and returns `None`. The pop attempt must then start over. This function blocks.
fn prepare_lease_topic(broker: &BrokerState) -> Result<Option<Arc<Topic>>, PutError> {
    let log = &broker.state_log;
    let needs_setup =
        broker.metadata.topics.get(LEASE_TOPIC).is_none() || log.has_unlogged_metadata();
    if needs_setup {
        log.flush_metadata()?;
    }

    let topic = on_demand_topic(broker, LEASE_TOPIC)?;
    Ok((!needs_setup).then_some(topic))
}

/// The offset at which a group begins if it has never read from this queue (upstream
/// `getInitOffset`). May read from disk.
fn find_initial_offset(
    broker: &BrokerState,
    request: &ValidatedPopRequest,
    id: PopQueueId,
    queue: &ConsumeQueue,
) -> i64 {
    let min = queue.min_offset();
    let max = queue.max_offset();
    if min >= max
        || id.topic_kind != PopSourceTopicKind::Topic
        || !request.new_group_starts_from_last
    {
        return min.min(max);
    }

    // The group wants to start from the last message. But if the queue's first message is still in
    // memory, the queue is young. The consumer was then probably started before the first message
    // arrived, and expects to get it. So start at offset 0 if the queue is young, or if `is_young`
    // fails.
    let is_young = || broker.is_in_memory(queue.topic(), id.id, 0);
    if min <= 0 && matches!(is_young(), Ok(Some(true)) | Err(_)) {
        0
    } else {
        // Deliver the last message too, because it may have arrived after the consumer's start.
        max - 1
    }
}

/// Collects the messages and the lease changes of one pop attempt.
struct PopResultBuilder<'a> {
    broker: &'a BrokerState,
    request: &'a ValidatedPopRequest,
    pop_time: i64,
    records: BytesMut,
    max_bytes: usize,
    memory: &'a mut Option<MemoryReservation>,
    /// If the memory budget has denied a reservation to this pop, the size of that reservation.
    memory_denied_bytes: Option<usize>,
    batches: SmallVec<PoppedQueueBatch, 4>,
    lease_changes: SmallVec<(PopQueueId, PopLeaseChange), 4>,
    lease_encoder: PopLeaseRecordEncoder,
    message_count: usize,
    /// See [`PopResult::remaining_count`].
    remaining_count: i64,
    /// Whether a queue has messages that were not examined.
    has_unscanned_messages: bool,
}

impl<'a> PopResultBuilder<'a> {
    fn new(
        broker: &'a BrokerState,
        request: &'a ValidatedPopRequest,
        memory: &'a mut Option<MemoryReservation>,
    ) -> Self {
        let is_under_pressure = request.memory(broker).responses.is_under_pressure();
        Self {
            broker,
            request,
            pop_time: broker.node.clock.now_ms(),
            records: BytesMut::new(),
            max_bytes: if is_under_pressure {
                SMALL_BYTES
            } else {
                MAX_BYTES
            },
            memory,
            memory_denied_bytes: None,
            batches: SmallVec::new(),
            lease_changes: SmallVec::new(),
            lease_encoder: PopLeaseRecordEncoder::default(),
            message_count: 0,
            remaining_count: 0,
            has_unscanned_messages: false,
        }
    }

    fn is_full(&self) -> bool {
        self.message_count >= self.request.max_count.min(MAX_BATCH)
            || self.records.len() >= self.max_bytes
            || self.memory_denied_bytes.is_some()
    }

    /// Grows the memory reservation to cover `bytes` of records. Returns false if the budget has no
    /// room.
    fn reserve(&mut self, bytes: usize) -> bool {
        let pool = &self.request.memory(self.broker).responses;
        bytes <= SMALL_BYTES
            || self
                .memory
                .get_or_insert_with(|| pool.charge(0))
                .try_grow_to(bytes)
    }

    /// When the leases of this pop expire, in ms since 1970.
    fn invisible_until_ms(&self) -> i64 {
        self.pop_time.saturating_add(self.request.invisible_ms)
    }

    /// Decides which messages this pop may take from a queue. Only an ordered pop can be blocked,
    /// or can be a repetition of an earlier attempt.
    fn decide(&self, leases: &QueuePopLeases) -> OrderedPopDecision {
        match &self.request.order_attempt_id {
            Some(attempt) => leases.next_ordered(attempt, self.pop_time),
            None => OrderedPopDecision::Next(leases.next_pop_offset()),
        }
    }

    /// A store request for as many messages as still fit into the result.
    fn store_request<'r>(
        &'r self,
        name: &'r str,
        id: PopQueueId,
        offset: i64,
    ) -> GetMessageRequest<'r> {
        let remaining_count = self.request.max_count.min(MAX_BATCH) - self.message_count;
        GetMessageRequest {
            topic: name,
            queue_id: id.id,
            offset,
            max_count: u32::try_from(remaining_count).unwrap_or(0),
            max_bytes: self.max_bytes.saturating_sub(self.records.len()),
            // As in upstream, retries are filtered by tags but not by SQL92.
            filter: match &self.request.filter {
                SubscriptionFilter::Sql(_) if id.topic_kind != PopSourceTopicKind::Topic => {
                    store::MessageFilter::All
                }
                filter => filter.as_filter(),
            },
        }
    }

    /// Returns the group's *leases* in a queue, which track the messages that are popped but not
    /// acknowledged. First adapts the leases to the group's consumer offset. That is necessary
    /// because, since the last pop, the offset may have been reset, or committed by a pull
    /// consumer.
    ///
    /// Returns `None` if the group has never read from the queue, and finding its initial offset
    /// needs the disk.
    fn sync_leases<'b>(
        &mut self,
        lease_queues: &'b mut GroupTopicPopLeasesInner,
        queue_id: PopQueueId,
        topic: &Topic,
        queue: &ConsumeQueue,
    ) -> Option<&'b mut QueuePopLeases> {
        let offsets = &self.broker.metadata.offsets;
        let group = &*self.request.group;
        let (pending_reset, mut committed) =
            offsets.take_reset_and_query(group, topic.name(), queue_id.id);
        if let Some(reset_offset) = pending_reset {
            let leases = lease_queues.queues.entry(queue_id).or_default();
            leases::restart(
                self.broker,
                group,
                self.request.topic.name(),
                (queue_id, leases),
                reset_offset,
            );
        }

        // If the group has never read from this queue, commit an initial offset.
        if committed.is_none() && !initial_offset_needs_disk(self.request, queue_id, queue) {
            let initial_offset = find_initial_offset(self.broker, self.request, queue_id, queue);
            offsets.commit(group, topic.name(), queue_id.id, initial_offset);
            committed = Some(initial_offset);
        }

        let committed = committed?;
        let leases = lease_queues
            .queues
            .entry(queue_id)
            .or_insert_with(|| QueuePopLeases::new(committed));

        // `committable_offset` is the offset of the first message that the leases regard as
        // unconsumed. If the committed offset is higher, a pull consumer of the same group has
        // consumed further, so skip those messages.
        if committed > leases.committable_offset() {
            leases.skip_to(committed);
        }

        // An ordered pop has an `order_attempt_id`. If this pop has none but the leases are
        // ordered, the group has stopped consuming in order. Messages whose lease has expired must
        // now move to the retry topic, so wake the service that moves them.
        if self.request.order_attempt_id.is_none() && leases.is_ordered() {
            leases.forget_order();
            self.broker.pop_leases.signal().wake();
        }
        Some(leases)
    }

    /// Reads the next messages of a queue from memory, and adds them to the pop's result. Returns
    /// `NeedsDisk` if the queue can be served only by `attempt_with_disk`. Otherwise returns
    /// `Done`, even if no message was added.
    fn read_from_memory(
        &mut self,
        lease_queues: &mut GroupTopicPopLeasesInner,
        queue_id: PopQueueId,
        topic: &Topic,
        queue: &Arc<ConsumeQueue>,
    ) -> MemoryReadOutcome {
        // `sync_leases` returns `None` if the group's initial offset in the queue must first be
        // found on disk.
        let Some(leases) = self.sync_leases(lease_queues, queue_id, topic, queue) else {
            return MemoryReadOutcome::NeedsDisk;
        };
        let next_offset = leases.next_pop_offset();

        match self.decide(leases) {
            OrderedPopDecision::Next(_) => {}
            // Another consumer holds this ordered queue, so there is nothing to read.
            OrderedPopDecision::Blocked => return MemoryReadOutcome::Done,
            // Messages of an ordered queue are due for redelivery, which only `attempt_with_disk`
            // does.
            OrderedPopDecision::Redeliver(_) => return MemoryReadOutcome::NeedsDisk,
        }

        let is_caught_up = next_offset == queue.max_offset();
        if is_caught_up {
            return MemoryReadOutcome::Done;
        }

        let records_start = self.records.len();
        match self.append_records_from_memory(topic, queue_id, queue, next_offset) {
            // The messages are not in memory.
            NonBlockingGetOutcome::Cold => {
                self.records.truncate(records_start);
                MemoryReadOutcome::NeedsDisk
            }
            NonBlockingGetOutcome::Done(_) if !self.reserve(self.records.len()) => {
                // The memory budget has no room for these records. Discard them, and note how much
                // memory the next attempt must reserve.
                self.memory_denied_bytes = Some(self.records.len());
                self.has_unscanned_messages = true;
                self.records.truncate(records_start);
                MemoryReadOutcome::Done
            }
            NonBlockingGetOutcome::Done(result) => {
                self.prepare_lease(lease_queues, queue_id, queue, &result, records_start);
                MemoryReadOutcome::Done
            }
        }
    }

    /// Appends to `self.records` as many of the queue's records from `offset` on as fit into the
    /// result.
    #[inline]
    fn append_records_from_memory(
        &mut self,
        topic: &Topic,
        queue_id: PopQueueId,
        queue: &Arc<ConsumeQueue>,
        offset: i64,
    ) -> NonBlockingGetOutcome {
        // The store request borrows `self`, so `records` is moved out of `self` during the read. As
        // a result, `store_request` sees an empty buffer and computes a `max_bytes` that is too
        // large. The correct value is therefore set here.
        let mut records = std::mem::take(&mut self.records);
        let outcome = {
            let mut request = self.store_request(topic.name(), queue_id, offset);
            request.max_bytes = self.max_bytes.saturating_sub(records.len());
            self.broker
                .store
                .get_message(Some(queue), &request, &mut records)
        };
        self.records = records;
        outcome
    }

    /// Adds the records that were just read from `queue` to the pop's result, as one batch. Also
    /// prepares a *lease* on the batch, which hides it from other consumers for some time. The
    /// lease takes effect only in [`Self::finish`].
    ///
    /// `read_result` is the store's report on that read. The records begin at `records_start` in
    /// `self.records`.
    fn prepare_lease(
        &mut self,
        lease_queues: &mut GroupTopicPopLeasesInner,
        queue_id: PopQueueId,
        queue: &ConsumeQueue,
        read_result: &GetMessageResult,
        records_start: usize,
    ) {
        // With these statuses, the store has reported where the next read begins, even if it found
        // no message. With any other status, nothing is leased and the queue's position stays
        // unchanged.
        let next_offset = match read_result.status {
            GetMessageStatus::Found
            | GetMessageStatus::NoMatchedMessage
            | GetMessageStatus::MessageWasRemoving
            | GetMessageStatus::OffsetFoundNull
            | GetMessageStatus::OffsetTooSmall => read_result.next_begin_offset,
            _ => return,
        };

        let message_offsets: Vec<i64> = records(&self.records[records_start..])
            .map_while(Result::ok)
            .map(|record| leases::queue_offset_in(queue.topic(), &record))
            .collect();

        let ordered_pop_info = self.ordered_batch_info();

        let remaining = (queue.max_offset() - next_offset).max(0);
        self.remaining_count += remaining;
        let Some(queue_leases) = lease_queues.queues.get_mut(&queue_id) else {
            return;
        };

        // If no message has matched the pop's filter, move past the scanned messages without
        // leasing them.
        if message_offsets.is_empty() {
            queue_leases.advance(next_offset);
            self.has_unscanned_messages |= remaining > 0;
            leases::commit_acked_offset(
                self.broker,
                &self.request.group,
                self.request.topic.name(),
                queue_id,
                queue_leases,
            );
            return;
        }

        // Prepare the lease, without applying it yet.
        let lease_period = (self.pop_time, self.invisible_until_ms());
        let Some(change) = queue_leases.prepare_lease(
            &message_offsets,
            next_offset,
            lease_period,
            ordered_pop_info,
        ) else {
            // The messages cannot be leased, because their offsets do not fit into one batch. So
            // they must not be delivered either: discard their records.
            self.records.truncate(records_start);
            return;
        };

        // Collect the lease for the log and for `finish`, and add the batch to the result.
        let group = &*self.request.group;
        let topic = self.request.topic.name();
        self.lease_encoder.push(group, topic, queue_id, &change);
        self.message_count += message_offsets.len();
        if let PopLeaseChange::Leased { id: batch, .. } = &change {
            self.batches.push(PoppedQueueBatch {
                lite_topic_queue_name: None,
                queue: queue_id,
                batch: *batch,
                offsets: message_offsets,
                reconsume_times: Box::default(),
                record_byte_range: records_start..self.records.len(),
            });
        }
        self.lease_changes.push((queue_id, change));
    }

    /// Returns the details of an ordered pop that are stored with a batch's lease. Returns `None`
    /// if this pop is not ordered.
    #[inline]
    fn ordered_batch_info(&self) -> Option<OrderedPopBatchInfo> {
        Some(OrderedPopBatchInfo {
            attempt_id: self.request.order_attempt_id.as_ref()?.clone(),
            reconsume_times: Box::default(),
        })
    }

    /// Ends a pop attempt, and returns the popped messages. A *lease* hides popped messages from
    /// other consumers for some time. The leases that the attempt has prepared are first appended
    /// to the log, and only then applied in memory, to `lease_queues`.
    ///
    /// If there are no messages, the outcome tells the caller what to do next.
    fn finish(
        mut self,
        topic_leases: &GroupTopicPopLeases,
        lease_queues: &mut GroupTopicPopLeasesInner,
        lease_topic: &Topic,
    ) -> PopAttemptOutcome {
        let broker = self.broker;

        // The epoch rises whenever the log may have lost records. Read it before the append, so
        // that a loss of these lease records is noticed before the response is sent.
        let ack_epoch = broker.pending_send_acks.epoch();
        let mut end_phy_offset = 0;
        if !self.lease_encoder.is_empty() {
            match append_leases(broker, lease_topic, self.lease_encoder.body()) {
                Ok(appended) => end_phy_offset = appended.end_phy_offset,
                Err(error) => return PopAttemptOutcome::Refused(leases::refusal(&error)),
            }
        }

        // If nothing was popped, ask for another attempt when memory was lacking, or when some
        // messages have not been scanned yet.
        if self.batches.is_empty() {
            return if let Some(bytes) = self.memory_denied_bytes {
                PopAttemptOutcome::NeedsMemory(bytes)
            } else if self.has_unscanned_messages {
                PopAttemptOutcome::TryAgain
            } else {
                PopAttemptOutcome::NoMessages
            };
        }

        // Apply the leases. Also advance the group's pull offset in each queue, which records how
        // far the queue's messages have been delivered.
        let offsets = &broker.metadata.offsets;
        let GroupTopicPopLeases { group, topic, .. } = topic_leases;
        for (queue_id, change) in self.lease_changes.drain(..) {
            if let Some(leases) = lease_queues.queues.get_mut(&queue_id) {
                leases.apply(&change);
                let stored_topic = queue_id.topic_kind.topic(group, topic);
                offsets.commit_pull_offset(
                    group,
                    &stored_topic,
                    queue_id.id,
                    leases.next_pop_offset(),
                );
            }
        }
        broker.pop_leases.schedule_expiry(self.invisible_until_ms());

        self.deliver(DurabilityRequirement {
            ack_level: SendAckLevel::Confirmed,
            end_phy_offset,
            pending_ack_table_epoch: ack_epoch,
        })
    }

    /// Builds the result of the pop. Also counts the popped messages in the statistics and quotas,
    /// and wakes another waiting pop if messages remain.
    ///
    /// `durability` says how durable the new leases must be before the response is sent.
    #[inline]
    fn deliver(self, durability: DurabilityRequirement) -> PopAttemptOutcome {
        let broker = self.broker;
        let node = &self.broker.node;
        let request = self.request;

        let count = self.message_count as u64;
        let bytes = self.records.len() as u64;
        let group_stats = request.topic.group_stats(&node.stats, &request.group);
        node.stats.record_get(&group_stats, count, bytes);
        request
            .quotas()
            .charge_poll((count, bytes), || node.clock.monotonic());

        // Wake the next waiting pop if this pop may have left messages behind.
        //
        // An ordered pop that names no queue always wakes the next pop. Several ordered queues may
        // have become free with only one wake-up, and this pop may not have read all these queues.
        let is_ordered_without_queue_id =
            request.order_attempt_id.is_some() && request.queue_id.is_none();
        let suspended_polls = &broker.suspended_polls;
        if let Some(lite_client) = &request.lite_client {
            broker
                .lite_subscriptions
                .wake_if_ready(lite_client.key(request), suspended_polls);
        } else if self.remaining_count > 0
            || self.has_unscanned_messages
            || is_ordered_without_queue_id
        {
            suspended_polls.wake_pop(request.topic.name(), &request.group);
        }

        PopAttemptOutcome::Popped(Box::new(PopResult {
            pop_time: self.pop_time,
            remaining_count: self.remaining_count,
            batches: self.batches,
            records: self.records,
            memory: self.memory.take(),
            durability,
        }))
    }
}

/// Appends a record with encoded lease changes to the log. The append does not write the record to
/// the log's file, so the caller must start that write.
fn append_leases(
    broker: &BrokerState,
    topic: &Topic,
    body: &[u8],
) -> Result<AppendResult, PutError> {
    let host = broker.node.store_host();
    let message = PutMessage {
        queue: queue_of(broker, topic, 0)?,
        flag: 0,
        sys_flag: 0,
        born_timestamp: broker.node.clock.now_ms(),
        born_host: host,
        store_host: host,
        reconsume_times: 0,
        body,
        properties: b"",
        tags_code: TagsCode::Hash(0),
        unique_key: "",
        keys: "",
    };
    append(&broker.store, AppendPriority::Essential, &[message])
}

/// Whether a pop would find a message now. An ordered queue is skipped while another consumer holds
/// messages from it.
async fn has_message(broker: &Arc<BrokerState>, request: &ValidatedPopRequest) -> bool {
    for (topic_kind, topic) in source_topics(broker, request, false) {
        let ids = match request.queue_id {
            Some(id) if topic_kind == PopSourceTopicKind::Topic => id..id + 1,
            _ => 0..topic.config.read_queue_nums,
        };
        for first_id in ids.clone().step_by(QUEUES_PER_SLICE) {
            if first_id != ids.start {
                tokio::task::yield_now().await;
            }
            let slice = (first_id..ids.end).take(QUEUES_PER_SLICE);
            let queue_ids = slice.map(|id| PopQueueId { topic_kind, id });
            if any_queue_has_message(broker, request, &topic, queue_ids) {
                return true;
            }
        }
    }
    false
}

/// Whether a pop would find a message in one of these queues of `topic`.
fn any_queue_has_message(
    broker: &BrokerState,
    request: &ValidatedPopRequest,
    topic: &Topic,
    mut queue_ids: impl Iterator<Item = PopQueueId>,
) -> bool {
    let topic_leases = broker.pop_leases.find(&request.group, request.topic.name());
    let lease_queues = topic_leases
        .as_ref()
        .and_then(|topic_leases| topic_leases.lock());
    let now = broker.node.clock.now_ms();

    queue_ids.any(|queue_id| {
        let leases = lease_queues
            .as_ref()
            .and_then(|locked| locked.queues.get(&queue_id));
        queue_has_message(broker, request, topic, queue_id, leases, now)
    })
}

/// Whether a pop would find a message in one queue of `topic`. `leases` are the group's leases in
/// that queue, if it has any. The pop's filter is not applied to a retry topic.
fn queue_has_message(
    broker: &BrokerState,
    request: &ValidatedPopRequest,
    topic: &Topic,
    PopQueueId { topic_kind, id }: PopQueueId,
    leases: Option<&QueuePopLeases>,
    now: i64,
) -> bool {
    // Loading a cold queue would block, so such a queue counts as having no message.
    if topic.is_queue_cold(&broker.store, id) {
        return false;
    }
    let Some(Ok(queue)) = topic.queue(&broker.store, id) else {
        return false;
    };

    // Find the offset at which the next pop would begin.
    let next_offset = match (leases, &request.order_attempt_id) {
        // An `order_attempt_id` marks an ordered pop. Such a pop may get earlier messages again, or
        // may be blocked while another consumer has a lease in the queue.
        (Some(leases), Some(attempt_id)) => match leases.next_ordered(attempt_id, now) {
            OrderedPopDecision::Next(offset) => offset,
            OrderedPopDecision::Redeliver(_) => return true,
            OrderedPopDecision::Blocked => return false,
        },
        (Some(leases), None) => leases.next_pop_offset(),
        (None, _) => {
            let committed = broker
                .metadata
                .offsets
                .query(&request.group, topic.name(), id);
            committed.unwrap_or_else(|| queue.min_offset())
        }
    };

    let is_retry_topic = topic_kind != PopSourceTopicKind::Topic;
    next_offset < queue.max_offset()
        && (is_retry_topic || may_match(broker, request, queue, next_offset))
}

/// Whether the filter may match a message at or after this offset. The check makes only a single
/// read from memory. If that read leaves some messages unexamined, or if the messages are on disk,
/// a match cannot be ruled out, and the result is true.
fn may_match(
    broker: &BrokerState,
    request: &ValidatedPopRequest,
    queue: &ConsumeQueue,
    offset: i64,
) -> bool {
    if matches!(request.filter, SubscriptionFilter::All) {
        return true;
    }

    let store_request = GetMessageRequest {
        topic: queue.topic(),
        queue_id: queue.queue_id(),
        offset,
        max_count: 1,
        max_bytes: usize::MAX,
        filter: request.filter.as_filter(),
    };
    match broker.store.probe_message(&store_request) {
        NonBlockingGetOutcome::Done(result) => {
            let has_more = result.next_begin_offset < result.max_offset;
            result.status != GetMessageStatus::NoMatchedMessage || has_more
        }
        NonBlockingGetOutcome::Cold => true,
    }
}

/// The result of [`wait_for_message`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MessageWaitOutcome {
    /// A pop would find a message now.
    Available,
    /// No message became available in time.
    TimedOut,
    /// The wait was rejected, because too many consumers are waiting.
    TooManyWaiting,
}

/// Waits until a pop would find a message, but at most for `timeout`. Does not pop the message.
pub(crate) async fn wait_for_message(
    broker: &Arc<BrokerState>,
    request: &ValidatedPopRequest,
    timeout: Duration,
) -> MessageWaitOutcome {
    let deadline = Instant::now() + timeout;
    load_source_queues(broker, request).await;

    loop {
        // Register as a waiter before checking for messages. A message that arrives just after the
        // check then wakes this request.
        let Some(waiter) = register_waiter(broker, request) else {
            return MessageWaitOutcome::TooManyWaiting;
        };
        if has_message(broker, request).await {
            return MessageWaitOutcome::Available;
        }

        // While the request waits, it counts against the quotas for waiting polls.
        let Ok(_quota_slots) = request.quotas().admit_waiting_poll() else {
            return MessageWaitOutcome::TooManyWaiting;
        };
        if !waiter.woken_before(deadline).await {
            return if has_message(broker, request).await {
                MessageWaitOutcome::Available
            } else {
                MessageWaitOutcome::TimedOut
            };
        }

        // The request was woken, so check again. This function pops no message, so another waiting
        // pop should get the wake-up too. Dropping `waiter` here passes the wake-up on to that pop.
    }
}

/// Reads messages without leasing them, for PEEK_MESSAGE. Returns the records that were read, and
/// the number of messages that remain in the queues after those records. May block on the disk.
pub(crate) fn peek(broker: &Arc<BrokerState>, request: &ValidatedPopRequest) -> (BytesMut, i64) {
    let topic_leases = broker.pop_leases.find(&request.group, request.topic.name());
    let no_reservation = &mut None;
    let mut builder = PopResultBuilder::new(broker, request, no_reservation);
    let topic_name = request.topic.name();
    let queue_ids = match request.queue_id {
        Some(id) => id..id + 1,
        None => 0..request.topic.config.read_queue_nums,
    };

    for id in queue_ids {
        let Some(Ok(queue)) = request.topic.queue(&broker.store, id) else {
            continue;
        };
        let queue_id = PopQueueId {
            topic_kind: PopSourceTopicKind::Topic,
            id,
        };

        // Begin where the next pop would begin. A *lease* hides popped messages from other pops. So
        // if the queue has leases, the next pop begins after the leased messages. Otherwise it
        // begins at the committed offset.
        let offset_after_leases = topic_leases.as_ref().and_then(|topic_leases| {
            let lease_queues = topic_leases.lock()?;
            lease_queues
                .queues
                .get(&queue_id)
                .map(QueuePopLeases::next_pop_offset)
        });
        let offsets = &broker.metadata.offsets;
        let start_offset = offset_after_leases
            .or_else(|| offsets.query(&request.group, topic_name, id))
            .unwrap_or(0)
            .max(queue.min_offset());

        // Once the result is full, read no more messages, and only count the remaining ones.
        let mut end_offset = start_offset;
        if !builder.is_full() {
            let mut records = std::mem::take(&mut builder.records);
            let store_request = builder.store_request(topic_name, queue_id, start_offset);
            let result = broker.store.get_message_cold(&store_request, &mut records);
            builder.records = records;
            builder.message_count += result.message_count as usize;
            end_offset += i64::from(result.message_count);
        }
        builder.remaining_count += (queue.max_offset() - end_offset).max(0);
    }
    (builder.records, builder.remaining_count)
}
