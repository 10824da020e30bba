//! Defines the source of a mirror: a branch, read as tables at a version and as a stream of
//! commits.

mod coalesce;
mod location;

pub use coalesce::{Coalesce, split_at_schema_changes};
pub use location::{branch_of, store_name};

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use maniac_base::{Presence, SourceKind, Version};
pub use maniac_diff::Extent;
use maniac_sqlite_format::Schema;

use crate::error::Result;
use crate::sql::Name;

/// A value that owns its bytes.
pub type Value = maniac_base::Value<'static>;

/// A value that may borrow its bytes from a page.
pub type BorrowedValue<'a> = maniac_base::Value<'a>;

/// A block of borrowed rows with the requested columns.
pub type RowsView<'a> = maniac_sqlite_format::BlockRows<'a>;

/// The values of a key with their column names. Empty names mean that the values are in key order.
pub type Key = [(Name, Value)];

/// A row with the columns of its `SourceTable`.
pub type Row = Vec<Value>;

/// A column of a source table.
#[derive(Clone, Debug)]
pub struct SourceColumn {
    /// The column's name.
    pub name: Name,
    /// The declared type, which may be empty. A generated column's ends in `GENERATED ALWAYS`.
    pub declared: String,
    /// The value in rows that predate the column. `None` if it must be read from the source.
    pub default: Option<Value>,
}

/// Equal definitions also spell their names alike, because a mirror shows the spelling.
impl PartialEq for SourceColumn {
    fn eq(&self, other: &SourceColumn) -> bool {
        let SourceColumn {
            name,
            declared,
            default,
        } = self;
        name.is_spelled(&other.name) && *declared == other.declared && *default == other.default
    }
}

/// A source table. If it declares no primary key, its first column is the key `_rowid_`.
#[derive(Clone, Debug)]
pub struct SourceTable {
    /// The table's name.
    pub name: Name,
    /// The stored columns. Virtual generated columns are omitted.
    pub columns: Vec<SourceColumn>,
    /// The indexes of the key columns.
    pub key: Vec<usize>,
    /// Whether the key is the rowid (`_rowid_` or an INTEGER PRIMARY KEY): one integer, never NULL.
    pub key_is_rowid: bool,
    /// Whether this is a virtual table, whose rows are read from its shadow tables.
    pub is_virtual: bool,
    /// The table's rowid in `sqlite_schema`, which a rename keeps. It is no part of the definition.
    pub schema_rowid: i64,
}

/// Equal definitions also spell their names alike, because a mirror shows the spelling.
impl PartialEq for SourceTable {
    fn eq(&self, other: &SourceTable) -> bool {
        let SourceTable {
            name,
            columns,
            key,
            key_is_rowid,
            is_virtual,
            schema_rowid: _,
        } = self;
        name.is_spelled(&other.name)
            && *columns == other.columns
            && *key == other.key
            && *key_is_rowid == other.key_is_rowid
            && *is_virtual == other.is_virtual
    }
}

/// A change of one row.
#[derive(Clone, Debug, PartialEq)]
pub enum RowChange {
    /// An inserted row.
    Insert(Row),
    /// A deleted row. Values outside the key may be `None`.
    Delete(Vec<Option<Value>>),
    /// An updated row, with `None` for unchanged values. A change of the key is a delete and an
    /// insert instead.
    Update {
        /// The key and the old values.
        old: Vec<Option<Value>>,
        /// The key and the new values.
        new: Vec<Option<Value>>,
    },
}

impl RowChange {
    /// Returns the value that the change writes to a column, if it writes one.
    #[inline]
    pub fn new_value(&self, index: usize) -> Option<&Value> {
        match self {
            RowChange::Insert(row) => row.get(index),
            RowChange::Update { new, .. } => new.get(index)?.as_ref(),
            RowChange::Delete(_) => None,
        }
    }

    /// Returns a column's value before the change, if the change has it.
    #[inline]
    pub fn old_value(&self, index: usize) -> Option<&Value> {
        match self {
            RowChange::Insert(_) => None,
            RowChange::Update { old, .. } | RowChange::Delete(old) => old.get(index)?.as_ref(),
        }
    }

    /// Returns true if the change deletes or overwrites a column's value.
    pub fn removes(&self, index: usize) -> bool {
        match self {
            RowChange::Insert(_) => false,
            RowChange::Update { .. } => self.new_value(index).is_some(),
            RowChange::Delete(_) => true,
        }
    }

