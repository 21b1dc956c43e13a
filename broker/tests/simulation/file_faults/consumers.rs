//! Checks that each kind of consumer gets the messages that were stored before a fault, unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use admin::{MessageExt, MessageKeyKind, MessageKeyQuery};
use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use harness::pull_request;
use protocol::response_code;
use runtime::sync::Mutex;

use super::RECOVERY_LIMIT_MS;
use crate::client::{Clients, Target, message_id, messages};
use crate::grpc_client;
use crate::history::History;
use crate::ledger::{MessageId, TOPIC};
use crate::lost_tail::master_address;
use crate::topology::ServerId;

const TAG: &str = "tag";
const KEY: &str = "key";
/// These messages become due after 10 s, when the victim has restarted.
const DELAYS: [&str; 2] = ["DELAY\u{1}3\u{2}", "TIMER_DELAY_SEC\u{1}10\u{2}"];
const PULL_GROUP: &str = "pullers";
const POP_GROUP: &str = "remoting-poppers";
const GRPC_GROUP: &str = "grpc-poppers";
const BATCH_SIZE: i32 = 32;
/// More than the number of messages in the queue.
const QUERY_LIMIT: i32 = 64;

fn master_target(history: &History) -> Target {
    let address = master_address(history);
    Target { group: 0, address }
}

/// Sends messages with a tag and a key to queue 0 of the main topic.
pub(super) fn send_tagged(history: &mut History, count: usize) {
    let clients = Arc::clone(&history.workload.clients);
    let target = master_target(history);
    history.cluster.block_on(async move {
        let properties = format!("TAGS\u{1}{TAG}\u{2}KEYS\u{1}{KEY}\u{2}");
        let sends = (0..count).map(|_| clients.send_deferred(&target, &properties));
        assert!(join_all(sends).await.iter().all(Option::is_some));
    });
}

/// Pulls the queue from a broker as far as that is possible.
pub(super) fn try_pull(history: &mut History, broker: ServerId) {
    let clients = Arc::clone(&history.workload.clients);
    let address = history.cluster.address(broker);
    let pulling = async move { drop(pull_all(&clients, &address, "*").await) };
    history.cluster.block_on(pulling);
}

pub(super) fn rewind_grpc_group(history: &mut History) {
    let clients = Arc::clone(&history.workload.clients);
    let address = master_address(history);
    history.cluster.block_on(async move {
        assert!(clients.create_group(&address, GRPC_GROUP).await);
        let admin = &clients.admin;
        let commit = admin.update_consumer_offset(&address, GRPC_GROUP, TOPIC, 0, 0);
        commit.await.unwrap();
    });
}

/// The content of queue 0 of the main topic before the fault.
#[derive(Clone)]
pub(super) struct Backlog {
    messages: BTreeMap<MessageId, MessageExt>,
    /// The messages that no longer have an intact copy.
    lost: BTreeSet<MessageId>,
    committed_offset: i64,
}

impl Backlog {
    /// Reads the queue, and commits an offset in its middle. Leaves some popped messages in flight,
    /// and sends a delayed and a timer message, which the audit expects.
    pub(super) fn create(history: &mut History) -> Self {
        let clients = Arc::clone(&history.workload.clients);
        let target = master_target(history);
        history.cluster.block_on(async move {
            let stored = pull_all(&clients, &target.address, "*").await.unwrap();
            let committed_offset = stored.len() as i64 / 2;
            let offsets = [
                (PULL_GROUP, committed_offset),
                (POP_GROUP, 0),
                (GRPC_GROUP, 0),
            ];
            for (group, offset) in offsets {
                assert!(clients.create_group(&target.address, group).await);
                let admin = &clients.admin;
                let commit = admin.update_consumer_offset(&target.address, group, TOPIC, 0, offset);
                commit.await.unwrap();
            }

            let in_flight = clients.pop_messages(&target, POP_GROUP, 2).await.unwrap();
            assert_eq!(messages(&in_flight).len(), 2);
            for delay in DELAYS {
                clients.send_deferred(&target, delay).await.unwrap();
            }

            let entries = stored.into_iter().map(|m| (message_id(&m.body), m));
            Self {
                messages: entries.collect(),
                lost: BTreeSet::new(),
                committed_offset,
            }
        })
    }

    /// Stops expecting the messages that overlap this range of the log.
    pub(super) fn tolerate_loss(&mut self, range: &Range<u64>) {
        for (id, message) in &self.messages {
            let start = message.physical_offset.unsigned_abs();
            if start < range.end && range.start < start + message.size as u64 {
                self.lost.insert(*id);
            }
        }
    }

