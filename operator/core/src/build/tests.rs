use k8s_openapi::Resource;
use k8s_openapi::api::core::v1::{Container, PodSpec};
use serde_json::{Value, json};

use super::*;
use crate::fixtures::cluster;

fn built(spec: Value) -> DesiredKubeObjects {
    build(&cluster(spec))
}

fn metas(objects: &DesiredKubeObjects) -> Vec<(&'static str, &ObjectMeta)> {
    fn of<K: Resource>(
        list: &[K],
        meta: fn(&K) -> &ObjectMeta,
    ) -> Vec<(&'static str, &ObjectMeta)> {
        list.iter().map(|o| (K::KIND, meta(o))).collect()
    }
    [
        of(&objects.service_accounts, |o| &o.metadata),
        of(&objects.config_maps, |o| &o.metadata),
        of(&objects.services, |o| &o.metadata),
        of(&objects.pod_disruption_budgets, |o| &o.metadata),
        of(&objects.network_policies, |o| &o.metadata),
        of(&objects.stateful_sets, |o| &o.metadata),
        of(&objects.deployments, |o| &o.metadata),
        of(&objects.ingresses, |o| &o.metadata),
    ]
    .concat()
}

fn names_of(objects: &DesiredKubeObjects) -> Vec<String> {
    let named =
        |(kind, meta): (&str, &ObjectMeta)| format!("{kind} {}", meta.name.clone().unwrap());
    metas(objects).into_iter().map(named).collect()
}

#[test]
fn the_objects_of_a_multi_master_cluster() {
    let objects = built(json!({"mode": "multi-master"}));
    assert_eq!(
        names_of(&objects),
        [
            "ServiceAccount demo-rocketmq",
            "ConfigMap demo-namesrv",
            "ConfigMap demo-broker-0",
            "ConfigMap demo-broker-1",
            "Service demo-namesrv",
            "Service demo-namesrv-nodes",
            "Service demo-grpc",
            "Service demo-broker-0",
            "Service demo-broker-0-0",
            "Service demo-broker-1",
            "Service demo-broker-1-0",
            "PodDisruptionBudget demo-namesrv",
            "PodDisruptionBudget demo-broker-0",
            "StatefulSet demo-namesrv",
            "StatefulSet demo-broker-0",
            "StatefulSet demo-broker-1",
        ]
    );
}

#[test]
fn config_files_are_generated_from_the_spec() {
    let objects = built(json!({
        "mode": "multi-master",
        "clusterName": "shop-1",
        "nameServer": {"config": {"orderMessageEnable": true}},
        "broker": {"namePrefix": "b", "config": {"fileReservedTime": 48, "flushDiskType": "SYNC_FLUSH", "shutdownDrainMs": 500}},
    }));
    assert_eq!(
        objects.config_of("demo-broker-1-0").unwrap(),
        "brokerClusterName=shop-1\n\
         brokerName=b-1\n\
         brokerId=0\n\
         brokerRole=ASYNC_MASTER\n\
         namesrvAddr=demo-namesrv-nodes.shop.svc:9876\n\
         advertisedHost=demo-broker-1-0.shop.svc\n\
         listenPort=10911\n\
         httpPort=10913\n\
         grpcServerPort=8081\n\
         storePathRootDir=/data/store\n\
         shutdownDrainMs=500\n\
         haListenPort=10912\n\
         flushDiskType=SYNC_FLUSH\n\
         # dynamic\n\
         fileReservedTime=48\n"
    );
    assert_eq!(
        objects.config_of("demo-namesrv-1").unwrap(),
        "listenPort=9876\n\
         httpPort=9877\n\
         kvConfigPath=/data/namesrv/kvConfig.json\n\
         deleteTopicWithBrokerRegistration=true\n\
         orderMessageEnable=true\n"
    );
    assert_eq!(objects.config_of("demo-namesrv-2"), None);
}

#[test]
fn config_files_of_a_master_and_its_slave() {
    let of = |mode: &str| built(json!({"mode": mode, "broker": {"config": {"traceOn": false}}}));
    let objects = of("2m-2s-async");
    let sync = of("2m-2s-sync");
    let master = "brokerClusterName=demo\n\
         brokerName=broker-1\n\
         brokerId=0\n\
         brokerRole=ASYNC_MASTER\n\
         namesrvAddr=demo-namesrv-nodes.shop.svc:9876\n\
         advertisedHost=demo-broker-1-0.shop.svc\n\
         listenPort=10911\n\
         httpPort=10913\n\
         grpcServerPort=8081\n\
         storePathRootDir=/data/store\n\
         shutdownDrainMs=2000\n\
         haListenPort=10912\n\
         # dynamic\n\
         slaveReadEnable=true\n\
         traceOn=false\n";
    assert_eq!(objects.config_of("demo-broker-1-0").unwrap(), master);

    let slave = "brokerClusterName=demo\n\
         brokerName=broker-1\n\
         brokerId=1\n\
         brokerRole=SLAVE\n\
         namesrvAddr=demo-namesrv-nodes.shop.svc:9876\n\
         advertisedHost=demo-broker-1-1.shop.svc\n\
         listenPort=10911\n\
         httpPort=10913\n\
         grpcServerPort=8081\n\
         storePathRootDir=/data/store\n\
         shutdownDrainMs=2000\n\
         haListenPort=10912\n\
         haMasterAddress=demo-broker-1-0.demo-broker-1.shop.svc:10912\n\
         # dynamic\n\
         slaveReadEnable=true\n\
         traceOn=false\n";
    assert_eq!(objects.config_of("demo-broker-1-1").unwrap(), slave);

    // Compare the config files of the asynchronous and the synchronous mode. Keys that need a
    // restart may differ only in the master's file.
    let with_size = |file: &str| file.replace("traceOn", "totalReplicas=2\ntraceOn");
    assert_eq!(
        sync.config_of("demo-broker-1-0").unwrap(),
        with_size(master).replace("ASYNC_MASTER", "SYNC_MASTER")
    );
    assert_eq!(sync.config_of("demo-broker-1-1").unwrap(), with_size(slave));

    let specs = |objects: &DesiredKubeObjects| -> Vec<_> {
        objects
            .stateful_sets
            .iter()
            .map(|set| set.spec.clone())
            .collect()
    };
    assert_eq!(specs(&objects), specs(&sync));
}

