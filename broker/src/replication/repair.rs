//! Repairs corrupted parts of this broker's log from the other members of its group, and runs the
//! scrubber that looks for such parts. See `docs/adr/0029-corruption.md`.
//!
//! Any member can ask any other, whatever their roles are. The request returns raw bytes, and the
//! store of the member that asks verifies them.

mod startup;
mod startup_server;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::node::role::ReplicaRole;
use config::broker::{BrokerConfig, BrokerRole};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use protocol::{RemotingCommand, response_code};
use remoting::RemotingClient;
use runtime::task::spawn_blocking;
use store::{
    CorruptedRange, LogCopy, MessageStore, RepairOutcome, RepairPlan, StoppedLog, StoreError,
};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

pub(crate) use self::startup::{
    repair_before_recovery, repair_unreadable_block, repair_until_opened,
};
use super::dledger::service::DLedgerHandle;
use super::ha::registered_members;

/// Asks a member of the same group for a range of its log. Upstream does not use this code.
pub(crate) const HA_READ_LOG: i32 = 21_006;
/// The maximum number of bytes in one response to [`HA_READ_LOG`].
const MAX_READ_BYTES: u64 = 1 << 20;
/// The response field with the member's confirm offset. A member that is still starting omits it.
const CONFIRM_OFFSET: &str = "confirmOffset";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before the members are asked again about a range that is still corrupted.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long the scrubber waits after the broker has started, so that it does not compete for the
/// disk with reconnecting consumers.
const SCRUB_START_DELAY: Duration = Duration::from_mins(1);
/// How many bytes the scrubber verifies between two pauses.
const SCRUB_STEP_BYTES: u64 = 1 << 20;
/// The longest pause between two steps of the scrubber, so that a small log is verified soon.
const MAX_SCRUB_PAUSE: Duration = Duration::from_secs(1);

/// A log that is repaired from other members, and from which they repair their logs. Both methods
/// may block.
trait RepairableLog: Send + Sync + 'static {
    /// Returns up to `max_bytes` unverified bytes, or none if the log does not contain `position`.
    fn read_raw(&self, position: u64, max_bytes: usize) -> Result<Vec<u8>, StoreError>;

    /// Repairs the range of `plan` from `copy`, like [`MessageStore::repair`].
    fn repair_from(&self, plan: &RepairPlan, copy: &LogCopy) -> Result<RepairOutcome, StoreError>;
}

impl RepairableLog for MessageStore {
    fn read_raw(&self, position: u64, max_bytes: usize) -> Result<Vec<u8>, StoreError> {
        let has_position = (self.min_phy_offset()..self.written_offset()).contains(&position)
            && !self.is_file_missing(position);

        let mut bytes = Vec::new();
        if has_position {
            self.read_range(position, max_bytes, &mut bytes)?;
        }
        Ok(bytes)
    }

    fn repair_from(&self, plan: &RepairPlan, copy: &LogCopy) -> Result<RepairOutcome, StoreError> {
        self.repair(plan, copy)
    }
}

impl RepairableLog for StoppedLog {
    fn read_raw(&self, position: u64, max_bytes: usize) -> Result<Vec<u8>, StoreError> {
        self.read_range(position, max_bytes)
    }

    fn repair_from(&self, plan: &RepairPlan, copy: &LogCopy) -> Result<RepairOutcome, StoreError> {
        self.repair(plan, copy)
    }
}

/// Serves [`HA_READ_LOG`] on a running broker. May block.
pub(crate) fn read_log(broker: &Arc<BrokerState>, request: &RemotingCommand) -> RemotingCommand {
    let store = &broker.store;
    let confirm_offset = store.confirm_offset();
    let truncation_count = store.truncation_count();

    let group = group_name(&broker.node.settings.raw_config);
    let response = read_requested_range(&**store, &group, request);

    // After a truncation during the read, the bytes may not match `confirm_offset`.
    if store.truncation_count() != truncation_count {
        return refuse("the log has just been truncated");
    }
    response.with_ext(CONFIRM_OFFSET, confirm_offset.to_string())
}

/// Responds to [`HA_READ_LOG`] from the `log` of a member of `group`. The response has the log bytes
/// in `from..to`, but may end early, for example at the end of a file or of the log. It is empty if
/// the log does not contain `from`. May block.
fn read_requested_range(
    log: &dyn RepairableLog,
    group: &str,
    request: &RemotingCommand,
) -> RemotingCommand {
    let position = |name| request.ext(name)?.parse::<u64>().ok();
    let (Some(from), Some(to)) = (position("from"), position("to")) else {
        return refuse("the fields from and to must be positions in the log");
    };

    // A broker of another group may have taken over the address of a member.
    if request.ext("group") != Some(group) {
        return refuse(&format!("this broker belongs to {group}"));
    }

    let max_bytes = to.saturating_sub(from).min(MAX_READ_BYTES) as usize;
    match log.read_raw(from, max_bytes) {
        Ok(bytes) => RemotingCommand::response(response_code::SUCCESS).with_body(bytes),
        Err(error) => refuse(&store::error_chain(&error)),
    }
}

