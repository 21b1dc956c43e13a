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

/// How clients reach the brokers.
#[derive(Debug)]
pub(super) struct BrokerGrpcEndpointResolver {
    /// If the name servers do not know the gRPC port of a broker, it is taken to be so far above
    /// its main port.
    pub(super) grpc_port_offset: i32,
    /// Clients cannot reach these addresses. The name servers know others, for the listener with
    /// this name.
    pub(super) listener: Option<String>,
}

/// The queues of a topic on all masters, in an order that does not change. With `lists_members`,
/// those of this broker's group have the addresses of all its members if it elects its master.
/// `asked` is where the client says that it connects to.
pub(super) async fn queues(
    broker: &BrokerState,
    endpoint_mapping: &BrokerGrpcEndpointResolver,
    topic: &str,
    lists_members: bool,
    asked: Option<Endpoints>,
) -> Result<Vec<MessageQueue>, Status> {
    let known = broker.metadata.topics.get(topic);
    let route = broker.routes.grpc_route(topic).await;
    let (route, ports) = match (route, &known) {
        (Some(route), _) => route,
        (None, Some(known)) => (Arc::new(own_route(broker, known)), Arc::default()),
        (None, None) => return Err(super::topic_not_found(topic)),
    };
    // Only the brokers that have the topic know its type, and check it.
    let attribute = match &known {
        Some(known) if broker.node.config().enable_topic_message_type_check => {
            let attributes = &known.config.attributes;
            attributes.get("message.type").map(String::as_str)
        }
        _ => Some("MIXED"),
    };
    let outside = match &endpoint_mapping.listener {
        Some(listener) => Some((listener, broker.routes.external_addresses().await)),
        None => None,
    };
    let config = broker.node.config();
    let own = broker.node.address();
    // With several addresses or brokers, nobody knows which address leads to which broker.
    let asked = asked.filter(|asked| {
        config.use_endpoint_port_from_request
            && asked.addresses.len() == 1
            && route.broker_datas.len() == 1
    });
    let reached = |address: &str| {
        let port = if address != own {
            ports.get(address).copied()
        } else if asked.is_some() {
            return asked.clone();
        } else {
            Some(config.grpc_server_port)
        };
        let inside = grpc_address(address, port, endpoint_mapping.grpc_port_offset)?;
        match &outside {
            Some((listener, all)) => endpoints(all.get(&external_address_key(listener, &inside))?),
            None => endpoints(&inside),
        }
    };
    let is_elected = broker.node.elects_master();
    let queues = of_route(
        &route,
        topic,
        (lists_members && is_elected).then(|| broker.node.name()),
        reached,
        messages::accepted_message_types(attribute),
    );
    if queues.is_empty() && outside.is_some() {
        Err(Status::new(
            code::INTERNAL_SERVER_ERROR,
            format!("no broker of the topic {topic} has an address for external clients yet"),
        ))
    } else {
        Ok(queues)
    }
}

/// Without name servers there is only this broker.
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

/// `reached` finds the endpoints of the broker with this remoting address. Brokers that clients
/// cannot reach are left out. Every member of the group `forwarding` serves clients.
fn of_route(
    route: &TopicRouteData,
    topic: &str,
    forwarding: Option<&str>,
    reached: impl Fn(&str) -> Option<Endpoints>,
    types: &[i32],
) -> Vec<MessageQueue> {
    let mut all: Vec<&QueueData> = route.queue_datas.iter().collect();
    all.sort_by(|a, b| a.broker_name.cmp(&b.broker_name));
    let mut queues = Vec::new();
    for data in all {
        let brokers = &mut route.broker_datas.iter();
        let group = brokers.find(|broker| broker.broker_name == data.broker_name);
        let members = group.into_iter().flat_map(|group| &group.broker_addrs);
        let mut serving = members
            .filter(|(id, _)| **id == 0 || forwarding == Some(&data.broker_name))
            .filter_map(|(_, address)| reached(address));
        let Some(mut endpoints) = serving.next() else {
            continue;
        };
        // Clients refuse a list of host names.
        let kind = endpoints.scheme;
        let others = serving.filter(|other| other.scheme == kind && kind != scheme::DOMAIN_NAME);
        endpoints
            .addresses
            .extend(others.flat_map(|other| other.addresses));
        let count = |is_allowed: bool, count: i32| if is_allowed { count } else { 0 };
        let read = count(perm::is_readable(data.perm), data.read_queue_nums);
        let write = count(perm::is_writable(data.perm), data.write_queue_nums);
        queues.extend((0..read.max(write)).map(|id| MessageQueue {
            topic: Some(Resource::named(topic)),
            id,
            permission: match (id < read, id < write) {
                (true, true) => permission::READ_WRITE,
                (true, false) => permission::READ,
                (false, true) => permission::WRITE,
                (false, false) => permission::NONE,
            },
            broker: Some(Broker {
                name: data.broker_name.clone(),
                id: 0,
                endpoints: Some(endpoints.clone()),
            }),
            accept_message_types: types.to_vec(),
        }));
    }
    queues
}

/// The gRPC address of a broker with this remoting address. `known` is its gRPC port.
fn grpc_address(address: &str, known: Option<u16>, distance: i32) -> Option<String> {
    let (host, port) = address.rsplit_once(':')?;
    let guessed = || port.parse::<i32>().ok()?.checked_add(distance);
    let port = known.map(i32::from).or_else(guessed)?;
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

/// What the members of a group read from: any queue of each broker, or in an ordered group every
/// single queue.
pub(super) fn assigned(queues: Vec<MessageQueue>, is_ordered: bool) -> Vec<MessageQueue> {
    let is_readable = |queue: &MessageQueue| {
        [permission::READ, permission::READ_WRITE].contains(&queue.permission)
    };
    let mut assigned: Vec<MessageQueue> = queues.into_iter().filter(is_readable).collect();
    if !is_ordered {
        assigned.dedup_by(|a, b| a.broker == b.broker);
        for queue in &mut assigned {
            queue.id = -1;
        }
    }
    assigned
}

/// An assigned queue for a client of this language. Node's, which calls itself `HTTP`, keeps the
/// first address of a queue until its id or broker name changes, and would never follow a new
/// master. So its names contain the address.
pub(super) fn named_for(language: &str, mut queue: MessageQueue) -> MessageQueue {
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
        let queues = of_route(&route, "T", None, reached, &[1]);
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
        let shared: Vec<String> = assigned(queues.clone(), false).iter().map(place).collect();
        assert_eq!(shared, ["10.0.0.1:8081 -1 2", "host:8091 -1 4"]);
        assert_eq!(assigned(queues, true).len(), 3);

        let hosts = |group: &str| {
            let mut queues = of_route(&route, "T", Some(group), reached, &[1]).into_iter();
            let queue = queues.find(|queue| queue.broker.as_ref().unwrap().name == group);
            let addresses = queue.unwrap().broker.unwrap().endpoints.unwrap().addresses;
            Vec::from_iter(addresses.into_iter().map(|address| address.host))
        };
        assert_eq!(hosts("a"), ["10.0.0.1", "10.0.0.2"]);
        assert_eq!(hosts("c"), ["10.0.0.3"], "during an election");
    }
}
