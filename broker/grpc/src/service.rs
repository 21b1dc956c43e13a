use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::HeaderMap;

use crate::message::*;
use crate::wire::{GrpcError, GrpcRequestStream, TelemetryCommandStream};

/// Who sends a request.
#[derive(Clone, Debug)]
pub struct GrpcCallContext {
    /// Identifies the client. It is the same in all its requests, on any connection; empty if the
    /// client has sent none.
    pub client_id: String,
    /// The name of its language.
    pub language: String,
    /// The client's version, for example `5.2.2`.
    pub version: String,
    /// Its address.
    pub peer: SocketAddr,
    /// With which account it has signed the request, if it has.
    pub signed: GrpcRequestSignature,
    /// The time after which it no longer waits for a response.
    pub timeout: Option<Duration>,
}

impl GrpcCallContext {
    pub(crate) fn new(headers: &HeaderMap, peer: SocketAddr) -> Self {
        let text = |name| {
            headers
                .get(name)
                .and_then(|value| value.to_str().ok())
                .unwrap_or_default()
                .to_owned()
        };
        Self {
            client_id: text("x-mq-client-id"),
            language: text("x-mq-language"),
            version: text("x-mq-client-version"),
            peer,
            signed: GrpcRequestSignature::new(&text("authorization"), text("x-mq-date-time")),
            timeout: parse_grpc_timeout(&text("grpc-timeout")),
        }
    }
}

/// The signature of a request: HMAC-SHA1 with the secret of the account over the text of the header
/// `x-mq-date-time`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GrpcRequestSignature {
    /// The name of the account; empty if the request is not signed.
    pub access_key: String,
    /// What was signed.
    pub text: String,
    /// The signature.
    pub signature: Vec<u8>,
}

impl GrpcRequestSignature {
    /// Parses `authorization`, for example `MQv2-HMAC-SHA1 Credential=key/region,
    /// SignedHeaders=x-mq-date-time, Signature=0A`.
    fn new(authorization: &str, text: String) -> Self {
        let fields = authorization
            .split_once(' ')
            .map_or("", |(_, fields)| fields);
        let field = |name: &str| {
            fields
                .split(',')
                .filter_map(|field| field.trim().split_once('='))
                .find_map(|(key, value)| (key == name).then_some(value))
        };
        let credential = field("Credential").unwrap_or_default();
        let access_key = credential.split('/').next().unwrap_or_default();
        Self {
            access_key: access_key.to_owned(),
            signature: decode_hex(field("Signature").unwrap_or_default()).unwrap_or_default(),
            text,
        }
    }
}

/// The bytes that hexadecimal digits stand for.
fn decode_hex(digits: &str) -> Option<Vec<u8>> {
    let digits: Option<Vec<u32>> = digits.chars().map(|digit| digit.to_digit(16)).collect();
    let pairs = digits?;
    let pairs = pairs.chunks(2);
    pairs
        .map(|pair| match *pair {
            [high, low] => u8::try_from(high << 4 | low).ok(),
            _ => None,
        })
        .collect()
}

/// Parses `grpc-timeout`: at most eight digits and a unit.
fn parse_grpc_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number.saturating_mul(3_600)),
        "M" => Duration::from_secs(number.saturating_mul(60)),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

/// What a broker does for clients. Errors are part of the responses.
#[rustfmt::skip]
pub trait MessagingService: Send + Sync + 'static {
    fn query_route(&self, from: GrpcCallContext, request: QueryRouteRequest) -> impl Future<Output = QueryRouteResponse> + Send;
    fn query_assignment(&self, from: GrpcCallContext, request: QueryAssignmentRequest) -> impl Future<Output = QueryAssignmentResponse> + Send;
    fn heartbeat(&self, from: GrpcCallContext, request: HeartbeatRequest) -> impl Future<Output = HeartbeatResponse> + Send;
    fn notify_client_termination(&self, from: GrpcCallContext, request: NotifyClientTerminationRequest) -> impl Future<Output = NotifyClientTerminationResponse> + Send;
    fn send_message(&self, from: GrpcCallContext, request: SendMessageRequest) -> impl Future<Output = SendMessageResponse> + Send;
    fn receive_message(self: Arc<Self>, from: GrpcCallContext, request: ReceiveMessageRequest) -> impl Future<Output = Vec<ReceiveMessageResponse>> + Send;
    fn ack_message(&self, from: GrpcCallContext, request: AckMessageRequest) -> impl Future<Output = AckMessageResponse> + Send;
    fn change_invisible_duration(&self, from: GrpcCallContext, request: ChangeInvisibleDurationRequest) -> impl Future<Output = ChangeInvisibleDurationResponse> + Send;
    fn forward_to_dead_letter_queue(&self, from: GrpcCallContext, request: ForwardMessageToDeadLetterQueueRequest) -> impl Future<Output = ForwardMessageToDeadLetterQueueResponse> + Send;
    fn end_transaction(&self, from: GrpcCallContext, request: EndTransactionRequest) -> impl Future<Output = EndTransactionResponse> + Send;
    fn recall_message(&self, from: GrpcCallContext, request: RecallMessageRequest) -> impl Future<Output = RecallMessageResponse> + Send;
    /// The stream over which a client reports its settings, and gets commands. The client waits for
    /// the response to its first settings before it does anything else.
    fn telemetry(self: Arc<Self>, from: GrpcCallContext, reports: GrpcRequestStream) -> impl Future<Output = Result<TelemetryCommandStream, GrpcError>> + Send;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_account_and_the_signature_are_found() {
        let date = || "20261223T120000Z".to_owned();
        let text = "MQv2-HMAC-SHA1 Credential=key/region/service, SignedHeaders=x-mq-date-time, Signature=0aFF";
        let signed = GrpcRequestSignature::new(text, date());
        assert_eq!(
            (&*signed.access_key, &*signed.signature),
            ("key", &[10, 255][..])
        );
        for unsigned in [
            "",
            "MQv2-HMAC-SHA1",
            "MQv2-HMAC-SHA1 Credential=, SignedHeaders=x-mq-date-time, Signature=abc",
            "Basic Signature=zz",
        ] {
            let expected = GrpcRequestSignature {
                text: date(),
                ..GrpcRequestSignature::default()
            };
            assert_eq!(
                GrpcRequestSignature::new(unsigned, date()),
                expected,
                "{unsigned}"
            );
        }
    }

    #[test]
    fn a_timeout_has_a_number_and_a_unit() {
        for (text, expected) in [
            ("3S", Some(Duration::from_secs(3))),
            ("2999904u", Some(Duration::from_micros(2_999_904))),
            ("1H", Some(Duration::from_secs(3_600))),
            ("5", None),
            ("", None),
            ("xS", None),
            ("5\u{e9}", None),
        ] {
            assert_eq!(parse_grpc_timeout(text), expected, "{text:?}");
        }
    }
}
