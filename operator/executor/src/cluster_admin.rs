//! Requests from the operator to name servers and brokers. The operator reads the running
//! configuration of each server, checks that every name server lists each broker, and reads the
//! replication lag of the brokers. The operator also sets config keys in running brokers, and
//! changes the members of dledger groups.
//!
//! Requests go to the IPs of the pods, so they work without DNS and Services.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin::AdminClient;
use async_trait::async_trait;
use futures::stream::{self, StreamExt};
use operator_core::build::{ENABLE_CONTROLLER, ENABLE_CONTROLLER_MODE};
use operator_core::keys;
use operator_core::plan::lending::MemberIdentity;
use operator_core::plan::migration::ObservedSourceBroker;
use operator_core::plan::scaling::PlannedMetadataCopy;
use operator_core::plan::{
    ObservedRaftMember, ObservedRaftPeer, ObservedServerStatus, ObservedSlave,
    PlannedMembershipChange, ReplicationStatus,
};
use operator_core::status::without_lag;
use protocol::body::{ClusterInfo, DLedgerState, DLedgerStatus, HARuntimeInfo};
use protocol::constants::{EXTERNAL_ADDRESSES, ORDER_TOPIC_CONFIG};
use protocol::controller::ReplicaFailoverStatus;
use protocol::controller::admin::CleanControllerBrokerDataRequestHeader;
use remoting::client::{ClientConfig, RemotingClient};

use crate::backup_agent;
use crate::error::AdminRequestError;
use crate::inventory::{MetadataInventoryCache, add_users};
use crate::migration::{self, SourceToInspect};
use crate::readers;

/// The servers to inspect, and the optional details to read from them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InspectServersRequest {
    pub name_servers: Vec<NameServerToInspect>,
    pub brokers: Vec<BrokerToInspect>,
    /// Whether to read each master's *inventory* (its topics and consumer groups). If set, the list
    /// of ordered topics is also read from the name servers.
    pub inventory: bool,
    /// Whether the inventories also include the masters' users.
    pub users: bool,
    /// Whether the inventories also list, for each topic, the consumer groups that have offsets in
    /// it.
    pub readers: bool,
    /// The name (`brokerName`) of a broker group. If set, the master of that group is asked how
    /// many of its messages are still unread.
    pub unread: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameServerToInspect {
    pub pod: String,
    /// `ip:port`
    pub address: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerToInspect {
    pub pod: String,
    /// `ip:port`
    pub address: String,
    pub broker_name: String,
    /// How to ask the broker for its role and its replication progress.
    pub replication_query: ReplicationQuery,
    /// The `advertisedHost` in the broker's config file, which is unique to each broker.
    pub advertised_host: String,
    /// The address that the name servers should list; `None` until the broker's Service has an IP.
    pub registered_address: Option<String>,
    /// The `ip:port` of the sidecar that makes backups, if there is one.
    pub agent: Option<String>,
}

/// What to ask a broker about its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplicationQuery {
    /// Nothing is asked, because the group has only one broker.
    #[default]
    None,
    /// The HA status is requested, because the group has a master and may have slaves.
    Slaves,
    /// The dledger status is requested, because the group is a dledger group.
    Members,
}

