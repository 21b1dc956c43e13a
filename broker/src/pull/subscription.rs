//! Checks whether a pull is allowed (upstream `PullMessageProcessor`), and finds its subscription,
//! which is either in the request or registered by the group's heartbeats.

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::filter::{MAX_TAG_EXPRESSION_BYTES, SUBSCRIBE_ALL, SubscriptionFilter};
use broker_core::longpolling::{ForkAhead, ValidatedPullRequest};
use broker_core::metadata::topic::{Topic, perm};
use broker_core::node::role::ReplicaRole;
use config::broker::BrokerConfig;
use protocol::body::{SubscriptionData, SubscriptionGroupConfig};
use protocol::constants::MASTER_ID;
use protocol::pull::PullHeader;
use protocol::static_topic::LOGICAL_FIELD;
use protocol::{RemotingCommand, lite, request_code, response_code};
use remoting::Connection;
use remoting::server::RemotingRequestView;
use store::ConsumeQueue;

use super::forks::Consumer;
use crate::append::static_topics::physical_queue;
use crate::authorization::{AccessControlledRequest, AclResources, Principal, consume_resources};
use crate::cold_queues::require_loaded;
use crate::request_error::{RequestError, forbidden, no_memory_for_poll};

/// Bits of a pull's `sysFlag`.
mod flag {
    pub(super) const COMMIT_OFFSET: i32 = 1;
    pub(super) const SUSPEND: i32 = 2;
    pub(super) const SUBSCRIPTION: i32 = 4;
    pub(super) const CLASS_FILTER: i32 = 8;
}

const TAG: &str = "TAG";
const SQL92: &str = "SQL92";
/// Longest wait that a pull may ask for; clients ask for 15 to 20 s and give up after 30 s.
const MAX_SUSPEND: Duration = Duration::from_secs(120);
/// The longest time for which a pull waits if its filter may have skipped messages. A pull may have
/// skipped messages if its offset is ahead of the group's committed offset.
///
/// A push consumer commits past skipped messages only after a pull returns nothing. Until then, the
/// skipped messages look like a backlog, so the pull should return soon.
const MAX_SUSPEND_AFTER_SKIPPED: Duration = Duration::from_secs(1);
/// The bit that forbids a consumer group to read a topic, in the group's `forbiddenTable` entry for
/// that topic (upstream `PermName.INDEX_PERM_READ`).
pub(crate) const READ_FORBIDDEN_BIT: u32 = 2;

struct PullRequest<'a> {
    request_code: i32,
    header: PullHeader<'a>,
}

impl AccessControlledRequest for PullRequest<'_> {
    fn code(&self) -> i32 {
        self.request_code
    }

    fn resources(&self) -> AclResources<'_> {
        consume_resources(&self.header.consumer_group, &self.header.topic)
    }
}

