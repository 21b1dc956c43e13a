//! Converts the store of a Java DLedger broker into a store with which one of our dledger groups
//! can start.
//!
//! An entry of the DLedger library consists of a header and one record. That header has the same
//! size as a [`RaftFrameHeader`]. So the conversion changes only headers and padding, and every
//! message keeps its position.
//!
//! The conversion writes a copy, and only reads the Java store. The marker file [`CONVERTING`] is
//! created in the target directory before anything is copied, and removed once the whole copy is
//! durable. No broker starts on a directory with this marker. A conversion that finds the marker
//! starts over.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::commit_log::frame::{FRAME_HEADER, RaftEntryId, RaftFrameHeader, write_compacted_mark};
use crate::commit_log::record::{self, END_FILE_MIN_BLANK, i32_at, i64_at};
use crate::commit_log::segment::{file_name, numbered_files};
use crate::error::StoreError;
use crate::fs::disk::{Disk, RealDisk, read_full_at, write_all_at};
use crate::fs::platform::has_data_from;
use crate::fs::private_dir::ensure_private_dir;
use crate::log_files::RESTORED;
use crate::recovery::format_check::{
    CONVERTING, JAVA_ENTRY_MAGIC, begins_java_entry, check_supported_tables,
};
use crate::store::{StoreDirLock, lock};

/// The number of files, counted from the newest, in which to search for the end of the log. The
/// value is the same as in `DLedgerMmapFileStore.recover`.
const RECOVERED_FILES: usize = 3;
/// Size of reads and writes of the log.
const LOG_BUFFER: usize = 1 << 20;
/// Files other than the log are copied in blocks of this size. A block that contains only zeros is
/// skipped, which leaves a hole in the copy.
const COPY_BUFFER: usize = 64 << 10;
/// File names that are ignored when checking whether the target directory is empty.
const IGNORED_IN_TARGET: [&str; 2] = ["lock", "lost+found"];

/// The locations of the files of one member of a Java DLedger group.
#[derive(Clone, Debug)]
pub struct JavaDLedgerPaths {
    /// `storePathRootDir`.
    pub root: PathBuf,
    /// `dLegerSelfId`.
    pub self_id: String,
    /// The directories that contain the member's log files.
    pub data_dirs: Vec<PathBuf>,
    /// `storePathCommitLog`, which has the messages from before DLedger was turned on.
    pub commit_log_dir: PathBuf,
}

impl JavaDLedgerPaths {
    /// The default paths of a member whose `storePathRootDir` is `root`.
    pub fn new(root: &Path, member: &str) -> Self {
        Self {
            root: root.to_owned(),
            self_id: member.to_owned(),
            data_dirs: vec![member_dir(root, member).join("data")],
            commit_log_dir: root.join("commitlog"),
        }
    }
}

fn member_dir(root: &Path, member: &str) -> PathBuf {
    root.join(format!("dledger-{member}"))
}

/// The store of a stopped member of a Java DLedger group. This value holds the store's lock, so no
/// broker can start on the store while the value exists.
pub struct JavaDLedgerStore {
    paths: JavaDLedgerPaths,
    /// The files of the log, with the position of their first byte.
    log_files_with_start_offset: Vec<(u64, PathBuf)>,
    file_size: u64,
    last_entry_header: Option<RaftFrameHeader>,
    _lock: StoreDirLock,
}

impl JavaDLedgerStore {
    /// Locks the store and finds the last complete entry of its log.
    ///
    /// # Errors
    ///
    /// If a broker is using the store, if the store has no DLedger log, or if it cannot be read.
    pub fn open(paths: JavaDLedgerPaths) -> Result<Self, StoreError> {
        // The Java broker keeps its log in a subdirectory of the member's directory. If there are
        // log files directly in the member's directory, our broker has written them, and this is
        // not a Java store.
        let member_path = member_dir(&paths.root, &paths.self_id);
        if !member_path.is_dir() || !list_log(&[&member_path])?.is_empty() {
            return Err(StoreError::Invalid(format!(
                "{} is not the directory of a member of a Java DLedger group",
                member_path.display()
            )));
        }

        let _lock = lock(&paths.root)?;
        check_supported_tables(&paths.root)?;

        let files = list_log(&paths.data_dirs)?;
        let file_size = match files.first() {
            Some((_, path)) => metadata(path)?.len(),
            None => 0,
        };
        let mut store = Self {
            paths,
            log_files_with_start_offset: files,
            file_size,
            last_entry_header: None,
            _lock,
        };
        store.last_entry_header = store.find_last_entry()?;
        Ok(store)
    }

