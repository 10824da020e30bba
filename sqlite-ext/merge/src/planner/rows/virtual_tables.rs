//! Merges virtual tables. Merging their shadow tables by row would corrupt the index, so the
//! indexed content is merged instead.
//!
//! ```text
//! FTS that follows a table   that table's rows        ── merged; then `search` updates it
//! FTS with its own content   rows of _content        ── merged as rows of the virtual table
//! R-Tree                     cells of leaves          ── merged as rows of the virtual table
//! FTS of another table       that table's rows        ── merged; then the index is rebuilt
//! the rest                   whatever the module does ── copied if only one side changed it
//! ```
//!
//! [`Replacements`] tells the merge of rows which changes of shadow tables to leave out, and which
//! rows to use instead.

use std::collections::HashSet;
use std::sync::Arc;

use maniac_changeset::{NULL_KEY_PREFIX, Writer};
use maniac_diff::TableMatch;
use maniac_sql::Name;
use maniac_sqlite_format::{
    Affinity, Collation, Column, Generated, KeyPart, ROWID_NAMES, Schema, SchemaRow, Table,
};
use maniac_store::Snapshot;

use super::searches::Searches;
use crate::conflict::{Conflict, Policy};
use crate::error::Result;
use crate::planner::diff::Schemas;
use crate::planner::diff::scan;
use crate::planner::matching::lineages::{Lineage, SideTable};
use crate::planner::plan::{MergePlan, Omitted, SchemaObject};
use crate::planner::rowids::has_hidden_rowid;
use crate::planner::schema::columns::MergedTable;
use crate::planner::schema::tables::{Decision, RowsFrom, identity};
use crate::three_way::Pair;
use crate::trigger::Trigger;
use crate::virtual_tables::content::VirtualTable;
use crate::virtual_tables::content::{Content, unmaintained_indexes, virtual_tables};
use crate::virtual_tables::index_step::{Index, IndexStep};
use crate::virtual_tables::read;
use crate::virtual_tables::replaced::Replacements;
use crate::virtual_tables::replaced::ShadowRule;
use crate::virtual_tables::triggers::{self, feeds};

const INCOMPLETE: &str =
    "it does not index exactly the rows of its table (either policy rebuilds it from all rows)";
const RENUMBERED: &str =
    "it indexes some of the rows of a table whose rowids are not its key, and change in a merge";

/// What identifies the rows of a virtual table.
#[derive(Clone, Copy, PartialEq)]
enum RowKey {
    Rowid,
    FirstColumn,
}

/// Whether their side has changed the shadow tables of an index.
#[derive(Clone, Copy, PartialEq)]
enum TheirIndex {
    Unchanged,
    Changed,
}

/// The inputs and outputs of merging virtual tables. If a virtual table is merged by row, its
/// lineage and decision are rewritten to have the columns of those rows.
pub(crate) struct Merge<'m> {
    pub schemas: &'m mut Schemas,
    pub base: &'m Snapshot,
    pub ours: &'m Snapshot,
    pub theirs: &'m Snapshot,
    /// The names of the tables whose rows we have changed.
    pub changed_here: &'m HashSet<Name>,
    /// The same for their side.
    pub changed_there: &'m HashSet<Name>,
    pub lineages: &'m mut [Lineage],
    pub decisions: &'m mut [Decision],
    pub plan: &'m mut MergePlan,
    /// The changes that an undo has left out, so that their indexes do not fit.
    pub omitted: &'m Omitted,
    /// True if resolving conflicts may change rows that neither side has changed.
    pub may_resolve: bool,
    /// The full-text indexes that follow the rows of a table, and are updated key by key.
    pub searches: &'m Searches,
    /// True if the plan becomes an SQL script, which may run much later.
    pub is_script: bool,
    /// True for an undo of earlier versions.
    pub is_revert: bool,
    /// True for a merge of the origin into a clone.
    pub is_pull: bool,
}

/// A virtual table as it is in the ancestor, on our side and on their side.
struct Versions<'t> {
    base: Option<&'t VirtualTable>,
    ours: Option<&'t VirtualTable>,
    theirs: Option<&'t VirtualTable>,
}

impl<'t> Versions<'t> {
    fn each(&self) -> impl Iterator<Item = &'t VirtualTable> {
        [self.base, self.ours, self.theirs].into_iter().flatten()
    }

    /// Returns true if `changed` contains one of the virtual table's shadow tables.
    fn touched(&self, changed: &HashSet<Name>) -> bool {
        let mut storage = self.each().flat_map(|table| &table.storage);
        storage.any(|table| changed.contains(&table.name))
    }
}

