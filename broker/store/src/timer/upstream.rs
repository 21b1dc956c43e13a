//! The files of upstream's timer wheel. Our broker reads them when it takes over a store, and
//! writes them when it stops, so that Apache's broker can continue.
//!
//! | file | content (each field with its size in bytes) |
//! |---|---|
//! | `timerwheel` | [`SLOTS`] slots: time in ms divided by the precision (8), positions of the first and the last unit in the timer log (8 each), number of messages (4), zeros (4) |
//! | `timerlog/` | units: the length 52 (4), position of the slot's previous unit or -1 (8), magic (4), write time (8), slot's time minus write time (4), position in the log (8), size (4), hash of the real topic (4), zeros (8) |
//! | `config/timercheck` | [`TimerCheckpoint`] |
//!
//! (upstream `TimerWheel`, `TimerLog`, `TimerCheckpoint`)

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::checkpoint::TimerCheckpoint;
use super::{TimerDeliveryProgress, TimerIndex, TimerIndexEntry, TimerRecordKind};
use crate::commit_log::record::{BLANK_MAGIC, i32_at, i64_at};
use crate::commit_log::segment::{file_name, numbered_files};
use crate::fs::disk::{RealDisk, read_full_at};
use crate::fs::slot_file::replace_file;

/// Number of slots in the wheel: twice the seconds of seven days.
const SLOTS: i64 = 604_800 * 2;
const SLOT: usize = 32;
const UNIT: usize = 52;
/// The space that must be left in a timer log file to append a unit: 52 bytes for the unit, and 16
/// for the marker that ends the file. If less is left, the unit is written to the next file.
const UNIT_AND_END: u64 = 68;
const MAGIC: i32 = 1;
const MAGIC_ROLL: i32 = 2;
const MAGIC_DELETE: i32 = 4;
/// The values that upstream allows for `timerPrecisionMs`. The wheel stores a slot's time divided
/// by the precision (`TimerWheel.putSlot`). No file records which precision was used, so it must be
/// inferred from these candidates.
const PRECISIONS_MS: [i64; 4] = [100, 200, 500, 1000];
/// Length of the file `config/timercheck`.
const CHECKPOINT_FILE: usize = 4096;

/// The values that are needed, besides the timer index, to write the files of upstream's timer
/// wheel.
#[derive(Clone, Copy, Debug)]
pub struct TimerWheelExportParams {
    /// The current time in milliseconds since the epoch.
    pub now_ms: i64,
    /// `timerPrecisionMs`.
    pub precision_ms: i64,
    /// `timerRollWindowSlot`: the length of the roll window, in slots. A message that is due after
    /// the end of this window is put into an earlier slot. When that slot is due, Apache's broker
    /// rolls the message forward.
    pub roll_window_slots: i64,
    /// `mappedFileSizeTimerLog`. Only used if the store has no timer log yet.
    pub timer_log_file_size: u64,
    /// The log position and size of the last record in the timer index. The export ends the timer
    /// log with a unit for this record, because Apache's broker derives its progress from the last
    /// unit.
    pub last_record_location: Option<(u64, u32)>,
    /// Records at or after this commit log position are not exported, because Apache's broker will
    /// read them from the timer topic itself.
    pub end_phy_offset: u64,
}

/// The files of upstream's timer wheel in one store.
pub struct ApacheTimerWheelFiles {
    root: PathBuf,
}

