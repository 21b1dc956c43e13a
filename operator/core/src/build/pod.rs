//! The pod template of name servers, brokers and the console. The main container runs with all
//! security restrictions that Kubernetes offers.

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

/// The time limit for a server's startup, in seconds. After a crash, a broker may have to read a
/// large log again.
const STARTUP_SECONDS: i32 = 3_600;

/// The minimum number of zones for `zoneSpread: Required`. Without a minimum, pods would count as
/// evenly spread if all nodes were in one zone.
const MIN_REQUIRED_ZONES: i32 = 2;

/// The label in which Kubernetes stores the ordinal of a StatefulSet's pod.
const LABEL_ORDINAL: &str = "apps.kubernetes.io/pod-index";

/// The settings that differ between the pods of name servers, brokers and the console.
pub(super) struct PodTemplateParams<'a> {
    pub(super) cluster: &'a ValidatedClusterSpec,
    pub(super) component: ClusterComponent,
    pub(super) group: Option<i32>,
    /// The name of the ConfigMap with a server's configuration files. It is `None` for the console,
    /// which has neither configuration files nor a data volume.
    pub(super) config_map: Option<String>,
    pub(super) args: Vec<String>,
    pub(super) image: &'a str,
    pub(super) ports: &'a [(&'a str, i32)],
    pub(super) grace_seconds: i64,
    pub(super) resources: ResourceRequirements,
    pub(super) overrides: &'a api::PodOverrides,
}

/// Builds a pod template from the operator's settings and the user's overrides.
pub(super) fn template(pod: &PodTemplateParams<'_>) -> PodTemplateSpec {
    let overrides = pod.overrides;
    let (backup_sidecar, restore_container) = match pod.component {
        ClusterComponent::Broker => (
            backup::sidecar(pod.cluster),
            backup::init_container(pod.cluster),
        ),
        ClusterComponent::NameServer | ClusterComponent::Console => (None, None),
    };

    let mut init_containers = overrides.init_containers.clone();
    init_containers.extend(restore_container);

    // The operator's labels take precedence over the user's.
    let mut all_labels = overrides.labels.clone();
    all_labels.extend(labels(pod.cluster, Some(pod.component), pod.group));

    PodTemplateSpec {
        metadata: Some(ObjectMeta {
            labels: Some(all_labels),
            annotations: non_empty_map(overrides.annotations.clone()),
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
            // With service links, Kubernetes would add ROCKETMQ_… variables to the environment if a
            // Service is named `rocketmq`. The servers would read these variables as configuration.
            enable_service_links: Some(false),
            security_context: Some(pod_security(overrides.user_id)),
            termination_grace_period_seconds: Some(pod.grace_seconds),
            affinity: overrides.affinity.clone().or_else(|| default_affinity(pod)),
            topology_spread_constraints: overrides
                .topology_spread_constraints
                .clone()
                .or_else(|| default_spread(pod)),
            node_selector: non_empty_map(overrides.node_selector.clone()),
            tolerations: non_empty_list(overrides.tolerations.clone()),
            priority_class_name: overrides.priority_class_name.clone(),
            image_pull_secrets: non_empty_list(overrides.image_pull_secrets.clone()),
            init_containers: non_empty_list(init_containers),
            containers: iter::once(container(pod))
                .chain(backup_sidecar)
                .chain(overrides.sidecars.clone())
                .collect(),
            volumes: non_empty_list(volumes(pod)),
            ..PodSpec::default()
        }),
    }
}

fn non_empty_map(map: BTreeMap<String, String>) -> Option<BTreeMap<String, String>> {
    (!map.is_empty()).then_some(map)
}

fn non_empty_list<T>(list: Vec<T>) -> Option<Vec<T>> {
    (!list.is_empty()).then_some(list)
}

