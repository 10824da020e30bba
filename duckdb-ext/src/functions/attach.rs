//! `maniac_attach` and `maniac_resync`, which start a mirror.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::access;
use super::attach_config::AttachConfig;
use super::base_mirror::fork_of;
use super::lake_tier::{self, LakeTier};
use super::progress::Progress;
use super::reattach::{self, rows};
use super::shared_resources::SharedResources;
use super::{iceberg, limits, tier_rules};
use crate::instance::Instance;
use maniac_duckdb_host::{Args, CatalogCache, Field, Function, Kind, Parameter, Rows, Session};
use maniac_follow::{FileCapture, default_store, is_plain_file};
use maniac_mirror::{BatchOptions, CopyProgress, Mirror, MirrorOptions, RouteServer, TierRole};
use maniac_model::config::stored_config_error;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{OnMismatch, Selection};
use maniac_sink::tiered::TierLink;
use maniac_sink::{MaintenanceChange, Target};

pub static ATTACH: Function<Instance> = Function {
    name: "maniac_attach",
    description: "Starts a mirror of a branch or a plain SQLite file, and returns after the initial load.",
    parameters: &[
        Parameter::Positional("store", Kind::Text),
        Parameter::Named("schema", Kind::Text),
        Parameter::Named("lake", Kind::Text),
        Parameter::Named("database", Kind::Text),
        Parameter::Named("branch", Kind::Text),
        Parameter::Named("base_mirror", Kind::Text),
        Parameter::Named("keyfile", Kind::Text),
        Parameter::Named("store_dir", Kind::Text),
        Parameter::Named("mode", Kind::Text),
        Parameter::Named("batch_size", Kind::Integer),
        Parameter::Named("batch_interval", Kind::Duration),
        Parameter::Named("tables", Kind::Texts),
        Parameter::Named("exclude_tables", Kind::Texts),
        Parameter::Named("on_mismatch", Kind::Text),
        Parameter::Named("maintenance_interval", Kind::Duration),
        Parameter::Named("snapshot_retention", Kind::Duration),
        Parameter::Named("thin_after", Kind::Duration),
        Parameter::Named("iceberg", Kind::Boolean),
        Parameter::Named("routing", Kind::Boolean),
        Parameter::Named("config", Kind::Text),
        Parameter::Named("resync", Kind::Boolean),
        Parameter::Named("tiered", Kind::Boolean),
        Parameter::Named("hot_for", Kind::Duration),
        Parameter::Named("cold_after", Kind::Duration),
        Parameter::Named("cold_path", Kind::Text),
        Parameter::Named("age_column", Kind::Any),
        Parameter::Named("keep_hot", Kind::Any),
        Parameter::Named("flush_rows", Kind::Integer),
        Parameter::Named("flush_interval", Kind::Duration),
        Parameter::Named("dirty_percent", Kind::Integer),
        Parameter::Named("temperature_half_life", Kind::Duration),
        Parameter::Named("temperature_rows", Kind::Integer),
        Parameter::Named("temperature_weights", Kind::Any),
    ],
    columns: reattach::COLUMNS,
    is_long: |_, _| true,
    start: attach,
};

pub static RESYNC: Function<Instance> = Function {
    name: "maniac_resync",
    description: "Attaches a mirror again with the same arguments, and reloads its tables.",
    parameters: &[Parameter::Positional("mirror", Kind::Text)],
    columns: ATTACH.columns,
    is_long: |_, _| true,
    start: |instance, args| {
        let name = args.text_at(0, "the mirror's name")?;
        if let Some(resynced) = instance
            .tenant_sets()
            .iter()
            .find_map(|set| set.resync(&name))
        {
            return reattach::summary_rows(instance, &*resynced?);
        }
        let mirror = instance.mirror(&name).map_err(|error| {
            Error::with_kind(error.kind(), format!("{error}, with resync := true"))
        })?;
        attach(
            instance,
            &mirror
                .arguments
                .wait()
                .or(vec![("resync", Field::Boolean(true))]),
        )
    },
};

const DEFAULT_BRANCH: &str = "main";
const DEFAULT_BATCH_SIZE: i64 = 1000;
/// A batch in a lake costs much, however small it is, so its interval should end it.
const DEFAULT_LAKE_BATCH_SIZE: i64 = 100_000;

