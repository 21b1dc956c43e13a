//! The controller's Raft log and hard state on disk.
//!
//! Each entry either holds the whole table of broker group states, or is empty. So all entries
//! before the last committed table can be dropped, and a snapshot needs no content. The log stays
//! only a few entries long, so its file is simply replaced as a whole.

use std::path::{Path, PathBuf};
use std::{fs, io};

use broker_raft::entry::{
    HardState, HardStateStore, RaftEntryDescriptor, RaftEntryKind, RaftEntryLog,
    RaftLogCompactionPoint,
};
use controller::table::BrokerGroupStateTable;
use runtime::descriptors::retry_on_shortage;
use serde::{Deserialize, Serialize};

use crate::kv_config::{read_if_exists, write_atomically};

const LOG_FILE: &str = "log";
const HARD_STATE_FILE: &str = "state";
/// The frame (payload) of a Raft entry that carries no state table. Every other frame contains a
/// state table in JSON.
const EMPTY_FRAME: &str = "null";

/// Why the controller's directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum ControllerStoreError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(
        "the directory belongs to the controller {stored}, but controllerDLegerGroup and controllerDLegerPeers specify {configured}. The name and the ids of a controller cannot change: restore them, or start over with an empty controllerStorePath on all name servers"
    )]
    OtherController { stored: String, configured: String },
}

/// The contents of the log file. On disk, the JSON is preceded by its CRC-32 as 8 hex digits.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RaftLogFileContents {
    /// See `ControllerSettings::identity`.
    #[serde(rename = "controller")]
    controller_identity: String,
    /// The index of the last entry that compaction has dropped. `entries` begins after it.
    base_index: u64,
    base_term: u64,
    base_position: u64,
    entries: Vec<StoredRaftEntry>,
}

impl RaftLogFileContents {
    fn has_had_entries(&self) -> bool {
        !self.entries.is_empty() || self.base_index != 0
    }

