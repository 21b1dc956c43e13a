//! Validates `spec.tenants`.

use std::collections::BTreeMap;

use kube::ResourceExt as _;

use crate::api::{RocketCluster, TenantSpec};
use crate::names::internal_username;

/// Returns the index of each invalid entry of `spec.tenants`, with the reason. An entry is invalid
/// if:
///
/// - it names the cluster's own namespace,
/// - a name that the cluster uses starts with the entry's prefix, or
/// - its namespace or prefix overlaps with that of another entry.
pub(crate) fn conflicts(cluster: &RocketCluster) -> BTreeMap<usize, String> {
    let spec = &cluster.spec;
    let tenants = &cluster.spec.tenants;

    // Collect the names that must not start with a tenant's prefix: the name of the cluster, the
    // names of the broker groups, and the name of the internal user. The first two are reserved
    // because brokers have topics with these names.
    //
    // The names of groups and of the internal user end in `-NUMBER`. A tenant's prefix ends with a
    // hyphen, so the number does not affect the match. One example of each name is therefore
    // enough.
    let example_generation = 2; // The first generation of the internal user has no number.
    let reserved_names = [
        spec.cluster_name.clone().unwrap_or(cluster.name_any()),
        format!("{}-0", spec.broker.name_prefix),
        internal_username(example_generation),
    ];

    (0..tenants.len())
        .filter_map(|index| Some((index, find_conflict(cluster, &reserved_names, index)?)))
        .collect()
}

/// Returns the reason why the entry of `spec.tenants` at `index` is invalid, or `None` if it is
/// valid.
fn find_conflict(
    cluster: &RocketCluster,
    reserved_names: &[String],
    index: usize,
) -> Option<String> {
    let tenants = &cluster.spec.tenants;
    let prefix = &tenants[index].prefix;
    let namespace = &tenants[index].namespace;
    if cluster.metadata.namespace.as_ref() == Some(namespace) {
        return Some(format!("{namespace} is the cluster's own namespace"));
    }

    let mut names_in_use = reserved_names.iter().chain(&cluster.spec.broker.names);
    if let Some(name) = names_in_use.find(|name| name.starts_with(prefix)) {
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
}