/// A client for the servers of a cluster. Tests substitute their own implementation.
#[async_trait]
pub trait ClusterAdmin: Send + Sync + 'static {
    /// Returns a copy of this admin that sends its requests through `client`. Use it for servers
    /// that require authentication or TLS.
    fn with_client(&self, client: &RemotingClient) -> Arc<dyn ClusterAdmin>;

    /// Queries the name servers and brokers in `request`. Returns the report of each server that
    /// responded, by pod name.
    async fn inspect(
        &self,
        request: InspectServersRequest,
    ) -> BTreeMap<String, ObservedServerStatus>;

    /// During a migration, returns the report of the Apache RocketMQ master that one of our broker
    /// groups replaces. The error says why there is no report.
    async fn inspect_source(
        &self,
        target: &SourceToInspect,
    ) -> Result<ObservedSourceBroker, String>;

    /// Whether the broker at `ip:port` reports that it is the member `identity` and the elected
    /// master of its group. This costs one small request.
    async fn is_elected(&self, broker: &str, identity: &MemberIdentity) -> bool;

    /// Sends a test message to the master of the broker group `group`, and reads the message back.
    /// `master` has the form `ip:port`.
    async fn check_send(&self, master: &str, group: &str) -> Result<(), AdminRequestError>;

    /// Sets config keys in the running broker at `ip:port`. The broker applies either all of the
    /// `changes` or none.
    async fn configure(
        &self,
        broker: &str,
        changes: &BTreeMap<String, String>,
    ) -> Result<(), AdminRequestError>;

    /// Copies topics and consumer groups from the broker `from` to the broker `to`. For the
    /// consumer groups that read the copied topics, it also commits initial offsets on `to`. Both
    /// addresses have the form `ip:port`.
    async fn copy_metadata(
        &self,
        from: &str,
        to: &str,
        tables: &PlannedMetadataCopy,
    ) -> Result<(), AdminRequestError>;

    /// Stores the queue lists of ordered topics in each of the `name_servers`.
    async fn set_order_topics(
        &self,
        name_servers: &[String],
        lists: &BTreeMap<String, String>,
    ) -> Result<(), AdminRequestError>;

    /// Stores the external addresses of all listeners in the name server at `ip:port`, keyed by
    /// [`protocol::constants::external_address_key`]. A key that maps to `None` keeps its stored
    /// value, and stored keys that are not in `addresses` are deleted.
    async fn publish_external_addresses(
        &self,
        name_server: &str,
        addresses: &BTreeMap<String, Option<String>>,
    ) -> Result<(), AdminRequestError>;

    /// Requests a change of the members of the broker group `group`, or of their roles.
    ///
    /// `server_address` is the `ip:port` of the group's dledger leader. `Promote` and `Forget` are
    /// decided by the failover controller, so for these two changes it is the address of a name
    /// server.
    async fn change_members(
        &self,
        server_address: &str,
        group: &str,
        change: &PlannedMembershipChange,
    ) -> Result<(), AdminRequestError>;
}

/// Timeout of one request. A server that takes longer is treated as unresponsive.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Idle connections are closed after this time. Otherwise the connections to hundreds of clusters
/// would need more memory than the rest of the operator.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings of the operator's connections to servers.
pub fn client_config() -> ClientConfig {
    let mut config = ClientConfig {
        connect_timeout: TIMEOUT,
        ..ClientConfig::default()
    };
    config.connection_limits.idle_timeout = IDLE_TIMEOUT;
    config
}

/// Maximum number of servers of one cluster that are queried concurrently.
pub(crate) const IN_FLIGHT: usize = 32;

/// A [`ClusterAdmin`] that uses RocketMQ's remoting protocol.
pub struct RemotingClusterAdmin {
    admin: AdminClient,
    inventories: Arc<MetadataInventoryCache>,
}

impl Default for RemotingClusterAdmin {
    fn default() -> Self {
        let client = RemotingClient::new(client_config());
        Self::with(client, Arc::default())
    }
}

impl RemotingClusterAdmin {
    fn with(client: RemotingClient, inventories: Arc<MetadataInventoryCache>) -> Self {
        Self {
            admin: AdminClient::new(client, "").with_timeout(TIMEOUT),
            inventories,
        }
    }
}

#[async_trait]
impl ClusterAdmin for RemotingClusterAdmin {
    fn with_client(&self, client: &RemotingClient) -> Arc<dyn ClusterAdmin> {
        Arc::new(Self::with(client.clone(), Arc::clone(&self.inventories)))
    }