fn attach(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    attach_with(instance, args, None)
}

/// Attaches a mirror. It gets a thread and a connection of its own, unless it is a tenant.
pub fn attach_with(
    instance: &Arc<Instance>,
    args: &Args,
    tenant: Option<(&SharedResources, &CatalogCache)>,
) -> Result<Rows> {
    let shared = tenant.map(|(shared, _)| shared);
    let mut configured = args
        .text("config")
        .map(|given| AttachConfig::read(instance, &given))
        .transpose()?;
    let given = match &configured {
        Some(configured) => args.or(configured.locate_key(configured.config.parameters())?),
        None => args.clone(),
    };
    let args = &given;
    let (given, keyfile) = (
        args.text_at(0, "the store to mirror")?,
        args.text("keyfile"),
    );
    access::check_store(instance, &given, keyfile.as_deref())?;
    let selection = Selection {
        tables: args.texts("tables"),
        exclude: args.texts("exclude_tables"),
    };
    let on_mismatch = on_mismatch(args)?;
    let branch = maniac_source::branch_of(&given, args.text("branch"))?;
    let (location, capture) = shared.map_or_else(
        || follow_if_plain(instance, &given, args),
        |_| Ok((given.clone(), None)),
    )?;
    let open = || match shared {
        Some(shared) => shared.open(instance, &location, &branch, keyfile.as_deref()),
        None => maniac_source::open(&location, &branch, keyfile.as_deref(), capture.clone()),
    };
    let source = open()?;
    let schema = args
        .text("schema")
        .unwrap_or_else(|| default_name(&given, &branch));
    if schema.is_empty() {
        return Err(Error::input(format!(
            "{location} gives no name for the mirror: choose one with schema := '...'"
        )));
    }
    let mut session = instance.sessions.lease()?;
    if session.instance_references().is_none() && instance.select_mirrors(None)?.is_empty() {
        tracing::error!(
            "keep a connection open: in this build of DuckDB, mirrors end when the last one closes"
        );
    }
    // Another process may change the catalog of a lake at any time.
    session.set_catalog_cache(
        tenant
            .filter(|(shared, _)| !shared.target.lake)
            .map(|(_, cache)| cache.clone()),
    );
    let (target, link) = resolve_target(&session, args, &schema)?;
    let settings = settings_of(args, target.lake)?;
    shared.map_or(Ok(()), |shared| shared.check_target(&target))?;
    let maintenance = MaintenanceChange {
        every: args.seconds("maintenance_interval", Duration::ZERO)?,
        keep: args.seconds("snapshot_retention", Duration::ZERO)?,
        thin_after: args.seconds("thin_after", Duration::ZERO)?,
    };
    check_lake_options(args, target.lake || link.is_some())?;
    if let Some(configured) = &mut configured {
        configured.check(&session, &*source)?;
        configured.locate_key(limits::lower(&session, &configured.config.duckdb))?;
    }
    let config = configured.as_ref().map(AttachConfig::stored);
    let identity = source.identity();
    if args.flag("routing") {
        RouteServer::address_of(&identity)?;
        access::check_listening(instance, "routing := true")?;
    }
    let over = args
        .text("base_mirror")
        .map(|over| fork_of(instance, over, &identity, &target));
    let resync = args.flag("resync");
    let mut options = MirrorOptions {
        selection,
        on_mismatch,
        maintenance,
        iceberg: args.boolean("iceberg"),
        batching: settings,
        config,
        over,
        link: link.clone(),
        resync,
    };
    if let Some(mirror) = reattach::find(instance, &schema, resync) {
        let request = reattach::Request {
            identity: &identity,
            target: &target,
            options: &options,
        };
        let rows = reattach::check_matches(&session, &mirror, args, &request)?;
        configured.map_or(Ok(()), |configured| {
            configured.make_views(instance, &mirror)
        })?;
        return Ok(rows);
    }
    let new = |target: &Target, settings, source, tier_role| {
        let lake_lock = target.lake.then(|| instance.sessions.lake(&target.catalog));
        Arc::new(Mirror::new(
            schema.clone(),
            target.clone(),
            settings,
            source,
            lake_lock,
            tier_role,
        ))
    };
    let tier_role = link.map(|link| -> Result<TierRole> {
        let lake = new(
            &link.lake,
            lake_tier::SETTINGS,
            open()?,
            Some(TierRole::Lake(link.clone())),
        );
        Ok(TierRole::Hot(link, lake))
    });
    let mirror = new(&target, settings, source.clone(), tier_role.transpose()?);
    // Omit the options that the mirror stores itself, because later calls may change them.
    mirror
        .arguments
        .get_or_init(|| args.without(&["config", "base_mirror", "resync"]));
    instance.add(&mirror)?;
    let mut reservation = NameReservation {
        instance,
        mirror: &mirror,
        kept: false,
    };
    let progress = |table: &str, counter: Arc<CopyProgress>| mirror.copying(table, counter);
    let progress_line = Progress::of(&mirror);
    let mut lake = mirror
        .tiers()
        .map(|(link, lake)| (link, LakeTier::new(lake)));
    let attached = lake.as_mut().map_or(Ok(()), |(link, lake)| {
        lake.attach(instance, link, &mut options, &progress)
    });
    let attached =
        attached.and_then(|()| maniac_mirror::attach(session, &mirror, options, &progress));
    let (pipeline, attached) = match &configured {
        Some(configured) => attached.map_err(|error| configured.locate(error))?,
        None => attached?,
    };
    drop(progress_line);
    if configured.is_none() {
        // The stored configuration supplies the options that the call omits.
        let stored = pipeline.applier.config();
        mirror.set_settings(settings_of(
            &args.or(stored.ingestion.parameters().map_err(stored_config_error)?),
            target.lake,
        )?);
        limits::lower(&instance.sessions.lease()?, &stored.duckdb).map_err(stored_config_error)?;
    }
    let version = pipeline.applier.version();
    mirror.update(|report| {
        attached
            .iter()
            .for_each(|table| report.record_mismatches(table.copied))
    });
    match shared {
        Some(shared) => shared.workers.add(&mirror, pipeline)?,
        None => maniac_mirror::start(&instance.sessions, &mirror, pipeline)?,
    }
    reservation.kept = true;
    let started = lake.map_or(Ok(()), |(_, lake)| lake.start(instance));
    let configure = |configured: AttachConfig| {
        configured.catch_up(&mirror, version)?;
        configured.make_views(instance, &mirror)
    };
    let serve = |()| {
        if args.flag("routing") {
            instance.route_servers.start(&mirror, &instance.sessions)
        } else {
            Ok(())
        }
    };
    if let Err(error) = started
        .and_then(|()| configured.map_or(Ok(()), configure))
        .and_then(serve)
    {
        mirror.stop();
        instance.remove(&mirror);
        return Err(error);
    }
    mirror.back_up();
    iceberg::publish_first(&mirror);
    Ok(rows(&mirror, attached, version))
}

