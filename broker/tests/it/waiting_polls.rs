//! Many waiting polls and expensive filters: no message is missed when the broker defers their
//! work, and each user gets a share of the limits.

use std::sync::Arc;

use broker::Broker;
use futures::future::join_all;
use harness::{
    apply, eventually, pull_request, send_request, simulated_test, small_config, start_broker,
};
use protocol::body::TopicConfig;
use protocol::message::{BatchMessage, push_batch_message, records};
use protocol::{RemotingCommand, request_code, response_code};

use crate::accounts::client;
use crate::pops::pop_request;
use crate::support::TestClient;
use crate::users::{acl, admin, secured, user};

const PASSWORD: &str = "secret-1";
/// A wait that outlasts the timeout of the client, so that a missed wake-up fails the test.
const LONG_POLL_MS: u64 = 120_000;

/// A batch for the topic `T`. Only its last message has the tag `paid` and the body `wanted`.
fn batch(messages: usize, note: &str) -> RemotingCommand {
    let mut body = Vec::new();
    for remaining in (0..messages).rev() {
        let (tag, text) = match remaining {
            0 => ("paid", "wanted"),
            _ => ("new", "other"),
        };
        let properties = format!("TAGS\u{1}{tag}\u{2}note\u{1}{note}\u{2}");
        let message = BatchMessage {
            flag: 0,
            body: text.as_bytes(),
            properties: properties.as_bytes(),
        };
        push_batch_message(&mut body, &message).unwrap();
    }

    let mut request = send_request("T", 0, 1, "", &body).with_ext("m", "true");
    request.code = request_code::SEND_BATCH_MESSAGE;
    request
}

/// Pulls as a consumer does, until a response has messages.
async fn pull_until_found(client: &TestClient, kind: &str, expression: &str) -> RemotingCommand {
    let mut offset = 1;
    loop {
        let request = pull_request("G", "T", 0, offset, expression, LONG_POLL_MS);
        let response = client.call(request.with_ext("expressionType", kind)).await;
        if response.code != response_code::PULL_RETRY_IMMEDIATELY {
            return response;
        }

        let next_offset = response.ext("nextBeginOffset").unwrap().parse().unwrap();
        assert!(next_offset > offset);
        offset = next_offset;
    }
}

/// Lets `count` pull requests and `count` pop requests wait with a filter, sends `batch`, and
/// checks that each poll gets the last message of the batch.
async fn all_polls_get_the_last_message(
    count: usize,
    kind: &str,
    expression: &str,
    batch: RemotingCommand,
) {
    let directory = tempfile::tempdir().unwrap();
    let broker = start_broker(small_config(directory.path())).await;
    let client = TestClient::of(&broker);
    client.call(send_request("T", 0, 1, "", b"first")).await;
    let groups: Vec<String> = (0..count).map(|number| format!("g{number}")).collect();

    let pulls = join_all((0..count).map(|_| pull_until_found(&client, kind, expression)));
    let pops = join_all(groups.iter().map(|group| {
        let request = pop_request(group, "T", "32", &LONG_POLL_MS.to_string());
        client.call(
            request
                .with_ext("expType", kind)
                .with_ext("exp", expression),
        )
    }));
    let send = async {
        let polls = &broker.state.suspended_polls;
        let offsets = &broker.state.metadata.offsets;
        let has_skipped_first = |group: &String| offsets.query(group, "T", 0) == Some(1);
        eventually("all wait", async || {
            polls.len() == count && groups.iter().all(has_skipped_first)
        })
        .await;
        assert!(client.call(batch).await.is_success());
    };

    let (pulled, popped, ()) = tokio::join!(pulls, pops, send);
    for response in pulled.iter().chain(&popped) {
        let bodies: Vec<_> = records(&response.body)
            .map(|record| record.unwrap().body)
            .collect();
        assert_eq!(bodies, [b"wanted"], "{response:?}");
    }
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn polls_that_are_too_many_to_compare_with_a_batch_get_their_message() {
    all_polls_get_the_last_message(100, "TAG", "paid", batch(1_000, "-")).await;
}

#[apply(simulated_test!)]
async fn polls_whose_filter_is_too_expensive_for_the_event_loop_get_their_message() {
    let expression = format!("note LIKE '%{}%' OR TAGS = 'paid'", "customer".repeat(30));
    let batch = batch(60, &"text ".repeat(1_000));
    all_polls_get_the_last_message(2, "SQL92", &expression, batch).await;
}

/// Starts a broker with the topic `T`, and returns it with clients of the users `noisy` and
/// `quiet`.
async fn start_with_users(directory: &tempfile::TempDir) -> (Arc<Broker>, [TestClient; 2]) {
    let broker = start_broker(secured(small_config(directory.path()))).await;
    let (root, at) = admin(&broker, "root", "first");
    root.create_topic(&at, &TopicConfig::new("T", 1, 6))
        .await
        .unwrap();

    let names = ["noisy", "quiet"];
    for name in names {
        root.create_user(&at, &user(name, PASSWORD)).await.unwrap();
        let all = acl(name, &[("*", "All", "Allow")]);
        root.grant(&at, &all).await.unwrap();
    }
    let clients = names.map(|name| client(&broker, name, PASSWORD));
    (broker, clients)
}

#[apply(simulated_test!)]
async fn a_user_with_its_share_of_long_polls_leaves_room_for_another() {
    let directory = tempfile::tempdir().unwrap();
    let (broker, [noisy, quiet]) = start_with_users(&directory).await;
    broker
        .state
        .update_config(|config| config.max_long_polls = 4);
    let polls = &broker.state.suspended_polls;
    let pull = || pull_request("G", "T", 0, 0, "*", LONG_POLL_MS);

    let waiting = join_all((0..3).map(|_| noisy.call(pull())));
    let others = async {
        eventually("three wait", async || polls.len() == 3).await;
        assert_eq!(noisy.call(pull()).await.code, response_code::PULL_NOT_FOUND);

        let (response, _) = tokio::join!(quiet.call(pull()), async {
            eventually("four wait", async || polls.len() == 4).await;
            quiet.call(send_request("T", 0, 1, "", b"x")).await
        });
        assert!(response.is_success());
    };

    let (responses, ()) = tokio::join!(waiting, others);
    assert!(responses.iter().all(RemotingCommand::is_success));
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn a_user_with_its_share_of_unacknowledged_batches_does_not_stop_another() {
    let directory = tempfile::tempdir().unwrap();
    let (broker, [noisy, quiet]) = start_with_users(&directory).await;
    let limit = &broker.state.pop_leases.batch_limit;
    limit.set_max_batches(8);
    assert!(noisy.call(batch(8, "-")).await.is_success());

    for _ in 0..7 {
        assert!(
            noisy
                .call(pop_request("N", "T", "1", "1000"))
                .await
                .is_success()
        );
    }
    eventually("the batches are counted", async || {
        !limit.has_room(Some("noisy"))
    })
    .await;

    let refused = noisy.call(pop_request("N", "T", "1", "0")).await;
    assert_eq!(refused.code, response_code::POLLING_TIMEOUT);
    assert!(
        quiet
            .call(pop_request("Q", "T", "1", "1000"))
            .await
            .is_success()
    );
    broker.shutdown().await;
}
