//! Tests features whose guarantee spans several requests. A simulated application makes its
//! requests while the faults of an episode are active, and checks the effects after the faults are
//! repaired. The application gives up if it cannot know whether a request has taken effect.

use std::time::Duration;

use anyhow::{Result, ensure};
use protocol::message::{BatchMessage, MessageId, push_batch_message};
use protocol::{RemotingCommand, request_code as code, response_code};
use runtime::time::unix_ms;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::client::{REQUEST_TIMEOUT, messages, remoting_client};
use crate::session::{RETRY_PAUSE, Session, bodies};
use crate::topology::group_name;

/// How long a popped message stays invisible, in ms. This is longer than any episode of the
/// simulation.
const INVISIBLE_MS: &str = "600000";
const LONG_POLL_MS: u64 = 15_000;
const COMMIT: &str = "8";
const ROLLBACK: &str = "12";
const TIMER_DELAY_MS: i64 = 2_000;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Application {
    BatchAndLightQueue,
    Recall,
    RecreateTopic,
    Reconfigure,
    SendBack,
    RepeatDecisions,
    AnswerCheck,
    LongPoll,
    PopInOrder,
    PopLiteTopic,
    ExpireLiteTopic,
}

impl Application {
    pub(crate) const ALL: [Self; 11] = [
        Self::LongPoll,
        Self::BatchAndLightQueue,
        Self::Recall,
        Self::RecreateTopic,
        Self::Reconfigure,
        Self::SendBack,
        Self::RepeatDecisions,
        Self::AnswerCheck,
        Self::PopInOrder,
        Self::PopLiteTopic,
        Self::ExpireLiteTopic,
    ];

    /// Whether this application is slow, which means that it alone takes longer than all the rest
    /// of a simulated history.
    pub(crate) fn is_slow(self) -> bool {
        matches!(self, Self::ExpireLiteTopic)
    }

    /// Runs the application. Returns `true` if it got as far as its checks, and `false` if it gave
    /// up earlier.
    pub(crate) async fn run(self, mut session: Session) -> bool {
        tracing::info!("{} is {self:?}", session.name);
        let result = match self {
            Self::BatchAndLightQueue => batch_and_light_queue(&mut session).await,
            Self::LongPoll => long_poll(&mut session).await,
            Self::Recall => recall(&mut session).await,
            Self::RecreateTopic => recreate_topic(&mut session).await,
            Self::Reconfigure => reconfigure(&mut session).await,
            Self::SendBack => send_back(&mut session).await,
            Self::RepeatDecisions => repeat_decisions(&mut session).await,
            Self::AnswerCheck => answer_check(&mut session).await,
            Self::ExpireLiteTopic => expire_lite_topic(&mut session).await,
            Self::PopInOrder => pop_in_order(&mut session).await,
            Self::PopLiteTopic => pop_lite_topic(&mut session).await,
        };
        if let Err(why) = &result {
            let name = &session.name;
            assert!(session.members.is_empty(), "{self:?} as {name}: {why}");
            tracing::info!("{name} gives up: {why}");
        }

        result.is_ok()
    }
}

fn phy_offset(sent: &RemotingCommand) -> String {
    let id = MessageId::parse(sent.ext("msgId").unwrap()).unwrap();
    id.phy_offset.to_string()
}

async fn batch_and_light_queue(session: &mut Session) -> Result<()> {
    session.update_topic("1", "").await?;
    let light_queue = format!("%LMQ%{}", session.name);
    let dispatch = [("INNER_MULTI_DISPATCH", &*light_queue)];
    session.send("first", &dispatch).await?;
    let mut batch = Vec::new();
    for body in [b"a", b"b"] {
        let message = BatchMessage {
            flag: 0,
            body,
            properties: b"",
        };
        push_batch_message(&mut batch, &message).unwrap();
    }
    let mut send = session.message("batch", &[]).with_body(batch);
    send.code = code::SEND_BATCH_MESSAGE;
    session.call(send).await?;

    session.await_repair().await?;
    session.send("last", &dispatch).await?;
    session
        .expect_messages(&session.name, &["first", "a", "b", "last"])
        .await;
    session
        .expect_messages(&light_queue, &["first", "last"])
        .await;
    Ok(())
}

