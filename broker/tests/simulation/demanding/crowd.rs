//! More clients connect than a broker has file descriptors. The broker must keep enough descriptors
//! for its store and for the other servers, and must serve new clients once the crowd has left.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::ensure;
use fastrand::Rng;
use futures::future::join_all;
use harness::{request, send_request};
use protocol::request_code;
use remoting::RemotingClient;
use runtime::net::TcpStream;

use super::limits::{self, LOG_FILE_BYTES, OPEN_FILE_LIMIT};
use super::{Stage, finish, run_client};
use crate::client::{REQUEST_TIMEOUT, remoting_client};
use crate::history::{History, RECOVERY_LIMIT_MS};
use crate::ledger::TOPIC;
use crate::topology::{BROKER_PORT, GRPC_PORT, Mode, RAFT_PORT, Topology};

/// The number of connections that the crowd opens to one port.
const CROWD_SIZE: usize = OPEN_FILE_LIMIT as usize + 8;

pub(super) fn run(history: &mut History, stage: Stage, rng: &mut Rng) {
    let stage = Arc::new(stage);
    let topology = history.cluster.topology;
    let first_master = history.cluster.master(0);
    let body = vec![b'x'; limits::body_limit(topology, stage.master_id)];

    let producer = remoting_client(topology);
    run_client(
        history,
        send(producer.clone(), Arc::clone(&stage), vec![1], 1),
    );

    // The crowd comes to any member. Its clients make a request, and its idle peers only connect.
    let victim = rng.choice(topology.members(0)).unwrap();
    let replication_port = match topology.mode {
        Mode::DLedger => RAFT_PORT,
        _ => BROKER_PORT + 1,
    };
    let idle_port = rng.choice([GRPC_PORT, replication_port]).unwrap();
    let idle_address = SocketAddr::new(history.cluster.servers[&victim].ip, idle_port);
    let (_, process) = history.cluster.add_client_host();

    let connecting = connect_clients(topology, history.cluster.address(victim));
    let clients = finish(history, process.spawn(connecting));
    let connecting = join_all((0..CROWD_SIZE).map(move |_| TcpStream::connect(idle_address)));
    let idle_peers = finish(history, process.spawn(connecting));
    assert!(clients.len() < CROWD_SIZE, "{victim:?} has no limit");

    // The broker may have created the next log file in advance, so fill two files.
    let count = (2 * LOG_FILE_BYTES).div_ceil(body.len());
    run_client(history, send(producer, Arc::clone(&stage), body, count));
    assert_eq!(history.cluster.master(0), first_master);
    assert_eq!(history.cluster.readiness(victim), Some(Ok(())));

    finish(
        history,
        process.spawn(async move { drop((clients, idle_peers)) }),
    );
    process.kill();

    let address = history.cluster.address(victim);
    history.eventually(RECOVERY_LIMIT_MS, |_, _| {
        let connecting = connect_client(topology, address.clone());
        async move {
            ensure!(connecting.await.is_some(), "a new client is refused");
            Ok(())
        }
    });
}

/// Returns the clients of the crowd that the broker serves.
async fn connect_clients(topology: Topology, address: String) -> Vec<RemotingClient> {
    let attempts = (0..CROWD_SIZE).map(|_| connect_client(topology, address.clone()));
    join_all(attempts).await.into_iter().flatten().collect()
}

/// Connects a client and sends its first request. Returns `None` if the broker does not respond.
async fn connect_client(topology: Topology, address: String) -> Option<RemotingClient> {
    let client = remoting_client(topology);
    let fields = [("topic", TOPIC), ("queueId", "0")];
    let query = request(request_code::GET_MIN_OFFSET, &fields);
    let response = client.invoke(&address, query, REQUEST_TIMEOUT).await;
    response.is_ok().then_some(client)
}

/// Sends `count` messages to the master, one after the other. Each must be acknowledged.
async fn send(producer: RemotingClient, stage: Arc<Stage>, body: Vec<u8>, count: usize) {
    for _ in 0..count {
        let message = send_request(stage.topic, 0, 2, "", &body);
        let response = producer
            .invoke(&stage.master.address, message, REQUEST_TIMEOUT)
            .await;
        assert!(
            response
                .as_ref()
                .is_ok_and(|response| response.is_success()),
            "a crowd of clients stops a send: {response:?}"
        );
    }
}
