mod bounds;
mod conditions;

use serde_json::json;

use super::*;
use crate::fixtures::{self, healthy};
use crate::plan::{ObservedConsole, plan};
use crate::validate::ValidatedClusterSpec;

fn cluster() -> ValidatedClusterSpec {
    fixtures::cluster(json!({"mode": "multi-master"}))
}

fn at(second: i64) -> Time {
    serde_json::from_value(json!(format!("2026-01-01T00:00:{second:02}Z"))).unwrap()
}

fn condition<'a>(status: &'a RocketClusterStatus, kind: &str) -> &'a Condition {
    status.conditions.iter().find(|c| c.type_ == kind).unwrap()
}

#[test]
fn a_healthy_cluster_is_reported_as_ready() {
    let cluster = cluster();
    let observed = healthy(&cluster);
    let status = status(&plan(&cluster, &observed), &observed, None, &at(0));
    let ready = condition(&status, READY);
    assert_eq!(
        (ready.status.as_str(), ready.reason.as_str()),
        ("True", "AllRegistered")
    );
    assert_eq!(
        ready.message,
        "2 name servers, 2 of 2 brokers registered and ready"
    );
    assert_eq!(ready.observed_generation, Some(3));
    assert_eq!(condition(&status, PROGRESSING).status, "False");
    assert_eq!(condition(&status, DEGRADED).status, "False");
    assert_eq!(
        (status.ready_brokers, status.desired_brokers),
        (Some(2), Some(2))
    );

    let servers = status.name_servers.unwrap();
    assert_eq!(servers.address, "demo-namesrv.shop.svc:9876");
    assert_eq!(
        servers.cluster_ip_address.as_deref(),
        Some("10.96.0.9:9876")
    );
    assert_eq!(
        servers.http_address.as_deref(),
        Some("http://demo-namesrv.shop.svc:9876")
    );
    assert_eq!(
        servers.nodes.as_deref(),
        Some(
            "demo-namesrv-0.demo-namesrv-nodes.shop.svc:9876;demo-namesrv-1.demo-namesrv-nodes.shop.svc:9876"
        )
    );
    assert_eq!(
        (
            status.brokers[1].name.as_str(),
            status.brokers[1].address.as_deref()
        ),
        ("broker-1", Some("10.96.0.10:10911"))
    );
}

#[test]
fn missing_pods_are_named_and_timestamps_stay_while_nothing_changes() {
    let cluster = cluster();
    let mut observed = healthy(&cluster);
    let first = status(&plan(&cluster, &observed), &observed, None, &at(0));
    let again = status(&plan(&cluster, &observed), &observed, Some(&first), &at(1));
    assert_eq!(first, again);

    observed.pods[2].server.as_mut().unwrap().registered = false;
    let later = status(&plan(&cluster, &observed), &observed, Some(&first), &at(2));
    let ready = condition(&later, READY);
    assert_eq!(
        (ready.status.as_str(), ready.reason.as_str()),
        ("False", "BrokersNotRegistered")
    );
    assert_eq!(
        ready.message,
        "demo-broker-0-0 is not registered with every name server yet"
    );
    assert_eq!(ready.last_transition_time, at(2));
    assert_eq!(condition(&later, DEGRADED).last_transition_time, at(0));
    assert_eq!(later.ready_brokers, Some(1));
}

#[test]
fn refusals_and_failing_pods_set_the_degraded_condition() {
    let cluster = cluster();
    let mut observed = healthy(&cluster);
    observed.pods[0].failure_reason = Some("ImagePullBackOff: no such image".to_owned());
    let failing = status(&plan(&cluster, &observed), &observed, None, &at(0));
    assert_eq!(condition(&failing, DEGRADED).reason, "PodsFailing");
    assert_eq!(
        condition(&failing, DEGRADED).message,
        "demo-namesrv-1: ImagePullBackOff: no such image. Remedy: check spec.image, and imagePullSecrets in spec.broker.pod and spec.nameServer.pod"
    );
    let mut refused_plan = plan(&cluster, &observed);
    refused_plan.refusals.push(crate::plan::RejectedSpecChange {
        reason: RefusalReason::ModeChangeRefused,
        message: "no".to_owned(),
    });
    let refused = status(&refused_plan, &observed, None, &at(0));
    assert_eq!(condition(&refused, DEGRADED).reason, "ModeChangeRefused");
}

