//! Runs a mirror's transactions in a lake, and labels their snapshots.
//!
//! If another client takes a transaction's snapshot id, DuckLake 1.5.5 retries the commit under a
//! later id. That corrupts a compaction (docs/design/lakes.md#concurrent-clients), and it shows the
//! transaction's deletions in the other client's snapshot
//! (findings/ducklake-retry-backdates-deletions.sh). So a commit is first tried without those
//! retries, and the caller repeats the whole transaction.
//!
//! A commit without retries is also fenced, because a takeover takes its snapshot id. Any other
//! commit writes the state row, and so conflicts with a takeover.

use std::time::{Duration, Instant};

use maniac_base::Version;

use super::files::numbers;
use super::metadata::AUTHOR;
use super::metadata::MetadataWriter;
use super::settings;
use super::snapshots::{current_snapshot, own_snapshot_filter};
use crate::{Connection, repeat_aborted, state};
use maniac_model::error::{DatabaseCause, Result};
use maniac_model::schema::STATE_TABLE;
use maniac_model::sql::{literal, sql};

/// A transaction is repeated this often, and for this long. A busy client must not starve a mirror.
const MAX_CONFLICTS: u32 = 3;
const MAX_REPEAT_TIME: Duration = Duration::from_secs(30);

/// Says when DuckLake may retry the commit of a transaction.
#[derive(Clone, Copy, PartialEq)]
pub enum Retries {
    Never,
    /// Only when [`LakeConnection::is_contended`] is true.
    WhenContended,
    Always,
}

pub struct LakeConnection {
    pub connection: Connection,
    /// The rule for the current transaction. `begin` resets it.
    pub retries: Retries,
    /// The number of consecutive attempts that have lost their snapshot id, and the first one's start.
    conflicts: (u32, Instant),
    /// True if the current transaction relies on having read the owner.
    has_read_owner: bool,
    /// True if a commit may have created column statistics that are not deleted yet.
    may_have_stats: bool,
    /// A hash of the tables that had statistics at the last check, none of which is the mirror's.
    foreign_stats: Option<String>,
    /// The tables that were created up to this snapshot are known to be in the right schema.
    placed_until: i64,
}

impl LakeConnection {
    pub fn new(connection: Connection) -> LakeConnection {
        LakeConnection {
            connection,
            retries: Retries::WhenContended,
            conflicts: (0, Instant::now()),
            has_read_owner: false,
            may_have_stats: true,
            foreign_stats: None,
            placed_until: 0,
        }
    }

    /// Discards the results of earlier checks of the catalog.
    pub fn reset(&mut self) {
        (self.may_have_stats, self.foreign_stats, self.placed_until) = (true, None, 0);
    }

    pub fn begin(&mut self) -> Result<()> {
        settings::check(&self.connection)?;
        self.delete_column_stats()?;
        (self.retries, self.has_read_owner) = (Retries::WhenContended, false);
        if self.conflicts.0 == 0 {
            self.conflicts.1 = Instant::now();
        }
        self.connection.begin()
    }

    /// Commits or rolls back. After an error with the cause `SnapshotTaken`, nothing has changed.
    pub fn end(&mut self, commit: bool) -> Result<()> {
        let prepared = if commit {
            self.prepare_commit()
        } else {
            Ok(())
        };
        let ended = self
            .connection
            .end(commit && prepared.is_ok())
            .and(prepared);
        // The session returns to a pool. A reset fails only if the setting could not be changed.
        drop(
            self.connection
                .session
                .run("RESET SESSION ducklake_max_retry_count"),
        );
        let has_lost = ended
            .as_ref()
            .is_err_and(|error| error.database_cause() == Some(&DatabaseCause::SnapshotTaken));
        self.conflicts.0 = if has_lost { self.conflicts.0 + 1 } else { 0 };
        self.may_have_stats |= commit;
        ended?;
        if let Err(error) = self.delete_column_stats() {
            tracing::warn!(kind = ?error.kind(), "could not delete column statistics; the next transaction retries");
        }
        Ok(())
    }

    fn prepare_commit(&self) -> Result<()> {
        let Connection {
            session, target, ..
        } = &self.connection;
        if self.retries == Retries::Never
            || self.retries == Retries::WhenContended && !self.is_contended()
        {
            return session.set("ducklake_max_retry_count", 0);
        }
        if self.has_read_owner {
            session.run(&sql!(
                "UPDATE {} SET owner = owner",
                target.table(STATE_TABLE)
            ))?;
            self.connection
                .with_continuity(|continuity| continuity.files().written.push(STATE_TABLE));
        }
        Ok(())
    }

