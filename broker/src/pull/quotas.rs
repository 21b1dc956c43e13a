//! Applies quotas to pulls. The usage of each quota is tracked in [`broker_core::quota`].

use std::sync::Arc;
use std::time::Duration;

use broker_core::BrokerState;
use broker_core::longpolling::ValidatedPullRequest;
use broker_core::quota::{ConnectionQuotaPermits, MAX_DELAY};
use bytes::BytesMut;
use protocol::quota::QuotaKind;
use remoting::Connection;

use crate::authorization::Principal;
use crate::request_error::{RequestError, busy};

/// Serves a validated pull within the quotas of its user, topic and group.
///
/// If earlier pulls have used up a quota, the pull is served after a delay. The quota is not
/// checked again after that delay, so that the pulls of one queue cannot starve those of another.
///
/// Fails if the delay would outlast the client's timeout. Also fails if a quota's limit on
/// connections or on waiting polls is reached, or the broker's limit on waiting pulls.
pub(crate) fn serve_pull(
    broker: &Arc<BrokerState>,
    (connection, connection_permits): (&Arc<Connection>, &ConnectionQuotaPermits),
    principal: &Principal,
    mut job: ValidatedPullRequest,
    out: &mut BytesMut,
) -> Result<(), RequestError> {
    job.user_quota = principal.quota().cloned();
    let quotas = job.quotas();
    let mut delay = Duration::ZERO;

    if !quotas.is_empty() {
        quotas.admit_connection(connection_permits)?;

        // The delay must not outlast the client's timeout. That timeout is at least
        // `suspend_timeout`, the time for which the pull may wait for new messages. If
        // `suspend_timeout` is missing or short, assume a timeout of `MAX_DELAY`.
        let max_delay = job.suspend_timeout.unwrap_or_default().max(MAX_DELAY);
        delay = quotas.admit_poll(max_delay, broker.node.clock.monotonic())?;

        // Limit the size of the response, so that a single response cannot greatly exceed the
        // quota.
        let max_messages = u32::try_from(quotas.limit(QuotaKind::MessagesOut)).unwrap_or(u32::MAX);
        job.max_bytes = job.max_bytes.min(quotas.limit(QuotaKind::BytesOut));
        job.max_message_count = job.max_message_count.min(max_messages);
    }

    if delay.is_zero() {
        super::serve(broker, connection, job, out);
        return Ok(());
    }

    // The delayed pull counts against the limits on waiting polls: those of its quotas, and that of
    // the broker.
    job.admit_waiting()?;
    let (max_pulls, user_cap) = waiting_pull_limits(broker, &job);
    let slot = broker
        .suspended_polls
        .take_pull_slot(job.user.as_ref(), max_pulls, user_cap)
        .ok_or_else(busy)?;

    // The delay is subtracted from the time for which the pull may wait for new messages.
    job.suspend_timeout = job.suspend_timeout.and_then(|time| time.checked_sub(delay));

    // Serve the pull from a separate task after the delay.
    let event_loop = &broker.event_loop;
    let time_share = principal.memory(broker).time_share;
    let broker = Arc::clone(broker);
    let connection = Arc::clone(connection);
    event_loop.spawn_in_share(time_share, async move {
        tokio::time::sleep(delay).await;
        drop(slot);
        if connection.is_open() {
            let mut out = BytesMut::new();
            super::serve(&broker, &connection, job, &mut out);
            connection.send_encoded(&out);
        }
    });
    Ok(())
}

/// Returns how many pulls may wait in total, and how many the user of `job` may have at most.
#[inline]
pub(super) fn waiting_pull_limits(
    broker: &BrokerState,
    job: &ValidatedPullRequest,
) -> (usize, usize) {
    let max_pulls = usize::try_from(broker.node.config().max_long_polls).unwrap_or(0);

    // Only ordinary users have a limit of their own on waiting pulls. `user_memory` is set for
    // exactly these users, because only they have a share of the memory budget.
    let user_cap = match job.user_memory {
        Some(_) => broker.user_caps.waiting_pulls,
        None => usize::MAX,
    };
    (max_pulls, user_cap)
}
