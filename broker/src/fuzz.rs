//! Fuzz targets that parse random bytes as files, or as messages from other brokers and clients.
//! The fuzzer in `tests/fuzz/` calls these functions indefinitely, and this module's tests call
//! them a limited number of times.

use std::net::SocketAddr;

use broker_core::metadata::topic::TRANS_HALF_TOPIC;
use broker_raft::entry::HardState;
use controller::epochs::MasterEpochHistory;
use controller::member::PersistentReplicaState;
use protocol::message::{MessageRecord, MessageRecordView};

use crate::append::delivery_time::RecallHandle;
use crate::append::half_message::{HalfMessage, op_states};
use crate::append::properties;
use crate::gateway::messages::TransactionId;
use crate::replication::dledger::{handshake, log};
use crate::replication::ha::protocol::{
    HaStreamEvent, HaTransferStreamDecoder, ReplicaHandshake, SlaveOffsetReportReader,
};

/// Checks that both directions of the replication stream decode the same whether they arrive whole
/// or byte by byte.
pub fn replication_stream(bytes: &[u8]) {
    let decode_in_chunks = |chunk_len: usize| {
        // From the slave to the master: a handshake and offset reports.
        let mut reader = SlaveOffsetReportReader::default();
        let mut reports = Vec::new();
        for chunk in bytes.chunks(chunk_len) {
            reader.feed(chunk, |report| reports.push(report));
        }
        let _ = ReplicaHandshake::from_reports(&reports);

        // From the master to the slave: log data, collected as pairs of position and byte.
        let mut decoder = HaTransferStreamDecoder::default();
        let mut log = Vec::new();
        let is_valid = bytes.chunks(chunk_len).all(|mut chunk| {
            loop {
                match decoder.next(&mut chunk) {
                    Ok(Some(HaStreamEvent::Data {
                        position, bytes, ..
                    })) => log.extend((position..).zip(bytes.iter().copied())),
                    Ok(Some(_)) => {}
                    Ok(None) => return true,
                    Err(_) => return false,
                }
            }
        });

        (reports, log, is_valid)
    };

    let decoded_whole = decode_in_chunks(usize::MAX);
    let decoded_byte_by_byte = decode_in_chunks(1);
    assert_eq!(decoded_whole, decoded_byte_by_byte);
}

/// Checks that decoding the handshake of a dledger member does not panic.
pub fn raft_handshake(bytes: &[u8]) {
    if let Some((head, fields)) = bytes.split_first_chunk() {
        let _ = (handshake::length(*head), handshake::decode(fields));
    }
}

/// Checks that scanning message properties does not panic. Also reads a record with these
/// properties as the half message and as the op message of a transaction.
pub fn message_properties(bytes: &[u8]) {
    std::hint::black_box(properties::scan(bytes));

    let host = SocketAddr::from(([127, 0, 0, 1], 10911));
    let record = MessageRecord {
        queue_id: 0,
        flag: 0,
        queue_offset: 0,
        physical_offset: 0,
        sys_flag: 0,
        born_timestamp: 1,
        born_host: host,
        store_timestamp: 1,
        store_host: host,
        reconsume_times: 0,
        prepared_transaction_offset: 0,
        body: bytes,
        topic: TRANS_HALF_TOPIC.as_bytes(),
        properties: bytes,
    };
    let mut encoded = Vec::new();
    if record.encode(&mut encoded).is_err() {
        return;
    }

    if let Some(half_message) = HalfMessage::parse(&encoded) {
        std::hint::black_box(half_message.resumed_properties());
    }
    let view = MessageRecordView::parse(&encoded).unwrap_or_else(|e| panic!("{e}"));
    std::hint::black_box(op_states(&view).count());
}

/// Checks that a valid recall handle survives a round trip through its encoding.
pub fn recall_handle(bytes: &[u8]) {
    if let Some(handle) = std::str::from_utf8(bytes)
        .ok()
        .and_then(RecallHandle::decode)
    {
        assert_eq!(RecallHandle::decode(&handle.encode()), Some(handle));
    }
}

/// Checks that a valid transaction id survives a round trip through its encoding.
pub fn transaction_id(bytes: &[u8]) {
    if let Some(id) = TransactionId::parse(&String::from_utf8_lossy(bytes)) {
        assert_eq!(TransactionId::parse(&id.to_string()), Some(id));
    }
}

/// Parses each line as a pop checkpoint record of Apache's broker.
pub fn pop_checkpoints(bytes: &[u8]) {
    crate::pop::checkpoints::fuzz(bytes);
}

