//! Follows rows from a merge base to a descendant, through all commits and merges between them.
//!
//! A commit of the origin has only the net changes of one push, so the [`Ledger`] supplies the ids
//! that have changed within it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;

use maniac_base::{BranchId, Version, checksum};
use maniac_changeset::Op;
use maniac_store::{Entry, Parents, Snapshot};

use super::fate::{Fate, add_deletions, by_last_id, clear_missing, combine, ids_of};
use super::history::{
    MergeKind, Point, is_origin, is_pruned, merge_kind, read_log, sources_of_rows, stored_bases,
};
use super::ids::{Ids, NewIds, RowsById};
use super::ledger::{
    KEEP, Ledger, PUSH, RETURN, RecordKey, merge_event, returned_checksum, undo_event,
};
use crate::constraints::has_unique_key;
use crate::error::Result;
use crate::planner::integer_key;
use crate::schema_cache::schema_of;
use crate::spool::each;
use crate::three_way::{Pair, Side};

/// The most versions outside the direct paths in which a tracer looks for its rows.
const MAX_DETOURS: usize = 256;
/// The most merges, undos and resets through which a row is traced back beyond a common ancestor.
/// Each unmerged row of a branch would otherwise be traced through all merges since its insert.
const MAX_DEPTH: usize = 3;

/// A stored version, or the result of a *virtual merge*, which combines several merge bases in a
/// draft.
#[derive(Clone)]
pub(crate) struct Node {
    pub snapshot: Snapshot,
    /// The two sides of a virtual merge, each with the ids that its rows got.
    pub sides: Rc<[(Node, NewIds)]>,
}

impl Node {
    pub(crate) fn stored(snapshot: &Snapshot) -> Node {
        Node {
            snapshot: snapshot.clone(),
            sides: Rc::new([]),
        }
    }

    /// Returns the stored versions that this node is, or was merged from.
    pub(crate) fn stored_parts(&self) -> Vec<&Snapshot> {
        let stored = self.all().into_iter().filter(|node| node.sides.is_empty());
        stored.map(|node| &node.snapshot).collect()
    }

    /// Returns this node, and all that it was merged from.
    pub(crate) fn all(&self) -> Vec<&Node> {
        self.sides
            .iter()
            .flat_map(|(side, _)| side.all())
            .chain([self])
            .collect()
    }
}

/// Follows the rows of one table through the history, from a merge base to a descendant.
pub(crate) struct Tracer<'t> {
    ledger: &'t Ledger,
    table: &'t str,

    /// The results of [`Tracer::fates_elsewhere`], which would otherwise repeat each other's work.
    detours: RefCell<HashMap<Detour, Option<Vec<Fate>>>>,
    /// The number of nested searches for the origins of rows that are running.
    depth: Cell<usize>,
}

/// The version that has some rows, the version in which they are sought, and their ids.
type Detour = (Version, Version, Ids);

/// The start of a trace between two stored versions.
struct TraceStart<'s> {
    base: &'s Snapshot,
    /// The ids of the followed rows in `base`.
    ids: &'s Ids,
    /// The records of the trace's last version, which a later reset may have removed.
    ledger: Ledger,
}

/// Adds the ids that another path has found. A row exists if any path has kept it, as when a policy
/// has undone its deletion.
fn fill(ids: &mut Ids, other: Ids) {
    for (id, other) in ids.iter_mut().zip(other) {
        *id = id.or(other);
    }
}

/// Applies the changes of one merge. A row is also gone if another one has moved to its id.
fn moved(ids: &Ids, changes: &BTreeMap<i64, Option<i64>>) -> Ids {
    let taken = BTreeSet::from_iter(changes.values().flatten());
    let id_after = |id: i64| match changes.get(&id) {
        Some(&new_id) => new_id,
        None if taken.contains(&id) => None,
        None => Some(id),
    };
    ids.iter().map(|id| id.and_then(id_after)).collect()
}

