//! A simulated broker group and its controller. All decisions are made by the production code. A
//! log is modelled as a list of numbers, and a position is an index into that list.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use controller::election::{Controller, ControllerAdminError, MasterPromotionOutcome};
use controller::epochs::MasterEpochHistory;
use controller::in_sync::SlaveConnectionId;
use controller::member::{AssignedReplicaRole, PersistentReplicaState, ReplicaStateMachine};
use controller::table::{BrokerGroupStateTable, GroupStateChange};
use fastrand::Rng;
use protocol::controller::{
    BrokerGroupState, ElectionReason, ReplicaActivityInEpoch, ReplicaAddresses, ReplicaHeartbeat,
    ReplicaHeartbeatResponse, ReplicaId,
};

pub(crate) const STEP: Duration = Duration::from_millis(100);
const GROUP: &str = "broker-a";
/// The timeout of a heartbeat, and of a connection on which no data arrives.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const STREAM_TIMEOUT: Duration = Duration::from_secs(3);
/// The index of the controller in [`World::cut`].
pub(crate) const CONTROLLER: usize = usize::MAX;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Mode {
    pub(crate) members: usize,
    pub(crate) is_sync: bool,
    pub(crate) required: usize,
}

#[derive(Clone, Default)]
pub(crate) struct Volume {
    pub(crate) log: Vec<u64>,
    synced: usize,
    epochs: MasterEpochHistory,
    stored: PersistentReplicaState,
}

impl Volume {
    fn end(&self) -> u64 {
        self.log.len() as u64
    }

    fn save(&mut self, member: &ReplicaStateMachine) {
        (self.epochs, self.stored) = (member.epochs().clone(), member.stored());
    }

    /// Returns a volume that was restored from a backup of `log`.
    pub(crate) fn restored(log: &[u64]) -> Self {
        Self {
            log: log.to_vec(),
            synced: log.len(),
            ..Self::default()
        }
    }
}

struct Heartbeat {
    report: ReplicaHeartbeat,
    sent_at: Duration,
    response: Option<ReplicaHeartbeatResponse>,
}

pub(crate) struct Process {
    pub(crate) member: ReplicaStateMachine,
    session: u64,
    connection: u64,
    heartbeat: Option<Heartbeat>,
    assignment: AssignedReplicaRole,
    /// Whether the process has begun to serve as master in its epoch, which allows it to append.
    is_serving: bool,
    wants_heartbeat: bool,
    pub(crate) is_frozen: bool,
    pub(crate) may_lead: bool,
    /// The positions of messages that are not acknowledged yet.
    pending: VecDeque<u64>,
    /// The position after the last message that the process has acknowledged in its epoch.
    acknowledged_end: u64,
}

/// The replication connection of a slave, with the data in flight in both directions.
struct Stream {
    master_session: u64,
    slave: usize,
    slave_session: u64,
    epoch: u64,
    connection: SlaveConnectionId,
    next: usize,
    heard_at: Duration,
    down: VecDeque<(Vec<u64>, u64, Duration)>,
    up: VecDeque<(u64, Option<Duration>)>,
}

pub(crate) struct World {
    pub(crate) mode: Mode,
    pub(crate) rng: Rng,
    pub(crate) now: Duration,
    pub(crate) volumes: Vec<Volume>,
    pub(crate) processes: Vec<Option<Process>>,
    /// Links that drop all traffic. Each pair has the smaller index first.
    pub(crate) cut: BTreeSet<(usize, usize)>,
    /// Controls random delays. Each step of a member, each message and each commit is delayed with
    /// a probability of 1 in `delays`. 0 disables delays.
    pub(crate) delays: u32,
    pub(crate) acknowledged: usize,
    table: BrokerGroupStateTable,
    /// The last group state that the controller has committed. The simulation keeps this copy even
    /// if the controller loses its table.
    latest: Option<BrokerGroupState>,
    controller: Option<Controller>,
    /// A change of the group's state that the controller has proposed, but not committed yet.
    uncommitted: Option<GroupStateChange>,
    streams: Vec<Stream>,
    /// The messages that must not be lost, by log position. A message is added once it has been
    /// visible to consumers, or once a synchronous master has acknowledged it.
    promised: BTreeMap<u64, u64>,
    /// The members that have ever had each message.
    copies: BTreeMap<u64, BTreeSet<usize>>,
    masters: BTreeMap<u64, u64>,
    serial: u64,
    trace: Vec<String>,
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("{:?}\n{}", self.mode, self.trace.join("\n"));
        }
    }
}

