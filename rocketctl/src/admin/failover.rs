//! The command `promote`, and what other commands show about groups with failover.

use std::collections::BTreeMap;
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
use protocol::wording::and_list;

use super::names::{self, PROBE_TIMEOUT, is_called, name_at};
use crate::confirm::ConfirmArgs;
use crate::output::{OutputFormat, TextTable, or_dash, print, time};

/// Limit of the wait for the new leader of a dledger group.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit of the wait for the new master in the routes.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Args, Debug)]
pub(crate) struct PromoteToMasterArgs {
    /// Broker group, as in `cluster list`; or the pod that becomes the master of its group
    #[arg(value_name = "GROUP|POD")]
    group: String,
    /// The new master: its pod, its address, or its id such as `2` or `n1` (default: the best other
    /// member)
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
    let mut registered = admin.cluster_info().await?.broker_addr_table;
    let pod = if args.to.is_none() && !registered.contains_key(&args.group) {
        names::find(admin, &args.group).await.ok()
    } else {
        None
    };
    let (group, to) = match &pod {
        Some(pod) => (pod.group.as_str(), Some(pod.address.as_str())),
        None => (args.group.as_str(), args.to.as_deref()),
    };
    let addresses = registered
        .remove(group)
        .map_or_else(Vec::new, |data| data.broker_addrs.into_values().collect());
    let impatient = admin.clone().with_timeout(PROBE_TIMEOUT);
    let modes = join_all(
        addresses
            .iter()
            .map(|at| QueriedBrokerElectionStatus::of(&impatient, at)),
    )
    .await;
    let mut dledger = Vec::new();
    let mut is_fixed = false;
    let mut has_controller = false;
    let mut failure = None;
    for (address, mode) in addresses.iter().zip(modes) {
        match mode {
            Ok(QueriedBrokerElectionStatus::Controller(_)) => has_controller = true,
            Ok(QueriedBrokerElectionStatus::DLedger(status)) => {
                dledger.push(DLedgerReplica::new(admin, address, *status).await);
            }
            Ok(QueriedBrokerElectionStatus::Fixed) => is_fixed = true,
            Err(error) => failure = Some(error),
        }
    }
    if is_fixed && !has_controller {
        return Err(fixed_roles_error(group));
    }
    if !dledger.is_empty() {
        return promote_dledger(admin, group, &dledger, to, args.accept_loss).await;
    }
    // Members without a master may not be registered, so only the controller knows the group.
    let groups = match admin.controller_groups().await {
        Err(error) if error.code() == Some(REQUEST_CODE_NOT_SUPPORTED) && !has_controller => {
            Vec::new()
        }
        groups => groups?,
    };
    let by_group = groups.iter().find(|status| status.broker_name == group);
    let by_pod = || {
        let has_pod = |status: &&BrokerGroupFailoverStatus| {
            status
                .members
                .values()
                .any(|member| member.report.addresses.pod == group)
        };
        let status = groups.iter().find(has_pod).filter(|_| to.is_none())?;
        Some((status, Some(group)))
    };
    let Some((status, to)) = by_group.map(|status| (status, to)).or_else(by_pod) else {
        return Err(failure.map_or_else(
            || anyhow!("there is no broker {group}; `rocketctl cluster list` shows the names"),
            Into::into,
        ));
    };
    let group = &status.broker_name;
    let member = to.map(|to| member_id(status, to)).transpose()?;
    let address = elect(admin, group, member, args.accept_loss).await?;
    await_registration(admin, group, &address).await;
    Ok(())
}

/// A member of a dledger group that has answered.
struct DLedgerReplica {
    name: String,
    address: String,
    status: DLedgerStatus,
}

impl DLedgerReplica {
    async fn new(admin: &AdminClient, address: &str, status: DLedgerStatus) -> Self {
        Self {
            name: name_at(admin, address).await,
            address: address.to_owned(),
            status,
        }
    }

    fn leader(members: &[Self]) -> Option<&Self> {
        let leaders = members
            .iter()
            .filter(|m| m.status.state == DLedgerState::Leader);
        leaders.max_by_key(|m| m.status.term)
    }
}

async fn promote_dledger(
    admin: &AdminClient,
    group: &str,
    members: &[DLedgerReplica],
    to: Option<&str>,
    accept_loss: bool,
) -> Result<()> {
    let leader = DLedgerReplica::leader(members).with_context(|| no_dledger_leader(group))?;
    let find = |to: &str| {
        let is_meant =
            |m: &&DLedgerReplica| m.address == to || m.status.self_id == to || is_pod(&m.name, to);
        members.iter().find(is_meant).with_context(|| {
            let known = and_list(members.iter().map(|m| &m.name));
            format!("{group} has no running member {to}; it has {known}")
        })
    };
    let to = to.map(find).transpose()?.map(|m| m.status.self_id.as_str());
    let name = |id: &str| find(id).map_or_else(|_| id.to_owned(), |m| m.name.clone());
    let id = transfer_leadership(admin, &leader.address, to, accept_loss, name).await?;
    if let Ok(new) = find(&id) {
        await_registration(admin, group, &new.address).await;
    }
    Ok(())
}

/// A number alone is an id, although it is also the end of a pod's name.
fn is_pod(pod: &str, wanted: &str) -> bool {
    wanted.contains('-') && is_called(pod, wanted)
}

pub(crate) fn no_dledger_leader(group: &str) -> String {
    format!("{group} has no leader that could hand over: start a majority of its members")
}

