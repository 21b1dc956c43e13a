//! The scenarios, with one function each: what a user does, and what must happen.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::core::v1::{
    ConfigMap, Event, Node, PersistentVolumeClaim, Pod, Service, ServiceAccount,
};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams};
use operator_core::api::RocketCluster;
use serde_json::{Value, json};

use crate::access::{clients_outside_and_inside_at_once, volumes_grow_under_load};
use crate::backup::{
    a_new_cluster_begins_with_the_backup_of_another,
    a_new_dledger_group_begins_with_the_backup_of_another,
};
use crate::clients::JAVA;
use crate::console::a_console_comes_shows_the_cluster_and_goes;
use crate::credentials::credentials_are_renewed_under_load;
use crate::deletions::{
    a_deleted_claim_is_kept_and_saved, a_deleted_stateful_set_keeps_its_volumes,
    a_group_that_is_scaled_by_hand_comes_back, a_late_secret_ends_a_rollback,
    a_scale_in_outlives_its_cluster,
};
use crate::disaster::the_same_file_restores_a_lost_namespace;
use crate::failover::a_slave_takes_over_from_a_lost_machine;
use crate::helm::{helm_waits_for_a_cluster, needs_helm4};
use crate::kubernetes::{
    NamespacedResource, OPERATOR_NAMESPACE, RestartTracker, TestEnvironment, TestNamespace,
    condition, is_ready, pod_incarnations, run, wait_until,
};
use crate::maintenance::{
    a_broker_is_fenced_and_a_cluster_hibernates, a_drain_during_a_roll,
    a_hanging_master_is_not_restarted_before_its_slave,
    a_new_operator_updates_one_cluster_after_the_other, an_orphaned_cluster_is_adopted,
    the_chart_is_upgraded_scaled_and_removed,
};
use crate::migration::a_cluster_takes_over_from_apache_masters;
use crate::pools::{a_cluster_moves_to_another_storage_class, a_pool_is_drained_and_removed};
use crate::replicated::{
    POWER_GAP, a_copy_is_made_anew_on_request, a_lost_master_is_read_from_its_slave,
    an_elected_group_changes_its_members, an_elected_group_outlives_its_leaders_machine,
    an_elected_group_serves_and_rolls, block_pod_creation, check_send_gap,
    masters_with_async_slaves_serve_and_roll, masters_with_sync_slaves_serve_and_roll,
    modes_change_in_place_while_messages_flow, needs_three_nodes,
};
use crate::resilience::{
    NodeLossPrediction, a_bad_change_undoes_itself, the_pods_of_a_lost_node_are_rebuilt,
};
use crate::scaling::a_group_comes_and_goes_while_messages_flow;
use crate::security::users_sign_in_and_others_are_refused;
use crate::spec::{
    an_unknown_field_changes_nothing, features_survive_losing_their_fields,
    images_are_pinned_by_digest, the_operator_cannot_write_a_spec, the_smallest_file_fits_a_quota,
    zones_are_required,
};
use crate::tenants::{a_deleted_namespace_leaves_its_messages, a_tenant_keeps_to_its_prefix};
use crate::topics::{objects_are_deleted_without_an_operator, topics_and_groups_are_objects};

/// The name server address for applications that run in the cluster's namespace.
pub(crate) const NAMESRV: &str = "demo-namesrv:9876";
/// The number of messages that the producer sends per second.
pub(crate) const RATE: u32 = 50;

/// One scenario.
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) play: fn(TestNamespace) -> LocalBoxFuture<'static, Result<()>>,
    /// Whether the scenario must run alone, because it would disturb other scenarios.
    pub(crate) alone: bool,
    /// Returns the reason why the scenario cannot run on this cluster, if there is one.
    pub(crate) unless: fn(&TestEnvironment) -> Option<String>,
}

macro_rules! scenarios {
    ($($name:ident $(: $alone:ident)? $(, unless $unless:expr)?;)*) => {
        /// All scenarios.
        pub(crate) const SCENARIOS: &[Scenario] = &[$(Scenario {
            name: stringify!($name),
            play: |space| $name(space).boxed_local(),
            alone: scenarios!(@alone $($alone)?),
            unless: scenarios!(@unless $($unless)?),
        }),*];
    };
    (@alone) => { false };
    (@alone alone) => { true };
    (@unless) => { |_| None };
    (@unless $unless:expr) => { $unless };
}

