//! Deals with a block of the log that recovery needs, but that the disk cannot read.
//!
//! Recovery neither skips nor removes such a block, because the error may be temporary. It fails
//! with [`StoreError::UnreadableLog`], and runs again once the block is repaired or given up.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::StoppedLog;
use crate::commit_log::record::END_FILE_MIN_BLANK;
use crate::commit_log::repair::{LogRepairer, RepairPlan};
use crate::config::StoreConfig;
use crate::error::StoreError;
use crate::fs::disk::Disk;

impl StoppedLog {
    /// Opens the log after recovery has failed with [`StoreError::UnreadableLog`]. Returns `None` if
    /// the unreadable pages held no records. They are then overwritten with zeros, and recovery can
    /// run again. Blocks.
    ///
    /// # Errors
    ///
    /// If the store is in use, or if its files cannot be opened, written, or read except for single
    /// blocks.
    pub fn open_unreadable(
        config: &StoreConfig,
        disk: &Arc<dyn Disk>,
        failed_read: Range<u64>,
    ) -> Result<Option<Self>, StoreError> {
        let mut stopped = Self::open(config, disk)?;
        let pages = stopped.whole_log().unreadable_pages(failed_read);
        let pages = pages.map_err(stopped.read_error())?;
        let Some(first_page) = pages.first() else {
            return Ok(Some(stopped));
        };

        // The log can continue after its durable end, for example if Apache's broker has written it.
        let records_end = stopped.search_records_end().map_err(stopped.read_error())?;
        stopped.end = stopped.end.max(records_end);
        if first_page.start < stopped.end {
            return Ok(Some(stopped));
        }

        // The page lies after all known records. It may still hold the rest of another record.
        if !stopped.ends_before(first_page.start) {
            stopped.end = first_page.end;
            return Ok(Some(stopped));
        }
        stopped.clear_pages(&pages)?;
        Ok(None)
    }

    /// Plans the repair of the unreadable block within `failed_read`. Returns `None` if the disk can
    /// read the block again, or if the rest of the disk fails too. Blocks.
    pub fn plan_for_failed_read(&self, failed_read: Range<u64>) -> Option<RepairPlan> {
        self.repairer().plan_for_failed_read(failed_read)
    }

    /// Overwrites the unreadable pages of `plan` with zeros. Recovery then treats their records like
    /// any other corrupted ones. Blocks.
    ///
    /// # Errors
    ///
    /// If the log cannot be written or synced, if a page has become readable again, or if the rest of
    /// the disk fails too.
    pub fn give_up_unreadable(&self, plan: &RepairPlan) -> Result<(), StoreError> {
        self.repairer().check_disk_works(plan)?;
        self.overwrite(plan, std::iter::empty())?;
        tracing::error!(
            directory = %self.log.dir().display(),
            from = plan.corrupted.start,
            to = plan.corrupted.end,
            "an unreadable part of the commit log was given up"
        );
        Ok(())
    }

    fn whole_log(&self) -> LogRepairer<'_> {
        LogRepairer {
            log: &self.log,
            end: self.log.last_end(),
        }
    }

    /// Returns the end of the last record that the disk can read.
    fn search_records_end(&self) -> io::Result<u64> {
        let (end, _) = self.whole_log().with_tolerant_verifier(|verifier| {
            for segment in self.log.all().iter().rev() {
                let end = verifier.search_end(segment.base_offset)?;
                if end > segment.base_offset {
                    return Ok(end);
                }
            }
            Ok(self.log.min_offset())
        })?;
        Ok(end)
    }

    /// Whether readable zeros before `position` show that the log ends with its known records.
    fn ends_before(&self, position: u64) -> bool {
        let mut head = [0; END_FILE_MIN_BLANK as usize];
        self.end + END_FILE_MIN_BLANK <= position
            && self.log.read_unreported(self.end, &mut head).is_ok()
            && head.iter().all(|byte| *byte == 0)
    }

    /// Overwrites unused pages with zeros, which makes the disk replace their bad sectors.
    fn clear_pages(&self, pages: &[Range<u64>]) -> Result<(), StoreError> {
        for page in pages {
            let Some(segment) = self.log.at(page.start) else {
                continue;
            };
            let zeros = vec![0; (page.end - page.start) as usize];
            let is_segment_full = false;
            self.log
                .overwrite(
                    &segment,
                    std::iter::once((page.start, zeros)),
                    is_segment_full,
                )
                .and_then(|()| self.log.sync(&segment))
                .map_err(|e| StoreError::io("repair", &segment.path, e))?;
            tracing::warn!(path = %segment.path.display(), position = page.start, "an unreadable block after the end of the commit log was overwritten");
        }
        Ok(())
    }
}
