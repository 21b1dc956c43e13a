//! Tests that replay accidents from a real Kubernetes cluster, and that reach the same cluster
//! states in other ways. The tests use the same rules and remedies as the randomly generated
//! (seeded) histories.

use operator_core::build::ANNOTATION_RESTART;
use operator_core::upgrade_queue::ANNOTATION_UPDATE_TO;

use super::events::UPDATE_INTERRUPTIONS;
use super::*;

/// After this many steps, any change to one of the small test clusters has progressed as far as it
/// can.
const STEPS: usize = 8;

/// Runs `accident` on a cluster that is at rest, and checks that the cluster comes to rest again.
/// The cluster's spec is built by merging `patch` into a small spec for `mode`.
pub(super) fn play(mode: &str, patch: Value, accident: impl AsyncFnOnce(&mut History) -> Checked) {
    let storage = json!({"size": "1Gi"});
    let mut spec = json!({"mode": mode, "nameServer": {"replicas": 1, "storage": storage},
        "broker": {"groups": 1, "storage": storage}});
    crate::fixtures::merge_patch(&mut spec, &patch);
    let failure = run_seed(0, async |history| {
        history.create(spec);
        history.come_to_rest().await?;
        accident(history).await?;
        history.come_to_rest().await
    });
    assert!(failure.is_none(), "{}", failure.unwrap());
}

impl History {
    pub(super) async fn wait(&mut self) -> Checked {
        for _ in 0..STEPS {
            self.step(STEP_TIME).await?;
        }
        Ok(())
    }

    pub(super) async fn change(&mut self, path: &str, value: Value) -> Checked {
        self.edit_spec(path, value);
        self.wait().await
    }

    fn tags(&self) -> BTreeSet<String> {
        let tag = |container: &Value| {
            let image = container["image"].as_str().unwrap();
            image.rsplit(':').next().unwrap().to_owned()
        };
        let state = self.fake.state();
        let consoles = state
            .all_of("deployments")
            .map(|(_, own)| &own["spec"]["template"]);
        let pods = state.all_of("pods").map(|(_, pod)| pod).chain(consoles);
        let containers = pods.flat_map(|pod| pod["spec"]["containers"].as_array().unwrap());
        containers.map(tag).collect()
    }
}

#[test]
fn a_stateful_set_that_stays_invalid_stalls_the_change() {
    play("single-master", json!({}), async |history| {
        history.fake.state().invalid.insert("statefulsets");
        history.edit_spec("broker.pod.annotations", json!({"a": "b"}));
        history.step(STEP_TIME).await?;
        assert_eq!(history.condition("Reconciling")["reason"], "ObjectInvalid");
        for _ in 0..3 {
            history.step(IDLE_STEP_TIME).await?;
        }
        assert_eq!(history.condition("Stalled")["reason"], "ObjectInvalid");
        history.fake.state().invalid.clear();
        Ok(())
    });
}

#[test]
fn a_group_that_a_quota_kept_from_running_is_removed_immediately() {
    for (mode, has_run_before) in [
        ("multi-master", false),
        ("multi-master", true),
        ("dledger", false),
    ] {
        play(mode, json!({}), async |history| {
            for groups in [2, 1].into_iter().filter(|_| has_run_before) {
                history.edit_spec("broker.groups", json!(groups));
                history.come_to_rest().await?;
            }
            history.limit_pods(0);
            history.change("broker.groups", json!(3)).await?;
            history.edit_spec("broker.groups", json!(1));
            history.edit_spec("broker.pod.annotations", json!({"a": "b"}));
            history.come_to_rest().await?;
            assert!(history.fake.state().max_pods.is_some());
            Ok(())
        });
    }
}

#[test]
fn members_that_a_quota_kept_from_running_are_removed_immediately() {
    let failover = json!({"nameServer": {"replicas": 3}, "broker": {"failover": {}}});
    for (mode, patch) in [
        ("2m-2s-async", json!({})),
        ("2m-2s-sync", json!({})),
        ("2m-2s-sync", failover),
        ("dledger", json!({})),
    ] {
        play(mode, patch, async |history| {
            history.limit_pods(0);
            history.change("broker.replicasPerGroup", json!(5)).await?;
            history
                .change("broker.replicasPerGroup", Value::Null)
                .await?;
            history.wait().await?;
            assert_eq!(history.condition("Ready")["status"], "True", "{mode}");
            Ok(())
        });
    }
}

