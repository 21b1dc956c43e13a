//! Compares a cluster with the simulation's ledger after all faults have been repaired. If a check
//! returns `Err`, the check may still succeed on a retry. If a check panics, the failure is final.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use protocol::header::PullMessageResponseHeader;

use crate::client::{Clients, consumer_group, message_id};
use crate::cluster::CLIENT_NETWORK;
use crate::ledger::{
    COMPACTED_TOPIC, Ledger, MessageId, ORDERED_TOPIC, QUEUES, Queue, ResourceKind, SendOutcome,
    TOPIC, message_group,
};
use crate::topology::{Mode, group_name};

const PULL_BATCH: i32 = 1_024;

/// The data that one member serves.
#[derive(Debug, Default, PartialEq)]
struct ReplicaContent {
    queues: BTreeMap<Queue, Vec<MessageId>>,
    offset: Option<i64>,
    resources: BTreeSet<(ResourceKind, String)>,
    /// The number of messages in each topic, for the topics that the ledger tracks as resources.
    topic_sizes: BTreeMap<String, usize>,
}

/// Returns the address of a group's master once the group has settled: all members are in sync, and
/// every name server lists all members.
pub(crate) async fn settled_master(
    clients: &Clients,
    group: u8,
    members: &[String],
) -> Result<String> {
    let admin = &clients.admin;
    let mut masters = BTreeSet::new();
    for address in members {
        let is_master = match clients.topology.mode {
            Mode::DLedger => {
                let status = admin.dledger_status(address).await?;
                let is_leader = status.state == protocol::body::DLedgerState::Leader;
                let mut all = status.members.iter();
                let is_complete = all.all(|m| m.sure && m.recently_active && m.may_lead);
                ensure!(is_complete || !is_leader, "not in sync: {status:?}");
                is_leader
            }
            mode if mode.has_controller() => {
                let status = admin.failover_status(address).await?;
                ensure!(
                    status.problem.is_none(),
                    "{:?} at {address}",
                    status.problem
                );
                let in_sync = status.state.as_ref().map_or(0, |state| state.in_sync.len());
                let is_eligible = status.report.is_trusted && status.report.may_lead;
                let is_complete = in_sync == members.len() && status.has_controller;
                ensure!(is_eligible && is_complete, "not in sync: {status:?}");
                let listed = status.state.map_or(0, |state| state.members.len());
                ensure!(
                    listed == members.len(),
                    "an election would wait for a former member"
                );
                status.is_master
            }
            _ => {
                let status = admin.ha_status(address).await?;
                let is_complete = status.in_sync_slave_nums as usize == members.len() - 1;
                ensure!(is_complete || !status.master, "not in sync: {status:?}");
                status.master
            }
        };
        masters.extend(is_master.then_some(address));
    }

    ensure!(masters.len() == 1, "the masters are {masters:?}");
    let master = masters.pop_first().unwrap();
    for name_server in admin.name_server_addresses().await? {
        let table = admin.cluster_info_of(&name_server.to_string()).await?;
        let listed = table.broker_addr_table.get(&group_name(group));
        let listed = &listed.context("not registered")?.broker_addrs;
        let has_all = members.iter().all(|m| listed.values().any(|one| one == m));
        ensure!(
            has_all && listed.get(&0) == Some(master),
            "a wrong route: {listed:?} at {name_server}"
        );
    }

    Ok(master.clone())
}

/// Checks that the member has every key of the compacted topic.
pub(crate) async fn check_keys(clients: &Clients, group: u8, address: &str) -> Result<()> {
    let admin = &clients.admin;
    let expected = clients.ledger.lock().group(group).keys;
    if expected > 0 {
        let (_, header) = admin.pull(address, COMPACTED_TOPIC, 0, 0, 1).await?;
        let pull = admin.pull(address, COMPACTED_TOPIC, 0, header.min_offset, PULL_BATCH);
        let keys = BTreeSet::from_iter(pull.await?.0.into_iter().map(|message| message.body));
        ensure!(
            keys.len() == expected,
            "{address} has only the keys {keys:?}"
        );
    }
    Ok(())
}

