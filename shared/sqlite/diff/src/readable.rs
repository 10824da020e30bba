//! Compares the readable tables of a partly corrupt snapshot.
//!
//! `PRAGMA writable_schema` allows invalid rows in `sqlite_schema`, and an imported file may be
//! corrupt. A table is readable if its definition can be parsed, it shares no page with another
//! b-tree, and its interior pages are valid. Other tables are excluded, each with a reason.

use std::sync::Arc;

use maniac_base::{PageNo, PageSource};
use maniac_sql::Name;
use maniac_sqlite_format::{
    Database, FormatError, InvalidSchemaRow, RecordFields, Schema, Selection, Table, TreeWalk,
    full_payload,
};
use rustc_hash::{FxHashMap, FxHashSet};

use crate::DiffError;
use crate::capture::Options;
use crate::error::is_invalid_content;
use crate::page_map::PageMap;
use crate::schema_match::match_tables;
use crate::snapshots::{rows_of_pair, schema_rows};
use crate::tracked_schema::{TrackedSchema, check_root};
use crate::tracker::{Tracker, map_chains};

/// The readable tables of a snapshot.
pub struct Readable {
    tracker: Tracker,
    unreadable: Vec<UnreadableTable>,
}

/// A table that cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadableTable {
    /// The table's rowid in `sqlite_schema`.
    pub rowid: i64,
    /// The table name.
    pub name: Name,
    /// A message that describes the problem.
    pub reason: String,
}

/// Selects the b-trees to map in addition to `sqlite_schema`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trees {
    /// Tables and indexes, so that the b-tree of every dirty page is known.
    All,
    /// Tables only. This tolerates corrupt indexes, but a comparison may have to scan all tables.
    Tables,
}

/// A row of `sqlite_schema` with a root page.
struct Owner {
    rowid: i64,
    name: Name,
    is_table: bool,
    root: PageNo,
}

impl Readable {
    /// Finds the readable tables by reading the schema and the interior pages. The tables in
    /// `excluded` are treated as unreadable too.
    ///
    /// # Errors
    /// Fails if `sqlite_schema` itself is corrupt, or a page cannot be fetched.
    pub fn read(
        source: &dyn PageSource,
        selection: Selection,
        trees: Trees,
        excluded: &[UnreadableTable],
    ) -> Result<Readable, DiffError> {
        read(source, selection, trees, excluded).map_err(DiffError::New)
    }

    /// Returns the schema without the unreadable tables.
    pub fn schema(&self) -> &Schema {
        self.tracker.schema()
    }

    /// Returns the unreadable tables in schema order.
    pub fn unreadable(&self) -> &[UnreadableTable] {
        &self.unreadable
    }

