//! The faults that a simulation episode injects, and the guarantees that hold during those faults.

use std::collections::BTreeSet;

use harness::Corruption;

use crate::cluster::LinkFault;
use crate::topology::{Mode, ServerId, Topology};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// `rocketctl promote` for this broker.
    Promote(ServerId),
    /// Sends `SIGTERM` to the server.
    Stop(ServerId),
    Kill(ServerId),
    Pause(ServerId),
    PowerCut(ServerId),
    EmptyVolume(ServerId),
    /// Kills the server, and replaces its machine by one with an empty volume and another address.
    ReplaceMachine(ServerId),
    TakeSnapshot(ServerId),
    /// Kills the server, and restores its volume from the snapshot that `TakeSnapshot` has taken.
    RestoreSnapshot(ServerId),
    BackUp(ServerId),
    /// Kills the broker, and restores its backup onto an empty volume.
    RestoreBackup(ServerId),
    /// Changes bytes of the broker's log on its disk.
    CorruptLog(ServerId, Corruption),
    /// Zeroes entries in the middle of a consume queue of a stopped broker. The number selects the
    /// queue and the entries.
    CorruptQueue(ServerId, u64),
    /// Lets retention delete the broker's log files that begin before this position.
    ExpireLog(ServerId, u64),
    /// Moves the log of a stopped broker to another disk, without changing its configuration.
    MoveLogAway(ServerId),
    /// Kills the broker, and gives it back the log that `MoveLogAway` has moved.
    MoveLogBack(ServerId),
    /// Kills both servers, and gives each the other's address.
    SwapAddresses(ServerId, ServerId),
    /// Fills the server's disk to this percentage.
    FillDisk(ServerId, u64),
    /// Makes each sync of the server's disk take this many ms.
    SlowDisk(ServerId, u64),
    /// Sets the wall clock of a broker ahead by this many ms.
    SkewClock(ServerId, i64),
    /// Applies the fault to all links from the first list of servers to the second.
    Links(Vec<ServerId>, Vec<ServerId>, LinkFault),
    /// Waits until the first server serves as master. Then sends messages to that master until its
    /// log ends at exactly the same position as the log of the second server. The second server is
    /// a slave.
    FillLogLike(ServerId, ServerId),
    /// Starts or resumes the server.
    Recover(ServerId),
    RepairLinks,
    WaitMs(u64),
    /// Waits for this many ms without client requests.
    IdleMs(u64),
    /// Waits until the role of a broker changes, or until a short timeout expires. Clients keep
    /// sending requests during the wait.
    AwaitRoleChange,
    /// Waits until this master has a slave in its in-sync set, and fails if no slave joins. Clients
    /// keep sending requests during the wait.
    AwaitInSync(ServerId),
    /// Waits without client requests until the stopping servers have exited.
    AwaitExits,
}

/// Faults that are applied in this order to a cluster that has settled.
#[derive(Debug)]
pub(crate) struct Episode(pub(crate) Vec<Fault>);

impl Episode {
    fn faults(&self) -> impl Iterator<Item = &Fault> {
        use Fault::*;
        // A corrupted log counts only in `victims`, because it excuses no loss and no election.
        self.0.iter().filter(|fault| {
            !matches!(
                fault,
                WaitMs(_)
                    | IdleMs(_)
                    | AwaitRoleChange
                    | AwaitInSync(_)
                    | Recover(_)
                    | RepairLinks
                    | CorruptLog(..)
                    | ExpireLog(..)
            )
        })
    }

