//! Brings the stored state of a mirror to the current [format](state::FORMAT).
//!
//! An attach calls these steps in the order of this file. Each does nothing for the current format,
//! and can be repeated, because the number changes last. See docs/format.md#mirrors.
//!
//! State of format 0 has no number, and may:
//!
//! - lack columns of the state table;
//! - have an *open* state row, whose later versions are only in the labels of a lake's snapshots;
//! - have rows that are inlined in a lake's catalog;
//! - lack the virtual tables that its selection names.

use std::collections::BTreeSet;

use maniac_model::error::Result;
use maniac_model::sql::sql;
use maniac_sink::state::StateRow;
use maniac_sink::{Connection, Operation, state, upgrade};

use crate::applier::Applier;
use crate::execute::load::LoadObserver;
use crate::tiers::lake_definition;

/// Prepares the claim of a mirror, within that transaction.
pub(super) fn prepare_claim(connection: &Connection, stored: &StateRow) -> Result<()> {
    let Connection {
        session, target, ..
    } = connection;
    state::add_missing_columns(session, target, stored)?;
    // The owner of an open row does not write it, so touch every table to make its batch conflict.
    if stored.open_since.is_some() {
        session.with_writers_paused(|session| upgrade::fence_tables(session, target))?;
    }
    Ok(())
}

/// Replaces each history, view and metadata table that has inlined rows with a copy in files.
/// Returns the schema's other inlined tables. The caller reloads those that it mirrors.
pub(super) fn replace_inlined_tables(
    applier: &mut Applier,
    stored: &StateRow,
) -> Result<BTreeSet<String>> {
    if stored.format > 0 {
        return Ok(BTreeSet::new());
    }
    let mut inlined = upgrade::inlined_tables(applier.connection())?;
    if inlined.is_empty() {
        return Ok(inlined);
    }
    let histories = applier
        .mappings()
        .iter()
        .filter_map(|(_, mapping)| Some(mapping.history().ok()??.name));
    let derived_tables = [
        histories.collect(),
        applier.state().views.tables(),
        lake_definition::table_names(applier.connection())?,
    ]
    .concat();
    // These tables are copied within the lake, because they are not reloaded from the source.
    let needs_copy = |name: &String| {
        name.starts_with("_maniac_") || derived_tables.iter().any(|table| table == name)
    };
    let copied: Vec<String> = inlined.extract_if(.., needs_copy).collect();

    applier.transaction(|cx| {
        state::check_owner(cx.sink.connection())?;
        let connection @ Connection {
            session, target, ..
        } = cx.sink.connection();
        // Have the lake protect the new files during the commit, as it does those of histories.
        connection
            .with_continuity(|continuity| continuity.files().histories.extend(copied.clone()));
        for table in &copied {
            session.run(&sql!(
                "CREATE OR REPLACE TABLE {0} AS FROM {0}",
                target.table(table)
            ))?;
        }
        cx.sink
            .execute(Operation::Label("inlined rows written to files", None))
    })?;
    Ok(inlined)
}

/// Stores the applied version in an open state row.
pub(super) fn close_state_row(applier: &mut Applier, stored: &StateRow) -> Result<()> {
    if stored.open_since.is_none() {
        return Ok(());
    }
    applier.transaction(|cx| {
        state::write_version(cx.sink.connection(), cx.state.version)?;
        cx.set_commit_message("state row closed")
    })
}

/// Loads the virtual tables that the mirror selects and lacks.
pub(super) fn load_virtual_tables(
    applier: &mut Applier,
    stored: &StateRow,
    progress: LoadObserver,
) -> Result<()> {
    if stored.format > 0 {
        return Ok(());
    }
    let selected = applier.selected_tables(applier.version())?;
    let mut virtual_tables = selected.iter().filter(|table| table.is_virtual);
    if virtual_tables.any(|table| applier.state().tables.position(&table.name).is_none()) {
        // Applying the same mappings again loads the missing tables.
        applier.configure(applier.mappings().clone(), progress)?;
    }
    Ok(())
}

/// Stores the number of the current format.
pub(super) fn finish(applier: &mut Applier, stored: &StateRow) -> Result<()> {
    if stored.format == state::FORMAT {
        return Ok(());
    }
    applier.transaction(|cx| {
        state::write_format(cx.sink.connection())?;
        cx.set_commit_message("state upgraded")
    })
}
