//! The JSON files in `<root>/config`, in the format of the Java broker.
//!
//! Each write replaces the whole file ([`store::replace_file`]) and keeps the old content as
//! `<name>.bak`, so after a crash at least one of the two is complete. One thread writes all files
//! ([`ConfigFileWriter`]), so requests never wait for the disk. Each file has a [`file_checksum`].
//!
//! At startup, [`set_aside_if_corrupted`] renames a corrupted file to `<name>.corrupted`. The file
//! then counts as missing: [`read`] uses its `.bak`, and the state log takes precedence over that.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use protocol::file_checksum::{self, FileCorruption, FileOrigin};
use protocol::json;
use remoting::LogThrottle;
use runtime::sync::{Condvar, Mutex, MutexGuard};
use runtime::thread::JoinHandle;
use serde::de::DeserializeOwned;
use store::{DirectoryUpdate, Disk};
use tokio::time::Instant;

/// How long to wait before retrying a failed write. A new save request ends the wait early.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The minimum interval at which [`ConfigFileWriter::save_later`] rewrites a file. Syncing config
/// files too often would delay the syncs of the log.
const MIN_REWRITE_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum rate at which [`ConfigFileWriter::save_later`] rewrites a file. With this limit,
/// larger files are rewritten less often.
const REWRITE_BYTES_PER_MS: u64 = 2 * 1024;
/// The extension that is added to the name of a corrupted file. Only the last such file is kept.
const CORRUPTED_EXTENSION: &str = "corrupted";

#[derive(Debug, thiserror::Error)]
pub enum ConfigFileError {
    #[error("cannot read {path}")]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "{path} is corrupted ({reason}), and neither its .bak nor the log can replace it. If you have edited the file, correct it and remove the field `checksum`. Otherwise put back a copy of the file, or delete it to start without what it contained"
    )]
    Corrupted {
        path: PathBuf,
        reason: FileCorruption,
    },
    #[error("cannot rename the corrupted file {path}")]
    SetAside {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file is valid JSON, but does not have the expected fields.
    #[error("{path} is invalid ({reason}). Correct the file, or put back a copy")]
    Invalid {
        path: PathBuf,
        reason: json::JsonError,
    },
    /// The file needs a feature that this broker does not support.
    #[error("{path} cannot be taken over: {reason}")]
    Unsupported { path: PathBuf, reason: String },
}

/// Renames `path` if it is corrupted. If the `.bak` would be read instead and is corrupted too,
/// renames it as well. `is_in_log` says whether the state log can replace the file. Returns
/// whether a file was renamed.
///
/// # Errors
///
/// If neither the `.bak` nor the state log can replace a corrupted file. Nothing is renamed then.
pub fn set_aside_if_corrupted(
    disk: &dyn Disk,
    path: &Path,
    is_in_log: impl FnOnce() -> Result<bool, ConfigFileError>,
) -> Result<bool, ConfigFileError> {
    let mut corrupted_files = Vec::new();
    let mut has_usable_version = false;
    for version in [path.to_owned(), backup_path(path)] {
        match read_bytes(&version)?.as_deref().map(file_checksum::verify) {
            Some(Ok(_)) => {
                has_usable_version = true;
                break;
            }
            Some(Err(reason)) => corrupted_files.push((version, reason)),
            None => {}
        }
    }
    if corrupted_files.is_empty() {
        return Ok(false);
    }

    let is_replaceable = has_usable_version || is_in_log()?;
    for (path, reason) in corrupted_files {
        if !is_replaceable {
            return Err(ConfigFileError::Corrupted { path, reason });
        }

        let kept_path = path.with_added_extension(CORRUPTED_EXTENSION);
        if let Err(source) = disk.rename(&path, &kept_path) {
            return Err(ConfigFileError::SetAside { path, source });
        }
        tracing::error!(
            "{} is corrupted ({reason}), and is replaced from the log or from its .bak. It is kept as {}. If you have edited it, stop the broker, correct the kept file, remove its field `checksum`, and rename it back",
            path.display(),
            kept_path.display()
        );
    }
    Ok(true)
}

