//! Defines the DDL steps by which a mirror follows a schema change, and redefines stored tables.

use std::collections::HashSet;

use super::{MirrorColumn, MirrorTable, Tables};
use crate::source::{SourceTable, Value};
use crate::sql::Name;

/// One DDL statement. Names are those in the mirror.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the variants are named after their statements")]
pub enum Step {
    Drop {
        table: Name,
    },
    RenameTable {
        from: Name,
        to: Name,
    },
    RenameColumn {
        table: Name,
        from: Name,
        to: Name,
    },
    DropColumn {
        table: Name,
        column: Name,
    },
    AddColumn {
        table: Name,
        column: MirrorColumn,
        default: Value,
    },
}

impl Step {
    /// Returns the name of the affected table before the step.
    pub fn table(&self) -> &Name {
        let (Step::Drop { table }
        | Step::RenameTable { from: table, .. }
        | Step::RenameColumn { table, .. }
        | Step::DropColumn { table, .. }
        | Step::AddColumn { table, .. }) = self;
        table
    }

    /// Returns the same step for another table.
    pub fn of_table(&self, other: Name) -> Step {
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
    pub fn changed(&self) -> Option<&Name> {
        match self {
            Step::AddColumn { .. } => None,
            _ => Some(self.table()),
        }
    }
}

/// Redefines the tables whose columns differ from the source's, and returns their source names.
/// That happens if another client has changed the stored column metadata, or after an upgrade.
pub fn renew(
    tables: &mut Tables,
    sources: &[SourceTable],
    define: impl Fn(&SourceTable) -> MirrorTable,
) -> HashSet<Name> {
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
            .map(|column| (column.source.as_str(), &column.declared));
        if source
            .columns
            .iter()
            .map(|column| (column.name.as_str(), &column.declared))
            .eq(stored)
        {
            continue;
        }
        let mut fresh = define(source);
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
            .find(|old| old.source.is_spelled(&column.source) && old.declared == column.declared);
        if let Some(former) = former {
            column.column_type = former.column_type;
            column.has_numeric_times = former.has_numeric_times;
            column.narrower.clone_from(&former.narrower);
        }
    }
}
