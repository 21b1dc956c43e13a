use std::net::SocketAddr;
use std::pin::pin;
use std::task::{Context, Waker};

use protocol::body::TopicConfig;
use store::{PutMessage, StoreConfig, SystemClock, TagsCode};

use super::pops::MAX_POPS_TOTAL;
use super::*;
use crate::filter::FilterCache;

const TIMEOUT: Duration = Duration::from_hours(1);
const MANY: usize = 10 * SLICE_POLLS;

fn address() -> SocketAddr {
    "127.0.0.1:10911".parse().unwrap()
}

fn is_ready(future: impl Future<Output = ()>) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    pin!(future).poll(&mut context).is_ready()
}

/// Counts the pop requests that were woken since the last call.
fn take_wakeups(pops: &[SuspendedPopGuard<'_>]) -> usize {
    pops.iter().filter(|pop| is_ready(pop.woken())).count()
}

/// A store with one queue, and the polls that wait for that queue.
struct Fixture {
    polls: PullRequestHoldService,
    store: Arc<MessageStore>,
    queue: Arc<ConsumeQueue>,
    topic: Arc<Topic>,
    connection: Arc<Connection>,
    arrivals: Arc<Mutex<Vec<DispatchedMessage>>>,
    filters: FilterCache,
    _directory: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut config = StoreConfig::new(directory.path());
        config.segment_size = 8 << 20;
        config.tail_cache_bytes = 8 << 20;
        config.consume_queue_file_size = 20_000;
        config.max_hash_slot_num = 100;
        config.max_index_num = 200;
        config.spawns_background_threads = false;
        let store = MessageStore::open(config, Arc::new(SystemClock)).unwrap();

        let arrivals = Arc::new(Mutex::new(Vec::new()));
        let listener_arrivals = Arc::clone(&arrivals);
        store.on_arrival(Box::new(move |batch| {
            listener_arrivals.lock().extend_from_slice(batch);
        }));

        Self {
            polls: PullRequestHoldService::default(),
            queue: store.queue("T", 0).unwrap(),
            store,
            topic: Arc::new(Topic::new(TopicConfig::new("T", 1, 6), None)),
            connection: Connection::detached(address(), address()),
            arrivals,
            filters: FilterCache::default(),
            _directory: directory,
        }
    }

    /// Suspends a pull. Returns false if it may not wait.
    fn try_hold(&self, user: Option<&str>, filter: &SubscriptionFilter, limit: usize) -> bool {
        let request = ValidatedPullRequest {
            opaque: 0,
            serialize_type: SerializeType::Json,
            namespace: None,
            group: "G".into(),
            topic: Arc::clone(&self.topic),
            queue: Arc::clone(&self.queue),
            queue_offset: self.queue.max_offset(),
            has_committed_past_queue_end: false,
            fork: None,
            max_message_count: 32,
            max_bytes: usize::MAX,
            filter: filter.clone(),
            filter_memory: LongPollReservation::default(),
            user_memory: None,
            suspend_timeout: Some(TIMEOUT),
            suggested_broker_ids: (0, 0),
            user: user.map(Arc::from),
            user_quota: None,
            group_quota: None,
            quota_permits: None,
        };
        let deadline = Instant::now() + TIMEOUT;
        let refused = self
            .polls
            .hold(&self.connection, request, deadline, limit, usize::MAX);
        refused.is_none()
    }

    fn hold(&self, count: usize, user: Option<&str>, filter: &SubscriptionFilter) {
        for _ in 0..count {
            assert!(self.try_hold(user, filter, usize::MAX));
        }
    }

    fn register_pop(
        &self,
        group: usize,
        user: Option<&str>,
        filter: &SubscriptionFilter,
    ) -> Option<SuspendedPopGuard<'_>> {
        let criteria = SuspendedPopCriteria {
            group: group.to_string().into(),
            topic: "T".into(),
            queue_id: None,
            filter: filter.clone(),
            connection_id: self.connection.id(),
            user: user.map(Arc::from),
        };
        self.polls.register_pop(criteria, usize::MAX)
    }

    fn register_groups(
        &self,
        count: usize,
        filter: &SubscriptionFilter,
    ) -> Vec<SuspendedPopGuard<'_>> {
        (0..count)
            .map(|group| self.register_pop(group, None, filter).unwrap())
            .collect()
    }

    /// Stores messages without a tag, and announces them as one batch.
    fn send(&self, count: usize, properties: &str, body: &[u8]) -> WokenPulls {
        for _ in 0..count {
            let message = PutMessage {
                queue: &self.queue,
                flag: 0,
                sys_flag: 0,
                born_timestamp: 1,
                born_host: address(),
                store_host: address(),
                reconsume_times: 0,
                body,
                properties: properties.as_bytes(),
                tags_code: TagsCode::Hash(0),
                unique_key: "",
                keys: "",
            };
            self.store.append(&[message]).unwrap();
            self.store.drive_blocking();
        }

        let arrivals = std::mem::take(&mut *self.arrivals.lock());
        self.polls.take_matching(&self.store, &arrivals).unwrap()
    }

    /// Runs the maintenance task for as long as it is requested. Calls `after_slice` each time.
    fn maintain_on_request(&self, mut after_slice: impl FnMut()) {
        while is_ready(self.polls.maintenance_requested.notified()) {
            assert!(self.polls.maintain(Instant::now()).is_empty());
            after_slice();
        }
    }

    /// Checks that all `pops` get woken, but only one slice at a time.
    fn assert_woken_in_slices(&self, pops: &[SuspendedPopGuard<'_>]) {
        let mut counts = vec![take_wakeups(pops)];
        self.maintain_on_request(|| counts.push(take_wakeups(pops)));
        assert_eq!(counts.iter().sum::<usize>(), pops.len());
        assert_eq!(counts.iter().max(), Some(&SLICE_POLLS));
    }
}

