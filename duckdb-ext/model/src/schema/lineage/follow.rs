//! Takes a lineage, and the mappings with it, from the tables that it knows to their next schema.

use std::collections::BTreeSet;

use super::record::{NextTable, Record, lower};
use super::slots::Slots;
use super::{AdmissionRules, Guard, Lineage};
use crate::schema::mapping::{Mapping, Mappings};
use crate::schema::selection::{Selection, matches_any};
use crate::source::{Commit, SourceTable, TableChange};
use crate::sql::Name;

/// The source's tables at another version, and what the store proves about the way to them.
#[derive(Clone, Copy)]
pub struct NextSchema<'a> {
    /// All tables, selected or not.
    pub tables: &'a [SourceTable],
    /// The changes that are proved to continue a table, of which only the renames matter.
    pub renames: &'a [TableChange],
    /// The commit that has made the change, unless the mirror has missed it.
    pub commit: Option<&'a Commit>,
}

impl<'a> NextSchema<'a> {
    /// Returns a schema about whose past nothing is proved.
    pub fn of(tables: &'a [SourceTable]) -> NextSchema<'a> {
        NextSchema {
            tables,
            renames: &[],
            commit: None,
        }
    }
}

/// The lower-case names of the tables that a schema change concerns.
#[derive(Default)]
struct Turnover {
    /// The tables that have disappeared, or whose records have not followed their renames.
    dropped: BTreeSet<String>,
    /// The chosen tables that have appeared, or that come from a name without a record.
    created: BTreeSet<String>,
    /// The new names of all tables that are proved to be renamed.
    renamed: BTreeSet<String>,
    /// The tables whose names an unseen table may have taken.
    replaced: BTreeSet<String>,
}

impl Lineage {
    /// Moves the records, the exclusions and the mappings to the tables that succeed theirs, and
    /// decides what waits or is held back. Returns the old and the new table of each mapping that
    /// has moved without a rename.
    ///
    /// With the tables that the lineage has already, it only applies changed mappings and options.
    pub fn follow(
        &mut self,
        mappings: &mut Mappings,
        rules: AdmissionRules<'_>,
        next: NextSchema<'_>,
    ) -> Vec<(Name, Name)> {
        let selection = rules.selection;
        let guard = self.guard(mappings, selection);
        let mut former = std::mem::replace(&mut self.slots, Slots::of(next.tables));
        let mut turnover = self.follow_renames(mappings, selection, &mut former, next);
        for (from, to) in former.possible_renames(&self.slots) {
            self.doubt_name(mappings, selection, (&from, &to), &mut turnover);
        }
        let chosen: Vec<&SourceTable> = (next.tables.iter())
            .filter(|table| self.chooses(selection, table))
            .collect();
        let names: BTreeSet<String> = chosen.iter().map(|table| table.name.folded()).collect();
        turnover.created.retain(|name| names.contains(name));
        self.waiting.retain(|name| names.contains(name));

        let moves = self.return_to_former_names(mappings, &turnover);
        self.suspect_successors(mappings, &turnover);
        self.suspects
            .retain(|name, _| names.contains(name) && mappings.get(name).is_none());
        for table in chosen {
            self.follow_table(mappings, rules, guard, (table, next.commit), &turnover);
        }
        moves
    }

    /// Returns the name under which the selection excludes a table, unless a pattern does. That
    /// does not follow a rename, because a migration builds a table under a name such as `_new_t`,
    /// which is excluded for that very reason.
    fn exclusion_of(&self, selection: &Selection, table: &str) -> Option<String> {
        match self.excluded_name(selection, table) {
            Some(former) => Some(former.clone()),
            None => selection.excludes_by_name(table).then(|| lower(table)),
        }
    }

    /// Returns true if the mirror has shown a table under its record.
    fn is_seen(&self, selection: &Selection, table: &str) -> bool {
        self.records.contains_key(table)
            && selection.has(table)
            && self.excluded_name(selection, table).is_none()
            && !self.suspects.contains_key(table)
    }

