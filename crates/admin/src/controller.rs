//! Controller mode: requests to the controller in the name servers, and to the members of a group.
//!
//! The list of name servers may have their main ports, which forward to the controller's leader, or
//! the ports of `controllerDLegerPeers`. If no name server has a controller, the error has the code
//! REQUEST_CODE_NOT_SUPPORTED; if the controller has no leader, CONTROLLER_NOT_LEADER.

use std::time::Duration;

use protocol::controller::admin::{
    BrokerReplicasInfo, CleanControllerBrokerDataRequestHeader, ElectMasterRequestHeader,
    ElectMasterResponseHeader, GetMetaDataResponseHeader,
};
use protocol::controller::{GroupStatus, MemberId, MemberStatus};
use protocol::response_code::{CONTROLLER_NOT_LEADER, REQUEST_CODE_NOT_SUPPORTED};
use protocol::{RemotingCommand, request_code};
use remoting::InvokeError;

use crate::client::{AdminClient, body, header, request, successful};
use crate::error::{AdminError, Result};

/// Limit of a promotion. The controller waits 10 s for it.
const PROMOTE_TIMEOUT: Duration = Duration::from_secs(15);

impl AdminClient {
    /// The leader and the servers of the controller, as this name server knows them.
    pub async fn controller_metadata(&self, address: &str) -> Result<GetMetaDataResponseHeader> {
        let request = RemotingCommand::request(request_code::CONTROLLER_GET_METADATA_INFO);
        self.header(address, request).await
    }

    /// All groups as the controller's leader sees them.
    pub async fn controller_groups(&self) -> Result<Vec<GroupStatus>> {
        let request = RemotingCommand::request(request_code::CONTROLLER_GROUP_STATUS);
        let (address, response) = self.call_controller(request, true).await?;
        body(&address, &response)
    }

    /// Master and in-sync set of these groups, in upstream's form. Unknown groups are left out.
    pub async fn sync_state(&self, groups: &[String]) -> Result<BrokerReplicasInfo> {
        let request = RemotingCommand::request(request_code::CONTROLLER_GET_SYNC_STATE_DATA);
        let request = request.json_body(&groups);
        let (address, response) = self.call_controller(request, true).await?;
        body(&address, &response)
    }

    /// Makes a member the master of its group, and waits until it leads. Without `member`, the
    /// controller takes the best one that is not master now. With `accept_loss`, a group without a
    /// master may get one that lacks acknowledged messages.
    ///
    /// If the controller has an account, this client must sign with it.
    pub async fn promote(
        &self,
        group: &str,
        member: Option<MemberId>,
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

    /// As [`AdminClient::promote`], with all fields of the request.
    pub async fn elect_master(
        &self,
        fields: &ElectMasterRequestHeader,
    ) -> Result<ElectMasterResponseHeader> {
        let request = request(request_code::CONTROLLER_ELECT_MASTER, fields);
        let patient = self.clone().with_timeout(PROMOTE_TIMEOUT);
        let (address, response) = patient.call_controller(request, false).await?;
        header(&address, &response)
    }

    /// Makes the controller forget stopped members of a group, or a whole stopped group.
    pub async fn clean_broker_metadata(
        &self,
        fields: &CleanControllerBrokerDataRequestHeader,
    ) -> Result<()> {
        let request = request(request_code::CLEAN_BROKER_DATA, fields);
        self.call_controller(request, false).await.map(drop)
    }

    /// The group of a broker in controller mode, as that broker sees it.
    pub async fn failover_status(&self, broker: &str) -> Result<MemberStatus> {
        let request = RemotingCommand::request(request_code::FAILOVER_STATUS);
        self.json(broker, request).await
    }

    /// Sends a request to the name servers in turn, until it reaches the controller's leader. One
    /// whose outcome is unknown is sent again only if it `is_repeatable`.
    async fn call_controller(
        &self,
        request: RemotingCommand,
        is_repeatable: bool,
    ) -> Result<(String, RemotingCommand)> {
        let mut last = AdminError::NoNameServer;
        for address in self.name_server_addresses().await? {
            let address = address.to_string();
            let error = match self.call_leader(&address, &request).await {
                Ok(response) => return Ok((address, response)),
                Err(error) => error,
            };
            let may_go_on = match &error {
                AdminError::Invoke(InvokeError::Connect(..)) => true,
                AdminError::Invoke(_) => is_repeatable,
                other => matches!(
                    other.code(),
                    Some(CONTROLLER_NOT_LEADER | REQUEST_CODE_NOT_SUPPORTED)
                ),
            };
            if !may_go_on {
                return Err(error);
            }
            // "No leader" says more than the failure of a further name server.
            if last.code() != Some(CONTROLLER_NOT_LEADER) {
                last = error;
            }
        }
        Err(last)
    }

    /// Sends a request to `address`, and then to the leader if the response names one.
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
                Err(AdminError::Invoke(InvokeError::Connect(..))) => {}
                other => response = other?,
            }
        }
        successful(address, response)
    }
}
