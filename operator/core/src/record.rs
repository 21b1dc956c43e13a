//! What the operator records about each StatefulSet, because live objects cannot tell it: anybody
//! may scale, edit or delete them (`docs/adr/0020-records.md`).
//!
//! A record is JSON in an annotation of its StatefulSet, so it changes together with the pod
//! template. The ConfigMap with the same name has a copy, which counts while the StatefulSet has
//! none. ConfigMaps are applied first, so the copy is never the older one. Both go with the
//! cluster, so the claims of a broker group have what its volumes cannot start without.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use config::properties::config_hash;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{ConfigMap, Container, PodTemplateSpec, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use crate::api::PodOverrides;
use crate::names::{BACKUP, RESTORE};
use crate::validate::{
    BrokerGroupCloseReason, BrokerPool, FailoverStage, MigrationStage, PoolPodSettings,
};

/// The annotation with a [`StatefulSetRecord`], or with a part of it on a claim.
pub const ANNOTATION_RECORD: &str = "rocketcluster.io/record";

/// The records of a cluster, by the name of their StatefulSet.
pub type StatefulSetRecords = BTreeMap<String, StatefulSetRecord>;

/// The broker names of each ordered topic.
pub type TopicPlacements = BTreeMap<String, BTreeSet<String>>;

/// What the next reconcile has to know about the name servers or a broker group.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StatefulSetRecord {
    /// The number of pods, also while the cluster hibernates.
    pub(crate) replicas: i32,
    pub(crate) applied: AppliedPodSettings,
    /// While an update of the operator waits: the fingerprint of what the pods would get.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pending_update: Option<String>,
    /// The pool that a broker group has now. It keeps it when the spec has the group no more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pool: Option<BrokerPool>,
    /// The keys that were set in running brokers. When the spec no longer has one, it is set back
    /// to its default.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) dynamic_keys: BTreeSet<String>,
    /// Why the broker group takes no new messages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) close_reason: Option<BrokerGroupCloseReason>,
    /// The broker group was created open and without volumes, and no pod was seen ready since.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) awaits_first_start: bool,
    /// The PersistentVolumes that have the topics of the broker group.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) volumes: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) failover_stage: FailoverStage,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) migration_stage: Option<MigrationStage>,
    /// Only of a group that is to be removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) master_absence: Option<MasterAbsence>,
    /// The group was created, or had a working master, while `lostBrokerGroups` named it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) has_stale_lost_entry: bool,
    /// Only of the name servers: how many of them host the controller.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) controllers: Option<i32>,
    /// Only of the name servers, for the whole cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) rollout: RolloutRecord,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn annotation(meta: &ObjectMeta) -> Option<&String> {
    meta.annotations.as_ref()?.get(ANNOTATION_RECORD)
}

impl StatefulSetRecord {
    /// The records in these objects that can be read. Of those with the same name the first one
    /// counts, so StatefulSets must come before ConfigMaps.
    pub fn read_all<'a>(objects: impl IntoIterator<Item = &'a ObjectMeta>) -> StatefulSetRecords {
        let mut records = StatefulSetRecords::new();
        let mut seen = BTreeSet::new();
        let texts = objects
            .into_iter()
            .filter_map(|meta| meta.name.as_ref().zip(annotation(meta)));
        for (name, text) in texts.filter(|copy| seen.insert(*copy)) {
            let Ok(record) = serde_json::from_str::<Self>(text) else {
                continue;
            };
            match records.entry(name.clone()) {
                Entry::Vacant(entry) => drop(entry.insert(record)),
                // A broker may have started with files that are newer than the first record.
                Entry::Occupied(first) => first.into_mut().dynamic_keys.extend(record.dynamic_keys),
            }
        }
        records
    }

    pub(crate) fn write(&self, set: &mut StatefulSet, files: &mut ConfigMap) {
        // Its types always serialize.
        let text = serde_json::to_string(self).unwrap_or_default();
        for meta in [&mut set.metadata, &mut files.metadata] {
            let annotations = meta.annotations.get_or_insert_default();
            annotations.insert(ANNOTATION_RECORD.to_owned(), text.clone());
        }
    }
}

