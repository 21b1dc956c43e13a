//! Senders that record their acknowledged messages, and the check that these messages are still
//! stored.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use harness::eventually;
use protocol::header::SendMessageRequestHeader;
use protocol::{RemotingCommand, request_code, response_code};
use remoting::client::RemotingClient;
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub(crate) const TOPIC: &str = "LoadTest";
pub(crate) const QUEUES: i32 = 4;
/// The timeout of each request of the background load. After a timeout, the sender tries another
/// member. A test must not rely on a response arriving within this time.
pub(crate) const CALL_LIMIT: Duration = Duration::from_secs(4);
/// Pause of a sender after a failed call.
const RETRY_AFTER: Duration = Duration::from_millis(5);
/// Messages in one pull.
const BATCH: i32 = 32;

/// Queue id and queue offset.
pub(crate) type QueuePosition = (i32, i64);
/// The bodies of acknowledged messages. Each body maps to the queue and offset that the broker
/// returned in the send response.
pub(crate) type AcknowledgedMessages = BTreeMap<String, QueuePosition>;
/// The bodies that were read from a broker, by queue position.
pub(crate) type FoundMessages = BTreeMap<QueuePosition, String>;

/// A message without a queue id, so that the broker chooses one.
pub(crate) fn message(body: &str) -> RemotingCommand {
    RemotingCommand::request(request_code::SEND_MESSAGE)
        .with_header(&SendMessageRequestHeader {
            producer_group: "load".into(),
            topic: TOPIC.into(),
            default_topic: "TBW102".into(),
            default_topic_queue_nums: QUEUES,
            queue_id: -1,
            ..SendMessageRequestHeader::default()
        })
        .with_body(body.as_bytes().to_vec())
}

/// Returns the queue position from a send response, or `None` if the message was not acknowledged.
pub(crate) fn place(response: &RemotingCommand) -> Option<QueuePosition> {
    let field = |name: &str| response.ext(name).unwrap().parse::<i64>().unwrap();
    (response.code == response_code::SUCCESS)
        .then(|| (field("queueId") as i32, field("queueOffset")))
}

#[derive(Default)]
struct LoadState {
    acknowledged: Mutex<AcknowledgedMessages>,
    count: AtomicU64,
    longest_gap_ms: AtomicU64,
    /// The broker that accepts messages, as far as the senders know.
    to: AtomicUsize,
    stop: AtomicBool,
}

/// A set of senders that run until they are stopped. Each sender has one request in flight, and
/// sends to any broker that accepts its messages.
pub(crate) struct LoadGenerator {
    seen: Arc<LoadState>,
    senders: Vec<JoinHandle<()>>,
}

impl LoadGenerator {
    pub(crate) fn start(addresses: &[String], senders: u64) -> Self {
        let seen = Arc::<LoadState>::default();
        let senders = (0..senders)
            .map(|sender| {
                runtime::task::spawn(send_on(addresses.to_vec(), sender, Arc::clone(&seen)))
            })
            .collect();
        Self { seen, senders }
    }

    /// Waits until `more` further messages are acknowledged.
    pub(crate) async fn acknowledged(&self, more: u64) {
        let target = self.seen.count.load(Ordering::Relaxed) + more;
        eventually("enough acknowledgements", async || {
            self.seen.count.load(Ordering::Relaxed) >= target
        })
        .await;
    }

    pub(crate) fn so_far(&self) -> AcknowledgedMessages {
        self.seen.acknowledged.lock().unwrap().clone()
    }

    /// Returns the longest time that any sender has gone without an acknowledgement, since this
    /// method was last called.
    pub(crate) fn longest_gap(&self) -> Duration {
        Duration::from_millis(self.seen.longest_gap_ms.swap(0, Ordering::Relaxed))
    }

    pub(crate) async fn stop(self) -> AcknowledgedMessages {
        self.seen.stop.store(true, Ordering::Relaxed);
        for sender in self.senders {
            sender.await.unwrap();
        }
        let acknowledged = std::mem::take(&mut *self.seen.acknowledged.lock().unwrap());
        assert!(!acknowledged.is_empty());
        acknowledged
    }
}

async fn send_on(addresses: Vec<String>, sender: u64, seen: Arc<LoadState>) {
    let client = RemotingClient::default();
    let mut last = Instant::now();
    for n in 0.. {
        if seen.stop.load(Ordering::Relaxed) {
            return;
        }
        let body = format!("{sender}-{n} {}", "x".repeat(200));
        let to = seen.to.load(Ordering::Relaxed);
        let response = client.invoke(&addresses[to], message(&body), CALL_LIMIT);

        if let Some(place) = response.await.ok().as_ref().and_then(place) {
            let before = seen.acknowledged.lock().unwrap().insert(body, place);
            assert_eq!(before, None);
            seen.count.fetch_add(1, Ordering::Relaxed);
            let gap = last.elapsed().as_millis() as u64;
            seen.longest_gap_ms.fetch_max(gap, Ordering::Relaxed);
            last = Instant::now();
        } else {
            // It is unknown whether this message was stored.
            let next = (to + 1) % addresses.len();
            let _ = seen
                .to
                .compare_exchange(to, next, Ordering::Relaxed, Ordering::Relaxed);
            tokio::time::sleep(RETRY_AFTER).await;
        }
    }
}

/// Reads every message of the topic that is visible on this broker.
pub(crate) async fn read_all(address: &str) -> FoundMessages {
    let admin = harness::admin_client("");
    let mut found = FoundMessages::new();
    for queue in 0..QUEUES {
        let mut offset = 0;
        let max = admin.max_offset(address, TOPIC, queue).await.unwrap();
        while offset < max {
            let pulled = admin.pull(address, TOPIC, queue, offset, BATCH).await;
            let (messages, header) = pulled.unwrap();
            assert!(
                header.next_begin_offset > offset,
                "queue {queue} of {address} stands still at {offset} of {max}: {header:?}"
            );
            offset = header.next_begin_offset;
            for m in messages {
                let body = String::from_utf8(m.body).unwrap();
                let before = found.insert((queue, m.queue_offset), body);
                assert_eq!(before, None, "an offset twice");
            }
        }
    }

    found
}

/// Checks that every acknowledged message was found at the queue position that its send response
/// reported.
pub(crate) fn check(who: &str, acknowledged: &AcknowledgedMessages, found: &FoundMessages) {
    let missing: Vec<_> = acknowledged
        .iter()
        .filter(|(body, at)| found.get(at) != Some(body))
        .collect();
    assert!(
        missing.is_empty(),
        "{who}: {} of {} acknowledged are not where they were: {:?}",
        missing.len(),
        acknowledged.len(),
        &missing[..missing.len().min(5)]
    );
    println!(
        "{who}: {} messages, all {} acknowledged ones among them",
        found.len(),
        acknowledged.len()
    );
}