/// Returns the `configured` resources of a container, with defaults for the values that the user
/// has not set. `default_cpu` and `default_memory` are the default requests, and
/// `default_memory_limit_mib` is the default memory limit.
///
/// There is no default CPU limit, because throttling delays heartbeats and elections.
pub(super) fn resources(
    configured: Option<&ResourceRequirements>,
    default_cpu: &str,
    default_memory: &str,
    default_memory_limit_mib: u64,
) -> ResourceRequirements {
    let mut resources = configured.cloned().unwrap_or_default();
    let limits = resources.limits.get_or_insert_default();

    for (name, default) in [("cpu", default_cpu), ("memory", default_memory)] {
        // If the user has set a limit but no request, Kubernetes uses the limit as the request. So
        // add the default request only if there is no limit.
        if !limits.contains_key(name) {
            let requests = resources.requests.get_or_insert_default();
            requests
                .entry(name.to_owned())
                .or_insert_with(|| Quantity(default.to_owned()));
        }
    }

    // Add a memory limit if the user has set none. Normally this is the default limit. But a limit
    // must not be lower than the request. So if the request is higher than the default limit, or
    // cannot be parsed, the request becomes the limit.
    let default_limit_bytes = u128::from(default_memory_limit_mib) * 1024 * 1024;
    let may_exceed_default_limit = |Quantity(text): &Quantity| match size_bytes(text) {
        Some(bytes) => bytes > default_limit_bytes,
        None => true,
    };
    let memory_request = resources
        .requests
        .as_ref()
        .and_then(|requests| requests.get("memory"));
    let limit = match memory_request {
        Some(request) if may_exceed_default_limit(request) => request.clone(),
        _ => Quantity(format!("{default_memory_limit_mib}Mi")),
    };
    limits.entry("memory".to_owned()).or_insert(limit);

    resources
}

/// Builds the main container of a pod.
fn container(pod: &PodTemplateParams<'_>) -> Container {
    let is_console = pod.component == ClusterComponent::Console;
    let (probe_port, readiness_path) = if is_console {
        (console::PORT_NAME, "/livez")
    } else {
        ("http", "/readyz")
    };

    Container {
        name: pod.component.as_str().to_owned(),
        image: Some(pod.image.to_owned()),
        image_pull_policy: Some(pod.cluster.pull_policy.as_str().to_owned()),
        args: Some(pod.args.clone()),
        env: Some(environment(pod)),
        ports: Some(container_ports(pod)),
        resources: Some(pod.resources.clone()),
        // With this policy, the last output of a failed process becomes part of the pod's status,
        // and the operator shows that output in a condition. This is most useful for diagnosing an
        // invalid value in `config`.
        termination_message_policy: Some("FallbackToLogsOnError".to_owned()),
        startup_probe: (!is_console).then(|| probe(probe_port, "/startupz", STARTUP_TIMING)),
        readiness_probe: Some(probe(probe_port, readiness_path, READINESS_TIMING)),
        // Liveness must not depend on name servers, disk space or lag. Otherwise one common problem
        // would restart all brokers at once.
        liveness_probe: Some(probe(probe_port, "/livez", LIVENESS_TIMING)),
        security_context: Some(container_security()),
        volume_mounts: non_empty_list(volume_mounts(pod)),
        ..Container::default()
    }
}

/// Returns the environment variables of the main container.
fn environment(pod: &PodTemplateParams<'_>) -> Vec<EnvVar> {
    let mut env = vec![pod_name()];

    // In a group that elects its master, the members reach each other by pod IP (`brokerIP2`),
    // without a Service or DNS. This has three advantages:
    // - A refused connection means that the peer's process is gone.
    // - No DNS cache can hold a stale address of a new master.
    // - Replication is unaffected when a broker's Service is pointed at other pods
    //   (`plan::lending`).
    if pod
        .group
        .is_some_and(|group| pod.cluster.elects_master(group))
    {
        env.push(from_field(&environment_name("brokerIP2"), "status.podIP"));
    }
    env.extend(listeners::environment(pod.cluster, pod.component));

    // A broker must learn the port of the backup sidecar only once its pod has the sidecar. So the
    // port is passed in an environment variable. A changed configuration file would also reach the
    // old pods, which have no sidecar.
    if pod.component == ClusterComponent::Broker && pod.cluster.broker.backup.is_some() {
        env.push(EnvVar {
            name: environment_name("backupSidecarPort"),
            value: Some(BACKUP_PORT.to_string()),
            ..EnvVar::default()
        });
    }

    // A variable in the spec's overrides replaces the security variable of the same name. For
    // example, this lets the console sign in to the brokers with other credentials.
    let override_env = &pod.overrides.env;
    let mut security_env = security::environment(pod.cluster, pod.component);
    security_env.retain(|variable| !override_env.iter().any(|other| other.name == variable.name));
    env.extend(security_env);
    env.extend(override_env.iter().cloned());

    env
}

