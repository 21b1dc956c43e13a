//! Runs episodes, and checks that the cluster is available as soon as it should be.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use broker_core::node::role::ReplicaRole;
use fastrand::Rng;
use runtime::task::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::applications::Application;
use crate::audit::{audit, settled_master};
use crate::client::{Clients, MAX_PADDING, Target, consumer_group};
use crate::cluster::{Cluster, SYNC_LATENCY_MS, TICK_MS};
use crate::faults::{Episode, Fault};
use crate::generator::EpisodeGenerator;
use crate::ledger::{Expectations, ORDERED_TOPIC, SendOutcome, THROTTLED_TOPIC, TOPIC};
use crate::session::{Session, SettledGroups};
use crate::topology::{MemberIds, Mode, ServerId, Topology, group_name};
use crate::workload::{Operation, QUOTA_PER_SECOND, Workload};

const MIN_EPISODES: usize = 3;
const APPLICATIONS_PER_EPISODE: usize = 2;
const MIN_OPERATIONS: usize = 120;
/// The mean time between two client operations in the busy periods, which are shortly before and
/// after a fault. `CALM_INTERVAL_MS` applies at other times.
const BUSY_INTERVAL_MS: u64 = 25;
const CALM_INTERVAL_MS: u64 = 120;
const BUSY_MS: u64 = 500;
const PROBE_INTERVAL_MS: u64 = 250;
/// `shutdownDrainMs`: a stopping broker keeps serving its clients for at least this long.
const DRAIN_MS: u64 = 2_000;
/// How long clients keep sending to all brokers after a planned change, such as a promotion or a
/// shutdown.
const PLANNED_CHANGE_MS: u64 = 3_500;
/// After a paused member is resumed, it rejects requests for this long, because they may have been
/// waiting in its sockets during the pause.
const BACKLOG_MS: u64 = 1_000;
/// The time within which a group that elects its master must accept messages again, measured from
/// the last fault. `KILL_RECOVERY_LIMIT_MS` applies instead if the only fault is a single kill.
pub(crate) const RECOVERY_LIMIT_MS: u64 = 10_000;
const KILL_RECOVERY_LIMIT_MS: u64 = 3_500;
/// The time within which an election must end. A leader must also notice within this time that it
/// has lost its majority.
const ELECTION_LIMIT_MS: u64 = 5_000;
/// The time within which all servers must agree on the cluster's state. It includes the grace
/// period of a stopping server.
const SETTLE_LIMIT_MS: u64 = 65_000;

pub(crate) fn run(seed: u64) {
    let mut rng = Rng::with_seed(seed);
    let topology = Topology::draw(seed, &mut rng);
    let mut history = History::start(topology, rng.u64(..));
    let mut episodes = 0;
    let mut needs_election = topology.mode.elects_master();
    while episodes < MIN_EPISODES || history.workload.operations < MIN_OPERATIONS || needs_election
    {
        let group = rng.u8(..topology.groups);
        if topology.expires_files {
            crate::retention::expire_files(&mut history, group, &mut rng);
        }
        let master = history.master(group);
        let mut generator = EpisodeGenerator {
            rng: &mut rng,
            topology,
            master,
        };

        episodes += 1;
        let episode = if episodes < MIN_EPISODES {
            generator.any()
        } else {
            generator.change_of_master()
        };
        let mut applications = rng.choose_multiple(Application::ALL, APPLICATIONS_PER_EPISODE);
        applications.retain(|application| !application.is_slow() || rng.u8(..8) == 0);
        history.run_with_applications(&episode, group, &applications);
        needs_election &= history.master(group) == master || !episode.is_under_load();

        assert!(episodes <= 3 * MIN_EPISODES, "the master does not change");
    }
}

pub(crate) struct History {
    pub(crate) cluster: Cluster,
    pub(crate) workload: Workload,
    /// How long clients stay busy after a fault.
    pub(crate) busy_ms: u64,
    rng: Rng,
    last_fault_ms: u64,
    /// Whether servers that exit are restarted.
    restarts_servers: bool,
    ordered_consumers: Vec<JoinHandle<()>>,
}

