//! The state that the operator records for each StatefulSet (`docs/adr/0020-records.md`). The
//! operator cannot rely on the live Kubernetes objects for these facts, because anybody may scale,
//! edit or delete those objects.
//!
//! A record is stored as JSON in an annotation of its StatefulSet, so the record changes together
//! with the pod template. The ConfigMap with the same name holds a copy of the record. The copy is
//! used whenever the StatefulSet has no record. The operator applies ConfigMaps before
//! StatefulSets, so the copy is never older than the original.
//!
//! The StatefulSet and the ConfigMap are both deleted with the cluster. So the volume claims of a
//! broker group also store a part of the record: the part that is needed to start the group again
//! from its volumes.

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

/// The annotation that holds a [`StatefulSetRecord`]. On a PersistentVolumeClaim, the annotation
/// holds only a part of the record.
pub const ANNOTATION_RECORD: &str = "rocketcluster.io/record";

/// The records of a cluster, by the name of their StatefulSet.
pub type StatefulSetRecords = BTreeMap<String, StatefulSetRecord>;

/// For each ordered topic, the names of the broker groups that host it.
pub type TopicPlacements = BTreeMap<String, BTreeSet<String>>;

/// The state of the name servers or of a broker group that one reconcile passes to the next.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StatefulSetRecord {
    /// The number of pods. Hibernation stops all pods but does not change this field, so that the
    /// StatefulSet can return to the same size.
    pub(crate) replicas: i32,
    pub(crate) applied: AppliedPodSettings,
    /// The fingerprint of the settings that a new operator version would give the pods. It is set
    /// only while that update of the pods is pending.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pending_update: Option<String>,
    /// The pool to which the broker group currently belongs. A group keeps its pool even after the
    /// group is removed from the spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pool: Option<BrokerPool>,
    /// The config keys that the operator has set in running brokers. The keys are recorded so that
    /// the operator can reset a key to its default when the key is removed from the spec.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) dynamic_keys: BTreeSet<String>,
    /// Why the broker group accepts no new messages; `None` if it is open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) close_reason: Option<BrokerGroupCloseReason>,
    /// Whether the broker group is still waiting for its first start. That is the case if the group
    /// was created without existing volumes, has always been open for messages, and has never had a
    /// ready pod.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) awaits_first_start: bool,
    /// The PersistentVolumes that hold the topics of the broker group.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) volumes: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) failover_stage: FailoverStage,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) migration_stage: Option<MigrationStage>,
    /// The time since which the group has had no master. Recorded only for a group that is to be
    /// removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) master_absence: Option<MasterAbsence>,
    /// Whether this group is listed in the spec's `lostBrokerGroups` although that entry is stale.
    /// The entry is stale if the group was created, or had a working master, while it was listed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) has_stale_lost_entry: bool,
    /// The number of name servers that host the controller. This field is set only in the record of
    /// the name servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) controllers: Option<i32>,
    /// The rollout state of the whole cluster. This field is set only in the record of the name
    /// servers.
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
    /// Reads the records from the annotations of `objects`. Records that cannot be parsed are
    /// skipped.
    ///
    /// If several objects have the same name, the first object's record is used, so pass
    /// StatefulSets before ConfigMaps. The records of later objects only add their dynamic keys to
    /// that first record.
    pub fn read_all<'a>(objects: impl IntoIterator<Item = &'a ObjectMeta>) -> StatefulSetRecords {
        let mut records = StatefulSetRecords::new();
        let mut parsed_copies = BTreeSet::new();
        let texts = objects
            .into_iter()
            .filter_map(|meta| meta.name.as_ref().zip(annotation(meta)));

        for (name, text) in texts {
            // The ConfigMap's copy usually equals the StatefulSet's record. Parse it only once.
            let is_new_copy = parsed_copies.insert((name, text));
            if !is_new_copy {
                continue;
            }

            let Ok(record) = serde_json::from_str::<Self>(text) else {
                continue;
            };
            match records.entry(name.clone()) {
                Entry::Vacant(entry) => {
                    entry.insert(record);
                }
                // The ConfigMap's copy of the record may be newer than the StatefulSet's record,
                // and a broker may already have started with the files of that ConfigMap. So the
                // dynamic keys of both records may be in effect.
                Entry::Occupied(first) => first.into_mut().dynamic_keys.extend(record.dynamic_keys),
            }
        }

        records
    }

    /// Stores this record in the annotations of a StatefulSet and of its ConfigMap.
    pub(crate) fn write(&self, set: &mut StatefulSet, files: &mut ConfigMap) {
        // Serializing a record cannot fail.
        let text = serde_json::to_string(self).unwrap_or_default();
        for meta in [&mut set.metadata, &mut files.metadata] {
            let annotations = meta.annotations.get_or_insert_default();
            annotations.insert(ANNOTATION_RECORD.to_owned(), text.clone());
        }
    }
}

