//! Reads the stored state of an online migration. `maniac-migrate` writes it.
//!
//! It is one row on a branch of its own, so it is encrypted, backed up and replicated with the
//! store. How far the replay has come is not in the row: each commit of the work branch records it
//! as a merge.
//!
//! An online migration runs a schema script on a *work branch*, while the application keeps writing
//! to the *source* branch. Those writes are *replayed* on the work branch. In the *cutover*, the
//! source takes the work branch's content.

use std::sync::Arc;

use maniac_base::{BranchId, Value, Version};
use maniac_store::{Branch, RESERVED_PREFIX, Snapshot, Store, StoreError, VersionRef};

use crate::HistoryError;
use crate::rows::each_row;
use crate::schemas::sound_schema_of;

/// The purpose of a migration's branch, whose parent is the branch that is migrated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Holds the record.
    State,
    /// Runs the script. The tag of the same name keeps the newest replayed version of the source.
    Work,
    /// Prepares a rollback.
    Undo,
}

impl Role {
    fn prefix(self) -> &'static str {
        match self {
            Role::State => "migration-state/",
            Role::Work => "migration/",
            Role::Undo => "migration-undo/",
        }
    }

    /// Returns the name of the migration, if the branch has this role in one.
    pub fn migration_of(self, branch: &str) -> Option<&str> {
        let scoped = branch.strip_prefix(RESERVED_PREFIX)?;
        scoped
            .trim_start_matches(|c: char| c.is_ascii_digit() || c == '/')
            .strip_prefix(self.prefix())
    }

    /// Returns the name of a migration's branch with this role. It includes the id of the
    /// migrated branch, unless that is `main`.
    fn branch(self, source: BranchId, name: &str) -> String {
        let scope = if source == BranchId::MAIN {
            String::new()
        } else {
            format!("{}/", source.0)
        };
        format!("{RESERVED_PREFIX}{scope}{}{name}", self.prefix())
    }
}

/// The states of a migration, in the order in which it passes through them.
#[allow(
    missing_docs,
    reason = "docs/guides/migrations.md describes the states"
)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MigrationState {
    Created,
    ApplyingDdl,
    ReplayingChangesets,
    ReadyForCutover,
    Cutover,
    Completed,
    Failed,
}

impl MigrationState {
    const NAMES: [(MigrationState, &str); 7] = [
        (MigrationState::Created, "Created"),
        (MigrationState::ApplyingDdl, "ApplyingDDL"),
        (MigrationState::ReplayingChangesets, "ReplayingChangesets"),
        (MigrationState::ReadyForCutover, "ReadyForCutover"),
        (MigrationState::Cutover, "Cutover"),
        (MigrationState::Completed, "Completed"),
        (MigrationState::Failed, "Failed"),
    ];

    /// Returns the name that `maniac_migrations` shows.
    pub fn name(self) -> &'static str {
        MigrationState::NAMES[self as usize].1
    }
}

/// The stored state of one migration.
pub struct MigrationRecord {
    /// The store that is migrated.
    pub store: Arc<Store>,
    /// The name that the user gave.
    pub name: String,
    /// The branch that is migrated.
    pub source: BranchId,
    /// The SQL script.
    pub script: String,
    /// The last state that was saved.
    pub state: MigrationState,
    /// The estimated progress of the script.
    pub percent: u8,
    /// Why the migration has failed, or why its cutover is held.
    pub error: Option<String>,
    /// True if the connection that started the migration enforced foreign keys.
    pub foreign_keys: bool,
    /// The current time for the script, in milliseconds since 1970.
    pub started_ms: i64,
    /// The warnings about the script, one line each.
    pub warnings: Vec<String>,
}

impl MigrationRecord {
    /// Returns the migrations of all branches.
    ///
    /// # Errors
    /// `MigrationRecord` if a record is invalid. `Store` or `Schema` if its branch cannot be read.
    pub fn all(store: &Arc<Store>) -> Result<Vec<MigrationRecord>, HistoryError> {
        let mut records = Vec::new();
        for branch in &store.refs().all_branches()? {
            records.extend(MigrationRecord::of_branch(store, branch)?);
        }
        Ok(records)
    }

    /// Reads one migration. Returns `None` if `source` has no such migration, or its creation was
    /// interrupted.
    ///
    /// # Errors
    /// `MigrationRecord` if the record is invalid. `Store` or `Schema` if its branch cannot be
    /// read.
    pub fn read(
        store: &Arc<Store>,
        source: BranchId,
        name: &str,
    ) -> Result<Option<MigrationRecord>, HistoryError> {
        match find_branch(store, &Role::State.branch(source, name))? {
            Some(branch) => MigrationRecord::of_branch(store, &branch),
            None => Ok(None),
        }
    }

