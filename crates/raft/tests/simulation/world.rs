//! Simulates members, network, clocks, faults and clients, one event at a time. The guarantees of
//! the Raft group are checked after each event.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;

use broker_raft::entry::{
    HardState, Membership, RaftEntryDescriptor, RaftEntryKind, RaftEntryLog,
    RaftMemberDataLossState, RaftMembershipChange,
};
use broker_raft::gate::RaftProposalGate;
use broker_raft::member::{
    RaftCommitWatermark, RaftMember, RaftPendingActions, RaftRole, RaftRoleState, RaftSettings,
    TICK_MS,
};
use broker_raft::message::{APPEND_BYTES, RaftPeerMessage};

use crate::disk::{self, SEGMENT, SimDisk, SimLog, SimStateFile};

/// Limit of uncommitted bytes in the simulation.
const MAX_UNCOMMITTED: u64 = 64 * 1024;
/// The maximum number of events in one run. It is far above what a run needs.
const MAX_EVENTS: u64 = 200_000;
/// The group must work again within this many milliseconds after the last fault.
const HEALED_WITHIN: u64 = 60_000;

pub(crate) type SimMember = RaftMember<SimLog, SimStateFile>;

/// A random generator (SplitMix64). The seed determines the whole run.
pub(crate) struct SimRng(pub(crate) u64);

impl SimRng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(crate) fn below(&mut self, n: u64) -> u64 {
        self.next() % n.max(1)
    }

    /// Returns true with a probability of `n` in 1000.
    pub(crate) fn permille(&mut self, n: u64) -> bool {
        self.below(1000) < n
    }

    pub(crate) fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        (!from.is_empty()).then(|| from[self.below(from.len() as u64) as usize])
    }
}

/// The settings of a run.
#[derive(Clone, Debug)]
pub(crate) struct SimConfig {
    pub(crate) seed: u64,
    pub(crate) voters: u64,
    /// Whether each member uses SYNC_FLUSH.
    pub(crate) sync: Vec<bool>,
    pub(crate) loss: u64,
    pub(crate) double: u64,
    pub(crate) max_delay: u64,
    /// Average time between two faults in ms; 0 for no faults.
    pub(crate) fault_every: u64,
    pub(crate) send_every: u64,
    pub(crate) membership: bool,
    pub(crate) compaction: bool,
    pub(crate) preferred: Option<u64>,
    pub(crate) length: u64,
}

impl SimConfig {
    pub(crate) fn quiet(voters: u64, sync: bool) -> Self {
        Self {
            seed: seeds::selected_seeds(1..2).start,
            voters,
            sync: vec![sync; 8],
            loss: 0,
            double: 0,
            max_delay: 2,
            fault_every: 0,
            send_every: 20,
            membership: false,
            compaction: false,
            preferred: None,
            length: 3000,
        }
    }

    pub(crate) fn of(seed: u64) -> Self {
        let mut r = SimRng(seed.wrapping_mul(0x2545_f491_4f6c_dd1d));
        let voters = [3, 3, 3, 3, 3, 3, 5, 5, 1][r.below(9) as usize];
        let flush = r.below(3);
        Self {
            seed,
            voters,
            sync: (0..8)
                .map(|_| match flush {
                    0 => true,
                    1 => false,
                    _ => r.permille(500),
                })
                .collect(),
            loss: [0, 5, 30, 100][r.below(4) as usize],
            double: [0, 10, 50][r.below(3) as usize],
            max_delay: [2, 10, 60, 200][r.below(4) as usize],
            fault_every: [150, 400, 1000][r.below(3) as usize],
            send_every: [10, 25, 60][r.below(3) as usize],
            membership: r.permille(400),
            compaction: r.permille(500),
            preferred: r.permille(300).then(|| 1 + r.below(voters)),
            length: 5000,
        }
    }
}

/// Counts the events of a run, to check that the run covered enough cases.
#[derive(Debug, Default)]
pub(crate) struct SimStats {
    pub(crate) events: u64,
    pub(crate) acknowledged: u64,
    pub(crate) doubtful: u64,
    pub(crate) leaders: u64,
    pub(crate) process_crashes: u64,
    pub(crate) machine_crashes: u64,
    pub(crate) power_cuts: u64,
    pub(crate) emptied: u64,
    pub(crate) broken_disks: u64,
    pub(crate) stopped: u64,
    pub(crate) partitions: u64,
    pub(crate) broken_connections: u64,
    pub(crate) reads: u64,
    pub(crate) reads_at_leaders: u64,
    pub(crate) reads_at_deposed_leaders: u64,
    pub(crate) changes: u64,
    pub(crate) hand_overs: u64,
    pub(crate) snapshots: u64,
    pub(crate) cuts: u64,
    pub(crate) recovered: u64,
}

impl SimStats {
    fn fields(&mut self) -> [&mut u64; 20] {
        [
            &mut self.events,
            &mut self.acknowledged,
            &mut self.doubtful,
            &mut self.leaders,
            &mut self.process_crashes,
            &mut self.machine_crashes,
            &mut self.power_cuts,
            &mut self.emptied,
            &mut self.broken_disks,
            &mut self.stopped,
            &mut self.partitions,
            &mut self.broken_connections,
            &mut self.reads,
            &mut self.reads_at_leaders,
            &mut self.reads_at_deposed_leaders,
            &mut self.changes,
            &mut self.hand_overs,
            &mut self.snapshots,
            &mut self.cuts,
            &mut self.recovered,
        ]
    }

    pub(crate) fn add(&mut self, other: &Self) {
        let mut other = Self { ..*other };
        for (mine, theirs) in self.fields().into_iter().zip(other.fields()) {
            *mine += *theirs;
        }
    }

    pub(crate) fn assert_rich(mut self) {
        let text = format!("{self:?}");
        assert!(self.fields().into_iter().all(|n| *n >= 20), "{text}");
    }
}

/// A producer's message that awaits its acknowledgement. A leader has appended the message. The
/// message is acknowledged if that leader commits it within the same term.
#[derive(Clone, Copy)]
struct InFlightSend {
    id: u64,
    index: u64,
    end: u64,
    /// The highest index that had been acknowledged when this message was sent. This message must
    /// get a higher index.
    after: u64,
}

