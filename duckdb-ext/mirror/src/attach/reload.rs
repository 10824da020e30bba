//! Reloads all tables of a mirror at one version.

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::reload::ReloadReason;
use maniac_model::source::Source;
use maniac_model::sql::Name;

use crate::applier::Applier;
use crate::execute;
use crate::execute::context::{Context, ViewPlans};
use crate::execute::load::LoadObserver;
use crate::execute::stats::LoadedTable;
use crate::plan::recovery::FailedMappings;
use crate::read::table_filter;

/// Fails with the error for a selection that matches nothing, unless the source has no ordinary
/// tables.
pub(crate) fn reject_empty_selection(source: &dyn Source, at: Version) -> Result<()> {
    let names: Vec<Name> = source
        .tables(at)?
        .into_iter()
        .filter(|table| !table.is_virtual)
        .map(|table| table.name)
        .collect();
    if names.is_empty() {
        Ok(())
    } else {
        Err(Error::input(format!(
            "tables := ... and exclude_tables := ... choose none of the tables of {} ({}): name one of them, or a pattern such as '*'",
            source.identity().location,
            Name::join(&names, ", ")
        )))
    }
}

/// Replaces all tables with those at the version `at`, and returns them by name. If the source has
/// diverged from the mirror, `common` is the last version that they share.
pub(crate) fn replace_tables(
    cx: &mut Context,
    at: Version,
    common: Option<Version>,
    reason: ReloadReason,
    failed_mappings: &FailedMappings,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    tracing::info!(
        version = at.0,
        reason = reason.name(),
        "reloading all tables"
    );
    cx.source.check_readable(at, table_filter(cx.options))?;
    let plan = cx.plan(|planner| planner.resync(at, common, reason, failed_mappings))?;
    let mut loaded = execute::run(cx, plan, progress)?.loaded;
    loaded.sort_by(|a, b| a.table.as_str().cmp(&b.table));
    Ok(loaded)
}

/// Runs `replace_tables` for the source's head, in its own transaction.
pub(crate) fn start_over(
    applier: &mut Applier,
    common: Option<Version>,
    reason: ReloadReason,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    // No mapping is required to work, so one that fails only stops its table.
    applier.transaction_isolating_failures(&|_, _| false, |cx, failed_mappings| {
        replace_tables(
            cx,
            cx.source.head()?,
            common,
            reason,
            failed_mappings,
            progress,
        )
    })
}

/// Reloads the tables and views of a running mirror at the source's head.
pub(crate) fn catch_up(applier: &mut Applier) -> Result<()> {
    // No common version is given, because the source has not diverged. Nobody watches the progress.
    if let Err(error) = start_over(applier, None, ReloadReason::MissedCommits, &|_, _| ()) {
        applier.mark_in_doubt();
        return Err(error);
    }
    applier.refresh_sink()?;
    refresh_all_views(applier)
}

/// Recomputes the stale materialized views with new plans, and translates the source's views again.
pub(crate) fn refresh_all_views(applier: &mut Applier) -> Result<()> {
    applier.recompute_stale_views(ViewPlans::Renew)?;
    applier.context().source_views.invalidate();
    applier.refresh_source_views();
    Ok(())
}
