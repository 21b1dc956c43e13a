//! Tests that back up members of a running dledger group, and start new groups from those backups.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::SystemTime;

use backup::{BackupRepository, BackupSourceStore, restore};
use harness::eventually;
use protocol::body::{SubscriptionGroupConfig, TopicConfig};
use rustix::process::Signal;

use crate::common::load::{AcknowledgedMessages, LoadGenerator, TOPIC};
use crate::group::DLedgerCluster;
use crate::member::TestMember;

const GROUP: &str = "billing";

fn now_ms() -> i64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    i64::try_from(now.unwrap().as_millis()).unwrap()
}

/// Backs up a member repeatedly, until the backup has all messages that were acknowledged before
/// this call. Returns those messages.
async fn back_up(
    cluster: &DLedgerCluster,
    load: &LoadGenerator,
    node: &TestMember,
    to: &Path,
) -> AcknowledgedMessages {
    let acknowledged = load.so_far();
    let leader = cluster.leader(|_| true).await;
    let end = cluster.status(leader).await.unwrap().last_offset as u64;
    let to = BackupRepository::create(to.to_str().unwrap()).unwrap();
    let mut source = BackupSourceStore::new(node.store.clone(), None);
    eventually("the backup has what was acknowledged", async || {
        let created = source.back_up(&to, now_ms()).await.unwrap();
        created.saved_phy_offsets.end >= end
    })
    .await;
    acknowledged
}

