//! Restricts the statements that a connection runs to typed SQL.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use maniac_sql::{AsSql, Joined, Sql};
use rusqlite::{Params, Result, Row, Statement};

/// A connection whose statements must be [`Sql`] or string constants.
///
/// Its methods hide those of [`rusqlite::Connection`] that have the same names and accept any
/// string. All other methods are rusqlite's.
///
/// ```compile_fail
/// fn drop_table(db: &maniac_sqlite_host::Connection, name: &str) -> rusqlite::Result<()> {
///     db.execute_batch(&format!("DROP TABLE {name}"))
/// }
/// ```
#[derive(Debug)]
#[repr(transparent)]
pub struct Connection(rusqlite::Connection);

impl Connection {
    /// Wraps a connection that is only borrowed. An owned one is converted by `From`.
    #[allow(unsafe_code)]
    pub fn from_ref(db: &rusqlite::Connection) -> &Connection {
        // SAFETY: `repr(transparent)` gives both types the same layout, and the lifetime is kept.
        unsafe { &*std::ptr::from_ref(db).cast::<Connection>() }
    }

    /// Returns how long the connection waits for a lock.
    ///
    /// # Errors
    /// Fails if SQLite rejects the pragma.
    pub fn busy_timeout_setting(&self) -> Result<Duration> {
        let millis: u32 = self.pragma_query_value(None, "busy_timeout", |row| row.get(0))?;
        Ok(Duration::from_millis(millis.into()))
    }

    /// Compiles a statement.
    ///
    /// # Errors
    /// Fails if SQLite rejects the statement.
    pub fn prepare(&self, sql: impl AsSql) -> Result<Statement<'_>> {
        self.0.prepare(sql.as_sql())
    }

    /// Runs a statement, and returns the number of rows that it has changed.
    ///
    /// # Errors
    /// Fails if the statement fails, or returns rows.
    pub fn execute(&self, sql: impl AsSql, parameters: impl Params) -> Result<usize> {
        self.0.execute(sql.as_sql(), parameters)
    }

    /// Runs statements that are separated by semicolons.
    ///
    /// # Errors
    /// Stops at the first statement that fails.
    pub fn execute_batch(&self, sql: impl AsSql) -> Result<()> {
        self.0.execute_batch(sql.as_sql())
    }

    /// Runs a query, and converts its first row with `read`.
    ///
    /// # Errors
    /// Fails if the query or `read` fails, or if there is no row.
    pub fn query_row<T>(
        &self,
        sql: impl AsSql,
        parameters: impl Params,
        read: impl FnOnce(&Row<'_>) -> Result<T>,
    ) -> Result<T> {
        self.0.query_row(sql.as_sql(), parameters, read)
    }
}

impl From<rusqlite::Connection> for Connection {
    fn from(db: rusqlite::Connection) -> Connection {
        Connection(db)
    }
}

impl Deref for Connection {
    type Target = rusqlite::Connection;

    fn deref(&self) -> &rusqlite::Connection {
        &self.0
    }
}

impl DerefMut for Connection {
    fn deref_mut(&mut self) -> &mut rusqlite::Connection {
        &mut self.0
    }
}

/// Returns `count` question marks, separated by commas.
pub fn placeholders(count: usize) -> Sql {
    std::iter::repeat_n("?", count).joined(", ")
}
