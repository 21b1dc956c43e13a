mod parallel_restart;

use serde_json::json;

use super::*;
use crate::build::build;
use crate::fixtures::{cluster, healthy};

fn multi_master() -> ValidatedClusterSpec {
    cluster(json!({"mode": "multi-master"}))
}

fn new_image(observed: &mut ObservedCluster) {
    for set in &mut observed.stateful_sets {
        set.status.as_mut().unwrap().update_revision = Some("r2".to_owned());
    }
}

fn pod<'a>(observed: &'a mut ObservedCluster, name: &str) -> &'a mut ObservedPod {
    observed
        .pods
        .iter_mut()
        .find(|pod| pod.name == name)
        .unwrap()
}

fn restart(plan: &ReconcilePlan) -> Option<&str> {
    plan.restarts().first().map(|restart| restart.pod.as_str())
}

#[test]
fn nothing_is_restarted_in_a_healthy_or_empty_cluster() {
    let cluster = multi_master();
    let all_well = plan(&cluster, &healthy(&cluster));
    assert_eq!(
        (
            all_well.restarts().first().cloned(),
            all_well.outdated.len(),
            all_well.waiting.message()
        ),
        (None, 0, None)
    );

    let nothing = plan(&cluster, &ObservedCluster::default());
    assert_eq!(
        (nothing.restarts().first().cloned(), nothing.outdated.len()),
        (None, 0)
    );
    assert_eq!(
        nothing.waiting.message(),
        Some("demo-namesrv-1 is being created")
    );

    let mut built = build(&cluster);
    for (name, record) in &mut built.records {
        record.awaits_first_start = name.contains("-broker-");
    }
    built.write_records();
    assert_eq!(nothing.objects, built);
}

#[test]
fn a_rolling_restart_takes_one_pod_at_a_time_and_name_servers_first() {
    let cluster = multi_master();
    let mut observed = healthy(&cluster);
    new_image(&mut observed);
    let mut order = Vec::new();
    loop {
        let next = plan(&cluster, &observed);
        let Some(restart) = next.restarts().first().cloned() else {
            break;
        };
        order.push(restart.pod.clone());
        let pod = pod(&mut observed, &restart.pod);
        assert_eq!(pod.uid, restart.uid);

        // The restarted pod goes through three states. First it is terminating, then it is
        // recreated but not ready, and then it is ready but not registered. No other pod may
        // restart during any of these states.
        pod.terminating = true;
        let name = restart.pod.clone();
        assert_eq!(plan(&cluster, &observed).restarts().first().cloned(), None);

        *self::pod(&mut observed, &name) = ObservedPod {
            name: name.clone(),
            uid: "new".to_owned(),
            revision: Some("r2".to_owned()),
            ..ObservedPod::default()
        };
        assert_eq!(plan(&cluster, &observed).restarts().first().cloned(), None);

        let fresh = healthy(&cluster);
        let pod = self::pod(&mut observed, &name);
        pod.ready = true;
        assert_eq!(plan(&cluster, &observed).restarts().first().cloned(), None);
        let pod = self::pod(&mut observed, &name);
        pod.server = fresh.pod(&name).unwrap().server.clone();

        if name.contains("broker") {
            pod.server.as_mut().unwrap().registered = false;
            assert_eq!(plan(&cluster, &observed).restarts().first().cloned(), None);
            self::pod(&mut observed, &name)
                .server
                .as_mut()
                .unwrap()
                .registered = true;
        }
    }

    assert_eq!(
        order,
        [
            "demo-namesrv-1",
            "demo-namesrv-0",
            "demo-broker-0-0",
            "demo-broker-1-0"
        ]
    );
}

#[test]
fn a_changed_file_rolls_the_pods_that_run_with_the_old_one() {
    let before = multi_master();
    let after = cluster(
        json!({"mode": "multi-master", "broker": {"config": {"flushDiskType": "SYNC_FLUSH"}}}),
    );
    let plan = plan(&after, &healthy(&before));
    assert_eq!(restart(&plan), Some("demo-broker-0-0"));
    assert_eq!(plan.outdated.len(), 2);
    assert_eq!(plan.outdated[0].why, "its configuration changed");
}

#[test]
fn nothing_is_decided_before_kubernetes_has_seen_the_change() {
    let cluster = multi_master();
    let mut observed = healthy(&cluster);
    new_image(&mut observed);
    observed.stateful_sets[2].metadata.generation = Some(2);
    let plan = plan(&cluster, &observed);
    assert_eq!(plan.restarts().first().cloned(), None);
    assert_eq!(
        plan.waiting.message(),
        Some("Kubernetes has not seen the last change of demo-broker-1")
    );
}

