//! Follows rows from a merge base to a descendant, through all commits and merges between them.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;

use maniac_base::{BranchId, Version, checksum};
use maniac_changeset::Op;
use maniac_store::{Entry, Parents, Snapshot, StoreError};

use super::ids::{NewIds, RowsById};
use super::ledger::{KEEP, Ledger, PUSH, merge_event};
use crate::constraints::has_unique_key;
use crate::error::Result;
use crate::planner::integer_key;
use crate::schema_cache::schema_of;
use crate::spool::each;

/// The most merges whose other side is searched for the origin of a row.
const MAX_DETOURS: usize = 256;

/// The current id of each followed row, or `None` if it is gone.
pub type Ids = Vec<Option<i64>>;

type Point = (Version, BranchId);

/// A stored version, or the result of a virtual merge.
#[derive(Clone)]
pub struct Node {
    pub snapshot: Snapshot,
    /// The two sides of a virtual merge, each with the ids that its rows got.
    pub sides: Rc<[(Node, NewIds)]>,
}

impl Node {
    pub fn stored(snapshot: &Snapshot) -> Node {
        Node {
            snapshot: snapshot.clone(),
            sides: Rc::new([]),
        }
    }

    /// Returns this node, and all that it was merged from.
    pub fn all(&self) -> Vec<&Node> {
        self.sides
            .iter()
            .flat_map(|(side, _)| side.all())
            .chain([self])
            .collect()
    }
}

/// Follows the rows of one table.
pub struct Tracer<'t> {
    ledger: &'t Ledger,
    table: &'t str,
    /// Zero for a table that is renumbered, because its merges record the rows that they replace.
    detours: Cell<usize>,
}

/// Returns true for the branch that has the commits of the origin.
pub fn is_origin(any: &Snapshot, branch: BranchId) -> bool {
    any.store()
        .refs()
        .branch(maniac_sync::TRACKING_BRANCH)
        .is_ok_and(|origin| origin.id == branch)
}

/// A row exists if any path has kept it, as when a policy has undone its deletion.
fn fill(ids: &mut Ids, other: Ids) {
    ids.iter_mut()
        .zip(other)
        .for_each(|(id, other)| *id = id.or(other));
}

/// Applies the changes of one merge. A row is also gone if another one has moved to its id.
fn moved(ids: &Ids, changes: &BTreeMap<i64, Option<i64>>) -> Ids {
    let taken = BTreeSet::from_iter(changes.values().flatten());
    ids.iter()
        .map(|id| {
            changes
                .get(&(*id)?)
                .copied()
                .unwrap_or(id.filter(|id| !taken.contains(id)))
        })
        .collect()
}

/// Returns the seemingly updated ids to which one transaction has moved other rows, as an
/// application does that closes the gaps in its ids. Only a unique key proves that equal values
/// are the same row.
fn overwritten(
    [before, after]: [&RowsById; 2],
    mut vacated: Vec<i64>,
    updated: &[i64],
) -> Result<Vec<i64>> {
    let (mut by_content, mut found) = (HashMap::new(), Vec::new());
    if !has_unique_key(&*schema_of(&before.snapshot)?, &before.table.name) {
        return Ok(found);
    }
    for &id in updated {
        by_content.extend(after.record(id)?.map(|record| (checksum(&record), id)));
    }
    while let Some(old) = vacated.pop() {
        let new = before
            .record(old)?
            .and_then(|record| by_content.remove(&checksum(&record)));
        vacated.extend(new);
        found.extend(new);
    }
    Ok(found)
}

/// Passes `visit` the transactions of a branch after one version up to another. Stops without an
/// error where the log is pruned, or the branch dropped.
pub fn read_log(
    any: &Snapshot,
    after: Version,
    (until, branch): Point,
    visit: &mut dyn FnMut(Entry) -> Result<()>,
) -> Result<()> {
    let entries = match any.store().entries(branch, after) {
        Err(StoreError::HistoryPruned { .. } | StoreError::BranchDropped { .. }) => return Ok(()),
        entries => entries?,
    };
    let mut entries = entries
        .local()
        .up_to(until)
        .transactions()
        .take_while(|entry| {
            !matches!(
                entry,
                Err(StoreError::HistoryPruned { .. } | StoreError::BranchDropped { .. })
            )
        });
    entries.try_for_each(|entry| visit(entry?))
}

