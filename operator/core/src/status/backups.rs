//! The parts of the status that describe backups, restores and restore drills.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

use super::{list, plural};
use crate::api::{BrokerStatus, RestoreDrillStatus, RocketClusterStatus};
use crate::names;
use crate::plan::BackupAgentReport;
use crate::plan::ObservedCluster;
use crate::validate::ValidatedClusterSpec;

/// After a restore, the status warns for this many days that revoked credentials may be valid
/// again. The period is long enough that people who were away for a weekend or a holiday still see
/// the warning.
const WARNING_DAYS: i64 = 7;

/// The reports of the backup sidecars, each with the name of the sidecar's pod.
fn reports(observed: &ObservedCluster) -> impl Iterator<Item = (&str, &BackupAgentReport)> {
    let pods = observed.pods.iter();
    pods.filter_map(|pod| Some((pod.name.as_str(), &pod.server.as_ref()?.backups)))
}

/// Converts milliseconds since 1970 to a time in whole seconds, as the API server stores it.
fn time_of(ms: i64) -> Option<Time> {
    Timestamp::from_second(ms / 1_000).ok().map(Time)
}

/// The reason and message for `Degraded`, if brokers have not been backed up for too long.
pub(super) fn overdue_problem(observed: &ObservedCluster) -> Option<(&'static str, String)> {
    let sentences: Vec<String> = reports(observed)
        .filter_map(|(pod, report)| {
            Some(format!(
                "{pod} is not backed up: {}",
                report.overdue.as_ref()?
            ))
        })
        .collect();
    (!sentences.is_empty()).then(|| ("BackupsFail", list(&sentences)))
}

fn was_restored(cluster: &ValidatedClusterSpec, previous: Option<&RocketClusterStatus>) -> bool {
    cluster.broker.restored || previous.is_some_and(|status| status.restored)
}

/// Whether the cluster has started from its backup. That is the case once the first broker of each
/// group has been ready. The first broker holds the restored data, and the other brokers of its
/// group copy the data from it.
pub(super) fn has_started_from_backup(
    cluster: &ValidatedClusterSpec,
    brokers: &[BrokerStatus],
    previous: Option<&RocketClusterStatus>,
) -> bool {
    let mut first_brokers = cluster
        .broker
        .groups
        .keys()
        .map(|g| names::broker_pod(&cluster.name, *g, 0));
    let is_ready = |pod: String| brokers.iter().any(|row| row.pod == pod && row.ready);

    let all_are_ready = !brokers.is_empty() && first_brokers.all(is_ready);
    cluster.broker.restore.is_some() && (was_restored(cluster, previous) || all_are_ready)
}

