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

/// The timeout for name server requests. It is shorter than the 3 s after which clients give up.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long a cached route stays fresh.
const ROUTE_TTL: Duration = Duration::from_secs(5);
/// How long the name servers may take to learn of a new master.
const REGISTRATION_TIME: Duration = Duration::from_secs(2);
/// The maximum number of cached routes.
const MAX_ROUTES: usize = 10_000;

/// The gRPC ports that brokers have registered, keyed by broker address.
type GrpcPortsByBrokerAddress = Arc<BTreeMap<String, u16>>;

/// A cached route and the time at which it was fetched.
type CachedTopicRoute = (Instant, (Arc<TopicRouteData>, GrpcPortsByBrokerAddress));

/// The broker addresses for external clients, keyed by
/// [`protocol::constants::external_address_key`].
type ExternalBrokerAddressMap = Arc<BTreeMap<String, String>>;

/// A cache of topic routes, which the broker fetches from the name servers on behalf of clients.
pub struct TopicRouteCache {
    client: RemotingClient,
    namesrv_addresses: Mutex<String>,
    by_topic: Mutex<HashMap<Box<str>, CachedTopicRoute>>,
    /// Routes that were fetched before this time are stale. A stale route is used only if no name
    /// server responds.
    stale_before: Mutex<Instant>,
    external_addresses: Mutex<Option<(Instant, ExternalBrokerAddressMap)>>,
}

impl TopicRouteCache {
    /// Creates an empty cache that reaches `name_servers` through the connections of `client`.
    pub fn new(client: RemotingClient, name_servers: &str) -> Self {
        Self {
            client,
            namesrv_addresses: Mutex::new(name_servers.to_owned()),
            by_topic: Mutex::default(),
            stale_before: Mutex::new(Instant::now()),
            external_addresses: Mutex::default(),
        }
    }

    /// Returns an admin client that uses the same name servers as this cache. Use it for requests
    /// other than route lookups.
    pub fn admin(&self) -> AdminClient {
        AdminClient::new(self.client.clone(), self.namesrv_addresses.lock().clone())
            .with_timeout(TIMEOUT)
    }

    /// Switches to other name servers, and marks the cached routes as stale.
    pub fn set_name_servers(&self, name_servers: &str) {
        name_servers.clone_into(&mut self.namesrv_addresses.lock());
        self.invalidate();
    }

    /// Marks the cached routes as stale, for example because this broker's group has a new master
    /// or has lost its master. The name servers need time to learn of such a change, so routes that
    /// are fetched within the next `REGISTRATION_TIME` also count as stale.
    pub fn invalidate(&self) {
        *self.stale_before.lock() = Instant::now() + REGISTRATION_TIME;
    }

    /// Returns the brokers and queues of a topic, or `None` if the topic does not exist. If no name
    /// server responds, the last known route is returned.
    pub async fn topic_route(&self, topic: &str) -> Option<Arc<TopicRouteData>> {
        Some(self.grpc_route(topic).await?.0)
    }

    /// Like [`Self::topic_route`], but also returns the brokers' gRPC ports. Apache's name servers
    /// do not report gRPC ports.
    pub async fn grpc_route(
        &self,
        topic: &str,
    ) -> Option<(Arc<TopicRouteData>, GrpcPortsByBrokerAddress)> {
        self.recent_route(topic, ROUTE_TTL).await
    }

    /// Returns the route of a topic and its brokers' gRPC ports, or `None` if the topic does not
    /// exist.
    ///
    /// A cached route is used unless it is older than `max_age`, or was fetched before the time
    /// `self.stale_before`, which [`Self::invalidate`] sets. Otherwise the name servers are asked.
    /// If none of them responds, the cached route is returned regardless of its age.
    pub async fn recent_route(
        &self,
        topic: &str,
        max_age: Duration,
    ) -> Option<(Arc<TopicRouteData>, GrpcPortsByBrokerAddress)> {
        let cached = self.by_topic.lock().get(topic).cloned();
        if let Some((fetched_at, route)) = &cached
            && fetched_at.elapsed() < max_age
            && *fetched_at >= *self.stale_before.lock()
        {
            return Some(route.clone());
        }

        match self.fetch(topic).await {
            Ok(Some(route)) => {
                let mut routes = self.by_topic.lock();
                // A full cache is simply emptied. The routes that are in use will be fetched again.
                if routes.len() >= MAX_ROUTES {
                    routes.clear();
                }
                routes.insert(topic.into(), (Instant::now(), route.clone()));
                Some(route)
            }
            Ok(None) => {
                self.by_topic.lock().remove(topic);
                None
            }
            Err(error) => {
                tracing::debug!(topic, %error, "no name server returned the route");
                cached.map(|(_, route)| route)
            }
        }
    }

    /// Fetches a route from the name servers. Returns `None` if the topic does not exist.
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

        // The response's ext fields map broker addresses to gRPC ports.
        let ports = response
            .ext_fields
            .iter()
            .filter_map(|(address, port)| Some((address.clone(), port.parse().ok()?)));
        Ok(Some((Arc::new(route), Arc::new(ports.collect()))))
    }

    /// Returns the external broker addresses. Clients outside the brokers' network use them instead
    /// of the addresses in routes. If no name server responds, the last known addresses are
    /// returned.
    pub async fn external_addresses(&self) -> ExternalBrokerAddressMap {
        let cached = self.external_addresses.lock().clone();
        if let Some((fetched_at, addresses)) = &cached
            && fetched_at.elapsed() < ROUTE_TTL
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
                tracing::debug!(%error, "no name server returned the addresses for external clients");
                cached.map(|(_, addresses)| addresses).unwrap_or_default()
            }
        }
    }
}