/// Validates a pull request, commits the consumer offset in that request, and returns what has to
/// be read. The checks run in the same order as in upstream's `PullMessageProcessor`.
pub(crate) fn check(
    broker: &Arc<BrokerState>,
    connection: &Connection,
    principal: &Principal,
    config: &BrokerConfig,
    request: &RemotingRequestView<'_>,
) -> Result<ValidatedPullRequest, RequestError> {
    let pull = principal.authorize(PullRequest {
        request_code: request.header.code,
        header: PullHeader::parse(&request.header)?,
    })?;
    let header = &pull.header;
    let group = &*header.consumer_group;

    let role = broker.node.role.role();
    check_role(broker, config, role)?;
    check_broker_permission(broker, config, request.header.code)?;
    let user = principal.ordinary_user();
    let group_config = consumable_group(broker, config, user, group)?;
    let topic = readable_topic(broker, &header.topic)?;

    // For a static topic, the client names a logical queue, which is mapped to a physical one.
    let queue_id = match &topic.config.mapping_detail {
        Some(mapping) => {
            let logical_field = request.header.ext_get(LOGICAL_FIELD);
            physical_queue(mapping, header.queue_id, logical_field.as_deref())?
        }
        None => header.queue_id,
    };
    if !(0..topic.config.read_queue_nums).contains(&queue_id) {
        return Err(RequestError::new(
            response_code::SYSTEM_ERROR,
            format!(
                "queueId[{}] is illegal, topic:[{}] topicConfig.readQueueNums:[{}] consumer:[{}]",
                header.queue_id,
                header.topic,
                topic.config.read_queue_nums,
                connection.peer()
            ),
        ));
    }

    // Fail if the group has no offsets for this topic yet, and the table of offsets is full.
    broker
        .metadata
        .offsets
        .check_room(config, group, &header.topic)?;
    broker.admit_offsets(config, user, group, &header.topic)?;

    let filter = subscription(broker, connection, header, config)?;
    let queue = open_queue(broker, &topic, queue_id)?;

    // Only a master commits the consumer offset in the request. An offset past the end of the queue
    // may show that the consumer has read messages that were since lost. `has_committed_past_end`
    // passes that hint on to the code that reads the messages.
    let should_commit = header.sys_flag & flag::COMMIT_OFFSET != 0 && role == ReplicaRole::Master;
    let has_committed_past_end = should_commit && header.commit_offset > queue.max_offset();

    // A *fork* is a point at which the log lost its tail, so that new messages reuse the queue
    // offsets of lost ones. `fork` is set if the consumer has not yet crossed such a point. The
    // consumer's offset may then count lost messages, and committing it would skip new messages. So
    // commit at most the offset at which the queue ended at the fork.
    let fork = fork_ahead(broker, connection, principal, header, queue_id);
    if should_commit {
        let fork_offset = fork
            .as_ref()
            .map_or(i64::MAX, |ahead| ahead.fork.end_offset);
        let offset = header.commit_offset.min(fork_offset);
        broker
            .metadata
            .offsets
            .commit(group, &header.topic, queue_id, offset);
    }

    let suspend_timeout = suspend_timeout(broker, config, header, &filter);

    // The response suggests the broker for the next pull: one id for a consumer that is far behind,
    // and one for any other consumer.
    let suggested_broker_ids = if config.slave_read_enable {
        let id_for_slow_consumer = group_config.which_broker_when_consume_slowly;
        (id_for_slow_consumer, group_config.broker_id)
    } else {
        (MASTER_ID, MASTER_ID)
    };

    Ok(ValidatedPullRequest {
        opaque: request.header.opaque,
        serialize_type: request.serialize_type,
        namespace: request.namespace().cloned(),
        group: group.into(),
        queue,
        topic,
        queue_offset: header.queue_offset,
        has_committed_past_queue_end: has_committed_past_end,
        fork,
        max_message_count: u32::try_from(header.max_msg_nums).unwrap_or(0),
        max_bytes: header
            .max_msg_bytes
            .and_then(|bytes| usize::try_from(bytes).ok())
            .filter(|bytes| *bytes > 0)
            .unwrap_or(usize::MAX),
        filter_memory: filter
            .reserve(principal.memory(broker))
            .ok_or_else(no_memory_for_poll)?,
        filter,
        suspend_timeout,
        suggested_broker_ids,
        user: principal.user_name().cloned(),
        user_memory: principal.user_memory(broker).cloned(),
        user_quota: None,
        group_quota: broker.metadata.groups.quota(&group_config),
        quota_permits: None,
    })
}

/// Rejects the pull if this broker does not serve pulls in its current role.
#[inline]
fn check_role(
    broker: &BrokerState,
    config: &BrokerConfig,
    role: ReplicaRole,
) -> Result<(), RequestError> {
    let may_read = match role {
        ReplicaRole::Master => true,
        // While the master is gone, name servers may advertise this slave as the master. The slave
        // must then serve pulls even without `slaveReadEnable`.
        ReplicaRole::Slave if config.enable_slave_acting_master => {
            config.slave_read_enable || !broker.metadata_sync.is_master_reachable()
        }
        ReplicaRole::Slave => config.slave_read_enable,
        ReplicaRole::Undecided => false,
    };
    if may_read {
        return Ok(());
    }

    Err(match role {
        ReplicaRole::Slave => RequestError::new(
            response_code::SYSTEM_BUSY,
            "[REJECTREQUEST]system busy, start flow control for a while: this slave serves no pulls (slaveReadEnable)",
        ),
        _ => broker.not_master().into(),
    })
}

/// Rejects the pull if the broker's configuration forbids pulls with this request code.
#[inline]
fn check_broker_permission(
    broker: &BrokerState,
    config: &BrokerConfig,
    code: i32,
) -> Result<(), RequestError> {
    if !perm::is_readable(config.broker_permission) {
        return Err(RequestError::forbidden(
            forbidden::BROKER,
            format!(
                "the broker[{}] pulling message is forbidden",
                broker.node.settings.advertised_ip
            ),
        ));
    }

    if code == request_code::LITE_PULL_MESSAGE && !config.lite_pull_message_enable {
        return Err(RequestError::forbidden(
            forbidden::BROKER,
            format!(
                "the broker[{}] for lite pull consumer is forbidden",
                broker.node.settings.advertised_ip
            ),
        ));
    }
    Ok(())
}

