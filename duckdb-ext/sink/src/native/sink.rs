//! Writes batches into tables of a DuckDB database.
//!
//! The terms of this file:
//! - A table is *bloated* if its deleted rows take more space than its live ones.
//! - A *fork* is a frozen version of a table, which the mirror of another branch reads. An
//!   *overlay* is that mirror's table: a view of the fork and of its own changes.
//! - A *projection* is the mapping that computes a table's columns from those of the source.

use std::sync::Arc;

use super::bloat::Bloat;
use super::compression::fsst_columns;
use super::in_place::Update;
use super::indexes;
use super::primary_key::PrimaryKeys;
use super::triggers::Triggers;
use crate::forking::{SharedTables, catalog_fingerprint};
use crate::netting::NetTable;
use crate::state::{self, VersionChange};
use crate::traits::{RowWriter, SchemaWriter, Sink, Transactional};
use crate::upsert::{self, Outcome};
use crate::{Batch, Capabilities, Connection, Costs, Drift, Fork};
use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::Result;
use maniac_model::schema::{MirrorTable, Step, Tables};
use maniac_model::source::TableScan;
use maniac_model::sql::{Sql, sql};

pub(crate) const COSTS: Costs = Costs {
    decode: 1_000,
    write: 3_500,
    copy: 350,
    clear: 0,
    table: 10_000_000,
};
static CAPABILITIES: Capabilities = Capabilities {
    costs: &COSTS,
    renames_altered: true,
};

/// The sink for a DuckDB database.
pub(crate) struct NativeSink {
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
            triggers: Triggers::new(&connection.session),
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
    pub(crate) fn is_shared(&self, table: &str) -> bool {
        self.state.shared.has(table)
    }

    /// Rebuilds a table from its own rows if it is bloated. The transaction must do nothing else.
    pub(crate) fn shrink(&mut self, table: &MirrorTable) -> Result<()> {
        // `None` means that the count has not confirmed the bloat.
        let Some(rows) = self.bloat.recount(&self.connection, table)? else {
            return Ok(());
        };
        tracing::info!(table = table.name, rows, "rebuilding a bloated table");
        self.rewrite(table, None)?;
        // The copy has no primary key or indexes yet.
        self.filled(table, rows)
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
}

impl SchemaWriter for NativeSink {
    fn connection(&self) -> &Connection {
        &self.connection
    }

    fn session_mut(&mut self) -> &mut Lease {
        &mut self.connection.session
    }

    fn is_intact(&self, table: &MirrorTable) -> bool {
        self.state.shared.is_intact(&self.connection, table)
    }

    fn can_alter(&self, table: &str) -> bool {
        !self.state.shared.is_overlay(table)
    }

    fn is_composite(&self, table: &str) -> bool {
        self.state.shared.is_overlay(table)
    }

    fn alter(&mut self, step: &Step) -> Result<()> {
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

    fn drop_table(&mut self, table: &str, is_valid: bool) -> Result<()> {
        self.state.keys.renamed(table, None);
        self.triggers.suspend(&self.connection, table)?;
        self.state
            .shared
            .drop_table(&self.connection, table, is_valid)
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
            .run(&self.connection.target.create_table(table, &fsst))?;
        self.connection.comment_on_table(&table.name)
    }
}

impl RowWriter for NativeSink {
    fn fill(&mut self, _: &MirrorTable, statement: &Sql) -> Result<u64> {
        self.connection.session.run(statement)
    }

    fn filled(&mut self, table: &MirrorTable, rows: u64) -> Result<()> {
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
        self.filled(table, 0)
    }

    fn is_bloated(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<bool> {
        if self.state.shared.is_overlay(&table.name) {
            self.state
                .shared
                .is_worth_copying(&self.connection, &table.name)
        } else {
            self.bloat.count(&self.connection, table, changes)
        }
    }

    fn write(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome> {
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
}

impl Transactional for NativeSink {
    fn begin(&mut self) -> Result<()> {
        self.before = self.state.clone();
        self.connection.begin()
    }

    fn end(&mut self, commit: bool) -> Result<()> {
        // This restores the suspended triggers, and then ends the transaction.
        let ended = self.triggers.end(&self.connection, commit);
        if !commit || ended.is_err() {
            self.state = self.before.clone();
        }
        ended
    }

    fn advance(&mut self, change: VersionChange, _: bool) -> Result<()> {
        state::advance(&self.connection, change)
    }
}

impl Sink for NativeSink {
    fn capabilities(&self) -> &Capabilities {
        &CAPABILITIES
    }

    fn reload(&mut self, tables: &Tables) -> Result<()> {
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
            self.end(removed.is_ok())?;
            removed?;
        }
        // The batch's lookups count towards the decision to give a large table its primary key.
        self.state.keys.record_lookups(batch);
        Ok(())
    }

    fn build_indexes(&mut self, tables: &Tables, is_cancelled: &(dyn Fn() -> bool + Sync)) {
        self.state
            .keys
            .add_due(&self.connection, tables, is_cancelled);
    }

    /// Reports the overlays whose forks are missing.
    fn find_drift(&mut self, tables: &Tables, _: maniac_base::Version) -> Result<Drift> {
        if self.state.shared.overlays.is_empty() {
            return Ok(Drift::default());
        }
        // Binding a view takes a millisecond, so it is skipped while the catalog is unchanged.
        let fingerprint = catalog_fingerprint(&self.connection.session)?;
        let bind_views = fingerprint != self.checked_fingerprint;
        let drift = self
            .state
            .shared
            .lost(&self.connection, tables, bind_views)?;
        // Keep no fingerprint if there is drift, so that a failed repair is retried.
        self.checked_fingerprint = if drift.is_empty() { fingerprint } else { None };
        Ok(drift)
    }

    fn fork(&mut self, table: &MirrorTable, reader: &str, guard: &Arc<()>) -> Result<Fork> {
        self.state
            .shared
            .forks
            .add(&self.connection, table, reader, guard)
    }

    fn create_overlay(&mut self, fork: &Fork, table: &MirrorTable) -> Result<()> {
        self.state
            .shared
            .overlays
            .add(&self.connection, table, fork)
    }
}
