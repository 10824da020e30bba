//! Reads and writes `maniac_replicas`, in which the replicas of a mirror announce themselves.
//!
//! It is a plain table of PostgreSQL beside DuckLake's own, so a write makes no snapshot. Each
//! write is one statement outside a transaction, so that a frozen process holds no lock on it.
//! docs/format.md lists the columns.

use std::collections::BTreeSet;
use std::time::Duration;

use maniac_base::Version;
use maniac_duckdb_host::{Release, Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Joined, Sql, ident, literal, sql};

use crate::{CatalogLocation, Target};

/// What a replica is doing, as far as the others must know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplicaState {
    /// Its attach has not ended, so the lake may lack parts of its configuration.
    Starting,
    /// It applies commits, or follows the lake.
    #[default]
    Running,
    /// It applies no commits until its user resumes it.
    Paused,
}

impl ReplicaState {
    fn name(self) -> &'static str {
        match self {
            ReplicaState::Starting => "starting",
            ReplicaState::Running => "running",
            ReplicaState::Paused => "paused",
        }
    }
}

/// What a replica tells the others.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Announcement {
    /// True if it has the lease of the writer. In a renewal, true if it wants that lease.
    pub is_writer: bool,
    /// What it is doing.
    pub state: ReplicaState,
    /// The version for which one of its callers waits.
    pub wanted: Version,
    /// The snapshots that its hot tier reads.
    pub snapshots: BTreeSet<i64>,
}

/// The row of one replica.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReplicaRow {
    /// The token of an [`Owner`](crate::Owner).
    pub replica: String,
    /// The number of its renewals.
    pub renewals: i64,
    /// The time since the last of them, by the clock of PostgreSQL.
    pub age: Duration,
    /// The content of that renewal.
    pub announcement: Announcement,
}

/// The rows of one mirror.
///
/// # Errors
/// The methods fail if PostgreSQL cannot be reached, or rejects the statement.
pub struct ReplicaTable {
    location: CatalogLocation,
    /// The mirror's name in lower case, as a literal.
    mirror: Sql,
}

impl ReplicaTable {
    /// Returns `None` unless the target is a lake whose catalog is in PostgreSQL.
    pub fn of(target: &Target) -> Option<ReplicaTable> {
        let location = target.location.clone()?;
        location.is_postgres.then(|| ReplicaTable {
            location,
            mirror: literal(&target.schema.folded()),
        })
    }

    /// Creates the table, unless it exists or a dump of the catalog is being restored. A restore
    /// adds the primary keys last, and would fail on a table that it has not created.
    ///
    /// # Errors
    /// See [`ReplicaTable`].
    pub fn create(&self, session: &Session) -> Result<()> {
        let block = sql!(
            "BEGIN IF to_regclass({}) IS NULL AND EXISTS (SELECT FROM pg_index WHERE indisprimary AND indrelid = {}) \
             THEN CREATE TABLE {} (mirror text, replica text, role text NOT NULL, state text NOT NULL, \
               renewals bigint NOT NULL, renewed_at timestamptz NOT NULL, wanted_version bigint NOT NULL, \
               snapshots bigint[] NOT NULL, PRIMARY KEY (mirror, replica), \
               EXCLUDE (mirror WITH =) WHERE (role = 'writer')); END IF; \
             EXCEPTION WHEN duplicate_table OR duplicate_object OR unique_violation THEN NULL; END",
            literal(self.name().as_str()),
            self.snapshot_table(),
            self.name(),
        );
        self.execute(session, &sql!("DO {}", literal(block.as_str())))
    }

    /// Inserts or renews a replica's row. It gets the lease only if no other row has it.
    ///
    /// # Errors
    /// See [`ReplicaTable`].
    pub fn renew(&self, session: &Session, replica: &str, renewal: &Announcement) -> Result<()> {
        let ReplicaTable { mirror, .. } = self;
        let table = self.name();
        let replica = literal(replica);
        let statement = |wants_lease: bool| {
            sql!(
                "INSERT INTO {table} AS own SELECT {mirror}, {replica}, CASE WHEN {wants_lease} AND NOT EXISTS \
                   (SELECT FROM {table} WHERE mirror = {mirror} AND role = 'writer' AND replica <> {replica}) \
                   THEN 'writer' ELSE 'standby' END, '{}', 0, now(), {}, ARRAY[{}]::bigint[] \
                 ON CONFLICT (mirror, replica) DO UPDATE SET role = excluded.role, state = excluded.state, \
                   renewals = own.renewals + 1, renewed_at = excluded.renewed_at, \
                   wanted_version = excluded.wanted_version, snapshots = excluded.snapshots",
                renewal.state.name(),
                renewal.wanted,
                renewal.snapshots.iter().joined(", "),
            )
        };
        // The constraint rejects the second of two replicas that ask for a free lease at once.
        let block = sql!(
            "BEGIN {}; EXCEPTION WHEN exclusion_violation OR deadlock_detected THEN {}; END",
            statement(renewal.is_writer),
            statement(false)
        );
        self.execute(session, &sql!("DO {}", literal(block.as_str())))
    }