    /// Returns `None` unless the branch holds the record of a migration.
    fn of_branch(
        store: &Arc<Store>,
        branch: &Branch,
    ) -> Result<Option<MigrationRecord>, HistoryError> {
        let Some(name) = Role::State.migration_of(&branch.name) else {
            return Ok(None);
        };
        if branch.commits == 0 {
            // The creation was interrupted before the record was written.
            return Ok(None);
        }

        let snapshot = store.newest_snapshot(branch.id)?.1;
        let mut stored = None;
        if let Some(table) = sound_schema_of(&snapshot)?.table("maniac_migration") {
            each_row(&snapshot, table, &mut |_, values| {
                stored = MigrationRecord::of_row(store, name, &values)
            })?;
        }
        let mut record = stored.ok_or_else(|| HistoryError::MigrationRecord {
            branch: branch.name.clone(),
        })?;
        // The process may have ended between the switch and its record, so check the source.
        if record.state == MigrationState::Cutover && record.cutover_version()?.is_some() {
            record.state = MigrationState::Completed;
        }
        Ok(Some(record))
    }

    /// Decodes the record's row. Returns `None` if a value is missing or has the wrong type.
    fn of_row(store: &Arc<Store>, name: &str, values: &[Value<'_>]) -> Option<MigrationRecord> {
        let [
            _,
            source,
            script,
            state,
            percent,
            error,
            foreign_keys,
            started_ms,
            warnings,
            ..,
        ] = values
        else {
            return None;
        };
        let text = |value: &Value<'_>| value.as_str().map(str::to_owned);
        let state = text(state)?;
        Some(MigrationRecord {
            store: store.clone(),
            name: name.to_owned(),
            source: BranchId(source.as_integer()?.try_into().ok()?),
            script: text(script)?,
            // A state that this build does not know counts as failed.
            state: MigrationState::NAMES
                .into_iter()
                .find(|(_, name)| *name == state)
                .map_or(MigrationState::Failed, |(state, _)| state),
            percent: percent.as_integer()?.try_into().ok()?,
            error: text(error),
            foreign_keys: foreign_keys.as_integer() == Some(1),
            started_ms: started_ms.as_integer()?,
            warnings: text(warnings)?.lines().map(str::to_owned).collect(),
        })
    }

    /// Returns the name of one of the migration's branches.
    pub fn branch(&self, role: Role) -> String {
        role.branch(self.source, &self.name)
    }

    /// Returns the content before and after the cutover, if the migration is completed.
    ///
    /// # Errors
    /// `Store` if a branch, the tag of the work branch or one of the snapshots cannot be read.
    pub fn around_cutover(&self) -> Result<Option<[Snapshot; 2]>, HistoryError> {
        let Some(after) = self.migrated()? else {
            return Ok(None);
        };
        if self.state != MigrationState::Completed {
            return Ok(None);
        }
        let before = self
            .store
            .refs()
            .resolve(self.source, VersionRef::Tag(self.branch(Role::Work)))?;
        Ok(Some([self.store.snapshot(self.source, before)?, after]))
    }

    /// Returns the head of the work branch, if the script has committed there.
    ///
    /// # Errors
    /// `Store` if the branch cannot be read.
    pub fn migrated(&self) -> Result<Option<Snapshot>, HistoryError> {
        self.head_of(&self.branch(Role::Work))
    }

    /// Returns the head of a branch that exists and has commits of its own.
    ///
    /// # Errors
    /// `Store` if the branch cannot be read.
    pub fn head_of(&self, branch: &str) -> Result<Option<Snapshot>, HistoryError> {
        match find_branch(&self.store, branch)? {
            Some(branch) if branch.commits > 0 => {
                let (_, head) = self.store.newest_snapshot(branch.id)?;
                Ok(Some(head))
            }
            _ => Ok(None),
        }
    }

    /// Returns the head of the branch that is migrated.
    ///
    /// # Errors
    /// `Store` if that branch was dropped, or cannot be read.
    pub fn source_head(&self) -> Result<Snapshot, HistoryError> {
        Ok(self.store.newest_snapshot(self.source)?.1)
    }

    /// Returns the version at which the source has taken the work branch's content, if it has.
    ///
    /// # Errors
    /// `Store` if one of the two branches cannot be read.
    pub fn cutover_version(&self) -> Result<Option<Version>, HistoryError> {
        let Some(migrated) = self.migrated()? else {
            return Ok(None);
        };
        Ok(self.source_head()?.merge_of(&migrated))
    }

    /// Returns the newest snapshot of the source that `migrated` includes.
    ///
    /// # Errors
    /// `MigrationBase` if the work branch was merged, or that version has been pruned. `Store` if
    /// the source cannot be read.
    pub fn replayed(&self, migrated: &Snapshot) -> Result<Snapshot, HistoryError> {
        // Each replay is recorded as a merge, so the merge base is the last replayed version.
        let bases = migrated.merge_bases(&self.source_head()?)?;
        if bases.newest.branch() == migrated.branch() || !bases.pruned.is_empty() {
            return Err(HistoryError::MigrationBase);
        }
        Ok(self.store.snapshot(self.source, bases.newest.version())?)
    }
}

/// Returns the branch with this name, if there is one.
///
/// # Errors
/// `Store` if the log is unreadable.
pub fn find_branch(store: &Arc<Store>, name: &str) -> Result<Option<Branch>, HistoryError> {
    match store.refs().branch(name) {
        Err(StoreError::NoSuchBranch { .. }) => Ok(None),
        branch => Ok(Some(branch?)),
    }
}
