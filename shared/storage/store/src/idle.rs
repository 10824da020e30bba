//! Keeps recently closed stores ready for a process that reconnects for each request.
//! See docs/design/log.md#idle-stores.
//!
//! Only the open files and the indexes are kept. The `Store` itself is dropped, which ends its
//! uploads and background checkpoints.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use maniac_crypto::GivenKey;
use maniac_disk::os::{Os, ProcessLocal, at_fork};
use maniac_disk::threads;
use maniac_disk::{Disk, Stat};
use maniac_log::{HEADER, SuspendedLog};
use parking_lot::Mutex;

use crate::error::StoreError;
use crate::manifests::catalog;
use crate::open_state::OpenState;

/// An idle store is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// If more stores are idle, the least recently used one is closed.
const MAX_IDLE_STORES: usize = 8;

/// The device and the inode of a store's directory.
pub(crate) type DirectoryId = (u64, u64);

struct IdleStore {
    directory: DirectoryId,
    state: OpenState,
    log: SuspendedLog,
    fingerprint: Fingerprint,
    /// The time at which it is closed, by the monotonic clock.
    expires_ns: u64,
}

impl IdleStore {
    /// Suspends the log of an open store. Returns `None` if it cannot be suspended.
    fn suspend(directory: DirectoryId, state: &OpenState) -> Result<Option<IdleStore>, StoreError> {
        let fingerprint = Fingerprint::read(state)?;
        let expires_ns = Os.monotonic_ns() + IDLE_TIMEOUT.as_nanos() as u64;
        let Some(log) = SuspendedLog::new(&state.log)? else {
            return Ok(None);
        };
        Ok(Some(IdleStore {
            directory,
            state: state.clone(),
            log,
            fingerprint,
            expires_ns,
        }))
    }
}

/// Identifies the history that an index describes. It changes if the files are overwritten in
/// place, but not if another process commits.
#[derive(PartialEq)]
struct Fingerprint {
    manifest: Option<Stat>,
    /// The start of the newest indexed entry, which has its version and time.
    last_entry: [u8; HEADER as usize],
}

impl Fingerprint {
    fn read(state: &OpenState) -> Result<Fingerprint, StoreError> {
        let epoch = state.epochs.current();
        let index = epoch.index.read();
        // An index has a checkpoint time only if it starts at a checkpoint, which has a manifest.
        let manifest = if index.checkpoint_ms().is_some() {
            let path = catalog::path_of(state.log.path(), index.start());
            Some(
                state
                    .log
                    .disk()
                    .stat(&path)
                    .map_err(StoreError::io(&path, "look at"))?,
            )
        } else {
            None
        };
        // An index without entries uses the header of its first log file instead.
        let (segment, offset) = index
            .entry(index.last())
            .map_or((0, 0), |last| (last.segment, last.offset));
        let mut last_entry = [0; HEADER as usize];
        epoch
            .log_reader
            .segment(segment)
            .read(offset, &mut last_entry)?;
        Ok(Fingerprint {
            manifest,
            last_entry,
        })
    }
}

#[derive(Default)]
struct IdleStores {
    /// In the order in which they were closed.
    stores: Vec<IdleStore>,
    has_timer_thread: bool,
}

static IDLE: ProcessLocal<Mutex<IdleStores>> = ProcessLocal::new(Mutex::default);

/// Makes each later fork close the idle stores first, which needs no fsync.
///
/// In the child, their files would keep deleted segments on disk. The child cannot close them
/// itself, because a daemon closes all descriptors, and reuses their numbers.
fn close_before_forks() {
    extern "C" fn close_all() {
        let stores = std::mem::take(&mut IDLE.lock().stores);
        drop(stores);
    }
    extern "C" fn nothing() {}
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    if !IS_REGISTERED.swap(true, Ordering::Relaxed) {
        // The first handler runs before the fork. Parent and child have nothing to do after it.
        at_fork(close_all, nothing, nothing);
    }
}

/// Keeps the state of a store that has just lost its last user. If that fails, the store is closed.
pub(crate) fn keep(directory: DirectoryId, state: &OpenState) {
    let store = match IdleStore::suspend(directory, state) {
        Ok(Some(store)) => store,
        // The store's directory has been replaced, so its files are of no further use.
        Ok(None) => return,
        Err(error) => {
            tracing::debug!(%error, "cannot keep a closed store idle");
            return;
        }
    };
    // Only the current index is worth keeping, so close the files of older history.
    state.epochs.clear_past();
    // A forked child would inherit the idle files, and keep deleted segments on the disk.
    close_before_forks();

    let mut idle = IDLE.lock();
    if !idle.has_timer_thread {
        // `restarting` runs the function again if it panics.
        let spawned = Os.spawn("maniac-idle", Box::new(threads::restarting(close_expired)));
        // Without the thread nothing would close the store later, so close it now.
        if spawned.is_err() {
            return;
        }
    }
    idle.has_timer_thread = true;
    idle.stores.push(store);
    let evicted = if idle.stores.len() > MAX_IDLE_STORES {
        Some(idle.stores.remove(0))
    } else {
        None
    };
    // Close files only after releasing the lock.
    drop(idle);
    drop(evicted);
}

/// Returns the state of the idle store in a directory, if it is still valid and `key` suits it.
pub(crate) fn take(directory: DirectoryId, key: Option<&GivenKey>) -> Option<OpenState> {
    let matching: Vec<IdleStore> = IDLE
        .lock()
        .stores
        .extract_if(.., |store| store.directory == directory)
        .collect();
    // Use the one that was closed last, and close any others.
    let IdleStore {
        state,
        log,
        fingerprint,
        ..
    } = matching.into_iter().next_back()?;
    let resume =
        || Ok::<_, StoreError>(Fingerprint::read(&state)? == fingerprint && log.resume(key)?);
    match resume() {
        Ok(is_valid) => is_valid.then_some(state),
        Err(error) => {
            // The caller then opens the store from the start, which reports any lasting cause.
            tracing::debug!(%error, "cannot resume an idle store");
            None
        }
    }
}

/// Closes each idle store when it expires, and returns when none is left.
fn close_expired() {
    // The store that has started this thread expires first.
    Os.sleep(IDLE_TIMEOUT);
    loop {
        let mut idle = IDLE.lock();
        let now_ns = Os.monotonic_ns();
        let expired: Vec<IdleStore> = idle
            .stores
            .extract_if(.., |store| store.expires_ns <= now_ns)
            .collect();
        let next_ns = idle.stores.first().map(|store| store.expires_ns);
        idle.has_timer_thread = next_ns.is_some();
        drop(idle);
        drop(expired);
        let Some(next_ns) = next_ns else { return };
        Os.sleep(Duration::from_nanos(next_ns - now_ns));
    }
}
