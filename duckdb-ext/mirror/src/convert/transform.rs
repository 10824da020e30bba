//! Evaluates a [mapping](maniac_model::schema::Mapping)'s expressions for the rows of a batch, and
//! handles their failures.
//!
//! An expression that fails stops its table or the mirror. Under the other policies it yields NULL,
//! and a row in [`_maniac_rejects`](super::rejects) that names the key, the column and the reason.

use maniac_base::Version;
use maniac_duckdb_host::{Handle, Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{MirrorTable, OnMismatch, REJECTS_TABLE};
use maniac_model::sql::{Sql, literal, sql};
use maniac_sink::netting::NetTable;
use maniac_sink::{Connection, RowsJob};

use crate::convert::failed_rows::expression_error;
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

/// Writes a reject for each failed evaluation and returns their number, unless the policy stops at
/// the first.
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
    // Failures are rare, so look for one before writing anything.
    let Some(failure) = Failure::find(session, table, rows)? else {
        return Ok(0);
    };
    failure.check(table, on_mismatch)?;

    let (_handle, from) = rows()?;
    rejects.mark(&table.name);
    rejects.create_table(session, target)?;
    // A failed expression has no value and no value type, so those two columns are NULL.
    session.run(&sql!(
        "INSERT INTO {} SELECT {at}, {}, column_name, key, NULL, NULL, reason FROM ({})",
        target.table(REJECTS_TABLE),
        literal(&table.name),
        failures(table, &from).unwrap_or_default()
    ))
}

/// Returns the query for a table's failed evaluations, or `None` if it has no expression.
fn failures(table: &MirrorTable, from: &Sql) -> Option<Sql> {
    table.projection.as_ref()?.failures(from)
}

/// An expression that fails on a row.
pub(crate) struct Failure {
    key: String,
    /// The computed column, or `None` for the filter.
    column: Option<String>,
    reason: String,
}

impl Failure {
    /// Returns one failure among the rows, if there is any.
    pub(crate) fn find(
        session: &Session,
        table: &MirrorTable,
        rows: Rows<'_>,
    ) -> Result<Option<Failure>> {
        if failures(table, &Sql::default()).is_none() {
            return Ok(None);
        }
        let (_handle, from) = rows()?;
        let query = failures(table, &from).unwrap_or_default();
        let first = sql!("SELECT key::VARCHAR, column_name, reason FROM ({query}) LIMIT 1");
        let Some(mut row) = session.query(&first)?.pop().map(Row::from) else {
            return Ok(None);
        };
        Ok(Some(Failure {
            key: row.optional()?.unwrap_or_default(),
            column: row.optional()?,
            reason: row.optional()?.unwrap_or_default(),
        }))
    }

    /// Fails if the policy stops the table or the mirror at a failure.
    pub(crate) fn check(self, table: &MirrorTable, on_mismatch: OnMismatch) -> Result<()> {
        let setting = match &self.column {
            Some(column) => format!("column {column}"),
            None => "filter".to_string(),
        };
        match on_mismatch {
            OnMismatch::Stop => Err(expression_error(table, self.key, &setting)),
            OnMismatch::Error => Err(Error::Transform {
                table: table.name.to_string(),
                column: setting,
                key: self.key,
                reason: self.reason,
            }),
            OnMismatch::Widen | OnMismatch::Round | OnMismatch::Null => Ok(()),
        }
    }
}
