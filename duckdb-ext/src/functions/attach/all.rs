//! `maniac_attach_all`, which mirrors every [tenant](maniac_model::source::TenantAddress) that a
//! pattern matches.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Weak};

use maniac_base::Kind;
use maniac_duckdb_host::{Args, CatalogCache, Function, Parameter, Rows};
use maniac_mirror::call::{Call, ConfigFile, ResolvedCall, resume_options};
use maniac_mirror::replica::JoinMode;
use maniac_mirror::stored::{find_mirrors, mark_moved_sets};
use maniac_mirror::tenants::{AttachMode, CombinedViews, Scan, TenantHost, TenantSet};
use maniac_mirror::{Mirror, WorkerPool, overdue};
use maniac_model::config::{Arguments, Difference, Document, Options, Scope, TenantDefinition};
use maniac_model::error::{Error, Result};
use maniac_model::source::TenantAddress;
use maniac_sink::Target;
use maniac_source::tenants::{SourceCache, TenantListing};
use parking_lot::Mutex;

use super::call::{self, with_wait_advice};
use super::config_file;
use super::set_lease::SetLease;
use super::shared_resources::SharedResources;
use super::start::{self, Tenancy};
use super::stored_set::{self, ExistingSet, KnownSets};
use crate::functions::time_zone::LocalCall;
use crate::functions::{access, tenants};
use crate::instance::Instance;

static PARAMETERS: LazyLock<Vec<Parameter>> =
    LazyLock::new(|| call::parameters("pattern", Scope::Tenants));

pub(crate) static ATTACH_ALL: LazyLock<Function<Instance>> = LazyLock::new(|| Function {
    name: "maniac_attach_all",
    description: "Mirrors each store, plain file or branch that matches a pattern, now and in the future.",
    parameters: &PARAMETERS,
    columns: tenants::COLUMNS,
    is_long: |_, _| true,
    start: attach_all,
});

fn attach_all(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let call = call::read(instance, args, "the pattern or the name of the tenants")?;
    if call.is_resync() {
        return Err(Error::input(
            "resync: a set has no such option: call maniac_resync on a tenant's mirror",
        ));
    }
    let wait = call::wait_of(&call);
    let join_mode = call::join_mode_of(&call);
    let local_call = LocalCall::of("maniac_attach_all", &call.first, args);
    let plan = SetPlan::of_call(instance, call, local_call)?;
    instance.shutdown.guard_files()?;
    let attaching = instance.lock_for_attach(&plan.target.schema);
    let set = match instance.tenant_set(&plan.target.schema) {
        Some(running) => attach_again(running, &plan.definition)?,
        None => start_set(instance, plan, join_mode)?,
    };
    drop(attaching);

    let Some(wait) = wait else {
        return Ok(Box::new(tenants::rows(&[set])));
    };
    // This scan also brings the replica of a bucket or a cluster up to date.
    set.scan(Scan::Current)?;
    tenants::wait_for_attached(&set, wait)?;
    let warnings = tenants::finish_overdue_work(&set, wait.timeout);
    tenants::check_stopped_tables(&set).map_err(with_wait_advice)?;
    let warnings = warnings.into_iter().map(Ok);
    Ok(Box::new(tenants::rows(&[set]).chain(warnings)))
}

/// Everything that is needed to start a set of tenants.
struct SetPlan {
    definition: TenantDefinition,
    /// The definition's options, completed with those of its configuration.
    options: Options,
    /// The call's own `config`, which is read again for each tenant.
    given_config: Option<String>,
    target: Target,
    listing: TenantListing,
}

