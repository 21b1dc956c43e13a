//! Tests a migration under load. A new cluster takes over the broker groups of two Apache RocketMQ
//! 4.9.7 masters, and hands the groups back. The cluster must take over only after it has copied
//! the masters' whole logs, and must end up as an ordinary cluster.

use std::fs::File;
use std::path::Path;
use std::time::SystemTime;

use admin::send_to;
use anyhow::{Context as _, Result, ensure};
use harness::InFlightLoad;
use harness::jvm::{LOG_CONFIGS, NO_LOGGING, REFLECTION_OPTIONS, SERVER_OPTIONS};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube::Api;
use operator_core::api::{MigrationStep, RocketCluster};
use operator_core::build::BROKER_PORT;
use protocol::body::{MessageQueue, TopicConfig};
use serde_json::{Value, json};

use crate::clients::JAVA;
use crate::kubernetes::{TestNamespace, condition, expect_error_contains, wait_until};
use crate::resilience::rocket;
use crate::scenarios::{NAMESRV, RATE, cluster, needs_our_nodes};
use crate::topics::{admin, list};

/// Names and ports of the old masters.
const MASTERS: [(&str, u16); 2] = [("broker-a", 10_911), ("broker-b", 10_921)];
const TOPIC: &str = "orders";
/// The topic that [`InFlightLoad`] uses. It exists on the first broker group.
const IN_FLIGHT_TOPIC: &str = "payments";
/// `mappedFileSizeCommitLog` of both clusters.
const LOG_FILE_BYTES: usize = 8 << 20;

#[derive(Clone, Copy, PartialEq)]
enum OldBrokerRole {
    Master,
    /// The old broker runs as a slave of the new master that has the same broker name.
    Slave,
}

/// Returns the Kubernetes objects for the old Apache brokers: their volume, their configuration
/// files, and the Service `old` for their name server.
fn old_objects() -> Value {
    let mut files = Value::from_iter(LOG_CONFIGS.map(|name| (name, NO_LOGGING)));
    for (name, port) in MASTERS {
        let common = format!(
            "brokerClusterName=demo\nbrokerName={name}\nlistenPort={port}\nhaListenPort={}\n\
             storePathRootDir=/stores/{name}\nstorePathCommitLog=/stores/{name}/commitlog\n\
             mappedFileSizeCommitLog={LOG_FILE_BYTES}\nwaitTimeMillsInSendQueue=10000\n",
            port + 1
        );
        files[name] = json!(format!("{common}namesrvAddr=127.0.0.1:9876\n"));
        files[format!("{name}-slave")] = json!(format!(
            "{common}namesrvAddr={NAMESRV}\nbrokerRole=SLAVE\nbrokerId=99\n"
        ));
    }

    let claim =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}});
    list(&[
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "old"}, "data": files}),
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "old"}, "spec": claim}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "old"}, "spec": {"selector": {"app": "old"}, "ports": [{"port": 9876}]}}),
    ])
}

/// Returns the pod `old`, which runs `containers` and mounts the volume of the old Apache brokers.
/// Each container gets the same pull policy, resources, security context and mounts.
fn old_pod(containers: impl IntoIterator<Item = Value>) -> Value {
    let containers = Vec::from_iter(containers.into_iter().map(|mut container| {
        container["imagePullPolicy"] = json!("IfNotPresent");
        container["resources"] = json!({"requests": {"cpu": "100m"}});
        container["securityContext"] = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
        container["volumeMounts"] = json!([
            {"name": "tmp", "mountPath": "/tmp"}, {"name": "conf", "mountPath": "/rocketmq/conf"}, {"name": "stores", "mountPath": "/stores"},
        ]);
        container
    }));
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "old", "labels": {"app": "old"}}, "spec": {
        "securityContext": {"runAsNonRoot": true, "runAsUser": 65532, "fsGroup": 65532, "seccompProfile": {"type": "RuntimeDefault"}},
        "automountServiceAccountToken": false, "enableServiceLinks": false, "terminationGracePeriodSeconds": 300,
        "restartPolicy": "Never", "containers": containers,
        "volumes": [
            {"name": "tmp", "emptyDir": {}}, {"name": "conf", "configMap": {"name": "old"}},
            {"name": "stores", "persistentVolumeClaim": {"claimName": "old"}},
        ],
    }})
}

