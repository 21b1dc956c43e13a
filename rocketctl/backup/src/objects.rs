use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::manifest::{
    BackupCommitLogPart, BackupManifest, BackupObjectDescriptor, InvalidManifest, NamedBackup,
};
use crate::s3::{MissingS3Credentials, S3Settings};
use crate::{BackupError, BackupObjectDamage};

/// The repository's subdirectory for the objects that assign a name to a backup.
const NAMED: &str = "named";
/// The repository's subdirectory for the objects that hold the content of a broker's store.
const OBJECTS: &str = "objects";
/// The repository's subdirectory for notes: small values that other programs store beside the
/// backups.
const NOTES: &str = "notes";

/// A directory in an object store that holds backups.
#[derive(Clone, Debug)]
pub struct BackupRepository {
    store: Arc<dyn ObjectStore>,
    directory: Path,
    url: String,
    /// The path of the directory, if it is on the local file system.
    local_dir: Option<PathBuf>,
    on_progress: fn(u64, u64),
}

impl BackupRepository {
    /// Opens the repository at `url`, which is `s3://bucket/directory`, `file:///directory` or a
    /// path.
    ///
    /// The S3 region, endpoint and credentials come from the environment: `AWS_ACCESS_KEY_ID`,
    /// `AWS_SECRET_ACCESS_KEY`, `AWS_SESSION_TOKEN`, `AWS_REGION`, `AWS_ENDPOINT_URL` and the
    /// variables for web identities and containers. The variable `ROCKETCTL_S3_DIR` may name a
    /// directory. A file in that directory overrides the variable of the same name. The file
    /// `ca.crt` in that directory holds additional CA certificates to trust.
    pub fn open(url: &str) -> Result<Self, BackupError> {
        let invalid_url = || BackupError::Url {
            url: url.to_owned(),
        };
        let store_error = |error: object_store::Error| BackupError::Objects {
            url: url.to_owned(),
            text: reason(&error),
        };

        if let Some(rest) = url.strip_prefix("s3://") {
            let (_, directory) = rest.split_once('/').unwrap_or((rest, ""));
            let store = S3Settings::read()?.client(url).map_err(store_error)?;
            return Ok(Self::from_store(Arc::new(store), directory, url));
        }

        let path = local_path(url).ok_or_else(invalid_url)?;
        let store = LocalFileSystem::new_with_prefix(&path).map_err(store_error)?;
        Ok(Self {
            local_dir: Some(path),
            ..Self::from_store(Arc::new(store.with_fsync(true)), "", url)
        })
    }

    /// Like [`Self::open`], but if `url` names a local directory that does not exist yet, creates
    /// it first.
    pub fn create(url: &str) -> Result<Self, BackupError> {
        if let Some(path) = local_path(url) {
            std::fs::create_dir_all(&path).map_err(BackupError::io("create", path))?;
        }
        Self::open(url)
    }

    /// Uses a directory of any object store as a repository. `url` is the repository's name in
    /// error messages.
    pub fn from_store(store: Arc<dyn ObjectStore>, directory: &str, url: &str) -> Self {
        Self {
            store,
            directory: Path::from(directory),
            url: url.to_owned(),
            local_dir: None,
            on_progress: |_, _| (),
        }
    }

    /// Sets a callback that reports progress during a backup or a restore. `progress` receives the
    /// number of CommitLog bytes transferred so far, and the total.
    #[must_use]
    pub fn with_progress(self, progress: fn(u64, u64)) -> Self {
        Self {
            on_progress: progress,
            ..self
        }
    }

    /// Starts to report the progress of a transfer of `total` bytes. Call the returned closure with
    /// the length of each finished part.
    pub(crate) fn track_progress(&self, total: u64) -> impl FnMut(u64) {
        let mut transferred = 0;
        (self.on_progress)(transferred, total);
        move |bytes| {
            transferred += bytes;
            (self.on_progress)(transferred, total);
        }
    }

