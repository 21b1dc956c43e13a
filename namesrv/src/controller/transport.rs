//! Sends Raft messages as `CONTROLLER_RAFT_MESSAGE` requests.
//!
//! The body consists of the length of the encoded message (4 bytes, big-endian), the message, and
//! the frames of its entries. The response only acknowledges receipt, which lets the sender detect
//! a dead connection or a wrong account.

use std::io;
use std::time::Duration;

use broker_raft::entry::RaftEntryLog;
use broker_raft::message::{MAX_ENCODED, RaftPeerMessage};
use bytes::Bytes;
use protocol::{RemotingCommand, request_code};
use remoting::{LogThrottle, RemotingClient};
use runtime::sync::mpsc::Sender;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;

use super::settings::ControllerPeer;

/// The field with the sender's `ControllerSettings::identity`.
pub(super) const IDENTITY_FIELD: &str = "controller";
/// The maximum number of Raft messages that may be queued for one peer. Further messages are
/// dropped, and Raft retries them.
pub(super) const MAX_QUEUED_MESSAGES: usize = 32;
/// The connection is reopened if a message is not acknowledged within this time.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed send. It avoids constant DNS lookups for a peer that is absent.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// An event that wakes the Raft thread.
pub(super) enum RaftThreadEvent {
    /// A received Raft message, the frames of its entries, and a semaphore permit. While the permit
    /// is held, the message counts towards the size limit for messages that wait for the Raft
    /// thread.
    Message(Box<RaftPeerMessage>, Bytes, OwnedSemaphorePermit),
    /// A connection to or from this peer has failed.
    PeerLost(u64),
    /// A change may have been staged for the Raft thread to propose.
    Wake,
    Stop,
}

pub(super) fn encode(message: &RaftPeerMessage, log: &impl RaftEntryLog) -> io::Result<Bytes> {
    let mut body = vec![0; 4];
    message.encode(&mut body);
    let length = u32::try_from(body.len() - 4).map_err(io::Error::other)?;
    body[..4].copy_from_slice(&length.to_be_bytes());

    for entry in &message.entries {
        log.read(entry, &mut body)?;
    }
    Ok(body.into())
}

pub(crate) fn decode(body: &Bytes) -> Option<(RaftPeerMessage, Bytes)> {
    let (length_bytes, rest) = body.split_first_chunk()?;
    let length = u32::from_be_bytes(*length_bytes) as usize;
    if length > MAX_ENCODED {
        return None;
    }

    let message = RaftPeerMessage::decode(rest.get(..length)?)?;
    Some((message, body.slice(4 + length..)))
}

/// Sends the messages for one peer, in order.
pub(super) struct RaftPeerSender {
    pub(super) peer_raft_id: u64,
    pub(super) peer: ControllerPeer,
    pub(super) controller_identity: String,
    pub(super) client: RemotingClient,
    pub(super) raft_thread_events: Sender<RaftThreadEvent>,
}

impl RaftPeerSender {
    /// Sends the encoded Raft messages from `bodies` to the peer, one at a time, until the channel
    /// closes. After a failed send, tells the Raft thread that the peer is lost, and pauses.
    pub(super) async fn run(self, mut bodies: mpsc::Receiver<Bytes>) {
        let peer = &self.peer;
        let address = &self.peer.address;
        let mut failure_log_throttle = LogThrottle::for_starting_peer(Instant::now());

        while let Some(body) = bodies.recv().await {
            let request = RemotingCommand::request(request_code::CONTROLLER_RAFT_MESSAGE)
                .with_ext(IDENTITY_FIELD, &self.controller_identity)
                .with_body(body);
            let call = self
                .client
                .invoke_or_disconnect(address, request, SEND_TIMEOUT);

            let failure_reason = match call.await {
                Ok(response) if response.is_success() => {
                    let ended_outage = failure_log_throttle.record_success(Instant::now());
                    if ended_outage.is_some() {
                        tracing::info!("controller: {peer} is reachable again");
                    }
                    continue;
                }
                Ok(response) => response.remark.unwrap_or_default(),
                Err(error) => error.to_string(),
            };

            let should_log = failure_log_throttle.record_failure(Instant::now(), &failure_reason);
            if should_log {
                tracing::warn!("controller: cannot send to {peer}: {failure_reason}");
            }
            let _ = self
                .raft_thread_events
                .send(RaftThreadEvent::PeerLost(self.peer_raft_id));

            // Discard the messages that were queued in the meantime. They are stale, and Raft
            // resends what the peer still needs.
            while bodies.try_recv().is_ok() {}
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
