//! Small files whose content is always replaced as a whole and synced.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::fs::disk::{Disk, create_empty, open_existing, open_read_only, write_all_at};

/// Replaces a file, or creates it. After a crash, the file has either its old or its new content.
/// The content is durable when the function returns. The new content is first written to a file
/// with `.tmp` added to its name. The permissions of the file stay as they are.
///
/// # Errors
///
/// If writing, syncing or renaming fails.
pub fn replace_file(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary_path = path.with_added_extension("tmp");

    let write = || {
        let file = create_empty(disk, &temporary_path)?;
        match disk.metadata(path) {
            Ok(old_metadata) => file.set_permissions(old_metadata.permissions())?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(e),
        }
        write_all_at(disk, &file, bytes, 0)?;
        runtime::blocking::debug_assert_may_block();
        disk.sync_all(&file)?;
        disk.rename(&temporary_path, path)
    };

    write().inspect_err(|_| {
        // Usually the disk is full. Do not leave the incomplete file there.
        let _ = disk.remove_file(&temporary_path);
    })?;
    sync_parent_dir(disk, path)
}

/// Makes the creation, renaming or removal of this file durable.
///
/// # Errors
///
/// If its directory cannot be opened or synced.
pub fn sync_parent_dir(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    let directory = path.parent().filter(|p| !p.as_os_str().is_empty());
    disk.sync_all(&open_read_only(disk, directory.unwrap_or(Path::new(".")))?)
}

/// Size of the header of a slot. A slot has this layout:
///
/// | magic 8 | number 8 | length of the content 4 | CRC of all of this and the content 4 | content |
const HEAD: usize = 24;
const MAGIC: &[u8; 8] = b"RCslot01";
/// The size of a slot is a multiple of this, so that two slots never share a block of the disk.
const SLOT: usize = 4096;

/// A file that can be changed even if the disk is full. The file has two slots, and the current
/// content is in the intact slot with the higher sequence number.
///
/// A save writes the content to one slot, syncs it, and then does the same with the other slot. A
/// crash damages only the slot that is being written, so the other slot has the old or the new
/// content. If a slot is corrupted after the save, the other slot has the same content.
pub struct DoubleBufferedFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    handle: Option<OpenSlots>,
}

struct OpenSlots {
    file: File,
    /// Size of one slot in bytes.
    slot_len: usize,
    /// Index of the slot that holds the current content.
    newest_slot: usize,
    /// Sequence number of the content in [`Self::newest_slot`].
    newest_slot_sequence: u64,
}

fn encode(number: u64, content: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEAD + content.len());
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&number.to_be_bytes());
    out.extend_from_slice(&(content.len() as u32).to_be_bytes());
    let crc = crc(&out, content);
    out.extend_from_slice(&crc.to_be_bytes());
    out.extend_from_slice(content);
    out
}

fn crc(head: &[u8], content: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(head);
    crc.update(content);
    crc.finalize()
}

fn decode(slot: &[u8]) -> Option<(u64, &[u8])> {
    let (head, rest) = slot.split_at_checked(HEAD)?;
    let (head, stored_crc) = head.split_last_chunk::<4>()?;
    let (head_before, len) = head.split_last_chunk::<4>()?;
    let (magic, number) = head_before.split_last_chunk::<8>()?;
    let content = rest.get(..u32::from_be_bytes(*len) as usize)?;
    let is_valid = magic == MAGIC && crc(head, content).to_be_bytes() == *stored_crc;
    is_valid.then_some((u64::from_be_bytes(*number), content))
}

/// Finds the intact slot with the highest sequence number in the bytes of a file. Returns its
/// index, its sequence number and its content.
fn newest(bytes: &[u8]) -> Option<(usize, u64, &[u8])> {
    let (first, second) = bytes.split_at(bytes.len() / 2);
    [first, second]
        .into_iter()
        .enumerate()
        .filter_map(|(index, slot)| decode(slot).map(|(number, content)| (index, number, content)))
        .max_by_key(|(_, number, _)| *number)
}

impl DoubleBufferedFile {
    /// Creates the object for the file at `path`, without creating or reading the file.
    pub fn new(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        Self {
            disk,
            path,
            handle: None,
        }
    }

