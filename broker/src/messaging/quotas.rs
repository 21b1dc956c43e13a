//! Applies the quotas of users and topics to sends, pulls and pops of both protocols. The accounts
//! are in [`broker_core::quota`].
//!
//! Clients are slowed down here where possible, because remoting producers back off on no response
//! code. The refusal is `SYSTEM_BUSY`, which is `TOO_MANY_REQUESTS` in gRPC.

use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_core::BrokerState;
use broker_core::longpolling::ValidatedPullRequest;
use broker_core::metadata::topic::Topic;
use broker_core::quota::{ConnectionQuotaSlots, PollQuotaSlots, QuotaExceeded, RequestQuotas};
use bytes::BytesMut;
use protocol::message::batch_messages;
use protocol::quota::QuotaKind;
use protocol::response_code;
use remoting::Connection;

use super::pop::EmptyPopReason;
use super::pull;
use super::put::ProducerSendRequest;
use crate::authorization::{Authorized, Principal};
use crate::request_error::RequestError;

/// Longest wait of a request whose client does not say how long it waits. Stock producers give up
/// after 3 s.
const MAX_DELAY: Duration = Duration::from_secs(2);

impl From<QuotaExceeded> for RequestError {
    fn from(exceeded: QuotaExceeded) -> Self {
        Self::new(response_code::SYSTEM_BUSY, format!("[QUOTA]{exceeded}"))
    }
}

/// How the caller slows down a send that is over a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendPacing {
    /// It waits, and repeats the send as [`SendPacing::Resumed`].
    Deferred,
    /// The same for a send that cannot be refused, because nobody would learn of it.
    Oneway,
    /// The send has been charged and has waited.
    Resumed,
    /// It delays the response. This is for calls that have a task of their own.
    DelayedResponse,
    /// Not at all: the message belongs to the same batch as one that was admitted.
    RestOfBatch,
}

/// Why a message was not appended.
#[derive(Debug)]
pub(crate) enum SendRejection {
    Refused(RequestError),
    /// It is charged, and has to wait this long; see [`SendPacing::Deferred`].
    Deferred(Duration),
}

impl From<RequestError> for SendRejection {
    fn from(refusal: RequestError) -> Self {
        Self::Refused(refusal)
    }
}

/// Charges a send. Returns how long its response has to wait.
#[inline]
pub(super) fn admit_send(
    broker: &BrokerState,
    sent: &Authorized<ProducerSendRequest<'_>>,
    topic: &Topic,
) -> Result<Duration, SendRejection> {
    let quotas = topic.quotas(sent.principal().quota());
    if quotas.is_empty() || sent.pacing == SendPacing::Resumed {
        return Ok(Duration::ZERO);
    }
    if sent.pacing != SendPacing::Oneway {
        let admitted = quotas.admit_connection(sent.quota_slots);
        admitted.map_err(RequestError::from)?;
    }
    let messages = if sent.batch {
        batch_messages(sent.body).map_while(Result::ok).count()
    } else {
        1
    };
    let bytes = sent.body.len() + sent.header.properties.raw().len();
    let max_delay = match sent.pacing {
        SendPacing::Oneway | SendPacing::RestOfBatch => Duration::MAX,
        _ => MAX_DELAY,
    };
    let now = || broker.node.clock.monotonic();
    let delay = quotas.admit_send((messages as u64, bytes as u64), max_delay, now);
    let delay = delay.map_err(RequestError::from)?;
    match sent.pacing {
        SendPacing::Deferred | SendPacing::Oneway if !delay.is_zero() => {
            Err(SendRejection::Deferred(delay))
        }
        SendPacing::DelayedResponse => Ok(delay),
        _ => Ok(Duration::ZERO),
    }
}

/// Serves a checked pull, now or when the pulls before it are paid for. A pull that has waited is
/// not held back again, so that each queue gets its turn.
pub(crate) fn serve_pull(
    broker: &Arc<BrokerState>,
    (connection, slots): (&Arc<Connection>, &ConnectionQuotaSlots),
    principal: &Principal,
    mut job: ValidatedPullRequest,
    out: &mut BytesMut,
) -> Result<(), RequestError> {
    job.user_quota = principal.quota().cloned();
    let quotas = job.topic.quotas(principal.quota());
    let mut delay = Duration::ZERO;
    if !quotas.is_empty() {
        quotas.admit_connection(slots)?;
        let max_delay = job.suspend.unwrap_or_default().max(MAX_DELAY);
        delay = quotas.admit_poll(max_delay, broker.node.clock.monotonic())?;
        let messages = u32::try_from(quotas.limit(QuotaKind::MessagesOut)).unwrap_or(u32::MAX);
        job.max_count = job.max_count.min(messages);
        job.max_bytes = job.max_bytes.min(quotas.limit(QuotaKind::BytesOut));
    }
    if delay.is_zero() {
        pull::serve(broker, connection, job, out);
        return Ok(());
    }
    job.admit_waiting()?;
    job.suspend = job.suspend.and_then(|time| time.checked_sub(delay));
    let (broker, connection) = (Arc::clone(broker), Arc::clone(connection));
    tokio::spawn(async move {
        tokio::time::sleep(delay).await;
        if connection.is_open() {
            let mut out = BytesMut::new();
            pull::serve(&broker, &connection, job, &mut out);
            connection.send_encoded(&out);
        }
    });
    Ok(())
}

/// Whether a pop may read at once.
pub(super) fn may_pop(broker: &BrokerState, quotas: RequestQuotas<'_>) -> bool {
    quotas.is_empty() || quotas.may_poll(broker.node.clock.monotonic())
}

/// Waits until a pop may read. If that is after `deadline`, it waits until then and gets nothing:
/// consumers that are refused ask again at once.
pub(super) async fn wait_for_pop(
    broker: &BrokerState,
    quotas: RequestQuotas<'_>,
    deadline: Instant,
) -> Result<(), EmptyPopReason> {
    if may_pop(broker, quotas) {
        return Ok(());
    }
    let _slots = admit_waiting_pop(quotas)?;
    let left = deadline.saturating_duration_since(Instant::now());
    let delay = quotas.admit_poll(left, broker.node.clock.monotonic());
    tokio::time::sleep(delay.unwrap_or(left)).await;
    delay.map(drop).map_err(|_| EmptyPopReason::Nothing)
}

/// Counts a pop that waits.
pub(super) fn admit_waiting_pop(
    quotas: RequestQuotas<'_>,
) -> Result<PollQuotaSlots, EmptyPopReason> {
    let slots = quotas.admit_waiting_poll();
    slots.map_err(|_| EmptyPopReason::TooMany)
}