    /// Returns the header of the last complete entry of the log.
    fn find_last_entry(&self) -> Result<Option<RaftFrameHeader>, StoreError> {
        // Start with the oldest of the last `RECOVERED_FILES` files. If that file has no entry, go
        // back to one that has.
        let files = &self.log_files_with_start_offset;
        let mut first_file = files.len().saturating_sub(RECOVERED_FILES);
        while first_file > 0 && !begins_java_entry(&files[first_file].1)? {
            first_file -= 1;
        }

        let mut before_last = None;
        let mut last = None;
        let mut is_torn = false;
        self.read_entries(first_file, |frame, body| {
            before_last = last.replace(*frame);
            // No checksum covers a record's properties, so validation does not notice if a crash
            // has left them unwritten. Treat a record that ends with a zero byte as torn.
            is_torn = record::StoredRecord::parse(body, false).is_some_and(|r| r.ends_with_zero());
            Ok(())
        })?;
        Ok(if is_torn { before_last } else { last })
    }

    /// Returns the term and index of the last entry, both counted from 1, or zeros if the log is
    /// empty. Among any majority of the group, the member with the highest (term, index) has every
    /// acknowledged message.
    pub fn last_entry(&self) -> RaftEntryId {
        self.last_entry_header
            .map_or_else(RaftEntryId::default, |last| RaftEntryId {
                index: last.index,
                term: last.term,
            })
    }

