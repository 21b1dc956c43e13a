//! `spec.tenants`.

use std::collections::BTreeMap;

use kube::ResourceExt as _;

use crate::api::{RocketCluster, TenantSpec};
use crate::names::internal_username;

/// The entries of `spec.tenants` that cannot be, by their index, each with the reason.
pub(crate) fn conflicts(cluster: &RocketCluster) -> BTreeMap<usize, String> {
    let spec = &cluster.spec;
    let tenants = &cluster.spec.tenants;
    // Brokers have topics with their own names and that of the cluster.
    let reserved = [
        spec.cluster_name.clone().unwrap_or(cluster.name_any()),
        format!("{}-0", spec.broker.name_prefix),
        internal_username(2),
    ];
    let conflict = |index: usize, tenant: &TenantSpec| {
        let prefix = &tenant.prefix;
        let namespace = &tenant.namespace;
        let mut others = tenants.iter().enumerate().filter(|(at, _)| *at != index);
        let mut reserved = reserved.iter().chain(&spec.broker.names);
        if cluster.metadata.namespace.as_ref() == Some(namespace) {
            Some(format!("{namespace} is the cluster's own namespace"))
        } else if let Some(name) = reserved.find(|name| name.starts_with(prefix)) {
            Some(format!(
                "the prefix {prefix} covers {name}, which the cluster uses itself"
            ))
        } else {
            let (at, _) = others.find(|(_, other)| {
                other.namespace == *namespace
                    || other.prefix.starts_with(prefix)
                    || prefix.starts_with(&other.prefix)
            })?;
            Some(format!(
                "its namespace or prefix overlaps with spec.tenants[{at}]"
            ))
        }
    };
    let all = tenants.iter().enumerate();
    all.filter_map(|(index, tenant)| Some((index, conflict(index, tenant)?)))
        .collect()
}
