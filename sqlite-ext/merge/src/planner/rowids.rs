//! Finds the rowids that rows had in a snapshot, so that an undo can give them back.
//!
//! A changeset omits a rowid that is not the key, but a full-text or spatial index may refer to it.

use std::cell::OnceCell;
use std::collections::HashMap;

use maniac_changeset::{Record, TableHeader};
use maniac_sql::{Joined, Sql, SqlPart, sql};
use maniac_sqlite_format::{Collation, ROWID_NAMES, Table, TableKind, quote_identifier};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Connection, is_refusal, sql_value};
use maniac_store::{Snapshot, StoreError};
use rusqlite::OptionalExtension;

use crate::error::MergeError;

/// Returns true if the table has a rowid beside its declared key.
pub(crate) fn has_hidden_rowid(table: &Table) -> bool {
    table.kind == TableKind::Ordinary
        && !table.key.is_empty()
        && table.rowid_alias.is_none()
        && !table.without_rowid
}

/// Returns a name for the rowid that no column of the tables shadows.
pub(crate) fn rowid_name<'t>(tables: impl IntoIterator<Item = &'t Table>) -> Option<&'static str> {
    let columns: Vec<_> = tables
        .into_iter()
        .flat_map(|table| &table.columns)
        .collect();
    let is_free = |name: &&str| columns.iter().all(|column| column.name != *name);
    ROWID_NAMES.into_iter().find(is_free)
}

/// The rowids of one side of a merge.
pub(crate) struct Rowids {
    snapshot: Snapshot,
    db: OnceCell<Connection>,
    /// The query for each merged table, by its name.
    queries: HashMap<String, RowidQuery>,
}

/// Finds the rowid of the row with a given key.
struct RowidQuery {
    /// A name for the rowid that no column shadows.
    column: &'static str,
    /// Its parameters are numbered by the positions in the primary key.
    sql: Sql,
}

impl RowidQuery {
    /// Returns `None` unless both forms of the table have a hidden rowid that can be named.
    fn new(stored: &Table, merged: &Table) -> Option<RowidQuery> {
        if !has_hidden_rowid(stored) || !has_hidden_rowid(merged) {
            return None;
        }
        let rowid = rowid_name([stored, merged])?;
        let tests = stored.key.iter().map(|part| {
            // The connection to a snapshot lacks the application's collations, so name only
            // SQLite's.
            let collation = match part.collation {
                Collation::Unset | Collation::Other(_) => Sql::default(),
                _ => sql!(" COLLATE {}", Sql::unchecked(part.collation.name())),
            };
            let name = quote_identifier(&stored.columns[part.column].name);
            let position = stored.key_position(part.column);
            sql!("{name} = ?{position}{collation}")
        });
        let tests = tests.joined(" AND ");
        let sql = sql!(
            "SELECT {rowid} FROM {} WHERE {tests}",
            quote_identifier(&stored.name)
        );
        Some(RowidQuery { column: rowid, sql })
    }
}

/// The rowid that an inserted row gets if no other row has it.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct PreferredRowid {
    pub column: &'static str,
    pub value: i64,
}

impl PreferredRowid {
    /// Returns an expression that is `value` if that is free in the quoted `table`, and else NULL.
    pub(crate) fn expression(&self, table: &Sql, value: impl SqlPart) -> Sql {
        sql!(
            "(SELECT {value} WHERE NOT EXISTS (SELECT 1 FROM {table} WHERE {} = {value}))",
            self.column
        )
    }
}

impl Rowids {
    /// `tables` has each table of the snapshot with its merged form.
    pub(crate) fn new<'t>(
        snapshot: &Snapshot,
        tables: impl Iterator<Item = [&'t Table; 2]>,
    ) -> Rowids {
        let mut queries = HashMap::new();
        for [stored, merged] in tables {
            if let Some(query) = RowidQuery::new(stored, merged) {
                queries.insert(merged.name.to_string(), query);
            }
        }
        Rowids {
            snapshot: snapshot.clone(),
            db: OnceCell::new(),
            queries,
        }
    }

    /// Returns `None` if the rowid is the key, or the key needs a collation of the application.
    pub(crate) fn of(
        &self,
        header: &TableHeader<'_>,
        row: Record<'_>,
    ) -> Result<Option<PreferredRowid>, StoreError> {
        // The caller handles only errors of the store, so wrap any other.
        let to_store_error = |error: MergeError| {
            StoreError::io(self.snapshot.store().path(), "read a rowid in")(std::io::Error::other(
                error.to_string(),
            ))
        };
        self.query(header, row).map_err(to_store_error)
    }

    /// Looks up the rowid of the row with the key of `row`, and opens the connection at first use.
    fn query(
        &self,
        header: &TableHeader<'_>,
        row: Record<'_>,
    ) -> Result<Option<PreferredRowid>, MergeError> {
        let Some(RowidQuery { column, sql }) = self.queries.get(header.name) else {
            return Ok(None);
        };
        let db = match self.db.get() {
            Some(db) => db,
            None => {
                let db = to_snapshot(&self.snapshot)?;
                self.db.get_or_init(|| db)
            }
        };
        let mut query = match db.prepare(sql) {
            // SQLite rejects the query if the key needs a collation of the application.
            Err(error) if is_refusal(&error) => return Ok(None),
            query => query?,
        };

        // Order the key's values by their positions, which count from 1. Other columns have 0.
        let mut key = vec![Default::default(); query.parameter_count()];
        for (position, value) in header.key.iter().zip(row.values()) {
            if let Some(slot) = key.get_mut(usize::from(*position).wrapping_sub(1)) {
                *slot = value.unwrap_or_default();
            }
        }
        let value = query
            .query_row(
                rusqlite::params_from_iter(key.iter().map(sql_value)),
                |row| row.get(0),
            )
            .optional()?;
        Ok(value.map(|value| PreferredRowid { column, value }))
    }
}
