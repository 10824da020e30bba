//! `maniac_status`: a row per mirror.

use std::sync::Arc;

use maniac_disk::threads;
use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_mirror::{AlteredColumn, MAX_POLL_INTERVAL, Mirror, Reloads, RunState};
use maniac_model::error::Result;
use maniac_status::{MirrorRow, ReportedState, column_values};
use serde_json::Value;

use super::stored_status;
use crate::instance::Instance;

pub(crate) static STATUS: Function<Instance> = Function {
    name: "maniac_status",
    description: "Reports the state, lag and errors of each mirror, also of those that are only stored.",
    parameters: &[Parameter::Named("mirror", Kind::Text)],
    // DuckDB's shell hides the middle of a wide result, and at 100 characters may show only three
    // columns of each end. Those say how the mirror is, or are narrow to leave room for `problem`.
    columns: &[
        ("mirror", Kind::Text),
        ("state", Kind::Text),
        ("lag_ms", Kind::Integer),
        ("lag_transactions", Kind::Integer),
        ("committed_version", Kind::Integer),
        ("applied_version", Kind::Integer),
        ("source", Kind::Text),
        ("branch", Kind::Text),
        ("target", Kind::Text),
        ("role", Kind::Text),
        ("writer", Kind::Text),
        ("widened_columns", Kind::Integer),
        ("widened", Kind::Text),
        ("rounded_values", Kind::Integer),
        ("rejected_values", Kind::Integer),
        ("transform_errors", Kind::Integer),
        ("stopped_tables", Kind::Text),
        ("stopped_views", Kind::Text),
        ("running_view", Kind::Text),
        ("repaired_tables", Kind::Integer),
        ("reloads", Kind::Text),
        ("last_reload", Kind::Text),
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
        ("transactions_per_second", Kind::Double),
        ("transactions", Kind::Integer),
        ("batches", Kind::Integer),
        ("rows", Kind::Integer),
        ("errors", Kind::Integer),
        ("problem", Kind::Text),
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
        for mirror in mirrors {
            rows.push(row(mirror));
        }
    }
    if name.is_none() || running.is_err() {
        add_stored(instance, name.as_deref(), &mut rows);
    }
    match running {
        Err(error) if rows.is_empty() => Err(error),
        _ => Ok(Box::new(rows.into_iter().map(|row| Ok(fields(&row))))),
    }
}

/// Adds the rows of the mirrors that do not run in this process, or says why they are missing.
fn add_stored(instance: &Instance, name: Option<&str>, rows: &mut Vec<MirrorRow>) {
    let stored = stored_status::read(instance, name);
    if let Some(reason) = stored.omission {
        // A failed lake or connection already shows in the status of the mirrors that it affects.
        if rows.is_empty() {
            rows.push(MirrorRow {
                state: ReportedState::Error,
                last_error: Some(reason),
                ..MirrorRow::default()
            });
        } else {
            for row in rows.iter_mut() {
                add_warning(row, &reason);
            }
        }
    }
    rows.extend(stored.rows);
}

fn add_warning(row: &mut MirrorRow, warning: &str) {
    row.warnings = Some(match &row.warnings {
        Some(earlier) => format!("{earlier}; {warning}"),
        None => warning.to_owned(),
    });
}

/// Returns a row's values in the order of `STATUS.columns`. Panics unless the fields of
/// [`MirrorRow`] have the names and the types of these columns, except for the last, `problem`.
fn fields(row: &MirrorRow) -> Vec<Field> {
    let mut values = column_values(row, &STATUS.columns[..STATUS.columns.len() - 1]);
    values.push(Value::from(problem(row)));
    let mut fields = Vec::with_capacity(values.len());
    for ((column, kind), value) in STATUS.columns.iter().zip(values) {
        let field = match (value, kind) {
            (Value::Null, _) => Some(Field::Null),
            (Value::String(text), Kind::Text) => Some(Field::Text(text)),
            (Value::Number(number), Kind::Integer | Kind::Timestamp) => {
                number.as_i64().map(Field::Integer)
            }
            (Value::Number(number), Kind::Double) => number.as_f64().map(Field::Double),
            _ => None,
        };
        match field {
            Some(field) => fields.push(field),
            None => panic!("a value of maniac_status.{column} has the wrong type"),
        }
    }
    fields
}

