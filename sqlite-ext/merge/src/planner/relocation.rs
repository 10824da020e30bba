//! Finds all that must follow when rows of one snapshot move to other ids.
//!
//! That is the columns that refer to the rows, and the virtual tables that index them.

use std::collections::{HashMap, HashSet};

use maniac_diff::match_tables;
use maniac_sql::Name;
use maniac_store::Snapshot;

use super::diff::Schemas;
use super::matching::lineages::lineages;
use super::plan::{MergePlan, Renumbered};
use super::rows::searches::SearchInputs;
use super::schema::tables::Decision;
use crate::constraints::{Constraints, id_column};
use crate::error::Result;
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::spool::Spool;
use crate::three_way::{Pair, ThreeWay};
use crate::virtual_tables::content::{Content, virtual_tables};
use crate::virtual_tables::index_step::{Index, IndexStep};
use crate::virtual_tables::triggers::feeds;

/// For each table with moved rows, the tables and columns that hold its ids.
pub(crate) type IdColumns = HashMap<String, Vec<(Name, Name)>>;

/// Returns the steps for the indexes, and the columns to update.
pub(crate) fn plan_relocation(
    snapshot: &Snapshot,
    constraints: &Constraints,
    rules: &Rules,
    rows: Vec<Renumbered>,
) -> Result<(MergePlan, IdColumns)> {
    let schema = schema_of(snapshot)?;

    // Find the full-text indexes as for a merge in which neither side has changed anything.
    let unchanged = Spool::default();
    let lineages = lineages(
        &schema,
        match_tables(&schema, &schema),
        match_tables(&schema, &schema),
    );
    let searches = SearchInputs {
        is_upgraded: false,
        rules,
        schemas: &Schemas {
            base: schema.clone(),
            ours: schema.clone(),
            theirs: schema.clone(),
        },
        snapshots: ThreeWay::from_fn(|_| snapshot),
        changes: Pair::from_fn(|_| &unchanged),
        lineages: &lineages,
        decisions: &Vec::from_iter(lineages.iter().map(Decision::ours)),
    }
    .find()?;

    let mut plan = MergePlan::default();
    let mut id_columns = IdColumns::new();
    // The remaining indexes are handled below.
    let mut indexes = virtual_tables(&schema);
    indexes.retain(|name, _| !searches.contains(name));
    for name in HashSet::<&String>::from_iter(rows.iter().map(|row| &row.table)) {
        // `referring` returns the id column, and all that refer to it through any foreign keys.
        let mut columns = schema
            .table(name)
            .and_then(|table| id_column(table))
            .map_or_else(Vec::new, |id| constraints.referring(id));
        for column in columns.clone() {
            let Some(table) = schema.table(&column.0) else {
                continue;
            };
            // If a referring column is its table's own id, the rows of that table move too.
            let is_id = id_column(table) == Some(column);
            if is_id {
                let moved = rows.iter().filter(|row| row.table == *name);
                plan.renumbered.extend(moved.map(|row| Renumbered {
                    table: table.name.to_string(),
                    ..*row
                }));
            }

            // An index with external content is rebuilt. Any other that has the table's ids gets
            // the new ones like a referring column.
            for (name, index) in &indexes {
                match &index.content {
                    Content::External { table: content, .. }
                        if *content == table.name || feeds(&schema, rules, table, name) =>
                    {
                        plan.indexes.push(Index {
                            table: name.clone(),
                            step: IndexStep::Rebuild,
                        });
                    }
                    _ if !is_id || !feeds(&schema, rules, table, name) => {}
                    // The first column of an R-Tree is its id.
                    Content::Entries { columns: names, .. } => {
                        columns.push((name.clone(), Name::from(&names[0])))
                    }
                    _ => columns.push((name.clone(), "rowid".into())),
                }
            }
        }
        id_columns.insert(name.clone(), columns);
    }

    searches.add_to(&mut plan);
    for index in &mut plan.searches {
        // Each document comes from the one version, as that of a row which only we have inserted.
        index.versions = ThreeWay {
            base: None,
            ours: index.versions.ours.take(),
            theirs: None,
        };
    }
    Ok((plan, id_columns))
}
