//! Scans a table's pages in parallel, and decodes only the requested columns.
//!
//! The interior pages of the b-tree yield the list of all pages, from which readers take runs of
//! consecutive ones. Between calls a reader keeps only a page index and a cell index, so it borrows
//! nothing.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use maniac_base::{Kind, PageNo, PageSource};
use maniac_sqlite_format::{
    Database, FieldSource, KeyForm, PageKind, RowBlock, RowLayout, Selection, Table, TreePage,
    full_payload, tree_pages,
};
use maniac_store::Snapshot;

use maniac_model::error::{Error, Result};
use maniac_model::source::{Reader, RowsView, TableScan};

/// Runs shrink to this size near the end of a table, so that all readers finish together.
const MIN_PAGES_PER_RUN: usize = 32;
/// A run of this size fills about one DuckDB row group, whose keys are then consecutive.
const MAX_PAGES_PER_RUN: usize = 2048;

/// The scan releases the memory-mapped log each time it has read about this many bytes.
pub(crate) const RELEASED_BYTES: usize = 64 << 20;

/// A sample reads this many ranges of `SAMPLE_PAGES` pages.
const SAMPLE_RANGES: usize = 8;
const SAMPLE_PAGES: usize = 32;

pub(crate) struct PageScan {
    snapshot: Snapshot,
    /// One source per column of the table.
    layout: RowLayout,
    pages: Vec<PageNo>,
    /// The cell index of a single-row scan.
    single_cell: Option<usize>,
    /// The index into `pages` of the first page that no reader has claimed.
    next: AtomicUsize,
    /// Store and version, for messages.
    description: String,
}

impl PageScan {
    pub(crate) fn open(
        snapshot: Snapshot,
        database: &Database<'_>,
        table: &Table,
        description: String,
    ) -> Result<PageScan> {
        let layout = layout_of(database, table);
        let mut pages = Vec::new();
        tree_pages(database, table.root, |page, _| {
            pages.push(page);
            Ok(())
        })
        .map_err(|error| Error::with_kind(error.kind(), format!("{description}: {error}")))?;
        Ok(PageScan {
            snapshot,
            layout,
            pages,
            single_cell: None,
            next: AtomicUsize::new(0),
            description,
        })
    }

    /// Returns a scan of the row at a page and a cell index, or an empty scan.
    pub(crate) fn of_row(
        snapshot: Snapshot,
        layout: RowLayout,
        row: Option<(PageNo, usize)>,
        description: String,
    ) -> PageScan {
        let pages = row.iter().map(|(page, _)| *page).collect();
        let single_cell = row.map(|(_, index)| index);
        PageScan {
            snapshot,
            layout,
            pages,
            single_cell,
            next: AtomicUsize::new(0),
            description,
        }
    }
}

impl PageScan {
    /// Claims the next run, as a range of indexes into `pages`. Returns `None` if all pages have
    /// been claimed.
    fn take(&self) -> Option<Range<usize>> {
        let end_of = |start: usize| start + run_of(self.pages.len() - start);
        let claimed = self
            .next
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |next| {
                (next < self.pages.len()).then(|| end_of(next))
            });
        let start = claimed.ok()?;
        let run = start..end_of(start);

        // This also releases pages that other readers use. Their next access maps them again.
        let pages_per_release = (RELEASED_BYTES / self.snapshot.page_size()).max(1);
        if run.start / pages_per_release < run.end / pages_per_release {
            self.snapshot.release();
        }
        Some(run)
    }
}

/// Returns the length of the next run, given the number of remaining pages.
fn run_of(left: usize) -> usize {
    (left / 8)
        .clamp(MIN_PAGES_PER_RUN, MAX_PAGES_PER_RUN)
        .min(left)
}

/// Returns the page ranges of a sample. A small table is read entirely.
fn sample_ranges(pages: usize) -> impl Iterator<Item = Range<usize>> {
    let (ranges, length) = if pages > SAMPLE_RANGES * SAMPLE_PAGES {
        (SAMPLE_RANGES, SAMPLE_PAGES)
    } else {
        (1, pages)
    };
    (0..ranges).map(move |n| {
        let start = (pages - length) * n / (SAMPLE_RANGES - 1);
        start..start + length
    })
}

/// Returns the layout that yields the columns of the table's `SourceTable`.
pub(crate) fn layout_of(database: &Database<'_>, table: &Table) -> RowLayout {
    let mut layout = RowLayout::new(table, database.header().encoding, Selection::Stored);
    // A table without a primary key has its rowid as an extra first column.
    if matches!(table.key_form(), KeyForm::Rowid) {
        layout.sources.insert(0, FieldSource::Rowid);
    }
    layout
}

impl TableScan for PageScan {
    fn parts(&self) -> usize {
        self.pages.len().div_ceil(MIN_PAGES_PER_RUN)
    }

    fn sample(&self) -> Arc<dyn TableScan> {
        let pages = &self.pages;
        let sampled = sample_ranges(pages.len()).flat_map(|range| pages[range].iter().copied());
        Arc::new(PageScan {
            snapshot: self.snapshot.clone(),
            layout: self.layout.clone(),
            pages: sampled.collect(),
            single_cell: self.single_cell,
            next: AtomicUsize::new(0),
            description: self.description.clone(),
        })
    }

