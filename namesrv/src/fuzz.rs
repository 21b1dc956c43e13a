//! Fuzz targets that read arbitrary bytes as a controller's message or file. The fuzzer in
//! `tests/fuzz/` runs them indefinitely, and the tests below run them a fixed number of times.

use broker_raft::message::RaftPeerMessage;
use bytes::Bytes;

use crate::controller::{log, transport};

/// Checks that a message that can be decoded survives a round trip through encoding.
pub fn controller_message(bytes: &[u8]) {
    if let Some((message, _)) = transport::decode(&Bytes::copy_from_slice(bytes)) {
        let mut written = Vec::new();
        message.encode(&mut written);
        assert_eq!(RaftPeerMessage::decode(&written), Some(message));
    }
}

/// Reads the bytes as the controller's log file without its checksum. Checks that compaction
/// changes neither the end of the log nor the table that the log describes.
pub fn controller_log(bytes: &[u8]) {
    log::fuzz(bytes);
}

#[cfg(test)]
mod tests {
    use broker_raft::message::RaftPeerMessageType;
    use proptest::prelude::*;

    use super::*;

    const NUMBER: &str = "([0-9]|9223372036854775807|18446744073709551615)";

    proptest! {
        #[test]
        fn any_log(index in NUMBER, entries in prop::collection::vec((NUMBER, "null|\\{\\}|x"), 0..4)) {
            let entries: Vec<String> = entries
                .iter()
                .map(|(at, frame)| format!(r#"{{"term":1,"position":{at},"frame":"{frame}"}}"#))
                .collect();
            let base = format!(r#""baseIndex":{index},"baseTerm":1,"basePosition":0"#);
            let json = format!(r#"{{"controller":"g",{base},"entries":[{}]}}"#, entries.join(","));
            controller_log(json.as_bytes());
        }

        #[test]
        fn any_changed_message(changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 0..3)) {
            let mut body = vec![0; 4];
            RaftPeerMessage::new(RaftPeerMessageType::Append, 1, 2).encode(&mut body);
            body[3] = u8::try_from(body.len() - 4).unwrap();
            for (at, byte) in changes {
                *at.get_mut(&mut body) = byte;
            }
            controller_message(&body);
        }
    }
}
