//! Supplies a batch's old and new rows from the source's pages, to materialized views and to the
//! count of filtered rows. A lookup there takes microseconds, whereas the mirror would need a scan.

use std::sync::Arc;

use maniac_base::Version;
use maniac_duckdb_host::{Handle, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{MirrorTable, fit};
use maniac_model::source::{Row, Source, Value};
use maniac_model::sql::Sql;
use maniac_sink::RowsJob;
use maniac_sink::netting::{Net, NetTable};

use crate::convert::whole_rows::{look_up, look_up_or_scan};

/// Returns FROM clauses for the old and the new rows, which are valid while their handles live. The
/// table's columns must be unchanged since `before`. Returns `None` if the rows must be read from
/// the mirror's table. `before` is the mirror's version before the batch.
pub(crate) fn register(
    session: &Session,
    source: &dyn Source,
    table: &MirrorTable,
    changes: &NetTable,
    before: Version,
) -> Option<[(Handle, Sql); 2]> {
    // A computed value would keep its collation, which the table's column does not have. So an
    // expression that may have a collation rules out the source's rows.
    let mut outputs = table
        .projection
        .iter()
        .flat_map(|projection| &projection.outputs);
    let may_collate = outputs
        .any(|column| column.is_computed && column.expression.to_lowercase().contains("collate"));
    // A patch lacks the unchanged columns of its new row.
    if changes.changes.is_empty() || may_collate || changes.has_patches() {
        return None;
    }

    let new: Vec<Row> = changes.rows().cloned().collect();
    // Only the keys that existed before the batch have old rows.
    let old = match look_up(source, table, &changes.keys(Net::was_there), before) {
        Ok(rows) => rows,
        Err(error) => {
            tracing::debug!(kind = ?error.kind(), table = table.name.as_str(), "cannot read old rows from the source");
            return None;
        }
    };
    // Give up unless every row was found.
    let old: Vec<Row> = old.into_iter().collect::<Option<_>>()?;

    // The mirror has rounded or rejected any value that does not fit its column's type, so it holds
    // another value than the source. Only the mirror's table has such an old row.
    if !old.iter().all(|row| fits(table, row)) {
        return None;
    }
    Some([old, new].map(|rows| register_mapped(session, table, rows)))
}

/// Returns how many of the changed keys had a row that the table's filter includes at the version
/// `before`, since which its columns must be unchanged. Returns `None` if that is unknown.
///
/// Only this count shows that a search has missed a row, or has found that of another key.
pub(crate) fn count_included(
    session: &Session,
    source: &dyn Source,
    table: &MirrorTable,
    changes: &NetTable,
    before: Version,
) -> Result<Option<u64>> {
    let keys = changes.keys(Net::was_there);
    if keys.is_empty() {
        return Ok(None);
    }
    let old = match look_up_or_scan(source, table, &keys, before) {
        Err(Error::HistoryPruned(_)) => return Ok(None),
        old => old?,
    };
    let Some(mut old) = old.into_iter().collect::<Option<Vec<Row>>>() else {
        return Ok(None);
    };
    // The policy that has replaced a value is unknown, which matters only if an expression reads it.
    for row in &mut old {
        for (index, (value, column)) in row.iter_mut().zip(&table.columns).enumerate() {
            if fit(value, column.column_type).is_some() {
                continue;
            }
            if table.is_read(index) {
                return Ok(None);
            }
            *value = Value::Null;
        }
    }
    let (_handle, rows) = register_mapped(session, table, old);
    Ok(Some(session.count(&rows)?))
}

/// Returns true if each value of a source row fits the type of its column.
pub(crate) fn fits(table: &MirrorTable, row: &Row) -> bool {
    row.iter()
        .zip(&table.columns)
        .all(|(value, column)| fit(value, column.column_type).is_some())
}

/// Returns a FROM item that applies the table's mapping to source rows, which must [`fit`](fits).
/// It is valid while the handle lives.
pub(crate) fn register_mapped(
    session: &Session,
    table: &MirrorTable,
    rows: Vec<Row>,
) -> (Handle, Sql) {
    let job = Arc::new(RowsJob {
        table: table.clone(),
        rows,
    });
    let (handle, from) = job.register(session);
    match &table.projection {
        Some(projection) => (handle, projection.table_of(&from)),
        None => (handle, from),
    }
}
