//! Reads the next batch from the source. For each table it chooses the cheaper of decoding the
//! changes and reloading the table, by the sink's cost model. Changes that are too large to decode
//! at once are left to the applier, which reads them in pieces.
//!
//! A commit [leaves out](Commit::left_out) the tables that will be reloaded. A
//! [backlog](maniac_model::source::Backlog) may be squashed, which reads it as one difference
//! between two versions.

use std::collections::HashSet;
use std::ops::ControlFlow;

use maniac_base::Version;
use maniac_model::error::{Error, Result};
use maniac_model::schema::OnMismatch;
use maniac_model::source::{Coalesce, Commit, Commits, Extent};
use maniac_model::sql::Name;
use maniac_sink::copy_cost::{
    CopyCosts, MIN_ROWS_FOR_COPY, RESIZE_PERCENT, Size, Strategy, is_large, is_worth_joining,
};

use crate::applier::Applier;
use crate::plan::needs_own_batch;
use crate::read::table_filter;

/// The memory limit for the changes of a batch. A larger transaction is applied alone.
const MAX_BATCH_BYTES: usize = 96 << 20;
/// The batch size during a backlog. Fewer, larger transactions let the mirror catch up.
const CATCH_UP_COMMITS: usize = 20_000;
/// Larger changes to a table outside the selection are not read. Smaller ones cost less to decode
/// and ignore than a commit that lacks a table.
const MAX_IGNORED_BYTES: u64 = 64 << 10;

#[derive(Default)]
pub(crate) struct BatchReader {
    copy_costs: CopyCosts,
}

/// The commits that the next transaction applies.
pub(crate) struct NextBatch {
    pub commits: Vec<Commit>,
    /// True if more commits follow these.
    pub has_more: bool,
}

impl BatchReader {
    /// Returns the next batch. Unreadable commits are skipped if a readable one follows, because
    /// that one includes their changes. `is_behind` says that the mirror has a backlog.
    pub(crate) fn read(
        &mut self,
        applier: &Applier,
        batch_size: usize,
        is_behind: bool,
    ) -> Result<NextBatch> {
        let batch = self.read_commits(applier, batch_size, is_behind)?;
        // A later backlog, such as that after a pause, must not pay for this one.
        if !batch.has_more {
            self.copy_costs.end_backlog();
        }
        Ok(batch)
    }

    fn read_commits(
        &mut self,
        applier: &Applier,
        batch_size: usize,
        is_behind: bool,
    ) -> Result<NextBatch> {
        let limit = if is_behind {
            batch_size.max(CATCH_UP_COMMITS)
        } else {
            batch_size
        };
        let mut batch: Vec<Commit> = Vec::new();
        let mut coalesce = Coalesce::new(applier.sink().target().renames_altered());
        let mut memory = 0;
        let mut contents = BatchContents::default();
        let mut unreadable = None;
        let mut left_out = HashSet::new();
        self.copy_costs
            .begin(is_behind, applier.sink().target().costs());

        // During a backlog, a reload or one squashed commit may cost less than each transaction.
        let source = applier.source();
        let applied = applier.version();
        // The worker answers `HistoryPruned` with a reload. A mirror with histories needs each
        // commit instead.
        if is_behind
            && !applier.state().mapper.has_histories()
            && !source.is_cached(applied)
            && source.head()? > applied
        {
            return Err(Error::HistoryPruned(
                "a reload costs less than downloading the commits".into(),
            ));
        }
        if is_behind && let Some(squashed) = self.squash_backlog(applier)? {
            return Ok(NextBatch {
                commits: vec![squashed],
                has_more: false,
            });
        }

        let mut commits = applier
            .source()
            .commits(applier.version(), table_filter(applier.options()))?;
        while let Some(commit) = self.next_commit(applier, &mut *commits)? {
            if let Some(reason) = commit.unreadable {
                unreadable.get_or_insert(Error::Unreadable {
                    version: commit.version,
                    reason,
                });
                continue;
            }
            unreadable = None;

            // End the batch before a commit that does not fit into it.
            let commit_memory = commit.memory();
            let is_full = !batch.is_empty()
                && (batch.len() >= limit || memory + commit_memory > MAX_BATCH_BYTES);
            // A commit that alters or reloads a table with a history needs a batch of its own.
            let is_alone = needs_own_batch(applier.state(), &commit);
            let must_start_batch =
                is_full || (!batch.is_empty() && (is_alone || contents.would_mix(&commit)));
            // `takes` refuses a commit that alters a table whose rows the batch has changed
            // already.
            if must_start_batch || !coalesce.takes(&commit) {
                return Ok(NextBatch {
                    commits: batch,
                    has_more: true,
                });
            }

            // A reload replaces the pieces of earlier commits too, so do not apply those.
            let reloads_a_table = commit.left_out.iter().any(|table| commit.reloads(table));
            if contents.has_pieces && reloads_a_table {
                for earlier in &mut batch {
                    earlier.in_pieces.retain(|table| !commit.reloads(table));
                }
                contents.has_pieces = batch.iter().any(|earlier| !earlier.in_pieces.is_empty());
            }
            contents = contents.with(&commit);
            memory += commit_memory;
            // If this commit leaves a table out, the batch needs no earlier rows of it either.
            let leaves_out_new_table = commit
                .left_out
                .iter()
                .any(|table| !left_out.contains(table));
            if leaves_out_new_table {
                left_out.extend(commit.left_out.iter().cloned());
                for table in &commit.left_out {
                    for earlier in batch.iter_mut() {
                        earlier.leave_out(table);
                    }
                }
                memory = batch.iter().map(Commit::memory).sum::<usize>() + commit_memory;
            }

            self.count(&commit);
            let version = commit.version;
            batch.push(commit);
            if is_alone {
                let (pending_commits, _) = applier.source().pending(version, 1)?;
                return Ok(NextBatch {
                    commits: batch,
                    has_more: pending_commits > 0,
                });
            }
        }

        match unreadable {
            Some(error) if batch.is_empty() => Err(error),
            // Apply the readable commits first. The next call returns the error.
            Some(_) => Ok(NextBatch {
                commits: batch,
                has_more: true,
            }),
            None => Ok(NextBatch {
                commits: batch,
                has_more: false,
            }),
        }
    }

