//! A cluster takes over from two masters of Apache RocketMQ 4.9.7 while messages flow.

use anyhow::{Context as _, Result, ensure};
use harness::jvm::{LOG_CONFIGS, NO_LOGGING, REFLECTION_OPTIONS, SERVER_OPTIONS};
use k8s_openapi::api::core::v1::Pod;
use operator_core::api::{MigrationStep, RocketCluster};
use protocol::body::TopicConfig;
use serde_json::{Value, json};

use crate::clients::JAVA;
use crate::kubernetes::{TestNamespace, wait_until};
use crate::scenarios::{NAMESRV, RATE, cluster};
use crate::topics::{admin, list};

/// Names and ports of the old masters.
const MASTERS: [(&str, u16); 2] = [("broker-a", 10_911), ("broker-b", 10_921)];
const TOPIC: &str = "orders";

/// Apache's name server and masters in one pod, and the Service `old` of the name server.
fn old_cluster(space: &TestNamespace) -> Value {
    let mut files = Value::from_iter(LOG_CONFIGS.map(|name| (name, NO_LOGGING)));
    let container = |name: &str, arguments: &[&str]| {
        let paths = ["-Drocketmq.home.dir=/rocketmq", "-cp", "/java/servers/*"];
        let java = [
            &["/jre/bin/java"],
            REFLECTION_OPTIONS,
            SERVER_OPTIONS,
            &paths,
        ]
        .concat();
        json!({
            "name": name, "image": format!("{}/clients:dev", space.world.repository), "imagePullPolicy": "IfNotPresent",
            "command": java, "args": arguments, "resources": {"requests": {"cpu": "100m"}},
            "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
            "volumeMounts": [{"name": "tmp", "mountPath": "/tmp"}, {"name": "conf", "mountPath": "/rocketmq/conf"}],
        })
    };
    let mut containers = vec![container(
        "namesrv",
        &["org.apache.rocketmq.namesrv.NamesrvStartup"],
    )];
    for (name, port) in MASTERS {
        files[name] = json!(format!(
            "brokerClusterName=demo\nbrokerName={name}\nlistenPort={port}\nnamesrvAddr=127.0.0.1:9876\n\
             storePathRootDir=/tmp/{name}\nstorePathCommitLog=/tmp/{name}/commitlog\n\
             mappedFileSizeCommitLog=67108864\nwaitTimeMillsInSendQueue=10000\n"
        ));
        let file = format!("/rocketmq/conf/{name}");
        containers.push(container(
            name,
            &["org.apache.rocketmq.broker.BrokerStartup", "-c", &file],
        ));
    }
    let labels = json!({"app": "old"});
    list(&[
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "old"}, "data": files}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "old"}, "spec": {"selector": labels, "ports": [{"port": 9876}]}}),
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "old", "labels": labels}, "spec": {
            "securityContext": {"runAsNonRoot": true, "runAsUser": 65532, "fsGroup": 65532, "seccompProfile": {"type": "RuntimeDefault"}},
            "automountServiceAccountToken": false, "enableServiceLinks": false, "terminationGracePeriodSeconds": 0,
            "containers": containers,
            "volumes": [{"name": "tmp", "emptyDir": {}}, {"name": "conf", "configMap": {"name": "old"}}],
        }}),
    ])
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
    space.apply(&old_cluster(&space)).await?;
    wait_until("the old masters", async || {
        let status = space.get::<Pod>("old").await?.status;
        let ip = status
            .and_then(|status| status.pod_ip)
            .context("no address")?;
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
    // The client asks for routes every second.
    let migration = json!({"nameServers": [old], "drainPeriod": "3s"});
    let mut demo = cluster("demo", "multi-master", json!({"groups": 2, "names": names}));
    demo["spec"]["bootstrap"] = json!({"migration": migration});
    space.apply(&demo).await?;
    wait_for_step(&space, MigrationStep::InSync).await?;
    let before = traffic.phase().await?;
    space
        .patch(
            "demo",
            &json!({"spec": {"bootstrap": {"migration": {"takeOver": names}}}}),
        )
        .await?;
    wait_for_step(&space, MigrationStep::TakenOver).await?;
    space.wait_ready("demo").await?;
    let after = traffic.end().await?;
    ensure!(after.refused == 0, "sends have failed: {after:?}");

    // The new cluster alone has every message, also those from before it existed.
    space.kubectl(&["delete", "pod", "old"]).await?;
    let all = u32::try_from(before.acked + after.acked)?;
    clients.consume(NAMESRV, TOPIC, all).await?;
    Ok(())
}
