//! In every format, a decompressed body never exceeds the size limit.
#![cfg_attr(fuzzing, no_main)]

use protocol::compression::{decompress, decompress_gzip};

const LIMIT: u64 = 64 * 1024;
/// An LZ4 frame can ask for buffers of 16 MiB, however short it is.
const MEMORY: fuzz::MemoryLimit = fuzz::MemoryLimit {
    fixed_bytes: 20 << 20,
    ..fuzz::MemoryLimit::DEFAULT
};

fuzz::fuzz_target!(MEMORY, |bytes: &[u8]| {
    for sys_flag in [0x100, 0x200, 0x300] {
        let content = decompress(sys_flag, bytes, LIMIT).unwrap_or_default();
        assert!(content.len() as u64 <= LIMIT);
    }

    let content = decompress_gzip(bytes, LIMIT as usize).unwrap_or_default();
    assert!(content.len() as u64 <= LIMIT);
});
