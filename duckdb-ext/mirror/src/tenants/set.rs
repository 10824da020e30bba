//! Attaches the tenants that appear, detaches those that disappear, and retries those that fail.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use maniac_base::{Backoff, Kind};
use maniac_disk::threads;
use maniac_duckdb_host::{CatalogCache, busy};
use maniac_model::config::TenantDefinition;
use maniac_model::error::{Error, Result};
use maniac_model::source::TenantAddress;
use maniac_model::sql::Name;
use maniac_sink::Target;
use parking_lot::{Condvar, Mutex};

use crate::mirror::Mirror;
use crate::status::report::{RunState, TABLE_CHANGES};
use crate::tenants::combined::{CombinedViews, Member};

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
const VIEWS_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a round of either kind is at least this multiple of its duration, up to a limit.
const PAUSE_FACTOR: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// Lists tenants, and attaches their mirrors in a database instance.
pub trait TenantHost: Send + Sync {
    /// Returns the tenants that exist now. With `is_linearizable`, a replica first catches up.
    ///
    /// # Errors
    /// Fails if that is unknown.
    fn list(&self, is_linearizable: bool) -> Result<Vec<TenantAddress>>;

    /// Attaches a tenant as the mirror `name`. The attaches of one scan share `cache`.
    ///
    /// # Errors
    /// Fails as `maniac_attach` does.
    fn attach(
        &self,
        tenant: &TenantAddress,
        name: &str,
        mode: AttachMode,
        cache: &CatalogCache,
    ) -> Result<Arc<Mirror>>;

    /// Stops a mirror and releases its name.
    fn detach(&self, mirror: &Arc<Mirror>);

    /// Cancels a running `attach`, makes later ones fail, and stops all mirrors.
    fn close(&self);
}

/// The way in which a tenant is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttachMode {
    /// Creates the tenant's mirror, or resumes the one that is stored.
    Ordinary,
    /// Replaces a running mirror, and reloads its tables.
    Resync,
}

/// The outcome of the last attempt to attach a tenant.
#[derive(Clone)]
pub enum TenantMirror {
    /// The first attempt has not ended.
    Pending,
    /// The tenant has a mirror, which has its own state and errors.
    Attached(Arc<Mirror>),
    /// The attempt has failed with this kind and message, and will be repeated.
    Failed(Kind, String),
}

/// A [tenant](TenantAddress) of a [`TenantSet`], with its mirror.
#[derive(Clone)]
pub struct Tenant {
    /// The tenant's name and source.
    pub address: TenantAddress,
    /// The name of its mirror and its schema.
    pub mirror_name: Name,
    /// Its mirror, or the reason why it has none.
    pub mirror: TenantMirror,
    /// Differs for each attempt to attach a tenant of the set.
    attempt: u64,
    retry: Backoff,
    /// True if the user has detached the mirror, and may then drop its schema.
    is_released: bool,
}

impl Tenant {
    fn has_running_mirror(&self) -> bool {
        match &self.mirror {
            TenantMirror::Attached(mirror) => mirror.report().state != RunState::Detached,
            _ => false,
        }
    }
}

/// Selects the attempts that a scan makes. A *scan* of a set lists its tenants, attaches the new
/// ones, and detaches those that are gone.
#[derive(Clone, Copy)]
pub enum Scan {
    /// It attaches all new tenants, and retries failed ones that are due, for about a second.
    Background,
    /// It attaches all new and failed tenants.
    Complete,
    /// It attaches the new tenants that exist now, for which a replica first catches up.
    Current,
    /// It is complete, except that it starts no attempt after this time.
    Until(Instant),
}

#[derive(Default)]
struct TenantStates {
    tenants: BTreeMap<String, Tenant>,
    /// Increases when a tenant is added or removed, and with each attempt to attach one.
    changes: u64,
    /// The values of `changes` and `TABLE_CHANGES` that the combined views reflect.
    combined: Option<(u64, u64)>,
    listing_error: Option<(Kind, String)>,
    views_error: Option<(Kind, String)>,
    is_stopped: bool,
}

/// The tenants of one `maniac_attach_all` call.
///
/// The lock order is `scanning`, `views`, then `inner`. `inner` is held only to read or write it.
pub struct TenantSet {
    /// The set's name as the schema, and the database of the tenants' schemas.
    pub target: Target,
    /// The pattern and the options of the call, including the key file.
    pub definition: TenantDefinition,
    host: Box<dyn TenantHost>,
    scanning: Mutex<()>,
    views: Option<Mutex<CombinedViews>>,
    inner: Mutex<TenantStates>,
    stopped: Condvar,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

impl TenantSet {
    /// Creates a set without tenants.
    pub fn new(
        target: Target,
        definition: TenantDefinition,
        host: Box<dyn TenantHost>,
        views: Option<CombinedViews>,
    ) -> TenantSet {
        TenantSet {
            target,
            definition,
            host,
            scanning: Mutex::default(),
            views: views.map(Mutex::new),
            inner: Mutex::default(),
            stopped: Condvar::new(),
            threads: Mutex::default(),
        }
    }