#[test]
fn config_file_of_a_member_with_and_without_elections() {
    let objects =
        built(json!({"mode": "dledger", "broker": {"config": {"preferredLeaderId": "n1"}}}));
    assert_eq!(
        objects.config_of("demo-broker-0-2").unwrap(),
        "brokerClusterName=demo\n\
         brokerName=broker-0\n\
         enableDLegerCommitLog=true\n\
         dLegerGroup=broker-0\n\
         dLegerSelfId=n2\n\
         namesrvAddr=demo-namesrv-nodes.shop.svc:9876\n\
         advertisedHost=demo-broker-0-2.shop.svc\n\
         listenPort=10911\n\
         httpPort=10913\n\
         grpcServerPort=8081\n\
         storePathRootDir=/data/store\n\
         shutdownDrainMs=2000\n\
         preferredLeaderId=n1\n\
         # dynamic\n\
         slaveReadEnable=true\n\
         dLegerPeers=n0-demo-broker-0-0.demo-broker-0.shop.svc:40911;n1-demo-broker-0-1.demo-broker-0.shop.svc:40911;n2-demo-broker-0-2.demo-broker-0.shop.svc:40911\n"
    );
}

#[test]
fn the_objects_of_replicated_groups() {
    for (mode, expected) in [
        (
            "2m-2s-sync",
            &[
                "Service demo-broker-1",
                "Service demo-broker-1-0",
                "Service demo-broker-1-1",
            ][..],
        ),
        (
            "dledger",
            &[
                "Service demo-broker-0",
                "Service demo-broker-0-0",
                "Service demo-broker-0-1",
                "Service demo-broker-0-2",
            ],
        ),
    ] {
        let objects = built(json!({"mode": mode}));
        let names = names_of(&objects);
        let services: Vec<&String> = names
            .iter()
            .filter(|name| expected.contains(&name.as_str()))
            .collect();
        assert_eq!(services, expected);

        let (name, port) = if mode == "dledger" {
            ("raft", 40911)
        } else {
            ("ha", 10912)
        };
        let group = objects.services.iter().find(|service| {
            service
                .metadata
                .name
                .as_deref()
                .is_some_and(|n| n.ends_with("broker-0"))
        });
        let spec = group.unwrap().spec.clone().unwrap();
        assert_eq!(spec.publish_not_ready_addresses, Some(true));

        let port_of = |ports: &[ServicePort]| {
            ports
                .iter()
                .find(|p| p.name.as_deref() == Some(name))
                .map(|p| p.port)
        };
        assert_eq!(port_of(&spec.ports.unwrap()), Some(port));

        let set = objects.stateful_sets.last().unwrap().spec.clone().unwrap();
        assert_eq!(set.replicas, Some(if mode == "dledger" { 3 } else { 2 }));
        let pod = set.template.spec.unwrap();
        let ports = pod.containers[0].ports.clone().unwrap();
        assert!(
            ports
                .iter()
                .any(|p| p.name.as_deref() == Some(name) && p.container_port == port)
        );

        let apart = pod.affinity.unwrap().pod_anti_affinity.unwrap();
        let terms = apart
            .preferred_during_scheduling_ignored_during_execution
            .unwrap();
        let labels = terms[0].pod_affinity_term.label_selector.clone().unwrap();
        assert!(labels.match_labels.unwrap().contains_key(LABEL_GROUP));
    }
}

/// A mode change must not change the pod template, because that would restart all pods. Only the
/// master's config file may differ between the modes.
#[test]
fn modes_that_change_into_each_other_share_their_pod_template() {
    let template = |spec: serde_json::Value| {
        let objects = built(spec);
        let set = objects.stateful_sets[1].clone();
        assert_eq!(set.metadata.name.as_deref(), Some("demo-broker-0"));
        set.spec.unwrap().template
    };
    let single = template(json!({"mode": "single-master"}));
    for mode in ["multi-master", "2m-2s-async", "2m-2s-sync"] {
        assert_eq!(template(json!({"mode": mode})), single, "{mode}");
    }
    let file = |mode: &str| {
        let objects = built(json!({"mode": mode}));
        config_hash(objects.config_of("demo-broker-0-0").unwrap().as_bytes())
    };
    assert_eq!(file("single-master"), file("2m-2s-async"));
    assert_eq!(file("multi-master"), file("2m-2s-async"));
    assert_ne!(file("2m-2s-async"), file("2m-2s-sync"));
}

