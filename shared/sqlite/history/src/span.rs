//! Narrows a comparison of two snapshots to the tables that the transactions since their fork point
//! have changed.
//!
//! ```text
//!   main   1 ── 2 ── 3 ── 4 ── 5      from: version 5 of main
//!                     \
//!   sale               6 ── 7         to: version 7 of sale       entries 4 to 7 are read
//! ```

use std::collections::{BTreeSet, HashSet};

use maniac_base::{PageNo, PageSource, Version};
use maniac_changeset::{Item, Reader, Target};
use maniac_diff::{changed_rows, referenced_tables};
use maniac_sqlite_format::Database;
use maniac_store::Snapshot;

/// The fixed cost of reading an entry. The unit of cost is the time to read one byte of log.
const ENTRY_COST: u64 = 4 << 10;
/// The cost of a full comparison per schema object, and per page.
const TABLE_COST: u64 = 16 << 10;
const PAGE_COST: u64 = 64;

/// The schema objects and tables in which two snapshots can differ.
#[derive(Debug, Default)]
pub(crate) struct Span {
    /// Rows of `sqlite_schema`.
    pub rowids: BTreeSet<i64>,
    /// Tables with changed rows, each by its name at the time.
    pub tables: HashSet<String>,
}

impl Span {
    /// Returns `None` if a transaction is pruned or has no stored changeset, or if reading the log
    /// would cost more than comparing all tables.
    pub(crate) fn between(from: &Snapshot, to: &Snapshot) -> Option<Span> {
        if from.is_draft() || to.is_draft() {
            // A draft has uncommitted changes, which the log does not have.
            return None;
        }
        let fork_point = from.fork_point(to);
        // The highest rowid of `sqlite_schema` estimates the number of objects.
        let objects = Database::open(from).ok()??.last_rowid(PageNo(1)).ok()??;
        let mut budget =
            TABLE_COST * objects.unsigned_abs() + PAGE_COST * u64::from(from.page_count());
        let mut span = Span::default();
        for snapshot in [from, to] {
            span.add(snapshot, fork_point, &mut budget)?;
        }
        Some(span)
    }

    /// Adds the changes between `since` and the snapshot, and deducts their cost from `budget`.
    /// Returns `None` if the log does not show them, or the budget runs out.
    fn add(&mut self, snapshot: &Snapshot, since: Version, budget: &mut u64) -> Option<()> {
        let mut at = since;
        if snapshot.version() <= since {
            return Some(());
        }
        let entries = snapshot
            .store()
            .entries(snapshot.branch(), since)
            .ok()?
            .up_to(snapshot.version());
        for entry in entries.transactions() {
            let entry = entry.ok()?;
            *budget = budget.checked_sub(ENTRY_COST + entry.bytes)?;
            // A transaction is missing before this one, or the entry has neither a changeset nor
            // "references", the positions of its changed rows.
            if entry.base > at || (entry.derived && entry.references.is_none()) {
                return None;
            }
            at = entry.version;
            self.rowids.extend(changed_rows(&entry.schema));
            let referenced =
                referenced_tables(entry.references.as_deref().unwrap_or_default()).ok()?;
            self.tables
                .extend(referenced.into_iter().map(str::to_owned));
            for item in Reader::new(&entry.changeset) {
                if let Item::Table(header) = item.ok()? {
                    self.tables.insert(Target::of(&header).table.to_owned());
                }
            }
        }
        // The snapshot may include commits that are not visible yet, which `entries` omits. The
        // span is then incomplete.
        (at == snapshot.version()).then_some(())
    }
}