#[test]
fn a_group_that_never_opened_is_removed_when_the_group_count_is_omitted() {
    play(
        "multi-master",
        json!({"broker": {"groups": 2}}),
        async |history| {
            history.limit_pods(0);
            history.change("broker.groups", json!(3)).await?;
            history.change("broker.groups", Value::Null).await?;
            assert!(history.fake.get("statefulsets", "demo-broker-2").is_none());
            history.change("broker.groups", json!(2)).await
        },
    );
}

#[test]
fn a_group_with_unread_messages_is_drained_although_it_is_not_open() {
    play(
        "multi-master",
        json!({"broker": {"groups": 2}}),
        async |history| {
            history.add_backlog();
            history.delete("statefulsets", "demo-broker-1");
            history.limit_pods(0);
            history.wait().await?;
            history.change("broker.groups", json!(1)).await
        },
    );
}

#[test]
fn a_stateful_set_that_is_scaled_by_hand_gets_its_size_back_and_keeps_its_volumes() {
    let storage = json!({"storage": {"whenScaled": "Delete"}});
    for (mode, set, replicas) in [
        ("dledger", "demo-broker-0", 0),
        ("dledger", "demo-broker-0", 1),
        ("dledger", "demo-broker-0", 5),
        ("2m-2s-sync", "demo-broker-0", 0),
        ("single-master", "demo-namesrv", 0),
    ] {
        play(
            mode,
            json!({"broker": storage, "nameServer": storage}),
            async |history| {
                let volumes = history.fake.state().volumes_of(set);
                let services = history.fake.names("services");
                history.scale_by_hand(set, replicas);
                history.run_kubernetes()?;
                history.step(STEP_TIME).await?;
                assert_eq!(history.fake.names("services"), services);
                assert!(history.fake.state().volumes_of(set).is_superset(&volumes));
                Ok(())
            },
        );
    }
}

#[test]
fn volumes_with_the_delete_policy_survive_the_deletion_of_a_stateful_set() {
    let storage = json!({"whenDeleted": "Delete", "whenScaled": "Delete"});
    let patch = json!({"broker": {"groups": 2, "storage": storage}});
    play("2m-2s-async", patch, async |history| {
        let volumes = |history: &History, set| history.fake.state().volumes_of(set);
        let before = volumes(history, "demo-broker-0");
        history.delete("statefulsets", "demo-broker-0");
        history.come_to_rest().await?;
        assert_eq!(volumes(history, "demo-broker-0"), before);

        history.edit_spec("mode", json!("multi-master"));
        history.edit_spec("broker.groups", json!(1));
        history.come_to_rest().await?;
        assert_eq!(volumes(history, "demo-broker-0").len(), 1);
        assert_eq!(volumes(history, "demo-broker-1").len(), 0);
        history.recreate_cluster(history.spec())?;
        assert_eq!(volumes(history, "demo-broker-0").len(), 0);
        Ok(())
    });
}

#[test]
fn a_group_whose_stateful_set_is_deleted_does_not_wait_for_the_others() {
    let two = json!({"broker": {"groups": 2}});
    play("multi-master", two, async |history| {
        history.fake.lose_node_of(&["demo-broker-0-0"]);
        history.delete("statefulsets", "demo-broker-1");
        history.wait().await?;
        assert_eq!(
            history.facts().writable,
            ["demo-broker-1".to_owned()].into()
        );
        Ok(())
    });
}

#[test]
fn a_group_that_is_being_removed_stays_open_if_its_stateful_set_is_deleted() {
    let two = json!({"broker": {"groups": 2, "fenced": ["demo-broker-0-0"]}});
    play("multi-master", two, async |history| {
        history.change("broker.groups", json!(1)).await?;
        history.delete("statefulsets", "demo-broker-1");
        history.wait().await?;
        assert!(history.facts().writable.contains("demo-broker-1"));
        Ok(())
    });
}

