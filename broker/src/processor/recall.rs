//! RECALL_MESSAGE (370).

use std::sync::Arc;

use broker_core::BrokerState;
use protocol::RemotingCommand;

use super::handler::{ExtFieldGetters, RequestHandlerResult, ok};
use crate::authorization::Principal;
use crate::forward::FORWARDED;
use crate::send::recall::{RecallRequest, recall};

pub(crate) async fn recall_message(
    broker: Arc<BrokerState>,
    principal: Principal,
    request: RemotingCommand,
) -> RequestHandlerResult {
    let request = principal.authorize(RecallRequest {
        topic: request.text("topic")?.to_owned(),
        handle: request.text_or_blank("recallHandle").to_owned(),
        producer_group: request.text_or_blank("producerGroup").to_owned(),
        is_forwarded: request.ext(FORWARDED).is_some(),
    })?;

    let id = recall(&broker, request).await?;
    let config = broker.node.config();
    Ok(ok()?
        .with_ext("msgId", id)
        .with_ext("MSG_REGION", config.region_id.as_str()))
}