/// Starts Apache's brokers in one pod. If they are started as masters, the pod also runs their name
/// server. Returns the pod's address.
async fn start_old_brokers(space: &TestNamespace, role: OldBrokerRole) -> Result<String> {
    let container = |name: &str, arguments: &[&str]| {
        let paths = ["-Drocketmq.home.dir=/rocketmq", "-cp", "/java/servers/*"];
        let java = [
            &["/jre/bin/java"],
            REFLECTION_OPTIONS,
            SERVER_OPTIONS,
            &paths,
        ]
        .concat();
        let image = format!("{}/clients:dev", space.world.repository);
        json!({"name": name, "image": image, "command": java, "args": arguments})
    };
    let name_server = (role == OldBrokerRole::Master)
        .then(|| container("namesrv", &["org.apache.rocketmq.namesrv.NamesrvStartup"]));

    let brokers = MASTERS.map(|(name, _)| {
        let file = match role {
            OldBrokerRole::Master => format!("/rocketmq/conf/{name}"),
            OldBrokerRole::Slave => format!("/rocketmq/conf/{name}-slave"),
        };
        container(
            name,
            &["org.apache.rocketmq.broker.BrokerStartup", "-c", &file],
        )
    });
    let pod = old_pod(name_server.into_iter().chain(brokers));
    space.apply(&pod).await?;

    wait_until("the old brokers", async || {
        let ip = pod_ip(space, "old").await?;
        for (_, port) in MASTERS {
            admin().broker_runtime_info(&format!("{ip}:{port}")).await?;
        }
        Ok(ip)
    })
    .await
}

/// Shuts down the containers of the pod `old` cleanly, and waits until they have exited.
async fn delete_old_pod(space: &TestNamespace) -> Result<()> {
    space.kubectl(&["delete", "pod", "old"]).await.map(drop)
}

async fn pod_ip(space: &TestNamespace, pod: &str) -> Result<String> {
    let status = space.get::<Pod>(pod).await?.status;
    status
        .and_then(|status| status.pod_ip)
        .context("no address")
}

async fn verify(load: &InFlightLoad, master: &str) -> Result<()> {
    wait_until("all that was acknowledged", async || {
        load.verify(master).await.map_err(anyhow::Error::msg)
    })
    .await
}

async fn wait_for_step(space: &TestNamespace, step: MigrationStep) -> Result<()> {
    wait_until(&format!("both groups to be {step:?}"), async || {
        let status = space.get::<RocketCluster>("demo").await?.status;
        let rows = status.context("no status")?.migration;
        ensure!(
            rows.len() == 2 && rows.iter().all(|row| row.step == step),
            "{rows:?}"
        );
        Ok(())
    })
    .await
}

