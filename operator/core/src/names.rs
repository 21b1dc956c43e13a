//! The names of all objects, derived from the cluster's name.

/// Name of the backup sidecar.
pub const BACKUP: &str = "backup";
/// Name of the init container that restores a backup, and of its ConfigMap volume.
pub const RESTORE: &str = "restore";
/// The volume with the backup sidecar's Secret.
pub(crate) const BACKUP_SECRET_VOLUME: &str = "rocketmq-backup-s3";
/// The volume with the Secret of the init container that restores a backup.
pub(crate) const RESTORE_SECRET_VOLUME: &str = "rocketmq-restore-s3";
/// The volume into which a restore drill restores the backup.
pub(crate) const DRILL_VOLUME: &str = "rocketmq-drill";
/// The volume with the certificates.
pub(crate) const TLS_VOLUME: &str = "rocketmq-tls";
/// The volume with a second CA. It is used while a cluster switches from one CA to another.
pub(crate) const EXTRA_CA_VOLUME: &str = "rocketmq-extra-ca";
/// The names of all volumes with certificates.
pub const TLS_VOLUMES: [&str; 2] = [TLS_VOLUME, EXTRA_CA_VOLUME];

/// Name of the client Service, StatefulSet, ConfigMap and PodDisruptionBudget of the name servers.
pub fn name_server(cluster: &str) -> String {
    format!("{cluster}-namesrv")
}

/// Name of the headless Service of the name servers.
pub fn name_server_nodes(cluster: &str) -> String {
    format!("{cluster}-namesrv-nodes")
}

/// Name of a name server's pod.
pub fn name_server_pod(cluster: &str, ordinal: i32) -> String {
    format!("{cluster}-namesrv-{ordinal}")
}

/// DNS name of a name server's pod. It also resolves while the pod is not ready.
pub fn name_server_pod_host(cluster: &str, namespace: &str, ordinal: i32) -> String {
    let nodes = service_host(&name_server_nodes(cluster), namespace);
    format!("{}.{nodes}", name_server_pod(cluster, ordinal))
}

/// Name of the StatefulSet, headless Service, ConfigMap and PodDisruptionBudget of a broker group.
pub fn broker_group(cluster: &str, group: i32) -> String {
    format!("{cluster}-broker-{group}")
}

/// Name of a broker's pod and of its own Service.
pub fn broker_pod(cluster: &str, group: i32, ordinal: i32) -> String {
    format!("{cluster}-broker-{group}-{ordinal}")
}

/// Name of the Service through which gRPC clients reach any ready broker.
pub fn grpc_bootstrap(cluster: &str) -> String {
    format!("{cluster}-grpc")
}

/// The number of the broker group to which a pod belongs, or `None` for a name server.
pub fn group_of(pod: &str) -> Option<i32> {
    let (stateful_set, _ordinal) = pod.rsplit_once('-')?;
    let (prefix, group) = stateful_set.rsplit_once('-')?;
    if prefix.ends_with("-broker") {
        group.parse().ok()
    } else {
        None
    }
}

/// Whether a pod belongs to this StatefulSet.
pub(crate) fn is_pod_of(pod: &str, stateful_set: &str) -> bool {
    pod.rsplit_once('-')
        .is_some_and(|(owner, _)| owner == stateful_set)
}

/// The number of a pod in its StatefulSet.
pub fn ordinal_of(pod: &str) -> Option<i32> {
    pod.rsplit_once('-')?.1.parse().ok()
}

/// DNS name of a broker's pod, for the other brokers of its group. It also resolves while the pod
/// is not ready.
pub fn broker_pod_host(cluster: &str, namespace: &str, group: i32, ordinal: i32) -> String {
    format!(
        "{}.{}",
        broker_pod(cluster, group, ordinal),
        service_host(&broker_group(cluster, group), namespace)
    )
}

/// `dLegerSelfId` of a broker, and `controllerDLegerSelfId` of a name server.
pub fn member_id(ordinal: i32) -> String {
    format!("n{ordinal}")
}

