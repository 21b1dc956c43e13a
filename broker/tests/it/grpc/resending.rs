//! Tests that a consumer can send any received message again, with all the properties that the
//! message arrived with. This must work over both remoting and gRPC.

use std::collections::BTreeMap;

use harness::{RecordingClient, request, send_request};
use protocol::message::{
    BatchMessage, MessageId, MessageRecordView, properties, push_batch_message,
};

use super::*;
use crate::lite::parent_request;

type Properties = BTreeMap<String, String>;

/// The internal properties that only the broker sets.
const BOOKKEEPING: [&str; 5] = [
    "REAL_TOPIC",
    "REAL_QID",
    "TRAN_PREPARED_QUEUE_OFFSET",
    "TRANSACTION_CHECK_TIMES",
    "POP_CK",
];

/// Each kind of message, with the properties that it is sent with. Each kind has a topic of the
/// same name.
const KINDS: [(&str, &str); 16] = [
    ("plain", ""),
    ("level", "DELAY=1"),
    ("seconds", "TIMER_DELAY_SEC=1"),
    ("milliseconds", "TIMER_DELAY_MS=1"),
    ("no-delay", "TIMER_DELAY_SEC=0"),
    ("past", "TIMER_DELIVER_MS=5"),
    ("committed", "TRAN_MSG=true,PGROUP=P"),
    ("checked", "TRAN_MSG=true,PGROUP=P"),
    (
        "committed-level",
        "TRAN_MSG=true,PGROUP=P,DELAY=1,TIMER_DELAY_SEC=9",
    ),
    ("ordered", "__SHARDINGKEY=g"),
    ("priority", "_SYS_MSG_PRIORITY_=0"),
    (
        "reply",
        "MSG_TYPE=reply,CORRELATION_ID=7,REPLY_TO_CLIENT=c,TTL=3000",
    ),
    ("chat", "__LITE_TOPIC=a"),
    ("retried", ""),
    ("dead", ""),
    ("popped", ""),
];

fn text_of(properties: &Properties) -> String {
    let entry = |(name, value)| format!("{name}\u{1}{value}\u{2}");
    properties.iter().map(entry).collect()
}

fn properties_of(record: &[u8]) -> Properties {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let all = properties(MessageRecordView::parse(record).unwrap().properties);
    all.map(|(name, value)| (text(name), text(value))).collect()
}

/// Sends a message of this kind. Returns the topic in which it will arrive.
async fn start_message(admin: &RecordingClient, kind: &str, own: &str) -> String {
    let is_half = own.contains("TRAN_MSG");
    let own = format!("TAGS=t,KEYS=k,colour=red,{own}");
    let own = own.replace('=', "\u{1}").replace(',', "\u{2}");
    let flag = if is_half { "4" } else { "0" };
    let send = send_request(kind, 0, 1, &own, b"x").with_ext("f", flag);
    let sent = admin.send(send).await;
    assert!(sent.is_success(), "{kind}: {:?}", sent.remark);

    let position = MessageId::parse(sent.ext("msgId").unwrap())
        .unwrap()
        .phy_offset;
    let mut place = [
        position.to_string(),
        sent.ext("queueOffset").unwrap().to_owned(),
    ];

    if kind == "checked" {
        let question = eventually("a check", async || {
            let mut asked = admin
                .asked(request_code::CHECK_TRANSACTION_STATE)
                .into_iter();
            asked.find(|one| MessageRecordView::parse(&one.body).unwrap().topic == b"checked")
        })
        .await;
        place = ["commitLogOffset", "tranStateTableOffset"]
            .map(|name| question.ext(name).unwrap().to_owned());
    }

    let [position, queue_offset] = place.each_ref().map(String::as_str);
    if is_half {
        let fields = [
            ("producerGroup", "P"),
            ("commitLogOffset", position),
            ("tranStateTableOffset", queue_offset),
            ("commitOrRollback", "8"),
        ];
        admin.ok(request_code::END_TRANSACTION, &fields).await;
    }

    let send_back = async |level| {
        let fields = [("group", "G"), ("offset", position), ("delayLevel", level)];
        admin
            .ok(request_code::CONSUMER_SEND_MSG_BACK, &fields)
            .await;
    };

    match kind {
        "retried" => {
            send_back("1").await;
            "%RETRY%G".to_owned()
        }
        "dead" => {
            send_back("-1").await;
            "%DLQ%G".to_owned()
        }
        "popped" => {
            let fields = [
                ("consumerGroup", "G"),
                ("topic", kind),
                ("queueId", "0"),
                ("maxMsgNums", "1"),
                ("invisibleTime", "1"),
                ("pollTime", "0"),
                ("bornTime", "0"),
                ("initMode", "0"),
            ];
            let pop = || admin.send(request(request_code::POP_MESSAGE, &fields));
            eventually("a pop", async || pop().await.is_success()).await;
            "%RETRY%G_popped".to_owned()
        }
        _ => kind.to_owned(),
    }
}

