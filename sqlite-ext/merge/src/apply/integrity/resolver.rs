//! Holds the state of a resolution, and records its writes and its conflicts.

use std::collections::{BTreeMap, HashSet, VecDeque};

use maniac_changeset::{Op, Target};
use rusqlite::Result;

use super::model::{Model, Reference};
use super::row::{Row, RowKey};
use super::state::{Attempt, Rows};
use super::suspects::Suspects;
use crate::conflict::{Conflict, Kind, Policy, Resolution};
use crate::outcome::Applied;
use crate::planner::MergePlan;
use crate::three_way::{Pair, Side};

/// A row is resolved far less often than this, unless a side violates its own constraints.
const MAX_VISITS: usize = 100;

/// A row as its children know it, and the row that takes its place.
pub(crate) struct Replacement<'m> {
    pub from: Row<'m>,
    pub to: Row<'m>,
}

/// A row that the resolution has written, as it was first seen.
struct WrittenRow<'m> {
    row: Row<'m>,
    /// True if the row was in its table before that write.
    existed: bool,
}

/// Edits the merged rows until they satisfy all constraints. The sibling modules add a group of
/// methods for each kind of violation.
pub(crate) struct Resolver<'m> {
    pub model: &'m Model,
    pub plan: &'m MergePlan,
    pub merged: Rows<'m>,
    sides: Pair<Rows<'m>>,
    /// The side that the policy prefers.
    pub winner: Side,
    pub suspects: Suspects,
    /// The rows that are outside their tables, because a constraint has rejected them.
    pub unplaced: VecDeque<Replacement<'m>>,
    /// The rows whose children have yet to follow them.
    pub replaced: Vec<Replacement<'m>>,
    /// The foreign key, the row and the new values of each reference that has been redirected.
    pub redirected: HashSet<(usize, RowKey<'m>, Vec<u8>)>,
    /// The rows of the losing side that cannot be kept.
    pub discarded: HashSet<RowKey<'m>>,
    /// The primary keys that mean another row on the losing side than in the merge.
    pub collided: HashSet<RowKey<'m>>,
    /// The parent rows whose change has been withdrawn for a foreign key.
    pub restored: HashSet<(usize, RowKey<'m>)>,
    /// The rows that have become what they are on the winning side for good.
    pub pinned: HashSet<RowKey<'m>>,
    pub conflicts: Vec<Conflict>,
    /// The tables in which two different rows have one unique key.
    pub with_distinct_rows: HashSet<&'m str>,
    /// The rowids under which both sides inserted different rows without a key.
    appended: HashSet<RowKey<'m>>,
    written: BTreeMap<RowKey<'m>, WrittenRow<'m>>,
    /// How often each row has been resolved, for [`MAX_VISITS`].
    visits: BTreeMap<RowKey<'m>, usize>,
}

impl<'m> Resolver<'m> {
    pub(crate) fn new(
        model: &'m Model,
        plan: &'m MergePlan,
        merged: Rows<'m>,
        sides: Pair<Rows<'m>>,
        policy: Policy,
    ) -> crate::error::Result<Resolver<'m>> {
        let mut appended = HashSet::new();
        plan.appended.for_each(&mut |header, change| {
            if let Some(relation) = model.relation(Target::of(&header).table) {
                appended.insert(Row::new(relation).overlaid(change.keyed()).key());
            }
        })?;
        // `Abort` only lists the violations, so its winner does not matter.
        let winner = if policy == Policy::Theirs {
            Side::Theirs
        } else {
            Side::Ours
        };
        Ok(Resolver {
            model,
            plan,
            merged,
            sides,
            winner,
            appended,
            suspects: Suspects::default(),
            unplaced: VecDeque::new(),
            replaced: Vec::new(),
            redirected: HashSet::new(),
            discarded: HashSet::new(),
            collided: HashSet::new(),
            restored: HashSet::new(),
            pinned: HashSet::new(),
            conflicts: Vec::new(),
            with_distinct_rows: HashSet::new(),
            written: BTreeMap::new(),
            visits: BTreeMap::new(),
        })
    }

    pub(crate) fn side(&self, side: Side) -> &Rows<'m> {
        &self.sides[side]
    }

    /// Returns true if a row's key, or else its rowid, means the same row on both sides.
    pub(crate) fn has_common_key(&self, row: &Row<'m>) -> Result<bool> {
        if row.primary_key().is_some() {
            return Ok(true);
        }
        // A rowid is unreliable if both sides inserted under it, or if a side has moved the rows of
        // its table, as VACUUM does.
        if self.appended.contains(&row.key()) || self.plan.has_moved_rows(&row.relation.table.name)
        {
            return Ok(false);
        }
        let ours = self.side(Side::Ours).get(row)?;
        let theirs = self.side(Side::Theirs).get(row)?;
        Ok(ours.is_some() && theirs.is_some())
    }

    /// Returns a merged row as a side has it.
    /// Returns `None` if that side lacks the row.
    pub(crate) fn version(&self, side: Side, row: &Row<'m>) -> Result<Option<Row<'m>>> {
        let by_key = self.side(side).get(row)?;
        let is_equal = |other: &Row<'m>| other.differences(row).is_empty();
        if by_key.as_ref().is_some_and(is_equal) || self.has_common_key(row)? {
            return Ok(by_key);
        }

        // The rowid may mean another row on that side, so search by the values instead.
        let columns = Vec::from_iter(row.relation.writable());
        let similar = self
            .side(side)
            .find(row.relation, &columns, &row.pick(&columns))?;
        Ok(similar.into_iter().find(is_equal))
    }

    /// Returns true if a side has the row, with the same values in a foreign key.
    pub(crate) fn has_reference(&self, side: Side, key: &Reference, row: &Row<'m>) -> Result<bool> {
        Ok(self
            .version(side, row)?
            .is_some_and(|version| version.pick(&key.from) == row.pick(&key.from)))
    }

    /// Returns false, and makes the merge fail, if the resolution keeps returning to one row.
    pub(crate) fn visit(&mut self, row: &Row<'m>) -> bool {
        // Count by the row's values, because a row without a key may return under another rowid.
        let visits = self
            .visits
            .entry((&row.relation.table.name, row.json().into_bytes()))
            .or_default();
        *visits += 1;
        let is_allowed = *visits <= MAX_VISITS;
        if !is_allowed {
            self.refuse(row, "its constraints contradict each other");
        }
        is_allowed
    }

    /// Records an unresolved conflict, which makes the merge fail.
    pub(crate) fn refuse(&mut self, row: &Row<'m>, cause: &str) {
        let table = &row.relation.table.name;
        let key = row.key_json();
        let reason = format!(
            "row {key} of \"{table}\" cannot be merged: {cause}; correct it on its branch first"
        );
        self.conflicts
            .push(Conflict::new(Kind::Constraint, table, key, Some(reason)));
    }

    /// Lists the row of `loser`, and the row that the merge has in its place.
    pub(crate) fn report(
        &mut self,
        kind: Kind,
        loser: Side,
        lost: Option<&Row<'m>>,
        kept: Option<&Row<'m>>,
        reason: String,
    ) -> Result<()> {
        // A conflict is described as an incoming change of their side, which either has replaced
        // our row or was omitted.
        let (ours, theirs, resolution) = match loser {
            Side::Ours => (lost, kept, Resolution::Replaced),
            Side::Theirs => (kept, lost, Resolution::Omitted),
        };
        let Some(row) = theirs.or(ours) else {
            return Ok(());
        };
        let op = match theirs {
            None => Op::Delete,
            Some(row) if self.version(Side::Ours, row)?.is_some() => Op::Update,
            Some(_) => Op::Insert,
        };
        let op = Some(op);
        let new = theirs.map(Row::json);
        let current = ours.map(Row::json);
        // Report the key that the row has on their side, since a rowid may have changed in the
        // merge.
        let key = self
            .version(Side::Theirs, row)?
            .as_ref()
            .unwrap_or(row)
            .key_json();
        let conflict = Conflict::new(kind, &row.relation.table.name, key, Some(reason));
        self.conflicts.push(Conflict {
            op,
            new,
            current,
            resolution,
            ..conflict
        });
        Ok(())
    }

    /// Records a write, so that its foreign keys are checked and its row is counted.
    fn record_write(&mut self, old: Option<&Row<'m>>, new: Option<&Row<'m>>) {
        self.suspects.add_write(self.model, old, new);
        let mut remember = |row: &Row<'m>, existed| {
            self.written.entry(row.key()).or_insert_with(|| WrittenRow {
                row: row.clone(),
                existed,
            });
        };
        if let Some(old) = old {
            remember(old, true);
        }
        if let Some(new) = new {
            remember(new, false);
        }
    }

    pub(crate) fn delete(&mut self, row: &Row<'m>) -> Result<()> {
        self.record_write(Some(row), None);
        self.merged.delete(row)
    }

    /// Inserts a row, and returns it as it is stored. The inner error is the message of a
    /// constraint that has rejected it.
    pub(crate) fn insert(&mut self, row: &Row<'m>) -> Attempt<Row<'m>> {
        let attempt = self.merged.insert(row)?;
        if let Ok(stored) = &attempt {
            self.record_write(None, Some(stored));
        }
        Ok(attempt)
    }

    /// Updates a row, with the same results as [`Resolver::insert`].
    pub(crate) fn update(&mut self, old: &Row<'m>, new: &Row<'m>) -> Attempt<Row<'m>> {
        let attempt = self.merged.update(old, new)?;
        if let Ok(stored) = &attempt {
            self.record_write(Some(old), Some(stored));
        }
        Ok(attempt)
    }

    /// Adds the conflicts and the changed rows to the result of the merge.
    pub(crate) fn finish(mut self, applied: &mut Applied) -> Result<()> {
        // `applied.rows` counts the rows that differ from our side. For each written row, count
        // its final state instead of the state that it had before the resolution.
        for WrittenRow { row, existed } in self.written.values() {
            let before = self.side(Side::Ours).get(row)?;
            let changes = |now: Option<&Row<'m>>| {
                u64::from(now.map(Row::json) != before.as_ref().map(Row::json))
            };
            applied.rows += changes(self.merged.get(row)?.as_ref());
            applied.rows = applied.rows.saturating_sub(changes(existed.then_some(row)));
        }
        // The rule 'identified by' holds for a whole table, and would unite the different rows too.
        for conflict in &mut self.conflicts {
            if self.with_distinct_rows.contains(conflict.table.as_str()) {
                conflict.rules.clear();
            }
        }
        applied.rolled_back |= self.conflicts.iter().any(Conflict::is_unresolved);
        applied.conflicts.append(&mut self.conflicts);
        Ok(())
    }
}
