//! One simulated history of a broker group. A seed determines the mode, the mix of operations, and
//! their sequence.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use config::broker::{BrokerRole, FlushDiskType};
use fastrand::Rng;
use harness::Volume;
use protocol::{RemotingCommand, response_code};
use store::{MessageStore, StoreBackgroundTaskKind};
use tempfile::TempDir;
use tokio::time::Instant;

use super::client_state::{PoppedMessage, Producers};
use super::connection::ResponseFuture;
use super::link::{SharedLink, ha_steps};
use super::model::{
    COMPACTED_TOPIC, Event, Fork, LITE_PARENT, MAX_QUEUES, Model, Name, PULL_RETRIES, TOPICS,
};
use super::process::{BackgroundStep, Environment, Mode, SimulatedBroker};

const OPERATIONS_PER_HISTORY: usize = 120;

/// Name, weight and function of an operation.
type Operation = (&'static str, u32, fn(&mut History));

/// The operations from which a history draws. Each history omits some operations and prefers
/// others. This way, the histories reach states that an even mix would not.
const OPERATIONS: &[Operation] = &[
    ("send", 16, History::send_plain),
    ("send a batch", 4, History::send_batch),
    ("send to a light queue", 2, History::send_light),
    ("send a key", 4, History::send_compacted),
    ("send with a level", 8, History::send_with_level),
    ("send with a time", 8, History::send_with_time),
    ("recall", 4, History::recall),
    ("prepare", 6, History::prepare_transaction),
    ("end a transaction", 4, History::end_transaction),
    ("answer checks", 4, History::answer_checks),
    ("pull", 12, History::pull),
    ("pop", 12, History::pop),
    ("acknowledge", 10, History::acknowledge),
    ("delete a topic", 1, History::recreate_topic),
    ("delete a group", 1, History::recreate_group),
    ("change the queues", 1, History::change_queues),
    ("reset", 2, History::reset),
    ("set a mode", 1, History::set_request_mode),
    ("change a user", 1, History::change_user),
    ("back up", 2, History::back_up),
    ("restore", 1, History::restore),
    ("stop the master", 1, History::stop_master),
    ("kill the master", 1, History::kill_master),
    ("cut the master's power", 2, History::cut_master_power),
    ("empty the master", 1, History::empty_master_volume),
    ("promote the slave", 2, History::promote_slave),
    ("let the slave act", 1, History::let_slave_act),
    ("commit to a stale slave", 1, History::commit_to_stale_slave),
    ("fail the slave", 2, History::fail_slave),
    ("partition", 3, History::partition),
    ("fill a disk", 1, History::fill_disk),
    ("expire files", 3, History::expire_files),
    ("set the clock", 1, History::set_clock),
];

/// One history in this many has lite topics.
const HISTORIES_PER_LITE: u64 = 5;
/// The additional operations of a history with lite topics. None of them is ever omitted.
const LITE_OPERATIONS: &[Operation] = &[
    ("send to a lite topic", 40, History::send_lite),
    ("subscribe", 24, History::subscribe),
    ("unsubscribe", 6, History::unsubscribe),
    ("let subscriptions expire", 1, History::expire_subscriptions),
    ("pop lite topics", 60, History::pop_lite),
    ("acknowledge", 24, History::acknowledge),
    ("put a message off", 10, History::put_off),
    (
        "delete a group of lite topics",
        2,
        History::recreate_lite_group,
    ),
    ("delete their parent", 1, History::recreate_lite_parent),
    ("let lite topics age", 5, History::let_lite_topics_age),
    ("expire lite topics", 10, History::expire_lite_topics),
    ("interrupt an expiry", 2, History::interrupt_expiry),
];

/// The background operations, which every history includes.
const BACKGROUND: &[Operation] = &[
    ("work", 70, History::background_work),
    ("wait", 16, History::let_time_pass),
    ("replicate", 24, History::replicate),
];

/// Called with a response that reports success.
pub(super) type ResponseHandler = Box<dyn FnOnce(&mut History, &RemotingCommand)>;

/// A request that has no response yet, because the response waits for the log to be flushed or
/// replicated.
pub(super) struct PendingRequest {
    response: ResponseFuture,
    /// A successful response promises that the log's records up to this position are never lost.
    promised_end: u64,
    on_success: ResponseHandler,
}

pub(super) struct History {
    pub(super) rng: Rng,
    pub(super) trace: Vec<String>,
    pub(super) model: Model,
    pub(super) pending: Vec<PendingRequest>,
    pub(super) producers: Producers,
    /// Messages that consumers have popped and not acknowledged.
    pub(super) popped: Vec<PoppedMessage>,
    /// The topics that the administrator wants, with their numbers of queues.
    pub(super) topics: BTreeMap<Name, i32>,
    pub(super) master: Option<SimulatedBroker>,
    pub(super) slave: Option<SimulatedBroker>,
    pub(super) master_volume: Volume,
    pub(super) slave_volume: Volume,
    /// Set if the slave may lack messages, for example after it has lost its volume. The slave
    /// cannot replace the master until the slave's log has reached this position.
    pub(super) slave_lacks_until: Option<u64>,
    /// The events in the part of the log that the master has lost. They are kept until the slave
    /// has also truncated that part of its log.
    pub(super) slave_fork: Option<Fork>,
    pub(super) backup: Volume,
    /// The end of the backup's log, if that log is a prefix of the master's.
    pub(super) backup_end: Option<u64>,
    pub(super) environment: Environment,
    _directory: TempDir,
}

impl History {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let (has_slave, master_role) = match seed % 3 {
            0 => (false, BrokerRole::AsyncMaster),
            1 => (true, BrokerRole::AsyncMaster),
            _ => (true, BrokerRole::SyncMaster),
        };
        let flush = match rng.u8(..3) {
            0 => FlushDiskType::SyncFlush,
            _ => FlushDiskType::AsyncFlush,
        };
        let mode = Mode {
            has_slave,
            master_role,
            flush,
            writes_at_once: seed % 4 == 1,
            transaction_check_max: if seed % 4 == 2 { 1 } else { 1_000 },
        };
        let mut runtime = tokio::runtime::Builder::new_current_thread();

        // Prefer an in-memory file system, where syncing the config files costs nothing.
        let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let directory = directory.unwrap();
        let volume = |name| Volume::new(directory.path().join(name));
        let topics = TOPICS.map(|topic| (topic, MAX_QUEUES)).into_iter();
        Self {
            rng,
            trace: vec![format!("{mode:?}")],
            model: Model::default(),
            pending: Vec::new(),
            producers: Producers::default(),
            popped: Vec::new(),
            topics: topics
                .chain([(COMPACTED_TOPIC, 1), (PULL_RETRIES, 1)])
                .chain(
                    (seed + 1)
                        .is_multiple_of(HISTORIES_PER_LITE)
                        .then_some((LITE_PARENT, 1)),
                )
                .collect(),
            master: None,
            slave: None,
            master_volume: volume("0"),
            slave_volume: volume("1"),
            slave_lacks_until: None,
            slave_fork: None,
            backup: volume("backup"),
            backup_end: None,
            environment: Environment {
                mode,
                runtime: Rc::new(runtime.enable_time().build().unwrap()),
                time: Arc::default(),
                link: SharedLink::default(),
            },
            _directory: directory,
        }
    }

    pub(super) fn run(&mut self) {
        self.install();
        let mut mix = BACKGROUND.to_vec();
        for &(name, weight, operation) in OPERATIONS {
            mix.push((name, weight * self.choose(&[0, 1, 1, 3]), operation));
        }
        if self.topics.contains_key(LITE_PARENT) {
            mix.extend(LITE_OPERATIONS);
        }
        let total: u32 = mix.iter().map(|(_, weight, _)| weight).sum();

        for _ in 0..OPERATIONS_PER_HISTORY {
            let mut ticket = self.rng.u32(..total);
            let is_drawn = |(_, weight, _): &&Operation| {
                let rest = ticket.checked_sub(*weight);
                ticket = rest.unwrap_or(0);
                rest.is_none()
            };
            let (name, _, operation) = mix.iter().find(is_drawn).unwrap();
            self.environment.time.advance(self.rng.i64(1..50));
            self.announce(name);
            operation(self);
        }

        self.announce("repeat all decisions");
        self.repeat_decisions();
        self.finish();
    }

    pub(super) fn choose<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.rng.usize(..values.len())]
    }

    /// Returns true once in `calls` calls, on average.
    pub(super) fn one_in(&mut self, calls: u32) -> bool {
        self.rng.u32(..calls) == 0
    }

    /// Begins a paragraph of the trace.
    pub(super) fn announce(&mut self, name: &str) {
        let time = self.now_ms();
        let end = self.log_end();
        self.trace.push(format!("{name} (time {time}, log {end})"));
    }

    pub(super) fn note(&mut self, text: std::fmt::Arguments<'_>) {
        self.trace.push(format!("    {text}"));
    }

    pub(super) fn now_ms(&self) -> i64 {
        self.environment.time.now_ms()
    }

    pub(super) fn master(&self) -> &SimulatedBroker {
        self.master.as_ref().unwrap()
    }

    pub(super) fn store(&self) -> &MessageStore {
        &self.master().state.store
    }

    pub(super) fn log_end(&self) -> u64 {
        self.store().appended_offset()
    }

    /// Records in the model an event that a step has caused. `begin` is the end of the log before
    /// that step.
    pub(super) fn record(&mut self, begin: u64, event: Event) {
        let step = begin..self.log_end();
        self.note(format_args!("{event:?} in {step:?}"));
        self.model.record(event, step);
    }

    /// Finishes a step on the master. This must be called after every step. `begin` is where the
    /// log ended before the step.
    pub(super) fn end_step(&mut self, begin: u64) {
        assert_eq!(self.store().poisoned(), None);
        self.model.expired_below = self.model.expired_below.max(self.store().min_phy_offset());
        if self.log_end() > begin {
            self.observe_arrivals(begin);
        }
        self.environment.finish_tasks();
        for mut request in std::mem::take(&mut self.pending) {
            match self.environment.poll(&mut request.response) {
                Some(response) => self.receive(request.promised_end, &response, request.on_success),
                None => self.pending.push(request),
            }
        }
        if let Some(slave) = &self.slave
            && self.environment.link.is_connected()
        {
            let end = slave.state.store.confirm_offset();
            self.slave_lacks_until.take_if(|until| *until <= end);
        }
    }

    /// Sends a request whose response gives no durability guarantee, and waits for the response.
    pub(super) fn call(&self, request: RemotingCommand) -> RemotingCommand {
        let response = self.master().connection.request(request);
        self.environment.complete(response).unwrap()
    }

    /// Sends a request whose response may have to wait for later steps. If handling the request has
    /// appended anything to the log, records the given events and returns true.
    pub(super) fn submit(
        &mut self,
        request: RemotingCommand,
        events: impl IntoIterator<Item = Event>,
        on_success: ResponseHandler,
    ) -> bool {
        let begin = self.log_end();
        let needs_slave = request.code == protocol::request_code::END_TRANSACTION;
        let mut response = self.master().connection.request(request);
        if let Some(arrived) = self.environment.poll(&mut response) {
            response = Box::pin(std::future::ready(Ok(arrived)));
        }
        self.environment.finish_tasks();
        let is_appended = self.log_end() > begin;

        for event in events.into_iter().filter(|_| is_appended) {
            self.record(begin, event);
        }

        // Some requests succeed on a synchronous master whose slave is disconnected. Their
        // responses guarantee nothing.
        let Environment { mode, link, .. } = &self.environment;
        let is_promised =
            is_appended && (needs_slave || !mode.is_sync_pair() || link.is_connected());
        self.pending.push(PendingRequest {
            response,
            promised_end: if is_promised { self.log_end() } else { 0 },
            on_success,
        });
        self.end_step(begin);
        is_appended
    }

    fn receive(&mut self, promised_end: u64, response: &RemotingCommand, then: ResponseHandler) {
        if response.code == response_code::SUCCESS {
            self.note(format_args!("success up to {promised_end}"));
            self.model.acknowledged_end = self.model.acknowledged_end.max(promised_end);
            then(self, response);
        } else {
            let remark = response.remark.as_deref().unwrap_or_default();
            self.note(format_args!("response {}: {remark}", response.code));
        }
    }

    /// Runs one background step on the master. Returns whether the thread that normally runs this
    /// step would have more work right away.
    pub(super) fn step_master(&mut self, step: BackgroundStep) -> bool {
        let begin = self.log_end();
        let min = self.store().min_phy_offset();
        let goes_on = self.master.as_mut().unwrap().step(step);
        if self.log_end() > begin {
            let end = self.log_end();
            self.note(format_args!("{step:?} has appended {begin}..{end}"));
        }
        if step == BackgroundStep::StateLog {
            self.model
                .record(Event::OffsetsLogged, begin..self.log_end());
        }
        self.end_step(begin);
        if self.store().min_phy_offset() > min {
            let min = self.store().min_phy_offset();
            self.note(format_args!("the log begins at {min}"));
            self.check_queues(self.store());
        }
        goes_on
    }

    pub(super) fn step_slave(&mut self, step: BackgroundStep) -> bool {
        let goes_on = self.slave.as_mut().is_some_and(|slave| slave.step(step));
        if step == BackgroundStep::StateLog && self.is_slave_caught_up() {
            let steps = ha_steps(self.slave.as_ref().unwrap(), Some(self.master()));
            self.environment.complete(steps.sync_metadata());
            self.check_slave();
        }
        goes_on
    }

    fn background_work(&mut self) {
        use BackgroundStep::*;
        let step = self.choose(&[
            Store(StoreBackgroundTaskKind::RequestedFlush),
            Store(StoreBackgroundTaskKind::RequestedFlush),
            Store(StoreBackgroundTaskKind::Flush),
            Store(StoreBackgroundTaskKind::Dispatch),
            Store(StoreBackgroundTaskKind::SyncQueues),
            Store(StoreBackgroundTaskKind::Clean),
            StateLog,
            StateLog,
            Export,
            WriteConfigFiles,
            Compaction,
            Timers,
            Timers,
            Timers,
            DelayLevels,
            DelayLevels,
            Transactions,
            Transactions,
            Leases,
            Leases,
        ]);

        self.note(format_args!("{step:?}"));
        self.step_master(step);
        if self.slave.is_some() && self.rng.bool() {
            self.note(format_args!("the same on the slave"));
            self.step_slave(step);
        }
    }

    /// Advances the time. Nothing runs meanwhile, so a long interval is equivalent to frozen
    /// brokers.
    fn let_time_pass(&mut self) {
        let most = self.choose(&[1_000, 4_000, 4_000, 15_000]);
        self.environment.time.advance(self.rng.i64(0..most));
        if self.one_in(4) {
            let state = &self.master().state;
            let replicated = state.replicas.replicated_position();
            state
                .pending_send_acks
                .expire_replicated(Instant::now(), replicated);
            self.end_step(self.log_end());
        }
    }

    fn replicate(&mut self) {
        if !self.environment.mode.has_slave {
            return;
        }
        if !self.environment.link.is_flowing() && self.one_in(3) {
            self.reconnect();
        }
        let most = self.choose(&[300, 3_000, u64::MAX]);
        let bytes = self.rng.u64(1..most);
        self.transfer(bytes);
    }

    pub(super) fn transfer(&mut self, bytes: u64) {
        self.environment.link.transfer(bytes);
        if let Some(end) = self
            .slave
            .as_ref()
            .map(|slave| slave.state.store.written_offset())
        {
            self.note(format_args!("the slave has {end}"));
        }
        self.end_step(self.log_end());
    }

    pub(super) fn is_slave_caught_up(&self) -> bool {
        let is_at_end =
            |slave: &SimulatedBroker| slave.state.store.written_offset() == self.log_end();
        self.environment.link.is_flowing() && self.slave.as_ref().is_some_and(is_at_end)
    }
}

impl Drop for History {
    /// Breaks the reference cycle between the link and the brokers' clocks, which would keep the
    /// brokers' files open.
    fn drop(&mut self) {
        self.environment.link.close();
    }
}
