use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::HeaderMap;
use http::header::{AUTHORIZATION, HeaderName};
use memory::MemoryBudget;

use crate::budget::GrpcConnectionProtection;
use crate::message::*;
use crate::wire::{GrpcError, GrpcRequestStream, GrpcResponseChunkStream, TelemetryCommandStream};

static CLIENT_ID: HeaderName = HeaderName::from_static("x-mq-client-id");

/// The memory that a header takes in addition to its name and value.
const HEADER_BYTES: usize = 128;
/// An upper bound for the memory that the headers of a call from a stock client take.
const USUAL_HEADERS_BYTES: usize = 4 * 1024;

/// The headers of a gRPC call, and the connection on which the call arrived. A missing header is
/// treated as empty.
#[derive(Debug)]
pub struct GrpcCallContext {
    headers: HeaderMap,
    peer: Arc<SocketAddr>,
}

impl GrpcCallContext {
    /// Creates the context of a call. The connection's task holds a clone of `peer` until the task
    /// ends. So [`WeakGrpcConnection`] can tell from that `Arc` whether the connection is open.
    pub(crate) fn new(headers: HeaderMap, peer: Arc<SocketAddr>) -> Self {
        Self { headers, peer }
    }

    fn text(&self, name: impl http::header::AsHeaderName) -> &str {
        let value = self.headers.get(name).and_then(|value| value.to_str().ok());
        value.unwrap_or_default()
    }

    /// Returns the number of bytes by which this call's headers exceed `USUAL_HEADERS_BYTES`.
    pub fn excess_bytes(&self) -> usize {
        self.headers
            .iter()
            .map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len())
            .sum::<usize>()
            .saturating_sub(USUAL_HEADERS_BYTES)
    }

    /// The client's id, which is the same in all its requests, on any connection.
    pub fn client_id(&self) -> &str {
        self.text(&CLIENT_ID)
    }

    /// The client's namespace.
    pub fn namespace(&self) -> &str {
        self.text("x-mq-namespace")
    }

    /// The name of the client's language.
    pub fn language(&self) -> &str {
        self.text("x-mq-language")
    }

    /// The client's version, for example `5.2.2`.
    pub fn version(&self) -> &str {
        self.text("x-mq-client-version")
    }

    /// The client's address. An IPv4 client has an IPv4 address, even on a dual-stack socket.
    pub fn peer(&self) -> SocketAddr {
        SocketAddr::new(self.peer.ip().to_canonical(), self.peer.port())
    }

    /// Makes `connection` refer to the connection on which this call arrived.
    pub fn note_connection(&self, connection: &mut WeakGrpcConnection) {
        if connection.0.as_ptr() != Arc::as_ptr(&self.peer) {
            connection.0 = Arc::downgrade(&self.peer);
        }
    }

    /// The time after which the client no longer waits for a response.
    pub fn timeout(&self) -> Option<Duration> {
        parse_grpc_timeout(self.text("grpc-timeout"))
    }

    /// The access key with which the client claims to have signed the request.
    pub fn access_key(&self) -> &str {
        let credential = self.authorization("Credential");
        credential.split('/').next().unwrap_or_default()
    }

    /// Returns the text that the client has signed, and the signature. The text is the
    /// `x-mq-date-time` header. The signature is an HMAC-SHA1 of that text, with the account's
    /// secret as the key.
    pub fn signature(&self) -> (&str, Vec<u8>) {
        let signature = decode_hex(self.authorization("Signature"));
        (self.text("x-mq-date-time"), signature.unwrap_or_default())
    }

    /// Returns a field of the `authorization` header, which looks like `MQv2-HMAC-SHA1
    /// Credential=key/region, SignedHeaders=x-mq-date-time, Signature=0A`.
    fn authorization(&self, name: &str) -> &str {
        let Some((_, fields)) = self.text(AUTHORIZATION).split_once(' ') else {
            return "";
        };
        fields
            .split(',')
            .filter_map(|field| field.trim().split_once('='))
            .find(|(key, _)| *key == name)
            .map_or("", |(_, value)| value)
    }
}

/// Refers to a connection without keeping it alive. The default value acts as a closed connection.
#[derive(Debug, Default)]
pub struct WeakGrpcConnection(Weak<SocketAddr>);

impl WeakGrpcConnection {
    /// Whether the connection, or one of its calls, still exists.
    pub fn is_open(&self) -> bool {
        self.0.strong_count() > 0
    }
}

