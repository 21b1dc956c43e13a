//! Replays requests that were recorded from unmodified clients, tools and brokers against our
//! servers. Each response must have the same form as the recorded response: the same code, header
//! field names and body member names.
//!
//! The test first replays the requests that created topics, groups and clients during the
//! recording. Some responses depend on state that these requests do not recreate. For those
//! responses, the test only checks that they arrive.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;

use flate2::read::GzDecoder;
use harness::{TIMEOUT, TestCluster};
use protocol::{RemotingCommand, json, request_code as code, response_code};
use remoting::{ClientConfig, RemotingClient};
use serde_json::Value;

struct RecordedExchange {
    place: String,
    code: i32,
    to_name_server: bool,
    server: String,
    request: RemotingCommand,
    answer: Option<RemotingCommand>,
}

fn command(hex: &str) -> RemotingCommand {
    let bytes: Vec<u8> = (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
        .collect();
    RemotingCommand::decode(&bytes[4..]).unwrap()
}

/// The recorded exchanges, except for those in which a server sent the request to a client.
fn exchanges() -> Vec<RecordedExchange> {
    let path = Path::new("../crates/protocol/tests/fixtures/frames.jsonl.gz");
    let mut text = String::new();
    GzDecoder::new(std::fs::File::open(path).unwrap())
        .read_to_string(&mut text)
        .unwrap();
    text.lines()
        .enumerate()
        .map(|(number, line)| (number, serde_json::from_str::<Value>(line).unwrap()))
        .filter(|(_, line)| line["to"] != "client")
        .map(|(number, line)| RecordedExchange {
            place: format!(
                "line {} {} of {} to {}",
                number + 1,
                line["name"].as_str().unwrap(),
                line["client"].as_str().unwrap(),
                line["server"].as_str().unwrap()
            ),
            code: line["code"].as_i64().unwrap() as i32,
            to_name_server: line["to"] == "namesrv",
            server: line["server"].as_str().unwrap().to_owned(),
            request: command(line["request_hex"].as_str().unwrap()),
            answer: line["response_hex"].as_str().map(command),
        })
        .collect()
}

/// The request codes whose responses depend on online clients, stored messages or committed
/// offsets. Replaying the recorded requests does not fully recreate that state. Such a response is
/// therefore compared only if its response code matches the recorded code.
const DEPENDS_ON_HISTORY: &[i32] = &[
    code::PULL_MESSAGE,
    code::QUERY_MESSAGE,
    code::QUERY_CONSUMER_OFFSET,
    code::UPDATE_CONSUMER_OFFSET,
    code::VIEW_MESSAGE_BY_ID,
    code::CONSUMER_SEND_MSG_BACK,
    code::END_TRANSACTION,
    code::RESUME_CHECK_HALF_MESSAGE,
    code::GET_CONSUMER_LIST_BY_GROUP,
    code::GET_ROUTEINFO_BY_TOPIC,
    code::GET_CONSUMER_CONNECTION_LIST,
    code::GET_PRODUCER_CONNECTION_LIST,
    code::GET_CONSUME_STATS,
    code::INVOKE_BROKER_TO_RESET_OFFSET,
    code::INVOKE_BROKER_TO_GET_CONSUMER_STATUS,
    code::GET_CONSUMER_RUNNING_INFO,
    code::CONSUME_MESSAGE_DIRECTLY,
    code::VIEW_BROKER_STATS_DATA,
    code::SEND_REPLY_MESSAGE,
    code::SEND_REPLY_MESSAGE_V2,
    code::GET_SUBSCRIPTIONGROUP_CONFIG,
    code::LITE_PULL_MESSAGE,
    code::RECALL_MESSAGE,
    code::BROKER_HEARTBEAT,
];

/// The codes of the requests that pop consumers send.
const POPS: &[i32] = &[
    code::SET_MESSAGE_REQUEST_MODE,
    code::POP_MESSAGE,
    code::ACK_MESSAGE,
    code::CHANGE_MESSAGE_INVISIBLETIME,
    code::PEEK_MESSAGE,
    code::NOTIFICATION,
    code::POLLING_INFO,
];

/// Whether our response code `ours` intentionally differs from the `recorded` code in this
/// exchange.
fn differs_on_purpose(exchange: &RecordedExchange, ours: i32, recorded: i32) -> bool {
    match (exchange.code, recorded, ours) {
        // Like upstream 5.x, we report an invalid parameter with the dedicated code 29. Upstream
        // 4.9 uses the general error code 1.
        (_, 1, 29) => exchange.server.starts_with("4."),
        _ => false,
    }
}

/// The header fields and body members that may be missing from a response. Either only one server
/// version sends them, or they appear only in certain states.
const OPTIONAL: &[&str] = &[
    // Only in 5.3.3.
    "transactionId",
    "recallHandle",
    "IS_SUPPORT_HEART_BEAT_V2",
    "IS_SUB_CHANGE",
    "topicSysFlag",
    "groupSysFlag",
    "stateVersion",
    "dataVersion",
    "groupTopicMap",
    "topicPutTps",
    "forbiddenTable",
    "mappingDataVersion",
    "topicQueueMappingDetailMap",
    "topicQueueMappingInfoMap",
    "attributes",
    // These fields are present only if they have a value.
    "brokerAddr",
    "subscriptionData",
    "queueData",
    "messageQueueAssignments",
    "haServerAddr",
    "masterAddr",
    // Our broker returns the password only to super users.
    "password",
    // Fields that only our servers send.
    "configHash",
    protocol::health::HEALTH_REPORT_FIELD,
];

fn members(body: &[u8]) -> Option<BTreeSet<String>> {
    let value = json::parse(body).ok()?;
    Some(value.as_object()?.keys().cloned().collect())
}

/// Returns the field names that occur in only one of the two responses. The names in `OPTIONAL` are
/// ignored.
fn difference(ours: &BTreeSet<String>, recorded: &BTreeSet<String>) -> Vec<String> {
    ours.symmetric_difference(recorded)
        .filter(|name| !OPTIONAL.contains(&name.as_str()))
        .cloned()
        .collect()
}

fn names(command: &RemotingCommand) -> BTreeSet<String> {
    command.ext_fields.keys().cloned().collect()
}

/// Returns the sort key for replaying a request. Requests that create topics, groups, clients and
/// messages come first, and requests that delete these things come last.
fn replay_order(code: i32) -> u8 {
    match code {
        code::UPDATE_AND_CREATE_TOPIC | code::UPDATE_AND_CREATE_TOPIC_LIST => 0,
        code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP
        | code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST => 1,
        code::HEART_BEAT => 2,
        code::SEND_MESSAGE | code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE => 3,
        code::AUTH_DELETE_ACL => 8,
        code::AUTH_DELETE_USER
        | code::UNREGISTER_CLIENT
        | code::DELETE_SUBSCRIPTIONGROUP
        | code::DELETE_TOPIC_IN_BROKER
        | code::DELETE_TOPIC_IN_NAMESRV
        | code::WIPE_WRITE_PERM_OF_BROKER
        | code::UNREGISTER_BROKER => 9,
        _ => 5,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recorded_requests_get_answers_of_the_recorded_shape() {
    let rig = TestCluster::start().await;
    let client = RemotingClient::new(ClientConfig::default());

    // The broker treats this connection as that of the recorded consumer, so the broker may send
    // requests over it. Respond that these requests are not supported.
    client.set_handler(|_, request| Some(RemotingCommand::not_supported(request.code)));
    let broker = rig.broker_address();
    let name_server = rig.name_server.address().to_string();
    let mut all = exchanges();
    all.sort_by_key(|exchange| replay_order(exchange.code));
    let mut compared = 0;
    let mut wrong = Vec::new();

    for exchange in &all {
        let address = if exchange.to_name_server {
            &name_server
        } else {
            &broker
        };
        let mut request = exchange.request.clone();
        if let Some(suspend) = request.ext_fields.get_mut("suspendTimeoutMillis") {
            // Shortens the wait of a pull that finds no message.
            "100".clone_into(suspend);
        }
        let oneway = request.is_oneway();

        let answer = if oneway {
            // After the one-way request, send an ordinary request and wait for its response. That
            // response shows that the one-way request has been handled.
            client.oneway(address, request).await.unwrap();
            client
                .invoke(address, RemotingCommand::request(9999), TIMEOUT)
                .await
        } else {
            // The recorded send-back requests fail, because they refer to messages in another
            // broker's log. Make sure that the broker responds to them anyway.
            let request = harness::always_answered(request);
            client.invoke(address, request, TIMEOUT).await
        };

        let place = &exchange.place;
        let ours = answer.unwrap_or_else(|error| panic!("{place}: {error}"));
        let Some(recorded) = exchange.answer.as_ref().filter(|_| !oneway) else {
            continue;
        };
        if !exchange.to_name_server
            && broker::processor::NOT_SERVED
                .iter()
                .any(|(code, _)| *code == exchange.code)
        {
            assert_eq!(ours.code, 3, "{place}");
            continue;
        }

        // Skip a pop request if it has failed. Such failures are expected, because the topics and
        // groups of the recorded pops do not exist on this broker.
        if POPS.contains(&exchange.code) && ours.code != response_code::SUCCESS {
            continue;
        }
        if ours.code != recorded.code {
            if !DEPENDS_ON_HISTORY.contains(&exchange.code)
                && !differs_on_purpose(exchange, ours.code, recorded.code)
            {
                wrong.push(format!(
                    "{place}: code {} ({:?}), recorded {} ({:?})",
                    ours.code, ours.remark, recorded.code, recorded.remark
                ));
            }
            continue;
        }

        compared += 1;
        let fields = difference(&names(&ours), &names(recorded));
        if !fields.is_empty() {
            wrong.push(format!("{place}: header fields {fields:?}"));
        }
        match (members(&ours.body), members(&recorded.body)) {
            (Some(ours), Some(recorded)) => {
                let members = difference(&ours, &recorded);
                if !members.is_empty() {
                    wrong.push(format!("{place}: body members {members:?}"));
                }
            }
            (None, Some(_)) => wrong.push(format!("{place}: the body is no JSON object")),
            _ => {}
        }
    }

    assert!(
        wrong.is_empty(),
        "{} of {compared}:\n{}",
        wrong.len(),
        wrong.join("\n")
    );
    assert!(compared > 300, "only {compared} answers were compared");

    println!("{compared} answers compared");
    client.shutdown().await;
    rig.stop().await;
}
