//! Divides a side's history since the merge base into upgrades and the edits between them.
//!
//! An upgrade may take several transactions, and is *recorded* when the [`Stamp`] changes.
//!
//! [`Stamp`]: crate::schema_version::Stamp

use maniac_base::Version;
use maniac_store::{Snapshot, StoreError};

use crate::error::{MergeError, Result};
use crate::planner::{changes, retained_since, snapshot_at};
use crate::schema_cache::schema_of;
use crate::schema_version::SchemaVersion;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Edits,
    Upgrade,
    /// Edits, among which may be steps of an upgrade.
    Mixed,
}

/// Consecutive commits of one phase.
pub(crate) struct Period {
    pub phase: Phase,
    pub from: Snapshot,
    pub to: Snapshot,
}

/// The periods up to the end of the last upgrade.
#[derive(Default)]
pub(crate) struct Timeline(pub Vec<Period>);

/// The kind of branch whose history is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BranchKind {
    Ordinary,
    /// The tracking branch, on which each commit says if it is an upgrade.
    Tracking,
}

/// Whether an upgrade can show that earlier transactions were steps of it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    StandsAlone,
    MayIncludeEarlier,
}

impl Timeline {
    /// Reads the history of `head`.
    pub(crate) fn read(base: &Snapshot, head: &Snapshot, kind: BranchKind) -> Result<Timeline> {
        let mut builder = TimelineBuilder {
            timeline: Timeline::default(),
            version: SchemaVersion::read(base)?,
            open: None,
        };
        // If the base is on another branch, start with the merge that has brought it here.
        let merge = head.merge_of(base);
        let mut from = base.clone();
        let since = merge.map_or(base.version(), |version| Version(version.0 - 1));
        let kept = retained_since(head, since)?;
        // With `local`, the pruned entries are not read from the store's bucket.
        for entry in head
            .store()
            .entries(head.branch(), kept)?
            .local()
            .up_to(head.version())
            .transactions()
        {
            let entry = entry?;
            let (before, to) = match snapshot_at(head, entry.base)
                .and_then(|before| Ok((before, snapshot_at(head, entry.version)?)))
            {
                // The gap that this leaves becomes a mixed period.
                Err(StoreError::HistoryPruned { .. }) => continue,
                snapshots => snapshots?,
            };

            // The history before this commit is pruned, so its phase is unknown.
            if before.version() > from.version().max(since) {
                let from = std::mem::replace(&mut from, before.clone());
                builder.add(
                    Period {
                        phase: Phase::Mixed,
                        from,
                        to: before.clone(),
                    },
                    Extent::StandsAlone,
                )?;
            }

            // A merge, or a resync of a followed file, can hold edits beside an upgrade.
            let is_whole = if kind == BranchKind::Tracking {
                maniac_sync::is_upgrade(&before, &to).map_err(MergeError::Sync)?
            } else {
                Some(entry.version) != merge && !entry.is_resync
            };
            let phase = if is_whole {
                Phase::Upgrade
            } else {
                Phase::Mixed
            };
            let from = std::mem::replace(&mut from, to.clone());
            let extent = match kind {
                BranchKind::Ordinary => Extent::MayIncludeEarlier,
                BranchKind::Tracking => Extent::StandsAlone,
            };
            builder.add(Period { phase, from, to }, extent)?;
        }
        // Cover any rest that the log lacks. It counts as edits if the schema version is unchanged.
        builder.add(
            Period {
                phase: Phase::Mixed,
                from,
                to: head.clone(),
            },
            Extent::StandsAlone,
        )?;
        builder.timeline.0.pop_if(|last| last.phase == Phase::Edits);
        Ok(builder.timeline)
    }

    /// Appends a period, or extends the last one if that has the same phase.
    fn push(&mut self, mut period: Period) {
        if let Some(last) = self.0.pop_if(|last| last.phase == period.phase) {
            period.from = last.from;
        }
        self.0.push(period);
    }
}

struct TimelineBuilder {
    timeline: Timeline,
    /// The schema version after the commits so far.
    version: SchemaVersion,
    /// The period that has begun an upgrade which is not recorded yet.
    open: Option<usize>,
}

impl TimelineBuilder {
    /// Adds a commit, whose phase applies if it changes the schema version.
    fn add(&mut self, mut commit: Period, extent: Extent) -> Result<()> {
        let before = std::mem::replace(&mut self.version, SchemaVersion::read(&commit.to)?);
        if before == self.version {
            commit.phase = Phase::Edits;
        } else if commit.phase == Phase::Upgrade && extent == Extent::MayIncludeEarlier {
            let is_recorded =
                before.stamp != self.version.stamp && !self.version.stamp.is_unfinished;
            // `open` is the period that has begun an upgrade which is not recorded yet.
            match self.open {
                // The upgrade is complete, and includes everything since its first step.
                Some(first) if is_recorded => {
                    if let Some(first_step) = self.timeline.0.drain(first..).next() {
                        commit.from = first_step.from;
                    }
                }
                // Another step of an unrecorded upgrade may complete the rebuild of a table.
                Some(_) => self.include_copy(&before, &mut commit)?,
                None if is_recorded => self.mark_earlier_steps(&commit)?,
                None => {}
            }
            self.timeline.push(commit);
            if is_recorded {
                self.open = None;
            } else if self.open.is_none() {
                self.open = Some(self.timeline.0.len() - 1);
            }
            return Ok(());
        } else {
            self.open = None;
        }
        self.timeline.push(commit);
        Ok(())
    }

    /// Includes the transaction that has filled a new table, if `commit` drops an old one.
    fn include_copy(&mut self, before: &SchemaVersion, commit: &mut Period) -> Result<()> {
        let [.., creation, copy] = &self.timeline.0[..] else {
            return Ok(());
        };
        let drops = before
            .schema
            .tables
            .iter()
            .any(|table| self.version.schema.table(&table.name).is_none());
        // The edits must be a single transaction, which has written only to new tables.
        if drops
            && copy.phase == Phase::Edits
            && previous(&copy.to).is_some_and(|before| before.version() == copy.from.version())
        {
            let old = schema_of(&creation.from)?;
            let (rows, _) = changes(&copy.from, &copy.to)?;
            if rows.tables().iter().all(|table| old.table(table).is_none())
                && let Some(copy) = self.timeline.0.pop()
            {
                commit.from = copy.from;
            }
        }
        Ok(())
    }

    /// If `commit` only records a migration, the steps of that may be among the earlier edits, so
    /// marks those as mixed.
    fn mark_earlier_steps(&mut self, commit: &Period) -> Result<()> {
        let (rows, changes_schema) = changes(&commit.from, &commit.to)?;
        let is_bare = !changes_schema
            && !rows
                .tables()
                .iter()
                .any(|table| self.version.is_data(&table.folded()));
        if is_bare
            && let Some(last) = self.timeline.0.last_mut()
            && last.phase == Phase::Edits
        {
            last.phase = Phase::Mixed;
        }
        Ok(())
    }
}

/// Returns the state before a commit, if it is still stored.
fn previous(commit: &Snapshot) -> Option<Snapshot> {
    snapshot_at(commit, Version(commit.version().0 - 1)).ok()
}
