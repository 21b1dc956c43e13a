//! The topics, consumer groups and users that a manifest declares.

use std::collections::BTreeMap;

use operator_core::api::{RocketConsumerGroup, RocketTopic, RocketUser};
use operator_core::security::{self, PASSWORD, USERNAME};
use operator_core::topics::{DesiredMetadata, MetadataCustomResource};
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

impl ManifestTopicsGroupsAndUsers {
    /// Reads the checked objects that belong to this cluster.
    pub(crate) fn from_objects(cluster: &str, objects: &[Value]) -> Result<Self, ManifestProblems> {
        Ok(Self {
            topics: declarations::<RocketTopic>(cluster, "RocketTopic", objects)?,
            groups: declarations::<RocketConsumerGroup>(cluster, "RocketConsumerGroup", objects)?,
            users: declarations::<RocketUser>(cluster, "RocketUser", objects)?,
        })
    }

    /// Adds to the Secrets of the file those of the users whose passwords are in another one.
    pub(crate) fn add_user_secrets(
        &self,
        secrets: &mut KubeSecretsByName,
    ) -> Result<(), ManifestProblems> {
        for user in &self.users {
            let (Some(source), Some(own)) = (&user.password_secret, &user.secret) else {
                continue;
            };
            let problem = |why: &dyn std::fmt::Display| {
                let (object, secret) = (&user.object, &source.name);
                ManifestProblems::one(format!(
                    "RocketUser {object}: spec.passwordSecretRef: the Secret {secret} cannot be used: {why}"
                ))
            };
            let data = secrets.get(&source.name);
            let data = data.ok_or_else(|| problem(&"it must be in the same file"))?;
            let password = security::credential(data, &source.key).map_err(|why| problem(&why))?;
            let data = [(USERNAME, &*user.name), (PASSWORD, password)];
            let data = data.map(|(key, value)| (key.to_owned(), value.to_owned()));
            secrets.insert(own.clone(), data.into());
        }
        Ok(())
    }

    /// The names of the users, by Secret.
    pub(crate) fn users(&self) -> BTreeMap<String, String> {
        self.users
            .iter()
            .filter_map(|user| Some((user.secret.clone()?, user.name.clone())))
            .collect()
    }
}

/// Objects that name another cluster than the one of the file, each as a problem.
pub(super) fn foreign_objects(cluster: &str, objects: &[Value]) -> Vec<String> {
    objects
        .iter()
        .filter(|object| object["spec"]["clusterRef"]["name"] != cluster)
        .map(|object| {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            format!(
                "{} {}: spec.clusterRef: there is no RocketCluster {} in this file, only {cluster}",
                text(&object["kind"]),
                text(&object["metadata"]["name"]),
                text(&object["spec"]["clusterRef"]["name"]),
            )
        })
        .collect()
}

fn declarations<K: MetadataCustomResource + DeserializeOwned>(
    cluster: &str,
    kind: &str,
    objects: &[Value],
) -> Result<Vec<DesiredMetadata>, ManifestProblems> {
    let own = objects.iter().filter(|object| object["kind"] == kind);
    let mut found = Vec::new();
    for object in own {
        let read: K = serde_json::from_value(object.clone())
            .map_err(|e| ManifestProblems::one(format!("{kind}: {e}")))?;
        if read.cluster() == cluster {
            found.push(read.declaration());
        }
    }
    Ok(found)
}
