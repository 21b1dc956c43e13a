//! The console: a Deployment, its Service, and an Ingress if the spec has one.

use k8s_openapi::api::apps::v1::{Deployment, DeploymentSpec};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use k8s_openapi::api::networking::v1::{
    HTTPIngressPath, HTTPIngressRuleValue, Ingress, IngressBackend, IngressRule,
    IngressServiceBackend, IngressSpec, IngressTLS, ServiceBackendPort,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::{CONSOLE_PORT, ClusterComponent, NAME_SERVER_PORT, meta, names, pod, ports, selector};
use crate::api;
use crate::validate::{ValidatedClusterSpec, ValidatedConsoleSpec};

/// The termination grace period of the console. It is short, because the console only has to close
/// its connections.
const GRACE_SECONDS: i64 = 10;
const MEMORY_LIMIT_MIB: u64 = 256;
/// The name of the console's port. The name is not `http`, because metrics scrapers select ports
/// that are named `http`, and the console has no metrics.
pub(super) const PORT_NAME: &str = "console";

/// Adds the console's Kubernetes objects, if the spec enables the console.
pub(super) fn add(cluster: &ValidatedClusterSpec, objects: &mut super::DesiredKubeObjects) {
    let Some(console) = &cluster.console else {
        return;
    };
    objects.services.push(service(cluster));
    objects.deployments.push(deployment(cluster, console));
    let ingress = console.ingress.as_ref();
    objects
        .ingresses
        .extend(ingress.map(|spec| ingress_of(cluster, spec)));
}

/// Builds the console's Deployment.
fn deployment(cluster: &ValidatedClusterSpec, console: &ValidatedConsoleSpec) -> Deployment {
    let cpu_request = "10m";
    let memory_request = "32Mi";
    let template = pod::template(&pod::PodTemplateParams {
        cluster,
        component: ClusterComponent::Console,
        group: None,
        config_map: None,
        args: arguments(cluster, console),
        image: &cluster.broker.tools_image,
        ports: &[(PORT_NAME, CONSOLE_PORT)],
        grace_seconds: GRACE_SECONDS,
        resources: pod::resources(
            console.resources.as_ref(),
            cpu_request,
            memory_request,
            MEMORY_LIMIT_MIB,
        ),
        overrides: &console.pod,
    });

    Deployment {
        metadata: meta(
            cluster,
            names::console(&cluster.name),
            Some(ClusterComponent::Console),
            None,
        ),
        spec: Some(DeploymentSpec {
            // Run one replica, or none while the cluster is hibernated. More replicas would not
            // work, because a web form is accepted only by the process that rendered it.
            replicas: Some(i32::from(!cluster.hibernated)),
            selector: LabelSelector {
                match_labels: Some(selector(
                    &cluster.name,
                    Some(ClusterComponent::Console),
                    None,
                )),
                ..LabelSelector::default()
            },
            template,
            ..DeploymentSpec::default()
        }),
        ..Deployment::default()
    }
}

fn arguments(cluster: &ValidatedClusterSpec, console: &ValidatedConsoleSpec) -> Vec<String> {
    let name_servers =
        names::service_host(&names::name_server_nodes(&cluster.name), &cluster.namespace);
    let mut arguments = vec![
        format!("--namesrv={name_servers}:{NAME_SERVER_PORT}"),
        "console".to_owned(),
        format!("--listen=0.0.0.0:{CONSOLE_PORT}"),
    ];

    let path = console.ingress.as_ref().map(base_path).unwrap_or_default();
    if !path.is_empty() {
        arguments.push(format!("--path={path}"));
    }

    if console.allow_changes {
        arguments.push("--allow-changes".to_owned());
    }

    if let Some(proxy) = &console.proxy {
        arguments.push(format!("--user-header={}", proxy.user_header));
        let addresses = proxy.addresses.iter();
        arguments.extend(addresses.map(|address| format!("--proxy={address}")));
    } else if console.sign_in {
        arguments.push("--sign-in".to_owned());
    }

    arguments
}

/// Returns the console's path without a trailing slash. For the root path, the result is empty.
fn base_path(ingress: &api::ConsoleIngressSpec) -> &str {
    ingress.path.trim_end_matches('/')
}

fn service(cluster: &ValidatedClusterSpec) -> Service {
    Service {
        metadata: meta(
            cluster,
            names::console(&cluster.name),
            Some(ClusterComponent::Console),
            None,
        ),
        spec: Some(ServiceSpec {
            type_: Some("ClusterIP".to_owned()),
            selector: Some(selector(
                &cluster.name,
                Some(ClusterComponent::Console),
                None,
            )),
            ports: Some(ports(&[(PORT_NAME, CONSOLE_PORT)])),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// Builds the Ingress that routes the console's host and path to the console's Service.
fn ingress_of(cluster: &ValidatedClusterSpec, spec: &api::ConsoleIngressSpec) -> Ingress {
    let name = names::console(&cluster.name);
    let mut metadata = meta(cluster, name.clone(), Some(ClusterComponent::Console), None);
    metadata.annotations = (!spec.annotations.is_empty()).then(|| spec.annotations.clone());

    let http_path = HTTPIngressPath {
        path: Some(match base_path(spec) {
            "" => "/".to_owned(),
            path => path.to_owned(),
        }),
        path_type: "Prefix".to_owned(),
        backend: IngressBackend {
            service: Some(IngressServiceBackend {
                name,
                port: Some(ServiceBackendPort {
                    name: Some(PORT_NAME.to_owned()),
                    number: None,
                }),
            }),
            resource: None,
        },
    };

    Ingress {
        metadata,
        spec: Some(IngressSpec {
            ingress_class_name: spec.class_name.clone(),
            rules: Some(vec![IngressRule {
                host: spec.host.clone(),
                http: Some(HTTPIngressRuleValue {
                    paths: vec![http_path],
                }),
            }]),
            tls: spec.tls_secret_ref.clone().map(|secret| {
                vec![IngressTLS {
                    hosts: spec.host.clone().map(|host| vec![host]),
                    secret_name: Some(secret.name),
                }]
            }),
            default_backend: None,
        }),
        status: None,
    }
}

/// Returns the console's URL inside the Kubernetes cluster, and the URL of its Ingress if the
/// Ingress has a host.
pub(crate) fn addresses(
    cluster: &ValidatedClusterSpec,
    console: &ValidatedConsoleSpec,
) -> (String, Option<String>) {
    let host = names::service_host(&names::console(&cluster.name), &cluster.namespace);
    let path = console.ingress.as_ref().map(base_path).unwrap_or_default();
    let external_url = console.ingress.as_ref().and_then(|ingress| {
        let host = ingress.host.as_ref()?;
        let scheme = match ingress.tls_secret_ref {
            Some(_) => "https",
            None => "http",
        };
        Some(format!("{scheme}://{host}{path}/"))
    });
    (format!("http://{host}:{CONSOLE_PORT}{path}/"), external_url)
}
