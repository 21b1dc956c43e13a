//! Checks whether a pull is allowed (upstream `PullMessageProcessor`), and finds its subscription,
//! which the pull contains or its group has registered.

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::filter::{MAX_TAG_EXPRESSION_BYTES, SUBSCRIBE_ALL, SubscriptionFilter};
use broker_core::longpolling::ValidatedPullRequest;
use broker_core::metadata::topic::perm;
use broker_core::node::role::ReplicaRole;
use config::broker::BrokerConfig;
use protocol::body::SubscriptionData;
use protocol::pull::PullHeader;
use protocol::static_topic::LOGICAL_FIELD;
use protocol::{RemotingCommand, lite, request_code, response_code};
use remoting::Connection;
use remoting::server::RemotingRequestView;

use super::forks::Consumer;
use crate::append::static_topics::physical_queue;
use crate::authorization::{AccessControlledRequest, AclResources, Principal, consumed};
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
/// Longest wait of a pull whose consumer has more read than consumed, because a filter skipped
/// messages. A push consumer commits the skipped ones only when a pull brings nothing, and until
/// then they look like a backlog.
const MAX_SUSPEND_AFTER_SKIPPED: Duration = Duration::from_secs(1);
/// Bit of the forbidden table that stands for reading (upstream `PermName.INDEX_PERM_READ`).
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
        consumed(&self.header.consumer_group, &self.header.topic)
    }
}