    fn encode(&self) -> io::Result<String> {
        let json = serde_json::to_string(self)?;
        Ok(format!("{:08x}{json}", crc32fast::hash(json.as_bytes())))
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (crc, json) = bytes.split_at_checked(8)?;
        if crc != format!("{:08x}", crc32fast::hash(json)).as_bytes() {
            return None;
        }
        let contents: Self = serde_json::from_slice(json).ok()?;

        // Reject indices and positions above `i64::MAX`, so that adding to them cannot overflow.
        let has_room = contents
            .entries
            .iter()
            .map(|entry| entry.position)
            .chain([contents.base_index, contents.base_position])
            .all(|number| i64::try_from(number).is_ok());
        has_room.then_some(contents)
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredRaftEntry {
    term: u64,
    /// The total length of all earlier frames, in bytes.
    position: u64,
    frame: String,
}

fn kind_of(frame: &str) -> RaftEntryKind {
    if frame == EMPTY_FRAME {
        RaftEntryKind::Empty
    } else {
        RaftEntryKind::Tables
    }
}

#[derive(Debug)]
pub(super) struct HardStateFile(PathBuf);

impl HardStateStore for HardStateFile {
    fn save(&mut self, state: &HardState) -> io::Result<()> {
        retry_on_shortage(|| write_atomically(&self.0, &state.encode()))
    }
}

#[derive(Debug)]
pub(super) struct ControllerRaftLog {
    path: PathBuf,
    contents: RaftLogFileContents,
    persisted_index: u64,
    /// The frame that the leader is proposing.
    proposed_frame: Option<String>,
    /// The corrupted file because of which [`open`] has set both files aside.
    pub(super) corrupted_path: Option<PathBuf>,
}

/// Opens or creates the Raft log and the *hard state* file in `directory`, for the controller with
/// this `identity`. The hard state is the part of Raft's state that must survive a restart, such as
/// the term and the vote.
///
/// Returns the log, the hard state file, and the hard state that was stored in that file. The hard
/// state is `None` if this controller has never taken part in a Raft term.
///
/// If a file is corrupted or lost, both files are set aside, and this controller starts as it does
/// with an empty volume. Fails if the directory belongs to another controller.
pub(super) fn open(
    directory: &Path,
    identity: String,
) -> Result<(ControllerRaftLog, HardStateFile, Option<HardState>), ControllerStoreError> {
    let log_path = directory.join(LOG_FILE);
    let state_path = directory.join(HARD_STATE_FILE);
    let log_bytes = read_file(&log_path)?;
    let state_bytes = read_file(&state_path)?;
    let mut corrupted_path = None;
    let (contents, stored_state) = match verify_files(log_bytes, state_bytes) {
        Ok(files) => files,
        Err(CorruptedFile { name }) => {
            tracing::error!(
                "{} is corrupted or missing. This controller sets its files aside, and gets the state again from the other name servers or from the brokers",
                directory.join(name).display()
            );
            set_aside(directory)?;
            corrupted_path = Some(directory.join(name));
            (RaftLogFileContents::default(), None)
        }
    };

    // The directory must belong to the configured controller, unless it holds no votes or entries
    // yet. This exception lets the user correct a typo in the configuration.
    let has_entered_a_term = stored_state.as_ref().is_some_and(|state| state.term != 0);
    let is_used = has_entered_a_term || contents.has_had_entries();
    if is_used && contents.controller_identity != identity {
        return Err(ControllerStoreError::OtherController {
            stored: contents.controller_identity,
            configured: identity,
        });
    }

    let mut log = ControllerRaftLog {
        path: log_path,
        contents: RaftLogFileContents {
            controller_identity: identity,
            ..contents
        },
        persisted_index: 0,
        proposed_frame: None,
        corrupted_path,
    };
    // Rewrite the log file, which creates the file if it is missing. It also makes the contents
    // durable, in case the previous process exited before it had synced its last write.
    log.sync()?;

    let hard_state = if is_used { stored_state } else { None };
    Ok((log, HardStateFile(state_path), hard_state))
}

fn read_file(path: &Path) -> io::Result<Option<Vec<u8>>> {
    read_if_exists(path).map_err(|error| {
        io::Error::other(format!(
            "cannot read {}: {error}. If the file is lost, delete its directory, and this name server will copy the state from the others",
            path.display()
        ))
    })
}

/// A file of the controller that is corrupted or lost.
struct CorruptedFile {
    name: &'static str,
}

/// Decodes the log file and the hard state file, each of which may be missing.
fn verify_files(
    log_bytes: Option<Vec<u8>>,
    state_bytes: Option<Vec<u8>>,
) -> Result<(RaftLogFileContents, Option<HardState>), CorruptedFile> {
    const BAD_LOG: CorruptedFile = CorruptedFile { name: LOG_FILE };
    const BAD_STATE: CorruptedFile = CorruptedFile {
        name: HARD_STATE_FILE,
    };

    // The log file is created before the hard state file, and gets its first entry after that.
    let contents = match log_bytes {
        Some(bytes) => RaftLogFileContents::decode(&bytes).ok_or(BAD_LOG)?,
        None if state_bytes.is_some() => return Err(BAD_LOG),
        None => RaftLogFileContents::default(),
    };
    let state = match state_bytes {
        Some(bytes) => Some(HardState::decode(&bytes).ok_or(BAD_STATE)?),
        None if contents.has_had_entries() => return Err(BAD_STATE),
        None => None,
    };
    Ok((contents, state))
}

/// Renames both files to `<name>.corrupted`. The log is renamed first, so that after a crash
/// [`verify_files`] does not accept the remaining file.
fn set_aside(directory: &Path) -> io::Result<()> {
    for name in [LOG_FILE, HARD_STATE_FILE] {
        let path = directory.join(name);
        if path.try_exists()? {
            fs::rename(&path, path.with_added_extension("corrupted"))?;
            fs::File::open(directory)?.sync_all()?;
        }
    }
    Ok(())
}

impl ControllerRaftLog {
    /// Makes all entries durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        let text = self.contents.encode()?;
        retry_on_shortage(|| write_atomically(&self.path, text.as_bytes()))?;
        self.persisted_index = self.last_index();
        Ok(())
    }

    pub(super) fn entry_count(&self) -> usize {
        self.contents.entries.len()
    }

    /// The position of the next frame.
    pub(super) fn end(&self) -> u64 {
        let last = self.entry(self.last_index());
        last.map_or(self.contents.base_position, |entry| entry.end())
    }

    /// Stores the frame that the leader is proposing. The next call of [`RaftEntryLog::adopt`] adds
    /// the frame to the log.
    pub(super) fn set_proposed_content(&mut self, frame: String) {
        self.proposed_frame = Some(frame);
    }

    /// Returns the newest state table in the log, or an empty table if no entry contains one.
    pub(super) fn last_table(&self) -> io::Result<BrokerGroupStateTable> {
        let mut frames = self.contents.entries.iter().rev().map(|e| &e.frame);
        match frames.find(|frame| *frame != EMPTY_FRAME) {
            Some(frame) => Ok(serde_json::from_str(frame)?),
            None => Ok(BrokerGroupStateTable::default()),
        }
    }

    /// Compacts the log. Among the entries up to the index `applied`, finds the last entry that
    /// contains a state table, and drops all entries before it. The log file is updated at the next
    /// sync.
    pub(super) fn compact(&mut self, applied: u64) {
        let has_table = |entry: &RaftEntryDescriptor| entry.kind == RaftEntryKind::Tables;

        // Search backwards. The first entry (`base_index + 1`) is left out, because there is
        // nothing to drop before it.
        let indices = (self.contents.base_index + 2..=applied).rev();
        let first_kept = indices.filter_map(|i| self.entry(i)).find(has_table);
        let Some(last_dropped) = first_kept.and_then(|kept| self.entry(kept.index - 1)) else {
            return;
        };

        let contents = &mut self.contents;
        let dropped_count = (last_dropped.index - contents.base_index) as usize;
        contents.entries.drain(..dropped_count);
        contents.base_index = last_dropped.index;
        contents.base_term = last_dropped.term;
        contents.base_position = last_dropped.end();
    }

    fn stored(&self, index: u64) -> Option<&StoredRaftEntry> {
        let offset = index.checked_sub(self.contents.base_index + 1)?;
        self.contents.entries.get(usize::try_from(offset).ok()?)
    }

    fn push(&mut self, entry: &RaftEntryDescriptor, frame: String) -> io::Result<()> {
        if entry.index != self.last_index() + 1 {
            return Err(io::Error::other("an entry does not follow the last one"));
        }
        self.contents.entries.push(StoredRaftEntry {
            term: entry.term,
            position: entry.phy_offset,
            frame,
        });
        Ok(())
    }
}

impl RaftEntryLog for ControllerRaftLog {
    fn base(&self) -> RaftLogCompactionPoint {
        RaftLogCompactionPoint {
            index: self.contents.base_index,
            term: self.contents.base_term,
            phy_offset: self.contents.base_position,
        }
    }