#[test]
fn an_invalid_spec_keeps_the_previous_status_fields() {
    let cluster = cluster();
    let observed = healthy(&cluster);
    let before = status(&plan(&cluster, &observed), &observed, None, &at(0));
    let after = refused(
        "2",
        Some(4),
        "InvalidSpec",
        "spec.mode: no",
        Some(&before),
        &at(1),
    );
    assert_eq!(after.observed_generation, Some(4));
    assert_eq!(after.brokers, before.brokers);
    assert_eq!(condition(&after, AVAILABLE).status, "Unknown");
    assert_eq!(condition(&after, READY).reason, "InvalidSpec");
    assert_eq!(condition(&after, DEGRADED).message, "spec.mode: no");

    let failed = failed(
        "2",
        Some(before.clone()),
        Some(3),
        &ReconcileFailure {
            reason: "ApplyFailed",
            message: "boom",
            needs_user_action: false,
        },
        Some(&before),
        &at(1),
    );
    assert_eq!(condition(&failed, READY).status, "False");
    assert_eq!(condition(&failed, AVAILABLE).status, "True");
    assert_eq!(condition(&failed, DEGRADED).message, "boom");
    assert_eq!(condition(&failed, RECONCILING).message, "boom");
}

#[test]
fn the_lag_is_stripped_from_a_brokers_status_message() {
    for (said, told) in [
        (
            "9437184 bytes behind its master",
            "too far behind its master",
        ),
        (
            "no answer from 10.0.0.1:10912",
            "no answer from 10.0.0.1:10912",
        ),
    ] {
        assert_eq!(without_lag(said.to_owned()), told);
    }
}

#[test]
fn the_scale_in_backlog_is_rounded_up_to_two_significant_digits() {
    let rounded = [0, 1, 99, 100, 101, 1_234, 991_000].map(scale_in::round_up);
    assert_eq!(rounded, [0, 1, 99, 100, 110, 1_300, 1_000_000]);
}

#[test]
fn a_group_with_elections_reports_its_leader_term_and_in_sync_members() {
    use crate::plan::{ObservedRaftMember, ObservedRaftPeer, ReplicationStatus};

    let cluster = fixtures::cluster(json!({"mode": "dledger"}));
    let mut observed = healthy(&cluster);
    let nobody = status(&plan(&cluster, &observed), &observed, None, &at(0));
    let group = &nobody.broker_groups[0];
    assert_eq!((&group.master, group.term), (&None, None));
    for pod in &mut observed.pods {
        let Some((_, ordinal)) = pod.name.split_once("-broker-0-") else {
            continue;
        };
        let id = format!("n{ordinal}");
        pod.server.as_mut().unwrap().replication = ReplicationStatus::Member(ObservedRaftMember {
            leads: id == "n1",
            id,
            term: 4,
            peers: [("n0", 7), ("n1", 0), ("n2", 64 << 20)]
                .map(|(id, lag_bytes)| ObservedRaftPeer {
                    id: id.to_owned(),
                    lag_bytes,
                    voter: true,
                    active: true,
                    recovered: true,
                })
                .to_vec(),
        });
    }
    let told = status(&plan(&cluster, &observed), &observed, None, &at(0));
    assert_eq!(
        (told.in_sync_brokers, told.desired_brokers),
        (Some(2), Some(3))
    );
    let [group] = &told.broker_groups[..] else {
        panic!("{:?}", told.broker_groups)
    };
    assert_eq!(group.master.as_deref(), Some("demo-broker-0-1"));
    assert_eq!(group.master_address.as_deref(), Some("10.96.0.10:10911"));
    assert_eq!(
        (group.term, group.ready_replicas, group.replicas),
        (Some(4), 2, 3)
    );
}

