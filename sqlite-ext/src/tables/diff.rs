//! `maniac_diff`: one row per row that differs between two points in history.

use maniac_history::HistoryError;
use maniac_history::relations::{self, Point, Relation, Rows};
use rusqlite::types::Value;
use rusqlite::vtab::IndexConstraintOp::{self, SQLITE_INDEX_CONSTRAINT_EQ};

use super::table_function::{TableFunction, point_argument, text_argument};
use crate::errors::{VfsError, VfsResult};
use crate::session::Session;

pub struct Diff;

impl TableFunction for Diff {
    const RELATION: Relation = relations::DIFF;
    const ARGUMENTS: &'static [(&'static str, &'static str)] =
        &[("from_version", ""), ("to_version", ""), ("only_table", "TEXT")];
    const REQUIRED: usize = 1;
    const FILTERS: &'static [(usize, IndexConstraintOp)] = &[(0, SQLITE_INDEX_CONSTRAINT_EQ)];

    /// Returns the differences. `to_version` defaults to the version that this connection sees.
    fn rows(Session { database, .. }: &mut Session, arguments: &[Option<Value>]) -> VfsResult<Rows> {
        let Some(from) = point_argument(&arguments[0], "from_version")? else {
            let message = "from_version is required: give a branch, version, time or tag";
            return Err(VfsError::input(message));
        };
        let to = match point_argument(&arguments[1], "to_version")? {
            Some(to) => to,
            None => Point::Version(database.version()?.0 as i64),
        };
        let (only, is_filter) = match (text_argument(&arguments[2], "only_table")?, &arguments[Self::ARGUMENTS.len()]) {
            (None, Some(Value::Text(table))) => (Some(table.clone()), true),
            (only, _) => (only, false),
        };
        let (store, branch) = (database.store(), database.branch());
        match relations::diff(&from.snapshot(store, branch)?, &to.snapshot(store, branch)?, only) {
            // A WHERE clause may compare `table_name` with any text.
            Err(HistoryError::NoSuchTable { .. }) if is_filter => Ok(Box::new(std::iter::empty())),
            rows => Ok(rows?),
        }
    }
}
