#![cfg_attr(fuzzing, no_main)]

fuzz::fuzz_target!(fuzz::MemoryLimit::STRUCTS, |bytes: &[u8]| {
    namesrv::fuzz::controller_log(bytes)
});
