//! Replays into a history the commits that it has missed while its table was stopped.
//!
//! The replay starts from the last version before which that is impossible, because commits were
//! pruned, or the table had other columns or types. The history has a gap only up to that version.
//! The value that had stopped the table is recorded as NULL.

use std::sync::Arc;

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{MirrorTable, OnMismatch, fit};
use maniac_model::source::{Commit, Commits, Source, Value};
use maniac_model::sql::{Sql, sql};
use maniac_sink::copy_cost::is_large;

use super::context::Context;
use super::copy::CopyJob;
use crate::history::commits::{self, Recorded};
use crate::history::rows;
use crate::read::table_filter;

/// Holds the mapped rows of an earlier version.
const PAST_ROWS: &str = "temp.main._maniac_past_rows";
/// The memory limit for the changes that one set of statements records.
const MAX_PENDING_BYTES: usize = 64 << 20;

/// Replays the commits up to `at` for the table at `index`, which has just been loaded.
pub(crate) fn record(cx: &mut Context, index: usize, at: Version) -> Result<()> {
    let table = cx.state.tables[index].clone();
    let Some(history) = table.history() else {
        return Ok(());
    };
    let Some(after) = cx.state.mapper.interrupted_after(&history.name) else {
        return Ok(());
    };
    if after >= at || !cx.sink.connection().has_table(&history.name) {
        return Ok(());
    }
    if !cx.source.is_cached(after) {
        cx.source.fetch_history()?;
    }

    let start = find_start(cx, &table, after, at)?;
    if !start.skips_changes {
        cx.state.mapper.close_gap(&history.name, after, false);
    }
    if start.version >= at {
        return Ok(());
    }
    compare_at(cx, index, start.version)?;

    let mut pending = Vec::new();
    let mut pending_bytes = 0;
    let mut reader = CommitReader::open(cx, &table, start.version, at)?;
    while let Some(commit) = reader.next()? {
        // The changes of a large commit were not decoded, so compare all rows after it.
        if commit.unfollowed().any(|name| *name == table.source) {
            record_commits(cx, index, &std::mem::take(&mut pending))?;
            compare_at(cx, index, commit.version)?;
        } else if commit.rows_of(&table.source).next().is_some() {
            pending_bytes += commit.memory();
            pending.push(commit);
        }
        if pending_bytes > MAX_PENDING_BYTES {
            record_commits(cx, index, &std::mem::take(&mut pending))?;
            pending_bytes = 0;
        }
    }
    record_commits(cx, index, &pending)
}

/// Reads the commits of a range, and decodes the changes of one table unless they are large.
struct CommitReader<'t> {
    commits: Box<dyn Commits>,
    table: &'t MirrorTable,
    until: Version,
}

impl<'t> CommitReader<'t> {
    fn open(cx: &Context, table: &'t MirrorTable, after: Version, until: Version) -> Result<Self> {
        Ok(CommitReader {
            commits: cx.source.commits(after, table_filter(cx.options))?,
            table,
            until,
        })
    }

    fn next(&mut self) -> Result<Option<Commit>> {
        let source = &self.table.source;
        let commit =
            (self.commits).next(&mut |_, name, extent| source == name && !is_large(extent))?;
        Ok(commit.filter(|commit| commit.version <= self.until))
    }
}

/// The version after which all commits can be replayed.
struct Start {
    version: Version,
    /// True if the table has changed between the history's last version and this one.
    skips_changes: bool,
}

fn find_start(cx: &Context, table: &MirrorTable, after: Version, at: Version) -> Result<Start> {
    let retained = first_retained(cx.source, after, at)?;
    let mut start = Start {
        version: retained,
        skips_changes: retained > after,
    };
    if retained == at {
        return Ok(start);
    }
    let mapper = &cx.state.mapper;
    let mut has_changed = start.skips_changes;
    let mut reader = CommitReader::open(cx, table, retained, at)?;
    while let Some(commit) = reader.next()? {
        let is_unknown = commit.spans_gap || commit.unreadable.is_some();
        // An inherited history may have such a commit, and a resync may have passed it.
        let is_past =
            commit.version.0 <= mapper.histories_at() || commit.time_ms < mapper.resynced_ms();
        if is_unknown || is_past || needs_other_definition(table, &commit) {
            start = Start {
                version: commit.version,
                skips_changes: has_changed || is_unknown || is_past,
            };
            has_changed = true;
        }
        has_changed |= commit.changed_tables().any(|name| *name == table.source);
    }
    Ok(start)
}

