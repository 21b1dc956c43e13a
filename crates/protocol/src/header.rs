//! Custom headers: one struct for each request or response header. They are read with
//! [`super::RemotingCommand::header`] and written with [`super::RemotingCommand::with_header`].
//!
//! A field that identifies the subject of a request, such as its topic, is required. If such a
//! field is missing, the error has upstream's text. Every other field is an `Option`, or has the
//! same default as upstream. The server reads the headers of sends and pulls with [`super::send`]
//! and [`super::pull`] instead.

use serde::{Deserialize, Serialize};

/// An ext field of REGISTER_BROKER (103) that upstream does not have. Our brokers split a large
/// topic table into several frames, each of which covers a range of topic names. This field is the
/// exclusive lower bound of that range, and [`TABLE_UP_TO`] is the inclusive upper bound.
pub const TABLE_AFTER: &str = "tableAfter";
/// An ext field of REGISTER_BROKER (103) that upstream does not have. When a topic table is
/// registered in several frames, this field holds the last topic name that the frame covers. See
/// [`TABLE_AFTER`].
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

// Headers of requests that concern messages.
headers! {
    /// Header of SEND_MESSAGE (10) and SEND_REPLY_MESSAGE (324).
    SendMessageRequestHeader {
        /// Name of the producer group, including any namespace.
        producer_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// The topic that serves as a template if `topic` is created automatically, normally
        /// `TBW102`.
        default_topic: String,
        /// Number of queues requested for an automatically created topic.
        default_topic_queue_nums: i32,
        /// Index of the queue. If it is negative, the broker chooses the queue.
        queue_id: i32,
        /// Bits of [`crate::message::sys_flag`].
        sys_flag: i32,
        /// Creation time by the producer's clock, in milliseconds since the epoch.
        born_timestamp: i64,
        /// Application-defined value that the broker does not interpret.
        flag: i32,
        /// The message's properties, as pairs of the form `name 0x01 value`, separated by `0x02`.
        properties: Option<String>,
        /// Number of retries so far; 0 for a new message.
        reconsume_times: Option<i32>,
        /// The client's `unitMode` setting.
        unit_mode: Option<bool>,
        /// The maximum number of retries before the message goes to the dead-letter queue, as set
        /// by the client.
        max_reconsume_times: Option<i32>,
        /// Whether the body holds several messages.
        batch: Option<bool>,
        /// The `brokerName` that a master and its slaves share.
        #[serde(rename = "bname")]
        broker_name: Option<String>,
    }

    /// Header of SEND_MESSAGE_V2 (310), SEND_BATCH_MESSAGE (320) and SEND_REPLY_MESSAGE_V2 (325).
    /// It has the same fields as `SendMessageRequestHeader`, but their names on the wire are single
    /// letters.
    SendMessageRequestHeaderV2 {
        /// Name of the producer group, including any namespace.
        #[serde(rename = "a")]
        producer_group: String,
        /// Full topic name, including any namespace or retry prefix.
        #[serde(rename = "b")]
        topic: String,
        /// The topic that serves as a template if `topic` is created automatically, normally
        /// `TBW102`.
        #[serde(rename = "c")]
        default_topic: String,
        /// Number of queues requested for an automatically created topic.
        #[serde(rename = "d")]
        default_topic_queue_nums: i32,
        /// Index of the queue. If it is negative, the broker chooses the queue.
        #[serde(rename = "e")]
        queue_id: i32,
        /// Bits of [`crate::message::sys_flag`].
        #[serde(rename = "f")]
        sys_flag: i32,
        /// Creation time by the producer's clock, in milliseconds since the epoch.
        #[serde(rename = "g")]
        born_timestamp: i64,
        /// Application-defined value that the broker does not interpret.
        #[serde(rename = "h")]
        flag: i32,
        /// The message's properties, as pairs of the form `name 0x01 value`, separated by `0x02`.
        #[serde(rename = "i")]
        properties: Option<String>,
        /// Number of retries so far; 0 for a new message.
        #[serde(rename = "j")]
        reconsume_times: Option<i32>,
        /// The client's `unitMode` setting.
        #[serde(rename = "k")]
        unit_mode: Option<bool>,
        /// The maximum number of retries before the message goes to the dead-letter queue, as set
        /// by the client.
        #[serde(rename = "l")]
        max_reconsume_times: Option<i32>,
        /// Whether the body holds several messages.
        #[serde(rename = "m")]
        batch: Option<bool>,
        /// The `brokerName` that a master and its slaves share.
        #[serde(rename = "n")]
        broker_name: Option<String>,
    }

    /// Ext fields of the response to a [`SendMessageRequestHeader`].
    SendMessageResponseHeader {
        /// The offset message id (the broker's address and the log position), in hexadecimal. For a
        /// batch, the ids of all messages, separated by commas.
        #[serde(default)]
        msg_id: String,
        /// Index of the queue within its topic on one broker, from 0.
        #[serde(default)]
        queue_id: i32,
        /// Queue offset of the message, or of the first one of a batch.
        #[serde(default)]
        queue_offset: i64,
        /// Id by which the producer refers to the transaction.
        transaction_id: Option<String>,
        /// The producer's id for a whole batch.
        batch_uniq_id: Option<String>,
        /// Token with which a timer message can be recalled before it is due.
        recall_handle: Option<String>,
    }

    /// Header of PULL_MESSAGE (11) and LITE_PULL_MESSAGE (361).
    PullMessageRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Index of the queue within its topic on one broker, from 0.
        queue_id: i32,
        /// Queue offset of the first message to read.
        queue_offset: i64,
        /// Upper limit for the number of messages returned.
        #[serde(default)]
        max_msg_nums: i32,
        /// Bits of [`crate::message::pull_sys_flag`].
        #[serde(default)]
        sys_flag: i32,
        /// The consumer offset that the broker stores if `sys_flag` has the `COMMIT_OFFSET` bit.
        #[serde(default)]
        commit_offset: i64,
        /// How long the broker may hold the pull while it waits for messages. Applies only if
        /// `sys_flag` has the `SUSPEND` bit.
        #[serde(default)]
        suspend_timeout_millis: i64,
        /// The filter expression. It is used only if `sys_flag` has the `SUBSCRIPTION` bit.
        subscription: Option<String>,
        /// Version of the subscription, which is a timestamp from the client's clock in
        /// milliseconds since the epoch.
        #[serde(default)]
        sub_version: i64,
        /// `TAG` or `SQL92`; `None` means `TAG`.
        expression_type: Option<String>,
        /// Size limit for the returned messages; older clients send none.
        max_msg_bytes: Option<i32>,
        /// The numeric value of upstream's enum `RequestSource`. A proxy sets this field.
        request_source: Option<i32>,
        /// The id of the client on whose behalf a proxy pulls. The misspelled field name is
        /// upstream's.
        proxy_froward_client_id: Option<String>,
    }

    /// Ext fields of the response to a [`PullMessageRequestHeader`].
    PullMessageResponseHeader {
        /// The id of the broker that the consumer should pull from next; 0 is the master.
        #[serde(default)]
        suggest_which_broker_id: i64,
        /// Queue offset at which the next read should start.
        next_begin_offset: i64,
        /// Offset of the oldest message that the queue still has.
        min_offset: i64,
        /// Offset after the newest message of the queue.
        max_offset: i64,
        /// For static topics: the difference between logical and physical offsets.
        offset_delta: Option<i64>,
        /// Bits of upstream's `TopicSysFlag`: 1 marks a unit topic, and 2 marks a topic that has a
        /// unit subscription.
        topic_sys_flag: Option<i32>,
        /// Flag bits of the consumer group (5.x); usually 0.
        group_sys_flag: Option<i32>,
        /// Upstream's `ForbiddenType`: why the pull was denied.
        forbidden_type: Option<i32>,
    }

    /// Header of CONSUMER_SEND_MSG_BACK (36).
    ConsumerSendMsgBackRequestHeader {
        /// Byte position of the failed message in the commit log.
        offset: i64,
        /// Name of the consumer group, including any namespace.
        group: String,
        /// The delay level of the retry. With 0, the broker chooses the level. A negative level
        /// sends the message to the dead-letter queue.
        #[serde(default)]
        delay_level: i32,
        /// The client's `msgId` of the failed message.
        origin_msg_id: Option<String>,
        /// The topic that a retried message was first sent to.
        origin_topic: Option<String>,
        /// The client's `unitMode` setting.
        unit_mode: Option<bool>,
        /// The maximum number of retries before the message goes to the dead-letter queue, as set
        /// by the client.
        max_reconsume_times: Option<i32>,
    }

    /// Header of END_TRANSACTION (37).
    EndTransactionRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: Option<String>,
        /// Name of the producer group, including any namespace.
        producer_group: String,
        /// Queue offset of the half message.
        tran_state_table_offset: i64,
        /// Byte position of the half message in the commit log.
        commit_log_offset: i64,
        /// The outcome of the transaction: 8 for commit, 12 for rollback, and 0 if it is still
        /// unknown.
        commit_or_rollback: i32,
        /// Whether the producer sends this request in reply to a transaction check from the broker.
        #[serde(default)]
        from_transaction_check: bool,
        /// The message id that the producer generated.
        #[serde(default)]
        msg_id: String,
        /// Id by which the producer refers to the transaction.
        transaction_id: Option<String>,
    }

    /// Header of CHECK_TRANSACTION_STATE (39), sent to a producer.
    CheckTransactionStateRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: Option<String>,
        /// Queue offset of the half message.
        tran_state_table_offset: i64,
        /// Byte position of the half message in the commit log.
        commit_log_offset: i64,
        /// The message id that the producer generated.
        msg_id: Option<String>,
        /// Id by which the producer refers to the transaction.
        transaction_id: Option<String>,
        /// The offset message id, which encodes the broker's address and the message's log
        /// position.
        offset_msg_id: Option<String>,
        /// The `brokerName` that a master and its slaves share.
        bname: Option<String>,
    }

    /// Header of QUERY_MESSAGE (12). The ext field [`UNIQUE_KEY_QUERY`] restricts the search to
    /// unique keys.
    QueryMessageRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// The key to search for: one of a message's `KEYS`, or its `UNIQ_KEY`.
        key: String,
        /// Upper limit for the number of messages returned.
        max_num: i32,
        /// Earliest store time, in milliseconds since the epoch.
        begin_timestamp: i64,
        /// Latest store time, in milliseconds since the epoch.
        end_timestamp: i64,
        /// Whether `key` is a `UNIQ_KEY`.
        #[serde(rename = "_UNIQUE_KEY_QUERY")]
        unique_key_query: Option<bool>,
        /// The kind of index to search (5.4 and newer). It is `T` if `key` is a tag.
        index_type: Option<String>,
        /// For paging: identifies the last message of the previous page of results. The format is
        /// `hour@topic@indexType@key@uniqueKey@position`.
        last_key: Option<String>,
    }

    /// Ext fields of the response to a [`QueryMessageRequestHeader`].
    QueryMessageResponseHeader {
        /// Store time of the last indexed record, in milliseconds since the epoch.
        index_last_update_timestamp: i64,
        /// Log position of the last indexed record.
        index_last_update_phyoffset: i64,
    }

    /// Header of VIEW_MESSAGE_BY_ID (33).
    ViewMessageRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: Option<String>,
        /// Byte position of the record in the commit log.
        offset: i64,
    }

    /// Header of PUSH_REPLY_MESSAGE_TO_CLIENT (326), which delivers a reply to the producer that
    /// sent the request message.
    ReplyMessageRequestHeader {
        /// Name of the producer group, including any namespace.
        producer_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// The topic that serves as a template if `topic` is created automatically, normally
        /// `TBW102`.
        default_topic: String,
        /// Number of queues requested for an automatically created topic.
        default_topic_queue_nums: i32,
        /// Index of the queue within its topic on one broker, from 0.
        queue_id: i32,
        /// Bits of [`crate::message::sys_flag`].
        sys_flag: i32,
        /// Creation time by the producer's clock, in milliseconds since the epoch.
        born_timestamp: i64,
        /// Application-defined value that the broker does not interpret.
        flag: i32,
        /// The message's properties, as pairs of the form `name 0x01 value`, separated by `0x02`.
        properties: Option<String>,
        /// Number of retries so far; 0 for a new message.
        reconsume_times: Option<i32>,
        /// The client's `unitMode` setting.
        unit_mode: Option<bool>,
        /// The producer's address as the broker saw it.
        born_host: String,
        /// Advertised address of the broker that stores the message.
        store_host: String,
        /// When the broker stored the message, in milliseconds since the epoch.
        store_timestamp: i64,
    }

    /// Header of RECALL_MESSAGE (370).
    RecallMessageRequestHeader {
        /// Name of the producer group, including any namespace.
        producer_group: Option<String>,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Token with which a timer message can be recalled before it is due.
        recall_handle: String,
    }

    /// Ext fields of the response to a [`RecallMessageRequestHeader`].
    RecallMessageResponseHeader {
        /// The message id that the producer generated.
        msg_id: String,
    }
}

