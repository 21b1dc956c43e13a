//! Applies quotas to pops. The accounts are in [`broker_core::quota`].

use broker_core::BrokerState;
use broker_core::quota::{LongPollQuotaPermits, RequestQuotaLimiters};
use tokio::time::Instant;

use super::EmptyPopReason;

/// Whether a pop may read at once.
pub(super) fn may_pop(broker: &BrokerState, quotas: RequestQuotaLimiters<'_>) -> bool {
    quotas.is_empty() || quotas.may_poll(broker.node.clock.monotonic())
}

/// Waits until the quotas allow a pop to read. If that would be after `deadline`, waits until the
/// deadline and ends the pop without messages. It does not reject the pop right away, because the
/// consumer would retry immediately.
pub(super) async fn wait_for_pop(
    broker: &BrokerState,
    quotas: RequestQuotaLimiters<'_>,
    deadline: Instant,
) -> Result<(), EmptyPopReason> {
    if may_pop(broker, quotas) {
        return Ok(());
    }
    let _slots = admit_waiting_pop(quotas)?;
    let remaining = deadline.saturating_duration_since(Instant::now());
    let delay = quotas.admit_poll(remaining, broker.node.clock.monotonic());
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
