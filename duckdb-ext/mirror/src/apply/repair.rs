//! Repairs drift, which is any change that another client has made to a mirror's tables.
//!
//! Data tables are reloaded from the source. Metadata tables are rewritten from memory.
//!
//! - The *state row* stores a mirror's applied version, its options and its owner.
//! - A *stopped* table keeps its rows but receives no changes, because its mapping fails or it
//!   might reveal a concealed column.
//! - A *retired* table is about to be dropped. A lake reuses it if the transaction creates its name
//!   again.

use std::collections::HashSet;

use maniac_model::error::Result;
use maniac_model::schema::{COLUMNS_TABLE, REJECTS_TABLE, STATE_TABLE, Tables};
use maniac_model::sql::sql;
use maniac_sink::{Connection, Drift, repairs, state};

use crate::apply::context::Context;
use crate::apply::loader;
use crate::apply::loader::LoadObserver;
use crate::apply::recovery::FailedMappings;

/// Repairs drift between two batches. Returns the number of recreated tables. `drift` has the
/// source names of the tables to reload.
pub(crate) fn while_running(cx: &mut Context, drift: &Drift) -> Result<u64> {
    // Writing the unchanged version fails if another process has taken the mirror over.
    state::write_version(cx.sink.connection(), cx.state.version)?;
    let stored = cx.state.tables.clone();
    let repaired = reload_tables(cx, drift, &|_, _| {})?;
    cx.write_tables(&stored)?;
    cx.set_commit_message(&format!("repaired at version {}", cx.state.version))?;
    Ok(repaired)
}

/// Reloads tables that drifted while the mirror was detached. `stored` is their stored metadata.
pub(crate) fn on_attach(
    cx: &mut Context,
    drifted: &HashSet<String>,
    failed_mappings: &FailedMappings,
    stored: &Tables,
    progress: LoadObserver,
) -> Result<()> {
    // These mappings have failed in an earlier attempt at this transaction.
    for (source, reason) in failed_mappings {
        cx.state.stop(source, source, reason);
    }
    // Writing the unchanged version fails if another process has taken the mirror over.
    state::write_version(cx.sink.connection(), cx.state.version)?;
    reload_tables(cx, drifted, progress)?;
    cx.write_tables(stored)?;
    if !cx.state.mapper.stopped().is_empty() {
        cx.state.mapper.mark_changed();
    }
    cx.set_commit_message(&format!("repaired at version {}", cx.state.version))
}

/// Reloads tables by their source names, and returns their number.
fn reload_tables(
    cx: &mut Context,
    drifted: &HashSet<String>,
    progress: LoadObserver,
) -> Result<u64> {
    let has_drifted = |index: &usize| drifted.contains(&cx.state.tables[*index].source);
    let indexes: Vec<usize> = (0..cx.state.tables.len()).filter(has_drifted).collect();
    for index in &indexes {
        let name = cx.state.tables[*index].name.clone();
        repairs::report(cx.sink.target(), &name, "it has drifted from its source");
        // The `false` says that the rows are wrong, so the mirrors of other branches must not keep
        // sharing them.
        cx.sink.retire_table(&name, false)?;
        loader::load(cx, *index, cx.state.version, &|counter| {
            progress(&name, counter)
        })?;
    }
    Ok(indexes.len() as u64)
}

/// Recreates the internal tables. The caller must refill the columns table.
pub(crate) fn recreate_internal_tables(cx: &Context) -> Result<()> {
    let Connection {
        session, target, ..
    } = cx.sink.connection();
    repairs::report(target, STATE_TABLE, "the mirror's metadata is incomplete");
    for table in [STATE_TABLE, COLUMNS_TABLE, REJECTS_TABLE] {
        session.run(&sql!("DROP TABLE IF EXISTS {}", target.table(table)))?;
    }
    state::create(cx.sink.connection(), cx.state.version, cx.options)
}