/// Returns the time at which a broker was last restored from a backup. The backup sidecars report
/// such times. But a cluster with `bootstrap.restore` may have no sidecars. So the time at which
/// the cluster first started from its backup also counts as a restore.
pub(super) fn restored_at(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    has_started_from_backup: bool,
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> Option<Time> {
    let begins_now = has_started_from_backup
        && !cluster.broker.restores_when_empty()
        && !was_restored(cluster, previous);
    reports(observed)
        .filter_map(|(_, report)| time_of(report.restored_at?))
        .chain(previous.and_then(|status| status.restored_at.clone()))
        .chain(begins_now.then(|| now.clone()))
        .max()
}

/// The warning that a restore may have revived revoked users and passwords. Returns `None` if the
/// cluster has no authentication, or was not restored in the last [`WARNING_DAYS`].
pub(super) fn revived_credentials(
    cluster: &ValidatedClusterSpec,
    restored_at: Option<&Time>,
    now: &Time,
) -> Option<String> {
    cluster.security.authentication?;
    let restore_time = restored_at?.0;
    (now.0.as_second() - restore_time.as_second() < WARNING_DAYS * 86_400).then(|| {
        format!(
            "brokers were restored from a backup at {restore_time}: users, passwords and permissions that were revoked after this backup may be valid again. Users with a RocketUser are reset to match it; check the others with `rocketctl user list`. This warning ends after {WARNING_DAYS} days"
        )
    })
}

/// The value of `status.restoreDrill`, which sums up the last restore drill of each broker. A drill
/// is a trial restore of the broker's backup. The summary has the oldest time, the longest
/// duration, and all failures.
///
/// The previous summary is kept while no backup sidecar reports a drill. Returns `None` if the spec
/// does not enable drills.
pub(super) fn restore_drill(
    cluster: &ValidatedClusterSpec,
    observed: &ObservedCluster,
    previous: Option<&RocketClusterStatus>,
) -> Option<RestoreDrillStatus> {
    let backup = cluster.broker.backup.as_ref();
    let are_drills_enabled = backup.is_some_and(|backup| backup.drill.is_some());
    if !are_drills_enabled {
        return None;
    }

    let drills =
        || reports(observed).filter_map(|(pod, report)| Some((pod, report.drill.as_ref()?)));
    let Some(oldest_time) = drills().map(|(_, drill)| drill.time).min() else {
        return previous?.restore_drill.clone();
    };

    let failures: Vec<String> = drills()
        .filter_map(|(pod, drill)| {
            Some(format!(
                "the restore drill of {pod} has failed: {}",
                drill.error.as_ref()?
            ))
        })
        .collect();

    Some(RestoreDrillStatus {
        succeeded: failures.is_empty(),
        time: time_of(oldest_time)?,
        duration_seconds: drills()
            .map(|(_, drill)| (drill.duration_ms + 999) / 1_000)
            .max()?,
        message: if failures.is_empty() {
            format!(
                "the backups of {} were restored and read",
                plural(drills().count(), "broker")
            )
        } else {
            list(&failures)
        },
    })
}

/// The reason and message for `Degraded`, if the last restore drill has failed.
pub(super) fn failed_drill_problem(
    drill: Option<&RestoreDrillStatus>,
) -> Option<(&'static str, String)> {
    let failed = drill.filter(|drill| !drill.succeeded)?;
    Some(("RestoreDrillFailed", failed.message.clone()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::fixtures::{cluster, healthy};
    use crate::plan::RestoreDrillResult;
    use crate::plan::plan;
    use crate::status::{DEGRADED, SECURITY_WARNING, status};

    /// Computes the cluster's status on the day `day`, given the reports of the two brokers' backup
    /// sidecars.
    fn status_with(
        broker: &Value,
        reports: [BackupAgentReport; 2],
        previous: Option<&RocketClusterStatus>,
        day: i64,
    ) -> RocketClusterStatus {
        let security = json!({"authentication": {}, "tls": {"mode": "Enforcing"}});
        let bootstrap = json!({"restore": broker["restore"]});
        let cluster = cluster(
            json!({"mode": "multi-master", "broker": broker, "bootstrap": bootstrap, "security": security}),
        );
        let mut observed = healthy(&cluster);
        let brokers = observed
            .pods
            .iter_mut()
            .filter(|pod| names::group_of(&pod.name).is_some());
        for (pod, report) in brokers.zip(reports) {
            pod.server.as_mut().unwrap().backups = report;
        }
        let now = time_of(day * 86_400_000).unwrap();
        status(&plan(&cluster, &observed), &observed, previous, &now)
    }

    fn reason<'a>(status: &'a RocketClusterStatus, kind: &str) -> Option<&'a str> {
        let mut all = status.conditions.iter();
        let found = all.find(|c| c.type_ == kind && c.status == "True")?;
        Some(&found.reason)
    }

    #[test]
    fn a_restore_is_followed_by_a_warning_and_an_empty_start_is_not() {
        let own = json!({"backup": {"to": "s3://b", "restoreWhenEmpty": true}});
        let first_day = status_with(&own, Default::default(), None, 0);
        assert_eq!(reason(&first_day, SECURITY_WARNING), None);
        let report = BackupAgentReport {
            restored_at: Some(86_400_000),
            ..BackupAgentReport::default()
        };
        let reports = [report, BackupAgentReport::default()];
        let restored = status_with(&own, reports, Some(&first_day), 1);
        let warned = Some("RestoredCredentials");
        for (day, expected) in [(7, warned), (8, None)] {
            let later = status_with(&own, Default::default(), Some(&restored), day);
            assert_eq!(reason(&later, SECURITY_WARNING), expected);
        }

        let other = json!({"restore": {"from": "s3://b"}});
        let begun = status_with(&other, Default::default(), None, 0);
        assert_eq!(reason(&begun, SECURITY_WARNING), warned);
        let later = status_with(&other, Default::default(), Some(&begun), 7);
        assert_eq!(reason(&later, SECURITY_WARNING), None);
    }

    #[test]
    fn one_failed_drill_degrades_the_cluster() {
        let broker = json!({"backup": {"to": "s3://b", "drill": {}}});
        let report = |time, duration_ms, error: Option<&str>| BackupAgentReport {
            drill: Some(RestoreDrillResult {
                time,
                duration_ms,
                error: error.map(str::to_owned),
            }),
            ..BackupAgentReport::default()
        };
        let good = status_with(
            &broker,
            [report(9_000, 1_500, None), report(5_000, 10, None)],
            None,
            1,
        );
        let drill = good.restore_drill.as_ref().unwrap();
        assert_eq!(
            (
                drill.succeeded,
                drill.time.0.as_second(),
                drill.duration_seconds
            ),
            (true, 5, 2)
        );
        assert_eq!(reason(&good, DEGRADED), None);

        let reports = [
            report(9_000, 1, None),
            report(9_000, 1, Some("x is damaged")),
        ];
        let bad = status_with(&broker, reports, Some(&good), 1);
        let silent = status_with(&broker, Default::default(), Some(&bad), 1);
        assert_eq!(reason(&silent, DEGRADED), Some("RestoreDrillFailed"));
        assert_eq!(
            silent.restore_drill.unwrap().message,
            "the restore drill of demo-broker-1-0 has failed: x is damaged"
        );
    }
}
