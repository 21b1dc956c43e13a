//! Tests which state a broker group keeps when its master changes, and which requests the group
//! rejects.

use std::fs;
use std::sync::Arc;

use harness::{TIMEOUT, apply, eventually, pull_request, request, send_request, simulated_test};
use protocol::{request_code as code, response_code};
use remoting::RemotingClient;
use rustix::process::Signal;

use crate::common::load::{QUEUES, TOPIC, read_all};
use crate::group::{ASYNC, FailoverGroup, GROUP, PREFERRED, REQUIRED};

const CONSUMERS: &str = "consumers";

fn offset_fields(offset: &str) -> [(&str, &str); 4] {
    [
        ("consumerGroup", CONSUMERS),
        ("topic", TOPIC),
        ("queueId", "0"),
        ("commitOffset", offset),
    ]
}

async fn bodies(group: &FailoverGroup, at: usize) -> Vec<String> {
    let found = read_all(&group.members[at].address).await;
    found.into_values().collect()
}

#[apply(simulated_test!)]
async fn topics_groups_offsets_and_waiting_messages_reach_the_next_master() {
    let dir = tempfile::tempdir().unwrap();
    let config = format!(
        "{ASYNC}autoCreateTopicEnable=false\nautoCreateSubscriptionGroup=false\nmessageDelayLevel=2s\n"
    );
    let mut group = FailoverGroup::start(dir.path(), 2, &config).await;
    let first = group.settled().await;
    let client = group.client(first);
    client.create_topic(TOPIC, QUEUES).await;
    client.create_group(CONSUMERS).await;
    client.produce(TOPIC, 0, "plain", "").await;
    client.produce(TOPIC, 1, "level", "DELAY\u{1}1\u{2}").await;
    client
        .produce(TOPIC, 2, "timer", "TIMER_DELAY_SEC\u{1}2\u{2}")
        .await;
    // The master responds to this request only once the slave has the new topic. By then, the slave
    // has all earlier changes too.
    client.create_topic("last", 1).await;
    group.members[first].kill();

    let (second, _) = group.in_sync(&[1 - first]).await;
    let client = group.client(second);
    client.produce("last", 0, "body", "").await;
    eventually("the waiting messages are due", async || {
        bodies(&group, second).await == ["plain", "level", "timer"]
    })
    .await;
    group.start_all();
    assert_eq!(group.settled().await, second, "there is no change back");

    // An offset that is committed just before a planned change of master must reach the new master.
    let fields = offset_fields("1");
    client.ok(code::UPDATE_CONSUMER_OFFSET, &fields).await;
    group.admin.promote(GROUP, None, false).await.unwrap();
    assert_eq!(group.settled().await, first);
    let client = group.client(first);
    let offset = client.ok(code::QUERY_CONSUMER_OFFSET, &fields).await;
    assert_eq!(offset.ext("offset"), Some("1"));
    assert_eq!(bodies(&group, first).await, ["plain", "level", "timer"]);
    let epochs = client.ok_json(code::GET_BROKER_EPOCH_CACHE, &[]).await;
    let last = epochs["epochList"].as_array().unwrap().last().unwrap();
    assert_eq!(
        last["epoch"],
        group.status(first).await.state.unwrap().epoch
    );
    group.end().await;
}

#[apply(simulated_test!)]
async fn a_master_without_its_required_slave_rejects_sends_and_serves_consumers() {
    let dir = tempfile::tempdir().unwrap();
    let mut group = FailoverGroup::start(dir.path(), 2, REQUIRED).await;
    let master = group.settled().await;
    let client = group.client(master);
    client.produce(TOPIC, 0, "stored", "").await;
    group.members[1 - master].kill();
    group.in_sync(&[master]).await;
    assert!(group.status(master).await.refuses_sends);
    let response = client.send(send_request(TOPIC, 0, 4, "", b"refused")).await;
    assert_eq!(response.code, response_code::SERVICE_NOT_AVAILABLE);
    client.create_group(CONSUMERS).await;
    client.until_pulled(CONSUMERS, TOPIC, 0, 0).await;
    group.start_all();
    group.settled().await;
    assert_eq!(client.produce(TOPIC, 0, "next", "").await.1, 1);
    group.end().await;
}

#[apply(simulated_test!)]
async fn a_slave_that_is_behind_is_promoted_only_with_the_loss_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let mut group = FailoverGroup::start(dir.path(), 2, PREFERRED).await;
    let old = group.settled().await;
    let new = 1 - old;
    let client = group.client(old);
    client.produce(TOPIC, 0, "kept", "").await;
    group.members[new].kill();
    group.in_sync(&[old]).await;
    client.produce(TOPIC, 0, "given up", "").await;
    // Delete the topic while the other member is down. The other member will later become master
    // without knowing of the deletion. The former master must then get the topic's queues back.
    let deletion = request(code::DELETE_TOPIC_IN_BROKER, &[("topic", TOPIC)]);
    assert!(client.send(deletion).await.is_success());
    group.members[old].kill();
    group.members[new].start();

    eventually("the status names the remedy", async || {
        // The status has no `problem` before the controller's first response.
        let problem = group.status(new).await.problem.unwrap_or_default();
        problem
            .contains("--accept-loss")
            .then_some(())
            .ok_or(problem)
    })
    .await;
    let refusal = group.admin.promote(GROUP, None, false).await.unwrap_err();
    assert!(
        refusal.to_string().contains("bytes of the log"),
        "{refusal}"
    );
    group.admin.promote(GROUP, None, true).await.unwrap();
    group.in_sync(&[new]).await;
    assert_eq!(group.client(new).produce(TOPIC, 0, "next", "").await.1, 1);

    group.start_all();
    group.settled().await;
    let id = Some(old as u64 + 1);
    group.admin.promote(GROUP, id, false).await.unwrap();
    assert_eq!(group.settled().await, old);
    assert_eq!(bodies(&group, old).await, ["kept", "next"]);
    let mut copies = fs::read_dir(group.members[old].store.join("truncated")).unwrap();
    let copy = fs::read(copies.next().unwrap().unwrap().path()).unwrap();
    assert!(String::from_utf8_lossy(&copy).contains("given up"));
    group.end().await;
}

