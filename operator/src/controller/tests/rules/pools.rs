//! Hand-written histories that involve broker pools. They are checked against the six rules of
//! `docs/guarantees.md`.

use operator_core::build::ANNOTATION_STORAGE_CLASS;

use super::accidents::play;
use super::*;

/// Returns a pool spec that keeps the broker groups, but moves them to another storage class and to
/// other nodes.
fn moved() -> Value {
    json!([{"name": "ssd", "storage": {"size": "2Gi", "storageClassName": "ssd"}, "pod": {"nodeSelector": {"disk": "ssd"}}}])
}

fn with_failover() -> Value {
    json!({"broker": {"failover": {}}, "nameServer": {"replicas": 3}})
}

impl History {
    /// Formats each broker as `<class> on <disk>`. `<class>` is the storage class of its volume,
    /// and `<disk>` is the node label `disk` that its pod selects.
    fn placements(&self) -> Vec<String> {
        let text = |value: &Value| value.as_str().unwrap_or("any").to_owned();
        Vec::from_iter(self.brokers().iter().filter_map(|name| {
            let claim = self
                .fake
                .get("persistentvolumeclaims", &format!("data-{name}"))?;
            let disk = text(&self.fake.get("pods", name)?["spec"]["nodeSelector"]["disk"]);
            Some(format!(
                "{} on {disk}",
                text(&claim["spec"]["storageClassName"])
            ))
        }))
    }

    /// Waits until the brokers have moved to their new nodes and storage class. Meanwhile, checks
    /// that no broker runs on a new node with its old volume, because a local volume cannot follow
    /// its pod to another node.
    async fn finish_move(&mut self) -> Checked {
        const MAX_STEPS: usize = 100;
        for _ in 0..MAX_STEPS {
            self.step(STEP_TIME).await?;
            let now = self.placements();
            assert!(
                now.iter().all(|own| own != "any on ssd"),
                "{}",
                self.log.join("\n")
            );
            if self.condition("Ready")["status"] == "True" {
                assert!(now.iter().all(|own| own == "ssd on ssd"), "{now:?}");
                return Ok(());
            }
        }
        SafetyRule::Convergence.broken("the move does not end")
    }
}

#[test]
fn a_group_moves_to_another_storage_class_whenever_the_operator_dies() {
    for (mode, patch) in [("dledger", json!({})), ("2m-2s-sync", with_failover())] {
        for (call, when) in (1..12).flat_map(|n| [(n, CrashPoint::Before), (n, CrashPoint::After)])
        {
            play(mode, patch.clone(), async |history| {
                history.add_backlog();
                history.edit_spec("broker.pools", moved());
                history.fake.crash_after(call, when);
                history.finish_move().await?;
                assert!(
                    history
                        .fake
                        .state()
                        .stores
                        .unread
                        .contains_key("demo-broker-0")
                );
                Ok(())
            });
        }
    }
}

#[test]
fn a_group_keeps_its_pool_until_it_elects_its_master() {
    play("multi-master", json!({}), async |history| {
        history.change("broker.pools", moved()).await?;
        assert_eq!(
            history.condition("Stalled")["reason"],
            "StorageClassChangeRefused"
        );
        assert_eq!(history.placements(), ["any on any"]);
        assert_eq!(history.cluster()["status"]["groups"], 1);
        assert!(history.apply_remedy().await);
        history.finish_move().await
    });
    play("dledger", json!({}), async |history| {
        history.change("hibernated", json!(true)).await?;
        history.change("broker.pools", moved()).await?;
        history.edit_spec("hibernated", Value::Null);
        history.finish_move().await
    });
}

#[test]
fn the_status_names_the_fence_if_only_fenced_brokers_could_replace_a_master() {
    let slaves = ["demo-broker-0-1", "demo-broker-0-2"];
    for (mode, patch, fenced) in [
        ("dledger", json!({}), &slaves[..]),
        ("2m-2s-async", with_failover(), &slaves[..1]),
    ] {
        play(mode, patch, async |history| {
            history.change("broker.fenced", json!(fenced)).await?;
            history.change("broker.pools", moved()).await?;
            history.come_to_rest().await?;
            assert_eq!(history.spec()["broker"]["fenced"], Value::Null);
            history.finish_move().await
        });
    }
}

