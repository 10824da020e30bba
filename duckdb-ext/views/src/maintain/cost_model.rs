//! Decides whether a step applies a delta or is recomputed. The decision depends on row counts
//! alone, so the same batches always take the same path.

use std::collections::BTreeMap;

use super::table::{MIN_ROWS, count};
use crate::plan::delta::{TableDelta, WEIGHT};
use crate::plan::step_plan::{JoinedRows, StepPlan};
use maniac_model::error::Result;
use maniac_model::sql::sql;
use maniac_sink::Connection;

/// A relation is counted again after this many estimates.
const USES_PER_COUNT: u64 = 100;

#[derive(Clone, Debug, Default)]
pub(crate) struct CostModel {
    /// The rows of each relation at its last count, and the number of estimates since then.
    sizes: BTreeMap<String, (u64, u64)>,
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
        (plan, is_read): (&StepPlan, bool),
        TableDelta { table, delta, .. }: &TableDelta<'_>,
        max_removed: u64,
    ) -> Result<bool> {
        #[cfg(debug_assertions)]
        if self.is_forced() {
            return Ok(true);
        }
        // Only then does a share of the table stand for the same share of the joined rows.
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
        if sizes.iter().all(|rows| *rows < MIN_ROWS) {
            return Ok(false);
        }
        // The cost of a replaced row in a delta, relative to that of a row in a recomputation.
        let factor = match plan.is_aggregated() {
            true => 4,
            false if self.can_replace(connection, plan, is_read)? => 16,
            false => 2,
        };
        let rows = self.rows(connection, &table.name)?;
        if max_removed.saturating_mul(factor) < rows {
            return Ok(false);
        }
        let cost = factor * count(&connection.session, &sql!("{delta} WHERE {WEIGHT} < 0"))?;
        if cost < rows.max(1) {
            return Ok(false);
        }
        // The table may have grown since it was counted.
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
            self.is_in_memory = Some(!target.lake && target.file(session)?.is_none());
        }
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

    fn rows(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
        name: &str,
    ) -> Result<u64> {
        let (rows, uses) = self.sizes.entry(name.to_string()).or_default();
        if uses.is_multiple_of(USES_PER_COUNT) {
            *rows = count(session, &target.table(name))?;
        }
        *uses += 1;
        Ok(*rows)
    }
}
