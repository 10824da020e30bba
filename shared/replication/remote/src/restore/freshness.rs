//! Shares the outcome of a replica's polls with its readers, which may be in other processes.
//!
//! The process that polls the bucket writes the time of its last success and its last error to two
//! files beside the store.

use std::path::{Path, PathBuf};
use std::time::Duration;

use maniac_base::Kind;
use maniac_disk::{Disk, Open, read_whole};
use maniac_store::Store;

use crate::error::RemoteError;
use crate::files::{self, host_disk};

const DEFAULT_MAX_STALENESS: Duration = Duration::from_secs(60);
/// The longest wait for a poll that has neither succeeded nor failed.
const TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(10);

/// Bounds the staleness of one connection's reads of a replica.
pub struct Freshness {
    /// `None` accepts any version that the cache has.
    pub max_staleness: Option<Duration>,
    /// The start of the last successful poll that this connection knows, in Unix milliseconds.
    polled_ms: Option<i64>,
}

impl Default for Freshness {
    fn default() -> Freshness {
        Freshness::new(Some(DEFAULT_MAX_STALENESS))
    }
}

impl Freshness {
    /// Returns a bound for a reader that knows of no poll yet.
    pub fn new(max_staleness: Option<Duration>) -> Freshness {
        Freshness {
            max_staleness,
            polled_ms: None,
        }
    }

    /// Waits until the replica has everything that the bucket at `url` had `max_staleness` ago, or
    /// until the replica is discarded.
    ///
    /// # Errors
    /// `Storage`, of the kind `Unavailable`, if polls fail or none ends within 30 seconds.
    pub fn wait(&mut self, replica: &Store, url: &str) -> Result<(), RemoteError> {
        let Some(max_staleness) = self.max_staleness else {
            return Ok(());
        };
        let disk = &*host_disk();
        let oldest_ms = disk
            .now_ms()
            .saturating_sub(max_staleness.as_millis().try_into().unwrap_or(i64::MAX));
        // A time in the future was recorded before the clock stepped back, and proves nothing.
        let is_fresh = |polled_ms: Option<i64>| {
            polled_ms.is_some_and(|ms| (oldest_ms..=disk.now_ms()).contains(&ms))
        };
        let mut waited = Duration::ZERO;
        while !is_fresh(self.polled_ms) {
            let bytes = read_whole(disk, &polled_path(replica.path()), u64::MAX).ok();
            self.polled_ms = bytes
                .and_then(|bytes| bytes.try_into().ok())
                .map(i64::from_le_bytes);
            // A replica whose directory was removed is never polled again, so stop waiting.
            if is_fresh(self.polled_ms) || !replica.is_in_place() {
                break;
            }
            let reason = match replica_failure(replica) {
                None if waited >= TIMEOUT => Some(format!("no poll has succeeded in {TIMEOUT:?}")),
                failure => failure,
            };
            if let Some(reason) = reason {
                return Err(RemoteError::storage(
                    url,
                    "refreshing the cache",
                    Kind::Unavailable,
                    reason,
                ));
            }
            disk.sleep(PAUSE);
            waited += PAUSE;
        }
        Ok(())
    }
}

/// Returns the error of the last poll of a replica's bucket by any process, if that poll failed.
pub fn replica_failure(replica: &Store) -> Option<String> {
    files::read_text(&*host_disk(), &failure_path(replica.path())).ok()
}

/// Records that the replica has everything that its bucket had at `polled_ms`.
pub(crate) fn record_current(disk: &dyn Disk, store: &Path, polled_ms: i64) {
    let file = disk.open(&polled_path(store), Open::Create);
    if let Err(error) = file.and_then(|file| file.write_all_at(&polled_ms.to_le_bytes(), 0)) {
        tracing::warn!(%error, "cannot record the time of a poll");
    }
}

/// Stores or clears the error that `replica_failure` reports.
pub(crate) fn record_failure(disk: &dyn Disk, store: &Path, error: Option<&RemoteError>) {
    let recorded = match error {
        None => files::remove(disk, &failure_path(store)),
        Some(error) => {
            // Log only the first of a series of failures.
            if disk.stat(&failure_path(store)).is_err() {
                tracing::error!(%error, "a replica no longer follows its bucket; retrying");
            }
            files::write(disk, &failure_path(store), error.to_string().as_bytes())
        }
    };
    if let Err(error) = recorded {
        tracing::warn!(%error, "cannot record the state of a replica");
    }
}

fn failure_path(store: &Path) -> PathBuf {
    store.with_extension("failure")
}

fn polled_path(store: &Path) -> PathBuf {
    store.with_extension("polled")
}
