//! What listeners add to a cluster: container ports, the servers' key `externalListeners`, and
//! Services.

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

/// The suffixes of the names of a listener's container ports.
const MAIN: &str = "main";
const FAST: &str = "fast";
const GRPC: &str = "grpc";

fn port_name(listener: &ListenerSpec, kind: &str) -> String {
    format!("{}-{kind}", listener.name)
}

/// Returns the container ports of all listeners for a server. The port numbers follow from each
/// listener's position in `spec.listeners`.
pub(super) fn ports(
    cluster: &ValidatedClusterSpec,
    component: ClusterComponent,
) -> Vec<ContainerPort> {
    let mut ports = Vec::new();
    for (position, listener) in (0..).zip(&cluster.listeners) {
        // Each entry holds the suffix of the port's name, the container port, and the node's port
        // to use if the listener has the type HostPort.
        let numbers = container_ports(position);
        let entries = match component {
            ClusterComponent::NameServer => vec![(MAIN, numbers.main, NAME_SERVER_PORT)],
            ClusterComponent::Broker => vec![
                (MAIN, numbers.main, BROKER_PORT),
                (FAST, numbers.fast, BROKER_VIP_PORT),
                (GRPC, numbers.grpc, BROKER_GRPC_PORT),
            ],
            ClusterComponent::Console => Vec::new(),
        };

        for (kind, container_port, standard_port) in entries {
            ports.push(ContainerPort {
                name: Some(port_name(listener, kind)),
                container_port,
                host_port: (listener.r#type == ListenerType::HostPort).then_some(standard_port),
                protocol: Some("TCP".to_owned()),
                ..ContainerPort::default()
            });
        }
    }
    ports
}

/// Returns the listener ports that a NetworkPolicy must allow.
///
/// These are the ports of all positions that `spec.listeners` can have, not only of those in use.
/// If a listener moves in the list, a pod keeps serving it on the old ports until the pod restarts.
pub(super) fn admitted_ports(cluster: &ValidatedClusterSpec) -> impl Iterator<Item = i32> {
    let count = if cluster.listeners.is_empty() {
        0
    } else {
        MAX_LISTENERS
    };
    (0..)
        .take(count)
        .map(container_ports)
        .flat_map(|ports| [ports.fast, ports.grpc, ports.main])
}

/// Returns the environment variable for a server's key `externalListeners`, if the cluster has
/// listeners.
///
/// The key must match the ports of the pod, so it is part of the pod spec. In the configuration
/// file it could change under an existing pod, whose container would read it after a crash.
pub(super) fn environment(
    cluster: &ValidatedClusterSpec,
    component: ClusterComponent,
) -> Option<EnvVar> {
    let to_u16 = |port: i32| u16::try_from(port).unwrap_or_default();
    let entry = |(position, listener): (i32, &ListenerSpec)| ExternalListener {
        name: listener.name.clone(),
        port: to_u16(container_ports(position).main),
        grpc_port: match component {
            ClusterComponent::Broker => to_u16(container_ports(position).grpc),
            ClusterComponent::NameServer | ClusterComponent::Console => 0,
        },
        requires_tls: listener
            .tls
            .map(|tls| tls.mode == SecurityEnforcementMode::Enforcing),
    };

    let listeners = ExternalListeners((0..).zip(&cluster.listeners).map(entry).collect());
    (!listeners.0.is_empty() && component != ClusterComponent::Console).then(|| EnvVar {
        name: environment_name(KEY),
        value: Some(listeners.to_string()),
        value_from: None,
    })
}

/// Returns the listeners with which a pod was created.
pub fn listeners_of(pod: &PodSpec) -> Vec<ExternalListener> {
    let name = environment_name(KEY);
    let variable = pod
        .containers
        .iter()
        .take(1)
        .flat_map(|server| server.env.iter().flatten())
        .find(|env| env.name == name);
    let listeners = variable.and_then(|env| ExternalListeners::parse(env.value.as_deref()?));
    listeners.unwrap_or_default().0
}

/// Builds the Services of a listener: one for the name servers, one for gRPC bootstrap if the
/// listener has that port, and one for each broker. A HostPort listener needs none.
pub(super) fn services(cluster: &ValidatedClusterSpec, listener: &ListenerSpec) -> Vec<Service> {
    let service_type = match listener.r#type {
        ListenerType::NodePort => "NodePort",
        ListenerType::LoadBalancer => "LoadBalancer",
        ListenerType::ClusterIP => "ClusterIP",
        ListenerType::HostPort => return Vec::new(),
    };

    // The target ports are referred to by name, and Kubernetes sends no traffic to a pod that lacks
    // a port of that name. So a client never reaches a pod that does not have this listener yet,
    // even if that pod uses the same port number for another listener.
    let service_port = |name: &str, port: i32, target: &str, node_port: Option<i32>| ServicePort {
        name: Some(name.to_owned()),
        port,
        protocol: Some("TCP".to_owned()),
        target_port: Some(IntOrString::String(port_name(listener, target))),
        node_port: if listener.r#type == ListenerType::NodePort {
            node_port
        } else {
            None
        },
        ..ServicePort::default()
    };
    let listener_service = |internal: Service, is_name_server: bool, ports: Vec<ServicePort>| {
        let host = listener.host_of(&internal.name_any(), is_name_server);
        derive_service(internal, service_type, listener, host.as_deref(), ports)
    };

    let name_server_port = service_port("remoting", NAME_SERVER_PORT, MAIN, listener.first_port);
    let mut services = vec![listener_service(
        name_server_service(cluster),
        true,
        vec![name_server_port],
    )];

    if let Some(number) = listener.grpc_bootstrap_port {
        let service_ports = vec![service_port("grpc", number, GRPC, Some(number))];
        services.push(listener_service(
            grpc_bootstrap_service(cluster),
            false,
            service_ports,
        ));
    }

    for group in cluster.broker.group_numbers() {
        for ordinal in 0..cluster.broker.replicas(group) {
            let numbers = numbered_ports(listener, group, ordinal);
            // With `firstPort`, every broker has its own port numbers, except for a broker that is
            // being removed. That broker gets no Service.
            if numbers.is_none() && listener.first_port.is_some() {
                continue;
            }
            let service_ports = vec![
                service_port("remoting", BROKER_PORT, MAIN, numbers.map(|p| p.main)),
                service_port("fast", BROKER_VIP_PORT, FAST, numbers.map(|p| p.fast)),
                service_port("grpc", BROKER_GRPC_PORT, GRPC, numbers.map(|p| p.grpc)),
            ];
            services.push(listener_service(
                broker_service(cluster, group, ordinal),
                false,
                service_ports,
            ));
        }
    }

    services
}

