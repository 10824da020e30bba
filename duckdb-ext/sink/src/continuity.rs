//! Proves that a mirror's transactions continue the lake's own state
//! (docs/design/lakes.md#catalog-failures).
//!
//! ```text
//!   snapshots   ..  s        s+1  s+2       s+3
//!                   baseline      own token newest: the next baseline
//! ```
//!
//! A catalog on a server can go back, and other clients can then reuse the snapshot ids. So a check
//! looks for the *baseline*, the newest snapshot of the previous check, by its id and its time. It
//! looks for the mirror's last commit by a unique *token* in its `extra_info`. It reads no snapshot
//! before the baseline.
//!
//! A catalog in a file is replaced while the lake is detached, so its check looks for a new attach.

use std::time::Duration;

use crate::Lake;
use maniac_base::Kind;
use maniac_duckdb_host::Release;
use maniac_duckdb_host::{Row, Session};
use maniac_model::error::{DatabaseCause, Error, Result};
use maniac_model::source::{Identity, now_ms};
use maniac_model::sql::{Sql, literal, sql};

use crate::Target;
use crate::ducklake::metadata::{MetadataWriter, Snapshot};
use crate::lake_files::LakeFiles;

/// The number of ids that are skipped after a set-back, beyond the highest one that the mirror has
/// seen. It covers those that other clients have used since its last check.
const ID_GAP: i64 = 100_000;

/// The reason why a mirror must read its state from the lake again.
///
/// One reason is a *set-back*: the loss of acknowledged commits, for example in a failover of
/// PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Discontinuity {
    /// The lake was attached again, or the snapshots that would prove its state have expired.
    Unproven,
    /// The catalog has lost commits.
    SetBack,
    /// DuckLake has retried a commit on a catalog that had gone back, so the version is wrong.
    Spliced,
    /// The catalog lists files that do not exist.
    MissingFiles,
}

impl Discontinuity {
    /// Describes the event to the user.
    pub fn error(self, target: &Target) -> Error {
        let event = match self {
            Discontinuity::Unproven => "no longer shows the mirror's last commit",
            Discontinuity::SetBack | Discontinuity::Spliced => "has gone back to an earlier state",
            Discontinuity::MissingFiles => "lists files that are missing",
        };
        let lake = &target.catalog;
        let mirror = target.display_name();
        Error::with_kind(
            Kind::Unavailable,
            format!("the catalog of {lake} {event}: {mirror} repairs itself"),
        )
    }
}

/// The evidence that a lake still has a mirror's commits.
///
/// # Errors
/// Methods fail if the catalog or the files cannot be accessed. Calling again is safe.
pub struct Continuity {
    files: LakeFiles,
    is_on_server: bool,
    /// DuckDB's id of the attached lake.
    attachment: Option<String>,
    /// The members of `extra_info` that name the mirror.
    label: String,
    attached_ms: i64,
    baseline: Snapshot,
    transactions: u64,
    /// The start of the current transaction, in Unix milliseconds.
    began_ms: i64,
    /// True if the current transaction has a token, and so may create a snapshot.
    is_marked: bool,
    /// The token of a commit that no check has seen yet.
    unseen_token: Option<String>,
    /// True after a failure, until the files have been checked.
    is_in_doubt: bool,
    discontinuity: Option<Discontinuity>,
    /// True if the catalog may hand out ids again that processes have cached.
    has_lost_ids: bool,
}

/// The result of [`Continuity::snapshots_from`].
struct RecentSnapshots {
    /// The snapshots in the order of their ids.
    snapshots: Vec<Snapshot>,
    /// True if a snapshot after the first requested id has the unseen token.
    has_token: bool,
}

impl Continuity {
    /// Starts at the lake's newest snapshot.
    ///
    /// # Errors
    /// Fails if the lake's settings cannot be read, or like [`Continuity::restart`].
    pub fn open(session: &Session, lake: Lake<'_>, branch: &Identity) -> Result<Continuity> {
        let target: &Target = &lake;
        let schema = serde_json::Value::from(target.schema.as_str());
        let mut continuity = Continuity {
            files: LakeFiles::new(session, target)?,
            is_on_server: target.is_in_postgres(),
            attachment: None,
            label: format!(
                "\"store\": \"{}\", \"branch_id\": {}, \"schema\": {schema}",
                branch.store, branch.branch_id
            ),
            attached_ms: now_ms(),
            baseline: Snapshot::default(),
            transactions: 0,
            began_ms: 0,
            is_marked: false,
            unseen_token: None,
            is_in_doubt: false,
            discontinuity: None,
            has_lost_ids: false,
        };
        // This process may have used the lake before it went back. Its last commit serves as the
        // baseline, so that `restart` notices the loss and outdates DuckLake's caches.
        continuity.baseline.id = continuity.last_committed(session)?.unwrap_or(0);
        continuity.restart(session)?;
        Ok(continuity)
    }