/// Reads, verifies and parses `path`. If the file is missing or empty, its `.bak` is read instead.
/// Returns `None` if both files are missing or empty.
pub fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, ConfigFileError> {
    if let Some(value) = read_one(path)? {
        return Ok(Some(value));
    }

    let previous_value = read_one(&backup_path(path))?;
    if previous_value.is_some() {
        tracing::warn!(file = %path.display(), "the file is missing or empty, so its .bak is read");
    }
    Ok(previous_value)
}

fn read_one<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, ConfigFileError> {
    let Some(bytes) = read_bytes(path)? else {
        return Ok(None);
    };

    let path = path.to_owned();
    if let Err(reason) = file_checksum::verify(&bytes) {
        return Err(ConfigFileError::Corrupted { path, reason });
    }
    let value =
        json::from_slice(&bytes).map_err(|reason| ConfigFileError::Invalid { path, reason });
    value.map(Some)
}

/// Returns the content of a file, or `None` if the file is missing or blank.
fn read_bytes(path: &Path) -> Result<Option<Vec<u8>>, ConfigFileError> {
    Ok(if_exists(path, fs::read(path))?.filter(|text| !text.trim_ascii().is_empty()))
}

/// Whether another program or a person wrote the file. This is the case if the file is valid JSON
/// without a checksum.
///
/// # Errors
///
/// If the file exists but cannot be read.
pub fn is_foreign(path: &Path) -> Result<bool, ConfigFileError> {
    let origin = read_bytes(path)?.and_then(|bytes| file_checksum::verify(&bytes).ok());
    Ok(origin == Some(FileOrigin::Foreign))
}

/// Returns when `path` was last written, even if it has been set aside since. Returns `None` if
/// there is no such file.
pub(crate) fn modified_at(path: &Path) -> Result<Option<SystemTime>, ConfigFileError> {
    let time_of =
        |path: &Path| if_exists(path, fs::metadata(path).and_then(|data| data.modified()));
    match time_of(path)? {
        None => time_of(&path.with_added_extension(CORRUPTED_EXTENSION)),
        time => Ok(time),
    }
}

/// Converts the result of reading `path`, mapping "not found" to `None`.
fn if_exists<T>(path: &Path, read: io::Result<T>) -> Result<Option<T>, ConfigFileError> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(ConfigFileError::Read {
            path: path.to_owned(),
            source,
        }),
    }
}

/// Replaces the content of `path` durably, and keeps the old content as `.bak`.
pub fn write(disk: &dyn Disk, path: &Path, text: &str) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("."));
    disk.create_dir_all(directory)?;

    // An empty file must not replace the backup, which may be the only copy of the content.
    let has_content = match disk.metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        metadata => metadata?.len() > 0,
    };
    let backup = backup_path(path);
    if has_content {
        // Link or copy the old file to the backup instead of renaming it, so that `path` exists
        // with complete content at all times.
        match disk.remove_file(&backup) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        disk.update_directory(DirectoryUpdate::LinkOrCopy(path, &backup))?;
    }

    store::replace_file(disk, path, text.as_bytes())
}

/// Creates an empty file that only the broker's user can read, unless the file exists. Later writes
/// preserve these permissions.
pub fn ensure_private_file(disk: &dyn Disk, path: &Path) {
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);

    let created = disk
        .create_dir_all(path.parent().unwrap_or(Path::new(".")))
        .and_then(|()| disk.open(path, &options).map(drop));
    if let Err(error) = created
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        // Only log the error here. The write that follows will fail for the same reason, and that
        // write is retried.
        tracing::debug!(file = %path.display(), %error, "cannot create the file");
    }
}

fn backup_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".bak");
    PathBuf::from(name)
}

/// Writes JSON files on a background thread, and adds a checksum to each. If several saves of a
/// file are pending, only the newest content is written.
#[derive(Debug)]
pub struct ConfigFileWriter {
    shared: Arc<SharedConfigWriterState>,
    thread: Mutex<Option<JoinHandle>>,
    has_thread: bool,
}