    /// Returns the servers that the episode's faults hit. A server is listed once for each fault
    /// that hits it. A link fault hits the servers at the source of the links.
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
            | CorruptLog(id, _)
            | CorruptQueue(id, _)
            | MoveLogAway(id)
            | MoveLogBack(id)
            | FillDisk(id, _)
            | SkewClock(id, _)
            | SlowDisk(id, _) => vec![id],
            SwapAddresses(first, second) => vec![first, second],
            Links(ref from, ..) => from.clone(),
            Promote(_) | Recover(_) | RepairLinks | WaitMs(_) | IdleMs(_) | AwaitExits
            | TakeSnapshot(_) | BackUp(_) | AwaitRoleChange | AwaitInSync(_) | FillLogLike(..)
            | ExpireLog(..) => Vec::new(),
        });
        victims.collect()
    }

    /// Returns the servers whose volumes are emptied, or replaced by an older copy.
    pub(crate) fn replaced_volumes(&self) -> BTreeSet<ServerId> {
        use Fault::{EmptyVolume, ReplaceMachine, RestoreBackup, RestoreSnapshot};
        let servers = self.faults().filter_map(|fault| match *fault {
            EmptyVolume(id) | ReplaceMachine(id) | RestoreSnapshot(id) | RestoreBackup(id) => {
                Some(id)
            }
            _ => None,
        });
        servers.collect()
    }

    /// Whether at most one broker and one name server are hit.
    fn hits_one_node(&self) -> bool {
        let victims = BTreeSet::from_iter(self.victims());
        let brokers = victims.iter().filter(|id| id.group().is_some()).count();
        brokers <= 1 && victims.len() - brokers <= 1
    }

    pub(crate) fn only_promotes(&self) -> Option<ServerId> {
        match Vec::from_iter(self.faults())[..] {
            [Fault::Promote(id)] => Some(*id),
            _ => None,
        }
    }

    pub(crate) fn only_ends_name_servers(&self) -> bool {
        use Fault::{Kill, Pause, Stop};
        self.faults()
            .all(|f| matches!(f, Kill(id) | Pause(id) | Stop(id) if id.group().is_none()))
    }

    pub(crate) fn only_ends_fixed_master(&self) -> bool {
        use Fault::{Kill, Stop};
        matches!(Vec::from_iter(self.faults())[..], [Kill(id) | Stop(id)] if matches!(id, ServerId::Broker(_, 0)))
    }

    /// Whether `master` should stay master, because no fault in the episode justifies replacing it.
    pub(crate) fn spares(&self, master: ServerId, topology: Topology) -> bool {
        let is_between_brokers = |fault: &Fault| matches!(fault, Fault::Links(from, to, _) if from.iter().chain(to).all(|id| id.group().is_some()));
        let victims = Vec::from_iter(BTreeSet::from_iter(self.victims()));
        self.only_ends_name_servers()
            || topology.mode.has_controller() && self.faults().all(is_between_brokers)
            || matches!(victims[..], [id @ ServerId::Broker(..)] if id != master)
                && !self.faults().any(|f| matches!(f, Fault::Promote(_)))
    }

    /// Whether the episode only promotes a member or shuts one node down.
    pub(crate) fn is_planned(&self) -> bool {
        self.only_promotes().is_some()
            || self.hits_one_node() && self.faults().all(|fault| matches!(fault, Fault::Stop(_)))
    }

    /// Whether the routes must list a master at all times during the episode. This is required for
    /// a planned episode. It is also required for a promotion whose only accompanying fault delays
    /// the new master's registration with a name server.
    pub(crate) fn keeps_routes(&self) -> bool {
        match Vec::from_iter(self.faults())[..] {
            [
                Fault::Links(from, to, LinkFault::Stall),
                Fault::Promote(successor),
            ] => from == &[*successor] && matches!(to[..], [ServerId::NameServer(_)]),
            _ => self.is_planned(),
        }
    }

    /// Whether all running servers are healthy and reach each other at the end of the episode.
    pub(crate) fn leaves_only_kills(&self) -> bool {
        use Fault::{FillDisk, Links, Pause, RepairLinks, SlowDisk, Stop};
        let mut since_repair = self.0.iter().rev().take_while(|f| **f != RepairLinks);
        !since_repair.any(|f| matches!(f, Links(..)))
            && !self
                .faults()
                .any(|f| matches!(f, Pause(_) | Stop(_) | FillDisk(..) | SlowDisk(..)))
    }

    /// Whether clients send requests during all faults of the episode.
    pub(crate) fn is_under_load(&self) -> bool {
        !self
            .0
            .iter()
            .any(|f| matches!(f, Fault::IdleMs(_) | Fault::AwaitExits))
    }

    pub(crate) fn is_single_kill(&self) -> bool {
        matches!(Vec::from_iter(self.faults())[..], [Fault::Kill(_)])
    }

    /// Whether the cluster must accept messages while the episode's faults last. In modes in which
    /// a master may continue without its slaves, a group tolerates only one fault. A second fault
    /// could hit the master while the master holds the only copy of some messages.
    pub(crate) fn is_tolerated(&self, topology: Topology) -> bool {
        let hits = self.victims().into_iter().filter_map(ServerId::group);
        topology.tolerates_one_failure()
            && self.hits_one_node()
            && !self.has_gray_failure()
            && !(topology.mode == Mode::FailoverRequired && self.may_cut_off_all_slaves())
            && (topology.mode.requires_two_copies() || hits.count() <= 1)
    }

    /// Whether the episode has a gray failure: a link or a disk still works, but is too slow for
    /// clients.
    pub(crate) fn has_gray_failure(&self) -> bool {
        use Fault::{Links, SlowDisk};
        self.faults().any(|f| {
            matches!(
                f,
                SlowDisk(..) | Links(.., LinkFault::LatencyMs(_) | LinkFault::Bandwidth(_))
            )
        })
    }

    /// Whether a name server may fail to notice a fault. A name server that is cut off from the
    /// brokers, but not from the clients, keeps its routes: see `docs/client-failover.md`.
    pub(crate) fn may_hide_fault_from_name_server(&self) -> bool {
        let is_broker = |id: &ServerId| id.group().is_some();
        self.faults().count() > 1
            && self.faults().any(|fault| {
                matches!(fault, Fault::Links(from, to, _) if !from.iter().all(is_broker) && to.iter().all(is_broker))
            })
    }

    /// Whether the episode may cut off a master from all its slaves. That master is not replaced,
    /// because it still reaches the controller.
    fn may_cut_off_all_slaves(&self) -> bool {
        self.faults().any(|fault| {
            matches!(fault, Fault::Links(_, to, _) if to.len() > 1 && to.iter().all(|id| id.group().is_some()))
        })
    }

    /// Whether the controller may replace a master that has not resigned. `masters` lists the
    /// masters at the start of the episode.
    pub(crate) fn may_fail_over(&self, masters: &[ServerId]) -> bool {
        use Fault::*;
        let hits_no_master = |fault: &&Fault| matches!(fault, Kill(id) | Pause(id) | PowerCut(id) | EmptyVolume(id) | ReplaceMachine(id) if !masters.contains(id));
        self.faults()
            .skip_while(hits_no_master)
            .any(|fault| match fault {
                Kill(id) | Pause(id) | PowerCut(id) | EmptyVolume(id) | ReplaceMachine(id)
                | RestoreSnapshot(id) => id.group().is_some(),
                SwapAddresses(..) => true,
                Links(from, to, _) => from.iter().chain(to).any(|id| id.group().is_none()),
                _ => false,
            })
    }

    /// Whether a broker loses its data after an earlier fault. The earlier fault may have left that
    /// broker with the only copy of some messages.
    pub(crate) fn may_destroy_only_copy(&self) -> bool {
        use Fault::{EmptyVolume, PowerCut, ReplaceMachine};
        let is_power_cut = |fault: &&Fault| matches!(fault, PowerCut(_));
        let mut later = self.faults().skip_while(is_power_cut).skip(1);
        later.any(|f| matches!(f, EmptyVolume(id) | ReplaceMachine(id) | PowerCut(id) if id.group().is_some()))
    }

    pub(crate) fn restores_backup(&self) -> bool {
        self.faults().any(|f| matches!(f, Fault::RestoreBackup(_)))
    }

    pub(crate) fn restores_older_backup(&self) -> bool {
        matches!(self.faults().next(), Some(Fault::BackUp(_)))
    }

    pub(crate) fn swaps_addresses(&self) -> bool {
        self.faults().any(|f| matches!(f, Fault::SwapAddresses(..)))
    }

    pub(crate) fn skews_clock(&self) -> bool {
        self.faults().any(|f| matches!(f, Fault::SkewClock(..)))
    }

    pub(crate) fn clock_lead_ms(&self) -> i64 {
        self.faults().fold(0, |lead_ms, fault| match fault {
            Fault::SkewClock(_, ms) => lead_ms.max(*ms),
            _ => lead_ms,
        })
    }

    pub(crate) fn destroys_running_fixed_master(&self) -> bool {
        use Fault::{EmptyVolume, PowerCut, ReplaceMachine, Stop};
        let mut faults = self.faults().take_while(|fault| !matches!(fault, Stop(_)));
        faults.any(|fault| {
            matches!(fault, EmptyVolume(id) | PowerCut(id) | ReplaceMachine(id) if matches!(id, ServerId::Broker(_, 0)))
        })
    }

    /// For broker groups with fixed roles: returns the group whose master is cut off from both a
    /// slave and a name server, if there is one.
    pub(crate) fn isolated_fixed_group(&self) -> Option<u8> {
        use LinkFault::{Reject, Stall, StallOneWay};
        self.faults().find_map(|fault| {
            let Fault::Links(from, to, Stall | StallOneWay | Reject) = fault else {
                return None;
            };
            let is_cut = |group| to.iter().any(|id| id.group() == group);
            let master = from
                .iter()
                .find(|id| matches!(id, ServerId::Broker(_, 0)))?;
            master
                .group()
                .filter(|_| is_cut(None) && is_cut(master.group()))
        })
    }

    pub(crate) fn cuts_only_name_servers_off(&self) -> bool {
        matches!(
            Vec::from_iter(self.faults())[..],
            [Fault::Links(from, to, _)] if from.len() == 1 && to.iter().all(|id| id.group().is_none())
        ) && !self.has_gray_failure()
    }

    pub(crate) fn may_lose_tail(&self) -> bool {
        use Fault::{EmptyVolume, PowerCut, ReplaceMachine, RestoreBackup, RestoreSnapshot};
        self.faults().any(|fault| {
            matches!(
                fault,
                PowerCut(_)
                    | EmptyVolume(_)
                    | ReplaceMachine(_)
                    | RestoreSnapshot(_)
                    | RestoreBackup(_)
            )
        })
    }

    pub(crate) fn cuts_power(&self) -> bool {
        self.faults()
            .any(|f| matches!(f, Fault::PowerCut(ServerId::Broker(..))))
    }

    /// Whether every member of a group loses power.
    pub(crate) fn is_blackout(&self, topology: Topology) -> bool {
        let is_cut = |id: &ServerId| self.0.contains(&Fault::PowerCut(*id));
        (0..topology.groups).any(|group| topology.members(group).iter().all(is_cut))
    }
}
