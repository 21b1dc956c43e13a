//! Validates pop requests. The checks run in the same order as in upstream's `PopMessageProcessor`.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::filter::SubscriptionFilter;
use broker_core::metadata::subscription::validate_group;
use broker_core::metadata::topic::{MAX_RETRY_TOPIC_BYTES, Topic, perm};
use broker_core::pop::PopSourceTopicKind;
use broker_core::pop::handle::{ORDERED, ReceiptHandle};
use broker_core::pop::queue::MAX_BATCH;
use broker_core::quota::ConnectionQuotaPermits;
use config::broker::BrokerConfig;
use memory::LongPollReservation;
use protocol::body::SubscriptionGroupConfig;
use protocol::lite::{self, LiteGroupAttributes};
use protocol::quota::QuotaKind;
use protocol::response_code;

use super::consume_request::ConsumeAuthorizationRequest;
use super::{LitePopClient, PoppedQueueBatch, ValidatedPopRequest};
use crate::authorization::Authorized;
use crate::pull::subscription;
use crate::request_error::{RequestError, no_memory_for_poll};

/// The maximum length of a lite consumer's client id. It is limited because the state log repeats
/// the id in each row.
const MAX_LITE_CLIENT_ID_BYTES: usize = 512;
/// The maximum length of an attempt id, which is the most that a lease record can store. Clients
/// send a UUID.
const MAX_ATTEMPT_ID_BYTES: usize = u8::MAX as usize;

/// The parameters of a pop, as the consumer has sent them.
pub(crate) struct PopOptions<'a> {
    /// The queue to pop from. A negative value means any queue.
    pub(crate) queue_id: i32,
    pub(crate) max_count: i32,
    pub(crate) invisible_ms: i64,
    /// Type and text of the filter. An empty text matches every message.
    pub(crate) filter_type_and_expression: (&'a str, &'a str),
    /// The client's id, if the pop reads the lite topics that this client subscribes to. Such a pop
    /// needs an `order_attempt_id`, and has no filter.
    pub(crate) lite_client_id: Option<&'a str>,
    /// The quota permits of the consumer's connection.
    pub(crate) quota_permits: &'a ConnectionQuotaPermits,
    /// See [`ValidatedPopRequest::new_group_starts_from_last`].
    pub(crate) new_group_starts_from_last: bool,
    /// See [`ValidatedPopRequest::order_attempt_id`].
    pub(crate) order_attempt_id: Option<Box<str>>,
    /// See [`ValidatedPopRequest::connection_id`].
    pub(crate) connection_id: u64,
}

/// Validates a pop request with all its options. Also counts the request's connection toward the
/// connection limits of the user's and the group's quotas.
pub(crate) fn validate(
    broker: &Arc<BrokerState>,
    config: &BrokerConfig,
    request: &Authorized<ConsumeAuthorizationRequest<'_>>,
    options: PopOptions<'_>,
) -> Result<ValidatedPopRequest, RequestError> {
    let mut pop = validate_common(
        broker,
        config,
        request,
        options.queue_id,
        options.order_attempt_id,
    )?;

    // A pop from lite topics has a `lite_client_id`, because it reads the topics to which that
    // client has subscribed. Any other pop selects its messages with a filter.
    if let Some(client_id) = options.lite_client_id {
        check_lite_client(&pop, client_id)?;
        let group_settings = broker.metadata.groups.find(&pop.group);
        pop.lite_client = Some(LitePopClient {
            client_id: client_id.into(),
            user: request.principal().user().map(Box::from),
            is_administrator: request.principal().is_administrator(),
            subscribes_all_lite_topics: lite_attributes(group_settings.as_deref(), request)?
                .is_wildcard,
        });
    } else {
        set_filter(broker, config, &mut pop, options.filter_type_and_expression)?;

        // An ordered pop needs no retry topic, because its messages are retried in their queue.
        if pop.order_attempt_id.is_none() {
            let user = request.principal().ordinary_user();
            broker.admit_pop_retry_topic(user, &request.group, &request.topic)?;
        }
    }

    pop.quotas().admit_connection(options.quota_permits)?;

    // Return at least one message, and no more than the quotas on outgoing messages allow.
    let requested_count = usize::try_from(options.max_count).unwrap_or(0);
    pop.max_count = requested_count.clamp(1, pop.quotas().limit(QuotaKind::MessagesOut));
    pop.invisible_ms = options.invisible_ms;
    pop.new_group_starts_from_last = options.new_group_starts_from_last;
    pop.connection_id = options.connection_id;
    Ok(pop)
}

