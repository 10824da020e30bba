//! `maniac_status`: a row per mirror.
//!
//! A mirror is *stored* if its schema exists, although it does not run in this process. A column is
//! *widened* if it has got another type to hold all its values.
//!
//! A *tiered* mirror consists of two mirrors: the *lake tier* has all rows in a DuckLake, and the
//! *hot tier* has the recent rows and changes in native DuckDB tables. A *flush* is a batch of the
//! lake tier.

use std::sync::Arc;

use maniac_disk::threads;
use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_mirror::{AlteredColumn, MAX_POLL_INTERVAL, Mirror, MirrorState};
use maniac_model::error::Result;

use super::stored_status;
use crate::instance::Instance;

pub(crate) static STATUS: Function<Instance> = Function {
    name: "maniac_status",
    description: "Reports the state, lag and errors of each mirror, also of those that are only stored.",
    parameters: &[Parameter::Named("mirror", Kind::Text)],
    columns: &[
        ("mirror", Kind::Text),
        ("source", Kind::Text),
        ("branch", Kind::Text),
        ("target", Kind::Text),
        ("state", Kind::Text),
        ("committed_version", Kind::Integer),
        ("applied_version", Kind::Integer),
        ("lag_transactions", Kind::Integer),
        ("lag_ms", Kind::Integer),
        ("transactions", Kind::Integer),
        ("batches", Kind::Integer),
        ("rows", Kind::Integer),
        ("transactions_per_second", Kind::Double),
        ("widened_columns", Kind::Integer),
        ("widened", Kind::Text),
        ("rounded_values", Kind::Integer),
        ("rejected_values", Kind::Integer),
        ("transform_errors", Kind::Integer),
        ("stopped_tables", Kind::Text),
        ("stopped_views", Kind::Text),
        ("running_view", Kind::Text),
        ("repaired_tables", Kind::Integer),
        ("errors", Kind::Integer),
        ("error_kind", Kind::Text),
        ("last_error", Kind::Text),
        ("retry_at", Kind::Timestamp),
        ("copying", Kind::Text),
        ("maintained_at", Kind::Timestamp),
        ("batch_interval_ms", Kind::Integer),
        ("flushed_version", Kind::Integer),
        ("unflushed_rows", Kind::Integer),
        ("back_pressure", Kind::Text),
        ("iceberg_version", Kind::Integer),
        ("warnings", Kind::Text),
        ("starvation", Kind::Text),
        ("last_commit_at", Kind::Timestamp),
        ("duckdb_warning", Kind::Text),
    ],
    is_long: |_, _| false,
    start: status,
};

fn status(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let name = args.text("mirror");
    // This fails if no running mirror has the name, which a stored one may still have.
    let running = instance.select_mirrors(name.as_deref());
    let mut rows = Vec::new();
    if let Ok(mirrors) = &running {
        let duckdb_warning = stale_statistics_warning(instance);
        for mirror in mirrors {
            let mut row = row(mirror);
            if !mirror.target.lake {
                set(&mut row, "duckdb_warning", Field::optional(duckdb_warning));
            }
            rows.push(row);
        }
    }
    if name.is_none() || running.is_err() {
        add_stored(instance, name.as_deref(), &mut rows);
    }
    match running {
        Err(error) if rows.is_empty() => Err(error),
        _ => Ok(Box::new(rows.into_iter().map(Ok))),
    }
}

/// Adds the rows of the mirrors that do not run in this process, or says why they are missing.
fn add_stored(instance: &Instance, name: Option<&str>, rows: &mut Vec<Vec<Field>>) {
    let stored = stored_status::read(instance, name);
    if let Some(reason) = stored.omission {
        // A failed lake or connection already shows in the status of the mirrors that it affects.
        if rows.is_empty() {
            let failure = vec![
                ("state", Field::text(MirrorState::Error.to_string())),
                ("last_error", Field::text(&reason)),
            ];
            rows.push(sparse_row(failure));
        } else {
            for row in rows.iter_mut() {
                add_warning(row, &reason);
            }
        }
    }
    rows.extend(stored.rows.into_iter().map(sparse_row));
}

/// Returns a row that is NULL in all other columns.
fn sparse_row(fields: Vec<(&str, Field)>) -> Vec<Field> {
    let mut row = vec![Field::Null; STATUS.columns.len()];
    for (column, field) in fields {
        set(&mut row, column, field);
    }
    row
}

fn position(column: &str) -> usize {
    let position = STATUS.columns.iter().position(|(name, _)| *name == column);
    position.expect("maniac_status has this column")
}