/// Returns the number of members and the number of voters in the group, as reported by the member
/// with index `at`.
async fn members(cluster: &DLedgerCluster, at: usize) -> (usize, usize) {
    let status = cluster.status(at).await.unwrap();
    let voters = status.members.iter().filter(|member| member.voter);
    (status.members.len(), voters.count())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_restored_from_backups_has_all_acknowledged_messages() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    for name in ["old", "new"] {
        fs::create_dir(at(name)).unwrap();
    }
    let more = "flushConsumerOffsetInterval=100\nslaveSyncIntervalMs=100\n";
    let mut old = DLedgerCluster::start(&at("old"), 3, "SYNC_FLUSH", more).await;
    let load = old.load();
    old.all_sure().await;
    load.acknowledged(50).await;

    // Create a consumer group, delete it with its offsets, and create it again. The log then
    // contains both the old and the new version of the group.
    let leader = old.leader(|_| true).await;
    let address = old.nodes[leader].address.clone();
    let group = SubscriptionGroupConfig::new(GROUP);
    for offset in [1, 2] {
        if offset == 2 {
            let delete = old.admin.delete_subscription_group(&address, GROUP, true);
            delete.await.unwrap();
        }
        let create = old.admin.create_subscription_group(&address, &group);
        create.await.unwrap();
        let update = old
            .admin
            .update_consumer_offset(&address, GROUP, TOPIC, 0, offset);
        update.await.unwrap();
    }
    let topic = TopicConfig::new("Later", 3, 6);
    old.admin.create_topic(&address, &topic).await.unwrap();
    // Remove one member, so that the backed-up log describes a dledger group of two members.
    let follower = (leader + 1) % 3;
    let gone = old.nodes[3 - leader - follower].name.clone();
    old.admin
        .dledger_remove_member(&address, &gone)
        .await
        .unwrap();
    eventually("the group has two members", async || {
        members(&old, leader).await == (2, 2)
    })
    .await;

    let first = back_up(&old, &load, &old.nodes[follower], &at("first")).await;
    load.acknowledged(50).await;
    let saved = old.nodes[leader].store.join("config");
    eventually("offsets and groups are saved", async || {
        let has = |file: &str, text: &str| {
            let content = fs::read_to_string(saved.join(file)).unwrap_or_default();
            content
                .split_whitespace()
                .collect::<String>()
                .contains(text)
        };
        has("consumerOffset.json", &format!("{TOPIC}@{GROUP}\":{{0:2"))
            && has("subscriptionGroup.json", GROUP)
            && has("topics.json", "Later")
    })
    .await;
    let second = back_up(&old, &load, &old.nodes[leader], &at("second")).await;
    assert!(second.len() > first.len());
    load.acknowledged(50).await;
    load.stop().await;
    // The last backup is made after the broker has stopped.
    let end = old.status(leader).await.unwrap().last_offset as u64;
    old.nodes[leader].signal(Signal::TERM);
    old.nodes[leader].wait();
    let to = BackupRepository::create(at("last").to_str().unwrap()).unwrap();
    let mut source = BackupSourceStore::new(old.nodes[leader].store.clone(), None);
    let last = source.back_up(&to, now_ms()).await.unwrap();
    assert!(last.saved_phy_offsets.end >= end, "{last:?} without {end}");
    old.end().await;

    // Of the three new members, one is restored from the earlier backup, one is restored from the
    // later backup, and one starts empty.
    let mut new = DLedgerCluster::prepare(&at("new"), 3, "SYNC_FLUSH", more).await;
    for (node, from) in [(0, "first"), (1, "second")] {
        let from = BackupRepository::open(at(from).to_str().unwrap()).unwrap();
        let node = &new.nodes[node];
        let wrong = restore(&from, &node.store, None, None).await.unwrap_err();
        assert!(wrong.to_string().contains("dledger group"), "{wrong}");
        restore(&from, &node.store, None, Some(&node.name))
            .await
            .unwrap();
    }
    // Members 0 and 2 are a majority, but they must wait for member 1, which has the longest log.
    for at in [0, 2] {
        new.nodes[at].start();
    }
    for at in [0, 2] {
        eventually("a member says that its word does not count", async || {
            let own = new.status(at).await;
            own.is_some_and(|s| s.members.iter().any(|m| m.id == s.self_id && !m.sure))
        })
        .await;
    }
    new.nodes[1].start();
    new.all_sure().await;
    new.check(0..3, &second).await;
    let leader = new.leader(|_| true).await;
    let address = new.nodes[leader].address.clone();
    let offset = new.admin.consumer_offset(&address, GROUP, TOPIC, 0).await;
    assert_eq!(offset.unwrap(), Some(2));
    let load = new.load();
    load.acknowledged(50).await;
    let later = load.stop().await;
    new.check(0..3, &later).await;
    for at in 0..3 {
        assert_eq!(members(&new, at).await, (3, 3), "member {at}");
        let address = &new.nodes[at].address;
        eventually("each member has the topic and the group", async || {
            let topics = new.admin.topic_configs(address).await.unwrap();
            let groups = new.admin.subscription_groups(address).await.unwrap();
            topics.topic_config_table.contains_key("Later")
                && groups.subscription_group_table.contains_key(GROUP)
        })
        .await;
    }

    // Restore one member of the new group again, this time from a later backup of the old group.
    // The log in that backup is longer. It reaches positions at which the new group has since
    // stored different messages.
    let again = (leader + 1) % 3;
    let node = &mut new.nodes[again];
    node.kill();
    fs::remove_dir_all(&node.store).unwrap();
    let from = BackupRepository::open(at("last").to_str().unwrap()).unwrap();
    restore(&from, &node.store, None, Some(&node.name))
        .await
        .unwrap();
    node.start();
    eventually("the member says that its log is another one", async || {
        let info = new.admin.broker_runtime_info(&new.nodes[again].address);
        let said = info.await.unwrap_or_default().not_ready_reason;
        said.is_some_and(|said| said.contains("empty its volume"))
    })
    .await;
    let node = &mut new.nodes[again];
    node.kill();
    fs::remove_dir_all(&node.store).unwrap();
    node.start();
    new.all_sure().await;
    new.check(0..3, &later).await;
    new.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_of_a_member_is_accessible_only_to_its_owner() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = DLedgerCluster::start(dir.path(), 1, "ASYNC_FLUSH", "").await;
    let member = &cluster.nodes[cluster.leader(|_| true).await];
    let log = member.store.join(format!("dledger-{}", member.name));
    assert_eq!(fs::metadata(log).unwrap().permissions().mode() & 0o077, 0);
}
