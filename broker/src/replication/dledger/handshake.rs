//! The greeting, or handshake: the first bytes of a connection between two members. The greeting
//! says which member connects and what the connection is for. It also lists the settings that must
//! be equal on both members.
//!
//! Format: `RCDL`, a version, the length of the rest (2 bytes), then fields:
//! `number (1) length (1) value`. Unknown fields are skipped, so later versions can add some. A
//! greeting without one of the fields below is refused.

use broker_raft::message::RaftPeerMessageType;

const MAGIC: &[u8; 4] = b"RCDL";
const VERSION: u8 = 2;
/// The length of the head of a greeting: the magic, the version and the length field.
pub(super) const HEAD: usize = 7;
/// The maximum total size of a greeting's fields, in bytes. The limit is far above their actual
/// size.
pub(super) const MAX_FIELDS_BYTES: usize = 4096;

// The numbers that identify the fields of a greeting.
const ID: u8 = 1;
const GROUP: u8 = 2;
const ADDRESS: u8 = 3;
const SEGMENT_SIZE: u8 = 4;
const SYNC_FLUSH: u8 = 5;
const CHANNEL: u8 = 6;

/// Identity and settings of a member, as it sends them to the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftHandshakeMemberInfo {
    /// The member's id.
    pub id: u64,
    /// The name of the member's group (`dLegerGroup`).
    pub dledger_group: String,
    /// The `host:port` of the member's main port.
    pub address: String,
    /// `mappedFileSizeCommitLog`. It determines where a frame lies in the log, so it must be equal
    /// on all members.
    pub segment_size: u64,
    /// Whether the member acknowledges an entry only when it is on disk.
    pub sync_flush: bool,
}

/// The purpose of a connection. Log entries can take a long time to transmit, so small messages
/// have a connection of their own and do not queue behind the entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RaftChannelKind {
    /// Messages without frames: heartbeats, votes and responses.
    Control,
    /// Messages with log entries, and other messages that must stay in order with the entries.
    Entries,
}

impl RaftChannelKind {
    pub(super) const ALL: [Self; 2] = [Self::Control, Self::Entries];

    pub(super) fn of(kind: RaftPeerMessageType) -> Self {
        match kind {
            RaftPeerMessageType::Append | RaftPeerMessageType::Snapshot => Self::Entries,
            _ => Self::Control,
        }
    }
}

/// Encodes a greeting.
pub(super) fn encode(identity: &RaftHandshakeMemberInfo, channel: RaftChannelKind) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.push(VERSION);
    out.extend_from_slice(&[0; 2]);

    let mut put_field = |number: u8, value: &[u8]| {
        let truncated = &value[..value.len().min(usize::from(u8::MAX))];
        out.extend_from_slice(&[number, truncated.len() as u8]);
        out.extend_from_slice(truncated);
    };
    put_field(ID, &identity.id.to_be_bytes());
    put_field(GROUP, identity.dledger_group.as_bytes());
    put_field(ADDRESS, identity.address.as_bytes());
    put_field(SEGMENT_SIZE, &identity.segment_size.to_be_bytes());
    put_field(SYNC_FLUSH, &[identity.sync_flush.into()]);
    put_field(CHANNEL, &[channel as u8]);

    let length = (out.len() - HEAD) as u16;
    out[HEAD - 2..HEAD].copy_from_slice(&length.to_be_bytes());
    out
}

/// Why the greeting of a connection is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RaftPeerHandshakeError {
    #[error("it sent no greeting")]
    Timeout,
    #[error("it does not begin like a connection of a member")]
    WrongMagic,
    #[error("it uses another version of the protocol between members")]
    WrongVersion,
    #[error("its greeting is too long")]
    TooLong,
    #[error("its greeting is incomplete")]
    Incomplete,
    #[error("it belongs to the group {0}")]
    WrongGroup(String),
    #[error("{address} has the same id as this member")]
    DuplicateId { address: String },
    #[error(transparent)]
    SegmentSize(RaftPeerSegmentSizeMismatch),
}

/// Another member's log files have a different size than this member's.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{} has mappedFileSizeCommitLog={peer_segment_bytes} and this member {own_segment_bytes}: their logs cannot be equal",
    broker_core::node::settings::name_of(*.peer_id)
)]
pub struct RaftPeerSegmentSizeMismatch {
    pub(super) peer_id: u64,
    pub(super) peer_segment_bytes: u64,
    pub(super) own_segment_bytes: u64,
}