async fn recall(session: &mut Session) -> Result<()> {
    session.update_topic("1", "").await?;
    let due_ms = unix_ms() + TIMER_DELAY_MS;
    let due = due_ms.to_string();
    let timer = [("TIMER_DELIVER_MS", &*due)];
    let sent = session.send("recalled", &timer).await?;
    let recall = session.request(code::RECALL_MESSAGE);
    let handle = sent.ext("recallHandle").unwrap_or_default();
    session
        .call(recall.with_ext("recallHandle", handle))
        .await?;
    session.send("kept", &timer).await?;

    session.await_repair().await?;
    let kept = session.expect_messages(&session.name, &["kept"]).await;
    ensure!(kept[0].store_timestamp >= due_ms, "the message is early");
    Ok(())
}

async fn recreate_topic(session: &mut Session) -> Result<()> {
    session.update_topic("1", "").await?;
    session.create_group(json!({})).await?;
    session.send("old", &[]).await?;
    session.commit_offset("1").await?;
    let delay = [fastrand::choice([("DELAY", "1"), ("TIMER_DELAY_SEC", "1")]).unwrap()];
    session.send("delayed", &delay).await?;
    session
        .call(session.request(code::DELETE_TOPIC_IN_BROKER))
        .await?;
    session.update_topic("1", "").await?;
    session.send("new", &delay).await?;

    session.await_repair().await?;
    session.expect_messages(&session.name, &["new"]).await;
    session.expect_offset(None).await;
    Ok(())
}

async fn reconfigure(session: &mut Session) -> Result<()> {
    let name = session.name.clone();
    session.update_topic("1", "").await?;
    session.create_group(json!({})).await?;
    session.send("read twice", &[]).await?;
    session.commit_offset("1").await?;
    let reset = session.request(code::INVOKE_BROKER_TO_RESET_OFFSET);
    session.call(reset.with_ext("offset", "0")).await?;
    let mode = json!({"topic": name, "consumerGroup": name, "mode": "POP"});
    let set_mode = RemotingCommand::request(code::SET_MESSAGE_REQUEST_MODE);
    session.call(set_mode.json_body(&mode)).await?;
    session.update_topic("3", "").await?;

    session.await_repair().await?;
    session.expect_offset(Some(0)).await;
    let mode = format!("/messageRequestModeMap/{name}/{name}/mode");
    session
        .expect_row(code::GET_ALL_MESSAGE_REQUEST_MODE, &mode, "POP".into())
        .await;
    let queues = format!("/topicConfigTable/{name}/readQueueNums");
    session
        .expect_row(code::GET_ALL_TOPIC_CONFIG, &queues, 3.into())
        .await;
    Ok(())
}

async fn send_back(session: &mut Session) -> Result<()> {
    let levels = [("%RETRY%", "1"), ("%DLQ%", "-1")];
    session.update_topic("1", "").await?;
    session.create_group(json!({})).await?;
    for (prefix, level) in levels {
        let sent = session.send(prefix, &[]).await?;
        // With asynchronous replication, the send is acknowledged before the slave has the message,
        // but consumers see the message only once the slave has it. Use a long poll to wait until
        // the message is visible.
        let offset = sent.ext("queueOffset").unwrap().parse()?;
        let pull = harness::pull_request(&session.name, &session.name, 0, offset, "*", 2_000);
        session.call(pull).await?;
        let send_back = session
            .request(code::CONSUMER_SEND_MSG_BACK)
            .with_ext("offset", phy_offset(&sent))
            .with_ext("delayLevel", level);
        session.call(send_back).await?;
    }

    session.await_repair().await?;
    for (prefix, _) in levels {
        let topic = format!("{prefix}{}", session.name);
        session.expect_messages(&topic, &[prefix]).await;
    }
    Ok(())
}