/// Sums up what currently keeps a mirror's tables or views from being up to date, if anything does.
fn problem(row: &MirrorRow) -> Option<String> {
    let mut problems = Vec::new();
    // `last_error` outlasts a successful retry, so it is a problem only in this state.
    if row.state == ReportedState::Error {
        problems.extend(row.last_error.clone());
    }
    if let Some(reasons) = &row.stopped_tables {
        problems.push(format!("a table has stopped: {reasons}"));
    }
    if let Some(reasons) = &row.stopped_views {
        problems.push(format!("a view has stopped: {reasons}"));
    }
    problems.extend(row.back_pressure.clone());

    if problems.is_empty() {
        return None;
    }
    Some(problems.join("; "))
}

/// A commit that has waited this long beyond the batch interval is reported.
const MAX_OVERDUE: std::time::Duration = std::time::Duration::from_secs(30);

/// The cap on `lag_transactions`, which bounds the cost of counting.
const MAX_COUNTED_LAG: usize = 10_000;

/// Returns the row of a running mirror.
pub(crate) fn row(mirror: &Mirror) -> MirrorRow {
    let report = mirror.report();
    // Failing maintenance or publishing counts as `Error` here, although batches continue.
    let (mut state, mut retry_ms) = report.visible_state();
    let mut last_error = report.last_error_kind.zip(report.last_error.clone());

    // An error of the lake tier is reported for the mirror, even while the hot tier keeps running.
    let lake = mirror.tiers().map(|(link, lake)| (link, lake.report()));
    if let Some((_, lake)) = &lake {
        last_error = last_error.or_else(|| lake.last_error_kind.zip(lake.last_error.clone()));
        let (lake_state, lake_retry_ms) = lake.visible_state();
        if lake_state == RunState::Error && is_advancing(state) {
            state = RunState::Error;
            retry_ms = lake_retry_ms;
            last_error = lake.last_error_kind.zip(lake.last_error.clone());
        }
    }
    // Starvation means that another writer of the lake keeps the mirror from committing.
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
        state = RunState::Error;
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
        RunState::Copying => (0, None),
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
    let lake_stops = lake.as_ref().and_then(|(_, lake)| lake.stop_reasons());
    let stopped_tables = report.stop_reasons().or(lake_stops);
    let has_stops = stopped_tables.is_some() || stopped_views.is_some();
    let running_view = mirror
        .activity
        .get()
        .and_then(|activity| activity.current());
    let lag_ms = since.map_or(0, |since| (maniac_model::source::now_ms() - since).max(0));
    let copying = report
        .copying
        .as_ref()
        .map(|(table, counter)| format!("{table}: {} rows", counter.rows()));
    let mut reloads = report.reloads.clone();
    if let Some((_, lake)) = &lake {
        reloads.add(&lake.reloads);
    }

    let replica = mirror.replica.as_ref();
    MirrorRow {
        mirror: Some(mirror.name.to_string()),
        source: Some(mirror.location.clone()),
        branch: Some(mirror.source.identity().branch),
        target: Some(mirror.target.display_name()),
        role: replica.map(|replica| replica.role().to_string()),
        writer: replica.and_then(|replica| replica.writer()),
        state: match reported_state(state) {
            ReportedState::Streaming if has_stops => ReportedState::Degraded,
            state => state,
        },
        committed_version: committed.ok().map(|version| version.0 as i64),
        applied_version: Some(report.applied.0 as i64),
        lag_transactions: Some(pending as i64),
        lag_ms: Some(lag_ms),
        transactions: Some(report.transactions as i64),
        batches: Some(report.batches as i64),
        rows: Some(report.rows as i64),
        transactions_per_second: Some(report.rate()),
        widened_columns: Some(report.widened as i64),
        widened: widened(&report.altered_columns),
        rounded_values: Some(report.rounded as i64),
        rejected_values: Some(report.rejected as i64),
        transform_errors: Some(report.failed as i64),
        stopped_tables,
        stopped_views,
        running_view: running_view.map(|(view, time)| format!("{view}: {} ms", time.as_millis())),
        repaired_tables: Some(report.repaired as i64),
        reloads: Some(reload_counts(&reloads)),
        last_reload: reloads
            .last()
            .map(|(table, reason)| format!("{table}: {reason}")),
        errors: Some((report.errors + lake.as_ref().map_or(0, |(_, lake)| lake.errors)) as i64),
        error_kind: last_error
            .as_ref()
            .map(|(kind, _)| kind.codes().name.to_owned()),
        last_error: last_error.map(|(_, message)| message),
        retry_at: retry_ms.map(|ms| ms * 1000),
        copying,
        maintained_at: lake
            .as_ref()
            .map_or(&report, |(_, lake)| lake)
            .maintained_ms
            .map(|ms| ms * 1000),
        batch_interval_ms: mirror
            .batch_interval()
            .map(|interval| interval.as_millis() as i64),
        flushed_version: lake.as_ref().map(|(_, lake)| lake.applied.0 as i64),
        unflushed_rows: lake.as_ref().map(|(link, _)| link.unflushed().0 as i64),
        back_pressure: back_pressure(mirror, state, pending, lag_ms),
        iceberg_version: mirror
            .iceberg()
            .and_then(|iceberg| iceberg.version)
            .map(|version| version.0 as i64),
        warnings: report.warnings_of(None),
        starvation,
        // Only a stored mirror has `last_commit_at`, and only the command counts restarts.
        last_commit_at: None,
        restarts: None,
    }
}

