//! Counts the dead rows in the backing table of a native step.
//!
//! DuckDB frees deleted rows only at a checkpoint, and 1.5 does not free them in a table with an
//! index. A lake's maintenance compacts its own tables.

use super::table::single_row;
use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::sql::{Sql, sql};

/// This many dead rows fit into the first segment of a table, so they take no memory of their own.
const TOLERATED_DEAD_ROWS: u64 = 256;

/// Tracks the *dead* rows of a backing table: deleted rows that still take space.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Bloat {
    /// The rows that were deleted or overwritten, and that still occupy space.
    pub dead: u64,
    /// The live rows at the last count.
    live: Option<u64>,
}

impl Bloat {
    /// Returns true if over a third of the rows are dead. Call this outside a transaction.
    pub(crate) fn is_due(
        &mut self,
        session: &Session,
        table: impl FnOnce() -> Sql,
    ) -> Result<bool> {
        // Count the table only if it has never been counted, or if the estimate says that it is
        // due.
        if self.dead == 0 || (self.live.is_some() && !self.is_excessive()) {
            return Ok(false);
        }
        // Dead rows from before the mirror was attached were never counted. Estimate them from the
        // gaps in the rowids.
        let counts = sql!(
            "SELECT count(*)::VARCHAR, (max(rowid) + 1 - count(*))::VARCHAR FROM {}",
            table()
        );
        let mut row = single_row(session, &counts)?;
        let live = row.get()?;
        let gaps = row.optional()?.unwrap_or(0);
        *self = Bloat {
            dead: self.dead.max(gaps),
            live: Some(live),
        };
        Ok(self.is_excessive())
    }

    fn is_excessive(self) -> bool {
        self.dead > TOLERATED_DEAD_ROWS.max(self.live.unwrap_or(0) / 2)
    }
}