#[test]
fn a_broken_pod_restarts_first_and_a_bad_image_stops_at_one_pod() {
    let cluster = multi_master();
    let mut observed = healthy(&cluster);
    new_image(&mut observed);

    // The first pod of the rolling restart came up with the bad image.
    let first = pod(&mut observed, "demo-namesrv-1");
    first.revision = Some("r2".to_owned());
    first.ready = false;
    first.failure_reason = Some("ImagePullBackOff".to_owned());
    first.server = None;
    let stopped = plan(&cluster, &observed);
    assert_eq!(restart(&stopped), None);
    assert_eq!(
        stopped.waiting.message(),
        Some("demo-namesrv-1: ImagePullBackOff")
    );
    assert_eq!(stopped.outdated.len(), 3);

    // The user corrects the image, which creates a third revision. The broken pod is replaced
    // first, although it is not ready.
    for set in &mut observed.stateful_sets {
        set.status.as_mut().unwrap().update_revision = Some("r3".to_owned());
    }
    assert_eq!(restart(&plan(&cluster, &observed)), Some("demo-namesrv-1"));
}

#[test]
fn unready_brokers_keep_running_while_the_new_name_server_does_not() {
    for mode in [
        "single-master",
        "multi-master",
        "2m-2s-async",
        "2m-2s-sync",
        "dledger",
    ] {
        // `None` stands for a pod that is still pulling its image or waiting for a volume.
        for trouble in [
            None,
            Some("ImagePullBackOff"),
            Some("CrashLoopBackOff"),
            Some("Unschedulable"),
        ] {
            let cluster = cluster(json!({"mode": mode, "nameServer": {"replicas": 1}}));
            let mut observed = with_replication(&cluster);
            new_image(&mut observed);
            for pod in &mut observed.pods {
                pod.ready = false;
            }
            let name_server = pod(&mut observed, "demo-namesrv-0");
            name_server.revision = Some("r2".to_owned());
            name_server.failure_reason = trouble.map(str::to_owned);
            name_server.server = None;
            assert_eq!(
                restart(&plan(&cluster, &observed)),
                None,
                "{mode} {trouble:?}"
            );

            // The user corrects the spec.
            for set in &mut observed.stateful_sets {
                set.status.as_mut().unwrap().update_revision = Some("r3".to_owned());
            }
            assert_eq!(restart(&plan(&cluster, &observed)), Some("demo-namesrv-0"));
        }
    }
}

#[test]
fn a_bad_image_stops_at_one_of_the_brokers_whose_sidecars_fail() {
    let cluster = multi_master();
    let mut observed = healthy(&cluster);
    new_image(&mut observed);
    for name in ["demo-broker-0-0", "demo-broker-1-0"] {
        let broker = pod(&mut observed, name);
        broker.ready = false;
        broker.failure_reason = Some("CrashLoopBackOff".to_owned());
    }
    assert_eq!(restart(&plan(&cluster, &observed)), Some("demo-broker-0-0"));
    let first = pod(&mut observed, "demo-broker-0-0");
    first.revision = Some("r2".to_owned());
    first.server = None;
    assert_eq!(restart(&plan(&cluster, &observed)), None);
    // A broker that is not running may be restarted even now, because its restart loses nothing.
    pod(&mut observed, "demo-broker-1-0").server = None;
    assert_eq!(restart(&plan(&cluster, &observed)), Some("demo-broker-1-0"));
}

#[test]
fn a_change_that_repairs_failing_sidecars_reaches_all_brokers() {
    for mode in ["2m-2s-sync", "dledger"] {
        let cluster = cluster(json!({"mode": mode}));
        let mut observed = with_replication(&cluster);
        new_image(&mut observed);
        for pod in observed
            .pods
            .iter_mut()
            .filter(|p| p.name.contains("broker"))
        {
            (pod.ready, pod.failure_reason) = (false, Some("CrashLoopBackOff".to_owned()));
        }
        while let Some(restart) = plan(&cluster, &observed).restarts().first().cloned() {
            let pod = pod(&mut observed, &restart.pod);
            (pod.ready, pod.failure_reason, pod.revision) = (true, None, Some("r2".to_owned()));
        }
        assert!(plan(&cluster, &observed).is_converged(), "{mode}");
    }
}

#[test]
fn brokers_that_lost_their_name_servers_are_not_rolled_one_after_the_other() {
    let cluster = multi_master();
    let mut observed = healthy(&cluster);
    for set in &mut observed.stateful_sets[1..] {
        set.status.as_mut().unwrap().update_revision = Some("r2".to_owned());
    }
    for name in ["demo-broker-0-0", "demo-broker-1-0"] {
        pod(&mut observed, name).server.as_mut().unwrap().registered = false;
    }
    pod(&mut observed, "demo-broker-0-0").revision = Some("r2".to_owned());
    assert_eq!(restart(&plan(&cluster, &observed)), None);
}

