//! Coordinates the two tiers of a [tiered mirror](maniac_sink::tiered), each of which has its own
//! applier. The lake tier publishes an [inventory](maniac_sink::tiered::LakeInventory) of its
//! contents, and the hot tier moves rows accordingly.

mod clock;
mod commit;
pub(crate) mod lake_definition;
pub(crate) mod lake_tier;
pub(crate) mod planner;

use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::sql::Name;

pub use self::commit::{change_definition, commit_definition};
pub use self::planner::check_table_names;
use crate::applier::Applier;
use crate::execute::context::Context;
use crate::options::MirrorOptions;

/// Returns true if the hot tier may have rows to move to or from the lake now.
pub fn has_tier_move(applier: &Applier) -> bool {
    applier
        .hot_tier()
        .is_some_and(|tier| tier.has_unchecked_loss() || tier.has_tier_move(applier.version()))
}

/// Makes one move of rows between the tiers, if the applier is that of a hot tier.
pub(crate) fn make_tier_move(applier: &mut Applier) -> Result<()> {
    // The lake has lost commits or files, so the hot tables that read them must be repaired first.
    if applier
        .hot_tier()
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
    let Some(tier) = sink.as_hot_tier_mut() else {
        return Ok(());
    };
    let views = || state.views.partitioned_tables(&state.tables);
    let moved = tier.make_tier_move(&state.tables, views, source, state.version);
    if moved.is_err() {
        // A failed move may have committed, so make the sink read its tables again.
        sink.refresh(&state.tables)?;
    }
    moved
}

/// Returns the hot tier's tables and partitioned views. One that also reads the lake comes with the
/// names of its hot part and its delta. The hot part has the rows that stay in native tables, and
/// the delta the changes to the rows in the lake.
pub fn native_parts(applier: &Applier) -> Vec<(MirrorTable, Option<[Name; 2]>)> {
    let state = applier.state();
    let tables = state.tables.iter().map(|table| (**table).clone());
    let with_parts = |table: MirrorTable| {
        let parts = applier
            .hot_tier()
            .and_then(|tier| tier.native_parts(&table.name));
        (table, parts)
    };
    let views = state.views.partitioned_tables(&state.tables);
    tables.chain(views).map(with_parts).collect()
}

/// Returns the names of the partitioned views that a lake tier has, or gets from `options`.
pub fn partitioned_views(applier: &Applier, options: &MirrorOptions) -> Vec<Name> {
    let views = applier.materialized_views().into_iter();
    let views = views.filter(|view| !view.partition_by.is_empty());
    views
        .map(|view| view.name)
        .chain(options.partitioned_views())
        .collect()
}
