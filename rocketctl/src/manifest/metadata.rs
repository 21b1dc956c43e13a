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
pub(crate) struct ManifestTopicsGroupsAndUsers {
    pub(crate) topics: Vec<DesiredMetadata>,
    pub(crate) groups: Vec<DesiredMetadata>,
    pub(crate) users: Vec<DesiredMetadata>,
}

/// The name under which a Secret of another namespace than the cluster's is kept. No object has a
/// name with `_`.
pub(super) fn tenant_secret(namespace: &str, name: &str) -> String {
    format!("{namespace}_{name}")
}

impl ManifestTopicsGroupsAndUsers {
    /// Reads the checked objects that belong to this cluster. `problems` gets a line for each that
    /// does not, or that asks for more than its namespace may have.
    pub(crate) fn from_objects(
        cluster: &RocketCluster,
        objects: &[Value],
        problems: &mut Vec<String>,
    ) -> Result<Self, ManifestProblems> {
        let mut users = declarations::<RocketUser>(cluster, objects, problems)?;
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

    /// Adds to the Secrets of the file those of the users whose passwords are in another one.
    pub(crate) fn add_user_secrets(
        &self,
        secrets: &mut KubeSecretsByName,
        problems: &mut Vec<String>,
    ) {
        for user in &self.users {
            let (Some(source), Some(own)) = (&user.password_secret, &user.secret) else {
                continue;
            };
            let data = secrets.get(&source.name);
            let why = match data.map(|data| security::credential(data, &source.key)) {
                Some(Ok(password)) => {
                    let data = [(USERNAME, &*user.name), (PASSWORD, password)];
                    let data = data.map(|(key, value)| (key.to_owned(), value.to_owned()));
                    secrets.insert(own.clone(), data.into());
                    continue;
                }
                Some(Err(why)) => why.to_string(),
                None => "it must be in the same file".to_owned(),
            };
            problems.push(format!(
                "RocketUser {}: the Secret of spec.passwordSecretRef cannot be used: {why}",
                user.object
            ));
        }
    }

    /// The names of the users, by Secret.
    pub(crate) fn users(&self) -> BTreeMap<String, String> {
        self.users
            .iter()
            .filter_map(|user| Some((user.secret.clone()?, user.name.clone())))
            .collect()
    }
}

fn declarations<K: MetadataCustomResource + DeserializeOwned>(
    cluster: &RocketCluster,
    objects: &[Value],
    problems: &mut Vec<String>,
) -> Result<Vec<DesiredMetadata>, ManifestProblems> {
    let kind = K::KIND.resource();
    let own = &cluster.metadata;
    let own_name = own.name.as_deref().unwrap_or_default();
    let own_namespace = own.namespace.as_deref().unwrap_or_default();
    let mut found = Vec::new();
    for object in objects.iter().filter(|object| object["kind"] == kind) {
        let read: K = serde_json::from_value(object.clone())
            .map_err(|e| ManifestProblems::one(format!("{kind}: {e}")))?;
        let declared = read.declaration();
        let name = &read.cluster().name;
        let namespace = read
            .cluster()
            .namespace
            .as_ref()
            .unwrap_or(&declared.namespace);
        let missing = if namespace != own_namespace {
            format!("of the namespace {namespace} in this file, only one of {own_namespace}")
        } else if name != own_name {
            format!("{name} in this file, only {own_name}")
        } else {
            found.push(declared);
            continue;
        };
        let object = declared.object;
        problems.push(format!(
            "{kind} {object}: spec.clusterRef: there is no RocketCluster {missing}"
        ));
    }
    let refused = Tenants::of(cluster).admit(K::KIND, &mut found, &mut TenantClaims::new());
    for object in refused.iter().chain(&found) {
        let problem = object.problem.iter().map(MetadataProblem::message);
        problems.extend(problem.map(|problem| format!("{kind} {}: {problem}", object.object)));
    }
    Ok(found)
}
