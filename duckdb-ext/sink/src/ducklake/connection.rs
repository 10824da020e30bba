//! Runs a mirror's transactions in a lake, and labels their snapshots.
//!
//! If another client takes a transaction's snapshot id, DuckLake 1.5.5 retries the commit under a
//! later id. That corrupts a compaction (docs/design/lakes.md#concurrent-clients), and it shows the
//! transaction's deletions in the other client's snapshot
//! (findings/ducklake-retry-backdates-deletions.sh). So the mirror turns those retries off, and
//! repeats the whole transaction. Only an initial load, which deletes no rows, keeps them.
//!
//! A commit without retries is also [fenced](crate::Owner), because a takeover takes its snapshot
//! id.

use maniac_base::Version;

use super::contention::Contention;
use super::files::numbers;
use super::metadata::AUTHOR;
use super::metadata::{Format, MetadataWriter};
use super::settings;
use crate::lake_snapshots::{current_snapshot, own_snapshot_filter};
use crate::{Connection, Target, TransactionEnd, repairs, repeat_aborted, state};
use maniac_duckdb_host::Release;
use maniac_model::error::{DatabaseCause, Result};
use maniac_model::schema::STATE_TABLE;
use maniac_model::sql::{literal, sql};

pub(crate) struct LakeConnection {
    pub connection: Connection,
    /// True if DuckLake may retry the commit of the current transaction. `begin` resets it.
    pub is_insert_only: bool,
    contention: Contention,
    /// True if every reader of the catalog applies its column statistics correctly.
    keeps_stats: bool,
    /// True if a commit may have created column statistics that are not deleted yet.
    may_have_stats: bool,
    /// A hash of the tables that had statistics at the last check, none of which is the mirror's.
    foreign_stats: Option<String>,
    /// The tables that were created up to this snapshot are known to be in the right schema.
    placed_until: i64,
}

impl LakeConnection {
    pub(crate) fn new(connection: Connection) -> LakeConnection {
        LakeConnection {
            connection,
            is_insert_only: false,
            contention: Contention::default(),
            keeps_stats: false,
            may_have_stats: true,
            foreign_stats: None,
            placed_until: 0,
        }
    }

    /// Discards the results of earlier checks of the catalog.
    pub(crate) fn reset(&mut self) {
        self.may_have_stats = true;
        self.foreign_stats = None;
        self.placed_until = 0;
    }

    /// Checks the lake's settings, waits until a commit has a chance to succeed, and begins a
    /// transaction.
    pub(crate) fn begin(&mut self) -> Result<()> {
        let format = settings::check(&self.connection)?;
        self.keeps_stats = has_only_readers_of_2_0(&self.connection.target, format);
        // This does nothing unless the deletion after the last commit has failed or is still due.
        self.delete_column_stats()?;
        self.is_insert_only = false;
        self.contention.begin_attempt(&self.connection)?;
        self.connection.begin()
    }

    /// Commits or rolls back. Nothing has changed after the error `Starved`, or after an error with
    /// the cause `SnapshotTaken`.
    pub(crate) fn end(&mut self, end: TransactionEnd) -> Result<()> {
        // Turn off DuckLake's retries, except for an initial load, which only inserts. If that
        // fails, the transaction is rolled back.
        let prepared = if end.is_commit() && !self.is_insert_only {
            self.connection.session.set("ducklake_max_retry_count", 0)
        } else {
            Ok(())
        };
        let actual_end = if prepared.is_ok() {
            end
        } else {
            TransactionEnd::RollBack
        };
        let ended = self.connection.end(actual_end).and(prepared);
        // The session returns to a pool, so the setting is reset. That fails only if the setting
        // could not be changed in the first place, so the error is ignored.
        let _ = self
            .connection
            .session
            .run("RESET SESSION ducklake_max_retry_count");

        let has_lost = ended
            .as_ref()
            .is_err_and(|error| error.database_cause() == Some(&DatabaseCause::SnapshotTaken));
        if has_lost {
            // This fails with `Starved` once the transaction has lost too often.
            self.contention.record_loss(&self.connection)?;
        } else {
            self.contention.record_end(&self.connection);
        }

        // Even a commit that has reported an error may have stored column statistics.
        self.may_have_stats |= end.is_commit();
        ended?;
        if let Err(error) = self.delete_column_stats() {
            tracing::warn!(kind = ?error.kind(), "could not delete column statistics; the next transaction retries");
        }
        Ok(())
    }

    /// Runs `work` in a transaction that is fenced and labelled, and repeats it after a conflict.
    pub(crate) fn transaction<T>(
        &mut self,
        message: &str,
        version: Option<Version>,
        mut work: impl FnMut(&Connection) -> Result<T>,
    ) -> Result<T> {
        repeat_aborted(|| {
            self.begin()?;
            let mut labelled_work = || {
                state::check_owner(&self.connection)?;
                self.set_commit_message(message, version)?;
                work(&self.connection)
            };
            let outcome = labelled_work();
            self.end(TransactionEnd::after(&outcome))?;
            outcome
        })
    }

