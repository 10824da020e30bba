//! Runs the stages 2 to 4 of a merge. Each takes the result of the one before.

use std::collections::HashMap;

use maniac_sql::Name;
use maniac_sqlite_format::{Database, has_keyword};

use super::diff::Diff;
use super::diff::scan;
use super::matching::descent::{SchemaAt, descent};
use super::matching::lineages::{self, Lineage, SideTable};
use super::matching::renames::Rename;
use super::options::MergeOptions;
use super::plan::{MergePlan, Omitted};
use super::rowids::Rowids;
use super::rows;
use super::rows::equal_changes::EqualChanges;
use super::rows::renumbering::{self, Renumbering};
use super::rows::rowid_moves::{self, RowidMoves};
use super::rows::ruled_tables::LocalTables;
use super::rows::searches::{SearchInputs, Searches};
use super::rows::virtual_tables;
use super::schema::columns::MergedTable;
use super::schema::equal_constraints::has_equal_constraints;
use super::schema::migrations::{Ancestor, TableOnSide};
use super::schema::required_columns::incomplete_rows;
use super::schema::statements as schema;
use super::schema::tables::{self, Decision, Edited, edited};
use super::schema::written_columns::WrittenColumns;
use crate::conflict::{Conflict, Policy};
use crate::error::{MergeError, Result};
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::spool::Spool;
use crate::three_way::{Pair, Side, ThreeWay};
use crate::trigger::Trigger;
use crate::virtual_tables::content::{undeclared_index, undeclared_indexes};
use crate::virtual_tables::replaced::Replacements;

/// Stage 2: each table and column, paired with its versions on both sides.
pub(crate) struct Matched<'s> {
    pub diff: Diff<'s>,
    pub lineages: Vec<Lineage>,
}

impl<'s> Matched<'s> {
    /// Fails with `BadRename` or `AmbiguousRename` if the renames are wrong or incomplete.
    pub(crate) fn new(mut diff: Diff<'s>, renames: &[Rename]) -> Result<Matched<'s>> {
        let ThreeWay { base, ours, theirs } = diff.snapshots;
        let schemas = &diff.schemas;
        let base = SchemaAt::new(base, &schemas.base);
        let ours = SchemaAt::new(ours, &schemas.ours);
        let theirs = SchemaAt::new(theirs, &schemas.theirs);
        // Pair each side's tables and columns with the base's. That may correct the side's changes.
        let here = descent(base, ours, renames, &mut diff.ours)?;
        let there = descent(base, theirs, renames, &mut diff.theirs)?;

        // An asserted rename that matches nothing is probably a mistake of the caller.
        let is_used = |rename: &&Rename| {
            here.iter().chain(&there).any(|pair| {
                rename.is_of_table(pair)
                    || rename
                        .column_in(pair)
                        .is_some_and(|(from, to)| pair.columns[to] == Some(from))
            })
        };
        if let Some(Rename { from, to }) = renames.iter().find(|rename| !is_used(rename)).cloned() {
            return Err(MergeError::BadRename {
                from: from.into(),
                to: to.into(),
            });
        }
        Ok(Matched {
            lineages: lineages::lineages(&schemas.base, here, there),
            diff,
        })
    }
}

/// Stage 3: the definition of each table, and the source of its rows.
pub(crate) struct Decided<'s> {
    pub diff: Diff<'s>,
    pub lineages: Vec<Lineage>,
    pub edited: Edited,
    decisions: Vec<Decision>,
}

impl<'s> Decided<'s> {
    /// Adds the statements and the conflicts of the schema to the plan.
    pub(crate) fn new(
        Matched { diff, lineages }: Matched<'s>,
        local: &LocalTables,
        options: MergeOptions<'_>,
        plan: &mut MergePlan,
    ) -> Result<Decided<'s>> {
        let MergeOptions { policy, rules, .. } = options;
        let schemas = &diff.schemas;
        let edited = Edited {
            columns_here: WrittenColumns::read(&diff.ours, &schemas.ours)?,
            columns_there: WrittenColumns::read(&diff.theirs, &schemas.theirs)?,
            here: &edited(&diff.ours, &schemas.ours) | &local.filled,
            there: &edited(&diff.theirs, &schemas.theirs) | &diff.also_changed,
            is_undo: plan.is_undo,
            has_equal_migrations: options.is_upgraded && !options.has_their_order,
        };