impl ApacheTimerWheelFiles {
    /// Refers to the files below a store's root directory, without opening them.
    pub fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
        }
    }

    fn wheel_path(&self) -> PathBuf {
        self.root.join("timerwheel")
    }

    fn log_dir(&self) -> PathBuf {
        self.root.join("timerlog")
    }

    fn checkpoint_path(&self) -> PathBuf {
        self.root.join("config/timercheck")
    }

    /// Reads `config/timercheck`; `None` if it is missing or cannot be decoded.
    ///
    /// # Errors
    ///
    /// If the file exists but cannot be read.
    pub fn checkpoint(&self) -> io::Result<Option<TimerCheckpoint>> {
        match fs::read(self.checkpoint_path()) {
            Ok(bytes) => Ok(TimerCheckpoint::decode(&bytes)),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Reads the timer files that Apache's broker has left:
    ///
    /// - The *timer log* has one *unit* for each timer message.
    /// - The *wheel* groups the units into *slots* by due time.
    ///
    /// `read_time_ms` comes from Apache's checkpoint, and says how far delivery has come. The
    /// messages of all slots before the slot of that time are delivered. Returns the undelivered
    /// messages, and the start time of that slot.
    ///
    /// `read_record` takes the log position and the size of a record of the timer topic. It reads
    /// that record and returns an index entry for it, or `None` if the commit log lacks the record.
    ///
    /// # Errors
    ///
    /// If the timer wheel or the timer log cannot be read.
    pub fn read(
        &self,
        read_time_ms: i64,
        read_record: &dyn Fn(u64, u32) -> Option<TimerIndexEntry>,
    ) -> io::Result<(Vec<TimerIndexEntry>, i64)> {
        // The wheel is needed only to infer the precision, which is the length of a slot.
        let slot_numbers = self.used_slot_numbers()?;
        let precision = precision_of(&slot_numbers, read_time_ms);
        let delivered_before_ms = read_time_ms.div_euclid(precision).saturating_mul(precision);

        let mut pending_entries = Vec::new();
        let mut missing_count = 0;
        // Take the messages from the timer log, because the wheel may be incomplete:
        // `TimerMessageStore.shutdown` does not flush it.
        self.for_each_unit(|unit| {
            let slot_start_ms = unit.slot_ms.div_euclid(precision).saturating_mul(precision);
            let is_delivered = slot_start_ms < delivered_before_ms;
            if is_delivered {
                return;
            }

            // The wheel covers a limited time. A message that is due later than that is *rolled*:
            // it waits in an earlier slot, and is moved forward from there. The unit of a rolled
            // message has the time of the earlier slot, so the real due time must be read from the
            // message's record.
            if unit.is_rolled {
                match read_record(unit.phy_offset, unit.size) {
                    Some(entry) => pending_entries.push(entry),
                    None => missing_count += 1,
                }
                return;
            }

            pending_entries.push(TimerIndexEntry {
                due_ms: unit.slot_ms,
                phy_offset: unit.phy_offset,
                size: unit.size,
                topic_hash: unit.topic_hash,
                kind: if unit.is_delete {
                    TimerRecordKind::Delete
                } else {
                    TimerRecordKind::Message
                },
            });
        })?;

        if missing_count > 0 {
            tracing::error!(
                missing = missing_count,
                "messages that wait in the timer wheel are gone from the log"
            );
        }
        Ok((pending_entries, delivered_before_ms))
    }

    /// Returns the slot numbers of the used slots in the timer wheel of Apache's broker. Each
    /// *slot* holds the messages that are due in one short time span, whose length is the
    /// *precision*. A slot number is the slot's time divided by the precision. Returns an empty
    /// list if there is no wheel file.
    fn used_slot_numbers(&self) -> io::Result<Vec<i64>> {
        let file = match File::open(self.wheel_path()) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(e),
        };

        let length = file.metadata()?.len();
        let mut position = 0;
        let mut slot_numbers = Vec::new();
        let mut buffer = vec![0; SLOT * 2048];
        while position < length {
            // The file is sparse, so seek to the next part that has data, rounded down to the start
            // of a slot. `NXIO` means that no data follows. After any other error, just read on.
            match rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(position)) {
                Ok(data_start) => position = data_start - data_start % SLOT as u64,
                Err(rustix::io::Errno::NXIO) => break,
                Err(_) => {}
            }

            let read_len = read_full_at(&file, &mut buffer, position)?;
            if read_len == 0 {
                break;
            }

            // A slot begins with its slot number, which is positive only if the slot is in use.
            let (slots, _) = buffer[..read_len].as_chunks::<SLOT>();
            let numbers = slots.iter().filter_map(|slot| i64_at(slot, 0));
            slot_numbers.extend(numbers.filter(|number| *number > 0));
            position += read_len as u64;
        }
        Ok(slot_numbers)
    }

    /// Calls `visit` with each unit of the timer log. Each file is read up to the first bytes that
    /// are not a valid unit.
    fn for_each_unit(&self, mut visit: impl FnMut(TimerLogUnit)) -> io::Result<()> {
        for base in numbered_files(&RealDisk, &self.log_dir())? {
            let path = self.log_dir().join(file_name(base));
            let file = File::open(&path)?;
            let mut position = 0;
            let mut buffer = vec![0; UNIT * 16_384];

            'file: loop {
                let read_len = read_full_at(&file, &mut buffer, position)?;
                for bytes in buffer[..read_len].as_chunks::<UNIT>().0 {
                    match TimerLogUnit::decode(bytes) {
                        Some(unit) => visit(unit),
                        None => break 'file,
                    }
                    position += UNIT as u64;
                }
                if read_len < buffer.len() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Exports the timer messages that wait in `index`, so that Apache's broker can take over this
    /// store. Returns the new checkpoint. The export replaces three kinds of files of Apache's
    /// broker:
    ///
    /// - The *timer log* has one *unit* for each message.
    /// - The *wheel* has one *slot* for each short time span. A slot links to the units that
    ///   Apache's broker must deliver or roll forward at that time.
    /// - The *checkpoint* says where delivery resumes.
    ///
    /// # Errors
    ///
    /// If a file cannot be read, written or deleted.
    pub fn write(
        &self,
        index: &TimerIndex,
        progress: &TimerDeliveryProgress,
        params: &TimerWheelExportParams,
    ) -> io::Result<TimerCheckpoint> {
        let precision = params.precision_ms.max(1);
        let current_slot_ms = params.now_ms.div_euclid(precision) * precision;

        // If the index is corrupted, fail while the previous export is still complete.
        index.for_each(progress.read_time_ms, |_| Ok(()))?;

        let mut timer_log = self.replace_timer_log(params.timer_log_file_size)?;
        let slots = timer_log.push_waiting_messages(index, progress, params, current_slot_ms)?;

        if let Some((phy_offset, size)) = params.last_record_location {
            // Apache's broker finds out how far it has read the timer topic from the timer log's
            // last unit: it looks at the record that this unit points to. So end the timer log with
            // a unit for the last record in `index`. The extra unit is never delivered, because its
            // time is in the past and no slot links to it.
            let past_slot_ms = progress.read_time_ms.div_euclid(precision) * precision - precision;
            timer_log.push(&TimerLogUnit {
                previous_unit_position: -1, // No previous unit.
                is_rolled: false,
                is_delete: false,
                written_at_ms: past_slot_ms,
                slot_ms: past_slot_ms,
                phy_offset,
                size,
                topic_hash: 0,
            })?;
        }

        let timer_log_end = timer_log.finish()?;
        self.write_wheel(&slots)?;

        // The *read time* is the due time at which delivery resumes. No message waits before the
        // first used slot, so the read time can advance to that slot, but not past the present.
        let first_slot_ms = slots
            .keys()
            .next()
            .map_or(current_slot_ms, |slot_number| slot_number * precision);
        let previous_checkpoint = self.checkpoint()?.unwrap_or_default();
        let checkpoint = TimerCheckpoint {
            last_read_time_ms: progress
                .read_time_ms
                .max(first_slot_ms.min(current_slot_ms)),
            timer_log_flush_pos: timer_log_end,
            timer_queue_offset: progress.queue_offset,
            master_timer_queue_offset: progress.queue_offset,
            state_version: previous_checkpoint.state_version,
            version_timestamp: params.now_ms,
            version_counter: previous_checkpoint.version_counter.wrapping_add(1),
        };

        let mut bytes = checkpoint.encode().to_vec();
        bytes.resize(CHECKPOINT_FILE, 0);
        fs::create_dir_all(self.root.join("config"))?;
        replace_file(&RealDisk, &self.checkpoint_path(), &bytes)?;
        Ok(checkpoint)
    }

    /// Deletes the timer log and returns a writer for a new one. `default_file_size` applies if
    /// there was no old file.
    fn replace_timer_log(&self, default_file_size: u64) -> io::Result<TimerLogWriter> {
        let dir = self.log_dir();
        let old_bases = numbered_files(&RealDisk, &dir)?;
        let file_size = match old_bases.first() {
            // Apache's broker requires files of equal length.
            Some(base) => fs::metadata(dir.join(file_name(*base)))?.len(),
            None => default_file_size,
        };

        // The old files are not needed any more: this broker has its own index.
        for base in old_bases {
            fs::remove_file(dir.join(file_name(base)))?;
        }
        fs::create_dir_all(&dir)?;
        Ok(TimerLogWriter::new(dir, file_size.max(UNIT_AND_END * 2)))
    }

    /// Replaces the file `timerwheel`. The keys of `slots` are times divided by the precision.
    fn write_wheel(&self, slots: &BTreeMap<i64, WheelSlot>) -> io::Result<()> {
        let temp_path = self.root.join("timerwheel.tmp");
        let file = File::create(&temp_path)?;
        file.set_len(SLOTS.unsigned_abs() * SLOT as u64)?;

        for (time, slot) in slots {
            let mut bytes = [0; SLOT];
            bytes[..8].copy_from_slice(&time.to_be_bytes());
            bytes[8..16].copy_from_slice(&slot.first_unit_position.to_be_bytes());
            bytes[16..24].copy_from_slice(&slot.last_unit_position.to_be_bytes());
            bytes[24..28].copy_from_slice(&slot.message_count.to_be_bytes());
            let position = time.rem_euclid(SLOTS).unsigned_abs() * SLOT as u64;
            file.write_all_at(&bytes, position)?;
        }

        file.sync_all()?;
        fs::rename(&temp_path, self.wheel_path())
    }
}

impl TimerWheelExportParams {
    /// Returns the time of the slot for a message, and whether Apache's broker has to roll the
    /// message forward from that slot. A message has to be rolled if it is due after the roll
    /// window (upstream `TimerMessageStore.doEnqueue`).
    fn slot(&self, due_ms: i64, now: i64) -> (i64, bool) {
        let window = self.roll_window_slots * self.precision_ms;
        let time_past_window = due_ms - now - window;
        if time_past_window < 0 {
            (due_ms, false)
        } else if time_past_window < self.roll_window_slots / 3 * self.precision_ms {
            // The message is due shortly after the window ends. If it were rolled at the end of the
            // window, the rolled copy would be due almost immediately. So roll it after half the
            // window.
            let half_window = self.roll_window_slots / 2 * self.precision_ms;
            (now + half_window, true)
        } else {
            (now + window, true)
        }
    }
}

/// Infers the precision with which the wheel was written. Each value in `slots` is a time divided
/// by that precision. Slots are at most a few days ahead of `read_time_ms`, so the right precision
/// is the one that puts the newest slot closest to `read_time_ms`.
fn precision_of(slots: &[i64], read_time_ms: i64) -> i64 {
    let newest = slots.iter().copied().max().unwrap_or(0);
    PRECISIONS_MS
        .into_iter()
        .min_by_key(|precision| newest.saturating_mul(*precision).abs_diff(read_time_ms))
        .unwrap_or(1000)
}

/// A slot of the wheel: a linked list of units in the timer log.
struct WheelSlot {
    /// Position of the slot's first unit in the timer log, or -1.
    first_unit_position: i64,
    /// Position of the slot's last unit in the timer log, or -1.
    last_unit_position: i64,
    /// Number of messages minus the number of recalls.
    message_count: i32,
}

/// A unit of upstream's timer log.
#[derive(Clone, Copy)]
struct TimerLogUnit {
    previous_unit_position: i64,
    is_rolled: bool,
    is_delete: bool,
    written_at_ms: i64,
    /// The time of the slot.
    slot_ms: i64,
    phy_offset: u64,
    size: u32,
    topic_hash: i32,
}

impl TimerLogUnit {
    fn encode(&self) -> [u8; UNIT] {
        let mut bytes = [0; UNIT];
        let mut magic = MAGIC;
        if self.is_rolled {
            magic |= MAGIC_ROLL;
        }
        if self.is_delete {
            magic |= MAGIC_DELETE;
        }
        let delay = (self.slot_ms - self.written_at_ms) as i32;

        bytes[..4].copy_from_slice(&(UNIT as i32).to_be_bytes());
        bytes[4..12].copy_from_slice(&self.previous_unit_position.to_be_bytes());
        bytes[12..16].copy_from_slice(&magic.to_be_bytes());
        bytes[16..24].copy_from_slice(&self.written_at_ms.to_be_bytes());
        bytes[24..28].copy_from_slice(&delay.to_be_bytes());
        bytes[28..36].copy_from_slice(&self.phy_offset.to_be_bytes());
        bytes[36..40].copy_from_slice(&self.size.to_be_bytes());
        bytes[40..44].copy_from_slice(&self.topic_hash.to_be_bytes());
        bytes
    }

    /// Decodes a unit. Returns `None` if `bytes` is not a unit, which means that the file has no
    /// more units.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let magic = i32_at(bytes, 12)?;
        let is_unit = i32_at(bytes, 0)? == UNIT as i32
            && magic & MAGIC != 0
            && magic & !(MAGIC | MAGIC_ROLL | MAGIC_DELETE) == 0;
        let write_ms = i64_at(bytes, 16)?;
        is_unit.then_some(Self {
            previous_unit_position: i64_at(bytes, 4)?,
            is_rolled: magic & MAGIC_ROLL != 0,
            is_delete: magic & MAGIC_DELETE != 0,
            written_at_ms: write_ms,
            slot_ms: write_ms.saturating_add(i32_at(bytes, 24)?.into()),
            phy_offset: i64_at(bytes, 28)? as u64,
            size: i32_at(bytes, 36)? as u32,
            topic_hash: i32_at(bytes, 40)?,
        })
    }
}