fn refuse(remark: &str) -> RemotingCommand {
    RemotingCommand::error(response_code::SYSTEM_ERROR, remark)
}

fn group_name(config: &BrokerConfig) -> String {
    format!("{}/{}", config.broker_cluster_name, config.broker_name)
}

/// Whether `maxRepairWaitSeconds` allows giving up a range of this age. A negative setting never
/// does.
fn has_waited_enough(config: &BrokerConfig, age: Duration) -> bool {
    u64::try_from(config.max_repair_wait_seconds)
        .is_ok_and(|seconds| age >= Duration::from_secs(seconds))
}

/// Wakes the [`LogRepair`] when the store has found corruption.
#[derive(Clone, Default)]
pub(crate) struct RepairSignal(Arc<Notify>);

impl RepairSignal {
    /// Makes the store's readers wait for repairs instead of skipping corrupted records. They wait
    /// forever unless a [`LogRepair`] with this signal runs.
    pub(crate) fn hold_reads(&self, store: &MessageStore) {
        let signal = Arc::clone(&self.0);
        store.on_corruption(Box::new(move || signal.notify_one()));
    }
}

/// Reads the logs of the other members of a group.
struct LogCopyClient {
    client: RemotingClient,
    /// The result of [`group_name`].
    group: String,
}

/// A member's response to the requests for the bytes of a [`RepairPlan`].
struct FetchedCopy {
    copy: LogCopy,
    /// Whether the member is waiting for the repair of its own log, and so has not started yet.
    is_member_starting: bool,
}

impl LogCopyClient {
    fn new(client: RemotingClient, config: &BrokerConfig) -> Self {
        Self {
            client,
            group: group_name(config),
        }
    }

    /// Fetches the bytes of `plan` from a member. Returns `None` if the member does not provide
    /// them, for example because it is down or is one of Apache's brokers.
    async fn fetch_copy(&self, address: &str, plan: &RepairPlan) -> Option<FetchedCopy> {
        let (wanted, confirm_offset) = self.fetch(address, plan.wanted.clone()).await?;
        let (anchor, _) = self.fetch(address, plan.anchor.clone()).await?;
        let (preceding, _) = self.fetch(address, plan.preceding.clone()).await?;
        Some(FetchedCopy {
            copy: LogCopy {
                wanted,
                anchor,
                preceding,
                confirm_offset: confirm_offset.unwrap_or(0),
            },
            is_member_starting: confirm_offset.is_none(),
        })
    }

    /// Reads `range` from the log of the member at `address`. Returns the bytes, which may end
    /// early, and the lowest confirm offset that the member has reported during the read. That
    /// offset is `None` if a response had none.
    async fn fetch(&self, address: &str, range: Range<u64>) -> Option<(Vec<u8>, Option<u64>)> {
        let mut bytes = Vec::new();
        let mut lowest_confirm_offset = Some(u64::MAX);
        let mut position = range.start;

        while position < range.end {
            let request = RemotingCommand::request(HA_READ_LOG)
                .with_ext("group", self.group.clone())
                .with_ext("from", position.to_string())
                .with_ext("to", range.end.to_string());
            let response = self
                .client
                .invoke_or_disconnect(address, request, REQUEST_TIMEOUT)
                .await
                .ok()
                .filter(RemotingCommand::is_success)?;

            let field = response.ext(CONFIRM_OFFSET);
            let confirm_offset = field.map(str::parse::<u64>).transpose().ok()?;
            lowest_confirm_offset = lowest_confirm_offset.min(confirm_offset);
            if response.body.is_empty() {
                break;
            }
            bytes.extend_from_slice(&response.body);
            position += response.body.len() as u64;
        }
        Some((bytes, lowest_confirm_offset))
    }
}

/// Repairs the ranges that the store lists as corrupted.
pub(crate) struct LogRepair {
    broker: Arc<BrokerState>,
    client: LogCopyClient,
    signal: RepairSignal,
}

/// The other members of the group.
#[derive(Debug, Default)]
struct OtherMembers {
    /// The addresses of the other members' main ports.
    addresses: BTreeSet<String>,
    /// False if the group may have a member whose address is unknown.
    is_complete: bool,
}