    async fn inspect(
        &self,
        request: InspectServersRequest,
    ) -> BTreeMap<String, ObservedServerStatus> {
        // Query the name servers first. Each returns its table of registered brokers, which is
        // needed to tell whether a broker is registered.
        let name_server_queries: Vec<_> = request
            .name_servers
            .iter()
            .map(|target| self.inspect_name_server(target, &request))
            .collect();
        let name_server_responses: Vec<_> = stream::iter(name_server_queries)
            .buffer_unordered(IN_FLIGHT)
            .collect()
            .await;

        let mut reports = BTreeMap::new();
        let mut broker_tables = Vec::new();
        for (pod, report, broker_table) in name_server_responses.into_iter().flatten() {
            reports.insert(pod, report);
            broker_tables.push(broker_table);
        }

        // Then query the brokers. The query of a server that does not respond yields `None`, so
        // that server is left out of the result.
        let broker_queries: Vec<_> = request
            .brokers
            .iter()
            .map(|target| self.inspect_broker(target, &broker_tables, &request))
            .collect();
        let broker_responses: Vec<_> = stream::iter(broker_queries)
            .buffer_unordered(IN_FLIGHT)
            .collect()
            .await;

        reports.extend(broker_responses.into_iter().flatten());
        reports
    }

    async fn inspect_source(
        &self,
        target: &SourceToInspect,
    ) -> Result<ObservedSourceBroker, String> {
        migration::inspect(&self.admin_via(&target.name_servers), target).await
    }

    async fn is_elected(&self, broker: &str, identity: &MemberIdentity) -> bool {
        let master_identity = match identity {
            MemberIdentity::DLedger { .. } => self
                .admin
                .dledger_status(broker)
                .await
                .ok()
                .and_then(dledger_leader),
            MemberIdentity::Failover { .. } => self
                .admin
                .failover_status(broker)
                .await
                .ok()
                .and_then(failover_master),
        };
        master_identity.as_ref() == Some(identity)
    }

    async fn check_send(&self, master: &str, group: &str) -> Result<(), AdminRequestError> {
        crate::send_check::run(&self.admin, master, group).await
    }

    async fn configure(
        &self,
        broker: &str,
        changes: &BTreeMap<String, String>,
    ) -> Result<(), AdminRequestError> {
        self.admin.update_broker_config(broker, changes).await?;
        Ok(())
    }

    async fn copy_metadata(
        &self,
        from: &str,
        to: &str,
        tables: &PlannedMetadataCopy,
    ) -> Result<(), AdminRequestError> {
        // If the cluster has users, copy them first. The target broker accepts messages as soon as
        // it has the topics, and must be able to authenticate the producers by then. Our client
        // signs its requests only in a cluster with users.
        if self.admin.client().signs() {
            self.admin.copy_missing_users(from, to).await?;
        }

        self.admin.copy_topics(from, to, &tables.topics).await?;
        let groups = &tables.consumer_groups;
        self.admin
            .copy_subscription_groups(from, to, groups)
            .await?;

        readers::register(&self.admin, to, &tables.readers).await?;
        Ok(())
    }

    async fn set_order_topics(
        &self,
        name_servers: &[String],
        lists: &BTreeMap<String, String>,
    ) -> Result<(), AdminRequestError> {
        for name_server in name_servers {
            for (topic, list) in lists {
                self.admin
                    .put_kv_on(name_server, ORDER_TOPIC_CONFIG, topic, list)
                    .await?;
            }
        }
        Ok(())
    }

    async fn publish_external_addresses(
        &self,
        name_server: &str,
        addresses: &BTreeMap<String, Option<String>>,
    ) -> Result<(), AdminRequestError> {
        let admin = &self.admin;
        let namespace = EXTERNAL_ADDRESSES;
        let published = admin.kv_list_of(name_server, namespace).await?;

        for (key, external) in addresses {
            if let Some(external) = external
                && published.get(key) != Some(external)
            {
                admin
                    .put_kv_on(name_server, namespace, key, external)
                    .await?;
            }
        }

        for key in published.keys().filter(|key| !addresses.contains_key(*key)) {
            admin.delete_kv_on(name_server, namespace, key).await?;
        }
        Ok(())
    }