// The longest scenarios come first, so that the test run does not end with one long scenario
// running alone.
scenarios! {
    chart_installs_the_operator;
    modes_change_in_place_while_messages_flow;
    an_elected_group_changes_its_members;
    a_cluster_moves_to_another_storage_class;
    a_pool_is_drained_and_removed;
    masters_with_sync_slaves_serve_and_roll;
    masters_with_async_slaves_serve_and_roll;
    an_elected_group_serves_and_rolls;
    a_lost_master_is_read_from_its_slave;
    name_servers_scale_without_a_broker_restart;
    a_group_comes_and_goes_while_messages_flow;
    a_new_image_rolls_everything_one_by_one;
    a_changed_key_rolls_the_brokers_one_by_one;
    a_bad_change_undoes_itself;
    users_sign_in_and_others_are_refused;
    credentials_are_renewed_under_load;
    topics_and_groups_are_objects;
    a_tenant_keeps_to_its_prefix;
    a_deleted_namespace_leaves_its_messages;
    the_same_file_restores_a_lost_namespace;
    a_cluster_takes_over_from_apache_masters;
    a_new_dledger_group_begins_with_the_backup_of_another;
    a_new_cluster_begins_with_the_backup_of_another;
    deleted_broker_pod_comes_back_as_it_was;
    a_deleted_cluster_leaves_only_what_it_should;
    a_scale_in_outlives_its_cluster;
    a_group_that_is_scaled_by_hand_comes_back;
    a_deleted_stateful_set_keeps_its_volumes;
    a_late_secret_ends_a_rollback;
    a_deleted_claim_is_kept_and_saved;
    single_master_serves_stock_clients;
    multi_master_serves_stock_clients;
    drift_is_reverted;
    a_broken_object_stops_no_other;
    manifests_are_strictly_valid;
    bad_clusters_are_refused;
    empty_fields_scale_and_quota;
    the_smallest_file_fits_a_quota;
    zones_are_required, unless needs_three_nodes;
    helm_waits_for_a_cluster, unless needs_helm4;
    features_survive_losing_their_fields;
    an_unknown_field_changes_nothing;
    images_are_pinned_by_digest, unless needs_our_nodes;
    the_operator_cannot_write_a_spec;
    a_broker_is_fenced_and_a_cluster_hibernates;
    a_copy_is_made_anew_on_request;
    an_orphaned_cluster_is_adopted;
    clients_outside_and_inside_at_once;
    volumes_grow_under_load, unless needs_volume_expansion;
    a_console_comes_shows_the_cluster_and_goes;
    a_hanging_master_is_not_restarted_before_its_slave: alone, unless needs_our_nodes;
    a_restarted_operator_touches_nothing: alone;
    objects_are_deleted_without_an_operator: alone;
    a_drain_during_a_roll: alone, unless needs_three_nodes;
    the_chart_is_upgraded_scaled_and_removed: alone;
    a_new_operator_updates_one_cluster_after_the_other: alone;
    power_cut_of_a_node: alone, unless needs_our_nodes;
    the_pods_of_a_lost_node_are_rebuilt: alone, unless needs_three_nodes;
    a_slave_takes_over_from_a_lost_machine: alone, unless needs_three_nodes;
    an_elected_group_outlives_its_leaders_machine: alone, unless needs_three_nodes;
}

fn needs_volume_expansion(world: &TestEnvironment) -> Option<String> {
    (!world.volume_expansion).then(|| "the default StorageClass cannot expand volumes".to_owned())
}

/// A small cluster with this mode and these additional fields.
pub(crate) fn cluster(name: &str, mode: &str, broker: Value) -> Value {
    let mut broker = broker;
    let defaults = json!({
        "storage": {"size": "1Gi"},
        "config": {"mappedFileSizeCommitLog": 67_108_864, "shutdownDrainMs": 500},
    });
    merge(&mut broker, &defaults);
    json!({
        "apiVersion": "rocketcluster.io/v1beta1",
        "kind": "RocketCluster",
        "metadata": {"name": name},
        "spec": {"mode": mode, "nameServer": {"storage": {"size": "64Mi"}}, "broker": broker},
    })
}

/// Recursively adds the fields of `defaults` that `into` lacks.
fn merge(into: &mut Value, defaults: &Value) {
    if let (Value::Object(into), Value::Object(defaults)) = (into, defaults) {
        for (key, value) in defaults {
            merge(into.entry(key).or_insert_with(|| value.clone()), value);
        }
    }
}

/// The API server accepts every manifest of this repository with strict checks: no unknown field,
/// no wrong type, all CEL rules and admission.
async fn manifests_are_strictly_valid(space: TestNamespace) -> Result<()> {
    for directory in ["crds/", "deploy/", "examples/"] {
        let mut kubectl = space.world.command("kubectl");
        run(
            kubectl.args([
                "apply",
                "--server-side",
                "--force-conflicts",
                "--dry-run=server",
                "--validate=strict",
                "-f",
                directory,
            ]),
            None,
        )
        .await?;
    }
    Ok(())
}

async fn chart_installs_the_operator(space: TestNamespace) -> Result<()> {
    let api = Api::<Deployment>::namespaced(space.world.client.clone(), OPERATOR_NAMESPACE);
    wait_until("the operator to be ready", async || {
        let list = api
            .list(&ListParams::default().labels("app.kubernetes.io/name=rocketcluster-operator"))
            .await?;
        let deployment = list.items.first().context("no Deployment")?;
        let ready = deployment.status.as_ref().and_then(|s| s.ready_replicas);
        ensure!(ready == Some(1), "{ready:?} replicas are ready");
        Ok(())
    })
    .await?;

    // A user would begin with these commands. `api-resources` also refreshes kubectl's cache, which
    // may date from before the CRD was installed.
    let known = space
        .kubectl(&["api-resources", "--api-group=rocketcluster.io"])
        .await?;
    ensure!(known.contains("rocket"), "{known}");

    let told = space.kubectl(&["explain", "rocket.spec.mode"]).await?;
    ensure!(told.contains("The deployment mode"), "{told}");
    Ok(())
}

