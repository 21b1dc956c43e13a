//! Replication with TLS and with access control.

use std::sync::Arc;

use broker::BrokerConfig;
use config::key::RedactedString;
use harness::{GroupTimeouts, TIMEOUT, eventually, name_server_config, start_broker};
use namesrv::{NameServer, NamesrvConfig};
use remoting::tls::{TlsContext, TlsSettings};
use remoting::{ClientConfig, Credentials, RemotingClient};

use super::support::{has_slave, level, master, points_at, same_log, send, slave};
use crate::support::{TestClient, metric};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_requires_tls_finds_its_members_and_refuses_plain_clients() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tls.properties");
    std::fs::write(&file, "tls.server.mode=enforcing\n").unwrap();
    let file = file.to_string_lossy().into_owned();
    let name_server = NameServer::start(NamesrvConfig {
        tls_config_file: file.clone(),
        ..name_server_config(dir.path())
    });
    let name_server = name_server.await.unwrap();
    let secured = |config| BrokerConfig {
        tls_config_file: file.clone(),
        namesrv_addr: name_server.address().to_string(),
        ..config
    };
    let first = secured(master(dir.path(), "SYNC_MASTER"));
    let first = start_broker(GroupTimeouts::Long.applied_to(first)).await;
    let second = start_broker(secured(slave(dir.path(), 1))).await;

    // The slave learns the address of its master from the name server.
    eventually("the slave follows", async || has_slave(&first)).await;
    let settings = TlsSettings {
        connects_with_tls: true,
        ..TlsSettings::default()
    };
    let client = TestClient {
        client: RemotingClient::new(ClientConfig {
            tls: Some(TlsContext::for_client(settings).unwrap()),
            ..ClientConfig::default()
        }),
        address: first.state.node.listen_address().to_string(),
    };

    for n in 0..20 {
        client.sent(&format!("{n}"), 0).await;
    }
    let big = "x".repeat(40_000);
    client.sent(&big, 0).await;
    eventually("both have everything", async || level(&first, &second)).await;
    same_log(&first, &second);
    let plain = TestClient::of(&first);
    let request = send("T", "", b"plain");
    let refused = plain.client.invoke(&plain.address, request, TIMEOUT).await;
    let remark = refused.unwrap().remark.unwrap();
    assert!(remark.contains("only connections with TLS"), "{remark}");

    let refused = metric(&first.metrics(), "rocketmq_tls_refused_total", &[]);
    assert_eq!(refused, Some(1.0));
    second.shutdown().await;
    first.shutdown().await;
    name_server.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slave_signs_its_requests_to_its_master() {
    let dir = tempfile::tempdir().unwrap();
    let accounts = "accounts:\n- {accessKey: the-brokers, secretKey: secret-1, admin: true}\n";
    std::fs::write(dir.path().join("plain_acl.yml"), accounts).unwrap();
    let secured = |config| BrokerConfig {
        acl_enable: true,
        acl_config_path: dir.path().to_string_lossy().into_owned(),
        ..config
    };
    let first = start_broker(secured(master(dir.path(), "ASYNC_MASTER"))).await;
    let credentials = r#"{"accessKey":"the-brokers","secretKey":"secret-1"}"#;
    let second = BrokerConfig {
        inner_client_authentication_credentials: RedactedString(credentials.to_owned()),
        ..secured(slave(dir.path(), 1))
    };
    let second = start_broker(second).await;
    points_at(&second, &first);

    let client = TestClient {
        client: RemotingClient::new(ClientConfig {
            credentials: Some(Arc::new(Credentials {
                access_key: "the-brokers".to_owned(),
                secret_key: "secret-1".to_owned(),
                security_token: None,
            })),
            ..ClientConfig::default()
        }),
        address: first.state.node.listen_address().to_string(),
    };
    client.sent("one", 0).await;
    eventually("the slave has the message", async || {
        second.state.store.written_offset() > 0 && level(&first, &second)
    })
    .await;
    eventually("the slave has the topic", async || {
        second.state.metadata.topics.get("T").is_some()
    })
    .await;

    let refusals = &first.state.node.acl.as_ref().unwrap().denial_counters;
    let unsigned = refusals.unsigned.load(std::sync::atomic::Ordering::Relaxed);
    assert_eq!(unsigned, 0, "the slave signs every request");
    second.shutdown().await;
    first.shutdown().await;
}
