//! CONSUMER_SEND_MSG_BACK (36).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use broker_core::BrokerState;
use protocol::{LanguageCode, RemotingCommand, request_code, response_code};
use remoting::Connection;
use remoting::server::RemotingRequestView;

use super::handler::{ExtFieldGetters, RequestError, RequestHandlerResult, ok};
use crate::authorization::Principal;
use crate::forward::FLAG_FORWARDED;
use crate::pop::send_back::{SendBackRequest, send_back};

/// The first client version (V3_4_9) for which the broker uses the `maxReconsumeTimes` of the
/// request.
const VERSION_WITH_MAX_RECONSUME_TIMES: i32 = 121;
/// The sampling rate for the log of send-backs that are refused without a response. At least one in
/// this many refusals is logged.
const REFUSALS_PER_LOG_LINE: u64 = 256;
/// The maximum number of bytes of a refusal's remark that are logged. The limit is needed because a
/// remark can contain text from the client.
const MAX_LOGGED_REMARK_BYTES: usize = 512;

pub(crate) fn consumer_send_msg_back(
    broker: &Arc<BrokerState>,
    principal: &Principal,
    request: &RemotingCommand,
) -> RequestHandlerResult {
    let request = principal.authorize(parse(request)?)?;
    send_back(broker, &request)?;
    ok()
}

fn parse(request: &RemotingCommand) -> Result<SendBackRequest, RequestError> {
    let requested_limit = request.optional_number("maxReconsumeTimes")?;
    let max_reconsume_times = if request.version >= VERSION_WITH_MAX_RECONSUME_TIMES {
        requested_limit
    } else {
        None
    };

    Ok(SendBackRequest {
        group: request.text("group")?.to_owned(),
        phy_offset: request.number("offset")?,
        delay_level: request.number_or("delayLevel", 0)?,
        max_reconsume_times,
        unit_mode: request.flag("unitMode"),
    })
}

/// A policy that decides which refusals of a request are sent to the client.
///
/// Go's client treats every response to a send-back as a success, and commits the message's offset
/// (`pushConsumer.sendMessageBack`). Without a response, every client keeps the message and
/// retries. So a failed send-back normally gets no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RefusalPolicy {
    All,
    /// Only permission errors are sent to the client. A retry does not resolve such an error, so
    /// the application should see it.
    OnlyDenials,
    None,
}

impl RefusalPolicy {
    pub(super) fn of(request: &RemotingRequestView<'_>) -> Self {
        let header = &request.header;
        // The policy applies only to a valid send-back that comes directly from a consumer. If
        // another broker has forwarded the request, that broker needs every response, and applies
        // the policy itself.
        let is_from_consumer = header.code == request_code::CONSUMER_SEND_MSG_BACK
            && header.flag & FLAG_FORWARDED == 0
            && parse(&request.to_command()).is_ok();

        match header.language {
            _ if !is_from_consumer => Self::All,
            LanguageCode::Go => Self::None,
            _ => Self::OnlyDenials,
        }
    }

    /// Like [`Self::of`], for a request whose connection is known.
    ///
    /// Unlike Go's client, Java's client checks the response code. Java's client also closes its
    /// connection if it gets no response (`NettyRemotingClient.invokeSync`). If the consumer has
    /// joined its group over that connection, it would then leave the group and stop consuming. So
    /// all refusals are sent on such a connection.
    pub(super) fn of_connection(
        broker: &BrokerState,
        connection: &Connection,
        request: &RemotingRequestView<'_>,
    ) -> Self {
        let policy = Self::of(request);
        if policy == Self::All || request.header.language != LanguageCode::Java {
            return policy;
        }

        let group = request.header.ext_get("group");
        let members = group.and_then(|group| broker.clients.consumers.group(&group));
        let is_member = members.is_some_and(|members| members.contains_connection(connection.id()));
        if is_member { Self::All } else { policy }
    }

    /// Returns whether `response` is sent to the client. If it is withheld, the reason for the
    /// refusal is logged.
    pub(super) fn sends(self, response: &RemotingCommand) -> bool {
        let is_sent = match self {
            Self::All => true,
            Self::OnlyDenials => {
                response.is_success() || response.code == response_code::NO_PERMISSION
            }
            Self::None => response.is_success(),
        };
        if !is_sent {
            log_unanswered(response);
        }
        is_sent
    }
}

/// Logs a refusal that is withheld from the client. Clients keep retrying, so the log is sampled:
/// only the 1st, 2nd, 4th, 8th refusal and so on are logged, and later one in
/// [`REFUSALS_PER_LOG_LINE`].
fn log_unanswered(refusal: &RemotingCommand) {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed) + 1;
    if count.is_power_of_two() || count.is_multiple_of(REFUSALS_PER_LOG_LINE) {
        let remark = refusal.remark.as_deref().unwrap_or_default();
        let reason = &remark[..remark.floor_char_boundary(MAX_LOGGED_REMARK_BYTES)];
        tracing::warn!(
            count,
            code = refusal.code,
            reason,
            "a consumer cannot send a message back; it gets no response, so that it keeps the message"
        );
    }
}