/// Parses `bytes` as one of the state files of a broker whose group elects its master. The first
/// byte selects the file. The remaining bytes are the file's content without the checksum.
pub fn replica_state(bytes: &[u8]) {
    match bytes.split_first() {
        Some((0, content)) => raft_state(content),
        Some((1, content)) => epochs(&String::from_utf8_lossy(content)),
        Some((_, content)) => drop(serde_json::from_slice::<PersistentReplicaState>(content)),
        None => {}
    }
}

/// The length of the fields that precede the hard state in the file `state`: position, boot id and
/// flush mode.
const RAFT_STATE_HEAD: usize = 25;

/// Decodes `content` as a Raft state file, both as it is and with a valid checksum appended.
fn raft_state(content: &[u8]) {
    let crc = crc32fast::hash(content.get(RAFT_STATE_HEAD..).unwrap_or_default());
    let _ = log::decode(content);
    if let Some(state) = log::decode(&[content, &crc.to_be_bytes()].concat()) {
        let state = state.hard_state;
        assert_eq!(HardState::decode(&state.encode()), Some(state));
    }
}

/// Decodes `lines` as an epoch file twice: once unchanged, and once with a valid header prepended.
/// Checks the invariants of the resulting epoch history.
fn epochs(lines: &str) {
    let _ = MasterEpochHistory::decode(lines);

    let crc = crc32fast::hash(lines.as_bytes()) & 0x7fff_ffff;
    let file = format!("{}\n{crc}\n{lines}", lines.lines().count());
    let Ok(epochs) = MasterEpochHistory::decode(&file) else {
        return;
    };
    assert_eq!(epochs.encode(), file);

    for end in [0, epochs.last_start(), u64::MAX] {
        let has_epoch = epochs.ranges(end).next().is_some();
        let common = epochs.common_end(end, &epochs, u64::MAX);
        assert_eq!(common, has_epoch.then_some(end));
        if let Some(next) = epochs.highest().checked_add(1) {
            let mut later = epochs.clone();
            later.begin(next, epochs.first_start(end)..end);
            assert_eq!(MasterEpochHistory::decode(&later.encode()), Ok(later));
        }
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use broker_raft::entry::{HardState, Membership, RaftMemberDataLossState};
    use proptest::prelude::*;

    const NUMBER: &str = "(-?[0-9]|-?9223372036854775807)";

    proptest! {
        #[test]
        fn any_changed_raft_state(changes in prop::collection::vec(any::<(prop::sample::Index, u8)>(), 0..3)) {
            let mut state = HardState {
                term: 1,
                vote: 1,
                commit: 0,
                data_loss_state: RaftMemberDataLossState::Recovered,
                incarnation: 1,
                memberships_by_start_index: vec![(0, Membership::of_voters([(1, "a".to_owned())]))],
            }
            .encode();
            state.truncate(state.len() - 4);
            for (at, byte) in changes {
                *at.get_mut(&mut state) = byte;
            }
            super::replica_state(&[&[0; 1 + super::RAFT_STATE_HEAD], &state[..]].concat());
        }

        #[test]
        fn any_epochs(text in "\x01(([0-9]|18446744073709551615)-([0-9]|18446744073709551615)\n){0,3}") {
            super::replica_state(text.as_bytes());
        }

        #[test]
        fn any_pop_checkpoint(a in NUMBER, b in NUMBER, count: u8) {
            let key = format!(r#""t":"T","c":"G","q":0,"so":{a},"pt":{b}"#);
            let checkpoint = format!(r#"ck {{{key},"it":{a},"n":{count},"d":[{b}]}}"#);
            super::pop_checkpoints(format!("{checkpoint}\nack {{{key},\"ao\":{a}}}").as_bytes());
        }

        #[test]
        fn any_bytes_of_a_peer(bytes in prop::collection::vec(prop_oneof![6 => Just(0u8), 2 => 0..8u8, 1 => any::<u8>()], 0..120)) {
            super::replication_stream(&bytes);
            super::raft_handshake(&bytes);
        }

        #[test]
        fn any_properties(text in "((TAGS|KEYS|UNIQ_KEY|DELAY|WAIT|.{0,3})\x01?.{0,4}\x02?){0,6}") {
            super::message_properties(text.as_bytes());
        }

        #[test]
        fn any_transaction_id(text in "([+-]?[0-9]{0,20}-){0,3}.{0,4}") {
            super::transaction_id(text.as_bytes());
        }

        #[test]
        fn any_recall_handle(text in "v[12]( [a-z]{0,2}){2} -?[0-9]{0,20}( .{0,3}){0,2}") {
            super::recall_handle(text.as_bytes());
            super::recall_handle(base64::prelude::BASE64_URL_SAFE.encode(text).as_bytes());
        }
    }
}
