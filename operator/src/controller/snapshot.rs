//! Reads the input of the operator's decisions: the cluster's objects in Kubernetes, and the
//! reports of the processes in its pods.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io::{Write as _, read_to_string};
use std::sync::Arc;

use flate2::Compression;
use flate2::read::ZlibDecoder;
use flate2::write::ZlibEncoder;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{
    ConfigMap, ContainerState, ContainerStatus, PersistentVolumeClaim, Pod, PodStatus, Service,
    ServiceAccount,
};
use k8s_openapi::api::networking::v1::{Ingress, NetworkPolicy};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::ListParams;
use kube::core::NamespaceResourceScope;
use kube::{Api, Resource, ResourceExt};
use operator_core::api::MAX_REPLICAS_PER_GROUP;
use operator_core::build::{
    ANNOTATION_IGNORE, ANNOTATION_REBUILD, ANNOTATION_RESTART, CLAIM, ClusterComponent,
    LABEL_CLUSTER, LABEL_COMPONENT, LABEL_MANAGED_BY, LABEL_POD_NAME, LABEL_ZONE, MANAGED_BY,
    REBUILD_ACCEPT_LOSS, enforces_auth, listeners_of, password_rotation_of,
    requires_client_certificates, tls_of,
};
use operator_core::plan::{
    ObservedClaim, ObservedCluster, ObservedConsole, ObservedPod, PodRestartUrgency, requested_size,
};
use operator_core::record::StatefulSetRecord;
use operator_core::validate::{ValidatedClusterSpec, size_bytes};
use operator_core::{listeners, names};
use operator_executor::{ClusterAdmin, with_existing_brokers};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::image_checks::{self, is_image_check};
use super::metadata_record::{PLACEMENTS, parse_placements};
use super::strip_managed_fields;
use super::volumes::FILE_SYSTEM_RESIZE_PENDING;
use crate::controller::context::ReconcileContext;
use crate::error::{Error, KubeResultExt};

/// The state of a cluster's objects, in the form that planning needs.
pub(crate) struct ClusterSnapshot {
    pub(super) observed: ObservedCluster,
    /// The admin client for the cluster's servers.
    pub(super) servers: Arc<dyn ClusterAdmin>,
    pub(super) service_accounts: OwnedKubeObjects,
    pub(super) config_maps: OwnedKubeObjects,
    pub(super) services: OwnedKubeObjects,
    pub(super) pod_disruption_budgets: OwnedKubeObjects,
    pub(super) network_policies: OwnedKubeObjects,
    pub(super) stateful_sets: OwnedKubeObjects,
    pub(super) deployments: OwnedKubeObjects,
    pub(super) ingresses: OwnedKubeObjects,
}

/// The Kubernetes objects of one kind that belong to this RocketCluster, by name.
pub(super) type OwnedKubeObjects = BTreeMap<String, ObjectMeta>;

/// How long a pod may stay unscheduled before it is reported as failing. The delay gives a new node
/// time to appear.
const UNSCHEDULABLE_AFTER_SECONDS: i64 = 30;

/// How long a kubelet is given to expand a mounted file system. The kubelet checks each pod about
/// once a minute.
const ONLINE_RESIZE_SECONDS: i64 = 300;

/// The Kubernetes objects of a cluster, as they were read from the API server.
#[derive(Serialize, Deserialize)]
pub(super) struct LiveKubeObjects {
    service_accounts: OwnedKubeObjects,
    config_maps: Vec<ConfigMap>,
    pod_disruption_budgets: OwnedKubeObjects,
    network_policies: OwnedKubeObjects,
    services: Vec<Service>,
    stateful_sets: Vec<StatefulSet>,
    deployments: Vec<Deployment>,
    ingresses: OwnedKubeObjects,
    pods: Vec<Pod>,
    claims: Vec<PersistentVolumeClaim>,
    topic_placements: Option<String>,
}

/// A compressed [`LiveKubeObjects`], which needs about a tenth of the uncompressed memory. The
/// compressed form is cached as long as the cluster does not change.
#[derive(Clone)]
pub(crate) struct CompressedClusterSnapshot {
    /// The objects as zlib-compressed JSON.
    objects: Arc<[u8]>,
    servers: Arc<dyn ClusterAdmin>,
    pub(super) events: BTreeMap<String, String>,
}

