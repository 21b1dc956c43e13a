use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use futures::{StreamExt as _, TryStreamExt as _};

use crate::create::CONCURRENT_TRANSFERS;
use crate::manifest::{BackupCommitLogPart, BackupManifest, USERS_FILE, is_file_name, object_name};
use crate::plan::{self, add_rows};
use crate::{BackupError, BackupRepository};

/// Everything is first written here, so that no broker can start with a part of it.
const STAGING_DIR: &str = "restoring";
/// Files with the tables of topics and consumer groups, and the name of the table.
const METADATA_FILES: [(&str, &str); 2] = [
    ("config/topics.json", "topicConfigTable"),
    ("config/subscriptionGroup.json", "subscriptionGroupTable"),
];

/// This directory replaces [`STAGING_DIR`] when everything in it is complete, but not yet in its
/// place.
const COMPLETE: &str = "restored";

/// Restored files are for their owner alone, because they may contain passwords.
const FILE_MODE: u32 = 0o600;

/// What to restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    /// The newest backup.
    Newest,
    /// The state of this time, in milliseconds since 1970.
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
    /// Time of the topics, consumer groups and consumer offsets.
    pub metadata_time_ms: i64,
    /// Position in the log behind the last message.
    pub end_phy_offset: u64,
    pub restored_bytes: u64,
}

/// Result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupVerifySummary {
    pub checked_object_count: usize,
    pub checked_bytes: u64,
    /// One sentence for each missing or damaged object.
    pub faults: Vec<String>,
}

/// The times of all backups, oldest first.
pub async fn list(from: &BackupRepository) -> Result<Vec<i64>, BackupError> {
    let names = from.manifests(None).await?;
    Ok(names
        .iter()
        .filter_map(|name| BackupManifest::time_of(name))
        .collect())
}

/// The bytes of the `newest` backups, by their times. One whose manifest cannot be read is left out.
pub async fn sizes(
    from: &BackupRepository,
    newest: usize,
) -> Result<std::collections::BTreeMap<i64, u64>, BackupError> {
    let mut sizes = std::collections::BTreeMap::new();
    for name in from.manifests(None).await?.iter().rev().take(newest) {
        if let Ok(manifest) = from.manifest(name).await {
            let bytes = manifest.objects().map(|(_, object)| object.length).sum();
            sizes.insert(manifest.time, bytes);
        }
    }
    Ok(sizes)
}

/// Finds the backups that a restore needs: one for the state, and one for the log.
async fn find(
    from: &BackupRepository,
    point: &RestorePoint,
) -> Result<(BackupManifest, BackupManifest), BackupError> {
    let at_ms = match point {
        RestorePoint::Newest => None,
        RestorePoint::Time(time) => Some(*time),
        RestorePoint::Name(name) => {
            let unknown = || BackupError::NoName {
                url: from.url(),
                name: name.clone(),
            };
            let named = from.named(name).await?.ok_or_else(unknown)?;
            let manifest = from.manifest(&named.manifest).await?;
            return Ok((manifest.clone(), manifest));
        }
    };
    let names = from.manifests(None).await?;
    let times: Vec<i64> = names
        .iter()
        .filter_map(|name| BackupManifest::time_of(name))
        .collect();
    if times.is_empty() {
        return Err(BackupError::None { url: from.url() });
    }
    let (state, log) =
        plan::choose(&times, at_ms).ok_or_else(|| BackupError::TooOld { url: from.url() })?;
    let of_state = &names[state];
    let mut logs = names[state + 1..=log.max(state)].iter().rev();
    let state = from.manifest(of_state).await?;
    // The later backups may be those of a log that was truncated.
    let log = loop {
        let Some(name) = logs.next() else {
            return Ok((state.clone(), state));
        };
        let log = from.manifest(name).await?;
        if log.continuous_since == state.continuous_since {
            break log;
        }
    };
    if log.start() <= state.end_phy_offset {
        return Ok((state, log));
    }
    // The later log has nothing of this time. Either messages between the two were never saved, or
    // all backups between them are deleted and this one remains for its name: then it is not what
    // the user asks for.
    for name in from.names().await? {
        if from
            .named(&name)
            .await?
            .is_some_and(|n| n.manifest == *of_state)
        {
            return Err(BackupError::TooOld { url: from.url() });
        }
    }
    Ok((state.clone(), state))
}

/// The backup whose log a restore would write.
pub async fn log_manifest(
    from: &BackupRepository,
    point: &RestorePoint,
) -> Result<BackupManifest, BackupError> {
    Ok(find(from, point).await?.1)
}

/// Compares the start of the oldest segment that two backups have. `None` if there is none or it
/// cannot be read: damage in one member's backup must not keep another from being restored.
async fn logs_differ(
    one: &(BackupRepository, BackupManifest),
    other: &(BackupRepository, BackupManifest),
) -> Option<bool> {
    let start = one.1.start().max(other.1.start());
    let [a, b] = [one, other].map(|(_, manifest)| {
        manifest
            .log
            .iter()
            .find(|part| part.start_phy_offset == start)
    });
    let (a, b) = a.zip(b)?;
    let head = if one.1.dledger {
        plan::RAFT_HEAD_BYTES
    } else {
        plan::RECORD_HEADER_BYTES
    };
    let length = head.min(a.object.length).min(b.object.length);
    let a = one.0.get_range(&a.name(), 0..length).await.ok()?;
    let b = other.0.get_range(&b.name(), 0..length).await.ok()?;
    Some(plan::normalized(&a, one.1.dledger) != plan::normalized(&b, one.1.dledger))
}

