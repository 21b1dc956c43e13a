//! Applies the quotas of users and topics to remoting and gRPC sends. The usage of each quota is
//! tracked in [`broker_core::quota`].
//!
//! Where possible, a send that exceeds a quota is delayed instead of rejected, because no response
//! code makes remoting producers back off. A rejected send gets `SYSTEM_BUSY`, or
//! `TOO_MANY_REQUESTS` in gRPC.

use std::time::Duration;

use broker_core::BrokerState;
use broker_core::metadata::topic::Topic;
use broker_core::quota::MAX_DELAY;
use protocol::message::batch_messages;
use store::PutMessage;

use super::put::ProducerSendRequest;
use crate::authorization::{Authorized, Principal};
use crate::request_error::{RequestError, busy};

/// The maximum total size of the sends that wait for a quota, per connection or gRPC client. At
/// this limit, a further send is rejected if it would have to wait.
pub(crate) const MAX_THROTTLED_BYTES: usize = 4 << 20;

/// The number of keys that a message may have before the index entries of further keys are charged
/// to the quotas.
const FREE_KEYS: usize = 32;
/// The size of a key's entry in an index file.
const INDEX_ENTRY_BYTES: usize = 20;

/// How the caller slows down a send that is over a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendThrottleMode {
    /// The caller waits, and then repeats the send as [`SendThrottleMode::Resumed`].
    Deferred {
        /// How long the send has already waited behind other deferred sends.
        waited_ms: u16,
    },
    /// Like [`SendThrottleMode::Deferred`], but for a oneway send. A oneway send is never rejected,
    /// because the producer would not learn of the rejection.
    Oneway,
    /// The send has already been charged to its quotas, and has finished waiting.
    Resumed,
    /// The send is not slowed down, because it belongs to the same batch as an admitted message.
    RestOfBatch,
}

/// Why a message was not appended. `E` is the rejection in the caller's protocol.
#[derive(Debug)]
pub(crate) enum SendNotAppendedReason<E = RequestError> {
    Refused(E),
    /// The send has been charged to its quotas, and has to wait this long. See
    /// [`SendThrottleMode::Deferred`].
    Deferred(Duration),
}

impl<E: From<RequestError>> From<RequestError> for SendNotAppendedReason<E> {
    fn from(refusal: RequestError) -> Self {
        Self::Refused(refusal.into())
    }
}

/// Rejects a send that cannot wait for a quota, because no time or memory is left for waiting. The
/// rejection is recorded in the quota's statistics, and is counted as a failed send.
#[cold]
pub(crate) fn refuse_waiting_send(
    broker: &BrokerState,
    principal: Option<&Principal>,
    topic: &str,
) -> RequestError {
    let user_quota = principal.and_then(Principal::quota);
    let topic = broker.metadata.topics.get(topic);
    let now = broker.node.clock.monotonic();
    let exceeded = topic.and_then(|topic| topic.quotas(user_quota).refuse_send(now));

    let refusal = exceeded.map_or_else(busy, RequestError::from);
    broker.node.metrics.failed_sends.record(refusal.code);
    refusal
}

/// Charges one message of `bytes` to the quotas of its sender and its topic, and waits until they
/// allow it. This is for replies and recalls, which are served on a task of their own.
///
/// # Errors
///
/// Fails, without charging anything, if the wait would be longer than [`MAX_DELAY`].
pub(crate) async fn wait_for_send_quota(
    broker: &BrokerState,
    principal: &Principal,
    topic: &Topic,
    bytes: usize,
) -> Result<(), RequestError> {
    let quotas = topic.quotas(principal.quota());
    let now = || broker.node.clock.monotonic();
    let delay = quotas.admit_send((1, bytes as u64), MAX_DELAY, now)?;
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    Ok(())
}

/// Charges a send to its quotas. If the send exceeds a quota, the request's [`SendThrottleMode`]
/// says how the send is slowed down:
/// - `Deferred` and `Oneway`: the send is *deferred*. The caller waits, and then repeats the send
///   in the mode `Resumed`.
/// - `RestOfBatch`: the send is not slowed down, because its batch is already admitted.
///
/// # Errors
///
/// - `Deferred` if the caller must wait and then repeat the send.
/// - `Refused` if the wait would be too long, or if a quota allows no further connection.
#[inline]
pub(super) fn admit_send(
    broker: &BrokerState,
    request: &Authorized<ProducerSendRequest<'_>>,
    topic: &Topic,
) -> Result<(), SendNotAppendedReason> {
    let quotas = topic.quotas(request.principal().quota());

    // A resumed send was already charged when it was deferred.
    if quotas.is_empty() || request.throttle_mode == SendThrottleMode::Resumed {
        return Ok(());
    }

    // Check the quotas' limits on connections. A oneway send skips this check, because its producer
    // would not learn of a rejection.
    if request.throttle_mode != SendThrottleMode::Oneway {
        let admitted = quotas.admit_connection(request.quota_permits);
        admitted.map_err(RequestError::from)?;
    }

    let message_count = if request.is_batch {
        batch_messages(request.body).map_while(Result::ok).count()
    } else {
        1
    };
    let byte_count = request.body.len() + request.header.properties.raw().len();

    // The quotas reject a send that would have to wait for longer than `max_delay`.
    let max_delay = request.throttle_mode.max_delay();
    let now = || broker.node.clock.monotonic();
    let delay = quotas
        .admit_send((message_count as u64, byte_count as u64), max_delay, now)
        .map_err(RequestError::from)?;
    if delay.is_zero() {
        return Ok(());
    }

    match request.throttle_mode {
        SendThrottleMode::Deferred { .. } | SendThrottleMode::Oneway => {
            Err(SendNotAppendedReason::Deferred(delay))
        }
        SendThrottleMode::Resumed | SendThrottleMode::RestOfBatch => Ok(()),
    }
}

/// Charges the index entries of an appended message that has very many keys. Those entries can be
/// ten times as large as the message.
#[inline]
pub(super) fn charge_index_entries(
    broker: &BrokerState,
    principal: &Principal,
    topic: &Topic,
    message: &PutMessage<'_>,
) {
    // A key and its separator take at least two bytes.
    if message.keys.len() > 2 * FREE_KEYS {
        charge_keys(broker, principal, topic, message.keys);
    }
}

#[cold]
fn charge_keys(broker: &BrokerState, principal: &Principal, topic: &Topic, keys: &str) {
    let quotas = topic.quotas(principal.quota());
    if quotas.is_empty() {
        return;
    }

    let key_count = keys.split(' ').filter(|key| !key.is_empty()).count();
    if key_count > FREE_KEYS && broker.node.config().message_index_enable {
        let bytes = (key_count - FREE_KEYS) * INDEX_ENTRY_BYTES;
        quotas.charge_stored_bytes(bytes as u64, broker.node.clock.monotonic());
    }
}

impl SendThrottleMode {
    /// The longest delay that the quotas may impose on a send before they reject it.
    #[inline]
    fn max_delay(self) -> Duration {
        match self {
            // Oneway sends and the rest of an admitted batch must not be rejected.
            Self::Oneway | Self::RestOfBatch => Duration::MAX,
            Self::Deferred { waited_ms } => {
                MAX_DELAY.saturating_sub(Duration::from_millis(waited_ms.into()))
            }
            Self::Resumed => MAX_DELAY,
        }
    }
}