/// Returns the ports of the main container, including those of the listeners.
fn container_ports(pod: &PodTemplateParams<'_>) -> Vec<ContainerPort> {
    pod.ports
        .iter()
        .map(|(name, port)| ContainerPort {
            name: Some((*name).to_owned()),
            container_port: *port,
            protocol: Some("TCP".to_owned()),
            ..ContainerPort::default()
        })
        .chain(listeners::ports(pod.cluster, pod.component))
        .collect()
}

/// Returns the volume mounts of the main container.
fn volume_mounts(pod: &PodTemplateParams<'_>) -> Vec<VolumeMount> {
    let mut mounts = Vec::new();
    if pod.config_map.is_some() {
        mounts.push(VolumeMount {
            name: "config".to_owned(),
            mount_path: CONFIG_DIR.to_owned(),
            read_only: Some(true),
            ..VolumeMount::default()
        });
        mounts.push(VolumeMount {
            name: CLAIM.to_owned(),
            mount_path: DATA_DIR.to_owned(),
            ..VolumeMount::default()
        });
    }

    mounts.extend(security::volumes(pod.cluster, pod.component).map(|(_, mount)| mount));
    mounts.extend(pod.overrides.volume_mounts.iter().map(|mount| VolumeMount {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        sub_path: mount.sub_path.clone(),
        read_only: Some(mount.read_only),
        ..VolumeMount::default()
    }));
    mounts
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

/// How often a probe runs, and after how many failures in a row it counts as failed.
#[derive(Clone, Copy)]
struct ProbeTiming {
    period_seconds: i32,
    failure_threshold: i32,
}

const STARTUP_TIMING: ProbeTiming = ProbeTiming {
    period_seconds: 1,
    failure_threshold: STARTUP_SECONDS,
};
const READINESS_TIMING: ProbeTiming = ProbeTiming {
    period_seconds: 2,
    failure_threshold: 2,
};
const LIVENESS_TIMING: ProbeTiming = ProbeTiming {
    period_seconds: 10,
    failure_threshold: 6,
};

fn probe(port: &str, path: &str, timing: ProbeTiming) -> Probe {
    Probe {
        http_get: Some(HTTPGetAction {
            path: Some(path.to_owned()),
            port: IntOrString::String(port.to_owned()),
            ..HTTPGetAction::default()
        }),
        period_seconds: Some(timing.period_seconds),
        timeout_seconds: Some(5),
        failure_threshold: Some(timing.failure_threshold),
        ..Probe::default()
    }
}

fn pod_security(user_id: Option<i64>) -> PodSecurityContext {
    PodSecurityContext {
        run_as_non_root: Some(true),
        run_as_user: user_id,
        run_as_group: user_id,
        fs_group: user_id,
        // Change the owner of the files only if the volume's root has the wrong owner. Doing so on
        // every start could take minutes for a full store.
        fs_group_change_policy: Some("OnRootMismatch".to_owned()),
        seccomp_profile: Some(SeccompProfile {
            type_: "RuntimeDefault".to_owned(),
            localhost_profile: None,
        }),
        ..PodSecurityContext::default()
    }
}

/// Returns the anti-affinity that keeps pods on different nodes, or `None` for the console.
///
/// If the spec's anti-affinity is `Required`, the brokers of a group never share a node, and
/// neither do the name servers. In any case, the scheduler prefers a separate node for each broker,
/// and a separate node for each name server.
fn default_affinity(pod: &PodTemplateParams<'_>) -> Option<Affinity> {
    // The console has only one pod.
    if pod.component == ClusterComponent::Console {
        return None;
    }

    // Matches the pods of this pod's component that run on the same node. `group` narrows the match
    // to one broker group.
    let node_term = |group: Option<i32>| PodAffinityTerm {
        label_selector: Some(LabelSelector {
            match_labels: Some(selector(&pod.cluster.name, Some(pod.component), group)),
            ..LabelSelector::default()
        }),
        topology_key: "kubernetes.io/hostname".to_owned(),
        ..PodAffinityTerm::default()
    };
    let avoid_own_group = WeightedPodAffinityTerm {
        weight: 100,
        pod_affinity_term: node_term(pod.group),
    };
    let avoid_own_component = WeightedPodAffinityTerm {
        weight: 50,
        pod_affinity_term: node_term(None),
    };

    // With `Required`, a hard rule separates the brokers of a group, and separates the name
    // servers.
    let is_required = pod.overrides.anti_affinity == AntiAffinity::Required;
    let required = is_required.then(|| vec![node_term(pod.group)]);

    // A broker avoids the nodes of its own group most strongly, and then the nodes of all other
    // brokers. A name server avoids the nodes of all other name servers. A preference is left out
    // if the hard rule already covers it.
    let is_broker = pod.group.is_some();
    let mut preferred = Vec::new();
    if is_broker {
        if !is_required {
            preferred.push(avoid_own_group);
        }
        preferred.push(avoid_own_component.clone());

        // Also keep the masters of different groups apart. That is impossible in dledger mode,
        // where any pod may be the master.
        if pod.cluster.mode != ClusterMode::DLedger {
            preferred.extend(avoid_masters(avoid_own_component));
        }
    } else if !is_required {
        preferred.push(avoid_own_component);
    }

    Some(Affinity {
        pod_anti_affinity: Some(PodAntiAffinity {
            preferred_during_scheduling_ignored_during_execution: non_empty_list(preferred),
            required_during_scheduling_ignored_during_execution: required,
        }),
        ..Affinity::default()
    })
}

/// Takes the anti-affinity term `avoid_brokers`, and narrows it so that it selects only masters.
/// Returns one such term for nodes and one for zones. With fixed roles, the masters are the pods
/// with ordinal 0.
///
/// Slaves get the same terms, because all pods of a group share one template. Two masters still
/// avoid each other more strongly than a master and a slave do, because the scheduler counts the
/// terms of both pods.
fn avoid_masters(avoid_brokers: WeightedPodAffinityTerm) -> [WeightedPodAffinityTerm; 2] {
    let mut by_node = avoid_brokers;
    let selector = by_node
        .pod_affinity_term
        .label_selector
        .get_or_insert_default();
    let labels = selector.match_labels.get_or_insert_default();
    labels.insert(LABEL_ORDINAL.to_owned(), "0".to_owned());

    let mut by_zone = by_node.clone();
    by_zone.weight = 25;
    by_zone.pod_affinity_term.topology_key = LABEL_ZONE.to_owned();
    [by_node, by_zone]
}

/// Returns the constraint that spreads a broker group, or the name servers, across zones.
fn default_spread(pod: &PodTemplateParams<'_>) -> Option<Vec<TopologySpreadConstraint>> {
    if pod.component == ClusterComponent::Console {
        return None;
    }

    let is_required = pod.overrides.zone_spread == ZoneSpread::Required;
    let when_unsatisfiable = if is_required {
        "DoNotSchedule"
    } else {
        "ScheduleAnyway"
    };
    Some(vec![TopologySpreadConstraint {
        max_skew: 1,
        topology_key: LABEL_ZONE.to_owned(),
        when_unsatisfiable: when_unsatisfiable.to_owned(),
        min_domains: is_required.then_some(MIN_REQUIRED_ZONES),
        label_selector: Some(LabelSelector {
            match_labels: Some(selector(&pod.cluster.name, Some(pod.component), pod.group)),
            ..LabelSelector::default()
        }),
        ..TopologySpreadConstraint::default()
    }])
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
