//! Tests the combining lock, the ring, the signals and the waiters with the loom library. Loom runs
//! each test with all possible interleavings of the threads, up to a limited number of preemptions.
//! `LOOM_MAX_PREEMPTIONS` raises this limit.

#![allow(clippy::unwrap_used)] // a panic is how a test fails

#[allow(dead_code)]
mod sync;

#[allow(dead_code)]
#[path = "../../src/sync/combining_lock.rs"]
mod combining_lock;
#[allow(dead_code)]
#[path = "../../src/commit_log/ring.rs"]
mod ring;
#[allow(dead_code)]
#[path = "../../src/sync/signal.rs"]
mod signal;
#[allow(dead_code, unreachable_pub)]
#[path = "../../src/sync/waiters.rs"]
mod waiters;

use std::time::Duration;

use combining_lock::CombiningLock;
use loom::thread;
use ring::CommitLogTailCache;
use signal::{CoalescingWakeupFlag, WakeSignal};
use sync::{Arc, AtomicBool, AtomicU64, CHUNK, Mutex, Ordering};
use waiters::CommitLogOffsetWaiters;

const MAX_PREEMPTIONS: usize = 3;

fn every_order(test: impl Fn() + Send + Sync + 'static) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound.get_or_insert(MAX_PREEMPTIONS);
    model.check(test);
}

/// A small model of `Store`. Appending threads advance `appended` under a lock, and the writing
/// thread advances `written`.
struct StoreModel {
    append: Mutex<()>,
    appended: AtomicU64,
    written: AtomicU64,
    writer: CombiningLock<u64>,
}

impl StoreModel {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            append: Mutex::new(()),
            appended: AtomicU64::new(0),
            written: AtomicU64::new(0),
            writer: CombiningLock::new(0),
        })
    }

    fn append(&self) -> u64 {
        let _append = self.append.lock();
        let end = self.appended.load(Ordering::Relaxed) + 1;
        self.appended.store(end, Ordering::Release);
        end
    }

    fn has_work(&self) -> bool {
        self.appended.load(Ordering::Acquire) > self.written.load(Ordering::Acquire)
    }

    fn drive(&self, rounds: usize) -> bool {
        let round = |state: &mut u64| {
            if !self.has_work() {
                return false;
            }
            let end = {
                let _append = self.append.lock();
                self.appended.load(Ordering::Relaxed)
            };
            // Only one thread writes at a time, and the position never decreases.
            assert_eq!(*state, self.written.load(Ordering::Relaxed));
            assert!(end > *state);
            *state = end;
            self.written.store(end, Ordering::Release);
            true
        };
        self.writer.drive(rounds, || self.has_work(), round)
    }
}

#[test]
fn the_active_writer_also_writes_concurrent_appends() {
    every_order(|| {
        let log = StoreModel::new();
        let others: Vec<_> = (0..2)
            .map(|_| {
                let log = log.clone();
                thread::spawn(move || {
                    log.append();
                    assert!(log.drive(usize::MAX));
                })
            })
            .collect();
        for other in others {
            other.join().unwrap();
        }
        assert_eq!(log.written.load(Ordering::Acquire), 2);
    });
}

#[test]
fn a_writer_that_runs_out_of_rounds_reports_unfinished_work() {
    every_order(|| {
        let log = StoreModel::new();
        let other = {
            let log = log.clone();
            thread::spawn(move || {
                log.append();
                let first = log.drive(1);
                log.append();
                log.drive(1) && first
            })
        };
        log.append();
        let mine = log.drive(1);
        let others = other.join().unwrap();
        let written = log.written.load(Ordering::Acquire);
        assert!(
            written == 3 || !(mine && others),
            "only {written} of 3 were written, but no caller of `drive` was told"
        );
        assert!(log.drive(usize::MAX));
        assert_eq!(log.written.load(Ordering::Acquire), 3);
    });
}

/// Some store functions take the writer lock without writing the log, for example to save offsets.
/// A message that is appended while such a function holds the lock must still be written
/// afterwards.
#[test]
fn appends_blocked_by_the_writer_lock_are_written_after_unlock() {
    every_order(|| {
        let log = StoreModel::new();
        let other = {
            let log = log.clone();
            thread::spawn(move || {
                log.append();
                log.drive(usize::MAX);
            })
        };
        drop(log.writer.lock());
        log.drive(usize::MAX);
        other.join().unwrap();
        assert_eq!(log.written.load(Ordering::Acquire), 1);
    });
}

/// Returns the byte that the tests store at `position`.
fn byte_at(position: u64) -> u8 {
    position as u8 + 1
}

#[test]
fn a_reader_of_the_ring_gets_what_was_pushed_or_nothing() {
    every_order(|| {
        let (ring, mut tail) = CommitLogTailCache::new(2 * CHUNK, 1);
        let ring = Arc::new(ring);
        let reader = {
            let ring = ring.clone();
            thread::spawn(move || {
                let mut cursor = ring.cursor();
                // After the first read, the cursor still holds a chunk. By the time of the second
                // read, the ring may have reused that chunk's memory.
                for (from, to) in [(1, 4), (2, 3)] {
                    let mut at = from;
                    let whole = cursor.read(from, to, |piece| {
                        for byte in piece {
                            assert_eq!(*byte, byte_at(at));
                            at += 1;
                        }
                    });
                    assert_eq!(whole, at == to);
                }
            })
        };

        for position in [1u64, 2, 4] {
            let end = if position == 2 { 4 } else { position + 1 };
            let bytes: Vec<u8> = (position..end).map(byte_at).collect();
            ring.push(&mut tail, &bytes, position);
        }

        reader.join().unwrap();
        assert_eq!((tail.next_phy_offset, ring.min_offset()), (5, 2));
    });
}