#[test]
fn a_group_is_not_removed_while_a_slave_may_have_more_than_its_master() {
    play(
        "2m-2s-async",
        json!({"broker": {"groups": 2}}),
        async |history| {
            history.fake.lose_node_of(&["demo-broker-1-1"]);
            history.change("broker.groups", json!(1)).await?;
            assert!(history.fake.get("statefulsets", "demo-broker-1").is_some());
            Ok(())
        },
    );
}

#[test]
fn a_fence_is_lifted_although_the_groups_config_map_was_deleted() {
    let fenced = json!({"broker": {"groups": 2, "fenced": ["demo-broker-1-0"]}});
    play("multi-master", fenced, async |history| {
        history.delete("configmaps", "demo-broker-1");
        history.change("broker.fenced", Value::Null).await
    });
}

#[test]
fn a_cluster_that_is_applied_again_starts_the_members_that_it_had() {
    let failover = json!({"nameServer": {"replicas": 3}, "broker": {"failover": {}}});
    let seven = json!({"broker": {"replicasPerGroup": 7}});
    for (mode, patch, new_mode, last) in [
        ("2m-2s-async", failover, "multi-master", "demo-broker-0-1"),
        ("dledger", seven, "dledger", "demo-broker-0-6"),
    ] {
        play(mode, patch, async |history| {
            let mut spec = history.spec();
            spec["mode"] = json!(new_mode);
            spec["broker"] = json!({"groups": 1, "storage": {"size": "1Gi"}});
            let file = history.file_of(last).unwrap();
            history.recreate_cluster(spec)?;
            history.step(STEP_TIME).await?;
            let elects = |file: &str| file.contains("enableControllerMode");
            let new_file = history.file_of(last);
            assert_eq!(new_file.as_deref().map(elects), Some(elects(&file)));
            Ok(())
        });
    }
}

#[test]
fn a_group_that_has_not_elected_yet_grows_after_its_first_election() {
    play("dledger", json!({}), async |history| {
        history.change("hibernated", json!(true)).await?;
        history.change("broker.groups", json!(2)).await?;
        history.change("broker.replicasPerGroup", json!(5)).await
    });
}

#[test]
fn the_only_copy_is_not_restarted_while_its_claim_is_being_deleted() {
    play("single-master", json!({}), async |history| {
        history.fake.delete_claim_of("demo-broker-0-0");
        history
            .change("broker.pod.annotations", json!({"a": "b"}))
            .await
    });
}

#[test]
fn a_group_that_is_being_drained_outlives_its_cluster() {
    let broker = json!({"groups": 2, "storage": {"whenScaled": "Delete"}});
    play("multi-master", json!({"broker": broker}), async |history| {
        history.add_backlog();
        history.change("broker.groups", json!(1)).await?;
        history.recreate_cluster(history.spec())
    });
}

#[test]
fn an_image_that_has_failed_its_check_reaches_no_pod() {
    let accidents: [fn(&mut History); 4] = [
        |history| history.edit_spec("broker.groups", json!(2)),
        |history| {
            for pod in history.fake.names("pods") {
                history.delete("pods", &pod);
            }
        },
        |history| history.delete("statefulsets", "demo-broker-0"),
        |history| history.edit_spec("hibernated", json!(true)),
    ];

    for accident in accidents {
        play("multi-master", json!({}), async |history| {
            history.edit_spec("console", json!({}));
            history.edit_spec("broker.backup", json!({"to": "s3://backups/mq"}));
            history.change("image.tag", json!("bad")).await?;
            accident(history);
            history.wait().await?;
            history.change("hibernated", Value::Null).await?;
            assert_eq!(history.tags(), ["v1".to_owned()].into());
            assert_eq!(
                json!(history.facts().writable.len()),
                history.spec()["broker"]["groups"]
            );
            Ok(())
        });
    }
}

#[test]
fn the_image_of_a_first_backup_is_checked() {
    play("single-master", json!({}), async |history| {
        history.edit_spec("broker.backup", json!({"to": "s3://backups/mq"}));
        history.step(STEP_TIME).await?;
        assert_eq!(history.condition("Progressing")["reason"], "ImageCheck");
        Ok(())
    });
}

