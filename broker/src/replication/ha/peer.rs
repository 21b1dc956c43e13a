//! Requests between the RocketCluster brokers of one group. They use the main port, and request
//! codes that upstream does not use.
//!
//! A stock Apache broker can be recognized because it responds to these requests with
//! REQUEST_CODE_NOT_SUPPORTED.

use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::leadership::Leadership;
use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use broker_core::node::role::{MasterAddress, ReplicaRole};
use controller::epochs::MasterEpochHistory;
use protocol::json::JsonError;
use protocol::{RemotingCommand, request_code, response_code};
use remoting::{InvokeError, RemotingClient};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use store::MessageStore;

use super::error::{BrokerGroupMismatch, PeerBrokerRequestError, ReplicationError};

/// Asks a broker for its identity and the range of its log.
pub(crate) const HA_PEER_INFO: i32 = 21_001;
/// Asks a broker for the checksums of ranges of its log.
pub(crate) const HA_CHECKSUMS: i32 = 21_002;
/// Tells a slave that the sender is its master. The slave cannot learn this from a name server,
/// because the master is not registered yet.
pub(crate) const HA_FOLLOW: i32 = 21_003;
/// Asks a master to release one of its log files, so that a slave can delete that file. The master
/// copies the file's messages that still wait for delivery to the end of the log.
pub(crate) const HA_RELEASE_FILE: i32 = 21_005;

/// Feature bit: the broker starts the replication stream exactly at the requested offset, and
/// supports the comparison of logs.
const FEATURE_EXACT_START: u64 = 1;
/// Feature bit: the broker's offsets and delivery progress are currently derived from its log.
const FEATURE_STATE_LOG: u64 = 2;
/// Maximum number of ranges in one request for checksums.
pub(super) const MAX_RANGES: usize = 64;
/// Maximum size of one range in a request for checksums.
pub(super) const MAX_RANGE_BYTES: u64 = 8 << 20;
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for a slave to stop acting for its master. The slave may be sending a message
/// to another master, and one attempt to send takes at most 3 s.
const END_ACTING_WAIT: Duration = Duration::from_secs(4);
const END_ACTING_TIMEOUT: Duration = Duration::from_secs(5);
/// An ext field of EXCHANGE_BROKER_HA_INFO, like `MASTER_FLUSH_OFFSET` and `MASTER_ADDRESS`.
const MASTER_HA_ADDRESS: &str = "masterHaAddress";
const MASTER_FLUSH_OFFSET: &str = "masterFlushOffset";
const MASTER_ADDRESS: &str = "masterAddress";

/// A broker's response to HA_PEER_INFO.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct PeerReplicationInfo {
    pub(super) features: u64,
    pub(super) cluster_name: String,
    pub(super) broker_name: String,
    pub(super) broker_id: i64,
    pub(super) role: String,
    /// The address of the broker's main port.
    pub(super) address: String,
    /// The address of the broker's replication port.
    pub(super) ha_address: String,
    pub(super) segment_size: u64,
    /// The start of the broker's log.
    #[serde(rename = "min")]
    pub(super) min_phy_offset: u64,
    /// The end of the bytes in the broker's log, which may be in the middle of a message.
    #[serde(rename = "written")]
    pub(super) written_offset: u64,
    /// The end of the last message in the broker's log that is complete and visible to consumers.
    #[serde(rename = "confirmed")]
    pub(super) confirm_offset: u64,
    /// The epochs of the broker's log, if it is an elected master that accepts slaves.
    pub(super) epochs: MasterEpochHistory,
    /// Whether the broker is registered with a name server.
    is_registered: bool,
    #[serde(skip_serializing_if = "EscapedMessageOffsets::is_empty")]
    pub(super) escaped: EscapedMessageOffsets,
}

/// The *escaped* messages of a slave: those that it has sent to other masters while acting for its
/// own master. The slave's offsets may not reflect these messages yet.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct EscapedMessageOffsets {
    /// The log positions of delayed messages and timer messages.
    #[serde(rename = "positions")]
    phy_offsets: Vec<u64>,
    half_offsets: Vec<Range<i64>>,
}

