//! The tables that read a branch's history: its versions, changes, events, differences and schema.

use maniac_base::Version;
use maniac_history::relations::{self, ChangesOf, EventsOf, LogOf, Point, Rows};
use maniac_history::{HistoryError, Stream};
use maniac_sql::Name;
use maniac_store::Snapshot;
use rusqlite::types::Value;
use rusqlite::vtab::IndexConstraintOp::SQLITE_INDEX_CONSTRAINT_EQ;

use super::table_function::{Arguments, TableFunction, VERSION_FILTERS, versions_within};
use crate::errors::{VfsError, VfsResult};
use crate::session::Session;

pub(crate) const LOG: TableFunction = TableFunction {
    arguments: &[
        ("branch", "TEXT"),
        ("only_table", "TEXT"),
        ("only_key", ""),
        ("only_op", "TEXT"),
        ("since", ""),
        ("until", ""),
    ],
    filters: &VERSION_FILTERS,
    is_sorted: true,
    ..TableFunction::new(relations::LOG, log)
};

fn log(Session { database, .. }: &mut Session, arguments: &Arguments) -> VfsResult<Rows> {
    let branch = database.branch_named(arguments.text("branch")?.as_deref())?;
    let selection = LogOf {
        table: only_table(arguments)?,
        key: arguments.key("only_key"),
        op: arguments.text("only_op")?,
        since: arguments.point("since")?,
        until: arguments.point("until")?,
        within: versions_within(arguments.filters()),
    };
    let read = if arguments.is_descending {
        relations::log_newest_first
    } else {
        relations::log
    };
    Ok(read(database.store(), branch, selection)?)
}

pub(crate) const BLAME: TableFunction = TableFunction {
    arguments: &[("only_table", "TEXT"), ("only_key", ""), ("to_version", "")],
    required: 2,
    ..TableFunction::new(relations::BLAME, |session, arguments| {
        of_row(session, arguments, relations::blame)
    })
};

pub(crate) const ROW_HISTORY: TableFunction = TableFunction {
    relation: relations::ROW_HISTORY,
    filters: &VERSION_FILTERS,
    rows: |session, arguments| {
        let (after, _) = versions_within(arguments.filters());
        let after = after.unwrap_or(Version(0));
        of_row(session, arguments, |at, table, key| {
            relations::row_history(at, table, key, after)
        })
    },
    ..BLAME
};

/// Calls `read` with the snapshot, the table and the key that the arguments name.
fn of_row(
    session: &mut Session,
    arguments: &Arguments,
    read: impl FnOnce(&Snapshot, Name, String) -> Result<Rows, HistoryError>,
) -> VfsResult<Rows> {
    let row = only_table(arguments)?.zip(arguments.key("only_key"));
    let (table, key) = row.ok_or_else(|| VfsError::input("a table and a key are required"))?;
    let at = snapshot(session, arguments.point("to_version")?)?;
    Ok(read(&at, table, key)?)
}

/// Returns the snapshot at a point, or else the one that this connection sees.
fn snapshot(Session { database, .. }: &mut Session, point: Option<Point>) -> VfsResult<Snapshot> {
    let point = match point {
        Some(point) => point,
        None => Point::Version(database.version()?.0 as i64),
    };
    Ok(point.snapshot(database.store(), database.branch())?)
}

pub(crate) const CHANGES: TableFunction = TableFunction {
    arguments: &[
        ("from_version", "INTEGER"),
        ("to_version", "INTEGER"),
        ("branch", "TEXT"),
    ],
    // Column 2 is `table_name`.
    filters: {
        let [equal, at_least, above, at_most, below] = VERSION_FILTERS;
        &[
            equal,
            at_least,
            above,
            at_most,
            below,
            (2, SQLITE_INDEX_CONSTRAINT_EQ),
        ]
    },
    ..TableFunction::new(relations::CHANGES, changes)
};

/// Returns the changes in the requested range, narrowed by the query's conditions.
fn changes(Session { database, .. }: &mut Session, arguments: &Arguments) -> VfsResult<Rows> {
    let branch = database.branch_named(arguments.text("branch")?.as_deref())?;
    // The filter after those of the version is the one on the table's name.
    let filters = arguments.filters();
    let table = match &filters[VERSION_FILTERS.len()] {
        Value::Text(table) => Some(Name::from(table)),
        _ => None,
    };
    let selection = ChangesOf {
        from: arguments.point("from_version")?,
        to: arguments.point("to_version")?,
        within: versions_within(filters),
        table,
    };
    Ok(relations::changes(database.store(), branch, selection)?)
}

