//! Rejections of requests: the response code and the remark that the client gets.

use broker_core::metadata::offset::TooManyConsumerOffsets;
use broker_core::metadata::shares::ShareUsedUp;
use broker_core::metadata::topic::TooManyTopics;
use broker_core::quota::QuotaExceeded;
use broker_core::state::{DurabilityWaitError, MasterUnavailableReason};
use protocol::{CustomHeaderError, RemotingCommand, response_code};
use store::{PutError, ReadError};

/// The start of the remark with which a broker rejects a message for its delivery time. All illegal
/// messages get the same response code, so only the remark identifies this case (upstream
/// `SendMessageProcessor.handlePutMessageResult`).
const ILLEGAL_TIME_REMARK: &str = "timer message illegal";

/// The error with which a request is rejected. It determines the code and the remark of the
/// response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RequestError {
    pub(crate) code: i32,
    pub(crate) remark: String,
    /// For a forbidden pull, one of the constants in [`forbidden`](mod@forbidden); otherwise 0.
    pub(crate) forbidden_type: i32,
    /// Whether the request failed only because this broker is not the master. In that case the
    /// request has changed nothing.
    pub(crate) is_not_master: bool,
    /// Whether this error is a MESSAGE_ILLEGAL that was caused by the message's delivery time. gRPC
    /// has a separate status code for that case.
    pub(crate) is_illegal_delivery_time: bool,
    /// Whether the request names a user but failed to authenticate as that user.
    pub(crate) is_failed_sign_in: bool,
    /// Set if the request needs a queue that must be loaded first. The request has stored nothing,
    /// and can be served again once the queue is loaded.
    pub(crate) cold_queue: Option<Box<ColdQueue>>,
}

/// A queue whose files have not been read since the broker started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ColdQueue {
    pub(crate) topic: String,
    pub(crate) queue_id: i32,
}

/// The reasons why a pull is forbidden, for 5.x clients (upstream `ForbiddenType`).
pub(crate) mod forbidden {
    pub(crate) const BROKER: i32 = 1;
    pub(crate) const GROUP: i32 = 2;
    pub(crate) const TOPIC: i32 = 3;
    pub(crate) const BROADCASTING: i32 = 4;
    pub(crate) const SUBSCRIPTION: i32 = 5;
}

impl RequestError {
    pub(crate) fn new(code: i32, remark: impl Into<String>) -> Self {
        Self {
            code,
            remark: remark.into(),
            forbidden_type: 0,
            is_not_master: false,
            is_illegal_delivery_time: false,
            is_failed_sign_in: false,
            cold_queue: None,
        }
    }

    /// Creates the error for a request that this broker cannot serve because it is not the master.
    /// The next master may be able to serve the request.
    pub(crate) fn not_master(code: i32, remark: impl Into<String>) -> Self {
        Self {
            is_not_master: true,
            ..Self::new(code, remark)
        }
    }

    /// Creates the error for a pull that is not permitted.
    pub(crate) fn forbidden(forbidden_type: i32, remark: impl Into<String>) -> Self {
        Self {
            forbidden_type,
            ..Self::new(response_code::NO_PERMISSION, remark)
        }
    }

    /// Creates the error for a delivery time that is not a number or is too far in the future. A
    /// recall that comes too late gets the same error.
    #[cold]
    pub(crate) fn illegal_delivery_time(max_delay_ms: i64) -> Self {
        let remark = format!(
            "{ILLEGAL_TIME_REMARK}, the delay time should not be bigger than the max delay {max_delay_ms}ms; or if set del msg, the delay time should be bigger than the current time"
        );
        Self {
            is_illegal_delivery_time: true,
            ..Self::new(response_code::MESSAGE_ILLEGAL, remark)
        }
    }

    pub(crate) fn system_error(remark: impl Into<String>) -> Self {
        Self::new(response_code::SYSTEM_ERROR, remark)
    }

