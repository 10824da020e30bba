//! Finds the columns in which triggers count, and reports where a merge may leave them wrong.
//!
//! A merge runs without triggers, and never computes such a value. The rule 'sum' is right only if
//! the merge makes every change of both sides exactly once. See
//! docs/design/merges.md#rules-and-counters.
//!
//! A trigger *counts* in a column if it computes the value from the column's old one, as in
//! `n = n + 1`, or as an aggregate of other rows. Such a column is a *counter*.

mod assignments;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use maniac_sql::Name;
use maniac_sqlite_format::{Schema, TableKind};

use self::assignments::{counted_columns, names, writes_own_row};
use crate::conflict::{Conflict, Kind, Policy, Resolution, object_key};
use crate::rules::{Rule, Rules};
use crate::three_way::{Pair, ThreeWay};
use crate::trigger::Trigger;

/// The names of a table and a column.
type ColumnName = (Name, Name);

/// The inputs of the triggers that count in one column.
#[derive(Default, PartialEq)]
struct Counter {
    /// The tables whose rows are counted or looked up.
    sources: BTreeSet<Name>,
    /// The names in the statements, which include all columns that they read.
    names: BTreeSet<Name>,
    /// The tables that a statement reads beside the table of its trigger.
    joined: BTreeSet<Name>,
}

impl Counter {
    /// Returns true if the outcome of a conflict can change what this counter of `table` should be.
    fn depends_on(&self, table: &Name, conflict: &Conflict) -> bool {
        let conflict_table = Name::from(&conflict.table);
        if conflict_table != *table && !self.sources.contains(&conflict_table) {
            return false;
        }
        match conflict.columns_of_two_updates() {
            Some(columns) => columns.iter().any(|column| self.names.contains(column)),
            None => true,
        }
    }

    /// Returns each column in which a trigger of the schema counts.
    fn all(schema: &Schema) -> BTreeMap<ColumnName, Counter> {
        let mut counters = BTreeMap::<ColumnName, Counter>::new();
        for (row, trigger) in Trigger::all(schema) {
            let fired_by = row.table_name.clone();
            for write in &trigger.writes {
                let Some(table) = schema
                    .table(&write.table)
                    .filter(|table| table.kind == TableKind::Ordinary)
                else {
                    continue;
                };
                // This is true if the statement only changes the row that has fired the trigger.
                let is_own_row = writes_own_row(write, table, &fired_by);
                for column in counted_columns(write, table, is_own_row) {
                    let counter = counters.entry((write.table.clone(), column)).or_default();
                    // A row's own revision number counts events, which no rows record, so it has no
                    // inputs.
                    if is_own_row {
                        continue;
                    }
                    for part in trigger
                        .when
                        .as_deref()
                        .into_iter()
                        .chain([write.sql.as_str()])
                    {
                        // Any name after FROM that is also a table's name is taken for a table that
                        // is read.
                        let read = names(part)
                            .skip_while(|name| name != "from")
                            .filter(|name| schema.table(name).is_some());
                        counter
                            .joined
                            .extend(read.filter(|name| *name != fired_by && *name != write.table));
                        counter
                            .sources
                            .extend(counter.joined.iter().chain([&fired_by]).cloned());
                        counter.names.extend(names(part));
                    }
                }
            }
        }
        counters
    }
}

/// The counters of both sides, each with true if the sides' changes of its inputs overlap.
#[derive(Default)]
pub(crate) struct Counters(BTreeMap<ColumnName, (Counter, bool)>);

impl Counters {
    /// Returns the counters of one schema.
    pub(crate) fn of(schema: &Schema) -> Counters {
        Counters(
            Counter::all(schema)
                .into_iter()
                .map(|(name, counter)| (name, (counter, false)))
                .collect(),
        )
    }

