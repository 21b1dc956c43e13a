use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use store::CorruptedRecords;

/// The directories of the store that are saved in addition to the log. The consume queues and the
/// index are not saved, because a broker rebuilds them from the log.
pub(crate) const STATE_DIRS: [&str; 2] = ["config", "timers"];
pub(crate) const USERS_FILE: &str = "config/users.json";

/// The format version of manifests. A reader rejects all other versions.
pub(crate) const VERSION: u32 = 4;

/// Why a manifest cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InvalidManifest {
    Damaged,
    NewerVersion,
    /// The manifest was written by a build before the first release.
    UnreleasedVersion,
}

/// The list of everything that belongs to one backup. It is stored as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupManifest {
    pub version: u32,
    /// The start time of the backup, in milliseconds since 1970. This time is also part of the
    /// manifest's name. The files in `files` were read after this time, and the log was read after
    /// those files.
    pub time: i64,
    /// The time of the first backup after the last gap or truncation in the log, or 0 if the log
    /// has never had a gap or truncation. Backups from before this time have messages that the
    /// current log lacks. Automatic pruning therefore spares them; only an explicit
    /// [`crate::prune()`] deletes them.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub continuous_since: i64,
    /// Whether the log is that of a dledger group.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dledger: bool,
    /// The size of each CommitLog file in bytes, or 0 if the log had no file.
    pub segment_size: u64,
    /// The CommitLog position just past the last message.
    #[serde(rename = "end")]
    pub end_phy_offset: u64,
    /// The checksum of the last bytes of the log (see [`crate::plan::tail`]). In a Raft log, the
    /// term numbers are excluded. The checksum shows whether a store's log continues the log in
    /// this backup.
    #[serde(rename = "tail")]
    pub tail_checksum: String,
    /// The parts of the CommitLog, in order and without gaps. No part spans two files.
    pub log: Vec<BackupCommitLogPart>,
    /// The start of a record or a Raft frame, at which the next backup continues to verify the log.
    /// It is 0 if no such position is known.
    #[serde(default)]
    pub verified_end: u64,
    /// The ranges of the log that were corrupted when they were saved, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub corrupted: Vec<CorruptedLogRange>,
    /// The backed-up files other than the CommitLog, keyed by their path in the store's directory.
    pub files: BTreeMap<String, BackupObjectDescriptor>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it")]
fn is_zero(time: &i64) -> bool {
    *time == 0
}

/// A backup that has a name, so that it can be kept longer than others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NamedBackup {
    /// Name of the manifest's object.
    pub(crate) manifest: String,
    /// When the backup began, in milliseconds since 1970.
    pub time: i64,
    /// The total size of the backup's objects, including those that it shares with other backups.
    pub bytes: u64,
    /// Identifies who requested the backup. A requester uses this id to tell its own backup from
    /// another backup with the same name.
    #[serde(rename = "id")]
    pub requester_id: String,
    /// The time until which the backup is kept, in milliseconds since 1970. `None` keeps it
    /// forever.
    pub keep_until: Option<i64>,
}

/// A part of the CommitLog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupCommitLogPart {
    /// The CommitLog position of the part's first byte.
    #[serde(rename = "from")]
    pub start_phy_offset: u64,
    #[serde(flatten)]
    pub object: BackupObjectDescriptor,
}

/// The stored form of [`CorruptedRecords`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CorruptedLogRange {
    pub range: Range<u64>,
    pub first_message: Option<String>,
}

impl From<CorruptedRecords> for CorruptedLogRange {
    fn from(records: CorruptedRecords) -> Self {
        Self {
            range: records.range,
            first_message: records.first_message,
        }
    }
}

/// Identifies the content of an object, and the backup that uploaded it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupObjectDescriptor {
    /// The time of the backup that uploaded the object.
    #[serde(rename = "since")]
    pub backup_time_ms: i64,
    pub length: u64,
    pub sha256: String,
}

