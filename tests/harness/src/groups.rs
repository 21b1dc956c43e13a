//! Timeouts and a concurrency limit for the tests whose brokers elect their master.

use std::num::NonZero;
use std::sync::LazyLock;

use broker::BrokerConfig;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::wait::TIMEOUT;

/// The `electionTimeoutMs` for tests in which no member hangs or is partitioned. It is longer than
/// any stall of a busy machine. The long timeout does not slow down these tests, because a member's
/// exit is noticed at once.
pub const LONG_ELECTION_TIMEOUT_MS: i32 = TIMEOUT.as_millis() as i32 / 3;

/// How long a member of a group waits for the other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupTimeouts {
    /// Timeouts that are so long that a stall of a busy machine cannot cause an election or fail a
    /// send. Tests on simulated time have no stalls, so they keep the default timeouts.
    Long,
    /// The default timeouts, for a test in which a member hangs or is partitioned. The test must
    /// tolerate additional elections.
    Default,
}

impl GroupTimeouts {
    /// Lines for a `broker.conf`.
    pub fn properties(self) -> String {
        let ms = LONG_ELECTION_TIMEOUT_MS;
        match self {
            Self::Long if !crate::is_simulated() => {
                format!("electionTimeoutMs={ms}\nslaveTimeout={ms}\nsyncFlushTimeout={ms}\n")
            }
            _ => String::new(),
        }
    }

    /// Returns `config` with the keys of [`Self::properties`] applied.
    pub fn applied_to(self, mut config: BrokerConfig) -> BrokerConfig {
        let text = self.properties();
        config
            .apply_file("timeouts".as_ref(), text.as_bytes())
            .unwrap();
        config
    }
}

/// A permit to run a broker group. It is released when dropped.
pub type GroupPermit = SemaphorePermit<'static>;

/// Waits for a permit to run a broker group. A group keeps a CPU core busy, so the number of
/// permits is the number of cores plus one. This limit does not depend on the number of test
/// threads.
pub async fn group_permit() -> GroupPermit {
    static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| {
        Semaphore::new(std::thread::available_parallelism().map_or(1, NonZero::get) + 1)
    });
    PERMITS.acquire().await.unwrap()
}

/// [`group_permit`] for tests without a runtime.
pub fn group_permit_blocking() -> GroupPermit {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    runtime.unwrap().block_on(group_permit())
}
