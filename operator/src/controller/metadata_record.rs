//! The operator's record of the topics, consumer groups and users of a cluster.
//!
//! The record is one ConfigMap. A reconcile pass writes the ConfigMap only if the content has
//! changed. Unlike an object's status, a ConfigMap survives a backup and restore of the Kubernetes
//! objects.
//!
//! A *note* says that a topic, consumer group or user is to be deleted from the brokers once the
//! Kubernetes object that declares it is gone. A *claim* reserves a name for the namespace of a
//! tenant.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{ListParams, Patch, PatchParams};
use kube::core::PartialObjectMeta;
use kube::{Resource, ResourceExt};
use operator_core::api::RocketCluster;
use operator_core::build::LABEL_CLUSTER;
use operator_core::names;
use operator_core::record::TopicPlacements;
use operator_core::topics::MetadataResourceKind;
use operator_core::topics::tenants::{TenantClaim, TenantClaims};
use serde_json::json;

use crate::controller::api;
use crate::controller::context::{FIELD_MANAGER, ReconcileContext};
use crate::error::{Error, KubeResultExt};

/// The ConfigMap key for the UID of the RocketCluster that wrote the record. A later cluster with
/// the same name has another UID, and so ignores the record's deletion notes.
const CLUSTER_UID: &str = "clusterUid";
/// The ConfigMap key that records the broker groups on which each ordered topic is placed. Each
/// line has a set of broker groups, followed by the topics that are placed on this set:
/// `broker-0,broker-1 topic topic`.
pub(super) const PLACEMENTS: &str = "orderedTopics";
/// The two ConfigMap keys for each kind of resource: first the key for its deletion notes, then the
/// key for the tenants' claims on names. Each note is a line with just a name. Each claim is a line
/// `name namespace queues`.
const KEYS: [(MetadataResourceKind, &str, &str); 3] = [
    (MetadataResourceKind::Topic, "topics", "tenantTopics"),
    (
        MetadataResourceKind::ConsumerGroup,
        "consumerGroups",
        "tenantConsumerGroups",
    ),
    (MetadataResourceKind::User, "users", "tenantUsers"),
];

/// The part of the metadata record that covers one kind of resource: topics, consumer groups or
/// users.
#[derive(Default)]
pub(super) struct RecordedNames {
    /// The names of the topics, consumer groups or users that have a deletion note. When the
    /// Kubernetes object that declares such a name is gone, the operator deletes the topic, group
    /// or user from the brokers.
    pub(super) noted_names: BTreeSet<String>,
    /// The broker groups on which each ordered topic is placed. This is empty for consumer groups
    /// and users.
    pub(super) placements: TopicPlacements,
    pub(super) claims: TenantClaims,
}

impl RecordedNames {
    /// Splits off and returns the entries that a pass over `scope` needs. These are the deletion
    /// notes and the placements of the names in `scope`, or of all names if `scope` is `None`. The
    /// tenants' claims are always taken in full, because checking a tenant's quota needs all of
    /// them.
    pub(super) fn take(&mut self, scope: Option<&BTreeSet<String>>) -> Self {
        let Some(scope) = scope else {
            return std::mem::take(self);
        };
        let mut taken = Self {
            claims: std::mem::take(&mut self.claims),
            ..Self::default()
        };
        for name in scope {
            taken.noted_names.extend(self.noted_names.take(name));
            taken.placements.extend(self.placements.remove_entry(name));
        }
        taken
    }

    pub(super) fn extend(&mut self, other: Self) {
        self.noted_names.extend(other.noted_names);
        self.placements.extend(other.placements);
        self.claims.extend(other.claims);
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.noted_names
            .iter()
            .chain(self.placements.keys())
            .chain(self.claims.keys())
    }

    /// Removes a topic, consumer group or user from the record, after it has been deleted from all
    /// brokers.
    pub(super) fn remove(&mut self, name: &str) {
        self.noted_names.remove(name);
        self.placements.remove(name);
    }
}

/// The content of the ConfigMap in which the operator records a cluster's topics, consumer groups
/// and users.
#[derive(Default)]
pub(super) struct MetadataRecord {
    /// The ConfigMap's data as it was last read or written.
    written: BTreeMap<String, String>,
    /// The volume claims that own the ConfigMap. See [`Self::make_volumes_owners`].
    volume_owners: Vec<OwnerReference>,
    topics: RecordedNames,
    groups: RecordedNames,
    users: RecordedNames,
}

