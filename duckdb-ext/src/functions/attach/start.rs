//! Opens the source of a resolved call, loads its tables, and starts its worker.

use std::path::Path;
use std::sync::Arc;

use maniac_base::Version;
use maniac_duckdb_host::CatalogCache;
use maniac_duckdb_host::sessions::Lease;
use maniac_follow::{FileCapture, default_store, is_plain_file};
use maniac_mirror::call::{ConfigFile, ResolvedCall, check_matches, fork_of};
use maniac_mirror::replica::Replica;
use maniac_mirror::tiers::commit_definition;
use maniac_mirror::{BatchOptions, CopyProgress, LoadedTable, Mirror, RouteServer, RunState};
use maniac_model::error::{Error, Result};
use maniac_model::source::Source;
use maniac_sink::Target;

use super::lake_tier::{self, LakeTier};
use super::shared_resources::SharedResources;
use super::{call, config_file, limits};
use crate::functions::declaration::cancel_evolutions;
use crate::functions::progress::ProgressLine;
use crate::functions::time_zone::LocalCall;
use crate::functions::{access, loaded_tables};
use crate::instance::Instance;

/// A mirror that runs, and has not necessarily caught up.
pub(crate) struct Attached {
    pub mirror: Arc<Mirror>,
    /// `None` if the mirror was running already.
    pub loaded: Option<Loaded>,
}

/// The tables with which a mirror has started.
pub(crate) struct Loaded {
    pub tables: Vec<LoadedTable>,
    pub version: Version,
}

/// What a tenant shares with the others of its set.
#[derive(Clone, Copy)]
pub(crate) struct Tenancy<'a> {
    pub resources: &'a SharedResources,
    pub cache: &'a CatalogCache,
}

/// Attaches a mirror. It gets a thread and a connection of its own, unless it is a tenant.
pub(crate) fn attach(
    instance: &Arc<Instance>,
    mut resolved: ResolvedCall,
    local_call: Option<LocalCall>,
    tenancy: Option<Tenancy<'_>>,
) -> Result<Attached> {
    let _attaching = instance.lock_for_attach(&resolved.target.schema);
    let opener = SourceOpener::new(instance, &resolved, tenancy)?;
    let source = opener.open()?;
    let mut session = instance.sessions.lease()?;
    // The extension cannot see whether the application still holds the database, so it takes one
    // without connections for closed. Warn before the first mirror.
    if session.instance_references().is_none() && instance.mirrors().is_empty() {
        tracing::error!(
            "keep a connection open: in this build of DuckDB, mirrors end when the last one closes"
        );
    }
    // Another process may change the catalog of a lake at any time, so that is never cached.
    if let Some(tenancy) = tenancy
        && !resolved.target.is_lake()
    {
        session.set_catalog_cache(Some(tenancy.cache.clone()));
    }

    if let Some(call) = &local_call
        && resolved.lacks_time_zone
    {
        call.refuse_timestamps(&*source, &resolved.options.selection())?;
    }
    if let Some(file) = &mut resolved.call.config {
        file.check(&session, &*source)?;
    }
    // Check now that routed queries can be served, and not after a long load.
    if resolved.options.mirror.routing == Some(true) {
        RouteServer::address_of(&source.identity())?;
        access::check_listening(instance, "routing := true")?;
    }
    limits::lower(&session, &resolved.options.duckdb)
        .map_err(|error| resolved.call.refusal(&error))?;

    // A mirror with this name is running, so the call succeeds only if it describes that one.
    if let Some(mirror) = find_running(instance, &resolved.target.schema, resolved.call.is_resync())
    {
        drop(session);
        let read_state = || Ok(loaded_tables::summary(instance, &mirror)?.state);
        check_matches(&mirror, &resolved, &source.identity(), read_state)?;
        if let Some(file) = &resolved.call.config {
            config_file::make_views(file, instance, &mirror)?;
        }
        return Ok(Attached {
            mirror,
            loaded: None,
        });
    }

    let mirror = new_mirror(instance, &resolved, source, &opener, tenancy)?;
    let loaded = load_and_start(instance, session, &mirror, &resolved, tenancy)?;
    Ok(Attached {
        mirror,
        loaded: Some(loaded),
    })
}

