//! What the conditions tell scripts and deployment tools.

use serde_json::Value;

use super::*;
use crate::plan::{RefusalReason, RejectedSpecChange};

fn status_of(
    spec: Value,
    spoil: impl FnOnce(&mut ObservedCluster),
    previous: Option<&RocketClusterStatus>,
    now: &Time,
) -> RocketClusterStatus {
    let cluster = fixtures::cluster(spec);
    let mut observed = healthy(&cluster);
    spoil(&mut observed);
    status(&plan(&cluster, &observed), &observed, previous, now)
}

/// Returns whichever of `Ready`, `Reconciling` and `Stalled` is true, with its reason.
fn verdict(status: &RocketClusterStatus) -> (&str, &str) {
    assert_eq!(
        condition(status, READY).observed_generation,
        status.observed_generation
    );
    let is_verdict = |c: &&Condition| {
        [READY, RECONCILING, STALLED].contains(&c.type_.as_str()) && c.status == "True"
    };
    match Vec::from_iter(status.conditions.iter().filter(is_verdict))[..] {
        [only] => (&only.type_, &only.reason),
        _ => panic!("{:?}", status.conditions),
    }
}

fn available(status: &RocketClusterStatus) -> (&str, &str) {
    let available = condition(status, AVAILABLE);
    (&available.status, &available.reason)
}

#[test]
fn a_cluster_is_available_while_it_has_a_name_server_and_a_master() {
    for (missing, expected) in [
        (&[][..], ("True", "AllGroups")),
        (&["demo-namesrv-0"], ("True", "AllGroups")),
        (&["demo-broker-0-0"], ("True", "SomeGroups")),
        (
            &["demo-broker-0-0", "demo-broker-1-0"],
            ("False", "NoWritableBroker"),
        ),
        (
            &["demo-namesrv-0", "demo-namesrv-1"],
            ("False", "NoNameServer"),
        ),
    ] {
        let lose = |o: &mut ObservedCluster| o.pods.retain(|pod| !missing.contains(&&*pod.name));
        let status = status_of(json!({"mode": "multi-master"}), lose, None, &at(0));
        assert_eq!(available(&status), expected, "{missing:?}");
        assert_eq!(verdict(&status).0 == READY, missing.is_empty());
    }
}

#[test]
fn a_name_server_that_does_not_know_the_master_yet_does_not_affect_availability() {
    let forget = |observed: &mut ObservedCluster| {
        let server = observed.pods.last_mut().unwrap().server.as_mut().unwrap();
        server.registered = false;
        server.group_ips = ["10.96.0.10".to_owned()].into();
    };
    let status = status_of(json!({"mode": "single-master"}), forget, None, &at(0));
    assert_eq!(available(&status), ("True", "AllGroups"));
    assert_eq!(verdict(&status), (RECONCILING, "BrokersNotRegistered"));
}

#[test]
fn a_paused_cluster_is_ready_or_stalled() {
    let paused = |tag: &str| json!({"mode": "multi-master", "paused": true, "image": {"tag": tag}});
    let running = json!({"mode": "multi-master", "image": {"tag": "1"}});
    let before = status_of(running, |_| (), None, &minute(0));
    let same = status_of(paused("1"), |_| (), Some(&before), &minute(0));
    assert_eq!(verdict(&same), (READY, PAUSED));
    // The spec changes while the cluster is paused, so the operator does not update the
    // StatefulSets. No pod is outdated compared to its StatefulSet, but the status must still say
    // `Stalled`.
    let changed = status_of(paused("2"), |_| (), Some(&same), &minute(0));
    assert_eq!(verdict(&changed), (STALLED, PAUSED));
    assert_eq!(available(&changed).0, "True");
    let reverted = status_of(paused("1"), |_| (), Some(&changed), &minute(0));
    assert_eq!(verdict(&reverted), (READY, PAUSED));

    let lose = |observed: &mut ObservedCluster| observed.pods.truncate(3);
    let lost = status_of(paused("1"), lose, Some(&same), &minute(1));
    assert_eq!(verdict(&lost).0, RECONCILING);
    let late = status_of(paused("1"), lose, Some(&lost), &minute(6));
    assert_eq!(verdict(&late), (STALLED, PAUSED));
}

#[test]
fn a_hibernated_cluster_is_ready_when_its_pods_have_stopped() {
    let spec = || json!({"mode": "multi-master", "hibernated": true});
    let runs = |observed: &mut ObservedCluster| observed.pods = healthy(&cluster()).pods;
    let stopping = status_of(spec(), runs, None, &at(0));
    assert_eq!(verdict(&stopping).0, RECONCILING);
    let stopped = status_of(spec(), |_| (), Some(&stopping), &at(1));
    assert_eq!(verdict(&stopped), (READY, HIBERNATED));
    assert_eq!(available(&stopped), ("False", HIBERNATED));
}

#[test]
fn a_failed_step_leaves_no_condition_of_an_earlier_generation_to_wait_for() {
    let before = status_of(json!({"mode": "multi-master"}), |_| (), None, &at(0));
    for (needs_user_action, expected) in [(false, RECONCILING), (true, STALLED)] {
        let failure = ReconcileFailure {
            reason: "Failed",
            message: "no",
            needs_user_action,
        };
        for previous in [None, Some(&before)] {
            let first = failed("2", None, Some(4), &failure, previous, &at(1));
            assert_eq!(first.observed_generation, Some(4));
            assert_eq!(verdict(&first), (expected, "Failed"));
            assert_eq!(available(&first).0, "Unknown");
            assert_eq!(
                failed("2", None, Some(4), &failure, Some(&first), &at(2)),
                first
            );
        }
    }
}

#[test]
fn a_missing_secret_stalls_only_when_nobody_delivers_it() {
    let failure = ReconcileFailure {
        reason: RefusalReason::SecretNotUsable.as_str(),
        message: "it does not exist",
        needs_user_action: true,
    };
    let first = failed("2", None, Some(3), &failure, None, &minute(0));
    let late = failed("2", None, Some(3), &failure, Some(&first), &minute(2));
    assert_eq!(
        (verdict(&first).0, verdict(&late).0),
        (RECONCILING, STALLED)
    );

    let cluster = cluster();
    let observed = healthy(&cluster);
    let mut plan = plan(&cluster, &observed);
    let message = failure.message.to_owned();
    plan.refusals.push(RejectedSpecChange {
        reason: RefusalReason::SecretNotUsable,
        message,
    });
    let first = status(&plan, &observed, None, &minute(0));
    let late = status(&plan, &observed, Some(&first), &minute(2));
    assert_eq!(
        (verdict(&first).0, verdict(&late).0),
        (RECONCILING, STALLED)
    );
}