    /// Estimates the bytes that the change takes in memory.
    fn memory(&self) -> usize {
        // A text or a blob is an allocation of its own.
        const ALLOCATION: usize = 16;
        let value = |value: &Value| match value.bytes() {
            0 => size_of::<Value>(),
            bytes => size_of::<Value>() + ALLOCATION + bytes,
        };
        let values = |values: &[Option<Value>]| {
            values
                .iter()
                .map(|slot| slot.as_ref().map_or(size_of::<Value>(), value))
                .sum::<usize>()
        };
        let contents = match self {
            RowChange::Insert(row) => row.iter().map(value).sum(),
            RowChange::Delete(old) => values(old),
            RowChange::Update { old, new } => values(old) + values(new),
        };
        size_of::<RowChange>() + contents
    }
}

/// The changes of one table in one commit, with columns as they are after it.
#[derive(Clone, Debug, PartialEq)]
pub struct TableChanges {
    /// The table's name after the commit.
    pub table: Name,
    /// The indexes of the key columns.
    pub key: Vec<usize>,
    /// The changed rows.
    pub rows: Vec<RowChange>,
}

/// A table that a commit has created, dropped, renamed or altered.
#[derive(Clone, Debug, PartialEq)]
pub struct TableChange {
    /// The old name. `None` for a new table, even if it replaces one with the same name.
    pub before: Option<Name>,
    /// The new definition. `None` for a dropped table.
    pub after: Option<SourceTable>,
}

/// A committed transaction of the branch, or several squashed into one.
///
/// To *squash* commits is to read them as one difference between two versions.
///
/// A mirror follows a table by applying its changed rows. If that would cost more than reloading
/// the table, or if those rows are unknown, its changes are *left out* of the decoded commit. The
/// mirror then reloads the table, or reads its changes in [pieces](ChangePieces).
///
/// A commit is *unreadable* if SQLite's pages are malformed at its version. A *gap* is a run of
/// commits that are unreadable or have been pruned.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Commit {
    /// The version of the last transaction.
    pub version: Version,
    /// The version of the first transaction.
    pub first: Version,
    /// The number of transactions.
    pub transactions: u64,
    /// The commit time in ms since 1970.
    pub time_ms: i64,
    /// Whether the commit stands for transactions that were pruned or cannot be read.
    pub spans_gap: bool,
    /// Whether it stands for the transactions that a file got while nothing followed it.
    pub is_resync: bool,
    /// Set if the schema has changed. The list is empty if no table is affected, as with an index.
    pub schema: Option<Vec<TableChange>>,
    /// The reason why the changes cannot be read. The next readable commit includes them.
    pub unreadable: Option<String>,
    /// The decoded row changes.
    pub tables: Vec<TableChanges>,
    /// Tables with changes to rows whose key contains NULL, which a mirror cannot look up.
    pub unkeyed: Vec<Name>,
    /// Tables whose changes were not decoded.
    pub left_out: Vec<Name>,
    /// Those of `left_out` whose changes are to be read in pieces, instead of reloading the table.
    pub in_pieces: Vec<Name>,
}

impl Commit {
    /// Returns a commit without changes.
    pub fn empty(version: Version, time_ms: i64) -> Commit {
        Commit {
            version,
            first: version,
            transactions: 1,
            time_ms,
            ..Commit::default()
        }
    }

    /// Returns the changed tables whose changes are not in `tables`.
    pub fn unfollowed(&self) -> impl Iterator<Item = &Name> {
        self.unkeyed.iter().chain(&self.left_out)
    }

    /// Returns true if the table's changes were left out in favour of a reload.
    pub fn reloads(&self, table: &Name) -> bool {
        self.left_out.contains(table) && !self.in_pieces.contains(table)
    }

    /// Returns the names of all tables whose rows have changed, decoded or not.
    pub fn changed_tables(&self) -> impl Iterator<Item = &Name> {
        self.tables
            .iter()
            .map(|changes| &changes.table)
            .chain(self.unfollowed())
    }

    /// Returns the decoded changes of one table.
    pub fn rows_of<'c>(&'c self, table: &'c str) -> impl Iterator<Item = &'c RowChange> {
        self.tables
            .iter()
            .filter(move |changes| changes.table == table)
            .flat_map(|changes| &changes.rows)
    }

