//! Fuzzes the parsers of the files that only Apache's broker writes. The first byte selects the
//! kind of file.
#![cfg_attr(fuzzing, no_main)]

fuzz::fuzz_target!(
    fuzz::MemoryLimit::FASTJSON,
    |bytes: &[u8]| match bytes.split_first() {
        Some((0, rest)) => store::fuzz::apache_timers(rest),
        Some((1, rest)) => store::fuzz::java_dledger(rest),
        Some((_, rest)) => broker::fuzz::pop_checkpoints(rest),
        None => {}
    }
);
