//! The table of administrative requests: which function serves a request, on which thread, and
//! under which conditions. Sends, pulls and pops are not in this table, because
//! `RequestDispatcher::serve_locally` matches them first.
//!
//! To support a new request, add a row to this table, and put its handler function in the file for
//! that subject.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};

use broker_core::BrokerState;
use broker_core::access::AclActionSet as A;
use broker_core::node::role::ReplicaRole;
use protocol::{RemotingCommand, request_code as code, response_code};
use remoting::Connection;

use super::access::{self, RequiredPermission};
use super::handler::{RequestError, RequestHandlerResult};
use super::{
    accounts, assignment, client_manage, cold_data, config, connections, consumer_manage,
    consumption, dledger, groups, lite_info, lite_subscription, maintenance, pop, query_message,
    recall, relay, reply, reset_offset, runtime_info, send_back, slave_sync, topics, transaction,
    unread, users,
};
use crate::authorization::Principal;
use crate::context::BrokerContext;
use crate::forward::ForwardPolicy;
use crate::replication::ha::{metadata_sync, peer};
use crate::replication::repair;

/// A response that is computed asynchronously.
pub(super) type RequestHandlerFuture = Pin<Box<dyn Future<Output = RequestHandlerResult> + Send>>;

/// Where and how a request is served.
#[derive(Clone, Copy)]
pub(super) enum RequestCodeHandler {
    /// Directly on the connection's task. The function must not block, and its work must not grow
    /// with the number of topics, groups or clients.
    Inline(fn(&Arc<BrokerState>, &RemotingCommand) -> RequestHandlerResult),
    /// Like `Inline`, for requests about the connection itself.
    InlineWithConnection(
        fn(
            &Arc<BrokerState>,
            &Arc<Connection>,
            &Principal,
            &RemotingCommand,
        ) -> RequestHandlerResult,
    ),
    /// On a thread that may block, for functions that read or write files or wait for the log.
    Blocking(fn(&Arc<BrokerState>, &RemotingCommand) -> RequestHandlerResult),
    /// Like `Blocking`, for functions that do their own authorization. Such a function learns which
    /// resources to check only after it has decoded the request or read stored data.
    BlockingWithPrincipal(
        fn(&Arc<BrokerState>, &Principal, &RemotingCommand) -> RequestHandlerResult,
    ),
    /// Like `Inline`, for functions that only look up the offsets of the request's queue. If that
    /// queue is [cold](crate::cold_queues), the function runs on a thread that may block.
    InlineUnlessCold(fn(&Arc<BrokerState>, &Principal, &RemotingCommand) -> RequestHandlerResult),
    /// Like `BlockingWithPrincipal`, but the function also gets the connection's id. With that id,
    /// the broker can later send its own requests over the connection.
    BlockingWithConnectionId(
        fn(&Arc<BrokerState>, u64, &Principal, &RemotingCommand) -> RequestHandlerResult,
    ),
    /// Like `Blocking`, for functions that need the whole `BrokerContext` rather than only the
    /// `BrokerState`, for example to reach the Raft group.
    BlockingWithContext(fn(&Arc<BrokerContext>, &RemotingCommand) -> RequestHandlerResult),
    /// On a task of its own, for functions that must query a client or another broker before they
    /// respond.
    OnOwnTask(fn(Arc<BrokerState>, Principal, RemotingCommand) -> RequestHandlerFuture),
}

/// A request code and how it is served.
pub(super) struct RequestDispatchEntry {
    code: i32,
    pub(super) handler: RequestCodeHandler,
    pub(super) master_only: bool,
    /// How a broker that is not the master forwards the request to the master. Requests are
    /// forwarded only in groups that elect their master. `None` if the request is always served
    /// locally.
    pub(super) forward: Option<ForwardPolicy>,
    /// Whether a successful response promises that a topic or group now exists, or is now deleted.
    /// Such a response is delayed until the change is durable (on disk, or committed by the dledger
    /// group), and until the name servers know of the change.
    ///
    /// Upstream delays the response too, because clients rely on the change at once. For example, a
    /// consumer asks for the route of its retry topic right after the heartbeat that creates the
    /// topic.
    pub(super) waits_for_durable_metadata: bool,
    /// Whether a blocking handler only scans a table in memory. Such handlers run in a separate
    /// thread pool, so that a slow disk cannot hold them up.
    pub(super) is_table_scan: bool,
    /// Who may send the request, if access control is on.
    permission: RequiredPermission,
}

impl RequestDispatchEntry {
    const fn new(code: i32, handler: RequestCodeHandler) -> Self {
        Self {
            code,
            handler,
            master_only: false,
            forward: None,
            waits_for_durable_metadata: false,
            is_table_scan: false,
            permission: RequiredPermission::SUPER_USER,
        }
    }

    const fn inline(
        code: i32,
        serve: fn(&Arc<BrokerState>, &RemotingCommand) -> RequestHandlerResult,
    ) -> Self {
        Self::new(code, RequestCodeHandler::Inline(serve))
    }

    const fn inline_with_connection(
        code: i32,
        serve: fn(
            &Arc<BrokerState>,
            &Arc<Connection>,
            &Principal,
            &RemotingCommand,
        ) -> RequestHandlerResult,
    ) -> Self {
        Self::new(code, RequestCodeHandler::InlineWithConnection(serve))
    }

    const fn inline_unless_cold(
        code: i32,
        serve: fn(&Arc<BrokerState>, &Principal, &RemotingCommand) -> RequestHandlerResult,
    ) -> Self {
        Self::new(code, RequestCodeHandler::InlineUnlessCold(serve))
    }

    const fn blocking(
        code: i32,
        serve: fn(&Arc<BrokerState>, &RemotingCommand) -> RequestHandlerResult,
    ) -> Self {
        Self::new(code, RequestCodeHandler::Blocking(serve))
    }

    const fn scanning(
        code: i32,
        serve: fn(&Arc<BrokerState>, &RemotingCommand) -> RequestHandlerResult,
    ) -> Self {
        Self {
            is_table_scan: true,
            ..Self::blocking(code, serve)
        }
    }

    const fn blocking_with_principal(
        code: i32,
        serve: fn(&Arc<BrokerState>, &Principal, &RemotingCommand) -> RequestHandlerResult,
    ) -> Self {
        Self::new(code, RequestCodeHandler::BlockingWithPrincipal(serve))
            .needs(RequiredPermission::TYPED)
    }

    const fn blocking_with_context(
        code: i32,
        serve: fn(&Arc<BrokerContext>, &RemotingCommand) -> RequestHandlerResult,
    ) -> Self {
        Self::new(code, RequestCodeHandler::BlockingWithContext(serve))
    }

    const fn on_own_task(
        code: i32,
        serve: fn(Arc<BrokerState>, Principal, RemotingCommand) -> RequestHandlerFuture,
    ) -> Self {
        Self::new(code, RequestCodeHandler::OnOwnTask(serve))
    }

    const fn on_master(self) -> Self {
        Self {
            master_only: true,
            ..self.forward(ForwardPolicy::Always)
        }
    }

    const fn forward(self, policy: ForwardPolicy) -> Self {
        Self {
            forward: Some(policy),
            ..self
        }
    }

    const fn wait_for_metadata(self) -> Self {
        Self {
            waits_for_durable_metadata: true,
            ..self
        }
    }

    const fn needs(self, permission: RequiredPermission) -> Self {
        Self { permission, ..self }
    }

    /// Whether the request may use all of the memory pool
    /// [`memory::MemoryBudget::request_overflow`], including the half that is reserved for
    /// administrators and other servers.
    pub(super) fn may_use_reserve(&self) -> bool {
        self.permission.may_use_reserve()
    }

