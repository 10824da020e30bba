//! Tracks temporarily unreadable tables, and reports their net changes once they are readable.
//!
//! ```text
//!   version      4          5            6            7
//!   t            readable   unreadable   unreadable   readable: changes since 4
//!   u            readable   readable     readable     readable: changes since 6
//! ```
//!
//! SQLite can commit a state that it cannot read, such as an invalid definition or a corrupt page,
//! which opens a [`Gap`]. A *side* is one of the two compared versions, opened without its
//! unreadable tables. Opening reads only interior pages, so it takes a scan to find corrupt leaves.

use std::collections::BTreeMap;
use std::sync::Arc;

use maniac_base::{Value, Version};
use maniac_diff::{DiffError, Readable, Trees, UnreadableTable};
use maniac_sql::Name;
use maniac_sqlite_format::{Selection, Table};
use maniac_store::{Entry, Snapshot, Unreadable};

use crate::{HistoryError, JsonObject, Stream};

/// The parts of a database whose changes are deferred, because they are unreadable.
#[derive(Default)]
pub(crate) struct Gaps {
    /// The unreadable tables, by their rowids in `sqlite_schema`.
    tables: BTreeMap<i64, Gap>,
    /// While the whole database is unreadable, the last version at which it was not.
    all_unreadable_since: Option<Version>,
}

/// The run of versions in which one table is unreadable.
struct Gap {
    /// The version up to which the table's changes were reported. Its leaves were not checked.
    since: Version,
    /// The table's name at that version, if it existed.
    was: Option<Name>,
    now: UnreadableTable,
}

impl Gap {
    /// Describes the gap for a log entry.
    fn report(&self) -> Unreadable {
        let Gap { was, now, .. } = self;
        let mut names = [&now.name].into_iter().chain(was);
        let name = names.find(|name| !name.is_empty()).map(Name::to_string);
        // An invalid row of the schema may have no name.
        let table = name.unwrap_or_else(|| format!("row {} of sqlite_schema", now.rowid));
        Unreadable {
            was: was
                .as_ref()
                .map(Name::to_string)
                .filter(|was| *was != table),
            table: Some(table),
            reason: now.reason.clone(),
        }
    }
}

/// A snapshot that is at least partly readable.
struct ReadableVersion {
    snapshot: Snapshot,
    readable: Readable,
}

#[derive(Default)]
struct Changesets {
    schema: Vec<u8>,
    rows: Vec<u8>,
}

impl Gaps {
    pub(crate) fn is_empty(&self) -> bool {
        self.tables.is_empty() && self.all_unreadable_since.is_none()
    }
}

/// Derives the changes of the readable tables, and records the other tables in `gaps`.
pub(crate) struct GapReader<'t> {
    pub stream: &'t Stream,
    pub gaps: &'t mut Gaps,
}

