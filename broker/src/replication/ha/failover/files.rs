//! The files of a member in controller mode: upstream's `epochFileCheckpoint` and `brokerIdentity`,
//! our own `memberState`, and copies of the bytes that were truncated from its log.

use std::convert::Infallible;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use broker_core::node::settings::BrokerSettings;
use controller::epochs::MasterEpochHistory;
use controller::member::{PersistentReplicaState, ReplicaStateMachine};
use protocol::controller::ReplicaId;
use store::{Disk, LastShutdown, MessageStore};

/// The maximum number of truncated bytes that are saved when the log is truncated.
const MAX_KEPT_BYTES: u64 = 64 << 20;
/// The maximum number of truncations for which a copy of the truncated bytes is kept.
const MAX_KEPT_COPIES: usize = 4;
/// The size of the chunks in which truncated bytes are copied.
const COPY_BYTES: u64 = 256 << 10;
/// The size of a spare file is rounded up to a multiple of this block size. A spare file reserves
/// disk space, so that [`write`](fn@write) also works on a full disk.
const BLOCK_BYTES: usize = 4 << 10;

/// The id, the epochs and the state that a member saves in its [`ReplicaStateFiles`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PersistedMemberState {
    pub(super) id: ReplicaId,
    pub(super) epochs: MasterEpochHistory,
    pub(super) state: PersistentReplicaState,
}

impl PersistedMemberState {
    pub(super) fn of(member: &ReplicaStateMachine) -> Self {
        Self {
            id: member.id(),
            epochs: member.epochs().clone(),
            state: member.stored(),
        }
    }
}

/// The paths of a member's state files, and their last saved content.
#[derive(Debug)]
pub(crate) struct ReplicaStateFiles {
    disk: Arc<dyn Disk>,
    identity_path: PathBuf,
    epochs_path: PathBuf,
    state_path: PathBuf,
    /// The prefix `cluster#name#`, with which the content of `brokerIdentity` begins.
    cluster_and_broker_name_prefix: String,
    saved: PersistedMemberState,
}

impl ReplicaStateFiles {
    pub(crate) fn new(settings: &BrokerSettings, disk: &Arc<dyn Disk>) -> Self {
        let config = &settings.raw_config;
        let path = |configured: &str, name| match configured {
            "" => settings.store_root.join(name),
            configured => configured.into(),
        };
        Self {
            disk: Arc::clone(disk),
            identity_path: path(&config.store_path_broker_identity, "brokerIdentity"),
            epochs_path: path(&config.store_path_epoch_file, "epochFileCheckpoint"),
            state_path: settings.store_root.join("memberState"),
            cluster_and_broker_name_prefix: format!(
                "{}#{}#",
                config.broker_cluster_name, config.broker_name
            ),
            saved: PersistedMemberState::default(),
        }
    }

    /// Marks the member as untrusted if there was a power cut. If the log was replaced, also
    /// removes the epochs of the old log.
    ///
    /// Call this at startup before anything else that can fail. If the start failed before this
    /// call, the next start would no longer detect the power cut.
    pub(crate) fn record_power_loss(&self, store: &MessageStore) -> io::Result<()> {
        if store.was_log_replaced() {
            // The saved epochs belong to the old log, and would cause the new log to be truncated
            // at the wrong position. Without epochs, the member compares its log with the master's
            // by checksums.
            remove(&*self.disk, &self.epochs_backup())?;
            remove(&*self.disk, &self.epochs_path)?;
        }

        // A power cut may have destroyed messages that this member has acknowledged, so the member
        // can no longer be *trusted* to have them. A member without a state file is untrusted
        // anyway.
        if store.last_shutdown() != LastShutdown::PowerLost
            || !self.disk.exists(&self.state_path)?
        {
            return Ok(());
        }

        let distrust = || {
            let mut state: PersistentReplicaState =
                read(&self.state_path, |t| serde_json::from_str(t))?;
            state.is_trusted = false;
            write(&*self.disk, &self.state_path, &serde_json::to_vec(&state)?)
        };
        // If the write fails, remove the file instead. That works even on a full disk, and a member
        // without the file is untrusted too.
        distrust().or_else(|_| remove(&*self.disk, &self.state_path))
    }

