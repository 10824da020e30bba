//! The interface between an applier and the storage of its mirror.
//!
//! Every sink implements four traits, each of which extends the previous one: [`SchemaWriter`],
//! [`RowWriter`], [`Transactional`] and [`Sink`]. Code that runs inside its caller's transaction
//! takes a `RowWriter`. [`Maintain`] and [`Tier`] are optional.
//!
//! ```text
//!   prepare ── begin ── alter, create_table, fill, write ── advance ── end
//! ```
//!
//! The terms of this file:
//! - An *applier* is the worker that applies the source's commits to a mirror, in *batches*. It is
//!   *fenced* once another one has taken over the mirror's state row.
//! - A *fork* is a frozen version of a table for the mirror of another branch, whose table is an
//!   *overlay* on it.
//! - A tiered mirror keeps recent rows in its *hot tier*, and all rows in a lake, which an
//!   *inventory* describes. A *merged* table is a view that reads from both.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;

use super::netting::NetTable;
use super::state::VersionChange;
use super::tiered::{LakeInventory, TierLink};
use super::upsert::Outcome;
use super::{
    Capabilities, Connection, Fork, MaintenanceRequest, MaintenanceSettings, StepReport, Target,
};
use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::Result;
use maniac_model::schema::{MirrorTable, Step, Tables};
use maniac_model::source::{Commit, Source, TableScan};
use maniac_model::sql::Sql;

/// A batch that is about to be written.
pub struct Batch<'b> {
    /// The source's commits, in version order.
    pub commits: &'b [Commit],
    /// The mirror's tables before the batch.
    pub tables: &'b Tables,
    /// Estimates how many rows of a table materialized views will look up by key.
    pub view_lookups: &'b dyn Fn(&MirrorTable) -> usize,
}

/// Describes the versions of a batch for a commit message, such as `versions 3 to 7`.
pub fn versions(commits: &[Commit]) -> String {
    match (commits.first(), commits.last()) {
        // A commit may stand for several versions, of which `first` is the earliest.
        (Some(first), Some(last)) if first.first < last.version => {
            format!("versions {} to {}", first.first, last.version)
        }
        (_, Some(only)) => format!("version {}", only.version),
        _ => "no version".to_string(),
    }
}

/// The source names of the tables that another client has invalidated, and that must be reloaded.
pub type Drift = HashSet<String>;

/// Creates, alters and drops tables inside the caller's transaction. Table names are those in the
/// mirror.
///
/// # Errors
/// Methods fail if DuckDB rejects a statement. The caller must then roll back.
pub trait SchemaWriter: Send {
    /// Returns the connection on which the sink writes.
    fn connection(&self) -> &Connection;

    /// Returns the session for replacing it between transactions.
    fn session_mut(&mut self) -> &mut Lease;

    /// Returns the connection's DuckDB session.
    fn session(&self) -> &Lease {
        &self.connection().session
    }

    /// Returns the database and schema of the mirror.
    fn target(&self) -> &Target {
        &self.connection().target
    }

    /// Returns true if the table exists in the form in which the mirror created it.
    fn is_intact(&self, table: &MirrorTable) -> bool;

    /// Returns true if `alter` supports the table. Otherwise a schema change must reload it.
    fn can_alter(&self, table: &str) -> bool;

    /// Returns true if the table is a view over several tables. It then accepts only whole rows,
    /// and no partial updates.
    fn is_composite(&self, table: &str) -> bool;

    /// Executes one step of a schema change.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement, or if a new column's default does not fit its type.
    fn alter(&mut self, step: &Step) -> Result<()>;

    /// Drops a table if it exists. Its forks are preserved if its rows can be trusted
    /// (`is_valid`), and are dropped otherwise.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement. The caller must then roll back.
    fn drop_table(&mut self, table: &str, is_valid: bool) -> Result<()>;

    /// Like `drop_table`, for a table that the transaction may create again. A lake then keeps the
    /// table and replaces its rows, so that its change feed continues. The table may stay visible
    /// to statements until [`SchemaWriter::drop_retired`] or the commit.
    ///
    /// # Errors
    /// Fails like `drop_table`, or if a lake's files cannot be checked.
    fn retire_table(&mut self, table: &str, is_valid: bool) -> Result<()> {
        self.drop_table(table, is_valid)
    }

