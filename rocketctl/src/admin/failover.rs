//! The `promote` command, and the failover status that other commands show.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use admin::{AdminClient, AdminError};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use futures::future::join_all;
use protocol::body::{DLedgerState, DLedgerStatus};
use protocol::controller::{
    BrokerGroupFailoverStatus, BrokerGroupState, ReplicaAddresses, ReplicaFailoverStatus, ReplicaId,
};
use protocol::response_code::{self, REQUEST_CODE_NOT_SUPPORTED};
use protocol::wording::and_list;

use super::names::{self, PROBE_TIMEOUT, is_called, name_at};
use crate::confirm::ConfirmArgs;
use crate::output::{OutputFormat, TextTable, or_dash, print, time};

/// How long to wait for the new leader of a dledger group to take over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the new master to appear in the routes.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Args, Debug)]
pub(crate) struct PromoteToMasterArgs {
    /// The broker group, as shown by `cluster list`, or the pod that should become the master of
    /// its group
    #[arg(value_name = "GROUP|POD")]
    group: String,
    /// The member to promote: its pod, its address, or its id such as `2` or `n1` (default: the
    /// most suitable other member)
    #[arg(long, value_name = "MEMBER")]
    to: Option<String>,
    /// If the master is gone, allow promoting a member that may lack acknowledged messages
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// The way in which a broker gets its role (fixed, controller or dledger), together with the status
/// that the broker reports in that mode.
pub(crate) enum ElectionStatus {
    Controller(Box<ReplicaFailoverStatus>),
    DLedger(Box<DLedgerStatus>),
    Fixed,
}

impl ElectionStatus {
    /// Finds out the election mode of a broker by requesting its status for each mode in turn. A
    /// broker rejects the status request for a mode that it does not use. If a broker rejects both
    /// the controller request and the dledger request, it has a fixed role.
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

/// Runs `promote`: makes another member the master of a broker group.
///
/// The group's mode decides how. In a dledger group, the leader transfers its leadership. In
/// controller mode, the controller holds an election. With fixed roles, the command fails.
pub(crate) async fn promote(admin: &AdminClient, args: &PromoteToMasterArgs) -> Result<()> {
    args.confirm.confirm_loss(args.accept_loss)?;

    let mut registered_groups = admin.cluster_info().await?.broker_addr_table;

    // `args.group` normally names a broker group. Without `--to`, it may instead name the pod that
    // should become the master, which implies the group.
    let may_name_pod = args.to.is_none() && !registered_groups.contains_key(&args.group);
    let pod = if may_name_pod {
        names::find(admin, &args.group).await.ok()
    } else {
        None
    };
    let (group, requested_member) = match &pod {
        Some(pod) => (pod.group.as_str(), Some(pod.address.as_str())),
        None => (args.group.as_str(), args.to.as_deref()),
    };
    let addresses: Vec<String> = registered_groups
        .remove(group)
        .map_or_else(Vec::new, |data| data.broker_addrs.into_values().collect());

    // Ask the group's members which mode they are in.
    let reported_modes = MemberModes::probe(admin, &addresses).await;
    if reported_modes.has_fixed_role && !reported_modes.uses_controller {
        return Err(fixed_roles_error(group));
    }
    if !reported_modes.dledger_members.is_empty() {
        return promote_dledger(
            admin,
            group,
            &reported_modes.dledger_members,
            requested_member,
            args.accept_loss,
        )
        .await;
    }

    // Either the group is in controller mode, or no member has reported a mode. Look the group up
    // at the controller, because the name servers may not list a group that has no master.
    let controller_groups = groups_at_controller(admin, reported_modes.uses_controller).await?;

    // Fail if the controller does not know the group. If a member could not be queried above,
    // report that error, because it is more informative than "no such broker".
    let Some((status, member_name)) =
        find_controller_group(&controller_groups, group, requested_member)
    else {
        return Err(match reported_modes.last_error {
            Some(error) => error.into(),
            None => anyhow!("there is no broker {group}; `rocketctl cluster list` shows the names"),
        });
    };

    // Hold the election, and wait until the new master has registered with the name servers.
    let member_to_elect = member_name
        .map(|name| member_id(status, name))
        .transpose()?;
    let address = elect(
        admin,
        &status.broker_name,
        member_to_elect,
        args.accept_loss,
    )
    .await?;
    await_registration(admin, &status.broker_name, &address).await;
    Ok(())
}

/// Returns the broker groups that the controller knows. If the name servers run no controller, the
/// list is empty, unless `is_controller_expected` makes that an error.
async fn groups_at_controller(
    admin: &AdminClient,
    is_controller_expected: bool,
) -> Result<Vec<BrokerGroupFailoverStatus>> {
    match admin.controller_groups().await {
        Ok(groups) => Ok(groups),
        Err(error)
            if error.code() == Some(REQUEST_CODE_NOT_SUPPORTED) && !is_controller_expected =>
        {
            Ok(Vec::new())
        }
        Err(error) => Err(error.into()),
    }
}

/// Finds the broker group that `name` refers to. Returns the group, and also the member to promote
/// if the user has named one.
///
/// `name` is the name of a group. If `to` is not given, `name` can also be the pod of the member to
/// promote.
fn find_controller_group<'a>(
    groups: &'a [BrokerGroupFailoverStatus],
    name: &'a str,
    to: Option<&'a str>,
) -> Option<(&'a BrokerGroupFailoverStatus, Option<&'a str>)> {
    if let Some(status) = groups.iter().find(|status| status.broker_name == name) {
        return Some((status, to));
    }
    if to.is_some() {
        return None;
    }

    let status = groups.iter().find(|status| {
        let mut members = status.members.values();
        members.any(|member| member.report.addresses.pod == name)
    })?;
    Some((status, Some(name)))
}

/// The election modes that the registered members of a broker group report.
#[derive(Default)]
struct MemberModes {
    uses_controller: bool,
    has_fixed_role: bool,
    dledger_members: Vec<DLedgerReplica>,
    /// The error of the last member that could not be queried.
    last_error: Option<AdminError>,
}

impl MemberModes {
    /// Queries the brokers at these addresses concurrently.
    async fn probe(admin: &AdminClient, addresses: &[String]) -> Self {
        let probe_client = admin.clone().with_timeout(PROBE_TIMEOUT);
        let requests = addresses
            .iter()
            .map(|address| ElectionStatus::of(&probe_client, address));
        let responses = join_all(requests).await;

        let mut modes = Self::default();
        for (address, response) in addresses.iter().zip(responses) {
            match response {
                Ok(ElectionStatus::Controller(_)) => modes.uses_controller = true,
                Ok(ElectionStatus::DLedger(status)) => {
                    let member = DLedgerReplica::new(admin, address, *status).await;
                    modes.dledger_members.push(member);
                }
                Ok(ElectionStatus::Fixed) => modes.has_fixed_role = true,
                Err(error) => modes.last_error = Some(error),
            }
        }
        modes
    }
}

/// A member of a dledger group that has responded to a status request.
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