    /// Finds the counters in the schemas of the base, of ours and of theirs. `edited` has the
    /// tables that we and that they have changed.
    pub(crate) fn find(schemas: ThreeWay<&Schema>, edited: Pair<&HashSet<Name>>) -> Counters {
        let ThreeWay {
            base,
            mut ours,
            mut theirs,
        } = schemas.map(Counter::all);
        let mut counters = BTreeMap::new();
        for name in BTreeSet::from_iter(ours.keys().chain(theirs.keys()).cloned()) {
            let ours = ours.remove(&name);
            let theirs = theirs.remove(&name);
            let [is_new_here, is_new_there] =
                [&ours, &theirs].map(|side| side.as_ref() != base.get(&name));
            // The merge drops the triggers that one side has dropped.
            let counter = if is_new_there { theirs } else { ours }.unwrap_or_default();

            // The counter may be wrong if one side has changed its inputs and the other its
            // triggers, or if both have changed inputs and one of those is a joined table.
            let changes = |inputs: &BTreeSet<Name>| {
                edited.map(|side| inputs.iter().any(|table| side.contains(table)))
            };
            let Pair {
                ours: here,
                theirs: there,
            } = changes(&counter.sources);
            let overlaps = (here && is_new_there)
                || (there && is_new_here)
                || (here
                    && there
                    && changes(&counter.joined)
                        .into_iter()
                        .any(|is_changed| is_changed));
            counters.insert(name, (counter, overlaps));
        }
        Counters(counters)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if a trigger counts in the column.
    pub(crate) fn has(&self, table: &str, column: &str) -> bool {
        self.0.contains_key(&(table.into(), column.into()))
    }

    /// Notes a row that both sides have changed. For each side, `updated` has the columns of its
    /// update, or `None` if it has inserted or deleted the row.
    pub(crate) fn note_shared_row(&mut self, table: &Name, updated: &Pair<Option<Vec<Name>>>) {
        // A row may survive its deletion, whichever column the other side has updated.
        let may_survive = updated.iter().flatten().count() == 1;
        for ((counter_table, column), (counter, overlaps)) in &mut self.0 {
            // The counter's own column is its output, so a change of it is not one of an input.
            let is_read = |name: &Name| {
                counter.names.contains(name) && (counter_table, column) != (table, name)
            };
            let affects_input = counter.sources.contains(table)
                && (may_survive
                    || updated
                        .iter()
                        .flatten()
                        .all(|names| names.iter().any(is_read)));
            let affects_counter_row =
                counter_table == table && !counter.sources.is_empty() && may_survive;
            *overlaps |= affects_input || affects_counter_row;
        }
    }

    /// Lists each counter that an undo may leave stale, because it has `resolved` a conflict about
    /// a counted row or the counter itself, or because it is limited to the `selected` table.
    pub(crate) fn stale_after_undo(
        &self,
        resolved: &[Conflict],
        selected: Option<&Name>,
    ) -> Vec<Conflict> {
        let mut stale = Vec::new();
        for ((table, column), (counter, _)) in &self.0 {
            let is_left_out = selected
                .is_some_and(|selected| counter.sources.contains(selected) && selected != table);
            let is_affected = resolved
                .iter()
                .any(|conflict| counter.depends_on(table, conflict));
            if counter.sources.is_empty() || !(is_left_out || is_affected) {
                continue;
            }
            let [table, column] = &[table, column].map(Name::folded);
            let reason = format!(
                "the counter {table}.{column} may be stale, because the undo runs no triggers and takes back only a \
                 part of its changes; recompute it afterwards"
            );
            stale.push(Conflict {
                resolution: Resolution::Omitted,
                ..Conflict::new(
                    Kind::Counter,
                    table,
                    object_key("column", column),
                    Some(reason),
                )
            });
        }
        stale
    }

    /// Returns a conflict for each counter that may be wrong after the `resolved` conflicts.
    pub(crate) fn conflicts(
        &self,
        resolved: &[Conflict],
        rules: &Rules,
        policy: Policy,
    ) -> Vec<Conflict> {
        // `note_shared_row` has seen the conflicts between two changes, but not those of an
        // upgrade. Collect the tables of all conflicts that it has not seen.
        let others = resolved
            .iter()
            .filter(|conflict| conflict.kind != Kind::Both || conflict.op.is_none());
        let affected = BTreeSet::from_iter(others.map(|conflict| Name::from(&conflict.table)));
        let mut doubtful = BTreeSet::<&ColumnName>::new();

        // A counter may add up another one, so each pass can find further ones.
        for _pass in 0..self.0.len() {
            for (name, (counter, overlaps)) in &self.0 {
                let (table, column) = name;
                let Counter { sources, names, .. } = counter;
                let tables = || sources.iter().chain([table]);
                // A counter is affected by a conflict in its table or in one that it counts, and by
                // a doubtful counter that its trigger reads.
                let is_affected = (!sources.is_empty()
                    && tables().any(|name| affected.contains(name)))
                    || doubtful
                        .iter()
                        .any(|(table, column)| sources.contains(table) && names.contains(column));
                // A counter with another rule than 'sum' is decided by that rule, and one that
                // involves a local table is not shared between clones.
                let is_summed = || {
                    matches!(rules.own(table, column), None | Some(Rule::Sum))
                        && !tables().any(|name| rules.is_local(name))
                };
                if (*overlaps || is_affected) && is_summed() {
                    doubtful.insert(name);
                }
            }
        }

        Vec::from_iter(doubtful.into_iter().map(|(table, column)| {
            let [table, column] = &[table, column].map(Name::folded);
            let reason = format!(
                "the counter {table}.{column} may be wrong, because both sides' changes of the counted rows overlap; \
                 recompute it after the merge"
            );
            Conflict {
                resolution: policy.resolution(),
                ..Conflict::new(Kind::Counter, table, object_key("column", column), Some(reason))
            }
        }))
    }
}
