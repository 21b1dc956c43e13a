//! Runs the tasks of connections on as few threads as their load needs.
//!
//! tokio wakes another worker as soon as two tasks are ready. At moderate request rates, that
//! wakeup costs more than running the tasks. An [`EventLoop`] therefore has its own run queue,
//! which is drained by a single tokio task, called a *driver*. More drivers are woken only when
//! there is a backlog (`docs/adr/0023-event-loop.md`).
//!
//! Tasks use tokio's sockets and timers as usual. They are polled in the order in which they were
//! woken, unless their [`TimeShare`] has used up its time. Such tasks let all other tasks go first.
//! Before a task with a limited share does expensive work, it waits for a *long turn*
//! ([`TimeShareCell::try_long_turn`]).

mod long_turn;
mod time_share;

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};

use async_task::Task;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::task::coop;
use tokio::time::Instant;

use self::long_turn::LongTurns;
pub use self::long_turn::{is_long_turn, pause_long_turn_until};
use self::time_share::{ReadyTask, ReadyTasks};
pub use self::time_share::{TimeShare, TimeShareCell};
use crate::context::{IS_DRIVING, IS_LONG_TURN};

/// The number of ready tasks per awake driver above which another driver is woken. One send request
/// and the pull requests that it triggers stay below this limit, so their tasks run on one thread.
const MAX_BACKLOG_PER_DRIVER: usize = 4;
/// The minimum number of drivers, even if tokio has only one worker thread. The simulation runs on
/// one thread, and needs two drivers to test the case in which one driver overtakes another.
const MIN_DRIVERS: usize = 2;

/// An executor that runs inside a tokio runtime. It uses the runtime in which its first task is
/// spawned. Clones share the same executor. The executor stops when all its clones and tasks are
/// gone, or when the runtime shuts down.
#[derive(Clone, Default)]
pub struct EventLoop(Arc<Scheduler>);

#[derive(Default)]
struct Scheduler {
    run_queue: Mutex<RunQueue>,
    drivers_spawned: OnceLock<()>,
}

#[derive(Default)]
struct RunQueue {
    tasks: ReadyTasks,
    long_turns: LongTurns,
    /// The wakeup signals of the idle drivers. The driver that became idle most recently is woken
    /// first, because its CPU cache is the warmest.
    idle_drivers: Vec<Arc<Notify>>,
    /// The number of drivers that were woken but have not started running yet.
    notified_driver_count: usize,
    /// The number of running drivers, apart from those that are busy with a long turn.
    running_driver_count: usize,
    /// Counts the calls of [`EventLoop::relieve`], and is reset whenever a driver asks for its next
    /// task. A growing count means that all drivers are stuck.
    unanswered_relief_count: u32,
    is_closed: bool,
}

impl fmt::Debug for EventLoop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EventLoop").finish_non_exhaustive()
    }
}

impl EventLoop {
    /// Whether the caller is a task of an event loop.
    pub fn is_current() -> bool {
        IS_DRIVING.get()
    }

