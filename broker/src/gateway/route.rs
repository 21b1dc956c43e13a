//! The queues of a topic, and where gRPC clients reach their brokers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::metadata::topic::{Topic, perm};
use grpc::code;
use grpc::message::{
    Address, Broker, Endpoints, MessageQueue, Resource, Status, permission, scheme,
};
use protocol::body::{BrokerData, QueueData, TopicRouteData};
use protocol::constants::external_address_key;

use super::messages;

use super::retry_policy::is_node;

/// The longest host name that DNS allows. A route repeats its host for each queue.
const MAX_HOST_BYTES: usize = 255;

/// The settings that determine at which gRPC addresses clients reach the brokers.
#[derive(Debug)]
pub(super) struct EndpointResolver {
    /// The offset that is added to a broker's remoting port to get its gRPC port, if the name
    /// servers do not know that port.
    pub(super) grpc_port_offset: i32,
    /// The name of the external listener, if clients connect through one. These clients cannot
    /// reach the brokers' internal addresses. Instead, they get each broker's address on this
    /// listener, as known to the name servers.
    pub(super) listener: Option<String>,
}

/// An external listener, and the brokers' external addresses as known to the name servers.
struct ExternalListenerAddresses<'a> {
    name: &'a str,
    /// The external addresses, by [`external_address_key`].
    addresses: Arc<BTreeMap<String, String>>,
}

/// Maps the remoting addresses of brokers to the gRPC endpoints at which one client can reach them.
struct ClientEndpoints<'a> {
    /// The remoting address of this broker.
    own_address: &'a str,
    own_grpc_port: u16,
    /// The gRPC ports that the name servers know, by remoting address.
    grpc_ports: &'a BTreeMap<String, u16>,
    grpc_port_offset: i32,
    /// The external listener through which the client connects, if any.
    external_listener: Option<ExternalListenerAddresses<'a>>,
    /// The endpoints from the client's request, if this broker is to be listed under them.
    echoed_endpoints: Option<Endpoints>,
}

impl ClientEndpoints<'_> {
    /// Returns the endpoints of the broker with the remoting address `address`, or `None` if they
    /// cannot be determined.
    fn of_broker(&self, address: &str) -> Option<Endpoints> {
        let is_this_broker = address == self.own_address;
        if is_this_broker && let Some(echoed) = &self.echoed_endpoints {
            return Some(echoed.clone());
        }

        let grpc_port = if is_this_broker {
            Some(self.own_grpc_port)
        } else {
            self.grpc_ports.get(address).copied()
        };
        let internal_address = grpc_address(address, grpc_port, self.grpc_port_offset)?;

        match &self.external_listener {
            Some(listener) => {
                let key = external_address_key(listener.name, &internal_address);
                endpoints(listener.addresses.get(&key)?)
            }
            None => endpoints(&internal_address),
        }
    }
}

