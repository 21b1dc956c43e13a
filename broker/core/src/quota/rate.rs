//! A limit of messages or bytes a second, as a bucket that may be overdrawn.
//!
//! A request passes when the requests before it are paid for, whatever its own size. So a message
//! that is larger than the quota of a second gets through, and a pull can be charged when its size
//! is known. `governor` keeps the account.
//!
//! Reading the clock and the account takes some 450 instructions. So while the account has room, a
//! little is taken from it in advance, and most sends only count that down.

use std::cell::Cell;
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use governor::RateLimiter;
use governor::middleware::StateInformationMiddleware;
use governor::nanos::Nanos;
use governor::state::{InMemoryState, NotKeyed};

const SECOND_NS: u64 = 1_000_000_000;
/// A client that was idle may use the quota of this time at once.
const BURST_NS: u64 = SECOND_NS;
/// The quota of this time is taken in advance.
const ADVANCE_NS: u64 = SECOND_NS / 100;
/// `governor` needs a whole number of nanoseconds for each cell. With at most so many cells a
/// second, rounding takes away less than 1 %. Higher rates have several bytes in a cell.
const MAX_CELLS_PER_SECOND: u64 = 10_000_000;
/// Most cells that can be owed. It is worth 7 minutes or more.
const CAPACITY: NonZeroU32 = NonZeroU32::MAX;

thread_local! {
    static REQUEST_TIME_NS: Cell<u64> = const { Cell::new(0) };
}

/// Gives `governor` the time that the caller has read from the broker's clock. Reading that clock
/// again for each limit would cost more than all the rest.
struct RateLimiterClock;

impl governor::clock::Clock for RateLimiterClock {
    type Instant = Nanos;

    fn now(&self) -> Nanos {
        REQUEST_TIME_NS.get().into()
    }
}

/// Times are nanoseconds of the monotonic clock.
pub(super) struct QuotaRateLimiter {
    limiter: RateLimiter<NotKeyed, InMemoryState, RateLimiterClock, StateInformationMiddleware>,
    units_per_token: u64,
    token_interval_ns: u64,
    /// When the next request may pass.
    next_allowed_at_ns: AtomicU64,
    /// Units that the account has been charged for and no request has used. It is negative if
    /// several threads took the last ones.
    prepaid_units: AtomicI64,
}

impl QuotaRateLimiter {
    pub(super) fn new(per_second: NonZeroU64) -> Self {
        let units_per_cell = per_second.get().div_ceil(MAX_CELLS_PER_SECOND);
        let cell_ns = SECOND_NS.div_ceil(per_second.get() / units_per_cell);
        let period = governor::Quota::with_period(std::time::Duration::from_nanos(cell_ns));
        let period = period.unwrap_or(governor::Quota::per_second(CAPACITY));
        // The account counts from the time at which it is made.
        REQUEST_TIME_NS.set(0);
        let state = InMemoryState::default();
        Self {
            limiter: RateLimiter::new(period.allow_burst(CAPACITY), state, RateLimiterClock),
            units_per_token: units_per_cell,
            token_interval_ns: cell_ns,
            next_allowed_at_ns: AtomicU64::new(0),
            prepaid_units: AtomicI64::new(0),
        }
    }

    /// How long a request has to wait for those before it.
    #[inline]
    pub(super) fn delay_ns(&self, now_ns: u64) -> u64 {
        let ready_at_ns = self.next_allowed_at_ns.load(Ordering::Relaxed);
        ready_at_ns.saturating_sub(now_ns)
    }

    /// Whether so many messages or bytes are paid for already.
    #[inline]
    pub(super) fn is_prepaid(&self, units: u64) -> bool {
        self.prepaid_units.load(Ordering::Relaxed) >= units.cast_signed()
    }

    /// Counts messages or bytes that are paid for already.
    #[inline]
    pub(super) fn use_prepaid(&self, units: u64) {
        self.prepaid_units
            .fetch_sub(units.cast_signed(), Ordering::Relaxed);
    }

    /// Counts messages or bytes.
    pub(super) fn charge(&self, units: u64, now_ns: u64) {
        self.use_prepaid(units);
        let unpaid = self.prepaid_units.fetch_max(0, Ordering::Relaxed).min(0);
        let cells = unpaid.unsigned_abs().div_ceil(self.units_per_token);
        let Some(owed_ns) = self.debit(cells, now_ns) else {
            return;
        };
        if owed_ns > BURST_NS {
            let ready_at_ns = now_ns + owed_ns - BURST_NS;
            self.next_allowed_at_ns
                .fetch_max(ready_at_ns, Ordering::Relaxed);
        } else if owed_ns + ADVANCE_NS <= BURST_NS {
            let cells = ADVANCE_NS / self.token_interval_ns;
            self.debit(cells, now_ns);
            let units = (cells * self.units_per_token).cast_signed();
            self.prepaid_units.fetch_add(units, Ordering::Relaxed);
        }
    }

    /// Takes cells from the account, and returns the time until it is full again; `None` for no
    /// cells.
    fn debit(&self, cells: u64, now_ns: u64) -> Option<u64> {
        let cells = NonZeroU32::new(u32::try_from(cells).unwrap_or(u32::MAX))?;
        REQUEST_TIME_NS.set(now_ns);
        let free = match self.limiter.check_n(cells) {
            Ok(Ok(account)) => account.remaining_burst_capacity(),
            _ => 0,
        };
        Some(u64::from(CAPACITY.get() - free) * self.token_interval_ns)
    }
}