pub(crate) struct SimNode {
    pub(crate) disk: Rc<RefCell<SimDisk>>,
    pub(crate) member: Option<SimMember>,
    pub(crate) gate: Arc<RaftProposalGate>,
    pub(crate) life: u64,
    /// The time until which the member's process is paused, as by SIGSTOP.
    paused_until: u64,
    stalled_until: u64,
    /// Whether the disk is crowded: it is too full to accept messages from clients, but the member
    /// can still write entries that it receives from the leader.
    crowded: bool,
    /// Whether the member's last session ended uncleanly. If so, the member may have lost entries
    /// that it acknowledged in that session.
    unclean: bool,
    waiting: Vec<InFlightSend>,
    checked: u64,
    pub(crate) told: RaftCommitWatermark,
    pub(crate) role: Option<RaftRoleState>,
    pub(crate) conf: Membership,
    writing: bool,
}

#[derive(Debug)]
enum SimEvent {
    Tick(u64, u64),
    Deliver(Vec<u8>, Vec<u8>),
    Write(u64, u64),
    Flush(u64, u64, u64),
    Pump(u64, u64),
    Send,
    Read,
    Fault,
    Membership,
    Compact,
    Restart(u64),
    Heal,
    Room(u64),
}

pub(crate) struct Simulation {
    pub(crate) plan: SimConfig,
    pub(crate) random: SimRng,
    /// A second random generator. Drawing from it leaves the main generator's sequence unchanged,
    /// so it serves for decisions that must not affect the rest of the run.
    aside: SimRng,
    pub(crate) now: u64,
    /// How far the clock of a newly started member lags behind the simulated time, in milliseconds.
    pub(crate) late: u64,
    seq: u64,
    events: BTreeMap<(u64, u64), SimEvent>,
    pub(crate) nodes: BTreeMap<u64, SimNode>,
    blocked: BTreeSet<(u64, u64)>,
    /// A predicate that selects the messages that the network always drops, in addition to its
    /// random losses.
    pub(crate) swallowed: Box<dyn Fn(&RaftPeerMessage) -> bool>,
    /// All committed entries from index 1 on. Each element is the entry's term and the hash of the
    /// log up to that entry.
    pub(crate) committed: Vec<(u64, u64)>,
    /// The acknowledged messages. Each element is the message's index and the hash of the log up to
    /// that index.
    pub(crate) acknowledged: Vec<(u64, u64)>,
    /// Maps the index and term of an entry to the hash of the log up to that entry. This checks
    /// Raft's log matching property: two logs that contain the same entry must be equal up to that
    /// entry.
    matching: BTreeMap<(u64, u64), u64>,
    pub(crate) leaders: BTreeMap<u64, u64>,
    /// Ids of the sends that are committed.
    taken: BTreeSet<u64>,
    next_id: u64,
    loud: bool,
    healed: bool,
    /// Whether clients have stopped sending.
    pub(crate) resting: bool,
    /// The number of padding bytes that are added to each record.
    pub(crate) padding: usize,
    pub(crate) count: SimStats,
}

impl Simulation {
    pub(crate) fn new(plan: SimConfig, loud: bool) -> Self {
        let mut world = Self {
            random: SimRng(plan.seed),
            aside: SimRng(!plan.seed),
            now: 10_000,
            late: 0,
            seq: 0,
            events: BTreeMap::new(),
            nodes: BTreeMap::new(),
            blocked: BTreeSet::new(),
            swallowed: Box::new(|_| false),
            committed: Vec::new(),
            acknowledged: Vec::new(),
            matching: BTreeMap::new(),
            leaders: BTreeMap::new(),
            taken: BTreeSet::new(),
            next_id: 0,
            loud: loud || seeds::is_replay(),
            healed: false,
            resting: false,
            padding: 0,
            count: SimStats::default(),
            plan,
        };
        world.say(|w| format!("{:?}", w.plan));
        for id in 1..=world.plan.voters {
            world.start(id);
        }
        world.at(1, SimEvent::Send);
        world.at(1, SimEvent::Read);
        if world.plan.fault_every > 0 {
            world.at(1000, SimEvent::Fault);
        }
        if world.plan.membership {
            world.at(1500, SimEvent::Membership);
        }
        if world.plan.compaction {
            world.at(800, SimEvent::Compact);
        }
        world
    }

    fn say(&self, what: impl FnOnce(&Self) -> String) {
        if self.loud {
            println!("{:>7} {}", self.now, what(self));
        }
    }

    fn at(&mut self, after: u64, event: SimEvent) {
        self.seq += 1;
        self.events.insert((self.now + after, self.seq), event);
    }

    /// Returns the membership that the property file of the member `id` would list: the last known
    /// members of the group, plus `id` itself. This models the tool that changes a group's
    /// membership. The tool also updates the property files, because a member with an empty volume
    /// has no other source for the membership.
    fn configured(&self, id: u64) -> Membership {
        let mut ids: BTreeSet<u64> = match self.newest_conf() {
            Some(conf) => conf.voters.into_iter().chain(conf.learners).collect(),
            None => (1..=self.plan.voters).collect(),
        };
        ids.insert(id);
        Membership::of_voters(ids.into_iter().map(|i| (i, format!("n{i}:1"))))
    }

