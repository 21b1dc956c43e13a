//! Settings of consumer groups (upstream `AdminBrokerProcessor`).

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::metadata::subscription::validate_group;
use broker_core::metadata::topic::MAX_RETRY_TOPIC_BYTES;
use protocol::body::{
    DeleteSubscriptionGroupListRequestBody, GroupForbidden, SubscriptionGroupConfig,
    SubscriptionGroupList,
};
use protocol::constants::{AUTO_CREATE_FIELD, RETRY_GROUP_TOPIC_PREFIX};
use protocol::quota::Quota;
use protocol::{RemotingCommand, request_code, response_code};
use remoting::Connection;
use smallvec::SmallVec;

use super::attributes;
use super::handler::{
    ExtFieldGetters, RequestError, RequestHandlerResult, body, invalid, keep_last_per_name, ok,
    ok_json, page,
};
use super::settings_size::check_settings_size;
use super::topics::{DELETIONS_PER_BATCH, check_name_count, confirm_deletion, delete_topics};
use super::users::check_quota_change;
use crate::authorization::{
    AccessControlledRequest, AclResources, Authorizer, Principal, group_resource,
};
use crate::pop::leases;
use crate::pop::retries::pop_retry_topics;
use crate::pull::subscription::READ_FORBIDDEN_BIT;

/// Checks the new configuration of a group, and returns it as it is to be stored.
///
/// The attributes in `config` are changes (`+key` or `-key`). This function applies them to the
/// group's current attributes (upstream `SubscriptionGroupManager.updateSubscriptionGroupConfig`).
fn validate_group_config(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
    mut config: SubscriptionGroupConfig,
) -> Result<SubscriptionGroupConfig, RequestError> {
    validate_group(&config.group_name).map_err(|error| invalid(error.to_string()))?;

    let current = broker.metadata.groups.find(&config.group_name);
    let current_attributes = current.as_ref().map(|group| group.attributes.clone());
    let changes = attributes::changes(&config.attributes);
    config.attributes = attributes::alter(attributes::of_groups, current_attributes, &changes)?;
    check_settings_size(principal, current.as_deref(), &config)?;
    check_quota(
        broker,
        request,
        &config.group_name,
        Quota::of_attributes(&config.attributes),
    )?;

    // Retry topics can collide: `%RETRY%a_b` is the retry topic of group `a_b`, but also the pop
    // retry topic of group `a` on topic `b`. If access control is on, a new group must not gain
    // access to another group's retries in this way.
    let is_new_group = current.is_none();
    if is_new_group && Authorizer::of(broker).is_some() {
        let topic = format!("{RETRY_GROUP_TOPIC_PREFIX}{}", config.group_name);
        if broker
            .metadata
            .is_retry_topic_of_other(&topic, &config.group_name)
        {
            return Err(invalid(format!(
                "the topic {topic} holds retries of another group: choose another name, or delete that topic first"
            )));
        }
    }

    broker.admit_group(principal.ordinary_user(), &config.group_name)?;
    Ok(config)
}

/// Checks a request that updates or deletes the consumer group `name`. If the request would change
/// the group's quota to a different `new_quota`, the sender must be allowed to change quotas.
fn check_quota(
    broker: &BrokerState,
    request: &RemotingCommand,
    name: &str,
    new_quota: Quota,
) -> Result<(), RequestError> {
    let old_quota = broker
        .metadata
        .groups
        .find(name)
        .map_or_else(Quota::default, |group| {
            Quota::of_attributes(&group.attributes)
        });
    check_quota_change(broker, request, [old_quota, new_quota])
        .map_err(|error| RequestError::new(response_code::NO_PERMISSION, error.to_string()))
}

/// UPDATE_AND_CREATE_SUBSCRIPTIONGROUP (200).
pub(crate) fn update_and_create_subscription_group(
    broker: &Arc<BrokerState>,
    _connection: &Arc<Connection>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let config = validate_group_config(broker, principal, request, body(request)?)?;
    broker
        .metadata
        .groups
        .update([config])
        .map_err(RequestError::unchanged)?;
    ok()
}

/// UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST (225). Either all groups are changed or none. If the
/// list repeats a group, only its last entry takes effect.
pub(crate) fn update_and_create_subscription_group_list(
    broker: &Arc<BrokerState>,
    _connection: &Arc<Connection>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let mut list: SubscriptionGroupList = body(request)?;
    check_name_count(list.group_config_list.len())?;
    keep_last_per_name(&mut list.group_config_list, |config| {
        config.group_name.as_str()
    });

    let groups: Vec<_> = list
        .group_config_list
        .into_iter()
        .map(|config| validate_group_config(broker, principal, request, config))
        .collect::<Result<_, _>>()?;
    broker
        .metadata
        .groups
        .update(groups)
        .map_err(RequestError::unchanged)?;
    ok()
}

/// GET_ALL_SUBSCRIPTIONGROUP_CONFIG (201), in pages like GET_ALL_TOPIC_CONFIG.
pub(crate) fn get_all_subscription_group(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let mut wrapper = broker.metadata.groups.wrapper();
    let groups = &mut wrapper.subscription_group_table;
    let total = groups.len();
    let page = page(
        request,
        ("groupSeq", "maxGroupNum"),
        &wrapper.data_version,
        total,
    )?;

    let response = RemotingCommand::response(response_code::SUCCESS);
    let Some(page) = page else {
        return Ok(response.json_body(&wrapper));
    };

    let rows = std::mem::take(groups).into_iter();
    *groups = rows.skip(page.start).take(page.len()).collect();
    Ok(response
        .with_ext("totalGroupNum", total.to_string())
        .json_body(&wrapper))
}

/// The access check for a GET_SUBSCRIPTIONGROUP_CONFIG request that creates a missing consumer
/// group. The sender needs only the permission to consume as that group, because a consumer's first
/// heartbeat would create the group too.
struct GroupCreation<'a>(&'a str);

impl AccessControlledRequest for GroupCreation<'_> {
    fn code(&self) -> i32 {
        request_code::GET_SUBSCRIPTIONGROUP_CONFIG
    }

    fn resources(&self) -> AclResources<'_> {
        SmallVec::inline([group_resource(self.0)])
    }
}

/// GET_SUBSCRIPTIONGROUP_CONFIG (352): returns the configuration of a consumer group.
///
/// As in upstream, a missing group is created. Otherwise Apache's proxy would refuse the group's
/// consumers.
pub(crate) fn get_subscription_group(
    broker: &Arc<BrokerState>,
    _connection: &Arc<Connection>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let name = request.text("group")?;
    let groups = &broker.metadata.groups;

    let may_create = || {
        broker.node.config().auto_create_subscription_group
            && request.ext_bool(AUTO_CREATE_FIELD) != Some(false)
            && principal.authorize(GroupCreation(name)).is_ok()
    };
    let mut group = groups.find(name);
    if group.is_none() && may_create() {
        group =
            broker.find_or_create_group(&broker.node.config(), principal.ordinary_user(), name)?;
    }

    match group {
        Some(group) => ok_json(&*group),
        None => Err(RequestError::new(
            response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
            format!("No group in this broker. group: {name}"),
        )),
    }
}