    /// Discards a table's row changes, if it has any, and adds the table to `left_out`.
    pub fn leave_out(&mut self, table: &Name) {
        let before = self.tables.len();
        self.tables.retain(|changes| changes.table != *table);
        if self.tables.len() < before {
            self.left_out.push(table.clone());
        }
    }

    /// Estimates the memory of the row changes in bytes.
    pub fn memory(&self) -> usize {
        self.tables
            .iter()
            .flat_map(|changes| &changes.rows)
            .map(RowChange::memory)
            .sum()
    }
}

/// Identifies the store and the branch of a source.
#[derive(Clone, Debug, PartialEq)]
pub struct Identity {
    /// The store's own random identity, in hexadecimal.
    pub store: String,
    /// The branch's id, which distinguishes it from a dropped branch with the same name.
    pub branch_id: u32,
    /// The branch's name.
    pub branch: String,
    /// The location as the user gave it, for messages.
    pub location: String,
    /// The device and the inode of a local store's directory.
    pub directory: Option<(u64, u64)>,
    /// The id of the cluster, if the source is one or is a node. A recovery changes it.
    pub cluster: Option<u32>,
    /// Whether the store is encrypted.
    pub is_encrypted: bool,
}

impl Identity {
    /// Returns the kind of the source.
    pub fn kind(&self) -> SourceKind {
        SourceKind::of(&self.location)
    }

    /// Returns true if both are branches of one store. A copied directory keeps the store's id but
    /// diverges, so it counts as another store. Cluster nodes and bucket replicas do not.
    pub fn is_same_store(&self, other: &Identity) -> bool {
        let is_copy = self.directory.is_some()
            && other.directory.is_some()
            && self.directory != other.directory;
        self.store == other.store && !is_copy
    }
}

/// The name and the source of a tenant. A *tenant* is one of the databases or branches that a
/// pattern matches, and has a mirror of its own.
#[derive(Clone, Debug, PartialEq)]
pub struct TenantAddress {
    /// The text that the wildcards of the pattern match.
    pub name: String,
    /// The store or the plain file.
    pub location: String,
    /// The branch, if each branch of the store is a tenant.
    pub branch: Option<String>,
}

/// The newest versions of a source.
#[derive(Clone, Copy, Debug)]
pub struct Heads {
    /// That of its branch.
    pub branch: Version,
    /// That of any branch of its store.
    pub store: Version,
}

/// Decides whether to decode a table's changes, given their version and estimated size.
pub type DecodeFilter<'f> = &'f mut dyn FnMut(Version, &str, Extent) -> bool;

/// A [`DecodeFilter`] for a backlog, which can also cancel the squash with `Break`.
pub type SquashFilter<'f> = &'f mut dyn FnMut(Version, &str, Extent) -> ControlFlow<(), bool>;

/// Several pending commits that have not been decoded.
pub trait Backlog {
    /// Estimates the bytes to read for decoding each commit separately.
    fn bytes(&self) -> u64;

    /// Returns the size of the pages that differ between the start and the end of the backlog.
    fn page_bytes(&self) -> u64;

    /// Returns the net changes as one commit, or `None` if the commits must be read separately.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn squash(self: Box<Self>, filter: SquashFilter<'_>) -> Result<Option<Commit>>;
}

/// Selects tables by their name, and by whether they are virtual.
pub type TableFilter = Arc<dyn Fn(&str, bool) -> bool + Send + Sync>;

/// Commits in version order.
pub trait Commits: Send {
    /// Returns the next commit. Tables that `follows` declines are listed in `left_out`. The filter
    /// may be called several times for one table.
    ///
    /// # Errors
    /// Fails if the store cannot be read or has pruned the commit.
    fn next(&mut self, follows: DecodeFilter<'_>) -> Result<Option<Commit>>;
}

/// The changes of one table, in pieces. A *piece* is a few megabytes of those changes, in the form
/// of a commit that has only rows of that table, or names the table as `unkeyed`. No key is in two
/// pieces.
pub type ChangePieces = Box<dyn Iterator<Item = Result<Commit>>>;

/// A parallel scan of a table at a version. Each row goes to exactly one of its readers.
pub trait TableScan: Send + Sync {
    /// Returns the maximum useful number of readers.
    fn parts(&self) -> usize;

    /// Returns a scan of a few evenly spaced ranges of the table.
    fn sample(&self) -> Arc<dyn TableScan>;

