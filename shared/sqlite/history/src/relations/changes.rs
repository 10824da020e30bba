//! `maniac_changes`: a row per changed row.
//!
//! The rows come from the transactions of one branch, in commit order. A table that a transaction
//! has left unreadable gets one row with the operation `UNREADABLE`.

use std::collections::VecDeque;
use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_sql::Name;
use maniac_store::{Entry, Store, Unreadable, VersionRef};

use super::{Field, Point, Relation, Row, Rows, Type};
use crate::pieces::PieceRows;
use crate::{HistoryError, Stream, StreamReader, TableRow, unreadable_reason};

/// The declaration of `maniac_changes`.
pub const CHANGES: Relation = Relation {
    name: "maniac_changes",
    description: "Lists the row changes after from_version, up to and including to_version.",
    columns: &[
        ("version", Type::Integer),
        ("time", Type::Time),
        ("table_name", Type::Text),
        ("op", Type::Text),
        ("key", Type::Text),
        ("old", Type::Text),
        ("new", Type::Text),
        ("shadow_of", Type::Text),
    ],
};

/// Selects the changes after `from`, up to and including `to`. Negative versions count as 0.
#[derive(Clone, Debug, Default)]
pub struct ChangesOf {
    /// The exclusive lower bound. The default is the start of the history.
    pub from: Option<Point>,
    /// The inclusive upper bound. The default is the head, and a later version is an error.
    pub to: Option<Point>,
    /// Further bounds on the versions: the first is exclusive, and the second inclusive.
    pub within: (Option<Version>, Option<Version>),
    /// If set, only this table's changes are returned.
    pub table: Option<Name>,
}

/// Returns the row changes of a branch, with the column names that applied at each version.
///
/// # Errors
/// Fails if a bound is invalid or the log cannot be read.
pub fn changes(store: &Arc<Store>, branch: BranchId, of: ChangesOf) -> Result<Rows, HistoryError> {
    let from = match of.from {
        Some(point) => point.version(store, branch)?,
        None => Version(0),
    };
    let to = match of.to {
        Some(point) => point.version(store, branch)?,
        None => store.head(),
    };
    // Fail if the branch does not reach the upper bound.
    store.refs().resolve(branch, VersionRef::Version(to))?;
    if from > to {
        // A start after the head is reported as a future version.
        store.refs().resolve(branch, VersionRef::Version(from))?;
        return Err(HistoryError::Backwards { from, to });
    }

    // `within` narrows the range further. Its start is exclusive, and its end inclusive.
    let (after, up_to) = of.within;
    let reader = Stream::new(store, branch).follow(after.map_or(from, |after| after.max(from)))?;
    let to = up_to.map_or(to, |up_to| up_to.min(to));
    Ok(Box::new(Changes {
        reader: reader.up_to(to),
        to,
        table: of.table,
        current: None,
        unreadable: VecDeque::new(),
    }))
}

struct Changes {
    reader: StreamReader,
    to: Version,
    table: Option<Name>,
    current: Option<CurrentTransaction>,
    /// The pending reports of the current transaction's unreadable tables.
    unreadable: VecDeque<Row>,
}

/// The transaction whose rows are being returned.
struct CurrentTransaction {
    version: Version,
    time_ms: i64,
    remaining_rows: PieceRows,
}

impl Iterator for Changes {
    type Item = Result<Row, HistoryError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(unreadable) = self.unreadable.pop_front() {
                return Some(Ok(unreadable));
            }
            if let Some(current) = &mut self.current
                && let Some(row) = current.remaining_rows.next()
            {
                return Some(row.map(|row| changed(current.version, current.time_ms, row)));
            }

            // Move on to the next transaction.
            self.current = None;
            // The pieces are the transaction's changeset, which is encoded part by part.
            let (entry, pieces) = match self.reader.next_in_pieces()? {
                Ok(next) => next,
                Err(error) => return Some(Err(error)),
            };
            if entry.version > self.to {
                return None;
            }
            let tables = entry
                .unreadable
                .iter()
                .filter(|unreadable| is_asked(&self.table, unreadable));
            self.unreadable = tables.map(|table| unreadable(&entry, table)).collect();
            if pieces.is_empty() {
                continue;
            }
            let schema = match self.reader.stream().schema(entry.version) {
                Ok(schema) => schema,
                Err(error) => return Some(Err(error)),
            };
            self.current = Some(CurrentTransaction {
                version: entry.version,
                time_ms: entry.time_ms,
                remaining_rows: pieces.rows(entry.version, schema, self.table.clone()),
            });
        }
    }
}

/// Converts a changed row to the columns of `maniac_changes`.
pub(super) fn changed(version: Version, time_ms: i64, row: TableRow) -> Row {
    let TableRow {
        table,
        op,
        key,
        old,
        new,
        shadow_of,
    } = row;
    vec![
        Field::count(version.0),
        Field::Time(time_ms),
        Field::Text(table),
        Field::text(op.name()),
        Field::Text(key),
        old.into(),
        new.into(),
        shadow_of.into(),
    ]
}

/// Returns true if the report concerns the table that was asked for. An unreadable database
/// concerns all.
fn is_asked(asked: &Option<Name>, unreadable: &Unreadable) -> bool {
    match (asked, &unreadable.table) {
        (Some(asked), Some(table)) => asked == table,
        _ => true,
    }
}

/// Returns the row that reports an unreadable table or database, with the reason as its new values.
fn unreadable(entry: &Entry, unreadable: &Unreadable) -> Row {
    vec![
        Field::count(entry.version.0),
        Field::Time(entry.time_ms),
        unreadable.table.clone().into(),
        Field::text("UNREADABLE"),
        Field::Null,
        Field::Null,
        Field::Text(unreadable_reason(unreadable)),
        Field::Null,
    ]
}
