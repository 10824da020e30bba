//! Keeps the rows of local tables in their clone, although pushes and fast-forwards copy pages.
//!
//! ```text
//!   push:  main ─────────── staging, without the local rows ── maniac/origin
//!   pull:  maniac/origin ── staging, with the local rows ───── main
//! ```
//!
//! The lock of the origin ensures that one sync at a time uses the staging branch.
//!
//! The staging branch is a scratch branch on which these copies are edited.

use std::sync::Arc;

use maniac_base::{PageNo, PageSource};
use maniac_connection::{BranchWriter, ConnectionError};
use maniac_history::difference_in_pieces;
use maniac_history::settings::Settings;
use maniac_sql::{Joined, Sql, sql};
use maniac_sqlite_format::{Table, quote_identifier, quote_literal};
use maniac_sqlite_host::private_connection::{to_branch, to_snapshot};
use maniac_sqlite_host::{Branch, Connection, is_refusal, placeholders};
use maniac_store::{Durability, STAGING_BRANCH, Snapshot, StoreError, Transaction, VersionRef};
use maniac_sync::{Divergence, Tracking};
use rusqlite::params_from_iter;
use rusqlite::types::ToSqlOutput;

use crate::error::{MergeError, Result};
use crate::planner::rowid_name;
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::spool::Spool;

/// The offset of the first trunk page of the freelist in SQLite's header.
const FIRST_TRUNK_OFFSET: usize = 32;
/// The offsets in a trunk page of the next trunk, of the number of leaves, and of the leaves.
const NEXT_TRUNK_OFFSET: usize = 0;
const LEAF_COUNT_OFFSET: usize = 4;
const LEAVES_OFFSET: usize = 8;
/// The size of each of these numbers.
const NUMBER_BYTES: usize = 4;
/// SQLite's tables that hold values of other tables, each with the column that names the table.
const BOOKKEEPING: [(&str, &str); 2] = [("sqlite_sequence", "name"), ("sqlite_stat4", "tbl")];

/// Compares `main` with the tracking branch, apart from the rows of local tables.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn divergence(tracking: &Tracking, main: &Snapshot) -> Result<Divergence> {
    let pages = tracking.divergence(main).map_err(MergeError::Sync)?;
    // Without an origin or without any differing page, there are no local rows to discount.
    if tracking.commits() == 0 || (!pages.has_incoming && !pages.has_outgoing) {
        return Ok(pages);
    }
    let base = LocalRows::of(&main.merge_bases(&tracking.snapshot)?.newest)?;
    Ok(Divergence {
        has_incoming: pages.has_incoming && !base.are_only_difference(&tracking.snapshot)?,
        has_outgoing: pages.has_outgoing && !base.are_only_difference(main)?,
    })
}

/// The local tables of a snapshot.
pub(crate) struct LocalRows {
    snapshot: Snapshot,
    tables: Vec<Arc<Table>>,
}

impl LocalRows {
    pub(crate) fn of(snapshot: &Snapshot) -> Result<LocalRows> {
        let rules = Rules::known(snapshot)?;
        let tables = schema_of(snapshot)?
            .tables
            .iter()
            .filter(|table| rules.is_local(&table.name))
            .cloned()
            .collect();
        Ok(LocalRows {
            snapshot: snapshot.clone(),
            tables,
        })
    }

    fn has(&self, name: &str) -> bool {
        self.tables.iter().any(|table| table.name == name)
    }

    /// Returns true if there are local tables, and `other` differs in nothing but their rows.
    fn are_only_difference(&self, other: &Snapshot) -> Result<bool> {
        if self.tables.is_empty() {
            return Ok(false);
        }
        let mut settings = [Settings::read(&self.snapshot)?, Settings::read(other)?];
        // The AUTOINCREMENT counters of local tables are local too.
        for side in &mut settings {
            side.sequences.retain(|table, _| !self.has(table));
        }
        let (schema, pieces) = difference_in_pieces(&self.snapshot, other)?;
        for piece in pieces {
            let changed_tables = Spool::in_memory(&piece?)?.tables();
            if !changed_tables.iter().all(|table| self.has(table)) {
                return Ok(false);
            }
        }
        Ok(schema.is_empty() && settings[0] == settings[1])
    }

