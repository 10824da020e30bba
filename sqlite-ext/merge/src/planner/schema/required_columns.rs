//! Refuses a merge in which new rows of one side lack a NOT NULL column of the other.

use maniac_changeset::{Change, Op, TableHeader, Target};
use maniac_history::{columns, row};
use maniac_sqlite_format::Affinity;

use super::columns::MergedTable;
use super::tables::Decision;
use crate::conflict::{Conflict, Kind};
use crate::error::Result;
use crate::planner::plan::MergePlan;
use crate::rules::Rule;

/// Returns a conflict for each such row. A policy could only discard it.
pub(crate) fn incomplete_rows(decisions: &[Decision], plan: &MergePlan) -> Result<Vec<Conflict>> {
    // Find the NOT NULL columns that only one side of a shared table has.
    let mut required = Vec::new();
    let mut conflicts = Vec::new();
    for decision in decisions {
        let Some(MergedTable {
            table,
            from_ours,
            from_theirs,
        }) = &decision.merged
        else {
            continue;
        };
        let is_shared = |n: usize| from_ours[n].is_some() && from_theirs[n].is_some();
        // A table without any shared column comes from one side alone, so its rows are complete.
        if (0..table.columns.len()).any(is_shared) {
            let added = table
                .changeset_columns()
                .filter(|(n, column)| column.not_null && !is_shared(*n));
            required.extend(added.map(|(_, column)| (&table.name[..], &column.name[..])));
        }
    }
    if required.is_empty() {
        return Ok(conflicts);
    }

    let changesets = [
        &plan.changes,
        &plan.appended,
        &plan.replayed,
        &plan.appended_replayed,
    ];
    for changes in changesets {
        changes.for_each(&mut |header, change| {
            conflicts.extend(missing_value(plan, &required, &header, &change));
        })?;
    }
    Ok(conflicts)
}

/// Returns a conflict if a change inserts NULL into one of the `required` tables and columns.
fn missing_value(
    plan: &MergePlan,
    required: &[(&str, &str)],
    header: &TableHeader<'_>,
    change: &Change<'_>,
) -> Option<Conflict> {
    if change.op != Op::Insert {
        return None;
    }
    let new = change.new?;
    let table = Target::of(header).table;
    let names = columns(&plan.tables, header);
    let (column, _) = names.iter().zip(new.values()).find(|(name, value)| {
        value.as_ref().is_some_and(|value| value.is_null()) && required.contains(&(table, name))
    })?;

    let reason = Some(format!(
        "new rows of \"{table}\" lack a value for the NOT NULL column \"{column}\" (give one with the rule \
                     'default'{})",
        if plan.is_undo {
            ""
        } else {
            ", or run the same migration on both branches first"
        }
    ));
    let mut declared = plan
        .tables
        .table(table)
        .into_iter()
        .flat_map(|table| &table.columns);
    let is_text =
        declared.any(|declared| declared.name == *column && declared.affinity == Affinity::Text);
    // The advice needs an example of a default, so choose one of the column's type.
    let default = if is_text { "''" } else { "0" };
    let conflict = Conflict {
        reason,
        ..Conflict::of_change(Kind::Constraint, row(table, &names, header, change), None)
    };
    Some(conflict.advising(&format!("{table}.{column}"), &Rule::Default(default.into())))
}
