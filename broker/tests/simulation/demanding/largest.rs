//! Producers send the largest bodies, properties and batches that the master accepts. All members
//! must store them, even a member with lower limits or one that has to catch up. One more byte must
//! be rejected.

use std::collections::BTreeMap;

use anyhow::ensure;
use fastrand::Rng;
use futures::future::join_all;
use grpc::message::{Message, Resource, SendMessageRequest, SendMessageResponse, SystemProperties};
use harness::send_request;
use protocol::message::{BatchMessage, push_batch_message};
use protocol::{RemotingCommand, request_code, response_code};
use remoting::RemotingClient;
use tokio::time::sleep;

use super::{Stage, limits, run_client};
use crate::client::{Clients, REQUEST_TIMEOUT, remoting_client};
use crate::faults::Fault;
use crate::grpc_client;
use crate::history::{History, RECOVERY_LIMIT_MS};
use crate::ledger::{MessageId, Queue, SendOutcome, TOPIC, now_ms};
use crate::session::RETRY_PAUSE;
use crate::topology::Mode;

const QUEUE: Queue = (TOPIC, 1);
/// The total size of the messages that are sent at once. It exceeds what the smallest tail ring
/// holds.
const BURST_BYTES: usize = 1_200 << 10;
/// The size limit of a record's properties, which include those that the broker adds.
const MAX_PROPERTIES_BYTES: usize = 32_767;
/// An upper bound for the properties that the producer and the broker add.
const ADDED_PROPERTIES_BYTES: usize = 256;
/// The size limit of the user properties of a gRPC message.
const MAX_GRPC_PROPERTIES_BYTES: usize = 16 << 10;
/// The size of a message in a batch request, without its body and its properties.
const BATCH_ENTRY_BYTES: usize = 22;
/// The records of this many messages exceed what the smallest tail ring holds.
const MAX_BATCH_MESSAGES: usize = 6_000;

pub(super) fn run(history: &mut History, stage: Stage, rng: &mut Rng) {
    let topology = history.cluster.topology;
    let body_limit = limits::body_limit(topology, stage.master_id);

    // A member that is down gets the messages later, in the largest pieces that replication uses.
    let can_spare_member = topology.tolerates_one_failure() || topology.mode == Mode::FixedAsync;
    let mut bystanders = topology.members(0);
    bystanders.retain(|id| can_spare_member && ![stage.master_id, stage.entry_id].contains(id));
    let absent_member = rng.choice(bystanders);
    if let Some(id) = absent_member {
        history.apply(&Fault::Kill(id));
    }

    let topic = stage.topic;
    let producer = Producer {
        remoting: remoting_client(topology),
        stage,
        body_limit,
    };
    let batch_len = run_client(history, async move {
        producer.send_largest_bodies().await;
        producer.send_largest_properties().await;
        producer.send_largest_grpc_message().await;
        producer.send_largest_batch().await
    });

    if let Some(id) = absent_member {
        history.apply(&Fault::Recover(id));
    }
    history.eventually(RECOVERY_LIMIT_MS, |clients, groups| async move {
        for address in &groups[0] {
            let (_, header) = clients.admin.pull(address, topic, 0, 0, 1).await?;
            let stored = header.max_offset as usize;
            ensure!(
                stored > 0 && stored.is_multiple_of(batch_len),
                "{address} has {stored} of the {batch_len} messages of a batch"
            );
        }
        Ok(())
    });
}

struct Producer {
    stage: Stage,
    remoting: RemotingClient,
    /// The master's `maxMessageSize`.
    body_limit: usize,
}

/// Calls `attempt` until it returns `Some`, which says whether the broker has accepted the message.
/// `None` means that the broker was busy or the outcome is unknown. Panics if that lasts too long.
async fn retry<F: Future<Output = Option<bool>>>(attempt: impl Fn() -> F) -> bool {
    let deadline_ms = now_ms() + RECOVERY_LIMIT_MS;
    loop {
        if let Some(is_accepted) = attempt().await {
            return is_accepted;
        }
        assert!(
            now_ms() < deadline_ms,
            "a large message is neither stored nor rejected"
        );
        sleep(RETRY_PAUSE).await;
    }
}

impl Producer {
    /// Sends the request that `build` returns, and returns whether the broker has accepted the
    /// message.
    async fn send(&self, build: impl Fn(MessageId) -> RemotingCommand + Sync) -> bool {
        let Stage { clients, entry, .. } = &self.stage;
        retry(|| async {
            let id = clients
                .ledger
                .lock()
                .begin_send(Some(entry.group), QUEUE, None);
            let response = self
                .remoting
                .invoke(&entry.address, build(id), REQUEST_TIMEOUT)
                .await;

            let (outcome, is_accepted) = match (&response, clients.outcome(id, &response)) {
                (Ok(response), _) if response.code == response_code::MESSAGE_ILLEGAL => {
                    (SendOutcome::Refused("illegal".to_owned()), Some(false))
                }
                (_, outcome @ SendOutcome::Acknowledged(_)) => (outcome, Some(true)),
                (_, outcome) => (outcome, None),
            };
            clients.ledger.lock().end_send(id, &entry.address, outcome);
            is_accepted
        })
        .await
    }

    async fn send_body(&self, bytes: usize) -> bool {
        self.send(|id| Clients::message(id, QUEUE, "", None).with_body(body(id, bytes)))
            .await
    }

