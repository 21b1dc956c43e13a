//! What the other members reported about themselves in their greetings, and whether it fits this
//! member.

use std::collections::BTreeMap;

use broker_core::node::settings::display_name;
use broker_raft::entry::MAX_MEMBERS;
use runtime::sync::Mutex;

use super::transport::{RaftHandshakeMemberInfo, RaftPeerSegmentSizeMismatch};

/// Limit of remembered greetings: any program that reaches the port can connect with any id.
const MAX_IDENTITIES: usize = 4 * MAX_MEMBERS;

/// This member, and the reports of the others.
pub(super) struct RaftPeerIdentities {
    own: RaftHandshakeMemberInfo,
    announced_by_peer_id: Mutex<BTreeMap<u64, RaftHandshakeMemberInfo>>,
}

impl RaftPeerIdentities {
    pub(super) fn new(own: RaftHandshakeMemberInfo) -> Self {
        Self {
            own,
            announced_by_peer_id: Mutex::default(),
        }
    }

    /// Notes the greeting of a member. The error says why its connection is refused.
    pub(super) fn record_handshake(
        &self,
        caller: &RaftHandshakeMemberInfo,
    ) -> Result<(), RaftPeerSegmentSizeMismatch> {
        let before = {
            let mut announced = self.announced_by_peer_id.lock();
            let before = announced.insert(caller.id, caller.clone());
            // The ids of real members are small, so the highest are dropped.
            while announced.len() > MAX_IDENTITIES {
                announced.pop_last();
            }
            before
        };
        if let Some(why) = self.disagrees(caller) {
            return Err(why);
        }
        let differs = caller.sync_flush != self.own.sync_flush;
        if differs && before.is_none_or(|b| b.sync_flush != caller.sync_flush) {
            tracing::warn!(
                "{} has flushDiskType={} and this member {}: an acknowledged message may not be on any disk yet, as under \
                 ASYNC_FLUSH",
                display_name(self.own.id, caller.id),
                flush_mode(caller),
                flush_mode(&self.own),
            );
        }
        Ok(())
    }

    fn disagrees(&self, other: &RaftHandshakeMemberInfo) -> Option<RaftPeerSegmentSizeMismatch> {
        (other.segment_size != self.own.segment_size).then_some(RaftPeerSegmentSizeMismatch {
            peer_id: other.id,
            peer_segment_bytes: other.segment_size,
            own_segment_bytes: self.own.segment_size,
        })
    }

    /// Why the connection of some member is refused, if there is one.
    pub(super) fn config_mismatch(&self) -> Option<RaftPeerSegmentSizeMismatch> {
        let announced = self.announced_by_peer_id.lock();
        announced.values().find_map(|other| self.disagrees(other))
    }

    /// The main port of a member.
    pub(super) fn address(&self, id: u64) -> Option<String> {
        self.announced_by_peer_id
            .lock()
            .get(&id)
            .map(|announced| announced.address.clone())
    }

    /// `flushDiskType` of a member, if it has reported it.
    pub(super) fn flush(&self, id: u64) -> Option<&'static str> {
        if id == self.own.id {
            return Some(flush_mode(&self.own));
        }
        self.announced_by_peer_id.lock().get(&id).map(flush_mode)
    }
}

fn flush_mode(member: &RaftHandshakeMemberInfo) -> &'static str {
    if member.sync_flush {
        "SYNC_FLUSH"
    } else {
        "ASYNC_FLUSH"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, segment_size: u64, sync_flush: bool) -> RaftHandshakeMemberInfo {
        RaftHandshakeMemberInfo {
            id,
            dledger_group: "group".into(),
            address: format!("10.0.0.{id}:10911"),
            segment_size,
            sync_flush,
        }
    }

    #[test]
    fn who_has_segments_of_another_size_is_not_listened_to_until_they_are_alike() {
        let peers = RaftPeerIdentities::new(member(1, 1 << 20, true));
        assert_eq!(peers.record_handshake(&member(2, 1 << 20, true)), Ok(()));
        assert_eq!(peers.config_mismatch(), None);
        let why = peers
            .record_handshake(&member(3, 1 << 21, true))
            .unwrap_err();
        assert_eq!(
            why.to_string(),
            "n2 has mappedFileSizeCommitLog=2097152 and this member 1048576: their logs cannot be equal"
        );
        assert_eq!(peers.config_mismatch(), Some(why));
        assert_eq!(peers.record_handshake(&member(3, 1 << 20, true)), Ok(()));
        assert_eq!(peers.config_mismatch(), None);
    }

    #[test]
    fn of_many_who_call_the_members_are_remembered() {
        let peers = RaftPeerIdentities::new(member(1, 1 << 20, true));
        for id in (2..5).chain(1_000..2_000) {
            assert_eq!(peers.record_handshake(&member(id, 1 << 20, true)), Ok(()));
        }
        assert_eq!(peers.announced_by_peer_id.lock().len(), MAX_IDENTITIES);
        assert!((2..5).all(|id| peers.address(id).is_some()));
    }

    #[test]
    fn who_syncs_otherwise_belongs_to_the_group_all_the_same() {
        let peers = RaftPeerIdentities::new(member(1, 1 << 20, true));
        assert_eq!(peers.record_handshake(&member(2, 1 << 20, false)), Ok(()));
        assert_eq!(peers.flush(1), Some("SYNC_FLUSH"));
        assert_eq!(peers.flush(2), Some("ASYNC_FLUSH"));
        assert_eq!(peers.flush(3), None);
        assert_eq!(peers.address(2).as_deref(), Some("10.0.0.2:10911"));
    }
}
