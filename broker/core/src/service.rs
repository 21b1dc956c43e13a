//! Runs the background services of a broker (upstream `ServiceThread`).
//!
//! A [`Service`] is a step function. A [`ServiceRunner`] calls that function in a loop on a thread.
//! In a simulation, the simulation makes the calls instead. Other threads wake the service through
//! its [`ServiceWakeupSignal`].

use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use runtime::sync::{Condvar, Mutex};
use runtime::thread::JoinHandle;
use store::Clock;

/// How often a waiting service reads the wall clock again, in case the clock has been set.
pub const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Background work that is done in steps. An instance lives from one start until the next stop.
pub trait Service: Send {
    /// The signal that wakes and stops this service.
    fn signal(&self) -> &Arc<ServiceWakeupSignal>;

    /// Does a part of the work. A long step must end soon after [`ServiceWakeupSignal::is_stopped`]
    /// becomes true.
    fn step(&mut self) -> NextStep;

    /// Called once, after the last step.
    fn finish(&mut self) {}
}

/// The time at which the next step of a service should run. A wake-up makes the step run earlier,
/// unless the service has returned [`Self::Retry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Run the next step at once.
    Again,
    /// Run the next step at this wall-clock time, in milliseconds since 1970.
    At(i64),
    /// Run the next step after this delay.
    After(Duration),
    /// The step has failed, and is retried after this delay.
    Retry(Duration),
    /// Run the next step only when the service is woken.
    Idle,
}

/// A signal that wakes a service or tells it to stop. A wake-up during a step causes another step.
#[derive(Debug, Default)]
pub struct ServiceWakeupSignal {
    is_woken: Mutex<bool>,
    is_stopped: AtomicBool,
    changed: Condvar,
}

impl ServiceWakeupSignal {
    /// Asks for a step. Does not block.
    pub fn wake(&self) {
        *self.is_woken.lock() = true;
        self.changed.notify_all();
    }

    /// Whether the service must stop.
    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::SeqCst)
    }

    /// Returns the flag behind [`Self::is_stopped`]. Pass this flag to a long read of the store, so
    /// that stopping the service cancels the read.
    pub fn stop_flag(&self) -> &AtomicBool {
        &self.is_stopped
    }

    /// Blocks for this duration, or until the service is stopped.
    pub fn sleep(&self, time: Duration) {
        self.changed
            .wait_while_for(&mut self.is_woken.lock(), |_| !self.is_stopped(), time);
    }

    /// Blocks until the service is woken or stopped, and consumes the wake-up. Returns false on
    /// timeout.
    pub fn wait(&self, timeout: Option<Duration>) -> bool {
        let mut is_woken = self.is_woken.lock();
        let is_waiting = |is_woken: &mut bool| !*is_woken && !self.is_stopped();
        match timeout {
            Some(timeout) => drop(
                self.changed
                    .wait_while_for(&mut is_woken, is_waiting, timeout),
            ),
            None => self.changed.wait_while(&mut is_woken, is_waiting),
        }
        std::mem::take(&mut *is_woken) || self.is_stopped()
    }

    fn wait_for_step(&self, next: NextStep, clock: &dyn Clock) {
        match next {
            NextStep::Again => {}
            NextStep::At(at_ms) => self.wait_until(at_ms, clock),
            NextStep::After(time) => drop(self.wait(Some(time))),
            NextStep::Retry(time) => self.sleep(time),
            NextStep::Idle => drop(self.wait(None)),
        }
    }

    /// Blocks until the wall clock reaches `deadline_ms`, or the service is woken or stopped.
    fn wait_until(&self, deadline_ms: i64, clock: &dyn Clock) {
        while let Ok(remaining_ms @ 1..) = u64::try_from(deadline_ms.saturating_sub(clock.now_ms()))
        {
            let timeout = Duration::from_millis(remaining_ms).min(CLOCK_CHECK_INTERVAL);
            if self.wait(Some(timeout)) {
                return;
            }
        }
    }
}

/// How the steps of services are run.
#[derive(Clone)]
pub enum ServiceMode {
    /// Each service runs on a thread of its own. The threads use this clock to wait for
    /// [`NextStep::At`].
    Threads(Arc<dyn Clock>),
    /// No thread is started. A simulation or test calls [`ServiceRunner::step`].
    Manual,
}

/// Starts and stops one service. The service can be restarted any number of times.
pub struct ServiceRunner {
    name: &'static str,
    mode: ServiceMode,
    running: Mutex<Option<RunningService>>,
}

enum RunningService {
    Thread(Arc<ServiceWakeupSignal>, JoinHandle),
    Manual(Box<dyn Service>),
}

impl ServiceRunner {
    /// Creates a runner whose thread has this `name`.
    pub fn new(name: &'static str, mode: ServiceMode) -> Self {
        Self {
            name,
            mode,
            running: Mutex::new(None),
        }
    }

