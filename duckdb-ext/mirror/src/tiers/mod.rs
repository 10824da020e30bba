//! Coordinates the two tiers of a tiered mirror, each of which has its own applier. The lake tier
//! publishes an inventory of its contents, and the hot tier moves rows accordingly.

pub(crate) mod backup;
mod clock;
pub(crate) mod lake_tier;
mod planner;

use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;

use crate::apply::applier::Applier;
use crate::apply::context::Context;

/// Returns true if the hot tier may have rows to move to or from the lake now.
pub fn has_move(applier: &Applier) -> bool {
    applier
        .sink()
        .tier()
        .is_some_and(|tier| tier.has_unchecked_loss() || tier.has_move(applier.version()))
}

pub(crate) fn make_move(applier: &mut Applier) -> Result<()> {
    if applier
        .sink()
        .tier()
        .is_some_and(|tier| tier.has_unchecked_loss())
    {
        applier.repair_drift()?;
    }
    let Context {
        source,
        sink,
        state,
        ..
    } = applier.context();
    let moved = sink.tier_mut().map_or(Ok(()), |tier| {
        tier.make_move(&state.tables, source, state.version)
    });
    // A failed move may have committed.
    moved.or_else(|error| sink.reload(&state.tables).and(Err(error)))
}

/// Returns the hot tier's tables. A table that also reads the lake comes with the names of its hot
/// part and its delta.
pub fn native_parts(applier: &Applier) -> Vec<(MirrorTable, Option<[String; 2]>)> {
    let parts = |table: &MirrorTable| applier.sink().tier()?.native_parts(&table.name);
    applier
        .state()
        .tables
        .iter()
        .map(|table| ((**table).clone(), parts(table)))
        .collect()
}
