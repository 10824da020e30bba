//! Plans the DDL by which a mirror follows a schema change.
//!
//! Renamed tables and added, dropped or renamed columns become ALTER statements. Any other change,
//! such as a new key or type, reloads the table.
//!
//! The source determines which new table corresponds to which old one, because the commit's row
//! changes depend on that. Columns are matched by name, or by position and type if renamed.
//!
//! - A *mapping* is the user's rule that selects, renames or computes a table's columns, and
//!   filters its rows.
//! - A table's *projection* is its mapping, resolved against its columns. An unmapped table has
//!   none.
//! - To *widen* a column is to give it a type that holds all its values, which needs a reload of
//!   its table.
//! - A *target* is the database and the schema that hold a mirror's tables.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::{ColumnType, MirrorColumn, MirrorTable, Names, Tables};
use crate::source::{SourceTable, TableChange, Value};

/// One DDL statement. Names are those in the mirror.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the variants are named after their statements")]
pub enum Step {
    Drop {
        table: String,
    },
    RenameTable {
        from: String,
        to: String,
    },
    RenameColumn {
        table: String,
        from: String,
        to: String,
    },
    DropColumn {
        table: String,
        column: String,
    },
    AddColumn {
        table: String,
        column: MirrorColumn,
        default: Value,
    },
}

impl Step {
    /// Returns the name of the affected table before the step.
    pub fn table(&self) -> &str {
        let (Step::Drop { table }
        | Step::RenameTable { from: table, .. }
        | Step::RenameColumn { table, .. }
        | Step::DropColumn { table, .. }
        | Step::AddColumn { table, .. }) = self;
        table
    }

    /// Returns the same step for another table.
    pub fn of_table(&self, other: String) -> Step {
        let mut step = self.clone();
        let (Step::Drop { table }
        | Step::RenameTable { from: table, .. }
        | Step::RenameColumn { table, .. }
        | Step::DropColumn { table, .. }
        | Step::AddColumn { table, .. }) = &mut step;
        *table = other;
        step
    }

    /// Returns the table if the step changes or removes existing columns. Adding a column does not.
    pub fn changed(&self) -> Option<&str> {
        match self {
            Step::AddColumn { .. } => None,
            _ => Some(self.table()),
        }
    }
}

/// Applies a commit's schema changes to `tables`, and returns the DDL steps in order.
///
/// - `copies` receives the lower-case source names of tables that must be reloaded. They are absent
///   from the target until all commits of the batch have been planned.
/// - `mapped` holds the new definitions of mapped tables, by the same names. Such a table is
///   reloaded if its output changes.
/// - `refused` returns true for a table that must be reloaded instead of altered.
/// - `reserved` lists names that new columns must not get.
pub fn plan(
    tables: &mut Tables,
    copies: &mut HashSet<String>,
    changes: &[TableChange],
    mapped: &HashMap<String, MirrorTable>,
    refused: &dyn Fn(&MirrorTable) -> bool,
    reserved: &Names,
) -> Vec<Step> {
    let mut steps = Vec::new();

    // All tables are removed first, because they may swap names.
    let mut before: Vec<Option<FormerTable>> = Vec::new();
    for change in changes {
        before.push(FormerTable::take(tables, copies, change));
    }
    for (before, change) in before.iter().zip(changes) {
        if let Some(before) = before
            && change.after.is_none()
        {
            before.drop(tables, &mut steps);
        }
    }

    // Alter each remaining table if possible. Otherwise drop it, so that it is loaded again.
    let mut copied = Vec::new();
    for (before, change) in before.iter().zip(changes) {
        let Some(after) = &change.after else { continue };
        // The table is new to the mirror, so it must be loaded.
        let Some(before) = before else {
            copied.push((None, after));
            continue;
        };
        // `followed` holds the ALTER steps and the new definition, or `None` for a reload.
        let followed = match (mapped.get(&after.name.to_ascii_lowercase()), &before.table) {
            // A table that is still waiting to be loaded has nothing to alter.
            _ if !before.in_target => None,
            (None, table) if table.projection.is_none() => {
                follow(table, after, tables.names(), reserved)
            }
            // A mapped table stays as it is if the change does not affect its rows.
            (Some(mapped_table), table) if mapped_table.has_same_output(table) => Some((
                Vec::new(),
                MirrorTable {
                    name: table.name.clone(),
                    ..mapped_table.clone()
                },
            )),
            // The table has gained or lost its mapping, or the mapping's output has changed.
            _ => None,
        };
        // `refused` only forbids ALTER statements, so it does not matter if there are none.
        match followed.filter(|(steps, _)| steps.is_empty() || !refused(&before.table)) {
            Some((statements, table)) => {
                if table.name != before.table.name {
                    tables.names().release(&before.table.name);
                    tables.names().claim(&table.name);
                }
                steps.extend(statements);
                tables.add(table);
            }
            None => {
                before.drop(tables, &mut steps);
                copied.push((Some(&before.table), after));
            }
        }
    }

    // New names are claimed after all old ones are released. Names that the user chose come first.
    copied.sort_by_key(|(_, after)| !mapped.contains_key(&after.name.to_ascii_lowercase()));
    for (before, after) in copied {
        let key = after.name.to_ascii_lowercase();
        let table = match mapped.get(&key) {
            Some(mapped_table) => MirrorTable {
                name: tables.names().claim(&mapped_table.name),
                ..mapped_table.clone()
            },
            None => {
                let mut table = MirrorTable::of_source(after, tables.names(), reserved);
                // A mapped table's unused columns are VARCHAR, which must not be inherited as a
                // widening.
                if let Some(before) = before
                    && before.projection.is_none()
                {
                    // The reloaded table probably still has the values that needed the wider types.
                    keep_widened(before, &mut table);
                }
                table
            }
        };
        copies.insert(key);
        tables.add(table);
    }
    steps
}