/// The queues of a topic on all masters, in a stable order.
///
/// Normally each queue has only the address of its master. But if this broker's group elects its
/// master, clients may call any member, because the members forward calls to the master. If
/// `lists_all_member_addresses` is set, the queues of such a group therefore have the addresses of
/// all members.
///
/// `requested_endpoints` are the endpoints that the client says it has used to reach this broker.
pub(super) async fn queues(
    broker: &BrokerState,
    resolver: &EndpointResolver,
    topic: &str,
    lists_all_member_addresses: bool,
    requested_endpoints: Option<Endpoints>,
) -> Result<Vec<MessageQueue>, Status> {
    // Prefer the route from the name servers. Without one, list only this broker.
    let local_topic = broker.metadata.topics.get(topic);
    let registered_route = broker.routes.grpc_route(topic).await;
    let (route, grpc_ports) = match (registered_route, &local_topic) {
        (Some(route_and_ports), _) => route_and_ports,
        (None, Some(local_topic)) => (Arc::new(own_route(broker, local_topic)), Arc::default()),
        (None, None) => return Err(super::topic_not_found(topic)),
    };

    let type_attribute = advertised_type_attribute(broker, local_topic.as_deref());

    // A client on an external listener needs the external addresses of the brokers.
    let external_listener = match &resolver.listener {
        Some(name) => Some(ExternalListenerAddresses {
            name,
            addresses: broker.routes.external_addresses().await,
        }),
        None => None,
    };
    let config = broker.node.config();
    let own_address = broker.node.address();

    // With `useEndpointPortFromRequest`, the response *echoes* the request: it lists this broker
    // under the endpoint that the client has used. That requires a request with a single address
    // and a route with a single broker group. Otherwise it is unknown which address leads to which
    // broker.
    let echoed_endpoints = requested_endpoints.filter(|requested_endpoints| {
        config.use_endpoint_port_from_request
            && matches!(
                requested_endpoints.addresses.as_slice(),
                [address] if address.host.len() <= MAX_HOST_BYTES
            )
            && route.broker_datas.len() == 1
    });

    let client_endpoints = ClientEndpoints {
        own_address: &own_address,
        own_grpc_port: config.grpc_server_port,
        grpc_ports: &grpc_ports,
        grpc_port_offset: resolver.grpc_port_offset,
        external_listener,
        echoed_endpoints,
    };

    // `forwarding_group` names the group whose queues get the addresses of all members, if any.
    let elects_master = broker.node.elects_master();
    let forwarding_group =
        (lists_all_member_addresses && elects_master).then(|| broker.node.name());
    let message_types = messages::accepted_message_types(type_attribute);
    let queues = queues_of_route(
        &route,
        topic,
        forwarding_group,
        |address| client_endpoints.of_broker(address),
        message_types,
    );
    if queues.is_empty() && resolver.listener.is_some() {
        return Err(Status::new(
            code::INTERNAL_SERVER_ERROR,
            format!("no broker of the topic {topic} has an address for external clients yet"),
        ));
    }
    Ok(queues)
}

/// Returns the value of the attribute `message.type` to advertise for a topic.
///
/// This broker knows a topic's message type only if the topic exists on this broker. If the type is
/// unknown or type checks are off, all types are advertised. The broker that receives a message
/// still checks the message's type itself.
fn advertised_type_attribute<'a>(
    broker: &BrokerState,
    local_topic: Option<&'a Topic>,
) -> Option<&'a str> {
    match local_topic {
        Some(topic) if broker.node.config().enable_topic_message_type_check => topic
            .config
            .attributes
            .get("message.type")
            .map(String::as_str),
        _ => Some("MIXED"),
    }
}

/// A route that lists only this broker. It is used when no name server provides a route.
fn own_route(broker: &BrokerState, topic: &Topic) -> TopicRouteData {
    let name = broker.node.name().to_owned();
    TopicRouteData {
        broker_datas: vec![BrokerData {
            broker_addrs: BTreeMap::from([(0, broker.node.address())]),
            broker_name: name.clone(),
            ..BrokerData::default()
        }],
        queue_datas: vec![QueueData {
            broker_name: name,
            perm: topic.config.perm,
            read_queue_nums: topic.config.read_queue_nums,
            topic_sys_flag: 0,
            write_queue_nums: topic.config.write_queue_nums,
        }],
        ..TopicRouteData::default()
    }
}