    /// Finds the row of a request code.
    pub(super) fn of(code: i32) -> Option<&'static Self> {
        static BY_CODE: LazyLock<HashMap<i32, &'static RequestDispatchEntry>> =
            LazyLock::new(|| ROUTES.iter().map(|route| (route.code, route)).collect());
        BY_CODE.get(&code).copied()
    }

    /// Rejects a `master_only` request unless this broker is the master. A change made on a slave
    /// would be overwritten when the slave next copies the master's metadata. The error names the
    /// master's address.
    pub(super) fn check_master_only(&self, broker: &BrokerState) -> Result<(), RequestError> {
        let role = broker.node.role.current();
        if !self.master_only {
            return Ok(());
        }

        match role.role {
            ReplicaRole::Master => Ok(()),
            ReplicaRole::Slave => {
                let master = role
                    .master
                    .address
                    .as_deref()
                    .map_or_else(String::new, |address| format!(" ({address})"));
                Err(RequestError::system_error(format!(
                    "this broker is a slave: make this change on its master{master}, from which it is copied"
                )))
            }
            ReplicaRole::Undecided => Err(broker.not_master().into()),
        }
    }
}

const ROUTES: &[RequestDispatchEntry] = &[
    RequestDispatchEntry::blocking(code::QUERY_MESSAGE, query_message::query_message)
        .needs(RequiredPermission::topic(A::SUB.or(A::GET))),
    RequestDispatchEntry::blocking_with_principal(
        code::VIEW_MESSAGE_BY_ID,
        query_message::view_message_by_id,
    )
    .needs(RequiredPermission::topic(A::GET).names_optional()),
    RequestDispatchEntry::blocking_with_principal(
        code::CONSUMER_SEND_MSG_BACK,
        send_back::consumer_send_msg_back,
    )
    .forward(ForwardPolicy::Always),
    RequestDispatchEntry::blocking_with_principal(
        code::RESUME_CHECK_HALF_MESSAGE,
        transaction::resume_check_half_message,
    )
    .on_master()
    .needs(RequiredPermission::topic(A::UPDATE).admin_only()),
    RequestDispatchEntry::inline_with_connection(code::HEART_BEAT, client_manage::heartbeat)
        .wait_for_metadata()
        .needs(RequiredPermission::TYPED),
    RequestDispatchEntry::inline_with_connection(
        code::UNREGISTER_CLIENT,
        client_manage::unregister_client,
    )
    .needs(RequiredPermission::group(A::SUB).names_optional()),
    RequestDispatchEntry::inline(
        code::CHECK_CLIENT_CONFIG,
        client_manage::check_client_config,
    )
    .needs(RequiredPermission::ACCOUNT),
    RequestDispatchEntry::scanning(
        code::GET_CONSUMER_LIST_BY_GROUP,
        consumer_manage::get_consumer_list_by_group,
    )
    .forward(ForwardPolicy::IfReachable)
    .needs(RequiredPermission::group(A::SUB.or(A::GET))),
    RequestDispatchEntry::on_own_task(code::QUERY_CONSUMER_OFFSET, |b, p, r| {
        Box::pin(consumer_manage::query_consumer_offset(b, p, r))
    })
    .forward(ForwardPolicy::AfterHandover)
    .needs(RequiredPermission::both(A::SUB.or(A::GET))),
    RequestDispatchEntry::inline_with_connection(
        code::UPDATE_CONSUMER_OFFSET,
        consumer_manage::update_consumer_offset,
    )
    .forward(ForwardPolicy::AfterHandover)
    .needs(RequiredPermission::both(A::SUB.or(A::UPDATE))),
    RequestDispatchEntry::blocking_with_principal(
        code::SEARCH_OFFSET_BY_TIMESTAMP,
        consumer_manage::search_offset_by_timestamp,
    )
    .forward(ForwardPolicy::IfUndecided)
    .needs(RequiredPermission::topic(A::GET).or_consumer()),
    RequestDispatchEntry::inline_unless_cold(code::GET_MAX_OFFSET, consumer_manage::get_max_offset)
        .forward(ForwardPolicy::IfUndecided)
        .needs(RequiredPermission::topic(A::GET).or_consumer()),
    RequestDispatchEntry::inline_unless_cold(code::GET_MIN_OFFSET, consumer_manage::get_min_offset)
        .forward(ForwardPolicy::IfUndecided)
        .needs(RequiredPermission::topic(A::GET).or_consumer()),
    RequestDispatchEntry::blocking(
        code::GET_EARLIEST_MSG_STORETIME,
        consumer_manage::get_earliest_msg_storetime,
    )
    .forward(ForwardPolicy::IfUndecided)
    .needs(RequiredPermission::topic(A::GET).or_consumer()),
    RequestDispatchEntry::on_own_task(code::LOCK_BATCH_MQ, |b, from, r| {
        Box::pin(consumer_manage::lock_batch_mq(b, from, r))
    })
    .forward(ForwardPolicy::Always)
    .needs(RequiredPermission::both(A::SUB).in_body(access::of_lock)),
    RequestDispatchEntry::inline(code::UNLOCK_BATCH_MQ, consumer_manage::unlock_batch_mq)
        .forward(ForwardPolicy::Always)
        .needs(RequiredPermission::both(A::SUB).in_body(access::of_lock)),
    RequestDispatchEntry::inline_with_connection(
        code::UPDATE_AND_CREATE_TOPIC,
        topics::update_and_create_topic,
    )
    .on_master()
    .wait_for_metadata()
    .needs(RequiredPermission::topic(A::CREATE).admin_only()),
    RequestDispatchEntry::inline_with_connection(
        code::UPDATE_AND_CREATE_TOPIC_LIST,
        topics::update_and_create_topic_list,
    )
    .on_master()
    .wait_for_metadata()
    .needs(
        RequiredPermission::topic(A::CREATE)
            .in_body(access::of_topics)
            .admin_only(),
    ),
    RequestDispatchEntry::blocking_with_principal(
        code::DELETE_TOPIC_IN_BROKER,
        topics::delete_topic,
    )
    .forward(ForwardPolicy::Always)
    .needs(RequiredPermission::topic(A::DELETE).admin_only()),
    RequestDispatchEntry::blocking_with_principal(
        code::DELETE_TOPIC_IN_BROKER_LIST,
        topics::delete_topic_list,
    )
    .forward(ForwardPolicy::Always)
    .needs(
        RequiredPermission::topic(A::DELETE)
            .in_body(access::of_deleted_topics)
            .admin_only(),
    ),
    RequestDispatchEntry::inline_with_connection(
        code::UPDATE_AND_CREATE_STATIC_TOPIC,
        topics::update_and_create_static_topic,
    )
    .on_master()
    .wait_for_metadata()
    .needs(RequiredPermission::topic(A::CREATE).admin_only()),
    RequestDispatchEntry::scanning(code::GET_ALL_TOPIC_CONFIG, topics::get_all_topic_config)
        .needs(RequiredPermission::topic(A::LIST).on_all()),
    RequestDispatchEntry::inline(code::GET_TOPIC_CONFIG, topics::get_topic_config)
        .needs(RequiredPermission::topic(A::GET)),
    RequestDispatchEntry::inline(
        code::GET_SYSTEM_TOPIC_LIST_FROM_BROKER,
        topics::get_system_topic_list,
    )
    .needs(RequiredPermission::cluster(A::GET).skip_for_plain_acl()),
    RequestDispatchEntry::blocking_with_principal(
        code::GET_TOPIC_STATS_INFO,
        topics::get_topic_stats_info,
    )
    .needs(RequiredPermission::topic(A::GET)),
    RequestDispatchEntry::blocking(code::CLEAN_UNUSED_TOPIC, maintenance::clean_unused_topic)
        .needs(RequiredPermission::cluster(A::UPDATE)),
    RequestDispatchEntry::inline_with_connection(
        code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP,
        groups::update_and_create_subscription_group,
    )
    .on_master()
    .wait_for_metadata()
    .needs(
        RequiredPermission::group(A::CREATE)
            .in_body(access::of_group)
            .admin_only(),
    ),
    RequestDispatchEntry::inline_with_connection(
        code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST,
        groups::update_and_create_subscription_group_list,
    )
    .on_master()
    .wait_for_metadata()
    .needs(
        RequiredPermission::group(A::CREATE)
            .in_body(access::of_groups)
            .admin_only(),
    ),
    RequestDispatchEntry::scanning(
        code::GET_ALL_SUBSCRIPTIONGROUP_CONFIG,
        groups::get_all_subscription_group,
    ),
    RequestDispatchEntry::inline_with_connection(
        code::GET_SUBSCRIPTIONGROUP_CONFIG,
        groups::get_subscription_group,
    )
    .needs(RequiredPermission::group(A::GET)),
    RequestDispatchEntry::blocking_with_principal(
        code::DELETE_SUBSCRIPTIONGROUP,
        groups::delete_subscription_group,
    )
    .on_master()
    .needs(RequiredPermission::group(A::DELETE).admin_only()),
    RequestDispatchEntry::blocking_with_principal(
        code::DELETE_SUBSCRIPTION_GROUP_LIST,
        groups::delete_subscription_group_list,
    )
    .on_master()
    .needs(
        RequiredPermission::group(A::DELETE)
            .in_body(access::of_deleted_groups)
            .admin_only(),
    ),
    RequestDispatchEntry::scanning(
        code::GET_CONSUMER_CONNECTION_LIST,
        connections::get_consumer_connection_list,
    )
    .needs(RequiredPermission::group(A::GET)),
    RequestDispatchEntry::scanning(
        code::GET_PRODUCER_CONNECTION_LIST,
        connections::get_producer_connection_list,
    )
    .needs(RequiredPermission::cluster(A::GET)),
    RequestDispatchEntry::scanning(
        code::GET_ALL_PRODUCER_INFO,
        connections::get_all_producer_info,
    )
    .needs(RequiredPermission::cluster(A::GET)),
    RequestDispatchEntry::blocking_with_principal(
        code::GET_CONSUME_STATS,
        consumption::get_consume_stats,
    )
    .needs(RequiredPermission::both(A::GET).names_optional()),
    RequestDispatchEntry::blocking_with_principal(
        code::GET_BROKER_CONSUME_STATS,
        consumption::get_broker_consume_stats,
    )
    .needs(RequiredPermission::cluster(A::GET)),
    RequestDispatchEntry::scanning(
        code::QUERY_TOPIC_CONSUME_BY_WHO,
        consumption::query_topic_consume_by_who,
    )
    .needs(RequiredPermission::topic(A::GET)),
    RequestDispatchEntry::scanning(
        code::QUERY_TOPICS_BY_CONSUMER,
        consumption::query_topics_by_consumer,
    )
    .needs(RequiredPermission::group(A::GET)),
    RequestDispatchEntry::inline(
        code::QUERY_SUBSCRIPTION_BY_CONSUMER,
        consumption::query_subscription_by_consumer,
    )
    .needs(RequiredPermission::both(A::GET)),
    RequestDispatchEntry::blocking_with_principal(
        code::QUERY_CONSUME_TIME_SPAN,
        consumption::query_consume_time_span,
    )
    .needs(RequiredPermission::both(A::GET)),
    RequestDispatchEntry::blocking_with_principal(
        code::CLONE_GROUP_OFFSET,
        consumption::clone_group_offset,
    )
    .on_master()
    .needs(RequiredPermission::both(A::UPDATE)),
    RequestDispatchEntry::blocking(code::QUERY_CONSUME_QUEUE, consumption::query_consume_queue)
        .needs(RequiredPermission::both(A::GET)),
    RequestDispatchEntry::blocking_with_principal(
        code::INVOKE_BROKER_TO_RESET_OFFSET,
        reset_offset::reset_offset,
    )
    .on_master()
    .needs(RequiredPermission::both(A::UPDATE)),
    RequestDispatchEntry::blocking(
        code::QUERY_CORRECTION_OFFSET,
        consumption::query_correction_offset,
    )
    .needs(RequiredPermission::topic(A::GET)),
    RequestDispatchEntry::inline_with_connection(
        code::UPDATE_AND_GET_GROUP_FORBIDDEN,
        groups::update_and_get_group_forbidden,
    )
    .on_master()
    .wait_for_metadata()
    .needs(RequiredPermission::both(A::UPDATE).admin_only()),
    RequestDispatchEntry::on_own_task(code::SEND_REPLY_MESSAGE, |b, from, r| {
        Box::pin(reply::send_reply_message(b, from, r))
    })
    .forward(ForwardPolicy::Always)
    .needs(RequiredPermission::topic(A::PUB)),
    RequestDispatchEntry::on_own_task(code::SEND_REPLY_MESSAGE_V2, |b, from, r| {
        Box::pin(reply::send_reply_message(b, from, r))
    })
    .forward(ForwardPolicy::Always)
    .needs(RequiredPermission::topic(A::PUB)),
    RequestDispatchEntry::on_own_task(code::INVOKE_BROKER_TO_GET_CONSUMER_STATUS, |b, p, r| {
        Box::pin(relay::get_consumer_status(b, p, r))
    })
    .needs(RequiredPermission::both(A::GET)),
    RequestDispatchEntry::on_own_task(code::GET_CONSUMER_RUNNING_INFO, |b, from, r| {
        Box::pin(relay::get_consumer_running_info(b, from, r))
    })
    .needs(RequiredPermission::group(A::GET)),
    RequestDispatchEntry::on_own_task(code::CONSUME_MESSAGE_DIRECTLY, |b, from, r| {
        Box::pin(relay::consume_message_directly(b, from, r))
    })
    .needs(RequiredPermission::both(A::SUB).names_optional()),
    RequestDispatchEntry::blocking_with_context(
        code::GET_BROKER_RUNTIME_INFO,
        runtime_info::get_broker_runtime_info,
    )
    .needs(RequiredPermission::cluster(A::GET).skip_for_plain_acl()),
    RequestDispatchEntry::scanning(code::GET_ORDER_QUEUES, topics::get_order_queues)
        .on_master()
        .needs(RequiredPermission::BROKER),
    // This request does nothing. Its response only tells the sender that the broker has read all
    // earlier requests on the connection.
    RequestDispatchEntry::inline(code::FORWARDING_BARRIER, |_, _| {
        Ok(RemotingCommand::response(response_code::SUCCESS))
    })
    .forward(ForwardPolicy::IfReachable)
    .needs(RequiredPermission::BROKER),
    RequestDispatchEntry::blocking(code::GET_UNREAD_MESSAGES, unread::get_unread_messages)
        .on_master()
        .needs(RequiredPermission::cluster(A::GET)),
    RequestDispatchEntry::inline(
        code::VIEW_BROKER_STATS_DATA,
        maintenance::view_broker_stats_data,
    )
    .needs(RequiredPermission::cluster(A::GET)),
    RequestDispatchEntry::inline(code::GET_BROKER_CONFIG, config::get_broker_config)
        .needs(RequiredPermission::cluster(A::GET).skip_for_plain_acl()),
    RequestDispatchEntry::blocking_with_principal(
        code::UPDATE_BROKER_CONFIG,
        config::update_broker_config,
    )
    .needs(RequiredPermission::cluster(A::UPDATE).admin_only()),
    RequestDispatchEntry::inline(code::FAILOVER_STATUS, slave_sync::get_failover_status)
        .needs(RequiredPermission::cluster(A::GET).skip_for_plain_acl()),
    RequestDispatchEntry::inline(code::GET_BROKER_EPOCH_CACHE, slave_sync::get_epoch_cache)
        .needs(RequiredPermission::cluster(A::GET).skip_for_plain_acl()),
    RequestDispatchEntry::inline(code::GET_BROKER_HA_STATUS, slave_sync::get_broker_ha_status)
        .needs(RequiredPermission::cluster(A::GET).skip_for_plain_acl()),
    RequestDispatchEntry::blocking(
        code::CLEAN_EXPIRED_CONSUMEQUEUE,
        maintenance::clean_expired_consume_queue,
    )
    .needs(RequiredPermission::cluster(A::UPDATE)),
    RequestDispatchEntry::blocking(
        code::DELETE_EXPIRED_COMMITLOG,
        maintenance::delete_expired_commit_log,
    )
    .needs(RequiredPermission::cluster(A::UPDATE)),
    RequestDispatchEntry::inline(peer::HA_PEER_INFO, |broker, request| {
        Ok(peer::get_peer_info(broker, request))
    })
    .needs(RequiredPermission::BROKER),
    RequestDispatchEntry::inline(peer::HA_FOLLOW, |broker, request| {
        Ok(peer::follow(broker, request))
    })
    .needs(RequiredPermission::BROKER),
    RequestDispatchEntry::blocking(peer::HA_RELEASE_FILE, |broker, request| {
        Ok(peer::release_file(broker, request))
    })
    .needs(RequiredPermission::BROKER),
    RequestDispatchEntry::blocking(peer::HA_CHECKSUMS, |broker, request| {
        Ok(peer::get_checksums(broker, request))
    })
    .needs(RequiredPermission::BROKER),
    RequestDispatchEntry::blocking(repair::HA_READ_LOG, |broker, request| {
        Ok(repair::read_log(broker, request))
    })
    .needs(RequiredPermission::BROKER),
    RequestDispatchEntry::blocking(code::EXCHANGE_BROKER_HA_INFO, |broker, request| {
        Ok(peer::exchange_ha_info(broker, request))
    })
    .needs(RequiredPermission::BROKER),
    RequestDispatchEntry::inline(
        code::UPDATE_COLD_DATA_FLOW_CTR_CONFIG,
        cold_data::update_group_config,
    )
    .needs(RequiredPermission::cluster(A::UPDATE)),
    RequestDispatchEntry::inline(
        code::REMOVE_COLD_DATA_FLOW_CTR_CONFIG,
        cold_data::remove_group_config,
    )
    .needs(RequiredPermission::cluster(A::UPDATE)),
    RequestDispatchEntry::scanning(code::GET_COLD_DATA_FLOW_CTR_INFO, cold_data::get_info)
        .needs(RequiredPermission::cluster(A::GET)),
    RequestDispatchEntry::inline(code::SET_COMMITLOG_READ_MODE, cold_data::set_read_mode)
        .needs(RequiredPermission::cluster(A::UPDATE)),
    RequestDispatchEntry::blocking_with_context(code::DLEDGER_STATUS, dledger::get_status)
        .needs(RequiredPermission::cluster(A::GET).skip_for_plain_acl()),
    RequestDispatchEntry::blocking_with_context(
        code::DLEDGER_TRANSFER_LEADERSHIP,
        dledger::transfer_leadership,
    )
    .needs(RequiredPermission::cluster(A::UPDATE).admin_only()),
    RequestDispatchEntry::blocking_with_context(code::DLEDGER_ADD_MEMBER, dledger::add_member)
        .needs(RequiredPermission::cluster(A::UPDATE).admin_only()),
    RequestDispatchEntry::blocking_with_context(
        code::DLEDGER_REMOVE_MEMBER,
        dledger::remove_member,
    )
    .needs(RequiredPermission::cluster(A::UPDATE).admin_only()),
    RequestDispatchEntry::scanning(
        code::GET_ALL_CONSUMER_OFFSET,
        slave_sync::get_all_consumer_offset,
    ),
    RequestDispatchEntry::inline(code::GET_ALL_DELAY_OFFSET, slave_sync::get_all_delay_offset),
    RequestDispatchEntry::inline(
        code::GET_TIMER_CHECK_POINT,
        slave_sync::get_timer_check_point,
    ),
    RequestDispatchEntry::blocking(code::GET_TIMER_METRICS, slave_sync::get_timer_metrics),
    RequestDispatchEntry::on_own_task(code::RECALL_MESSAGE, |b, from, r| {
        Box::pin(recall::recall_message(b, from, r))
    })
    .forward(ForwardPolicy::Always)
    .needs(RequiredPermission::TYPED),
    RequestDispatchEntry::inline(
        code::NOTIFY_MIN_BROKER_ID_CHANGE,
        slave_sync::notify_min_broker_id_change,
    )
    .needs(RequiredPermission::cluster(A::UPDATE)),
    RequestDispatchEntry::scanning(
        code::GET_ALL_MESSAGE_REQUEST_MODE,
        slave_sync::get_all_message_request_mode,
    ),
    RequestDispatchEntry::blocking(code::UPDATE_AND_CREATE_ACL_CONFIG, accounts::update_account)
        .needs(RequiredPermission::SUPER_USER.admin_only()),
    RequestDispatchEntry::blocking(code::DELETE_ACL_CONFIG, accounts::delete_account)
        .needs(RequiredPermission::SUPER_USER.admin_only()),
    RequestDispatchEntry::blocking(
        code::UPDATE_GLOBAL_WHITE_ADDRS_CONFIG,
        accounts::update_white_list,
    )
    .needs(RequiredPermission::SUPER_USER.admin_only()),
    RequestDispatchEntry::inline(code::GET_BROKER_CLUSTER_ACL_INFO, accounts::get_versions),
    RequestDispatchEntry::on_own_task(code::AUTH_CREATE_USER, |b, from, r| {
        Box::pin(users::change(b, from.address(), r, users::create_user))
    })
    .needs(RequiredPermission::cluster(A::UPDATE).admin_only()),
    RequestDispatchEntry::on_own_task(code::AUTH_UPDATE_USER, |b, from, r| {
        Box::pin(users::change(b, from.address(), r, users::update_user))
    })
    .needs(RequiredPermission::cluster(A::UPDATE).admin_only()),
    RequestDispatchEntry::on_own_task(code::AUTH_DELETE_USER, |b, from, r| {
        Box::pin(users::change(b, from.address(), r, users::delete_user))
    })
    .needs(RequiredPermission::cluster(A::UPDATE).admin_only()),
    RequestDispatchEntry::blocking(code::AUTH_GET_USER, users::get_user)
        .needs(RequiredPermission::cluster(A::GET).admin_only()),
    RequestDispatchEntry::blocking(code::AUTH_LIST_USER, users::list_users)
        .needs(RequiredPermission::cluster(A::GET).admin_only()),
    RequestDispatchEntry::on_own_task(code::AUTH_CREATE_ACL, |b, from, r| {
        Box::pin(users::change(b, from.address(), r, users::grant))
    })
    .needs(RequiredPermission::cluster(A::UPDATE).admin_only()),
    RequestDispatchEntry::on_own_task(code::AUTH_UPDATE_ACL, |b, from, r| {
        Box::pin(users::change(b, from.address(), r, users::grant))
    })
    .needs(RequiredPermission::cluster(A::UPDATE).admin_only()),
    RequestDispatchEntry::on_own_task(code::AUTH_DELETE_ACL, |b, from, r| {
        Box::pin(users::change(b, from.address(), r, users::revoke))
    })
    .needs(RequiredPermission::cluster(A::UPDATE).admin_only()),
    RequestDispatchEntry::blocking(code::AUTH_GET_ACL, users::get_acl)
        .needs(RequiredPermission::cluster(A::GET).admin_only()),
    RequestDispatchEntry::blocking(code::AUTH_LIST_ACL, users::list_acls)
        .needs(RequiredPermission::cluster(A::GET).admin_only()),
    RequestDispatchEntry::blocking(metadata_sync::ALL_USERS, users::all_for_slaves)
        .needs(RequiredPermission::BROKER),
    RequestDispatchEntry::on_own_task(code::QUERY_ASSIGNMENT, |b, p, r| {
        Box::pin(assignment::query_assignment(b, p, r))
    })
    .forward(ForwardPolicy::IfReachable)
    .needs(RequiredPermission::both(A::SUB).in_body(access::of_assignment)),
    RequestDispatchEntry::blocking_with_principal(
        code::SET_MESSAGE_REQUEST_MODE,
        assignment::set_message_request_mode,
    )
    .on_master()
    .needs(RequiredPermission::cluster(A::UPDATE)),
    RequestDispatchEntry::blocking_with_principal(code::PEEK_MESSAGE, pop::peek_message)
        .forward(ForwardPolicy::Read),
    RequestDispatchEntry::on_own_task(code::NOTIFICATION, |b, from, r| {
        Box::pin(pop::notification(b, from, r))
    })
    .forward(ForwardPolicy::Read)
    .needs(RequiredPermission::TYPED),
    RequestDispatchEntry::new(
        code::LITE_SUBSCRIPTION_CTL,
        RequestCodeHandler::BlockingWithConnectionId(lite_subscription::change_lite_subscriptions),
    )
    .forward(ForwardPolicy::Always)
    .needs(RequiredPermission::TYPED),
    RequestDispatchEntry::blocking(code::GET_BROKER_LITE_INFO, lite_info::get_broker_lite_info)
        .needs(RequiredPermission::cluster(A::GET)),
    RequestDispatchEntry::blocking(
        code::GET_PARENT_TOPIC_INFO,
        lite_info::get_parent_topic_info,
    )
    .needs(RequiredPermission::topic(A::GET)),
    RequestDispatchEntry::blocking(code::GET_LITE_TOPIC_INFO, lite_info::get_lite_topic_info)
        .needs(RequiredPermission::topic(A::GET)),
    RequestDispatchEntry::blocking(code::GET_LITE_CLIENT_INFO, lite_info::get_lite_client_info)
        .forward(ForwardPolicy::IfReachable)
        .needs(RequiredPermission::both(A::GET)),
    RequestDispatchEntry::blocking_with_principal(
        code::GET_LITE_GROUP_INFO,
        lite_info::get_lite_group_info,
    )
    .forward(ForwardPolicy::IfReachable)
    .needs(RequiredPermission::group(A::GET)),
    RequestDispatchEntry::blocking(
        code::TRIGGER_LITE_DISPATCH,
        lite_info::trigger_lite_dispatch,
    )
    .forward(ForwardPolicy::Always)
    .needs(RequiredPermission::group(A::SUB)),
    RequestDispatchEntry::inline(code::POLLING_INFO, pop::polling_info)
        .needs(RequiredPermission::both(A::GET)),
];

