//! Moves rows to other ids, together with their references and their entries in indexes.
//!
//! A merge does this so that a row has one id in all three versions.

use maniac_sql::{Name, sql};
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::{Connection, HostError, edit_draft};
use maniac_store::Snapshot;

use super::ids::NewIds;
use crate::apply::guard::SettingsGuard;
use crate::apply::virtual_tables;
use crate::conflict::Policy;
use crate::constraints;
use crate::error::{MergeError, Result};
use crate::planner::plan_relocation;
use crate::rules::Rules;
use crate::virtual_tables::search;

/// Rows pass through ids from here on, so that they can exchange theirs. A REAL holds them exactly.
const TEMPORARY_IDS: i64 = (1 << 52) + (1 << 51);

/// Returns a draft in which the rows have moved.
pub(crate) fn relocated(snapshot: &Snapshot, ids: &NewIds, rules: &Rules) -> Result<Snapshot> {
    if ids.is_empty() {
        return Ok(snapshot.clone());
    }
    edit_draft(snapshot, |db| {
        let _guard = SettingsGuard::new(db)?;
        relocate(db, snapshot, ids, rules)
    })
}

/// Moves rows in a connection that has the content of `snapshot`, and runs no triggers.
pub(crate) fn relocate(
    db: &Connection,
    snapshot: &Snapshot,
    ids: &NewIds,
    rules: &Rules,
) -> Result<()> {
    if ids.is_empty() {
        return Ok(());
    }
    // `columns` has, for each table, its id column and all columns that refer to it.
    let (mut plan, columns) = plan_relocation(
        snapshot,
        &constraints::read(db, snapshot, rules)?,
        rules,
        ids.rows().collect(),
    )?;
    // Start to collect the keys of changed rows, for the full-text indexes that follow them.
    search::update::begin(db, &plan.searches)?;
    for (table, ids) in ids.tables() {
        let with_context = |error| {
            HostError::from(error).context(format!("cannot give rows of {table} their new ids"))
        };
        let away = Vec::from_iter(ids.keys().copied().zip(TEMPORARY_IDS..));
        let back = Vec::from_iter((TEMPORARY_IDS..).zip(ids.values().copied()));
        update(db, &columns[table], &away).map_err(with_context)?;
        update(db, &columns[table], &back).map_err(with_context)?;

        // AUTOINCREMENT must not assign the new ids again.
        if db
            .prepare("SELECT 1 FROM main.sqlite_schema WHERE name = 'sqlite_sequence'")?
            .exists([])?
        {
            db.execute(
                "UPDATE main.sqlite_sequence SET seq = max(seq, ?) WHERE name = ?",
                (ids.values().max(), table),
            )?;
        }
    }

    // Rebuild the other indexes.
    virtual_tables::finish(db, "main", &plan.indexes, &[])?;
    plan.refusals
        .extend(search::update::finish(db, &plan.searches, Policy::Abort)?);
    // An index that cannot follow the rows makes the whole move fail.
    if let Some(conflict) = plan.refusals.pop() {
        return Err(MergeError::UnmatchedRows {
            table: conflict.table,
            reason: conflict.reason.unwrap_or_default(),
        });
    }
    Ok(())
}

/// Replaces ids in columns. A column without affinity may hold an id as text, so both forms are
/// replaced.
/// `columns` are pairs of table and column, and `ids` pairs of old and new id.
fn update(db: &Connection, columns: &[(Name, Name)], ids: &[(i64, i64)]) -> rusqlite::Result<()> {
    db.execute_batch(
        "CREATE TEMP TABLE IF NOT EXISTS maniac_ids(old PRIMARY KEY, new) WITHOUT ROWID",
    )?;
    let mut insert =
        db.prepare("INSERT INTO temp.maniac_ids VALUES (?1, ?2), (?1 || '', ?2 || '')")?;
    for &pair in ids {
        insert.execute(pair)?;
    }
    for (table, column) in columns {
        let table = quote_identifier(table);
        let column = quote_identifier(column);
        db.execute_batch(&sql!(
            "UPDATE OR ABORT main.{table} SET {column} = (SELECT new FROM temp.maniac_ids WHERE old = +{table}.{column}) \
             WHERE {column} IN (SELECT +old FROM temp.maniac_ids)"
        ))?;
    }
    search::update::drop_temp_table(db, "maniac_ids")
}