#[derive(Debug)]
struct SharedConfigWriterState {
    disk: Arc<dyn Disk>,
    state: Mutex<ConfigWriterState>,
    changed: Condvar,
}

/// The content of a file, or a function that returns it.
enum FileContent {
    Ready(String),
    Later(Box<dyn FnOnce() -> String + Send>),
}

impl std::fmt::Debug for FileContent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Text")
    }
}

#[derive(Debug, Default)]
struct ConfigWriterState {
    pending: BTreeMap<PathBuf, FileContent>,
    /// An error log throttle for each file whose last write failed.
    error_log_throttles: BTreeMap<PathBuf, LogThrottle>,
    /// The earliest time at which each file saved with [`ConfigFileWriter::save_later`] may be
    /// rewritten.
    next_write_at: BTreeMap<PathBuf, Instant>,
    flush_waiter_count: usize,
    is_writing: bool,
    has_write_failed: bool,
    is_stopped: bool,
}

impl ConfigWriterState {
    /// Returns the time until the next pending file is due, and the path of that file. While a
    /// flush is waiting, every file is due immediately.
    fn next_due(&self) -> Option<(Duration, &PathBuf)> {
        let now = Instant::now();
        let is_flushing = self.flush_waiter_count > 0;
        let delay = |path: &PathBuf| match self.next_write_at.get(path) {
            Some(due_at) if !is_flushing => due_at.saturating_duration_since(now),
            _ => Duration::ZERO,
        };
        self.pending.keys().map(|path| (delay(path), path)).min()
    }

    /// Schedules a retry of a failed write, unless newer content is pending, and logs the error.
    fn record_failed_write(&mut self, path: PathBuf, text: String, error: &io::Error) {
        let log_throttle = self.error_log_throttles.entry(path.clone()).or_default();
        if log_throttle.record_failure(Instant::now(), &error.to_string()) {
            tracing::error!(
                "cannot write {}: {error}. A restart would lose the changes since the last write. The broker tries again every second: make room on the disk, or give it write access",
                path.display()
            );
        }

        self.pending.entry(path).or_insert(FileContent::Ready(text));
        self.has_write_failed = true;
    }
}

impl ConfigFileWriter {
    /// Creates a writer and starts its thread.
    pub fn start_on(disk: Arc<dyn Disk>) -> io::Result<Self> {
        let shared = Arc::new(SharedConfigWriterState::new(disk));
        let thread = runtime::thread::spawn("config-saver", {
            let shared = Arc::clone(&shared);
            move || shared.run()
        })?;
        Ok(Self {
            shared,
            thread: Mutex::new(Some(thread)),
            has_thread: true,
        })
    }

    /// Creates a writer without a thread, for simulations. Only [`Self::flush`] and [`Self::stop`]
    /// write, so dropping the writer loses the pending files, as `kill -9` does.
    pub fn without_thread_on(disk: Arc<dyn Disk>) -> Self {
        Self {
            shared: Arc::new(SharedConfigWriterState::new(disk)),
            thread: Mutex::new(None),
            has_thread: false,
        }
    }

    #[cfg(test)]
    pub(crate) fn start() -> io::Result<Self> {
        Self::start_on(Arc::new(store::RealDisk))
    }

    #[cfg(test)]
    pub(crate) fn without_thread() -> Self {
        Self::without_thread_on(Arc::new(store::RealDisk))
    }

    pub(crate) fn disk(&self) -> &Arc<dyn Disk> {
        &self.shared.disk
    }

    /// Schedules a write that replaces the content of `path` with `text`. The last call wins, so
    /// call this while holding the lock of the table that `text` encodes. Otherwise, older content
    /// could overwrite newer content.
    pub fn save(&self, path: PathBuf, text: String) {
        self.put(path, FileContent::Ready(text));
    }