#[test]
fn adding_members_restarts_no_pod() {
    let three = built(json!({"mode": "dledger"}));
    let five = built(json!({"mode": "dledger", "broker": {"replicasPerGroup": 5}}));
    let hash = |objects: &DesiredKubeObjects| {
        config_hash(objects.config_of("demo-broker-0-1").unwrap().as_bytes())
    };
    assert_eq!(hash(&three), hash(&five));
    assert_eq!(
        three.stateful_sets[1].spec.as_ref().unwrap().template,
        five.stateful_sets[1].spec.as_ref().unwrap().template
    );
}

#[test]
fn immutable_stateful_set_fields_are_pinned() {
    for set in built(json!({"mode": "multi-master"})).stateful_sets {
        let spec = set.spec.unwrap();
        assert_eq!(spec.pod_management_policy.as_deref(), Some("Parallel"));
        assert_eq!(
            spec.update_strategy.unwrap().type_.as_deref(),
            Some("OnDelete")
        );

        let name = set.metadata.name.unwrap();
        let (service, labels) = match name.as_str() {
            "demo-namesrv" => (
                "demo-namesrv-nodes",
                json!({"rocketcluster.io/cluster": "demo", "rocketcluster.io/component": "namesrv"}),
            ),
            group => (
                group,
                json!({"rocketcluster.io/cluster": "demo", "rocketcluster.io/component": "broker", "rocketcluster.io/group": group.trim_start_matches("demo-broker-")}),
            ),
        };
        assert_eq!(spec.service_name.as_deref(), Some(service));
        assert_eq!(json!(spec.selector.match_labels.unwrap()), labels);
        assert_eq!(
            spec.volume_claim_templates.unwrap()[0]
                .metadata
                .name
                .as_deref(),
            Some("data")
        );
    }
}

#[test]
fn pods_pass_the_restricted_pod_security_standard() {
    let objects = built(json!({"mode": "single-master", "console": {}}));
    let servers = objects
        .stateful_sets
        .into_iter()
        .map(|set| set.spec.unwrap().template);
    let console = objects
        .deployments
        .into_iter()
        .map(|deployment| deployment.spec.unwrap().template);

    for template in servers.chain(console) {
        let pod = template.spec.unwrap();
        let security = pod.security_context.unwrap();
        assert_eq!(security.run_as_non_root, Some(true));
        assert_ne!(security.run_as_user, Some(0));
        assert_eq!(security.seccomp_profile.unwrap().type_, "RuntimeDefault");
        assert_eq!(
            (
                pod.automount_service_account_token,
                pod.enable_service_links
            ),
            (Some(false), Some(false))
        );

        for container in pod.containers {
            let security = container.security_context.unwrap();
            assert_eq!(security.allow_privilege_escalation, Some(false));
            assert_eq!(security.read_only_root_filesystem, Some(true));
            assert_eq!(security.capabilities.unwrap().drop.unwrap(), ["ALL"]);
            assert!(container.readiness_probe.is_some() && container.liveness_probe.is_some());
            if container.name != "console" {
                let file = ["-c", "/etc/rocketmq/$(POD_NAME).conf"];
                assert_eq!(container.args.unwrap(), file);
                assert!(container.startup_probe.is_some());
            }
        }
    }
}

#[test]
fn the_grace_period_follows_the_drain() {
    let grace = |config: serde_json::Value| {
        let objects = built(json!({"mode": "single-master", "broker": {"config": config}}));
        let set = objects.stateful_sets.last().unwrap().clone();
        set.spec
            .unwrap()
            .template
            .spec
            .unwrap()
            .termination_grace_period_seconds
            .unwrap()
    };
    assert_eq!(grace(json!({})), 62);
    assert_eq!(grace(json!({"shutdownDrainMs": 30_001})), 91);
    assert_eq!(grace(json!({"shutdownGracePeriodMs": 300_000})), 312);
}

#[test]
fn pods_keep_their_selector_labels_and_can_be_adjusted() {
    let objects = built(json!({
        "mode": "single-master",
        "broker": {"pod": {
            "labels": {"team": "shop"},
            "affinity": {},
            "serviceAccountName": "mine",
            "env": [{"name": "RUST_LOG", "value": "debug"}],
            "volumes": [{"name": "certs", "secret": {"secretName": "x"}}],
            "volumeMounts": [{"name": "certs", "mountPath": "/certs"}],
        }},
    }));
    let template = objects.stateful_sets[1].spec.clone().unwrap().template;
    let labels = template.metadata.unwrap().labels.unwrap();
    assert_eq!(
        (labels["team"].as_str(), labels[LABEL_GROUP].as_str()),
        ("shop", "0")
    );

    let pod = template.spec.unwrap();
    assert_eq!(pod.affinity, Some(Default::default()));
    assert_eq!(pod.service_account_name.as_deref(), Some("mine"));
    assert_eq!(pod.containers[0].env.as_ref().unwrap()[1].name, "RUST_LOG");
    assert_eq!(pod.containers[0].volume_mounts.as_ref().unwrap().len(), 3);
    assert_eq!(pod.volumes.unwrap().len(), 2);
}

