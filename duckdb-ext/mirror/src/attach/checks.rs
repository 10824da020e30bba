//! Makes the plan for a mirror's target, and checks what the pure plan cannot.

use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::Result;
use parking_lot::Mutex;

use super::found::{Found, Stored};
use super::inspection::Occasion;
use super::plan::{AttachPlan, decide};
use super::request::Request;
use super::{discard, named_tables, salvage, suitability};
use crate::mirror::Mirror;
use crate::options::MirrorOptions;
use crate::role::Role;

pub(super) fn make_plan<'f>(
    found: &'f Found,
    mirror: &Mirror,
    options: &MirrorOptions,
    occasion: Occasion,
) -> Result<AttachPlan<'f>> {
    let request = Request {
        target: &mirror.target,
        role: &mirror.role,
        source: &mirror.source.identity(),
        options,
        occasion,
    };
    decide(found, request).map_err(|refusal| refusal.to_error(request.target, request.source))
}

/// Makes the checks of a plan that need DuckDB or the source's schema. They change nothing.
pub(super) fn check_plan(
    session: &Lease,
    mirror: &Mirror,
    options: &MirrorOptions,
    found: &Found,
    plan: &AttachPlan<'_>,
) -> Result<()> {
    if matches!(found.stored, Stored::LostState) && options.selection.is_all() {
        let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
        salvage::check_lost_selection(session, mirror, &found.missing)?;
    }
    if let Some(succession) = &plan.succession {
        if succession.needs_check {
            suitability::check(session, mirror, options, succession.newest)?;
        }
        for schema in &succession.outdated {
            discard::check(session, &*mirror.source, schema, succession.newest)?;
        }
    }
    match mirror.role {
        // The lake tier has checked the same options.
        Role::HotTier(_) => Ok(()),
        Role::Whole | Role::LakeTier(_) => {
            named_tables::check_options(&*mirror.source, options, plan.former_selection)
        }
    }
}
