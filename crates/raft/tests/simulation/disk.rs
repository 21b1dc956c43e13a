//! A simulated disk that holds the log of one Raft member. The disk can lose everything that was
//! not synced.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use broker_raft::entry::{
    HardState, HardStateStore, RaftEntryDescriptor, RaftEntryKind, RaftEntryLog,
    RaftLogCompactionPoint,
};

/// Segment size of the simulated log. It is small, so that there are many segments and compaction
/// has something to delete.
pub(crate) const SEGMENT: u64 = 2048;
const HEADER: usize = 25;

/// The disk and the page cache of one machine.
#[derive(Debug, Default)]
pub(crate) struct SimDisk {
    pub(crate) base: RaftLogCompactionPoint,
    /// The frames, starting at index `base.index + 1`. This includes frames that the member has not
    /// yet adopted as Raft entries.
    pub(crate) frames: Vec<(RaftEntryDescriptor, Vec<u8>)>,
    /// The index of the last frame that the member has adopted as a Raft entry.
    pub(crate) adopted: u64,
    /// The index up to which this log has been compared with the logs of the other members.
    pub(crate) compared: u64,
    /// The last index that survives a crash of the process. Similarly, `flushed` is the last index
    /// that survives a crash of the machine.
    pub(crate) written: u64,
    pub(crate) flushed: u64,
    pub(crate) state: Option<Vec<u8>>,
    /// Whether the member uses SYNC_FLUSH. If so, an entry is reported as persisted only after it
    /// has been flushed.
    pub(crate) sync: bool,
    /// Whether the disk is full. A full disk accepts no appends and writes nothing.
    pub(crate) full: bool,
    /// Whether the disk is broken. On a broken disk, every operation fails.
    pub(crate) broken: bool,
    /// The index of an entry whose descriptor cannot be read.
    pub(crate) unreadable: Option<u64>,
    /// The index of an entry whose term cannot be read.
    pub(crate) unreadable_term: Option<u64>,
    /// The number of lookups in this log. Tests use it to detect a member that reads the log
    /// excessively.
    pub(crate) looked: std::cell::Cell<u64>,
    /// For each index, the hash of the log up to that index. Indexes before `base` are included, so
    /// that whole logs can be compared.
    pub(crate) chains: BTreeMap<u64, u64>,
}

impl SimDisk {
    pub(crate) fn appended(&self) -> u64 {
        self.base.index + self.frames.len() as u64
    }

    /// The position at which a frame of this length would be appended.
    pub(crate) fn place(&self, len: u64) -> u64 {
        let end = self
            .frames
            .last()
            .map_or(self.base.phy_offset, |(d, _)| d.end());
        let rest = SEGMENT - end % SEGMENT;
        if len + 8 <= rest { end } else { end + rest }
    }

    pub(crate) fn push(&mut self, d: RaftEntryDescriptor, frame: Vec<u8>) {
        assert_eq!(d.index, self.appended() + 1, "a hole in the log");
        assert_eq!(
            d.phy_offset,
            self.place(d.frame_len.into()),
            "a frame lies where it does not belong"
        );
        let before = self.chain(d.index - 1);
        let mut hasher = crc32fast::Hasher::new_with_initial(before as u32);
        hasher.update(&frame);
        self.chains.insert(d.index, u64::from(hasher.finalize()));
        self.frames.push((d, frame));
    }

    /// Returns the hash of the whole log up to `index`.
    pub(crate) fn chain(&self, index: u64) -> u64 {
        self.chains.get(&index).copied().unwrap_or(0)
    }

    pub(crate) fn cut(&mut self, index: u64) {
        self.frames.truncate((index - self.base.index - 1) as usize);
        self.chains.split_off(&index);
        self.adopted = self.adopted.min(index - 1);
        self.compared = self.compared.min(index - 1);
        self.written = self.written.min(index - 1);
        self.flushed = self.flushed.min(index - 1);
    }

    /// Simulates a crash, which leaves only the frames up to `keep`.
    pub(crate) fn crash(&mut self, keep: u64) {
        let keep = keep.clamp(self.base.index, self.appended());
        self.cut(keep + 1);
        self.adopted = keep;
        self.written = keep;
        self.flushed = self.flushed.clamp(self.base.index, keep);
        self.broken = false;
    }

    /// Simulates the start of a process. With SYNC_FLUSH, all existing frames are flushed first.
    pub(crate) fn start(&mut self, sync: bool) {
        self.sync = sync;
        if sync {
            self.flushed = self.written;
        }
    }

    pub(crate) fn frame(&self, index: u64) -> Option<&(RaftEntryDescriptor, Vec<u8>)> {
        let at = index.checked_sub(self.base.index + 1)?;
        self.frames.get(at as usize)
    }

    /// Deletes whole segments whose entries are all at or below `limit`.
    pub(crate) fn compact(&mut self, limit: u64) {
        let Some(first) = self
            .frames
            .iter()
            .rev()
            .find(|(d, _)| {
                d.phy_offset % SEGMENT == 0 && d.index <= limit && d.index <= self.adopted
            })
            .map(|(d, _)| *d)
        else {
            return;
        };

        if first.index <= self.base.index + 1 {
            return;
        }
        let drop = (first.index - 1 - self.base.index) as usize;
        let term = self.frames[drop - 1].0.term;
        self.frames.drain(..drop);
        self.base = RaftLogCompactionPoint {
            index: first.index - 1,
            term,
            phy_offset: first.phy_offset,
        };
        self.chains = self.chains.split_off(&self.base.index);
    }
}