impl BackupObjectDescriptor {
    pub(crate) fn of(backup_time_ms: i64, bytes: &[u8]) -> Self {
        Self {
            backup_time_ms,
            length: bytes.len() as u64,
            sha256: checksum(bytes),
        }
    }

    /// Whether `bytes` has the length and checksum of this object.
    pub(crate) fn matches_content(&self, bytes: &[u8]) -> bool {
        self.length == bytes.len() as u64 && self.sha256 == checksum(bytes)
    }
}

impl BackupCommitLogPart {
    pub(crate) fn range(&self) -> Range<u64> {
        self.start_phy_offset..self.start_phy_offset + self.object.length
    }

    pub(crate) fn name(&self) -> String {
        object_name(
            self.object.backup_time_ms,
            &format!("commitlog/{:020}", self.start_phy_offset),
        )
    }
}

/// Whether `name` is a plain file name, which cannot refer to anything outside its directory.
pub(crate) fn is_file_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(['/', '\0'])
}

/// The name of the object that holds the store's file `path`, as uploaded by the backup made at
/// `backup_time_ms`.
pub(crate) fn object_name(backup_time_ms: i64, path: &str) -> String {
    format!("objects/{backup_time_ms:015}/{path}")
}

/// The time of the backup that uploaded an object, taken from the object's name.
pub(crate) fn object_time(name: &str) -> Option<i64> {
    let (time, _) = name.strip_prefix("objects/")?.split_once('/')?;
    time.parse().ok()
}

impl BackupManifest {
    /// The first position of the log.
    pub fn start(&self) -> u64 {
        self.log
            .first()
            .map_or(self.end_phy_offset, |part| part.start_phy_offset)
    }

    /// The log positions of the [`Self::corrupted`] ranges.
    pub(crate) fn corrupted_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.corrupted.iter().map(|entry| entry.range.clone())
    }

    /// All objects that belong to the backup, with their names.
    pub fn objects(&self) -> impl Iterator<Item = (String, &BackupObjectDescriptor)> {
        let log = self.log.iter().map(|part| (part.name(), &part.object));
        let files = self.files.iter();
        log.chain(files.map(|(path, object)| (object_name(object.backup_time_ms, path), object)))
    }

    /// Returns the name and the content of the object that stores this manifest.
    pub(crate) fn encode(&self) -> serde_json::Result<(String, Vec<u8>)> {
        let bytes = serde_json::to_vec(self)?;
        let name = format!("backups/{:015}-{}", self.time, checksum(&bytes));
        Ok((name, bytes))
    }

    /// Decodes the manifest that is stored in the object `name`.
    ///
    /// # Errors
    ///
    /// Fails if the content does not match the checksum in `name`, has another format version, or
    /// lists a file that a backup cannot contain.
    pub(crate) fn decode(name: &str, bytes: &[u8]) -> Result<Self, InvalidManifest> {
        #[derive(Deserialize)]
        struct VersionHeader {
            version: u32,
        }

        if name
            .rsplit_once('-')
            .is_none_or(|(_, sum)| sum != checksum(bytes))
        {
            return Err(InvalidManifest::Damaged);
        }

        // Read the version alone first, because other versions may have different fields.
        match serde_json::from_slice(bytes).map_err(|_| InvalidManifest::Damaged)? {
            VersionHeader { version: VERSION } => {}
            VersionHeader { version: ..VERSION } => {
                return Err(InvalidManifest::UnreleasedVersion);
            }
            VersionHeader { .. } => return Err(InvalidManifest::NewerVersion),
        }

        serde_json::from_slice(bytes)
            .ok()
            .filter(Self::is_consistent)
            .ok_or(InvalidManifest::Damaged)
    }

    /// Whether the manifest is plausible: its sizes are valid, its log parts and corrupted ranges
    /// are in order, and its file paths are allowed.
    fn is_consistent(&self) -> bool {
        // Check the sizes before the order, because `range` adds a position and a length, which
        // could overflow.
        (self.segment_size > 0 || self.log.is_empty())
            && self.has_possible_sizes()
            && self
                .log
                .is_sorted_by(|a, b| a.range().end <= b.start_phy_offset)
            && self
                .corrupted_ranges()
                .is_sorted_by(|a, b| a.end <= b.start)
            && self.files.keys().all(|path| Self::is_allowed_path(path))
    }

    /// Whether positions and lengths can be added without overflow.
    fn has_possible_sizes(&self) -> bool {
        let lengths = self.objects().map(|(_, object)| object.length);
        let total = lengths.fold(0, u64::saturating_add);
        let starts = self.log.iter().map(|part| part.start_phy_offset);
        starts
            .chain([total, self.segment_size, self.end_phy_offset])
            .all(|bytes| i64::try_from(bytes).is_ok())
    }

    /// Whether a backup may contain a file with this path. This keeps a restore from writing
    /// outside its target directory.
    fn is_allowed_path(path: &str) -> bool {
        path.split_once('/')
            .is_some_and(|(directory, name)| STATE_DIRS.contains(&directory) && is_file_name(name))
    }

    /// The time in the name of a manifest.
    pub(crate) fn time_of(name: &str) -> Option<i64> {
        let (time, _) = name.strip_prefix("backups/")?.split_once('-')?;
        time.parse().ok()
    }
}

