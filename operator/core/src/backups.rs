//! On-demand backups (`RocketBackup`): selects the brokers that create them, and computes the
//! status.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

use crate::api::{
    BackupPhase, BrokerGroupBackupStatus, RocketBackup, RocketBackupStatus, RocketCluster,
};
use crate::status::{ConditionUpdate, READY, condition, reconciling};
use crate::text::list;

/// The broker that creates the backup for its broker group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSourcePod {
    /// The broker name of the group.
    pub group: String,
    /// The pod of the master, or `None` while the group has none.
    pub pod: Option<String>,
}

/// The progress of a requested backup, as a broker's backup sidecar reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupProgress {
    Done {
        /// The point in time that the backup captures, in milliseconds since the Unix epoch.
        time: i64,
        bytes: i64,
    },
    /// The backup is not complete yet. Holds the reason for the delay, if it is known.
    Pending(Option<String>),
}

/// Returns the brokers that should create the backup. If the cluster cannot be backed up, the error
/// tells the user what to do.
pub fn targets(
    backup: &RocketBackup,
    cluster: Option<&RocketCluster>,
) -> Result<Vec<BackupSourcePod>, String> {
    let name = &backup.spec.cluster_ref.name;
    let cluster =
        cluster.ok_or_else(|| format!("there is no RocketCluster {name} in this namespace"))?;
    if cluster.spec.broker.backup.is_none() {
        return Err(format!(
            "the RocketCluster {name} has no backup location: set its field spec.broker.backup"
        ));
    }

    let groups = cluster.status.iter().flat_map(|s| &s.broker_groups);
    let targets = Vec::from_iter(groups.map(|group| BackupSourcePod {
        group: group.name.clone(),
        pod: group.master.clone(),
    }));
    if targets.is_empty() {
        return Err(format!("the RocketCluster {name} has no brokers yet"));
    }

    Ok(targets)
}

/// Returns how long the backup is kept, or `None` if it is kept forever. A duration that does not
/// fit into a `u32` (about 136 years) is treated as forever.
pub fn keep_seconds(backup: &RocketBackup) -> Option<u32> {
    backup.spec.keep?.as_secs().try_into().ok()
}

/// Returns the status of a backup that cannot start yet.
pub fn pending_status(backup: &RocketBackup, reason: &str, now: &Time) -> RocketBackupStatus {
    let ready = ConditionUpdate::new(READY, false, "Pending", reason);
    status(backup, BackupPhase::Pending, ready, now)
}

/// Computes the status of `backup` from the brokers' responses, one for each broker group. The
/// phase is `Completed` if every group has been backed up, and `Running` otherwise.
pub fn status_from_progress(
    backup: &RocketBackup,
    responses: &[(BackupSourcePod, BackupProgress)],
    now: &Time,
) -> RocketBackupStatus {
    // Collect the groups that are backed up. For each other group, collect the reason for waiting.
    let mut completed = Vec::new();
    let mut wait_reasons = Vec::new();
    for (source, response) in responses {
        let Some(pod) = &source.pod else {
            wait_reasons.push(format!("{} has no master", source.group));
            continue;
        };
        match response {
            BackupProgress::Done { time, bytes } => completed.push(BrokerGroupBackupStatus {
                name: source.group.clone(),
                pod: pod.clone(),
                time: Time(Timestamp::from_millisecond(*time).unwrap_or(now.0)),
                size_bytes: *bytes,
            }),
            BackupProgress::Pending(Some(reason)) => wait_reasons.push(format!("{pod}: {reason}")),
            BackupProgress::Pending(None) => {
                wait_reasons.push(format!("{pod} is backing up its store"))
            }
        }
    }

    if !wait_reasons.is_empty() {
        let ready_condition = ConditionUpdate::new(READY, false, "Running", list(&wait_reasons));
        return RocketBackupStatus {
            broker_groups: completed,
            ..status(backup, BackupPhase::Running, ready_condition, now)
        };
    }

    let size_bytes = completed.iter().map(|group| group.size_bytes).sum();
    let size = format_size(size_bytes);
    let message = format!("backed up {size} from {} broker groups", completed.len());
    let ready_condition = ConditionUpdate::new(READY, true, "Completed", message);
    let retention = keep_seconds(backup).map(|seconds| SignedDuration::from_secs(seconds.into()));

    RocketBackupStatus {
        completed_at: Some(now.clone()),
        expires_at: retention
            .and_then(|duration| now.0.checked_add(duration).ok())
            .map(Time),
        size_bytes: Some(size_bytes),
        broker_groups: completed,
        ..status(backup, BackupPhase::Completed, ready_condition, now)
    }
}

