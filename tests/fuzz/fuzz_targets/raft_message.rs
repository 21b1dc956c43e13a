//! Checks that Raft messages, membership changes and saved states survive a round trip through
//! encoding and decoding.
#![cfg_attr(fuzzing, no_main)]

use broker_raft::entry::{HardState, RaftMembershipChange};
use broker_raft::message::RaftPeerMessage;

fuzz::fuzz_target!(|bytes: &[u8]| {
    if let Some(message) = RaftPeerMessage::decode(bytes) {
        let mut written = Vec::new();
        message.encode(&mut written);
        assert_eq!(RaftPeerMessage::decode(&written), Some(message));
    }
    if let Some(change) = RaftMembershipChange::decode(bytes) {
        assert_eq!(RaftMembershipChange::decode(&change.encode()), Some(change));
    }
    if let Some(state) = HardState::decode(bytes) {
        assert_eq!(HardState::decode(&state.encode()), Some(state));
    }
});
