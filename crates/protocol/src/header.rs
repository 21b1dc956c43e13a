//! Custom headers: one struct for each request or response header. They are read with
//! [`super::RemotingCommand::header`] and written with [`super::RemotingCommand::with_header`].
//!
//! A field that says what the request is about has no default; if it is missing, the error has
//! upstream's text. All other fields are an `Option` or have the same default as upstream. The
//! server reads headers of sends and pulls with [`super::send`] and [`super::pull`].

use serde::{Deserialize, Serialize};

/// Our brokers register a large table in several frames, in the order of the topics' names. These
/// two fields of a registration (103), which upstream does not know, say that the frame has every
/// topic after the first name and up to the second.
pub const TABLE_AFTER: &str = "tableAfter";
/// See [`TABLE_AFTER`].
pub const TABLE_UP_TO: &str = "tableUpTo";

macro_rules! headers {
    ($($(#[$meta:meta])* $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty),* $(,)? })*) => {
        $(
            $(#[$meta])*
            #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
            #[serde(rename_all = "camelCase")]
            pub struct $name { $($(#[$field_meta])* pub $field: $type),* }
        )*
    };
}

// Messages.
headers! {
    /// Header of SEND_MESSAGE (10) and SEND_REPLY_MESSAGE (324).
    SendMessageRequestHeader {
        producer_group: String,
        topic: String,
        default_topic: String,
        default_topic_queue_nums: i32,
        queue_id: i32,
        sys_flag: i32,
        born_timestamp: i64,
        flag: i32,
        properties: Option<String>,
        reconsume_times: Option<i32>,
        unit_mode: Option<bool>,
        max_reconsume_times: Option<i32>,
        batch: Option<bool>,
        #[serde(rename = "bname")]
        broker_name: Option<String>,
    }

    /// Header of SEND_MESSAGE_V2 (310), SEND_BATCH_MESSAGE (320) and SEND_REPLY_MESSAGE_V2 (325):
    /// the same fields with single letters as names.
    SendMessageRequestHeaderV2 {
        #[serde(rename = "a")]
        producer_group: String,
        #[serde(rename = "b")]
        topic: String,
        #[serde(rename = "c")]
        default_topic: String,
        #[serde(rename = "d")]
        default_topic_queue_nums: i32,
        #[serde(rename = "e")]
        queue_id: i32,
        #[serde(rename = "f")]
        sys_flag: i32,
        #[serde(rename = "g")]
        born_timestamp: i64,
        #[serde(rename = "h")]
        flag: i32,
        #[serde(rename = "i")]
        properties: Option<String>,
        #[serde(rename = "j")]
        reconsume_times: Option<i32>,
        #[serde(rename = "k")]
        unit_mode: Option<bool>,
        #[serde(rename = "l")]
        max_reconsume_times: Option<i32>,
        #[serde(rename = "m")]
        batch: Option<bool>,
        #[serde(rename = "n")]
        broker_name: Option<String>,
    }

    SendMessageResponseHeader {
        #[serde(default)]
        msg_id: String,
        #[serde(default)]
        queue_id: i32,
        #[serde(default)]
        queue_offset: i64,
        transaction_id: Option<String>,
        batch_uniq_id: Option<String>,
        recall_handle: Option<String>,
    }

    /// Header of PULL_MESSAGE (11) and LITE_PULL_MESSAGE (361).
    PullMessageRequestHeader {
        consumer_group: String,
        topic: String,
        queue_id: i32,
        queue_offset: i64,
        #[serde(default)]
        max_msg_nums: i32,
        #[serde(default)]
        sys_flag: i32,
        #[serde(default)]
        commit_offset: i64,
        #[serde(default)]
        suspend_timeout_millis: i64,
        subscription: Option<String>,
        #[serde(default)]
        sub_version: i64,
        expression_type: Option<String>,
        max_msg_bytes: Option<i32>,
        request_source: Option<i32>,
        proxy_froward_client_id: Option<String>,
    }

    PullMessageResponseHeader {
        #[serde(default)]
        suggest_which_broker_id: i64,
        next_begin_offset: i64,
        min_offset: i64,
        max_offset: i64,
        offset_delta: Option<i64>,
        topic_sys_flag: Option<i32>,
        group_sys_flag: Option<i32>,
        forbidden_type: Option<i32>,
    }

    /// Header of CONSUMER_SEND_MSG_BACK (36).
    ConsumerSendMsgBackRequestHeader {
        offset: i64,
        group: String,
        #[serde(default)]
        delay_level: i32,
        origin_msg_id: Option<String>,
        origin_topic: Option<String>,
        unit_mode: Option<bool>,
        max_reconsume_times: Option<i32>,
    }

    /// Header of END_TRANSACTION (37).
    EndTransactionRequestHeader {
        topic: Option<String>,
        producer_group: String,
        tran_state_table_offset: i64,
        commit_log_offset: i64,
        commit_or_rollback: i32,
        #[serde(default)]
        from_transaction_check: bool,
        #[serde(default)]
        msg_id: String,
        transaction_id: Option<String>,
    }

    /// Header of CHECK_TRANSACTION_STATE (39), sent to a producer.
    CheckTransactionStateRequestHeader {
        topic: Option<String>,
        tran_state_table_offset: i64,
        commit_log_offset: i64,
        msg_id: Option<String>,
        transaction_id: Option<String>,
        offset_msg_id: Option<String>,
        bname: Option<String>,
    }

    /// Header of QUERY_MESSAGE (12). The ext field [`UNIQUE_KEY_QUERY`] restricts the search to
    /// unique keys.
    QueryMessageRequestHeader {
        topic: String,
        key: String,
        max_num: i32,
        begin_timestamp: i64,
        end_timestamp: i64,
        #[serde(rename = "_UNIQUE_KEY_QUERY")]
        unique_key_query: Option<bool>,
    }

    QueryMessageResponseHeader {
        index_last_update_timestamp: i64,
        index_last_update_phyoffset: i64,
    }

    /// Header of VIEW_MESSAGE_BY_ID (33).
    ViewMessageRequestHeader {
        topic: Option<String>,
        offset: i64,
    }

    /// Header of PUSH_REPLY_MESSAGE_TO_CLIENT (326), sent to the requesting producer.
    ReplyMessageRequestHeader {
        producer_group: String,
        topic: String,
        default_topic: String,
        default_topic_queue_nums: i32,
        queue_id: i32,
        sys_flag: i32,
        born_timestamp: i64,
        flag: i32,
        properties: Option<String>,
        reconsume_times: Option<i32>,
        unit_mode: Option<bool>,
        born_host: String,
        store_host: String,
        store_timestamp: i64,
    }

    /// Header of RECALL_MESSAGE (370).
    RecallMessageRequestHeader {
        producer_group: Option<String>,
        topic: String,
        recall_handle: String,
    }

    RecallMessageResponseHeader {
        msg_id: String,
    }
}

// Messages that are popped (5.x).
headers! {
    /// Header of POP_MESSAGE (200050).
    PopMessageRequestHeader {
        consumer_group: String,
        topic: String,
        /// -1 for any queue.
        queue_id: i32,
        max_msg_nums: i32,
        invisible_time: i64,
        poll_time: i64,
        born_time: i64,
        /// Where a new group begins: 0 at the first message, 1 at the last.
        init_mode: i32,
        exp_type: Option<String>,
        exp: Option<String>,
        order: Option<bool>,
        attempt_id: Option<String>,
    }

    PopMessageResponseHeader {
        pop_time: i64,
        invisible_time: i64,
        revive_qid: i32,
        rest_num: i64,
        start_offset_info: Option<String>,
        msg_offset_info: Option<String>,
        order_count_info: Option<String>,
    }

    /// Header of PEEK_MESSAGE (200052).
    PeekMessageRequestHeader {
        consumer_group: String,
        topic: String,
        queue_id: i32,
        max_msg_nums: i32,
    }

    /// Header of ACK_MESSAGE (200051).
    AckMessageRequestHeader {
        consumer_group: String,
        topic: String,
        queue_id: i32,
        extra_info: String,
        offset: i64,
    }

    /// Header of CHANGE_MESSAGE_INVISIBLETIME (200053).
    ChangeInvisibleTimeRequestHeader {
        consumer_group: String,
        topic: String,
        queue_id: i32,
        extra_info: String,
        offset: i64,
        invisible_time: i64,
    }

    ChangeInvisibleTimeResponseHeader {
        pop_time: i64,
        invisible_time: i64,
        revive_qid: i32,
    }

    /// Header of NOTIFICATION (200054).
    NotificationRequestHeader {
        consumer_group: String,
        topic: String,
        queue_id: i32,
        poll_time: i64,
        born_time: i64,
        order: Option<bool>,
        attempt_id: Option<String>,
    }

    NotificationResponseHeader {
        has_msg: bool,
        polling_full: bool,
    }

    /// Header of POLLING_INFO (200055).
    PollingInfoRequestHeader {
        consumer_group: String,
        topic: String,
        queue_id: i32,
    }

    PollingInfoResponseHeader {
        polling_num: i32,
    }
}

/// Ext field of QUERY_MESSAGE (12) that restricts the search to unique keys.
pub const UNIQUE_KEY_QUERY: &str = "_UNIQUE_KEY_QUERY";

/// Ext fields that every response to a send has.
pub const MSG_REGION: &str = "MSG_REGION";
pub const TRACE_ON: &str = "TRACE_ON";

// Clients, groups and offsets.
headers! {
    /// Header of UNREGISTER_CLIENT (35).
    UnregisterClientRequestHeader {
        #[serde(rename = "clientID")]
        client_id: String,
        producer_group: Option<String>,
        consumer_group: Option<String>,
    }

    /// Header of GET_CONSUMER_LIST_BY_GROUP (38).
    GetConsumerListByGroupRequestHeader {
        consumer_group: String,
    }

    /// Header of NOTIFY_CONSUMER_IDS_CHANGED (40), sent to consumers.
    NotifyConsumerIdsChangedRequestHeader {
        consumer_group: String,
    }

    /// Header of QUERY_CONSUMER_OFFSET (14).
    QueryConsumerOffsetRequestHeader {
        consumer_group: String,
        topic: String,
        queue_id: i32,
        set_zero_if_not_found: Option<bool>,
    }

    QueryConsumerOffsetResponseHeader {
        offset: i64,
    }

    /// Header of UPDATE_CONSUMER_OFFSET (15).
    UpdateConsumerOffsetRequestHeader {
        consumer_group: String,
        topic: String,
        queue_id: i32,
        commit_offset: i64,
    }

    /// Header of SEARCH_OFFSET_BY_TIMESTAMP (29).
    SearchOffsetRequestHeader {
        topic: String,
        queue_id: i32,
        timestamp: i64,
        boundary_type: Option<String>,
    }

    SearchOffsetResponseHeader {
        offset: i64,
    }

    /// Header of GET_MAX_OFFSET (30).
    GetMaxOffsetRequestHeader {
        topic: String,
        queue_id: i32,
        committed: Option<bool>,
    }

    GetMaxOffsetResponseHeader {
        offset: i64,
    }

    /// Header of GET_MIN_OFFSET (31).
    GetMinOffsetRequestHeader {
        topic: String,
        queue_id: i32,
    }

    GetMinOffsetResponseHeader {
        offset: i64,
    }

    /// Header of GET_EARLIEST_MSG_STORETIME (32).
    GetEarliestMsgStoretimeRequestHeader {
        topic: String,
        queue_id: i32,
    }

    GetEarliestMsgStoretimeResponseHeader {
        timestamp: i64,
    }

    /// Header of GET_CONSUMER_RUNNING_INFO (307), in both directions.
    GetConsumerRunningInfoRequestHeader {
        consumer_group: String,
        client_id: String,
        jstack_enable: Option<bool>,
    }

    /// Header of CONSUME_MESSAGE_DIRECTLY (309), in both directions.
    ConsumeMessageDirectlyResultRequestHeader {
        consumer_group: String,
        client_id: Option<String>,
        msg_id: Option<String>,
        broker_name: Option<String>,
        topic: Option<String>,
        topic_sys_flag: Option<i32>,
        group_sys_flag: Option<i32>,
    }

    /// Header of RESET_CONSUMER_CLIENT_OFFSET (220) toward clients and
    /// INVOKE_BROKER_TO_RESET_OFFSET (222) toward the broker.
    ResetOffsetRequestHeader {
        topic: String,
        group: String,
        timestamp: i64,
        #[serde(default)]
        is_force: bool,
        offset: Option<i64>,
        queue_id: Option<i32>,
    }

    /// Header of GET_CONSUMER_STATUS_FROM_CLIENT (221) toward clients and
    /// INVOKE_BROKER_TO_GET_CONSUMER_STATUS (223) toward the broker.
    GetConsumerStatusRequestHeader {
        topic: String,
        group: String,
        client_addr: Option<String>,
    }
}

// Administration of a broker.
headers! {
    /// Header of UPDATE_AND_CREATE_TOPIC (17).
    CreateTopicRequestHeader {
        topic: String,
        #[serde(default)]
        default_topic: String,
        read_queue_nums: i32,
        write_queue_nums: i32,
        perm: i32,
        topic_filter_type: Option<String>,
        topic_sys_flag: Option<i32>,
        #[serde(default)]
        order: bool,
        attributes: Option<String>,
        force: Option<bool>,
    }

    /// Header of DELETE_TOPIC_IN_BROKER (215).
    DeleteTopicRequestHeader {
        topic: String,
    }

    /// Header of GET_ALL_TOPIC_CONFIG (21).
    GetAllTopicConfigRequestHeader {
        topic_seq: Option<i32>,
        data_version: Option<String>,
        max_topic_num: Option<i32>,
    }

    GetAllTopicConfigResponseHeader {
        total_topic_num: Option<i32>,
    }

    /// Header of GET_ALL_SUBSCRIPTIONGROUP_CONFIG (201).
    GetAllSubscriptionGroupRequestHeader {
        group_seq: Option<i32>,
        data_version: Option<String>,
        max_group_num: Option<i32>,
    }

    GetAllSubscriptionGroupResponseHeader {
        total_group_num: Option<i32>,
    }

    /// Header of GET_TOPIC_CONFIG (351).
    GetTopicConfigRequestHeader {
        topic: String,
        lo: Option<bool>,
    }

    /// Header of GET_SUBSCRIPTIONGROUP_CONFIG (352).
    GetSubscriptionGroupConfigRequestHeader {
        group: String,
    }

    /// Header of GET_BROKER_CONFIG (26). `config_hash` is our own field: the hash of the file with
    /// which the broker started.
    GetBrokerConfigResponseHeader {
        #[serde(default)]
        version: String,
        config_hash: Option<String>,
    }

    /// Header of DELETE_SUBSCRIPTIONGROUP (207); the field is named `removeOffset` in 4.9 and
    /// `cleanOffset` in 5.x.
    DeleteSubscriptionGroupRequestHeader {
        group_name: String,
        clean_offset: Option<bool>,
        remove_offset: Option<bool>,
    }

    /// Header of GET_TOPIC_STATS_INFO (202).
    GetTopicStatsInfoRequestHeader {
        topic: String,
    }

    /// Header of GET_CONSUMER_CONNECTION_LIST (203).
    GetConsumerConnectionListRequestHeader {
        consumer_group: String,
    }

    /// Header of GET_PRODUCER_CONNECTION_LIST (204).
    GetProducerConnectionListRequestHeader {
        producer_group: String,
    }

    /// Header of GET_CONSUME_STATS (208).
    GetConsumeStatsRequestHeader {
        consumer_group: String,
        topic: Option<String>,
        topic_list: Option<String>,
    }

    /// Header of GET_BROKER_CONSUME_STATS (317).
    GetConsumeStatsInBrokerHeader {
        #[serde(default)]
        is_order: bool,
    }

    /// Header of QUERY_TOPIC_CONSUME_BY_WHO (300).
    QueryTopicConsumeByWhoRequestHeader {
        topic: String,
    }

    /// Header of QUERY_TOPICS_BY_CONSUMER (343).
    QueryTopicsByConsumerRequestHeader {
        group: String,
    }

    /// Header of QUERY_SUBSCRIPTION_BY_CONSUMER (345).
    QuerySubscriptionByConsumerRequestHeader {
        group: String,
        topic: Option<String>,
    }

    /// Header of QUERY_CONSUME_TIME_SPAN (303).
    QueryConsumeTimeSpanRequestHeader {
        topic: String,
        group: String,
    }

    /// Header of QUERY_CORRECTION_OFFSET (308).
    QueryCorrectionOffsetHeader {
        filter_groups: Option<String>,
        compare_group: String,
        topic: String,
    }

    /// Header of CLONE_GROUP_OFFSET (314).
    CloneGroupOffsetRequestHeader {
        src_group: String,
        dest_group: String,
        topic: Option<String>,
        offline: Option<bool>,
    }

    /// Header of VIEW_BROKER_STATS_DATA (315).
    ViewBrokerStatsDataRequestHeader {
        stats_name: String,
        stats_key: String,
    }

    /// Header of QUERY_CONSUME_QUEUE (321).
    QueryConsumeQueueRequestHeader {
        topic: String,
        queue_id: i32,
        index: i64,
        count: i32,
        consumer_group: Option<String>,
    }

    /// Header of RESUME_CHECK_HALF_MESSAGE (323).
    ResumeCheckHalfMessageRequestHeader {
        topic: Option<String>,
        msg_id: Option<String>,
    }

    /// Header of UPDATE_AND_GET_GROUP_FORBIDDEN (353).
    UpdateGroupForbiddenRequestHeader {
        group: String,
        topic: String,
        readable: Option<bool>,
    }

    /// Header of EXCHANGE_BROKER_HA_INFO (906).
    ExchangeHaInfoHeader {
        master_ha_address: Option<String>,
        master_flush_offset: Option<i64>,
        master_address: Option<String>,
    }

    /// Header of RESET_MASTER_FLUSH_OFFSET (908).
    ResetMasterFlushOffsetHeader {
        master_flush_offset: i64,
    }
}

// Name server.
headers! {
    /// Header of GET_ROUTEINFO_BY_TOPIC (105).
    GetRouteInfoRequestHeader {
        topic: String,
        accept_standard_json_only: Option<bool>,
    }

    /// Header of REGISTER_BROKER (103).
    RegisterBrokerRequestHeader {
        broker_name: String,
        broker_addr: String,
        cluster_name: String,
        #[serde(default)]
        ha_server_addr: String,
        broker_id: i64,
        heartbeat_timeout_millis: Option<i64>,
        enable_acting_master: Option<bool>,
        #[serde(default)]
        compressed: bool,
        #[serde(default)]
        body_crc32: i32,
    }

    RegisterBrokerResponseHeader {
        ha_server_addr: Option<String>,
        master_addr: Option<String>,
    }

    /// Header of UNREGISTER_BROKER (104).
    UnRegisterBrokerRequestHeader {
        broker_name: String,
        broker_addr: String,
        cluster_name: String,
        broker_id: i64,
    }

    /// Header of BROKER_HEARTBEAT (904). A 5.3 broker sends only the first three fields.
    BrokerHeartbeatRequestHeader {
        cluster_name: String,
        broker_addr: String,
        broker_name: String,
        broker_id: Option<i64>,
        epoch: Option<i32>,
        max_offset: Option<i64>,
        confirm_offset: Option<i64>,
        heartbeat_timeout_mills: Option<i64>,
        election_priority: Option<i32>,
    }

    /// Header of QUERY_DATA_VERSION (322).
    QueryDataVersionRequestHeader {
        broker_name: String,
        broker_addr: String,
        cluster_name: String,
        #[serde(default)]
        broker_id: i64,
    }

    QueryDataVersionResponseHeader {
        changed: bool,
    }

    /// Header of GET_TOPICS_BY_CLUSTER (224).
    GetTopicsByClusterRequestHeader {
        cluster: String,
    }

    /// Header of DELETE_TOPIC_IN_NAMESRV (216).
    DeleteTopicFromNamesrvRequestHeader {
        topic: String,
        cluster_name: Option<String>,
    }

    /// Header of REGISTER_TOPIC_IN_NAMESRV (217).
    RegisterTopicRequestHeader {
        topic: String,
    }

    /// Header of WIPE_WRITE_PERM_OF_BROKER (205).
    WipeWritePermOfBrokerRequestHeader {
        broker_name: String,
    }

    WipeWritePermOfBrokerResponseHeader {
        wipe_topic_count: i32,
    }

    /// Header of ADD_WRITE_PERM_OF_BROKER (327).
    AddWritePermOfBrokerRequestHeader {
        broker_name: String,
    }

    AddWritePermOfBrokerResponseHeader {
        add_topic_count: i32,
    }

    /// Header of PUT_KV_CONFIG (100).
    PutKvConfigRequestHeader {
        namespace: String,
        key: String,
        value: String,
    }

    /// Header of GET_KV_CONFIG (101).
    GetKvConfigRequestHeader {
        namespace: String,
        key: String,
    }

    GetKvConfigResponseHeader {
        value: Option<String>,
    }

    /// Header of DELETE_KV_CONFIG (102).
    DeleteKvConfigRequestHeader {
        namespace: String,
        key: String,
    }

    /// Header of GET_KVLIST_BY_NAMESPACE (219).
    GetKvListByNamespaceRequestHeader {
        namespace: String,
    }

    /// Header of GET_BROKER_MEMBER_GROUP (901).
    GetBrokerMemberGroupRequestHeader {
        cluster_name: String,
        broker_name: String,
    }

    /// Header of NOTIFY_MIN_BROKER_ID_CHANGE (905), sent to the members of a group.
    NotifyMinBrokerIdChangeRequestHeader {
        min_broker_id: Option<i64>,
        broker_name: Option<String>,
        min_broker_addr: Option<String>,
        offline_broker_addr: Option<String>,
        ha_broker_addr: Option<String>,
    }

    /// Header of DLEDGER_TRANSFER_LEADERSHIP (20102), which is sent to the leader.
    DLedgerTransferLeadershipRequestHeader {
        /// The new leader; without it the follower with the most complete log.
        target_id: Option<String>,
    }

    /// Header of DLEDGER_ADD_MEMBER (20103), which is sent to the leader. The new member is a
    /// learner until it has caught up.
    DLedgerAddMemberRequestHeader {
        id: String,
        /// `host:port` for the other members.
        address: String,
    }

    /// Header of DLEDGER_REMOVE_MEMBER (20104), which is sent to the leader.
    DLedgerRemoveMemberRequestHeader {
        id: String,
    }
}