async fn bad_clusters_are_refused(space: TestNamespace) -> Result<()> {
    let long = "a".repeat(42);
    const ODD: &str = "a dledger group elects by majority: replicasPerGroup must be odd, 3 or more";
    let elected = |replicas: i32| cluster("x", "dledger", json!({"replicasPerGroup": replicas}));
    let bad: [(Value, &str); 14] = [
        (
            cluster("x", "dledger", json!({"failover": {}})),
            "it needs mode 2m-2s-async or 2m-2s-sync",
        ),
        (
            cluster("x", "2m-2s-async", json!({"replicasPerGroup": 1})),
            "need a slave: replicasPerGroup of 2 or more",
        ),
        (elected(1), ODD),
        (elected(2), ODD),
        (elected(4), ODD),
        (elected(11), "spec.broker.replicasPerGroup"),
        (
            cluster(
                "x",
                "dledger",
                json!({"pod": {"antiAffinity": "Required", "affinity": {}}}),
            ),
            "affinity replaces antiAffinity: set only one of them",
        ),
        (cluster("x", "cluster", json!({})), "spec.mode"),
        (
            cluster("x", "single-master", json!({"groups": 2})),
            "single-master has one broker group; use mode multi-master for more",
        ),
        (
            cluster("x", "multi-master", json!({"replicasPerGroup": 2})),
            "have one broker in a group",
        ),
        (
            cluster("x", "multi-master", json!({"groups": 0})),
            "spec.broker.groups",
        ),
        (
            cluster("x", "single-master", json!({"storage": {"size": "much"}})),
            "spec.broker.storage.size",
        ),
        (
            cluster(&long, "single-master", json!({})),
            "at most 41 characters",
        ),
        (
            cluster("9x", "single-master", json!({})),
            "beginning with a letter",
        ),
    ];

    for (manifest, sentence) in &bad {
        space.expect_rejected(manifest, sentence).await?;
    }

    // Try changes that would lose data. The clusters are paused, so that no pods are started for
    // this test.
    for mut good in [
        cluster("good", "multi-master", json!({"groups": 2})),
        cluster("elects", "dledger", json!({})),
    ] {
        merge(&mut good["spec"], &json!({"paused": true}));
        space.apply(&good).await?;
    }

    const OTHER_LOG: &str = "the mode cannot be changed to or from dledger, because the log formats differ: create a second cluster and migrate to it";
    for (name, change, sentence) in [
        ("good", json!({"mode": "dledger"}), OTHER_LOG),
        ("elects", json!({"mode": "2m-2s-sync"}), OTHER_LOG),
        ("elects", json!({"broker": {"replicasPerGroup": 4}}), ODD),
        (
            "good",
            json!({"broker": {"storage": {"size": "512Mi"}}}),
            "a volume cannot shrink",
        ),
        (
            "good",
            json!({"broker": {"namePrefix": "other"}}),
            "spec.broker.namePrefix cannot be changed",
        ),
        (
            "good",
            json!({"broker": {"groups": 1, "pools": [{"name": "a", "groups": 1}]}}),
            "leave groups out of exactly one pool",
        ),
        (
            "elects",
            json!({"broker": {"groups": 3, "pools": [{"name": "a"}, {"name": "b", "firstGroup": 2, "groups": 1}]}}),
            "two pools would have the same broker group",
        ),
        (
            "good",
            json!({"listeners": [{"name": "a", "type": "LoadBalancer", "tls": {}}]}),
            "tls of a listener needs spec.security.tls",
        ),
        (
            "good",
            json!({"clusterName": "other"}),
            "spec.clusterName cannot be changed",
        ),
    ] {
        match space.patch(name, &json!({"spec": change})).await {
            Ok(_) => bail!("accepted, instead of refused with \"{sentence}\": {change}"),
            Err(e) => crate::kubernetes::expect_error_contains(&e, sentence)?,
        }
    }

    Ok(())
}

