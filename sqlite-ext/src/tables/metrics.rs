//! `maniac_metrics`: one row per sample of the store's metrics.

use maniac_history::relations::{Relation, Rows};
use maniac_inspect::StoreTables;
use maniac_monitor::{Observation, StoreStatus};
use rusqlite::types::Value;

use super::table_function::TableFunction;
use crate::errors::VfsResult;
use crate::session::Session;

pub struct Metrics;

impl TableFunction for Metrics {
    const RELATION: Relation = maniac_inspect::METRICS;

    fn rows(Session { database, .. }: &mut Session, _: &[Option<Value>]) -> VfsResult<Rows> {
        let status = StoreStatus::read(&StoreTables::new(database.store().clone()));
        Ok(maniac_inspect::metrics(&Observation { stores: vec![status], ..Observation::default() }))
    }
}