    /// Spawns a task, which is queued after all tasks that are ready now.
    ///
    /// # Panics
    ///
    /// Panics if the first call of this method is made outside of a tokio runtime.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.start(None, task).detach();
    }

    /// Spawns a task whose time is charged to `share`. If the share is unlimited, the task needs no
    /// accounting, so it runs directly on tokio.
    ///
    /// A task that is spawned during a long turn may continue the expensive work, so its first poll
    /// is a long turn too.
    pub fn spawn_in_share(
        &self,
        share: TimeShare,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        if share == TimeShare::UNLIMITED {
            crate::task::spawn(task);
        } else {
            let cell = TimeShareCell::new(share);
            if is_long_turn() {
                cell.request_long_turn();
            }
            self.start(Some(cell), task).detach();
        }
    }

    /// Returns a future that runs `task` on this loop, and charges the task's time to `share`.
    /// Dropping the future cancels the task, and a panic of the task propagates to the future.
    pub fn run<F>(&self, share: TimeShareCell, task: F) -> impl Future<Output = ()> + Send + use<F>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let event_loop = self.clone();
        let task = Box::pin(task);
        async move {
            event_loop.start(Some(share), task).fallible().await;
        }
    }

    /// Wakes another driver, and with it another tokio worker.
    ///
    /// Call this regularly from a thread outside the runtime. The only awake worker may be stuck in
    /// a system call. In that case, tokio polls neither sockets nor timers until another worker is
    /// woken.
    pub fn relieve(&self) {
        let mut queue = self.0.run_queue.lock();
        if self.0.drivers_spawned.get().is_some() {
            queue.unanswered_relief_count = queue.unanswered_relief_count.saturating_add(1);
        }
        wake_driver(queue);
    }

    /// Returns how often [`Self::relieve`] has been called since a driver last asked for its next
    /// task. The number keeps rising while all drivers or all workers are stuck.
    pub fn unanswered_reliefs(&self) -> u32 {
        self.0.run_queue.lock().unanswered_relief_count
    }

    fn start(
        &self,
        share: Option<TimeShareCell>,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> Task<(), Option<TimeShareCell>> {
        let scheduler = Arc::clone(&self.0);
        scheduler
            .drivers_spawned
            .get_or_init(|| scheduler.spawn_drivers());

        let (runnable, task) = async_task::Builder::new()
            .metadata(share)
            .propagate_panic(true)
            .spawn(|_| task, move |runnable| scheduler.schedule(runnable));
        self.0.schedule(runnable);
        task
    }
}

impl Scheduler {
    fn spawn_drivers(self: &Arc<Self>) {
        let workers = tokio::runtime::Handle::current().metrics().num_workers();
        let driver_count = workers.max(MIN_DRIVERS);
        self.run_queue.lock().long_turns = LongTurns::new(driver_count);

        for _ in 0..driver_count {
            let driver = Driver {
                scheduler: Arc::downgrade(self),
                wakeup: Arc::default(),
            };
            let wakeup = Arc::clone(&driver.wakeup);
            self.run_queue.lock().idle_drivers.push(wakeup);
            crate::task::spawn(driver.run());
        }
    }

    fn schedule(&self, task: ReadyTask) {
        let mut queue = self.run_queue.lock();
        if queue.is_closed {
            drop(queue);
            return drop(task);
        }

        queue.tasks.push(task);
        if queue.needs_driver(IS_DRIVING.get()) {
            wake_driver(queue);
        }
    }

    /// Polls a task once, and charges the time to `share`.
    #[inline]
    fn run_task(&self, task: ReadyTask, share: TimeShare) {
        let started_at = (share != TimeShare::UNLIMITED).then(Instant::now);
        IS_DRIVING.set(true);
        task.run();
        IS_DRIVING.set(false);

        if let Some(started_at) = started_at {
            let duration = started_at.elapsed();
            self.run_queue.lock().tasks.charge(share, duration);
        }
    }

    /// Like [`Self::run_task`], but leaves the other tasks to another driver and another thread.
    #[cold]
    fn run_long_turn(&self, task: ReadyTask, share: TimeShare) {
        crate::task::hand_over_worker(|| {
            let mut queue = self.run_queue.lock();
            queue.running_driver_count -= 1;
            if queue.tasks.queued_count() > 0 || queue.tasks.has_postponed() {
                wake_driver(queue);
            } else {
                drop(queue);
            }

            IS_LONG_TURN.set(true);
            self.run_task(task, share);
            IS_LONG_TURN.set(false);
        });

        let mut queue = self.run_queue.lock();
        queue.running_driver_count += 1;
        queue.long_turns.end(share);
    }
}

fn wake_driver(mut queue: MutexGuard<'_, RunQueue>) {
    if let Some(driver) = queue.idle_drivers.pop() {
        queue.notified_driver_count += 1;
        drop(queue);
        driver.notify_one();
    }
}

impl Drop for Scheduler {
    fn drop(&mut self) {
        for driver in &self.run_queue.get_mut().idle_drivers {
            driver.notify_one();
        }
    }
}

