//! Implements the functions for online migrations. `catalog` describes each of them.

use maniac_history::migration::State;
use maniac_migrate::{MigrateError, Migration, Observer};
use maniac_sqlite_host::Branch;
use rusqlite::Result;
use rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
use rusqlite::functions::Context;

use super::caller::{connection, should_continue, with_own_transaction};
use super::merge::set_conflicts;
use super::progress::Progress;
use crate::errors::{VfsResult, print, warn};

/// Runs a step with the name in the first argument, and shows its progress.
fn observe<T>(
    context: &Context<'_>,
    function: &str,
    step: impl FnOnce(&Branch, &str, Observer<'_>) -> VfsResult<T>,
) -> Result<T> {
    let (name, bar): (String, _) = (context.get(0)?, Progress::new("migrated"));
    let report = |state: State, percent| bar.report_percent(state.name(), percent);
    let observer = Observer { should_continue: &should_continue(context)?, report: &report };
    with_own_transaction(context, function, |db, branch| {
        let result = step(&branch, &name, observer)?;
        // SQLite compiles DDL against its cached schema, which only a read brings up to date. If
        // this one fails, the step has still committed.
        let _ = db.execute_batch("SELECT 1 FROM main.sqlite_master WHERE 0");
        Ok(result)
    })
}

pub fn start(context: &Context<'_>) -> Result<String> {
    // The shell's readfile() returns a blob.
    let script = match context.get_raw(1).as_blob() {
        Ok(bytes) => std::str::from_utf8(bytes)?.to_owned(),
        Err(_) => context.get(1)?,
    };
    let foreign_keys = connection(context)?.db_config(SQLITE_DBCONFIG_ENABLE_FKEY)?;
    observe(context, "maniac_migration_start", |branch, name, observer| {
        let mut migration = Migration::create(branch, name, &script, foreign_keys, observer)?;
        for warning in migration.warnings() {
            // The function's result is a state, so the warning is printed and logged.
            print(&format!("maniac: warning: {warning}"));
            warn(warning);
        }
        Ok(migration.prepare()?.name().to_owned())
    })
}

pub fn cutover(context: &Context<'_>) -> Result<i64> {
    observe(context, "maniac_migration_cutover", |branch, name, observer| {
        Ok(Migration::cut_over(branch, name, observer)?.0 as i64)
    })
}

pub fn rollback(context: &Context<'_>) -> Result<i64> {
    observe(context, "maniac_migration_rollback", |branch, name, observer| {
        let (db, outcome) = (connection(context)?, Migration::open(branch, name, observer)?.roll_back());
        match &outcome {
            Ok(_) => set_conflicts(&db, Vec::new())?,
            Err(MigrateError::LostWrites(lost)) => set_conflicts(&db, lost.clone())?,
            Err(_) => {}
        }
        Ok(outcome?.0 as i64)
    })
}

pub fn drop(context: &Context<'_>) -> Result<String> {
    observe(context, "maniac_migration_drop", |branch, name, observer| {
        Migration::open(branch, name, observer)?.remove()?;
        Ok(name.to_owned())
    })
}