struct TimerLogWriter {
    dir: PathBuf,
    file_size: u64,
    file: Option<BufWriter<File>>,
    end_position: u64,
}

impl TimerLogWriter {
    fn new(dir: PathBuf, file_size: u64) -> Self {
        Self {
            dir,
            file_size,
            file: None,
            end_position: 0,
        }
    }

    /// Exports the undelivered messages in `index` to the format of Apache's broker. Each message
    /// becomes one *unit* in the timer log. The units with the same due time belong to one *slot*
    /// of the timer wheel.
    ///
    /// Returns these slots by slot number. A slot number is the slot's time divided by the
    /// *precision*, which is the time span of one slot.
    fn push_waiting_messages(
        &mut self,
        index: &TimerIndex,
        progress: &TimerDeliveryProgress,
        params: &TimerWheelExportParams,
        current_slot_ms: i64,
    ) -> io::Result<BTreeMap<i64, WheelSlot>> {
        let precision = params.precision_ms.max(1);
        let mut slots: BTreeMap<i64, WheelSlot> = BTreeMap::new();

        index.for_each(progress.read_time_ms, |entry| {
            // Skip messages that are delivered. Also skip the records from `end_phy_offset` on,
            // because Apache's broker will read those from the commit log itself.
            let is_delivered = progress.is_delivered(entry.due_ms, entry.phy_offset);
            if is_delivered || entry.phy_offset >= params.end_phy_offset {
                return Ok(());
            }

            // The wheel covers a limited time. A message that is due later than that is *rolled*:
            // it waits in an earlier slot, and Apache's broker moves it forward from there.
            let (slot_ms, is_rolled) = params.slot(entry.due_ms, current_slot_ms);

            // In a new slot, the position -1 means that there is no unit yet.
            let slot = slots
                .entry(slot_ms.div_euclid(precision))
                .or_insert(WheelSlot {
                    first_unit_position: -1,
                    last_unit_position: -1,
                    message_count: 0,
                });

            // A slot's units form a linked list, in which each unit points to the previous unit.
            // Append this unit to the list.
            let is_delete = entry.kind == TimerRecordKind::Delete;
            let position = self.push(&TimerLogUnit {
                previous_unit_position: slot.last_unit_position,
                is_rolled,
                is_delete,
                written_at_ms: current_slot_ms,
                slot_ms,
                phy_offset: entry.phy_offset,
                size: entry.size,
                topic_hash: entry.topic_hash,
            })?;

            if slot.first_unit_position < 0 {
                slot.first_unit_position = position;
            }
            slot.last_unit_position = position;

            // A delete record cancels a message.
            slot.message_count += if is_delete { -1 } else { 1 };
            Ok(())
        })?;
        Ok(slots)
    }