/// Fails if options for a lake are given without one.
pub fn check_lake_options(args: &Args, has_lake: bool) -> Result<()> {
    let has_schedule = ["maintenance_interval", "snapshot_retention", "thin_after"]
        .iter()
        .any(|name| args.text(name).is_some());
    if !has_lake && has_schedule {
        return Err(Error::input(
            "maintenance_interval, snapshot_retention and thin_after are for mirrors in a DuckLake: give lake := '...' too",
        ));
    }
    if !has_lake && args.flag("iceberg") {
        return Err(Error::input(
            "iceberg := true publishes the files of a DuckLake: give lake := '...' too",
        ));
    }
    Ok(())
}

/// Returns the location of the store. For a plain SQLite file, also starts its capture.
fn follow_if_plain(
    instance: &Instance,
    given: &str,
    args: &Args,
) -> Result<(String, Option<Arc<FileCapture>>)> {
    let directory = match (is_plain_file(Path::new(given)), args.text("store_dir")) {
        (false, None) => return Ok((given.to_owned(), None)),
        (false, Some(_)) => {
            return Err(Error::input(format!(
                "store_dir needs a plain SQLite file, and {given} is none"
            )));
        }
        (true, None) => default_store(Path::new(given))
            .to_string_lossy()
            .into_owned(),
        (true, Some(directory)) => directory,
    };
    access::check(instance, &directory)?;
    let capture = maniac_source::follow(given, &directory, args.text("keyfile").as_deref())?;
    Ok((directory, Some(capture)))
}

