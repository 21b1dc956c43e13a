//! Limits the waiting messages of each user: timer messages, messages with a delay level, and half
//! messages. These messages cause background work, of which each ordinary user gets only a share.

use std::sync::Arc;

use broker_core::BrokerState;
use broker_core::delay::timer_shares::ScheduledRecord;
use broker_core::shared_limit::SharePermit;
use protocol::response_code;
use store::PutMessage;

use crate::authorization::Principal;
use crate::request_error::RequestError;

/// A reservation for one waiting message (a timer, delayed or half message) in an ordinary user's
/// share of such messages. It exists from the time the message is admitted until it is appended.
pub(super) struct WaitingShare {
    transaction: Option<SharePermit>,
    timer: Option<ScheduledRecord>,
    delayed: Option<ScheduledRecord>,
}

impl WaitingShare {
    /// Checks that the sender has room for `message`. Returns `None` if the sender needs no share.
    /// `due_ms` is the message's timer slot, if it has a delivery time. `delay_level` is the value
    /// of its property `DELAY`, or 0.
    #[inline(never)]
    pub(super) fn reserve(
        broker: &BrokerState,
        sender: &Principal,
        message: &PutMessage<'_>,
        is_half_message: bool,
        due_ms: Option<i64>,
        delay_level: i32,
    ) -> Result<Option<Self>, RequestError> {
        let Some(user) = limited_user(sender) else {
            return Ok(None);
        };
        let bytes = message.body.len() + message.properties.len();

        let timer = due_ms.map(|due_ms| ScheduledRecord {
            due_ms,
            bytes,
            is_recall: false,
        });
        if let Some(record) = timer {
            check_timer_share(broker, sender, record)?;
        }

        let levels = broker.schedule.levels();
        let now_ms = broker.node.clock.now_ms();
        let delayed = ScheduledRecord::with_delay_level(levels, delay_level, bytes, now_ms);
        if let Some(record) = delayed
            && !broker.delay_level_shares.has_room(user, record, now_ms)
        {
            return Err(share_used_up("the messages with a delay level"));
        }

        let transaction = if is_half_message {
            let permit = broker.transaction_shares.reserve(user, bytes);
            Some(permit.ok_or_else(|| share_used_up("open transactions"))?)
        } else {
            None
        };
        Ok(Some(Self {
            transaction,
            timer,
            delayed,
        }))
    }

    /// Counts the message toward its sender's share. Call this after the message has been appended.
    /// `queue_offset` is its offset in the system topic in which it waits.
    #[inline(never)]
    pub(super) fn count(self, broker: &BrokerState, sender: &Principal, queue_offset: i64) {
        if let Some(record) = self.timer {
            count_timer_share(broker, sender, record);
        }
        if let Some(record) = self.delayed
            && let Some(user) = limited_user(sender)
        {
            let now_ms = broker.node.clock.now_ms();
            broker.delay_level_shares.count(user, record, now_ms);
        }
        if let Some(permit) = self.transaction {
            let quota = sender.quota().cloned();
            broker.transaction_shares.begin(queue_offset, permit, quota);
        }
    }
}

/// Fails if the sender already has its full share of the timer messages that are due at the same
/// time as `record`.
pub(super) fn check_timer_share(
    broker: &BrokerState,
    sender: &Principal,
    record: ScheduledRecord,
) -> Result<(), RequestError> {
    let has_room = |user: &Arc<str>| {
        let now_ms = broker.node.clock.now_ms();
        broker.timer_shares.has_room(user, record, now_ms)
    };
    if limited_user(sender).is_none_or(has_room) {
        Ok(())
    } else {
        Err(share_used_up(
            "the timer messages that are due at that time",
        ))
    }
}

/// Counts a record that was appended to the timer topic toward its sender's share.
pub(super) fn count_timer_share(broker: &BrokerState, sender: &Principal, record: ScheduledRecord) {
    if let Some(user) = limited_user(sender) {
        let now_ms = broker.node.clock.now_ms();
        broker.timer_shares.count(user, record, now_ms);
    }
}

/// The sender's user; `None` without access control, and for an administrator.
fn limited_user(sender: &Principal) -> Option<&Arc<str>> {
    sender.user_name().filter(|_| !sender.is_administrator())
}

fn share_used_up(limit: &str) -> RequestError {
    let remark = format!("this user has used up its share of {limit}");
    RequestError::new(response_code::SYSTEM_BUSY, remark)
}
