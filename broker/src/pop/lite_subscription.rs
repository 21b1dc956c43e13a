//! Handles requests that change subscriptions to lite topics (upstream
//! `LiteSubscriptionCtlProcessor`). The table of subscriptions is in [`broker_core::lite`].

use std::collections::BTreeSet;
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::lite::{
    LiteClientKey, LiteEvictionNotice, LiteQuotaExceeded, LiteSubscriptionOutcome,
    LiteSubscriptionRules,
};
use broker_core::metadata::topic::Topic;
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

/// Applies a client's change of its subscriptions to lite topics, and blocks until the change is
/// stored as durably as a message. A *partial* change adds or removes the listed lite topics.
/// `CompleteAdd` replaces the client's whole list.
///
/// When one client takes a lite topic over from another, the other client is *evicted*, and gets a
/// notice. From now on, such notices for the requesting client go to the connection
/// `connection_id`. If `connection_id` is 0, they go to the same connection as before.
pub(crate) fn change_subscriptions(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    change: &LiteSubscriptionChange,
    connection_id: u64,
) -> Result<(), RequestError> {
    use LiteSubscriptionAction::{CompleteAdd, PartialAdd, PartialRemove};
    let config = broker.node.config();
    let action = change.action;
    let client_key = LiteClientKey {
        parent_topic: &change.topic,
        group: &change.group,
        client_id: &change.client_id,
    };

    let code = request_code::LITE_SUBSCRIPTION_CTL;
    let request = principal.authorize(ConsumeAuthorizationRequest::new(
        code,
        client_key.group,
        client_key.parent_topic,
    ))?;
    pop_request::require_master(broker)?;

    // `attributes` is an error if the group is not bound to this parent topic. Do not return that
    // error yet: it prevents adding subscriptions, but not removing them.
    let group_config = broker.metadata.groups.find(client_key.group);
    let attributes = pop_request::lite_attributes(group_config.as_deref(), &request);

    // A wildcard group gets all lite topics, so the names that its client lists are ignored.
    let no_lite_topics = BTreeSet::new();
    let is_adding = matches!(action, PartialAdd | CompleteAdd);
    let is_wildcard = attributes.as_ref().is_ok_and(|group| group.is_wildcard);
    let lite_topics = if is_adding && is_wildcard {
        &no_lite_topics
    } else {
        &change.lite_topic_set
    };

    // An unknown client has nothing to remove.
    let subscriptions = &broker.lite_subscriptions;
    let is_client_known = || {
        subscriptions
            .client(&change.topic, &change.group, &change.client_id)
            .is_some()
    };
    if !is_adding && !is_client_known() {
        return Ok(());
    }

    // Only an addition is subject to rules such as quotas.
    let rules = if is_adding {
        let attributes =
            check_addition(broker, &config, &request, change, &attributes, lite_topics)?;
        LiteSubscriptionRules {
            is_exclusive: attributes.is_exclusive,
            client_quota: attributes.max_lite_topics_per_client,
            broker_quota: usize::try_from(config.max_lite_subscription_count).unwrap_or(0),
            user: principal.user(),
        }
    } else {
        LiteSubscriptionRules::default()
    };

    // A partial change may reset the offset in a lite topic. A reset must also end the group's
    // *leases* there, which are its holds on popped, unacknowledged messages. So wait until all
    // leases have been loaded from the log.
    if matches!(action, PartialAdd | PartialRemove) {
        leases::block_until_loaded(broker)?;
    }

    // Apply the change. This pauses delivery to the client until `resume` is called below, so that
    // its offsets can be reset first.
    let parent_topic = broker.metadata.topics.get(client_key.parent_topic);
    let is_owned_here = |name: &str| is_owned_by_own_group(broker, parent_topic.as_deref(), name);
    let outcome = subscriptions.change(
        client_key,
        action,
        lite_topics,
        rules,
        is_owned_here,
        connection_id,
    )?;

    // The subscriptions have already changed. So even if an offset reset fails, delivery must
    // resume and the change must be stored. The error of the reset is returned at the end.
    let user = principal.ordinary_user();
    let reset_result = reset_offsets(broker, user, client_key, change, attributes.ok(), &outcome);
    subscriptions.resume(client_key, &broker.suspended_polls);
    for eviction in outcome.evictions {
        notify_unsubscribe(broker, client_key.group, eviction);
    }

    // Wait until the change is durable. Wait even if this request changed nothing, because it may
    // repeat a request whose change never became durable.
    //
    // The exception is a `CompleteAdd` that changed nothing, because clients send one periodically.
    // Such a request waits only if the log still lacks some earlier subscription change.
    let is_periodic_repeat = action == CompleteAdd && !outcome.is_changed;
    if !is_periodic_repeat || broker.state_log.has_unlogged_subscriptions() {
        persist_pending_changes(broker)?;
    }
    reset_result
}

/// Whether `lite_topic` belongs to this broker group. If the parent topic is spread over several
/// broker groups, each lite topic has one of them as its owner. A lite topic without a known owner
/// counts as belonging here.
fn is_owned_by_own_group(
    broker: &BrokerState,
    parent_topic: Option<&Topic>,
    lite_topic: &str,
) -> bool {
    let owner = parent_topic.and_then(|topic| topic.order_queues()?.owner(lite_topic));
    owner.is_none_or(|(broker_group, _)| broker_group == broker.node.name())
}

