use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use store::{CorruptedRecords, DurableCommitLogRange, ReadOnlyCommitLog};

use crate::manifest::{
    BackupCommitLogPart, BackupManifest, BackupObjectDescriptor, NamedBackup, STATE_DIRS,
    USERS_FILE, VERSION, checksum, object_name,
};
use crate::plan::{
    MAX_PART, RECORD_HEADER_BYTES, file_start, normalized, overlap, plan_parts, tail,
    without_logged_passwords,
};
use crate::prune::prune_from;
use crate::upload::{LogUploader, blocking, find_corrupted_in_store};
use crate::{BackupError, BackupObjectDamage, BackupPruneSummary, BackupRepository};

/// A long-running backup process checks at this interval whether the repository still has all
/// objects of the newest backup. Objects can go missing if somebody moves or deletes them.
const CHECK_INTERVAL_MS: u64 = 3_600_000;
/// The maximum number of attempts at a backup. An attempt fails if retention deletes a file that
/// the attempt was about to read.
const ATTEMPTS: usize = 10;
/// How many intact bytes must be equal to recognize a log whose tail is corrupted. Zeros do not
/// count, because the padding of any log consists of them.
const MIN_EQUAL_BYTES: usize = 512;
/// The name of the marker file that exists while a broker uses the store.
const IN_USE_FILE: &str = "abort";
/// How long a backup waits for a running dledger member to record on disk how far its log is synced
/// and committed. The member records this position once a second.
const POSITION_REFRESH_DELAY: Duration = Duration::from_millis(1_500);

/// The store of a broker, which may be running.
#[derive(Debug)]
pub struct BackupSourceStore {
    root: PathBuf,
    commit_log_dir: Option<PathBuf>,
    /// The newest backup, with its name.
    last_backup: Option<(String, BackupManifest)>,
    /// The name of the backup that this process last wrote, or found to be up to date. It is `None`
    /// before the first backup, and while the store's log lags behind or differs from the log in
    /// the newest backup.
    last_backup_by_this_process: Option<String>,
    /// The time at which this process last checked the repository for missing objects and uploaded
    /// them again.
    last_object_reupload_ms: i64,
}

/// Result of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupCreateOutcome {
    /// Time of the newest backup.
    pub time_ms: i64,
    /// The number of bytes that were uploaded. If the store has not changed since the last backup,
    /// no new backup is made, and only objects that the repository had lost are uploaded.
    pub uploaded_bytes: u64,
    /// The saved part of the log.
    pub saved_phy_offsets: Range<u64>,
    /// The range of the log that retention deleted before it could be saved.
    pub expired_unsaved_phy_offsets: Option<Range<u64>>,
    /// The end of the store's log, if that log is only a prefix of the log in the newest backup.
    /// This happens while the broker copies its log from another broker. Nothing is saved until the
    /// store has caught up.
    pub lagging_store_end_phy_offset: Option<u64>,
    /// The records of which the backup has only a corrupted copy, each with the store's log file
    /// that contains them. Every backup checks whether the broker has repaired them.
    pub corrupted_records: Vec<(PathBuf, CorruptedRecords)>,
}

/// How the store's log relates to the log of the last backup.
enum BackupLogContinuity {
    /// The store's log continues the log of the backup. The backup has saved the log in parts, and
    /// the value is the number of leading parts that are unchanged in the store.
    Continues(usize),
    /// Retention has deleted the whole saved range of the log from the store.
    SavedLogExpired,
    /// The store's log is only a prefix of the saved log. This means that the broker is still
    /// copying the log from another broker of its group.
    StoreLags,
    /// None of the saved parts is unchanged in the store. Either the store contains a different
    /// log, or its log was truncated within the first saved part.
    Diverged,
}

impl BackupSourceStore {
    /// Describes the store in `root`, which is the broker's `storePathRootDir`. `commit_log` is the
    /// broker's `storePathCommitLog` or `storePathDLedgerCommitLog`, if that key is set.
    pub fn new(root: PathBuf, commit_log: Option<PathBuf>) -> Self {
        Self {
            root,
            commit_log_dir: commit_log,
            last_backup: None,
            last_backup_by_this_process: None,
            last_object_reupload_ms: 0,
        }
    }

