//! The keys of `broker.conf`, under upstream's names (`BrokerConfig`, `MessageStoreConfig`).
//!
//! [`BrokerConfig`] holds the values as they were set. A command-line option overrides the
//! environment, which overrides the file, which overrides the defaults.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::key::{
    ConfigKeyDefinition, ConfigKeyMutability, ConfigValue, MAX_ELECTION_TIMEOUT_MS,
    MIN_ELECTION_TIMEOUT_MS, RedactedString, keys,
};
use crate::listeners::ExternalListeners;
use crate::properties::{self, Properties};
use crate::upstream_defaults::UPSTREAM_DEFAULTS;

const MAX_I32: i64 = i32::MAX as i64;

/// The role of this broker in its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BrokerRole {
    /// Accepts messages, and does not wait for its slaves.
    #[default]
    AsyncMaster,
    /// Accepts messages, and acknowledges them only after a slave has them too.
    SyncMaster,
    /// Follows a master.
    Slave,
}

/// Determines whether a message is flushed to disk before it is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FlushDiskType {
    /// A message is acknowledged once it is in the page cache. A background thread flushes it.
    #[default]
    AsyncFlush,
    /// A message is acknowledged once it has been flushed to disk.
    SyncFlush,
}

impl ConfigValue for BrokerRole {
    const TYPE: &'static str = "enum";
    const EXPECTED: &'static str = "ASYNC_MASTER, SYNC_MASTER or SLAVE";
    fn read(text: &str) -> Option<Self> {
        match text.to_ascii_uppercase().as_str() {
            "ASYNC_MASTER" => Some(Self::AsyncMaster),
            "SYNC_MASTER" => Some(Self::SyncMaster),
            "SLAVE" => Some(Self::Slave),
            _ => None,
        }
    }
    fn show(&self) -> String {
        match self {
            Self::AsyncMaster => "ASYNC_MASTER",
            Self::SyncMaster => "SYNC_MASTER",
            Self::Slave => "SLAVE",
        }
        .to_owned()
    }
}

impl ConfigValue for FlushDiskType {
    const TYPE: &'static str = "enum";
    const EXPECTED: &'static str = "ASYNC_FLUSH or SYNC_FLUSH";
    fn read(text: &str) -> Option<Self> {
        match text.to_ascii_uppercase().as_str() {
            "ASYNC_FLUSH" => Some(Self::AsyncFlush),
            "SYNC_FLUSH" => Some(Self::SyncFlush),
            _ => None,
        }
    }
    fn show(&self) -> String {
        match self {
            Self::AsyncFlush => "ASYNC_FLUSH",
            Self::SyncFlush => "SYNC_FLUSH",
        }
        .to_owned()
    }
}