    /// Returns the current leader. A deposed leader may still claim to be the leader, so the claim
    /// with the highest term wins.
    fn leader(members: &[Self]) -> Option<&Self> {
        let leaders = members
            .iter()
            .filter(|m| m.status.state == DLedgerState::Leader);
        leaders.max_by_key(|m| m.status.term)
    }
}

/// Transfers the leadership of a dledger group, and waits until the new leader has registered with
/// the name servers. `to` names the new leader by its address, id or pod. If `to` is `None`, any
/// other member may take over.
async fn promote_dledger(
    admin: &AdminClient,
    group: &str,
    members: &[DLedgerReplica],
    to: Option<&str>,
    accept_loss: bool,
) -> Result<()> {
    let leader = DLedgerReplica::leader(members).with_context(|| no_dledger_leader(group))?;

    let name_of_id = |id: &str| match find_dledger_member(group, members, id) {
        Ok(member) => member.name.clone(),
        Err(_) => id.to_owned(),
    };
    let target_id = match to {
        Some(name) => Some(
            find_dledger_member(group, members, name)?
                .status
                .self_id
                .as_str(),
        ),
        None => None,
    };
    let new_leader_id =
        transfer_leadership(admin, &leader.address, target_id, accept_loss, name_of_id).await?;

    // The new leader's address is known only if that leader is among `members`.
    if let Ok(new_leader) = find_dledger_member(group, members, &new_leader_id) {
        await_registration(admin, group, &new_leader.address).await;
    }
    Ok(())
}

/// Finds the member of the dledger group `group` whose address, id or pod is `name`.
fn find_dledger_member<'a>(
    group: &str,
    members: &'a [DLedgerReplica],
    name: &str,
) -> Result<&'a DLedgerReplica> {
    let member = members
        .iter()
        .find(|m| m.address == name || m.status.self_id == name || is_pod(&m.name, name));
    member.with_context(|| {
        let member_names = and_list(members.iter().map(|m| &m.name));
        format!("{group} has no running member {name}; it has {member_names}")
    })
}

/// Returns whether `name` refers to `pod`. A bare number is a member id and never refers to a pod,
/// even though pod names end in a number.
fn is_pod(pod: &str, name: &str) -> bool {
    name.contains('-') && is_called(pod, name)
}

