//! Limits that keep one user, or an unauthenticated client, from using up the resources of others.

use harness::{apply, simulated_test};
use remoting::sign_in_throttle::{BURST, INTERVAL, MAX_DELAY};
use tokio::time::Instant;

use super::shared_service::with_accounts;
use super::*;

const ACCOUNTS: &str = "accounts:\n- {accessKey: somebody, secretKey: secret-1}\n- {accessKey: neighbour, secretKey: secret-1}\n- {accessKey: administrator, secretKey: secret-2, admin: true}\n";

/// Returns another client that shares the connection of `client`.
fn beside(client: &GrpcTestClient, id: &'static str, user: &str) -> GrpcTestClient {
    GrpcTestClient {
        channel: client.channel.clone(),
        id,
        user_agent: client.user_agent,
        namespace: "",
        signed: signed(DATE, user),
        timeout: None,
    }
}

async fn heartbeat(client: &GrpcTestClient) -> i32 {
    let response: HeartbeatResponse = client.call("Heartbeat", HeartbeatRequest::default()).await;
    response.status.unwrap().code
}

#[apply(simulated_test!)]
async fn failed_sign_ins_are_slowed_down_and_other_calls_of_the_connection_are_not() {
    let directory = tempfile::tempdir().unwrap();
    let config = with_accounts(directory.path(), ACCOUNTS);
    let port = config.grpc_server_port;
    let broker = start_broker(config).await;
    let connection = GrpcTestClient::connect(port, "").await;
    let wrong = beside(&connection, "1", "administrator");
    let began = Instant::now();
    let failing = async {
        let calls = (0..BURST * 2).map(|_| heartbeat(&wrong));
        let codes = futures::future::join_all(calls).await;
        assert!(codes.iter().all(|status| *status == code::UNAUTHORIZED));
        began.elapsed()
    };

    let signed = async {
        tokio::time::sleep(INTERVAL).await;
        assert_eq!(
            heartbeat(&beside(&connection, "2", "somebody")).await,
            code::OK
        );
        began.elapsed()
    };
    let (failing, signed) = tokio::join!(failing, signed);
    assert!(failing >= MAX_DELAY, "{failing:?}");
    assert!(signed < INTERVAL * 2, "{signed:?}");
    broker.shutdown().await;
}

#[apply(simulated_test!)]
async fn one_user_cannot_use_up_all_sessions() {
    let directory = tempfile::tempdir().unwrap();
    let config = BrokerConfig {
        max_connections: 4,
        ..with_accounts(directory.path(), ACCOUNTS)
    };
    let port = config.grpc_server_port;
    let broker = start_broker(config).await;
    let connection = GrpcTestClient::connect(port, "").await;

    for (id, user, expected) in [
        ("1", "somebody", code::OK),
        ("2", "somebody", code::OK),
        ("3", "somebody", code::OK),
        ("4", "somebody", code::TOO_MANY_REQUESTS),
        ("3", "somebody", code::OK),
        ("1", "neighbour", code::OK),
    ] {
        let status = heartbeat(&beside(&connection, id, user)).await;
        assert_eq!(status, expected, "{id} of {user}");
    }

    broker.shutdown().await;
}
