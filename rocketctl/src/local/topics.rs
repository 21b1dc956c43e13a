//! Topics, consumer groups and users from the file of a local cluster. They are created or changed
//! when the file is applied, by the same rules as on Kubernetes. Users that are no longer in the
//! file are deleted.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use operator_core::api::{RocketConsumerGroup, RocketTopic, RocketUser};
use operator_core::security::{PASSWORD, USERNAME};
use operator_core::topics::{
    self, BrokerGroupMetadata, DesiredMetadata, MetadataKind, MetadataResource,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::secrets::SecretMap;
use crate::admin::{admin, masters_of};

/// The topics, consumer groups and users of a file.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ManifestMetadata {
    topics: Vec<DesiredMetadata>,
    groups: Vec<DesiredMetadata>,
    users: Vec<DesiredMetadata>,
}

impl ManifestMetadata {
    /// Reads the checked objects that belong to this cluster.
    pub(crate) fn from_objects(cluster: &str, objects: &[Value]) -> Result<Self, String> {
        Ok(Self {
            topics: declarations::<RocketTopic>(cluster, "RocketTopic", objects)?,
            groups: declarations::<RocketConsumerGroup>(cluster, "RocketConsumerGroup", objects)?,
            users: declarations::<RocketUser>(cluster, "RocketUser", objects)?,
        })
    }

    /// The names of the users, by Secret.
    pub(super) fn users(&self) -> BTreeMap<String, String> {
        self.users
            .iter()
            .filter_map(|user| Some((user.secret.clone()?, user.name.clone())))
            .collect()
    }

    /// Creates them on all masters, or changes them. The error names the first one that a broker
    /// refuses. `secrets` has the users' passwords and the Secret `admin` of the first user, and
    /// `gone` the names of users to delete.
    pub(crate) async fn apply(
        &self,
        name_servers: &str,
        secrets: &SecretMap,
        admin_secret: &str,
        gone: &BTreeSet<String>,
    ) -> Result<()> {
        let mut users = self.users.clone();
        // Without access control there are no passwords, and brokers have no users.
        users.retain_mut(|user| {
            user.secret
                .as_ref()
                .and_then(|name| secrets.get(name))
                .is_some_and(|data| {
                    user.set_password(&data[PASSWORD]);
                    true
                })
        });
        if let Some(data) = secrets.get(admin_secret) {
            users.push(topics::initial_user(
                admin_secret,
                &data[USERNAME],
                &data[PASSWORD],
            ));
        }
        // Users come first: whoever waits for a topic may use it at once.
        for (kind, declarations) in [
            (MetadataKind::User, &users),
            (MetadataKind::Topic, &self.topics),
            (MetadataKind::ConsumerGroup, &self.groups),
        ] {
            let gone = match kind {
                MetadataKind::User => gone.clone(),
                MetadataKind::Topic | MetadataKind::ConsumerGroup => BTreeSet::new(),
            };
            if declarations.is_empty() && gone.is_empty() {
                continue;
            }
            let table = match kind {
                MetadataKind::Topic => admin::MetadataKind::Topics,
                MetadataKind::ConsumerGroup => admin::MetadataKind::ConsumerGroups,
                MetadataKind::User => admin::MetadataKind::Users,
            };
            let admin = admin(name_servers);
            let masters = masters_of(&admin, None).await?;
            let names: BTreeSet<&str> = declarations
                .iter()
                .map(|d| &d.name)
                .chain(&gone)
                .map(String::as_str)
                .collect();
            let mut brokers = Vec::new();
            for (name, address) in &masters {
                let wanted = |name: &str| names.contains(name);
                let rows = admin.settings(address, table, None, wanted).await?;
                let table = rows.map(|(_, rows)| rows).unwrap_or_default();
                brokers.push(BrokerGroupMetadata::new(name, Ok(table)));
            }
            let plan = topics::plan(kind, declarations, &brokers, &gone);
            for deletion in plan.deletions {
                for address in deletion.brokers.iter().filter_map(|name| masters.get(name)) {
                    admin
                        .delete_settings(address, table, &deletion.name)
                        .await?;
                }
            }
            for change in plan.changes {
                let (name, before) = (&change.name, change.before.as_ref());
                let Some(address) = masters.get(&change.broker) else {
                    continue;
                };
                let done = admin.set_settings(address, table, name, before, &change.after);
                if let Err(error) = done.await {
                    bail!("{} {name}: {error}", kind.noun());
                }
            }
        }
        Ok(())
    }
}

/// Objects that name another cluster than the one of the file, each as a problem.
pub(super) fn foreign_objects(cluster: &str, objects: &[Value]) -> Vec<String> {
    objects
        .iter()
        .filter(|object| object["spec"]["cluster"] != cluster)
        .map(|object| {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            format!(
                "{} {}: spec.cluster: there is no RocketCluster {} in this file, only {cluster}",
                text(&object["kind"]),
                text(&object["metadata"]["name"]),
                text(&object["spec"]["cluster"]),
            )
        })
        .collect()
}

fn declarations<K: MetadataResource + DeserializeOwned>(
    cluster: &str,
    kind: &str,
    objects: &[Value],
) -> Result<Vec<DesiredMetadata>, String> {
    let own = objects.iter().filter(|object| object["kind"] == kind);
    let mut found = Vec::new();
    for object in own {
        let read: K = serde_json::from_value(object.clone()).map_err(|e| format!("{kind}: {e}"))?;
        if read.cluster() == cluster {
            found.push(read.declaration());
        }
    }
    Ok(found)
}
