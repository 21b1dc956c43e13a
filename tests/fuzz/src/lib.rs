//! The entry point of a fuzz target: libFuzzer under `cargo fuzz`, and otherwise a program that
//! replays saved inputs. Either way, a target fails if its cost exceeds a fixed multiple of the
//! length of its input.

// The tests include the targets as modules, and the targets call this crate by its name.
#[cfg(test)]
extern crate self as fuzz;
#[cfg(test)]
mod tests;

#[cfg(fuzzing)]
pub use libfuzzer_sys;

/// The sum of a target's allocations may be this many times its memory limit.
const MAX_TURNOVER: u64 = 16;

/// The memory that a target may have in use at any time. It includes the target's own checks, which
/// often decode the input several times.
#[derive(Clone, Copy, Debug)]
pub struct MemoryLimit {
    /// The bytes that any input may take.
    pub fixed_bytes: u64,
    /// The additional bytes for each byte of the input.
    pub multiple: u64,
}

impl MemoryLimit {
    /// The limit of every target that names no other limit. The fixed part leaves room for the
    /// buffers of 1 MiB with which the store reads files.
    pub const DEFAULT: Self = Self {
        fixed_bytes: 2 << 20,
        multiple: 128,
    };

    /// The limit for formats in which two or three bytes can stand for a whole struct. The servers
    /// also have an absolute limit for such requests, and reserve their memory before they decode
    /// them.
    pub const STRUCTS: Self = Self {
        multiple: 2_048,
        ..Self::DEFAULT
    };

    /// The limit for fastjson's dialect, in which references can multiply the number of structs by
    /// 17.
    pub const FASTJSON: Self = Self {
        multiple: 17 * Self::STRUCTS.multiple,
        ..Self::DEFAULT
    };
}

/// The allocations of one run of a target.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// The most bytes that were in use at the same time.
    pub peak_bytes: u64,
    /// The sum of all allocations, in bytes. It serves as a measure of the target's work, because
    /// it can be counted exactly. Work that allocates nothing is not counted.
    pub total_bytes: u64,
}

/// Runs `target` on `input`, and returns its cost.
///
/// # Panics
///
/// If the cost exceeds `limit`.
pub fn run_within(limit: MemoryLimit, input: &[u8], target: fn(&[u8])) -> Cost {
    let allocations = allocation_counter::measure(|| target(input));
    let cost = Cost {
        peak_bytes: allocations.bytes_max,
        total_bytes: allocations.bytes_total,
    };

    let input_bytes = input.len() as u64;
    let max_bytes = limit.fixed_bytes + limit.multiple * input_bytes;
    assert!(
        cost.peak_bytes <= max_bytes,
        "{input_bytes} bytes of input take too much memory: {cost:?} exceeds {limit:?}"
    );
    assert!(
        cost.total_bytes <= MAX_TURNOVER * max_bytes,
        "{input_bytes} bytes of input take too many steps: {cost:?} exceeds {limit:?}"
    );
    cost
}

/// Defines a fuzz target. An optional first argument names a [`MemoryLimit`].
///
/// Without `cargo fuzz`, this defines a `main` function that runs the target on the content of each
/// file named on the command line. The program fails if a file cannot be read.
#[macro_export]
macro_rules! fuzz_target {
    (|$bytes:ident: &[u8]| $body:expr) => {
        $crate::fuzz_target!($crate::MemoryLimit::DEFAULT, |$bytes: &[u8]| $body);
    };
    ($limit:expr, |$bytes:ident: &[u8]| $body:expr) => {
        pub(crate) fn run_target(input: &[u8]) -> $crate::Cost {
            $crate::run_within($limit, input, |$bytes: &[u8]| $body)
        }

        #[cfg(fuzzing)]
        $crate::libfuzzer_sys::fuzz_target!(|input: &[u8]| {
            run_target(input);
        });

        #[cfg(not(any(fuzzing, test)))]
        fn main() -> std::io::Result<()> {
            for path in std::env::args_os().skip(1) {
                eprintln!("replaying {}", path.display());
                run_target(&std::fs::read(path)?);
            }
            Ok(())
        }
    };
}
