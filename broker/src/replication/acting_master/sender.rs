//! While a broker group has no master, its acting master sends the group's due messages to other
//! masters of the cluster, as a producer would.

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

use crate::append::remote::{EscapeDestination, destinations, request};

/// Limit for one attempt to send a message (upstream `EscapeBridge.SEND_TIMEOUT`).
const SEND_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of messages that are sent at the same time.
const MAX_CONCURRENT_SENDS: usize = 64;
/// How long a cached route is used. A route is dropped earlier if none of its masters could store a
/// message.
const ROUTE_TTL: Duration = Duration::from_secs(10);
/// The maximum number of cached routes.
const MAX_ROUTES: usize = 10_000;

/// Whether a response code means that the message is stored. Besides success, this is true for the
/// codes that report a slow disk, a slow slave or a missing slave.
fn is_stored(code: i32) -> bool {
    matches!(
        code,
        response_code::SUCCESS
            | response_code::FLUSH_DISK_TIMEOUT
            | response_code::SLAVE_NOT_AVAILABLE
            | response_code::FLUSH_SLAVE_TIMEOUT
    )
}

/// Sends the due messages of an acting master to other masters of the cluster.
pub(super) struct RemoteEscapeSender {
    admin: AdminClient,
    namesrv_client: AdminClient,
    runtime: Handle,
    broker_name: String,
    default_producer_group: String,
    cached_destinations_by_topic: Mutex<HashMap<String, (Instant, Vec<EscapeDestination>)>>,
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

    /// Returns the queues on other masters that can store messages of a topic. Uses the cached
    /// route if possible.
    async fn find_destinations(&self, topic: &str) -> Result<Vec<EscapeDestination>, AdminError> {
        let cached_route = self.cached_destinations_by_topic.lock().get(topic).cloned();
        if let Some((fetched_at, cached_destinations)) = cached_route
            && fetched_at.elapsed() < ROUTE_TTL
        {
            return Ok(cached_destinations);
        }

        let route = self.namesrv_client.topic_route(topic).await?;
        let new_destinations =
            route.map_or_else(Vec::new, |route| destinations(&route, &self.broker_name));

        let mut cache = self.cached_destinations_by_topic.lock();
        if cache.len() >= MAX_ROUTES {
            cache.clear();
        }
        cache.insert(topic.to_owned(), (Instant::now(), new_destinations.clone()));
        Ok(new_destinations)
    }

    /// Sends `message` to each of the `destinations` in turn, until one of these masters has stored
    /// it. If no master stores the message, returns the last error.
    async fn send_one(
        &self,
        message: &EscapeMessage<'_>,
        destinations: &[EscapeDestination],
    ) -> Result<(), EscapeError> {
        let mut last_error = None;
        for destination in destinations {
            let default_group = &self.default_producer_group;
            let max_reconsume_times = None;
            let command = request(message, destination, default_group, max_reconsume_times);
            let response = self.admin.invoke(&destination.address, command).await;
            match response {
                Ok(response) if is_stored(response.code) => return Ok(()),
                Ok(response) => {
                    last_error = Some(EscapeError::Refused {
                        broker_name: destination.broker_name.clone(),
                        code: response.code,
                        remark: response.remark.unwrap_or_default(),
                    });
                }
                Err(error) => {
                    last_error = Some(EscapeError::NoResponse {
                        broker_name: destination.broker_name.clone(),
                        error: Box::new(error),
                    });
                }
            }
        }

        // No master has stored the message, so the cached destinations of its topic may be stale.
        self.cached_destinations_by_topic
            .lock()
            .remove(message.topic);
        Err(last_error.unwrap_or_else(|| EscapeError::NoDestination {
            topic: message.topic.to_owned(),
        }))
    }

    /// Sends the messages concurrently, and returns the outcome of each.
    async fn send_batch(&self, messages: &[EscapeMessage<'_>]) -> Vec<Result<(), EscapeError>> {
        let mut routes = HashMap::new();
        for message in messages {
            if !routes.contains_key(message.topic) {
                let route = self.find_destinations(message.topic).await;
                routes.insert(message.topic, route.map_err(Arc::new));
            }
        }

        // The sends run concurrently, but their requests are written in the order of `messages`.
        // Our brokers store them in that order too.
        join_all(messages.iter().map(|message| {
            let route = &routes[message.topic];
            async move {
                match route {
                    Ok(destinations) => self.send_one(message, destinations).await,
                    Err(error) => Err(EscapeError::Route {
                        topic: message.topic.to_owned(),
                        error: Arc::clone(error),
                    }),
                }
            }
        }))
        .await
    }
}

impl EscapeBridge for RemoteEscapeSender {
    fn send(&self, messages: &[EscapeMessage<'_>]) -> Vec<Result<(), EscapeError>> {
        let mut outcomes = Vec::with_capacity(messages.len());
        for batch in messages.chunks(MAX_CONCURRENT_SENDS) {
            outcomes.extend(self.runtime.block_on(self.send_batch(batch)));
        }
        outcomes
    }
}