impl MetadataRecord {
    /// Reads a cluster's *metadata record*: the ConfigMap in which the operator records the
    /// cluster's topics, consumer groups and users.
    ///
    /// Returns an empty record if there is no ConfigMap. Fails if the ConfigMap lacks this
    /// cluster's label.
    pub(super) async fn read(
        context: &ReconcileContext,
        cluster: &RocketCluster,
    ) -> Result<Self, Error> {
        let name = names::metadata_record(&cluster.name_any());
        let api = api::<ConfigMap>(context, cluster.namespace().as_deref());
        let config_map = api
            .get_opt(&name)
            .await
            .during(|| format!("read ConfigMap {name}"))?;
        let is_ours =
            |map: &ConfigMap| map.labels().get(LABEL_CLUSTER) == Some(&cluster.name_any());
        if config_map.as_ref().is_some_and(|map| !is_ours(map)) {
            let kind = "ConfigMap".to_owned();
            return Err(Error::Foreign { kind, name });
        }

        // Remember the volume claims that own the ConfigMap, so that the next write keeps them.
        let owners = config_map.iter().flat_map(ResourceExt::owner_references);
        let is_volume_claim =
            |owner: &&OwnerReference| owner.kind == PersistentVolumeClaim::kind(&());
        let volume_owners = owners.filter(is_volume_claim).cloned().collect();

        let stored_data = config_map.and_then(|map| map.data).unwrap_or_default();
        let lines = |key: &str| {
            stored_data
                .get(key)
                .into_iter()
                .flat_map(|text| text.lines())
        };

        // The ConfigMap may come from an earlier cluster with the same name, which has another UID.
        // The UID is read from the ConfigMap's data, because restore tools rewrite owner
        // references.
        let is_same_cluster = stored_data.get(CLUSTER_UID) == cluster.metadata.uid.as_ref();

        // Parse the two lists that the record has for each kind of resource:
        // - `noted_names` lists the resources that the operator deletes from the brokers once their
        //   Kubernetes objects are missing. An earlier cluster's list is ignored, because after a
        //   restore an object may be missing only because it has not been restored yet.
        // - `claims` says which tenant uses which name.
        let mut record = Self::default();
        for (kind, noted_names_key, claims_key) in KEYS {
            let names = record.names_mut(kind);
            if is_same_cluster {
                names
                    .noted_names
                    .extend(lines(noted_names_key).map(str::to_owned));
            }
            names
                .claims
                .extend(lines(claims_key).filter_map(parse_claim));
        }
        record.topics.placements = parse_placements(stored_data.get(PLACEMENTS));

        Ok(Self {
            written: stored_data,
            volume_owners,
            ..record
        })
    }

    pub(super) fn names_mut(&mut self, kind: MetadataResourceKind) -> &mut RecordedNames {
        match kind {
            MetadataResourceKind::Topic => &mut self.topics,
            MetadataResourceKind::ConsumerGroup => &mut self.groups,
            MetadataResourceKind::User => &mut self.users,
        }
    }

    /// Serializes the record as the data of its ConfigMap.
    ///
    /// An empty list is written as an empty value instead of being omitted. Server-side apply
    /// removes an omitted key only if no other field manager owns that key. A restore tool may own
    /// the key, and the old list would then stay in the ConfigMap.
    fn data(&mut self) -> BTreeMap<String, String> {
        let mut data = BTreeMap::new();
        for (kind, notes_key, claims_key) in KEYS {
            let names = self.names_mut(kind);
            data.insert(notes_key.to_owned(), join(&names.noted_names, "\n"));
            let lines = names
                .claims
                .iter()
                .map(|(name, claim)| format!("{name} {} {}", claim.namespace, claim.queues));
            data.insert(claims_key.to_owned(), join(lines, "\n"));
        }

        let mut topics_by_groups: BTreeMap<_, Vec<&String>> = BTreeMap::new();
        for (topic, groups) in &self.topics.placements {
            topics_by_groups.entry(groups).or_default().push(topic);
        }
        let lines = topics_by_groups
            .into_iter()
            .map(|(groups, topics)| format!("{} {}", join(groups, ","), join(topics, " ")));
        data.insert(PLACEMENTS.to_owned(), join(lines, "\n"));
        data
    }

