//! Tests of groups that start from a store that was converted from a DLedger group of Apache
//! RocketMQ.
//!
//! Each fixture was written by three Java brokers, with log files of 64 KiB. The first leader
//! stored messages and batches. It then stored a batch of 120 messages that its followers did not
//! get, and was killed. The second leader stored more messages and batches, offsets and delayed
//! messages. It then stored one message while it had no follower, and was stopped (or killed, in
//! the 5.3.3 fixture).
//!
//! `acknowledged.txt` lists the topic, queue, offset, message id and key of each acknowledged
//! message, except for the delayed ones.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use admin::{MessageKeyKind, MessageKeyQuery};
use harness::eventually;
use protocol::message::MessageId;
use store::{JavaDLedgerPaths, JavaDLedgerStore, RealDisk};

use crate::group::DLedgerCluster;

const FILE_SIZE: i64 = 64 << 10;
/// The sizes with which the fixtures were written.
const SIZES: &str = "mappedFileSizeCommitLog=65536\nmaxHashSlotNum=500\nmaxIndexNum=2000\n";

struct JavaGroup {
    /// The stores of the three Java brokers, sorted by their last log entries. The order is: the
    /// first leader, the follower, the second leader.
    members: Vec<JavaDLedgerPaths>,
    acknowledged: String,
}

impl JavaGroup {
    fn unpack(version: &str, to: &Path) -> Self {
        let name = format!("{version}-dledger");
        let fixtures = Path::new("store/tests/fixtures");
        let compressed = fs::read(fixtures.join(format!("{name}.tar.xz"))).unwrap();
        let mut archive = Vec::new();
        lzma_rs::xz_decompress(&mut &compressed[..], &mut archive).unwrap();
        let mut archive = tar::Archive::new(&archive[..]);

        // Give the unpacked files the current time as their modification time. With their original
        // modification times, the broker's retention would delete the files.
        archive.set_preserve_mtime(false);
        archive.unpack(to).unwrap();
        let dir = to.join(name);
        let mut members = ["n0", "n1", "n2"].map(|id| JavaDLedgerPaths::new(&dir.join(id), id));
        members.sort_by_cached_key(|paths| {
            let last = JavaDLedgerStore::open(paths.clone()).unwrap().last_entry();
            (last.term, last.index)
        });
        Self {
            members: members.into(),
            acknowledged: fs::read_to_string(dir.join("acknowledged.txt")).unwrap(),
        }
    }
}

/// Converts this Java store into the store of the member with the same id. Returns the index of
/// that member.
fn convert(java: &JavaDLedgerPaths, cluster: &DLedgerCluster) -> usize {
    let at = cluster.nodes.iter().position(|n| n.name == java.self_id);
    let store = JavaDLedgerStore::open(java.clone()).unwrap();
    assert_eq!(store.losses().unwrap(), [""; 0]);
    let to = &cluster.nodes[at.unwrap()].store;
    store.convert(to, &RealDisk, &mut |_, _| {}).unwrap();
    at.unwrap()
}

/// Key and id of the messages of a queue, by their offsets.
async fn read_queue(
    cluster: &DLedgerCluster,
    address: &str,
    topic: &str,
    queue: i32,
) -> BTreeMap<i64, (String, MessageId)> {
    let mut found = BTreeMap::new();
    let mut offset = cluster
        .admin
        .min_offset(address, topic, queue)
        .await
        .unwrap();

    loop {
        let pulled = cluster.admin.pull(address, topic, queue, offset, 32).await;
        let (messages, header) = pulled.unwrap();
        for m in messages {
            let id = MessageId {
                host: m.store_host,
                phy_offset: m.physical_offset,
            };
            found.insert(m.queue_offset, (m.properties["KEYS"].clone(), id));
        }
        if std::mem::replace(&mut offset, header.next_begin_offset) == offset {
            return found;
        }
    }
}

/// Waits until the member `at` has the fixture's topics and consumer group. This takes a moment,
/// because the first leader of the converted group has to append this metadata to the log.
async fn has_metadata(cluster: &DLedgerCluster, at: usize) {
    let admin = &cluster.admin;
    let address = &cluster.nodes[at].address;
    for (name, queues) in [("Orders", 4), ("Early", 1), ("Later", 1), ("Unused", 3)] {
        eventually(name, async || {
            let topic = admin.topic_config(address, name).await.unwrap();
            topic.is_some_and(|topic| topic.write_queue_nums == queues)
        })
        .await;
    }
    eventually("the consumer group", async || {
        let group = admin.subscription_group(address, "billing").await.unwrap();
        group.is_some_and(|group| group.retry_max_times == 7)
    })
    .await;
}

