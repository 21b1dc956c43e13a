//! Applies the topics, consumer groups and users of a local cluster's manifest. They are created or
//! updated by the same rules as on Kubernetes. Users that are no longer in the manifest are
//! deleted.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use operator_core::names;
use operator_core::security::{PASSWORD, USERNAME};
use operator_core::topics::{self, DesiredMetadata, MetadataResourceKind};
use operator_core::validate::ValidatedClusterSpec;
use operator_executor::metadata::{
    MetadataAdmin, RemotingMetadataAdmin, apply_changes, read_group,
};

use crate::client::admin;
use crate::manifest::ManifestMetadata;
use crate::state::secrets::KubeSecretsByName;

impl ManifestMetadata {
    /// Creates or updates the topics, consumer groups and users on all masters, and deletes
    /// `removed_users`. `secrets` contains the passwords, including that of the initial user.
    ///
    /// The error names the first object that a broker rejects.
    pub(crate) async fn apply(
        &self,
        name_servers: &str,
        secrets: &KubeSecretsByName,
        cluster: &ValidatedClusterSpec,
        removed_users: &BTreeSet<String>,
    ) -> Result<()> {
        let users = self.users_with_passwords(secrets, cluster);
        let no_removals = BTreeSet::new();

        // Apply the users first. A client may start using a topic as soon as the topic exists, and
        // the client's user must exist by then.
        for (kind, declarations, removals) in [
            (MetadataResourceKind::User, &users, removed_users),
            (MetadataResourceKind::Topic, &self.topics, &no_removals),
            (
                MetadataResourceKind::ConsumerGroup,
                &self.groups,
                &no_removals,
            ),
        ] {
            if !declarations.is_empty() || !removals.is_empty() {
                apply_kind(name_servers, cluster, kind, declarations, removals).await?;
            }
        }
        Ok(())
    }

    /// Returns the declared users and the cluster's initial user, with their passwords from
    /// `secrets`. Returns no users if the cluster has no access control, because there are no
    /// passwords in that case.
    fn users_with_passwords(
        &self,
        secrets: &KubeSecretsByName,
        cluster: &ValidatedClusterSpec,
    ) -> Vec<DesiredMetadata> {
        let mut users = Vec::new();
        for declared_user in &self.users {
            if let Some(data) = declared_user
                .secret
                .as_ref()
                .and_then(|name| secrets.get(name))
            {
                let mut user = declared_user.clone();
                user.set_password(&data[PASSWORD]);
                users.push(user);
            }
        }

        let admin_secret = &names::admin_secret(&cluster.name);
        if let Some(data) = secrets.get(admin_secret) {
            users.push(topics::initial_user(
                admin_secret,
                &data[USERNAME],
                &data[PASSWORD],
            ));
        }
        users
    }
}

/// Applies the declared topics or consumer groups, depending on `kind`, to all masters. Also
/// deletes those whose names are in `removals`. Fails if a master cannot be read or rejects a
/// change.
async fn apply_kind(
    name_servers: &str,
    cluster: &ValidatedClusterSpec,
    kind: MetadataResourceKind,
    declarations: &[DesiredMetadata],
    removals: &BTreeSet<String>,
) -> Result<()> {
    let cluster_admin = admin(name_servers);
    let cluster_filter = None;
    let master_addresses = cluster_admin.masters(cluster_filter).await?;

    // The operator's functions take for each broker group either its master's address, or the
    // reason why it has no master. Here every address is known.
    let masters: BTreeMap<_, _> = master_addresses
        .iter()
        .map(|(name, address)| (name.as_str(), Ok(address.as_str())))
        .collect();
    let metadata_admin = &*RemotingMetadataAdmin::default().with_client(cluster_admin.client());

    // Read what each broker group has now under the declared and the removed names.
    let mut names = removals.clone();
    names.extend(declarations.iter().map(|d| d.name.clone()));
    let mut brokers = Vec::new();
    for (name, master) in &masters {
        let broker = read_group(metadata_admin, kind, name, master, declarations, &names).await;
        if let Err(reason) = &broker.table {
            bail!("{reason}");
        }
        brokers.push(broker);
    }

    // An ordered topic must stay on the same broker groups. In Kubernetes, the operator records
    // these groups in `placements`. A local cluster has no such records, so `placements` starts
    // empty. The topic then stays on the groups that have it now, unless the spec lists the topic
    // in `rebalanceTopics`.
    let rebalanced = Vec::from_iter(cluster.broker.rebalance_topics.clone());
    let placements = &mut BTreeMap::new();
    topics::place_ordered_topics(placements, declarations, &mut brokers, &rebalanced);
    let plan = topics::plan(kind, declarations, &brokers, removals);

    // Delete first. Every entry of `masters` is `Ok`, so `flat_map` yields its address.
    for deletion in &plan.deletions {
        let addresses = deletion.brokers.iter().flat_map(|name| &masters[&**name]);
        for address in addresses {
            metadata_admin.delete(address, kind, &deletion.name).await?;
        }
    }

    // Then create and update, and report the first failure.
    let failures = apply_changes(
        metadata_admin,
        kind,
        &cluster.namespace,
        &masters,
        &plan.changes,
    )
    .await;
    if let Some(((_, name), failure)) = failures.first_key_value() {
        bail!("{} {name}: {}", kind.noun(), failure.why);
    }
    Ok(())
}
