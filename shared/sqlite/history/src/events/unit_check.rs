//! Stops the events where the size of a number would give it the wrong unit.
//!
//! SQLite does not declare whether the integers in a column of times are seconds or milliseconds,
//! so change events guess that from their size. `EventTable::guessed_times` lists those columns.

use maniac_base::Value;
use maniac_sqlite_format::{Database, FormatError, Rows, Selection};
use maniac_store::Snapshot;

use super::format::TimeUnit;
use super::table::EventTable;
use super::times::apparent_unit;
use crate::HistoryError;
use crate::schemas::schema_failed;

/// The number of a table's first rows with which the rows of a step must agree.
const SAMPLE_ROWS: usize = 32;

/// Checks that the new rows of one table in one step have one unit in each column. The milliseconds
/// of the months around 1970-01-01 look like seconds, which only their neighbours can reveal.
#[derive(Default)]
pub(crate) struct UnitCheck {
    /// An element for each of `EventTable::guessed_times`. It is empty until the first number.
    seen: Vec<SeenUnits>,
}

/// The units that the numbers of one column have seemed to have.
#[derive(Clone, Copy, Default)]
struct SeenUnits {
    seconds: bool,
    milliseconds: bool,
}

impl UnitCheck {
    /// Records the units of a row's numbers.
    ///
    /// # Errors
    /// `EventTimeUnit` if the row has a number in a column that seems to have both units.
    pub(crate) fn check(
        &mut self,
        snapshot: &Snapshot,
        table: &EventTable,
        row: &[Value<'_>],
    ) -> Result<(), HistoryError> {
        // Without an integer in such a column, nothing is guessed.
        if table
            .guessed_times
            .iter()
            .all(|index| row[*index].as_integer().is_none())
        {
            return Ok(());
        }
        if self.seen.is_empty() {
            self.sample(snapshot, table)
                .map_err(schema_failed(snapshot.version()))?;
        }
        self.record(table, row);

        let Some(mixed) = self
            .seen
            .iter()
            .position(|seen| seen.seconds && seen.milliseconds)
        else {
            return Ok(());
        };
        match table
            .definition
            .changeset_columns()
            .nth(table.guessed_times[mixed])
        {
            Some((_, column)) => Err(HistoryError::EventTimeUnit {
                table: table.definition.name.to_string(),
                column: column.name.to_string(),
            }),
            None => Ok(()),
        }
    }

    fn record(&mut self, table: &EventTable, row: &[Value<'_>]) {
        for (seen, index) in self.seen.iter_mut().zip(&table.guessed_times) {
            match apparent_unit(&row[*index]) {
                Some(TimeUnit::Milliseconds) => seen.milliseconds = true,
                Some(_) => seen.seconds = true,
                // The value suggests no unit.
                None => (),
            }
        }
    }

    /// Starts `seen` with the units of the table's first rows.
    fn sample(&mut self, snapshot: &Snapshot, table: &EventTable) -> Result<(), FormatError> {
        self.seen = vec![SeenUnits::default(); table.guessed_times.len()];
        let Some(database) = Database::open(snapshot)? else {
            return Ok(());
        };
        let mut rows = Rows::new(&database, &table.definition, Selection::Changeset)?;
        for _ in 0..SAMPLE_ROWS {
            let Some(row) = rows.next()? else { break };
            self.record(table, &row.values().collect::<Vec<_>>());
        }
        Ok(())
    }
}
