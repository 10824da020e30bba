//! Decides whether a step applies a delta or is recomputed. The decision depends on row counts
//! alone, so the same batches always take the same path.

use std::collections::BTreeMap;

use super::table::{MIN_ROWS, count};
use crate::plan::delta::{TableDelta, WEIGHT};
use crate::plan::step_plan::{JoinedRows, StepPlan};
use maniac_model::error::Result;
use maniac_model::sql::{Name, sql};
use maniac_sink::Connection;

/// A relation is counted again after this many estimates.
const USES_PER_COUNT: u64 = 100;

// The cost of a replaced row in a delta, relative to that of a row in a recomputation.
/// For a step that aggregates.
const AGGREGATED_FACTOR: u64 = 4;
/// For a step whose recomputation writes a new table.
const REPLACED_TABLE_FACTOR: u64 = 16;
/// For a step whose recomputation compares its result with the stored rows.
const COMPARED_TABLE_FACTOR: u64 = 2;

/// A cached count of the rows of a relation.
#[derive(Clone, Debug, Default)]
struct RowCount {
    rows: u64,
    /// The number of estimates that have used this entry.
    uses: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct CostModel {
    /// The row counts by the name of the relation.
    sizes: BTreeMap<Name, RowCount>,
    #[cfg(debug_assertions)]
    decisions: u64,
    is_in_memory: Option<bool>,
}

impl CostModel {
    /// Returns true if recomputing a step is cheaper than applying this delta, which removes at
    /// most `max_removed` rows. `is_read` is true if the step must produce a delta of its own.
    pub(crate) fn prefers_recomputing(
        &mut self,
        connection: &Connection,
        plan: &StepPlan,
        is_read: bool,
        TableDelta { table, delta, .. }: &TableDelta<'_>,
        max_removed: u64,
    ) -> Result<bool> {
        #[cfg(debug_assertions)]
        if self.is_forced() {
            return Ok(true);
        }

        // A share of the table stands for the same share of the joined rows only if every part of
        // the step reads it, and not as an optional input. Otherwise, apply the delta.
        let has_table = |joined: &JoinedRows| {
            joined
                .sources
                .iter()
                .any(|source| source.table == table.name)
        };
        if max_removed == 0 || plan.is_optional(&table.name) || !plan.joined.iter().all(has_table) {
            return Ok(false);
        }
        let sizes = plan
            .reads
            .iter()
            .map(|name| self.rows(connection, name))
            .collect::<Result<Vec<_>>>()?;
        // With small inputs, the number of statements decides the cost, and not the number of rows.
        if sizes.iter().all(|rows| *rows < MIN_ROWS) {
            return Ok(false);
        }

        // The step is recomputed once the removed rows, times this factor, reach the table's size.
        let factor = if plan.is_aggregated() {
            AGGREGATED_FACTOR
        } else if self.can_replace(connection, plan, is_read)? {
            REPLACED_TABLE_FACTOR
        } else {
            COMPARED_TABLE_FACTOR
        };
        // Try the upper bound first, which saves counting the delta.
        let rows = self.rows(connection, &table.name)?;
        if max_removed.saturating_mul(factor) < rows {
            return Ok(false);
        }
        // The rows with negative weights are those that the change has replaced or deleted.
        let cost = factor * count(&connection.session, &sql!("{delta} WHERE {WEIGHT} < 0"))?;
        if cost < rows.max(1) {
            return Ok(false);
        }
        // The table may have grown since it was counted, so confirm with a new count.
        self.sizes.remove(&table.name);
        Ok(cost >= self.rows(connection, &table.name)?)
    }

    /// Returns true if a recomputed step gets a new table. Only in memory does writing a row cost
    /// less than comparing it.
    pub(crate) fn can_replace(
        &mut self,
        connection: &Connection,
        plan: &StepPlan,
        is_read: bool,
    ) -> Result<bool> {
        let Connection {
            session, target, ..
        } = connection;
        if self.is_in_memory.is_none() {
            self.is_in_memory = Some(!target.is_lake() && target.file(session)?.is_none());
        }
        // A new table yields no delta, so a step that others read must compare its rows.
        Ok(self.is_in_memory == Some(true) && !is_read && !plan.is_aggregated())
    }

    /// Discards the counts, after tables or views were rebuilt.
    pub(crate) fn forget(&mut self) {
        self.sizes.clear();
    }

    /// Returns true for every n-th decision if a test has set `MANIAC_RECOMPUTE_EVERY=n`.
    #[cfg(debug_assertions)]
    fn is_forced(&mut self) -> bool {
        self.decisions += 1;
        let interval = std::env::var("MANIAC_RECOMPUTE_EVERY")
            .ok()
            .and_then(|text| text.parse().ok());
        interval.is_some_and(|interval| self.decisions.is_multiple_of(interval))
    }

    /// Returns the cached number of rows of a relation, and counts them again when that is due.
    fn rows(&mut self, connection: &Connection, name: &Name) -> Result<u64> {
        let size = self.sizes.entry(name.clone()).or_default();
        if size.uses.is_multiple_of(USES_PER_COUNT) {
            size.rows = count(&connection.session, &connection.target.table(name))?;
        }
        size.uses += 1;
        Ok(size.rows)
    }
}
