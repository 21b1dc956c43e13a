//! The configuration, state and maintenance of one broker.

use std::collections::BTreeMap;

use protocol::body::*;
use protocol::header::*;
use protocol::health::HEALTH_REPORT_FIELD;
use protocol::{RemotingCommand, request_code, response_code};

use crate::client::{AdminClient, body, header, parse_properties, properties_text, request};
use crate::error::Result;
use crate::runtime_info::BrokerRuntimeInfo;

/// The configuration that a broker or name server reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReportedServerConfig {
    /// Values by key.
    pub values: BTreeMap<String, String>,
    /// The hash of the config file that the broker started with. Apache's brokers do not report it.
    pub config_hash: Option<String>,
    /// The DataVersion of the configuration, as JSON text.
    pub data_version: String,
    /// The remark of the successful response, such as "changed in memory only".
    pub remark: Option<String>,
}

impl AdminClient {
    /// The state and the statistics of a broker.
    pub async fn broker_runtime_info(&self, broker: &str) -> Result<BrokerRuntimeInfo> {
        let request = RemotingCommand::request(request_code::GET_BROKER_RUNTIME_INFO);
        let response = self.call(broker, request).await?;
        let report = response.ext(HEALTH_REPORT_FIELD);
        Ok(BrokerRuntimeInfo {
            health: report.and_then(|report| serde_json::from_str(report).ok()),
            ..body::<KVTable>(broker, &response)?.table.into()
        })
    }

    /// Counts the messages that are waiting for their delivery time, by topic. A broker whose
    /// timers are disabled rejects the request.
    pub async fn timer_metrics(&self, broker: &str) -> Result<BTreeMap<String, TimerMetric>> {
        let request = RemotingCommand::request(request_code::GET_TIMER_METRICS);
        Ok(self
            .json::<TimerMetrics>(broker, request)
            .await?
            .timing_count)
    }

    /// The current configuration of a broker.
    pub async fn broker_config(&self, broker: &str) -> Result<ReportedServerConfig> {
        let response = self
            .call(
                broker,
                RemotingCommand::request(request_code::GET_BROKER_CONFIG),
            )
            .await?;
        let header: GetBrokerConfigResponseHeader = header(broker, &response)?;
        Ok(ReportedServerConfig {
            values: parse_properties(broker, &response)?,
            config_hash: header.config_hash,
            data_version: header.version,
            remark: response.remark,
        })
    }

    /// Changes config keys of a running broker. Returns the remark of the response, which says
    /// whether the change survives a restart.
    pub async fn update_broker_config(
        &self,
        broker: &str,
        changes: &BTreeMap<String, String>,
    ) -> Result<Option<String>> {
        let request = RemotingCommand::request(request_code::UPDATE_BROKER_CONFIG)
            .with_body(properties_text(changes));
        Ok(self.call(broker, request).await?.remark)
    }

    /// The state of master-slave replication.
    pub async fn ha_status(&self, broker: &str) -> Result<HARuntimeInfo> {
        self.json(
            broker,
            RemotingCommand::request(request_code::GET_BROKER_HA_STATUS),
        )
        .await
    }

    /// The state of a dledger group, as one of its members reports it.
    pub async fn dledger_status(&self, broker: &str) -> Result<DLedgerStatus> {
        self.json(
            broker,
            RemotingCommand::request(request_code::DLEDGER_STATUS),
        )
        .await
    }

    /// Asks the leader to transfer its leadership to the member `target`. If `target` is `None`,
    /// the follower with the most complete log is chosen. Returns as soon as the transfer has
    /// begun.
    ///
    /// The leader refuses if the target is too far behind. If the request goes to a member that is
    /// not the leader, that member responds with `SERVICE_NOT_AVAILABLE` (14) and names the leader.
    pub async fn dledger_transfer_leadership(
        &self,
        leader: &str,
        target: Option<&str>,
    ) -> Result<()> {
        let header = DLedgerTransferLeadershipRequestHeader {
            target_id: target.map(str::to_owned),
        };
        self.call_unit(
            leader,
            request(request_code::DLEDGER_TRANSFER_LEADERSHIP, &header),
        )
        .await
    }

