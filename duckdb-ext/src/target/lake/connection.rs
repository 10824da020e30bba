//! A mirror's connection to a lake: which snapshot is its own last one, and what it says of each that it makes.

use maniac_base::Version;

use super::applied_version::{AUTHOR, AppliedVersion};
use super::catalog_writer::CatalogWriter;
use super::ducklake_1_5::{Faults, UnknownBounds};
use crate::error::Result;
use crate::schema::quote_text;
use crate::target::{Connection, state};

pub struct LakeConnection {
    pub connection: Connection,
    pub applied: AppliedVersion,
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

    /// To be called before a transaction in which DuckLake may insert rows.
    pub fn prepare_inserts(&mut self) -> Result<()> {
        if self.faults.loses_bounds && self.unknown_bounds.remove(&self.connection)? {
            self.direct.forget();
        }
        Ok(())
    }

    /// To be called first in a transaction: makes sure that the mirror is still this applier's.
    pub fn check_owner(&mut self) -> Result<()> {
        let Connection { session, target, owner, .. } = &self.connection;
        self.applied.begin(session, target, owner)
    }

    /// Says in the lake's own history what the transaction does, and which version the mirror then shows, if that is known.
    pub fn mark(&self, what: &str, version: Option<Version>) -> Result<()> {
        let (message, extra) = self.labels(what, version);
        let statement = format!(
            "CALL {}('{AUTHOR}', {}, extra_info => {})",
            self.connection.target.function("set_commit_message"),
            quote_text(&message),
            quote_text(&extra)
        );
        self.connection.session.run(&statement).map(drop)
    }

    /// The message of a snapshot and its extra information.
    pub fn labels(&self, what: &str, version: Option<Version>) -> (String, String) {
        let Connection { target, branch, source, .. } = &self.connection;
        let message = format!("{} {}: {what}", branch.location, branch.branch);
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

    /// Writes into the state row what so far the snapshots alone tell, and whether the applier is compacting.
    pub fn settle(&mut self, version: Version, compacting: bool) -> Result<()> {
        self.transaction(|lake| {
            lake.check_owner()?;
            state::settle(&lake.connection, version, compacting)?;
            lake.mark(&format!("settled at version {version}"), Some(version))
        })?;
        self.applied.settled();
        Ok(())
    }
}