/// A table as it was before the commit that changed it.
struct FormerTable {
    table: Arc<MirrorTable>,
    /// False if the table is still waiting to be loaded.
    in_target: bool,
}

impl FormerTable {
    /// Removes the changed table from `tables` and from `copies`, if the mirror has it.
    fn take(
        tables: &mut Tables,
        copies: &mut HashSet<String>,
        change: &TableChange,
    ) -> Option<FormerTable> {
        let table = tables.take(change.before.as_deref()?)?;
        let awaits_load = copies.remove(&table.source.to_ascii_lowercase());
        Some(FormerTable {
            table,
            in_target: !awaits_load,
        })
    }

    /// Releases the table's name, and adds a step that drops the table if it has been created.
    fn drop(&self, tables: &mut Tables, steps: &mut Vec<Step>) {
        tables.names().release(&self.table.name);
        if self.in_target {
            steps.push(Step::Drop {
                table: self.table.name.clone(),
            });
        }
    }
}

/// Returns the ALTER steps and the new definition, or `None` if the table must be reloaded.
fn follow(
    before: &MirrorTable,
    table: &SourceTable,
    names: &Names,
    reserved: &Names,
) -> Option<(Vec<Step>, MirrorTable)> {
    if before.key_is_rowid != table.key_is_rowid || before.key.len() != table.key.len() {
        return None;
    }
    let mut after = before.clone();
    let mut steps = Vec::new();

    // Follow a rename of the table.
    if before.source != table.name {
        after.source.clone_from(&table.name);
        // Names ignore case, so a rename that changes only the case needs no statement.
        if !same(&before.name, &table.name) {
            if !names.is_free(&table.name) {
                // Another table still has the name, as in a swap, so reload this one.
                return None;
            }
            after.name.clone_from(&table.name);
            steps.push(Step::RenameTable {
                from: before.name.clone(),
                to: after.name.clone(),
            });
        }
    }

    // Follow renamed, added or dropped columns. A mixture of those needs a reload.
    let name = after.name.clone();
    let is_at = |column: &MirrorColumn, index: usize| {
        table
            .columns
            .get(index)
            .is_some_and(|new| new.name == column.source && new.declared == column.declared)
    };
    let same_prefix = after
        .columns
        .iter()
        .enumerate()
        .take_while(|(index, column)| is_at(column, *index))
        .count();
    // With as many columns as before, only renames are possible. With more, the old columns must be
    // a prefix of the new ones.
    if table.columns.len() == after.columns.len() {
        for (index, new) in table.columns.iter().enumerate().skip(same_prefix) {
            if new.declared != after.columns[index].declared {
                return None;
            }
            if new.name == after.columns[index].source {
                continue;
            }
            // If the name belonged to another column, the columns were reordered.
            let is_reordered = before.columns.iter().any(|column| {
                same(&column.source, &new.name) && column.source != after.columns[index].source
            });
            if is_reordered {
                return None;
            }
            let mut column_names = after.column_names(reserved);
            let column = &mut after.columns[index];
            column.source.clone_from(&new.name);
            if !same(&column.name, &new.name) {
                let to = column_names.claim(&new.name);
                let from = std::mem::replace(&mut column.name, to.clone());
                steps.push(Step::RenameColumn {
                    table: name.clone(),
                    from,
                    to,
                });
            }
        }
    } else if same_prefix == after.columns.len() {
        for new in &table.columns[same_prefix..] {
            let mut column = MirrorColumn {
                source: new.name.clone(),
                name: after.column_names(reserved).claim(&new.name),
                declared: new.declared.clone(),
                column_type: ColumnType::of_declared(&new.declared),
                ..MirrorColumn::default()
            };
            // The existing rows get the default, so reload unless that is known and fits the type.
            let default = new.default.clone()?;
            super::typed_literal(&default, column.column_type)?;
            column.has_numeric_times = column.is_numeric_time(&default);
            steps.push(Step::AddColumn {
                table: name.clone(),
                column: column.clone(),
                default,
            });
            after.columns.push(column);
        }
    } else {
        // The only remaining case is that columns were dropped.
        let mut index = 0;
        let mut remaining = Vec::new();
        for column in &after.columns {
            if is_at(column, index) {
                index += 1;
                remaining.push(column.clone());
            } else {
                steps.push(Step::DropColumn {
                    table: name.clone(),
                    column: column.name.clone(),
                });
            }
        }
        // A new column that matches no old one means that more has happened than drops.
        if index != table.columns.len() {
            return None;
        }
        after.columns = remaining;
    }

    // The key must consist of the same columns as before.
    let key_names = |table: &MirrorTable, key: &[usize]| -> Vec<Option<String>> {
        key.iter()
            .map(|index| table.columns.get(*index).map(|column| column.name.clone()))
            .collect()
    };
    // A key at the same positions is the same key, even if its columns were renamed.
    let renamed_key = table.columns.len() == before.columns.len() && before.key == table.key;
    if !renamed_key && key_names(before, &before.key) != key_names(&after, &table.key) {
        return None;
    }
    after.key.clone_from(&table.key);
    Some((steps, after))
}

