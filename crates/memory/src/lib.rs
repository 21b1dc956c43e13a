//! Limits the memory that a server uses on behalf of its peers. This memory holds requests that are
//! being received, requests that wait to be processed, and responses that have not been sent yet.
//!
//! A process has one [`MemoryBudget`] for all its ports. The budget is divided into
//! [`MemoryPool`]s, so that one kind of work never waits for memory that another kind holds. A
//! response never waits for memory that requests hold, and an administrator's request waits for
//! neither ordinary requests nor responses.
//!
//! Each user gets a share of every pool. [`MemoryBudget::for_user`] returns a budget that consists
//! of these shares, and that is used like the whole budget.
//!
//! Buffers of up to [`SMALL_BYTES`] are not counted. Small messages therefore have no accounting
//! overhead, and small requests are read even when the pools are full.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![warn(missing_docs)]

pub mod allocator;
pub mod cgroup;
mod connections;
mod decoding;
mod polls;
mod pool;
mod shared;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use runtime::event_loop::TimeShare;
use runtime::sync::Mutex;

pub use connections::{
    ClientPorts, ConnectionLimit, ConnectionSlot, ConnectionTaskSet, MAX_UNIDENTIFIED,
};
pub use decoding::{DECODING_RETRY_DELAY, DecodeReservation};
pub use polls::{LongPollReservation, SharedLongPollReservation};
pub use pool::{MemoryPool, MemoryReservation};
pub use shared::SendBufferInterner;

/// A connection may have one buffer of this size in each direction without a reservation.
pub const SMALL_BYTES: usize = 16 * 1024;
/// A reservation of more than this many bytes counts as large. Large reservations are granted in
/// order, and must leave room in the pool for smaller ones. The value equals upstream's size limit
/// for the messages of one pull.
pub const LARGE_BYTES: usize = 256 * 1024;

/// A peer for which the server holds memory must transfer [`MIN_PROGRESS_BYTES`] within this time.
/// A slower peer is disconnected if other peers are waiting for memory. The timeout is longer than
/// a client's garbage collection pauses.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of bytes that a peer must transfer per [`STALL_TIMEOUT`]. This rate is very low: a
/// stock client would time out long before it had transferred a large message at this rate.
pub const MIN_PROGRESS_BYTES: usize = 256 * 1024;

/// The memory budget is the container's memory limit divided by this number. The remaining memory
/// is for the newest part of the log, tables, replication and the page cache. The page cache also
/// counts towards the container's limit.
const LIMIT_PER_BUDGET: u64 = 4;
/// The minimum budget. With less, a pool could not hold one message of upstream's maximum size.
const MIN_BUDGET_BYTES: usize = 16 << 20;
/// The size of [`MemoryBudget::throttled_oneway_sends`].
const THROTTLED_ONEWAY_BYTES: usize = 4 << 20;

/// The owner of a share of the budget.
#[derive(Debug, PartialEq, Eq, Hash)]
enum ShareOwner {
    User(Arc<str>),
    Address(IpAddr),
}

/// The memory pools of one process. Clones of a budget share the same pools.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    /// Requests that are being received, or wait for a thread or for another broker. Gets 3/8 of
    /// the budget.
    pub requests: MemoryPool,
    /// Responses that their peers have not read yet. Gets 3/8 of the budget.
    pub responses: MemoryPool,
    /// The pool for data that arrives before its request is admitted. It covers requests from peers
    /// that have not authenticated yet, and the first bytes of gRPC calls that wait for room in the
    /// `requests` pool. Gets 1/8 of the budget.
    pub pre_admission_requests: MemoryPool,
    /// The pool for requests that wait for a thread while the `requests` pool is full. Gets 1/8 of
    /// the budget. Half of this pool is reserved for administrators and other servers.
    pub request_overflow: MemoryPool,
    /// The pool for the filters and other request data that long polls retain. This pool comes on
    /// top of the budget, and its size is 1/4 of the budget.
    pub long_polls: MemoryPool,
    /// The pool for JSON bodies while a connection's task decodes and serves them. This pool comes
    /// on top of the budget, and its size is 1/8 of the budget.
    pub decoding: MemoryPool,
    /// The pool for the decoded form of requests that may wait, such as gRPC calls. This pool comes
    /// on top of the budget, and its size is 1/4 of the budget.
    pub decoded_requests: MemoryPool,
    /// The pool for oneway sends that wait for a quota, which may take hours. This pool comes on
    /// top of the budget, and has a fixed size.
    pub throttled_oneway_sends: MemoryPool,
    /// The ports that serve clients. Their clients share both this budget and the file descriptors
    /// of the process.
    pub client_ports: ClientPorts,
    /// The share of the event loop's time that belongs to the owner of this budget. It is unlimited
    /// for the whole budget.
    pub time_share: TimeShare,
    /// The user whose share this budget is, if any.
    pub user: Option<Arc<str>>,
    /// The shares of this budget. Unused shares are removed before the table has to grow.
    shares: Arc<Mutex<HashMap<ShareOwner, Arc<MemoryBudget>>>>,
}

