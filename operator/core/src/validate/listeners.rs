//! Validates `spec.listeners`.

use super::SpecFieldErrors;
use crate::api::{ListenerSpec, PORTS_PER_BROKER, RocketClusterSpec};
use crate::names;

/// Checks the listeners of `spec`, and adds any errors to `problems`. Returns the listeners sorted
/// by name, so that reordering them in the spec restarts no pod.
///
/// `last_group` is the number of the last broker group, and `replicas` is the number of brokers in
/// a group. Together they determine how many ports a listener needs.
pub(super) fn check(
    cluster: &str,
    spec: &RocketClusterSpec,
    last_group: i32,
    replicas: i32,
    problems: &mut SpecFieldErrors,
) -> Vec<ListenerSpec> {
    let cluster_tls = spec
        .security
        .as_ref()
        .and_then(|security| security.tls.as_ref());

    for (index, listener) in spec.listeners.iter().enumerate() {
        let mut reject = |field: &str, sentence: String| {
            problems.add(format!("spec.listeners[{index}].{field}"), sentence);
        };

        let is_duplicate_name = spec.listeners[..index]
            .iter()
            .any(|earlier| earlier.name == listener.name);
        if is_duplicate_name {
            reject(
                "name",
                format!("there is another listener {}", listener.name),
            );
        }

        match (listener.tls, cluster_tls) {
            (Some(_), None) => reject("tls", "needs spec.security.tls, which has the certificate".to_owned()),
            (Some(listener_tls), Some(tls)) if tls.require_client_certificates && listener_tls.mode != tls.mode => reject(
                "tls.mode",
                "spec.security.tls.requireClientCertificates is for all listeners, so they must have the mode of spec.security.tls".to_owned(),
            ),
            _ => {}
        }

        for broker in &listener.brokers {
            let pod = &broker.pod;

            // To check that `pod` names a broker pod, parse its group number and ordinal, build the
            // pod name from them, and compare the two names.
            let is_broker_pod = names::group_of(pod)
                .zip(names::ordinal_of(pod))
                .is_some_and(|(group, ordinal)| names::broker_pod(cluster, group, ordinal) == *pod);
            if !is_broker_pod {
                let first_pod = names::broker_pod(cluster, 0, 0);
                reject(
                    "brokers",
                    format!("\"{pod}\" is not a broker pod; they are named {first_pod} and so on"),
                );
            }
        }

        check_ports(listener, last_group, replicas, reject);
    }

    let mut sorted = spec.listeners.clone();
    sorted.sort_by(|a, b| a.name.cmp(&b.name));
    sorted
}

/// Checks the port range of a listener. The name servers use `firstPort`. After that port, each
/// broker group gets a block of `portsPerGroup` ports. A block must have room for `replicas`
/// brokers, and the block of group `last_group` must end at a valid port. The gRPC bootstrap port
/// must lie outside the whole range.
///
/// Calls `reject` with the field and the message of each error.
fn check_ports(
    listener: &ListenerSpec,
    last_group: i32,
    replicas: i32,
    mut reject: impl FnMut(&str, String),
) {
    let Some(first_port) = listener.first_port else {
        return;
    };

    let needed_ports = replicas * PORTS_PER_BROKER;
    if needed_ports > listener.ports_per_group {
        reject(
            "portsPerGroup",
            format!("must be {needed_ports} or more for groups of {replicas} brokers"),
        );
    }

    let last_port = first_port + (last_group + 1) * listener.ports_per_group;
    if last_port > i32::from(u16::MAX) {
        reject(
            "firstPort",
            format!(
                "is too high: broker group {last_group} would have port {last_port}, and there is none above 65535"
            ),
        );
    }

    if listener
        .grpc_bootstrap_port
        .is_some_and(|port| (first_port..=last_port).contains(&port))
    {
        reject(
            "grpcBootstrapPort",
            format!(
                "ports {first_port} to {last_port} belong to name servers and brokers: choose one below firstPort"
            ),
        );
    }
}
