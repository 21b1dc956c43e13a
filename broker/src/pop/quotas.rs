//! Applies quotas to pops. Quota usage is tracked in [`broker_core::quota`].

use broker_core::BrokerState;
use broker_core::quota::{LongPollQuotaPermits, RequestQuotaLimiters};
use tokio::time::Instant;

use super::EmptyPopReason;

/// Whether the quotas allow a pop to read messages without waiting.
pub(super) fn may_pop(broker: &BrokerState, quotas: RequestQuotaLimiters<'_>) -> bool {
    quotas.is_empty() || quotas.may_poll(broker.node.clock.monotonic())
}

/// Waits until the quotas allow a pop to read. If the quotas will not allow that by `deadline`,
/// waits until the deadline and ends the pop without messages. The pop is not rejected right away,
/// because the consumer would then retry immediately.
pub(super) async fn wait_for_pop(
    broker: &BrokerState,
    quotas: RequestQuotaLimiters<'_>,
    deadline: Instant,
) -> Result<(), EmptyPopReason> {
    if may_pop(broker, quotas) {
        return Ok(());
    }

    // While the pop waits, it counts towards the quotas for long polls.
    let _slots = admit_waiting_pop(quotas)?;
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
