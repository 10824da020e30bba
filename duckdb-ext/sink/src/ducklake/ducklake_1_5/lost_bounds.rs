//! Prevents a rewrite from corrupting column statistics.
//!
//! After a rewrite, DuckLake 1.5.5 recomputes a table's bounds from its files. If a column is
//! entirely NULL in one file, its bounds become unknown. The next insert mistakes the column for
//! empty and sets the bounds from its own rows. Queries then miss older rows or return wrong
//! values.
//!
//! DuckLake never recreates missing table-level statistics, so we delete those of columns with
//! NULLs before a rewrite. The per-file statistics, which queries use for pruning, are kept.

use crate::ducklake::connection::LakeConnection;
use maniac_model::error::Result;
use maniac_model::sql::{literal, sql};

/// Deletes the endangered statistics, unless `dry_run` is set.
pub fn prepare_rewrite(lake: &LakeConnection, table: &str, dry_run: bool) -> Result<()> {
    let (session, target) = (&lake.connection.session, &lake.connection.target);
    if !lake.faults.loses_bounds {
        return Ok(());
    }
    let catalog = target.metadata();
    if !dry_run {
        session.run(&sql!(
            "DELETE FROM {catalog}.ducklake_table_column_stats WHERE ifnull(contains_null::BOOLEAN, true) AND table_id IN \
             (SELECT table_id FROM {catalog}.ducklake_table AS t JOIN {catalog}.ducklake_schema AS s USING (schema_id) \
             WHERE t.end_snapshot IS NULL AND lower(s.schema_name) = lower({}) AND t.table_name = {})",
            literal(&target.schema),
            literal(table)
        ))?;
    }
    Ok(())
}
