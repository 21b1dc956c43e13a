//! Turns Kubernetes objects into a plan for running their pods as local processes. The plan lists
//! each pod's program, arguments, environment, files and directories. It also has a hosts file that
//! replaces the cluster's DNS. This module does no I/O.

mod backup;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use config::properties::{DYNAMIC_MARK, Properties, config_hash, environment_name};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Container, EnvVar, PodSpec, Service, Volume};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use operator_core::build::{
    BACKUP, CONTROLLER_ADDRESSES, CONTROLLER_PEERS, DesiredKubeObjects, ENABLE_CONTROLLER_MODE,
    LABEL_COMPONENT, RESTORE, TLS_VOLUMES, enforces_auth, password_rotation_of, tls_of,
};
use operator_core::validate::{PasswordRotation, ValidatedTlsSpec};

pub(crate) use self::backup::HelperContainerSpec;
use crate::state::ConfiguredBrokerRole;
use crate::state::network::{
    FIRST_BROKER, FIRST_NAME_SERVER, LoopbackNetwork, PodAddressAllocator,
};
use crate::state::secrets::{self, KubeSecretsByName};

/// The default termination grace period of Kubernetes.
const DEFAULT_GRACE: Duration = Duration::from_secs(30);
/// How long a stopping broker waits for clients to update their routes. A local cluster needs only
/// a short wait.
const LOCAL_DRAIN_MS: &str = "200";
/// The config key with the address from which a slave replicates.
const MASTER: &str = "haMasterAddress";
const NAME_SERVERS_VARIABLE: &str = "ROCKETMQ_NAMESRV_ADDR";
/// The config key that makes a broker a member of a DLedger group.
const ENABLE_DLEDGER: &str = "enableDLegerCommitLog";
const PEERS: &str = "dLegerPeers";

/// The program that a pod runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LocalPodProgramKind {
    NameServer,
    Broker,
}

impl LocalPodProgramKind {
    pub(crate) fn command(self) -> &'static str {
        match self {
            Self::NameServer => "mqnamesrv",
            Self::Broker => "mqbroker",
        }
    }
}

/// Everything that is needed to run one pod as a local process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalPodSpec {
    pub(crate) name: String,
    pub(crate) program: LocalPodProgramKind,
    /// The role that the broker's config file gives it, or `None` for a name server.
    pub(crate) configured_role: Option<ConfiguredBrokerRole>,
    /// The hash of the pod's config file as it appears in the ConfigMap. The process reports a
    /// different hash, because its local copy of the file contains local paths.
    pub(crate) config_hash: Option<String>,
    pub(crate) args: Vec<String>,
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) files: BTreeMap<PathBuf, String>,
    pub(crate) directories: Vec<PathBuf>,
    pub(crate) log: PathBuf,
    /// Address for clients.
    pub(crate) address: SocketAddr,
    /// Address of `/livez` and `/readyz`.
    pub(crate) health_probe_address: SocketAddr,
    /// Address for gRPC clients.
    pub(crate) grpc: Option<SocketAddr>,
    pub(crate) termination_grace: Duration,
    /// The members of the pod's DLedger group: `host:port` by member ID.
    pub(crate) dledger_peers: BTreeMap<String, String>,
    /// The pod's TLS settings and certificates.
    pub(crate) tls: Option<ValidatedTlsSpec>,
    /// Whether the broker rejects unauthenticated requests.
    pub(crate) enforces_users: bool,
    /// The state of the password rotation, which determines the internal user with which the broker
    /// signs its requests.
    pub(crate) signing_user: Option<PasswordRotation>,
    /// The process that restores a backup. It runs to completion before the broker starts.
    pub(crate) restore_init_container: Option<HelperContainerSpec>,
    /// The process that makes backups. It runs alongside the broker.
    pub(crate) backup_sidecar: Option<HelperContainerSpec>,
}

impl LocalPodSpec {
    /// The pod's name server addresses, if they are fixed at startup instead of being resolved by
    /// name.
    pub(crate) fn fixed_name_servers(&self) -> Option<&String> {
        self.env.get(NAME_SERVERS_VARIABLE)
    }

    /// Whether a process that was started with this spec can keep running when its spec becomes
    /// `other`.
    ///
    /// The specs may differ in their dynamic keys and in the members of the DLedger group, because
    /// a running broker can change these. The specs may also differ in the init container, because
    /// that container has already run.
    pub(crate) fn can_update_in_place_to(&self, other: &Self) -> bool {
        self.static_part() == other.static_part()
    }

    /// A copy of this spec without the parts that can change without a restart.
    fn static_part(&self) -> Self {
        let mut pod = self.clone();
        pod.dledger_peers.clear();
        pod.restore_init_container = None;
        pod.env.remove(&environment_name(PEERS));

        // Drop the dynamic keys, which follow the line `DYNAMIC_MARK` in a config file.
        for text in pod.files.values_mut() {
            *text = text
                .lines()
                .take_while(|line| *line != DYNAMIC_MARK)
                .collect();
        }
        pod
    }
}