impl CompressedClusterSnapshot {
    pub(super) fn new(objects: Arc<[u8]>, servers: &Arc<dyn ClusterAdmin>) -> Self {
        Self {
            objects,
            servers: Arc::clone(servers),
            events: BTreeMap::new(),
        }
    }

    /// Decompresses the snapshot. Returns `None` if that fails, in which case the caller reads the
    /// objects from Kubernetes again.
    pub(super) fn unpack(&self, cluster: &ValidatedClusterSpec) -> Option<ClusterSnapshot> {
        // Decompress into a string first, because serde_json parses a string several times faster
        // than a stream.
        let json = read_to_string(ZlibDecoder::new(&*self.objects)).ok()?;
        let objects: LiveKubeObjects = serde_json::from_str(&json).ok()?;
        let mut snapshot = objects.into_snapshot(cluster, &self.servers);
        snapshot.observed.events.clone_from(&self.events);
        Some(snapshot)
    }
}

/// Reads the cluster's objects from the API server. For some kinds of objects, only the metadata is
/// read.
pub(super) async fn read(
    context: &ReconcileContext,
    cluster: &ValidatedClusterSpec,
) -> Result<LiveKubeObjects, Error> {
    let managed_by_operator = selector(cluster);
    // Claims and ConfigMaps are listed by the cluster label alone, because two kinds of objects
    // lack the managed-by label:
    // - new claims;
    // - the *metadata record*, which is the ConfigMap in which the operator keeps its records of
    //   topics, consumer groups and users.
    let by_cluster = ListParams::default().labels(&format!("{LABEL_CLUSTER}={}", cluster.name));

    let (
        service_accounts,
        mut config_maps,
        pod_disruption_budgets,
        network_policies,
        services,
        stateful_sets,
        deployments,
        ingresses,
        mut pods,
        mut claims,
    ) = futures::try_join!(
        list_owned_metadata::<ServiceAccount>(context, cluster),
        list::<ConfigMap>(context, cluster, &by_cluster),
        list_owned_metadata::<PodDisruptionBudget>(context, cluster),
        list_owned_metadata::<NetworkPolicy>(context, cluster),
        list::<Service>(context, cluster, &managed_by_operator),
        list::<StatefulSet>(context, cluster, &managed_by_operator),
        list::<Deployment>(context, cluster, &managed_by_operator),
        list_owned_metadata::<Ingress>(context, cluster),
        list::<Pod>(context, cluster, &managed_by_operator),
        list::<PersistentVolumeClaim>(context, cluster, &by_cluster),
    )?;

    add_unlabeled_claims(context, cluster, &stateful_sets, &pods, &mut claims).await?;

    // The metadata record says on which broker groups each ordered topic was placed.
    let metadata_record = config_maps
        .iter()
        .find(|map| map.name_any() == names::metadata_record(&cluster.name));
    let topic_placements =
        metadata_record.and_then(|map| map.data.as_ref()?.get(PLACEMENTS).cloned());

    // Drop the ConfigMaps that lack the managed-by label. That excludes the metadata record, which
    // the controller of topics, consumer groups and users maintains.
    config_maps.retain(|map| {
        map.labels()
            .get(LABEL_MANAGED_BY)
            .is_some_and(|by| by == MANAGED_BY)
    });

    // Add the zone of each pod's node to our in-memory copy of the pod.
    context.zones.label(&context.client, &mut pods).await;
    Ok(LiveKubeObjects {
        service_accounts,
        config_maps: retain_owned(cluster, config_maps),
        pod_disruption_budgets,
        network_policies,
        services: retain_owned(cluster, services),
        stateful_sets: retain_owned(cluster, stateful_sets),
        deployments: retain_owned(cluster, deployments),
        ingresses,
        pods,
        claims,
        topic_placements,
    })
}

