//! Keeps a backup of the hot tier's definition and histories in the lake, and gives the lake the
//! hot tier's partitioned views.
//!
//! The *definition* is what cannot be derived from the source: the mappings, the materialized views
//! and the lineage of tables. With the backup, the lake alone can replace a lost native database.
//!
//! - A *tiered* mirror consists of two mirrors: the *lake tier* has all rows in a DuckLake, and the
//!   *hot tier* has the recent rows and changes in native DuckDB tables.
//! - A *history* is a table that keeps the earlier or deleted rows of a mapped table.
//! - `Applier::reconcile` reads the mirror's state again if a failed transaction may have
//!   committed.

use std::sync::Arc;

use maniac_model::error::Result;
use maniac_model::schema::{BACKUP_TABLE, STATE_TABLE};
use maniac_sink::{Connection, Sink, Target, state};
use maniac_views::{Functions, ViewDefinitions};

use crate::apply::applier::Applier;
use crate::apply::history;
use crate::apply::state::MirrorState;
use crate::predecessor::Definition;

/// Updates the backup in the applier's lake. It does nothing until the hot tier exists.
pub(crate) fn update(applier: &mut Applier, hot: &Target) -> Result<()> {
    applier.reconcile()?;
    if hot.columns(applier.sink().session(), STATE_TABLE).is_none() {
        return Ok(());
    }
    let has_changed = applier.transaction(|cx| write_backup(cx.sink, cx.state, hot))?;
    if has_changed {
        applier.committed_schema_change();
    }
    adopt_partitioned_views(applier, hot)
}

/// Defines the hot tier's partitioned views in the lake. The lake tier maintains them itself, so
/// that each snapshot has them at its own version.
fn adopt_partitioned_views(applier: &mut Applier, hot: &Target) -> Result<()> {
    let definitions = ViewDefinitions::read(applier.sink().session(), hot)?;
    if definitions.are_adopted_by(&applier.state().views) {
        return Ok(());
    }
    let functions = Arc::new(Functions::read(applier.sink().session())?);
    applier.context().state.views.set_functions(functions);
    // The empty name means that no view is required to succeed: one that fails is stopped.
    applier.change_views("partitioned views defined", "", |cx| {
        definitions.adopt_in(&mut cx.state.views, &mut *cx.sink)
    })?;
    let state = applier.context().state;
    state.views.reserve_names(&mut state.tables);
    applier.recompute_stale_views(true)
}

/// Writes the hot tier's definition and histories to the lake, unless it has them. Returns true if
/// it has changed the lake.
fn write_backup(sink: &mut dyn Sink, state: &MirrorState, hot: &Target) -> Result<bool> {
    let Connection {
        session, target, ..
    } = sink.connection();
    let current = Definition::read(session, hot, state::read(session, hot)?.version)?;
    let saved = Definition::read(session, target, state.version)?;
    let histories = current.histories(session, hot);
    let since = saved.version;
    // Compare the definitions apart from their versions.
    let saved = Definition {
        version: current.version,
        ..saved
    };
    let is_same = saved == current;
    // An unchanged definition needs a new backup only if histories have advanced, or have none yet.
    if is_same
        && (histories.is_empty()
            || (since == current.version && Definition::backup(session, target)?.is_some()))
    {
        return Ok(false);
    }

    let tables = state::read_tables(session, hot)?;
    sink.check_owner()?;
    for (table, history) in histories {
        // Do not overwrite a table that the lake tier maintains itself.
        let is_lakes_own = state.tables.iter().any(|lake_table| {
            lake_table.name.eq_ignore_ascii_case(&history.name)
                || lake_table.history() == Some(&history)
        });
        if is_lakes_own {
            continue;
        }
        // Under the same definition, only the keys that changed since the last backup are copied.
        let earlier = match tables.position(table) {
            Some(index) if is_same && since <= current.version => {
                Some((tables[index].key_list(), since))
            }
            _ => None,
        };
        history::copy_from(sink, hot, &history, earlier)?;
    }
    state::write_document(sink.connection(), BACKUP_TABLE, &current)?;
    sink.set_commit_message("hot tier backed up", Some(state.version))?;
    Ok(true)
}

/// Returns the tables that make up the backup.
pub(crate) fn table_names(
    Connection {
        session, target, ..
    }: &Connection,
) -> Result<Vec<String>> {
    let Some(backup) = Definition::backup(session, target)? else {
        return Ok(Vec::new());
    };
    Ok(backup
        .histories(session, target)
        .into_iter()
        .map(|(_, history)| history.name)
        .chain([BACKUP_TABLE.into()])
        .collect())
}
