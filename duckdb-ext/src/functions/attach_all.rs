//! `maniac_attach_all`, which mirrors every tenant that a pattern matches.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use maniac_duckdb_host::sessions::MIRROR_LIMIT;
use maniac_duckdb_host::{Args, CatalogCache, Field, Function, Kind, Parameter, Rows};
use maniac_mirror::tenants::{CombinedViews, Scan, TenantHost, TenantSet};
use maniac_mirror::{Mirror, WorkerPool};
use maniac_model::config::Document;
use maniac_model::error::{Error, Result};
use maniac_model::source::TenantAddress;
use maniac_sink::Target;
use maniac_source::tenants::{SourceCache, TenantListing};
use parking_lot::Mutex;

use super::attach::{self, ATTACH};
use super::attach_config::AttachConfig;
use super::shared_resources::SharedResources;
use super::{access, tenants};
use crate::instance::Instance;

pub static ATTACH_ALL: Function<Instance> = Function {
    name: "maniac_attach_all",
    description: "Mirrors each store, plain file or branch that matches a pattern, now and in the future.",
    parameters: &[
        Parameter::Positional("pattern", Kind::Text),
        Parameter::Named("branches", Kind::Text),
        Parameter::Named("schema", Kind::Text),
        Parameter::Named("combine", Kind::Boolean),
        Parameter::Named("threads", Kind::Integer),
        Parameter::Named("lake", Kind::Text),
        Parameter::Named("database", Kind::Text),
        Parameter::Named("branch", Kind::Text),
        Parameter::Named("keyfile", Kind::Text),
        Parameter::Named("mode", Kind::Text),
        Parameter::Named("batch_size", Kind::Integer),
        Parameter::Named("batch_interval", Kind::Duration),
        Parameter::Named("tables", Kind::Texts),
        Parameter::Named("exclude_tables", Kind::Texts),
        Parameter::Named("on_mismatch", Kind::Text),
        Parameter::Named("maintenance_interval", Kind::Duration),
        Parameter::Named("snapshot_retention", Kind::Duration),
        Parameter::Named("thin_after", Kind::Duration),
        Parameter::Named("config", Kind::Text),
        Parameter::Named("tenant_config", Kind::Text),
    ],
    columns: tenants::COLUMNS,
    is_long: |_, _| true,
    start: attach_all,
};

const DEFAULT_THREADS: i64 = 4;
/// The text that stands for the tenant's name in `keyfile` and `tenant_config`.
const PLACEHOLDER: &str = "{tenant}";

fn attach_all(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let threads = check_options(instance, args)?;
    let listing = listing_of(instance, args)?;
    let name = args
        .text("schema")
        .or(listing.default_name())
        .filter(|name| !name.is_empty());
    let unnamed = || {
        Error::input(format!(
            "{} gives no name: choose one with schema := '...'",
            listing.location()
        ))
    };
    let (name, arguments) = (
        name.ok_or_else(unnamed)?,
        format!("{} {}", listing.location(), args.describe()),
    );
    if let Some(set) = instance
        .tenant_set(&name)
        .filter(|set| set.arguments == arguments)
    {
        set.scan(Scan::Complete)?;
        set.reattach_stopped();
        return set.refresh_views().map(|()| tenants::rows(&[set]));
    }
    instance.check_name_is_free(&name)?;
    let session = instance.sessions.lease()?;
    let target = Target::find(
        &session,
        args.text("lake").as_deref(),
        args.text("database").as_deref(),
        &name,
    )?;
    attach::check_lake_options(args, target.lake)?;
    let views = args.flag("combine").then(|| {
        let native = if target.lake {
            Target::find(&session, None, None, &name)?
        } else {
            target.clone()
        };
        CombinedViews::open(&instance.sessions, native)
    });
    let views = views.transpose()?;
    drop(session);
    let resources = SharedResources {
        workers: WorkerPool::start(&instance.sessions, threads)?,
        // The branches of one store share its files and its index, so it stays open.
        sources: args
            .text("branches")
            .is_none()
            .then(SourceCache::start)
            .transpose()?,
        target: target.clone(),
    };
    let host = Host {
        instance: Arc::downgrade(instance),
        listing,
        args: args.clone(),
        resources,
        attaching: Mutex::default(),
        is_closed: AtomicBool::new(false),
    };
    let set = Arc::new(TenantSet::new(target, arguments, Box::new(host), views));
    instance.add_tenant_set(&set)?;
    if let Err(error) = set
        .scan(Scan::Complete)
        .and_then(|()| set.refresh_views())
        .and_then(|()| set.start())
    {
        instance.detach_tenant_set(&set);
        return Err(error);
    }
    Ok(tenants::rows(&[set]))
}