/// Returns the configuration of the pull's consumer group. A missing group is created if automatic
/// creation is allowed. Fails if the group still does not exist, or may not consume.
#[inline]
fn consumable_group(
    broker: &BrokerState,
    config: &BrokerConfig,
    user: Option<&str>,
    group: &str,
) -> Result<Arc<SubscriptionGroupConfig>, RequestError> {
    let Some(group_config) = broker.find_or_create_group(config, user, group)? else {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
            format!("subscription group [{group}] does not exist"),
        ));
    };

    broker.clients.forced_rebalances.note_pull(group);
    if !group_config.consume_enable {
        return Err(RequestError::forbidden(
            forbidden::GROUP,
            format!("subscription group no permission, {group}"),
        ));
    }
    Ok(group_config)
}

/// The topic with this name. Fails if it does not exist or is not readable.
#[inline]
fn readable_topic(broker: &BrokerState, name: &str) -> Result<Arc<Topic>, RequestError> {
    let Some(topic) = broker.metadata.topics.get(name) else {
        return Err(RequestError::new(
            response_code::TOPIC_NOT_EXIST,
            format!("topic[{name}] not exist, apply first please!"),
        ));
    };

    if !perm::is_readable(topic.config.perm) {
        return Err(RequestError::forbidden(
            forbidden::TOPIC,
            format!("the topic[{name}] pulling message is forbidden"),
        ));
    }
    Ok(topic)
}

/// Returns the topic's consume queue with the physical id `queue_id`. Fails if the queue is
/// [cold](crate::cold_queues).
#[inline]
fn open_queue(
    broker: &BrokerState,
    topic: &Topic,
    queue_id: i32,
) -> Result<Arc<ConsumeQueue>, RequestError> {
    require_loaded(broker, topic, queue_id)?;
    match topic.queue(&broker.store, queue_id) {
        Some(Ok(queue)) => Ok(Arc::clone(queue)),
        Some(Err(error)) => Err(RequestError::new(
            response_code::SYSTEM_ERROR,
            error.to_string(),
        )),
        None => Err(RequestError::new(
            response_code::SYSTEM_ERROR,
            "no such queue",
        )),
    }
}

/// Returns the oldest fork of the log that the pull's consumer has not safely passed (*crossed*)
/// yet, if any. A *fork* is a point at which the log lost its tail, so the offset of such a
/// consumer may have to be rewound.
#[inline]
fn fork_ahead(
    broker: &BrokerState,
    connection: &Connection,
    principal: &Principal,
    header: &PullHeader<'_>,
    queue_id: i32,
) -> Option<Box<ForkAhead>> {
    if broker.state_log.forks().is_empty() {
        return None;
    }

    let consumer = Consumer {
        group: &header.consumer_group,
        topic: &header.topic,
        queue_id,
        connection_id: connection.id(),
        address: principal.address(),
    };
    let has_commit_flag = header.sys_flag & flag::COMMIT_OFFSET != 0;
    consumer.fork_ahead(
        broker,
        header.queue_offset,
        header.commit_offset,
        has_commit_flag,
    )
}

/// Returns how long the pull may wait for new messages, or `None` if it does not ask to wait.
#[inline]
fn suspend_timeout(
    broker: &BrokerState,
    config: &BrokerConfig,
    header: &PullHeader<'_>,
    filter: &SubscriptionFilter,
) -> Option<Duration> {
    let timeout = (header.sys_flag & flag::SUSPEND != 0).then(|| {
        let requested_ms = if config.long_polling_enable {
            header.suspend_timeout_millis
        } else {
            config.short_polling_time_mills
        };
        let max_timeout = if may_have_skipped_messages(broker, header, filter) {
            MAX_SUSPEND_AFTER_SKIPPED
        } else {
            MAX_SUSPEND
        };
        Duration::from_millis(u64::try_from(requested_ms).unwrap_or(0)).min(max_timeout)
    });

    timeout.filter(|timeout| !timeout.is_zero())
}

/// Whether the filter of a push consumer may have skipped messages between the committed offset and
/// the offset of this pull.
fn may_have_skipped_messages(
    broker: &BrokerState,
    header: &PullHeader<'_>,
    filter: &SubscriptionFilter,
) -> bool {
    let committed_offset = match header.sys_flag & flag::COMMIT_OFFSET {
        0 => 0,
        _ => header.commit_offset,
    };
    let group = &header.consumer_group;
    !matches!(filter, SubscriptionFilter::All)
        && header.queue_offset > committed_offset
        && broker
            .clients
            .consumers
            .group(group)
            .is_some_and(|members| !members.is_pull() && !members.is_broadcasting())
}

