//! The three-way merge of rows, in the column layout of the merged tables.
//!
//! Each [`Part`] of a table is merged on its own, in its [`Shape`]. The results are the changesets
//! of the [`MergePlan`].

pub(crate) mod equal_changes;
pub(crate) mod renumbering;
pub(crate) mod reused_keys;
pub(crate) mod rowid_moves;
pub(crate) mod ruled_tables;
pub(crate) mod searches;
mod sequences;
pub(crate) mod shape;
pub(crate) mod shared_updates;
pub(crate) mod values;
pub(crate) mod virtual_tables;

use std::collections::{HashMap, HashSet};

use maniac_changeset::{Change, Field, Op, Record, TableHeader, Target};
use maniac_history::{TableRow, columns, row};
use maniac_sql::Name;

use self::equal_changes::{EqualChanges, RowChange};
use self::rowid_moves::{InsertedRowids, Part, RowidMoves};
use self::shape::{ChangeWriter, Shape, bytes, take};
use self::values::{MergedValues, RuleContext, ValueRules};
use super::diff::Schemas;
use super::key::{integer_key, normalized_key};
use super::matching::lineages::Lineage;
use super::plan::{KeyCollision, MergePlan};
use super::same_rows::{SameRows, Sameness};
use super::schema::tables::{Decision, RowsFrom, is_virtual};
use crate::conflict::{Conflict, Kind, Resolution};
use crate::constraints::Constraints;
use crate::counters::Counters;
use crate::error::Result;
use crate::key_filter::KeyFilter;
use crate::rules::Rules;
use crate::spool::{Spool, each};
use crate::three_way::{Pair, Side};
use crate::virtual_tables::replaced::Replacements;

/// The inputs of the merge of rows.
pub(crate) struct Sides<'m> {
    pub schemas: &'m Schemas,
    pub lineages: &'m [Lineage],
    pub decisions: &'m [Decision],
    /// The changes of both sides since the ancestor.
    pub moves: &'m RowidMoves,
    /// Inserts of all their rows, for the tables that are refilled from their side.
    pub whole: &'m Spool,
    /// The virtual tables that are merged by their documents or entries, instead of their shadow
    /// tables.
    pub replaced: &'m Replacements,
    /// Present if rows that collide under an id are both kept.
    pub renumber: Option<&'m Constraints>,
    pub same_rows: &'m SameRows,
    /// True for an undo of earlier versions.
    pub is_revert: bool,
    pub rules: &'m Rules,
    /// True if their changes may include ours, so that a sum could count twice.
    pub may_repeat: bool,
    /// `None` if equal changes are known to be one, or are judged elsewhere, as in an undo.
    pub equal_changes: Option<EqualChanges<'m>>,
}

/// Identifies a row by its normalized key in the merged table.
type RowKey = (Part, Vec<u8>);
/// The changes by row. A row has one change, or a DELETE and an INSERT if its key was replaced by
/// an equivalent one, such as 'a' by 'A' under NOCASE.
type Keyed<'c> = HashMap<RowKey, Vec<(TableHeader<'c>, Change<'c>)>>;

/// A row that both sides have changed.
#[derive(Clone, Copy)]
struct SharedRow<'r> {
    part: Part,
    shape: &'r Shape,
    /// Each side's changes of the row. See [`Keyed`].
    theirs: &'r [(TableHeader<'r>, Change<'r>)],
    ours: &'r [(TableHeader<'r>, Change<'r>)],
}

impl<'r> SharedRow<'r> {
    /// Returns each side's first change, which is its only one unless it has replaced the key.
    fn changes(self) -> Pair<RowChange<'r>> {
        Pair {
            ours: &self.ours[0],
            theirs: &self.theirs[0],
        }
    }
}