impl RunQueue {
    /// Whether another driver should be woken for the task that was just queued.
    fn needs_driver(&self, is_woken_by_driver: bool) -> bool {
        let awake = self.notified_driver_count + self.running_driver_count;
        if is_woken_by_driver {
            // A driver woke the task, and will run the task itself once its current poll ends.
            // Waking a second driver would not help: tokio would queue that driver in the LIFO slot
            // of this thread, where it would have to wait for the first driver.
            return awake == 0;
        }

        // Do not rely on a running driver, because it may be stuck, for example in a write to a
        // slow disk. Wake a driver if none is waking up already, or if there is a backlog.
        self.notified_driver_count == 0
            || self.tasks.queued_count() > MAX_BACKLOG_PER_DRIVER * awake
    }
}

struct Driver {
    scheduler: Weak<Scheduler>,
    wakeup: Arc<Notify>,
}

/// What a driver does next.
enum DriverStep {
    Run(ReadyTask, TimeShare),
    RunLongTurn(ReadyTask, TimeShare),
    /// Only postponed tasks are ready. Yield, so that tokio polls the sockets before the next
    /// round.
    EndRound,
    Sleep,
}

impl Driver {
    /// Sleeps until this driver is woken, and then runs tasks until none is ready. Repeats that
    /// until the event loop is dropped.
    async fn run(self) {
        loop {
            self.wakeup.notified().await;
            let Some(scheduler) = self.scheduler.upgrade() else {
                return;
            };

            // From now on, this driver counts as running. `next_step` makes it idle again.
            {
                let mut queue = scheduler.run_queue.lock();
                queue.notified_driver_count -= 1;
                queue.running_driver_count += 1;
            }

            // A new round may begin only after the driver has yielded to tokio, which then polls
            // the sockets. Waiting for the wakeup counts as yielding.
            let mut has_yielded = true;
            loop {
                match self.next_step(&scheduler, has_yielded) {
                    DriverStep::Run(task, share) => scheduler.run_task(task, share),
                    DriverStep::RunLongTurn(task, share) => {
                        scheduler.run_long_turn(task, share);

                        // This thread may no longer be a worker. Yielding moves the driver to one.
                        tokio::task::yield_now().await;
                        has_yielded = true;
                        continue;
                    }
                    DriverStep::EndRound => {
                        tokio::task::yield_now().await;
                        has_yielded = true;
                        continue;
                    }
                    DriverStep::Sleep => break,
                }

                // All tasks share the driver's cooperative budget. Once the budget is used up,
                // tokio's sockets and timers report that they are not ready. Yielding to tokio
                // renews the budget. `consume_budget` itself yields if no budget is left.
                has_yielded = !coop::has_budget_remaining();
                coop::consume_budget().await;
                if !coop::has_budget_remaining() {
                    tokio::task::yield_now().await;
                    has_yielded = true;
                }
            }
        }
    }

    /// Takes the next task that may run. If no task is ready, registers this driver as idle.
    /// `has_yielded` says whether the driver has returned to tokio since its previous step.
    fn next_step(&self, scheduler: &Scheduler, has_yielded: bool) -> DriverStep {
        let mut queue = scheduler.run_queue.lock();
        queue.unanswered_relief_count = 0;
        if has_yielded {
            queue.tasks.try_begin_round();
        }

        loop {
            if queue.long_turns.has_waiting()
                && let Some((task, share)) = queue.long_turns.try_begin()
            {
                return DriverStep::RunLongTurn(task, share);
            }

            let Some((task, share)) = queue.tasks.pop() else {
                break;
            };
            let cell = task.metadata().as_ref();
            let needs_long_turn = share != TimeShare::UNLIMITED
                && cell.is_some_and(TimeShareCell::take_long_turn_request);
            if !needs_long_turn {
                return DriverStep::Run(task, share);
            }
            queue.long_turns.push(share, task);
        }

        // Tasks that still wait for a long turn need no driver now. The driver that ends a long
        // turn begins the next one.
        if queue.tasks.has_postponed() {
            return DriverStep::EndRound;
        }

        queue.running_driver_count -= 1;
        queue.idle_drivers.push(Arc::clone(&self.wakeup));
        DriverStep::Sleep
    }
}