    /// Asks the leader to add a member as a learner, which becomes a voter once it has caught up.
    ///
    /// Returns as soon as the change has been proposed, and also succeeds if the member is already
    /// in the group. Only one membership change can be in progress at a time, so the caller may
    /// retry after an error.
    pub async fn dledger_add_member(&self, leader: &str, id: &str, address: &str) -> Result<()> {
        let header = DLedgerAddMemberRequestHeader {
            id: id.to_owned(),
            address: address.to_owned(),
        };
        self.call_unit(leader, request(request_code::DLEDGER_ADD_MEMBER, &header))
            .await
    }

    /// Asks the leader to remove a member from the group. The leader cannot remove itself. The
    /// request also succeeds if the member is not in the group.
    pub async fn dledger_remove_member(&self, leader: &str, id: &str) -> Result<()> {
        let header = DLedgerRemoveMemberRequestHeader { id: id.to_owned() };
        self.call_unit(
            leader,
            request(request_code::DLEDGER_REMOVE_MEMBER, &header),
        )
        .await
    }

    /// Returns the values of one counter, such as `TOPIC_PUT_NUMS` of a topic, per minute, hour and
    /// day.
    ///
    /// The values are zero if the broker has counted nothing under this key. Apache's
    /// `AdminBrokerProcessor.ViewBrokerStatsData` reports an empty counter as `SYSTEM_ERROR`, but a
    /// request that `plain_acl.yml` denies gets the same code. To tell the two cases apart, this
    /// method sends a second request as a probe.
    pub async fn broker_stats(
        &self,
        broker: &str,
        name: &str,
        key: &str,
    ) -> Result<BrokerStatsData> {
        let header = ViewBrokerStatsDataRequestHeader {
            stats_name: name.to_owned(),
            stats_key: key.to_owned(),
        };
        let request = request(request_code::VIEW_BROKER_STATS_DATA, &header);

        match self.json(broker, request).await {
            Err(error) if error.code() == Some(response_code::SYSTEM_ERROR) => {
                // `SYSTEM_ERROR` means either an empty counter or denied access. To find out which,
                // send a probe request that needs the same permission, and that returns
                // `SYSTEM_ERROR` only if access is denied.
                let probe = RemotingCommand::request(request_code::GET_COLD_DATA_FLOW_CTR_INFO);
                match self.call(broker, probe).await {
                    // The probe was denied too, so the first error was a denial.
                    Err(probe_error) if probe_error.code() == error.code() => Err(error),
                    // The probe got no response, so the cause of the first error stays unknown.
                    Err(probe_error) if probe_error.code().is_none() => Err(probe_error),
                    // The probe succeeded, or Apache's 4.9 responded that it does not know the
                    // request code. Either way access is allowed, so the counter is empty.
                    _ => Ok(BrokerStatsData::default()),
                }
            }
            response => response,
        }
    }

    /// Returns the consumer offsets of all consumer groups on a broker.
    pub async fn broker_consume_stats(
        &self,
        broker: &str,
        only_ordered: bool,
    ) -> Result<ConsumeStatsList> {
        let header = GetConsumeStatsInBrokerHeader {
            is_order: only_ordered,
        };
        self.json(
            broker,
            request(request_code::GET_BROKER_CONSUME_STATS, &header),
        )
        .await
    }

    /// All producers that are connected to a broker.
    pub async fn producers(&self, broker: &str) -> Result<ProducerTableInfo> {
        self.json(
            broker,
            RemotingCommand::request(request_code::GET_ALL_PRODUCER_INFO),
        )
        .await
    }

    /// Deletes ConsumeQueues whose messages have all expired.
    pub async fn clean_expired_consume_queue(&self, broker: &str) -> Result<()> {
        self.call_unit(
            broker,
            RemotingCommand::request(request_code::CLEAN_EXPIRED_CONSUMEQUEUE),
        )
        .await
    }

    /// Deletes the ConsumeQueues of topics that no longer exist.
    pub async fn clean_unused_topic(&self, broker: &str) -> Result<()> {
        self.call_unit(
            broker,
            RemotingCommand::request(request_code::CLEAN_UNUSED_TOPIC),
        )
        .await
    }

    /// Deletes expired CommitLog files now.
    pub async fn delete_expired_commit_log(&self, broker: &str) -> Result<()> {
        self.call_unit(
            broker,
            RemotingCommand::request(request_code::DELETE_EXPIRED_COMMITLOG),
        )
        .await
    }
}