/// All pods, and the host names by which they find each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalClusterPlan {
    /// All pods of the cluster, with the name servers first.
    pub(crate) pods: Vec<LocalPodSpec>,
    pub(crate) hosts_file: String,
    pub(crate) name_servers: Vec<SocketAddr>,
}

/// A pod of a StatefulSet that has been assigned a local address.
struct PlacedPod<'a> {
    name: String,
    labels: BTreeMap<String, String>,
    stateful_set: &'a StatefulSet,
    ip: IpAddr,
    address_slot: u8,
    program: LocalPodProgramKind,
}

/// Plans one local process for each pod of `objects`, and assigns addresses to the pods that have
/// none yet. `directory` is the cluster's data directory.
pub(crate) fn plan(
    objects: &DesiredKubeObjects,
    secrets: &KubeSecretsByName,
    addresses: &mut PodAddressAllocator,
    directory: &Path,
) -> Result<LocalClusterPlan> {
    let all_pods = place_pods(objects, addresses)?;

    // Collect the name servers' addresses first, because the brokers' specs may contain them.
    let mut name_servers = Vec::new();
    for pod in &all_pods {
        if pod.program == LocalPodProgramKind::NameServer {
            let port = local_port(container(pod)?, "remoting", addresses, pod.address_slot)?;
            name_servers.push(SocketAddr::new(pod.ip, port));
        }
    }

    let pods = all_pods
        .iter()
        .map(|pod| {
            make_pod(
                pod,
                &all_pods,
                objects,
                secrets,
                addresses,
                directory,
                &name_servers,
            )
        })
        .collect::<Result<_>>()?;
    Ok(LocalClusterPlan {
        pods,
        hosts_file: hosts(&objects.services, &all_pods),
        name_servers,
    })
}

/// Expands the StatefulSets into pods and assigns an address to each. Name servers come first.
fn place_pods<'a>(
    objects: &'a DesiredKubeObjects,
    addresses: &mut PodAddressAllocator,
) -> Result<Vec<PlacedPod<'a>>> {
    let mut placed = Vec::new();
    for stateful_set in &objects.stateful_sets {
        let set_name = name_of(&stateful_set.metadata.name)?;
        let spec = stateful_set
            .spec
            .as_ref()
            .context("a StatefulSet has no spec")?;
        let labels = spec
            .template
            .metadata
            .as_ref()
            .and_then(|m| m.labels.clone())
            .unwrap_or_default();

        // Each pod gets a numbered slot, which determines its local address. Name servers and
        // brokers take their slots from different ranges.
        let (program, first_slot) = match labels.get(LABEL_COMPONENT).map(String::as_str) {
            Some("namesrv") => (LocalPodProgramKind::NameServer, FIRST_NAME_SERVER),
            Some("broker") => (LocalPodProgramKind::Broker, FIRST_BROKER),
            other => bail!("StatefulSet {set_name}: no program is known for component {other:?}"),
        };

        for ordinal in 0..spec.replicas.unwrap_or(1) {
            // Name and label the pod as the StatefulSet controller would, because Services may
            // select pods by these labels.
            let pod_name = format!("{set_name}-{ordinal}");
            let mut labels = labels.clone();
            labels.insert(
                "statefulset.kubernetes.io/pod-name".to_owned(),
                pod_name.clone(),
            );
            labels.insert(
                "apps.kubernetes.io/pod-index".to_owned(),
                ordinal.to_string(),
            );

            let slot = addresses.assign_slot(&pod_name, first_slot)?;
            placed.push(PlacedPod {
                name: pod_name,
                labels,
                stateful_set,
                ip: addresses.ip(slot),
                address_slot: slot,
                program,
            });
        }
    }

    placed.sort_by_key(|p| p.program);
    Ok(placed)
}

fn name_of(name: &Option<String>) -> Result<&str> {
    name.as_deref().context("an object has no name")
}

fn pod_spec<'a>(pod: &PlacedPod<'a>) -> Result<&'a PodSpec> {
    pod.stateful_set
        .spec
        .as_ref()
        .and_then(|s| s.template.spec.as_ref())
        .with_context(|| format!("{} has no pod template", pod.name))
}

/// Returns the pod's server container. Fails if the pod has any additional container, except for
/// the operator's own restore and backup containers.
fn container<'a>(pod: &PlacedPod<'a>) -> Result<&'a Container> {
    let spec = pod_spec(pod)?;
    let has_custom_init_container = spec
        .init_containers
        .iter()
        .flatten()
        .any(|c| !backup::is_ours(c, RESTORE));
    if has_custom_init_container {
        bail!(
            "{} has an init container, which works only in Kubernetes",
            pod.name
        );
    }

    match spec.containers.as_slice() {
        [server] => Ok(server),
        [server, sidecar] if backup::is_ours(sidecar, BACKUP) => Ok(server),
        containers => bail!(
            "{} has {} containers; a local process can replace only one",
            pod.name,
            containers.len()
        ),
    }
}

/// The local port for the container port with this name. `slot` is the pod's
/// `address_slot`.
fn local_port(
    container: &Container,
    name: &str,
    addresses: &PodAddressAllocator,
    slot: u8,
) -> Result<u16> {
    let ports = container.ports.as_deref().unwrap_or_default();
    let (index, port) = ports
        .iter()
        .enumerate()
        .find(|(_, p)| p.name.as_deref() == Some(name))
        .with_context(|| format!("container {} has no port {name}", container.name))?;
    let container_port = u16::try_from(port.container_port).context("a port is out of range")?;
    Ok(addresses.port(slot, index, container_port))
}

