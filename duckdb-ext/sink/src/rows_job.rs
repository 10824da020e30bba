//! Exposes in-memory rows to SQL statements.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use super::netting::{Net, NetTable};
use maniac_duckdb_host::{Handle, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Cell, ColumnType, Fitted, MirrorTable, fit};
use maniac_model::source::{Row, Value};
use maniac_model::sql::{Sql, sql};

/// Source rows that the table function `_maniac_rows` returns.
pub struct RowsJob {
    /// The table that defines the columns and their types.
    pub table: MirrorTable,
    /// The rows, with the source's values.
    pub rows: Vec<Row>,
}

impl RowsJob {
    /// Moves the whole rows out of `changes`, leaving the keys. The caller passes them to a query
    /// through [`RowsJob::register`].
    pub fn take(table: &MirrorTable, changes: &mut NetTable) -> Arc<RowsJob> {
        let rows = changes.changes.iter_mut().filter_map(|(_, net)| match net {
            Net::Insert(row) | Net::Replace(row) => Some(std::mem::take(row)),
            Net::Patch(_) | Net::Delete => None,
        });
        Arc::new(RowsJob {
            rows: rows.collect(),
            table: table.clone(),
        })
    }

    /// Registers the rows for one statement. Returns a handle and a FROM item that is valid until
    /// the handle is dropped.
    pub fn register(self: &Arc<Self>, session: &Session) -> (Handle, Sql) {
        let handle = session.register_reusable(self.clone());
        // Plans are cached by their text, which must therefore differ if the columns do. A comment
        // with their hash ensures that.
        let columns = BuildHasherDefault::<DefaultHasher>::new().hash_one(self.table.scanned());
        let from = sql!("_maniac_rows({} /* {columns} */)", handle.number);
        (handle, from)
    }
}

/// Registers rows as a FROM item that is valid while the handle lives. Fails on a type mismatch.
pub(crate) fn register_rows(
    session: &Session,
    table: MirrorTable,
    rows: Vec<Row>,
) -> Result<(Handle, Sql)> {
    let types = table.types();
    // Only the check matters here. The table function converts the values when it runs.
    for row in &rows {
        fitted(&table, row.iter().map(Some), &types)?;
    }
    Ok(Arc::new(RowsJob { table, rows }).register(session))
}

/// Converts values to the given column types. Fails on a type mismatch. An absent value becomes
/// NULL.
pub(crate) fn fitted<'a>(
    table: &MirrorTable,
    values: impl Iterator<Item = Option<&'a Value>>,
    types: &[ColumnType],
) -> Result<Vec<Fitted<'a>>> {
    values
        .zip(types)
        .map(|(value, column)| match value {
            None => Ok(Fitted::Cell(Cell::Null)),
            Some(value) => fit(value, *column).ok_or_else(|| {
                Error::source(format!(
                    "table {}: {} is not a valid {column}",
                    table.source,
                    maniac_model::schema::show(value)
                ))
            }),
        })
        .collect()
}
