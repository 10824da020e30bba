//! Implements the functions for online migrations. `catalog` describes each of them.

use std::cell::RefCell;

use maniac_history::migration::State;
use rusqlite::functions::Context;
use rusqlite::{Connection, Result};

use super::caller::with_own_transaction;
use super::progress::Progress;
use crate::connection::with_database_of;
use crate::errors::{VfsError, VfsResult};
use crate::migration::{Migration, Observer};

/// Runs a step with the name in the first argument, and shows its progress.
fn observe<T>(
    context: &Context<'_>,
    function: &str,
    step: impl FnOnce(&Connection, &str, Observer<'_>) -> VfsResult<T>,
) -> Result<T> {
    let (name, bar): (String, _) = (context.get(0)?, RefCell::new(Progress::new("migrated")));
    let report = |state: State, percent| bar.borrow_mut().report_percent(state.name(), percent);
    with_own_transaction(context, function, |db, should_continue| {
        step(db, &name, Observer { should_continue, report: &report })
    })
}

fn open<'o>(db: &Connection, name: &str, observer: Observer<'o>) -> VfsResult<Migration<'o>> {
    Migration::open(&with_database_of(db, |database| Ok(database.store().clone()))?, name, observer)
}

pub fn start(context: &Context<'_>) -> Result<String> {
    // The shell's readfile() returns a blob.
    let script = match context.get_raw(1).as_blob() {
        Ok(bytes) => std::str::from_utf8(bytes)?.to_owned(),
        Err(_) => context.get(1)?,
    };
    observe(context, "maniac_migration_start", |db, name, observer| {
        let (_, source) = with_database_of(db, |database| Ok(database.store().newest_snapshot(database.branch())?))?;
        Ok(Migration::create(&source, name, &script, observer)?.prepare()?.name().to_owned())
    })
}

pub fn cutover(context: &Context<'_>) -> Result<i64> {
    observe(
        context,
        "maniac_migration_cutover",
        |db, name, observer| Ok(open(db, name, observer)?.cut_over()?.0 as i64),
    )
}

pub fn rollback(context: &Context<'_>) -> Result<i64> {
    observe(context, "maniac_migration_rollback", |db, name, observer| {
        let outcome = open(db, name, observer)?.roll_back()?;
        with_database_of(db, |database| {
            database.set_conflicts(outcome.clone().err().unwrap_or_default());
            outcome.map(|version| version.0 as i64).map_err(|lost| {
                let count = lost.len();
                VfsError::input(format!(
                    "the old schema cannot hold {count} of the rows written since the cutover, nothing changed; SELECT * \
                     FROM maniac_conflicts lists them. Change these rows, or write a migration in the other direction"
                ))
            })
        })
    })
}

pub fn drop(context: &Context<'_>) -> Result<String> {
    observe(context, "maniac_migration_drop", |db, name, observer| {
        open(db, name, observer)?.remove().map(|()| name.to_owned())
    })
}
