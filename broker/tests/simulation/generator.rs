//! Randomly generates the faults for each episode of a simulation.

use fastrand::Rng;

use crate::cluster::LinkFault;
use crate::faults::{Episode, Fault};
use crate::topology::{Mode, ServerId, Topology};

/// A long wait. It is longer than each of these: the lifetime of a lock, the lifetime of a route,
/// and the registration interval.
const LONG_MS: u64 = 68_000;

pub(crate) struct EpisodeGenerator<'a> {
    pub(crate) rng: &'a mut Rng,
    pub(crate) topology: Topology,
    /// The master of the target group. The target group is the broker group at which most faults
    /// are aimed.
    pub(crate) master: ServerId,
}

impl EpisodeGenerator<'_> {
    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        *self.rng.choice(all).unwrap()
    }

    fn members(&self) -> Vec<ServerId> {
        self.topology.members(self.master.group().unwrap())
    }

    /// Picks a slave, or the master if the group has no slave.
    fn slave(&mut self) -> ServerId {
        self.slaves().pop().unwrap_or(self.master)
    }

    fn broker(&mut self) -> ServerId {
        let slave = self.slave();
        self.pick(&[self.master, slave])
    }

    fn name_server(&mut self) -> ServerId {
        self.pick(&self.topology.name_servers())
    }

    fn server(&mut self) -> ServerId {
        let broker = self.broker();
        let name_server = self.name_server();
        self.pick(&[broker, broker, name_server])
    }

    fn wait(&mut self) -> Fault {
        if self.rng.u8(..6) == 0 {
            return Fault::AwaitRoleChange;
        }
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
        let narrow = self.bandwidth();
        Fault::Links(
            from,
            to,
            self.pick(&[Stall, Stall, StallOneWay, Reject, slow, narrow]),
        )
    }

    fn bandwidth(&mut self) -> LinkFault {
        LinkFault::Bandwidth(self.pick(&[10, 30, 100]))
    }

    fn slaves(&mut self) -> Vec<ServerId> {
        let mut slaves = self.members();
        slaves.retain(|id| *id != self.master);
        self.rng.shuffle(&mut slaves);
        slaves
    }

    /// Cuts the master, and possibly some other servers, off from the rest.
    fn partition(&mut self) -> Fault {
        let mut side = vec![self.master];
        if self.rng.u8(..3) > 0 {
            side.extend(self.slaves().into_iter().skip(1));
            side.extend(self.rng.bool().then(|| self.name_server()));
        }
        let fault = self.pick(&[LinkFault::Stall, LinkFault::Stall, LinkFault::Reject]);
        self.isolate(side, fault)
    }

    fn isolate(&self, side: Vec<ServerId>, fault: LinkFault) -> Fault {
        let mut others = self.topology.servers();
        others.retain(|id| !side.contains(id));
        Fault::Links(side, others, fault)
    }

    fn kill_master_and_repair_links(&self) -> [Fault; 3] {
        [
            Fault::Kill(self.master),
            Fault::RepairLinks,
            Fault::WaitMs(2_500),
        ]
    }

    /// Slows down replication, and then kills the master. The master dies while a slave has
    /// received only part of a record, or while a slave is catching up.
    fn interrupted_copy(&mut self) -> Vec<Fault> {
        let slaves = self.slaves();
        let mut faults = Vec::new();
        let narrow = Fault::Links(vec![self.master], slaves.clone(), self.bandwidth());
        let cut_off = |id| Fault::Links(vec![id], vec![self.master], LinkFault::Reject);
        if self.rng.u8(..3) == 0 {
            faults.extend([narrow, Fault::WaitMs(self.rng.u64(300..2_500))]);
        } else {
            let last = slaves[slaves.len() - 1];
            faults.extend([cut_off(last), Fault::WaitMs(self.rng.u64(500..3_000))]);
            if self.rng.u8(..3) < slaves.len() as u8 {
                faults.push(Fault::EmptyVolume(slaves[0]));
            }
            faults.extend([Fault::RepairLinks, narrow, Fault::Recover(slaves[0])]);
            faults.push(Fault::WaitMs(self.rng.u64(100..1_500)));
        }
        faults.extend(self.kill_master_and_repair_links());
        faults
    }

    /// The slaves lose their volumes. They stay in the in-sync set, because the master cannot reach
    /// the controller to remove them. The master then dies before the slaves have copied its log.
    pub(crate) fn interrupted_refill(&mut self) -> Vec<Fault> {
        let slaves = self.slaves();
        let name_servers = self.topology.name_servers();
        let mut faults = vec![
            Fault::Links(vec![self.master], name_servers, LinkFault::Reject),
            Fault::Links(vec![self.master], slaves.clone(), self.bandwidth()),
        ];
        for id in slaves {
            faults.extend([Fault::EmptyVolume(id), Fault::Recover(id)]);
        }
        faults.push(Fault::WaitMs(self.rng.u64(100..1_500)));
        faults.extend(self.kill_master_and_repair_links());
        faults
    }

    /// The slaves rejoin the in-sync set over slow links. Right after that, all members are killed.
    pub(crate) fn interrupted_join(&mut self) -> Vec<Fault> {
        let slaves = self.slaves();
        let latency_ms = self.rng.u64(100..240);
        let mut faults = vec![
            Fault::Links(slaves.clone(), vec![self.master], LinkFault::Reject),
            Fault::WaitMs(3_000),
            Fault::RepairLinks,
            Fault::Links(
                slaves.clone(),
                vec![self.master],
                LinkFault::LatencyMs(latency_ms),
            ),
            Fault::AwaitInSync(self.master),
            Fault::WaitMs(self.rng.u64(..latency_ms)),
        ];
        faults.extend(self.members().into_iter().map(Fault::Kill));
        faults.push(Fault::RepairLinks);
        faults.extend(slaves.into_iter().map(Fault::Recover));
        faults.push(Fault::WaitMs(3_500));
        faults
    }

    /// The master is cut off from all servers, but not from its clients.
    pub(crate) fn isolation(&mut self) -> Vec<Fault> {
        let fault = self.pick(&[LinkFault::Stall, LinkFault::Reject]);
        vec![self.isolate(vec![self.master], fault), Fault::WaitMs(4_000)]
    }

    /// The master changes while requests that a slave has forwarded are in flight.
    fn overtaken_requests(&mut self) -> Vec<Fault> {
        let slaves = self.slaves();
        vec![
            Fault::Links(vec![slaves[0]], vec![self.master], LinkFault::StallOneWay),
            Fault::WaitMs(self.rng.u64(100..2_500)),
            Fault::Promote(slaves[slaves.len() - 1]),
            Fault::AwaitRoleChange,
            Fault::WaitMs(self.rng.u64(1_000..2_000)),
            Fault::RepairLinks,
        ]
    }

    /// In a group with fixed roles, the master ends up with a shorter log than its slave. The
    /// master then restarts before the slave does.
    fn master_behind_its_slave(&mut self) -> Vec<Fault> {
        vec![
            Fault::SlowDisk(self.master, 2_500),
            Fault::WaitMs(self.rng.u64(300..1_500)),
            Fault::Kill(self.slave()),
            Fault::PowerCut(self.master),
            Fault::Recover(self.master),
            Fault::WaitMs(self.rng.u64(500..5_000)),
        ]
    }

    /// An asynchronous master loses the end of its log, and then appends new records that are as
    /// long as the lost ones. Meanwhile the slaves, which have just started, are cut off or paused.
    pub(crate) fn replaced_end_of_log(&mut self, cuts_off: bool) -> Vec<Fault> {
        let master = self.master;
        let slaves = self.slaves();
        let mut faults = vec![Fault::SlowDisk(master, 2_500), Fault::WaitMs(1_500)];
        let restarts = slaves
            .iter()
            .flat_map(|id| [Fault::Kill(*id), Fault::Recover(*id)]);

        if cuts_off {
            // The slaves cannot learn the master's address from any name server.
            let fault = self.pick(&[LinkFault::Stall, LinkFault::Stall, LinkFault::Reject]);
            faults.extend([Fault::Kill(master), Fault::IdleMs(100)]);
            faults.push(self.isolate(slaves.clone(), fault));
            faults.extend(restarts);
        } else {
            // Pause the slaves shortly after their start. By then they may have compared their logs
            // with the master's, but not yet connected for replication.
            faults.extend(restarts);
            faults.push(Fault::IdleMs(self.rng.u64(50..90)));
            faults.extend(slaves.iter().copied().map(Fault::Pause));
            faults.push(Fault::IdleMs(50));
        }

        faults.extend([
            Fault::PowerCut(master),
            Fault::Recover(master),
            Fault::FillLogLike(master, slaves[0]),
            Fault::IdleMs(self.rng.u64(..8_000)),
        ]);
        faults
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
        let server = self.server();
        let broker = self.broker();
        match self.rng.u8(..14) {
            0 | 1 => Fault::Kill(server),
            2 | 3 => Fault::Pause(server),
            4 => Fault::Stop(server),
            5..=8 => self.links(vec![server]),
            9 if server.group().is_none() && self.topology.mode.has_controller() => {
                Fault::FillDisk(server, 100)
            }
            9 => Fault::FillDisk(broker, self.pick(&[95, 100])),
            10 => Fault::SlowDisk(broker, self.rng.u64(50..2_500)),
            _ => self.planned_change(),
        }
    }

    /// Picks a fault that destroys the data of one server. If the cluster has settled, another
    /// server has a copy of the destroyed messages.
    fn destructive(&mut self) -> Fault {
        let server = match self.topology.mode {
            Mode::Unreplicated => self.name_server(),
            _ => self.server(),
        };
        self.destroy(server)
    }

    fn destroy(&mut self, server: ServerId) -> Fault {
        let may_move = server.group().is_some() && self.topology.allows_new_addresses();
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

    /// A slave falls behind. The name servers' volumes are then rolled back to a time when the
    /// slave was still in sync. So the slave itself must remember that it fell behind: see
    /// `docs/failover.md`.
    fn rollback_of_controller(&mut self) -> Vec<Fault> {
        let name_servers = self.topology.name_servers();
        let slave = self.slave();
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

    /// Only one member has a complete log, and that member comes back last. The other members have
    /// lost data or have fallen behind.
    pub(crate) fn election_among_incomplete_logs(&mut self) -> Vec<Fault> {
        let mut slaves = self.slaves();
        let mut faults = Vec::new();
        if self.rng.usize(..3) < slaves.len() {
            let lagging = Vec::from_iter(slaves.pop());
            faults.push(Fault::Links(
                lagging.clone(),
                vec![self.master],
                LinkFault::Stall,
            ));
            faults.push(Fault::WaitMs(self.rng.u64(200..4_000)));
            // Kill the lagging members, so that they never receive the data that is held on their
            // links.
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
    pub(crate) fn loss_of_master_that_is_ahead(&mut self) -> Vec<Fault> {
        let slaves = self.slaves();
        let fault = self.pick(&[LinkFault::Reject, LinkFault::LatencyMs(300)]);
        let is_one = self.topology.mode.has_fixed_slaves() && self.rng.bool();
        let behind = slaves[..if is_one { 1 } else { slaves.len() }].to_vec();
        let mut faults = vec![
            Fault::Links(behind, vec![self.master], fault),
            Fault::WaitMs(self.rng.u64(700..1_500)),
        ];
        faults.extend(slaves.iter().copied().map(Fault::Kill));
        faults.push(self.destroy(self.master));
        faults.extend(self.recover(self.members()));
        faults
    }

    /// All members lose power, possibly with unsynced data.
    fn blackout(&mut self) -> Vec<Fault> {
        let members = self.members();
        let mut faults = Vec::new();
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

    /// All members are restored from backups. The backups were taken either after the members
    /// stopped, or before a change of master.
    fn restore(&mut self) -> Vec<Fault> {
        let members = self.members();
        let for_each =
            |fault: fn(ServerId) -> Fault| Vec::from_iter(members.iter().copied().map(fault));
        let backups = if self.rng.bool() {
            vec![
                for_each(Fault::Stop),
                vec![Fault::AwaitExits],
                for_each(Fault::BackUp),
            ]
        } else {
            // A backup contains only synced data.
            let synced = vec![Fault::IdleMs(11_000), Fault::WaitMs(500)];
            vec![
                synced,
                for_each(Fault::BackUp),
                self.change_of_master().0,
                vec![self.wait()],
            ]
        };
        [
            backups.concat(),
            for_each(Fault::RestoreBackup),
            self.recover(members.clone()),
        ]
        .concat()
    }

    /// Returns an episode that restarts all members, so that they read the existing messages from
    /// their files. Meanwhile a queue may be corrupted, and the members may be started once without
    /// their logs.
    pub(crate) fn restart_of_group(&mut self) -> Episode {
        let members = self.members();
        let for_each =
            |fault: fn(ServerId) -> Fault| Vec::from_iter(members.iter().copied().map(fault));
        let stop = [for_each(Fault::Stop), vec![Fault::AwaitExits]].concat();

        let mut faults = stop.clone();
        if self.rng.bool() {
            faults.push(Fault::CorruptQueue(self.broker(), self.rng.u64(..)));
        }
        if self.rng.u8(..4) == 0 {
            faults.extend(for_each(Fault::MoveLogAway));
            faults.extend(for_each(Fault::Recover));
            faults.push(Fault::IdleMs(self.rng.u64(500..3_000)));
            faults.extend(stop);
            faults.extend(for_each(Fault::MoveLogBack));
        }
        faults.extend(self.recover(members));
        Episode(faults)
    }

    /// Like [`Self::any`], but more often returns an episode in which a log is copied or recovered,
    /// or in which the master changes.
    pub(crate) fn any_that_reads_logs(&mut self) -> Episode {
        match self.rng.u8(..8) {
            0 => Episode(self.restore()),
            1 if self.topology.replicas == 1 => Episode(self.restore()),
            1 | 2 if self.topology.replicas > 1 => {
                Episode(vec![Fault::EmptyVolume(self.broker()), self.wait()])
            }
            3 => self.change_of_master(),
            _ => self.any(),
        }
    }

    /// Returns an episode that causes a change of master, for a group that elects its master.
    pub(crate) fn change_of_master(&mut self) -> Episode {
        let node = [self.master, self.name_server()];
        Episode(match self.rng.u8(..4) {
            0 => vec![Fault::Kill(self.master), Fault::WaitMs(1_000)],
            1 => node.map(Fault::Stop).to_vec(),
            _ => vec![self.planned_change()],
        })
    }

    pub(crate) fn any(&mut self) -> Episode {
        let topology = self.topology;
        let node = [self.broker(), self.name_server()];
        let mut faults = match self.rng.u8(..48) {
            29 | 31 | 32 | 39 if topology.escapes() => {
                let fault = self.pick(&[Fault::Pause, Fault::Pause, Fault::Kill]);
                vec![fault(self.master), Fault::IdleMs(LONG_MS / 3)]
            }
            22 | 33 | 34 if topology.mode == Mode::FixedSync => self.loss_of_master_that_is_ahead(),
            0 => vec![self.transient()],
            1 | 2 => vec![self.destructive()],
            3 => node.map(self.pick(&[Fault::Kill, Fault::Pause])).to_vec(),
            4 => vec![self.links(node.to_vec())],
            5 => vec![self.links(vec![self.master])],
            6..=8 => vec![self.transient(), self.wait(), self.planned_change()],
            9 if topology.mode.elects_master() => {
                let successor = self.slave();
                let name_server = self.name_server();
                let to = vec![self.pick(&[self.master, name_server])];
                let late = Fault::Links(vec![successor], to, LinkFault::Stall);
                vec![late, Fault::WaitMs(200), Fault::Promote(successor)]
            }
            10 | 11 if topology.groups == 2 && topology.allows_new_addresses() => {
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
                // The disk fills up while clients are idle. Since no requests arrive, nobody
                // notices that the broker with the full disk cannot write.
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
            22 | 23 | 31 => vec![self.partition(), Fault::WaitMs(self.rng.u64(3_000..9_000))],
            32..=35 if topology.replicas > 1 => self.interrupted_copy(),
            36 if topology.mode.elects_master() => self.overtaken_requests(),
            16 | 19 | 20 | 36 | 41 | 42 if topology.mode.has_fixed_slaves() => {
                self.master_behind_its_slave()
            }
            37 | 38 => {
                let choices = [
                    self.partition(),
                    Fault::Pause(self.master),
                    self.transient(),
                    Fault::IdleMs(0),
                ];
                vec![self.rng.choice(choices).unwrap(), Fault::IdleMs(LONG_MS)]
            }
            39 => {
                let fault = self.pick(&[Fault::Kill, Fault::Pause, Fault::EmptyVolume]);
                let most = topology
                    .name_servers()
                    .into_iter()
                    .skip(self.rng.usize(..2));
                most.map(fault).chain([Fault::WaitMs(4_000)]).collect()
            }
            24 => {
                let small = self.rng.i64(-4_500..4_500);
                let skew = Fault::SkewClock(
                    self.broker(),
                    self.pick(&[small, small, -600_000, -20_000, 20_000]),
                );
                [vec![skew, self.wait()], self.change_of_master().0].concat()
            }
            26 => self.restore(),
            9 | 14 | 15 if topology.mode.has_fixed_slaves() => vec![
                // Stop the master gracefully while a slave is cut off, and then empty the master's
                // volume. No message may be lost: after a graceful stop, the master's volume must
                // not hold the only copy of anything.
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
            41 if topology.mode.has_controller() => self.interrupted_refill(),
            42 if topology.mode.has_controller() => self.interrupted_join(),
            43 if topology.mode.elects_master() => self.isolation(),
            draw @ 43..=45 if topology.mode == Mode::FixedAsync => {
                self.replaced_end_of_log(draw > 43)
            }
            29 => {
                let fault = self.pick(&[LinkFault::Stall, LinkFault::Reject]);
                vec![
                    Fault::Links(vec![self.master], topology.name_servers(), fault),
                    Fault::WaitMs(6_500),
                ]
            }
            30 | 40 if topology.replicas > 1 => {
                let fault = self.pick(&[LinkFault::Stall, LinkFault::Reject]);
                vec![
                    Fault::Links(vec![self.slave()], vec![self.master], fault),
                    Fault::WaitMs(2_500),
                ]
            }
            _ => self.storm(),
        };
        faults.push(self.wait());
        Episode(faults)
    }
}