impl Drop for Driver {
    /// Drops the queued tasks when the runtime shuts down. Otherwise the tasks and the scheduler
    /// would keep each other alive.
    fn drop(&mut self) {
        if let Some(scheduler) = self.scheduler.upgrade() {
            let mut queue = scheduler.run_queue.lock();
            queue.is_closed = true;
            let tasks = std::mem::take(&mut queue.tasks);
            let long_turns = std::mem::take(&mut queue.long_turns);
            drop(queue);
            drop(tasks);
            drop(long_turns);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::task::{Context, Poll, Waker};
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::time_share::TIME_PER_ROUND;
    use super::*;

    fn unlimited() -> TimeShareCell {
        TimeShareCell::new(TimeShare::UNLIMITED)
    }

    /// Advances the paused clock without yielding, as if the caller were computing.
    fn compute_for(duration: Duration) {
        let advance = std::pin::pin!(tokio::time::advance(duration));
        let _ = advance.poll(&mut Context::from_waker(Waker::noop()));
    }

    #[tokio::test]
    async fn only_the_tasks_of_a_limited_share_run_on_the_event_loop() {
        let event_loop = EventLoop::default();
        for (share, is_limited) in [(TimeShare::unique(), true), (TimeShare::UNLIMITED, false)] {
            let (sender, is_on_event_loop) = oneshot::channel();
            let task = async move { sender.send(EventLoop::is_current()).unwrap() };
            event_loop.spawn_in_share(share, task);
            assert_eq!(is_on_event_loop.await, Ok(is_limited));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_busy_tasks_of_one_share_run_in_order_and_delay_another_share_only_briefly() {
        const TASKS: u32 = 100;
        for poll_time in [TIME_PER_ROUND / 5, 8 * TIME_PER_ROUND] {
            let event_loop = EventLoop::default();
            let started_at = Instant::now();
            let busy_share = TimeShare::unique();
            let (finished, mut order) = tokio::sync::mpsc::unbounded_channel();
            for index in 0..TASKS {
                let finished = finished.clone();
                event_loop.spawn_in_share(busy_share, async move {
                    compute_for(poll_time);
                    finished.send(index).unwrap();
                });
            }

            let (done, ended) = oneshot::channel();
            event_loop.spawn_in_share(TimeShare::unique(), async move {
                done.send(started_at.elapsed()).unwrap();
            });
            assert_eq!(ended.await, Ok(poll_time.max(TIME_PER_ROUND)));

            // The loop is never idle while tasks are postponed.
            for index in 0..TASKS {
                assert_eq!(order.recv().await, Some(index));
            }
            assert_eq!(started_at.elapsed(), TASKS * poll_time);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn postponed_tasks_run_although_another_task_is_always_ready() {
        let event_loop = EventLoop::default();
        event_loop.spawn(std::future::poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::Pending
        }));

        let share = TimeShareCell::new(TimeShare::unique());
        for _ in 0..3 {
            let slow_task = async { compute_for(8 * TIME_PER_ROUND) };
            event_loop.run(share.clone(), slow_task).await;
        }
    }

    fn awake_drivers(event_loop: &EventLoop) -> usize {
        let queue = event_loop.0.run_queue.lock();
        queue.notified_driver_count + queue.running_driver_count
    }

    #[tokio::test]
    async fn a_second_driver_is_woken_only_for_a_backlog() {
        let event_loop = EventLoop::default();
        for _ in 0..MAX_BACKLOG_PER_DRIVER {
            event_loop.spawn(async {});
            assert_eq!(awake_drivers(&event_loop), 1);
        }
        event_loop.spawn(async {});
        assert_eq!(awake_drivers(&event_loop), 2);
    }

    #[tokio::test]
    async fn a_nested_spawn_runs_after_the_ready_tasks_on_the_same_driver() {
        let event_loop = EventLoop::default();
        let (polled, order) = mpsc::channel();
        let inner = event_loop.clone();
        let last = polled.clone();
        let (done, ended) = oneshot::channel();
        let (count, counted) = oneshot::channel();
        event_loop.spawn(async move {
            inner.spawn(async move {
                last.send("spawned").unwrap();
                done.send(()).unwrap();
            });
            count.send(awake_drivers(&inner)).unwrap();
        });
        event_loop.spawn(async move { polled.send("ready").unwrap() });
        ended.await.unwrap();
        assert_eq!(counted.await, Ok(1));
        assert_eq!(Vec::from_iter(order), ["ready", "spawned"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_task_that_blocks_its_driver_does_not_hold_up_later_ones() {
        let event_loop = EventLoop::default();
        let (unblock, blocked) = mpsc::channel();
        let (begin, begun) = oneshot::channel();
        event_loop.spawn(async move {
            begin.send(()).unwrap();
            blocked.recv().unwrap()
        });
        begun.await.unwrap();
        event_loop
            .run(unlimited(), async move { unblock.send(()).unwrap() })
            .await;
    }

    /// Spawns a task of `share` that does `work` in a long turn.
    fn spawn_long_turn(
        event_loop: &EventLoop,
        share: TimeShare,
        work: impl FnOnce() + Send + 'static,
    ) {
        let cell = TimeShareCell::new(share);
        let task = {
            let cell = cell.clone();
            async move {
                cell.long_turn().await;
                work();
            }
        };
        event_loop.start(Some(cell), task).detach();
    }

    #[test]
    fn long_turns_leave_a_driver_and_a_worker_to_other_tasks() {
        const TASKS_PER_SHARE: usize = 4;
        const TIMEOUT: Duration = Duration::from_secs(30);

        // A share has one long turn at a time, and one driver is left. There are at least two.
        for (workers, share_count, expected_count) in [(1, 2, 1), (2, 2, 1), (4, 1, 1), (4, 5, 3)] {
            let mut builder = tokio::runtime::Builder::new_multi_thread();
            let runtime = builder.worker_threads(workers).enable_time().build();
            let runtime = runtime.unwrap();
            let _context = runtime.enter();
            let event_loop = EventLoop::default();

            // Each long turn blocks until its sender in `releases` is dropped.
            let (begin, begun) = mpsc::channel();
            let mut releases = Vec::new();
            for share in (0..share_count).map(|_| TimeShare::unique()) {
                for _ in 0..TASKS_PER_SHARE {
                    let (release, released) = mpsc::channel::<()>();
                    releases.push(release);
                    let begin = begin.clone();
                    spawn_long_turn(&event_loop, share, move || {
                        begin.send(()).unwrap();
                        released.recv().unwrap_err();
                    });
                }
            }
            for _ in 0..expected_count {
                begun.recv_timeout(TIMEOUT).unwrap();
            }

            // A timer fires only if a worker is free.
            let (done, ended) = mpsc::channel();
            event_loop.spawn_in_share(TimeShare::unique(), async move {
                tokio::time::sleep(Duration::from_millis(20)).await;
                done.send(()).unwrap();
            });
            ended.recv_timeout(TIMEOUT).unwrap();
            assert_eq!(begun.try_iter().count(), 0);

            drop(releases);
            for _ in expected_count..share_count * TASKS_PER_SHARE {
                begun.recv_timeout(TIMEOUT).unwrap();
            }
        }
    }

    #[tokio::test]
    async fn shares_get_their_long_turns_in_rotation() {
        let busy_share = TimeShare::unique();
        let quiet_share = TimeShare::unique();
        let mut turns = LongTurns::new(MIN_DRIVERS);
        for share in [busy_share, busy_share, busy_share, quiet_share] {
            let builder = async_task::Builder::new().metadata(None);
            turns.push(share, builder.spawn(|_| async {}, drop).0);
        }

        for expected_share in [busy_share, quiet_share, busy_share, busy_share] {
            let (_, share) = turns.try_begin().unwrap();
            assert_eq!(share, expected_share);
            assert!(turns.try_begin().is_none());
            turns.end(share);
        }
        assert!(!turns.has_waiting());
    }

    #[tokio::test]
    async fn a_task_that_is_spawned_in_a_long_turn_begins_with_one() {
        let event_loop = EventLoop::default();
        let inner = event_loop.clone();
        let share = TimeShare::unique();
        let (sender, has_long_turn) = oneshot::channel();
        spawn_long_turn(&event_loop, share, move || {
            inner.spawn_in_share(share, async move { sender.send(is_long_turn()).unwrap() });
        });
        assert_eq!(has_long_turn.await, Ok(true));
    }

    #[tokio::test]
    async fn a_task_with_an_unlimited_share_needs_no_long_turn() {
        let cell = unlimited();
        let task_cell = cell.clone();
        let task = async move { assert!(task_cell.try_long_turn() && !is_long_turn()) };
        EventLoop::default().run(cell, task).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn relieve_keeps_timers_firing_while_a_worker_is_stuck() {
        for is_stuck_in_loop in [true, false] {
            let event_loop = EventLoop::default();
            let (unblock, blocked) = mpsc::channel();
            let (done, ended) = mpsc::channel();
            let stuck = async move {
                tokio::time::sleep(Duration::from_millis(50)).await;
                blocked.recv().unwrap();
                done.send(()).unwrap();
            };

            if is_stuck_in_loop {
                event_loop.spawn(stuck);
            } else {
                tokio::spawn(stuck);
            }

            event_loop.spawn(async move {
                tokio::time::sleep(Duration::from_millis(100)).await;
                unblock.send(()).unwrap();
            });
            while ended.recv_timeout(Duration::from_millis(20)).is_err() {
                event_loop.relieve();
            }
        }
    }

    #[tokio::test]
    async fn a_task_that_is_always_ready_starves_neither_the_runtime_nor_other_tasks() {
        let event_loop = EventLoop::default();
        event_loop.spawn(std::future::poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::Pending
        }));
        event_loop.run(unlimited(), tokio::task::yield_now()).await;
        // Poll more than 128 times, which is the cooperative budget of a tokio task.
        let mut polls = 0..1000;
        let has_budget = std::future::poll_fn(move |cx| {
            assert!(coop::has_budget_remaining());
            cx.waker().wake_by_ref();
            polls.next().map_or(Poll::Ready(()), |_| Poll::Pending)
        });
        event_loop.run(unlimited(), has_budget).await;
    }

    #[tokio::test]
    async fn a_panic_reaches_the_owner_of_its_task_and_no_other() {
        let event_loop = EventLoop::default();
        event_loop.spawn(async { panic!("detached") });
        let owned = tokio::spawn(event_loop.run(unlimited(), async { panic!("owned") }));
        assert!(owned.await.unwrap_err().is_panic());
        event_loop.run(unlimited(), async {}).await;
    }

    /// A task that never ends, and a receiver that fails when the task is dropped.
    fn endless() -> (impl Future<Output = ()>, oneshot::Receiver<()>) {
        let (alive, dropped) = oneshot::channel();
        let task = async move {
            let _alive = alive;
            std::future::pending().await
        };
        (task, dropped)
    }

    #[tokio::test]
    async fn a_task_is_cancelled_with_its_owner_and_the_drivers_end_with_the_last_task() {
        let (task, dropped) = endless();
        let owner = tokio::spawn(EventLoop::default().run(unlimited(), task));
        tokio::task::yield_now().await;
        owner.abort();
        dropped.await.unwrap_err();
        let metrics = tokio::runtime::Handle::current().metrics();
        while metrics.num_alive_tasks() > 0 {
            tokio::task::yield_now().await;
        }
    }

    #[test]
    fn queued_tasks_are_dropped_with_the_runtime() {
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        let runtime = runtime.unwrap();
        let (task, mut dropped) = endless();
        runtime.block_on(async { EventLoop::default().spawn(task) });
        drop(runtime);
        assert_eq!(
            dropped.try_recv(),
            Err(oneshot::error::TryRecvError::Closed)
        );
    }
}
