//! The work of filters in reads is bounded. The tests count how often a filter is evaluated.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::BytesMut;
use store::{
    FilterCost, GetMessageRequest, GetMessageResult, MessageFilter, MessageStore,
    NonBlockingGetOutcome, PropertyFilter, StepBudget,
};

use crate::common::*;

const MESSAGES: i64 = 200;

/// A filter that counts its evaluations. Each evaluation advances the store's clock by 1 ms.
struct CountingFilter {
    steps: usize,
    is_match: bool,
    evaluations: AtomicUsize,
    clock: Arc<TestClock>,
}

impl PropertyFilter for CountingFilter {
    fn matches(&self, _: &[u8]) -> bool {
        self.evaluations.fetch_add(1, Ordering::Relaxed);
        self.clock.0.fetch_add(1, Ordering::SeqCst);
        self.is_match
    }

    fn cost(&self) -> FilterCost {
        FilterCost {
            fixed_steps: self.steps,
            steps_per_byte: 0,
        }
    }
}

impl CountingFilter {
    fn take_count(&self) -> usize {
        self.evaluations.swap(0, Ordering::Relaxed)
    }
}

/// A store that has [`MESSAGES`] messages with the tag hash 0 in one queue.
struct Fixture {
    store: Arc<MessageStore>,
    clock: Arc<TestClock>,
    _directory: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let clock = TestClock::at(1_700_000_000_000);
        let mut config = small(directory.path());
        config.spawns_background_threads = false;
        let store = open_at(config, Arc::clone(&clock));
        for _ in 0..MESSAGES {
            put(&store, "t", 0, b"x");
        }
        Self {
            store,
            clock,
            _directory: directory,
        }
    }

    fn filter(&self, steps: usize, is_match: bool) -> CountingFilter {
        CountingFilter {
            steps,
            is_match,
            evaluations: AtomicUsize::new(0),
            clock: Arc::clone(&self.clock),
        }
    }

    /// Reads without blocking. Returns `None` if the read must be repeated on another thread.
    fn read(&self, filter: MessageFilter<'_>) -> Option<GetMessageResult> {
        let mut out = BytesMut::new();
        match self.store.get_message(None, &from_start(filter), &mut out) {
            NonBlockingGetOutcome::Done(result) => Some(result),
            NonBlockingGetOutcome::Cold => None,
        }
    }
}

fn from_start(filter: MessageFilter<'_>) -> GetMessageRequest<'_> {
    GetMessageRequest {
        filter,
        ..request("t", 0, 0, 32)
    }
}

#[test]
fn a_non_blocking_read_evaluates_an_expensive_filter_less_often() {
    let fixture = Fixture::new();
    for (steps, evaluations) in [(100_000, 5), (500_000, 1), (600_000, 0)] {
        let filter = fixture.filter(steps, false);
        assert_eq!(fixture.read(MessageFilter::Properties(&filter)), None);
        assert_eq!(filter.take_count(), evaluations, "{steps}");
    }
}

#[test]
fn comparing_the_names_of_tags_counts_as_filtering() {
    let fixture = Fixture::new();
    let filter = fixture.filter(100_000, false);
    let result = fixture.read(MessageFilter::ExactTags(&[0], &filter));
    assert_eq!(result.unwrap().next_begin_offset, 5);
    assert_eq!(filter.take_count(), 5);

    let filter = fixture.filter(600_000, false);
    assert_eq!(fixture.read(MessageFilter::ExactTags(&[0], &filter)), None);
}

#[test]
fn a_read_that_runs_out_of_steps_continues_at_the_first_unexamined_message() {
    let fixture = Fixture::new();
    let filter = fixture.filter(100_000, true);
    let (result, bytes, _) = get(
        &fixture.store,
        &from_start(MessageFilter::Properties(&filter)),
    );
    assert_eq!((result.message_count, result.next_begin_offset), (5, 5));
    assert_eq!(records(&bytes).len(), 5);
}

#[test]
fn a_blocking_read_is_bounded_but_always_gets_past_one_message() {
    let fixture = Fixture::new();
    for (steps, evaluations) in [(10_000_000, 7), (1 << 40, 1)] {
        let filter = fixture.filter(steps, false);
        let request = from_start(MessageFilter::Properties(&filter));
        let result = fixture
            .store
            .get_message_cold(&request, &mut BytesMut::new());
        assert_eq!(filter.take_count(), evaluations);
        assert_eq!(result.next_begin_offset, evaluations as i64);
    }
}

#[test]
fn many_non_blocking_reads_together_get_a_limited_share_of_the_time() {
    let fixture = Fixture::new();
    let expensive = fixture.filter(500_000, false);
    for _ in 0..1_000 {
        assert_eq!(fixture.read(MessageFilter::Properties(&expensive)), None);
    }
    let count = expensive.take_count();
    assert!((1..20).contains(&count), "{count}");

    // Cheap filters are still applied at once. This one does not advance the store's clock.
    let cheap = CountingFilter {
        clock: TestClock::at(0),
        ..fixture.filter(1_000, true)
    };
    let result = fixture.read(MessageFilter::Properties(&cheap));
    assert_eq!(result.unwrap().message_count, 3);
    let result = fixture.read(MessageFilter::Tags(&[1, 2, 3]));
    assert_eq!(result.unwrap().next_begin_offset, MESSAGES);

    fixture.clock.0.fetch_add(100, Ordering::SeqCst);
    fixture.read(MessageFilter::Properties(&expensive));
    assert_eq!(expensive.take_count(), 1);
}

#[test]
fn a_request_for_any_number_of_messages_scans_a_bounded_number_of_tags() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = small(directory.path());
    config.segment_size = 8 << 20;
    config.consume_queue_file_size = 20 * 100_000;
    let store = open(config);
    for _ in 0..1_300 {
        append(&store, "t", 0, &[TestMessage::default(); 50]).unwrap();
        store.drive_blocking();
    }

    let request = GetMessageRequest {
        max_count: u32::MAX,
        ..from_start(MessageFilter::Tags(&[1]))
    };
    let result = store.get_message_cold(&request, &mut BytesMut::new());
    assert_eq!(
        (result.next_begin_offset, result.max_offset),
        (64_000, 65_000)
    );
}

#[test]
fn an_arrival_counts_as_a_match_once_the_budget_is_used_up() {
    let fixture = Fixture::new();
    let arrivals = Arc::new(Mutex::new(Vec::new()));
    let listener_arrivals = Arc::clone(&arrivals);
    fixture.store.on_arrival(Box::new(move |batch| {
        listener_arrivals.lock().unwrap().extend_from_slice(batch);
    }));
    put(&fixture.store, "t", 0, b"x");
    let arrival = arrivals.lock().unwrap().pop().unwrap();

    let filter = fixture.filter(10_000, false);
    let budget = StepBudget::new(25_000);
    let matches = [(); 4].map(|()| {
        let filter = MessageFilter::Properties(&filter);
        fixture.store.matches_arrival(&arrival, &filter, &budget)
    });
    assert_eq!(matches, [false, false, true, true]);
    assert_eq!(filter.take_count(), 2);
}