/// Returns the fields of `above`, with those of `below` where they are undefined.
fn overlaid<'c>(below: &[Field<'c>], above: &[Field<'c>]) -> Vec<Field<'c>> {
    below
        .iter()
        .zip(above)
        .map(|(below, above)| if above.is_defined() { *above } else { *below })
        .collect()
}

/// Describes the key under which both sides have inserted a row.
fn collision(lineage: &Lineage, row: SharedRow<'_>) -> KeyCollision {
    let (ours, _) = &row.ours[0];
    let (theirs, insert) = &row.theirs[0];
    // The header has each column's position in the key, or 0 for a column outside it.
    let mut key: Vec<_> = theirs
        .key
        .iter()
        .zip(insert.keyed().values())
        .filter(|(position, _)| **position != 0)
        .collect();
    key.sort_by_key(|(position, _)| **position);
    let key = key
        .into_iter()
        .map(|(_, value)| value.unwrap_or_default().into_owned())
        .collect();
    KeyCollision {
        our_table: ours.name.into(),
        their_table: theirs.name.into(),
        key,
        is_automatic_id: lineage.tables().any(|table| table.rowid_alias.is_some()),
    }
}

/// Adds the row changes and the row conflicts to a plan.
pub(crate) struct Rows<'m> {
    sides: &'m Sides<'m>,
    shapes: HashMap<Part, Shape>,
    /// The rules of the tables in which both sides have changed a row.
    values: HashMap<Part, ValueRules<'m>>,
    ours_by_name: HashMap<Name, usize>,
    theirs_by_name: HashMap<Name, usize>,
}

/// The changesets and conflicts collected so far.
struct MergedRows {
    changes: ChangeWriter,
    conflicting: ChangeWriter,
    appended: ChangeWriter,
    conflicts: Vec<Conflict>,
    superseded: Vec<Conflict>,
    collisions: Vec<KeyCollision>,
    /// The keys of rows that both sides added.
    added_twice: HashSet<Vec<u8>>,
}

impl MergedRows {
    /// Returns an empty result whose changesets are siblings of `spool`.
    fn beside(spool: &Spool) -> MergedRows {
        MergedRows {
            changes: ChangeWriter(spool.sibling()),
            conflicting: ChangeWriter(spool.sibling()),
            appended: ChangeWriter(spool.sibling()),
            conflicts: Vec::new(),
            superseded: Vec::new(),
            collisions: Vec::new(),
            added_twice: HashSet::new(),
        }
    }

    /// Returns true if two full-text documents that the sides inserted under one rowid are the same
    /// document, because that rowid is the key of another table.
    fn same_row(
        &self,
        part: Part,
        shape: &Shape,
        replaced: &Replacements,
        new: &[Field<'_>],
    ) -> bool {
        let id = normalized_key(&shape.header(), new, None);
        // That holds if triggers fill the index, or if both sides have also inserted a row with
        // that id into another table.
        replaced.keyed.contains(&part.lineage)
            || (replaced.is_document(part.lineage) && self.added_twice.contains(&id))
    }
}

impl<'m> Rows<'m> {
    pub(crate) fn new(sides: &'m Sides<'m>) -> Rows<'m> {
        let mut rows = Rows {
            sides,
            shapes: HashMap::new(),
            values: HashMap::new(),
            ours_by_name: HashMap::new(),
            theirs_by_name: HashMap::new(),
        };
        for (n, (lineage, decision)) in sides.lineages.iter().zip(sides.decisions).enumerate() {
            // The merge drops this table.
            let Some(merged) = &decision.merged else {
                continue;
            };
            let table = &merged.table;
            // Only ordinary and shadow tables have rows in changesets. A virtual table has columns
            // here only if it is merged by its documents or entries.
            if !(table.is_tracked() || (is_virtual(table) && !table.columns.is_empty())) {
                continue;
            }
            for null_key in [false, true] {
                rows.shapes.insert(
                    Part {
                        lineage: n,
                        null_key,
                    },
                    Shape::new(merged, lineage, null_key, sides.rules),
                );
            }
            if let Some(ours) = &lineage.ours {
                rows.ours_by_name.insert(ours.table.name.clone(), n);
            }
            if let Some(theirs) = &lineage.theirs {
                rows.theirs_by_name.insert(theirs.table.name.clone(), n);
            }
        }
        rows
    }

    /// Returns the set of rows (`Part`) that a side's table header refers to, and its layout.
    /// Returns `None` for a table whose rows are not merged. `by_name` has the lineages of that
    /// side.
    fn part(
        &self,
        by_name: &HashMap<Name, usize>,
        header: &TableHeader<'_>,
    ) -> Option<(Part, &Shape)> {
        let target = Target::of(header);
        let part = Part {
            lineage: *by_name.get(&Name::from(target.table))?,
            null_key: target.null_key,
        };
        self.shapes.get(&part).map(|shape| (part, shape))
    }

