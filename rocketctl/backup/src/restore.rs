use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use store::CorruptedRecords;
use tokio::sync::mpsc;

use crate::manifest::{BackupCommitLogPart, BackupManifest, USERS_FILE, is_file_name, object_name};
use crate::plan::{self, add_rows};
use crate::records::{self, LogPiece};
use crate::upload::{CONCURRENT_TRANSFERS, blocking};
use crate::{BackupError, BackupRepository};

/// The staging directory. A restore first writes everything into this directory, so that no broker
/// can start with an incomplete store.
const STAGING_DIR: &str = "restoring";
/// The files that store the topics and the consumer groups. Each file name is paired with the name
/// of the JSON table that the file contains.
const METADATA_FILES: [(&str, &str); 2] = [
    ("config/topics.json", "topicConfigTable"),
    ("config/subscriptionGroup.json", "subscriptionGroupTable"),
];

/// The name to which a restore renames [`STAGING_DIR`] once everything is written. The restore then
/// moves the directory's content into place.
const COMPLETE_DIR: &str = "restored";

/// Restored files are accessible only to their owner, because they may contain passwords.
const FILE_MODE: u32 = 0o600;

/// Selects the backup or the point in time to restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    /// The newest backup.
    Newest,
    /// The state that the broker had at this time, in milliseconds since 1970.
    Time(i64),
    /// The backup with this name.
    Name(String),
}

impl From<Option<i64>> for RestorePoint {
    fn from(time: Option<i64>) -> Self {
        time.map_or(Self::Newest, Self::Time)
    }
}

/// Result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreSummary {
    /// The time at which the restored topics, consumer groups and consumer offsets were backed up.
    pub metadata_time_ms: i64,
    /// The log position just past the last message.
    pub end_phy_offset: u64,
    pub restored_bytes: u64,
}

/// Result of [`verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupVerifySummary {
    pub checked_object_count: usize,
    pub checked_bytes: u64,
    /// One sentence for each missing or damaged object.
    pub faults: Vec<String>,
    /// The records that were already corrupted when they were backed up.
    pub corrupted_records: Vec<CorruptedRecords>,
}

