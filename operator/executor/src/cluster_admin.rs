//! Requests to name servers and brokers. The operator reads which configuration each of them runs
//! with, whether every name server lists each broker, and how far brokers are behind. It also sets
//! keys in running brokers and changes the members of dledger groups.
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

/// The servers to ask.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InspectServersRequest {
    pub name_servers: Vec<NameServerToInspect>,
    pub brokers: Vec<BrokerToInspect>,
    /// Whether to read the topics and consumer groups of all masters, and the order topics of the
    /// name servers.
    pub inventory: bool,
    /// Whether to read their users, too.
    pub users: bool,
    /// Whether to read which consumer groups have offsets for their topics, too.
    pub readers: bool,
    /// The group (`brokerName`) whose master is asked what consumers have not read.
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
    pub copies: ReplicationQuery,
    /// `advertisedHost` in its file, which is different for each broker.
    pub advertised_host: String,
    /// The address that the name servers should list; `None` until its Service has an IP.
    pub registered_address: Option<String>,
    /// The `ip:port` of the sidecar that makes backups, if there is one.
    pub agent: Option<String>,
}

/// What to ask a broker about its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplicationQuery {
    /// The group has one broker.
    #[default]
    None,
    /// The group has a master and slaves.
    Slaves,
    /// It is a dledger group.
    Members,
}

/// Requests to servers; tests replace this trait.
#[async_trait]
pub trait ClusterAdmin: Send + Sync + 'static {
    /// The same with another client, for servers that want a user or TLS.
    fn with_client(&self, client: &RemotingClient) -> Arc<dyn ClusterAdmin>;

    /// The reports of all pods that answered.
    async fn inspect(
        &self,
        request: InspectServersRequest,
    ) -> BTreeMap<String, ObservedServerStatus>;

    /// The report of the Apache master from which a group takes over, or why there is none.
    async fn inspect_source(
        &self,
        target: &SourceToInspect,
    ) -> Result<ObservedSourceBroker, String>;

    /// Whether the broker at `ip:port`, whose group elects its master, says that it is this member
    /// and the master. This is one small request.
    async fn is_elected(&self, broker: &str, identity: &MemberIdentity) -> bool;

    /// Sends a message to the master at `ip:port` of this group (`brokerName`), and reads it back.
    async fn check_send(&self, master: &str, group: &str) -> Result<(), AdminRequestError>;

    /// Sets keys in the running broker at `ip:port`: either all of them or none.
    async fn configure(
        &self,
        broker: &str,
        changes: &BTreeMap<String, String>,
    ) -> Result<(), AdminRequestError>;

    /// Creates topics and consumer groups of one broker on another one, and gives the readers their
    /// first offsets there. The addresses have the form `ip:port`.
    async fn copy_metadata(
        &self,
        from: &str,
        to: &str,
        tables: &PlannedMetadataCopy,
    ) -> Result<(), AdminRequestError>;

    /// Sets the queues of order topics in all these name servers.
    async fn set_order_topics(
        &self,
        name_servers: &[String],
        lists: &BTreeMap<String, String>,
    ) -> Result<(), AdminRequestError>;

    /// Stores in the name server at `ip:port` the addresses of all listeners, by
    /// [`protocol::constants::external_address_key`]. A key without a value keeps the one it has.
    async fn publish_external_addresses(
        &self,
        name_server: &str,
        addresses: &BTreeMap<String, Option<String>>,
    ) -> Result<(), AdminRequestError>;

    /// Asks the dledger leader or name server at `ip:port` to change the members of this group, or
    /// their roles.
    async fn change_members(
        &self,
        leader: &str,
        group: &str,
        change: &PlannedMembershipChange,
    ) -> Result<(), AdminRequestError>;
}

/// Limit for one request; a server that takes longer counts as not answering.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Idle connections are closed. Otherwise those to hundreds of clusters would need more memory than
/// all the rest.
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

/// Limit of servers of one cluster that are asked at the same time.
pub(crate) const IN_FLIGHT: usize = 32;