/// Like [`at`], but in minutes.
fn minute(minute: i64) -> Time {
    serde_json::from_value(json!(format!("2026-01-01T00:{minute:02}:00Z"))).unwrap()
}

#[test]
fn every_wait_has_a_reason_and_a_deadline() {
    let cluster = fixtures::cluster(json!({"mode": "2m-2s-async"}));
    type FaultInjector = fn(&mut ObservedCluster);
    let spoilt: [(&str, FaultInjector, &str); 7] = [
        (
            "a pod that is not made",
            |o| o.pods.retain(|pod| pod.name != "demo-broker-0-0"),
            "for more than 5 minutes: demo-broker-0-0 is being created; `kubectl describe statefulset demo-broker-0` shows",
        ),
        (
            "a name server that is not made",
            |o| o.pods.retain(|pod| pod.name != "demo-namesrv-1"),
            "for more than 5 minutes: demo-namesrv-1 is being created",
        ),
        (
            "a pod that does not go",
            |o| o.pods[3].terminating = true,
            "for more than 5 minutes: demo-broker-0-0 is being replaced",
        ),
        (
            "a process that stands still",
            |o| o.pods[3].server = None,
            "for more than 5 minutes: demo-broker-0-0 is ready but does not answer the operator; check whether a NetworkPolicy",
        ),
        (
            "a pod that does not get ready",
            |o| o.pods[3].ready = false,
            "for more than 5 minutes: demo-broker-0-0 is not ready",
        ),
        (
            "a Service without an address",
            |o| {
                o.broker_ips.remove("demo-broker-0-0");
                o.pods[3].server.as_mut().unwrap().registered = false;
            },
            "demo-broker-0-0 is not registered: its Service has no ClusterIP",
        ),
        (
            "a controller manager that is away",
            |o| o.stateful_sets[1].metadata.generation = Some(2),
            "for more than 5 minutes: Kubernetes has not seen the last change of demo-broker-0",
        ),
    ];

    for (what, spoil, expected) in spoilt {
        let mut observed = healthy(&cluster);
        for pod in &mut observed.pods {
            let slave = pod.name.ends_with("-1");
            pod.server.as_mut().unwrap().replication = if slave {
                crate::plan::ReplicationStatus::Slave { end: 1 }
            } else {
                crate::plan::ReplicationStatus::Master {
                    end: 1,
                    slaves: Vec::new(),
                }
            };
        }

        assert_eq!(observed.pods[3].name, "demo-broker-0-0", "{what}");
        spoil(&mut observed);
        let look = |before: Option<&RocketClusterStatus>, minute: Time| {
            status(&plan(&cluster, &observed), &observed, before, &minute)
        };
        let first = look(None, minute(0));
        assert_eq!(condition(&first, DEGRADED).status, "False", "{what}");
        assert_eq!(first.waiting[0].since, minute(0), "{what}");

        // A later reconcile must not change the start time of the wait, so the status stays the
        // same.
        let soon = look(Some(&first), minute(4));
        assert_eq!(soon, first, "{what}");
        let late = look(Some(&soon), minute(6));
        let degraded = condition(&late, DEGRADED);
        assert_eq!(
            (degraded.status.as_str(), degraded.reason.as_str()),
            ("True", DEADLINE_EXCEEDED),
            "{what}"
        );
        assert!(
            degraded.message.contains(expected),
            "{what}: {}",
            degraded.message
        );

        // The cluster still counts as reconciling, because a pod may simply take long to start, for
        // example during a restore.
        assert_eq!(condition(&late, RECONCILING).status, "True", "{what}");
        // The condition's message must not change as time passes. Otherwise each reconcile would
        // write the status.
        assert_eq!(look(Some(&late), minute(9)), late, "{what}");
    }
}

