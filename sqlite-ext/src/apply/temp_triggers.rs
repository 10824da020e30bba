//! Disables TEMP triggers while changes are applied.
//!
//! `SQLITE_DBCONFIG_ENABLE_TRIGGER` does not affect them, so they are dropped and recreated within
//! the transaction. A rollback restores them too.

use maniac_sqlite_format::quote_identifier;
use rusqlite::Connection;

use crate::errors::{VfsError, VfsResult};

pub struct TempTriggers {
    /// The SQL of each dropped trigger, oldest first.
    hidden: Vec<String>,
}

impl TempTriggers {
    pub fn hide(db: &Connection) -> VfsResult<TempTriggers> {
        drop_all(db).map(|hidden| TempTriggers { hidden }).map_err(VfsError::sql)
    }

    /// Recreates the triggers, except those whose table was dropped.
    pub fn restore(self, db: &Connection) -> VfsResult<()> {
        for sql in self.hidden {
            // SQLite stores the statement without the TEMP keyword.
            let rest = sql.get("CREATE TRIGGER ".len()..).unwrap_or_default();
            let created = db.execute_batch(&format!("CREATE TEMP TRIGGER {rest}"));
            let gone = |error: &rusqlite::Error| error.to_string().contains("no such table");
            created.or_else(|error| if gone(&error) { Ok(()) } else { Err(VfsError::sql(error)) })?;
        }
        Ok(())
    }
}

fn drop_all(db: &Connection) -> rusqlite::Result<Vec<String>> {
    let sql = "SELECT name, sql FROM temp.sqlite_master WHERE type = 'trigger' ORDER BY rowid";
    let mut triggers = db.prepare(sql)?;
    let triggers = triggers.query_map((), |row| Ok((row.get::<_, String>(0)?, row.get(1)?)))?;
    let triggers = triggers.collect::<rusqlite::Result<Vec<_>>>()?;
    for (name, _) in &triggers {
        db.execute_batch(&format!("DROP TRIGGER temp.{}", quote_identifier(name)))?;
    }
    Ok(triggers.into_iter().map(|(_, sql)| sql).collect())
}
