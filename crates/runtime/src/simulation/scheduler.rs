//! Runs simulated tasks and threads as coroutines. Each coroutine is a task on the runtime of its
//! simulated host.

use std::cell::{Cell, RefCell};
use std::mem::ManuallyDrop;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinHandle};

use super::process::ProcessState;

/// The stack size of a coroutine, the same as for threads of the standard library and of tokio.
const STACK_BYTES: usize = 2 << 20;
/// The minimum duration of a wait. Simulated time stands still while any task can run, so shorter
/// waits could keep it from advancing.
const MIN_WAIT: Duration = Duration::from_millis(1);
/// The simulation reorders tasks at random: on average once in this many wake-ups, a woken task
/// lets the other tasks run first.
const REORDER_ODDS: u8 = 8;

pub(crate) type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

thread_local! {
    static CURRENT: RefCell<Option<Rc<TaskContext>>> = const { RefCell::new(None) };
    static FREE_STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
}

/// Whether the caller runs in a simulated process.
pub(crate) fn is_simulated() -> bool {
    current().is_some()
}

pub(crate) fn now() -> Instant {
    if is_simulated() {
        tokio::time::Instant::now().into_std()
    } else {
        Instant::now()
    }
}

fn current() -> Option<Rc<TaskContext>> {
    CURRENT.try_with(|task| task.borrow().clone()).ok()?
}

#[expect(clippy::expect_used, reason = "a fault of the test")]
fn expect_current() -> Rc<TaskContext> {
    current().expect("only a simulated process may use its handles")
}

pub(crate) fn current_process() -> Arc<ProcessState> {
    Arc::clone(&expect_current().executor.borrow().process)
}

/// Returns the id of the current task or thread. It is unique among the live tasks and threads.
pub(crate) fn current_id() -> Option<usize> {
    current().map(|task| Rc::as_ptr(&task).addr())
}

/// The tasks of one tokio runtime of a process.
#[derive(Debug)]
pub(crate) struct Executor {
    pub(super) process: Arc<ProcessState>,
    /// The tasks to abort at shutdown. `None` after the shutdown.
    tasks: Mutex<Option<Vec<AbortHandle>>>,
}

impl Executor {
    pub(super) fn new(process: Arc<ProcessState>) -> Arc<Self> {
        let tasks = Mutex::new(Some(Vec::new()));
        Arc::new(Self { process, tasks })
    }

    pub(crate) fn current() -> Option<Arc<Self>> {
        current().map(|task| task.executor.borrow().clone())
    }

    /// Returns a future that runs `task` in this executor's process.
    pub(crate) fn adopt<T: Send + 'static>(self: &Arc<Self>, task: BoxFuture<T>) -> BoxFuture<T> {
        let (sender, output) = tokio::sync::oneshot::channel();
        let task = Box::pin(async move { drop(sender.send(task.await)) });
        let task = SimulatedTask::new(Arc::clone(self), task);
        Box::pin(async move {
            task.await;
            let output = output.await;
            output.unwrap_or_else(|_| unreachable!("a task that ends has sent its output"))
        })
    }

    /// Registers a task, so that it is aborted when this executor shuts down.
    pub(crate) fn track(&self, task: AbortHandle) {
        let mut tasks = self.tasks.lock();
        let Some(tasks) = &mut *tasks else {
            return task.abort();
        };
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
    }

    pub(crate) fn spawn<T: Send + 'static>(self: &Arc<Self>, task: BoxFuture<T>) -> JoinHandle<T> {
        let task = self.process.host.spawn(self.adopt(task));
        self.track(task.abort_handle());
        task
    }

    /// Starts a simulated thread, which keeps running after this executor has shut down.
    pub(crate) fn spawn_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let thread = self.adopt(Box::pin(async move { work() }));
        self.process.host.spawn(thread)
    }

    /// Blocks until `future` is ready. The tasks that it starts belong to this executor.
    pub(super) fn block_on<T>(self: &Arc<Self>, future: impl Future<Output = T>) -> T {
        let task = expect_current();
        let outer = task.executor.replace(Arc::clone(self));
        let output = block_on(future);
        task.executor.replace(outer);
        output
    }

    pub(super) fn shutdown(&self) {
        let tasks = self.tasks.lock().take();
        tasks.iter().flatten().for_each(AbortHandle::abort);
    }
}

/// Whether a task may have released a lock since it was resumed.
#[derive(PartialEq)]
enum TaskProgress {
    Made,
    None,
}

struct TaskContext {
    executor: RefCell<Arc<Executor>>,
    waker: RefCell<Waker>,
    yielder: Cell<*const Yielder<(), TaskProgress>>,
    suspensions: Cell<u64>,
    is_aborted: Cell<bool>,
}

impl TaskContext {
    /// Suspends the task's coroutine. Only the task itself may call this.
    fn suspend(&self, progress: TaskProgress) {
        self.suspensions.update(|count| count + 1);
        let may_block = crate::context::MAY_BLOCK.replace(true);
        let is_driving = crate::context::IS_DRIVING.replace(false);
        let is_long_turn = crate::context::IS_LONG_TURN.replace(false);
        // SAFETY: this task context is reachable only from the body of its own coroutine, either
        // directly or through `CURRENT` while that body runs. The body sets the `yielder` pointer
        // before doing anything else, and the yielder outlives the body.
        unsafe { &*self.yielder.get() }.suspend(progress);
        crate::context::MAY_BLOCK.set(may_block);
        crate::context::IS_DRIVING.set(is_driving);
        crate::context::IS_LONG_TURN.set(is_long_turn);
    }

