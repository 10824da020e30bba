//! Indexes a large native aggregate view by its first group key, if that key is selective. Without
//! the index, each changed group costs the scan of a row group.
//!
//! The backing table of such a view has a row for each group, and its first key is the column `k0`.

use crate::plan::step_plan::{Shape, StepPlan};
use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::sql::{Sql, ident, sql};
use maniac_sink::Connection;

/// A view with fewer groups gets no index.
const MIN_GROUPS: u64 = 100_000;
/// The first key counts as selective if each of its values has at most this many groups on average.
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
    pub(crate) fn add_if_due(&mut self, connection: &Connection, plan: &StepPlan, step: &str) {
        let Connection {
            session, target, ..
        } = connection;
        let has_integer_key = match &plan.shape {
            Shape::Aggregation(aggregation) => aggregation
                .keys
                .first()
                .is_some_and(|kind| kind == "BIGINT"),
            _ => false,
        };
        if has_integer_key
            && target.is_native()
            && !self.exists
            && self.batches.is_multiple_of(CHECK_INTERVAL)
        {
            let table = plan.backing_table(step, target);
            let index = ident(&index_name(&table));
            let table = target.table(&table);
            match create_if_worthwhile(session, &table, &index) {
                Ok(is_created) => self.exists = is_created,
                Err(error) => {
                    tracing::warn!(%table, kind = ?error.kind(), "could not index a materialized view")
                }
            }
        }
        self.batches += 1;
    }

    /// Drops the index, because DuckDB cannot rename a table that has one.
    pub(crate) fn remove(&mut self, connection: &Connection, table: &str) -> Result<()> {
        let Connection {
            session, target, ..
        } = connection;
        *self = Index::default();
        if target.is_native() {
            let index = target.table(&index_name(table));
            session.run(&sql!("DROP INDEX IF EXISTS {index}"))?;
        }
        Ok(())
    }
}

/// Creates `index` if `table` is large and its first key is selective. Returns true if it does.
fn create_if_worthwhile(session: &Session, table: &Sql, index: &Sql) -> Result<bool> {
    let worthwhile = session.value(&sql!(
        "SELECT 'yes' FROM {table} \
         HAVING count(*) BETWEEN {MIN_GROUPS} AND {MAX_GROUPS_PER_KEY} * approx_count_distinct(k0)"
    ))?;
    if worthwhile.is_none() {
        return Ok(false);
    }
    session.run(&sql!("CREATE INDEX IF NOT EXISTS {index} ON {table} (k0)"))?;
    Ok(true)
}

fn index_name(table: &str) -> String {
    format!("{table}_index")
}