    /// Returns descriptions of the messages that would be lost if this store were converted. Each
    /// description also names a remedy.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn losses(&self) -> Result<Vec<String>, StoreError> {
        let mut losses = Vec::new();
        if !list_log(&[&self.paths.commit_log_dir])?.is_empty() {
            losses.push(format!(
                "{} has messages from before DLedger was turned on, which cannot be converted: let consumers read them, \
                 or wait until the Java broker has deleted these files",
                self.paths.commit_log_dir.display()
            ));
        }
        if self.is_damaged()? {
            losses.push(format!(
                "the log is damaged at position {}, and had more entries after it: convert another member",
                self.end()
            ));
        }
        Ok(losses)
    }

    fn start(&self) -> u64 {
        self.log_files_with_start_offset
            .first()
            .map_or(0, |(base, _)| *base)
    }

    fn end(&self) -> u64 {
        self.last_entry_header
            .map_or(self.start(), |last| last.end())
    }

    /// Returns true if the Java log is known to have lost entries, that is, it once had more
    /// entries than can be read now. An incomplete last entry, which was being written when the
    /// Java broker died, does not count as damage.
    ///
    /// # Errors
    ///
    /// If the store cannot be read.
    pub fn is_damaged(&self) -> Result<bool, StoreError> {
        let path = member_dir(&self.paths.root, &self.paths.self_id).join("checkpoint");
        let checkpoint = match fs::read(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read.map_err(|e| StoreError::io("read", &path, e))?,
        };

        // The log is damaged if it lacks a committed entry. The Java checkpoint counts entries from
        // 0, but `last_entry` counts them from 1. For example, in a log of 5 entries, `last_entry`
        // has the index 5. In the checkpoint's counting, 5 is the first missing entry.
        let committed_index = String::from_utf8_lossy(&checkpoint)
            .lines()
            .find_map(|line| line.strip_prefix("committedIndex=")?.parse::<u64>().ok());
        let is_committed_entry_missing = committed_index.is_some_and(|committed_index| {
            let first_missing_index = self.last_entry().index;
            first_missing_index <= committed_index
        });
        if is_committed_entry_missing {
            return Ok(true);
        }

        // The log is also damaged if a file after its readable end contains an entry.
        for (_, path) in self
            .log_files_with_start_offset
            .iter()
            .filter(|(file_start, _)| *file_start > self.end())
        {
            if begins_java_entry(path)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Calls `visit` with the header and body of each log entry, starting in the log file with the
    /// index `first_file`. Stops without an error at the first entry that is incomplete, or that is
    /// not a valid successor of the previous entry.
    fn read_entries(
        &self,
        first_file: usize,
        mut visit: impl FnMut(&RaftFrameHeader, &[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut previous_header = None::<RaftFrameHeader>;
        let mut body = Vec::new();

        for (file_start, path) in &self.log_files_with_start_offset[first_file..] {
            let read_error = |e| StoreError::io("read", path, e);
            let mut file =
                BufReader::with_capacity(LOG_BUFFER, File::open(path).map_err(read_error)?);
            let mut position = *file_start;
            let file_end = file_start + self.file_size;

            while let Some(header) =
                read_entry(&mut file, position, file_end, &mut body).map_err(read_error)?
            {
                if previous_header
                    .is_some_and(|previous_header| !self.follows(&previous_header, &header))
                {
                    return Ok(());
                }
                visit(&header, &body)?;
                position = header.end();
                previous_header = Some(header);
            }

            // A file without entries ends the log.
            if position == *file_start {
                break;
            }
        }
        Ok(())
    }

    /// Whether the entry `next` begins at the position where our Raft followers would place it.
    /// That position is directly after the entry `last`, or at the start of the next file if `next`
    /// does not fit into the current one. The Java broker starts a new file under the same
    /// condition.
    fn follows(&self, last: &RaftFrameHeader, next: &RaftFrameHeader) -> bool {
        let rest = self.file_size - last.end() % self.file_size;
        let fits = u64::from(next.frame_len) + END_FILE_MIN_BLANK <= rest;
        let padding = if fits { 0 } else { rest };
        next.phy_offset == last.end() + padding
            && next.index == last.index + 1
            && next.term >= last.term
    }

    /// Writes a converted copy of the Java store into `target_dir`, and syncs the copy. Log entries
    /// that are not known to be committed are copied too, because they may have been acknowledged.
    ///
    /// After each log file, `progress` is called with the number of bytes converted so far and the
    /// size of the whole log.
    ///
    /// # Errors
    ///
    /// - If `target_dir` is not empty, unless it holds an unfinished conversion.
    /// - If the log is empty, or is damaged before its last files.
    /// - On an I/O error.
    pub fn convert(
        &self,
        target_dir: &Path,
        disk: &dyn Disk,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), StoreError> {
        if self.last_entry_header.is_none() {
            return Err(StoreError::Invalid(
                "the log has no entries, so there is nothing to convert".to_owned(),
            ));
        }

        // `prepare_target` creates the marker file `CONVERTING`. No broker starts on the copy while
        // that file exists.
        let _lock = self.prepare_target(target_dir)?;
        self.check_free_space(target_dir, disk)?;

        let log_dir = member_dir(target_dir, &self.paths.self_id);
        ensure_private_dir(&log_dir).map_err(|e| StoreError::io("create", &log_dir, e))?;
        self.convert_log(&log_dir, disk, progress)?;
        self.copy_other_files(target_dir, disk)?;
        if self.is_damaged()? {
            // The copied queues may point past the end of the damaged log. Recovery expects such
            // queues only after a crash, so create the file `abort`, which signals a crash.
            create_synced(target_dir, "abort")?;
        }

        // The whole copy is durable now, so brokers may start on it.
        let marker = target_dir.join(CONVERTING);
        fs::remove_file(&marker).map_err(|e| StoreError::io("remove", marker, e))?;
        sync_dir(target_dir)
    }

    /// Fails if the disk of `to` has no room for the log.
    fn check_free_space(&self, to: &Path, disk: &dyn Disk) -> Result<(), StoreError> {
        let needed_bytes = self.end() - self.start();
        let usage = disk
            .usage(to)
            .map_err(|e| StoreError::io("measure the disk of", to, e))?;
        if usage.total_bytes > 0 && usage.free_bytes < needed_bytes {
            return Err(StoreError::Invalid(format!(
                "the log has {needed_bytes} bytes, but only {} are free in {}: convert it to another disk",
                usage.free_bytes,
                to.display()
            )));
        }
        Ok(())
    }

    /// Copies everything but the logs and the lock file. Queues, index, timers and the JSON files
    /// have the same format in both brokers.
    fn copy_other_files(&self, to: &Path, disk: &dyn Disk) -> Result<(), StoreError> {
        let member_path = member_dir(&self.paths.root, &self.paths.self_id);
        let lock_path = self.paths.root.join("lock");
        let excluded_inodes: Vec<(u64, u64)> =
            [&member_path, &lock_path, &self.paths.commit_log_dir]
                .into_iter()
                .chain(&self.paths.data_dirs)
                .filter_map(|path| fs::metadata(path).ok())
                .map(|metadata| (metadata.dev(), metadata.ino()))
                .collect();
        copy_dir(&self.paths.root, to, &excluded_inodes, disk)
    }

    /// Creates or empties the directory `to`, which will receive the converted store, and locks it.
    /// Afterwards the directory contains only the lock file and the marker file [`CONVERTING`].
    fn prepare_target(&self, to: &Path) -> Result<StoreDirLock, StoreError> {
        // The target must neither contain the Java store nor lie inside it.
        let resolved_target = resolve_path(to)?;
        for source in self.paths.data_dirs.iter().chain([&self.paths.root]) {
            let source = resolve_path(source)?;
            if resolved_target.starts_with(&source) || source.starts_with(&resolved_target) {
                return Err(StoreError::Invalid(format!(
                    "{} overlaps the Java store: name a directory beside it",
                    to.display()
                )));
            }
        }

        // `list_leftovers` fails if the directory contains anything other than an unfinished
        // conversion. Make this check before locking, so that no lock file is left in a directory
        // that is rejected.
        fs::create_dir_all(to).map_err(|e| StoreError::io("create", to, e))?;
        list_leftovers(to)?;
        let lock = lock(to)?;

        // Remove the leftovers. List them again, because they may have changed before the lock was
        // taken.
        for path in list_leftovers(to)? {
            let removed = if path.is_dir() {
                fs::remove_dir_all(&path)
            } else {
                fs::remove_file(&path)
            };
            removed.map_err(|e| StoreError::io("remove", path, e))?;
        }

        // Mark the conversion as unfinished. The directory may be new, so sync its parent too.
        create_synced(to, CONVERTING)?;
        resolved_target.parent().map_or(Ok(()), sync_dir)?;
        Ok(lock)
    }

    /// Converts the entries of the Java log to *frames*, the entry format of this broker's Raft
    /// log, and writes the frames into `dir`. Each entry keeps its log position, and each source
    /// file becomes one output file. Finally creates the marker file [`RESTORED`], which says that
    /// no broker has started with this log yet.
    ///
    /// After each file, `progress` is called with the number of bytes converted so far and the size
    /// of the whole log.
    fn convert_log(
        &self,
        dir: &Path,
        disk: &dyn Disk,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), StoreError> {
        let total_bytes = self.end() - self.start();
        let mut sources = self.log_files_with_start_offset.iter();
        let mut output = None::<FileCopyWriter<'_>>;
        let mut converted_end = self.start();

        let first_file = 0;
        self.read_entries(first_file, |frame, body| {
            // `self.end()` excludes the last entry if a crash has left that entry incomplete. Skip
            // such an entry.
            if frame.phy_offset >= self.end() {
                return Ok(());
            }

            let is_first_entry = output.is_none();
            if is_first_entry {
                mark_earlier_entries_compacted(dir, frame)?;
            }

            // Entries follow each other without a gap, except for the padding at the end of a
            // source file. So an entry after a gap begins the next file. In that case, fill the gap
            // in the old output file with a blank record, and start a new output file.
            let begins_next_file = frame.phy_offset != converted_end;
            if is_first_entry || begins_next_file {
                if let Some(mut full_file) = output.take() {
                    full_file.append(&record::blank(frame.phy_offset - converted_end))?;
                    full_file.finish()?;
                    progress(frame.phy_offset - self.start(), total_bytes);
                }
                let path = dir.join(file_name(frame.phy_offset));
                let source = sources.next().map(|(_, source)| source);
                output = source
                    .map(|source| FileCopyWriter::create(source, path, disk))
                    .transpose()?;
            }

            converted_end = frame.end();
            if let Some(output) = &mut output {
                output.append(&frame.header())?;
                output.append(body)?;
            }
            Ok(())
        })?;

        // Reading stops silently at a damaged entry, so check that it reached the end.
        if converted_end != self.end() {
            return Err(StoreError::Damaged(format!(
                "the log is damaged at position {converted_end}: convert another member"
            )));
        }

        if let Some(last_file) = output {
            last_file.finish()?;
        }
        progress(total_bytes, total_bytes);
        create_synced(dir, RESTORED)
    }
}

/// Makes a path absolute, and resolves the symbolic links in the part of it that exists.
fn resolve_path(path: &Path) -> Result<PathBuf, StoreError> {
    let absolute = std::path::absolute(path).map_err(|e| StoreError::io("find", path, e))?;
    let resolved = absolute.ancestors().find_map(|ancestor| {
        let rest = absolute.strip_prefix(ancestor).ok()?;
        Some(ancestor.canonicalize().ok()?.join(rest))
    });
    Ok(resolved.unwrap_or(absolute))
}

/// Lists what an unfinished conversion has left in `dir`. Fails if `dir` has content but no marker
/// file [`CONVERTING`].
fn list_leftovers(dir: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let mut paths = list_dir(dir)?;
    paths.retain(|path| !path.ends_with(CONVERTING));
    paths.retain(|path| !IGNORED_IN_TARGET.iter().any(|name| path.ends_with(name)));
    if !paths.is_empty() && !dir.join(CONVERTING).exists() {
        return Err(StoreError::Invalid(format!(
            "{} is not empty",
            dir.display()
        )));
    }
    Ok(paths)
}

/// Reads the DLedger entry at the log position `position`, and stores the entry's record in `body`.
/// The file being read ends at `end`. Returns the entry's header in our format, or `None` for
/// padding and for anything else that is not a complete entry.
fn read_entry(
    file: &mut impl io::Read,
    position: u64,
    end: u64,
    body: &mut Vec<u8>,
) -> io::Result<Option<RaftFrameHeader>> {
    body.clear();
    file.take(FRAME_HEADER as u64).read_to_end(body)?;
    let header = parse_header(body, position);
    let Some(frame) = header.filter(|frame| frame.end() + END_FILE_MIN_BLANK <= end) else {
        return Ok(None);
    };

    body.clear();
    let body_len = u64::from(frame.frame_len) - FRAME_HEADER as u64;
    file.take(body_len).read_to_end(body)?;

    // The DLedger library always leaves the checksum fields of its header at 0. So verify the entry
    // with the checksum of its record instead.
    let is_whole =
        body.len() as u64 == body_len && record::is_valid(body, position + FRAME_HEADER as u64);
    Ok(is_whole.then(|| RaftFrameHeader {
        crc: crc32fast::hash(body),
        ..frame
    }))
}

/// Converts the header of a DLedger entry into ours, without the CRC of the body.
///
/// The DLedger library counts terms and indices from 0, but Raft counts them from 1. Apart from
/// this shift, every entry keeps its term. So if the logs of two members have diverged, they still
/// differ after a conversion.
fn parse_header(bytes: &[u8], position: u64) -> Option<RaftFrameHeader> {
    let long = |at| u64::try_from(i64_at(bytes, at)?).ok();
    let int = |at| u32::try_from(i32_at(bytes, at)?).ok();
    let frame = RaftFrameHeader {
        frame_len: int(4)?,
        index: long(8)? + 1,
        term: long(16)? + 1,
        phy_offset: long(24)?,
        kind: RaftFrameHeader::RECORDS,
        crc: 0,
    };
    let is_valid = i32_at(bytes, 0)? == JAVA_ENTRY_MAGIC
        && frame.phy_offset == position
        && frame.frame_len == int(44)? + FRAME_HEADER as u32;
    is_valid.then_some(frame)
}

/// Writes a new file that gets the length, permissions and modification time of a source file. The
/// modification time matters because retention deletes files by their age.
struct FileCopyWriter<'a> {
    file: File,
    path: PathBuf,
    source_metadata: fs::Metadata,
    disk: &'a dyn Disk,
    buffer: Vec<u8>,
    /// The position in the file at which [`Self::buffer`] will be written.
    written_bytes: u64,
}

impl<'a> FileCopyWriter<'a> {
    fn create(source: &Path, path: PathBuf, disk: &'a dyn Disk) -> Result<Self, StoreError> {
        let source_metadata = metadata(source)?;
        let file = File::create_new(&path)
            .and_then(|file| {
                file.set_permissions(source_metadata.permissions())?;
                file.set_len(source_metadata.len())?;
                Ok(file)
            })
            .map_err(|e| StoreError::io("create", &path, e))?;
        Ok(Self {
            file,
            path,
            source_metadata,
            disk,
            buffer: Vec::new(),
            written_bytes: 0,
        })
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() < LOG_BUFFER {
            return Ok(());
        }
        self.skip(0)
    }

    /// Writes [`Self::buffer`], and leaves a hole of `len` bytes after it.
    fn skip(&mut self, len: usize) -> Result<(), StoreError> {
        write_all_at(self.disk, &self.file, &self.buffer, self.written_bytes)
            .map_err(|e| StoreError::io("write", &self.path, e))?;
        self.written_bytes += (self.buffer.len() + len) as u64;
        self.buffer.clear();
        Ok(())
    }

    fn finish(mut self) -> Result<(), StoreError> {
        self.skip(0)?;
        self.source_metadata
            .modified()
            .and_then(|time| self.file.set_modified(time))
            .and_then(|()| self.disk.sync_data(&self.file))
            .map_err(|e| StoreError::sync(&self.path, e))
    }
}

/// Recursively copies and syncs the content of a directory. Leaves out `lost+found`, and the files
/// and directories whose device and inode numbers are in `excluded_inodes`.
fn copy_dir(
    from: &Path,
    to: &Path,
    excluded_inodes: &[(u64, u64)],
    disk: &dyn Disk,
) -> Result<(), StoreError> {
    for source in list_dir(from)? {
        let source_metadata = metadata(&source)?;
        let Some(name) = source.file_name().filter(|name| *name != "lost+found") else {
            continue;
        };
        let target = to.join(name);
        if excluded_inodes.contains(&(source_metadata.dev(), source_metadata.ino())) {
            continue;
        }

        if source_metadata.is_dir() {
            fs::create_dir(&target).map_err(|e| StoreError::io("create", &target, e))?;
            copy_dir(&source, &target, excluded_inodes, disk)?;
            fs::set_permissions(&target, source_metadata.permissions())
                .map_err(|e| StoreError::io("protect", &target, e))?;
        } else if source_metadata.is_file() {
            copy_file(&source, target, disk)?;
        }
    }

    sync_dir(to)
}

fn copy_file(from: &Path, to: PathBuf, disk: &dyn Disk) -> Result<(), StoreError> {
    static ZEROS: [u8; COPY_BUFFER] = [0; COPY_BUFFER];
    let read_error = |e| StoreError::io("read", from, e);
    let source = File::open(from).map_err(read_error)?;
    let mut copy = FileCopyWriter::create(from, to, disk)?;

    let mut part = vec![0; COPY_BUFFER];
    let offsets = (0..copy.source_metadata.len()).step_by(COPY_BUFFER);
    for position in offsets.take_while(|position| has_data_from(&source, *position)) {
        let len = read_full_at(&source, &mut part, position).map_err(read_error)?;
        if part[..len] == ZEROS[..len] {
            copy.skip(len)?;
        } else {
            copy.append(&part[..len])?;
        }
    }
    copy.finish()
}

/// The start position and path of each file of a log that is spread over these directories, sorted
/// by position.
fn list_log(dirs: &[impl AsRef<Path>]) -> Result<Vec<(u64, PathBuf)>, StoreError> {
    let mut files = BTreeMap::new();
    for dir in dirs.iter().map(AsRef::as_ref) {
        for base in numbered_files(&RealDisk, dir).map_err(|e| StoreError::io("list", dir, e))? {
            files.insert(base, dir.join(file_name(base)));
        }
    }
    Ok(files.into_iter().collect())
}

fn list_dir(dir: &Path) -> Result<Vec<PathBuf>, StoreError> {
    fs::read_dir(dir)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .map_err(|e| StoreError::io("list", dir, e))
}

fn metadata(path: &Path) -> Result<fs::Metadata, StoreError> {
    fs::metadata(path).map_err(|e| StoreError::io("look at", path, e))
}

fn create_synced(dir: &Path, name: &str) -> Result<(), StoreError> {
    let path = dir.join(name);
    File::create(&path)
        .and_then(|file| file.sync_all())
        .map_err(|e| StoreError::io("create", path, e))?;
    sync_dir(dir)
}

fn sync_dir(dir: &Path) -> Result<(), StoreError> {
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(|e| StoreError::sync(dir, e))
}

/// If retention has deleted the entries before `first_entry`, records them in `dir` as compacted.
fn mark_earlier_entries_compacted(
    dir: &Path,
    first_entry: &RaftFrameHeader,
) -> Result<(), StoreError> {
    if first_entry.index > 1 {
        // Raft needs the index and the term of the last deleted entry, but that term is unknown. It
        // is safe to use the term of `first_entry` instead. No member still has the deleted entry,
        // so none can notice a difference.
        let last_compacted = RaftEntryId {
            index: first_entry.index - 1,
            term: first_entry.term,
        };
        write_compacted_mark(dir, last_compacted, first_entry.phy_offset)?;
    }
    Ok(())
}