keys! {
    BrokerConfig {}

    AtStart important "brokerClusterName" broker_cluster_name: String = "DefaultCluster".to_owned(), "The name of the cluster that this broker belongs to. The broker also has a system topic with this name.";
    AtStart important "brokerName" broker_name: String = default_broker_name(), "The name of the broker group. A master and its slaves use the same name.";
    AtStart important "brokerId" broker_id: i64 = 0 => -1..=i64::MAX, "The id of this broker in its group: 0 for the master, and 1 or higher for a slave. With `enableControllerMode`, the broker takes this id when it first joins the group. In that mode, 0 or -1 lets the controller choose the id.";
    AtStart important "brokerRole" broker_role: BrokerRole = BrokerRole::AsyncMaster, "The role of this broker in its group. An ASYNC_MASTER acknowledges messages without waiting for its slaves, a SYNC_MASTER waits until a slave has them, and a SLAVE replicates its master.";
    Privileged important "namesrvAddr" namesrv_addr: String = String::new(), "The name servers, as `host:port` entries separated by `;`. Host names are resolved periodically, and all of their addresses are used.";
    Privileged important "brokerIP1" broker_ip1: String = String::new(), "The IP address or host name that clients connect to. Message ids contain this address. If it is empty, the broker uses `advertisedHost`, or else the first suitable local address.";
    Privileged important "brokerIP2" broker_ip2: String = String::new(), "The IP address or host name that slaves use for replication and for all other requests to their master. If it is empty, `brokerIP1` is used.";
    AtStart "advertisedHost" advertised_host: String = String::new(), "A host name that is resolved once at startup. Its address becomes `brokerIP1`. (RocketCluster's own key.)";
    Privileged important "listenPort" listen_port: u16 = 10911, "The main port. The VIP channel uses the port `listenPort` - 2, and serves every request except pulls. With 0, the broker picks any free port and has no VIP channel port. A change at runtime affects only the port that is registered with the name servers: the broker keeps listening on the old port until it restarts.";
    AtStart "haListenPort" ha_listen_port: u16 = 0, "The port that slaves connect to for replication. With 0, the broker uses `listenPort` + 1, or any free port if `listenPort` is 0.";
    AtStart "bindAddress" bind_address: String = "0.0.0.0".to_owned(), "The local address to listen on. 0.0.0.0 means all addresses, including IPv6.";
    AtStart "grpcServerPort" grpc_server_port: u16 = 0, "The port for 5.x gRPC clients, or 0 for none. Apache's proxy uses 8081. If you run Apache's name servers, the difference between this port and `listenPort` must be the same on every broker. See docs/grpc.md.";
    AtStart "enableTopicMessageTypeCheck" enable_topic_message_type_check: bool = true, "Rejects a message from a gRPC client if its type does not match the topic's `message.type`.";
    AtStart "externalListeners" external_listeners: ExternalListeners = ExternalListeners::default(), "Additional ports for clients that cannot reach the brokers' own addresses, or that need a different TLS mode. The format is `name=public,port=20911,grpcPort=20912,tls=enforcing;…`. See docs/grpc.md. (RocketCluster's own key.)";
    AtStart "useEndpointPortFromRequest" use_endpoint_port_from_request: bool = false, "Makes the broker advertise to each gRPC client the host and port that the client was configured with, instead of `brokerIP1` and `grpcServerPort`. Use this for a single broker behind a published port.";
    AtStart "httpPort" http_port: u16 = 10913, "The port of /livez, /readyz, /startupz and /metrics, or 0 for none. If you keep the default, the broker releases the port when another server on the same host needs it. (RocketCluster's own key.)";
    AtStart "backupSidecarPort" backup_sidecar_port: u16 = 0, "The HTTP port of the backup sidecar on this host, or 0 if there is no sidecar. The console and `rocketctl health` query this port. (RocketCluster's own key.)";
    Dynamic "metricsOtelCardinalityLimit" metrics_otel_cardinality_limit: i32 = 50_000 => 1..=1_000_000, "The maximum number of series per metric in /metrics. The metric `rocketmq_broker_series_left_out` counts the series that are omitted.";
    AtStart "tlsConfigFile" tls_config_file: String = String::new(), "The file with the TLS settings. The settings have the same names as in Apache RocketMQ, such as `tls.server.mode`. If this key is empty, the broker uses /etc/rocketmq/tls.properties, provided that the file exists. (RocketCluster's own key.)";
    AtStart "useTLS" use_tls: bool = false, "Uses TLS for connections to name servers and other brokers, like `tls.enable=true`.";
    AtStart "proxyProtocolTrustedAddresses" proxy_protocol_trusted_addresses: String = String::new(), "The addresses and networks of your load balancers, separated by commas. The broker takes a client's address from a PROXY protocol header only if the header comes from one of these load balancers. (RocketCluster's own key.)";
    Dynamic important "brokerPermission" broker_permission: i32 = 6 => 0..=6, "The permission for the whole broker: 2 allows writing, 4 allows reading, and 6 allows both. After a change, the broker registers with the name servers again.";

    Dynamic "registerNameServerPeriod" register_name_server_period: i32 = 30_000 => 1..=MAX_I32, unit: "milliseconds", "The interval between registrations with the name servers, in milliseconds. The effective interval is never below 10000 or above 60000.";
    Dynamic "registerBrokerTimeoutMills" register_broker_timeout_mills: i32 = 6_000 => 1..=MAX_I32, unit: "milliseconds", "How long the broker waits for the response to a registration, in milliseconds.";
    Dynamic "forceRegister" force_register: bool = true, "Sends all topics in every registration. If false, the broker first asks whether the name server already has the current version of the topics (request code 322).";
    AtStart "namesrvResolveIntervalMs" namesrv_resolve_interval_ms: i32 = 2_000 => 100..=600_000, unit: "milliseconds", "The interval between DNS lookups of the host names in `namesrvAddr`, in milliseconds. (RocketCluster's own key.)";

    Dynamic important "defaultTopicQueueNums" default_topic_queue_nums: i32 = 8 => 1..=MAX_QUEUES_PER_TOPIC, unit: "queues", "The number of queues of the template topic TBW102. This is also the maximum number of queues of an automatically created topic.";
    Dynamic important "autoCreateTopicEnable" auto_create_topic_enable: bool = true, "Creates a topic automatically when a producer first sends a message to it.";
    Dynamic "lostBrokerGroups" lost_broker_groups: String = String::new(), "The names of broker groups that are permanently lost, separated by `;`. The message groups (ordering keys) and lite topics of a lost broker group are reassigned to the other broker groups. (RocketCluster's own key.)";
    Dynamic "autoCreateTopicOnAllMasters" auto_create_topic_on_all_masters: bool = true, "When this broker creates a topic automatically, it also creates the topic on all other masters of the cluster. (RocketCluster's own key.)";
    Dynamic important "autoCreateSubscriptionGroup" auto_create_subscription_group: bool = true, "Creates a consumer group automatically when one of its consumers sends its first heartbeat.";
    AtStart "enableNamespaceV2" enable_namespace_v2: bool = false, "Gives each client namespace its own topics and groups, which are named `namespace%name`. A client's namespace is its `namespaceV2` setting or, for a gRPC client, its namespace setting. Set this key on the name servers too. (RocketCluster's own key.)";
    AtStart "clusterTopicEnable" cluster_topic_enable: bool = true, "Allows clients to use the topic that is named after the cluster.";
    AtStart "brokerTopicEnable" broker_topic_enable: bool = true, "Allows clients to use the topic that is named after the broker.";
    AtStart important "traceTopicEnable" trace_topic_enable: bool = false, "Creates the topic for message traces, and writes the traces of gRPC clients to it.";
    AtStart "msgTraceTopicName" msg_trace_topic_name: String = "RMQ_SYS_TRACE_TOPIC".to_owned(), "The name of the topic for message traces.";
    Dynamic "validateSystemTopicWhenUpdateTopic" validate_system_topic_when_update_topic: bool = true, "Rejects requests to create or change system topics.";
    Dynamic "notifyConsumerIdsChangedEnable" notify_consumer_ids_changed_enable: bool = true, "Notifies consumers immediately when the members of their group change.";

    AtStart important "storePathRootDir" store_path_root_dir: String = default_store_path(std::env::var("HOME").ok()), "The directory of the store. Only one process can use it at a time.";
    AtStart important "storePathCommitLog" store_path_commit_log: String = String::new(), "The directory of the CommitLog. If it is empty, the broker uses `commitlog` in `storePathRootDir`.";
    AtStart "mappedFileSizeCommitLog" mapped_file_size_commit_log: i64 = 1_073_741_824 => 65_536..=MAX_I32, unit: "bytes", "The size of a CommitLog file, in bytes. It applies only to an empty store. An existing store keeps the size of its files.";
    AtStart "mappedFileSizeConsumeQueue" mapped_file_size_consume_queue: i64 = 6_000_000 => 20..=MAX_I32, unit: "bytes", "The size of a ConsumeQueue file, in bytes, rounded up to a multiple of 20. It applies only to an empty store.";
    AtStart important "flushDiskType" flush_disk_type: FlushDiskType = FlushDiskType::AsyncFlush, "Determines when a message is acknowledged. With SYNC_FLUSH, the broker waits until the message is on disk. With ASYNC_FLUSH, it waits only until the message is in the page cache.";
    AtStart "flushIntervalCommitLog" flush_interval_commit_log: i32 = 500 => 1..=MAX_I32, unit: "milliseconds", "The interval between background flushes of the CommitLog, in milliseconds.";
    AtStart "flushCommitLogLeastPages" flush_commit_log_least_pages: i32 = 4 => 0..=MAX_I32, unit: "pages", "The number of 4 KiB pages that must have been written before a background flush takes place.";
    AtStart "flushCommitLogThoroughInterval" flush_commit_log_thorough_interval: i32 = 10_000 => 0..=MAX_I32, unit: "milliseconds", "After this many milliseconds, the CommitLog is flushed even if fewer than `flushCommitLogLeastPages` pages have been written.";
    Dynamic "syncFlushTimeout" sync_flush_timeout: i32 = 5_000 => 1..=MAX_I32, unit: "milliseconds", "How long a send request waits for its flush, in milliseconds. After that, the broker responds with FLUSH_DISK_TIMEOUT.";
    Dynamic important "maxMessageSize" max_message_size: i32 = 4_194_304 => 1024..=MAX_FRAME_BYTES as i64 - 65_536, unit: "bytes", "The maximum size of a message body, in bytes.";
    Dynamic important "fileReservedTime" file_reserved_time: i32 = 72 => 1..=MAX_I32, unit: "hours", "How long CommitLog files are kept, in hours. For example, 168 keeps messages for a week.";
    Dynamic important "deleteWhen" delete_when: String = "04".to_owned(), "The hours of the day during which expired files are deleted, separated by `;`, such as `04;16`.";
    Dynamic "diskMaxUsedSpaceRatio" disk_max_used_space_ratio: i32 = 75 => 10..=95, "The disk usage, in percent, at which expired files are deleted without waiting for `deleteWhen`.";
    Dynamic "diskSpaceWarningLevelRatio" disk_space_warning_level_ratio: i32 = 90 => 35..=90, "The disk usage, in percent, at which new messages are rejected.";
    Dynamic "diskSpaceCleanForciblyRatio" disk_space_clean_forcibly_ratio: i32 = 85 => 30..=85, "The disk usage, in percent, at which the oldest files are deleted even though they have not expired.";
    Dynamic "cleanFileForciblyEnable" clean_file_forcibly_enable: bool = true, "When the disk usage reaches `diskSpaceCleanForciblyRatio`, allows the broker to delete files before they expire.";
    AtStart "cleanResourceInterval" clean_resource_interval: i32 = 10_000 => 1..=MAX_I32, unit: "milliseconds", "The interval between checks for files to delete, in milliseconds.";
    AtStart "scrubIntervalHours" scrub_interval_hours: i32 = 72 => 0..=8760, unit: "hours", "How often the broker verifies its whole CommitLog in the background, in hours. 0 turns this off. (RocketCluster's own key.)";
    Dynamic "maxRepairWaitSeconds" max_repair_wait_seconds: i32 = -1 => -1..=MAX_I32, "If part of the CommitLog is corrupted, an unreachable member of the group may still have an intact copy. The broker waits this many seconds for that member, and then gives up the corrupted messages. -1 means no limit. (RocketCluster's own key.)";
    AtStart "deleteFileBatchMax" delete_file_batch_max: i32 = 10 => 1..=MAX_I32, unit: "files", "The maximum number of CommitLog files that are deleted at a time.";
    AtStart "messageIndexEnable" message_index_enable: bool = true, "Indexes messages by key, so that they can be queried.";
    AtStart "maxHashSlotNum" max_hash_slot_num: i32 = 5_000_000 => 1..=MAX_I32 / 4, "The number of hash slots in an index file.";
    AtStart "maxIndexNum" max_index_num: i32 = 20_000_000 => 2..=MAX_I32 / 20, "The number of entries in an index file.";
    Dynamic "maxMsgsNumBatch" max_msgs_num_batch: i32 = 64 => 0..=MAX_I32, unit: "messages", "The maximum number of messages that a query returns.";
    Dynamic "defaultQueryMaxNum" default_query_max_num: i32 = 32 => 0..=MAX_I32, unit: "messages", "The maximum number of messages that a query by unique key returns.";
    Dynamic "maxTransferBytesOnMessageInMemory" max_transfer_bytes_on_message_in_memory: i32 = 262_144 => 0..=MAX_I32, unit: "bytes", "The maximum number of bytes that a pull returns when the messages are in memory.";
    Dynamic "maxTransferCountOnMessageInMemory" max_transfer_count_on_message_in_memory: i32 = 32 => 0..=MAX_I32, unit: "messages", "The maximum number of messages that a pull returns when the messages are in memory.";
    Dynamic "maxTransferBytesOnMessageInDisk" max_transfer_bytes_on_message_in_disk: i32 = 65_536 => 0..=MAX_I32, unit: "bytes", "The maximum number of bytes that a pull returns when the messages are on disk.";
    Dynamic "maxTransferCountOnMessageInDisk" max_transfer_count_on_message_in_disk: i32 = 8 => 0..=MAX_I32, unit: "messages", "The maximum number of messages that a pull returns when the messages are on disk.";
    Dynamic "accessMessageInMemoryMaxRatio" access_message_in_memory_max_ratio: i32 = 40 => 0..=100, "A consumer is considered slow if it lags behind the end of the CommitLog by more than this percentage of the broker's memory limit. If there is no limit, or the machine has less memory than the limit, the machine's memory is used instead.";
    Dynamic "coldDataFlowControlEnable" cold_data_flow_control_enable: bool = false, "Throttles consumer groups that read a lot of cold data. Data is cold if it is further from the end of the CommitLog than `accessMessageInMemoryMaxRatio` allows.";
    Dynamic "cgColdReadThreshold" cg_cold_read_threshold: i64 = 3_145_728 => 0..=i64::MAX, unit: "bytes", "With `coldDataFlowControlEnable`, the number of bytes of cold data that one consumer group may read in 5 seconds. Request code 2001 overrides this limit for one group. The override lasts until the broker restarts.";
    Dynamic "globalColdReadThreshold" global_cold_read_threshold: i64 = 104_857_600 => 0..=i64::MAX, unit: "bytes", "With `coldDataFlowControlEnable`, the number of bytes of cold data that all consumer groups together may read in 5 seconds.";
    Dynamic "dataReadAheadEnable" data_read_ahead_enable: bool = true, "Lets the operating system read ahead in CommitLog files. Request code 2004 also changes this setting.";
    AtStart "tailRingBytes" tail_ring_bytes: i64 = 33_554_432 => 1 << 20..=1 << 34, unit: "bytes", "The size of the in-memory buffer for the newest messages, in bytes. (RocketCluster's own key.)";
    AtStart "messageDelayLevel" message_delay_level: String = "1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h".to_owned(), "The delays of the delay levels, separated by spaces. The first value is the delay of level 1. The units are `s`, `m`, `h` and `d`.";
    AtStart "timerWheelEnable" timer_wheel_enable: bool = true, "Enables timer messages, for which a 5.x client can choose any delivery time. If false, new timer messages are rejected, and those that are already waiting are kept.";
    AtStart "timerPrecisionMs" timer_precision_ms: i32 = 1_000 => 100..=1_000, unit: "milliseconds", "The precision of timer messages: 100, 200, 500 or 1000 milliseconds. Other values are rounded down to one of these. A message's delivery time is rounded up to a multiple of the precision.";
    AtStart "timerRocksDBEnable" timer_rocksdb_enable: bool = false, "Set this if Apache's broker kept its timer messages in RocksDB. This broker cannot read RocksDB. If this is true, the broker reads the CommitLog and the key index to find out which timer messages have been delivered. See docs/migration.md.";
    Dynamic "timerMaxDelaySec" timer_max_delay_sec: i32 = 259_200 => 0..=MAX_I32, unit: "seconds", "The maximum delay of a timer message, in seconds.";
    Dynamic "recallMessageEnable" recall_message_enable: bool = false, "Allows producers to recall a timer message until it is due.";
    AtStart "timerRollWindowSlot" timer_roll_window_slot: i32 = 172_800 => 2..=604_740, unit: "slots", "Apache's timer wheel schedules a message at most this many slots ahead. A message that is due later is put into an earlier slot, and rolled forward from there. This key affects only the timer files that are written for Apache's broker.";
    AtStart "mappedFileSizeTimerLog" mapped_file_size_timer_log: i32 = 104_857_600 => 1_040..=MAX_I32, unit: "bytes", "The size of a timer log file, in bytes. It affects only the timer files that are written for Apache's broker.";

    AtStart "haMasterAddress" ha_master_address: String = String::new(), "On a slave, the replication address of its master, as `host:haListenPort`. If it is empty, the slave gets the address from the name servers.";
    Dynamic "haSendHeartbeatInterval" ha_send_heartbeat_interval: i32 = 5_000 => 1..=MAX_I32, unit: "milliseconds", "How long a replication connection can be idle before each side sends a heartbeat, in milliseconds.";
    Dynamic "haHousekeepingInterval" ha_housekeeping_interval: i32 = 20_000 => 1..=MAX_I32, unit: "milliseconds", "How long each side of a replication connection waits for data before it closes the connection, in milliseconds.";
    Dynamic "haTransferBatchSize" ha_transfer_batch_size: i32 = 32_768 => 1024..=MAX_HA_CHUNK as i64, unit: "bytes", "The maximum number of CommitLog bytes that a master sends to a slave in one chunk.";
    Dynamic "haMaxGapNotInSync" ha_max_gap_not_in_sync: i64 = 268_435_456 => 1..=1 << 50, unit: "bytes", "The maximum lag of an in-sync slave, in bytes. Send requests do not wait for a slave that lags further behind. In RocketMQ 4.9, this key is named `haSlaveFallbehindMax`.";
    Dynamic "haCatchUpBytesPerSecond" ha_catch_up_bytes_per_second: i64 = 67_108_864 => 0..=1 << 50, unit: "bytes per second", "Limits how fast a master reads from disk while out-of-sync slaves catch up, in bytes per second. All of these slaves share the limit, and 0 means no limit. The effective limit is at least twice the rate at which the CommitLog grows. (RocketCluster's own key.)";
    AtStart "haSlaveAckAfterFlush" ha_slave_ack_after_flush: bool = false, "Makes a slave acknowledge messages only after they are on its disk, so that the messages survive even if all machines lose power. (RocketCluster's own key.)";
    Dynamic "haReadyMaxLagBytes" ha_ready_max_lag_bytes: i64 = 8_388_608 => 0..=1 << 50, unit: "bytes", "The maximum lag, in bytes, at which a slave is considered ready. (RocketCluster's own key.)";
    Dynamic "slaveTimeout" slave_timeout: i32 = 3_000 => 1..=MAX_I32, unit: "milliseconds", "How long a send request waits for slaves, in milliseconds. After that, the broker responds with FLUSH_SLAVE_TIMEOUT.";
    Dynamic "inSyncReplicas" in_sync_replicas: i32 = 1 => 1..=64, unit: "replicas", "The number of replicas, including the master, that must have a message before a SYNC_MASTER acknowledges it. A SYNC_MASTER always waits for at least one slave.";
    Dynamic "minInSyncReplicas" min_in_sync_replicas: i32 = 1 => 1..=64, unit: "replicas", "The minimum number of replicas that must be in sync. With fewer, a SYNC_MASTER responds with SLAVE_NOT_AVAILABLE. This is also the lower limit for `enableAutoInSyncReplicas`.";
    Dynamic "allAckInSyncStateSet" all_ack_in_sync_state_set: bool = false, "Makes a SYNC_MASTER wait for every slave that is in sync.";
    Dynamic "enableAutoInSyncReplicas" enable_auto_in_sync_replicas: bool = false, "If fewer than `inSyncReplicas` replicas are in sync, a SYNC_MASTER waits only for those that are. It always waits for at least `minInSyncReplicas` replicas.";
    AtStart "electionTimeoutMs" election_timeout_ms: i32 = 2_000 => MIN_ELECTION_TIMEOUT_MS..=MAX_ELECTION_TIMEOUT_MS, unit: "milliseconds", "In a dledger group and in controller mode, how long a master can be unresponsive before another one is elected, in milliseconds. While there is no master, requests also wait this long for one. Lease durations and handover timeouts are derived from this value. Keep the timeouts of your clients above it. (RocketCluster's own key.)";
    AtStart "masterCatchUpTimeoutMs" master_catch_up_timeout_ms: i32 = 30_000 => 1..=MAX_I32, unit: "milliseconds", "After a power failure, a SYNC_MASTER may have lost messages that a slave still has. The master waits this many milliseconds for a slave to respond. If no slave responds, the master stays unregistered, unless `masterCatchUpGoOn` is set. (RocketCluster's own key.)";
    AtStart "masterCatchUpGoOn" master_catch_up_go_on: bool = false, "Lets a master start serving after `masterCatchUpTimeoutMs`, even if no slave has responded. (RocketCluster's own key.)";
    Dynamic "enableSlaveActingMaster" enable_slave_acting_master: bool = false, "Lets a slave stand in for an unavailable master. Name servers with `supportActingMaster=true` then tell consumers that the slave with the smallest id is the master. Set this on all brokers of the group.";
    Dynamic "enableRemoteEscape" enable_remote_escape: bool = false, "With `enableSlaveActingMaster`, lets the slave that acts as master forward delayed messages, timer messages and transactional half messages to the masters of other groups. If false, these messages wait until the master returns.";
    Dynamic "brokerHeartbeatInterval" broker_heartbeat_interval: i32 = 1_000 => 100..=60_000, unit: "milliseconds", "With `enableSlaveActingMaster`, the interval between the broker's heartbeats to the name servers, in milliseconds. A slave checks its master at the same interval.";
    Dynamic "brokerNotActiveTimeoutMillis" broker_not_active_timeout_millis: i64 = 10_000 => 1_000..=MAX_I32, unit: "milliseconds", "With `enableSlaveActingMaster`, how long the name servers wait for a heartbeat before they remove this broker, in milliseconds. A master must also be unavailable for this long before its slave forwards messages to other groups.";

    Dynamic "longPollingEnable" long_polling_enable: bool = true, "Lets a pull that finds no messages wait until new ones arrive.";
    Dynamic "shortPollingTimeMills" short_polling_time_mills: i64 = 1_000 => 0..=i64::MAX, unit: "milliseconds", "If `longPollingEnable` is false, a pull that finds no messages waits for this many milliseconds.";
    Dynamic "maxLongPolls" max_long_polls: i32 = 200_000 => 0..=10_000_000, "The maximum number of pulls that can wait at the same time. With access control, one user can take at most three quarters of the capacity that other users are not using. Pulls beyond these limits get an immediate response. (RocketCluster's own key.)";
    Dynamic "honorConsumeFromWhere" honor_consume_from_where: bool = false, "Makes a new group of pull consumers start at the position that its client sets in `ConsumeFromWhere`. By default, a new group ignores that setting and reads a queue from the beginning if the queue's first message is still recent. (Recent means in the newest part of the CommitLog, whose size is set by `accessMessageInMemoryMaxRatio`.) Even with this key, a queue that is added later is still read from the beginning. (RocketCluster's own key.)";
    Dynamic "slaveReadEnable" slave_read_enable: bool = false, "On a master, lets slow consumers read from a slave. On a slave, allows it to serve pulls.";
    Dynamic "offsetCheckInSlave" offset_check_in_slave: bool = false, "Lets a slave correct a consumer's offset if that offset is outside the range of the queue. If false, the slave leaves the offset alone, because its master may have more messages.";
    Dynamic "slaveSyncIntervalMs" slave_sync_interval_ms: i32 = 1_000 => 1..=MAX_I32, unit: "milliseconds", "The interval at which a slave polls its master for metadata, in milliseconds. Users are copied on every third poll. Topics, groups and offsets are copied this way only if the master does not write them to its log. (RocketCluster's own key.)";
    Dynamic "litePullMessageEnable" lite_pull_message_enable: bool = true, "Serves the pull requests of lite pull consumers (request code 361).";
    Dynamic "enablePropertyFilter" enable_property_filter: bool = true, "Allows consumers to filter messages with SQL92 expressions. If false, such filters are rejected. In Apache RocketMQ, the default is false.";
    AtStart "enableLmq" enable_lmq: bool = false, "Enables light queues (`%LMQ%…`), which rocketmq-mqtt needs. Set this key and `enableMultiDispatch` on every broker of the group.";
    AtStart "enableMultiDispatch" enable_multi_dispatch: bool = false, "Adds each message to the light queues that are listed in the message. See `enableLmq`.";
    AtStart "maxLmqConsumeQueueNum" max_lmq_consume_queue_num: i32 = 20_000 => 0..=MAX_I32, "With `enableLmqQuota`, the maximum number of light queues and lite topics. A message that would create another one is rejected.";
    AtStart "enableLmqQuota" enable_lmq_quota: bool = false, "Enforces `maxLmqConsumeQueueNum`.";
    Dynamic "exportLightQueues" export_light_queues: bool = false, "Writes the light queues and all their offsets in Apache's format when the broker stops, so that you can move back to Apache's broker. (RocketCluster's own key.)";
    Dynamic "maxLiteTopicSize" max_lite_topic_size: i32 = 64 => 1..=120, unit: "bytes", "The maximum length of a lite topic's name, in bytes.";
    Dynamic "maxLiteSubscriptionCount" max_lite_subscription_count: i64 = 100_000 => 0..=MAX_I32, "The maximum number of subscriptions to lite topics, for all clients together.";
    Dynamic "liteSubscriptionCheckTimeoutMills" lite_subscription_check_timeout_mills: i64 = 180_000 => 1..=i64::MAX, unit: "milliseconds", "How long a client can go without a request before it loses its subscriptions to lite topics, in milliseconds.";
    Dynamic "minLiteTTl" min_lite_ttl: i64 = 900_000 => 0..=i64::MAX, unit: "milliseconds", "A lite topic is kept for at least this many milliseconds after its last message. A broker also removes no lite topics until it has been master for this long. Both rules apply even if `lite.topic.expiration` is shorter.";
    Dynamic "liteTtlCheckInterval" lite_ttl_check_interval: i64 = 120_000 => 1..=i64::MAX, unit: "milliseconds", "The interval between checks for expired lite topics, in milliseconds.";
    Dynamic "defaultMessageRequestMode" default_message_request_mode: String = "PULL".to_owned(), "The default request mode: PULL or POP. It applies to consumer groups whose 5.x clients ask the broker to assign queues. `mqadmin setConsumeMode` overrides the mode for one group and topic.";
    Dynamic "defaultPopShareQueueNum" default_pop_share_queue_num: i32 = -1 => -1..=MAX_I32, "In POP mode, each consumer reads its own queues and those of this many other consumers. With -1 or 0, every consumer reads all queues.";
    Dynamic "serverLoadBalancerEnable" server_load_balancer_enable: bool = true, "Divides the queues among the consumers that ask the broker for an assignment. If false, each of them gets all queues.";
    Dynamic "priorityOrderAsc" priority_order_asc: bool = true, "Makes a higher number mean a higher priority in topics of the type PRIORITY. If false, 0 is the highest priority.";
    Dynamic "useSeparateRetryQueue" use_separate_retry_queue: bool = false, "Gives the POP retry topic one queue for each queue of the original topic, so that retries keep their priority.";
    Dynamic "enableRetryTopicV2" enable_retry_topic_v2: bool = false, "Names the POP retry topic `%RETRY%<group>+<topic>` instead of `%RETRY%<group>_<topic>`. The broker reads both topics in either case.";
    Dynamic "storeReplyMessageEnable" store_reply_message_enable: bool = true, "In request-reply messaging, stores each reply in the topic `<cluster>_REPLY_TOPIC`, in addition to delivering it.";
    Dynamic "rejectPullConsumerEnable" reject_pull_consumer_enable: bool = false, "Rejects pulls on connections that have no registered consumer.";
    Dynamic "useServerSideResetOffset" use_server_side_reset_offset: bool = true, "Resets offsets on the broker, instead of asking the clients to reset them.";
    Dynamic "flushConsumerOffsetInterval" flush_consumer_offset_interval: i32 = 5_000 => 1..=MAX_I32, unit: "milliseconds", "The minimum interval between writes of consumerOffset.json, in milliseconds. Independently of this, offsets are written to the log every 200 milliseconds.";
    AtStart "flushDelayOffsetInterval" flush_delay_offset_interval: i32 = 10_000 => 1..=MAX_I32, unit: "milliseconds", "The interval at which the delivery offsets of delayed messages are saved, in milliseconds.";

    Dynamic "regionId" region_id: String = "DefaultRegion".to_owned(), "The value of the property MSG_REGION in every message.";
    Dynamic "traceOn" trace_on: bool = true, "The value of the property TRACE_ON in every message. If false, the broker also stops writing traces for gRPC clients.";
    Dynamic "startAcceptSendRequestTimeStamp" start_accept_send_request_time_stamp: i64 = 0 => 0..=i64::MAX, unit: "milliseconds since 1970", "The broker rejects messages until this time, which is given in milliseconds since 1970.";
    Dynamic "rejectTransactionMessage" reject_transaction_message: bool = false, "Rejects transactional messages.";
    Dynamic "transactionTimeOut" transaction_time_out: i64 = 6_000 => 0..=MAX_I32, unit: "milliseconds", "How long a transaction can stay open before the broker asks its producer for the outcome, in milliseconds.";
    Dynamic "transactionCheckInterval" transaction_check_interval: i64 = 30_000 => 1..=MAX_I32, unit: "milliseconds", "The interval at which the broker asks producers for the outcome of their open transactions, in milliseconds.";
    Dynamic "transactionCheckMax" transaction_check_max: i32 = 15 => 0..=MAX_I32, "How many times the broker asks for the outcome of a transaction before it moves the half message to TRANS_CHECK_MAX_TIME_TOPIC.";
    Dynamic "channelExpiredTimeout" channel_expired_timeout: i64 = 120_000 => 1..=i64::MAX, unit: "milliseconds", "How long a client can go without a heartbeat before the broker removes it, in milliseconds.";
    AtStart "serverChannelMaxIdleTimeSeconds" server_channel_max_idle_time_seconds: i32 = 120 => 1..=86_400, unit: "seconds", "How long a connection can be idle before the broker closes it, in seconds.";
    AtStart "maxConnections" max_connections: i32 = 16_384 => 1..=1_000_000, "The maximum number of open client connections. (RocketCluster's own key.)";
    Dynamic "maxTopics" max_topics: i32 = 500_000 => 0..=MAX_I32, "The maximum number of topics. At this limit, topics are no longer created, either on request or automatically. Retry and dead-letter topics are an exception: they are created even at the limit. They count towards the limit only if access control is disabled. (RocketCluster's own key.)";
    Dynamic "maxConsumerOffsets" max_consumer_offsets: i32 = 1_000_000 => 0..=MAX_I32, "The broker stores offsets for at most this many (consumer group, topic) pairs. At this limit, no group can start consuming another topic. (RocketCluster's own key.)";
    Dynamic "maxLmqConsumerOffsets" max_lmq_consumer_offsets: i32 = 20_000_000 => 0..=MAX_I32, "The broker stores offsets for at most this many (consumer group, light queue) pairs. At this limit, no group can start consuming another light queue. (RocketCluster's own key.)";
    AtStart "maxInFlightBytesPerConnection" max_in_flight_bytes_per_connection: i64 = 67_108_864 => 1 << 16..=1 << 40, unit: "bytes", "The maximum total size of the send requests that are in flight on one connection, in bytes. Further send requests are rejected with SYSTEM_BUSY. (RocketCluster's own key.)";
    AtStart "maxInFlightBytes" max_in_flight_bytes: i64 = 268_435_456 => 1 << 20..=1 << 40, unit: "bytes", "The maximum total size of the send requests that are in flight on all connections, in bytes. Further send requests are rejected with SYSTEM_BUSY. (RocketCluster's own key.)";
    AtStart "memoryBudgetBytes" memory_budget_bytes: i64 = 0 => 0..=1 << 40, unit: "bytes", "The memory for requests and unsent responses on all ports, in bytes. With 0, the broker uses a quarter of the container's memory limit, or 64 MiB if there is no limit. (RocketCluster's own key.)";
    AtStart "workerThreads" worker_threads: i32 = 0 => 0..=1024, unit: "threads", "The number of threads that serve connections. With 0, the broker uses one thread per core, and at least two threads. (RocketCluster's own key.)";
    AtStart "shutdownDrainMs" shutdown_drain_ms: i32 = 2_000 => 0..=600_000, unit: "milliseconds", "How long a stopping broker keeps serving pulls after it has unregistered, in milliseconds. (RocketCluster's own key.)";
    AtStart "shutdownGracePeriodMs" shutdown_grace_period_ms: i32 = 50_000 => 0..=3_600_000, unit: "milliseconds", "The maximum time that a stopping master waits for its running slaves to receive all messages, in milliseconds. It rejects new messages in the meantime. Before you kill the process, wait for the sum of this time, `shutdownDrainMs` and 10 seconds. (RocketCluster's own key.)";
    AtStart "configBlackList" config_black_list: String = "configBlackList;brokerConfigPath".to_owned(), "The keys that `mqadmin updateBrokerConfig` (request code 25) must not change, separated by `;`.";

    AtStart "enableDLegerCommitLog" enable_dleger_commit_log: bool = false, "Makes this broker a member of a dledger group, which elects its own master. `brokerRole`, `brokerId` and `storePathCommitLog` then have no effect.";
    AtStart "dLegerGroup" d_leger_group: String = String::new(), "The name of the dledger group. If it is empty, `brokerName` is used.";
    AtStart "dLegerPeers" d_leger_peers: String = String::new(), "The members of the dledger group when it first starts, as `n0-host:port;n1-host:port;…`. After that, members are added and removed by requests.";
    AtStart "dLegerSelfId" d_leger_self_id: String = String::new(), "The id of this broker in `dLegerPeers`, such as `n0`.";
    AtStart "storePathDLedgerCommitLog" store_path_dledger_commit_log: String = String::new(), "The directory for the log and the state of a dledger member. If it is empty, the broker uses `dledger-<dLegerSelfId>` in `storePathRootDir`.";
    AtStart "preferredLeaderId" preferred_leader_id: String = String::new(), "The id of the dledger member that should be the leader whenever possible, such as `n0`.";
    AtStart "enableControllerMode" enable_controller_mode: bool = false, "Lets the controller in the name servers elect the master of this group. See docs/failover.md.";
    AtStart "controllerAddr" controller_addr: String = String::new(), "With `enableControllerMode`, the addresses from the name servers' `controllerDLegerPeers`, as `host:port;host:port;…`.";
    Dynamic "totalReplicas" total_replicas: i32 = 1 => 1..=16, unit: "brokers", "The number of brokers in this group. The controller waits for all of them before its first election. The value also affects a SYNC_MASTER with a fixed role: if the value is above 1 and the master's store is empty, the master waits for a slave before it serves clients.";
    AtStart "storePathEpochFile" store_path_epoch_file: String = String::new(), "With `enableControllerMode`, the file that records where each epoch begins. If it is empty, the broker uses `epochFileCheckpoint` in `storePathRootDir`.";
    AtStart "storePathBrokerIdentity" store_path_broker_identity: String = String::new(), "With `enableControllerMode`, the file that records this broker's id in its group. If it is empty, the broker uses `brokerIdentity` in `storePathRootDir`.";
    AtStart "aclEnable" acl_enable: bool = false, "Checks the signature and the permissions of every request against the accounts in plain_acl.yml. See docs/security.md.";
    AtStart "aclConfigPath" acl_config_path: String = String::new(), "The directory that contains plain_acl.yml and the subdirectory `acl`. If it is empty, the broker uses `$ROCKETMQ_HOME/conf`, or else the directory of the file given with `-c`. (RocketCluster's own key.)";
    AtStart "innerClientAuthenticationCredentials" inner_client_authentication_credentials: RedactedString = RedactedString::default(), "The credentials that this broker uses for its requests to other brokers, as `{\"accessKey\":\"…\",\"secretKey\":\"…\"}`.";
    AtStart "otherInnerClientAuthenticationCredentials" other_inner_client_authentication_credentials: RedactedString = RedactedString::default(), "A second set of credentials that this broker accepts from other brokers. Use it while you rotate `innerClientAuthenticationCredentials` one broker at a time. (RocketCluster's own key.)";
    AtStart "authenticationEnabled" authentication_enabled: bool = false, "Serves only requests that are signed by a known user, as in RocketMQ 5.3. See docs/security.md.";
    AtStart "authorizationEnabled" authorization_enabled: bool = false, "Checks the permissions of authenticated users. This requires `authenticationEnabled`.";
    AtStart "initAuthenticationUser" init_authentication_user: RedactedString = RedactedString::default(), "The first super user, as `{\"username\":\"…\",\"password\":\"…\"}`.";
    AtStart "authenticationWhitelist" authentication_whitelist: String = String::new(), "The request codes that need no authentication, separated by commas.";
    AtStart "authorizationWhitelist" authorization_whitelist: String = String::new(), "The request codes that need no permission, separated by commas.";
    AtStart "migrateAuthFromV1Enabled" migrate_auth_from_v1_enabled: bool = false, "At every startup, creates a user for each account in plain_acl.yml, unless that user already exists.";
}