    /// Polls `future`, and waits for a wake-up if it is pending.
    fn poll<T>(&self, future: Pin<&mut (impl Future<Output = T> + ?Sized)>) -> Option<T> {
        let waker = self.waker.borrow().clone();
        let suspensions = self.suspensions.get();
        if let Poll::Ready(output) = future.poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        // Suspend only if the poll did not block. A poll that blocked may have consumed a wake-up
        // that was meant for the future, so the future must be polled again at once.
        if self.suspensions.get() == suspensions {
            self.suspend(TaskProgress::Made);
        }
        None
    }
}

/// Blocks the current task until `future` is ready.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let task = expect_current();
    let mut future = pin!(future);
    loop {
        if let Some(output) = task.poll(future.as_mut()) {
            return output;
        }
    }
}

/// Blocks the current task until `event` is ready or the timeout expires. Returns whether `event`
/// became ready.
pub(super) fn wait(event: impl Future<Output = ()>, timeout: Duration) -> bool {
    block_on(tokio::time::timeout(timeout.max(MIN_WAIT), event)).is_ok()
}

pub(crate) fn sleep(time: Duration) {
    wait(std::future::pending(), time);
}

/// Blocks the current task until `try_lock` succeeds.
pub(super) fn acquire<G>(try_lock: impl Fn() -> Option<G>) -> G {
    let mut progress = TaskProgress::Made;
    loop {
        if let Some(guard) = try_lock() {
            return guard;
        }
        let task = expect_current();
        let waker = task.waker.borrow().clone();
        current_process().lock_waiters.lock().push(waker);
        task.suspend(std::mem::replace(&mut progress, TaskProgress::None));
    }
}

/// Polls a future on a stack of its own, so that a poll may block.
struct SimulatedTask {
    /// `None` once the task has ended. `ManuallyDrop` is used because dropping a suspended
    /// coroutine would run the destructors on its stack.
    running: Option<ManuallyDrop<RunningTask>>,
    thread: ThreadId,
    /// Whether this value exists only to finish a task that was aborted.
    is_orphan: bool,
}

struct RunningTask {
    coroutine: Coroutine<(), TaskProgress, ()>,
    context: Rc<TaskContext>,
}

// SAFETY: `running` is used and dropped only in `resume`, which panics on any other thread.
unsafe impl Send for SimulatedTask {}

impl SimulatedTask {
    fn new(executor: Arc<Executor>, mut future: BoxFuture<()>) -> Self {
        let context = Rc::new(TaskContext {
            executor: RefCell::new(executor),
            waker: RefCell::new(Waker::noop().clone()),
            yielder: Cell::default(),
            suspensions: Cell::new(0),
            is_aborted: Cell::new(false),
        });

        #[expect(clippy::expect_used, reason = "as for any other allocation")]
        let stack = FREE_STACKS
            .with_borrow_mut(Vec::pop)
            .unwrap_or_else(|| DefaultStack::new(STACK_BYTES).expect("no memory for a stack"));
        let task = Rc::clone(&context);
        let coroutine = Coroutine::with_stack(stack, move |yielder, ()| {
            task.yielder.set(yielder);
            while !task.is_aborted.get() && task.poll(future.as_mut()).is_none() {}
        });
        Self {
            running: Some(ManuallyDrop::new(RunningTask { coroutine, context })),
            thread: std::thread::current().id(),
            is_orphan: false,
        }
    }

    fn resume(&mut self, waker: &Waker) -> Poll<()> {
        struct CurrentTaskGuard(Option<Rc<TaskContext>>);
        impl Drop for CurrentTaskGuard {
            fn drop(&mut self) {
                CURRENT.set(self.0.take());
            }
        }
        assert_eq!(self.thread, std::thread::current().id());

        let Some(mut task) = self.running.take() else {
            return Poll::Ready(());
        };
        let process = Arc::clone(&task.context.executor.borrow().process);
        let result = if process.admit(waker) {
            task.context.is_aborted.set(self.is_orphan);
            task.context.waker.borrow_mut().clone_from(waker);
            let _outer = CurrentTaskGuard(CURRENT.replace(Some(Rc::clone(&task.context))));
            task.coroutine.resume(())
        } else {
            CoroutineResult::Yield(TaskProgress::None)
        };

        if result != CoroutineResult::Yield(TaskProgress::None) {
            process.lock_waiters.lock().drain(..).for_each(Waker::wake);
        }
        if result != CoroutineResult::Return(()) {
            self.running = Some(task);
            return Poll::Pending;
        }
        let stack = ManuallyDrop::into_inner(task).coroutine.into_stack();
        FREE_STACKS.with_borrow_mut(|stacks| stacks.push(stack));
        Poll::Ready(())
    }
}

impl Future for SimulatedTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if fastrand::u8(..REORDER_ODDS) == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.resume(cx.waker())
    }
}

impl Drop for SimulatedTask {
    /// Handles the abort of a task that is blocked inside a poll. The task first finishes that
    /// poll, and then drops its future. If the simulation has ended, the task is leaked instead.
    fn drop(&mut self) {
        if self.running.is_none() || self.is_orphan || !turmoil::in_simulation() {
            return;
        }
        let mut orphan = Self {
            running: self.running.take(),
            thread: self.thread,
            is_orphan: true,
        };
        if orphan.resume(Waker::noop()).is_pending() {
            tokio::spawn(orphan);
        }
    }
}