/// Adds to `claims` the volume claims that a user has created by hand for the servers' pods. Such a
/// claim does not have the cluster label yet, so a list by label misses it, and it must be read by
/// name.
async fn add_unlabeled_claims(
    context: &ReconcileContext,
    cluster: &ValidatedClusterSpec,
    sets: &[StatefulSet],
    pods: &[Pod],
    claims: &mut Vec<PersistentVolumeClaim>,
) -> Result<(), Error> {
    let api: Api<PersistentVolumeClaim> =
        Api::namespaced(context.client.clone(), &cluster.namespace);
    let listed_names = BTreeSet::from_iter(claims.iter().map(ResourceExt::name_any));

    // A claim is named after its pod. Consider the existing pods of the StatefulSets, which are
    // recognized by `LABEL_POD_NAME`, and the pods that the StatefulSets will create.
    let existing_pods = pods
        .iter()
        .filter(|pod| pod.labels().contains_key(LABEL_POD_NAME))
        .map(ResourceExt::name_any);
    let expected_pods = sets.iter().flat_map(|set| {
        let replicas = set
            .spec
            .as_ref()
            .and_then(|spec| spec.replicas)
            .unwrap_or(0);
        (0..replicas.min(MAX_REPLICAS_PER_GROUP))
            .map(|ordinal| format!("{}-{ordinal}", set.name_any()))
    });
    let expected_names: BTreeSet<String> = existing_pods
        .chain(expected_pods)
        .map(|pod| format!("{CLAIM}-{pod}"))
        .collect();

    for name in expected_names.difference(&listed_names) {
        claims.extend(api.get_opt(name).await.during(|| format!("read {name}"))?);
    }
    Ok(())
}

/// Returns the name of the pod to which a claim belongs, and the observed state of the claim.
/// Returns `None` if the claim is not named after a pod, or has no size.
fn observed_claim(claim: &PersistentVolumeClaim, pods: &[Pod]) -> Option<(String, ObservedClaim)> {
    let claim_name = claim.name_any();
    let pod_name = claim_name.strip_prefix(CLAIM)?.strip_prefix('-')?;
    let pod = pods.iter().find(|pod| pod.name_any() == pod_name);

    let needs_remount = pod.is_some_and(|pod| needs_remount(claim, pod));

    // The claim's size is the larger of its requested size and its capacity. A volume can be larger
    // than requested, and the request then stays lower: the operator raises a request only if the
    // volume itself is too small.
    let capacity = claim
        .status
        .as_ref()
        .and_then(|s| s.capacity.as_ref()?.get("storage"));
    let sizes = requested_size(claim)
        .into_iter()
        .chain(capacity.map(|size| size.0.clone()));

    let observed = ObservedClaim {
        metadata: claim.metadata.clone(),
        size: sizes.max_by_key(|size| size_bytes(size))?,
        needs_remount,
        volume: claim
            .spec
            .as_ref()
            .and_then(|spec| spec.volume_name.clone()),
        storage_class_name: claim
            .spec
            .as_ref()
            .and_then(|spec| spec.storage_class_name.clone()),
    };
    Some((pod_name.to_owned(), observed))
}

/// Whether `pod` must restart so that the file system on its grown volume `claim` is expanded.
///
/// The kubelet should expand the file system while the volume is mounted. If it has not done so in
/// time, the pod has to mount the volume again.
fn needs_remount(claim: &PersistentVolumeClaim, pod: &Pod) -> bool {
    // Kubernetes sets the condition `FileSystemResizePending` once the volume has grown, and
    // removes it once the file system has grown too.
    let mut conditions = claim
        .status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten());
    let pending_resize = conditions.find(|c| c.type_ == FILE_SYSTEM_RESIZE_PENDING);
    let Some(pending_since) = pending_resize.and_then(|c| c.last_transition_time.as_ref()) else {
        return false;
    };
    let Some(pod_created_at) = pod.metadata.creation_timestamp.as_ref() else {
        return false;
    };

    // A pod that was created after the volume grew has already mounted the larger volume, so
    // restarting that pod cannot help.
    let waited_seconds = super::status::now().0.as_second() - pending_since.0.as_second();
    pod_created_at <= pending_since && waited_seconds >= ONLINE_RESIZE_SECONDS
}

fn retain_owned<K: Resource>(cluster: &ValidatedClusterSpec, mut objects: Vec<K>) -> Vec<K> {
    objects.retain(|object| is_owned(cluster, object.meta()));
    objects
}