#[test]
fn pod_anti_affinity_is_preferred_or_required() {
    let apart = |pod: Value| {
        let objects =
            built(json!({"mode": "dledger", "broker": {"pod": pod}, "nameServer": {"pod": pod}}));
        let terms = |set: &StatefulSet| {
            let pod = set.spec.clone().unwrap().template.spec.unwrap();
            let apart = pod.affinity.unwrap().pod_anti_affinity.unwrap();
            let required = apart.required_during_scheduling_ignored_during_execution;
            let preferred = apart.preferred_during_scheduling_ignored_during_execution;
            let group_of = |term: &k8s_openapi::api::core::v1::PodAffinityTerm| {
                assert_eq!(term.topology_key, "kubernetes.io/hostname");
                let labels = term.label_selector.clone().unwrap().match_labels.unwrap();
                labels.contains_key(LABEL_GROUP)
            };
            let preferred = preferred.unwrap_or_default();
            (
                required
                    .unwrap_or_default()
                    .iter()
                    .map(group_of)
                    .collect::<Vec<bool>>(),
                preferred
                    .iter()
                    .map(|p| (p.weight, group_of(&p.pod_affinity_term)))
                    .collect::<Vec<_>>(),
            )
        };
        (
            terms(&objects.stateful_sets[0]),
            terms(&objects.stateful_sets[1]),
        )
    };

    let default = (
        (vec![], vec![(50, false)]),
        (vec![], vec![(100, true), (50, false)]),
    );
    assert_eq!(apart(json!({})), default);
    assert_eq!(apart(json!({"antiAffinity": "Preferred"})), default);
    assert_eq!(
        apart(json!({"antiAffinity": "Required"})),
        ((vec![false], vec![]), (vec![true], vec![(50, false)]))
    );
}

#[test]
fn every_object_has_its_owner_and_its_labels() {
    let objects = built(json!({"mode": "multi-master", "console": {"ingress": {}}}));
    for (_, meta) in metas(&objects) {
        let labels = meta.labels.as_ref().unwrap();
        assert_eq!(labels[LABEL_CLUSTER], "demo");
        assert_eq!(labels[LABEL_MANAGED_BY], MANAGED_BY);
        assert_eq!(meta.owner_references.as_ref().unwrap()[0].uid, "u-1");
        assert_eq!(meta.namespace.as_deref(), Some("shop"));
        assert!(meta.name.as_ref().unwrap().len() <= 63);
    }
}

#[test]
fn scaling_name_servers_touches_no_broker_and_no_other_name_server() {
    let two = built(json!({"mode": "multi-master"}));
    let three = built(json!({"mode": "multi-master", "nameServer": {"replicas": 3}}));
    assert_eq!(two.stateful_sets[1..], three.stateful_sets[1..]);
    assert_eq!(two.config_maps[1..], three.config_maps[1..]);
    assert_eq!(
        two.stateful_sets[0].spec.as_ref().unwrap().template,
        three.stateful_sets[0].spec.as_ref().unwrap().template
    );
    assert_eq!(
        two.config_of("demo-namesrv-0"),
        three.config_of("demo-namesrv-0")
    );
}

#[test]
fn property_files_escape_special_characters() {
    let pairs = [
        ("a b".to_owned(), " x y ".to_owned()),
        ("k=:".to_owned(), "a=b:c#d\\e\n".to_owned()),
        ("#k".to_owned(), "ü😀".to_owned()),
    ];
    assert_eq!(
        write_properties(&pairs),
        "a\\u0020b=\\u0020x y\\u0020\nk\\=\\:=a=b:c#d\\\\e\\n\n\\#k=\\u00fc\\ud83d\\ude00\n"
    );
}

#[test]
fn the_config_hash_matches_that_of_the_servers() {
    // `config::properties` has a test with the same two assertions, so the operator and the servers
    // compute the same hash.
    assert_eq!(config_hash(b""), "cbf29ce484222325");
    assert_eq!(config_hash(b"foobar"), "85944171f73967e8");
    assert_eq!(
        config_hash(b"foobar\n# dynamic\nx=1\n"),
        config_hash(b"foobar\n")
    );
}

#[test]
fn user_additions_are_applied_to_pods_and_objects() {
    let objects = built(
        json!({"mode": "multi-master", "labels": {"team": "shop"}, "broker": {"pod": {
        "userId": 7, "sidecars": [{"name": "logs", "image": "x", "volumeMounts": [{"name": "data", "mountPath": "/store"}]}]}}}),
    );
    for (kind, meta) in metas(&objects) {
        assert_eq!(meta.labels.as_ref().unwrap()["team"], "shop", "{kind}");
    }

    let template = |set: usize| {
        let spec = objects.stateful_sets[set].spec.as_ref().unwrap();
        serde_json::to_value(&spec.template).unwrap()
    };
    let name_server = template(0);
    let broker = template(1);
    assert_eq!(broker["metadata"]["labels"]["team"], "shop");
    assert_eq!(name_server["spec"]["securityContext"]["runAsUser"], 10_001);
    assert_eq!(broker["spec"]["securityContext"]["fsGroup"], 7);

    // Our container is the first one, so that `kubectl logs` shows it.
    let containers = broker["spec"]["containers"].as_array().unwrap();
    let names: Vec<&Value> = containers.iter().map(|c| &c["name"]).collect();
    assert_eq!(names, ["broker", "logs"]);
}

#[test]
fn a_sidecar_of_each_broker_makes_the_backups() {
    let backup = json!({"to": "s3://backups/shop", "keep": "7d", "secretRef": {"name": "s3"}});
    let objects = built(json!({"mode": "2m-2s-sync", "broker": {"backup": backup}}));
    let containers = |set: usize| {
        let spec = objects.stateful_sets[set].spec.as_ref().unwrap();
        let pod = spec.template.spec.as_ref().unwrap();
        pod.containers.clone()
    };
    assert_eq!(containers(0).len(), 1, "name servers have none");

    let backup = serde_json::to_value(&containers(1)[1]).unwrap();
    assert_eq!(
        backup["args"],
        json!([
            "backup",
            "create",
            "--store=/data/store",
            "--to=s3://backups/shop/shop/$(POD_NAME)",
            "--every=30s",
            "--listen=0.0.0.0:10914",
            "--last",
            "--keep=7d"
        ])
    );
    assert_eq!(
        backup["envFrom"],
        json!([{"secretRef": {"name": "s3", "optional": true}}])
    );

    let mount = json!([
        {"name": "data", "mountPath": "/data", "readOnly": true},
        {"name": "rocketmq-backup-s3", "mountPath": "/etc/s3", "readOnly": true}
    ]);
    assert_eq!(backup["volumeMounts"], mount);
}