/// The name of a header field that only RocketCluster uses.
///
/// In a broker's registration, the field carries the broker's gRPC port. In a route request, the
/// field asks for the gRPC ports of the brokers. The route response then has one header field per
/// broker. The name of such a field is the broker's address, and the value is the broker's gRPC
/// port.
pub const GRPC_PORT_FIELD: &str = "grpcServerPort";

/// Renamed keys, as `(old name, new name)`.
///
/// The old spelling `mapedFileSize…` is deliberately not in this list. No Apache release since 4.6
/// reads that spelling. If we honored it, our store files would have a different size than Apache's
/// broker expects. Apache's broker would then reject the files after a rollback.
const RENAMED_KEYS: &[(&str, &str)] = &[("haSlaveFallbehindMax", "haMaxGapNotInSync")];

const NO_PLUG_INS: &str = "plug-ins for authentication and authorization are not supported; use the broker's built-in users";

/// Upstream's keys that ask for guarantees or data that this broker cannot provide, as
/// `(key, the only accepted value, reason)`. An empty value is always accepted.
pub const UNSUPPORTED_KEYS: &[(&str, &str, &str)] = &[
    (
        "messageStorePlugIn",
        "",
        "plug-ins for the store, including tiered storage, are not supported; the messages stored in them would be missing",
    ),
    (
        "readOnlyCommitLogStorePaths",
        "",
        "multiple CommitLog directories are not supported; the messages stored in them would be missing",
    ),
    (
        "authenticationProvider",
        "org.apache.rocketmq.auth.authentication.provider.DefaultAuthenticationProvider",
        NO_PLUG_INS,
    ),
    (
        "authorizationProvider",
        "org.apache.rocketmq.auth.authorization.provider.DefaultAuthorizationProvider",
        NO_PLUG_INS,
    ),
    (
        "authenticationMetadataProvider",
        "org.apache.rocketmq.auth.authentication.provider.LocalAuthenticationMetadataProvider",
        NO_PLUG_INS,
    ),
    (
        "authorizationMetadataProvider",
        "org.apache.rocketmq.auth.authorization.provider.LocalAuthorizationMetadataProvider",
        NO_PLUG_INS,
    ),
];

