//! Refuses a merge in which new rows of one side lack a NOT NULL column of the other.

use maniac_changeset::{Op, Target};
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
    let mut required = Vec::new();
    let mut conflicts = Vec::new();
    for MergedTable {
        table,
        from_ours,
        from_theirs,
    } in decisions
        .iter()
        .filter_map(|decision| decision.merged.as_ref())
    {
        let is_shared = |n: usize| from_ours[n].is_some() && from_theirs[n].is_some();
        if (0..table.columns.len()).any(is_shared) {
            let added = table
                .changeset_columns()
                .filter(|(n, column)| column.not_null && !is_shared(*n));
            required.extend(added.map(|(_, column)| (&table.name[..], &column.name[..])));
        }
    }
    let changesets = [
        &plan.changes,
        &plan.appended,
        &plan.replayed,
        &plan.appended_replayed,
    ];
    for changes in changesets.into_iter().filter(|_| !required.is_empty()) {
        changes.for_each(&mut |header, change| {
            let Some(new) = change.new.filter(|_| change.op == Op::Insert) else { return };
            let table = Target::of(&header).table;
let names = columns(&plan.tables, &header);
            let mut missing =
                names.iter().zip(new.values()).filter(|(_, value)| value.as_ref().is_some_and(|value| value.is_null()));
            if let Some((column, _)) = missing.find(|(name, _)| required.contains(&(table, name))) {
                let reason = Some(format!(
                    "new rows of \"{table}\" lack a value for the NOT NULL column \"{column}\" (give one with the rule \
                     'default'{})",
                    if plan.is_undo { "" } else { ", or run the same migration on both branches first" }
                ));
                let mut declared = plan.tables.table(table).into_iter().flat_map(|table| &table.columns);
                let is_text = declared.any(|known| known.name == *column && known.affinity == Affinity::Text);
                let conflict = Conflict {
                    reason,
                    ..Conflict::of_change(Kind::Constraint, row(table, &names, &header, &change), None)
                };
                conflicts.push(
                    conflict.advising(
                        &format!("{table}.{column}"),
                        &Rule::Default(if is_text { "''" } else { "0" }.into()),
                    ),
                );
            }
        })?;
    }
    Ok(conflicts)
}
