//! Requests for a broker group that elects its master with Raft: status, leadership transfer,
//! membership. The request codes are our own.

use std::sync::Arc;

use broker_core::node::settings::{display_name, id_of, name_of};
use broker_raft::entry::{Membership, RaftMembershipChange};
use broker_raft::member::{self, RaftRole};
use protocol::header::{
    DLedgerAddMemberRequestHeader, DLedgerRemoveMemberRequestHeader,
    DLedgerTransferLeadershipRequestHeader,
};
use protocol::{RemotingCommand, response_code};

use super::handler::{RequestError, RequestHandlerResult, ok, ok_json};
use crate::context::BrokerContext;
use crate::replication::dledger::service::DLedgerHandle;

/// Returns this broker's Raft group, or an error if it is not a member of one.
fn group(broker: &BrokerContext) -> Result<&DLedgerHandle, RequestError> {
    broker.dledger.get().ok_or_else(|| {
        RequestError::new(
            response_code::REQUEST_CODE_NOT_SUPPORTED,
            "this broker is no member of a dledger group (enableDLegerCommitLog=false)",
        )
    })
}

/// Parses a member name, such as `n0`, into its id.
fn member(name: &str) -> Result<u64, RequestError> {
    id_of(name).ok_or_else(|| {
        RequestError::system_error(format!("{name} is not the id of a member, such as n0"))
    })
}

/// Converts the Raft group's rejection into an error for the client. If this member is not the
/// leader, the error names the leader.
fn to_request_error(group: &DLedgerHandle, error: &member::RaftAdminRequestError) -> RequestError {
    if *error != member::RaftAdminRequestError::NotLeader {
        return RequestError::system_error(error.describe(|id| match group.status() {
            Some(own_status) => display_name(own_status.id, id),
            None => name_of(id),
        }));
    }

    let leader = group
        .status()
        .and_then(|status| Some(display_name(status.id, status.role.leader?)))
        .unwrap_or_else(|| "nobody".to_owned());
    RequestError::new(
        response_code::SERVICE_NOT_AVAILABLE,
        format!("{error}: {leader} does"),
    )
}

/// Returns the group's membership. Fails unless this member is the leader.
fn leader_membership(group: &DLedgerHandle) -> Result<Membership, RequestError> {
    group
        .status()
        .filter(|status| status.role.role == RaftRole::Leading)
        .map(|status| status.membership)
        .ok_or_else(|| to_request_error(group, &member::RaftAdminRequestError::NotLeader))
}

/// DLEDGER_STATUS (20101).
pub(crate) fn get_status(
    broker: &Arc<BrokerContext>,
    _request: &RemotingCommand,
) -> RequestHandlerResult {
    ok_json(&group(broker)?.report())
}

/// DLEDGER_TRANSFER_LEADERSHIP (20102). The response is sent when the transfer has started.
pub(crate) fn transfer_leadership(
    broker: &Arc<BrokerContext>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let group = group(broker)?;
    let header: DLedgerTransferLeadershipRequestHeader = request.header()?;
    let target = header.target_id.as_deref().map(member).transpose()?;

    crate::forward::prepare_transfer(&broker.state);
    group.transfer(target).map_err(|error| {
        // If the transfer does not start, stop holding back offset commits, unless the error is
        // `Busy`. In that case, another transfer may be in progress, and the offset commits must
        // stay held for it.
        if error != member::RaftAdminRequestError::Busy {
            broker.state.clients.forwarding.end_transfer();
        }
        to_request_error(group, &error)
    })?;
    ok()
}

/// DLEDGER_ADD_MEMBER (20103). The response is sent when the change is in the leader's log, before
/// it is committed.
pub(crate) fn add_member(
    broker: &Arc<BrokerContext>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let group = group(broker)?;
    let header: DLedgerAddMemberRequestHeader = request.header()?;
    let id = member(&header.id)?;
    if leader_membership(group)?.contains(id) {
        return ok();
    }

    let address = header.address;
    group
        .change(RaftMembershipChange::AddLearner { id, address })
        .map_err(|error| to_request_error(group, &error))?;
    ok()
}

/// DLEDGER_REMOVE_MEMBER (20104). The response is sent when the change is in the leader's log,
/// before it is committed.
pub(crate) fn remove_member(
    broker: &Arc<BrokerContext>,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let group = group(broker)?;
    let header: DLedgerRemoveMemberRequestHeader = request.header()?;
    let id = member(&header.id)?;
    if !leader_membership(group)?.contains(id) {
        return ok();
    }

    group
        .change(RaftMembershipChange::Remove { id })
        .map_err(|error| to_request_error(group, &error))?;
    ok()
}
