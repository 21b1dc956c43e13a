//! What the operator records about the topics, consumer groups and users of a cluster.
//!
//! It is in one ConfigMap, which a pass writes only if something in it has changed. Unlike a
//! status, it survives a restore of the Kubernetes objects.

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

/// The key with the uid of the RocketCluster for which the notes were recorded.
const CLUSTER_UID: &str = "clusterUid";
/// The key with a line for each set of broker groups: `broker-0,broker-1 topic topic`.
pub(super) const PLACEMENTS: &str = "orderedTopics";
/// For each kind, the key with a line for each note, and that with one for each claim:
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

/// What is recorded about names of one kind.
#[derive(Default)]
pub(super) struct RecordedNames {
    /// The names that are deleted when their objects are gone.
    pub(super) notes: BTreeSet<String>,
    /// Only topics have them.
    pub(super) placements: TopicPlacements,
    pub(super) claims: TenantClaims,
}

impl RecordedNames {
    /// Removes and returns the names that are in `scope`, or all. A quota counts all claims, so
    /// they all come along.
    pub(super) fn take(&mut self, scope: Option<&BTreeSet<String>>) -> Self {
        let Some(scope) = scope else {
            return std::mem::take(self);
        };
        let mut taken = Self {
            claims: std::mem::take(&mut self.claims),
            ..Self::default()
        };
        for name in scope {
            taken.notes.extend(self.notes.take(name));
            taken.placements.extend(self.placements.remove_entry(name));
        }
        taken
    }

    pub(super) fn extend(&mut self, other: Self) {
        self.notes.extend(other.notes);
        self.placements.extend(other.placements);
        self.claims.extend(other.claims);
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.notes
            .iter()
            .chain(self.placements.keys())
            .chain(self.claims.keys())
    }

    /// Forgets a name that no broker has any more.
    pub(super) fn remove(&mut self, name: &str) {
        self.notes.remove(name);
        self.placements.remove(name);
    }
}

/// See the description of this file.
#[derive(Default)]
pub(super) struct MetadataRecord {
    written: BTreeMap<String, String>,
    /// See [`Self::follow_volumes`].
    volume_owners: Vec<OwnerReference>,
    topics: RecordedNames,
    groups: RecordedNames,
    users: RecordedNames,
}

impl MetadataRecord {
    pub(super) async fn read(
        context: &ReconcileContext,
        cluster: &RocketCluster,
    ) -> Result<Self, Error> {
        let name = names::metadata_record(&cluster.name_any());
        let api = api::<ConfigMap>(context, cluster.namespace().as_deref());
        let found = api.get_opt(&name).await;
        let found = found.during(|| format!("read ConfigMap {name}"))?;
        let ours = |map: &ConfigMap| map.labels().get(LABEL_CLUSTER) == Some(&cluster.name_any());
        if found.as_ref().is_some_and(|map| !ours(map)) {
            let kind = "ConfigMap".to_owned();
            return Err(Error::Foreign { kind, name });
        }
        let owners = found.iter().flat_map(ResourceExt::owner_references);
        let is_claim = |owner: &&OwnerReference| owner.kind == PersistentVolumeClaim::kind(&());
        let volume_owners = owners.filter(is_claim).cloned().collect();
        let written = found.and_then(|map| map.data).unwrap_or_default();
        let lines = |key: &str| written.get(key).into_iter().flat_map(|text| text.lines());
        // The notes of an earlier cluster do not count: after a restore, a missing object may not
        // have arrived yet. The owner reference would not tell, because restore tools rewrite it.
        let is_same_cluster = written.get(CLUSTER_UID) == cluster.metadata.uid.as_ref();
        let mut record = Self::default();
        for (kind, notes, claims) in KEYS {
            let names = record.of(kind);
            if is_same_cluster {
                names.notes.extend(lines(notes).map(str::to_owned));
            }
            names.claims.extend(lines(claims).filter_map(parse_claim));
        }
        record.topics.placements = parse_placements(written.get(PLACEMENTS));
        Ok(Self {
            written,
            volume_owners,
            ..record
        })
    }