    /// Returns true if the catalog can go back, or lose the answer to a commit, at any time.
    pub(crate) fn is_on_server(&self) -> bool {
        self.is_on_server
    }

    /// Returns the mirror's files.
    pub fn files(&mut self) -> &mut LakeFiles {
        &mut self.files
    }

    /// Returns the reason why all commits fail until [`Continuity::restart`], if there is one.
    pub fn discontinuity(&self) -> Option<Discontinuity> {
        self.discontinuity
    }

    /// Returns true if something has failed since the last successful [`Continuity::verify`].
    pub fn has_failed(&self) -> bool {
        self.is_in_doubt || self.discontinuity.is_some()
    }

    /// Makes all commits fail until [`Continuity::restart`].
    pub fn interrupt(&mut self, reason: Discontinuity) {
        self.discontinuity.get_or_insert(reason);
    }

    /// Records a failure, which may have been that of a connection to the catalog. A catalog in a
    /// file has no connection that could break, so it is never in doubt.
    pub fn mark_in_doubt(&mut self) {
        self.is_in_doubt = self.is_on_server;
    }

    /// Accepts the lake's present state. The caller must then check its files and reread it.
    ///
    /// # Errors
    /// Fails if the catalog cannot be accessed, or while a dump of it is being restored.
    pub fn restart(&mut self, session: &Session) -> Result<()> {
        self.attachment = self.read_attachment(session)?;
        if self.is_on_server {
            self.check_restored(session)?;
            // The ids of lost commits would be used again, with other contents than those that are
            // cached.
            if self.has_lost_ids || self.newest(session)?.id < self.baseline.id {
                self.outdate_caches(session)?;
            }
            self.baseline = self.newest(session)?;
            self.has_lost_ids = false;
        }
        self.unseen_token = None;
        self.is_in_doubt = false;
        self.discontinuity = None;
        Ok(())
    }

    /// Continues as a new applier, which has attached later than all others.
    pub fn attach_again(&mut self) {
        self.attached_ms = now_ms();
    }