    /// Returns the content, or `None` if the file does not exist.
    ///
    /// # Errors
    ///
    /// If the file cannot be read; `InvalidData` if no slot is intact.
    pub fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e),
        };
        match newest(&bytes) {
            Some((_, _, content)) => Ok(Some(content.to_vec())),
            None => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Opens the file and reads it from disk instead of the page cache. The page cache may hold
    /// content that an earlier save wrote, but that never reached the disk.
    fn open(&self) -> io::Result<Option<OpenSlots>> {
        let file = match open_existing(&*self.disk, &self.path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e),
        };
        self.disk.sync_data(&file)?;
        self.disk
            .drop_page_cache(&file, 0, self.disk.file_len(&file)?);
        let bytes = self.disk.read(&self.path)?;
        Ok(newest(&bytes).map(|(newest_slot, sequence, _)| OpenSlots {
            file,
            slot_len: bytes.len() / 2,
            newest_slot,
            newest_slot_sequence: sequence,
        }))
    }

    /// Replaces the file's content. The new content is durable when the function returns. After an
    /// error, the next process that opens the file may read either the old or the new content.
    ///
    /// A save normally overwrites both slots, beginning with the one that has the lower sequence
    /// number. In three cases, the save replaces the whole file instead:
    /// - The content does not fit into a slot.
    /// - The sync of the previous save has failed.
    /// - This is the first save of the process, so `handle` is `None`. The previous process may
    ///   have died before it synced the newer slot. The older slot is then the only valid slot on
    ///   disk, so overwriting it is not safe.
    ///
    /// If the disk is too full for a new file, the save falls back to overwriting the slots of the
    /// existing file.
    ///
    /// # Errors
    ///
    /// If writing or syncing fails.
    pub fn save(&mut self, content: &[u8]) -> io::Result<()> {
        let fits = |slots: &OpenSlots| HEAD + content.len() <= slots.slot_len;
        if self.handle.as_ref().is_some_and(fits) {
            return self.save_in_place(content);
        }

        // Build a new file with the content in both slots. Fill the rest of each slot with
        // zeros instead of leaving a sparse file, so that later saves need no new disk space.
        let first_save_number = 1;
        let mut slot = encode(first_save_number, content);
        slot.resize(slot.len().next_multiple_of(SLOT), 0);
        let bytes = slot.repeat(2);

        // Drop the handle first. `replace_file` can fail after it has already replaced the file,
        // and the handle would then refer to the deleted old file.
        self.handle = None;
        match replace_file(&*self.disk, &self.path, &bytes) {
            // There is no room for a new file, so overwrite the slots of the existing file.
            Err(e) if e.kind() == io::ErrorKind::StorageFull => {
                self.handle = self.open()?;
                if self.handle.as_ref().is_some_and(fits) {
                    self.save_in_place(content)
                } else {
                    Err(e)
                }
            }
            Err(e) => Err(e),
            Ok(()) => {
                self.handle = self.open()?;
                Ok(())
            }
        }
    }

    fn save_in_place(&mut self, content: &[u8]) -> io::Result<()> {
        self.overwrite_older_slot(content)?;
        self.overwrite_older_slot(content)
    }

    fn overwrite_older_slot(&mut self, content: &[u8]) -> io::Result<()> {
        let Some(slots) = &mut self.handle else {
            return Err(io::ErrorKind::NotFound.into());
        };
        let target_slot = 1 - slots.newest_slot;
        let number = slots.newest_slot_sequence + 1;
        let position = (target_slot * slots.slot_len) as u64;
        write_all_at(&*self.disk, &slots.file, &encode(number, content), position)?;
        if let Err(error) = self.disk.sync_data(&slots.file) {
            // A later sync of the same pages may succeed without writing them. So drop the handle,
            // which makes the next save create a new file.
            self.handle = None;
            return Err(error);
        }
        slots.newest_slot = target_slot;
        slots.newest_slot_sequence = number;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::RealDisk;

    #[test]
    fn each_content_is_read_back_and_the_file_grows_only_when_it_must() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        assert_eq!(DoubleBufferedFile::read(&path).unwrap(), None);
        let mut file = DoubleBufferedFile::new(Arc::new(RealDisk), path.clone());
        let length = || fs::metadata(&path).unwrap().len();
        for round in 0..10u8 {
            file.save(&vec![round; 100 + usize::from(round)]).unwrap();
            let read = DoubleBufferedFile::read(&path).unwrap().unwrap();
            assert_eq!(read, vec![round; 100 + usize::from(round)]);
            assert_eq!(length(), 2 * SLOT as u64);
            if round % 3 == 0 {
                file = DoubleBufferedFile::new(Arc::new(RealDisk), path.clone());
            }
        }

        file.save(&[7; SLOT]).unwrap();
        assert_eq!(DoubleBufferedFile::read(&path).unwrap().unwrap(), [7; SLOT]);
        assert_eq!(length(), 4 * SLOT as u64);
        file.save(b"").unwrap();
        assert_eq!(DoubleBufferedFile::read(&path).unwrap().unwrap(), b"");
    }

    #[test]
    fn a_crash_anywhere_in_a_save_leaves_the_old_or_the_new_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let mut file = DoubleBufferedFile::new(Arc::new(RealDisk), path.clone());
        file.save(b"first").unwrap();
        file.save(b"second").unwrap();
        let before = fs::read(&path).unwrap();
        file.save(b"third").unwrap();
        let after = fs::read(&path).unwrap();
        let changed = (0..SLOT).filter(|at| before[*at] != after[*at]);
        let mut old = 0;
        let mut new = 0;

        for cut in changed.chain([SLOT]) {
            // Simulate a torn write: the file has the first part of the new content, followed by
            // the rest of the old content.
            let torn = [&after[..cut], &before[cut..]].concat();
            fs::write(&path, torn).unwrap();
            match DoubleBufferedFile::read(&path).unwrap().unwrap().as_slice() {
                b"second" => old += 1,
                b"third" => new += 1,
                other => panic!("{other:?}"),
            }
            DoubleBufferedFile::new(Arc::new(RealDisk), path.clone())
                .save(b"next")
                .unwrap();
            assert_eq!(DoubleBufferedFile::read(&path).unwrap().unwrap(), b"next");
        }

        assert!(old > 5 && new == 1);
    }

    #[test]
    fn a_corrupted_byte_never_brings_back_an_earlier_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let mut file = DoubleBufferedFile::new(Arc::new(RealDisk), path.clone());

        for content in [b"one", b"two", b"six"] {
            file.save(content).unwrap();
            let mut bytes = fs::read(&path).unwrap();
            for position in 0..bytes.len() {
                bytes[position] ^= 1;
                assert_eq!(newest(&bytes).unwrap().2, content, "{position}");
                bytes[position] ^= 1;
            }
        }
    }

    /// A save normally overwrites the older slot first. But if an earlier process failed to sync its last
    /// save, the newest slot may exist only in the page cache. The older slot is then the only
    /// intact slot on disk. So the first save of a process must overwrite neither slot.
    #[test]
    fn the_first_save_of_a_process_overwrites_neither_slot() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let mut file = DoubleBufferedFile::new(Arc::new(RealDisk), path.clone());
        file.save(b"first").unwrap();
        file.save(b"second").unwrap();
        let before = File::open(&path).unwrap();
        let length = before.metadata().unwrap().len() as usize;
        let read = || {
            let mut bytes = vec![0; length];
            before.read_exact_at(&mut bytes, 0).unwrap();
            bytes
        };
        let kept = read();
        let mut file = DoubleBufferedFile::new(Arc::new(RealDisk), path.clone());
        file.save(b"third").unwrap();

        assert_eq!(read(), kept);
        assert_eq!(DoubleBufferedFile::read(&path).unwrap().unwrap(), b"third");

        // Later saves change the file in place.
        let now = File::open(&path).unwrap();
        file.save(b"fourth").unwrap();
        let mut bytes = vec![0; length];
        now.read_exact_at(&mut bytes, 0).unwrap();
        assert_eq!(newest(&bytes).unwrap().2, b"fourth");
    }

    #[test]
    fn a_file_without_an_intact_slot_is_damaged_and_can_be_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        for bytes in [
            &b""[..],
            b"x",
            &[0; 3 * SLOT],
            &encode(1, b"torn")[..HEAD + 3],
        ] {
            fs::write(&path, bytes).unwrap();
            let error = DoubleBufferedFile::read(&path).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
        DoubleBufferedFile::new(Arc::new(RealDisk), path.clone())
            .save(b"new")
            .unwrap();
        assert_eq!(DoubleBufferedFile::read(&path).unwrap().unwrap(), b"new");
    }

    proptest::proptest! {
        #[test]
        fn no_bytes_make_the_reader_panic(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..100), marked: bool) {
            let mut bytes = bytes;
            if marked && bytes.len() >= 8 {
                bytes[..8].copy_from_slice(MAGIC);
            }
            let _ = newest(&bytes);
        }
    }
}