    /// Makes a backup. Data that an earlier backup already contains is not uploaded again.
    pub async fn back_up(
        &mut self,
        repository: &BackupRepository,
        now_ms: i64,
    ) -> Result<BackupCreateOutcome, BackupError> {
        if self.last_backup_by_this_process.is_none() {
            // The cached backup is not yet known to belong to this store. It may be a backup of a
            // different log, and the user may since have moved that backup out of the repository.
            // So forget the cached backup, and list the repository again.
            self.last_backup = None;
        }

        // Load the newest backup, if the repository has one that is newer than the cached backup.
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
        Err(BackupError::OvertakenByRetention)
    }

    /// Whether the newest backup is the one that this process last wrote or found to be up to date.
    /// If so, it is known to be a backup of this store.
    fn is_newest_backup_of_this_store(&self) -> bool {
        self.last_backup
            .as_ref()
            .is_some_and(|(name, _)| self.last_backup_by_this_process.as_ref() == Some(name))
    }

    /// Like [`crate::prune()`], but spares the backups that may have messages which this store
    /// lacks. These are the backups from before the last gap or truncation in the log, or all
    /// backups if the newest one is not known to come from this store.
    pub async fn prune(
        &self,
        repository: &BackupRepository,
        since_ms: i64,
        now_ms: i64,
    ) -> Result<BackupPruneSummary, BackupError> {
        match &self.last_backup {
            Some((_, last)) if self.is_newest_backup_of_this_store() => {
                prune_from(repository, last.continuous_since, since_ms, now_ms).await
            }
            _ => Ok(BackupPruneSummary::default()),
        }
    }