/// Applies `examples/single-master.yaml` as a user would. Also covers three special cases:
/// - a manifest with empty fields, as templates often generate them,
/// - `kubectl scale` on a cluster whose spec does not set the number of groups,
/// - a resource quota that prevents any pod from being created.
async fn empty_fields_scale_and_quota(space: TestNamespace) -> Result<()> {
    block_pod_creation(&space).await?;
    let scale = async |name: &str| -> Result<Value> {
        let path = format!(
            "/apis/rocketcluster.io/v1beta1/namespaces/{}/rocketclusters/{name}/scale",
            space.name
        );
        Ok(serde_json::from_str(
            &space.kubectl(&["get", "--raw", &path]).await?,
        )?)
    };

    let modes = [
        ("single-master", 1),
        ("multi-master", 2),
        ("2m-2s-async", 2),
        ("2m-2s-sync", 2),
        ("dledger", 1),
    ];

    for (mode, _) in modes {
        let empty = json!({
            "groups": null, "replicasPerGroup": null, "namePrefix": null, "resources": null,
            "pod": {"affinity": null, "tolerations": null, "nodeSelector": null, "labels": {"x": null}},
        });
        let mut cluster = cluster(mode, mode, empty);
        // The name of a Service must begin with a letter.
        cluster["metadata"]["name"] = json!(format!("m-{mode}"));
        cluster["spec"]["broker"]["config"]["fileReservedTime"] = Value::Null;
        cluster["spec"]["image"] = Value::Null;
        cluster["spec"]["clusterName"] = Value::Null;
        space.apply(&cluster).await?;
    }

    for (mode, groups) in modes {
        let name = format!("m-{mode}");
        wait_until(&format!("the groups of {mode}"), async || {
            let read: RocketCluster = space.get(&name).await?;
            ensure!(read.spec.broker.groups.is_none(), "the spec was written");
            let there = read.status.and_then(|status| status.groups);
            ensure!(there == Some(groups), "{there:?} groups");
            Ok(())
        })
        .await?;
        wait_until("the quota to be told", async || {
            let message = condition(&space.get(&name).await?, "Degraded", "True")?;
            ensure!(message.contains("exceeded quota: no-new-pods"), "{message}");
            Ok(())
        })
        .await?;
    }

    // A user can later set the number of groups with server-side apply. This must not conflict with
    // a field that the operator manages.
    let more = json!({"apiVersion": "rocketcluster.io/v1beta1", "kind": "RocketCluster",
        "metadata": {"name": "m-multi-master"}, "spec": {"mode": "multi-master", "broker": {"groups": 3}}});
    let mut kubectl = space.world.command("kubectl");
    kubectl.args(["-n", &space.name, "apply", "--server-side", "-f", "-"]);
    run(&mut kubectl, Some(&more.to_string())).await?;
    ensure!(scale("m-multi-master").await?["spec"]["replicas"] == 3);

    space
        .kubectl(&["scale", "rocketcluster/m-dledger", "--replicas=2"])
        .await?;
    ensure!(scale("m-dledger").await?["spec"]["replicas"] == 2);
    Ok(())
}

async fn single_master_serves_stock_clients(space: TestNamespace) -> Result<()> {
    space
        .kubectl(&["apply", "-f", "examples/single-master.yaml"])
        .await?;
    let clients = space.clients(None).await?;
    space.kubectl_wait("demo", "Available").await?;
    space.kubectl_wait("demo", "Ready").await?;
    wait_until("the row of the cluster", async || {
        let table = space.kubectl(&["get", "rocket"]).await?;
        let row: Vec<&str> = table
            .lines()
            .nth(1)
            .unwrap_or_default()
            .split_whitespace()
            .collect();
        ensure!(
            row.len() == 8
                && row[..7].join(" ") == "demo single-master True True AllRegistered 1 1",
            "{table}"
        );
        Ok(())
    })
    .await?;

    for version in JAVA {
        clients
            .exchange_java(
                version,
                NAMESRV,
                &format!("java-{version}").replace('.', "_"),
            )
            .await?;
    }
    clients
        .exchange_go("http://demo-namesrv:9876", "go", 100)
        .await?;
    // Clients in another namespace use the addresses in the status.
    let status = space
        .get::<RocketCluster>("demo")
        .await?
        .status
        .context("no status")?;
    let told = status
        .name_servers
        .context("no name servers in the status")?;
    ensure!(
        told.address == format!("demo-namesrv.{}.svc:9876", space.name),
        "{}",
        told.address
    );
    clients
        .exchange_java(JAVA[1], &told.address, "by-status")
        .await?;
    clients
        .exchange_go(
            &told.http_address.context("no address for Go")?,
            "by-http",
            20,
        )
        .await?;
    clients
        .exchange_go(
            &told.cluster_ip_address.context("no ClusterIP")?,
            "by-ip",
            20,
        )
        .await?;
    Ok(())
}

async fn multi_master_serves_stock_clients(space: TestNamespace) -> Result<()> {
    space
        .kubectl(&["apply", "-f", "examples/multi-master.yaml"])
        .await?;
    let clients = space.clients(None).await?;
    let cluster = space.wait_ready("demo").await?;
    let status = cluster.status.context("no status")?;
    ensure!(
        status.ready_brokers == Some(2)
            && status.name_servers.as_ref().is_some_and(|s| s.ready == 2),
        "{status:?}"
    );

    let names: Vec<&str> = status.brokers.iter().map(|b| b.name.as_str()).collect();
    ensure!(names == ["broker-0", "broker-1"], "{names:?}");
    for version in JAVA {
        clients.exchange_java(version, NAMESRV, "shared").await?;
    }
    clients
        .exchange_go("http://demo-namesrv:9876", "shared", 100)
        .await
        .map(drop)
}

