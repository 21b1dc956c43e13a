//! LITE_SUBSCRIPTION_CTL (200071). The rules are in [`crate::pop::lite_subscription`].

use std::sync::Arc;

use broker_core::BrokerState;
use protocol::lite::LiteSubscriptionCtlRequestBody;
use protocol::{RemotingCommand, response_code};

use super::handler::{RequestError, RequestHandlerResult, body, ok};
use crate::authorization::Principal;
use crate::forward::FORWARDED;
use crate::pop::lite_subscription::change_subscriptions;

/// The maximum number of changes in a request. Each change blocks a thread until it is durable.
const MAX_CHANGES: usize = 16;

/// Applies the changes in order, and stops at the first that is rejected. Blocks.
pub(super) fn change_lite_subscriptions(
    broker: &Arc<BrokerState>,
    connection: u64,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let changes = body::<LiteSubscriptionCtlRequestBody>(request)?.subscription_set;
    if changes.is_empty() {
        let remark = "the request has no change of a subscription";
        return Err(RequestError::new(response_code::ILLEGAL_OPERATION, remark));
    }
    if changes.len() > MAX_CHANGES {
        let remark = format!("a request may have {MAX_CHANGES} changes of subscriptions");
        return Err(RequestError::new(response_code::ILLEGAL_OPERATION, remark));
    }

    // The connection id is recorded so that the client can be notified when it loses a
    // subscription. If another broker has forwarded the change, that broker notifies the client. In
    // that case record 0, which means "no connection".
    let is_forwarded = request.ext(FORWARDED).is_some() && principal.may_be_forwarded();
    let connection = if is_forwarded { 0 } else { connection };
    for change in &changes {
        change_subscriptions(broker, principal, change, connection)?;
    }
    ok()
}