impl LogRepair {
    pub(crate) fn new(broker: &Arc<BrokerState>, signal: RepairSignal) -> Self {
        Self {
            broker: Arc::clone(broker),
            client: LogCopyClient::new(
                broker.other_masters_client.clone(),
                &broker.node.settings.raw_config,
            ),
            signal,
        }
    }

    /// Repairs each corrupted range, or gives the range up as lost. Never returns.
    pub(crate) async fn run(&self, dledger: Option<&DLedgerHandle>) {
        let store = &self.broker.store;
        loop {
            // Readers keep failing while the disk does, so do not examine each of their reads.
            if store.has_failed_read() && !self.on_store(MessageStore::examine_failed_read).await {
                sleep(RETRY_INTERVAL).await;
            }

            let ranges = store.corruption_report().awaiting_repair;
            if ranges.is_empty() {
                self.signal.0.notified().await;
                continue;
            }

            let members = self.other_members(dledger).await;
            self.resolve_all(&ranges, &members).await;
        }
    }

    /// Tries to resolve each of the ranges. If none could be resolved, pauses before it returns.
    async fn resolve_all(&self, ranges: &[CorruptedRange], members: &OtherMembers) {
        let mut has_progressed = false;
        for corrupted in ranges {
            let position = corrupted.range.start;
            match self.resolve(corrupted, members).await {
                Ok(is_resolved) => has_progressed |= is_resolved,
                Err(error) => {
                    let error = store::error_chain(&error);
                    tracing::warn!(position, error, "cannot repair the commit log now");
                }
            }
        }

        if !has_progressed {
            let _ = tokio::time::timeout(RETRY_INTERVAL, self.signal.0.notified()).await;
        }
    }

    /// Repairs at least a part of a corrupted range, or gives the range up as lost. Returns false
    /// if neither is possible yet, because a member that may have an intact copy has not provided
    /// it.
    async fn resolve(
        &self,
        corrupted: &CorruptedRange,
        members: &OtherMembers,
    ) -> Result<bool, StoreError> {
        let start = corrupted.range.start;

        // There is no plan if the range is no longer corrupted.
        let Some(plan) = self.on_store(move |store| store.plan_repair(start)).await? else {
            return Ok(true);
        };

        // Try the copy in this broker's own cache before asking other members.
        if let Some(copy) = self.broker.store.cached_copy(&plan)
            && self.repair(&plan, copy).await? == RepairOutcome::Repaired
        {
            return Ok(true);
        }

        // Ask all members at once, so that one that is down does not delay the repair.
        let mut copies: FuturesUnordered<_> = members
            .addresses
            .iter()
            .map(|address| self.client.fetch_copy(address, &plan))
            .collect();

        // A member may still have an intact copy if it is missing from the list, or if asking it
        // was inconclusive. So may this broker, if its disk becomes readable again.
        let mut may_have_copy = !members.is_complete || plan.is_unreadable();
        while let Some(response) = copies.next().await {
            let outcome = match response {
                Some(fetched) => self.repair(&plan, fetched.copy).await?,
                None => RepairOutcome::Undecided,
            };
            match outcome {
                RepairOutcome::Repaired => return Ok(true),
                RepairOutcome::NoIntactCopy => {}
                RepairOutcome::Undecided => may_have_copy = true,
            }
        }
        drop(copies);

        // No member has provided an intact copy. Give the range up, unless a member may still have
        // one and `maxRepairWaitSeconds` has not passed.
        if may_have_copy && !has_waited_enough(&self.broker.node.config(), corrupted.age) {
            return Ok(false);
        }
        self.on_store(move |store| store.give_up(&plan)).await?;
        Ok(true)
    }

    async fn repair(&self, plan: &RepairPlan, copy: LogCopy) -> Result<RepairOutcome, StoreError> {
        let plan = plan.clone();
        self.on_store(move |store| store.repair(&plan, &copy)).await
    }

