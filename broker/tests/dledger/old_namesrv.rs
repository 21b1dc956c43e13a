//! Tests a dledger group with a 4.x name server. Such a name server stores one address for each
//! broker id. On an unregistration, it removes whichever broker currently has that id.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::BytesMut;
use harness::{apply, eventually, simulated_test};
use protocol::{RemotingCommand, request_code, response_code};
use remoting::Connection;
use remoting::connection::RemotingRequestView;
use remoting::server::{self, RemotingService, ServerConfig};
use runtime::net::UnregisteredTcpListener;
use rustix::process::Signal;
use tokio_util::sync::CancellationToken;

use crate::group::DLedgerCluster;

/// The response delay of the name server, long enough for registrations and unregistrations to
/// overlap.
const SLOW: Duration = Duration::from_millis(200);

#[derive(Default)]
struct RegisteredBrokers {
    addresses: BTreeMap<i64, String>,
    /// Members whose registration as master was removed because another member unregistered.
    robbed: Vec<String>,
}

#[derive(Default)]
struct OldNameServer(Mutex<RegisteredBrokers>);

impl OldNameServer {
    fn master(&self) -> Option<String> {
        self.0.lock().unwrap().addresses.get(&0).cloned()
    }
}

impl RemotingService for OldNameServer {
    type ConnectionState = ();

    fn request(
        &self,
        connection: &Arc<Connection>,
        (): &mut (),
        request: RemotingRequestView<'_>,
        out: &mut BytesMut,
    ) {
        let command = request.to_command();
        let field = |name: &str| command.ext(name).map(str::to_owned).unwrap_or_default();
        let mut known = self.0.lock().unwrap();
        let id = field("brokerId").parse().unwrap_or(-1);
        let address = field("brokerAddr");
        match command.code {
            request_code::REGISTER_BROKER => {
                known.addresses.retain(|i, a| *i == id || *a != address);
                known.addresses.insert(id, address);
            }
            request_code::UNREGISTER_BROKER => {
                if let Some(gone) = known.addresses.remove(&id).filter(|gone| *gone != address) {
                    known.robbed.push(gone);
                }
            }
            _ => {}
        }

        let response = RemotingCommand::response(response_code::SUCCESS).reply_to(&request);
        if command.code != request_code::REGISTER_BROKER || id == 0 {
            return response.encode(out);
        }
        let connection = Arc::clone(connection);
        runtime::task::spawn(async move {
            tokio::time::sleep(SLOW).await;
            connection.send(&response);
        });
    }
}

#[apply(simulated_test!)]
async fn a_name_server_of_4_x_keeps_the_new_master_when_the_old_one_stops() {
    let dir = tempfile::tempdir().unwrap();
    let listener = UnregisteredTcpListener::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = listener.local_addr().unwrap();
    let names = Arc::new(OldNameServer::default());
    let stop = CancellationToken::new();
    let serving = server::serve(
        listener.register().unwrap(),
        ServerConfig::default(),
        Arc::clone(&names),
        stop.clone(),
    );
    let serving = runtime::task::spawn(serving);
    let mut cluster = DLedgerCluster::prepare(dir.path(), 3, "ASYNC_FLUSH", "").await;

    for node in &mut cluster.nodes {
        let text = fs::read_to_string(&node.conf).unwrap();
        let lines = text.lines().map(|line| {
            if line.starts_with("namesrvAddr=") {
                format!("namesrvAddr={address}\n")
            } else {
                format!("{line}\n")
            }
        });
        fs::write(&node.conf, lines.collect::<String>()).unwrap();
        node.start();
    }

    for _ in 0..3 {
        let leader = cluster
            .leader(|s| s.members.iter().all(|m| m.recently_active && m.sure))
            .await;
        let registered = cluster.nodes[leader].address.clone();
        eventually("the leader is registered as the master", async || {
            names.master().as_ref() == Some(&registered)
                && names.0.lock().unwrap().addresses.len() == 3
        })
        .await;
        cluster.nodes[leader].signal(Signal::TERM);
        cluster.nodes[leader].wait();

        {
            let known = names.0.lock().unwrap();
            assert_eq!(known.robbed, Vec::<String>::new());
            assert!(!known.addresses.values().any(|a| *a == registered));
        }

        let new = cluster.leader(|_| true).await;
        let registered = cluster.nodes[new].address.clone();
        eventually("the new leader is registered as the master", async || {
            names.master().as_ref() == Some(&registered)
        })
        .await;
        cluster.nodes[leader].start();
    }

    cluster.end().await;
    stop.cancel();
    serving.await.unwrap().unwrap();
}
