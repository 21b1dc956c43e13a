//! Services for clients outside of the Kubernetes cluster.

use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{
    BROKER_GRPC_EXTERNAL_PORT, BROKER_GRPC_PORT, BROKER_PORT, BROKER_VIP_PORT, ClusterComponent,
    NAME_SERVER_EXTERNAL_PORT, NAME_SERVER_PORT, broker_service, grpc_bootstrap_service,
    name_server_service, names,
};
use crate::api::{ExternalAccessSpec, ExternalAccessType};
use crate::ports::external_ports;
use crate::validate::ValidatedClusterSpec;

/// The Services of name servers and brokers. With HostPort none is needed.
pub(super) fn services(cluster: &ValidatedClusterSpec) -> Vec<Service> {
    let Some(access) = &cluster.access else {
        return Vec::new();
    };
    let kind = match access.r#type {
        ExternalAccessType::NodePort => "NodePort",
        ExternalAccessType::LoadBalancer => "LoadBalancer",
        ExternalAccessType::ClusterIP if access.host.is_some() => "ClusterIP",
        ExternalAccessType::ClusterIP | ExternalAccessType::HostPort => return Vec::new(),
    };
    // A number for the node is only written where users choose the ports.
    let first = access
        .first_port
        .filter(|_| access.r#type == ExternalAccessType::NodePort);
    let port = |name: &str, port: i32, target: i32, node_port: Option<i32>| ServicePort {
        name: Some(name.to_owned()),
        port,
        protocol: Some("TCP".to_owned()),
        target_port: Some(IntOrString::Int(target)),
        node_port,
        ..ServicePort::default()
    };
    let entry = port(
        "remoting",
        NAME_SERVER_PORT,
        NAME_SERVER_EXTERNAL_PORT,
        first,
    );
    let mut services = vec![derive_service(
        name_server_service(cluster),
        kind,
        access,
        vec![entry],
    )];
    if let Some(number) = access.grpc_bootstrap_port {
        let of_node = first.map(|_| number);
        let open = vec![port("grpc", number, BROKER_GRPC_EXTERNAL_PORT, of_node)];
        let own = grpc_bootstrap_service(cluster);
        services.push(derive_service(own, kind, access, open));
    }
    // A proxy uses the brokers' own Services.
    if kind == "ClusterIP" {
        return services;
    }
    for group in 0..cluster.broker.groups {
        for ordinal in 0..cluster.broker.replicas(group) {
            let chosen = first.map(|first| external_ports(first, group, ordinal));
            let open = vec![
                port("remoting", BROKER_PORT, BROKER_PORT, chosen.map(|p| p.main)),
                port(
                    "fast",
                    BROKER_VIP_PORT,
                    BROKER_VIP_PORT,
                    chosen.map(|p| p.fast),
                ),
                port(
                    "grpc",
                    BROKER_GRPC_PORT,
                    BROKER_GRPC_EXTERNAL_PORT,
                    chosen.map(|p| p.grpc),
                ),
            ];
            let own = broker_service(cluster, group, ordinal);
            services.push(derive_service(own, kind, access, open));
        }
    }
    services
}

/// A Service with the same pods and labels as this one.
fn derive_service(
    own: Service,
    kind: &str,
    access: &ExternalAccessSpec,
    ports: Vec<ServicePort>,
) -> Service {
    let mut service = own;
    let name = service.metadata.name.take().unwrap_or_default();
    service.metadata.name = Some(names::external(&name));
    if !access.annotations.is_empty() {
        service.metadata.annotations = Some(access.annotations.clone());
    }
    let own = service.spec.take().unwrap_or_default();
    let balanced = kind == "LoadBalancer";
    let ranges = access.load_balancer_source_ranges.clone();
    service.spec = Some(ServiceSpec {
        type_: Some(kind.to_owned()),
        ports: Some(ports),
        load_balancer_class: access.load_balancer_class.clone().filter(|_| balanced),
        load_balancer_source_ranges: Some(ranges).filter(|r| balanced && !r.is_empty()),
        external_traffic_policy: access
            .external_traffic_policy
            .map(|p| p.as_str().to_owned()),
        ip_family_policy: access.ip_family_policy.map(|p| p.as_str().to_owned()),
        ..own
    });
    service
}

/// The ports of a container that are also ports of its node.
pub(super) fn host_port(
    cluster: &ValidatedClusterSpec,
    component: ClusterComponent,
    port: i32,
) -> Option<i32> {
    let access = cluster.access.as_ref()?;
    let open = match component {
        ClusterComponent::NameServer => port == NAME_SERVER_EXTERNAL_PORT,
        ClusterComponent::Broker => {
            [BROKER_PORT, BROKER_VIP_PORT, BROKER_GRPC_EXTERNAL_PORT].contains(&port)
        }
        ClusterComponent::Console => false,
    };
    (access.r#type == ExternalAccessType::HostPort && open).then_some(port)
}