    /// Starts the service on a thread of its own. With [`ServiceMode::Manual`], no thread is
    /// started, and the caller drives the service with [`Self::step`]. Does nothing if this runner
    /// is already running a service.
    ///
    /// # Errors
    ///
    /// If the thread cannot be started.
    pub fn start(&self, mut service: impl Service + 'static) -> io::Result<()> {
        let mut running = self.running.lock();
        if running.is_some() {
            return Ok(());
        }

        let signal = Arc::clone(service.signal());
        signal.is_stopped.store(false, Ordering::SeqCst);
        let ServiceMode::Threads(clock) = self.mode.clone() else {
            *running = Some(RunningService::Manual(Box::new(service)));
            return Ok(());
        };

        let run = move || {
            let loop_result = panic::catch_unwind(AssertUnwindSafe(|| {
                while !service.signal().is_stopped() {
                    let next_step = service.step();
                    service.signal().wait_for_step(next_step, &*clock);
                }
            }));

            // If a step has panicked, the service is not stopped yet. Wait until it is, so that
            // `finish` runs at the same point as without a panic.
            while !service.signal().is_stopped() {
                service.signal().wait(None);
            }
            service.finish();

            // Resume the panic, if there was one, so that `stop` reports it.
            loop_result.unwrap_or_else(|payload| panic::resume_unwind(payload));
        };

        let thread = runtime::thread::spawn(self.name, run)?;
        *running = Some(RunningService::Thread(signal, thread));
        Ok(())
    }

    /// Stops the service, if one is running. Blocks until it has finished.
    pub fn stop(&self) {
        let mut running = self.running.lock();
        match running.take() {
            Some(RunningService::Thread(signal, thread)) => {
                signal.is_stopped.store(true, Ordering::SeqCst);
                signal.wake();
                if thread.join().is_err() {
                    tracing::error!(thread = self.name, "a thread of the broker panicked");
                }
            }
            Some(RunningService::Manual(mut service)) => service.finish(),
            None => {}
        }
    }

    /// Runs one step of a service that uses [`ServiceMode::Manual`]. Returns `None` if no service
    /// is running in that mode.
    pub fn step(&self) -> Option<NextStep> {
        match &mut *self.running.lock() {
            Some(RunningService::Manual(service)) => Some(service.step()),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use store::SystemClock;

    use super::*;

    const NEVER: Duration = Duration::from_hours(1);
    const PANIC: NextStep = NextStep::At(-1);
    const TIMEOUT: Duration = Duration::from_secs(120);

    struct RecordingService {
        signal: Arc<ServiceWakeupSignal>,
        next: NextStep,
        calls: mpsc::Sender<&'static str>,
    }

    impl Service for RecordingService {
        fn signal(&self) -> &Arc<ServiceWakeupSignal> {
            &self.signal
        }

        fn step(&mut self) -> NextStep {
            self.calls.send("step").unwrap();
            assert_ne!(self.next, PANIC);
            self.next
        }

        fn finish(&mut self) {
            self.calls.send("finish").unwrap();
        }
    }

    fn start(
        runner: &ServiceRunner,
        signal: &Arc<ServiceWakeupSignal>,
        next: NextStep,
    ) -> mpsc::Receiver<&'static str> {
        let signal = Arc::clone(signal);
        let (calls, received) = mpsc::channel();
        runner
            .start(RecordingService {
                signal,
                next,
                calls,
            })
            .unwrap();
        received
    }

    fn threaded() -> ServiceRunner {
        ServiceRunner::new("test", ServiceMode::Threads(Arc::new(SystemClock)))
    }

    #[test]
    fn a_wake_up_ends_a_wait_also_after_a_restart() {
        let runner = threaded();
        let signal = Arc::default();
        for next in [
            NextStep::Idle,
            NextStep::After(NEVER),
            NextStep::At(i64::MAX),
        ] {
            let calls = start(&runner, &signal, next);
            assert_eq!(calls.recv_timeout(TIMEOUT), Ok("step"));
            signal.wake();
            assert_eq!(calls.recv_timeout(TIMEOUT), Ok("step"));
            runner.stop();
            assert_eq!(calls.iter().last(), Some("finish"));
        }
    }

    #[test]
    fn only_the_stop_ends_the_pause_before_a_retry() {
        let runner = threaded();
        let signal = Arc::<ServiceWakeupSignal>::default();
        signal.wake();
        let calls = start(&runner, &signal, NextStep::Retry(NEVER));
        assert_eq!(calls.recv_timeout(TIMEOUT), Ok("step"));
        assert!(calls.recv_timeout(Duration::from_millis(50)).is_err());
        runner.stop();
        assert_eq!(Vec::from_iter(calls), ["finish"]);
    }

    #[test]
    fn a_service_finishes_after_a_panic() {
        let runner = threaded();
        let calls = start(&runner, &Arc::default(), PANIC);
        assert_eq!(calls.recv_timeout(TIMEOUT), Ok("step"));
        runner.stop();
        assert_eq!(Vec::from_iter(calls), ["finish"]);
    }

    #[test]
    fn a_second_start_keeps_the_running_service() {
        let runner = ServiceRunner::new("test", ServiceMode::Manual);
        let signal = Arc::default();
        let first = start(&runner, &signal, NextStep::Again);
        let second = start(&runner, &signal, NextStep::Idle);
        assert_eq!(runner.step(), Some(NextStep::Again));
        runner.stop();
        assert_eq!(runner.step(), None);
        assert_eq!(Vec::from_iter(first), ["step", "finish"]);
        assert_eq!(second.iter().count(), 0);
    }
}
