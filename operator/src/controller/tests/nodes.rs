//! Tests in which nodes are drained, or are lost together with their volumes.

use super::*;

pub(super) async fn reconcile_times(
    fake: &FakeKube,
    context: &Arc<ReconcileContext>,
    times: usize,
) {
    for _ in 0..times {
        reconcile_once(fake, context, "demo").await.unwrap();
        fake.tick();
    }
}

#[tokio::test]
async fn two_drains_at_once_leave_a_group_that_takes_sends() {
    let failover = |durability: &str| json!({"mode": "2m-2s-sync", "broker": {"failover": {"dataDurability": durability}}});
    let budget =
        |budget: Value| json!({"mode": "multi-master", "broker": {"disruptionBudget": budget}});
    for (spec, pods, evicted) in [
        (multi_master(), &["0-0", "1-0"][..], 1),
        (with_slaves("2m-2s-sync"), &["0-0", "1-1", "0-1"], 1),
        (failover("Required"), &["0-1", "1-1"], 1),
        // These groups accept messages even without one of their brokers.
        (failover("Preferred"), &["0-1", "1-1", "0-0"], 2),
        (dledger(json!({"groups": 2})), &["0-1", "1-1", "1-2"], 2),
        (
            json!({"mode": "multi-master", "broker": {"groups": 5}}),
            &["0-0", "1-0", "2-0", "3-0", "4-0"],
            2,
        ),
        (budget(json!({"maxUnavailable": 2})), &["0-0", "1-0"], 2),
        (budget(json!({"policy": "Unmanaged"})), &["0-0", "1-0"], 2),
    ] {
        let (fake, _) = running(spec.clone()).await;
        let allowed = Vec::from_iter(
            pods.iter()
                .map(|pod| fake.evict(&format!("demo-broker-{pod}"))),
        );
        let expected = Vec::from_iter((0..pods.len()).map(|at| at < evicted));
        assert_eq!(allowed, expected, "{spec}");
    }
}

#[tokio::test]
async fn an_unready_broker_does_not_block_a_node_drain() {
    let (fake, _) = running(json!({"mode": "single-master"})).await;
    fake.edit("pods", "demo-broker-0-0", |pod| {
        pod["status"]["conditions"][0]["status"] = json!("False");
    });
    assert!(fake.evict("demo-broker-0-0"));
}

#[tokio::test]
async fn no_member_is_evicted_while_all_are_unready_during_an_election() {
    let failover = json!({"mode": "2m-2s-sync", "broker": {"failover": {}}});
    for (spec, set, members) in [
        (dledger(json!({})), "demo-broker-0", 3),
        (failover.clone(), "demo-broker-0", 2),
        (failover, "demo-namesrv", 3),
    ] {
        let (fake, _) = running(spec).await;
        for ordinal in 0..members {
            fake.edit("pods", &format!("{set}-{ordinal}"), |pod| {
                pod["status"]["conditions"][0]["status"] = json!("False");
            });
        }
        assert!(!fake.evict(&format!("{set}-0")), "{set}");
    }
}

#[tokio::test]
async fn an_ignored_broker_does_not_use_the_disruption_budget_of_other_groups() {
    let (fake, context) = running(json!({"mode": "multi-master", "broker": {"groups": 3}})).await;
    fake.lose_node_of(&["demo-broker-2-0"]);
    reconcile_times(&fake, &context, 2).await;
    assert!(!fake.evict("demo-broker-0-0"));
    annotate(&fake, "demo-broker-2-0", "rocketcluster.io/ignore", "true");
    reconcile_times(&fake, &context, 1).await;
    assert!(fake.evict("demo-broker-0-0") && !fake.evict("demo-broker-1-0"));
}

/// Runs the `kubectl annotate pod` command that a status message suggests.
fn apply_remedy(fake: &FakeKube, message: &str) {
    let (_, command) = message.split_once("`kubectl annotate pod ").unwrap();
    let (arguments, _) = command.split_once(" --overwrite`").unwrap();
    let (pods, annotation) = arguments.rsplit_once(' ').unwrap();
    let (name, value) = annotation.split_once('=').unwrap();
    pods.split(' ')
        .for_each(|pod| annotate(fake, pod, name, value));
}

