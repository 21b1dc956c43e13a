//! The command `promote`, and what other commands show about groups with failover.

use std::time::{Duration, Instant};

use admin::{AdminClient, AdminError};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use futures::future::join_all;
use protocol::body::{DLedgerState, DLedgerStatus};
use protocol::controller::{
    BrokerGroupFailoverStatus, ControllerBrokerGroupState, ReplicaFailoverStatus, ReplicaId,
};
use protocol::response_code::{self, REQUEST_CODE_NOT_SUPPORTED};

use crate::confirm::ConfirmArgs;
use crate::output::{TextTable, time};

/// Limit for a server that is only asked what it is.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Limit of the wait for the new leader of a dledger group.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit of the wait for the new master in the routes.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Args, Debug)]
pub(crate) struct PromoteToMasterArgs {
    /// Broker name, as in `cluster list`
    group: String,
    /// The new master: its address, or its id such as `2` or `n1` (default: the best other member)
    #[arg(long, value_name = "MEMBER")]
    to: Option<String>,
    /// If the master is gone, also take a member that may lack acknowledged messages
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// Who decides the role of a broker.
pub(crate) enum QueriedBrokerElectionStatus {
    Controller(Box<ReplicaFailoverStatus>),
    DLedger(Box<DLedgerStatus>),
    Fixed,
}

impl QueriedBrokerElectionStatus {
    pub(crate) async fn of(admin: &AdminClient, broker: &str) -> admin::Result<Self> {
        let is_other_mode = |error: &AdminError| {
            let codes = [REQUEST_CODE_NOT_SUPPORTED, response_code::SYSTEM_ERROR];
            error.code().is_some_and(|code| codes.contains(&code))
        };
        match admin.failover_status(broker).await {
            Err(error) if is_other_mode(&error) => {}
            status => return Ok(Self::Controller(Box::new(status?))),
        }
        match admin.dledger_status(broker).await {
            Err(error) if is_other_mode(&error) => Ok(Self::Fixed),
            status => Ok(Self::DLedger(Box::new(status?))),
        }
    }
}

pub(crate) fn fixed_roles_error(name: &str) -> anyhow::Error {
    anyhow!(
        "{name} has a fixed role, so no slave can be promoted: turn on spec.broker.failover, or enableControllerMode in broker.conf (docs/failover.md)"
    )
}

pub(crate) async fn promote(admin: &AdminClient, args: &PromoteToMasterArgs) -> Result<()> {
    args.confirm.confirm_loss(args.accept_loss)?;
    let (group, to) = (args.group.as_str(), args.to.as_deref());
    let mut registered = admin.cluster_info().await?.broker_addr_table;
    let addresses = (registered.remove(group))
        .map_or_else(Vec::new, |data| data.broker_addrs.into_values().collect());
    let impatient = admin.clone().with_timeout(PROBE_TIMEOUT);
    let modes = join_all(
        addresses
            .iter()
            .map(|at| QueriedBrokerElectionStatus::of(&impatient, at)),
    )
    .await;
    let mut dledger = Vec::new();
    let (mut is_fixed, mut has_controller, mut failure) = (false, false, None);
    for (address, mode) in addresses.iter().zip(modes) {
        match mode {
            Ok(QueriedBrokerElectionStatus::Controller(_)) => has_controller = true,
            Ok(QueriedBrokerElectionStatus::DLedger(status)) => {
                dledger.push((address.as_str(), *status))
            }
            Ok(QueriedBrokerElectionStatus::Fixed) => is_fixed = true,
            Err(error) => failure = Some(error),
        }
    }
    if is_fixed && !has_controller {
        return Err(fixed_roles_error(group));
    }
    if !dledger.is_empty() {
        let leaders = dledger
            .iter()
            .filter(|(_, s)| s.state == DLedgerState::Leader);
        let leader = leaders.max_by_key(|(_, status)| status.term);
        let (leader, _) = leader.with_context(|| no_dledger_leader(group))?;
        let named = dledger.iter().find(|(address, _)| Some(*address) == to);
        let to = named.map(|(_, status)| status.self_id.as_str()).or(to);
        let id = transfer_leadership(admin, leader, to, args.accept_loss).await?;
        let new = dledger.iter().find(|(_, status)| status.self_id == id);
        if let Some((address, _)) = new {
            await_registration(admin, group, address).await;
        }
        return Ok(());
    }
    // Members without a master may not be registered, so only the controller knows the group.
    let groups = match admin.controller_groups().await {
        Err(error) if error.code() == Some(REQUEST_CODE_NOT_SUPPORTED) && !has_controller => {
            Vec::new()
        }
        groups => groups?,
    };
    let Some(status) = groups.iter().find(|status| status.broker_name == group) else {
        return Err(failure.map_or_else(
            || anyhow!("there is no broker {group}; `rocketctl cluster list` shows the names"),
            Into::into,
        ));
    };
    let member = to.map(|to| member_id(status, to)).transpose()?;
    let address = elect(admin, group, member, args.accept_loss).await?;
    await_registration(admin, group, &address).await;
    Ok(())
}

pub(crate) fn no_dledger_leader(group: &str) -> String {
    format!("{group} has no leader that could hand over: start a majority of its members")
}

fn member_id(status: &BrokerGroupFailoverStatus, wanted: &str) -> Result<ReplicaId> {
    let addresses = (status.members.iter()).map(|(id, m)| (*id, &m.report.addresses.for_clients));
    let by_address = addresses.clone().find(|(_, address)| *address == wanted);
    let by_id = wanted.parse().ok().filter(|id| *id > 0);
    by_address.map(|(id, _)| id).or(by_id).with_context(|| {
        let known: Vec<_> = addresses.map(|(id, at)| format!("{id} ({at})")).collect();
        let (group, known) = (&status.broker_name, known.join(", "));
        format!("{group} has no member {wanted}; there is {known}")
    })
}

/// Has the controller elect a master, and prints the result. Returns the master's address.
pub(crate) async fn elect(
    admin: &AdminClient,
    group: &str,
    member: Option<ReplicaId>,
    accept_loss: bool,
) -> Result<String> {
    let elected = match admin.promote(group, member, accept_loss).await {
        Err(AdminError::Refused { remark, .. }) if !remark.is_empty() => bail!("{remark}"),
        elected => elected?,
    };
    say!(
        "member {} ({}) is the master of {group} in epoch {}",
        elected.master_broker_id,
        elected.master_address,
        elected.master_epoch
    );
    if let Some(loss) = elected.estimated_loss {
        say!("may be lost: {loss}");
    }
    Ok(elected.master_address)
}

/// Has the leader of a dledger group hand over, and prints the result. Returns the new leader's id.
pub(crate) async fn transfer_leadership(
    admin: &AdminClient,
    leader: &str,
    to: Option<&str>,
    accept_loss: bool,
) -> Result<String> {
    ensure!(
        !accept_loss,
        "--accept-loss is not for a dledger group: only a member with all messages can lead it"
    );
    let old = admin.dledger_status(leader).await?.self_id;
    if to != Some(old.as_str()) {
        admin.dledger_transfer_leadership(leader, to).await?;
    }
    let deadline = Instant::now() + TRANSFER_TIMEOUT;
    loop {
        let status = admin.dledger_status(leader).await?;
        let (new, group) = (status.leader_id, status.group);
        if to.map_or(!new.is_empty() && new != old, |to| to == new) {
            say!("{new} is the leader of {group} in term {}", status.term);
            return Ok(new);
        }
        ensure!(
            Instant::now() < deadline,
            "the member has not taken over {group}: look at its log, and at preferredLeaderId"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits a moment for the routes, so that the next command finds the new master.
async fn await_registration(admin: &AdminClient, group: &str, master: &str) {
    let deadline = Instant::now() + REGISTRATION_TIMEOUT;
    while Instant::now() < deadline {
        let masters = admin.masters(None).await.unwrap_or_default();
        if masters.get(group).is_some_and(|address| address == master) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The groups of the controller as text, to follow another table. It is empty if the name servers
/// have no controller or do not answer.
pub(crate) async fn summary(admin: &AdminClient) -> String {
    let impatient = admin.clone().with_timeout(PROBE_TIMEOUT);
    match impatient.controller_groups().await {
        Ok(groups) if !groups.is_empty() => format!("\n{}", groups_text(&groups)),
        Err(AdminError::Refused {
            code: response_code::CONTROLLER_NOT_LEADER,
            remark,
            ..
        }) => format!("\n{remark}\n"),
        _ => String::new(),
    }
}

/// Keys and values for `broker status`.
pub(crate) fn member_values(
    status: &ReplicaFailoverStatus,
) -> impl Iterator<Item = (String, String)> {
    let state = status.state.as_ref();
    let values = [
        ("failoverMemberId", Some(status.report.id.to_string())),
        ("failoverEpoch", state.map(|state| state.epoch.to_string())),
        (
            "failoverMaster",
            state.map(|state| state.master.to_string()),
        ),
        ("failoverInSyncSet", state.map(in_sync_text)),
        ("failoverLastElection", state.map(election_text)),
        (
            "failoverHasController",
            Some(status.has_controller.to_string()),
        ),
        ("failoverProblem", status.problem.clone()),
    ];
    (values.into_iter()).filter_map(|(key, value)| Some((key.to_owned(), value?)))
}

/// The in-sync set as `1,2`.
fn in_sync_text(state: &ControllerBrokerGroupState) -> String {
    let ids: Vec<_> = state.in_sync.iter().map(ToString::to_string).collect();
    ids.join(",")
}

fn election_text(state: &ControllerBrokerGroupState) -> String {
    let election = &state.election;
    format!("{} at {}", election.reason, time(election.time_ms))
}

pub(crate) fn groups_text(groups: &[BrokerGroupFailoverStatus]) -> String {
    let mut table = TextTable::new(["GROUP", "EPOCH", "MASTER", "IN SYNC", "LAST ELECTION"]);
    let mut problems = String::new();
    for status in groups {
        let (name, state) = (&status.broker_name, status.state.as_ref());
        let of =
            |text: fn(&ControllerBrokerGroupState) -> String| state.map(text).unwrap_or_default();
        let master = match &status.problem {
            Some(problem) => {
                problems += &format!("{name} has no master: {problem}\n");
                "none".to_owned()
            }
            None => of(|state| match state.members.get(&state.master) {
                Some(at) => format!("{} ({})", state.master, at.for_clients),
                None => state.master.to_string(),
            }),
        };
        let epoch = of(|state| state.epoch.to_string());
        table.row([
            name.clone(),
            epoch,
            master,
            of(in_sync_text),
            of(election_text),
        ]);
    }
    table.text() + &problems
}
