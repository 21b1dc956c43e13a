//! Compares ways to create a log file: `cargo run --release -p store --example recycle --
//! [directory] [MiB] [appends]`.
//!
//! For each strategy it prints the time to prepare the file, and the time to append 1 KiB with
//! `fdatasync`. The strategies take turns, and each is measured three times.
//! `docs/adr/0001-segments-are-not-recycled.md` uses these results.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const ROUNDS: usize = 3;
const APPEND: usize = 1024;
const PIECE: usize = 1 << 20;

#[derive(Clone, Copy, Debug)]
enum AllocationStrategy {
    /// A sparse file of full length.
    Sparse,
    /// Disk space is allocated but not written.
    Reserved,
    /// A new file that is filled with zeros before use, as with SYNC_FLUSH.
    Zeroed,
    /// An old file that is full of records is reused: it is overwritten with zeros, synced and
    /// renamed.
    Recycled,
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
}

fn fill(file: &File, len: u64, byte: u8) -> io::Result<()> {
    let piece = vec![byte; PIECE];
    for position in (0..len).step_by(PIECE) {
        file.write_all_at(&piece, position)?;
    }
    file.sync_all()
}

/// Creates a log file with the strategy `kind`. Returns the file's path and the time that the
/// creation took.
fn prepare(kind: AllocationStrategy, dir: &Path, len: u64) -> io::Result<(PathBuf, Duration)> {
    let old_path = dir.join("old");
    let new_path = dir.join("new");
    if matches!(kind, AllocationStrategy::Recycled) {
        fill(&open(&old_path)?, len, 0xA5)?;
    }

    let started_at = Instant::now();
    match kind {
        AllocationStrategy::Recycled => {
            fill(&open(&old_path)?, len, 0)?;
            fs::rename(&old_path, &new_path)?;
        }
        _ => {
            let file = open(&new_path)?;
            file.set_len(len)?;
            match kind {
                AllocationStrategy::Reserved => {
                    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, len)?;
                }
                AllocationStrategy::Zeroed => fill(&file, len, 0)?,
                AllocationStrategy::Sparse | AllocationStrategy::Recycled => {}
            }
        }
    }

    File::open(dir)?.sync_all()?;
    Ok((new_path, started_at.elapsed()))
}

/// Prints one row for each strategy and round: the time to prepare a file, and the latency of
/// synced appends to that file. The command-line arguments are the directory, the file size in MiB
/// and the number of appends.
fn main() -> io::Result<()> {
    let mut args = std::env::args().skip(1);
    let dir = PathBuf::from(args.next().unwrap_or_else(|| ".".to_owned())).join("recycle-example");
    let mut next_number_or =
        |default: u64| args.next().and_then(|a| a.parse().ok()).unwrap_or(default);
    let file_bytes = next_number_or(64) << 20;
    let append_count = next_number_or(1_000);
    fs::create_dir_all(&dir)?;

    println!(
        "{:10} {:>12} {:>12} {:>12}",
        "kind", "ready ms", "median us", "p99 us"
    );

    for _ in 0..ROUNDS {
        for strategy in [
            AllocationStrategy::Sparse,
            AllocationStrategy::Reserved,
            AllocationStrategy::Zeroed,
            AllocationStrategy::Recycled,
        ] {
            let (path, prepare_time) = prepare(strategy, &dir, file_bytes)?;
            let file = open(&path)?;

            let mut latencies = Vec::new();
            for append_index in 0..append_count {
                let started_at = Instant::now();
                file.write_all_at(&[1; APPEND], append_index * APPEND as u64)?;
                file.sync_data()?;
                latencies.push(started_at.elapsed());
            }

            latencies.sort_unstable();
            let percentile_us =
                |percent: usize| latencies[(latencies.len() - 1) * percent / 100].as_micros();
            println!(
                "{:10} {:>12.1} {:>12} {:>12}",
                format!("{strategy:?}"),
                prepare_time.as_secs_f64() * 1e3,
                percentile_us(50),
                percentile_us(99)
            );

            fs::remove_file(&path)?;
        }
    }

    fs::remove_dir_all(&dir)
}
