//! Derives a transaction's row changes from its page changes.
//!
//! The result is logged with the commit. A [`Capture`] keeps a branch's [`CommitTracker`] from one
//! commit to the next. An entry that is marked as `derived` has no changeset, so its readers
//! compute one from the pages, or from its [`RowReferences`](maniac_diff::RowReferences).

use std::sync::Arc;

use maniac_base::{BranchId, PageNo, Version};
use maniac_diff::{CommitTracker, DiffError, PageHints, TrackerUpdate};
use maniac_store::{Payload, Snapshot, Transaction, TruncationCount};
use parking_lot::Mutex;

use crate::error::ConnectionError;

/// The number of branches whose trackers are kept although no connection uses them.
const MAX_UNUSED: usize = 4;

/// The captures of one store by branch, with the most recently opened one last.
#[derive(Default)]
pub(crate) struct Captures(Mutex<Vec<(BranchId, Arc<Capture>)>>);

impl Captures {
    /// Returns the capture for a new connection to a branch.
    pub(crate) fn of(&self, branch: BranchId) -> Arc<Capture> {
        let mut captures = self.0.lock();
        let existing = captures
            .iter()
            .position(|(id, _)| *id == branch)
            .map(|index| captures.remove(index).1);

        // Evict the oldest captures that only this list refers to, until few enough remain.
        let mut unused = captures
            .iter()
            .filter(|(_, capture)| Arc::strong_count(capture) == 1)
            .count();
        captures.retain(|(_, capture)| {
            let is_evicted = unused > MAX_UNUSED && Arc::strong_count(capture) == 1;
            unused -= usize::from(is_evicted);
            !is_evicted
        });

        let capture = existing.unwrap_or_default();
        captures.push((branch, capture.clone()));
        capture
    }

    /// Returns true if a connection to the store is open.
    pub(crate) fn is_in_use(&self) -> bool {
        self.0
            .lock()
            .iter()
            .any(|(_, capture)| Arc::strong_count(capture) > 1)
    }
}

/// Caches the page tracker of one branch for all connections of this process. The holder of the
/// branch's write lock takes the tracker and returns it. A missing tracker is rebuilt.
#[derive(Default)]
pub(crate) struct Capture(Mutex<Option<CachedTracker>>);

struct CachedTracker {
    version: Version,
    /// The log's truncation count when the version was written. It detects a reused version number.
    truncations: TruncationCount,
    tracker: Box<CommitTracker>,
}

/// A transaction's changes, and the tracker update to apply once they are logged.
pub(crate) struct Captured {
    pub payload: Payload,
    /// `None` if readers will derive the changeset from the pages.
    pub tracker_update: Option<(Box<CommitTracker>, TrackerUpdate)>,
}

impl Captured {
    /// Marks a transaction whose changes are left to its readers. The tracker is not advanced.
    fn derived() -> Captured {
        Captured {
            payload: derived_payload(),
            tracker_update: None,
        }
    }
}

/// Returns the payload of an entry whose readers derive the changeset from its pages.
fn derived_payload() -> Payload {
    Payload {
        derived: true,
        ..Payload::default()
    }
}

impl Capture {
    /// Computes the changeset, or marks the entry so that its readers derive it.
    /// `hints` are the pages that SQLite has accessed, and `warn` writes to the host's log.
    pub(crate) fn decode(
        &self,
        transaction: &Transaction,
        changed: &[PageNo],
        hints: &mut PageHints,
        warn: fn(&str),
    ) -> Result<Captured, ConnectionError> {
        let base = transaction.base();
        // The tracker is useless if its version has since been truncated from the log.
        let cached = self
            .0
            .lock()
            .take()
            .filter(|cached| !base.store().is_lost(cached.version, cached.truncations));
        if Transaction::is_large(changed) {
            // Holding the rows of a bulk load in memory once more would slow it down.
            return Ok(Captured::derived());
        }

        let captured = tracker_at(base, cached).and_then(|mut tracker| {
            let captured = tracker.capture(&transaction.before(), transaction, changed, hints)?;
            Ok((tracker, captured))
        });
        let (tracker, (captured, references)) = match captured {
            Ok(captured) => captured,
            // SQLite commits content that it cannot read, such as a malformed schema, so a store
            // does too. Readers of the entry attempt the decoding again.
            Err(error) if error.is_invalid_content() => {
                warn(&format!(
                    "it cannot be determined which rows a transaction changed: {error}"
                ));
                return Ok(Captured::derived());
            }
            Err(error) => return Err(ConnectionError::Unreadable(error)),
        };

        let payload = match references {
            // Some rows have overflow pages, so log their positions instead of repeating their
            // values.
            Some(references) if references.row_bytes() <= MAX_CHANGES as u64 => Payload {
                changeset: references.into_bytes(),
                derived: true,
                ..Payload::default()
            },
            None if captured.changeset.len() <= MAX_CHANGES => Payload {
                schema: captured.schema,
                changeset: captured.changeset,
                ..Payload::default()
            },
            // The changes are too large to log.
            _ => derived_payload(),
        };
        Ok(Captured {
            payload,
            tracker_update: Some((tracker, captured.update)),
        })
    }

    /// Advances the cached tracker to a version that has been logged.
    pub(crate) fn advance(
        &self,
        tracker_update: Option<(Box<CommitTracker>, TrackerUpdate)>,
        version: Version,
        truncations: TruncationCount,
    ) {
        if let Some((mut tracker, update)) = tracker_update {
            tracker.advance(update);
            *self.0.lock() = Some(CachedTracker {
                version,
                truncations,
                tracker,
            });
        }
    }
}

/// The maximum size of a logged changeset, in bytes. Readers derive larger ones. A DELETE of all
/// rows can exceed it while writing few pages.
const MAX_CHANGES: usize = 64 << 20;

/// Returns a tracker for `base`: the cached one, advanced over the commits of other processes, or a
/// new one.
fn tracker_at(
    base: &Snapshot,
    cached: Option<CachedTracker>,
) -> Result<Box<CommitTracker>, DiffError> {
    if let Some(CachedTracker {
        version,
        mut tracker,
        ..
    }) = cached
    {
        if version == base.version() {
            return Ok(tracker);
        }
        // A new tracker is cheaper than reading the log from before the newest checkpoint, so catch
        // up only from a recent version.
        if base.store().recent_commit_time(version).is_some()
            && let Ok(from) = base.store().local_snapshot(base.branch(), version)
            && let Ok(pages) = from.differing_pages(base)
            && tracker.catch_up(&from, base, &pages).is_ok()
        {
            return Ok(tracker);
        }
    }
    CommitTracker::new(base).map(Box::new)
}
