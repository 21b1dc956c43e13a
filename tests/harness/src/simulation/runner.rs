//! Runs each history (one simulation run) in a process of its own. A separate process has three
//! advantages:
//!
//! - Counters and hash keys always start with the same values.
//! - A panic in any task ends the history.
//! - Resources that killed servers have leaked are freed.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::process::{self, Command};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::{env, thread};

use rustix::process::{Resource, getrlimit, setrlimit};

use super::log::{self, STEP_MS};
use crate::environment::CHILD_SEED;

const PASSED: &str = "the history has passed";
/// The limit on open files. It is high, because killed servers keep their files open.
const MAX_OPEN_FILES: u64 = 10_240;

/// Whether this process runs a history.
static IS_SEEDED: AtomicBool = AtomicBool::new(false);
/// The arguments of [`tolerate_failures`].
static KNOWN_FAILURES: OnceLock<(String, Vec<&str>)> = OnceLock::new();

/// Replaces libc's `getrandom`, from which hash maps and tokio's `select!` get their seeds. In a
/// history, the bytes come from the seeded generator.
///
/// # Safety
///
/// `buffer` must be valid for writes of `length` bytes.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, flags: u32) -> isize {
    if !IS_SEEDED.load(Ordering::Relaxed) {
        // SAFETY: the caller guarantees that `buffer` is valid for writes of `length` bytes.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) } as isize;
    }
    for at in 0..length {
        // SAFETY: the caller guarantees that `buffer` is valid for writes of `length` bytes.
        unsafe { buffer.add(at).write(fastrand::u8(..)) };
    }
    length.cast_signed()
}

/// Runs one tick.
pub fn step(sim: &mut turmoil::Sim<'_>) {
    sim.step().unwrap();
    STEP_MS.store(sim.elapsed().as_millis() as u64, Ordering::Relaxed);
}

/// Runs `history` with each seed. If any seeds fail, panics with the log of the first failed seed
/// and with the reason for each failure.
pub fn run_seeds(seeds: Range<u64>, history: fn(u64)) {
    let test = enter(history);
    let seeds = Mutex::new(seeds);
    let failures = Mutex::new(BTreeMap::new());
    let next_seed = || seeds.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let log = run_child(&test, seed);
                    if log.lines().last() != Some(PASSED) {
                        failures.lock().unwrap().insert(seed, log);
                    }
                }
            });
        }
    });

    let failures = failures.into_inner().unwrap();
    if let Some((seed, log)) = failures.first_key_value() {
        println!("{log}");
        for (seed, log) in &failures {
            println!("seed {seed}: {}", log.lines().last().unwrap_or_default());
        }
        let assignment = seeds::replay_assignment(*seed);
        panic!("{assignment} cargo test --workspace {test}");
    }
}

/// From now on, a panic whose message contains one of `messages` ends this history as passed. Any
/// other panic is reported with the name of the `case`.
pub fn tolerate_failures(case: String, messages: Vec<&'static str>) {
    KNOWN_FAILURES.set((case, messages)).unwrap();
}

/// Runs each seed twice, and fails unless both runs produce the same log, including all times and
/// responses.
#[cfg(target_os = "linux")]
pub fn replay_seeds(seeds: Range<u64>, history: fn(u64)) {
    let test = enter(history);
    for seed in seeds {
        let first = run_child(&test, seed);
        let second = run_child(&test, seed);
        let difference = first.lines().zip(second.lines()).find(|(a, b)| a != b);
        assert_eq!(difference, None, "seed {seed}");
        assert_eq!(first.len(), second.len(), "seed {seed}");
        assert!(first.contains("acknowledged"), "{first}");
    }
}

fn run_child(test: &str, seed: u64) -> String {
    let in_memory = tempfile::tempdir_in(Path::new("/dev/shm"));
    let directory = in_memory.or_else(|_| tempfile::tempdir()).unwrap();
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", "--include-ignored", test, "--nocapture"]);
    command.env(CHILD_SEED, seed.to_string()).env("TZ", "UTC");
    command.env("TMPDIR", directory.path());
    let output = command.current_dir(&directory).output().unwrap();
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// In the parent process, returns the name of the calling test. In a child process, runs the
/// history and exits.
fn enter(history: fn(u64)) -> String {
    let Some(seed) = crate::env_number(CHILD_SEED) else {
        return thread::current().name().unwrap().to_owned();
    };
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{}", std::backtrace::Backtrace::capture());
        let reason = panic.to_string().replace('\n', " ");
        let Some((case, known_messages)) = KNOWN_FAILURES.get() else {
            eprintln!("{reason}");
            process::exit(1);
        };

        eprintln!("{case}: {reason}");
        if known_messages.iter().any(|text| reason.contains(text)) {
            eprintln!("{PASSED}");
            process::exit(0);
        }
        process::exit(1);
    }));
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = Some(MAX_OPEN_FILES.min(limit.maximum.unwrap_or(u64::MAX)));
    setrlimit(Resource::Nofile, limit).unwrap();
    IS_SEEDED.store(true, Ordering::Relaxed);

    // Run the history on a new thread. A new thread has not drawn its random hash keys yet, so it
    // will get them from the seeded generator.
    thread::spawn(move || {
        fastrand::seed(seed);
        log::init();
        history(seed);
        eprintln!("{PASSED}");
        process::exit(0);
    });
    loop {
        let before = STEP_MS.load(Ordering::Relaxed);
        thread::sleep(crate::TIMEOUT);
        let now = STEP_MS.load(Ordering::Relaxed);
        assert!(now > before, "a task spins, or blocks without `runtime`");
    }
}