#[test]
fn an_unresponsive_pod_blocks_the_rolling_restart() {
    let cluster = multi_master();
    let mut observed = healthy(&cluster);
    new_image(&mut observed);
    pod(&mut observed, "demo-broker-1-0").server = None;
    pod(&mut observed, "demo-broker-1-0").revision = Some("r2".to_owned());
    let plan = plan(&cluster, &observed);
    assert_eq!(restart(&plan), None);
    assert_eq!(
        plan.waiting.message(),
        Some("demo-broker-1-0 is ready but does not answer the operator")
    );
}

#[test]
fn a_paused_cluster_is_planned_but_not_restarted() {
    let mut cluster = multi_master();
    let mut observed = healthy(&cluster);
    new_image(&mut observed);
    cluster.paused = true;
    let plan = plan(&cluster, &observed);
    assert_eq!((restart(&plan), plan.outdated.len()), (None, 4));
}

#[test]
fn volumes_keep_the_size_they_have() {
    let small = cluster(json!({"mode": "single-master", "broker": {"storage": {"size": "1Gi"}}}));
    let same = cluster(json!({"mode": "single-master", "broker": {"storage": {"size": "1024Mi"}}}));
    let large = cluster(json!({"mode": "single-master", "broker": {"storage": {"size": "2Gi"}}}));
    assert_eq!(plan(&same, &healthy(&small)).refusals, []);
    let grows = plan(&large, &healthy(&small));
    assert_eq!(grows.refusals, []);
    assert_eq!(
        grows.objects.stateful_sets[1].spec,
        build(&small).stateful_sets[1].spec
    );

    let sizes: Vec<_> = grows
        .volume_expansions
        .iter()
        .map(|g| (g.stateful_set.as_str(), g.from.as_str(), g.to.as_str()))
        .collect();
    assert_eq!(sizes, [("demo-broker-0", "1Gi", "2Gi")]);

    let refused = plan(&small, &healthy(&large));
    assert_eq!(
        refused.refusals[0].reason,
        RefusalReason::VolumeCannotShrink
    );
}

/// A healthy cluster whose brokers report the replication state of their groups.
fn with_replication(cluster: &ValidatedClusterSpec) -> ObservedCluster {
    let mut observed = healthy(cluster);
    for wanted in desired_pods(cluster) {
        if wanted.component != ClusterComponent::Broker {
            continue;
        }
        let replicas = cluster.broker.replicas(wanted.group);
        let replication = match (cluster.mode, wanted.ordinal) {
            (ClusterMode::DLedger, ordinal) => ReplicationStatus::Member(ObservedRaftMember {
                id: names::member_id(ordinal),
                leads: ordinal == 1,
                term: 4,
                peers: (0..replicas)
                    .map(|peer| ObservedRaftPeer {
                        id: names::member_id(peer),
                        lag_bytes: 0,
                        voter: true,
                        active: true,
                        recovered: true,
                    })
                    .collect(),
            }),
            (_, 0) => ReplicationStatus::Master {
                end: 1 << 40,
                slaves: (1..replicas)
                    .map(|slave| ObservedSlave {
                        ip: ip(wanted.group, slave),
                        in_sync: true,
                    })
                    .collect(),
            },
            _ => ReplicationStatus::Slave { end: 1 << 40 },
        };

        let pod = pod(&mut observed, &wanted.pod);
        pod.ip = Some(ip(wanted.group, wanted.ordinal));
        pod.server.as_mut().unwrap().replication = replication;
    }

    observed
}

fn ip(group: i32, ordinal: i32) -> String {
    format!("10.0.{group}.{ordinal}")
}

fn dledger(replicas: i32) -> ValidatedClusterSpec {
    cluster(json!({"mode": "dledger", "broker": {"replicasPerGroup": replicas}}))
}

/// Applies `change` to the leader's report about the member `id`. The cluster must have only one
/// group.
fn peer(observed: &mut ObservedCluster, id: &str, change: impl Fn(&mut ObservedRaftPeer)) {
    for pod in &mut observed.pods {
        let server = pod.server.as_mut().unwrap();
        if let ReplicationStatus::Member(member) = &mut server.replication {
            let peer = member.peers.iter_mut().find(|peer| peer.id == id);
            change(peer.unwrap());
        }
    }
}

fn order_of(cluster: &ValidatedClusterSpec) -> Vec<String> {
    let mut observed = with_replication(cluster);
    new_image(&mut observed);
    let mut order = Vec::new();
    while let Some(restart) = plan(cluster, &observed).restarts().first().cloned() {
        pod(&mut observed, &restart.pod).revision = Some("r2".to_owned());
        order.push(restart.pod);
    }
    order.retain(|pod| pod.contains("broker"));
    order
}