impl<'t> Tracer<'t> {
    pub fn new(ledger: &'t Ledger, table: &'t str, is_renumbered: bool) -> Tracer<'t> {
        Tracer {
            ledger,
            table,
            detours: Cell::new(if is_renumbered { 0 } else { MAX_DETOURS }),
        }
    }

    /// Returns all ids that a merge between two nodes has taken from a row, or given to one.
    pub fn changed_ids(&self, base: &Node, side: &Node) -> Result<BTreeSet<i64>> {
        let (bases, sides, mut events) = (base.all(), side.all(), BTreeSet::new());
        let virtual_merges = bases
            .iter()
            .chain(&sides)
            .flat_map(|node| node.sides.iter());
        let mut ids = BTreeSet::from_iter(
            virtual_merges
                .flat_map(|(_, ids)| ids.of(self.table))
                .flat_map(|(old, new)| [*old, *new]),
        );
        for side in sides.iter().filter(|node| node.sides.is_empty()) {
            let stored = bases.iter().filter(|node| node.sides.is_empty());
            for ((_, branch), parents) in
                stored.flat_map(|base| side.snapshot.paths_from(&base.snapshot))
            {
                if let Parents::Merge([_, (source, _)]) = parents {
                    events.extend(
                        [0, 1].map(|n| merge_event(side.snapshot.store(), branch, source, n)),
                    );
                }
            }
        }
        for event in events {
            ids.extend(
                self.ledger
                    .of_event(&event, self.table)?
                    .into_iter()
                    .flat_map(|(old, new)| [Some(old), new])
                    .flatten(),
            );
        }
        Ok(ids)
    }

    /// Returns the ids that rows of `base` have in `side`.
    pub fn follow(&self, base: &Node, side: &Node, mut ids: Ids) -> Result<Ids> {
        let mut found = vec![None; ids.len()];
        let Some(rows) = RowsById::open(&base.snapshot, self.table)? else {
            return Ok(found);
        };
        rows.retain_present(&mut ids)?;
        if ids == found {
            return Ok(found);
        } else if !base.sides.is_empty() {
            for (part, new_ids) in base.sides.iter() {
                let inverse = new_ids
                    .of(self.table)
                    .iter()
                    .map(|(old, new)| (*new, Some(*old)))
                    .collect();
                fill(&mut found, self.follow(part, side, moved(&ids, &inverse))?);
            }
        } else if !side.sides.is_empty() {
            for (part, new_ids) in side.sides.iter() {
                let changes = new_ids
                    .of(self.table)
                    .iter()
                    .map(|(old, new)| (*old, Some(*new)))
                    .collect();
                fill(
                    &mut found,
                    moved(&self.follow(base, part, ids.clone())?, &changes),
                );
            }
        } else {
            fill(
                &mut found,
                self.follow_stored(&base.snapshot, &side.snapshot, ids)?,
            );
        }
        RowsById::open(&side.snapshot, self.table)?
            .map_or(Ok(()), |rows| rows.retain_present(&mut found))?;
        Ok(found)
    }

    fn follow_stored(&self, base: &Snapshot, side: &Snapshot, ids: Ids) -> Result<Ids> {
        let (graph, mut states) = (side.paths_from(base), BTreeMap::<Point, Ids>::new());
        let last_uses: HashMap<_, _> = graph
            .iter()
            .flat_map(|(at, parents)| parents.nodes().iter().map(move |parent| (parent, at)))
            .collect();
        for (&at, parents) in &graph {
            let mut ids = match *parents {
                Parents::None => ids.clone(),
                Parents::Commits(from) => {
                    self.through_commits(side, from, at, states[&from].clone())?
                }
                Parents::Merge(both) => self.through_merge(side, both, at, &states)?,
            };
            self.rows_at(side, at)?
                .map_or(Ok(()), |rows| rows.retain_present(&mut ids))?;
            states.retain(|point, _| last_uses.get(point) > Some(&&at));
            states.insert(at, ids);
        }
        Ok(states.pop_last().map(|(_, ids)| ids).unwrap_or_default())
    }

    fn rows_at(&self, any: &Snapshot, (version, branch): Point) -> Result<Option<RowsById>> {
        any.ancestor((branch, version))?
            .map_or(Ok(None), |snapshot| RowsById::open(&snapshot, self.table))
    }

    /// Clears the rows that commits have deleted. A row that comes back with the same values, as by
    /// a revert, is the same row. So is one that another clone has kept against its deletion.
    fn through_commits(&self, any: &Snapshot, from: Point, to: Point, mut ids: Ids) -> Result<Ids> {
        let (wanted, mut deleted) = (
            BTreeSet::from_iter(ids.iter().flatten().copied()),
            HashMap::new(),
        );
        let mut reused = BTreeSet::new();
        read_log(any, from.0, to, &mut |entry| {
            let mut kept = None;
            let mut note = |op, id: i64| {
                let version = if op == Op::Delete {
                    entry.base
                } else {
                    entry.version
                };
                let record = self
                    .rows_at(any, (version, to.1))?
                    .map_or(Ok(None), |rows| rows.record(id))?;
                match record.map(|record| checksum(&record)) {
                    sum if op == Op::Delete => drop(deleted.entry(id).or_insert(sum)),
                    sum if sum.is_some() && deleted.get(&id) == Some(&sum) => {
                        deleted.remove(&id);
                    }
                    _ if is_origin(any, to.1)
                        && !reused.contains(&id)
                        && deleted.contains_key(&id) =>
                    {
                        let ids = kept.take().map_or_else(|| self.kept_by(any, &entry), Ok)?;
                        if kept.insert(ids).contains(&id) {
                            deleted.remove(&id);
                        } else {
                            reused.insert(id);
                        }
                    }
                    _ => {}
                }
                Ok(())
            };
            self.inserts_and_deletes(any, &entry, &wanted)?
                .into_iter()
                .try_for_each(|(op, id)| note(op, id))
        })?;
        if is_origin(any, to.1)
            && let (Some(older), Some(newer)) =
                (any.ancestor((from.1, from.0))?, any.ancestor((to.1, to.0))?)
        {
            let reused =
                Ledger::open(&[&newer])?.since(&Ledger::open(&[&older])?, PUSH, self.table)?;
            deleted.extend(reused.into_iter().map(|(.., id)| (id, None)));
        }
        ids.iter_mut()
            .for_each(|slot| *slot = slot.filter(|id| !deleted.contains_key(id)));
        Ok(ids)
    }

    /// Returns the deleted rows that a commit of the origin has brought back.
    fn kept_by(&self, any: &Snapshot, entry: &Entry) -> Result<BTreeSet<i64>> {
        let [older, newer] =
            [entry.base, entry.version].map(|version| any.ancestor((entry.branch, version)));
        let Some((older, newer)) = older?.zip(newer?) else {
            return Ok(BTreeSet::new());
        };
        let kept = Ledger::open(&[&newer])?.since(&Ledger::open(&[&older])?, KEEP, self.table)?;
        Ok(kept.into_iter().map(|(.., id)| id).collect())
    }

    /// Returns those of the deleted rows whose ids no other row of `side` has had since `base`.
    pub fn never_reused(
        &self,
        base: &Snapshot,
        side: &Snapshot,
        deleted: &BTreeSet<i64>,
    ) -> Result<Vec<i64>> {
        let mut deletions = BTreeMap::<i64, usize>::new();
        read_log(
            side,
            base.version(),
            (side.version(), side.branch()),
            &mut |entry| {
                let changes = self.inserts_and_deletes(side, &entry, deleted)?;
                let kept = if changes.is_empty() {
                    BTreeSet::new()
                } else {
                    self.kept_by(side, &entry)?
                };
                for (op, id) in changes {
                    let count = deletions.entry(id).or_default();
                    *count = if op == Op::Delete {
                        *count + 1
                    } else {
                        count.saturating_sub(kept.contains(&id).into())
                    };
                }
                Ok(())
            },
        )?;
        Ok(deletions
            .into_iter()
            .filter(|(_, count)| *count == 1)
            .map(|(id, _)| id)
            .collect())
    }

    fn inserts_and_deletes(
        &self,
        any: &Snapshot,
        entry: &Entry,
        wanted: &BTreeSet<i64>,
    ) -> Result<Vec<(Op, i64)>> {
        let (mut found, rows) = (Vec::new(), |version| {
            self.rows_at(any, (version, entry.branch))
        });
        if !entry.derived && entry.references.is_none() && entry.schema.is_empty() {
            each(&entry.changeset, |header, change| {
                if header.name == self.table {
                    found.extend(integer_key(&header, &change).map(|id| (change.op, id)));
                }
            })?;
            let [deleted, updated] = [Op::Delete, Op::Update].map(|kind| {
                Vec::from_iter(
                    found
                        .iter()
                        .filter(|(op, _)| *op == kind)
                        .map(|(_, id)| *id),
                )
            });
            if !deleted.is_empty()
                && updated.iter().any(|id| wanted.contains(id))
                && let (Some(before), Some(after)) = (rows(entry.base)?, rows(entry.version)?)
            {
                found.extend(
                    overwritten([&before, &after], deleted, &updated)?
                        .into_iter()
                        .map(|id| (Op::Delete, id)),
                );
            }
            found.retain(|(op, id)| *op != Op::Update && wanted.contains(id));
        } else if let (Some(before), Some(after)) = (rows(entry.base)?, rows(entry.version)?) {
            for &id in wanted {
                let exists = after.has(id)?;
                found.extend(
                    (exists != before.has(id)?)
                        .then_some((if exists { Op::Insert } else { Op::Delete }, id)),
                );
            }
        }
        Ok(found)
    }

    fn through_merge(
        &self,
        any: &Snapshot,
        parents: [Point; 2],
        at: Point,
        states: &BTreeMap<Point, Ids>,
    ) -> Result<Ids> {
        let mut found: Option<Ids> = None;
        for side in [1, 0] {
            let Some(before) = states.get(&parents[side]) else {
                continue;
            };
            let event = merge_event(any.store(), at.1, parents[1].0, side);
            let mut ids = moved(before, &self.ledger.of_event(&event, self.table)?);
            if self.detours.get() > 0 {
                self.clear_replaced(
                    any,
                    [parents[side], parents[1 - side], at],
                    states,
                    &mut ids,
                )?;
            }
            match &mut found {
                None => found = Some(ids),
                Some(found) if *found != ids && may_restore(any, at)? => fill(found, ids),
                Some(_) => {}
            }
        }
        Ok(found.unwrap_or_default())
    }

    /// Clears the rows of one parent whose ids a merge has given to other rows of the other parent.
    fn clear_replaced(
        &self,
        any: &Snapshot,
        points: [Point; 3],
        states: &BTreeMap<Point, Ids>,
        ids: &mut Ids,
    ) -> Result<()> {
        let [own, other, merged] = points.map(|point| self.rows_at(any, point));
        let (Some(own), Some(other), Some(merged)) = (own?, other?, merged?) else {
            return Ok(());
        };
        let mut taken = vec![None; ids.len()];
        for (slot, id) in taken
            .iter_mut()
            .zip(&*ids)
            .filter_map(|(slot, id)| Some((slot, (*id)?)))
        {
            let record = merged.record(id)?;
            *slot =
                (record.is_some() && record != own.record(id)? && record == other.record(id)?)
                    .then_some(id);
        }
        let kept = match states.get(&points[1]) {
            _ if taken.iter().all(Option::is_none) => return Ok(()),
            Some(kept) => kept.clone(),
            None => {
                let bases = match own.snapshot.merge_bases(&other.snapshot) {
                    Err(StoreError::HistoryPruned { .. }) => return Ok(()),
                    Ok(bases) if !bases.pruned.is_empty() => return Ok(()),
                    bases => bases?,
                };
                self.detours.set(self.detours.get() - 1);
                let mut kept = vec![None; ids.len()];
                for base in bases.others.iter().chain([&bases.newest]) {
                    let follow = |ids, side: &Snapshot| {
                        self.follow(&Node::stored(base), &Node::stored(side), ids)
                    };
                    fill(
                        &mut kept,
                        follow(follow(taken.clone(), &other.snapshot)?, &own.snapshot)?,
                    );
                }
                kept
            }
        };
        (0..ids.len())
            .filter(|&n| taken[n].is_some())
            .for_each(|n| ids[n] = kept[n]);
        Ok(())
    }
}

/// Returns true if the log shows that a merge was no fast-forward, which keeps none of our rows.
fn may_restore(any: &Snapshot, merge: Point) -> Result<bool> {
    let mut compares_rows = false;
    read_log(any, Version(merge.0.0 - 1), merge, &mut |entry| {
        compares_rows = !entry.fast_forward;
        Ok(())
    })?;
    Ok(compares_rows)
}