    /// Returns true if repeating the current transaction again would cost too much.
    pub fn is_contended(&self) -> bool {
        self.conflicts.0 >= MAX_CONFLICTS || self.conflicts.1.elapsed() > MAX_REPEAT_TIME
    }

    /// Runs `work` in a transaction that is fenced and labelled, and repeats it after a conflict.
    pub fn transaction(
        &mut self,
        message: &str,
        version: Option<Version>,
        mut work: impl FnMut(&mut LakeConnection) -> Result<()>,
    ) -> Result<()> {
        repeat_aborted(|| {
            self.begin()?;
            let outcome = self.check_owner().and_then(|()| work(self));
            let outcome = outcome.and_then(|()| self.set_commit_message(message, version));
            self.end(outcome.is_ok()).and(outcome)
        })
    }

    /// Verifies that this applier still owns the mirror. Call it first in a transaction.
    pub fn check_owner(&mut self) -> Result<()> {
        self.has_read_owner = true;
        state::check_owner(&self.connection)
    }

    /// Labels the transaction's snapshot with a description and the resulting version.
    pub fn set_commit_message(&self, description: &str, version: Option<Version>) -> Result<()> {
        let Connection {
            session,
            target,
            branch,
            source,
            ..
        } = &self.connection;
        let message = literal(&format!(
            "{} {}: {description}",
            branch.location, branch.branch
        ));
        let time = version.and_then(|version| source.time_of(version));
        let time = time.map_or(String::new(), |time| format!(", \"time_ms\": {time}"));
        let version = version.map_or(String::new(), |version| format!(", \"version\": {version}"));
        let mark = self
            .connection
            .with_continuity(|continuity| continuity.mark_transaction())
            .unwrap_or_default();
        let extra = literal(&format!(
            "{{\"store\": \"{}\", \"branch_id\": {}, \"schema\": {}{version}{time}{mark}}}",
            branch.store,
            branch.branch_id,
            serde_json::Value::from(target.schema.as_str())
        ));
        let set = target.function("set_commit_message");
        session
            .run(&sql!(
                "CALL {set}('{AUTHOR}', {message}, extra_info => {extra})"
            ))
            .map(drop)
    }

    /// Deletes the table-wide column statistics in the mirror's schema, also of dropped tables.
    fn delete_column_stats(&mut self) -> Result<()> {
        if !self.may_have_stats {
            return Ok(());
        }
        let (session, catalog) = (&self.connection.session, self.connection.target.metadata());
        let stats = sql!("{catalog}.ducklake_table_column_stats");
        let hash = session.value(&sql!("SELECT sum(hash(table_id))::VARCHAR FROM {stats}"))?;
        if hash != self.foreign_stats {
            let query = sql!(
                "SELECT table_id::VARCHAR FROM {catalog}.ducklake_table SEMI JOIN {stats} USING (table_id) \
                 WHERE schema_id = {}",
                self.connection.target.schema_id()
            );
            match numbers(session, &query)?.as_slice() {
                [] => self.foreign_stats = hash,
                tables => MetadataWriter::open(session, &catalog)?.delete_column_stats(tables)?,
            }
        }
        self.may_have_stats = false;
        Ok(())
    }

    /// Moves the mirror's tables back that DuckLake has created in another schema.
    pub fn repair_misplaced_tables(&mut self) -> Result<()> {
        let Connection {
            session,
            target,
            branch,
            ..
        } = &self.connection;
        let (catalog, own, newest) = (
            target.metadata(),
            target.schema_id(),
            current_snapshot(session, target)?,
        );
        let query = sql!(
            "SELECT table_id::VARCHAR FROM {catalog}.ducklake_table AS t \
             JOIN {catalog}.ducklake_snapshot_changes AS made ON made.snapshot_id = t.begin_snapshot \
             WHERE made.snapshot_id > {} AND t.end_snapshot IS NULL AND t.schema_id <> {own} AND {} \
             AND t.table_name NOT IN (SELECT table_name FROM {catalog}.ducklake_table \
             WHERE end_snapshot IS NULL AND schema_id = {own})",
            self.placed_until,
            own_snapshot_filter(target, branch, "TRY_CAST(commit_extra_info AS JSON)")
        );
        let misplaced = numbers(session, &query)?;
        if !misplaced.is_empty() {
            tracing::warn!(count = misplaced.len(), "repairing misplaced tables");
            MetadataWriter::open(session, &catalog)?.move_tables(&misplaced, &own)?;
            // DuckLake has cached the wrong location. This comment makes a new schema version.
            let comment = sql!("COMMENT ON TABLE {} IS NULL", target.table(STATE_TABLE));
            self.reset();
            self.transaction("misplaced tables repaired", None, |lake| {
                lake.connection.session.run(&comment).map(drop)
            })?;
        }
        self.placed_until = newest;
        Ok(())
    }
}
