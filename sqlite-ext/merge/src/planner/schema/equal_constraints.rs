//! Decides whether the rows of both sides satisfy the constraints of the merged schema.
//!
//! Only then can a policy resolve every violation, because it can always fall back to the rows of
//! the side that it prefers.

use std::collections::BTreeMap;

use maniac_sql::Name;
use maniac_sqlite_format::{Schema, same_statement};

use crate::planner::diff::Schemas;
use crate::planner::matching::lineages::Lineage;
use crate::planner::plan::MergePlan;

/// Returns true if the tables that both sides have are equal in their names, definitions and unique
/// indexes, and if no foreign key loses its parent table.
pub(crate) fn has_equal_constraints(
    Schemas { ours, theirs, .. }: &Schemas,
    lineages: &[Lineage],
    plan: &MergePlan,
) -> bool {
    // Our changes are replayed only on a table that was refilled for another definition.
    if plan.replayed.rows() > 0 {
        return false;
    }

    let mut shared = lineages
        .iter()
        .filter_map(|lineage| lineage.ours.as_ref().zip(lineage.theirs.as_ref()));
    if shared.any(|(ours, theirs)| !ours.table.name.is_spelled(&theirs.table.name)) {
        return false;
    }

    let mut dropped = ours
        .tables
        .iter()
        .chain(&theirs.tables)
        .filter(|table| plan.tables.table(&table.name).is_none());
    let is_referenced = |name: &str| plan.tables.tables.iter().any(|child| child.refers_to(name));
    if dropped.any(|table| is_referenced(&table.name)) {
        return false;
    }

    let here = definitions(ours, theirs, plan);
    let there = definitions(theirs, ours, plan);
    here.keys().eq(there.keys())
        && here
            .values()
            .zip(there.values())
            .all(|(here, there)| same_statement(here, there))
}

/// Returns the SQL of the tables that are shared with `other` and of their unique indexes, by name.
fn definitions<'s>(
    schema: &'s Schema,
    other: &Schema,
    plan: &MergePlan,
) -> BTreeMap<&'s Name, &'s str> {
    // The rows of a table with the rule 'local' are not merged, so its constraints do not matter.
    let is_shared = |table: &str| other.table(table).is_some() && !plan.rules.is_local(table);
    let definitions = schema
        .rows
        .iter()
        .filter(|row| is_shared(&row.table_name))
        .filter_map(|row| {
            let sql = row.sql.as_deref()?;
            let is_constraint = row.kind == "table" || row.is_unique_index();
            is_constraint.then_some((&row.name, sql))
        });
    definitions.collect()
}
