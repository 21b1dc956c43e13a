//! The kinds of file that a server has, and their faults.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use fastrand::Rng;
use harness::{Corruption, Volume};

use crate::ledger::TOPIC;

const SECTOR_BYTES: usize = Corruption::SECTOR_BYTES as usize;
/// Linux reads a file in pages, so one bad sector makes its whole page unreadable.
const PAGE_BYTES: usize = 4096;
const OLD_LOG: &str = "log/old";
const LAST_LOG: &str = "log/last";
/// A broker with a plain log writes these files for Apache's broker, but only at times.
const APACHE_TIMER_FILES: [&str; 3] = ["config/timercheck", "timerlog", "timerwheel"];

/// The content of each file of a server, by its relative path.
pub(super) type Files = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileFault {
    FlipBit,
    ZeroSector,
    /// Reads of a sector fail until it is overwritten.
    FailRead,
    Truncate,
    Delete,
    OlderVersion,
}

impl FileFault {
    pub(super) const ALL: [Self; 6] = [
        Self::FlipBit,
        Self::ZeroSector,
        Self::FailRead,
        Self::Truncate,
        Self::Delete,
        Self::OlderVersion,
    ];
}

pub(super) fn read_all(root: &Path) -> Files {
    let mut files = Files::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                directories.push(path);
            } else {
                let relative_path = path.strip_prefix(root).unwrap().to_owned();
                files.insert(relative_path, fs::read(path).unwrap());
            }
        }
    }
    files
}

/// Returns the log position at which the file begins, if it is a file of a broker's log.
fn log_position(path: &Path) -> Option<u64> {
    let (directory, name) = path.to_str()?.split_once('/')?;
    let is_log = directory == "commitlog" || directory.starts_with("dledger-");
    if is_log { name.parse().ok() } else { None }
}

/// Returns the path of a file without the parts that differ among the files of one kind.
fn kind_of(path: &Path) -> String {
    if let Some(extension @ ("bak" | "spare")) = path.extension().and_then(OsStr::to_str) {
        return format!("*.{extension}");
    }

    let parts = Vec::from_iter(path.iter().map(|part| part.to_str().unwrap()));
    if let ["consumequeue", topic, ..] = parts[..] {
        // The broker's own topics have capital letters, and each is read by different code.
        let is_internal = !topic.starts_with('%') && topic.contains(char::is_uppercase);
        let has_own_kind = is_internal || parts[1..3] == [TOPIC, "0"];
        let name = if has_own_kind { topic } else { "other" };
        return format!("consumequeue/{name}");
    }

    let without_numbers = parts.join("/").replace(|c: char| c.is_ascii_digit(), "");
    without_numbers.trim_end_matches('/').to_owned()
}

/// Groups the files by their kind. Leaves out the files of the log that have no records yet.
fn paths_by_kind(files: &Files) -> BTreeMap<String, Vec<&PathBuf>> {
    let is_used = |path: &&PathBuf| {
        log_position(path).is_none() || files[*path].iter().any(|byte| *byte != 0)
    };
    let paths = Vec::from_iter(files.keys().filter(is_used));
    let last_log_position = paths.iter().filter_map(|path| log_position(path)).max();

    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for path in paths {
        let kind = match log_position(path) {
            None => kind_of(path),
            position if position == last_log_position => LAST_LOG.to_owned(),
            Some(_) => OLD_LOG.to_owned(),
        };
        groups.entry(kind).or_default().push(path);
    }
    groups
}

pub(super) struct VictimFile {
    pub(super) kind: String,
    /// The path within the server's directory.
    pub(super) path: PathBuf,
    content: Vec<u8>,
}

impl VictimFile {
    /// Selects a file of the kind that has this slot. The remaining slots repeat the log, or all
    /// kinds on a server without a log. Returns `None` if no file of the kind exists at the moment.
    pub(super) fn select(
        root: &Path,
        older_files: &Files,
        slot: usize,
        slot_count: usize,
        rng: &mut Rng,
    ) -> Option<Self> {
        let files = read_all(root);
        let mut current_paths = paths_by_kind(&files);

        // Some files come and go while a broker runs. The listing from the last shutdown keeps
        // their slots, so that each slot has the same kind in all cases.
        for kind in paths_by_kind(older_files).into_keys() {
            current_paths.entry(kind).or_default();
        }
        if root.join("commitlog").exists() {
            for kind in APACHE_TIMER_FILES {
                current_paths.entry(kind.to_owned()).or_default();
            }
        }

        let kinds = Vec::from_iter(current_paths.keys().map(String::as_str));
        tracing::info!("the victim has {kinds:?}");
        assert!(kinds.len() <= slot_count, "too few slots for {kinds:?}");

        let kind = match kinds.get(slot) {
            Some(kind) => kind,
            None if kinds.contains(&LAST_LOG) => [OLD_LOG, LAST_LOG][slot % 2],
            None => kinds[slot % kinds.len()],
        };
        let path = *rng.choice(&current_paths[kind])?;
        Some(Self {
            kind: kind.to_owned(),
            path: path.clone(),
            content: files[path].clone(),
        })
    }

    /// Applies a fault, and returns the bytes of the file that it has hit. Returns `None` if the
    /// fault cannot change this file.
    pub(super) fn inject(
        &self,
        fault: FileFault,
        volume: &Volume,
        older_files: &Files,
        rng: &mut Rng,
    ) -> Option<Range<usize>> {
        let path = volume.root.join(&self.path);
        let mut content = self.content.clone();
        let len = content.len();

        // Zeros are mostly unused space.
        let used_positions = Vec::from_iter((0..len).filter(|position| content[*position] != 0));
        let position = rng.choice(used_positions);
        let sector = position.map(|position| {
            let start = position - position % SECTOR_BYTES;
            start..len.min(start + SECTOR_BYTES)
        });

        let damage = match fault {
            FileFault::FlipBit => {
                content[position?] ^= 1 << rng.u8(..8);
                position?..position? + 1
            }
            FileFault::ZeroSector => {
                content[sector.clone()?].fill(0);
                sector?
            }
            FileFault::FailRead => {
                volume.make_sector_unreadable(&path, position? as u64);
                let page_start = position? - position? % PAGE_BYTES;
                return Some(page_start..len.min(page_start + PAGE_BYTES));
            }
            FileFault::Truncate => {
                content.truncate(position?);
                position?..len
            }
            FileFault::Delete => {
                fs::remove_file(path).unwrap();
                return Some(0..len);
            }
            FileFault::OlderVersion => {
                content.clone_from(older_files.get(&self.path)?);
                let differs =
                    |position: &usize| content.get(*position) != self.content.get(*position);
                (0..len.max(content.len())).find(differs)?..len
            }
        };

        // The file is changed in place, so that a running server sees the change.
        let file = fs::OpenOptions::new().write(true).open(path).unwrap();
        file.write_all_at(&content, 0).unwrap();
        file.set_len(content.len() as u64).unwrap();
        Some(damage)
    }

    /// Whether the used ones of these bytes are the same as before the fault.
    pub(super) fn is_unchanged(&self, volume: &Volume, mut bytes: Range<usize>) -> bool {
        let content = fs::read(volume.root.join(&self.path)).unwrap();
        bytes.all(|position| [0, content[position]].contains(&self.content[position]))
    }

    /// Returns the log positions of these bytes, if the file belongs to a broker's log.
    pub(super) fn log_range(&self, bytes: Range<usize>) -> Option<Range<u64>> {
        let start = log_position(&self.path)?;
        Some(start + bytes.start as u64..start + bytes.end as u64)
    }
}
