//! Keeps a rewrite from leaving wrong statistics, which queries trust.
//!
//! After a rewrite DuckLake 1.5.5 computes a table's least and greatest values anew from those of its files. If one file has
//! nothing but NULL in a column, it takes them for unknown; the next insert takes unknown for none, and sets them to its own.
//! Queries then miss older rows, or show other numbers in them.
//!
//! A column without such statistics never gets any, as one that was added later. So those with NULLs lose theirs beforehand.
//! The statistics of each file stay, by which queries pass over files.

use crate::error::Result;
use crate::schema::quote_text;
use crate::target::lake::applied_version;
use crate::target::lake::connection::LakeConnection;

/// Says whether a table may be rewritten, and makes it so unless that is a dry run.
pub fn prepare_rewrite(lake: &LakeConnection, table: &str, dry_run: bool) -> Result<bool> {
    let (session, target) = (&lake.connection.session, &lake.connection.target);
    if !lake.faults.loses_bounds {
        return Ok(true);
    }
    let Some(place) = applied_version::metadata(session, target) else {
        let table = target.table(table);
        let whole = format!("SELECT count(*) FROM {table} WHERE COLUMNS(*) IS NOT NULL");
        return Ok(session.value(&format!("SELECT 'no NULL' FROM {table} HAVING count(*) = ({whole})"))?.is_some());
    };
    if !dry_run {
        session.run(&format!(
            "DELETE FROM {place}.ducklake_table_column_stats WHERE ifnull(contains_null::BOOLEAN, true) AND table_id IN \
             (SELECT table_id FROM {place}.ducklake_table AS t JOIN {place}.ducklake_schema AS s USING (schema_id) \
             WHERE t.end_snapshot IS NULL AND lower(s.schema_name) = lower({}) AND t.table_name = {})",
            quote_text(&target.schema),
            quote_text(table)
        ))?;
    }
    Ok(true)
}
