//! Lets a test measure the work during which a thread keeps others waiting. This is meant for real
//! threads, not for those of a simulated process.

use std::any::type_name;
use std::cell::Cell;
use std::future::poll_fn;
use std::ops::{Deref, DerefMut};
use std::pin::Pin;

thread_local! {
    static METER: Cell<Option<&'static dyn Meter>> = const { Cell::new(None) };
}

/// Identifies a mutex or a read-write lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockId {
    address: usize,
    /// The type of the value that the lock protects.
    pub type_name: &'static str,
}

/// An uninterrupted piece of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    /// One poll of a task that a metered thread has started with [`spawn`](crate::task::spawn).
    Turn,
    /// A call of [`block_in_place`](crate::task::block_in_place). It is part of a turn, but other
    /// tasks do not have to wait for it.
    BlockInPlace,
    /// The time from taking a lock until releasing it.
    Hold(LockId),
}

/// Measures sections in a unit of its choice. Its methods must not use the locks of this crate.
pub trait Meter {
    /// The work that this thread has done so far. The cost of `section` is the difference between
    /// the readings at its beginning and at its end.
    fn read(&self, section: Section) -> usize;

    /// Receives the cost of a section that has ended.
    fn record(&self, section: Section, cost: usize);
}

/// Reports all further sections of the calling thread to `meter`.
pub fn install(meter: &'static dyn Meter) {
    METER.set(Some(meter));
}

/// Measures a section until this value is dropped.
#[derive(Debug)]
pub(crate) struct Measurement {
    section: Section,
    first_reading: usize,
}

impl Measurement {
    /// Returns `None` if this thread has no meter.
    pub(crate) fn begin(section: Section) -> Option<Self> {
        let first_reading = METER.get()?.read(section);
        Some(Self {
            section,
            first_reading,
        })
    }
}

impl Drop for Measurement {
    fn drop(&mut self) {
        if let Some(meter) = METER.get() {
            let cost = meter.read(self.section) - self.first_reading;
            meter.record(self.section, cost);
        }
    }
}

type Task<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Measures each poll of `task`, if this thread has a meter.
pub(crate) fn measure_turns<T: 'static>(mut task: Task<T>) -> Task<T> {
    if METER.get().is_none() {
        return task;
    }

    Box::pin(poll_fn(move |cx| {
        let _turn = Measurement::begin(Section::Turn);
        task.as_mut().poll(cx)
    }))
}

/// The guard of a lock, which also measures the hold.
#[derive(Debug)]
#[must_use = "the lock is released when its guard is dropped"]
#[clippy::has_significant_drop]
pub struct MeteredGuard<G> {
    guard: G,
    hold: Option<Measurement>,
}

impl<G: Deref> MeteredGuard<G> {
    #[inline]
    pub(crate) fn new(guard: G) -> Self {
        let hold = METER.get().and_then(|_| {
            Measurement::begin(Section::Hold(LockId {
                address: std::ptr::from_ref(&*guard).addr(),
                type_name: type_name::<G::Target>(),
            }))
        });
        Self { guard, hold }
    }

    /// Calls `release`, which releases the lock and takes it again, between two separate holds.
    pub(crate) fn between_holds<R>(this: &mut Self, release: impl FnOnce(&mut G) -> R) -> R {
        let section = this.hold.take().map(|hold| hold.section);
        let result = release(&mut this.guard);
        this.hold = section.and_then(Measurement::begin);
        result
    }
}

impl<G: Deref> Deref for MeteredGuard<G> {
    type Target = G::Target;

    #[inline]
    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for MeteredGuard<G> {
    #[inline]
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}