/// Appends the pending changes to the state log, and blocks until they are durable.
fn persist_pending_changes(broker: &Arc<BrokerState>) -> Result<(), RequestError> {
    let no_further_change = || Ok::<(), RequestError>(());
    broker.change_state(no_further_change)?;
    Ok(())
}

/// Checks that the client may subscribe to the lite topics `names`, and returns the attributes of
/// the client's consumer group. The topic and the client are checked first. If `attributes` is an
/// error, that error is returned only after those checks have passed.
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

/// Resets the group's consumer offsets in lite topics after a client's subscriptions have changed.
/// Either the request `change` or the group's `attributes` can ask for a reset. `outcome` lists the
/// lite topics that the change has taken over or removed.
///
/// Attempts every reset, even after a failure, and returns the first error.
fn reset_offsets(
    broker: &BrokerState,
    user: Option<&str>,
    client_key: LiteClientKey<'_>,
    change: &LiteSubscriptionChange,
    attributes: Option<LiteGroupAttributes<'_>>,
    outcome: &LiteSubscriptionOutcome,
) -> Result<(), RequestError> {
    use LiteSubscriptionAction::{CompleteAdd, CompleteRemove, PartialAdd, PartialRemove};

    let mut result = Ok(());
    match change.action {
        PartialAdd => {
            // This client may have taken a lite topic over from another client. `evictions` lists
            // these takeovers. If the group asks for it, each such lite topic is consumed again
            // from its beginning.
            if attributes.is_some_and(|group| group.resets_offset_on_takeover) {
                for eviction in &outcome.evictions {
                    result = result.and(seek(
                        broker,
                        user,
                        client_key,
                        &eviction.lite_topic,
                        FROM_FIRST,
                    ));
                }
            }

            // The request itself may say where to begin in the added lite topics.
            if let Some(option) = change.offset_option {
                for lite_topic in &change.lite_topic_set {
                    result = result.and(seek(broker, user, client_key, lite_topic, option));
                }
            }
        }
        PartialRemove if attributes.is_some_and(|group| group.resets_offset_on_unsubscribe) => {
            for lite_topic in &outcome.unsubscribed_topics {
                result = result.and(seek(broker, user, client_key, lite_topic, FROM_FIRST));
            }
        }
        PartialRemove | CompleteAdd | CompleteRemove => {}
    }
    result
}

/// Resets the consumer group's offset in `lite_topic` as `option` says. Also ends the group's
/// *leases* in that topic, which are its holds on popped, unacknowledged messages. May read from
/// disk.
fn seek(
    broker: &BrokerState,
    user: Option<&str>,
    client_key: LiteClientKey<'_>,
    lite_topic: &str,
    option: LiteOffsetOption,
) -> Result<(), RequestError> {
    /// A lite topic has a single queue.
    const QUEUE_ID: i32 = 0;

    let store = &broker.store;
    let queue_name = lite::queue_name(client_key.parent_topic, lite_topic);
    let max_offset = store.max_offset(&queue_name, QUEUE_ID);

    // An empty lite topic needs no reset. Every option would select offset 0, where the group
    // begins anyway.
    if max_offset == 0 {
        return Ok(());
    }

    let requested_offset = match (option.kind, option.value) {
        (LiteOffsetKind::Policy, LiteOffsetOption::POLICY_MIN) => 0,
        (LiteOffsetKind::Policy, LiteOffsetOption::POLICY_MAX) => max_offset,
        // Any other policy keeps the group's offset.
        (LiteOffsetKind::Policy, _) => return Ok(()),
        (LiteOffsetKind::Offset, offset) => offset,
        (LiteOffsetKind::TailN, count) => max_offset.saturating_sub(count),
        (LiteOffsetKind::Timestamp, time) => {
            store.offset_by_time(&queue_name, QUEUE_ID, time, BoundaryType::Lower)?
        }
    };

    let min_offset = store.min_offset(&queue_name, QUEUE_ID);
    let target_offset = requested_offset.max(min_offset).min(max_offset);

    // The broker limits how many consumer offsets it stores, so storing this offset may be refused.
    // A reset to the first message succeeds despite such a refusal, because a group without a
    // stored offset begins at the first message anyway.
    if let Err(error) = super::lite::check_offset_limit(broker, user, client_key.group, &queue_name)
    {
        if target_offset <= min_offset {
            return Ok(());
        }
        return Err(error);
    }

    broker
        .metadata
        .offsets
        .assign_reset(client_key.group, &queue_name, QUEUE_ID, target_offset);
    leases::reset(
        broker,
        client_key.group,
        &queue_name,
        QUEUE_ID,
        target_offset,
    );
    Ok(())
}

/// Tells a client that another client has taken over one of its lite topics. If this notice is
/// lost, the broker that owns the lite topic sends it again when the client next sends its complete
/// set of subscriptions.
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
        connection.notify(RemotingCommand::request(code).with_header(&header));
    }
}
