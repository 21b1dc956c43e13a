//! Lists of connected clients (upstream `AdminBrokerProcessor`).

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::client::ClientChannelInfo;
use protocol::body::{
    Connection as ConnectionBody, ConsumerConnection, ProducerConnection, ProducerInfo,
    ProducerTableInfo,
};
use protocol::{RemotingCommand, response_code};

use super::handler::{ExtFieldGetters, RequestError, RequestHandlerResult, ok_json};

/// GET_CONSUMER_CONNECTION_LIST (203).
pub(crate) fn get_consumer_connection_list(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let name = request.text("consumerGroup")?;
    let Some(group) = broker.clients.consumers.group(name) else {
        return Err(RequestError::new(
            response_code::CONSUMER_NOT_ONLINE,
            format!("the consumer group[{name}] not online"),
        ));
    };

    let subscriptions = group.subscriptions();
    ok_json(&ConsumerConnection {
        connection_set: group.members().iter().map(connection).collect(),
        consume_from_where: group.consume_from_where(),
        consume_type: group.consume_type(),
        message_model: group.message_model(),
        subscription_table: subscriptions
            .into_iter()
            .map(|(topic, data)| (topic, (*data).clone()))
            .collect(),
    })
}

/// GET_PRODUCER_CONNECTION_LIST (204).
pub(crate) fn get_producer_connection_list(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let name = request.text("producerGroup")?;
    let members = broker.clients.producers.members(name);
    if members.is_empty() {
        return Err(RequestError::system_error(format!(
            "the producer group[{name}] not exist"
        )));
    }
    ok_json(&ProducerConnection {
        connection_set: members.iter().map(connection).collect(),
    })
}

/// GET_ALL_PRODUCER_INFO (328).
pub(crate) fn get_all_producer_info(
    broker: &Arc<BrokerState>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    let clock = &broker.node.clock;
    let now_ms = clock.now_ms();
    let now = clock.monotonic();
    let info = |member: ClientChannelInfo| ProducerInfo {
        client_id: member.client_id.to_string(),
        language: member.language,
        last_update_timestamp: now_ms
            - i64::try_from(now.saturating_sub(member.last_heartbeat_at).as_millis()).unwrap_or(0),
        // Java prints a socket address with a leading slash, and tools show it like that.
        remote_ip: format!("/{}", member.peer),
        version: member.version,
    };

    let data = broker.clients.producers.all();
    ok_json(&ProducerTableInfo {
        data: data
            .into_iter()
            .map(|(group, members)| (group, members.into_iter().map(info).collect()))
            .collect(),
    })
}

fn connection(member: &ClientChannelInfo) -> ConnectionBody {
    ConnectionBody {
        client_addr: member.peer.to_string(),
        client_id: member.client_id.to_string(),
        language: member.language,
        version: member.version,
    }
}