/// Decodes hexadecimal digits. Returns `None` if a digit is invalid, or if there is an odd number
/// of digits.
fn decode_hex(digits: &str) -> Option<Vec<u8>> {
    let nibbles: Vec<u32> = digits
        .chars()
        .map(|digit| digit.to_digit(16))
        .collect::<Option<_>>()?;
    nibbles
        .chunks(2)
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

/// The rejection of a call that has failed authentication.
#[derive(Debug)]
pub struct GrpcAuthenticationError {
    /// The status to respond with.
    pub status: Status,
    /// How long to delay the response. Other calls of the connection are not delayed.
    pub delay: Duration,
}

impl From<Status> for GrpcAuthenticationError {
    fn from(status: Status) -> Self {
        let delay = Duration::ZERO;
        Self { status, delay }
    }
}

/// The methods that a broker serves to gRPC clients. Errors are reported inside the responses.
#[rustfmt::skip]
pub trait MessagingService: Send + Sync + 'static {
    /// The authenticated sender of a call.
    type Caller: Send;

    /// Authenticates the sender of a call. The server calls this before it reads the request into
    /// memory.
    fn authenticate(&self, call: GrpcCallContext) -> Result<Self::Caller, GrpcAuthenticationError>;
    /// Decides whether the caller's connection is protected from being closed to make room for a
    /// new connection. `Some` means that it is protected. The server calls this for each
    /// authenticated call, until the connection is protected.
    fn protect_connection(&self, from: &Self::Caller) -> Option<GrpcConnectionProtection>;
    /// Returns the caller's share of the memory budget, to which the connection is then charged.
    /// The server asks at each call until the result is `Some`.
    fn user_memory(&self, from: &Self::Caller) -> Option<Arc<MemoryBudget>>;
    fn query_route(&self, from: Self::Caller, request: QueryRouteRequest) -> impl Future<Output = QueryRouteResponse> + Send;
    fn query_assignment(&self, from: Self::Caller, request: QueryAssignmentRequest) -> impl Future<Output = QueryAssignmentResponse> + Send;
    fn heartbeat(&self, from: Self::Caller, request: HeartbeatRequest) -> impl Future<Output = HeartbeatResponse> + Send;
    fn notify_client_termination(&self, from: Self::Caller, request: NotifyClientTerminationRequest) -> impl Future<Output = NotifyClientTerminationResponse> + Send;
    fn send_message(&self, from: Self::Caller, request: SendMessageRequest) -> impl Future<Output = SendMessageResponse> + Send;
    /// Returns chunks of encoded [`ReceiveMessageResponse`]s. Each chunk is built only after the
    /// previous one has been handed to HTTP/2.
    fn receive_message(&self, from: Self::Caller, request: ReceiveMessageRequest) -> impl Future<Output = Result<GrpcResponseChunkStream, Status>> + Send;
    fn ack_message(&self, from: Self::Caller, request: AckMessageRequest) -> impl Future<Output = AckMessageResponse> + Send;
    fn change_invisible_duration(&self, from: Self::Caller, request: ChangeInvisibleDurationRequest) -> impl Future<Output = ChangeInvisibleDurationResponse> + Send;
    fn forward_to_dead_letter_queue(&self, from: Self::Caller, request: ForwardMessageToDeadLetterQueueRequest) -> impl Future<Output = ForwardMessageToDeadLetterQueueResponse> + Send;
    fn end_transaction(&self, from: Self::Caller, request: EndTransactionRequest) -> impl Future<Output = EndTransactionResponse> + Send;
    fn recall_message(&self, from: Self::Caller, request: RecallMessageRequest) -> impl Future<Output = RecallMessageResponse> + Send;
    fn sync_lite_subscription(&self, from: Self::Caller, request: SyncLiteSubscriptionRequest) -> impl Future<Output = SyncLiteSubscriptionResponse> + Send;
    /// Opens the bidirectional stream over which a client reports its settings and receives
    /// commands. After it has sent its settings for the first time, the client does nothing else
    /// until it gets the response.
    fn telemetry(self: Arc<Self>, from: Self::Caller, reports: GrpcRequestStream) -> impl Future<Output = Result<TelemetryCommandStream, GrpcError>> + Send;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_access_key_and_signature_are_parsed_from_the_headers() {
        let read = |authorization: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(AUTHORIZATION, authorization.parse().unwrap());
            headers.insert("x-mq-date-time", "20261223T120000Z".parse().unwrap());
            let call = GrpcCallContext::new(headers, Arc::new(([127, 0, 0, 1], 1).into()));
            assert_eq!(call.signature().0, "20261223T120000Z");
            (call.access_key().to_owned(), call.signature().1)
        };
        let text = "MQv2-HMAC-SHA1 Credential=key/region/service, SignedHeaders=x-mq-date-time, Signature=0aFF";
        assert_eq!(read(text), ("key".to_owned(), vec![10, 255]));
        for unsigned in [
            "",
            "MQv2-HMAC-SHA1",
            "MQv2-HMAC-SHA1 Credential=, SignedHeaders=x-mq-date-time, Signature=abc",
            "Basic Signature=zz",
        ] {
            assert_eq!(read(unsigned), Default::default(), "{unsigned}");
        }
    }

    #[test]
    fn an_ipv4_client_has_an_ipv4_address() {
        let peer = |text: &str| {
            let call = GrpcCallContext::new(HeaderMap::new(), Arc::new(text.parse().unwrap()));
            call.peer().to_string()
        };
        assert_eq!(peer("[::ffff:10.0.0.1]:7"), "10.0.0.1:7");
        assert_eq!(peer("[fd00::1]:7"), "[fd00::1]:7");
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
