//! Our broker takes over a store from Apache's broker while pop consumers have messages in flight,
//! and later hands the store back.

use std::collections::{BTreeMap, BTreeSet};

use protocol::body::{SetMessageRequestModeRequestBody, SubscriptionGroupConfig, TopicConfig};
use protocol::message::records;
use protocol::{RemotingCommand, request_code, response_code};

use crate::cluster::*;

/// The invisible time of a popped message, in ms.
const INVISIBLE: &str = "15000";
const MESSAGES: i32 = 120;
/// A group that consumes each queue in order.
const ORDERED: &str = "one-by-one";

/// A popped message, with the fields that are needed to acknowledge it.
struct PoppedMessage {
    body: String,
    fields: [(&'static str, String); 5],
}

impl MixedCluster {
    /// Pops up to 32 messages, as Java's consumer does (upstream
    /// `MQClientAPIImpl.processPopResponse`).
    async fn pop(&self, address: &str, group: &str) -> Vec<PoppedMessage> {
        let request = pop_request(group, TOPIC, INVISIBLE);
        let Ok(response) = self.admin.invoke(address, request).await else {
            return Vec::new();
        };
        if response.code != response_code::SUCCESS {
            return Vec::new();
        }
        let field = |name| response.ext(name).unwrap();

        // Each entry consists of the kind of the topic, a queue id, and the first offset popped
        // from that queue.
        let starts: BTreeMap<&str, &str> = field("startOffsetInfo")
            .split(';')
            .map(|entry| entry.rsplit_once(' ').unwrap())
            .collect();
        records(&response.body)
            .map(|record| {
                let record = record.unwrap();
                let queue = record.queue_id.to_string();
                let offset = record.queue_offset.to_string();
                let handle = match record.property("POP_CK") {
                    Some(handle) => String::from_utf8(handle.to_vec()).unwrap(),
                    None => format!(
                        "{} {} {} {} 0 mixed-a {queue} {offset}",
                        starts[&*format!("0 {queue}")],
                        field("popTime"),
                        field("invisibleTime"),
                        field("reviveQid"),
                    ),
                };
                let is_retry = handle.split(' ').nth(4) != Some("0");
                let topic = if is_retry {
                    format!("%RETRY%{group}_{TOPIC}")
                } else {
                    TOPIC.to_owned()
                };

                PoppedMessage {
                    body: String::from_utf8(record.body.to_vec()).unwrap(),
                    fields: [
                        ("consumerGroup", group.to_owned()),
                        ("topic", topic),
                        ("queueId", queue),
                        ("offset", offset),
                        ("extraInfo", handle),
                    ],
                }
            })
            .collect()
    }

    async fn acknowledge(&self, address: &str, message: &PoppedMessage) {
        let fields = message
            .fields
            .each_ref()
            .map(|(name, value)| (*name, &**value));
        let request = with_fields(request_code::ACK_MESSAGE, &fields);
        let response = self.admin.invoke(address, request).await.unwrap();
        assert_eq!(
            response.code,
            response_code::SUCCESS,
            "{:?}",
            response.remark
        );
    }

    /// Pops and acknowledges messages until all expected messages have been delivered. Returns the
    /// unexpected messages that were delivered too.
    async fn receive(
        &self,
        address: &str,
        group: &str,
        mut missing: BTreeSet<String>,
    ) -> Vec<String> {
        let mut others = Vec::new();
        until(
            &format!("the messages of {group} from {address}"),
            async || {
                for message in self.pop(address, group).await {
                    self.acknowledge(address, &message).await;
                    if !missing.remove(&message.body) {
                        others.push(message.body);
                    }
                }
                missing.is_empty()
            },
        )
        .await;
        others
    }
}

fn pop_request(group: &str, topic: &str, invisible_ms: &str) -> RemotingCommand {
    let fields = [
        ("consumerGroup", group),
        ("topic", topic),
        ("queueId", "-1"),
        ("maxMsgNums", "32"),
        ("invisibleTime", invisible_ms),
        ("pollTime", "1000"),
        ("bornTime", &now_ms().to_string()),
        ("initMode", "0"),
        ("expType", "TAG"),
        ("exp", "*"),
        ("order", if group == ORDERED { "true" } else { "false" }),
    ];
    with_fields(request_code::POP_MESSAGE, &fields)
}

/// How a broker behaves in two POP scenarios. The test compares the behaviour of our broker with
/// that of Apache's broker.
#[derive(Debug, PartialEq)]
struct PopBehaviour {
    /// Whether the broker accepts POP mode for a group that does not exist, and creates the group.
    creates_group: bool,
    /// The responses to two ordered pops. Between the pops, two more messages arrive and the lease
    /// of the first pop ends.
    batches: Vec<OrderedBatch>,
}

/// The response to an ordered pop from queue 0, as Java's consumer reads it.
#[derive(Debug, PartialEq)]
struct OrderedBatch {
    /// The queue offset of each message, and how many times that message was delivered before.
    messages: Vec<(i64, u32)>,
    /// The delivery count for messages that have no count of their own.
    queue_count: u32,
}

impl OrderedBatch {
    fn of(response: &RemotingCommand) -> Self {
        let counts: BTreeMap<&str, u32> = response
            .ext("orderCountInfo")
            .unwrap()
            .split(';')
            .map(|entry| entry.rsplit_once(' ').unwrap())
            .map(|(key, count)| (key, count.parse().unwrap()))
            .collect();
        let queue_count = counts["0 0"];
        let messages = records(&response.body).map(|record| {
            let offset = record.unwrap().queue_offset;
            let count = counts.get(&*format!("0 qo0%{offset}"));
            (offset, count.copied().unwrap_or(queue_count))
        });
        Self {
            messages: messages.collect(),
            queue_count,
        }
    }
}

async fn behaviour(scene: &MixedCluster, address: &str, name: &str) -> PopBehaviour {
    let admin = &scene.admin;
    let topic = TopicConfig::new(name, 1, 6);
    admin.create_topic(address, &topic).await.unwrap();
    let mode = SetMessageRequestModeRequestBody {
        consumer_group: name.to_owned(),
        mode: "POP".to_owned(),
        pop_share_queue_num: 0,
        topic: name.to_owned(),
    };
    admin.set_request_mode(address, &mode).await.unwrap();
    let group = admin.subscription_group(address, name).await.unwrap();
    let mut batches = Vec::new();

    for end in [2, 4] {
        for _ in 0..2 {
            // Retry the send, because Apache's broker rejects a request that has waited 200 ms for
            // a thread.
            until("a send", async || {
                admin.call(address, send(name, 0, "m", "")).await.is_ok()
            })
            .await;
        }

        until("the messages in their queue", async || {
            admin.max_offset(address, name, 0).await.ok() == Some(end)
        })
        .await;
        until("an ordered batch", async || {
            let request = pop_request(ORDERED, name, "500");
            let Ok(response) = admin.call(address, request).await else {
                return false;
            };
            batches.push(OrderedBatch::of(&response));
            true
        })
        .await;
    }

    PopBehaviour {
        creates_group: group.is_some(),
        batches,
    }
}

fn with_fields(code: i32, fields: &[(&str, &str)]) -> RemotingCommand {
    let request = RemotingCommand::request(code);
    let add =
        |request: RemotingCommand, (name, value): &(&str, &str)| request.with_ext(*name, *value);
    fields.iter().fold(request, add)
}

fn now_ms() -> u128 {
    let now = std::time::SystemTime::now();
    let since = now.duration_since(std::time::UNIX_EPOCH).unwrap();
    since.as_millis()
}

/// Consumers of Apache's broker have messages in flight when our broker takes over the store.
/// Acknowledged messages must not be redelivered, and all other messages must be. The test then
/// repeats this with Apache's broker taking over from ours.
pub(crate) async fn taken_over(scene: MixedCluster) -> String {
    let names = scene.name_server().await;
    let theirs = scene.java_address();
    let ours = scene.our_address(30911);
    let role = "brokerId=0\nbrokerRole=ASYNC_MASTER\n";
    let ha = theirs.rsplit_once(':').unwrap().1.parse::<u16>().unwrap() + 1;
    let more = format!("{role}haListenPort={ha}\n");
    let conf = scene.conf("broker", "mixed-a", &theirs, &names, &more);
    let original = scene.start_java("5.3.3", &conf);
    let topic = TopicConfig::new(TOPIC, QUEUES, 6);
    until("the topic", async || {
        scene.admin.create_topic(&theirs, &topic).await.is_ok()
    })
    .await;
    for name in [GROUP, ORDERED] {
        let group = SubscriptionGroupConfig {
            consume_message_orderly: name == ORDERED,
            ..SubscriptionGroupConfig::new(name)
        };
        let made = scene.admin.create_subscription_group(&theirs, &group).await;
        made.unwrap();
    }
    let expected = behaviour(&scene, &theirs, "Theirs").await;
    assert_eq!(
        expected.batches[1].messages,
        [(0, 1), (1, 1), (2, 0), (3, 0)]
    );
    let all: BTreeSet<String> = (0..MESSAGES).map(|n| n.to_string()).collect();
    let mut open: BTreeSet<String> = all.clone();
    for n in 0..MESSAGES {
        scene.sent(&theirs, n % QUEUES, &n.to_string(), "").await;
    }
    // Pop three batches, and acknowledge every third message. The other messages stay in flight.
    let mut popped = Vec::new();
    until("three batches", async || {
        popped.extend(scene.pop(&theirs, GROUP).await);
        popped.len() > 64
    })
    .await;
    for message in popped.iter().step_by(3) {
        scene.acknowledge(&theirs, message).await;
        assert!(open.remove(&message.body));
    }
    let mut in_order = Vec::new();
    until("a batch in order", async || {
        in_order = scene.pop(&theirs, ORDERED).await;
        !in_order.is_empty()
    })
    .await;
    scene.acknowledge(&theirs, &in_order[0]).await;
    original.stop().await;

    // Save the configuration file before it is overwritten. The file has the address of Apache's
    // broker, and is restored when that broker starts again.
    let at_start = std::fs::read_to_string(&conf).unwrap();
    let more = format!("{role}{}", scene.only_ours());
    scene.conf("broker", "mixed-a", &ours, &names, &more);
    let broker = scene.start_ours(&conf);
    let twice = scene.receive(&ours, GROUP, open).await;
    assert_eq!(twice, [""; 0], "messages that came although they were done");
    let mut open = all;
    assert!(open.remove(&in_order[0].body));
    let twice = scene.receive(&ours, ORDERED, open).await;
    assert_eq!(twice, [""; 0], "the first of them was done");
    assert_eq!(behaviour(&scene, &ours, "Ours").await, expected);

    // Prepare to hand the store back to Apache's broker. Some of the messages that are sent here
    // will be in flight at the handover.
    let open: BTreeSet<String> = (0..MESSAGES).map(|n| format!("back-{n}")).collect();
    for (n, body) in (0..).zip(&open) {
        scene.sent(&ours, n % QUEUES, body, "").await;
    }
    assert!(!scene.pop(&ours, GROUP).await.is_empty());
    broker.stop().await;
    std::fs::write(&conf, at_start).unwrap();
    let original = scene.start_java("5.3.3", &conf);
    scene.receive(&theirs, GROUP, open).await;
    original.stop().await;
    names.shutdown().await;
    format!("{} messages were on lease", popped.len())
}
