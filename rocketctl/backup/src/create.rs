use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use futures::{StreamExt as _, TryStreamExt as _};
use store::{DurableCommitLogRange, ReadOnlyCommitLog};

use crate::manifest::{
    BackupCommitLogPart, BackupManifest, BackupObjectDescriptor, NamedBackup, STATE_DIRS,
    USERS_FILE, VERSION, checksum, object_name,
};
use crate::plan::{
    MAX_PART, RECORD_HEADER_BYTES, new_parts, normalized, tail, without_logged_passwords,
};
use crate::prune::prune_from;
use crate::{BackupError, BackupObjectDamage, BackupPruneSummary, BackupRepository};

/// Number of parts of the log that are read and uploaded at once.
pub(crate) const CONCURRENT_TRANSFERS: usize = 2;
/// Interval in which a running process looks for objects that somebody has moved or deleted.
const CHECK_INTERVAL_MS: u64 = 3_600_000;
/// How often a backup begins again because retention deleted a file that it was about to read.
const ATTEMPTS: usize = 10;
/// This file is there while a broker uses the store.
const IN_USE_FILE: &str = "abort";
/// After this time a member of a dledger group has noted again how far its log is synced and
/// committed.
const POSITION_IS_NEW: Duration = Duration::from_millis(1_500);

/// The store of a broker, which may be running.
#[derive(Debug)]
pub struct BackupSourceStore {
    root: PathBuf,
    commit_log_dir: Option<PathBuf>,
    /// The newest backup, with its name.
    last_backup: Option<(String, BackupManifest)>,
    /// The last backup that contains what this process saved.
    last_backup_by_this_process: Option<String>,
    /// When missing objects were last uploaded again.
    last_object_reupload_ms: i64,
}

/// Result of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupCreateOutcome {
    /// Time of the newest backup.
    pub time_ms: i64,
    /// Bytes that were uploaded. If nothing has changed since the last backup, no new one is made,
    /// and these are only objects of it that were missing.
    pub uploaded_bytes: u64,
    /// The saved part of the log.
    pub saved_phy_offsets: Range<u64>,
    /// This part of the log was deleted by retention before it could be saved.
    pub expired_unsaved_phy_offsets: Option<Range<u64>>,
    /// The end of the store's log, if it is only a prefix of the saved one, as while the broker
    /// copies it from another. Until it has more, nothing is saved.
    pub lagging_store_end_phy_offset: Option<u64>,
}

/// What the store says about the log of the last backup.
enum BackupLogContinuity {
    /// The first so many parts are still the same.
    With(usize),
    /// Everything that was saved is deleted here.
    Behind,
    /// The store has only a beginning of what was saved. So it is being copied from another broker
    /// of its group.
    Before,
    /// They have nothing in common.
    Not,
}

impl BackupSourceStore {
    /// `root` is `storePathRootDir`. `commit_log` is `storePathCommitLog` or
    /// `storePathDLedgerCommitLog`, if it is set.
    pub fn new(root: PathBuf, commit_log: Option<PathBuf>) -> Self {
        Self {
            root,
            commit_log_dir: commit_log,
            last_backup: None,
            last_backup_by_this_process: None,
            last_object_reupload_ms: 0,
        }
    }

    /// Makes a backup. Uploads only what no earlier backup has.
    pub async fn back_up(
        &mut self,
        to: &BackupRepository,
        now_ms: i64,
    ) -> Result<BackupCreateOutcome, BackupError> {
        if self.last_backup_by_this_process.is_none() {
            // The user may have moved the backups of another log away.
            self.last_backup = None;
        }
        let known = self.last_backup.as_ref().map(|(name, _)| name.as_str());
        if let Some(newest) = to.manifests(known).await?.pop() {
            let manifest = to.manifest(&newest).await?;
            self.last_backup = Some((newest, manifest));
        }
        for _ in 0..ATTEMPTS {
            if let Some(created) = self.attempt(to, now_ms).await? {
                return Ok(created);
            }
        }
        Err(BackupError::Overtaken)
    }

