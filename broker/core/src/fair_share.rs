//! Fair sharing of a limit among users.

use config::broker::BrokerConfig;

/// Each of the [`UserCaps`] allows what fits into the process's memory limit divided by this number.
const MEMORY_DIVISOR: u64 = 8;
/// The memory outside the budget that a client can make its connection take, with unfinished TLS
/// records, frames or HTTP/2 header blocks.
const CONNECTION_BYTES: u64 = 100 << 10;
/// The estimated memory of a waiting pull with a long group name and a small filter.
const WAITING_PULL_BYTES: u64 = 2 << 10;
/// The estimated memory of a waiting pop, including its task or its gRPC call.
const WAITING_POP_BYTES: u64 = 8 << 10;

/// Upper bounds on one ordinary user's shares, which follow from the process's memory limit.
///
/// A bound is `usize::MAX` if the process has no memory limit, or if the configuration key of the
/// shared limit does not have its default value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UserCaps {
    /// The number of connections that are protected from eviction.
    pub connections: usize,
    /// The number of waiting pulls.
    pub waiting_pulls: usize,
    /// The number of waiting pops and gRPC receive calls.
    pub waiting_pops: usize,
}

impl UserCaps {
    /// Computes the bounds for a process that has this memory limit, in bytes.
    pub fn new(config: &BrokerConfig, memory_limit: Option<u64>) -> Self {
        let capacity = |entry_bytes: u64| {
            memory_limit
                .and_then(|bytes| usize::try_from(bytes / MEMORY_DIVISOR / entry_bytes).ok())
                .unwrap_or(usize::MAX)
        };
        let defaults = BrokerConfig::default();

        Self {
            connections: if config.max_connections == defaults.max_connections {
                capacity(CONNECTION_BYTES)
            } else {
                usize::MAX
            },
            waiting_pulls: if config.max_long_polls == defaults.max_long_polls {
                capacity(WAITING_PULL_BYTES)
            } else {
                usize::MAX
            },
            waiting_pops: capacity(WAITING_POP_BYTES),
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

        assert_eq!(caps_of(&defaults, Some(1 << 30)), [1_310, 65_536, 16_384]);
        assert_eq!(caps_of(&defaults, None), [usize::MAX; 3]);
        assert_eq!(
            caps_of(&configured, Some(1 << 30)),
            [usize::MAX, usize::MAX, 16_384]
        );
    }
}
