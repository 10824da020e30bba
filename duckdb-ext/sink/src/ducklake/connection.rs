//! A connection to a lake that tracks and labels the snapshots it creates.

use maniac_base::Version;

use super::catalog_writer::CatalogWriter;
use super::ducklake_1_5::{Faults, UnknownBounds, check_default_order};
use super::watermark::{AUTHOR, Watermark};
use crate::{Connection, state};
use maniac_model::error::Result;
use maniac_model::sql::{literal, sql};

pub struct LakeConnection {
    pub connection: Connection,
    pub applied: Watermark,
    pub direct: CatalogWriter,
    pub faults: Faults,
    pub unknown_bounds: UnknownBounds,
}

impl LakeConnection {
    pub fn transaction<T>(&mut self, work: impl FnOnce(&mut LakeConnection) -> Result<T>) -> Result<T> {
        self.connection.begin()?;
        let outcome = work(self);
        let ended = self.connection.end(outcome.is_ok());
        outcome.and_then(|value| ended.map(|()| value))
    }

    /// Removes the column statistics that an insert would corrupt. Call it before any transaction
    /// in which DuckLake may insert rows. It fails if such a transaction would read wrong rows.
    pub fn prepare_inserts(&mut self) -> Result<()> {
        check_default_order(&self.connection.session)?;
        if self.faults.loses_bounds && self.unknown_bounds.remove(&self.connection)? {
            self.direct.invalidate();
        }
        Ok(())
    }

    /// Verifies that this applier still owns the mirror. Call it first in a transaction.
    pub fn check_owner(&mut self) -> Result<()> {
        self.applied.begin(&self.connection)
    }

    /// Labels the transaction's snapshot with a description and the resulting version.
    pub fn set_commit_message(&self, description: &str, version: Option<Version>) -> Result<()> {
        let (message, mut extra) = self.commit_labels(description, version);
        self.connection.with_continuity(|continuity| extra.insert_str(extra.len() - 1, &continuity.mark_transaction()));
        let statement = sql!(
            "CALL {}('{AUTHOR}', {}, extra_info => {})",
            self.connection.target.function("set_commit_message"),
            literal(&message),
            literal(&extra)
        );
        self.connection.session.run(&statement).map(drop)
    }

    /// Returns the commit message and the `extra_info` of a snapshot.
    pub fn commit_labels(&self, description: &str, version: Option<Version>) -> (String, String) {
        let Connection { target, branch, source, .. } = &self.connection;
        let message = format!("{} {}: {description}", branch.location, branch.branch);
        let time = version.and_then(|version| source.time_of(version));
        let time = time.map_or(String::new(), |time| format!(", \"time_ms\": {time}"));
        let version = version.map_or(String::new(), |version| format!(", \"version\": {version}"));
        let extra = format!(
            "{{\"store\": \"{}\", \"branch_id\": {}, \"schema\": {}{version}{time}}}",
            branch.store,
            branch.branch_id,
            serde_json::Value::from(target.schema.as_str())
        );
        (message, extra)
    }

    /// Writes the applied version and the compaction flag to the state row, in a new transaction.
    pub fn persist_watermark(&mut self, version: Version, compacting: bool) -> Result<()> {
        self.transaction(|lake| {
            lake.check_owner()?;
            state::persist_watermark(&lake.connection, version, compacting)?;
            lake.set_commit_message(&format!("settled at version {version}"), Some(version))
        })?;
        self.applied.closed();
        Ok(())
    }
}
