//! Fair sharing of a limit among users.

use config::broker::BrokerConfig;

/// The memory for connections. The size of an entry includes the buffers that a client can fill
/// outside the memory budget: unfinished TLS records, frames or HTTP/2 header blocks.
pub(crate) const CONNECTIONS: MemoryPart = MemoryPart::new(64, 100 << 10);
/// The memory for waiting pulls. The size of an entry assumes a long group name and a small filter.
pub(crate) const WAITING_PULLS: MemoryPart = MemoryPart::new(40, 2 << 10);
/// The memory for waiting pops. The size of an entry includes the pop's task or gRPC call.
pub(crate) const WAITING_POPS: MemoryPart = MemoryPart::new(32, 8 << 10);
/// The memory for unacknowledged batches of popped messages.
pub(crate) const POP_BATCHES: MemoryPart = MemoryPart::new(18, 100);
/// The memory for open transactions.
pub(crate) const TRANSACTIONS: MemoryPart = MemoryPart::new(6, 120);
/// The memory for clients that consume lite topics. The size of an entry assumes a long client id.
pub(crate) const LITE_CLIENTS: MemoryPart = MemoryPart::new(6, 2 << 10);
/// The memory for subscriptions to lite topics. The size of an entry assumes that its topic has no
/// other subscriber.
pub(crate) const LITE_SUBSCRIPTIONS: MemoryPart = MemoryPart::new(18, 1 << 10);
/// The memory for the registrations of clients. The entry size is 1, so the capacity is in bytes.
const REGISTRATIONS: MemoryPart = MemoryPart::new(12, 1);
/// The memory for the subscriptions of consumer groups. The entry size is 1, so the capacity is in
/// bytes.
const SUBSCRIPTIONS: MemoryPart = MemoryPart::new(12, 1);
/// The memory for the index of the timer messages that are due soon. The entry size is 1, so the
/// capacity is in bytes.
const TIMERS: MemoryPart = MemoryPart::new(48, 1);
/// The memory for queue locks. The entry size is 1, so the capacity is in bytes.
const QUEUE_LOCKS: MemoryPart = MemoryPart::new(9, 1);

/// The part of the process's memory limit that one kind of entry may take.
///
/// One user can fill all parts at once, so their sum must fit into the memory limit. The test
/// `all_shares_of_one_user_fit_into_the_memory_limit` checks this. To enlarge one part, shrink
/// another.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryPart {
    mib_per_gib: u64,
    /// The estimated size of one entry.
    pub(crate) entry_bytes: u64,
}

impl MemoryPart {
    /// A part of `mib_per_gib` MiB for each GiB of the memory limit.
    pub(crate) const fn new(mib_per_gib: u64, entry_bytes: u64) -> Self {
        Self {
            mib_per_gib,
            entry_bytes,
        }
    }

    /// How many entries fit into this part of `memory_limit` bytes. Returns `usize::MAX` if there is
    /// no limit.
    pub(crate) fn capacity(self, memory_limit: Option<u64>) -> usize {
        let Some(limit_bytes) = memory_limit else {
            return usize::MAX;
        };
        let part_bytes = limit_bytes / 1024 * self.mib_per_gib;
        usize::try_from(part_bytes / self.entry_bytes).unwrap_or(usize::MAX)
    }
}

/// Upper bounds on how much one user may hold of each shared resource. The bounds are derived from
/// the process's memory limit. The bounds on connections, waiting requests, transactions and timer
/// messages apply only to ordinary users.
///
/// All bounds are `usize::MAX` if the process has no memory limit. An explicit setting also lifts a
/// bound: for example, `connections` is `usize::MAX` if `maxConnections` differs from its default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UserCaps {
    /// How many of the user's connections are protected from being closed to make room for new
    /// ones. On a broker that is not the master, the same number also limits the connections on
    /// which the broker forwards the user's requests to the master.
    pub connections: usize,
    /// The number of waiting pulls.
    pub waiting_pulls: usize,
    /// The number of waiting pops and gRPC receive calls.
    pub waiting_pops: usize,
    /// The number of unacknowledged batches of popped messages.
    pub pop_batches: usize,
    /// The number of open transactions.
    pub transactions: usize,
    /// The number of clients of lite topics.
    pub lite_clients: usize,
    /// The number of subscriptions to lite topics.
    pub lite_subscriptions: usize,
    /// The memory for the registrations of clients.
    pub registration_bytes: usize,
    /// The memory for the subscriptions of consumer groups.
    pub subscription_bytes: usize,
    /// The memory for queue locks.
    pub queue_lock_bytes: usize,
    /// The memory for the timer messages of one period of the timer index.
    pub timer_bytes: usize,
}

impl UserCaps {
    /// Computes the bounds for a process that has this memory limit, in bytes.
    pub fn new(config: &BrokerConfig, memory_limit: Option<u64>) -> Self {
        let capacity = |part: MemoryPart| part.capacity(memory_limit);
        let defaults = BrokerConfig::default();

        // An explicit setting overrides the cap: if a limit has a configuration key, its cap
        // applies only while that key has its default value.
        Self {
            connections: if config.max_connections == defaults.max_connections {
                capacity(CONNECTIONS)
            } else {
                usize::MAX
            },
            waiting_pulls: if config.max_long_polls == defaults.max_long_polls {
                capacity(WAITING_PULLS)
            } else {
                usize::MAX
            },
            waiting_pops: capacity(WAITING_POPS),
            pop_batches: capacity(POP_BATCHES),
            transactions: capacity(TRANSACTIONS),
            lite_clients: capacity(LITE_CLIENTS),
            lite_subscriptions: if config.max_lite_subscription_count
                == defaults.max_lite_subscription_count
            {
                capacity(LITE_SUBSCRIPTIONS)
            } else {
                usize::MAX
            },
            registration_bytes: capacity(REGISTRATIONS),
            subscription_bytes: capacity(SUBSCRIPTIONS),
            queue_lock_bytes: capacity(QUEUE_LOCKS),
            timer_bytes: capacity(TIMERS),
        }
    }
}

/// Returns the largest part of `limit` that one user may hold, given that all other users together
/// hold `held_by_others`. The share is three quarters of what the other users leave free, so a user
/// who arrives later still finds room.
pub fn user_share(limit: usize, held_by_others: usize) -> usize {
    let room = limit.saturating_sub(held_by_others);
    room - room / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_limit_caps_a_share_unless_its_limit_was_configured() {
        let caps_of = |config: &BrokerConfig, memory_limit| {
            let caps = UserCaps::new(config, memory_limit);
            [caps.connections, caps.waiting_pulls, caps.waiting_pops]
        };
        let defaults = BrokerConfig::default();
        let configured = BrokerConfig {
            max_connections: 20_000,
            max_long_polls: 100_000,
            ..BrokerConfig::default()
        };

        assert_eq!(caps_of(&defaults, Some(1 << 30)), [655, 20_480, 4_096]);
        assert_eq!(caps_of(&defaults, None), [usize::MAX; 3]);
        assert_eq!(
            caps_of(&configured, Some(1 << 30)),
            [usize::MAX, usize::MAX, 4_096]
        );
    }
}
