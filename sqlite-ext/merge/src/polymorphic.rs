//! Withholds the advice to renumber rows whose ids a polymorphic reference may hold.
//!
//! No rule says which rows of such a column refer to a table. They would keep the old id, and so
//! pass to the other side's row.
//!
//! A polymorphic reference is a column that holds ids of several tables, beside another column that
//! names the table. A conflict's advice is a list of rules, each as `target=rule`.

use std::collections::{BTreeMap, BTreeSet};

use maniac_store::Snapshot;

use crate::column_names::polymorphic_references;
use crate::conflict::Conflict;
use crate::error::Result;
use crate::planner::{MergePlan, changes};
use crate::rules::Rule;
use crate::schema_cache::schema_of;

/// Replaces the advice of each such conflict by a reason, and returns copies of these conflicts.
/// `mover` is the side whose rows would get new ids.
pub(crate) fn withhold_renumbering(
    plan: &mut MergePlan,
    base: &Snapshot,
    mover: &Snapshot,
) -> Result<Vec<Conflict>> {
    let renumber = format!("={}", Rule::Renumber);
    let advised_table = |conflict: &Conflict| {
        let table = conflict.rules.first()?.strip_suffix(&renumber)?;
        Some(table.to_owned())
    };
    if plan
        .conflicts
        .iter()
        .all(|conflict| advised_table(conflict).is_none())
    {
        return Ok(Vec::new());
    }

    let mut columns_by_table = BTreeMap::new();
    for (column, ids) in written_ids(plan, base, mover)? {
        for conflict in &plan.conflicts {
            // Rows do not usually refer to their own table in this way, and such a table, as a log
            // or a list of tags, often has colliding ids itself. So its own column does not count.
            if let Some(table) = advised_table(conflict)
                && !column.starts_with(&format!("{}.", conflict.table))
                && conflict.id().is_some_and(|id| ids.contains(&id))
            {
                columns_by_table.insert(table, column.clone());
            }
        }
    }

    let mut withheld = Vec::new();
    for conflict in &mut plan.conflicts {
        if let Some(table) = advised_table(conflict)
            && let Some(column) = columns_by_table.get(&table)
        {
            conflict.rules.clear();
            conflict.reason = Some(format!(
                "two rows of \"{table}\" have one id, which {column} may hold beside the ids of other tables (if it \
                 refers only to \"{table}\", give the rules {table}=renumber and {column}=references {table}; if it \
                 never does, give only the first; otherwise give one row another id yourself)"
            ));
            withheld.push(conflict.clone());
        }
    }
    Ok(withheld)
}

/// Returns the ids that `mover` has written to each polymorphic `table.column` without a rule.
fn written_ids(
    plan: &MergePlan,
    base: &Snapshot,
    mover: &Snapshot,
) -> Result<BTreeMap<String, BTreeSet<i64>>> {
    let schema = schema_of(mover)?;
    let mut references = Vec::new();
    for (table, field) in polymorphic_references(&schema) {
        let columns = Vec::from_iter(table.changeset_columns().map(|(_, column)| &column.name));
        if !plan.rules.is_reference(&table.name, columns[field]) {
            // A record may begin with the rowid, so count from its end.
            references.push((&table.name, columns[field], columns.len() - field));
        }
    }

    let mut written = BTreeMap::<_, BTreeSet<_>>::new();
    if references.is_empty() {
        return Ok(written);
    }
    let (changes, _) = changes(base, mover)?;
    changes.for_each(&mut |header, change| {
        for (table, column, from_end) in &references {
            if *table != header.name {
                continue;
            }
            let value = change
                .new
                .and_then(|new| new.values().nth(header.columns() - from_end)?);
            // Such a column often holds its ids as text.
            let id =
                value.and_then(|value| value.as_integer().or_else(|| value.as_str()?.parse().ok()));
            written
                .entry(format!("{table}.{column}"))
                .or_default()
                .extend(id);
        }
    })?;
    Ok(written)
}
