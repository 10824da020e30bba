//! The rows of a batch on their way through a mapping's expressions, and what these fail on.

use maniac_base::Version;

use super::rejects::Rejects;
use crate::error::{Error, Result};
use crate::host::{Loan, Session};
use crate::schema::{MirrorTable, OnMismatch, REJECTS_TABLE, quote_text};
use crate::target::netting::NetTable;
use crate::target::{RowsJob, Target};

/// Where the rows come from that expressions are tried on: anew for each statement.
pub type Rows<'a> = &'a dyn Fn() -> Result<(Loan, String)>;

/// Has the rows of a mapped table's changes, which are whole, come from a statement that reads them through the mapping. What is
/// returned is to be kept until they are written, with the number of values that could not be computed.
pub fn transform(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    rejects: &mut Rejects,
    changes: &mut NetTable,
    on_mismatch: OnMismatch,
    at: Version,
) -> Result<Option<(Loan, u64)>> {
    if table.projection.is_none() || changes.inserted() == 0 {
        return Ok(None);
    }
    let job = RowsJob::take(table, changes);
    let failed = put_failures_aside(session, target, table, rejects, on_mismatch, at, &|| Ok(job.lend(session)))?;
    let (lent, from) = job.lend(session);
    changes.mapped = Some(table.rows_of(&from));
    Ok(Some((lent, failed)))
}

/// Puts the rows that a mapping's expressions fail on among the rejects, or fails itself, as the policy wants it. Returns how many
/// failures there were.
pub fn put_failures_aside(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    rejects: &mut Rejects,
    on_mismatch: OnMismatch,
    at: Version,
    rows: Rows<'_>,
) -> Result<u64> {
    let failures = |from: &str| table.projection.as_ref().and_then(|projection| projection.failures(from));
    if failures("").is_none() {
        return Ok(0);
    }
    let (_lent, from) = rows()?;
    let first = failures(&from)
        .map(|failures| session.query(&format!("SELECT key::VARCHAR, column_name, reason FROM ({failures}) LIMIT 1")));
    let first = first.transpose()?.unwrap_or_default().pop().map(<[Option<String>; 3]>::try_from);
    let Some(Ok([key, column, reason])) = first else { return Ok(0) };
    if on_mismatch == OnMismatch::Error {
        let [key, reason]: [String; 2] = [key, reason].map(Option::unwrap_or_default);
        let column = column.map_or_else(|| "where".to_string(), |column| format!("column {column}"));
        return Err(Error::Transform { table: table.name.clone(), column, key, reason });
    }
    let (_lent, from) = rows()?;
    rejects.note(&table.name);
    session.run(&format!(
        "INSERT INTO {} SELECT {at}, {}, column_name, key, NULL, NULL, reason FROM ({})",
        target.table(REJECTS_TABLE),
        quote_text(&table.name),
        failures(&from).unwrap_or_default()
    ))
}
