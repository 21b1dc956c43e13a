//! Requests that create, change, delete and list topics (upstream `AdminBrokerProcessor`).

use std::collections::HashSet;
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::metadata::topic::placement::{keep_order_queues, set_default_placement};
use broker_core::metadata::topic::{STATE_TOPIC, validate_config, validate_name};
use broker_core::node::role::ReplicaRole;
use protocol::body::{
    CreateTopicListRequestBody, DeleteTopicListRequestBody, MessageQueue, TopicConfig,
    TopicFilterType, TopicList, TopicOffset, TopicStatsTable,
};
use protocol::command::MAX_LIST_ENTRIES;
use protocol::quota::Quota;
use protocol::static_topic::TopicQueueMappingDetail;
use protocol::{RemotingCommand, response_code};
use remoting::Connection;

use super::attributes;
use super::handler::{
    ExtFieldGetters, RequestError, RequestHandlerResult, body, invalid, keep_last_per_name, ok,
    ok_json, ok_keyed, page,
};
use super::queue_rows::reserve_queue_rows;
use super::settings_size::check_settings_size;
use super::users::{check_quota_change, has_super_user_rights};
use crate::authorization::Principal;
use crate::placement;
use crate::pop::leases;
use crate::pop::retries::pop_retry_topics;

/// UPDATE_AND_CREATE_TOPIC (17).
pub(crate) fn update_and_create_topic(
    broker: &Arc<BrokerState>,
    _connection: &Arc<Connection>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    create_or_change(broker, principal, request, None)
}

/// UPDATE_AND_CREATE_STATIC_TOPIC (513): like UPDATE_AND_CREATE_TOPIC, but the body also holds a
/// mapping from the topic's logical queues to this broker's physical queues.
///
/// A new mapping may add queues, but must keep the scope and the queues of the current mapping. The
/// new mapping's epoch must not be lower than the current mapping's, unless the request has the
/// flag `force`.
pub(crate) fn update_and_create_static_topic(
    broker: &Arc<BrokerState>,
    _connection: &Arc<Connection>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let new_mapping: TopicQueueMappingDetail = body(request)?;
    let name = request.text_or_blank("topic");
    if &*new_mapping.topic != name || &*new_mapping.bname != broker.node.name() {
        return Err(invalid(format!(
            "the mapping must be that of the topic {name} on {}",
            broker.node.name()
        )));
    }

    if let Some(current_mapping) = mapping_of(broker, name) {
        if new_mapping.epoch < current_mapping.epoch && !request.flag("force") {
            return Err(RequestError::system_error(format!(
                "the static topic {name} has a mapping of the later epoch {}",
                current_mapping.epoch
            )));
        }

        let keeps_physical_queue =
            |(logical, physical)| new_mapping.physical_id(logical) == Some(physical);
        if new_mapping.scope != current_mapping.scope
            || !current_mapping.queues().all(keeps_physical_queue)
        {
            return Err(invalid(format!(
                "the static topic {name} can get more queues, but this broker does not remap those that it has"
            )));
        }
    }

    create_or_change(broker, principal, request, Some(Box::new(new_mapping)))
}

fn mapping_of(broker: &BrokerState, name: &str) -> Option<Box<TopicQueueMappingDetail>> {
    let topic = broker.metadata.topics.get(name)?;
    topic.config.mapping_detail.clone()
}

/// Creates or updates the topic that `request` describes. `mapping` is the new queue mapping of a
/// static topic. If it is `None`, a static topic keeps its current mapping.
fn create_or_change(
    broker: &BrokerState,
    principal: &Principal,
    request: &RemotingCommand,
    mapping: Option<Box<TopicQueueMappingDetail>>,
) -> RequestHandlerResult {
    let name = request.text_or_blank("topic");
    check_topic_name(broker, name)?;
    broker
        .metadata
        .topics
        .check_room(&broker.node.config(), [name])?;

    // A field that the request omits gets its default, even if the topic already exists. Only the
    // attributes are kept, because the field `attributes` is a list of changes to the current
    // attributes.
    let current_attributes = broker
        .metadata
        .topics
        .get(name)
        .map(|topic| topic.config.attributes.clone());
    let mut config = TopicConfig {
        topic_name: name.to_owned(),
        read_queue_nums: request
            .number_or("readQueueNums", TopicConfig::default().read_queue_nums)?,
        write_queue_nums: request
            .number_or("writeQueueNums", TopicConfig::default().write_queue_nums)?,
        perm: request.number_or("perm", TopicConfig::default().perm)?,
        topic_filter_type: match request.text_or_blank("topicFilterType") {
            "" => TopicConfig::default().topic_filter_type,
            filter_type_name => TopicFilterType::from_name(filter_type_name),
        },
        topic_sys_flag: request.number_or("topicSysFlag", 0)?,
        order: request.flag("order"),
        mapping_detail: mapping.or_else(|| mapping_of(broker, name)),
        attributes: attributes::alter(
            attributes::of_topics,
            current_attributes,
            request.text_or_blank("attributes"),
        )?,
    };

    // Complete and check the configuration, and count the topic and its queues toward the user's
    // share.
    add_defaults(broker, &mut config, has_super_user_rights(broker, request));
    check_config(broker, principal, &config)?;
    check_quota(broker, request, name, Some(&config))?;
    broker.admit_topic(principal.ordinary_user(), name)?;
    let queue_count = config.read_queue_nums.max(config.write_queue_nums);
    broker.admit_queues(principal.ordinary_user(), name, queue_count)?;

    tracing::info!(
        topic = name,
        read_queues = config.read_queue_nums,
        write_queues = config.write_queue_nums,
        perm = config.perm,
        "saving the settings of a topic"
    );
    broker
        .metadata
        .topics
        .update([config])
        .map_err(RequestError::unchanged)?;
    ok()
}