/// Returns the first version from `after` to `at` whose later commits the store retains.
fn first_retained(source: &dyn Source, after: Version, at: Version) -> Result<Version> {
    let is_retained = |version| match source.tables(version).and(source.pending(version, 1)) {
        // A pruned range counts as one commit, which has no time.
        Ok((_, time_ms)) => Ok(time_ms.is_some()),
        Err(Error::HistoryPruned(_)) => Ok(false),
        Err(error) => Err(error),
    };
    if is_retained(after)? {
        return Ok(after);
    }
    let mut pruned = after;
    let mut retained = at;
    while pruned.next() < retained {
        let middle = Version(pruned.0.midpoint(retained.0));
        if is_retained(middle)? {
            retained = middle;
        } else {
            pruned = middle;
        }
    }
    Ok(retained)
}

/// Returns true if the table has other columns before a commit, or needs a wider type around it.
fn needs_other_definition(table: &MirrorTable, commit: &Commit) -> bool {
    let mut schema_changes = commit.schema.iter().flatten();
    let redefines = schema_changes.any(|change| {
        let after = change.after.as_ref();
        after.is_some_and(|after| after.name == table.source)
    });
    let needs_wider_type = |index: usize, value: &Value| {
        let column = &table.columns[index];
        let is_stray = matches!(value, Value::Text(_) | Value::Blob(_))
            && OnMismatch::Stop.keeps_numbers(column)
            && !table.in_key(index);
        let becomes_null = is_stray || OnMismatch::Stop.rejects(table, index, value);
        fit(value, column.column_type).is_none() && !becomes_null
    };
    let has_wider_value = commit.rows_of(&table.source).any(|change| {
        (0..table.columns.len()).any(|index| {
            let mut values = change
                .old_value(index)
                .into_iter()
                .chain(change.new_value(index));
            values.any(|value| needs_wider_type(index, value))
        })
    });
    redefines || has_wider_value
}

/// Records the difference between the history and the source's rows at a version.
fn compare_at(cx: &mut Context, index: usize, version: Version) -> Result<()> {
    let table = &cx.state.tables[index];
    let Some(projection) = &table.projection else {
        return Ok(());
    };
    let scan = cx.source.scan(version, &table.source)?;
    let job = Arc::new(CopyJob::of_rows(scan, table, OnMismatch::Null));
    let session = cx.sink.session();
    let (_handle, from) = job.register(session);
    let bulk = session.activity().bulk_work();
    session.run(&sql!(
        "CREATE OR REPLACE TEMP TABLE {PAST_ROWS} AS FROM {}",
        projection.table_of(&from)
    ))?;
    drop(bulk);
    rows::record_from(
        cx.sink,
        cx.state,
        index,
        version,
        None,
        &Sql::new(PAST_ROWS),
    )?;
    cx.sink.session().run(&sql!("DROP TABLE {PAST_ROWS}"))?;
    Ok(())
}

fn record_commits(cx: &mut Context, index: usize, pending: &[Commit]) -> Result<()> {
    let Some(last) = pending.last() else {
        return Ok(());
    };
    match commits::record(
        cx.sink,
        cx.state,
        cx.rejects,
        OnMismatch::Null,
        index,
        pending,
    )? {
        Recorded::Done => Ok(()),
        Recorded::KeysClash(_) if pending.len() > 1 => {
            let mut single_commits = pending.chunks(1);
            single_commits.try_for_each(|commit| record_commits(cx, index, commit))
        }
        Recorded::Widened | Recorded::KeysClash(_) => compare_at(cx, index, last.version),
    }
}