/// The part of a broker group's record that outlives the cluster. A claim gets it when its group
/// has run and its own pod has started.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClaimRecord {
    pub(crate) replicas: i32,
    pub(crate) pool: BrokerPool,
    /// Name servers, then brokers.
    pub(crate) versions: [ComponentVersions; 2],
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) failover_stage: FailoverStage,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_closed: bool,
    /// The group has lost all its volumes, and has yet to get the topics of the other groups.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) lacks_metadata: bool,
    /// From the record of the name servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) controllers: Option<i32>,
}

impl ClaimRecord {
    pub(crate) fn exists(meta: &ObjectMeta) -> bool {
        annotation(meta).is_some()
    }

    pub(crate) fn read(meta: &ObjectMeta) -> Option<Self> {
        serde_json::from_str(annotation(meta)?).ok()
    }
}

/// The pod template and the files of a StatefulSet, and what they were made from.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AppliedPodSettings {
    pub(crate) operator_version: String,
    /// See [`crate::spec_hash`].
    pub(crate) spec_hash: String,
    /// The rest of what the user asks for these pods.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) pool_settings: PoolPodSettings,
    /// How far they are with failover and with a migration.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) stages: Vec<String>,
    /// Without the defaults that the API server adds. A new image gets here only after its check.
    pub(crate) template: PodTemplateSpec,
    /// The image of `rocketctl` that belongs to this template, also if no container has it.
    pub(crate) tools_image: String,
    /// Of each file, by ordinal. Keys that running brokers take do not count.
    pub(crate) config_hashes: Vec<String>,
}

/// The images that pods have for one spec.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AppliedVersion {
    operator_version: String,
    pub(crate) spec_hash: String,
    pub(crate) image: Option<String>,
    tools_image: String,
    has_tools: bool,
}

/// The images that the name servers or the brokers had when their cluster was deleted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ComponentVersions {
    pub(crate) applied: AppliedVersion,
    /// `None` if a server has run with another image since.
    pub(crate) last_good: Option<AppliedVersion>,
}

impl ComponentVersions {
    /// The one to start with: the last good one if the spec has returned to what it was then.
    pub(crate) fn for_spec(self, spec_hash: &str) -> AppliedVersion {
        let is_reverted = |good: &AppliedVersion| {
            good.spec_hash == spec_hash && self.applied.spec_hash != spec_hash
        };
        self.last_good.filter(is_reverted).unwrap_or(self.applied)
    }
}

impl AppliedPodSettings {
    pub(crate) fn version(&self) -> AppliedVersion {
        AppliedVersion {
            operator_version: self.operator_version.clone(),
            spec_hash: self.spec_hash.clone(),
            image: self.image().map(str::to_owned),
            tools_image: self.tools_image.clone(),
            has_tools: self.has_tools(),
        }
    }

    /// Whether the user asked for the same when both were made.
    pub(crate) fn has_same_spec(&self, other: &Self) -> bool {
        self.spec_hash == other.spec_hash
            && self.pool_settings == other.pool_settings
            && self.stages == other.stages
    }

    /// The image of the server.
    pub(crate) fn image(&self) -> Option<&str> {
        let pod = self.template.spec.as_ref()?;
        pod.containers.first()?.image.as_deref()
    }

    /// Whether there are containers that make or restore backups.
    pub(crate) fn has_tools(&self) -> bool {
        self.template.spec.iter().any(|pod| {
            let mut all = pod
                .containers
                .iter()
                .chain(pod.init_containers.iter().flatten());
            all.any(|container| is_tool(container, &self.tools_image))
        })
    }