    /// Reads this broker's member id, its master epochs and its member state from their files. An
    /// *epoch* is the term of one master, and the list of epochs says where each term begins in the
    /// log.
    ///
    /// The files describe the broker's log, but may be out of step with it. Values that do not
    /// apply to the current log are reset, both in the result and in the files.
    pub(super) fn load(&mut self, store: &MessageStore) -> io::Result<PersistedMemberState> {
        // The identity file contains `cluster#name#id`.
        let parse_id = |text: &str| {
            text.trim()
                .strip_prefix(&self.cluster_and_broker_name_prefix)
                .and_then(|id| id.parse().ok())
                .ok_or_else(|| {
                    format!(
                        "it does not name a member of {}",
                        self.cluster_and_broker_name_prefix
                    )
                })
        };
        self.saved = PersistedMemberState {
            id: read(&self.identity_path, parse_id)?,
            epochs: self.read_epochs()?,
            state: read(&self.state_path, |text| serde_json::from_str(text))?,
        };

        let mut corrected = self.saved.clone();
        if store.written_offset() == store.min_phy_offset() {
            // The log is empty, perhaps because somebody deleted the log but not these files. The
            // epochs and `log_id` then describe a log that is gone. (`log_id` identifies the log
            // that the members of the group share.)
            corrected.epochs = MasterEpochHistory::default();
            corrected.state.log_id = None;
        }
        if corrected.epochs.highest() == 0 {
            // Without epochs, this log can be compared with the master's log only by checksums.
            // Clear `log_id`, because a member without a `log_id` uses that kind of comparison.
            corrected.state.log_id = None;
        }

        // `is_trusted` says that this member is sure to have everything that it acknowledged. The
        // member cannot be sure of that without a `log_id`.
        corrected.state.is_trusted &= corrected.state.log_id.is_some();

        self.save(&corrected)?;
        Ok(corrected)
    }

    /// Reads the epochs from the epoch file. If that file has no epochs, reads them from the backup
    /// file instead. The backup exists because upstream overwrites the epoch file in place, and
    /// copies the file before doing so.
    fn read_epochs(&self) -> io::Result<MasterEpochHistory> {
        let main_file = read(&self.epochs_path, MasterEpochHistory::decode);
        if main_file.as_ref().is_ok_and(|epochs| epochs.highest() > 0) {
            return main_file;
        }

        // If the backup cannot be decoded, a crash has left it incomplete, so ignore it. If reading
        // the backup fails with an I/O error, return that error, because the backup may still
        // contain all epochs.
        let decode = |text: &str| Ok::<_, Infallible>(MasterEpochHistory::decode(text).ok());
        let backup = read(&self.epochs_backup(), decode)?;
        backup
            .filter(|epochs| epochs.highest() > 0)
            .map_or(main_file, Ok)
    }

    fn epochs_backup(&self) -> PathBuf {
        self.epochs_path.with_added_extension("bak")
    }

    pub(super) fn is_saved(&self, content: &PersistedMemberState) -> bool {
        self.saved == *content
    }

    pub(super) fn saved_log_id(&self) -> Option<u64> {
        self.saved.state.log_id
    }

    /// Writes and syncs the files that have changed.
    pub(super) fn save(&mut self, content: &PersistedMemberState) -> io::Result<()> {
        if content.id != self.saved.id {
            let identity = format!("{}{}", self.cluster_and_broker_name_prefix, content.id);
            write(&*self.disk, &self.identity_path, identity.as_bytes())?;
        }
        if content.epochs != self.saved.epochs {
            write(
                &*self.disk,
                &self.epochs_path,
                content.epochs.encode().as_bytes(),
            )?;
            remove(&*self.disk, &self.epochs_backup())?;
        }
        if content.state != self.saved.state {
            write(
                &*self.disk,
                &self.state_path,
                &serde_json::to_vec(&content.state)?,
            )?;
        }
        self.saved = content.clone();
        Ok(())
    }

    /// Removes the epochs and the member state. Call this when the broker starts with a fixed role,
    /// because the messages of such a broker belong to no epoch.
    pub(super) fn remove(&self) -> io::Result<()> {
        let paths = [&self.state_path, &self.epochs_backup(), &self.epochs_path];
        paths.into_iter().try_for_each(|path| {
            remove(&*self.disk, path).and(remove(&*self.disk, &spare_path(path)))
        })
    }
}