/// Returns a JSON object with the number of reloads for each reason that has occurred.
fn reload_counts(reloads: &Reloads) -> String {
    let counts = reloads
        .counts()
        .map(|(reason, count)| (reason.name(), count));
    Value::from_iter(counts).to_string()
}

fn reported_state(state: RunState) -> ReportedState {
    match state {
        RunState::Copying => ReportedState::Copying,
        RunState::Streaming => ReportedState::Streaming,
        RunState::CatchingUp => ReportedState::CatchingUp,
        RunState::Paused => ReportedState::Paused,
        RunState::Error => ReportedState::Error,
        RunState::Detached => ReportedState::Detached,
    }
}

fn is_advancing(state: RunState) -> bool {
    matches!(state, RunState::Streaming | RunState::CatchingUp)
}

/// Describes the backlog, if there is one. Writers are never blocked, because the backlog stays in
/// the store's log.
fn back_pressure(mirror: &Mirror, state: RunState, pending: usize, lag_ms: i64) -> Option<String> {
    if state != RunState::Paused && pending > 2 * mirror.settings().batch_size {
        return Some("more than two batches wait for the mirror".to_string());
    }
    let due = mirror.batch_interval().unwrap_or_default() + MAX_OVERDUE;
    if state != RunState::Paused && lag_ms as u128 > due.as_millis() {
        return Some(
            "a commit is overdue: the mirror is busy, or waits for its storage".to_string(),
        );
    }

    // Only a tiered mirror has flushes. `unflushed` gives the rows that its lake lacks, and since
    // when.
    let (link, _) = mirror.tiers()?;
    let (rows, since) = link.unflushed();
    let is_late = since.is_some_and(|since| since.elapsed() > link.rules().flush_interval * 2);
    if is_late || rows > 2 * link.rules().flush_rows {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_struct_has_a_field_for_each_column() {
        let row = fields(&MirrorRow::default());

        assert_eq!(row.len(), STATUS.columns.len());
    }
}
