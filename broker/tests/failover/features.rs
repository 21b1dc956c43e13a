//! Tests that transactions, delayed messages and pops keep working through every kind of master
//! failure.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use harness::{TIMEOUT, apply, eventually, request, send_request, simulated_test};
use protocol::{RemotingCommand, request_code as code, response_code};
use remoting::client::RemotingClient;
use runtime::sync::Mutex;
use tokio::time::Instant;

use crate::common::load::CALL_LIMIT;
use crate::faults::fail_masters;
use crate::group::{FailoverGroup, GROUP, PREFERRED};

const TOPIC: &str = "Mixed";
const CONSUMERS: &str = "poppers";
const INVISIBLE_MS: &str = "2000";
const PAUSE: Duration = Duration::from_millis(20);

/// The clients of a test application. After a failure, they switch to the next member of the broker
/// group.
struct Application {
    client: RemotingClient,
    addresses: Vec<String>,
    current: AtomicUsize,
    is_stopping: AtomicBool,
    /// The bodies of the messages that must be delivered.
    promised: Mutex<BTreeSet<String>>,
    /// Queue offsets that a pop has returned.
    popped: Mutex<BTreeSet<i64>>,
}

impl Application {
    async fn call(&self, request: RemotingCommand) -> Option<RemotingCommand> {
        tokio::time::sleep(PAUSE).await;
        let at = self.current.load(Ordering::Relaxed);
        let address = &self.addresses[at % self.addresses.len()];
        let response = self.client.invoke(address, request, CALL_LIMIT).await.ok();
        let is_empty = |response: &RemotingCommand| {
            [
                response_code::PULL_NOT_FOUND,
                response_code::POLLING_TIMEOUT,
            ]
            .contains(&response.code)
        };
        if !response
            .as_ref()
            .is_some_and(|r| r.is_success() || is_empty(r))
        {
            self.current.fetch_max(at + 1, Ordering::Relaxed);
        }
        response.filter(RemotingCommand::is_success)
    }

    async fn produce(self: Arc<Self>) {
        let kinds = [
            "DELAY\u{1}1",
            "TIMER_DELAY_SEC\u{1}1",
            "TRAN_MSG\u{1}true\u{2}PGROUP\u{1}P",
        ];
        for (n, kind) in kinds.into_iter().cycle().enumerate() {
            if self.is_stopping.load(Ordering::Relaxed) {
                return;
            }
            let body = format!("{n} {}", &kind[..4]);
            let is_half = kind.starts_with("TRAN");
            let properties = format!("UNIQ_KEY\u{1}U{n}\u{2}{kind}\u{2}");
            let now = runtime::time::unix_ms();

            // Pad the bodies, so that chunks of the replication stream end inside records.
            let padded = format!("{body}{}", " ".repeat(n % 4 * 12_000));
            let send = send_request(TOPIC, 0, 1, &properties, padded.as_bytes())
                .with_ext("f", if is_half { "4" } else { "0" })
                .with_ext("g", now.to_string());
            let Some(sent) = self.call(send).await else {
                continue;
            };

            if is_half {
                let position = i64::from_str_radix(&sent.ext("msgId").unwrap()[16..], 16);
                let position = position.unwrap().to_string();
                let fields = [
                    ("producerGroup", "P"),
                    ("tranStateTableOffset", sent.ext("queueOffset").unwrap()),
                    ("commitLogOffset", &position),
                    ("commitOrRollback", "8"),
                ];
                let commit = request(code::END_TRANSACTION, &fields);
                let begun = Instant::now();
                while self.call(commit.clone()).await.is_none() {
                    assert!(begun.elapsed() < TIMEOUT, "the commit is refused");
                }
            }

            self.promised.lock().insert(body);
        }
    }

