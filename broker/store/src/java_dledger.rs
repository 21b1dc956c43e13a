//! Converts the store of a member of a Java DLedger group into the beginning of one of our groups.
//!
//! An entry of the library DLedger has a header of the same size as a [`RaftFrameHeader`], and one record
//! as its body. So only headers and padding change, and every message keeps its position.
//!
//! The result is a copy, and the Java store is only read. The copy has the file [`CONVERTING`] from
//! before its first byte until all of it is on disk. No broker starts on such a directory, and the
//! next conversion begins it again.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use crate::commit_log::frame::{FRAME_HEADER, RaftEntryId, RaftFrameHeader, write_compacted_mark};
use crate::commit_log::record::{self, END_FILE_MIN_BLANK, i32_at, i64_at};
use crate::commit_log::segment::{file_name, numbered_files};
use crate::error::StoreError;
use crate::fs::disk::{Disk, read_full_at, write_all_at};
use crate::fs::platform::has_data_from;
use crate::fs::private_dir::ensure_private_dir;
use crate::log_files::RESTORED;
use crate::recovery::format_check::{
    CONVERTING, JAVA_ENTRY_MAGIC, begins_java_entry, check_supported_tables,
};
use crate::store::{StoreDirLock, lock};

/// The end of the log is searched in so many files, as by `DLedgerMmapFileStore.recover`.
const RECOVERED_FILES: usize = 3;
/// Size of reads and writes of the log.
const LOG_BUFFER: usize = 1 << 20;
/// Other files are copied in parts of this size. Parts with only zeros stay holes.
const COPY_BUFFER: usize = 64 << 10;
/// What a directory may contain and still count as empty.
const IGNORED_IN_TARGET: [&str; 2] = ["lock", "lost+found"];

/// Where a member of a Java DLedger group has its files.
#[derive(Clone, Debug)]
pub struct JavaDLedgerPaths {
    /// `storePathRootDir`.
    pub root: PathBuf,
    /// `dLegerSelfId`.
    pub self_id: String,
    /// The directories with the files of its log.
    pub data_dirs: Vec<PathBuf>,
    /// `storePathCommitLog`, which has the messages from before DLedger was turned on.
    pub commit_log_dir: PathBuf,
}

