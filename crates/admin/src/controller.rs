//! Controller mode: requests to the controller in the name servers, and to the members of a group.
//!
//! The client's name server list may contain the name servers' main ports, or the ports of
//! `controllerDLegerPeers`. A main port forwards requests to the controller's leader. Requests fail
//! with `REQUEST_CODE_NOT_SUPPORTED` if no name server runs a controller, and with
//! `CONTROLLER_NOT_LEADER` if the controller has no leader.

use std::time::Duration;

use protocol::controller::admin::{
    BrokerReplicasInfo, CleanControllerBrokerDataRequestHeader, ElectMasterRequestHeader,
    ElectMasterResponseHeader, GetMetaDataResponseHeader,
};
use protocol::controller::{BrokerGroupFailoverStatus, ReplicaFailoverStatus, ReplicaId};
use protocol::response_code::{CONTROLLER_NOT_LEADER, REQUEST_CODE_NOT_SUPPORTED, SYSTEM_BUSY};
use protocol::{RemotingCommand, request_code};
use remoting::InvokeError;

use crate::client::{AdminClient, body, header, request, successful};
use crate::error::{AdminError, Result};

/// The timeout of a promotion request. The controller itself waits 10 s for the promotion.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(15);

impl AdminClient {
    /// Returns the leader and the servers of the controller, as the name server at `address` knows
    /// them.
    pub async fn controller_metadata(&self, address: &str) -> Result<GetMetaDataResponseHeader> {
        let request = RemotingCommand::request(request_code::CONTROLLER_GET_METADATA_INFO);
        self.header(address, request).await
    }

    /// Returns the failover status of all broker groups, as the controller's leader sees them.
    pub async fn controller_groups(&self) -> Result<Vec<BrokerGroupFailoverStatus>> {
        let request = RemotingCommand::request(request_code::CONTROLLER_GROUP_STATUS);
        let (address, response) = self.read_controller(request).await?;
        body(&address, &response)
    }

    /// Returns the master and the in-sync set of each group, in upstream's format. Unknown groups
    /// are omitted.
    pub async fn sync_state(&self, groups: &[String]) -> Result<BrokerReplicasInfo> {
        let (address, response) = self.read_controller(sync_state_request(groups)).await?;
        body(&address, &response)
    }

    /// Makes `member` the master of its broker group, and waits until the member has taken over. If
    /// no member is given, the controller chooses the best member other than the current master. If
    /// `accept_loss` is set and the group has no master, even a member that lacks acknowledged
    /// messages may be elected.
    ///
    /// If the controller is configured with an account, this client must sign its requests with the
    /// credentials of that account.
    pub async fn promote(
        &self,
        group: &str,
        member: Option<ReplicaId>,
        accept_loss: bool,
    ) -> Result<ElectMasterResponseHeader> {
        self.elect_master(&ElectMasterRequestHeader {
            cluster_name: String::new(),
            broker_name: group.to_owned(),
            broker_id: member.map(|id| i64::try_from(id).unwrap_or(i64::MAX)),
            accept_loss,
        })
        .await
    }

    /// Like [`AdminClient::promote`], but the caller sets every field of the request.
    pub async fn elect_master(
        &self,
        fields: &ElectMasterRequestHeader,
    ) -> Result<ElectMasterResponseHeader> {
        let request = request(request_code::CONTROLLER_ELECT_MASTER, fields);
        let address = self.find_controller(&fields.broker_name).await?;
        let long_timeout_client = self.clone().with_timeout(PROMOTE_TIMEOUT);
        header(
            &address,
            &long_timeout_client.call_leader(&address, &request).await?,
        )
    }

    /// Makes the controller forget stopped members of a group, or a whole stopped group.
    pub async fn clean_broker_metadata(
        &self,
        fields: &CleanControllerBrokerDataRequestHeader,
    ) -> Result<()> {
        let request = request(request_code::CLEAN_BROKER_DATA, fields);
        let address = self.find_controller(&fields.broker_name).await?;
        self.call_leader(&address, &request).await.map(drop)
    }

    /// Returns the failover status of a broker's group in controller mode, as that broker sees it.
    pub async fn failover_status(&self, broker: &str) -> Result<ReplicaFailoverStatus> {
        let request = RemotingCommand::request(request_code::FAILOVER_STATUS);
        self.json(broker, request).await
    }

    /// Returns the address of a name server that has just reached the controller's leader.
    ///
    /// A request that changes the controller's state must go to this server only, and must not be
    /// hedged (sent to a second server as well). With hedging, a stalled server would still forward
    /// the request when it resumed, and the change would be made twice.
    async fn find_controller(&self, group: &str) -> Result<String> {
        let request = sync_state_request(&[group.to_owned()]);
        match self.read_controller(request).await {
            // Use the server even if it has answered the read request with `SYSTEM_BUSY`. It limits
            // read requests and change requests separately, so it may still accept the change.
            Ok((address, _))
            | Err(AdminError::Refused {
                address,
                code: SYSTEM_BUSY,
                ..
            }) => Ok(address),
            Err(error) => Err(error),
        }
    }

    /// Sends a read request to the controller's leader through the name servers. Returns the
    /// address of the first name server that reaches the leader, and the response.
    async fn read_controller(&self, request: RemotingCommand) -> Result<(String, RemotingCommand)> {
        let call = |address: String| async {
            let response = self.call_leader(&address, &request).await?;
            Ok((address, response))
        };
        self.hedge(call, &[CONTROLLER_NOT_LEADER, REQUEST_CODE_NOT_SUPPORTED])
            .await
    }

    /// Sends a request to `address`. If that server responds that another server is the
    /// controller's leader, the request is repeated at the leader. Fails if the final response has
    /// an error code.
    async fn call_leader(
        &self,
        address: &str,
        request: &RemotingCommand,
    ) -> Result<RemotingCommand> {
        let mut response = self.invoke(address, request.clone()).await?;
        if response.code == CONTROLLER_NOT_LEADER
            && let Ok(GetMetaDataResponseHeader {
                controller_leader_address: Some(leader),
                ..
            }) = response.header()
        {
            match self.invoke(&leader, request.clone()).await {
                // The leader's address may be unreachable from this client. In that case, keep the
                // first server's response.
                Err(AdminError::Invoke(InvokeError::Connect(..))) => {}
                other => response = other?,
            }
        }
        successful(address, response)
    }
}

fn sync_state_request(groups: &[String]) -> RemotingCommand {
    RemotingCommand::request(request_code::CONTROLLER_GET_SYNC_STATE_DATA).json_body(&groups)
}
