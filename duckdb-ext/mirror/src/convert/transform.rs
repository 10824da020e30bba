//! Evaluates a [mapping](maniac_model::schema::Mapping)'s expressions for the rows of a batch, and
//! handles their failures.
//!
//! An expression that fails yields NULL, and a row in [`_maniac_rejects`](super::rejects) that
//! names the key, the column and the reason.

use maniac_base::Version;
use maniac_duckdb_host::{Handle, Row};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{MirrorTable, OnMismatch, REJECTS_TABLE};
use maniac_model::sql::{Sql, literal, sql};
use maniac_sink::netting::NetTable;
use maniac_sink::{Connection, RowsJob};

use crate::convert::rejects::Rejects;

/// Returns a FROM clause for the input rows. Each statement needs a new one.
pub(crate) type Rows<'a> = &'a dyn Fn() -> Result<(Handle, Sql)>;

/// Replaces the complete rows in `changes` with a query that maps them. Returns a handle that must
/// live until they are written, and the number of failed evaluations. Returns `None` if the table
/// is not mapped, or the changes have no new rows.
pub(crate) fn transform(
    connection @ Connection { session, .. }: &Connection,
    table: &MirrorTable,
    rejects: &mut Rejects,
    changes: &mut NetTable,
    on_mismatch: OnMismatch,
    at: Version,
) -> Result<Option<(Handle, u64)>> {
    if table.projection.is_none() || changes.inserted() == 0 {
        return Ok(None);
    }
    // The job takes the rows out of `changes`, and supplies them to SQL.
    let job = RowsJob::take(table, changes);
    let failed = reject_failed_rows(connection, table, rejects, on_mismatch, at, &|| {
        Ok(job.register(session))
    })?;
    let (handle, from) = job.register(session);
    changes.mapped = Some(table.rows_of(&from));
    Ok(Some((handle, failed)))
}

/// Writes a reject for each failed evaluation and returns their number. Under the policy `error`,
/// fails instead.
pub(crate) fn reject_failed_rows(
    Connection {
        session, target, ..
    }: &Connection,
    table: &MirrorTable,
    rejects: &mut Rejects,
    on_mismatch: OnMismatch,
    at: Version,
    rows: Rows<'_>,
) -> Result<u64> {
    let failures = |from: &Sql| {
        table
            .projection
            .as_ref()
            .and_then(|projection| projection.failures(from))
    };
    // Without an expression that can fail, there is no query for failures.
    if failures(&Sql::default()).is_none() {
        return Ok(0);
    }

    let (_handle, from) = rows()?;
    let Some(query) = failures(&from) else {
        return Ok(0);
    };
    // Failures are rare, so look for one before writing anything.
    let first_failure = sql!("SELECT key::VARCHAR, column_name, reason FROM ({query}) LIMIT 1");
    let Some(mut first_failure) = session.query(&first_failure)?.pop().map(Row::from) else {
        return Ok(0);
    };
    if on_mismatch == OnMismatch::Error {
        let key = first_failure.optional()?.unwrap_or_default();
        // A failure without a column is that of the row filter.
        let column = match first_failure.optional::<String>()? {
            Some(column) => format!("column {column}"),
            None => "filter".to_string(),
        };
        let reason = first_failure.optional()?.unwrap_or_default();
        return Err(Error::Transform {
            table: table.name.to_string(),
            column,
            key,
            reason,
        });
    }

    let (_handle, from) = rows()?;
    rejects.mark(&table.name);
    rejects.create_table(session, target)?;
    // A failed expression has no value and no value type, so those two columns are NULL.
    session.run(&sql!(
        "INSERT INTO {} SELECT {at}, {}, column_name, key, NULL, NULL, reason FROM ({})",
        target.table(REJECTS_TABLE),
        literal(&table.name),
        failures(&from).unwrap_or_default()
    ))
}