async fn deleted_broker_pod_comes_back_as_it_was(space: TestNamespace) -> Result<()> {
    const COUNT: u32 = 300;
    space
        .apply(&cluster("demo", "single-master", json!({})))
        .await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    clients.produce(NAMESRV, "kept", COUNT).await?;
    let pod = space.get::<Pod>("demo-broker-0-0").await?;

    let facts = async || -> Result<(Option<String>, Option<String>, Option<String>)> {
        let claim = space
            .get::<PersistentVolumeClaim>("data-demo-broker-0-0")
            .await?;
        let service = space.get::<Service>("demo-broker-0-0").await?;
        let status = space
            .get::<RocketCluster>("demo")
            .await?
            .status
            .context("no status")?;
        Ok((
            claim.spec.and_then(|s| s.volume_name),
            service.spec.and_then(|s| s.cluster_ip),
            status.brokers.first().and_then(|b| b.address.clone()),
        ))
    };
    let before = facts().await?;
    ensure!(
        before.2.as_deref() == before.1.as_ref().map(|ip| format!("{ip}:10911")).as_deref(),
        "the advertised address is not the Service's: {before:?}"
    );

    space
        .api::<Pod>()
        .delete("demo-broker-0-0", &DeleteParams::default())
        .await?;
    space
        .wait_replaced("demo-broker-0-0", &pod.uid().unwrap_or_default())
        .await?;
    space.wait_ready("demo").await?;
    let after = facts().await?;
    ensure!(
        before == after,
        "volume, Service and address were {before:?}, are {after:?}"
    );

    clients.consume(NAMESRV, "kept", COUNT).await?;
    // The broker also accepts new messages.
    clients
        .exchange_java(JAVA[0], NAMESRV, "kept")
        .await
        .map(drop)
}

async fn name_servers_scale_without_a_broker_restart(space: TestNamespace) -> Result<()> {
    let mut manifest = cluster("demo", "multi-master", json!({}));
    merge(&mut manifest["spec"]["nameServer"], &json!({"replicas": 1}));
    space.apply(&manifest).await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    let before = pod_incarnations(&space.pods("demo", "broker").await?);
    ensure!(before.len() == 2, "{before:?}");

    let flow = clients
        .start_traffic(JAVA[1], NAMESRV, "scaling", RATE)
        .await?;
    for replicas in [3, 2] {
        space
            .patch(
                "demo",
                &json!({"spec": {"nameServer": {"replicas": replicas}}}),
            )
            .await?;
        let cluster = space.wait_ready("demo").await?;
        let told = cluster
            .status
            .and_then(|s| s.name_servers)
            .context("no name servers")?;
        ensure!(usize::try_from(told.ready)? == replicas, "{told:?}");

        wait_until("the surplus name servers to go", async || {
            let pods = space.pods("demo", "namesrv").await?;
            ensure!(pods.len() == replicas, "{:?}", pods.keys());
            Ok(())
        })
        .await?;

        // A new client finds every broker, whichever name server it asks.
        clients
            .exchange_go("http://demo-namesrv:9876", &format!("with-{replicas}"), 20)
            .await?;
    }

    let after = pod_incarnations(&space.pods("demo", "broker").await?);
    ensure!(
        before == after,
        "a broker restarted: {before:?} became {after:?}"
    );

    let report = flow.end().await?;
    ensure!(
        report.refused == 0,
        "sends failed while name servers were scaled: {report:?}"
    );
    Ok(())
}

async fn drift_is_reverted(space: TestNamespace) -> Result<()> {
    space
        .apply(&cluster("demo", "single-master", json!({})))
        .await?;
    space.wait_ready("demo").await?;
    let before = pod_incarnations(&space.pods("demo", "broker").await?);

    let hand = PatchParams::apply("somebody").force();
    let config = space.get::<ConfigMap>("demo-broker-0").await?.data;
    let edit = json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"demo-broker-0-0.conf": "brokerName=other\n"}});
    space
        .api::<ConfigMap>()
        .patch("demo-broker-0", &hand, &Patch::Apply(&edit))
        .await?;
    let namesrv = space
        .get::<Service>("demo-namesrv")
        .await?
        .spec
        .context("no spec")?;
    let edit = json!({"spec": {"ports": [{"name": "remoting", "port": 9999, "protocol": "TCP"}], "selector": {"rocketcluster.io/component": "nobody", "stray": "label"}}});
    space
        .api::<Service>()
        .patch(
            "demo-namesrv",
            &PatchParams::default(),
            &Patch::Merge(&edit),
        )
        .await?;
    space
        .api::<PodDisruptionBudget>()
        .delete("demo-broker-0", &DeleteParams::default())
        .await?;
    space
        .api::<Service>()
        .delete("demo-broker-0", &DeleteParams::default())
        .await?;

    // Make the change that `kubectl set env` would make.
    let edit = json!({"spec": {"template": {"spec": {"containers": [{"name": "broker", "env": [{"name": "DEBUG", "value": "1"}]}]}}}});
    space
        .api::<StatefulSet>()
        .patch(
            "demo-broker-0",
            &PatchParams::default(),
            &Patch::Strategic(&edit),
        )
        .await?;

    wait_until("everything to be put back", async || {
        let set = serde_json::to_value(space.get::<StatefulSet>("demo-broker-0").await?)?;
        let container = &set["spec"]["template"]["spec"]["containers"][0];
        ensure!(
            !container["env"].to_string().contains("DEBUG"),
            "the pod template has {}",
            container["env"]
        );

        let now = space.get::<ConfigMap>("demo-broker-0").await?.data;
        ensure!(now == config, "the ConfigMap is {now:?}");
        let service = space
            .get::<Service>("demo-namesrv")
            .await?
            .spec
            .context("no spec")?;
        ensure!(service.ports == namesrv.ports, "ports {:?}", service.ports);
        ensure!(
            service.selector == namesrv.selector,
            "selects {:?}",
            service.selector
        );

        space.get::<PodDisruptionBudget>("demo-broker-0").await?;
        space.get::<Service>("demo-broker-0").await.map(drop)
    })
    .await?;
    space.wait_ready("demo").await?;
    let after = pod_incarnations(&space.pods("demo", "broker").await?);
    ensure!(
        before == after,
        "a broker was rolled for a file it never ran with: {before:?} became {after:?}"
    );
    Ok(())
}