#[test]
fn masters_and_leaders_restart_last() {
    for mode in ["2m-2s-async", "2m-2s-sync"] {
        let cluster =
            cluster(json!({"mode": mode, "broker": {"replicasPerGroup": 3, "groups": 1}}));
        assert_eq!(
            order_of(&cluster),
            ["demo-broker-0-2", "demo-broker-0-1", "demo-broker-0-0"]
        );
    }
    assert_eq!(
        order_of(&dledger(3)),
        ["demo-broker-0-2", "demo-broker-0-0", "demo-broker-0-1"]
    );
}

#[test]
fn a_rolling_restart_waits_for_a_lagging_or_absent_slave() {
    let cluster = cluster(json!({"mode": "2m-2s-async"}));
    let mut observed = with_replication(&cluster);
    new_image(&mut observed);
    for pod in &mut observed.pods {
        if pod.name != "demo-broker-0-0" {
            pod.revision = Some("r2".to_owned());
        }
    }

    assert_eq!(restart(&plan(&cluster, &observed)), Some("demo-broker-0-0"));
    for (what, message) in [
        (
            (1_i64 << 40) - (40 << 20),
            "demo-broker-1-1 has not caught up",
        ),
        (0, "demo-broker-1-1 has not caught up"),
    ] {
        let mut observed = observed.clone();
        pod(&mut observed, "demo-broker-1-1")
            .server
            .as_mut()
            .unwrap()
            .replication = ReplicationStatus::Slave { end: what };
        let plan = plan(&cluster, &observed);
        assert_eq!(restart(&plan), None);
        assert_eq!(plan.waiting.message(), Some(message));
    }

    // The master reports that this slave is not in sync.
    let mut away = observed.clone();
    if let ReplicationStatus::Master { slaves, .. } = &mut pod(&mut away, "demo-broker-1-0")
        .server
        .as_mut()
        .unwrap()
        .replication
    {
        slaves[0].in_sync = false;
    }

    assert_eq!(
        plan(&cluster, &away).waiting.message(),
        Some("demo-broker-1-1 does not follow demo-broker-1-0")
    );

    // The master knows this slave only by a proxy's address, so the plan cannot match the master's
    // report to the slave's pod. The plan uses the slave's own report instead.
    let mut behind_a_proxy = observed.clone();
    pod(&mut behind_a_proxy, "demo-broker-1-1").ip = Some("192.0.2.1".to_owned());
    assert_eq!(
        restart(&plan(&cluster, &behind_a_proxy)),
        Some("demo-broker-0-0")
    );
}

#[test]
fn a_slave_whose_master_is_away_is_not_restarted_while_consumers_read_from_it() {
    let master = "demo-broker-0-0";
    let slave = "demo-broker-0-1";
    for mode in ["2m-2s-async", "2m-2s-sync"] {
        let cluster = cluster(json!({"mode": mode}));
        let mut observed = with_replication(&cluster);
        new_image(&mut observed);
        // A node drain has evicted the master. The master's new pod is starting, still with the old
        // image.
        pod(&mut observed, master).ready = false;
        pod(&mut observed, master).server = None;
        pod(&mut observed, slave).ready = false;
        assert_eq!(restart(&plan(&cluster, &observed)), Some(master), "{mode}");

        let mut given_up = observed.clone();
        pod(&mut given_up, master).ignored = true;
        assert_eq!(restart(&plan(&cluster, &given_up)), Some(slave), "{mode}");

        pod(&mut observed, slave).server = None;
        assert_eq!(restart(&plan(&cluster, &observed)), Some(slave), "{mode}");
    }
}

#[test]
fn the_waiting_message_includes_the_brokers_reason_for_not_being_ready() {
    let cluster = cluster(json!({"mode": "2m-2s-sync"}));
    let mut observed = with_replication(&cluster);
    let lost = pod(&mut observed, "demo-broker-0-0");
    lost.ready = false;
    lost.server.as_mut().unwrap().not_ready = Some("asks its slaves".to_owned());
    assert_eq!(
        plan(&cluster, &observed).waiting.message(),
        Some("demo-broker-0-0 is not ready: asks its slaves")
    );
}