/// Returns the tag filter of a subscription that a heartbeat registered. Returns `None` if the
/// subscription is invalid or does not filter by tags.
pub(crate) fn tag_filter(
    broker: &BrokerState,
    subscription: &SubscriptionData,
) -> Option<SubscriptionFilter> {
    if !is_tag(&subscription.expression_type) {
        return None;
    }
    registered_tag_filter(broker, subscription).ok()
}

/// Prepares a pull for forwarding to the master, by adding the consumer's subscription to the
/// request. The subscription is the one that the consumer's heartbeats have registered on this
/// broker. It is added only if this broker would accept the pull.
///
/// A master that has just started may get no heartbeat for 30 s. Until the first heartbeat arrives,
/// the master would reject any pull that carries no subscription.
pub(crate) fn add_subscription(
    broker: &BrokerState,
    connection: &Connection,
    header: &PullHeader<'_>,
    pull: RemotingCommand,
) -> RemotingCommand {
    let members = broker.clients.consumers.group(&header.consumer_group);
    let Some(registered) = members.and_then(|members| members.subscription(&header.topic)) else {
        return pull;
    };
    let has_subscription = header.sys_flag & flag::SUBSCRIPTION != 0;
    if has_subscription || subscription(broker, connection, header, &broker.node.config()).is_err()
    {
        return pull;
    }

    let sys_flag = header.sys_flag | flag::SUBSCRIPTION;
    pull.with_ext("sysFlag", sys_flag.to_string())
        .with_ext("subscription", &registered.sub_string)
        .with_ext("expressionType", &registered.expression_type)
}

/// The filter of a pull, from the request itself or else from the group's heartbeats.
fn subscription(
    broker: &BrokerState,
    connection: &Connection,
    header: &PullHeader<'_>,
    config: &BrokerConfig,
) -> Result<SubscriptionFilter, RequestError> {
    if header.sys_flag & flag::SUBSCRIPTION == 0 {
        return registered_filter(broker, connection, header, config);
    }

    if header.sys_flag & flag::CLASS_FILTER != 0 {
        return Err(RequestError::new(
            response_code::SYSTEM_ERROR,
            "class filters are not served",
        ));
    }
    let expression_type = header.expression_type.as_deref().unwrap_or_default();
    of_request(
        broker,
        config,
        expression_type,
        header.subscription.as_deref(),
    )
}

/// Returns the filter that the consumer group has registered, through its heartbeats, for the topic
/// of a pull. Fails if the group may not read the topic, or if its subscription is missing, stale
/// or invalid.
///
/// The checks run in upstream's order, which decides the error that a client sees.
#[inline]
fn registered_filter(
    broker: &BrokerState,
    connection: &Connection,
    header: &PullHeader<'_>,
    config: &BrokerConfig,
) -> Result<SubscriptionFilter, RequestError> {
    let group = &*header.consumer_group;
    let Some(members) = broker.clients.consumers.group(group) else {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_NOT_EXIST,
            "the consumer's group info not exist",
        ));
    };

    let group_config = broker.metadata.groups.find(group);
    if members.is_broadcasting() && group_config.is_some_and(|g| !g.consume_broadcast_enable) {
        return Err(RequestError::forbidden(
            forbidden::BROADCASTING,
            format!("the consumer group[{group}] can not consume by broadcast way"),
        ));
    }
    check_not_forbidden(broker, group, &header.topic)?;

    let Some(subscription) = members.subscription(&header.topic) else {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_NOT_EXIST,
            "the consumer's subscription not exist",
        ));
    };

    // The pull carries the version of the consumer's subscription. If the group's registered
    // subscription has a lower version, it is normally stale, because the consumer's heartbeat has
    // not arrived yet. But if a heartbeat on this connection has already reported the pull's
    // version, the subscription is not stale. Its lower version may then come from another member
    // whose clock is behind.
    let is_stale = subscription.sub_version < header.sub_version
        && !members.has_reported_version(connection.id(), &header.topic, header.sub_version);
    if is_stale {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_NOT_LATEST,
            "the consumer's subscription not latest",
        ));
    }

    let expression_type = &subscription.expression_type;
    let sql_filter = if is_tag(expression_type) {
        None
    } else {
        // Heartbeats are accepted even with an invalid expression, so the pull has to report the
        // error (upstream `ConsumerFilterManager.build`).
        let filter =
            parse_sql(broker, expression_type, &subscription.sub_string).map_err(|error| {
                RequestError::new(response_code::FILTER_DATA_NOT_EXIST, error.remark)
            })?;
        check_property_filter_enabled(config, expression_type)?;
        Some(filter)
    };

    // With `rejectPullConsumerEnable`, a pull consumer must be a registered member of its group.
    if config.reject_pull_consumer_enable
        && members.is_pull()
        && !members.contains_connection(connection.id())
    {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_NOT_EXIST,
            "the consumer's group info not exist",
        ));
    }

    match sql_filter {
        Some(filter) => Ok(filter),
        None => registered_tag_filter(broker, &subscription),
    }
}

