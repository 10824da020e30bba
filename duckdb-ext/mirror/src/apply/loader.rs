//! Loads, renames and drops whole tables, together with their rejects and reserved names.
//!
//! - The *sink* writes the mirror's tables, either in a DuckDB database or in a DuckLake (a
//!   *lake*).
//! - *Rejects* are values that do not fit their column's type. The mirror has NULL in their place,
//!   and lists them in `_maniac_rejects`.
//! - A *retired* table is about to be dropped. A lake reuses it if the transaction creates its name
//!   again.
//! - A *history* is a table that keeps the earlier or deleted rows of a mapped table.
//! - A *stopped* table keeps its rows but receives no changes, because its mapping fails or it
//!   might reveal a concealed column.

use std::collections::HashSet;
use std::sync::Arc;

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::source::SourceTable;
use maniac_sink::Sink;

use crate::apply::context::Context;
use crate::apply::lake_load::load_from_lake;
use crate::apply::state::MirrorState;
use crate::apply::{history, history_columns};
use crate::load::copy::{CopyProgress, copy_table};
use crate::load::rejects::Rejects;
use crate::load::stats::WriteStats;

/// Is called when the load of a table starts, with the table's name and its row counter.
pub type LoadObserver<'a> = &'a dyn Fn(&str, Arc<CopyProgress>);

/// Creates and fills a table that does not exist in the sink or is retired, and updates its
/// history. `index` is the table's position in the state, and `at` the version to load.
pub(crate) fn load(
    cx: &mut Context,
    index: usize,
    at: Version,
    progress: &dyn Fn(Arc<CopyProgress>),
) -> Result<WriteStats> {
    let name = cx.state.tables[index].name.clone();
    cx.source_views
        .drop_conflicting_view(cx.sink.connection(), &name)?;
    cx.rejects.delete(cx.sink.connection(), &name)?;
    // The materialized views that read the table must be rebuilt.
    cx.state.views.table_reloaded(&name);
    if cx.state.tables[index].history().is_some() {
        let table = cx.state.tables.table(index);
        history_columns::widen_key_for_history(cx.sink.connection(), table)?;
    }
    // Only the hot tier of a tiered mirror can take the rows from a lake. Any other copies them
    // from the source.
    let copied = match load_from_lake(cx, index, at)? {
        Some(copied) => copied,
        None => {
            let table = cx.state.tables.table(index);
            copy_table(
                &mut *cx.sink,
                cx.source,
                cx.rejects,
                at,
                table,
                cx.options.on_mismatch,
                progress,
            )?
        }
    };
    let table = &cx.state.tables[index];
    tracing::info!(
        table = table.name,
        version = at.0,
        rows = copied.rows,
        "table loaded"
    );
    if copied.rejected > 0 {
        cx.rejects.mark(&table.name);
    }
    // The changed keys are unknown after a load, so `None` makes the history compare all rows.
    history::record(cx.sink, cx.state, index, at, None)?;
    Ok(copied)
}

/// Gives the rows and the rejects of a table another name.
pub(crate) fn rename(cx: &mut Context, table: &MirrorTable, to: &str) -> Result<()> {
    cx.source_views
        .drop_conflicting_view(cx.sink.connection(), to)?;
    cx.rejects.rename(cx.sink.connection(), &table.name, to)?;
    cx.sink.move_rows(table, to)
}

/// Retires a table by its name in the mirror, and releases the name.
pub(crate) fn drop_table(
    sink: &mut dyn Sink,
    state: &mut MirrorState,
    rejects: &Rejects,
    name: &str,
) -> Result<()> {
    state.tables.names().release(name);
    rejects.delete(sink.connection(), name)?;
    // The `true` says that the rows are right, so the mirrors of other branches that share them may
    // keep them.
    sink.retire_table(name, true)
}

/// Drops the mirror table of a source table, if that table has stopped.
pub(crate) fn drop_stopped(
    sink: &mut dyn Sink,
    state: &mut MirrorState,
    rejects: &Rejects,
    source: &str,
) -> Result<()> {
    match state.mapper.take_stopped(source) {
        Some(table) => drop_table(sink, state, rejects, &table),
        None => Ok(()),
    }
}

/// Drops the tables, stopped or not, that are not among `sources`.
pub(crate) fn drop_all_but(
    sink: &mut dyn Sink,
    state: &mut MirrorState,
    rejects: &Rejects,
    sources: &[SourceTable],
) -> Result<()> {
    let kept: HashSet<String> = sources
        .iter()
        .map(|source| source.name.to_ascii_lowercase())
        .collect();
    let mirrored = state
        .tables
        .iter()
        .map(|table| table.source.to_ascii_lowercase())
        .chain(state.mapper.stopped().keys().cloned());
    let obsolete: Vec<String> = mirrored.filter(|source| !kept.contains(source)).collect();
    for source in obsolete {
        drop_stopped(sink, state, rejects, &source)?;
        if let Some(table) = state.tables.take(&source) {
            drop_table(sink, state, rejects, &table.name)?;
        }
    }
    Ok(())
}
