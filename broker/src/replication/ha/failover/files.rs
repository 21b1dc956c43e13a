//! The files of a member in controller mode: upstream's `epochFileCheckpoint` and `brokerIdentity`,
//! our own `memberState`, and copies of the bytes that were truncated from its log.
//!
//! `memberState` repeats the content of the other two files, and holds everything twice, with
//! checksums. Corruption in one of the three files is therefore repaired at startup. A member that
//! has lost both copies in `memberState` is untrusted, like a member without that file.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use broker_core::node::settings::BrokerSettings;
use controller::epochs::MasterEpochHistory;
use controller::member::{PersistentReplicaState, ReplicaStateMachine};
use protocol::controller::ReplicaId;
use protocol::file_checksum::{self, FileOrigin};
use serde::{Deserialize, Serialize};
use store::{Disk, LastShutdown, MessageStore};

/// The maximum number of truncated bytes that are saved when the log is truncated.
const MAX_KEPT_BYTES: u64 = 64 << 20;
/// The maximum number of truncations for which a copy of the truncated bytes is kept.
const MAX_KEPT_COPIES: usize = 4;
/// The size of the chunks in which truncated bytes are copied.
const COPY_BYTES: u64 = 256 << 10;
/// The size of a disk block. The size of a spare file (see [`write`](fn@write)), and of each copy
/// in `memberState`, is rounded up to a multiple of it.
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

/// The content of the file `memberState`.
#[derive(Serialize, Deserialize)]
struct MemberStateFile {
    /// The content of `brokerIdentity`, which has no checksum of its own.
    identity: String,
    epochs: MasterEpochHistory,
    state: PersistentReplicaState,
}

impl MemberStateFile {
    /// Returns two equal lines of JSON, which share neither a disk block nor a line break.
    fn encode(&self) -> io::Result<Vec<u8>> {
        let line = file_checksum::add(&serde_json::to_string(self)?);
        let mut copy = format!("\n{line}\n").into_bytes();
        copy.resize(copy.len().next_multiple_of(BLOCK_BYTES), b'\n');
        Ok(copy.repeat(2))
    }