/// Redefines the tables whose columns differ from the source's, and returns their source names.
/// That happens if another client has changed the stored column metadata, or after an upgrade.
pub fn renew(tables: &mut Tables, sources: &[SourceTable], reserved: &Names) -> HashSet<String> {
    let mut renewed = HashSet::new();
    for source in sources {
        // A source table that the mirror does not have is skipped.
        let Some(index) = tables.position(&source.name) else {
            continue;
        };
        let table = &tables[index];
        let stored = table
            .columns
            .iter()
            .map(|column| (&column.source, &column.declared));
        if source
            .columns
            .iter()
            .map(|column| (&column.name, &column.declared))
            .eq(stored)
        {
            continue;
        }
        // The table keeps its name in the mirror, so it claims one only from a throwaway set.
        let mut fresh = MirrorTable::of_source(source, &mut Names::default(), reserved);
        keep_widened(table, &mut fresh);
        fresh.name.clone_from(&table.name);
        renewed.insert(fresh.source.clone());
        tables.add(fresh);
    }
    renewed
}

/// Carries widened types over to a reloaded table, which probably still has the values that needed
/// them.
pub fn keep_widened(before: &MirrorTable, copy: &mut MirrorTable) {
    for column in &mut copy.columns {
        let former = before
            .columns
            .iter()
            .find(|old| old.source == column.source && old.declared == column.declared);
        if let Some(former) = former {
            column.column_type = former.column_type;
            column.has_numeric_times = former.has_numeric_times;
            column.narrower.clone_from(&former.narrower);
        }
    }
}

/// Compares names as SQLite does.
fn same(a: &str, b: &str) -> bool {
    a.eq_ignore_ascii_case(b)
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