/// Upstream's tuning keys, which are accepted and ignored. None of them affects what happens to a
/// message.
pub const TUNING: &[&str] = &[
    "accessMessageInMemoryHotRatio",
    "accountStatsEnable",
    "accountStatsPrintZeroValues",
    "asyncLearner",
    "asyncSendEnable",
    "autoMessageVersionOnTopicLen",
    "batchDispatchRequestThreadPoolNums",
    "bitMapLengthConsumeQueueExt",
    "broadcastOffsetExpireMaxSecond",
    "broadcastOffsetExpireSecond",
    "brokerElectionPriority",
    "checkCRCOnRecover",
    "checkSyncStateSetPeriod",
    "cleanOfflineBrokerInterval",
    "cleanRocksDBDirtyCQIntervalMin",
    "cleanSwapedMapInterval",
    "clientCallbackExecutorThreads",
    "coldDataScanEnable",
    "commercialBaseCount",
    "commercialSizePerMsg",
    "commitLogForceSwapMapInterval",
    "commitLogSwapMapInterval",
    "commitLogSwapMapReserveFileNum",
    "compactionCqMappedFileSize",
    "compactionMappedFileSize",
    "compactionScheduleInternal",
    "compactionThreadNum",
    "compatibleWithOldNameSrv",
    "consumerOffsetUpdateVersionStep",
    "controllerHeartBeatTimeoutMills",
    "correctLogicMinOffsetForceInterval",
    "correctLogicMinOffsetSleepInterval",
    "debugLockEnable",
    "delayOffsetUpdateVersionStep",
    "disappearTimeAfterStart",
    "diskFallRecorded",
    "dispatchCqCacheNum",
    "dispatchCqThreads",
    "dispatchFromSenderThread",
    "enableAsyncReput",
    "enableBroadcastOffsetStore",
    "enableBuildConsumeQueueConcurrently",
    "enableCleanExpiredOffset",
    "enableCompaction",
    "enableDetailStat",
    "enableNetWorkFlowControl",
    "enableNotifyAfterPopOrderLockRelease",
    "enablePopBatchAck",
    "enablePopLog",
    "enableRocksDBLog",
    "enableScheduleAsyncDeliver",
    "enableScheduleMessageStats",
    "enableShutdownGracefully",
    "enableSkipLongAwaitingAck",
    "enabledAppendPropCRC",
    "estimateAccumulation",
    "expectConsumerNumUseFilter",
    "fetchControllerAddrByDnsLookup",
    "filterDataCleanTimeSpan",
    "flushCommitLogTimed",
    "flushConsumerOffsetHistoryInterval",
    "flushLeastPagesWhenWarmMapedFile",
    "forceVerifyPropCRC",
    "forwardTimeout",
    "haMaxTimeSlaveNotCatchup",
    "highSpeedMode",
    "isolateLogEnable",
    "loadBalancePollNameServerInterval",
    "loadBalanceProcessorThreadPoolNums",
    "loadBalanceThreadPoolQueueCapacity",
    "logicQueueForceSwapMapInterval",
    "logicQueueSwapMapInterval",
    "logicQueueSwapMapReserveFileNum",
    "logicalDiskSpaceCleanForciblyThreshold",
    "mappedFileSizeConsumeQueueExt",
    "mappedFileSwapEnable",
    "mapperFileSizeBatchConsumeQueue",
    "maxAsyncPutMessageRequests",
    "maxBatchDeleteFilesNum",
    "maxChecksumRange",
    "maxConsumeQueueScan",
    "maxErrorRateOfBloomFilter",
    "maxFilterMessageSize",
    "maxOffsetMapSize",
    "maxPopPollingSize",
    "maxRecoveryCommitlogFiles",
    "maxSlaveResendLength",
    "maxTopicLength",
    "memTableFlushIntervalMs",
    "metricGrpcExporterIntervalInMills",
    "metricGrpcExporterTimeOutInMills",
    "metricLoggingExporterIntervalInMills",
    "metricsGrpcExporterHeader",
    "metricsGrpcExporterTarget",
    "metricsInDelta",
    "metricsLabel",
    "metricsPromExporterHost",
    "popCkMaxBufferSize",
    "popCkOffsetMaxQueueSize",
    "popCkStayBufferTime",
    "popCkStayBufferTimeOut",
    "popPollingMapSize",
    "pullBatchMaxMessageCount",
    "putMessageTimeout",
    "putMsgIndexHightWater",
    "readUnCommitted",
    "realTimeNotifyConsumerChange",
    "realTimePersistRocksDBConfig",
    "recheckReputOffsetFromCq",
    "recoverConcurrently",
    "recoverThreadPoolNums",
    "replicasPerDiskPartition",
    "reviveAckWaitMs",
    "reviveInterval",
    "reviveMaxSlow",
    "reviveScanTime",
    "sampleCountThreshold",
    "sampleSteps",
    "scheduleAsyncDeliverMaxPendingLimit",
    "scheduleAsyncDeliverMaxResendNum2Blocked",
    "searchBcqByCacheEnable",
    "sendHeartbeatTimeoutMillis",
    "serverNettyWorkerGroupEnable",
    "serverShutdownWaitSeconds",
    "serverSocketBacklog",
    "skipPreOnline",
    "statRocksDBCQIntervalSec",
    "syncBrokerMemberGroupPeriod",
    "syncBrokerMetadataPeriod",
    "syncControllerMetadataPeriod",
    "syncFromLastFile",
    "syncMasterFlushOffsetWhenStartup",
    "timerCheckMetricsWhen",
    "timerColdDataCheckIntervalMs",
    "timerEnableCheckMetrics",
    "timerEnableDisruptor",
    "timerEnableRetryUntilSuccess",
    "timerFlushIntervalMs",
    "timerGetMessageThreadNum",
    "timerMetricSmallThreshold",
    "timerProgressLogIntervalMs",
    "timerPutMessageThreadNum",
    "timerSkipUnknownError",
    "timerStopDequeue",
    "timerStopEnqueue",
    "timerWarmEnable",
    "topicQueueLockNum",
    "transactionOpBatchInterval",
    "transactionOpMsgMaxSize",
    "travelCqFileNumWhenGetMessage",
    "useStaticSubscription",
    "wakeCommitWhenPutMessage",
    "wakeFlushWhenPutMessage",
    "writeBufferHighWaterMark",
    "writeBufferLowWaterMark",
];

