//! An index for a native view of very many groups, which their first key tells apart. Without one, each group that changes costs
//! the scan of a row group.

use super::plan::{Plan, Shape};
use crate::error::Result;
use crate::schema::quote;
use crate::target::Connection;

const FEWEST_GROUPS: u64 = 100_000;
const MOST_GROUPS_PER_KEY: u64 = 4;
/// A view that has none is looked at again after so many batches.
const BATCHES: u64 = 1_000;

#[derive(Clone, Copy, Debug, Default)]
pub struct Index {
    pub is_there: bool,
    batches: u64,
}

impl Index {
    /// To be called before a batch's transaction, as for a table's primary key. What DuckDB refuses is tried again later.
    pub fn add_if_due(&mut self, Connection { session, target, .. }: &Connection, plan: &Plan, table: &str) {
        let has_key =
            matches!(&plan.shape, Shape::Sums(sums) if sums.keys.first().is_some_and(|kind| kind == "BIGINT"));
        if has_key && target.has_indexes() && !self.is_there && self.batches.is_multiple_of(BATCHES) {
            let (index, table) = (quote(&name(table)), target.table(table));
            let pays = session.value(&format!(
                "SELECT 'yes' FROM {table} \
                 HAVING count(*) BETWEEN {FEWEST_GROUPS} AND {MOST_GROUPS_PER_KEY} * approx_count_distinct(k0)"
            ));
            self.is_there = matches!(pays, Ok(Some(_)))
                && session.run(&format!("CREATE INDEX IF NOT EXISTS {index} ON {table} (k0)")).is_ok();
        }
        self.batches += 1;
    }

    /// DuckDB renames no table that has one.
    pub fn remove(&mut self, Connection { session, target, .. }: &Connection, table: &str) -> Result<()> {
        *self = Index::default();
        if target.has_indexes() {
            session.run(&format!("DROP INDEX IF EXISTS {}", target.table(&name(table))))?;
        }
        Ok(())
    }
}

fn name(table: &str) -> String {
    format!("{table}_index")
}
