//! `maniac_attach`, `maniac_attach_all` and `maniac_resync`, which start mirrors.
//!
//! `call` reads the arguments, and [`maniac_mirror::call`] resolves them. `start` then connects the
//! mirror with this instance: it opens the source, reserves the name and starts the threads.

mod all;
mod call;
mod config_file;
mod host;
mod lake_tier;
mod limits;
mod set_lease;
mod shared_resources;
mod start;
mod stored_set;

use std::sync::{Arc, LazyLock};
use std::time::Instant;

use maniac_duckdb_host::{Args, Function, Kind, Parameter, Rows};
use maniac_mirror::call::{Call, ResolvedCall};
use maniac_mirror::stored::mark_moved_mirrors;
use maniac_mirror::{Mirror, overdue};
use maniac_model::config::{Arguments, Scope};
use maniac_model::error::{Error, Result};

pub(crate) use self::all::ATTACH_ALL;
use self::call::with_wait_advice;
use self::start::Loaded;
use super::progress::ProgressLine;
use super::time_zone::LocalCall;
use super::wait_options::WaitOptions;
use super::{loaded_tables, tiers};
use crate::instance::Instance;

static PARAMETERS: LazyLock<Vec<Parameter>> =
    LazyLock::new(|| call::parameters("source", Scope::Mirror));

pub(crate) static ATTACH: LazyLock<Function<Instance>> = LazyLock::new(|| Function {
    name: "maniac_attach",
    description: "Starts or resumes a mirror, and waits for it. Detach it before you close the database.",
    parameters: &PARAMETERS,
    columns: loaded_tables::COLUMNS,
    is_long: |_, _| true,
    start: |instance, args| {
        attach(
            instance,
            args,
            call::read(instance, args, "the source or the name of the mirror")?,
        )
    },
});

pub(crate) static RESYNC: Function<Instance> = Function {
    name: "maniac_resync",
    description: "Attaches a mirror again with the same options, and reloads its tables.",
    parameters: &[Parameter::Positional("mirror", Kind::Text)],
    columns: loaded_tables::COLUMNS,
    is_long: |_, _| true,
    start: resync,
};

fn attach(instance: &Arc<Instance>, args: &Args, call: Call) -> Result<Rows> {
    let local_call = LocalCall::of("maniac_attach", &call.first, args);
    let wait = call::wait_of(&call);
    let session = instance.sessions.lease()?;
    // List the schemas of newly attached database files now, so that `maniac_status` need not.
    instance.directory.scan_new_files(&session)?;
    let resolved = ResolvedCall::of_call(&**instance, &session, call)?;
    drop(session);
    instance.shutdown.guard_files()?;
    // The mirror is no tenant, so it gets a thread and a connection of its own.
    let attached = start::attach(instance, resolved, local_call, None)?;
    let mirror = &attached.mirror;
    // The generation counts the moves. Mark the old schemas, so that no later process resumes them.
    if attached.loaded.is_some() && mirror.attachment.generation > 0 {
        let session = instance.sessions.lease()?;
        mark_moved_mirrors(&session, &mirror.target, mirror.attachment.generation)?;
    }

    let is_started = attached.loaded.is_some();
    let _progress = wait.and_then(|_| ProgressLine::of(mirror));
    let caught_up = catch_up(instance, mirror, attached.loaded, wait);
    if let Some(replica) = &mirror.replica {
        replica.end_wait();
    }
    if is_started && caught_up.is_ok() {
        overdue::publish(mirror);
    }
    // A mirror that has not caught up in time still runs, and so gets to this work later.
    if is_started {
        overdue::begin(mirror);
    }
    let mut rows = caught_up?;
    let Some(wait) = wait else {
        return Ok(rows);
    };

    if is_started && let Err(error) = overdue::finish(mirror, Instant::now() + wait.timeout) {
        rows = loaded_tables::with_overdue_warning(rows, mirror, &error);
    }
    maniac_mirror::check_tables(mirror).map_err(with_wait_advice)?;
    Ok(rows)
}

/// Waits for the earlier commits if the call asks for that, and returns the result of the attach.
///
/// The overdue work begins only afterwards, because a long maintenance would delay all of this.
fn catch_up(
    instance: &Instance,
    mirror: &Mirror,
    loaded: Option<Loaded>,
    wait: Option<WaitOptions>,
) -> Result<Rows> {
    if let Some(wait) = wait {
        wait.catch_up(&*mirror.source)?;
        tiers::wait_for_both_tiers(mirror, wait.timeout)?;
    }
    match loaded {
        // Counting the rows again takes a query for each table, so reuse the load's counts if they
        // are still current.
        Some(loaded) if mirror.report().applied == loaded.version => Ok(
            loaded_tables::with_stopped(mirror, loaded.tables, loaded.version),
        ),
        _ => loaded_tables::current(instance, mirror),
    }
}

fn resync(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let name = args.text_at(0, "the mirror's name")?;
    // A tenant's mirror is attached again by its set. The other sets answer `None`.
    if let Some(resynced) = instance
        .tenant_sets()
        .iter()
        .find_map(|set| set.resync(&name))
    {
        let mirror: Arc<Mirror> = resynced?;
        return loaded_tables::current(instance, &mirror);
    }
    let mirror = instance
        .mirror(&name)
        .map_err(|error| Error::with_kind(error.kind(), format!("{error}, with resync := true")))?;

    let mut arguments = Arguments::default();
    arguments.options.mirror.schema = Some(mirror.name.to_string());
    arguments.call.resync = Some(true);
    // A reload reads the source's newest version, so there is nothing to wait for.
    arguments.call.wait = Some(false);
    attach(
        instance,
        args,
        Call {
            first: mirror.attachment.source.clone(),
            arguments,
            config: None,
        },
    )
}