impl EscapedMessageOffsets {
    fn is_empty(&self) -> bool {
        self.phy_offsets.is_empty() && self.half_offsets.is_empty()
    }

    /// Clears this slave's lists of escaped messages. Call this when the master has received the
    /// lists, or when the slave's log is truncated.
    pub(super) fn forget(broker: &BrokerState) {
        broker.state_log.escaped().take();
        broker.half_messages.forget_escaped();
    }

    /// Makes this broker skip the escaped messages that are in its log. Positions past the end of
    /// its log are ignored, because other messages may be written there.
    pub(super) fn apply(&self, broker: &BrokerState) {
        let positions = self.phy_offsets.iter().copied();
        let local_positions =
            positions.filter(|position| *position < broker.store.written_offset());
        broker.state_log.escaped().extend(local_positions);

        let recorded_ranges: HashSet<_> =
            broker.half_messages.escaped_offsets().into_iter().collect();
        for range in self
            .half_offsets
            .iter()
            .filter(|r| !recorded_ranges.contains(*r))
        {
            let end = range.end.min(broker.store.max_offset(TRANS_HALF_TOPIC, 0));
            broker.half_messages.record_escaped(range.start..end);
        }
    }
}

impl PeerReplicationInfo {
    /// Collects the identity, the role and the log range that this broker reports to its
    /// replication peers.
    fn of(broker: &BrokerState) -> Self {
        let role = broker.node.role.current();
        let store = &broker.store;

        let group_member = broker
            .controller_mode_state
            .get()
            .map(|election| election.replica());

        // Read the end of the log here, before `min_phy_offset` is read below. In the opposite order, a
        // deletion of files between the two reads could make the log look longer than it is.
        let confirm_offset = store.confirm_offset();
        let written_offset = store.written_offset();

        // Only an elected master in controller mode reports the epochs of its log.
        let elected_master = group_member.filter(|member| member.leading_epoch().is_some());
        let epochs = elected_master.map(|master| master.epochs().clone());
        let is_elected_master = epochs.is_some();

        Self {
            features: if broker.state_log.is_attached() {
                FEATURE_EXACT_START | FEATURE_STATE_LOG
            } else {
                FEATURE_EXACT_START
            },
            cluster_name: broker.node.settings.raw_config.broker_cluster_name.clone(),
            broker_name: broker.node.name().to_owned(),
            broker_id: role.broker_id,
            // Slaves connect only to a broker that reports "MASTER". So a broker that accepts
            // slaves reports "MASTER" even before it serves clients. A master whose lease has
            // expired reports "UNDECIDED".
            role: match role.role {
                _ if is_elected_master => "MASTER",
                ReplicaRole::Master if broker.state_log.has_lease_expired() => "UNDECIDED",
                ReplicaRole::Master => "MASTER",
                ReplicaRole::Slave => "SLAVE",
                ReplicaRole::Undecided if broker.node.accepts_slaves() => "MASTER",
                ReplicaRole::Undecided => "UNDECIDED",
            }
            .to_owned(),
            address: broker.node.address(),
            ha_address: broker.node.ha_address(),
            segment_size: store.segment_size(),
            min_phy_offset: store.min_phy_offset(),
            written_offset,
            confirm_offset,
            epochs: epochs.unwrap_or_default(),
            is_registered: broker.node.registrar.state().registered_servers() > 0,
            escaped: EscapedMessageOffsets {
                phy_offsets: broker.state_log.escaped().to_vec(),
                half_offsets: broker.half_messages.escaped_offsets(),
            },
        }
    }

    /// Fails if the broker at this address belongs to another group.
    pub(super) fn check_group(
        &self,
        broker: &BrokerState,
        address: &str,
    ) -> Result<(), BrokerGroupMismatch> {
        let config = &broker.node.settings.raw_config;
        if self.broker_name != config.broker_name || self.cluster_name != config.broker_cluster_name
        {
            return Err(BrokerGroupMismatch {
                address: address.into(),
                broker_name: self.broker_name.as_str().into(),
                cluster_name: self.cluster_name.as_str().into(),
                own_broker_name: config.broker_name.as_str().into(),
                own_cluster_name: config.broker_cluster_name.as_str().into(),
            });
        }
        Ok(())
    }