    /// Returns the name by which SQL functions address the set.
    pub fn name(&self) -> &str {
        &self.target.schema
    }

    /// Returns the tenants in the order of their names. It reads only memory.
    pub fn tenants(&self) -> Vec<Tenant> {
        self.inner.lock().tenants.values().cloned().collect()
    }

    /// Returns the current failure to list the tenants or to update the combined views.
    pub fn error(&self) -> Option<(Kind, String)> {
        let inner = self.inner.lock();
        inner
            .listing_error
            .clone()
            .or_else(|| inner.views_error.clone())
    }

    /// Starts the threads that look for tenants and update the views, until [`TenantSet::stop`].
    ///
    /// # Errors
    /// Fails if a thread cannot be started.
    pub fn start(self: &Arc<Self>) -> Result<()> {
        self.repeat("maniac-scan", SCAN_INTERVAL, |set| {
            set.scan(Scan::Background)
        })?;
        if self.views.is_some() {
            self.repeat("maniac-combine", VIEWS_INTERVAL, TenantSet::refresh_views)?;
        }
        Ok(())
    }

    /// Starts a thread that runs `work` again and again, with pauses of at least `interval`.
    fn repeat(
        self: &Arc<Self>,
        name: &str,
        interval: Duration,
        work: fn(&TenantSet) -> Result<()>,
    ) -> Result<()> {
        let set = self.clone();
        let run = move || {
            let mut pause = interval;
            while set.sleep(pause) {
                // There is no guard if the process is exiting, and DuckDB must then not be called.
                let Some(_busy) = busy() else {
                    return;
                };
                let start = Instant::now();
                pause = match work(&set) {
                    Ok(()) => (start.elapsed() * PAUSE_FACTOR).clamp(interval, MAX_PAUSE),
                    // `error` reports the failure.
                    Err(_) => Backoff::new(pause, MAX_PAUSE).delay_after(1),
                };
            }
        };
        self.threads.lock().push(
            threads::spawn(name, threads::restarting(run))
                .map_err(|error| Error::input(error.to_string()))?,
        );
        Ok(())
    }

    /// Returns false if the set has been stopped.
    fn sleep(&self, pause: Duration) -> bool {
        let mut inner = self.inner.lock();
        self.stopped
            .wait_while_for(&mut inner, |inner| !inner.is_stopped, pause);
        !inner.is_stopped
    }

    /// Stops the threads, and detaches all mirrors. Their tables and the views remain.
    pub fn stop(&self) {
        self.inner.lock().is_stopped = true;
        self.stopped.notify_all();
        self.host.close();
        // A thread that panicked has ended too, so ignore the result of joining it.
        for thread in self.threads.lock().drain(..) {
            drop(thread.join());
        }
        let _scanning = self.scanning.lock();
        for tenant in self.tenants().iter() {
            self.detach(tenant);
        }
    }