    /// Applies the proved renames, also to the `former` slots.
    fn follow_renames(
        &mut self,
        mappings: &mut Mappings,
        selection: &Selection,
        former: &mut Slots,
        next: NextSchema<'_>,
    ) -> Turnover {
        let mut changes = Vec::new();
        let mut renames = Vec::new();
        for change in next.renames {
            if let (Some(before), Some(after)) = (&change.before, &change.after)
                && !before.is_spelled(&after.name)
            {
                changes.push(change);
                renames.push((before.folded(), after.name.folded()));
            }
        }

        // A record follows a table that stays in the mirror. If the table takes the name of a
        // mapped one, as at the end of a rebuild, it continues that table's record instead.
        let mut followed = Vec::new();
        let mut followed_changes = Vec::new();
        for (change, (from, to)) in changes.into_iter().zip(&renames) {
            let is_vacated = renames.iter().any(|(other, _)| other == to);
            let replaces_mapped = mappings.get(from).is_none()
                && mappings.get(to).is_some()
                && self.records.contains_key(to)
                && !is_vacated;
            if self.is_seen(selection, from) && selection.has(to) && !replaces_mapped {
                followed.push((from.clone(), to.clone()));
                followed_changes.push(change.clone());
            }
        }
        let mut known: BTreeSet<String> = former.names().cloned().collect();
        known.retain(|name| renames.iter().all(|(_, to)| to != name));
        known.retain(|name| followed.iter().all(|(from, _)| from != name));
        known.extend(followed.iter().map(|(_, to)| to.clone()));

        self.rename_restrictions(selection, &renames);
        self.rename_records(mappings, &followed);
        if let Some(renamed) = mappings.renamed(&followed_changes) {
            *mappings = renamed;
        }
        former.rename(&renames);

        let present: BTreeSet<String> = self.slots.names().cloned().collect();
        Turnover {
            dropped: known.difference(&present).cloned().collect(),
            created: present.difference(&known).cloned().collect(),
            renamed: renames.into_iter().map(|(_, to)| to).collect(),
            ..Turnover::default()
        }
    }

    /// Keeps the renamed tables excluded or suspect that have been so.
    fn rename_restrictions(&mut self, selection: &Selection, renames: &[(String, String)]) {
        // All names are released first, because tables may exchange them.
        let mut moved = Vec::new();
        for (from, to) in renames {
            let exclusion = self.exclusion_of(selection, from);
            self.renamed_exclusions.remove(from);
            moved.push((to, exclusion, self.suspects.remove(from)));
        }
        self.renamed_exclusions
            .retain(|name, _| self.slots.has(name));
        for (to, exclusion, suspicion) in moved {
            match exclusion.filter(|former| former != to) {
                Some(former) => self.renamed_exclusions.insert(to.clone(), former),
                None => self.renamed_exclusions.remove(to),
            };
            self.suspects.extend(suspicion.map(|of| (to.clone(), of)));
        }
    }

    /// Copies records from the first name of each pair to the second. `mappings` have the old names.
    fn rename_records(&mut self, mappings: &Mappings, renames: &[(String, String)]) {
        let mut copies = Vec::new();
        for (from, to) in renames.iter().filter(|(from, to)| from != to) {
            let Some(record) = self.records.get_mut(from) else {
                continue;
            };
            // The old name loses the mapping, and the new one may have another.
            if let Some(mapping) = mappings.get(from) {
                record.keep_concealed(mapping);
            }
            copies.push((to.clone(), record.clone()));

            // Make all former names of the table lead to its newest one.
            for current in self.renamed.values_mut() {
                if current == from {
                    current.clone_from(to);
                }
            }
            self.renamed.remove(to);
            self.renamed.insert(from.clone(), to.clone());
        }
        self.records.extend(copies);
    }

