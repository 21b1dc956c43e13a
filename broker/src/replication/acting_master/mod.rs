//! The acting master (`enableSlaveActingMaster` with `enableRemoteEscape`).
//!
//! While the master of a group is gone, the slave with the smallest id does the work that only a
//! master does: it sends due delayed messages, timer messages and half messages of transactions to
//! other masters of the cluster ([`sender`]). The slave never writes to its own log, so its log
//! stays a copy of the master's.
//!
//! The slave records its progress in the metadata that it otherwise copies from its master:
//! consumer offsets (request code 43), delay offsets (45) and the timer checkpoint (60). The slave
//! may have sent further messages that this metadata does not cover yet. It lists those in its
//! response to HA_PEER_INFO. A returning master first asks the slave to stop (906), then copies all
//! of this progress, and only then registers.

mod rule;
mod sender;

use std::sync::Arc;
use std::time::Duration;

use admin::AdminClient;
use broker_core::BrokerState;
use broker_core::delay::delivery::DueMessageDestination;
use broker_core::node::role::ReplicaRole;
use broker_core::service::{NextStep, Service, ServiceWakeupSignal};
use remoting::RemotingClient;

use self::rule::{ActingMasterDecision, MasterAbsenceTracker, MemberAddresses, SlaveView};
use self::sender::RemoteEscapeSender;
use crate::master_services::MasterOnlyServices;
use crate::replication::ha::metadata_sync;

/// The timeout of the request that asks a name server for the members of the group.
const NAMESRV_TIMEOUT: Duration = Duration::from_secs(2);

fn milliseconds(value: impl TryInto<u64>) -> Duration {
    Duration::from_millis(value.try_into().unwrap_or(0))
}

/// Decides whether this broker acts for its master.
pub(crate) struct SlaveActingMasterService {
    state: Arc<BrokerState>,
    master_services: Arc<MasterOnlyServices>,
    namesrv_client: RemotingClient,
    tracker: MasterAbsenceTracker,
}

impl Service for SlaveActingMasterService {
    fn signal(&self) -> &Arc<ServiceWakeupSignal> {
        self.state.acting_master.signal()
    }

    fn step(&mut self) -> NextStep {
        let view = self.view();
        let members = || Self::members(&self.state, &self.namesrv_client);
        match self.tracker.step(&view, members) {
            ActingMasterDecision::Begin(members) => self.begin(&view, members),
            ActingMasterDecision::End => self.end(),
            ActingMasterDecision::NoChange => {}
        }
        NextStep::After(milliseconds(
            self.state.node.config().broker_heartbeat_interval,
        ))
    }

    fn finish(&mut self) {
        if self.state.acting_master.is_acting() {
            self.end();
        }
    }
}

impl SlaveActingMasterService {
    /// Creates the service if the broker is configured as a slave, and returns `None` otherwise. In
    /// a group that elects its master, members start with an undecided role, so they never get this
    /// service.
    pub(crate) fn of_slave(
        state: &Arc<BrokerState>,
        master_services: &Arc<MasterOnlyServices>,
    ) -> Option<Self> {
        (state.node.role.role() == ReplicaRole::Slave).then(|| Self {
            state: Arc::clone(state),
            master_services: Arc::clone(master_services),
            namesrv_client: state.node.name_server_client(),
            tracker: MasterAbsenceTracker::default(),
        })
    }

    /// Collects what this slave currently knows about its master.
    fn view(&self) -> SlaveView {
        let BrokerState {
            node,
            metadata_sync,
            ha_client,
            acting_master,
            ..
        } = &*self.state;
        let config = node.config();
        let role = node.role.current();

        SlaveView {
            now: node.clock.monotonic(),
            broker_id: role.broker_id,
            is_acting_master_enabled: config.enable_slave_acting_master
                && config.enable_remote_escape,
            has_master: role.master.address.is_some()
                || metadata_sync.is_master_reachable()
                || ha_client.status().has_heard_master,
            master_returned_at: acting_master.master_returned(),
            master_absence_timeout: milliseconds(config.broker_not_active_timeout_millis),
        }
    }

    /// Returns the members of the group, or `None` if no name server responds. The lists of all
    /// responding name servers are merged, because any one list may be incomplete.
    fn members(state: &BrokerState, client: &RemotingClient) -> Option<MemberAddresses> {
        let config = state.node.config();
        let admin = AdminClient::new(client.clone(), config.namesrv_addr.clone())
            .with_timeout(NAMESRV_TIMEOUT);

        state.pools.admin_requests.wait(async {
            let mut members: Option<MemberAddresses> = None;
            for name_server in admin.name_server_addresses().await.ok()? {
                // Request the whole cluster info, because 4.x name servers do not support the
                // request for the members of one group (901).
                if let Ok(mut cluster) = admin.cluster_info_of(&name_server.to_string()).await {
                    let group = cluster.broker_addr_table.remove(&config.broker_name);
                    let addresses = group.map(|group| group.broker_addrs).unwrap_or_default();
                    members.get_or_insert_default().extend(addresses);
                }
            }
            members
        })
    }

    /// Begins to act for the master, unless the master has returned in the meantime.
    fn begin(&self, view: &SlaveView, mut members: MemberAddresses) {
        members.remove(&view.broker_id);
        let other_addresses: Vec<String> = members.into_values().collect();
        // Take over the progress of any other slave that has acted for the master until now.
        let merge = metadata_sync::merge_slave_progress(
            &self.state,
            &self.state.other_masters_client,
            &other_addresses,
        );
        self.state.pools.admin_requests.wait(merge);

        if !self.state.acting_master.begin(view.master_returned_at) {
            return;
        }
        tracing::warn!(
            "the master of this group is gone: this slave sends delayed messages, timer messages and half messages to other masters until it is back"
        );

        let sender = RemoteEscapeSender::new(&self.state, self.state.other_masters_client.clone());
        if let Err(error) = self
            .master_services
            .start(&DueMessageDestination::OtherMasters(Arc::new(sender)))
        {
            tracing::error!(%error, "a part of the master's work does not run");
        }
    }

    /// Stops acting for the master, and saves the consumer offsets.
    fn end(&self) {
        self.master_services.stop();
        let metadata = &self.state.metadata;
        metadata.offsets.persist(&metadata.config_writer);
        self.state.acting_master.end();
        tracing::info!("this slave does not act for its master any more");
    }
}
