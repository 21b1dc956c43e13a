//! Access control with the accounts of `plain_acl.yml`.

use std::fs;
use std::sync::Arc;

use broker::{Broker, BrokerConfig};
use config::key::RedactedString;
use harness::{eventually, send_request, small_config, start_broker};
use protocol::{RemotingCommand, request_code as code, response_code};
use remoting::{ClientConfig, Credentials, RemotingClient};

use crate::support::{TestClient, metric};

pub(crate) const ACCOUNTS: &str = "accounts:\n- accessKey: somebody\n  secretKey: secret-1\n  topicPerms: [own=PUB|SUB]\n- accessKey: administrator\n  secretKey: secret-2\n  admin: true\n";

pub(crate) fn client(broker: &Broker, user: &str, secret: &str) -> TestClient {
    TestClient {
        client: RemotingClient::new(ClientConfig {
            credentials: Some(Arc::new(Credentials {
                access_key: user.to_owned(),
                secret_key: secret.to_owned(),
                security_token: None,
            })),
            ..ClientConfig::default()
        }),
        address: broker.state.node.listen_address().to_string(),
    }
}

pub(crate) fn create(topic: &str) -> RemotingCommand {
    RemotingCommand::request(code::UPDATE_AND_CREATE_TOPIC)
        .with_ext("topic", topic)
        .with_ext("readQueueNums", "1")
        .with_ext("writeQueueNums", "1")
        .with_ext("perm", "6")
}

/// The reason of a refusal; empty if the request succeeded.
async fn refusal(client: &TestClient, request: RemotingCommand) -> String {
    let response = client.call(request).await;
    match response.code {
        response_code::SUCCESS => String::new(),
        response_code::SYSTEM_ERROR => response.remark.unwrap(),
        other => panic!("{other}: {:?}", response.remark),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_statistics_request_is_not_reported_as_zero() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("plain_acl.yml"), ACCOUNTS).unwrap();
    let credentials = r#"{"accessKey":"administrator","secretKey":"secret-2"}"#;
    let broker = start_broker(BrokerConfig {
        acl_enable: true,
        acl_config_path: directory.path().to_string_lossy().into_owned(),
        inner_client_authentication_credentials: RedactedString(credentials.to_owned()),
        ..small_config(&directory.path().join("store"))
    })
    .await;
    let stats = async |user: &str, secret: &str| {
        let TestClient { client, address } = client(&broker, user, secret);
        let admin = harness::admin_client_on(client, "");
        admin.broker_stats(&address, "TOPIC_PUT_NUMS", "idle").await
    };
    let idle = stats("administrator", "secret-2").await.unwrap();
    assert_eq!(idle.stats_day.sum, 0);
    for (user, secret) in [("somebody", "secret-1"), ("administrator", "wrong")] {
        let refused = stats(user, secret).await.unwrap_err();
        assert_eq!(refused.code(), Some(response_code::SYSTEM_ERROR));
    }
    broker.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accounts_decide_who_may_do_what_and_can_be_changed() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("plain_acl.yml");
    fs::write(&file, ACCOUNTS).unwrap();
    let credentials = r#"{"accessKey":"administrator","secretKey":"secret-2"}"#;
    let broker = start_broker(BrokerConfig {
        acl_enable: true,
        acl_config_path: directory.path().to_string_lossy().into_owned(),
        inner_client_authentication_credentials: RedactedString(credentials.to_owned()),
        ..small_config(&directory.path().join("store"))
    })
    .await;
    let send = |topic: &str| send_request(topic, 0, 1, "", b"body");
    let somebody = client(&broker, "somebody", "secret-1");
    let administrator = client(&broker, "administrator", "secret-2");
    let said = refusal(&TestClient::of(&broker), send("own")).await;
    assert!(said.contains("is not signed"), "{said}");
    let said = refusal(&client(&broker, "somebody", "secret-2"), send("own")).await;
    assert_eq!(said, "Check signature failed for accessKey=somebody");
    for _ in 0..3 {
        assert_eq!(refusal(&somebody, send("own")).await, "");
        let said = refusal(&somebody, send("other")).await;
        assert!(said.ends_with("PUB on the topic other"), "{said}");
    }
    let said = refusal(&somebody, create("new")).await;
    assert!(said.contains("only administrators"), "{said}");
    assert_eq!(refusal(&administrator, create("new")).await, "");

    // Upstream's tools change accounts by sending a request to the broker.
    let account =
        r#"{"accessKey":"newcomer","secretKey":"secret-3","admin":false,"defaultTopicPerm":"PUB"}"#;
    let update = RemotingCommand::request(code::UPDATE_AND_CREATE_ACL_CONFIG).with_body(account);
    let said = refusal(&somebody, update.clone()).await;
    assert!(said.contains("only administrators"), "{said}");
    assert_eq!(refusal(&administrator, update).await, "");
    let newcomer = client(&broker, "newcomer", "secret-3");
    assert_eq!(refusal(&newcomer, send("new")).await, "");
    let versions = RemotingCommand::request(code::GET_BROKER_CLUSTER_ACL_INFO);
    let versions = administrator.call(versions).await;
    let all = versions.ext("allAclFileVersion").unwrap();
    assert!(
        all.contains("plain_acl.yml") && all.contains(r#""counter":1"#),
        "{all}"
    );

    // Administrators also edit the file by hand.
    fs::write(&file, "accounts:\n- {accessKey: newcomer, secr").unwrap();
    let acl = broker.state.node.acl.as_ref().unwrap();
    eventually("the broken file is noticed", async || acl.is_outdated()).await;
    assert_eq!(
        refusal(&newcomer, send("new")).await,
        "",
        "the last good state stays"
    );
    fs::write(&file, ACCOUNTS.replace("own=", "mine=")).unwrap();
    eventually("the new file is in force", async || {
        acl.accounts().len() == 2
    })
    .await;
    let said = refusal(&somebody, send("own")).await;
    assert!(said.ends_with("PUB on the topic own"), "{said}");
    assert!(refusal(&newcomer, send("new")).await.contains("newcomer"));

    let config = RemotingCommand::request(code::GET_BROKER_CONFIG);
    let config = administrator.call(config).await.body;
    let shown = String::from_utf8_lossy(&config).into_owned() + &broker.metrics();
    assert!(!shown.contains("secret-"), "{shown}");
    let refused = metric(
        &shown,
        "rocketmq_broker_requests_refused_total",
        &[r#"reason="signature""#],
    );
    assert_eq!(refused, Some(1.0));
    broker.shutdown().await;
}
