//! The pod template: one container with all restrictions that Kubernetes offers.

use std::collections::BTreeMap;
use std::iter;

use config::properties::environment_name;
use k8s_openapi::api::core::v1::{
    Affinity, Capabilities, ConfigMapVolumeSource, Container, ContainerPort, EnvVar, EnvVarSource,
    HTTPGetAction, ObjectFieldSelector, PodAffinityTerm, PodAntiAffinity, PodSecurityContext,
    PodSpec, PodTemplateSpec, Probe, ResourceRequirements, SeccompProfile, SecurityContext,
    TopologySpreadConstraint, Volume, VolumeMount, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{
    BACKUP_PORT, CLAIM, CONFIG_DIR, ClusterComponent, DATA_DIR, LABEL_ZONE, backup, console,
    labels, listeners, names, security, selector,
};
use crate::api::{self, AntiAffinity, ClusterMode, ZoneSpread};
use crate::validate::{ValidatedClusterSpec, size_bytes};

/// Time limit for a start in seconds. After a crash, a large log has to be read again.
const STARTUP_SECONDS: i32 = 3_600;

/// Without a minimum, pods would count as evenly spread if all nodes are in one zone.
const MIN_REQUIRED_ZONES: i32 = 2;

/// The label in which Kubernetes gives the ordinal of a StatefulSet's pod.
const LABEL_ORDINAL: &str = "apps.kubernetes.io/pod-index";

pub(super) struct PodTemplateParams<'a> {
    pub(super) cluster: &'a ValidatedClusterSpec,
    pub(super) component: ClusterComponent,
    pub(super) group: Option<i32>,
    /// The ConfigMap with the files of a server, which also has a volume. The console has neither.
    pub(super) config_map: Option<String>,
    pub(super) args: Vec<String>,
    pub(super) image: &'a str,
    pub(super) ports: &'a [(&'a str, i32)],
    pub(super) grace_seconds: i64,
    pub(super) resources: ResourceRequirements,
    pub(super) overrides: &'a api::PodOverrides,
}

pub(super) fn template(pod: &PodTemplateParams<'_>) -> PodTemplateSpec {
    let overrides = pod.overrides;
    let (backup, restore) = match pod.component {
        ClusterComponent::Broker => (
            backup::sidecar(pod.cluster),
            backup::init_container(pod.cluster),
        ),
        ClusterComponent::NameServer | ClusterComponent::Console => (None, None),
    };
    let mut init_containers = overrides.init_containers.clone();
    init_containers.extend(restore);
    let mut all_labels = overrides.labels.clone();
    all_labels.extend(labels(pod.cluster, Some(pod.component), pod.group));
    PodTemplateSpec {
        metadata: Some(ObjectMeta {
            labels: Some(all_labels),
            annotations: non_empty(overrides.annotations.clone()),
            ..ObjectMeta::default()
        }),
        spec: Some(PodSpec {
            service_account_name: Some(
                overrides
                    .service_account_name
                    .clone()
                    .unwrap_or_else(|| names::service_account(&pod.cluster.name)),
            ),
            automount_service_account_token: Some(false),
            // Otherwise a Service named `rocketmq` would add ROCKETMQ_… variables to the
            // environment, and the servers read those as configuration.
            enable_service_links: Some(false),
            security_context: Some(pod_security(overrides.user_id)),
            termination_grace_period_seconds: Some(pod.grace_seconds),
            affinity: overrides.affinity.clone().or_else(|| default_affinity(pod)),
            topology_spread_constraints: overrides
                .topology_spread_constraints
                .clone()
                .or_else(|| default_spread(pod)),
            node_selector: non_empty(overrides.node_selector.clone()),
            tolerations: Some(overrides.tolerations.clone()).filter(|list| !list.is_empty()),
            priority_class_name: overrides.priority_class_name.clone(),
            image_pull_secrets: Some(overrides.image_pull_secrets.clone())
                .filter(|list| !list.is_empty()),
            init_containers: Some(init_containers).filter(|list| !list.is_empty()),
            containers: iter::once(container(pod))
                .chain(backup)
                .chain(overrides.sidecars.clone())
                .collect(),
            volumes: Some(volumes(pod)).filter(|list| !list.is_empty()),
            ..PodSpec::default()
        }),
    }
}

fn non_empty(map: BTreeMap<String, String>) -> Option<BTreeMap<String, String>> {
    Some(map).filter(|map| !map.is_empty())
}

/// The resources of a container: those that are `given`, with these defaults for the rest. There is
/// no default CPU limit, because throttling delays heartbeats and elections.
pub(super) fn resources(
    given: Option<&ResourceRequirements>,
    cpu: &str,
    memory: &str,
    memory_limit_mib: u64,
) -> ResourceRequirements {
    let mut resources = given.cloned().unwrap_or_default();
    let limits = resources.limits.get_or_insert_default();
    for (name, default) in [("cpu", cpu), ("memory", memory)] {
        // Kubernetes takes a limit as the request.
        if !limits.contains_key(name) {
            let requests = resources.requests.get_or_insert_default();
            requests
                .entry(name.to_owned())
                .or_insert_with(|| Quantity(default.to_owned()));
        }
    }
    let request = resources.requests.iter().find_map(|all| all.get("memory"));
    let larger = request.filter(|request| {
        size_bytes(&request.0).is_none_or(|bytes| bytes > u128::from(memory_limit_mib) << 20)
    });
    let limit = larger
        .cloned()
        .unwrap_or_else(|| Quantity(format!("{memory_limit_mib}Mi")));
    limits.entry("memory".to_owned()).or_insert(limit);
    resources
}

