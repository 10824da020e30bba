//! Writes batches into tables of a DuckDB database.

use std::sync::Arc;

use super::bloat::Bloat;
use super::compression::fsst_columns;
use super::in_place::Update;
use super::primary_key::PrimaryKeys;
use super::triggers::Triggers;
use crate::error::Result;
use crate::schema::{MirrorTable, Step, Tables};
use crate::source::{Source, TableScan};
use crate::target::netting::NetTable;
use crate::target::shared::{SharedTables, schemas_and_views};
use crate::target::state::{self, Moved};
use crate::target::upsert::{self, Outcome};
use crate::target::{Batch, Connection, Costs, Damage, Fork, NATIVE, Prepared, Writer};

pub struct NativeWriter {
    connection: Connection,
    known: Known,
    /// What was known before the transaction under way.
    before: Known,
    bloat: Bloat,
    triggers: Triggers,
    /// The schemas and views that there were when all overlays could be read.
    seen: Option<String>,
}

/// What a transaction that is rolled back has not changed.
#[derive(Clone)]
struct Known {
    keys: PrimaryKeys,
    shared: SharedTables,
}

impl NativeWriter {
    pub fn new(connection: Connection, low_lag: bool) -> Result<NativeWriter> {
        let known = Known { keys: PrimaryKeys::new(low_lag), shared: SharedTables::default() };
        let mut writer = NativeWriter {
            triggers: Triggers::new(&connection.session),
            connection,
            before: known.clone(),
            known,
            bloat: Bloat::default(),
            seen: None,
        };
        writer.known.shared.read(&writer.connection)?;
        Ok(writer)
    }

    /// Whether the mirror of another branch stands on a table, or the other way round.
    pub fn is_shared(&self, table: &str) -> bool {
        self.known.shared.has(table)
    }

    /// Makes a table anew from its own rows, if it is bloated. Nothing else is to be done in the transaction.
    pub fn shrink(&mut self, table: &MirrorTable) -> Result<()> {
        let Connection { session, target, .. } = &self.connection;
        let Some(rows) = self.bloat.look_anew(session, target, table)? else { return Ok(()) };
        let (name, key) = (target.table(&table.name), table.shown_key() + 1);
        session.run(&format!("CREATE OR REPLACE TABLE {name} AS SELECT * FROM {name} ORDER BY {key}"))?;
        self.filled(table, rows)
    }
}

impl Writer for NativeWriter {
    fn connection(&self) -> &Connection {
        &self.connection
    }