/// The part of a broker group's record that outlives the cluster. It is stored on a
/// PersistentVolumeClaim once the group has run and the pod that uses the claim has started.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClaimRecord {
    pub(crate) replicas: i32,
    pub(crate) pool: BrokerPool,
    /// The versions of the name servers and of the brokers, in this order.
    pub(crate) versions: [ComponentVersions; 2],
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) failover_stage: FailoverStage,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) is_closed: bool,
    /// Whether the group has lost all its volumes, and has not yet received a copy of the topics
    /// from the other groups.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) lacks_metadata: bool,
    /// The number of name servers that host the controller. The number is copied from the record of
    /// the name servers.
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

/// The pod template and the config files of a StatefulSet, and the inputs from which they were
/// built.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AppliedPodSettings {
    pub(crate) operator_version: String,
    /// The fingerprint of the spec fields that affect these pods; see [`crate::spec_hash`].
    pub(crate) spec_hash: String,
    /// The settings of the pods' pool, which the spec hash does not cover.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) pool_settings: PoolPodSettings,
    /// The failover and migration stages of these pods.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) stages: Vec<String>,
    /// The pod template, without the defaults that the API server adds. A new image is put into
    /// this template only after it has passed the image check.
    pub(crate) template: PodTemplateSpec,
    /// The `rocketctl` image that belongs to the pod template. The image is recorded even if no
    /// container uses it.
    pub(crate) tools_image: String,
    /// The hash of each configuration file, by ordinal. Dynamic keys are not hashed.
    pub(crate) config_hashes: Vec<String>,
}

/// The images that were applied to the pods for one version of the spec, and the version of the
/// operator that applied these images.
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
    /// The last version that is known to work. `None` if a server has run with a different image
    /// since that version.
    pub(crate) last_good: Option<AppliedVersion>,
}

impl ComponentVersions {
    /// Returns the version that the plan starts from, which is normally the applied version.
    ///
    /// A user can undo a bad update by restoring the earlier spec. The current `spec_hash` then
    /// matches the last good version, and that version is returned instead.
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

    /// Whether both settings were built from the same spec, pool settings and stages.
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
            let mut containers = pod
                .containers
                .iter()
                .chain(pod.init_containers.iter().flatten());
            containers.any(|container| is_tool(container, &self.tools_image))
        })
    }

    /// Returns these pod settings with the images of `version`. Only the operator's own containers
    /// are changed: the server container, and the *tool containers* for backup and restore.
    ///
    /// The tool containers normally get the tools image of `version`. If `version` was built
    /// without tool containers, they are removed instead, unless the pod has a restore container.
    /// All tool containers then stay, because the broker must not start without the restore.
    pub(crate) fn with_images_of(mut self, version: &AppliedVersion) -> Self {
        self.operator_version.clone_from(&version.operator_version);

        // `spec_hash` identifies the spec from which these settings were built. If `version` comes
        // from another spec, the result mixes two specs and matches neither, so clear the hash.
        if self.spec_hash != version.spec_hash {
            self.spec_hash.clear();
        }

        let pod = self.template.spec.get_or_insert_default();
        if let Some(server) = pod.containers.first_mut() {
            server.image.clone_from(&version.image);
        }

        // Give the tool containers the tools image of `version`, or remove them. A tool container
        // is recognized by its name and by the old tools image.
        let old_tools_image = self.tools_image.clone();
        self.tools_image.clone_from(&version.tools_image);
        let is_tool_container = |container: &Container| is_tool(container, &old_tools_image);
        let has_restore_container = pod
            .init_containers
            .iter()
            .flatten()
            .any(|container| is_tool_container(container) && container.name == RESTORE);
        let keeps_tools = has_restore_container || version.has_tools;

        let container_lists = std::iter::once(&mut pod.containers).chain(&mut pod.init_containers);
        for containers in container_lists {
            if keeps_tools {
                for tool in containers
                    .iter_mut()
                    .filter(|container| is_tool_container(container))
                {
                    tool.image = Some(version.tools_image.clone());
                }
            } else {
                containers.retain(|container| !is_tool_container(container));
            }
        }

        self
    }
}

