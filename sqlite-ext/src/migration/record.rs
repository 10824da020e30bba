//! The stored state of a migration.
//!
//! It is one row on a branch of its own, so it is encrypted, backed up and replicated with the
//! store. How far the replay has come is not in the row: each commit of the work branch records it
//! as a merge.

use std::sync::Arc;

use maniac_base::{BranchId, Kind, Version};
use maniac_store::{Snapshot, Store, StoreError};
use rusqlite::Connection;

use crate::errors::{VfsError, VfsResult};
use crate::private_connection;

const STATE_PREFIX: &str = "maniac/migration-state/";
const CREATE: &str = "CREATE TABLE IF NOT EXISTS maniac_migration(id INTEGER PRIMARY KEY, source INTEGER, script TEXT, \
                      state TEXT, percent INTEGER, error TEXT)";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    Created,
    ApplyingDdl,
    ReplayingChangesets,
    ReadyForCutover,
    Cutover,
    Completed,
    Failed,
}

impl State {
    const NAMES: [(State, &str); 7] = [
        (State::Created, "Created"),
        (State::ApplyingDdl, "ApplyingDDL"),
        (State::ReplayingChangesets, "ReplayingChangesets"),
        (State::ReadyForCutover, "ReadyForCutover"),
        (State::Cutover, "Cutover"),
        (State::Completed, "Completed"),
        (State::Failed, "Failed"),
    ];

    pub fn name(self) -> &'static str {
        State::NAMES[self as usize].1
    }
}

pub struct Record {
    pub store: Arc<Store>,
    pub name: String,
    pub source: BranchId,
    pub script: String,
    pub state: State,
    /// The estimated progress of the script.
    pub percent: u8,
    /// Why the migration has failed, or why its cutover is held.
    pub error: Option<String>,
}

impl Record {
    /// Returns the names of the store's migrations.
    pub fn names(store: &Arc<Store>) -> VfsResult<Vec<String>> {
        let branches = store.refs().branches()?.into_iter();
        Ok(branches.filter_map(|branch| Some(branch.name.strip_prefix(STATE_PREFIX)?.to_owned())).collect())
    }

    /// Returns `None` if there is no such migration, or its creation was interrupted.
    pub fn read(store: &Arc<Store>, name: &str) -> VfsResult<Option<Record>> {
        let Some(branch) = find_branch(store, &format!("{STATE_PREFIX}{name}"))?.filter(|branch| branch.commits > 0)
        else {
            return Ok(None);
        };
        let db = private_connection::to_snapshot(&store.newest_snapshot(branch.id)?.1)?;
        let (source, script, state, percent, error): (u32, String, String, u8, _) =
            db.query_row("SELECT source, script, state, percent, error FROM maniac_migration", [], |row| {
                row.try_into()
            })?;
        let state = State::NAMES.into_iter().find(|(_, name)| *name == state).map_or(State::Failed, |(state, _)| state);
        let mut record = Record {
            store: store.clone(),
            name: name.to_owned(),
            source: BranchId(source),
            script,
            state,
            percent,
            error,
        };
        // The process may have ended between the switch and its record.
        if state == State::Cutover && record.cutover_version()?.is_some() {
            record.state = State::Completed;
        }
        Ok(Some(record))
    }

    pub fn state_branch(name: &str) -> String {
        format!("{STATE_PREFIX}{name}")
    }

    /// Returns the name of the branch on which the script runs. The tag of this name keeps the
    /// newest replayed version of the source.
    pub fn work_branch(name: &str) -> String {
        format!("maniac/migration/{name}")
    }

    /// Returns the name of the branch on which a rollback is prepared.
    pub fn undo_branch(name: &str) -> String {
        format!("maniac/migration-undo/{name}")
    }

    pub fn save(&self) -> VfsResult<()> {
        let db: Connection = private_connection::to_branch(
            &self.store,
            self.store.refs().branch(&Record::state_branch(&self.name))?.id,
        )?;
        db.execute_batch(&format!("BEGIN IMMEDIATE; {CREATE}"))?;
        let row = (self.source.0, &self.script, self.state.name(), self.percent, &self.error);
        db.execute("REPLACE INTO maniac_migration VALUES (1, ?, ?, ?, ?, ?)", row)?;
        Ok(db.execute_batch("COMMIT")?)
    }

    /// Returns the head of the work branch, if the script has committed there.
    pub fn migrated(&self) -> VfsResult<Option<Snapshot>> {
        self.head_of(&Record::work_branch(&self.name))
    }

    /// Returns the head of a branch that exists and has commits of its own.
    pub fn head_of(&self, branch: &str) -> VfsResult<Option<Snapshot>> {
        let branch = find_branch(&self.store, branch)?.filter(|branch| branch.commits > 0);
        Ok(branch.map(|branch| self.store.newest_snapshot(branch.id)).transpose()?.map(|(_, head)| head))
    }

    pub fn source_head(&self) -> VfsResult<Snapshot> {
        Ok(self.store.newest_snapshot(self.source)?.1)
    }

    /// Returns the version at which the source has taken the work branch's content, if it has.
    pub fn cutover_version(&self) -> VfsResult<Option<Version>> {
        let Some(migrated) = self.migrated()? else { return Ok(None) };
        Ok(self.source_head()?.merge_of(&migrated))
    }

    /// Returns the newest snapshot of the source that `migrated` includes.
    pub fn replayed(&self, migrated: &Snapshot) -> VfsResult<Snapshot> {
        let bases = migrated.merge_bases(&self.source_head()?)?;
        if bases.newest.branch() == migrated.branch() || !bases.pruned.is_empty() {
            return Err(VfsError::new(Kind::Misuse, "its branch was merged, or the version that it builds on is gone"));
        }
        Ok(self.store.snapshot(self.source, bases.newest.version())?)
    }
}

pub fn find_branch(store: &Arc<Store>, name: &str) -> VfsResult<Option<maniac_store::Branch>> {
    match store.refs().branch(name) {
        Err(StoreError::NoSuchBranch { .. }) => Ok(None),
        branch => Ok(Some(branch?)),
    }
}
