#![cfg_attr(fuzzing, no_main)]

fuzz::fuzz_target!(fuzz::MemoryLimit::STRUCTS, |bytes: &[u8]| {
    grpc::fuzz::request(bytes)
});
