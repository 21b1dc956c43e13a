//! Responses for clients that cannot reach the brokers' own addresses, for example from outside of
//! a Kubernetes cluster. They use the port of a listener, and get other addresses of the same brokers.
//! Brokers without such an address are left out.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use protocol::body::{ClusterInfo, TopicRouteData};
use protocol::request_code as request;

/// The address by which a client with this IP address reaches the only broker; `None` if that is
/// the registered one.
pub type BrokerAddressByClientIpFn = Arc<dyn Fn(IpAddr) -> Option<String> + Send + Sync>;

/// The address that a client is told for a registered one; `None` leaves the broker out.
pub(crate) type ExternalBrokerAddressMapper = Box<dyn Fn(&str) -> Option<String>>;

/// Whom a port of the name server is for.
#[derive(Clone)]
pub(crate) enum NamesrvListenerAudience {
    /// Brokers, and clients that reach their registered addresses.
    Internal,
    /// Clients of the listener with this name. They are told its addresses in
    /// `EXTERNAL_ADDRESSES`, and change nothing.
    External(String),
    /// Clients that may reach the only broker through a port mapping.
    Published(BrokerAddressByClientIpFn),
}

/// The requests that the port of a listener serves. Whoever is outside changes nothing here.
pub(crate) const SERVED: [i32; 5] = [
    request::GET_ROUTEINFO_BY_TOPIC,
    request::GET_BROKER_CLUSTER_INFO,
    request::GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
    request::GET_TOPICS_BY_CLUSTER,
    request::GET_KV_CONFIG,
];

/// Replaces the addresses of one group. Returns whether any broker is left.
fn replace(addresses: &mut BTreeMap<i64, String>, mapping: &ExternalBrokerAddressMapper) -> bool {
    let known = std::mem::take(addresses).into_iter();
    *addresses = known
        .filter_map(|(id, address)| Some((id, mapping(&address)?)))
        .collect();
    !addresses.is_empty()
}

/// Replaces the addresses in a route. Queues of a broker that cannot be reached would only cause
/// failed sends.
pub(crate) fn route(route: &mut TopicRouteData, mapping: &ExternalBrokerAddressMapper) {
    route
        .broker_datas
        .retain_mut(|broker| replace(&mut broker.broker_addrs, mapping));
    let brokers = &route.broker_datas;
    route
        .queue_datas
        .retain(|queue| brokers.iter().any(|b| b.broker_name == queue.broker_name));
    route.filter_server_table.clear();
}

/// Replaces the addresses in the list of all brokers.
pub(crate) fn cluster_info(info: &mut ClusterInfo, mapping: &ExternalBrokerAddressMapper) {
    info.broker_addr_table
        .retain(|_, broker| replace(&mut broker.broker_addrs, mapping));
    let brokers = &info.broker_addr_table;
    for names in info.cluster_addr_table.values_mut() {
        names.retain(|name| brokers.contains_key(name));
    }
}
