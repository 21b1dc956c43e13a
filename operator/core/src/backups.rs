//! Backups on request (`RocketBackup`): decides which brokers make them, and what the status says.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::{SignedDuration, Timestamp};

use crate::api::{
    BackupPhase, BrokerGroupBackupStatus, RocketBackup, RocketBackupStatus, RocketCluster,
};
use crate::status::{ConditionUpdate, READY, condition, reconciling};
use crate::text::list;

/// The broker that saves its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSourcePod {
    /// Broker name.
    pub group: String,
    /// The pod of the master, or `None` while the group has none.
    pub pod: Option<String>,
}

/// What a broker's agent says about a requested backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupProgress {
    Done {
        /// In milliseconds since 1970.
        time: i64,
        bytes: i64,
    },
    /// Not yet, with the reason if it is known.
    Waits(Option<String>),
}

/// The brokers to ask. If the cluster cannot be backed up, the error says what the user has to do.
pub fn targets(
    backup: &RocketBackup,
    cluster: Option<&RocketCluster>,
) -> Result<Vec<BackupSourcePod>, String> {
    let name = &backup.spec.cluster_ref.name;
    let cluster =
        cluster.ok_or_else(|| format!("there is no RocketCluster {name} in this namespace"))?;
    if cluster.spec.broker.backup.is_none() {
        return Err(format!(
            "the RocketCluster {name} does not say where to save: set its field spec.broker.backup"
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

/// How long the backup is kept; `None` for ever, which more than 136 years are taken for.
pub fn keep_seconds(backup: &RocketBackup) -> Option<u32> {
    backup.spec.keep?.as_secs().try_into().ok()
}

/// The status while nothing can be done.
pub fn pending_status(backup: &RocketBackup, why: &str, now: &Time) -> RocketBackupStatus {
    let says = ConditionUpdate::new(READY, false, "Pending", why);
    status(backup, BackupPhase::Pending, says, now)
}

/// The status after the brokers have been asked.
pub fn status_from_progress(
    backup: &RocketBackup,
    responses: &[(BackupSourcePod, BackupProgress)],
    now: &Time,
) -> RocketBackupStatus {
    let mut groups = Vec::new();
    let mut waits = Vec::new();
    for (target, response) in responses {
        match (response, &target.pod) {
            (BackupProgress::Done { time, bytes }, Some(pod)) => {
                groups.push(BrokerGroupBackupStatus {
                    name: target.group.clone(),
                    pod: pod.clone(),
                    time: Time(Timestamp::from_millisecond(*time).unwrap_or(now.0)),
                    size_bytes: *bytes,
                })
            }
            (BackupProgress::Waits(Some(why)), Some(pod)) => waits.push(format!("{pod}: {why}")),
            (_, Some(pod)) => waits.push(format!("{pod} saves its store")),
            (_, None) => waits.push(format!("{} has no master", target.group)),
        }
    }
    if !waits.is_empty() {
        let says = ConditionUpdate::new(READY, false, "Running", list(&waits));
        return RocketBackupStatus {
            broker_groups: groups,
            ..status(backup, BackupPhase::Running, says, now)
        };
    }
    let size_bytes = groups.iter().map(|group| group.size_bytes).sum();
    let size = format_size(size_bytes);
    let message = format!("{size} of {} broker groups are saved", groups.len());
    let says = ConditionUpdate::new(READY, true, "Completed", message);
    let keep = keep_seconds(backup).map(|seconds| SignedDuration::from_secs(seconds.into()));
    RocketBackupStatus {
        completed_at: Some(now.clone()),
        expires_at: keep.and_then(|keep| Some(Time(now.0.checked_add(keep).ok()?))),
        size_bytes: Some(size_bytes),
        broker_groups: groups,
        ..status(backup, BackupPhase::Completed, says, now)
    }
}

fn status(
    backup: &RocketBackup,
    phase: BackupPhase,
    says: ConditionUpdate,
    now: &Time,
) -> RocketBackupStatus {
    let before = backup
        .status
        .as_ref()
        .map_or(&[][..], |status| &status.conditions);
    let generation = backup.metadata.generation;
    let goes_on = reconciling(&says);
    RocketBackupStatus {
        observed_generation: generation,
        phase: Some(phase),
        conditions: [says]
            .into_iter()
            .chain(goes_on)
            .map(|says| condition(says, generation, before, now))
            .collect(),
        ..RocketBackupStatus::default()
    }
}

/// With the units that Kubernetes uses.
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
        let waits = BackupProgress::Waits(Some("no bucket".to_owned()));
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