/// Converts a remoting route to gRPC queues.
///
/// `resolve` returns the endpoints of the broker with the given remoting address; brokers without
/// endpoints are left out. Only masters are listed, except in `forwarding_group`, where every
/// member serves clients.
fn queues_of_route(
    route: &TopicRouteData,
    topic: &str,
    forwarding_group: Option<&str>,
    resolve: impl Fn(&str) -> Option<Endpoints>,
    message_types: &[i32],
) -> Vec<MessageQueue> {
    let mut queue_datas: Vec<&QueueData> = route.queue_datas.iter().collect();
    queue_datas.sort_by(|a, b| a.broker_name.cmp(&b.broker_name));

    let mut queues = Vec::new();
    for queue_data in queue_datas {
        let lists_all_member_addresses = forwarding_group == Some(queue_data.broker_name.as_str());
        let Some(endpoints) = group_endpoints(
            route,
            &queue_data.broker_name,
            lists_all_member_addresses,
            &resolve,
        ) else {
            continue;
        };

        // As in the remoting protocol, a queue is readable if its id is below `readable_count`, and
        // writable if its id is below `writable_count`.
        let count_if = |is_allowed: bool, count: i32| if is_allowed { count } else { 0 };
        let readable_count = count_if(
            perm::is_readable(queue_data.perm),
            queue_data.read_queue_nums,
        );
        let writable_count = count_if(
            perm::is_writable(queue_data.perm),
            queue_data.write_queue_nums,
        );
        queues.extend(
            (0..readable_count.max(writable_count)).map(|id| MessageQueue {
                topic: Some(Resource::named(topic)),
                id,
                permission: match (id < readable_count, id < writable_count) {
                    (true, true) => permission::READ_WRITE,
                    (true, false) => permission::READ,
                    (false, true) => permission::WRITE,
                    (false, false) => permission::NONE,
                },
                broker: Some(Broker {
                    name: queue_data.broker_name.clone(),
                    id: 0,
                    endpoints: Some(endpoints.clone()),
                }),
                accept_message_types: message_types.to_vec(),
            }),
        );
    }
    queues
}

/// Returns the endpoint of a broker group's master. If `lists_all_member_addresses` is set, the
/// endpoints of the group's other members follow. Returns `None` if clients can reach none of these
/// brokers.
fn group_endpoints(
    route: &TopicRouteData,
    broker_name: &str,
    lists_all_member_addresses: bool,
    resolve: impl Fn(&str) -> Option<Endpoints>,
) -> Option<Endpoints> {
    let group = route
        .broker_datas
        .iter()
        .find(|group| group.broker_name == broker_name)?;
    let mut reachable = group
        .broker_addrs
        .iter()
        .filter(|(id, _)| **id == 0 || lists_all_member_addresses)
        .filter_map(|(_, address)| resolve(address));
    let mut endpoints = reachable.next()?;

    // `Endpoints` has one scheme for all its addresses, and clients reject a list of several host
    // names. So add only IP addresses of the same kind as the first one.
    let kind = endpoints.scheme;
    let others = reachable.filter(|other| other.scheme == kind && kind != scheme::DOMAIN_NAME);
    endpoints
        .addresses
        .extend(others.flat_map(|other| other.addresses));
    Some(endpoints)
}

/// The gRPC address of the broker with this remoting address. Without a known `grpc_port`, the port
/// is the remoting port plus `port_offset`.
fn grpc_address(address: &str, grpc_port: Option<u16>, port_offset: i32) -> Option<String> {
    let (host, port) = address.rsplit_once(':')?;
    let guess_port = || port.parse::<i32>().ok()?.checked_add(port_offset);
    let port = grpc_port.map(i32::from).or_else(guess_port)?;
    Some(format!("{host}:{port}"))
}

fn endpoints(address: &str) -> Option<Endpoints> {
    let (host, port) = address.rsplit_once(':')?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    Some(Endpoints {
        scheme: match host.parse() {
            Ok(IpAddr::V4(_)) => scheme::IPV4,
            Ok(IpAddr::V6(_)) => scheme::IPV6,
            Err(_) => scheme::DOMAIN_NAME,
        },
        addresses: vec![Address {
            host: host.to_owned(),
            port: port.parse().ok()?,
        }],
    })
}

/// Keeps the queues that consumers may read.
pub(super) fn readable(mut queues: Vec<MessageQueue>) -> Vec<MessageQueue> {
    queues.retain(|queue| [permission::READ, permission::READ_WRITE].contains(&queue.permission));
    queues
}

