//! Estimates row counts by descending b-trees, so that the router needs no `ANALYZE`.
//!
//! A descent treats the subtrees of a page as equally large. Text is compared without its
//! collation. Both affect only the estimate.
//!
//! The *fanout* of a page is its number of children, or of rows if it is a leaf.

use std::cmp::Ordering;

use maniac_base::{PageNo, Value};
use maniac_sqlite_format::{Database, FieldReader, PageKind, TreePage};

/// SQLite's limit for the depth of a b-tree. It ends the descent of a corrupt one.
const MAX_DEPTH: usize = 20;

/// A table or an index. Methods return `None` if a page cannot be read.
#[derive(Clone, Copy)]
pub(crate) struct Tree<'a> {
    pub database: &'a Database<'a>,
    pub root: PageNo,
    /// True for each index column that descends.
    pub directions: &'a [bool],
}

/// The leaf cell at which a descent has ended.
struct LeafPosition<'a> {
    leaf: TreePage<'a>,
    cell: usize,
    /// The share of the tree's rows that precede the cell.
    fraction: f64,
    /// The product of the fanouts on the path.
    rows: f64,
}

impl<'a> Tree<'a> {
    /// Returns the number of rows, going by the fanouts on the path to the middle row.
    pub(crate) fn rows(&self) -> Option<f64> {
        let middle = self.descend(|_, count| Some(count.saturating_sub(1) / 2))?;
        Some(middle.rows)
    }

    /// Returns the share of the rows that precede `key`, or with `is_after` do not follow it.
    pub(crate) fn fraction(&self, key: &[Value<'_>], is_after: bool) -> Option<f64> {
        // Bisect each page for the first cell that must not be counted.
        let search = |page: &TreePage<'_>, _| {
            let mut low = 0;
            let mut high = page.cell_count();
            while low < high {
                let middle = (low + high) / 2;
                let order = self.compare(&self.key_at(page, middle, key.len())?, key);
                if order.is_lt() || (is_after && order.is_eq()) {
                    low = middle + 1
                } else {
                    high = middle
                }
            }
            Some(low)
        };
        Some(self.descend(search)?.fraction)
    }

    /// Returns the share of the rows that agree with a sampled row in the first `columns` columns.
    pub(crate) fn selectivity(&self, columns: usize) -> Option<f64> {
        if columns == 0 {
            return Some(1.0);
        }
        // The sample is near the end, because NULL sorts first and never matches.
        let sample = self.descend(|page, count| {
            let is_root = page.no() == self.root;
            Some(if is_root { count * 3 / 4 } else { count / 2 })
        })?;
        let key = self.key_at(&sample.leaf, sample.cell, columns)?;
        Some(self.fraction(&key, true)? - self.fraction(&key, false)?)
    }

    /// Follows one path from the root to a leaf. `choose` gets each page with its number of
    /// children or rows, and selects one of them.
    fn descend(
        &self,
        choose: impl Fn(&TreePage<'_>, usize) -> Option<usize>,
    ) -> Option<LeafPosition<'a>> {
        let mut number = self.root;
        let mut fraction = 0.0;
        let mut rows = 1.0;
        for _ in 0..MAX_DEPTH {
            // The last two arguments only give the location that an error would report.
            let page = self.database.tree_page(number, number, 0).ok()?;
            let count = if page.kind().is_leaf() {
                page.cell_count()
            } else {
                page.child_count()
            };
            let cell = choose(&page, count)?;
            rows *= count as f64;
            // Each earlier sibling holds one part in `rows` of the tree.
            fraction += cell as f64 / f64::max(rows, 1.0);
            if page.kind().is_leaf() {
                return Some(LeafPosition {
                    leaf: page,
                    cell,
                    fraction,
                    rows,
                });
            }
            number = page.child(cell).ok()?;
        }
        None
    }

    /// Returns up to `columns` values of a cell's key. Values in overflow pages are omitted.
    fn key_at<'p>(
        &self,
        page: &'p TreePage<'_>,
        cell: usize,
        columns: usize,
    ) -> Option<Vec<Value<'p>>> {
        if cell >= page.cell_count() {
            return None;
        }
        match page.kind() {
            PageKind::InteriorTable => Some(vec![Value::Integer(page.interior_rowid(cell).ok()?)]),
            kind if kind.is_table() => Some(vec![Value::Integer(page.cell(cell).ok()?.rowid)]),
            _ => {
                let mut reader = FieldReader::new(page.cell(cell).ok()?.local).ok()?;
                let fields = std::iter::from_fn(|| reader.next_field().ok()?).take(columns);
                let encoding = self.database.header().encoding;
                // `false` keeps integers as they are, which sort like equal reals anyway.
                let values = fields.map(|(serial, bytes)| serial.value(bytes, encoding, false));
                Some(values.collect())
            }
        }
    }

    fn compare(&self, stored: &[Value<'_>], key: &[Value<'_>]) -> Ordering {
        for (column, (stored, key)) in stored.iter().zip(key).enumerate() {
            let order = sort_key(stored)
                .partial_cmp(&sort_key(key))
                .unwrap_or(Ordering::Equal);
            if order.is_ne() {
                let descends = self.directions.get(column) == Some(&true);
                return if descends { order.reverse() } else { order };
            }
        }
        Ordering::Equal
    }
}

/// Returns a key that sorts as SQLite does: by storage class, and then by number or by bytes.
fn sort_key<'v>(value: &'v Value<'_>) -> (u8, f64, &'v [u8]) {
    match value {
        Value::Null => (0, 0.0, &[]),
        Value::Integer(number) => (1, *number as f64, &[]),
        Value::Real(number) => (1, *number, &[]),
        Value::Text(bytes) => (2, 0.0, bytes),
        Value::Blob(bytes) => (3, 0.0, bytes),
    }
}