/// Returns the seemingly updated ids to which one transaction has moved other rows, as an
/// application does that closes the gaps in its ids. Only a unique key proves that equal values
/// are the same row.
/// `vacated` are the ids that the transaction has deleted.
fn overwritten(
    [before, after]: [&RowsById; 2],
    mut vacated: Vec<i64>,
    updated: &[i64],
) -> Result<Vec<i64>> {
    let mut by_content = HashMap::new();
    let mut overwritten = Vec::new();
    if !has_unique_key(&*schema_of(&before.snapshot)?, &before.table.name) {
        return Ok(overwritten);
    }
    for &id in updated {
        if let Some(record) = after.record(id)? {
            by_content.insert(checksum(&record), id);
        }
    }
    while let Some(old) = vacated.pop() {
        if let Some(record) = before.record(old)?
            && let Some(new) = by_content.remove(&checksum(&record))
        {
            // The row that had this id may have moved too.
            vacated.push(new);
            overwritten.push(new);
        }
    }
    Ok(overwritten)
}

impl<'t> Tracer<'t> {
    pub(crate) fn new(ledger: &'t Ledger, table: &'t str) -> Tracer<'t> {
        Tracer {
            ledger,
            table,
            detours: RefCell::default(),
            depth: Cell::new(0),
        }
    }

    /// Returns all ids that a merge between two nodes has taken from a row, or given to one.
    pub(crate) fn changed_ids(&self, base: &Node, side: &Node) -> Result<BTreeSet<i64>> {
        let bases = base.all();
        let sides = side.all();

        // A virtual merge holds its new ids itself.
        let virtual_merges = bases
            .iter()
            .chain(&sides)
            .flat_map(|node| node.sides.iter());
        let mut ids = BTreeSet::from_iter(
            virtual_merges
                .flat_map(|(_, ids)| ids.of(self.table))
                .flat_map(|(old, new)| [*old, *new]),
        );

        // Those of a stored merge are in the ledger.
        let mut events = BTreeSet::new();
        for side in sides.iter().filter(|node| node.sides.is_empty()) {
            let stored = bases.iter().filter(|node| node.sides.is_empty());
            for ((_, branch), parents) in
                stored.flat_map(|base| side.snapshot.paths_from(&base.snapshot))
            {
                if let Parents::Merge([_, (source, _)]) = parents {
                    events.extend(Pair::from_fn(|of| {
                        merge_event(side.snapshot.store(), branch, source, of)
                    }));
                }
            }
        }
        for event in events {
            for (old, new) in self.ledger.of_event(&event, self.table)? {
                ids.insert(old);
                ids.extend(new);
            }
        }
        Ok(ids)
    }

    /// Returns the ids that rows of `base` have in `side`.
    pub(crate) fn follow(&self, base: &Node, side: &Node, mut ids: Ids) -> Result<Ids> {
        let mut side_ids = vec![None; ids.len()];
        let Some(rows) = RowsById::open(&base.snapshot, self.table)? else {
            return Ok(side_ids);
        };
        rows.retain_present(&mut ids)?;
        if ids.iter().all(Option::is_none) {
            return Ok(side_ids);
        }

        // Where a node is a virtual merge, follow the rows through each of its two sides.
        if !base.sides.is_empty() {
            for (index, (part, _)) in base.sides.iter().enumerate() {
                let part_ids = self.ids_in_part(base, index, &ids)?;
                fill(&mut side_ids, self.follow(part, side, part_ids)?);
            }
        } else if !side.sides.is_empty() {
            for (part, new_ids) in side.sides.iter() {
                let changes = new_ids
                    .of(self.table)
                    .iter()
                    .map(|(old, new)| (*old, Some(*new)))
                    .collect();
                fill(
                    &mut side_ids,
                    moved(&self.follow(base, part, ids.clone())?, &changes),
                );
            }
        } else {
            fill(
                &mut side_ids,
                ids_of(&self.fates(&base.snapshot, &side.snapshot, ids)?),
            );
        }

        if let Some(rows) = RowsById::open(&side.snapshot, self.table)? {
            rows.retain_present(&mut side_ids)?;
        }
        Ok(side_ids)
    }

    /// Returns the ids that rows of the virtual merge `merged` had in its side `index`.
    fn ids_in_part(&self, merged: &Node, index: usize, ids: &Ids) -> Result<Ids> {
        let before_merge = |(_, new_ids): &(Node, NewIds)| {
            let changes = new_ids.of(self.table);
            let inverse = changes.iter().map(|(old, new)| (*new, Some(*old)));
            moved(ids, &inverse.collect())
        };
        let mut part_ids = before_merge(&merged.sides[index]);
        let other_ids = before_merge(&merged.sides[1 - index]);
        let (part, _) = &merged.sides[index];
        let (other, _) = &merged.sides[1 - index];

        // Rows can be compared only between stored versions that all have the table.
        if !part.sides.is_empty() || !other.sides.is_empty() {
            return Ok(part_ids);
        }
        let [merged_rows, part_rows, other_rows] =
            [merged, part, other].map(|node| RowsById::open(&node.snapshot, self.table));
        let (Some(merged_rows), Some(part_rows), Some(other_rows)) =
            (merged_rows?, part_rows?, other_rows?)
        else {
            return Ok(part_ids);
        };

        // Find the rows of this side in whose place the merge has the other side's values.
        let mut overwritten = vec![None; ids.len()];
        for (n, id) in ids.iter().enumerate() {
            if let (Some(id), Some(part_id), Some(other_id)) = (*id, part_ids[n], other_ids[n]) {
                let record = merged_rows.record(id)?;
                if other_rows.record(other_id)? == record && part_rows.record(part_id)? != record {
                    overwritten[n] = Some(part_id);
                }
            }
        }

        // The other side has either updated such a row, or replaced it by another one. A replaced
        // row is not in the merge, so its later fate must not count as that of its successor.
        // `None` means that the history no longer shows which of the two has happened.
        if let Some(in_other) = self.correspond(&part.snapshot, &other.snapshot, &overwritten)? {
            for n in 0..ids.len() {
                if overwritten[n].is_some() && in_other[n] != other_ids[n] {
                    part_ids[n] = None;
                }
            }
        }
        Ok(part_ids)
    }

    /// Returns the ids that rows of `base` have in `other`, which need not be its descendant.
    /// Returns `None` if a common ancestor is pruned, or after too many such searches.
    pub(crate) fn correspond(
        &self,
        base: &Snapshot,
        other: &Snapshot,
        ids: &Ids,
    ) -> Result<Option<Ids>> {
        let fates = self.fates_elsewhere(base, other, ids)?;
        Ok(fates.as_deref().map(ids_of))
    }

    /// Works like [`Tracer::correspond`], but also returns what is known of the missing rows.
    fn fates_elsewhere(
        &self,
        base: &Snapshot,
        other: &Snapshot,
        ids: &Ids,
    ) -> Result<Option<Vec<Fate>>> {
        let mut fates = vec![Fate::Gone; ids.len()];
        let mut ids = ids.clone();
        let Some(rows) = RowsById::open(base, self.table)? else {
            return Ok(Some(fates));
        };
        rows.retain_present(&mut ids)?;
        if ids.iter().all(Option::is_none) {
            return Ok(Some(fates));
        }

        let detour = (base.version(), other.version(), ids.clone());
        if let Some(cached) = self.detours.borrow().get(&detour) {
            return Ok(cached.clone());
        }
        if self.detours.borrow().len() >= MAX_DETOURS {
            return Ok(None);
        }
        // Enter the search before it starts, so that a nested one does not repeat it endlessly.
        self.detours.borrow_mut().insert(detour.clone(), None);
        // `None` means that a merge base of the two is no longer stored.
        let Some(bases) = stored_bases(base, other)? else {
            return Ok(None);
        };

        // These are the rows that no common ancestor has.
        let mut newer_ids = ids.clone();
        for common in &bases {
            // Follow the rows back to the common ancestor, and from there forward to `other`.
            let common_ids = self.trace_back(common, base, &ids)?;
            for (newer_id, common_id) in newer_ids.iter_mut().zip(&common_ids) {
                if common_id.is_some() {
                    *newer_id = None;
                }
            }
            if common_ids.iter().any(Option::is_some) {
                combine(&mut fates, self.fates(common, other, common_ids)?);
            }
        }

        // Such a row is new, or has returned from a version before its deletion.
        if newer_ids.iter().any(Option::is_some) && self.depth.get() < MAX_DEPTH {
            self.depth.update(|depth| depth + 1);
            for source in sources_of_rows(&bases, base, other)? {
                let source_ids = self.trace_back(&source, base, &newer_ids)?;
                if let Some(source_fates) = self.fates_elsewhere(&source, other, &source_ids)? {
                    combine(&mut fates, source_fates);
                }
            }
            self.depth.update(|depth| depth - 1);
        }
        self.detours
            .borrow_mut()
            .insert(detour, Some(fates.clone()));
        Ok(Some(fates))
    }

    /// Returns the ids that rows of `later` had in its ancestor `earlier`.
    fn trace_back(&self, earlier: &Snapshot, later: &Snapshot, ids: &Ids) -> Result<Ids> {
        if earlier.version() == later.version() {
            return Ok(ids.clone());
        }
        // Rows can only be followed forward. So follow every id that the ledger connects with
        // these, and see which one arrives at each.
        let later_ids = ids.iter().flatten().copied().collect();
        let candidates = Ledger::open(&[earlier, later])?.related_ids(self.table, &later_ids)?;
        let candidates = Vec::from_iter(candidates.into_iter().map(Some));
        let later_ids = self.follow(
            &Node::stored(earlier),
            &Node::stored(later),
            candidates.clone(),
        )?;

        let earlier_ids: HashMap<_, _> = later_ids.into_iter().zip(candidates).collect();
        let earlier_id = |id: &Option<i64>| id.and(*earlier_ids.get(id)?);
        Ok(ids.iter().map(earlier_id).collect())
    }

    /// Returns what has become of rows of `base` in its stored descendant `side`.
    pub(crate) fn fates(&self, base: &Snapshot, side: &Snapshot, ids: Ids) -> Result<Vec<Fate>> {
        let start = TraceStart {
            base,
            ids: &ids,
            ledger: Ledger::open(&[side])?,
        };
        // The graph is ordered by version, so the parents of a point come before it.
        let graph = side.paths_from(base);
        let last_uses: HashMap<_, _> = graph
            .iter()
            .flat_map(|(at, parents)| parents.nodes().iter().map(move |parent| (parent, at)))
            .collect();

        let mut states = BTreeMap::<Point, Vec<Fate>>::new();
        for (&at, parents) in &graph {
            let fates = match *parents {
                // Only `base` has no parents in the graph.
                Parents::None => ids.iter().copied().map(Fate::of).collect(),
                Parents::Commits(from) => {
                    self.through_commits(&start, from, at, states[&from].clone())?
                }
                Parents::Merge([ours, theirs]) => {
                    self.through_merge(&start, Pair { ours, theirs }, at, &states)?
                }
            };
            // Forget the states that no later point has as a parent.
            states.retain(|point, _| last_uses.get(point) > Some(&&at));
            states.insert(at, fates);
        }

        // A row that is missing from a version in the pruned past may have returned, so only the
        // last version shows whether it is gone.
        let mut fates = states
            .pop_last()
            .map(|(_, fates)| fates)
            .unwrap_or_default();
        if let Some(rows) = RowsById::open(side, self.table)? {
            clear_missing(&rows, &mut fates)?;
        }
        Ok(fates)
    }

    /// Returns the table's rows at a point, or `None` if that version is pruned or lacks the table.
    fn rows_at(
        &self,
        any_snapshot: &Snapshot,
        (version, branch): Point,
    ) -> Result<Option<RowsById>> {
        match any_snapshot.ancestor((branch, version))? {
            Some(snapshot) => RowsById::open(&snapshot, self.table),
            None => Ok(None),
        }
    }

    /// Follows rows through commits that are no merges.
    fn through_commits(
        &self,
        start: &TraceStart<'_>,
        from: Point,
        to: Point,
        mut fates: Vec<Fate>,
    ) -> Result<Vec<Fate>> {
        let any_snapshot = start.base;
        // For each id, these are the indexes of the rows that have it, or had it when deleted.
        let mut indexes = by_last_id(&fates);
        let mut followed_ids = BTreeSet::from_iter(indexes.keys().copied());
        let mut reused = BTreeSet::new();
        let mut pushed = self.pushed_records(any_snapshot, from, to)?;
        read_log(any_snapshot, from.0, to, &mut |entry| {
            // Only an undo or a reset has a version that it restores.
            let has_moved = if let Some(version) = entry.restored {
                self.through_restore(start, &entry, version, &mut fates)?;
                true
            } else {
                let changes = self.inserts_and_deletes(any_snapshot, &entry, &followed_ids)?;
                self.through_changes(
                    any_snapshot,
                    &entry,
                    &changes,
                    &indexes,
                    &mut fates,
                    &mut reused,
                )?;
                self.through_pushed_records(any_snapshot, &entry, &mut pushed, &mut fates)?
            };
            if has_moved {
                indexes = by_last_id(&fates);
                followed_ids = indexes.keys().copied().collect();
            }
            Ok(())
        })?;

        // The log of a dropped branch cannot be read, so check the result against the last version.
        if !is_pruned(any_snapshot, from.0, to)?
            && let Some(rows) = self.rows_at(any_snapshot, to)?
        {
            clear_missing(&rows, &mut fates)?;
        }
        // Apply the records that no commit has accounted for, because its entry is pruned.
        let replaced = pushed.iter().filter(|key| key.event.starts_with(PUSH));
        let replaced = BTreeSet::from_iter(replaced.map(|key| key.old_id));
        for fate in &mut fates {
            if fate.id().is_some_and(|id| replaced.contains(&id)) {
                *fate = Fate::Gone;
            }
        }
        Ok(fates)
    }

    /// Follows rows through the inserts and deletes of an ordinary commit. A row that comes back
    /// with the values that it had, as by the undo of a followed file or of another clone, is the
    /// same row. So is one that another clone has kept against its deletion, unless its id is
    /// among the `reused` ones.
    /// `indexes` has the positions in `fates` of the rows with each id.
    fn through_changes(
        &self,
        any_snapshot: &Snapshot,
        entry: &Entry,
        changes: &[(Op, i64)],
        indexes: &BTreeMap<i64, Vec<usize>>,
        fates: &mut [Fate],
        reused: &mut BTreeSet<i64>,
    ) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        let before = self.rows_at(any_snapshot, (entry.base, entry.branch))?;
        let after = self.rows_at(any_snapshot, (entry.version, entry.branch))?;
        // `kept_by` returns the deleted rows that this commit of the origin has brought back.
        let kept = if is_origin(any_snapshot, entry.branch) {
            self.kept_by(any_snapshot, entry)?
        } else {
            BTreeSet::new()
        };
        for &(op, id) in changes {
            for &index in &indexes[&id] {
                match (op, fates[index]) {
                    (Op::Delete, Fate::At(_)) => fates[index] = Fate::deleted(before.as_ref(), id)?,
                    (Op::Insert, deleted @ Fate::Deleted { .. }) => {
                        let has_same_values = Fate::deleted(after.as_ref(), id)? == deleted;
                        if has_same_values || (kept.contains(&id) && !reused.contains(&id)) {
                            fates[index] = Fate::At(id);
                        } else {
                            reused.insert(id);
                        }
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Follows rows through an undo or a reset. Each row that it writes is the one that had that id
    /// in the version `restored`, whatever the id has meant in between.
    fn through_restore(
        &self,
        start: &TraceStart<'_>,
        entry: &Entry,
        restored: Version,
        fates: &mut [Fate],
    ) -> Result<()> {
        let any_snapshot = start.base;
        let before = self.rows_at(any_snapshot, (entry.base, entry.branch))?;
        let Some(after) = self.rows_at(any_snapshot, (entry.version, entry.branch))? else {
            return Ok(());
        };
        // `Fate::deleted` serves as a fingerprint of the row with an id, and is `Gone` without one.
        let is_written = |id: i64| {
            let written = Fate::deleted(Some(&after), id)?;
            Result::Ok(written != Fate::Gone && written != Fate::deleted(before.as_ref(), id)?)
        };
        // An undo gives a restored row a new id if a later row has taken its old one.
        let event = undo_event(any_snapshot.store(), entry.branch, entry.base);
        let moves = Ledger::open(&[&after.snapshot])?.of_event(&event, self.table)?;
        let new_ids = BTreeSet::from_iter(moves.values().flatten());

        let source = self.rows_at(any_snapshot, (restored, entry.branch))?;
        let source_ids = match &source {
            Some(source) => self.correspond(start.base, &source.snapshot, start.ids)?,
            None => None,
        };
        for (index, fate) in fates.iter_mut().enumerate() {
            let source_id = match (&source_ids, *fate) {
                (Some(ids), _) => ids[index],
                // The version is pruned, so assume that the row had the same id there. The module
                // `pruned` reports the rows for which this may be wrong.
                (None, Fate::At(id) | Fate::Deleted { id, .. }) => Some(id),
                (None, Fate::Gone) => None,
            };
            // A record without a new id means that the row is gone. No record means the same id.
            let target_id = source_id.and_then(|id| moves.get(&id).copied().unwrap_or(Some(id)));
            if let Some(id) = target_id
                && is_written(id)?
            {
                *fate = Fate::At(id);
            } else if let Fate::At(id) = *fate {
                // The row was not restored. It is gone if it was deleted, or if a restored row was
                // written over it.
                let source_has_id = match &source {
                    Some(rows) => rows.has(id)?,
                    None => false,
                };
                let is_target =
                    new_ids.contains(&id) || (source_has_id && !moves.contains_key(&id));
                if !after.has(id)? || (is_target && is_written(id)?) {
                    *fate = Fate::deleted(before.as_ref(), id)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the records of replaced and of returned rows that clones have pushed between two
    /// commits of the origin. A push has only the net changes, which show neither.
    fn pushed_records(
        &self,
        any_snapshot: &Snapshot,
        from: Point,
        to: Point,
    ) -> Result<BTreeSet<RecordKey>> {
        if !is_origin(any_snapshot, to.1) {
            return Ok(BTreeSet::new());
        }
        let older = any_snapshot.ancestor((from.1, from.0))?;
        let newer = any_snapshot.ancestor((to.1, to.0))?;
        let Some((older, newer)) = older.zip(newer) else {
            return Ok(BTreeSet::new());
        };
        let older = Ledger::open(&[&older])?;
        let newer = Ledger::open(&[&newer])?;
        let replaced = newer.since(&older, PUSH, self.table)?;
        let returned = newer.since(&older, RETURN, self.table)?;
        Ok(&replaced | &returned)
    }

    /// Applies and removes those `pending` records that a commit of the origin has. Returns true if
    /// there were any.
    fn through_pushed_records(
        &self,
        any_snapshot: &Snapshot,
        entry: &Entry,
        pending: &mut BTreeSet<RecordKey>,
        fates: &mut [Fate],
    ) -> Result<bool> {
        if pending.is_empty() {
            return Ok(false);
        }
        let Some(commit) = any_snapshot.ancestor((entry.branch, entry.version))? else {
            return Ok(false);
        };
        let ledger = Ledger::open(&[&commit])?;
        let mut replaced = BTreeSet::new();
        let mut returned = HashMap::new();
        for event in BTreeSet::from_iter(pending.iter().map(|key| key.event.clone())) {
            for (id, new_id) in ledger.of_event(&event, self.table)? {
                if !pending.remove(&RecordKey::new(&event, self.table, id)) {
                    continue;
                }
                // Only the event of a returned row has a checksum. Any other record is of a
                // replaced row.
                if let Some((checksum, new_id)) = returned_checksum(&event).zip(new_id) {
                    returned.insert(Fate::Deleted { id, checksum }, new_id);
                } else {
                    replaced.insert(id);
                }
            }
        }

        let before = self.rows_at(any_snapshot, (entry.base, entry.branch))?;
        for fate in fates {
            if let Fate::At(id) = *fate
                && replaced.contains(&id)
            {
                *fate = Fate::deleted(before.as_ref(), id)?;
            }
            if let Some(id) = returned.get(fate) {
                *fate = Fate::At(*id);
            }
        }
        Ok(!replaced.is_empty() || !returned.is_empty())
    }

    /// Returns the deleted rows that a commit of the origin has brought back.
    fn kept_by(&self, any_snapshot: &Snapshot, entry: &Entry) -> Result<BTreeSet<i64>> {
        let [older, newer] = [entry.base, entry.version]
            .map(|version| any_snapshot.ancestor((entry.branch, version)));
        let Some((older, newer)) = older?.zip(newer?) else {
            return Ok(BTreeSet::new());
        };
        let kept = Ledger::open(&[&newer])?.since(&Ledger::open(&[&older])?, KEEP, self.table)?;
        Ok(kept.into_iter().map(|key| key.old_id).collect())
    }

    /// Returns those of the deleted rows whose ids no other row of `side` has had since `base`.
    pub(crate) fn never_reused(
        &self,
        base: &Snapshot,
        side: &Snapshot,
        deleted: &BTreeSet<i64>,
    ) -> Result<Vec<i64>> {
        // Count the deletions of each id, apart from those that a pull has taken back.
        let mut deletions = BTreeMap::<i64, usize>::new();
        let end = (side.version(), side.branch());
        read_log(side, base.version(), end, &mut |entry| {
            let changes = self.inserts_and_deletes(side, &entry, deleted)?;
            let kept = if changes.is_empty() {
                BTreeSet::new()
            } else {
                self.kept_by(side, &entry)?
            };
            for (op, id) in changes {
                let count = deletions.entry(id).or_default();
                if op == Op::Delete {
                    *count += 1;
                } else if kept.contains(&id) {
                    *count = count.saturating_sub(1);
                }
            }
            Ok(())
        })?;
        // An id that was deleted twice has had a second row in between.
        Ok(deletions
            .into_iter()
            .filter(|(_, count)| *count == 1)
            .map(|(id, _)| id)
            .collect())
    }

    /// Returns the inserts and deletes of these ids in one commit. They come from its changeset if
    /// that is complete, and otherwise from a comparison of its two versions.
    fn inserts_and_deletes(
        &self,
        any_snapshot: &Snapshot,
        entry: &Entry,
        followed_ids: &BTreeSet<i64>,
    ) -> Result<Vec<(Op, i64)>> {
        let mut changes = Vec::new();
        let rows = |version| self.rows_at(any_snapshot, (version, entry.branch));
        // The log has no usable changeset if it is to be derived, is stored as positions of rows,
        // or comes with a change of the schema.
        if !entry.derived && entry.references.is_none() && entry.schema.is_empty() {
            each(&entry.changeset, |header, change| {
                if header.name == self.table {
                    changes.extend(integer_key(&header, &change).map(|id| (change.op, id)));
                }
            })?;
            let [deleted, updated] = [Op::Delete, Op::Update].map(|kind| {
                Vec::from_iter(
                    changes
                        .iter()
                        .filter(|(op, _)| *op == kind)
                        .map(|(_, id)| *id),
                )
            });
            // A row that has moved onto a followed id looks like an update. Count the overwritten
            // row as deleted.
            if !deleted.is_empty()
                && updated.iter().any(|id| followed_ids.contains(id))
                && let (Some(before), Some(after)) = (rows(entry.base)?, rows(entry.version)?)
            {
                for id in overwritten([&before, &after], deleted, &updated)? {
                    changes.push((Op::Delete, id));
                }
            }
            changes.retain(|(op, id)| *op != Op::Update && followed_ids.contains(id));
        } else if let (Some(before), Some(after)) = (rows(entry.base)?, rows(entry.version)?) {
            for &id in followed_ids {
                let exists = after.has(id)?;
                if exists != before.has(id)? {
                    let op = if exists { Op::Insert } else { Op::Delete };
                    changes.push((op, id));
                }
            }
        }

        // Neither shows a row that was replaced, which only the writer could know.
        if let Some(lowest) = entry.reused_ids.get(self.table)
            && let (Some(before), Some(after)) = (rows(entry.base)?, rows(entry.version)?)
        {
            for &id in followed_ids.range(lowest..) {
                if before.has(id)? && after.has(id)? {
                    changes.extend([(Op::Delete, id), (Op::Insert, id)]);
                }
            }
        }
        Ok(changes)
    }

    /// Follows rows through a merge, of whose parents one or both are in `states`.
    fn through_merge(
        &self,
        start: &TraceStart<'_>,
        parents: Pair<Point>,
        at: Point,
        states: &BTreeMap<Point, Vec<Fate>>,
    ) -> Result<Vec<Fate>> {
        let any_snapshot = start.base;
        let traced = parents.map(|parent| states.get(&parent));
        // A parent that does not descend from the base was not traced, but may have the rows too.
        let parent_fates = |side: Side| match traced[side] {
            Some(fates) => Ok(Some(fates.clone())),
            None => match any_snapshot.ancestor((parents[side].1, parents[side].0))? {
                Some(parent) => self.fates_elsewhere(start.base, &parent, start.ids),
                None => Ok(None),
            },
        };
        let parent_ids = |side: Side| Ok(parent_fates(side)?.as_deref().map(ids_of));
        let merged = self.rows_at(any_snapshot, at)?;
        // The kind is `None` if the merge is no longer in the log.
        let kind = merge_kind(any_snapshot, at)?;
        let moves = self.moves_of_merge(start, at.1, parents.theirs.0)?;

        // Returns the ids of the rows that have come through one parent, if they are known.
        let through = |side: Side| {
            let Some(before) = parent_ids(side)? else {
                return Ok(None);
            };
            // A reset to a version that was merged before must not repeat the moves of that merge.
            if side == Side::Theirs && kind == Some(MergeKind::FastForward) {
                return Ok(Some(before));
            }
            let mut ids = moved(&before, &moves[side]);
            // A merge that has renumbered the table has also recorded the rows that it replaced.
            // For any other, compare the rows.
            if moves.iter().all(BTreeMap::is_empty) {
                let points = [parents[side], parents[side.other()], at];
                self.clear_replaced(any_snapshot, points, &|| parent_ids(side.other()), &mut ids)?;
            }
            if let Some(rows) = &merged
                && !is_pruned(any_snapshot, Version(at.0.0 - 1), at)?
            {
                rows.retain_present(&mut ids)?;
            }
            Result::Ok(Some(ids))
        };

        // Start with a parent that was traced, and consult the other one only for missing rows.
        let first = if traced.theirs.is_some() {
            Side::Theirs
        } else {
            Side::Ours
        };
        let mut ids = through(first)?.unwrap_or_default();
        let has_lost_rows = |ids: &Ids| {
            let mut pairs = start.ids.iter().zip(ids);
            pairs.any(|(followed, now)| followed.is_some() && now.is_none())
        };
        match kind {
            // A fast-forward keeps none of our rows, so only their parent counts.
            Some(MergeKind::FastForward) if first == Side::Ours => {
                ids = through(Side::Theirs)?.unwrap_or(ids)
            }
            // A merge of an unknown kind may have kept any row that either parent has.
            Some(MergeKind::ByRows) | None if has_lost_rows(&ids) => {
                fill(&mut ids, through(first.other())?.unwrap_or_default());
            }
            _ => {}
        }
        if !has_lost_rows(&ids) {
            return Ok(ids.into_iter().map(Fate::of).collect());
        }

        // Other clones know a deleted row as the origin last had it, so that parent comes first.
        let preferred = if is_origin(any_snapshot, parents.theirs.1) {
            Side::Theirs
        } else {
            Side::Ours
        };
        let mut fates = Vec::from_iter(ids.iter().copied().map(Fate::of));
        for side in [preferred, preferred.other()] {
            if traced[side].is_none() && !is_origin(any_snapshot, parents[side].1) {
                continue;
            }
            let earlier = parent_fates(side)?.unwrap_or_default();
            let before = self.rows_at(any_snapshot, parents[side])?;
            add_deletions(&mut fates, &earlier, [before.as_ref(), merged.as_ref()])?;
        }
        Ok(fates)
    }

    /// Reads the ids that a branch's merge of the version `source` has changed on each side.
    fn moves_of_merge(
        &self,
        start: &TraceStart<'_>,
        branch: BranchId,
        source: Version,
    ) -> Result<Pair<BTreeMap<i64, Option<i64>>>> {
        let mut moves = Pair::from_fn(|_| BTreeMap::new());
        for side in Side::BOTH {
            let event = merge_event(start.base.store(), branch, source, side);
            moves[side].extend(self.ledger.of_event(&event, self.table)?);
            moves[side].extend(start.ledger.of_event(&event, self.table)?);
        }
        Ok(moves)
    }

    /// Clears the rows of one parent whose ids a merge has given to other rows of the other parent.
    /// `points` are that parent, the other one and the merge.
    fn clear_replaced(
        &self,
        any_snapshot: &Snapshot,
        points: [Point; 3],
        other_ids: &dyn Fn() -> Result<Option<Ids>>,
        ids: &mut Ids,
    ) -> Result<()> {
        let [parent, other, merged] = points.map(|point| self.rows_at(any_snapshot, point));
        let (Some(parent), Some(other), Some(merged)) = (parent?, other?, merged?) else {
            return Ok(());
        };
        let mut taken = Vec::new();
        for (index, id) in ids.iter().enumerate() {
            let Some(id) = *id else { continue };
            let record = merged.record(id)?;
            // The merged row comes from the other parent, so it may be another row than ours.
            if record.is_some() && record != parent.record(id)? && record == other.record(id)? {
                taken.push(index);
            }
        }
        // Only then trace the other parent, which is costly, to see where it has these rows.
        if !taken.is_empty()
            && let Some(other_ids) = other_ids()?
        {
            for index in taken {
                ids[index] = other_ids[index];
            }
        }
        Ok(())
    }
}
