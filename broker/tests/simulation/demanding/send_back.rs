//! A consumer sends a failed message back while the broker is read-only. Like Go's client, it
//! treats any response as a success and then forgets the message. The message must be redelivered.

use std::collections::BTreeMap;

use anyhow::ensure;
use fastrand::Rng;
use harness::{request, send_request};
use protocol::message::MessageId;
use protocol::{LanguageCode, RemotingCommand, request_code as code};

use super::{Stage, run_client};
use crate::audit::settled_master;
use crate::client::{Clients, SEND_ATTEMPTS};
use crate::history::{History, RECOVERY_LIMIT_MS};

const GROUP: &str = "failing";
const RETRY_TOPIC: &str = "%RETRY%failing";
const DEAD_LETTER_TOPIC: &str = "%DLQ%failing";
const READ_ONLY: &str = "4";
const READ_WRITE: &str = "6";

pub(super) fn run(history: &mut History, stage: Stage, rng: &mut Rng) {
    let (delay_level, destination) = rng
        .choice([("1", RETRY_TOPIC), ("-1", DEAD_LETTER_TOPIC)])
        .unwrap();
    let is_refused_at_first = rng.bool();

    // Another broker group can take the message if it has the retry topic.
    history.eventually(RECOVERY_LIMIT_MS, |clients, groups| async move {
        for (group, members) in (0..).zip(groups) {
            let master = settled_master(&clients, group, &members).await?;
            ensure!(clients.create_group(&master, GROUP).await);
            set_retry_permission(&clients, &master, READ_WRITE).await;
        }
        Ok(())
    });

    run_client(history, async move {
        let clients = &*stage.clients;
        let master = &stage.master.address;
        let message = send_request(stage.topic, 0, 2, "", b"failed");
        let sent = clients.admin.call(master, message).await.unwrap();
        let position = MessageId::parse(sent.ext("msgId").unwrap()).unwrap();
        let fields = [("group", GROUP), ("delayLevel", delay_level)];
        let mut send_back = request(code::CONSUMER_SEND_MSG_BACK, &fields)
            .with_ext("offset", position.phy_offset.to_string());
        send_back.language = LanguageCode::Go;

        clients.ledger.lock().has_moved_message_groups = clients.topology.groups > 1;
        set_broker_permission(clients, master, READ_ONLY).await;

        let mut is_forgotten = false;
        if is_refused_at_first {
            set_retry_permission(clients, master, READ_ONLY).await;
            is_forgotten = is_answered(&stage, &send_back).await;
            set_retry_permission(clients, master, READ_WRITE).await;
        }
        for _ in 0..SEND_ATTEMPTS {
            is_forgotten = is_forgotten || is_answered(&stage, &send_back).await;
        }
        assert!(
            is_forgotten,
            "a read-only broker does not take a message back"
        );
        set_broker_permission(clients, master, READ_WRITE).await;
    });

    history.eventually(RECOVERY_LIMIT_MS, |clients, groups| async move {
        let mut copies = 0;
        for (group, members) in (0..).zip(groups) {
            let master = settled_master(&clients, group, &members).await?;
            copies += clients.admin.max_offset(&master, destination, 0).await?;
        }
        ensure!(copies > 0, "a message that was sent back is lost");
        Ok(())
    });
}

async fn is_answered(stage: &Stage, send_back: &RemotingCommand) -> bool {
    let response = stage
        .clients
        .try_invoke(&stage.entry.address, send_back.clone());
    matches!(response.await, Ok(Some(_)))
}

async fn set_broker_permission(clients: &Clients, address: &str, permission: &str) {
    let change = BTreeMap::from([("brokerPermission".to_owned(), permission.to_owned())]);
    clients
        .admin
        .update_broker_config(address, &change)
        .await
        .unwrap();
}

async fn set_retry_permission(clients: &Clients, address: &str, permission: &str) {
    let fields = [
        ("topic", RETRY_TOPIC),
        ("readQueueNums", "1"),
        ("writeQueueNums", "1"),
        ("perm", permission),
    ];
    let update = request(code::UPDATE_AND_CREATE_TOPIC, &fields);
    clients.admin.call(address, update).await.unwrap();
}