pub(crate) fn no_dledger_leader(group: &str) -> String {
    format!("{group} has no leader that could hand over: start a majority of its members")
}

/// Returns the id of the member that `name` refers to. `name` can be the member's address, pod or
/// id.
fn member_id(status: &BrokerGroupFailoverStatus, name: &str) -> Result<ReplicaId> {
    let members = status
        .members
        .iter()
        .map(|(id, m)| (*id, &m.report.addresses));
    let by_name = members
        .clone()
        .find(|(_, addresses)| addresses.for_clients == name || is_pod(&addresses.pod, name));
    let by_id = name.parse().ok().filter(|id| *id > 0);

    by_name.map(|(id, _)| id).or(by_id).with_context(|| {
        let group = &status.broker_name;
        let member_names = and_list(members.map(|(id, addresses)| {
            format!("{} ({})", addresses.member_name(id), addresses.for_clients)
        }));
        format!("{group} has no running member {name}; it has {member_names}")
    })
}

/// Asks the controller to elect `member` as the master of `group`, and prints the result. If
/// `member` is `None`, the controller chooses the most suitable member. Returns the new master's
/// address.
pub(crate) async fn elect(
    admin: &AdminClient,
    group: &str,
    member: Option<ReplicaId>,
    accept_loss: bool,
) -> Result<String> {
    let addresses_by_id = member_addresses(admin, group).await;

    // The controller's texts refer to a member as `member <id>`. Show the member's name instead.
    let replace_ids_by_names = |mut text: String| {
        for (id, addresses) in &addresses_by_id {
            let name = addresses.member_name(*id);
            text = text.replace(&format!("member {id} "), &format!("{name} "));
        }
        text
    };

    let elected = match admin.promote(group, member, accept_loss).await {
        Err(AdminError::Refused { remark, .. }) if !remark.is_empty() => {
            bail!(replace_ids_by_names(remark))
        }
        response => response?,
    };

    let line = format!(
        "member {} ({}) is the master of {group} in epoch {}",
        elected.master_broker_id, elected.master_address, elected.master_epoch
    );
    say!("{}", replace_ids_by_names(line));
    if let Some(loss) = elected.estimated_loss {
        say!("may be lost: {loss}");
    }
    Ok(elected.master_address)
}

/// Asks the controller for the addresses of the members of `group`, from which the names in the
/// output are derived. The result is empty if the request fails, because the names are only for
/// printing.
async fn member_addresses(
    admin: &AdminClient,
    group: &str,
) -> BTreeMap<ReplicaId, ReplicaAddresses> {
    let groups = admin.controller_groups().await.unwrap_or_default();
    let mut addresses_by_id = BTreeMap::new();
    for status in groups
        .into_iter()
        .filter(|status| status.broker_name == group)
    {
        if let Some(group_state) = status.state {
            addresses_by_id.extend(group_state.members);
        }

        // An address that a member has reported itself overrides the address in the group's state.
        for (id, member_status) in status.members {
            addresses_by_id.insert(id, member_status.report.addresses);
        }
    }
    addresses_by_id
}

