//! `maniac_detach`, `maniac_pause`, `maniac_resume`, `maniac_wait`.
//!
//! Each function takes the name of a mirror or of a
//! [set of tenants](maniac_mirror::tenants::TenantSet).

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_mirror::tenants::TenantSet;
use maniac_mirror::{DesiredState, Mirror, RunState};
use maniac_model::error::{Error, Result};
use maniac_sink::{Target, anchor_altered_tables};

use super::progress::ProgressLine;
use super::tenants;
use super::time_zone::version_argument;
use super::wait_options::{DEFAULT_TIMEOUT, WaitOptions};
use crate::instance::Instance;

const NAME: &str = "the mirror's name";

/// The result of all four functions.
const COLUMNS: &[(&str, Kind)] = &[
    ("mirror", Kind::Text),
    ("state", Kind::Text),
    ("version", Kind::Integer),
];

pub(crate) static DETACH: Function<Instance> = Function {
    name: "maniac_detach",
    description: "Stops a mirror, and checkpoints its database. Its tables remain.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Named("timeout", Kind::Duration),
    ],
    columns: COLUMNS,
    is_long: |_, _| false,
    start: |instance, args| {
        if let Some(set) = tenant_set(instance, args) {
            let mirrors = tenants::mirrors(&set);
            stop_in_time(&mirrors, args)?;
            instance.detach_tenant_set(&set);
            finish_detach(instance, &mirrors);
            return Ok(state_rows(&mirrors));
        }

        let mirror = instance.mirror(&args.text_at(0, NAME)?)?;
        stop_in_time(std::slice::from_ref(&mirror), args)?;
        mirror.interrupting_views(|| mirror.stop());
        instance.remove(&mirror);
        // Also close the store that a scan may have kept open.
        instance.close_idle(Duration::ZERO);
        // If the mirror is a tenant, the combined views of its set must refuse that tenant from now
        // on.
        for set in instance.tenant_sets().iter() {
            set.release(&mirror)?;
        }
        let mirrors = [mirror];
        finish_detach(instance, &mirrors);
        Ok(state_rows(&mirrors))
    },
};

pub(crate) static PAUSE: Function<Instance> = Function {
    name: "maniac_pause",
    description: "Stops applying transactions until maniac_resume is called.",
    parameters: &[Parameter::Positional("mirror", Kind::Text)],
    columns: COLUMNS,
    is_long: |_, _| false,
    start: |instance, args| request_state(instance, args, DesiredState::Paused),
};

pub(crate) static RESUME: Function<Instance> = Function {
    name: "maniac_resume",
    description: "Resumes a paused or failed mirror.",
    parameters: &[Parameter::Positional("mirror", Kind::Text)],
    columns: COLUMNS,
    is_long: |_, _| false,
    start: |instance, args| request_state(instance, args, DesiredState::Running),
};

pub(crate) static WAIT: Function<Instance> = Function {
    name: "maniac_wait",
    description: "Waits until a mirror has applied a version, by default the latest.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Named("version", Kind::Version),
        Parameter::Named("timeout", Kind::Duration),
        Parameter::Named("allow_stale", Kind::Boolean),
        Parameter::Named("next_transaction", Kind::Boolean),
    ],
    columns: COLUMNS,
    is_long: is_behind,
    start: wait,
};

/// Stops the mirrors that have a timeout, and fails if one exceeds it. Only a mirror with a catalog
/// in PostgreSQL has one by default, because its waits may be endless.
fn stop_in_time(mirrors: &[Arc<Mirror>], args: &Args) -> Result<()> {
    // The zero is the smallest timeout that is accepted.
    let given = args.duration("timeout", Duration::ZERO)?;
    for mirror in mirrors {
        let is_in_postgres = mirror
            .in_lake()
            .is_some_and(|lake| lake.target.is_in_postgres());
        let timeout = match given {
            Some(timeout) => timeout,
            None if is_in_postgres => DEFAULT_TIMEOUT,
            None => continue,
        };
        mirror.interrupting_views(|| mirror.stop_before(Instant::now() + timeout))?;
    }
    Ok(())
}

/// Makes the schemas of detached mirrors safe to drop. Then checkpoints their databases and lakes,
/// unless a transaction prevents it.
fn finish_detach(instance: &Instance, mirrors: &[Arc<Mirror>]) {
    let targets: Vec<&Target> = mirrors.iter().map(|mirror| &mirror.target).collect();
    let anchored = instance
        .sessions
        .lease()
        .and_then(|session| anchor_altered_tables(&session, &targets));
    // The mirrors have stopped, also if their database has been detached or invalidated.
    if let Err(error) = anchored {
        tracing::warn!(kind = ?error.kind(), "could not prepare the mirror's schema for a drop");
    }

    let mut names = Vec::new();
    for mirror in mirrors {
        names.push(mirror.target.catalog.as_str());
        names.extend(mirror.in_lake().map(|lake| lake.target.catalog.as_str()));
    }
    instance.shutdown.checkpoint(&names);
}

