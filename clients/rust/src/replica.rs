//! A mirror in a DuckDB database or a DuckLake.

use std::path::PathBuf;

use duckdb::types::Value;
use duckdb::{Config, Connection};

use crate::error::Result;
use crate::library::duckdb_extension;

/// Where a replica keeps its tables, and what it mirrors.
#[derive(Clone, Debug, Default)]
pub struct ReplicaConfig {
    /// The DuckDB file. `None` keeps the database in memory.
    pub database: Option<PathBuf>,
    /// SQL to run before the mirror is attached, such as the `ATTACH` of a DuckLake.
    pub setup: String,
    /// The schema of the tables, which is also the mirror's name.
    pub schema: String,
    /// Further options of `maniac_attach` as SQL, such as `lake := 'lake'` or `branch := 'dev'`.
    pub options: Vec<String>,
}

/// The main columns of `maniac_status()`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationStatus {
    /// The state, such as `Streaming`, `Paused` or `Error`.
    pub state: String,
    /// The version that queries see.
    pub applied_version: Option<i64>,
    /// The age of the oldest commit that is not applied, in milliseconds.
    pub lag_ms: Option<i64>,
    /// The most recent error.
    pub last_error: Option<String>,
}

/// All rows of a query.
#[derive(Clone, Debug, PartialEq)]
pub struct QueryResult {
    /// The names of the columns.
    pub columns: Vec<String>,
    /// One value per column in each row.
    pub rows: Vec<Vec<Value>>,
}

/// A change to a table's mapping or a view's query.
#[derive(Clone, Debug)]
pub struct SchemaEvolution {
    /// The table or view.
    pub table: String,
    /// The options of `maniac_evolve` as SQL, such as `computed := {day: 'created::DATE'}`.
    pub options: Vec<String>,
}

/// A DuckDB database with one mirror. Dropping it detaches the mirror.
///
/// Each method calls one of Maniac's SQL functions.
#[derive(Debug)]
pub struct DucklakeReplica {
    connection: Connection,
    /// The mirror's name as an SQL literal.
    mirror: String,
}

fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Returns the options as further arguments of a call, each after a comma.
fn further(options: &[String]) -> String {
    options.iter().flat_map(|option| [", ", option]).collect()
}

impl DucklakeReplica {
    /// Mirrors a store, a plain SQLite file, a bucket or a cluster (`maniac://host:port`). Returns
    /// after the initial load.
    ///
    /// # Errors
    /// Fails if the database cannot be opened, if the extension cannot be found or loaded, or if
    /// `setup` or `maniac_attach` fails.
    pub fn connect(source: &str, config: &ReplicaConfig) -> Result<DucklakeReplica> {
        // The extension's file has no signature of DuckDB's.
        let flags = Config::default().allow_unsigned_extensions()?;
        let connection = Connection::open_with_flags(
            config.database.as_deref().unwrap_or(":memory:".as_ref()),
            flags,
        )?;
        let extension = literal(&duckdb_extension()?.to_string_lossy());
        let mirror = literal(&config.schema);
        connection.execute_batch(&format!("LOAD {extension}; {}", config.setup))?;
        let source = literal(source);
        let options = further(&config.options);
        connection.execute_batch(&format!(
            "CALL maniac_attach({source}, schema := {mirror}{options})"
        ))?;
        Ok(DucklakeReplica { connection, mirror })
    }

    /// Returns the connection, for prepared statements and Arrow results.
    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Returns the mirror's state and lag.
    ///
    /// # Errors
    /// Fails if `maniac_status` fails, or has no row for the mirror.
    pub fn status(&self) -> Result<ReplicationStatus> {
        let sql = format!(
            "SELECT state, applied_version, lag_ms, last_error FROM maniac_status(mirror := {})",
            self.mirror
        );
        let (state, applied_version, lag_ms, last_error) =
            self.connection.query_row(&sql, [], |row| row.try_into())?;
        Ok(ReplicationStatus {
            state,
            applied_version,
            lag_ms,
            last_error,
        })
    }

    /// Waits until queries see everything that was committed before the call.
    ///
    /// # Errors
    /// Returns the error of `maniac_wait`.
    pub fn wait(&self) -> Result<()> {
        self.call("maniac_wait", "")
    }

    /// Runs a query. The mirror's tables are in its schema.
    ///
    /// # Errors
    /// Returns DuckDB's error if the query cannot be prepared or run.
    pub fn query(&self, sql: &str) -> Result<QueryResult> {
        let mut statement = self.connection.prepare(sql)?;
        let rows = statement.query_map([], |row| {
            (0..row.as_ref().column_count())
                .map(|index| row.get(index))
                .collect()
        })?;
        let rows = rows.collect::<duckdb::Result<_>>()?;
        Ok(QueryResult {
            columns: statement.column_names(),
            rows,
        })
    }

    /// Runs a query on the tables as they were at a version. It names them without their schema.
    ///
    /// # Errors
    /// Returns the error of `maniac_query_at`, or that of the query.
    pub fn query_at_version(&self, sql: &str, version: u64) -> Result<QueryResult> {
        self.query(&format!(
            "FROM maniac_query_at({}, {}, at := {version})",
            self.mirror,
            literal(sql)
        ))
    }

    /// Stops applying transactions.
    ///
    /// # Errors
    /// Returns the error of `maniac_pause`.
    pub fn pause(&self) -> Result<()> {
        self.call("maniac_pause", "")
    }

    /// Resumes a paused or failed mirror.
    ///
    /// # Errors
    /// Returns the error of `maniac_resume`.
    pub fn resume(&self) -> Result<()> {
        self.call("maniac_resume", "")
    }

    /// Starts a change in the background. Queries see the old form until the new one is complete,
    /// which `maniac_evolve_status` reports.
    ///
    /// # Errors
    /// Returns the error of `maniac_evolve` if the change cannot be started.
    pub fn evolve_schema(&self, evolution: &SchemaEvolution) -> Result<()> {
        self.call(
            "maniac_evolve",
            &format!(
                ", {}{}",
                literal(&evolution.table),
                further(&evolution.options)
            ),
        )
    }

    /// Calls a SQL function on the mirror. `arguments` is empty, or begins with a comma.
    fn call(&self, function: &str, arguments: &str) -> Result<()> {
        Ok(self
            .connection
            .execute_batch(&format!("CALL {function}({}{arguments})", self.mirror))?)
    }
}

impl Drop for DucklakeReplica {
    fn drop(&mut self) {
        // Ignore a failure, because the caller may have detached the mirror through the connection.
        let _ = self.call("maniac_detach", "");
    }
}