impl BackupVerifySummary {
    /// Counts the result of reading one object. Returns the object's content, or `None` if it is
    /// missing or damaged.
    fn count(&mut self, result: Result<Bytes, BackupError>) -> Result<Option<Bytes>, BackupError> {
        self.checked_object_count += 1;
        match result {
            Ok(bytes) => {
                self.checked_bytes += bytes.len() as u64;
                Ok(Some(bytes))
            }
            Err(fault @ BackupError::Damaged { .. }) => {
                self.faults.push(fault.to_string());
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

/// The times of all backups, oldest first.
pub async fn list(repository: &BackupRepository) -> Result<Vec<i64>, BackupError> {
    let names = repository.manifests(None).await?;
    Ok(names
        .iter()
        .filter_map(|name| BackupManifest::time_of(name))
        .collect())
}

/// Returns the sizes in bytes of the most recent backups, keyed by the time of the backup. `newest`
/// is the number of backups to include. A backup whose manifest cannot be read is left out.
pub async fn sizes(
    repository: &BackupRepository,
    newest: usize,
) -> Result<std::collections::BTreeMap<i64, u64>, BackupError> {
    let mut sizes = std::collections::BTreeMap::new();
    for name in repository.manifests(None).await?.iter().rev().take(newest) {
        if let Ok(manifest) = repository.manifest(name).await {
            let bytes = manifest.objects().map(|(_, object)| object.length).sum();
            sizes.insert(manifest.time, bytes);
        }
    }
    Ok(sizes)
}

/// Finds the backups that a restore to `point` needs, and returns their manifests as
/// `(metadata_backup, log_backup)`.
///
/// - `metadata_backup` provides the topics, groups and offsets. It is not newer than `point`.
/// - `log_backup` provides the messages. It is usually a later backup, because `metadata_backup`
///   lacks the messages that were stored between its own time and `point`. If no later backup is
///   suitable, both are the same backup.
async fn find_manifests(
    repository: &BackupRepository,
    point: &RestorePoint,
) -> Result<(BackupManifest, BackupManifest), BackupError> {
    let at_ms = match point {
        RestorePoint::Newest => None,
        RestorePoint::Time(time) => Some(*time),

        // A named backup is restored exactly as it is, so it serves as both backups.
        RestorePoint::Name(name) => {
            let unknown_name = || BackupError::NoName {
                url: repository.url(),
                name: name.clone(),
            };
            let named = repository.named(name).await?.ok_or_else(unknown_name)?;
            let manifest = repository.manifest(&named.manifest).await?;
            return Ok((manifest.clone(), manifest));
        }
    };

    let manifest_names = repository.manifests(None).await?;
    let times: Vec<i64> = manifest_names
        .iter()
        .filter_map(|name| BackupManifest::time_of(name))
        .collect();
    if times.is_empty() {
        return Err(BackupError::NoBackup {
            url: repository.url(),
        });
    }

    // Choose both backups by their times. The choice of the log backup is refined below.
    let (metadata_index, log_index) =
        plan::choose_metadata_and_log(&times, at_ms).ok_or_else(|| BackupError::TooOld {
            url: repository.url(),
        })?;
    let metadata_name = &manifest_names[metadata_index];
    let metadata_backup = repository.manifest(metadata_name).await?;

    // The backup at `log_index` is late enough to have all messages up to `point`. But the log may
    // have been truncated or interrupted since `metadata_backup`. So among the later backups up to
    // `log_index`, use the newest whose log continues the log of `metadata_backup`.
    let later_names = &manifest_names[metadata_index + 1..=log_index.max(metadata_index)];
    let Some(log_backup) = newest_continuation(repository, &metadata_backup, later_names).await?
    else {
        return Ok((metadata_backup.clone(), metadata_backup));
    };

    // Use both backups if their logs join without a gap.
    let has_gap = log_backup.start() > metadata_backup.end_phy_offset;
    if !has_gap {
        return Ok((metadata_backup, log_backup));
    }

    // Messages are missing between the end of `metadata_backup` and the start of `log_backup`.
    // There are two possible causes.
    if is_named_backup(repository, metadata_name).await? {
        // Pruning has probably deleted the backups in between, and has spared `metadata_backup`
        // only because it has a name. `metadata_backup` is then much older than `point`, so fail
        // instead of silently restoring too few messages.
        Err(BackupError::TooOld {
            url: repository.url(),
        })
    } else {
        // The missing messages were never backed up, so the restored log ends before the gap.
        Ok((metadata_backup.clone(), metadata_backup))
    }
}

/// Returns the newest backup in `later_names` whose commit log continues the commit log of the
/// backup `earlier`. Both backups must have the same `continuous_since`. If the values differ, the
/// log has a truncation or a gap between the two backups.
async fn newest_continuation(
    repository: &BackupRepository,
    earlier: &BackupManifest,
    later_names: &[String],
) -> Result<Option<BackupManifest>, BackupError> {
    for name in later_names.iter().rev() {
        let candidate = repository.manifest(name).await?;
        if candidate.continuous_since == earlier.continuous_since {
            return Ok(Some(candidate));
        }
    }
    Ok(None)
}

/// Whether the user has given a name to the backup with this manifest.
async fn is_named_backup(
    repository: &BackupRepository,
    manifest_name: &str,
) -> Result<bool, BackupError> {
    for name in repository.names().await? {
        let named = repository.named(&name).await?;
        if named.is_some_and(|backup| backup.manifest == manifest_name) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the manifest of the backup from which a restore to `point` would take the commit log.
pub async fn log_manifest(
    repository: &BackupRepository,
    point: &RestorePoint,
) -> Result<BackupManifest, BackupError> {
    Ok(find_manifests(repository, point).await?.1)
}

/// Whether two backups were made of different commit logs. The function compares the first bytes of
/// the oldest segment that both backups contain.
///
/// Returns `None` if the backups have no segment in common, or if the segment cannot be read. A
/// read failure is not an error, because damage in one broker's backup must not prevent the restore
/// of another broker's backup.
async fn logs_differ(
    first_repository: &BackupRepository,
    first_manifest: &BackupManifest,
    second_repository: &BackupRepository,
    second_manifest: &BackupManifest,
) -> Option<bool> {
    let common_start = first_manifest.start().max(second_manifest.start());
    let first_part = first_manifest
        .log
        .iter()
        .find(|part| part.start_phy_offset == common_start)?;
    let second_part = second_manifest
        .log
        .iter()
        .find(|part| part.start_phy_offset == common_start)?;

    let is_dledger = first_manifest.dledger;
    let head_bytes = if is_dledger {
        plan::RAFT_HEAD_BYTES
    } else {
        plan::RECORD_HEADER_BYTES
    };
    let length = head_bytes
        .min(first_part.object.length)
        .min(second_part.object.length);

    let first_head = first_repository
        .get_range(&first_part.name(), 0..length)
        .await
        .ok()?;
    let second_head = second_repository
        .get_range(&second_part.name(), 0..length)
        .await
        .ok()?;
    Some(plan::normalized(&first_head, is_dledger) != plan::normalized(&second_head, is_dledger))
}

/// Returns the version of the user table in a backup. Returns 0 if the backup has no user table, or
/// if the table's file is damaged.
async fn users_version(
    repository: &BackupRepository,
    metadata_backup: &BackupManifest,
) -> Result<i64, BackupError> {
    let Some((name, object)) =
        plan::file_name(metadata_backup, USERS_FILE).zip(metadata_backup.files.get(USERS_FILE))
    else {
        return Ok(0);
    };
    let bytes = match repository.read(&name, object).await {
        Err(BackupError::Damaged { .. }) => return Ok(0),
        read => read?,
    };
    let table: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
    Ok(table["dataVersion"]["counter"].as_i64().unwrap_or(0))
}

/// Compares the backups of the brokers of one group, and returns the repository with the most
/// complete backup (see [`plan::most_complete`]). `members` has the repository of each broker.
/// Returns `None` if `members` is empty.
///
/// # Errors
///
/// Fails if no member has a backup for `point`, or if a repository cannot be read. Also fails if
/// the chosen backup and another member's backup were made of different commit logs.
pub async fn most_complete(
    members: impl IntoIterator<Item = BackupRepository>,
    point: &RestorePoint,
) -> Result<Option<BackupRepository>, BackupError> {
    let mut backups = Vec::new();
    let mut freshness_of_backups = Vec::new();
    let mut absence_error = None;
    for member in members {
        match find_manifests(&member, point).await {
            Ok((metadata_backup, log_backup)) => {
                freshness_of_backups.push(plan::RestoreCandidateFreshness {
                    end_phy_offset: log_backup.end_phy_offset,
                    users_file_version: users_version(&member, &metadata_backup).await?,
                    consumer_offsets_time_ms: metadata_backup.time,
                });
                backups.push((member, log_backup));
            }
            // Skip a member that has no backup for `point`. The member may have joined the group
            // later, or may not have taken part in the named backup. Keep the error, in case no
            // member has a backup.
            Err(error) if error.is_backup_missing() => absence_error = Some(error),
            Err(error) => return Err(error),
        }
    }

    let Some(best_index) = plan::most_complete(&freshness_of_backups) else {
        return match absence_error {
            Some(error) => Err(error),
            None => Ok(None),
        };
    };

    // `plan::most_complete` has compared log positions, which makes sense only if all backups were
    // made of the same commit log. Check that they were.
    let (best_repository, best_manifest) = backups.swap_remove(best_index);
    for (repository, manifest) in &backups {
        let has_other_log =
            logs_differ(&best_repository, &best_manifest, repository, manifest).await;
        // `None` means that the logs cannot be compared, which is no reason to fail.
        if has_other_log == Some(true) {
            return Err(BackupError::AmbiguousLogs {
                one: best_repository.url(),
                other: repository.url(),
            });
        }
    }
    Ok(Some(best_repository))
}

/// Reads all objects that a restore would read, and verifies their checksums and those of the
/// records in them. Damage is reported in the summary, not as an error.
pub async fn verify(
    repository: &BackupRepository,
    point: impl Into<RestorePoint>,
) -> Result<BackupVerifySummary, BackupError> {
    // A restore to a point in time may read two backups: an earlier one for topics, groups and
    // offsets, and a later one for the messages.
    let (metadata_backup, log_backup) = find_manifests(repository, &point.into()).await?;

    let metadata_files = metadata_backup
        .files
        .iter()
        .filter_map(|(path, object)| Some((plan::file_name(&metadata_backup, path)?, object)));

    // If `log_backup` is the later backup, a restore also reads its topics and groups, because its
    // messages may belong to new topics.
    let newer_paths: &[(&str, &str)] = if log_backup.time == metadata_backup.time {
        &[]
    } else {
        &METADATA_FILES
    };
    let newer_files = newer_paths.iter().filter_map(|(path, _)| {
        Some((
            plan::file_name(&log_backup, path)?,
            log_backup.files.get(*path)?,
        ))
    });

    let mut summary = BackupVerifySummary::default();
    for (name, object) in metadata_files.chain(newer_files) {
        summary.count(repository.read(&name, object).await)?;
    }
    verify_log(repository, &log_backup, &mut summary).await?;
    Ok(summary)
}

/// Checks the parts of a backup's log and the records in them, and adds the results to `summary`.
async fn verify_log(
    repository: &BackupRepository,
    manifest: &BackupManifest,
    summary: &mut BackupVerifySummary,
) -> Result<(), BackupError> {
    // Two checks run concurrently. `check_records` runs on a blocking thread, and checks the
    // records in the parts that it receives over the channel.
    let (sender, receiver) = mpsc::channel(1);
    let owned_manifest = manifest.clone();
    let check_records = blocking(move || records::find_corrupted(&owned_manifest, receiver));

    // `check_parts` downloads and counts each part, and passes the intact parts on, in order.
    let check_parts = async {
        let mut sender = Some(sender);
        let mut downloads = futures::stream::iter(&manifest.log)
            .map(async |part| (part, repository.read(&part.name(), &part.object).await))
            .buffered(CONCURRENT_TRANSFERS);

        while let Some((part, result)) = downloads.next().await {
            let start = part.start_phy_offset;
            match (summary.count(result)?, &sender) {
                // Ignore a failed send: `check_records` stops early once it has found enough.
                (Some(bytes), Some(sender)) => {
                    let _ = sender.send(LogPiece { start, bytes }).await;
                }
                // This part or an earlier part is damaged. Close the channel, so that the records
                // after the damage are not checked.
                _ => sender = None,
            }
        }
        Ok::<_, BackupError>(())
    };

    let (result, corrupted_records) = tokio::join!(check_parts, check_records);
    summary.corrupted_records = corrupted_records;
    result
}

/// Restores the store of a broker into the empty directory `to`. A failed restore leaves nothing
/// behind that a broker could start from, and the next call starts over.
///
/// To restore the backup of a dledger group, call this for each member of the new group, and pass
/// the member's id (`dLegerSelfId`) as `member`. The members may be restored from different backups
/// of the old group. The new group starts when all its members are present.
pub async fn restore(
    from: &BackupRepository,
    to: &Path,
    point: impl Into<RestorePoint>,
    member: Option<&str>,
) -> Result<RestoreSummary, BackupError> {
    let point = point.into();

    // The topics, groups and offsets come from `metadata_backup`. The messages come from
    // `log_backup`, which may be a later backup.
    let (metadata_backup, log_backup) = find_manifests(from, &point).await?;

    let log_directory = log_directory_name(from, &log_backup, member, to)?;

    // Download everything into the staging directory.
    let staging_dir = prepare_staging_dir(to)?;
    let mut restored_bytes =
        restore_files(from, &metadata_backup, &log_backup, &staging_dir).await?;
    let log_path = staging_dir.join(&log_directory);
    restored_bytes += download_log(from, &log_backup, &log_path).await?;

    // Cut the log at the requested time, and prepare a dledger log for its new group.
    let at_ms = match point {
        RestorePoint::Time(time) => Some(time),
        RestorePoint::Newest | RestorePoint::Name(_) => None,
    };
    let end_phy_offset = if log_backup.log.is_empty() {
        log_backup.end_phy_offset
    } else {
        finalize_log(log_path, &metadata_backup, &log_backup, at_ms).await?
    };

    // Mark the download as complete by renaming the staging directory. Then move the directory's
    // content into `to`. If that move is interrupted, `has_store` finishes it when it next checks
    // `to` for a store.
    let complete_dir = to.join(COMPLETE_DIR);
    sync(&staging_dir)?;
    fs::rename(&staging_dir, &complete_dir).map_err(BackupError::io("move", &staging_dir))?;
    sync(to)?;
    move_into_place(&complete_dir, to)?;

    Ok(RestoreSummary {
        metadata_time_ms: metadata_backup.time,
        end_phy_offset,
        restored_bytes,
    })
}

/// Returns the name of the directory in the store `to` into which the log of `log_backup` is
/// restored. `member` is required for a dledger log, and forbidden for any other log.
fn log_directory_name(
    from: &BackupRepository,
    log_backup: &BackupManifest,
    member: Option<&str>,
    to: &Path,
) -> Result<String, BackupError> {
    let name = match (member, log_backup.dledger) {
        (None, false) => "commitlog".to_owned(),
        (Some(id), true) => format!("dledger-{id}"),
        (None, true) => return Err(BackupError::OfGroup { url: from.url() }),
        (Some(_), false) => return Err(BackupError::NotOfGroup { url: from.url() }),
    };

    // `member` has become part of the name, so it must not contain a path separator.
    if !is_file_name(&name) {
        let invalid = io::ErrorKind::InvalidFilename.into();
        return Err(BackupError::io("create", to.join(name))(invalid));
    }
    Ok(name)
}

/// Writes the metadata files of `metadata_backup` (everything but the commit log) below
/// `directory`, and returns their total size. `log_backup` is the backup from which the commit log
/// is restored.
async fn restore_files(
    repository: &BackupRepository,
    metadata_backup: &BackupManifest,
    log_backup: &BackupManifest,
    directory: &Path,
) -> Result<u64, BackupError> {
    let mut restored_bytes = 0;
    for (path, object) in &metadata_backup.files {
        let name = object_name(object.backup_time_ms, path);
        let mut content = repository.read(&name, object).await?.to_vec();

        // `log_backup` may be later than `metadata_backup`. The restored log may then have messages
        // of topics that `metadata_backup` does not know. So if this file is the table of topics or
        // of groups (`METADATA_FILES`), add the rows that only `log_backup` has. A dledger group
        // does not need this, because it stores its topics and groups in the log itself.
        if !log_backup.dledger
            && log_backup.time != metadata_backup.time
            && let Some((_, table_name)) = METADATA_FILES.iter().find(|(file, _)| file == path)
            && let Some(newer_object) = log_backup.files.get(path)
        {
            let newer_name = object_name(newer_object.backup_time_ms, path);
            let newer_content = repository.read(&newer_name, newer_object).await?;
            content = add_rows(&content, &newer_content, table_name).unwrap_or(content);
        }

        restored_bytes += content.len() as u64;
        write_file(&directory.join(path), &content)?;
    }
    Ok(restored_bytes)
}

/// Downloads all parts of the log into `directory`, and returns their total size.
async fn download_log(
    repository: &BackupRepository,
    log: &BackupManifest,
    directory: &Path,
) -> Result<u64, BackupError> {
    fs::create_dir_all(directory).map_err(BackupError::io("create", directory))?;

    let downloads =
        futures::stream::iter(&log.log).map(|part| download_part(repository, directory, log, part));
    let mut advance =
        repository.track_progress(log.log.iter().map(|part| part.object.length).sum());
    downloads
        .buffered(CONCURRENT_TRANSFERS)
        .inspect_ok(|bytes| advance(*bytes))
        .try_fold(0, async |sum, bytes| Ok(sum + bytes))
        .await
}

/// Prepares the downloaded commit log for use by a broker. If `at_ms` is given, removes the
/// messages that were stored after that time. A dledger log is also prepared for use by a new
/// group. Returns the new end of the log.
async fn finalize_log(
    directory: PathBuf,
    metadata_backup: &BackupManifest,
    log: &BackupManifest,
    at_ms: Option<i64>,
) -> Result<u64, BackupError> {
    let segment_size = log.segment_size;
    let log_end = log.end_phy_offset;
    let metadata_end = metadata_backup.end_phy_offset;
    let is_dledger = log.dledger;

    let task = blocking(move || {
        if is_dledger {
            store::init_dledger_group(&directory, segment_size, log_end, at_ms, metadata_end)
        } else {
            store::truncate_log(&directory, segment_size, log_end, at_ms)
        }
    });
    Ok(task.await?)
}

/// The names in a directory, except for the staging directory of an unfinished restore.
fn entries(directory: &Path) -> Result<Vec<OsString>, BackupError> {
    let mut names = fs::read_dir(directory)
        .and_then(|entries| {
            entries
                .map(|entry| Ok(entry?.file_name()))
                .collect::<io::Result<Vec<_>>>()
        })
        .map_err(BackupError::io("list", directory))?;
    // Every new Linux file system has a `lost+found` directory.
    names.retain(|name| name != STAGING_DIR && name != "lost+found");
    Ok(names)
}

/// Checks that the directory `to` is empty, except for the remains of an unfinished restore. Then
/// creates an empty staging directory in `to`, and returns its path.
fn prepare_staging_dir(to: &Path) -> Result<PathBuf, BackupError> {
    fs::create_dir_all(to).map_err(BackupError::io("create", to))?;
    if !entries(to)?.is_empty() {
        return Err(BackupError::NotEmpty {
            path: to.to_owned(),
        });
    }

    let staging_dir = to.join(STAGING_DIR);
    match fs::remove_dir_all(&staging_dir) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            return Err(BackupError::io("remove", staging_dir)(e));
        }
        _ => {}
    }

    fs::create_dir(&staging_dir).map_err(BackupError::io("create", &staging_dir))?;
    Ok(staging_dir)
}

fn write_file(path: &Path, bytes: &[u8]) -> Result<(), BackupError> {
    let directory = path.parent().unwrap_or(path);
    fs::create_dir_all(directory).map_err(BackupError::io("create", directory))?;

    let mut options = OpenOptions::new();
    let file = options
        .write(true)
        .create_new(true)
        .mode(FILE_MODE)
        .open(path);
    file.and_then(|file| {
        file.write_all_at(bytes, 0)?;
        file.sync_all()
    })
    .map_err(BackupError::io("write", path))
}

/// Downloads one part of the backed-up commit log, and writes the part into its segment file in
/// `directory`. The file is extended to the full segment size. Returns the length of the part.
///
/// The file is synced later, in [`finalize_log`].
async fn download_part(
    repository: &BackupRepository,
    directory: &Path,
    manifest: &BackupManifest,
    part: &BackupCommitLogPart,
) -> Result<u64, BackupError> {
    let bytes = repository.read(&part.name(), &part.object).await?;

    let segment_start = part.start_phy_offset - part.start_phy_offset % manifest.segment_size;
    let path = directory.join(format!("{segment_start:020}"));
    let segment_size = manifest.segment_size;
    let offset_in_file = part.start_phy_offset - segment_start;

    let task = blocking(move || {
        let mut options = OpenOptions::new();
        let file = options
            .write(true)
            .create(true)
            .truncate(false)
            .mode(FILE_MODE)
            .open(&path);
        let write_part = |file: File| {
            file.set_len(segment_size)?;
            file.write_all_at(&bytes, offset_in_file)
        };
        file.and_then(write_part)
            .map_err(BackupError::io("write", &path))
    });

    task.await?;
    Ok(part.object.length)
}

/// Returns whether `directory` contains a broker's store. If a restore was interrupted after its
/// download had finished, this function first completes that restore.
pub fn has_store(directory: &Path) -> Result<bool, BackupError> {
    let complete = directory.join(COMPLETE_DIR);
    if complete.exists() {
        move_into_place(&complete, directory)?;
    }
    match entries(directory) {
        Err(BackupError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            Ok(false)
        }
        names => Ok(!names?.is_empty()),
    }
}

/// Moves the content of the directory `complete` into the directory `to`. The commit log is moved
/// last.
fn move_into_place(complete: &Path, to: &Path) -> Result<(), BackupError> {
    let mut names = entries(complete)?;
    names.sort_by_key(|name| name != "timers" && name != "config");
    for name in names {
        let from = complete.join(&name);
        sync(&from)?;
        fs::rename(&from, to.join(&name)).map_err(BackupError::io("move", &from))?;
    }
    sync(to)?;
    fs::remove_dir(complete).map_err(BackupError::io("remove", complete))?;
    sync(to)
}

fn sync(directory: &Path) -> Result<(), BackupError> {
    File::open(directory)
        .and_then(|directory| directory.sync_all())
        .map_err(BackupError::io("sync", directory))
}