/// Upstream's keys that have no effect in this broker, each with the reason. Setting such a key
/// causes no warning, so that existing configuration files work unchanged.
pub const NOT_APPLICABLE: &[(&str, &str)] = &[
    (
        "storePathConsumeQueue",
        "No broker reads this key. The path is derived from `storePathRootDir`.",
    ),
    (
        "storePathIndex",
        "No broker reads this key. The path is derived from `storePathRootDir`.",
    ),
    (
        "storeCheckpoint",
        "No broker reads this key. The path is derived from `storePathRootDir`.",
    ),
    (
        "abortFile",
        "No broker reads this key. The path is derived from `storePathRootDir`.",
    ),
    ("checkTransactionMessageEnable", "No broker has this key."),
    (
        "enableBatchPush",
        "Log entries are always replicated in batches.",
    ),
    (
        "isEnableBatchPush",
        "Log entries are always replicated in batches.",
    ),
    (
        "compressedRegister",
        "Registrations are sent as uncompressed JSON, as in RocketMQ 5.x.",
    ),
    (
        "enableSplitRegistration",
        "A topic table that is too large for one frame is always registered in parts.",
    ),
    (
        "splitRegistrationSize",
        "Each part of a split registration is about 1 MiB.",
    ),
    (
        "rocketmqHome",
        "The broker needs no installation directory.",
    ),
    (
        "destroyMapedFileIntervalForcibly",
        "Files are not memory-mapped.",
    ),
    ("redeleteHangedFileInterval", "Files are not memory-mapped."),
    ("warmMapedFileEnable", "Files are not memory-mapped."),
    (
        "useReentrantLockWhenPutMessage",
        "There is only one lock, and it is held briefly.",
    ),
    (
        "osPageCacheBusyTimeOutMills",
        "No lock is held during a write.",
    ),
    (
        "transferMsgByHeap",
        "Records are always copied from memory.",
    ),
    (
        "flushIntervalConsumeQueue",
        "ConsumeQueues are written in the background, and flushed before each checkpoint.",
    ),
    (
        "flushConsumeQueueLeastPages",
        "See `flushIntervalConsumeQueue`.",
    ),
    (
        "flushConsumeQueueThoroughInterval",
        "See `flushIntervalConsumeQueue`.",
    ),
    (
        "deleteCommitLogFilesInterval",
        "Files are always deleted 100 ms apart.",
    ),
    (
        "deleteConsumeQueueFilesInterval",
        "ConsumeQueue files are deleted together with their CommitLog files.",
    ),
    (
        "messageIndexSafe",
        "After a crash, the missing index entries are rebuilt from the CommitLog.",
    ),
    (
        "filterSupportRetry",
        "A retried message is always delivered, regardless of its group's SQL92 filter.",
    ),
    (
        "disableConsumeIfConsumerReadSlowly",
        "This feature is not supported yet.",
    ),
    (
        "consumerFallbehindThreshold",
        "See `disableConsumeIfConsumerReadSlowly`.",
    ),
    (
        "transientStorePoolEnable",
        "An in-memory buffer replaces the transient store pool. See `tailRingBytes`.",
    ),
    (
        "transientStorePoolSize",
        "An in-memory buffer replaces the transient store pool. See `tailRingBytes`.",
    ),
    (
        "fastFailIfNoBufferInStorePool",
        "An in-memory buffer replaces the transient store pool. See `tailRingBytes`.",
    ),
    (
        "commitIntervalCommitLog",
        "An in-memory buffer replaces the transient store pool. See `tailRingBytes`.",
    ),
    (
        "commitCommitLogLeastPages",
        "An in-memory buffer replaces the transient store pool. See `tailRingBytes`.",
    ),
    (
        "commitCommitLogThoroughInterval",
        "An in-memory buffer replaces the transient store pool. See `tailRingBytes`.",
    ),
    (
        "sendMessageThreadPoolNums",
        "There is no such thread pool. See `workerThreads`.",
    ),
    (
        "putMessageFutureThreadPoolNums",
        "There is no such thread pool.",
    ),
    (
        "pullMessageThreadPoolNums",
        "There is no such thread pool. See `workerThreads`.",
    ),
    (
        "litePullMessageThreadPoolNums",
        "There is no such thread pool.",
    ),
    (
        "queryMessageThreadPoolNums",
        "There is no such thread pool.",
    ),
    ("adminBrokerThreadPoolNums", "There is no such thread pool."),
    (
        "clientManageThreadPoolNums",
        "There is no such thread pool.",
    ),
    (
        "consumerManageThreadPoolNums",
        "There is no such thread pool.",
    ),
    ("heartbeatThreadPoolNums", "There is no such thread pool."),
    (
        "endTransactionThreadPoolNums",
        "There is no such thread pool.",
    ),
    ("ackMessageThreadPoolNums", "There is no such thread pool."),
    (
        "processReplyMessageThreadPoolNums",
        "There is no such thread pool.",
    ),
    (
        "sendThreadPoolQueueCapacity",
        "There is no such request queue. See `maxInFlightBytes`.",
    ),
    (
        "putThreadPoolQueueCapacity",
        "There is no such request queue.",
    ),
    (
        "pullThreadPoolQueueCapacity",
        "There is no such request queue. See `maxLongPolls`.",
    ),
    (
        "litePullThreadPoolQueueCapacity",
        "There is no such request queue.",
    ),
    (
        "queryThreadPoolQueueCapacity",
        "There is no such request queue.",
    ),
    (
        "clientManagerThreadPoolQueueCapacity",
        "There is no such request queue.",
    ),
    (
        "consumerManagerThreadPoolQueueCapacity",
        "There is no such request queue.",
    ),
    (
        "heartbeatThreadPoolQueueCapacity",
        "There is no such request queue.",
    ),
    (
        "endTransactionPoolQueueCapacity",
        "There is no such request queue.",
    ),
    (
        "ackThreadPoolQueueCapacity",
        "There is no such request queue.",
    ),
    (
        "adminBrokerThreadPoolQueueCapacity",
        "There is no such request queue.",
    ),
    (
        "replyThreadPoolQueueCapacity",
        "There is no such request queue.",
    ),
    ("brokerFastFailureEnable", "Requests do not wait in queues."),
    (
        "waitTimeMillsInSendQueue",
        "Requests do not wait in queues.",
    ),
    (
        "waitTimeMillsInPullQueue",
        "Requests do not wait in queues.",
    ),
    (
        "waitTimeMillsInLitePullQueue",
        "Requests do not wait in queues.",
    ),
    (
        "waitTimeMillsInHeartbeatQueue",
        "Requests do not wait in queues.",
    ),
    (
        "waitTimeMillsInTransactionQueue",
        "Requests do not wait in queues.",
    ),
    ("waitTimeMillsInAckQueue", "Requests do not wait in queues."),
    (
        "waitTimeMillsInAdminBrokerQueue",
        "Requests do not wait in queues.",
    ),
    ("serverWorkerThreads", "See `workerThreads`."),
    ("serverSelectorThreads", "See `workerThreads`."),
    ("serverCallbackExecutorThreads", "See `workerThreads`."),
    (
        "serverOnewaySemaphoreValue",
        "One-way requests are limited by the output buffer of each connection.",
    ),
    (
        "serverAsyncSemaphoreValue",
        "Requests to clients are limited by the output buffer of each connection.",
    ),
    (
        "serverSocketSndBufSize",
        "The operating system chooses the buffer size.",
    ),
    (
        "serverSocketRcvBufSize",
        "The operating system chooses the buffer size.",
    ),
    (
        "serverPooledByteBufAllocatorEnable",
        "This key applies only to the Java implementation.",
    ),
    (
        "useEpollNativeSelector",
        "This key applies only to the Java implementation.",
    ),
    (
        "clientWorkerThreads",
        "This key applies only to the Java implementation.",
    ),
    ("connectTimeoutMillis", "Each call has its own timeout."),
    (
        "clientChannelMaxIdleTimeSeconds",
        "Connections to name servers stay open.",
    ),
    (
        "clientCloseSocketIfTimeout",
        "Each call has its own timeout.",
    ),
    (
        "fetchNamesrvAddrByAddressServer",
        "The host names in `namesrvAddr` are resolved periodically.",
    ),
    (
        "fetchNameSrvAddrByDnsLookup",
        "The host names in `namesrvAddr` are resolved periodically.",
    ),
    (
        "subscriptionExpiredTimeout",
        "This feature is not supported yet.",
    ),
    (
        "enableCalcFilterBitMap",
        "SQL92 filters read the message properties directly.",
    ),
    (
        "enableConsumeQueueExt",
        "SQL92 filters read the message properties directly.",
    ),
    (
        "timerCongestNumEachSlot",
        "Any number of timer messages can be due at the same time.",
    ),
    ("timerInterceptDelayLevel", "No broker reads this key."),
    (
        "lockInStrictMode",
        "A queue is always locked on its master.",
    ),
    ("duplicationEnable", "No released broker reads this key."),
    (
        "haFlowControlEnable",
        "The rate at which slaves catch up is always limited. See `haCatchUpBytesPerSecond`.",
    ),
    (
        "maxHaTransferByteInSecond",
        "See `haCatchUpBytesPerSecond`.",
    ),
    (
        "autoDeleteUnusedStats",
        "Unused statistics cost nothing in this broker.",
    ),
    ("metricsExporterType", "See `httpPort`."),
    ("metricsPromExporterPort", "See `httpPort`."),
    (
        "maxLiteRenewNumPerChannel",
        "Leases are renewed for all messages that a client has received.",
    ),
    (
        "maxSyncLiteSubscriptionRate",
        "Subscription changes are queued, and are rejected if too many are waiting.",
    ),
    (
        "popPollingSize",
        "Up to 1024 consumers of a group can wait for messages.",
    ),
    (
        "reviveQueueNum",
        "Popped messages are tracked in a topic of their own. See docs/pop.md.",
    ),
    (
        "enablePopBufferMerge",
        "Popped messages are tracked in a topic of their own. See docs/pop.md.",
    ),
    (
        "popConsumerKVServiceEnable",
        "Popped messages are tracked in a topic of their own. See docs/pop.md.",
    ),
    ("storeType", "There is only one kind of store."),
    ("brokerConfigPath", "The config file is given with `-c`."),
    ("authConfigPath", "Users are stored in config/users.json."),
    (
        "authenticationStrategy",
        "Every signature is checked, and permissions are cached for send requests.",
    ),
    ("authorizationStrategy", "See `authenticationStrategy`."),
    ("userCacheMaxNum", "All users are kept in memory."),
    ("userCacheExpiredSecond", "All users are kept in memory."),
    ("userCacheRefreshSecond", "All users are kept in memory."),
    ("aclCacheMaxNum", "All users are kept in memory."),
    ("aclCacheExpiredSecond", "All users are kept in memory."),
    ("aclCacheRefreshSecond", "All users are kept in memory."),
    (
        "statefulAuthenticationCacheMaxNum",
        "See `authenticationStrategy`.",
    ),
    (
        "statefulAuthenticationCacheExpiredSecond",
        "See `authenticationStrategy`.",
    ),
    (
        "statefulAuthorizationCacheMaxNum",
        "See `authenticationStrategy`.",
    ),
    (
        "statefulAuthorizationCacheExpiredSecond",
        "See `authenticationStrategy`.",
    ),
];

