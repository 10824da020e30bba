//! Tracks the space that deleted rows occupy in native tables.
//!
//! DuckDB 1.5 never reclaims that space while a table has a primary key (2.0 does at a checkpoint).
//! Every update that is not in place leaves a dead row, so a busy table would grow without bound. A
//! table is rebuilt once its dead rows take more bytes than its live ones, at a small amortized
//! cost per changed byte. Bytes are those of the uncompressed values.

use std::collections::HashMap;

use crate::Connection;
use crate::netting::NetTable;
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::source::Value;
use maniac_model::sql::{Joined, Name, Sql, ident, sql};

/// The bytes of dead rows that never trigger a rebuild, however small the table is.
const TOLERATED_DEAD_BYTES: u64 = 4 << 20;
/// The same for rows that were overwritten in place, which take memory but no disk space.
const TOLERATED_OVERWRITTEN_ROWS: u64 = 500_000;
/// The bytes that each value counts as, in addition to those of a text, a blob or a list.
const VALUE_BYTES: u64 = 8;
/// The size of a larger table's rows is measured in a sample of about this many.
const SAMPLE_ROWS: u64 = 20_000;

/// The estimates of each table, by its name in the mirror.
///
/// A *dead* row is a deleted one that still takes space, and a table with too many is *bloated*.
#[derive(Debug, Default)]
pub(crate) struct Bloat {
    tables: HashMap<Name, Usage>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    /// The dead rows at the last count, plus deletions since then.
    dead: u64,
    /// The live rows at the last count, adjusted for changes since then.
    live: u64,
    /// The mean size of a live row at the last count.
    live_row_bytes: u64,
    /// The rows that batches have written since the table was created or attached.
    written: u64,
    /// The size of those rows.
    written_bytes: u64,
    /// Rows whose long strings were overwritten in place. The old strings occupy space until a
    /// checkpoint, and no query can measure that.
    overwritten: u64,
}

impl Usage {
    /// Returns the estimates as they will be once `changes` are written.
    fn after(mut self, changes: &NetTable) -> Usage {
        let deleted = changes.deleted() as u64;
        self.dead += deleted;
        self.live = (self.live + changes.inserted() as u64).saturating_sub(deleted);
        for row in changes.rows() {
            self.written += 1;
            self.written_bytes += row.iter().map(bytes_of).sum::<u64>();
        }
        self
    }

    fn is_bloated(self) -> bool {
        // Dead rows cannot be measured. They were either like the live rows, or like those that
        // pass through the table now, so assume the larger of the two.
        let written_row_bytes = self.written_bytes / self.written.max(1);
        let dead_bytes = self
            .dead
            .saturating_mul(self.live_row_bytes.max(written_row_bytes));
        let live_bytes = self.live.saturating_mul(self.live_row_bytes);
        dead_bytes > live_bytes.max(TOLERATED_DEAD_BYTES)
            || self.overwritten > self.live.max(TOLERATED_OVERWRITTEN_ROWS)
    }
}

fn bytes_of(value: &Value) -> u64 {
    match value {
        Value::Text(bytes) | Value::Blob(bytes) => VALUE_BYTES + bytes.len() as u64,
        _ => VALUE_BYTES,
    }
}

impl Bloat {
    /// Accounts for pending changes. Returns true if the table should be rebuilt instead.
    pub(crate) fn count(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        changes: &NetTable,
    ) -> Result<bool> {
        let estimate = self.tables.get(&table.name).copied();
        // Inserts leave no dead rows, so a table is not measured before its first update or
        // deletion.
        if estimate.is_none() && changes.deleted() == 0 {
            return Ok(false);
        }
        let before = estimate.unwrap_or_default();
        let mut usage = before.after(changes);
        // The estimate counts updates in place as deletions, so a query must confirm any bloat.
        if estimate.is_none() || usage.is_bloated() {
            usage = measure(connection, table, before)?.after(changes);
        }
        self.tables.insert(table.name.clone(), usage);
        Ok(usage.is_bloated())
    }

    /// Counts rows of a table whose long texts are overwritten.
    pub(crate) fn overwrite(&mut self, table: &Name, rows: u64) {
        if let Some(usage) = self.tables.get_mut(table) {
            usage.overwritten += rows;
        }
    }

