//! Tracks the space that deleted rows occupy in native tables.
//!
//! DuckDB 1.5 never reclaims that space while a table has a primary key (2.0 does at a checkpoint).
//! Every update that is not in place leaves a dead row, so a busy table would grow without bound. A
//! table is rebuilt once it has more dead rows than live ones, at a small amortized cost per
//! change.

use std::collections::HashMap;

use crate::Connection;
use crate::netting::NetTable;
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::sql::sql;

/// The number of dead rows that never triggers a rebuild, however small the table is.
const TOLERATED_DEAD_ROWS: u64 = 500_000;

/// Row counts by mirror table name.
#[derive(Debug, Default)]
pub struct Bloat {
    tables: HashMap<String, RowCounts>,
}

#[derive(Clone, Copy, Debug, Default)]
struct RowCounts {
    /// The dead rows at the last count, plus deletions since then.
    dead: u64,
    /// The live rows at the last count, adjusted for changes since then.
    live: u64,
    /// Rows whose long strings were overwritten in place. The old strings occupy space until a
    /// checkpoint, and no query can measure that.
    overwritten: u64,
}

impl RowCounts {
    fn with(self, changes: &NetTable) -> RowCounts {
        let deleted = changes.deleted() as u64;
        let inserted = changes.inserted() as u64;
        RowCounts {
            dead: self.dead + deleted,
            live: (self.live + inserted).saturating_sub(deleted),
            ..self
        }
    }

    fn are_bloated(self) -> bool {
        self.dead.max(self.overwritten) > self.live.max(TOLERATED_DEAD_ROWS)
    }
}

impl Bloat {
    /// Accounts for pending changes. Returns true if the table should be rebuilt instead.
    pub fn count(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        changes: &NetTable,
    ) -> Result<bool> {
        let counted = self.tables.get(&table.name).copied();
        if counted.is_none() && changes.deleted() == 0 {
            return Ok(false);
        }
        let mut rows = counted.unwrap_or_default();
        if counted.is_none() || rows.with(changes).are_bloated() {
            rows = count_rows(connection, table, rows)?;
        }
        rows = rows.with(changes);
        self.tables.insert(table.name.clone(), rows);
        Ok(rows.are_bloated())
    }

    /// Counts rows of a table whose long texts are overwritten.
    pub fn overwrite(&mut self, table: &str, rows: u64) {
        if let Some(counted) = self.tables.get_mut(table) {
            counted.overwritten += rows;
        }
    }

    /// Discards the estimates and counts the table. Returns its live rows if it is bloated.
    pub fn recount(&mut self, connection: &Connection, table: &MirrorTable) -> Result<Option<u64>> {
        let counted = self.tables.remove(&table.name).unwrap_or_default();
        let rows = count_rows(connection, table, counted)?;
        Ok(rows.are_bloated().then_some(rows.live))
    }

    /// Returns the estimated live rows, or 0 if no update or deletion has caused a count yet.
    pub fn rows(&self, table: &str) -> u64 {
        self.tables.get(table).map_or(0, |rows| rows.live)
    }

    /// Discards the counts of a table that was recreated.
    pub fn forget(&mut self, table: &str) {
        self.tables.remove(table);
    }
}

/// Counts the live rows, and derives the dead rows from gaps in DuckDB's rowids. Keeps the previous
/// estimate if no rowid is available.
fn count_rows(
    Connection {
        session, target, ..
    }: &Connection,
    table: &MirrorTable,
    counted: RowCounts,
) -> Result<RowCounts> {
    // A user column named `rowid` shadows DuckDB's pseudocolumn.
    let hidden = table
        .output_columns()
        .iter()
        .any(|(name, _)| name.eq_ignore_ascii_case("rowid"));
    let rowid_end = if hidden {
        "NULL::VARCHAR"
    } else {
        "(max(rowid) + 1)::VARCHAR"
    };
    let rows = session.query(&sql!(
        "SELECT count(*)::VARCHAR, {rowid_end} FROM {}",
        target.table(&table.name)
    ))?;
    let number = |index: usize| rows.first()?.get(index)?.as_ref()?.parse::<u64>().ok();
    let live = number(0).unwrap_or(0);
    Ok(RowCounts {
        dead: number(1).map_or(counted.dead, |rowid_end| rowid_end.saturating_sub(live)),
        live,
        ..counted
    })
}
