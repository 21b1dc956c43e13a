//! The faults with which tests corrupt a small file.

const BLOCK_BYTES: usize = 4096;
/// Of a run of equal bytes, such as padding, only this many at each end are corrupted.
const RUN_END_BYTES: usize = 4;

/// Returns each version of `file` that has one flipped bit, has one zeroed block, or is truncated.
pub fn corrupted_versions(file: &[u8]) -> Vec<Vec<u8>> {
    let mut versions = Vec::new();
    for position in 0..file.len() {
        let end = file.len().min(position + RUN_END_BYTES + 1);
        let neighbours = &file[position.saturating_sub(RUN_END_BYTES)..end];
        let is_within_run = neighbours.len() > 2 * RUN_END_BYTES
            && neighbours.iter().all(|byte| *byte == file[position]);
        if is_within_run {
            continue;
        }

        versions.push(file[..position].to_vec());
        for bit in 0..u8::BITS {
            let mut flipped = file.to_vec();
            flipped[position] ^= 1 << bit;
            versions.push(flipped);
        }
    }

    for start in (0..file.len()).step_by(BLOCK_BYTES) {
        let mut zeroed = file.to_vec();
        zeroed[start..file.len().min(start + BLOCK_BYTES)].fill(0);
        versions.push(zeroed);
    }
    versions
}
