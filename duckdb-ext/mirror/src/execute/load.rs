//! Loads whole tables.

use std::sync::Arc;

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::reload::ReloadReason;
use maniac_sink::{Connection, OldRows, Operation, repairs};

use super::context::Context;
use super::copy::{CopyProgress, copy_table, widen};
use super::lake_load::load_from_lake;
use super::stats::WriteStats;
use crate::history::columns::widen_key_for_history;

/// Is called when the load of a table starts, with the table's name and its row counter.
pub type LoadObserver<'a> = &'a dyn Fn(&str, Arc<CopyProgress>);

/// Creates and fills a table that does not exist in the sink or is retired. `index` is the table's
/// position in the state, and `at` the version to load.
pub(super) fn load(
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
        widen_key_for_history(cx.sink.connection(), table)?;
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
        table = table.name.as_str(),
        version = at.0,
        rows = copied.rows,
        "table loaded"
    );
    if copied.rejected > 0 {
        cx.rejects.mark(&table.name);
    }
    Ok(copied)
}

/// Retires a table that is about to be reloaded, and reports the reload if it is a repair.
pub(super) fn retire(cx: &mut Context, index: usize, reason: ReloadReason) -> Result<WriteStats> {
    let name = &cx.state.tables[index].name;
    let (rows, fault) = match reason {
        ReloadReason::Drift => (OldRows::Invalid, Some("it has drifted from its source")),
        // The rows with other keys are right.
        ReloadReason::DuplicateKey => (
            OldRows::Valid,
            Some("a batch has found several rows with one key"),
        ),
        _ => (OldRows::Valid, None),
    };
    // A table also looks wrong while its database is detached.
    let target = cx.sink.target();
    if fault.is_some() && !target.is_attached(&cx.sink.connection().session)? {
        return Err(Error::input(format!(
            "{} is detached: attach it again, and the mirror resumes",
            target.catalog
        )));
    }
    cx.sink.execute(Operation::Retire(name, rows))?;

    let mut stats = WriteStats::default();
    if let Some(fault) = fault {
        repairs::report(cx.sink.target(), name, fault);
        stats.repaired = 1;
    }
    Ok(stats)
}

/// Gives columns of a table types that hold all their values at the version `at`. The caller must
/// then reload the table.
pub(super) fn widen_columns(
    cx: &mut Context,
    index: usize,
    columns: &[usize],
    at: Version,
) -> Result<WriteStats> {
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
        columns,
        cx.options.on_mismatch,
    )?;
    Ok(WriteStats {
        widened: columns.len() as u64,
        ..WriteStats::default()
    })
}