/// Replaces the queues of each broker by one entry with the id -1, which means any queue.
pub(super) fn one_entry_per_broker(mut queues: Vec<MessageQueue>) -> Vec<MessageQueue> {
    queues.dedup_by(|a, b| a.broker == b.broker);
    for queue in &mut queues {
        queue.id = -1;
    }
    queues
}

/// Adapts the broker name of an assigned queue to the client's language.
///
/// The Node.js client keeps using the first address that it got for a queue, until the queue id or
/// the broker name changes. It would therefore never switch to a new master. For this client, the
/// address is appended to the broker name, so that the name changes whenever the address does.
pub(super) fn with_broker_name_for(language: &str, mut queue: MessageQueue) -> MessageQueue {
    if is_node(language)
        && let Some(broker) = &mut queue.broker
        && let Some(address) = broker.endpoints.as_ref().and_then(|e| e.addresses.first())
    {
        broker.name = format!("{}@{}:{}", broker.name, address.host, address.port);
    }
    queue
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_find_the_masters_and_their_queues() {
        let addresses = |entries: &[(i64, &str)]| {
            entries
                .iter()
                .map(|(id, text)| (*id, (*text).to_owned()))
                .collect::<BTreeMap<_, _>>()
        };
        let broker = |name: &str, entries: &[(i64, &str)]| BrokerData {
            broker_addrs: addresses(entries),
            broker_name: name.to_owned(),
            ..BrokerData::default()
        };
        let data = |name: &str, read, write, perm| QueueData {
            broker_name: name.to_owned(),
            perm,
            read_queue_nums: read,
            topic_sys_flag: 0,
            write_queue_nums: write,
        };
        let route = TopicRouteData {
            broker_datas: vec![
                broker("c", &[(1, "10.0.0.3:10911")]),
                broker("b", &[(0, "host:10921")]),
                broker("a", &[(0, "10.0.0.1:10911"), (1, "10.0.0.2:10911")]),
            ],
            queue_datas: vec![data("b", 1, 2, 6), data("c", 1, 1, 6), data("a", 2, 1, 4)],
            ..TopicRouteData::default()
        };
        let reached = |address: &str| endpoints(&grpc_address(address, None, -2_830)?);
        let queues = queues_of_route(&route, "T", None, reached, &[1]);
        let place = |queue: &MessageQueue| {
            let endpoints = queue.broker.as_ref().unwrap().endpoints.as_ref().unwrap();
            let address = &endpoints.addresses[0];
            let id = queue.id;
            let permission = queue.permission;
            format!("{}:{} {id} {permission}", address.host, address.port)
        };
        let all: Vec<String> = queues.iter().map(place).collect();
        let expected = [
            "10.0.0.1:8081 0 2",
            "10.0.0.1:8081 1 2",
            "host:8091 0 4",
            "host:8091 1 3",
        ];
        assert_eq!(all, expected);
        let shared: Vec<String> = one_entry_per_broker(readable(queues.clone()))
            .iter()
            .map(place)
            .collect();
        assert_eq!(shared, ["10.0.0.1:8081 -1 2", "host:8091 -1 4"]);
        assert_eq!(readable(queues).len(), 3);

        let hosts = |group: &str| {
            let mut queues = queues_of_route(&route, "T", Some(group), reached, &[1]).into_iter();
            let queue = queues.find(|queue| queue.broker.as_ref().unwrap().name == group);
            let addresses = queue.unwrap().broker.unwrap().endpoints.unwrap().addresses;
            Vec::from_iter(addresses.into_iter().map(|address| address.host))
        };
        assert_eq!(hosts("a"), ["10.0.0.1", "10.0.0.2"]);
        assert_eq!(hosts("c"), ["10.0.0.3"], "during an election");
    }
}
