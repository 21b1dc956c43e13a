//! Changes of subscriptions to lite topics (upstream `LiteSubscriptionCtlProcessor`). The table is
//! in [`broker_core::lite`].

use std::collections::BTreeSet;
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::lite::{
    LiteClientKey, LiteEvictionNotice, LiteQuotaExceeded, LiteSubscriptionOutcome,
    LiteSubscriptionRules,
};
use config::broker::BrokerConfig;
use protocol::header::NotifyUnsubscribeLiteRequestHeader;
use protocol::lite::{
    self, LiteGroupAttributes, LiteOffsetKind, LiteOffsetOption, LiteSubscriptionAction,
    LiteSubscriptionChange,
};
use protocol::{RemotingCommand, request_code, response_code};
use store::BoundaryType;

use super::consume_request::ConsumeAuthorizationRequest;
use super::leases;
use super::pop_request;
use crate::authorization::{Authorized, Principal};
use crate::request_error::RequestError;
use crate::send::put::validate_lite_topic;

const FROM_FIRST: LiteOffsetOption = LiteOffsetOption {
    kind: LiteOffsetKind::Policy,
    value: LiteOffsetOption::POLICY_MIN,
};

impl From<LiteQuotaExceeded> for RequestError {
    fn from(exceeded: LiteQuotaExceeded) -> Self {
        let code = response_code::LITE_SUBSCRIPTION_QUOTA_EXCEEDED;
        Self::new(code, exceeded.to_string())
    }
}

/// Applies a subscription change, and waits until it is stored as durably as a message. Blocks.
///
/// From now on, notices for the client go to the connection with the id `connection`, unless that
/// is 0.
pub(crate) fn change_subscriptions(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    change: &LiteSubscriptionChange,
    connection: u64,
) -> Result<(), RequestError> {
    use LiteSubscriptionAction::{CompleteAdd, PartialAdd, PartialRemove};
    let config = broker.node.config();
    let action = change.action;
    let key = LiteClientKey {
        parent_topic: &change.topic,
        group: &change.group,
        client_id: &change.client_id,
    };

    let code = request_code::LITE_SUBSCRIPTION_CTL;
    let request = principal.authorize(ConsumeAuthorizationRequest::new(
        code,
        key.group,
        key.parent_topic,
    ))?;
    pop_request::on_master(broker)?;

    // `attributes` is an error unless the group is bound to the topic. Only an addition fails
    // because of that; a removal is still allowed.
    let settings = broker.metadata.groups.find(key.group);
    let attributes = pop_request::lite_attributes(settings.as_deref(), &request);

    // A wildcard group gets all lite topics, so the names that its client lists are ignored.
    let no_names = BTreeSet::new();
    let is_adding = matches!(action, PartialAdd | CompleteAdd);
    let is_wildcard = attributes.as_ref().is_ok_and(|group| group.is_wildcard);
    let names = if is_adding && is_wildcard {
        &no_names
    } else {
        &change.lite_topic_set
    };

    // Only an addition is subject to rules such as quotas.
    let table = &broker.lite_subscriptions;
    let rules = if is_adding {
        let attributes = check_addition(broker, &config, &request, change, &attributes, names)?;
        LiteSubscriptionRules {
            is_exclusive: attributes.is_exclusive,
            client_quota: attributes.max_lite_topics_per_client,
            broker_quota: usize::try_from(config.max_lite_subscription_count).unwrap_or(0),
            user: principal.user(),
        }
    } else if table
        .client(key.parent_topic, key.group, key.client_id)
        .is_some()
    {
        LiteSubscriptionRules::default()
    } else {
        // An unknown client has nothing to remove.
        return Ok(());
    };

    // A partial change may reset offsets, which must not miss leases that are still being loaded.
    if matches!(action, PartialAdd | PartialRemove) {
        leases::block_until_loaded(broker)?;
    }

    // Apply the change. The client then gets no messages until `resume`, so that its offsets can be
    // reset first. `is_owner` tells whether a lite topic belongs to this broker group.
    let parent = broker.metadata.topics.get(key.parent_topic);
    let is_owner = |name: &str| {
        let owner = parent
            .as_ref()
            .and_then(|topic| topic.order_queues()?.owner(name));
        owner.is_none_or(|(group, _)| group == broker.node.name())
    };
    let outcome = table.change(key, action, names, rules, is_owner, connection)?;

    // The subscription has already changed, so the client must be resumed and the change stored
    // even if a reset fails. That error is returned at the end.
    let reset_result = reset_offsets(broker, key, change, attributes.ok(), &outcome);
    table.resume(key, &broker.suspended_polls);
    for eviction in outcome.evictions {
        notify_unsubscribe(broker, key.group, eviction);
    }

    // Wait until the change is durable. A change without effect waits too, because it may be the
    // retry of one that never became durable. Only an unchanged complete set, which clients resend
    // periodically, skips the wait if no subscription is still unlogged.
    let must_persist = outcome.is_changed
        || action != CompleteAdd
        || broker.state_log.has_unlogged_subscriptions();
    if must_persist {
        // An empty state change just logs what is pending, and waits for it.
        broker.change_state(|| Ok::<(), RequestError>(()))?;
    }
    reset_result
}

