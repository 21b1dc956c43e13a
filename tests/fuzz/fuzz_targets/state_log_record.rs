#![cfg_attr(fuzzing, no_main)]

fuzz::fuzz_target!(fuzz::MemoryLimit::STRUCTS, |bytes: &[u8]| {
    broker_core::fuzz::state_log_record(bytes)
});