fn member_id(status: &BrokerGroupFailoverStatus, wanted: &str) -> Result<ReplicaId> {
    let members = status
        .members
        .iter()
        .map(|(id, m)| (*id, &m.report.addresses));
    let named = members
        .clone()
        .find(|(_, at)| at.for_clients == wanted || is_pod(&at.pod, wanted));
    let by_id = wanted.parse().ok().filter(|id| *id > 0);
    named.map(|(id, _)| id).or(by_id).with_context(|| {
        let known = members.map(|(id, at)| format!("{} ({})", at.member_name(id), at.for_clients));
        let group = &status.broker_name;
        let known = and_list(known);
        format!("{group} has no running member {wanted}; it has {known}")
    })
}

/// Has the controller elect a master, and prints the result. Returns the master's address.
pub(crate) async fn elect(
    admin: &AdminClient,
    group: &str,
    member: Option<ReplicaId>,
    accept_loss: bool,
) -> Result<String> {
    let groups = admin.controller_groups().await.unwrap_or_default();
    let mut members = BTreeMap::new();
    for status in groups.into_iter().filter(|s| s.broker_name == group) {
        members.extend(status.state.into_iter().flat_map(|state| state.members));
        members.extend(
            status
                .members
                .into_iter()
                .map(|(id, m)| (id, m.report.addresses)),
        );
    }
    // The controller calls members by their ids.
    let with_names = |text: String| {
        members.iter().fold(text, |text, (id, at)| {
            text.replace(
                &format!("member {id} "),
                &format!("{} ", at.member_name(*id)),
            )
        })
    };
    let elected = match admin.promote(group, member, accept_loss).await {
        Err(AdminError::Refused { remark, .. }) if !remark.is_empty() => bail!(with_names(remark)),
        elected => elected?,
    };
    let line = format!(
        "member {} ({}) is the master of {group} in epoch {}",
        elected.master_broker_id, elected.master_address, elected.master_epoch
    );
    say!("{}", with_names(line));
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
    name_of_id: impl Fn(&str) -> String,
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
        let new = status.leader_id;
        let group = status.group;
        if to.map_or(!new.is_empty() && new != old, |to| to == new) {
            say!(
                "{} is the leader of {group} in term {}",
                name_of_id(&new),
                status.term
            );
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
            state.map(|state| table_name(state, state.master)),
        ),
        ("failoverInSyncSet", state.map(in_sync_text)),
        ("failoverLastElection", state.map(election_text)),
        (
            "failoverHasController",
            Some(status.has_controller.to_string()),
        ),
        ("failoverProblem", status.problem.clone()),
    ];
    values
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), value?)))
}

/// The names in the in-sync set, separated by commas.
fn in_sync_text(state: &ControllerBrokerGroupState) -> String {
    Vec::from_iter(state.in_sync.iter().map(|id| table_name(state, *id))).join(",")
}

fn election_text(state: &ControllerBrokerGroupState) -> String {
    let election = &state.election;
    format!("{} at {}", election.reason, time(election.time_ms))
}

/// The pod of a member, or else its address.
fn table_name(state: &ControllerBrokerGroupState, id: ReplicaId) -> String {
    match state.members.get(&id) {
        Some(at) if at.pod.is_empty() => at.for_clients.clone(),
        _ => state.member_name(id),
    }
}

/// `cluster failover`: the groups of the controller, or else the dledger groups.
pub(crate) async fn show(admin: &AdminClient, output: OutputFormat) -> Result<()> {
    match admin.controller_groups().await {
        Err(error) if error.code() == Some(REQUEST_CODE_NOT_SUPPORTED) => {}
        groups => {
            let groups = groups?;
            return output.show(&groups, || print(&groups_text(&groups)));
        }
    }
    let impatient = admin.clone().with_timeout(PROBE_TIMEOUT);
    let mut table = TextTable::new(["GROUP", "TERM", "LEADER", "FOLLOWERS"]);
    let mut statuses = Vec::new();
    let mut failures = Vec::new();
    for (group, data) in admin.cluster_info().await?.broker_addr_table {
        let mut members = Vec::new();
        for address in data.broker_addrs.values() {
            match QueriedBrokerElectionStatus::of(&impatient, address).await {
                Ok(QueriedBrokerElectionStatus::DLedger(status)) => {
                    members.push(DLedgerReplica::new(admin, address, *status).await);
                }
                Ok(_) => {}
                Err(error) => failures.push(error.to_string()),
            }
        }
        if members.is_empty() {
            continue;
        }
        let followers = members
            .iter()
            .filter(|m| m.status.state == DLedgerState::Follower);
        table.row([
            group,
            or_dash(members.iter().map(|m| m.status.term).max()),
            DLedgerReplica::leader(&members).map_or("none".to_owned(), |m| m.name.clone()),
            Vec::from_iter(followers.map(|m| m.name.as_str())).join(","),
        ]);
        statuses.extend(members.into_iter().map(|m| m.status));
    }
    if !statuses.is_empty() {
        output.show(&statuses, || table.print())?;
    }
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    ensure!(
        !statuses.is_empty(),
        "no broker group elects its master: the cluster has no controller and no dledger group (docs/failover.md)"
    );
    Ok(())
}

fn groups_text(groups: &[BrokerGroupFailoverStatus]) -> String {
    let mut table = TextTable::new(["GROUP", "EPOCH", "MASTER", "IN SYNC", "LAST ELECTION"]);
    let mut problems = String::new();
    for status in groups {
        let name = &status.broker_name;
        let state = status.state.as_ref();
        let of =
            |text: fn(&ControllerBrokerGroupState) -> String| state.map(text).unwrap_or_default();
        let master = match &status.problem {
            Some(problem) => {
                problems += &format!("{name} has no master: {problem}\n");
                "none".to_owned()
            }
            None => of(|state| table_name(state, state.master)),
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