#[test]
fn every_mount_of_the_backup_containers_has_its_volume() {
    for (drill, kind) in [
        (json!({}), "emptyDir"),
        (json!({"volumeSize": "1Gi"}), "ephemeral"),
    ] {
        let backup = json!({"to": "s3://b", "secretRef": {"name": "s3"}, "restoreWhenEmpty": true, "drill": drill});
        let objects = built(json!({"mode": "2m-2s-sync", "broker": {"backup": backup}}));
        let pod = objects.stateful_sets[1]
            .spec
            .clone()
            .unwrap()
            .template
            .spec
            .unwrap();
        let volumes = pod.volumes.unwrap();
        let containers = pod
            .containers
            .into_iter()
            .chain(pod.init_containers.unwrap());
        for mount in containers.flat_map(|container| container.volume_mounts.unwrap()) {
            let exists = volumes.iter().any(|volume| volume.name == mount.name);
            assert!(exists || mount.name == CLAIM, "{}", mount.name);
        }

        let scratch = volumes
            .iter()
            .find(|volume| volume.name == names::DRILL_VOLUME);
        assert!(json!(scratch)[kind].is_object(), "{scratch:?}");
        let told = objects.config_maps.last().unwrap();
        assert_eq!(json!(told.data), json!({"groups": "0,1", "members": "2,2"}));
    }
}

#[test]
fn brokers_of_a_new_cluster_are_bootstrapped_from_a_backup() {
    let restore = json!({"from": "s3://backups/shop", "cluster": "old", "at": "2026-01-31T12:00:00Z", "secretRef": {"name": "s3"}});
    let of = |mode: &str| {
        built(json!({"mode": mode, "bootstrap": {"restore": restore}, "broker": {"groups": 3}}))
    };
    let objects = of("2m-2s-sync");
    let init = |objects: &DesiredKubeObjects, set: usize| {
        let spec = objects.stateful_sets[set].spec.as_ref().unwrap();
        let pod = spec.template.spec.as_ref().unwrap();
        serde_json::to_value(&pod.init_containers).unwrap()
    };
    let none = init(&objects, 0);
    assert_eq!(none, Value::Null, "name servers have no backup");

    let container = &init(&objects, 1)[0];
    assert_eq!(
        container["args"],
        json!([
            "backup",
            "restore-pod",
            "--from=s3://backups/shop/shop",
            "--cluster=old",
            "--pod=$(POD_NAME)",
            "--to=/data/store",
            "--unless=/etc/restored/done",
            "--at=2026-01-31T12:00:00Z"
        ])
    );

    let members = &init(&of("dledger"), 1)[0]["args"];
    let members = members.as_array().unwrap();
    assert!(
        members.contains(&json!("--dledger")),
        "each member is restored"
    );

    let told = objects.config_maps.last().unwrap();
    assert_eq!(
        told.data,
        Some([("groups".to_owned(), "0,1,2".to_owned())].into())
    );

    let mounts = json!([
        {"name": "data", "mountPath": "/data"},
        {"name": "rocketmq-restore-s3", "mountPath": "/etc/s3", "readOnly": true},
        {"name": "restore", "mountPath": "/etc/restored", "readOnly": true}
    ]);
    assert_eq!(container["volumeMounts"], mounts);
}

#[test]
fn a_network_policy_admits_clients_members_the_operator_and_metrics() {
    let policy = |clients: Value| {
        let policy = json!({"clients": clients});
        let objects = built(json!({"mode": "dledger", "networkPolicy": policy}));
        serde_json::to_value(&objects.network_policies[0].spec).unwrap()
    };
    assert!(
        built(json!({"mode": "dledger"}))
            .network_policies
            .is_empty()
    );

    let open = policy(json!([]));
    assert_eq!(
        open["podSelector"]["matchLabels"],
        json!({"rocketcluster.io/cluster": "demo"})
    );

    // The cluster's own pods may reach each other on all ports. Everybody else may reach only the
    // client ports and the metrics ports.
    let ports = |rule: usize| -> Vec<i64> {
        let ports = open["ingress"][rule]["ports"].as_array();
        ports
            .into_iter()
            .flatten()
            .map(|p| p["port"].as_i64().unwrap())
            .collect()
    };
    assert_eq!(
        (ports(0), ports(1), ports(2)),
        (vec![], vec![9876, 10911, 10909, 8081], vec![9877, 10913])
    );
    assert!(open["ingress"][0]["from"][0]["podSelector"].is_object());
    assert!(open["ingress"][1]["from"].is_null());

    let web = json!({"podSelector": {"matchLabels": {"app": "web"}}});
    let closed = policy(json!([web]));
    let operator =
        json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}}});
    assert_eq!(closed["ingress"][1]["from"], json!([web, operator]));
}