/// Validates the head of a greeting, and returns the length of the fields that follow it.
pub(crate) fn length(head: [u8; HEAD]) -> Result<usize, RaftPeerHandshakeError> {
    let [.., version, length_high, length_low] = head;
    if !head.starts_with(MAGIC) {
        return Err(RaftPeerHandshakeError::WrongMagic);
    }
    if version != VERSION {
        return Err(RaftPeerHandshakeError::WrongVersion);
    }

    let length = usize::from(u16::from_be_bytes([length_high, length_low]));
    if length > MAX_FIELDS_BYTES {
        return Err(RaftPeerHandshakeError::TooLong);
    }
    Ok(length)
}

/// Decodes the greeting with which a Raft member opens a connection. Returns the identity of that
/// member and the purpose of the connection, or `None` if a field is missing or invalid.
///
/// Each field consists of its number (1 byte), the length of its value (1 byte), and the value.
pub(crate) fn decode(mut fields: &[u8]) -> Option<(RaftHandshakeMemberInfo, RaftChannelKind)> {
    let mut id = None;
    let mut group = None;
    let mut address = None;
    let mut segment_size = None;
    let mut sync_flush = None;
    let mut channel = None;

    let parse_u64 = |value: &[u8]| Some(u64::from_be_bytes(value.try_into().ok()?));
    let parse_text = |value: &[u8]| String::from_utf8(value.to_vec()).ok();

    // Collect the known fields, and skip unknown ones, which a later version may send.
    while let [field_number, length, rest @ ..] = fields {
        let (value, next_fields) = rest.split_at_checked(usize::from(*length))?;
        fields = next_fields;
        match *field_number {
            ID => id = parse_u64(value),
            GROUP => group = parse_text(value),
            ADDRESS => address = parse_text(value),
            SEGMENT_SIZE => segment_size = parse_u64(value),
            SYNC_FLUSH => sync_flush = Some(value == [1]),
            CHANNEL => {
                channel = RaftChannelKind::ALL
                    .into_iter()
                    .find(|channel| value == [*channel as u8])
            }
            _ => {}
        }
    }

    // All known fields are required, 0 is not a valid id, and no bytes may be left over.
    let identity = RaftHandshakeMemberInfo {
        id: id.filter(|id| *id != 0)?,
        dledger_group: group?,
        address: address?,
        segment_size: segment_size?,
        sync_flush: sync_flush?,
    };
    fields.is_empty().then_some((identity, channel?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn identity() -> RaftHandshakeMemberInfo {
        RaftHandshakeMemberInfo {
            id: 3,
            dledger_group: "group".into(),
            address: "10.0.0.3:10911".into(),
            segment_size: 1 << 30,
            sync_flush: true,
        }
    }

    fn read(bytes: &[u8]) -> Option<(RaftHandshakeMemberInfo, RaftChannelKind)> {
        let (head, facts) = bytes.split_at_checked(HEAD)?;
        let length = length(head.try_into().ok()?).ok()?;
        decode(facts.get(..length)?)
    }

    #[test]
    fn greetings_round_trip() {
        for channel in RaftChannelKind::ALL {
            let mut bytes = encode(&identity(), channel);
            assert_eq!(read(&bytes), Some((identity(), channel)));
            bytes.push(0);
            assert_eq!(read(&bytes), Some((identity(), channel)), "what follows");
        }
    }

    #[test]
    fn an_unknown_field_is_skipped_and_a_missing_field_is_rejected() {
        let bytes = encode(&identity(), RaftChannelKind::Control);
        let facts = &bytes[HEAD..];
        let more = [facts, &[200, 3, 1, 2, 3]].concat();
        assert_eq!(decode(&more), Some((identity(), RaftChannelKind::Control)));
        let channel = facts.len() - 3;
        assert_eq!(decode(&facts[..channel]), None);
        assert_eq!(decode(&facts[10..]), None, "no id");
    }

    #[test]
    fn an_invalid_greeting_is_rejected_by_its_head() {
        let head = |bytes: &[u8]| length(bytes[..HEAD].try_into().unwrap());
        assert!(head(b"GET / HTTP/1.1").is_err());
        let mut bytes = encode(&identity(), RaftChannelKind::Control);
        assert!(head(&bytes).is_ok());
        bytes[5] = 0xff;
        assert!(head(&bytes).is_err(), "too long");
        bytes[5] = 0;
        bytes[4] += 1;
        assert!(head(&bytes).is_err(), "another version");
    }

    proptest! {
        #[test]
        fn bytes_of_the_network_never_panic(
            bytes in proptest::collection::vec(any::<u8>(), 0..200),
            at in 0_usize..100,
            with in any::<u8>(),
        ) {
            let _ = read(&bytes);
            let _ = decode(&bytes);
            let mut good = encode(&identity(), RaftChannelKind::Entries);
            let at = at % good.len();
            good[at] = with;
            let _ = read(&good);
            let _ = decode(&good[HEAD..at.max(HEAD)]);
        }
    }
}
