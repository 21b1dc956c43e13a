//! Lets [`crate::simulation`] run the decision logic of replication one step at a time. These steps
//! copy no bytes of the log; the simulation does that itself.

use std::sync::Arc;

use broker_core::BrokerState;
use remoting::{HostResolver, RemotingClient};

use super::error::ReplicationError;
use super::peer::{self, PeerReplicationInfo};
use super::{HaContext, catch_up, metadata_sync, slave};

/// A placeholder for the address of the other broker. In the simulation, a broker's client always
/// reaches the other broker, regardless of the address.
const PEER: &str = "peer";

/// A broker together with its client, which sends requests to the name server and to the other
/// broker of the group.
pub(crate) struct HaSteps(HaContext);

impl HaSteps {
    pub(crate) fn new(broker: &Arc<BrokerState>, client: RemotingClient) -> Self {
        Self(HaContext {
            broker: Arc::clone(broker),
            ha: Arc::default(),
            namesrv_client: client.clone(),
            client,
            resolver: HostResolver::from_env(),
        })
    }

    async fn peer_info(&self) -> PeerReplicationInfo {
        let info = peer::fetch_peer_info(&self.0.client, PEER).await;
        info.unwrap().unwrap()
    }

    /// On a slave: truncates its log to a prefix of the master's log.
    pub(crate) async fn align(&self) -> Result<(), ReplicationError> {
        slave::align_by_checksums(&self.0, PEER, &self.peer_info().await).await?;
        self.0
            .broker
            .ha_client
            .update(|ha_client| ha_client.is_master_log_unrelated = Some(false));
        Ok(())
    }

    /// On a slave: runs one round of metadata requests to the master. The round waits if the slave
    /// lacks a part of the log.
    pub(crate) async fn sync_metadata(&self) {
        metadata_sync::step(&self.0, PEER).await.unwrap();
    }

    /// On a starting master: returns whether acknowledged messages may be missing from its log.
    pub(crate) fn may_have_lost(&self) -> bool {
        let broker = &self.0.broker;
        catch_up::may_have_lost(&broker.node.settings.raw_config, &broker.store)
    }

    /// On a starting master: returns the position up to which it must copy the slave's log, or
    /// `None` if it copies nothing.
    pub(crate) async fn prepare_recovery(&self) -> Option<u64> {
        let info = self.peer_info().await;
        let copies = info.confirm_offset > self.0.broker.store.written_offset()
            && catch_up::prepare_recovery(&self.0, PEER, &info)
                .await
                .unwrap();
        copies.then_some(info.confirm_offset)
    }

    /// On a master whose log is complete: takes the remaining state from the slave and begins to
    /// serve.
    pub(crate) async fn become_master(&self, lost: bool) {
        // Pass `false` so that a synchronous master does not wait for its slave to connect. In the
        // simulation, connecting is a separate step.
        catch_up::become_master(&self.0, false, lost).await;
    }
}