    /// Keeps the table `to` from being shown as it is, if it may be the restricted table `from`.
    fn doubt_name(
        &mut self,
        mappings: &Mappings,
        selection: &Selection,
        (from, to): (&String, &String),
        turnover: &mut Turnover,
    ) {
        let exclusion = self.exclusion_of(selection, from);
        let is_mapped = mappings.get(from).is_some();
        if turnover.created.contains(to) {
            if let Some(former) = exclusion {
                self.renamed_exclusions.insert(to.clone(), former);
            } else if is_mapped && self.slots.has(from) {
                self.suspects.insert(to.clone(), from.clone());
            }
            return;
        }

        let is_unseen = !self.is_seen(selection, from);
        // An unseen table that is gone has replaced this one, as the last step of a rebuild does.
        if is_mapped || exclusion.is_some() || (is_unseen && self.slots.has(from)) {
            if let Some(record) = self.records.get_mut(to) {
                let doubt = format!("it may be the table {from} under another name");
                record.held_back = Some(doubt);
            }
        } else if is_unseen {
            turnover.replaced.insert(to.clone());
        }
    }

    /// A migration may rename a table out of the way, and create its replacement under the old
    /// name. That one is held back, and gets the mapping if the renamed table is then dropped.
    fn return_to_former_names(
        &mut self,
        mappings: &mut Mappings,
        turnover: &Turnover,
    ) -> Vec<(Name, Name)> {
        let mut moves = Vec::new();
        for (name, renamed) in self.renamed.clone() {
            let Some(mapping) = mappings.get(&renamed).cloned() else {
                continue;
            };
            let is_taken = turnover.created.contains(&name) || turnover.renamed.contains(&name);
            if is_taken && mappings.get(&name).is_none() {
                self.suspects.insert(name.clone(), renamed.clone());
            }
            if self.is_suspect(&name)
                && self.slots.has(&name)
                && turnover.dropped.contains(&renamed)
            {
                self.rename_records(mappings, &[(renamed.clone(), name.clone())]);
                mappings.set(&renamed, Mapping::default());
                mappings.set(&name, mapping);
                // The mapping has moved without a rename in the source, so that is no former name.
                self.renamed.remove(&renamed);
                moves.push((renamed.into(), name.into()));
            }
        }
        moves
    }

    /// If a mapped table has disappeared, any new table that is not accounted for may be its
    /// successor.
    fn suspect_successors(&mut self, mappings: &Mappings, turnover: &Turnover) {
        self.lost.retain(|name| !self.slots.has(name));
        let mut lost = Vec::from_iter(turnover.dropped.iter().cloned());
        lost.retain(|name| mappings.get(name).is_some());
        if lost.is_empty() {
            return;
        }
        for name in turnover.created.difference(&turnover.renamed) {
            self.suspects.insert(name.clone(), lost.join(" or "));
        }
        self.lost.extend(lost);
    }

    /// Updates the record of a chosen table, gives it one, or lets it wait.
    fn follow_table(
        &mut self,
        mappings: &Mappings,
        rules: AdmissionRules<'_>,
        guard: Guard,
        (table, commit): (&SourceTable, Option<&Commit>),
        turnover: &Turnover,
    ) {
        let name = table.name.folded();
        if self.suspects.contains_key(&name) {
            return;
        }
        let mapping = mappings.get(&name);
        let is_created = turnover.created.contains(&name);

        let Some(record) = self.records.get_mut(&name) else {
            // Any other table without a record is one that the user has just selected.
            let is_new = self.waiting.remove(&name) || (is_created && guard > Guard::Nothing);
            let is_expected = mapping.is_some()
                || rules.selection.includes_by_name(&name)
                || matches_any(rules.admit, &name);
            if is_new && !is_expected {
                self.waiting.insert(name);
            } else {
                self.records.insert(name, Record::of(table));
            }
            return;
        };

        // Of another table under a recorded name, the user has seen only the recorded columns.
        let is_other_table = is_created || turnover.replaced.contains(&name);
        let continues_table = |commit: &&Commit| {
            let mut changes = commit.schema.iter().flatten();
            changes.any(|change| change.before.is_some() && change.after.as_ref() == Some(table))
        };
        let next = NextTable {
            table,
            commit: commit.filter(|commit| !is_created && continues_table(commit)),
            guards_columns: guard == Guard::TablesAndColumns
                || (guard == Guard::Tables && is_other_table),
        };
        record.follow(&next, mapping.unwrap_or(&Mapping::default()), rules.admit);
    }
}
