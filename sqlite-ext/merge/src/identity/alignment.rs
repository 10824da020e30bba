//! Chooses ids so that a row has the same one in the base and on both sides, and no other row has
//! it.
//!
//! ```text
//!            base     keeper       other side
//!   before   1: x     1: y, 2: x   1: x, 2: z
//!   after    2: x     1: y, 2: x   2: x, 3: z
//! ```

use std::collections::{BTreeMap, BTreeSet};

use maniac_changeset::Op;
use maniac_diff::match_tables;
use maniac_sql::{Name, sql};
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::Connection;
use maniac_store::Snapshot;

use super::history::is_origin;
use super::ids::{Ids, NewIds, RowsById, changed_ids, tables_with_ids};
use super::ledger::{self, Ledger, RecordKey, keep_event, merge_event};
use super::pruned::doubtful_ids;
use super::trace::{Node, Tracer};
use crate::error::{MergeError, Result};
use crate::planner::{MergePlan, Renumbered, changes};
use crate::schema_cache::schema_of;
use crate::spool::Spool;
use crate::three_way::{Pair, Side};

/// The rows that move before a merge compares its three versions. Afterwards the versions are
/// *aligned*: each row of the base has one id in all of them.
#[derive(Default)]
pub(crate) struct Alignment {
    /// The new ids of the base's rows.
    pub base: NewIds,
    /// The new ids of our rows and of theirs.
    pub sides: Pair<NewIds>,
    /// The ids that a side has freed, and that the other side uses. They are recorded, so that the
    /// deletion of their rows is known without the log.
    freed: Pair<Vec<(String, i64)>>,
    /// The rows that the origin has deleted from tables with AUTOINCREMENT. If the pull keeps one,
    /// other clones must learn that it is no new row.
    deleted: Vec<(String, Vec<i64>)>,
    /// The keeper's rows that both sides have restored. They are recorded as staying, so that a
    /// later merge does not take a row whose values have lost for replaced.
    pub restored: Pair<Vec<(String, i64)>>,
    /// The ids that a clone may have reused. They are recorded now, because its push starts from a
    /// later base, and would miss them.
    doubtful: BTreeSet<RecordKey>,
}

/// The versions of a merge.
pub(crate) struct Aligner<'a> {
    pub ledger: &'a Ledger,
    pub base: &'a Node,
    pub sides: Pair<&'a Node>,
    pub keeper: Side,
}

fn unmatched(table: &str, reason: String) -> MergeError {
    MergeError::UnmatchedRows {
        table: table.to_owned(),
        reason,
    }
}