#[test]
fn a_pod_that_kubernetes_rejects_is_reported_with_the_error() {
    let cluster = cluster();
    let mut observed = healthy(&cluster);
    observed.pods.retain(|pod| pod.name != "demo-broker-0-0");
    let message = "pods \"demo-broker-0-0\" is forbidden: exceeded quota: few".to_owned();
    observed
        .events
        .insert("demo-broker-0-0".to_owned(), message);
    let told = |before: Option<&RocketClusterStatus>, now: Time| {
        status(&plan(&cluster, &observed), &observed, before, &now)
    };
    let first = told(None, at(0));
    let sentence = "demo-broker-0-0 is being created: pods \"demo-broker-0-0\" is forbidden: exceeded quota: few";
    assert_eq!(condition(&first, PROGRESSING).message, sentence);
    assert_eq!(condition(&first, DEGRADED).status, "False");

    let degraded = told(Some(&first), at(40));
    let degraded = condition(&degraded, DEGRADED);
    let (told, remedy) = degraded.message.split_once(". Remedy: ").unwrap();
    assert_eq!((degraded.reason.as_str(), told), ("FailedCreate", sentence));
    assert!(remedy.starts_with("raise the ResourceQuota"), "{remedy}");
}

#[test]
fn a_pod_on_a_lost_node_is_reported_with_its_node_before_kubernetes_evicts_it() {
    let cluster = cluster();
    let mut observed = healthy(&cluster);
    let before = status(&plan(&cluster, &observed), &observed, None, &at(0));
    let pod = observed
        .pods
        .iter_mut()
        .find(|pod| pod.name == "demo-broker-0-0");
    let pod = pod.unwrap();
    (pod.ready, pod.server) = (false, None);
    let message = "NodeNotReady: node node7 does not answer Kubernetes".to_owned();
    observed
        .events
        .insert("demo-broker-0-0".to_owned(), message);

    let first = status(&plan(&cluster, &observed), &observed, Some(&before), &at(1));
    assert_eq!(condition(&first, DEGRADED).status, "False");
    let late = status(
        &plan(&cluster, &observed),
        &observed,
        Some(&first),
        &minute(2),
    );
    let degraded = condition(&late, DEGRADED);
    assert_eq!(degraded.reason, "PodsFailing");
    assert!(
        degraded.message.contains("node node7")
            && degraded.message.contains("start the node again")
    );
}

#[test]
fn a_rolling_restart_of_many_pods_is_not_reported_as_a_long_wait() {
    let cluster = cluster();
    let mut observed = healthy(&cluster);
    let mut before = None;
    for step in 0..10 {
        // A different pod is missing every few minutes.
        let away = step % observed.pods.len();
        for (at, pod) in observed.pods.iter_mut().enumerate() {
            pod.terminating = at == away;
        }
        let now = status(
            &plan(&cluster, &observed),
            &observed,
            before.as_ref(),
            &minute(4 * i64::try_from(step).unwrap()),
        );
        assert_eq!(condition(&now, DEGRADED).status, "False");
        before = Some(now);
    }
}

/// Runs the health check for Argo CD, as Argo CD does, and returns its verdict.
fn argo_health(status: &RocketClusterStatus) -> String {
    argo_health_of("RocketCluster", &json!(status))
}

fn argo_health_of(kind: &str, status: &serde_json::Value) -> String {
    let file = "../../deploy/argocd/health.yaml";
    let patch: serde_json::Value =
        serde_saphyr::from_str(&std::fs::read_to_string(file).unwrap()).unwrap();
    let script = &patch["data"][format!("resource.customizations.health.rocketcluster.io_{kind}")];
    let lua = mlua::Lua::new();
    let object = json!({"metadata": {"generation": 3}, "status": status});
    let object = mlua::LuaSerdeExt::to_value(&lua, &object).unwrap();
    lua.globals().set("obj", object).unwrap();
    let verdict: mlua::Table = lua.load(script.as_str().unwrap()).eval().unwrap();
    assert!(!verdict.get::<String>("message").unwrap().is_empty());
    verdict.get("status").unwrap()
}

