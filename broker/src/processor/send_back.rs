//! CONSUMER_SEND_MSG_BACK (36).

use std::sync::Arc;

use broker_core::BrokerState;
use protocol::RemotingCommand;

use super::handler::{ExtFieldGetters, RequestHandlerResult, ok};
use crate::authorization::Principal;
use crate::pop::send_back::{SendBackRequest, send_back};

/// From this client version on, the request's own `maxReconsumeTimes` is used (V3_4_9).
const VERSION_WITH_MAX_RECONSUME_TIMES: i32 = 121;

pub(crate) fn consumer_send_msg_back(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let max_reconsume_times = request.optional_number("maxReconsumeTimes")?;
    let request = principal.authorize(SendBackRequest {
        group: request.text("group")?.to_owned(),
        phy_offset: request.number("offset")?,
        delay_level: request.number_or("delayLevel", 0)?,
        max_reconsume_times: max_reconsume_times
            .filter(|_| request.version >= VERSION_WITH_MAX_RECONSUME_TIMES),
        unit_mode: request.flag("unitMode"),
    })?;
    send_back(broker, &request)?;
    ok()
}
