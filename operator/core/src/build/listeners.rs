//! Builds the parts that listeners add to a cluster: container ports, the servers' config key
//! `externalListeners`, and Services.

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

/// A listener's container ports are named after the listener, followed by one of these suffixes.
const MAIN: &str = "main";
const FAST: &str = "fast";
const GRPC: &str = "grpc";

fn port_name(listener: &ListenerSpec, kind: &str) -> String {
    format!("{}-{kind}", listener.name)
}

/// Returns the container ports that a pod of `component` needs for all listeners. A listener's port
/// numbers are derived from its position in `spec.listeners`.
pub(super) fn ports(
    cluster: &ValidatedClusterSpec,
    component: ClusterComponent,
) -> Vec<ContainerPort> {
    let mut ports = Vec::new();
    for (position, listener) in (0..).zip(&cluster.listeners) {
        let port_numbers = container_ports(position);

        // Each entry is `(name_suffix, container_port, host_port)`. The host port is used only if
        // the listener has the type HostPort.
        let port_entries = match component {
            ClusterComponent::NameServer => vec![(MAIN, port_numbers.main, NAME_SERVER_PORT)],
            ClusterComponent::Broker => vec![
                (MAIN, port_numbers.main, BROKER_PORT),
                (FAST, port_numbers.fast, BROKER_VIP_PORT),
                (GRPC, port_numbers.grpc, BROKER_GRPC_PORT),
            ],
            ClusterComponent::Console => Vec::new(),
        };

        for (name_suffix, container_port, host_port) in port_entries {
            ports.push(ContainerPort {
                name: Some(port_name(listener, name_suffix)),
                container_port,
                host_port: (listener.r#type == ListenerType::HostPort).then_some(host_port),
                protocol: Some("TCP".to_owned()),
                ..ContainerPort::default()
            });
        }
    }
    ports
}

/// Returns the listener ports that a NetworkPolicy must allow.
///
/// A listener's ports depend on its position in `spec.listeners`. The result has the ports of all
/// possible positions, even unused ones. The reason is that a listener may move in the list, and a
/// pod then keeps serving the listener on the old ports until the pod restarts.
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

/// Returns the environment variable that sets a server's config key `externalListeners`, if the
/// cluster has listeners.
///
/// The value must match the ports of the pod, so it is set in the pod spec rather than in the
/// configuration file. The file can change while a pod exists. A container that restarted after a
/// crash would then read a value that no longer matches the pod's ports.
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

/// Builds the Services of a listener, which is an additional way for clients to reach the cluster.
/// There is one Service for the name servers, one for gRPC bootstrap if the listener has a
/// `grpcBootstrapPort`, and one for each broker. A HostPort listener needs no Services.
pub(super) fn services(cluster: &ValidatedClusterSpec, listener: &ListenerSpec) -> Vec<Service> {
    let service_type = match listener.r#type {
        ListenerType::NodePort => "NodePort",
        ListenerType::LoadBalancer => "LoadBalancer",
        ListenerType::ClusterIP => "ClusterIP",
        ListenerType::HostPort => return Vec::new(),
    };

    // Refer to each target port by its name, which is specific to this listener. Kubernetes sends
    // no traffic to a pod that lacks a port of that name. So clients never reach a pod that does
    // not have this listener yet, even if the pod uses the same port number for another listener.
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

    // Each Service of the listener is derived from the internal Service for the same pods.
    let name_server_service_name = name_server_service(cluster).name_any();
    let listener_service = |internal: Service, ports: Vec<ServicePort>| {
        let name = internal.name_any();
        let is_name_server = name == name_server_service_name;
        let host = listener.host_of(&name, is_name_server);
        derive_service(internal, service_type, listener, host.as_deref(), ports)
    };

    // Build the Services for the name servers, for gRPC bootstrap, and for each broker.
    let name_server_port = service_port("remoting", NAME_SERVER_PORT, MAIN, listener.first_port);
    let mut services = vec![listener_service(
        name_server_service(cluster),
        vec![name_server_port],
    )];

    if let Some(port) = listener.grpc_bootstrap_port {
        let service_ports = vec![service_port("grpc", port, GRPC, Some(port))];
        services.push(listener_service(
            grpc_bootstrap_service(cluster),
            service_ports,
        ));
    }

    for group in cluster.broker.group_numbers() {
        for ordinal in 0..cluster.broker.replicas(group) {
            let node_ports = numbered_ports(listener, group, ordinal);

            // With `firstPort`, every broker is assigned its own node ports. `node_ports` is then
            // `None` only for a broker that is being removed, and such a broker gets no Service.
            let needs_numbered_ports = listener.first_port.is_some();
            if needs_numbered_ports && node_ports.is_none() {
                continue;
            }

            let service_ports = vec![
                service_port("remoting", BROKER_PORT, MAIN, node_ports.map(|p| p.main)),
                service_port("fast", BROKER_VIP_PORT, FAST, node_ports.map(|p| p.fast)),
                service_port("grpc", BROKER_GRPC_PORT, GRPC, node_ports.map(|p| p.grpc)),
            ];
            services.push(listener_service(
                broker_service(cluster, group, ordinal),
                service_ports,
            ));
        }
    }

    services
}

/// Turns an internal Service into a Service of `listener`. The result selects the same pods, and
/// keeps the internal Service's labels. `host` is the host that is advertised for the new Service,
/// if the spec configures one.
fn derive_service(
    mut service: Service,
    service_type: &str,
    listener: &ListenerSpec,
    host: Option<&str>,
    ports: Vec<ServicePort>,
) -> Service {
    let internal_name = service.name_any();
    service.metadata.name = Some(names::listener_service(&internal_name, &listener.name));
    service.labels_mut().extend([
        (LABEL_LISTENER.to_owned(), listener.name.clone()),
        (LABEL_LISTENER_TYPE.to_owned(), service_type.to_owned()),
    ]);

    // If this is a broker's Service, the listener may have annotations for that one broker. They
    // are applied last, so that they override the listener's general annotations.
    let broker_annotations = listener
        .broker(&internal_name)
        .into_iter()
        .flat_map(|broker| &broker.annotations);
    for (key, value) in listener.annotations.iter().chain(broker_annotations) {
        // An annotation's value may contain a placeholder for the host. Skip such an annotation if
        // no host is configured.
        let needs_host = value.contains(HOST_PLACEHOLDER);
        if host.is_some() || !needs_host {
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
