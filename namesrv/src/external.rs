//! Responses for clients that cannot reach the brokers' registered addresses, for example from
//! outside a Kubernetes cluster. Such clients connect to an external listener's port, and get other
//! addresses for the same brokers. Brokers without such an address are omitted.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use protocol::body::{ClusterInfo, TopicRouteData};
use protocol::request_code as request;

/// In a single-broker cluster, a function that maps a client's IP address to the broker address
/// that this client must use. The function returns `None` if the client can use the broker's
/// registered address.
pub type PublishedAddressFn = Arc<dyn Fn(IpAddr) -> Option<String> + Send + Sync>;

/// Maps a broker's registered address to the address that a client gets. `None` omits the broker.
pub(crate) type AddressMapper = Box<dyn Fn(&str) -> Option<String>>;

/// The kind of clients that a port of the name server serves.
#[derive(Clone)]
pub(crate) enum ListenerAudience {
    /// Brokers, and clients that can reach the brokers at the brokers' registered addresses.
    Internal,
    /// Clients of the external listener with this name. They get that listener's addresses from
    /// `EXTERNAL_ADDRESSES`, and cannot change anything.
    External(String),
    /// Clients of a single-broker cluster, which may have to reach the broker through a port
    /// mapping.
    Published(PublishedAddressFn),
}

/// The requests that an external listener serves. All of them are read-only.
pub(crate) const SERVED: [i32; 5] = [
    request::GET_ROUTEINFO_BY_TOPIC,
    request::GET_BROKER_CLUSTER_INFO,
    request::GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
    request::GET_TOPICS_BY_CLUSTER,
    request::GET_KV_CONFIG,
];

/// Replaces each broker address of one group by the address that `mapping` gives, and drops the
/// brokers that have none. Returns whether any broker is left.
fn replace(addresses: &mut BTreeMap<i64, String>, mapping: &AddressMapper) -> bool {
    *addresses = std::mem::take(addresses)
        .into_iter()
        .filter_map(|(id, address)| Some((id, mapping(&address)?)))
        .collect();
    !addresses.is_empty()
}

/// Replaces the addresses in a route. It also removes the queues of unreachable brokers, because
/// sending to them would fail.
pub(crate) fn route(route: &mut TopicRouteData, mapping: &AddressMapper) {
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
pub(crate) fn cluster_info(info: &mut ClusterInfo, mapping: &AddressMapper) {
    info.broker_addr_table
        .retain(|_, broker| replace(&mut broker.broker_addrs, mapping));
    let brokers = &info.broker_addr_table;
    for names in info.cluster_addr_table.values_mut() {
        names.retain(|name| brokers.contains_key(name));
    }
}
