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

/// The number of log parts that are read and uploaded concurrently.
pub(crate) const CONCURRENT_TRANSFERS: usize = 2;
/// The interval at which a long-running process checks for objects that were moved or deleted.
const CHECK_INTERVAL_MS: u64 = 3_600_000;
/// The maximum number of attempts at a backup. An attempt fails when retention deletes a file that
/// it was about to read.
const ATTEMPTS: usize = 10;
/// The file that exists while a broker uses the store.
const IN_USE_FILE: &str = "abort";
/// The time within which a member of a dledger group records again how far its log is synced and
/// committed.
const POSITION_REFRESH_DELAY: Duration = Duration::from_millis(1_500);

/// The store of a broker, which may be running.
#[derive(Debug)]
pub struct BackupSourceStore {
    root: PathBuf,
    commit_log_dir: Option<PathBuf>,
    /// The newest backup, with its name.
    last_backup: Option<(String, BackupManifest)>,
    /// The name of the last backup that contains what this process saved.
    last_backup_by_this_process: Option<String>,
    /// When missing objects were last uploaded again.
    last_object_reupload_ms: i64,
}

/// Result of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupCreateOutcome {
    /// Time of the newest backup.
    pub time_ms: i64,
    /// The number of bytes that were uploaded. If nothing has changed since the last backup, no new
    /// backup is made, and this counts only the missing objects that were uploaded again.
    pub uploaded_bytes: u64,
    /// The saved part of the log.
    pub saved_phy_offsets: Range<u64>,
    /// The range of the log that retention deleted before it could be saved.
    pub expired_unsaved_phy_offsets: Option<Range<u64>>,
    /// The end of the store's log, if that log is only a prefix of the saved log. This happens
    /// while the broker copies the log from another broker. Nothing is saved until the store has
    /// caught up.
    pub lagging_store_end_phy_offset: Option<u64>,
}

/// How the store's log relates to the log of the last backup.
enum BackupLogContinuity {
    /// The store continues the backup. The value is the number of leading parts that are unchanged.
    Continues(usize),
    /// Retention has deleted from the store everything that was saved.
    SavedLogExpired,
    /// The store has only a prefix of what was saved, so it is still copying the log from another
    /// broker of its group.
    StoreLags,
    /// The two logs have no part in common.
    Diverged,
}