impl SetPlan {
    /// Resolves a call against the set that it resumes, if there is one.
    fn of_call(instance: &Instance, call: Call, local_call: Option<LocalCall>) -> Result<SetPlan> {
        let given = call.options();
        let known_sets = KnownSets::read(instance)?;
        let (pattern, mut existing) = known_sets.find(&call, &given)?;
        if existing.is_none() && given.mirror.schema.is_none() {
            // A set with the default name may have been attached with another pattern.
            if let Some(name) = listing_of(instance, &pattern, &given)?.default_name() {
                existing = known_sets.by_name(&name, &given)?;
            }
        }

        // The options of the configuration stay apart, because `tenant_config` replaces them.
        let mut set_options = call.arguments.options.clone();
        set_options.mirror.schema.clone_from(&given.mirror.schema);
        let mut config = None;
        if let Some(set) = &mut existing {
            set.prepare_for(&call)?;
            set_options = resume_options(instance, &call, &pattern, &set_options, &set.existing);
            config = stored_config(set)?;
        }
        // A new configuration replaces the stored one.
        if let Some(file) = &call.config {
            config = Some(stored_set::config_text(&file.config)?);
        }

        let configured = Document::stored(config.as_deref().unwrap_or_default())
            .read()?
            .options;
        let mut options = set_options.or(&configured);
        // The set's own options choose the target. Each tenant checks that its configuration
        // agrees.
        options.mirror.lake.clone_from(&set_options.mirror.lake);
        options
            .mirror
            .database
            .clone_from(&set_options.mirror.database);

        options
            .validate_tenants()
            .map_err(|error| call.refusal(&error))?;
        // Tenants are attached in the background, where no caller could be asked for their zone.
        if let Some(call) = local_call
            && existing.is_none()
            && options.mirror.time_zone.is_none()
        {
            return Err(call.refusal("any tenant may have some"));
        }
        let listing = listing_of(instance, &pattern, &options)?;
        let name = options
            .mirror
            .schema
            .clone()
            .or(listing.default_name())
            .filter(|name| !name.is_empty());
        let unnamed = || {
            Error::input(format!(
                "{} gives no name: choose one with schema := '...'",
                listing.location()
            ))
        };
        options.mirror.schema = Some(name.ok_or_else(unnamed)?);

        let session = instance.sessions.lease()?;
        let plan = ResolvedCall::new(&session, call, pattern, options, Scope::Tenants)?;

        // Store only the set's own options, together with the name and the databases it resolved
        // to.
        let mut attachment = plan.attachment;
        attachment.options = set_options.with_absolute_paths()?;
        let stored = &mut attachment.options.mirror;
        let resolved = &plan.options.mirror;
        stored.schema.clone_from(&resolved.schema);
        stored.lake.clone_from(&resolved.lake);
        stored.database.clone_from(&resolved.database);
        if let Some(set) = existing {
            // The generation counts the set's moves. This fails if the call would move it without
            // `move := true`.
            attachment.generation = set.existing.generation_in(&plan.options, &plan.call)?;
        }
        Ok(SetPlan {
            definition: TenantDefinition { attachment, config },
            options: plan.options,
            given_config: plan.call.arguments.call.config,
            target: plan.target,
            listing,
        })
    }
}

/// Returns a set's stored configuration. Others may write a lake, so one from there loses its key
/// file.
fn stored_config(set: &ExistingSet) -> Result<Option<String>> {
    match &set.config {
        Some(text) if set.existing.is_from_lake => Ok(Some(stored_set::without_keyfile(text)?)),
        config => Ok(config.clone()),
    }
}

/// Returns the rule that lists the tenants, if DuckDB may read them. With the option `branches`,
/// `pattern` names a store, and otherwise it is a pattern of paths.
fn listing_of(instance: &Instance, pattern: &str, options: &Options) -> Result<TenantListing> {
    let Some(branches) = &options.tenants.branches else {
        let listing = TenantListing::of_paths(pattern)?;
        access::check(instance, &listing.location())?;
        return Ok(listing);
    };
    let keyfile = options.mirror.keyfile.as_deref();
    access::check_store(instance, pattern, keyfile)?;
    TenantListing::of_branches(pattern, branches, keyfile)
}

