//! QUERY_MESSAGE (12) by key or unique key, and VIEW_MESSAGE_BY_ID (33). Both may read from disk.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::access::AclActionSet;
use bytes::{Bytes, BytesMut};
use protocol::message::MessageRecordView;
use protocol::{RemotingCommand, response_code};

use super::handler::{RequestError, RequestHandlerResult};
use crate::authorization::Principal;

/// Ext field that marks a query by unique key.
const UNIQUE_KEY_QUERY: &str = "_UNIQUE_KEY_QUERY";

/// Finds the messages of a topic that have a key, newest first. The index stores only hashes, which
/// may collide, so the client compares the real keys.
pub(crate) fn query_message(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let text = |name: &str| request.ext(name).unwrap_or_default();
    let number = |name: &str, otherwise: i64| {
        request
            .ext(name)
            .and_then(|v| v.parse().ok())
            .unwrap_or(otherwise)
    };
    let config = broker.node.config();
    let limit = i64::from(config.max_msgs_num_batch).max(1);
    let asked = if request.ext_bool(UNIQUE_KEY_QUERY) == Some(true) {
        i64::from(config.default_query_max_num)
    } else {
        number("maxNum", limit)
    };
    let max = usize::try_from(asked.clamp(1, limit)).unwrap_or(1);
    let mut found = broker.store.query(
        text("topic"),
        text("key"),
        max,
        number("beginTimestamp", 0),
        number("endTimestamp", i64::MAX),
    );
    // The index still has the messages of a deleted topic.
    found.records.retain(|record| {
        MessageRecordView::parse(record).is_ok_and(|record| {
            !broker
                .state_log
                .is_deleted(text("topic"), record.physical_offset)
        })
    });
    let response = if found.records.is_empty() {
        RemotingCommand::error(
            response_code::QUERY_NOT_FOUND,
            "can not find message, maybe time range not correct",
        )
    } else {
        let mut body = BytesMut::with_capacity(found.records.iter().map(Bytes::len).sum());
        for record in &found.records {
            body.extend_from_slice(record);
        }
        RemotingCommand::response(response_code::SUCCESS).with_body(body.freeze())
    };
    let response = response
        .with_ext(
            "indexLastUpdateTimestamp",
            found.index_last_update_timestamp.to_string(),
        )
        .with_ext(
            "indexLastUpdatePhyoffset",
            found.index_last_update_phy_offset.to_string(),
        );
    Ok(response)
}

/// Returns the record at the offset in the message id. The host in the id is ignored.
pub(crate) fn view_message_by_id(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let offset = request.ext("offset").unwrap_or_default();
    let needs = (request.code, AclActionSet::SUB.or(AclActionSet::GET));
    match principal.read_message(broker, needs, None, offset.parse().unwrap_or(-1))? {
        Some(record) => Ok(RemotingCommand::response(response_code::SUCCESS).with_body(record)),
        None => Err(RequestError::system_error(format!(
            "can not find message by the offset, {offset}"
        ))),
    }
}