    /// Labels the transaction's snapshot with a description and the resulting version.
    pub(crate) fn set_commit_message(
        &self,
        description: &str,
        version: Option<Version>,
    ) -> Result<()> {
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
        // The mark identifies this transaction, so that a later check can prove that the lake still
        // has it.
        let mark = self
            .connection
            .with_continuity(|continuity| continuity.issue_token())
            .unwrap_or_default();
        let extra = literal(&format!(
            "{{\"store\": \"{}\", \"branch_id\": {}, \"schema\": {}{version}{time}{mark}}}",
            branch.store,
            branch.branch_id,
            serde_json::Value::from(target.schema.as_str())
        ));

        let set = target.function("set_commit_message");
        session.run(&sql!(
            "CALL {set}('{AUTHOR}', {message}, extra_info => {extra})"
        ))?;
        Ok(())
    }

    /// Deletes the table-wide column statistics in the mirror's schema, also of dropped tables.
    /// DuckLake 1.5 applies them to all snapshots, for which they may be too narrow.
    fn delete_column_stats(&mut self) -> Result<()> {
        if self.keeps_stats || !self.may_have_stats {
            return Ok(());
        }
        let session = &self.connection.session;
        let catalog = self.connection.target.metadata();
        let stats = sql!("{catalog}.ducklake_table_column_stats");
        let hash = session.value(&sql!("SELECT sum(hash(table_id))::VARCHAR FROM {stats}"))?;
        // If the same tables have statistics as at the last check, none of them is the mirror's.
        if hash != self.foreign_stats {
            let query = sql!(
                "SELECT table_id::VARCHAR FROM {catalog}.ducklake_table SEMI JOIN {stats} USING (table_id) \
                 WHERE schema_id = {}",
                self.connection.target.schema_id()
            );
            let tables = numbers(session, &query)?;
            if tables.is_empty() {
                self.foreign_stats = hash;
            } else {
                MetadataWriter::open(session, &catalog)?.delete_column_stats(&tables)?;
            }
        }
        self.may_have_stats = false;
        Ok(())
    }

    /// Moves the mirror's tables back that DuckLake has created in another schema.
    pub(crate) fn repair_misplaced_tables(&mut self) -> Result<()> {
        let Connection {
            session,
            target,
            branch,
            ..
        } = &self.connection;
        let catalog = target.metadata();
        let schema_id = target.schema_id();
        let newest = current_snapshot(session, target)?;
        // Find the live tables that this mirror's snapshots have created outside its schema. One
        // whose name is taken in that schema cannot be moved there.
        let query = sql!(
            "SELECT table_id::VARCHAR FROM {catalog}.ducklake_table AS t \
             JOIN {catalog}.ducklake_snapshot_changes AS made ON made.snapshot_id = t.begin_snapshot \
             WHERE made.snapshot_id > {} AND t.end_snapshot IS NULL AND t.schema_id <> {schema_id} AND {} \
             AND t.table_name NOT IN (SELECT table_name FROM {catalog}.ducklake_table \
             WHERE end_snapshot IS NULL AND schema_id = {schema_id})",
            self.placed_until,
            own_snapshot_filter(target, branch, "TRY_CAST(commit_extra_info AS JSON)")
        );
        let misplaced = numbers(session, &query)?;
        if !misplaced.is_empty() {
            repairs::report(target, "*", "DuckLake has put tables into another schema");
            MetadataWriter::open(session, &catalog)?.move_tables(&misplaced, &schema_id)?;
            // DuckLake has cached the wrong location. Changing a comment makes a new schema
            // version, which outdates that cache.
            let comment = sql!("COMMENT ON TABLE {} IS NULL", target.table(STATE_TABLE));
            self.reset();
            self.transaction("misplaced tables repaired", None, |connection| {
                connection.session.run(&comment)
            })?;
        }
        self.placed_until = newest;
        Ok(())
    }
}

/// Returns true if DuckDB 1.5 cannot read the lake. That also holds for a catalog of format 1.0 in
/// a file that DuckDB 2.0 writes, because DuckLake selects the newest storage format.
fn has_only_readers_of_2_0(target: &Target, format: Format) -> bool {
    let is_in_duckdb = target
        .location
        .as_ref()
        .is_some_and(|location| location.is_duckdb);
    let is_host_new = Release::of_host().is_some_and(|host| host >= Release::DUCKDB_2);
    format.needs_duckdb_2() || (is_in_duckdb && is_host_new)
}