    async fn send_property(&self, bytes: usize) -> bool {
        let property = format!("large\u{1}{}\u{2}", "x".repeat(bytes));
        self.send(|id| Clients::message(id, QUEUE, &property, None))
            .await
    }

    async fn send_largest_bodies(&self) {
        let count = BURST_BYTES.div_ceil(self.body_limit);
        let burst = join_all((0..count).map(|_| self.send_body(self.body_limit))).await;
        assert!(!burst.contains(&false), "the largest body is rejected");
        assert!(
            !self.send_body(self.body_limit + 1).await,
            "a body is too large"
        );
    }

    /// Finds the largest property that the broker accepts, by bisection.
    async fn send_largest_properties(&self) {
        let mut accepted = MAX_PROPERTIES_BYTES - ADDED_PROPERTIES_BYTES;
        let mut rejected = MAX_PROPERTIES_BYTES;
        assert!(
            self.send_property(accepted).await,
            "legal properties are rejected"
        );
        assert!(
            !self.send_property(rejected).await,
            "properties are too large"
        );

        while accepted + 1 < rejected {
            let middle = accepted.midpoint(rejected);
            if self.send_property(middle).await {
                accepted = middle;
            } else {
                rejected = middle;
            }
        }
    }

    async fn send_largest_grpc_message(&self) {
        let body_bytes = self.body_limit;
        let property_bytes = MAX_GRPC_PROPERTIES_BYTES;
        assert!(self.send_over_grpc(body_bytes, property_bytes).await);
        assert!(!self.send_over_grpc(body_bytes + 1, property_bytes).await);
        assert!(!self.send_over_grpc(body_bytes, property_bytes + 1).await);
    }

    /// Like [`Self::send`], over gRPC. The message goes to the master, because a gRPC client gets
    /// its size limit from the broker to which it is connected.
    async fn send_over_grpc(&self, body_bytes: usize, property_bytes: usize) -> bool {
        use grpc::code::{MESSAGE_BODY_TOO_LARGE, MESSAGE_PROPERTIES_TOO_LARGE, OK};
        let Stage {
            clients, master, ..
        } = &self.stage;
        retry(|| async {
            let id = clients
                .ledger
                .lock()
                .begin_send(Some(master.group), QUEUE, None);
            let request = grpc_request(id, body_bytes, property_bytes);
            let response =
                grpc_client::call::<SendMessageResponse>(master, "SendMessage", request).await;
            let status = response
                .ok()
                .and_then(|mut responses| responses.pop()?.status);

            let (outcome, is_accepted) = match status.map(|status| status.code) {
                Some(OK) => (SendOutcome::Acknowledged(None), Some(true)),
                Some(MESSAGE_BODY_TOO_LARGE | MESSAGE_PROPERTIES_TOO_LARGE) => {
                    (SendOutcome::Refused("too large".to_owned()), Some(false))
                }
                code => (SendOutcome::Unknown(format!("{code:?}")), None),
            };
            clients.ledger.lock().end_send(id, &master.address, outcome);
            is_accepted
        })
        .await
    }

    /// Sends a batch of tiny messages that has exactly the largest size, and returns the number of
    /// its messages. In the log, such a batch takes many times its size.
    async fn send_largest_batch(&self) -> usize {
        let count = MAX_BATCH_MESSAGES.min(self.body_limit / (BATCH_ENTRY_BYTES + 1));
        let mut batch = Vec::new();
        for remaining in (1..=count).rev() {
            let entry_bytes = (self.body_limit - batch.len()) / remaining;
            let message = BatchMessage {
                flag: 0,
                body: &vec![b'x'; entry_bytes - BATCH_ENTRY_BYTES],
                properties: b"",
            };
            push_batch_message(&mut batch, &message).unwrap();
        }
        assert_eq!(batch.len(), self.body_limit);

        let mut request = send_request(self.stage.topic, 0, 2, "", &batch);
        request.code = request_code::SEND_BATCH_MESSAGE;
        let address = &self.stage.entry.address;
        retry(|| async {
            let response = self
                .remoting
                .invoke(address, request.clone(), REQUEST_TIMEOUT)
                .await
                .ok()?;
            tracing::info!(
                response.code,
                response.remark,
                "a batch of {count} messages"
            );
            response.is_success().then_some(true)
        })
        .await;
        count
    }
}

/// Returns a body of exactly `bytes` bytes, from which the audit can read `id`.
pub(super) fn body(id: MessageId, bytes: usize) -> Vec<u8> {
    let mut body = format!("{id} ").into_bytes();
    body.resize(bytes, b'x');
    body
}

/// Builds a gRPC request that sends a message with these sizes to the main topic.
pub(super) fn grpc_request(
    id: MessageId,
    body_bytes: usize,
    property_bytes: usize,
) -> SendMessageRequest {
    let name = "large".to_owned();
    let value = "x".repeat(property_bytes - name.len());
    let message = Message {
        topic: Some(Resource::named(TOPIC)),
        user_properties: BTreeMap::from([(name, value)]),
        system_properties: Some(SystemProperties {
            message_id: format!("01{id:032X}"),
            ..SystemProperties::default()
        }),
        body: body(id, body_bytes).into(),
    };
    SendMessageRequest {
        messages: vec![message],
    }
}
