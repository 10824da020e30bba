//! Keeps a mirror's forks and overlays consistent while its tables change.
//!
//! A *fork* is a frozen version of one of this mirror's tables, which the mirror of another branch
//! reads. An *overlay* is the reverse: a table of this mirror that is a view of another mirror's
//! fork and of its own changes.

use std::collections::HashSet;

use super::forks::Forks;
use super::overlays::{self, Overlays};
use crate::Connection;
use crate::netting::NetTable;
use crate::upsert::{self, Outcome};
use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::{MirrorTable, Step, Tables};
use maniac_model::sql::sql;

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

    pub(crate) fn is_overlay(&self, table: &str) -> bool {
        self.overlays.fork(table).is_some()
    }

    /// Returns true if the table is an overlay, or if a fork depends on it.
    pub(crate) fn has(&self, table: &str) -> bool {
        self.is_overlay(table) || self.forks.has(table)
    }

    /// Returns the names of the auxiliary tables of all forks and overlays.
    pub(crate) fn tables(&self) -> Vec<String> {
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

    /// Returns the source names of the overlays whose forks are missing or unreadable. Only
    /// `bind_views` finds the unreadable ones, at the cost of a statement for each.
    pub(crate) fn lost(
        &self,
        connection: &Connection,
        tables: &Tables,
        bind_views: bool,
    ) -> Result<HashSet<String>> {
        let lost = self.overlays.lost(connection, bind_views)?;
        Ok(tables
            .iter()
            .filter(|table| lost.contains(table.name.as_str()))
            .map(|table| table.source.clone())
            .collect())
    }

    /// Returns true if the table is an overlay that a full copy should replace.
    pub(crate) fn is_worth_copying(&self, connection: &Connection, table: &str) -> Result<bool> {
        match self.overlays.fork(table) {
            Some(fork) => overlays::is_worth_copying(connection, fork),
            None => Ok(false),
        }
    }

    /// Executes a schema change step, whether or not the table is shared.
    pub(crate) fn alter(&mut self, connection: &Connection, step: &Step) -> Result<()> {
        // The cached index from keys to rowids may not survive the change.
        connection.locators.forget(step.table());
        match step {
            // The `true` here and below says that the table's rows are valid, so its forks are
            // preserved.
            Step::Drop { table } => return self.drop_table(connection, table, true),
            Step::RenameTable { from: table, .. }
            | Step::RenameColumn { table, .. }
            | Step::DropColumn { table, .. } => {
                // The forks' views use the old names, so each gets a copy of its rows first.
                self.forks.detach(connection, table, true)?;
            }
            // Forks list their columns explicitly, so a new column does not affect them.
            Step::AddColumn { .. } => {}
        }
        connection
            .session
            .run(&connection.target.statement(step)?)?;
        Ok(())
    }

    /// Drops a table or overlay. Its forks survive only if `is_valid` is true.
    pub(crate) fn drop_table(
        &mut self,
        connection: &Connection,
        table: &str,
        is_valid: bool,
    ) -> Result<()> {
        connection.locators.forget(table);
        self.forks.detach(connection, table, is_valid)?;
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