/// UPDATE_AND_CREATE_TOPIC_LIST (18): creates or updates several topics. Either all of them are
/// changed or none. If the list repeats a topic, only its last entry takes effect.
pub(crate) fn update_and_create_topic_list(
    broker: &Arc<BrokerState>,
    _connection: &Arc<Connection>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let mut list: CreateTopicListRequestBody = body(request)?;
    keep_last_per_name(&mut list.topic_config_list, |config| {
        config.topic_name.as_str()
    });

    let names = list
        .topic_config_list
        .iter()
        .map(|topic_config| &*topic_config.topic_name);
    broker
        .metadata
        .topics
        .check_room(&broker.node.config(), names)?;

    // Check all configurations and fill in their defaults before storing any of them.
    let is_super_user = has_super_user_rights(broker, request);
    for config in &mut list.topic_config_list {
        check_topic_name(broker, &config.topic_name)?;

        let current_attributes = broker
            .metadata
            .topics
            .get(&config.topic_name)
            .map(|topic| topic.config.attributes.clone());

        // The attributes in the request are a list of changes. Apply them to the topic's current
        // attributes.
        config.attributes = attributes::alter(
            attributes::of_topics,
            current_attributes,
            &attributes::changes(&config.attributes),
        )?;

        // A static topic keeps its current queue mapping.
        config.mapping_detail = mapping_of(broker, &config.topic_name);

        add_defaults(broker, config, is_super_user);
        check_config(broker, principal, config)?;
        check_quota(broker, request, &config.topic_name, Some(config))?;
        broker.admit_topic(principal.ordinary_user(), &config.topic_name)?;
    }

    for config in &list.topic_config_list {
        let queue_count = config.read_queue_nums.max(config.write_queue_nums);
        broker.admit_queues(principal.ordinary_user(), &config.topic_name, queue_count)?;
    }

    broker
        .metadata
        .topics
        .update(list.topic_config_list)
        .map_err(RequestError::unchanged)?;
    ok()
}

/// Adds the attributes that a topic gets implicitly.
///
/// Some attributes are maintained by the brokers, and only a super user can change them. Tools that
/// copy a topic send these attributes too. So if an existing topic is updated by anyone but a super
/// user, changes to these attributes are ignored rather than rejected.
fn add_defaults(broker: &BrokerState, config: &mut TopicConfig, is_super_user: bool) {
    let old_topic = broker.metadata.topics.get(&config.topic_name);
    if !is_super_user && let Some(topic) = &old_topic {
        keep_order_queues(&topic.config, config);
    }

    let checks_types = broker.node.config().enable_topic_message_type_check;
    set_default_placement(old_topic.as_ref().map(|t| &t.config), config, checks_types);
}

/// Checks that the complete new settings of a topic are valid, and not too large for `principal`.
fn check_config(
    broker: &BrokerState,
    principal: &Principal,
    config: &TopicConfig,
) -> Result<(), RequestError> {
    validate_config(config).map_err(|error| invalid(error.to_string()))?;

    let old_topic = broker.metadata.topics.get(&config.topic_name);
    let old_config = old_topic.as_ref().map(|topic| &topic.config);
    check_settings_size(principal, old_config, config)
}

