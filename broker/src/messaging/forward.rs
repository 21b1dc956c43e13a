//! Requests that one broker passes on to another.

use std::time::Duration;

use broker_core::BrokerState;
use broker_core::metadata::topic::LEASE_TOPIC;
use protocol::{RemotingCommand, response_code};

use crate::authorization::Principal;
use crate::request_error::RequestError;

/// How long the other broker has for its response.
pub(crate) const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);
/// Marks a request that comes from another broker: it goes no further.
pub(crate) const FORWARDED: &str = "passedOn";

/// A copy of the request for another broker.
pub(crate) fn forwarded_request(request: &RemotingCommand) -> RemotingCommand {
    let passed = RemotingCommand {
        ext_fields: request.ext_fields.clone(),
        body: request.body.clone(),
        ..RemotingCommand::request(request.code)
    };
    passed.with_ext(FORWARDED, "true")
}

/// The address of the master of a broker group, as the route of this topic has it.
pub(crate) async fn master_of(broker: &BrokerState, topic: &str, name: &str) -> Option<String> {
    let route = broker.routes.topic_route(topic).await?;
    let group = route
        .broker_datas
        .iter()
        .find(|data| data.broker_name == name)?;
    group.broker_addrs.get(&0).cloned()
}

/// Sends a client's request to another broker, which authorizes it again for the same principal.
///
/// # Errors
///
/// If no response arrives. A response with an error code is `Ok`.
pub(crate) async fn forward(
    broker: &BrokerState,
    address: &str,
    principal: &Principal,
    request: &RemotingCommand,
) -> Result<RemotingCommand, remoting::InvokeError> {
    let passed = principal.name_in(forwarded_request(request));
    broker
        .masters
        .invoke(address, passed, FORWARD_TIMEOUT)
        .await
}

/// The same for the master of this group. After an election, clients still send here what concerns
/// messages that they got here.
pub(crate) async fn forward_to_master(
    broker: &BrokerState,
    principal: &Principal,
    request: &RemotingCommand,
) -> Result<RemotingCommand, RequestError> {
    let unavailable = |why: String| RequestError::new(response_code::SLAVE_NOT_AVAILABLE, why);
    let topic = request.ext("topic").unwrap_or(LEASE_TOPIC);
    let master = master_of(broker, topic, broker.node.name()).await;
    let master = master
        .filter(|address| address != broker.node.address())
        .ok_or_else(|| unavailable("the group has no master at the moment".to_owned()))?;
    let response = forward(broker, &master, principal, request).await;
    response.map_err(|error| unavailable(error.to_string()))
}
