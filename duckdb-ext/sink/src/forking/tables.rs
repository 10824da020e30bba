//! Keeps a mirror's [forks and overlays](crate::Fork) consistent while its tables change.

use std::collections::HashSet;
use std::sync::Arc;

use super::Fork;
use super::forks::Forks;
use super::overlays::{self, Overlays};
use crate::netting::NetTable;
use crate::upsert::{self, Outcome};
use crate::{Connection, OldRows, Storage};
use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::reload::ReloadReason;
use maniac_model::schema::{MirrorTable, Step, Tables};
use maniac_model::sql::{Name, sql};

/// Creates forks and overlays inside the transaction of a sink.
pub struct Sharing<'s> {
    pub(crate) connection: &'s Connection,
    pub(crate) tables: &'s mut SharedTables,
}

impl Sharing<'_> {
    /// Preserves the current rows of a table for the mirror in the schema `reader`. The fork is
    /// kept while that mirror uses it, and at least until `guard` is dropped.
    ///
    /// # Errors
    /// Fails if DuckDB rejects a statement.
    pub fn fork(&mut self, table: &MirrorTable, reader: &str, guard: &Arc<()>) -> Result<Fork> {
        self.tables.forks.add(self.connection, table, reader, guard)
    }

    /// Creates `table` as a writable overlay that starts with the rows of `fork`.
    ///
    /// # Errors
    /// Fails if the fork no longer exists, or if DuckDB rejects another statement.
    pub fn create_overlay(&mut self, fork: &Fork, table: &MirrorTable) -> Result<()> {
        self.tables.overlays.add(self.connection, table, fork)
    }
}

/// The tables that a mirror shares with the mirrors of other branches, in either direction.
#[derive(Clone, Default)]
pub(crate) struct SharedTables {
    pub forks: Forks,
    pub overlays: Overlays,
    /// The last version of the newest batch.
    pub batch_version: Option<Version>,
}

impl SharedTables {
    pub(crate) fn read(&mut self, connection: &Connection) -> Result<()> {
        self.forks.read(connection)?;
        self.overlays = Overlays::read(connection)?;
        Ok(())
    }

    pub(crate) fn is_overlay(&self, table: &Name) -> bool {
        self.overlays.fork(table).is_some()
    }

    /// An overlay is a view, which cannot be altered.
    pub(crate) fn storage(&self, table: &Name) -> Storage {
        let is_overlay = self.is_overlay(table);
        Storage {
            can_alter: !is_overlay,
            is_composite: is_overlay,
            ..Storage::TABLE
        }
    }

    /// Returns true if the table is an overlay, or if a fork depends on it.
    pub(crate) fn has(&self, table: &Name) -> bool {
        self.is_overlay(table) || self.forks.has(table)
    }

    /// Returns the names of the auxiliary tables of all forks and overlays.
    pub(crate) fn tables(&self) -> Vec<Name> {
        [self.forks.tables(), self.overlays.tables()].concat()
    }

    /// Returns true if an overlay can be read, or if another table has the expected columns.
    pub(crate) fn is_intact(&self, connection: &Connection, table: &MirrorTable) -> bool {
        if self.is_overlay(&table.name) {
            overlays::is_readable(connection, &table.name)
        } else {
            upsert::is_intact(connection, table)
        }
    }

    /// Returns the source names of the overlays that fail the check.
    pub(crate) fn lost(
        &self,
        connection: &Connection,
        tables: &Tables,
        check: overlays::OverlayCheck,
    ) -> Result<HashSet<Name>> {
        let lost = self.overlays.lost(connection, check)?;
        Ok(tables
            .iter()
            .filter(|table| lost.contains(&table.name))
            .map(|table| table.source.clone())
            .collect())
    }

    /// Advises a reload if the table is an overlay that a full copy should replace.
    pub(crate) fn advise(
        &self,
        connection: &Connection,
        table: &Name,
    ) -> Result<Option<ReloadReason>> {
        let Some(fork) = self.overlays.fork(table) else {
            return Ok(None);
        };
        let is_large = overlays::is_worth_copying(connection, fork)?;
        Ok(is_large.then_some(ReloadReason::LargeOverlay))
    }

    /// Executes a schema change step, whether or not the table is shared.
    pub(crate) fn alter(&mut self, connection: &Connection, step: &Step) -> Result<()> {
        // The cached index from keys to rowids may not survive the change.
        connection.locators.forget(step.table());
        match step {
            Step::Drop { table } => return self.drop_table(connection, table, OldRows::Valid),
            Step::RenameTable { from: table, .. }
            | Step::RenameColumn { table, .. }
            | Step::DropColumn { table, .. } => {
                // The forks' views use the old names, so each gets a copy of its rows first.
                self.forks.detach(connection, table, OldRows::Valid)?;
            }
            // Forks list their columns explicitly, so a new column does not affect them.
            Step::AddColumn { .. } => {}
        }
        connection
            .session
            .run(&connection.target.statement(step)?)?;
        Ok(())
    }

    /// Drops a table or overlay. Its forks survive only if its rows are valid.
    pub(crate) fn drop_table(
        &mut self,
        connection: &Connection,
        table: &Name,
        rows: OldRows,
    ) -> Result<()> {
        connection.locators.forget(table);
        self.forks.detach(connection, table, rows)?;
        let was_overlay = self.overlays.remove(connection, table)?;
        if !was_overlay {
            // A user may have dropped the table already, hence IF EXISTS.
            let name = connection.target.table(table);
            connection
                .session
                .run(&sql!("DROP TABLE IF EXISTS {name}"))?;
        }
        Ok(())
    }

    /// Saves the affected rows for the table's forks. For an overlay, also writes the changes and
    /// returns the outcome. Otherwise the caller must write them.
    pub(crate) fn write(
        &mut self,
        connection: &Connection,
        table: &MirrorTable,
        changes: &NetTable,
    ) -> Result<Option<Outcome>> {
        self.forks
            .preserve_rows(connection, table, self.is_overlay(&table.name), changes)?;
        self.overlays
            .write(connection, table, changes, self.batch_version)
    }
}