/// Returns the metadata of `objects`, by name.
fn metadata_by_name<K: Resource>(objects: &[K]) -> OwnedKubeObjects {
    objects
        .iter()
        .map(|object| (object.name_any(), object.meta().clone()))
        .collect()
}

impl LiveKubeObjects {
    /// Serializes and compresses the objects for a [`CompressedClusterSnapshot`].
    pub(super) fn pack(&self) -> Option<Arc<[u8]>> {
        let mut packed = ZlibEncoder::new(Vec::new(), Compression::fast());
        packed.write_all(&serde_json::to_vec(self).ok()?).ok()?;
        packed.finish().ok().map(Arc::from)
    }

    /// Converts the objects to a snapshot, which does not have the servers' reports yet.
    pub(super) fn into_snapshot(
        self,
        cluster: &ValidatedClusterSpec,
        servers: &Arc<dyn ClusterAdmin>,
    ) -> ClusterSnapshot {
        let services = &self.services;

        // The cluster IP of every Service, by the Service's name. A broker's Service has the same
        // name as the broker's pod, so the plan can look up a broker's IP here by pod name.
        let service_ips: BTreeMap<String, String> = services
            .iter()
            .filter_map(|service| Some((service.name_any(), cluster_ip(service)?)))
            .collect();

        // The operator remembers facts from one reconcile to the next in `StatefulSetRecord`s. Read
        // these records from the metadata of the StatefulSets and ConfigMaps.
        let config_maps = metadata_by_name(&self.config_maps);
        let sets = self.stateful_sets.iter().map(|set| &set.metadata);
        let records = StatefulSetRecord::read_all(sets.chain(config_maps.values()));

        // Fields that the objects do not determine, such as `sources` and `may_apply_update`, start
        // empty or false. Later steps of the reconcile set them.
        let pods = &self.pods;
        let mut observed = ObservedCluster {
            sources: BTreeMap::new(),
            now: super::status::now().0,
            name_server_ip: service_ips.get(&names::name_server(&cluster.name)).cloned(),
            pods: pods
                .iter()
                .filter(|pod| !is_image_check(pod) && belongs_to(pod, &self.stateful_sets))
                .map(observed_pod)
                .collect(),
            image_checks: pods
                .iter()
                .filter(|pod| is_image_check(pod) && is_owned(cluster, &pod.metadata))
                .map(|pod| (pod.name_any(), image_checks::observe(pod)))
                .collect(),
            console: self
                .deployments
                .iter()
                .find(|deployment| deployment.name_any() == names::console(&cluster.name))
                .map(|deployment| observed_console(deployment, pods)),
            broker_ips: service_ips,
            claims: self
                .claims
                .iter()
                .filter_map(|claim| observed_claim(claim, pods))
                .collect(),
            unusable_tls_secret: None,
            config_files: self
                .config_maps
                .into_iter()
                .map(|map| (map.name_any(), map.data.unwrap_or_default()))
                .collect(),
            may_apply_update: false,
            is_rolling: false,
            listeners: BTreeMap::new(),
            stateful_sets: self.stateful_sets,
            records,
            topic_placements: parse_placements(self.topic_placements.as_ref()),
            // Events are read later, and only for missing pods.
            events: BTreeMap::new(),
        };

        // Compute the listeners' addresses. Include the broker groups that are being removed,
        // because external consumers still read from those groups.
        let full_cluster = with_existing_brokers(cluster, &observed);
        observed.listeners = listeners::addresses(&full_cluster, &observed, services);

        ClusterSnapshot {
            servers: Arc::clone(servers),
            service_accounts: self.service_accounts,
            config_maps,
            pod_disruption_budgets: self.pod_disruption_budgets,
            network_policies: self.network_policies,
            services: metadata_by_name(services),
            stateful_sets: metadata_by_name(&observed.stateful_sets),
            deployments: metadata_by_name(&self.deployments),
            ingresses: self.ingresses,
            observed,
        }
    }
}

fn selector(cluster: &ValidatedClusterSpec) -> ListParams {
    ListParams::default().labels(&format!(
        "{LABEL_CLUSTER}={},{LABEL_MANAGED_BY}={MANAGED_BY}",
        cluster.name
    ))
}