/// The version of the users in a backup; 0 if it has none, or if their file is damaged.
async fn users_version(
    from: &BackupRepository,
    state: &BackupManifest,
) -> Result<i64, BackupError> {
    let Some((name, object)) = plan::file_name(state, USERS_FILE).zip(state.files.get(USERS_FILE))
    else {
        return Ok(0);
    };
    let bytes = match from.read(&name, object).await {
        Err(BackupError::Damaged { .. }) => return Ok(0),
        read => read?,
    };
    let table: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
    Ok(table["dataVersion"]["counter"].as_i64().unwrap_or(0))
}

/// Chooses between the backups of all brokers of one group ([`plan::most_complete`]).
pub async fn most_complete(
    members: impl IntoIterator<Item = BackupRepository>,
    point: &RestorePoint,
) -> Result<Option<BackupRepository>, BackupError> {
    let mut found = Vec::new();
    let mut candidates = Vec::new();
    let mut unfit = None;
    for member in members {
        match find(&member, point).await {
            Ok((state, log)) => {
                candidates.push(plan::RestoreCandidateFreshness {
                    end_phy_offset: log.end_phy_offset,
                    users_file_version: users_version(&member, &state).await?,
                    consumer_offsets_time_ms: state.time,
                });
                found.push((member, log));
            }
            // A broker that came later, or was not asked for this backup.
            Err(error) if error.is_absence() => unfit = Some(error),
            Err(error) => return Err(error),
        }
    }
    match (plan::most_complete(&candidates), unfit) {
        (Some(best), _) => {
            let best = found.swap_remove(best);
            for other in &found {
                if logs_differ(&best, other).await == Some(true) {
                    return Err(BackupError::AmbiguousLogs {
                        one: best.0.url(),
                        other: other.0.url(),
                    });
                }
            }
            Ok(Some(best.0))
        }
        (None, Some(error)) => Err(error),
        (None, None) => Ok(None),
    }
}

/// Reads all objects that a restore would read, and compares their checksums.
pub async fn verify(
    from: &BackupRepository,
    point: impl Into<RestorePoint>,
) -> Result<BackupVerifySummary, BackupError> {
    let (state, log) = find(from, &point.into()).await?;
    let files = state
        .files
        .iter()
        .filter_map(|(path, object)| Some((plan::file_name(&state, path)?, object)));
    let newer = METADATA_FILES
        .iter()
        .filter(|_| log.time != state.time)
        .filter_map(|(path, _)| Some((plan::file_name(&log, path)?, log.files.get(*path)?)));
    let parts = log.log.iter().map(|part| (part.name(), &part.object));
    let checks = futures::stream::iter(files.chain(newer).chain(parts)).map(
        async |(name, object)| match from.read(&name, object).await {
            Ok(_) => Ok((object.length, None)),
            Err(fault @ BackupError::Damaged { .. }) => Ok((0, Some(fault.to_string()))),
            Err(error) => Err(error),
        },
    );
    let checked: Vec<_> = checks.buffered(CONCURRENT_TRANSFERS).try_collect().await?;
    Ok(BackupVerifySummary {
        checked_object_count: checked.len(),
        checked_bytes: checked.iter().map(|(bytes, _)| bytes).sum(),
        faults: checked.into_iter().filter_map(|(_, fault)| fault).collect(),
    })
}