    /// Discards the estimates and counts the table. Returns its live rows if it is bloated.
    pub(crate) fn recount(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
    ) -> Result<Option<u64>> {
        let estimate = self.tables.remove(&table.name).unwrap_or_default();
        let usage = measure(connection, table, estimate)?;
        Ok(usage.is_bloated().then_some(usage.live))
    }

    /// Returns the estimated live rows, or 0 if no update or deletion has caused a count yet.
    pub(crate) fn rows(&self, table: &Name) -> u64 {
        self.tables.get(table).map_or(0, |usage| usage.live)
    }

    /// Discards the counts of a table that was recreated.
    pub(crate) fn forget(&mut self, table: &Name) {
        self.tables.remove(table);
    }
}

/// Counts and measures the live rows, and derives the dead rows from gaps in DuckDB's rowids. Keeps
/// the estimates that the table cannot confirm.
fn measure(connection: &Connection, table: &MirrorTable, estimate: Usage) -> Result<Usage> {
    let name = connection.target.table(&table.name);
    let columns = table.output_columns();
    let mut usage = Usage {
        live: connection.session.count(&name)?,
        ..estimate
    };

    // A user column named `rowid` shadows DuckDB's pseudocolumn, so such a table keeps its
    // estimate of dead rows.
    let is_rowid_shadowed = columns.iter().any(|(column, _)| *column == "rowid");
    if !is_rowid_shadowed {
        let rowid_end = number(connection, &sql!("max(rowid) + 1 FROM {name}"))?;
        if let Some(rowid_end) = rowid_end {
            usage.dead = rowid_end.saturating_sub(usage.live);
        }
    }

    let sizes = columns
        .iter()
        .map(|(column, data_type)| size_of_column(column, data_type));
    let mean_size = sql!("avg({})::UBIGINT FROM {name}", sizes.joined(" + "));
    let mut row_bytes = None;
    if usage.live > SAMPLE_ROWS {
        // DuckDB samples whole vectors, which is cheap. If the sample happens to be empty, the
        // whole table is measured below.
        let percent = Sql::unchecked(format!(
            "{:.9}",
            100.0 * SAMPLE_ROWS as f64 / usage.live as f64
        ));
        row_bytes = number(
            connection,
            &sql!("{mean_size} TABLESAMPLE {percent} PERCENT (system)"),
        )?;
    }
    if row_bytes.is_none() {
        row_bytes = number(connection, &mean_size)?;
    }
    usage.live_row_bytes = row_bytes.unwrap_or(estimate.live_row_bytes);
    Ok(usage)
}

/// Returns an expression for the bytes of a column's value.
fn size_of_column(column: &str, data_type: &Sql) -> Sql {
    let column = ident(column);
    let length = match data_type.as_str() {
        "VARCHAR" | "JSON" => sql!("strlen({column})"),
        "BLOB" => sql!("octet_length({column})"),
        // Each element of a list counts as four bytes.
        list if list.ends_with(']') => sql!("4 * len({column})"),
        _ => return sql!("{VALUE_BYTES}"),
    };
    sql!("{VALUE_BYTES} + ifnull({length}, 0)")
}

/// Runs a query for one number, given without its SELECT. Returns `None` for NULL.
fn number(connection: &Connection, query: &Sql) -> Result<Option<u64>> {
    connection
        .session
        .parsed_value(&sql!("SELECT (SELECT {query})::VARCHAR"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bloat_follows_bytes_and_not_rows() {
        let usage = |dead, live, live_row_bytes, written_row_bytes| Usage {
            dead,
            live,
            live_row_bytes,
            written: 1,
            written_bytes: written_row_bytes,
            overwritten: 0,
        };
        for (case, usage, is_bloated) in [
            ("a queue of large jobs", usage(1600, 1500, 8000, 8000), true),
            (
                "fewer dead jobs than live ones",
                usage(1400, 1500, 8000, 8000),
                false,
            ),
            (
                "a small table of small rows",
                usage(100_000, 10, 16, 16),
                false,
            ),
            (
                "large rows pass among many small ones",
                usage(3000, 1_000_000, 16, 8000),
                true,
            ),
            ("a purge without new rows", usage(1000, 10, 8000, 0), true),
        ] {
            assert_eq!(usage.is_bloated(), is_bloated, "{case}");
        }
    }
}