#[test]
fn console_and_metrics_have_their_own_peers() {
    let peer = |app: &str| json!({"podSelector": {"matchLabels": {"app": app}}});
    let policy = json!({"clients": [peer("shop")], "consoleClients": [peer("proxy")], "metricsClients": [peer("prometheus")]});
    let objects = built(
        json!({"mode": "dledger", "networkPolicy": policy, "console": {}, "broker": {"backup": {"to": "s3://b"}}}),
    );
    let policy = serde_json::to_value(&objects.network_policies[0].spec).unwrap();

    let admitted = |port: i32| -> Vec<Value> {
        let rules = policy["ingress"].as_array().unwrap().iter();
        let opens = |rule: &&Value| {
            rule["ports"]
                .as_array()
                .is_some_and(|all| all.iter().any(|p| p["port"] == port))
        };
        rules
            .filter(opens)
            .flat_map(|rule| rule["from"].as_array().unwrap().clone())
            .collect()
    };

    let operator =
        json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}}});
    assert_eq!(admitted(CONSOLE_PORT), [peer("proxy")]);
    assert_eq!(admitted(BROKER_PORT), [peer("shop"), operator.clone()]);
    for port in [NAME_SERVER_HTTP_PORT, BROKER_HTTP_PORT, BACKUP_PORT] {
        assert_eq!(admitted(port), [peer("prometheus"), operator.clone()]);
    }
    assert_eq!(policy["policyTypes"], json!(["Ingress"]));
}

#[test]
fn egress_is_allowed_to_members_dns_and_what_the_user_adds() {
    let s3 = json!({"to": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]});
    let policy = json!({"egress": {"additionalRules": [s3]}});
    let objects = built(json!({"mode": "dledger", "networkPolicy": policy}));
    let policy = serde_json::to_value(&objects.network_policies[0].spec).unwrap();
    assert_eq!(policy["policyTypes"], json!(["Ingress", "Egress"]));
    let [members, dns, own] = &policy["egress"].as_array().unwrap()[..] else {
        panic!("{policy}");
    };
    assert_eq!(
        *members,
        json!({"to": [{"podSelector": policy["podSelector"]}]})
    );
    assert_eq!(dns["ports"][0], json!({"port": 53, "protocol": "UDP"}));
    assert_eq!(*own, s3);
}

#[test]
fn pods_accept_extra_init_containers_volumes_and_labels() {
    let pod = json!({
        "initContainers": [{"name": "wait", "image": "x"}],
        "volumes": [{"name": "vault", "csi": {"driver": "secrets.example.org"}}, {"name": "token", "projected": {"sources": []}}],
        "volumeMounts": [{"name": "vault", "mountPath": "/database"}],
    });
    let labels = json!({"app.kubernetes.io/part-of": "shop"});
    let bootstrap = json!({"restore": {"from": "s3://b"}});
    let objects = built(
        json!({"mode": "single-master", "labels": labels, "broker": {"pod": pod}, "bootstrap": bootstrap}),
    );
    let set = serde_json::to_value(&objects.stateful_sets[1].spec).unwrap();
    let meta = &set["template"]["metadata"];
    let spec = &set["template"]["spec"];
    assert_eq!(meta["labels"]["app.kubernetes.io/part-of"], "shop");

    let first = spec["initContainers"].as_array().unwrap().iter();
    assert_eq!(Vec::from_iter(first.map(|c| &c["name"])), ["wait", RESTORE]);
    for volume in pod["volumes"].as_array().unwrap() {
        assert!(spec["volumes"].as_array().unwrap().contains(volume));
    }
}

#[test]
fn external_services_use_the_policies_of_the_spec() {
    let listener = json!({"name": "external", "type": "NodePort", "firstPort": 30001, "host": "{name}.example.org"});
    let mut more = listener.clone();
    more["annotations"] = json!({"dns": "{host}", "tier": "shared"});
    more["brokers"] = json!([{"pod": "demo-broker-1-0", "host": "b.example.org", "annotations": {"tier": "own"}}]);
    more["externalTrafficPolicy"] = json!("Local");
    more["ipFamilyPolicy"] = json!("PreferDualStack");
    more["grpcBootstrapPort"] = json!(30000);
    let [plain, objects] =
        [listener, more].map(|own| built(json!({"mode": "multi-master", "listeners": [own]})));
    assert_eq!(
        plain.stateful_sets, objects.stateful_sets,
        "no pod restarts"
    );

    let mut outside = BTreeMap::new();
    for service in &objects.services {
        let spec = serde_json::to_value(&service.spec).unwrap();
        let is_outside = spec["type"] == "NodePort";
        assert_eq!(spec["externalTrafficPolicy"] == "Local", is_outside);
        assert_eq!(spec["ipFamilyPolicy"] == "PreferDualStack", is_outside);
        outside.extend(is_outside.then(|| (service.metadata.name.clone().unwrap(), spec)));
    }

    let bootstrap = &outside["demo-grpc-external"];
    assert_eq!(bootstrap["ports"][0]["nodePort"], 30000);
    let annotations = |name: &str| {
        let mut all = objects.services.iter().map(|service| &service.metadata);
        json!(
            all.find(|meta| meta.name.as_deref() == Some(name))
                .unwrap()
                .annotations
        )
    };
    assert_eq!(
        ["demo-broker-0-0-external", "demo-broker-1-0-external"].map(annotations),
        [
            json!({"dns": "demo-broker-0-0.example.org", "tier": "shared"}),
            json!({"dns": "b.example.org", "tier": "own"})
        ]
    );
    assert_eq!(
        bootstrap["selector"],
        json!({LABEL_CLUSTER: "demo", LABEL_COMPONENT: "broker"})
    );
    assert!(bootstrap["publishNotReadyAddresses"].is_null());
}

