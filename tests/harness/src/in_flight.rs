//! A load that leaves work in flight on a master, for tests in which another broker takes over.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use admin::{AdminClient, AdminError};
use parking_lot::Mutex;
use protocol::body::{HeartbeatData, ProducerData, TopicConfig};
use protocol::header::SendMessageRequestHeader;
use protocol::message::sys_flag;
use protocol::{RemotingCommand, request_code};
use remoting::RemotingClient;

use crate::client::{admin_client_on, request};

const SEND_INTERVAL: Duration = Duration::from_millis(10);
/// The longest delay of a timer message, in seconds. The shortest is one second.
const MAX_TIMER_DELAY_SECS: u64 = 8;
const PRODUCER_GROUP: &str = "producers";
const CONSUMER_GROUP: &str = "retriers";
const RETRY_TOPIC: &str = "%RETRY%retriers";

/// A load that sends ordinary, delayed and half messages to the first queue of a topic. It also
/// sends some messages back for a retry, and commits offsets. It records what the masters
/// acknowledge.
pub struct InFlightLoad {
    admin: AdminClient,
    /// The producer's client. It has its own connections, because masters send transaction checks
    /// over the producer's connection.
    producer: AdminClient,
    topic: String,
    has_timer_messages: bool,
    state: Arc<Mutex<LoadState>>,
}

#[derive(Default)]
struct LoadState {
    sends: u64,
    acknowledged_bodies: BTreeSet<String>,
    retried_bodies: BTreeSet<String>,
    /// The commit request of each open transaction.
    commits: VecDeque<RemotingCommand>,
    answered_checks: usize,
}

impl InFlightLoad {
    /// Creates the load. `has_timer_messages` must be false for Apache's brokers before 5.0, which
    /// do not deliver timer messages.
    pub fn new(admin: AdminClient, topic: &str, has_timer_messages: bool) -> Self {
        let state = Arc::<Mutex<LoadState>>::default();
        let producer = RemotingClient::default();
        let shared = Arc::clone(&state);
        producer.set_handler(move |_, check| {
            if check.code == request_code::CHECK_TRANSACTION_STATE {
                let mut state = shared.lock();
                state.commits.push_back(answer_to(&check));
                state.answered_checks += 1;
            }
            None
        });
        Self {
            admin,
            producer: admin_client_on(producer, ""),
            topic: topic.to_owned(),
            has_timer_messages,
            state,
        }
    }

    /// The number of transaction checks that [`Self::verify`] has answered.
    pub fn answered_checks(&self) -> usize {
        self.state.lock().answered_checks
    }

    /// Runs the load until the master has begun to deliver retries. Then keeps the load running
    /// while it awaits `handover`.
    pub async fn during<T>(&self, master: &str, handover: impl Future<Output = T>) -> T {
        let before = self.bodies(master, RETRY_TOPIC).await.len();
        let has_retries = async || self.bodies(master, RETRY_TOPIC).await.len() > before;
        let handover = async {
            crate::eventually("retries to become due", has_retries).await;
            handover.await
        };
        let load = async {
            loop {
                tokio::time::sleep(SEND_INTERVAL).await;
                self.send(master).await;
            }
        };
        tokio::select! {
            output = handover => output,
            () = load => unreachable!(),
        }
    }

    /// Commits the open transactions at the new master, and checks that this master serves
    /// everything that was acknowledged. The error says what is missing. A delayed message that is
    /// missing now may still be delivered later.
    pub async fn verify(&self, master: &str) -> Result<(), String> {
        let first_commit = || self.state.lock().commits.front().cloned();
        while let Some(commit) = first_commit() {
            let committed = self.commit(master, commit).await;
            committed.map_err(|error| format!("a commit has failed: {error}"))?;
            self.state.lock().commits.pop_front();
        }

        // Create the retry topic, as a consumer's heartbeat would. It may be missing, because
        // Apache's slaves copy topics only every 10 s.
        let retry_topic = TopicConfig::new(RETRY_TOPIC, 1, 6);
        let created = self.admin.create_topic(master, &retry_topic).await;
        created.map_err(|error| format!("no retry topic: {error}"))?;
        let stored = self.bodies(master, &self.topic).await;
        let retried = self.bodies(master, RETRY_TOPIC).await;
        let state = self.state.lock();
        let messages = Vec::from_iter(state.acknowledged_bodies.difference(&stored));
        let retries = Vec::from_iter(state.retried_bodies.difference(&retried));

        if messages.is_empty() && retries.is_empty() {
            return Ok(());
        }
        Err(format!(
            "the messages {messages:?} and the retries {retries:?} are missing"
        ))
    }