/// Derives a listener's Service from an internal Service. The new Service selects the same pods and
/// keeps the labels. `host` is its advertised host, if the spec configures one.
fn derive_service(
    mut service: Service,
    service_type: &str,
    listener: &ListenerSpec,
    host: Option<&str>,
    ports: Vec<ServicePort>,
) -> Service {
    let name = service.name_any();
    service.metadata.name = Some(names::listener_service(&name, &listener.name));
    service.labels_mut().extend([
        (LABEL_LISTENER.to_owned(), listener.name.clone()),
        (LABEL_LISTENER_TYPE.to_owned(), service_type.to_owned()),
    ]);

    // The broker's own annotations come last, so that they override those of the listener.
    let broker_annotations = listener
        .broker(&name)
        .into_iter()
        .flat_map(|broker| &broker.annotations);
    for (key, value) in listener.annotations.iter().chain(broker_annotations) {
        // Skip an annotation that needs the host if there is none.
        if host.is_some() || !value.contains(HOST_PLACEHOLDER) {
            let value = value.replace(HOST_PLACEHOLDER, host.unwrap_or_default());
            service.annotations_mut().insert(key.clone(), value);
        }
    }

    let internal_spec = service.spec.take().unwrap_or_default();
    let (load_balancer_class, source_ranges) = if listener.r#type == ListenerType::LoadBalancer {
        (
            listener.load_balancer_class.clone(),
            listener.load_balancer_source_ranges.clone(),
        )
    } else {
        (None, Vec::new())
    };
    service.spec = Some(ServiceSpec {
        type_: Some(service_type.to_owned()),
        ports: Some(ports),
        load_balancer_class,
        load_balancer_source_ranges: (!source_ranges.is_empty()).then_some(source_ranges),
        external_traffic_policy: listener
            .external_traffic_policy
            .map(|p| p.as_str().to_owned()),
        ip_family_policy: listener.ip_family_policy.map(|p| p.as_str().to_owned()),
        ..internal_spec
    });

    service
}