/// Opens a mirror's source, once for each tier.
struct SourceOpener<'a> {
    instance: &'a Instance,
    tenancy: Option<Tenancy<'a>>,
    location: String,
    branch: String,
    keyfile: Option<String>,
    capture: Option<Arc<FileCapture>>,
}

impl<'a> SourceOpener<'a> {
    /// Checks that DuckDB may read the source. For a plain SQLite file, also starts its capture.
    fn new(
        instance: &'a Instance,
        resolved: &ResolvedCall,
        tenancy: Option<Tenancy<'a>>,
    ) -> Result<SourceOpener<'a>> {
        let section = &resolved.options.mirror;
        let given = &resolved.source;
        access::check_store(instance, given, section.keyfile.as_deref())?;
        let mut opener = SourceOpener {
            instance,
            tenancy,
            location: given.clone(),
            branch: maniac_model::source::branch_of(given, section.branch.clone())?,
            keyfile: section.keyfile.clone(),
            capture: None,
        };
        // A set of tenants follows a file only while it changes, so start no capture here.
        if tenancy.is_some() {
            return Ok(opener);
        }

        if is_plain_file(Path::new(given)) {
            let default = || {
                default_store(Path::new(given))
                    .to_string_lossy()
                    .into_owned()
            };
            opener.location = section.store_dir.clone().unwrap_or_else(default);
            access::check(instance, &opener.location)?;
            opener.capture =
                maniac_source::follow(given, &opener.location, opener.keyfile.as_deref())?;
        } else if section.store_dir.is_some() {
            return Err(Error::input(format!(
                "store_dir needs a plain SQLite file, and {given} is none"
            )));
        }
        Ok(opener)
    }

    fn open(&self) -> Result<Arc<dyn Source>> {
        let keyfile = self.keyfile.as_deref();
        match self.tenancy {
            Some(tenancy) => {
                tenancy
                    .resources
                    .open(self.instance, &self.location, &self.branch, keyfile)
            }
            None => {
                maniac_source::open(&self.location, &self.branch, keyfile, self.capture.clone())
            }
        }
    }
}

/// Creates the handle of the mirror, and within it that of its lake tier.
fn new_mirror(
    instance: &Instance,
    resolved: &ResolvedCall,
    source: Arc<dyn Source>,
    opener: &SourceOpener<'_>,
    tenancy: Option<Tenancy<'_>>,
) -> Result<Arc<Mirror>> {
    let lake = (resolved.link.as_ref()).map_or(&resolved.target, |link| &link.lake);
    // A set of tenants has one lease for all of them.
    let replica = match tenancy {
        Some(_) => None,
        None => Replica::of(lake, &instance.sessions),
    };
    let new = |target: &Target, settings, source| {
        let lake_lock = target.lock(&instance.sessions);
        let attachment = resolved.attachment.clone();
        let mut mirror = Mirror::new(attachment, target.clone(), settings, source, lake_lock);
        mirror.replica.clone_from(&replica);
        mirror
    };
    let mut mirror = new(
        &resolved.target,
        BatchOptions::of(&resolved.options),
        source,
    );
    if let Some(link) = &resolved.link {
        let lake = new(&link.lake, lake_tier::SETTINGS, opener.open()?);
        mirror = mirror.above(lake, link);
    }
    Ok(Arc::new(mirror))
}

/// Returns the running mirror with this name. If it has failed or `resync` is set, detaches it and
/// returns `None`.
fn find_running(instance: &Instance, name: &str, resync: bool) -> Option<Arc<Mirror>> {
    let mirror = instance.mirror(name).ok()?;
    let report = mirror.report();
    if resync || report.has_given_up() || report.state == RunState::Detached {
        mirror.stop();
        instance.remove(&mirror);
        return None;
    }
    Some(mirror)
}

