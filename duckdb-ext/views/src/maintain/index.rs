//! Indexes a large native aggregate view by its first group key, if that key is selective. Without
//! the index, each changed group costs the scan of a row group.

use crate::plan::step_plan::{Shape, StepPlan};
use maniac_model::error::Result;
use maniac_model::sql::{ident, sql};
use maniac_sink::Connection;

const MIN_GROUPS: u64 = 100_000;
const MAX_GROUPS_PER_KEY: u64 = 4;
/// The number of batches between two checks whether a view needs an index.
const CHECK_INTERVAL: u64 = 1_000;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Index {
    pub exists: bool,
    batches: u64,
}

impl Index {
    /// Creates the index if it is worthwhile. Call this outside a transaction. A failed attempt is
    /// repeated later.
    pub(crate) fn add_if_due(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
        plan: &StepPlan,
        step: &str,
    ) {
        let has_key = matches!(&plan.shape, Shape::Aggregation(aggregation) if aggregation.keys.first().is_some_and(|kind| kind == "BIGINT"));
        if has_key
            && target.has_indexes()
            && !self.exists
            && self.batches.is_multiple_of(CHECK_INTERVAL)
        {
            let table = plan.backing_table(step, target);
            let index = ident(&name(&table));
            let table = target.table(&table);
            let worthwhile = session.value(&sql!(
                "SELECT 'yes' FROM {table} \
                 HAVING count(*) BETWEEN {MIN_GROUPS} AND {MAX_GROUPS_PER_KEY} * approx_count_distinct(k0)"
            ));
            let create =
                |_| session.run(&sql!("CREATE INDEX IF NOT EXISTS {index} ON {table} (k0)"));
            match worthwhile.and_then(|worthwhile| worthwhile.map(create).transpose()) {
                Ok(created) => self.exists = created.is_some(),
                Err(error) => {
                    tracing::warn!(%table, kind = ?error.kind(), "could not index a materialized view")
                }
            }
        }
        self.batches += 1;
    }

    /// Drops the index. DuckDB cannot rename a table that has one.
    pub(crate) fn remove(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
        table: &str,
    ) -> Result<()> {
        *self = Index::default();
        if target.has_indexes() {
            session.run(&sql!("DROP INDEX IF EXISTS {}", target.table(&name(table))))?;
        }
        Ok(())
    }
}

fn name(table: &str) -> String {
    format!("{table}_index")
}