/// Returns the permission that a request with this code needs if access control is on.
pub(super) fn needs(request_code: i32) -> RequiredPermission {
    if SERVED_DIRECTLY.contains(&request_code) {
        return RequiredPermission::TYPED;
    }
    RequestDispatchEntry::of(request_code)
        .map_or(RequiredPermission::ACCOUNT, |route| route.permission)
}

/// Whether this request is sent only by other brokers or administrators, and not by producers or
/// consumers.
pub(crate) fn is_server_request(request_code: i32) -> bool {
    // GET_ALL_TOPIC_CONFIG counts as a server's request because it is the first request that a
    // slave sends when it copies its master's metadata.
    request_code == code::GET_ALL_TOPIC_CONFIG
        || RequestDispatchEntry::of(request_code)
            .is_some_and(|route| route.may_use_reserve() || route.permission.needs_super_user())
}

/// The codes that `RequestDispatcher::serve_locally` serves without a row in the table of routes.
pub const SERVED_DIRECTLY: [i32; 11] = [
    code::SEND_MESSAGE,
    code::SEND_MESSAGE_V2,
    code::SEND_BATCH_MESSAGE,
    code::PULL_MESSAGE,
    code::LITE_PULL_MESSAGE,
    code::END_TRANSACTION,
    code::POP_MESSAGE,
    code::POP_LITE_MESSAGE,
    code::ACK_MESSAGE,
    code::CHANGE_MESSAGE_INVISIBLETIME,
    code::BATCH_ACK_MESSAGE,
];

