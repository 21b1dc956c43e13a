//! Parses random bytes as requests. The fuzzer in `tests/fuzz/` calls these functions indefinitely,
//! and this module's tests call them a limited number of times.

use std::net::{Ipv4Addr, SocketAddr};

use bytes::{Bytes, BytesMut};
use http::header::{HeaderMap, HeaderValue};

use crate::control_frames::ControlFrameCounter;
use crate::layout::{self, GrpcRequest};
use crate::message::*;
use crate::service::GrpcCallContext;
use crate::wire;

/// Parses `bytes` as a request. The first byte selects the gRPC method. The remaining bytes are
/// used twice: as the value of each header that the server parses, and as the request message.
pub fn request(bytes: &[u8]) {
    let Some((method, bytes)) = bytes.split_first() else {
        return;
    };

    if let Ok(value) = HeaderValue::from_bytes(bytes) {
        let mut headers = HeaderMap::new();
        for name in ["x-mq-client-id", "authorization", "grpc-timeout"] {
            headers.insert(name, value.clone());
        }
        let any_port = 1;
        let call = GrpcCallContext::new(
            headers,
            SocketAddr::from((Ipv4Addr::LOCALHOST, any_port)).into(),
        );

        // The results do not matter. Parsing the headers just must not panic.
        let _ = (
            call.client_id(),
            call.access_key(),
            call.signature(),
            call.timeout(),
        );
    }

    const METHOD_COUNT: u8 = 13;
    match method % METHOD_COUNT {
        0 => check_round_trip::<QueryRouteRequest>(bytes),
        1 => check_round_trip::<QueryAssignmentRequest>(bytes),
        2 => check_round_trip::<SendMessageRequest>(bytes),
        3 => check_round_trip::<ReceiveMessageRequest>(bytes),
        4 => check_round_trip::<AckMessageRequest>(bytes),
        5 => check_round_trip::<ForwardMessageToDeadLetterQueueRequest>(bytes),
        6 => check_round_trip::<HeartbeatRequest>(bytes),
        7 => check_round_trip::<EndTransactionRequest>(bytes),
        8 => check_round_trip::<TelemetryCommand>(bytes),
        9 => check_round_trip::<NotifyClientTerminationRequest>(bytes),
        10 => check_round_trip::<ChangeInvisibleDurationRequest>(bytes),
        11 => check_round_trip::<SyncLiteSubscriptionRequest>(bytes),
        _ => check_round_trip::<RecallMessageRequest>(bytes),
    }
}

/// Checks that a request body yields the same messages whether it arrives whole or byte by byte,
/// and that no message exceeds the size limit. Also reads the bytes as the input of an HTTP/2
/// connection, whose control frames must be counted the same either way.
pub fn framing(bytes: &[u8]) {
    const LIMIT: usize = 64;
    let read = |part_bytes: usize| {
        let mut buffer = BytesMut::new();
        let mut messages = Vec::new();
        for part in bytes.chunks(part_bytes) {
            buffer.extend_from_slice(part);
            while let Some(message) = wire::take_message(&mut buffer, LIMIT)? {
                assert!(message.len() <= LIMIT);
                messages.push(message);
            }
        }
        Ok::<_, wire::GrpcError>(messages)
    };
    assert_eq!(read(usize::MAX), read(1));

    let count_control_frames = |part_bytes: usize| {
        let mut counter = ControlFrameCounter::new();
        let parts = bytes.chunks(part_bytes);
        let frame_count: usize = parts.map(|part| counter.count(part)).sum();
        (frame_count, counter.has_too_much_filler())
    };
    assert_eq!(count_control_frames(usize::MAX), count_control_frames(1));
}

/// Decodes `bytes` as a message. If that succeeds, checks that encoding and decoding the message
/// again does not change it.
fn check_round_trip<M: GrpcRequest>(bytes: &[u8]) {
    if layout::decoded_bytes::<M>(bytes).is_ok()
        && let Ok(decoded) = M::decode(Bytes::copy_from_slice(bytes))
    {
        let encoded = decoded.encode_to_vec();
        let reencoded = M::decode(&encoded[..]).map(|message| message.encode_to_vec());
        assert_eq!(reencoded.ok(), Some(encoded));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    /// Generates protobuf fields as a client writes them: a field number with its wire type,
    /// followed by a short value or by a nested message of such fields.
    fn fields() -> impl Strategy<Value = Vec<u8>> {
        let number = (1..16u8, 0..128u8).prop_map(|(field, value)| vec![field << 3, value]);
        let text = (1..16u8, "[a-z0-9=/ ,]{0,12}");
        let text = text.prop_map(|(field, text)| with_length(field, text.as_bytes()));
        prop_oneof![number, text].prop_recursive(4, 40, 5, |inner| {
            let several = prop::collection::vec(inner, 0..5);
            (1..16u8, several).prop_map(|(field, parts)| with_length(field, &parts.concat()))
        })
    }

    fn with_length(field: u8, value: &[u8]) -> Vec<u8> {
        let mut bytes = vec![field << 3 | 2];
        prost::encode_length_delimiter(value.len(), &mut bytes).unwrap();
        bytes.extend_from_slice(value);
        bytes
    }

    proptest! {
        #[test]
        fn any_framing(bytes in prop::collection::vec(prop_oneof![8 => Just(0u8), 1 => 0..80u8], 0..100)) {
            super::framing(&bytes);
        }

        #[test]
        fn any_request(method: u8, parts in prop::collection::vec(fields(), 0..5), any in prop::collection::vec(any::<u8>(), 0..100)) {
            super::request(&[&[method], &parts.concat()[..]].concat());
            super::request(&[&[method], &any[..]].concat());
        }
    }
}
