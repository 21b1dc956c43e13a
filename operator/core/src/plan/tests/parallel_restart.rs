//! Large clusters restart brokers of several groups together.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::*;
use crate::plan::scaling::{BrokerMetadataInventory, TopicSummary};

/// A cluster whose pods are all outdated. `topics` lists each topic with the groups that have it.
fn outdated_fleet(
    spec: serde_json::Value,
    topics: &[(&str, &[i32])],
) -> (ValidatedClusterSpec, ObservedCluster) {
    let cluster = cluster(spec);
    let mut observed = with_replication(&cluster);
    new_image(&mut observed);
    observed.is_rolling = true;
    let groups = cluster.broker.group_numbers().into_iter();
    for (group, master) in groups.map(|group| (group, master_of(&cluster, group))) {
        let here = topics.iter().filter(|(_, groups)| groups.contains(&group));
        let inventory = BrokerMetadataInventory {
            topics: here
                .map(|(name, _)| {
                    (
                        (*name).to_owned(),
                        TopicSummary {
                            write_queues: 4,
                            ordered: false,
                            ..TopicSummary::default()
                        },
                    )
                })
                .collect(),
            ..BrokerMetadataInventory::default()
        };
        let server = pod(&mut observed, &master).server.as_mut().unwrap();
        server.inventory = Some(Arc::new(inventory));
    }

    (cluster, observed)
}

fn master_of(cluster: &ValidatedClusterSpec, group: i32) -> String {
    let ordinal = i32::from(cluster.mode == ClusterMode::DLedger);
    names::broker_pod(&cluster.name, group, ordinal)
}

/// Simulates a rolling restart until all pods have the new image. Returns the batches of pods that
/// restarted together.
fn rounds(cluster: &ValidatedClusterSpec, observed: &mut ObservedCluster) -> Vec<Vec<String>> {
    let mut rounds = Vec::new();
    loop {
        let plan = plan(cluster, observed);
        let all = plan.restarts().iter();
        let pods: Vec<String> = all.map(|restart| restart.pod.clone()).collect();
        if pods.is_empty() {
            assert_eq!(plan.outdated, []);
            return rounds;
        }

        // While one pod of the batch is down, no other pod restarts.
        if let [.., away] = &pods[..] {
            let mut observed = observed.clone();
            for pod in &pods {
                self::pod(&mut observed, pod).revision = Some("r2".to_owned());
            }
            self::pod(&mut observed, away).ready = false;
            assert_eq!(restart(&super::plan(cluster, &observed)), None);
        }

        for pod in &pods {
            self::pod(observed, pod).revision = Some("r2".to_owned());
        }
        rounds.push(pods);
    }
}

#[test]
fn half_of_the_groups_may_restart_a_broker_at_once_and_a_quarter_their_master() {
    let everywhere: Vec<i32> = (0..10).collect();
    let topics: [(&str, &[i32]); 4] = [
        ("everywhere", &everywhere),
        ("in-two", &[1, 2]),
        ("in-three", &[4, 5, 6]),
        ("alone", &[9]),
    ];

    for (spec, most_rounds) in [
        (json!({"mode": "multi-master", "broker": {"groups": 10}}), 9),
        (json!({"mode": "2m-2s-async", "broker": {"groups": 10}}), 10),
        (json!({"mode": "2m-2s-sync", "broker": {"groups": 10}}), 11),
        (json!({"mode": "dledger", "broker": {"groups": 10}}), 12),
    ] {
        let (cluster, mut observed) = outdated_fleet(spec, &topics);
        let rounds = rounds(&cluster, &mut observed);
        let count = rounds.iter().flatten().count();
        assert_eq!(count, desired_pods(&cluster).len());
        assert!(
            rounds.len() <= most_rounds,
            "{:?}: {rounds:#?}",
            cluster.mode
        );

        let mut masters_before = 0;
        let mut slaves_before = 0;
        for round in rounds.iter().filter(|round| round[0].contains("broker")) {
            let groups: BTreeSet<i32> = round.iter().filter_map(|p| names::group_of(p)).collect();
            assert_eq!(groups.len(), round.len(), "{round:?}");
            let is_master = |pod: &&String| {
                let group = names::group_of(pod).unwrap();
                **pod == master_of(&cluster, group)
            };
            let masters: Vec<&String> = round.iter().filter(is_master).collect();
            let slaves = round.len() - masters.len();
            assert!(round.len() <= 5 && masters.len() <= 2, "{round:?}");
            assert!(masters_before > 0 || masters.len() <= 1, "{round:?}");
            assert!(slaves_before > 0 || slaves <= 1, "{round:?}");

            masters_before += masters.len();
            slaves_before += slaves;
            let closed: BTreeSet<i32> = match cluster.mode {
                ClusterMode::MasterSlaveSync => groups,
                _ => masters.iter().filter_map(|p| names::group_of(p)).collect(),
            };
            for (topic, groups) in topics.iter().filter(|(_, groups)| groups.len() > 1) {
                let open = groups.iter().any(|group| !closed.contains(group));
                assert!(open, "{topic} takes no messages in {round:?}");
            }
        }
    }
}

#[test]
fn masters_restart_one_at_a_time_while_any_groups_topics_are_unknown() {
    let spec = json!({"mode": "multi-master", "broker": {"groups": 8}});
    let (cluster, mut observed) = outdated_fleet(spec, &[]);
    let server = &mut pod(&mut observed, "demo-broker-5-0").server;
    server.as_mut().unwrap().inventory = None;
    assert_eq!(rounds(&cluster, &mut observed).len(), 10);
}

#[test]
fn a_small_cluster_restarts_one_pod_at_a_time() {
    for groups in 1..4 {
        let spec = json!({"mode": "2m-2s-async", "broker": {"groups": groups}});
        let (cluster, mut observed) = outdated_fleet(spec, &[]);
        let rounds = rounds(&cluster, &mut observed);
        assert!(rounds.iter().all(|round| round.len() == 1), "{rounds:?}");
    }
}