/// SHA-256 in hexadecimal digits.
pub(crate) fn checksum(bytes: &[u8]) -> String {
    let digest = Sha256::digest(bytes);
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_read(path: &str, dledger: bool) -> bool {
        let manifest = BackupManifest {
            version: VERSION,
            dledger,
            files: BTreeMap::from([(path.to_owned(), BackupObjectDescriptor::of(1, b"x"))]),
            ..BackupManifest::default()
        };
        let (name, bytes) = manifest.encode().unwrap();
        BackupManifest::decode(&name, &bytes).is_ok()
    }

    #[test]
    fn another_format_version_is_distinguished_from_corruption() {
        let decode = |text: &str| {
            let name = format!("backups/1-{}", checksum(text.as_bytes()));
            BackupManifest::decode(&name, text.as_bytes()).unwrap_err()
        };
        assert_eq!(
            decode(r#"{"version":2}"#),
            InvalidManifest::UnreleasedVersion
        );
        assert_eq!(decode(r#"{"version":4}"#), InvalidManifest::Damaged);
        assert_eq!(decode(r#"{"version":5}"#), InvalidManifest::NewerVersion);
    }

    #[test]
    fn parts_of_the_log_are_in_order_and_their_sizes_can_be_added() {
        let is_read = |parts: &[(u64, u64)]| {
            let part = |&(start_phy_offset, length): &(u64, u64)| BackupCommitLogPart {
                start_phy_offset,
                object: BackupObjectDescriptor {
                    length,
                    ..BackupObjectDescriptor::of(1, b"")
                },
            };
            let manifest = BackupManifest {
                version: VERSION,
                segment_size: 100,
                log: parts.iter().map(part).collect(),
                ..BackupManifest::default()
            };
            let (name, bytes) = manifest.encode().unwrap();
            BackupManifest::decode(&name, &bytes).is_ok()
        };
        assert!(is_read(&[(0, 100), (100, 7)]));
        assert!(!is_read(&[(100, 7), (0, 100)]));
        assert!(!is_read(&[(1, u64::MAX)]));
        assert!(!is_read(&[(u64::MAX, 1)]));
    }

    #[test]
    fn a_manifest_has_only_plain_file_names_in_the_directories_of_a_backup() {
        for path in ["config/topics.json", "timers/newest"] {
            assert!(is_read(path, true), "{path}");
        }
        for path in [
            "",
            "notes.txt",
            "/notes.txt",
            "../notes.txt",
            "other/notes.txt",
            "commitlog/00000000000000000000",
            "config",
            "config/",
            "config/.",
            "config/..",
            "config/../notes.txt",
            "config//notes.txt",
            "config/other/notes.txt",
            "config/notes.txt/",
            "dledger/notes.txt",
            "dledger//tables",
        ] {
            assert!(!is_read(path, true), "{path}");
        }
    }
}
