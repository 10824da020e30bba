//! `maniac_metrics` and `maniac_dashboard`.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use maniac_disk::threads;
use maniac_duckdb_host::{Function, Session, busy};
use maniac_inspect::StoreTables;
use maniac_mirror::Mirror;
use maniac_model::error::{Error, Result};
use maniac_model::sql::sql;
use maniac_monitor::{DEFAULT_PORT, Dashboard, Observation, Observer, StoreReader};
use maniac_sink::Target;
use maniac_status::{MirrorRow, StorageRow, TierRow};
use parking_lot::Mutex;

use super::{history, listen, status, tenants, tiers};
use crate::instance::Instance;

/// How long a server reuses the measured sizes of databases and lakes.
const STORAGE_MAX_AGE: Duration = Duration::from_secs(10);
/// How long a request waits for new sizes. A lake's catalog may never answer.
const STORAGE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) static METRICS: Function<Instance> = Function {
    name: maniac_inspect::METRICS.name,
    description: maniac_inspect::METRICS.description,
    parameters: &[],
    columns: &history::columns::<{ maniac_inspect::METRICS.columns.len() }>(
        &maniac_inspect::METRICS,
        &[],
    ),
    is_long: |_, _| true,
    start: |instance, _| {
        let rows = maniac_inspect::metrics(&Observation::read(&InstanceObserver::new(instance)));
        Ok(Box::new(rows.map(|row| {
            row.map(history::fields).map_err(Error::source)
        })))
    },
};

pub(crate) static DASHBOARD: Function<Instance> = Function {
    name: "maniac_dashboard",
    description: "Serves a read-only dashboard, /metrics and /healthz over HTTP.",
    parameters: listen::PARAMETERS,
    columns: listen::COLUMNS,
    is_long: |_, _| false,
    start: |instance, args| {
        let dashboard = Dashboard::start(InstanceObserver::new(instance)).map_err(Error::source)?;
        listen::listen(
            instance,
            args,
            DASHBOARD.name,
            DEFAULT_PORT,
            move |request| dashboard.respond(request),
        )
    },
};

/// Reports the mirrors of a database instance. Only `storage` calls DuckDB.
#[derive(Clone)]
pub(crate) struct InstanceObserver {
    instance: Weak<Instance>,
    /// The thread that measures the sizes holds a second reference.
    storage: Arc<Mutex<Sizes>>,
}

/// The last result of `storage`.
#[derive(Default)]
struct Sizes {
    rows: Vec<StorageRow>,
    measured_at: Option<Instant>,
}

impl InstanceObserver {
    pub(crate) fn new(instance: &Arc<Instance>) -> InstanceObserver {
        InstanceObserver {
            instance: Arc::downgrade(instance),
            storage: Arc::default(),
        }
    }

    fn attached(&self) -> Vec<Arc<Mirror>> {
        self.instance
            .upgrade()
            .map(|instance| instance.mirrors())
            .unwrap_or_default()
    }

    /// Omits a target whose size cannot be read. Its mirrors report that error.
    fn measure_storage(&self) -> Option<Vec<StorageRow>> {
        let mirrors = self.attached();
        let targets = mirrors
            .iter()
            .flat_map(|mirror| [Some(&**mirror), mirror.in_lake()])
            .flatten();
        // Several mirrors may share a database, which is measured once.
        let targets: BTreeMap<&str, &Target> = targets
            .map(|mirror| (mirror.target.catalog.as_str(), &mirror.target))
            .collect();
        // There is no guard if the process is exiting, and DuckDB must then not be called.
        let _busy = busy()?;
        let instance = self.instance.upgrade()?;
        let session = instance.sessions.lease().ok()?;

        let mut rows = Vec::new();
        for (name, target) in targets {
            if let Ok(bytes) = size(&session, target) {
                let snapshots = snapshots(&session, target);
                rows.push(StorageRow {
                    database: name.to_owned(),
                    bytes,
                    snapshots,
                });
            }
        }
        Some(rows)
    }
}

impl Observer for InstanceObserver {
    fn stores(&self) -> Vec<Box<dyn StoreReader>> {
        let stores = self.attached().into_iter().filter_map(|mirror| {
            // A tenant's source may be closed, and is not opened for this.
            let store = maniac_source::open_store_of(&*mirror.source)?;
            Some(if mirror.source.identity().kind().is_remote() {
                StoreTables::of_replica(store, &mirror.location)
            } else {
                StoreTables::new(store)
            })
        });
        // The mirrors of several branches share one store, which is listed once.
        let distinct: BTreeMap<_, _> = stores.map(|tables| (tables.location(), tables)).collect();
        distinct
            .into_values()
            .map(|tables| -> Box<dyn StoreReader> { Box::new(tables) })
            .collect()
    }