impl History {
    /// Starts the servers in any order, and creates the topics.
    pub(crate) fn start(topology: Topology, seed: u64) -> Self {
        tracing::info!("{topology:?}");
        let cluster = Cluster::new(topology, seed);
        let mut history = Self {
            workload: Workload::new(Clients::new(topology, Arc::clone(&cluster.ledger))),
            cluster,
            busy_ms: BUSY_MS,
            rng: Rng::with_seed(seed),
            last_fault_ms: 0,
            restarts_servers: false,
            ordered_consumers: Vec::new(),
        };

        let mut servers = topology.servers();
        history.rng.shuffle(&mut servers);
        for id in servers {
            history.cluster.start(id);
            let pause_ms = history.rng.choice([0, 0, 0, 100, 1_000]).unwrap();
            history.idle(pause_ms);
        }

        history.eventually(SETTLE_LIMIT_MS, |clients, groups| async move {
            let quota = format!("+quota.messagesInPerSecond={QUOTA_PER_SECOND}");
            for (group, members) in (0..).zip(groups) {
                let address = settled_master(&clients, group, &members).await?;
                ensure!(clients.create_topic(&address, TOPIC, "").await);
                ensure!(
                    clients
                        .create_topic(&address, ORDERED_TOPIC, "+message.type=FIFO")
                        .await
                );
                ensure!(clients.create_group(&address, &consumer_group(group)).await);

                clients
                    .commit_offset(&Target {
                        group,
                        address: address.clone(),
                    })
                    .await;
                ensure!(
                    clients
                        .create_topic(&address, THROTTLED_TOPIC, &quota)
                        .await
                );
            }

            Ok(())
        });

        if topology.groups > 1 {
            // Give the slaves time to apply the state log. Until then, a slave maps keys to the
            // queues of only one broker group.
            history.idle(BUSY_MS);
        }
        history.load(BUSY_MS);
        history.settle();
        history
    }

    pub(crate) fn master(&self, group: u8) -> ServerId {
        self.cluster.master(group).unwrap().1
    }

    fn step(&mut self) {
        self.cluster.step();
        if self.restarts_servers && self.cluster.now_ms().is_multiple_of(PROBE_INTERVAL_MS) {
            for id in self.cluster.topology.servers() {
                self.cluster.start(id);
            }
        }
    }

    pub(crate) fn idle(&mut self, ms: u64) {
        (0..ms / TICK_MS).for_each(|_| self.step());
    }

