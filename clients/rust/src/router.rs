//! Runs large queries in a mirror.

use rusqlite::{Connection, Result, Statement};

/// Adds query routing to a connection that has a store open.
///
/// A mirror must be attached with `routing := true`, in this process or in another one.
pub trait Routed {
    /// Prepares a statement that runs in SQLite or in a mirror, whichever is faster at each
    /// execution. It has the parameters, columns and rows that [`Connection::prepare`] would give.
    ///
    /// The statement always runs in SQLite if it is not a query, or if it is cheap, no mirror is up
    /// or a write transaction is open when it is prepared. A mirror ignores an authorizer's
    /// `SQLITE_IGNORE`, so do not use this method on a connection that hides values in that way.
    ///
    /// # Errors
    /// Fails as `prepare` does. After a schema change that alters the statement's columns, its
    /// executions fail with the kind `stale` until it is prepared again.
    fn prepare_routed(&self, sql: &str) -> Result<Statement<'_>>;
}

impl Routed for Connection {
    fn prepare_routed(&self, sql: &str) -> Result<Statement<'_>> {
        // The function returns a query that chooses the engine at each execution, or NULL if the
        // statement should simply run in SQLite.
        let rewritten: Option<String> = self
            .prepare_cached("SELECT maniac_route_sql(?)")?
            .query_row([sql], |row| row.get(0))?;
        self.prepare(rewritten.as_deref().unwrap_or(sql))
    }
}