#[test]
fn restarts_preserve_a_majority_of_caught_up_members() {
    let cluster = dledger(3);
    let mut observed = with_replication(&cluster);
    new_image(&mut observed);
    for server in ["demo-namesrv-0", "demo-namesrv-1"] {
        pod(&mut observed, server).revision = Some("r2".to_owned());
    }

    // The member n2 came back without its volume, so it may not vote. Its pod is restarted first,
    // and no other pod restarts meanwhile.
    peer(&mut observed, "n2", |peer| peer.recovered = false);
    assert_eq!(restart(&plan(&cluster, &observed)), Some("demo-broker-0-2"));
    pod(&mut observed, "demo-broker-0-2").revision = Some("r2".to_owned());
    let held = plan(&cluster, &observed);
    assert_eq!(
        (
            restart(&held),
            held.waiting.contains(WaitReason::QuorumAtRisk)
        ),
        (None, true)
    );
    assert_eq!(
        held.waiting.message(),
        Some(
            "demo-broker-0-0 is not restarted: 1 of the 3 members of broker-0 would be up and caught up without it, and 2 are needed"
        )
    );

    // If a pod does not come back, the wait message still says how many members are up and how many
    // are needed.
    let mut away = observed.clone();
    away.pods.retain(|pod| pod.name != "demo-broker-0-2");
    let held = plan(&cluster, &away);
    assert_eq!(
        (
            restart(&held),
            held.waiting.contains(WaitReason::QuorumAtRisk)
        ),
        (None, false)
    );
    assert_eq!(
        held.waiting.message(),
        Some(
            "demo-broker-0-2 is being created; demo-broker-0-0 is not restarted: 1 of the 3 members of broker-0 would be up and caught up without it, and 2 are needed"
        )
    );

    // The status warns when no member can be stopped safely. That warning must also appear when no
    // rolling restart is in progress.
    let steady = with_replication(&cluster);
    let told = |observed: &ObservedCluster| {
        let plan = plan(&cluster, observed);
        let at = |time: &str| serde_json::from_value(json!(time)).unwrap();
        let now = at("2026-01-01T00:00:00Z");
        let first = crate::status::status(&plan, observed, None, &now);
        let degraded = first.conditions.iter().find(|c| c.type_ == "Degraded");
        assert_eq!(degraded.unwrap().reason, "AsAsked", "it may be back soon");
        let later = at("2026-01-01T00:01:10Z");
        let status = crate::status::status(&plan, observed, Some(&first), &later);
        let degraded = status
            .conditions
            .into_iter()
            .find(|c| c.type_ == "Degraded");
        let degraded = degraded.unwrap();
        (degraded.reason, degraded.message)
    };
    assert_eq!(told(&steady).0, "AsAsked");

    let mut short = steady;
    peer(&mut short, "n2", |peer| peer.active = false);
    assert_eq!(
        told(&short),
        (
            "QuorumAtRisk".to_owned(),
            "2 of the 3 members of broker-0 are up and caught up, and 2 are needed: none may be stopped or drained until another is back".to_owned()
        )
    );

    // Even an unhealthy member is not restarted while it is needed for the majority.
    pod(&mut observed, "demo-broker-0-0").ready = false;
    assert_eq!(restart(&plan(&cluster, &observed)), None);

    // Two of five members may be down, but not three.
    let cluster = dledger(5);
    let mut observed = with_replication(&cluster);
    new_image(&mut observed);
    for server in ["demo-namesrv-0", "demo-namesrv-1"] {
        pod(&mut observed, server).revision = Some("r2".to_owned());
    }
    for id in ["n3", "n4"] {
        peer(&mut observed, id, |peer| peer.lag_bytes = 1 << 30);
    }

    for expected in [Some("demo-broker-0-4"), Some("demo-broker-0-3"), None] {
        let next = plan(&cluster, &observed);
        assert_eq!(restart(&next), expected);
        if let Some(restart) = next.restarts().first().cloned() {
            pod(&mut observed, &restart.pod).revision = Some("r2".to_owned());
            // The restarted member keeps lagging, but the plan must not restart it again.
        }
        if expected == Some("demo-broker-0-4") {
            // The second lagging member must not be restarted yet, because the member that was just
            // restarted is still unhealthy.
            assert_eq!(restart(&plan(&cluster, &observed)), None);
            peer(&mut observed, "n4", |peer| peer.lag_bytes = 0);
        }
    }
}

#[test]
fn without_a_leader_healthy_members_are_not_restarted() {
    let cluster = dledger(3);
    let mut observed = with_replication(&cluster);
    for pod in &mut observed.pods {
        if let Some(ObservedServerStatus {
            replication: ReplicationStatus::Member(member),
            ..
        }) = &mut pod.server
        {
            member.leads = false;
        }
    }
    let seen = plan(&cluster, &observed);
    assert_eq!(seen.waiting.message(), Some("broker-0 has no leader"));
    assert_eq!((restart(&seen), seen.member_step()), (None, None));
}