    /// Gives the newest backup a name. The name protects the backup from [`crate::prune()`] until
    /// `keep_until`.
    pub async fn name_newest_backup(
        &self,
        repository: &BackupRepository,
        name: &str,
        id: &str,
        keep_until: Option<i64>,
    ) -> Result<NamedBackup, BackupError> {
        let no_backup = || BackupError::NoBackup {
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

    /// Makes one attempt at a backup of the store. A backup consists of objects in the repository:
    /// the store's metadata files, the commit log cut into *parts*, and a manifest that lists these
    /// objects. The objects of the last backup are reused where possible.
    ///
    /// No new backup is written if nothing has changed, or if the store's log is only a prefix of
    /// the log in the last backup. The outcome then describes the last backup.
    ///
    /// Returns `None` if the broker's retention deleted a log file before the file was read, or if
    /// the log was truncated while it was read. The caller must then try again.
    ///
    /// # Errors
    ///
    /// Besides I/O errors, returns [`BackupError::OtherLog`] if there is a *conflict*: the backups
    /// in the repository were made from a different commit log than this store's.
    async fn attempt(
        &mut self,
        repository: &BackupRepository,
        now_ms: i64,
    ) -> Result<Option<BackupCreateOutcome>, BackupError> {
        let (log, metadata_files, extent) = self.read_store().await?;
        let empty_manifest = BackupManifest::default();
        let last_manifest = self
            .last_backup
            .as_ref()
            .map_or(&empty_manifest, |(_, manifest)| manifest);

        // Reject a store with a different log. Record the conflict in the repository, so that later
        // attempts still reject the store when retention has made a comparison impossible.
        let continuity = compare_logs(repository, &log, &extent, last_manifest).await?;
        let is_same_log = self
            .is_same_log(repository, &log, &extent, last_manifest, &continuity)
            .await?;
        if !is_same_log {
            self.last_backup_by_this_process = None;
            repository.mark_conflict(last_manifest).await?;
            return Err(BackupError::OtherLog {
                url: repository.url(),
                path: self.root.clone(),
            });
        }

        // Count the parts of the last backup that still match the store's log. Also find the range,
        // if any, that retention deleted before it could be saved.
        let (valid_part_count, expired_unsaved_range) = match continuity {
            BackupLogContinuity::Continues(part_count) => (part_count, None),
            BackupLogContinuity::Diverged => (0, None),
            BackupLogContinuity::SavedLogExpired => {
                let gap = last_manifest.end_phy_offset..extent.range.start;
                (0, (!gap.is_empty()).then_some(gap))
            }
            // The last backup has more of the log than the store, so there is nothing to save.
            BackupLogContinuity::StoreLags => {
                self.last_backup_by_this_process = None;
                return Ok(Some(BackupCreateOutcome {
                    time_ms: last_manifest.time,
                    uploaded_bytes: 0,
                    saved_phy_offsets: last_manifest.start()..last_manifest.end_phy_offset,
                    expired_unsaved_phy_offsets: None,
                    lagging_store_end_phy_offset: Some(extent.range.end),
                    corrupted_records: corrupted_records(&log, last_manifest),
                }));
            }
        };
        let mut new_manifest =
            begin_manifest(last_manifest, valid_part_count, log.is_dledger(), now_ms);

        // Check whether the repository has lost objects of the last backup. Check at once if this
        // process has not yet made or confirmed a backup, and otherwise periodically.
        let is_object_check_due = self.last_backup_by_this_process.is_none()
            || now_ms.abs_diff(self.last_object_reupload_ms) >= CHECK_INTERVAL_MS;
        let missing_objects = if is_object_check_due {
            find_missing_objects(repository, last_manifest).await?
        } else {
            BTreeSet::new()
        };

        // Upload the metadata files that have changed or are missing from the repository.
        let mut uploaded_bytes = upload_files(
            repository,
            metadata_files,
            last_manifest,
            &missing_objects,
            &mut new_manifest,
        )
        .await?;

        // Decide which saved parts to reuse, and which ranges of the log to upload.
        let valid_parts = &last_manifest.log[..valid_part_count];
        let (reused_parts, ranges_to_upload) = plan_log_upload(valid_parts, &extent);
        new_manifest.log = reused_parts;
        new_manifest.segment_size = extent.segment_size;
        inherit_findings(last_manifest, valid_parts, &extent, &mut new_manifest);
        let mut uploader = LogUploader {
            repository,
            log: &log,
            saved_parts: valid_parts,
            manifest: &mut new_manifest,
            unverified_files: BTreeSet::new(),
            uploaded_bytes: 0,
        };

        // If a reused part is missing from the repository, upload that part again.
        if reupload_missing_parts(&mut uploader, &missing_objects)
            .await?
            .is_none()
        {
            return Ok(None);
        }
        if is_object_check_due {
            self.last_object_reupload_ms = now_ms;
        }

        // Upload the ranges of the log that no reused part covers, and those that were repaired.
        let Some(log_bytes) = upload_rest_of_log(uploader, &extent, &ranges_to_upload).await?
        else {
            return Ok(None);
        };
        uploaded_bytes += log_bytes;

        // If a slave has truncated its log meanwhile, the removed records look corrupted.
        if !new_manifest.corrupted.is_empty() {
            let owned_log = log.clone();
            let current_extent = blocking(move || owned_log.extent()).await?;
            if current_extent.range.end < extent.range.end {
                return Ok(None);
            }
        }

        // The manifest is written last, so that the backup is either complete or does not exist.
        self.write_manifest_if_changed(
            repository,
            &log,
            new_manifest,
            uploaded_bytes,
            expired_unsaved_range,
        )
        .await
        .map(Some)
    }

    /// Opens the store's log, and reads the metadata files and the durable range of the log.
    ///
    /// The files are read before the range. In this order, the saved log contains every message
    /// that the saved consumer offsets point to.
    async fn read_store(
        &self,
    ) -> Result<
        (
            ReadOnlyCommitLog,
            BTreeMap<String, Vec<u8>>,
            DurableCommitLogRange,
        ),
        BackupError,
    > {
        let root = self.root.clone();
        let commit_log = self.commit_log_dir.clone();
        blocking(move || {
            let log = ReadOnlyCommitLog::open(&root, commit_log.as_deref())?;
            let (metadata_files, extent) = read_store_state(&root, &log)?;
            Ok::<_, BackupError>((log, metadata_files, extent))
        })
        .await
    }

    /// Whether the backup `last_manifest` was made from the store's `log`, and not from a different
    /// commit log. `continuity` is the result of [`compare_logs`].
    async fn is_same_log(
        &self,
        repository: &BackupRepository,
        log: &ReadOnlyCommitLog,
        extent: &DurableCommitLogRange,
        last_manifest: &BackupManifest,
        continuity: &BackupLogContinuity,
    ) -> Result<bool, BackupError> {
        match continuity {
            BackupLogContinuity::Continues(_) | BackupLogContinuity::StoreLags => Ok(true),
            // Retention has deleted the whole saved range from the store, so the saved log and the
            // store's log cannot be compared. Assume that they are the same log if the last backup
            // is known to come from this store, or if no earlier attempt has recorded a conflict.
            BackupLogContinuity::SavedLogExpired => Ok(self.is_newest_backup_of_this_store()
                || !repository.has_conflict(last_manifest).await?),
            // No saved part matches. If both logs start with the same record, the store has the
            // same log as the backup, but was truncated within the first saved part.
            BackupLogContinuity::Diverged => {
                starts_with_same_record(repository, log, extent, last_manifest).await
            }
        }
    }

    /// Completes a backup by writing `new_manifest`, unless nothing has changed since the last
    /// backup. `log`, `uploaded_bytes` and `expired_unsaved_range` are needed only for the outcome.
    async fn write_manifest_if_changed(
        &mut self,
        repository: &BackupRepository,
        log: &ReadOnlyCommitLog,
        new_manifest: BackupManifest,
        mut uploaded_bytes: u64,
        expired_unsaved_range: Option<Range<u64>>,
    ) -> Result<BackupCreateOutcome, BackupError> {
        let empty_manifest = BackupManifest::default();
        let last_manifest = self
            .last_backup
            .as_ref()
            .map_or(&empty_manifest, |(_, manifest)| manifest);
        let outcome_of = |manifest: &BackupManifest, uploaded_bytes| BackupCreateOutcome {
            time_ms: manifest.time,
            uploaded_bytes,
            saved_phy_offsets: manifest.start()..manifest.end_phy_offset,
            expired_unsaved_phy_offsets: expired_unsaved_range,
            lagging_store_end_phy_offset: None,
            corrupted_records: corrupted_records(log, manifest),
        };

        // If the new manifest differs from the last manifest only in its time, nothing has changed.
        // Write no manifest then, so that the last backup remains the newest.
        let new_manifest_with_last_time = BackupManifest {
            time: last_manifest.time,
            ..new_manifest.clone()
        };
        if new_manifest_with_last_time == *last_manifest {
            let outcome = outcome_of(last_manifest, uploaded_bytes);
            self.last_backup_by_this_process =
                self.last_backup.as_ref().map(|(name, _)| name.clone());
            return Ok(outcome);
        }

        let (name, bytes) = new_manifest.encode().map_err(BackupError::Encode)?;
        uploaded_bytes += bytes.len() as u64;
        repository.put(&name, bytes).await?;

        let outcome = outcome_of(&new_manifest, uploaded_bytes);
        self.last_backup_by_this_process = Some(name.clone());
        self.last_backup = Some((name, new_manifest));
        Ok(outcome)
    }
}

/// Returns the manifest of the backup that follows `last`, still without files and without a log.
/// `valid_part_count` is the number of parts of `last` that still match the store's log.
fn begin_manifest(
    last: &BackupManifest,
    valid_part_count: usize,
    is_dledger: bool,
    now_ms: i64,
) -> BackupManifest {
    // Backups are ordered by time, so the new backup must be later than the last backup, even if
    // the clock was set back.
    let time = now_ms.max(last.time + 1);

    // If some saved parts are no longer valid, the log has a gap or was truncated. The new backup
    // then begins a new series of continuous backups.
    let continuous_since = if valid_part_count < last.log.len() {
        time
    } else {
        last.continuous_since
    };

    BackupManifest {
        version: VERSION,
        dledger: is_dledger,
        time,
        continuous_since,
        ..BackupManifest::default()
    }
}

/// Copies from the backup `last` to `next` what is known about the records in `valid_parts`, the
/// parts that still match the store's log.
fn inherit_findings(
    last: &BackupManifest,
    valid_parts: &[BackupCommitLogPart],
    extent: &DurableCommitLogRange,
    next: &mut BackupManifest,
) {
    let valid_end = valid_parts.last().map_or(0, |part| part.range().end);
    if last.verified_end <= valid_end {
        next.verified_end = last.verified_end;
    }

    next.corrupted.clone_from(&last.corrupted);
    next.corrupted
        .retain(|entry| (extent.range.start..valid_end).contains(&entry.range.start));
}

/// Returns the corrupted records of a backup, each with the file of `log` that contains them.
fn corrupted_records(
    log: &ReadOnlyCommitLog,
    manifest: &BackupManifest,
) -> Vec<(PathBuf, CorruptedRecords)> {
    let mut files_and_records = Vec::new();
    for entry in &manifest.corrupted {
        let file = file_start(entry.range.start, manifest.segment_size);
        let records = CorruptedRecords {
            range: entry.range.clone(),
            first_message: entry.first_message.clone(),
        };
        files_and_records.push((log.dir().join(format!("{file:020}")), records));
    }
    files_and_records
}

/// Adds the store's metadata files to the manifest `next`. Uploads each file that has changed since
/// the backup `last`, or whose object is in `missing_objects`. Returns the number of uploaded
/// bytes.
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

        // Each object carries the time of the backup that first uploaded it. If that time is the
        // time of the new backup `next`, the file has changed, and the object must be uploaded.
        let name = object_name(object.backup_time_ms, &path);
        if object.backup_time_ms == next.time || missing_objects.contains(&name) {
            uploaded_bytes += object.length;
            repository.put(&name, bytes).await?;
        }
        next.files.insert(path, object);
    }
    Ok(uploaded_bytes)
}