    async fn on_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&MessageStore) -> T + Send + 'static,
    ) -> T {
        on_store(&self.broker.store, work).await
    }

    /// Finds the other members of the group. They are listed in the Raft membership or in the
    /// controller's state. With fixed roles, they have to be discovered.
    async fn other_members(&self, dledger: Option<&DLedgerHandle>) -> OtherMembers {
        let broker = &self.broker;
        if broker.node.settings.dledger.is_some() {
            let Some(addresses) = dledger.and_then(DLedgerHandle::other_main_addresses) else {
                return OtherMembers::default();
            };
            return OtherMembers {
                is_complete: addresses.iter().all(Option::is_some),
                addresses: addresses.into_iter().flatten().collect(),
            };
        }

        let Some(election) = broker.controller_mode_state.get() else {
            return self.discover_other_members().await;
        };
        let own_address = broker.node.address();
        let replica = election.replica();
        let members = replica.state().map(|state| state.members.values());
        OtherMembers {
            is_complete: members.is_some(),
            addresses: members
                .into_iter()
                .flatten()
                .filter(|member| member.for_clients != own_address)
                .map(|member| member.for_brokers.clone())
                .collect(),
        }
    }

    /// Finds the other members without a membership list, as in a group with fixed roles. The name
    /// servers supply the running members, and the settings give a lower bound for the number of
    /// members.
    async fn discover_other_members(&self) -> OtherMembers {
        let broker = &self.broker;
        let config = broker.node.config();

        // `registered` is `None` if no name server answers. If no name servers are configured, no
        // answer is missing, so the result is an empty list.
        let registered = if config.namesrv_addr.is_empty() {
            Some(Default::default())
        } else {
            registered_members(&config, broker.namesrv_client.clone()).await
        };
        let has_name_server_answered = registered.is_some();

        let mut client_addresses: BTreeSet<String> =
            registered.unwrap_or_default().into_keys().collect();

        // The name servers do not list a master that is still starting. So a slave adds the master
        // that it follows, or else the one that has polled it most recently.
        let role = broker.node.role.current();
        let starting_master = broker.replicas.starting_master();
        if role.role == ReplicaRole::Slave {
            let announced = starting_master.as_ref().map(|master| &master.for_clients);
            client_addresses.extend(role.master.address.as_ref().or(announced).cloned());
        }
        client_addresses.extend(broker.replicas.slave_addresses());
        client_addresses.remove(&broker.node.address());

        // Estimate how many other members the group has, to tell whether the list is complete. Use
        // the highest of three lower bounds: `totalReplicas` minus this broker, the number of
        // recently connected slaves, and 1 if this broker is a slave or a synchronous master.
        let expected_count = (config.total_replicas.unsigned_abs() as usize)
            .saturating_sub(1)
            .max(usize::from(config.broker_role != BrokerRole::AsyncMaster))
            .max(broker.replicas.recent_slave_count());

        // For each member, prefer the address that it has for other brokers, if that is known.
        let address_for_brokers = |address: String| match &starting_master {
            Some(master) if master.for_clients == address => master.for_brokers.clone(),
            _ => broker
                .replicas
                .address_for_brokers(&address)
                .unwrap_or(address),
        };
        OtherMembers {
            is_complete: has_name_server_answered && client_addresses.len() >= expected_count,
            addresses: client_addresses
                .into_iter()
                .map(address_for_brokers)
                .collect(),
        }
    }
}

/// Verifies the whole log once in each `scrubIntervalHours`. Returns only if that setting is 0.
pub(crate) async fn scrub(broker: &BrokerState) {
    let hours = broker.node.settings.raw_config.scrub_interval_hours;
    let interval = Duration::from_hours(hours.unsigned_abs().into());
    if interval.is_zero() {
        return;
    }

    let store = &broker.store;
    sleep(SCRUB_START_DELAY).await;
    loop {
        let started_at = Instant::now();
        let mut remaining = on_store(store, MessageStore::begin_scrub).await;

        // Choose the pause between steps so that a pass over the whole log takes at most
        // `interval`. Use the same pause if this pass only finishes one that a restart interrupted.
        let log_bytes = remaining.end.saturating_sub(store.min_phy_offset());
        let step_count = log_bytes.div_ceil(SCRUB_STEP_BYTES).max(1);
        let pause = interval.div_f64(step_count as f64).min(MAX_SCRUB_PAUSE);
        let is_whole_log = remaining.start <= store.min_phy_offset();

        while !remaining.is_empty() {
            let next_step_at = Instant::now() + pause;
            remaining = on_store(store, move |store| {
                if let Err(error) = store.scrub(&mut remaining, SCRUB_STEP_BYTES) {
                    let error = store::error_chain(&error);
                    tracing::error!(error, "the scrubber cannot verify a file of the commit log");
                }
                remaining
            })
            .await;
            sleep_until(next_step_at).await;
        }

        // After a pass over the whole log, wait until the next pass is due. After a pass that only
        // finished an interrupted one, begin the next pass at once, because it is unknown when the
        // earlier part of the log was verified.
        if is_whole_log {
            sleep_until(started_at + interval).await;
        }
    }
}

/// Runs `work` on a thread that may block.
async fn on_store<S: Send + Sync + 'static, T: Send + 'static>(
    store: &Arc<S>,
    work: impl FnOnce(&S) -> T + Send + 'static,
) -> T {
    let store = Arc::clone(store);
    match spawn_blocking(move || work(&store)).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down, and will drop this task.
        Err(_) => std::future::pending().await,
    }
}
