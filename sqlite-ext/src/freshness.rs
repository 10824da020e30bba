//! Keeps a connection that was opened with `follow=` as current as its plain SQLite file.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_follow::{FileCapture, FollowError, OtherContent};
use maniac_store::Store;

use crate::errors::{VfsError, VfsResult};

/// A transaction sees every commit that the file had this long before it began.
const MAX_STALENESS: Duration = Duration::from_millis(100);
/// A wait fails if a capture in another process makes no progress for this long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The time at which a store was last known to have all commits of its file.
pub(crate) struct Freshness(Instant);

impl Freshness {
    /// Starts a capture, and waits until the store has the file's content.
    pub(crate) fn follow(store: &Arc<Store>, file: &Path) -> VfsResult<(FileCapture, Freshness)> {
        // `false` refuses a store that has other content, instead of replacing that.
        let capture = FileCapture::start(store, file, OtherContent::Refuse)
            .map_err(|error| not_current(store, &error))?;
        let freshness = Freshness::catch_up(store, &capture)?;
        Ok((capture, freshness))
    }

    /// Waits for the capture, unless that was done very recently.
    pub(crate) fn renew(&mut self, store: &Store, capture: &FileCapture) -> VfsResult<()> {
        if self.0.elapsed() >= MAX_STALENESS {
            *self = Freshness::catch_up(store, capture)?;
        }
        Ok(())
    }

    fn catch_up(store: &Store, capture: &FileCapture) -> VfsResult<Freshness> {
        // The store will have everything that was committed before the wait began.
        let start = Instant::now();
        // The callback for progress never cancels the wait.
        capture
            .catch_up(TIMEOUT, &mut |_, _| true)
            .map_err(|error| not_current(store, &error))?;
        Ok(Freshness(start))
    }
}

/// Returns the error for a capture that has not caught up. Its kind is never `Busy`, because SQLite
/// would then repeat the whole wait.
fn not_current(store: &Store, error: &FollowError) -> VfsError {
    let store = store.path().display();
    VfsError::new(
        Kind::Unavailable,
        format!("the store is not current: {error}. To use it as it is, open {store}"),
    )
}
