use std::io;
use std::path::PathBuf;

/// The error of a backup operation. Every message says what to do, or names the object or file.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(
        "{url} is neither a directory nor an address like s3://bucket/directory or file:///directory"
    )]
    Url { url: String },
    #[error("{url}: {text}")]
    Objects { url: String, text: String },
    #[error("the object {name} of {url} is {damage}")]
    Damaged {
        url: String,
        name: String,
        damage: BackupObjectDamage,
    },
    #[error("a newer version has written the backups in {url}: use that version")]
    NewerVersion { url: String },
    #[error(
        "a build before 0.1.0 has written the backups in {url}, and no release can read them: choose another directory"
    )]
    UnreleasedVersion { url: String },
    #[error(
        "{url} contains the backup of another log than {path}, so nothing is saved or deleted there: restore that backup, move it away, or choose another directory for this broker"
    )]
    OtherLog { url: String, path: PathBuf },
    #[error(
        "{one} and {other} are backups of one broker group, but of different logs: move away the one that you do not want"
    )]
    AmbiguousLogs { one: String, other: String },
    #[error(
        "{path} is damaged, and there is no .bak that can be read: change a user, so that the running broker writes it again, or put back a copy"
    )]
    DamagedUsers { path: PathBuf },
    #[error("old log files are deleted faster than they can be read")]
    OvertakenByRetention,
    #[error("{url} contains no backup")]
    NoBackup { url: String },
    #[error("{url} contains no backup with the name {name}")]
    NoName { url: String, name: String },
    #[error("the oldest backup in {url} is newer than this time")]
    TooOld { url: String },
    #[error(
        "{url} is the backup of a dledger group: the new brokers must be members of such a group, too"
    )]
    OfGroup { url: String },
    #[error(
        "{url} is not the backup of a dledger group: the new broker must not be a member of one"
    )]
    NotOfGroup { url: String },
    #[error("{path} is not empty: a backup can only be restored into an empty directory")]
    NotEmpty { path: PathBuf },
    #[error("cannot {what} {path}")]
    Io {
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot encode an object of the backup")]
    Encode(#[source] serde_json::Error),
    #[error(transparent)]
    Store(#[from] store::StoreError),
}

/// What is wrong with an object of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupObjectDamage {
    #[error("missing")]
    Missing,
    #[error("missing, and the log has other data now")]
    Irreplaceable,
    #[error("damaged")]
    Corrupt,
}

impl BackupError {
    /// Whether this error means that the object store is reachable, but has no backup with the
    /// requested time or name.
    pub fn is_backup_missing(&self) -> bool {
        matches!(
            self,
            Self::NoBackup { .. } | Self::TooOld { .. } | Self::NoName { .. }
        )
    }

    pub(crate) fn io(
        what: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { what, path, source }
    }
}
