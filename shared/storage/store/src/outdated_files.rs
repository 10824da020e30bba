//! Closes the files that another process has deleted, in a process whose connections are all idle.
//!
//! A busy process notices a new checkpoint when it reads the log. An idle one would keep the old
//! checkpoint's files, and their disk space, for ever. One thread therefore visits its stores.

use std::sync::{Arc, Weak};
use std::time::Duration;

use maniac_disk::os::{Os, ProcessLocal};
use maniac_disk::{Disk, threads};
use parking_lot::Mutex;

use crate::error::StoreError;
use crate::store::Store;

/// The time between two visits. A visit lists one directory of each store.
const INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
struct WatchedStores {
    stores: Vec<Weak<Store>>,
    has_thread: bool,
}

static WATCHED: ProcessLocal<Mutex<WatchedStores>> = ProcessLocal::new(Mutex::default);

/// Visits a store regularly until it is dropped.
pub(crate) fn watch(store: &Arc<Store>) {
    let mut watched = WATCHED.lock();
    watched.stores.retain(|other| other.strong_count() > 0);
    watched.stores.push(Arc::downgrade(store));
    if !watched.has_thread {
        // After a failure, the next store that is opened tries again.
        // `restarting` runs the function again if it panics.
        let spawned = Os.spawn(
            "maniac-release",
            Box::new(threads::restarting(visit_stores)),
        );
        watched.has_thread = spawned.is_ok();
    }
}

/// Visits the watched stores at each interval, and returns when no store is left.
fn visit_stores() {
    loop {
        Os.sleep(INTERVAL);
        let mut watched = WATCHED.lock();
        watched.stores.retain(|store| store.strong_count() > 0);
        if watched.stores.is_empty() {
            watched.has_thread = false;
            return;
        }
        let stores = watched.stores.clone();
        drop(watched);

        for store in stores.iter().filter_map(Weak::upgrade) {
            if let Err(error) = release_files(&store) {
                tracing::debug!(%error, "cannot switch an idle store to its newest checkpoint");
            }
        }
    }
}

/// Moves a store to the newest checkpoint, and closes the cached snapshots and the log file that
/// may belong to older ones.
fn release_files(store: &Store) -> Result<(), StoreError> {
    // The path of a replaced store leads to another store's checkpoints, so leave it alone.
    if !store.is_in_place() {
        return Ok(());
    }
    store.epochs().switch_if_outdated()?;
    store.epochs().release_outdated();
    store.log().release_segment();
    Ok(())
}