    /// Returns the id of the newest snapshot of a catalog on a server, or `None` if the catalog may
    /// have gone back since the last call. It is for a standby, which has no commits to prove.
    ///
    /// # Errors
    /// Fails like [`Continuity::restart`].
    pub fn follow(&mut self, session: &Session) -> Result<Option<i64>> {
        match self.check_commits(session) {
            Ok(()) => Ok(Some(self.baseline.id)),
            Err(_) if self.discontinuity.is_some() => {
                self.restart(session)?;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Fails unless the lake has all of the mirror's commits. After a failure, also checks their
    /// files. Call it between transactions.
    ///
    /// # Errors
    /// Returns the error of a [`Discontinuity`]. Also fails if the lake is detached, is being
    /// restored, or cannot be accessed.
    pub fn verify(&mut self, session: &Session) -> Result<()> {
        self.check_commits(session)?;
        if !self.is_in_doubt {
            return Ok(());
        }
        self.check_restored(session)?;
        // A commit that is still under way cannot succeed once its snapshot id is taken, so an
        // empty snapshot takes that id. Failing to add it is harmless if another commit has the id.
        let next = Snapshot {
            id: self.baseline.id + 1,
            ..self.baseline
        };
        let added = session.in_transaction(|| self.add_snapshot(session, next, 0));
        self.check_commits(session)?;
        if self.baseline.id < next.id {
            added?;
        }
        self.check_files(session)?;
        self.is_in_doubt = false;
        Ok(())
    }

    /// Fails if files are missing that the loss of an answer to a commit may have cost.
    ///
    /// # Errors
    /// Returns the error of a [`Discontinuity`], or that of accessing the catalog or the files.
    pub fn check_files(&mut self, session: &Session) -> Result<()> {
        // The `false` leaves out cold storage. The result lists the files that could not be
        // restored.
        if self.is_on_server && !self.files.restore(session, false)?.is_empty() {
            self.interrupt(Discontinuity::MissingFiles);
        }
        self.check_continuous()
    }

    /// Adds a snapshot that asks other mirrors not to commit for `duration`.
    pub(crate) fn reserve(&self, session: &Session, duration: Duration) -> Result<()> {
        let newest = self.newest(session)?;
        let next = Snapshot {
            id: newest.id + 1,
            time_us: newest.time_us + 1,
            ..newest
        };
        let extra_info = format!(
            "{{{}, \"reserved_ms\": {}}}",
            self.label,
            duration.as_millis()
        );
        let writer = MetadataWriter::open(session, &self.files.catalog)?;
        session.in_transaction(|| writer.add_snapshot(next, "next snapshot reserved", &extra_info))
    }

    /// Returns true if an applier has written to the mirror that attached later than this one. A
    /// catalog in a file has no tokens that could rule that out, so the result is then true.
    ///
    /// # Errors
    /// Fails if the catalog cannot be read.
    pub fn has_successor(&self, session: &Session) -> Result<bool> {
        let later = sql!(
            "(TRY_CAST(commit_extra_info AS JSON)->>'attached_ms')::BIGINT > {}",
            self.attached_ms
        );
        Ok(!self.is_on_server || self.has_label(session, &self.label, &later)?)
    }

    /// Starts the bookkeeping of a transaction. After a failure, it first verifies the lake.
    pub(crate) fn begin(&mut self, session: &Session) -> Result<()> {
        if self.is_in_doubt {
            self.verify(session)?;
        }
        self.transactions += 1;
        self.began_ms = now_ms();
        self.is_marked = false;
        self.files.begin();
        self.check_continuous()
    }

    /// Returns the members to add to the current transaction's `extra_info`. A catalog in a file is
    /// checked by its attach, and needs no token.
    pub(crate) fn issue_token(&mut self) -> String {
        self.is_marked = true;
        if self.is_on_server {
            self.token()
        } else {
            String::new()
        }
    }

    /// Returns the JSON members that identify the current transaction among those of all appliers.
    fn token(&self) -> String {
        format!(
            ", \"attached_ms\": {}, \"transaction\": \"{}\"",
            self.attached_ms, self.transactions
        )
    }

    /// Runs `commit` if the transaction continues the lake's state. The check comes last, because a
    /// later failover breaks the transaction's own connection.
    pub(crate) fn commit(
        &mut self,
        session: &Session,
        commit: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        // Only a transaction with a token may create a snapshot, so any other has nothing to prove.
        if !self.is_marked {
            return commit();
        }
        self.check_commits(session)?;
        if !self.is_on_server {
            return commit();
        }
        // DuckLake deletes the transaction's files if the answer to the commit is lost. Those that
        // the store cannot supply again are therefore copied first.
        self.files.save_new(session, self.began_ms)?;
        let committed_before = self.last_committed(session)?;
        if let Err(error) = commit() {
            // Only a commit that has lost its snapshot id is known to have had no effect.
            if error.database_cause() != Some(&DatabaseCause::SnapshotTaken) {
                self.is_in_doubt = true;
            }
            return Err(error);
        }

        // A transaction without changes creates no snapshot, so there is no token to look for.
        let is_empty = self.last_committed(session).ok() == Some(committed_before);
        self.unseen_token = if is_empty { None } else { Some(self.token()) };
        Ok(())
    }

    /// Fails while a dump of the catalog is being restored, which adds primary keys after all rows.
    fn check_restored(&self, session: &Session) -> Result<()> {
        // A target without a location has no catalog tables to inspect.
        let Some(location) = &self.files.target.location else {
            return Ok(());
        };
        let query = sql!(
            "SELECT (count(*) = 3)::text FROM pg_index JOIN pg_class c ON c.oid = indrelid \
             JOIN pg_namespace n ON n.oid = relnamespace WHERE indisprimary AND nspname = {} \
             AND relname IN ('ducklake_data_file', 'ducklake_snapshot', 'ducklake_snapshot_changes')",
            literal(&location.schema)
        );
        let has_keys = session.value(&sql!(
            "FROM postgres_query({}, {})",
            literal(&location.catalog),
            literal(query.as_str())
        ))?;
        let message = format!(
            "the catalog of {} lacks its primary keys: the mirror waits until its restore has finished",
            self.files.target.catalog
        );
        if has_keys.as_deref() == Some("true") {
            Ok(())
        } else {
            Err(Error::with_kind(Kind::Unavailable, message))
        }
    }

    /// Fails if a discontinuity has been recorded.
    fn check_continuous(&self) -> Result<()> {
        match self.discontinuity {
            Some(reason) => Err(reason.error(&self.files.target)),
            None => Ok(()),
        }
    }

    /// Fails, and records the discontinuity, unless the lake is proven to have the mirror's
    /// commits.
    fn check_commits(&mut self, session: &Session) -> Result<()> {
        self.check_continuous()?;
        if self.is_on_server {
            self.discontinuity = self
                .advance_baseline(session)
                .map_err(|error| self.explain_if_detached(session, error))?;
            self.has_lost_ids = self.discontinuity.is_some();
        } else {
            let attachment = self.read_attachment(session)?;
            // Another id means that the lake was attached again, so its file may have been
            // replaced.
            if attachment.is_some() && attachment != self.attachment {
                self.interrupt(Discontinuity::Unproven);
            }
        }
        self.check_continuous()
    }

    /// Replaces `error` with advice if the lake is no longer attached.
    fn explain_if_detached(&self, session: &Session, error: Error) -> Error {
        let Ok(None) = self.read_attachment(session) else {
            return error;
        };
        let lake = &self.files.target.catalog;
        Error::input(format!(
            "{lake} is detached: attach it again, and the mirror resumes"
        ))
    }

    /// Moves the baseline to the newest snapshot if the lake is proven to continue the mirror's
    /// state. Otherwise returns the reason why it is not.
    fn advance_baseline(&mut self, session: &Session) -> Result<Option<Discontinuity>> {
        let baseline = self.baseline;
        let RecentSnapshots {
            snapshots,
            has_token,
        } = self.snapshots_from(session, baseline.id)?;
        let listed_baseline = snapshots.first().filter(|first| first.id == baseline.id);

        // The catalog has gone back if it ends before the baseline, or has reused the baseline's
        // id.
        let is_id_reused = listed_baseline.is_some_and(|listed| listed.time_us != baseline.time_us);
        let newest = match snapshots.last() {
            Some(newest) if !is_id_reused => newest,
            _ => return self.classify_set_back(session).map(Some),
        };

        // The token proves the last commit. If no commit is waiting for proof, the baseline is
        // enough.
        if has_token || (listed_baseline.is_some() && self.unseen_token.is_none()) {
            self.baseline = *newest;
            self.unseen_token = None;
            return Ok(None);
        }

        // The evidence is missing. If some ids are missing too, it may only have expired.
        let has_gaps = newest.id - baseline.id >= snapshots.len() as i64;
        if has_gaps {
            Ok(Some(Discontinuity::Unproven))
        } else {
            Ok(Some(Discontinuity::SetBack))
        }
    }

    /// Finds out whether the mirror's last commit has landed in a catalog that had gone back.
    fn classify_set_back(&self, session: &Session) -> Result<Discontinuity> {
        if let Some(token) = &self.unseen_token
            && self.has_label(session, token, &Sql::new("true"))?
        {
            return Ok(Discontinuity::Spliced);
        }
        Ok(Discontinuity::SetBack)
    }

    /// Returns the snapshots from `first` on in order, and whether one has the unseen token.
    fn snapshots_from(&self, session: &Session, first: i64) -> Result<RecentSnapshots> {
        let catalog = &self.files.catalog;
        // Without an unseen token, the search for NULL matches no snapshot.
        let token = self
            .unseen_token
            .as_deref()
            .map_or(Sql::new("NULL"), literal);
        let rows = session.query(&sql!(
            "SELECT snapshot_id::VARCHAR, epoch_us(snapshot_time)::VARCHAR, schema_version::VARCHAR, \
             next_catalog_id::VARCHAR, next_file_id::VARCHAR FROM {catalog}.ducklake_snapshot WHERE snapshot_id >= {first} \
             UNION ALL SELECT NULL, NULL, NULL, NULL, NULL FROM {catalog}.ducklake_snapshot_changes \
             WHERE snapshot_id > {first} AND instr(commit_extra_info, {token}) > 0 AND instr(commit_extra_info, {}) > 0",
            literal(&self.label)
        ))?;

        let mut snapshots = Vec::new();
        let mut has_token = false;
        for mut row in rows.into_iter().map(Row::from) {
            // The second half of the query reports the token as a row of NULLs.
            let Some(id) = row.optional()? else {
                has_token = true;
                continue;
            };
            snapshots.push(Snapshot {
                id,
                time_us: row.optional()?.unwrap_or(0),
                schema_version: row.optional()?.unwrap_or(0),
                next_catalog_id: row.optional()?.unwrap_or(0),
                next_file_id: row.optional()?.unwrap_or(0),
            });
        }
        snapshots.sort_by_key(|snapshot| snapshot.id);
        Ok(RecentSnapshots {
            snapshots,
            has_token,
        })
    }

    /// Returns the lake's newest snapshot. Fails if the catalog has lost it between the two
    /// queries.
    fn newest(&self, session: &Session) -> Result<Snapshot> {
        let target = &self.files.target;
        let rows = session.query(&sql!(
            "SELECT id::VARCHAR FROM ducklake_current_snapshot({})",
            literal(&target.catalog)
        ))?;
        let id = match rows.into_iter().next() {
            Some(row) => Row::from(row).optional()?.unwrap_or(0),
            None => 0,
        };
        let mut snapshots = self.snapshots_from(session, id)?.snapshots;
        snapshots
            .pop()
            .ok_or_else(|| Discontinuity::SetBack.error(target))
    }

    /// Returns true if a snapshot that meets `condition` has `text` in its `extra_info`.
    fn has_label(&self, session: &Session, text: &str, condition: &Sql) -> Result<bool> {
        let first_match = session.value(&sql!(
            "SELECT 'yes' FROM {}.ducklake_snapshot_changes WHERE instr(commit_extra_info, {}) > 0 AND {condition} LIMIT 1",
            self.files.catalog,
            literal(text)
        ))?;
        Ok(first_match.is_some())
    }

    /// Returns the last snapshot that this process has committed. It does not ask the catalog.
    fn last_committed(&self, session: &Session) -> Result<Option<i64>> {
        let lake = literal(&self.files.target.catalog);
        session.parsed_value(&sql!(
            "SELECT id::VARCHAR FROM ducklake_last_committed_snapshot({lake})"
        ))
    }

    /// Returns DuckDB's id of the attached lake, or `None` while it is detached.
    fn read_attachment(&self, session: &Session) -> Result<Option<String>> {
        let lake = literal(&self.files.target.catalog);
        session.value(&sql!(
            "SELECT database_oid::VARCHAR FROM duckdb_databases() WHERE database_name = {lake}"
        ))
    }

    /// Skips the ids that the lost commits used, because every DuckLake process caches schemas and
    /// statistics by them.
    fn outdate_caches(&self, session: &Session) -> Result<()> {
        // This function of DuckDB's PostgreSQL extension discards its cached list of tables.
        session.query(if Release::DUCKDB_2.is_reached() {
            "SELECT NULL::VARCHAR FROM postgres_clear_cache()"
        } else {
            "SELECT NULL::VARCHAR FROM pg_clear_cache()"
        })?;
        let newest = self.newest(session)?;
        let skip =
            |counter: fn(&Snapshot) -> i64| counter(&newest).max(counter(&self.baseline)) + ID_GAP;
        let next = Snapshot {
            id: newest.id + 1,
            schema_version: skip(|snapshot| snapshot.schema_version),
            next_catalog_id: skip(|snapshot| snapshot.next_catalog_id),
            next_file_id: skip(|snapshot| snapshot.next_file_id),
            ..newest
        };
        session.in_transaction(|| {
            // The first snapshot makes a concurrent commit conflict.
            self.add_snapshot(session, next, 0)?;
            let id = skip(|snapshot| snapshot.id);
            self.add_snapshot(session, Snapshot { id, ..next }, id - next.id - 1)
        })
    }

    /// Adds a snapshot that changes nothing, after `skipped` unused ids.
    fn add_snapshot(&self, session: &Session, snapshot: Snapshot, skipped: i64) -> Result<()> {
        // Times must rise with the ids, whatever this machine's clock says, so the time is derived
        // from that of an earlier snapshot.
        let snapshot = Snapshot {
            time_us: snapshot.time_us + 1 + skipped.signum(),
            ..snapshot
        };
        let extra_info = format!("{{{}, \"skipped\": {skipped}}}", self.label);
        let writer = MetadataWriter::open(session, &self.files.catalog)?;
        writer.add_snapshot(snapshot, "catalog checked after a failure", &extra_info)
    }
}