pub(crate) fn frame(
    index: u64,
    term: u64,
    position: u64,
    kind: RaftEntryKind,
    payload: &[u8],
) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER + payload.len());
    out.extend_from_slice(&index.to_be_bytes());
    out.extend_from_slice(&term.to_be_bytes());
    out.extend_from_slice(&position.to_be_bytes());
    out.push(kind as u8);
    out.extend_from_slice(payload);
    out
}

pub(crate) fn frame_len(payload: &[u8]) -> u32 {
    (HEADER + payload.len()) as u32
}

pub(crate) fn payload(frame: &[u8]) -> &[u8] {
    &frame[HEADER..]
}

/// Returns the id of the send that produced this frame.
pub(crate) fn record(frame: &[u8]) -> u64 {
    let id = payload(frame).first_chunk().expect("a record of a sender");
    u64::from_be_bytes(*id)
}

#[derive(Clone)]
pub(crate) struct SimLog(pub(crate) Rc<RefCell<SimDisk>>);

impl SimLog {
    fn working(&self) -> io::Result<()> {
        if self.0.borrow().broken {
            Err(io::Error::other("the simulated disk is broken"))
        } else {
            Ok(())
        }
    }
}

impl RaftEntryLog for SimLog {
    fn base(&self) -> RaftLogCompactionPoint {
        self.0.borrow().base
    }

    fn last_index(&self) -> u64 {
        self.0.borrow().adopted
    }

    fn term(&self, index: u64) -> Option<u64> {
        let disk = self.0.borrow();
        if index == disk.base.index {
            return Some(disk.base.term);
        }
        disk.frame(index)
            .filter(|_| index <= disk.adopted && disk.unreadable_term != Some(index))
            .map(|(d, _)| d.term)
    }

    fn entry(&self, index: u64) -> Option<RaftEntryDescriptor> {
        let disk = self.0.borrow();
        disk.looked.set(disk.looked.get() + 1);
        disk.frame(index)
            .filter(|_| index <= disk.adopted && disk.unreadable != Some(index))
            .map(|(d, _)| *d)
    }

    fn read(&self, entry: &RaftEntryDescriptor, out: &mut Vec<u8>) -> io::Result<()> {
        let disk = self.0.borrow();
        let (d, frame) = disk.frame(entry.index).ok_or(io::ErrorKind::NotFound)?;
        assert_eq!(d, entry);
        out.extend_from_slice(frame);
        Ok(())
    }

    fn payload(&self, entry: &RaftEntryDescriptor) -> io::Result<Vec<u8>> {
        let mut out = Vec::new();
        self.read(entry, &mut out)?;
        Ok(payload(&out).to_vec())
    }

    fn verify(&self, e: &RaftEntryDescriptor, bytes: &[u8]) -> bool {
        bytes.len() == e.frame_len as usize
            && bytes.len() >= HEADER
            && bytes == frame(e.index, e.term, e.phy_offset, e.kind, payload(bytes))
    }

    fn has_room(&mut self, _bytes: u64) -> bool {
        !self.0.borrow().full
    }

    fn append(&mut self, entry: &RaftEntryDescriptor, frame: &[u8]) -> io::Result<()> {
        self.working()?;
        let mut disk = self.0.borrow_mut();
        assert_eq!(
            disk.appended(),
            disk.adopted,
            "frames of a leader are in the way"
        );
        assert!(!disk.full, "what finds no room is refused before");
        disk.push(*entry, frame.to_vec());
        disk.adopted = entry.index;
        Ok(())
    }

    fn append_own(
        &mut self,
        index: u64,
        term: u64,
        kind: RaftEntryKind,
        payload: &[u8],
    ) -> io::Result<RaftEntryDescriptor> {
        self.working()?;
        let mut disk = self.0.borrow_mut();
        assert_eq!(
            disk.appended(),
            disk.adopted,
            "frames of senders are in the way"
        );

        let len = frame_len(payload);
        let phy_offset = disk.place(len.into());
        let d = RaftEntryDescriptor {
            index,
            term,
            phy_offset,
            frame_len: len,
            kind,
        };
        disk.push(d, frame(index, term, phy_offset, kind, payload));
        disk.adopted = index;
        Ok(d)
    }

    fn adopt(&mut self, entry: &RaftEntryDescriptor) -> io::Result<()> {
        let mut disk = self.0.borrow_mut();
        assert_eq!(entry.index, disk.adopted + 1);
        assert_eq!(disk.frame(entry.index).map(|(d, _)| d), Some(entry));
        disk.adopted = entry.index;
        Ok(())
    }

    fn truncate_from(&mut self, index: u64) -> io::Result<()> {
        self.working()?;
        let mut disk = self.0.borrow_mut();
        assert!(index > disk.base.index);
        disk.cut(index);
        Ok(())
    }

    fn reset(&mut self, base: RaftLogCompactionPoint) -> io::Result<()> {
        self.working()?;
        let mut disk = self.0.borrow_mut();
        disk.frames.clear();
        disk.chains.clear();
        disk.base = base;
        disk.adopted = base.index;
        disk.compared = base.index;
        disk.written = base.index;
        disk.flushed = base.index;
        Ok(())
    }

    fn persisted(&self) -> u64 {
        let disk = self.0.borrow();
        let promised = if disk.sync {
            disk.flushed
        } else {
            disk.written
        };
        promised.min(disk.adopted)
    }
}

pub(crate) struct SimStateFile(pub(crate) Rc<RefCell<SimDisk>>);

impl HardStateStore for SimStateFile {
    fn save(&mut self, state: &HardState) -> io::Result<()> {
        let mut disk = self.0.borrow_mut();
        if disk.broken {
            return Err(io::Error::other("the simulated disk is broken"));
        }
        disk.state = Some(state.encode());
        Ok(())
    }
}
