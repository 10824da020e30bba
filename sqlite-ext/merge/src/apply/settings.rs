//! Merges the database header's fields and the AUTOINCREMENT counters.

use maniac_sql::sql;
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::Connection;

use crate::conflict::Policy;
use crate::planner::MergePlan;

/// Writes the merged values. Must be called after all rows are applied.
pub(crate) fn finish(db: &Connection, plan: &MergePlan, policy: Policy) -> rusqlite::Result<()> {
    // These are their values of the fields that both sides have changed.
    let conflicting = if policy == Policy::Theirs {
        &plan.conflicting_numbers[..]
    } else {
        &[]
    };
    for (name, number) in plan.numbers.iter().chain(conflicting) {
        db.execute_batch(&sql!("PRAGMA main.{name} = {number}"))?;
    }
    for (table, counter) in &plan.counters {
        let table = table.as_str();
        // `None` means that the table has no counter after the merge.
        let Some(counter) = counter else {
            db.execute("DELETE FROM main.sqlite_sequence WHERE name = ?1", [table])?;
            continue;
        };
        // One side may have lowered the counter below a row that the other side brings.
        let counter = largest_id(db, plan, table)?.map_or(*counter, |id| id.max(*counter));

        // `sqlite_sequence` has no unique key, so an upsert is not possible.
        let update = "UPDATE main.sqlite_sequence SET seq = ?2 WHERE name = ?1 AND seq IS NOT ?2";
        db.execute(update, (table, counter))?;
        let insert = "INSERT INTO main.sqlite_sequence(name, seq) SELECT ?1, ?2 \
                      WHERE NOT EXISTS (SELECT 1 FROM main.sqlite_sequence WHERE name = ?1)";
        db.execute(insert, (table, counter))?;
    }
    Ok(())
}

/// Returns the largest INTEGER PRIMARY KEY of a merged table, or `None` if it has no rows.
fn largest_id(db: &Connection, plan: &MergePlan, name: &str) -> rusqlite::Result<Option<i64>> {
    let Some((table, id)) = plan
        .tables
        .table(name)
        .and_then(|table| Some((table, table.rowid_alias?)))
    else {
        return Ok(None);
    };
    let column = quote_identifier(&table.columns[id].name);
    let sql = sql!("SELECT max({column}) FROM main.{}", quote_identifier(name));
    db.query_row(&sql, [], |row| row.get(0))
}