    /// Reads every row of a table and returns the first corruption found, if any.
    ///
    /// # Errors
    /// Fails if a page cannot be fetched.
    pub fn check_table(
        &self,
        source: &dyn PageSource,
        table: &Table,
    ) -> Result<Option<UnreadableTable>, DiffError> {
        if !table.is_tracked() {
            return Ok(None);
        }
        let read = || -> Result<(), FormatError> {
            let Some(db) = Database::open(source)? else {
                return Ok(());
            };
            let mut walk = TreeWalk::new(&db, table.root)?;
            let mut fields = RecordFields::default();
            while let Some(cell) = walk.next()? {
                let payload = full_payload(&db, &cell)?;
                fields
                    .parse(&payload)
                    .map_err(|what| FormatError::malformed(cell.page, cell.offset, what))?;
            }
            Ok(())
        };
        match read().map_err(DiffError::New) {
            Ok(()) => Ok(None),
            Err(error) if error.is_invalid_content() => {
                let rowid = table.schema_rowid;
                let name = table.name.clone();
                Ok(Some(UnreadableTable {
                    rowid,
                    name,
                    reason: error.reason(),
                }))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the changesets of `sqlite_schema` and of the readable tables, from this snapshot to
    /// its descendant `new`. `dirty` is as for [`Tracker::capture`].
    ///
    /// # Errors
    /// [`DiffError::Old`] or [`DiffError::New`] if a snapshot cannot be read or is corrupt.
    pub fn changes_to(
        &self,
        old: &dyn PageSource,
        (new, newer): (&dyn PageSource, &Readable),
        dirty: &[PageNo],
    ) -> Result<(Vec<u8>, Vec<u8>), DiffError> {
        let mut tracker = newer.tracker.clone();
        if let Some(db) = Database::open(new).map_err(DiffError::New)? {
            // Unchanged tables must share their `Arc`, so that only changed tables are matched.
            let mut schema = newer.schema().clone();
            schema.share(self.schema());
            tracker.schema = self
                .tracker
                .schema
                .with(schema, &db)
                .map_err(DiffError::New)?
                .into();
        }
        let options = Options {
            newer: Some(&tracker),
            ..Options::default()
        };
        let captured = self.tracker.capture_for(old, new, dirty, options)?;
        Ok((captured.schema, captured.changeset))
    }

    /// Returns the changes to one table since an older snapshot, by comparing all its rows.
    ///
    /// # Errors
    /// [`DiffError::Old`] or [`DiffError::New`] if a snapshot cannot be read or is corrupt.
    pub fn rows_since(
        &self,
        new: &dyn PageSource,
        (old, older): (&dyn PageSource, &Readable),
        table: &Table,
    ) -> Result<Vec<u8>, DiffError> {
        let old = Database::open(old).map_err(DiffError::Old)?;
        let new = Database::open(new).map_err(DiffError::New)?;
        let mut changeset = Vec::new();
        for pair in match_tables(older.schema(), self.schema()) {
            let Some(new_table) = pair.new.as_ref().filter(|new_table| {
                new_table.is_tracked() && new_table.name.is_spelled(&table.name)
            }) else {
                continue;
            };
            let selection = self.tracker.schema.selection;
            rows_of_pair(
                &pair,
                new_table,
                selection,
                (old.as_ref(), new.as_ref()),
                // No filter may reject the table.
                &mut None,
                &mut changeset,
            )?;
        }
        Ok(changeset)
    }

    /// Returns the changeset of `sqlite_schema` between two snapshots.
    ///
    /// # Errors
    /// [`DiffError::Old`] or [`DiffError::New`] if a snapshot cannot be read or is corrupt.
    pub fn schema_between(
        old: &dyn PageSource,
        new: &dyn PageSource,
    ) -> Result<Vec<u8>, DiffError> {
        let old = Database::open(old).map_err(DiffError::Old)?;
        let new = Database::open(new).map_err(DiffError::New)?;
        schema_rows(old.as_ref(), new.as_ref())
    }
}

/// The schema objects excluded so far.
#[derive(Default)]
struct Excluded {
    rowids: FxHashSet<i64>,
    unreadable: Vec<UnreadableTable>,
}

impl Excluded {
    fn table(&mut self, rowid: i64, name: &str, reason: String) {
        if self.rowids.insert(rowid) {
            self.unreadable.push(UnreadableTable {
                rowid,
                name: name.into(),
                reason,
            });
        }
    }

    /// Excludes a b-tree. Only tables are reported, because indexes do not appear in changesets.
    fn owner(&mut self, owner: &Owner, reason: String) {
        if owner.is_table {
            self.table(owner.rowid, &owner.name, reason);
        } else {
            self.rowids.insert(owner.rowid);
        }
    }
}

/// Builds a tracker that knows only the readable b-trees, and lists the other tables.
fn read(
    source: &dyn PageSource,
    selection: Selection,
    which: Trees,
    excluded: &[UnreadableTable],
) -> Result<Readable, FormatError> {
    let Some(db) = Database::open(source)? else {
        return Ok(Readable {
            tracker: Tracker::empty(selection),
            unreadable: Vec::new(),
        });
    };
    let (mut schema, rows) = Schema::read_valid(&db)?;
    let owners = owners(&schema, &rows);

    // Exclude what the schema alone shows to be invalid, and what the caller has named.
    let mut out = Excluded::default();
    for row in rows.into_iter().filter(|row| row.is_table) {
        out.table(row.rowid, &row.name, row.reason);
    }
    for table in excluded {
        // Ignore a named table that this snapshot does not have.
        if schema
            .tables
            .iter()
            .any(|valid| valid.schema_rowid == table.rowid)
        {
            out.table(table.rowid, &table.name, table.reason.clone());
        }
    }
    for (owner, other) in shared_roots(&owners) {
        let Owner { name, root, .. } = owner;
        out.owner(
            owner,
            format!(
                "table {name}: it shares root page {root} with {}",
                other.name
            ),
        );
    }
    if which == Trees::Tables {
        for owner in owners.iter().filter(|owner| !owner.is_table) {
            out.rowids.insert(owner.rowid);
        }
    }

    // Map the remaining b-trees. After each invalid one, exclude it and start again.
    let map = loop {
        let readable: Vec<&Owner> = owners
            .iter()
            .filter(|owner| !out.rowids.contains(&owner.rowid))
            .collect();
        let TreeError {
            owner,
            error,
            overlaps,
        } = match trees(&db, &schema, &readable) {
            Ok(map) => break map,
            Err(error) => error,
        };
        let Some(owner) = owner else {
            // Without `sqlite_schema`, no table can be read.
            return Err(error);
        };
        if !is_invalid_content(&error) {
            // A page could not be fetched, which says nothing about the table.
            return Err(error);
        }
        out.owner(owner, error.to_string());
        // If two b-trees overlap, the true owner of the pages is unknown, so both are excluded.
        for other in readable {
            if Some(other.root) == overlaps {
                out.owner(other, error.to_string());
            }
        }
    };

    schema.rows.retain(|row| !out.rowids.contains(&row.rowid));
    schema
        .tables
        .retain(|table| !out.rowids.contains(&table.schema_rowid));
    out.unreadable.sort_by_key(|table| table.rowid);
    let schema = TrackedSchema::none(selection).with(schema, &db)?;
    // Map the overflow pages of `sqlite_schema`, whose root is page 1.
    let schema_chains = map_chains(&db, [PageNo(1)])?;
    let schema = schema.into();
    let header = Some(*db.header());
    let tracker = Tracker {
        map,
        schema,
        schema_chains,
        overflow: None,
        header,
        is_partial: false,
    };
    Ok(Readable {
        tracker,
        unreadable: out.unreadable,
    })
}

/// The first invalid b-tree.
struct TreeError<'o> {
    /// The b-tree's owner, or `None` for `sqlite_schema` itself.
    owner: Option<&'o Owner>,
    error: FormatError,
    /// The root of the b-tree that it overlaps, if any.
    overlaps: Option<PageNo>,
}

/// Maps the pages of `sqlite_schema` and of the given b-trees.
fn trees<'o>(
    db: &Database<'_>,
    schema: &Schema,
    readable: &[&'o Owner],
) -> Result<PageMap, TreeError<'o>> {
    let tables: FxHashMap<i64, &Arc<Table>> = schema
        .tables
        .iter()
        .filter(|table| table.is_tracked())
        .map(|table| (table.schema_rowid, table))
        .collect();
    let mut map = PageMap::empty(db);
    map.add(db, PageNo(1)).map_err(|(error, _)| TreeError {
        owner: None,
        error,
        overlaps: None,
    })?;
    for &owner in readable {
        map.add(db, owner.root)
            .map_err(|(error, overlaps)| TreeError {
                owner: Some(owner),
                error,
                overlaps,
            })?;
        if let Some(table) = tables.get(&owner.rowid) {
            // The root must be of the kind that the definition requires, with or without rowids.
            check_root(db, table).map_err(|error| TreeError {
                owner: Some(owner),
                error,
                overlaps: None,
            })?;
        }
    }
    Ok(map)
}

/// Returns all schema rows that have a root page, including invalid rows.
fn owners(schema: &Schema, unreadable: &[InvalidSchemaRow]) -> Vec<Owner> {
    // Views, triggers and virtual tables have root 0.
    let valid = schema
        .rows
        .iter()
        .filter(|row| row.root != 0)
        .map(|row| Owner {
            rowid: row.rowid,
            name: row.name.clone(),
            is_table: row.kind == "table",
            root: PageNo(row.root),
        });
    let invalid = unreadable
        .iter()
        .filter(|row| row.root != 0)
        .map(|row| Owner {
            rowid: row.rowid,
            name: row.name.clone(),
            is_table: row.is_table,
            root: PageNo(row.root),
        });
    let mut owners: Vec<Owner> = valid.chain(invalid).collect();
    owners.sort_by_key(|owner| owner.rowid);
    owners
}

/// Returns each object that shares its root page, paired with another object that has that root.
fn shared_roots(owners: &[Owner]) -> Vec<(&Owner, &Owner)> {
    let mut by_root: FxHashMap<PageNo, Vec<&Owner>> = FxHashMap::default();
    for owner in owners {
        by_root.entry(owner.root).or_default().push(owner);
    }
    let mut pairs = Vec::new();
    for owner in owners {
        let other = by_root[&owner.root]
            .iter()
            .find(|other| other.rowid != owner.rowid);
        if let Some(other) = other {
            pairs.push((owner, *other));
        }
    }
    pairs
}