    async fn change_members(
        &self,
        server_address: &str,
        group: &str,
        change: &PlannedMembershipChange,
    ) -> Result<(), AdminRequestError> {
        let result = match change {
            PlannedMembershipChange::Transfer { to } => {
                // An empty `to` lets the leader choose the follower with the most complete log.
                let new_leader = Some(to.as_str()).filter(|to| !to.is_empty());
                self.admin
                    .dledger_transfer_leadership(server_address, new_leader)
                    .await
            }
            PlannedMembershipChange::Add { id, address } => {
                self.admin
                    .dledger_add_member(server_address, id, address)
                    .await
            }
            PlannedMembershipChange::Remove { id } => {
                self.admin.dledger_remove_member(server_address, id).await
            }
            // `Promote` and `Forget` are decided by the failover controller, not by a dledger
            // leader. So here `server_address` is a name server through which the controller is
            // reached.
            PlannedMembershipChange::Promote { id, .. } => {
                let accept_loss = false;
                let controller = self.admin_via(server_address);
                controller
                    .promote(group, Some(*id), accept_loss)
                    .await
                    .map(drop)
            }
            PlannedMembershipChange::Forget => {
                let header = CleanControllerBrokerDataRequestHeader {
                    broker_name: group.to_owned(),
                    ..Default::default()
                };
                self.admin_via(server_address)
                    .clean_broker_metadata(&header)
                    .await
            }
        };
        Ok(result?)
    }
}

/// Whether the broker's role allows it to accept messages from producers.
pub fn is_master(replication: &ReplicationStatus) -> bool {
    match replication {
        ReplicationStatus::Master { .. } => true,
        ReplicationStatus::Member(member) => member.leads,
        ReplicationStatus::Failover(member) => member.is_master,
        ReplicationStatus::Slave { .. } | ReplicationStatus::Unknown => false,
    }
}

impl RemotingClusterAdmin {
    /// Returns a name server's pod name, its report and its table of registered brokers. Returns
    /// `None` if the name server does not respond.
    async fn inspect_name_server(
        &self,
        target: &NameServerToInspect,
        request: &InspectServersRequest,
    ) -> Option<(String, ObservedServerStatus, ClusterInfo)> {
        let address = &target.address;
        let Some((mut report, table)) = self.name_server_status(target).await else {
            self.admin.client().disconnect(address);
            return None;
        };

        if request.inventory {
            let lists = self.admin.kv_list_of(address, ORDER_TOPIC_CONFIG).await;
            report.order_topics = lists.unwrap_or_default();
        }
        Some((target.pod.clone(), report, table))
    }

    /// Returns a broker's pod name and its report, or `None` if it does not respond. `tables` are
    /// the name servers' tables of registered brokers.
    async fn inspect_broker(
        &self,
        target: &BrokerToInspect,
        tables: &[ClusterInfo],
        request: &InspectServersRequest,
    ) -> Option<(String, ObservedServerStatus)> {
        let Some(mut report) = self.broker_status(target, tables).await else {
            self.admin.client().disconnect(&target.address);
            return None;
        };

        if is_master(&report.replication) {
            self.add_master_details(&mut report, target, request).await;
        }
        Some((target.pod.clone(), report))
    }

    /// Adds the optional details that `request` asks for to the report of a master.
    async fn add_master_details(
        &self,
        report: &mut ObservedServerStatus,
        target: &BrokerToInspect,
        request: &InspectServersRequest,
    ) {
        let address = &target.address;
        if request.inventory {
            report.inventory = self.inventories.fetch(&self.admin, address).await;
        }
        if request.users
            && let Some(inventory) = report.inventory.take()
        {
            report.inventory = add_users(inventory, &self.admin, address).await;
        }

        // The order matters: list the consumer groups that read each topic first, and count the
        // unread messages afterwards. That way, the count includes the backlog of every group that
        // the inventory lists.
        if request.readers
            && let Some(inventory) = report.inventory.take()
        {
            report.inventory = ok_or_log(readers::add_to(inventory, &self.admin, address).await);
        }
        if request.unread.as_ref() == Some(&target.broker_name) {
            report.unread = ok_or_log(self.admin.unread_messages(address).await);
        }
    }

