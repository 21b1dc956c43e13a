//! The identities that the other Raft members have announced in their greetings. This module also
//! checks that their settings match those of this member.

use std::collections::BTreeMap;

use broker_core::node::settings::display_name;
use broker_raft::entry::MAX_MEMBERS;
use runtime::sync::Mutex;

use super::transport::{RaftHandshakeMemberInfo, RaftPeerSegmentSizeMismatch};

/// The maximum number of remembered identities. A limit is needed because any program that reaches
/// the port can connect with any id.
const MAX_IDENTITIES: usize = 4 * MAX_MEMBERS;

/// The identity of this member, and the identities that the other members have announced.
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

    /// Records the identity and the settings that another member of the DLedger group, `caller`,
    /// has announced in its handshake.
    ///
    /// Fails if the caller's segment size differs from this member's; the connection must then be
    /// rejected. A different flush mode only causes a warning.
    pub(super) fn record_handshake(
        &self,
        caller: &RaftHandshakeMemberInfo,
    ) -> Result<(), RaftPeerSegmentSizeMismatch> {
        let previous_identity = {
            let mut identities = self.announced_by_peer_id.lock();
            let previous_identity = identities.insert(caller.id, caller.clone());
            // Limit the size of the table, because any program can connect and announce any id.
            // Real members have small ids, so drop the highest ids.
            while identities.len() > MAX_IDENTITIES {
                identities.pop_last();
            }
            previous_identity
        };

        if let Some(mismatch) = self.segment_size_mismatch(caller) {
            return Err(mismatch);
        }

        // Warn about a different flush mode only when the caller first announces it, not at every
        // reconnection.
        let has_other_flush_mode = caller.sync_flush != self.own.sync_flush;
        let is_new_flush_mode =
            previous_identity.is_none_or(|info| info.sync_flush != caller.sync_flush);
        if has_other_flush_mode && is_new_flush_mode {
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

    fn segment_size_mismatch(
        &self,
        other: &RaftHandshakeMemberInfo,
    ) -> Option<RaftPeerSegmentSizeMismatch> {
        (other.segment_size != self.own.segment_size).then_some(RaftPeerSegmentSizeMismatch {
            peer_id: other.id,
            peer_segment_bytes: other.segment_size,
            own_segment_bytes: self.own.segment_size,
        })
    }

    /// Returns a mismatch if any member has announced a segment size that differs from this
    /// member's. Connections from such a member are rejected.
    pub(super) fn config_mismatch(&self) -> Option<RaftPeerSegmentSizeMismatch> {
        let announced = self.announced_by_peer_id.lock();
        announced
            .values()
            .find_map(|other| self.segment_size_mismatch(other))
    }

    /// The `host:port` of a member's main port, if the member has announced it.
    pub(super) fn address(&self, id: u64) -> Option<String> {
        self.announced_by_peer_id
            .lock()
            .get(&id)
            .map(|announced| announced.address.clone())
    }

    /// `flushDiskType` of a member, if it has reported it.
    pub(super) fn flush_disk_type(&self, id: u64) -> Option<&'static str> {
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
    fn a_peer_with_another_segment_size_is_rejected_until_the_sizes_match() {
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
    fn real_members_are_remembered_despite_many_unknown_callers() {
        let peers = RaftPeerIdentities::new(member(1, 1 << 20, true));
        for id in (2..5).chain(1_000..2_000) {
            assert_eq!(peers.record_handshake(&member(id, 1 << 20, true)), Ok(()));
        }
        assert_eq!(peers.announced_by_peer_id.lock().len(), MAX_IDENTITIES);
        assert!((2..5).all(|id| peers.address(id).is_some()));
    }

    #[test]
    fn a_peer_with_another_flush_mode_is_accepted() {
        let peers = RaftPeerIdentities::new(member(1, 1 << 20, true));
        assert_eq!(peers.record_handshake(&member(2, 1 << 20, false)), Ok(()));
        assert_eq!(peers.flush_disk_type(1), Some("SYNC_FLUSH"));
        assert_eq!(peers.flush_disk_type(2), Some("ASYNC_FLUSH"));
        assert_eq!(peers.flush_disk_type(3), None);
        assert_eq!(peers.address(2).as_deref(), Some("10.0.0.2:10911"));
    }
}
