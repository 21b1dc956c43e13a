//! What listeners add to a cluster: ports of the containers, a key of the servers, and Services.

use ::config::listeners::{ExternalListener, ExternalListeners};
use ::config::properties::environment_name;
use k8s_openapi::api::core::v1::{
    ContainerPort, EnvVar, PodSpec, Service, ServicePort, ServiceSpec,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt as _;

use super::{
    BROKER_GRPC_PORT, BROKER_PORT, BROKER_VIP_PORT, ClusterComponent, LABEL_LISTENER,
    LABEL_LISTENER_TYPE, NAME_SERVER_PORT, broker_service, grpc_bootstrap_service,
    name_server_service, names,
};
use crate::api::{
    HOST_PLACEHOLDER, ListenerSpec, ListenerType, MAX_LISTENERS, SecurityEnforcementMode,
};
use crate::ports::{container_ports, numbered_ports};
use crate::validate::ValidatedClusterSpec;

const KEY: &str = "externalListeners";

/// The ends of the names of a listener's ports in a container.
const MAIN: &str = "main";
const FAST: &str = "fast";
const GRPC: &str = "grpc";

fn port_name(listener: &ListenerSpec, kind: &str) -> String {
    format!("{}-{kind}", listener.name)
}

/// The ports of all listeners in the container of a server.
pub(super) fn ports(
    cluster: &ValidatedClusterSpec,
    component: ClusterComponent,
) -> Vec<ContainerPort> {
    let mut all = Vec::new();
    for (position, listener) in (0..).zip(&cluster.listeners) {
        let own = container_ports(position);
        let ports = match component {
            ClusterComponent::NameServer => vec![(MAIN, own.main, NAME_SERVER_PORT)],
            ClusterComponent::Broker => vec![
                (MAIN, own.main, BROKER_PORT),
                (FAST, own.fast, BROKER_VIP_PORT),
                (GRPC, own.grpc, BROKER_GRPC_PORT),
            ],
            ClusterComponent::Console => Vec::new(),
        };
        all.extend(
            ports
                .into_iter()
                .map(|(kind, port, standard)| ContainerPort {
                    name: Some(port_name(listener, kind)),
                    container_port: port,
                    host_port: (listener.r#type == ListenerType::HostPort).then_some(standard),
                    protocol: Some("TCP".to_owned()),
                    ..ContainerPort::default()
                }),
        );
    }
    all
}

/// The ports that a NetworkPolicy admits. Until its restart, a pod has a listener at its former
/// position, so all positions count.
pub(super) fn admitted_ports(cluster: &ValidatedClusterSpec) -> impl Iterator<Item = i32> {
    let count = if cluster.listeners.is_empty() {
        0
    } else {
        MAX_LISTENERS
    };
    let all = (0..).take(count).map(container_ports);
    all.flat_map(|own| [own.fast, own.grpc, own.main])
}

/// The key `externalListeners` of a server, if the cluster has any. It must match the ports of the
/// pod, so it is not in the file, which a container reads again when it restarts.
pub(super) fn environment(
    cluster: &ValidatedClusterSpec,
    component: ClusterComponent,
) -> Option<EnvVar> {
    let number = |port: i32| u16::try_from(port).unwrap_or_default();
    let entry = |(position, listener): (i32, &ListenerSpec)| ExternalListener {
        name: listener.name.clone(),
        port: number(container_ports(position).main),
        grpc_port: match component {
            ClusterComponent::Broker => number(container_ports(position).grpc),
            ClusterComponent::NameServer | ClusterComponent::Console => 0,
        },
        requires_tls: listener
            .tls
            .map(|tls| tls.mode == SecurityEnforcementMode::Enforcing),
    };
    let all = ExternalListeners((0..).zip(&cluster.listeners).map(entry).collect());
    (!all.0.is_empty() && component != ClusterComponent::Console).then(|| EnvVar {
        name: environment_name(KEY),
        value: Some(all.to_string()),
        value_from: None,
    })
}

/// The listeners that a pod was made with.
pub fn listeners_of(pod: &PodSpec) -> Vec<ExternalListener> {
    let name = environment_name(KEY);
    let mut variables = pod
        .containers
        .iter()
        .take(1)
        .flat_map(|own| own.env.iter().flatten());
    let value = variables.find(|env| env.name == name);
    let all = value.and_then(|env| ExternalListeners::parse(env.value.as_deref()?));
    all.unwrap_or_default().0
}

/// The Services of a listener. With HostPort none is needed.
pub(super) fn services(cluster: &ValidatedClusterSpec, listener: &ListenerSpec) -> Vec<Service> {
    let kind = match listener.r#type {
        ListenerType::NodePort => "NodePort",
        ListenerType::LoadBalancer => "LoadBalancer",
        ListenerType::ClusterIP => "ClusterIP",
        ListenerType::HostPort => return Vec::new(),
    };
    // A pod without a port of this name is no endpoint. So no client reaches a pod that does not
    // have the listener yet, or reaches another listener at the same number.
    let port = |name: &str, port: i32, target: &str, node_port: Option<i32>| ServicePort {
        name: Some(name.to_owned()),
        port,
        protocol: Some("TCP".to_owned()),
        target_port: Some(IntOrString::String(port_name(listener, target))),
        node_port: node_port.filter(|_| listener.r#type == ListenerType::NodePort),
        ..ServicePort::default()
    };
    let derive = |own: Service, is_name_server: bool, ports: Vec<ServicePort>| {
        let host = listener.host_of(&own.name_any(), is_name_server);
        derive_service(own, kind, listener, host.as_deref(), ports)
    };
    let entry = port("remoting", NAME_SERVER_PORT, MAIN, listener.first_port);
    let mut services = vec![derive(name_server_service(cluster), true, vec![entry])];
    if let Some(number) = listener.grpc_bootstrap_port {
        let open = vec![port("grpc", number, GRPC, Some(number))];
        services.push(derive(grpc_bootstrap_service(cluster), false, open));
    }
    for group in cluster.broker.group_numbers() {
        for ordinal in 0..cluster.broker.replicas(group) {
            let chosen = numbered_ports(listener, group, ordinal);
            if chosen.is_none() && listener.first_port.is_some() {
                continue;
            }
            let open = vec![
                port("remoting", BROKER_PORT, MAIN, chosen.map(|p| p.main)),
                port("fast", BROKER_VIP_PORT, FAST, chosen.map(|p| p.fast)),
                port("grpc", BROKER_GRPC_PORT, GRPC, chosen.map(|p| p.grpc)),
            ];
            services.push(derive(broker_service(cluster, group, ordinal), false, open));
        }
    }
    services
}

/// A Service with the same pods and labels as this one.
fn derive_service(
    mut service: Service,
    kind: &str,
    listener: &ListenerSpec,
    host: Option<&str>,
    ports: Vec<ServicePort>,
) -> Service {
    let name = service.name_any();
    service.metadata.name = Some(names::listener_service(&name, &listener.name));
    service.labels_mut().extend([
        (LABEL_LISTENER.to_owned(), listener.name.clone()),
        (LABEL_LISTENER_TYPE.to_owned(), kind.to_owned()),
    ]);
    let of_broker = listener
        .broker(&name)
        .into_iter()
        .flat_map(|own| &own.annotations);
    for (key, value) in listener.annotations.iter().chain(of_broker) {
        if host.is_some() || !value.contains(HOST_PLACEHOLDER) {
            let value = value.replace(HOST_PLACEHOLDER, host.unwrap_or_default());
            service.annotations_mut().insert(key.clone(), value);
        }
    }
    let own = service.spec.take().unwrap_or_default();
    let balanced = listener.r#type == ListenerType::LoadBalancer;
    let ranges = listener.load_balancer_source_ranges.clone();
    service.spec = Some(ServiceSpec {
        type_: Some(kind.to_owned()),
        ports: Some(ports),
        load_balancer_class: listener.load_balancer_class.clone().filter(|_| balanced),
        load_balancer_source_ranges: Some(ranges).filter(|r| balanced && !r.is_empty()),
        external_traffic_policy: listener
            .external_traffic_policy
            .map(|p| p.as_str().to_owned()),
        ip_family_policy: listener.ip_family_policy.map(|p| p.as_str().to_owned()),
        ..own
    });
    service
}
