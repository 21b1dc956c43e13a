//! Draws the faults of an episode, and says which promises hold under them.

use std::collections::BTreeSet;

use fastrand::Rng;

use crate::cluster::LinkFault;
use crate::topology::{Mode, ServerId, Topology};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// `rocketctl promote` for this broker.
    Promote(ServerId),
    /// `SIGTERM`.
    Stop(ServerId),
    Kill(ServerId),
    Pause(ServerId),
    PowerCut(ServerId),
    EmptyVolume(ServerId),
    /// The same, on a machine with another address.
    ReplaceMachine(ServerId),
    TakeSnapshot(ServerId),
    /// It is killed, and gets the volume of that snapshot.
    RestoreSnapshot(ServerId),
    /// Of a broker that has ended.
    RestoreBackup(ServerId),
    /// Both are killed, and each gets the other's address.
    SwapAddresses(ServerId, ServerId),
    /// With the percentage in use.
    FillDisk(ServerId, u64),
    /// With the time of a sync in ms.
    SlowDisk(ServerId, u64),
    /// Sets the wall clock of a broker ahead by this many ms.
    SkewClock(ServerId, i64),
    /// On all links from the first servers to the second ones.
    Links(Vec<ServerId>, Vec<ServerId>, LinkFault),
    /// Starts or resumes the server.
    Recover(ServerId),
    RepairLinks,
    WaitMs(u64),
    /// The same without requests.
    IdleMs(u64),
    /// Waits without requests until the servers that stop have ended.
    AwaitExits,
}

/// Faults that are applied in this order to a cluster that has settled.
#[derive(Debug)]
pub(crate) struct Episode(pub(crate) Vec<Fault>);

impl Episode {
    fn faults(&self) -> impl Iterator<Item = &Fault> {
        use Fault::{IdleMs, Recover, RepairLinks, WaitMs};
        (self.0.iter())
            .filter(|fault| !matches!(fault, WaitMs(_) | IdleMs(_) | Recover(_) | RepairLinks))
    }

    /// The servers that faults have hit, once for each fault. For links, these are the first ones.
    pub(crate) fn victims(&self) -> Vec<ServerId> {
        use Fault::*;
        let victims = self.0.iter().flat_map(|fault| match *fault {
            Stop(id)
            | Kill(id)
            | Pause(id)
            | PowerCut(id)
            | EmptyVolume(id)
            | ReplaceMachine(id)
            | RestoreSnapshot(id)
            | RestoreBackup(id)
            | FillDisk(id, _)
            | SkewClock(id, _)
            | SlowDisk(id, _) => vec![id],
            SwapAddresses(first, second) => vec![first, second],
            Links(ref from, ..) => from.clone(),
            Promote(_) | Recover(_) | RepairLinks | WaitMs(_) | IdleMs(_) | AwaitExits
            | TakeSnapshot(_) => Vec::new(),
        });
        victims.collect()
    }

    /// Whether at most one broker and one name server are hit.
    fn hits_one_node(&self) -> bool {
        let victims = BTreeSet::from_iter(self.victims());
        let brokers = victims.iter().filter(|id| id.group().is_some()).count();
        brokers <= 1 && victims.len() - brokers <= 1
    }

    /// Whether it only promotes a member, or shuts one node down.
    pub(crate) fn is_planned(&self) -> bool {
        matches!(Vec::from_iter(self.faults())[..], [Fault::Promote(_)])
            || self.hits_one_node() && self.faults().all(|fault| matches!(fault, Fault::Stop(_)))
    }

    /// The same, or the successor's registration is late.
    pub(crate) fn keeps_routes(&self) -> bool {
        match Vec::from_iter(self.faults())[..] {
            [
                Fault::Links(from, to, LinkFault::Stall),
                Fault::Promote(successor),
            ] => from == &[*successor] && matches!(to[..], [ServerId::NameServer(_)]),
            _ => self.is_planned(),
        }
    }

    /// Whether, at its end, the servers that run are healthy and reach each other.
    pub(crate) fn leaves_only_kills(&self) -> bool {
        use Fault::{FillDisk, Links, Pause, RepairLinks, SlowDisk, Stop};
        let mut since_repair = self.0.iter().rev().take_while(|f| **f != RepairLinks);
        !since_repair.any(|f| matches!(f, Links(..)))
            && !(self.faults())
                .any(|f| matches!(f, Pause(_) | Stop(_) | FillDisk(..) | SlowDisk(..)))
    }

