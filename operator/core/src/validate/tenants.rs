//! `spec.tenants`.

use std::collections::BTreeMap;

use kube::ResourceExt as _;

use crate::api::{RocketCluster, TenantSpec};
use crate::names::internal_username;

/// The invalid entries of `spec.tenants`, by their index, each with the reason. An entry is invalid
/// if it names the cluster's own namespace, if its prefix covers a name that the cluster uses, or
/// if it overlaps with another entry.
pub(crate) fn conflicts(cluster: &RocketCluster) -> BTreeMap<usize, String> {
    let spec = &cluster.spec;
    let tenants = &cluster.spec.tenants;

    // Names that no prefix may cover. Brokers have topics named after the cluster and after each
    // broker group. A prefix ends with a hyphen, so one numbered group name and one numbered name
    // of the internal user stand for all the others.
    let reserved = [
        spec.cluster_name.clone().unwrap_or(cluster.name_any()),
        format!("{}-0", spec.broker.name_prefix),
        internal_username(2),
    ];

    let conflict = |index: usize, tenant: &TenantSpec| {
        let prefix = &tenant.prefix;
        let namespace = &tenant.namespace;
        if cluster.metadata.namespace.as_ref() == Some(namespace) {
            return Some(format!("{namespace} is the cluster's own namespace"));
        }

        let mut cluster_names = reserved.iter().chain(&spec.broker.names);
        if let Some(name) = cluster_names.find(|name| name.starts_with(prefix)) {
            return Some(format!(
                "the prefix {prefix} covers {name}, which the cluster uses itself"
            ));
        }

        let overlaps = |other: &TenantSpec| {
            other.namespace == *namespace
                || other.prefix.starts_with(prefix)
                || prefix.starts_with(&other.prefix)
        };
        let other_index = (0..tenants.len()).find(|&i| i != index && overlaps(&tenants[i]))?;
        Some(format!(
            "its namespace or prefix overlaps with spec.tenants[{other_index}]"
        ))
    };

    tenants
        .iter()
        .enumerate()
        .filter_map(|(index, tenant)| Some((index, conflict(index, tenant)?)))
        .collect()
}