fn set(row: &mut [Field], column: &str, field: Field) {
    row[position(column)] = field;
}

fn add_warning(row: &mut [Field], warning: &str) {
    let warnings = match &row[position("warnings")] {
        Field::Text(earlier) => format!("{earlier}; {warning}"),
        _ => warning.to_owned(),
    };
    set(row, "warnings", Field::Text(warnings));
}

/// Describes a fault of DuckDB 1.5 with native tables, unless its remedy is set. See
/// `findings/duckdb-prepared-query-keeps-statistics.sh`.
fn stale_statistics_warning(instance: &Instance) -> Option<&'static str> {
    const WARNING: &str = "in DuckDB 1.5, a prepared query without parameters keeps the statistics of the time when \
        it was prepared, and then misses new rows and cuts texts: prepare it again for each run, or \
        SET disabled_optimizers = 'statistics_propagation', which can slow joins by half";
    const IS_AFFECTED: &str = "SELECT (starts_with(version(), 'v1.5.') \
        AND NOT contains(current_setting('disabled_optimizers'), 'statistics_propagation'))::VARCHAR";
    // The status must also work while DuckDB has no memory or connection to spare, so a failure
    // only omits the warning.
    let is_affected = instance.sessions.lease().ok()?.value(IS_AFFECTED).ok()?;
    (is_affected.as_deref() == Some("true")).then_some(WARNING)
}

/// A commit that has waited this long beyond the batch interval is reported.
const MAX_OVERDUE: std::time::Duration = std::time::Duration::from_secs(30);

/// The cap on `lag_transactions`, which bounds the cost of counting.
const MAX_COUNTED_LAG: usize = 10_000;