    /// Reads a commit, and decodes the tables whose strategy is to follow them.
    fn next_commit(
        &mut self,
        applier: &Applier,
        commits: &mut dyn Commits,
    ) -> Result<Option<Commit>> {
        let mut in_pieces = Vec::new();
        let commit = commits.next(&mut |at, table, extent| {
            let strategy = self.strategy(applier, at, table, extent);
            if strategy == Strategy::InPieces {
                in_pieces.push(table.into());
            }
            strategy == Strategy::Follow
        })?;
        Ok(commit.map(|commit| Commit {
            in_pieces,
            ..commit
        }))
    }

    /// Records that a batch has failed. Returns true if it should be read again row by row, so that
    /// the mirror stops exactly before the transaction that introduced a bad value.
    pub(crate) fn should_reread(&mut self, commits: &[Commit], error: &Error) -> bool {
        let squashed = commits.iter().find(|commit| commit.transactions > 1);
        // Up to this version, commits are now read one by one, and not squashed again.
        if let Some(commit) = squashed {
            self.copy_costs.each = commit.version;
        }
        // The pieces of a single commit already show which transaction is at fault.
        let hides_transactions = |commit: &Commit| {
            let mut left_out = commit.left_out.iter();
            left_out.any(|table| commits.len() > 1 || commit.reloads(table))
        };
        let is_coarse = squashed.is_some() || commits.iter().any(hides_transactions);
        // A value error is one at which the policy `on_mismatch := 'error'` stops the mirror.
        let rereads = is_coarse && error.is_value_error();
        // The next batch then follows all tables, whatever that costs.
        self.copy_costs.follow_next |= rereads;
        rereads
    }

    /// Returns the whole backlog as one commit, if that is cheaper than reading each transaction.
    fn squash_backlog(&mut self, applier: &Applier) -> Result<Option<Commit>> {
        // No squash is allowed while a bad value is being located, before the version up to which
        // commits are read one by one, or if a history needs each commit.
        if self.copy_costs.follow_all
            || applier.version() < self.copy_costs.each
            || applier.state().mapper.has_histories()
        {
            return Ok(None);
        }
        let head = applier.source().head()?;
        // Only a commit of its own shows a schema change as the rename or the addition that it was.
        // The commits after the last one are squashed by a later batch.
        let tables = |at| applier.source().tables(at).ok();
        if tables(applier.version()) != tables(head) {
            return Ok(None);
        }
        // After an error, commits are read one by one, so those before the bad one are applied.
        let squashed = match self.try_squash(applier) {
            Ok(squashed) => squashed,
            Err(error) => {
                tracing::debug!(kind = ?error.kind(), "cannot squash the backlog");
                None
            }
        };
        match &squashed {
            Some(commit) => self.count(commit),
            // Do not try again for this backlog, and forget the choices that the attempt has made.
            None => {
                self.copy_costs.each = head;
                for table in self.copy_costs.tables.values_mut() {
                    table.size = None;
                    table.copied = false;
                }
            }
        }
        Ok(squashed)
    }

