//! Reads the [tail](maniac_log::Head) of the log, on which writers build.
//!
//! ```text
//!   entries   1 2 3 4 5 | 6 7 8          5 is visible: readers and the index end there
//!             └ index ┘   └ tail ┘       8 is written: the next writer of a branch builds on that
//! ```
//!
//! A writer builds on its branch's newest entry as soon as that is written, so that commits of one
//! branch can share an fsync. Readers never see the tail. A disk failure or a new cluster leader
//! can truncate it, and transactions that built on it then fail.

use std::ops::ControlFlow;
use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_log::{EntryKind, Log, LogError, LogPoint};
use rustc_hash::FxHashMap;

use crate::conflict;
use crate::epoch::Epoch;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::index::BranchState;
use crate::tail_cache::TailEntry;

/// A summary of the tail, against which new entries are checked.
#[derive(Default)]
pub(crate) struct TailSummary {
    /// The newest transaction of each branch that has one there.
    heads: FxHashMap<BranchId, LogPoint>,
    /// True if the tail changes a branch, a tag or a setting.
    pub changes_branches: bool,
    /// The time of the newest entry.
    pub time_ms: Option<i64>,
    /// The page size of the tail's transactions, or 0 if it has none.
    pub page_size: u32,
}

impl TailSummary {
    pub(crate) fn head(&self, branch: BranchId) -> Option<LogPoint> {
        self.heads.get(&branch).copied()
    }
}

/// An entry of the tail, as passed to a visitor.
pub(crate) struct TailItem<'a> {
    pub entry: Arc<TailEntry>,
    pub epoch: &'a Epoch,
    /// It is a transaction that has an effect: neither a control entry, nor the loser of a
    /// conflict.
    pub commits: bool,
    /// It changes a branch, a tag or a setting, or is a fast-forward, so the index is out of date.
    pub changes_branches: bool,
}

/// A visitor's result, the epoch that was read, and the last version of its index.
pub(crate) struct Visited<T> {
    pub collected: T,
    pub epoch: Arc<Epoch>,
    pub end: Version,
}

/// Reads the [tail](maniac_log::Head), and any other entries that are written but not yet in the
/// index.
pub(crate) struct TailReader<'a> {
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
}

impl<'a> TailReader<'a> {
    pub(crate) fn new(epochs: &'a EpochSet) -> Self {
        TailReader {
            log: epochs.log(),
            epochs,
        }
    }

    /// Visits the entries of the tail in order, until the visitor breaks.
    pub(crate) fn visit<T: Default>(
        &self,
        visit: impl Fn(&mut T, &TailItem<'_>) -> Result<ControlFlow<()>, StoreError>,
    ) -> Result<Visited<T>, StoreError> {
        loop {
            let epoch = self.epochs.current();
            let mut collected = T::default();
            match self.visit_epoch(&epoch, &mut |item| visit(&mut collected, item)) {
                Ok(end) => {
                    return Ok(Visited {
                        collected,
                        epoch,
                        end,
                    });
                }
                // Another process has pruned entries that this process has not read. Start again
                // if that leads to a newer epoch.
                Err(error @ StoreError::Log(LogError::Purged { .. })) => {
                    self.epochs.refresh()?;
                    if Arc::ptr_eq(&epoch, &self.epochs.current()) {
                        return Err(error);
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Visits the entries after the epoch's index until `visit` breaks, and returns the last
    /// version of the index.
    fn visit_epoch(
        &self,
        epoch: &Epoch,
        visit: &mut dyn FnMut(&TailItem<'_>) -> Result<ControlFlow<()>, StoreError>,
    ) -> Result<Version, StoreError> {
        // The lock keeps the cursor where the index ends.
        let position = epoch.cursor.lock();
        let mut cache = epoch.tail.lock();
        // This empties the cache if the log has been truncated, and returns the count of
        // truncations.
        let truncations = cache.check(self.log);
        let written = self.log.head().written();
        let (end, mut page_size) = {
            let index = epoch.index.read();
            (index.last(), index.page_size())
        };
        let mut cursor = *position;
        let mut last = end;
        let mut heads: FxHashMap<BranchId, Version> = FxHashMap::default();
        while last < written {
            let entry = match cache.next(&epoch.log_reader, last, cursor) {
                // A concurrent truncation has removed the remaining entries.
                Err(_) if self.log.truncations() != truncations => break,
                entry => entry?,
            };
            let header = &entry.header;

            // Decide as the index will whether the entry takes effect.
            let branch_head = || match heads.get(&header.branch) {
                Some(head) => Some(*head),
                None => epoch
                    .index
                    .read()
                    .branch(header.branch)
                    .map(BranchState::head),
            };
            // The page size is 0 before the first transaction. A branch that the index lacks may
            // have been created in the tail, so its commits are assumed to apply.
            let commits = header.kind == Some(EntryKind::Transaction)
                && [0, header.page_size].contains(&page_size)
                && branch_head().is_none_or(|head| conflict::takes_effect(header.base, head));
            if commits {
                heads.insert(header.branch, header.version);
                page_size = header.page_size;
            }
            // Transactions are tracked above, and the other two kinds concern only Raft.
            let changes_nothing = [
                EntryKind::Transaction,
                EntryKind::Membership,
                EntryKind::Blank,
            ];
            let changes_branches = header.fast_forward
                || header
                    .kind
                    .is_some_and(|kind| !changes_nothing.contains(&kind));

            cursor = entry.end();
            last = header.version;
            let item = TailItem {
                entry,
                epoch,
                commits,
                changes_branches,
            };
            if visit(&item)?.is_break() {
                break;
            }
        }
        Ok(end)
    }

    /// Summarizes the tail. The result stays current only while the caller holds the append lock.
    pub(crate) fn summary(&self) -> Result<TailSummary, StoreError> {
        let visited = self.visit(|tail: &mut TailSummary, item| {
            let header = &item.entry.header;
            tail.time_ms = Some(header.time_ms);
            tail.changes_branches |= item.changes_branches;
            if item.commits {
                tail.heads.insert(
                    header.branch,
                    LogPoint {
                        term: header.term,
                        version: header.version,
                    },
                );
                tail.page_size = header.page_size;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(visited.collected)
    }

    /// Returns true if the tail has an entry of this branch, or changes branches, tags or settings.
    pub(crate) fn touches(&self, branch: BranchId) -> Result<bool, StoreError> {
        let visited = self.visit(|touches: &mut bool, item| {
            *touches = item.entry.header.branch == branch || item.changes_branches;
            Ok(if *touches {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        })?;
        Ok(visited.collected)
    }

    /// Returns true if `version` is a transaction in the tail that has no conflict.
    pub(crate) fn will_take_effect(&self, version: Version) -> Result<bool, StoreError> {
        let visited = self.visit(|takes_effect: &mut bool, item| {
            let is_wanted = item.entry.header.version == version;
            *takes_effect = is_wanted && item.commits;
            Ok(if is_wanted {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        })?;
        Ok(visited.collected)
    }
}