/// Checks that there are no warning Events, because a planned restart must not cause one. The
/// operator does write a warning when a cluster loses a server unexpectedly.
pub(crate) async fn no_warnings(space: &TestNamespace) -> Result<()> {
    let about = ListParams::default().fields("involvedObject.kind=RocketCluster,type=Warning");
    let warnings = space.api::<Event>().list(&about).await?.items;
    let warnings: Vec<_> = warnings
        .into_iter()
        .filter_map(|event| event.message)
        .collect();
    ensure!(warnings.is_empty(), "{warnings:?}");
    Ok(())
}

/// Watches the pods of a component until all are replaced and ready, and returns the order in which
/// they restarted. Fails if two pods are missing at the same time.
pub(crate) async fn replace_all(
    space: &TestNamespace,
    component: &str,
    before: &BTreeMap<String, Pod>,
) -> Result<Vec<String>> {
    let mut restarting = RestartTracker::default();
    let mut at_once: Vec<String> = Vec::new();
    let mut order: Vec<String> = Vec::new();
    wait_until(
        &format!("every {component} pod to be replaced"),
        async || {
            let now = space.pods("demo", component).await?;
            let away = restarting.observe(&now);
            if away.len() > at_once.len() {
                at_once = away;
            }
            for (name, old) in before {
                let there = now.get(name).is_some_and(|pod| pod.uid() == old.uid());
                if !there && !order.contains(name) {
                    order.push(name.clone());
                }
            }
            for (name, old) in before {
                let pod = now.get(name).with_context(|| format!("{name} is away"))?;
                ensure!(pod.uid() != old.uid(), "{name} is still the old one");
                ensure!(is_ready(pod), "{name} is not ready");
            }
            Ok(())
        },
    )
    .await?;

    ensure!(at_once.len() <= 1, "away at once: {at_once:?}");
    Ok(order)
}

async fn a_changed_key_rolls_the_brokers_one_by_one(space: TestNamespace) -> Result<()> {
    space
        .apply(&cluster("demo", "multi-master", json!({})))
        .await?;
    let clients = space.clients(None).await?;
    let ready = space.wait_ready("demo").await?;
    let hashes = |cluster: &RocketCluster| -> Vec<Option<String>> {
        cluster
            .status
            .iter()
            .flat_map(|s| &s.brokers)
            .map(|b| b.config_hash.clone())
            .collect()
    };
    let old_hashes = hashes(&ready);
    let flow = clients
        .start_traffic(JAVA[0], NAMESRV, "rolling", RATE)
        .await?;
    let brokers = space.pods("demo", "broker").await?;
    let name_servers = pod_incarnations(&space.pods("demo", "namesrv").await?);

    space
        .patch(
            "demo",
            &json!({"spec": {"broker": {"config": {"flushDiskType": "SYNC_FLUSH"}}}}),
        )
        .await?;

    let script = async {
        space.kubectl_wait("demo", "Ready").await?;
        for (name, pod) in space.pods("demo", "broker").await? {
            let is_new = brokers.get(&name).is_some_and(|old| old.uid() != pod.uid());
            ensure!(is_new, "the cluster was Ready before {name} had restarted");
        }
        Ok(())
    };
    tokio::try_join!(replace_all(&space, "broker", &brokers), script)?;
    let new_hashes = hashes(&space.wait_ready("demo").await?);
    ensure!(
        new_hashes.iter().all(Option::is_some)
            && new_hashes.iter().zip(&old_hashes).all(|(n, o)| n != o),
        "{old_hashes:?} became {new_hashes:?}"
    );
    ensure!(
        pod_incarnations(&space.pods("demo", "namesrv").await?) == name_servers,
        "name servers were touched"
    );
    flow.end().await.map(drop)
}