    /// Reads the basic report of a name server, and its table of registered brokers.
    async fn name_server_status(
        &self,
        target: &NameServerToInspect,
    ) -> Option<(ObservedServerStatus, ClusterInfo)> {
        let config = ok_or_log(self.admin.name_server_config(&target.address).await)?;
        let table = ok_or_log(self.admin.cluster_info_of(&target.address).await)?;
        let controller = if is_on(&config, ENABLE_CONTROLLER) {
            ok_or_log(self.admin_via(&target.address).controller_groups().await)
        } else {
            None
        };

        let config_hash = config
            .get("configHash")
            .filter(|hash| !hash.is_empty())
            .cloned();
        let report = ObservedServerStatus {
            config_hash,
            controller,
            ..ObservedServerStatus::default()
        };
        Some((report, table))
    }

    /// Returns an admin client for the name server `name_server`. The client also uses that name
    /// server to reach the controller's leader.
    fn admin_via(&self, name_server: &str) -> AdminClient {
        AdminClient::new(self.admin.client().clone(), name_server).with_timeout(TIMEOUT)
    }

    /// Reads the basic report of a broker. `registration_tables` has one table of registered
    /// brokers from each name server.
    ///
    /// Returns `None` if the broker does not respond or does not report the start of its log, or if
    /// another broker responds at its address.
    async fn broker_status(
        &self,
        target: &BrokerToInspect,
        registration_tables: &[ClusterInfo],
    ) -> Option<ObservedServerStatus> {
        let config = ok_or_log(self.admin.broker_config(&target.address).await)?;
        if !is_expected_broker(&config.values, target) {
            return None;
        }
        let runtime = ok_or_log(self.admin.broker_runtime_info(&target.address).await)?;

        // While failover is being turned on or off, only the broker knows which mode it runs in.
        let has_failover = is_on(&config.values, ENABLE_CONTROLLER_MODE);
        let replication = self
            .replication_status(target, has_failover)
            .await
            .unwrap_or(ReplicationStatus::Unknown);

        let backups = match &target.agent {
            Some(backup_sidecar_address) => backup_agent::report(backup_sidecar_address).await,
            None => None,
        };

        let registered_ids: Vec<Option<i64>> = registration_tables
            .iter()
            .map(|table| registered_broker_id(table, target))
            .collect();
        let is_registered =
            is_registered_everywhere(&registered_ids, fixed_broker_id(&config.values));

        Some(ObservedServerStatus {
            config_hash: config.config_hash.filter(|hash| !hash.is_empty()),
            version: runtime.version_desc,
            registered: is_registered,
            group_ips: registration_tables
                .iter()
                .filter_map(|table| table.broker_addr_table.get(&target.broker_name))
                .flat_map(|group| group.broker_addrs.values())
                .map(|address| ip_of(address).to_owned())
                .collect(),
            broker_id: registered_ids.first().copied().flatten(),
            not_ready: runtime.not_ready_reason.map(without_lag),
            // `brokerIP2` is the address at which the other brokers of the group reach this one.
            uses_pod_ip: config
                .values
                .get("brokerIP2")
                .is_some_and(|ip| ip == ip_of(&target.address)),
            // Keep only the role and the config keys that can change without a restart.
            values: config
                .values
                .into_iter()
                .filter(|(key, _)| keys::is_dynamic(key) || key == "brokerRole")
                .collect(),
            replication,
            // A broker with an empty log reports the start offset -1, which is treated as 0.
            log_start: runtime.commit_log_min_offset?.max(0),
            disk_ratio: runtime.commit_log_disk_ratio,
            backups: backups.unwrap_or_default(),
            ..ObservedServerStatus::default()
        })
    }

