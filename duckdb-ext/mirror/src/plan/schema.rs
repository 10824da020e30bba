//! Plans the schema changes of one commit.
//!
//! ```text
//!   the table's existing rows stay as they are    ALTER TABLE, or nothing
//!   they change, or the target cannot alter it    the table is dropped and loaded
//!   its mapping no longer fits                    the table stops; other tables continue
//! ```
//!
//! The source determines which new table corresponds to which old one, because the commit's row
//! changes depend on that.

use std::sync::Arc;

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{MirrorTable, NextSchema, Step, keep_widened};
use maniac_model::source::{Commit, SourceTable, TableChange};
use maniac_model::sql::Name;

use super::alter::{self, Alteration};
use super::planner::{AlteredTable, Planner};
use super::recovery::{FailedMappings, Recovery};
use super::steps::SchemaStep;
use crate::state::mapper::Successors;
use crate::state::stopped::ErrorView;

/// A table that exists after a commit which has created or changed it.
struct Redefinition<'c> {
    source: &'c SourceTable,
    /// The new definition, if the table has a mapping.
    mapped: Option<MirrorTable>,
    /// The table before the commit, unless it is new to the mirror or had stopped.
    former: Option<Arc<MirrorTable>>,
    /// The way in which the batch has altered the table before this commit.
    earlier: Option<AlteredTable>,
    /// Set if the table does not exist in the target, and so must be loaded.
    load: Option<ReloadReason>,
}