#[test]
fn a_hibernated_cluster_gets_its_restore_container_before_it_wakes_up() {
    play("single-master", json!({}), async |history| {
        history.change("hibernated", json!(true)).await?;
        let backup = json!({"to": "s3://backups/mq", "restoreWhenEmpty": true});
        history.change("broker.backup", backup).await?;
        let set = history.fake.get("statefulsets", "demo-broker-0").unwrap();
        assert!(set["spec"].to_string().contains("restore-pod"));
        Ok(())
    });
}

#[test]
fn a_cluster_wakes_up_with_everything_but_an_unchecked_image() {
    play("multi-master", json!({}), async |history| {
        history.change("hibernated", json!(true)).await?;
        history.edit_spec("image.tag", json!("bad"));
        history.change("security.authentication", json!({})).await?;
        history.change("hibernated", Value::Null).await?;
        assert_eq!(history.tags(), ["v1".to_owned()].into());
        let broker = history.fake.get("pods", "demo-broker-0-0").unwrap();
        assert!(broker.to_string().contains("AUTHORIZATION_ENABLED"));
        Ok(())
    });
}

#[test]
fn a_fence_waits_for_the_restart_of_the_other_group() {
    let two = json!({"broker": {"groups": 2}});
    play("multi-master", two, async |history| {
        annotate(
            &history.fake,
            "demo-broker-1-0",
            ANNOTATION_RESTART,
            "in-turn",
        );
        history
            .change("broker.fenced", json!(["demo-broker-0-0"]))
            .await
    });
}

#[test]
fn a_master_that_has_just_lost_its_only_slave_is_not_available() {
    let failover = json!({"nameServer": {"replicas": 3}, "broker": {"failover": {}}});
    play("2m-2s-sync", failover, async |history| {
        history.fake.lose_node_of(&["demo-broker-0-1"]);
        history.wait().await
    });
}

#[test]
fn a_group_that_is_added_while_nothing_runs_gets_the_topics() {
    play("multi-master", json!({}), async |history| {
        history.change("hibernated", json!(true)).await?;
        history.change("broker.groups", json!(2)).await
    });
    for steps in [0, 1, STEPS] {
        play("multi-master", json!({}), async |history| {
            history.limit_pods(0);
            history.edit_spec("broker.groups", json!(2));
            for _ in 0..steps {
                history.step(STEP_TIME).await?;
            }
            history.recreate_cluster(history.spec())
        });
    }
}

#[test]
fn a_rollback_ends_when_its_cause_is_gone() {
    let env = json!([{"name": "DB", "valueFrom": {"secretKeyRef": {"name": "db", "key": "url"}}}]);
    let private_image = json!({"imagePullSecrets": [{"name": "db"}], "initContainers": [{"name": "setup", "image": "private/setup:1"}]});
    for (path, value) in [
        ("broker.pod.env", &env),
        ("nameServer.pod.env", &env),
        ("broker.pod", &private_image),
    ] {
        play("multi-master", json!({}), async |history| {
            history.change(path, value.clone()).await?;
            history.wait().await?;
            assert_eq!(history.condition("Degraded")["reason"], "RolledBack");
            let generation = history.cluster()["metadata"]["generation"].take();
            history.deliver_secret().await;
            history.come_to_rest().await?;
            assert_eq!(history.cluster()["metadata"]["generation"], generation);
            assert_eq!(history.model.rollbacks, 1);
            Ok(())
        });
    }
}

#[test]
fn an_ignored_pod_is_left_out_of_its_budget() {
    for (mode, replicas) in [("2m-2s-async", 4), ("dledger", 5)] {
        let patch = json!({"broker": {"replicasPerGroup": replicas}});
        play(mode, patch, History::check_ignored_pod);
    }
}

#[test]
fn an_ignored_pod_restarts_last_and_causes_no_rollback() {
    for (mode, replicas) in [("2m-2s-async", 3), ("dledger", 5)] {
        let patch = json!({"broker": {"replicasPerGroup": replicas}});
        play(mode, patch, async |history| {
            history.ignore_lost_pod("demo-broker-0-2").await?;
            history
                .change("broker.pod.annotations", json!({"a": "b"}))
                .await?;
            for time in [[STEP_TIME; STEPS], [IDLE_STEP_TIME; STEPS]].concat() {
                history.step(time).await?;
            }
            assert_eq!(history.cluster()["status"]["upToDateBrokers"], replicas);
            assert_eq!(history.model.rollbacks, 0);
            Ok(())
        });
    }
}

