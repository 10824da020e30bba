//! What other mirrors stand on, and what this one stands on, through a writer's transactions.

use std::collections::HashSet;

use super::forks::Forks;
use super::overlays::{self, Overlays};
use crate::error::Result;
use crate::schema::{MirrorTable, Step, Tables};
use crate::target::Connection;
use crate::target::netting::NetTable;
use crate::target::upsert::{self, Outcome};

#[derive(Clone, Default)]
pub struct SharedTables {
    pub forks: Forks,
    pub overlays: Overlays,
}

impl SharedTables {
    pub fn read(&mut self, Connection { session, target, .. }: &Connection) -> Result<()> {
        self.forks.read(session, target)?;
        self.overlays = Overlays::read(session, target)?;
        Ok(())
    }

    pub fn is_overlay(&self, table: &str) -> bool {
        self.overlays.fork(table).is_some()
    }

    pub fn has(&self, table: &str) -> bool {
        self.is_overlay(table) || self.forks.has(table)
    }

    /// The tables that there are for forks and overlays.
    pub fn tables(&self) -> Vec<String> {
        [self.forks.tables(), self.overlays.tables()].concat()
    }

    pub fn is_intact(&self, Connection { session, target, .. }: &Connection, table: &MirrorTable) -> bool {
        match self.is_overlay(&table.name) {
            true => overlays::is_whole(session, target, &table.name),
            false => upsert::is_intact(session, target, table),
        }
    }

    /// Overlays that have lost what they stand on, by their names in the source.
    pub fn lost(&self, connection: &Connection, tables: &Tables, thoroughly: bool) -> Result<HashSet<String>> {
        let lost = self.overlays.lost(&connection.session, &connection.target, thoroughly)?;
        Ok(tables.iter().filter(|table| lost.contains(table.name.as_str())).map(|table| table.source.clone()).collect())
    }

    /// Whether a table is an overlay of which so much differs that a copy is worth its time and room.
    pub fn is_far(&self, Connection { session, target, .. }: &Connection, table: &str) -> Result<bool> {
        self.overlays.fork(table).map_or(Ok(false), |fork| overlays::is_far(session, target, fork))
    }

    /// Makes a step of a changed schema for any table.
    pub fn alter(&mut self, connection: &Connection, step: &Step) -> Result<()> {
        let Connection { session, target, .. } = connection;
        match step {
            Step::Drop { table } => return self.drop_table(connection, table, true),
            Step::RenameTable { from: table, .. }
            | Step::RenameColumn { table, .. }
            | Step::DropColumn { table, .. } => {
                self.forks.leave(session, target, table, true)?;
            }
            // Who stands on the table names its columns.
            Step::AddColumn { .. } => {}
        }
        session.run(&target.statement(step)?).map(drop)
    }

    /// Drops any table. `is_right`: it has the rows that it should.
    pub fn drop_table(&mut self, connection: &Connection, table: &str, is_right: bool) -> Result<()> {
        let Connection { session, target, .. } = connection;
        self.forks.leave(session, target, table, is_right)?;
        match self.overlays.remove(session, target, table)? {
            true => Ok(()),
            // Somebody may have dropped it here already.
            false => session.run(&format!("DROP TABLE IF EXISTS {}", target.table(table))).map(drop),
        }
    }

    /// Keeps the rows of a table that are about to change. Those of an overlay it writes too.
    pub fn write(&self, connection: &Connection, table: &MirrorTable, changes: &NetTable) -> Result<Option<Outcome>> {
        let Connection { session, target, .. } = connection;
        self.forks.keep(session, target, table, changes)?;
        let fork = self.overlays.fork(&table.name);
        fork.map(|fork| overlays::write(session, target, table, fork, changes)).transpose()
    }
}