async fn read_replica(clients: &Clients, group: u8, address: &str) -> Result<ReplicaContent> {
    let admin = &clients.admin;
    let mut content = ReplicaContent::default();
    check_keys(clients, group, address).await?;
    let expired = |header: &PullMessageResponseHeader| {
        if clients.topology.expires_files {
            header.min_offset as usize
        } else {
            0
        }
    };

    for (topic, queue_id) in QUEUES {
        let queue = content.queues.entry((topic, queue_id)).or_default();
        loop {
            let pull = admin.pull(address, topic, queue_id, queue.len() as i64, PULL_BATCH);
            let (messages, mut header) = pull.await?;

            // Retention deletes a log file shortly before it deletes the queue entries that point
            // to the file. So the first returned message may have a higher offset than the reported
            // minimum offset.
            if let Some(first) = messages.first() {
                header.min_offset = first.queue_offset;
            }
            if expired(&header) > queue.len() {
                let mut ledger = clients.ledger.lock();
                let audited =
                    ledger.group(group).audited[&(topic, queue_id)].get(..expired(&header));
                *queue = audited.context("a new message has expired")?.to_vec();
                continue;
            }

            for message in &messages {
                assert_eq!(
                    message.queue_offset,
                    queue.len() as i64,
                    "a queue has a gap"
                );
                assert!(
                    message.born_host.to_string().starts_with(CLIENT_NETWORK)
                        || clients.topology.escapes(),
                    "a message has another sender: {}",
                    message.born_host
                );
                let id = message_id(&message.body);
                clients.ledger.lock().check_unchanged(group, id, message);
                queue.push(id);
            }

            if messages.is_empty() || queue.len() as i64 >= header.max_offset {
                break;
            }
        }
    }

    // Read this member's own consumer offsets. A member may forward the query for a single offset,
    // but never forwards GET_ALL_CONSUMER_OFFSET.
    let request = harness::request(protocol::request_code::GET_ALL_CONSUMER_OFFSET, &[]);
    let table = harness::json_body(&admin.call(address, request).await?);
    let offset =
        |group| table["offsetTable"][format!("{TOPIC}@{}", consumer_group(group))]["0"].as_i64();
    assert_eq!(
        offset(1 - group),
        None,
        "an offset has reached another broker group"
    );

    content.offset = offset(group);
    let keys = table["offsetTable"].as_object().unwrap().keys();
    let offsets = keys.map(|key| key.split_once('@').unwrap().1.to_owned());
    let topics = admin.topic_configs(address).await?.topic_config_table;
    let groups = admin.subscription_groups(address).await?;
    let users = admin.users(address, "").await?;
    let groups = groups.subscription_group_table.into_keys();
    let request = harness::request(protocol::request_code::GET_ALL_MESSAGE_REQUEST_MODE, &[]);
    let modes = harness::json_body(&admin.call(address, request).await?);
    let modes = modes["messageRequestModeMap"][TOPIC].as_object();
    let popping = modes
        .into_iter()
        .flatten()
        .filter(|(_, row)| row["mode"] == "POP");

    for topic in topics.keys().filter(|name| name.starts_with("name-")) {
        let (messages, header) = admin.pull(address, topic, 0, 0, PULL_BATCH).await?;
        content
            .topic_sizes
            .insert(topic.clone(), expired(&header) + messages.len());
    }

    content.resources = topics
        .into_keys()
        .map(|name| (ResourceKind::Topic, name))
        .chain(groups.map(|name| (ResourceKind::ConsumerGroup, name)))
        .chain(offsets.map(|name| (ResourceKind::ConsumerOffset, name)))
        .chain(popping.map(|(name, _)| (ResourceKind::RequestMode, name.clone())))
        .chain(users.into_iter().map(|u| (ResourceKind::User, u.username)))
        .filter(|(_, name)| name.starts_with("name-"))
        .collect();

    Ok(content)
}

/// Pulls once at the end of each queue, so that the consumers move past any fork of the log that
/// occurred in this episode. Without these pulls, the master would rewind the consumers to the fork
/// in a later episode.
async fn cross_forks(clients: &Clients, group: u8, master: &str) -> Result<()> {
    for consumers in ["readers", &consumer_group(group)] {
        for (topic, queue_id) in &QUEUES[..2] {
            let end = clients.admin.max_offset(master, topic, *queue_id).await?;
            let pull = harness::pull_request(consumers, topic, *queue_id, end, "*", 0);
            clients.admin.invoke(master, pull).await?;
        }
    }
    Ok(())
}

