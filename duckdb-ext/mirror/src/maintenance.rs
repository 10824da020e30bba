//! Runs a sink's maintenance on all tables of a mirror.

use maniac_model::error::Result;
use maniac_sink::{Continuity, MaintenanceRequest, StepReport};

use crate::apply::applier::Applier;
use crate::apply::context::Context;
use crate::apply::mapper::Evolution;
use crate::tiers::backup;

/// Maintains the mirrored tables, and the tables of views, histories, shadows and backups.
pub(crate) fn run(applier: &mut Applier, request: &MaintenanceRequest) -> Result<Vec<StepReport>> {
    applier.reconcile()?;
    applier.connection().verify()?;
    let Context {
        sink,
        state,
        options,
        ..
    } = applier.context();
    let mut shadows: Vec<String> = state
        .mapper
        .evolutions()
        .iter()
        .filter(|evolution| !evolution.is_view)
        .map(Evolution::shadow_name)
        .collect();
    shadows.retain(|name| sink.target().columns(sink.session(), name).is_some());
    let histories = [
        state.history_names(),
        backup::table_names(sink.connection())?,
    ]
    .concat();
    sink.connection().with_continuity(|continuity| {
        continuity.files().histories = histories.iter().cloned().collect()
    });
    let others = [state.views.tables(), histories, shadows].concat();

    let Some(sink) = sink.maintenance_mut() else {
        return Ok(Vec::new());
    };
    let outcome = sink.maintain(
        request,
        options.maintenance,
        (&state.tables, &others),
        state.version,
    );
    if outcome.is_err() {
        applier
            .connection()
            .with_continuity(Continuity::mark_in_doubt);
    }
    outcome
}