/// Looks for new and failed tenants of a running set, if the call describes that set.
fn attach_again(set: Arc<TenantSet>, requested: &TenantDefinition) -> Result<Arc<TenantSet>> {
    let current = &set.definition;
    let mut requested_options = requested.attachment.options.clone();
    // Names ignore case, so the spelling of the set's name is no difference.
    requested_options
        .mirror
        .schema
        .clone_from(&current.attachment.options.mirror.schema);
    let options = current.attachment.options.differences(&requested_options);
    let mut differences = Vec::from_iter(options.iter().map(Difference::to_string));
    if !current.attachment.has_source(&requested.attachment.source) {
        differences.push(format!("its pattern is {}", current.attachment.source));
    }
    if current.config != requested.config {
        differences.push("the configurations differ".to_owned());
    }

    if !differences.is_empty() {
        let name = set.name();
        return Err(Error::with_kind(
            Kind::Exists,
            format!(
                "a set of tenants named {name} is attached already, with other arguments ({}): detach it with \
                 CALL maniac_detach('{name}'), or choose another name with schema := '...'",
                differences.join("; ")
            ),
        ));
    }
    set.scan(Scan::Complete)?;
    // Attach the tenants again that `maniac_detach` has stopped, or that have given up.
    set.reattach_stopped();
    set.refresh_views()?;
    Ok(set)
}

fn start_set(
    instance: &Arc<Instance>,
    plan: SetPlan,
    join_mode: JoinMode,
) -> Result<Arc<TenantSet>> {
    let SetPlan {
        definition,
        options,
        given_config,
        target,
        listing,
    } = plan;
    instance.check_name_is_free(&target.schema)?;
    let session = instance.sessions.lease()?;
    let lease = SetLease::take(instance, &session, &target, join_mode)?;
    stored_set::write(&session, &target, &definition)?;
    instance.directory.add(&target);
    // After a move, mark the old schemas, so that no later process resumes them.
    if definition.attachment.generation > 0 {
        mark_moved_sets(&session, &target, definition.attachment.generation)?;
    }

    // The combined views are native, also if the tenants are in a lake. Without a lake or a
    // database, `find` chooses DuckDB's default database.
    let native = if target.is_lake() {
        Target::find(&session, None, None, &target.schema)?
    } else {
        target.clone()
    };
    drop(session);
    let mut views = None;
    if options.tenants.combine == Some(true) {
        views = Some(CombinedViews::open(&instance.sessions, native)?);
    } else if !native.is_lake() {
        CombinedViews::drop_all(&instance.sessions, &native)?;
    }

    let workers = WorkerPool::start(&instance.sessions, options.tenant_threads() as usize)?;
    // The branches of one store share its files and its index, so it stays open and needs no cache.
    let sources = match options.tenants.branches {
        Some(_) => None,
        None => Some(SourceCache::start()?),
    };
    let resources = SharedResources {
        workers,
        sources,
        target: target.clone(),
    };
    let host = InstanceHost {
        instance: Arc::downgrade(instance),
        listing,
        definition: definition.clone(),
        tenant_config: options.with_absolute_paths()?.tenants.tenant_config,
        given_config,
        resources,
        lease,
        attaching: Mutex::default(),
        is_closed: AtomicBool::new(false),
    };
    let set = Arc::new(TenantSet::new(target, definition, Box::new(host), views));
    instance.add_tenant_set(&set)?;

    let start = || {
        set.scan(Scan::Complete)?;
        set.refresh_views()?;
        set.start()
    };
    if let Err(error) = start() {
        instance.detach_tenant_set(&set);
        return Err(error);
    }
    Ok(set)
}

/// Attaches tenants as `maniac_attach` would.
struct InstanceHost {
    instance: Weak<Instance>,
    listing: TenantListing,
    definition: TenantDefinition,
    tenant_config: Option<String>,
    given_config: Option<String>,
    resources: SharedResources,
    lease: SetLease,
    /// The name of the mirror that is being attached.
    attaching: Mutex<Option<String>>,
    is_closed: AtomicBool,
}