    /// Starts a member with the current content of its disk.
    pub(crate) fn start(&mut self, id: u64) {
        let configured = self.configured(id);
        let sync = self.plan.sync[id as usize - 1];

        // The clocks of machines differ, and after a restart a clock may show an earlier time.
        let late = self.late + self.aside.below(5) * self.aside.below(1000);
        let now_ms = self.now.saturating_sub(late);
        let node = self.nodes.entry(id).or_insert_with(|| SimNode {
            disk: Rc::default(),
            member: None,
            gate: Arc::new(RaftProposalGate::new(MAX_UNCOMMITTED)),
            life: 0,
            paused_until: 0,
            stalled_until: 0,
            crowded: false,
            unclean: false,
            waiting: Vec::new(),
            checked: 0,
            told: RaftCommitWatermark::default(),
            role: None,
            conf: Membership::default(),
            writing: false,
        });
        assert!(node.member.is_none());

        node.disk.borrow_mut().start(sync);
        node.life += 1;
        node.gate = Arc::new(RaftProposalGate::new(MAX_UNCOMMITTED));
        node.checked = 0;
        node.told = RaftCommitWatermark::default();
        node.waiting.clear();
        node.role = None;
        node.writing = false;
        let saved = node.disk.borrow().state.clone();
        let saved = saved.map(|bytes| HardState::decode(&bytes).expect("a whole state file"));

        let settings = RaftSettings {
            id,
            membership: configured,
            preferred_leader: self.plan.preferred,
            election_timeout: crate::ELECTION_TIMEOUT,
            may_have_lost_entries: std::mem::take(&mut node.unclean),
            now_ms,
            election_timeout_seed: self.plan.seed ^ node.life << 32,
        };

        let member = RaftMember::new(
            settings,
            saved,
            SimLog(Rc::clone(&node.disk)),
            SimStateFile(Rc::clone(&node.disk)),
            Arc::clone(&node.gate),
        )
        .expect("a member starts on what a crash left");
        node.conf = member.status().membership;
        let life = node.life;
        let standing = member.hard_state().data_loss_state;

        node.member = Some(member);
        self.say(|_| format!("n{id} starts, {standing:?}"));
        let first = self.random.below(TICK_MS);
        self.at(first, SimEvent::Tick(id, life));
        self.settle(id);
    }

    /// Ends the member's process. `keep` decides how much of the member's log survives.
    fn stop(&mut self, id: u64, keep: impl FnOnce(&mut SimRng, &SimDisk) -> u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        node.member = None;
        node.paused_until = 0;
        let mut disk = node.disk.borrow_mut();
        let keep = keep(&mut self.random, &disk);
        disk.crash(keep);
        self.count.doubtful += node.waiting.len() as u64;
        node.waiting.clear();
    }

    pub(crate) fn kill(&mut self, id: u64) {
        self.say(|_| format!("n{id} is killed"));
        self.count.process_crashes += 1;
        self.stop(id, |_, disk| disk.written);
    }

    /// Cuts the machine's power. A prefix of the unsynced data may survive.
    pub(crate) fn power_cut(&mut self, id: u64) {
        self.count.machine_crashes += 1;
        self.stop(id, |r, disk| {
            disk.flushed + r.below(disk.written - disk.flushed + 1)
        });
        self.doubt(id);
        self.say(|w| {
            format!(
                "n{id} loses power, {} is left",
                w.nodes[&id].disk.borrow().appended()
            )
        });
    }

    /// Ends the process because its disk failed. Data that was written but never synced may still
    /// be in the page cache, completely or in part. After the restart, that data is rewritten
    /// before it is treated as persisted.
    fn fail(&mut self, id: u64) {
        self.stop(id, |r, disk| {
            disk.flushed + r.below(disk.written - disk.flushed + 1)
        });
        self.doubt(id);
    }