/// Checks all members against the ledger. `groups` has the addresses of each group's members.
pub(crate) async fn audit(clients: &Clients, groups: &[Vec<String>]) -> Result<()> {
    for (group, members) in (0..).zip(groups) {
        let master = settled_master(clients, group, members).await?;
        let may_fork = clients.ledger.lock().expectations.may_fork;
        if may_fork {
            cross_forks(clients, group, &master).await?;
        }
    }

    let mut contents = Vec::new();
    for (group, members) in (0..).zip(groups) {
        let reads = members.iter().map(|one| read_replica(clients, group, one));
        let mut replicas = try_join_all(reads).await?;
        let last = replicas.pop().unwrap();
        for other in replicas {
            let mut queues = other.queues.iter().zip(&last.queues);
            let difference = queues.find(|(first, second)| first != second);
            ensure!(
                difference.is_none(),
                "members of group {group} have different messages: {difference:?}"
            );
            ensure!(
                other.offset == last.offset,
                "members have different offsets"
            );
            let difference = Vec::from_iter(other.resources.symmetric_difference(&last.resources));
            ensure!(
                difference.is_empty(),
                "only some members have {difference:?}"
            );
            let sizes = [&other.topic_sizes, &last.topic_sizes];
            ensure!(sizes[0] == sizes[1], "topics differ in size: {sizes:?}");
        }

        let committed = clients.ledger.lock().group(group).committed_offset;
        ensure!(last.offset >= committed, "a commit to a slave is lost");
        contents.push(last);
    }

    let mut ledger = clients.ledger.lock();
    check_sends(&mut ledger, &contents)?;
    for (group, content) in (0..).zip(contents) {
        check_group(&mut ledger, group, content);
    }
    Ok(())
}

fn check_sends(ledger: &mut Ledger, contents: &[ReplicaContent]) -> Result<()> {
    let mut places = BTreeMap::new();
    let mut owners = BTreeMap::new();
    for (group, content) in (0..).zip(contents) {
        for (&(topic, queue_id), ids) in &content.queues {
            for (offset, &id) in ids.iter().enumerate() {
                let before = places.insert(id, (group, offset));
                let may_have_escaped =
                    |(other, _)| other != group && ledger.at_least_once.contains(&id);
                assert!(
                    before.is_none_or(may_have_escaped),
                    "a message is stored twice: {id}"
                );
                if topic == ORDERED_TOPIC && !ledger.has_moved_message_groups {
                    let owner = owners.entry(message_group(id)).or_insert((group, queue_id));
                    assert_eq!(*owner, (group, queue_id), "a message group has moved: {id}");
                }
            }
        }
    }

    let mut last_offsets = BTreeMap::new();
    let mut acknowledged = 0;
    for (id, send) in ledger.sends.iter_mut().enumerate() {
        let (group, offset) = places.get(&id).copied().unzip();
        let is_misdirected = send.group.zip(group).is_some_and(|(a, b)| a != b);
        assert!(
            !is_misdirected,
            "a message has reached another broker group: {id}"
        );

        let may_be_lost = ledger.expectations.may_lose_unconfirmed
            && !(send.is_timer && ledger.expectations.keeps_timer_messages);
        match (&send.outcome, offset) {
            (SendOutcome::Refused(why), Some(_)) => {
                panic!("a refused message is stored: {id} {why}")
            }
            (SendOutcome::Acknowledged(promised), Some(offset)) => {
                assert!(
                    promised.is_none_or(|at| at == offset),
                    "a message has moved: {id}"
                );
                if let Some(connection) = send.connection {
                    let last = last_offsets.insert((connection, send.queue), offset);
                    assert!(
                        last < Some(offset),
                        "a message has overtaken another one: {id}"
                    );
                }
                acknowledged += 1;
            }
            (SendOutcome::Acknowledged(_), None) if may_be_lost => {
                send.outcome = SendOutcome::Lost;
            }
            (SendOutcome::Acknowledged(promised), None) => {
                ensure!(
                    promised.is_some(),
                    "an acknowledged message has not arrived: {id}"
                );
                panic!("an acknowledged message is lost: {id}");
            }
            _ => {}
        }
    }

    tracing::info!(acknowledged, stored = places.len(), "audit");
    Ok(())
}

fn check_group(ledger: &mut Ledger, group: u8, content: ReplicaContent) {
    let may_lose_unacknowledged = ledger.expectations.may_lose_unacknowledged;
    let may_lose_audited = ledger.expectations.may_lose_audited;
    let known = ledger.group(group);
    for (queue, ids) in &known.audited {
        assert!(
            content.queues[queue].starts_with(ids) || may_lose_audited,
            "a message that all members had is lost: {queue:?}"
        );
    }

    for ((queue, offset), id) in std::mem::take(&mut known.delivered) {
        assert!(
            content.queues[&queue].get(offset) == Some(&id) || may_lose_unacknowledged,
            "a message that a consumer has seen is lost: {id}"
        );
    }

    for (queue, ids) in &content.queues {
        let places = (0..).map(|offset| (*queue, offset));
        known.delivered.extend(places.zip(ids.iter().copied()));
    }
    for (resource, exists) in &known.resources {
        assert!(
            content.resources.contains(resource) == *exists,
            "a change has succeeded without effect: {resource:?}, created: {exists}"
        );
    }

    known.committed_offset = None;
    (known.audited, known.audited_offset) = (content.queues, content.offset);
}