/// Restores the store of a broker into an empty directory. If it fails, no broker can start with
/// what is there, and another call begins anew.
///
/// `member` is the id of a member of a new dledger group (`dLegerSelfId`), for the backup of such a
/// group. Each member can have the store, also from different backups of the same group. The group
/// begins when all of them are there.
pub async fn restore(
    from: &BackupRepository,
    to: &Path,
    point: impl Into<RestorePoint>,
    member: Option<&str>,
) -> Result<RestoreSummary, BackupError> {
    let point = point.into();
    let at_ms = match point {
        RestorePoint::Time(time) => Some(time),
        RestorePoint::Newest | RestorePoint::Name(_) => None,
    };
    let (state, log) = find(from, &point).await?;
    let url = || from.url();
    let log_directory = match (member, log.dledger) {
        (None, false) => "commitlog".to_owned(),
        (Some(id), true) => format!("dledger-{id}"),
        (None, true) => return Err(BackupError::OfGroup { url: url() }),
        (Some(_), false) => return Err(BackupError::NotOfGroup { url: url() }),
    };
    if !is_file_name(&log_directory) {
        let invalid = io::ErrorKind::InvalidFilename.into();
        return Err(BackupError::io("create", to.join(log_directory))(invalid));
    }
    let unfinished = prepare(to)?;
    let mut bytes = 0;
    for (path, object) in &state.files {
        let name = object_name(object.backup_time_ms, path);
        let mut content = from.read(&name, object).await?.to_vec();
        // Messages may belong to topics that were created after the state was saved. The log of a
        // group has them.
        if !log.dledger
            && let Some((_, table)) = METADATA_FILES.iter().find(|(file, _)| file == path)
            && let (Some(name), Some(object)) = (plan::file_name(&log, path), log.files.get(path))
            && log.time != state.time
        {
            let newer = from.read(&name, object).await?;
            content = add_rows(&content, &newer, table).unwrap_or(content);
        }
        bytes += content.len() as u64;
        write_file(&unfinished.join(path), &content)?;
    }
    let directory = unfinished.join(&log_directory);
    fs::create_dir_all(&directory).map_err(BackupError::io("create", &directory))?;
    let parts = futures::stream::iter(&log.log).map(|part| download(from, &directory, &log, part));
    let mut advance = from.track(log.log.iter().map(|part| part.object.length).sum());
    bytes += parts
        .buffered(CONCURRENT_TRANSFERS)
        .inspect_ok(|bytes| advance(*bytes))
        .try_fold(0, async |sum, bytes| Ok(sum + bytes))
        .await?;
    let mut end_phy_offset = log.end_phy_offset;
    if !log.log.is_empty() {
        let size = log.segment_size;
        let saved = log.end_phy_offset;
        let known = state.end_phy_offset;
        let is_of_group = log.dledger;
        let cut = tokio::task::spawn_blocking(move || {
            if is_of_group {
                store::init_dledger_group(&directory, size, saved, at_ms, known)
            } else {
                store::truncate_log(&directory, size, saved, at_ms)
            }
        });
        end_phy_offset = match cut.await {
            Ok(end) => end?,
            Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
        };
    }
    let complete = to.join(COMPLETE);
    sync(&unfinished)?;
    fs::rename(&unfinished, &complete).map_err(BackupError::io("move", &unfinished))?;
    sync(to)?;
    finish(&complete, to)?;
    Ok(RestoreSummary {
        metadata_time_ms: state.time,
        end_phy_offset,
        restored_bytes: bytes,
    })
}

/// What is in a directory, except for an earlier restore that did not end.
fn entries(directory: &Path) -> Result<Vec<OsString>, BackupError> {
    let mut names = fs::read_dir(directory)
        .and_then(|entries| {
            entries
                .map(|entry| Ok(entry?.file_name()))
                .collect::<io::Result<Vec<_>>>()
        })
        .map_err(BackupError::io("list", directory))?;
    // The second one is in each new file system of Linux.
    names.retain(|name| name != STAGING_DIR && name != "lost+found");
    Ok(names)
}

/// Checks that the directory is empty, except for an earlier restore that did not end. Returns the
/// directory to restore to.
fn prepare(to: &Path) -> Result<PathBuf, BackupError> {
    fs::create_dir_all(to).map_err(BackupError::io("create", to))?;
    if !entries(to)?.is_empty() {
        return Err(BackupError::NotEmpty {
            path: to.to_owned(),
        });
    }
    let unfinished = to.join(STAGING_DIR);
    match fs::remove_dir_all(&unfinished) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            return Err(BackupError::io("remove", unfinished)(e));
        }
        _ => {}
    }
    fs::create_dir(&unfinished).map_err(BackupError::io("create", &unfinished))?;
    Ok(unfinished)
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

/// Writes a part of the log to its file, which gets its full length. `store::truncate_log` syncs
/// it.
async fn download(
    from: &BackupRepository,
    directory: &Path,
    log: &BackupManifest,
    part: &BackupCommitLogPart,
) -> Result<u64, BackupError> {
    let bytes = from.read(&part.name(), &part.object).await?;
    let base = part.start_phy_offset - part.start_phy_offset % log.segment_size;
    let path = directory.join(format!("{base:020}"));
    let size = log.segment_size;
    let at = part.start_phy_offset - base;
    let write = tokio::task::spawn_blocking(move || {
        let mut options = OpenOptions::new();
        let file = options
            .write(true)
            .create(true)
            .truncate(false)
            .mode(FILE_MODE)
            .open(&path);
        let write = |file: File| {
            file.set_len(size)?;
            file.write_all_at(&bytes, at)
        };
        file.and_then(write)
            .map_err(BackupError::io("write", &path))
    });
    match write.await {
        Ok(written) => written?,
        Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
    }
    Ok(part.object.length)
}

/// Whether a broker's store is in this directory. A restore that was interrupted when everything
/// was complete is finished.
pub fn has_store(directory: &Path) -> Result<bool, BackupError> {
    let complete = directory.join(COMPLETE);
    if complete.exists() {
        finish(&complete, directory)?;
    }
    match entries(directory) {
        Err(BackupError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            Ok(false)
        }
        found => Ok(!found?.is_empty()),
    }
}

/// Moves everything to its place, the log last.
fn finish(complete: &Path, to: &Path) -> Result<(), BackupError> {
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
