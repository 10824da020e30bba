//! The three-way merge of rows, in the column layout of the merged tables.

pub(crate) mod moves;
pub(crate) mod renumbering;
pub(crate) mod reused_keys;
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
use maniac_sqlite_format::Table;

use self::moves::{AppliedTo, Moves, Part};
use self::shape::{ChangeWriter, Shape, Step, bytes, take};
use self::values::{Context, MergedValues, ValueRules};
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
use crate::virtual_tables::replaced::Replacements;

pub(crate) struct Sides<'m> {
    pub schemas: &'m Schemas,
    pub lineages: &'m [Lineage],
    pub decisions: &'m [Decision],
    /// The changes of both sides since the ancestor.
    pub moves: &'m Moves,
    /// Inserts of all their rows, for the tables that are refilled from their side.
    pub whole: &'m Spool,
    pub replaced: &'m Replacements,
    /// Present if rows that collide under an id are both kept.
    pub renumber: Option<&'m Constraints>,
    pub same_rows: &'m SameRows,
    pub is_revert: bool,
    pub rules: &'m Rules,
    pub may_repeat: bool,
}

/// Identifies a row by its normalized key in the merged table.
type RowKey = (Part, Vec<u8>);
/// The changes by row. A row has one change, or a DELETE and an INSERT if its key was replaced by
/// an equivalent one, such as 'a' by 'A' under NOCASE.
type Keyed<'c> = HashMap<RowKey, Vec<(TableHeader<'c>, Change<'c>)>>;