    /// Whether the newest backup is known to be one of this store.
    fn wrote_newest(&self) -> bool {
        self.last_backup
            .as_ref()
            .is_some_and(|(name, _)| self.last_backup_by_this_process.as_ref() == Some(name))
    }

    /// Like [`crate::prune`], but only for backups that this store's log is known to continue.
    pub async fn prune(
        &self,
        to: &BackupRepository,
        since_ms: i64,
        now_ms: i64,
    ) -> Result<BackupPruneSummary, BackupError> {
        match &self.last_backup {
            Some((_, last)) if self.wrote_newest() => {
                prune_from(to, last.continuous_since, since_ms, now_ms).await
            }
            _ => Ok(BackupPruneSummary::default()),
        }
    }

    /// Gives the newest backup a name. Until `keep_until`, no [`crate::prune`] deletes it.
    pub async fn name(
        &self,
        to: &BackupRepository,
        name: &str,
        id: &str,
        keep_until: Option<i64>,
    ) -> Result<NamedBackup, BackupError> {
        let none = || BackupError::None { url: to.url() };
        let (manifest, last) = self.last_backup.as_ref().ok_or_else(none)?;
        let named = NamedBackup {
            manifest: manifest.clone(),
            time: last.time,
            bytes: last.objects().map(|(_, object)| object.length).sum(),
            requester_id: id.to_owned(),
            keep_until,
        };
        to.put_named(name, &named).await?;
        Ok(named)
    }