    /// Records that the member may have lost entries that it acknowledged in its current session.
    /// Does nothing if the member uses SYNC_FLUSH.
    fn doubt(&mut self, id: u64) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.unclean |= !node.disk.borrow().sync;
        }
    }

    /// Replaces the member's volume with an empty one.
    pub(crate) fn empty(&mut self, id: u64) {
        self.say(|_| format!("n{id} loses its volume"));
        self.count.emptied += 1;
        self.stop(id, |_, disk| disk.base.index);
        if let Some(node) = self.nodes.get_mut(&id) {
            *node.disk.borrow_mut() = SimDisk::default();
            node.unclean = false;
        }
    }

    pub(crate) fn isolate(&mut self, id: u64) {
        for other in self.nodes.keys().copied().filter(|&other| other != id) {
            self.blocked.insert((id, other));
            self.blocked.insert((other, id));
        }
    }

    pub(crate) fn reconnect(&mut self) {
        self.blocked.clear();
    }

    pub(crate) fn freeze(&mut self, id: u64, ms: u64) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.paused_until = self.now + ms;
        }
    }

    /// Stalls the member's disk, so that no write reaches the disk for `ms` milliseconds.
    pub(crate) fn stall_disk(&mut self, id: u64, ms: u64) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.stalled_until = self.now + ms;
        }
    }

    /// Sets whether the member's disk is full.
    pub(crate) fn fill_disk(&mut self, id: u64, full: bool) {
        self.node(id).disk.borrow_mut().full = full;
    }

    /// Sets whether the member's disk is too full for client messages.
    pub(crate) fn crowd_disk(&mut self, id: u64, crowded: bool) {
        self.node(id).crowded = crowded;
    }

    pub(crate) fn leader(&self) -> Option<u64> {
        let leading =
            |n: &SimNode| n.member.is_some() && n.role.is_some_and(|r| r.role == RaftRole::Leading);
        self.nodes
            .iter()
            .filter(|(_, n)| leading(n))
            .max_by_key(|(_, n)| n.role.map(|r| r.term))
            .map(|(&id, _)| id)
    }

    /// Whether all members are running and may vote and acknowledge. The group can afford to lose a
    /// member only in that state.
    pub(crate) fn all_sound(&self) -> bool {
        let sound =
            |m: &SimMember| m.hard_state().data_loss_state == RaftMemberDataLossState::Recovered;
        self.nodes
            .values()
            .all(|n| n.member.as_ref().is_some_and(sound))
    }

    pub(crate) fn node(&mut self, id: u64) -> &mut SimNode {
        self.nodes.get_mut(&id).expect("a known member")
    }

    pub(crate) fn member(&mut self, id: u64) -> &mut SimMember {
        let node = self.node(id);
        node.member.as_mut().expect("a running member")
    }

    /// Runs the simulation until `done` returns true, but for at most `ms` milliseconds. Returns
    /// whether `done` returned true.
    pub(crate) fn until(&mut self, ms: u64, done: impl Fn(&Self) -> bool) -> bool {
        let end = self.now + ms;
        while !done(self) {
            match self.events.first_key_value() {
                Some((&(at, _), _)) if at <= end => self.one(),
                _ => {
                    self.now = end;
                    return done(self);
                }
            }
        }
        true
    }

    pub(crate) fn for_ms(&mut self, ms: u64) {
        self.until(ms, |_| false);
    }

    pub(crate) fn run(mut self) -> SimStats {
        self.for_ms(self.plan.length);
        self.heal();
        self.count
    }

    /// Removes all faults. Then checks that the group works again within a limited time, and that
    /// it still has all acknowledged messages.
    pub(crate) fn heal(&mut self) {
        self.say(|_| "everything works again".into());
        self.healed = true;
        self.blocked.clear();
        self.swallowed = Box::new(|_| false);
        self.plan.loss = 0;
        self.plan.double = 0;
        self.plan.max_delay = 5;
        let all: Vec<u64> = self.nodes.keys().copied().collect();

        for id in all {
            let node = self.node(id);
            node.stalled_until = 0;
            node.paused_until = 0;
            node.crowded = false;
            node.disk.borrow_mut().full = false;
            if node.disk.borrow().broken {
                self.fail(id);
            }
        }

        let down: Vec<u64> = self
            .nodes
            .iter()
            .filter(|(_, n)| n.member.is_none() && n.conf.voters.len() < 100)
            .map(|(&id, _)| id)
            .collect();

        for id in down {
            if self.belongs(id) {
                self.start(id);
            }
        }

        self.resting = true;
        let whole = self.until(HEALED_WITHIN, Self::is_whole);
        assert!(whole, "the group is not whole again: {}", self.state());
        let before = self.acknowledged.len();
        self.resting = false;
        let goes_on = self.until(HEALED_WITHIN, |w| w.acknowledged.len() > before + 3);
        assert!(
            goes_on,
            "nothing is acknowledged any more: {}",
            self.state()
        );

        self.resting = true;
        assert!(self.until(HEALED_WITHIN, Self::is_whole));
        let all: Vec<u64> = self.nodes.keys().copied().collect();
        let all: Vec<u64> = all.into_iter().filter(|&id| self.belongs(id)).collect();
        for &id in &all {
            self.check_acknowledged(id, u64::MAX);
        }
        self.count.leaders = self.leaders.len() as u64;
        self.count.acknowledged = self.acknowledged.len() as u64;
    }

    fn state(&self) -> String {
        self.nodes
            .iter()
            .map(|(id, n)| {
                let status = n.member.as_ref().map(SimMember::status);
                format!("\n n{id} {status:?}")
            })
            .collect()
    }

    /// Whether the newest known configuration contains this member.
    fn belongs(&self, id: u64) -> bool {
        self.newest_conf().is_none_or(|conf| conf.contains(id))
    }

    fn newest_conf(&self) -> Option<Membership> {
        self.nodes
            .values()
            .filter_map(|n| {
                let bytes = n.disk.borrow().state.clone()?;
                let state = HardState::decode(&bytes)?;
                let (from, conf) = state.conf()?.clone();
                (from > 0 || self.plan.voters as usize >= conf.voters.len()).then_some((from, conf))
            })
            .max_by_key(|(from, _)| *from)
            .map(|(_, conf)| conf)
    }

    fn is_whole(&self) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        let Some(lead) = self.nodes[&leader].member.as_ref() else {
            return false;
        };
        let status = lead.status();
        let last = status.last_index;

        status.persisted_index == last
            && status.commit_index == last
            && !self.nodes[&leader].gate.is_waiting()
            && status
                .membership
                .voters
                .iter()
                .chain(&status.membership.learners)
                .all(|id| {
                    self.nodes
                        .get(id)
                        .and_then(|n| n.member.as_ref())
                        .is_some_and(|m| {
                            let s = m.status();
                            s.last_index == last
                                && s.commit_index == last
                                && s.data_loss_state == RaftMemberDataLossState::Recovered
                                && s.membership == status.membership
                        })
                })
    }

    fn one(&mut self) {
        let Some(((at, _), event)) = self.events.pop_first() else {
            return;
        };
        self.now = at;
        self.count.events += 1;
        assert!(
            self.count.events < MAX_EVENTS && self.events.len() < MAX_EVENTS as usize / 10,
            "messages breed: {}",
            self.state()
        );

        let whom = match &event {
            SimEvent::Tick(id, life)
            | SimEvent::Write(id, life)
            | SimEvent::Flush(id, life, _)
            | SimEvent::Pump(id, life) => {
                let Some(node) = self
                    .nodes
                    .get(id)
                    .filter(|n| n.life == *life && n.member.is_some())
                else {
                    return;
                };
                if node.paused_until > self.now && !matches!(event, SimEvent::Flush(..)) {
                    let wait = node.paused_until - self.now;
                    self.at(wait, event);
                    return;
                }
                Some(*id)
            }
            _ => None,
        };

        match event {
            SimEvent::Tick(id, life) => {
                let node = self.node(id);
                let room = !node.crowded && !node.disk.borrow().full;
                self.on(id, |member| {
                    member.set_has_space(room);
                    member.tick()
                });
                // Clocks run at different speeds, and some jump.
                let mut next = TICK_MS - 1 + self.random.below(3);
                if self.plan.fault_every > 0 && !self.healed && self.random.permille(2) {
                    for _ in 0..self.random.below(2 * crate::ELECTION_TICKS as u64) {
                        self.on(id, SimMember::tick);
                    }
                    next += self.random.below(200);
                }
                self.at(next, SimEvent::Tick(id, life));
            }
            SimEvent::Deliver(bytes, frames) => self.deliver(bytes, frames),
            SimEvent::Write(id, life) => self.write(id, life),
            SimEvent::Flush(id, _, upto) => {
                if let Some(node) = self.nodes.get_mut(&id) {
                    let mut disk = node.disk.borrow_mut();
                    disk.flushed = disk.flushed.max(upto.min(disk.written));
                }
                self.on(id, SimMember::persisted);
            }
            SimEvent::Pump(id, _) => self.on(id, SimMember::propose_pending),
            SimEvent::Send => {
                let wait = 1 + self.random.below(2 * self.plan.send_every);
                self.at(wait, SimEvent::Send);
                if !self.resting {
                    self.send();
                }
            }
            SimEvent::Read => {
                let wait = 1 + self.aside.below(4 * self.plan.send_every);
                self.at(wait, SimEvent::Read);
                let mut whom = self.up();
                if self.aside.permille(700) {
                    // Choose only among the members that consider themselves the leader. One of
                    // them may already have been replaced.
                    whom.retain(|id| {
                        self.nodes[id]
                            .role
                            .is_some_and(|r| r.role == RaftRole::Leading)
                    });
                }
                if let Some(id) = self.aside.pick(&whom) {
                    self.read(id);
                }
            }
            SimEvent::Fault => {
                if !self.healed {
                    let wait = 1 + self.random.below(2 * self.plan.fault_every);
                    self.at(wait, SimEvent::Fault);
                    self.fault();
                }
            }
            SimEvent::Membership => {
                if !self.healed {
                    let wait = 100 + self.random.below(800);
                    self.at(wait, SimEvent::Membership);
                    self.change_membership();
                }
            }
            SimEvent::Compact => {
                self.at(400, SimEvent::Compact);
                let up: Vec<u64> = self.up();
                if let Some(id) = self.random.pick(&up) {
                    self.compact(id);
                }
            }
            SimEvent::Restart(id) => {
                if self.nodes[&id].member.is_none() && self.belongs(id) {
                    if self.random.permille(100) {
                        // Simulate a user who changes `flushDiskType` before the restart. Whether
                        // entries of the previous session may be lost still depends on the old
                        // value.
                        let sync = &mut self.plan.sync[id as usize - 1];
                        *sync = !*sync;
                    }
                    self.start(id);
                }
            }
            SimEvent::Heal => self.blocked.clear(),
            SimEvent::Room(id) => self.fill_disk(id, false),
        }

        if let Some(id) = whom {
            self.check_order(id);
        }
    }

    pub(crate) fn compact(&mut self, id: u64) {
        let member = self.member(id);
        let limit = member.applied_and_persisted_index();
        member.log_mut().0.borrow_mut().compact(limit);
        self.on(id, SimMember::compacted);
    }

    pub(crate) fn up(&self) -> Vec<u64> {
        let up = |n: &SimNode| n.member.is_some() && n.paused_until <= self.now;
        self.nodes
            .iter()
            .filter(|(_, n)| up(n))
            .map(|(&id, _)| id)
            .collect()
    }

    /// Calls a member and processes the results. An error ends the member's process.
    pub(crate) fn on<E: std::fmt::Debug>(
        &mut self,
        id: u64,
        call: impl FnOnce(&mut SimMember) -> Result<(), E>,
    ) {
        let Some(member) = self.nodes.get_mut(&id).and_then(|n| n.member.as_mut()) else {
            return;
        };
        let looked = member.log().0.borrow().looked.get();
        match call(member) {
            Ok(()) => {
                let log = member.log().0.borrow();
                let cost = log.looked.get() - looked;
                assert!(
                    cost <= 64 + 8 * (log.frames.len() as u64),
                    "{cost} look-ups in one call"
                );
                drop(log);
                self.settle(id);
            }
            Err(e) => {
                let broken = member.log().0.borrow().broken;
                assert!(broken, "n{id} failed though its disk works: {e:?}");
                self.say(|_| format!("n{id} stops: {e:?}"));
                self.fail(id);
                self.at(300, SimEvent::Restart(id));
            }
        }
    }

    /// Processes the actions that a call to the member `id` has produced.
    fn settle(&mut self, id: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let Some(member) = node.member.as_mut() else {
            return;
        };

        let RaftPendingActions {
            messages,
            new_commit: commit,
            new_role: role,
            truncated_phy_offset,
            new_membership: membership,
            was_log_reset: _,
        } = member.take_output();
        assert!(
            member.unstable() <= 1,
            "the library holds {} entries",
            member.unstable()
        );

        {
            let mut disk = node.disk.borrow_mut();
            // Checks the log matching property for all new entries.
            for index in disk.compared.max(disk.base.index) + 1..=disk.adopted {
                let term = disk.frame(index).expect("an entry of the log").0.term;
                let chain = disk.chain(index);
                let known = *self.matching.entry((index, term)).or_insert(chain);
                assert_eq!(known, chain, "n{id}: entry {index} of term {term} differs");
            }
            disk.compared = disk.adopted;
            let base = disk.base.index;
            if base > 0 && !disk.chains.contains_key(&base) {
                let known = self.committed[base as usize - 1].1;
                disk.chains.insert(base, known);
                self.count.snapshots += 1;
                node.checked = node.checked.max(base);
            }
        }

        if let Some(cut) = truncated_phy_offset {
            self.count.cuts += 1;
            let before = node.waiting.len();
            node.waiting.retain(|s| s.end <= cut);
            self.count.doubtful += (before - node.waiting.len()) as u64;
        }

        if let Some(conf) = membership {
            node.conf = conf;
        }
        if let Some(now) = role {
            let before = node.role.replace(now);
            if !matches!(now.role, RaftRole::Leading) {
                self.count.doubtful += node.waiting.len() as u64;
                node.waiting.clear();
            }
            if matches!(now.role, RaftRole::Elected | RaftRole::Leading) {
                let first = *self.leaders.entry(now.term).or_insert(id);
                assert_eq!(first, id, "two leaders in term {}", now.term);
            }
            self.say(|_| format!("n{id} {now:?}"));
            if now.role == RaftRole::Leading && before.is_none_or(|b| b.role != RaftRole::Leading) {
                self.check_acknowledged(id, now.term);
                // Check what can be read from the other members. One of them may be an earlier
                // leader that does not know yet that it was replaced.
                for other in self.up().into_iter().filter(|&other| other != id) {
                    self.read(other);
                }
            }
        }

        if let Some(commit) = commit {
            self.committed_on(id, commit);
        }
        for m in messages {
            self.post(m);
        }
        self.schedule_write(id);
    }

    pub(crate) fn schedule_write(&mut self, id: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        let disk = node.disk.borrow();
        if node.writing || disk.appended() == disk.flushed {
            return;
        }
        drop(disk);
        node.writing = true;
        let life = node.life;
        let stalled = node.stalled_until.saturating_sub(self.now);
        let wait = stalled + self.random.below(3);
        self.at(wait, SimEvent::Write(id, life));
    }

    fn write(&mut self, id: u64, life: u64) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        if node.disk.borrow().full {
            self.at(TICK_MS, SimEvent::Write(id, life));
            return;
        }
        node.writing = false;
        let upto = {
            let mut disk = node.disk.borrow_mut();
            disk.written = disk.appended();
            disk.written
        };
        let wait = 1 + self.random.below(8) + node.stalled_until.saturating_sub(self.now);
        self.at(wait, SimEvent::Flush(id, life, upto));
        self.on(id, SimMember::persisted);
    }

    /// Handles a member's report that its log is committed up to `commit`.
    fn committed_on(&mut self, id: u64, commit: RaftCommitWatermark) {
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        assert!(commit > node.told, "n{id}: the commit mark went back");
        node.told = commit;
        let disk = node.disk.borrow();

        for index in node.checked.max(disk.base.index) + 1..=commit.index {
            let (d, frame) = disk.frame(index).expect("what is committed is in the log");
            let of_this = (d.term, disk.chain(index));
            match self.committed.get(index as usize - 1) {
                Some(known) => {
                    assert_eq!(*known, of_this, "n{id}: committed entry {index} changed")
                }
                None => {
                    assert_eq!(self.committed.len() as u64, index - 1);
                    self.committed.push(of_this);
                    if d.kind == RaftEntryKind::Records {
                        let once = self.taken.insert(disk::record(frame));
                        assert!(
                            once,
                            "n{id}: one try to send is committed twice, as {index} too"
                        );
                    }
                }
            }

            if index == commit.index {
                assert_eq!(d.end(), commit.end_phy_offset);
            }
        }

        node.checked = commit.index;
        drop(disk);
        let mut newest = self.acknowledged.last().map_or(0, |a| a.0);
        let (done, rest): (Vec<InFlightSend>, Vec<InFlightSend>) = node
            .waiting
            .iter()
            .partition(|s| s.end <= commit.end_phy_offset);

        node.waiting = rest;
        for sent in done {
            let disk = node.disk.borrow();
            let frame = &disk.frame(sent.index).expect("an acknowledged frame").1;
            assert_eq!(disk::record(frame), sent.id, "another record lies there");
            assert!(
                sent.index > sent.after,
                "a record came before one that was acknowledged before it was sent"
            );
            self.acknowledged.push((sent.index, disk.chain(sent.index)));
            newest = newest.max(sent.index);
        }

        self.acknowledged.sort_unstable();
    }

    /// Checks the log of the member `id`. Every message that was acknowledged in a term earlier
    /// than `before` must be in that log, at its original index.
    ///
    /// Later terms are not checked, because the member may be an outdated leader. A leader that has
    /// lost contact may learn very late that its first entry is committed. By then, other members
    /// may have led in later terms.
    fn check_acknowledged(&self, id: u64, before: u64) {
        let disk = self.nodes[&id].disk.borrow();
        for &(index, chain) in &self.acknowledged {
            if index > disk.base.index && self.committed[index as usize - 1].0 < before {
                assert!(
                    index <= disk.adopted,
                    "n{id} lacks acknowledged entry {index}: {}",
                    self.state()
                );
                assert_eq!(
                    disk.chain(index),
                    chain,
                    "n{id}: acknowledged entry {index} is another"
                );
            }
        }
    }

    /// Checks how far the log of a member can be read. A leader must expose every message that was
    /// acknowledged in its own term or an earlier one. This also holds for a leader that does not
    /// know yet that it was replaced: it may lack only the messages that later leaders
    /// acknowledged.
    fn read(&mut self, id: u64) {
        let node = &self.nodes[&id];
        self.count.reads += 1;
        let Some(RaftRoleState {
            role: RaftRole::Leading,
            term,
            ..
        }) = node.role
        else {
            return;
        };

        self.count.reads_at_leaders += 1;
        if self
            .leaders
            .keys()
            .next_back()
            .is_some_and(|newest| *newest > term)
        {
            self.count.reads_at_deposed_leaders += 1;
        }

        let shown = node.told.index;
        let hidden = self
            .acknowledged
            .iter()
            .find(|(index, _)| *index > shown && self.committed[*index as usize - 1].0 <= term);
        assert_eq!(
            hidden, None,
            "n{id} leads in term {term} and shows entries up to {shown} only"
        );
    }

    fn check_order(&self, id: u64) {
        let node = &self.nodes[&id];
        let Some(member) = &node.member else {
            return;
        };
        let disk = node.disk.borrow();
        let flushed = disk.flushed;
        let written = disk.written;
        let appended = disk.appended();
        assert!(
            flushed <= written && written <= appended,
            "n{id}: {flushed} {written} {appended}"
        );
        let log = member.log();
        drop(disk);
        assert!(log.base().index <= log.persisted() && log.persisted() <= log.last_index());
        assert!(member.applied_and_persisted_index() <= log.persisted());
        assert!(node.told.index <= log.last_index());
    }

    fn post(&mut self, m: RaftPeerMessage) {
        let Some(node) = self.nodes.get(&m.from) else {
            return;
        };
        let mut frames = Vec::new();
        if let Some(member) = &node.member {
            for e in &m.entries {
                member
                    .log()
                    .read(e, &mut frames)
                    .expect("an entry that was just there");
            }
            assert!(m.entries.len() == 1 || m.frames_len() <= APPEND_BYTES);
        }

        let mut bytes = Vec::new();
        m.encode(&mut bytes);
        if self.blocked.contains(&(m.from, m.to))
            || (self.swallowed)(&m)
            || self.random.permille(self.plan.loss)
        {
            return;
        }

        if self.random.permille(self.plan.double) {
            let wait = self.random.below(4 * self.plan.max_delay);
            self.at(wait, SimEvent::Deliver(bytes.clone(), frames.clone()));
        }
        let wait = self.random.below(self.plan.max_delay);
        self.at(wait, SimEvent::Deliver(bytes, frames));
    }

    fn deliver(&mut self, bytes: Vec<u8>, frames: Vec<u8>) {
        let m = RaftPeerMessage::decode(&bytes).expect("what a member says can be read");
        let to = m.to;
        let Some(node) = self.nodes.get(&to).filter(|n| n.member.is_some()) else {
            return;
        };
        if node.paused_until > self.now {
            let wait = node.paused_until - self.now;
            self.at(wait, SimEvent::Deliver(bytes, frames));
            return;
        }

        let standing = node.member.as_ref().map(|m| m.hard_state().data_loss_state);
        self.on(to, |member| member.step(m, &frames));
        let Some(node) = self.nodes.get(&to) else {
            return;
        };
        if standing != Some(RaftMemberDataLossState::Recovered)
            && node.member.as_ref().is_some_and(|m| {
                m.hard_state().data_loss_state == RaftMemberDataLossState::Recovered
            })
        {
            self.count.recovered += 1;
        }

        self.check_order(to);
    }

    /// Simulates a producer that sends a message to the member that the producer believes to be the
    /// leader.
    fn send(&mut self) {
        let up = self.up();
        let Some(id) = self.random.pick(&up) else {
            return;
        };
        // Most producers know the leader; some still know an old one.
        let id = if self.random.permille(700) {
            self.leader().filter(|l| up.contains(l)).unwrap_or(id)
        } else {
            id
        };
        for _ in 0..=self.random.below(4) {
            if !self.send_to(id) {
                return;
            }
        }
        let life = self.nodes[&id].life;
        let wait = self.random.below(3);
        self.at(wait, SimEvent::Pump(id, life));
    }

    /// Appends a message as the send path does: index and position are assigned under one lock,
    /// then the bytes are written.
    pub(crate) fn send_to(&mut self, id: u64) -> bool {
        self.next_id += 1;
        let record = self.next_id;
        let size = self.padding + self.random.below(120) as usize;
        let after = self.acknowledged.iter().map(|a| a.0).max().unwrap_or(0);
        let Some(node) = self.nodes.get_mut(&id) else {
            return false;
        };
        let mut payload = record.to_be_bytes().to_vec();
        payload.resize(8 + size, 7);
        let len = disk::frame_len(&payload);
        let mut disk = node.disk.borrow_mut();

        if disk.broken || disk.full || node.crowded {
            return false;
        }
        let phy_offset = disk.place(len.into());
        let Ok(stamp) = node.gate.stamp(RaftEntryKind::Records, phy_offset, len) else {
            return false;
        };
        assert!(node.member.is_some());

        let d = RaftEntryDescriptor {
            index: stamp.index,
            term: stamp.term,
            phy_offset,
            frame_len: len,
            kind: RaftEntryKind::Records,
        };
        disk.push(
            d,
            disk::frame(d.index, d.term, phy_offset, d.kind, &payload),
        );
        drop(disk);
        node.waiting.push(InFlightSend {
            id: record,
            index: d.index,
            end: d.end(),
            after,
        });
        self.schedule_write(id);
        true
    }

    /// Whether the member is barred from voting and acknowledging, now or after a restart.
    fn shaky(&self, id: u64) -> bool {
        let Some(node) = self.nodes.get(&id) else {
            return true;
        };
        if let Some(member) = &node.member {
            return member.hard_state().data_loss_state != RaftMemberDataLossState::Recovered;
        }
        let state = node.disk.borrow().state.clone();
        let standing = state
            .and_then(|s| HardState::decode(&s))
            .map(|s| s.data_loss_state);
        standing != Some(RaftMemberDataLossState::Recovered) || node.unclean
    }

    /// Whether it is safe to inject a fault that makes the member `id` lose acknowledged entries.
    /// Two conditions must hold. Even with this fault, only a minority of the voters may have lost
    /// entries. And all members must agree on who the voters are.
    fn may_lose(&self, id: u64) -> bool {
        let Some(conf) = self.newest_conf() else {
            return false;
        };
        let agreed = conf.voters.iter().chain(&conf.learners).all(|v| {
            self.nodes.get(v).is_some_and(|n| {
                let state = n.disk.borrow().state.clone();
                state.and_then(|s| HardState::decode(&s)).is_none_or(|s| {
                    s.conf().is_some_and(|(_, c)| *c == conf)
                        || s.data_loss_state == RaftMemberDataLossState::Empty
                })
            })
        });

        let pending = self.nodes.values().any(|n| {
            let disk = n.disk.borrow();
            disk.frames.iter().rev().take(50).any(|(d, _)| {
                d.kind == RaftEntryKind::Change && d.index > self.committed.len() as u64
            })
        });
        let shaky = conf
            .voters
            .iter()
            .filter(|&&v| v == id || self.shaky(v))
            .count();
        agreed && !pending && shaky <= (conf.voters.len() - 1) / 2
    }

    fn lose_connection(&mut self, of: u64, to: u64) {
        self.on(of, |m| {
            m.peer_lost(to);
            Ok::<_, Infallible>(())
        });
    }

    fn fault(&mut self) {
        let all: Vec<u64> = self
            .nodes
            .keys()
            .copied()
            .filter(|&id| self.belongs(id))
            .collect();
        let mut target = self.random.pick(&all);

        if self.random.permille(400) {
            target = self.leader().or(target);
        }
        let Some(id) = target else {
            return;
        };
        let running = self.nodes[&id].member.is_some();
        let restart_after = 50 + self.random.below(2500);

        match self.random.below(100) {
            0..20 if running => {
                self.kill(id);
                // The operating system closes the connections of a process that ends.
                for other in self.up() {
                    self.lose_connection(other, id);
                }
                self.at(restart_after, SimEvent::Restart(id));
            }
            20..40 if running && (self.plan.sync[id as usize - 1] || self.may_lose(id)) => {
                self.power_cut(id);
                self.at(restart_after, SimEvent::Restart(id));
            }
            40..45 if self.plan.sync.iter().all(|&s| s) => {
                self.count.power_cuts += 1;
                for id in all {
                    if self.nodes[&id].member.is_some() {
                        self.power_cut(id);
                    }
                    let wait = 50 + self.random.below(500);
                    self.at(wait, SimEvent::Restart(id));
                }
            }
            45..52 if self.may_lose(id) => {
                self.empty(id);
                self.at(restart_after, SimEvent::Restart(id));
            }
            52..57 if running && (self.plan.sync[id as usize - 1] || self.may_lose(id)) => {
                self.say(|_| format!("n{id}: the disk breaks"));
                self.count.broken_disks += 1;
                self.nodes[&id].disk.borrow_mut().broken = true;
            }
            57..65 if running => {
                let ms = 100 + self.random.below(6000);
                self.say(|_| format!("n{id} is stopped for {ms} ms"));
                self.count.stopped += 1;
                self.freeze(id, ms);
            }
            65..68 => {
                let ms = 100 + self.random.below(5000);
                self.say(|_| format!("n{id}: the disk is full for {ms} ms"));
                self.fill_disk(id, true);
                self.at(ms, SimEvent::Room(id));
            }
            68..72 => {
                let most = [1500, 6000][self.random.below(2) as usize];
                let ms = 100 + self.random.below(most);
                self.say(|_| format!("n{id}: the disk stalls for {ms} ms"));
                self.stall_disk(id, ms);
            }
            72..76 => {
                let Some(other) = self.random.pick(&all) else {
                    return;
                };
                self.say(|_| format!("connections between n{id} and n{other} break"));
                self.count.broken_connections += 1;
                for (one, another) in [(id, other), (other, id)] {
                    if self.up().contains(&one) {
                        self.lose_connection(one, another);
                    }
                }
            }
            76..90 => {
                self.count.partitions += 1;
                match self.random.below(3) {
                    0 => {
                        let id = self.leader().unwrap_or(id);
                        self.say(|_| format!("n{id} is cut off"));
                        self.isolate(id);
                        // Usually, let the other members notice the isolation immediately. They
                        // then elect a new leader while the isolated member still considers itself
                        // the leader. Without this step, few runs would have two such leaders at
                        // once.
                        if self.aside.permille(800) {
                            for other in self.up().into_iter().filter(|&other| other != id) {
                                self.lose_connection(other, id);
                            }
                        }
                    }
                    1 => {
                        let Some(other) = self.random.pick(&all) else {
                            return;
                        };
                        self.say(|_| format!("nothing goes from n{id} to n{other}"));
                        self.blocked.insert((id, other));
                    }
                    _ => {
                        let side: Vec<u64> = all
                            .iter()
                            .copied()
                            .filter(|_| self.random.permille(500))
                            .collect();
                        self.say(|_| format!("{side:?} are among themselves"));
                        for &a in &all {
                            for &b in &all {
                                if side.contains(&a) != side.contains(&b) {
                                    self.blocked.insert((a, b));
                                }
                            }
                        }
                    }
                }
                let ms = 200 + self.random.below(6000);
                self.at(ms, SimEvent::Heal);
            }
            90..100 => {
                let Some(leader) = self.leader().filter(|l| self.up().contains(l)) else {
                    return;
                };
                if leader != id && self.member(leader).transfer(id).is_ok() {
                    self.say(|_| format!("n{leader} hands over to n{id}"));
                    self.count.hand_overs += 1;
                    self.settle(leader);
                }
            }
            _ => {}
        }
    }

    fn change_membership(&mut self) {
        let Some(leader) = self.leader().filter(|l| self.up().contains(l)) else {
            return;
        };
        let conf = self.member(leader).status().membership;
        let members: Vec<u64> = conf.voters.iter().chain(&conf.learners).copied().collect();
        let change = if let Some(&id) = conf.learners.first() {
            if self.random.permille(900) {
                RaftMembershipChange::Promote { id }
            } else {
                RaftMembershipChange::Remove { id }
            }
        } else if conf.voters.len() > 3 && self.random.permille(500) || conf.voters.len() >= 5 {
            let Some(id) = self.random.pick(&members) else {
                return;
            };
            RaftMembershipChange::Remove { id }
        } else {
            let Some(id) = (1..=7).find(|id| !members.contains(id)) else {
                return;
            };
            RaftMembershipChange::AddLearner {
                id,
                address: format!("n{id}:1"),
            }
        };

        if let RaftMembershipChange::Promote { id } = change
            && self.shaky(id)
        {
            // The learner has lost its volume since its last contact with the leader. Skip the
            // promotion, because the new configuration would start out with a voter that cannot
            // vote.
            return;
        }

        let mut proposed = None;
        self.on(leader, |m| {
            m.propose(change.clone()).map(|p| proposed = Some(p))
        });
        if !matches!(proposed, Some(Ok(_))) {
            return;
        }
        self.say(|_| format!("n{leader} proposes {change:?}"));
        self.count.changes += 1;

        if let RaftMembershipChange::AddLearner { id, .. } = change {
            // This is a new pod: no process runs under this id, and its volume is empty.
            if self.nodes.get(&id).is_some_and(|n| n.member.is_some()) {
                self.stop(id, |_, disk| disk.base.index);
            }
            if let Some(node) = self.nodes.get_mut(&id) {
                *node.disk.borrow_mut() = SimDisk::default();
                node.unclean = false;
            }
            self.start(id);
        }
    }

    /// Sends messages until the member's log has grown by this many segments.
    pub(crate) fn fill_segments(&mut self, id: u64, segments: u64) {
        let end = self.nodes[&id].disk.borrow().place(1) + segments * SEGMENT;
        while self.nodes[&id].disk.borrow().place(1) < end {
            self.send_to(id);
            self.on(id, SimMember::propose_pending);
            self.for_ms(5);
        }
    }
}
