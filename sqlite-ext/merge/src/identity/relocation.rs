//! Moves rows to other ids, together with their references and their entries in indexes.

use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::{HostError, edit_draft};
use maniac_store::Snapshot;
use rusqlite::Connection;

use super::ids::NewIds;
use crate::apply::guard::SettingsGuard;
use crate::apply::{constraints, virtual_tables};
use crate::conflict::Policy;
use crate::error::{MergeError, Result};
use crate::planner::plan_relocation;
use crate::rules::Rules;
use crate::search;

/// Rows pass through ids from here on, so that they can exchange theirs. A REAL holds them exactly.
const TEMPORARY_IDS: i64 = (1 << 52) + (1 << 51);
/// The most ids in a statement.
const BATCH: usize = 500;

/// Returns a draft in which the rows have moved.
pub fn relocated(snapshot: &Snapshot, ids: &NewIds, rules: &Rules) -> Result<Snapshot> {
    if ids.is_empty() {
        return Ok(snapshot.clone());
    }
    edit_draft(snapshot, |db| {
        let _guard = SettingsGuard::new(db)?;
        relocate(db, snapshot, ids, rules)
    })
}

/// Moves rows in a connection that has the content of `snapshot`, and runs no triggers.
pub fn relocate(db: &Connection, snapshot: &Snapshot, ids: &NewIds, rules: &Rules) -> Result<()> {
    if ids.is_empty() {
        return Ok(());
    }
    let (mut plan, columns) =
        plan_relocation(snapshot, &constraints::read(db, snapshot, rules)?, ids.rows().collect())?;
    search::update::begin(db, &plan.searches)?;
    for (table, ids) in ids.tables() {
        let failed = |error| HostError::from(error).context(format!("cannot give rows of {table} their new ids"));
        let away = Vec::from_iter(ids.keys().copied().zip(TEMPORARY_IDS..));
        let back = Vec::from_iter((TEMPORARY_IDS..).zip(ids.values().copied()));
        for column in &columns[table] {
            let mut batches = away.chunks(BATCH).chain(back.chunks(BATCH));
            batches.try_for_each(|batch| db.execute_batch(&update(column, batch))).map_err(failed)?;
        }
        if db.prepare("SELECT 1 FROM main.sqlite_schema WHERE name = 'sqlite_sequence'")?.exists([])? {
            db.execute(
                "UPDATE main.sqlite_sequence SET seq = max(seq, ?) WHERE name = ?",
                (ids.values().max(), table),
            )?;
        }
    }
    virtual_tables::finish(db, "main", &plan.indexes, false)?;
    plan.refusals.extend(search::update::finish(db, &plan.searches, Policy::Abort)?);
    plan.refusals.pop().map_or(Ok(()), |conflict| {
        Err(MergeError::UnmatchedRows { table: conflict.table, reason: conflict.reason.unwrap_or_default() })
    })
}

/// Returns the statement that replaces ids in a column. One without affinity may hold them as text.
fn update((table, column): &(String, String), ids: &[(i64, i64)]) -> String {
    let (table, column) = (quote_identifier(table), quote_identifier(column));
    let cases =
        String::from_iter(ids.iter().map(|(old, new)| format!(" WHEN {old} THEN {new} WHEN '{old}' THEN '{new}'")));
    let old = Vec::from_iter(ids.iter().map(|(old, _)| format!("{old}, '{old}'"))).join(", ");
    format!("UPDATE OR ABORT main.{table} SET {column} = CASE {column}{cases} END WHERE {column} IN ({old})")
}