#[test]
fn argo_cd_has_a_check_for_every_kind() {
    let kinds = crate::api::crds()
        .into_iter()
        .map(|crd| crd.spec.names.kind);
    for kind in kinds {
        let is = |kind: &str, status: &str| json!({"type": kind, "status": status, "message": "m"});
        for (generation, conditions, health) in [
            (-1, json!([]), "Progressing"),
            (2, json!([is(READY, "True")]), "Progressing"),
            (3, json!([is(READY, "True")]), "Healthy"),
            (3, json!([is(READY, "False")]), "Progressing"),
            (
                3,
                json!([is(READY, "False"), is(STALLED, "True")]),
                "Degraded",
            ),
            (
                3,
                json!([is(READY, "False"), {"type": STALLED, "status": "True", "reason": PAUSED, "message": "m"}]),
                "Suspended",
            ),
        ] {
            let status = json!({"observedGeneration": generation, "conditions": conditions});
            assert_eq!(argo_health_of(&kind, &status), health, "{kind}: {status}");
        }
    }
}

#[test]
fn the_argo_cd_health_check_reflects_the_cluster_status() {
    let cluster = cluster();
    let observed = healthy(&cluster);
    let well = status(&plan(&cluster, &observed), &observed, None, &at(0));
    assert_eq!(argo_health(&well), "Healthy");
    for why in ["paused", "hibernated"] {
        let stopped = fixtures::cluster(json!({"mode": "multi-master", why: true}));
        let seen = healthy(&stopped);
        for previous in [Some(&well), None] {
            let stopped = status(&plan(&stopped, &seen), &seen, previous, &at(1));
            assert_eq!(argo_health(&stopped), "Suspended", "{why}");
        }
    }

    let nobody_looked = RocketClusterStatus {
        observed_generation: Some(-1),
        ..RocketClusterStatus::default()
    };
    assert_eq!(argo_health(&nobody_looked), "Progressing");

    let mut rolls = observed.clone();
    rolls.pods[0].revision = Some("r0".to_owned());
    let rolls = status(&plan(&cluster, &rolls), &rolls, Some(&well), &at(1));
    assert_eq!(argo_health(&rolls), "Progressing");
    let mut fails = observed.clone();
    fails.pods[0].failure_reason = Some("ImagePullBackOff".to_owned());
    let fails = status(&plan(&cluster, &fails), &fails, Some(&well), &at(1));
    assert_eq!(argo_health(&fails), "Degraded");

    let refused = refused("2", Some(3), "InvalidSpec", "no", Some(&well), &at(1));
    assert_eq!(argo_health(&refused), "Degraded");
}

#[test]
fn the_console_is_reported_but_does_not_affect_availability() {
    let spec = json!({"mode": "multi-master", "console": {"ingress": {"host": "mq.example.org", "path": "/mq"}}});
    let cluster = fixtures::cluster(spec);
    let mut observed = healthy(&cluster);
    let says = |observed: &ObservedCluster, previous: Option<&RocketClusterStatus>, now: &Time| {
        status(&plan(&cluster, observed), observed, previous, now)
    };
    let first = says(&observed, None, &minute(0));
    let row = first.console.clone().unwrap();
    assert!(!row.ready);
    assert_eq!(row.address, "http://demo-console.shop.svc:8090/mq/");
    assert_eq!(
        row.external_address.as_deref(),
        Some("http://mq.example.org/mq/")
    );
    assert_eq!(first.waiting[0].message, "demo-console is being started");
    assert_eq!(condition(&first, READY).reason, "ConsoleNotReady");
    assert_eq!(condition(&first, AVAILABLE).status, "True");
    assert_eq!(condition(&first, DEGRADED).status, "False");

    let late = says(&observed, Some(&first), &minute(6));
    assert_eq!(condition(&late, AVAILABLE).status, "True");
    let message = &condition(&late, DEGRADED).message;
    assert_eq!(
        message,
        "for more than 5 minutes: demo-console is being started"
    );
    observed.console = Some(ObservedConsole {
        available: false,
        is_rolling: false,
        failure_reason: Some("ImagePullBackOff: no such image".to_owned()),
    });
    let failing = says(&observed, Some(&first), &minute(6));
    let message = &condition(&failing, DEGRADED).message;
    assert_eq!(message, "demo-console: ImagePullBackOff: no such image");

    observed.console = Some(ObservedConsole {
        available: true,
        is_rolling: false,
        failure_reason: None,
    });
    let up = says(&observed, Some(&failing), &minute(7));
    assert!(up.console.as_ref().unwrap().ready && up.waiting.is_empty());
    assert_eq!(condition(&up, READY).status, "True");
}