impl MemoryBudget {
    /// A budget of this many bytes.
    pub fn new(bytes: usize) -> Self {
        let eighths = |count: usize| MemoryPool::new(bytes / 8 * count);
        Self {
            requests: eighths(3),
            responses: eighths(3),
            pre_admission_requests: eighths(1),
            request_overflow: eighths(1),
            long_polls: eighths(2),
            decoding: eighths(1),
            decoded_requests: eighths(2),
            throttled_oneway_sends: MemoryPool::new(THROTTLED_ONEWAY_BYTES),
            client_ports: ClientPorts::default(),
            time_share: TimeShare::UNLIMITED,
            user: None,
            shares: Arc::default(),
        }
    }

    /// Returns the share of this budget that all requests of `user` use. This takes a lock, so keep
    /// the result instead of calling this for each request.
    pub fn for_user(&self, user: &Arc<str>) -> Arc<Self> {
        self.share_of(ShareOwner::User(Arc::clone(user)))
    }

    /// Like [`MemoryBudget::for_user`], for the peers at `address` that have not authenticated yet.
    pub fn for_address(&self, address: IpAddr) -> Arc<Self> {
        self.share_of(ShareOwner::Address(address.to_canonical()))
    }

    /// Returns the share of this budget that belongs to a user or an address, and creates it on
    /// first use. A share is a budget of its own, with a part of each pool.
    fn share_of(&self, owner: ShareOwner) -> Arc<Self> {
        let mut shares = self.shares.lock();
        if let Some(share) = shares.get(&owner) {
            return Arc::clone(share);
        }

        // Remove unused shares before the table has to grow. Keep a share that still has
        // reservations: they can outlive their owner's connections, and must still count for that
        // owner.
        if shares.len() == shares.capacity() {
            shares.retain(|_, share| {
                Arc::strong_count(share) > 1
                    || share.pools().iter().any(|(_, pool)| pool.is_in_use())
            });
        }

        let share = Arc::new(Self {
            requests: self.requests.new_share(),
            responses: self.responses.new_share(),
            pre_admission_requests: self.pre_admission_requests.new_share(),
            request_overflow: self.request_overflow.new_share(),
            long_polls: self.long_polls.new_share(),
            decoding: self.decoding.new_share(),
            decoded_requests: self.decoded_requests.new_share(),
            throttled_oneway_sends: self.throttled_oneway_sends.new_share(),
            client_ports: self.client_ports.clone(),
            time_share: TimeShare::unique(),
            user: match &owner {
                ShareOwner::User(user) => Some(Arc::clone(user)),
                ShareOwner::Address(_) => None,
            },
            shares: Arc::default(),
        });
        shares.insert(owner, Arc::clone(&share));
        share
    }

    /// Creates a budget that never runs out. It is meant for outgoing connections, where this
    /// process has chosen the server that it talks to.
    pub fn unlimited() -> Self {
        Self::new(usize::MAX / 2)
    }

    /// Creates the budget for a process whose memory limit is `limit` bytes. See
    /// [`cgroup::memory_limit`].
    pub fn within(limit: u64) -> Self {
        let bytes = usize::try_from(limit / LIMIT_PER_BUDGET).unwrap_or(usize::MAX / 2);
        Self::new(bytes.max(MIN_BUDGET_BYTES))
    }