    /// Returns `None` if a log file was deleted meanwhile.
    async fn attempt(
        &mut self,
        to: &BackupRepository,
        now_ms: i64,
    ) -> Result<Option<BackupCreateOutcome>, BackupError> {
        let root = self.root.clone();
        let commit_log = self.commit_log_dir.clone();
        // The log is read after the offsets, so that it contains what they point to.
        let (log, files, extent) = blocking(move || {
            let log = ReadOnlyCommitLog::open(&root, commit_log.as_deref())?;
            let (files, extent) = state(&root, &log)?;
            Ok::<_, BackupError>((log, files, extent))
        })
        .await?;
        let none = BackupManifest::default();
        let last = self
            .last_backup
            .as_ref()
            .map_or(&none, |(_, manifest)| manifest);
        let mut next = BackupManifest {
            version: VERSION,
            dledger: log.is_dledger(),
            // If the clock was set back, the newest backup must still be the last one.
            time: now_ms.max(last.time + 1),
            ..BackupManifest::default()
        };
        let compared = if is_before(to, &log, &extent, last).await? {
            BackupLogContinuity::Before
        } else {
            let log = log.clone();
            let extent = extent.clone();
            let last = last.clone();
            blocking(move || check_continuity(&log, &extent, &last)).await?
        };
        let (keep, missed_range) = match compared {
            BackupLogContinuity::With(keep) => (keep, None),
            BackupLogContinuity::Before => {
                self.last_backup_by_this_process = None;
                return Ok(Some(BackupCreateOutcome {
                    time_ms: last.time,
                    uploaded_bytes: 0,
                    saved_phy_offsets: last.start()..last.end_phy_offset,
                    expired_unsaved_phy_offsets: None,
                    lagging_store_end_phy_offset: Some(extent.range.end),
                }));
            }
            BackupLogContinuity::Behind
                if self.wrote_newest() || !to.has_conflict(last).await? =>
            {
                (
                    0,
                    Some(last.end_phy_offset..extent.range.start).filter(|r| !r.is_empty()),
                )
            }
            BackupLogContinuity::Not if has_same_start(to, &log, &extent, last).await? => (0, None),
            BackupLogContinuity::Behind | BackupLogContinuity::Not => {
                self.last_backup_by_this_process = None;
                to.mark_conflict(last).await?;
                return Err(BackupError::OtherLog {
                    url: to.url(),
                    path: self.root.clone(),
                });
            }
        };
        next.continuous_since = if keep < last.log.len() {
            next.time
        } else {
            last.continuous_since
        };
        let checks_objects = self.last_backup_by_this_process.is_none()
            || now_ms.abs_diff(self.last_object_reupload_ms) >= CHECK_INTERVAL_MS;
        let missing = if checks_objects {
            missing(to, last).await?
        } else {
            BTreeSet::new()
        };
        let mut uploaded = 0;
        for (path, bytes) in files {
            let object = match last.files.get(&path) {
                Some(known) if known.matches_content(&bytes) => known.clone(),
                _ => BackupObjectDescriptor::of(next.time, &bytes),
            };
            let name = object_name(object.backup_time_ms, &path);
            if object.backup_time_ms == next.time || missing.contains(&name) {
                uploaded += object.length;
                to.put(&name, bytes).await?;
            }
            next.files.insert(path, object);
        }
        let saved = &last.log[..keep];
        let deleted = saved.partition_point(|part| part.range().end <= extent.range.start);
        let saved = &saved[deleted..];
        let size = extent.segment_size;
        let range = &extent.range;
        let (keep, new) = new_parts(saved, range.start, range.end, size, MAX_PART);
        next.log = saved[..keep].to_vec();
        for part in &mut next.log {
            let name = part.name();
            if !missing.contains(&name) {
                continue;
            }
            let log = log.clone();
            let range = part.range();
            let Some(bytes) = blocking(move || log.read(size, range)).await? else {
                return Ok(None);
            };
            if !part.object.matches_content(&bytes) {
                if !next.dledger {
                    return Err(to.damaged(&name, BackupObjectDamage::Irreplaceable));
                }
                // It was saved before a restore, which has changed its headers.
                part.object = BackupObjectDescriptor::of(next.time, &bytes);
            }
            uploaded += part.object.length;
            to.put(&part.name(), bytes).await?;
        }
        if checks_objects {
            self.last_object_reupload_ms = now_ms;
        }
        let mut advance = to.track(new.iter().map(|range| range.end - range.start).sum());
        let parts = futures::stream::iter(new)
            .map(|range| upload(to, &log, size, range, next.time))
            .buffered(CONCURRENT_TRANSFERS)
            .map_ok(|part| part.inspect(|part| advance(part.object.length)));
        let Some(parts) = parts
            .try_collect::<Vec<Option<BackupCommitLogPart>>>()
            .await?
            .into_iter()
            .collect()
        else {
            return Ok(None);
        };
        let parts: Vec<BackupCommitLogPart> = parts;
        uploaded += parts.iter().map(|part| part.object.length).sum::<u64>();
        next.log.extend(parts);
        next.segment_size = size;
        next.end_phy_offset = next.log.last().map_or(range.start, |part| part.range().end);
        let end = tail(next.start(), next.end_phy_offset, size);
        let Some(end) = blocking(move || log.read(size.max(1), end)).await? else {
            return Ok(None);
        };
        next.tail_checksum = checksum(&normalized(&end, next.dledger));
        let same = BackupManifest {
            time: last.time,
            ..next.clone()
        };
        let created = |manifest: &BackupManifest, uploaded_bytes| BackupCreateOutcome {
            time_ms: manifest.time,
            uploaded_bytes,
            saved_phy_offsets: manifest.start()..manifest.end_phy_offset,
            expired_unsaved_phy_offsets: missed_range,
            lagging_store_end_phy_offset: None,
        };
        if same == *last {
            let created = created(last, uploaded);
            self.last_backup_by_this_process =
                self.last_backup.as_ref().map(|(name, _)| name.clone());
            return Ok(Some(created));
        }
        let (name, bytes) = next.encode().map_err(BackupError::Encode)?;
        uploaded += bytes.len() as u64;
        to.put(&name, bytes).await?;
        let created = created(&next, uploaded);
        self.last_backup_by_this_process = Some(name.clone());
        self.last_backup = Some((name, next));
        Ok(Some(created))
    }
}