#[test]
fn a_cluster_is_bootstrapped_from_a_backup_only_once() {
    let spec = json!({"mode": "multi-master", "bootstrap": {"restore": {"from": "s3://b"}}});
    let mut cluster = fixtures::cluster(spec);
    let up = healthy(&cluster);
    let mut down = healthy(&cluster);
    down.pods.retain(|pod| pod.name != "demo-broker-1-0");
    let of = |cluster: &ValidatedClusterSpec, observed: &ObservedCluster, previous| {
        status(&plan(cluster, observed), observed, previous, &at(0))
    };
    assert!(!of(&cluster, &down, None).restored);
    let begun = of(&cluster, &up, None);
    assert!(begun.restored && of(&cluster, &down, Some(&begun)).restored);

    let before = crate::build::build(&cluster);
    cluster.broker.restored = true;
    let after = crate::build::build(&cluster);
    assert_eq!(
        before.stateful_sets, after.stateful_sets,
        "nothing restarts"
    );
    let last = after.config_maps.last().unwrap();
    assert_eq!(
        last.metadata.name.as_deref(),
        Some("demo-rocketmq-restored")
    );
    assert!(last.data.as_ref().unwrap().contains_key("done"));
}

#[test]
fn missing_backups_are_reported_and_the_cluster_stays_ready() {
    let cluster = cluster();
    let mut observed = healthy(&cluster);
    let broker = observed
        .pods
        .iter_mut()
        .find(|pod| pod.name == "demo-broker-0-0");
    broker.unwrap().server.as_mut().unwrap().backups.overdue = Some("no bucket".to_owned());
    let status = status(&plan(&cluster, &observed), &observed, None, &at(0));
    let degraded = condition(&status, DEGRADED);
    assert_eq!(
        (degraded.reason.as_str(), degraded.message.as_str()),
        ("BackupsFail", "demo-broker-0-0 is not backed up: no bucket")
    );
    assert_eq!(condition(&status, READY).status, "True");
}

#[test]
fn a_broker_is_shown_with_the_id_and_role_that_it_runs_with() {
    let cluster = fixtures::cluster(json!({"mode": "2m-2s-async", "broker": {"groups": 1}}));
    let mut observed = healthy(&cluster);
    // Both brokers started as slaves of an old master, and have not restarted since.
    for (pod, id) in [("demo-broker-0-0", 100), ("demo-broker-0-1", 101)] {
        let pod = observed.pods.iter_mut().find(|own| own.name == pod);
        let server = pod.unwrap().server.as_mut().unwrap();
        server.broker_id = Some(id);
        server.replication = crate::plan::ReplicationStatus::Slave { end: 0 };
    }

    let status = status(&plan(&cluster, &observed), &observed, None, &at(0));
    let ids = Vec::from_iter(status.brokers.iter().map(|broker| broker.broker_id));
    assert_eq!(ids, [Some(100), Some(101)]);
    assert_eq!(
        ObservedBrokerGroup::observe(&cluster, &observed, 0).master,
        None
    );
}