#[test]
fn a_group_does_not_move_to_smaller_volumes_or_delete_a_claim_of_somebody_else() {
    let larger = json!({"broker": {"storage": {"size": "3Gi"}}});
    play("dledger", larger, async |history| {
        history.change("broker.pools", moved()).await?;
        assert_eq!(history.condition("Stalled")["reason"], "VolumeCannotShrink");
        assert_eq!(history.placements(), ["any on any"; 3]);
        assert!(history.apply_remedy().await);
        history.finish_move().await
    });

    play("dledger", json!({}), async |history| {
        let set_class = |history: &History, class: Value| {
            history
                .fake
                .edit("persistentvolumeclaims", "data-demo-broker-0-1", |claim| {
                    let patch =
                        json!({"metadata": {"annotations": {ANNOTATION_STORAGE_CLASS: class}}});
                    crate::fixtures::merge_patch(claim, &patch);
                });
        };
        set_class(history, Value::Null);
        history.change("broker.pools", moved()).await?;
        let message = history.condition("Stalled")["message"].to_string();
        assert!(
            message.contains("annotate pvc data-demo-broker-0-1"),
            "{message}"
        );
        assert_eq!(history.placements(), ["any on any"; 3]);
        set_class(history, json!("other"));
        history.finish_move().await
    });
}

#[test]
fn a_group_finishes_its_move_before_it_hibernates_or_gets_fixed_roles() {
    let mut two_groups = with_failover();
    two_groups["broker"]["groups"] = json!(2);
    for (path, value) in [
        ("hibernated", json!(true)),
        ("broker.failover", Value::Null),
    ] {
        play("2m-2s-async", two_groups.clone(), async |history| {
            history.edit_spec("broker.pools", moved());
            history.step(STEP_TIME).await?;
            history.edit_spec(path, value);
            history.wait().await?;
            history.wait().await?;
            history.change("hibernated", Value::Null).await?;
            let now = history.placements();
            assert_eq!(now[..2], ["ssd on ssd"; 2], "{path}");
            assert!(!now.contains(&"any on ssd".to_owned()), "{now:?}");
            history.edit_spec("broker.failover", json!({}));
            history.finish_move().await
        });
    }
}

#[test]
fn a_move_is_not_rolled_back_while_its_pod_cannot_start() {
    play("dledger", json!({}), async |history| {
        history.fake.state().max_pods = Some(3);
        history.edit_spec("broker.pools", moved());
        history.wait().await?;
        for _ in 0..5 {
            history.step(IDLE_STEP_TIME).await?;
        }
        assert_eq!(history.condition("Stalled")["reason"], "RollbackRefused");
        history.fake.state().max_pods = None;
        history.finish_move().await
    });
}

#[test]
fn a_move_that_gets_another_class_ends_with_that_one() {
    let mistake = json!([{"name": "ssd", "storage": {"storageClassName": "sdd"}}]);
    for steps in 1..8 {
        play("dledger", json!({}), async |history| {
            history.edit_spec("broker.pools", mistake.clone());
            for _ in 0..steps {
                history.step(STEP_TIME).await?;
            }
            history.edit_spec("broker.pools", moved());
            history.finish_move().await
        });
    }
}

#[test]
fn a_move_that_is_reverted_ends_with_the_old_class() {
    for steps in 1..12 {
        play("dledger", json!({}), async |history| {
            history.edit_spec("broker.pools", moved());
            for _ in 0..steps {
                history.step(STEP_TIME).await?;
            }
            history.edit_spec("broker.pools", Value::Null);
            history.edit_spec("broker.storage.size", json!("2Gi"));
            history.come_to_rest().await?;
            assert_eq!(history.placements(), ["any on any"; 3]);
            Ok(())
        });
    }
}