/// Whether `container` is the operator's backup or restore container. The name alone is not enough
/// to tell, because in a cluster without backups a user's container may have the same name.
pub(crate) fn is_tool(container: &Container, tools_image: &str) -> bool {
    [BACKUP, RESTORE].contains(&container.name.as_str())
        && container.image.as_deref() == Some(tools_image)
}

/// Computes [`AppliedPodSettings::config_hashes`] for the config files `files`.
pub(crate) fn config_hashes(files: Option<&BTreeMap<String, String>>) -> Vec<String> {
    let texts = files.into_iter().flat_map(BTreeMap::values);
    texts.map(|text| config_hash(text.as_bytes())).collect()
}

/// The time since which a broker group has had no master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct MasterAbsence {
    /// In seconds since 1970.
    pub(crate) since: i64,
    /// The uid of the StatefulSet. A StatefulSet that was restored from a backup has another uid,
    /// which invalidates this record.
    pub(crate) stateful_set_uid: String,
    /// The `metadata.generation` of the RocketCluster. This record of an absence is valid only
    /// while the generation stays the same.
    ///
    /// Pausing the cluster's reconciliation changes the generation. The record must then become
    /// invalid, because the master may have returned during the pause without the operator
    /// noticing.
    pub(crate) generation: Option<i64>,
}

/// The progress of rolling out new settings to the pods, which one reconcile passes to the next.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct RolloutRecord {
    /// The rollouts of the name servers and of the brokers, in this order.
    pub(crate) components: [ComponentRolloutRecord; 2],
    /// The broker groups that have passed a send check in this rolling restart. Each group number
    /// maps to the fingerprint that the spec had when the group passed.
    pub(crate) passed: BTreeMap<i32, String>,
    /// The [`Rollback::scope`] of a rollback that the operator has lifted in order to retry the
    /// spec. The operator retries a spec only once, when the cause of the failure seems to be gone.
    pub(crate) retried_scope: Option<String>,
}

/// The rollout state of the name servers or of the brokers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ComponentRolloutRecord {
    pub(crate) last_good: Option<RevertibleSettings>,
    /// The last images that are known to work, with the spec and operator version that they belong
    /// to. Unlike [`Self::last_good`], this field is kept when a server crashes.
    pub(crate) last_good_version: Option<AppliedVersion>,
    /// Whether a server has run with a different image since the last good version. Such a server
    /// may have written data that the last good image cannot read.
    pub(crate) has_run_other_image: bool,
    /// A failing pod that may still recover, and the time at which the pod began to fail, in
    /// seconds since 1970.
    pub(crate) suspect: Option<(String, i64)>,
    pub(crate) rollback: Option<Rollback>,
}

/// A rollback that is in effect, and its cause.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Rollback {
    /// A fingerprint of the RocketCluster and its generation. The rollback applies only while this
    /// fingerprint stays the same.
    pub(crate) scope: String,
    /// A fingerprint of the servers' images. As long as `scope` stays the same, only another
    /// version of the operator can change the images.
    pub(crate) images: String,
    /// The uid of the pod that failed.
    pub(crate) uid: Option<String>,
    pub(crate) why: String,
    /// Whether the pod's failure has a cause outside the server, such as a missing Secret, an
    /// exhausted quota or the lack of a node. In that case the server was never started.
    pub(crate) has_external_cause: bool,
}

/// The settings of a component that a rollback restores.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RevertibleSettings {
    pub(crate) image: String,
    /// The image that makes the brokers' backups.
    pub(crate) tools_image: Option<String>,
    /// The configuration, without dynamic keys.
    pub(crate) config: BTreeMap<String, String>,
    pub(crate) shutdown_drain_ms: Option<u32>,
    pub(crate) resources: Option<ResourceRequirements>,
    pub(crate) pod: PodOverrides,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) pools: Vec<RevertiblePool>,
    /// Fingerprints of the settings that are never rolled back. Each map key is the name that
    /// status messages use for the setting.
    pub(crate) irreversible: BTreeMap<String, String>,
}

/// The state of a broker pool that a rollback restores: the pool's settings, and the broker groups
/// that belong to the pool.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RevertiblePool {
    pub(crate) name: String,
    pub(crate) groups: BTreeSet<i32>,
    pub(crate) settings: PoolPodSettings,
    /// The pool's storage class. A rollback does not revert the class. The class is recorded
    /// because `settings` are known to work only with volumes of this class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) storage_class_name: Option<String>,
}

#[cfg(test)]
mod tests;