/// The objects of a backup that somebody has deleted, by their names.
async fn missing(
    to: &BackupRepository,
    last: &BackupManifest,
) -> Result<BTreeSet<String>, BackupError> {
    let mut missing: BTreeSet<String> = last.objects().map(|(name, _)| name).collect();
    if !missing.is_empty() {
        for name in to.list("objects", None).await? {
            missing.remove(&name);
        }
    }
    Ok(missing)
}

/// Whether the log ends earlier than that of the last backup, and is the same up to there.
async fn is_before(
    to: &BackupRepository,
    log: &ReadOnlyCommitLog,
    extent: &DurableCommitLogRange,
    last: &BackupManifest,
) -> Result<bool, BackupError> {
    let size = last.segment_size;
    let end = extent.range.end;
    if end >= last.end_phy_offset || extent.range.is_empty() {
        return Ok(end < last.end_phy_offset);
    }
    let Some(part) = last
        .log
        .iter()
        .find(|part| part.range().contains(&(end - 1)))
    else {
        return Ok(false);
    };
    if extent.segment_size != size {
        return Ok(false);
    }
    let here = tail(extent.range.start.max(part.start_phy_offset), end, size);
    let within = here.start - part.start_phy_offset..here.end - part.start_phy_offset;
    let saved = to.get_range(&part.name(), within).await?;
    let log = log.clone();
    let bytes = blocking(move || log.read(size, here)).await?;
    Ok(bytes.map(|bytes| normalized(&bytes, last.dledger))
        == Some(normalized(&saved, last.dledger)))
}

/// Whether the log begins like that of the last backup, so that it was only truncated within its
/// first part. That never happens to what is saved of a Raft log.
async fn has_same_start(
    to: &BackupRepository,
    log: &ReadOnlyCommitLog,
    extent: &DurableCommitLogRange,
    last: &BackupManifest,
) -> Result<bool, BackupError> {
    let size = last.segment_size;
    let first = last
        .log
        .iter()
        .find(|part| extent.range.contains(&part.start_phy_offset));
    let Some(part) = first.filter(|_| !last.dledger && extent.segment_size == size) else {
        return Ok(false);
    };
    let length = RECORD_HEADER_BYTES.min(part.object.length);
    let saved = to.get_range(&part.name(), 0..length).await?;
    let log = log.clone();
    let head = part.start_phy_offset..part.start_phy_offset + length;
    let bytes = blocking(move || log.read(size, head)).await?;
    Ok(bytes.is_some_and(|bytes| saved == bytes))
}

/// Compares the log of the last backup with the store.
fn check_continuity(
    log: &ReadOnlyCommitLog,
    extent: &DurableCommitLogRange,
    last: &BackupManifest,
) -> Result<BackupLogContinuity, BackupError> {
    if last.log.is_empty() {
        return Ok(BackupLogContinuity::With(0));
    }
    let size = last.segment_size;
    if extent.segment_size != size {
        return Ok(BackupLogContinuity::Not);
    }
    match log.read(size, tail(last.start(), last.end_phy_offset, size))? {
        Some(bytes) if checksum(&normalized(&bytes, last.dledger)) == last.tail_checksum => {
            return Ok(BackupLogContinuity::With(last.log.len()));
        }
        None if extent.range.start >= last.end_phy_offset => {
            return Ok(BackupLogContinuity::Behind);
        }
        _ => {}
    }
    // The end of the log was cut off, for example on a slave whose master did not have it.
    for (at, part) in last.log.iter().enumerate().rev() {
        match log.read(size, part.range())? {
            Some(bytes) if part.object.matches_content(&bytes) => {
                return Ok(BackupLogContinuity::With(at + 1));
            }
            Some(_) => {}
            None => break,
        }
    }
    Ok(BackupLogContinuity::Not)
}

