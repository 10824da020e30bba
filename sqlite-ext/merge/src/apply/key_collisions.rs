//! Finds rows whose foreign key would silently refer to another row after a merge.
//!
//! If both branches insert different rows under one key, only one row survives. The rows that refer
//! to the losing row would still satisfy their foreign key, but would belong to the winning row.

use std::collections::BTreeSet;

use maniac_history::JsonObject;
use maniac_sql::{Joined, Name, Sql, sql};
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::{Connection, ForeignKey, base_value, sql_value};
use rusqlite::params_from_iter;

use crate::conflict::{Conflict, Kind};
use crate::planner::{KeyCollision, MergePlan};

/// One branch before the merge.
pub(crate) struct BranchKeys<'s> {
    pub db: &'s Connection,
    pub keys: Vec<ForeignKey>,
    /// Returns the name that the table of a collision has on this branch.
    pub table: fn(&KeyCollision) -> &str,
}

/// A row that refers to a key that both branches have inserted.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ReferringRow {
    table: String,
    /// The row's own key, as JSON.
    key: String,
    /// The index in [`MergePlan::collisions`].
    collision: usize,
}

/// Lists the rows of `loser` that survive the merge and refer to a row that does not.
pub(crate) fn misplaced_rows(
    plan: &MergePlan,
    loser: &BranchKeys<'_>,
    winner: &BranchKeys<'_>,
) -> rusqlite::Result<Vec<Conflict>> {
    let conflicting: BTreeSet<_> = plan
        .conflicts
        .iter()
        .map(|row| (&row.table, &row.key))
        .collect();
    let winning = references(winner, &plan.collisions)?;
    let mut conflicts = Vec::new();
    for row in references(loser, &plan.collisions)? {
        let collision = &plan.collisions[row.collision];
        // If the winner has the same referring row, it already belongs to the winning parent. That
        // does not hold for an id that SQLite has chosen on each side: it names two different
        // parents, whose children are different rows even if they have one key and equal values.
        let is_on_both_sides = winning.contains(&row) && !collision.is_automatic_id;
        // A row that is a conflict itself is decided by the policy.
        if is_on_both_sides || conflicting.contains(&(&row.table, &row.key)) {
            continue;
        }
        let parent = (loser.table)(collision);
        let reason = format!(
            "both branches inserted the key that it refers to into \"{parent}\"; give that row another key on one branch"
        );
        conflicts.push(Conflict::new(
            Kind::ForeignKey,
            &row.table,
            row.key,
            Some(reason),
        ));
    }
    Ok(conflicts)
}

/// Returns the rows of one branch that refer to one of the collisions.
fn references(
    side: &BranchKeys<'_>,
    collisions: &[KeyCollision],
) -> rusqlite::Result<BTreeSet<ReferringRow>> {
    let mut referring = BTreeSet::new();
    for parent in collisions.iter().map(side.table).collect::<BTreeSet<_>>() {
        // Order the columns by their position in the key, as the values of a collision are.
        let parent_key = key_columns(side.db, parent, "pk")?;
        let is_parent: Vec<Sql> = parent_key
            .iter()
            .map(|column| sql!("p.{} = ?", quote_identifier(column)))
            .collect();
        for ForeignKey { child, columns, .. } in side.keys.iter().filter(|key| key.parent == parent)
        {
            let equal = |(position, (from, to)): (usize, &(Name, Option<Name>))| {
                // A foreign key that names no parent columns refers to the primary key.
                let to = to
                    .as_deref()
                    .or(parent_key.get(position).map(String::as_str))?;
                Some(sql!(
                    "p.{} = c.{}",
                    quote_identifier(to),
                    quote_identifier(from)
                ))
            };
            let join: Vec<Sql> = columns.iter().enumerate().filter_map(equal).collect();
            // These columns only describe the row, so they are in the table's order.
            let key = key_columns(side.db, child, "cid")?;
            let selected: Vec<Sql> = key
                .iter()
                .map(|column| sql!("c.{}", quote_identifier(column)))
                .collect();
            let selected = selected.iter().joined(", ");
            let condition = join.iter().chain(&is_parent).joined(" AND ");
            let parents = quote_identifier(parent);
            let children = quote_identifier(child);
            let mut query = side.db.prepare(&sql!(
                "SELECT {selected} FROM main.{parents} p, main.{children} c WHERE {condition}"
            ))?;

            for (n, collision) in collisions.iter().enumerate() {
                if (side.table)(collision) != parent {
                    continue;
                }
                let mut rows =
                    query.query(params_from_iter(collision.key.iter().map(sql_value)))?;
                while let Some(row) = rows.next()? {
                    let mut json = JsonObject::default();
                    for (at, name) in key.iter().enumerate() {
                        json.add(name, &base_value(row.get_ref_unwrap(at)));
                    }
                    referring.insert(ReferringRow {
                        table: child.to_string(),
                        key: json.finish(),
                        collision: n,
                    });
                }
            }
        }
    }
    Ok(referring)
}

/// Returns the columns of a table's primary key, or all columns if it has none.
/// `order` is the column of `table_info` to sort by.
fn key_columns(db: &Connection, table: &str, order: &'static str) -> rusqlite::Result<Vec<String>> {
    let columns = "main.pragma_table_info(?1, 'main')";
    let sql = sql!(
        "SELECT name FROM {columns} WHERE pk OR NOT (SELECT max(pk) FROM {columns}) ORDER BY {order}"
    );
    db.prepare(&sql)?
        .query_map([table], |row| row.get(0))?
        .collect()
}