fn container(pod: &PodTemplateParams<'_>) -> Container {
    let is_console = pod.component == ClusterComponent::Console;
    let mut env = vec![pod_name()];
    // Members reach each other without Service and DNS. A refused connection then means that the
    // process is gone, no cache has the address of a new master's former pod, and a Service may be
    // lent.
    if pod
        .group
        .is_some_and(|group| pod.cluster.elects_master(group))
    {
        env.push(from_field(&environment_name("brokerIP2"), "status.podIP"));
    }
    env.extend(listeners::environment(pod.cluster, pod.component));
    // Not in the configuration file, which would reach the brokers before their sidecars do.
    if pod.component == ClusterComponent::Broker && pod.cluster.broker.backup.is_some() {
        env.push(EnvVar {
            name: environment_name("backupSidecarPort"),
            value: Some(BACKUP_PORT.to_string()),
            ..EnvVar::default()
        });
    }
    // A user may give the console another user.
    let given = |name: &String| pod.overrides.env.iter().any(|env| env.name == *name);
    let of_security = security::environment(pod.cluster, pod.component);
    env.extend(of_security.into_iter().filter(|env| !given(&env.name)));
    env.extend(pod.overrides.env.iter().cloned());
    let mut mounts = match pod.config_map {
        None => Vec::new(),
        Some(_) => vec![
            VolumeMount {
                name: "config".to_owned(),
                mount_path: CONFIG_DIR.to_owned(),
                read_only: Some(true),
                ..VolumeMount::default()
            },
            VolumeMount {
                name: CLAIM.to_owned(),
                mount_path: DATA_DIR.to_owned(),
                ..VolumeMount::default()
            },
        ],
    };
    mounts.extend(security::volumes(pod.cluster, pod.component).map(|(_, mount)| mount));
    mounts.extend(pod.overrides.volume_mounts.iter().map(|mount| VolumeMount {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        sub_path: mount.sub_path.clone(),
        read_only: Some(mount.read_only),
        ..VolumeMount::default()
    }));
    Container {
        name: pod.component.as_str().to_owned(),
        image: Some(pod.image.to_owned()),
        image_pull_policy: Some(pod.cluster.pull_policy.as_str().to_owned()),
        args: Some(pod.args.clone()),
        env: Some(env),
        ports: Some(
            pod.ports
                .iter()
                .map(|(name, port)| ContainerPort {
                    name: Some((*name).to_owned()),
                    container_port: *port,
                    protocol: Some("TCP".to_owned()),
                    ..ContainerPort::default()
                })
                .chain(listeners::ports(pod.cluster, pod.component))
                .collect(),
        ),
        resources: Some(pod.resources.clone()),
        // The last output of a failed process becomes part of the pod's status, and the operator
        // shows it in a condition. This helps above all with a wrong value in `config`.
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        // Liveness must not depend on name servers, disk space or lag. Otherwise one common problem
        // would restart all brokers at once.
        startup_probe: (!is_console).then(|| probe("http", "/startupz", 1, STARTUP_SECONDS)),
        readiness_probe: Some(if is_console {
            probe(console::PORT_NAME, "/livez", 2, 2)
        } else {
            probe("http", "/readyz", 2, 2)
        }),
        liveness_probe: Some(probe(
            if is_console {
                console::PORT_NAME
            } else {
                "http"
            },
            "/livez",
            10,
            6,
        )),
        security_context: Some(container_security()),
        volume_mounts: Some(mounts).filter(|list| !list.is_empty()),
        ..Container::default()
    }
}

/// The environment variable with the name of the pod.
pub(super) fn pod_name() -> EnvVar {
    from_field("POD_NAME", "metadata.name")
}

fn from_field(name: &str, path: &str) -> EnvVar {
    EnvVar {
        name: name.to_owned(),
        value_from: Some(EnvVarSource {
            field_ref: Some(ObjectFieldSelector {
                api_version: Some("v1".to_owned()),
                field_path: path.to_owned(),
            }),
            ..EnvVarSource::default()
        }),
        value: None,
    }
}

pub(super) fn container_security() -> SecurityContext {
    SecurityContext {
        allow_privilege_escalation: Some(false),
        capabilities: Some(Capabilities {
            drop: Some(vec!["ALL".to_owned()]),
            add: None,
        }),
        read_only_root_filesystem: Some(true),
        ..SecurityContext::default()
    }
}