async fn repeat_decisions(session: &mut Session) -> Result<()> {
    session.update_topic("1", "").await?;
    let mut ends = Vec::new();
    for body in ["committed", "rolled back", "open"] {
        let half = session.message(body, &[("TRAN_MSG", "true"), ("PGROUP", "producers")]);
        let sent = session.call(half.with_ext("f", "4")).await?;
        let end = session
            .request(code::END_TRANSACTION)
            .with_ext("producerGroup", "producers")
            .with_ext("tranStateTableOffset", sent.ext("queueOffset").unwrap())
            .with_ext("commitLogOffset", phy_offset(&sent));
        ends.push(end);
    }
    for (end, decision) in ends.iter().cloned().zip([COMMIT, ROLLBACK]) {
        session
            .call(end.with_ext("commitOrRollback", decision))
            .await?;
    }

    session.await_repair().await?;
    for end in ends {
        session
            .invoke(end.with_ext("commitOrRollback", COMMIT))
            .await?;
    }
    session
        .expect_messages(&session.name, &["committed", "open"])
        .await;
    Ok(())
}

/// Sends a half message, and checks that the broker asks another producer of the same group for the
/// state of the transaction.
async fn answer_check(session: &mut Session) -> Result<()> {
    let name = session.name.clone();
    let topology = session.clients.topology;
    session.update_topic("1", "").await?;
    let half = session.message("checked", &[("TRAN_MSG", "true"), ("PGROUP", &name)]);
    session.call(half.with_ext("f", "4")).await?;

    session.await_repair().await?;
    let producer = remoting_client(topology);
    let (sender, mut checks) = mpsc::unbounded_channel();
    producer.set_handler(move |_, check| sender.send(check).ok().and(None));
    let heartbeat = json!({"clientID": name, "producerDataSet": [{"groupName": name}]});
    let heartbeat = RemotingCommand::request(code::HEART_BEAT).json_body(&heartbeat);
    for request in [heartbeat, session.message("plain", &[])] {
        producer
            .invoke(&session.address, request, REQUEST_TIMEOUT)
            .await?;
    }
    let check = timeout(harness::TIMEOUT, checks.recv()).await?.unwrap();
    let mut end = session
        .request(code::END_TRANSACTION)
        .with_ext("producerGroup", &name)
        .with_ext("fromTransactionCheck", "true")
        .with_ext("commitOrRollback", COMMIT);
    for field in ["tranStateTableOffset", "commitLogOffset"] {
        end = end.with_ext(field, check.ext(field).unwrap());
    }
    session.call(end).await?;
    session.expect_messages(&name, &["plain", "checked"]).await;
    Ok(())
}

/// Checks that a long poll receives the next message immediately. If the episode's fault is a
/// planned change, the poll begins before the change. Otherwise it begins after the repair.
async fn long_poll(session: &mut Session) -> Result<()> {
    session.update_topic("1", "").await?;
    session.create_group(json!({})).await?;
    if !session.clients.ledger.lock().expectations.keeps_commits {
        session.await_repair().await?;
    }
    let pull = harness::pull_request(&session.name, &session.name, 0, 0, "*", LONG_POLL_MS);
    let pop = session
        .request(code::POP_MESSAGE)
        .with_ext("maxMsgNums", "1")
        .with_ext("initMode", "0")
        .with_ext("invisibleTime", INVISIBLE_MS)
        .with_ext("pollTime", LONG_POLL_MS.to_string());
    let poll = fastrand::choice([pull, pop]).unwrap();
    let client = remoting_client(session.clients.topology);
    let address = session.address.clone();
    let consumer = runtime::task::spawn(async move {
        loop {
            let poll = poll.clone().with_ext("bornTime", unix_ms().to_string());
            let response = client.invoke(&address, poll, harness::TIMEOUT).await;
            if response.is_ok_and(|response| response.is_success()) {
                break;
            }
            sleep(RETRY_PAUSE).await;
        }
    });

    session.await_repair().await?;
    session.send("awaited", &[]).await?;
    Ok(timeout(REQUEST_TIMEOUT, consumer).await??)
}

async fn pop_in_order(session: &mut Session) -> Result<()> {
    session.update_topic("1", "").await?;
    session.create_group(json!({})).await?;
    let pop = session
        .request(code::POP_MESSAGE)
        .with_ext("maxMsgNums", "1")
        .with_ext("initMode", "0")
        .with_ext("order", "true");
    consume_in_order(session, &[], pop, session.request(code::ACK_MESSAGE)).await
}

