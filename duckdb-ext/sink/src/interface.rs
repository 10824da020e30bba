//! Defines [`SinkOperations`], the interface between an applier and the storage of its mirror.

use std::collections::HashSet;
use std::sync::Arc;

use maniac_base::Version;
use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::Result;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{MirrorTable, Step, Tables};
use maniac_model::source::{Commit, TableScan};
use maniac_model::sql::{Name, Sql};

use crate::netting::NetTable;
use crate::state::VersionChange;
use crate::upsert::Outcome;
use crate::{Connection, TransactionEnd};

/// What every [`Sink`](crate::Sink) does.
///
/// A sink reports facts, carries out the steps of a plan in one transaction, and maintains itself
/// between transactions. It decides nothing about the plan. Table names are those in the mirror.
///
/// # Errors
/// A method fails if DuckDB rejects a statement, or if the source cannot be read. Inside a
/// transaction, the caller must then roll back.
#[allow(clippy::missing_errors_doc, reason = "all methods fail alike")]
pub trait SinkOperations: Send {
    /// Returns the connection on which the sink writes.
    fn connection(&self) -> &Connection;
    /// Returns the connection's session, so that it can be replaced between transactions.
    fn session_mut(&mut self) -> &mut Lease;

    /// Says how a table is stored. This runs no statement.
    fn storage(&self, table: &Name) -> Storage;
    /// Returns true if the table exists with the columns that the mirror gave it.
    fn is_intact(&self, table: &MirrorTable) -> bool;
    /// Returns the reason why an intact table should be reloaded instead of receiving `changes`.
    fn advise(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Option<ReloadReason>>;
    /// Finds tables that others have invalidated. The sink may limit how often it looks.
    fn find_drift(&mut self, tables: &Tables, version: Version) -> Result<Drift>;

    /// Begins a transaction. Transactions do not nest.
    fn begin(&mut self) -> Result<()>;
    /// Changes a table as a whole, or records the transaction's version.
    fn execute(&mut self, operation: Operation<'_>) -> Result<()>;
    /// Runs an INSERT statement for a table that is being loaded, and returns its number of rows.
    fn fill(&mut self, table: &MirrorTable, insert: &Sql) -> Result<u64>;
    /// Writes changed rows, whose values must fit their columns. Wrong rows are an [`Outcome`].
    fn write(&mut self, table: &MirrorTable, changes: Changes<'_>) -> Result<Outcome>;
    /// Commits or rolls back. A commit that fails may have taken effect.
    fn end(&mut self, end: TransactionEnd) -> Result<()>;

    /// Reads the sink's own records again, after an attach or a transaction that was no batch.
    fn refresh(&mut self, tables: &Tables) -> Result<()>;
    /// Does the work that must precede a batch's transaction.
    fn prepare(&mut self, batch: &Batch<'_>) -> Result<()>;
    /// Does optional work while the mirror is idle, until `is_cancelled` returns true.
    fn maintain(&mut self, tables: &Tables, is_cancelled: &(dyn Fn() -> bool + Sync));
}

/// The way in which a sink stores a table.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Storage {
    /// True if [`Operation::Alter`] can change the table.
    pub can_alter: bool,
    /// True if it is a view over several tables. It then accepts only whole rows.
    pub is_composite: bool,
    /// True if [`Operation::Retire`] has left it visible to statements.
    pub is_retired: bool,
}

impl Storage {
    /// An ordinary table.
    pub const TABLE: Storage = Storage {
        can_alter: true,
        is_composite: false,
        is_retired: false,
    };
}

/// A step of a transaction that concerns a whole table, or the transaction itself.
#[derive(Clone, Copy)]
pub enum Operation<'o> {
    /// Creates an empty table. The sink may sample the rows to come, to choose their compression.
    Create(&'o MirrorTable, &'o Arc<dyn TableScan>),
    /// Finishes the load of a table that now has this many rows, for example by indexing it.
    FinishLoad(&'o MirrorTable, u64),
    /// Replaces a table with a sorted copy that has the indexes of its mapping, if that has any.
    Reindex(&'o MirrorTable),
    /// Executes one step of a schema change. A table that the step drops is retired.
    Alter(&'o Step),
    /// Gives the rows of a table this other name, and retires the table.
    Move(&'o MirrorTable, &'o Name),
    /// Drops a table if it exists.
    Drop(&'o Name, OldRows),
    /// Drops a table that the transaction may create again. A sink with a change feed then keeps
    /// the table and replaces its rows, so the table stays visible until `DropRetired`.
    Retire(&'o Name, OldRows),
    /// Drops the retired tables that have not been created again. A commit does that too.
    DropRetired,
    /// Records the version that a batch reaches. Fails with `Fenced` if the mirror has another
    /// owner, or another version than the batch starts from.
    Advance(VersionChange),
    /// Labels the transaction with a message and the resulting version, if the target has a log.
    Label(&'o str, Option<Version>),
}

/// Says whether the rows of a dropped table were right. The mirrors of other branches that share
/// those rows keep them only if they were.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum OldRows {
    /// The rows equal those of the source at some version.
    Valid,
    /// The rows have drifted from the source.
    Invalid,
}

/// The net changes of a table that one call writes.
#[derive(Clone, Copy)]
pub enum Changes<'c> {
    /// All of the batch's changes.
    All(&'c NetTable),
    /// One of several pieces, which have no key in common. The sink may postpone its deletions.
    Piece(&'c NetTable),
    /// Follows the last piece.
    EndOfPieces,
}

/// A batch that is about to be written. A *batch* is a series of the source's commits that a mirror
/// applies in one transaction.
pub struct Batch<'b> {
    /// The source's commits, in version order.
    pub commits: &'b [Commit],
    /// The mirror's tables before the batch.
    pub tables: &'b Tables,
    /// Estimates how many rows of a table materialized views will look up by key.
    pub view_lookups: &'b dyn Fn(&MirrorTable) -> usize,
}

/// The source names of the tables that another client has invalidated, and that must be reloaded.
pub type Drift = HashSet<Name>;