    /// The same settings with the images that our own containers have in `other`. If that has
    /// no tools, they are left out, unless a broker would then start without its restore.
    pub(crate) fn with_images_of(mut self, other: &AppliedVersion) -> Self {
        self.operator_version.clone_from(&other.operator_version);
        // With the same fingerprint, the new images come with an update of the operator, which
        // waits for its turn. Otherwise no spec asks for this mixture.
        if self.spec_hash != other.spec_hash {
            self.spec_hash.clear();
        }
        let pod = self.template.spec.get_or_insert_default();
        if let Some(server) = pod.containers.first_mut() {
            server.image.clone_from(&other.image);
        }
        let image = std::mem::replace(&mut self.tools_image, other.tools_image.clone());
        let is_tool = |container: &Container| is_tool(container, &image);
        let restores = pod
            .init_containers
            .iter()
            .flatten()
            .any(|own| is_tool(own) && own.name == RESTORE);
        for all in std::iter::once(&mut pod.containers).chain(&mut pod.init_containers) {
            all.retain(|container| !is_tool(container) || restores || other.has_tools);
            for container in all.iter_mut().filter(|container| is_tool(container)) {
                container.image = Some(other.tools_image.clone());
            }
        }
        self
    }
}

/// A cluster without backups may have containers of its own with these names.
pub(crate) fn is_tool(container: &Container, tools_image: &str) -> bool {
    [BACKUP, RESTORE].contains(&container.name.as_str())
        && container.image.as_deref() == Some(tools_image)
}

/// The value of [`AppliedPodSettings::config_hashes`] for these files.
pub(crate) fn config_hashes(files: Option<&BTreeMap<String, String>>) -> Vec<String> {
    let texts = files.into_iter().flat_map(BTreeMap::values);
    texts.map(|text| config_hash(text.as_bytes())).collect()
}

/// Since when a broker group has had no master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MasterAbsence {
    /// In seconds since 1970.
    pub(crate) since: i64,
    /// A restored copy of the StatefulSet has another uid, so its record does not count.
    pub(crate) stateful_set_uid: String,
    /// Nor does one from before a pause, during which the master may have been back.
    pub(crate) generation: Option<i64>,
}

/// What the next reconcile has to know about a change of the pods.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RolloutRecord {
    /// Name servers, then brokers.
    pub(crate) components: [ComponentRolloutRecord; 2],
    /// Groups that have passed a send check in this rolling restart, with the fingerprint of the
    /// spec at that time.
    pub(crate) passed: BTreeMap<i32, String>,
    /// The scope of a rollback that has ended because its cause seemed to be gone.
    pub(crate) retried_scope: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ComponentRolloutRecord {
    pub(crate) last_good: Option<RevertibleSettings>,
    /// It stays when a crash puts the last good settings in doubt.
    pub(crate) last_good_version: Option<AppliedVersion>,
    /// A server has run with another image since, and may have written what the old one cannot
    /// read.
    pub(crate) has_run_other_image: bool,
    /// A pod that may still recover, and since when it fails, in seconds since 1970.
    pub(crate) suspect: Option<(String, i64)>,
    pub(crate) rollback: Option<Rollback>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Rollback {
    /// A fingerprint of the object and its generation.
    pub(crate) scope: String,
    /// A fingerprint of the servers' images. Within a scope, only another operator changes them.
    pub(crate) images: String,
    /// The pod that failed.
    pub(crate) uid: Option<String>,
    pub(crate) why: String,
    /// The server was never started, for example for lack of a Secret, of quota or of a node.
    pub(crate) has_external_cause: bool,
}

/// The settings of a component that a rollback restores.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RevertibleSettings {
    pub(crate) image: String,
    /// Of the brokers, for their backups.
    pub(crate) tools_image: Option<String>,
    /// Without keys that running brokers take.
    pub(crate) config: BTreeMap<String, String>,
    pub(crate) shutdown_drain_ms: Option<u32>,
    pub(crate) resources: Option<ResourceRequirements>,
    pub(crate) pod: PodOverrides,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) pools: Vec<RevertiblePool>,
    /// Fingerprints of what is never rolled back, by its name in messages.
    pub(crate) irreversible: BTreeMap<String, String>,
}

/// Broker groups with the same pool.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RevertiblePool {
    pub(crate) name: String,
    pub(crate) groups: BTreeSet<i32>,
    pub(crate) settings: PoolPodSettings,
    /// Not reverted: the settings are good only with volumes of this class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) storage_class_name: Option<String>,
}

#[cfg(test)]
mod tests;
