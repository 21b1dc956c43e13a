//! Assembles tables that are read in pages (requests 21 and 201 of 5.x). No I/O.

use std::collections::BTreeMap;

use protocol::body::DataVersion;

/// One page of a table, or the whole table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MetadataTablePage<T> {
    /// The table's version when the broker made the page.
    pub(super) version: DataVersion,
    /// Rows by name.
    pub(super) rows: BTreeMap<String, T>,
    /// The number of rows in the whole table. It is `None` if the broker does not support paging,
    /// in which case this page is the whole table.
    pub(super) total_row_count: Option<usize>,
}

/// The pages that were read so far.
#[derive(Debug)]
pub(super) struct MetadataPageAssembler<T> {
    version: Option<DataVersion>,
    rows: BTreeMap<String, T>,
    /// How many times the table has changed while it was being read.
    restart_count: u32,
}

/// What the caller must do after it has read a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MetadataPagingStep {
    /// Read the page that begins at this row index.
    ReadFrom(usize),
    /// The table is complete.
    Done,
    /// Give up, because the table changes faster than it can be read.
    GiveUp,
}

/// How many times reading may restart because the table changed between two pages. After that, the
/// read is given up, and the caller must retry later.
const MAX_RESTARTS: u32 = 5;

impl<T> Default for MetadataPageAssembler<T> {
    fn default() -> Self {
        Self {
            version: None,
            rows: BTreeMap::new(),
            restart_count: 0,
        }
    }
}

impl<T> MetadataPageAssembler<T> {
    /// The version that the next page should have; `None` before the first page.
    pub(super) fn version(&self) -> Option<&DataVersion> {
        self.version.as_ref()
    }

    /// Adds the rows of `page` to the rows that were collected so far, and returns what the caller
    /// must do next.
    pub(super) fn add(&mut self, page: MetadataTablePage<T>) -> MetadataPagingStep {
        // A broker without paging reports no total, and sends the whole table as one page.
        let is_whole_table = page.total_row_count.is_none();
        let is_empty_page = page.rows.is_empty();

        // If the table has changed since the earlier pages, discard their rows. The read must then
        // start over, unless this page already holds the whole table.
        if self.version.is_some_and(|version| version != page.version) {
            self.version = None;
            self.rows.clear();
            self.restart_count += 1;
            if !is_whole_table {
                return if self.restart_count > MAX_RESTARTS {
                    MetadataPagingStep::GiveUp
                } else {
                    MetadataPagingStep::ReadFrom(0)
                };
            }
        }

        self.version = Some(page.version);
        self.rows.extend(page.rows);
        let has_all_rows = page
            .total_row_count
            .is_some_and(|total| self.rows.len() >= total);

        // An empty page also ends the read, in case the reported total is never reached.
        if is_whole_table || is_empty_page || has_all_rows {
            return MetadataPagingStep::Done;
        }
        MetadataPagingStep::ReadFrom(self.rows.len())
    }

    /// Returns the table's version and the rows that have been read so far.
    pub(super) fn into_rows(self) -> (DataVersion, BTreeMap<String, T>) {
        (self.version.unwrap_or_default(), self.rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(version: i64, names: &[&str], total: Option<usize>) -> MetadataTablePage<()> {
        MetadataTablePage {
            version: DataVersion {
                counter: version,
                ..DataVersion::default()
            },
            rows: names.iter().map(|n| (n.to_string(), ())).collect(),
            total_row_count: total,
        }
    }

    #[test]
    fn a_master_without_pages_sends_everything_at_once() {
        let mut pages = MetadataPageAssembler::default();
        assert_eq!(
            pages.add(page(1, &["a", "b"], None)),
            MetadataPagingStep::Done
        );
        assert_eq!(pages.into_rows().1.len(), 2);
    }

    #[test]
    fn pages_are_put_together_and_read_again_when_the_table_changes_between_two() {
        let mut pages = MetadataPageAssembler::default();
        assert_eq!(
            pages.add(page(1, &["a", "b"], Some(3))),
            MetadataPagingStep::ReadFrom(2)
        );
        assert_eq!(
            pages.add(page(2, &["c"], Some(3))),
            MetadataPagingStep::ReadFrom(0)
        );
        assert_eq!(pages.version(), None);
        assert_eq!(
            pages.add(page(2, &["a", "c"], Some(3))),
            MetadataPagingStep::ReadFrom(2)
        );
        assert_eq!(
            pages.add(page(2, &["d"], Some(3))),
            MetadataPagingStep::Done
        );

        let (version, rows) = pages.into_rows();
        assert_eq!(version.counter, 2);
        assert_eq!(rows.into_keys().collect::<Vec<_>>(), ["a", "c", "d"]);
    }

    #[test]
    fn paging_ends_if_the_total_is_never_reached_or_the_table_keeps_changing() {
        let mut pages = MetadataPageAssembler::default();
        assert_eq!(
            pages.add(page(1, &["a"], Some(3))),
            MetadataPagingStep::ReadFrom(1)
        );
        assert_eq!(pages.add(page(1, &[], Some(3))), MetadataPagingStep::Done);
        let mut pages = MetadataPageAssembler::default();
        let mut version = 0;
        let end = loop {
            version += 1;
            match pages.add(page(version, &["a"], Some(2))) {
                MetadataPagingStep::ReadFrom(_) => assert!(version < 100),
                end => break end,
            }
        };
        assert_eq!(end, MetadataPagingStep::GiveUp);
    }
}