/// Reads all small files, and how much of the log can be saved.
fn state(
    root: &Path,
    log: &ReadOnlyCommitLog,
) -> Result<(BTreeMap<String, Vec<u8>>, DurableCommitLogRange), BackupError> {
    let mut files = BTreeMap::new();
    add_files(root, &mut files)?;
    // The broker, too, starts with the `.bak` if the file is missing, empty or damaged.
    let path = root.join(USERS_FILE);
    let previous = read(&path.with_extension("json.bak"))?;
    let mut versions = Vec::from_iter(files.remove(USERS_FILE).into_iter().chain(previous));
    versions.retain(|text| !text.trim_ascii().is_empty());
    if !versions.is_empty() {
        let users = versions.into_iter().find_map(without_logged_passwords);
        let users = users.ok_or(BackupError::DamagedUsers { path })?;
        files.insert(USERS_FILE.to_owned(), users);
    }
    // A member says once a second how far its log can be saved. The log must contain what the
    // files count as done.
    if log.is_dledger() && root.join(IN_USE_FILE).exists() {
        std::thread::sleep(POSITION_IS_NEW);
    }
    Ok((files, log.extent()?))
}

/// Adds the content of all small files, by their path in the store's directory.
fn add_files(root: &Path, files: &mut BTreeMap<String, Vec<u8>>) -> Result<(), BackupError> {
    for directory in STATE_DIRS {
        let path = root.join(directory);
        let entries = match fs::read_dir(&path) {
            Ok(entries) => entries,
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            Err(e) => return Err(BackupError::io("list", path)(e)),
        };
        let mut names: Vec<String> = entries
            .map(|entry| Ok(entry?.file_name().into_string().unwrap_or_default()))
            .collect::<io::Result<_>>()
            .map_err(BackupError::io("list", &path))?;
        // The progress of the timers must not be newer than their index. Its file is called
        // `newest`.
        names.sort_unstable_by_key(|name| name != "newest");
        // `.bak` is the last content of a file, `.tmp` an unfinished one, and `synced` the progress
        // for a power cut.
        names.retain(|name| !name.ends_with(".bak") && !name.ends_with(".tmp") && name != "synced");
        for name in names.iter().filter(|name| !name.is_empty()) {
            let path = path.join(name);
            // The newest progress may count messages as delivered that are not on disk yet.
            let synced = match name.as_str() {
                "newest" => {
                    let file = path.with_file_name("synced");
                    store::synced_timer_progress(&file).map_err(BackupError::io("read", &file))?
                }
                _ => None,
            };
            if let Some(bytes) = read(&path)?.map(|bytes| synced.unwrap_or(bytes)) {
                files.insert(format!("{directory}/{name}"), bytes);
            }
        }
    }
    Ok(())
}

/// Reads a file. Returns `None` if the broker deleted it meanwhile, or if it is a directory.
fn read(path: &Path) -> Result<Option<Vec<u8>>, BackupError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(e)
            if matches!(
                e.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::IsADirectory
            ) =>
        {
            Ok(None)
        }
        Err(e) => Err(BackupError::io("read", path)(e)),
    }
}

/// Runs work that reads files on a thread that may wait for the disk.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
    }
}

/// Uploads a part of the log. Returns `None` if its file was deleted.
async fn upload(
    to: &BackupRepository,
    log: &ReadOnlyCommitLog,
    segment_size: u64,
    range: Range<u64>,
    time: i64,
) -> Result<Option<BackupCommitLogPart>, BackupError> {
    let log = log.clone();
    let start_phy_offset = range.start;
    let read = blocking(move || {
        let bytes = log.read(segment_size, range)?;
        Ok::<_, BackupError>(bytes.map(|bytes| (BackupObjectDescriptor::of(time, &bytes), bytes)))
    });
    let Some((object, bytes)) = read.await? else {
        return Ok(None);
    };
    let part = BackupCommitLogPart {
        start_phy_offset,
        object,
    };
    to.put(&part.name(), bytes).await?;
    Ok(Some(part))
}