    /// Returns the snapshot without the local rows.
    pub(crate) fn remove(&self, main: &Branch) -> Result<Snapshot> {
        if self.tables.is_empty() {
            return Ok(self.snapshot.clone());
        }
        let (staging, db) = stage(main, &self.snapshot, &self.snapshot)?;
        // The pages are pushed, so no deleted value may remain in them.
        db.pragma_update(None, "secure_delete", true)?;
        for (table, rows) in self.selections()? {
            db.execute_batch(&sql!(
                "DELETE FROM {} {rows}",
                quote_identifier(&table.name)
            ))?;
        }
        db.execute_batch("COMMIT")?;
        // The closure says that the wait for the lock is never cancelled.
        clear_free_pages(staging.lock(&db, &|| true)?)?;
        staging.head().map_err(MergeError::Host)
    }

    /// Returns `origin` with the local rows, or `None` if only a merge of rows can combine them.
    pub(crate) fn add_to(&self, main: &Branch, origin: &Snapshot) -> Result<Option<Snapshot>> {
        let theirs = LocalRows::of(origin)?.tables;
        let our_definitions = self.tables.iter().map(|table| &table.sql);
        // Copying rows needs the same local tables, with the same definitions, on both sides.
        if !our_definitions.eq(theirs.iter().map(|table| &table.sql)) {
            return Ok(None);
        }
        if self.tables.is_empty() {
            return Ok(Some(origin.clone()));
        }

        let from = to_snapshot(&self.snapshot)?;
        let (staging, db) = stage(main, &self.snapshot, origin)?;
        // A constraint may refuse the copy or the check, and both mean that the rows do not fit.
        let has_orphans = match copy_all(&from, &db, &self.selections()?) {
            Ok(()) => self.has_orphans(&db),
            Err(error) => Err(error),
        };
        match has_orphans {
            Ok(false) => db.execute_batch("COMMIT")?,
            // The local rows do not fit the origin's rows.
            Ok(true) => return Ok(None),
            Err(error) if is_refusal(&error) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
        Ok(Some(staging.head()?))
    }

    /// Returns true if a row of a local table violates a foreign key in `db`.
    fn has_orphans(&self, db: &Connection) -> rusqlite::Result<bool> {
        for table in &self.tables {
            let check = sql!(
                "PRAGMA foreign_key_check({})",
                quote_identifier(&table.name)
            );
            if db.prepare(&check)?.exists([])? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the tables that have local rows, each with the clause that selects those.
    fn selections(&self) -> Result<Vec<(Arc<Table>, Sql)>> {
        let names = self
            .tables
            .iter()
            .map(|table| quote_literal(&table.name))
            .joined(", ");
        let schema = schema_of(&self.snapshot)?;
        let mut selections = Vec::from_iter(
            self.tables
                .iter()
                .map(|table| (table.clone(), Sql::default())),
        );
        for (table, column) in BOOKKEEPING {
            if let Some(table) = schema.table(table) {
                selections.push((table.clone(), sql!("WHERE {column} IN ({names})")));
            }
        }
        Ok(selections)
    }
}

/// Gives the staging branch the pages of `content`, and begins a transaction on it. The branch must
/// not include commits of `main` after `head`, which would then count as pushed.
fn stage(main: &Branch, head: &Snapshot, content: &Snapshot) -> Result<(Branch, Connection)> {
    let refs = main.store.refs();
    let fork = VersionRef::Version(head.version());
    let id = match refs.branch(STAGING_BRANCH) {
        Ok(existing) => existing.id,
        Err(StoreError::NoSuchBranch { .. }) => {
            let parent = refs.branch_by_id(main.id)?.name;
            refs.create_branch(STAGING_BRANCH, &parent, Some(fork))?.id
        }
        Err(error) => return Err(error.into()),
    };
    let staging = Branch {
        vfs: main.vfs,
        store: main.store.clone(),
        id,
    };
    let db = to_branch(&main.store, id)?;
    staging.lock(&db, &|| true)?.fast_forward(content)?;
    db.execute_batch("BEGIN IMMEDIATE")?;
    Ok((staging, db))
}

/// Runs [`copy`] for each result of [`LocalRows::selections`].
fn copy_all(
    from: &Connection,
    to: &Connection,
    selections: &[(Arc<Table>, Sql)],
) -> rusqlite::Result<()> {
    for (table, rows) in selections {
        copy(from, to, table, rows)?;
    }
    Ok(())
}

/// Replaces the selected rows of a table with those of another database, rowids included.
/// `rows` is a WHERE clause, or is empty for all rows.
fn copy(from: &Connection, to: &Connection, table: &Table, rows: &Sql) -> rusqlite::Result<()> {
    // SQLite's own tables keep the rows of other tables, whose rowids could collide with these.
    let keeps_rowid = rows.is_empty() && !table.without_rowid && table.rowid_alias.is_none();
    let mut columns = Vec::from_iter(
        table
            .changeset_columns()
            .map(|(_, column)| quote_identifier(&column.name)),
    );
    if keeps_rowid && let Some(rowid) = rowid_name([table]) {
        columns.push(Sql::new(rowid));
    }
    let name = quote_identifier(&table.name);
    let list = columns.iter().joined(", ");
    let marks = placeholders(columns.len());

    to.execute_batch(&sql!("DELETE FROM {name} {rows}"))?;
    let mut insert = to.prepare(&sql!(
        "INSERT OR ABORT INTO {name}({list}) VALUES ({marks})"
    ))?;
    let mut query = from.prepare(&sql!("SELECT {list} FROM {name} {rows}"))?;
    let mut source_rows = query.query([])?;
    while let Some(row) = source_rows.next()? {
        insert.execute(params_from_iter(
            (0..columns.len()).map(|n| ToSqlOutput::Borrowed(row.get_ref_unwrap(n))),
        ))?;
    }
    Ok(())
}

/// Zeroes the free pages, which may hold deleted local rows. A trunk page of the freelist has the
/// next trunk, the number of its leaves, and the leaves, as 32-bit numbers.
fn clear_free_pages(writer: BranchWriter) -> std::result::Result<(), ConnectionError> {
    let head = writer.head().clone();
    let mut transaction = Transaction::new(writer.head().clone());
    let number = |page: &[u8], at: usize| u32::from_be_bytes(page.as_chunks().0[at / NUMBER_BYTES]);
    let mut clear = |no: u32, from: usize| -> std::result::Result<(), ConnectionError> {
        let mut page = head.page(PageNo(no))?;
        if page[from..].iter().any(|byte| *byte != 0) {
            page.to_mut()[from..].fill(0);
            transaction.write(PageNo(no), &page)?;
        }
        Ok(())
    };

    let mut trunk = number(&head.page(PageNo(1))?, FIRST_TRUNK_OFFSET);
    let mut seen = std::collections::HashSet::new();
    // The set ends the walk if a damaged freelist has a cycle.
    while trunk != 0 && seen.insert(trunk) {
        let page = head.page(PageNo(trunk))?;
        let leaves = number(&page, LEAF_COUNT_OFFSET) as usize;
        let end = page.len().min(LEAVES_OFFSET + NUMBER_BYTES * leaves);
        for at in (LEAVES_OFFSET..end).step_by(NUMBER_BYTES) {
            // A leaf is cleared entirely, and its trunk only after the list of leaves.
            clear(number(&page, at), 0)?;
        }
        clear(trunk, end)?;
        trunk = number(&page, NEXT_TRUNK_OFFSET);
    }
    writer.commit(transaction, Durability::Full)?;
    Ok(())
}
