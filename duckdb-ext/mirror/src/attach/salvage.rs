//! Repairs a mirror in a lake that has lost files.
//!
//! Tables and views are computed again. Rows of history tables and definitions exist nowhere else,
//! so only a resync gives them up.

use std::sync::Arc;

use maniac_base::Version;
use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{COLUMNS_TABLE, REJECTS_TABLE, STATE_TABLE};
use maniac_model::sql::{Name, sql};
use maniac_sink::{Connection, MissingFiles, OldRows, Operation, repairs, state};
use maniac_views::Functions;

use crate::applier::Applier;
use crate::attach::reload;
use crate::execute::context::Context;
use crate::execute::load::LoadObserver;
use crate::execute::stats::LoadedTable;
use crate::mirror::Mirror;
use crate::plan::OnFailedMapping;
use crate::state::mapper::Mapper;

/// Fails if a mirror that has lost its state row, and its selection with it, lacks one of the
/// source's tables. It may have excluded that. The caller holds the lake's lock.
pub(super) fn check_lost_selection(
    session: &Session,
    Mirror { source, target, .. }: &Mirror,
    missing: &MissingFiles,
) -> Result<()> {
    if missing.contains_key(COLUMNS_TABLE) {
        return Ok(());
    }
    let mirrored = state::read_tables(session, target)?;
    let mapper = Mapper::read(session, target)?.unwrap_or_default();
    for table in source.tables(source.head()?)? {
        let is_mirrored =
            mirrored.position(&table.name).is_some() || mapper.is_stopped(&table.name);
        if !is_mirrored && !table.is_virtual {
            return Err(Error::input(format!(
                "{} has lost its options, and may have excluded the table {}: give tables or exclude_tables again, \
                 or tables := ['*'] for all, and repeat its other options too",
                target.display_name(),
                table.name
            )));
        }
    }
    Ok(())
}

/// Recreates the metadata tables and reloads all tables, in one transaction. `version` is that of
/// the state row, if it is readable.
pub(crate) fn rebuild(
    applier: &mut Applier,
    version: Option<Version>,
    missing: &MissingFiles,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    let cx = applier.context();
    let connection @ Connection { session, .. } = cx.sink.connection();
    let knows_tables = !missing.contains_key(COLUMNS_TABLE);
    if knows_tables {
        cx.state.read_tables(connection)?;
    }
    cx.state
        .views
        .set_functions(Arc::new(session.with_lakes_paused(Functions::read)?));
    cx.state.read_views(connection)?;
    cx.state.version = match version {
        Some(version) => version,
        None => cx.source.head()?,
    };

    // No mapping is required to work, so one that fails only stops its table.
    applier.transaction_isolating_failures(&|_, _| false, |cx, failed_mappings| {
        recreate_internal_tables(cx)?;
        let head = cx.source.head()?;
        // Without the column metadata, assume the tables that the source has now, so that they are
        // replaced.
        if !knows_tables {
            let plan = cx.plan(|planner| {
                planner.initial_load(head, None, OnFailedMapping::Continue, failed_mappings)
            })?;
            cx.state.tables = plan.tables;
        }
        reload::replace_tables(
            cx,
            head,
            None,
            ReloadReason::Drift,
            failed_mappings,
            progress,
        )
    })
}

/// Recreates the internal tables. The caller must refill the columns table.
fn recreate_internal_tables(cx: &Context) -> Result<()> {
    let Connection {
        session, target, ..
    } = cx.sink.connection();
    repairs::report(target, STATE_TABLE, "the mirror's metadata is incomplete");
    for table in [STATE_TABLE, COLUMNS_TABLE, REJECTS_TABLE] {
        session.run(&sql!("DROP TABLE IF EXISTS {}", target.table(table)))?;
    }
    state::create(cx.sink.connection(), cx.state.version, cx.options)
}

/// Drops the auxiliary tables that lack files, such as those of views. They are computed again.
pub(crate) fn drop_derived_tables(applier: &mut Applier, missing: &MissingFiles) -> Result<()> {
    let views = applier.state().views.tables();
    let is_derived = |table: &Name| {
        views.contains(table) || (table.starts_with("_maniac_") && table != STATE_TABLE)
    };
    let tables: Vec<Name> = missing.keys().map(Name::from).filter(is_derived).collect();
    if tables.is_empty() {
        return Ok(());
    }
    for table in &tables {
        repairs::report(applier.sink().target(), table, "its files are missing");
    }
    applier.change_views("tables with missing files dropped", None, |cx| {
        cx.state.views.clear(&mut *cx.sink)?;
        for table in &tables {
            // `clear` has dropped the tables of views already.
            if !views.contains(table) {
                cx.sink.execute(Operation::Drop(table, OldRows::Invalid))?;
            }
        }
        Ok(())
    })
}