    /// Returns a repository for each direct subdirectory, keyed by the name of the subdirectory.
    pub async fn subdirectories(&self) -> Result<BTreeMap<String, Self>, BackupError> {
        let listing = self
            .store
            .list_with_delimiter(Some(&self.directory))
            .await
            .map_err(|e| self.failed(&e))?;

        let open_subdirectory = |directory: Path| {
            let name = directory.filename()?.to_owned();
            let url = format!("{}/{name}", self.url.trim_end_matches('/'));
            let local_dir = self.local_dir.as_ref().map(|local| local.join(&name));

            Some((
                name,
                Self {
                    directory,
                    url,
                    local_dir,
                    ..self.clone()
                },
            ))
        };

        Ok(listing
            .common_prefixes
            .into_iter()
            .filter_map(open_subdirectory)
            .collect())
    }

    pub(crate) fn url(&self) -> String {
        self.url.clone()
    }

    fn path(&self, name: &str) -> Path {
        name.split('/')
            .fold(self.directory.clone(), |path, part| path.join(part))
    }

    fn failed(&self, error: &object_store::Error) -> BackupError {
        BackupError::Objects {
            url: self.url(),
            text: reason(error),
        }
    }

    pub(crate) fn damaged(&self, name: &str, damage: BackupObjectDamage) -> BackupError {
        BackupError::Damaged {
            url: self.url(),
            name: name.to_owned(),
            damage,
        }
    }

    pub(crate) async fn put(&self, name: &str, bytes: impl Into<Bytes>) -> Result<(), BackupError> {
        // The objects contain passwords, and `object_store` cannot set the mode of its files, so
        // make the directory `objects` private. The repository's own directory may be shared with
        // other users, so its mode is not changed.
        if let Some(local) = &self.local_dir {
            let objects = local.join(OBJECTS);
            store::ensure_private_dir(&objects).map_err(BackupError::io("create", &objects))?;
        }

        let path = self.path(name);
        let put = self.store.put(&path, bytes.into().into());
        put.await.map(drop).map_err(|e| self.failed(&e))
    }