/// The role that a broker's config file gives it.
fn configured_role(config: &Properties) -> ConfiguredBrokerRole {
    let is_on = |key| config.get(key) == Some("true");
    if is_on(ENABLE_DLEDGER) || is_on(ENABLE_CONTROLLER_MODE) {
        ConfiguredBrokerRole::Elected
    } else if config.get("brokerRole") == Some("SLAVE") {
        ConfiguredBrokerRole::Slave
    } else {
        ConfiguredBrokerRole::Master
    }
}

/// Translates a `host:port` whose host is the DNS name of a pod to that pod's local address.
fn local_address(
    target: &str,
    placed: &[PlacedPod<'_>],
    addresses: &PodAddressAllocator,
) -> Result<SocketAddr> {
    let (host, port) = target.rsplit_once(':').context("the address has no port")?;
    let port: i32 = port.parse().context("its port is not a number")?;

    let name = host.split('.').next().unwrap_or_default();
    let pod = placed
        .iter()
        .find(|p| p.name == name)
        .context("there is no such pod")?;

    let ports = container(pod)?.ports.as_deref().unwrap_or_default();
    let index = ports
        .iter()
        .position(|p| p.container_port == port)
        .context("the pod has no such port")?;
    let port = addresses.port(pod.address_slot, index, u16::try_from(port)?);
    Ok(SocketAddr::new(pod.ip, port))
}

/// Parses the members of a DLedger group, written as `id-host:port` separated by `;`, into a map
/// from ID to address.
fn parse_dledger_peers(peers: &str) -> Result<BTreeMap<String, String>> {
    peers
        .split(';')
        .map(str::trim)
        .filter(|peer| !peer.is_empty())
        .map(|peer| {
            let (id, target) = peer
                .split_once('-')
                .context("a member has no id; expected id-host:port")?;
            Ok((id.to_owned(), target.to_owned()))
        })
        .collect()
}

/// The reverse of [`parse_dledger_peers`].
fn peer_list(members: &BTreeMap<String, String>) -> String {
    let peers = members
        .iter()
        .map(|(id, address)| format!("{id}-{address}"));
    Vec::from_iter(peers).join(";")
}

/// Like [`parse_dledger_peers`], but translates each member's address to its local address.
fn local_dledger_peers(
    peers: &str,
    placed: &[PlacedPod<'_>],
    addresses: &PodAddressAllocator,
) -> Result<BTreeMap<String, String>> {
    let mut members = parse_dledger_peers(peers)?;
    for target in members.values_mut() {
        *target = local_address(target, placed, addresses)?.to_string();
    }
    Ok(members)
}

/// Translates one Kubernetes pod into the spec of a local process, with local paths, addresses and
/// ports.
///
/// On the local machine, either each pod has a loopback address of its own, or all pods share one
/// address and differ only in their ports. `addresses` says which.
///
/// `all_pods` and `name_servers` are used to resolve references to other pods. `directory` is the
/// cluster's data directory.
fn make_pod(
    pod: &PlacedPod<'_>,
    all_pods: &[PlacedPod<'_>],
    objects: &DesiredKubeObjects,
    secrets: &KubeSecretsByName,
    addresses: &PodAddressAllocator,
    directory: &Path,
    name_servers: &[SocketAddr],
) -> Result<LocalPodSpec> {
    let spec = pod_spec(pod)?;
    let container = container(pod)?;
    let is_broker = pod.program == LocalPodProgramKind::Broker;

    // Resolve the environment. Replace the container's paths in the arguments and files with local
    // paths.
    let mut env = environment(pod, container.env.as_deref().unwrap_or_default(), secrets);
    let mounts = mounts(pod, spec, container, secrets, directory)?;
    let args: Vec<String> = container
        .args
        .iter()
        .flatten()
        .map(|argument| localize_argument(&expand(argument, &env), &mounts))
        .collect();
    let files = config_map_files(pod, spec, objects, &mounts, directory)?;
    let directories = mounts.values().cloned().collect();

    // Parse the server's config file, if the pod has one.
    let config_text = objects.config_of(&pod.name);
    let parsed_config = config_text
        .map(|text| Properties::parse(text.as_bytes()))
        .transpose()
        .with_context(|| format!("the configuration of {}", pod.name))?;
    let config = parsed_config.as_ref();

    // The pod's slot is a number that determines its local address and ports.
    let slot = pod.address_slot;
    let http_port = local_port(container, probe_port(container), addresses, slot)?;
    let remoting_port = local_port(container, "remoting", addresses, slot)?;
    let grpc_port = local_port(container, "grpc", addresses, slot).ok();

    add_local_env(&mut env, pod, directory);

    // Read the members of the pod's DLedger group, if any. If each pod has its own address, the
    // configured host names work unchanged, because a generated hosts file resolves them.
    let peers_setting = config.and_then(|config| config.get(PEERS));
    let peers_error_context = || format!("{PEERS} of {}", pod.name);
    let mut dledger_peers = match peers_setting {
        Some(text) => parse_dledger_peers(text).with_context(peers_error_context)?,
        None => BTreeMap::new(),
    };

    // With a shared address, a host name no longer identifies a pod. So override the pod's own
    // ports, and replace all references to other pods with their local addresses and ports.
    let shares_address = matches!(addresses.network, LoopbackNetwork::Shared { .. });
    if shares_address {
        env.insert("ROCKETMQ_LISTEN_PORT".to_owned(), remoting_port.to_string());
        env.insert("ROCKETMQ_HTTP_PORT".to_owned(), http_port.to_string());
        override_controller_addresses(&mut env, config, all_pods, addresses)?;
    }

    // A broker has further ports, and also refers to its name servers and to its group's members.
    if shares_address && is_broker {
        override_broker_ports(&mut env, pod, container, addresses)?;
        override_broker_addresses(&mut env, config, all_pods, addresses, name_servers)?;
        if let Some(text) = peers_setting {
            dledger_peers =
                local_dledger_peers(text, all_pods, addresses).with_context(peers_error_context)?;
            env.insert(environment_name(PEERS), peer_list(&dledger_peers));
        }
    }

    let configured_role = if is_broker {
        config.map(configured_role)
    } else {
        None
    };

    // A pod may have two helper containers, which restore and back up its data.
    let helper_planner = backup::HelperPlanner {
        pod,
        all_pods,
        objects,
        secrets,
        addresses,
        directory,
    };
    Ok(LocalPodSpec {
        restore_init_container: helper_planner.plan(RESTORE)?,
        backup_sidecar: helper_planner.plan(BACKUP)?,
        name: pod.name.clone(),
        program: pod.program,
        configured_role,
        config_hash: config_text.map(|text| config_hash(text.as_bytes())),
        args,
        env,
        files,
        directories,
        log: directory.join("logs").join(format!("{}.log", pod.name)),
        address: SocketAddr::new(pod.ip, remoting_port),
        health_probe_address: SocketAddr::new(pod.ip, http_port),
        grpc: grpc_port.map(|port| SocketAddr::new(pod.ip, port)),
        termination_grace: termination_grace(spec),
        dledger_peers,
        tls: tls_of(spec),
        enforces_users: enforces_auth(spec),
        signing_user: password_rotation_of(spec),
    })
}

/// Returns how long the processes of a pod may take to stop before they are killed.
fn termination_grace(spec: &PodSpec) -> Duration {
    spec.termination_grace_period_seconds
        .and_then(|seconds| u64::try_from(seconds).ok())
        .map_or(DEFAULT_GRACE, Duration::from_secs)
}

/// Returns the files of the pod's ConfigMap volumes, keyed by local path. In their contents, paths
/// inside the container's `mounts` are replaced with local paths.
fn config_map_files(
    pod: &PlacedPod<'_>,
    spec: &PodSpec,
    objects: &DesiredKubeObjects,
    mounts: &BTreeMap<String, PathBuf>,
    directory: &Path,
) -> Result<BTreeMap<PathBuf, String>> {
    let pod_directory = directory.join(&pod.name);
    let mut files = BTreeMap::new();

    for volume in spec.volumes.iter().flatten() {
        let Some(source) = &volume.config_map else {
            continue;
        };
        let Some(config_map) = objects
            .config_maps
            .iter()
            .find(|m| m.metadata.name.as_deref() == Some(source.name.as_str()))
        else {
            bail!(
                "{}: ConfigMap {} is not part of this cluster; it cannot be mounted here",
                pod.name,
                source.name
            );
        };

        for (file_name, text) in config_map.data.iter().flatten() {
            // The ConfigMap of a broker group has a file `<pod name>.conf` for each member. If
            // there is such a file for this pod, the pod gets only that file. Otherwise it gets all
            // files.
            let has_own_file = objects.config_of(&pod.name).is_some();
            let needs_file = !has_own_file || *file_name == format!("{}.conf", pod.name);
            if needs_file {
                let path = pod_directory.join(&volume.name).join(file_name);
                files.insert(path, localize_properties(text, mounts));
            }
        }
    }
    Ok(files)
}

/// Adds the environment variables that a server needs only when it runs as a local process.
fn add_local_env(env: &mut BTreeMap<String, String>, pod: &PlacedPod<'_>, directory: &Path) {
    env.insert("ROCKETMQ_BIND_ADDRESS".to_owned(), pod.ip.to_string());
    env.insert(
        "ROCKETMQ_HOSTS_FILE".to_owned(),
        directory.join("hosts").display().to_string(),
    );
    if pod.program == LocalPodProgramKind::Broker {
        env.insert(
            "ROCKETMQ_SHUTDOWN_DRAIN_MS".to_owned(),
            LOCAL_DRAIN_MS.to_owned(),
        );
    }
}

/// Replaces the controllers' host names with local addresses. This is needed when all pods share
/// one IP address.
fn override_controller_addresses(
    env: &mut BTreeMap<String, String>,
    config: Option<&Properties>,
    all_pods: &[PlacedPod<'_>],
    addresses: &PodAddressAllocator,
) -> Result<()> {
    if let Some(text) = config.and_then(|config| config.get(CONTROLLER_PEERS)) {
        let peers = local_dledger_peers(text, all_pods, addresses).context(CONTROLLER_PEERS)?;
        env.insert(environment_name(CONTROLLER_PEERS), peer_list(&peers));
    }

    if let Some(text) = config.and_then(|config| config.get(CONTROLLER_ADDRESSES)) {
        let controllers = text
            .split(';')
            .map(|target| Ok(local_address(target, all_pods, addresses)?.to_string()))
            .collect::<Result<Vec<String>>>()
            .context(CONTROLLER_ADDRESSES)?;
        env.insert(
            environment_name(CONTROLLER_ADDRESSES),
            controllers.join(";"),
        );
    }
    Ok(())
}

/// Overrides a broker's HA, sidecar and gRPC ports. This is needed when all pods share one IP
/// address.
///
/// The VIP channel needs no override: its port is always two below the main port, and each pod's
/// block of ports has room for it.
fn override_broker_ports(
    env: &mut BTreeMap<String, String>,
    pod: &PlacedPod<'_>,
    container: &Container,
    addresses: &PodAddressAllocator,
) -> Result<()> {
    let slot = pod.address_slot;
    if let Ok(port) = local_port(container, "ha", addresses, slot) {
        env.insert(environment_name("haListenPort"), port.to_string());
    }
    if let Some(port) = env.get_mut(&environment_name("backupSidecarPort")) {
        *port = backup::sidecar_port(addresses, pod)?.to_string();
    }
    if let Ok(port) = local_port(container, "grpc", addresses, slot) {
        env.insert(environment_name("grpcServerPort"), port.to_string());
    }
    Ok(())
}

/// Overrides the addresses of a broker's name servers and master. This is needed when all pods
/// share one IP address.
fn override_broker_addresses(
    env: &mut BTreeMap<String, String>,
    config: Option<&Properties>,
    all_pods: &[PlacedPod<'_>],
    addresses: &PodAddressAllocator,
    name_servers: &[SocketAddr],
) -> Result<()> {
    let value_of = |key: &str| config.and_then(|config| config.get(key));

    // The first entry of `namesrvAddr` stands for this cluster's name servers, so replace it with
    // their local addresses. Keep any further entries, which belong to a cluster that is being
    // migrated into this one.
    let external = value_of("namesrvAddr")
        .unwrap_or_default()
        .split(';')
        .skip(1);
    let mut list: Vec<String> = name_servers.iter().map(ToString::to_string).collect();
    list.extend(external.map(str::to_owned));
    env.insert(NAME_SERVERS_VARIABLE.to_owned(), list.join(";"));

    if let Some(master) = value_of(MASTER) {
        let address = local_address(master, all_pods, addresses)
            .with_context(|| format!("{MASTER}: {master}"))?;
        env.insert(environment_name(MASTER), address.to_string());
    }
    Ok(())
}

/// The name of the port that the container's readiness probe uses.
fn probe_port(container: &Container) -> &str {
    let port = container
        .readiness_probe
        .as_ref()
        .and_then(|p| p.http_get.as_ref())
        .map(|g| &g.port);
    match port {
        Some(IntOrString::String(name)) => name,
        _ => "http",
    }
}

/// Resolves a container's environment variables, including references to Secrets and pod fields.
fn environment(
    pod: &PlacedPod<'_>,
    variables: &[EnvVar],
    secrets: &KubeSecretsByName,
) -> BTreeMap<String, String> {
    let namespace = pod
        .stateful_set
        .metadata
        .namespace
        .clone()
        .unwrap_or_default();

    let mut env = BTreeMap::new();
    for variable in variables {
        let secret_ref = variable
            .value_from
            .as_ref()
            .and_then(|from| from.secret_key_ref.as_ref());
        let secret_value =
            secret_ref.and_then(|selector| secrets.get(&selector.name)?.get(&selector.key));
        if let Some(text) = secret_value {
            env.insert(variable.name.clone(), text.clone());
            continue;
        }

        // Any other variable refers to a field of the pod, or has a literal value that may use
        // earlier variables.
        let field = variable
            .value_from
            .as_ref()
            .and_then(|source| source.field_ref.as_ref())
            .map(|selector| selector.field_path.as_str());
        let value = match (field, &variable.value) {
            (Some("metadata.name"), _) => pod.name.clone(),
            (Some("metadata.namespace"), _) => namespace.clone(),
            (Some("status.podIP" | "status.hostIP"), _) => pod.ip.to_string(),
            (Some("spec.nodeName"), _) => "localhost".to_owned(),
            // Other sources, such as resource limits, do not exist for a local process. So the
            // variable is left out.
            (_, None) => continue,
            (_, Some(value)) => expand(value, &env),
        };
        env.insert(variable.name.clone(), value);
    }
    env
}

/// Replaces `$(NAME)` with the variable's value, as Kubernetes does: an unknown name is kept, and
/// `$$` becomes `$`.
fn expand(text: &str, env: &BTreeMap<String, String>) -> String {
    let mut out = String::new();
    let mut rest = text;

    while let Some(position) = rest.find('$') {
        out.push_str(&rest[..position]);
        rest = &rest[position..];

        let reference = rest.strip_prefix("$(").and_then(|r| r.split_once(')'));
        if let Some(after) = rest.strip_prefix("$$") {
            out.push('$');
            rest = after;
        } else if let Some((value, after)) =
            reference.and_then(|(name, after)| Some((env.get(name)?, after)))
        {
            out.push_str(value);
            rest = after;
        } else {
            out.push('$');
            rest = &rest[1..];
        }
    }

    out.push_str(rest);
    out
}

/// Maps each mount path of the container to a local directory. The local directories are below
/// `directory`, which is the cluster's data directory.
///
/// Volume claims, ConfigMaps, `emptyDir` volumes and TLS Secrets are supported. Any other volume is
/// an error.
fn mounts(
    pod: &PlacedPod<'_>,
    spec: &PodSpec,
    container: &Container,
    secrets: &KubeSecretsByName,
    directory: &Path,
) -> Result<BTreeMap<String, PathBuf>> {
    let claim_names: Vec<&str> = pod
        .stateful_set
        .spec
        .iter()
        .flat_map(|s| s.volume_claim_templates.iter().flatten())
        .filter_map(|c| c.metadata.name.as_deref())
        .collect();

    let mut mounts = BTreeMap::new();
    for mount in container.volume_mounts.iter().flatten() {
        let volume = spec.volumes.iter().flatten().find(|v| v.name == mount.name);

        // A Secret volume is supported only if it is a TLS Secret, because no other Secret is
        // written to local files.
        let tls_secret = volume
            .and_then(|volume| volume.secret.as_ref()?.secret_name.as_ref())
            .filter(|name| {
                TLS_VOLUMES.contains(&mount.name.as_str()) && secrets.contains_key(*name)
            });

        let is_claim = claim_names.contains(&mount.name.as_str());
        let is_supported = is_claim || tls_secret.is_some() || volume.is_some_and(maps_to_dir);
        if !is_supported {
            bail!(
                "{}: volume {} is of a kind that exists only in Kubernetes",
                pod.name,
                mount.name
            );
        }

        let mut local_dir = match tls_secret {
            // All pods share the files of a Secret, so every pod notices when a file changes.
            Some(name) => secrets::secret_dir(directory, name),
            None => directory.join(&pod.name).join(&mount.name),
        };
        if let Some(sub_path) = &mount.sub_path {
            local_dir.push(sub_path);
        }
        mounts.insert(mount.mount_path.trim_end_matches('/').to_owned(), local_dir);
    }
    Ok(mounts)
}

fn maps_to_dir(volume: &Volume) -> bool {
    volume.config_map.is_some() || volume.empty_dir.is_some()
}

/// Translates a path inside a mount to its local path. Any other text is returned unchanged.
fn localize_path(text: &str, mounts: &BTreeMap<String, PathBuf>) -> String {
    // Iterate in reverse order, so that the longest matching mount path is found first. This
    // matters for nested mounts.
    for (mount, directory) in mounts.iter().rev() {
        if let Some(rest) = text.strip_prefix(mount.as_str()) {
            if rest.is_empty() {
                return directory.display().to_string();
            }
            if let Some(rest) = rest.strip_prefix('/') {
                return directory.join(rest).display().to_string();
            }
        }
    }
    text.to_owned()
}

/// Like [`localize_path`], for a command-line argument, which may have the form `-Dkey=path`.
fn localize_argument(text: &str, mounts: &BTreeMap<String, PathBuf>) -> String {
    match text.split_once('=') {
        Some((key, path)) if path.starts_with('/') => {
            format!("{key}={}", localize_path(path, mounts))
        }
        _ => localize_path(text, mounts),
    }
}

/// Applies [`localize_path`] to the values of a properties file.
fn localize_properties(text: &str, mounts: &BTreeMap<String, PathBuf>) -> String {
    let mut out = String::with_capacity(text.len());
    for line in text.lines() {
        match line.split_once('=') {
            Some((key, value)) if value.trim_start().starts_with('/') => {
                // A local path may contain characters that must be escaped.
                let mapped = localize_path(value.trim(), mounts);
                out.push_str(config::properties::write([(key.trim(), mapped.as_str())]).trim_end());
            }
            _ => out.push_str(line),
        }
        out.push('\n');
    }
    out
}

/// Generates the hosts file, which maps each Service's name to the addresses of the pods that it
/// selects. A local Service has no cluster IP, so its name resolves directly to its pods.
fn hosts(services: &[Service], pods: &[PlacedPod<'_>]) -> String {
    let mut hosts_file =
        String::from("# Written by rocketctl up: it replaces the DNS of a Kubernetes cluster.\n");

    for service in services {
        let (Some(service_name), Some(spec)) = (&service.metadata.name, &service.spec) else {
            continue;
        };
        let Some(selector) = spec.selector.as_ref().filter(|s| !s.is_empty()) else {
            continue;
        };

        let namespace = service.metadata.namespace.as_deref().unwrap_or_default();
        let dns_names = |host: &str| {
            format!(
                "{host}.{namespace}.svc {host}.{namespace}.svc.cluster.local {host}.{namespace} {host}"
            )
        };

        let selected_pods = pods
            .iter()
            .filter(|p| selector.iter().all(|(k, v)| p.labels.get(k) == Some(v)));
        for pod in selected_pods {
            let _ = write!(hosts_file, "{} {}", pod.ip, dns_names(service_name));

            // A StatefulSet's governing Service also gives each pod a name of its own.
            let is_governing_service = pod
                .stateful_set
                .spec
                .as_ref()
                .is_some_and(|s| s.service_name.as_deref() == Some(service_name.as_str()));
            if is_governing_service {
                let _ = write!(
                    hosts_file,
                    " {}",
                    dns_names(&format!("{}.{service_name}", pod.name))
                );
            }
            hosts_file.push('\n');
        }
    }
    hosts_file
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest;

    fn planned(spec: &str, network: LoopbackNetwork) -> LocalClusterPlan {
        let text = format!(
            "apiVersion: rocketcluster.io/v1beta1\nkind: RocketCluster\nmetadata: {{name: demo, namespace: shop}}\nspec: {spec}\n"
        );
        let manifest = manifest::parse(&text, None).unwrap();
        plan(
            &operator_core::build::build(&manifest.cluster),
            &KubeSecretsByName::new(),
            &mut PodAddressAllocator::new(network),
            Path::new("/x/demo"),
        )
        .unwrap()
    }

    const OWN: LoopbackNetwork = LoopbackNetwork::Own {
        second: 9,
        third: 8,
    };

    #[test]
    fn pods_get_addresses_arguments_files_and_directories() {
        let plan = planned(
            "{mode: multi-master, nameServer: {replicas: 2}, broker: {groups: 2}}",
            OWN,
        );
        let names: Vec<_> = plan
            .pods
            .iter()
            .map(|p| (p.name.as_str(), p.address.to_string()))
            .collect();
        assert_eq!(
            names,
            vec![
                ("demo-namesrv-0", "127.9.8.1:9876".to_owned()),
                ("demo-namesrv-1", "127.9.8.2:9876".to_owned()),
                ("demo-broker-0-0", "127.9.8.11:10911".to_owned()),
                ("demo-broker-1-0", "127.9.8.12:10911".to_owned()),
            ]
        );

        let broker = &plan.pods[3];
        assert_eq!(
            broker.args,
            vec!["-c", "/x/demo/demo-broker-1-0/config/demo-broker-1-0.conf"]
        );
        assert_eq!(broker.health_probe_address.to_string(), "127.9.8.12:10913");
        assert_eq!(broker.env["POD_NAME"], "demo-broker-1-0");
        assert_eq!(broker.env["ROCKETMQ_BIND_ADDRESS"], "127.9.8.12");
        assert!(!broker.env.contains_key("ROCKETMQ_LISTEN_PORT"));

        let conf = &broker.files[Path::new("/x/demo/demo-broker-1-0/config/demo-broker-1-0.conf")];
        assert!(
            conf.contains("storePathRootDir=/x/demo/demo-broker-1-0/data/store\n"),
            "{conf}"
        );
        assert!(
            conf.contains("namesrvAddr=demo-namesrv-nodes.shop.svc:9876\n"),
            "{conf}"
        );
        assert_eq!(broker.files.len(), 1);
        assert!(
            broker
                .directories
                .contains(&PathBuf::from("/x/demo/demo-broker-1-0/data"))
        );
    }

    #[test]
    fn the_hosts_file_answers_what_cluster_dns_would() {
        let plan = planned(
            "{mode: multi-master, nameServer: {replicas: 2}, broker: {groups: 2}}",
            OWN,
        );
        let lookup = |name: &str| {
            let has = |line: &&str| line.split_whitespace().skip(1).any(|n| n == name);
            plan.hosts_file
                .lines()
                .filter(has)
                .map(|l| l.split_whitespace().next().unwrap_or_default())
                .collect::<Vec<_>>()
        };
        assert_eq!(
            lookup("demo-namesrv-nodes.shop.svc"),
            vec!["127.9.8.1", "127.9.8.2"]
        );
        assert_eq!(lookup("demo-namesrv"), vec!["127.9.8.1", "127.9.8.2"]);
        assert_eq!(lookup("demo-broker-1-0.shop.svc"), vec!["127.9.8.12"]);
        assert_eq!(
            lookup("demo-broker-0-0.demo-broker-0.shop.svc.cluster.local"),
            vec!["127.9.8.11"]
        );
        assert_eq!(
            lookup("demo-namesrv-1.demo-namesrv-nodes.shop.svc"),
            vec!["127.9.8.2"]
        );
    }

    #[test]
    fn with_one_address_ports_differ_and_names_are_not_needed() {
        let plan = planned(
            "{mode: single-master}",
            LoopbackNetwork::Shared { first_port: 20_000 },
        );
        let [name_server, broker] = plan.pods.as_slice() else {
            panic!("{plan:?}")
        };
        assert_eq!(name_server.address.to_string(), "127.0.0.1:20000");
        assert_eq!(name_server.env["ROCKETMQ_LISTEN_PORT"], "20000");
        assert_eq!(broker.env["ROCKETMQ_NAMESRV_ADDR"], "127.0.0.1:20000");
        let ports: Vec<u16> = ["LISTEN", "HA_LISTEN", "HTTP", "GRPC_SERVER"]
            .iter()
            .map(|p| broker.env[&format!("ROCKETMQ_{p}_PORT")].parse().unwrap())
            .collect();
        assert_eq!(ports, vec![20_100, 20_102, 20_103, 20_104]);
    }

    #[test]
    fn brokers_of_a_group_find_each_other_on_one_address() {
        let shared = || LoopbackNetwork::Shared { first_port: 20_000 };
        let plan = planned("{mode: 2m-2s-async}", shared());
        let slave = plan.pods.iter().find(|p| p.name == "demo-broker-1-1");
        let slave = slave.unwrap();
        assert_eq!(slave.configured_role, Some(ConfiguredBrokerRole::Slave));

        let master = plan.pods.iter().find(|p| p.name == "demo-broker-1-0");
        let replication = &master.unwrap().env["ROCKETMQ_HA_LISTEN_PORT"];
        assert_eq!(
            slave.env["ROCKETMQ_HA_MASTER_ADDRESS"],
            format!("127.0.0.1:{replication}")
        );

        let plan = planned("{mode: dledger}", shared());
        let members: Vec<&LocalPodSpec> = plan
            .pods
            .iter()
            .filter(|p| p.configured_role == Some(ConfiguredBrokerRole::Elected))
            .collect();
        assert_eq!(members.len(), 3);
        for member in members {
            assert_eq!(
                member.env["ROCKETMQ_D_LEGER_PEERS"],
                "n0-127.0.0.1:20102;n1-127.0.0.1:20112;n2-127.0.0.1:20122"
            );
        }
    }

    #[test]
    fn an_address_of_an_unknown_pod_is_reported() {
        let addresses = PodAddressAllocator::new(LoopbackNetwork::Shared { first_port: 20_000 });
        for (wrong, why) in [
            ("n0-nobody:10911", "there is no such pod"),
            ("n0-nobody:x", "its port is not a number"),
            ("n0-nobody", "the address has no port"),
            ("nobody", "a member has no id; expected id-host:port"),
        ] {
            let e = local_dledger_peers(wrong, &[], &addresses).unwrap_err();
            assert_eq!(e.to_string(), why);
        }
    }

    #[test]
    fn a_file_gives_a_broker_its_role() {
        let configured_role =
            |text: &str| configured_role(&Properties::parse(text.as_bytes()).unwrap());
        assert_eq!(
            configured_role("brokerName=a\nbrokerRole=SLAVE\n"),
            ConfiguredBrokerRole::Slave
        );
        assert_eq!(
            configured_role("brokerRole=SYNC_MASTER\n"),
            ConfiguredBrokerRole::Master
        );
        assert_eq!(
            configured_role("brokerRole=SLAVE\nenableDLegerCommitLog=true\n"),
            ConfiguredBrokerRole::Elected
        );
    }

    #[test]
    fn variables_are_expanded_and_paths_are_mapped() {
        let env = BTreeMap::from([("A".to_owned(), "1".to_owned())]);
        assert_eq!(expand("x$(A)$(B)$$(A) $", &env), "x1$(B)$(A) $");
        let mounts = BTreeMap::from([
            ("/data".to_owned(), PathBuf::from("/h/data")),
            ("/data/in".to_owned(), PathBuf::from("/h/in")),
        ]);
        assert_eq!(localize_path("/data", &mounts), "/h/data");
        assert_eq!(localize_path("/data/store", &mounts), "/h/data/store");
        assert_eq!(localize_path("/data/in/x", &mounts), "/h/in/x");
        assert_eq!(localize_path("/database", &mounts), "/database");
        assert_eq!(
            localize_properties("a=1\nroot=/data/x\n", &mounts),
            "a=1\nroot=/h/data/x\n"
        );
    }

    #[test]
    fn a_config_change_needs_a_restart_but_a_membership_change_does_not() {
        let before = planned("{mode: single-master}", OWN);
        let after = planned(
            "{mode: single-master, broker: {config: {flushDiskType: SYNC_FLUSH}}}",
            OWN,
        );
        assert_eq!(before.pods[0], after.pods[0]);
        assert!(before.pods[0].can_update_in_place_to(&after.pods[0]));
        assert!(!before.pods[1].can_update_in_place_to(&after.pods[1]));

        for network in [OWN, LoopbackNetwork::Shared { first_port: 20_000 }] {
            let members = |count: i32| {
                let spec = format!("{{mode: dledger, broker: {{replicasPerGroup: {count}}}}}");
                let plan = planned(&spec, network);
                let first = |pod: &&LocalPodSpec| pod.name == "demo-broker-0-0";
                plan.pods.iter().find(first).unwrap().clone()
            };
            let three = members(3);
            let five = members(5);
            assert_ne!(three, five);
            assert!(three.can_update_in_place_to(&five));
            assert_eq!(
                (three.dledger_peers.len(), five.dledger_peers.len()),
                (3, 5)
            );
            assert!(five.dledger_peers["n4"].contains(':'));
        }
    }
}
