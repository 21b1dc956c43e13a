//! Applies the users' shares of background work to messages that wait for their delivery.

use broker_core::BrokerState;
use broker_core::shared_limit::SharePermit;
use protocol::response_code;
use store::PutMessage;

use crate::authorization::Principal;
use crate::request_error::RequestError;

/// The room that an ordinary user's waiting message needs, from its admission until it is appended.
pub(super) struct WaitingShare {
    transaction: Option<SharePermit>,
}

impl WaitingShare {
    /// Checks that the sender has room for `message`. Returns `None` if the sender needs no share.
    #[inline(never)]
    pub(super) fn reserve(
        broker: &BrokerState,
        sender: &Principal,
        message: &PutMessage<'_>,
        is_half_message: bool,
    ) -> Result<Option<Self>, RequestError> {
        let Some(user) = sender.user_name().filter(|_| !sender.is_administrator()) else {
            return Ok(None);
        };
        let bytes = message.body.len() + message.properties.len();

        let transaction = if is_half_message {
            let permit = broker.transaction_shares.reserve(user, bytes);
            Some(permit.ok_or_else(|| share_used_up("open transactions"))?)
        } else {
            None
        };
        Ok(Some(Self { transaction }))
    }

    /// Counts the message after it was appended at `queue_offset` of its system topic.
    #[inline(never)]
    pub(super) fn count(self, broker: &BrokerState, sender: &Principal, queue_offset: i64) {
        if let Some(permit) = self.transaction {
            let quota = sender.quota().cloned();
            broker.transaction_shares.begin(queue_offset, permit, quota);
        }
    }
}

fn share_used_up(limit: &str) -> RequestError {
    let remark = format!("this user has used up its share of {limit}");
    RequestError::new(response_code::SYSTEM_BUSY, remark)
}