impl Merge<'_> {
    /// Decides how to merge each virtual table. The schema must already have been planned.
    pub(crate) fn run(mut self) -> Result<Replacements> {
        let base = virtual_tables(&self.schemas.base);
        let ours = virtual_tables(&self.schemas.ours);
        let theirs = virtual_tables(&self.schemas.theirs);
        let mut replaced = Replacements::default();
        for n in 0..self.lineages.len() {
            let lineage = &self.lineages[n];
            let side = |present: &Option<SideTable>| {
                present.as_ref().map(|present| present.table.name.clone())
            };
            let versions = Versions {
                base: lineage
                    .base
                    .as_ref()
                    .and_then(|table| base.get(&table.name)),
                ours: side(&lineage.ours).and_then(|name| ours.get(&name)),
                theirs: side(&lineage.theirs).and_then(|name| theirs.get(&name)),
            };
            if versions.each().next().is_some() {
                self.decide(n, &versions, &mut replaced)?;
                self.rebuild_after_conflicts(n, versions.ours)?;
            }
        }
        Ok(replaced)
    }

    /// Plans to rebuild an external-content index if resolving conflicts changes its table.
    fn rebuild_after_conflicts(&mut self, n: usize, ours: Option<&VirtualTable>) -> Result<()> {
        // The step is needless if the index is dropped, updated by key or rebuilt anyway. It would
        // be wrong for an index that has only some of its table's rows.
        if let Some(ours) = ours
            && matches!(ours.content, Content::External { .. })
            && self.may_resolve
            && !self.decisions[n].drop
            && !self.searches.contains(&ours.table.name)
            && !self.plan.indexes.contains(&Index {
                table: ours.table.name.clone(),
                step: IndexStep::Rebuild,
            })
            && self.is_complete(ours, self.ours)?
        {
            self.add_step(ours, IndexStep::RebuildAfterConflicts);
        }
        Ok(())
    }

    /// Makes the merge fail under every policy, because of this table.
    fn refuse(&mut self, table: &VirtualTable, reason: &str) {
        let reason = format!(
            "{reason}; to merge the rest, drop this table on both branches and recreate it afterwards"
        );
        self.plan
            .refusals
            .push(Conflict::of_virtual_table(&table.table.name, &reason));
    }

    /// Adds a step that runs after all rows are merged.
    fn add_step(&mut self, table: &VirtualTable, step: IndexStep) {
        self.plan.indexes.push(Index {
            table: table.table.name.clone(),
            step,
        });
    }

    /// Decides how to merge the virtual table of lineage `n`.
    fn decide(
        &mut self,
        n: usize,
        versions: &Versions<'_>,
        replaced: &mut Replacements,
    ) -> Result<()> {
        // By default, the changes of a known module's shadow tables are left out.
        if versions.each().all(|table| table.known) {
            for table in versions.each().flat_map(|table| &table.storage) {
                replaced
                    .rules
                    .insert(table.name.clone(), ShadowRule::Dropped);
            }
        }
        let Decision {
            make, drop, rows, ..
        } = self.decisions[n];
        if !make
            && !drop
            && let Some(ours) = versions.ours
            && self.leave_to_triggers(ours)
        {
            return Ok(());
        }
        match (versions.ours, versions.theirs) {
            (_, Some(theirs)) if make => self.take_over(n, theirs, replaced),
            (Some(ours), _) if self.searches.contains(&ours.table.name) => {
                self.take_settings(ours, replaced);
                if versions.touched(self.changed_there) {
                    self.add_step(ours, IndexStep::Write);
                }
                Ok(())
            }
            (Some(ours), Some(theirs)) if rows == RowsFrom::Both || !ours.known => {
                self.merge_existing(n, versions, ours, theirs, replaced)
            }
            // The index stays ours, and `false` says that no change of theirs to it is merged. Its
            // content table may still change.
            (Some(ours), theirs) if !drop => {
                self.index_of_other_table(ours, theirs, TheirIndex::Unchanged)
            }
            _ => Ok(()),
        }
    }

    /// Lets an undo run the triggers that maintain an index, instead of rebuilding or merging it.
    /// Returns true if the index needs no other treatment.
    fn leave_to_triggers(&mut self, index: &VirtualTable) -> bool {
        let name = &index.table.name;
        let schema = self.schemas.ours.clone();
        let is_changed = |table: &Name| self.changed_there.contains(table);
        let writers = Trigger::writers(&schema, name);
        let is_source = |maintained: &str| match &index.content {
            Content::External { table, .. } => table == maintained,
            Content::Opaque => index.known,
            // A row that was deleted and inserted again keeps its new rowid, unlike its old entry,
            // so the triggers must run for a table with hidden rowids.
            Content::Documents { .. } | Content::Entries { .. } => {
                self.omitted.has(maintained)
                    || schema
                        .table(maintained)
                        .is_some_and(|table| has_hidden_rowid(table))
            }
        };
        let is_in_base = |trigger: &SchemaRow| {
            self.schemas
                .base
                .rows
                .iter()
                .any(|row| row.sql == trigger.sql)
        };
        // The triggers must maintain the index from one changed table, and must have existed in the
        // base. They cannot undo a change of the index's settings.
        if self.plan.allows_temp_triggers
            && triggers::maintained_table(&writers, name)
                .is_some_and(|table| is_changed(table) && is_source(table))
            && writers.iter().all(|(trigger, _)| is_in_base(trigger))
            && !index
                .shadow("config")
                .is_some_and(|settings| is_changed(&settings.name))
        {
            self.plan
                .index_triggers
                .extend(writers.iter().filter_map(|(row, _)| SchemaObject::of(row)));
            self.add_step(index, IndexStep::Write);
            return true;
        }

        // Without its triggers, the index cannot follow a selection that leaves it out.
        let is_torn = !self.searches.contains(name)
            && !matches!(index.content, Content::External { .. })
            && index
                .storage
                .iter()
                .any(|table| self.omitted.unselected.contains(&table.name))
            && writers
                .iter()
                .any(|(trigger, _)| is_changed(&trigger.table_name));
        if is_torn {
            let reason = "its triggers cannot be run alone, so it would not match a part of the changes; take all of them";
            self.plan
                .refusals
                .push(Conflict::of_virtual_table(name, reason));
        }
        is_torn
    }

    /// Plans to copy their whole content into a newly created virtual table.
    fn take_over(
        &mut self,
        n: usize,
        theirs: &VirtualTable,
        replaced: &mut Replacements,
    ) -> Result<()> {
        let name = &theirs.table.name;
        let mut out = Writer::new();
        let mut has_settings = true;
        match &theirs.content {
            Content::Documents { columns } => {
                // Documents are identified by their rowids, so they have no key column.
                self.set_columns(n, columns, RowKey::Rowid);
                if let Some(stored) = theirs.shadow("content") {
                    read::inserts(self.theirs, stored, name, &mut out)?;
                }
                self.add_step(theirs, IndexStep::Write);
            }
            Content::Entries { columns, .. } => {
                // The first column of an R-Tree is its key.
                self.set_columns(n, columns, RowKey::FirstColumn);
                let entries = read::entries(self.theirs, theirs)?;
                // The changes from an empty tree insert all entries.
                read::changes(name, columns.len(), &Default::default(), &entries, &mut out);
                self.add_step(theirs, IndexStep::Write);
            }
            Content::External { .. } if self.is_complete(theirs, self.theirs)? => {
                self.add_step(theirs, IndexStep::Rebuild);
            }
            Content::External { table, .. } if self.changed_here.contains(table) => {
                self.refuse(
                    theirs,
                    "it indexes some of the rows of a table that changed here",
                );
                return Ok(());
            }
            Content::External { .. } if self.is_renumbered(theirs) => {
                self.refuse(theirs, RENUMBERED);
                return Ok(());
            }
            // The index cannot be rebuilt, so copy its shadow tables, which include its settings.
            Content::External { .. } | Content::Opaque => {
                has_settings = false;
                // The shadow tables of an unknown module are merged as ordinary tables.
                if theirs.known {
                    for table in &theirs.storage {
                        self.plan.push_for_table("DELETE FROM", &table.name);
                        replaced.rules.remove(&table.name);
                        self.whole_from_source(&table.name);
                    }
                }
                // `None` says that we have no such table yet.
                self.keep_hidden_rowids(None, theirs, replaced)?;
                self.add_step(theirs, IndexStep::Reread);
            }
        }
        replaced.whole.append(&mut out.take());
        if has_settings && let Some(settings) = theirs.shadow("config") {
            replaced
                .rules
                .insert(settings.name.clone(), ShadowRule::Settings);
            self.whole_from_source(&settings.name);
            self.add_step(theirs, IndexStep::Configure);
        }
        Ok(())
    }

    /// Plans to copy all their rows of a table.
    fn whole_from_source(&mut self, name: &str) {
        let named = |lineage: &Lineage| {
            lineage
                .theirs
                .as_ref()
                .is_some_and(|side| side.table.name == name)
        };
        let decision = self
            .lineages
            .iter()
            .zip(&mut *self.decisions)
            .find(|(lineage, _)| named(lineage));
        if let Some((lineage, decision)) = decision {
            let whole = Decision::theirs(lineage, RowsFrom::Theirs);
            decision.merged = whole.merged;
            decision.rows = whole.rows;
        }
    }

    /// Makes the row merge treat a virtual table as a table with these columns.
    fn set_columns(&mut self, n: usize, columns: &[String], row_key: RowKey) {
        let has_key = row_key == RowKey::FirstColumn;
        let with_rows = |table: &Arc<Table>| {
            let column = |name: &String| Column {
                name: name.into(),
                declared_type: String::new(),
                affinity: Affinity::Blob,
                not_null: has_key,
                default: None,
                default_sql: None,
                collation: Collation::Binary,
                generated: Generated::No,
            };
            let key = KeyPart {
                column: 0,
                collation: Collation::Binary,
                descending: false,
            };
            Arc::new(Table {
                columns: columns.iter().map(column).collect(),
                key: if has_key { vec![key] } else { Vec::new() },
                ..(**table).clone()
            })
        };

        // Replace the table in their schema, in its lineage and in its decision.
        let lineage = &mut self.lineages[n];
        if let Some(theirs) = &lineage.theirs {
            let mut schema: Schema = (*self.schemas.theirs).clone();
            for table in schema
                .tables
                .iter_mut()
                .filter(|table| table.name == theirs.table.name)
            {
                *table = with_rows(table);
            }
            self.schemas.theirs = Arc::new(schema);
        }
        lineage.base = lineage.base.as_ref().map(with_rows);
        for present in [&mut lineage.ours, &mut lineage.theirs]
            .into_iter()
            .flatten()
        {
            present.table = with_rows(&present.table);
        }
        let decision = &mut self.decisions[n];
        if decision.make {
            decision.rows = RowsFrom::Theirs;
        }
        let merged = decision
            .merged
            .take()
            .map(|merged| with_rows(&merged.table));
        decision.merged = merged.map(|table| {
            let same = identity(&table);
            MergedTable {
                table,
                from_ours: same.clone(),
                from_theirs: same,
            }
        });
    }

    /// Merges a virtual table that both sides have.
    fn merge_existing(
        &mut self,
        n: usize,
        versions: &Versions<'_>,
        ours: &VirtualTable,
        theirs: &VirtualTable,
        replaced: &mut Replacements,
    ) -> Result<()> {
        let changed_here = versions.touched(self.changed_here);
        let changed_there = versions.touched(self.changed_there);
        if !changed_there {
            // They have not changed the index, but perhaps its content table.
            return self.index_of_other_table(ours, Some(theirs), TheirIndex::Unchanged);
        }
        if ours.content != Content::Opaque {
            self.take_settings(ours, replaced);
        }
        match &ours.content {
            Content::Documents { columns } => {
                self.set_columns(n, columns, RowKey::Rowid);
                self.merge_documents(n, versions, ours, replaced);
            }
            Content::Entries { columns, .. } => {
                self.set_columns(n, columns, RowKey::FirstColumn);
                self.merge_entries(versions, Pair { ours, theirs }, columns, replaced)?;
            }
            Content::External { table, .. } => {
                if !changed_here && self.their_index_fits(theirs, table) {
                    self.take_rows(ours, theirs, replaced);
                } else {
                    self.index_of_other_table(ours, Some(theirs), TheirIndex::Changed)?;
                }
            }
            Content::Opaque if !changed_here => {
                self.take_rows(ours, theirs, replaced);
                self.keep_hidden_rowids(Some(ours), theirs, replaced)?;
            }
            Content::Opaque => {
                // Identical changes on both sides do not conflict, so compare the sides themselves.
                let (difference, _) = scan::changes(self.ours, self.theirs)?;
                let differing = difference.tables();
                if versions.touched(&differing) {
                    self.refuse(
                        ours,
                        "both branches changed it, and its content can't be merged",
                    );
                }
            }
        }
        Ok(())
    }

    /// Has the rows of a full-text index's content table merged as rows of the index.
    fn merge_documents(
        &mut self,
        n: usize,
        versions: &Versions<'_>,
        ours: &VirtualTable,
        replaced: &mut Replacements,
    ) {
        let name = &ours.table.name;
        for table in versions.each() {
            if let Some(content) = table.shadow("content") {
                replaced
                    .rules
                    .insert(content.name.clone(), ShadowRule::Documents(name.clone()));
            }
        }
        // If a trigger writes to the table, assume that its rowids are another table's keys.
        let keyed = [&self.schemas.ours, &self.schemas.theirs]
            .into_iter()
            .any(|schema| !Trigger::writers(schema, name).is_empty());
        replaced.documents.insert(n);
        if keyed {
            replaced.keyed.insert(n);
        }
        self.add_step(ours, IndexStep::Write);
    }

    /// Has each side's changes of an R-Tree's entries merged as rows of the R-Tree.
    fn merge_entries(
        &mut self,
        versions: &Versions<'_>,
        Pair { ours, theirs }: Pair<&VirtualTable>,
        columns: &[String],
        replaced: &mut Replacements,
    ) -> Result<()> {
        let name = &ours.table.name;
        // If both sides recreated the table differently from the ancestor, it starts empty.
        let before = match versions.base {
            Some(base) if base.content == ours.content => read::entries(self.base, base)?,
            _ => Default::default(),
        };
        let our_entries = read::entries(self.ours, ours)?;
        let mut their_entries = read::entries(self.theirs, theirs)?;

        // The entry of a row that an undo leaves out stays as it is in the base.
        let sources = self
            .schemas
            .ours
            .tables
            .iter()
            .filter(|table| feeds(&self.schemas.ours, &self.plan.rules, table, name));
        for id in sources
            .filter_map(|table| self.omitted.rows.get(&table.name))
            .flatten()
        {
            their_entries.remove(id);
            if let Some(entry) = before.get(id) {
                their_entries.insert(*id, entry.clone());
            }
        }

        for (added, after) in [
            (&mut replaced.base_to_ours, &our_entries),
            (&mut replaced.base_to_theirs, &their_entries),
        ] {
            let mut out = Writer::new();
            read::changes(name, columns.len(), &before, after, &mut out);
            added.append(&mut out.take());
        }
        self.add_step(ours, IndexStep::Write);
        Ok(())
    }

    /// Returns true if their index of the table `content` can be copied. It fits the merged table
    /// only if that gets exactly their rows and rowids.
    fn their_index_fits(&self, theirs: &VirtualTable, content: &Name) -> bool {
        // An index is not copied if an undo leaves out changes of its table, or if the plan becomes
        // a script, which may run much later.
        let may_copy = !self.omitted.has(content) && !self.is_script;
        may_copy
            && !self.changed_here.contains(content)
            && !self.is_view(content)
            && !self.is_renumbered(theirs)
    }

    /// Takes their changes of an index's settings, if they have made any.
    fn take_settings(&mut self, ours: &VirtualTable, replaced: &mut Replacements) {
        let settings = ours.shadow("config").map(|settings| settings.name.clone());
        if let Some(settings) = settings.filter(|settings| self.changed_there.contains(settings)) {
            replaced.rules.insert(settings, ShadowRule::Settings);
            self.add_step(ours, IndexStep::Configure);
        }
    }

    /// Takes their changes of the shadow tables unmodified, because our side has made none.
    fn take_rows(
        &mut self,
        ours: &VirtualTable,
        theirs: &VirtualTable,
        replaced: &mut Replacements,
    ) {
        for table in ours.storage.iter().chain(&theirs.storage) {
            replaced.rules.remove(&table.name);
        }
        self.plan
            .indexes
            .retain(|index| index.table != ours.table.name);
        self.add_step(ours, IndexStep::Reread);
    }

    /// Replaces the changes of shadow tables with hidden rowids by changes that carry those rowids.
    /// Without `ours`, the shadow tables start empty.
    fn keep_hidden_rowids(
        &mut self,
        ours: Option<&VirtualTable>,
        theirs: &VirtualTable,
        replaced: &mut Replacements,
    ) -> Result<()> {
        // The format for rows with a NULL key has the rowid first, and then all columns.
        let by_rowid = |table: &Arc<Table>| {
            Arc::new(Table {
                name: format!("{NULL_KEY_PREFIX}{}", table.name).into(),
                key: Vec::new(),
                ..(**table).clone()
            })
        };
        for table in theirs.storage_with_hidden_rowids() {
            let old = ours.and_then(|ours| ours.storage.iter().find(|old| old.sql == table.sql));
            if old.is_none() {
                self.plan.push_for_table("DELETE FROM", &table.name);
            }
            let columns = if old.is_some() {
                identity(table)
            } else {
                vec![None; table.columns.len()]
            };
            let pair = TableMatch {
                old: old.map(by_rowid),
                new: Some(by_rowid(table)),
                columns,
            };
            scan::append_table(
                self.ours,
                self.theirs,
                &pair,
                &mut self.plan.by_hidden_rowid,
            )?;
            replaced
                .rules
                .insert(table.name.clone(), ShadowRule::Dropped);
        }
        Ok(())
    }

    /// Plans to rebuild our external-content index if the merge makes it stale.
    fn index_of_other_table(
        &mut self,
        ours: &VirtualTable,
        theirs: Option<&VirtualTable>,
        their_index: TheirIndex,
    ) -> Result<()> {
        let changed_there = their_index == TheirIndex::Changed;
        let Content::External { table, .. } = &ours.content else {
            return Ok(());
        };
        // If the reverted versions have left the index of a view alone, so does their revert.
        let content_changed =
            (self.is_view(table) && !self.is_revert) || self.changed_there.contains(table);
        if !changed_there && !content_changed {
            return Ok(());
        }
        let is_complete = self.is_complete(ours, self.ours)?
            && match theirs {
                Some(theirs) => self.is_complete(theirs, self.theirs)?,
                None => true,
            };
        if is_complete {
            self.add_step(ours, IndexStep::Rebuild);
        } else if changed_there
            && self.is_pull
            && unmaintained_indexes(&self.schemas.ours).contains(&ours.table.name)
        {
            // No trigger maintains this index, and a clone must be able to pull. So report a
            // conflict that either policy resolves by a rebuild.
            self.plan.conflicts.push(Conflict::of_object(
                "table",
                &ours.table.name,
                INCOMPLETE,
                Policy::Abort,
            ));
            self.add_step(ours, IndexStep::Rebuild);
        } else if changed_there && theirs.is_some_and(|theirs| self.is_renumbered(theirs)) {
            self.refuse(ours, RENUMBERED);
        } else if changed_there {
            self.refuse(
                ours,
                "both branches changed it, and it indexes some of another table's rows",
            );
        }
        Ok(())
    }

    /// Returns true if their index refers to rowids that the merge does not preserve.
    fn is_renumbered(&self, index: &VirtualTable) -> bool {
        let Content::External { table, .. } = &index.content else {
            return false;
        };
        self.changed_there.contains(table) && index.has_loose_rowids(&self.schemas.theirs)
    }

    /// Returns true if `name` is a view, whose rows may change with any table.
    fn is_view(&self, name: &str) -> bool {
        let is_the_view = |row: &Arc<SchemaRow>| row.kind == "view" && row.name == name;
        self.schemas.ours.rows.iter().any(is_the_view)
    }

    /// Returns false if an external-content index is known not to cover exactly its table's rows.
    fn is_complete(&self, index: &VirtualTable, at: &Snapshot) -> Result<bool> {
        let Content::External { table, rowid } = &index.content else {
            return Ok(true);
        };
        let schema = maniac_history::schema_of(at)?;
        // The shadow table `_docsize` has a row for each indexed document.
        let (Some(table), Some(sizes)) = (schema.table(table), index.shadow("docsize")) else {
            return Ok(true);
        };
        let alias = table
            .rowid_alias
            .map(|column| table.columns[column].name.as_str());
        let by_rowid = rowid.as_ref().is_none_or(|name| {
            let mut rowid_names = alias.into_iter().chain(ROWID_NAMES);
            rowid_names.any(|rowid_name| name == rowid_name)
        });
        // The two can be compared only if the index uses the rowids of a stored table.
        if !table.is_tracked() || table.without_rowid || !by_rowid {
            return Ok(true);
        }
        Ok(read::rowids(at, table)? == read::rowids(at, sizes)?)
    }
}