/// The implementation over RocketMQ's protocol.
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
        let with_inventory = request.inventory;
        let with_users = request.users;
        let with_readers = request.readers;
        let unread = request.unread.as_deref();
        let asked = stream::iter(request.name_servers).map(|target| async move {
            let mut report = self.name_server(&target).await;
            if let Some((report, _)) = report.as_mut().filter(|_| with_inventory) {
                let lists = self
                    .admin
                    .kv_list_of(&target.address, ORDER_TOPIC_CONFIG)
                    .await;
                report.order_topics = lists.unwrap_or_default();
            }
            if report.is_none() {
                self.admin.client().disconnect(&target.address);
            }
            (target.pod, report)
        });
        let mut reports = BTreeMap::new();
        let mut tables = Vec::new();
        for (pod, response) in asked.buffer_unordered(IN_FLIGHT).collect::<Vec<_>>().await {
            if let Some((report, table)) = response {
                reports.insert(pod, report);
                tables.push(table);
            }
        }
        let tables = &tables;
        let asked = stream::iter(request.brokers).map(|target| async move {
            let mut report = self.broker(&target, tables).await;
            if let Some(report) = report.as_mut().filter(|r| is_master(&r.replication)) {
                if with_inventory {
                    report.inventory = self.inventories.fetch(&self.admin, &target.address).await;
                }
                if with_users && let Some(known) = report.inventory.take() {
                    report.inventory = add_users(known, &self.admin, &target.address).await;
                }
                // Before the unread messages, so that their count includes all these readers.
                if with_readers && let Some(inventory) = report.inventory.take() {
                    let extended = readers::add_to(inventory, &self.admin, &target.address).await;
                    report.inventory = ok_or_log(extended);
                }
                if unread == Some(target.broker_name.as_str()) {
                    report.unread = ok_or_log(self.admin.unread_messages(&target.address).await);
                }
            }
            if report.is_none() {
                self.admin.client().disconnect(&target.address);
            }
            Some((target.pod, report?))
        });
        reports.extend(
            asked
                .buffer_unordered(IN_FLIGHT)
                .filter_map(std::future::ready)
                .collect::<Vec<_>>()
                .await,
        );
        reports
    }

    async fn inspect_source(
        &self,
        target: &SourceToInspect,
    ) -> Result<ObservedSourceBroker, String> {
        migration::inspect(&self.through(&target.name_servers), target).await
    }

    async fn is_elected(&self, broker: &str, identity: &MemberIdentity) -> bool {
        let master = match identity {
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
        master.as_ref() == Some(identity)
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
        // A group takes messages as soon as it has the topics. Then clients need their users.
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
        let space = EXTERNAL_ADDRESSES;
        let known = admin.kv_list_of(name_server, space).await?;
        for (own, external) in addresses {
            if let Some(external) = external.as_ref().filter(|new| known.get(own) != Some(new)) {
                admin.put_kv_on(name_server, space, own, external).await?;
            }
        }
        for own in known.keys().filter(|own| !addresses.contains_key(*own)) {
            admin.delete_kv_on(name_server, space, own).await?;
        }
        Ok(())
    }

    async fn change_members(
        &self,
        leader: &str,
        group: &str,
        change: &PlannedMembershipChange,
    ) -> Result<(), AdminRequestError> {
        let asked = match change {
            PlannedMembershipChange::Transfer { to } => {
                let to = Some(to.as_str()).filter(|to| !to.is_empty());
                self.admin.dledger_transfer_leadership(leader, to).await
            }
            PlannedMembershipChange::Add { id, address } => {
                self.admin.dledger_add_member(leader, id, address).await
            }
            PlannedMembershipChange::Remove { id } => {
                self.admin.dledger_remove_member(leader, id).await
            }
            PlannedMembershipChange::Promote { id, .. } => {
                let promoted = self.through(leader).promote(group, Some(*id), false).await;
                promoted.map(drop)
            }
            PlannedMembershipChange::Forget => {
                let fields = CleanControllerBrokerDataRequestHeader {
                    broker_name: group.to_owned(),
                    ..Default::default()
                };
                self.through(leader).clean_broker_metadata(&fields).await
            }
        };
        Ok(asked?)
    }
}

/// Whether the broker accepts sends.
pub fn is_master(replication: &ReplicationStatus) -> bool {
    match replication {
        ReplicationStatus::Master { .. } => true,
        ReplicationStatus::Member(member) => member.leads,
        ReplicationStatus::Failover(member) => member.is_master,
        ReplicationStatus::Slave { .. } | ReplicationStatus::Unknown => false,
    }
}

impl RemotingClusterAdmin {
    async fn name_server(
        &self,
        target: &NameServerToInspect,
    ) -> Option<(ObservedServerStatus, ClusterInfo)> {
        let config = ok_or_log(self.admin.name_server_config(&target.address).await)?;
        let table = ok_or_log(self.admin.cluster_info_of(&target.address).await)?;
        let controller = if is_on(&config, ENABLE_CONTROLLER) {
            ok_or_log(self.through(&target.address).controller_groups().await)
        } else {
            None
        };
        let config_hash = config
            .get("configHash")
            .filter(|hash| !hash.is_empty())
            .cloned();
        Some((
            ObservedServerStatus {
                config_hash,
                controller,
                ..ObservedServerStatus::default()
            },
            table,
        ))
    }