pub(crate) async fn a_cluster_takes_over_from_apache_masters(space: TestNamespace) -> Result<()> {
    let clients = space.clients(None).await?;
    space.apply(&old_objects()).await?;
    let ip = start_old_brokers(&space, OldBrokerRole::Master).await?;
    let first_old_master = format!("{ip}:{}", MASTERS[0].1);
    wait_until("the old masters", async || {
        let topic = TopicConfig::new(IN_FLIGHT_TOPIC, 1, 6);
        admin().create_topic(&first_old_master, &topic).await?;
        for (_, port) in MASTERS {
            admin()
                .create_topic(&format!("{ip}:{port}"), &TopicConfig::new(TOPIC, 2, 6))
                .await?;
        }
        let table = admin().cluster_info_of(&format!("{ip}:9876")).await?;
        ensure!(table.broker_addr_table.len() == 2, "{table:?}");
        Ok(())
    })
    .await?;
    let old = format!("old.{}.svc:9876", space.name);
    let mut traffic = clients.start_traffic(JAVA[0], &old, TOPIC, RATE).await?;

    let names = MASTERS.map(|(name, _)| name);
    // A short drain period suffices, because the client refreshes its routes every second.
    let migration = json!({"nameServers": [old], "drainPeriod": "3s"});
    let config = json!({"mappedFileSizeCommitLog": LOG_FILE_BYTES, "cleanResourceInterval": 500});
    let broker = json!({"groups": 2, "names": names, "config": config});
    let mut demo = cluster("demo", "2m-2s-async", broker);
    demo["spec"]["bootstrap"] = json!({"migration": migration});
    space.apply(&demo).await?;
    wait_for_step(&space, MigrationStep::InSync).await?;
    if needs_our_nodes(&space.world).is_none() {
        lose_and_recopy_oldest_file(&space, &first_old_master).await?;
    }

    let before = traffic.phase().await?;
    let load = InFlightLoad::new(admin(), IN_FLIGHT_TOPIC, false);
    let take_over = async {
        let patch = json!({"spec": {"bootstrap": {"migration": {"takeOver": names}}}});
        space.patch("demo", &patch).await?;
        wait_for_step(&space, MigrationStep::TakenOver).await
    };
    load.during(&first_old_master, take_over).await?;
    space.wait_ready("demo").await?;
    let after = traffic.end().await?;
    ensure!(after.refused == 0, "sends have failed: {after:?}");

    // Remove the old brokers. The new cluster must still have every message, including those that
    // were sent before it existed.
    delete_old_pod(&space).await?;
    remove_bootstrap(&space).await?;
    let all = u32::try_from(before.acked + after.acked)?;
    clients.consume(NAMESRV, TOPIC, all).await?;
    verify(&load, &new_master(&space, 0).await?).await?;

    give_back(&space, &load).await?;
    clients.consume(&old, TOPIC, all).await?;
    Ok(())
}

/// Makes the first new broker delete its oldest log file, as it would on a volume that is too
/// small. The cluster's status then suggests a remedy. Checks that the broker group stays out of
/// sync until the test applies that remedy.
async fn lose_and_recopy_oldest_file(space: &TestNamespace, old_master: &str) -> Result<()> {
    const POD: &str = "demo-broker-0-0";
    const FILLER_BYTES: usize = 1 << 20;

    // Send filler messages to fill the oldest log file, because only a full file can be deleted.
    let filler = vec![0; FILLER_BYTES];
    let queue = MessageQueue::new("filler", MASTERS[0].0, 0);
    let topic = TopicConfig::new("filler", 1, 6);
    admin().create_topic(old_master, &topic).await?;
    for _ in 0..=LOG_FILE_BYTES / FILLER_BYTES {
        send_to(&admin(), "filler", &queue, old_master, b"", &filler).await?;
    }

    let oldest_file = Path::new(&volume_directory(space, POD).await?)
        .join("store/commitlog/00000000000000000000");
    let copy = new_master(space, 0).await?;
    wait_until("the oldest file to expire", async || {
        if let Ok(file) = File::open(&oldest_file) {
            file.set_modified(SystemTime::UNIX_EPOCH)?;
        }
        admin().delete_expired_commit_log(&copy).await?;
        let runtime = admin().broker_runtime_info(&copy).await?;
        ensure!(runtime.commit_log_min_offset > Some(0), "it is still there");
        Ok(())
    })
    .await?;

    let remedy = ["annotate", "pod", POD, "rocketcluster.io/rebuild=true"];
    wait_until("the incomplete copy to be reported", async || {
        let cluster: RocketCluster = space.get("demo").await?;
        let message = condition(&cluster, "Degraded", "True")?;
        ensure!(message.contains("storage.size"), "{message}");
        ensure!(message.contains(&remedy.join(" ")), "{message}");
        let rows = cluster.status.context("no status")?.migration;
        ensure!(rows[0].step == MigrationStep::Copying, "{rows:?}");
        Ok(())
    })
    .await?;

    let old_uid = space.get::<Pod>(POD).await?.metadata.uid;
    space.kubectl(&remedy).await?;
    space
        .wait_replaced(POD, &old_uid.context("no uid")?)
        .await?;
    wait_for_step(space, MigrationStep::InSync).await
}

