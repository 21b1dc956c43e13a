//! Remembers which ordinary user has begun each open transaction, and limits how many open
//! transactions each user may have. When the broker *checks* a transaction, it asks the producer
//! for a decision and stores a copy of the half message. That copy is charged to the user's quota.
//!
//! A round of checks begins with the oldest transactions of each user. The user's other
//! transactions are *surplus*: they are checked only in the time that is left until the next round.
//! This limits how long one user can delay the checks of others.
//!
//! The log does not record the user, so a new master counts only the transactions that begin after
//! it has taken over. A transaction is identified by the offset of its original half message.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use runtime::sync::Mutex;

use crate::quota::QuotaLimiter;
use crate::shared_limit::{SharePermit, SharedLimit};

/// The maximum number of open transactions of all ordinary users together. Tracking this many takes
/// about 60 MB, and asking their producers takes at least 100 s.
const MAX_OPEN_TRANSACTIONS: usize = 500_000;
/// A half message counts as one more transaction for each multiple of this size, because each check
/// copies the message.
const BYTES_PER_TRANSACTION: usize = 16 << 10;
/// How many of each user's oldest transactions are checked with priority. Asking their producers
/// takes about 1 s.
const MAX_PRIORITY_TRANSACTIONS: usize = 5_000;
/// A scan of all transactions releases the lock each time it has visited this many.
const TRANSACTIONS_PER_LOCK: usize = 256;

struct OpenTransaction {
    /// The offset of the newest copy of the half message, or of the original if there is no copy.
    current_offset: i64,
    quota: Option<Arc<QuotaLimiter>>,
    permit: SharePermit,
}

/// The open transactions of ordinary users; see the module documentation.
pub struct TransactionShares {
    limit: SharedLimit,
    /// [`MAX_PRIORITY_TRANSACTIONS`], unless a test has changed it.
    priority_limit: AtomicUsize,
    by_original_offset: Mutex<BTreeMap<i64, OpenTransaction>>,
}

impl Default for TransactionShares {
    fn default() -> Self {
        Self {
            limit: SharedLimit::new(MAX_OPEN_TRANSACTIONS),
            priority_limit: AtomicUsize::new(MAX_PRIORITY_TRANSACTIONS),
            by_original_offset: Mutex::default(),
        }
    }
}

impl TransactionShares {
    /// The limit of open transactions.
    pub fn limit(&self) -> &SharedLimit {
        &self.limit
    }

    /// Sets how many of each user's transactions are checked with priority, so that a test can
    /// exceed that number.
    pub fn set_priority_limit(&self, count: usize) {
        self.priority_limit.store(count, Ordering::Relaxed);
    }

    /// Reserves room in the user's share for a half message whose size is `bytes`. Returns `None`
    /// if the share is used up.
    pub fn reserve(&self, user: &Arc<str>, bytes: usize) -> Option<SharePermit> {
        self.limit
            .try_take(Some(user), 1 + bytes / BYTES_PER_TRANSACTION)
    }

    /// Keeps `permit` until the transaction of the half message at `offset` ends.
    pub fn begin(&self, offset: i64, permit: SharePermit, quota: Option<Arc<QuotaLimiter>>) {
        let transaction = OpenTransaction {
            current_offset: offset,
            quota,
            permit,
        };
        self.by_original_offset.lock().insert(offset, transaction);
    }

    /// Charges a copy of a half message to the quota of its user.
    pub fn charge_copy(&self, original_offset: i64, bytes: usize, now: Duration) {
        let transactions = self.by_original_offset.lock();
        if let Some(transaction) = transactions.get(&original_offset)
            && let Some(quota) = &transaction.quota
        {
            quota.charge_retry(bytes, now);
        }
    }

    /// Records that a half message was replaced by a copy at `copy_offset` of the half queue.
    pub fn record_move(&self, original_offset: i64, copy_offset: i64) {
        if let Some(transaction) = self.by_original_offset.lock().get_mut(&original_offset) {
            transaction.current_offset = copy_offset;
        }
    }

    /// Releases the share of a transaction that has ended.
    pub fn end(&self, original_offset: i64) {
        self.by_original_offset.lock().remove(&original_offset);
    }

    /// Releases the shares of transactions that have ended without a call of [`Self::end`], for
    /// example because the broker has given up on them. `is_open` gets the current offset of each
    /// half message. Only the thread that moves half messages may call this.
    pub fn retain_open(&self, is_open: impl Fn(i64) -> bool) {
        let mut next_offset = 0;
        loop {
            let offsets: Vec<(i64, i64)> = self
                .by_original_offset
                .lock()
                .range(next_offset..)
                .take(TRANSACTIONS_PER_LOCK)
                .map(|(original_offset, transaction)| {
                    (*original_offset, transaction.current_offset)
                })
                .collect();
            if offsets.is_empty() {
                return;
            }

            for (original_offset, current_offset) in offsets {
                if !is_open(current_offset) {
                    self.end(original_offset);
                }
                next_offset = original_offset + 1;
            }
        }
    }

    /// Returns the current offsets of the half messages of all surplus transactions, in ascending
    /// order.
    pub fn surplus_offsets(&self) -> Vec<i64> {
        let priority_limit = self.priority_limit.load(Ordering::Relaxed);
        let mut count_by_user: HashMap<Option<Arc<str>>, usize> = HashMap::new();
        let mut offsets = Vec::new();

        let mut next_offset = Some(0);
        while let Some(start_offset) = next_offset {
            let transactions = self.by_original_offset.lock();
            let mut entries = transactions.range(start_offset..);
            for (_, transaction) in entries.by_ref().take(TRANSACTIONS_PER_LOCK) {
                let user = transaction.permit.user().cloned();
                let count = count_by_user.entry(user).or_default();
                *count += transaction.permit.amount();
                if *count > priority_limit {
                    offsets.push(transaction.current_offset);
                }
            }
            next_offset = entries.next().map(|(original_offset, _)| *original_offset);
        }

        offsets.sort_unstable();
        offsets
    }

    /// Forgets all transactions.
    pub fn clear(&self) {
        self.retain_open(|_| false);
    }
}
