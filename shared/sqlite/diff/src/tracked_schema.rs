//! Maintains a tracker's schema incrementally.
//!
//! Views, triggers and virtual tables have no b-tree, so their root page is 0.

use std::sync::Arc;

use maniac_base::PageNo;
use maniac_sqlite_format::{
    Database, FormatError, Schema, SchemaChanges, SchemaRow, Selection, Table,
};
use rustc_hash::FxHashMap;

use crate::row_diff::TableShape;
use crate::schema_match::{TableMatch, differing};

/// A schema with the lookup tables that every capture needs.
#[derive(Clone, Debug, Default)]
pub(crate) struct TrackedSchema {
    pub schema: Schema,
    /// The tracked tables by root page, each with its shape for an unchanged schema.
    pub by_root: FxHashMap<PageNo, TrackedTable>,
    /// Maps each root page to the `sqlite_schema` rowid of its table or index.
    owners: FxHashMap<u32, i64>,
    /// The columns that changesets include.
    pub selection: Selection,
}

/// A table whose changes are captured, and the way to decode its rows.
#[derive(Clone, Debug)]
pub(crate) struct TrackedTable {
    pub table: Arc<Table>,
    pub shape: Arc<TableShape>,
}

/// The schema changes of one transaction.
#[derive(Debug, Default)]
pub(crate) struct SchemaStep {
    pub changes: SchemaChanges,
    /// The changed tables that exist and are tracked after the transaction.
    tracked: Vec<TrackedTable>,
}

impl SchemaStep {
    /// Returns true if the schema is unchanged.
    pub(crate) fn is_none(&self) -> bool {
        self.changes.rows.is_empty() && self.changes.tables.is_empty()
    }
}

impl TrackedSchema {
    /// Returns the schema of an empty database.
    pub(crate) fn none(selection: Selection) -> TrackedSchema {
        TrackedSchema {
            selection,
            ..TrackedSchema::default()
        }
    }

    pub(crate) fn read(
        db: &Database<'_>,
        selection: Selection,
    ) -> Result<TrackedSchema, FormatError> {
        TrackedSchema::none(selection).with(Schema::read_from(db)?, db)
    }

    /// Indexes `schema`, the schema of `db`. Tables shared with `self` keep their shapes.
    pub(crate) fn with(
        &self,
        schema: Schema,
        db: &Database<'_>,
    ) -> Result<TrackedSchema, FormatError> {
        let mut owners = FxHashMap::default();
        for row in schema.rows.iter().filter(|row| row.root != 0) {
            if let Some(other) = owners.insert(row.root, row.rowid) {
                return Err(shared_root(row, &schema, other));
            }
        }
        let mut by_root = FxHashMap::default();
        for table in schema.tables.iter().filter(|table| table.is_tracked()) {
            let tracked = match self.by_root.get(&table.root) {
                Some(unchanged) if Arc::ptr_eq(&unchanged.table, table) => unchanged.clone(),
                _ => tracked(table, db, self.selection)?,
            };
            by_root.insert(table.root, tracked);
        }
        Ok(TrackedSchema {
            schema,
            by_root,
            owners,
            selection: self.selection,
        })
    }

    /// Returns the step to the schema of `db`, which differs only in the given `sqlite_schema`
    /// rows.
    pub(crate) fn step(
        &self,
        db: &Database<'_>,
        rowids: &[i64],
    ) -> Result<SchemaStep, FormatError> {
        let changes = self.schema.changes(db, rowids)?;

        // No changed object may share its root page with another one, changed or not.
        let has_changed = |rowid: &i64| {
            changes
                .rows
                .binary_search_by_key(rowid, |row| row.rowid)
                .is_ok()
        };
        let mut owners = FxHashMap::default();
        for row in changes
            .rows
            .iter()
            .filter_map(|row| row.new.as_ref())
            .filter(|row| row.root != 0)
        {
            let unchanged = self
                .owners
                .get(&row.root)
                .copied()
                .filter(|other| !has_changed(other));
            if let Some(other) = owners.insert(row.root, row.rowid).or(unchanged) {
                return Err(shared_root(row, &self.schema, other));
            }
        }

        let tables = changes
            .tables
            .iter()
            .filter_map(|table| table.new.as_ref())
            .filter(|table| table.is_tracked());
        let tracked = tables
            .map(|table| tracked(table, db, self.selection))
            .collect::<Result<_, _>>()?;
        Ok(SchemaStep { changes, tracked })
    }

