//! Downloads the rest of a partial store while it is open.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::Backoff;
use maniac_disk::Disk;
use maniac_store::{Store, Task, TaskLock};

use super::fill::fetch_missing;
use super::origin;
use crate::client::location::FetchMode;
use crate::error::RemoteError;

/// The delay after a failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// The interval at which a sleeping thread checks whether the store is still open.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Starts a download thread if the store was restored with `fetch = background` and no process is
/// downloading it. The download stops when the store closes, and resumes when it is reopened.
pub(crate) fn fetch_in_background(
    disk: &Arc<dyn Disk>,
    store: &Arc<Store>,
) -> Result<(), RemoteError> {
    let fetches_in_background = origin::read(disk, store.path())?
        .is_some_and(|origin| origin.bucket.fetch_mode() == FetchMode::Background);
    if !fetches_in_background || !store.is_writable() {
        return Ok(());
    }
    let Some(lock) = TaskLock::take(&**disk, store.path(), Task::Fetch)? else {
        // Another thread or process is already downloading.
        return Ok(());
    };

    let path = store.path().to_owned();
    // A weak reference lets the store close, which ends the thread.
    let store = Arc::downgrade(store);
    let thread_disk = disk.clone();
    let run = move || {
        let _lock = lock;
        let disk = thread_disk;
        let is_open = || store.strong_count() > 0;
        let mut backoff = BACKOFF;
        while is_open()
            && let Err(error) = fetch_missing(&disk, &path, &|_, _| is_open())
        {
            let mut pause = backoff.next_delay();
            if is_open() {
                tracing::warn!(%error, ?pause, "background download failed; retrying");
            }
            while is_open() && !pause.is_zero() {
                disk.sleep(POLL_INTERVAL);
                pause = pause.saturating_sub(POLL_INTERVAL);
            }
        }
    };
    // Without the thread, pages are still fetched on demand, so a failure is only logged.
    if let Err(error) = disk.spawn("maniac-fetch", Box::new(run)) {
        tracing::warn!(%error, "cannot start the download thread");
    }
    Ok(())
}
