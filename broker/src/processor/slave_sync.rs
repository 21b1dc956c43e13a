//! Metadata that slaves copy from their master, and the state of replication (upstream
//! `AdminBrokerProcessor`).

use std::sync::Arc;

use broker_core::BrokerState;
use protocol::constants::OFFSETS_AFTER_FIELD;
use protocol::{RemotingCommand, response_code};

use super::consumer_manage::ensure_offsets_known;
use super::handler::{RequestError, RequestHandlerResult, ok, ok_json, ok_text};
use crate::replication::ha;
use crate::replication::ha::metadata_sync;

/// The size in bytes at which one part of the response to GET_ALL_CONSUMER_OFFSET ends. A part can
/// be slightly larger, because its last row may cross this limit.
const OFFSET_PAGE_BYTES: usize = 4 * 1024 * 1024;

const NO_CONTROLLER_MODE: &str = "this broker has enableControllerMode=false";

/// Handles GET_ALL_CONSUMER_OFFSET (43). Our own slaves ask for the table in parts that each fit in
/// a frame. All other callers get the whole table at once.
pub(crate) fn get_all_consumer_offset(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    ensure_offsets_known(broker)?;
    let Some(after_key) = request.ext(OFFSETS_AFTER_FIELD) else {
        return ok_text(broker.metadata.offsets.encode());
    };

    // Read the log position before the offsets, so that the offsets reflect every deletion and
    // reset below that position.
    let position = broker.state_log.read_phy_offset().to_string();
    let (text, last_key) = broker
        .metadata
        .offsets
        .encode_after(after_key, OFFSET_PAGE_BYTES);
    let response = ok_text(text)?.with_ext(metadata_sync::STATE_LOG_POSITION, position);
    Ok(match last_key {
        Some(last_key) => response.with_ext(OFFSETS_AFTER_FIELD, last_key),
        None => response,
    })
}

/// Handles GET_ALL_DELAY_OFFSET (45). Our own slaves ask for a log position in addition to the
/// offsets. Every delivery that the returned offsets include is stored in the log before that
/// position.
pub(crate) fn get_all_delay_offset(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let response = ok_text(broker.schedule.encode_for_slaves())?;
    if request.ext(metadata_sync::DELIVERED_BELOW).is_none() {
        return Ok(response);
    }
    // Read the log position after reading the offsets. The position then lies past every delivered
    // message that the offsets include.
    let delivered_below = broker.store.confirm_offset().to_string();
    Ok(response.with_ext(metadata_sync::DELIVERED_BELOW, delivered_below))
}

/// GET_TIMER_CHECK_POINT (60): the progress of the delivery of timer messages.
pub(crate) fn get_timer_check_point(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    match broker.timers.encode_for_slaves() {
        Some(checkpoint) => Ok(ok()?.with_body(checkpoint)),
        None => Err(RequestError::system_error("The checkpoint is null")),
    }
}

/// GET_TIMER_METRICS (61): the number of waiting timer messages of each topic.
pub(crate) fn get_timer_metrics(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    match broker.timer_metrics() {
        Some(metrics) => ok_text(metrics),
        None => Err(RequestError::system_error("The timerMessageStore is null")),
    }
}

/// GET_ALL_MESSAGE_REQUEST_MODE (402).
pub(crate) fn get_all_message_request_mode(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    ok_json(&broker.metadata.request_modes.wrapper())
}

/// NOTIFY_MIN_BROKER_ID_CHANGE (905): the smallest broker id of the group has changed. This broker
/// registers immediately, to learn from the name servers which broker is the master. The module
/// `acting_master` then decides how to react.
pub(crate) fn notify_min_broker_id_change(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    if request.ext("brokerName") == Some(broker.node.name()) {
        broker.node.registrar.register_all();
    }
    ok()
}

/// GET_BROKER_HA_STATUS (907).
pub(crate) fn get_broker_ha_status(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    ok_json(&ha::status(broker))
}

/// FAILOVER_STATUS (20303).
pub(crate) fn get_failover_status(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    let no_controller = || {
        RequestError::new(
            response_code::REQUEST_CODE_NOT_SUPPORTED,
            NO_CONTROLLER_MODE,
        )
    };
    ok_json(&ha::member_status(broker).ok_or_else(no_controller)?)
}

/// GET_BROKER_EPOCH_CACHE (1007).
pub(crate) fn get_epoch_cache(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    let no_controller = || RequestError::system_error(NO_CONTROLLER_MODE);
    ok_json(&ha::epoch_cache(broker).ok_or_else(no_controller)?)
}