// Messages that are popped (5.x).
headers! {
    /// Header of POP_MESSAGE (200050).
    PopMessageRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Index of the queue, or -1 for any queue.
        queue_id: i32,
        /// Upper limit for the number of messages returned.
        max_msg_nums: i32,
        /// How long popped messages stay hidden, in milliseconds.
        invisible_time: i64,
        /// How long the broker may hold the request, in milliseconds.
        poll_time: i64,
        /// When the client made the request, in milliseconds since the epoch.
        born_time: i64,
        /// Where a new consumer group starts to consume: 0 for the start of the queue, 1 for its
        /// end.
        init_mode: i32,
        /// `TAG` or `SQL92`; `None` means `TAG`.
        exp_type: Option<String>,
        /// The filter expression: `*`, tags joined by `||`, or an SQL92 condition.
        exp: Option<String>,
        /// Whether consumption is in FIFO order.
        order: Option<bool>,
        /// Identifies an ordered pop. A client that retries the pop sends the same id again.
        attempt_id: Option<String>,
    }

    /// Ext fields of the response to a [`PopMessageRequestHeader`].
    PopMessageResponseHeader {
        /// Start of the invisible time, in milliseconds since the epoch.
        pop_time: i64,
        /// How long popped messages stay hidden, in milliseconds.
        invisible_time: i64,
        /// The id of a queue of the revive topic. The id is part of the receipt handle.
        revive_qid: i32,
        /// Number of messages that remain to be popped.
        rest_num: i64,
        /// For each queue, the offset of the first popped message. The entries are separated by
        /// `;`.
        start_offset_info: Option<String>,
        /// For each queue, the offsets of all popped messages. The entries are separated by `;`.
        msg_offset_info: Option<String>,
        /// For an ordered pop, the delivery counts of the messages. The entries are separated by
        /// `;`.
        order_count_info: Option<String>,
    }

    /// Header of POP_LITE_MESSAGE (200070). The response has a [`PopMessageResponseHeader`], whose
    /// `order_count_info` has one entry for each message.
    PopLiteMessageRequestHeader {
        /// The id of the client. Messages are popped from the lite topics that this client
        /// subscribes to.
        client_id: String,
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// The parent of the lite topics.
        topic: String,
        /// Upper limit for the number of messages returned.
        max_msg_num: i32,
        /// How long popped messages stay hidden, in milliseconds.
        invisible_time: i64,
        /// How long the broker may hold the request, in milliseconds.
        poll_time: i64,
        /// When the client made the request, in milliseconds since the epoch.
        born_time: i64,
        /// Identifies the attempt. A client that got no response retries with the same id, and gets
        /// the same messages.
        attempt_id: Option<String>,
    }

    /// Header of NOTIFY_UNSUBSCRIBE_LITE (200073), which a broker sends.
    NotifyUnsubscribeLiteRequestHeader {
        /// The lite topic whose subscription another client has taken over.
        lite_topic: String,
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// The id of the client that has lost its subscription to the lite topic.
        client_id: String,
    }

    /// Header of PEEK_MESSAGE (200052).
    PeekMessageRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Index of the queue; negative for all queues of the topic.
        queue_id: i32,
        /// Upper limit for the number of messages returned.
        max_msg_nums: i32,
    }

    /// Header of ACK_MESSAGE (200051).
    AckMessageRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Index of the queue within its topic on one broker, from 0.
        queue_id: i32,
        /// Receipt handle with which a popped message is acknowledged.
        extra_info: String,
        /// Queue offset of the message to acknowledge.
        offset: i64,
        /// The message's lite topic, if it has one. In that case, `offset` is a position in the
        /// lite topic.
        lite_topic: Option<String>,
    }

    /// Header of CHANGE_MESSAGE_INVISIBLETIME (200053).
    ChangeInvisibleTimeRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Index of the queue within its topic on one broker, from 0.
        queue_id: i32,
        /// Receipt handle with which a popped message is acknowledged.
        extra_info: String,
        /// Queue offset of the message whose invisible time is changed.
        offset: i64,
        /// How long popped messages stay hidden, in milliseconds.
        invisible_time: i64,
        /// The message's lite topic, if it has one. In that case, `offset` is a position in the
        /// lite topic.
        lite_topic: Option<String>,
        /// If true, the next delivery of the message does not count as a new delivery attempt.
        suspend: Option<bool>,
    }

    /// Ext fields of the response to a [`ChangeInvisibleTimeRequestHeader`].
    ChangeInvisibleTimeResponseHeader {
        /// Start of the invisible time, in milliseconds since the epoch.
        pop_time: i64,
        /// How long popped messages stay hidden, in milliseconds.
        invisible_time: i64,
        /// The id of a queue of the revive topic. The id is part of the receipt handle.
        revive_qid: i32,
    }

    /// Header of NOTIFICATION (200054).
    NotificationRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Index of the queue; negative for all queues of the topic.
        queue_id: i32,
        /// How long the broker may hold the request, in milliseconds.
        poll_time: i64,
        /// When the client made the request, in milliseconds since the epoch.
        born_time: i64,
        /// Whether consumption is in FIFO order.
        order: Option<bool>,
        /// Identifies an ordered pop. A client that retries the pop sends the same id again.
        attempt_id: Option<String>,
        /// The type of `exp`: `TAG` or `SQL92`.
        exp_type: Option<String>,
        /// The consumer's filter (5.4 and newer).
        exp: Option<String>,
    }

    /// Ext fields of the response to a [`NotificationRequestHeader`].
    NotificationResponseHeader {
        /// Whether there are messages to pop.
        has_msg: bool,
        /// Whether the broker has reached its limit of waiting long-poll requests.
        polling_full: bool,
    }

    /// Header of POLLING_INFO (200055).
    PollingInfoRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Selects which waiting pop requests are counted: those that were sent with this queue id.
        /// -1 selects the requests that wait for any queue.
        queue_id: i32,
    }

    /// Ext fields of the response to a [`PollingInfoRequestHeader`].
    PollingInfoResponseHeader {
        /// Number of pop requests that are waiting on the broker.
        polling_num: i32,
    }
}