pub(crate) const EVENTS: TableFunction = TableFunction {
    arguments: &[
        ("from_version", ""),
        ("to_version", ""),
        ("branch", "TEXT"),
        ("name", "TEXT"),
        ("tables", "TEXT"),
        ("snapshot", "TEXT"),
        ("format", "TEXT"),
        ("on_mismatch", "TEXT"),
        ("time_unit", "TEXT"),
        ("replace_by", "TEXT"),
    ],
    ..TableFunction::new(relations::EVENTS, events)
};

fn events(Session { database, .. }: &mut Session, arguments: &Arguments) -> VfsResult<Rows> {
    let branch = database.branch_named(arguments.text("branch")?.as_deref())?;
    let selection = EventsOf {
        from: arguments.point("from_version")?,
        to: arguments.point("to_version")?,
        name: arguments.text("name")?,
        url: database.url().map(str::to_owned),
        tables: arguments.text("tables")?,
        snapshot: arguments.text("snapshot")?,
        format: arguments.text("format")?,
        on_mismatch: arguments.text("on_mismatch")?,
        time_unit: arguments.text("time_unit")?,
        replace_by: arguments.text("replace_by")?,
    };
    Ok(relations::events(database.stream(branch), selection)?)
}

pub(crate) const DIFF: TableFunction = TableFunction {
    arguments: &[
        ("from_version", ""),
        ("to_version", ""),
        ("only_table", "TEXT"),
        ("only_key", ""),
    ],
    required: 1,
    // Column 0 is `table_name`.
    filters: &[(0, SQLITE_INDEX_CONSTRAINT_EQ)],
    ..TableFunction::new(relations::DIFF, diff)
};

pub(crate) const DIFF_SQL: TableFunction = TableFunction {
    arguments: &[
        ("from_version", ""),
        ("to_version", ""),
        ("only_table", "TEXT"),
    ],
    required: 1,
    ..TableFunction::new(relations::DIFF_SQL, diff_sql)
};

/// Returns the snapshots at `from_version` and `to_version`.
fn compared(session: &mut Session, arguments: &Arguments) -> VfsResult<[Snapshot; 2]> {
    let Some(from) = arguments.point("from_version")? else {
        let message = "from_version is required: give a branch, version, time or tag";
        return Err(VfsError::input(message));
    };
    let to = arguments.point("to_version")?;
    // As in Git, A...B compares B with the merge base of both, which may be on any branch.
    // A branch whose own name contains three dots takes precedence.
    if let Point::Text(text) = &from
        && let Some((left, right)) = text.split_once("...")
        && session.database.store().refs().branch(text).is_err()
    {
        if to.is_some() {
            return Err(VfsError::input(format!(
                "{text} names both points, so to_version must be omitted"
            )));
        }
        // An omitted side means the version that this connection sees.
        let point = |name: &str| (!name.is_empty()).then(|| Point::Text(name.to_owned()));
        let left = snapshot(session, point(left))?;
        let right = snapshot(session, point(right))?;
        return Ok([left.merge_bases(&right)?.newest, right]);
    }
    Ok([snapshot(session, Some(from))?, snapshot(session, to)?])
}

fn only_table(arguments: &Arguments) -> VfsResult<Option<Name>> {
    Ok(arguments.text("only_table")?.map(Name::from))
}

fn diff_sql(session: &mut Session, arguments: &Arguments) -> VfsResult<Rows> {
    let [from, to] = compared(session, arguments)?;
    Ok(relations::diff_sql(&from, &to, only_table(arguments)?)?)
}

fn diff(session: &mut Session, arguments: &Arguments) -> VfsResult<Rows> {
    let [from, to] = compared(session, arguments)?;
    if let Some(key) = arguments.key("only_key") {
        return Ok(relations::row_diff(
            &from,
            &to,
            only_table(arguments)?,
            key,
        )?);
    }
    // Without the argument, a condition on `table_name` narrows the comparison too.
    let (only, is_filter) = match (only_table(arguments)?, &arguments.filters()[0]) {
        (None, Value::Text(table)) => (Some(Name::from(table)), true),
        (only, _) => (only, false),
    };
    match relations::diff(&from, &to, only) {
        // A WHERE clause may compare `table_name` with any text, so an unknown table has no rows.
        Err(HistoryError::NoSuchTable { .. }) if is_filter => Ok(Box::new(std::iter::empty())),
        rows => Ok(rows?),
    }
}

pub(crate) const COLUMNS: TableFunction = TableFunction {
    arguments: &[("branch", "TEXT")],
    ..TableFunction::new(relations::TABLES, columns)
};

/// Reads the schema at the version that this connection sees, or at the head of another branch.
fn columns(Session { database, .. }: &mut Session, arguments: &Arguments) -> VfsResult<Rows> {
    let branch = database.branch_named(arguments.text("branch")?.as_deref())?;
    let version = if branch == database.branch() {
        database.version()?
    } else {
        database.store().branch_head(branch)?
    };
    let schema = Stream::new(database.store(), branch).schema(version)?;
    Ok(relations::tables(&schema))
}