/// Rolls out another image tag of the same program while messages are sent.
async fn a_new_image_rolls_everything_one_by_one(space: TestNamespace) -> Result<()> {
    space
        .apply(&cluster("demo", "multi-master", json!({})))
        .await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    let flow = clients
        .start_traffic(JAVA[1], NAMESRV, "rolling", RATE)
        .await?;
    let brokers = space.pods("demo", "broker").await?;
    let name_servers = space.pods("demo", "namesrv").await?;
    let tag = format!("{}-next", space.world.tag);
    space
        .patch("demo", &json!({"spec": {"image": {"tag": tag}}}))
        .await?;

    let (a, b) = tokio::join!(
        replace_all(&space, "broker", &brokers),
        replace_all(&space, "namesrv", &name_servers),
    );
    a.and(b)?;
    space.wait_ready("demo").await?;

    for pod in space.list::<Pod>("rocketcluster.io/cluster=demo").await? {
        let image = pod
            .spec
            .iter()
            .flat_map(|s| &s.containers)
            .find_map(|c| c.image.clone())
            .unwrap_or_default();
        ensure!(
            image.ends_with(&format!(":{tag}")),
            "{} runs {image}",
            pod.name_any()
        );
    }

    no_warnings(&space).await?;
    let report = flow.end().await?;
    space
        .world
        .stats
        .add("multi-master", "new image, every pod restarted", &report);
    Ok(())
}

async fn a_broken_object_stops_no_other(space: TestNamespace) -> Result<()> {
    let broken = cluster(
        "broken",
        "single-master",
        json!({"config": {"listenPort": 1, "brokerName": "mine"}}),
    );
    space.apply(&broken).await?;

    // This image does not exist, so this cluster's pods never start. That must not hold up other
    // clusters.
    let mut stuck = cluster("stuck", "single-master", json!({}));
    merge(
        &mut stuck["spec"],
        &json!({"image": {"tag": "no-such-tag", "pullPolicy": "Never"}}),
    );
    space.apply(&stuck).await?;
    space
        .apply(&cluster("demo", "single-master", json!({})))
        .await?;

    let message = wait_until("the broken one to be told", async || {
        condition(
            &space.get::<RocketCluster>("broken").await?,
            "Ready",
            "False",
        )
    })
    .await?;

    for key in ["listenPort", "brokerName"] {
        ensure!(
            message.contains(key),
            "both wrong keys should be told: {message}"
        );
    }

    space.wait_ready("demo").await?;
    ensure!(
        space.pods("broken", "broker").await?.is_empty(),
        "the broken one has pods"
    );

    wait_until("the stuck one to be told", async || {
        condition(&space.get("stuck").await?, "Ready", "False")
    })
    .await?;

    // Once the spec is corrected, the cluster starts without further action.
    space
        .patch(
            "broken",
            &json!({"spec": {"broker": {"config": {"listenPort": null, "brokerName": null}}}}),
        )
        .await?;
    space.wait_ready("broken").await.map(drop)
}

async fn a_deleted_cluster_leaves_only_what_it_should(space: TestNamespace) -> Result<()> {
    space
        .apply(&cluster("keeps", "single-master", json!({})))
        .await?;
    let mut manifest = cluster(
        "drops",
        "single-master",
        json!({"storage": {"whenDeleted": "Delete"}}),
    );
    manifest["spec"]["nameServer"]["storage"]["whenDeleted"] = json!("Delete");
    space.apply(&manifest).await?;
    space.wait_ready("keeps").await?;
    space.wait_ready("drops").await?;
    space
        .kubectl(&["delete", "rocketcluster", "keeps", "drops"])
        .await?;

    async fn left<K: NamespacedResource>(
        space: &TestNamespace,
        cluster: &str,
        found: &mut Vec<String>,
    ) -> Result<()> {
        let labels = format!("rocketcluster.io/cluster={cluster}");
        found.extend(
            space
                .list::<K>(&labels)
                .await?
                .iter()
                .map(|o| format!("{} {}", K::kind(&()), o.name_any())),
        );
        Ok(())
    }

    wait_until("the objects to be gone", async || {
        let mut found = Vec::new();
        for cluster in ["keeps", "drops"] {
            left::<StatefulSet>(&space, cluster, &mut found).await?;
            left::<Pod>(&space, cluster, &mut found).await?;
            left::<Service>(&space, cluster, &mut found).await?;
            left::<ConfigMap>(&space, cluster, &mut found).await?;
            left::<PodDisruptionBudget>(&space, cluster, &mut found).await?;
            left::<ServiceAccount>(&space, cluster, &mut found).await?;
        }
        left::<PersistentVolumeClaim>(&space, "drops", &mut found).await?;
        ensure!(found.is_empty(), "{found:?}");
        Ok(())
    })
    .await?;

    let claims: Vec<String> = space
        .list::<PersistentVolumeClaim>("")
        .await?
        .iter()
        .map(|c| c.name_any())
        .collect();
    ensure!(
        claims == ["data-keeps-broker-0-0", "data-keeps-namesrv-0"],
        "claims left: {claims:?}"
    );

    // A new cluster with the same name uses the old volume with its messages.
    space
        .apply(&cluster("keeps", "single-master", json!({})))
        .await?;
    space.wait_ready("keeps").await.map(drop)
}