impl InstanceHost {
    fn attach_tenant(
        &self,
        tenant: &TenantAddress,
        name: &str,
        mode: AttachMode,
        cache: &CatalogCache,
    ) -> Result<Arc<Mirror>> {
        let instance = match self.instance.upgrade() {
            Some(instance) if !self.is_closed.load(Ordering::SeqCst) => instance,
            _ => return Err(Error::input("the tenants have been detached")),
        };
        let call = self.call_for(&instance, tenant, name, mode)?;

        let mut options = call.options();
        // The tenant is an ordinary mirror, which does not have the options of the set.
        options.tenants = Default::default();
        if let Some(keyfile) = &mut options.mirror.keyfile {
            *keyfile = keyfile.replace(Options::TENANT_PLACEHOLDER, &tenant.name);
        }
        let mut session = instance.sessions.lease()?;
        // Another process may change the catalog of a lake at any time, so that is never cached.
        if !self.resources.target.is_lake() {
            session.set_catalog_cache(Some(cache.clone()));
        }
        let mut plan = ResolvedCall::new(
            &session,
            call,
            tenant.location.clone(),
            options,
            Scope::Tenants,
        )?;
        drop(session);
        plan.attachment.is_tenant = true;
        plan.attachment.generation = self.definition.attachment.generation;

        let tenancy = Tenancy {
            resources: &self.resources,
            cache,
        };
        let attached = start::attach(&instance, plan, None, Some(tenancy))?;
        if attached.loaded.is_some() {
            overdue::publish(&attached.mirror);
            overdue::begin(&attached.mirror);
        }
        Ok(attached.mirror)
    }

    /// Returns the call that attaches one tenant.
    fn call_for(
        &self,
        instance: &Instance,
        tenant: &TenantAddress,
        name: &str,
        mode: AttachMode,
    ) -> Result<Call> {
        let mut arguments = Arguments {
            options: self.definition.attachment.options.clone(),
            ..Arguments::default()
        };
        arguments.options.mirror.schema = Some(name.to_owned());
        if tenant.branch.is_some() {
            arguments.options.mirror.branch.clone_from(&tenant.branch);
        }
        arguments.call.resync = Some(mode == AttachMode::Resync);

        let mut config = None;
        let own_config = self.own_config(tenant)?;
        // The tenant's own file takes precedence over the call's configuration, and that over the
        // stored one.
        if let Some(given) = own_config.as_ref().or(self.given_config.as_ref()) {
            config = Some(config_file::read(instance, given)?);
        } else if let Some(text) = &self.definition.config {
            let stored = ConfigFile::parse(Document::stored(text))?;
            if find_mirrors(&instance.sessions.lease()?, name)?.is_empty() {
                config = Some(stored);
            } else {
                // The tenant has these mappings already, or later ones that may exclude more. So
                // take only the options from the configuration.
                arguments.options = arguments.options.or(&stored.config.options);
            }
        }
        if let Some(file) = &config {
            self.resources
                .check_configured_target(&file.config.options)?;
        }
        Ok(Call {
            first: tenant.location.clone(),
            arguments,
            config,
        })
    }

    /// Returns the path of the tenant's own configuration, if that file exists.
    fn own_config(&self, tenant: &TenantAddress) -> Result<Option<String>> {
        let Some(template) = &self.tenant_config else {
            return Ok(None);
        };
        let path = template.replace(Options::TENANT_PLACEHOLDER, &tenant.name);
        // A file that exists and cannot be read must not be ignored, because it may exclude
        // columns.
        match Path::new(&path).try_exists() {
            Ok(exists) => Ok(exists.then_some(path)),
            Err(error) => Err(Error::source(format!("{path}: {error}"))),
        }
    }
}

impl TenantHost for InstanceHost {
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
        mode: AttachMode,
        cache: &CatalogCache,
    ) -> Result<Arc<Mirror>> {
        *self.attaching.lock() = Some(name.to_owned());
        let attached = self.attach_tenant(tenant, name, mode, cache);
        *self.attaching.lock() = None;
        attached
    }

    fn detach(&self, mirror: &Arc<Mirror>) {
        mirror.interrupting_views(|| mirror.stop());
        if let Some(instance) = self.instance.upgrade() {
            instance.remove(mirror);
        }
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        // Cancel the load of a tenant that is being attached. It is not yet in the pool of workers.
        let name = self.attaching.lock().clone();
        if let Some(mirror) = name.and_then(|name| self.instance.upgrade()?.mirror(&name).ok()) {
            mirror.request_stop();
        }
        self.resources.workers.close();
        self.lease.release();
    }
}
