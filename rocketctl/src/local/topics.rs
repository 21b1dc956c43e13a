//! Topics, consumer groups and users from the file of a local cluster. They are created or changed
//! when the file is applied, by the same rules as on Kubernetes. Users that are no longer in the
//! file are deleted.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use operator_core::names;
use operator_core::security::{PASSWORD, USERNAME};
use operator_core::topics::{self, MetadataResourceKind};
use operator_core::validate::ValidatedClusterSpec;
use operator_executor::metadata::{
    MetadataAdmin, RemotingMetadataAdmin, apply_changes, read_group,
};

use crate::client::admin;
use crate::manifest::ManifestTopicsGroupsAndUsers;
use crate::state::secrets::KubeSecretsByName;

impl ManifestTopicsGroupsAndUsers {
    /// Creates them on all masters, or changes them. The error names the first one that a broker
    /// refuses. `secrets` has the users' passwords and the Secret of the first user, and
    /// `gone` the names of users to delete.
    pub(crate) async fn apply(
        &self,
        name_servers: &str,
        secrets: &KubeSecretsByName,
        cluster: &ValidatedClusterSpec,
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
        let admin_secret = &names::admin_secret(&cluster.name);
        if let Some(data) = secrets.get(admin_secret) {
            users.push(topics::initial_user(
                admin_secret,
                &data[USERNAME],
                &data[PASSWORD],
            ));
        }
        // Users come first: whoever waits for a topic may use it at once.
        for (kind, declarations) in [
            (MetadataResourceKind::User, &users),
            (MetadataResourceKind::Topic, &self.topics),
            (MetadataResourceKind::ConsumerGroup, &self.groups),
        ] {
            let gone = match kind {
                MetadataResourceKind::User => gone.clone(),
                MetadataResourceKind::Topic | MetadataResourceKind::ConsumerGroup => {
                    BTreeSet::new()
                }
            };
            if declarations.is_empty() && gone.is_empty() {
                continue;
            }
            let admin = admin(name_servers);
            let masters = admin.masters(None).await?;
            let masters: BTreeMap<_, _> = masters
                .iter()
                .map(|(name, address)| (name.as_str(), Ok(address.as_str())))
                .collect();
            let admin = &*RemotingMetadataAdmin::default().with_client(admin.client());
            let mut names = gone.clone();
            names.extend(declarations.iter().map(|d| d.name.clone()));
            let mut brokers = Vec::new();
            for (name, master) in &masters {
                let broker = read_group(admin, kind, name, master, declarations, &names).await;
                if let Err(why) = &broker.table {
                    bail!("{why}");
                }
                brokers.push(broker);
            }
            let rebalanced = Vec::from_iter(cluster.broker.rebalance_topics.clone());
            // Nothing is recorded here, so ordered topics stay where the brokers have them.
            let placements = &mut BTreeMap::new();
            topics::place_ordered_topics(placements, declarations, &mut brokers, &rebalanced);
            let plan = topics::plan(kind, declarations, &brokers, &gone);
            for deletion in &plan.deletions {
                for address in deletion.brokers.iter().flat_map(|name| &masters[&**name]) {
                    admin.delete(address, kind, &deletion.name).await?;
                }
            }
            let failures =
                apply_changes(admin, kind, &cluster.namespace, &masters, &plan.changes).await;
            if let Some(((_, name), failure)) = failures.first_key_value() {
                bail!("{} {name}: {}", kind.noun(), failure.why);
            }
        }
        Ok(())
    }
}