/// Rejects an update or deletion that changes the topic's quota, unless the sender may change
/// quotas. `new_config` is `None` for a deletion.
fn check_quota(
    broker: &BrokerState,
    request: &RemotingCommand,
    name: &str,
    new_config: Option<&TopicConfig>,
) -> Result<(), RequestError> {
    let old_topic = broker.metadata.topics.get(name);
    let quota_of = |config: Option<&TopicConfig>| {
        config.map_or_else(Quota::default, |config| {
            Quota::of_attributes(&config.attributes)
        })
    };
    let quotas = [old_topic.as_ref().map(|topic| &topic.config), new_config].map(quota_of);
    check_quota_change(broker, request, quotas)
        .map_err(|error| RequestError::new(response_code::NO_PERMISSION, error.to_string()))
}

fn check_topic_name(broker: &BrokerState, name: &str) -> Result<(), RequestError> {
    validate_name(name).map_err(|error| invalid(error.to_string()))?;
    let protects_system_topics = broker.node.config().validate_system_topic_when_update_topic;
    if name == STATE_TOPIC || protects_system_topics && broker.metadata.topics.is_system_topic(name)
    {
        return Err(invalid(format!(
            "The topic[{name}] is conflict with system topic."
        )));
    }
    Ok(())
}

/// DELETE_TOPIC_IN_BROKER (215). Removes files, so it may block.
///
/// A slave with a fixed role accepts this request but does nothing, because it copies the deletion
/// from its master. The slave must not return an error. In 5.x, `mqadmin deleteSubGroup` deletes a
/// consumer group's topics on every broker of the cluster, and stops at the first error.
pub(crate) fn delete_topic(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    delete_named_topics(
        broker,
        principal,
        request,
        &[request.text_or_blank("topic").to_owned()],
    )
}

/// DELETE_TOPIC_IN_BROKER_LIST (5002) of RocketMQ 5.5.1: deletes several topics. If the deletion of
/// any one topic is not allowed, no topic is deleted.
pub(crate) fn delete_topic_list(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let list: DeleteTopicListRequestBody = body(request)?;
    if list.topic_list.is_empty() {
        return Err(invalid("the list names no topic"));
    }
    check_name_count(list.topic_list.len())?;
    delete_named_topics(broker, principal, request, &list.topic_list)
}

/// How many names of a list are deleted before the broker waits until their deletion is durable.
pub(super) const DELETIONS_PER_BATCH: usize = 64;

/// Limits the topics that one request deletes, or the groups that it deletes or updates, and thus the
/// time for which the request occupies a thread.
pub(super) fn check_name_count(count: usize) -> Result<(), RequestError> {
    if count > MAX_LIST_ENTRIES {
        return Err(invalid(format!(
            "the list has more than {MAX_LIST_ENTRIES} names"
        )));
    }
    Ok(())
}

/// Deletes the topics `names`. Also deletes the retry topics that consumer groups in pop mode have
/// for these topics. Blocks the calling thread.
///
/// A slave with a fixed role reports success without doing anything, because it copies the deletion
/// from its master.
fn delete_named_topics(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
    names: &[String],
) -> RequestHandlerResult {
    match broker.node.role.current().role {
        ReplicaRole::Master => {}
        ReplicaRole::Slave if !broker.node.elects_master() => return ok(),
        ReplicaRole::Slave | ReplicaRole::Undecided => {
            return Err(broker.not_master().into());
        }
    }

    // Check all topics before deleting any.
    for name in names {
        check_topic_name(broker, name)?;
        // Deleting a topic also removes its quota, so the sender needs the right to change that
        // quota.
        let new_config = None;
        check_quota(broker, request, name, new_config)?;
    }

    let topics = names
        .iter()
        .flat_map(|name| with_retry_topics(broker, name));
    broker.admit_topic_deletions(principal.ordinary_user(), topics)?;

    // Pop leases that are still being loaded would survive the deletion, so wait for the load.
    leases::block_until_loaded(broker)?;
    let mut seen_names = HashSet::new();
    let distinct_names: Vec<_> = names
        .iter()
        .filter(|name| seen_names.insert(*name))
        .collect();
    for batch in distinct_names.chunks(DELETIONS_PER_BATCH) {
        let topics = batch
            .iter()
            .flat_map(|name| with_retry_topics(broker, name));
        confirm_deletion(broker, || delete_topics(broker, topics))?;
        for name in batch {
            tracing::info!(topic = name.as_str(), "deleted the topic");
        }
    }
    ok()
}

/// Returns the topics to delete with `topic`, in order: its pop retry topics first, and the topic
/// itself last. If the deletion fails midway, a repeated request can then still find the remaining
/// retry topics.
fn with_retry_topics(broker: &BrokerState, topic: &str) -> Vec<String> {
    let groups = broker.metadata.offsets.groups_of_topic(topic);
    groups
        .iter()
        .flat_map(|group| pop_retry_topics(broker, group, topic))
        .chain([topic.to_owned()])
        .collect()
}