    /// Returns true if a table has been retired, and is still visible to statements.
    fn is_retired(&self, _table: &str) -> bool {
        false
    }

    /// Drops the retired tables that have not been created again.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement. The caller must then roll back.
    fn drop_retired(&mut self) -> Result<()> {
        Ok(())
    }

    /// Gives the rows of a table another name, and retires the table. A lake copies the rows, so
    /// that the change feeds of both names continue.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement. The caller must then roll back.
    fn move_rows(&mut self, table: &MirrorTable, to: &str) -> Result<()> {
        self.alter(&Step::RenameTable {
            from: table.name.clone(),
            to: to.to_string(),
        })
    }

    /// Creates an empty table. The sink may sample `scan` to choose a compression method.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement, or if `scan` cannot be read.
    fn create_table(&mut self, table: &MirrorTable, scan: &Arc<dyn TableScan>) -> Result<()>;
}

/// Loads and changes rows inside the caller's transaction.
///
/// # Errors
/// Methods fail if DuckDB rejects a statement or the source cannot be read. The caller must then
/// roll back.
pub trait RowWriter: SchemaWriter {
    /// Runs `statement`, which inserts the source's rows into a new table. Returns their number.
    ///
    /// # Errors
    /// Fails if DuckDB rejects the statement, or if the source cannot be read.
    fn fill(&mut self, table: &MirrorTable, statement: &Sql) -> Result<u64>;

    /// Finishes the load of a table that now has `rows` rows, for example by indexing it.
    ///
    /// # Errors
    /// Fails if DuckDB cannot create the primary key or an index.
    fn filled(&mut self, _table: &MirrorTable, _rows: u64) -> Result<()> {
        Ok(())
    }

    /// If a table's mapping declares indexes, replaces the table with a sorted copy that has them.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement. The caller must then roll back.
    fn reindex(&mut self, _table: &MirrorTable) -> Result<()> {
        Ok(())
    }

