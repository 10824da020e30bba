//! Coalesces a backlog of transactions into one, by comparing the snapshots at its two ends.
//!
//! ```text
//!   transaction   41     42     43    ...   80
//!   changeset     20 MB  20 MB  20 MB       20 MB      read one by one: 800 MB
//!   pages                100 MB, before 41 and after 80      compared once
//! ```

use std::ops::ControlFlow;

use maniac_base::{PageNo, PageSource, Version};
use maniac_diff::Extent;
use maniac_sqlite_format::Table;
use maniac_store::{Entry, Header, Snapshot, StoreError};

use crate::compare::{derive_changesets, spanning_entry};
use crate::{HistoryError, Stream};

/// A run of unconsumed transactions, of which only the headers have been read.
pub struct Backlog {
    /// The version of the first transaction.
    pub first: Version,
    /// The number of transactions.
    pub transactions: u64,
    /// The bytes to read if they are consumed one by one: their changesets, or their page frames
    /// where the changesets must be derived.
    pub bytes: u64,
    time_ms: i64,
    before: Snapshot,
    after: Snapshot,
    pages: Vec<PageNo>,
}

/// Decides whether to derive a table's rows, given the version, the table at that version, and the
/// estimated size of its changes. `Break` abandons the coalescing.
pub type CoalesceFilter<'f> = &'f mut dyn FnMut(Version, &Table, Extent) -> ControlFlow<(), bool>;

impl Backlog {
    /// Returns the size of the pages that differ between the start and the end of the run.
    pub fn page_bytes(&self) -> u64 {
        (self.pages.len() * self.after.page_size()) as u64
    }

    /// Returns one entry with the net changes of the run, or `None` if `wanted` returns `Break`.
    ///
    /// # Errors
    /// `Diff` if the two snapshots cannot be compared.
    pub fn coalesce(self, wanted: CoalesceFilter<'_>) -> Result<Option<Entry>, HistoryError> {
        let Backlog {
            bytes,
            time_ms,
            before,
            after,
            pages,
            ..
        } = self;
        // The entry stands for the whole run, and has the version of its last transaction.
        let version = after.version();
        let mut choice = ControlFlow::Continue(true);
        let mut entry = spanning_entry(after.branch(), [before.version(), version], time_ms, pages);
        // The comparison cannot be stopped, so after a `Break` it rejects every further table.
        let compared = derive_changesets(&mut entry, [&before, &after], &mut |_, table, extent| {
            if choice.is_continue() {
                choice = wanted(version, table, extent);
            }
            choice == ControlFlow::Continue(true)
        });
        compared.map_err(|source| HistoryError::Diff { version, source })?;
        if choice.is_break() {
            return Ok(None);
        }
        Ok(Some(Entry {
            bytes,
            // The entry now has its changesets, so its readers need not derive them.
            derived: false,
            ..entry
        }))
    }
}

impl Stream {
    /// Returns the transactions from `after` (exclusive) to the head, if there are at least two.
    ///
    /// # Errors
    /// `Store` if the log or one of the two snapshots cannot be read.
    pub fn backlog(&self, after: Version) -> Result<Option<Backlog>, HistoryError> {
        let mut headers = self.headers(after)?;
        let first = match headers.next() {
            None => return Ok(None),
            // `catch_up` already returns a pruned range as one transaction, so it needs no backlog.
            Some(Err(HistoryError::Store(StoreError::HistoryPruned { .. })))
                if self.snapshot(after).is_ok() =>
            {
                return Ok(None);
            }
            Some(first) => first?,
        };

        // A derived entry stores no changeset, so the size of its pages stands in for that.
        let bytes_of = |header: &Header| {
            if header.derived {
                header.frame_bytes
            } else {
                header.changeset_len
            }
        };
        let mut last = first;
        let mut transactions = 1;
        let mut bytes = bytes_of(&first);
        for header in headers {
            last = header?;
            transactions += 1;
            bytes += bytes_of(&last);
        }
        if transactions == 1 {
            return Ok(None);
        }

        let before = self.snapshot(after)?;
        let after = self.snapshot(last.version)?;
        let pages = before.differing_pages(&after)?;
        Ok(Some(Backlog {
            first: first.version,
            transactions,
            bytes,
            time_ms: last.time_ms,
            before,
            after,
            pages,
        }))
    }
}
