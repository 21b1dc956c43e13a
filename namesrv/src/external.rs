//! Responses for clients that cannot reach the brokers' own addresses, for example from outside of
//! a Kubernetes cluster. They use a second port, and get other addresses of the same brokers.
//! Brokers without such an address are left out.

use std::collections::BTreeMap;

use protocol::body::{ClusterInfo, TopicRouteData};
use protocol::request_code as request;

use crate::kv_config::KvNamespace;

/// The requests that the second port serves. Whoever is outside changes nothing here.
pub(crate) const SERVED: [i32; 5] = [
    request::GET_ROUTEINFO_BY_TOPIC,
    request::GET_BROKER_CLUSTER_INFO,
    request::GET_ALL_TOPIC_LIST_FROM_NAMESERVER,
    request::GET_TOPICS_BY_CLUSTER,
    request::GET_KV_CONFIG,
];

/// Replaces the addresses of one group. Returns whether any broker is left.
fn replace(addresses: &mut BTreeMap<i64, String>, table: &KvNamespace) -> bool {
    let known = std::mem::take(addresses).into_iter();
    *addresses = known
        .filter_map(|(id, address)| Some((id, table.get(&address)?.clone())))
        .collect();
    !addresses.is_empty()
}

/// Replaces the addresses in a route. Queues of a broker that cannot be reached would only cause
/// failed sends.
pub(crate) fn route(route: &mut TopicRouteData, table: &KvNamespace) {
    route
        .broker_datas
        .retain_mut(|broker| replace(&mut broker.broker_addrs, table));
    let brokers = &route.broker_datas;
    route
        .queue_datas
        .retain(|queue| brokers.iter().any(|b| b.broker_name == queue.broker_name));
    route.filter_server_table.clear();
}

/// Replaces the addresses in the list of all brokers.
pub(crate) fn cluster_info(info: &mut ClusterInfo, table: &KvNamespace) {
    info.broker_addr_table
        .retain(|_, broker| replace(&mut broker.broker_addrs, table));
    let brokers = &info.broker_addr_table;
    for names in info.cluster_addr_table.values_mut() {
        names.retain(|name| brokers.contains_key(name));
    }
}