    /// Reads an object. Returns `None` if it does not exist.
    async fn find(&self, name: &str) -> Result<Option<Bytes>, BackupError> {
        match self.get(name).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(BackupError::Damaged {
                damage: BackupObjectDamage::Missing,
                ..
            }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Stores a marker that records a conflict: a broker's store could not be backed up, because
    /// its log differs from the log in the backup `newest`.
    ///
    /// The marker is needed because the two logs can no longer be compared once retention has
    /// deleted the start of the store's log. Without the marker, the store would then be mistaken
    /// for a continuation of the backup.
    pub(crate) async fn mark_conflict(&self, newest: &BackupManifest) -> Result<(), BackupError> {
        if !self.has_conflict(newest).await? {
            self.put(&conflict_marker(newest), Vec::new()).await?;
        }
        Ok(())
    }

    pub(crate) async fn has_conflict(&self, newest: &BackupManifest) -> Result<bool, BackupError> {
        Ok(self.find(&conflict_marker(newest)).await?.is_some())
    }

    /// The backup with this name.
    pub async fn named(&self, name: &str) -> Result<Option<NamedBackup>, BackupError> {
        self.find_json(&format!("{NAMED}/{name}")).await
    }

    async fn find_json<T: DeserializeOwned>(&self, object: &str) -> Result<Option<T>, BackupError> {
        let bytes = self.find(object).await?;
        let parsed = bytes.map(|bytes| serde_json::from_slice(&bytes));
        parsed
            .transpose()
            .map_err(|_| self.damaged(object, BackupObjectDamage::Corrupt))
    }

    /// Reads the note that [`Self::put_note`] has stored under this name.
    pub async fn note<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, BackupError> {
        self.find_json(&format!("{NOTES}/{name}")).await
    }

    /// Stores a small value, called a note, beside the backups. Restoring never reads a note, and
    /// pruning never deletes one.
    pub async fn put_note(&self, name: &str, note: &impl Serialize) -> Result<(), BackupError> {
        let bytes = serde_json::to_vec(note).map_err(BackupError::Encode)?;
        self.put(&format!("{NOTES}/{name}"), bytes).await
    }

    pub(crate) async fn put_named(
        &self,
        name: &str,
        named: &NamedBackup,
    ) -> Result<(), BackupError> {
        let bytes = serde_json::to_vec(named).map_err(BackupError::Encode)?;
        self.put(&format!("{NAMED}/{name}"), bytes).await
    }

    /// The names of all named backups.
    pub async fn names(&self) -> Result<Vec<String>, BackupError> {
        let names = self.list(NAMED, None).await?.into_iter();
        let name = |object: String| Some(object.strip_prefix(NAMED)?.trim_matches('/').to_owned());
        Ok(names.filter_map(name).collect())
    }

    /// Returns the names of all named backups, grouped by the time of the backup.
    pub async fn names_by_time(&self) -> Result<BTreeMap<i64, Vec<String>>, BackupError> {
        let mut by_time = BTreeMap::<i64, Vec<String>>::new();
        for name in self.names().await? {
            if let Some(named) = self.named(&name).await? {
                by_time.entry(named.time).or_default().push(name);
            }
        }
        Ok(by_time)
    }

    /// Removes the name from a backup. [`crate::prune()`] then treats the backup like any other.
    pub async fn remove_name(&self, name: &str) -> Result<(), BackupError> {
        self.delete(&format!("{NAMED}/{name}")).await
    }

    async fn get(&self, name: &str) -> Result<Bytes, BackupError> {
        let download = async { self.store.get(&self.path(name)).await?.bytes().await };
        download.await.map_err(|error| match error {
            object_store::Error::NotFound { .. } => self.damaged(name, BackupObjectDamage::Missing),
            error => self.failed(&error),
        })
    }

    /// Reads an object, and verifies its length and checksum.
    pub(crate) async fn read(
        &self,
        name: &str,
        object: &BackupObjectDescriptor,
    ) -> Result<Bytes, BackupError> {
        let bytes = self.get(name).await?;
        if object.matches_content(&bytes) {
            Ok(bytes)
        } else {
            Err(self.damaged(name, BackupObjectDamage::Corrupt))
        }
    }

    /// Reads a range of an object, without verifying its checksum.
    pub(crate) async fn get_range(
        &self,
        name: &str,
        range: Range<u64>,
    ) -> Result<Bytes, BackupError> {
        let result = self.store.get_range(&self.path(name), range).await;
        result.map_err(|error| self.failed(&error))
    }

    /// Reads the log positions `range` from `part`, without verifying the part's checksum. Returns
    /// `None` if the part's object is missing or too short.
    pub(crate) async fn find_in_part(
        &self,
        part: &BackupCommitLogPart,
        range: &Range<u64>,
    ) -> Result<Option<Bytes>, BackupError> {
        let path = self.path(&part.name());
        match self.store.head(&path).await {
            Ok(object) if object.size >= part.object.length => {}
            Ok(_) | Err(object_store::Error::NotFound { .. }) => return Ok(None),
            Err(error) => return Err(self.failed(&error)),
        }

        let offsets = range.start - part.start_phy_offset..range.end - part.start_phy_offset;
        self.get_range(&part.name(), offsets).await.map(Some)
    }

    pub(crate) async fn manifest(&self, name: &str) -> Result<BackupManifest, BackupError> {
        let bytes = self.get(name).await?;
        BackupManifest::decode(name, &bytes).map_err(|error| match error {
            InvalidManifest::Damaged => self.damaged(name, BackupObjectDamage::Corrupt),
            InvalidManifest::NewerVersion => BackupError::NewerVersion { url: self.url() },
            InvalidManifest::UnreleasedVersion => {
                BackupError::UnreleasedVersion { url: self.url() }
            }
        })
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), BackupError> {
        match self.store.delete(&self.path(name)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Returns the sorted names of all objects in the repository's subdirectory `directory`. The
    /// names are relative to the repository, so they begin with `directory`. If `after` is given,
    /// only the names that sort later than it are returned.
    pub(crate) async fn list(
        &self,
        directory: &str,
        after: Option<&str>,
    ) -> Result<Vec<String>, BackupError> {
        let prefix = self.path(directory);
        let listing = match after {
            Some(after) => self
                .store
                .list_with_offset(Some(&prefix), &self.path(after)),
            None => self.store.list(Some(&prefix)),
        };
        let paths: Vec<Path> = listing
            .map_ok(|object| object.location)
            .try_collect()
            .await
            .map_err(|e| self.failed(&e))?;

        let relative_name = |path: &Path| {
            let parts = path.prefix_match(&self.directory)?;
            Some(
                parts
                    .map(|part| part.as_ref().to_owned())
                    .collect::<Vec<_>>()
                    .join("/"),
            )
        };
        let mut names: Vec<String> = paths.iter().filter_map(relative_name).collect();
        names.sort_unstable();
        Ok(names)
    }

    /// The names of all manifests, sorted by time. If `after` is given, only the manifests after
    /// the one with that name are listed.
    pub(crate) async fn manifests(&self, after: Option<&str>) -> Result<Vec<String>, BackupError> {
        let mut names = self.list("backups", after).await?;
        names.retain(|name| BackupManifest::time_of(name).is_some());
        Ok(names)
    }
}

fn conflict_marker(newest: &BackupManifest) -> String {
    format!("conflicts/{:015}", newest.time)
}

/// Returns the text of an error's innermost cause. The outer errors only repeat that text and add
/// long addresses. If S3 credentials are missing, the returned text begins by saying so.
fn reason(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        if let Some(missing) = source.downcast_ref::<MissingS3Credentials>() {
            return format!("{missing} (asking for a role: {})", reason(&missing.0));
        }
        cause = source;
    }

    let text = cause.to_string();
    // An S3 error is an XML document, of which only `Message` is meant for people.
    text.split_once("<Message>")
        .and_then(|(_, rest)| rest.split_once("</Message>"))
        .map(|(sentence, _)| sentence.to_owned())
        .unwrap_or(text)
}

/// The absolute path that `url` refers to, if it is on the local file system.
fn local_path(url: &str) -> Option<PathBuf> {
    let path = match url.strip_prefix("file://") {
        Some(path) => path,
        None if url.contains("://") => return None,
        None => url,
    };
    std::path::absolute(path).ok()
}

/// A repository for a long-running process. It is reopened when the files with the S3 settings have
/// changed.
#[derive(Debug)]
pub struct ReloadingBackupRepository {
    url: String,
    /// The checksum of the S3 settings, and the repository that was opened with these settings.
    cached: Option<(String, BackupRepository)>,
}

impl ReloadingBackupRepository {
    /// Creates the handle without opening the repository yet. `url` has the same forms as for
    /// [`BackupRepository::create`].
    pub fn new(url: &str) -> Self {
        Self {
            url: url.to_owned(),
            cached: None,
        }
    }

    /// Returns the repository, opened with the current credentials and CA certificates.
    pub fn current(&mut self) -> Result<BackupRepository, BackupError> {
        let checksum = S3Settings::read()?.checksum();
        match &self.cached {
            Some((cached_checksum, repository)) if *cached_checksum == checksum => {
                Ok(repository.clone())
            }
            _ => {
                let repository = BackupRepository::create(&self.url)?;
                self.cached = Some((checksum, repository.clone()));
                Ok(repository)
            }
        }
    }
}