    /// Appends a unit, and returns its position in the timer log.
    fn push(&mut self, unit: &TimerLogUnit) -> io::Result<i64> {
        // If the file has no room for the unit, end it with a blank marker: the number of remaining
        // bytes, eight zeros and the blank magic code. The log then continues in the next file.
        let rest = self.file_size - self.end_position % self.file_size;
        if rest < UNIT_AND_END {
            if let Some(mut file) = self.file.take() {
                file.write_all(&(rest as i32).to_be_bytes())?;
                file.write_all(&[0; 8])?;
                file.write_all(&BLANK_MAGIC.to_be_bytes())?;
                file.into_inner()?.sync_all()?;
            }
            self.end_position += rest;
        }

        let file = match &mut self.file {
            Some(file) => file,
            none => {
                let file = File::create(self.dir.join(file_name(self.end_position)))?;
                file.set_len(self.file_size)?;
                none.insert(BufWriter::new(file))
            }
        };

        file.write_all(&unit.encode())?;
        let position = self.end_position;
        self.end_position += UNIT as u64;
        Ok(position as i64)
    }

    /// Syncs the timer log, and returns its end position.
    fn finish(mut self) -> io::Result<i64> {
        if let Some(file) = self.file.take() {
            file.into_inner()?.sync_all()?;
        }
        File::open(&self.dir)?.sync_all()?;
        Ok(self.end_position as i64)
    }
}
