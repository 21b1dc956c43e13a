//! A limit of messages or bytes per second, as a token bucket that may be overdrawn.
//!
//! A request may pass once the cost of all earlier requests has been paid off. The request's own
//! size does not matter. So a message that is larger than one second's quota gets through, and a
//! pull can be charged after its size is known. The crate `governor` implements the bucket. That
//! crate calls a token a *cell*.
//!
//! Reading the clock and the bucket takes about 450 instructions. So while the bucket has enough
//! cells, a few are taken in advance, and most sends only decrement that prepaid amount.

use std::cell::Cell;
use std::num::{NonZeroU32, NonZeroU64};
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use governor::RateLimiter;
use governor::middleware::StateInformationMiddleware;
use governor::nanos::Nanos;
use governor::state::{InMemoryState, NotKeyed};

const SECOND_NS: u64 = 1_000_000_000;
/// The allowed burst. A client that was idle may use, at once, as much quota as accrues in this
/// time.
const BURST_NS: u64 = SECOND_NS;
/// How much quota is prepaid, which means taken from the bucket in advance: the amount that accrues
/// in this time.
const ADVANCE_NS: u64 = SECOND_NS / 100;
/// `governor` needs a whole number of nanoseconds per cell. With at most this many cells per
/// second, rounding loses less than 1 %. At higher rates, a cell stands for several bytes.
const MAX_CELLS_PER_SECOND: u64 = 10_000_000;
/// The size of `governor`'s bucket. This is also the maximum number of cells that can be owed.
/// Refilling that many cells takes at least 7 minutes.
const CAPACITY: NonZeroU32 = NonZeroU32::MAX;

thread_local! {
    static REQUEST_TIME_NS: Cell<u64> = const { Cell::new(0) };
}

/// A clock for `governor`. It does not measure time itself, but returns the time that the caller
/// has already read from the broker's clock. Reading the broker's clock again for each limit would
/// cost more than the rest of the rate check.
struct RateLimiterClock;

impl governor::clock::Clock for RateLimiterClock {
    type Instant = Nanos;

    fn now(&self) -> Nanos {
        REQUEST_TIME_NS.get().into()
    }
}

/// The limiter of one rate. All times are nanoseconds of the monotonic clock.
pub(super) struct QuotaRateLimiter {
    limiter: RateLimiter<NotKeyed, InMemoryState, RateLimiterClock, StateInformationMiddleware>,
    units_per_cell: u64,
    cell_interval_ns: u64,
    /// When the next request may pass.
    next_allowed_at_ns: AtomicU64,
    /// Messages or bytes that have been taken from the bucket in advance, but that no request has
    /// used yet. The value can be negative if several threads used the last prepaid units
    /// concurrently.
    prepaid_units: AtomicI64,
}

impl QuotaRateLimiter {
    pub(super) fn new(per_second: NonZeroU64) -> Self {
        let units_per_cell = per_second.get().div_ceil(MAX_CELLS_PER_SECOND);
        let cell_ns = SECOND_NS.div_ceil(per_second.get() / units_per_cell);
        let quota = governor::Quota::with_period(std::time::Duration::from_nanos(cell_ns))
            .unwrap_or(governor::Quota::per_second(CAPACITY));

        // `governor` measures time from the creation of the limiter, so create the limiter at time
        // 0.
        REQUEST_TIME_NS.set(0);
        let state = InMemoryState::default();
        Self {
            limiter: RateLimiter::new(quota.allow_burst(CAPACITY), state, RateLimiterClock),
            units_per_cell,
            cell_interval_ns: cell_ns,
            next_allowed_at_ns: AtomicU64::new(0),
            prepaid_units: AtomicI64::new(0),
        }
    }

    /// How long a request has to wait until the cost of all earlier requests has been paid off.
    #[inline]
    pub(super) fn delay_ns(&self, now_ns: u64) -> u64 {
        let ready_at_ns = self.next_allowed_at_ns.load(Ordering::Relaxed);
        ready_at_ns.saturating_sub(now_ns)
    }

    /// Whether this many messages or bytes are prepaid.
    #[inline]
    pub(super) fn is_prepaid(&self, units: u64) -> bool {
        self.prepaid_units.load(Ordering::Relaxed) >= units.cast_signed()
    }

    /// Deducts messages or bytes from the prepaid amount.
    #[inline]
    pub(super) fn use_prepaid(&self, units: u64) {
        self.prepaid_units
            .fetch_sub(units.cast_signed(), Ordering::Relaxed);
    }

    /// Charges for this many messages or bytes. They are deducted from the prepaid amount first,
    /// and the rest is taken from the bucket.
    pub(super) fn charge(&self, units: u64, now_ns: u64) {
        // If the prepaid amount becomes negative, reset it to 0 and take the shortfall from the
        // bucket.
        self.use_prepaid(units);
        let shortfall = self.prepaid_units.fetch_max(0, Ordering::Relaxed).min(0);
        let cells = shortfall.unsigned_abs().div_ceil(self.units_per_cell);
        let Some(owed_ns) = self.debit(cells, now_ns) else {
            return;
        };

        // `owed_ns` is the time until the bucket is full again. If it exceeds the allowed burst,
        // later requests are delayed by the excess. Otherwise, prepay some units if the burst has
        // room for them.
        if owed_ns > BURST_NS {
            let ready_at_ns = now_ns + owed_ns - BURST_NS;
            self.next_allowed_at_ns
                .fetch_max(ready_at_ns, Ordering::Relaxed);
        } else if owed_ns + ADVANCE_NS <= BURST_NS {
            let advance_cells = ADVANCE_NS / self.cell_interval_ns;
            self.debit(advance_cells, now_ns);
            let advance_units = (advance_cells * self.units_per_cell).cast_signed();
            self.prepaid_units
                .fetch_add(advance_units, Ordering::Relaxed);
        }
    }

    /// Takes cells from the bucket, and returns the time until the bucket is full again. Returns
    /// `None` if `cells` is 0.
    fn debit(&self, cells: u64, now_ns: u64) -> Option<u64> {
        let cells = NonZeroU32::new(u32::try_from(cells).unwrap_or(u32::MAX))?;
        REQUEST_TIME_NS.set(now_ns);
        let remaining_cells = match self.limiter.check_n(cells) {
            Ok(Ok(account)) => account.remaining_burst_capacity(),
            _ => 0,
        };
        Some(u64::from(CAPACITY.get() - remaining_cells) * self.cell_interval_ns)
    }
}