    /// Checks that `bodies` has all messages for which `is_wanted` holds.
    fn check_bodies<'a>(
        &self,
        bodies: impl IntoIterator<Item = &'a [u8]>,
        is_wanted: fn(&MessageExt) -> bool,
    ) -> Result<()> {
        let mut missing = BTreeSet::from_iter(self.messages.keys().copied());
        missing.retain(|id| is_wanted(&self.messages[id]) && !self.lost.contains(id));
        for body in bodies {
            let id = message_id(body);
            let is_unchanged = self.messages.get(&id).is_none_or(|m| m.body == body);
            assert!(is_unchanged, "a message has changed: {id}");
            missing.remove(&id);
        }
        ensure!(missing.is_empty(), "messages are missing: {missing:?}");
        Ok(())
    }

    /// Like [`Self::check_bodies`], and also compares the offsets and the properties.
    fn check_messages(
        &self,
        messages: &[MessageExt],
        is_wanted: fn(&MessageExt) -> bool,
    ) -> Result<()> {
        let mut bodies = Vec::new();
        for message in messages {
            let id = message_id(&message.body);

            // A delayed message is delivered again if the record of its delivery is lost. The audit
            // finds such a duplicate in all other cases.
            if let Some(original) = self.messages.get(&id)
                && original.queue_offset == message.queue_offset
                && !self.lost.contains(&id)
            {
                assert!(original == message, "a message has changed: {id}");
                bodies.push(&message.body[..]);
            }
        }
        self.check_bodies(bodies, is_wanted)
    }

    /// Reads the backlog from the victim: all of it, by tag and by key. If the victim is a
    /// controller, reads from the master.
    pub(super) fn check_pulls(&self, history: &mut History, victim: ServerId, phase: &'static str) {
        let address = match victim {
            ServerId::Broker(..) => history.cluster.address(victim),
            ServerId::NameServer(_) => master_address(history),
        };
        history.eventually(RECOVERY_LIMIT_MS, |clients, _| {
            let backlog = self.clone();
            let address = address.clone();
            async move { backlog.read(&clients, &address).await.context(phase) }
        });
    }

    async fn read(&self, clients: &Clients, address: &str) -> Result<()> {
        let is_tagged = |message: &MessageExt| message.properties.contains_key("TAGS");
        let all = pull_all(clients, address, "*").await.context("pull")?;
        self.check_messages(&all, |_| true).context("pull")?;
        let tagged = pull_all(clients, address, TAG).await.context("tag")?;
        self.check_messages(&tagged, is_tagged).context("tag")?;

        let query = MessageKeyQuery::new(TOPIC, MessageKeyKind::Key, KEY, QUERY_LIMIT);
        let keyed = clients.admin.query_message(address, &query).await;
        self.check_messages(&keyed.context("key")?, is_tagged)
            .context("key")
    }

    /// Checks that the committed offset has not moved forward, and that it still exists.
    pub(super) fn check_offset(&self, history: &mut History, may_be_lost: bool) {
        let committed_offset = self.committed_offset;
        let address = master_address(history);
        history.eventually(RECOVERY_LIMIT_MS, |clients, _| {
            let address = address.clone();
            async move {
                let query = clients
                    .admin
                    .consumer_offset(&address, PULL_GROUP, TOPIC, 0);
                let offset = query.await?;
                assert!(
                    offset <= Some(committed_offset),
                    "an offset has moved forward"
                );
                ensure!(offset.is_some() || may_be_lost, "an offset is lost");
                Ok(())
            }
        });
    }

    /// Receives the backlog with POP and over gRPC. The messages that were in flight must return.
    pub(super) fn check_pop_and_grpc(&self, history: &mut History) {
        let target = master_target(history);
        let bodies = Arc::new(Mutex::new((Vec::new(), Vec::new())));
        history.eventually(RECOVERY_LIMIT_MS, |clients, _| {
            let backlog = self.clone();
            let target = target.clone();
            let bodies = Arc::clone(&bodies);
            async move {
                let popping = pop_all(&clients, &target);
                let (popped, received) = tokio::join!(popping, receive_all(&target));

                let (pop_bodies, grpc_bodies) = &mut *bodies.lock();
                pop_bodies.extend(popped);
                grpc_bodies.extend(received);
                for (protocol, bodies) in [("POP", pop_bodies), ("gRPC", grpc_bodies)] {
                    let bodies = bodies.iter().map(Vec::as_slice);
                    backlog.check_bodies(bodies, |_| true).context(protocol)?;
                }
                Ok(())
            }
        });
    }
}

/// Pulls the whole queue, following the offsets that the responses suggest.
async fn pull_all(clients: &Clients, address: &str, expression: &str) -> Result<Vec<MessageExt>> {
    let mut pulled = Vec::new();
    let mut offset = 0;
    loop {
        let pull = pull_request("readers", TOPIC, 0, offset, expression, 0);
        let response = clients.admin.invoke(address, pull).await?;
        pulled.extend(messages(&response));

        let Some(next_offset) = response.ext("nextBeginOffset") else {
            bail!("the consumer is blocked: {:?}", response.remark);
        };
        let next_offset = next_offset.parse()?;
        if response.code == response_code::PULL_NOT_FOUND || next_offset <= offset {
            return Ok(pulled);
        }
        offset = next_offset;
    }
}

/// Pops until no message is visible, and returns the bodies.
async fn pop_all(clients: &Clients, target: &Target) -> Vec<Vec<u8>> {
    let mut bodies = Vec::new();
    while let Some(response) = clients.pop_messages(target, POP_GROUP, BATCH_SIZE).await {
        bodies.extend(messages(&response).into_iter().map(|message| message.body));
    }
    bodies
}

/// Receives over gRPC until no message is visible, and returns the bodies.
async fn receive_all(target: &Target) -> Vec<Vec<u8>> {
    let mut bodies = Vec::new();
    loop {
        let batch = grpc_client::receive(target, GRPC_GROUP, BATCH_SIZE).await;
        if batch.is_empty() {
            return bodies;
        }
        bodies.extend(batch.into_iter().map(|message| message.body.to_vec()));
    }
}
