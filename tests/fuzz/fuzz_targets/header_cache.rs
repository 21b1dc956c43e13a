#![cfg_attr(fuzzing, no_main)]

fuzz::fuzz_target!(fuzz::MemoryLimit::FASTJSON, |bytes: &[u8]| {
    remoting::fuzz::header_cache(bytes)
});