/// Rejects the options that would fail for every tenant. Returns the number of threads.
fn check_options(instance: &Instance, args: &Args) -> Result<usize> {
    attach::settings_of(args, false)?;
    attach::on_mismatch(args)?;
    if let Some(config) = args.text("config") {
        AttachConfig::read(instance, &config)?;
    }
    if args
        .text("tenant_config")
        .is_some_and(|path| !path.contains(PLACEHOLDER) || !Document::is_path(&path))
    {
        return Err(Error::input(format!(
            "tenant_config must be a path such as 'configs/{PLACEHOLDER}.toml'"
        )));
    }
    let max = MIRROR_LIMIT as i64 / 2;
    match args.integer("threads").unwrap_or(DEFAULT_THREADS) {
        threads if (1..=max).contains(&threads) => Ok(threads as usize),
        threads => Err(Error::input(format!(
            "threads := {threads} is out of range: give 1 to {max}"
        ))),
    }
}

fn listing_of(instance: &Instance, args: &Args) -> Result<TenantListing> {
    let given = args.text_at(0, "the pattern of the tenants")?;
    let Some(branches) = args.text("branches") else {
        let listing = TenantListing::of_paths(&given)?;
        return access::check(instance, &listing.location()).map(|()| listing);
    };
    if args.text("branch").is_some() {
        return Err(Error::input(
            "branches := makes a tenant of each branch, so leave branch := out",
        ));
    }
    let keyfile = args.text("keyfile");
    access::check_store(instance, &given, keyfile.as_deref())?;
    TenantListing::of_branches(&given, &branches, keyfile.as_deref())
}

/// Attaches tenants as `maniac_attach` would.
struct Host {
    instance: Weak<Instance>,
    listing: TenantListing,
    args: Args,
    resources: SharedResources,
    /// The name of the mirror that is being attached.
    attaching: Mutex<Option<String>>,
    is_closed: AtomicBool,
}

impl Host {
    fn arguments(&self, tenant: &TenantAddress, name: &str, resync: bool) -> Result<Args> {
        let of_tenant = |option| {
            self.args
                .text(option)
                .map(|path| path.replace(PLACEHOLDER, &tenant.name))
        };
        let mut config = of_tenant("tenant_config");
        // A file that exists and cannot be read must not be ignored, because it may exclude
        // columns.
        if let Some(path) = &config
            && !Path::new(path)
                .try_exists()
                .map_err(|error| Error::source(format!("{path}: {error}")))?
        {
            config = None;
        }
        let own = vec![
            ("schema", Field::text(name)),
            ("branch", Field::optional(tenant.branch.clone())),
            ("keyfile", Field::optional(of_tenant("keyfile"))),
            ("config", Field::optional(config)),
            ("resync", Field::Boolean(resync)),
        ];
        Ok(
            Args::new(ATTACH.parameters, vec![Field::text(&tenant.location)])
                .or(own)
                .or(self.args.named()),
        )
    }
}

impl TenantHost for Host {
    fn list(&self, is_linearizable: bool) -> Result<Vec<TenantAddress>> {
        if is_linearizable {
            self.listing.catch_up()?;
        }
        self.listing.list()
    }

    fn attach(
        &self,
        tenant: &TenantAddress,
        name: &str,
        resync: bool,
        cache: &CatalogCache,
    ) -> Result<Arc<Mirror>> {
        *self.attaching.lock() = Some(name.to_owned());
        let instance = self
            .instance
            .upgrade()
            .filter(|_| !self.is_closed.load(Ordering::SeqCst));
        let attached = instance
            .ok_or_else(|| Error::input("the tenants have been detached"))
            .and_then(|instance| {
                attach::attach_with(
                    &instance,
                    &self.arguments(tenant, name, resync)?,
                    Some((&self.resources, cache)),
                )
                .map(drop)?;
                instance.mirror(name)
            });
        *self.attaching.lock() = None;
        attached
    }

    fn detach(&self, mirror: &Arc<Mirror>) {
        mirror.interrupting(None, || mirror.stop());
        self.instance
            .upgrade()
            .inspect(|instance| instance.remove(mirror));
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        let name = self.attaching.lock().clone();
        if let Some(mirror) = name.and_then(|name| self.instance.upgrade()?.mirror(&name).ok()) {
            mirror.request_stop();
        }
        self.resources.workers.close();
    }
}
