//! Writes batches into tables of a DuckDB database.

use std::sync::Arc;

use super::bloat::Bloat;
use super::compression::fsst_columns;
use super::in_place::Update;
use super::indexes;
use super::primary_key::PrimaryKeys;
use super::triggers::Triggers;
use crate::forking::{OverlayCheck, SharedTables, catalog_fingerprint};
use crate::netting::NetTable;
use crate::state;
use crate::upsert::{self, Outcome};
use crate::{
    Batch, Changes, Connection, Drift, OldRows, Operation, Sharing, SinkOperations, Storage,
    TransactionEnd,
};
use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::Result;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{MirrorTable, Step, Tables};
use maniac_model::source::TableScan;
use maniac_model::sql::{Name, Sql, sql};

/// The sink for a DuckDB database.
pub struct NativeSink {
    connection: Connection,
    state: TableState,
    /// The value of `state` to restore on rollback.
    before: TableState,
    bloat: Bloat,
    triggers: Triggers,
    /// The catalog's fingerprint when all overlays were last found readable.
    checked_fingerprint: Option<String>,
}

/// The cached state that must be rolled back with a transaction.
#[derive(Clone)]
struct TableState {
    keys: PrimaryKeys,
    shared: SharedTables,
}

impl NativeSink {
    /// With `low_lag`, larger tables get their primary keys during the load.
    pub(crate) fn new(connection: Connection, low_lag: bool) -> Result<NativeSink> {
        let state = TableState {
            keys: PrimaryKeys::new(low_lag),
            shared: SharedTables::default(),
        };
        let mut sink = NativeSink {
            triggers: Triggers::default(),
            connection,
            before: state.clone(),
            state,
            bloat: Bloat::default(),
            checked_fingerprint: None,
        };
        sink.state.shared.read(&sink.connection)?;
        Ok(sink)
    }

    /// Returns true if the table has forks or is an overlay.
    pub(crate) fn is_shared(&self, table: &Name) -> bool {
        self.state.shared.has(table)
    }

    /// Rebuilds a table from its own rows if it is bloated. The transaction must do nothing else.
    pub(crate) fn shrink(&mut self, table: &MirrorTable) -> Result<()> {
        // The estimates may be wrong, so a count must confirm the bloat.
        let Some(rows) = self.bloat.recount(&self.connection, table)? else {
            return Ok(());
        };
        tracing::info!(
            table = table.name.as_str(),
            rows,
            "rebuilding a bloated table"
        );
        self.rewrite(table, None)?;
        // The copy has no primary key or indexes yet.
        self.finish_load(table, rows)
    }

    /// Replaces a table with a copy without indexes. The ORDER BY clause defaults to the key.
    fn rewrite(&self, table: &MirrorTable, order: Option<Sql>) -> Result<()> {
        self.connection.locators.forget(&table.name);
        let name = self.connection.target.table(&table.name);
        let order = order.unwrap_or_else(|| sql!(" ORDER BY {}", table.output_key_index() + 1));
        self.connection.session.run(&sql!(
            "CREATE OR REPLACE TABLE {name} AS SELECT * FROM {name}{order}"
        ))?;
        self.connection.comment_on_table(&table.name)
    }

    pub(crate) fn alter(&mut self, step: &Step) -> Result<()> {
        match step {
            // A rename to `None` records that the table is gone.
            Step::Drop { table } => self.state.keys.renamed(table, None),
            Step::RenameTable { from, to } => self.state.keys.renamed(from, Some(to)),
            _ => {}
        }
        // DuckDB refuses to change a table that a trigger reads, so those are dropped until the
        // commit.
        self.triggers.suspend(&self.connection, step.table())?;
        self.state.shared.alter(&self.connection, step)
    }

    pub(crate) fn drop_table(&mut self, table: &Name, rows: OldRows) -> Result<()> {
        self.state.keys.renamed(table, None);
        self.triggers.suspend(&self.connection, table)?;
        self.state.shared.drop_table(&self.connection, table, rows)
    }

    fn create_table(&mut self, table: &MirrorTable, scan: &Arc<dyn TableScan>) -> Result<()> {
        self.bloat.forget(&table.name);
        // The sample for choosing FSST compression has the source's columns, so a mapped table gets
        // none.
        let fsst = match table.projection {
            None => fsst_columns(&self.connection, table, scan)?,
            Some(_) => Vec::new(),
        };
        self.connection
            .session
            .run(&self.connection.target.create_compressed_table(table, &fsst))?;
        self.connection.comment_on_table(&table.name)
    }

    /// Gives a loaded table its primary key and its indexes.
    pub(crate) fn finish_load(&mut self, table: &MirrorTable, rows: u64) -> Result<()> {
        self.state.keys.filled(&self.connection, table, rows)?;
        indexes::create(&self.connection, table)
    }

    fn reindex(&mut self, table: &MirrorTable) -> Result<()> {
        if !table.has_indexes() {
            return Ok(());
        }
        self.triggers.suspend(&self.connection, &table.name)?;
        self.bloat.forget(&table.name);
        let order = table
            .projection
            .as_ref()
            .and_then(|projection| projection.order());
        self.rewrite(table, order)?;
        // The number of rows matters only for a table without indexes, so any number will do.
        self.finish_load(table, 0)
    }