#[test]
fn an_ignored_member_still_counts_for_the_majority() {
    play("dledger", json!({}), async |history| {
        history.ignore_lost_pod("demo-broker-0-2").await?;
        history.wait().await?;
        assert!(!history.fake.evict("demo-broker-0-1"));
        Ok(())
    });
}

#[test]
fn a_cluster_keeps_its_version_until_somebody_asks() {
    // Set `skipImageCheck`, because the operator's check of a new image would hide a part of the
    // update from this test.
    let manual = json!({"updates": {"policy": "Manual", "skipImageCheck": true}, "console": {}});
    for interruption in UPDATE_INTERRUPTIONS {
        play("multi-master", manual.clone(), async |history| {
            history.upgrade_operator();
            history.check_update_policy(interruption).await
        });
    }
    play("multi-master", manual, async |history| {
        history.upgrade_operator();
        history.edit_spec("broker.groups", json!(2));
        history.come_to_rest().await?;
        assert_eq!(history.tags(), ["v1".to_owned()].into());
        Ok(())
    });
}

#[test]
fn a_rollback_triggers_no_update_against_the_policy() {
    let manual = json!({"updates": {"policy": "Manual"}});
    for upgrades_first in [true, false] {
        play("single-master", manual.clone(), async |history| {
            if upgrades_first {
                history.upgrade_operator();
                history.come_to_rest().await?;
            }
            history
                .change("broker.config", json!({"endsTheStart": "1"}))
                .await?;
            history.wait().await?;
            assert_eq!(history.condition("Stalled")["reason"], "RolledBack");
            history.model.restarted.clear();
            if !upgrades_first {
                history.upgrade_operator();
                history.wait().await?;
            }
            history.edit_spec("broker.config", Value::Null);
            history.come_to_rest().await?;
            assert_eq!(history.model.restarted.len(), 0, "{upgrades_first}");
            assert_eq!(history.tags(), ["v1".to_owned()].into());
            assert_eq!(history.condition("UpdatePending")["reason"], "Manual");
            Ok(())
        });
    }
}

#[test]
fn a_revert_does_not_trigger_an_update() {
    let patch =
        json!({"updates": {"policy": "Manual"}, "broker": {"backup": {"to": "s3://backups/mq"}}});
    play("single-master", patch, async |history| {
        let backup = history.spec()["broker"]["backup"].take();
        history.change("hibernated", json!(true)).await?;
        history.change("broker.backup", Value::Null).await?;
        history.change("broker.backup", backup).await?;
        history.come_to_rest().await?;
        assert_eq!(history.condition("UpdatePending")["status"], "False");
        Ok(())
    });
}

#[test]
fn an_unfinished_update_does_not_ask_for_the_next_one() {
    let manual =
        json!({"updates": {"policy": "Manual", "skipImageCheck": true}, "broker": {"groups": 2}});
    play("multi-master", manual, async |history| {
        history.fake.lose_node_of(&["demo-broker-1-0"]);
        history.upgrade_operator();
        history.fake.edit("rocketclusters", "demo", |cluster| {
            cluster["metadata"]["annotations"][ANNOTATION_UPDATE_TO] = json!("v2");
        });
        history.wait().await?;
        assert_eq!(history.condition("UpdatePending")["reason"], "Updating");
        history.upgrade_operator();
        history.come_to_rest().await?;
        assert_eq!(history.tags(), ["v2".to_owned()].into());
        Ok(())
    });
}

#[test]
fn a_claim_that_was_never_bound_does_not_keep_volumes_from_growing() {
    play("dledger", json!({}), async |history| {
        let claims = "persistentvolumeclaims";
        let mut claim = history.fake.get(claims, "data-demo-broker-0-2").unwrap();
        let unbound = json!({"metadata": {"name": "data-demo-broker-0-3", "uid": "unbound"}, "spec": {"volumeName": null}, "status": null});
        crate::fixtures::merge_patch(&mut claim, &unbound);
        history.fake.insert(claims, claim);
        history.change("broker.storage.size", json!("2Gi")).await?;
        assert_eq!(history.condition("Ready")["status"], "True");
        assert_eq!(history.cluster()["status"]["brokerVolumeSize"], "2Gi");
        Ok(())
    });
}

