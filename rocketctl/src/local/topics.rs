//! Topics, consumer groups and users from the file of a local cluster. They are created or changed
//! when the file is applied, by the same rules as on Kubernetes. Users that are no longer in the
//! file are deleted.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use operator_core::security::{PASSWORD, USERNAME};
use operator_core::topics::{self, BrokerGroupMetadata, MetadataKind};

use crate::client::admin;
use crate::manifest::ManifestMetadata;
use crate::state::secrets::SecretMap;

impl ManifestMetadata {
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
            let masters = admin.masters(None).await?;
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