/// Ext field of QUERY_MESSAGE (12) that restricts the search to unique keys.
pub const UNIQUE_KEY_QUERY: &str = "_UNIQUE_KEY_QUERY";

/// Ext field that contains the broker's region. Every response to a send has this field.
pub const MSG_REGION: &str = "MSG_REGION";
/// Ext field that tells the client whether the broker has message tracing enabled.
pub const TRACE_ON: &str = "TRACE_ON";

// Clients, groups and offsets.
headers! {
    /// Header of UNREGISTER_CLIENT (35).
    UnregisterClientRequestHeader {
        /// Id of the client instance, usually `ip@instanceName`.
        #[serde(rename = "clientID")]
        client_id: String,
        /// Name of the producer group, including any namespace.
        producer_group: Option<String>,
        /// Name of the consumer group, including any namespace.
        consumer_group: Option<String>,
    }

    /// Header of GET_CONSUMER_LIST_BY_GROUP (38).
    GetConsumerListByGroupRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
    }

    /// Header of NOTIFY_CONSUMER_IDS_CHANGED (40), sent to consumers.
    NotifyConsumerIdsChangedRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
    }

    /// Header of QUERY_CONSUMER_OFFSET (14).
    QueryConsumerOffsetRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Index of the queue within its topic on one broker, from 0.
        queue_id: i32,
        /// Controls the response if the group has no stored offset. If this field is false, the
        /// broker always responds with QUERY_NOT_FOUND. Otherwise the broker may respond with the
        /// offset 0.
        set_zero_if_not_found: Option<bool>,
    }

    /// Ext fields of the response to a [`QueryConsumerOffsetRequestHeader`].
    QueryConsumerOffsetResponseHeader {
        /// Queue offset of the next message that the group will consume.
        offset: i64,
    }

    /// Header of UPDATE_CONSUMER_OFFSET (15).
    UpdateConsumerOffsetRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Index of the queue within its topic on one broker, from 0.
        queue_id: i32,
        /// Queue offset of the next message that the group will consume.
        commit_offset: i64,
    }

    /// Header of SEARCH_OFFSET_BY_TIMESTAMP (29).
    SearchOffsetRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Index of the queue within its topic on one broker, from 0.
        queue_id: i32,
        /// Store time to search for, in milliseconds since the epoch.
        timestamp: i64,
        /// Which message to choose if several have exactly this store time: `lower` (the default)
        /// for the first, `upper` for the last.
        boundary_type: Option<String>,
    }

    /// Ext fields of the response to a [`SearchOffsetRequestHeader`].
    SearchOffsetResponseHeader {
        /// The queue offset that was found for the requested store time.
        offset: i64,
    }

    /// Header of GET_MAX_OFFSET (30).
    GetMaxOffsetRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Index of the queue within its topic on one broker, from 0.
        queue_id: i32,
        /// A flag that clients may send, but that brokers ignore.
        committed: Option<bool>,
    }

    /// Ext fields of the response to a [`GetMaxOffsetRequestHeader`].
    GetMaxOffsetResponseHeader {
        /// Offset after the newest message of the queue.
        offset: i64,
    }

    /// Header of GET_MIN_OFFSET (31).
    GetMinOffsetRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Index of the queue within its topic on one broker, from 0.
        queue_id: i32,
    }

    /// Ext fields of the response to a [`GetMinOffsetRequestHeader`].
    GetMinOffsetResponseHeader {
        /// Offset of the oldest message that the queue still has.
        offset: i64,
    }

    /// Header of GET_EARLIEST_MSG_STORETIME (32).
    GetEarliestMsgStoretimeRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Index of the queue within its topic on one broker, from 0.
        queue_id: i32,
    }

    /// Ext fields of the response to a [`GetEarliestMsgStoretimeRequestHeader`].
    GetEarliestMsgStoretimeResponseHeader {
        /// Store time of the oldest message, in milliseconds since the epoch.
        timestamp: i64,
    }

    /// Header of GET_CONSUMER_RUNNING_INFO (307), both in the request to the broker and in the
    /// broker's request to the client.
    GetConsumerRunningInfoRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// Id of the client instance, usually `ip@instanceName`.
        client_id: String,
        /// Whether to include a thread dump.
        jstack_enable: Option<bool>,
    }

    /// Header of CONSUME_MESSAGE_DIRECTLY (309), both in the request to the broker and in the
    /// broker's request to the client.
    ConsumeMessageDirectlyResultRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// Id of the client instance, usually `ip@instanceName`.
        client_id: Option<String>,
        /// The offset message id, which encodes the broker's address and the message's log
        /// position.
        msg_id: Option<String>,
        /// The `brokerName` that a master and its slaves share.
        broker_name: Option<String>,
        /// Full topic name, including any namespace or retry prefix.
        topic: Option<String>,
        /// Bits of upstream's `TopicSysFlag`: 1 marks a unit topic, and 2 marks a topic that has a
        /// unit subscription.
        topic_sys_flag: Option<i32>,
        /// Flag bits of the consumer group (5.x); usually 0.
        group_sys_flag: Option<i32>,
    }

    /// Header of two requests: INVOKE_BROKER_TO_RESET_OFFSET (222), which is sent to the broker,
    /// and RESET_CONSUMER_CLIENT_OFFSET (220), which the broker sends to clients.
    ResetOffsetRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Name of the consumer group, including any namespace.
        group: String,
        /// The time to which the offsets are reset, in milliseconds since the epoch; -1 for the end
        /// of the queue.
        timestamp: i64,
        /// Whether the reset may also move offsets forward. This field is ignored if the broker has
        /// `useServerSideResetOffset` enabled.
        #[serde(default)]
        is_force: bool,
        /// The queue offset to reset to, instead of `timestamp`. It is ignored if it is negative,
        /// or if `queue_id` does not name a single queue.
        offset: Option<i64>,
        /// Index of the queue; negative for all queues of the topic.
        queue_id: Option<i32>,
    }

    /// Header of two requests: INVOKE_BROKER_TO_GET_CONSUMER_STATUS (223), which is sent to the
    /// broker, and GET_CONSUMER_STATUS_FROM_CLIENT (221), which the broker sends to clients.
    GetConsumerStatusRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Name of the consumer group, including any namespace.
        group: String,
        /// The id of the client to query. Despite the field's name, this is not an address. `None`
        /// selects all members of the group.
        client_addr: Option<String>,
    }
}