/// The place where a value was set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigValueOrigin {
    /// A line of a file.
    File(PathBuf, usize),
    /// An environment variable.
    Environment(String),
    /// An option of the command line.
    Flag(&'static str),
    /// The body of an `UPDATE_BROKER_CONFIG` request.
    Request,
}

impl fmt::Display for ConfigValueOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path, line) => write!(f, "{}:{line}", path.display()),
            Self::Environment(name) => write!(f, "environment {name}"),
            Self::Flag(flag) => write!(f, "option {flag}"),
            Self::Request => f.write_str("request"),
        }
    }
}

/// Why a configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// The file does not have the format of Java properties.
    #[error("{path}: {source}")]
    Syntax {
        /// The file.
        path: PathBuf,
        /// The line that contains the syntax error, and what is wrong with it.
        source: properties::PropertiesParseError,
    },
    /// The value has the wrong type.
    #[error("{from}: {key}={value}: expected {expected}")]
    Value {
        /// Where the value was set.
        from: ConfigValueOrigin,
        /// The key.
        key: String,
        /// The value.
        value: String,
        /// A description of valid values.
        expected: String,
    },
    /// A key is unknown, and unknown keys are treated as errors.
    #[error("{0}")]
    Unknown(BrokerConfigWarning),
    /// The value has the right type but cannot be used.
    #[error("{key}={value}: {reason}")]
    Refused {
        /// The key.
        key: &'static str,
        /// The rejected value.
        value: String,
        /// Why the value cannot be used.
        reason: String,
    },
}