async fn pop_lite_topic(session: &mut Session) -> Result<()> {
    let name = session.name.clone();
    session.update_topic("1", "+message.type=LITE").await?;
    session
        .create_group(json!({"+lite.bind.topic": name}))
        .await?;
    for (action, lite_topics) in [("PARTIAL_ADD", &["a", "b"][..]), ("PARTIAL_REMOVE", &["b"])] {
        let change = json!({"subscriptionSet": [{
            "action": action, "clientId": name, "group": name, "topic": name,
            "liteTopicSet": lite_topics,
        }]});
        let subscribe = RemotingCommand::request(code::LITE_SUBSCRIPTION_CTL);
        session.call(subscribe.json_body(&change)).await?;
    }

    session.send("unwanted", &[("__LITE_TOPIC", "b")]).await?;
    let pop = session
        .request(code::POP_LITE_MESSAGE)
        .with_ext("maxMsgNum", "1")
        .with_ext("clientId", name);
    let ack = session.request(code::ACK_MESSAGE);
    let ack = ack.with_ext("liteTopic", "a");
    consume_in_order(session, &[("__LITE_TOPIC", "a")], pop, ack).await
}

async fn expire_lite_topic(session: &mut Session) -> Result<()> {
    let queue = protocol::lite::queue_name(&session.name, "a");
    session
        .update_topic("1", "+message.type=LITE,+lite.topic.expiration=1")
        .await?;
    session.send("old", &[("__LITE_TOPIC", "a")]).await?;

    session.await_repair().await?;
    sleep(Duration::from_secs(70)).await;
    session.expect_messages(&queue, &[]).await;
    session.send("new", &[("__LITE_TOPIC", "a")]).await?;
    // The lite queue has expired, but its offsets restart at 0 only after the master has removed
    // the queue's consumer offsets and leases. The master may not have done so yet, so the new
    // message can have offset 0 or 1.
    let admin = &session.clients.admin;
    let address = &session.address;
    let offset = harness::eventually("the new message is visible", async || {
        let end = admin.max_offset(address, &queue, 0).await?;
        ensure!(end > 0, "the queue is empty");
        Ok(end - 1)
    })
    .await;
    ensure!(offset <= 1, "the new message has the offset {offset}");
    session.expect_messages_from(&queue, offset, &["new"]).await;
    Ok(())
}

/// Tests ordered consumption. The consumer acknowledges the first message during the faults, and
/// leaves the second message in flight.
async fn consume_in_order(
    session: &mut Session,
    properties: &[(&str, &str)],
    pop: RemotingCommand,
    ack: RemotingCommand,
) -> Result<()> {
    let pop = |attempt: &str, poll_ms: &str| {
        pop.clone()
            .with_ext("attemptId", attempt)
            .with_ext("invisibleTime", INVISIBLE_MS)
            .with_ext("pollTime", poll_ms)
            .with_ext("bornTime", unix_ms().to_string())
    };
    let broker_name = group_name(session.group);
    let ack = |popped: &RemotingCommand, offset: &str| {
        assert_eq!(bodies(&messages(popped)), [offset], "out of order");
        let time = popped.ext("popTime").unwrap();
        let handle = format!("{offset} {time} {INVISIBLE_MS} 999 0 {broker_name} 0 {offset}");
        ack.clone()
            .with_ext("offset", offset)
            .with_ext("extraInfo", handle)
    };
    for body in ["0", "1", "2"] {
        session.send(body, properties).await?;
    }
    let first = session.call(pop("first", "2000")).await?;
    session.call(ack(&first, "0")).await?;
    let second = session.call(pop("second", "2000")).await?;

    session.await_repair().await?;
    let rival = session.invoke(pop("rival", "0")).await?;
    ensure!(
        rival.code == response_code::POLLING_TIMEOUT,
        "a queue that is on lease gives {:?}",
        bodies(&messages(&rival))
    );
    session.call(ack(&second, "1")).await?;
    let third = session.call(pop("third", "2000")).await?;
    session.call(ack(&third, "2")).await.map(drop)
}