    /// Lists the tenants, and attaches or detaches the ones that differ.
    ///
    /// # Errors
    /// Fails if the tenants cannot be listed; the known ones then remain. Fails with `Busy` if
    /// another scan lasts beyond the deadline. A tenant's own failure is only recorded.
    pub fn scan(&self, scan: Scan) -> Result<()> {
        let busy = || {
            Error::with_kind(
                Kind::Busy,
                format!("tenants of {} are still being attached", self.name()),
            )
        };
        let _scanning = match scan {
            Scan::Until(deadline) => self.scanning.try_lock_until(deadline).ok_or_else(busy)?,
            Scan::Background | Scan::Complete | Scan::Current => self.scanning.lock(),
        };
        // A scan for a caller that needs the current tenants first lets a replica catch up.
        let listed = self
            .host
            .list(matches!(scan, Scan::Until(_) | Scan::Current));
        self.inner.lock().listing_error = describe(&listed);
        let mut listed: BTreeMap<String, TenantAddress> = listed?
            .into_iter()
            .map(|address| (address.name.clone(), address))
            .collect();

        // Forget the tenants that are gone or have another source, and add the new ones.
        let mut inner = self.inner.lock();
        // This also removes the known tenants from `listed`, so that only new ones remain.
        let is_gone = |name: &String, tenant: &mut Tenant| {
            listed.remove(name).is_none_or(|now| now != tenant.address)
        };
        let gone: Vec<(String, Tenant)> = inner.tenants.extract_if(.., is_gone).collect();
        inner.changes += (gone.len() + listed.len()) as u64;
        for (name, address) in listed {
            let tenant = Tenant {
                address,
                mirror_name: format!("{}__{name}", self.name()).into(),
                mirror: TenantMirror::Pending,
                attempt: 0,
                retry: Backoff::default(),
                is_released: false,
            };
            inner.tenants.insert(name, tenant);
        }
        // A pending tenant is always due. A failed one is retried as the kind of scan says.
        let is_due = |tenant: &&Tenant| match (&tenant.mirror, scan) {
            (TenantMirror::Attached(_), _) | (TenantMirror::Failed(..), Scan::Current) => false,
            (TenantMirror::Failed(..), Scan::Background) => {
                tenant.retry.remaining() == Some(Duration::ZERO)
            }
            _ => true,
        };
        let mut due: Vec<Tenant> = inner.tenants.values().filter(is_due).cloned().collect();
        drop(inner);

        for (_, tenant) in gone.iter() {
            self.detach(tenant);
        }

        // A failure may take seconds and must not delay the new tenants, so attach those first.
        let has_failed = |tenant: &Tenant| matches!(tenant.mirror, TenantMirror::Failed(..));
        due.sort_by_key(|tenant| (has_failed(tenant), tenant.attempt));
        let start = Instant::now();
        // The attaches share the results of their catalog queries, which are slow beside many
        // tenants.
        let cache = CatalogCache::default();
        let is_in_time = |tenant: &Tenant| match scan {
            Scan::Background => !has_failed(tenant) || start.elapsed() < SCAN_INTERVAL,
            Scan::Complete | Scan::Current => true,
            Scan::Until(deadline) => Instant::now() < deadline,
        };
        for tenant in &due {
            if !is_in_time(tenant) {
                break;
            }
            // `attach` records a failure in the tenant's entry.
            let _ = self.attach(tenant, AttachMode::Ordinary, &cache);
        }
        Ok(())
    }

    /// Makes the combined views refuse the tenant, if the user has detached one of this set.
    ///
    /// # Errors
    /// Fails as [`TenantSet::refresh_views`] does.
    pub fn release(&self, mirror: &Arc<Mirror>) -> Result<()> {
        let mut inner = self.inner.lock();
        let has_mirror = |tenant: &&mut Tenant| match &tenant.mirror {
            TenantMirror::Attached(attached) => Arc::ptr_eq(attached, mirror),
            _ => false,
        };
        let Some(tenant) = inner.tenants.values_mut().find(has_mirror) else {
            return Ok(());
        };
        tenant.is_released = true;
        inner.changes += 1;
        drop(inner);
        self.refresh_views()
    }

    /// Attaches the tenants again that `maniac_detach` has stopped, or that have given up.
    pub fn reattach_stopped(&self) {
        let _scanning = self.scanning.lock();
        for tenant in self.tenants() {
            if let TenantMirror::Attached(mirror) = &tenant.mirror
                && let report = mirror.report()
                && (report.state == RunState::Detached || report.has_given_up())
            {
                drop(self.attach(&tenant, AttachMode::Ordinary, &CatalogCache::default()));
            }
        }
    }

    /// Reloads the tenant whose mirror has this name. Returns `None` if there is no such tenant.
    ///
    /// # Errors
    /// Fails as [`TenantHost::attach`] does.
    pub fn resync(&self, mirror_name: &str) -> Option<Result<Arc<Mirror>>> {
        let find = || {
            self.tenants()
                .into_iter()
                .find(|tenant| tenant.mirror_name == mirror_name)
        };
        // Do not wait for a scan unless this set has the tenant. The scan may remove the tenant, so
        // look for it again afterwards.
        find()?;
        let _scanning = self.scanning.lock();
        let tenant = find()?;
        Some(self.attach(&tenant, AttachMode::Resync, &CatalogCache::default()))
    }

