//! Remembers which ordinary user has begun each open transaction. Transactions are checked in the
//! order of the half queue, so a user's share of them limits how long that user can delay the
//! checks of others. The copies that the checks store are charged to the user's quota.
//!
//! The log does not record the user, so a new master counts only the transactions that begin after
//! it has taken over. A transaction is identified by the offset of its original half message.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use runtime::sync::Mutex;

use crate::quota::QuotaLimiter;
use crate::shared_limit::{SharePermit, SharedLimit};

/// The number of open transactions of all ordinary users together. Tracking this many takes about
/// 60 MB, and asking their producers takes at least 100 s.
const MAX_OPEN_TRANSACTIONS: usize = 500_000;
/// A half message counts as one more transaction for each multiple of this size, because each check
/// copies the message.
const BYTES_PER_TRANSACTION: usize = 16 << 10;
/// The number of transactions that [`TransactionShares::retain_open`] visits under one lock.
const TRANSACTIONS_PER_LOCK: usize = 256;

struct OpenTransaction {
    /// The offset of the newest copy of the half message, or of the original if there is no copy.
    current_offset: i64,
    quota: Option<Arc<QuotaLimiter>>,
    _permit: SharePermit,
}

/// The open transactions of ordinary users; see the module documentation.
pub struct TransactionShares {
    limit: SharedLimit,
    by_original_offset: Mutex<BTreeMap<i64, OpenTransaction>>,
}

impl Default for TransactionShares {
    fn default() -> Self {
        Self {
            limit: SharedLimit::new(MAX_OPEN_TRANSACTIONS),
            by_original_offset: Mutex::default(),
        }
    }
}

impl TransactionShares {
    /// The limit of open transactions.
    pub fn limit(&self) -> &SharedLimit {
        &self.limit
    }

    /// Takes room for a half message of `bytes`. Returns `None` if the user has used up its share.
    pub fn reserve(&self, user: &Arc<str>, bytes: usize) -> Option<SharePermit> {
        self.limit
            .try_take(Some(user), 1 + bytes / BYTES_PER_TRANSACTION)
    }

    /// Keeps `permit` until the transaction of the half message at `offset` ends.
    pub fn begin(&self, offset: i64, permit: SharePermit, quota: Option<Arc<QuotaLimiter>>) {
        let transaction = OpenTransaction {
            current_offset: offset,
            quota,
            _permit: permit,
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

    /// Forgets all transactions.
    pub fn clear(&self) {
        self.retain_open(|_| false);
    }
}