/// Lists the objects of one kind that match `selector`, without their `managedFields`.
async fn list<K>(
    context: &ReconcileContext,
    cluster: &ValidatedClusterSpec,
    selector: &ListParams,
) -> Result<Vec<K>, Error>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + DeserializeOwned
        + Debug,
{
    let api: Api<K> = Api::namespaced(context.client.clone(), &cluster.namespace);
    let response = api
        .list(selector)
        .await
        .during(|| format!("list {}", K::plural(&())))?;
    let mut items = response.items;
    items.iter_mut().for_each(strip_managed_fields);
    Ok(items)
}

/// Lists the metadata of the cluster's own objects of one kind.
async fn list_owned_metadata<K>(
    context: &ReconcileContext,
    cluster: &ValidatedClusterSpec,
) -> Result<OwnedKubeObjects, Error>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + DeserializeOwned
        + Debug,
{
    let api: Api<K> = Api::namespaced(context.client.clone(), &cluster.namespace);
    let response = api
        .list_metadata(&selector(cluster))
        .await
        .during(|| format!("list {}", K::plural(&())))?;

    Ok(response
        .items
        .into_iter()
        .filter(|object| is_owned(cluster, &object.metadata))
        .map(|mut object| {
            strip_managed_fields(&mut object);
            (object.name_any(), object.metadata)
        })
        .collect())
}

/// Whether an object belongs to this RocketCluster, rather than to an earlier cluster with the same
/// name that is still being deleted. If an earlier cluster was deleted with `--cascade=orphan`, its
/// objects have no owner, and this cluster adopts them.
fn is_owned(cluster: &ValidatedClusterSpec, meta: &ObjectMeta) -> bool {
    let Some(uid) = &cluster.uid else { return true };
    let owners = meta.owner_references.as_deref().unwrap_or_default();
    owners.is_empty() || owners.iter().any(|owner| owner.uid == *uid)
}

/// Whether a pod belongs to one of `sets`, or has no owner.
fn belongs_to(pod: &Pod, sets: &[StatefulSet]) -> bool {
    let owners = pod.metadata.owner_references.as_deref().unwrap_or_default();
    // Accept pods without an owner. While a StatefulSet is recreated, its pods have no owner until
    // the new StatefulSet adopts them.
    owners.is_empty()
        || owners.iter().any(|owner| {
            sets.iter()
                .any(|set| set.metadata.uid.as_deref() == Some(&owner.uid))
        })
}

fn cluster_ip(service: &Service) -> Option<String> {
    service
        .spec
        .as_ref()?
        .cluster_ip
        .clone()
        .filter(|ip| !ip.is_empty() && ip != "None")
}

/// Extracts from a pod what the plan needs to know. The field `server` is filled in later, with the
/// report of the server that runs in the pod.
fn observed_pod(pod: &Pod) -> ObservedPod {
    let annotation = |name: &str| pod.annotations().get(name).map(String::as_str);
    ObservedPod {
        name: pod.name_any(),
        uid: pod.uid().unwrap_or_default(),
        ip: ip_of(pod),
        port: None,
        node: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        zone: pod.labels().get(LABEL_ZONE).cloned(),
        node_ip: pod
            .status
            .as_ref()
            .and_then(|status| status.host_ip.clone()),
        revision: pod.labels().get("controller-revision-hash").cloned(),
        image: pod
            .spec
            .as_ref()
            .and_then(|spec| spec.containers.first()?.image.clone()),
        ready: condition(pod, "Ready").is_some_and(|c| c.status == "True"),
        ready_changed: condition(pod, "Ready")
            .and_then(|c| Some(c.last_transition_time.as_ref()?.0)),
        terminating: pod.metadata.deletion_timestamp.is_some(),
        failure_reason: failure_reason(pod),
        restart: match annotation(ANNOTATION_RESTART) {
            Some("in-turn") => Some(PodRestartUrgency::InTurn),
            Some("now") => Some(PodRestartUrgency::Now),
            _ => None,
        },
        ignored: annotation(ANNOTATION_IGNORE) == Some("true"),
        rebuild: matches!(
            annotation(ANNOTATION_REBUILD),
            Some("true" | REBUILD_ACCEPT_LOSS)
        ),
        accepts_loss: annotation(ANNOTATION_REBUILD) == Some(REBUILD_ACCEPT_LOSS),
        tls: pod.spec.as_ref().and_then(tls_of),
        listeners: pod.spec.as_ref().map(listeners_of).unwrap_or_default(),
        enforces_users: pod.spec.as_ref().is_some_and(enforces_auth),
        requires_client_certificates: pod.spec.as_ref().is_some_and(requires_client_certificates),
        password_rotation: pod.spec.as_ref().and_then(password_rotation_of),
        server: None,
    }
}