    pub(crate) fn is_single_kill(&self) -> bool {
        matches!(Vec::from_iter(self.faults())[..], [Fault::Kill(_)])
    }

    /// Whether the cluster must take sends while the faults last. A master that may go on alone
    /// can have the only copy when a second fault hits it.
    pub(crate) fn is_tolerated(&self, topology: Topology) -> bool {
        let hits = self.victims().into_iter().filter_map(ServerId::group);
        topology.tolerates_one_failure()
            && self.hits_one_node()
            && !self.has_gray_failure()
            && !(topology.mode == Mode::FailoverRequired && self.may_cut_off_all_slaves())
            && !self.may_hide_fault_from_name_server()
            && (topology.mode.requires_two_copies() || hits.count() <= 1)
    }

    /// Whether a link or a disk still works, but too slowly for clients.
    fn has_gray_failure(&self) -> bool {
        use Fault::{Links, SlowDisk};
        (self.faults()).any(|f| matches!(f, SlowDisk(..) | Links(.., LinkFault::LatencyMs(_))))
    }

    /// A name server that is cut off from the brokers alone keeps its routes, and stays the leader
    /// of the controller: see `docs/limitations.md`.
    fn may_hide_fault_from_name_server(&self) -> bool {
        let is_broker = |id: &ServerId| id.group().is_some();
        self.faults().count() > 1
            && self.faults().any(|fault| {
                matches!(fault, Fault::Links(from, to, _) if !from.iter().all(is_broker) && to.iter().all(is_broker))
            })
    }

    /// Such a master stays, because it reaches the controller.
    fn may_cut_off_all_slaves(&self) -> bool {
        self.faults().any(|fault| {
            matches!(fault, Fault::Links(_, to, _) if to.len() > 1 && to.iter().all(|id| id.group().is_some()))
        })
    }

    /// Whether the controller may replace a master that has not resigned.
    pub(crate) fn may_fail_over(&self) -> bool {
        use Fault::*;
        self.faults().any(|fault| match fault {
            Kill(id) | Pause(id) | PowerCut(id) | EmptyVolume(id) | ReplaceMachine(id)
            | RestoreSnapshot(id) => id.group().is_some(),
            SwapAddresses(..) => true,
            Links(from, to, _) => from.iter().chain(to).any(|id| id.group().is_none()),
            _ => false,
        })
    }

    /// Whether a broker loses data after another fault, which may have left it with the only copy.
    pub(crate) fn may_destroy_only_copy(&self) -> bool {
        use Fault::{EmptyVolume, PowerCut, ReplaceMachine};
        let is_power_cut = |fault: &&Fault| matches!(fault, PowerCut(_));
        let mut later = self.faults().skip_while(is_power_cut).skip(1);
        later.any(|f| matches!(f, EmptyVolume(id) | ReplaceMachine(id) | PowerCut(id) if id.group().is_some()))
    }

    pub(crate) fn swaps_addresses(&self) -> bool {
        self.faults().any(|f| matches!(f, Fault::SwapAddresses(..)))
    }

    pub(crate) fn skews_clock(&self) -> bool {
        self.faults().any(|f| matches!(f, Fault::SkewClock(..)))
    }

    pub(crate) fn destroys_running_fixed_master(&self) -> bool {
        use Fault::{EmptyVolume, PowerCut, ReplaceMachine, Stop};
        let mut faults = self.faults().take_while(|fault| !matches!(fault, Stop(_)));
        faults.any(|fault| {
            matches!(fault, EmptyVolume(id) | PowerCut(id) | ReplaceMachine(id) if matches!(id, ServerId::Broker(_, 0)))
        })
    }

    pub(crate) fn cuts_only_name_servers_off(&self) -> bool {
        matches!(
            Vec::from_iter(self.faults())[..],
            [Fault::Links(from, to, _)] if from.len() == 1 && to.iter().all(|id| id.group().is_none())
        ) && !self.has_gray_failure()
    }

    pub(crate) fn cuts_power(&self) -> bool {
        self.faults().any(|f| matches!(f, Fault::PowerCut(_)))
    }

