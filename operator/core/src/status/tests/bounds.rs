//! The status of the largest cluster that the API allows.

use protocol::controller::{
    BrokerGroupState, ElectionReason, MasterElectionRecord, ReplicaActivityInEpoch,
    ReplicaFailoverStatus,
};

use super::*;
use crate::api::{
    MAX_BROKER_ROWS, MAX_GROUPS, MAX_REPLICAS_PER_GROUP, MigrationStatus, MigrationStep,
};
use crate::plan::{ReplicationStatus, Waits};

/// The size limit of a status: a sixth of the 1.5 MiB that etcd accepts by default.
const MAX_STATUS_BYTES: usize = 256 << 10;

/// Returns the largest cluster that the API allows. All of its groups are healthy and use failover,
/// because such groups have the longest entries in the status.
fn largest() -> (ReconcilePlan, ObservedCluster) {
    let spec = |groups: i32| {
        let broker =
            json!({"groups": groups, "replicasPerGroup": MAX_REPLICAS_PER_GROUP, "failover": {}});
        fixtures::cluster(json!({"mode": "2m-2s-sync", "broker": broker}))
    };

    // Build and plan only one group, because doing so for 999 groups would take most of the time of
    // this test.
    let mut observed = healthy(&spec(1));
    let mut plan = plan(&spec(1), &observed);
    plan.cluster = spec(MAX_GROUPS);
    let template = observed.pods[0].clone();
    observed.pods = Vec::from_iter(desired_pods(&plan.cluster).into_iter().map(|wanted| {
        let mut pod = template.clone();
        let mut member = ReplicaFailoverStatus {
            is_master: wanted.ordinal == 0,
            state: Some(BrokerGroupState {
                master: 1,
                in_sync: (1..=9).collect(),
                cluster: "demo".to_owned(),
                broker_name: plan.cluster.broker.name(wanted.group),
                version: 1,
                log_id: 1,
                epoch: 0,
                master_session: 0,
                election_timeout: Default::default(),
                leaving_in_sync: Default::default(),
                members: Default::default(),
                election: MasterElectionRecord {
                    reason: ElectionReason::MasterLost,
                    previous_master: Some(2),
                    time_ms: 0,
                },
            }),
            ..ReplicaFailoverStatus::default()
        };
        member.report.id = u64::from(wanted.ordinal.unsigned_abs()) + 1;
        member.report.is_trusted = true;
        member.report.activity = ReplicaActivityInEpoch::Following;
        pod.server.as_mut().unwrap().replication = ReplicationStatus::Failover(Box::new(member));
        pod.ip = Some("10.0.0.1".to_owned());
        pod.node = Some(format!(
            "node-{}.eu-central-1.compute.internal",
            wanted.ordinal
        ));
        pod.zone = Some(format!("eu-central-1-{}", wanted.ordinal % 3));
        observed
            .broker_ips
            .insert(wanted.pod.clone(), "172.20.100.100".to_owned());
        pod.name = wanted.pod;
        pod
    }));

    (plan, observed)
}

#[test]
fn the_largest_cluster_has_a_small_status_with_the_rows_that_need_attention() {
    let (mut plan, mut observed) = largest();
    plan.waiting = Waits::from_iter([(WaitReason::Resize, Some("the next step".to_owned()))]);
    plan.migration.rows = Vec::from_iter((0..MAX_GROUPS).map(|group| MigrationStatus {
        name: plan.cluster.broker.name(group),
        step: if group == 998 {
            MigrationStep::Copying
        } else {
            MigrationStep::TakenOver
        },
        message: format!("demo-broker-{group}-0 is the master: stop the old brokers of this group"),
    }));
    let lost = "demo-broker-998-1";
    observed.pods.retain(|pod| pod.name != lost);
    for pod in &mut observed.pods {
        pod.ignored = true;
        pod.ready = !matches!(names::group_of(&pod.name), Some(900..915));
    }
    let status = status(&plan, &observed, None, &at(0));
    let size = json!(status).to_string().len();
    assert!(size < MAX_STATUS_BYTES, "{size} bytes");

    assert_eq!(status.desired_brokers, Some(999 * 9));
    assert_eq!(status.ready_brokers, Some(999 * 9 - 15 * 9 - 1));
    assert_eq!(status.brokers.len(), MAX_BROKER_ROWS / 9 * 9);
    assert_eq!(
        status.brokers.iter().filter(|row| !row.ready).count(),
        15 * 9 + 1
    );
    // The status must list every group, because the topic controller and the backup controller need
    // all of them.
    let masters = status
        .broker_groups
        .iter()
        .filter(|g| g.master_address.is_some());
    assert_eq!(
        (status.broker_groups.len(), masters.count()),
        (999, 999 - 15)
    );

    let waits = Vec::from_iter(status.waiting.iter().map(|wait| wait.r#for.as_str()));
    assert!(waits.contains(&lost) && waits.contains(&"the next step"));
    assert_eq!(
        waits.len(),
        MAX_STATUS_ROWS - 1,
        "one is left for the console"
    );
    assert_eq!(status.migration[0].name, "broker-998");
    assert_eq!(status.migration.len(), MAX_STATUS_ROWS);
    assert_eq!(status.overrides.len(), MAX_STATUS_ROWS);
    assert!(status.overrides[MAX_STATUS_ROWS - 1].ends_with(" more"));
}