/// Reserves the mirror's name, loads or resumes its tables, and starts its threads.
fn load_and_start(
    instance: &Arc<Instance>,
    session: Lease,
    mirror: &Arc<Mirror>,
    resolved: &ResolvedCall,
    tenancy: Option<Tenancy<'_>>,
) -> Result<Loaded> {
    instance.add(mirror)?;
    let mut reservation = NameReservation {
        instance,
        mirror,
        is_kept: false,
    };

    maniac_mirror::join(&session, mirror, call::join_mode_of(&resolved.call))?;

    // Load the tables, the lake tier first.
    let mut options = resolved.mirror_options();
    // The file of a served mirror decides only what it declares.
    if instance.declaration_of(&mirror.name).is_some()
        && let Some(declared) = &mut options.mappings
    {
        *declared = declared.over(maniac_mirror::stored_mappings(&session, mirror)?);
    }
    if let Some(base) = resolved.options.mirror.base_mirror.clone() {
        let instance = instance.clone();
        let find = move |name: &str| instance.mirror(name);
        options.over = Some(fork_of(
            find,
            base,
            &mirror.source.identity(),
            &resolved.target,
        ));
    }
    let progress = |table: &str, counter: Arc<CopyProgress>| mirror.copying(table, counter);
    let progress_line = ProgressLine::of(mirror);
    // The error of a mapping gets the line at which the configuration defines it.
    let locate = |error| match &resolved.call.config {
        Some(file) => file.locate(error),
        None => error,
    };
    let mut lake_tier = None;
    if let Some((link, lake)) = mirror.tiers() {
        let tier = lake_tier.insert(LakeTier::new(lake));
        tier.attach(instance, link, &mut options, &progress)
            .map_err(locate)?;
    }
    let (pipeline, tables) =
        maniac_mirror::attach(session, mirror, options, &progress).map_err(locate)?;
    // A standby may take over as soon as its worker runs, and must then keep the lake's definition.
    let config = if mirror.is_writer() {
        resolved.call.config.as_ref()
    } else {
        None
    };
    drop(progress_line);
    let version = pipeline.applier.version();
    mirror.update(|report| {
        for table in &tables {
            report.record_mismatches(table.copied);
        }
    });

    // Start the worker. From here on, a failure must stop it again.
    match tenancy {
        Some(tenancy) => tenancy.resources.workers.add(mirror, pipeline)?,
        None => maniac_mirror::start(&instance.sessions, mirror, pipeline)?,
    }
    reservation.is_kept = true;
    // The companions are the lake tier, the configured views and the server for routed queries.
    if let Err(error) = start_companions(instance, mirror, resolved, config, lake_tier, version) {
        mirror.stop();
        instance.remove(mirror);
        return Err(error);
    }
    if let Some(replica) = &mirror.replica {
        replica.end_start();
    }
    Ok(Loaded { tables, version })
}

/// Starts the lake tier, the configured views and the router of a mirror whose worker runs.
fn start_companions(
    instance: &Arc<Instance>,
    mirror: &Arc<Mirror>,
    resolved: &ResolvedCall,
    config: Option<&ConfigFile>,
    lake_tier: Option<LakeTier>,
    version: Version,
) -> Result<()> {
    if let Some(lake_tier) = lake_tier {
        lake_tier.start(instance)?;
        commit_definition(mirror)?;
    }
    if let Some(file) = config {
        let is_served = instance.declaration_of(&mirror.name).is_some();
        if is_served {
            cancel_evolutions(mirror, &file.config)?;
        }
        config_file::catch_up(file, mirror, version, is_served)?;
        config_file::make_views(file, instance, mirror)?;
    }
    if resolved.options.mirror.routing == Some(true) {
        instance.route_servers.start(mirror, &instance.sessions)?;
    }
    Ok(())
}

/// Reserves a mirror's name in the instance, and releases it if the attach fails.
struct NameReservation<'a> {
    instance: &'a Instance,
    mirror: &'a Arc<Mirror>,
    is_kept: bool,
}

impl Drop for NameReservation<'_> {
    fn drop(&mut self) {
        if !self.is_kept {
            if let Some(replica) = &self.mirror.replica {
                replica.leave();
            }
            self.instance.remove(self.mirror);
            self.mirror.mark_detached();
        }
    }
}