    /// Returns the step to `newer`, which must share the `Arc`s of unchanged objects with `self`.
    pub(crate) fn step_to(&self, newer: &TrackedSchema) -> SchemaStep {
        let rows = differing(&self.schema.rows, &newer.schema.rows, |row| row.rowid);
        let tables = differing(&self.schema.tables, &newer.schema.tables, |table| {
            table.schema_rowid
        });
        let roots = tables
            .iter()
            .filter_map(|table| table.new.as_ref())
            .map(|table| table.root);
        let tracked = roots
            .filter_map(|root| newer.by_root.get(&root).cloned())
            .collect();
        SchemaStep {
            changes: SchemaChanges { rows, tables },
            tracked,
        }
    }

    /// Applies the schema changes of a transaction.
    pub(crate) fn apply(&mut self, step: SchemaStep) {
        let SchemaStep { changes, tracked } = step;
        // Remove all old roots first, because another object may have taken one over.
        for row in changes.rows.iter().flat_map(|row| &row.old) {
            self.owners.remove(&row.root);
        }
        let added = changes
            .rows
            .iter()
            .flat_map(|row| &row.new)
            .filter(|row| row.root != 0);
        self.owners.extend(added.map(|row| (row.root, row.rowid)));
        for table in changes.tables.iter().flat_map(|table| &table.old) {
            self.by_root.remove(&table.root);
        }
        self.by_root.extend(
            tracked
                .into_iter()
                .map(|tracked| (tracked.table.root, tracked)),
        );
        self.schema.apply(&changes);
    }

    /// Returns the root pages of the tracked tables.
    pub(crate) fn roots(&self) -> impl Iterator<Item = PageNo> + '_ {
        self.by_root.keys().copied()
    }

    /// Returns true if this incrementally maintained schema equals a freshly read one.
    pub(crate) fn agrees_with(&self, fresh: &TrackedSchema) -> bool {
        let is_in_fresh = |(root, tracked): (&PageNo, &TrackedTable)| {
            fresh
                .by_root
                .get(root)
                .is_some_and(|other| other.table == tracked.table)
        };
        self.schema == fresh.schema
            && self.owners == fresh.owners
            && self.by_root.len() == fresh.by_root.len()
            && self.by_root.iter().all(is_in_fresh)
    }
}

/// Validates a table's root page and computes the table's shape for an unchanged schema.
pub(crate) fn tracked(
    table: &Arc<Table>,
    db: &Database<'_>,
    selection: Selection,
) -> Result<TrackedTable, FormatError> {
    check_root(db, table)?;
    let columns = (0..table.columns.len()).map(Some).collect();
    let pair = TableMatch {
        old: Some(table.clone()),
        new: Some(table.clone()),
        columns,
    };
    let shape = TableShape::new(&pair, table, selection, (Some(db), Some(db)));
    Ok(TrackedTable {
        table: table.clone(),
        shape: Arc::new(shape),
    })
}

/// Returns the error for two objects with one root page, which `PRAGMA writable_schema` can cause.
fn shared_root(row: &SchemaRow, schema: &Schema, other: i64) -> FormatError {
    let other = schema
        .rows
        .iter()
        .find(|row| row.rowid == other)
        .map_or("another object", |row| &row.name);
    let reason = format!("it shares root page {} with {other}", row.root);
    FormatError::Schema {
        table: row.name.to_string(),
        reason,
    }
}

/// Checks that a table's root page is of the b-tree kind that its definition requires.
pub(crate) fn check_root(db: &Database<'_>, table: &Table) -> Result<(), FormatError> {
    // A WITHOUT ROWID table is stored like an index. An error names page 1, the schema's root.
    if db.tree_page(table.root, PageNo(1), 0)?.kind().is_table() == table.without_rowid {
        let reason = format!(
            "its root page, {}, belongs to the wrong kind of b-tree",
            table.root
        );
        return Err(FormatError::Schema {
            table: table.name.to_string(),
            reason,
        });
    }
    Ok(())
}