// Administration of a broker.
headers! {
    /// Header of UPDATE_AND_CREATE_TOPIC (17).
    CreateTopicRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Template for creating the topic automatically, normally `TBW102`.
        #[serde(default)]
        default_topic: String,
        /// Consumers read the queues with ids below this number.
        read_queue_nums: i32,
        /// Producers send to the queues with ids below this number.
        write_queue_nums: i32,
        /// Permission bits: 4 read, 2 write, 1 inherit.
        perm: i32,
        /// `SINGLE_TAG` or `MULTI_TAG`.
        topic_filter_type: Option<String>,
        /// Bits of upstream's `TopicSysFlag`: 1 marks a unit topic, and 2 marks a topic that has a
        /// unit subscription.
        topic_sys_flag: Option<i32>,
        /// Whether the topic is marked as ordered.
        #[serde(default)]
        order: bool,
        /// Changes to the topic's attributes, separated by commas. `+key=value` sets an attribute,
        /// and `-key` removes one.
        attributes: Option<String>,
        /// Upstream's switch for overwriting the mapping of a static topic.
        force: Option<bool>,
    }

    /// Header of DELETE_TOPIC_IN_BROKER (215).
    DeleteTopicRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
    }

    /// Header of GET_ALL_TOPIC_CONFIG (21).
    GetAllTopicConfigRequestHeader {
        /// For paging: the index of the first topic to return, from 0.
        topic_seq: Option<i32>,
        /// Version of the topic table. A client uses it to detect that the table has changed.
        data_version: Option<String>,
        /// For paging: the maximum number of topics to return.
        max_topic_num: Option<i32>,
    }

    /// Ext fields of the response to a [`GetAllTopicConfigRequestHeader`].
    GetAllTopicConfigResponseHeader {
        /// The total number of topics, over all pages.
        total_topic_num: Option<i32>,
    }

    /// Header of GET_ALL_SUBSCRIPTIONGROUP_CONFIG (201).
    GetAllSubscriptionGroupRequestHeader {
        /// For paging: the index of the first consumer group to return, from 0.
        group_seq: Option<i32>,
        /// Version of the table of consumer groups. A client uses it to detect that the table has
        /// changed.
        data_version: Option<String>,
        /// For paging: the maximum number of consumer groups to return.
        max_group_num: Option<i32>,
    }

    /// Ext fields of the response to a [`GetAllSubscriptionGroupRequestHeader`].
    GetAllSubscriptionGroupResponseHeader {
        /// The total number of consumer groups, over all pages.
        total_group_num: Option<i32>,
    }

    /// Header of GET_TOPIC_CONFIG (351).
    GetTopicConfigRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Whether the response includes a static topic's queue mapping.
        lo: Option<bool>,
    }

    /// Header of GET_SUBSCRIPTIONGROUP_CONFIG (352).
    GetSubscriptionGroupConfigRequestHeader {
        /// Name of the consumer group, including any namespace.
        group: String,
    }

    /// Ext fields of the response to GET_BROKER_CONFIG (26). Upstream does not have `config_hash`,
    /// which is the hash of the configuration file that the broker started with.
    GetBrokerConfigResponseHeader {
        /// The configuration's data version as JSON.
        #[serde(default)]
        version: String,
        /// Identifies the content of the broker's configuration file.
        config_hash: Option<String>,
    }

    /// Header of DELETE_SUBSCRIPTIONGROUP (207). The flag that also deletes the group's offsets is
    /// named `removeOffset` in 4.9 and `cleanOffset` in 5.x.
    DeleteSubscriptionGroupRequestHeader {
        /// Name of the consumer group, including any namespace.
        group_name: String,
        /// Whether to delete the group's offsets too.
        clean_offset: Option<bool>,
        /// The same flag as `clean_offset`, under the name that RocketMQ 4.9 uses.
        remove_offset: Option<bool>,
    }

    /// Header of GET_TOPIC_STATS_INFO (202).
    GetTopicStatsInfoRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
    }

    /// Header of GET_CONSUMER_CONNECTION_LIST (203).
    GetConsumerConnectionListRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
    }

    /// Header of GET_PRODUCER_CONNECTION_LIST (204).
    GetProducerConnectionListRequestHeader {
        /// Name of the producer group, including any namespace.
        producer_group: String,
    }

    /// Header of GET_CONSUME_STATS (208).
    GetConsumeStatsRequestHeader {
        /// Name of the consumer group, including any namespace.
        consumer_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: Option<String>,
        /// Several topic names, separated by `;`.
        topic_list: Option<String>,
    }

    /// Header of GET_BROKER_CONSUME_STATS (317).
    GetConsumeStatsInBrokerHeader {
        /// Whether to include only ordered topics.
        #[serde(default)]
        is_order: bool,
    }

    /// Header of QUERY_TOPIC_CONSUME_BY_WHO (300).
    QueryTopicConsumeByWhoRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
    }

    /// Header of QUERY_TOPICS_BY_CONSUMER (343).
    QueryTopicsByConsumerRequestHeader {
        /// Name of the consumer group, including any namespace.
        group: String,
    }

    /// Header of QUERY_SUBSCRIPTION_BY_CONSUMER (345).
    QuerySubscriptionByConsumerRequestHeader {
        /// Name of the consumer group, including any namespace.
        group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: Option<String>,
    }

    /// Header of QUERY_CONSUME_TIME_SPAN (303).
    QueryConsumeTimeSpanRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Name of the consumer group, including any namespace.
        group: String,
    }

    /// Header of QUERY_CORRECTION_OFFSET (308).
    QueryCorrectionOffsetHeader {
        /// The consumer groups to leave out of the comparison, separated by commas.
        filter_groups: Option<String>,
        /// The consumer group to compare. In each queue of the topic, this group's offset is
        /// compared with the lowest offset of any group.
        compare_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
    }

    /// Header of CLONE_GROUP_OFFSET (314).
    CloneGroupOffsetRequestHeader {
        /// The group whose offsets are copied.
        src_group: String,
        /// The group whose offsets are overwritten.
        dest_group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: Option<String>,
        /// If true, offsets are copied even for topics to which the source group does not currently
        /// subscribe.
        offline: Option<bool>,
    }

    /// Header of VIEW_BROKER_STATS_DATA (315).
    ViewBrokerStatsDataRequestHeader {
        /// The counter, such as `TOPIC_PUT_NUMS`.
        stats_name: String,
        /// The subject of the counter, such as a topic or `topic@group`.
        stats_key: String,
    }

    /// Header of QUERY_CONSUME_QUEUE (321).
    QueryConsumeQueueRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Index of the queue within its topic on one broker, from 0.
        queue_id: i32,
        /// Queue offset of the first message to read.
        index: i64,
        /// Upper limit for the number of consume queue entries returned.
        count: i32,
        /// Name of the consumer group, including any namespace.
        consumer_group: Option<String>,
    }

    /// Header of RESUME_CHECK_HALF_MESSAGE (323).
    ResumeCheckHalfMessageRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: Option<String>,
        /// The offset message id, which encodes the broker's address and the message's log
        /// position.
        msg_id: Option<String>,
    }

    /// Header of UPDATE_AND_GET_GROUP_FORBIDDEN (353).
    UpdateGroupForbiddenRequestHeader {
        /// Name of the consumer group, including any namespace.
        group: String,
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Whether the group may consume the topic.
        readable: Option<bool>,
    }

    /// Header of EXCHANGE_BROKER_HA_INFO (906).
    ExchangeHaInfoHeader {
        /// The master's `host:port` for replication.
        master_ha_address: Option<String>,
        /// Log position up to which the master had flushed.
        master_flush_offset: Option<i64>,
        /// The master's `host:port` for clients.
        master_address: Option<String>,
    }

    /// Header of RESET_MASTER_FLUSH_OFFSET (908).
    ResetMasterFlushOffsetHeader {
        /// Log position up to which the master had flushed.
        master_flush_offset: i64,
    }
}

