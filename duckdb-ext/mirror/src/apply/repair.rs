//! Repairs drift, which is any change that another client has made to a mirror's tables.
//!
//! Data tables are reloaded from the source. Metadata tables are rewritten from memory.

use std::collections::HashSet;

use maniac_model::error::Result;
use maniac_model::schema::{COLUMNS_TABLE, REJECTS_TABLE, STATE_TABLE, Tables};
use maniac_model::sql::sql;
use maniac_sink::{Connection, Drift, Sink, state};

use crate::apply::context::Context;
use crate::apply::loader;
use crate::apply::loader::Progress;
use crate::apply::recovery::FailedMappings;
use crate::apply::state::MirrorState;
use crate::load::rejects::Rejects;

/// Returns the drift that the sink reports, including the tables whose rejects are lost.
pub fn find_drift(sink: &mut dyn Sink, state: &MirrorState, rejects: &Rejects) -> Result<Drift> {
    let mut drift = sink.find_drift(&state.tables, state.version)?;
    if drift.rejects {
        let tables = state.tables.iter().filter(|table| rejects.may_have(&table.name));
        drift.tables.extend(tables.map(|table| table.source.clone()));
    }
    Ok(drift)
}

/// Repairs drift between two batches. Returns the number of recreated tables.
pub fn while_running(cx: &mut Context, drift: &Drift) -> Result<u64> {
    cx.sink.check_owner()?;
    let mut repaired = recreate_internal_tables(cx, drift.metadata, drift.rejects)?;
    let stored = if drift.metadata { Tables::default() } else { cx.state.tables.clone() };
    repaired += reload_tables(cx, &drift.tables, &|_, _| {})?;
    state::persist_watermark(cx.sink.connection(), cx.state.version, false)?;
    cx.write_tables(&stored)?;
    cx.set_commit_message(&format!("repaired after a flush at version {}", cx.state.version))?;
    Ok(repaired)
}

/// Reloads tables that drifted while the mirror was detached. `stored` is their stored metadata.
pub fn on_attach(
    cx: &mut Context,
    drifted: &HashSet<String>,
    failed: &FailedMappings,
    stored: &Tables,
    progress: Progress,
) -> Result<()> {
    for (source, reason) in failed {
        cx.state.stop(source, source, reason);
    }
    state::persist_watermark(cx.sink.connection(), cx.state.version, false)?;
    reload_tables(cx, drifted, progress)?;
    cx.write_tables(stored)?;
    if !cx.state.mapper.stopped().is_empty() {
        cx.state.mapper.write(cx.sink)?;
    }
    cx.set_commit_message(&format!("repaired at version {}", cx.state.version))
}

/// Reloads tables by their source names, and returns their number.
fn reload_tables(cx: &mut Context, drifted: &HashSet<String>, progress: Progress) -> Result<u64> {
    let has_drifted = |index: &usize| drifted.contains(&cx.state.tables[*index].source);
    let indexes: Vec<usize> = (0..cx.state.tables.len()).filter(has_drifted).collect();
    for index in &indexes {
        let name = cx.state.tables[*index].name.clone();
        tracing::warn!(table = name, "the table has drifted from its source");
        cx.sink.drop_table(&name, false)?;
        loader::load(cx, *index, cx.state.version, &|counter| progress(&name, counter))?;
    }
    Ok(indexes.len() as u64)
}

/// Recreates internal tables and returns their number. The caller must refill the columns table.
pub fn recreate_internal_tables(cx: &Context, metadata: bool, rejects: bool) -> Result<u64> {
    let Connection { session, target, .. } = cx.sink.connection();
    let drop_table = |name: &str| session.run(&sql!("DROP TABLE IF EXISTS {}", target.table(name)));
    let mut renewed = 0;
    if metadata {
        tracing::warn!("recreating the mirror's metadata tables");
        drop_table(STATE_TABLE)?;
        drop_table(COLUMNS_TABLE)?;
        state::create(cx.sink.connection(), cx.state.version, cx.options)?;
        renewed += 2;
    }
    if rejects {
        drop_table(REJECTS_TABLE)?;
        Rejects::create(session, target)?;
        renewed += 1;
    }
    Ok(renewed)
}