/// Returns the state of the console, from its Deployment and from its pods among `pods`.
fn observed_console(deployment: &Deployment, pods: &[Pod]) -> ObservedConsole {
    let status = deployment.status.as_ref();
    let creation_failure = || {
        let mut conditions = status?.conditions.iter().flatten();
        let failure = conditions.find(|c| c.type_ == "ReplicaFailure" && c.status == "True")?;
        Some(with_message(
            failure.reason.clone().unwrap_or_default(),
            failure.message.clone(),
        ))
    };

    let component = |pod: &Pod| pod.labels().get(LABEL_COMPONENT).cloned();
    let console_pods = pods
        .iter()
        .filter(|pod| component(pod).as_deref() == Some(ClusterComponent::Console.as_str()));
    let mut pod_failures = console_pods
        .filter(|pod| pod.metadata.deletion_timestamp.is_none())
        .filter_map(failure_reason);

    ObservedConsole {
        available: status.and_then(|status| status.available_replicas) > Some(0),
        is_rolling: status.is_none_or(|status| {
            status.observed_generation < deployment.metadata.generation
                || status.updated_replicas < status.replicas
        }),
        failure_reason: pod_failures.next().or_else(creation_failure),
    }
}

fn ip_of(pod: &Pod) -> Option<String> {
    let ip = pod.status.as_ref()?.pod_ip.clone()?;
    (!ip.is_empty()).then_some(ip)
}

fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a k8s_openapi::api::core::v1::PodCondition> {
    pod.status
        .as_ref()?
        .conditions
        .as_ref()?
        .iter()
        .find(|c| c.type_ == kind)
}

/// The reasons in a container's `waiting` state that mean that the container will start by itself.
/// A container that waits for any other reason needs intervention.
const STARTING_REASONS: [&str; 2] = ["ContainerCreating", "PodInitializing"];

/// Returns why a pod is failing, or `None` if it is running, starting or stopping normally.
pub(super) fn failure_reason(pod: &Pod) -> Option<String> {
    if let Some(due) = &pod.metadata.deletion_timestamp {
        return stuck_terminating_reason(pod, due);
    }
    let status = pod.status.as_ref()?;

    // The pod was evicted, or its node rejected it.
    if status.phase.as_deref() == Some("Failed") {
        let reason = status.reason.clone().unwrap_or_else(|| "Failed".to_owned());
        return Some(with_message(reason, status.message.clone()));
    }

    waiting_container_reason(status)
        .or_else(|| crash_loop_reason(status))
        .or_else(|| unschedulable_reason(pod))
}

/// Returns why a container is waiting, if the container needs intervention. Containers that are
/// just starting normally are ignored.
fn waiting_container_reason(status: &PodStatus) -> Option<String> {
    let init_containers = status.init_container_statuses.iter().flatten();
    let main_containers = status.container_statuses.iter().flatten();
    init_containers
        .chain(main_containers)
        .find_map(|container| {
            let waiting = container.state.as_ref()?.waiting.as_ref()?;
            let reason = waiting.reason.clone()?;
            if STARTING_REASONS.contains(&reason.as_str()) {
                return None;
            }

            // Prefer the last output of the process. It is more useful than Kubernetes' message,
            // which only announces the next restart.
            let message = termination_message(container).or_else(|| waiting.message.clone());
            Some(with_message(reason, message))
        })
}