    fn costs(&self) -> &'static Costs {
        &NATIVE
    }

    fn learn(&mut self, tables: &Tables) -> Result<()> {
        let Known { keys, shared } = &mut self.known;
        shared.read(&self.connection)?;
        let own = tables.iter().filter(|table| !shared.is_overlay(&table.name));
        let own: Vec<&MirrorTable> = own.map(|table| &**table).collect();
        keys.refresh(&self.connection.session, &self.connection.target, &own)
    }

    fn prepare(&mut self, batch: &Batch<'_>) -> Result<Prepared> {
        let idle = self.known.shared.forks.idle(&self.connection.session, &self.connection.target);
        if !idle.is_empty() {
            self.begin()?;
            let removed = self.known.shared.forks.remove(&self.connection.session, &self.connection.target, &idle);
            self.end(removed.is_ok()).and(removed)?;
        }
        let Connection { session, target, .. } = &self.connection;
        self.known.keys.add_due(session, target, batch);
        Ok(Prepared::Ready)
    }

    fn begin(&mut self) -> Result<()> {
        self.before = self.known.clone();
        self.connection.begin()
    }

    fn end(&mut self, commit: bool) -> Result<()> {
        let ended = self.triggers.end(&self.connection, commit);
        if !commit || ended.is_err() {
            self.known = self.before.clone();
        }
        ended
    }

    fn is_intact(&self, table: &MirrorTable) -> bool {
        self.known.shared.is_intact(&self.connection, table)
    }

    fn can_alter(&self, table: &str) -> bool {
        !self.known.shared.is_overlay(table)
    }

    fn is_in_parts(&self, table: &str) -> bool {
        self.known.shared.is_overlay(table)
    }

    /// Overlays that have lost what they stand on.
    fn damage(&mut self, tables: &Tables, _: maniac_base::Version) -> Result<Damage> {
        if self.known.shared.overlays.is_empty() {
            return Ok(Damage::default());
        }
        // To bind a view takes a millisecond, and only what was made or dropped meanwhile can have changed the answer.
        let there = schemas_and_views(&self.connection.session)?;
        let tables = self.known.shared.lost(&self.connection, tables, there != self.seen)?;
        // What is lost is to be found again if it can't be repaired now.
        self.seen = there.filter(|_| tables.is_empty());
        Ok(Damage { tables, ..Damage::default() })
    }

    fn alter(&mut self, step: &Step) -> Result<()> {
        match step {
            Step::Drop { table } => self.known.keys.renamed(table, None),
            Step::RenameTable { from, to } => self.known.keys.renamed(from, Some(to)),
            _ => {}
        }
        self.triggers.suspend(&self.connection, step.table())?;
        self.known.shared.alter(&self.connection, step)
    }

    fn drop_table(&mut self, table: &str, is_right: bool) -> Result<()> {
        self.known.keys.renamed(table, None);
        self.triggers.suspend(&self.connection, table)?;
        self.known.shared.drop_table(&self.connection, table, is_right)
    }

    fn fork(&mut self, table: &MirrorTable, reader: &str, begun: &Arc<()>) -> Result<Fork> {
        let Connection { session, target, .. } = &self.connection;
        self.known.shared.forks.add(session, target, table, reader, begun)
    }

    fn lay_over(&mut self, fork: &Fork, table: &MirrorTable) -> Result<()> {
        let Connection { session, target, .. } = &self.connection;
        self.known.shared.overlays.add(session, target, table, fork)
    }

    fn create_table(&mut self, table: &MirrorTable, scan: &Arc<dyn TableScan>) -> Result<()> {
        let Connection { session, target, .. } = &self.connection;
        self.bloat.forget(&table.name);
        let unrepeated = match table.projection {
            None => fsst_columns(session, target, table, scan)?,
            Some(_) => Vec::new(),
        };
        session.run(&target.create_table(table, &unrepeated)).map(drop)
    }

    fn fill(&mut self, _: &MirrorTable, _: &dyn Source, _: maniac_base::Version, statement: &str) -> Result<u64> {
        self.connection.session.run(statement)
    }

    fn filled(&mut self, table: &MirrorTable, rows: u64) -> Result<()> {
        self.known.keys.filled(&self.connection.session, &self.connection.target, table, rows)
    }

    fn is_bloated(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<bool> {
        let Connection { session, target, .. } = &self.connection;
        match self.known.shared.is_overlay(&table.name) {
            true => self.known.shared.is_far(&self.connection, &table.name),
            false => self.bloat.count(session, target, table, changes),
        }
    }

    fn write(&mut self, table: &MirrorTable, changes: &NetTable) -> Result<Outcome> {
        let Connection { session, target, .. } = &self.connection;
        let Known { keys, shared } = &mut self.known;
        if !shared.is_overlay(&table.name) && !keys.check(session, target, table, changes)? {
            return Ok(Outcome::Diverged);
        }
        if let Some(outcome) = shared.write(&self.connection, table, changes)? {
            return Ok(outcome);
        }
        let rows = self.bloat.rows(&table.name);
        let search = keys.search(table, rows, changes.deleted());
        if let Some(update) = Update::of(table, rows, changes) {
            self.bloat.overwrite(&table.name, update.leaving_texts());
            return update.apply(session, target, search);
        }
        let mut insert = |_: &str, statement: &str| session.run(statement).map(drop);
        upsert::apply(session, target, table, search, changes, &mut insert)
    }

    fn advance(&mut self, moved: Moved, _: bool) -> Result<()> {
        state::advance(&self.connection.session, &self.connection.target, &self.connection.owner, moved)
    }
}