#[test]
fn a_fenced_broker_can_be_removed() {
    let fenced = json!({"broker": {"groups": 2, "fenced": ["demo-broker-1-0"]}});
    play("multi-master", fenced, async |history| {
        history.change("broker.groups", json!(1)).await?;
        history.wait().await?;
        assert_eq!(history.brokers(), ["demo-broker-0-0"]);
        assert_eq!(history.condition("Stalled")["reason"], "UnknownBroker");
        Ok(())
    });
}

#[test]
fn a_tag_that_is_reverted_while_no_pod_runs_triggers_no_update() {
    let manual = json!({"updates": {"policy": "Manual"}});
    play("multi-master", manual, async |history| {
        history.upgrade_operator();
        history.change("hibernated", json!(true)).await?;
        history.change("image.tag", json!("bad")).await?;
        history.change("image", Value::Null).await?;
        history.come_to_rest().await?;
        assert_eq!(history.tags(), ["v1".to_owned()].into());
        Ok(())
    });
}

#[test]
fn a_slave_that_never_ran_does_not_block_the_restart_that_its_removal_needs() {
    for (path, value) in [
        ("broker.config", json!({"flushDiskType": "SYNC_FLUSH"})),
        ("broker.pod.annotations", json!({"a": "b"})),
    ] {
        play("2m-2s-async", json!({}), async |history| {
            history.limit_pods(0);
            history.change("broker.replicasPerGroup", json!(3)).await?;
            history.edit_spec("broker.replicasPerGroup", Value::Null);
            history.edit_spec(path, value);
            history.come_to_rest().await?;
            assert!(history.fake.state().max_pods.is_some());
            Ok(())
        });
    }
}

#[test]
fn a_group_of_which_a_quota_has_admitted_only_the_master_can_be_removed() {
    for (mode, opens) in [("2m-2s-async", true), ("2m-2s-sync", false)] {
        play(mode, json!({}), async |history| {
            history.limit_pods(1);
            history.change("broker.groups", json!(2)).await?;
            assert_eq!(history.fake.state().is_read_only("demo-broker-1-0"), !opens);
            history.change("broker.groups", json!(1)).await?;
            assert_eq!(history.condition("Ready")["status"], "True");
            Ok(())
        });
    }
}

#[test]
fn a_group_blocked_by_a_quota_since_cluster_creation_is_removed_immediately() {
    let storage = json!({"whenDeleted": "Delete"});
    let patch = json!({"broker": {"groups": 3, "storage": storage}});
    play("multi-master", patch, async |history| {
        history.fake.state().waits_for_first_consumer = true;
        history.recreate_cluster(history.spec())?;
        let refusal = ("demo-broker-2".to_owned(), "no room".to_owned());
        history.fake.state().no_pods.extend([refusal]);
        history.wait().await?;
        history.change("broker.groups", json!(2)).await?;
        assert_eq!(history.condition("Ready")["status"], "True");
        Ok(())
    });
}

#[test]
fn a_manually_created_claim_is_protected_like_any_other() {
    play("single-master", json!({}), async |history| {
        history.unlabel_claim_of("demo-broker-0-0");
        history.step(STEP_TIME).await?;
        let claim = history
            .fake
            .get("persistentvolumeclaims", "data-demo-broker-0-0");
        assert_eq!(
            claim.unwrap()["metadata"]["labels"][operator_core::build::LABEL_CLUSTER],
            "demo"
        );
        history.unlabel_claim_of("demo-broker-0-0");
        history.fake.delete_claim_of("demo-broker-0-0");
        history
            .change("broker.pod.annotations", json!({"a": "b"}))
            .await
    });
}

#[test]
fn an_ignored_slave_does_not_let_a_new_group_open_without_topics() {
    for mode in ["2m-2s-async", "dledger"] {
        play(mode, json!({}), async |history| {
            history.ignore_lost_pod("demo-broker-0-1").await?;
            history
                .fake
                .state()
                .silent
                .insert("demo-broker-0-0".to_owned());
            history.change("broker.groups", json!(2)).await?;
            history.wait().await?;
            history.fake.state().silent.clear();
            Ok(())
        });
    }
}