    /// Like [`Self::save`], but `text` is called on the writer's thread, and only if no newer save
    /// has superseded this one. After each write, the writer pauses before it rewrites the same
    /// file. The pause grows with the file's size, and a flush ends it early.
    pub fn save_later(&self, path: PathBuf, text: impl FnOnce() -> String + Send + 'static) {
        self.put(path, FileContent::Later(Box::new(text)));
    }

    fn put(&self, path: PathBuf, text: FileContent) {
        let mut state = self.shared.state.lock();
        state.pending.insert(path, text);
        state.has_write_failed = false;
        self.shared.changed.notify_all();
    }

    /// Waits until all pending files are written. Returns false if a write has failed.
    pub fn flush(&self) -> bool {
        let mut state = self.shared.state.lock();
        state.flush_waiter_count += 1;
        self.shared.changed.notify_all();

        while (state.is_writing || !state.pending.is_empty())
            && !state.has_write_failed
            && !state.is_stopped
        {
            if self.has_thread {
                self.shared.changed.wait(&mut state);
            } else {
                self.shared.write_next(&mut state);
            }
        }

        state.flush_waiter_count -= 1;
        state.pending.is_empty()
    }

    /// Writes the pending files and stops the thread.
    pub fn stop(&self) {
        self.flush();
        self.shared.state.lock().is_stopped = true;
        self.shared.changed.notify_all();
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("the config saver panicked");
        }
    }
}

impl Drop for ConfigFileWriter {
    fn drop(&mut self) {
        if self.has_thread {
            self.stop();
        }
    }
}

impl SharedConfigWriterState {
    fn new(disk: Arc<dyn Disk>) -> Self {
        Self {
            disk,
            state: Mutex::default(),
            changed: Condvar::default(),
        }
    }

    /// The main loop of the writer thread.
    fn run(&self) {
        let mut state = self.state.lock();
        loop {
            if state.is_stopped {
                return;
            }

            // After a failed write, back off until the retry is due, or until a new save clears
            // `has_write_failed`.
            if state.has_write_failed {
                if self.changed.wait_for(&mut state, RETRY_AFTER).timed_out() {
                    state.has_write_failed = false;
                }
                continue;
            }

            if self.write_next(&mut state) {
                self.changed.notify_all();
            } else if let Some((delay, _)) = state.next_due() {
                self.changed.wait_for(&mut state, delay);
            } else {
                self.changed.wait(&mut state);
            }
        }
    }

