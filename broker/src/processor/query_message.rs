//! QUERY_MESSAGE (12) by key, unique key or tag, and VIEW_MESSAGE_BY_ID (33). Both may read from
//! disk.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::access::AclActionSet;
use bytes::{Bytes, BytesMut};
use protocol::message::{MessageRecordView, property};
use protocol::{CustomHeaderError, RemotingCommand, response_code};
use store::QueryMessageResult;

use super::handler::{ExtFieldGetters, RequestError, RequestHandlerResult, invalid};
use crate::authorization::Principal;
use crate::pull::tag_search::{MAX_UNITS, MessageQueryByTag};

/// Ext field that marks a query by unique key.
const UNIQUE_KEY_QUERY: &str = "_UNIQUE_KEY_QUERY";

/// QUERY_MESSAGE (12): finds the messages of a topic that have a given key or tag, newest first.
///
/// A key is looked up in the index, whereas a tag is found by scanning the topic's queues. Both
/// searches compare only hashes, which may collide. So the client has to check the real keys or
/// tags of the results.
pub(crate) fn query_message(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let required = |name: &str| {
        request
            .ext(name)
            .ok_or_else(|| CustomHeaderError::missing(name))
    };
    let max_count = max_result_count(broker, request)?;
    let topic = required("topic")?;
    let key = required("key")?;
    let begin_ms = request.number_or("beginTimestamp", 0)?;
    let end_ms = request.number_or("endTimestamp", i64::MAX)?;

    // Results come in pages. `lastKey` identifies the last message of the previous page, and this
    // page has only messages below that message's log position.
    let end_phy_offset = page_end(broker, request.text_or_blank("lastKey"))?;

    // With index type `T`, the field `key` holds a tag, unless the request asks for a unique key.
    let is_tag_query = request.text_or_blank("indexType") == "T" && !request.flag(UNIQUE_KEY_QUERY);
    let mut result = if is_tag_query {
        let search = MessageQueryByTag {
            topic,
            tag: key,
            max_count,
            store_time_ms: begin_ms..=end_ms,
            end_phy_offset,
        };

        // The search yields `None` if it gives up after `MAX_UNITS` queue entries without a match.
        let records = search.run(&broker.store)?.ok_or_else(|| {
            RequestError::system_error(format!(
                "none of the newest {MAX_UNITS} messages has this tag: give an earlier end time"
            ))
        })?;
        QueryMessageResult {
            records,
            index_last_update_timestamp: broker.node.clock.now_ms(),
            index_last_update_phy_offset: broker.store.confirm_offset().cast_signed(),
        }
    } else {
        broker
            .store
            .query_below(topic, key, max_count, (begin_ms, end_ms), end_phy_offset)?
    };

    // The index may still have entries for the messages of a deleted topic.
    result.records.retain(|record| {
        MessageRecordView::parse(record)
            .is_ok_and(|record| !broker.state_log.is_deleted(topic, record.physical_offset))
    });
    Ok(query_response(&result))
}

/// Returns the maximum number of messages in the response to a query.
fn max_result_count(
    broker: &BrokerState,
    request: &RemotingCommand,
) -> Result<usize, RequestError> {
    let config = broker.node.config();
    let limit = i64::from(config.max_msgs_num_batch).max(1);
    let requested_count = if request.flag(UNIQUE_KEY_QUERY) {
        i64::from(config.default_query_max_num)
    } else {
        request.number_or("maxNum", limit)?
    };
    Ok(usize::try_from(requested_count.clamp(1, limit)).unwrap_or(1))
}

/// Builds the response to a query. The response reports how far the log has been indexed, even if
/// the query found nothing.
fn query_response(result: &QueryMessageResult) -> RemotingCommand {
    let response = if result.records.is_empty() {
        RemotingCommand::error(
            response_code::QUERY_NOT_FOUND,
            "can not find message, maybe time range not correct",
        )
    } else {
        let mut body = BytesMut::with_capacity(result.records.iter().map(Bytes::len).sum());
        for record in &result.records {
            body.extend_from_slice(record);
        }
        RemotingCommand::response(response_code::SUCCESS).with_body(body.freeze())
    };

    response
        .with_ext(
            "indexLastUpdateTimestamp",
            result.index_last_update_timestamp.to_string(),
        )
        .with_ext(
            "indexLastUpdatePhyoffset",
            result.index_last_update_phy_offset.to_string(),
        )
}

/// Returns the log position that bounds the next page of query results. Only records before this
/// position are searched.
///
/// `last_key` is empty for the first page. For later pages, it identifies the last message that the
/// client has received, and ends with `@<unique key>@<position>`. Tools send the same `last_key` to
/// all brokers, but the position is valid in only one broker's log. The other brokers have no next
/// page, so there this function returns 0.
fn page_end(broker: &BrokerState, last_key: &str) -> Result<u64, RequestError> {
    if last_key.is_empty() {
        return Ok(u64::MAX);
    }

    let mut parts = last_key.rsplit('@');
    let position = parts.next().and_then(|position| position.parse().ok());
    let (Some(position), Some(unique_key)) = (position, parts.next()) else {
        return Err(invalid(
            "lastKey must be an index key as queryMsgByKey prints it",
        ));
    };

    let is_in_this_log = broker.store.record_at(position)?.is_some_and(|bytes| {
        MessageRecordView::parse(&bytes).is_ok_and(|record| {
            let stored_key = record.property(property::UNIQ_KEY);
            stored_key.is_none_or(|stored_key| stored_key == unique_key.as_bytes())
        })
    });
    Ok(if is_in_this_log { position } else { 0 })
}

/// Returns the record at the offset in the message id. The host in the id is ignored.
pub(crate) fn view_message_by_id(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let offset: i64 = request.number("offset")?;
    let needs = (request.code, AclActionSet::SUB.or(AclActionSet::GET));
    match principal.read_message(broker, needs, None, offset)? {
        Some(record) => Ok(RemotingCommand::response(response_code::SUCCESS).with_body(record)),
        None => Err(RequestError::system_error(format!(
            "can not find message by the offset, {offset}"
        ))),
    }
}