#[test]
fn a_restore_is_not_repeated_on_retained_volumes() {
    let restore = json!({"bootstrap": {"restore": {"from": "s3://backups/mq"}}});
    play("2m-2s-async", restore, async |history| {
        assert!(history.cluster()["status"]["restoredAt"].is_string());
        let name = operator_core::names::restore_config_map("demo");
        let files =
            |history: &History| history.fake.get("configmaps", &name).unwrap()["data"].take();
        let done = files(history);
        history.recreate_cluster(history.spec())?;
        for _ in 0..STEPS {
            history.step(STEP_TIME).await?;
            assert_eq!(files(history), done);
        }
        assert!(history.cluster()["status"]["restoredAt"].is_null());
        Ok(())
    });
}

#[test]
fn a_change_that_is_reverted_before_its_rollback_triggers_no_update() {
    let manual = json!({"updates": {"policy": "Manual", "skipImageCheck": true}});
    for steps in 1..STEPS {
        play("single-master", manual.clone(), async |history| {
            history.upgrade_operator();
            history.edit_spec("image.tag", json!("crashes"));
            for _ in 0..steps {
                history.step(STEP_TIME).await?;
            }
            history.edit_spec("image", Value::Null);
            history.come_to_rest().await?;
            assert_eq!(history.tags(), ["v1".to_owned()].into(), "{steps}");
            Ok(())
        });
    }
}

#[test]
fn the_last_group_that_takes_sends_stays_open_although_the_other_has_an_ignored_pod() {
    play(
        "2m-2s-sync",
        json!({"broker": {"groups": 2}}),
        async |history| {
            history.ignore_lost_pod("demo-broker-0-1").await?;
            history.change("broker.groups", json!(1)).await
        },
    );
}

#[test]
fn a_surplus_member_with_a_new_service_does_not_keep_failover_on() {
    let patch =
        json!({"nameServer": {"replicas": 3}, "broker": {"failover": {}, "replicasPerGroup": 3}});
    play("2m-2s-sync", patch, async |history| {
        history.delete("services", "demo-broker-0-2");
        history.edit_spec("broker.replicasPerGroup", Value::Null);
        history.change("broker.failover", Value::Null).await
    });
}

#[test]
fn a_master_without_its_slave_takes_no_sends_until_it_restarts_in_another_mode() {
    play(
        "2m-2s-sync",
        json!({"broker": {"groups": 2}}),
        async |history| {
            history.fake.lose_node_of(&["demo-broker-1-1"]);
            history.change("mode", json!("multi-master")).await
        },
    );
}

#[test]
fn secrets_stay_with_the_kept_volume_of_a_removed_group() {
    let broker = json!({"groups": 2, "storage": {"whenDeleted": "Delete"}});
    let patch = json!({"security": {"authentication": {}}, "broker": broker});
    play("multi-master", patch, async |history| {
        history.change("broker.groups", json!(1)).await?;
        let secrets = history.secrets_in_use();
        history.recreate_cluster(history.spec())?;
        history.check_secrets_outlive_volumes(&secrets)
    });
}

#[test]
fn a_change_that_is_reverted_in_hibernation_is_gone_although_an_update_waits() {
    for policy in ["Manual", "Automatic"] {
        for (path, value, mark) in [
            (
                "broker.config",
                json!({"endsTheStart": "1"}),
                "endsTheStart",
            ),
            (
                "broker.pod.annotations",
                json!({"a": "reverted"}),
                "reverted",
            ),
        ] {
            let patch = json!({"updates": {"policy": policy}});
            play("single-master", patch, async |history| {
                history.change("hibernated", json!(true)).await?;
                history.upgrade_operator();
                history.wait().await?;
                history.change(path, value).await?;
                history.change(path, Value::Null).await?;
                let set = history.fake.get("statefulsets", "demo-broker-0").unwrap();
                let file = history.file_of("demo-broker-0-0").unwrap();
                let all = format!("{} {file}", set["spec"]["template"]);
                assert!(!all.contains(mark), "{policy}: {path} stays");
                history.change("hibernated", Value::Null).await?;
                if policy == "Manual" {
                    assert_eq!(history.tags(), ["v1".to_owned()].into());
                }
                Ok(())
            });
        }
    }
}

