//! Prevents long strings from corrupting column statistics.
//!
//! A file has no bounds for a column if its minimum or maximum is a non-ASCII string of more than
//! 256 bytes, or contains NUL. DuckLake 1.5.5 then clears the table's bounds too. The next insert
//! mistakes the column for empty (as in `lost_bounds`), and filters miss all older rows. We
//! therefore delete the statistics of such a column before inserting.

use crate::Connection;
use maniac_model::error::Result;
use maniac_model::sql::{Joined, literal, sql};

/// Tracks the columns whose statistics have no bounds.
#[derive(Default)]
pub struct UnknownBounds {
    /// A hash of those columns at the last check. Most are not text columns of this mirror and are
    /// never removed, so the hash avoids examining them again.
    seen: Option<String>,
}

impl UnknownBounds {
    /// Deletes the statistics of the mirror's unbounded text columns. Returns true if there were
    /// any.
    pub fn remove(&mut self, Connection { session, target, .. }: &Connection) -> Result<bool> {
        let catalog = target.metadata();
        let unknown = sql!("FROM {catalog}.ducklake_table_column_stats WHERE min_value IS NULL AND max_value IS NULL");
        let seen = session.value(&sql!("SELECT sum(hash(table_id * 65536 + column_id))::VARCHAR {unknown}"))?;
        if seen == self.seen {
            return Ok(false);
        }
        let texts = session.query(&sql!(
            "SELECT table_id::VARCHAR, column_id::VARCHAR FROM (SELECT table_id, column_id {unknown}) \
             JOIN {catalog}.ducklake_column AS c USING (table_id, column_id) JOIN {catalog}.ducklake_table AS t USING (table_id) \
             JOIN {catalog}.ducklake_schema AS s USING (schema_id) \
             WHERE c.column_type IN ('varchar', 'blob', 'json') AND c.end_snapshot IS NULL AND t.end_snapshot IS NULL \
             AND lower(s.schema_name) = lower({})",
            literal(&target.schema)
        ))?;
        let column = |row: &Vec<Option<String>>| {
            let id = |index: usize| row[index].as_ref()?.parse::<i64>().ok();
            Some(sql!("table_id = {} AND column_id = {}", id(0)?, id(1)?))
        };
        for columns in texts.iter().filter_map(column).collect::<Vec<_>>().chunks(100) {
            session.run(&sql!("DELETE {unknown} AND ({})", columns.iter().joined(" OR ")))?;
        }
        self.seen = seen;
        Ok(!texts.is_empty())
    }
}