/// Deletes topics with their offsets and leases. Must be called from the closure that is passed to
/// [`confirm_deletion`]. Blocks.
pub(super) fn delete_topics(
    broker: &BrokerState,
    mut topics: impl Iterator<Item = String>,
) -> Result<(), RequestError> {
    topics.try_for_each(|topic| broker.delete_topic(&topic).map_err(RequestError::unchanged))
}

/// Runs `delete`, waits until the log records of the deletion are durable, and then removes the
/// queues of the deleted topics. This function blocks.
pub(super) fn confirm_deletion(
    broker: &BrokerState,
    delete: impl FnOnce() -> Result<(), RequestError>,
) -> Result<(), RequestError> {
    let confirmed = broker.change_state(|| {
        let result = delete();
        // Save the offsets now. Otherwise, if Apache's broker took over this store, it would apply
        // a deleted topic's offsets to a new topic of the same name, and skip messages.
        let metadata = &broker.metadata;
        metadata.offsets.persist(&metadata.config_writer);
        result
    });
    let removed = broker.state_log.remove_deleted_queues();
    confirmed.and(removed.map_err(|error| RequestError::system_error(error.to_string())))
}

/// GET_ALL_TOPIC_CONFIG (21): the whole table, or one page of it.
pub(crate) fn get_all_topic_config(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let table = broker.metadata.topics.table();
    let topics = table.sorted();
    let page = page(
        request,
        ("topicSeq", "maxTopicNum"),
        table.version(),
        topics.len(),
    )?;

    let response = RemotingCommand::response(response_code::SUCCESS);
    Ok(match page {
        Some(page) => response
            .with_ext("totalTopicNum", topics.len().to_string())
            .json_body(&table.wrapper(&topics[page])),
        None => response.json_body(&table.wrapper(topics)),
    })
}

/// GET_TOPIC_CONFIG (351).
pub(crate) fn get_topic_config(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let name = request.text("topic")?;
    match broker.metadata.topics.get(name) {
        Some(topic) => ok_json(&topic.config),
        None => Err(RequestError::new(
            response_code::TOPIC_NOT_EXIST,
            format!("No topic in this broker. topic: {name}"),
        )),
    }
}

/// GET_ORDER_QUEUES (20202): returns this broker group's queue counts for ordered topics. The
/// master of another broker group sends this request.
pub(crate) fn get_order_queues(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    if request.flag(placement::HAS_CHANGED) {
        broker.metadata.topics.order_layout_sync_tracker.request();
    }
    ok_json(&placement::own_table(broker))
}

/// GET_SYSTEM_TOPIC_LIST_FROM_BROKER (305).
pub(crate) fn get_system_topic_list(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    ok_json(&TopicList {
        broker_addr: None,
        topic_list: broker
            .metadata
            .topics
            .system_topics()
            .iter()
            .cloned()
            .collect(),
    })
}

/// GET_TOPIC_STATS_INFO (202): for each queue of a topic, the offset range and the store time of
/// the newest message. The store time is 0 for a queue without messages. Reads the newest messages,
/// so it may block.
pub(crate) fn get_topic_stats_info(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let topic_name = request.text("topic")?;
    let topic = broker
        .metadata
        .topics
        .get(topic_name)
        .ok_or_else(|| RequestError::topic_absent(topic_name))?;
    broker.store.load_queues([topic_name])?;

    let queue_stats = |queue_id| -> Result<_, RequestError> {
        let min_offset = broker.store.min_offset(topic_name, queue_id).max(0);
        let max_offset = broker.store.max_offset(topic_name, queue_id).max(0);
        let last_update_timestamp = if max_offset > 0 {
            broker
                .store
                .store_time_at(topic_name, queue_id, max_offset - 1)?
                .unwrap_or(0)
        } else {
            0
        };
        let queue_offsets = TopicOffset {
            last_update_timestamp,
            max_offset,
            min_offset,
        };
        Ok((
            MessageQueue::new(topic_name, broker.node.name(), queue_id),
            queue_offsets,
        ))
    };

    let queue_count = topic
        .config
        .read_queue_nums
        .max(topic.config.write_queue_nums);
    let _memory = reserve_queue_rows(broker, principal, [queue_count])?;
    let table = TopicStatsTable {
        offset_table: (0..queue_count)
            .map(queue_stats)
            .collect::<Result<_, _>>()?,
        topic_put_tps: Some(broker.node.stats.topic_tps(topic_name)),
    };
    ok_keyed(request, &table)
}