    /// Asks a broker for its role in its group. Returns `None` if there is nothing to ask, or if
    /// the request fails.
    async fn replication_status(
        &self,
        target: &BrokerToInspect,
        has_failover: bool,
    ) -> Option<ReplicationStatus> {
        let address = &target.address;
        if has_failover {
            let status = ok_or_log(self.admin.failover_status(address).await)?;
            return Some(ReplicationStatus::Failover(Box::new(status)));
        }

        match target.replication_query {
            ReplicationQuery::None => None,
            ReplicationQuery::Slaves => {
                let status = ok_or_log(self.admin.ha_status(address).await)?;
                Some(replication_from_ha(&status))
            }
            ReplicationQuery::Members => {
                let status = ok_or_log(self.admin.dledger_status(address).await)?;
                Some(ReplicationStatus::Member(member_from_dledger(&status)))
            }
        }
    }
}

/// Converts a response to an `Option`, and logs the error if the request failed. The cluster's
/// status does not show the error: it says only that the server does not respond.
fn ok_or_log<T>(response: admin::Result<T>) -> Option<T> {
    response
        .inspect_err(|error| tracing::info!(%error, "cannot observe a server"))
        .ok()
}

fn is_on(config: &BTreeMap<String, String>, key: &str) -> bool {
    config.get(key).is_some_and(|value| value == "true")
}

/// Whether the config `values` come from the broker `target`, and not from another pod that now has
/// the same address. A config without `advertisedHost` is assumed to come from `target`.
fn is_expected_broker(values: &BTreeMap<String, String>, target: &BrokerToInspect) -> bool {
    let host = values.get("advertisedHost");
    host.is_none_or(|host| host.is_empty() || *host == target.advertised_host)
}

/// Returns the broker id from the `config` that a broker is running with. This id may differ from
/// the id in the spec, which applies only from the broker's next start. Returns `None` in a group
/// with elections, where the id changes with the role.
fn fixed_broker_id(config: &BTreeMap<String, String>) -> Option<i64> {
    let has_elections =
        is_on(config, ENABLE_CONTROLLER_MODE) || is_on(config, "enableDLegerCommitLog");
    if has_elections {
        return None;
    }
    config.get("brokerId")?.parse().ok()
}

/// The broker id under which a name server lists the broker's address.
fn registered_broker_id(table: &ClusterInfo, target: &BrokerToInspect) -> Option<i64> {
    let address = target.registered_address.as_ref()?;
    let group = table.broker_addr_table.get(&target.broker_name)?;
    group
        .broker_addrs
        .iter()
        .find(|(_, listed)| *listed == address)
        .map(|(id, _)| *id)
}

/// Whether every name server lists a broker with the expected broker id. `registered_ids` has the
/// id from each name server. A broker in a group with elections has no `fixed_id`, so any id will
/// do.
fn is_registered_everywhere(registered_ids: &[Option<i64>], fixed_id: Option<i64>) -> bool {
    let is_expected_id = |id: &Option<i64>| match fixed_id {
        Some(fixed_id) => *id == Some(fixed_id),
        None => id.is_some(),
    };
    !registered_ids.is_empty() && registered_ids.iter().all(is_expected_id)
}

fn replication_from_ha(status: &HARuntimeInfo) -> ReplicationStatus {
    if !status.master {
        return ReplicationStatus::Slave {
            end: status.ha_client_runtime_info.max_offset,
        };
    }

    let slaves = status.ha_connection_info.iter().map(|slave| ObservedSlave {
        ip: ip_of(&slave.addr).to_owned(),
        in_sync: slave.in_sync,
    });
    ReplicationStatus::Master {
        end: status.master_commit_log_max_offset,
        slaves: slaves.collect(),
    }
}

