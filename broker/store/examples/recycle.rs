//! Compares ways to create a log file: `cargo run --release -p store --example recycle --
//! [directory] [MiB] [appends]`.
//!
//! For each way it prints the time to prepare the file, and the time of an append of 1 KiB with
//! `fdatasync`. All ways are measured three times, in turns.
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
    /// An old file full of records that is filled with zeros, synced and renamed.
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
    for at in (0..len).step_by(PIECE) {
        file.write_all_at(&piece, at)?;
    }
    file.sync_all()
}

/// Creates the file. Returns its path and the time it took.
fn prepare(kind: AllocationStrategy, dir: &Path, len: u64) -> io::Result<(PathBuf, Duration)> {
    let old = dir.join("old");
    let new = dir.join("new");
    if matches!(kind, AllocationStrategy::Recycled) {
        fill(&open(&old)?, len, 0xA5)?;
    }
    let begin = Instant::now();
    match kind {
        AllocationStrategy::Recycled => {
            fill(&open(&old)?, len, 0)?;
            fs::rename(&old, &new)?;
        }
        _ => {
            let file = open(&new)?;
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
    Ok((new, begin.elapsed()))
}

fn main() -> io::Result<()> {
    let mut args = std::env::args().skip(1);
    let dir = PathBuf::from(args.next().unwrap_or_else(|| ".".to_owned())).join("recycle-example");
    let mut number = |default: u64| args.next().and_then(|a| a.parse().ok()).unwrap_or(default);
    let len = number(64) << 20;
    let appends = number(1_000);
    fs::create_dir_all(&dir)?;
    println!(
        "{:10} {:>12} {:>12} {:>12}",
        "kind", "ready ms", "median us", "p99 us"
    );
    for _ in 0..ROUNDS {
        for kind in [
            AllocationStrategy::Sparse,
            AllocationStrategy::Reserved,
            AllocationStrategy::Zeroed,
            AllocationStrategy::Recycled,
        ] {
            let (path, ready) = prepare(kind, &dir, len)?;
            let file = open(&path)?;
            let mut times = Vec::new();
            for n in 0..appends {
                let begin = Instant::now();
                file.write_all_at(&[1; APPEND], n * APPEND as u64)?;
                file.sync_data()?;
                times.push(begin.elapsed());
            }
            times.sort_unstable();
            let at = |share: usize| times[(times.len() - 1) * share / 100].as_micros();
            println!(
                "{:10} {:>12.1} {:>12} {:>12}",
                format!("{kind:?}"),
                ready.as_secs_f64() * 1e3,
                at(50),
                at(99)
            );
            fs::remove_file(&path)?;
        }
    }
    fs::remove_dir_all(&dir)
}