/// The number of messages that the pulls have skipped. Each skipped message stands for one
/// evaluation of a filter.
fn skipped_messages(woken: WokenPulls) -> usize {
    let offsets = woken.into_pulls().map(|pull| pull.request.queue_offset);
    offsets.sum::<i64>().try_into().unwrap()
}

#[test]
fn a_batch_is_compared_with_a_bounded_number_of_tag_filters() {
    let fixture = Fixture::new();
    fixture.hold(MANY, None, &fixture.filters.tags("paid").unwrap());

    let woken = fixture.send(500, "", b"x");
    assert_eq!((woken.count(), fixture.polls.len()), (MANY, 0));
    assert!(!woken.is_cheap());
    assert!(skipped_messages(woken) <= ARRIVAL_STEPS / VISIT_STEPS);
}

#[test]
fn a_batch_is_compared_with_a_bounded_number_of_sql_filters() {
    let fixture = Fixture::new();
    let filter = fixture.filters.sql("note LIKE '%customer%'").unwrap();
    let properties = format!("note\u{1}{}\u{2}", "text ".repeat(1_000));
    fixture.hold(10, None, &filter);

    let woken = fixture.send(10, &properties, b"x");
    assert_eq!((woken.count(), fixture.polls.len()), (10, 0));
    let steps_per_evaluation = "customer".len() * properties.len();
    assert!(skipped_messages(woken) <= ARRIVAL_STEPS / steps_per_evaluation);
}

#[test]
fn an_ordinary_batch_wakes_only_the_polls_that_match() {
    let fixture = Fixture::new();
    let other_region = fixture.filters.sql("region = 'us'").unwrap();
    fixture.hold(100, None, &fixture.filters.tags("paid").unwrap());
    fixture.hold(20, None, &other_region);
    fixture.hold(3, None, &SubscriptionFilter::All);
    let pops = fixture.register_groups(20, &other_region);

    let woken = fixture.send(32, "region\u{1}eu\u{2}", b"x");
    assert_eq!((woken.count(), fixture.polls.len()), (3, 120));
    assert!(woken.is_cheap());
    fixture.maintain_on_request(|| {});
    assert_eq!(take_wakeups(&pops), 0);
}

#[test]
fn many_or_large_responses_are_left_to_another_thread() {
    let fixture = Fixture::new();
    for (pulls, body_bytes) in [(SLICE_POLLS + 1, 1), (SLICE_POLLS, 1 << 20)] {
        fixture.hold(pulls, None, &SubscriptionFilter::All);
        assert!(!fixture.send(1, "", &vec![0; body_bytes]).is_cheap());
    }
}