        // Our new rows get the rule 'default' only if they are inserted again, so a table with such
        // a new column starts from their rows.
        let is_theirs_first = |merged: &MergedTable| {
            let MergedTable {
                table, from_ours, ..
            } = merged;
            let mut added = table
                .columns
                .iter()
                .zip(from_ours)
                .filter(|(_, from)| from.is_none());
            options.theirs_first.contains(&table.name)
                || added.any(|(column, _)| rules.default_of(&table.name, &column.name).is_some())
        };
        // An empty database has no header yet, and gets the default encoding.
        let encoding = Database::open(diff.snapshots.ours)?
            .map(|database| database.header().encoding)
            .unwrap_or_default();
        let mut decisions = tables::decide(
            &lineages,
            &edited,
            policy,
            options.has_their_order,
            &is_theirs_first,
            encoding,
            &mut plan.schema_conflicts,
        );
        // No table with the rule 'local' may be refilled with their rows.
        local.protect(&lineages, &mut decisions, plan);
        // These tables get a definition other than the preferred side's, which may reject its rows.
        plan.redefined_by_loser = tables::redefined_by_loser(&lineages, &decisions, policy);
        // Only their rows can violate such an index.
        if !edited.there.is_empty() {
            plan.our_unique_indexes = schema::unique_only_in_ours(schemas);
        }

