//! What a move from Apache RocketMQ adds to the StatefulSets (`docs/migration.md`).

use k8s_openapi::api::apps::v1::StatefulSet;

use super::config_hash;
use crate::validate::{MigrationStage, ValidatedClusterSpec};

/// On the StatefulSet of a broker group: its [`MigrationStage`], as JSON.
const ANNOTATION: &str = "rocketcluster.io/migration";

/// Notes the stage of a group in its StatefulSet. Returns the fingerprint `asked` with what the
/// files of this stage depend on, so that a takeover does not wait like an update of the operator.
pub(super) fn annotate(
    cluster: &ValidatedClusterSpec,
    group: Option<i32>,
    set: &mut StatefulSet,
    asked: String,
) -> String {
    let Some((group, migration)) = group.zip(cluster.broker.migration.as_ref()) else {
        return asked;
    };
    let stage = migration.stages.get(&group).cloned().unwrap_or_default();
    // Its types always serialize.
    let note = serde_json::to_string(&stage).unwrap_or_default();
    let annotations = set.metadata.annotations.get_or_insert_default();
    annotations.insert(ANNOTATION.to_owned(), note);
    let (follows, servers) = (
        cluster.broker.follows_source(group),
        &migration.spec.name_servers,
    );
    config_hash(format!("{asked} migration {follows} {}", servers.join(";")).as_bytes())
}

/// The stage in the note of a StatefulSet. One that cannot be read allows no takeover.
pub(crate) fn noted_stage(set: &StatefulSet) -> Option<MigrationStage> {
    let note = set.metadata.annotations.as_ref()?.get(ANNOTATION)?;
    Some(serde_json::from_str(note).unwrap_or_default())
}
