//! Flow control of consumers that read old messages from disk (upstream `AdminBrokerProcessor`).

use std::sync::Arc;

use broker_core::BrokerState;
use config::properties::Properties;
use protocol::{RemotingCommand, response_code};

use super::handler::{ExtFieldGetters, RequestError, RequestHandlerResult, ok, ok_text};
use crate::pull::cold_read_limits;

/// The value of the request field `READ_AHEAD_MODE` that enables read-ahead. The field uses the
/// same values as `madvise`.
const READ_AHEAD: i32 = 0;
const NO_READ_AHEAD: i32 = 1;

/// UPDATE_COLD_DATA_FLOW_CTR_CONFIG (2001): sets the cold-read threshold of individual consumer
/// groups, which is the number of bytes that a group may read from disk in 5 s. The body has lines
/// of the form `group=bytes`.
pub(crate) fn update_group_config(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let properties = Properties::parse(&request.body)
        .map_err(|error| RequestError::system_error(format!("string2Properties error: {error}")))?;

    // Parse all thresholds first, so that an invalid value changes nothing.
    let mut thresholds = Vec::new();
    for property in properties.iter() {
        let bytes = property
            .value
            .trim()
            .parse::<i64>()
            .ok()
            .filter(|bytes| *bytes >= 0)
            .ok_or_else(|| {
                RequestError::system_error(format!(
                    "{}={}: expected the bytes that this group may read in 5 s",
                    property.key, property.value
                ))
            })?;
        thresholds.push((&property.key, bytes));
    }

    for (group, bytes) in thresholds {
        let has_room = broker.cold_reads.set_threshold(group, bytes);
        if !has_room {
            return Err(RequestError::system_error(
                "too many groups have a threshold of their own: remove some (2002)",
            ));
        }
    }
    ok()
}

/// REMOVE_COLD_DATA_FLOW_CTR_CONFIG (2002): the body is the name of a group.
pub(crate) fn remove_group_config(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let group = String::from_utf8_lossy(&request.body);
    broker.cold_reads.remove_threshold(group.trim());
    ok()
}

/// GET_COLD_DATA_FLOW_CTR_INFO (2003).
pub(crate) fn get_info(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    let limits = cold_read_limits(&broker.node.config());
    ok_text(
        broker
            .cold_reads
            .encode(limits, broker.node.clock.monotonic()),
    )
}

/// SET_COMMITLOG_READ_MODE (2004): sets whether the operating system reads ahead in commit log
/// files.
pub(crate) fn set_read_mode(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let mode: i32 = request.number("READ_AHEAD_MODE")?;
    if mode != READ_AHEAD && mode != NO_READ_AHEAD {
        return Err(RequestError::system_error(
            "set commitlog readahead mode param value error",
        ));
    }
    broker.update_config(|config| config.data_read_ahead_enable = mode == READ_AHEAD);
    Ok(
        RemotingCommand::response(response_code::SUCCESS).with_remark(format!(
            "set commitlog readahead mode success, mode: {mode}"
        )),
    )
}