    /// A client for requests to these name servers, or through them to the controller's leader.
    fn through(&self, name_server: &str) -> AdminClient {
        AdminClient::new(self.admin.client().clone(), name_server).with_timeout(TIMEOUT)
    }

    async fn broker(
        &self,
        target: &BrokerToInspect,
        tables: &[ClusterInfo],
    ) -> Option<ObservedServerStatus> {
        let config = ok_or_log(self.admin.broker_config(&target.address).await)?;
        if !is_expected_broker(&config.values, target) {
            return None;
        }
        let runtime = ok_or_log(self.admin.broker_runtime_info(&target.address).await)?;
        // While failover is turned on or off, only the broker knows its mode.
        let has_failover = is_on(&config.values, ENABLE_CONTROLLER_MODE);
        let replication = match target.copies {
            _ if has_failover => {
                let status = ok_or_log(self.admin.failover_status(&target.address).await);
                status.map_or(ReplicationStatus::Unknown, |status| {
                    ReplicationStatus::Failover(Box::new(status))
                })
            }
            ReplicationQuery::None => ReplicationStatus::Unknown,
            ReplicationQuery::Slaves => {
                let status = ok_or_log(self.admin.ha_status(&target.address).await);
                status.map_or(ReplicationStatus::Unknown, |status| {
                    replication_from_ha(&status)
                })
            }
            ReplicationQuery::Members => {
                let status = ok_or_log(self.admin.dledger_status(&target.address).await);
                status.map_or(ReplicationStatus::Unknown, |status| {
                    ReplicationStatus::Member(member_from_dledger(&status))
                })
            }
        };
        let backups = match &target.agent {
            Some(agent) => backup_agent::report(agent).await,
            None => None,
        };
        let listed: Vec<Option<i64>> = tables
            .iter()
            .map(|table| registered_broker_id(table, target))
            .collect();
        // The spec may already have another id for its next start. An elected broker changes its id
        // while it runs.
        let is_elected = has_failover || is_on(&config.values, "enableDLegerCommitLog");
        let fixed_id: Option<i64> = match config.values.get("brokerId") {
            Some(id) if !is_elected => id.parse().ok(),
            _ => None,
        };
        let expected = |id: &Option<i64>| match fixed_id {
            Some(fixed_id) => *id == Some(fixed_id),
            None => id.is_some(),
        };
        Some(ObservedServerStatus {
            config_hash: config.config_hash.filter(|hash| !hash.is_empty()),
            version: runtime.version_desc,
            registered: !listed.is_empty() && listed.iter().all(expected),
            group_ips: tables
                .iter()
                .filter_map(|table| table.broker_addr_table.get(&target.broker_name))
                .flat_map(|group| group.broker_addrs.values())
                .map(|address| ip_of(address).to_owned())
                .collect(),
            broker_id: listed.first().copied().flatten(),
            not_ready: runtime.not_ready_reason.map(without_lag),
            uses_pod_ip: config
                .values
                .get("brokerIP2")
                .is_some_and(|ip| ip == ip_of(&target.address)),
            values: config
                .values
                .into_iter()
                .filter(|(key, _)| keys::is_dynamic(key) || key == "brokerRole")
                .collect(),
            replication,
            log_start: runtime.commit_log_min_offset?.max(0),
            disk_ratio: runtime.commit_log_disk_ratio,
            backups: backups.unwrap_or_default(),
            ..ObservedServerStatus::default()
        })
    }
}

/// The status only says that a server does not answer, so the reason is logged.
fn ok_or_log<T>(response: admin::Result<T>) -> Option<T> {
    response
        .inspect_err(|error| tracing::info!(%error, "cannot observe a server"))
        .ok()
}

fn is_on(config: &BTreeMap<String, String>, key: &str) -> bool {
    config.get(key).is_some_and(|value| value == "true")
}

/// Whether the response came from this broker. After a pod is gone, another one may have its
/// address.
fn is_expected_broker(values: &BTreeMap<String, String>, target: &BrokerToInspect) -> bool {
    let host = values.get("advertisedHost");
    host.is_none_or(|host| host.is_empty() || *host == target.advertised_host)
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

/// Who a member says that it is, if it leads.
fn dledger_leader(status: DLedgerStatus) -> Option<MemberIdentity> {
    member_from_dledger(&status)
        .leads
        .then_some(MemberIdentity::DLedger {
            group: status.group,
            id: status.self_id,
        })
}

/// Who a member says that it is, if it is the master.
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
    fn what_a_master_says_of_its_slaves() {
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
    fn who_leads_says_so_itself() {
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
    fn a_broker_is_known_by_its_address_under_whatever_id() {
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
            copies: ReplicationQuery::Members,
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