// Administration of lite topics (5.5).
headers! {
    /// Header of GET_PARENT_TOPIC_INFO (200075).
    GetParentTopicInfoRequestHeader {
        /// A topic of the type `LITE`.
        topic: String,
    }

    /// Header of GET_LITE_TOPIC_INFO (200076).
    GetLiteTopicInfoRequestHeader {
        /// A topic of the type `LITE`.
        parent_topic: String,
        /// Name of the lite topic within its parent.
        lite_topic: String,
    }

    /// Header of GET_LITE_CLIENT_INFO (200077).
    GetLiteClientInfoRequestHeader {
        /// The parent topic to which the consumer group is bound.
        parent_topic: String,
        /// Name of the consumer group.
        group: String,
        /// The id of a client in the consumer group.
        client_id: String,
        /// Maximum number of subscriptions in the response; 1,000 if absent.
        max_count: Option<i32>,
    }

    /// Header of GET_LITE_GROUP_INFO (200078).
    GetLiteGroupInfoRequestHeader {
        /// Name of the consumer group.
        group: String,
        /// If set, the response reports the group's lag in this lite topic only. Otherwise it
        /// covers all lite topics.
        lite_topic: Option<String>,
        /// The maximum length of each of the response's lists of the lite topics with the worst
        /// lag.
        top_k: Option<i32>,
    }

    /// Header of TRIGGER_LITE_DISPATCH (200079).
    TriggerLiteDispatchRequestHeader {
        /// Name of the consumer group.
        group: String,
        /// If set, restricts the request to this member of the group.
        client_id: Option<String>,
    }
}

