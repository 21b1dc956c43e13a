//! Chooses which rows to keep when a list in the cluster's status would exceed its maximum length.
//! In a healthy cluster, the choice is the same in every reconcile.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::api::{
    ClusterWaitStatus, MAX_BROKER_ROWS, MAX_STATUS_ROWS, MigrationStatus, MigrationStep,
    RocketClusterStatus,
};
use crate::plan::ObservedCluster;

/// The number of rows in `status.waiting` that are reserved for waits that do not concern a pod.
/// One row is for the operator's next step, and one is for the console.
const OTHER_WAITS: usize = 2;

/// Limits `status.brokers`, which has one row for each broker, to [`MAX_BROKER_ROWS`] rows. The
/// rows of a broker group are kept or dropped together.
///
/// Groups with a broker that is not ready have the highest priority. Groups with an outdated broker
/// come next. Then come the groups with the latest elections, because the Kubernetes events about
/// these elections may not have been sent yet.
pub(super) fn truncate_brokers(status: &mut RocketClusterStatus) {
    if status.brokers.len() <= MAX_BROKER_ROWS {
        return;
    }

    // Pair each entry of `status.broker_groups` with the rows of its brokers. `zip` finds the right
    // pairs, because both lists have the groups in the same order. A row's `name` is the name of
    // its broker group.
    let rows = status.brokers.chunk_by(|a, b| a.name == b.name);
    let mut groups_with_rows = Vec::from_iter(status.broker_groups.iter_mut().zip(rows));

    // `false` sorts before `true`, so groups that are not ready or not up to date come first.
    groups_with_rows.sort_by_cached_key(|(group, rows)| {
        (
            rows.iter().all(|row| row.ready),
            rows.iter().all(|row| row.up_to_date),
            Reverse(group.last_election.as_ref().map(|election| election.time.0)),
        )
    });

    // Keep groups in this order until the row limit is reached. The remaining groups lose their
    // rows, and also the details in their entries of `status.broker_groups`.
    let mut row_count = 0;
    let mut kept_groups = BTreeSet::new();
    for (group, rows) in groups_with_rows {
        row_count += rows.len();
        if row_count <= MAX_BROKER_ROWS {
            kept_groups.insert(group.name.clone());
        } else {
            group.in_sync_set.clear();
            group.last_election = None;
        }
    }

    status.brokers.retain(|row| kept_groups.contains(&row.name));
}

/// Limits the number of rows in `status.waiting` that describe a wait for a pod.
///
/// Waits for pods that are not running are kept first, because the operator uses these waits to
/// detect lost volumes. Among the other waits, the oldest are kept, because a wait that is dropped
/// from the status loses its start time.
pub(super) fn truncate_pod_waits(waits: &mut Vec<ClusterWaitStatus>, observed: &ObservedCluster) {
    let bound = MAX_STATUS_ROWS - OTHER_WAITS;
    if waits.len() > bound {
        waits.sort_by_cached_key(|wait| {
            let is_running = observed
                .pod(&wait.r#for)
                .is_some_and(|pod| pod.ip.is_some());
            (is_running, wait.since.0)
        });
        waits.truncate(bound);
    }
}

/// Limits the rows of `status.migration`, keeping the groups that have the most left to do.
pub(super) fn truncate_migration(rows: &mut Vec<MigrationStatus>) {
    if rows.len() > MAX_STATUS_ROWS {
        rows.sort_by_key(|row| match row.step {
            MigrationStep::TakingOver => 0,
            MigrationStep::Copying => 1,
            MigrationStep::InSync => 2,
            MigrationStep::TakenOver => 3,
        });
        rows.truncate(MAX_STATUS_ROWS);
    }
}