#[test]
fn a_member_that_is_not_ready_is_restarted_before_a_name_server_that_is() {
    let cluster = dledger(3);
    let mut observed = with_replication(&cluster);
    new_image(&mut observed);
    pod(&mut observed, "demo-broker-0-0").ready = false;
    peer(&mut observed, "n0", |peer| peer.active = false);
    assert_eq!(restart(&plan(&cluster, &observed)), Some("demo-broker-0-0"));
}

#[test]
fn an_unhealthy_leader_still_restarts_last() {
    let cluster = dledger(3);
    let mut observed = with_replication(&cluster);
    new_image(&mut observed);
    for server in ["demo-namesrv-0", "demo-namesrv-1"] {
        pod(&mut observed, server).revision = Some("r2".to_owned());
    }

    // A name server that has just restarted does not have all broker registrations yet. The plan
    // waits until the brokers have registered.
    let mut unheard = observed.clone();
    let leader = pod(&mut unheard, "demo-broker-0-1");
    leader.server.as_mut().unwrap().registered = false;
    let held = plan(&cluster, &unheard);
    assert_eq!(restart(&held), None);
    assert_eq!(
        held.waiting.message(),
        Some("demo-broker-0-1 is not registered with every name server yet")
    );

    // Whatever else is wrong with the pods, followers restart before the leader.
    for expected in [
        Some("demo-broker-0-2"),
        Some("demo-broker-0-0"),
        Some("demo-broker-0-1"),
        None,
    ] {
        pod(&mut observed, "demo-broker-0-1").ready = expected.is_none();
        let next = plan(&cluster, &observed);
        assert_eq!(restart(&next), expected);
        if let Some(restart) = next.restarts().first().cloned() {
            pod(&mut observed, &restart.pod).revision = Some("r2".to_owned());
        }
    }
}

#[test]
fn while_the_leader_is_unknown_only_unready_members_are_restarted() {
    let cluster = dledger(3);
    let mut observed = with_replication(&cluster);
    new_image(&mut observed);
    for server in ["demo-namesrv-0", "demo-namesrv-1"] {
        pod(&mut observed, server).revision = Some("r2".to_owned());
    }

    // The leader's pod exists but does not answer the operator in time.
    pod(&mut observed, "demo-broker-0-1").server = None;
    let held = plan(&cluster, &observed);
    assert_eq!(
        (
            restart(&held),
            held.waiting.contains(WaitReason::QuorumAtRisk)
        ),
        (None, true)
    );
    assert_eq!(
        held.waiting.message(),
        Some(
            "demo-broker-0-2 is not restarted: without an answer from the leader of broker-0 it is unknown how many of its 3 members are up and caught up, and 2 are needed"
        )
    );

    for member in 0..3 {
        pod(&mut observed, &format!("demo-broker-0-{member}")).ready = false;
    }
    assert_eq!(restart(&plan(&cluster, &observed)), Some("demo-broker-0-2"));
}

#[test]
fn new_members_join_one_by_one() {
    let three = dledger(3);
    let five = dledger(5);

    // Only one new pod is started. The second new pod has to wait for the first.
    let first = plan(&five, &with_replication(&three));
    assert_eq!(first.member_step(), None);
    assert_eq!(
        first.objects.stateful_sets[1]
            .spec
            .as_ref()
            .unwrap()
            .replicas,
        Some(4)
    );
    assert!(first.objects.config_of("demo-broker-0-3").is_some());

    let mut four = three.clone();
    four.broker.replicas_per_group = 4;
    let mut observed = with_replication(&four);
    for pod in &mut observed.pods {
        let server = pod.server.as_mut().unwrap();
        if let ReplicationStatus::Member(member) = &mut server.replication {
            member.peers.retain(|peer| peer.id != "n3");
        }
    }

    let step = plan(&five, &observed).member_step().cloned().unwrap();
    assert_eq!(step.leader, "demo-broker-0-1");
    assert_eq!(
        step.change,
        PlannedMembershipChange::Add {
            id: "n3".to_owned(),
            address: "demo-broker-0-3.demo-broker-0.shop.svc:40911".to_owned()
        }
    );

    // The new member is still a learner, so the next member is not added yet.
    let mut observed = with_replication(&four);
    peer(&mut observed, "n3", |peer| peer.voter = false);
    let learning = plan(&five, &observed);
    assert_eq!(learning.member_step(), None);
    assert_eq!(
        learning.objects.stateful_sets[1]
            .spec
            .as_ref()
            .unwrap()
            .replicas,
        Some(4)
    );
    assert_eq!(
        learning.waiting.message(),
        Some("broker-0 changes further when demo-broker-0-3 votes")
    );

    let grown = plan(&five, &with_replication(&four));
    assert_eq!(
        grown.objects.stateful_sets[1]
            .spec
            .as_ref()
            .unwrap()
            .replicas,
        Some(5)
    );
}