/// Builds a status with the given phase and Ready condition, and adds Reconciling if it applies.
fn status(
    backup: &RocketBackup,
    phase: BackupPhase,
    ready: ConditionUpdate,
    now: &Time,
) -> RocketBackupStatus {
    let previous = backup
        .status
        .as_ref()
        .map_or(&[][..], |status| &status.conditions);
    let generation = backup.metadata.generation;
    let reconciling_update = reconciling(&ready);

    RocketBackupStatus {
        observed_generation: generation,
        phase: Some(phase),
        conditions: [ready]
            .into_iter()
            .chain(reconciling_update)
            .map(|update| condition(update, generation, previous, now))
            .collect(),
        ..RocketBackupStatus::default()
    }
}

/// Formats a size with the binary units that Kubernetes uses.
fn format_size(bytes: i64) -> String {
    let units = [("Gi", 30), ("Mi", 20), ("Ki", 10)];
    let unit = units.iter().find(|(_, shift)| bytes >> shift > 0);
    match unit {
        Some((unit, shift)) => format!("{:.1}{unit}", bytes as f64 / f64::from(1 << shift)),
        None => format!("{bytes}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn backup(keep: Value) -> RocketBackup {
        let spec = json!({"clusterRef": {"name": "demo"}, "keep": keep});
        serde_json::from_value(json!({
            "apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketBackup", "metadata": {"name": "b"}, "spec": spec}))
        .unwrap()
    }

    fn cluster(to: Value, groups: Value) -> RocketCluster {
        let spec = json!({"mode": "2m-2s-async", "broker": {"backup": to}});
        let status = json!({"brokerGroups": groups});
        serde_json::from_value(json!({
            "apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketCluster", "metadata": {"name": "demo"}, "spec": spec,
            "status": status}))
        .unwrap()
    }

    #[test]
    fn the_master_of_each_group_saves_it() {
        let to = || json!({"to": "s3://b"});
        let all = json!([{"name": "a", "master": "a1"}, {"name": "b"}]);
        let one = backup(Value::Null);
        let found = targets(&one, Some(&cluster(to(), all))).unwrap();
        let found: Vec<_> = found
            .iter()
            .map(|t| (&*t.group, t.pod.as_deref()))
            .collect();
        assert_eq!(found, [("a", Some("a1")), ("b", None)]);

        for (cluster, sentence) in [
            (None, "there is no RocketCluster demo"),
            (
                Some(cluster(Value::Null, json!([]))),
                "set its field spec.broker.backup",
            ),
            (Some(cluster(to(), json!([]))), "has no brokers yet"),
        ] {
            let message = targets(&one, cluster.as_ref()).unwrap_err();
            assert!(message.contains(sentence), "{message}");
        }
    }

    #[test]
    fn a_backup_is_complete_when_all_groups_are_saved() {
        let now = Time(Timestamp::from_second(1_000_000).unwrap());
        let target = |group: &str| BackupSourcePod {
            group: group.to_owned(),
            pod: Some(format!("{group}0")),
        };
        let done = BackupProgress::Done {
            time: 5_000,
            bytes: 3 << 19,
        };
        let waits = BackupProgress::Pending(Some("no bucket".to_owned()));
        let one = backup(json!("2h"));
        let status = status_from_progress(
            &one,
            &[(target("a"), done.clone()), (target("b"), waits)],
            &now,
        );
        assert_eq!(status.phase, Some(BackupPhase::Running));
        assert_eq!(status.conditions[0].message, "b0: no bucket");
        assert_eq!(status.conditions[1].type_, "Reconciling");
        assert_eq!((status.broker_groups.len(), status.completed_at), (1, None));

        let status = status_from_progress(
            &one,
            &[(target("a"), done.clone()), (target("b"), done)],
            &now,
        );
        assert_eq!(status.phase, Some(BackupPhase::Completed));
        assert_eq!(status.size_bytes, Some(3 << 20));
        assert_eq!(status.expires_at.unwrap().0.as_second(), 1_007_200);
        assert_eq!(status.conditions[0].status, "True");
    }
}