    /// Makes one volume claim of each broker group an owner of the record's ConfigMap. If the
    /// cluster is deleted, the ConfigMap then lives as long as those volume claims do. So the
    /// recorded topic placements are kept as long as the messages.
    ///
    /// Once the ConfigMap has such owners, the volume claims are listed again only in a full pass
    /// (one that examines all objects), to detect volume claims that were replaced.
    pub(super) async fn make_volumes_owners(
        &mut self,
        context: &ReconcileContext,
        cluster: &RocketCluster,
        is_full_pass: bool,
    ) -> Result<(), Error> {
        let has_current_owners = !is_full_pass && !self.volume_owners.is_empty();
        if self.topics.placements.is_empty() || has_current_owners {
            return Ok(());
        }

        let claims = first_claims(context, cluster).await?;
        let owners = Vec::from_iter(claims.values().filter_map(|claim| claim.owner_ref(&())));
        if owners.iter().any(|new| !self.volume_owners.contains(new)) {
            // Forget what was written, so that the next `write` sees a change and stores the new
            // owners.
            self.written.clear();
        }
        self.volume_owners = owners;
        Ok(())
    }

    /// Writes this record of the cluster's topics, consumer groups and users to its ConfigMap, if
    /// the record has changed. No ConfigMap is created for a record that has always been empty.
    pub(super) async fn write(
        &mut self,
        context: &ReconcileContext,
        cluster: &RocketCluster,
    ) -> Result<(), Error> {
        let mut data = self.data();
        let has_always_been_empty = self.written.is_empty() && data.values().all(String::is_empty);
        data.extend(cluster.uid().map(|uid| (CLUSTER_UID.to_owned(), uid)));
        if data == self.written || has_always_been_empty {
            return Ok(());
        }

        // Kubernetes deletes the ConfigMap once all its owners are gone. The cluster is always an
        // owner.
        //
        // *Placements* say in which broker groups ordered topics have their queues, and must last
        // as long as the stored messages. So if the record has placements, the volume claims are
        // owners too.
        let name = names::metadata_record(&cluster.name_any());
        let mut owners = Vec::from_iter(cluster.controller_owner_ref(&()));
        if !self.topics.placements.is_empty() {
            owners.extend(self.volume_owners.clone());
        }

        // The managed-by label is omitted, so that the RocketCluster controller does not treat the
        // ConfigMap as one of its own objects.
        let config_map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {
                "name": name,
                "labels": {LABEL_CLUSTER: cluster.name_any()},
                "ownerReferences": owners,
            },
            "data": data,
        });

        let params = PatchParams::apply(FIELD_MANAGER).force();
        let api = api::<ConfigMap>(context, cluster.namespace().as_deref());
        api.patch(&name, &params, &Patch::Apply(&config_map))
            .await
            .during(|| format!("apply ConfigMap {name}"))?;
        self.written = data;
        Ok(())
    }
}

/// Returns the first volume claim of each broker group. Groups without a volume claim are left out.
pub(super) async fn first_claims(
    context: &ReconcileContext,
    cluster: &RocketCluster,
) -> Result<BTreeMap<i32, PartialObjectMeta<PersistentVolumeClaim>>, Error> {
    let api = api::<PersistentVolumeClaim>(context, cluster.namespace().as_deref());
    let selector = format!("{LABEL_CLUSTER}={}", cluster.name_any());
    let claims = api
        .list_metadata(&ListParams::default().labels(&selector))
        .await
        .during(|| "list persistentvolumeclaims".to_owned())?;

    // Collect the claims into a map by broker group. A later entry overwrites an earlier entry of
    // the same group, so iterate in reverse to keep each group's first claim.
    Ok(claims
        .items
        .into_iter()
        .rev()
        .filter_map(|claim| Some((names::group_of(&claim.name_any())?, claim)))
        .collect())
}

/// Parses the text that is stored under the ConfigMap key [`PLACEMENTS`].
pub(super) fn parse_placements(text: Option<&String>) -> TopicPlacements {
    let mut placements = TopicPlacements::new();
    let lines = text.into_iter().flat_map(|text| text.lines());
    for (groups, topics) in lines.filter_map(|line| line.split_once(' ')) {
        let groups: BTreeSet<String> = groups.split(',').map(str::to_owned).collect();
        placements.extend(topics.split(' ').map(|t| (t.to_owned(), groups.clone())));
    }
    placements
}

fn parse_claim(line: &str) -> Option<(String, TenantClaim)> {
    let (name, rest) = line.split_once(' ')?;
    let (namespace, queues) = rest.split_once(' ')?;
    let namespace = namespace.to_owned();
    let queues = queues.parse::<u32>().ok()?.try_into().ok()?;
    Some((name.to_owned(), TenantClaim { namespace, queues }))
}

fn join(words: impl IntoIterator<Item: ToString>, separator: &str) -> String {
    Vec::from_iter(words.into_iter().map(|word| word.to_string())).join(separator)
}
