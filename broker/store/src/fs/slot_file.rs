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
/// The size of a slot is a multiple of this, so that a somewhat longer content still fits.
const SLOT: usize = 4096;

/// A small file that can be changed even if the disk is full, and that survives the loss of one of
/// its two *slots*. Each slot is a file of its own, and the second has `.bak` added to its name. The
/// current content is in the intact slot with the higher sequence number.
///
/// A save writes the content to one slot, syncs it, and then does the same with the other slot. A
/// crash damages only the slot that is being written, so the other slot has the old or the new
/// content. If a slot is later corrupted, deleted or replaced with an older version, the other slot
/// still has the saved content.
pub struct DoubleBufferedFile {
    disk: Arc<dyn Disk>,
    paths: [PathBuf; 2],
    handle: Option<OpenSlots>,
}

struct OpenSlots {
    files: [File; 2],
    /// Size of the smaller slot in bytes.
    slot_len: usize,
    /// Index of the slot that holds the current content.
    newest_slot: usize,
    /// Sequence number of the content in [`Self::newest_slot`].
    newest_slot_sequence: u64,
}

fn slot_paths(path: &Path) -> [PathBuf; 2] {
    [path.to_owned(), path.with_added_extension("bak")]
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

/// Finds the intact slot with the highest sequence number, given the result of reading each slot.
/// Returns its index, its sequence number and its content.
fn newest(slots: &[io::Result<Vec<u8>>; 2]) -> Option<(usize, u64, &[u8])> {
    let intact_slots = slots.iter().enumerate().filter_map(|(index, slot)| {
        let (number, content) = decode(slot.as_ref().ok()?)?;
        Some((index, number, content))
    });
    intact_slots.max_by_key(|(_, number, _)| *number)
}

impl DoubleBufferedFile {
    /// Creates the object for the file at `path`, without creating or reading the file.
    pub fn new(disk: Arc<dyn Disk>, path: PathBuf) -> Self {
        Self {
            disk,
            paths: slot_paths(&path),
            handle: None,
        }
    }

    /// Returns the content, or `None` if neither slot exists.
    ///
    /// # Errors
    ///
    /// If no slot is intact. The error is `InvalidData`, unless a slot cannot be read.
    pub fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
        let [first, second] = slot_paths(path);
        let slots = [fs::read(first), fs::read(second)];
        if let Some((_, _, content)) = newest(&slots) {
            return Ok(Some(content.to_vec()));
        }

        let mut result = Ok(None);
        for slot in slots {
            match slot {
                Ok(_) => result = Err(io::ErrorKind::InvalidData.into()),
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(e),
            }
        }
        result
    }

    /// Whether at least one slot of the file at `path` exists.
    pub(crate) fn exists(path: &Path) -> bool {
        slot_paths(path).iter().any(|slot| slot.exists())
    }

    fn read_slots(&self) -> [io::Result<Vec<u8>>; 2] {
        self.paths.each_ref().map(|path| self.disk.read(path))
    }

    fn open_files(&self) -> io::Result<[File; 2]> {
        let [first, second] = &self.paths;
        Ok([
            open_existing(&*self.disk, first)?,
            open_existing(&*self.disk, second)?,
        ])
    }

    /// Opens the slots and reads them from disk instead of the page cache. The page cache may hold
    /// content that an earlier save wrote, but that never reached the disk. Returns `None` if a slot
    /// is missing, or if neither is intact.
    fn open(&self) -> io::Result<Option<OpenSlots>> {
        let files = match self.open_files() {
            Ok(files) => files,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e),
        };

        let mut slot_len = usize::MAX;
        for file in &files {
            let file_len = self.disk.file_len(file)?;
            self.disk.sync_data(file)?;
            self.disk.drop_page_cache(file, 0, file_len);
            slot_len = slot_len.min(file_len as usize);
        }

        let slots = self.read_slots();
        Ok(newest(&slots).map(|(newest_slot, sequence, _)| OpenSlots {
            files,
            slot_len,
            newest_slot,
            newest_slot_sequence: sequence,
        }))
    }

    /// Replaces the file's content. The new content is durable when the function returns. After an
    /// error, the next process that opens the file may read either the old or the new content.
    ///
    /// A save normally overwrites both slots, beginning with the one that has the lower sequence
    /// number. In three cases, the save replaces their files instead:
    /// - The content does not fit into a slot.
    /// - The previous save has failed.
    /// - This is the first save of the process, so `handle` is `None`. The previous process may
    ///   have died before it synced the newer slot. The older slot is then the only valid slot on
    ///   disk, so overwriting it is not safe.
    ///
    /// If the disk is too full for a new file, the save falls back to overwriting the slots.
    ///
    /// # Errors
    ///
    /// If writing or syncing fails.
    pub fn save(&mut self, content: &[u8]) -> io::Result<()> {
        let fits = |slots: &OpenSlots| HEAD + content.len() <= slots.slot_len;
        if self.handle.as_ref().is_some_and(fits) {
            return self.save_in_place(content);
        }

        // Drop the handle first. The replacement can fail after it has already replaced a file, and
        // the handle would then refer to the deleted old file.
        self.handle = None;
        match self.replace_slots(content) {
            // There is no room for a new file, so overwrite the existing files.
            Err(e) if e.kind() == io::ErrorKind::StorageFull => {
                self.handle = self.open()?;
                if self.handle.as_ref().is_some_and(fits) {
                    self.save_in_place(content)
                } else {
                    Err(e)
                }
            }
            Err(e) => Err(e),
            Ok(slots) => {
                self.handle = Some(slots);
                Ok(())
            }
        }
    }

    /// Replaces both slots with new files that hold `content`. This also restores a lost slot.
    fn replace_slots(&self, content: &[u8]) -> io::Result<OpenSlots> {
        // Continue the sequence, so that an older version of one slot never hides the other slot.
        let old_slots = self.read_slots();
        let mut sequence = 1;
        if let Some((newest_slot, old_sequence, _)) = newest(&old_slots) {
            sequence += old_sequence;

            let other_slot = 1 - newest_slot;
            let other_bytes = old_slots[other_slot].as_deref().ok();
            if other_bytes.and_then(decode).is_none() {
                let path = self.paths[other_slot].display();
                tracing::warn!(%path, "a corrupted or missing file is restored from its copy");
            }
        }

        // Fill the rest of each slot with zeros instead of leaving a sparse file, so that later
        // saves need no new disk space.
        let mut slot = encode(sequence, content);
        slot.resize(slot.len().next_multiple_of(SLOT), 0);
        for path in &self.paths {
            replace_file(&*self.disk, path, &slot)?;
        }

        Ok(OpenSlots {
            files: self.open_files()?,
            slot_len: slot.len(),
            newest_slot: 1,
            newest_slot_sequence: sequence,
        })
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
        let file = &slots.files[target_slot];
        let result = write_all_at(&*self.disk, file, &encode(number, content), 0)
            .and_then(|()| self.disk.sync_data(file));
        if let Err(error) = result {
            // A write to an unreadable page keeps failing, and a later sync of the same pages may
            // succeed without writing them. So drop the handle, which makes the next save create
            // new files.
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

    fn read_both(path: &Path) -> [Vec<u8>; 2] {
        slot_paths(path).map(|path| fs::read(path).unwrap())
    }

    fn write_both(path: &Path, slots: [&[u8]; 2]) {
        for (path, bytes) in slot_paths(path).into_iter().zip(slots) {
            fs::write(path, bytes).unwrap();
        }
    }

    #[test]
    fn one_slot_may_be_unreadable_but_two_do_not_count_as_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let read_without = |name: &str, bad_slots: &[usize]| {
            let path = dir.path().join(name);
            for (index, slot_path) in slot_paths(&path).iter().enumerate() {
                // A directory can be opened, but not read.
                if bad_slots.contains(&index) {
                    fs::create_dir(slot_path).unwrap();
                } else {
                    fs::write(slot_path, encode(1, b"content")).unwrap();
                }
            }
            DoubleBufferedFile::read(&path)
        };

        assert_eq!(read_without("first", &[0]).unwrap().unwrap(), b"content");
        assert_eq!(read_without("second", &[1]).unwrap().unwrap(), b"content");
        let error = read_without("both", &[0, 1]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::IsADirectory);
    }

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
            assert_eq!(length(), SLOT as u64);
            if round % 3 == 0 {
                file = DoubleBufferedFile::new(Arc::new(RealDisk), path.clone());
            }
        }

        file.save(&[7; SLOT]).unwrap();
        assert_eq!(DoubleBufferedFile::read(&path).unwrap().unwrap(), [7; SLOT]);
        assert_eq!(length(), 2 * SLOT as u64);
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
        let [before, other_slot] = read_both(&path);
        file.save(b"third").unwrap();
        let [after, _] = read_both(&path);
        let changed = (0..SLOT).filter(|at| before[*at] != after[*at]);
        let mut old = 0;
        let mut new = 0;

        for cut in changed.chain([SLOT]) {
            // Simulate a torn write: the file has the first part of the new content, followed by
            // the rest of the old content.
            let torn = [&after[..cut], &before[cut..]].concat();
            write_both(&path, [&torn, &other_slot]);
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
    fn the_loss_of_one_slot_never_brings_back_an_earlier_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let new_process = || DoubleBufferedFile::new(Arc::new(RealDisk), path.clone());
        let mut file = new_process();
        let mut versions = Vec::new();

        for (round, content) in [b"one", b"two", b"six", b"ten"].into_iter().enumerate() {
            if round == 2 {
                file = new_process();
            }
            file.save(content).unwrap();
            let slots = read_both(&path);
            versions.push(slots.clone());

            for (index, slot_path) in slot_paths(&path).iter().enumerate() {
                let mut faulty_slots = Vec::from_iter(versions.iter().map(|v| v[index].clone()));
                for position in 0..HEAD + content.len() {
                    let mut flipped = slots[index].clone();
                    flipped[position] ^= 1;
                    faulty_slots.extend([flipped, slots[index][..position].to_vec()]);
                }

                for bytes in faulty_slots {
                    fs::write(slot_path, bytes).unwrap();
                    assert_eq!(DoubleBufferedFile::read(&path).unwrap().unwrap(), content);
                }
                fs::write(slot_path, &slots[index]).unwrap();
            }
        }

        // Each process restores the slot that it finds deleted.
        for slot_path in slot_paths(&path) {
            fs::remove_file(slot_path).unwrap();
            assert_eq!(DoubleBufferedFile::read(&path).unwrap().unwrap(), b"ten");
            new_process().save(b"ten").unwrap();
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
        assert_eq!(decode(&bytes).unwrap().1, b"fourth");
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
            let _ = decode(&bytes);
        }
    }
}