fn overlaid<'c>(below: &[Field<'c>], above: &[Field<'c>]) -> Vec<Field<'c>> {
    below
        .iter()
        .zip(above)
        .map(|(below, above)| if above.is_defined() { *above } else { *below })
        .collect()
}

fn collision(
    lineage: &Lineage,
    ours: &TableHeader<'_>,
    (theirs, insert): &(TableHeader<'_>, Change<'_>),
) -> KeyCollision {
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
        our_table: ours.name.to_owned(),
        their_table: theirs.name.to_owned(),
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
    ours_by_name: HashMap<String, usize>,
    theirs_by_name: HashMap<String, usize>,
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
    fn beside(spool: &Spool) -> MergedRows {
        let [changes, conflicting, appended] =
            std::array::from_fn(|_| ChangeWriter(spool.sibling()));
        let (conflicts, superseded, collisions, added_twice) = Default::default();
        MergedRows {
            changes,
            conflicting,
            appended,
            conflicts,
            superseded,
            collisions,
            added_twice,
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
        replaced.keyed.contains(&part.0)
            || (replaced.is_document(part.0) && self.added_twice.contains(&id))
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
            let Some(merged) = &decision.merged else {
                continue;
            };
            let table = &merged.table;
            if !(table.is_tracked() || (is_virtual(table) && !table.columns.is_empty())) {
                continue;
            }
            for null_key in [false, true] {
                rows.shapes.insert(
                    (n, null_key),
                    Shape::new(merged, lineage, null_key, sides.rules),
                );
            }
            let name = |table: &Table| (table.name.to_ascii_lowercase(), n);
            rows.ours_by_name
                .extend(lineage.ours.as_ref().map(|present| name(&present.table)));
            rows.theirs_by_name
                .extend(lineage.theirs.as_ref().map(|present| name(&present.table)));
        }
        rows
    }

    /// Returns the set of rows (`Part`) that a side's table header refers to, and its layout.
    fn part(
        &self,
        by_name: &HashMap<String, usize>,
        header: &TableHeader<'_>,
    ) -> Option<(Part, &Shape)> {
        let target = Target::of(header);
        let part = (
            *by_name.get(&target.table.to_ascii_lowercase())?,
            target.null_key,
        );
        self.shapes.get(&part).map(|shape| (part, shape))
    }

    fn rows_from(&self, part: Part) -> RowsFrom {
        self.sides
            .decisions
            .get(part.0)
            .map_or(RowsFrom::Ours, |decision| decision.rows)
    }

    /// Returns our changes of the rows that they may have changed too.
    fn contended(&self) -> Result<Vec<u8>> {
        let Moves {
            base_to_ours,
            base_to_theirs,
            ..
        } = self.sides.moves;
        if base_to_ours.rows() == 0 {
            return Ok(Vec::new());
        }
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
    fn reshaped_tables(&self) -> impl Iterator<Item = String> {
        let report = |(lineage, decision): (&Lineage, &'m Decision)| {
            let merged = decision.merged.as_ref()?;
            let ours = lineage.ours.as_ref()?.columns.as_ref()?;
            let mut both = merged.from_ours.iter().zip(&merged.from_theirs);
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

    pub(crate) fn plan(mut self, plan: &mut MergePlan) -> Result<()> {
        let contended = self.contended()?;
        let mut ours = Keyed::new();
        each(&contended, |header, change| {
            let Some((part, shape)) = self.part(&self.ours_by_name, &header) else {
                return;
            };
            let key = (part, shape.key_of(&shape.ours, &change));
            ours.entry(key)
                .or_insert_with(|| Vec::with_capacity(1))
                .push((header, change));
        })?;
        plan.reshaped.extend(self.reshaped_tables());
        let mut output = MergedRows::beside(self.sides.whole);
        let mut replayed = MergedRows::beside(self.sides.whole);
        let shared = self
            .sides
            .moves
            .base_to_theirs
            .select(&mut |header, change| {
                let Some((part, shape)) = self.part(&self.theirs_by_name, header) else {
                    return false;
                };
                let is_shared = !ours.is_empty()
                    && ours.contains_key(&(part, shape.key_of(&shape.theirs, change)));
                if !is_shared && matches!(self.rows_from(part), RowsFrom::Changes | RowsFrom::Both)
                {
                    take(shape, &shape.theirs, change, &mut output.changes);
                }
                is_shared
            })?;
        // The rows that both sides changed, in the order of their changeset.
        let mut order = Vec::new();
        let mut twice = Keyed::new();
        each(&shared, |header, change| {
            let Some((part, shape)) = self.part(&self.theirs_by_name, &header) else {
                return;
            };
            let key = (part, shape.key_of(&shape.theirs, &change));
            let changes = twice
                .entry(key.clone())
                .or_insert_with(|| Vec::with_capacity(1));
            order.extend(changes.is_empty().then_some(key));
            changes.push((header, change));
        })?;
        for (part, key) in &order {
            let added = |changes: Option<&Vec<(_, Change<'_>)>>| {
                changes.is_some_and(|changes| {
                    changes.iter().all(|(_, change)| change.op == Op::Insert)
                })
            };
            let row = (*part, key.clone());
            if !self.sides.replaced.is_document(part.0)
                && added(twice.get(&row))
                && added(ours.get(&row))
            {
                output.added_twice.insert(row.1);
            }
        }
        self.values = self.value_rules([&ours, &twice], &mut plan.counted);
        self.sides.whole.for_each(&mut |header, change| {
            let Some((part, shape)) = self.part(&self.theirs_by_name, &header) else {
                return;
            };
            if self.rows_from(part).is_whole() {
                take(shape, &shape.theirs, &change, &mut output.changes);
            }
        })?;
        for key in &order {
            let (Some(theirs), Some(ours), Some(shape)) =
                (twice.get(key), ours.get(key), self.shapes.get(&key.0))
            else {
                continue;
            };
            match self.rows_from(key.0) {
                RowsFrom::TheirsAndOurs => {
                    self.merge_swapped(key.0, shape, theirs, ours, &mut output, &mut replayed)
                }
                _ => self.both(key.0, shape, theirs, ours, &mut output),
            }
        }
        self.sides
            .moves
            .base_to_ours
            .for_each(&mut |header, change| {
                let Some((part, shape)) = self.part(&self.ours_by_name, &header) else {
                    return;
                };
                let alone = || !twice.contains_key(&(part, shape.key_of(&shape.ours, &change)));
                if self.rows_from(part) == RowsFrom::TheirsAndOurs && alone() {
                    take(shape, &shape.ours, &change, &mut replayed.changes);
                }
            })?;
        let names: HashMap<&str, Part> = self
            .shapes
            .iter()
            .map(|(part, shape)| (&shape.name[..], *part))
            .collect();
        let renumbered = |output: ChangeWriter, of, reinserts| {
            self.sides.moves.renumbered(output.0, of, &names, reinserts)
        };
        plan.changes = renumbered(output.changes, AppliedTo::Ours, false)?;
        plan.conflicting = renumbered(output.conflicting, AppliedTo::Ours, true)?;
        plan.replayed = renumbered(replayed.changes, AppliedTo::Theirs, false)?;
        plan.conflicting_replayed = renumbered(replayed.conflicting, AppliedTo::Theirs, true)?;
        plan.appended = output.appended.0;
        plan.appended_replayed = replayed.appended.0;
        plan.conflicts.extend(output.conflicts);
        plan.superseded.extend(output.superseded);
        plan.collisions = output.collisions;
        Ok(())
    }

    /// Tells the counters which rows both sides have changed, and returns the rules for those rows.
    fn value_rules(
        &self,
        changes: [&Keyed<'_>; 2],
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
        for key @ (part, _) in changes[1].keys() {
            let (Some(merged), shape) = (&decisions[part.0].merged, &self.shapes[part]) else {
                continue;
            };
            tables.extend(shape.merges_by_column.then_some((*part, merged)));
            if !counters.is_empty() {
                let updated = [(0, &shape.ours), (1, &shape.theirs)]
                    .map(|(n, side)| shape.updated(side, &changes[n][key]));
                counters.note_shared_row(&merged.table.name, &updated);
            }
        }
        let context = Context {
            rules,
            counters,
            may_repeat,
        };
        let of = |part: Part, merged| {
            ValueRules::new(
                merged,
                &lineages[part.0],
                self.shapes[&part].by_rowid,
                &context,
            )
        };
        tables
            .into_iter()
            .map(|(part, merged)| (part, of(part, merged)))
            .collect()
    }

    /// Writes a row that was merged by column. `current` is our row.
    fn write_merged(
        &self,
        (part, shape): (Part, &Shape),
        theirs: &[(TableHeader<'_>, Change<'_>)],
        current: &[Field<'_>],
        merged: &MergedValues,
        output: &mut MergedRows,
    ) {
        let [kept, taken] = merged.rows();
        output.changes.update(shape, current, &kept);
        output.conflicting.update(shape, &kept, &taken);
        let conflict = |fields: &[usize], reason| {
            let shown = |n| {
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
                &bytes(&Vec::from_iter((0..current.len()).map(shown))),
            );
            Conflict {
                reason,
                ..Conflict::of_change(Kind::Both, self.describe(theirs), ours)
            }
        };
        if !merged.conflicting.is_empty() {
            output.conflicts.push(Conflict {
                rules: merged.rules.clone(),
                ..conflict(&merged.conflicting, merged.reason.clone())
            });
        }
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
        part: Part,
        shape: &Shape,
        theirs: &[(TableHeader<'_>, Change<'_>)],
        ours: &[(TableHeader<'_>, Change<'_>)],
        output: &mut MergedRows,
        replayed: &mut MergedRows,
    ) {
        let mut report = MergedRows::beside(self.sides.whole);
        self.both(part, shape, theirs, ours, &mut report);
        // Our deletion of a row whose column a revert restores is replayed under every policy.
        if let ([(_, deletion)], [(_, update)]) = (ours, theirs)
            && (deletion.op, update.op) == (Op::Delete, Op::Update)
            && report.conflicts.is_empty()
        {
            return take(shape, &shape.ours, deletion, &mut replayed.changes);
        }
        output.conflicts.append(&mut report.conflicts);
        output.superseded.append(&mut report.superseded);
        output.collisions.append(&mut report.collisions);
        self.both(part, &shape.swapped(), ours, theirs, replayed);
    }

    /// Merges our and their values of one row that both sides have inserted. Its key is no
    /// collision, so the children of both stay with it.
    fn merge_same_row(
        &self,
        (part, shape): (Part, &Shape),
        theirs: &[(TableHeader<'_>, Change<'_>)],
        [current, new]: [&[Field<'_>]; 2],
        sameness: Sameness,
        output: &mut MergedRows,
    ) {
        let listed = output.conflicts.len();
        match (sameness, self.values.get(&part)) {
            (Sameness::Identified, Some(rules)) => {
                let merged = rules.merge(shape, None, current, new);
                self.write_merged((part, shape), theirs, current, &merged, output);
            }
            // Rules cannot merge a restored row, because a sum would count its old value twice.
            _ if current != new => {
                let (op, record) = output.conflicting.write_difference(shape, current, new);
                let ours = self.our_values(part, shape, op, &record);
                output
                    .conflicts
                    .push(Conflict::of_change(Kind::Both, self.describe(theirs), ours));
            }
            _ => {}
        }
        let reason = match sameness {
            Sameness::Identified => "the rule 'identified by' unites two rows whose values differ",
            Sameness::Restored => "both sides have restored the row, and its values differ",
        };
        for conflict in &mut output.conflicts[listed..] {
            conflict.op = Some(Op::Update);
            conflict.reason.get_or_insert_with(|| reason.into());
        }
    }

    /// Merges a row that both sides changed.
    fn both(
        &self,
        part: Part,
        shape: &Shape,
        theirs: &[(TableHeader<'_>, Change<'_>)],
        ours: &[(TableHeader<'_>, Change<'_>)],
        output: &mut MergedRows,
    ) {
        let (
            Some(Step {
                old: their_old,
                new: their_new,
            }),
            Some(Step {
                old: our_old,
                new: our_new,
            }),
        ) = (
            shape.step(&shape.theirs, theirs),
            shape.step(&shape.ours, ours),
        )
        else {
            // Several distinct rows have the same key in the merged table.
            for (_, change) in theirs.iter() {
                take(shape, &shape.theirs, change, &mut output.conflicting)
            }
            output
                .conflicts
                .push(Conflict::of_change(Kind::Both, self.describe(theirs), None));
            return;
        };
        // Our values of the differing columns, as a record.
        let here = match (their_old, their_new, our_old, our_new) {
            (Some(_), None, Some(_), None) => return,
            (None, Some(new), None, Some(here)) => {
                let (header, insert) = &theirs[0];
                let id = integer_key(header, insert);
                if let Some(sameness) = id.and_then(|id| self.sides.same_rows.get(header.name, id))
                {
                    return self.merge_same_row(
                        (part, shape),
                        theirs,
                        [&here, &new],
                        sameness,
                        output,
                    );
                }
                if let Some(merged) = self
                    .values
                    .get(&part)
                    .and_then(|rules| rules.merge_inserts(shape, &here, &new))
                {
                    output.collisions.extend(
                        merged.conflicting.first().map(|_| {
                            collision(&self.sides.lineages[part.0], &ours[0].0, &theirs[0])
                        }),
                    );
                    return self.write_merged((part, shape), theirs, &here, &merged, output);
                }
                let keeps_both = |constraints: &Constraints| {
                    constraints.keeps_equal_rows(&self.sides.lineages[part.0])
                };
                if here == new && !(shape.by_rowid && self.sides.renumber.is_some_and(keeps_both)) {
                    return;
                }
                if shape.by_rowid && !output.same_row(part, shape, self.sides.replaced, &new) {
                    return output.appended.whole(shape, Op::Insert, &new);
                }
                output.collisions.extend(
                    (!shape.by_rowid)
                        .then(|| collision(&self.sides.lineages[part.0], &ours[0].0, &theirs[0])),
                );
                Some(output.conflicting.write_difference(shape, &here, &new))
            }
            (Some(their_old), Some(their_new), Some(our_old), Some(our_new)) => {
                let before = overlaid(&their_old, &our_old);
                let old = overlaid(&before, &our_new);
                let shared = |n: usize| shape.ours[n].is_some() && shape.theirs[n].is_some();
                let touched = |fields: &[Field<'_>]| {
                    (0..fields.len()).any(|n| shared(n) && fields[n].is_defined())
                };
                // A key that was spelled differently may belong to a row that has replaced the old
                // one.
                let is_respelled = |n: usize| {
                    shape.key[n] != 0 && (their_new[n].is_defined() || our_new[n].is_defined())
                };
                if let Some(rules) = self
                    .values
                    .get(&part)
                    .filter(|_| !(0..old.len()).any(is_respelled))
                {
                    let merged = rules.merge(shape, Some(&before), &our_new, &their_new);
                    return self.write_merged((part, shape), theirs, &old, &merged, output);
                }
                let conflicting = touched(&their_new) && touched(&our_new);
                // A column that only one side has takes that side's value.
                let with_theirs: Vec<Field<'_>> = (0..old.len())
                    .map(|n| {
                        if !shared(n) && their_new[n].is_defined() {
                            their_new[n]
                        } else {
                            old[n]
                        }
                    })
                    .collect();
                // In a conflict, all shared columns take their values.
                // Otherwise only the columns that they changed do.
                let theirs_at =
                    |n: usize| match (shared(n) && conflicting, their_new[n].is_defined()) {
                        (true, false) => before[n],
                        (_, true) => their_new[n],
                        (false, false) => old[n],
                    };
                let new: Vec<Field<'_>> = (0..old.len()).map(theirs_at).collect();
                if !conflicting || !(0..old.len()).any(|n| shared(n) && old[n] != new[n]) {
                    output.changes.write_difference(shape, &old, &new);
                    return;
                }
                output.changes.update(shape, &old, &with_theirs);
                Some(
                    output
                        .conflicting
                        .write_difference(shape, &with_theirs, &new),
                )
            }
            (Some(before), None, Some(_), Some(our_new)) => {
                let old = overlaid(&before, &our_new);
                output.conflicting.whole(shape, Op::Delete, &old);
                Some((Op::Delete, bytes(&old)))
            }
            (Some(_), Some(their_new), Some(before), None) => {
                // A restored column needs no value for a deleted row.
                let mut columns = their_new.iter().zip(&shape.ours);
                if self.sides.is_revert
                    && columns.all(|(new, ours)| !new.is_defined() || ours.is_none())
                {
                    return;
                }
                output
                    .conflicting
                    .whole(shape, Op::Insert, &overlaid(&before, &their_new));
                None
            }
            // Only one side's row comes from the ancestor, so these are different rows.
            _ => {
                let taken = |(_, change): &(_, Change<'_>)| {
                    take(shape, &shape.theirs, change, &mut output.changes)
                };
                return theirs.iter().for_each(taken);
            }
        };
        let ours = here.and_then(|(op, record)| self.our_values(part, shape, op, &record));
        output
            .conflicts
            .push(Conflict::of_change(Kind::Both, self.describe(theirs), ours));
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
        let merged = self.sides.decisions.get(part.0)?.merged.as_ref()?;
        let old = Record::parse(record, shape.key.len()).ok()?;
        let rowid = shape
            .by_rowid
            .then(|| maniac_changeset::ROWID_COLUMN.to_owned());
        let declared = merged
            .table
            .changeset_columns()
            .map(|(_, column)| column.name.clone());
        let names: Vec<String> = rowid.into_iter().chain(declared).collect();
        let header = shape.header();
        row(
            Target::of(&header).table,
            &names,
            &header,
            &Change {
                op,
                indirect: false,
                old: Some(old),
                new: None,
            },
        )
        .old
    }
}