    pub(super) fn of(&mut self, kind: MetadataResourceKind) -> &mut RecordedNames {
        match kind {
            MetadataResourceKind::Topic => &mut self.topics,
            MetadataResourceKind::ConsumerGroup => &mut self.groups,
            MetadataResourceKind::User => &mut self.users,
        }
    }

    /// Empty lists are in it, too: server-side apply keeps keys that a restore tool owns.
    fn data(&mut self) -> BTreeMap<String, String> {
        let mut data = BTreeMap::new();
        for (kind, notes, claims) in KEYS {
            let names = self.of(kind);
            data.insert(notes.to_owned(), join(&names.notes, "\n"));
            let lines = names
                .claims
                .iter()
                .map(|(name, claim)| format!("{name} {} {}", claim.namespace, claim.queues));
            data.insert(claims.to_owned(), join(lines, "\n"));
        }
        let mut by_groups: BTreeMap<_, Vec<&String>> = BTreeMap::new();
        for (topic, groups) in &self.topics.placements {
            by_groups.entry(groups).or_default().push(topic);
        }
        let lines = by_groups
            .into_iter()
            .map(|(groups, topics)| format!("{} {}", join(groups, ","), join(topics, " ")));
        data.insert(PLACEMENTS.to_owned(), join(lines, "\n"));
        data
    }

    /// Makes a claim of each broker group an owner, so that placements outlive the cluster for as
    /// long as its messages do. Only a full pass looks for claims that were replaced.
    pub(super) async fn follow_volumes(
        &mut self,
        context: &ReconcileContext,
        cluster: &RocketCluster,
        is_full_pass: bool,
    ) -> Result<(), Error> {
        if self.topics.placements.is_empty() || !is_full_pass && !self.volume_owners.is_empty() {
            return Ok(());
        }
        let claims = first_claims(context, cluster).await?;
        let owners = Vec::from_iter(claims.values().filter_map(|claim| claim.owner_ref(&())));
        if owners.iter().any(|new| !self.volume_owners.contains(new)) {
            self.written.clear();
        }
        self.volume_owners = owners;
        Ok(())
    }

    /// Writes it if it has changed.
    pub(super) async fn write(
        &mut self,
        context: &ReconcileContext,
        cluster: &RocketCluster,
    ) -> Result<(), Error> {
        let mut data = self.data();
        let is_unused = self.written.is_empty() && data.values().all(String::is_empty);
        data.extend(cluster.uid().map(|uid| (CLUSTER_UID.to_owned(), uid)));
        if data == self.written || is_unused {
            return Ok(());
        }
        let name = names::metadata_record(&cluster.name_any());
        let mut owners = Vec::from_iter(cluster.controller_owner_ref(&()));
        if !self.topics.placements.is_empty() {
            owners.extend(self.volume_owners.clone());
        }
        // Without the label of managed objects, the other controller does not take it for one of
        // its own.
        let map = json!({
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
        let applied = api.patch(&name, &params, &Patch::Apply(&map)).await;
        applied.during(|| format!("apply ConfigMap {name}"))?;
        self.written = data;
        Ok(())
    }
}

/// The first volume claim of each broker group that has one.
pub(super) async fn first_claims(
    context: &ReconcileContext,
    cluster: &RocketCluster,
) -> Result<BTreeMap<i32, PartialObjectMeta<PersistentVolumeClaim>>, Error> {
    let api = api::<PersistentVolumeClaim>(context, cluster.namespace().as_deref());
    let of_cluster = format!("{LABEL_CLUSTER}={}", cluster.name_any());
    let claims = api
        .list_metadata(&ListParams::default().labels(&of_cluster))
        .await;
    let claims = claims.during(|| "list persistentvolumeclaims".to_owned())?;
    let last_first = claims.items.into_iter().rev();
    Ok(last_first
        .filter_map(|claim| Some((names::group_of(&claim.name_any())?, claim)))
        .collect())
}

/// Reads the value of [`PLACEMENTS`].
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
