//! Compares one table with the source, or one view with its query, on the mirror's connection.
//!
//! Other clients can write to a mirror's tables, and this is how such writes are found. A table is
//! compared by its [`digest`].

use std::fmt;
use std::sync::Arc;

use maniac_duckdb_host::Row;
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::sql::{Joined, Name, Sql, sql};
use maniac_sink::{Connection, Drift, repairs};
use maniac_views::{Class, MaterializedView};

use crate::applier::Applier;
use crate::execute::context::ViewPlans;
use crate::execute::copy::CopyJob;

/// A table or a materialized view that is compared.
#[derive(Debug)]
pub(crate) enum Subject {
    /// A table, by its name in the source.
    Table(Name),
    /// A materialized view.
    View(Name),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Subject::Table(name) => write!(f, "table {name}"),
            Subject::View(name) => write!(f, "view {name}"),
        }
    }
}

pub(crate) struct Comparison {
    /// The subject's name in the mirror.
    pub name: Name,
    /// The number of rows that it should have.
    pub rows: Option<i64>,
    pub is_equal: bool,
}

impl Subject {
    /// Returns `None` if the subject has been dropped, or is a view that cannot be compared.
    pub(crate) fn compare(&self, applier: &Applier) -> Result<Option<Comparison>> {
        match self {
            Subject::Table(source) => match find_table(applier, source) {
                Some(table) => Ok(Some(compare_table(applier, table)?)),
                None => Ok(None),
            },
            Subject::View(name) => match comparable_view(applier, name) {
                Some(view) => Ok(Some(compare_view(applier, view)?)),
                None => Ok(None),
            },
        }
    }

    /// Reloads the table, or recomputes the view. Returns the word for what it has done.
    pub(crate) fn repair(&self, applier: &mut Applier) -> Result<&'static str> {
        match self {
            Subject::Table(source) => {
                applier.repair(&Drift::from([source.clone()]))?;
                Ok("reloaded")
            }
            Subject::View(name) => {
                repairs::report(applier.sink().target(), name, "it differs from its query");
                applier.context().state.views.request_rebuild(name);
                applier.recompute_stale_views(ViewPlans::Keep)?;
                Ok("recomputed")
            }
        }
    }
}

pub(crate) fn find_table<'a>(applier: &'a Applier, source: &Name) -> Option<&'a MirrorTable> {
    let tables = &applier.state().tables;
    let index = tables.position(source)?;
    Some(&tables[index])
}

/// Returns `None` for a view that has stopped, that its refreshes recompute anyway, or that reads a
/// stale one.
pub(crate) fn comparable_view(applier: &Applier, name: &str) -> Option<MaterializedView> {
    let view = applier
        .materialized_views()
        .into_iter()
        .find(|view| view.name == name)?;
    // Such a view is recomputed periodically, or stores no rows. One with a version of its own may
    // be older than the mirror.
    let is_recomputed = matches!(view.class, Some(Class::Whole | Class::Query));
    if !view.is_live || is_recomputed || view.version.is_some() {
        return None;
    }
    Some(view)
}

fn compare_table(applier: &Applier, table: &MirrorTable) -> Result<Comparison> {
    let Connection {
        session, target, ..
    } = applier.connection();
    let scan = applier.source().scan(applier.version(), &table.source)?;
    // The job converts the source's rows as a load would, and `rows_of` applies the table's
    // mapping.
    let job = Arc::new(CopyJob::of_rows(scan, table, applier.options().on_mismatch));
    let (_handle, from) = job.clone().register(session);
    let expected = session.query(&digest(table, &table.rows_of(&from)));
    // A failure of the scan explains more than the error that DuckDB makes of it, so it comes
    // first.
    job.take_failure()?;
    let expected = expected?;

    // A table whose columns a client has changed differs without being read.
    let is_equal = applier.sink().is_intact(table)
        && session.query(&digest(table, &target.table(&table.name)))? == expected;
    // The first column of the digest is the number of rows.
    let rows = match expected.into_iter().next() {
        Some(row) => Row::from(row).optional()?,
        None => None,
    };
    Ok(Comparison {
        name: table.name.clone(),
        rows,
        is_equal,
    })
}

/// Returns a query for the number of rows, and a checksum that does not depend on their order.
pub(crate) fn digest(table: &MirrorTable, rows: &Sql) -> Sql {
    let columns = table.output_columns();
    let names = (0..columns.len())
        .map(|index| sql!("c{index}"))
        .joined(", ");
    let values = columns
        .iter()
        .enumerate()
        .map(|(index, (_, data_type))| sql!("c{index}::{data_type}"))
        .joined(", ");
    sql!(
        "SELECT count(*)::VARCHAR, sum(hash(hash({values})))::VARCHAR FROM (FROM {rows}) AS compared({names})"
    )
}

fn compare_view(applier: &Applier, view: MaterializedView) -> Result<Comparison> {
    let Connection {
        session, target, ..
    } = applier.connection();
    // A view whose table is missing has no counts, and so is reported as different.
    let counts = match target.describe(session, &view.name) {
        Ok(_) => Some(view.compare(session, target)?),
        Err(_) => None,
    };
    // The counts are the stored rows, the query's rows that they lack, and those that they have in
    // excess.
    let rows = counts.map(|[stored, missing, extra]| stored + missing - extra);
    Ok(Comparison {
        name: view.name,
        rows,
        is_equal: matches!(counts, Some([_, 0, 0])),
    })
}