/// Asks the leader of a dledger group to transfer its leadership, waits for the transfer, and
/// prints the result. Returns the new leader's id.
///
/// `old_leader_address` is the address of the current leader. `to` is the id of the member that
/// should take over, or `None` for any other member. `name_of_id` turns a member's id into the name
/// to print.
///
/// Fails if `accept_loss` (the option `--accept-loss`) is set, because only a member with all
/// messages can lead a dledger group.
pub(crate) async fn transfer_leadership(
    admin: &AdminClient,
    old_leader_address: &str,
    to: Option<&str>,
    accept_loss: bool,
    name_of_id: impl Fn(&str) -> String,
) -> Result<String> {
    ensure!(
        !accept_loss,
        "--accept-loss does not apply to a dledger group: only a member with all messages can lead it"
    );

    // Request the transfer, unless the chosen member is the leader already.
    let old_leader_id = admin.dledger_status(old_leader_address).await?.self_id;
    if to != Some(old_leader_id.as_str()) {
        admin
            .dledger_transfer_leadership(old_leader_address, to)
            .await?;
    }

    // Poll the old leader until it reports the new leader. `leader_id` is empty while the old
    // leader knows no leader.
    let deadline = Instant::now() + TRANSFER_TIMEOUT;
    loop {
        let status = admin.dledger_status(old_leader_address).await?;
        let leader_id = status.leader_id;
        let group = status.group;

        let is_transferred = match to {
            Some(target_id) => leader_id == target_id,
            None => !leader_id.is_empty() && leader_id != old_leader_id,
        };
        if is_transferred {
            say!(
                "{} is the leader of {group} in term {}",
                name_of_id(&leader_id),
                status.term
            );
            return Ok(leader_id);
        }

        ensure!(
            Instant::now() < deadline,
            "the member has not taken over {group}: check its log and the setting preferredLeaderId"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits briefly until the name servers list `master`, so that the user's next command finds the
/// new master.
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

/// Returns the table of the controller's groups, for printing after another table. The text is
/// empty if the name servers have no controller or do not respond.
pub(crate) async fn summary(admin: &AdminClient) -> String {
    let probe_client = admin.clone().with_timeout(PROBE_TIMEOUT);
    match probe_client.controller_groups().await {
        Ok(groups) if !groups.is_empty() => format!("\n{}", groups_text(&groups)),
        Err(AdminError::Refused {
            code: response_code::CONTROLLER_NOT_LEADER,
            remark,
            ..
        }) => format!("\n{remark}\n"),
        _ => String::new(),
    }
}

/// Returns the failover keys and values that `broker status` shows.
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

/// Returns the names of the members in the in-sync set, separated by commas.
fn in_sync_text(state: &BrokerGroupState) -> String {
    Vec::from_iter(state.in_sync.iter().map(|id| table_name(state, *id))).join(",")
}

fn election_text(state: &BrokerGroupState) -> String {
    let election = &state.election;
    format!("{} at {}", election.reason, time(election.time_ms))
}

/// Returns the name of a member for tables: its pod, or its address if it has no pod.
fn table_name(state: &BrokerGroupState, id: ReplicaId) -> String {
    match state.members.get(&id) {
        Some(addresses) if addresses.pod.is_empty() => addresses.for_clients.clone(),
        _ => state.member_name(id),
    }
}

/// Runs `cluster failover`, which shows the broker groups that the controller manages. If there is
/// no controller, it shows the dledger groups.
pub(crate) async fn show(admin: &AdminClient, output: OutputFormat) -> Result<()> {
    match admin.controller_groups().await {
        Ok(groups) => output.show(&groups, || print(&groups_text(&groups))),
        Err(error) if error.code() == Some(REQUEST_CODE_NOT_SUPPORTED) => {
            show_dledger_groups(admin, output).await
        }
        Err(error) => Err(error.into()),
    }
}

/// Shows the term, the leader and the followers of each dledger group. Fails if a broker cannot be
/// queried, or if there is no dledger group.
async fn show_dledger_groups(admin: &AdminClient, output: OutputFormat) -> Result<()> {
    let probe_client = admin.clone().with_timeout(PROBE_TIMEOUT);
    let mut table = TextTable::new(["GROUP", "TERM", "LEADER", "FOLLOWERS"]);
    let mut statuses = Vec::new();
    let mut failures = Vec::new();

    for (group, broker_data) in admin.cluster_info().await?.broker_addr_table {
        let mut members = Vec::new();
        for address in broker_data.broker_addrs.values() {
            match ElectionStatus::of(&probe_client, address).await {
                Ok(ElectionStatus::DLedger(status)) => {
                    members.push(DLedgerReplica::new(admin, address, *status).await);
                }
                // This broker is not a dledger member.
                Ok(_) => {}
                Err(error) => failures.push(error.to_string()),
            }
        }

        // Skip a group in which no broker has responded as a dledger member.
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

    // Show what is known before reporting the brokers that could not be queried.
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

/// Formats the controller's groups as a table, followed by a line for each group that has no
/// master.
fn groups_text(groups: &[BrokerGroupFailoverStatus]) -> String {
    let mut table = TextTable::new(["GROUP", "EPOCH", "MASTER", "IN SYNC", "LAST ELECTION"]);
    let mut problems = String::new();

    for status in groups {
        let name = &status.broker_name;
        let state = status.state.as_ref();

        // A new group has no state yet. `state_cell` formats a cell from the state, or returns an
        // empty cell if there is no state.
        let state_cell = |format_cell: fn(&BrokerGroupState) -> String| {
            state.map(format_cell).unwrap_or_default()
        };
        let master = match &status.problem {
            Some(problem) => {
                problems += &format!("{name} has no master: {problem}\n");
                "none".to_owned()
            }
            None => state_cell(|state| table_name(state, state.master)),
        };

        let epoch = state_cell(|state| state.epoch.to_string());
        table.row([
            name.clone(),
            epoch,
            master,
            state_cell(in_sync_text),
            state_cell(election_text),
        ]);
    }

    table.text() + &problems
}
