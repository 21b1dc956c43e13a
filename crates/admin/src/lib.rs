//! Administration of RocketMQ clusters: typed requests to name servers and brokers, and the
//! operations on a whole cluster that the operator, `rocketctl`, mqadmin and the console share.
//! Each file adds the methods of one subject to [`AdminClient`]. Nothing is cached.
//!
//! ```no_run
//! use admin::{AdminClient, OrderConfUpdateMode};
//! use protocol::body::{PERM_READ, PERM_WRITE, TopicConfig};
//! use remoting::{ClientConfig, RemotingClient};
//!
//! # async fn example() -> admin::Result<()> {
//! let admin = AdminClient::new(RemotingClient::new(ClientConfig::default()), "localhost:9876");
//! let masters: Vec<String> = admin.masters(None).await?.into_values().collect();
//! let topic = TopicConfig::new("orders", 8, PERM_READ | PERM_WRITE);
//! admin.apply_topic(&masters, &topic, None, OrderConfUpdateMode::Replace).await.into_result()?;
//! # Ok(())
//! # }
//! ```

#![warn(missing_docs)]

mod broker;
mod client;
mod consumption;
mod controller;
mod copy_metadata;
mod dead_letter;
mod describe;
mod diagnosis;
mod error;
mod group;
mod lite;
mod message;
mod name_server;
mod names;
mod offset;
mod paging;
mod produce;
mod progress;
mod roles;
mod runtime_info;
mod search;
mod topic;
mod topic_patch;
mod trend;
mod users;

pub use self::broker::ReportedServerConfig;
pub use self::client::AdminClient;
pub use self::consumption::{MessageConsumption, MessageConsumptionState, MessageCopyLocation};
pub use self::describe::{ConnectedConsumerRow, ConsumerGroupDescription, ConsumerGroupSnapshot};
pub use self::diagnosis::{ConsumerDiagnosisFinding, ConsumerDiagnosisSeverity, DIAGNOSIS_TEXTS};
pub use self::error::{AdminError, Result, UnresponsiveBrokers};
pub use self::lite::{LiteTopicLagSummary, merge_lite_lag};
pub use self::message::{MAX_CONTENT, MessageExt, MessageKeyKind, MessageKeyQuery, track_type};
pub use self::names::*;
pub use self::offset::{OffsetResetPreviewRow, OffsetResetTarget, QueueOffsetResetResult};
pub use self::produce::{SendResult, publish_queues, send_to, unique_id};
pub use self::progress::{BrokerConsumeProgress, ConsumerGroupSummary, QueueProgressRow};
pub use self::roles::{ReplicaRoleInfo, apply_dledger_status, master_slave_roles};
pub use self::runtime_info::{BrokerRuntimeInfo, DailyMessageCounts};
pub use self::search::{
    MessageSearchCriteria, MessageSearchEndReason, MessageSearchLimits, MessageSearchResults,
    RunningMessageSearch,
};
pub use self::topic::{
    OrderConfUpdateMode, TopicChangeResultsByServer, attribute_changes, attribute_patch,
};
pub use self::topic_patch::{BrokerTopicConfigDiff, TopicConfigPatch};
pub use self::trend::{
    COMMIT_INTERVAL, ConsumerGroupHistory, ConsumerGroupTrend, ConsumerPace, DeadLetterSummary,
    MIN_LAG, MIN_PACE_WINDOW,
};
pub use self::users::CredentialCheckOutcome;
