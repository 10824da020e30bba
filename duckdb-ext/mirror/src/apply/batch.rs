//! Writes one batch: first its schema changes, then the tables that it loads, then its net changes.
//!
//! A batch is the commits that one transaction of the mirror applies. A table is *unfollowed* if
//! the commits lack its changed rows, and is *in pieces* if those are too many to decode at once.
//!
//! - The *sink* writes the mirror's tables, either in a DuckDB database or in a DuckLake (a
//!   *lake*).
//! - *Net changes* have one change for each key, which sums up all commits of a batch.
//! - A *stopped* table keeps its rows but receives no changes, because its mapping fails or it
//!   might reveal a concealed column.
//! - A *history* is a table that keeps the earlier or deleted rows of a mapped table.
//! - A *gap* is a range of versions of which a history has only the net change.
//! - *Rejects* are values that do not fit their column's type. The mirror has NULL in their place,
//!   and lists them in `_maniac_rejects`.
//! - To *widen* a column is to give it a type that holds all its values, which needs a reload of
//!   its table.
//! - *Drift* is a difference from the source that another client has caused by writing to the
//!   mirror's tables.
//! - A *retired* table is about to be dropped. A lake reuses it if the transaction creates its name
//!   again.

use std::collections::HashSet;

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::{Lineage, MirrorTable, OnMismatch, Step, Tables};
use maniac_model::schema::{Selection, plan};
use maniac_model::source::{Commit, SourceTable, TableChange};
use maniac_sink::netting::{NetTable, Nets};
use maniac_sink::state::VersionChange;
use maniac_sink::upsert::Outcome;
use maniac_sink::{Batch, Connection, Sink, repairs, versions};

use super::evolution_records as records;
use crate::apply::context::Context;
use crate::apply::recovery::Recovery;
use crate::apply::rows::RowChanges;
use crate::apply::state::MirrorState;
use crate::apply::{history, history_batch, loader, remap};
use crate::load::copy::widen;
use crate::load::expressions::bind;
use crate::load::narrow;
use crate::load::rejects::Rejects;
use crate::load::stats::WriteStats;

/// The work that remains of a batch after its schema changes.
struct RowPlan<'c> {
    rows: Vec<(String, NetTable)>,
    /// Tables to reload, because the commits do not contain their changes row by row.
    unfollowed: HashSet<&'c str>,
    /// Tables to create and load, by their lower-case source names.
    copies: HashSet<String>,
    /// Whether tables were altered or dropped.
    altered: bool,
}

