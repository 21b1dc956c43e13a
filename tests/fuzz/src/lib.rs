//! The entry point of a fuzz target: libFuzzer under `cargo fuzz`, and otherwise a program that
//! replays saved inputs.

#[cfg(fuzzing)]
pub use libfuzzer_sys::fuzz_target;

/// Defines a `main` function that runs the fuzz target on the content of each file named on the
/// command line. The program fails if a file cannot be read.
#[cfg(not(fuzzing))]
#[macro_export]
macro_rules! fuzz_target {
    (|$bytes:ident: &[u8]| $body:expr) => {
        fn main() -> std::io::Result<()> {
            let target = |$bytes: &[u8]| $body;
            for path in std::env::args_os().skip(1) {
                eprintln!("replaying {}", path.display());
                target(&std::fs::read(path)?);
            }
            Ok(())
        }
    };
}