impl GapReader<'_> {
    /// Replaces the entry's changesets with those of its readable tables, and lists the others in
    /// it.
    pub(crate) fn derive_changes(&mut self, entry: &mut Entry) -> Result<(), HistoryError> {
        entry.schema = Vec::new();
        entry.changeset = Vec::new();
        entry.unreadable.clear();
        let before = self.before(entry.base)?;
        match self.side(entry.version, Trees::All, &[])? {
            Ok(after) => {
                let changes = self.changes(entry, before.as_ref(), after)?;
                entry.schema = changes.schema;
                entry.changeset = changes.rows;
            }
            Err(reason) => {
                tracing::warn!(
                    version = entry.version.0,
                    "database is unreadable; its changes are deferred"
                );
                self.gaps.all_unreadable_since.get_or_insert(entry.base);
                // An item without a table stands for the whole database.
                entry.unreadable.push(Unreadable {
                    table: None,
                    was: None,
                    reason,
                });
            }
        }
        entry
            .unreadable
            .extend(self.gaps.tables.values().map(Gap::report));
        Ok(())
    }

    /// Opens a version. The inner error is the reason why all of it is unreadable.
    /// The tables in `left_out` are treated as unreadable.
    fn side(
        &self,
        at: Version,
        trees: Trees,
        left_out: &[UnreadableTable],
    ) -> Result<Result<ReadableVersion, String>, HistoryError> {
        let snapshot = self.stream.snapshot(at)?;
        match Readable::read(&snapshot, Selection::Changeset, trees, left_out) {
            Ok(readable) => Ok(Ok(ReadableVersion { snapshot, readable })),
            Err(error) if error.is_invalid_content() => Ok(Err(error.reason())),
            Err(source) => Err(HistoryError::Diff {
                version: at,
                source,
            }),
        }
    }

    /// Opens a transaction's base version without its unreadable tables. Returns `None` if the
    /// whole database is unreadable.
    fn before(&mut self, base: Version) -> Result<Option<ReadableVersion>, HistoryError> {
        if self.gaps.all_unreadable_since.is_some() {
            return Ok(None);
        }
        let side = match self.side(base, Trees::All, &[])? {
            Ok(side) => side,
            Err(_) => {
                // The stream may have started in the middle of a run of unreadable versions, so
                // search for the start of that run.
                // `None` asks for any version that is at least partly readable.
                self.gaps.all_unreadable_since = Some(self.last_readable(base, None)?);
                return Ok(None);
            }
        };
        for table in side.readable.unreadable() {
            // The table was already unreadable when the stream started, so find out since when.
            if !self.gaps.tables.contains_key(&table.rowid) {
                let since = self.last_readable(base, Some((table.rowid, &table.name)))?;
                self.open(table.clone(), since)?;
            }
        }
        let left_out: Vec<UnreadableTable> = self
            .gaps
            .tables
            .values()
            .map(|gap| gap.now.clone())
            .collect();
        Ok(self.side(base, Trees::All, &left_out)?.ok())
    }

    /// Records that a table has been unreadable after version `since`.
    fn open(&mut self, now: UnreadableTable, since: Version) -> Result<(), HistoryError> {
        let was = match self.side(since, Trees::All, &[])? {
            Ok(side) => find_table(&side, now.rowid, &now.name).map(|table| table.name.clone()),
            Err(_) => None,
        };
        tracing::warn!(table = %now.name, since = since.0, "table is unreadable; its changes are deferred");
        self.gaps.tables.insert(now.rowid, Gap { since, was, now });
        Ok(())
    }

    /// Returns the newest version up to `version` at which `table` is readable or absent. Without a
    /// table, any partly readable version qualifies. The empty version 0 always does.
    fn last_readable(
        &self,
        version: Version,
        table: Option<(i64, &str)>,
    ) -> Result<Version, HistoryError> {
        let mut version = version;
        while version > Version(0) {
            if let Ok(side) = self.side(version, Trees::All, &[])? {
                // The snapshot has the branch's last commit up to this version, which may be an
                // earlier one.
                version = side.snapshot.version();
                let Some((rowid, name)) = table else {
                    return Ok(version);
                };
                let is_same_table =
                    |other: &UnreadableTable| other.rowid == rowid || other.name == name;
                let is_unreadable = side.readable.unreadable().iter().any(is_same_table);
                if !is_unreadable && self.fault(&side, find_table(&side, rowid, name))?.is_none() {
                    return Ok(version);
                }
            }
            version = Version(version.0.saturating_sub(1));
        }
        Ok(version)
    }

    /// Scans a table, and returns what is wrong with it if it is unreadable.
    fn fault(
        &self,
        side: &ReadableVersion,
        table: Option<&Arc<Table>>,
    ) -> Result<Option<UnreadableTable>, HistoryError> {
        let Some(table) = table else { return Ok(None) };
        let version = side.snapshot.version();
        side.readable
            .check_table(&side.snapshot, table)
            .map_err(|source| HistoryError::Diff { version, source })
    }

    /// Scans all tables of a snapshot, and opens a gap for each that has unreadable leaves.
    /// `since` is the version after which such a gap starts. With `None`, the history is searched
    /// for it.
    fn scan_leaves(
        &mut self,
        side: &ReadableVersion,
        since: Option<Version>,
    ) -> Result<(), HistoryError> {
        for table in &side.readable.schema().tables {
            let Some(fault) = self.fault(side, Some(table))? else {
                continue;
            };
            if self.gaps.tables.contains_key(&fault.rowid) {
                continue;
            }
            let since = match since {
                Some(since) => since,
                None => {
                    self.last_readable(side.snapshot.version(), Some((fault.rowid, &fault.name)))?
                }
            };
            self.open(fault, since)?;
        }
        Ok(())
    }

    /// Returns the changes of a transaction that leaves the database at least partly readable.
    fn changes(
        &mut self,
        entry: &mut Entry,
        before: Option<&ReadableVersion>,
        after: ReadableVersion,
    ) -> Result<Changesets, HistoryError> {
        let base = entry.base;
        for table in after.readable.unreadable() {
            match self.gaps.tables.get_mut(&table.rowid) {
                Some(gap) => gap.now = table.clone(),
                None => self.open(
                    table.clone(),
                    self.gaps.all_unreadable_since.unwrap_or(base),
                )?,
            }
        }
        let Some(before) = before else {
            // The whole database was unreadable before this transaction.
            return self.recover_database(entry, after);
        };

        // Compare the tables that are readable on both sides. If that fails, leave out more.
        let mut recovered = self.recovered(&after)?;
        let mut changes = self.captured(entry, before, &after, &recovered, Trees::All)?;
        if changes.is_none() {
            // Only a scan can show which tables have unreadable leaves.
            self.scan_leaves(before, None)?;
            self.scan_leaves(&after, Some(base))?;
            recovered.extend(self.recovered(&after)?);
            changes = self.captured(entry, before, &after, &recovered, Trees::All)?;
        }
        if changes.is_none() {
            // An index may be corrupt, so ignore the indexes.
            changes = self.captured(entry, before, &after, &recovered, Trees::Tables)?;
        }
        let Some(mut changes) = changes else {
            tracing::warn!(
                version = entry.version.0,
                "pages are inconsistent; their changes are deferred"
            );
            self.gaps.all_unreadable_since = Some(base);
            let reason = "its pages contradict each other".to_owned();
            entry.unreadable.push(Unreadable {
                table: None,
                was: None,
                reason,
            });
            return Ok(Changesets::default());
        };

        // Add what has changed in each recovered table since it was last readable.
        for (table, since) in recovered {
            // `reaches` is the oldest version whose changes the entry includes.
            entry.reaches = entry.reaches.min(since);
            changes.rows.extend(self.rows_since(&after, &table, since)?);
        }
        Ok(changes)
    }

    /// Closes the gaps of tables that are readable again. Returns each of these tables with the
    /// last version at which it was readable.
    fn recovered(
        &mut self,
        after: &ReadableVersion,
    ) -> Result<Vec<(Arc<Table>, Version)>, HistoryError> {
        let mut recovered = Vec::new();
        let rowids: Vec<i64> = self.gaps.tables.keys().copied().collect();
        for rowid in rowids {
            if after
                .readable
                .unreadable()
                .iter()
                .any(|table| table.rowid == rowid)
            {
                continue;
            }
            let Some(gap) = self.gaps.tables.get(&rowid) else {
                continue;
            };
            let name = gap.was.as_ref().unwrap_or(&gap.now.name);
            let table = find_table(after, rowid, name).cloned();
            // The definition and the interior pages are valid again, but a leaf may not be.
            if let Some(fault) = self.fault(after, table.as_ref())? {
                if let Some(gap) = self.gaps.tables.get_mut(&rowid) {
                    gap.now = fault;
                }
                continue;
            }
            let Some(gap) = self.gaps.tables.remove(&rowid) else {
                continue;
            };
            let Some(table) = table.filter(|table| table.is_tracked()) else {
                // The table is gone, or changesets do not include its rows.
                continue;
            };
            let was = gap.was.unwrap_or(gap.now.name);
            // The leaves were not checked at `gap.since`, so go back to a version at which they are
            // valid.
            let since = self.last_readable(gap.since, Some((rowid, &was)))?;
            recovered.push((table, since));
        }
        Ok(recovered)
    }

    /// Returns the changes of the tables that are readable on both sides, or `None` if the pages
    /// are inconsistent.
    fn captured(
        &self,
        entry: &Entry,
        before: &ReadableVersion,
        after: &ReadableVersion,
        recovered: &[(Arc<Table>, Version)],
        trees: Trees,
    ) -> Result<Option<Changesets>, HistoryError> {
        let mut left_out: Vec<UnreadableTable> = self
            .gaps
            .tables
            .values()
            .map(|gap| gap.now.clone())
            .collect();
        // The recovered tables are compared separately, with their last readable versions.
        left_out.extend(recovered.iter().map(|(table, _)| UnreadableTable {
            rowid: table.schema_rowid,
            name: table.name.clone(),
            reason: String::new(),
        }));
        let old = self.side(before.snapshot.version(), trees, &left_out)?;
        let new = self.side(entry.version, trees, &left_out)?;
        let (Ok(old), Ok(new)) = (old, new) else {
            return Ok(None);
        };
        let newer = (
            &after.snapshot as &dyn maniac_base::PageSource,
            &new.readable,
        );
        match old
            .readable
            .changes_to(&before.snapshot, newer, &entry.pages)
        {
            Ok((schema, rows)) => Ok(Some(Changesets { schema, rows })),
            Err(error) if error.is_invalid_content() => Ok(None),
            Err(source) => Err(HistoryError::Diff {
                version: entry.version,
                source,
            }),
        }
    }

    /// Returns the net changes of one table from version `since` to `after`.
    fn rows_since(
        &self,
        after: &ReadableVersion,
        table: &Table,
        since: Version,
    ) -> Result<Vec<u8>, HistoryError> {
        let version = after.snapshot.version();
        let Ok(older) = self.side(since, Trees::All, &[])? else {
            return Ok(Vec::new());
        };
        let changes =
            after
                .readable
                .rows_since(&after.snapshot, (&older.snapshot, &older.readable), table);
        changes.map_err(|source| HistoryError::Diff { version, source })
    }

    /// Handles the first readable version after the whole database was unreadable, by comparing
    /// each table with its last readable state.
    fn recover_database(
        &mut self,
        entry: &mut Entry,
        after: ReadableVersion,
    ) -> Result<Changesets, HistoryError> {
        let since = self.gaps.all_unreadable_since.take().unwrap_or(entry.base);
        // The entry now covers all changes since the last readable version.
        entry.since = since;
        entry.reaches = since;
        let recovered = self.recovered(&after)?;
        self.scan_leaves(&after, Some(since))?;

        let mut changeset = Vec::new();
        for table in &after.readable.schema().tables {
            let rowid = table.schema_rowid;
            let name = &table.name;
            if self.gaps.tables.contains_key(&rowid) {
                continue;
            }
            let recovered_since = recovered
                .iter()
                .find(|(other, _)| other.schema_rowid == rowid)
                .map(|(_, since)| *since);
            let since = match recovered_since {
                Some(since) => since,
                None => self.last_readable(since, Some((rowid, name)))?,
            };
            entry.reaches = entry.reaches.min(since);
            changeset.extend(self.rows_since(&after, table, since)?);
        }

        let older = self.stream.snapshot(since)?;
        let schema = Readable::schema_between(&older, &after.snapshot);
        let schema = schema.map_err(|source: DiffError| HistoryError::Diff {
            version: entry.version,
            source,
        })?;
        Ok(Changesets {
            schema,
            rows: changeset,
        })
    }
}

/// Finds a table by its rowid in `sqlite_schema`, or else by its name.
fn find_table<'s>(side: &'s ReadableVersion, rowid: i64, name: &str) -> Option<&'s Arc<Table>> {
    let tables = &side.readable.schema().tables;
    let by_rowid = tables.iter().find(|table| table.schema_rowid == rowid);
    by_rowid.or_else(|| tables.iter().find(|table| table.name == name))
}

/// Returns a JSON object with the reason why a table is unreadable, and its former name if any.
pub fn unreadable_reason(unreadable: &Unreadable) -> String {
    let mut object = JsonObject::default();
    object.add("reason", &Value::text(&unreadable.reason));
    if let Some(was) = &unreadable.was {
        object.add("was", &Value::text(was));
    }
    object.finish()
}