/// Compiles the filter of a pop, and reserves memory for the filter. An empty expression matches
/// every message.
pub(crate) fn set_filter(
    broker: &BrokerState,
    config: &BrokerConfig,
    pop: &mut ValidatedPopRequest,
    (kind, expression): (&str, &str),
) -> Result<(), RequestError> {
    if !expression.is_empty() {
        pop.filter =
            subscription::of_request(broker, config, kind, Some(expression))?.exact(expression);
        let memory = pop.filter.reserve(pop.memory(broker));
        pop.filter_memory = memory.ok_or_else(no_memory_for_poll)?;
    }
    Ok(())
}

/// Runs the checks that all pop-like requests share, and returns the validated request with default
/// options.
///
/// A negative `queue_id` means any queue. `order_attempt_id` is set only for an ordered pop.
pub(crate) fn validate_common(
    broker: &Arc<BrokerState>,
    config: &BrokerConfig,
    request: &Authorized<ConsumeAuthorizationRequest<'_>>,
    queue_id: i32,
    order_attempt_id: Option<Box<str>>,
) -> Result<ValidatedPopRequest, RequestError> {
    let group = &*request.group;
    let topic_name = &*request.topic;

    require_master(broker)?;
    let topic = readable_topic(broker, config, topic_name, queue_id)?;
    let user = request.principal().ordinary_user();
    let settings = consuming_group(broker, config, user, group, topic_name)?;

    // Popping creates consumer offsets for this group and topic, so check that the broker has room
    // for more offsets. A lite consumer group is exempt, because its offsets belong to the
    // individual lite topics, not to this parent topic.
    let is_lite_group = topic.is_lite_parent && settings.attributes.contains_key(lite::BIND_TOPIC);
    if !is_lite_group {
        broker
            .metadata
            .offsets
            .check_room(config, group, topic_name)?;
        broker.admit_offsets(config, user, group, topic_name)?;
    }

    if PopSourceTopicKind::Retry.topic(group, topic_name).len() > MAX_RETRY_TOPIC_BYTES {
        return Err(RequestError::new(
            response_code::INVALID_PARAMETER,
            format!(
                "the names {group} and {topic_name} are too long for a retry topic, which has both in its name and may have {MAX_RETRY_TOPIC_BYTES} characters: consume with pulls, or use shorter names"
            ),
        ));
    }

    if order_attempt_id
        .as_ref()
        .is_some_and(|id| id.len() > MAX_ATTEMPT_ID_BYTES)
    {
        return Err(RequestError::new(
            response_code::INVALID_PARAMETER,
            format!("the id of an attempt may have {MAX_ATTEMPT_ID_BYTES} bytes"),
        ));
    }

    Ok(ValidatedPopRequest {
        group: group.into(),
        topic,
        queue_id: (queue_id >= 0).then_some(queue_id),
        max_count: MAX_BATCH,
        invisible_ms: 0,
        filter: SubscriptionFilter::All,
        filter_memory: LongPollReservation::default(),
        user_memory: request.principal().user_memory(broker).cloned(),
        new_group_starts_from_last: false,
        order_attempt_id,
        connection_id: 0,
        user: request.principal().user_name().cloned(),
        user_quota: request.principal().quota().cloned(),
        group_quota: broker.metadata.groups.quota(&settings),
        lite_client: None,
    })
}

fn no_permission(remark: String) -> RequestError {
    RequestError::new(response_code::NO_PERMISSION, remark)
}

/// Looks up the topic `name`, and checks that messages may be popped from its queue `queue_id`. A
/// negative `queue_id` means any queue.
#[inline]
fn readable_topic(
    broker: &BrokerState,
    config: &BrokerConfig,
    name: &str,
    queue_id: i32,
) -> Result<Arc<Topic>, RequestError> {
    if !perm::is_readable(config.broker_permission) {
        return Err(no_permission(format!(
            "the broker[{}] pop message is forbidden",
            broker.node.settings.advertised_ip
        )));
    }

    let topic = require_topic(broker, name)?;
    if !perm::is_readable(topic.config.perm) {
        return Err(no_permission(format!(
            "the topic[{name}] peeking message is forbidden"
        )));
    }

    if queue_id >= topic.config.read_queue_nums {
        return Err(RequestError::new(
            response_code::INVALID_PARAMETER,
            format!(
                "queueId[{queue_id}] is illegal, topic:[{name}] topicConfig.readQueueNums:[{}]",
                topic.config.read_queue_nums
            ),
        ));
    }

    if name.starts_with(lite::QUEUE_PREFIX) {
        return Err(no_permission(format!(
            "{name} is the queue of a lite topic: consume it with a lite consumer, or with pulls"
        )));
    }
    Ok(topic)
}