#[test]
fn surplus_members_are_removed_from_the_highest_ordinal_even_if_they_lead() {
    let three = dledger(3);
    let five = dledger(5);
    let observed = with_replication(&five);
    let step = plan(&three, &observed).member_step().cloned().unwrap();
    assert_eq!(
        step.change,
        PlannedMembershipChange::Remove {
            id: "n4".to_owned()
        }
    );

    let mut leads = observed.clone();
    for pod in &mut leads.pods {
        let server = pod.server.as_mut().unwrap();
        if let ReplicationStatus::Member(member) = &mut server.replication {
            member.leads = member.id == "n4";
        }
    }

    let step = plan(&three, &leads).member_step().cloned().unwrap();
    assert_eq!(
        step.change,
        PlannedMembershipChange::Transfer {
            to: "n0".to_owned()
        }
    );
    assert_eq!(step.leader, "demo-broker-0-4");

    // The member has been removed from the group, so its pod is deleted. No other pod is deleted
    // meanwhile.
    let mut gone = observed.clone();
    for pod in &mut gone.pods {
        let server = pod.server.as_mut().unwrap();
        if let ReplicationStatus::Member(member) = &mut server.replication {
            member.peers.retain(|peer| peer.id != "n4");
        }
    }

    let next = plan(&three, &gone);
    assert_eq!(next.member_step(), None);
    assert_eq!(
        next.objects.stateful_sets[1]
            .spec
            .as_ref()
            .unwrap()
            .replicas,
        Some(4)
    );

    gone.records.get_mut("demo-broker-0").unwrap().replicas = 4;
    let waits = plan(&three, &gone);
    assert_eq!(waits.member_step(), None);
    assert_eq!(
        waits.waiting.message(),
        Some("demo-broker-0-4 is being removed")
    );

    gone.pods.retain(|pod| pod.name != "demo-broker-0-4");
    let step = plan(&three, &gone).member_step().cloned().unwrap();
    assert_eq!(
        step.change,
        PlannedMembershipChange::Remove {
            id: "n3".to_owned()
        }
    );

    // A member whose pod was removed too early is still removed from the group.
    let mut stray = with_replication(&five);
    stray.pods.retain(|pod| pod.name != "demo-broker-0-4");
    stray.records.get_mut("demo-broker-0").unwrap().replicas = 4;
    let step = plan(&three, &stray).member_step().cloned().unwrap();
    assert_eq!(
        step.change,
        PlannedMembershipChange::Remove {
            id: "n4".to_owned()
        }
    );
}

#[test]
fn slaves_are_removed_one_by_one_once_the_master_does_not_need_them() {
    let sync = |replicas: i32| {
        cluster(
            json!({"mode": "2m-2s-sync", "broker": {"groups": 1, "replicasPerGroup": replicas}}),
        )
    };
    let replicas = |plan: &ReconcilePlan| {
        plan.objects.stateful_sets[1]
            .spec
            .as_ref()
            .unwrap()
            .replicas
    };
    let multi = cluster(json!({"mode": "multi-master", "broker": {"groups": 1}}));
    let observed = with_replication(&sync(3));

    // The master still runs with synchronous replication. So the plan restarts the master with its
    // new settings before it removes any slave.
    let first = plan(&multi, &observed);
    assert_eq!(
        (replicas(&first), restart(&first)),
        (Some(3), Some("demo-broker-0-0"))
    );
    assert_eq!(
        first.waiting.message(),
        Some("demo-broker-0-2 is removed when demo-broker-0-0 runs with its new settings")
    );

    let mut relieved = observed.clone();
    let file = config_hash(multi_file(&multi).as_bytes());
    pod(&mut relieved, "demo-broker-0-0")
        .server
        .as_mut()
        .unwrap()
        .config_hash = Some(file);
    assert_eq!(replicas(&plan(&multi, &relieved)), Some(2));

    relieved.records.get_mut("demo-broker-0").unwrap().replicas = 2;
    let waits = plan(&multi, &relieved);
    assert_eq!(replicas(&waits), Some(2));
    assert_eq!(
        waits.waiting.message(),
        Some("demo-broker-0-2 is being removed")
    );

    relieved.pods.retain(|pod| pod.name != "demo-broker-0-2");
    assert_eq!(replicas(&plan(&multi, &relieved)), Some(1));

    // The slave that stays must have caught up before the other slave is removed.
    let mut behind = observed.clone();
    pod(&mut behind, "demo-broker-0-1")
        .server
        .as_mut()
        .unwrap()
        .replication = ReplicationStatus::Slave { end: 0 };
    let held = plan(&sync(2), &behind);
    assert_eq!(replicas(&held), Some(3));
    assert_eq!(
        held.waiting.message(),
        Some("demo-broker-0-2 is removed when demo-broker-0-1 has caught up")
    );
    assert_eq!(replicas(&plan(&sync(2), &observed)), Some(2));

    // New slaves are added at once.
    assert_eq!(replicas(&plan(&sync(5), &observed)), Some(5));
}