#[apply(simulated_test!)]
async fn controller_mode_is_turned_on_and_off_with_the_messages_kept() {
    let dir = tempfile::tempdir().unwrap();
    let mut group = FailoverGroup::prepare(dir.path(), 2, PREFERRED).await;
    let confs = [0, 1].map(|k| fs::read_to_string(&group.members[k].conf).unwrap());
    let mut expected = Vec::new();
    for (round, is_elected) in [false, true, false, true].into_iter().enumerate() {
        for (k, member) in group.members.iter_mut().enumerate() {
            let fixed = match (is_elected, k) {
                (true, _) => "",
                (false, 0) => "enableControllerMode=false\nbrokerRole=SLAVE\n",
                (false, _) => "enableControllerMode=false\n",
            };
            fs::write(&member.conf, confs[k].clone() + fixed).unwrap();
        }

        group.start_all();
        let master = if is_elected {
            group.settled().await
        } else {
            // Stop the slave, so that the master's log becomes the longer one. The next election
            // must choose the member with the longer log. A starting master waits for its slave, so
            // the slave stops only once the master serves.
            group.known_as_master(1).await;
            group.members[0].signal(Signal::TERM);
            group.members[0].wait();
            assert!(!group.members[1].store.join("epochFileCheckpoint").exists());
            1
        };
        let client = group.client(master);
        let body = round.to_string();

        eventually("the message is stored", async || {
            let response = client
                .send(send_request(TOPIC, 0, 4, "", body.as_bytes()))
                .await;
            response.ext("queueOffset").is_some()
        })
        .await;
        expected.push(body);
        assert_eq!(bodies(&group, master).await, expected);

        // The slave stops first, so that the master keeps its role.
        for at in [1 - master, master] {
            if group.members[at].runs() {
                group.members[at].signal(Signal::TERM);
                group.members[at].wait();
            }
        }
    }

    group.end().await;
}

#[apply(simulated_test!)]
async fn a_member_without_authentication_still_forwards_user_and_subscription() {
    let dir = tempfile::tempdir().unwrap();
    let account = r#"{"accessKey":"brokers","secretKey":"secret-of-brokers"}"#;
    let config = format!("{PREFERRED}innerClientAuthenticationCredentials={account}\n");
    let mut group = FailoverGroup::prepare(dir.path(), 2, &config).await;
    let conf = &group.members[0].conf;
    let enforcing = fs::read_to_string(conf).unwrap() + "authenticationEnabled=true\n";
    fs::write(conf, enforcing).unwrap();
    let credentials = Arc::new(serde_json::from_str(account).unwrap());
    let signed = RemotingClient::default().signed_as(Some(credentials));
    group.sign_with(signed.clone());
    group.start_all();
    group.settled().await;
    group.admin.promote(GROUP, Some(1), false).await.unwrap();
    assert_eq!(group.settled().await, 0);

    let call = async |request| {
        let response = signed.invoke(&group.members[1].address, request, TIMEOUT);
        let response = response.await.unwrap();
        assert!(response.is_success(), "{:?}", response.remark);
        response
    };
    let tagged = |tag| send_request(TOPIC, 0, 4, &format!("TAGS\u{1}{tag}\u{2}"), b"body");
    call(tagged("unwanted")).await;
    call(tagged("subscribed")).await;
    assert!(!group.client(1).send(tagged("unsigned")).await.is_success());

    // The consumer sends its heartbeat only to the slave, so the master does not know the
    // consumer's subscription.
    let subscription = format!(r#"{{"topic":"{TOPIC}","subString":"subscribed"}}"#);
    let consumer =
        format!(r#"{{"groupName":"{CONSUMERS}","subscriptionDataSet":[{subscription}]}}"#);
    let heartbeat = format!(r#"{{"clientID":"c","consumerDataSet":[{consumer}]}}"#);
    let name = format!(r#"{{"groupName":"{CONSUMERS}"}}"#);
    call(request(code::UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, &[]).with_body(name)).await;
    call(request(code::HEART_BEAT, &[]).with_body(heartbeat)).await;
    // This pull also commits an offset (`sysFlag` 1), so it must be served by the master.
    let pull = pull_request(CONSUMERS, TOPIC, 0, 0, "*", 0).with_ext("sysFlag", "1");
    let pulled = call(pull).await.body;
    let pulled = String::from_utf8_lossy(&pulled);
    assert!(pulled.contains("subscribed") && !pulled.contains("unwanted"));
    group.end().await;
}
