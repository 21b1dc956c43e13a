//! Tests recovery from a disaster: a namespace is lost with its volumes and Secrets, and the same
//! manifest is applied again.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::{Pod, Secret};
use operator_core::api::{RocketBackup, RocketCluster, RocketTopic};
use remoting::Credentials;
use serde_json::{Value, json};

use crate::backup::s3;
use crate::kubernetes::{TestNamespace, condition, wait_until};
use crate::scenarios::{NAMESRV, cluster};
use crate::security::client_options;
use crate::topics::{admin, check_ready, list, object};

/// The name of the scenario, from which the name of its namespace is derived.
const SCENARIO: &str = "the_same_file_restores_a_lost_namespace";
/// The name from which the object store's namespace is derived. The object store has its own
/// namespace, so that it survives the loss of the cluster's namespace.
const OUTSIDE: &str = "outside_of_a_lost_namespace";
const GROUPS: i32 = 3;
const MESSAGES: u32 = 60;

pub(crate) async fn the_same_file_restores_a_lost_namespace(space: TestNamespace) -> Result<()> {
    let outside = space.world.namespace(OUTSIDE).await?;
    let played = lose_and_restore(&space, &outside).await;
    space.world.delete_namespaces(OUTSIDE).await;
    played
}

async fn lose_and_restore(space: &TestNamespace, outside: &TestNamespace) -> Result<()> {
    let store = s3(outside);
    outside.apply(&store).await?;
    let backup = json!({"to": "s3://backups/e2e", "secretRef": {"name": "s3"}, "every": "2s", "restoreWhenEmpty": true, "drill": {}});
    let mut demo = cluster(
        "demo",
        "2m-2s-async",
        json!({"groups": GROUPS, "backup": backup}),
    );
    demo["spec"]["nameServer"]["replicas"] = json!(1);
    demo["spec"]["security"] = json!({"authentication": {}, "tls": {"mode": "Permissive"}});
    let file = list(&[
        store["items"][2].clone(),
        demo,
        object(
            "RocketTopic",
            "orders",
            json!({"clusterRef": {"name": "demo"}}),
        ),
        object(
            "RocketUser",
            "shop",
            json!({"clusterRef": {"name": "demo"}, "publish": ["orders"]}),
        ),
    ]);

    let first = apply_and_send(space, &file, 0).await?;
    ensure!(
        first.status.context("no status")?.restored_at.is_none(),
        "the first day is no restore"
    );
    let saved = stored(space).await?;
    ensure!(saved >= i64::from(MESSAGES), "{saved} messages are stored");
    space
        .apply(&object(
            "RocketBackup",
            "last",
            json!({"clusterRef": {"name": "demo"}}),
        ))
        .await?;
    wait_until("a backup and a drill", async || {
        let backup = space.get::<RocketBackup>("last").await?.status;
        let backup = backup.context("no status")?;
        ensure!(backup.completed_at.is_some(), "{:?}", backup.conditions);
        let status = space.get::<RocketCluster>("demo").await?.status;
        let drill = status
            .and_then(|status| status.restore_drill)
            .context("no drill")?;
        ensure!(drill.succeeded, "{}", drill.message);
        Ok(())
    })
    .await?;

    let delete = ["delete", "namespace", space.name.as_str(), "--wait=false"];
    space.kubectl(&delete).await?;
    wait_until("the namespace to be gone", async || {
        space.world.namespace(SCENARIO).await
    })
    .await?;
    apply_and_send(space, &file, saved).await?;
    wait_until("the warning of old credentials", async || {
        let demo = space.get::<RocketCluster>("demo").await?;
        let said = condition(&demo, "SecurityWarning", "True")?;
        ensure!(said.contains("restored from a backup"), "{said}");
        Ok(())
    })
    .await
}

/// Applies the manifest `file`, and waits until the brokers have `expected` messages. Then sends
/// more messages, signed with the client user's credentials.
async fn apply_and_send(
    space: &TestNamespace,
    file: &Value,
    expected: i64,
) -> Result<RocketCluster> {
    space.apply(file).await?;
    let clients = space.clients(None).await?;
    let demo = space.wait_ready("demo").await?;
    wait_until("the topic with its messages", async || {
        let topic = space.get::<RocketTopic>("orders").await?;
        check_ready(topic.metadata.generation, topic.status)?;
        let found = stored(space).await?;
        ensure!(found == expected, "{found} of {expected} messages");
        Ok(())
    })
    .await?;
    let signed = clients.with(&client_options(space).await?);
    signed.produce(NAMESRV, "orders", MESSAGES).await?;
    Ok(demo)
}

/// Returns the total number of messages on all masters. The requests are signed as the user
/// `admin`, with the password that is currently in that user's Secret.
async fn stored(space: &TestNamespace) -> Result<i64> {
    let secret = space.get::<Secret>("demo-rocketmq-admin").await?.data;
    let password = secret.and_then(|mut data| data.remove("password"));
    let admin = admin().signed_as(Some(Arc::new(Credentials {
        access_key: "admin".to_owned(),
        secret_key: String::from_utf8(password.context("no password")?.0)?,
        security_token: None,
    })));
    let mut messages = 0;
    for group in 0..GROUPS {
        let pod = space.get::<Pod>(&format!("demo-broker-{group}-0")).await?;
        let ip = pod.status.and_then(|status| status.pod_ip);
        let broker = format!("{}:10911", ip.context("no address")?);
        let topic = admin.topic_config(&broker, "orders").await?;
        for queue in 0..topic.context("no topic")?.read_queue_nums {
            messages += admin.max_offset(&broker, "orders", queue).await?;
        }
    }
    Ok(messages)
}
