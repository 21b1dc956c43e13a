//! Applies quotas to pops. Quota usage is tracked in [`broker_core::quota`].

use broker_core::BrokerState;
use broker_core::quota::{LongPollQuotaPermits, RequestQuotaLimiters};
use tokio::time::Instant;

use super::{EmptyPopReason, ValidatedPopRequest};

/// Whether the quotas allow a pop to read messages without waiting.
pub(super) fn may_pop(broker: &BrokerState, quotas: RequestQuotaLimiters<'_>) -> bool {
    quotas.is_empty() || quotas.may_poll(broker.node.clock.monotonic())
}

/// Waits until the quotas allow a pop to read. If the quotas will not allow that by `deadline`,
/// waits until the deadline and ends the pop without messages. The pop is not rejected right away,
/// because the consumer would then retry immediately.
pub(super) async fn wait_for_pop(
    broker: &BrokerState,
    request: &ValidatedPopRequest,
    deadline: Instant,
) -> Result<(), EmptyPopReason> {
    let quotas = request.quotas();
    if may_pop(broker, quotas) {
        return Ok(());
    }

    // While the pop waits, it counts towards the quotas for long polls, and towards the broker's
    // limit on waiting pops.
    let _quota_slots = admit_waiting_pop(quotas)?;
    let _slot = broker
        .suspended_polls
        .take_pop_slot(request.user.as_ref(), waiting_pop_cap(broker, request))
        .ok_or(EmptyPopReason::TooManyWaiting)?;

    let remaining = deadline.saturating_duration_since(Instant::now());
    let delay = quotas.admit_poll(remaining, broker.node.clock.monotonic());

    // `delay` is an error if the wait would outlast the deadline.
    tokio::time::sleep(delay.unwrap_or(remaining)).await;
    delay.map(drop).map_err(|_| EmptyPopReason::NoMessages)
}

/// Counts a waiting pop towards the quotas for long polls.
pub(super) fn admit_waiting_pop(
    quotas: RequestQuotaLimiters<'_>,
) -> Result<LongPollQuotaPermits, EmptyPopReason> {
    let slots = quotas.admit_waiting_poll();
    slots.map_err(|_| EmptyPopReason::TooManyWaiting)
}

/// Returns how many waiting pops the user of `request` may have at most. Only an ordinary user has
/// such a limit, and only an ordinary user has `user_memory`.
#[inline]
pub(super) fn waiting_pop_cap(broker: &BrokerState, request: &ValidatedPopRequest) -> usize {
    match request.user_memory {
        Some(_) => broker.user_caps.waiting_pops,
        None => usize::MAX,
    }
}
