//! The result of the functions that load a mirror's tables: a row for each table.

use maniac_base::Version;
use maniac_duckdb_host::{Field, Kind, Rows};
use maniac_mirror::{LoadedTable, Mirror, MirrorSummary};
use maniac_model::error::{Error, Result};
use parking_lot::Mutex;

use crate::instance::Instance;

pub(crate) const COLUMNS: &[(&str, Kind)] = &[
    ("table_name", Kind::Text),
    ("rows", Kind::Integer),
    ("version", Kind::Integer),
    ("warnings", Kind::Text),
];

/// Returns a row for each of these tables.
pub(crate) fn rows(mirror: &Mirror, tables: Vec<LoadedTable>, version: Version) -> Rows {
    let report = mirror.report();
    Box::new(tables.into_iter().map(move |table| {
        let warnings = Field::optional(report.warnings_of(Some(&table.table)));
        Ok(vec![
            Field::text(table.table),
            Field::Integer(table.copied.rows as i64),
            Field::Integer(version.0 as i64),
            warnings,
        ])
    }))
}

/// Returns the result of an attach, which also names the stopped and the waiting tables. Those
/// have no version.
pub(crate) fn with_stopped(mirror: &Mirror, tables: Vec<LoadedTable>, version: Version) -> Rows {
    let stopped = mirror
        .report()
        .stopped
        .into_iter()
        .map(|(source, stopped)| {
            Ok(vec![
                // A table that stopped before it was created has no name in the mirror, so use the
                // source's.
                Field::text(stopped.table.unwrap_or(source)),
                Field::Null,
                Field::Null,
                Field::text(format!(
                    "the table has stopped, and lacks later commits: {}",
                    stopped.cause.with_values()
                )),
            ])
        });
    let report = mirror.report();
    let waiting = report.lineage.waiting_tables().map(|name| {
        let warning = Field::optional(report.warnings_of(Some(name)));
        Ok(vec![Field::text(name), Field::Null, Field::Null, warning])
    });
    let waiting = Vec::from_iter(waiting);
    Box::new(rows(mirror, tables, version).chain(stopped).chain(waiting))
}

/// Adds a row without a table for overdue work that has failed or has not ended in time.
pub(crate) fn with_overdue_warning(rows: Rows, mirror: &Mirror, error: &Error) -> Rows {
    with_warning(rows, warn_of_overdue_work(mirror, error))
}

/// Adds a row without a table, for a warning about the whole mirror.
fn with_warning(rows: Rows, warning: String) -> Rows {
    let row = vec![Field::Null, Field::Null, Field::Null, Field::text(warning)];
    Box::new(rows.chain([Ok(row)]))
}

/// Returns the warning about overdue work. It is also logged, since a script rarely reads the
/// result of an attach.
pub(crate) fn warn_of_overdue_work(mirror: &Mirror, error: &Error) -> String {
    tracing::error!(
        mirror = mirror.name.as_str(),
        kind = ?error.kind(),
        "overdue work is not done; the result of the attach has the reason"
    );
    format!("overdue work of {} is not done: {error}", mirror.name)
}

/// Reads the version, the options and the row counts of a running mirror.
pub(crate) fn summary(instance: &Instance, mirror: &Mirror) -> Result<MirrorSummary> {
    let session = instance.sessions.lease()?;
    let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
    MirrorSummary::read(&session, &mirror.target)
}

/// Returns the result of an attach, with the rows that a running mirror has now.
pub(crate) fn current(instance: &Instance, mirror: &Mirror) -> Result<Rows> {
    let summary = summary(instance, mirror)?;
    Ok(with_stopped(mirror, summary.tables, summary.state.version))
}