// Headers of the name server's requests.
headers! {
    /// Header of GET_ROUTEINFO_BY_TOPIC (105).
    GetRouteInfoRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// Whether numeric map keys must be quoted in the response.
        accept_standard_json_only: Option<bool>,
    }

    /// Header of REGISTER_BROKER (103).
    RegisterBrokerRequestHeader {
        /// The `brokerName` that a master and its slaves share.
        broker_name: String,
        /// The broker's `host:port` for clients.
        broker_addr: String,
        /// The brokers' `brokerClusterName`.
        cluster_name: String,
        /// The sender's `host:port` for replication.
        #[serde(default)]
        ha_server_addr: String,
        /// 0 for a master, above 0 for a slave.
        broker_id: i64,
        /// How long the broker may go without a heartbeat before it is considered dead, in
        /// milliseconds.
        heartbeat_timeout_millis: Option<i64>,
        /// Whether a slave may stand in for an absent master.
        enable_acting_master: Option<bool>,
        /// Whether the body has the deflated binary form instead of JSON.
        #[serde(default)]
        compressed: bool,
        /// Checksum of the body; 0 disables the check.
        #[serde(default)]
        body_crc32: i32,
    }

    /// Ext fields of the response to a [`RegisterBrokerRequestHeader`].
    RegisterBrokerResponseHeader {
        /// The master's `host:port` for replication.
        ha_server_addr: Option<String>,
        /// The master's `host:port` for clients.
        master_addr: Option<String>,
    }

    /// Header of UNREGISTER_BROKER (104).
    UnRegisterBrokerRequestHeader {
        /// The `brokerName` that a master and its slaves share.
        broker_name: String,
        /// The broker's `host:port` for clients.
        broker_addr: String,
        /// The brokers' `brokerClusterName`.
        cluster_name: String,
        /// 0 for a master, above 0 for a slave.
        broker_id: i64,
    }

    /// Header of BROKER_HEARTBEAT (904). A 5.3 broker sends only the first three fields.
    BrokerHeartbeatRequestHeader {
        /// The brokers' `brokerClusterName`.
        cluster_name: String,
        /// The broker's `host:port` for clients.
        broker_addr: String,
        /// The `brokerName` that a master and its slaves share.
        broker_name: String,
        /// 0 for a master, above 0 for a slave.
        broker_id: Option<i64>,
        /// Master epoch in upstream's controller mode.
        epoch: Option<i32>,
        /// End of the commit log, in bytes.
        max_offset: Option<i64>,
        /// Position up to which records are visible to consumers.
        confirm_offset: Option<i64>,
        /// How long the broker may go without a heartbeat before it is considered dead, in
        /// milliseconds.
        heartbeat_timeout_mills: Option<i64>,
        /// Rank in the elections of upstream's controller; lower is preferred.
        election_priority: Option<i32>,
    }

    /// Header of QUERY_DATA_VERSION (322).
    QueryDataVersionRequestHeader {
        /// The `brokerName` that a master and its slaves share.
        broker_name: String,
        /// The broker's `host:port` for clients.
        broker_addr: String,
        /// The brokers' `brokerClusterName`.
        cluster_name: String,
        /// 0 for a master, above 0 for a slave.
        #[serde(default)]
        broker_id: i64,
    }

    /// Ext fields of the response to a [`QueryDataVersionRequestHeader`].
    QueryDataVersionResponseHeader {
        /// Whether the data version that the name server has stored differs from the one that the
        /// broker sent.
        changed: bool,
    }

    /// Header of GET_TOPICS_BY_CLUSTER (224).
    GetTopicsByClusterRequestHeader {
        /// The brokers' `brokerClusterName`.
        cluster: String,
    }

    /// Header of DELETE_TOPIC_IN_NAMESRV (216).
    DeleteTopicFromNamesrvRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
        /// The brokers' `brokerClusterName`.
        cluster_name: Option<String>,
    }

    /// Header of REGISTER_TOPIC_IN_NAMESRV (217).
    RegisterTopicRequestHeader {
        /// Full topic name, including any namespace or retry prefix.
        topic: String,
    }

    /// Header of WIPE_WRITE_PERM_OF_BROKER (205).
    WipeWritePermOfBrokerRequestHeader {
        /// The `brokerName` that a master and its slaves share.
        broker_name: String,
    }

    /// Ext fields of the response to a [`WipeWritePermOfBrokerRequestHeader`].
    WipeWritePermOfBrokerResponseHeader {
        /// Number of topics affected.
        wipe_topic_count: i32,
    }

    /// Header of ADD_WRITE_PERM_OF_BROKER (327).
    AddWritePermOfBrokerRequestHeader {
        /// The `brokerName` that a master and its slaves share.
        broker_name: String,
    }

    /// Ext fields of the response to a [`AddWritePermOfBrokerRequestHeader`].
    AddWritePermOfBrokerResponseHeader {
        /// Number of topics affected.
        add_topic_count: i32,
    }

    /// Header of PUT_KV_CONFIG (100).
    PutKvConfigRequestHeader {
        /// Section of the key-value configuration, such as `ORDER_TOPIC_CONFIG`.
        namespace: String,
        /// Name of the entry within the namespace.
        key: String,
        /// The text stored under the key.
        value: String,
    }

    /// Header of GET_KV_CONFIG (101).
    GetKvConfigRequestHeader {
        /// Section of the key-value configuration, such as `ORDER_TOPIC_CONFIG`.
        namespace: String,
        /// Name of the entry within the namespace.
        key: String,
    }

    /// Ext fields of the response to a [`GetKvConfigRequestHeader`].
    GetKvConfigResponseHeader {
        /// The text stored under the key.
        value: Option<String>,
    }

    /// Header of DELETE_KV_CONFIG (102).
    DeleteKvConfigRequestHeader {
        /// Section of the key-value configuration, such as `ORDER_TOPIC_CONFIG`.
        namespace: String,
        /// Name of the entry within the namespace.
        key: String,
    }

    /// Header of GET_KVLIST_BY_NAMESPACE (219).
    GetKvListByNamespaceRequestHeader {
        /// Section of the key-value configuration, such as `ORDER_TOPIC_CONFIG`.
        namespace: String,
    }

    /// Header of GET_BROKER_MEMBER_GROUP (901).
    GetBrokerMemberGroupRequestHeader {
        /// The brokers' `brokerClusterName`.
        cluster_name: String,
        /// The `brokerName` that a master and its slaves share.
        broker_name: String,
    }

    /// Header of NOTIFY_MIN_BROKER_ID_CHANGE (905), sent to the members of a group.
    NotifyMinBrokerIdChangeRequestHeader {
        /// The lowest broker id that is now registered under `broker_name`.
        min_broker_id: Option<i64>,
        /// The `brokerName` that a master and its slaves share.
        broker_name: Option<String>,
        /// The client-facing `host:port` of the broker that has the lowest id.
        min_broker_addr: Option<String>,
        /// If the lowest broker id changed because a broker went offline, the address of that
        /// broker.
        offline_broker_addr: Option<String>,
        /// Replication address of the broker with the lowest id.
        ha_broker_addr: Option<String>,
    }

    /// Header of DLEDGER_TRANSFER_LEADERSHIP (20102), which is sent to the leader.
    DLedgerTransferLeadershipRequestHeader {
        /// The id of the member that should become the leader. If `None`, the follower with the
        /// most complete log is chosen.
        target_id: Option<String>,
    }

    /// Header of DLEDGER_ADD_MEMBER (20103), which is sent to the leader. The new member is a
    /// learner until it has caught up.
    DLedgerAddMemberRequestHeader {
        /// The member's `dLegerSelfId`, such as `n0`.
        id: String,
        /// The `host:port` at which the other members reach the new member.
        address: String,
    }

    /// Header of DLEDGER_REMOVE_MEMBER (20104), which is sent to the leader.
    DLedgerRemoveMemberRequestHeader {
        /// The member's `dLegerSelfId`, such as `n0`.
        id: String,
    }
}
