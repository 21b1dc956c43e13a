//! Broker groups are added and removed while messages flow.

use admin::send_to;
use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use operator_core::api::RocketCluster;
use protocol::body::{MessageQueue, SubscriptionGroupConfig, TopicConfig};
use serde_json::json;

use crate::clients::JAVA;
use crate::kubernetes::{TestNamespace, condition, pod_incarnations, wait_until};
use crate::maintenance::writable;
use crate::scenarios::{NAMESRV, RATE, cluster};
use crate::topics::admin;

pub(crate) async fn takes(space: &TestNamespace, topic: &str, expected: &[&str]) -> Result<()> {
    wait_until(&format!("{expected:?} to take {topic}"), async || {
        let now = writable(space, topic).await?;
        ensure!(now.iter().eq(expected), "{now:?} take messages");
        Ok(())
    })
    .await
}

async fn broker_address(space: &TestNamespace, pod: &str) -> Result<String> {
    let pods = space.pods("demo", "broker").await?;
    let ip = pods[pod].status.as_ref().and_then(|s| s.pod_ip.clone());
    Ok(format!("{}:10911", ip.context("no address")?))
}

/// Creates `topic` and the consumer group `group`, but only on the broker in `pod`. `unread` is the
/// name of a topic that the group must appear not to have consumed yet, so offset 0 is committed
/// for it.
pub(crate) async fn create(
    space: &TestNamespace,
    pod: &str,
    topic: &str,
    group: &str,
    unread: &str,
) -> Result<()> {
    let broker = broker_address(space, pod).await?;
    let admin = admin();
    let topic = TopicConfig {
        topic_name: topic.to_owned(),
        ..TopicConfig::default()
    };
    admin.create_topic(&broker, &topic).await?;
    let config = SubscriptionGroupConfig::new(group);
    admin.create_subscription_group(&broker, &config).await?;
    Ok(admin
        .update_consumer_offset(&broker, group, unread, 0, 0)
        .await?)
}

/// Adds a second broker group, which must get the topics of the first group before it accepts
/// messages. Then removes the second group. At that point, the second group has a topic that no
/// other group has, and some of its consumers never come back online. No message may be lost, and
/// no remaining broker may be touched.
///
/// Finally, adds and removes the group once more. This removal must wait for consumers that ran
/// only while the group was gone.
pub(crate) async fn a_group_comes_and_goes_while_messages_flow(space: TestNamespace) -> Result<()> {
    space
        .apply(&cluster("demo", "multi-master", json!({"groups": 1})))
        .await?;
    let clients = space.clients(None).await?;
    space.wait_ready("demo").await?;
    let before = pod_incarnations(&space.pods("demo", "broker").await?);
    let flow = clients
        .start_traffic(JAVA[1], NAMESRV, "growing", RATE)
        .await?;
    let scale = async |groups: &str| {
        let replicas = format!("--replicas={groups}");
        space
            .kubectl(&["scale", "rocketcluster/demo", &replicas])
            .await
    };
    scale("2").await?;
    takes(&space, "growing", &["broker-0", "broker-1"]).await?;
    space.wait_ready("demo").await?;

    let broker = "demo-broker-1-0";
    create(&space, broker, "only-there", "reports", "growing").await?;
    takes(&space, "only-there", &["broker-1"]).await?;
    scale("1").await?;
    takes(&space, "growing", &["broker-0"]).await?;
    takes(&space, "only-there", &["broker-0"]).await?;
    wait_until("the group that is offline to be named", async || {
        let message = condition(&space.get("demo").await?, "Degraded", "True")?;
        let named = message.contains("consumer group reports is offline and has ");
        ensure!(named, "{message}");
        Ok(())
    })
    .await?;
    ensure!(
        space.pods("demo", "broker").await?.len() == 2,
        "removed too early"
    );
    let ignored = json!({"spec": {"broker": {"scaleIn": {"ignoredConsumerGroups": ["reports"]}}}});
    space.patch("demo", &ignored).await?;
    wait_until("the group to be removed", async || {
        let cluster: RocketCluster = space.get("demo").await?;
        let pods = space.pods("demo", "broker").await?;
        let status = cluster.status.as_ref().context("no status")?;
        ensure!(pods.len() == 1, "{:?}", status.scale_in);
        condition(&cluster, "Progressing", "False").map(drop)
    })
    .await?;
    let claims = space
        .list::<PersistentVolumeClaim>("rocketcluster.io/group=1")
        .await?;
    ensure!(claims.len() == 1, "the volume is gone");
    let report = flow.end().await?;
    space
        .world
        .stats
        .add("multi-master", "a group added and removed", &report);
    let after = pod_incarnations(&space.pods("demo", "broker").await?);
    ensure!(before == after, "{before:?} became {after:?}");

    // The removed broker group is added again with its old volume, and receives the metadata that
    // was created in its absence.
    clients.produce(NAMESRV, "later", 10).await?;
    create(&space, "demo-broker-0-0", "unused", "nightly", "only-there").await?;
    scale("2").await?;
    takes(&space, "later", &["broker-0", "broker-1"]).await?;

    // The re-added broker still has the topic `only-there` on its old volume, but has never seen
    // the consumer group `nightly`.
    let returned_broker = broker_address(&space, broker).await?;
    let queue = MessageQueue::new("only-there", "broker-1", 1);
    send_to(&admin(), "shop", &queue, &returned_broker, b"", b"x").await?;
    let offset = admin()
        .consumer_offset(&returned_broker, "nightly", "only-there", 1)
        .await?;
    ensure!(offset == Some(0), "nightly would begin at {offset:?}");

    // Create the consumer group `weekly` only on the first broker. The re-added broker is running,
    // but never learns of this group.
    create(&space, "demo-broker-0-0", "unused", "weekly", "only-there").await?;
    scale("1").await?;
    wait_until("the drain to wait for both consumer groups", async || {
        let status = space.get::<RocketCluster>("demo").await?.status;
        let scale_in = status.and_then(|status| status.scale_in);
        let message = scale_in.context("no group is being removed")?.message;
        for reader in ["nightly", "weekly"] {
            let is_named = message.contains(&format!("consumer group {reader} is offline"));
            ensure!(is_named, "{message}");
        }
        Ok(())
    })
    .await
}