/// Checks that the member `at` has the consumer offsets, and all messages from `log_start` on.
async fn check(cluster: &DLedgerCluster, at: usize, java: &JavaGroup, log_start: i64) {
    let admin = &cluster.admin;
    let address = &cluster.nodes[at].address;
    cluster.shows_all(at).await;
    let mut expected = BTreeMap::<_, BTreeMap<_, _>>::new();
    for line in java.acknowledged.lines() {
        let words: Vec<&str> = line.split(' ').collect();
        let queue = expected.entry((words[0], words[1].parse::<i32>().unwrap()));
        let queue = queue.or_default();
        let id = MessageId::parse(words[3]).unwrap();
        if id.phy_offset >= log_start {
            queue.insert(words[2].parse::<i64>().unwrap(), (words[4].to_owned(), id));
        }
    }

    for ((topic, queue), expected) in expected {
        // To check the key index, look up only the last key of the topic `Orders`. Older keys may
        // be missing, because Apache 4.9.7 deleted its index when it was started after a kill.
        let last = expected.last_key_value().filter(|_| topic == "Orders");
        let last = last.map(|(_, (key, _))| key);

        // The consume queues and the key index are updated shortly after an entry is committed, so
        // poll.
        eventually("every message at its place", async || {
            let mut found = read_queue(cluster, address, topic, queue).await;
            if (topic, queue) == ("Orders", 1) {
                let tail = found.pop_last().map(|(_, (key, _))| key);
                if tail.as_deref() != Some("uncommitted") {
                    return Err(format!("the last message is {tail:?}"));
                }
            }
            if let Some(key) = last {
                let query = MessageKeyQuery::new(topic, MessageKeyKind::Key, key, 8);
                let by_key = admin.query_message(address, &query);
                if by_key.await.unwrap().len() != 1 {
                    return Err(format!("the index lacks {key}"));
                }
            }
            let is_same = found == expected;
            is_same
                .then_some(())
                .ok_or(format!("{topic} {queue}: {found:?}"))
        })
        .await;

        for (key, id) in expected.values() {
            let message = admin.view_message(address, id.phy_offset).await.unwrap();
            assert_eq!(&message.unwrap().properties["KEYS"], key);
        }
    }

    for queue in 0..4 {
        eventually("the offsets", async || {
            let offset = admin.consumer_offset(address, "billing", "Orders", queue);
            offset.await.unwrap() == Some(i64::from(queue) + 20)
        })
        .await;
    }
}

/// Converts the Java store for one member, and lets the other members replicate that store. Then
/// checks that the group survives the loss of the converted member.
async fn take_over(version: &str, deleted_files: i64, delayed: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let java = JavaGroup::unpack(version, dir.path());
    let source = &java.members[2];
    for n in 0..deleted_files {
        fs::remove_file(source.data_dirs[0].join(format!("{:020}", n * FILE_SIZE))).unwrap();
    }
    let log_start = deleted_files * FILE_SIZE;
    let mut cluster = DLedgerCluster::prepare(dir.path(), 3, "ASYNC_FLUSH", SIZES).await;
    let converted = convert(source, &cluster);
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.all_sure().await;
    assert_eq!(cluster.all_level().await, converted);
    let later = async |cluster: &DLedgerCluster, at: usize| {
        let found = read_queue(cluster, &cluster.nodes[at].address, "Later", 0).await;
        let mut keys: Vec<String> = found.into_values().map(|(key, _)| key).collect();
        keys.sort();
        keys
    };
    for at in 0..3 {
        has_metadata(&cluster, at).await;
        eventually("the delayed messages", async || {
            let keys = later(&cluster, at).await;
            (keys == delayed).then_some(()).ok_or(format!("{keys:?}"))
        })
        .await;
        check(&cluster, at, &java, log_start).await;
    }

    cluster.nodes[converted].kill();
    let leader = cluster.leader(|_| true).await;
    has_metadata(&cluster, leader).await;
    let load = cluster.load();
    load.acknowledged(100).await;
    cluster.check([leader], &load.stop().await).await;
    check(&cluster, leader, &java, log_start).await;
    assert_eq!(later(&cluster, leader).await, delayed);
    // The queue of `Early` has messages only in the first log file. Its end offset must be kept
    // even if that file was deleted.
    let address = &cluster.nodes[leader].address;
    let end = cluster.admin.max_offset(address, "Early", 0).await;
    assert_eq!(end.unwrap(), 3);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn takes_over_a_4_9_7_group_whose_first_file_is_deleted() {
    take_over("4.9.7", 1, &["delivered", "level"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn takes_over_a_5_3_3_group_that_was_killed() {
    take_over("5.3.3", 0, &["delivered", "level", "timer"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn takes_over_a_5_5_0_group() {
    take_over("5.5.0", 0, &["delivered", "level", "timer"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_converted_member_whose_log_has_diverged_does_not_join() {
    let dir = tempfile::tempdir().unwrap();
    let java = JavaGroup::unpack("4.9.7", dir.path());
    let mut cluster = DLedgerCluster::prepare(dir.path(), 3, "ASYNC_FLUSH", SIZES).await;
    let diverged = convert(&java.members[0], &cluster);
    let most_recent = convert(&java.members[2], &cluster);
    for node in &mut cluster.nodes {
        node.start();
    }
    let node = &cluster.nodes[diverged];
    eventually("the member says that its log is another one", async || {
        let info = cluster.admin.broker_runtime_info(&node.address).await;
        let said = info.unwrap_or_default().not_ready_reason;
        said.is_some_and(|said| said.contains("empty its volume"))
    })
    .await;

    let node = &mut cluster.nodes[diverged];
    node.kill();
    fs::remove_dir_all(&node.store).unwrap();
    node.start();
    cluster.all_sure().await;
    check(&cluster, most_recent, &java, 0).await;
    cluster.end().await;
}