    fn mirrors(&self) -> Vec<MirrorRow> {
        let attached = self
            .attached()
            .into_iter()
            .map(|mirror| status::row(&mirror));
        let sets = self
            .instance
            .upgrade()
            .map(|instance| instance.tenant_sets())
            .unwrap_or_default();
        attached
            .chain(sets.iter().flat_map(|set| tenants::failures_as_status(set)))
            .collect()
    }

    fn storage(&self) -> Vec<StorageRow> {
        // The request that finds the sizes outdated measures them. Others do not wait for it.
        let cache = self.storage.lock();
        // The measuring thread holds a second reference to the cache for as long as it runs.
        let is_being_measured = Arc::strong_count(&self.storage) > 1;
        if is_being_measured
            || cache
                .measured_at
                .is_some_and(|time| time.elapsed() < STORAGE_MAX_AGE)
        {
            return cache.rows.clone();
        }
        let observer = self.clone();
        let (pending, done) = mpsc::channel::<()>();
        drop(cache);

        // After a failure or a timeout, the previous sizes remain.
        drop(threads::spawn("maniac sizes", move || {
            if let Some(rows) = observer.measure_storage() {
                *observer.storage.lock() = Sizes {
                    rows,
                    measured_at: Some(Instant::now()),
                };
            }
            drop(pending);
        }));
        // Nothing is sent. The wait ends when the thread drops its end of the channel.
        _ = done.recv_timeout(STORAGE_TIMEOUT);
        self.storage.lock().rows.clone()
    }

    fn tiers(&self) -> Vec<TierRow> {
        let mut rows = Vec::new();
        for mirror in self.attached() {
            let Some((link, _)) = mirror.tiers() else {
                continue;
            };
            let Some(inventory) = link.inventory() else {
                continue;
            };
            let tables = inventory.tables.values().chain(inventory.views.values());
            for lake in
                BTreeMap::from_iter(tables.map(|lake| (&lake.table.name, lake))).into_values()
            {
                let (cold, warm) = tiers::cold_and_warm(link, lake);
                let used = [("warm", warm), ("cold", cold)]
                    .into_iter()
                    .filter(|(_, files)| !files.is_empty());
                rows.extend(used.map(|(tier, files)| TierRow {
                    mirror: mirror.name.to_string(),
                    table: lake.table.name.to_string(),
                    tier: tier.to_owned(),
                    rows: files.iter().map(|file| file.live()).sum(),
                    bytes: files.iter().map(|file| file.bytes).sum(),
                    files: files.len(),
                }));
            }
        }
        rows
    }
}

/// Returns the bytes of a database's file and WAL, or of all tables in memory. A lake counts its
/// current data and delete files, and its catalog if that is a local file.
fn size(session: &Session, target: &Target) -> Result<u64> {
    // The sum over no rows is NULL.
    let sum = |query| -> Result<u64> { Ok(session.scalar(&query)?.unwrap_or(0)) };
    let length = |path: String| fs::metadata(path).map_or(0, |metadata| metadata.len());
    // This is `None` for a database in memory, and for a lake whose catalog is no local file.
    let local = target
        .file(session)?
        .map(|path| length(format!("{path}.wal")) + length(path));
    if let Some(lake) = target.as_lake() {
        let tables = lake.function("table_info");
        let files = sum(sql!(
            "SELECT sum(file_size_bytes + delete_file_size_bytes)::VARCHAR FROM {tables}()"
        ))?;
        return Ok(files + local.unwrap_or(0));
    }
    match local {
        Some(bytes) => Ok(bytes),
        None => sum(sql!(
            "SELECT sum(memory_usage_bytes + temporary_storage_bytes)::VARCHAR FROM duckdb_memory() \
             WHERE tag = 'IN_MEMORY_TABLE'"
        )),
    }
}

/// Counts a lake's snapshots. DuckLake's `snapshots()` would also parse the changes of each.
fn snapshots(session: &Session, target: &Target) -> Option<u64> {
    let catalog = target.as_lake()?.metadata();
    session.count(&sql!("{catalog}.ducklake_snapshot")).ok()
}