/// Returns the saved parts that a new backup reuses, and the ranges of the log that it must upload.
///
/// A part in `valid_parts` is reused only if the store still has the part's range of the log. Small
/// parts at the end of the saved log are not reused. Their ranges are merged into the ranges to
/// upload.
fn plan_log_upload(
    valid_parts: &[BackupCommitLogPart],
    extent: &DurableCommitLogRange,
) -> (Vec<BackupCommitLogPart>, Vec<Range<u64>>) {
    let Range { start, end } = extent.range;
    let expired_count = valid_parts.partition_point(|part| part.range().end <= start);
    let live_parts = &valid_parts[expired_count..];

    let (reused_count, ranges_to_upload) =
        plan_parts(live_parts, start, end, extent.segment_size, MAX_PART);
    (live_parts[..reused_count].to_vec(), ranges_to_upload)
}

/// Uploads `ranges` of the log as new parts of the backup, and completes the description of the log
/// in the new manifest. `extent` describes the durable range of the store's log.
///
/// Returns the number of uploaded bytes, or `None` if a log file was deleted in the meantime.
async fn upload_rest_of_log(
    mut uploader: LogUploader<'_>,
    extent: &DurableCommitLogRange,
    ranges: &[Range<u64>],
) -> Result<Option<u64>, BackupError> {
    if uploader.append(ranges).await?.is_none() || uploader.refresh().await?.is_none() {
        return Ok(None);
    }

    let segment_size = extent.segment_size;
    let log = uploader.log.clone();
    let manifest = uploader.manifest;
    manifest.end_phy_offset = manifest
        .log
        .last()
        .map_or(extent.range.start, |part| part.range().end);

    // The next backup uses the checksum of the tail to recognize this log.
    let tail_range = tail(manifest.start(), manifest.end_phy_offset, segment_size);
    let Some(tail_bytes) = blocking(move || log.read(segment_size.max(1), tail_range)).await?
    else {
        return Ok(None);
    };
    manifest.tail_checksum = checksum(&normalized(&tail_bytes, manifest.dledger));
    Ok(Some(uploader.uploaded_bytes))
}

