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
use broker_core::replication::replicas::StartingMaster;
use controller::epochs::MasterEpochHistory;
use protocol::json::{self, JsonError};
use protocol::{RemotingCommand, request_code, response_code};
use remoting::{InvokeError, RemotingClient};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use store::{MessageStore, VerifyCursor};

use super::error::{BrokerGroupMismatch, PeerBrokerRequestError, ReplicationError};

/// Asks a broker for its identity and the range of its log.
pub(crate) const HA_PEER_INFO: i32 = 21_001;
/// Asks a broker for the checksums of ranges of its log.
pub(crate) const HA_CHECKSUMS: i32 = 21_002;
/// Tells a slave that the sender is its master. A master sends this request before it has
/// registered, so the slave cannot yet find the master through a name server.
pub(crate) const HA_FOLLOW: i32 = 21_003;
/// Asks a master to release one of its log files, so that a slave can delete that file. The file
/// may contain messages that still wait for delivery. The master copies those messages to the end
/// of the log.
pub(crate) const HA_RELEASE_FILE: i32 = 21_005;

/// Feature bit: the broker starts the replication stream exactly at the requested offset, and
/// supports the comparison of logs.
const FEATURE_EXACT_START: u64 = 1;
/// Feature bit: the broker's offsets and delivery progress are currently derived from its log.
const FEATURE_STATE_LOG: u64 = 2;
/// Maximum number of ranges in one request for checksums.
pub(super) const MAX_RANGES: usize = 64;
/// The memory, in bytes, that decoding a request for checksums may take for each range.
const RANGE_MEMORY: usize = 2 << 10;
/// Maximum size of one range in a request for checksums.
pub(super) const MAX_RANGE_BYTES: u64 = 8 << 20;
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long a master waits for its slave to stop serving as the acting master. The slave may be in
/// the middle of sending a message to another group's master, and one attempt to send takes at most
/// 3 s.
const END_ACTING_WAIT: Duration = Duration::from_secs(4);
const END_ACTING_TIMEOUT: Duration = Duration::from_secs(5);
/// The ext field of EXCHANGE_BROKER_HA_INFO that holds the master's replication address.
/// `MASTER_FLUSH_OFFSET` and `MASTER_ADDRESS` are further ext fields of that exchange.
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
    /// The log position up to which the broker has written bytes. This position may be in the
    /// middle of a message.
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