    async fn consume(self: Arc<Self>) {
        let queue = [
            ("consumerGroup", CONSUMERS),
            ("topic", TOPIC),
            ("queueId", "0"),
        ];
        loop {
            let pop = request(code::POP_MESSAGE, &queue)
                .with_ext("maxMsgNums", "32")
                .with_ext("invisibleTime", INVISIBLE_MS)
                .with_ext("pollTime", "0")
                .with_ext("bornTime", "0")
                .with_ext("initMode", "0");
            let Some(popped) = self.call(pop).await else {
                continue;
            };
            let time = popped.ext("popTime").unwrap();
            let lists = popped.ext("msgOffsetInfo");
            let mut lists = lists.unwrap_or_default().split(';');
            let offsets = lists.find_map(|list| list.strip_prefix("0 0 "));
            let offsets: Vec<_> = offsets.iter().flat_map(|list| list.split(',')).collect();
            for offset in &offsets {
                let is_new = self.popped.lock().insert(offset.parse().unwrap());
                // A legitimate redelivery comes from the retry topic, not from this queue. So no
                // pop may return the same offset of this queue twice.
                assert!(is_new, "a new master has forgotten the lease of {offset}");
            }

            if let Some(offset) = offsets.first() {
                let handle = format!("{offset} {time} {INVISIBLE_MS} 0 0 {GROUP} 0 {offset}");
                let ack = request(code::ACK_MESSAGE, &queue).with_ext("offset", *offset);
                self.call(ack.with_ext("extraInfo", handle)).await;
            }
        }
    }
}

async fn bodies(group: &FailoverGroup, at: usize) -> Vec<String> {
    let admin = &group.admin;
    let address = &group.members[at].address;
    let mut bodies = Vec::new();
    let end = admin.max_offset(address, TOPIC, 0).await;
    while (bodies.len() as i64) < *end.as_ref().unwrap() {
        let pulled = admin.pull(address, TOPIC, 0, bodies.len() as i64, 32).await;
        let messages = pulled.unwrap().0.into_iter();
        bodies
            .extend(messages.map(|message| {
                String::from_utf8_lossy(message.body.trim_ascii_end()).into_owned()
            }));
    }
    bodies
}

#[apply(simulated_test!)]
async fn a_synchronous_pair_loses_and_repeats_no_message_of_any_kind() {
    let dir = tempfile::tempdir().unwrap();
    let config = format!("{PREFERRED}messageDelayLevel=1s\nhaTransferBatchSize=4096\n");
    let mut group = FailoverGroup::start(dir.path(), 2, &config).await;
    let application = Arc::new(Application {
        client: RemotingClient::default(),
        addresses: group.members.iter().map(|m| m.address.clone()).collect(),
        current: AtomicUsize::new(0),
        is_stopping: AtomicBool::new(false),
        promised: Mutex::default(),
        popped: Mutex::default(),
    });
    let producer = runtime::task::spawn(Arc::clone(&application).produce());
    let consumer = runtime::task::spawn(Arc::clone(&application).consume());
    let load = group.load();
    fail_masters(&mut group, &load, async |_| {
        let count = || application.promised.lock().len();
        let enough = count() + 9;
        eventually("each kind is on its way", async || count() >= enough).await;
    })
    .await;
    application.is_stopping.store(true, Ordering::Relaxed);
    producer.await.unwrap();
    group.check(&load.stop().await).await;

    let promised = application.promised.lock().clone();
    for at in 0..2 {
        eventually("all messages have arrived", async || {
            let found = bodies(&group, at).await;
            let distinct: BTreeSet<_> = found.iter().cloned().collect();
            assert_eq!(distinct.len(), found.len(), "a message twice: {found:?}");
            let missing: Vec<_> = promised.difference(&distinct).collect();
            missing
                .is_empty()
                .then_some(())
                .ok_or(format!("{missing:?}"))
        })
        .await;
    }
    consumer.abort();
    assert!(consumer.await.unwrap_err().is_cancelled());
    assert!(!application.popped.lock().is_empty());
    group.end().await;
}