    /// Writes one pending file that is due. The lock on `state` is released during the write. If
    /// the write fails, the file is queued again.
    ///
    /// Returns whether a write was attempted, which is false only if no file is due.
    fn write_next(&self, state: &mut MutexGuard<'_, ConfigWriterState>) -> bool {
        let due_path = state
            .next_due()
            .filter(|(delay, _)| delay.is_zero())
            .map(|(_, path)| path.clone());
        let Some((path, content)) = due_path.and_then(|path| state.pending.remove_entry(&path))
        else {
            return false;
        };

        state.is_writing = true;
        let is_rate_limited = matches!(content, FileContent::Later(_));
        let (text, result) = MutexGuard::unlocked(state, || {
            let text = match content {
                FileContent::Ready(text) => text,
                FileContent::Later(build_text) => build_text(),
            };
            let result = write(&*self.disk, &path, &file_checksum::add(&text));
            (text, result)
        });
        state.is_writing = false;

        // The content `FileContent::Later` is built only when the file is written. Such files are
        // rate-limited: the larger the file, the longer the pause until the file is due again.
        if is_rate_limited {
            let pause = Duration::from_millis(text.len() as u64 / REWRITE_BYTES_PER_MS);
            let next_write_at = Instant::now() + pause.max(MIN_REWRITE_INTERVAL);
            state.next_write_at.insert(path.clone(), next_write_at);
        }

        // A file has an entry in `error_log_throttles` only while its writes fail. So if a
        // successful write removes an entry, the file has recovered.
        if let Err(error) = result {
            state.record_failed_write(path, text, &error);
        } else if state.error_log_throttles.remove(&path).is_some() {
            tracing::info!("{} is written again", path.display());
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type TestTable = BTreeMap<String, BTreeMap<String, i64>>;

    #[test]
    fn the_previous_version_stays_as_bak_and_is_read_when_the_file_is_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config/x.json");
        assert!(read::<TestTable>(&path).unwrap().is_none());
        write(&store::RealDisk, &path, r#"{"offsetTable":{"a":1}}"#).unwrap();
        write(&store::RealDisk, &path, r#"{"offsetTable":{"a":2}}"#).unwrap();
        assert_eq!(
            read::<TestTable>(&path).unwrap().unwrap()["offsetTable"]["a"],
            2
        );

        fs::write(&path, r#"{"offsetTable":{"a":"#).unwrap();
        set_aside_if_corrupted(&store::RealDisk, &path, || Ok(false)).unwrap();
        assert_eq!(
            read::<TestTable>(&path).unwrap().unwrap()["offsetTable"]["a"],
            1
        );

        fs::write(&path, "").unwrap();
        assert_eq!(
            read::<TestTable>(&path).unwrap().unwrap()["offsetTable"]["a"],
            1
        );

        write(&store::RealDisk, &path, r#"{"offsetTable":{"a":3}}"#).unwrap();
        fs::remove_file(&path).unwrap();
        assert_eq!(
            read::<TestTable>(&path).unwrap().unwrap()["offsetTable"]["a"],
            1
        );
    }

    #[test]
    fn a_corrupted_file_without_a_usable_bak_is_an_error_unless_the_log_replaces_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("x.json");
        let set_aside =
            |is_in_log| set_aside_if_corrupted(&store::RealDisk, &path, || Ok(is_in_log));
        for version in [path.clone(), backup_path(&path)] {
            fs::write(version, "{").unwrap();
            for result in [
                set_aside(false).map(drop),
                read::<TestTable>(&path).map(drop),
            ] {
                assert!(matches!(result, Err(ConfigFileError::Corrupted { .. })));
            }
        }

        set_aside(true).unwrap();
        assert!(read::<TestTable>(&path).unwrap().is_none());
        assert!(modified_at(&path).unwrap().is_some());
    }

    #[test]
    fn unquoted_integer_keys_of_fastjson_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("x.json");
        fs::write(&path, "{\n\t\"offsetTable\":{0:5,1:7\n\t}\n}").unwrap();
        assert_eq!(
            read::<TestTable>(&path).unwrap().unwrap()["offsetTable"]["1"],
            7
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_file_is_written_again_only_after_a_pause_or_a_flush() {
        let directory = tempfile::tempdir().unwrap();
        let writer = ConfigFileWriter::without_thread();
        let path = directory.path().join("a");
        let save = |text: &'static str| {
            writer.save_later(path.clone(), || text.repeat(2 << 20));
            writer.shared.write_next(&mut writer.shared.state.lock())
        };
        assert!(save("1"));
        tokio::time::advance(Duration::from_millis(900)).await;
        assert!(!save("2"));
        tokio::time::advance(Duration::from_millis(200)).await;
        assert!(save("3"));
        assert!(!save("4"));
        assert!(writer.flush());
        assert_eq!(fs::read(&path).unwrap().last(), Some(&b'4'));
    }

    #[test]
    fn the_writer_writes_the_newest_text_and_reports_a_failure() {
        let directory = tempfile::tempdir().unwrap();
        let config_writer = ConfigFileWriter::start().unwrap();
        let path = directory.path().join("a.json");
        for n in 0..100 {
            config_writer.save(path.clone(), format!("{{\"n\":{{\"n\":{n}}}}}"));
        }
        assert!(config_writer.flush());
        let saved = read::<serde_json::Value>(&path).unwrap().unwrap();
        assert_eq!(saved["n"]["n"], 99);
        let blocked = directory.path().join("file");
        fs::write(&blocked, "x").unwrap();
        config_writer.save(blocked.join("b.json"), "{}".to_owned());
        assert!(!config_writer.flush());
        config_writer.stop();
    }
}
