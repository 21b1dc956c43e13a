//! LITE_SUBSCRIPTION_CTL (200071). The rules are in [`crate::pop::lite_subscription`].

use std::sync::Arc;

use broker_core::BrokerState;
use protocol::lite::LiteSubscriptionCtlRequestBody;
use protocol::{RemotingCommand, response_code};

use super::handler::{RequestError, RequestHandlerResult, body, ok};
use crate::authorization::Principal;
use crate::forward::FORWARDED;
use crate::pop::lite_subscription::change_subscriptions;

/// Carries out the changes in their order, up to the first that is refused. Blocks.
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
    // Another broker group tells its clients itself what they have lost.
    let connection = request.ext(FORWARDED).map_or(connection, |_| 0);
    for change in &changes {
        change_subscriptions(broker, principal, change, connection)?;
    }
    ok()
}