    /// Whether every member of a group loses power.
    pub(crate) fn is_blackout(&self, topology: Topology) -> bool {
        let is_cut = |id: &ServerId| self.0.contains(&Fault::PowerCut(*id));
        (0..topology.groups).any(|group| topology.members(group).iter().all(is_cut))
    }
}

pub(crate) struct EpisodeGenerator<'a> {
    pub(crate) rng: &'a mut Rng,
    pub(crate) topology: Topology,
    /// The master of the group that most faults hit.
    pub(crate) master: ServerId,
}

impl EpisodeGenerator<'_> {
    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        *self.rng.choice(all).unwrap()
    }

    fn members(&self) -> Vec<ServerId> {
        self.topology.members(self.master.group().unwrap())
    }

    /// The master, if there is no slave.
    fn slave(&mut self) -> ServerId {
        let mut slaves = self.members();
        slaves.retain(|id| *id != self.master);
        self.rng.choice(slaves).unwrap_or(self.master)
    }

    fn broker(&mut self) -> ServerId {
        let slave = self.slave();
        self.pick(&[self.master, slave])
    }

    fn name_server(&mut self) -> ServerId {
        self.pick(&self.topology.name_servers())
    }

    fn server(&mut self) -> ServerId {
        let (broker, name_server) = (self.broker(), self.name_server());
        self.pick(&[broker, broker, name_server])
    }

    fn wait(&mut self) -> Fault {
        let limit = self.pick(&[50, 500, 2_500, 5_000]);
        Fault::WaitMs(self.rng.u64(..limit))
    }

    fn links(&mut self, from: Vec<ServerId>) -> Fault {
        use LinkFault::{LatencyMs, Reject, Stall, StallOneWay};
        let mut to = match self.rng.u8(..5) {
            0 => self.members(),
            1 => self.topology.name_servers(),
            2 => vec![self.server()],
            _ => self.topology.servers(),
        };
        to.retain(|id| !from.contains(id));
        let slow = LatencyMs(self.rng.u64(50..1_500));
        Fault::Links(
            from,
            to,
            self.pick(&[Stall, Stall, StallOneWay, Reject, slow]),
        )
    }

    fn planned_change(&mut self) -> Fault {
        if self.topology.mode.elects_master() && self.rng.bool() {
            Fault::Promote(self.slave())
        } else {
            Fault::Stop(self.master)
        }
    }

    /// A fault that destroys no data.
    fn transient(&mut self) -> Fault {
        let (server, broker) = (self.server(), self.broker());
        match self.rng.u8(..14) {
            0 | 1 => Fault::Kill(server),
            2 | 3 => Fault::Pause(server),
            4 => Fault::Stop(server),
            5..=8 => self.links(vec![server]),
            9 => Fault::FillDisk(broker, self.pick(&[95, 100])),
            10 => Fault::SlowDisk(broker, self.rng.u64(50..2_500)),
            _ => self.planned_change(),
        }
    }

    /// A fault that destroys one copy, whose messages another one has if the cluster is settled.
    fn destructive(&mut self) -> Fault {
        let server = match self.topology.mode {
            Mode::Unreplicated => self.name_server(),
            _ => self.server(),
        };
        self.destroy(server)
    }

    fn destroy(&mut self, server: ServerId) -> Fault {
        let may_move = server.group().is_some() && self.topology.mode != Mode::DLedger;
        match self.rng.u8(..3) {
            0 => Fault::PowerCut(server),
            1 if may_move => Fault::ReplaceMachine(server),
            _ => Fault::EmptyVolume(server),
        }
    }

    fn storm(&mut self) -> Vec<Fault> {
        let mut faults = Vec::from_iter((0..self.rng.u8(2..5)).map(|_| self.transient()));
        if self.topology.mode.requires_two_copies() && self.rng.bool() {
            faults[0] = self.destructive();
            self.rng.shuffle(&mut faults);
        }
        let mut all = Vec::new();
        for fault in faults {
            all.extend([fault, self.wait()]);
            match self.rng.u8(..6) {
                0 => all.push(Fault::RepairLinks),
                1 | 2 => all.extend([Fault::Recover(self.server()), self.wait()]),
                _ => {}
            }
        }
        all
    }

    /// Starts these servers in any order.
    fn recover(&mut self, mut servers: Vec<ServerId>) -> Vec<Fault> {
        self.rng.shuffle(&mut servers);
        let steps = servers.into_iter().map(Fault::Recover);
        steps.flat_map(|step| [step, self.wait()]).collect()
    }

    /// The name servers get volumes from before a slave fell behind. That slave must know that it
    /// has: see `docs/limitations.md`.
    fn rollback_of_controller(&mut self) -> Vec<Fault> {
        let (name_servers, slave) = (self.topology.name_servers(), self.slave());
        let for_each = |fault: fn(ServerId) -> Fault, ids: &[ServerId]| {
            Vec::from_iter(ids.iter().copied().map(fault))
        };
        let falls_behind = if self.rng.bool() {
            Fault::Stop(slave)
        } else {
            Fault::Links(vec![slave], vec![self.master], LinkFault::Stall)
        };
        [
            for_each(Fault::TakeSnapshot, &name_servers),
            vec![falls_behind, Fault::AwaitExits, Fault::WaitMs(4_000)],
            for_each(Fault::Kill, &self.members()),
            for_each(Fault::RestoreSnapshot, &name_servers),
            for_each(Fault::Recover, &name_servers),
            vec![
                Fault::RepairLinks,
                Fault::Recover(self.broker()),
                Fault::WaitMs(4_000),
            ],
        ]
        .concat()
    }

    /// The member with the only complete log returns last. The others have lost data or
    /// have fallen behind.
    fn election_among_incomplete_logs(&mut self) -> Vec<Fault> {
        let (mut slaves, mut faults) = (self.members(), Vec::new());
        slaves.retain(|id| *id != self.master);
        self.rng.shuffle(&mut slaves);
        if self.rng.usize(..3) < slaves.len() {
            let lagging = Vec::from_iter(slaves.pop());
            faults.push(Fault::Links(
                lagging.clone(),
                vec![self.master],
                LinkFault::Stall,
            ));
            faults.push(Fault::WaitMs(self.rng.u64(200..4_000)));
            // What the link has held back must not arrive.
            faults.extend(lagging.into_iter().map(Fault::Kill));
        }
        let mut in_sync = [slaves, vec![self.master]].concat();
        if faults.is_empty() && in_sync.len() == 2 {
            self.rng.shuffle(&mut in_sync);
        }
        let complete = in_sync.pop().unwrap();
        for id in in_sync {
            let choices = [self.destroy(id), Fault::PowerCut(id)];
            faults.extend(self.rng.choice(choices));
        }
        faults.extend([Fault::Kill(complete), Fault::RepairLinks]);
        let others = self.members().into_iter().filter(|id| *id != complete);
        faults.extend(others.map(Fault::Recover).chain([Fault::WaitMs(3_500)]));
        faults
    }

    /// The master loses its data while its slaves are slow or cut off.
    fn loss_of_master_that_is_ahead(&mut self) -> Vec<Fault> {
        let mut slaves = self.members();
        slaves.retain(|id| *id != self.master);
        let fault = self.pick(&[LinkFault::Reject, LinkFault::LatencyMs(300)]);
        let mut faults = vec![
            Fault::Links(slaves.clone(), vec![self.master], fault),
            Fault::WaitMs(self.rng.u64(700..1_500)),
        ];
        faults.extend(slaves.iter().copied().map(Fault::Kill));
        faults.push(self.destroy(self.master));
        if !self.topology.mode.elects_master() {
            // An empty master must find its slave registered: see `docs/limitations.md`.
            faults.extend([Fault::Recover(slaves[0]), Fault::WaitMs(500)]);
        }
        faults
    }

    /// All members lose power, perhaps while their disks are behind.
    fn blackout(&mut self) -> Vec<Fault> {
        let (members, mut faults) = (self.members(), Vec::new());
        if self.rng.u8(..4) > 0 {
            faults.extend(
                members
                    .iter()
                    .map(|id| Fault::SlowDisk(*id, self.rng.u64(100..600))),
            );
            faults.push(Fault::WaitMs(self.rng.u64(200..800)));
        }
        faults.extend(members.iter().copied().map(Fault::PowerCut));
        [faults, self.recover(members)].concat()
    }

    /// An episode that changes an elected master.
    pub(crate) fn change_of_master(&mut self) -> Episode {
        let node = [self.master, self.name_server()];
        Episode(match self.rng.u8(..4) {
            0 => vec![Fault::Kill(self.master), Fault::WaitMs(1_000)],
            1 => node.map(Fault::Stop).to_vec(),
            _ => vec![self.planned_change()],
        })
    }

    pub(crate) fn any(&mut self) -> Episode {
        let (topology, node) = (self.topology, [self.broker(), self.name_server()]);
        let mut faults = match self.rng.u8(..33) {
            0 => vec![self.transient()],
            1 | 2 => vec![self.destructive()],
            3 => node.map(self.pick(&[Fault::Kill, Fault::Pause])).to_vec(),
            4 => vec![self.links(node.to_vec())],
            5 => vec![self.links(vec![self.master])],
            6..=8 => vec![self.transient(), self.wait(), self.planned_change()],
            9 if topology.mode.elects_master() => {
                let (successor, name_server) = (self.slave(), self.name_server());
                let to = vec![self.pick(&[self.master, name_server])];
                let late = Fault::Links(vec![successor], to, LinkFault::Stall);
                vec![late, Fault::WaitMs(200), Fault::Promote(successor)]
            }
            10 | 11 if topology.groups == 2 && topology.mode != Mode::DLedger => {
                let other = self.pick(&topology.members(1 - self.master.group().unwrap()));
                let mut faults = Vec::from_iter(self.members().into_iter().map(Fault::Kill));
                faults.push(Fault::SwapAddresses(self.master, other));
                [faults, self.recover([self.members(), vec![other]].concat())].concat()
            }
            12 | 13 | 25 if topology.survives_blackout() => self.blackout(),
            14 | 15 if topology.mode.has_controller() => self.rollback_of_controller(),
            16 if topology.mode.has_controller() => {
                let id = self.server();
                vec![
                    Fault::TakeSnapshot(id),
                    self.wait(),
                    Fault::RestoreSnapshot(id),
                ]
            }
            17 | 18 => {
                // Without requests, nobody notices a member that cannot write.
                let full = Fault::FillDisk(self.broker(), self.pick(&[95, 100, 100]));
                let restart = self.pick(&[Fault::Kill, Fault::Stop])(self.master);
                let pause = Fault::IdleMs(self.rng.u64(..2_000));
                vec![
                    Fault::IdleMs(4_000),
                    full,
                    pause,
                    restart,
                    Fault::AwaitExits,
                ]
            }
            19 | 20 if topology.mode.elects_master() => self.election_among_incomplete_logs(),
            21 => vec![Fault::Pause(self.broker()), Fault::WaitMs(3_500)],
            22 | 23 => {
                let mut others = topology.servers();
                others.retain(|id| *id != self.master);
                let fault = self.pick(&[LinkFault::Stall, LinkFault::Reject]);
                vec![
                    Fault::Links(vec![self.master], others, fault),
                    Fault::WaitMs(3_000),
                ]
            }
            24 => {
                let skew = Fault::SkewClock(self.broker(), self.rng.i64(-4_500..4_500));
                [vec![skew, self.wait()], self.change_of_master().0].concat()
            }
            26 => {
                let members = self.members();
                let stops = members.iter().copied().map(Fault::Stop);
                let restores = members.iter().copied().map(Fault::RestoreBackup);
                let faults = Vec::from_iter(stops.chain([Fault::AwaitExits]).chain(restores));
                [faults, self.recover(members)].concat()
            }
            9 | 14 | 15 if matches!(topology.mode, Mode::FixedAsync | Mode::FixedSync) => vec![
                // A master that has stopped in order leaves nothing that only its volume has.
                Fault::Links(vec![self.slave()], vec![self.master], LinkFault::Reject),
                Fault::WaitMs(500),
                Fault::Stop(self.master),
                Fault::IdleMs(4_000),
                Fault::RepairLinks,
                Fault::AwaitExits,
                Fault::EmptyVolume(self.master),
            ],
            27 | 28 if topology.mode.requires_two_copies() || topology.mode == Mode::FixedSync => {
                self.loss_of_master_that_is_ahead()
            }
            29 => {
                let fault = self.pick(&[LinkFault::Stall, LinkFault::Reject]);
                vec![
                    Fault::Links(vec![self.master], topology.name_servers(), fault),
                    Fault::WaitMs(6_500),
                ]
            }
            30 if topology.replicas > 1 => vec![Fault::Links(
                vec![self.slave()],
                vec![self.master],
                LinkFault::Reject,
            )],
            _ => self.storm(),
        };
        faults.push(self.wait());
        Episode(faults)
    }
}
