//! What a move from Apache RocketMQ adds to the StatefulSets (`docs/migration.md`).

use super::config_hash;
use crate::validate::ValidatedClusterSpec;

/// The fingerprint `asked` with what the files of a group's stage depend on, so that a takeover
/// does not wait like an update of the operator.
pub(super) fn spec_hash(
    cluster: &ValidatedClusterSpec,
    group: Option<i32>,
    asked: String,
) -> String {
    let Some((group, migration)) = group.zip(cluster.broker.migration.as_ref()) else {
        return asked;
    };
    let (follows, servers) = (
        cluster.broker.follows_source(group),
        &migration.spec.name_servers,
    );
    config_hash(format!("{asked} migration {follows} {}", servers.join(";")).as_bytes())
}