#[test]
fn a_console_has_a_deployment_a_service_and_an_ingress_if_it_is_asked_for() {
    let with = |console: Value| built(json!({"mode": "multi-master", "console": console}));
    let without = names_of(&built(json!({"mode": "multi-master"})));
    let new = |objects: &DesiredKubeObjects| -> Vec<String> {
        names_of(objects)
            .into_iter()
            .filter(|name| !without.contains(name))
            .collect()
    };
    let container = |objects: &DesiredKubeObjects| {
        let spec = serde_json::to_value(&objects.deployments[0].spec).unwrap();
        spec["template"]["spec"]["containers"][0].clone()
    };
    let plain = with(json!({}));
    assert_eq!(
        new(&plain),
        ["Service demo-console", "Deployment demo-console"]
    );
    let image = format!("rocketcluster/rocketctl:{}", env!("CARGO_PKG_VERSION"));
    assert_eq!(container(&plain)["image"], image);
    assert_eq!(
        container(&plain)["args"],
        json!([
            "--namesrv=demo-namesrv-nodes.shop.svc:9876",
            "console",
            "--listen=0.0.0.0:8090"
        ])
    );

    let open = with(json!({
        "allowChanges": true,
        "ingress": {"host": "mq.example.org", "path": "/console/", "className": "nginx", "tlsSecretRef": {"name": "mq"}, "annotations": {"a": "b"}},
    }));
    assert_eq!(new(&open).last().unwrap(), "Ingress demo-console");
    let args = container(&open)["args"].clone();
    assert_eq!(args[3], "--path=/console");
    assert_eq!(args[4], "--allow-changes");
    let ingress = serde_json::to_value(&open.ingresses[0]).unwrap();
    assert_eq!(ingress["metadata"]["annotations"], json!({"a": "b"}));
    assert_eq!(
        ingress["spec"],
        json!({
            "ingressClassName": "nginx",
            "rules": [{"host": "mq.example.org", "http": {"paths": [{"path": "/console", "pathType": "Prefix",
                "backend": {"service": {"name": "demo-console", "port": {"name": "console"}}}}]}}],
            "tls": [{"hosts": ["mq.example.org"], "secretName": "mq"}],
        })
    );
    let proxy = with(json!({"proxy": {"userHeader": "X-User", "addresses": ["10.0.0.0/8"]}}));
    let args = &container(&proxy)["args"];
    assert_eq!(args[3], "--user-header=X-User");
    assert_eq!(args[4], "--proxy=10.0.0.0/8");
    // Adding the console does not change the brokers and name servers.
    assert_eq!(
        plain.stateful_sets,
        built(json!({"mode": "multi-master"})).stateful_sets
    );
    assert_eq!(open.stateful_sets, plain.stateful_sets);
    let policy = json!({"mode": "dledger", "networkPolicy": {}, "console": {}});
    let policy = serde_json::to_value(&built(policy).network_policies[0].spec).unwrap();
    assert_eq!(policy["ingress"][3]["ports"][0]["port"], 8090);
}

/// Checks that each Service port leads to the port on which the process listens. The test traces
/// each port from the Service, through the pod spec and the NetworkPolicy, to the config key that
/// sets it.
#[test]
fn the_services_of_a_listener_lead_to_its_own_ports() {
    let listeners = json!([
        {"name": "vpn", "type": "LoadBalancer"},
        {"name": "public", "type": "NodePort", "firstPort": 30000, "tls": {}},
        {"name": "legacy", "type": "ClusterIP", "tls": {"mode": "Permissive"}},
        {"name": "edge", "type": "HostPort"},
    ]);
    let objects = built(
        json!({"mode": "single-master", "listeners": listeners, "networkPolicy": {}, "security": {"tls": {}}}),
    );
    let policy = json!(objects.network_policies[0].spec);
    let admitted = policy["ingress"][1]["ports"].as_array().unwrap();
    let container_port = |set: usize, name: &Value| {
        let pod = json!(objects.stateful_sets[set].spec)["template"]["spec"].take();
        let mut ports = pod["containers"][0]["ports"].as_array().unwrap().iter();
        ports.find(|port| port["name"] == *name).unwrap().clone()
    };

    for (set, service) in [(0, "demo-namesrv"), (1, "demo-broker-0-0")] {
        let template = &objects.stateful_sets[set].spec.as_ref().unwrap().template;
        let entries = listeners_of(template.spec.as_ref().unwrap());
        for (name, tls) in [
            ("vpn", ""),
            ("public", ",tls=enforcing"),
            ("legacy", ",tls=permissive"),
        ] {
            let own = Some(format!("{service}-{name}"));
            let own = objects.services.iter().find(|s| s.metadata.name == own);
            let ports = json!(own.unwrap().spec)["ports"].take();
            let targets = Vec::from_iter(ports.as_array().unwrap().iter().map(|port| {
                let number = container_port(set, &port["targetPort"])["containerPort"].take();
                assert!(admitted.iter().any(|open| open["port"] == number));
                number.as_i64().unwrap()
            }));
            let expected = match targets[..] {
                [main] => format!("name={name},port={main}{tls}"),
                [main, fast, grpc] if fast == main - 2 => {
                    format!("name={name},port={main},grpcPort={grpc}{tls}")
                }
                _ => panic!("{targets:?}"),
            };
            assert!(
                entries.iter().any(|entry| entry.to_string() == expected),
                "{entries:?}"
            );
        }
    }

    let on_node = [
        (0, "edge-main"),
        (1, "edge-main"),
        (1, "edge-grpc"),
        (1, "vpn-main"),
    ]
    .map(|(set, name)| container_port(set, &json!(name))["hostPort"].as_i64());
    assert_eq!(on_node, [Some(9876), Some(10911), Some(8081), None]);
}