#[tokio::test]
async fn one_command_heals_broker_and_name_server_of_a_lost_node() {
    let sync = json!({"mode": "2m-2s-sync"});
    for (spec, broker, cost) in [
        (&sync, "demo-broker-0-1", "no message is lost"),
        (
            &json!({"mode": "dledger"}),
            "demo-broker-0-0",
            "no message is lost",
        ),
        (
            &sync,
            "demo-broker-0-0",
            "broker-0 loses the messages that its other brokers lack",
        ),
        (
            &multi_master(),
            "demo-broker-1-0",
            "broker-1 loses all its messages",
        ),
    ] {
        let (fake, context) = running(spec.clone()).await;
        let mut kept = claims(&fake);
        kept.remove(&format!("data-{broker}"));
        fake.lose_node_of(&[broker, "demo-namesrv-1"]);

        // Change the spec. The rollout of this change waits for the lost pods, but must not block
        // the repair of those pods.
        let mut changed = spec.clone();
        changed["broker"]["config"]["flushDiskType"] = json!("SYNC_FLUSH");
        fake.user_applies("demo", changed);
        reconcile_times(&fake, &context, 5).await;
        let (_, reason, message) = condition(&fake, "demo", "Degraded");
        assert_eq!(reason, "VolumesOutOfReach", "{message}");
        assert!(message.contains(cost), "{message}");
        if cost != "no message is lost" {
            annotate(&fake, broker, REBUILD, "true");
            reconcile_times(&fake, &context, 2).await;
            assert_eq!(condition(&fake, "demo", "Degraded").1, "RebuildRefused");
            assert_eq!(restarts(&fake), [""; 0]);
        }

        apply_remedy(&fake, &message);
        converge(&fake, &context, "demo").await;
        assert_eq!(condition(&fake, "demo", "Ready").0, "True");
        assert_eq!(condition(&fake, "demo", "Degraded").0, "False");
        let now = claims(&fake);
        assert!(kept.iter().all(|(name, uid)| now[name] == *uid));
        assert_eq!(fake.state().violations, [""; 0]);
    }
}

#[tokio::test]
async fn a_rebuild_with_accept_loss_is_refused_for_a_running_broker() {
    let (fake, context) = running(multi_master()).await;
    let before = claims(&fake);
    annotate(&fake, "demo-broker-0-0", REBUILD, "accept-loss");
    reconcile_times(&fake, &context, 2).await;
    assert_eq!(condition(&fake, "demo", "Degraded").1, "RebuildRefused");
    assert_eq!(claims(&fake), before);
}

/// Assigns the pods of a `2m-2s-sync` cluster to these nodes, brokers first, and reconciles with a
/// new operator process.
async fn place(fake: &FakeKube, nodes: [&str; 6]) {
    for (pod, node) in fake.names("pods").iter().zip(nodes) {
        fake.edit("pods", pod, |pod| pod["spec"]["nodeName"] = json!(node));
    }
    reconcile_times(fake, &fake.context(), 1).await;
}

#[tokio::test]
async fn the_status_names_the_node_and_the_zone_whose_loss_stops_all_sends() {
    let (fake, _) = running(json!({"mode": "2m-2s-sync"})).await;
    let told = |kind: &str| {
        let (truth, reason, message) = condition(&fake, "demo", kind);
        format!("{truth} {reason}: {message}")
    };
    place(&fake, ["a1", "b1", "c1", "b1", "a1", "c1"]).await;
    assert_eq!(
        told("SurvivesNodeLoss"),
        "False SendsStop: without node/b1, no group takes sends; without node/a1, broker-0 takes no sends; without node/c1, broker-1 takes no sends"
    );

    place(&fake, ["a1", "b1", "c1", "b2", "a1", "c1"]).await;
    assert!(told("SurvivesNodeLoss").starts_with("True OtherGroupsTakeSends"));
    assert!(told("SurvivesZoneLoss").starts_with("False SendsStop: without zone/b,"));
    fake.state().forbidden = ["nodes"].into();
    place(&fake, ["a1", "b1", "c1", "b2", "a1", "a1"]).await;
    assert!(told("SurvivesNodeLoss").starts_with("False NoNameServer: without node/a1,"));
    assert!(told("SurvivesZoneLoss").starts_with("Unknown ZoneUnknown"));
    assert_eq!(kstatus(&fake, "demo"), "Current");
    assert_eq!(fake.state().warnings, [""; 0]);
}