#[test]
fn one_drain_answers_the_woken_pulls_and_users_take_turns() {
    let fixture = Fixture::new();
    let wake = |count, user| {
        fixture.hold(count, Some(user), &SubscriptionFilter::All);
        fixture.polls.woken_pulls.push(fixture.polls.take_all())
    };

    let mut drain = wake(5, "a").unwrap();
    assert!(drain.next().is_some());
    assert!(wake(2, "b").is_none());
    let users: Vec<_> = drain.by_ref().flat_map(|pull| pull.request.user).collect();
    assert_eq!(users.concat(), "babaaa");

    // Dropping the drain that has ended must not affect its successor.
    let successor = wake(1, "a").unwrap();
    drop(drain);
    assert!(wake(1, "b").is_none());
    drop(successor);
    assert_eq!(wake(1, "a").unwrap().count(), 3);
}

#[test]
fn pulls_expire_in_slices() {
    let fixture = Fixture::new();
    fixture.hold(MANY, None, &SubscriptionFilter::All);

    let later = Instant::now() + TIMEOUT;
    for _ in 0..MANY / SLICE_POLLS {
        assert_eq!(fixture.polls.maintain(later).len(), SLICE_POLLS);
    }
    assert!(fixture.polls.is_empty());
}

#[test]
fn the_pulls_of_a_closed_connection_are_removed_in_slices() {
    let fixture = Fixture::new();
    fixture.hold(MANY, None, &SubscriptionFilter::All);
    fixture.maintain_on_request(|| {});

    fixture.polls.remove_connection(fixture.connection.id());
    let mut remaining = vec![fixture.polls.len()];
    fixture.maintain_on_request(|| remaining.push(fixture.polls.len()));
    assert_eq!(
        remaining,
        Vec::from_iter((0..MANY).step_by(SLICE_POLLS).rev())
    );
}

#[test]
fn pops_that_take_too_long_to_compare_are_all_woken_in_slices() {
    let fixture = Fixture::new();
    let pops = fixture.register_groups(MANY, &fixture.filters.tags("paid").unwrap());
    assert_eq!(fixture.send(500, "", b"x").count(), 0);
    fixture.assert_woken_in_slices(&pops);
}

#[test]
fn a_message_for_very_many_groups_wakes_their_pops_in_slices() {
    let fixture = Fixture::new();
    let pops = fixture.register_groups(ARRIVAL_STEPS / WAKE_STEPS + 1, &SubscriptionFilter::All);
    assert_eq!(fixture.send(1, "", b"x").count(), 0);
    fixture.assert_woken_in_slices(&pops);
}

#[test]
fn a_closed_connection_and_a_role_change_wake_pops_in_slices() {
    let fixture = Fixture::new();
    let pops = fixture.register_groups(MANY, &SubscriptionFilter::All);
    fixture
        .polls
        .wake_pops_of_connection(fixture.connection.id());
    fixture.assert_woken_in_slices(&pops);
    drop(pops);

    let pops = fixture.register_groups(MANY, &SubscriptionFilter::All);
    fixture.polls.wake_all_pops();
    fixture.assert_woken_in_slices(&pops);
}

#[test]
fn an_unused_wakeup_reaches_each_waiting_pop_only_once() {
    let fixture = Fixture::new();
    let register = || {
        fixture
            .register_pop(0, None, &SubscriptionFilter::All)
            .unwrap()
    };
    let first = register();
    let second = register();

    fixture.polls.wake_pop("T", "0");
    assert!(is_ready(first.woken()));
    drop(first);
    let first_again = register();
    assert!(is_ready(second.woken()));
    drop(second);
    assert!(!is_ready(first_again.woken()));
}

#[test]
fn a_user_gets_a_share_of_the_waiting_pulls_until_they_are_answered() {
    let fixture = Fixture::new();
    let fill = |user| {
        let attempts = (0..20).filter(|_| fixture.try_hold(user, &SubscriptionFilter::All, 16));
        attempts.count()
    };
    assert_eq!([Some("a"), Some("b"), None].map(fill), [12, 3, 1]);

    let woken = fixture.polls.take_all();
    assert_eq!(fill(Some("c")), 0);
    drop(woken);
    assert_eq!(fill(Some("b")), 12);
}

#[test]
fn a_user_gets_a_share_of_the_waiting_pops() {
    let fixture = Fixture::new();
    let register = |group, user| fixture.register_pop(group, Some(user), &SubscriptionFilter::All);
    let pops: Vec<_> = (0..)
        .map_while(|index| register(index / 1_000, "a"))
        .collect();
    assert_eq!(pops.len(), MAX_POPS_TOTAL / 4 * 3);
    assert!(register(1_000, "b").is_some());
}