/// Detects a crash loop that the kubelet does not report as such: a container whose last two runs
/// have both failed. Between two attempts, the kubelet may show the container as terminated for a
/// long time, instead of as waiting in `CrashLoopBackOff`.
fn crash_loop_reason(status: &PodStatus) -> Option<String> {
    // The reason "Unknown" means that the kubelet has lost track of the container, for example in a
    // reboot of the node. That is not a crash.
    let has_failed = |state: &Option<ContainerState>| {
        let end = state.as_ref().and_then(|state| state.terminated.as_ref());
        end.is_some_and(|end| end.exit_code != 0 && end.reason.as_deref() != Some("Unknown"))
    };
    let container = status
        .container_statuses
        .iter()
        .flatten()
        .find(|c| has_failed(&c.state) && has_failed(&c.last_state))?;
    Some(with_message(
        "CrashLoopBackOff".to_owned(),
        termination_message(container),
    ))
}

/// Returns why a pod has no node, once that has lasted for [`UNSCHEDULABLE_AFTER_SECONDS`].
fn unschedulable_reason(pod: &Pod) -> Option<String> {
    let scheduled = condition(pod, "PodScheduled")?;
    let elapsed_seconds = scheduled.last_transition_time.as_ref().map_or(0, |time| {
        super::status::now().0.as_second() - time.0.as_second()
    });
    if scheduled.status != "False" || elapsed_seconds < UNSCHEDULABLE_AFTER_SECONDS {
        return None;
    }

    let reason = scheduled
        .reason
        .clone()
        .unwrap_or_else(|| "Unschedulable".to_owned());
    Some(with_message(reason, scheduled.message.clone()))
}

fn with_message(reason: String, message: Option<String>) -> String {
    match message.filter(|message| !message.is_empty()) {
        Some(message) => format!("{reason}: {message}"),
        None => reason,
    }
}

/// How long after its deletion deadline a terminating pod is reported as stuck. A healthy node
/// confirms shortly after the deadline that the pod has stopped. A lost node never does, so
/// Kubernetes keeps the pod until a person intervenes.
const GONE_AFTER_SECONDS: i64 = 30;

/// Returns why a terminating pod still exists well after its deletion `deadline`.
fn stuck_terminating_reason(pod: &Pod, deadline: &Time) -> Option<String> {
    let overdue_seconds = super::status::now().0.as_second() - deadline.0.as_second();
    if overdue_seconds < GONE_AFTER_SECONDS {
        return None;
    }

    if let Some(finalizer) = pod.finalizers().first() {
        return Some(format!(
            "it has stopped, but the finalizer {finalizer} blocks its deletion"
        ));
    }

    let node = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.node_name.clone())
        .unwrap_or_default();
    Some(format!(
        "node {node} does not confirm that it has stopped; if the node is gone for good, `kubectl taint node {node} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute` releases the pod"
    ))
}

/// The maximum number of characters that a failure message quotes from the last output line of a
/// process.
const MAX_TERMINATION_MESSAGE: usize = 500;

