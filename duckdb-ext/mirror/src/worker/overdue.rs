//! Does the work that became due while no process ran the mirror, so that a series of short jobs
//! ends as a service would (docs/design/jobs.md#overdue-work).

use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_model::error::{Error, Result};

use crate::applier::Applier;
use crate::mirror::Mirror;
use crate::pipeline::Pipeline;
use crate::status::report::{OverdueWork, Report, RunState};
use crate::tiers;

/// Makes a mirror that has just been attached begin its overdue work, and returns without waiting
/// for it.
pub fn begin(mirror: &Mirror) {
    request(mirror);
    if let Some((_, lake)) = mirror.tiers() {
        request(lake);
    }
}

/// Waits for the work that [`begin`] has started.
///
/// # Errors
/// Returns `Busy` if the work lasts beyond `deadline`, and otherwise the error of work that has
/// failed. The mirror's tables are right in both cases.
pub fn finish(mirror: &Mirror, deadline: Instant) -> Result<()> {
    if let Some((_, lake)) = mirror.tiers() {
        wait(lake, deadline)?;
        // Maintenance gives the lake other files, which may let more rows leave the hot tier.
        request(mirror);
    }
    wait(mirror, deadline)?;
    // The refreshed views have other rows now, and a tenant has caught up only since its attach.
    publish(mirror);

    check(&mirror.report())?;
    match mirror.tiers() {
        Some((_, lake)) => check(&lake.report()),
        None => Ok(()),
    }
}

/// Publishes to Iceberg, if the mirror does that. The mirror's status shows a failure.
///
/// This waits for the worker, so call it before [`begin`] gives that long work.
pub fn publish(mirror: &Mirror) {
    if let Some(lake) = mirror.in_lake()
        && mirror.iceberg().is_some()
    {
        drop(lake.with_pipeline(Pipeline::publish_to_iceberg));
    }
}

fn request(mirror: &Mirror) {
    let first = Some(OverdueWork::CatchUp);
    mirror.update(|report| report.overdue_work = first);
    // This fails only during the initial load, which has ended.
    drop(mirror.submit(Box::new(move |pipeline| pipeline.overdue_work = first)));
}

fn wait(mirror: &Mirror, deadline: Instant) -> Result<()> {
    let has_ended = |report: &Report| {
        let is_running = matches!(report.state, RunState::Streaming | RunState::CatchingUp);
        report.overdue_work.is_none() || !is_running
    };
    let report = mirror.wait_until(deadline, has_ended);
    match report.overdue_work {
        Some(work) if !has_ended(&report) => Err(Error::with_kind(
            Kind::Busy,
            format!(
                "the mirror is still {work}, and a later attach continues if this process ends \
                 first. Give it longer with timeout := ..."
            ),
        )),
        _ => Ok(()),
    }
}

/// Fails if the maintenance, a publication or a refresh has failed.
fn check(report: &Report) -> Result<()> {
    // The failure of a batch is no failure of this work, and the status reports it.
    if report.state != RunState::Error
        && report.visible_state().0 == RunState::Error
        && let Some((kind, message)) = report.last_error_kind.zip(report.last_error.clone())
    {
        return Err(Error::with_kind(kind, message));
    }
    for view in &report.materialized_views {
        if let Some(error) = &view.refresh_error {
            let message = format!("the refresh of view {} has failed: {error}", view.name);
            return Err(Error::input(message));
        }
    }
    Ok(())
}

/// Makes the refreshed views due. Returns the time since the mirror's lake was last maintained,
/// which is zero for native tables.
pub(crate) fn schedule(applier: &mut Applier) -> Result<Duration> {
    let state = applier.context().state;
    state.views.request_overdue_refreshes(state.version);
    match applier.lake() {
        Some(lake) => lake.time_since_maintenance(applier.options().maintenance),
        None => Ok(Duration::ZERO),
    }
}

/// Returns the first kind of overdue work that is not done yet, apart from maintenance.
pub(crate) fn remaining(Pipeline { applier, audit, .. }: &Pipeline) -> Option<OverdueWork> {
    if applier.state().views.has_overdue_refresh() {
        Some(OverdueWork::Refresh)
    } else if tiers::has_tier_move(applier) {
        Some(OverdueWork::TierMove)
    } else if audit.has_overdue_comparison() {
        Some(OverdueWork::Comparison)
    } else {
        None
    }
}
