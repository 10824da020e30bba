//! The functions that SQL calls, a file per purpose. Each turns arguments into a call and results into rows.

mod access;
mod attach;
mod attached;
mod branches;
mod config;
mod configured;
mod control;
mod copy;
mod evolve;
mod fill;
mod history;
mod lake_half;
mod limits;
mod maintain;
mod maintained;
mod map;
mod over;
mod past;
mod progress;
mod rows;
mod scan;
mod snapshot;
mod status;
mod tier_rules;
mod tiers;
mod transaction;
mod views;

use std::sync::Arc;

use crate::error::Result;
use crate::host::{
    Kind, Parameter, ScanFunction, Session, bind_hold, register, register_filter, register_lookup, register_number,
    register_query, register_scan, register_texts,
};
use crate::instance::Instance;
use crate::materialized::AVERAGE;
use crate::target::KEY_FILTER;
use crate::target::tiering::READ_FILTER;

/// Keeps DuckDB's workers waiting; see `host::hold`.
static HOLD: ScanFunction<Instance> = ScanFunction {
    name: "_maniac_hold",
    parameters: &[Parameter::Positional(Kind::Integer)],
    bind: |instance, args| bind_hold(&instance.loans, args),
};

/// Registers every function of the extension.
pub fn register_all(session: &Session, instance: &Arc<Instance>) -> Result<()> {
    let functions = [
        &attach::ATTACH,
        &attach::RESYNC,
        &config::CONFIG,
        &control::DETACH,
        &control::PAUSE,
        &control::RESUME,
        &control::WAIT,
        &transaction::FLAGS,
        &status::STATUS,
        &maintain::MAINTAIN,
        &tiers::FLUSH,
        &tiers::TIERS,
        &tiers::TEMPERATURE,
        &map::MAP,
        &evolve::EVOLVE,
        &evolve::ROLLBACK,
        &evolve::STATUS,
        &snapshot::SNAPSHOT,
        &history::CHANGES,
        &history::DIFF,
        &history::LOG,
        &views::VIEWS,
        &maintained::VIEW,
        &maintained::VIEW_PLAN,
        &maintained::VIEW_CHECK,
        &maintained::VIEW_DROP,
        &history::BRANCHES,
        &history::TAGS,
        &history::FSCK,
        &history::REMOTE,
        &history::ABOUT,
        &history::TABLES,
    ];
    functions.into_iter().try_for_each(|function| register(session, function, instance))?;
    [&scan::SCAN, &copy::COPY, &rows::ROWS, &tiers::PROBING, &HOLD]
        .into_iter()
        .try_for_each(|function| register_scan(session, function, instance))?;
    register_query(session, &past::QUERY_AT, instance)?;
    register_query(session, &branches::BRANCH_DIFF, instance)?;
    register_query(session, &branches::ALL_BRANCHES, instance)?;
    register_lookup(session, &past::AT, instance)?;
    register_number(session, &AVERAGE)?;
    register_texts(session)?;
    register_filter(session, &READ_FILTER)?;
    register_filter(session, &KEY_FILTER)
}