#[test]
fn the_writer_reads_concurrent_appends_from_the_tail_cache() {
    every_order(|| {
        let (ring, tail) = CommitLogTailCache::new(3 * CHUNK, 0);
        let shared = Arc::new((ring, Mutex::new(tail), AtomicU64::new(0)));
        let appender = {
            let shared = shared.clone();
            thread::spawn(move || {
                let (ring, tail, appended) = &*shared;
                for _ in 0..2 {
                    let mut tail = tail.lock();
                    let bytes = [
                        byte_at(tail.next_phy_offset),
                        byte_at(tail.next_phy_offset + 1),
                    ];
                    let len = if tail.next_phy_offset == 0 { 2 } else { 1 };
                    let written_offset = 0;
                    ring.push(&mut tail, &bytes[..len], written_offset);
                    appended.store(tail.next_phy_offset, Ordering::Release);
                }
            })
        };

        let (ring, _, appended) = &*shared;
        let end = appended.load(Ordering::Acquire);
        let mut at = 0;
        for chunk in ring.cursor().chunks(0, end) {
            for byte in chunk.slice(at, end) {
                assert_eq!(*byte, byte_at(at));
                at += 1;
            }
        }

        assert_eq!(at, end, "everything that was appended can be read");
        appender.join().unwrap();
    });
}

/// A request for a flush must always wake the flusher. The flusher waits without a time limit, so
/// loom reports a lost request as a deadlock.
#[test]
fn no_request_for_a_flush_is_lost() {
    every_order(|| {
        struct SharedModelState {
            signal: WakeSignal,
            wanted: CoalescingWakeupFlag,
            written: AtomicU64,
            flushed: AtomicU64,
        }

        let shared = Arc::new(SharedModelState {
            signal: WakeSignal::default(),
            wanted: CoalescingWakeupFlag::new(),
            written: AtomicU64::new(0),
            flushed: AtomicU64::new(0),
        });

        let flusher = {
            let shared = shared.clone();
            thread::spawn(move || {
                while shared.flushed.load(Ordering::Acquire) < 2 {
                    shared.signal.wait(Duration::ZERO);
                    if shared.wanted.take() {
                        let target = shared.written.load(Ordering::Acquire);
                        shared.flushed.fetch_max(target, Ordering::AcqRel);
                    }
                }
            })
        };

        for end in 1..=2 {
            shared.written.store(end, Ordering::Release);
            shared.wanted.request(&shared.signal);
        }
        flusher.join().unwrap();
    });
}

#[test]
fn a_wakeup_before_the_sleep_is_not_lost() {
    every_order(|| {
        let shared = Arc::new((WakeSignal::default(), AtomicBool::new(false)));
        let sleeper = {
            let shared = shared.clone();
            thread::spawn(move || {
                while !shared.1.load(Ordering::Acquire) {
                    shared.0.wait(Duration::ZERO);
                }
            })
        };
        shared.1.store(true, Ordering::Release);
        shared.0.raise();
        sleeper.join().unwrap();
    });
}

/// Each response waits until the log is written up to the end of the response's message. The writer
/// first raises the watermark, and then releases the waiting responses.
#[test]
fn every_waiting_response_is_released_exactly_once() {
    every_order(|| {
        struct SharedModelState {
            waiters: CommitLogOffsetWaiters<u64>,
            written: AtomicU64,
            given: AtomicU64,
        }

        let shared = Arc::new(SharedModelState {
            waiters: CommitLogOffsetWaiters::default(),
            written: AtomicU64::new(0),
            given: AtomicU64::new(0),
        });

        // The responses are the numbers 1 and 10, and they are added up. A missing or repeated
        // response therefore changes the sum.
        let give = |shared: &SharedModelState, response| {
            shared.given.fetch_add(response, Ordering::AcqRel)
        };
        let senders: Vec<_> = [(2, 1), (1, 10)]
            .into_iter()
            .map(|(end, response)| {
                let shared = shared.clone();
                thread::spawn(move || {
                    let reached = || shared.written.load(Ordering::Acquire);
                    if let Some(response) = shared.waiters.wait(end, response, reached) {
                        give(&shared, response);
                    }
                })
            })
            .collect();

        for end in 1..=2 {
            shared.written.store(end, Ordering::Release);
            for response in shared.waiters.release(end) {
                give(&shared, response);
            }
        }

        for sender in senders {
            sender.join().unwrap();
        }
        assert_eq!(shared.given.load(Ordering::Acquire), 11);
        assert!(shared.waiters.is_empty());
    });
}

/// When the store fails, it first sets a flag and then fails all waiting responses. A sender first
/// queues its response and then checks the flag.
#[test]
fn no_response_keeps_waiting_after_the_log_fails() {
    every_order(|| {
        let shared = Arc::new((
            CommitLogOffsetWaiters::default(),
            AtomicBool::new(false),
            AtomicU64::new(0),
        ));
        let fail = |shared: &(CommitLogOffsetWaiters<()>, AtomicBool, AtomicU64)| {
            let failed = shared.0.take(|_, ()| true).len() as u64;
            shared.2.fetch_add(failed, Ordering::AcqRel);
        };
        let sender = {
            let shared = shared.clone();
            thread::spawn(move || {
                assert!(shared.0.wait(1, (), || 0).is_none());
                if shared.1.load(Ordering::Acquire) {
                    fail(&shared);
                }
            })
        };
        shared.1.store(true, Ordering::Release);
        fail(&shared);
        sender.join().unwrap();
        assert_eq!(shared.2.load(Ordering::Acquire), 1);
    });
}