    /// Returns a reader for the columns with these indexes in the `SourceTable`.
    fn reader(self: Arc<Self>, columns: &[usize]) -> Box<dyn Reader>;
}

/// One thread's cursor in a [`TableScan`].
pub trait Reader: Send {
    /// Passes up to `limit` rows to `each` in blocks, with each block's row offset within this
    /// call. Returns the number of rows, which is 0 at the end.
    ///
    /// # Errors
    /// Fails if a page cannot be read, or if `each` fails.
    fn read(
        &mut self,
        limit: usize,
        each: &mut dyn FnMut(usize, &RowsView<'_>) -> Result<()>,
    ) -> Result<usize>;

    /// Passes blocks to `each` until it returns false, or until the end. A few more blocks may
    /// follow the one for which it has returned false, so no row is skipped.
    ///
    /// # Errors
    /// Fails if a page cannot be read.
    fn read_while(&mut self, each: &mut dyn FnMut(&RowsView<'_>) -> bool) -> Result<()> {
        const ROWS_PER_READ: usize = 2048;
        let mut continues = true;
        while continues {
            let count = self.read(ROWS_PER_READ, &mut |_, rows| {
                continues &= each(rows);
                Ok(())
            })?;
            continues &= count > 0;
        }
        Ok(())
    }
}

/// One branch of a store. Methods may be called from several threads, and never change the branch.
///
/// # Errors
/// Fallible methods return `HistoryPruned` if a version is no longer retained, `Gone` if the branch
/// was dropped, `NewerFormat` if the store needs a newer release, and `Source` for other read
/// errors.
pub trait Source: std::any::Any + Send + Sync {
    /// Returns the identity of the store and the branch.
    fn identity(&self) -> Identity;

    /// Returns the version of the branch's newest commit.
    ///
    /// # Errors
    /// Fails if the store cannot be read, or if the source's name now means another store, history
    /// or branch.
    fn head(&self) -> Result<Version>;

    /// Returns the heads as far as they are known without opening a file, or `None` if the source
    /// must be read to know them. They may lag by a few seconds.
    fn known_heads(&self) -> Option<Heads>;

    /// Waits until the source has all commits that any machine made before the call. The
    /// timeout applies to the capture of a plain file; a cluster and a bucket have their own.
    ///
    /// # Errors
    /// Fails if the source cannot get those commits in time.
    fn catch_up(&self, timeout: Duration) -> Result<()>;

    /// Checks that this source still receives new commits.
    ///
    /// # Errors
    /// Fails if replication to this source is interrupted. Its existing data remains readable.
    fn check_contact(&self) -> Result<()>;

    /// Waits until any branch has a commit after `after`, `done` returns true, or the timeout
    /// passes. Returns the store's newest version.
    ///
    /// # Errors
    /// Fails if the store cannot be read. A timeout is not an error.
    fn wait(&self, after: Version, timeout: Duration, done: &dyn Fn() -> bool) -> Result<Version>;

    /// Makes the callers of `wait` evaluate `done` again.
    fn interrupt(&self);

    /// Returns the commits after `after`. They include all ordinary tables and the `wanted` virtual
    /// ones, but count as unreadable only if a `wanted` table is. Those tables must be readable at
    /// `after`.
    ///
    /// # Errors
    /// Fails if the store cannot be read. Pruned commits fail this call or [`Commits::next`].
    fn commits(&self, after: Version, wanted: TableFilter) -> Result<Box<dyn Commits>>;

    /// Returns the changes from a version of another branch to `to` as one commit. Returns `None`
    /// if more than `max_bytes` of pages differ, or if `from` has been pruned.
    ///
    /// # Errors
    /// Fails if the pages of either version cannot be read.
    fn differing(
        &self,
        from: (&Identity, Version),
        to: Version,
        max_bytes: u64,
    ) -> Result<Option<Commit>>;

    /// Returns the net changes of a table from one version to another, which may be the earlier
    /// one. Returns `None` unless it is the same ordinary table at both, and its pages can be
    /// compared.
    ///
    /// # Errors
    /// Fails if the schema or the pages of either version cannot be read.
    fn table_changes(
        &self,
        from: Version,
        to: Version,
        table: &str,
    ) -> Result<Option<ChangePieces>>;

    /// Returns the renames between `from` and `to` that the store can prove, also those on merged
    /// branches. It can prove none if `from` has been pruned.
    ///
    /// # Errors
    /// Fails if the schema of either version cannot be read.
    fn renamed(&self, from: (&Identity, Version), to: Version) -> Result<Vec<TableChange>>;

    /// Returns the commits after `after`, if there are several. `wanted` selects virtual tables.
    ///
    /// # Errors
    /// Fails if the store's log cannot be read.
    fn backlog(&self, after: Version, wanted: TableFilter) -> Result<Option<Box<dyn Backlog>>>;

    /// Returns the tables at a version, including the virtual tables whose rows can be read.
    ///
    /// # Errors
    /// Fails if the version has been pruned, or its schema cannot be read.
    fn tables(&self, at: Version) -> Result<Vec<SourceTable>>;

    /// Returns the reason and the way out, if the schema has a table or view that `tables` omits.
    ///
    /// # Errors
    /// Fails like [`Source::tables`].
    fn refusal(&self, at: Version, name: &str) -> Result<Option<String>>;

    /// Returns the definitions of all tables and views at a version.
    ///
    /// # Errors
    /// Fails like [`Source::tables`].
    fn schema(&self, at: Version) -> Result<Arc<Schema>>;

    /// Checks that the later changes of the `wanted` tables can be decoded.
    ///
    /// # Errors
    /// Fails if one of those tables is unreadable at `at`.
    fn check_readable(&self, at: Version, wanted: TableFilter) -> Result<()>;

    /// Opens a table at a version for reading by several threads.
    ///
    /// # Errors
    /// Fails if the version has been pruned, or has no readable table with this name.
    fn scan(&self, at: Version, table: &str) -> Result<Arc<dyn TableScan>>;

    /// Returns a scan of the row with this key, if it exists.
    ///
    /// # Errors
    /// Fails like [`Source::scan`], and with `Input` if `key` does not match the table's key
    /// columns.
    fn seek(&self, at: Version, table: &str, key: &Key) -> Result<Arc<dyn TableScan>>;

    /// Returns the row for each rowid, or `None` for a missing one. The key must be the rowid.
    ///
    /// # Errors
    /// Fails like [`Source::scan`], and if a page of the table cannot be read.
    fn rows(&self, at: Version, table: &str, rowids: &[i64]) -> Result<Vec<Option<Row>>>;

    /// Estimates a table's row count at a version. Returns 0 if the table does not exist.
    ///
    /// # Errors
    /// Fails if the version has been pruned, or a page cannot be read.
    fn estimate_rows(&self, at: Version, table: &str) -> Result<u64>;

    /// Returns a table's maximum rowid at a time in ms since 1970, or at the oldest retained
    /// version if that is later. Returns `None` if the table was empty or did not exist.
    ///
    /// # Errors
    /// Fails if the store's log or a page of the table cannot be read.
    fn last_rowid(&self, time_ms: i64, table: &str) -> Result<Option<i64>>;

    /// Resolves a reference, such as a version number or a time in ISO 8601, to a version.
    ///
    /// # Errors
    /// Fails if the reference is invalid, or names no version that the store has.
    fn resolve(&self, reference: &str) -> Result<Version>;

    /// Returns a version's commit time in ms since 1970, if the store still has that commit.
    fn time_of(&self, version: Version) -> Option<i64>;

    /// Finds out whether the branch's history has the commit with this version and time.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn find_commit(&self, version: Version, time_ms: Option<i64>) -> Result<Presence>;

    /// Returns a number that increases when the source switches to a replica which cannot confirm
    /// that it continues the earlier one. A mirror must then reload its tables.
    fn timeline(&self) -> u64 {
        0
    }

    /// Returns false if the commits after this version would have to be downloaded.
    fn is_cached(&self, _version: Version) -> bool {
        true
    }

    /// Makes all versions readable that the source retains, also those before its replica began.
    ///
    /// # Errors
    /// Fails if those versions cannot be downloaded.
    fn fetch_history(&self) -> Result<()> {
        Ok(())
    }

    /// Counts the commits after `after` up to `limit`, and returns the first one's time in ms.
    ///
    /// # Errors
    /// Returns `HistoryPruned` if the store no longer has those commits, and fails if its log
    /// cannot be read.
    fn pending(&self, after: Version, limit: usize) -> Result<(usize, Option<i64>)>;
}

/// Returns the current time in ms since 1970-01-01 UTC.
pub fn now_ms() -> i64 {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    now.as_millis() as i64
}