    /// Lets clients work for this time.
    fn load(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            let calm_ms = self.cluster.now_ms().saturating_sub(self.last_fault_ms);
            let interval_ms = if calm_ms < self.busy_ms {
                BUSY_INTERVAL_MS
            } else {
                CALM_INTERVAL_MS
            };
            if self.rng.u64(..interval_ms) < TICK_MS {
                let mut brokers = self.cluster.topology.brokers();
                let stays =
                    |id| self.cluster.running(id).is_some() && !self.cluster.is_stopping(id);
                brokers.retain(|id| calm_ms < DRAIN_MS || stays(*id));
                self.workload.draw(&self.cluster, &brokers, &mut self.rng);
            }
            self.step();
        }
    }

    fn finish_operations(&mut self) {
        while !self.workload.is_idle() {
            self.step();
        }
    }

    /// Retries a check until it passes. The check receives the addresses of each group's members.
    pub(crate) fn eventually<F: Future<Output = Result<()>> + Send + 'static>(
        &mut self,
        limit_ms: u64,
        check: impl Fn(Arc<Clients>, Vec<Vec<String>>) -> F,
    ) {
        let started_ms = self.cluster.now_ms();
        loop {
            let groups = self.addresses();
            let waited_ms = self.cluster.now_ms() - started_ms;
            let check = check(Arc::clone(&self.workload.clients), groups);
            match self.cluster.block_on(check) {
                Ok(()) => return,
                Err(why) => assert!(waited_ms < limit_ms, "after {limit_ms} ms: {why:#}"),
            }
            self.idle(PROBE_INTERVAL_MS + waited_ms / 8);
        }
    }

    fn addresses(&self) -> Vec<Vec<String>> {
        let topology = self.cluster.topology;
        let address = |id| self.cluster.address(id);
        let members = |group| topology.members(group).into_iter().map(address).collect();
        (0..topology.groups).map(members).collect()
    }

    fn await_exits(&mut self) {
        let deadline_ms = self.cluster.now_ms() + SETTLE_LIMIT_MS;
        for id in self.cluster.topology.servers() {
            while self.cluster.is_stopping(id) {
                assert!(self.cluster.now_ms() < deadline_ms, "{id:?} does not end");
                self.step();
            }
        }
    }

    fn await_in_sync(&mut self, master: ServerId) {
        let admin = self.workload.clients.admin.clone();
        let address = self.cluster.address(master);
        let has_slave = async move {
            while !admin
                .failover_status(&address)
                .await
                .is_ok_and(|status| status.state.is_some_and(|state| state.in_sync.len() > 1))
            {
                sleep(Duration::from_millis(TICK_MS)).await;
            }
        };

        let deadline_ms = self.cluster.now_ms() + RECOVERY_LIMIT_MS;
        let task = self.cluster.clients.spawn(has_slave);
        while !task.is_finished() {
            assert!(
                self.cluster.now_ms() < deadline_ms,
                "no slave of {master:?} joins the in-sync set"
            );
            self.load(TICK_MS);
        }
    }

    /// Sends messages until the master's log ends at the same position as the slave's log. The
    /// master's log can overshoot that position in two cases: if the two ends are less than two
    /// records apart, or if the master writes records of its own.
    fn fill_log_like(&mut self, master: ServerId, slave: ServerId) {
        let group = master.group().unwrap();
        self.finish_operations();
        let deadline_ms = self.cluster.now_ms() + SETTLE_LIMIT_MS;
        while self.cluster.master(group).is_none() {
            // The copy that the master needs may be on a slave that is cut off.
            if self.cluster.has_awaited_repair(master) {
                return;
            }
            assert!(
                self.cluster.now_ms() < deadline_ms,
                "{master:?} does not serve"
            );
            self.step();
        }

        let end = self.cluster.log_end(slave);
        let mut padding = 0;
        while let start = self.cluster.log_end(master)
            && start < end
        {
            let clients = Arc::clone(&self.workload.clients);
            let address = self.cluster.address(master);
            let outcome = self.cluster.block_on(async move {
                let target = Target { group, address };
                clients
                    .send_padded(&target, (TOPIC, 1), Some(padding))
                    .await
            });

            if !matches!(outcome, Some(SendOutcome::Acknowledged(_))) {
                return;
            }
            let reached = self.cluster.log_end(master);
            let overhead = (reached - start) as usize - padding;
            let missing = (end.saturating_sub(reached) as usize).saturating_sub(overhead);
            padding = if missing < MAX_PADDING {
                missing
            } else {
                MAX_PADDING / 2
            };
        }

        tracing::info!(
            slave = end,
            master = self.cluster.log_end(master),
            "ends of the logs"
        );
    }

    pub(crate) fn settle(&mut self) {
        self.finish_operations();
        self.await_exits();
        self.eventually(SETTLE_LIMIT_MS, |clients, groups| async move {
            audit(&clients, &groups).await
        });
    }

    /// Runs an episode while test applications use the cluster. Returns how many applications got
    /// as far as checking their results. No application runs if the episode may lose acknowledged
    /// data, misdirect a request to another group, or skew a clock.
    pub(crate) fn run_with_applications(
        &mut self,
        episode: &Episode,
        group: u8,
        applications: &[Application],
    ) -> usize {
        let expectations = self.expectations(episode);
        if expectations.may_lose_unconfirmed
            || expectations.may_lose_state
            || episode.swaps_addresses()
            || episode.skews_clock()
        {
            self.run_episode(episode);
            return 0;
        }

        let settled = watch::Sender::new(None);
        let tasks = self.start_applications(group, applications, &settled, &[0, 0, 50, 300]);
        self.run_episode(episode);
        self.finish_applications(tasks, &settled)
    }

    /// Starts applications, which make their requests and then wait for `settled`. Each draws its
    /// longest pause between two requests from `max_pauses_ms`.
    pub(crate) fn start_applications(
        &mut self,
        group: u8,
        applications: &[Application],
        settled: &watch::Sender<SettledGroups>,
        max_pauses_ms: &[u64],
    ) -> Vec<JoinHandle<bool>> {
        let mut tasks = Vec::new();
        for &application in applications {
            self.workload.operations += 1;
            let session = Session {
                clients: Arc::clone(&self.workload.clients),
                name: format!("application-{}", self.workload.operations),
                group,
                address: self.cluster.address(self.master(group)),
                settled: settled.subscribe(),
                max_pause_ms: *self.rng.choice(max_pauses_ms).unwrap(),
                members: Vec::new(),
            };
            // The application's future is not `Send`, so it is run with `block_on`.
            let task = async move { Handle::current().block_on(application.run(session)) };
            tasks.push(self.cluster.clients.spawn(task));
        }
        tasks
    }

    /// Lets the applications check their results, and returns how many got that far.
    pub(crate) fn finish_applications(
        &mut self,
        tasks: Vec<JoinHandle<bool>>,
        settled: &watch::Sender<SettledGroups>,
    ) -> usize {
        settled.send_replace(Some(self.addresses()));
        let results = self.cluster.block_on(async {
            let all = futures::future::try_join_all(tasks);
            timeout(3 * harness::TIMEOUT, all).await
        });
        results.unwrap().unwrap().into_iter().map(usize::from).sum()
    }

    pub(crate) fn run_episode(&mut self, episode: &Episode) {
        tracing::info!("{episode:?}");
        let topology = self.cluster.topology;
        self.restarts_servers = false;
        self.last_fault_ms = self.cluster.now_ms() + BUSY_MS;
        self.workload.clients.ledger.lock().expectations = self.expectations(episode);
        let masters =
            Vec::from_iter((0..topology.groups).filter_map(|group| self.cluster.master(group)));

        self.begin_ordered_consumers(episode);
        self.load(BUSY_MS);
        for fault in &episode.0 {
            self.apply(fault);
        }
        if !episode.has_gray_failure() {
            self.check_single_leader();
        }
        self.check_locks();

        if episode.is_planned() {
            for _ in 0..PLANNED_CHANGE_MS / PROBE_INTERVAL_MS {
                self.probe(topology.brokers());
            }
        }

        if episode.is_tolerated(topology) {
            self.check_availability(episode);
        } else if episode.leaves_only_kills() {
            self.check_remedy();
            self.check_remedy_of_lone_masters();
        }

        if topology.mode.elects_master() && episode.cuts_only_name_servers_off() {
            self.check_forwarding();
        }
        self.repair(episode);
        if episode
            .0
            .iter()
            .any(|fault| matches!(fault, Fault::Pause(_)))
        {
            self.load(BACKLOG_MS);
        }

        if topology.mode.elects_master() {
            self.await_exits();
            self.check_forwarding();
            self.check_routes();
        }

        self.settle();
        self.check_locks();
        self.finish_operations();
        for before @ (_, master) in masters {
            let after = self.cluster.master(master.group().unwrap());
            assert!(
                after == Some(before) || !episode.spares(master, topology),
                "a healthy master is replaced: {before:?} by {after:?}"
            );
        }

        if let Some(id) = episode.only_promotes() {
            assert_eq!(
                self.master(id.group().unwrap()),
                id,
                "a promotion has failed"
            );
        }
    }

    /// Returns the masters of the groups that elect their master.
    fn elected_masters(&self) -> Vec<ServerId> {
        let topology = self.cluster.topology;
        let groups = (0..topology.groups).filter(|_| topology.mode.elects_master());
        groups
            .filter_map(|group| Some(self.cluster.master(group)?.1))
            .collect()
    }

    fn begin_ordered_consumers(&mut self, episode: &Episode) {
        if episode.swaps_addresses() {
            return self
                .ordered_consumers
                .drain(..)
                .for_each(|task| task.abort());
        }
        for id in self.elected_masters() {
            self.workload.start(&self.cluster, id, Operation::KeepLock);
            self.ordered_consumers.extend(self.workload.detach_last());
        }
    }

    fn check_locks(&mut self) {
        for id in self.elected_masters() {
            self.workload
                .start(&self.cluster, id, Operation::CheckLocks);
        }
    }

    /// Checks that a replaced Raft leader steps down, even if it receives no messages.
    fn check_single_leader(&mut self) {
        let deadline_ms = self.cluster.now_ms() + ELECTION_LIMIT_MS;
        while self.cluster.topology.mode == Mode::DLedger
            && let Some((id, _)) = self.cluster.roles().into_iter().find(|(id, (role, _))| {
                *role == ReplicaRole::Master && !self.elected_masters().contains(id)
            })
        {
            assert!(
                self.cluster.now_ms() < deadline_ms,
                "{id:?} does not step down"
            );
            self.load(PROBE_INTERVAL_MS);
        }
    }

    /// Checks that every name server has a master for each group.
    fn check_routes(&mut self) {
        self.eventually(RECOVERY_LIMIT_MS, |clients, groups| async move {
            for name_server in clients.topology.name_servers() {
                let masters = clients.masters(name_server).await.unwrap_or_default();
                ensure!(
                    masters.len() == groups.len(),
                    "{name_server:?} has only {masters:?}"
                );
            }
            Ok(())
        });
    }

    fn expectations(&self, episode: &Episode) -> Expectations {
        let topology = self.cluster.topology;
        let victims = episode.victims();
        let mut expectations = Expectations {
            may_lose_unconfirmed: topology.mode == Mode::FailoverAsync
                && topology.sync_flush_timeout_ms.is_none()
                && episode.may_fail_over(&self.elected_masters())
                && !episode.keeps_routes(),
            keeps_timer_messages: topology.mode.has_controller()
                && !episode.restores_older_backup(),
            may_lose_state: topology.mode == Mode::FailoverRequired
                && episode.may_destroy_only_copy(),
            may_lose_unacknowledged: episode.is_blackout(topology),
            may_show_older_offsets: episode.is_blackout(topology)
                || episode.cuts_power() && !topology.mode.elects_master(),
            may_lose_audited: episode.cuts_power(),
            may_fork: episode.may_lose_tail(),
            isolated_fixed_group: episode
                .isolated_fixed_group()
                .filter(|_| topology.escapes()),
            clock_lead_ms: episode.clock_lead_ms(),
            keeps_commits: episode.is_planned(),
            ..Expectations::default()
        };

        if episode.restores_older_backup() {
            (
                expectations.may_lose_unconfirmed,
                expectations.may_lose_state,
            ) = (true, true);
        }

        expectations.may_lose_unacknowledged |= expectations.may_lose_state;
        if !topology.mode.elects_master()
            && !episode.is_blackout(topology)
            && episode.destroys_running_fixed_master()
        {
            // Consumers may have read messages that only the destroyed master had.
            expectations.may_lose_unacknowledged = true;
            expectations.may_lose_unconfirmed = topology.mode == Mode::FixedAsync;
            expectations.may_lose_state =
                topology.mode == Mode::FixedAsync || episode.may_destroy_only_copy();
        }

        if topology.mode.elects_master() && episode.is_planned() {
            expectations.sends_succeed_ms =
                self.cluster.now_ms()..self.last_fault_ms + PLANNED_CHANGE_MS;
        }
        if episode.only_promotes().is_some() {
            expectations.sends_succeed_at = self.addresses().concat();
        }

        // Expect sends to keep succeeding, but only if at least one name server survives. The first
        // send with a key to a topic needs a name server in order to find the other broker groups.
        if episode.only_ends_name_servers()
            && topology
                .name_servers()
                .iter()
                .any(|id| !victims.contains(id))
        {
            expectations.sends_succeed_ms = self.cluster.now_ms()..u64::MAX;
        }

        if !topology.mode.elects_master() && episode.only_ends_fixed_master() {
            let slaves = topology.brokers().into_iter().filter(|id| id.ordinal() > 0);
            expectations.keeps_commits_at = slaves.map(|id| self.cluster.address(id)).collect();
        }
        if topology.mode.elects_master() && episode.keeps_routes() {
            let spared = topology.name_servers().into_iter();
            expectations.complete_routes = spared.filter(|id| !victims.contains(id)).collect();
        }
        expectations
    }

    /// Checks that clients find a master that accepts their messages. This check applies to
    /// episodes in which only one node fails.
    fn check_availability(&mut self, episode: &Episode) {
        self.await_sends(if episode.is_single_kill() {
            KILL_RECOVERY_LIMIT_MS
        } else {
            RECOVERY_LIMIT_MS
        });
        if episode.may_hide_fault_from_name_server() {
            return;
        }

        self.eventually(RECOVERY_LIMIT_MS, |clients, _| { async move {
                let topology = clients.topology;
                let mut served = 0;
                for name_server in topology.name_servers() {
                    let masters = clients.masters(name_server).await.unwrap_or_default();
                    let mut serves_all = masters.len() == usize::from(topology.groups);
                    for group in 0..topology.groups {
                        let Some(address) = masters.get(&group_name(group)).cloned() else {
                            continue;
                        };
                        let target = Target { group, address };
                        let outcome = clients.send_pipelined(&target, (TOPIC, 1)).await;
                        serves_all &= matches!(outcome, Some(SendOutcome::Acknowledged(_)));
                        ensure!(
                            !matches!(outcome, Some(SendOutcome::Unknown(_))),
                            "a route leads to a broker that neither takes nor refuses sends: {name_server:?}"
                        );
                    }
                    served += u8::from(serves_all);
                }
                (served > 0).then_some(()).context("no route leads to a master")
            }
        });
    }

    /// If a group has failed to elect a master, checks that each running member reports a remedy,
    /// such as starting another server. The simulation then applies that remedy to repair the
    /// group.
    fn check_remedy(&mut self) {
        let topology = self.cluster.topology;
        let is_running = |id: &ServerId| self.cluster.running(*id).is_some();
        let start_members = ": start ";
        let start_name_servers = "a majority of them must run";
        let remedies = match topology
            .name_servers()
            .into_iter()
            .filter(is_running)
            .count()
        {
            _ if topology.mode == Mode::DLedger => vec!["voters are needed"],
            _ if !topology.mode.has_controller() => return,
            3 => vec![start_members],
            // With two running name servers, either remedy is valid. The two may or may not form a
            // majority, because a name server with an empty volume does not count.
            2 => vec![start_members, start_name_servers],
            _ => vec![start_name_servers],
        };
        let names_remedy = |why: &String| remedies.iter().any(|remedy| why.contains(remedy));

        // If the elected member waits for a repair, the others follow it and know of no problem.
        let waits_for_another = |cluster: &Cluster, id: ServerId| {
            let mut members = topology.members(id.group().unwrap()).into_iter();
            !cluster.has_awaited_repair(id)
                && members.any(|other| cluster.has_awaited_repair(other))
        };

        for id in topology.brokers() {
            while self.cluster.master(id.group().unwrap()).is_none()
                && !waits_for_another(&self.cluster, id)
                && let Some(status) = self.cluster.readiness(id)
                && !status.as_ref().is_err_and(names_remedy)
            {
                assert!(
                    self.cluster.now_ms() < self.last_fault_ms + RECOVERY_LIMIT_MS,
                    "{id:?} has no master, and names no remedy: {status:?}"
                );
                self.load(PROBE_INTERVAL_MS);
            }
        }
    }

    /// Checks each master that must store two copies of every message but has no slave. Such a
    /// master must report the missing slave to producers.
    fn check_remedy_of_lone_masters(&mut self) {
        let topology = self.cluster.topology;
        let is_running = |id: &ServerId| self.cluster.running(*id).is_some();
        if topology.mode != Mode::FailoverRequired
            || !topology.name_servers().iter().all(is_running)
        {
            return;
        }

        let mut masters = self.elected_masters();
        masters.retain(|master| {
            let members = topology.members(master.group().unwrap());
            members.into_iter().filter(is_running).eq([*master])
        });
        for master in masters {
            let group = master.group().unwrap();
            self.eventually(RECOVERY_LIMIT_MS, |clients, groups| async move {
                let address = groups[usize::from(group)][usize::from(master.ordinal())].clone();
                let target = Target { group, address };
                let outcome = clients.send_pipelined(&target, (TOPIC, 1)).await;
                ensure!(
                    matches!(&outcome, Some(SendOutcome::Refused(why)) if why.contains("start or repair")),
                    "{master:?} has no slave, and names no remedy: {outcome:?}"
                );
                Ok(())
            });
        }
    }

    /// Fails unless each group acknowledges a send within `limit_ms` after the last fault.
    pub(crate) fn await_sends(&mut self, limit_ms: u64) {
        let topology = self.cluster.topology;
        let clients = Arc::clone(&self.workload.clients);
        let since_ms = self.last_fault_ms;
        for group in 0..topology.groups {
            loop {
                let first_ms = clients.ledger.lock().first_acknowledgement(group, since_ms);
                assert!(
                    first_ms.unwrap_or(self.cluster.now_ms()) <= since_ms + limit_ms,
                    "no send has succeeded within {limit_ms} ms: group {group}"
                );
                if first_ms.is_some() {
                    break;
                }
                self.probe(topology.members(group));
            }
        }
    }

    fn probe(&mut self, brokers: Vec<ServerId>) {
        let forwards = self.cluster.topology.mode.elects_master();
        for id in brokers
            .into_iter()
            .filter(|id| forwards || id.ordinal() == 0)
        {
            self.workload.start(&self.cluster, id, Operation::Send);
        }
        self.load(PROBE_INTERVAL_MS);
    }

    /// Checks that, in a group that elects its master, every member accepts messages. This must
    /// also hold on connections that were opened before the faults.
    fn check_forwarding(&mut self) {
        self.eventually(RECOVERY_LIMIT_MS, |clients, groups| async move {
            for (group, members) in (0..).zip(groups) {
                for address in members {
                    let target = Target { group, address };
                    let outcome = clients.send_pipelined(&target, (TOPIC, 1)).await;
                    ensure!(
                        matches!(outcome, Some(SendOutcome::Acknowledged(_))),
                        "{target:?} does not forward: {outcome:?}"
                    );
                }
            }
            Ok(())
        });
    }

    fn repair(&mut self, episode: &Episode) {
        tracing::info!("repair");
        let topology = self.cluster.topology;
        self.cluster.repair_links();
        self.cluster.ledger.lock().expectations.isolated_fixed_group = None;
        for id in topology.name_servers() {
            self.cluster.fill_disk(id, 0);
        }

        for id in topology.servers() {
            let volume = &self.cluster.server(id).volume;
            volume.set_sync_latency_ms(SYNC_LATENCY_MS);
            self.cluster.server(id).clock.set_skew_ms(0);
            self.cluster.recover(id);
        }

        (self.restarts_servers, self.last_fault_ms) = (true, self.cluster.now_ms());
        self.load(BUSY_MS);
        for fault in &episode.0 {
            if let Fault::ReplaceMachine(id) = *fault
                && episode.may_destroy_only_copy()
                && topology.mode.has_controller()
                && matches!(
                    (topology.member_ids, id.ordinal()),
                    (MemberIds::Unset, _) | (MemberIds::FromZero, 0)
                )
            {
                self.give_up_former_member(id);
            }
        }

        let mut full = topology.brokers();
        full.retain(|id| self.cluster.servers[id].volume.used_percent() > 0);
        if full.len() == 1 && topology.tolerates_one_failure() {
            // A stopping member cannot take over as master. So wait until all stopping members have
            // exited, and only then start the time limit for the recovery.
            self.await_exits();
            self.last_fault_ms = self.cluster.now_ms();
            self.await_sends(RECOVERY_LIMIT_MS);
        }

        for id in full {
            self.apply(&Fault::FillDisk(id, 0));
        }
        self.await_sends(if topology.mode.elects_master() {
            RECOVERY_LIMIT_MS
        } else {
            SETTLE_LIMIT_MS
        });
    }

    /// Simulates an administrator who runs a promotion with `--accept-loss`, if the status of the
    /// member `id` recommends that option.
    ///
    /// The controller may be waiting for a former member that `id` has replaced. If `id` has no
    /// `brokerId` above 0, the controller cannot recognize it as the replacement, so the
    /// administrator has to step in.
    fn give_up_former_member(&mut self, id: ServerId) {
        self.load(RECOVERY_LIMIT_MS / 2);
        if let Some(Err(why)) = self.cluster.readiness(id)
            && why.contains("--accept-loss")
        {
            let name = group_name(id.group().unwrap());
            let admin = self.workload.clients.admin.clone();
            let promotion = async move { admin.promote(&name, None, true).await };
            let result = self.cluster.block_on(promotion);
            tracing::info!("the loss is accepted: {result:?}");
        }
    }

    /// Stops a server cleanly, and waits until its process has exited.
    pub(crate) fn stop(&mut self, server: ServerId) {
        self.apply(&Fault::Stop(server));
        self.apply(&Fault::AwaitExits);
    }

    pub(crate) fn apply(&mut self, fault: &Fault) {
        if let Fault::SwapAddresses(..) = fault {
            // Finish all operations before the swap. A request in flight would otherwise reach the
            // other group, through no fault of the servers.
            self.finish_operations();
        }
        tracing::info!("{fault:?}");
        let cluster = &mut self.cluster;

        match *fault {
            Fault::WaitMs(ms) => return self.load(ms),
            Fault::IdleMs(ms) => self.idle(ms),
            Fault::AwaitRoleChange => {
                let roles = cluster.roles();
                let deadline_ms = cluster.now_ms() + ELECTION_LIMIT_MS / 2;
                while self.cluster.roles() == roles && self.cluster.now_ms() < deadline_ms {
                    self.load(TICK_MS);
                }
                return;
            }
            Fault::AwaitInSync(id) => return self.await_in_sync(id),
            Fault::AwaitExits => self.await_exits(),
            Fault::FillLogLike(master, slave) => self.fill_log_like(master, slave),
            Fault::TakeSnapshot(id) => cluster.server(id).volume.take_snapshot(),
            Fault::RestoreSnapshot(id) => {
                cluster.kill(id);
                let volume = &mut cluster.server(id).volume;
                volume.restore_snapshot();
                if id.group().is_some() {
                    // The snapshot was taken during an earlier boot of the machine. Simulate a
                    // power cut, so that the broker sees a new boot.
                    volume.cut_power(0);
                }
            }
            Fault::CorruptLog(id, corruption) => cluster.server(id).volume.corrupt_log(corruption),
            Fault::CorruptQueue(id, seed) => cluster.corrupt_queue(id, seed),
            Fault::ExpireLog(id, end) => cluster.server(id).volume.age_log_before(end),
            Fault::MoveLogAway(id) => cluster.move_log_away(id),
            Fault::MoveLogBack(id) => cluster.move_log_back(id),
            Fault::BackUp(id) => cluster.back_up(id),
            Fault::RestoreBackup(id) => cluster.restore_backup(id),
            Fault::Promote(id) => self.workload.start(cluster, id, Operation::Promote),
            Fault::Stop(id) if cluster.is_stopping(id) || cluster.running(id).is_none() => return,
            Fault::Stop(id) => cluster.running(id).iter().for_each(|s| s.sigterm.cancel()),
            Fault::Pause(id) => cluster.pause(id),
            Fault::SkewClock(id, ms) => cluster.server(id).clock.set_skew_ms(ms),
            Fault::Kill(id) => cluster.kill(id),
            Fault::PowerCut(id) => {
                cluster.cut_power(id, self.rng.u64(..));
                if let Some(group) = id.group() {
                    cluster.ledger.lock().cut_power(group, cluster.now_ms());
                }
            }
            Fault::EmptyVolume(id) | Fault::ReplaceMachine(id) => {
                cluster.kill(id);
                cluster.server(id).volume.clear();
                if let Fault::ReplaceMachine(_) = fault {
                    cluster.server(id).ip = cluster.add_host();
                }
            }
            Fault::SwapAddresses(first, second) => {
                let ips = [second, first].map(|id| cluster.server(id).ip);
                for (id, ip) in [first, second].into_iter().zip(ips) {
                    cluster.kill(id);
                    cluster.server(id).ip = ip;
                }
            }
            Fault::FillDisk(id, percent) => cluster.fill_disk(id, percent),
            Fault::SlowDisk(id, ms) => cluster.server(id).volume.set_sync_latency_ms(ms),
            Fault::Links(ref from, ref to, fault) => {
                for &from in from {
                    to.iter()
                        .for_each(|to| cluster.break_link(from, *to, fault));
                }
            }
            Fault::Recover(id) => cluster.recover(id),
            Fault::RepairLinks => cluster.repair_links(),
        }

        self.last_fault_ms = self.cluster.now_ms();
    }
}
