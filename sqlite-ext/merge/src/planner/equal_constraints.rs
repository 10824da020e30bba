//! Decides whether the rows of both sides satisfy the constraints of the merged schema.

use std::collections::BTreeMap;

use maniac_sqlite_format::{Schema, has_keyword, same_statement};

use super::lineages::Schemas;
use super::plan::MergePlan;

/// Returns true if no table is dropped, and those of both sides have equal definitions and unique
/// indexes.
pub fn has_equal_constraints(Schemas { ours, theirs, .. }: &Schemas, plan: &MergePlan) -> bool {
    let (here, there) = (definitions(ours, theirs), definitions(theirs, ours));
    plan.schema_conflicts.is_empty()
        && plan.renamed.is_empty()
        && plan.overwritten.is_empty()
        && theirs
            .tables
            .iter()
            .all(|table| table.name.starts_with("sqlite_") || plan.tables.table(&table.name).is_some())
        && here.keys().eq(there.keys())
        && here.values().zip(there.values()).all(|(here, there)| same_statement(here, there))
}

/// Returns the SQL of the tables that `other` has too and of their unique indexes, by name.
fn definitions<'s>(schema: &'s Schema, other: &Schema) -> BTreeMap<String, &'s str> {
    let shared = schema.rows.iter().filter(|row| other.table(&row.table_name).is_some());
    let definitions = shared.filter_map(|row| {
        let sql = row.sql.as_deref()?;
        (row.kind == "table" || row.kind == "index" && has_keyword(sql, "unique"))
            .then(|| (row.name.to_ascii_lowercase(), sql))
    });
    definitions.collect()
}
