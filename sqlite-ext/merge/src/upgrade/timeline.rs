//! Divides a side's history since the merge base into upgrades and the edits between them.

use maniac_base::Version;
use maniac_store::{Snapshot, StoreError};

use crate::error::{MergeError, Result};
use crate::planner::{changes, snapshot_at};
use crate::schema_cache::schema_of;
use crate::schema_version::SchemaVersion;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Edits,
    Upgrade,
    /// Edits, among which may be steps of an upgrade.
    Mixed,
}

pub(crate) struct Period {
    pub phase: Phase,
    pub from: Snapshot,
    pub to: Snapshot,
}

/// The periods up to the end of the last upgrade.
#[derive(Default)]
pub(crate) struct Timeline(pub Vec<Period>);

impl Timeline {
    /// Reads the history of `head`. On the tracking branch, each commit says if it is an upgrade.
    pub(crate) fn read(base: &Snapshot, head: &Snapshot, is_origin: bool) -> Result<Timeline> {
        let mut reader = Reader {
            timeline: Timeline::default(),
            version: SchemaVersion::read(base)?,
            open: None,
        };
        let merge = head.merge_of(base);
        let mut from = base.clone();
        let since = merge.map_or(base.version(), |version| Version(version.0 - 1));
        let kept = since.max(head.store().log().start().map_err(StoreError::from)?);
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
                Err(StoreError::HistoryPruned { .. }) => continue,
                snapshots => snapshots?,
            };
            if before.version() > from.version().max(since) {
                let from = std::mem::replace(&mut from, before.clone());
                reader.add(
                    Period {
                        phase: Phase::Mixed,
                        from,
                        to: before.clone(),
                    },
                    true,
                )?;
            }
            let is_whole = if is_origin {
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
            reader.add(Period { phase, from, to }, is_origin)?;
        }
        reader.add(
            Period {
                phase: Phase::Mixed,
                from,
                to: head.clone(),
            },
            true,
        )?;
        reader.timeline.0.pop_if(|last| last.phase == Phase::Edits);
        Ok(reader.timeline)
    }

    fn push(&mut self, mut period: Period) {
        if let Some(last) = self.0.pop_if(|last| last.phase == period.phase) {
            period.from = last.from;
        }
        self.0.push(period);
    }
}

struct Reader {
    timeline: Timeline,
    version: SchemaVersion,
    /// The period that has begun an upgrade which is not recorded yet.
    open: Option<usize>,
}

impl Reader {
    /// Adds a commit, whose phase applies if it changes the schema version. Unless it
    /// `stands_alone`, it may show that earlier transactions were steps of the same upgrade.
    fn add(&mut self, mut commit: Period, stands_alone: bool) -> Result<()> {
        let before = std::mem::replace(&mut self.version, SchemaVersion::read(&commit.to)?);
        if before == self.version {
            commit.phase = Phase::Edits;
        } else if commit.phase == Phase::Upgrade && !stands_alone {
            let is_recorded =
                before.stamp != self.version.stamp && !self.version.stamp.is_unfinished;
            match self.open {
                Some(first) if is_recorded => self
                    .timeline
                    .0
                    .drain(first..)
                    .rev()
                    .for_each(|step| commit.from = step.from),
                Some(_) => self.include_copy(&before, &mut commit)?,
                None if is_recorded => self.mark_earlier_steps(&commit)?,
                None => {}
            }
            self.timeline.push(commit);
            self.open = self
                .open
                .or(Some(self.timeline.0.len() - 1))
                .filter(|_| !is_recorded);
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
        if drops
            && copy.phase == Phase::Edits
            && previous(&copy.to).is_some_and(|before| before.version() == copy.from.version())
        {
            let old = schema_of(&creation.from)?;
            let (rows, _) = changes(&copy.from, &copy.to)?;
            if rows.tables().iter().all(|table| old.table(table).is_none()) {
                for copy in self.timeline.0.pop() {
                    commit.from = copy.from;
                }
            }
        }
        Ok(())
    }

    /// If `commit` only records a migration, the steps of that may be among the earlier edits.
    fn mark_earlier_steps(&mut self, commit: &Period) -> Result<()> {
        let (rows, changes_schema) = changes(&commit.from, &commit.to)?;
        let is_bare = !changes_schema
            && !rows
                .tables()
                .iter()
                .any(|table| self.version.is_data(table));
        if let Some(edits) = self
            .timeline
            .0
            .last_mut()
            .filter(|last| is_bare && last.phase == Phase::Edits)
        {
            edits.phase = Phase::Mixed;
        }
        Ok(())
    }
}

/// Returns the state before a commit, if it is still stored.
fn previous(commit: &Snapshot) -> Option<Snapshot> {
    snapshot_at(commit, Version(commit.version().0 - 1)).ok()
}
