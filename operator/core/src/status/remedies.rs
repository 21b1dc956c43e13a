//! Remedies that a user can apply when Kubernetes does not create, schedule or start a pod.
//! Kubernetes has no error codes for these failures, so they are recognized by their message texts.
//! No remedy is offered for an unknown text.

/// Fragments of Kubernetes messages, each with its remedy. The first match is used.
const REMEDIES: &[(&str, &str)] = &[
    // Failures to admit a pod.
    (
        "exceeded quota",
        "raise the ResourceQuota, or request less in spec.broker.resources and spec.nameServer.resources",
    ),
    (
        "failed quota",
        "the ResourceQuota wants requests or limits: set them in spec.broker.resources and spec.nameServer.resources",
    ),
    (
        "violates PodSecurity",
        "remove what the namespace does not allow from spec.broker.pod and spec.nameServer.pod, or change the namespace's label pod-security.kubernetes.io/enforce",
    ),
    (
        "failed calling webhook",
        "repair or remove the webhook: its service does not answer the API server",
    ),
    (
        "admission webhook",
        "change what the webhook complains about in spec.broker.pod and spec.nameServer.pod, or exempt the namespace from it",
    ),
    (
        "no PriorityClass",
        "create the PriorityClass, or change priorityClassName in spec.broker.pod and spec.nameServer.pod",
    ),
    (
        "error looking up service account",
        "create the service account, or remove serviceAccountName from spec.broker.pod and spec.nameServer.pod",
    ),
    (
        "usage per Container is",
        "the LimitRange of the namespace does not allow spec.broker.resources or spec.nameServer.resources: change one of them",
    ),
    // Volume failures. A message about a scheduling failure can also contain one of these
    // fragments. The first match wins, so these entries come before the scheduling failures.
    (
        "storageclass.storage.k8s.io",
        "create the StorageClass; the class of existing volumes cannot be changed",
    ),
    (
        "unbound immediate PersistentVolumeClaims",
        "`kubectl describe pvc` shows why there is no volume: often there is no default StorageClass, or its driver does not run",
    ),
    (
        "volume node affinity conflict",
        "the volume is on a node or in a zone where no pod can be scheduled now: bring that node back, or make room on it",
    ),
    (
        "Multi-Attach error",
        "the volume is still attached to the old node; if that node is gone for good, taint it with node.kubernetes.io/out-of-service=nodeshutdown:NoExecute",
    ),
    // Failures to schedule a pod.
    (
        "Insufficient",
        "add a node, or request less in spec.broker.resources and spec.nameServer.resources",
    ),
    (
        "anti-affinity rules",
        "add a node, or set pod.antiAffinity to Preferred",
    ),
    (
        "untolerated taint",
        "add a node without this taint, or tolerations in spec.broker.pod and spec.nameServer.pod",
    ),
    (
        "node affinity/selector",
        "label a node, or change nodeSelector and affinity in spec.broker.pod and spec.nameServer.pod",
    ),
    // Failures to start a pod.
    (
        "ImagePull",
        "check spec.image, and imagePullSecrets in spec.broker.pod and spec.nameServer.pod",
    ),
    (
        "OOMKilled",
        "raise the memory limit in spec.broker.resources or spec.nameServer.resources",
    ),
    (
        "NodeNotReady",
        "start the node again; if it is gone for good, `kubectl delete node` lets its pods move to other nodes, if their volumes can follow",
    ),
];

/// The fields of `spec.broker` that a pool can override.
const POOL_FIELDS: [&str; 3] = ["spec.broker.resources", "tolerations", "nodeSelector"];

/// Returns `sentence`, which quotes a Kubernetes message, followed by the remedy for that message
/// if one is known.
pub(super) fn with_remedy(sentence: String) -> String {
    let entry = REMEDIES.iter().find(|(text, _)| sentence.contains(text));
    match entry {
        Some((_, remedy)) if POOL_FIELDS.iter().any(|field| remedy.contains(field)) => {
            format!(
                "{sentence}. Remedy: {remedy}; a pool may override these fields in spec.broker.pools"
            )
        }
        Some((_, remedy)) => format!("{sentence}. Remedy: {remedy}"),
        None => sentence,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_kubernetes_have_their_remedies() {
        for (message, remedy) in [
            (
                "pods \"x\" is forbidden: exceeded quota: few, requested: pods=1, used: pods=0, limited: pods=0",
                "raise the ResourceQuota",
            ),
            (
                "pods \"x\" is forbidden: failed quota: few: must specify limits.cpu for: broker",
                "wants requests or limits",
            ),
            (
                "pods \"x\" is forbidden: violates PodSecurity \"restricted:latest\": seccompProfile",
                "pod-security.kubernetes.io/enforce",
            ),
            (
                "admission webhook \"v.example.org\" denied the request: no",
                "exempt the namespace",
            ),
            (
                "Internal error occurred: failed calling webhook \"v.example.org\": connection refused",
                "does not answer",
            ),
            (
                "pods \"x\" is forbidden: error looking up service account shop/y: serviceaccount \"y\" not found",
                "create the service account",
            ),
            (
                "Unschedulable: 0/3 nodes are available: 1 Insufficient memory, 2 node(s) didn't match pod anti-affinity rules",
                "request less",
            ),
            (
                "Unschedulable: 0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims. not found",
                "kubectl describe pvc",
            ),
            (
                "Unschedulable: 0/2 nodes are available: 1 Insufficient cpu, 1 node(s) had volume node affinity conflict",
                "bring that node back",
            ),
            (
                "storageclass.storage.k8s.io \"fast\" not found",
                "create the StorageClass",
            ),
            (
                "Multi-Attach error for volume \"pvc-1\" Volume is already exclusively attached to one node",
                "out-of-service",
            ),
            ("ImagePullBackOff: no such image", "check spec.image"),
            ("OOMKilled", "spec.broker.pools"),
        ] {
            let completed = with_remedy(message.to_owned());
            let (_, after) = completed.split_once(". Remedy: ").unwrap();
            assert!(after.contains(remedy), "{completed}");
        }

        let unknown = "something else".to_owned();
        assert_eq!(with_remedy(unknown.clone()), unknown);
    }
}