    /// Returns the rows of all replicas.
    ///
    /// # Errors
    /// See [`ReplicaTable`].
    pub fn read(&self, session: &Session) -> Result<Vec<ReplicaRow>> {
        let query = sql!(
            "SELECT replica, renewals::text, \
               greatest(0, extract(epoch FROM clock_timestamp() - renewed_at) * 1000)::bigint::text AS age_ms, \
               role, state, wanted_version::text, array_to_json(snapshots)::text AS snapshots \
             FROM {} WHERE mirror = {}",
            self.name(),
            self.mirror
        );
        let rows = session.query(&sql!(
            "FROM postgres_query({}, {})",
            literal(&self.location.catalog),
            literal(query.as_str())
        ))?;
        rows.into_iter().map(Row::from).map(parse_row).collect()
    }

    /// Deletes a replica's row, and with it any lease. With `renewals`, a row stays that has been
    /// renewed since it had that number.
    ///
    /// # Errors
    /// See [`ReplicaTable`].
    pub fn delete(&self, session: &Session, replica: &str, renewals: Option<i64>) -> Result<()> {
        let is_unchanged = match renewals {
            Some(renewals) => sql!("renewals = {renewals}"),
            None => Sql::new("true"),
        };
        let statement = sql!(
            "DELETE FROM {} WHERE mirror = {} AND replica = {} AND {is_unchanged}",
            self.name(),
            self.mirror,
            literal(replica)
        );
        self.execute(session, &statement)
    }

    /// Ends the sessions of this role that have been idle for `timeout` in the middle of a commit
    /// to the lake. Such a session has taken the next snapshot's id, and so blocks every commit.
    ///
    /// # Errors
    /// See [`ReplicaTable`].
    pub fn end_abandoned_commits(&self, session: &Session, timeout: Duration) -> Result<()> {
        let block = sql!(
            "BEGIN PERFORM pg_terminate_backend(pid) FROM pg_stat_activity JOIN pg_locks USING (pid) \
             WHERE datname = current_database() AND usename = current_user AND relation = {} \
             AND mode = 'RowExclusiveLock' AND state = 'idle in transaction' \
             AND state_change < now() - interval '{} seconds'; END",
            self.snapshot_table(),
            timeout.as_secs()
        );
        self.execute(session, &sql!("DO {}", literal(block.as_str())))
    }

    fn name(&self) -> Sql {
        sql!("{}.maniac_replicas", ident(&self.location.schema))
    }

    /// Returns an expression for the object id of `ducklake_snapshot`.
    fn snapshot_table(&self) -> Sql {
        let name = sql!("{}.ducklake_snapshot", ident(&self.location.schema));
        sql!("to_regclass({})", literal(name.as_str()))
    }

    fn execute(&self, session: &Session, statement: &Sql) -> Result<()> {
        // DuckDB 2.0 would prepare the statement in a round trip of its own, which a pool such as
        // PgBouncer may send to another connection.
        let unprepared = if Release::DUCKDB_2.is_reached() {
            ", prepare => false"
        } else {
            ""
        };
        session.run(&sql!(
            "CALL postgres_execute({}, {}, use_transaction => false{unprepared})",
            literal(&self.location.catalog),
            literal(statement.as_str())
        ))?;
        Ok(())
    }
}

/// Reads the columns of the query in [`ReplicaTable::read`].
fn parse_row(mut row: Row) -> Result<ReplicaRow> {
    let replica = row.get()?;
    let renewals = row.get()?;
    let age = Duration::from_millis(row.get()?);
    let is_writer = row.get::<String>()? == "writer";
    let state: String = row.get()?;
    // A later release may have further states, in which it is alive.
    let state = [ReplicaState::Starting, ReplicaState::Paused]
        .into_iter()
        .find(|known| known.name() == state)
        .unwrap_or_default();
    let wanted = Version(row.get()?);
    let snapshots = serde_json::from_str(&row.get::<String>()?).map_err(Error::source)?;
    Ok(ReplicaRow {
        replica,
        renewals,
        age,
        announcement: Announcement {
            is_writer,
            state,
            wanted,
            snapshots,
        },
    })
}