        let decided = Decided {
            diff,
            lineages,
            edited,
            decisions,
        };
        // With an upgraded base, both sides have run the same migrations.
        if !options.is_upgraded {
            decided.find_incomplete_migrations(options, plan)?;
        }
        let changes_tables = decided
            .decisions
            .iter()
            .any(|decision| decision.drop || decision.make);
        // Our unique indexes may be dropped while rows are applied, so they must be planned too.
        if decided.diff.has_schema_changes
            || changes_tables
            || !plan.schema_conflicts.is_empty()
            || !plan.our_unique_indexes.is_empty()
        {
            schema::plan(
                &decided.diff.schemas,
                &decided.lineages,
                &decided.decisions,
                policy,
                plan,
            );
        }
        decided.find_unknown_triggers(policy, plan);
        plan.has_rows_of = Pair::from_fn(|side| decided.has_rows_of(side, rules));
        Ok(decided)
    }

    /// Returns true if the result has rows that a side has changed. `user_version` counts as a
    /// row, because applications record their migrations in it.
    fn has_rows_of(&self, side: Side, rules: &Rules) -> bool {
        let settings = &self.diff.settings;
        let (header, edited) = match side {
            Side::Ours => (&settings.ours.header, &self.edited.here),
            Side::Theirs => (&settings.theirs.header, &self.edited.there),
        };
        if *header != settings.base.header {
            return true;
        }
        self.lineages
            .iter()
            .zip(&self.decisions)
            .any(|(lineage, decision)| {
                let Some(SideTable { table, .. }) = lineage.side(side) else {
                    return false;
                };
                let name = &table.name;
                let is_shared = !name.has_prefix("maniac_") && !rules.is_local(name);
                let is_merged = decision.merged.is_some() && decision.rows.includes(side);
                is_shared && is_merged && edited.contains(name)
            })
    }

    /// Adds a conflict for each trigger that cannot be parsed, and names a table that they changed.
    fn find_unknown_triggers(&self, policy: Policy, plan: &mut MergePlan) {
        for (row, trigger) in
            Trigger::all(&self.diff.schemas.ours).chain(Trigger::all(&self.diff.schemas.theirs))
        {
            // A trigger without an event is one that could not be parsed.
            if trigger.event.is_none()
                && trigger
                    .writes
                    .iter()
                    .any(|write| self.edited.there.contains(&write.table))
            {
                let conflict = Conflict::of_object("trigger", &row.name, UNKNOWN_TRIGGER, policy);
                if plan
                    .schema_conflicts
                    .iter()
                    .all(|listed| listed.key != conflict.key)
                {
                    plan.schema_conflicts.push(conflict);
                }
            }
        }
    }

    /// Adds a conflict for each table in which one side's migration has missed the other's rows.
    fn find_incomplete_migrations(
        &self,
        options: MergeOptions<'_>,
        plan: &mut MergePlan,
    ) -> Result<()> {
        let ThreeWay { base, ours, theirs } = self.diff.snapshots;
        let schemas = &self.diff.schemas;
        let edited = &self.edited;
        for (lineage, decision) in self.lineages.iter().zip(&self.decisions) {
            let (Some(table), Some(here), Some(there)) =
                (&lineage.base, &lineage.ours, &lineage.theirs)
            else {
                continue;
            };
            // A table whose conflict the policy has decided is reported already.
            if decision.resolved || lineage.is_shadow() || lineage.is_virtual() {
                continue;
            }
            let here = TableOnSide {
                snapshot: ours,
                schema: &schemas.ours,
                table: here,
                written: &edited.columns_here,
            };
            let there = TableOnSide {
                snapshot: theirs,
                schema: &schemas.theirs,
                table: there,
                written: &edited.columns_there,
            };
            let ancestor = Ancestor {
                snapshot: base,
                schema: &schemas.base,
                table,
                rules: options.rules,
            };
            let reason = match options.scope {
                Some(scope) if scope.is_revert => ancestor.later_migration(here, there)?,
                _ => ancestor.incomplete_migration(here, there)?,
            };
            if let Some(reason) = reason {
                plan.schema_conflicts
                    .push(tables::conflict(lineage, reason, options.policy));
            }
        }
        Ok(())
    }

    /// Stage 4: takes the changes of the diff, and adds the merged rows and their conflicts to the
    /// plan.
    pub(crate) fn merge_rows(
        &mut self,
        omitted: &Omitted,
        options: MergeOptions<'_>,
        plan: &mut MergePlan,
    ) -> Result<()> {
        let MergeOptions {
            rules,
            renumber,
            may_repeat,
            scope,
            ..
        } = options;
        let is_revert = scope.is_some_and(|scope| scope.is_revert);

        // Decide on the virtual tables first, because their rows replace those of shadow tables.
        let (searches, replaced) = self.merge_virtual_tables(omitted, options, plan)?;
        let replaced = &replaced;

        // `rewritten` replaces the changes of shadow tables by those of their virtual tables.
        let whole = &replaced.rewritten(self.refilled_rows()?, &replaced.whole)?;
        let moves = &self.match_rows(replaced, options, plan)?;
        searches.add_to(plan);

        let Diff {
            schemas, settings, ..
        } = &self.diff;
        let lineages = &self.lineages;
        let decisions = &self.decisions;
        let sides = rows::Sides {
            schemas,
            lineages,
            decisions,
            moves,
            whole,
            replaced,
            renumber,
            same_rows: options.same_rows,
            is_revert,
            rules,
            may_repeat,
            equal_changes: (!may_repeat).then(|| EqualChanges::new(self.diff.snapshots, schemas)),
        };
        rows::Rows::new(&sides).plan(plan)?;

        self.describe_tables(plan);
        plan.resolves_constraints = has_equal_constraints(schemas, lineages, plan);
        plan.refusals.extend(incomplete_rows(decisions, plan)?);
        // An undo of one table or row leaves the header fields, such as `user_version`, alone.
        if !omitted.is_selection {
            settings.numbers(plan);
        }
        settings.counters(lineages, decisions, plan);
        Ok(())
    }

    /// Returns the full-text indexes that follow rows, and what replaces the other shadow tables.
    fn merge_virtual_tables(
        &mut self,
        omitted: &Omitted,
        options: MergeOptions<'_>,
        plan: &mut MergePlan,
    ) -> Result<(Searches, Replacements)> {
        let MergeOptions {
            policy,
            rules,
            is_upgraded,
            scope,
            ..
        } = options;
        let is_revert = scope.is_some_and(|scope| scope.is_revert);
        let is_script = scope.is_some_and(|scope| scope.is_script);
        let snapshots @ ThreeWay { base, ours, theirs } = self.diff.snapshots;
        let changes = Pair {
            ours: &self.diff.ours,
            theirs: &self.diff.theirs,
        };
        let schemas = &mut self.diff.schemas;
        let lineages = &mut self.lineages;
        let decisions = &mut self.decisions;

        let searches = SearchInputs {
            is_upgraded,
            schemas,
            snapshots,
            changes,
            lineages,
            decisions,
            rules,
        };
        // A script cannot compute the documents of a full-text index, so it has no such updates.
        let searches = if is_script {
            Default::default()
        } else {
            searches.find()?
        };
        let virtual_tables = virtual_tables::Merge {
            schemas,
            base,
            ours,
            theirs,
            changed_here: &self.edited.here,
            changed_there: &self.edited.there,
            lineages,
            decisions,
            plan,
            omitted,
            may_resolve: policy != Policy::Abort,
            searches: &searches,
            is_pull: options.has_their_order,
            is_script,
            is_revert,
        };
        let replaced = virtual_tables.run()?;
        Ok((searches, replaced))
    }

    /// Adds the merged tables to the plan, and lists those that are overwritten or renamed.
    fn describe_tables(&self, plan: &mut MergePlan) {
        for (lineage, decision) in self.lineages.iter().zip(&self.decisions) {
            if let Some(merged) = &decision.merged {
                plan.tables.tables.push(merged.table.clone());
            }
            if let Some(ours) = &lineage.ours
                && decision.overwrites(&ours.table)
            {
                plan.overwritten.push(ours.table.name.clone());
            }
            if let (Some(theirs), Some(merged)) = (&lineage.theirs, &decision.merged)
                && !theirs.table.name.is_spelled(&merged.table.name)
            {
                plan.renamed_source
                    .push((theirs.table.name.clone(), merged.table.name.clone()));
            }
        }
    }

    /// Returns inserts of all their rows, for the tables that are refilled from their side.
    fn refilled_rows(&self) -> Result<Spool> {
        let refilled = self
            .lineages
            .iter()
            .zip(&self.decisions)
            .filter(|(_, decision)| decision.rows.is_whole());
        let names = Vec::from_iter(
            refilled.filter_map(|(lineage, _)| Some(&lineage.theirs.as_ref()?.table.name)),
        );
        let theirs = self.diff.snapshots.theirs;
        let mut rows = self.diff.theirs.sibling();
        for table in schema_of(theirs)?
            .tables
            .iter()
            .filter(|table| table.is_tracked() && names.contains(&&table.name))
        {
            scan::append_all_rows(theirs, table, &mut rows)?;
        }
        Ok(rows)
    }

    /// Returns both sides' changes under keys that mean one row: renumbered, and without moves.
    fn match_rows(
        &mut self,
        replaced: &Replacements,
        options: MergeOptions<'_>,
        plan: &mut MergePlan,
    ) -> Result<RowidMoves> {
        let here =
            replaced.rewritten(std::mem::take(&mut self.diff.ours), &replaced.base_to_ours)?;
        let there = replaced.rewritten(
            std::mem::take(&mut self.diff.theirs),
            &replaced.base_to_theirs,
        )?;
        let Diff {
            schemas, settings, ..
        } = &self.diff;
        let lineages = &self.lineages;
        let snapshots = self.diff.snapshots;

        // Choose new ids for our rows that collide with theirs.
        let mut renumbering = Renumbering::default();
        if let Some(constraints) = options.renumber {
            let inputs = renumbering::Inputs {
                constraints,
                same_rows: options.same_rows,
                lineages,
                schema: &schemas.ours,
                snapshots,
                settings,
                base_to_ours: &here,
                base_to_theirs: &there,
            };
            renumbering = inputs.plan(plan)?;
        }

        // Take the moves out of the changes of keyless tables and of full-text documents.
        let documents = Pair::from_fn(|side| self.documents(side, replaced));
        let here = rowid_moves::MergeSide {
            snapshot: snapshots.ours,
            changeset: here,
            present: Lineage::ours,
            documents: &documents.ours,
        };
        let there = rowid_moves::MergeSide {
            snapshot: snapshots.theirs,
            changeset: there,
            present: Lineage::theirs,
            documents: &documents.theirs,
        };
        let mut moves = rowid_moves::extract(lineages, here, there)?;
        if !plan.renumbered.is_empty() {
            moves.base_to_ours = renumbering.rewrite(&moves.base_to_ours)?.changes;
        }

        self.report_moves(&moves, replaced, options.policy, plan);
        Ok(moves)
    }

    /// Returns the full-text tables of a side whose documents only their rowids identify.
    fn documents(&self, side: Side, replaced: &Replacements) -> rowid_moves::Documents {
        let base = self.diff.snapshots.base;
        let snapshot = self.diff.snapshots[side];
        let schema = &self.diff.schemas[side];
        let mut content = HashMap::new();
        for (n, lineage) in self.lineages.iter().enumerate() {
            // A document whose rowid is the key of another table's row cannot have moved.
            if replaced.is_document(n)
                && !replaced.keyed.contains(&n)
                && let Some(index) = &lineage.ours
                && let Some(table) = schema.table(&format!("{}_content", index.table.name))
            {
                content.insert(n, table.clone());
            }
        }
        // Only a merge renumbers documents, or passes on the rowids of an earlier one. A draft is
        // the result of a merge.
        let may_have_moved =
            !content.is_empty() && (base.is_draft() || snapshot.has_merge_since(base));
        rowid_moves::Documents {
            may_have_moved,
            content,
        }
    }

    /// Lists the tables with moved rows in the plan, and adds their conflicts.
    fn report_moves(
        &self,
        moves: &RowidMoves,
        replaced: &Replacements,
        policy: Policy,
        plan: &mut MergePlan,
    ) {
        for (n, lineage) in self.lineages.iter().enumerate() {
            if !moves.has(n) {
                continue;
            }
            plan.with_moved_rows.push(lineage.name().into());
            // The moves of an ordinary table are a conflict only if a changed row cannot be
            // matched.
            let reason = if replaced.is_document(n) {
                MOVED_DOCUMENT
            } else if moves.unmatched.contains(&n) {
                MOVED_ROW
            } else {
                continue;
            };
            plan.schema_conflicts
                .push(tables::conflict(lineage, reason.into(), policy));
        }
    }

    /// Adds a conflict for each index without triggers or a rule that may no longer fit its rows.
    pub(crate) fn find_undeclared_indexes(&self, policy: Policy, plan: &mut MergePlan) {
        let schema = &self.diff.schemas.ours;
        let is_edited_by_both =
            |table: &Name| self.edited.here.contains(table) && self.edited.there.contains(table);
        for undeclared in &undeclared_indexes(schema, &plan.rules) {
            let (index, table) = undeclared;
            // Entries whose rowids are the ids of their rows merge as those rows do, so only an
            // index with another key is at risk.
            let has_key_column = schema
                .table(index)
                .is_some_and(|index| has_keyword(&index.sql, "unindexed"));
            let table = table
                .as_ref()
                .and_then(|table| schema.table(table))
                .filter(|table| has_key_column || table.rowid_alias.is_none());
            let is_merged = table
                .is_some_and(|table| is_edited_by_both(&table.name) && is_edited_by_both(index));
            let has_moved = !plan.renumbered.is_empty() && self.edited.here.contains(index);
            if has_moved || is_merged {
                plan.schema_conflicts
                    .push(undeclared_index(undeclared, policy));
            }
        }
    }

    /// Returns the rowids that the rows of the merged tables have on one side.
    pub(crate) fn rowids(&self, side: Side) -> Rowids {
        let pairs = self.lineages.iter().zip(&self.decisions);
        Rowids::new(
            self.diff.snapshots[side],
            pairs.filter_map(|(lineage, decision)| {
                Some([
                    &*lineage.side(side)?.table,
                    &*decision.merged.as_ref()?.table,
                ])
            }),
        )
    }
}

const MOVED_DOCUMENT: &str = "a document has another rowid than in the merge base, as after an earlier merge (either \
                              policy matches documents by their content, and gives new ones unused rowids)";
const MOVED_ROW: &str = "it has no primary key, and a row that both sides changed may have another rowid, as after \
                         VACUUM (a policy may keep both versions of the row; declare a primary key)";

const UNKNOWN_TRIGGER: &str = "its syntax is not understood, so a counter or an index that it maintains may become \
    wrong (a policy merges the rows as they are)";