fn id_of(index: usize) -> ReplicaId {
    index as u64 + 1
}

impl World {
    pub(crate) fn new(mode: Mode, seed: u64) -> Self {
        let mut world = Self {
            mode,
            rng: Rng::with_seed(seed),
            now: Duration::from_secs(100),
            volumes: vec![Volume::default(); mode.members],
            processes: (0..mode.members).map(|_| None).collect(),
            cut: BTreeSet::new(),
            delays: 0,
            acknowledged: 0,
            table: BrokerGroupStateTable::default(),
            latest: None,
            controller: None,
            uncommitted: None,
            streams: Vec::new(),
            promised: BTreeMap::new(),
            copies: BTreeMap::new(),
            masters: BTreeMap::new(),
            serial: 0,
            trace: Vec::new(),
        };
        world.heal();
        world
    }

    pub(crate) fn state(&self) -> &BrokerGroupState {
        self.latest.as_ref().unwrap()
    }

    pub(crate) fn problem(&self) -> Option<String> {
        let status = self
            .controller
            .as_ref()
            .unwrap()
            .status(&self.table, self.now);
        status[0].problem.clone()
    }

    /// The member that serves in the current epoch.
    pub(crate) fn master(&self) -> Option<usize> {
        let epoch = self.table.get(GROUP)?.epoch;
        let serves = |p: &Process| p.is_serving && p.assignment == AssignedReplicaRole::Lead(epoch);
        self.processes
            .iter()
            .position(|process| process.as_ref().is_some_and(serves))
    }

