//! Implements the functions for online migrations. `catalog` describes each of them.

use maniac_history::migration::MigrationState;
use maniac_migrate::{MigrateError, Migration, Observer};
use maniac_sqlite_host::Branch;
use rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;

use super::call::Call;
use super::merge::set_conflicts;
use super::progress::ProgressDisplay;
use crate::errors::{VfsError, VfsResult, print_warning};

/// Runs a step with the name in the first argument, and shows its progress.
fn observe<T>(
    call: &Call<'_>,
    step: impl FnOnce(&Branch, &str, Observer<'_>) -> VfsResult<T>,
) -> VfsResult<T> {
    let name: String = call.get(0)?;
    let bar = ProgressDisplay::new("migrated");
    let report = |state: MigrationState, percent| bar.report_percent(state.name(), percent);
    let observer = Observer {
        should_continue: &call.should_continue(),
        report: &report,
    };
    let branch = call.branch()?;
    let result = step(&branch, &name, observer)?;
    // SQLite compiles DDL against its cached schema, which only a read brings up to date, so run
    // one. Ignore its failure, because the step has already committed.
    let _ = call
        .db
        .execute_batch("SELECT 1 FROM main.sqlite_master WHERE 0");
    Ok(result)
}

/// Creates a migration, runs it until it is ready for the cutover, and returns its state.
pub(crate) fn start(call: &Call<'_>) -> VfsResult<String> {
    // Accept the script as a blob too, because the shell's readfile() returns one.
    let script = match call.raw(1).as_blob() {
        Ok(bytes) => std::str::from_utf8(bytes)
            .map_err(VfsError::input)?
            .to_owned(),
        Err(_) => call.get(1)?,
    };
    let foreign_keys = call.db.db_config(SQLITE_DBCONFIG_ENABLE_FKEY)?;
    observe(call, |branch, name, observer| {
        let mut migration = Migration::create(branch, name, &script, foreign_keys, observer)?;
        for warning in migration.warnings() {
            print_warning(warning);
        }
        Ok(migration.prepare()?.name().to_owned())
    })
}

pub(crate) fn cutover(call: &Call<'_>) -> VfsResult<i64> {
    observe(call, |branch, name, observer| {
        Ok(Migration::cut_over(branch, name, observer)?.0 as i64)
    })
}

pub(crate) fn rollback(call: &Call<'_>) -> VfsResult<i64> {
    observe(call, |branch, name, observer| {
        let db = call.db;
        let outcome = Migration::open(branch, name, observer)?.roll_back();
        match &outcome {
            Ok(_) => set_conflicts(db, Vec::new())?,
            // The old schema cannot hold these rows, so let `maniac_conflicts` list them.
            Err(MigrateError::LostWrites(lost)) => set_conflicts(db, lost.clone())?,
            Err(_) => {}
        }
        Ok(outcome?.0 as i64)
    })
}

pub(crate) fn drop(call: &Call<'_>) -> VfsResult<String> {
    observe(call, |branch, name, observer| {
        Migration::open(branch, name, observer)?.remove()?;
        Ok(name.to_owned())
    })
}