/// Fails if the group's forbidden table does not allow the group to read the topic. For a lite
/// topic, the parent topic is checked as well.
#[inline]
fn check_not_forbidden(broker: &BrokerState, group: &str, topic: &str) -> Result<(), RequestError> {
    let groups = &broker.metadata.groups;
    let is_forbidden = |name: &str| groups.is_forbidden(group, name, READ_FORBIDDEN_BIT);

    let lite_topic = lite::parse_queue_name(topic);
    if is_forbidden(topic) || lite_topic.is_some_and(|(parent, _)| is_forbidden(parent)) {
        return Err(RequestError::forbidden(
            forbidden::SUBSCRIPTION,
            format!("the consumer group[{group}] is forbidden for topic[{topic}]"),
        ));
    }
    Ok(())
}

/// Returns the filter for a tag subscription that a heartbeat registered. If the client has
/// supplied tag hashes, the filter uses them.
fn registered_tag_filter(
    broker: &BrokerState,
    subscription: &SubscriptionData,
) -> Result<SubscriptionFilter, RequestError> {
    let text = &subscription.sub_string;
    if text == SUBSCRIBE_ALL
        || text.len() > MAX_TAG_EXPRESSION_BYTES
        || !(1..=MAX_TAG_EXPRESSION_BYTES).contains(&subscription.code_set.len())
    {
        return parse_tags(broker, text);
    }

    // The set yields the hashes in ascending order, which the filter requires.
    let hashes = subscription.code_set.iter().map(|c| i64::from(*c));
    Ok(SubscriptionFilter::Tags(hashes.collect()))
}

/// The filter for the expression in a request. `kind` is the type of the expression.
pub(crate) fn of_request(
    broker: &BrokerState,
    config: &BrokerConfig,
    kind: &str,
    expression: Option<&str>,
) -> Result<SubscriptionFilter, RequestError> {
    if is_tag(kind) {
        return parse_tags(broker, expression.unwrap_or(SUBSCRIBE_ALL));
    }
    let filter = parse_sql(broker, kind, expression.unwrap_or_default())?;
    check_property_filter_enabled(config, kind).map(|()| filter)
}

/// Whether an expression of this type filters by tags. An empty type means `TAG`.
fn is_tag(kind: &str) -> bool {
    kind.is_empty() || kind.eq_ignore_ascii_case(TAG)
}

fn parse_failed(reason: impl std::fmt::Display) -> RequestError {
    RequestError::new(
        response_code::SUBSCRIPTION_PARSE_FAILED,
        format!("parse the consumer's subscription failed: {reason}"),
    )
}

fn parse_tags(broker: &BrokerState, expression: &str) -> Result<SubscriptionFilter, RequestError> {
    broker.filters.tags(expression).map_err(parse_failed)
}

fn parse_sql(
    broker: &BrokerState,
    kind: &str,
    expression: &str,
) -> Result<SubscriptionFilter, RequestError> {
    if !kind.eq_ignore_ascii_case(SQL92) {
        return Err(parse_failed(format_args!(
            "expressions are of type TAG or SQL92, not {kind}"
        )));
    }
    broker.filters.sql(expression).map_err(parse_failed)
}

/// Fails unless `enablePropertyFilter` allows filters by message properties.
fn check_property_filter_enabled(config: &BrokerConfig, kind: &str) -> Result<(), RequestError> {
    if config.enable_property_filter {
        return Ok(());
    }
    Err(RequestError::system_error(format!(
        "The broker does not support consumer to filter message by {kind}"
    )))
}

/// Checks whether this broker can filter by an expression. A consumer asks this when it starts
/// (upstream `ClientManageProcessor.checkClientConfig`).
pub(crate) fn check_expression(
    broker: &BrokerState,
    kind: &str,
    expression: &str,
) -> Result<(), RequestError> {
    if is_tag(kind) {
        return Ok(());
    }
    check_property_filter_enabled(&broker.node.config(), kind)?;
    parse_sql(broker, kind, expression).map(|_| ())
}