    /// Attaches a tenant, and records the outcome in its entry. The caller holds `scanning`.
    fn attach(
        &self,
        tenant: &Tenant,
        mode: AttachMode,
        cache: &CatalogCache,
    ) -> Result<Arc<Mirror>> {
        let name = &tenant.address.name;
        // Schemas ignore case, so refuse a name that differs only in case from an attached
        // tenant's.
        let attached = match self.check_name(name) {
            Ok(()) => self
                .host
                .attach(&tenant.address, &tenant.mirror_name, mode, cache),
            Err(error) => Err(error),
        };

        let inner = &mut *self.inner.lock();
        inner.changes += 1;
        let Some(tenant) = inner.tenants.get_mut(name) else {
            return attached;
        };
        match &attached {
            Ok(mirror) => {
                tenant.mirror = TenantMirror::Attached(mirror.clone());
                tenant.attempt = inner.changes;
                tenant.retry = Backoff::default();
                tenant.is_released = false;
            }
            // A resync can fail before it has stopped the mirror, which then stays attached.
            Err(_) if tenant.has_running_mirror() => {}
            Err(error) => {
                // Log only the first of consecutive failures, and not one that an exit has caused.
                let is_first = !matches!(tenant.mirror, TenantMirror::Failed(..));
                if is_first && error.kind() != Kind::Interrupted {
                    tracing::error!(
                        reason = error.without_values(),
                        mirror = tenant.mirror_name.as_str(),
                        "cannot attach a tenant"
                    );
                }
                tenant.mirror = TenantMirror::Failed(error.kind(), error.to_string());
                tenant.attempt = inner.changes;
                // Taking the due attempt doubles the delay of the next one.
                tenant.retry.take_due();
                tenant.retry.schedule();
            }
        }
        attached
    }

    /// Fails if an attached tenant's name differs only in case, because schemas ignore case.
    fn check_name(&self, name: &str) -> Result<()> {
        let inner = self.inner.lock();
        let schema_suffix = Name::from(name);
        let is_rival = |(other, tenant): &(&String, &Tenant)| {
            schema_suffix == **other
                && *other != name
                && matches!(tenant.mirror, TenantMirror::Attached(_))
        };
        let Some((other, _)) = inner.tenants.iter().find(is_rival) else {
            return Ok(());
        };
        let message =
            format!("the tenants {name} and {other} would share a schema: rename one of them");
        Err(Error::with_kind(Kind::Exists, message))
    }

    fn detach(&self, tenant: &Tenant) {
        if let TenantMirror::Attached(mirror) = &tenant.mirror {
            self.host.detach(mirror);
        }
    }

    /// Makes the combined views, if there are any, match the tenants' present tables.
    ///
    /// # Errors
    /// Fails if a view cannot be created. The others are still updated.
    pub fn refresh_views(&self) -> Result<()> {
        let Some(mut views) = self.views.as_ref().map(Mutex::lock) else {
            return Ok(());
        };
        // `TABLE_CHANGES` increases whenever the tables of any mirror in the process may have
        // changed.
        let changes = Some((
            self.inner.lock().changes,
            TABLE_CHANGES.load(Ordering::SeqCst),
        ));
        let failed = self.failed_tenants();
        let has_same_failures = !views.set_failed_tenants(failed);
        if self.inner.lock().combined == changes && has_same_failures && !views.depends_on_rows() {
            return Ok(());
        }

        let outcome = views.refresh(&self.members());
        let mut inner = self.inner.lock();
        inner.views_error = describe(&outcome);
        // After a failure, the next call must not take the views for current.
        inner.combined = if outcome.is_ok() { changes } else { None };
        outcome
    }

    /// Returns the tenants whose rows are missing or frozen until someone intervenes.
    fn failed_tenants(&self) -> BTreeSet<String> {
        let has_failed = |tenant: &Tenant| match &tenant.mirror {
            TenantMirror::Pending => false,
            TenantMirror::Failed(..) => true,
            TenantMirror::Attached(mirror) => tenant.is_released || mirror.has_given_up(),
        };
        let inner = self.inner.lock();
        let failed = inner
            .tenants
            .iter()
            .filter(|(_, tenant)| has_failed(tenant));
        failed.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the tenants whose tables belong in the views. A tenant without a mirror is left out,
    /// because its schema may have another source's rows, or columns that are now excluded.
    fn members(&self) -> Vec<Member> {
        let inner = self.inner.lock();
        let member = |(name, tenant): (&String, &Tenant)| {
            let TenantMirror::Attached(mirror) = &tenant.mirror else {
                return None;
            };
            if tenant.is_released {
                return None;
            }
            let table_changes = mirror.table_changes();
            let applied = mirror.applied();
            let target = self.target.with_schema(&tenant.mirror_name);
            Some(Member {
                tenant: name.clone(),
                target,
                revision: (tenant.attempt, table_changes),
                applied,
            })
        };
        inner.tenants.iter().filter_map(member).collect()
    }
}

fn describe<T>(outcome: &Result<T>) -> Option<(Kind, String)> {
    outcome
        .as_ref()
        .err()
        .map(|error| (error.kind(), error.to_string()))
}
