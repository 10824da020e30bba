//! Overrides connection settings while changes are applied, and restores them afterwards.

use maniac_sql::sql;
use maniac_sqlite_host::Connection;
use rusqlite::config::DbConfig;

use crate::error::Result;
use crate::options::Options;

/// The settings that give the same changes the same effect on every connection:
///
/// - Triggers and foreign key actions are off, because the changes already include their effects.
/// - Views can be read, and shadow tables written.
/// - DDL is interpreted as it is when SQLite loads a schema from a file.
const CONFIGURATION: [(DbConfig, bool); 6] = [
    (DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false),
    (DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false),
    (DbConfig::SQLITE_DBCONFIG_ENABLE_VIEW, true),
    (DbConfig::SQLITE_DBCONFIG_DEFENSIVE, false),
    (DbConfig::SQLITE_DBCONFIG_LEGACY_ALTER_TABLE, true),
    (DbConfig::SQLITE_DBCONFIG_DQS_DDL, true),
];

/// Pragmas that are set for the same reason: writes return no rows, constraints are checked,
/// SQLite's own tables stay protected, and TEMP triggers see the rows that REPLACE deletes.
const FLAGS: [(&str, bool); 5] = [
    ("count_changes", false),
    ("ignore_check_constraints", false),
    ("reverse_unordered_selects", false),
    ("writable_schema", false),
    ("recursive_triggers", true),
];

/// Changes connection settings, and restores them when dropped.
pub(super) struct Settings<'c> {
    db: &'c Connection,
    /// The values to restore.
    earlier: Vec<(DbConfig, bool)>,
}

impl<'c> Settings<'c> {
    pub(super) fn set(
        db: &'c Connection,
        settings: &[(DbConfig, bool)],
    ) -> rusqlite::Result<Settings<'c>> {
        let mut set = Settings {
            db,
            earlier: Vec::new(),
        };
        for &(config, value) in settings {
            set.earlier.push((config, db.db_config(config)?));
            db.set_db_config(config, value)?;
        }
        Ok(set)
    }
}

impl Drop for Settings<'_> {
    fn drop(&mut self) {
        for (config, value) in self.earlier.drain(..).rev() {
            // This fails only for an unknown option, and these were set successfully before.
            let restored = self.db.set_db_config(config, value);
            debug_assert!(restored.is_ok(), "{restored:?}");
        }
    }
}

/// Turns off triggers and foreign key actions, whose effects a changeset already has. It applies
/// `CONFIGURATION` and `FLAGS` until it is dropped.
pub(crate) struct SettingsGuard<'c> {
    db: &'c Connection,
    _settings: Settings<'c>,
    checks_foreign_keys: bool,
    flags: Vec<(&'static str, bool)>,
    last_insert_rowid: i64,
}

impl<'c> SettingsGuard<'c> {
    pub(crate) fn new(db: &'c Connection) -> Result<SettingsGuard<'c>> {
        let last_insert_rowid = db.last_insert_rowid();
        let checks_foreign_keys = db.db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY)?;
        let mut guard = SettingsGuard {
            db,
            _settings: Settings::set(db, &CONFIGURATION)?,
            checks_foreign_keys,
            flags: Vec::new(),
            last_insert_rowid,
        };
        for (flag, required) in FLAGS {
            // A host that was built without this pragma returns no row, so there is nothing to set.
            let on = db
                .query_row(&sql!("PRAGMA {flag}"), (), |row| row.get::<_, bool>(0))
                .unwrap_or(required);
            if on != required {
                guard.flags.push((flag, on));
                db.execute_batch(&sql!("PRAGMA {flag} = {required}"))?;
            }
        }
        Ok(guard)
    }

    /// Like [`SettingsGuard::new`], but the options decide about foreign keys, and not the connection.
    pub(crate) fn for_merge(db: &'c Connection, options: &Options) -> Result<SettingsGuard<'c>> {
        let mut guard = SettingsGuard::new(db)?;
        guard.checks_foreign_keys = !options.ignores_foreign_keys;
        Ok(guard)
    }

    /// Returns true if the changes must satisfy the foreign keys.
    pub(crate) fn foreign_keys(&self) -> bool {
        self.checks_foreign_keys
    }
}

impl Drop for SettingsGuard<'_> {
    fn drop(&mut self) {
        for (flag, on) in self.flags.drain(..) {
            // This must also work after an interrupt. The parser itself sets these flags, and it
            // checks for interrupts only at white space, so the statement contains none.
            if let Err(error) = self.db.execute_batch(&sql!("PRAGMA[{flag}]={on};")) {
                tracing::warn!(flag, code = ?error.sqlite_error_code(), "cannot restore a pragma");
            }
        }
        set_last_insert_rowid(self.db, self.last_insert_rowid);
    }
}

/// Restores `last_insert_rowid()`, which must report the application's own last insert.
#[allow(unsafe_code)]
fn set_last_insert_rowid(db: &Connection, rowid: i64) {
    // SAFETY: the connection is open, and the call has no other condition.
    unsafe { rusqlite::ffi::sqlite3_set_last_insert_rowid(db.handle(), rowid) }
}