/// Returns the catalog and schema of the mirror, and for a tiered mirror the link to its lake.
fn resolve_target(
    session: &Session,
    args: &Args,
    schema: &str,
) -> Result<(Target, Option<Arc<TierLink>>)> {
    let (lake, database) = (args.text("lake"), args.text("database"));
    let Some(rules) = tier_rules::rules(&tier_rules::with_defaults(session, args)?)? else {
        return Ok((
            Target::find(session, lake.as_deref(), database.as_deref(), schema)?,
            None,
        ));
    };
    let lake = Target::find(session, lake.as_deref(), None, schema)?;
    let hot = Target::find(session, None, database.as_deref(), schema)?;
    if hot.lake {
        let message = format!(
            "{} is a DuckLake, and hot rows need native tables: give database := '...'",
            hot.catalog
        );
        return Err(Error::input(message));
    }
    let hot = Target {
        has_lake: true,
        ..hot
    };
    Ok((hot.clone(), Some(Arc::new(TierLink::new(rules, lake, hot)))))
}

/// Reserves a mirror's name in the instance, and releases it if the attach fails.
struct NameReservation<'a> {
    instance: &'a Instance,
    mirror: &'a Arc<Mirror>,
    kept: bool,
}

impl Drop for NameReservation<'_> {
    fn drop(&mut self) {
        if !self.kept {
            self.instance.remove(self.mirror);
            self.mirror.mark_detached();
        }
    }
}

pub fn settings_of(args: &Args, is_lake: bool) -> Result<BatchOptions> {
    let default_size = if is_lake {
        DEFAULT_LAKE_BATCH_SIZE
    } else {
        DEFAULT_BATCH_SIZE
    };
    let batch_size = match args.integer("batch_size").unwrap_or(default_size) {
        size @ 1.. => size as usize,
        size => {
            return Err(Error::input(format!(
                "batch_size := {size} is too small: give 1 or more"
            )));
        }
    };
    let interval = args.duration("batch_interval", Duration::ZERO)?;
    let batch_interval = match args.text("mode").as_deref() {
        None | Some("micro_batch") => interval,
        Some("streaming") => Some(Duration::ZERO),
        Some(other) => {
            return Err(Error::input(format!(
                "mode := '{other}' is not known: give 'micro_batch' or 'streaming'"
            )));
        }
    };
    Ok(BatchOptions {
        batch_size,
        batch_interval,
    })
}

pub fn on_mismatch(args: &Args) -> Result<Option<OnMismatch>> {
    let Some(text) = args.text("on_mismatch") else {
        return Ok(None);
    };
    let unknown = |()| {
        Error::input(format!(
            "on_mismatch := '{text}' is not known: give 'widen', 'error', 'round' or 'null'"
        ))
    };
    text.parse().map(Some).map_err(unknown)
}

/// Derives a mirror's name: `data/shop.maniac` gives `shop`, or `shop__dev` for the branch `dev`.
/// Returns an empty string for a cluster.
fn default_name(location: &str, branch: &str) -> String {
    let Some(stem) = maniac_source::store_name(location) else {
        return String::new();
    };
    match branch {
        DEFAULT_BRANCH => stem.to_string(),
        _ => format!("{stem}__{branch}"),
    }
}

#[cfg(test)]
mod tests {
    use super::default_name;

    #[test]
    fn names_come_from_the_store() {
        assert_eq!(default_name("data/shop.maniac", "main"), "shop");
        assert_eq!(
            default_name("/a/b.c/shop.v2.maniac/", "dev"),
            "shop.v2__dev"
        );
        assert_eq!(
            default_name("s3://bucket/shop?cache_dir=/var/cache", "main"),
            "shop"
        );
        assert_eq!(default_name("shop", "main"), "shop");
        assert_eq!(default_name(".maniac", "main"), ".maniac");
        assert_eq!(default_name("maniac://localhost:5001/main", "main"), "");
    }
}
