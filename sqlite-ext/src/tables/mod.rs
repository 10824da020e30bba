//! Table-valued functions that describe a store and its history.

mod changes;
mod cluster;
mod columns;
mod conflicts;
mod diff;
mod events;
mod fsck;
mod log;
mod metrics;
mod origin;
mod route_log;
pub mod routed;
mod status;
mod table_function;

use maniac_history::relations::{self, Relation, Rows};
use rusqlite::types::Value;
use rusqlite::{Connection, Result};

use crate::errors::VfsResult;
use crate::functions;
use crate::last_error::ErrorSlot;
use crate::session::Session;
use table_function::{TableEntry, TableFunction};

const TABLES: &[TableEntry] = &[
    TableEntry::of::<status::Branches>(),
    TableEntry::of::<changes::Changes>(),
    TableEntry::of::<cluster::Cluster>(),
    TableEntry::of::<cluster::Durability>(),
    TableEntry::of::<conflicts::Conflicts>(),
    TableEntry::of::<diff::Diff>(),
    TableEntry::of::<events::Events>(),
    TableEntry::of::<status::Follower>(),
    TableEntry::of::<fsck::Fsck>(),
    TableEntry::of::<log::Log>(),
    TableEntry::of::<metrics::Metrics>(),
    TableEntry::of::<status::Migrations>(),
    TableEntry::of::<origin::Origin>(),
    TableEntry::of::<columns::Columns>(),
    TableEntry::of::<status::Remote>(),
    TableEntry::of::<route_log::RouteLog>(),
    TableEntry::of::<status::Tags>(),
    TableEntry::of::<status::Store>(),
    TableEntry::of::<Functions>(),
];

/// Registers all table-valued functions with a connection.
pub fn register(connection: &Connection, error_slot: &ErrorSlot) -> Result<()> {
    TABLES.iter().try_for_each(|table| (table.register)(connection, error_slot))
}

/// `maniac_functions`, which also works on a connection without a store.
struct Functions;

impl Functions {
    fn list() -> Rows {
        relations::functions(TABLES.iter().map(|table| (table.describe)()).chain(functions::describe_all()).collect())
    }
}

impl TableFunction for Functions {
    const RELATION: Relation = relations::FUNCTIONS;

    fn rows(_: &mut Session, _: &[Option<Value>]) -> VfsResult<Rows> {
        Ok(Functions::list())
    }

    fn rows_without_store(_: &[Option<Value>]) -> VfsResult<Option<Rows>> {
        Ok(Some(Functions::list()))
    }
}
