//! Settings and a limit for the tests whose brokers elect their master.

use std::num::NonZero;
use std::sync::LazyLock;

use broker::BrokerConfig;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::wait::TIMEOUT;

/// `electionTimeoutMs` for tests that stage no silent failure. No stall of a busy machine is this
/// long, and the end of a process is noticed at once.
pub const LONG_ELECTION_TIMEOUT_MS: i32 = TIMEOUT.as_millis() as i32 / 3;

/// The limits within which a member of a group expects the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupTimeouts {
    /// No stall of a busy machine causes an election or fails a send. Simulated time has no
    /// stalls, so the defaults stay there.
    Long,
    /// For a test that stages a silent failure. It must tolerate further elections.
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

    /// `config` with the keys of [`Self::properties`].
    pub fn applied_to(self, mut config: BrokerConfig) -> BrokerConfig {
        let text = self.properties();
        config
            .apply_file("timeouts".as_ref(), text.as_bytes())
            .unwrap();
        config
    }
}

/// Allows a test to run a broker group until it is dropped.
pub type GroupPermit = SemaphorePermit<'static>;

/// A group keeps a core busy, so only one more of them than there are cores runs at a time, however
/// many threads a test program has.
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
