//! Checks that text in fastjson's dialect is converted to valid strict JSON, and that the length of
//! the result is bounded.
#![cfg_attr(fuzzing, no_main)]

use fuzz::fuzz_target;
use protocol::body::{
    ConsumerConnection, ConsumerRunningInfo, HeartbeatData, RegisterBrokerBody, ResetOffsetBody,
    TopicRouteData,
};
use protocol::json;

fuzz_target!(fuzz::MemoryLimit::FASTJSON, |bytes: &[u8]| {
    if let Ok(value) = json::parse(bytes) {
        let text = value.to_string();
        assert!(text.len() < 64 * bytes.len() + (64 << 20));
        assert!(json::parse(text.as_bytes()).is_ok());
    }
    let _ = json::parse_request(bytes);
    let _ = json::from_request::<HeartbeatData>(bytes);
    let _ = json::from_slice::<TopicRouteData>(bytes);
    let _ = json::from_slice::<ResetOffsetBody>(bytes);
    let _ = json::from_slice::<ConsumerRunningInfo>(bytes);
    let _ = json::from_slice::<ConsumerConnection>(bytes);
    let _ = RegisterBrokerBody::decode(bytes, false, 409);
    let _ = json::decoding_bytes(bytes);
});
