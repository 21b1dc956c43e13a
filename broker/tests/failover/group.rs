//! A group with its name server.

use std::fs;
use std::path::Path;

use admin::AdminClient;
use harness::{
    RecordingClient, admin_client, admin_client_on, eventually, free_ports, name_server_config,
};
use namesrv::{NameServer, NamesrvConfig};
use protocol::controller::{BrokerGroupState, ReplicaFailoverStatus};
use remoting::client::RemotingClient;

use crate::common::load::{AcknowledgedMessages, LoadGenerator, check, read_all};
use crate::member::TestMember;

pub(crate) const GROUP: &str = "group";
pub(crate) const ASYNC: &str = "brokerRole=ASYNC_MASTER\n";
pub(crate) const PREFERRED: &str = "brokerRole=SYNC_MASTER\n";
pub(crate) const REQUIRED: &str = "brokerRole=SYNC_MASTER\nminInSyncReplicas=2\n";

pub(crate) struct FailoverGroup {
    names: Option<NameServer>,
    pub(crate) admin: AdminClient,
    pub(crate) members: Vec<TestMember>,
}

impl FailoverGroup {
    pub(crate) async fn start(dir: &Path, members: usize, more: &str) -> Self {
        let mut group = Self::prepare(dir, members, more).await;
        group.start_all();
        group
    }

    /// Creates the files of a group's members, without starting the members. Member `k` has the id
    /// `k + 1`.
    pub(crate) async fn prepare(dir: &Path, members: usize, more: &str) -> Self {
        let ports = free_ports(members + 1);
        let controller = format!("127.0.0.1:{}", ports[members]);
        let config = NamesrvConfig {
            enable_controller_in_namesrv: true,
            controller_d_leger_group: "controller".to_owned(),
            controller_d_leger_peers: format!("n0-{controller}"),
            controller_d_leger_self_id: "n0".to_owned(),
            ..name_server_config(dir)
        };
        let names = NameServer::start(config).await.unwrap();

        let member = |k: usize| {
            let member = TestMember::new(dir, format!("member-{k}"), ports[k]);
            let text = format!(
                "brokerName={GROUP}\nbrokerClusterName=test\nnamesrvAddr={}\nbrokerIP1=127.0.0.1\nbindAddress=127.0.0.1\nlistenPort={}\nhttpPort=0\nstorePathRootDir={}\nmappedFileSizeCommitLog=131072\nmaxHashSlotNum=1000\nmaxIndexNum=100000\nshutdownDrainMs=200\nslaveReadEnable=true\nenableControllerMode=true\ncontrollerAddr={controller}\ntotalReplicas={members}\nbrokerId={}\n{more}",
                names.address(),
                ports[k],
                member.store.display(),
                k + 1,
            );
            fs::write(&member.conf, text).unwrap();
            member
        };

        let admin = admin_client(names.address().to_string());
        Self {
            members: (0..members).map(member).collect(),
            admin,
            names: Some(names),
        }
    }

    /// Uses `client` for the test's administrative requests from now on, so that `client` signs
    /// them.
    pub(crate) fn sign_with(&mut self, client: RemotingClient) {
        self.admin = admin_client_on(client, self.names.as_ref().unwrap().address().to_string());
    }

    pub(crate) fn start_all(&mut self) {
        let stopped = self.members.iter_mut().filter(|member| !member.runs());
        stopped.for_each(TestMember::start);
    }

    pub(crate) fn client(&self, at: usize) -> RecordingClient {
        RecordingClient::new(self.members[at].address.parse().unwrap())
    }

    pub(crate) async fn status(&self, at: usize) -> ReplicaFailoverStatus {
        let address = &self.members[at].address;
        self.admin.failover_status(address).await.unwrap()
    }

    /// Waits until one of `members` serves as master, the rest of them follow that master, and the
    /// in-sync set is exactly `members`.
    pub(crate) async fn in_sync(&self, members: &[usize]) -> (usize, BrokerGroupState) {
        eventually("a master with these members in sync", async || {
            let mut all = Vec::new();
            for at in members {
                all.push(self.status(*at).await);
            }
            let state = all[0].state.clone().ok_or("no state")?;
            let agrees = |status: &ReplicaFailoverStatus| {
                status.problem.is_none()
                    && status.report.is_trusted
                    && status.state.as_ref() == Some(&state)
            };
            let ids = members.iter().map(|at| *at as u64 + 1);
            let is_settled = all.iter().all(agrees) && state.in_sync == ids.collect();
            match all.iter().position(|status| status.is_master) {
                Some(master) if is_settled => Ok((members[master], state)),
                _ => Err(format!("{all:?}")),
            }
        })
        .await
    }

    /// Waits until all members are in sync, and returns the master.
    pub(crate) async fn settled(&self) -> usize {
        let all: Vec<_> = (0..self.members.len()).collect();
        self.in_sync(&all).await.0
    }

    /// Waits until the name server lists this member as master.
    pub(crate) async fn known_as_master(&self, at: usize) {
        eventually("the name server knows the master", async || {
            let info = self.admin.cluster_info().await.unwrap();
            let group = info.broker_addr_table.get(GROUP);
            group.and_then(|g| g.broker_addrs.get(&0)) == Some(&self.members[at].address)
        })
        .await;
    }

    pub(crate) fn load(&self) -> LoadGenerator {
        let addresses: Vec<_> = self.members.iter().map(|m| m.address.clone()).collect();
        LoadGenerator::start(&addresses, 4)
    }

    /// Checks that all members serve the same messages, including all acknowledged ones.
    pub(crate) async fn check(&self, acknowledged: &AcknowledgedMessages) {
        let master = &self.members[self.settled().await].address;
        let found = eventually("all members show the same", async || {
            let found = read_all(master).await;
            for member in &self.members {
                if read_all(&member.address).await != found {
                    return None;
                }
            }
            Some(found)
        })
        .await;
        check("the group", acknowledged, &found);
    }

    pub(crate) async fn end(mut self) {
        for member in &mut self.members {
            member.kill();
            if let Some(broker) = member.here.take() {
                broker.shutdown().await;
            }
        }
        self.stop_name_server().await;
    }

    pub(crate) async fn stop_name_server(&mut self) {
        if let Some(names) = self.names.take() {
            names.shutdown().await;
        }
    }
}
