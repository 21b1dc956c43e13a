//! Decides which bytes of another member's log can replace a corrupted range, and writes them.
//!
//! This module works on the log's files alone, so it serves both a running and a stopped store. The
//! store uses no network. The broker fetches the bytes that a [`RepairPlan`] names from each other
//! member, and offers them as a [`LogCopy`]. See `docs/adr/0029-corruption.md`.

use std::cell::RefCell;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use crate::commit_log::record::{self, HeaderCheck};
use crate::commit_log::scan::with_verifier;
use crate::commit_log::segment::{CommitLogSegment, CommitLogSegments, PAGE};
use crate::commit_log::verify::{LogVerifier, MAX_ITEM_BYTES, ReadAt, Span, read_slice};
use crate::error::{StoreError, is_device_error};
use crate::fs::bad_block::is_unreadable;

/// The number of bytes after a corrupted range that are compared with another member's log.
const ANCHOR_BYTES: u64 = 64 << 10;
/// A longer corrupted range is repaired in several steps. Each step covers at least one record.
const MAX_STEP_BYTES: u64 = MAX_ITEM_BYTES + (1 << 20);
/// A range is split into steps only if at least this many bytes are left for the next step.
const MIN_REST_BYTES: u64 = 1 << 20;
/// If one search finds more unreadable pages, the whole disk is taken to be failing.
const MAX_UNREADABLE_PAGES: usize = 256;
/// How many unreadable pages of one failed read are examined.
const EXAMINED_PAGES: usize = 4;

/// The next step of a repair: which bytes of another member's log it needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairPlan {
    /// The whole corrupted range.
    pub(crate) corrupted: Range<u64>,
    /// The part of the corrupted range that this step repairs.
    pub wanted: Range<u64>,
    /// The intact bytes after the corrupted range. They show whether two logs have the same history.
    /// The range is empty at the end of the log.
    pub anchor: Range<u64>,
    /// The intact item before the corrupted range, which can show that two logs differ where the
    /// anchor cannot. The range is empty if there is no such item.
    pub preceding: Range<u64>,
    /// The pages that the disk failed to read when the plan was made. They count as zeros.
    unreadable_pages: Vec<Range<u64>>,
    pub(crate) truncation_count: u64,
}

impl RepairPlan {
    /// Whether the disk has failed to read a part of the range. That part may become readable again.
    pub fn is_unreadable(&self) -> bool {
        self.pages_to_replace().next().is_some()
    }

    /// Whether the repair overwrites an unreadable page that ends after `position`.
    pub(crate) fn replaces_page_past(&self, position: u64) -> bool {
        self.pages_to_replace().any(|page| page.end > position)
    }

    /// The unreadable pages that overlap the corrupted range.
    fn pages_to_replace(&self) -> impl Iterator<Item = &Range<u64>> {
        let Range { start, end } = self.corrupted;
        let pages = self.unreadable_pages.iter();
        pages.filter(move |page| page.start < end && page.end > start)
    }
}

/// Bytes of another member's log, which have not been verified. Each part is shorter than its range
/// in the [`RepairPlan`] if that log ends earlier, and is empty if that log begins later.
#[derive(Clone, Debug, Default)]
pub struct LogCopy {
    /// The bytes of [`RepairPlan::wanted`].
    pub wanted: Vec<u8>,
    /// The bytes of [`RepairPlan::anchor`].
    pub anchor: Vec<u8>,
    /// The bytes of [`RepairPlan::preceding`].
    pub preceding: Vec<u8>,
    /// The other member's confirm offset. That member read the offset before it read the bytes of
    /// this copy.
    pub confirm_offset: u64,
}

/// The result of offering a [`LogCopy`] for a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairOutcome {
    /// At least one record was restored. Any rest of the range is listed again.
    Repaired,
    /// The copy has no intact record for the range.
    NoIntactCopy,
    /// The copy has intact records, but they were not used, because it is unknown whether the other
    /// member's log has diverged from this log.
    Undecided,
}