    pub(super) fn is_undecided(&self) -> bool {
        self.role == "UNDECIDED"
    }

    pub(super) fn logs_state(&self) -> bool {
        self.features & FEATURE_STATE_LOG != 0
    }

    pub(super) fn is_slave(&self) -> bool {
        self.role == "SLAVE"
    }

    pub(super) fn is_empty(&self) -> bool {
        self.written_offset == self.min_phy_offset
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct CommitLogChecksumRequest {
    ranges: Vec<(u64, u64)>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct CommitLogChecksumResponse {
    /// The checksum of each requested range; `null` for a range that is not in the log.
    checksums: Vec<Option<u32>>,
}

/// The request field that holds a slave's address for clients. The slave sends it while looking for
/// its master.
const CALLER: &str = "caller";
/// The request field that holds a slave's address for other brokers. The slave sends it while
/// looking for its master.
const CALLER_FOR_BROKERS: &str = "callerForBrokers";

/// Serves HA_PEER_INFO.
pub(crate) fn get_peer_info(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RemotingCommand {
    if let (Some(caller), Some(for_brokers)) =
        (request.ext(CALLER), request.ext(CALLER_FOR_BROKERS))
    {
        broker.replicas.record_slave_address(caller, for_brokers);
    }
    RemotingCommand::response(response_code::SUCCESS).json_body(&PeerReplicationInfo::of(broker))
}

/// Serves HA_FOLLOW: makes the sender this slave's master. The request is ignored if the sender
/// belongs to another group, if this group elects its master, or if this slave is already connected
/// to a master.
pub(crate) fn follow(broker: &Arc<BrokerState>, request: &RemotingCommand) -> RemotingCommand {
    let master: PeerReplicationInfo = match serde_json::from_slice(&request.body) {
        Ok(master) => master,
        Err(error) => {
            return RemotingCommand::error(response_code::SYSTEM_ERROR, error.to_string());
        }
    };

    let is_same_group = master.check_group(broker, &master.address).is_ok();
    if is_same_group && !broker.node.elects_master() && !broker.ha_client.status().connected {
        Leadership::of(broker).update_master(|current| {
            *current = MasterAddress {
                address: Some(master.address),
                ha_address: Some(master.ha_address),
            };
        });
    }
    RemotingCommand::response(response_code::SUCCESS)
}

/// Tells a slave that this broker is its master.
pub(super) async fn request_follow(client: &RemotingClient, broker: &BrokerState, slave: &str) {
    let request = RemotingCommand::request(HA_FOLLOW).json_body(&PeerReplicationInfo::of(broker));
    // If the request gets lost, the slave finds the master through the name servers later.
    let _ = client.invoke_or_disconnect(slave, request, TIMEOUT).await;
}

/// Tells a slave that this master is back, so the slave must stop acting for it
/// (EXCHANGE_BROKER_HA_INFO). Once the slave has responded, the slave's delivery progress no longer
/// changes.
pub(super) async fn end_acting(client: &RemotingClient, broker: &BrokerState, slave: &str) {
    let end = broker.store.confirm_offset().to_string();
    let request = RemotingCommand::request(request_code::EXCHANGE_BROKER_HA_INFO)
        .with_ext(MASTER_HA_ADDRESS, broker.node.ha_address())
        .with_ext(MASTER_FLUSH_OFFSET, end)
        .with_ext(MASTER_ADDRESS, broker.node.address());
    if let Err(problem) = call(client, slave, request, END_ACTING_TIMEOUT).await {
        tracing::warn!(
            slave,
            %problem,
            "a slave may still send messages that are due; some may be delivered twice"
        );
    }
}

/// Serves EXCHANGE_BROKER_HA_INFO (906), which has two uses:
///
/// - A master that has restarted sends the request to each slave, to announce its addresses. It
///   does so before it copies the slaves' offsets and registers with the name servers. The slave
///   stops acting as master, and connects to the master.
/// - A starting 5.x slave sends the request to its master, without addresses. The master responds
///   with the master's addresses.
pub(crate) fn exchange_ha_info(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RemotingCommand {
    let success = RemotingCommand::response(response_code::SUCCESS);
    let role = broker.node.role.role();
    let master_ha_address = request
        .ext(MASTER_HA_ADDRESS)
        .filter(|address| !address.is_empty());

    match (master_ha_address, role) {
        (Some(master_ha_address), ReplicaRole::Slave) => {
            let now = broker.node.clock.monotonic();
            let has_stopped_acting = broker.acting_master.end_for_master(now, END_ACTING_WAIT);
            if !has_stopped_acting {
                return RemotingCommand::error(
                    response_code::SYSTEM_BUSY,
                    "this slave is still sending messages to another master",
                );
            }

            // The announced main address is only remembered, and not stored in the role. The slave
            // copies metadata from the address in the role, and the metadata of a restarted master
            // is still stale. The role gets the main address later, from the name servers.
            let announced_main_address = request
                .ext(MASTER_ADDRESS)
                .filter(|address| !address.is_empty());
            broker.ha_client.update(|ha_client| {
                ha_client.announced_master_address = announced_main_address.map(str::to_owned)
            });

            // An Apache master registers only after this slave has begun to copy its log. So use
            // the announced replication address at once, unless a master is known already.
            Leadership::of(broker).update_master(|known_master| {
                if known_master.address.is_none() {
                    known_master.ha_address = Some(master_ha_address.to_owned());
                }
            });
            success
        }
        (None, ReplicaRole::Master) => success
            .with_ext(MASTER_HA_ADDRESS, broker.node.ha_address())
            .with_ext(
                MASTER_FLUSH_OFFSET,
                broker.store.confirm_offset().to_string(),
            )
            .with_ext(MASTER_ADDRESS, broker.node.address()),
        _ => success,
    }
}

/// Serves HA_CHECKSUMS. Reads the log, so it may block.
pub(crate) fn get_checksums(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RemotingCommand {
    let body: CommitLogChecksumRequest = match serde_json::from_slice(&request.body) {
        Ok(body) => body,
        Err(error) => {
            return RemotingCommand::error(response_code::SYSTEM_ERROR, error.to_string());
        }
    };
    if body.ranges.len() > MAX_RANGES {
        let remark = format!("more than {MAX_RANGES} ranges");
        return RemotingCommand::error(response_code::SYSTEM_ERROR, remark);
    }

    let checksums = body
        .ranges
        .iter()
        .map(|(from, to)| checksum(&broker.store, *from, *to))
        .collect();
    RemotingCommand::response(response_code::SUCCESS)
        .json_body(&CommitLogChecksumResponse { checksums })
}

/// CRC-32 of `from..to` of the log; `None` if the log does not have all of it, or if the range is
/// too long. Reads the log, so it may block.
pub(super) fn checksum(store: &MessageStore, mut from: u64, to: u64) -> Option<u32> {
    const PIECE: u64 = 256 << 10;
    if from > to || to - from > MAX_RANGE_BYTES || to > store.written_offset() {
        return None;
    }

    let mut hasher = crc32fast::Hasher::new();
    let mut bytes = Vec::new();
    while from < to {
        bytes.clear();
        let max_bytes = (to - from).min(PIECE) as usize;
        let bytes_read = store.read_range(from, max_bytes, &mut bytes).ok()?;
        if bytes_read == 0 {
            return None;
        }
        hasher.update(&bytes);
        from += bytes_read as u64;
    }
    Some(hasher.finalize())
}

/// Asks a broker for its identity; `None` if it is not a RocketCluster broker.
pub(super) async fn fetch_peer_info(
    client: &RemotingClient,
    address: &str,
) -> Result<Option<PeerReplicationInfo>, PeerBrokerRequestError> {
    call_peer_info(client, address, RemotingCommand::request(HA_PEER_INFO)).await
}

/// Fails if the broker at this address says that it belongs to another group, or does not answer.
pub(crate) async fn check_group(
    broker: &BrokerState,
    address: &str,
) -> Result<(), ReplicationError> {
    match fetch_peer_info(&broker.other_masters_client, address).await {
        Ok(Some(info)) => Ok(info.check_group(broker, address)?),
        // In these cases the other broker's group is unknown, and the check passes. A stock broker
        // does not report its group. Neither does a broker that rejects our credentials. Failing
        // the check could then block the very request that repairs the credentials.
        Ok(None)
        | Err(PeerBrokerRequestError::Refused {
            code: response_code::NO_PERMISSION | response_code::SYSTEM_ERROR,
            ..
        }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Whether the member at this address says that it is registered with a name server. False if it
/// does not respond.
pub(crate) async fn is_registered(broker: &BrokerState, address: &str) -> bool {
    let info = fetch_peer_info(&broker.other_masters_client, address).await;
    info.ok().flatten().is_some_and(|info| info.is_registered)
}

/// Serves HA_RELEASE_FILE. The request body is the file's range in the log. The request succeeds
/// once the file's waiting messages have been copied and the copies are confirmed. May block.
pub(crate) fn release_file(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RemotingCommand {
    let store = &broker.store;
    let is_released = serde_json::from_slice(&request.body).is_ok_and(|file: Range<u64>| {
        broker.node.is_master()
            && file.end <= store.confirm_offset()
            && (file.end <= store.min_phy_offset() || store.ask_deletion_guard(file))
    });
    if is_released {
        RemotingCommand::response(response_code::SUCCESS)
    } else {
        RemotingCommand::error(response_code::SYSTEM_BUSY, "the file is still needed")
    }
}

/// Asks a master for its replication info. The request contains this slave's addresses, so that a
/// master that is not serving yet can find its slaves.
pub(super) async fn fetch_master_info(
    client: &RemotingClient,
    broker: &BrokerState,
    address: &str,
) -> Result<Option<PeerReplicationInfo>, PeerBrokerRequestError> {
    let request = RemotingCommand::request(HA_PEER_INFO)
        .with_ext(CALLER, broker.node.address())
        .with_ext(CALLER_FOR_BROKERS, broker.node.address_for_brokers());
    call_peer_info(client, address, request).await
}

/// Asks the elected master of this epoch for its replication info.
pub(super) async fn fetch_elected_master_info(
    client: &RemotingClient,
    address: &str,
    epoch: u64,
) -> Result<PeerReplicationInfo, ReplicationError> {
    let request = RemotingCommand::request(HA_PEER_INFO);
    let result = client.invoke_or_disconnect(address, request, TIMEOUT).await;
    let response = result.map_err(|error| match &error {
        InvokeError::Connect(_, cause) if cause.kind() == io::ErrorKind::ConnectionRefused => {
            ReplicationError::MasterRefused(error)
        }
        _ => ReplicationError::Request(error.into()),
    })?;
    if !response.is_success() {
        return Err(PeerBrokerRequestError::refused(address, HA_PEER_INFO, response).into());
    }

    let info: PeerReplicationInfo = decode(&response)?;
    if info.epochs.highest() != epoch {
        let address = address.to_owned();
        return Err(ReplicationError::EpochMismatch { address, epoch });
    }
    Ok(info)
}

/// Sends a request. Any response code other than success is an error.
pub(super) async fn call(
    client: &RemotingClient,
    address: &str,
    request: RemotingCommand,
    timeout: Duration,
) -> Result<RemotingCommand, PeerBrokerRequestError> {
    let request_code = request.code;
    let response = client
        .invoke_or_disconnect(address, request, timeout)
        .await?;
    if response.is_success() {
        return Ok(response);
    }
    Err(PeerBrokerRequestError::refused(
        address,
        request_code,
        response,
    ))
}

/// Like [`call`], but for a feature that a broker may lack. Returns `None` if the broker responds
/// with one of `absent_codes`.
pub(super) async fn call_optional(
    client: &RemotingClient,
    address: &str,
    request: RemotingCommand,
    timeout: Duration,
    absent_codes: &[i32],
) -> Result<Option<RemotingCommand>, PeerBrokerRequestError> {
    match call(client, address, request, timeout).await {
        Err(PeerBrokerRequestError::Refused { code, .. }) if absent_codes.contains(&code) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Decodes the response to a RocketCluster request, which is plain JSON.
fn decode<T: DeserializeOwned>(response: &RemotingCommand) -> Result<T, PeerBrokerRequestError> {
    Ok(serde_json::from_slice(&response.body).map_err(JsonError::from)?)
}

/// Parses a field that a response may lack.
pub(super) fn parse_number<T: FromStr>(
    field: &'static str,
    value: Option<&str>,
) -> Result<Option<T>, PeerBrokerRequestError> {
    let Some(value) = value else {
        return Ok(None);
    };
    value
        .parse()
        .map(Some)
        .map_err(|_| PeerBrokerRequestError::InvalidNumber {
            field,
            value: value.to_owned(),
        })
}

/// Sends an HA_PEER_INFO request. Returns `None` if the broker is not a RocketCluster broker.
async fn call_peer_info(
    client: &RemotingClient,
    address: &str,
    request: RemotingCommand,
) -> Result<Option<PeerReplicationInfo>, PeerBrokerRequestError> {
    // Only REQUEST_CODE_NOT_SUPPORTED identifies a stock broker. A RocketCluster broker may reject
    // the request with other codes, for example while it is busy.
    let absent = [response_code::REQUEST_CODE_NOT_SUPPORTED];
    let Some(response) = call_optional(client, address, request, TIMEOUT, &absent).await? else {
        return Ok(None);
    };
    let info: PeerReplicationInfo = decode(&response)?;
    Ok((info.features & FEATURE_EXACT_START != 0).then_some(info))
}

/// Returns the address at which this slave sends remoting requests to its master.
///
/// `reported` is the master's address according to the name servers. Its host is `brokerIP1`, which
/// is meant for clients and may be unreachable from here. The master's replication address has the
/// host `brokerIP2`, which is meant for slaves.
///
/// So this tries the host of the replication address with the port of `reported`. If the master
/// does not respond there, the result is `reported`.
pub(crate) async fn main_address(
    client: &RemotingClient,
    broker: &BrokerState,
    reported: &str,
) -> String {
    let config = &broker.node.settings.raw_config;
    let ha_address = match config.ha_master_address.as_str() {
        "" => broker.node.role.current().master.ha_address.clone(),
        configured => Some(configured.to_owned()),
    };
    let Some(candidate) = ha_address
        .and_then(|ha_address| at_host_of(&ha_address, reported))
        .filter(|candidate| candidate != reported)
    else {
        return reported.to_owned();
    };

    // Check that it is the master that responds at `candidate`. Behind a gateway, the port may
    // belong to another broker.
    let is_master = match fetch_peer_info(client, &candidate).await {
        Ok(Some(info)) => info.address == reported,
        // An Apache broker has no peer info, so compare its broker name instead.
        Ok(None) => {
            let name = fetch_upstream_config(client, &candidate, "brokerName").await;
            name.is_ok_and(|name| name.as_ref() == Some(&config.broker_name))
        }
        Err(_) => false,
    };

    if is_master {
        candidate
    } else {
        reported.to_owned()
    }
}

/// Takes two `host:port` addresses, and returns an address with the host of the first and the port
/// of the second.
pub(super) fn at_host_of(host: &str, port: &str) -> Option<String> {
    let (host, _) = host.rsplit_once(':')?;
    let (_, port) = port.rsplit_once(':')?;
    Some(format!("{host}:{port}"))
}

/// Asks a RocketCluster broker for checksums of its log.
pub(super) async fn fetch_checksums(
    client: &RemotingClient,
    address: &str,
    ranges: Vec<(u64, u64)>,
) -> Result<Vec<Option<u32>>, PeerBrokerRequestError> {
    let count = ranges.len();
    let request =
        RemotingCommand::request(HA_CHECKSUMS).json_body(&CommitLogChecksumRequest { ranges });
    let response = call(client, address, request, TIMEOUT).await?;

    let CommitLogChecksumResponse { checksums } = decode(&response)?;
    if checksums.len() != count {
        return Err(PeerBrokerRequestError::ChecksumCount {
            address: address.to_owned(),
            received: checksums.len(),
            requested: count,
        });
    }
    Ok(checksums)
}

/// The size of a stock master's log files, if it reports it.
pub(super) async fn fetch_upstream_segment_size(
    client: &RemotingClient,
    address: &str,
) -> Result<Option<u64>, PeerBrokerRequestError> {
    const KEY: &str = "mappedFileSizeCommitLog";
    let size = fetch_upstream_config(client, address, KEY).await?;
    parse_number(KEY, size.as_deref())
}

/// Fetches the value of one config key from a stock broker (request 26). Returns `None` if the
/// broker does not report the key.
pub(super) async fn fetch_upstream_config(
    client: &RemotingClient,
    address: &str,
    key: &str,
) -> Result<Option<String>, PeerBrokerRequestError> {
    let request = RemotingCommand::request(request_code::GET_BROKER_CONFIG);
    let response = call(client, address, request, TIMEOUT).await?;
    let text = String::from_utf8_lossy(&response.body);
    let mut values = text
        .lines()
        .filter_map(|line| line.trim().strip_prefix(key)?.strip_prefix('='));
    Ok(values.next().map(|value| value.trim().to_owned()))
}

/// Beginning and end of a stock master's log (request 28), if it reports them.
pub(super) async fn fetch_upstream_range(
    client: &RemotingClient,
    address: &str,
) -> Result<Option<(u64, u64)>, PeerBrokerRequestError> {
    let request = RemotingCommand::request(request_code::GET_BROKER_RUNTIME_INFO);
    let response = call(client, address, request, TIMEOUT).await?;
    let table: protocol::body::KVTable = protocol::json::from_slice(&response.body)?;
    let offset =
        |key: &'static str| parse_number::<i64>(key, table.table.get(key).map(String::as_str));
    let range = offset("commitLogMinOffset")?.zip(offset("commitLogMaxOffset")?);
    // Upstream reports -1 as the start of an empty log, so clamp to 0.
    Ok(range.map(|(min, end)| (min.max(0).unsigned_abs(), end.max(0).unsigned_abs())))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A client that gets this response to every request.
    pub(crate) fn client_with_response(response: RemotingCommand) -> RemotingClient {
        RemotingClient::in_process(Box::new(move |_| {
            Box::pin(std::future::ready(Ok(response.clone())))
        }))
    }

    #[tokio::test]
    async fn a_connection_is_not_used_again_after_a_timeout() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let client = RemotingClient::default();
        let first = client.connection(&address).await.unwrap();
        let request = RemotingCommand::request(HA_PEER_INFO);
        let result = call(&client, &address, request, Duration::from_millis(1)).await;
        assert!(result.is_err());
        let next = client.connection(&address).await.unwrap();
        assert!(!Arc::ptr_eq(&first, &next));
    }

    #[tokio::test]
    async fn only_a_broker_that_does_not_know_the_request_is_a_stock_broker() {
        let stock = client_with_response(RemotingCommand::not_supported(HA_PEER_INFO));
        assert_eq!(fetch_peer_info(&stock, "peer").await.unwrap(), None);
        for code in [response_code::SYSTEM_BUSY, response_code::NO_PERMISSION] {
            let client = client_with_response(RemotingCommand::response(code));
            let result = fetch_peer_info(&client, "peer").await;
            assert!(matches!(
                result,
                Err(PeerBrokerRequestError::Refused { .. })
            ));
        }
    }

    #[tokio::test]
    async fn an_unparsable_log_range_is_an_error() {
        let table = r#"{"table":{"commitLogMinOffset":"x","commitLogMaxOffset":"9"}}"#;
        let response = RemotingCommand::response(response_code::SUCCESS).with_body(table);
        let result = fetch_upstream_range(&client_with_response(response), "peer").await;
        assert!(matches!(
            result,
            Err(PeerBrokerRequestError::InvalidNumber { .. })
        ));
    }
}