/// Sends a message to the topic `next`. `way` selects how it is sent: `single`, `flagged` (with the
/// transaction flag), `batch` or `gRPC`. If the broker refuses the message, returns the broker's
/// reason as the error.
async fn send_on(
    (admin, client): (&RecordingClient, &GrpcTestClient),
    way: &str,
    properties: &Properties,
) -> Result<(), String> {
    let text = text_of(properties);
    let request = match way {
        "single" => send_request("next", 0, 1, &text, b"x"),
        // The Java and Go clients set the transaction flag of the request if the message has the
        // property `TRAN_MSG`.
        "flagged" => {
            let flag = if properties.contains_key("TRAN_MSG") {
                "4"
            } else {
                "0"
            };
            send_request("next", 0, 1, &text, b"x").with_ext("f", flag)
        }
        "batch" => {
            let message = BatchMessage {
                flag: 0,
                body: b"x",
                properties: text.as_bytes(),
            };
            let mut body = Vec::new();
            push_batch_message(&mut body, &message).unwrap();
            send_request("next", 0, 1, "", &body).with_ext("m", "true")
        }
        _ => {
            let messages = vec![Message {
                topic: Some(Resource::named("next")),
                user_properties: properties.clone(),
                system_properties: Some(SystemProperties {
                    message_id: "01".to_owned(),
                    ..SystemProperties::default()
                }),
                body: "x".into(),
            }];
            let request = SendMessageRequest { messages };
            let mut response: SendMessageResponse = client.call("SendMessage", request).await;
            let status = response.entries.remove(0).status.unwrap();
            return (status.code == code::OK)
                .then_some(())
                .ok_or(status.message);
        }
    };
    let response = admin.send(request).await;
    let is_stored = response.is_success().then_some(());
    is_stored.ok_or(response.remark.unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_received_message_can_be_resent_with_its_properties() {
    let (rig, port) = rig(&Arc::default()).await;
    let admin = &rig.admin;
    let state = &rig.broker.state;
    state.update_config(|config| config.transaction_check_max = i32::MAX);
    let client = GrpcTestClient::connect(port, "client").await;
    assert!(admin.send(parent_request()).await.is_success());
    admin.create_topic("next", 1).await;
    admin.create_group("G").await;
    admin
        .heartbeat(&crate::admin::support::producer("p", "P"))
        .await;
    let mut topics = Vec::new();
    for (kind, own) in KINDS {
        topics.push((kind, start_message(admin, kind, own).await));
    }

    let mut received = Vec::new();
    for (kind, topic) in topics {
        let pulled = admin.until_pulled("G", &topic, 0, 0).await;
        received.push((kind, "remoting", properties_of(&pulled)));
        // Skip gRPC for lite topics and retries, because a gRPC consumer receives those messages
        // under other topic names.
        if kind != "chat" && !topic.starts_with("%RETRY%") {
            let mut messages = client.receive(poll("H", &topic)).await.unwrap();
            received.push((kind, "gRPC", messages.remove(0).user_properties));
        }
    }
    // A batch is never a transaction, whatever the properties of its messages say.
    let marked = Properties::from([("TRAN_MSG".to_owned(), "true".to_owned())]);
    send_on((admin, &client), "batch", &marked).await.unwrap();
    let pulled = admin.until_pulled("G", "next", 0, 0).await;
    received.push(("marked", "remoting", properties_of(&pulled)));
    // Apache's proxy passes these properties to consumers.
    let of_proxy = [
        "__transactionId__",
        "TRANSACTION_CHECK_TIMES",
        "__SHARDINGKEY",
        "colour",
    ];
    let of_proxy = of_proxy.map(|name| (name.to_owned(), "red".to_owned()));
    received.push(("checked", "a proxy", of_proxy.into()));

    let mut faults = Vec::new();
    for (kind, protocol, properties) in &received {
        for way in ["single", "flagged", "batch", "gRPC"] {
            let mut fault = |what: &str| faults.push(format!("{kind}, {protocol}, {way}: {what}"));
            let offset = state.store.max_offset("next", 0);
            if let Err(refusal) = send_on((admin, &client), way, properties).await {
                fault(&refusal);
                continue;
            }

            // A single message with a delay level is delayed again, as with Apache's broker.
            let waits = matches!(way, "single" | "flagged")
                && properties.get("DELAY").is_some_and(|l| l != "0");
            if !waits && state.store.max_offset("next", 0) == offset {
                fault("not delivered");
                continue;
            }
            let stored = properties_of(&admin.until_pulled("G", "next", 0, offset).await);

            for name in ["colour", "TAGS", "KEYS"] {
                if stored.get(name) != properties.get(name) {
                    fault(&format!("{name} is lost"));
                }
            }

            for name in BOOKKEEPING {
                if stored.contains_key(name) && !(waits && name.starts_with("REAL_")) {
                    fault(&format!("{name} is kept"));
                }
            }

            let is_delayed = stored.get("DELAY").is_some_and(|level| level != "0");
            for way in ["batch", "single"] {
                if is_delayed && way == "single" {
                    continue;
                }
                let offset = state.store.max_offset("next", 0);
                if let Err(refusal) = send_on((admin, &client), way, &stored).await {
                    fault(&format!("then {way}: {refusal}"));
                } else if state.store.max_offset("next", 0) == offset {
                    fault(&format!("then {way}: not delivered"));
                }
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");

    // A transaction producer begins a new transaction with a message that it has received.
    let (.., committed) = received.iter().find(|one| one.0 == "committed").unwrap();
    let mut own = committed.clone();
    own.insert("PGROUP".to_owned(), "producers".to_owned());
    let offset = state.store.max_offset("next", 0);
    send_on((admin, &client), "flagged", &own).await.unwrap();
    own.remove("PGROUP");
    send_on((admin, &client), "flagged", &own).await.unwrap();
    assert_eq!(state.store.max_offset("next", 0), offset);

    // A delay in one of these properties would have no effect in a batch or a gRPC send. So the
    // broker refuses the send instead of ignoring the delay.
    for name in ["DELAY", "TIMER_DELAY_SEC"] {
        let delayed = Properties::from([(name.to_owned(), "9".to_owned())]);
        for way in ["batch", "gRPC"] {
            let refused = send_on((admin, &client), way, &delayed).await;
            assert!(refused.is_err(), "{name}, {way}");
        }
    }
    rig.stop().await;
}