    /// Commits a transaction. The commit can fail after a takeover: if Apache's master has already
    /// checked the transaction, our master accepts only the response to a transaction check of its
    /// own. This function then registers the producer with a heartbeat, so that the producer
    /// receives that check.
    async fn commit(&self, master: &str, commit: RemotingCommand) -> Result<(), AdminError> {
        match self.admin.call(master, commit).await {
            Err(AdminError::Refused { remark, .. }) if remark.contains("replaced by a copy") => {
                let heartbeat = HeartbeatData {
                    client_id: "load".to_owned(),
                    producer_data_set: vec![ProducerData {
                        group_name: PRODUCER_GROUP.to_owned(),
                    }],
                    ..HeartbeatData::default()
                };
                let request = RemotingCommand::request(request_code::HEART_BEAT);
                let request = request.json_body(&heartbeat);
                self.producer.call(master, request).await.map(drop)
            }
            committed => committed.map(drop),
        }
    }

    async fn send(&self, master: &str) -> Option<()> {
        let n = {
            let mut state = self.state.lock();
            state.sends += 1;
            state.sends
        };

        // Commit an offset first, so that the commit happens even if the send fails. A master that
        // rejects sends still accepts offset commits.
        let topic = &self.topic;
        let offset = (n % 3).cast_signed();
        let commit = self
            .admin
            .update_consumer_offset(master, CONSUMER_GROUP, topic, 0, offset);
        let _ = commit.await;
        let is_retried = n % 5 == 2;
        let is_half = n % 5 == 3;

        let kind = match n % 5 {
            1 => "DELAY\u{1}1\u{2}".to_owned(),
            3 => format!("TRAN_MSG\u{1}true\u{2}PGROUP\u{1}{PRODUCER_GROUP}\u{2}"),
            4 if self.has_timer_messages => {
                let seconds = 1 + n % MAX_TIMER_DELAY_SECS;
                format!("TIMER_DELAY_SEC\u{1}{seconds}\u{2}")
            }
            _ => String::new(),
        };

        let body = format!("load-{n}");
        let id = format!("{n:032}");
        let header = SendMessageRequestHeader {
            producer_group: PRODUCER_GROUP.into(),
            topic: self.topic.clone(),
            default_topic: "TBW102".into(),
            default_topic_queue_nums: 1,
            // Use the current time, because Apache's broker discards a half message whose born
            // timestamp is older than `fileReservedTime`.
            born_timestamp: runtime::time::unix_ms(),
            sys_flag: if is_half {
                sys_flag::TRANSACTION_PREPARED
            } else {
                0
            },
            properties: Some(format!("UNIQ_KEY\u{1}{id}\u{2}{kind}")),
            ..SendMessageRequestHeader::default()
        };
        let message = RemotingCommand::request(request_code::SEND_MESSAGE)
            .with_header(&header)
            .with_body(body.clone().into_bytes());
        let sent = self.admin.call(master, message).await.ok()?;

        self.state.lock().acknowledged_bodies.insert(body.clone());
        let message_id = sent.ext("msgId").unwrap();
        let phy_offset = u64::from_str_radix(&message_id[message_id.len() - 16..], 16);
        let phy_offset = &*phy_offset.unwrap().to_string();
        let queue_offset = sent.ext("queueOffset").unwrap();
        if is_half {
            let commit = commit_request(&id, queue_offset, phy_offset)
                .with_ext("topic", &self.topic)
                .with_ext("fromTransactionCheck", "false");
            self.state.lock().commits.push_back(commit);
        } else if is_retried {
            let fields = [
                ("group", CONSUMER_GROUP),
                ("offset", phy_offset),
                ("delayLevel", "1"),
            ];
            let send_back = request(request_code::CONSUMER_SEND_MSG_BACK, &fields);
            self.admin.call(master, send_back).await.ok()?;
            self.state.lock().retried_bodies.insert(body);
        }

        Some(())
    }

    /// The bodies in the first queue of a topic.
    async fn bodies(&self, broker: &str, topic: &str) -> BTreeSet<String> {
        let mut bodies = BTreeSet::new();
        let mut offset = 0;
        while let Ok((messages, header)) = self.admin.pull(broker, topic, 0, offset, 32).await
            && header.next_begin_offset > offset
        {
            offset = header.next_begin_offset;
            let texts = messages.into_iter().map(|m| String::from_utf8(m.body));
            bodies.extend(texts.flatten());
        }
        bodies
    }
}

fn commit_request(message_id: &str, queue_offset: &str, phy_offset: &str) -> RemotingCommand {
    let commit = sys_flag::TRANSACTION_COMMIT.to_string();
    let fields = [
        ("producerGroup", PRODUCER_GROUP),
        ("tranStateTableOffset", queue_offset),
        ("commitLogOffset", phy_offset),
        ("commitOrRollback", &commit),
        ("msgId", message_id),
    ];
    request(request_code::END_TRANSACTION, &fields)
}

fn answer_to(check: &RemotingCommand) -> RemotingCommand {
    let [id, queue_offset, phy_offset] =
        ["msgId", "tranStateTableOffset", "commitLogOffset"].map(|name| check.ext(name).unwrap());
    commit_request(id, queue_offset, phy_offset).with_ext("fromTransactionCheck", "true")
}