/// Returns the settings of a consumer group, or an error if the group may not consume `topic`.
/// Creates a missing group if the configuration allows that.
#[inline]
fn consuming_group(
    broker: &BrokerState,
    config: &BrokerConfig,
    user: Option<&str>,
    group: &str,
    topic: &str,
) -> Result<Arc<SubscriptionGroupConfig>, RequestError> {
    // A group's name is normally validated when the group is created. But a group whose name has
    // the prefix of a light queue (LMQ) exists implicitly, and is never created. So validate such a
    // name here.
    if store::is_light_queue(group)
        && let Err(error) = validate_group(group)
    {
        let remark =
            format!("a group that pops needs a name that its retry topic can have: {error}");
        return Err(RequestError::new(response_code::INVALID_PARAMETER, remark));
    }

    let groups = &broker.metadata.groups;
    let Some(settings) = broker.find_or_create_group(config, user, group)? else {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
            format!("subscription group [{group}] does not exist"),
        ));
    };

    if !settings.consume_enable {
        return Err(no_permission(format!(
            "subscription group no permission, {group}"
        )));
    }
    if groups.is_forbidden(group, topic, subscription::READ_FORBIDDEN_BIT) {
        return Err(no_permission(format!(
            "the consumer group[{group}] is forbidden for topic[{topic}]"
        )));
    }
    Ok(settings)
}

/// Checks that the topic of a pop has lite topics, and that the client id has a valid length.
pub(super) fn check_lite_client(
    pop: &ValidatedPopRequest,
    client_id: &str,
) -> Result<(), RequestError> {
    let remark = if !pop.topic.is_lite_parent {
        let name = pop.topic.name();
        format!("the topic {name} has no lite topics: it needs the attribute message.type=LITE")
    } else if !(1..=MAX_LITE_CLIENT_ID_BYTES).contains(&client_id.len()) {
        format!("the id of a client must have 1 to {MAX_LITE_CLIENT_ID_BYTES} bytes")
    } else {
        return Ok(());
    };
    Err(RequestError::new(response_code::INVALID_PARAMETER, remark))
}

/// Returns the lite attributes of the request's consumer group. Fails unless the group is bound to
/// the request's topic.
pub(super) fn lite_attributes<'a>(
    settings: Option<&'a SubscriptionGroupConfig>,
    ConsumeAuthorizationRequest { group, topic, .. }: &ConsumeAuthorizationRequest<'_>,
) -> Result<LiteGroupAttributes<'a>, RequestError> {
    let attributes = settings.and_then(|settings| LiteGroupAttributes::of(&settings.attributes));
    let bound = attributes.filter(|attributes| attributes.parent_topic == *topic);
    bound.ok_or_else(|| {
        RequestError::new(
            response_code::INVALID_PARAMETER,
            format!(
                "the group {group} cannot consume lite topics of {topic}: it needs the attribute {}={topic}",
                lite::BIND_TOPIC
            ),
        )
    })
}

/// Fails unless this broker is the master.
pub(crate) fn require_master(broker: &BrokerState) -> Result<(), RequestError> {
    if broker.node.is_master() {
        return Ok(());
    }
    let error = broker.not_master();
    Err(RequestError::not_master(error.code(), error.to_string()))
}

pub(crate) fn require_topic(broker: &BrokerState, topic: &str) -> Result<Arc<Topic>, RequestError> {
    broker.metadata.topics.get(topic).ok_or_else(|| {
        RequestError::new(
            response_code::TOPIC_NOT_EXIST,
            format!("topic[{topic}] not exist, apply first please!"),
        )
    })
}

/// Returns the revive queue id to put into responses and receipt handles. This broker has no revive
/// queues, so the id only tells whether the pop is ordered.
pub(crate) fn revive_queue_id(pop: &ValidatedPopRequest) -> i32 {
    match pop.order_attempt_id {
        Some(_) => ORDERED,
        None => 0,
    }
}

/// The handle of a popped message.
pub(crate) fn receipt_handle(
    broker: &BrokerState,
    pop: &ValidatedPopRequest,
    part: &PoppedQueueBatch,
    offset: i64,
) -> ReceiptHandle {
    ReceiptHandle {
        batch: part.batch,
        invisible_ms: pop.invisible_ms,
        revive_queue_id: revive_queue_id(pop),
        queue: part.queue,
        broker_name: broker.node.name().into(),
        queue_offset: offset,
        lite_topic: None,
    }
}