/// Returns the row of a running mirror, in the order of `STATUS.columns`.
pub(crate) fn row(mirror: &Mirror) -> Vec<Field> {
    let report = mirror.report();
    let (mut state, mut retry_ms) = report.visible_state();
    let mut last_error = report.last_error_kind.zip(report.last_error.clone());

    // An error of the lake tier is reported for the mirror, even while the hot tier keeps running.
    let lake = mirror.tiers().map(|(link, lake)| (link, lake.report()));
    if let Some((_, lake)) = &lake {
        last_error = last_error.or_else(|| lake.last_error_kind.zip(lake.last_error.clone()));
        let (lake_state, lake_retry_ms) = lake.visible_state();
        if lake_state == MirrorState::Error && is_advancing(state) {
            state = MirrorState::Error;
            retry_ms = lake_retry_ms;
            last_error = lake.last_error_kind.zip(lake.last_error.clone());
        }
    }
    let starvation = match &lake {
        Some((_, lake)) => lake.starvation(),
        None => report.starvation(),
    };

    // An unreadable store is reported as the mirror's error, and does not fail this call.
    let committed = mirror.source.head();
    // A source whose replication has been interrupted is still readable, so check that separately.
    let contact = mirror.source.check_contact();
    let failure = committed.as_ref().err().or(contact.as_ref().err());
    if let Some(error) = failure
        && is_advancing(state)
    {
        // The mirror's thread will notice at its next poll, or the source is already retrying.
        state = MirrorState::Error;
        last_error = Some((error.kind(), error.to_string()));
        retry_ms = Some(maniac_model::source::now_ms() + MAX_POLL_INTERVAL.as_millis() as i64);
    }
    // A background thread's panic may explain a mirror that has no error of its own.
    if last_error.is_none()
        && let Some(panic) = threads::first_panic()
    {
        last_error = Some((maniac_base::Kind::Internal, panic.to_owned()));
    }

    // Measure the lag, and describe the views and the load that are stopped or running.
    let (pending, since) = match report.state {
        MirrorState::Copying => (0, None),
        _ => mirror
            .source
            .pending(report.applied, MAX_COUNTED_LAG)
            .unwrap_or((0, None)),
    };
    // The lake tier maintains partitioned views itself, so they can stop there.
    let in_lake = lake
        .iter()
        .flat_map(|(_, lake)| &lake.materialized_views)
        .filter(|view| !view.partition_by.is_empty());
    let stopped_views = report
        .materialized_views
        .iter()
        .chain(in_lake)
        .filter(|view| !view.is_live);
    let stopped_views = stopped_views
        .map(|view| format!("{}: {}", view.name, view.reason))
        .reduce(|all, view| all + "; " + &view);
    let running_view = mirror
        .activity
        .get()
        .and_then(|activity| activity.current());
    let lag_ms = since.map_or(0, |since| (maniac_model::source::now_ms() - since).max(0));
    let copying = report
        .copying
        .as_ref()
        .map(|(table, counter)| format!("{table}: {} rows", counter.rows()));

    vec![
        Field::text(mirror.name.clone()),
        Field::text(mirror.location.clone()),
        Field::text(mirror.source.identity().branch),
        Field::text(mirror.target.display_name()),
        Field::text(state.to_string()),
        committed.map_or(Field::Null, |version| Field::Integer(version.0 as i64)),
        Field::Integer(report.applied.0 as i64),
        Field::Integer(pending as i64),
        Field::Integer(lag_ms),
        Field::Integer(report.transactions as i64),
        Field::Integer(report.batches as i64),
        Field::Integer(report.rows as i64),
        Field::Double(report.rate()),
        Field::Integer(report.widened as i64),
        Field::optional(widened(&report.altered_columns)),
        Field::Integer(report.rounded as i64),
        Field::Integer(report.rejected as i64),
        Field::Integer(report.failed as i64),
        Field::optional(report.stop_reasons()),
        Field::optional(stopped_views),
        Field::optional(
            running_view.map(|(view, time)| format!("{view}: {} ms", time.as_millis())),
        ),
        Field::Integer(report.repaired as i64),
        Field::Integer((report.errors + lake.as_ref().map_or(0, |(_, lake)| lake.errors)) as i64),
        Field::optional(last_error.as_ref().map(|(kind, _)| kind.codes().name)),
        Field::optional(last_error.map(|(_, message)| message)),
        retry_ms.map_or(Field::Null, |ms| Field::Integer(ms * 1000)),
        Field::optional(copying),
        lake.as_ref()
            .map_or(&report, |(_, lake)| lake)
            .maintained_ms
            .map_or(Field::Null, |ms| Field::Integer(ms * 1000)),
        mirror.batch_interval().map_or(Field::Null, |interval| {
            Field::Integer(interval.as_millis() as i64)
        }),
        lake.as_ref().map_or(Field::Null, |(_, lake)| {
            Field::Integer(lake.applied.0 as i64)
        }),
        lake.as_ref().map_or(Field::Null, |(link, _)| {
            Field::Integer(link.unflushed().0 as i64)
        }),
        Field::optional(back_pressure(mirror, state, pending, lag_ms)),
        mirror
            .iceberg()
            .and_then(|iceberg| iceberg.version)
            .map_or(Field::Null, |at| Field::Integer(at.0 as i64)),
        Field::optional(report.warnings_of(None)),
        Field::optional(starvation),
        // Only a stored mirror has `last_commit_at`, and only `status` asks for `duckdb_warning`.
        Field::Null,
        Field::Null,
    ]
}

fn is_advancing(state: MirrorState) -> bool {
    matches!(state, MirrorState::Streaming | MirrorState::CatchingUp)
}

/// Describes the backlog, if there is one. Writers are never blocked, because the backlog stays in
/// the store's log.
fn back_pressure(
    mirror: &Mirror,
    state: MirrorState,
    pending: usize,
    lag_ms: i64,
) -> Option<String> {
    if state != MirrorState::Paused && pending > 2 * mirror.settings().batch_size {
        return Some("more than two batches wait for the mirror".to_string());
    }
    let due = mirror.batch_interval().unwrap_or_default() + MAX_OVERDUE;
    if state != MirrorState::Paused && lag_ms as u128 > due.as_millis() {
        return Some(
            "a commit is overdue: the mirror is busy, or waits for its storage".to_string(),
        );
    }

    // Only a tiered mirror has flushes. `unflushed` gives the rows that its lake lacks, and since
    // when.
    let (link, _) = mirror.tiers()?;
    let (rows, since) = link.unflushed();
    let is_late = since.is_some_and(|since| since.elapsed() > link.rules.flush_interval * 2);
    if is_late || rows > 2 * link.rules.flush_rows {
        return Some("more than two flushes wait for the lake".to_string());
    }
    None
}

/// Describes the type changes of all widened columns, if there are any.
fn widened(columns: &[AlteredColumn]) -> Option<String> {
    let mut descriptions = Vec::new();
    for altered in columns {
        if let Some(steps) = &altered.steps {
            descriptions.push(format!("{}.{}: {steps}", altered.table, altered.column));
        }
    }
    if descriptions.is_empty() {
        return None;
    }
    Some(descriptions.join("; "))
}