/// Something in the configuration that the user should check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerConfigWarning {
    /// Where the key was set.
    pub source: ConfigValueOrigin,
    /// The key as it was written.
    pub key: String,
    /// The most similar known key.
    pub similar_key: Option<&'static str>,
    /// If the key is known but its value is not applied as written, a message that says what the
    /// broker does instead.
    pub actual_effect: Option<String>,
}

impl fmt::Display for BrokerConfigWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(effect) = &self.actual_effect {
            return write!(f, "{}: {effect}", self.source);
        }
        write!(f, "{}: {}: unknown key, ignored", self.source, self.key)?;
        match self.similar_key {
            Some(similar_key) => write!(f, "; did you mean {similar_key}?"),
            None => Ok(()),
        }
    }
}

/// The result of setting one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetConfigKeyOutcome {
    /// The key was set. Holds the key's current name, even if the key was set under an old name.
    Set(&'static str),
    /// Upstream knows the key, but it has no effect here.
    NotApplicable,
    /// The key is unknown.
    Unknown,
}

/// Finds the definition of a key by its current or its old name.
pub fn find_key(name: &str) -> Option<&'static ConfigKeyDefinition<BrokerConfig>> {
    let name = RENAMED_KEYS
        .iter()
        .find(|(old, _)| *old == name)
        .map_or(name, |(_, new)| new);
    KEYS.iter().find(|k| k.name == name)
}

/// Returns the number of the last line that sets this key, under its current or its old name.
pub fn line_of(text: &[u8], key: &str) -> Option<usize> {
    let properties = Properties::parse(text).ok()?;
    properties
        .iter()
        .filter(|p| {
            p.key == key || find_key(&p.key).is_some_and(|definition| definition.name == key)
        })
        .map(|property| property.line)
        .last()
}

/// Keys for which an out-of-range value is clamped instead of rejected, as in upstream.
pub const CLAMPED_KEYS: &[&str] = &[
    "diskMaxUsedSpaceRatio",
    "diskSpaceCleanForciblyRatio",
    "diskSpaceWarningLevelRatio",
    "timerPrecisionMs",
    "timerRollWindowSlot",
    "mappedFileSizeTimerLog",
    // Upstream does not clamp this key. Clamping it loses nothing, because a message above our
    // limit would not fit into upstream's frames either.
    "maxMessageSize",
];

/// The keys that switch security features on. For these keys, an invalid value is an error, and is
/// not read as `false`.
const PROTECTION_KEYS: &[&str] = &["aclEnable", "authenticationEnabled", "authorizationEnabled"];

impl ConfigKeyDefinition<BrokerConfig> {
    /// Returns the value to use in place of `invalid_value`, or `None` if `invalid_value` must be
    /// rejected.
    ///
    /// For an invalid value, upstream silently uses the default, or `false` for a boolean
    /// (`MixAll.properties2Object`). Existing files may therefore contain invalid values that
    /// nobody has noticed, often because a comment follows the value. There is no such fallback for
    /// keys that only RocketCluster has, or for the keys in `PROTECTION_KEYS`.
    fn fallback_for(&self, invalid_value: &str) -> Option<String> {
        if self.description.contains(EXTENSION_KEY_MARKER) || PROTECTION_KEYS.contains(&self.name) {
            return None;
        }

        let default = self.default_value();
        match self.type_name {
            "int" | "long" => Some(default),
            "boolean" => Some("false".to_owned()),
            // For other types, such as a port or the flush mode, silently using a value that the
            // user did not intend would be dangerous. So use the default only if the invalid value
            // begins with it, as when a comment follows the value.
            _ => (invalid_value.split_whitespace().next() == Some(default.as_str()))
                .then_some(default),
        }
    }
}

/// The text that marks a key as one that upstream does not have. The description of each such key
/// must contain this text.
const EXTENSION_KEY_MARKER: &str = "RocketCluster's own key";

impl BrokerConfig {
    /// Sets one key from text.
    ///
    /// # Errors
    ///
    /// If a value is invalid or enables an unsupported feature.
    pub fn set(
        &mut self,
        from: ConfigValueOrigin,
        name: &str,
        value: &str,
    ) -> Result<SetConfigKeyOutcome, ConfigError> {
        let Some(key) = find_key(name) else {
            return check_ineffective_key(name, value);
        };

        if (key.set)(self, value.trim()) {
            Ok(SetConfigKeyOutcome::Set(key.name))
        } else {
            Err(ConfigError::Value {
                from,
                key: name.to_owned(),
                value: value.to_owned(),
                expected: key.expected_value(),
            })
        }
    }

    /// Applies the settings in `bytes`, the content of the file at `path`. Returns warnings about
    /// unknown keys, and about invalid values that were replaced with a fallback.
    ///
    /// # Errors
    ///
    /// If the file is malformed or one of its settings is refused.
    pub fn apply_file(
        &mut self,
        path: &Path,
        bytes: &[u8],
    ) -> Result<Vec<BrokerConfigWarning>, ConfigError> {
        let properties = Properties::parse(bytes).map_err(|source| ConfigError::Syntax {
            path: path.to_owned(),
            source,
        })?;

        let mut warnings = Vec::new();
        // The unknown keys that have Apache's default value. They are reported after the loop.
        let mut unknown_at_default = Vec::new();
        for property in properties.iter() {
            let origin = ConfigValueOrigin::File(path.to_owned(), property.line);
            match self.set(origin.clone(), &property.key, &property.value) {
                Ok(SetConfigKeyOutcome::Set(_) | SetConfigKeyOutcome::NotApplicable) => {}
                Ok(SetConfigKeyOutcome::Unknown) => {
                    if UPSTREAM_DEFAULTS.contains(&(property.key.as_str(), property.value.trim())) {
                        unknown_at_default.push(property);
                    } else {
                        warnings.push(unknown_key_warning(origin, &property.key));
                    }
                }
                Err(error) => warnings.push(self.use_fallback(error)?),
            }
        }

        // Apache's broker writes all its defaults into the file, including many keys that are
        // unknown here. Unknown keys that still have Apache's default value share a single warning.
        if let Some(first) = unknown_at_default.first() {
            let effect = format!(
                "keys of Apache's broker that are set to their defaults have no effect here ({} in total, beginning with {})",
                unknown_at_default.len(),
                first.key
            );
            warnings.push(BrokerConfigWarning {
                source: ConfigValueOrigin::File(path.to_owned(), first.line),
                key: first.key.clone(),
                similar_key: None,
                actual_effect: Some(effect),
            });
        }
        Ok(warnings)
    }