impl<'c> RowPlan<'c> {
    /// Plans commits that do not change the schema.
    fn rows(commits: &'c [Commit], rows: Vec<(String, NetTable)>) -> RowPlan<'c> {
        let unfollowed = commits
            .iter()
            .flat_map(Commit::unfollowed)
            .map(String::as_str)
            .collect();
        RowPlan {
            rows,
            unfollowed,
            copies: HashSet::new(),
            altered: false,
        }
    }
}

/// Lets the sink prepare for a batch before its transaction.
pub(crate) fn prepare(
    sink: &mut dyn Sink,
    state: &mut MirrorState,
    commits: &[Commit],
    rows: &[(String, NetTable)],
) -> Result<()> {
    // Freeing dead rows and building indexes for views must happen between transactions.
    state.views.maintain_tables(sink);
    // Counts the changes of other tables for which a view looks up a row of `table` by its key.
    let view_lookups = |table: &MirrorTable| {
        let others = rows.iter().filter(|(source, _)| *source != table.source);
        let others = others.filter_map(|(source, net)| {
            let index = state.tables.position(source)?;
            Some((&state.tables[index], net))
        });
        others
            .filter(|(other, _)| state.views.joins_by_key(&other.name, table))
            .map(|(_, net)| net.changes.len())
            .sum()
    };
    let batch = Batch {
        commits,
        tables: &state.tables,
        view_lookups: &view_lookups,
    };
    sink.prepare(&batch)
}

/// Writes a batch in the current transaction. `rows` are its net changes, if already computed.
pub(crate) fn write(
    cx: &mut Context,
    commits: &[Commit],
    rows: Option<Vec<(String, NetTable)>>,
    recovery: &Recovery,
) -> Result<WriteStats> {
    let Some(last) = commits.last() else {
        return Ok(WriteStats::default());
    };
    let at = last.version;
    let tables_before = cx.state.tables.clone();
    let mapper_before = cx.state.mapper.clone();
    let mut stats = WriteStats::default();

    // A commit that stands for pruned or unreadable ones leaves a gap in all histories.
    let mut previous_version = cx.state.version;
    for commit in commits {
        if commit.spans_gap {
            cx.state.mapper.add_gaps(previous_version, commit.version);
        }
        previous_version = commit.version;
    }
    // A regular batch has several commits that neither alter nor reload a table with a history. Its
    // row versions are recorded together.
    let batches_histories =
        cx.state.mapper.has_histories() && history_batch::is_regular(cx.state, commits);

    // Apply the schema changes.
    let changes = commits
        .iter()
        .flat_map(|commit| commit.schema.as_deref().unwrap_or_default());
    for table in changes.filter_map(|change| change.after.as_ref()) {
        cx.source_views
            .drop_conflicting_view(cx.sink.connection(), &table.name)?;
    }
    let RowPlan {
        rows: mut netted,
        unfollowed,
        copies,
        altered,
    } = match rows {
        // The caller nets the rows beforehand only if the batch has no schema change.
        Some(rows) => RowPlan::rows(commits, rows),
        None => apply_schema_changes(cx, commits, recovery)?,
    };
    // Stop the tables whose mappings failed in an earlier attempt at this batch. They keep their
    // names.
    for (source, reason) in recovery.failed_mappings() {
        if cx.state.tables.position(source).is_some() {
            cx.state.stop(source, source, reason);
        }
    }

    // Load the tables that the schema changes have created or could not alter.
    let mut indexes: Vec<usize> = copies
        .iter()
        .filter_map(|source| cx.state.tables.position(source))
        .collect();
    indexes.sort_unstable();
    for index in indexes {
        narrow_columns(
            cx.sink.connection(),
            cx.state,
            cx.options.on_mismatch,
            index,
            commits,
            at,
        )?;
        // No caller watches the progress of a load inside a batch.
        stats += loader::load(cx, index, at, &|_| {})?;
    }

    // Write the net changes of each table, or reload the table if that is impossible.
    let mut copied = copies;
    let keeps_schema = commits.iter().all(|commit| commit.schema.is_none());
    // An unfollowed table needs an entry too, so that the loop below reloads it.
    for name in &unfollowed {
        if !netted.iter().any(|(table, _)| table == name) {
            netted.push((name.to_string(), NetTable::default()));
        }
    }
    for (name, mut changes) in netted {
        // The table is not mirrored, or has stopped.
        let Some(index) = cx.state.tables.position(&name) else {
            continue;
        };
        let has_history_rows = batches_histories
            && history_batch::record(
                cx.sink,
                cx.state,
                cx.rejects,
                cx.options.on_mismatch,
                index,
                commits,
            )?;
        let has_pieces = commits
            .iter()
            .any(|commit| commit.in_pieces.contains(&name));
        // A changed row whose key contains NULL cannot be looked up, so its table must be reloaded.
        let is_unkeyed = commits.iter().any(|commit| commit.unkeyed.contains(&name));
        let pieces = if has_pieces && !is_unkeyed {
            cx.source.table_changes(cx.state.version, at, &name)?
        } else {
            None
        };

        // A table is `unfollowed` if its changes have a NULL key or cost more to apply than a
        // reload.
        let is_unfollowed = unfollowed.contains(name.as_str()) && pieces.is_none();
        // Rows are written by column position, so a table that another client has altered must be
        // reloaded.
        let table = &cx.state.tables[index];
        let has_drifted =
            recovery.has_drifted(&table.source) || (!is_unfollowed && !cx.sink.is_intact(table));
        let has_narrowed = narrow_columns(
            cx.sink.connection(),
            cx.state,
            cx.options.on_mismatch,
            index,
            commits,
            at,
        )?;
        let mut needs_reload = has_narrowed || is_unfollowed;
        // A table is bloated if the changes would leave it with too many dead rows.
        if !needs_reload && !has_drifted && cx.sink.is_bloated(&cx.state.tables[index], &changes)? {
            // Replace a bloated table between batches if possible, and reload it now otherwise.
            needs_reload = !records::copy_in_background(cx.sink, cx.state, index)?;
        }

        let row_changes = RowChanges {
            index,
            at,
            keeps_schema,
        };
        let is_in_pieces = pieces.is_some();
        // `Unsuitable` means that the rows are sound but the table must be reloaded, and `Diverged`
        // that its rows are wrong.
        let outcome = if needs_reload {
            Outcome::Unsuitable
        } else if has_drifted {
            Outcome::Diverged
        } else if let Some(pieces) = pieces {
            row_changes.write_pieces(cx, pieces, &mut stats)?
        } else {
            row_changes.write(cx, &mut changes, &mut stats)?
        };
        if outcome != Outcome::Applied {
            stats += reload(cx, index, at, outcome)?;
            copied.insert(name);
        } else if is_in_pieces {
            // The keys of the pieces are gone, so a history compares the whole table.
            history::record(cx.sink, cx.state, index, at, None)?;
        } else if cx.state.tables[index].history().is_some() && !has_history_rows {
            // The batch's row versions were not recorded above, so compare the changed keys with
            // the history.
            history::record(cx.sink, cx.state, index, at, Some(&changes.keys(|_| true)))?;
        }
    }

    // Update the histories of dropped tables, and the materialized views.
    cx.sink.drop_retired()?;
    history::close_dropped(
        cx.sink.connection(),
        cx.state,
        &tables_before,
        &mapper_before,
        at,
    )?;
    // `unlike` yields the tables that are missing or different in its argument. If a table has
    // appeared, disappeared or changed its definition, the views are planned again.
    let reshaped = cx.state.tables.unlike(&tables_before).next().is_some()
        || tables_before.unlike(&cx.state.tables).next().is_some();
    let has_recreated_view =
        cx.state
            .views
            .finish(&mut *cx.sink, &cx.state.tables, reshaped, at)?;

    // Record the new version, and the metadata that has changed. `take_created` is true if this
    // batch has created the rejects table, which is a schema change too.
    stats.altered = cx.rejects.take_created()
        || altered
        || reshaped
        || has_recreated_view
        || !copied.is_empty()
        || !cx.state.mapper.is_unchanged_since(&mapper_before);
    // This fails if another process has taken the mirror over, or has applied the batch already.
    cx.sink.advance(
        VersionChange {
            from: cx.state.version,
            to: at,
            time_ms: last.time_ms,
        },
        stats.altered,
    )?;
    cx.write_tables(&tables_before)?;
    cx.sink.set_commit_message(&versions(commits), Some(at))?;
    cx.state.version = at;
    Ok(stats)
}

/// Reloads a table whose changes could not be written, for the reason that `outcome` gives.
fn reload(cx: &mut Context, index: usize, at: Version, outcome: Outcome) -> Result<WriteStats> {
    let mut stats = WriteStats::default();
    // The mirrors of other branches may share this table's rows, and can keep them only if they are
    // right.
    let has_valid_rows = outcome != Outcome::Diverged;
    cx.sink
        .retire_table(&cx.state.tables[index].name, has_valid_rows)?;
    match outcome {
        // These columns have values that do not fit their types.
        Outcome::Mismatches(columns) => {
            stats.widened = columns.len() as u64;
            let Connection {
                session, target, ..
            } = cx.sink.connection();
            let table = cx.state.tables.table(index);
            widen(
                session,
                target,
                cx.source,
                at,
                table,
                &columns,
                cx.options.on_mismatch,
            )?;
        }
        Outcome::Diverged | Outcome::Clashed => {
            let reason = if outcome == Outcome::Clashed {
                "a batch has found several rows with one key"
            } else {
                "a batch has found other rows or columns than it expected"
            };
            repairs::report(cx.sink.target(), &cx.state.tables[index].name, reason);
            stats.repaired = 1;
        }
        Outcome::Applied | Outcome::Unsuitable => {}
    }
    stats += loader::load(cx, index, at, &|_| {})?;
    Ok(stats)
}

/// Narrows the columns that no longer need a wider type. Returns true if the table needs a reload.
fn narrow_columns(
    Connection {
        session,
        target,
        source,
        ..
    }: &Connection,
    state: &mut MirrorState,
    on_mismatch: OnMismatch,
    index: usize,
    commits: &[Commit],
    at: Version,
) -> Result<bool> {
    let mut has_narrowed = false;
    // A wider numeric type is harmless unless it has stopped a view, and a history may need it.
    let of_any_type = state.views.has_stopped() && state.tables[index].history().is_none();
    for column in narrow::candidates(&state.tables[index], commits, of_any_type) {
        // A column is narrowed only under the policies that widen all columns.
        let policy = on_mismatch.of(&state.tables[index].columns[column]);
        if !matches!(policy, OnMismatch::Widen | OnMismatch::Round) {
            continue;
        }
        // `None` means that the column still has a value which needs the wide type.
        let Some(narrow) = narrow::narrowed(&**source, at, &state.tables[index], column)? else {
            continue;
        };
        let table = state.tables.table(index);
        table.columns[column] = narrow;
        // The types of a mapping's computed columns may depend on this column, so infer them again.
        bind(session, target, table)?;
        has_narrowed = true;
    }
    Ok(has_narrowed)
}

/// Applies the batch's schema changes, except to tables that will be loaded, and nets its rows.
fn apply_schema_changes<'c>(
    cx: &mut Context,
    commits: &'c [Commit],
    recovery: &Recovery,
) -> Result<RowPlan<'c>> {
    let mut nets = Nets::default();
    let mut unfollowed = HashSet::new();
    let mut copies = HashSet::new();
    let mut altered = false;
    let mut previous = cx.state.version;
    for commit in commits {
        let all_changes = commit.schema.as_deref().unwrap_or_default();
        let selection = &cx.options.selection;
        if !all_changes.is_empty() && !selection.exclude.is_empty() {
            let earlier = cx.source.tables(previous)?;
            cx.state
                .mapper
                .follow_exclusions(selection, &earlier, all_changes);
        }
        let mut changes = selected_changes(cx.state.mapper.lineage(), selection, all_changes);
        records::end_for_renamed_tables(cx.sink, cx.state, cx.rejects, &changes)?;
        // Mappings move to the tables that succeed theirs. `successors` pairs the old and new
        // source names.
        let successors = remap::follow_migration(cx, &changes, previous, commit.version)?;
        previous = commit.version;
        let has_renames = successors.iter().any(|(old, new)| old != new);
        let tables_before_renames = has_renames.then(|| cx.state.tables.clone());
        let mapped = remap::map_changes(
            cx.sink,
            cx.state,
            cx.rejects,
            &mut changes,
            recovery.failed_mappings(),
        )?;
        // A new or renamed table must not take the name of another object, such as a history.
        reserve_existing_names(cx.sink, &mut cx.state.tables, &changes);

        // The rejects table contains table and column names, which a reload brings up to date.
        let rejects = &cx.rejects;
        let sink = &cx.sink;
        let must_reload = |table: &MirrorTable| {
            recovery.is_alter_refused()
                || rejects.may_have(&table.name)
                || !sink.can_alter(&table.name)
        };
        let reserved = cx.sink.target().reserved_names();
        let steps = plan(
            &mut cx.state.tables,
            &mut copies,
            &changes,
            &mapped,
            &must_reload,
            &reserved,
        );

        // A table with earlier row changes in this batch is now dropped or reloaded.
        for before in changes.iter().filter_map(|change| change.before.as_deref()) {
            nets.discard(before);
            unfollowed.remove(before);
        }
        altered |= !steps.is_empty();
        for step in steps.iter() {
            apply_step(cx.sink, cx.state, cx.rejects, step)?;
        }
        if let Some(before) = tables_before_renames {
            remap::record_renames(cx.sink, cx.state, &before, successors)?;
        }

        // A table that will be loaded needs no row changes, so leave them out.
        let is_copied = |name: &str| copies.contains(&name.to_ascii_lowercase());
        for changes in &commit.tables {
            if !is_copied(&changes.table) {
                nets.add(changes);
            }
        }
        unfollowed.extend(
            commit
                .unfollowed()
                .map(String::as_str)
                .filter(|name| !is_copied(name)),
        );
    }
    Ok(RowPlan {
        rows: nets.finish(),
        unfollowed,
        copies,
        altered,
    })
}