/// Uploads again the log parts that the new manifest lists but the repository has lost. Each part
/// is a range of the commit log that is stored as one object. `missing_objects` has the names of
/// the lost objects.
///
/// Returns `None` if the broker has meanwhile deleted a log file that is needed.
///
/// # Errors
///
/// Fails if the store's bytes in the range of a lost part differ from the bytes that were saved. A
/// dledger log is exempt, because a restore rewrites the headers of its entries. So is a part that
/// was saved with corrupted records. In these cases, the store's current bytes are uploaded.
async fn reupload_missing_parts(
    uploader: &mut LogUploader<'_>,
    missing_objects: &BTreeSet<String>,
) -> Result<Option<()>, BackupError> {
    let repository = uploader.repository;
    let manifest = &mut *uploader.manifest;
    let segment_size = manifest.segment_size;

    for part in &mut manifest.log {
        let name = part.name();
        if !missing_objects.contains(&name) {
            continue;
        }

        let log = uploader.log.clone();
        let range = part.range();
        let Some(bytes) = blocking(move || log.read(segment_size, range)).await? else {
            return Ok(None);
        };
        if !part.object.matches_content(&bytes) {
            let mut entries = manifest.corrupted.iter();
            let was_corrupted = entries.any(|entry| overlap(&entry.range, &part.range()).is_some());
            if !manifest.dledger && !was_corrupted {
                return Err(repository.damaged(&name, BackupObjectDamage::Irreplaceable));
            }

            // Save the current bytes as a new object. They may also differ because of corruption,
            // so their file must be verified.
            part.object = BackupObjectDescriptor::of(manifest.time, &bytes);
            let file = file_start(part.start_phy_offset, segment_size);
            uploader.unverified_files.insert(file);
        }

        uploader.uploaded_bytes += part.object.length;
        repository.put(&part.name(), bytes).await?;
    }
    Ok(Some(()))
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

    let owned_log = log.clone();
    let owned_extent = extent.clone();
    let owned_last = last.clone();
    let continuity =
        blocking(move || check_continuity(&owned_log, &owned_extent, &owned_last)).await?;

    let part_count = last.log.len();
    let seems_truncated = match continuity {
        BackupLogContinuity::Continues(valid_count) => valid_count < part_count,
        BackupLogContinuity::Diverged => true,
        BackupLogContinuity::SavedLogExpired | BackupLogContinuity::StoreLags => false,
    };
    if seems_truncated && tails_differ_only_by_corruption(repository, log, extent, last).await? {
        return Ok(BackupLogContinuity::Continues(part_count));
    }
    Ok(continuity)
}