#[test]
fn a_cluster_that_is_applied_again_gets_no_image_that_has_failed_its_check() {
    play("multi-master", json!({}), async |history| {
        history.change("image.tag", json!("bad")).await?;
        history.recreate_cluster(history.spec())?;
        history.wait().await?;
        assert_eq!(history.tags(), ["v1".to_owned()].into());
        Ok(())
    });
}

#[test]
fn a_pool_does_not_get_ahead_of_the_others_with_an_update() {
    let pools = |memory: &str| {
        json!([{"name": "a", "resources": {"limits": {"memory": memory}}},
            {"name": "b", "firstGroup": 3, "groups": 1}])
    };
    let updates = json!({"policy": "Manual", "skipImageCheck": true});
    let patch = json!({"broker": {"pools": pools("1Gi")}, "updates": updates});
    play("multi-master", patch, async |history| {
        history.upgrade_operator();
        history.change("broker.pools", pools("2Gi")).await?;
        let broker = history.fake.get("pods", "demo-broker-0-0").unwrap();
        let limits = &broker["spec"]["containers"][0]["resources"]["limits"];
        assert_eq!(limits["memory"], "2Gi");
        assert_eq!(history.tags(), ["v1".to_owned()].into());
        Ok(())
    });
}

#[test]
fn the_stages_of_failover_trigger_no_update() {
    let patch = json!({"nameServer": {"replicas": 3}, "updates": {"policy": "Manual"}});
    play("2m-2s-sync", patch, async |history| {
        history.upgrade_operator();
        for failover in [json!({}), Value::Null] {
            history.edit_spec("broker.failover", failover.clone());
            history.come_to_rest().await?;
            let file = history.file_of("demo-broker-0-0").unwrap();
            assert_eq!(file.contains("enableControllerMode"), failover.is_object());
            assert_eq!(history.tags(), ["v1".to_owned()].into());
        }
        Ok(())
    });
}

#[test]
fn a_group_with_empty_volumes_gets_the_topics_that_have_no_object() {
    for mode in ["multi-master", "2m-2s-sync", "dledger"] {
        play(mode, json!({"broker": {"groups": 2}}), async |history| {
            let mut pods = history.brokers();
            pods.retain(|pod| pod.starts_with("demo-broker-1-"));
            for pod in pods {
                history.delete("persistentvolumeclaims", &format!("data-{pod}"));
            }
            Ok(())
        });
    }
}

#[test]
fn a_group_with_an_empty_volume_takes_sends_while_the_other_is_away() {
    let two = json!({"broker": {"groups": 2}});
    play("multi-master", two, async |history| {
        let away = "demo-broker-0-0".to_owned();
        history.fake.state().silent.insert(away);
        history.delete("persistentvolumeclaims", "data-demo-broker-1-0");
        history.wait().await?;
        assert!(history.facts().writable.contains("demo-broker-1"));
        history.fake.state().silent.clear();
        Ok(())
    });
}

#[test]
fn the_kept_volume_of_a_removed_slave_does_not_hide_an_empty_one() {
    let two = json!({"broker": {"groups": 2}});
    play("2m-2s-async", two, async |history| {
        history.edit_spec("mode", json!("multi-master"));
        history.come_to_rest().await?;
        history.delete("persistentvolumeclaims", "data-demo-broker-1-0");
        history.fake.state().empty_group("demo-broker-1");
        Ok(())
    });
}

#[test]
fn a_volume_that_is_saved_gets_no_topics_of_other_groups() {
    let two = json!({"broker": {"groups": 2}});
    play("multi-master", two, async |history| {
        {
            let tables = &mut history.fake.state().stores.tables;
            let topics = &mut tables.get_mut("demo-broker-0").unwrap().topics;
            topics.insert("local".to_owned(), Default::default());
        }
        history.fake.delete_claim_of("demo-broker-1-0");
        history.come_to_rest().await?;
        let tables = &history.fake.state().stores.tables;
        assert!(!tables["demo-broker-1"].topics.contains_key("local"));
        Ok(())
    });
}

#[test]
fn name_servers_with_the_controller_get_no_super_user() {
    let patch = json!({"nameServer": {"replicas": 3}, "broker": {"failover": {}}, "security": {"authentication": {}}});
    play("2m-2s-sync", patch, async |_| Ok(()));
}
