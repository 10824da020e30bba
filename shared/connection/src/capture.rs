//! Derives a transaction's row changes from its page changes.

use maniac_base::{PageNo, Version};
use maniac_diff::{DiffError, Tracker, TrackerUpdate};
use maniac_store::{Payload, Snapshot, Transaction, TruncationCount};
use parking_lot::Mutex;

use crate::error::ConnectionError;

/// Caches the page tracker of one branch for all connections of this process. The holder of the
/// branch's write lock takes the tracker and returns it. A missing tracker is rebuilt.
#[derive(Default)]
pub struct Capture(Mutex<Option<CachedTracker>>);

struct CachedTracker {
    version: Version,
    /// The log's truncation count when the version was written. It detects a reused version number.
    truncations: TruncationCount,
    tracker: Box<Tracker>,
}

/// A transaction's changes, and the tracker update to apply once they are logged.
pub struct Captured {
    pub payload: Payload,
    /// `None` if readers will derive the changeset from the pages.
    pub follow: Option<(Box<Tracker>, TrackerUpdate)>,
}

impl Capture {
    /// Computes the changeset, or marks the entry so that its readers derive it.
    pub fn decode(
        &self,
        transaction: &Transaction,
        changed: &[PageNo],
        warn: fn(&str),
    ) -> Result<Captured, ConnectionError> {
        let base = transaction.base();
        let cached = self.0.lock().take().filter(|cached| !base.store().is_lost(cached.version, cached.truncations));
        if Transaction::is_large(changed) {
            let payload = Payload { derived: true, ..Payload::default() };
            return Ok(Captured { payload, follow: None });
        }
        let captured = tracker_at(base, cached).and_then(|tracker| {
            tracker.capture(&transaction.before(), transaction, changed).map(|captured| (tracker, captured))
        });
        let (tracker, captured) = match captured {
            Ok(captured) => captured,
            // SQLite commits content that it cannot read, such as a malformed schema, so a store
            // does too. Readers of the entry attempt the decoding again.
            Err(error) if error.is_invalid_content() => {
                warn(&format!("it cannot be determined which rows a transaction changed: {error}"));
                let payload = Payload { derived: true, ..Payload::default() };
                return Ok(Captured { payload, follow: None });
            }
            Err(error) => return Err(ConnectionError::Unreadable(error)),
        };
        let payload = match captured.changeset.len() > MAX_CHANGES {
            true => Payload { derived: true, ..Payload::default() },
            false => Payload { schema: captured.schema, changeset: captured.changeset, ..Payload::default() },
        };
        Ok(Captured { payload, follow: Some((tracker, captured.update)) })
    }

    /// Advances the cached tracker to a version that has been logged.
    pub fn follow(
        &self,
        follow: Option<(Box<Tracker>, TrackerUpdate)>,
        version: Version,
        truncations: TruncationCount,
    ) {
        if let Some((mut tracker, update)) = follow {
            tracker.advance(update);
            *self.0.lock() = Some(CachedTracker { version, truncations, tracker });
        }
    }
}

/// The maximum size of a logged changeset, in bytes. Readers derive larger ones. A DELETE of all
/// rows can exceed it while writing few pages.
const MAX_CHANGES: usize = 64 << 20;

/// If more pages than this have changed, the tracker is rebuilt instead of advanced.
const MAX_ADVANCE_PAGES: usize = 1024;

/// Returns a tracker for `base`: the cached one, advanced over the commits of other processes, or a
/// new one.
fn tracker_at(base: &Snapshot, cached: Option<CachedTracker>) -> Result<Box<Tracker>, DiffError> {
    if let Some(CachedTracker { version, mut tracker, .. }) = cached {
        if version == base.version() {
            return Ok(tracker);
        }
        if let Ok(from) = base.store().snapshot(base.branch(), version)
            && let Ok(pages) = from.differing_pages(base)
            && pages.len() <= MAX_ADVANCE_PAGES
            && let Ok(captured) = tracker.capture(&from, base, &pages)
        {
            tracker.advance(captured.update);
            return Ok(tracker);
        }
    }
    Tracker::new(base).map(Box::new)
}
