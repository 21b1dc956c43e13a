//! Fuzz targets for the input that a peer can send before it is authenticated. The fuzzer in
//! `tests/fuzz/` calls these functions indefinitely, and the tests below call them a limited number
//! of times.

use std::pin::pin;
use std::task::{Context, Waker};

use bytes::Bytes;
use protocol::{RemotingCommand, RemotingHeaderCache, RemotingHeaderView, SerializeType};

use crate::proxy_protocol::{read_v1, read_v2};
use crate::signature::{RequestSignatureFields, SigningKey};

/// Checks that the PROXY protocol parsers accept or reject `bytes` as a header, instead of waiting
/// for more input.
pub fn proxy_header(bytes: &[u8]) {
    let mut text = bytes;
    let mut binary = bytes;
    let context = &mut Context::from_waker(Waker::noop());
    assert!(pin!(read_v1(&mut text)).poll(context).is_ready());
    assert!(pin!(read_v2(&mut binary)).poll(context).is_ready());
}

/// Checks that a sender who does not know the secret key cannot produce a header with a valid
/// signature.
pub fn signed_request(bytes: &[u8]) {
    for kind in [SerializeType::Json, SerializeType::RocketMq] {
        if let Ok(header) = RemotingHeaderView::parse(kind, bytes) {
            let mut signed = RequestSignatureFields::read(&header, bytes);
            let _ = signed.access_key();
            assert!(!signed.is_signed_by(&SigningKey::new("unknown")));
        }
    }
}

/// Treats each line of `bytes` as a header. Checks that the header cache gives the same result as
/// the uncached parser, whatever headers the cache has seen before.
pub fn header_cache(bytes: &[u8]) {
    let kind = SerializeType::Json;
    let mut cache = RemotingHeaderCache::default();
    let owned =
        |view: RemotingHeaderView<'_>| RemotingCommand::from_view(&view, kind, Bytes::new());
    for header in bytes.split(|byte| *byte == b'\n') {
        let expected = RemotingHeaderView::parse_dialect(kind, header, &mut Vec::new()).map(owned);
        // The cache stores a header after its second miss, so the third round tests a hit.
        for _ in 0..3 {
            let cached = cache.parse(kind, header, &mut Vec::new()).map(owned);
            assert_eq!(cached.as_ref().ok(), expected.as_ref().ok());
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    const HEADER: &str = r#"\{"code":(310|11),"extFields":\{("(a|b|e|g|AccessKey|Signature)":"[0-9a=\\]{0,4}",){0,5}"i":"[a-c]?"\},"flag":0,"opaque":[0-9]{1,2}\}"#;

    proptest! {
        #[test]
        fn any_proxy_header(
            text in "PROXY (TCP4|TCP6|UNKNOWN)( [0-9a-f:.]{0,9}){0,5}\r?.?\n?",
            (command, family, length) in (0x1F..0x23u8, 0..0x33u8, 0..60u8),
            rest in prop::collection::vec(any::<u8>(), 0..60),
        ) {
            super::proxy_header(text.as_bytes());
            let fixed = [command, family, 0, length];
            super::proxy_header(&[ppp::v2::PROTOCOL_PREFIX, &fixed, &rest].concat());
        }

        #[test]
        fn any_headers(headers in prop::collection::vec(HEADER, 1..6)) {
            super::signed_request(headers[0].as_bytes());
            super::header_cache(headers.join("\n").as_bytes());
        }
    }
}