impl JavaDLedgerPaths {
    /// The default places in this `storePathRootDir`.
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

/// The store of a stopped member of a Java DLedger group. No broker starts on it while this exists.
pub struct JavaDLedgerStore {
    paths: JavaDLedgerPaths,
    /// The files of the log, with the position of their first byte.
    log_files_with_start_offset: Vec<(u64, PathBuf)>,
    file_size: u64,
    last_entry_header: Option<RaftFrameHeader>,
    _lock: StoreDirLock,
}

impl JavaDLedgerStore {
    /// Finds the last whole entry of the log.
    ///
    /// # Errors
    ///
    /// If a broker uses the store, it has no such log, or it cannot be read.
    pub fn open(paths: JavaDLedgerPaths) -> Result<Self, StoreError> {
        let own = member_dir(&paths.root, &paths.self_id);
        if !own.is_dir() || !list_log(&[&own])?.is_empty() {
            return Err(StoreError::Invalid(format!(
                "{} is not the directory of a member of a Java DLedger group",
                own.display()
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
        let mut first = store
            .log_files_with_start_offset
            .len()
            .saturating_sub(RECOVERED_FILES);
        while first > 0 && !begins_java_entry(&store.log_files_with_start_offset[first].1)? {
            first -= 1;
        }
        let mut before_last = None;
        let mut last = None;
        let mut is_torn = false;
        store.read_entries(first, |frame, body| {
            before_last = last.replace(*frame);
            // No checksum covers the properties, which a crash may have left unwritten.
            is_torn = record::StoredRecord::parse(body, false).is_some_and(|r| r.ends_with_zero());
            Ok(())
        })?;
        store.last_entry_header = if is_torn { before_last } else { last };
        Ok(store)
    }

    /// The last entry, with term and index counted from 1; zeros if the log is empty. Among a
    /// majority of the group, the member with the highest (term, index) has every acknowledged
    /// message.
    pub fn last_entry(&self) -> RaftEntryId {
        self.last_entry_header
            .map_or_else(RaftEntryId::default, |last| RaftEntryId {
                index: last.index,
                term: last.term,
            })
    }

    /// The messages of this store that a conversion leaves out, as sentences with a remedy.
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
                "the log is damaged at position {}, and had more entries behind it: convert another member",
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

    /// Whether the log is known to have been longer. An entry that was being written when the
    /// broker died is no damage.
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
        // It counts from 0.
        let committed = String::from_utf8_lossy(&checkpoint)
            .lines()
            .find_map(|line| line.strip_prefix("committedIndex=")?.parse::<u64>().ok());
        if committed.is_some_and(|committed| committed >= self.last_entry().index) {
            return Ok(true);
        }
        for (_, path) in self
            .log_files_with_start_offset
            .iter()
            .filter(|(base, _)| *base > self.end())
        {
            if begins_java_entry(path)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Calls `visit` with header and body of each entry, from the `first`th file to the first entry
    /// that is not whole or does not continue the log.
    fn read_entries(
        &self,
        first: usize,
        mut visit: impl FnMut(&RaftFrameHeader, &[u8]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut last = None::<RaftFrameHeader>;
        let mut body = Vec::new();
        for (base, path) in &self.log_files_with_start_offset[first..] {
            let failed = |e| StoreError::io("read", path, e);
            let mut file = BufReader::with_capacity(LOG_BUFFER, File::open(path).map_err(failed)?);
            let mut position = *base;
            let end = base + self.file_size;
            while let Some(frame) =
                read_entry(&mut file, position, end, &mut body).map_err(failed)?
            {
                if last.is_some_and(|last| !self.follows(&last, &frame)) {
                    return Ok(());
                }
                visit(&frame, &body)?;
                (position, last) = (frame.end(), Some(frame));
            }
            if position == *base {
                break;
            }
        }
        Ok(())
    }

    /// Whether our followers would append `next` behind `last`. Both brokers begin a new file under
    /// the same condition.
    fn follows(&self, last: &RaftFrameHeader, next: &RaftFrameHeader) -> bool {
        let rest = self.file_size - last.end() % self.file_size;
        let fits = u64::from(next.frame_len) + END_FILE_MIN_BLANK <= rest;
        next.phy_offset == last.end() + if fits { 0 } else { rest }
            && next.index == last.index + 1
            && next.term >= last.term
    }

    /// Writes the converted store into the directory `to`, and syncs it. Entries that are not known
    /// to be committed are kept, because they may have been acknowledged. `progress` gets the bytes
    /// of the log that are done, and their total, after each file.
    ///
    /// # Errors
    ///
    /// If `to` is neither empty nor an unfinished conversion, the log is empty or damaged before
    /// its last files, or on an I/O error.
    pub fn convert(
        &self,
        to: &Path,
        disk: &dyn Disk,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), StoreError> {
        if self.last_entry_header.is_none() {
            return Err(StoreError::Invalid(
                "the log has no entries, so there is nothing to convert".to_owned(),
            ));
        }
        let _lock = self.prepare_target(to)?;
        let needed = self.end() - self.start();
        let usage = disk
            .usage(to)
            .map_err(|e| StoreError::io("measure the disk of", to, e))?;
        if usage.total_bytes > 0 && usage.free_bytes < needed {
            return Err(StoreError::Invalid(format!(
                "the log has {needed} bytes, but only {} are free in {}: convert it to another disk",
                usage.free_bytes,
                to.display()
            )));
        }
        let log = member_dir(to, &self.paths.self_id);
        ensure_private_dir(&log).map_err(|e| StoreError::io("create", &log, e))?;
        self.convert_log(&log, disk, progress)?;
        // Queues, index, timers and the JSON files have the same format in both brokers.
        let own = member_dir(&self.paths.root, &self.paths.self_id);
        let lock = self.paths.root.join("lock");
        let left_out = [&own, &lock, &self.paths.commit_log_dir].into_iter();
        let left_out: Vec<(u64, u64)> = left_out
            .chain(&self.paths.data_dirs)
            .filter_map(|path| fs::metadata(path).ok())
            .map(|data| (data.dev(), data.ino()))
            .collect();
        copy_dir(&self.paths.root, to, &left_out, disk)?;
        if self.is_damaged()? {
            // Queues may point behind the end of the log. Recovery expects that only after a crash.
            create_synced(to, "abort")?;
        }
        let marker = to.join(CONVERTING);
        fs::remove_file(&marker).map_err(|e| StoreError::io("remove", marker, e))?;
        sync_dir(to)
    }

    /// Leaves a locked directory with nothing but the file [`CONVERTING`].
    fn prepare_target(&self, to: &Path) -> Result<StoreDirLock, StoreError> {
        let resolve = |path: &Path| {
            let path = std::path::absolute(path).map_err(|e| StoreError::io("find", path, e))?;
            let known = path.ancestors().find_map(|known| {
                let rest = path.strip_prefix(known).ok()?;
                Some(known.canonicalize().ok()?.join(rest))
            });
            Ok::<_, StoreError>(known.unwrap_or(path))
        };
        let target = resolve(to)?;
        for source in self.paths.data_dirs.iter().chain([&self.paths.root]) {
            let source = resolve(source)?;
            if target.starts_with(&source) || source.starts_with(&target) {
                return Err(StoreError::Invalid(format!(
                    "{} overlaps the Java store: name a directory beside it",
                    to.display()
                )));
            }
        }
        fs::create_dir_all(to).map_err(|e| StoreError::io("create", to, e))?;
        let leftovers = || -> Result<Vec<PathBuf>, StoreError> {
            let mut paths = list_dir(to)?;
            paths.retain(|path| !path.ends_with(CONVERTING));
            paths.retain(|path| !IGNORED_IN_TARGET.iter().any(|name| path.ends_with(name)));
            if !paths.is_empty() && !to.join(CONVERTING).exists() {
                return Err(StoreError::Invalid(format!(
                    "{} is not empty",
                    to.display()
                )));
            }
            Ok(paths)
        };
        // Before the lock, which would leave a file in a directory that is refused.
        leftovers()?;
        let lock = lock(to)?;
        for path in leftovers()? {
            let removed = if path.is_dir() {
                fs::remove_dir_all(&path)
            } else {
                fs::remove_file(&path)
            };
            removed.map_err(|e| StoreError::io("remove", path, e))?;
        }
        create_synced(to, CONVERTING)?;
        target.parent().map_or(Ok(()), sync_dir)?;
        Ok(lock)
    }

    fn convert_log(
        &self,
        dir: &Path,
        disk: &dyn Disk,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), StoreError> {
        let total = self.end() - self.start();
        let mut sources = self.log_files_with_start_offset.iter();
        let mut output = None::<MetadataPreservingFileWriter<'_>>;
        let mut end = self.start();
        self.read_entries(0, |frame, body| {
            if frame.phy_offset >= self.end() {
                return Ok(());
            }
            if output.is_none() && frame.index > 1 {
                // The term of the deleted entry is not known. No member has it to compare.
                let before = RaftEntryId {
                    index: frame.index - 1,
                    term: frame.term,
                };
                write_compacted_mark(dir, before, frame.phy_offset)?;
            }
            if output.is_none() || frame.phy_offset != end {
                if let Some(mut full) = output.take() {
                    full.append(&record::blank(frame.phy_offset - end))?;
                    full.finish()?;
                    progress(frame.phy_offset - self.start(), total);
                }
                let path = dir.join(file_name(frame.phy_offset));
                let source = sources.next().map(|(_, source)| source);
                output = source
                    .map(|source| MetadataPreservingFileWriter::create(source, path, disk))
                    .transpose()?;
            }
            end = frame.end();
            output.as_mut().map_or(Ok(()), |output| {
                output.append(&frame.header())?;
                output.append(body)
            })
        })?;
        if end != self.end() {
            return Err(StoreError::Damaged(format!(
                "the log is damaged at position {end}: convert another member"
            )));
        }
        output.map_or(Ok(()), MetadataPreservingFileWriter::finish)?;
        progress(total, total);
        create_synced(dir, RESTORED)
    }
}

/// Reads the entry at `position` of a file that ends at `end`. Returns our header for it, or `None`
/// for padding and for anything else that is not a whole entry.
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
    // The library's own fields for checksums are always 0.
    let is_whole =
        body.len() as u64 == body_len && record::is_valid(body, position + FRAME_HEADER as u64);
    Ok(is_whole.then(|| RaftFrameHeader {
        crc: crc32fast::hash(body),
        ..frame
    }))
}

/// The library counts terms and indices from 0, and Raft from 1. Terms are kept, so that the logs
/// of two members that have diverged still differ after a conversion.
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

/// A new file that gets length, permissions and time of another one. Retention goes by that time.
struct MetadataPreservingFileWriter<'a> {
    file: File,
    path: PathBuf,
    source_metadata: fs::Metadata,
    disk: &'a dyn Disk,
    buffer: Vec<u8>,
    /// Where the buffer begins in the file.
    written_bytes: u64,
}

impl<'a> MetadataPreservingFileWriter<'a> {
    fn create(original: &Path, path: PathBuf, disk: &'a dyn Disk) -> Result<Self, StoreError> {
        let original = metadata(original)?;
        let file = File::create_new(&path)
            .and_then(|file| {
                file.set_permissions(original.permissions())?;
                file.set_len(original.len())?;
                Ok(file)
            })
            .map_err(|e| StoreError::io("create", &path, e))?;
        Ok(Self {
            file,
            path,
            source_metadata: original,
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

    /// Writes the buffer, and leaves a hole of `len` bytes behind it.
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

/// Copies and syncs the content of a directory, without the files and directories that have these
/// device and inode numbers.
fn copy_dir(
    from: &Path,
    to: &Path,
    left_out: &[(u64, u64)],
    disk: &dyn Disk,
) -> Result<(), StoreError> {
    for source in list_dir(from)? {
        let data = metadata(&source)?;
        let Some(name) = source.file_name().filter(|name| *name != "lost+found") else {
            continue;
        };
        let target = to.join(name);
        if left_out.contains(&(data.dev(), data.ino())) {
            continue;
        }
        if data.is_dir() {
            fs::create_dir(&target).map_err(|e| StoreError::io("create", &target, e))?;
            copy_dir(&source, &target, left_out, disk)?;
            fs::set_permissions(&target, data.permissions())
                .map_err(|e| StoreError::io("protect", &target, e))?;
        } else if data.is_file() {
            copy_file(&source, target, disk)?;
        }
    }
    sync_dir(to)
}

fn copy_file(from: &Path, to: PathBuf, disk: &dyn Disk) -> Result<(), StoreError> {
    static ZEROS: [u8; COPY_BUFFER] = [0; COPY_BUFFER];
    let failed = |e| StoreError::io("read", from, e);
    let source = File::open(from).map_err(failed)?;
    let mut copy = MetadataPreservingFileWriter::create(from, to, disk)?;
    let mut part = vec![0; COPY_BUFFER];
    let offsets = (0..copy.source_metadata.len()).step_by(COPY_BUFFER);
    for at in offsets.take_while(|at| has_data_from(&source, *at)) {
        let len = read_full_at(&source, &mut part, at).map_err(failed)?;
        if part[..len] == ZEROS[..len] {
            copy.skip(len)?;
        } else {
            copy.append(&part[..len])?;
        }
    }
    copy.finish()
}

/// The files of a log that is spread over these directories, in their order.
fn list_log(dirs: &[impl AsRef<Path>]) -> Result<Vec<(u64, PathBuf)>, StoreError> {
    let mut files = BTreeMap::new();
    for dir in dirs.iter().map(AsRef::as_ref) {
        for base in numbered_files(dir).map_err(|e| StoreError::io("list", dir, e))? {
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