impl Aligner<'_> {
    /// Aligns the tables with these names.
    pub(crate) fn run(&self, tables: &BTreeSet<Name>) -> Result<Alignment> {
        let mut alignment = Alignment::default();
        let Pair { ours, theirs } = self.sides.map(|side| &side.snapshot);
        // In a pull, note the ids that we may have reused in a part of our log that is pruned.
        if self.keeper == Side::Theirs && is_origin(theirs, theirs.branch()) {
            alignment.doubtful = doubtful_ids(self.base, ours)?;
        }
        if tables.is_empty() {
            return Ok(alignment);
        }
        self.check_renames()?;
        let changes = self.sides.try_map(|side| {
            let (rows, _has_schema_changes) = changes(&self.base.snapshot, &side.snapshot)?;
            Result::Ok(rows)
        })?;
        let schema = schema_of(&self.base.snapshot)?;
        for table in tables_with_ids(&schema) {
            let name = &table.name;
            // A table whose rows neither side has changed needs no alignment.
            if tables.contains(name)
                && changes
                    .iter()
                    .any(|changes| changes.tables().contains(name))
            {
                self.align(name, &changes, &mut alignment)?;
            }
        }
        Ok(alignment)
    }

    /// Fails if rows of a renamed table have moved, because the ledger knows a table by its name.
    fn check_renames(&self) -> Result<()> {
        for side in self.sides {
            let pairs = match_tables(
                &*schema_of(&self.base.snapshot)?,
                &*schema_of(&side.snapshot)?,
            );
            for (old, new) in pairs
                .into_iter()
                .filter_map(|pair| pair.old.zip(pair.new))
                .filter(|(old, new)| !old.name.is_spelled(&new.name))
            {
                // Only a table with an INTEGER PRIMARY KEY has ids that can move.
                let Some(rows) = RowsById::open(&self.base.snapshot, &old.name)? else {
                    continue;
                };
                for (name, side) in self
                    .sides
                    .iter()
                    .flat_map(|side| [(&old.name, side), (&new.name, side)])
                {
                    let ids = Tracer::new(self.ledger, name).changed_ids(self.base, side)?;
                    for id in ids {
                        if rows.has(id)? {
                            let reason = format!(
                                "it was renamed to {} beside a renumbering; rename it back for this merge",
                                new.name
                            );
                            return Err(unmatched(&old.name, reason));
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Aligns one table. `changes` are those of each side since the base.
    fn align(&self, table: &str, changes: &Pair<Spool>, out: &mut Alignment) -> Result<()> {
        let [base, ours, theirs] = [self.base, self.sides.ours, self.sides.theirs]
            .map(|node| RowsById::open(&node.snapshot, table));
        // There is nothing to align unless all three versions have the table with integer ids.
        let (Some(base), Some(ours), Some(theirs)) = (base?, ours?, theirs?) else {
            return Ok(());
        };
        let rows = Pair { ours, theirs };
        let tracer = Tracer::new(self.ledger, table);

        let suspects = self.suspects(table, &tracer, &rows, changes, out)?;

        let source = &rows.theirs.snapshot;
        // For a pull, note the origin's deletions from a table with AUTOINCREMENT.
        if is_origin(source, source.branch()) && base.counter()?.is_some() {
            let deleted = BTreeSet::from_iter(changed_ids(&changes.theirs, table, Op::Delete)?);
            if !deleted.is_empty() {
                out.deleted.push((
                    table.to_owned(),
                    tracer.never_reused(&base.snapshot, source, &deleted)?,
                ));
            }
        }

        // Follow the suspected rows of the base to their ids on each side.
        let mut suspects = Vec::from_iter(suspects.into_iter().map(Some));
        base.retain_present(&mut suspects)?;
        suspects.retain(Option::is_some);
        let follow = |side: Side| {
            let ids = tracer.follow(self.base, self.sides[side], suspects.clone())?;
            distinct(table, [&base, &rows[side]], &suspects, ids)
        };
        let keeper = self.keeper;
        let mover = self.keeper.other();
        let kept = follow(keeper)?;
        let moving = follow(mover)?;

        // Give each row one id, which is the keeper's if it has the row. A row of the mover that is
        // in the way gets an unused id.
        let mut last_id = base
            .last_id()?
            .max(rows.ours.last_id()?)
            .max(rows.theirs.last_id()?);
        let mut unused_id = || {
            last_id = last_id
                .checked_add(1)
                .ok_or_else(|| unmatched(table, "it has no unused id above its largest".into()))?;
            Result::Ok(last_id)
        };
        // These are the mover's rows that come from the base. Each gets its id in this loop.
        let inherited = BTreeSet::from_iter(moving.iter().flatten());
        for ((&old, kept), moving) in suspects.iter().flatten().zip(kept).zip(&moving) {
            let traced = TracedIds {
                base: old,
                keeper: kept,
                mover: *moving,
            };
            let has_row = |side: Side, id| rows[side].has(id);
            let id = match traced.common_id(keeper, has_row)? {
                Some(id) => id,
                None => unused_id()?,
            };
            out.base.insert(table, old, id);
            out.sides[mover].insert(table, moving.unwrap_or(id), id);
            if !inherited.contains(&id) && rows[mover].has(id)? {
                out.sides[mover].insert(table, id, unused_id()?);
            }
        }
        Ok(())
    }

    /// Returns the ids whose rows may have moved, and notes in `out` those that a side has freed.
    fn suspects(
        &self,
        table: &str,
        tracer: &Tracer<'_>,
        rows: &Pair<RowsById>,
        changes: &Pair<Spool>,
        out: &mut Alignment,
    ) -> Result<BTreeSet<i64>> {
        let mut suspects = BTreeSet::new();
        for side in Side::BOTH {
            let other = side.other();
            // A row that has taken the id of another one looks like an update.
            let updated = changed_ids(&changes[side], table, Op::Update)?;
            // The other side's AUTOINCREMENT counter shows which ids it has used. If it has no row
            // with such an id, it has deleted that row.
            if let Some(counter) = rows[other].counter()? {
                let inserted = changed_ids(&changes[side], table, Op::Insert)?;
                for &id in inserted.iter().chain(&updated) {
                    if id <= counter && !rows[other].has(id)? {
                        out.freed[other].push((table.to_owned(), id));
                    }
                }
            }
            suspects.extend(updated);
            suspects.extend(tracer.changed_ids(self.base, self.sides[side])?);

            // A row that an undo or a reset has moved to another id looks deleted.
            let deleted = changed_ids(&changes[side], table, Op::Delete)?;
            if !deleted.is_empty() {
                let moved_ids = self.ledger.moved_ids(table)?;
                suspects.extend(deleted.into_iter().filter(|id| moved_ids.contains(id)));
            }
        }
        Ok(suspects)
    }
}

/// The ids of a row of the base. A side that has deleted the row has none.
#[derive(Clone, Copy, Debug)]
struct TracedIds {
    base: i64,
    keeper: Option<i64>,
    mover: Option<i64>,
}

impl TracedIds {
    /// Returns the id that the row gets in all versions, or `None` if it needs an unused one.
    fn common_id(
        self,
        keeper: Side,
        has_row: impl Fn(Side, i64) -> Result<bool>,
    ) -> Result<Option<i64>> {
        Ok(match (self.keeper, self.mover) {
            (Some(id), _) => Some(id),
            (None, Some(id)) if !has_row(keeper, id)? => Some(id),
            // Both have deleted the row, so it can keep its id in the base unless that is reused.
            (None, None)
                if !has_row(keeper, self.base)? && !has_row(keeper.other(), self.base)? =>
            {
                Some(self.base)
            }
            (None, _) => None,
        })
    }
}

/// Where several rows seem to have become one, keeps the one that is unchanged. The others have
/// lost a conflict, or the log of their deletion is pruned.
/// `old` are the ids of the rows in `base`, and `new` their traced ids in `side`. Fails if none of
/// such rows is unchanged.
fn distinct(table: &str, [base, side]: [&RowsById; 2], old: &Ids, mut new: Ids) -> Result<Ids> {
    let mut claims = BTreeMap::<i64, Vec<(usize, i64)>>::new();
    for (n, ids) in old.iter().zip(&new).enumerate() {
        if let (Some(old), Some(new)) = ids {
            claims.entry(*new).or_default().push((n, *old));
        }
    }
    for (id, claims) in claims.into_iter().filter(|(_, claims)| claims.len() > 1) {
        let mut record = side.record(id)?;
        for (n, old) in claims {
            let before = base.record(old)?;
            let is_unchanged = record.is_some() && record == before;
            if is_unchanged {
                new[n] = Some(id);
                // Take the record, so that no second row can claim it.
                record = None;
            } else {
                new[n] = None;
            }
        }
        if record.is_some() {
            let branch = side
                .snapshot
                .store()
                .refs()
                .branch_by_id(side.snapshot.branch())?
                .name;
            let reason = format!(
                "several rows have had the id {id} on \"{branch}\"; give the row an unused id there"
            );
            return Err(unmatched(table, reason));
        }
    }
    Ok(new)
}

impl Alignment {
    /// Records the changed ids of a merge whose result `db` has. Returns the rows of each side that
    /// exist under a new id.
    pub(crate) fn record(
        &self,
        db: &Connection,
        Pair { ours, theirs }: Pair<&Snapshot>,
        plan: &MergePlan,
    ) -> Result<Pair<Vec<Renumbered>>> {
        // Prepares a query for whether the merged table has an id. The merge may have renamed it.
        let lookup = |side: Side, table: &str| {
            let renamed = match side {
                Side::Ours => &plan.renamed,
                Side::Theirs => &plan.renamed_source,
            };
            let merged_name = renamed
                .iter()
                .find(|(old, _)| old.is_spelled(table))
                .map_or(table, |(_, new)| new);
            db.prepare(&sql!(
                "SELECT 1 FROM main.{} WHERE _rowid_ = ?",
                quote_identifier(merged_name)
            ))
        };
        // Note the rows that the origin has deleted and that this pull keeps, so that other clones
        // do not take them for new ones. A record with two equal ids says that the row has stayed.
        for (table, ids) in &self.deleted {
            let mut lookup = lookup(Side::Ours, table)?;
            let event = keep_event(ours.store(), theirs.version());
            for &id in ids
                .iter()
                .filter(|id| !self.base.of(table).contains_key(id))
            {
                if lookup.exists([id])? {
                    ledger::record(db, &RecordKey::new(&event, table, id), Some(id))?;
                }
            }
        }
        for key in &self.doubtful {
            // A record without a new id says that the row of this id is gone, or may be.
            ledger::record(db, key, None)?;
        }

        let mut moved = Pair::<Vec<_>>::default();
        let new_ids = Pair {
            ours: self.sides.ours.clone().with(&plan.renumbered),
            theirs: self.sides.theirs.clone(),
        };
        for side in Side::BOTH {
            let event = merge_event(ours.store(), ours.branch(), theirs.version(), side);
            // Record the ids that this side has freed and the other one uses, so that the deletion
            // of their rows is known without the log.
            for (table, id) in &self.freed[side] {
                ledger::record(db, &RecordKey::new(&event, table, *id), None)?;
            }
            // Record the rows that both sides have restored as staying, so that a later merge does
            // not take one whose values have lost for replaced.
            for (table, id) in &self.restored[side] {
                ledger::record(db, &RecordKey::new(&event, table, *id), Some(*id))?;
            }
            for row in new_ids[side].rows() {
                let exists = lookup(side, &row.table)?.exists([row.new])?;
                let new = exists.then_some(row.new);
                ledger::record(db, &RecordKey::new(&event, &row.table, row.old), new)?;
                if exists {
                    moved[side].push(row);
                }
            }
        }
        Ok(moved)
    }
}

#[cfg(test)]
mod tests {
    use super::{Side, TracedIds};

    #[test]
    fn a_row_keeps_an_id_unless_another_row_has_it() {
        // Our side is the keeper, and the row has the id 1 in the base.
        for (keeper, mover, other_row, expected) in [
            (Some(2), Some(3), None, Some(2)),
            (Some(2), None, Some((Side::Theirs, 2)), Some(2)),
            (None, Some(3), None, Some(3)),
            (None, Some(3), Some((Side::Ours, 3)), None),
            (None, None, None, Some(1)),
            (None, None, Some((Side::Ours, 1)), None),
            (None, None, Some((Side::Theirs, 1)), None),
        ] {
            let traced = TracedIds {
                base: 1,
                keeper,
                mover,
            };
            let id = traced.common_id(Side::Ours, |side, id| Ok(other_row == Some((side, id))));
            assert_eq!(id.unwrap(), expected, "{traced:?} {other_row:?}");
        }
    }
}