fn remove(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    if !disk.exists(path)? {
        return Ok(());
    }
    disk.remove_file(path)
        .map_err(|error| with_path(path, &error))?;
    store::sync_parent_dir(disk, path)
}

fn with_path(path: &Path, error: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

/// Reads and decodes a file. Returns the default value if the file is missing or empty.
fn read<T: Default, E: std::fmt::Display>(
    path: &Path,
    decode: impl FnOnce(&str) -> Result<T, E>,
) -> io::Result<T> {
    let remedy = "Remove the file to let this member join its group again";
    match fs::read_to_string(path) {
        Ok(text) if text.is_empty() => Ok(T::default()),
        Ok(text) => decode(&text).map_err(|why| with_path(path, &format_args!("{why}. {remedy}"))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(with_path(path, &error)),
    }
}

/// Replaces a file durably. If the disk is full, uses the space that a spare file has reserved.
///
/// Writing must work on a full disk, because this member may have the only complete log. The member
/// must then be able to record a new epoch, so that the other members can copy its log.
fn write(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("."));
    let spare = spare_path(path);

    let replace_with_spare = || {
        let file = store::open_existing(disk, &spare)?;
        store::write_all_at(disk, &file, bytes, 0)?;
        disk.set_len(&file, bytes.len() as u64)?;
        disk.sync_all(&file)?;
        disk.rename(&spare, path)?;
        store::sync_parent_dir(disk, path)
    };
    disk.create_dir_all(directory)
        .and_then(|()| store::replace_file(disk, path, bytes))
        .or_else(|error| replace_with_spare().map_err(|_| with_path(path, &error)))?;

    // Reserve disk space for the next write in the spare file, with room for the content to grow.
    let size = (2 * bytes.len()).next_multiple_of(BLOCK_BYTES);
    if !disk
        .metadata(&spare)
        .is_ok_and(|spare| spare.len() >= size as u64)
    {
        // If this fails, the next write tries again.
        let _ = store::create_empty(disk, &spare)
            .and_then(|file| store::write_all_at(disk, &file, &vec![b'\n'; size], 0));
    }
    Ok(())
}

fn spare_path(path: &Path) -> PathBuf {
    path.with_added_extension("spare")
}

/// Saves the `range` of the log, which is about to be truncated. An asynchronous master may have
/// acknowledged messages in this range, so an administrator may want to recover them.
///
/// The copy is a file in the directory `truncated` under `root`. Returns the path of that file.
///
/// Only the first [`MAX_KEPT_BYTES`] of the range are copied, and only the newest [`MAX_KEPT_COPIES`]
/// copies are kept.
pub(super) fn keep_truncated(
    store: &MessageStore,
    root: &Path,
    range: Range<u64>,
) -> io::Result<PathBuf> {
    let disk = &**store.disk();
    let directory = root.join("truncated");
    let (file, path) = store::create_log_copy(disk, &directory, MAX_KEPT_COPIES, range.start)?;

    let mut bytes = Vec::new();
    let mut position = range.start;
    let end = range.end.min(range.start + MAX_KEPT_BYTES);
    while position < end {
        bytes.clear();
        let chunk_len = (end - position).min(COPY_BYTES) as usize;
        let file_offset = position - range.start;
        position += store
            .read_range(position, chunk_len, &mut bytes)
            .map_err(io::Error::other)? as u64;
        store::write_all_at(disk, &file, &bytes, file_offset)?;
    }
    disk.sync_all(&file).map(|()| path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_backup_of_the_epochs_is_not_treated_as_empty() {
        let directory = tempfile::tempdir().unwrap();
        let files = ReplicaStateFiles {
            disk: Arc::new(store::RealDisk),
            identity_path: PathBuf::new(),
            epochs_path: directory.path().join("epochs"),
            state_path: PathBuf::new(),
            cluster_and_broker_name_prefix: String::new(),
            saved: PersistedMemberState::default(),
        };
        assert_eq!(files.read_epochs().unwrap().highest(), 0);
        fs::create_dir(files.epochs_backup()).unwrap();
        assert!(files.read_epochs().is_err());
    }
}