/// UPDATE_AND_GET_GROUP_FORBIDDEN (353): returns whether the group may read the topic. If the
/// request has `readable`, it changes that setting first.
pub(crate) fn update_and_get_group_forbidden(
    broker: &Arc<BrokerState>,
    _connection: &Arc<Connection>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let group = request.text("group")?;
    let topic = request.text("topic")?;
    let groups = &broker.metadata.groups;
    if let Some(readable) = request.ext_bool("readable") {
        let user = principal.ordinary_user();
        let Some(config) = broker.find_or_create_group(&broker.node.config(), user, group)? else {
            return Err(RequestError::new(
                response_code::SUBSCRIPTION_GROUP_NOT_EXIST,
                format!("subscription group [{group}] does not exist"),
            ));
        };

        // Forbidding a group to read a topic adds an entry to the forbidden table. An ordinary user
        // may add only a limited number of such entries.
        if !readable && let Some(user) = user {
            // The topic need not exist, and the group may exist implicitly, so the lengths of their
            // names have not been checked yet.
            validate_group(group).map_err(|error| invalid(error.to_string()))?;
            if topic.len() > MAX_RETRY_TOPIC_BYTES {
                return Err(invalid(format!(
                    "the name of a topic may have {MAX_RETRY_TOPIC_BYTES} bytes"
                )));
            }
            broker.admit_forbidden_pair(user, group, topic)?;
        }

        groups
            .forbid(&config, topic, READ_FORBIDDEN_BIT, !readable)
            .map_err(RequestError::unchanged)?;
    }

    ok_json(&GroupForbidden {
        group: group.to_owned(),
        readable: !groups.is_forbidden(group, topic, READ_FORBIDDEN_BIT),
        topic: topic.to_owned(),
    })
}

/// DELETE_SUBSCRIPTIONGROUP (207). The flag that also deletes the offsets is called `removeOffset`
/// in 4.9 and `cleanOffset` in 5.x.
pub(crate) fn delete_subscription_group(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let name = request.text("groupName")?;
    let deletes_offsets = request.flag("cleanOffset") || request.flag("removeOffset");
    check_quota(broker, request, name, Quota::default())?;
    if deletes_offsets {
        broker.admit_topic_deletions(principal.ordinary_user(), retry_topics_of(broker, name))?;
    }

    leases::block_until_loaded(broker)?;
    let names = [name.to_owned()];
    confirm_deletion(broker, || delete_groups(broker, &names, deletes_offsets))?;
    ok()
}

/// DELETE_SUBSCRIPTION_GROUP_LIST (5003), a request of RocketMQ 5.5.1: deletes several consumer
/// groups.
pub(crate) fn delete_subscription_group_list(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let list: DeleteSubscriptionGroupListRequestBody = body(request)?;
    let names = &list.group_name_list;
    if names.is_empty() || names.iter().any(|name| name.trim().is_empty()) {
        return Err(invalid("the list names no group, or has a blank name"));
    }
    check_name_count(names.len())?;
    for name in names {
        check_quota(broker, request, name, Quota::default())?;
    }
    if list.clean_offset {
        let topics = names.iter().flat_map(|name| retry_topics_of(broker, name));
        broker.admit_topic_deletions(principal.ordinary_user(), topics)?;
    }

    leases::block_until_loaded(broker)?;
    for batch in names.chunks(DELETIONS_PER_BATCH) {
        confirm_deletion(broker, || delete_groups(broker, batch, list.clean_offset))?;
    }
    ok()
}

/// Returns the pop retry topics of a consumer group.
fn retry_topics_of(broker: &BrokerState, group: &str) -> Vec<String> {
    let topics = broker.metadata.offsets.topics_of_group(group);
    topics
        .iter()
        .flat_map(|topic| pop_retry_topics(broker, group, topic))
        .collect()
}

fn delete_groups(
    broker: &BrokerState,
    names: &[String],
    deletes_offsets: bool,
) -> Result<(), RequestError> {
    if deletes_offsets {
        leases::clear_groups(broker, names).map_err(|error| leases::refusal(&error))?;
    }

    for name in names {
        if deletes_offsets {
            // Delete the group's pop retry topics too. If these topics outlived the group's offsets,
            // a new group with the same name would consume all the old retry messages again.
            delete_topics(broker, retry_topics_of(broker, name).into_iter())?;
        }
        broker
            .delete_group(name, deletes_offsets)
            .map_err(RequestError::unchanged)?;
    }
    Ok(())
}
