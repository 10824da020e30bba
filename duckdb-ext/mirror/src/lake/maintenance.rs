//! Runs a sink's maintenance on all tables of a mirror.
//!
//! Only a lake needs [maintenance](maniac_sink::MaintenanceStep).

use maniac_model::error::Result;
use maniac_model::sql::Name;
use maniac_sink::{Continuity, MaintainedTables, MaintenanceRequest, StepReport};

use crate::applier::Applier;
use crate::execute::context::Context;
use crate::state::evolution::Evolution;
use crate::tiers::lake_definition;

/// Maintains the mirrored tables, and the tables of views, histories, shadows and backups.
pub(crate) fn run(applier: &mut Applier, request: &MaintenanceRequest) -> Result<Vec<StepReport>> {
    applier.reconcile()?;
    // Check that the lake's catalog has not lost any of the mirror's commits.
    applier.connection().verify()?;
    let histories = protect_histories(&applier.context())?;
    let Context {
        sink,
        state,
        options,
        ..
    } = applier.context();
    let mut shadows: Vec<Name> = state
        .mapper
        .evolutions()
        .iter()
        .filter(|evolution| !evolution.is_view)
        .map(Evolution::shadow_name)
        .collect();
    // The record of an evolution outlives its shadow, so keep only the tables that exist.
    shadows.retain(|name| sink.target().columns(sink.session(), name).is_some());
    let others = [state.views.tables(), histories, shadows].concat();

    let Some(lake) = sink.as_lake_mut() else {
        return Ok(Vec::new());
    };
    let outcome = lake.run_maintenance(
        request,
        options.maintenance,
        MaintainedTables {
            tables: &state.tables,
            views: &state.views.partitioned_tables(&state.tables),
            others: &others,
        },
        state.version,
    );
    // The connection to the catalog may have failed during a commit, so have the lake checked.
    if outcome.is_err() {
        applier
            .connection()
            .with_continuity(Continuity::mark_in_doubt);
    }
    outcome
}

/// Returns the tables that the source cannot supply again, and has the lake protect their files
/// during commits.
pub(super) fn protect_histories(cx: &Context) -> Result<Vec<Name>> {
    let connection = cx.sink.connection();
    let histories = [
        cx.state.history_names(),
        lake_definition::table_names(connection)?,
    ]
    .concat();
    connection.with_continuity(|continuity| {
        continuity.files().histories = histories.iter().map(Name::to_string).collect()
    });
    Ok(histories)
}
