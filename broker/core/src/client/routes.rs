use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use admin::{AdminClient, AdminError};
use config::broker::GRPC_PORT_FIELD;
use protocol::body::TopicRouteData;
use protocol::constants::EXTERNAL_ADDRESSES;
use protocol::{RemotingCommand, json, request_code, response_code};
use remoting::RemotingClient;
use runtime::sync::Mutex;
use tokio::time::Instant;

/// Limit of the wait for a name server. Clients give up after 3 s.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A route is asked for again after this time.
const ROUTE_TTL: Duration = Duration::from_secs(5);
/// After a change of the master, the name servers know the new one within this time.
const REGISTRATION_TIME: Duration = Duration::from_secs(2);
/// Limit of remembered routes.
const MAX_ROUTES: usize = 10_000;

/// The gRPC ports that brokers have registered, by their addresses.
type GrpcPortsByBrokerAddress = Arc<BTreeMap<String, u16>>;

/// A route, and when it was asked for.
type CachedTopicRoute = (Instant, (Arc<TopicRouteData>, GrpcPortsByBrokerAddress));

/// Addresses of brokers for clients outside, by [`protocol::constants::external_address_key`].
type ExternalBrokerAddressMap = Arc<BTreeMap<String, String>>;

/// Routes of topics, which the broker asks the name servers for on behalf of clients.
pub struct TopicRouteCache {
    client: RemotingClient,
    namesrv_addresses: Mutex<String>,
    by_topic: Mutex<HashMap<Box<str>, CachedTopicRoute>>,
    /// Routes that were asked for before this time are used only if no name server answers.
    stale_before: Mutex<Instant>,
    external_addresses: Mutex<Option<(Instant, ExternalBrokerAddressMap)>>,
}

impl TopicRouteCache {
    /// Uses the connections of this client.
    pub fn new(client: RemotingClient, name_servers: &str) -> Self {
        Self {
            client,
            namesrv_addresses: Mutex::new(name_servers.to_owned()),
            by_topic: Mutex::default(),
            stale_before: Mutex::new(Instant::now()),
            external_addresses: Mutex::default(),
        }
    }

    /// A client for other requests to the same name servers.
    pub fn admin(&self) -> AdminClient {
        AdminClient::new(self.client.clone(), self.namesrv_addresses.lock().clone())
            .with_timeout(TIMEOUT)
    }

    /// Asks these name servers from now on, also for the routes that are known.
    pub fn set_name_servers(&self, name_servers: &str) {
        name_servers.clone_into(&mut self.namesrv_addresses.lock());
        self.invalidate();
    }

    /// Notes that this broker's group has another master, or none.
    pub fn invalidate(&self) {
        *self.stale_before.lock() = Instant::now() + REGISTRATION_TIME;
    }

    /// The brokers and queues of a topic; `None` if there is no such topic. If no name server
    /// answers, the last known route is returned.
    pub async fn topic_route(&self, topic: &str) -> Option<Arc<TopicRouteData>> {
        Some(self.grpc_route(topic).await?.0)
    }

    /// The same with the gRPC ports of these brokers. Apache's name servers know none.
    pub async fn grpc_route(
        &self,
        topic: &str,
    ) -> Option<(Arc<TopicRouteData>, GrpcPortsByBrokerAddress)> {
        self.recent_route(topic, ROUTE_TTL).await
    }

    /// The same, but the name servers are asked again if their last answer is older than `max_age`.
    pub async fn recent_route(
        &self,
        topic: &str,
        max_age: Duration,
    ) -> Option<(Arc<TopicRouteData>, GrpcPortsByBrokerAddress)> {
        let known = self.by_topic.lock().get(topic).cloned();
        if let Some((asked, route)) = &known
            && asked.elapsed() < max_age
            && *asked >= *self.stale_before.lock()
        {
            return Some(route.clone());
        }
        match self.fetch(topic).await {
            Ok(Some(route)) => {
                let mut known = self.by_topic.lock();
                if known.len() >= MAX_ROUTES {
                    known.clear();
                }
                known.insert(topic.into(), (Instant::now(), route.clone()));
                Some(route)
            }
            Ok(None) => {
                self.by_topic.lock().remove(topic);
                None
            }
            Err(error) => {
                tracing::debug!(topic, %error, "no name server has told the route");
                known.map(|(_, route)| route)
            }
        }
    }

    async fn fetch(
        &self,
        topic: &str,
    ) -> Result<Option<(Arc<TopicRouteData>, GrpcPortsByBrokerAddress)>, AdminError> {
        let request = RemotingCommand::request(request_code::GET_ROUTEINFO_BY_TOPIC)
            .with_ext("topic", topic)
            .with_ext("acceptStandardJsonOnly", "true")
            .with_ext(GRPC_PORT_FIELD, "true");
        let (address, response) = match self.admin().call_name_server(request).await {
            Ok(answer) => answer,
            Err(error) if error.code() == Some(response_code::TOPIC_NOT_EXIST) => return Ok(None),
            Err(error) => return Err(error),
        };
        let route = json::from_slice(&response.body)
            .map_err(|source| AdminError::Body { address, source })?;
        let ports = response
            .ext_fields
            .iter()
            .filter_map(|(address, port)| Some((address.clone(), port.parse().ok()?)));
        Ok(Some((Arc::new(route), Arc::new(ports.collect()))))
    }

    /// The addresses that clients outside of the brokers' network use instead of those in routes.
    /// If no name server answers, the last known ones are returned.
    pub async fn external_addresses(&self) -> ExternalBrokerAddressMap {
        let known = self.external_addresses.lock().clone();
        if let Some((asked, addresses)) = &known
            && asked.elapsed() < ROUTE_TTL
        {
            return Arc::clone(addresses);
        }
        match self.admin().kv_list(EXTERNAL_ADDRESSES).await {
            Ok(addresses) => {
                let addresses = Arc::new(addresses);
                *self.external_addresses.lock() = Some((Instant::now(), Arc::clone(&addresses)));
                addresses
            }
            Err(error) => {
                tracing::debug!(%error, "no name server has told the addresses for clients outside");
                known.map(|(_, addresses)| addresses).unwrap_or_default()
            }
        }
    }
}
