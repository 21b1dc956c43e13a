//! Small values for the keys that limit sizes. Each member of a group draws its own values.

use broker::BrokerConfig;
use fastrand::Rng;

use crate::topology::{ServerId, Topology};

const KIB: i32 = 1 << 10;
const MIB: i64 = 1 << 20;

/// The smallest `maxMessageSize` that a broker draws.
pub(super) const SMALLEST_BODY_LIMIT: usize = 32 << 10;
/// The size of a log file. It is the same on all members, and a file holds the largest batch.
pub(super) const LOG_FILE_BYTES: usize = 4 << 20;
/// The hard limit on open files of each broker.
pub(crate) const OPEN_FILE_LIMIT: u64 = 512;
/// The value of both `transactionCheckInterval` and `transactionTimeOut`.
pub(super) const CHECK_INTERVAL_MS: u64 = 500;

/// Sets the limits of the broker `id`. The broker gets the same values at each start.
pub(crate) fn draw(seed: u64, id: ServerId, config: &mut BrokerConfig) {
    let member = (u64::from(id.group().unwrap()) << 8) | u64::from(id.ordinal());
    let mut rng = Rng::with_seed(seed ^ member);

    let body_limits = [SMALLEST_BODY_LIMIT as i32, 128 * KIB, 512 * KIB];
    config.max_message_size = rng.choice(body_limits).unwrap();
    config.tail_ring_bytes = rng.choice([MIB, MIB, MIB, 8 * MIB]).unwrap();
    config.ha_transfer_batch_size = rng.choice([KIB, 32 * KIB, 2_048 * KIB]).unwrap();
    config.max_in_flight_bytes_per_connection = rng.choice([MIB / 16, 64 * MIB]).unwrap();
    config.max_in_flight_bytes = rng.choice([MIB, 256 * MIB]).unwrap();
    config.max_transfer_bytes_on_message_in_memory = rng.choice([16 * KIB, 256 * KIB]).unwrap();

    config.mapped_file_size_commit_log = LOG_FILE_BYTES as i64;
    // This is the budget of a broker in the smallest container.
    config.memory_budget_bytes = 16 * MIB;
    config.transaction_check_interval = CHECK_INTERVAL_MS.cast_signed();
    config.transaction_time_out = CHECK_INTERVAL_MS.cast_signed();
}

/// The `maxMessageSize` that the broker `id` has drawn.
pub(super) fn body_limit(topology: Topology, id: ServerId) -> usize {
    let mut config = BrokerConfig::default();
    draw(topology.limits_seed.unwrap(), id, &mut config);
    config.max_message_size.try_into().unwrap()
}
