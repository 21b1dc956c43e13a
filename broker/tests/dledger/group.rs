//! A dledger group with its name server.

use std::fs;
use std::path::Path;

use admin::AdminClient;
use harness::{
    GroupPermit, GroupTimeouts, admin_client, eventually, free_ports, group_permit, name_server,
};
use namesrv::NameServer;
use protocol::body::{DLedgerState, DLedgerStatus};

use crate::common::load::{AcknowledgedMessages, LoadGenerator, QUEUES, TOPIC, check, read_all};
use crate::member::TestMember;

pub(crate) const SENDERS: u64 = 4;

pub(crate) struct DLedgerCluster {
    names: NameServer,
    pub(crate) admin: AdminClient,
    pub(crate) nodes: Vec<TestMember>,
    _permit: GroupPermit,
}

impl DLedgerCluster {
    pub(crate) async fn start(dir: &Path, members: usize, flush: &str, more: &str) -> Self {
        Self::prepare(dir, members, flush, more).await.started()
    }

    /// Starts all members.
    pub(crate) fn started(mut self) -> Self {
        self.nodes.iter_mut().for_each(TestMember::start);
        self
    }

    /// Creates the files of all members, but does not start the members.
    pub(crate) async fn prepare(dir: &Path, members: usize, flush: &str, more: &str) -> Self {
        Self::prepare_with(GroupTimeouts::Long, dir, members, flush, more).await
    }

    pub(crate) async fn prepare_with(
        timeouts: GroupTimeouts,
        dir: &Path,
        members: usize,
        flush: &str,
        more: &str,
    ) -> Self {
        let permit = group_permit().await;
        let more = timeouts.properties() + more;
        let names = name_server(dir).await;
        let main = free_ports(2 * members);
        let (main, peers) = main.split_at(members);
        let list: Vec<String> = (0..members)
            .map(|k| format!("n{k}-127.0.0.1:{}", peers[k]))
            .collect();

        let nodes = (0..members)
            .map(|k| {
                let member = TestMember::new(dir, format!("n{k}"), main[k]);
                fs::write(
                    &member.conf,
                    format!(
                        "brokerName=group\nbrokerClusterName=test\nnamesrvAddr={}\nbrokerIP1=127.0.0.1\nbindAddress=127.0.0.1\nlistenPort={}\nhttpPort=0\nstorePathRootDir={}\nmappedFileSizeCommitLog=1048576\nshutdownDrainMs=200\nflushDiskType={flush}\nenableDLegerCommitLog=true\ndLegerGroup=group\ndLegerPeers={}\ndLegerSelfId=n{k}\nslaveReadEnable=true\n{more}",
                        names.address(),
                        main[k],
                        member.store.display(),
                        list.join(";"),
                    ),
                )
                .unwrap();
                member
            })
            .collect();

        let admin = admin_client(names.address().to_string());
        Self {
            names,
            admin,
            nodes,
            _permit: permit,
        }
    }

    pub(crate) async fn status(&self, at: usize) -> Option<DLedgerStatus> {
        if !self.nodes[at].runs() || self.nodes[at].is_frozen() {
            return None;
        }
        self.admin
            .dledger_status(&self.nodes[at].address)
            .await
            .ok()
    }

    /// Waits for a member that reports itself as leader and whose status satisfies the predicate
    /// `also`. Returns that member's index.
    pub(crate) async fn leader(&self, also: impl Fn(&DLedgerStatus) -> bool) -> usize {
        eventually("such a leader", async || {
            let mut last = Vec::new();
            for at in 0..self.nodes.len() {
                let Some(status) = self.status(at).await else {
                    continue;
                };
                if status.state == DLedgerState::Leader && also(&status) {
                    return Ok(at);
                }
                last.push(status);
            }
            Err(format!("{last:?}"))
        })
        .await
    }

    pub(crate) async fn all_level(&self) -> usize {
        self.leader(|s| {
            s.members.len() == self.nodes.iter().filter(|n| n.runs()).count()
                && s.members.iter().all(|m| m.lag_bytes == 0 && m.sure)
        })
        .await
    }

    /// Waits until every member is *sure*, which means that it may vote and acknowledge entries.
    /// Each member is asked directly, because the leader may still report the state that a member
    /// had before a restart.
    pub(crate) async fn all_sure(&self) {
        for at in 0..self.nodes.len() {
            eventually("everybody's word counts", async || {
                self.status(at).await.is_some_and(|s| {
                    !s.leader_id.is_empty() && s.members.iter().any(|m| m.id == s.self_id && m.sure)
                })
            })
            .await;
        }
        self.leader(|s| s.members.iter().all(|m| m.recently_active && m.sure))
            .await;
    }

    /// Waits until the name server lists this member as master.
    pub(crate) async fn known_as_master(&self, at: usize) {
        let address = &self.nodes[at].address;
        eventually("the name server knows the leader", async || {
            let info = self.admin.cluster_info().await.unwrap();
            let group = info.broker_addr_table.get("group");
            group.and_then(|g| g.broker_addrs.get(&0)) == Some(address)
        })
        .await;
    }

    /// Starts a load generator, which sends to whichever member accepts messages.
    pub(crate) fn load(&self) -> LoadGenerator {
        let addresses: Vec<String> = self.nodes.iter().map(|n| n.address.clone()).collect();
        LoadGenerator::start(&addresses, SENDERS)
    }

    /// Waits until all committed messages are visible on the member `at`. The wait is needed
    /// because a follower learns the commit index only with the next heartbeat.
    pub(crate) async fn shows_all(&self, at: usize) {
        let address = &self.nodes[at].address;
        let leader = self.leader(|_| true).await;
        let end = self.status(leader).await.unwrap().last_offset;
        eventually("a member shows all that is committed", async || {
            let shown = self
                .status(at)
                .await
                .is_some_and(|s| s.commit_offset >= end);
            let mut all = shown;
            for queue in 0..QUEUES {
                let here = self.admin.max_offset(address, TOPIC, queue).await.ok();
                let there = &self.nodes[leader].address;
                all &= here == self.admin.max_offset(there, TOPIC, queue).await.ok();
            }
            all
        })
        .await;
    }

    /// Checks on each of these members that every acknowledged message is at its queue position.
    pub(crate) async fn check(
        &self,
        members: impl IntoIterator<Item = usize>,
        acknowledged: &AcknowledgedMessages,
    ) {
        for at in members {
            self.shows_all(at).await;
            let node = &self.nodes[at];
            check(&node.name, acknowledged, &read_all(&node.address).await);
        }
    }

    pub(crate) async fn end(mut self) {
        for node in &mut self.nodes {
            node.kill();
        }
        self.names.shutdown().await;
    }
}
