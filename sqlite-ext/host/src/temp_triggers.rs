//! Disables TEMP triggers while changes are applied.
//!
//! `SQLITE_DBCONFIG_ENABLE_TRIGGER` does not affect them, so they are dropped and recreated within
//! the transaction. A rollback restores them too.

use maniac_sql::{Sql, sql};
use maniac_sqlite_format::quote_identifier;

use crate::connection::Connection;
use crate::messages::Cause;

/// Recreates the triggers that [`hide`] has dropped, except those whose table was dropped.
pub(crate) fn restore(db: &Connection, hidden: &[String]) -> rusqlite::Result<()> {
    for sql in hidden {
        // SQLite stores the statement without the TEMP keyword, so insert it again.
        let rest = Sql::unchecked(sql.get("CREATE TRIGGER ".len()..).unwrap_or_default());
        match db.execute_batch(&sql!("CREATE TEMP TRIGGER {rest}")) {
            Err(error) if Cause::of(&error) == Some(Cause::MissingTable) => {}
            created => created?,
        }
    }
    Ok(())
}

/// Drops all TEMP triggers, and returns their SQL, oldest first.
pub(crate) fn hide(db: &Connection) -> rusqlite::Result<Vec<String>> {
    let sql = "SELECT name, sql FROM temp.sqlite_master WHERE type = 'trigger' ORDER BY rowid";
    let mut triggers = db.prepare(sql)?;
    let triggers = triggers.query_map((), |row| Ok((row.get::<_, String>(0)?, row.get(1)?)))?;
    let triggers = triggers.collect::<rusqlite::Result<Vec<_>>>()?;
    for (name, _) in &triggers {
        db.execute_batch(&sql!("DROP TRIGGER temp.{}", quote_identifier(name)))?;
    }
    Ok(triggers.into_iter().map(|(_, sql)| sql).collect())
}
