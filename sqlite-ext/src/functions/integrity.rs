//! Checks a restored store, and distinguishes corruption from what this SQLite cannot check.

use std::path::Path;

use maniac_base::{Kind, PageNo};
use maniac_sqlite_format::{Database, FormatError, TreeWalk, chain, quote_literal};
use maniac_sqlite_host::Cause;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::{Snapshot, Store};
use rusqlite::{Connection, ffi};

use crate::errors::{VfsError, VfsResult, print_warning};

/// Runs `PRAGMA integrity_check` on each branch of a store.
pub(crate) fn check_restored(path: &str) -> VfsResult<()> {
    let check = || -> VfsResult<()> {
        let store = Store::open(Path::new(path), maniac_remote::open_options())?;
        for branch in store.refs().all_branches()? {
            let name = format!("branch \"{}\"", branch.name);
            let (_, snapshot) = store.newest_snapshot(branch.id)?;
            for omission in check_snapshot(&snapshot).map_err(|error| error.context(&name))? {
                print_warning(&format!("{name}: {omission}"));
            }
        }
        Ok(())
    };
    check().map_err(|error| match error.kind {
        Kind::Corrupt => error.context(format!(
            "{path} is restored, but does not pass PRAGMA integrity_check"
        )),
        _ => error.context(format!("{path} is restored, but cannot be checked")),
    })
}

/// Returns a message for each table that needs a collation, function or module of the application.
fn check_snapshot(snapshot: &Snapshot) -> VfsResult<Vec<String>> {
    let db = to_snapshot(snapshot)?;
    // The argument 1 stops at the first problem. `None` means that the check has passed.
    if integrity_check(&db, "1")?.is_none() {
        return Ok(Vec::new());
    }

    // SQLite cannot compile a check of the whole database, so check each table on its own.
    let mut roots =
        db.prepare("SELECT rootpage FROM sqlite_schema WHERE tbl_name = ? AND rootpage > 0")?;
    // The check of `sqlite_master` includes the list of free pages.
    let mut tables = db.prepare(
        "SELECT name FROM sqlite_schema WHERE type = 'table' UNION SELECT 'sqlite_master'",
    )?;
    let mut omissions = Vec::new();
    for table in tables.query_map([], |row| row.get::<_, String>(0))? {
        let table = table?;
        let Some(reason) = integrity_check(&db, &quote_literal(&table))? else {
            continue;
        };
        // This table cannot be checked either. At least read its b-trees and those of its indexes.
        for root in roots.query_map([&table], |row| row.get(0).map(PageNo))? {
            read_tree(snapshot, root?)
                .map_err(|error| VfsError::new(error.kind(), error).context(&table))?;
        }
        omissions.push(format!(
            "table \"{table}\" is readable, but its indexes and constraints cannot be checked: {reason}"
        ));
    }
    Ok(omissions)
}

/// Returns the reason if SQLite cannot compile the check.
/// `argument` is the largest number of problems to report, or a table's name. Returns `None` if the
/// check passes, and fails with `Corrupt` if it finds a problem.
fn integrity_check(db: &Connection, argument: &str) -> VfsResult<Option<String>> {
    let sql = format!("PRAGMA integrity_check({argument})");
    let error = match db.query_row(&sql, [], |row| row.get::<_, String>(0)) {
        Ok(verdict) if verdict == "ok" => return Ok(None),
        Ok(problem) => return Err(VfsError::new(Kind::Corrupt, problem)),
        Err(error) => error,
    };
    let primary_code = error.sqlite_error().map(|error| error.extended_code & 0xff);
    let reason = error.to_string();
    // A generic error, unlike corruption or an I/O error, means that the check does not compile.
    if matches!(primary_code, None | Some(ffi::SQLITE_ERROR)) {
        return Ok(Some(reason));
    }
    if Cause::of(&reason) == Some(Cause::UnknownSyntax) {
        return Err(VfsError::input(format!(
            "{reason}. Restore a plain file, and check it with the application's SQLite"
        )));
    }
    Err(error.into())
}

/// Reads every cell of a b-tree, with its overflow pages.
fn read_tree(snapshot: &Snapshot, root: PageNo) -> Result<(), FormatError> {
    let Some(database) = Database::open(snapshot)? else {
        return Ok(());
    };
    let mut walk = TreeWalk::new(&database, root)?;
    while let Some(cell) = walk.next()? {
        // Listing the chain reads each of its pages.
        chain(&database, &cell)?;
    }
    Ok(())
}
