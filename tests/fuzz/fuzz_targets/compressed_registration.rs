//! Decodes the input as a broker's compressed registration, both as it is and after compressing it.
//! Without the second form, the fuzzer would rarely get past the checksum of the compression.
#![cfg_attr(fuzzing, no_main)]
#![allow(clippy::expect_used, reason = "a fuzz target fails by panicking")]

use std::io::Write as _;

use flate2::Compression;
use flate2::write::ZlibEncoder;
use protocol::body::RegisterBrokerBody;

const VERSION: i32 = 479;

fuzz::fuzz_target!(fuzz::MemoryLimit::FASTJSON, |bytes: &[u8]| {
    let _ = RegisterBrokerBody::decode(bytes, true, VERSION);

    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::none());
    encoder.write_all(bytes).expect("memory can be written");
    let compressed = encoder.finish().expect("memory can be written");
    let _ = RegisterBrokerBody::decode(&compressed, true, VERSION);
});