/// The request codes of all rows in the table of routes.
pub fn served() -> impl Iterator<Item = i32> {
    ROUTES.iter().map(|route| route.code)
}

/// Known request codes that get REQUEST_CODE_NOT_SUPPORTED (3) for now. They are listed in
/// docs/unsupported-requests.md.
pub const NOT_SERVED: &[(i32, &str)] = &[
    (200_056, "POP_ROLLBACK"),
    (354, "CHECK_ROCKSDB_CQ_WRITE_PROGRESS"),
    (355, "EXPORT_ROCKSDB_CONFIG_TO_JSON"),
    (5001, "SWITCH_TIMER_ENGINE"),
    (902, "ADD_BROKER: broker containers"),
    (903, "REMOVE_BROKER: broker containers"),
    (908, "RESET_MASTER_FLUSH_OFFSET: replication"),
    (1008, "NOTIFY_BROKER_ROLE_CHANGED: upstream's controller"),
];

#[cfg(test)]
#[path = "../../tests/upstream/requests.rs"]
mod requests;

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::atomic::Ordering;

    use broker_core::access::users::AclUser;
    use broker_core::metadata::topic::SCHEDULE_TOPIC;
    use protocol::body::{PolicyEntryInfo, PolicyInfo, UserInfo};

    use super::*;
    use crate::authorization::Authorizer;
    use crate::processor::{RemotingConnectionState, RequestDispatcher};

    /// The permission that an account in `plain_acl.yml` needs for each request, according to the
    /// reference documentation. `T` means a permission on the topic, and `G` means a permission on
    /// the group. An empty string means that a valid signature is enough. Requests that are not
    /// listed are only for administrators.
    const NEEDED: &[(i32, &str)] = &[
        (code::SEND_MESSAGE, "T"),
        (code::SEND_MESSAGE_V2, "T"),
        (code::SEND_BATCH_MESSAGE, "T"),
        (code::RECALL_MESSAGE, "T"),
        (code::END_TRANSACTION, "T"),
        (code::PULL_MESSAGE, "TG"),
        (code::LITE_PULL_MESSAGE, "TG"),
        (code::POP_MESSAGE, "TG"),
        (code::POP_LITE_MESSAGE, "TG"),
        (code::LITE_SUBSCRIPTION_CTL, "TG"),
        (code::GET_PARENT_TOPIC_INFO, "T"),
        (code::GET_LITE_TOPIC_INFO, "T"),
        (code::GET_LITE_CLIENT_INFO, "TG"),
        (code::GET_LITE_GROUP_INFO, "G"),
        (code::TRIGGER_LITE_DISPATCH, "G"),
        (code::PEEK_MESSAGE, "TG"),
        (code::ACK_MESSAGE, "TG"),
        (code::BATCH_ACK_MESSAGE, "TG"),
        (code::CHANGE_MESSAGE_INVISIBLETIME, "TG"),
        (code::NOTIFICATION, "TG"),
        (code::QUERY_MESSAGE, "T"),
        (code::CONSUMER_SEND_MSG_BACK, "G"),
        (code::HEART_BEAT, "TG"),
        (code::UNREGISTER_CLIENT, "G"),
        (code::GET_CONSUMER_LIST_BY_GROUP, "G"),
        (code::QUERY_CONSUMER_OFFSET, "TG"),
        (code::UPDATE_CONSUMER_OFFSET, "TG"),
        (code::LOCK_BATCH_MQ, "TG"),
        (code::UNLOCK_BATCH_MQ, "TG"),
        (code::CONSUME_MESSAGE_DIRECTLY, "TG"),
        (code::VIEW_MESSAGE_BY_ID, "T"),
        (code::SEARCH_OFFSET_BY_TIMESTAMP, "T"),
        (code::GET_MAX_OFFSET, "T"),
        (code::GET_MIN_OFFSET, "T"),
        (code::GET_EARLIEST_MSG_STORETIME, "T"),
        (code::GET_TOPIC_CONFIG, "T"),
        (code::GET_TOPIC_STATS_INFO, "T"),
        (code::QUERY_TOPIC_CONSUME_BY_WHO, "T"),
        (code::QUERY_CORRECTION_OFFSET, "T"),
        (code::SEND_REPLY_MESSAGE, "T"),
        (code::SEND_REPLY_MESSAGE_V2, "T"),
        (code::GET_SUBSCRIPTIONGROUP_CONFIG, "G"),
        (code::GET_CONSUMER_CONNECTION_LIST, "G"),
        (code::QUERY_TOPICS_BY_CONSUMER, "G"),
        (code::GET_CONSUMER_RUNNING_INFO, "G"),
        (code::GET_CONSUME_STATS, "TG"),
        (code::QUERY_SUBSCRIPTION_BY_CONSUMER, "TG"),
        (code::QUERY_CONSUME_TIME_SPAN, "TG"),
        (code::CLONE_GROUP_OFFSET, "TG"),
        (code::QUERY_CONSUME_QUEUE, "TG"),
        (code::INVOKE_BROKER_TO_RESET_OFFSET, "TG"),
        (code::INVOKE_BROKER_TO_GET_CONSUMER_STATUS, "TG"),
        (code::QUERY_ASSIGNMENT, "TG"),
        (code::POLLING_INFO, "TG"),
        (code::CHECK_CLIENT_CONFIG, ""),
        (code::GET_SYSTEM_TOPIC_LIST_FROM_BROKER, ""),
        (code::GET_BROKER_RUNTIME_INFO, ""),
        (code::GET_BROKER_CONFIG, ""),
        (code::GET_BROKER_HA_STATUS, ""),
        (code::DLEDGER_STATUS, ""),
        (code::FAILOVER_STATUS, ""),
        (code::GET_BROKER_EPOCH_CACHE, ""),
    ];

    /// Builds a request with this code that refers to `topic` and `group`.
    fn naming(request: i32, topic: &str, group: &str) -> RemotingCommand {
        let topic_field = match request {
            code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE | code::SEND_REPLY_MESSAGE_V2 => "b",
            code::GET_LITE_TOPIC_INFO | code::GET_LITE_CLIENT_INFO => "parentTopic",
            _ => "topic",
        };
        let queue = format!(r#"{{"brokerName":"b","queueId":0,"topic":"{topic}"}}"#);
        RemotingCommand::request(request)
            .with_ext(topic_field, topic)
            .with_ext("consumerGroup", group)
            .with_body(format!(
                r#"{{"clientID":"c","clientId":"c","topic":"{topic}","consumerGroup":"{group}","mqSet":[{queue}],"subscriptionSet":[{{"topic":"{topic}","group":"{group}"}}],"acks":[{{"t":"{topic}","c":"{group}"}}],"consumerDataSet":[{{"groupName":"{group}","subscriptionDataSet":[{{"topic":"{topic}"}}]}}]}}"#
            ))
    }

    /// A test broker with access control. A request whose handler does its own authorization (a
    /// typed request) is served in full. For any other request, only the permission check runs.
    struct GuardedBroker {
        dispatcher: Arc<RequestDispatcher>,
        address: String,
        client: remoting::RemotingClient,
        running: Arc<crate::Broker>,
        _directory: tempfile::TempDir,
    }

    impl GuardedBroker {
        async fn start(change: impl FnOnce(&mut crate::BrokerConfig)) -> Self {
            let directory = tempfile::tempdir().unwrap();
            let mut config = crate::BrokerConfig {
                bind_address: "127.0.0.1".to_owned(),
                listen_port: 0,
                http_port: 0,
                store_path_root_dir: directory.path().to_string_lossy().into_owned(),
                mapped_file_size_commit_log: 1 << 20,
                shutdown_drain_ms: 0,
                auto_create_subscription_group: false,
                ..crate::BrokerConfig::default()
            };
            change(&mut config);

            let settings = crate::BrokerSettings::new(config).unwrap();
            let running = crate::Broker::start(settings).await.unwrap();
            let dispatcher = Arc::new(RequestDispatcher {
                broker_context: BrokerContext::new(&running.state),
                authorizer: Authorizer::of(&running.state),
                is_vip_channel: false,
            });
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let (config, never) = Default::default();
            tokio::spawn(remoting::server::serve(
                listener.into(),
                config,
                Arc::clone(&dispatcher),
                never,
            ));
            Self {
                dispatcher,
                address,
                client: remoting::RemotingClient::default(),
                running,
                _directory: directory,
            }
        }

        async fn start_with_users(users: Vec<AclUser>) -> Self {
            let broker = Self::start(|config| {
                config.authentication_enabled = true;
                config.authorization_enabled = true;
                config.broker_cluster_name = requests::CLUSTER.to_owned();
                let first = r#"{"username":"first","password":"of-the-cluster"}"#;
                config.init_authentication_user = ::config::key::RedactedString(first.to_owned());
            })
            .await;
            let metadata = &broker.running.state.metadata;
            metadata.users.add_missing(users).unwrap();
            broker
        }

        fn refusals(&self) -> u64 {
            let counters = self.dispatcher.authorizer.as_ref().unwrap().denials();
            let all = [
                &counters.unsigned,
                &counters.bad_signature,
                &counters.no_permission,
            ];
            all.iter().map(|count| count.load(Ordering::Relaxed)).sum()
        }

        /// Whether a request from `user` with this password is allowed. If `user` is empty, the
        /// request is not signed.
        async fn decide(&self, user: &str, password: &str, mut command: RemotingCommand) -> bool {
            let is_checked_by_handler = needs(command.code).is_checked_by_handler();
            if is_checked_by_handler {
                command = with_required_fields(command);
            }
            if !user.is_empty() {
                let credentials = remoting::Credentials {
                    access_key: user.to_owned(),
                    secret_key: password.to_owned(),
                    security_token: None,
                };
                credentials.sign(&mut command);
            }

            let before = self.refusals();
            let mut local = RemotingConnectionState::default();

            // Authorize the request twice, to test the cached decision as well.
            for _ in 0..2 {
                if is_checked_by_handler {
                    let limit = std::time::Duration::from_mins(1);
                    self.client
                        .invoke(
                            &self.address,
                            harness::always_answered(command.clone()),
                            limit,
                        )
                        .await
                        .unwrap();
                } else {
                    self.check(&command, &mut local);
                }
            }

            let refused = self.refusals() - before;
            assert!([0, 2].contains(&refused), "{}", command.code);
            refused == 0
        }

        fn check(&self, command: &RemotingCommand, local: &mut RemotingConnectionState) {
            let here = "10.0.0.1:1".parse().unwrap();
            let frame = command.to_frame();
            let (kind, header, body) = protocol::frame::split_frame(&frame[4..]).unwrap();
            let request = remoting::RemotingRequestView {
                header: protocol::RemotingHeaderView::parse(kind, header).unwrap(),
                body,
                serialize_type: kind,
                frame_len: frame.len(),
                received: tokio::time::Instant::now(),
                namespaced: None,
            };
            let before = self.refusals();
            let admitted = self.dispatcher.authenticate_sender(
                &Connection::detached(here, here),
                local,
                &request,
            );
            let admitted =
                admitted.and_then(|principal| self.dispatcher.decode(&principal, &request));
            assert_eq!(admitted.is_ok(), self.refusals() == before);
        }
    }

    /// Adds the fields that the request needs in order to be decoded. Without them, the broker
    /// would reject the request before checking its authorization.
    fn with_required_fields(mut request: RemotingCommand) -> RemotingCommand {
        let group = request.ext("consumerGroup").unwrap_or("own").to_owned();
        let fields = "e queueId offset extraInfo maxMsgNums invisibleTime pollTime bornTime initMode \
            producerGroup tranStateTableOffset commitLogOffset commitOrRollback queueOffset sysFlag \
            clientId maxMsgNum";
        for (name, value) in fields
            .split(' ')
            .map(|name| (name, "0"))
            .chain([("group", &*group)])
        {
            if request.ext(name).is_none() {
                request = request.with_ext(name, value);
            }
        }
        request
    }

    /// Requests for which this broker is stricter than Apache's broker 5.3.3, each with the
    /// permission that this broker requires.
    ///
    /// Apache's broker serves these requests to every authenticated user. Apache's documentation
    /// does not say so, and some of the requests change the broker or reveal all its data.
    ///
    /// `T`, `G` and `C` mean that the user needs one of the listed actions on the topic, the group
    /// or the cluster. `S` means that the user must be a super user.
    const STRICTER: &[(i32, &str, &str)] = &[
        (code::UPDATE_AND_CREATE_TOPIC_LIST, "T", "Create"),
        (code::UPDATE_AND_CREATE_STATIC_TOPIC, "T", "Create"),
        (code::GET_ALL_TOPIC_CONFIG, "", "List"),
        (code::UPDATE_BROKER_CONFIG, "C", "Update"),
        (code::GET_BROKER_CONFIG, "C", "Get"),
        (code::GET_BROKER_RUNTIME_INFO, "C", "Get"),
        (code::GET_ALL_CONSUMER_OFFSET, "S", ""),
        (code::GET_ALL_DELAY_OFFSET, "S", ""),
        (code::GET_TIMER_CHECK_POINT, "S", ""),
        (code::GET_TIMER_METRICS, "S", ""),
        (code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, "G", "Create"),
        (code::GET_ALL_SUBSCRIPTIONGROUP_CONFIG, "S", ""),
        (
            code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST,
            "G",
            "Create",
        ),
        (code::GET_SYSTEM_TOPIC_LIST_FROM_BROKER, "C", "Get"),
        (code::CLEAN_EXPIRED_CONSUMEQUEUE, "C", "Update"),
        (code::CLEAN_UNUSED_TOPIC, "C", "Update"),
        (code::SEND_REPLY_MESSAGE, "T", "Pub"),
        (code::SEND_REPLY_MESSAGE_V2, "T", "Pub"),
        (code::DELETE_EXPIRED_COMMITLOG, "C", "Update"),
        (code::LITE_PULL_MESSAGE, "TG", "Sub"),
        (code::SET_MESSAGE_REQUEST_MODE, "C", "Update"),
        (code::GET_ALL_MESSAGE_REQUEST_MODE, "S", ""),
        (code::GET_BROKER_HA_STATUS, "C", "Get"),
        (code::GET_BROKER_EPOCH_CACHE, "C", "Get"),
        (code::UPDATE_COLD_DATA_FLOW_CTR_CONFIG, "C", "Update"),
        (code::REMOVE_COLD_DATA_FLOW_CTR_CONFIG, "C", "Update"),
        (code::GET_COLD_DATA_FLOW_CTR_INFO, "C", "Get"),
        (code::SET_COMMITLOG_READ_MODE, "C", "Update"),
        (code::BATCH_ACK_MESSAGE, "TG", "Sub"),
        (code::QUERY_ASSIGNMENT, "TG", "Sub"),
        // Upstream requires only `Update` on the cluster. This broker requires a super user,
        // because the request makes the broker sign in to an address that the sender chooses.
        (code::EXCHANGE_BROKER_HA_INFO, "S", ""),
    ];

    /// Requests for which this broker is more lenient than Apache's broker 5.3.3. That version
    /// requires the action `Get`, so a consumer that has only `Sub` cannot start. Later versions
    /// accept either action.
    const MORE_LENIENT: &[(i32, &str, &str)] = &[
        (code::SEARCH_OFFSET_BY_TIMESTAMP, "T", "Sub,Get"),
        (code::GET_MAX_OFFSET, "T", "Sub,Get"),
        (code::GET_MIN_OFFSET, "T", "Sub,Get"),
        (code::GET_EARLIEST_MSG_STORETIME, "T", "Sub,Get"),
    ];

    /// Formats the table row for a request. The request needs one of `actions`, and `on` lists the
    /// kinds of resource on which that action is needed.
    fn row_of(request: i32, on: &str, actions: &str) -> String {
        let topic = on.contains('T');
        let group = on.contains('G');
        let cluster = on.contains('C');
        let on_names = topic || group;
        let by_name = [
            false,
            false,
            on_names,
            on_names && !topic,
            on_names && !group,
            cluster,
            true,
        ];
        let actions: Vec<&str> = actions.split(',').collect();
        let all = ["Pub", "Sub", "Create", "Update", "Delete", "Get", "List"];
        let by_action = all.map(|action| actions.contains(&action));
        requests::row(request, &[&by_name[..], &by_action].concat())
    }

    /// `cargo test --workspace --test clients replication` compares the table with Apache's broker.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn users_may_do_what_upstream_allows_with_named_exceptions() {
        let recorded = include_str!("../../tests/upstream/decisions-5.3.3.txt");
        let mut users = vec![AclUser::administrator(
            requests::ADMINISTRATOR,
            requests::PASSWORD,
        )];
        users.extend(requests::users().into_iter().map(|(info, acl)| {
            let user = AclUser::create(&info).unwrap();
            user.granted(&acl.policies).unwrap()
        }));
        let broker = GuardedBroker::start_with_users(users).await;

        let mut lines = recorded.lines();
        assert_eq!(lines.next(), Some(&*requests::title()));
        let mut wrong = Vec::new();
        for line in lines {
            let request: i32 = line.split(' ').next().unwrap().parse().unwrap();
            let mut exceptions = STRICTER.iter().chain(MORE_LENIENT);
            let exception = exceptions.find(|(code, ..)| *code == request);
            let expected = exception.map_or(line.to_owned(), |(_, on, actions)| {
                row_of(request, on, actions)
            });
            if exception.is_some() && expected == line {
                wrong.push(format!("no exception is needed: {line}"));
            }
            let mut allowed = Vec::new();
            for ask in requests::asks(request) {
                allowed.push(broker.decide(ask.user, ask.password, ask.request).await);
            }
            let ours = requests::row(request, &allowed);
            if ours != expected {
                wrong.push(format!("expected {expected}\n    ours {ours}"));
            }
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));

        // Apache's broker 5.3.3 does not know the requests that delete a list of topics or groups,
        // so these requests are checked separately here.
        for (request, list) in [
            (code::DELETE_TOPIC_IN_BROKER_LIST, "topicList"),
            (code::DELETE_SUBSCRIPTION_GROUP_LIST, "groupNameList"),
        ] {
            for (names, expected) in [(r#""own""#, true), (r#""own","other""#, false)] {
                let body = format!(r#"{{"{list}":[{names}]}}"#);
                let command = RemotingCommand::request(request).with_body(body);
                let allowed = broker.decide("owner", requests::PASSWORD, command).await;
                assert_eq!(allowed, expected, "{list}: {names}");
            }
        }
        broker.running.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn plain_acl_permissions_of_every_request_match_the_reference() {
        let directory = tempfile::tempdir().unwrap();
        let accounts = "accounts:\n- {accessKey: somebody, secretKey: secret-1, topicPerms: [own=PUB|SUB, sent=PUB], groupPerms: [own=SUB]}\n- {accessKey: administrator, secretKey: secret-2, admin: true}\n";
        std::fs::write(directory.path().join("plain_acl.yml"), accounts).unwrap();
        let broker = GuardedBroker::start(|config| {
            config.acl_enable = true;
            config.acl_config_path = directory.path().to_string_lossy().into_owned();
        })
        .await;
        let left_out = NOT_SERVED.iter().map(|(code, _)| *code);
        for request in served().chain(SERVED_DIRECTLY).chain(left_out) {
            let needed = NEEDED.iter().find(|(code, _)| *code == request);
            let is_served = NOT_SERVED.iter().all(|(code, _)| *code != request);
            let needed = needed.map_or(if is_served { "A" } else { "" }, |(_, needed)| needed);
            let administers = needed.contains('A');
            for (who, user, secret, topic, group, expected) in [
                ("anonymous", "", "", "own", "own", false),
                (
                    "wrong signature",
                    "somebody",
                    "secret-2",
                    "own",
                    "own",
                    false,
                ),
                (
                    "own names",
                    "somebody",
                    "secret-1",
                    "own",
                    "own",
                    !administers,
                ),
                (
                    "wrong topic",
                    "somebody",
                    "secret-1",
                    "other",
                    "own",
                    needed != "T" && needed != "TG" && !administers,
                ),
                (
                    "wrong group",
                    "somebody",
                    "secret-1",
                    "own",
                    "other",
                    !needed.contains('G') && !administers,
                ),
                (
                    "retry topic of its group",
                    "somebody",
                    "secret-1",
                    "%RETRY%own",
                    "own",
                    !administers,
                ),
                (
                    "administrator",
                    "administrator",
                    "secret-2",
                    "other",
                    "other",
                    true,
                ),
            ] {
                let decided = broker
                    .decide(user, secret, naming(request, topic, group))
                    .await;
                let name = code::name(request);
                assert_eq!(decided, expected, "{name} ({request}), {who}");
            }
        }

        // An account in `plain_acl.yml` may query queue positions even if it only has permission to
        // send. With the access control of 5.3, a user who may only send cannot query them.
        for &request in POSITION_QUERIES {
            let command = naming(request, "sent", "own");
            assert!(broker.decide("somebody", "secret-1", command).await);
        }
        broker.running.shutdown().await;
    }

    /// The requests of stock producers: plain, batch and transactional messages, traces, replies
    /// and recalls. Calls of gRPC clients are authorized as these requests, too.
    const SENT_BY_PRODUCERS: &[i32] = &[
        code::SEND_MESSAGE,
        code::SEND_MESSAGE_V2,
        code::SEND_BATCH_MESSAGE,
        code::END_TRANSACTION,
        code::SEND_REPLY_MESSAGE,
        code::SEND_REPLY_MESSAGE_V2,
        code::RECALL_MESSAGE,
    ];

    /// The requests with which a consumer looks up an offset in a queue, in order to start there or
    /// to seek there.
    const POSITION_QUERIES: &[i32] = &[
        code::GET_MAX_OFFSET,
        code::GET_MIN_OFFSET,
        code::SEARCH_OFFSET_BY_TIMESTAMP,
        code::GET_EARLIEST_MSG_STORETIME,
    ];

    /// The requests that stock consumers send, apart from `POSITION_QUERIES`. This covers push,
    /// pull, lite pull, pop, ordered and broadcasting consumers.
    const SENT_BY_CONSUMERS: &[i32] = &[
        code::HEART_BEAT,
        code::UNREGISTER_CLIENT,
        code::GET_CONSUMER_LIST_BY_GROUP,
        code::QUERY_ASSIGNMENT,
        code::QUERY_CONSUMER_OFFSET,
        code::UPDATE_CONSUMER_OFFSET,
        code::PULL_MESSAGE,
        code::LITE_PULL_MESSAGE,
        code::LOCK_BATCH_MQ,
        code::UNLOCK_BATCH_MQ,
        code::CONSUMER_SEND_MSG_BACK,
        code::POP_MESSAGE,
        code::POP_LITE_MESSAGE,
        code::LITE_SUBSCRIPTION_CTL,
        code::NOTIFICATION,
        code::ACK_MESSAGE,
        code::BATCH_ACK_MESSAGE,
        code::CHANGE_MESSAGE_INVISIBLETIME,
        code::QUERY_MESSAGE,
    ];

    /// The requests that the action `Sub` allows although no stock consumer needs them. They reveal
    /// only messages that the user may consume.
    const ALSO_ALLOWED_TO_CONSUMERS: &[i32] = &[
        code::PEEK_MESSAGE,
        code::CONSUME_MESSAGE_DIRECTLY,
        code::TRIGGER_LITE_DISPATCH,
    ];

    fn user_with(name: &str, action: &str, resources: &[&str]) -> AclUser {
        let info = UserInfo {
            username: name.to_owned(),
            password: Some(requests::PASSWORD.to_owned()),
            ..UserInfo::default()
        };
        let entries = resources.iter().map(|resource| PolicyEntryInfo {
            actions: vec![action.to_owned()],
            decision: "Allow".to_owned(),
            resource: (*resource).to_owned(),
            source_ips: Vec::new(),
        });
        let policy = PolicyInfo {
            entries: entries.collect(),
            policy_type: None,
        };
        AclUser::create(&info).unwrap().granted(&[policy]).unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn pub_and_sub_allow_all_that_stock_clients_send_and_nothing_else() {
        let broker = GuardedBroker::start_with_users(vec![
            user_with("producer", "Pub", &["Topic:own"]),
            user_with("consumer", "Sub", &["Topic:own", "Group:own"]),
            user_with("reader", "Sub", &["Topic:*"]),
            user_with("monitor", "Get", &["Topic:*"]),
        ])
        .await;
        let mut wrong = Vec::new();
        let mut expect = async |user, request, topic, group, expected: bool| {
            let command = naming(request, topic, group);
            if broker.decide(user, requests::PASSWORD, command).await != expected {
                let name = code::name(request);
                wrong.push(format!("{name} of {user} on {topic}: expected {expected}"));
            }
        };

        let of_consumers = [SENT_BY_CONSUMERS, POSITION_QUERIES].concat();
        for request in served().chain(SERVED_DIRECTLY) {
            // Skip the requests that take a list of topics or groups. In this test their lists are
            // empty, so they change nothing.
            let names_nothing = matches!(
                request,
                code::UPDATE_AND_CREATE_TOPIC_LIST
                    | code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST
                    | code::DELETE_TOPIC_IN_BROKER_LIST
                    | code::DELETE_SUBSCRIPTION_GROUP_LIST
            );
            if names_nothing {
                continue;
            }

            let is_open = request == code::CHECK_CLIENT_CONFIG;
            let is_for_producers = SENT_BY_PRODUCERS.contains(&request);
            let is_for_consumers =
                of_consumers.contains(&request) || ALSO_ALLOWED_TO_CONSUMERS.contains(&request);

            expect(
                "producer",
                request,
                "own",
                "own",
                is_open || is_for_producers,
            )
            .await;
            expect(
                "consumer",
                request,
                "own",
                "own",
                is_open || is_for_consumers,
            )
            .await;
            for user in ["producer", "consumer"] {
                expect(user, request, "other", "other", is_open).await;
            }
        }

        // A consumer also reads the retry topic of its group, and sends to it.
        let sends = [code::SEND_MESSAGE, code::SEND_MESSAGE_V2];
        for &request in of_consumers.iter().chain(&sends) {
            expect("consumer", request, "%RETRY%own", "own", true).await;
        }

        // No permission allows consuming the system topics that hold the messages of other topics.
        for &request in POSITION_QUERIES {
            expect("consumer", request, "%RETRY%other", "own", false).await;
            expect("reader", request, SCHEDULE_TOPIC, "own", false).await;
            expect("monitor", request, SCHEDULE_TOPIC, "own", true).await;
        }

        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
        broker.running.shutdown().await;
    }

    #[test]
    fn each_request_code_has_only_one_route() {
        let mut seen = HashSet::new();
        for code in served().chain(NOT_SERVED.iter().map(|(code, _)| *code)) {
            assert!(seen.insert(code), "{code} has two rows");
        }
    }
}
