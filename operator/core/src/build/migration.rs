//! What a move from Apache RocketMQ adds to the StatefulSets (`docs/migration.md`).

use crate::validate::ValidatedClusterSpec;

/// What the files of a group's stage depend on, so that a takeover does not wait like an update of
/// the operator.
pub(super) fn stage(cluster: &ValidatedClusterSpec, group: Option<i32>) -> Option<String> {
    let (group, migration) = group.zip(cluster.broker.migration.as_ref())?;
    let follows = cluster.broker.follows_source(group);
    let servers = &migration.spec.name_servers;
    Some(format!("migration {follows} {}", servers.join(";")))
}