/// Prevents new or renamed tables from taking the name of an existing object, such as a history.
fn reserve_existing_names(sink: &dyn Sink, tables: &mut Tables, changes: &[TableChange]) {
    let has_new_name = |change: &&TableChange| {
        change.before.as_ref() != change.after.as_ref().map(|after| &after.name)
    };
    for SourceTable { name, .. } in changes
        .iter()
        .filter(has_new_name)
        .filter_map(|change| change.after.as_ref())
    {
        // A retired table is still visible, but its name is about to become free.
        if tables.names().is_free(name)
            && sink.connection().has_table(name)
            && !sink.is_retired(name)
        {
            tables.names().keep(name);
        }
    }
}

/// Treats a table whose new name is outside the selection as dropped.
fn selected_changes(
    lineage: &Lineage,
    selection: &Selection,
    changes: &[TableChange],
) -> Vec<TableChange> {
    let selected = |change: &TableChange| {
        let after = change
            .after
            .clone()
            .filter(|table| lineage.selects(selection, table));
        TableChange {
            before: change.before.clone(),
            after,
        }
    };
    changes.iter().map(selected).collect()
}

/// Runs one DDL step, after updating the views and the rejects that depend on its table.
fn apply_step(
    sink: &mut dyn Sink,
    state: &mut MirrorState,
    rejects: &Rejects,
    step: &Step,
) -> Result<()> {
    // The views that read a changed or dropped table must be rebuilt.
    if let Some(table) = step.changed() {
        state.views.table_reloaded(table);
    }
    if let Step::Drop { table } = step {
        rejects.delete(sink.connection(), table)?;
    }
    sink.alter(step)
}

/// Returns the source names of the batch's tables that another client has dropped or altered.
pub(crate) fn drifted_tables(
    sink: &dyn Sink,
    tables: &Tables,
    commits: &[Commit],
) -> HashSet<String> {
    let names = commits.iter().flat_map(Commit::changed_tables);
    let indexes: HashSet<usize> = names.filter_map(|name| tables.position(name)).collect();
    let changed = indexes.into_iter().map(|index| &tables[index]);
    changed
        .filter(|table| !sink.is_intact(table))
        .map(|table| table.source.clone())
        .collect()
}