impl LogCopy {
    /// Returns the position and the bytes of an item of this copy. A padding item can extend beyond
    /// the copy, but only its first bytes matter.
    pub(crate) fn piece(&self, plan: &RepairPlan, item: &Range<u64>) -> (u64, &[u8]) {
        let rest = &self.wanted[(item.start - plan.wanted.start) as usize..];
        let len = rest.len().min((item.end - item.start) as usize);
        (item.start, &rest[..len])
    }
}

/// Whether two logs have the same history up to a position.
#[derive(Clone, Copy, PartialEq, Eq)]
enum History {
    Same,
    Different,
    Unknown,
}

/// The files of a log that is being repaired.
pub(crate) struct LogRepairer<'a> {
    pub(crate) log: &'a CommitLogSegments,
    /// The end of the bytes that can be verified.
    pub(crate) end: u64,
}

impl LogRepairer<'_> {
    /// Calls `work` with a verifier to which unreadable pages look like zeros. Also returns those
    /// pages.
    pub(crate) fn with_tolerant_verifier<T>(
        &self,
        work: impl FnOnce(&mut LogVerifier<'_>) -> io::Result<T>,
    ) -> io::Result<(T, Vec<Range<u64>>)> {
        let pages = RefCell::new(Vec::new());
        let read_at: ReadAt<'_> =
            &|position, buffer| match self.log.read_unreported(position, buffer) {
                Err(error) if is_device_error(&error) => {
                    self.read_by_page(position, buffer, &mut pages.borrow_mut())
                }
                result => result,
            };

        let result = work(&mut LogVerifier::new(
            read_at,
            self.log.segment_size(),
            self.end,
        ))?;
        Ok((result, pages.take()))
    }

    /// Reads one page at a time, up to the end of the segment. Returns zeros for the pages that the
    /// disk cannot read, and adds them to `unreadable_pages`.
    fn read_by_page(
        &self,
        start: u64,
        buffer: &mut [u8],
        unreadable_pages: &mut Vec<Range<u64>>,
    ) -> io::Result<usize> {
        let segment_size = self.log.segment_size();
        let segment_end = (start + 1).next_multiple_of(segment_size);
        let end = segment_end.min(start + buffer.len() as u64);
        buffer.fill(0);

        let mut position = start;
        while position < end {
            let page_start = position - position % segment_size % PAGE;
            let page = page_start..segment_end.min(page_start + PAGE);
            let piece_end = page.end.min(end);
            let piece = &mut buffer[(position - start) as usize..(piece_end - start) as usize];

            if !unreadable_pages.contains(&page)
                && let Err(error) = self.log.read_unreported(position, piece)
            {
                if !is_device_error(&error) || unreadable_pages.len() == MAX_UNREADABLE_PAGES {
                    return Err(error);
                }
                unreadable_pages.push(page);
            }
            position = piece_end;
        }
        Ok((end - start) as usize)
    }

    /// Calls `work` with a verifier that tolerates read errors if `plan` was made despite some.
    pub(crate) fn with_verifier<T>(
        &self,
        plan: &RepairPlan,
        work: impl FnOnce(&mut LogVerifier<'_>) -> io::Result<T>,
    ) -> io::Result<T> {
        if plan.unreadable_pages.is_empty() {
            with_verifier(self.log, self.end, work)
        } else {
            Ok(self.with_tolerant_verifier(work)?.0)
        }
    }

    /// Returns the pages in `range`, or shortly after it, that the disk cannot read.
    pub(crate) fn unreadable_pages(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        let ((), pages) =
            self.with_tolerant_verifier(|verifier| verifier.bytes(range).map(drop))?;
        Ok(pages)
    }

    /// Plans the repair of the unreadable block on which a read of `range` has failed. Returns `None`
    /// if the error does not repeat, or if the rest of the disk fails too.
    pub(crate) fn plan_for_failed_read(&self, range: Range<u64>) -> Option<RepairPlan> {
        let pages = self.unreadable_pages(range).ok()?;

        // Bytes that are zeros anyway seem intact, so they have no plan. If a page has none because
        // the whole disk fails, the next pages fare no better.
        let positions = pages
            .iter()
            .take(EXAMINED_PAGES)
            .flat_map(|page| [page.start, page.end.min(self.end) - 1]);
        positions
            .filter_map(|position| self.plan_anchored(position).ok()?)
            .find(RepairPlan::is_unreadable)
    }

    /// Plans the repair of the corrupted or unreadable range that contains `position`. Returns
    /// `None` if the position is intact, or if no intact record follows that range. For an
    /// unreadable range at the end of the log, an intact record before it is enough.
    ///
    /// Without such a record, nothing shows that another member's copy belongs to this log. The
    /// whole disk may be failing for a while, or the range may be the torn end of the log.
    pub(crate) fn plan_anchored(&self, position: u64) -> io::Result<Option<RepairPlan>> {
        if !(self.log.min_offset()..self.end).contains(&position) {
            return Ok(None);
        }

        let (plan, unreadable_pages) = self.with_tolerant_verifier(|verifier| {
            let span = span_to_repair(self.log, verifier, position)?;
            if span.is_intact {
                return Ok(None);
            }
            let plan = self.plan(verifier, span.range)?;
            let is_anchored = verifier.find_item(plan.anchor.clone())?.is_some();
            Ok(Some((plan, is_anchored)))
        })?;
        let Some((mut plan, is_anchored)) = plan else {
            return Ok(None);
        };

        plan.unreadable_pages = unreadable_pages;
        let is_unreadable_end =
            plan.is_unreadable() && plan.anchor.is_empty() && !plan.preceding.is_empty();
        Ok((is_anchored || is_unreadable_end).then_some(plan))
    }

    /// Plans the next step of the repair of a `corrupted` range.
    pub(crate) fn plan(
        &self,
        verifier: &mut LogVerifier<'_>,
        corrupted: Range<u64>,
    ) -> io::Result<RepairPlan> {
        // Choose the anchor, which lies within one segment. Missing files, padding and fillers prove
        // nothing.
        let mut anchor_start = corrupted.end;
        while anchor_start < self.end {
            if self.log.is_lost(anchor_start) {
                anchor_start = (anchor_start + 1).next_multiple_of(self.log.segment_size());
            } else if let Some(item_end) = verifier.item_end(anchor_start)?
                && verifier.is_padding_or_filler(&(anchor_start..item_end))?
            {
                anchor_start = item_end;
            } else {
                break;
            }
        }
        let anchor_end = (anchor_start + ANCHOR_BYTES)
            .min((anchor_start + 1).next_multiple_of(self.log.segment_size()))
            .min(self.end);

        // A long range takes several steps. The rest must have room for a filler.
        let is_long = corrupted.end - corrupted.start > MAX_STEP_BYTES + MIN_REST_BYTES;
        let wanted_end = if is_long {
            corrupted.start + MAX_STEP_BYTES
        } else {
            corrupted.end
        };

        Ok(RepairPlan {
            wanted: corrupted.start..wanted_end,
            anchor: anchor_start..anchor_end.max(anchor_start),
            preceding: self.item_before(verifier, corrupted.start)?,
            corrupted,
            unreadable_pages: Vec::new(),
            truncation_count: self.log.truncation_count(),
        })
    }

    /// Returns the last record or Raft frame header before `position`. The range is empty if
    /// there is none, or if it is corrupted or lost.
    fn item_before(
        &self,
        verifier: &mut LogVerifier<'_>,
        mut position: u64,
    ) -> io::Result<Range<u64>> {
        // The first step may only pass the padding at the end of the previous file.
        for _ in 0..2 {
            if position <= self.log.min_offset() {
                break;
            }
            let span = verifier.span_around(position - 1)?;
            if !span.is_intact {
                break;
            }

            if !verifier.is_padding_or_filler(&span.range)? {
                return Ok(span.range);
            }
            position = span.range.start;
        }
        Ok(position..position)
    }

    /// Returns the items of `copy` that may replace corrupted bytes, or else the reason why there
    /// are none. `needs_anchor` says that the anchor must show both logs to have the same history,
    /// unless the range is unreadable.
    pub(crate) fn choose_items(
        &self,
        plan: &RepairPlan,
        copy: &LogCopy,
        needs_anchor: bool,
    ) -> io::Result<Result<Vec<Range<u64>>, RepairOutcome>> {
        // The copy is useless if it comes from a log with another history, or has no intact item.
        let history = self.compare(plan, &plan.anchor, &copy.anchor)?;
        let earlier_history = match history {
            History::Unknown => self.compare(plan, &plan.preceding, &copy.preceding)?,
            known => known,
        };
        let mut items = self.usable_items(plan, copy)?;
        if earlier_history == History::Different || items.is_empty() {
            return Ok(Err(RepairOutcome::NoIntactCopy));
        }

        // If it is unknown whether the two logs have diverged, accept only the items below the
        // other member's confirm offset. Unreadable bytes may be intact, so they need more proof.
        if history == History::Unknown {
            let accepts_confirmed = if plan.is_unreadable() {
                plan.anchor.is_empty() && earlier_history == History::Same
            } else {
                !needs_anchor
            };
            items.retain(|item| accepts_confirmed && item.end <= copy.confirm_offset);
        }

        if items.is_empty() || (plan.is_unreadable() && !self.covers_pages(plan, copy, &items)?) {
            return Ok(Err(RepairOutcome::Undecided));
        }
        Ok(Ok(items))
    }

    /// Whether `items` restore every byte of the unreadable pages, which are replaced as a whole.
    fn covers_pages(
        &self,
        plan: &RepairPlan,
        copy: &LogCopy,
        items: &[Range<u64>],
    ) -> io::Result<bool> {
        let copied_len: u64 = items.iter().map(|item| item.end - item.start).sum();
        if copied_len != plan.corrupted.end - plan.corrupted.start {
            return Ok(false);
        }

        // A record that Apache's broker wrote seems intact even if its properties read as zeros.
        let mut pages = plan.pages_to_replace();
        if !pages.any(|page| page.start < plan.corrupted.start) {
            return Ok(true);
        }
        self.with_verifier(plan, |own| {
            Ok(own.bytes(plan.preceding.clone())? == copy.preceding)
        })
    }

    /// Finds out whether this log and another member's log have the same history. Compares the
    /// records in `range` with `other_bytes`, which that member has there.
    ///
    /// A record's header contains its position and its store time. If one header is equal in both
    /// logs, then both are copies of the same log up to there.
    fn compare(
        &self,
        plan: &RepairPlan,
        range: &Range<u64>,
        other_bytes: &[u8],
    ) -> io::Result<History> {
        let start = range.start;
        let copy_end = start + other_bytes.len() as u64;
        let read_copy: ReadAt<'_> =
            &|position, buffer| Ok(read_slice(other_bytes, start, position, buffer));
        let mut other = LogVerifier::new(read_copy, self.log.segment_size(), copy_end);

        self.with_verifier(plan, |own| {
            let mut history = History::Unknown;
            let mut position = start;

            while position < range.end.min(self.end) {
                // Take the next item of this log. Corrupted bytes, padding and fillers prove
                // nothing.
                let span = own.span_at(position)?;
                position = span.range.end;
                if !span.is_intact || own.is_padding_or_filler(&span.range)? {
                    continue;
                }

                // If even one record header is equal in both logs, they have the same history.
                let header_end = span
                    .range
                    .end
                    .min(span.range.start + record::MIN_HEAD as u64);
                let header = span.range.start..header_end;
                if own.bytes(header.clone())? == other.bytes(header)? {
                    return Ok(History::Same);
                }

                // The headers differ, but the copy may just be corrupted here. The histories count
                // as different only if the copy has another intact record in this place. Keep
                // looking, because a later equal header still proves a common history.
                if let Some(other_start) =
                    other.find_item(span.range.start..position.min(copy_end))?
                    && let Some(other_end) = other.item_end(other_start)?
                    && !other.is_padding_or_filler(&(other_start..other_end))?
                {
                    history = History::Different;
                }
            }
            Ok(history)
        })
    }

    /// Returns the log ranges of the intact *items* (records, padding and Raft frames) in `copy`,
    /// another member's bytes for the corrupted range. Fillers, which only replace lost records,
    /// are left out.
    ///
    /// Returns an empty list if any item contradicts what is left of this store's own bytes.
    fn usable_items(&self, plan: &RepairPlan, copy: &LogCopy) -> io::Result<Vec<Range<u64>>> {
        let start = plan.wanted.start;
        let copy_end = plan.wanted.end.min(start + copy.wanted.len() as u64);
        let read_copy: ReadAt<'_> =
            &|position, buffer| Ok(read_slice(&copy.wanted, start, position, buffer));
        let mut other = LogVerifier::new(read_copy, self.log.segment_size(), copy_end);

        self.with_verifier(plan, |own| {
            let mut items = Vec::new();
            let mut position = start;

            while position < copy_end {
                let span = other.span_at(position)?;
                let item = span.range;
                position = item.end;
                if !span.is_intact || record::is_filler(other.bytes(item.clone())?) {
                    continue;
                }

                // Padding that fills a whole file stands for a file that the other member has lost.
                if item.end - item.start == self.log.segment_size() {
                    continue;
                }

                // The item contradicts this log in two cases:
                // - This log has an intact header there (only the body is corrupted), and the item
                //   has a different header.
                // - The item extends past the corrupted range, into intact bytes.
                let header = item.start..item.start + record::MIN_HEAD as u64;
                let has_intact_header = own
                    .unverified_record(item.start)?
                    .is_some_and(|bytes| HeaderCheck::of(bytes) == HeaderCheck::Intact);
                let is_other_record =
                    has_intact_header && own.bytes(header.clone())? != other.bytes(header)?;
                if is_other_record || item.end > plan.corrupted.end {
                    return Ok(Vec::new());
                }
                items.push(item);
            }
            Ok(items)
        })
    }

    /// Writes each piece at its position in the corrupted range of `plan`, which lies in `segment`.
    /// Does not sync. See [`CommitLogSegments::overwrite`] for `is_segment_full`.
    pub(crate) fn write(
        &self,
        plan: &RepairPlan,
        segment: &CommitLogSegment,
        pieces: impl Iterator<Item = (u64, impl AsRef<[u8]>)>,
        is_segment_full: bool,
    ) -> Result<(), StoreError> {
        let write_error = |e| StoreError::io("repair", &segment.path, e);

        // A page that has become readable again keeps its content.
        for page in plan.pages_to_replace() {
            let mut bytes = vec![0; (page.end - page.start) as usize];
            if self.log.read_unreported(page.start, &mut bytes).is_ok() {
                return Err(outdated_plan_error());
            }
        }

        // A write to a part of a page reads the rest of that page first, which would fail. So fill
        // each unreadable page with zeros at once. The log was verified with those zeros.
        let zeros = [0; PAGE as usize];
        let pages = plan.pages_to_replace();
        let zeroed_pages =
            pages.map(|page| (page.start, &zeros[..(page.end - page.start) as usize]));
        if plan.is_unreadable() {
            self.log
                .overwrite(segment, zeroed_pages, is_segment_full)
                .map_err(write_error)?;
        }

        self.log
            .overwrite(segment, pieces, is_segment_full)
            .map_err(write_error)
    }

    /// Fails if the range of `plan` is unreadable because the whole disk fails. The records next to it
    /// do not rule that out, because they may have come from the page cache.
    pub(crate) fn check_disk_works(&self, plan: &RepairPlan) -> Result<(), StoreError> {
        let Some(page) = plan.pages_to_replace().next() else {
            return Ok(());
        };

        let mut bytes = vec![0; (page.end - page.start) as usize];
        let read_page = || self.log.read_unreported(page.start, &mut bytes);
        match is_unreadable(&*self.log.disk, self.log.dir(), read_page) {
            Ok(true) => Ok(()),
            Ok(false) => Err(outdated_plan_error()),
            Err(error) => Err(StoreError::io("test the disk of", self.log.dir(), error)),
        }
    }

    /// Returns the segment that a copy for `plan` is written to. Creates its file if that is missing.
    pub(crate) fn segment_for(
        &self,
        plan: &RepairPlan,
    ) -> Result<Arc<CommitLogSegment>, StoreError> {
        match self.log.at(plan.corrupted.start) {
            Some(segment) if segment.is_missing => self.log.recreate(&segment),
            Some(segment) => Ok(segment),
            None => Err(outdated_plan_error()),
        }
    }

    /// Replaces the listed range of `plan` by the parts of it that are still corrupted. The part after
    /// `written_end` has not changed, and is not read again.
    pub(crate) fn list_remaining_corruption(
        &self,
        plan: &RepairPlan,
        written_end: u64,
    ) -> io::Result<()> {
        let end = plan.corrupted.end.min(self.end);
        let written = plan.corrupted.start..written_end.min(end);
        let mut remaining_ranges = self.with_verifier(plan, |verifier| {
            verifier.up_to(written.end, |verifier| {
                verifier.corrupted_spans(written.clone())
            })
        })?;

        if written.end < end {
            let adjacent = remaining_ranges.pop_if(|range| range.end == written.end);
            remaining_ranges.push(adjacent.map_or(written.end, |range| range.start)..end);
        }
        self.log
            .corrupted_ranges
            .replace(plan.corrupted.start, &remaining_ranges);
        Ok(())
    }

    /// Logs and counts a repair that has restored `item_count` items, and lists what is left.
    pub(crate) fn finish(&self, plan: &RepairPlan, item_count: usize) -> io::Result<()> {
        tracing::warn!(
            from = plan.wanted.start,
            records = item_count,
            "a damaged part of the commit log was repaired"
        );
        self.log
            .corrupted_ranges
            .count(|totals| totals.repaired_count += 1);
        if let Some(segment) = self.log.at(plan.wanted.start) {
            self.log.corrupted_ranges.note_repaired_file(&segment.path);
        }
        self.list_remaining_corruption(plan, plan.wanted.end)
    }
}

/// Returns the span that contains `position`. Of a long range that is listed as corrupted, verifies
/// only as much as the next step of its repair needs. Otherwise each step would read the whole rest.
pub(crate) fn span_to_repair(
    log: &CommitLogSegments,
    verifier: &mut LogVerifier<'_>,
    position: u64,
) -> io::Result<Span> {
    let search_end = position + MAX_STEP_BYTES + MIN_REST_BYTES + MAX_ITEM_BYTES;
    let listed_end = log
        .corrupted_ranges
        .around(position)
        .map_or(0, |listed| listed.end);
    if !(search_end..=verifier.end()).contains(&listed_end) {
        return verifier.span_around(position);
    }

    let mut span = verifier.up_to(search_end, |verifier| verifier.span_around(position))?;
    if !span.is_intact && span.range.end == search_end {
        span.range.end = listed_end;
    }
    Ok(span)
}

pub(crate) fn outdated_plan_error() -> StoreError {
    StoreError::Invalid("the log has changed during its repair".to_owned())
}
