//! Runs every fuzz target on its seeds, and on inputs that are much longer than those of a fuzzer.

mod enumeration;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::{Cost, MemoryLimit, run_within};

/// A part of a seed is repeated up to this length for the short input.
const SHORT_BYTES: usize = 1 << 10;
/// A part of a seed is repeated up to this length for the long input.
const LONG_BYTES: usize = 16 << 10;
/// The long input may allocate this many times as much as the short input. This leaves room for
/// lists that double their capacity, and is far below the square of the ratio of the lengths.
const MAX_GROWTH: u64 = 3 * (LONG_BYTES / SHORT_BYTES) as u64;
/// Allocations of up to this many bytes in total are too small to show a trend.
const NEGLIGIBLE_BYTES: u64 = 64 << 10;
/// The number of single bytes of a seed that are repeated.
const SAMPLED_BYTES: usize = 16;

/// Seeds for every target, in addition to those in its directory under `corpus`.
const COMMON_SEEDS: [&[u8]; 4] = [b"\0", b"\x01", b"\xff", b"1"];

/// Includes the fuzz targets, and generates a test for each. This compiles only if each target was
/// defined with [`crate::fuzz_target`].
macro_rules! targets {
    ($($name:ident)*) => {
        const TARGET_NAMES: &[&str] = &[$(stringify!($name)),*];

        #[path = "../fuzz_targets"]
        mod targets {
            $(pub(super) mod $name;)*
        }

        mod cost_is_linear {
            $(#[test]
            fn $name() {
                let seeds = super::seeds(stringify!($name));
                super::check_target(&seeds, super::targets::$name::run_target);
            })*
        }
    };
}

targets! {
    apache_files
    backup_manifest
    batch_body
    checkpoint
    compressed_registration
    controller_log
    controller_message
    decompress
    frame
    grpc_framing
    grpc_request
    header_cache
    header_view
    index_file
    json_dialect
    leases
    light_queues
    message_properties
    order_queues
    properties_file
    proxy_header
    queue_file
    raft_handshake
    raft_log
    raft_message
    recall_handle
    receipt_handle
    record
    replica_state
    replication_stream
    signed_request
    sql92
    state_log_record
    store_record
    timer_files
    transaction_id
}

#[test]
fn every_program_of_this_package_is_a_tested_target() {
    let tested_paths = TARGET_NAMES
        .iter()
        .map(|name| format!("fuzz_targets/{name}.rs"));
    let program_paths = include_str!("../Cargo.toml")
        .lines()
        .filter_map(|line| line.strip_prefix("path = "))
        .map(|path| path.trim_matches('"').to_owned());
    assert_eq!(
        BTreeSet::from_iter(program_paths),
        BTreeSet::from_iter(tested_paths)
    );
}

fn check_target(seeds: &[Vec<u8>], run_target: fn(&[u8]) -> Cost) {
    for seed in seeds {
        run_target(seed);

        for (start, end) in repeatable_parts(seed) {
            let part = &seed[start..end];
            let scaled_to = |bytes: usize| {
                let repeated = part.repeat(bytes.div_ceil(part.len()));
                [&seed[..start], &repeated, &seed[end..]].concat()
            };

            // The test's output is shown only after a failure.
            println!("repeating {start}..{end} of {}", seed.escape_ascii());
            let short = run_target(&scaled_to(SHORT_BYTES));
            let long = run_target(&scaled_to(LONG_BYTES));
            assert!(
                long.total_bytes <= MAX_GROWTH * short.total_bytes + NEGLIGIBLE_BYTES,
                "the cost grows faster than the input: from {short:?} to {long:?}"
            );
        }
    }
}

/// Returns the target's seeds and the common ones. Panics if the target has no seed of its own,
/// because its cost would then be checked only for input that it rejects.
fn seeds(target_name: &str) -> Vec<Vec<u8>> {
    let mut seeds = Vec::from(COMMON_SEEDS.map(<[u8]>::to_vec));

    // Cargo runs tests in the directory of their package.
    let corpus = Path::new("corpus");
    assert!(corpus.is_dir());
    for entry in fs::read_dir(corpus.join(target_name)).into_iter().flatten() {
        let entry = entry.unwrap();
        if entry.file_name().to_string_lossy().starts_with("seed-") {
            seeds.push(fs::read(entry.path()).unwrap());
        }
    }

    assert!(
        seeds.len() > COMMON_SEEDS.len(),
        "add a valid input as tests/fuzz/corpus/{target_name}/seed-NAME"
    );
    seeds
}

/// Returns the start and end of the parts of `seed` that are worth repeating: the whole seed, some
/// single bytes, and each part that occurs twice in a row, such as an entry of a list.
fn repeatable_parts(seed: &[u8]) -> BTreeSet<(usize, usize)> {
    let mut parts = BTreeSet::from([(0, seed.len())]);

    let sample_step = seed.len().div_ceil(SAMPLED_BYTES);
    let sampled_starts = (0..seed.len()).step_by(sample_step);
    parts.extend(sampled_starts.map(|start| (start, start + 1)));

    for len in 2..=seed.len() / 2 {
        let mut start = 0;
        while let Some(pair) = seed.get(start..start + 2 * len) {
            let (first, second) = pair.split_at(len);
            let is_one_byte = || first.iter().all(|byte| *byte == first[0]);
            if first == second && !is_one_byte() {
                parts.insert((start, start + len));
                start += len;
            }
            start += 1;
        }
    }
    parts
}

#[test]
#[should_panic = "too much memory"]
fn a_target_fails_if_it_takes_too_much_memory() {
    run_within(MemoryLimit::DEFAULT, &[0; LONG_BYTES], |input| {
        std::hint::black_box(input.repeat(1_000));
    });
}

#[test]
#[should_panic = "too many steps"]
fn a_target_fails_if_it_takes_too_many_steps() {
    run_within(MemoryLimit::DEFAULT, &[0; LONG_BYTES], copy_each_suffix);
}

#[test]
#[should_panic = "grows faster than the input"]
fn quadratic_growth_is_found_even_within_a_generous_limit() {
    check_target(&[b"1".to_vec()], |input| {
        run_within(MemoryLimit::FASTJSON, input, copy_each_suffix)
    });
}

#[test]
#[should_panic = "add a valid input"]
fn a_target_without_a_seed_fails() {
    seeds("without_corpus");
}

fn copy_each_suffix(input: &[u8]) {
    for start in 0..input.len() {
        std::hint::black_box(input[start..].to_vec());
    }
}
