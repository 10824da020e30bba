//! `maniac_changes`: one row per changed row.

use maniac_history::relations::{self, ChangesOf, Relation, Rows};
use rusqlite::types::Value;
use rusqlite::vtab::IndexConstraintOp::{self, SQLITE_INDEX_CONSTRAINT_EQ};

use super::table_function::{TableFunction, VERSION_FILTERS, point_argument, text_argument, versions_within};
use crate::errors::VfsResult;
use crate::session::Session;

pub struct Changes;

impl TableFunction for Changes {
    const RELATION: Relation = relations::CHANGES;
    const ARGUMENTS: &'static [(&'static str, &'static str)] =
        &[("from_version", "INTEGER"), ("to_version", "INTEGER"), ("branch", "TEXT")];
    const FILTERS: &'static [(usize, IndexConstraintOp)] = {
        let [equal, at_least, above, at_most, below] = VERSION_FILTERS;
        &[equal, at_least, above, at_most, below, (2, SQLITE_INDEX_CONSTRAINT_EQ)]
    };

    /// Returns the changes in the requested range, narrowed by the query's conditions.
    fn rows(Session { database, .. }: &mut Session, arguments: &[Option<Value>]) -> VfsResult<Rows> {
        let branch = database.branch_named(text_argument(&arguments[2], "branch")?.as_deref())?;
        let filters = &arguments[Self::ARGUMENTS.len()..];
        let table = match &filters[VERSION_FILTERS.len()] {
            Some(Value::Text(table)) => Some(table.clone()),
            _ => None,
        };
        let of = ChangesOf {
            from: point_argument(&arguments[0], "from_version")?,
            to: point_argument(&arguments[1], "to_version")?,
            within: versions_within(filters),
            table,
        };
        Ok(relations::changes(database.store(), branch, of)?)
    }
}
