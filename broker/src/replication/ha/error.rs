//! Errors that several parts of replication share.

use std::io;
use std::ops::Range;
use std::time::Duration;

use protocol::RemotingCommand;
use protocol::json::JsonError;
use remoting::InvokeError;
use store::{NotWritableReason, PutError, StoreError};
use tokio::task::JoinError;

use super::protocol::MalformedHaChunk;

/// Why a request to another broker of the group has no usable response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerBrokerRequestError {
    #[error(transparent)]
    Invoke(#[from] InvokeError),
    #[error("{address} answered {code} to request {request_code}: {remark}")]
    Refused {
        address: String,
        request_code: i32,
        code: i32,
        remark: String,
    },
    #[error("the response cannot be parsed: {0}")]
    Body(#[from] JsonError),
    #[error("the field {field} of the response is not a number: {value:?}")]
    InvalidNumber { field: &'static str, value: String },
    #[error("{address} answered for {received} of {requested} ranges")]
    ChecksumCount {
        address: String,
        received: usize,
        requested: usize,
    },
}

impl PeerBrokerRequestError {
    /// Whether nothing listens at the address.
    pub(super) fn is_connection_refused(&self) -> bool {
        matches!(self, Self::Invoke(InvokeError::Connect(_, cause)) if cause.kind() == io::ErrorKind::ConnectionRefused)
    }

    pub(super) fn refused(address: &str, request_code: i32, response: RemotingCommand) -> Self {
        Self::Refused {
            address: address.to_owned(),
            request_code,
            code: response.code,
            remark: response.remark.unwrap_or_default(),
        }
    }
}

/// The broker at an address belongs to another broker group.
#[derive(Debug, thiserror::Error)]
#[error(
    "{address} is {broker_name} of {cluster_name}, not the master of {own_broker_name} of {own_cluster_name}"
)]
pub(crate) struct BrokerGroupMismatch {
    pub(super) address: Box<str>,
    pub(super) broker_name: Box<str>,
    pub(super) cluster_name: Box<str>,
    pub(super) own_broker_name: Box<str>,
    pub(super) own_cluster_name: Box<str>,
}

/// Why this broker cannot prepare its log, compare its log with another broker's, or copy the other
/// broker's log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplicationError {
    // The following errors are caused by the other broker.
    #[error(transparent)]
    Request(#[from] PeerBrokerRequestError),
    /// Nothing listens on the main port of the elected master. So the master is certainly down, and
    /// the controller need not wait for the election timeout.
    #[error(transparent)]
    MasterRefused(InvokeError),
    #[error(transparent)]
    GroupMismatch(#[from] BrokerGroupMismatch),
    #[error("{address} is {broker_name}, not the master of this slave's group")]
    UpstreamGroupMismatch {
        address: String,
        broker_name: String,
    },
    #[error(
        "haMasterAddress={configured} leads to another broker than the master: set it to {master}, or remove it"
    )]
    HaMasterAddressOutdated { configured: String, master: String },
    #[error("another broker has taken the master's address")]
    MasterReplaced,
    #[error("no name server knows the address of the master")]
    MainAddressUnknown,
    #[error("{address} does not serve as master yet")]
    MasterUndecided { address: String },
    #[error("{address} is a slave itself")]
    MasterIsSlave { address: String },
    #[error("{address} does not serve as master of epoch {epoch}")]
    EpochMismatch { address: String, epoch: u64 },
    #[error("the epoch has ended")]
    EpochEnded,

    // The following errors occur while the two logs are compared.
    #[error(
        "log files of {address} have {remote} bytes and ours have {local}: a slave needs the same mappedFileSizeCommitLog as its master. A new value takes effect only in an empty store"
    )]
    SegmentSizeMismatch {
        address: String,
        remote: u64,
        local: u64,
    },
    #[error("one of the logs changed while they were compared, or awaits repair")]
    LogChanged,
    #[error(
        "the log of {address} is empty, but this slave has {bytes} bytes. It keeps them; empty this slave's directory if the master's log is the right one"
    )]
    MasterLogEmpty { address: String, bytes: u64 },
    #[error(
        "the log here ({} to {}) and that of {address} ({} to {}) have nothing in common, and the master's log does not begin after the end of this one. This slave keeps its log; empty its directory if the master's log is the right one",
        .local.start, .local.end, .remote.start, .remote.end
    )]
    UnrelatedLogs {
        address: String,
        local: Range<u64>,
        remote: Range<u64>,
    },
    #[error(
        "this log comes from a backup or from fixed roles, and has messages that the master lacks. It is kept: empty this member's volume to let it join"
    )]
    TruncationForbidden,

    // The following errors concern the replication stream.
    #[error("no name server knows the replication address of the master")]
    HaAddressUnknown,
    #[error("no connection to {address}: {error}")]
    Connect { address: String, error: io::Error },
    #[error("the master closed the connection")]
    ClosedByMaster,
    #[error("it closed the connection")]
    ClosedBySlave,
    #[error("nothing heard for {0:?}")]
    IdleTimeout(Duration),
    #[error(transparent)]
    MalformedChunk(#[from] MalformedHaChunk),
    #[error("the master continues at {position}, but this slave's log ends at {end}")]
    PositionMismatch { position: u64, end: u64 },
    #[error(
        "the master's log has no record at {0}, where this slave's log ends: the two logs differ. Empty this slave's directory to copy the master's log again"
    )]
    NoRecordAt(u64),
    #[error("cannot begin at the position of the master's last file: {0}")]
    BeginAtLastFile(Box<ReplicationError>),

    // The following errors are caused by this broker.
    #[error("this slave's log cannot be written")]
    WriteTimeout,
    #[error("this broker's log cannot be flushed")]
    FlushTimeout,
    #[error(transparent)]
    NotWritable(#[from] NotWritableReason),
    #[error(transparent)]
    Append(#[from] PutError),
    #[error("{}", store::error_chain(.0))]
    Store(#[from] StoreError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
}
