//! The tables that read a branch's history: its versions, changes, events, differences and schema.

use maniac_history::relations::{self, ChangesOf, EventsOf, Point, Rows};
use maniac_history::{HistoryError, Stream};
use rusqlite::types::Value;
use rusqlite::vtab::IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_EQ;

use super::table_function::{Arguments, TableFunction, VERSION_FILTERS, versions_within};
use crate::errors::{VfsError, VfsResult};
use crate::session::Session;

pub const LOG: TableFunction = TableFunction {
    arguments: &[("branch", "TEXT")],
    filters: &VERSION_FILTERS,
    ..TableFunction::new(relations::LOG, log)
};

fn log(Session { database, .. }: &mut Session, arguments: &Arguments) -> VfsResult<Rows> {
    let branch = database.branch_named(arguments.text("branch")?.as_deref())?;
    Ok(relations::log(database.store(), branch, versions_within(arguments.filters()))?)
}

pub const CHANGES: TableFunction = TableFunction {
    arguments: &[("from_version", "INTEGER"), ("to_version", "INTEGER"), ("branch", "TEXT")],
    filters: {
        let [equal, at_least, above, at_most, below] = VERSION_FILTERS;
        &[equal, at_least, above, at_most, below, (2, SQLITE_INDEX_CONSTRAINT_EQ)]
    },
    ..TableFunction::new(relations::CHANGES, changes)
};

/// Returns the changes in the requested range, narrowed by the query's conditions.
fn changes(Session { database, .. }: &mut Session, arguments: &Arguments) -> VfsResult<Rows> {
    let branch = database.branch_named(arguments.text("branch")?.as_deref())?;
    let filters = arguments.filters();
    let table = match &filters[VERSION_FILTERS.len()] {
        Value::Text(table) => Some(table.clone()),
        _ => None,
    };
    let of = ChangesOf {
        from: arguments.point("from_version")?,
        to: arguments.point("to_version")?,
        within: versions_within(filters),
        table,
    };
    Ok(relations::changes(database.store(), branch, of)?)
}

pub const EVENTS: TableFunction = TableFunction {
    arguments: &[
        ("from_version", ""),
        ("to_version", ""),
        ("branch", "TEXT"),
        ("name", "TEXT"),
        ("tables", "TEXT"),
        ("snapshot", "TEXT"),
    ],
    ..TableFunction::new(relations::EVENTS, events)
};

fn events(Session { database, .. }: &mut Session, arguments: &Arguments) -> VfsResult<Rows> {
    let branch = database.branch_named(arguments.text("branch")?.as_deref())?;
    let of = EventsOf {
        from: arguments.point("from_version")?,
        to: arguments.point("to_version")?,
        name: arguments.text("name")?,
        tables: arguments.text("tables")?,
        snapshot: arguments.text("snapshot")?,
    };
    Ok(relations::events(database.stream(branch), of)?)
}

pub const DIFF: TableFunction = TableFunction {
    arguments: &[("from_version", ""), ("to_version", ""), ("only_table", "TEXT")],
    required: 1,
    filters: &[(0, SQLITE_INDEX_CONSTRAINT_EQ)],
    ..TableFunction::new(relations::DIFF, diff)
};

/// Returns the differences. `to_version` defaults to the version that this connection sees.
fn diff(Session { database, .. }: &mut Session, arguments: &Arguments) -> VfsResult<Rows> {
    let Some(from) = arguments.point("from_version")? else {
        let message = "from_version is required: give a branch, version, time or tag";
        return Err(VfsError::input(message));
    };
    let to = match arguments.point("to_version")? {
        Some(to) => to,
        None => Point::Version(database.version()?.0 as i64),
    };
    let (only, is_filter) = match (arguments.text("only_table")?, &arguments.filters()[0]) {
        (None, Value::Text(table)) => (Some(table.clone()), true),
        (only, _) => (only, false),
    };
    let (store, branch) = (database.store(), database.branch());
    match relations::diff(&from.snapshot(store, branch)?, &to.snapshot(store, branch)?, only) {
        // A WHERE clause may compare `table_name` with any text.
        Err(HistoryError::NoSuchTable { .. }) if is_filter => Ok(Box::new(std::iter::empty())),
        rows => Ok(rows?),
    }
}

pub const COLUMNS: TableFunction =
    TableFunction { arguments: &[("branch", "TEXT")], ..TableFunction::new(relations::TABLES, columns) };

/// Reads the schema at the version that this connection sees, or at the head of another branch.
fn columns(Session { database, .. }: &mut Session, arguments: &Arguments) -> VfsResult<Rows> {
    let branch = database.branch_named(arguments.text("branch")?.as_deref())?;
    let own = branch == database.branch();
    let version = if own { database.version()? } else { database.store().branch_head(branch)? };
    Ok(relations::tables(&*Stream::new(database.store(), branch).schema(version)?))
}