    fn rows_from(&self, part: Part) -> RowsFrom {
        self.sides
            .decisions
            .get(part.lineage)
            .map_or(RowsFrom::Ours, |decision| decision.rows)
    }

    /// Returns our changes of the rows that they may have changed too.
    fn contended(&self) -> Result<Vec<u8>> {
        let RowidMoves {
            base_to_ours,
            base_to_theirs,
            ..
        } = self.sides.moves;
        if base_to_ours.rows() == 0 {
            return Ok(Vec::new());
        }
        // The filter needs little memory. Its false positives only make the result larger.
        let mut theirs = KeyFilter::with_capacity(base_to_theirs.rows());
        base_to_theirs.for_each(&mut |header, change| {
            if let Some((part, shape)) = self.part(&self.theirs_by_name, &header) {
                theirs.insert(&(part, shape.key_of(&shape.theirs, &change)));
            }
        })?;
        base_to_ours.select(&mut |header, change| {
            self.part(&self.ours_by_name, header)
                .is_some_and(|(part, shape)| {
                    matches!(
                        self.rows_from(part),
                        RowsFrom::Both | RowsFrom::TheirsAndOurs
                    ) && theirs.may_contain(&(part, shape.key_of(&shape.ours, change)))
                })
        })
    }

    /// Returns the tables that keep a column which they dropped, or are refilled with their rows
    /// before our changes are replayed. See `MergePlan::reshaped`.
    fn reshaped_tables(&self) -> impl Iterator<Item = Name> {
        let report = |(lineage, decision): (&Lineage, &'m Decision)| {
            let merged = decision.merged.as_ref()?;
            let ours = lineage.ours.as_ref()?.columns.as_ref()?;
            let mut both = merged.from_ours.iter().zip(&merged.from_theirs);
            // They have dropped a column if only we have it, and it comes from the ancestor.
            let dropped = both.any(|(here, there)| {
                there.is_none() && here.is_some_and(|here| ours[here].is_some())
            });
            let not_whole = match decision.rows {
                RowsFrom::Both => dropped,
                RowsFrom::TheirsAndOurs => true,
                RowsFrom::Ours | RowsFrom::Theirs | RowsFrom::Changes => false,
            };
            not_whole.then(|| merged.table.name.clone())
        };
        self.sides
            .lineages
            .iter()
            .zip(self.sides.decisions)
            .filter_map(report)
    }