/// The *escaped* messages of a slave. While a slave serves as the acting master, it sends some
/// messages to the masters of other groups, and those messages are said to have escaped. The
/// slave's offsets may not reflect these messages yet.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct EscapedMessageOffsets {
    /// The log positions of the delayed messages and timer messages that have escaped.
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

    /// Marks the escaped messages in this broker's log, so that the broker does not deliver them
    /// again. Positions past the end of the log are ignored, because other messages may later be
    /// written at those positions.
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

        // `group_member` is this broker's state in the elections of its group. It is `None` outside
        // controller mode.
        let group_member = broker
            .controller_mode_state
            .get()
            .map(|election| election.replica());

        // Read the end of the log here, before `min_phy_offset` is read below. In the opposite order, a
        // deletion of files between the two reads could make the log look longer than it is.
        let confirm_offset = store.confirm_offset();
        let written_offset = store.written_offset();

        // Only an elected master in controller mode reports the *epochs* of its log, which say what
        // part of the log each master has written.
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
            role: Self::reported_role(broker, role.role, is_elected_master).to_owned(),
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

    /// Returns the role that this broker reports to its peers. Slaves connect only to a broker that
    /// reports "MASTER". So a broker reports "MASTER" as soon as it accepts slaves, even if it does
    /// not serve clients yet.
    fn reported_role(
        broker: &BrokerState,
        role: ReplicaRole,
        is_elected_master: bool,
    ) -> &'static str {
        if is_elected_master {
            return "MASTER";
        }
        match role {
            ReplicaRole::Master if broker.state_log.has_lease_expired() => "UNDECIDED",
            ReplicaRole::Master => "MASTER",
            ReplicaRole::Slave => "SLAVE",
            ReplicaRole::Undecided if broker.node.accepts_slaves() => "MASTER",
            ReplicaRole::Undecided => "UNDECIDED",
        }
    }

    /// Fails if this peer belongs to a different group than `broker`. `address` is the peer's
    /// address, for the error message.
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

    /// Whether this peer is a master that is still starting. A master gets the broker id 0 only
    /// when it begins to serve. A slave has a non-zero id too, so call this only on a peer that is
    /// believed to be the master.
    pub(super) fn is_starting_master(&self) -> bool {
        self.broker_id != 0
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

/// The request field that holds the address at which clients reach the sender. A slave sends this
/// field while it looks for its master, and a starting master while it polls its slaves.
const CALLER: &str = "caller";
/// The request field that holds the address at which other brokers reach the sender. It is sent
/// together with [`CALLER`].
const CALLER_FOR_BROKERS: &str = "callerForBrokers";
/// The request field that is present if the sender is a starting master.
const CALLER_IS_MASTER: &str = "callerIsMaster";

/// Serves HA_PEER_INFO.
pub(crate) fn get_peer_info(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RemotingCommand {
    if let (Some(caller), Some(for_brokers)) =
        (request.ext(CALLER), request.ext(CALLER_FOR_BROKERS))
    {
        if request.ext(CALLER_IS_MASTER).is_some() {
            broker.replicas.record_starting_master(StartingMaster {
                for_clients: caller.to_owned(),
                for_brokers: for_brokers.to_owned(),
            });
        } else {
            broker.replicas.record_slave_address(caller, for_brokers);
        }
    }
    RemotingCommand::response(response_code::SUCCESS).json_body(&PeerReplicationInfo::of(broker))
}

/// Serves HA_FOLLOW: makes the sender this slave's master. The request is ignored if the sender
/// belongs to another group, if this group elects its master, or if this slave is already connected
/// to a master.
pub(crate) fn follow(broker: &Arc<BrokerState>, request: &RemotingCommand) -> RemotingCommand {
    let master: PeerReplicationInfo = match request.json() {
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

/// Tells a slave that this master is back, so that the slave stops serving as the acting master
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
/// - A master that has restarted sends the request to each slave, to announce the master's
///   addresses. The master does so before it copies the slaves' offsets and registers with the name
///   servers. The slave stops acting as master, and connects to the master.
/// - A starting 5.x slave sends the request to its master, without addresses. The master responds
///   with the master's addresses.
pub(crate) fn exchange_ha_info(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RemotingCommand {
    let role = broker.node.role.role();
    let master_ha_address = request
        .ext(MASTER_HA_ADDRESS)
        .filter(|address| !address.is_empty());

    match (master_ha_address, role) {
        (Some(master_ha_address), ReplicaRole::Slave) => {
            accept_master_announcement(broker, request, master_ha_address)
        }
        (None, ReplicaRole::Master) => RemotingCommand::response(response_code::SUCCESS)
            .with_ext(MASTER_HA_ADDRESS, broker.node.ha_address())
            .with_ext(
                MASTER_FLUSH_OFFSET,
                broker.store.confirm_offset().to_string(),
            )
            .with_ext(MASTER_ADDRESS, broker.node.address()),
        // The request does not fit this broker's role, and is ignored.
        _ => RemotingCommand::response(response_code::SUCCESS),
    }
}

/// Serves, on a slave, the request in which a restarted master announces its two addresses: the
/// *main* address for remoting requests, and `master_ha_address` for replication.
///
/// While the master was down, this slave may have acted in the master's place. The slave first
/// stops acting as master, because the real master is about to take over the slave's progress.
fn accept_master_announcement(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
    master_ha_address: &str,
) -> RemotingCommand {
    let now = broker.node.clock.monotonic();
    let has_stopped_acting = broker
        .acting_master
        .stop_acting_and_wait(now, END_ACTING_WAIT);
    if !has_stopped_acting {
        return RemotingCommand::error(
            response_code::SYSTEM_BUSY,
            "this slave is still sending messages to another master",
        );
    }

    // Do not store the announced main address in `known_master` yet. Otherwise this slave would
    // copy the restarted master's metadata, which is still stale. Keep the address in the HA
    // client's status instead. The name servers supply the main address for `known_master` later.
    let announced_main_address = request
        .ext(MASTER_ADDRESS)
        .filter(|address| !address.is_empty());
    broker.ha_client.update(|ha_client| {
        ha_client.announced_master_address = announced_main_address.map(str::to_owned)
    });

    // An Apache master registers only after this slave has begun to copy its log. So use the
    // announced replication address at once, unless a master is known already.
    Leadership::of(broker).update_master(|known_master| {
        if known_master.address.is_none() {
            known_master.ha_address = Some(master_ha_address.to_owned());
        }
    });
    RemotingCommand::response(response_code::SUCCESS)
}

/// Serves HA_CHECKSUMS. Reads the log, so it may block.
pub(crate) fn get_checksums(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RemotingCommand {
    let decoded = json::from_slice_within(&request.body, MAX_RANGES * RANGE_MEMORY);
    let body: CommitLogChecksumRequest = match decoded {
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

/// Returns the CRC-32 of the log range `from..to`. Returns `None` if the log does not contain the
/// whole range, or if the range is too long. This function reads the log, so it may block.
///
/// Also returns `None` if the range awaits repair. A difference that is due to corruption must not
/// make a slave truncate its intact copy.
pub(super) fn checksum(store: &MessageStore, mut from: u64, to: u64) -> Option<u32> {
    const PIECE: u64 = 256 << 10;
    if from > to || to - from > MAX_RANGE_BYTES || to > store.written_offset() {
        return None;
    }

    let intact_end = store.verify(from..to, &mut VerifyCursor::default()).ok()?;
    if intact_end < to {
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

/// Checks that the broker at `address` belongs to this broker's group. Fails if that broker does
/// not answer, or if it reports a different group than this broker's.
pub(crate) async fn check_group(
    broker: &BrokerState,
    address: &str,
) -> Result<(), ReplicationError> {
    match fetch_peer_info(&broker.other_masters_client, address).await {
        Ok(Some(info)) => Ok(info.check_group(broker, address)?),
        // In these cases the other broker's group is unknown, so let the check pass. A stock broker
        // does not report its group. Neither does a broker that rejects our credentials. If the
        // check failed for such a broker, it could block the very request that repairs the
        // credentials.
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

/// Serves HA_RELEASE_FILE. The request body is the range of the log that the file covers. The
/// file's messages that still wait for delivery are copied to the end of the log. The request
/// succeeds once the copies are confirmed. This function may block.
pub(crate) fn release_file(
    broker: &Arc<BrokerState>,
    request: &RemotingCommand,
) -> RemotingCommand {
    let store = &broker.store;
    let is_released = serde_json::from_slice(&request.body).is_ok_and(|file: Range<u64>| {
        broker.node.is_master()
            && file.end <= store.confirm_offset()
            && (file.end <= store.min_phy_offset() || store.deletion_guard_allows(file))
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
    call_peer_info(client, address, peer_info_request_from(broker)).await
}

/// Asks a slave for its replication info. A starting master includes its addresses, which no name
/// server lists yet. The slave needs them to repair a corrupted record or to give it up, and cannot
/// send its log past that record before it has done so.
pub(super) async fn fetch_slave_info(
    client: &RemotingClient,
    broker: &BrokerState,
    address: &str,
) -> Result<Option<PeerReplicationInfo>, PeerBrokerRequestError> {
    // A slave that acts as master also polls the other slaves.
    if broker.node.role.role() == ReplicaRole::Slave {
        return fetch_peer_info(client, address).await;
    }

    let request = peer_info_request_from(broker).with_ext(CALLER_IS_MASTER, "true");
    call_peer_info(client, address, request).await
}

/// Builds an HA_PEER_INFO request that contains the addresses of `broker`.
fn peer_info_request_from(broker: &BrokerState) -> RemotingCommand {
    RemotingCommand::request(HA_PEER_INFO)
        .with_ext(CALLER, broker.node.address())
        .with_ext(CALLER_FOR_BROKERS, broker.node.address_for_brokers())
}

/// Asks the elected master at `address` for its replication info. Fails if the newest epoch of that
/// master is not `epoch`.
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

/// Sends a request for a feature that a broker may lack. Returns `None` if the broker responds with
/// one of `absent_codes`. Any other response code except success is an error.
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

/// Parses the `value` of a numeric response field. Returns `None` if the response lacks the field.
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
/// `registered_address` is the master's address according to the name servers. Its host is the
/// master's `brokerIP1`, which is meant for clients and may be unreachable from here. The master's
/// replication address has the host `brokerIP2`, which is meant for slaves.
///
/// So this function tries the host of the replication address, with the port of
/// `registered_address`. If the master does not respond there, the result is `registered_address`.
pub(crate) async fn main_address(
    client: &RemotingClient,
    broker: &BrokerState,
    registered_address: &str,
) -> String {
    let config = &broker.node.settings.raw_config;
    let ha_address = match config.ha_master_address.as_str() {
        "" => broker.node.role.current().master.ha_address.clone(),
        configured => Some(configured.to_owned()),
    };
    let Some(candidate) = ha_address
        .and_then(|ha_address| combine_host_and_port(&ha_address, registered_address))
        .filter(|candidate| candidate != registered_address)
    else {
        return registered_address.to_owned();
    };

    // Check that it is the master that responds at `candidate`. Behind a gateway, the port may
    // belong to another broker.
    let is_master = match fetch_peer_info(client, &candidate).await {
        Ok(Some(info)) => info.address == registered_address,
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
        registered_address.to_owned()
    }
}

/// Takes two `host:port` addresses, and returns an address with the host of the first and the port
/// of the second.
pub(super) fn combine_host_and_port(host: &str, port: &str) -> Option<String> {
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

/// Fetches the size of an Apache master's log files. Returns `None` if the master does not report
/// the size.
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

/// Fetches the beginning and the end of an Apache master's log (request 28). Returns `None` if the
/// master does not report them.
pub(super) async fn fetch_upstream_range(
    client: &RemotingClient,
    address: &str,
) -> Result<Option<(u64, u64)>, PeerBrokerRequestError> {
    let request = RemotingCommand::request(request_code::GET_BROKER_RUNTIME_INFO);
    let response = call(client, address, request, TIMEOUT).await?;
    let table: protocol::body::KVTable = json::from_slice(&response.body)?;
    let offset =
        |key: &'static str| parse_number::<i64>(key, table.table.get(key).map(String::as_str));
    let range = offset("commitLogMinOffset")?.zip(offset("commitLogMaxOffset")?);
    // Upstream reports -1 as the start of an empty log, so clamp to 0.
    Ok(range.map(|(min, end)| (min.max(0).unsigned_abs(), end.max(0).unsigned_abs())))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns a test client that receives `response` in reply to every request.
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