    /// Recovers from an invalid value in a file by using the value that upstream would use. Returns
    /// a warning about the substitution. If the key has no fallback value, returns `Err(error)`.
    fn use_fallback(&mut self, error: ConfigError) -> Result<BrokerConfigWarning, ConfigError> {
        let ConfigError::Value {
            from,
            key,
            value,
            expected,
        } = &error
        else {
            return Err(error);
        };
        let Some(definition) = find_key(key) else {
            return Err(error);
        };
        let Some(fallback) = definition.fallback_for(value) else {
            return Err(error);
        };

        (definition.set)(self, &fallback);
        Ok(BrokerConfigWarning {
            source: from.clone(),
            key: key.clone(),
            similar_key: None,
            actual_effect: Some(format!(
                "{key}={value}: expected {expected}; {fallback} is used, as in Apache RocketMQ"
            )),
        })
    }

    /// Applies `ROCKETMQ_<KEY>` variables.
    ///
    /// # Errors
    ///
    /// If a value is invalid or enables an unsupported feature.
    pub fn apply_environment(
        &mut self,
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<(), ConfigError> {
        for (name, value) in properties::from_environment(KEYS.iter().map(|k| k.name), environment)
        {
            let from = ConfigValueOrigin::Environment(properties::environment_name(name));
            self.set(from, name, &value)?;
        }
        Ok(())
    }

    /// Whether the accounts of `plain_acl.yml` are in effect. Returns false if
    /// `authenticationEnabled` is set, because the broker then uses the user model of RocketMQ 5.3
    /// instead.
    pub fn uses_plain_acl(&self) -> bool {
        self.acl_enable && !self.authentication_enabled
    }

    /// Whether requests are checked against accounts, either those of `plain_acl.yml` or the users
    /// of RocketMQ 5.3.
    pub fn has_access_control(&self) -> bool {
        self.acl_enable || self.authentication_enabled
    }

    /// Every key with its current value, sorted by name.
    pub fn values(&self) -> BTreeMap<&'static str, String> {
        KEYS.iter().map(|k| (k.name, k.value(self))).collect()
    }

    /// Formats all keys as properties, for `GET_BROKER_CONFIG` and for the option `-p`.
    pub fn to_properties(&self) -> String {
        let values = self.values();
        properties::write(values.iter().map(|(k, v)| (*k, v.as_str())))
    }

    /// Clamps out-of-range values of the [`CLAMPED_KEYS`]. The option `-p` and `GET_BROKER_CONFIG`
    /// show the clamped values.
    pub fn clamp(&mut self) {
        for key in KEYS.iter().filter(|key| CLAMPED_KEYS.contains(&key.name)) {
            if let Some((value, low, high)) = key.out_of_range(self) {
                (key.set)(self, &value.clamp(low, high).to_string());
            }
        }

        // Round down to a supported precision, as upstream's `TimerMessageStore` does.
        self.timer_precision_ms = [1000, 500, 200]
            .into_iter()
            .find(|precision| *precision <= self.timer_precision_ms)
            .unwrap_or(100);
    }
}

/// Classifies a key that is not in [`KEYS`]. Fails if its value enables an unsupported feature.
fn check_ineffective_key(name: &str, value: &str) -> Result<SetConfigKeyOutcome, ConfigError> {
    if let Some((key, accepted_value, reason)) =
        UNSUPPORTED_KEYS.iter().find(|(key, ..)| *key == name)
    {
        let value = value.trim();
        if value.is_empty() || value.eq_ignore_ascii_case(accepted_value) {
            return Ok(SetConfigKeyOutcome::NotApplicable);
        }
        return Err(ConfigError::Refused {
            key,
            value: value.to_owned(),
            reason: (*reason).to_owned(),
        });
    }

    if NOT_APPLICABLE.iter().any(|(key, _)| *key == name) || TUNING.contains(&name) {
        Ok(SetConfigKeyOutcome::NotApplicable)
    } else {
        Ok(SetConfigKeyOutcome::Unknown)
    }
}

/// Builds the warning for an unknown key. The key may be an upstream key that this broker does not
/// have, or a misspelling.
fn unknown_key_warning(source: ConfigValueOrigin, key: &str) -> BrokerConfigWarning {
    if UPSTREAM_DEFAULTS.iter().any(|(name, _)| *name == key) {
        return BrokerConfigWarning {
            source,
            key: key.to_owned(),
            similar_key: None,
            actual_effect: Some(format!(
                "{key}: this key of Apache's broker has no effect here"
            )),
        };
    }

    let known_keys = KEYS
        .iter()
        .map(|definition| definition.name)
        .chain(NOT_APPLICABLE.iter().map(|(name, _)| *name));
    BrokerConfigWarning {
        source,
        key: key.to_owned(),
        similar_key: properties::suggest_key(key, known_keys),
        actual_effect: None,
    }
}

/// The largest chunk of the log that replication sends at once. Apache's slaves have a 4 MiB read
/// buffer, which must also hold the 12-byte header (upstream `HAConnection.TRANSFER_HEADER_SIZE`).
pub const MAX_HA_CHUNK: u32 = (4 << 20) - 12;

/// Largest frame of the protocol.
const MAX_FRAME_BYTES: i32 = 16 * 1024 * 1024;

/// An upper bound for the number of queues, far above what any topic needs.
pub const MAX_QUEUES_PER_TOPIC: i64 = 65_536;

/// Parses hours of the day such as `04;16`.
pub fn parse_delete_when(text: &str) -> Option<Vec<u8>> {
    text.split(';')
        .map(str::trim)
        .filter(|hour| !hour.is_empty())
        .map(|hour| hour.parse().ok().filter(|hour| *hour < 24))
        .collect()
}

/// Parses delays such as `1s 5s 1m 2h 1d`.
pub fn parse_delay_levels(text: &str) -> Option<Vec<Duration>> {
    let levels: Option<Vec<Duration>> = text
        .split_ascii_whitespace()
        .map(|level| {
            let unit = level.chars().last()?;
            let seconds: u64 = match unit {
                's' => 1,
                'm' => 60,
                'h' => 3_600,
                'd' => 86_400,
                _ => return None,
            };
            let number: u64 = level[..level.len() - 1].parse().ok()?;
            Some(Duration::from_secs(number.checked_mul(seconds)?))
        })
        .collect();
    levels.filter(|l| !l.is_empty())
}

/// Returns the properties file `text` with `changes` applied.
///
/// A change replaces the last entry that has its key, or a former name of that key. If there is no
/// such entry, the change is appended. All other entries are kept. Comments are kept only if the
/// file is UTF-8.
///
/// # Errors
///
/// If `text` is not a valid properties file.
pub fn merge_file<'a>(
    text: &[u8],
    changes: impl IntoIterator<Item = (&'a str, &'a str)>,
) -> Result<String, properties::PropertiesParseError> {
    let original = Properties::parse(text)?;
    let mut lines: Vec<String> = match std::str::from_utf8(text) {
        Ok(text) => text.lines().map(str::to_owned).collect(),
        // The file is ISO-8859-1, but the result must be UTF-8. So rewrite the entries with escapes
        // for non-ASCII characters. Escapes mean the same in both encodings.
        Err(_) => properties::write(original.iter().map(|p| (p.key.as_str(), p.value.as_str())))
            .lines()
            .map(str::to_owned)
            .collect(),
    };

    // Parse `lines` instead of using `original`, whose line numbers are wrong if the file was
    // rewritten above.
    let entries = Properties::parse(lines.join("\n").as_bytes())?;
    for (key, value) in changes {
        let new_line = properties::write([(key, value)]).trim_end().to_owned();
        let is_same_key = |entry_key: &str| {
            entry_key == key
                || RENAMED_KEYS
                    .iter()
                    .any(|(old, new)| *old == entry_key && *new == key)
        };
        match entries.iter().filter(|p| is_same_key(&p.key)).last() {
            Some(property) => replace_entry(&mut lines, property.line - 1, new_line),
            None => lines.push(new_line),
        }
    }

    let mut merged = lines.join("\n");
    merged.push('\n');
    Ok(merged)
}

/// Replaces the entry that begins at `lines[first]` with `new_line`. The entry's continuation lines
/// are emptied rather than removed, so that the other entries keep their line numbers.
fn replace_entry(lines: &mut [String], first: usize, new_line: String) {
    let mut last = first;
    while last + 1 < lines.len() && properties::ends_with_odd_backslashes(&lines[last]) {
        last += 1;
    }
    for continuation in &mut lines[first + 1..=last] {
        continuation.clear();
    }
    lines[first] = new_line;
}

fn default_broker_name() -> String {
    let name = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    if name.is_empty() {
        "DEFAULT_BROKER".to_owned()
    } else {
        name
    }
}

/// The default of `storePathRootDir` for a user with this home directory.
pub fn default_store_path(home: Option<String>) -> String {
    match home {
        Some(home) if !home.is_empty() => format!("{}/store", home.trim_end_matches('/')),
        _ => "store".to_owned(),
    }
}
