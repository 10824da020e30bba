//! Turns a mirror in a lake into a lake tier, and back. Each direction is one transaction of the
//! lake, which hands the histories over together with the version that they have reached.

use maniac_model::error::Result;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::BACKUP_TABLE;
use maniac_sink::{OldRows, Operation};

use crate::applier::{Applier, change_mappings};
use crate::attach::plan::TierChange;
use crate::attach::{inherit, reload};
use crate::definition::Definition;
use crate::evolution::driver::drop_shadow;
use crate::execute;
use crate::execute::load::LoadObserver;
use crate::tiers::lake_definition;

/// Changes the form of a mirror that has been taken over.
pub(super) fn run(
    applier: &mut Applier,
    change: TierChange<'_>,
    progress: LoadObserver,
) -> Result<()> {
    match change {
        TierChange::None => Ok(()),
        TierChange::Add => add_tiers(applier, progress),
        TierChange::Replace { former_hot_tier } => {
            lake_definition::store_last(applier, former_hot_tier)
        }
        TierChange::Leave { former_hot_tier } => {
            if let Some(hot) = former_hot_tier {
                lake_definition::store_last(applier, hot)?;
            }
            leave_tiers(applier, progress)
        }
    }
}

/// Makes a lake store its definition for a hot tier, which continues its histories and evolutions.
fn add_tiers(applier: &mut Applier, progress: LoadObserver) -> Result<()> {
    applier.reconfigure(&|_, _| false, |cx, failed_mappings| {
        let definition = Definition::current(cx.sink.session(), cx.sink.target())?;
        definition.write_for_tiers(cx.sink.connection())?;

        for evolution in &definition.evolutions {
            drop_shadow(cx, &evolution.table)?;
        }
        if !definition.evolutions.is_empty() {
            cx.state.mapper.clear_evolutions(cx.sink.connection())?;
        }
        let mappings = definition.mappings.without_histories();
        change_mappings(cx, mappings, failed_mappings, progress)?;
        Ok(())
    })
}

/// Makes a lake that has been a tier continue the histories, the views and the evolutions of its
/// definition itself.
fn leave_tiers(applier: &mut Applier, progress: LoadObserver) -> Result<()> {
    let cx = applier.context();
    let Some(definition) = Definition::of_tiers(cx.sink.session(), cx.sink.target())? else {
        return Ok(());
    };
    let lake_mapper = cx.state.mapper.clone();
    let lake_views = std::mem::take(&mut cx.state.views);
    // A view that fails is stopped and the transaction repeated, so the views must precede it.
    inherit::views(cx.sink, cx.state, &definition.views)?;
    cx.state.views.reserve_names(&mut cx.state.tables);
    let start = inherit::Start::choose(cx.source, &definition, cx.state.version)?;
    let keeps_tables = start.at == cx.state.version && start.is_seamless;

    applier.reconfigure(&|_, _| false, |cx, failed_mappings| {
        lake_views.clone().clear(&mut *cx.sink)?;
        cx.sink
            .execute(Operation::Drop(&BACKUP_TABLE.into(), OldRows::Valid))?;
        cx.state.views.create_catalog(&mut *cx.sink)?;
        if !lake_views.tables().is_empty() {
            cx.state.views.write(&mut *cx.sink)?;
        }
        cx.state.mapper = definition.to_mapper();
        cx.state.mapper.keep_stopped_of(&lake_mapper);
        if !definition.evolutions.is_empty() {
            cx.state.mapper.write_evolutions(cx.sink.connection())?;
        }

        if keeps_tables {
            let plan = cx.plan(|planner| planner.follow_mapper(&lake_mapper, failed_mappings))?;
            execute::run(cx, plan, progress)?;
        } else {
            // The histories decide from which version the mirror continues.
            cx.state.version = start.inherited_at;
            reload::replace_tables(
                cx,
                start.at,
                start.common,
                ReloadReason::MissedCommits,
                failed_mappings,
                progress,
            )?;
        }
        // The lake tier's own number says nothing about the definition.
        cx.state
            .mapper
            .raise_number(definition.number.max(lake_mapper.number()));
        Ok(())
    })
}
