//! Decides whether a starting replica only follows its lake, or must write it to apply its own
//! configuration.

use maniac_duckdb_host::sessions::Lease;
use maniac_model::config::Options;
use maniac_model::error::{Error, Result};
use maniac_sink::state::{self, StateRow, StoredOptions};
use parking_lot::Mutex;

use super::checks::{check_plan, make_plan};
use super::discard;
use super::found::Found;
use super::inspection::{Inspection, Occasion};
use super::plan::{Outcome, Reopening, TierChange};
use super::predecessor::Predecessor;
use crate::materialized::request_of;
use crate::mirror::Mirror;
use crate::options::MirrorOptions;
use crate::standby::follow::check_form;

/// Returns the lake's options if the replica is to be a standby, and then empties a hot tier that
/// is out of date. It writes nothing to the lake, so a refused attach does not disturb the writer.
pub(super) fn decide(
    session: &Lease,
    mirror: &Mirror,
    options: &MirrorOptions,
) -> Result<Option<StoredOptions>> {
    let replica = mirror.replica.as_ref();
    let has_lease = replica.is_none_or(|replica| replica.membership().has_lease);
    if options.resync || (has_lease && !options.is_restart) {
        return Ok(None);
    }

    let lake = mirror.lake_lock.as_deref().map(Mutex::lock);
    // Without a continuity, the inspection restores no file.
    let inspection = match Inspection::run(session, &mirror.target, None, options, Occasion::Attach)
    {
        // The attach of a writer repairs the lake, or explains what it lacks.
        Err(_) if has_lease => return Ok(None),
        inspection => inspection?,
    };
    let mut found = Found::in_target(session, mirror, options, inspection)?;
    let Some(row) = found.state().map(|state| state.row.clone()) else {
        return Ok(None);
    };
    let declares_same = has_same_definition(session, mirror, options, &row)?;
    drop(lake);

    // A restart is planned as a call that gives nothing, so that the lake's options hold.
    let stored = row.attachment().map_err(Error::source)?;
    let nothing = MirrorOptions {
        attachment: stored.clone(),
        ..MirrorOptions::default()
    };
    let planned = if options.is_restart {
        check_form(mirror, found.has_tier_definition)?;
        &nothing
    } else {
        options
    };
    found.add_schemas(session, mirror, planned)?;
    let plan = make_plan(&found, mirror, planned, Occasion::Attach)?;
    check_plan(session, mirror, planned, &found, &plan)?;

    let given = StoredOptions {
        attachment: options.attachment.clone(),
        selection: plan.options.selection.clone(),
        ..plan.options
    };
    let mut requested = given.all_options();
    if options.is_restart {
        requested = options.attachment.options.or(&requested);
    }
    let differences = shared(stored.options).differences(&shared(requested));
    let has_same_configuration = declares_same && differences.is_empty();
    let is_resumable = row.format == state::FORMAT
        && matches!(
            plan.outcome,
            Outcome::Reopen(
                Reopening::Resume(_) | Reopening::Reload(_),
                TierChange::None
            )
        );
    // With the lease and the lake's configuration, the ordinary attach changes nothing either.
    let stands_by = if options.is_restart {
        !(has_lease && has_same_configuration)
    } else {
        has_same_configuration
    };
    if !is_resumable || !stands_by {
        return Ok(None);
    }

    if let Some(succession) = &plan.succession {
        for schema in &succession.outdated {
            discard::run(session, schema, succession.newest)?;
        }
    }
    Ok(Some(plan.options))
}

/// Returns true if the lake has the mappings and the views that the call gives.
fn has_same_definition(
    session: &Lease,
    mirror: &Mirror,
    options: &MirrorOptions,
    row: &StateRow,
) -> Result<bool> {
    let Some(mappings) = &options.mappings else {
        return Ok(true);
    };
    let branch = mirror.source.identity();
    let stored = Predecessor::read(session, mirror.target.clone(), row.clone(), &branch)?;
    for (name, view) in &options.views.0 {
        if !stored.definition.views.contains(&request_of(name, view)?) {
            return Ok(false);
        }
    }
    Ok(stored.definition.mappings == *mappings)
}

/// Returns the options without those that each replica has for itself.
fn shared(options: Options) -> Options {
    const OWN: [&str; 8] = [
        "schema",
        "branch",
        "keyfile",
        "store_dir",
        "database",
        "lake",
        "routing",
        "allow_plaintext",
    ];
    let mut shared = options.without(&OWN.map(|name| format!("mirror.{name}")));
    shared.duckdb = Default::default();
    shared
}