impl BackupSourceStore {
    /// Describes the store in `root`, which is the broker's `storePathRootDir`. `commit_log` is its
    /// `storePathCommitLog` or `storePathDLedgerCommitLog`, if that is set.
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
        repository: &BackupRepository,
        now_ms: i64,
    ) -> Result<BackupCreateOutcome, BackupError> {
        if self.last_backup_by_this_process.is_none() {
            // The user may have moved the backups of another log away.
            self.last_backup = None;
        }

        let known_name = self.last_backup.as_ref().map(|(name, _)| name.as_str());
        if let Some(newest) = repository.manifests(known_name).await?.pop() {
            let manifest = repository.manifest(&newest).await?;
            self.last_backup = Some((newest, manifest));
        }

        for _ in 0..ATTEMPTS {
            if let Some(outcome) = self.attempt(repository, now_ms).await? {
                return Ok(outcome);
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
        repository: &BackupRepository,
        since_ms: i64,
        now_ms: i64,
    ) -> Result<BackupPruneSummary, BackupError> {
        match &self.last_backup {
            Some((_, last)) if self.wrote_newest() => {
                prune_from(repository, last.continuous_since, since_ms, now_ms).await
            }
            _ => Ok(BackupPruneSummary::default()),
        }
    }

    /// Gives the newest backup a name, which protects it from [`crate::prune`] until `keep_until`.
    pub async fn name(
        &self,
        repository: &BackupRepository,
        name: &str,
        id: &str,
        keep_until: Option<i64>,
    ) -> Result<NamedBackup, BackupError> {
        let no_backup = || BackupError::None {
            url: repository.url(),
        };
        let (manifest, last) = self.last_backup.as_ref().ok_or_else(no_backup)?;
        let named = NamedBackup {
            manifest: manifest.clone(),
            time: last.time,
            bytes: last.objects().map(|(_, object)| object.length).sum(),
            requester_id: id.to_owned(),
            keep_until,
        };
        repository.put_named(name, &named).await?;
        Ok(named)
    }

    /// Makes one attempt at a backup. Returns `None` if a log file was deleted in the meantime.
    async fn attempt(
        &mut self,
        repository: &BackupRepository,
        now_ms: i64,
    ) -> Result<Option<BackupCreateOutcome>, BackupError> {
        let root = self.root.clone();
        let commit_log = self.commit_log_dir.clone();
        // The log is read after the offsets, so that it contains what they point to.
        let (log, files, extent) = blocking(move || {
            let log = ReadOnlyCommitLog::open(&root, commit_log.as_deref())?;
            let (files, extent) = read_store_state(&root, &log)?;
            Ok::<_, BackupError>((log, files, extent))
        })
        .await?;

        let empty_manifest = BackupManifest::default();
        let last = self
            .last_backup
            .as_ref()
            .map_or(&empty_manifest, |(_, manifest)| manifest);
        let mut next = BackupManifest {
            version: VERSION,
            dledger: log.is_dledger(),
            // If the clock was set back, the newest backup must still be the last one.
            time: now_ms.max(last.time + 1),
            ..BackupManifest::default()
        };

        // Decide how much of the last backup's log is still valid.
        let continuity = compare_logs(repository, &log, &extent, last).await?;
        let (valid_part_count, missed_range) = match continuity {
            BackupLogContinuity::Continues(part_count) => (part_count, None),
            BackupLogContinuity::StoreLags => {
                self.last_backup_by_this_process = None;
                return Ok(Some(BackupCreateOutcome {
                    time_ms: last.time,
                    uploaded_bytes: 0,
                    saved_phy_offsets: last.start()..last.end_phy_offset,
                    expired_unsaved_phy_offsets: None,
                    lagging_store_end_phy_offset: Some(extent.range.end),
                }));
            }
            BackupLogContinuity::SavedLogExpired
                if self.wrote_newest() || !repository.has_conflict(last).await? =>
            {
                let gap = last.end_phy_offset..extent.range.start;
                (0, (!gap.is_empty()).then_some(gap))
            }
            BackupLogContinuity::Diverged
                if has_same_start(repository, &log, &extent, last).await? =>
            {
                (0, None)
            }
            BackupLogContinuity::SavedLogExpired | BackupLogContinuity::Diverged => {
                self.last_backup_by_this_process = None;
                repository.mark_conflict(last).await?;
                return Err(BackupError::OtherLog {
                    url: repository.url(),
                    path: self.root.clone(),
                });
            }
        };
        next.continuous_since = if valid_part_count < last.log.len() {
            next.time
        } else {
            last.continuous_since
        };

        // Upload the small files that have changed or are missing from the repository.
        let is_object_check_due = self.last_backup_by_this_process.is_none()
            || now_ms.abs_diff(self.last_object_reupload_ms) >= CHECK_INTERVAL_MS;
        let missing_objects = if is_object_check_due {
            find_missing_objects(repository, last).await?
        } else {
            BTreeSet::new()
        };
        let mut uploaded_bytes =
            upload_files(repository, files, last, &missing_objects, &mut next).await?;

        // Reuse the saved parts that the store still has, and replace those that are missing.
        let size = extent.segment_size;
        let range = &extent.range;
        let valid_parts = &last.log[..valid_part_count];
        let expired_count = valid_parts.partition_point(|part| part.range().end <= range.start);
        let live_parts = &valid_parts[expired_count..];
        let (reused_count, new_ranges) =
            new_parts(live_parts, range.start, range.end, size, MAX_PART);
        next.log = live_parts[..reused_count].to_vec();
        let Some(reuploaded_bytes) =
            reupload_missing_parts(repository, &log, size, &missing_objects, &mut next).await?
        else {
            return Ok(None);
        };
        uploaded_bytes += reuploaded_bytes;
        if is_object_check_due {
            self.last_object_reupload_ms = now_ms;
        }

        // Upload the rest of the log.
        let Some(parts) = upload_parts(repository, &log, size, new_ranges, next.time).await? else {
            return Ok(None);
        };
        uploaded_bytes += parts.iter().map(|part| part.object.length).sum::<u64>();
        next.log.extend(parts);
        next.segment_size = size;
        next.end_phy_offset = next.log.last().map_or(range.start, |part| part.range().end);

        // The next backup uses the checksum of the tail to recognize this log.
        let tail_range = tail(next.start(), next.end_phy_offset, size);
        let Some(tail_bytes) = blocking(move || log.read(size.max(1), tail_range)).await? else {
            return Ok(None);
        };
        next.tail_checksum = checksum(&normalized(&tail_bytes, next.dledger));

        let outcome_of = |manifest: &BackupManifest, uploaded_bytes| BackupCreateOutcome {
            time_ms: manifest.time,
            uploaded_bytes,
            saved_phy_offsets: manifest.start()..manifest.end_phy_offset,
            expired_unsaved_phy_offsets: missed_range,
            lagging_store_end_phy_offset: None,
        };

        // If only the time differs, the last backup remains the newest.
        let next_at_last_time = BackupManifest {
            time: last.time,
            ..next.clone()
        };
        if next_at_last_time == *last {
            let outcome = outcome_of(last, uploaded_bytes);
            self.last_backup_by_this_process =
                self.last_backup.as_ref().map(|(name, _)| name.clone());
            return Ok(Some(outcome));
        }

        // The manifest is written last, so that the backup is either complete or does not exist.
        let (name, bytes) = next.encode().map_err(BackupError::Encode)?;
        uploaded_bytes += bytes.len() as u64;
        repository.put(&name, bytes).await?;

        let outcome = outcome_of(&next, uploaded_bytes);
        self.last_backup_by_this_process = Some(name.clone());
        self.last_backup = Some((name, next));
        Ok(Some(outcome))
    }
}

/// Adds the small files to `next`, and uploads those that have changed since `last` or are among
/// `missing_objects`. Returns the number of uploaded bytes.
async fn upload_files(
    repository: &BackupRepository,
    files: BTreeMap<String, Vec<u8>>,
    last: &BackupManifest,
    missing_objects: &BTreeSet<String>,
    next: &mut BackupManifest,
) -> Result<u64, BackupError> {
    let mut uploaded_bytes = 0;
    for (path, bytes) in files {
        let object = match last.files.get(&path) {
            Some(saved_object) if saved_object.matches_content(&bytes) => saved_object.clone(),
            _ => BackupObjectDescriptor::of(next.time, &bytes),
        };

        let name = object_name(object.backup_time_ms, &path);
        if object.backup_time_ms == next.time || missing_objects.contains(&name) {
            uploaded_bytes += object.length;
            repository.put(&name, bytes).await?;
        }
        next.files.insert(path, object);
    }
    Ok(uploaded_bytes)
}

/// Uploads again the log parts of `next` that are among `missing_objects`.
///
/// Returns the number of uploaded bytes, or `None` if a log file was deleted in the meantime.
async fn reupload_missing_parts(
    repository: &BackupRepository,
    log: &ReadOnlyCommitLog,
    segment_size: u64,
    missing_objects: &BTreeSet<String>,
    next: &mut BackupManifest,
) -> Result<Option<u64>, BackupError> {
    let mut uploaded_bytes = 0;
    for part in &mut next.log {
        let name = part.name();
        if !missing_objects.contains(&name) {
            continue;
        }

        let log = log.clone();
        let range = part.range();
        let Some(bytes) = blocking(move || log.read(segment_size, range)).await? else {
            return Ok(None);
        };
        if !part.object.matches_content(&bytes) {
            if !next.dledger {
                return Err(repository.damaged(&name, BackupObjectDamage::Irreplaceable));
            }
            // The part was saved before a restore, which has changed its headers.
            part.object = BackupObjectDescriptor::of(next.time, &bytes);
        }

        uploaded_bytes += part.object.length;
        repository.put(&part.name(), bytes).await?;
    }
    Ok(Some(uploaded_bytes))
}

/// Uploads each of these ranges of the log as a part, and reports the progress. Returns `None` if a
/// log file was deleted in the meantime.
async fn upload_parts(
    repository: &BackupRepository,
    log: &ReadOnlyCommitLog,
    segment_size: u64,
    ranges: Vec<Range<u64>>,
    time: i64,
) -> Result<Option<Vec<BackupCommitLogPart>>, BackupError> {
    let mut advance = repository.track(ranges.iter().map(|range| range.end - range.start).sum());
    let uploads = futures::stream::iter(ranges)
        .map(|range| upload(repository, log, segment_size, range, time))
        .buffered(CONCURRENT_TRANSFERS)
        .map_ok(|part| part.inspect(|part| advance(part.object.length)));
    let parts = uploads
        .try_collect::<Vec<Option<BackupCommitLogPart>>>()
        .await?;
    Ok(parts.into_iter().collect())
}

/// Returns the names of the objects of a backup that are no longer in the repository.
async fn find_missing_objects(
    repository: &BackupRepository,
    last: &BackupManifest,
) -> Result<BTreeSet<String>, BackupError> {
    let mut missing: BTreeSet<String> = last.objects().map(|(name, _)| name).collect();
    if !missing.is_empty() {
        for name in repository.list("objects", None).await? {
            missing.remove(&name);
        }
    }
    Ok(missing)
}

/// Determines how the store's log relates to the log of the last backup.
async fn compare_logs(
    repository: &BackupRepository,
    log: &ReadOnlyCommitLog,
    extent: &DurableCommitLogRange,
    last: &BackupManifest,
) -> Result<BackupLogContinuity, BackupError> {
    if is_prefix_of_backup(repository, log, extent, last).await? {
        return Ok(BackupLogContinuity::StoreLags);
    }

    let log = log.clone();
    let extent = extent.clone();
    let last = last.clone();
    blocking(move || check_continuity(&log, &extent, &last)).await
}

/// Whether the log ends earlier than that of the last backup, and is the same up to there.
async fn is_prefix_of_backup(
    repository: &BackupRepository,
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

    // Compare the last bytes of the store's log with the same range of the backup.
    let store_range = tail(extent.range.start.max(part.start_phy_offset), end, size);
    let object_range =
        store_range.start - part.start_phy_offset..store_range.end - part.start_phy_offset;
    let saved_bytes = repository.get_range(&part.name(), object_range).await?;
    let log = log.clone();
    let bytes = blocking(move || log.read(size, store_range)).await?;
    Ok(bytes.map(|bytes| normalized(&bytes, last.dledger))
        == Some(normalized(&saved_bytes, last.dledger)))
}

/// Whether the log begins like that of the last backup, which means that it was only truncated
/// within its first part. The saved part of a Raft log is never truncated.
async fn has_same_start(
    repository: &BackupRepository,
    log: &ReadOnlyCommitLog,
    extent: &DurableCommitLogRange,
    last: &BackupManifest,
) -> Result<bool, BackupError> {
    let size = last.segment_size;
    if last.dledger || extent.segment_size != size {
        return Ok(false);
    }

    let first_common_part = last
        .log
        .iter()
        .find(|part| extent.range.contains(&part.start_phy_offset));
    let Some(part) = first_common_part else {
        return Ok(false);
    };

    let length = RECORD_HEADER_BYTES.min(part.object.length);
    let saved_bytes = repository.get_range(&part.name(), 0..length).await?;
    let log = log.clone();
    let head = part.start_phy_offset..part.start_phy_offset + length;
    let bytes = blocking(move || log.read(size, head)).await?;
    Ok(bytes.is_some_and(|bytes| saved_bytes == bytes))
}

/// Compares the log of the last backup with the store.
fn check_continuity(
    log: &ReadOnlyCommitLog,
    extent: &DurableCommitLogRange,
    last: &BackupManifest,
) -> Result<BackupLogContinuity, BackupError> {
    if last.log.is_empty() {
        return Ok(BackupLogContinuity::Continues(0));
    }
    let size = last.segment_size;
    if extent.segment_size != size {
        return Ok(BackupLogContinuity::Diverged);
    }

    // Usually the store still has the tail of the saved log.
    match log.read(size, tail(last.start(), last.end_phy_offset, size))? {
        Some(bytes) if checksum(&normalized(&bytes, last.dledger)) == last.tail_checksum => {
            return Ok(BackupLogContinuity::Continues(last.log.len()));
        }
        None if extent.range.start >= last.end_phy_offset => {
            return Ok(BackupLogContinuity::SavedLogExpired);
        }
        _ => {}
    }

    // The log was truncated, for example on a slave whose master did not have its end. Find the
    // last part that is unchanged.
    for (index, part) in last.log.iter().enumerate().rev() {
        match log.read(size, part.range())? {
            Some(bytes) if part.object.matches_content(&bytes) => {
                return Ok(BackupLogContinuity::Continues(index + 1));
            }
            Some(_) => {}
            None => break,
        }
    }
    Ok(BackupLogContinuity::Diverged)
}

/// Reads all small files, and then the range of the log that can be saved.
fn read_store_state(
    root: &Path,
    log: &ReadOnlyCommitLog,
) -> Result<(BTreeMap<String, Vec<u8>>, DurableCommitLogRange), BackupError> {
    let mut files = BTreeMap::new();
    add_files(root, &mut files)?;

    // Like the broker, fall back to the `.bak` file if the users file is missing, empty or damaged.
    let path = root.join(USERS_FILE);
    let previous = read(&path.with_extension("json.bak"))?;
    let mut versions = Vec::from_iter(files.remove(USERS_FILE).into_iter().chain(previous));
    versions.retain(|text| !text.trim_ascii().is_empty());
    if !versions.is_empty() {
        let users = versions
            .into_iter()
            .find_map(without_logged_passwords)
            .ok_or(BackupError::DamagedUsers { path })?;
        files.insert(USERS_FILE.to_owned(), users);
    }

    // A dledger member records once a second how far its log can be saved. Wait for the next
    // record, because the log must contain everything that the files refer to.
    if log.is_dledger() && root.join(IN_USE_FILE).exists() {
        std::thread::sleep(POSITION_REFRESH_DELAY);
    }
    Ok((files, log.extent()?))
}

/// Adds the content of all small files, by their path in the store's directory.
fn add_files(root: &Path, files: &mut BTreeMap<String, Vec<u8>>) -> Result<(), BackupError> {
    for directory in STATE_DIRS {
        let directory_path = root.join(directory);
        for name in list_files_to_save(&directory_path)? {
            let path = directory_path.join(&name);

            // The newest timer progress may count messages as delivered that are not on disk yet, so
            // the synced progress is saved in its place.
            let synced_progress = if name == "newest" {
                let file = path.with_file_name("synced");
                store::synced_timer_progress(&file).map_err(BackupError::io("read", &file))?
            } else {
                None
            };

            if let Some(bytes) = read(&path)? {
                files.insert(
                    format!("{directory}/{name}"),
                    synced_progress.unwrap_or(bytes),
                );
            }
        }
    }
    Ok(())
}

/// Returns the names of the files in a state directory that belong in a backup, in the order in
/// which they must be read. A directory that does not exist has none.
fn list_files_to_save(directory: &Path) -> Result<Vec<String>, BackupError> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(BackupError::io("list", directory)(e)),
    };
    let mut names: Vec<String> = entries
        .map(|entry| Ok(entry?.file_name().into_string().unwrap_or_default()))
        .collect::<io::Result<_>>()
        .map_err(BackupError::io("list", directory))?;

    // The timer progress, in the file `newest`, comes first: it must not be newer than the timer
    // index.
    names.sort_unstable_by_key(|name| name != "newest");

    // A `.bak` file is the previous version of a file, a `.tmp` file is unfinished, and `synced` is
    // the timer progress that is used after a power failure.
    names.retain(|name| {
        !name.is_empty() && !name.ends_with(".bak") && !name.ends_with(".tmp") && name != "synced"
    });
    Ok(names)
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
        Ok(result) => result,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// Uploads a part of the log. Returns `None` if its file was deleted.
async fn upload(
    repository: &BackupRepository,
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
    repository.put(&part.name(), bytes).await?;
    Ok(Some(part))
}