/// Returns the set of tenants that the first argument names, or `None` if it names none.
fn tenant_set(instance: &Instance, args: &Args) -> Option<Arc<TenantSet>> {
    instance.tenant_set(&args.text_at(0, NAME).ok()?)
}

fn request_state(
    instance: &Arc<Instance>,
    args: &Args,
    desired_state: DesiredState,
) -> Result<Rows> {
    let mirrors = match tenant_set(instance, args) {
        Some(set) => tenants::mirrors(&set),
        None => vec![instance.mirror(&args.text_at(0, NAME)?)?],
    };
    for mirror in &mirrors {
        mirror.interrupting_views(|| mirror.set_desired_state(desired_state))?;
    }

    // The lake tier may have stopped after an error, so resume it too. It needs no pause, because
    // it advances only when the hot tier requests a flush.
    for (_, lake) in mirrors.iter().filter_map(|mirror| mirror.tiers()) {
        if desired_state == DesiredState::Running && lake.desired_state() == DesiredState::Paused {
            lake.set_desired_state(desired_state)?;
        }
    }
    Ok(state_rows(&mirrors))
}

/// Returns true if the wait is likely to take longer than one batch.
fn is_behind(instance: &Arc<Instance>, args: &Args) -> bool {
    let mirror = args
        .text_at(0, NAME)
        .and_then(|name| instance.mirror(&name));
    tenant_set(instance, args).is_some()
        || mirror.is_ok_and(|mirror| mirror.report().state != RunState::Streaming)
}

fn wait(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    // The caller is unknown if DuckDB's connection cannot be inspected, and is then not checked.
    if let Some(caller) = args.caller
        && !args.flag("next_transaction")
        && super::transaction::is_open(instance, caller)?
    {
        return Err(Error::input(
            "maniac_wait cannot run inside a transaction, whose snapshot would not show the new rows: call it \
             before BEGIN (in a dbt hook, set transaction: false). If your client always sends BEGIN, give \
             next_transaction := true, and commit before the query",
        ));
    }

    // The zero is the smallest timeout that is accepted.
    let timeout = args
        .duration("timeout", Duration::ZERO)?
        .unwrap_or(DEFAULT_TIMEOUT);
    let options = WaitOptions {
        timeout,
        allows_stale: args.flag("allow_stale"),
    };
    let at = version_argument(args, "version")?;
    if let Some(set) = tenant_set(instance, args) {
        if at.is_some() {
            return Err(Error::input(
                "each tenant has its own versions: leave version out, or name one tenant's mirror",
            ));
        }
        tenants::wait(&set, options)?;
        tenants::check_stopped_tables(&set)?;
        return Ok(state_rows(&tenants::mirrors(&set)));
    }

    let mirror = instance.mirror(&args.text_at(0, NAME)?)?;
    let version = match at.as_deref().and_then(|at| at.trim().parse::<i64>().ok()) {
        // The version need not be committed yet, so a number is not looked up in the source.
        Some(number @ 0..) => Version(number as u64),
        Some(number) => {
            return Err(Error::input(format!(
                "version := {number} is out of range: versions count from 1"
            )));
        }
        // The latest version, a time or a tag is resolved after the source has received all earlier
        // commits.
        None => {
            options.catch_up(&*mirror.source)?;
            match at {
                Some(at) => mirror.source.resolve(&at)?,
                None => mirror.source.head()?,
            }
        }
    };
    // A version number means nothing in a store that has been replaced. Reading the head fails
    // then.
    mirror.source.head()?;

    let progress = if mirror.report().complete < version {
        ProgressLine::of(&mirror)
    } else {
        None
    };
    mirror.wait(version, timeout)?;
    drop(progress);
    // A table whose mapping fails receives no changes, which makes the wait fail too.
    maniac_mirror::check_tables(&mirror)?;
    Ok(state_rows(&[mirror]))
}

fn state_rows(mirrors: &[Arc<Mirror>]) -> Rows {
    let row = |mirror: &Arc<Mirror>| {
        let report = mirror.report();
        Ok(vec![
            Field::text(mirror.name.clone()),
            Field::text(report.visible_state().0.to_string()),
            Field::Integer(report.complete.0 as i64),
        ])
    };
    Box::new(mirrors.iter().map(row).collect::<Vec<_>>().into_iter())
}