/// Checks that the client may subscribe to the lite topics `names`, and returns the attributes of
/// its group. An error in `attributes` is reported only if the checks of the topic and the client
/// pass.
fn check_addition<'a>(
    broker: &Arc<BrokerState>,
    config: &BrokerConfig,
    request: &Authorized<ConsumeAuthorizationRequest<'_>>,
    change: &LiteSubscriptionChange,
    attributes: &Result<LiteGroupAttributes<'a>, RequestError>,
    names: &BTreeSet<String>,
) -> Result<LiteGroupAttributes<'a>, RequestError> {
    let pop = pop_request::validate_common(broker, config, request, -1, None)?;
    pop_request::check_lite_client(&pop, &change.client_id)?;

    let attributes = attributes.clone()?;
    if attributes.is_wildcard && change.action == LiteSubscriptionAction::PartialAdd {
        let remark = format!("the group {} gets all lite topics", change.group);
        return Err(RequestError::new(response_code::ILLEGAL_OPERATION, remark));
    }

    for name in names {
        validate_lite_topic(config, name).map_err(|error| {
            RequestError::new(response_code::INVALID_PARAMETER, error.to_string())
        })?;
    }
    Ok(attributes)
}

/// Performs the offset resets that a subscription change or the group's attributes call for.
/// Attempts all of them, and returns the first error.
fn reset_offsets(
    broker: &BrokerState,
    key: LiteClientKey<'_>,
    change: &LiteSubscriptionChange,
    attributes: Option<LiteGroupAttributes<'_>>,
    outcome: &LiteSubscriptionOutcome,
) -> Result<(), RequestError> {
    use LiteSubscriptionAction::{CompleteAdd, CompleteRemove, PartialAdd, PartialRemove};

    let mut result = Ok(());
    match change.action {
        PartialAdd => {
            // A lite topic that was taken over from another client is consumed from its beginning.
            if attributes.is_some_and(|group| group.resets_offset_on_takeover) {
                for eviction in &outcome.evictions {
                    result = result.and(seek(broker, key, &eviction.lite_topic, FROM_FIRST));
                }
            }
            if let Some(option) = change.offset_option {
                for name in &change.lite_topic_set {
                    result = result.and(seek(broker, key, name, option));
                }
            }
        }
        PartialRemove if attributes.is_some_and(|group| group.resets_offset_on_unsubscribe) => {
            for name in &outcome.unsubscribed_topics {
                result = result.and(seek(broker, key, name, FROM_FIRST));
            }
        }
        PartialRemove | CompleteAdd | CompleteRemove => {}
    }
    result
}

/// Resets the group's offset in the lite topic `name` as `option` says, and ends its leases there.
/// May read from disk.
fn seek(
    broker: &BrokerState,
    key: LiteClientKey<'_>,
    name: &str,
    option: LiteOffsetOption,
) -> Result<(), RequestError> {
    let store = &broker.store;
    let queue = lite::queue_name(key.parent_topic, name);
    let max = store.max_offset(&queue, 0);

    let requested = match (option.kind, option.value) {
        // The lite topic has no messages, so every option means offset 0, where the group begins
        // anyway.
        _ if max == 0 => return Ok(()),
        (LiteOffsetKind::Policy, LiteOffsetOption::POLICY_MIN) => 0,
        (LiteOffsetKind::Policy, LiteOffsetOption::POLICY_MAX) => max,
        (LiteOffsetKind::Policy, _) => return Ok(()),
        (LiteOffsetKind::Offset, offset) => offset,
        (LiteOffsetKind::TailN, count) => max.saturating_sub(count),
        (LiteOffsetKind::Timestamp, time) => {
            store.offset_by_time(&queue, 0, time, BoundaryType::Lower)?
        }
    };

    let min = store.min_offset(&queue, 0);
    let target = requested.max(min).min(max);
    match super::lite::check_room(broker, key.group, &queue) {
        // The group may not add another offset. It needs none here, because without an offset it
        // begins at the first message.
        Err(_) if target <= min => return Ok(()),
        room => room?,
    }

    broker
        .metadata
        .offsets
        .assign_reset(key.group, &queue, 0, target);
    leases::reset(broker, key.group, &queue, 0, target);
    Ok(())
}

/// Tells a client that it has lost a lite topic to another client. If the notice is lost, the
/// client's next complete set triggers another one at the broker that owns the lite topic.
fn notify_unsubscribe(broker: &BrokerState, group: &str, eviction: LiteEvictionNotice) {
    let connections = &broker.clients.connections;
    if let Some(session) = connections.session(eviction.connection_id) {
        session.notify_unsubscribe_lite(eviction.lite_topic);
    } else if let Some(connection) = connections.get(eviction.connection_id) {
        let header = NotifyUnsubscribeLiteRequestHeader {
            lite_topic: eviction.lite_topic,
            consumer_group: group.to_owned(),
            client_id: eviction.client_id.to_string(),
        };
        let code = request_code::NOTIFY_UNSUBSCRIBE_LITE;
        connection.oneway(RemotingCommand::request(code).with_header(&header));
    }
}