/// Checks a pull in the same order as upstream `PullMessageProcessor` and returns what has to be
/// read.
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
    let role = broker.node.role.role();
    let may_read = match role {
        ReplicaRole::Master => true,
        // Name servers may show this slave in its master's place.
        ReplicaRole::Slave if config.enable_slave_acting_master => {
            config.slave_read_enable || !broker.metadata_sync.is_master_reachable()
        }
        ReplicaRole::Slave => config.slave_read_enable,
        ReplicaRole::Undecided => false,
    };
    if !may_read {
        return Err(match role {
            ReplicaRole::Slave => RequestError::new(
                response_code::SYSTEM_BUSY,
                "[REJECTREQUEST]system busy, start flow control for a while: this slave serves no pulls (slaveReadEnable)",
            ),
            _ => broker.not_master().into(),
        });
    }
    if !perm::is_readable(config.broker_permission) {
        return Err(RequestError::forbidden(
            forbidden::BROKER,
            format!(
                "the broker[{}] pulling message is forbidden",
                broker.node.settings.advertised_ip
            ),
        ));
    }
    if request.header.code == request_code::LITE_PULL_MESSAGE && !config.lite_pull_message_enable {
        return Err(RequestError::forbidden(
            forbidden::BROKER,
            format!(
                "the broker[{}] for lite pull consumer is forbidden",
                broker.node.settings.advertised_ip
            ),
        ));
    }
    let group = &*header.consumer_group;
    let Some(group_config) = broker
        .metadata
        .groups
        .find_or_create(group, config.auto_create_subscription_group)
    else {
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
    let Some(topic) = broker.metadata.topics.get(&header.topic) else {
        return Err(RequestError::new(
            response_code::TOPIC_NOT_EXIST,
            format!("topic[{}] not exist, apply first please!", header.topic),
        ));
    };
    if !perm::is_readable(topic.config.perm) {
        return Err(RequestError::forbidden(
            forbidden::TOPIC,
            format!("the topic[{}] pulling message is forbidden", header.topic),
        ));
    }
    let queue_id = match &topic.config.mapping_detail {
        Some(mapping) => {
            let field = request.header.ext_get(LOGICAL_FIELD);
            physical_queue(mapping, header.queue_id, field.as_deref())?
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
    broker
        .metadata
        .offsets
        .check_room(config, group, &header.topic)?;
    let filter = subscription(broker, connection, header, config)?;
    let queue = match topic.queue(&broker.store, queue_id) {
        Some(Ok(queue)) => Arc::clone(queue),
        Some(Err(error)) => {
            return Err(RequestError::new(
                response_code::SYSTEM_ERROR,
                error.to_string(),
            ));
        }
        None => {
            return Err(RequestError::new(
                response_code::SYSTEM_ERROR,
                "no such queue",
            ));
        }
    };
    let commits = header.sys_flag & flag::COMMIT_OFFSET != 0 && role == ReplicaRole::Master;
    let has_committed_past_end = commits && header.commit_offset > queue.max_offset();
    let fork = if broker.state_log.forks().is_empty() {
        None
    } else {
        let consumer = Consumer {
            group,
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
    };
    if commits {
        let limit = fork
            .as_ref()
            .map_or(i64::MAX, |ahead| ahead.fork.end_offset);
        let offset = header.commit_offset.min(limit);
        broker
            .metadata
            .offsets
            .commit(group, &header.topic, queue_id, offset);
    }
    let suspend = (header.sys_flag & flag::SUSPEND != 0).then(|| {
        let asked = if config.long_polling_enable {
            header.suspend_timeout_millis
        } else {
            config.short_polling_time_mills
        };
        let longest = if has_skipped(broker, header, &filter) {
            MAX_SUSPEND_AFTER_SKIPPED
        } else {
            MAX_SUSPEND
        };
        Duration::from_millis(u64::try_from(asked).unwrap_or(0)).min(longest)
    });
    let full = broker.suspended_polls.len() >= usize::try_from(config.max_long_polls).unwrap_or(0);
    let suggested_broker_ids = if config.slave_read_enable {
        (
            group_config.which_broker_when_consume_slowly,
            group_config.broker_id,
        )
    } else {
        (0, 0)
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
            .and_then(|b| usize::try_from(b).ok())
            .filter(|b| *b > 0)
            .unwrap_or(usize::MAX),
        filter_memory: filter
            .reserve(&broker.node.memory)
            .ok_or_else(no_memory_for_poll)?,
        filter,
        suspend_timeout: suspend.filter(|s| !full && !s.is_zero()),
        suggested_broker_ids,
        user_quota: None,
        group_quota: broker.metadata.groups.quota(&group_config),
        quota_permits: None,
    })
}

/// Whether messages between the committed offset and the end of the queue may have been skipped by
/// the filter of a push consumer.
fn has_skipped(broker: &BrokerState, header: &PullHeader<'_>, filter: &SubscriptionFilter) -> bool {
    let committed = match header.sys_flag & flag::COMMIT_OFFSET {
        0 => 0,
        _ => header.commit_offset,
    };
    let group = &header.consumer_group;
    !matches!(filter, SubscriptionFilter::All)
        && header.queue_offset > committed
        && broker
            .clients
            .consumers
            .group(group)
            .is_some_and(|members| !members.is_pull() && !members.is_broadcasting())
}

/// The filter of a subscription from a heartbeat; `None` unless it is a valid one by tags.
pub(crate) fn tag_filter(
    broker: &BrokerState,
    known: &SubscriptionData,
) -> Option<SubscriptionFilter> {
    is_tag(&known.expression_type).then(|| registered_tags(broker, known).ok())?
}

/// Adds the subscription from the consumer's heartbeats to a pull that is forwarded, if this broker
/// would accept the pull. A master that has just started may get no heartbeat for 30 s.
pub(crate) fn add_subscription(
    broker: &BrokerState,
    connection: &Connection,
    header: &PullHeader<'_>,
    pull: RemotingCommand,
) -> RemotingCommand {
    let members = broker.clients.consumers.group(&header.consumer_group);
    match members.and_then(|members| members.subscription(&header.topic)) {
        Some(known)
            if header.sys_flag & flag::SUBSCRIPTION == 0
                && subscription(broker, connection, header, &broker.node.config()).is_ok() =>
        {
            pull.with_ext(
                "sysFlag",
                (header.sys_flag | flag::SUBSCRIPTION).to_string(),
            )
            .with_ext("subscription", &known.sub_string)
            .with_ext("expressionType", &known.expression_type)
        }
        _ => pull,
    }
}

fn subscription(
    broker: &BrokerState,
    connection: &Connection,
    header: &PullHeader<'_>,
    config: &BrokerConfig,
) -> Result<SubscriptionFilter, RequestError> {
    let group = &*header.consumer_group;
    if header.sys_flag & flag::SUBSCRIPTION != 0 {
        if header.sys_flag & flag::CLASS_FILTER != 0 {
            return Err(RequestError::new(
                response_code::SYSTEM_ERROR,
                "class filters are not served",
            ));
        }
        let kind = header.expression_type.as_deref().unwrap_or_default();
        return of_request(broker, config, kind, header.subscription.as_deref());
    }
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
    let is_forbidden = |topic: &str| {
        broker
            .metadata
            .groups
            .is_forbidden(group, topic, READ_FORBIDDEN_BIT)
    };
    let lite = lite::parse_queue_name(&header.topic);
    if is_forbidden(&header.topic) || lite.is_some_and(|(parent, _)| is_forbidden(parent)) {
        return Err(RequestError::forbidden(
            forbidden::SUBSCRIPTION,
            format!(
                "the consumer group[{group}] is forbidden for topic[{}]",
                header.topic
            ),
        ));
    }
    let Some(subscription) = members.subscription(&header.topic) else {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_NOT_EXIST,
            "the consumer's subscription not exist",
        ));
    };
    if subscription.sub_version < header.sub_version
        && !members.has_reported_version(connection.id(), &header.topic, header.sub_version)
    {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_NOT_LATEST,
            "the consumer's subscription not latest",
        ));
    }
    let kind = &subscription.expression_type;
    let by_expression = if is_tag(kind) {
        None
    } else {
        // The heartbeat that brought it was answered 0 (upstream `ConsumerFilterManager.build`).
        let filter = sql(broker, kind, &subscription.sub_string).map_err(|refused| {
            RequestError::new(response_code::FILTER_DATA_NOT_EXIST, refused.remark)
        })?;
        by_properties(config, kind)?;
        Some(filter)
    };
    if config.reject_pull_consumer_enable
        && members.is_pull()
        && !members.contains_connection(connection.id())
    {
        return Err(RequestError::new(
            response_code::SUBSCRIPTION_NOT_EXIST,
            "the consumer's group info not exist",
        ));
    }
    if let Some(filter) = by_expression {
        return Ok(filter);
    }
    registered_tags(broker, &subscription)
}

