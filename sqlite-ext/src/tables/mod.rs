//! Table-valued functions that describe a store and its history.

mod conflicts;
mod durability;
mod history;
mod origin;
mod preview;
mod route_log;
mod status;
mod table_function;

use maniac_history::relations::{self, Rows};
use maniac_sqlite_host::Connection;
use rusqlite::Result;

use self::table_function::{TableFunction, describe};
use crate::functions;
use crate::last_error::ErrorSlot;

const TABLES: &[TableFunction] = &[
    TableFunction::new(maniac_inspect::CLUSTER, |session, _| {
        Ok(maniac_inspect::cluster(session.database.store())?)
    }),
    TableFunction::new(maniac_inspect::WRITE_LOCKS, |session, _| {
        Ok(maniac_inspect::write_locks(session.database.store())?)
    }),
    durability::DURABILITY,
    conflicts::CONFLICTS,
    history::BLAME,
    history::CHANGES,
    history::COLUMNS,
    history::DIFF,
    history::DIFF_SQL,
    history::EVENTS,
    history::LOG,
    history::ROW_HISTORY,
    origin::ORIGIN,
    origin::SYNC_CHECK,
    preview::MERGE_DIFF,
    preview::UNDO_DIFF,
    preview::UNDO_SQL,
    route_log::ROUTE_LOG,
    status::FSCK,
    status::METRICS,
    status::STORE,
    TableFunction::new(maniac_follow::CAPTURE, |session, _| {
        Ok(maniac_follow::capture(session.database.store())?)
    }),
    TableFunction::new(relations::BRANCHES, |session, _| {
        Ok(relations::branches(session.database.store())?)
    }),
    TableFunction::new(relations::MIGRATIONS, |session, _| {
        Ok(relations::migrations(session.database.store())?)
    }),
    TableFunction::new(relations::REMOTE, |session, _| {
        Ok(relations::remote(session.database.store())?)
    }),
    TableFunction::new(relations::TAGS, |session, _| {
        Ok(relations::tags(session.database.store())?)
    }),
    TableFunction {
        rows_without_store: |_| Ok(Some(list_functions())),
        ..TableFunction::new(relations::FUNCTIONS, |_, _| Ok(list_functions()))
    },
];

/// Registers all table-valued functions with a connection.
pub(crate) fn register(connection: &Connection, error_slot: &ErrorSlot) -> Result<()> {
    for table in TABLES {
        table_function::register(table, connection, error_slot)?;
    }
    Ok(())
}

/// Returns the rows of `maniac_functions`, which also works on a connection without a store.
fn list_functions() -> Rows {
    relations::functions(
        TABLES
            .iter()
            .map(describe)
            .chain(functions::describe_all())
            .collect(),
    )
}