/// Returns the directory on this machine that backs the volume of a pod.
async fn volume_directory(space: &TestNamespace, pod: &str) -> Result<String> {
    let claim: PersistentVolumeClaim = space.get(&format!("data-{pod}")).await?;
    let name = claim.spec.and_then(|spec| spec.volume_name);
    let volumes = Api::<PersistentVolume>::all(space.world.client.clone());
    let volume = volumes.get(&name.context("no volume")?).await?;
    let source = volume.spec.and_then(|spec| spec.local);
    Ok(source.context("no local volume")?.path)
}

/// The last step of the migration, in which the slaves restart with their ordinary ids.
async fn remove_bootstrap(space: &TestNamespace) -> Result<()> {
    let patch = json!({"spec": {"bootstrap": null}});
    space.patch("demo", &patch).await?;

    let status = space.wait_ready("demo").await?.status;
    let brokers = status.context("no status")?.brokers;
    let ids = Vec::from_iter(brokers.iter().filter_map(|broker| broker.broker_id));
    ensure!(ids == [0, 1, 0, 1], "the brokers have the ids {ids:?}");
    Ok(())
}

async fn new_master(space: &TestNamespace, group: usize) -> Result<String> {
    let ip = pod_ip(space, &format!("demo-broker-{group}-0")).await?;
    Ok(format!("{ip}:{BROKER_PORT}"))
}

/// Hands the broker groups back to the old Apache brokers, as described under "The way back" in
/// `docs/migration.md`.
async fn give_back(space: &TestNamespace, load: &InFlightLoad) -> Result<()> {
    start_old_brokers(space, OldBrokerRole::Slave).await?;
    for group in 0..MASTERS.len() {
        wait_until("the old broker to follow", async || {
            let status = admin().ha_status(&new_master(space, group).await?).await?;
            ensure!(
                status.in_sync_slave_nums == 2,
                "group {group} lacks a slave"
            );
            Ok(())
        })
        .await?;
    }
    let inspect = async |pod: &str| rocket(space, &["inspect-store", pod]).await;
    let refusal = inspect("broker-0-0").await.err();
    expect_error_contains(
        &refusal.context("a running broker")?,
        "still has running brokers",
    )?;

    let hibernate = async {
        rocket(space, &["hibernate"]).await?;
        wait_until("the brokers to stop", async || {
            let left = space.pods("demo", "broker").await?.len();
            ensure!(left == 0, "{left} are left");
            Ok(())
        })
        .await
    };
    load.during(&new_master(space, 0).await?, hibernate).await?;
    delete_old_pod(space).await?;

    let image = format!("{}/rocketctl:{}", space.world.repository, space.world.tag);
    let mut comparisons = Vec::new();
    for (group, (name, _)) in MASTERS.into_iter().enumerate() {
        let end = inspect(&format!("broker-{group}-0")).await?;
        let file = format!("/rocketmq/conf/{name}");
        let args = ["store", "compare", "-c", &file, "--other", end.trim()];
        comparisons.push(json!({"name": name, "image": image, "args": args}));
    }
    space.apply(&old_pod(comparisons)).await?;
    let phase = wait_until("the comparisons to end", async || {
        let status = space.get::<Pod>("old").await?.status;
        let phase = status.and_then(|status| status.phase).unwrap_or_default();
        ensure!(phase == "Succeeded" || phase == "Failed", "it is {phase}");
        Ok(phase)
    })
    .await?;
    let output = space.kubectl(&["logs", "old", "--all-containers"]).await?;
    ensure!(phase == "Succeeded", "{output}");
    delete_old_pod(space).await?;

    let ip = start_old_brokers(space, OldBrokerRole::Master).await?;
    verify(load, &format!("{ip}:{}", MASTERS[0].1)).await
}