#[test]
fn a_pool_that_is_removed_keeps_its_settings_until_it_is_drained() {
    let new = json!({"name": "new", "firstGroup": 3});
    let patch = json!({"broker": {"groups": 2, "pools": moved()}});
    play("multi-master", patch, async |history| {
        history.add_backlog();
        let old = history.fake.get("pods", "demo-broker-0-0");
        history.change("broker.pools", json!([new])).await?;
        history.delete("statefulsets", "demo-broker-1");
        history.wait().await?;
        assert_eq!(
            history.placements(),
            ["ssd on ssd", "ssd on ssd", "any on any", "any on any"]
        );
        assert_eq!(history.fake.get("pods", "demo-broker-0-0"), old);
        history.come_to_rest().await?;
        assert_eq!(history.brokers(), ["demo-broker-3-0", "demo-broker-4-0"]);
        let status = history.cluster()["status"].take();
        assert_eq!(
            (&status["groups"], &status["brokerGroups"][0]["pool"]),
            (&json!(2), &json!("new"))
        );
        Ok(())
    });
}

#[test]
fn a_change_of_one_pool_restarts_only_its_pods_although_an_update_waits() {
    let pools = |memory: &str| json!([{"name": "a"}, {"name": "b", "firstGroup": 3, "groups": 1, "resources": {"limits": {"memory": memory}}}]);
    let patch = json!({"broker": {"pools": pools("1Gi")}, "updates": {"policy": "Manual"}});
    play("multi-master", patch, async |history| {
        history.upgrade_operator();
        history.come_to_rest().await?;
        let other = history.fake.get("pods", "demo-broker-0-0");
        history.edit_spec("broker.pools", pools("2Gi"));
        history.come_to_rest().await?;
        let changed = history.fake.get("pods", "demo-broker-3-0").unwrap();
        assert_eq!(
            changed["spec"]["containers"][0]["resources"]["limits"]["memory"],
            "2Gi"
        );
        assert_eq!(history.fake.get("pods", "demo-broker-0-0"), other);
        Ok(())
    });
}

#[test]
fn a_cluster_that_is_applied_again_without_its_pools_invents_no_groups() {
    let pools = json!([{"name": "a"}, {"name": "b", "firstGroup": 5, "groups": 1}]);
    let patch = json!({"broker": {"groups": 2, "pools": pools}});
    play("multi-master", patch, async |history| {
        let selector = history.cluster()["status"]["selector"].to_string();
        assert!(
            selector.ends_with("pod-index=0,rocketcluster.io/group in (0,1)\""),
            "{selector}"
        );
        let mut spec = history.spec();
        spec["broker"] = json!({"storage": {"size": "1Gi"}});
        history.recreate_cluster(spec)?;
        history.come_to_rest().await?;
        assert_eq!(history.brokers(), ["demo-broker-0-0", "demo-broker-1-0"]);
        Ok(())
    });
}

#[test]
fn a_pool_serves_a_listener_until_the_next_one_has_addresses() {
    let listener =
        json!({"name": "external", "type": "NodePort", "firstPort": 30000, "host": "mq"});
    play(
        "multi-master",
        json!({"listeners": [listener]}),
        async |history| {
            history.fake.state().taken_ports.extend(30_010..30_100);
            history
                .change("broker.pools", json!([{"name": "new", "firstGroup": 3}]))
                .await?;
            history.wait().await?;
            assert!(history.facts().writable.contains("demo-broker-0"));
            history.come_to_rest().await?;
            assert_eq!(history.brokers(), ["demo-broker-3-0"]);
            Ok(())
        },
    );
}

#[test]
fn a_pool_that_is_being_drained_keeps_its_placement_when_the_cluster_is_applied_again() {
    let old = json!([{"name": "old", "storage": {"storageClassName": "local"}, "pod": {"nodeSelector": {"disk": "local"}}}]);
    play(
        "multi-master",
        json!({"broker": {"pools": old}}),
        async |history| {
            history.add_backlog();
            let new =
                json!([{"name": "new", "firstGroup": 3, "pod": {"nodeSelector": {"disk": "ssd"}}}]);
            history.change("broker.pools", new).await?;
            history.recreate_cluster(history.spec())?;
            history.wait().await?;
            let set = history.fake.get("statefulsets", "demo-broker-0").unwrap();
            let selector = &set["spec"]["template"]["spec"]["nodeSelector"];
            assert_eq!(selector["disk"], "local");
            Ok(())
        },
    );
}