impl Planner<'_> {
    /// Plans the schema changes of a commit that follows the version `previous`.
    pub(super) fn follow_schema(
        &mut self,
        commit: &Commit,
        previous: Version,
        recovery: &Recovery,
    ) -> Result<()> {
        let all_changes = commit.schema.as_deref().unwrap_or_default();
        if all_changes.is_empty() {
            return Ok(());
        }
        let proved = self.proved_renames(all_changes, previous, commit.version)?;
        let mut successors = self.follow_lineage(commit, &proved, previous)?;
        let mut changes = self.selected_changes(all_changes);
        self.end_evolutions_of_renamed(&changes);
        successors.splice(..0, successors_in(&self.selected_changes(&proved)));
        successors.splice(..0, successors_in(&changes));
        // Keeping the former tables makes the next change copy them all, so only a rename does it.
        let has_renames = successors.iter().any(|(old, new)| !old.is_spelled(new));
        let tables_before_renames = has_renames.then(|| self.tables.clone());

        // A table that one commit drops and recreates has two changes. The drop must come first.
        changes.sort_by_key(|change| change.after.is_some());
        changes.retain(|change| {
            let has_stopped = self.stop_if_failed(change, recovery.failed_mappings());
            // If a table has changed and its mapping has not failed, a stopped copy is obsolete.
            if !has_stopped && let Some(before) = &change.before {
                self.drop_stopped(before);
            }
            !has_stopped
        });
        self.reserve_existing_names(&changes);

        let mut redefinitions = self.take_changed_tables(&changes)?;
        for redefinition in &mut redefinitions {
            self.alter_or_drop(redefinition, recovery);
        }
        // New names are claimed after all old ones are released. Those that the user chose come
        // first.
        redefinitions.sort_by_key(|redefinition| redefinition.mapped.is_none());
        for redefinition in redefinitions {
            self.load_if_absent(redefinition);
        }

        if let Some(before) = tables_before_renames {
            self.rename_in_views(&before, &successors);
        }
        Ok(())
    }

    /// Treats a table as dropped if the mirror does not take it under its new name.
    pub(super) fn selected_changes(&self, changes: &[TableChange]) -> Vec<TableChange> {
        let selection = &self.options.selection;
        let mut selected = changes.to_vec();
        for change in &mut selected {
            change
                .after
                .take_if(|table| !self.mapper.lineage().selects(selection, table));
        }
        selected
    }

    /// Takes the lineage and the mappings through a commit that follows the version `previous`.
    /// `proved` are the renames that the commit does not show as such.
    fn follow_lineage(
        &mut self,
        commit: &Commit,
        proved: &[TableChange],
        previous: Version,
    ) -> Result<Successors> {
        let rules = self.options.admission_rules();
        if !self.mapper.keeps_lineage(rules.selection) {
            return Ok(Vec::new());
        }
        self.mapper
            .start_lineage(rules.selection, || self.facts.source_tables(previous))?;
        let changes = commit.schema.as_deref().unwrap_or_default();
        let next = NextSchema {
            tables: &self.facts.source_tables(commit.version)?,
            renames: &[changes, proved].concat(),
            commit: Some(commit),
        };
        Ok(self.mapper.follow(rules, next, previous))
    }

    /// Returns the renames that `changes` show as a dropped and a created table, as a merge does,
    /// or a commit that stands for several.
    fn proved_renames(
        &self,
        changes: &[TableChange],
        from: Version,
        at: Version,
    ) -> Result<Vec<TableChange>> {
        let mut dropped = Vec::new();
        let mut created = Vec::new();
        for change in changes {
            match (&change.before, &change.after) {
                (Some(name), None) => dropped.push(name),
                (None, Some(table)) => created.push(table),
                _ => {}
            }
        }
        if dropped.is_empty() || created.is_empty() || from >= at {
            return Ok(Vec::new());
        }

        let mut renames = self.facts.source_renames(from, at)?;
        renames.retain(|rename| match (&rename.before, &rename.after) {
            (Some(name), Some(table)) => dropped.contains(&name) && created.contains(&table),
            _ => false,
        });
        Ok(renames)
    }

    /// Stops a changed table, and returns true, if its mapping has failed in an earlier attempt.
    fn stop_if_failed(&mut self, change: &TableChange, failed_mappings: &FailedMappings) -> bool {
        let Some(SourceTable { name, .. }) = &change.after else {
            return false;
        };
        let Some(cause) = failed_mappings.get(name) else {
            return false;
        };
        let version = self.before.version;
        match &change.before {
            Some(before) => {
                self.mapper
                    .stop(&mut self.tables, version, [before, name], cause);
                if before != name {
                    self.rename_stopped(before, name);
                }
            }
            None if self.mapper.mappings().get(name).is_some() => self.stop(name, cause),
            // A new table that is held back does not inherit the rows of an earlier table with the
            // same name.
            None => self.mapper.set_stopped(name, None, cause),
        }
        true
    }

    /// Gives a stopped table its new source name in the mirror too, which frees the former one.
    fn rename_stopped(&mut self, before: &Name, after: &Name) {
        let Some(from) = self.mapper.stopped()[after].table.clone() else {
            return;
        };
        let has_own_name = self.mapper.mapping_of(after).target.is_some();
        if has_own_name || !self.tables.names().is_free(after) || self.exists_in_target(after) {
            return;
        }
        self.tables.names().keep(after);
        self.mapper.name_stopped(after, after.clone());

        if let Some(view) = self.mapper.error_views_mut().get_mut(&from) {
            // The old view is dropped, and its rows stay where they are.
            let renamed = ErrorView::to_create(view.rows.take());
            self.mapper.error_views_mut().insert(after.clone(), renamed);
            self.drop_table(&from);
            return;
        }
        let step = Step::RenameTable {
            from: from.clone(),
            to: after.clone(),
        };
        let tables = &self.before.tables;
        let former = tables.position(before).map(|index| &tables[index]);
        if former.is_some_and(|former| self.supports(&from, former, &step)) {
            self.tables.names().release(&from);
            self.schema.push(SchemaStep::Table(step));
        } else {
            self.drop_table(&from);
        }
    }

    /// Keeps new or renamed tables from taking the name of another table, such as an ended history.
    fn reserve_existing_names(&mut self, changes: &[TableChange]) {
        for TableChange { before, after } in changes {
            let Some(SourceTable { name, .. }) = after else {
                continue;
            };
            let has_new_name = before.as_deref() != Some(name.as_str());
            if has_new_name && self.tables.names().is_free(name) && self.exists_in_target(name) {
                self.tables.names().keep(name);
            }
        }
    }

    /// Returns true if the target has a table of this name, which no schema step removes.
    fn exists_in_target(&self, name: &str) -> bool {
        let is_removed = |step: &SchemaStep| match step {
            SchemaStep::Table(Step::Drop { table } | Step::RenameTable { from: table, .. }) => {
                table == name
            }
            _ => false,
        };
        self.facts.columns(name).is_some() && !self.schema.iter().any(is_removed)
    }

    /// Takes all changed tables out of the mirror, because they may swap names. Drops those that
    /// the source has dropped, and returns the others. The drops must be first among `changes`.
    fn take_changed_tables<'c>(
        &mut self,
        changes: &'c [TableChange],
    ) -> Result<Vec<Redefinition<'c>>> {
        let mut redefinitions = Vec::new();
        let mut dropped = Vec::new();
        for change in changes {
            let before = change.before.as_ref();
            let former = before.and_then(|name| self.tables.take(name));
            let earlier = before.and_then(|name| self.altered.remove(name));
            let mut load = before.and_then(|name| self.loads.remove(name));

            let Some(source) = &change.after else {
                match former {
                    Some(former) if load.is_some() => self.tables.names().release(&former.name),
                    Some(former) => self.drop_table(&former.name),
                    None => {}
                }
                dropped.extend(before);
                continue;
            };
            if former.is_none() && before.is_some_and(|name| self.before.mapper.is_stopped(name)) {
                load = Some(ReloadReason::Restart);
            } else if former.is_none() {
                // A migration rebuilds a table by dropping it and creating another with its name.
                let is_rebuilt = dropped.contains(&&source.name);
                load = Some(if is_rebuilt {
                    ReloadReason::SchemaChange
                } else {
                    ReloadReason::NewTable
                });
            }

            let renamed = former
                .as_ref()
                .map(|former| alter::with_new_source_names(former, source));
            let mapped = self.map(source, renamed.as_ref())?;
            redefinitions.push(Redefinition {
                source,
                mapped,
                former,
                earlier,
                load,
            });
        }
        Ok(redefinitions)
    }

    /// Alters an existing table in place. If that is impossible, drops it and sets its `load`.
    fn alter_or_drop(&mut self, redefinition: &mut Redefinition<'_>, recovery: &Recovery) {
        let Some(former) = &redefinition.former else {
            return;
        };
        // A table that is still waiting to be loaded has nothing to alter.
        if redefinition.load.is_some() {
            self.tables.names().release(&former.name);
            return;
        }
        let mut altered = redefinition.earlier.take().unwrap_or_else(|| AlteredTable {
            stored: former.clone(),
            steps: Vec::new(),
        });

        let mapped = redefinition.mapped.as_ref();
        let alteration = alter::in_place(
            former,
            redefinition.source,
            mapped,
            self.tables.names(),
            self.facts.target(),
        );
        let is_supported = |step| {
            !recovery.is_alter_refused() && self.supports(&altered.stored.name, former, step)
        };
        let reason = match alteration {
            Some(Alteration { table, steps }) if steps.iter().all(is_supported) => {
                self.tables.names().release(&former.name);
                self.tables.names().keep(&table.name);
                self.schema
                    .extend(steps.iter().cloned().map(SchemaStep::Table));
                altered.steps.extend(steps);
                self.altered.insert(table.source.clone(), altered);
                self.tables.add(table);
                return;
            }
            Some(_) => ReloadReason::AlterUnsupported,
            None => ReloadReason::SchemaChange,
        };
        self.drop_table(&former.name);
        redefinition.load = Some(reason);
    }

    /// Returns true if the target can apply a step to `table`, whose name there is `stored_name`.
    fn supports(&self, stored_name: &Name, table: &MirrorTable, step: &Step) -> bool {
        if !self.facts.can_alter(stored_name) {
            return false;
        }
        match step {
            Step::AddColumn { .. } => true,
            // DuckDB refuses any other change of a table that has a secondary index.
            _ if table.has_indexes() => false,
            // A reject identifies its row by a JSON object with the names of the key's columns.
            Step::RenameColumn { from, .. } => {
                let is_of_key = table.key_columns().any(|key| key.name == *from);
                !is_of_key || !self.facts.may_have_rejects(stored_name)
            }
            _ => true,
        }
    }

    /// Adds a table that has not been altered in place.
    fn load_if_absent(&mut self, redefinition: Redefinition<'_>) {
        let Some(reason) = redefinition.load else {
            return;
        };
        let table = match redefinition.mapped {
            Some(mapped) => MirrorTable {
                name: self.tables.names().claim(&mapped.name),
                ..mapped
            },
            None => {
                let mut table = self.unmapped(redefinition.source);
                // The table probably still has the values that needed wider types. The unused
                // columns of a mapped table are VARCHAR for another reason.
                if let Some(former) = redefinition.former
                    && former.projection.is_none()
                {
                    keep_widened(&former, &mut table);
                }
                table
            }
        };
        self.add_load(table, reason);
    }
}

/// Returns the old and the new source name of each table that exists on both sides of its change.
pub(super) fn successors_in(changes: &[TableChange]) -> Successors {
    let names =
        |change: &TableChange| Some((change.before.clone()?, change.after.as_ref()?.name.clone()));
    changes.iter().filter_map(names).collect()
}