fn registered_tags(
    broker: &BrokerState,
    subscription: &SubscriptionData,
) -> Result<SubscriptionFilter, RequestError> {
    let text = &subscription.sub_string;
    if text == SUBSCRIBE_ALL
        || text.len() > MAX_TAG_EXPRESSION_BYTES
        || subscription.code_set.is_empty()
    {
        return tags(broker, text);
    }
    let hashes = subscription.code_set.iter().map(|c| i64::from(*c));
    Ok(SubscriptionFilter::Tags(hashes.collect()))
}

/// The filter that a request contains.
pub(crate) fn of_request(
    broker: &BrokerState,
    config: &BrokerConfig,
    kind: &str,
    expression: Option<&str>,
) -> Result<SubscriptionFilter, RequestError> {
    if is_tag(kind) {
        return tags(broker, expression.unwrap_or(SUBSCRIBE_ALL));
    }
    let filter = sql(broker, kind, expression.unwrap_or_default())?;
    by_properties(config, kind).map(|()| filter)
}

/// Whether a subscription's type is that of tags, which is also meant where none is given.
fn is_tag(kind: &str) -> bool {
    kind.is_empty() || kind.eq_ignore_ascii_case(TAG)
}

fn parse_failed(reason: impl std::fmt::Display) -> RequestError {
    RequestError::new(
        response_code::SUBSCRIPTION_PARSE_FAILED,
        format!("parse the consumer's subscription failed: {reason}"),
    )
}

fn tags(broker: &BrokerState, expression: &str) -> Result<SubscriptionFilter, RequestError> {
    broker.filters.tags(expression).map_err(parse_failed)
}

fn sql(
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

fn by_properties(config: &BrokerConfig, kind: &str) -> Result<(), RequestError> {
    if config.enable_property_filter {
        return Ok(());
    }
    Err(RequestError::system_error(format!(
        "The broker does not support consumer to filter message by {kind}"
    )))
}

/// What a consumer asks at its start: whether this broker can filter by its expression (upstream
/// `ClientManageProcessor.checkClientConfig`).
pub(crate) fn check_expression(
    broker: &BrokerState,
    kind: &str,
    expression: &str,
) -> Result<(), RequestError> {
    if is_tag(kind) {
        return Ok(());
    }
    by_properties(&broker.node.config(), kind)?;
    sql(broker, kind, expression).map(|_| ())
}