    fn last_index(&self) -> u64 {
        self.contents.base_index + self.contents.entries.len() as u64
    }

    fn term(&self, index: u64) -> Option<u64> {
        if index == self.contents.base_index {
            return Some(self.contents.base_term);
        }
        Some(self.stored(index)?.term)
    }

    fn entry(&self, index: u64) -> Option<RaftEntryDescriptor> {
        let stored = self.stored(index)?;
        Some(RaftEntryDescriptor {
            index,
            term: stored.term,
            phy_offset: stored.position,
            frame_len: u32::try_from(stored.frame.len()).ok()?,
            kind: kind_of(&stored.frame),
        })
    }

    fn read(&self, entry: &RaftEntryDescriptor, out: &mut Vec<u8>) -> io::Result<()> {
        let stored = self.stored(entry.index).filter(|e| e.term == entry.term);
        out.extend_from_slice(stored.ok_or(io::ErrorKind::NotFound)?.frame.as_bytes());
        Ok(())
    }

    fn payload(&self, entry: &RaftEntryDescriptor) -> io::Result<Vec<u8>> {
        let mut frame = Vec::new();
        self.read(entry, &mut frame)?;
        Ok(frame)
    }

    fn verify(&self, entry: &RaftEntryDescriptor, frame: &[u8]) -> bool {
        let Ok(text) = std::str::from_utf8(frame) else {
            return false;
        };
        if entry.kind != kind_of(text) {
            return false;
        }
        text == EMPTY_FRAME || serde_json::from_str::<BrokerGroupStateTable>(text).is_ok()
    }

    fn has_room(&mut self, _bytes: u64) -> bool {
        true
    }

    fn append(&mut self, entry: &RaftEntryDescriptor, frame: &[u8]) -> io::Result<()> {
        let frame = std::str::from_utf8(frame).map_err(io::Error::other)?;
        self.push(entry, frame.to_owned())
    }

    fn append_own(
        &mut self,
        index: u64,
        term: u64,
        kind: RaftEntryKind,
        _payload: &[u8],
    ) -> io::Result<RaftEntryDescriptor> {
        if kind != RaftEntryKind::Empty {
            return Err(io::Error::other("the controller's members do not change"));
        }
        let entry = RaftEntryDescriptor {
            index,
            term,
            phy_offset: self.end(),
            frame_len: EMPTY_FRAME.len() as u32,
            kind,
        };
        self.push(&entry, EMPTY_FRAME.to_owned())?;
        Ok(entry)
    }

    fn adopt(&mut self, entry: &RaftEntryDescriptor) -> io::Result<()> {
        let frame = self.proposed_frame.take().ok_or(io::ErrorKind::NotFound)?;
        self.push(entry, frame)
    }

    fn truncate_from(&mut self, index: u64) -> io::Result<()> {
        let kept = index.saturating_sub(self.contents.base_index + 1);
        self.contents.entries.truncate(kept as usize);
        self.sync()
    }

    fn reset(&mut self, base: RaftLogCompactionPoint) -> io::Result<()> {
        self.contents.entries.clear();
        self.contents.base_index = base.index;
        self.contents.base_term = base.term;
        self.contents.base_position = base.phy_offset;
        self.sync()
    }