    /// Decodes the first intact copy. Returns `None` if there is none.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let is_intact = |line: &&[u8]| matches!(file_checksum::verify(line), Ok(FileOrigin::Own));
        let lines = bytes.split(|byte| *byte == b'\n');
        let line = lines.filter(|line| !line.is_empty()).find(is_intact)?;
        serde_json::from_slice(line).ok()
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
    /// The first file that was found corrupted, and was repaired or removed.
    corrupted_path: OnceLock<PathBuf>,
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
            corrupted_path: OnceLock::new(),
        }
    }

    /// Marks the member as untrusted if there was a power cut. If the log was replaced, also
    /// removes the epochs of the old log.
    ///
    /// Call this at startup before anything else that can fail. If the start failed before this
    /// call, the next start would no longer detect the power cut.
    pub(crate) fn record_power_loss(&self, store: &MessageStore) -> io::Result<()> {
        // A power cut may have destroyed messages that this member has acknowledged, so the member
        // can no longer be *trusted* to have them.
        let was_log_replaced = store.was_log_replaced();
        if was_log_replaced || store.last_shutdown() == LastShutdown::PowerLost {
            // If the write fails, remove the file instead. That works even on a full disk, and a
            // member without the file is untrusted too.
            self.distrust(was_log_replaced)
                .or_else(|_| remove(&*self.disk, &self.state_path))?;
            self.report_repair(store);
        }

        if was_log_replaced {
            // The saved epochs belong to the old log, and would cause the new log to be truncated
            // at the wrong position. Without epochs, the member compares its log with the master's
            // by checksums.
            remove(&*self.disk, &self.epochs_backup())?;
            remove(&*self.disk, &self.epochs_path)?;
        }
        Ok(())
    }

    fn report_repair(&self, store: &MessageStore) {
        if let Some(path) = self.corrupted_path.get() {
            store.report_repaired_file(path);
        }
    }

    /// Marks the member as untrusted in `memberState`. If the log was replaced, also removes the
    /// epochs from that file.
    fn distrust(&self, was_log_replaced: bool) -> io::Result<()> {
        let bytes = read(&self.state_path)?;
        let Some(mut file) = MemberStateFile::decode(&bytes) else {
            if !bytes.is_empty() {
                let _ = self.corrupted_path.set(self.state_path.clone());
            }

            // A corrupted file must not become readable again with its old content.
            return remove(&*self.disk, &self.state_path);
        };

        file.state.is_trusted = false;
        if was_log_replaced {
            file.epochs = MasterEpochHistory::default();
        }
        write(&*self.disk, &self.state_path, &file.encode()?)
    }

    /// Reads this broker's member id, its master epochs and its member state from their files. An
    /// *epoch* is the term of one master, and the list of epochs says where each term begins in the
    /// log.
    ///
    /// The files describe the broker's log, but may be out of step with it. Values that do not
    /// apply to the current log are reset, both in the result and in the files.
    pub(super) fn load(&mut self, store: &MessageStore) -> io::Result<PersistedMemberState> {
        self.saved = self.read_and_repair()?;
        self.report_repair(store);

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

    /// Reads the three files, and rewrites each file whose content was taken from another copy.
    fn read_and_repair(&self) -> io::Result<PersistedMemberState> {
        let state_bytes = read(&self.state_path)?;
        let state_file = MemberStateFile::decode(&state_bytes);
        match &state_file {
            Some(file) => self.repair(&self.state_path, &state_bytes, &file.encode()?),
            None if state_bytes.is_empty() => {}
            None => {
                tracing::error!(
                    "{} is corrupted. This member is not elected until it has caught up with a master",
                    self.state_path.display()
                );
                let _ = self.corrupted_path.set(self.state_path.clone());
                remove(&*self.disk, &self.state_path)?;
            }
        }

        let member = PersistedMemberState {
            id: self.read_id(state_file.as_ref())?,
            epochs: self.read_epochs(state_file.as_ref())?,
            state: state_file
                .as_ref()
                .map(|file| file.state)
                .unwrap_or_default(),
        };

        // A crash within `save` can leave older epochs in `memberState`. A later repair of the epoch
        // file must not use them.
        if state_file.is_some_and(|file| file.epochs != member.epochs)
            && let Err(error) = self.write_state_file(&member)
        {
            tracing::warn!(%error, "cannot update the copy of the epochs");
        }
        Ok(member)
    }

    /// Returns the member's id, or 0 if it has none yet. The id in `state_file` takes precedence
    /// over the identity file, in which a flipped bit can yield the id of another member.
    fn read_id(&self, state_file: Option<&MemberStateFile>) -> io::Result<ReplicaId> {
        let prefix = &self.cluster_and_broker_name_prefix;
        let id_in = |text: &str| text.trim().strip_prefix(prefix)?.parse::<ReplicaId>().ok();

        let bytes = read(&self.identity_path)?;
        let verified_id = state_file.and_then(|file| id_in(&file.identity));
        match verified_id {
            Some(id @ 1..) => {
                self.repair(&self.identity_path, &bytes, self.identity(id).as_bytes());
                Ok(id)
            }
            _ if bytes.is_empty() => Ok(0),
            _ => id_in(&String::from_utf8_lossy(&bytes)).ok_or_else(|| {
                let reason = format!("it does not name a member of {prefix}");
                unusable(&self.identity_path, &reason)
            }),
        }
    }

    /// Reads the epochs from the epoch file. If that file has no epochs, takes them from
    /// `state_file`, or else from the backup file. The backup exists because upstream overwrites
    /// the epoch file in place, and copies the file before doing so.
    fn read_epochs(&self, state_file: Option<&MemberStateFile>) -> io::Result<MasterEpochHistory> {
        let epochs_in = |bytes: &[u8]| MasterEpochHistory::decode(&String::from_utf8_lossy(bytes));
        let has_epochs = |epochs: &MasterEpochHistory| epochs.highest() > 0;

        let bytes = read(&self.epochs_path)?;
        let main_epochs = if bytes.is_empty() {
            Ok(MasterEpochHistory::default())
        } else {
            epochs_in(&bytes).map_err(|error| unusable(&self.epochs_path, &error))
        };
        if main_epochs.as_ref().is_ok_and(has_epochs) {
            return main_epochs;
        }

        if let Some(file) = state_file
            && has_epochs(&file.epochs)
        {
            self.repair(&self.epochs_path, &bytes, file.epochs.encode().as_bytes());
            return Ok(file.epochs.clone());
        }

        // If the backup cannot be decoded, a crash has left it incomplete, so ignore it. If reading
        // the backup fails with an I/O error, return that error, because the backup may still
        // contain all epochs.
        let backup_epochs = epochs_in(&read(&self.epochs_backup())?).ok();
        backup_epochs.filter(has_epochs).map_or(main_epochs, Ok)
    }

    /// Rewrites the file at `path` if its `content` differs from `intact_content`. A failure is
    /// only logged, because the intact copy remains.
    fn repair(&self, path: &Path, content: &[u8], intact_content: &[u8]) {
        if content == intact_content {
            return;
        }

        let _ = self.corrupted_path.set(path.to_owned());
        let file = path.display();
        match write(&*self.disk, path, intact_content) {
            Ok(()) => tracing::error!("{file} was corrupted or missing, and has been repaired"),
            Err(error) => tracing::error!(%error, "cannot repair {file}, which is corrupted"),
        }
    }

    /// The content of the identity file: `cluster#name#id`.
    fn identity(&self, id: ReplicaId) -> String {
        format!("{}{id}", self.cluster_and_broker_name_prefix)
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
            let identity = self.identity(content.id);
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
        if *content != self.saved {
            self.write_state_file(content)?;
        }
        self.saved = content.clone();
        Ok(())
    }

    fn write_state_file(&self, content: &PersistedMemberState) -> io::Result<()> {
        let file = MemberStateFile {
            identity: self.identity(content.id),
            epochs: content.epochs.clone(),
            state: content.state,
        };
        write(&*self.disk, &self.state_path, &file.encode()?)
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

/// The error for a file that cannot be read or decoded.
fn unusable(path: &Path, reason: &dyn std::fmt::Display) -> io::Error {
    let remedy = "Remove the file to let this member join its group again";
    with_path(path, &format_args!("{reason}. {remedy}"))
}

/// Reads a file. A missing file counts as empty.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        result => result.map_err(|error| unusable(path, &error)),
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
    use broker_core::config_file::{self, ConfigFileWriter};
    use harness::corrupted_versions;
    use store::RealDisk;

    use super::*;

    /// Loads a corrupted file and checks the result. Gets the original and the corrupted content.
    type FileCheck<'a> = &'a dyn Fn(&[u8], &[u8]);

    fn files_in(root: &Path) -> ReplicaStateFiles {
        ReplicaStateFiles {
            disk: Arc::new(RealDisk),
            identity_path: root.join("brokerIdentity"),
            epochs_path: root.join("epochFileCheckpoint"),
            state_path: root.join("memberState"),
            cluster_and_broker_name_prefix: "cluster#group#".to_owned(),
            saved: PersistedMemberState::default(),
            corrupted_path: OnceLock::new(),
        }
    }

    /// Saves the files of a trusted member with two epochs, and returns their content.
    fn save_member(root: &Path) -> PersistedMemberState {
        let mut member = PersistedMemberState {
            id: 1,
            epochs: MasterEpochHistory::default(),
            state: PersistentReplicaState {
                log_id: Some(77),
                is_trusted: true,
                replica_count: 3,
                seen_state_version: 12,
            },
        };
        member.epochs.begin(1, 0..0);
        member.epochs.begin(2, 0..1_000);
        files_in(root).save(&member).unwrap();
        member
    }

    #[test]
    fn a_corrupted_state_file_yields_its_original_content_or_counts_as_lost() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let member = save_member(root);
        let offsets_path = root.join("consumerOffset.json");
        let writer = ConfigFileWriter::without_thread_on(Arc::new(RealDisk));
        let offsets = r#"{"offsetTable":{"T@G":{0:150,1:7}},"stateLog":3}"#;
        writer.save(offsets_path.clone(), offsets.to_owned());
        assert!(writer.flush());

        let check_offsets = |_: &[u8], _: &[u8]| {
            assert!(!config_file::is_foreign(&offsets_path).unwrap());
            let content = config_file::read::<serde_json::Value>(&offsets_path);
            assert!(!matches!(content, Ok(Some(_))), "{content:?}");
        };
        let check_other_member_file = |_: &[u8], _: &[u8]| {
            assert_eq!(files_in(root).read_and_repair().unwrap(), member);
        };
        let check_member_state = |original: &[u8], corrupted: &[u8]| {
            let line = original[..BLOCK_BYTES].trim_ascii();
            let mut expected = member.clone();
            if !corrupted
                .split(|byte| *byte == b'\n')
                .any(|copy| copy == line)
            {
                assert!(corrupted.len() < BLOCK_BYTES, "one fault hit both copies");
                expected.state = PersistentReplicaState::default();
            }
            assert_eq!(files_in(root).read_and_repair().unwrap(), expected);
        };

        let table: [(&str, FileCheck<'_>); 4] = [
            ("consumerOffset.json", &check_offsets),
            ("brokerIdentity", &check_other_member_file),
            ("epochFileCheckpoint", &check_other_member_file),
            ("memberState", &check_member_state),
        ];
        for (name, check) in table {
            let path = root.join(name);
            let original = fs::read(&path).unwrap();
            for corrupted in corrupted_versions(&original) {
                fs::write(&path, &corrupted).unwrap();
                check(&original, &corrupted);
            }
            fs::write(&path, original).unwrap();
        }
    }

    #[test]
    fn corrupted_member_files_are_rewritten() {
        let directory = tempfile::tempdir().unwrap();
        save_member(directory.path());
        let files = files_in(directory.path());

        for path in [&files.identity_path, &files.epochs_path, &files.state_path] {
            let original = fs::read(path).unwrap();
            fs::write(path, [b"\xff", &original[1..]].concat()).unwrap();
            files.read_and_repair().unwrap();
            assert_eq!(fs::read(path).unwrap(), original);
        }
    }

    #[test]
    fn an_interrupted_save_leaves_no_older_epochs_for_a_later_repair() {
        let directory = tempfile::tempdir().unwrap();
        let mut member = save_member(directory.path());
        let files = files_in(directory.path());

        member.epochs.begin(3, 0..2_000);
        for epoch_file in [member.epochs.encode(), "corrupted".to_owned()] {
            fs::write(&files.epochs_path, epoch_file).unwrap();
            assert_eq!(files.read_and_repair().unwrap(), member);
        }
    }

    #[test]
    fn a_corrupted_file_without_another_copy_is_an_error() {
        for name in ["brokerIdentity", "epochFileCheckpoint"] {
            let directory = tempfile::tempdir().unwrap();
            fs::write(directory.path().join(name), b"\xff").unwrap();
            let result = files_in(directory.path()).read_and_repair();
            let error = result.unwrap_err().to_string();
            assert!(error.contains(name) && error.contains("Remove"), "{error}");
        }
    }

    #[test]
    fn the_epochs_of_a_replaced_log_do_not_return_from_the_member_state() {
        let directory = tempfile::tempdir().unwrap();
        save_member(directory.path());
        let files = files_in(directory.path());

        files.distrust(true).unwrap();
        fs::remove_file(&files.epochs_path).unwrap();
        let member = files.read_and_repair().unwrap();
        assert_eq!((member.id, member.epochs.highest()), (1, 0));
        assert!(!member.state.is_trusted);
    }

    #[test]
    fn an_unreadable_backup_of_the_epochs_is_not_treated_as_empty() {
        let directory = tempfile::tempdir().unwrap();
        let files = files_in(directory.path());
        assert_eq!(files.read_epochs(None).unwrap().highest(), 0);
        fs::create_dir(files.epochs_backup()).unwrap();
        assert!(files.read_epochs(None).is_err());
    }
}
