//! Measures the work and the log text of the threads of a broker's runtime, which include its
//! blocking threads.
//!
//! Work is not measured in time, which depends on the machine's load, but in *units*. A byte that
//! is allocated is one unit, and each allocation and each hold of a lock is [`STEP_UNITS`] more.
//! The store reuses its buffers, so a byte that is added to the commit log is also a unit, both
//! under the append lock and under the writer's lock. Other work is not seen.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::fmt::Debug;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use runtime::simulation::meter::{self, LockId, Meter, Section};
use store::MessageStore;
use tracing::callsite::Identifier;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::counting_allocator::{allocated_bytes, allocation_count, uncounted};

/// The type that the store's append lock protects.
pub(super) const APPEND_LOCK: &str = "store::store::CommitLogAppendState";
/// The type that the lock of the store's writer protects.
pub(super) const WRITER_LOCK: &str = "store::store::CommitLogWriterState";

/// Allocating, or taking a lock, and the work around it take about as long as filling this many
/// bytes of new memory.
const STEP_UNITS: usize = 256;
/// The logger truncates each value, at the latest after this many bytes.
const LOGGED_VALUE_BYTES: usize = 4_096;
/// The logger drops further lines of a statement in the same second, unless they are audit lines.
const LINES_PER_STATEMENT: usize = 200;

thread_local! {
    static HOLD_COUNT: Cell<usize> = const { Cell::new(0) };
    /// The units for which the other tasks of this thread would not have to wait.
    static HANDED_OFF_UNITS: Cell<usize> = const { Cell::new(0) };
}

/// The costs of the broker's work in one measured period.
#[derive(Default)]
pub(super) struct Readings {
    /// The units of the longest poll of a task.
    pub(super) longest_turn: usize,
    /// The units of the longest hold of each lock that was taken.
    pub(super) longest_holds: BTreeMap<LockId, usize>,
    pub(super) log_bytes: usize,
    line_counts: HashMap<Identifier, usize>,
}

#[derive(Default)]
pub(super) struct Probe {
    readings: Mutex<Readings>,
    store: OnceLock<Weak<MessageStore>>,
}

impl Probe {
    /// Measures the calling thread until it ends.
    pub(super) fn attach_to_thread(&'static self) {
        meter::install(self);
        std::mem::forget(tracing::subscriber::set_default(LogCounter(self)));
    }

    pub(super) fn watch_store(&self, store: &Arc<MessageStore>) {
        self.store.set(Arc::downgrade(store)).unwrap();
    }

    /// Returns the units of `work`, which runs on a thread that this probe measures.
    pub(super) fn units_of(&self, work: impl FnOnce()) -> usize {
        let earlier_units = self.read(Section::BlockInPlace);
        work();
        self.read(Section::BlockInPlace) - earlier_units
    }

    /// Returns the readings since the previous call.
    pub(super) fn take_readings(&self) -> Readings {
        std::mem::take(&mut self.readings.lock().unwrap())
    }

    /// The position in the commit log that only the holder of `lock` advances, or 0 if it has none.
    fn commit_log_position(&self, lock: LockId) -> usize {
        let position_of = match lock.type_name {
            APPEND_LOCK => MessageStore::appended_offset,
            WRITER_LOCK => MessageStore::written_offset,
            _ => return 0,
        };
        let store = self.store.get().and_then(Weak::upgrade);
        store.map_or(0, |store| position_of(&store) as usize)
    }
}

impl Meter for Probe {
    fn read(&self, section: Section) -> usize {
        let units = allocated_bytes() + STEP_UNITS * (allocation_count() + HOLD_COUNT.get());
        match section {
            Section::Turn => units - HANDED_OFF_UNITS.get(),
            Section::BlockInPlace => units,
            Section::Hold(lock) => units + self.commit_log_position(lock),
        }
    }

    fn record(&self, section: Section, units: usize) {
        let mut readings = self.readings.lock().unwrap();
        match section {
            Section::Turn => readings.longest_turn = readings.longest_turn.max(units),
            Section::BlockInPlace => HANDED_OFF_UNITS.set(HANDED_OFF_UNITS.get() + units),
            Section::Hold(lock) => {
                HOLD_COUNT.set(HOLD_COUNT.get() + 1);
                let longest_hold = uncounted(|| readings.longest_holds.entry(lock).or_default());
                *longest_hold = units.max(*longest_hold);
            }
        }
    }
}

/// Counts the bytes that the logger would write if all lines came within one second. It formats
/// the values, which makes them count as work too.
///
/// The audit lines of an allowed request count only as work. They must have all of the request's
/// names, so the broker limits their rate for each user instead of their size.
struct LogCounter(&'static Probe);

impl Subscriber for LogCounter {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO
    }

    fn event(&self, event: &Event<'_>) {
        let mut line_bytes = 0;
        event.record(&mut |field: &Field, value: &dyn Debug| {
            line_bytes += field.name().len() + format!("{value:?}").len().min(LOGGED_VALUE_BYTES);
        });

        let metadata = event.metadata();
        let is_audit_line = metadata.name() == logging::AUDIT;
        if is_audit_line && *metadata.level() == Level::INFO {
            return;
        }

        let mut readings = self.0.readings.lock().unwrap();
        let line_count = readings.line_counts.entry(metadata.callsite()).or_default();
        *line_count += 1;
        if *line_count <= LINES_PER_STATEMENT || is_audit_line {
            readings.log_bytes += line_bytes;
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