async fn a_restarted_operator_touches_nothing(space: TestNamespace) -> Result<()> {
    space
        .apply(&cluster("demo", "multi-master", json!({})))
        .await?;
    space.wait_ready("demo").await?;
    let objects = async || -> Result<BTreeMap<String, Option<String>>> {
        let mut all = BTreeMap::new();
        for set in space.list::<StatefulSet>("").await? {
            all.insert(
                format!("StatefulSet {}", set.name_any()),
                set.metadata.generation.map(|g| g.to_string()),
            );
        }
        for map in space
            .list::<ConfigMap>("rocketcluster.io/cluster=demo")
            .await?
        {
            all.insert(
                format!("ConfigMap {}", map.name_any()),
                map.resource_version(),
            );
        }
        for service in space.list::<Service>("").await? {
            all.insert(
                format!("Service {}", service.name_any()),
                service.resource_version(),
            );
        }
        for pod in space.list::<Pod>("").await? {
            all.insert(format!("Pod {}", pod.name_any()), pod.uid());
        }
        Ok(all)
    };
    let before = objects().await?;
    let operators = Api::<Pod>::namespaced(space.world.client.clone(), OPERATOR_NAMESPACE);
    let of_ours = ListParams::default().labels("app.kubernetes.io/name=rocketcluster-operator");
    let old: Vec<Pod> = operators.list(&of_ours).await?.items;

    for pod in &old {
        operators
            .delete(&pod.name_any(), &DeleteParams::default())
            .await?;
    }

    wait_until("a new operator", async || {
        let pods = operators.list(&of_ours).await?.items;
        ensure!(
            pods.iter()
                .any(|p| is_ready(p) && old.iter().all(|o| o.uid() != p.uid())),
            "not ready yet"
        );
        Ok(())
    })
    .await?;

    // Create a second cluster, to learn when the new operator has done its work. Once the second
    // cluster is ready, the operator has also reconciled the existing clusters.
    space
        .apply(&cluster("second", "single-master", json!({})))
        .await?;
    space.wait_ready("second").await?;
    let mut after = objects().await?;
    after.retain(|name, _| !name.contains(" second"));
    ensure!(before == after, "{before:?} became {after:?}");
    Ok(())
}

pub(crate) fn needs_our_nodes(world: &TestEnvironment) -> Option<String> {
    world
        .scripts
        .is_none()
        .then(|| "needs the nodes of a cluster that run.sh has started".to_owned())
}

pub(crate) fn node_of(pod: &Pod) -> String {
    pod.spec
        .as_ref()
        .and_then(|s| s.node_name.clone())
        .unwrap_or_default()
}

pub(crate) async fn wait_for_node(world: &TestEnvironment, name: &str) -> Result<()> {
    let nodes = Api::<Node>::all(world.client.clone());
    wait_until("the node to be back", async || {
        let node = nodes.get(name).await?;
        let ready = node
            .status
            .iter()
            .flat_map(|s| s.conditions.iter().flatten())
            .any(|c| c.type_ == "Ready" && c.status == "True");
        ensure!(ready, "not ready");
        Ok(())
    })
    .await
}

/// A node that runs half of the brokers and name servers loses power. Applications continue with
/// the remaining servers, and no acknowledged message is lost.
async fn power_cut_of_a_node(space: TestNamespace) -> Result<()> {
    let world = &space.world;
    let operators = Api::<Pod>::namespaced(world.client.clone(), OPERATOR_NAMESPACE);
    let list = operators.list(&ListParams::default()).await?;
    let survivor = node_of(list.items.first().context("no operator")?);
    space
        .apply(&cluster("demo", "multi-master", json!({})))
        .await?;
    let clients = space.clients(Some(&survivor)).await?;
    space.wait_ready("demo").await?;
    let brokers = space.pods("demo", "broker").await?;
    let victim = brokers
        .values()
        .map(node_of)
        .find(|node| *node != survivor)
        .context("all brokers are on one node")?;
    let number = victim
        .strip_prefix("node")
        .with_context(|| victim.clone())?
        .to_owned();
    let flow = clients
        .start_traffic(JAVA[1], NAMESRV, "power", RATE)
        .await?;

    let prediction = NodeLossPrediction::ask(&space, "demo", &victim).await?;
    world.script("node-down.sh", &[&number, "kill"]).await?;
    let predicted = prediction.check(&space).await;
    let said = wait_until("the cluster to see it", async || {
        let cluster = space.get::<RocketCluster>("demo").await?;
        let degraded = condition(&cluster, "Degraded", "True")?;
        ensure!(degraded.contains(&victim), "{degraded}");
        let message = condition(&cluster, "Ready", "False")?;
        ensure!(
            message.contains("broker"),
            "it should tell which broker is away: {message}"
        );
        Ok(())
    })
    .await;
    // Start the node again even if the scenario has failed, because other scenarios need the node.
    world.script("node-up.sh", &[&number]).await?;
    said.and(predicted)?;
    wait_for_node(world, &victim).await?;
    space.wait_ready("demo").await?;
    let report = flow.end().await?;
    world.stats.add(
        "multi-master",
        "power cut of a node with a broker and a name server",
        &report,
    );
    check_send_gap(POWER_GAP, &report)
}