fn probe(port: &str, path: &str, period_seconds: i32, failure_threshold: i32) -> Probe {
    Probe {
        http_get: Some(HTTPGetAction {
            path: Some(path.to_owned()),
            port: IntOrString::String(port.to_owned()),
            ..HTTPGetAction::default()
        }),
        period_seconds: Some(period_seconds),
        timeout_seconds: Some(5),
        failure_threshold: Some(failure_threshold),
        ..Probe::default()
    }
}

fn pod_security(user_id: Option<i64>) -> PodSecurityContext {
    PodSecurityContext {
        run_as_non_root: Some(true),
        run_as_user: user_id,
        run_as_group: user_id,
        fs_group: user_id,
        // Changing the owner of all files of a full store can take minutes.
        fs_group_change_policy: Some("OnRootMismatch".to_owned()),
        seccomp_profile: Some(SeccompProfile {
            type_: "RuntimeDefault".to_owned(),
            localhost_profile: None,
        }),
        ..PodSecurityContext::default()
    }
}

/// Keeps pods on different nodes: with `Required` the brokers of a group, or the name servers,
/// never share a node. All other pods of the same kind share a node only if there are not enough.
fn default_affinity(pod: &PodTemplateParams<'_>) -> Option<Affinity> {
    // There is only one.
    if pod.component == ClusterComponent::Console {
        return None;
    }
    let apart = |group: Option<i32>| PodAffinityTerm {
        label_selector: Some(LabelSelector {
            match_labels: Some(selector(&pod.cluster.name, Some(pod.component), group)),
            ..LabelSelector::default()
        }),
        topology_key: "kubernetes.io/hostname".to_owned(),
        ..PodAffinityTerm::default()
    };
    let weighted = |weight: i32, group: Option<i32>| WeightedPodAffinityTerm {
        weight,
        pod_affinity_term: apart(group),
    };
    let required = pod.overrides.anti_affinity == AntiAffinity::Required;
    // A required rule need not be a preference as well.
    let mut preferred = Vec::new();
    if pod.group.is_some() && !required {
        preferred.push(weighted(100, pod.group));
    }
    if pod.group.is_some() || !required {
        preferred.push(weighted(50, None));
    }
    // Masters with a fixed role have the ordinal 0. All brokers share one template, so slaves avoid
    // them, too; but two masters avoid each other twice, since the scheduler counts both sides.
    if pod.group.is_some() && pod.cluster.mode != ClusterMode::DLedger {
        let mut masters = weighted(50, None);
        let selector = masters
            .pod_affinity_term
            .label_selector
            .get_or_insert_default();
        let labels = selector.match_labels.get_or_insert_default();
        labels.insert(LABEL_ORDINAL.to_owned(), "0".to_owned());
        let mut by_zone = masters.clone();
        by_zone.weight = 25;
        by_zone.pod_affinity_term.topology_key = LABEL_ZONE.to_owned();
        preferred.extend([masters, by_zone]);
    }
    Some(Affinity {
        pod_anti_affinity: Some(PodAntiAffinity {
            preferred_during_scheduling_ignored_during_execution: Some(preferred)
                .filter(|terms| !terms.is_empty()),
            required_during_scheduling_ignored_during_execution: required
                .then(|| vec![apart(pod.group)]),
        }),
        ..Affinity::default()
    })
}

fn default_spread(pod: &PodTemplateParams<'_>) -> Option<Vec<TopologySpreadConstraint>> {
    let required = pod.overrides.zone_spread == ZoneSpread::Required;
    let one = TopologySpreadConstraint {
        max_skew: 1,
        topology_key: LABEL_ZONE.to_owned(),
        when_unsatisfiable: if required {
            "DoNotSchedule"
        } else {
            "ScheduleAnyway"
        }
        .to_owned(),
        min_domains: required.then_some(MIN_REQUIRED_ZONES),
        label_selector: Some(LabelSelector {
            match_labels: Some(selector(&pod.cluster.name, Some(pod.component), pod.group)),
            ..LabelSelector::default()
        }),
        ..TopologySpreadConstraint::default()
    };
    (pod.component != ClusterComponent::Console).then(|| vec![one])
}

fn volumes(pod: &PodTemplateParams<'_>) -> Vec<Volume> {
    let config = pod.config_map.as_ref().map(|name| Volume {
        name: "config".to_owned(),
        config_map: Some(ConfigMapVolumeSource {
            name: name.clone(),
            ..ConfigMapVolumeSource::default()
        }),
        ..Volume::default()
    });
    let mut volumes: Vec<Volume> = config.into_iter().collect();
    if pod.component == ClusterComponent::Broker {
        volumes.extend(backup::volumes(pod.cluster));
    }
    volumes.extend(security::volumes(pod.cluster, pod.component).map(|(volume, _)| volume));
    volumes.extend(pod.overrides.volumes.iter().map(|volume| Volume {
        name: volume.name.clone(),
        config_map: volume.config_map.clone(),
        secret: volume.secret.clone(),
        empty_dir: volume.empty_dir.clone(),
        persistent_volume_claim: volume.persistent_volume_claim.clone(),
        projected: volume.projected.clone(),
        csi: volume.csi.clone(),
        ..Volume::default()
    }));
    volumes
}