    fn persisted(&self) -> u64 {
        self.persisted_index
    }
}

/// Fuzz target: adds a valid checksum to `json`, decodes it as the log file, and exercises the log
/// without writing it.
#[cfg(any(test, feature = "fuzz"))]
pub(crate) fn fuzz(json: &[u8]) {
    let _ = RaftLogFileContents::decode(json);
    let file = [format!("{:08x}", crc32fast::hash(json)).as_bytes(), json].concat();
    let Some(contents) = RaftLogFileContents::decode(&file) else {
        return;
    };

    let mut log = ControllerRaftLog {
        path: PathBuf::new(),
        contents,
        persisted_index: 0,
        proposed_frame: None,
        corrupted_path: None,
    };

    for entry in (log.base().index..=log.last_index()).filter_map(|index| log.entry(index)) {
        let frame = log.payload(&entry).unwrap_or_else(|e| panic!("{e}"));
        std::hint::black_box(log.verify(&entry, &frame));
    }

    let summary = |log: &ControllerRaftLog| (log.last_index(), log.end(), log.last_table().ok());
    let before = summary(&log);
    log.compact(log.last_index());
    assert_eq!(summary(&log), before);
}

#[cfg(test)]
mod tests {
    use broker_raft::entry::{Membership, RaftMemberDataLossState};

    use super::*;

    /// A log with these frames, and a hard state of term 1.
    fn write(directory: &Path, frames: &[&str]) -> ControllerRaftLog {
        let (mut log, mut file, _) = open(directory, "g(n0)".to_owned()).unwrap();
        let state = HardState {
            term: 1,
            vote: 1,
            commit: 0,
            data_loss_state: RaftMemberDataLossState::Recovered,
            incarnation: 1,
            memberships_by_start_index: vec![(0, Membership::of_voters([(1, String::new())]))],
        };
        file.save(&state).unwrap();

        for frame in frames {
            let entry = RaftEntryDescriptor {
                index: log.last_index() + 1,
                term: 1,
                phy_offset: log.end(),
                frame_len: frame.len() as u32,
                kind: kind_of(frame),
            };
            assert!(log.verify(&entry, frame.as_bytes()));
            log.append(&entry, frame.as_bytes()).unwrap();
        }

        assert_eq!(log.persisted(), 0);
        log.sync().unwrap();
        log
    }

    #[test]
    fn compaction_keeps_the_last_applied_table_and_all_later_entries() {
        let directory = tempfile::tempdir().unwrap();
        let mut log = write(directory.path(), &["null", "{}", "{}", "null", "{}"]);
        let third = log.entry(3).unwrap();
        log.compact(4);
        log.sync().unwrap();
        let (log, ..) = open(directory.path(), "g(n0)".to_owned()).unwrap();
        assert_eq!((log.base().index, log.persisted()), (2, 5));
        assert_eq!(log.base().phy_offset, third.phy_offset);
        assert_eq!((log.entry(2), log.entry(3)), (None, Some(third)));
    }

    #[test]
    fn files_of_another_controller_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let error = |identity: &str| {
            let opened = open(directory.path(), identity.to_owned());
            opened.unwrap_err().to_string()
        };
        open(directory.path(), "typo(n0)".to_owned()).unwrap();
        write(directory.path(), &["{}"]);
        assert!(error("g(n0,n1,n2)").contains("cannot change"));
    }

    #[test]
    fn a_controller_with_a_corrupted_or_missing_file_starts_as_with_an_empty_volume() {
        let directory = tempfile::tempdir().unwrap();
        write(directory.path(), &["{}"]);
        let paths = [LOG_FILE, HARD_STATE_FILE].map(|name| directory.path().join(name));
        let originals = paths.each_ref().map(|path| fs::read(path).unwrap());

        for (path, original) in paths.iter().zip(&originals) {
            let versions = harness::corrupted_versions(original).into_iter().map(Some);
            for corrupted in versions.chain([None]) {
                for (intact_path, intact) in paths.iter().zip(&originals) {
                    fs::write(intact_path, intact).unwrap();
                }
                match &corrupted {
                    Some(bytes) => fs::write(path, bytes).unwrap(),
                    None => fs::remove_file(path).unwrap(),
                }

                let (log, _, state) = open(directory.path(), "g(n0)".to_owned()).unwrap();
                assert!(log.last_index() == 0 && state.is_none());
                assert_eq!(log.corrupted_path.as_ref(), Some(path));
                if let Some(bytes) = corrupted {
                    let kept_path = path.with_added_extension("corrupted");
                    assert_eq!(fs::read(kept_path).unwrap(), bytes);
                }
            }
        }
    }
}
