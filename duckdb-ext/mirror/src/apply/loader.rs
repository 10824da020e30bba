//! Loads, renames and drops whole tables, together with their rejects and reserved names.

use std::collections::HashSet;
use std::sync::Arc;

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::Step;
use maniac_model::source::SourceTable;
use maniac_sink::Connection;

use crate::apply::context::Context;
use crate::apply::history;
use crate::load::copy::{CopyProgress, copy_table};
use crate::load::stats::WriteStats;

/// Is called when the load of a table starts, with the table's name and its row counter.
pub type Progress<'a> = &'a dyn Fn(&str, Arc<CopyProgress>);

/// Creates and fills a table that does not exist in the sink, and updates its history.
pub fn load(cx: &mut Context, index: usize, at: Version, progress: &dyn Fn(Arc<CopyProgress>)) -> Result<WriteStats> {
    let table = cx.state.tables.table(index);
    let Connection { session, target, .. } = cx.sink.connection();
    cx.source_views.drop_conflicting_view(session, target, &table.name)?;
    cx.rejects.delete(session, target, &table.name)?;
    let on_mismatch = cx.options.on_mismatch;
    let copied = copy_table(&mut *cx.sink, cx.source, cx.rejects, at, table, on_mismatch, progress)?;
    cx.state.views.table_reloaded(&table.name);
    tracing::info!(table = table.name, version = at.0, rows = copied.rows, "table loaded");
    if copied.rejected > 0 {
        cx.rejects.mark(&table.name);
    }
    history::record(cx, index, at, None)?;
    Ok(copied)
}

pub fn rename(cx: &mut Context, from: &str, to: &str) -> Result<()> {
    let Connection { session, target, .. } = cx.sink.connection();
    cx.source_views.drop_conflicting_view(session, target, to)?;
    cx.rejects.rename(session, target, from, to)?;
    cx.sink.alter(&Step::RenameTable { from: from.to_string(), to: to.to_string() })
}

/// Drops a table by its name in the mirror, and releases the name.
pub fn drop_table(cx: &mut Context, name: &str) -> Result<()> {
    cx.state.tables.names().release(name);
    let Connection { session, target, .. } = cx.sink.connection();
    cx.rejects.delete(session, target, name)?;
    cx.sink.drop_table(name, true)
}

/// Drops the mirror table of a source table, if that table has stopped.
pub fn drop_stopped(cx: &mut Context, source: &str) -> Result<()> {
    cx.state.mapper.take_stopped(source).map_or(Ok(()), |table| drop_table(cx, &table))
}

/// Drops the tables, stopped or not, that are not among `sources`.
pub fn drop_all_but(cx: &mut Context, sources: &[SourceTable]) -> Result<()> {
    let kept: HashSet<String> = sources.iter().map(|source| source.name.to_ascii_lowercase()).collect();
    let known = cx
        .state
        .tables
        .iter()
        .map(|table| table.source.to_ascii_lowercase())
        .chain(cx.state.mapper.stopped().keys().cloned());
    for source in known.filter(|source| !kept.contains(source)).collect::<Vec<_>>() {
        drop_stopped(cx, &source)?;
        cx.state.tables.take(&source).map_or(Ok(()), |table| drop_table(cx, &table.name))?;
    }
    Ok(())
}