#[test]
fn a_console_has_a_client_certificate_if_it_may_change_the_cluster() {
    let whole = json!({"secretName": "demo-rocketmq-tls"});
    let only_ca =
        json!({"secretName": "demo-rocketmq-tls", "items": [{"key": "ca.crt", "path": "ca.crt"}]});
    for (mode, allow_changes, expected) in [
        ("Permissive", false, &Value::Null),
        ("Enforcing", false, &only_ca),
        ("Permissive", true, &whole),
        ("Enforcing", true, &whole),
    ] {
        let objects = built(json!({
            "mode": "single-master", "console": {"allowChanges": allow_changes},
            "security": {"tls": {"mode": mode}},
        }));
        let pod = &json!(objects.deployments[0])["spec"]["template"]["spec"];
        assert_eq!(
            &pod["volumes"][0]["secret"], expected,
            "{mode} {allow_changes}"
        );
        assert_eq!(
            pod.to_string().contains("ROCKETCTL_TLS_DIR"),
            !expected.is_null()
        );
    }
}

/// All pods of a cluster, including the pods that check its images.
fn pod_specs(spec: Value) -> Vec<PodSpec> {
    let cluster = cluster(spec);
    let objects = build(&cluster);
    let checks = objects
        .stateful_sets
        .iter()
        .map(|set| image_check_pod(&cluster, set).spec);
    let servers = objects
        .stateful_sets
        .iter()
        .map(|set| set.spec.clone()?.template.spec);
    let console = objects
        .deployments
        .iter()
        .map(|one| one.spec.clone()?.template.spec);
    servers.chain(console).chain(checks).flatten().collect()
}

/// Returns the containers of a cluster that is configured so that every kind of container occurs.
fn all_containers(image: Value) -> Vec<Container> {
    let broker = json!({"backup": {"to": "s3://b", "restoreWhenEmpty": true}});
    let pods =
        pod_specs(json!({"mode": "dledger", "console": {}, "broker": broker, "image": image}));
    let of = |pod: PodSpec| [pod.containers, pod.init_containers.unwrap_or_default()].concat();
    pods.into_iter().flat_map(of).collect()
}

#[test]
fn every_container_has_the_requests_and_limits_that_a_resource_quota_requires() {
    let containers = all_containers(Value::Null);
    assert_eq!(containers.len(), 8);
    for container in containers {
        for field in ["/requests/cpu", "/requests/memory", "/limits/memory"] {
            let is_set = json!(container.resources).pointer(field).is_some();
            assert!(is_set, "{} has no {field}", container.name);
        }
    }
}

#[test]
fn a_default_request_never_exceeds_a_limit_of_the_user() {
    let resources = json!({"limits": {"cpu": "50m", "memory": "100Mi"}});
    let pod = &pod_specs(json!({"mode": "single-master", "broker": {"resources": resources}}))[1];
    assert_eq!(json!(pod.containers[0].resources), resources);
}

#[test]
fn the_default_memory_limit_of_a_broker_fits_its_budget() {
    for (broker, expected) in [
        (json!({}), json!("1024Mi")),
        (
            json!({"config": {"memoryBudgetBytes": 1 << 20}}),
            json!("1024Mi"),
        ),
        (
            json!({"config": {"memoryBudgetBytes": 1 << 30}}),
            json!("4096Mi"),
        ),
        (
            json!({"config": {"tailRingBytes": 512 << 20}}),
            json!("2048Mi"),
        ),
        (
            json!({"resources": {"requests": {"memory": "2Gi"}}}),
            json!("2Gi"),
        ),
        (
            json!({"resources": {"requests": {"cpu": "1"}}}),
            json!("1024Mi"),
        ),
    ] {
        let pod = &pod_specs(json!({"mode": "single-master", "broker": broker}))[1];
        assert_eq!(
            json!(pod.containers[0].resources)["limits"]["memory"],
            expected
        );
    }
}

#[test]
fn every_container_runs_the_digest_of_its_image() {
    let digests = json!({"nameServer": "sha256:1", "broker": "sha256:2", "tools": "sha256:3"});
    let containers = all_containers(json!({"tag": "7", "digests": digests}));
    assert_eq!(
        Vec::from_iter(BTreeSet::from_iter(
            containers.into_iter().flat_map(|c| c.image)
        )),
        [
            "rocketcluster/mqbroker:7@sha256:2",
            "rocketcluster/mqnamesrv:7@sha256:1",
            "rocketcluster/rocketctl:7@sha256:3",
        ]
    );
}

#[test]
fn zones_can_be_required() {
    let pods = pod_specs(json!({"mode": "dledger", "broker": {"pod": {"zoneSpread": "Required"}}}));
    let spread = |at: usize| {
        let constraint = &pods[at].topology_spread_constraints.as_ref().unwrap()[0];
        (
            constraint.when_unsatisfiable.as_str(),
            constraint.min_domains,
        )
    };
    assert_eq!(spread(0), ("ScheduleAnyway", None));
    assert_eq!(spread(1), ("DoNotSchedule", Some(2)));
}

#[test]
fn tls_is_enforced_by_default() {
    for pod in &pod_specs(json!({"mode": "dledger", "security": {"tls": {}}}))[..2] {
        assert!(tls_of(pod).unwrap().enforces());
    }
}