    /// Returns `None` if there are not several commits, or if reading them separately is better.
    fn try_squash(&mut self, applier: &Applier) -> Result<Option<Commit>> {
        let filter = table_filter(applier.options());
        let Some(backlog) = applier.source().backlog(applier.version(), filter)? else {
            return Ok(None);
        };
        if !is_worth_joining(backlog.bytes(), backlog.page_bytes()) {
            return Ok(None);
        }
        // `Continue` says whether to decode the table. Changes that are too large for that cancel
        // the squash.
        backlog.squash(
            &mut |at, table, extent| match self.strategy(applier, at, table, extent) {
                Strategy::Follow if !is_large(extent) => ControlFlow::Continue(true),
                Strategy::Copy => ControlFlow::Continue(false),
                Strategy::Follow | Strategy::InPieces => ControlFlow::Break(()),
            },
        )
    }

    /// Chooses the strategy for a table's changes in one commit and in the batch before it.
    fn strategy(
        &mut self,
        applier: &Applier,
        at: Version,
        table: &str,
        extent: Extent,
    ) -> Strategy {
        let table = &Name::from(table);
        let costs = applier.sink().target().costs();
        let mirrored = applier
            .state()
            .tables
            .position(table)
            .map(|index| &applier.state().tables[index]);
        // Under the policy `error`, a reload would fail on the values that an earlier mismatch
        // policy has moved to the rejects table. So the changes of such a table are followed.
        let must_follow = mirrored.is_some_and(|mirrored| {
            applier.options().on_mismatch == OnMismatch::Error
                && applier.rejects().may_have(&mirrored.name)
        });
        if self.copy_costs.follow_all || must_follow {
            return Strategy::Follow;
        }

        let estimate = self.copy_costs.tables.entry(table.clone()).or_default();
        // Once a table is to be copied, that holds for the rest of the batch.
        estimate.copied |= mirrored.is_none()
            && extent.bytes > MAX_IGNORED_BYTES
            && !applier.options().selection.has(table);
        if estimate.copied {
            return Strategy::Copy;
        }
        let rows = estimate.rows + extent.rows;
        if rows < MIN_ROWS_FOR_COPY && !is_large(extent) {
            return Strategy::Follow;
        }

        // Estimate the table's size, and do so again whenever the changes have grown by a margin.
        if estimate
            .size
            .is_none_or(|size| rows > size.at + size.at * RESIZE_PERCENT / 100)
        {
            // An unreadable table counts as huge here. It fails later, where the error can be
            // reported.
            let size = |at| {
                applier
                    .source()
                    .estimate_rows(at, table)
                    .unwrap_or(u64::MAX)
            };
            let before = estimate
                .size
                .map_or_else(|| size(applier.version()), |size| size.before);
            estimate.size = Some(Size {
                before,
                after: size(at),
                at: rows,
            });
        }

        let is_copy_cheaper = estimate
            .size
            .is_some_and(|size| costs.prefer_copy(estimate.spent, rows, size));
        // A hot tier would keep all of these rows in native tables. It reloads from its lake
        // instead.
        let exceeds_hot_tier = applier.hot_tier().is_some_and(|tier| {
            // A merged table is one that reads both native tables and the lake.
            let is_merged =
                mirrored.is_some_and(|mirrored| tier.native_parts(&mirrored.name).is_some());
            is_merged && is_large(extent) && rows > tier.link().rules().flush_rows
        });
        // An unknown table needs no changes: it is not mirrored, or this batch will load it.
        estimate.copied = mirrored.is_none() || is_copy_cheaper || exceeds_hot_tier;
        if estimate.copied {
            Strategy::Copy
        } else if is_large(extent) {
            // `count` sees only decoded rows, so record the estimate for these.
            estimate.rows = rows;
            Strategy::InPieces
        } else {
            Strategy::Follow
        }
    }

    /// Adds a commit's decoded rows to the estimates of its tables.
    fn count(&mut self, commit: &Commit) {
        for changes in &commit.tables {
            let estimate = self
                .copy_costs
                .tables
                .entry(changes.table.clone())
                .or_default();
            estimate.rows += changes.rows.len() as u64;
        }
    }
}

/// The kinds of changes in the commits of a batch. A batch can have many thousand commits, so
/// searching them again for each further commit would cost more than applying them.
#[derive(Clone, Copy, Default)]
struct BatchContents {
    has_pieces: bool,
    has_schema_change: bool,
}

impl BatchContents {
    /// Returns the contents of the batch after the commit has been added.
    fn with(self, commit: &Commit) -> BatchContents {
        BatchContents {
            has_pieces: self.has_pieces || !commit.in_pieces.is_empty(),
            has_schema_change: self.has_schema_change || commit.schema.is_some(),
        }
    }

    /// Returns true if the commit would put pieces and another commit's schema change into one
    /// batch. Pieces are the difference between a table before and after the batch, which needs one
    /// definition.
    fn would_mix(self, commit: &Commit) -> bool {
        let contents = self.with(commit);
        contents.has_pieces && contents.has_schema_change
    }
}
