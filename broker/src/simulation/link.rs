//! Simulates the network between a master and its slave. It carries the replicated log and the
//! brokers' requests to each other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_core::BrokerState;
use broker_core::replication::replicas::{InSyncReplicaPolicy, SlaveReplica};
use protocol::body::{BrokerData, ClusterInfo};
use protocol::{RemotingCommand, request_code, response_code};
use remoting::RemotingClient;
use runtime::sync::Mutex;
use store::MessageStore;

use super::process::{BROKER_NAME, SimulatedBroker};
use crate::replication::ha::simulation::HaSteps;

/// Returns the replication logic of `broker`, which the simulation runs step by step. Requests from
/// `broker` are delivered to `peer`. If `peer` is `None`, the requests reach no broker.
pub(super) fn ha_steps(broker: &SimulatedBroker, peer: Option<&SimulatedBroker>) -> HaSteps {
    // The simulated name server lists the peer only if the peer is reachable.
    let address = peer.map(|peer| (1, peer.state.node.address()));
    let connection = peer.map(|peer| peer.connection.clone());
    let transport = move |request: RemotingCommand| {
        if request.code != request_code::GET_BROKER_CLUSTER_INFO {
            return connection.as_ref().unwrap().request(request);
        }
        let group = BrokerData {
            broker_addrs: address.clone().into_iter().collect(),
            ..BrokerData::default()
        };
        let cluster = ClusterInfo {
            broker_addr_table: BTreeMap::from([(BROKER_NAME.to_owned(), group)]),
            ..ClusterInfo::default()
        };
        let response = RemotingCommand::response(response_code::SUCCESS).json_body(&cluster);
        Box::pin(std::future::ready(Ok(response)))
    };
    HaSteps::new(
        &broker.state,
        RemotingClient::in_process(Box::new(transport)),
    )
}

/// Copies log bytes from the store `from` to the store `to`, up to the position `until`. That
/// position may lie inside a record.
pub(super) fn copy_log(from: &MessageStore, to: &MessageStore, until: u64) {
    while to.appended_offset() < until {
        let at = to.appended_offset();
        let mut bytes = Vec::new();
        from.read_range(at, (until - at) as usize, &mut bytes)
            .unwrap();
        to.append_raw(at, &bytes).unwrap();
        to.drive();
        assert_eq!(to.poisoned(), None);
    }
}

struct ReplicationLink {
    master: Arc<BrokerState>,
    slave: Arc<BrokerState>,
    replica: Arc<SlaveReplica>,
    /// Whether the link is stalled: it carries no data, but the master still considers its slave
    /// connected.
    is_stalled: bool,
}

impl ReplicationLink {
    /// Reports the slave's position to the master. The master then sends the responses that were
    /// waiting for the slave to reach that position.
    fn report(&self) {
        let BrokerState {
            node,
            store,
            replicas,
            pending_send_acks: acks,
            ..
        } = &*self.master;
        let position = self.slave.store.written_offset();
        self.replica.acked_offset.store(position, Ordering::Release);
        replicas.evaluate(
            store.written_offset(),
            &InSyncReplicaPolicy::new(&node.config()),
        );
        acks.release_replicated(&store.watermarks(), replicas.replicated_position());
    }
}

/// The slave's connection to its master, or `None` while the slave is disconnected.
#[derive(Clone, Default)]
pub(super) struct SharedLink(Arc<Mutex<Option<ReplicationLink>>>);

impl SharedLink {
    /// Connects the slave to the master. The slave's log must be a prefix of the master's.
    pub(super) fn connect(&self, master: &Arc<BrokerState>, slave: &Arc<BrokerState>) {
        let link = ReplicationLink {
            replica: Arc::new(SlaveReplica::new(slave.node.listen_address(), 0, 0)),
            master: Arc::clone(master),
            slave: Arc::clone(slave),
            is_stalled: false,
        };
        master.replicas.add(Arc::clone(&link.replica));
        link.report();
        *self.0.lock() = Some(link);
    }

    pub(super) fn close(&self) {
        if let Some(link) = self.0.lock().take() {
            link.master.replicas.remove(&link.replica);
            link.report();
        }
    }

    pub(super) fn set_stalled(&self, is_stalled: bool) {
        if let Some(link) = &mut *self.0.lock() {
            link.is_stalled = is_stalled;
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.0.lock().is_some()
    }

    pub(super) fn is_flowing(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|link| !link.is_stalled)
    }

    /// Copies at most `bytes` bytes of the log to the slave. The connection closes if the master
    /// has already deleted the bytes that the slave needs next.
    pub(super) fn transfer(&self, bytes: u64) {
        let guard = self.0.lock();
        let Some(link) = guard.as_ref().filter(|link| !link.is_stalled) else {
            return;
        };
        let from = &link.master.store;
        let to = &link.slave.store;
        if to.appended_offset() < from.min_phy_offset() {
            drop(guard);
            return self.close();
        }
        let until = from
            .written_offset()
            .min(to.appended_offset().saturating_add(bytes));
        copy_log(from, to, until);
        link.report();
    }
}
