//! Sends messages of a group without a master to other masters of the cluster, as a producer would.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use admin::{AdminClient, AdminError};
use broker_core::BrokerState;
use broker_core::delay::delivery::{EscapeBridge, EscapeError, EscapeMessage};
use futures::future::join_all;
use protocol::response_code;
use remoting::RemotingClient;
use runtime::sync::Mutex;
use runtime::task::Handle;
use tokio::time::Instant;

use crate::append::remote::{RemoteEscapeDestination, destinations, request};

/// Limit for one attempt to send a message (upstream `EscapeBridge.SEND_TIMEOUT`).
const SEND_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of messages that are sent at the same time.
const MAX_CONCURRENT_SENDS: usize = 64;
/// A route is asked for again after this time, or when no master has stored a message.
const ROUTE_TTL: Duration = Duration::from_secs(10);
/// Limit of remembered routes.
const MAX_ROUTES: usize = 10_000;

/// Whether the message is stored. A master also answers so if only its disk or its slaves were
/// slow.
fn is_stored(code: i32) -> bool {
    matches!(
        code,
        response_code::SUCCESS
            | response_code::FLUSH_DISK_TIMEOUT
            | response_code::SLAVE_NOT_AVAILABLE
            | response_code::FLUSH_SLAVE_TIMEOUT
    )
}

/// See the description of this file.
pub(super) struct RemoteEscapeSender {
    admin: AdminClient,
    namesrv_client: AdminClient,
    runtime: Handle,
    broker_name: String,
    default_producer_group: String,
    cached_destinations_by_topic: Mutex<HashMap<String, (Instant, Vec<RemoteEscapeDestination>)>>,
}

impl RemoteEscapeSender {
    pub(super) fn new(state: &BrokerState, client: RemotingClient) -> Self {
        let config = state.node.config();
        let name = &config.broker_name;
        let id = config.broker_id;
        Self {
            admin: AdminClient::new(client, "").with_timeout(SEND_TIMEOUT),
            namesrv_client: AdminClient::new(
                state.namesrv_client.clone(),
                config.namesrv_addr.clone(),
            )
            .with_timeout(SEND_TIMEOUT),
            runtime: state.pools.admin_requests.runtime().clone(),
            broker_name: name.clone(),
            default_producer_group: format!("InnerProducerGroup_{name}_{id}"),
            cached_destinations_by_topic: Mutex::default(),
        }
    }

    async fn find_destinations(
        &self,
        topic: &str,
    ) -> Result<Vec<RemoteEscapeDestination>, AdminError> {
        let known = self.cached_destinations_by_topic.lock().get(topic).cloned();
        if let Some((asked, known)) = known
            && asked.elapsed() < ROUTE_TTL
        {
            return Ok(known);
        }
        let route = self.namesrv_client.topic_route(topic).await?;
        let found = route.map_or_else(Vec::new, |route| destinations(&route, &self.broker_name));
        let mut routes = self.cached_destinations_by_topic.lock();
        if routes.len() >= MAX_ROUTES {
            routes.clear();
        }
        routes.insert(topic.to_owned(), (Instant::now(), found.clone()));
        Ok(found)
    }

    /// Tries one master after the other.
    async fn send_one(
        &self,
        message: &EscapeMessage<'_>,
        to: &[RemoteEscapeDestination],
    ) -> Result<(), EscapeError> {
        let mut last = None;
        for to in to {
            let response = self
                .admin
                .invoke(
                    &to.address,
                    request(message, to, &self.default_producer_group, None),
                )
                .await;
            match response {
                Ok(response) if is_stored(response.code) => return Ok(()),
                Ok(response) => {
                    last = Some(EscapeError::Refused {
                        broker_name: to.broker_name.clone(),
                        code: response.code,
                        remark: response.remark.unwrap_or_default(),
                    });
                }
                Err(error) => {
                    last = Some(EscapeError::NoResponse {
                        broker_name: to.broker_name.clone(),
                        error: Box::new(error),
                    });
                }
            }
        }
        self.cached_destinations_by_topic
            .lock()
            .remove(message.topic);
        Err(last.unwrap_or_else(|| EscapeError::NoDestination {
            topic: message.topic.to_owned(),
        }))
    }
}

impl EscapeBridge for RemoteEscapeSender {
    fn send(&self, messages: &[EscapeMessage<'_>]) -> Vec<Result<(), EscapeError>> {
        let mut outcomes = Vec::with_capacity(messages.len());
        for messages in messages.chunks(MAX_CONCURRENT_SENDS) {
            let sent = self.runtime.block_on(async {
                let mut destinations = HashMap::new();
                for message in messages {
                    if !destinations.contains_key(message.topic) {
                        let found = self.find_destinations(message.topic).await;
                        destinations.insert(message.topic, found.map_err(Arc::new));
                    }
                }
                // The requests are written in this order, and our brokers also store them in this
                // order.
                join_all(messages.iter().map(|message| {
                    let to = &destinations[message.topic];
                    async move {
                        match to {
                            Ok(to) => self.send_one(message, to).await,
                            Err(error) => Err(EscapeError::Route {
                                topic: message.topic.to_owned(),
                                error: Arc::clone(error),
                            }),
                        }
                    }
                }))
                .await
            });
            outcomes.extend(sent);
        }
        outcomes
    }
}