    pub(crate) fn note(&mut self, text: String) {
        self.trace.push(format!("{:.1?} {text}", self.now));
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    fn is_delayed(&mut self) -> bool {
        self.delays > 0 && self.rng.u32(..self.delays) == 0
    }

    fn reaches(&self, a: usize, b: usize) -> bool {
        !self.cut.contains(&(a.min(b), a.max(b)))
    }

    pub(crate) fn start(&mut self, at: usize) {
        if self.processes[at].is_some() {
            return;
        }
        let session = self.next_serial();
        let volume = &mut self.volumes[at];
        if volume.log.is_empty() {
            let members = volume.stored.replica_count;
            *volume = Volume::default();
            volume.stored.replica_count = members;
        }

        let identity = ReplicaHeartbeat {
            broker_name: GROUP.to_owned(),
            id: id_of(at),
            session,
            addresses: ReplicaAddresses {
                for_brokers: at.to_string(),
                ..ReplicaAddresses::default()
            },
            ..ReplicaHeartbeat::default()
        };

        self.processes[at] = Some(Process {
            member: ReplicaStateMachine::new(identity, volume.stored, volume.epochs.clone()),
            session,
            connection: session,
            heartbeat: None,
            assignment: AssignedReplicaRole::Wait,
            is_serving: false,
            wants_heartbeat: false,
            is_frozen: false,
            may_lead: true,
            pending: VecDeque::new(),
            acknowledged_end: 0,
        });
    }

    /// Kills a process, which closes its connections.
    pub(crate) fn kill(&mut self, at: usize) {
        let reaches = self.reaches(at, CONTROLLER);
        if let (Some(process), Some(controller)) = (self.processes[at].take(), &mut self.controller)
            && reaches
        {
            controller.connection_closed(process.connection);
        }
    }

    /// Cuts a machine's power. The machine sends nothing until its network links are restored.
    pub(crate) fn cut_power(&mut self, at: usize) {
        self.isolate(at);
        self.kill(at);
        let volume = &mut self.volumes[at];
        let kept = self.rng.usize(volume.synced..=volume.log.len());
        volume.log.truncate(kept);
        volume.stored.is_trusted = false;
    }

    pub(crate) fn replace_volume(&mut self, at: usize, volume: Volume) {
        self.kill(at);
        self.volumes[at] = volume;
    }

    pub(crate) fn isolate(&mut self, at: usize) {
        let others = (0..self.mode.members).chain([CONTROLLER]);
        self.cut
            .extend(others.map(|other| (at.min(other), at.max(other))));
    }

    /// Makes the name servers lose their majority. A change in flight may or may not survive.
    pub(crate) fn stop_controller(&mut self) {
        self.controller = None;
        if let Some(change) = self.uncommitted.take().filter(|_| self.rng.bool()) {
            self.commit(change);
        }
    }

    pub(crate) fn start_controller(&mut self) {
        self.controller
            .get_or_insert_with(|| Controller::new(self.now));
    }

    pub(crate) fn lose_controller_volumes(&mut self) {
        self.stop_controller();
        self.table = BrokerGroupStateTable::default();
        // Drop the heartbeats in flight. Restarting three name servers takes longer than any
        // response can be delayed.
        for process in self.processes.iter_mut().flatten() {
            process.heartbeat = None;
        }
    }

    pub(crate) fn heal(&mut self) {
        self.cut.clear();
        self.start_controller();
        for at in 0..self.mode.members {
            self.start(at);
            let process = self.processes[at].as_mut().unwrap();
            (process.is_frozen, process.may_lead) = (false, true);
        }
    }

    pub(crate) fn promote(&mut self, at: usize, accept: bool) -> Result<(), ControllerAdminError> {
        let Some(controller) = self
            .controller
            .as_mut()
            .filter(|_| self.uncommitted.is_none())
        else {
            return Ok(());
        };
        let target = Some(id_of(at));
        let promotion = controller.promote(&self.table, GROUP, target, accept, (self.now, 0))?;
        if let MasterPromotionOutcome::Forced(change, _) = promotion {
            self.commit(*change);
        }
        Ok(())
    }

    fn commit(&mut self, change: GroupStateChange) {
        let before = self.table.get(GROUP).map(|state| state.epoch);
        assert!(self.table.apply(change));
        self.latest = self.table.get(GROUP).cloned();
        let state = self.state();
        let ends: Vec<_> = self.volumes.iter().map(Volume::end).collect();
        let epoch = state.epoch;
        let master = state.master;
        let reason = state.election.reason;
        let in_sync = &state.in_sync;

        self.note(format!(
            "epoch {epoch} ({reason}): {master} of {in_sync:?}, logs {ends:?}"
        ));
        let election = self.state().election.reason;
        let epoch = self.state().epoch;
        if before.is_none() {
            // The controller may reuse an epoch number only if no volume has recorded that epoch.
            assert!(self.volumes.iter().all(|v| v.epochs.highest() < epoch));
            self.masters.retain(|former, _| *former < epoch);
        }

        if before == Some(epoch) || election.is_clean() {
            return;
        }

        // A promised message may be lost only if no member has reported having it. A forced
        // election is the exception: the administrator has then accepted the loss of all messages
        // that the new master lacks.
        let controller = self.controller.as_ref();
        let status = controller.map(|controller| controller.status(&self.table, self.now));
        let has = |at: usize, position: u64, message: u64| {
            let mut reported = status
                .iter()
                .flatten()
                .filter_map(|s| s.members.get(&id_of(at)));
            (election != ElectionReason::Forced || id_of(at) == master)
                && self.volumes[at].log.get(position as usize) == Some(&message)
                && reported.all(|member| position < member.report.max_phy_offset)
        };

        let members = 0..self.mode.members;
        self.promised
            .retain(|at, message| members.clone().any(|k| has(k, *at, *message)));
    }

    pub(crate) fn run(&mut self, time: Duration) {
        for _ in 0..time.div_duration_f32(STEP).round() as u32 {
            self.step();
        }
    }

    pub(crate) fn step(&mut self) {
        self.now += STEP;
        if let Some(change) = self.uncommitted.take() {
            self.commit(change);
        }
        let mut order: Vec<usize> = (0..self.mode.members).collect();
        self.rng.shuffle(&mut order);

        for at in order {
            let runs = self.processes[at].as_ref().is_some_and(|p| !p.is_frozen);
            if runs && !self.is_delayed() {
                let mut process = self.processes[at].take().unwrap();
                self.send_heartbeat(at, &mut process);
                self.act(at, &mut process);
                // A broker sends a new proposal at once, without waiting for its next regular
                // heartbeat.
                if std::mem::take(&mut process.wants_heartbeat) {
                    self.send_heartbeat(at, &mut process);
                    self.act(at, &mut process);
                }
                self.processes[at] = Some(process);
            }
        }
    }

    fn send_heartbeat(&mut self, at: usize, process: &mut Process) {
        let now = self.now;
        let log = 0..self.volumes[at].end();
        let is_late = |heartbeat: &mut Heartbeat| now - heartbeat.sent_at > RESPONSE_TIMEOUT;
        process.heartbeat.take_if(is_late);
        let mut heartbeat = process.heartbeat.take().unwrap_or_else(|| Heartbeat {
            report: process
                .member
                .next_heartbeat(log, self.mode.members, process.may_lead, now),
            sent_at: now,
            response: None,
        });
        let reaches = self.reaches(at, CONTROLLER);

        if heartbeat.response.is_none() && reaches && !self.is_delayed() {
            heartbeat.response = self.serve_heartbeat(process.connection, &heartbeat.report);
        }
        match heartbeat
            .response
            .take_if(|_| reaches && !self.is_delayed())
        {
            Some(response) => {
                process
                    .member
                    .accept_response(&heartbeat.report, response, heartbeat.sent_at, now);
            }
            None => process.heartbeat = Some(heartbeat),
        }
    }

    fn serve_heartbeat(
        &mut self,
        connection: u64,
        report: &ReplicaHeartbeat,
    ) -> Option<ReplicaHeartbeatResponse> {
        let controller = self.controller.as_mut()?;
        if self.uncommitted.is_some() {
            return None;
        }
        let recorded = controller.record(&self.table, connection, report.clone(), self.now);
        let id = recorded.ok()?;
        if let Some(change) = controller.decide(&self.table, GROUP, self.now, 0) {
            if self.is_delayed() {
                self.uncommitted = Some(change);
                return None;
            }
            self.commit(change);
        }
        Some(
            self.controller
                .as_ref()?
                .response(&self.table, GROUP, id, self.now),
        )
    }

    fn act(&mut self, at: usize, process: &mut Process) {
        let assignment = process.member.assignment();
        if assignment != process.assignment {
            process.pending.clear();
            process.acknowledged_end = 0;
            (process.assignment, process.is_serving) = (assignment.clone(), false);
            self.streams.retain(|s| s.slave_session != process.session);
            if let AssignedReplicaRole::Lead(epoch) = assignment {
                let former = self.masters.insert(epoch, process.session);
                assert_eq!(former, None, "epoch {epoch} has two masters");
                let volume = &mut self.volumes[at];
                volume.synced = volume.log.len();
                assert!(process.member.begin_epoch(epoch, 0..volume.end()));
                volume.save(&process.member);
                process.member.lead(epoch, self.now);
            }
        }

        match assignment {
            AssignedReplicaRole::Wait => {}
            AssignedReplicaRole::Lead(epoch) => self.lead(at, process, epoch),
            AssignedReplicaRole::Follow(epoch, master) => {
                self.follow(at, process, epoch, master.for_brokers.parse().unwrap());
            }
        }

        let volume = &mut self.volumes[at];
        if self.rng.u8(..10) == 0 {
            volume.synced = volume.log.len();
            volume.save(&process.member);
        }
    }

    fn lead(&mut self, at: usize, process: &mut Process, epoch: u64) {
        let now = self.now;
        let mode = self.mode;
        let end = self.volumes[at].end();
        let start = process.member.epochs().last_start();
        let must_resign = process.member.successor().is_some();
        let tracker = process.member.tracker(epoch).unwrap();
        let is_own =
            |stream: &Stream| (stream.master_session, stream.epoch) == (process.session, epoch);
        let mut streams = std::mem::take(&mut self.streams);

        for stream in streams.iter_mut().filter(|stream| is_own(stream)) {
            if !self.reaches(at, stream.slave) || self.is_delayed() {
                continue;
            }
            for (position, echo) in stream.up.drain(..) {
                tracker.report(stream.connection, position, end, now);
                if let Some(sent_at) = echo {
                    tracker.confirm_heartbeat(stream.connection, sent_at);
                }
            }
            let slave = self.processes[stream.slave].as_ref();
            if slave.is_none_or(|slave| slave.session != stream.slave_session) {
                tracker.disconnect(stream.connection);
            }
        }

        process.wants_heartbeat = tracker.review(now, || end);
        let marks = tracker.update_watermarks(mode.required);
        process.is_serving |= marks.confirm_offset >= start;
        let log = &mut self.volumes[at].log;
        if process.is_serving && marks.has_enough_in_sync_replicas && !must_resign {
            for _ in 0..self.rng.u8(..3) {
                self.serial += 1;
                process.pending.push_back(log.len() as u64);
                log.push(self.serial);
                self.copies.insert(self.serial, BTreeSet::from([at]));
            }
        }

        let confirm = marks.confirm_offset.min(log.len() as u64);
        for stream in streams.iter_mut().filter(|stream| is_own(stream)) {
            stream
                .down
                .push_back((log[stream.next..].to_vec(), confirm, now));
            stream.next = log.len();
        }

        self.streams = streams;
        let is_deposed = self.state().epoch > epoch;

        // If the election has not fenced the former master, that master keeps serving until it
        // learns of the election.
        if is_deposed && !self.is_fenced(epoch) {
            return;
        }
        let log = &self.volumes[at].log;
        if process.is_serving {
            for (position, message) in &self.promised {
                let is_kept = log.get(*position as usize) == Some(message);
                assert!(
                    is_kept || is_deposed,
                    "epoch {epoch} lacks message {position}"
                );
            }
            let shown = self
                .promised
                .last_key_value()
                .map_or(0, |(last, _)| last + 1);
            self.promised
                .extend((shown..confirm).map(|at| (at, log[at as usize])));
            for position in (0..confirm).rev().take(3) {
                let message = log[position as usize];
                assert_eq!(
                    self.promised.get(&position),
                    Some(&message),
                    "two logs were shown"
                );
            }
        }

        let has_lease = marks.has_enough_in_sync_replicas
            && marks.master_lease_until.is_some_and(|until| now < until);
        while let Some(&position) = process.pending.front() {
            if position < confirm.min(marks.min_replicas_acked_offset) {
                assert!(self.copies[&log[position as usize]].len() >= mode.required);
            } else if !mode.is_sync && has_lease {
                assert!(!is_deposed, "a former master acknowledges");
            } else {
                break;
            }
            self.acknowledged += 1;
            process.acknowledged_end = position + 1;
            process.pending.pop_front();
        }

        if must_resign {
            process.member.resign(epoch, log.len() as u64);
        }
        if process.member.last_report().activity == ReplicaActivityInEpoch::Resigned && !is_deposed
        {
            // A planned change of master must keep all acknowledged messages, even with
            // asynchronous replication.
            let acknowledged = 0..process.acknowledged_end;
            self.promised
                .extend(acknowledged.map(|at| (at, log[at as usize])));
        }
    }

    /// Whether the master of `epoch` is fenced, that is, can no longer confirm messages. This is
    /// the case if the next election chose a member whose acknowledgement the old master needs for
    /// every message.
    fn is_fenced(&self, epoch: u64) -> bool {
        self.state().epoch == epoch + 1 && self.state().election.reason.is_clean()
    }

    fn follow(&mut self, at: usize, process: &mut Process, epoch: u64, master: usize) {
        let now = self.now;
        let own = |stream: &Stream| stream.slave_session == process.session;
        let Some(index) = self.streams.iter().position(own) else {
            return self.connect(at, process, epoch, master);
        };
        let is_flowing = self.reaches(at, master) && !self.is_delayed();
        let stream = &mut self.streams[index];
        let volume = &mut self.volumes[at];

        while let Some((messages, confirm, sent_at)) = stream.down.pop_front_if(|_| is_flowing) {
            for message in &messages {
                self.copies.entry(*message).or_default().insert(at);
            }
            volume.log.extend(messages);
            let may_confirm = process.member.master_heard(epoch, now);
            stream
                .up
                .push_back((volume.end(), may_confirm.then_some(sent_at)));
            process
                .member
                .apply_master_confirm_offset(epoch, confirm, volume.end());
            stream.heard_at = now;
        }

        let is_open = |master: &Process| {
            master.session == stream.master_session && master.member.leading_epoch() == Some(epoch)
        };
        let has_closed = is_flowing && !self.processes[master].as_ref().is_some_and(is_open);
        if has_closed || now - stream.heard_at > STREAM_TIMEOUT {
            self.streams.remove(index);
            process.member.master_disconnected(epoch, false);
        }
    }

    fn connect(&mut self, at: usize, process: &mut Process, epoch: u64, master: usize) {
        if !self.reaches(at, master) {
            return;
        }
        let member = &mut process.member;
        let Some(leader) = &mut self.processes[master] else {
            return member.master_disconnected(epoch, true);
        };

        if leader.is_frozen || leader.member.leading_epoch() != Some(epoch) {
            return member.master_disconnected(epoch, false);
        }
        let [own, other] = self.volumes.get_disjoint_mut([at, master]).unwrap();
        let equal = own.log.iter().zip(&other.log).take_while(|(a, b)| a == b);
        let equal = equal.count();
        let common = member.common_end(own.end(), leader.member.epochs(), other.end());
        assert!(
            common.is_none_or(|common| common <= equal as u64),
            "epochs hide a difference"
        );

        if common.is_none() {
            member.distrust();
        }
        own.log
            .truncate(common.map_or(equal, |common| common as usize));
        own.synced = own.synced.min(own.log.len());
        assert!(member.adopt(leader.member.epochs().clone()));

        own.save(member);
        let tracker = leader.member.tracker(epoch).unwrap();
        self.streams.push(Stream {
            master_session: leader.session,
            slave: at,
            slave_session: process.session,
            epoch,
            connection: tracker.connect(id_of(at), own.end(), other.end(), self.now),
            next: own.log.len(),
            heard_at: self.now,
            down: VecDeque::new(),
            up: VecDeque::new(),
        });
    }

    /// Ends all faults, and checks that the group recovers: it must have a master, all members must
    /// be in sync, and their logs must be equal.
    pub(crate) fn settle(&mut self) -> usize {
        self.delays = 0;
        self.heal();
        self.run(Duration::from_secs(8));

        // If the group has abandoned a member's log, do what the member's status recommends: empty
        // its volume.
        for at in 0..self.mode.members {
            let process = self.processes[at].as_ref().unwrap();
            if process
                .member
                .problem()
                .is_some_and(|p| p.contains("empty this member's volume"))
            {
                self.replace_volume(at, Volume::default());
                self.start(at);
            }
        }

        self.run(Duration::from_secs(2));
        let before = self.acknowledged;
        self.run(Duration::from_secs(2));
        assert_eq!(self.problem(), None);
        let master = self.master().expect("no master");
        assert!(self.acknowledged > before, "no sends");
        assert_eq!(self.state().in_sync.len(), self.mode.members);
        for volume in &self.volumes {
            assert!(self.volumes[master].log.starts_with(&volume.log));
        }
        master
    }
}