/// Whether the store has the last bytes of the log in the backup `last`, except where the store or
/// the backup is corrupted. Such a difference does not mean that the log was truncated.
///
/// Corrupted bytes are no evidence that the logs are the same. So the comparison continues
/// backwards until it has found [`MIN_EQUAL_BYTES`], and fails if the logs have fewer.
async fn tails_differ_only_by_corruption(
    repository: &BackupRepository,
    log: &ReadOnlyCommitLog,
    extent: &DurableCommitLogRange,
    last: &BackupManifest,
) -> Result<bool, BackupError> {
    let size = last.segment_size;
    if extent.segment_size != size || extent.range.end < last.end_phy_offset {
        return Ok(false);
    }

    let mut corrupted = Vec::from_iter(last.corrupted_ranges());
    let mut verified_files = BTreeSet::new();
    let mut end = last.end_phy_offset;
    let mut equal_count = 0;

    while equal_count < MIN_EQUAL_BYTES {
        let window = tail(last.start(), end, size);
        if window.is_empty() {
            return Ok(false);
        }

        let Some(saved_bytes) = find_saved_bytes(repository, last, &window).await? else {
            return Ok(false);
        };
        let owned_log = log.clone();
        let read_range = window.clone();
        let store_bytes = blocking(move || owned_log.read(size, read_range)).await?;
        let Some(store_bytes) = store_bytes.filter(|bytes| bytes.len() == saved_bytes.len()) else {
            return Ok(false);
        };

        // The store may have another log, in which only the start of a file is a known record
        // boundary.
        let file = file_start(window.start, size);
        if verified_files.insert(file) {
            let file_range = file..extent.range.end.min(file + size);
            let corrupted_in_store = find_corrupted_in_store(log, size, file_range).await?;
            corrupted.extend(corrupted_in_store.into_iter().map(|records| records.range));
        }

        // The next window ends before this one, and skips a corrupted range that extends backwards.
        end = window.start;
        let normalized_saved = normalized(&saved_bytes, last.dledger);
        let normalized_store = normalized(&store_bytes, last.dledger);
        for (index, position) in window.enumerate() {
            if let Some(range) = corrupted.iter().find(|range| range.contains(&position)) {
                end = end.min(range.start);
            } else if saved_bytes[index] == store_bytes[index] {
                equal_count += usize::from(saved_bytes[index] != 0);
            } else if normalized_saved[index] != normalized_store[index] {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Downloads `range` of the log in `backup`. Returns `None` if one of its parts is lost.
async fn find_saved_bytes(
    repository: &BackupRepository,
    backup: &BackupManifest,
    range: &Range<u64>,
) -> Result<Option<Vec<u8>>, BackupError> {
    let mut saved_bytes = Vec::new();
    for part in &backup.log {
        if let Some(common) = overlap(&part.range(), range) {
            let Some(bytes) = repository.find_in_part(part, &common).await? else {
                return Ok(None);
            };
            saved_bytes.extend(bytes);
        }
    }
    Ok(Some(saved_bytes))
}

/// Whether the store's `log` is a proper prefix of the log in `last_backup`. That is the case if
/// the store's log ends earlier, and its last bytes equal the saved bytes at the same position. An
/// empty log that ends earlier also counts as a prefix.
///
/// `extent` describes the durable range of the store's log.
async fn is_prefix_of_backup(
    repository: &BackupRepository,
    log: &ReadOnlyCommitLog,
    extent: &DurableCommitLogRange,
    last_backup: &BackupManifest,
) -> Result<bool, BackupError> {
    let segment_size = last_backup.segment_size;
    let store_end = extent.range.end;
    if store_end >= last_backup.end_phy_offset {
        return Ok(false);
    }
    if extent.range.is_empty() {
        return Ok(true);
    }

    // A backup saves the log in parts. Find the part that covers the position of the store's last
    // byte. Without that part, there is nothing to compare.
    let Some(part) = last_backup
        .log
        .iter()
        .find(|part| part.range().contains(&(store_end - 1)))
    else {
        return Ok(false);
    };

    // If the store's log files have another size than the saved files, the store has a different
    // log.
    if extent.segment_size != segment_size {
        return Ok(false);
    }

    // Compare the last bytes of the store's log with the same range of the backup.
    let store_range = tail(
        extent.range.start.max(part.start_phy_offset),
        store_end,
        segment_size,
    );
    let range_in_part =
        store_range.start - part.start_phy_offset..store_range.end - part.start_phy_offset;
    let saved_bytes = repository.get_range(&part.name(), range_in_part).await?;
    let log = log.clone();
    let store_bytes = blocking(move || log.read(segment_size, store_range)).await?;
    // `read` returns `None` if the store does not have the log file with these bytes.
    let Some(store_bytes) = store_bytes else {
        return Ok(false);
    };

    // A restore rewrites the headers in a dledger log. `normalized` hides that difference.
    let is_dledger = last_backup.dledger;
    Ok(normalized(&store_bytes, is_dledger) == normalized(&saved_bytes, is_dledger))
}

/// Whether the store's log and the last backup have the same record header at their first common
/// position. That position is the start of the first saved part that still lies within the store's
/// log.
///
/// This distinguishes two ways in which the logs can diverge. If the headers are equal, the store
/// still has the same log, which was only truncated within that part. Otherwise the store has a
/// different log.
///
/// Always `false` for a dledger log, because its saved entries are committed and never truncated.
async fn starts_with_same_record(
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

/// Compares the log in `last_backup` with the store's `log`. A backup saves the log as a sequence
/// of *parts*. If the store's log continues the saved log, the result is `Continues(n)`, which says
/// that the first `n` parts are unchanged in the store.
///
/// `extent` describes the durable range of the store's log. This function never returns
/// [`BackupLogContinuity::StoreLags`]: the caller has already checked that the store's log is not
/// just a prefix of the saved log.
fn check_continuity(
    log: &ReadOnlyCommitLog,
    extent: &DurableCommitLogRange,
    last_backup: &BackupManifest,
) -> Result<BackupLogContinuity, BackupError> {
    if last_backup.log.is_empty() {
        return Ok(BackupLogContinuity::Continues(0));
    }

    // If the store's log files have another size than the saved files, the store has a different
    // log.
    let segment_size = last_backup.segment_size;
    if extent.segment_size != segment_size {
        return Ok(BackupLogContinuity::Diverged);
    }

    // First compare only the *tail*, the last bytes of the saved log. Usually the store has the
    // same bytes, and then all parts are unchanged. `read` returns `None` if the store does not
    // have the log file with these bytes.
    let saved_tail = tail(
        last_backup.start(),
        last_backup.end_phy_offset,
        segment_size,
    );
    match log.read(segment_size, saved_tail)? {
        Some(bytes)
            if checksum(&normalized(&bytes, last_backup.dledger)) == last_backup.tail_checksum =>
        {
            return Ok(BackupLogContinuity::Continues(last_backup.log.len()));
        }
        // Retention has deleted the whole saved range from the store.
        None if extent.range.start >= last_backup.end_phy_offset => {
            return Ok(BackupLogContinuity::SavedLogExpired);
        }
        _ => {}
    }

    // The saved tail is different or missing in the store, so the store's log may have been
    // truncated. That happens, for example, on a slave that had more messages than its new master.
    // Search backwards for the last unchanged part, and stop at the first log file that the store
    // does not have.
    for (index, part) in last_backup.log.iter().enumerate().rev() {
        match log.read(segment_size, part.range())? {
            Some(bytes) if part.object.matches_content(&bytes) => {
                return Ok(BackupLogContinuity::Continues(index + 1));
            }
            Some(_) => {}
            None => break,
        }
    }
    Ok(BackupLogContinuity::Diverged)
}

/// Reads the store's metadata files (topics, groups, offsets, timers and users), and then
/// determines the range of the log that can be saved. The files are keyed by their path relative to
/// the store's directory.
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

    // The saved log must contain everything that the metadata files refer to. A dledger log is
    // saved only up to the position that the member has recorded on disk, and a running member
    // updates that position only once a second. So wait for the next update.
    if log.is_dledger() && root.join(IN_USE_FILE).exists() {
        std::thread::sleep(POSITION_REFRESH_DELAY);
    }
    Ok((files, log.extent()?))
}

/// Reads the metadata files in the store's state directories into `files`, keyed by their path
/// relative to `root`.
fn add_files(root: &Path, files: &mut BTreeMap<String, Vec<u8>>) -> Result<(), BackupError> {
    for directory in STATE_DIRS {
        let directory_path = root.join(directory);
        for name in list_files_to_save(&directory_path)? {
            let path = directory_path.join(&name);

            // Two files record how far timer messages have been delivered. The file `newest` may
            // count a timer as delivered before the resulting message is on disk, whereas the file
            // `synced` never does. So if `synced` has a record, back up that record in place of the
            // content of `newest`.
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

/// Returns the names of the files that must be backed up from a state directory, in the order in
/// which they must be read. Returns an empty list if the directory does not exist.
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

    // Put the file `newest` first, so that it is read first. It holds the delivery progress of
    // timer messages, which must not be newer than the timer index in the backup. (`false` sorts
    // before `true`.)
    names.sort_unstable_by_key(|name| name != "newest");

    // Skip previous versions, unfinished files and corrupted files. Also skip `synced`, which
    // `add_files` saves under the name `newest`. Names that are not valid UTF-8 appear here as
    // empty names, and are skipped too.
    let skipped_endings = [".bak", ".tmp", ".corrupted"];
    names.retain(|name| {
        let has_skipped_ending = skipped_endings.iter().any(|ending| name.ends_with(ending));
        !name.is_empty() && !has_skipped_ending && name != "synced"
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
