//! The topics, consumer groups and users that a manifest declares.

use std::collections::BTreeMap;

use operator_core::api::{RocketCluster, RocketConsumerGroup, RocketTopic, RocketUser};
use operator_core::security::{self, PASSWORD, USERNAME};
use operator_core::topics::tenants::{TenantClaims, Tenants};
use operator_core::topics::{DesiredMetadata, MetadataCustomResource, MetadataProblem};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::ManifestProblems;
use crate::state::secrets::KubeSecretsByName;

/// The topics, consumer groups and users of a file.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ManifestMetadata {
    pub(crate) topics: Vec<DesiredMetadata>,
    pub(crate) groups: Vec<DesiredMetadata>,
    pub(crate) users: Vec<DesiredMetadata>,
}

/// Returns the qualified name under which a tenant's Secret is stored. A tenant's Secret is a
/// Secret from outside the cluster's namespace. The qualified name cannot collide with a real name,
/// because it contains `_`, which Kubernetes names never do.
pub(super) fn tenant_secret(namespace: &str, name: &str) -> String {
    format!("{namespace}_{name}")
}

impl ManifestMetadata {
    /// Reads the validated objects that belong to `cluster`. If an object belongs to another
    /// cluster, or exceeds the limits of its namespace, a message is added to `problems`.
    pub(crate) fn from_objects(
        cluster: &RocketCluster,
        objects: &[Value],
        problems: &mut Vec<String>,
    ) -> Result<Self, ManifestProblems> {
        let mut users = declarations::<RocketUser>(cluster, objects, problems)?;

        // The Secrets of tenants are stored under qualified names that include the namespace. So if
        // a user belongs to a tenant, rewrite the user's Secret references to those names.
        for user in users.iter_mut().filter(|user| user.is_tenant) {
            let source = user
                .password_secret
                .iter_mut()
                .map(|secret| &mut secret.name);
            for name in source.chain(&mut user.secret) {
                *name = tenant_secret(&user.namespace, name);
            }
        }

        Ok(Self {
            topics: declarations::<RocketTopic>(cluster, objects, problems)?,
            groups: declarations::<RocketConsumerGroup>(cluster, objects, problems)?,
            users,
        })
    }

    /// Adds a Secret to `secrets` for each user with a `passwordSecretRef`, copying the password
    /// from the referenced Secret. If a reference cannot be used, adds a message to `problems`.
    pub(crate) fn add_user_secrets(
        &self,
        secrets: &mut KubeSecretsByName,
        problems: &mut Vec<String>,
    ) {
        for user in &self.users {
            let (Some(source), Some(user_secret)) = (&user.password_secret, &user.secret) else {
                continue;
            };

            let data = secrets.get(&source.name);
            let reason = match data.map(|data| security::credential(data, &source.key)) {
                Some(Ok(password)) => {
                    let data = [(USERNAME, &*user.name), (PASSWORD, password)];
                    let data = data.map(|(key, value)| (key.to_owned(), value.to_owned()));
                    secrets.insert(user_secret.clone(), data.into());
                    continue;
                }
                Some(Err(reason)) => reason.to_string(),
                None => "it must be in the same file".to_owned(),
            };

            problems.push(format!(
                "RocketUser {}: the Secret of spec.passwordSecretRef cannot be used: {reason}",
                user.object
            ));
        }
    }

    /// The user names, keyed by the name of each user's Secret.
    pub(crate) fn user_names_by_secret(&self) -> BTreeMap<String, String> {
        self.users
            .iter()
            .filter_map(|user| Some((user.secret.clone()?, user.name.clone())))
            .collect()
    }
}

/// Returns the declarations of the objects of kind `K` that belong to `cluster` and that the
/// cluster's tenant rules admit.
///
/// Adds a message to `problems` for each object of kind `K` that is left out, and for each admitted
/// object that has a problem.
fn declarations<K: MetadataCustomResource + DeserializeOwned>(
    cluster: &RocketCluster,
    objects: &[Value],
    problems: &mut Vec<String>,
) -> Result<Vec<DesiredMetadata>, ManifestProblems> {
    let kind = K::KIND.resource();
    let metadata = &cluster.metadata;
    let cluster_name = metadata.name.as_deref().unwrap_or_default();
    let cluster_namespace = metadata.namespace.as_deref().unwrap_or_default();

    let mut accepted = Vec::new();
    for object in objects.iter().filter(|object| object["kind"] == kind) {
        let resource: K = serde_json::from_value(object.clone())
            .map_err(|e| ManifestProblems::one(format!("{kind}: {e}")))?;
        let declaration = resource.declaration();

        // Accept the object if its `clusterRef` names this cluster. A reference without a namespace
        // means the object's own namespace.
        let cluster_ref = resource.cluster();
        let name = &cluster_ref.name;
        let namespace = cluster_ref
            .namespace
            .as_ref()
            .unwrap_or(&declaration.namespace);
        if namespace == cluster_namespace && name == cluster_name {
            accepted.push(declaration);
            continue;
        }

        // The object refers to another cluster. Say whether the namespace or the name differs.
        let missing_cluster = if namespace != cluster_namespace {
            format!("of the namespace {namespace} in this file, only one of {cluster_namespace}")
        } else {
            format!("{name} in this file, only {cluster_name}")
        };

        let object_name = declaration.object;
        problems.push(format!(
            "{kind} {object_name}: spec.clusterRef: there is no RocketCluster {missing_cluster}"
        ));
    }

    // `admit` moves the declarations that the tenant rules refuse from `accepted` to `refused`. An
    // accepted declaration may still have a problem, so report the problems in both lists.
    let refused = Tenants::of(cluster).admit(K::KIND, &mut accepted, &mut TenantClaims::new());
    for declaration in refused.iter().chain(&accepted) {
        if let Some(problem) = &declaration.problem {
            let problem = MetadataProblem::message(problem);
            problems.push(format!("{kind} {}: {problem}", declaration.object));
        }
    }
    Ok(accepted)
}
