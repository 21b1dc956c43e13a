//! Changes of subscriptions to lite topics (upstream `LiteSubscriptionCtlProcessor`). The table is
//! in [`broker_core::lite`].

use std::collections::BTreeSet;
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::lite::{
    LiteEvictionNotice, LiteParentTopicGroupClientKey, LiteQuotaExceeded, LiteSubscriptionRules,
};
use protocol::header::NotifyUnsubscribeLiteRequestHeader;
use protocol::lite::{
    self, LiteOffsetKind, LiteOffsetOption, LiteSubscriptionAction, LiteSubscriptionChange,
};
use protocol::{RemotingCommand, request_code, response_code};
use store::BoundaryType;

use super::consume_request::ConsumeAuthorizationRequest;
use super::leases;
use super::pop_request;
use crate::authorization::Principal;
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

/// Carries out a change, and waits until it is as safe as a send. Notices for the client go to
/// `connection` from now on, unless it is 0. Blocks.
pub(crate) fn change_subscriptions(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    change: &LiteSubscriptionChange,
    connection: u64,
) -> Result<(), RequestError> {
    use LiteSubscriptionAction::{CompleteAdd, CompleteRemove, PartialAdd, PartialRemove};
    let config = broker.node.config();
    let action = change.action;
    let key = LiteParentTopicGroupClientKey {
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
    let settings = broker.metadata.groups.find(key.group);
    let attributes = pop_request::lite_attributes(settings.as_deref(), &request);
    let mut rules = LiteSubscriptionRules::default();
    let mut names = &change.lite_topic_set;
    let no_names = BTreeSet::new();
    if matches!(action, PartialAdd | CompleteAdd) {
        let job = pop_request::job(broker, &config, &request, -1, None)?;
        pop_request::check_lite_client(&job, key.client_id)?;
        let attributes = attributes.clone()?;
        if attributes.is_wildcard && action == PartialAdd {
            let remark = format!("the group {} gets all lite topics", key.group);
            return Err(RequestError::new(response_code::ILLEGAL_OPERATION, remark));
        } else if attributes.is_wildcard {
            names = &no_names;
        }
        for name in names {
            validate_lite_topic(&config, name).map_err(|error| {
                RequestError::new(response_code::INVALID_PARAMETER, error.to_string())
            })?;
        }
        rules = LiteSubscriptionRules {
            is_exclusive: attributes.is_exclusive,
            client_quota: attributes.max_lite_topics_per_client,
            broker_quota: usize::try_from(config.max_lite_subscription_count).unwrap_or(0),
            user: principal.user(),
        };
    } else if broker
        .lite_subscriptions
        .client(key.parent_topic, key.group, key.client_id)
        .is_none()
    {
        return Ok(());
    }
    if matches!(action, PartialAdd | PartialRemove) {
        leases::wait_loaded(broker)?;
    }
    let parent = broker.metadata.topics.get(key.parent_topic);
    let is_owner = |name: &str| {
        let owner = parent.as_ref().and_then(|p| p.order_queues()?.owner(name));
        owner.is_none_or(|(group, _)| group == broker.node.name())
    };
    let outcome = broker
        .lite_subscriptions
        .change(key, action, names, rules, is_owner, connection)?;
    let attributes = attributes.ok();
    // The subscription has changed, so a failed read must not skip the steps below.
    let mut sought = Ok(());
    match action {
        PartialAdd => {
            if attributes.is_some_and(|group| group.resets_offset_on_takeover) {
                for eviction in &outcome.evictions {
                    sought = sought.and(seek(broker, key, &eviction.lite_topic, FROM_FIRST));
                }
            }
            if let Some(option) = change.offset_option {
                for name in names {
                    sought = sought.and(seek(broker, key, name, option));
                }
            }
        }
        PartialRemove if attributes.is_some_and(|group| group.resets_offset_on_unsubscribe) => {
            for name in &outcome.unsubscribed_topics {
                sought = sought.and(seek(broker, key, name, FROM_FIRST));
            }
        }
        PartialRemove | CompleteAdd | CompleteRemove => {}
    }
    broker
        .lite_subscriptions
        .resume(key, &broker.suspended_polls);
    for eviction in outcome.evictions {
        notify_unsubscribe(broker, key.group, eviction);
    }
    // A client repeats a change that was not confirmed, and its complete set all the time.
    if outcome.is_changed || action != CompleteAdd || broker.state_log.has_unlogged_subscriptions()
    {
        broker.change_state(|| Ok::<(), RequestError>(()))?;
    }
    sought
}

/// Moves the group within a lite topic, and ends its leases there. May read from disk.
fn seek(
    broker: &BrokerState,
    key: LiteParentTopicGroupClientKey<'_>,
    name: &str,
    option: LiteOffsetOption,
) -> Result<(), RequestError> {
    let store = &broker.store;
    let queue = lite::queue_name(key.parent_topic, name);
    let max = store.max_offset(&queue, 0);
    let target = match (option.kind, option.value) {
        // Without messages, every option means the beginning.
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
    let target = target.max(min).min(max);
    match super::lite::check_room(broker, key.group, &queue) {
        // Without an offset, the group begins there anyway.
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

/// If the notice does not arrive, the client's next complete set causes another at the owner.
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
