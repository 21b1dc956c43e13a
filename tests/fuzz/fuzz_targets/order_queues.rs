//! Checks that a parsed `OrderTopicQueueCounts` survives a round trip through its text form, and
//! that looking up the owner of a key does not panic.
#![cfg_attr(fuzzing, no_main)]

use protocol::placement::OrderTopicQueueCounts;

fuzz::fuzz_target!(|bytes: &[u8]| {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(queues) = text.parse::<OrderTopicQueueCounts>() {
        let _ = queues.owner(&text);
        assert_eq!(queues.to_string().parse().ok(), Some(queues));
    }
});
