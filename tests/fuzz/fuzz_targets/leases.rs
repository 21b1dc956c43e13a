#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| broker_core::fuzz::leases(bytes));