    /// Returns true if the caller should reload the table instead of applying `changes`, for
    /// example because they would leave too many dead rows. The sink may count those rows.
    ///
    /// # Errors
    /// Fails if the table cannot be measured.
    fn is_bloated(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<bool>;

    /// Writes a table's net changes. Every value must fit the type of its column.
    ///
    /// # Errors
    /// Fails if a value does not fit, or if DuckDB rejects a statement. Unexpected rows are
    /// reported as an [`Outcome`] instead.
    fn write(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome>;

    /// Writes one of several pieces of a table's changes. No key may be in two pieces. A lake keeps
    /// the old rows visible until [`RowWriter::finish_pieces`].
    ///
    /// # Errors
    /// Fails like [`RowWriter::write`].
    fn write_piece(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome> {
        self.write(table, changes)
    }

    /// Completes a table's changes after their last piece.
    ///
    /// # Errors
    /// Fails if DuckDB cannot delete the old rows.
    fn finish_pieces(&mut self, _table: &MirrorTable) -> Result<Outcome> {
        Ok(Outcome::Applied)
    }
}

/// Controls transactions. A batch and its version are committed atomically.
///
/// # Errors
/// Methods fail if DuckDB rejects a statement. `check_owner` and `advance` also fail if another
/// applier has taken over the mirror.
pub trait Transactional: RowWriter {
    /// Begins a transaction. Transactions do not nest.
    ///
    /// # Errors
    /// Fails if the database is unusable. A lake also fails if its format or settings make writing
    /// unsafe, or if it has lost commits.
    fn begin(&mut self) -> Result<()>;

    /// Commits or rolls back. If a commit fails, its outcome is unknown.
    ///
    /// # Errors
    /// Fails if the commit fails, for example because another client has committed first. Pass the
    /// whole transaction to [`crate::repeat_aborted`] to repeat it in that case.
    fn end(&mut self, commit: bool) -> Result<()>;

    /// Verifies that this applier still owns the mirror. Call it first in a transaction that does
    /// not call `advance`.
    ///
    /// # Errors
    /// Returns a fencing error if another applier has taken over, or DuckDB's error.
    fn check_owner(&mut self) -> Result<()> {
        Ok(())
    }

    /// Declares that the transaction deletes no committed rows. A lake may then retry its commit
    /// after a conflict, which saves the caller from repeating it.
    fn mark_insert_only(&mut self) {}

    /// Records the version that the batch reaches. `altered` is true if it changed the schema.
    ///
    /// # Errors
    /// Returns a fencing error if the state row has another owner or version, or DuckDB's error.
    fn advance(&mut self, change: VersionChange, altered: bool) -> Result<()>;

    /// Labels the transaction in the target's history, if it keeps one. `version` is the mirror's
    /// version after the transaction.
    ///
    /// # Errors
    /// Fails if DuckLake rejects the label.
    fn set_commit_message(&self, _message: &str, _version: Option<Version>) -> Result<()> {
        Ok(())
    }

    /// Notifies the sink that tables were created or dropped.
    fn committed_schema_change(&mut self) {}
}

/// The storage of one mirror, used by one thread at a time.
///
/// `fork` and `create_overlay` run in the caller's transaction. The sink's other own methods are
/// called between transactions.
///
/// # Errors
/// Methods fail if DuckDB rejects a statement, or if another applier has taken over the mirror.
pub trait Sink: Transactional {
    /// Returns the sink's fixed properties.
    fn capabilities(&self) -> &Capabilities;

    /// Reads the sink's bookkeeping from the target. Call it after attaching, and after tables
    /// were written outside a batch.
    ///
    /// # Errors
    /// Fails if a metadata table cannot be read, or has invalid contents.
    fn reload(&mut self, tables: &Tables) -> Result<()>;

    /// Discards everything that the sink knows about its target, which may have gone back.
    ///
    /// # Errors
    /// Fails if a lake's catalog cannot be read, or if its format or settings make writing unsafe.
    fn reset(&mut self) -> Result<()> {
        Ok(())
    }

    /// Creates the mirror's schema and returns true if that needs a separate transaction.
    /// Otherwise returns false, and the caller creates the schema with the initial load.
    ///
    /// # Errors
    /// Fails if the schema exists already, or if its options cannot be set.
    fn create_schema(&mut self) -> Result<bool> {
        Ok(false)
    }

    /// Does the work that must precede a batch's transaction.
    ///
    /// # Errors
    /// Fails if unused forks cannot be removed.
    fn prepare(&mut self, batch: &Batch<'_>) -> Result<()>;

    /// Builds the indexes that have become worthwhile. Call it while the mirror is idle. A build
    /// that fails, or that `is_cancelled` interrupts, is retried by a later call.
    fn build_indexes(&mut self, _tables: &Tables, _is_cancelled: &(dyn Fn() -> bool + Sync)) {}

    /// Gives the tables of a lake the partitions and the sort order of their mappings, if they lack
    /// them. Call it between transactions. `version` is the applied version.
    ///
    /// # Errors
    /// Fails if the catalog cannot be read or written.
    fn restore_layouts(&mut self, _tables: &Tables, _version: Version) -> Result<()> {
        Ok(())
    }

    /// Returns the parts of the mirror that other clients have invalidated. The sink may limit how
    /// often it checks, and returns no drift in between.
    ///
    /// # Errors
    /// Fails if the catalog cannot be read, or if a repair that precedes the check fails.
    fn find_drift(&mut self, tables: &Tables, version: Version) -> Result<Drift>;

    /// Returns the maintenance interface, or `None` if the sink needs no maintenance.
    fn maintenance(&self) -> Option<&dyn Maintain> {
        None
    }

    /// Returns the mutable form of [`Sink::maintenance`].
    fn maintenance_mut(&mut self) -> Option<&mut dyn Maintain> {
        None
    }

    /// Preserves the current rows of a table for the mirror in the schema `reader`. The fork is
    /// kept while that mirror uses it, and at least until `guard` is dropped. A tiered mirror
    /// refuses this with an input error.
    ///
    /// # Errors
    /// Fails for a tiered mirror, or if DuckDB rejects a statement.
    fn fork(&mut self, table: &MirrorTable, reader: &str, guard: &Arc<()>) -> Result<Fork>;

    /// Creates `table` as a writable overlay that starts with the rows of `fork`.
    ///
    /// # Errors
    /// Fails if the fork no longer exists, or if DuckDB rejects another statement.
    fn create_overlay(&mut self, fork: &Fork, table: &MirrorTable) -> Result<()>;

    /// Returns the tiering interface, or `None` unless the sink is a hot tier.
    fn tier(&self) -> Option<&dyn Tier> {
        None
    }

    /// Returns the mutable form of [`Sink::tier`].
    fn tier_mut(&mut self) -> Option<&mut dyn Tier> {
        None
    }
}

/// Periodic work between batches. The methods run their own transactions.
pub trait Maintain {
    /// Returns the steps that scheduled maintenance should run now.
    fn due(&self) -> MaintenanceRequest;

    /// Returns true if files should be compacted before the next scheduled maintenance.
    fn needs_compaction(&self) -> bool;

    /// Estimates from the stored state how long ago maintenance has last run, in any process.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement.
    fn time_since_maintenance(&self, settings: MaintenanceSettings) -> Result<Duration>;

    /// Runs the requested steps on the mirrored tables and the named auxiliary tables.
    ///
    /// # Errors
    /// The error names the first step that failed. The other steps still run.
    fn maintain(
        &mut self,
        request: &MaintenanceRequest,
        settings: MaintenanceSettings,
        tables: (&Tables, &[String]),
        version: Version,
    ) -> Result<Vec<StepReport>>;
}

/// Says where a hot tier gets the rows of a large table that it loads.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum LoadSource {
    /// From the lake, but only once that has the version to load.
    AwaitLake,
    /// From the lake as it is.
    #[default]
    Lake,
    /// From the store, because the lake is failing.
    Store,
}

/// Moves rows between the hot tier and the lake.
///
/// # Errors
/// Methods fail if DuckDB rejects a statement or the source cannot be read.
pub trait Tier {
    /// Returns the state that the two tiers share.
    fn link(&self) -> &TierLink;

    /// Sets where the following transactions get the rows of large tables that they load.
    fn set_load_source(&mut self, source: LoadSource);

    /// Returns the inventory from which a table that is loaded at version `at` should get its rows,
    /// or `None` if it should get them from the source.
    ///
    /// # Errors
    /// Returns `LakeBehind` if [`LoadSource::AwaitLake`] is set, and the lake has yet to reach that
    /// version. Also fails if the source cannot be read.
    fn inventory_for_load(
        &self,
        table: &MirrorTable,
        source: &dyn Source,
        at: Version,
    ) -> Result<Option<Arc<LakeInventory>>>;

    /// Creates a table that shows the inventory's rows, inside the caller's transaction, and adopts
    /// the lake's column types. The caller must then write the changes from the inventory's version
    /// to `at`. Returns the row count, or `None` if the table must be loaded from the source.
    ///
    /// # Errors
    /// Fails if the lake or the source cannot be read, or if DuckDB rejects a statement.
    fn load_from_lake(
        &mut self,
        inventory: &LakeInventory,
        table: &mut MirrorTable,
        source: &dyn Source,
        at: Version,
    ) -> Result<Option<u64>>;

    /// Returns true if the lake has lost commits or files, and [`Sink::find_drift`] must run.
    fn has_unchecked_loss(&self) -> bool;

    /// Returns true if `make_move` may have work to do for a mirror at `version`.
    fn has_move(&self, version: Version) -> bool;

    /// Moves at most one slice of one table, in its own transaction. Call it after each batch. A
    /// move that fails may have been committed, so call [`Sink::reload`] after an error.
    ///
    /// # Errors
    /// Fails if the lake or the source cannot be read, or if the transaction fails.
    fn make_move(&mut self, tables: &Tables, source: &dyn Source, version: Version) -> Result<()>;

    /// Returns the names of a merged table's hot table and delta table, or `None` for other tables.
    fn native_parts(&self, table: &str) -> Option<[String; 2]>;
}