    /// Returns another broker's response if it reports success, and otherwise converts it into an
    /// error.
    pub(crate) fn check(response: RemotingCommand) -> Result<RemotingCommand, Self> {
        if response.is_success() {
            return Ok(response);
        }
        let remark = response.remark.unwrap_or_default();
        Err(Self {
            // On the wire, only the remark distinguishes an illegal delivery time from other
            // illegal messages.
            is_illegal_delivery_time: response.code == response_code::MESSAGE_ILLEGAL
                && remark.starts_with(ILLEGAL_TIME_REMARK),
            ..Self::new(response.code, remark)
        })
    }

    pub(crate) fn topic_absent(topic: &str) -> Self {
        Self::new(
            response_code::TOPIC_NOT_EXIST,
            format!("topic[{topic}] not exist"),
        )
    }
}

/// The rejection when too many requests wait for a thread or for memory.
pub(crate) fn busy() -> RequestError {
    RequestError::new(
        response_code::SYSTEM_BUSY,
        "[OVERLOAD]system busy, start flow control for a while",
    )
}

/// Creates the error for a long poll whose filter does not fit into the memory budget.
#[cold]
pub(crate) fn no_memory_for_poll() -> RequestError {
    let remark = "[OVERLOAD]no memory for the filter of this request";
    RequestError::new(response_code::SYSTEM_BUSY, remark)
}

impl From<MasterUnavailableReason> for RequestError {
    #[cold]
    fn from(error: MasterUnavailableReason) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

impl From<ReadError> for RequestError {
    #[cold]
    fn from(error: ReadError) -> Self {
        Self::system_error(error.to_string())
    }
}

impl From<TooManyTopics> for RequestError {
    fn from(error: TooManyTopics) -> Self {
        Self::new(response_code::NO_PERMISSION, error.to_string())
    }
}

impl From<TooManyConsumerOffsets> for RequestError {
    #[cold]
    fn from(error: TooManyConsumerOffsets) -> Self {
        Self::new(response_code::NO_PERMISSION, error.to_string())
    }
}

impl From<ShareUsedUp> for RequestError {
    #[cold]
    fn from(error: ShareUsedUp) -> Self {
        Self::new(response_code::NO_PERMISSION, error.to_string())
    }
}

impl From<QuotaExceeded> for RequestError {
    fn from(exceeded: QuotaExceeded) -> Self {
        Self::new(response_code::SYSTEM_BUSY, format!("[QUOTA]{exceeded}"))
    }
}

impl From<RequestError> for RemotingCommand {
    fn from(rejection: RequestError) -> Self {
        let response = Self::error(rejection.code, rejection.remark);
        match rejection.forbidden_type {
            0 => response,
            forbidden_type => response.with_ext("forbiddenType", forbidden_type.to_string()),
        }
    }
}

impl From<CustomHeaderError> for RequestError {
    fn from(error: CustomHeaderError) -> Self {
        Self::system_error(error.to_string())
    }
}

impl RequestError {
    /// Creates the error for a failed change to topics, groups or users. The change could not be
    /// appended to the log, so it has had no effect.
    pub(crate) fn unchanged(error: PutError) -> Self {
        let code = match &error {
            PutError::NotLeader | PutError::NotWritable(_) => response_code::SERVICE_NOT_AVAILABLE,
            PutError::Busy(_) => response_code::SYSTEM_BUSY,
            _ => response_code::SYSTEM_ERROR,
        };
        Self::new(code, format!("nothing is changed: {error}"))
    }
}

/// The error for a change that is visible on this broker, but that a crash or an election may undo.
impl From<DurabilityWaitError> for RequestError {
    fn from(error: DurabilityWaitError) -> Self {
        if error == DurabilityWaitError::NotMaster {
            return Self::new(response_code::SERVICE_NOT_AVAILABLE, error.to_string());
        }
        Self::system_error(format!(
            "the change is made, but it is not known whether it will last: {error}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_illegal_delivery_time_is_recognized_in_the_response_of_another_broker() {
        for error in [
            RequestError::illegal_delivery_time(1000),
            RequestError::new(response_code::MESSAGE_ILLEGAL, "too large"),
        ] {
            assert_eq!(
                RequestError::check(error.clone().into()).unwrap_err(),
                error
            );
        }
    }
}