/// The IP of `10.0.0.1:80` or `[::1]:80`, without port and brackets.
fn ip_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    // Java writes a slash before an address.
    let host = host.rsplit_once('/').map_or(host, |(_, host)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

fn member_from_dledger(status: &DLedgerStatus) -> ObservedRaftMember {
    ObservedRaftMember {
        id: status.self_id.clone(),
        leads: status.state == DLedgerState::Leader && status.leader_id == status.self_id,
        term: status.term,
        peers: status
            .members
            .iter()
            .map(|member| ObservedRaftPeer {
                id: member.id.clone(),
                lag_bytes: member.lag_bytes,
                voter: member.voter,
                active: member.recently_active,
                recovered: member.sure,
            })
            .collect(),
    }
}

/// Returns the identity that a dledger member reports, if the member is the leader.
fn dledger_leader(status: DLedgerStatus) -> Option<MemberIdentity> {
    member_from_dledger(&status)
        .leads
        .then_some(MemberIdentity::DLedger {
            group: status.group,
            id: status.self_id,
        })
}

/// Returns the identity that a member of a failover group reports, if the member is the master.
fn failover_master(status: ReplicaFailoverStatus) -> Option<MemberIdentity> {
    status.is_master.then_some(MemberIdentity::Failover {
        cluster: status.report.cluster,
        broker_name: status.report.broker_name,
        id: status.report.id,
    })
}

#[cfg(test)]
mod tests {
    use protocol::body::{DLedgerMember, HAConnectionRuntimeInfo};

    use super::*;

    #[test]
    fn ha_status_becomes_replication_status() {
        let status = HARuntimeInfo {
            master: true,
            master_commit_log_max_offset: 100,
            ha_connection_info: ["10.0.0.7:4711", "/10.0.0.8:1", "[fd00::1]:2"]
                .map(|addr| HAConnectionRuntimeInfo {
                    addr: addr.to_owned(),
                    in_sync: true,
                    ..HAConnectionRuntimeInfo::default()
                })
                .to_vec(),
            ..HARuntimeInfo::default()
        };
        let ReplicationStatus::Master { end, slaves } = replication_from_ha(&status) else {
            panic!("no master");
        };
        let ips: Vec<&str> = slaves.iter().map(|s| s.ip.as_str()).collect();
        assert_eq!((end, ips), (100, vec!["10.0.0.7", "10.0.0.8", "fd00::1"]));
    }

    #[test]
    fn a_leader_is_recognized_by_its_own_report() {
        let mut status = DLedgerStatus {
            self_id: "n1".to_owned(),
            leader_id: "n1".to_owned(),
            state: DLedgerState::Leader,
            members: vec![DLedgerMember {
                id: "n1".to_owned(),
                voter: true,
                ..DLedgerMember::default()
            }],
            ..DLedgerStatus::default()
        };
        assert!(member_from_dledger(&status).leads);
        assert!(member_from_dledger(&status).peers[0].voter);
        status.state = DLedgerState::Follower;
        assert!(!member_from_dledger(&status).leads);
    }

    #[test]
    fn a_registered_broker_is_found_by_address_under_any_id() {
        let mut table = ClusterInfo::default();
        let group = table
            .broker_addr_table
            .entry("broker-0".to_owned())
            .or_default();
        group.broker_addrs.insert(2, "10.96.0.7:10911".to_owned());

        let mut target = BrokerToInspect {
            pod: "demo-broker-0-1".to_owned(),
            address: "10.0.0.1:10911".to_owned(),
            broker_name: "broker-0".to_owned(),
            replication_query: ReplicationQuery::Members,
            advertised_host: "demo-broker-0-1.shop.svc".to_owned(),
            registered_address: Some("10.96.0.7:10911".to_owned()),
            agent: None,
        };

        for (host, expected) in [
            ("demo-broker-0-1.shop.svc", true),
            ("demo-broker-1-1.shop.svc", false),
            ("", true),
        ] {
            let values = [("advertisedHost".to_owned(), host.to_owned())].into();
            assert_eq!(is_expected_broker(&values, &target), expected, "{host}");
        }

        assert_eq!(registered_broker_id(&table, &target), Some(2));
        target.registered_address = Some("10.96.0.8:10911".to_owned());
        assert_eq!(registered_broker_id(&table, &target), None);
    }
}