fn multi_file(cluster: &ValidatedClusterSpec) -> String {
    build(cluster)
        .config_of("demo-broker-0-0")
        .unwrap()
        .to_owned()
}

/// Returns the order in which the brokers restart, assuming that each broker is healthy again right
/// after its restart.
fn brokers_restarted(
    cluster: &ValidatedClusterSpec,
    observed: &mut ObservedCluster,
) -> Vec<String> {
    let mut order = Vec::new();
    while let Some(restart) = plan(cluster, observed).restarts().first().cloned() {
        pod(observed, &restart.pod).revision = Some("r2".to_owned());
        order.push(restart.pod);
    }
    order.retain(|pod| pod.contains("broker"));
    order
}

#[test]
fn a_ready_pod_that_misses_a_status_query_is_restarted_only_in_its_turn() {
    for spec in [
        json!({"mode": "single-master", "nameServer": {"replicas": 2}}),
        json!({"mode": "multi-master"}),
        json!({"mode": "2m-2s-async"}),
        json!({"mode": "2m-2s-sync", "broker": {"replicasPerGroup": 3}}),
        json!({"mode": "dledger"}),
    ] {
        let cluster = cluster(spec);
        let mut all_answer = with_replication(&cluster);
        new_image(&mut all_answer);
        let first = plan(&cluster, &all_answer)
            .restarts()
            .first()
            .cloned()
            .unwrap()
            .pod;

        for wanted in desired_pods(&cluster) {
            let mut observed = all_answer.clone();
            pod(&mut observed, &wanted.pod).server = None;
            let held = plan(&cluster, &observed);
            assert_eq!(restart(&held), None, "{:?}: {}", cluster.mode, wanted.pod);
            let waiting = held.waiting.message().unwrap();
            assert!(
                waiting == format!("{} is ready but does not answer the operator", wanted.pod)
                    || held.waiting.contains(WaitReason::QuorumAtRisk),
                "{waiting}"
            );
            // When the broker answers again, the rolling restart continues.
            assert_eq!(restart(&plan(&cluster, &all_answer)), Some(&*first));
        }
    }
}

#[test]
fn an_incomplete_replication_status_blocks_the_groups_rolling_restart() {
    let cluster = cluster(json!({"mode": "2m-2s-async", "broker": {"groups": 1}}));
    let mut observed = with_replication(&cluster);
    new_image(&mut observed);
    for done in ["demo-namesrv-0", "demo-namesrv-1", "demo-broker-0-1"] {
        pod(&mut observed, done).revision = Some("r2".to_owned());
    }
    assert_eq!(restart(&plan(&cluster, &observed)), Some("demo-broker-0-0"));

    for (name, says, expected) in [
        (
            "demo-broker-0-0",
            ReplicationStatus::Unknown,
            "demo-broker-0-0 does not report the state of its slaves",
        ),
        (
            "demo-broker-0-0",
            ReplicationStatus::Slave { end: 0 },
            "demo-broker-0-0 does not report the state of its slaves",
        ),
        (
            "demo-broker-0-1",
            ReplicationStatus::Unknown,
            "demo-broker-0-1 does not report the end of its log",
        ),
    ] {
        let mut half = observed.clone();
        pod(&mut half, name).server.as_mut().unwrap().replication = says;
        let held = plan(&cluster, &half);
        assert_eq!(
            (restart(&held), held.waiting.message()),
            (None, Some(expected))
        );
    }
}

#[test]
fn a_lagging_slave_restarts_first_in_its_group_and_blocks_no_earlier_group() {
    let cluster = cluster(json!({"mode": "2m-2s-async", "broker": {"replicasPerGroup": 3}}));
    let mut observed = with_replication(&cluster);
    new_image(&mut observed);
    let slave = pod(&mut observed, "demo-broker-1-1")
        .server
        .as_mut()
        .unwrap();
    slave.replication = ReplicationStatus::Slave { end: 0 };
    assert_eq!(
        brokers_restarted(&cluster, &mut observed),
        [
            "demo-broker-0-2",
            "demo-broker-0-1",
            "demo-broker-0-0",
            "demo-broker-1-1"
        ]
    );

    let slave = pod(&mut observed, "demo-broker-1-1")
        .server
        .as_mut()
        .unwrap();
    slave.replication = ReplicationStatus::Slave { end: 1 << 40 };
    assert_eq!(
        brokers_restarted(&cluster, &mut observed),
        ["demo-broker-1-2", "demo-broker-1-0"]
    );
}
