//! Merges the database header's fields and the AUTOINCREMENT counters.

use rusqlite::Connection;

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
        db.execute_batch(&format!("PRAGMA main.{name} = {number}"))?;
    }
    for (table, counter) in &plan.counters {
        // `None` means that the table has no counter after the merge.
        let Some(counter) = counter else {
            db.execute("DELETE FROM main.sqlite_sequence WHERE name = ?1", [table])?;
            continue;
        };
        // `sqlite_sequence` has no unique key, so an upsert is not possible.
        let update = "UPDATE main.sqlite_sequence SET seq = ?2 WHERE name = ?1 AND seq IS NOT ?2";
        db.execute(update, (table, counter))?;
        let insert = "INSERT INTO main.sqlite_sequence(name, seq) SELECT ?1, ?2 \
                      WHERE NOT EXISTS (SELECT 1 FROM main.sqlite_sequence WHERE name = ?1)";
        db.execute(insert, (table, counter))?;
    }
    Ok(())
}