/// The last line that a process wrote before it failed.
fn termination_message(container: &ContainerStatus) -> Option<String> {
    let termination = container.last_state.as_ref()?.terminated.as_ref()?;
    // After an out-of-memory kill there is no last line, because the process had no chance to write
    // one.
    if termination.reason.as_deref() == Some("OOMKilled") {
        return Some("OOMKilled: it needed more memory than its limit".to_owned());
    }

    let line = termination
        .message
        .as_ref()?
        .lines()
        .rev()
        .find(|line| !line.trim().is_empty())?;
    Some(line.trim().chars().take(MAX_TERMINATION_MESSAGE).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(status: Value) -> Pod {
        serde_json::from_value(json!({
            "metadata": {"name": "demo-broker-0-0", "uid": "u", "labels": {"controller-revision-hash": "r1"}},
            "status": status,
        }))
        .unwrap()
    }

    #[test]
    fn a_pod_is_converted_to_its_observed_state() {
        let well = observed_pod(&pod(
            json!({"conditions": [{"type": "Ready", "status": "True"}]}),
        ));
        assert!(well.ready && !well.terminating && well.failure_reason.is_none());
        assert_eq!(
            (well.uid.as_str(), well.revision.as_deref()),
            ("u", Some("r1"))
        );
        assert!(!observed_pod(&pod(json!({}))).ready);
    }

    #[test]
    fn failure_reasons_of_pods() {
        let waiting = |reason: &str, message: Value| {
            pod(json!({"containerStatuses": [{
                "name": "broker", "image": "", "imageID": "", "ready": false, "restartCount": 3,
                "state": {"waiting": {"reason": reason, "message": message}},
            }]}))
        };
        assert_eq!(
            failure_reason(&waiting("ContainerCreating", json!(null))),
            None
        );
        assert_eq!(
            failure_reason(&waiting("CrashLoopBackOff", json!(null))).unwrap(),
            "CrashLoopBackOff"
        );
        assert_eq!(
            failure_reason(&waiting("ErrImagePull", json!("not found"))).unwrap(),
            "ErrImagePull: not found"
        );

        let mut crashed = waiting(
            "CrashLoopBackOff",
            json!("back-off 10s restarting failed container"),
        );
        let mut status = serde_json::to_value(&crashed.status).unwrap();
        status["containerStatuses"][0]["lastState"] = json!({"terminated": {"exitCode": 1,
            "message": "boot\n/etc/rocketmq/x.conf:3: fileReservedTime=soon: takes a whole number\n"}});
        crashed.status = serde_json::from_value(status).unwrap();
        assert_eq!(
            failure_reason(&crashed).unwrap(),
            "CrashLoopBackOff: /etc/rocketmq/x.conf:3: fileReservedTime=soon: takes a whole number"
        );

        let mut status = serde_json::to_value(&crashed.status).unwrap();
        status["containerStatuses"][0]["state"] = json!({"terminated": {"exitCode": 1}});
        assert_eq!(failure_reason(&pod(status)), failure_reason(&crashed));
        let unscheduled = |since: &str| {
            pod(json!({"conditions": [{
                "type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "0/3 nodes", "lastTransitionTime": since,
            }]}))
        };
        assert_eq!(
            failure_reason(&unscheduled("2020-01-01T00:00:00Z")).unwrap(),
            "Unschedulable: 0/3 nodes"
        );
        assert_eq!(failure_reason(&unscheduled("2999-01-01T00:00:00Z")), None);

        let init = pod(
            json!({"initContainerStatuses": [{"name": "mesh", "image": "", "imageID": "", "ready": false, "restartCount": 0,
            "state": {"waiting": {"reason": "ImageInspectError"}}}]}),
        );
        assert_eq!(failure_reason(&init).unwrap(), "ImageInspectError");

        let evicted = pod(
            json!({"phase": "Failed", "reason": "Evicted", "message": "The node was low on resource: memory."}),
        );
        assert_eq!(
            failure_reason(&evicted).unwrap(),
            "Evicted: The node was low on resource: memory."
        );
    }

    #[test]
    fn a_pod_stuck_in_terminating_is_reported() {
        let deleted = |due: &str, finalizers: Value| -> Pod {
            serde_json::from_value(json!({"metadata": {"name": "demo-broker-0-0", "deletionTimestamp": due, "finalizers": finalizers},
                "spec": {"nodeName": "node7", "containers": []}}))
            .unwrap()
        };
        assert_eq!(
            failure_reason(&deleted("2999-01-01T00:00:00Z", json!([]))),
            None
        );
        let lost = failure_reason(&deleted("2020-01-01T00:00:00Z", json!([]))).unwrap();
        assert!(
            lost.starts_with("node node7 does not confirm that it has stopped"),
            "{lost}"
        );
        let held =
            failure_reason(&deleted("2020-01-01T00:00:00Z", json!(["example.org/x"]))).unwrap();
        assert!(held.contains("example.org/x"), "{held}");
    }

    #[test]
    fn a_headless_service_has_no_address() {
        let service = |ip: Value| {
            serde_json::from_value(json!({"metadata": {}, "spec": {"clusterIP": ip}})).unwrap()
        };
        assert_eq!(cluster_ip(&service(json!("None"))), None);
        assert_eq!(cluster_ip(&service(json!(null))), None);
        assert_eq!(
            cluster_ip(&service(json!("10.96.0.7"))).as_deref(),
            Some("10.96.0.7")
        );
    }
}
