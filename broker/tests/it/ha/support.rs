//! Helpers of the replication tests: brokers on loopback, sends, and comparisons of two logs.

use std::path::Path;
use std::sync::Arc;

use broker::{Broker, BrokerConfig};
use broker_core::leadership::Leadership;
use broker_core::node::role::MasterAddress;
use config::broker::BrokerRole;
use harness::{TIMEOUT, eventually, send_request, small_config};
use protocol::RemotingCommand;

use crate::support::TestClient;

pub(crate) const SEGMENT: i64 = 64 << 10;

/// A broker of the group "g" with its own directory.
pub(crate) fn config(directory: &Path) -> BrokerConfig {
    BrokerConfig {
        broker_name: "g".to_owned(),
        mapped_file_size_commit_log: SEGMENT,
        ha_send_heartbeat_interval: 200,
        ..small_config(directory)
    }
}

pub(crate) fn master(dir: &Path, role: &str) -> BrokerConfig {
    BrokerConfig {
        broker_role: match role {
            "SYNC_MASTER" => BrokerRole::SyncMaster,
            _ => BrokerRole::AsyncMaster,
        },
        ..config(&dir.join("master"))
    }
}

pub(crate) fn slave(dir: &Path, id: i64) -> BrokerConfig {
    BrokerConfig {
        broker_role: BrokerRole::Slave,
        broker_id: id,
        ..config(&dir.join(format!("slave{id}")))
    }
}

/// Gives the slave its master's addresses, as a registration would.
pub(crate) fn points_at(slave: &Broker, master: &Broker) {
    Leadership::of(&slave.state).update_master(|known| {
        *known = MasterAddress {
            address: Some(master.state.node.address()),
            ha_address: Some(master.state.node.ha_address()),
        }
    });
}

/// Whether `master` serves as master and has a slave that is in sync. Both conditions are checked,
/// because the slave of a synchronous master is in sync a moment before the master starts to serve.
pub(crate) fn has_slave(master: &Broker) -> bool {
    master.state.node.is_master()
        && master
            .state
            .replicas
            .available(master.state.store.written_offset(), 1 << 20)
}

/// Whether the slave `b` has the whole log of its master `a`.
pub(crate) fn level(a: &Broker, b: &Broker) -> bool {
    let end = harness::settled_log_end(a);
    [a, b].map(|broker| broker.state.store.confirm_offset()) == [end; 2]
}

/// Checks that the logs of `a` and `b` have the same bytes in the range that both logs cover.
pub(crate) fn same_log(a: &Broker, b: &Broker) {
    assert_eq!(
        a.state.store.written_offset(),
        b.state.store.written_offset()
    );
    let from = a
        .state
        .store
        .min_phy_offset()
        .max(b.state.store.min_phy_offset());
    assert!(bytes(a, from) == bytes(b, from), "the logs differ");
}

/// Checks that each queue has the same entries on both brokers.
pub(crate) fn same_queues(a: &Broker, b: &Broker) {
    assert_eq!(a.state.store.queues(), b.state.store.queues());
    for (topic, queues) in a.state.store.queues() {
        for id in queues {
            let [one, other] =
                [a, b].map(|broker| broker.state.store.find_queue(&topic, id).unwrap());
            assert_eq!(one.max_offset(), other.max_offset(), "{topic} {id}");
        }
    }
}

pub(crate) fn bytes(broker: &Broker, from: u64) -> Vec<u8> {
    let mut out = Vec::new();
    while from + (out.len() as u64) < broker.state.store.written_offset() {
        let at = from + out.len() as u64;
        let n = broker
            .state
            .store
            .read_range(at, 1 << 20, &mut out)
            .unwrap();
        assert!(n > 0);
    }
    out
}

/// Checks that the slave replicates the log from the position `oldest` on, and nothing before it.
/// Then stops both brokers.
pub(crate) async fn begins_at(oldest: u64, master: &Arc<Broker>, slave: &Arc<Broker>) {
    points_at(slave, master);
    eventually("the slave has everything", async || level(master, slave)).await;
    assert_eq!(slave.state.store.min_phy_offset(), oldest);
    same_log(master, slave);
    slave.shutdown().await;
    master.shutdown().await;
}

impl TestClient {
    /// Sends the request to `address` instead of this client's own broker.
    pub(crate) async fn ask(&self, address: &str, command: RemotingCommand) -> RemotingCommand {
        self.client.invoke(address, command, TIMEOUT).await.unwrap()
    }

    pub(crate) async fn sent(&self, body: &str, code: i32) -> RemotingCommand {
        let response = self.call(send("T", "", body.as_bytes())).await;
        assert_eq!(response.code, code, "{body}: {:?}", response.remark);
        response
    }

    /// The bodies in a queue of "T".
    pub(crate) async fn bodies(&self, queue: i32) -> Vec<String> {
        let admin = harness::admin_client_on(self.client.clone(), "");
        let mut bodies = Vec::new();
        let mut offset = 0;
        let max = admin.max_offset(&self.address, "T", queue).await.unwrap();
        while offset < max {
            let (messages, header) = admin
                .pull(&self.address, "T", queue, offset, 32)
                .await
                .unwrap();
            assert!(header.next_begin_offset > offset);
            offset = header.next_begin_offset;
            bodies.extend(
                messages
                    .into_iter()
                    .map(|m| String::from_utf8(m.body).unwrap()),
            );
        }
        bodies
    }
}

pub(crate) fn send(topic: &str, properties: &str, body: &[u8]) -> RemotingCommand {
    send_request(topic, 0, 1, properties, body)
}