/// The ordinal that belongs to a `dLegerSelfId`.
pub fn member_ordinal(id: &str) -> Option<i32> {
    id.strip_prefix('n')?.parse().ok()
}

/// Name of the Deployment, Service and Ingress of the console.
pub fn console(cluster: &str) -> String {
    format!("{cluster}-console")
}

/// Name of a pod that checks an image. `hash` is the hash of the pod's content.
pub(crate) fn image_check(cluster: &str, hash: &str) -> String {
    format!("{cluster}-check-{hash:.10}")
}

/// Name of the service account of all pods.
pub fn service_account(cluster: &str) -> String {
    format!("{cluster}-rocketmq")
}

/// Name of the NetworkPolicy.
pub fn network_policy(cluster: &str) -> String {
    format!("{cluster}-rocketmq")
}

/// Name of the ConfigMap that controls the restore of brokers from a backup.
pub fn restore_config_map(cluster: &str) -> String {
    format!("{cluster}-rocketmq-restored")
}

/// Name of the ConfigMap with the operator's records of topics, consumer groups and users.
pub fn metadata_record(cluster: &str) -> String {
    format!("{cluster}-rocketmq-topics")
}

/// Name of the Secret with the initial admin user.
pub fn admin_secret(cluster: &str) -> String {
    format!("{cluster}-rocketmq-admin")
}

/// Name of the internal user. Brokers, the console and the operator authenticate as this user.
/// `generation` is the generation of the user's password.
pub fn internal_username(generation: i32) -> String {
    const INTERNAL: &str = "rocketcluster";
    match generation {
        1 => INTERNAL.to_owned(),
        _ => format!("{INTERNAL}-{generation}"),
    }
}

/// The name suffix of the Secret that holds the internal user's first password.
const INTERNAL: &str = "-rocketmq-internal";

/// Name of the Secret with the credentials of the internal user. `generation` is the generation of
/// that user's password.
pub fn internal_secret(cluster: &str, generation: i32) -> String {
    match generation {
        1 => format!("{cluster}{INTERNAL}"),
        _ => format!("{cluster}{INTERNAL}-{generation}"),
    }
}

/// Extracts the password generation from a Secret name that was built by [`internal_secret`].
pub(crate) fn internal_secret_number(internal_secret: &str) -> Option<i32> {
    match internal_secret.rsplit_once(INTERNAL)?.1 {
        "" => Some(1),
        number => number.strip_prefix('-')?.parse().ok(),
    }
}

/// Default name of a RocketUser's binding Secret.
pub fn user_secret(object: &str) -> String {
    format!("{object}-rocketmq-user")
}

/// Default name of the Secret with the servers' certificate.
pub fn tls_secret(cluster: &str) -> String {
    format!("{cluster}-rocketmq-tls")
}

/// Name of the Secret with the CA that signs the servers' certificate.
pub fn ca_secret(cluster: &str) -> String {
    format!("{cluster}-rocketmq-ca")
}

/// Name of a Service that belongs to `listener`. That Service selects the same pods as the internal
/// Service `service`.
pub fn listener_service(service: &str, listener: &str) -> String {
    format!("{service}-{listener}")
}

/// `brokerName` of a group, from `spec.broker.names` and `spec.broker.namePrefix`.
pub(crate) fn group_name(names: &[String], prefix: &str, group: i32) -> String {
    let listed_name = usize::try_from(group)
        .ok()
        .and_then(|index| names.get(index));
    listed_name
        .cloned()
        .unwrap_or_else(|| broker_name(prefix, group))
}

/// `brokerName` of a group that is not in `spec.broker.names`. To get the name of any group, use
/// `ValidatedBrokerSpec::name`.
pub fn broker_name(prefix: &str, group: i32) -> String {
    format!("{prefix}-{group}")
}

/// DNS name of a Service within the Kubernetes cluster.
pub fn service_host(service: &str, namespace: &str) -> String {
    format!("{service}.{namespace}.svc")
}