    fn reader(self: Arc<Self>, columns: &[usize]) -> Box<dyn Reader> {
        let sources = columns
            .iter()
            .filter_map(|index| self.layout.sources.get(*index).cloned())
            .collect();
        let layout = RowLayout {
            encoding: self.layout.encoding,
            sources,
        };
        // A record is parsed only up to the last field that is requested.
        let needed = layout.sources.iter().map(|source| match source {
            FieldSource::Field { index, .. } => index + 1,
            FieldSource::Rowid | FieldSource::Constant(_) => 0,
        });
        let needed = needed.max().unwrap_or(0);
        Box::new(PageReader {
            scan: self,
            layout,
            needed,
            block: RowBlock::new(needed),
            page: 0,
            end: 0,
            cell: 0,
        })
    }
}

struct PageReader {
    scan: Arc<PageScan>,
    layout: RowLayout,
    /// How many leading fields of a record are needed.
    needed: usize,
    block: RowBlock,
    /// The indexes of the current page, of the end of the run, and of the next cell.
    page: usize,
    end: usize,
    cell: usize,
}

impl PageReader {
    /// Passes up to `limit` of the page's first `cells` rows to `receive`. A row with overflow
    /// pages is passed in a block of its own.
    fn read_page(
        &mut self,
        database: &Database<'_>,
        (page, cells): (&TreePage<'_>, usize),
        limit: usize,
        receive: &mut dyn FnMut(&RowsView<'_>) -> Result<()>,
    ) -> Result<usize> {
        let unreadable = |kind, error: &dyn std::fmt::Display| {
            Error::with_kind(kind, format!("{}: {error}", self.scan.description))
        };
        let malformed =
            |what: &'static str| unreadable(Kind::Corrupt, &format!("page {}: {what}", page.no()));
        self.block.clear();
        while self.cell < cells && self.block.len() < limit {
            let cell = page
                .cell(self.cell)
                .map_err(|error| unreadable(error.kind(), &error))?;
            // A block's rows share one buffer, but a record with overflow pages must be assembled
            // in another. So end the block first, or pass the row alone. If no field is needed,
            // those pages are not read.
            if cell.overflow.is_some() && self.needed > 0 {
                if self.block.is_empty() {
                    let payload = full_payload(database, &cell)
                        .map_err(|error| unreadable(error.kind(), &error))?;
                    self.block
                        .push(cell.rowid, &payload, 0..payload.len())
                        .map_err(malformed)?;
                    self.cell += 1;
                    receive(&self.block.rows(&self.layout, &payload))?;
                    return Ok(1);
                }
                break;
            }
            let record = cell.local_at..cell.local_at + cell.local.len();
            self.block
                .push(cell.rowid, page.bytes(), record)
                .map_err(malformed)?;
            self.cell += 1;
        }
        receive(&self.block.rows(&self.layout, page.bytes()))?;
        Ok(self.block.len())
    }
}

impl Reader for PageReader {
    fn read(
        &mut self,
        limit: usize,
        receive: &mut dyn FnMut(usize, &RowsView<'_>) -> Result<()>,
    ) -> Result<usize> {
        let scan = self.scan.clone();
        let unreadable = |kind, error: &dyn std::fmt::Display| {
            Error::with_kind(kind, format!("{}: {error}", scan.description))
        };
        // An empty database has no rows.
        let Some(database) =
            Database::open(&scan.snapshot).map_err(|error| unreadable(error.kind(), &error))?
        else {
            return Ok(0);
        };
        let mut rows = 0;
        while rows < limit {
            // This reader's run is used up, so take the next one that no other reader has.
            if self.page >= self.end {
                let Some(pages) = scan.take() else { break };
                self.page = pages.start;
                self.end = pages.end;
                self.cell = scan.single_cell.unwrap_or(0);
            }
            let no = scan.pages[self.page];
            // The last two arguments locate the reference to the page, for error messages only.
            let page = database
                .tree_page(no, no, 0)
                .map_err(|error| unreadable(error.kind(), &error))?;
            // The interior pages of a table hold only keys, unlike those of an index.
            let cells = if page.kind() == PageKind::InteriorTable {
                0
            } else {
                page.cell_count()
            };
            // A single-row scan ends after its cell.
            let cells = scan
                .single_cell
                .map_or(cells, |single_cell| cells.min(single_cell + 1));
            while self.cell < cells && rows < limit {
                rows += self.read_page(&database, (&page, cells), limit - rows, &mut |block| {
                    receive(rows, block)
                })?;
            }
            if self.cell >= cells {
                self.page += 1;
                self.cell = 0;
            }
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_spread_from_the_first_page_to_the_last() {
        for pages in [0, 1, 256] {
            assert!(sample_ranges(pages).eq(std::iter::once(0..pages)));
        }
        for pages in [257, 1000, 1_000_000] {
            let ranges: Vec<_> = sample_ranges(pages).collect();
            assert_eq!(
                (ranges.len(), ranges[0].start, ranges[7].end),
                (8, 0, pages)
            );
            assert!(
                ranges.windows(2).all(|pair| pair[0].end <= pair[1].start),
                "{ranges:?}"
            );
        }
    }

    #[test]
    fn runs_shrink_towards_the_end_and_cover_all_pages() {
        for pages in [0, 1, 31, 32, 33, 500, 100_000] {
            let mut left = pages;
            let mut runs = Vec::new();
            while left > 0 {
                runs.push(run_of(left));
                left -= run_of(left);
            }
            assert_eq!(runs.iter().sum::<usize>(), pages);
            assert!(runs.iter().rev().is_sorted(), "{runs:?}");
            assert!(
                runs.iter().all(|run| (1..=MAX_PAGES_PER_RUN).contains(run)),
                "{runs:?}"
            );
        }
    }
}