    /// Groups our changes by row.
    fn our_changes_by_row<'c>(&self, changeset: &'c [u8]) -> Result<Keyed<'c>> {
        let mut rows = Keyed::new();
        each(changeset, |header, change| {
            let Some((part, shape)) = self.part(&self.ours_by_name, &header) else {
                return;
            };
            let key = (part, shape.key_of(&shape.ours, &change));
            rows.entry(key)
                .or_insert_with(|| Vec::with_capacity(1))
                .push((header, change));
        })?;
        Ok(rows)
    }

    /// Writes their changes of the rows that are not in `ours`, and returns their other changes.
    fn take_unshared_changes(&self, ours: &Keyed<'_>, output: &mut MergedRows) -> Result<Vec<u8>> {
        self.sides
            .moves
            .base_to_theirs
            .select(&mut |header, change| {
                let Some((part, shape)) = self.part(&self.theirs_by_name, header) else {
                    return false;
                };
                let is_shared = !ours.is_empty()
                    && ours.contains_key(&(part, shape.key_of(&shape.theirs, change)));
                // A refilled table gets their rows whole, and a table that stays ours gets none.
                if !is_shared && matches!(self.rows_from(part), RowsFrom::Changes | RowsFrom::Both)
                {
                    take(shape, &shape.theirs, change, &mut output.changes);
                }
                is_shared
            })
    }

    /// Writes all their rows of the tables that are refilled from their side.
    fn take_whole_tables(&self, output: &mut MergedRows) -> Result<()> {
        self.sides.whole.for_each(&mut |header, change| {
            let Some((part, shape)) = self.part(&self.theirs_by_name, &header) else {
                return;
            };
            if self.rows_from(part).is_whole() {
                take(shape, &shape.theirs, &change, &mut output.changes);
            }
        })
    }

    /// Writes our changes of the refilled tables, apart from those of the `shared` rows.
    fn replay_unshared_changes(&self, shared: &Keyed<'_>, replayed: &mut MergedRows) -> Result<()> {
        self.sides
            .moves
            .base_to_ours
            .for_each(&mut |header, change| {
                let Some((part, shape)) = self.part(&self.ours_by_name, &header) else {
                    return;
                };
                if self.rows_from(part) == RowsFrom::TheirsAndOurs
                    && !shared.contains_key(&(part, shape.key_of(&shape.ours, &change)))
                {
                    take(shape, &shape.ours, &change, &mut replayed.changes);
                }
            })
    }

    /// Merges the rows. Only those that both sides may have changed are held in memory.
    pub(crate) fn plan(mut self, plan: &mut MergePlan) -> Result<()> {
        let contended = self.contended()?;
        let ours = self.our_changes_by_row(&contended)?;
        plan.reshaped.extend(self.reshaped_tables());
        let mut output = MergedRows::beside(self.sides.whole);
        let mut replayed = MergedRows::beside(self.sides.whole);
        let shared = self.take_unshared_changes(&ours, &mut output)?;

        // Group their changes of the shared rows, and keep the order of their changeset.
        let mut order = Vec::new();
        let mut theirs = Keyed::new();
        each(&shared, |header, change| {
            let Some((part, shape)) = self.part(&self.theirs_by_name, &header) else {
                return;
            };
            let key = (part, shape.key_of(&shape.theirs, &change));
            let changes = theirs
                .entry(key.clone())
                .or_insert_with(|| Vec::with_capacity(1));
            if changes.is_empty() {
                order.push(key);
            }
            changes.push((header, change));
        })?;

        self.note_double_inserts(
            &order,
            Pair {
                ours: &ours,
                theirs: &theirs,
            },
            &mut output,
        );
        self.values = self.value_rules(
            Pair {
                ours: &ours,
                theirs: &theirs,
            },
            &mut plan.counted,
        );
        self.take_whole_tables(&mut output)?;
        for key in &order {
            let &(part, _) = key;
            let (Some(theirs), Some(ours), Some(shape)) =
                (theirs.get(key), ours.get(key), self.shapes.get(&part))
            else {
                continue;
            };
            let row = SharedRow {
                part,
                shape,
                theirs,
                ours,
            };
            if self.rows_from(part) == RowsFrom::TheirsAndOurs {
                self.merge_swapped(row, &mut output, &mut replayed);
            } else {
                self.merge_row(row, &mut output);
            }
        }
        self.replay_unshared_changes(&theirs, &mut replayed)?;

        self.finish(output, replayed, plan)
    }

    /// Notes those of the `rows` that both sides have inserted, for [`MergedRows::same_row`].
    fn note_double_inserts(
        &self,
        rows: &[(Part, Vec<u8>)],
        changes: Pair<&Keyed<'_>>,
        output: &mut MergedRows,
    ) {
        for row in rows {
            let (part, key) = row;
            let is_inserted = |side: &Keyed<'_>| {
                side.get(row).is_some_and(|changes| {
                    changes.iter().all(|(_, change)| change.op == Op::Insert)
                })
            };
            if !self.sides.replaced.is_document(part.lineage)
                && is_inserted(changes.theirs)
                && is_inserted(changes.ours)
            {
                output.added_twice.insert(key.clone());
            }
        }
    }

    /// Adds the results to the plan, in the rowids of the side that each is applied to.
    fn finish(&self, output: MergedRows, replayed: MergedRows, plan: &mut MergePlan) -> Result<()> {
        let names: HashMap<&str, Part> = self
            .shapes
            .iter()
            .map(|(part, shape)| (&shape.name[..], *part))
            .collect();
        // A conflicting insert gets an unused rowid, because it restores a deleted row, whose old
        // rowid a moved row may have taken.
        let renumbered = |output: ChangeWriter, of, inserted| {
            self.sides.moves.renumbered(output.0, of, &names, inserted)
        };
        plan.changes = renumbered(output.changes, Side::Ours, InsertedRowids::AsGiven)?;
        plan.conflicting = renumbered(output.conflicting, Side::Ours, InsertedRowids::Unused)?;
        plan.replayed = renumbered(replayed.changes, Side::Theirs, InsertedRowids::AsGiven)?;
        plan.conflicting_replayed =
            renumbered(replayed.conflicting, Side::Theirs, InsertedRowids::Unused)?;
        plan.appended = output.appended.0;
        plan.appended_replayed = replayed.appended.0;
        plan.conflicts.extend(output.conflicts);
        plan.superseded.extend(output.superseded);
        plan.collisions = output.collisions;
        Ok(())
    }

    /// Reports to the counters which rows both sides have changed, and returns the rules for those
    /// rows.
    fn value_rules(
        &self,
        changes: Pair<&Keyed<'_>>,
        counters: &mut Counters,
    ) -> HashMap<Part, ValueRules<'m>> {
        let Sides {
            rules,
            may_repeat,
            decisions,
            lineages,
            ..
        } = *self.sides;
        let mut tables = HashMap::new();
        for key @ (part, _) in changes.theirs.keys() {
            let shape = &self.shapes[part];
            let Some(merged) = &decisions[part.lineage].merged else {
                continue;
            };
            if shape.merges_by_column {
                tables.insert(*part, merged);
            }
            if !counters.is_empty() {
                let updated = Pair {
                    ours: shape.updated(&shape.ours, &changes.ours[key]),
                    theirs: shape.updated(&shape.theirs, &changes.theirs[key]),
                };
                counters.note_shared_row(&merged.table.name, &updated);
            }
        }
        let context = RuleContext {
            rules,
            counters,
            may_repeat,
        };
        let rules_of = |part: Part, merged| {
            ValueRules::new(
                merged,
                &lineages[part.lineage],
                self.shapes[&part].by_rowid,
                &context,
            )
        };
        tables
            .into_iter()
            .map(|(part, merged)| (part, rules_of(part, merged)))
            .collect()
    }

    /// Writes a row that was merged by column. `current` is our row.
    fn write_merged(
        &self,
        row: SharedRow<'_>,
        current: &[Field<'_>],
        merged: &MergedValues,
        output: &mut MergedRows,
    ) {
        let SharedRow {
            part,
            shape,
            theirs,
            ..
        } = row;
        let Pair {
            ours: kept,
            theirs: taken,
        } = merged.rows();
        output.changes.update(shape, current, &kept);
        output.conflicting.update(shape, &kept, &taken);

        // Describes a conflict by the key and by our values of these fields.
        let conflict = |fields: &[usize], reason| {
            let visible = |n| {
                if shape.key[n] != 0 || fields.contains(&n) {
                    current[n]
                } else {
                    Field::UNDEFINED
                }
            };
            let ours = self.our_values(
                part,
                shape,
                Op::Update,
                &bytes(&Vec::from_iter((0..current.len()).map(visible))),
            );
            Conflict {
                reason,
                ..Conflict::of_change(Kind::Both, self.describe(theirs), ours)
            }
        };
        if !merged.conflicting.is_empty() {
            output.conflicts.push(Conflict {
                rules: merged.rules.clone(),
                is_equal_change: merged.conflicting.len() == merged.equal_numbers,
                ..conflict(&merged.conflicting, merged.reason.clone())
            });
        }
        // List the values that a rule has decided: first those where theirs won, then ours.
        for resolution in [Resolution::Replaced, Resolution::Omitted] {
            let fields = Vec::from_iter(
                merged
                    .superseded
                    .iter()
                    .filter(|(_, lost)| *lost == resolution)
                    .map(|(n, _)| *n),
            );
            if !fields.is_empty() {
                output.superseded.push(Conflict {
                    resolution,
                    ..conflict(&fields, Some("a rule has chosen the value".into()))
                });
            }
        }
    }

    /// Merges a row that both sides changed, in a table that is refilled with their rows. The roles
    /// are swapped: our change is applied on top of theirs.
    fn merge_swapped(
        &self,
        row: SharedRow<'_>,
        output: &mut MergedRows,
        replayed: &mut MergedRows,
    ) {
        let SharedRow {
            part,
            shape,
            theirs,
            ours,
        } = row;
        // Merge once in the usual roles, only to describe the conflicts from our side.
        let mut report = MergedRows::beside(self.sides.whole);
        self.merge_row(row, &mut report);

        // Our deletion of a row whose column a revert restores is replayed under every policy.
        if let ([(_, deletion)], [(_, update)]) = (ours, theirs)
            && (deletion.op, update.op) == (Op::Delete, Op::Update)
            && report.conflicts.is_empty()
        {
            take(shape, &shape.ours, deletion, &mut replayed.changes);
            return;
        }

        output.conflicts.append(&mut report.conflicts);
        output.superseded.append(&mut report.superseded);
        output.collisions.append(&mut report.collisions);
        let swapped = SharedRow {
            part,
            shape: &shape.swapped(),
            theirs: ours,
            ours: theirs,
        };
        self.merge_row(swapped, replayed);
    }

    /// Merges our and their values of one row that both sides have inserted. Its key is no
    /// collision, so the children of both stay with it.
    fn merge_same_row(
        &self,
        row: SharedRow<'_>,
        [current, new]: [&[Field<'_>]; 2],
        sameness: Sameness,
        output: &mut MergedRows,
    ) {
        let conflicts_before = output.conflicts.len();
        match (sameness, self.values.get(&row.part)) {
            (Sameness::Identified, Some(rules)) => {
                // `None` says that two inserts have no base row.
                let merged = rules.merge(row.shape, None, current, new);
                self.write_merged(row, current, &merged, output);
            }
            // Rules cannot merge a restored row, because a sum would count its old value twice.
            _ if current != new => {
                let ours = output.conflicting.write_difference(row.shape, current, new);
                self.add_conflict(row, Some(ours), output);
            }
            _ => {}
        }

        let reason = match sameness {
            Sameness::Identified => "the rule 'identified by' unites two rows whose values differ",
            Sameness::Restored => "both sides have restored the row, and its values differ",
        };
        for conflict in &mut output.conflicts[conflicts_before..] {
            conflict.op = Some(Op::Update);
            conflict.reason.get_or_insert_with(|| reason.into());
        }
    }

    /// Merges a row that both sides changed.
    fn merge_row(&self, row: SharedRow<'_>, output: &mut MergedRows) {
        let shape = row.shape;
        // Each result has the row before and after the side's changes, where `None` means absent.
        let theirs = shape.net_change(&shape.theirs, row.theirs);
        let ours = shape.net_change(&shape.ours, row.ours);
        let (Some(theirs), Some(ours)) = (theirs, ours) else {
            // Several distinct rows have the same key in the merged table, so they conflict.
            for (_, change) in row.theirs {
                take(shape, &shape.theirs, change, &mut output.conflicting);
            }
            self.add_conflict(row, None, output);
            return;
        };
        match (theirs.old, theirs.new, ours.old, ours.new) {
            // Both have deleted the row.
            (Some(_), None, Some(_), None) => {}
            (None, Some(their_new), None, Some(our_new)) => {
                self.merge_inserts(row, &our_new, &their_new, output)
            }
            (Some(their_old), Some(their_new), Some(our_old), Some(our_new)) => {
                let base = overlaid(&their_old, &our_old);
                self.merge_updates(row, &base, &our_new, &their_new, output);
            }
            // They have deleted a row that we have updated.
            (Some(base), None, Some(_), Some(our_new)) => {
                let current = overlaid(&base, &our_new);
                output.conflicting.whole(shape, Op::Delete, &current);
                self.add_conflict(row, Some((Op::Delete, bytes(&current))), output);
            }
            // They have updated a row that we have deleted.
            (Some(_), Some(their_new), Some(base), None) => {
                // A restored column needs no value for a deleted row, so that is no conflict.
                let mut columns = their_new.iter().zip(&shape.ours);
                if self.sides.is_revert
                    && columns.all(|(new, ours)| !new.is_defined() || ours.is_none())
                {
                    return;
                }
                output
                    .conflicting
                    .whole(shape, Op::Insert, &overlaid(&base, &their_new));
                // Our side has no row whose values could be shown.
                self.add_conflict(row, None, output);
            }
            // Only one side's row comes from the ancestor, so these are different rows.
            _ => {
                for (_, change) in row.theirs {
                    take(shape, &shape.theirs, change, &mut output.changes);
                }
            }
        }
    }

    /// Merges two inserts of one key.
    fn merge_inserts(
        &self,
        row: SharedRow<'_>,
        ours: &[Field<'_>],
        theirs: &[Field<'_>],
        output: &mut MergedRows,
    ) {
        let SharedRow { part, shape, .. } = row;
        let lineage = &self.sides.lineages[part.lineage];

        // The history, or the rule 'identified by', may show that the two are one row.
        let (header, insert) = &row.theirs[0];
        if let Some(id) = integer_key(header, insert)
            && let Some(sameness) = self.sides.same_rows.get(header.name, id)
        {
            self.merge_same_row(row, [ours, theirs], sameness, output);
            return;
        }

        if ours == theirs && self.may_be_two_rows(row) {
            // Renumbering takes the equal rows of a table that both sides have created for one.
            let keeping_both = if lineage.is_inherited() {
                format!("The rule {}=renumber keeps both", shape.name)
            } else {
                "Another id on one side keeps both".into()
            };
            let reason = format!(
                "both sides have inserted this row, so it may be two. {keeping_both}, and either \
                 policy keeps one"
            );
            let our_values = self.our_values(part, shape, Op::Delete, &bytes(ours));
            output.conflicts.push(Conflict {
                reason: Some(reason),
                is_equal_change: true,
                ..Conflict::of_change(Kind::Both, self.describe(row.theirs), our_values)
            });
            return;
        }

        // The table's rules may be able to merge their values.
        if let Some(rules) = self.values.get(&part)
            && let Some(merged) = rules.merge_inserts(shape, ours, theirs)
        {
            if !merged.conflicting.is_empty() {
                output.collisions.push(collision(lineage, row));
            }
            self.write_merged(row, ours, &merged, output);
            return;
        }

        // Equal rows are one row, unless the table has no key and renumbering keeps both.
        let keeps_both = |constraints: &Constraints| constraints.keeps_equal_rows(lineage);
        if ours == theirs && !(shape.by_rowid && self.sides.renumber.is_some_and(keeps_both)) {
            return;
        }

        // Without a key, only the rowids collide, so their row gets a new one.
        if shape.by_rowid && !output.same_row(part, shape, self.sides.replaced, theirs) {
            output.appended.whole(shape, Op::Insert, theirs);
            return;
        }

        if !shape.by_rowid {
            output.collisions.push(collision(lineage, row));
        }
        let our_values = output.conflicting.write_difference(shape, ours, theirs);
        self.add_conflict(row, Some(our_values), output);
    }

    /// Returns true if two equal inserts may be two rows, and no rule says what they are.
    fn may_be_two_rows(&self, row: SharedRow<'_>) -> bool {
        let Some(equal_changes) = &self.sides.equal_changes else {
            return false;
        };
        let Some(merged) = &self.sides.decisions[row.part.lineage].merged else {
            return false;
        };
        let lineage = &self.sides.lineages[row.part.lineage];
        let keeps_both = |constraints: &Constraints| constraints.keeps_equal_rows(lineage);
        let is_decided = self.sides.renumber.is_some_and(keeps_both)
            || self.values.get(&row.part).is_some_and(ValueRules::has_sums);
        !is_decided
            && !row.shape.is_swapped
            && equal_changes.may_be_two_rows(&merged.table, row.changes())
    }

    /// Adds to `merged` the conflicts of the numbers that both sides have changed to one value.
    fn add_equal_numbers(
        &self,
        row: SharedRow<'_>,
        rules: &ValueRules<'_>,
        new: Pair<&[Field<'_>]>,
        merged: &mut MergedValues,
    ) {
        let Some(equal_changes) = &self.sides.equal_changes else {
            return;
        };
        // The merge in the usual roles has reported them.
        if row.shape.is_swapped {
            return;
        }
        for (n, table, column) in rules.without_rule() {
            if new.ours[n] == new.theirs[n]
                && let Some(value) = new.ours[n].value()
                && let (Some(ours), Some(theirs)) = (row.shape.ours[n], row.shape.theirs[n])
                && let fields = (Pair { ours, theirs })
                && equal_changes.may_be_two_steps((table, column), &value, row.changes(), fields)
            {
                merged.conflicting.push(n);
                merged.equal_numbers += 1;
                merged.reason.get_or_insert_with(|| {
                    let name = format!("{}.{}", table.name, column.name);
                    format!(
                        "both sides have changed {name} alike, which may be two steps. The rule \
                         {name}=sum adds them, and {name}=ours counts them once"
                    )
                });
            }
        }
    }

    /// Merges two updates of one row. `base` has the old values that either update knows.
    fn merge_updates<'c>(
        &self,
        row: SharedRow<'_>,
        base: &[Field<'c>],
        our_new: &[Field<'c>],
        their_new: &[Field<'c>],
        output: &mut MergedRows,
    ) {
        let shape = row.shape;
        let current = overlaid(base, our_new);
        let columns = || 0..current.len();

        // A key that was spelled differently may belong to a row that has replaced the old one, so
        // such a row is not merged by column.
        let is_respelled =
            |n: usize| shape.key[n] != 0 && (their_new[n].is_defined() || our_new[n].is_defined());
        if let Some(rules) = self.values.get(&row.part)
            && !columns().any(is_respelled)
        {
            let mut merged = rules.merge(shape, Some(base), our_new, their_new);
            let new = Pair {
                ours: our_new,
                theirs: their_new,
            };
            self.add_equal_numbers(row, rules, new, &mut merged);
            self.write_merged(row, &current, &merged, output);
            return;
        }

        // If both have changed columns that both have, all those take their side's values.
        // Otherwise only the columns that they changed do.
        let is_shared = |n: usize| shape.ours[n].is_some() && shape.theirs[n].is_some();
        let changes_shared = |fields: &[Field<'_>]| {
            (0..fields.len()).any(|n| is_shared(n) && fields[n].is_defined())
        };
        let both_changed = changes_shared(their_new) && changes_shared(our_new);
        let if_they_win = Vec::from_iter(columns().map(|n| {
            if their_new[n].is_defined() {
                their_new[n]
            } else if both_changed && is_shared(n) {
                base[n]
            } else {
                current[n]
            }
        }));
        if !both_changed || !columns().any(|n| is_shared(n) && current[n] != if_they_win[n]) {
            output
                .changes
                .write_difference(shape, &current, &if_they_win);
            return;
        }

        // The row conflicts. A column that only their side has takes its value under every policy.
        let if_we_win = Vec::from_iter(columns().map(|n| {
            if !is_shared(n) && their_new[n].is_defined() {
                their_new[n]
            } else {
                current[n]
            }
        }));
        output.changes.update(shape, &current, &if_we_win);
        let our_values = output
            .conflicting
            .write_difference(shape, &if_we_win, &if_they_win);
        self.add_conflict(row, Some(our_values), output);
    }

    /// Lists a row as a conflict. `ours` has our values of the differing columns, as the operation
    /// and the old record of a change.
    fn add_conflict(
        &self,
        row: SharedRow<'_>,
        ours: Option<(Op, Vec<u8>)>,
        output: &mut MergedRows,
    ) {
        let ours = ours.and_then(|(op, record)| self.our_values(row.part, row.shape, op, &record));
        output.conflicts.push(Conflict::of_change(
            Kind::Both,
            self.describe(row.theirs),
            ours,
        ));
    }

    /// Converts their changes of one row for the conflict report.
    fn describe(&self, changes: &[(TableHeader<'_>, Change<'_>)]) -> TableRow {
        let mut report = changes.iter().map(|(header, change)| {
            row(
                Target::of(header).table,
                &columns(&self.sides.schemas.theirs, header),
                header,
                change,
            )
        });
        let first = report.next().expect("a row is here for its change");
        // A DELETE and an INSERT are shown as one UPDATE.
        report.fold(first, |one, other| {
            let (old, new) = if one.op == Op::Delete {
                (one, other)
            } else {
                (other, one)
            };
            TableRow {
                op: Op::Update,
                new: new.new,
                ..old
            }
        })
    }

    /// Returns our values of a conflicting row as JSON.
    fn our_values(&self, part: Part, shape: &Shape, op: Op, record: &[u8]) -> Option<String> {
        let merged = self.sides.decisions.get(part.lineage)?.merged.as_ref()?;
        let old = Record::parse(record, shape.key.len()).ok()?;
        let rowid = shape
            .by_rowid
            .then(|| maniac_changeset::ROWID_COLUMN.to_owned());
        let declared = merged
            .table
            .changeset_columns()
            .map(|(_, column)| column.name.to_string());
        let names: Vec<String> = rowid.into_iter().chain(declared).collect();
        let header = shape.header();
        // `row` decodes a change, so wrap the record in one.
        let change = Change {
            op,
            indirect: false,
            old: Some(old),
            new: None,
        };
        row(Target::of(&header).table, &names, &header, &change).old
    }
}