    /// Returns each pool with the name that it has in the metrics.
    pub fn pools(&self) -> [(&'static str, &MemoryPool); 8] {
        [
            ("requests", &self.requests),
            ("responses", &self.responses),
            ("unadmitted", &self.pre_admission_requests),
            ("reserve", &self.request_overflow),
            ("polls", &self.long_polls),
            ("decoding", &self.decoding),
            ("decoded", &self.decoded_requests),
            ("oneway", &self.throttled_oneway_sends),
        ]
    }

    /// Whether a busy period has just ended: some pool has been more than half full since the last
    /// call, and all pools are nearly empty now. That is the right moment to call
    /// [`allocator::trim`].
    pub fn has_calmed_down(&self) -> bool {
        // Omit `long_polls`, because long polls hold memory even while the server is idle.
        let pools = [
            &self.requests,
            &self.responses,
            &self.pre_admission_requests,
            &self.request_overflow,
            &self.decoding,
            &self.decoded_requests,
        ];
        pools.iter().all(|pool| pool.used() <= pool.limit() / 8)
            && pools.map(MemoryPool::take_was_busy).contains(&true)
    }
}

/// Notices a peer that holds memory and transfers too little, see [`STALL_TIMEOUT`].
#[derive(Debug, Default)]
pub struct SlowPeerDetector {
    /// When the count of `transferred_bytes` began; `None` while the peer holds no memory.
    window_start: Option<tokio::time::Instant>,
    transferred_bytes: usize,
}

impl SlowPeerDetector {
    /// Counts bytes that were sent or received.
    #[inline]
    pub fn transferred(&mut self, bytes: usize) {
        self.transferred_bytes = self.transferred_bytes.wrapping_add(bytes);
    }

    /// Whether the peer has held memory for [`STALL_TIMEOUT`] without enough progress. Call this
    /// regularly.
    ///
    /// `holds_memory` says whether the server holds memory that it can free only if the peer
    /// transfers more data.
    pub fn is_stalled(&mut self, holds_memory: bool, now: tokio::time::Instant) -> bool {
        match self.window_start {
            Some(since) if holds_memory && self.transferred_bytes < MIN_PROGRESS_BYTES => {
                since + STALL_TIMEOUT <= now
            }
            _ => {
                self.window_start = holds_memory.then_some(now);
                self.transferred_bytes = 0;
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_is_a_quarter_of_the_limit() {
        let total = |limit| {
            let budget = MemoryBudget::within(limit);
            budget
                .pools()
                .map(|(_, pool)| pool.limit())
                .iter()
                .sum::<usize>()
                - budget.long_polls.limit()
                - budget.decoding.limit()
                - budget.decoded_requests.limit()
                - THROTTLED_ONEWAY_BYTES
        };
        assert_eq!(
            [32 << 20, 256 << 20, 4 << 30].map(total),
            [16 << 20, 64 << 20, 1 << 30]
        );
    }

    #[test]
    fn the_end_of_a_burst_is_reported_once() {
        let budget = MemoryBudget::new(8_000);
        assert!(!budget.has_calmed_down());
        let burst = budget.responses.charge(2_000);
        assert!(!budget.has_calmed_down());
        drop(burst);
        assert!(budget.has_calmed_down());
        assert!(!budget.has_calmed_down());
    }

    #[test]
    fn a_peer_that_transfers_too_little_is_stalled() {
        let start = tokio::time::Instant::now();
        let at = |periods: u32| start + STALL_TIMEOUT * periods;
        let mut peer = SlowPeerDetector::default();
        assert!(!peer.is_stalled(true, at(0)));
        peer.transferred(MIN_PROGRESS_BYTES);
        assert!(!peer.is_stalled(true, at(1)));
        peer.transferred(MIN_PROGRESS_BYTES - 1);
        assert!(peer.is_stalled(true, at(2)));
        assert!(!peer.is_stalled(false, at(3)));
        assert!(!peer.is_stalled(true, at(4)));
    }

    #[test]
    fn a_user_keeps_its_share_while_it_holds_memory_and_unused_shares_are_forgotten() {
        let budget = MemoryBudget::new(8_000);
        let _held = budget.for_user(&"a".into()).requests.charge(100);
        for host in 0..=u8::MAX {
            budget.for_address([10, 0, 0, host].into());
        }

        assert_eq!(budget.for_user(&"a".into()).requests.used(), 100);
        assert!(budget.shares.lock().len() < 16);
    }
}
