//! A batch that can be decoded must contain the same messages after it is encoded again.
#![cfg_attr(fuzzing, no_main)]
#![allow(clippy::expect_used, reason = "a fuzz target fails by panicking")]

use fuzz::fuzz_target;
use protocol::message::{batch_messages, properties, push_batch_message};

fuzz_target!(|bytes: &[u8]| {
    let messages: Vec<_> = batch_messages(bytes).map_while(Result::ok).collect();
    let mut written = Vec::new();
    for message in &messages {
        let _ = properties(message.properties).count();
        push_batch_message(&mut written, message).expect("what was read can be written");
    }
    assert!(batch_messages(&written).map_while(Result::ok).eq(messages));
});