    fn upsert(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome> {
        let TableState { keys, shared } = &mut self.state;
        // A table without a primary key is checked by a query for inserted keys that it already
        // has.
        if !shared.is_overlay(&table.name) && !keys.check(&self.connection, table, changes)? {
            return Ok(Outcome::Diverged);
        }
        // This saves the old rows for the table's forks. It returns an outcome only for an overlay,
        // whose changes it has written too.
        if let Some(outcome) = shared.write(&self.connection, table, changes)? {
            return Ok(outcome);
        }

        let rows = self.bloat.rows(&table.name);
        let search = keys.search(table, rows, changes.deleted());
        // A small table with an integer key gets an UPDATE. Other rows are deleted and inserted
        // again.
        if let Some(update) = Update::of(table, rows, changes) {
            self.bloat.overwrite(&table.name, update.long_text_rows());
            return update.apply(&self.connection, search);
        }
        upsert::apply(&self.connection, table, search, changes)
    }

    pub(crate) fn sharing(&mut self) -> Sharing<'_> {
        Sharing {
            connection: &self.connection,
            tables: &mut self.state.shared,
        }
    }
}

impl SinkOperations for NativeSink {
    fn connection(&self) -> &Connection {
        &self.connection
    }

    fn session_mut(&mut self) -> &mut Lease {
        &mut self.connection.session
    }

    fn storage(&self, table: &Name) -> Storage {
        self.state.shared.storage(table)
    }

    fn is_intact(&self, table: &MirrorTable) -> bool {
        self.state.shared.is_intact(&self.connection, table)
    }

    fn advise(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Option<ReloadReason>> {
        if self.state.shared.is_overlay(&table.name) {
            return self.state.shared.advise(&self.connection, &table.name);
        }
        let is_bloated = self.bloat.count(&self.connection, table, changes)?;
        Ok(is_bloated.then_some(ReloadReason::DeadRows))
    }

    /// Reports the overlays whose forks are missing.
    fn find_drift(&mut self, tables: &Tables, _: maniac_base::Version) -> Result<Drift> {
        if self.state.shared.overlays.is_empty() {
            return Ok(Drift::default());
        }
        // Binding a view takes a millisecond, so it is skipped while the catalog is unchanged.
        let fingerprint = catalog_fingerprint(&self.connection.session)?;
        let check = if fingerprint == self.checked_fingerprint {
            OverlayCheck::ForkExists
        } else {
            OverlayCheck::ViewIsReadable
        };
        let drift = self.state.shared.lost(&self.connection, tables, check)?;
        // Keep no fingerprint if there is drift, so that a failed repair is retried.
        self.checked_fingerprint = if drift.is_empty() { fingerprint } else { None };
        Ok(drift)
    }

    fn begin(&mut self) -> Result<()> {
        self.before = self.state.clone();
        self.connection.begin()
    }

    fn execute(&mut self, operation: Operation<'_>) -> Result<()> {
        match operation {
            Operation::Create(table, scan) => self.create_table(table, scan),
            Operation::FinishLoad(table, rows) => self.finish_load(table, rows),
            Operation::Reindex(table) => self.reindex(table),
            Operation::Alter(step) => self.alter(step),
            Operation::Move(table, to) => self.alter(&Step::RenameTable {
                from: table.name.clone(),
                to: to.clone(),
            }),
            Operation::Drop(table, rows) | Operation::Retire(table, rows) => {
                self.drop_table(table, rows)
            }
            Operation::Advance(change) => state::advance(&self.connection, change),
            Operation::DropRetired | Operation::Label(..) => Ok(()),
        }
    }

    fn fill(&mut self, _: &MirrorTable, statement: &Sql) -> Result<u64> {
        self.connection.session.run(statement)
    }

    fn write(&mut self, table: &MirrorTable, changes: Changes<'_>) -> Result<Outcome> {
        match changes {
            Changes::All(changes) | Changes::Piece(changes) => self.upsert(table, changes),
            Changes::EndOfPieces => Ok(Outcome::Applied),
        }
    }

    fn end(&mut self, end: TransactionEnd) -> Result<()> {
        // This restores the suspended triggers, and then ends the transaction.
        let ended = self.triggers.end(&self.connection, end);
        if end == TransactionEnd::RollBack || ended.is_err() {
            self.state = self.before.clone();
        }
        ended
    }

    fn refresh(&mut self, tables: &Tables) -> Result<()> {
        let TableState { keys, shared } = &mut self.state;
        shared.read(&self.connection)?;
        let stored_tables: Vec<&MirrorTable> = tables
            .iter()
            .filter(|table| !shared.is_overlay(&table.name))
            .map(|table| &**table)
            .collect();
        keys.refresh(&self.connection, &stored_tables)
    }

    fn prepare(&mut self, batch: &Batch<'_>) -> Result<()> {
        self.state.shared.batch_version = batch.commits.last().map(|last| last.version);
        // Forks that no mirror reads any more are dropped in a transaction of their own.
        let idle = self.state.shared.forks.idle(&self.connection);
        if !idle.is_empty() {
            self.begin()?;
            let removed = self.state.shared.forks.remove(&self.connection, &idle);
            self.end(TransactionEnd::after(&removed))?;
            removed?;
        }
        // The batch's lookups count towards the decision to give a large table its primary key.
        self.state.keys.record_lookups(batch);
        Ok(())
    }

    /// Builds the primary keys that have become worthwhile.
    fn maintain(&mut self, tables: &Tables, is_cancelled: &(dyn Fn() -> bool + Sync)) {
        self.state
            .keys
            .add_due(&self.connection, tables, is_cancelled);
    }
}
