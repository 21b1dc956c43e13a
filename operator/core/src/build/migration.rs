//! The settings that a migration from Apache RocketMQ adds to the StatefulSets
//! (`docs/migration.md`).

use crate::validate::ValidatedClusterSpec;

/// Returns a string that identifies the migration settings on which a broker group's configuration
/// files depend. Returns `None` if there is no migration. Also returns `None` if `group` is `None`,
/// as it is for the name servers.
///
/// The string is recorded with the pod settings. When a group takes over from its source master,
/// the string changes, and so the takeover counts as a change that the user has requested.
/// Otherwise the takeover would be deferred, like a change that comes from a new operator version.
pub(super) fn stage(cluster: &ValidatedClusterSpec, group: Option<i32>) -> Option<String> {
    let (group, migration) = group.zip(cluster.broker.migration.as_ref())?;
    let follows = cluster.broker.follows_source(group);
    let servers = &migration.spec.name_servers;
    Some(format!("migration {follows} {}", servers.join(";")))
}
